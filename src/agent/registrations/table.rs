//! All registrations of this machine, and the rules for changing them (protocol G6 and G7).

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::sync::Arc;

use quorate_api::Meta;
use quorate_client::AccessToken;
use tokio::time::Instant;

use super::check::{CheckDefinition, CheckKind, DefinitionSource, LocalCheck};
use super::permissions::{RegistrationError, Requester};
use super::registration::{
    InstanceKey, LocalRegistration, ServiceDefinition, group_by_member, member_meta, summaries,
};
use super::room::EvictionPlan;
use crate::catalog::{CheckSummary, Host, Instance};
use crate::config::Config;
use crate::health::HealthStatus;

/// The members that should be in the registry, each with its access token and its metadata.
pub(super) type WantedMembers = BTreeMap<InstanceKey, (AccessToken, Meta)>;

/// The id of a service or of a check. The two are separate namespaces.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DefinitionId {
    Service(String),
    Check(String),
}

impl fmt::Display for DefinitionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Service(id) => write!(f, "service {id:?}"),
            Self::Check(id) => write!(f, "check {id:?}"),
        }
    }
}

/// The registrations, oldest first.
///
/// Invariants:
/// - Service ids and check ids are unique among the registrations that one client knows. Only the
///   provisional registrations of different access tokens can overlap, so that a made-up access
///   token cannot occupy an id during an outage.
/// - A provisional registration is neither published nor probed, and replaces no authorised one.
/// - A suspended registration keeps its ids. If it needs an access token, it is neither published
///   nor probed.
/// - All services with one name, address and port fit into one member, even if all are healthy.
/// - A request that fails has changed nothing.
/// - Every change that has to be saved or published goes through [`RegistrationTable::touch`].
#[derive(Debug)]
pub(crate) struct RegistrationTable {
    config: Config,
    rows: Vec<LocalRegistration>,
    /// The advertised address, once all services without an address of their own have it.
    applied_address: Option<Host>,
    /// The instances that the current change affects. None if nothing has changed.
    touched: Option<BTreeSet<InstanceKey>>,
}

/// Queries.
impl RegistrationTable {
    /// Resumes the registrations that were read from the file.
    pub fn new(config: Config, mut rows: Vec<LocalRegistration>) -> Self {
        for row in &mut rows {
            row.checks.iter_mut().for_each(LocalCheck::resume);
            row.measure();
        }
        let mut table = Self { config, rows, applied_address: None, touched: None };
        table.apply_address();
        table.touched = None;
        table
    }

    pub fn rows(&self) -> &[LocalRegistration] {
        &self.rows
    }

    pub fn readable<'a>(
        &'a self,
        requester: &'a Requester,
    ) -> impl Iterator<Item = &'a LocalRegistration> {
        self.rows.iter().filter(|row| requester.may_read(row))
    }

    /// Returns whether a client with more rights could read more.
    pub fn has_unreadable(&self, requester: &Requester) -> bool {
        self.authorised().any(|row| !requester.may_read(row))
    }

    pub(super) fn authorised(&self) -> impl Iterator<Item = &LocalRegistration> {
        self.rows.iter().filter(|row| !row.is_provisional)
    }

    pub(super) fn active(&self) -> impl Iterator<Item = &LocalRegistration> {
        self.rows.iter().filter(|row| row.is_active())
    }

    pub(super) fn provisional(&self) -> impl Iterator<Item = &LocalRegistration> {
        self.rows.iter().filter(|row| row.is_provisional)
    }

    /// Returns the selected members that should be in the registry. Of several healthy services
    /// with the same name, address and port, the newest one provides the access token.
    pub(super) fn wanted(&self, is_selected: impl Fn(&InstanceKey) -> bool) -> WantedMembers {
        let of_node = self.node_rows();
        let mut wanted = WantedMembers::new();
        if of_node.iter().any(|row| row.is_critical()) {
            return wanted;
        }
        let healthy = self.active().filter(|row| !row.is_critical());
        let members = group_by_member(&self.config, healthy, &of_node, is_selected);
        for (key, (token, instances)) in members {
            match member_meta(instances) {
                Ok(meta) => _ = wanted.insert(key, (token, meta)),
                Err(error) => {
                    tracing::warn!("not listed: {}", RegistrationError::TooLarge(key.0, error))
                }
            }
        }
        wanted
    }

    /// Returns the instances that a critical check keeps out of the catalog.
    pub fn critical_instances(&self) -> Vec<Instance> {
        let of_node = self.node_rows();
        let is_node_critical = of_node.iter().any(|row| row.is_critical());
        let critical = self.authorised().filter(|row| is_node_critical || row.is_critical());
        let instance = |row: &LocalRegistration| {
            row.service.as_ref()?.instance(&self.config, summaries(row, &of_node, |_| true))
        };
        critical.filter_map(instance).collect()
    }

    /// Returns the machine's address. Until that is detected, it is the saved one.
    fn address(&self) -> Option<Host> {
        let mut services = self.authorised().filter_map(|row| row.service.as_ref());
        self.config
            .advertise
            .get()
            .or_else(|| Some(services.find(|it| !it.has_address)?.host.clone()))
    }

    /// Returns the ids of the services from files, each with the path of its file.
    pub fn file_services(&self) -> BTreeSet<(DefinitionId, String)> {
        let services = self.rows.iter().filter_map(|row| row.service.as_ref());
        let with_path = services.filter_map(|service| match &service.source {
            DefinitionSource::File(path) => {
                Some((DefinitionId::Service(service.id.clone()), path.clone()))
            }
            DefinitionSource::Request | DefinitionSource::ServiceInFile => None,
        });
        with_path.collect()
    }

    /// Returns the checks of the whole machine.
    pub fn machine_checks(&self) -> Vec<CheckSummary> {
        let of_node = self.node_rows().into_iter();
        of_node.flat_map(|row| &row.checks).map(|check| check.summary(true)).collect()
    }

    fn node_rows(&self) -> Vec<&LocalRegistration> {
        self.authorised().filter(|row| row.service.is_none()).collect()
    }

    /// Returns the index of a registration that the client is about to change.
    fn find(
        &self,
        requester: &Requester,
        is_sought: impl Fn(&LocalRegistration) -> bool,
    ) -> Result<Option<usize>, RegistrationError> {
        let index = self.rows.iter().position(|row| is_sought(row) && requester.knows(row));
        index.map(|index| requester.check_change(&self.rows[index]).map(|()| index)).transpose()
    }

    /// Also finds the provisional registration of another access token. Otherwise its removal
    /// would be acknowledged, and it would be listed after the outage.
    fn find_any(
        &self,
        requester: &Requester,
        is_sought: impl Fn(&LocalRegistration) -> bool,
    ) -> Result<Option<usize>, RegistrationError> {
        let index =
            self.find(requester, &is_sought)?.or_else(|| self.rows.iter().position(is_sought));
        index.map(|index| requester.check_change(&self.rows[index]).map(|()| index)).transpose()
    }

    /// Returns the index of a service that the client is about to change, and that has to exist.
    pub fn find_service(
        &self,
        requester: &Requester,
        id: &str,
    ) -> Result<usize, RegistrationError> {
        let index = self.find(requester, |row| row.service_id() == Some(id))?;
        index.ok_or_else(|| RegistrationError::UnknownService(id.to_owned()))
    }
}

/// Changes that clients request.
impl RegistrationTable {
    /// Registers or updates a service. Its other checks stay, unless `replaces_checks` is set.
    pub fn register_service(
        &mut self,
        requester: &Requester,
        mut service: ServiceDefinition,
        checks: Vec<LocalCheck>,
        replaces_checks: bool,
    ) -> Result<(), RegistrationError> {
        let lacks_address = !service.has_address && self.address().is_none();
        if !service.has_address
            && let Some(address) = self.address()
        {
            service.host = address;
        }
        let old = self.find(requester, |row| row.service_id() == Some(&service.id))?;
        let mut row = self.new_row(requester, Some(service))?;
        if lacks_address && !row.is_provisional {
            return Err(RegistrationError::NoAddress);
        }
        if !replaces_checks && let Some(old) = old {
            row.checks.clone_from(&self.rows[old].checks);
        }
        if requester.is_operator {
            row.checks.retain(|check| check.definition.source != DefinitionSource::ServiceInFile);
        }
        checks.into_iter().for_each(|check| row.add_check(check));
        self.install(requester, row)
    }

    /// Adds a check to a service, or to the machine.
    pub fn register_check(
        &mut self,
        requester: &Requester,
        service_id: Option<&str>,
        check: LocalCheck,
    ) -> Result<(), RegistrationError> {
        let mut row = match service_id {
            Some(id) => self.rows[self.find_service(requester, id)?].clone(),
            None => self.new_row(requester, None)?,
        };
        row.add_check(check);
        self.install(requester, row)
    }

    /// Removes a service with its checks, if it exists.
    pub fn deregister_service(
        &mut self,
        requester: &Requester,
        id: &str,
    ) -> Result<(), RegistrationError> {
        if let Some(index) = self.find_any(requester, |row| row.service_id() == Some(id))? {
            self.remove(index, "at a client's request");
        }
        Ok(())
    }

    /// Undoes the registration of a new service that could not be saved.
    pub fn remove_unsaved_service(
        &mut self,
        requester: &Requester,
        id: &str,
    ) -> Result<(), RegistrationError> {
        self.remove(self.find_service(requester, id)?, "because it could not be saved");
        Ok(())
    }

    /// Removes a check, if it exists.
    pub fn deregister_check(
        &mut self,
        requester: &Requester,
        id: &str,
    ) -> Result<(), RegistrationError> {
        if let Some(index) = self.find_any(requester, |row| row.check(id).is_some())? {
            self.remove_checks(index, |check| check.id() == id);
        }
        Ok(())
    }

    /// Records the heartbeat of a TTL check.
    pub fn heartbeat(
        &mut self,
        requester: &Requester,
        id: &str,
        status: HealthStatus,
        output: &str,
    ) -> Result<(), RegistrationError> {
        let index = self.find(requester, |row| row.check(id).is_some())?;
        let check = index.and_then(|index| self.rows[index].check(id));
        let definition =
            check.ok_or_else(|| RegistrationError::UnknownCheck(id.to_owned()))?.definition.clone();
        if !matches!(definition.kind, CheckKind::Ttl(_)) {
            return Err(RegistrationError::NotTtl(id.to_owned()));
        }
        self.report(&definition, status, output);
        Ok(())
    }

    /// Returns a registration without checks, if the client may make it.
    fn new_row(
        &self,
        requester: &Requester,
        service: Option<ServiceDefinition>,
    ) -> Result<LocalRegistration, RegistrationError> {
        let token = requester.token.clone();
        let service = service.map(Arc::new);
        let mut row = LocalRegistration {
            service,
            checks: Vec::new(),
            token,
            is_provisional: false,
            is_suspended: false,
            cost: 0,
        };
        // A service that registers again during an outage must not lose its place.
        let was_accepted =
            self.authorised().any(|it| requester.owns(it) && it.scope() == row.scope());
        match requester.check_write(&row) {
            Ok(()) => {}
            Err(RegistrationError::Unverified(_)) if was_accepted => {}
            Err(_) if requester.is_operator && row.service.is_none() => row.is_suspended = true,
            Err(RegistrationError::Unverified(_)) => row.is_provisional = true,
            Err(error) => return Err(error),
        }
        if row.is_provisional && requester.is_operator {
            // A file can be tried again, and its errors have to reach the operator.
            return Err(RegistrationError::Unverified(row.label().to_owned()));
        }
        Ok(row)
    }

    /// Adds a registration, or replaces its earlier version. As in Consul, it takes over the ids of
    /// its checks from other registrations.
    fn install(
        &mut self,
        requester: &Requester,
        mut row: LocalRegistration,
    ) -> Result<(), RegistrationError> {
        for other in self.rows.iter().filter(|other| requester.knows(other) && other.overlaps(&row))
        {
            requester.check_change(other)?;
            if row.is_provisional && !other.is_provisional {
                return Err(RegistrationError::Unverified(other.label().to_owned()));
            }
        }
        let old = self.find(requester, |other| other.is_same(&row))?;
        row.measure();
        let plan = EvictionPlan::new(&self.config, &self.rows, &row, old);
        let evicted = plan.fit_member()?.fit_quota()?.finish();

        let index = old.unwrap_or(self.rows.len());
        if old.is_some() {
            self.touch(index);
            let old = self.rows.remove(index);
            for check in &mut row.checks {
                old.check(check.id()).into_iter().for_each(|old| check.inherit(old));
            }
        } else if row.is_provisional {
            tracing::warn!(
                id = row.label(),
                "a registration is not listed until a server has authorised it"
            );
        } else {
            tracing::info!("{:?} is registered", row.label());
        }
        self.rows.insert(index, row);
        let index = self.evict_for(index, &evicted);
        self.claim_ids(index);
        Ok(())
    }
}

/// Changes that the agent makes by itself.
impl RegistrationTable {
    /// Records the status of a check, unless the check has been replaced or removed.
    pub(super) fn report(
        &mut self,
        definition: &Arc<CheckDefinition>,
        status: HealthStatus,
        output: &str,
    ) {
        self.update_checks(|check| {
            Arc::ptr_eq(&check.definition, definition) && check.report(status, output)
        });
    }

    /// Expires TTL checks, and deregisters the services that have been critical for too long.
    pub(super) fn tick(&mut self, now: Instant) {
        self.update_checks(|check| check.expire(now));
        for index in (0..self.rows.len()).rev() {
            let row = &self.rows[index];
            if row.service.is_some()
                && row.is_active()
                && row.checks.iter().any(|it| it.is_abandoned(now))
            {
                self.remove(
                    index,
                    "because it was critical for longer than its DeregisterCriticalServiceAfter",
                );
            }
        }
    }

    /// Confirms or drops the provisional registrations of an access token, by a server's verdict.
    pub(super) fn authorise(
        &mut self,
        token: &AccessToken,
        verdict: &Result<Requester, RegistrationError>,
    ) {
        self.apply_address();
        let has_address = self.applied_address.is_some();
        let is_due = |row: &LocalRegistration| {
            let is_complete = has_address || row.service.iter().all(|it| it.has_address);
            row.is_provisional && row.token == *token && (is_complete || verdict.is_err())
        };

        while let Some(index) = self.rows.iter().position(is_due) {
            let mut row = LocalRegistration { is_provisional: false, ..self.rows[index].clone() };
            let plan = verdict.clone().and_then(|requester| {
                requester.check_write(&row)?;
                EvictionPlan::new(&self.config, &self.rows, &row, Some(index)).fit_member()
            });

            match plan.map(EvictionPlan::finish) {
                Ok(evicted) => {
                    tracing::info!("{:?} is registered", row.label());
                    row.checks.iter_mut().for_each(LocalCheck::begin);
                    self.rows[index] = row;
                    let index = self.evict_for(index, &evicted);
                    self.claim_ids(index);
                }
                Err(RegistrationError::Unverified(_)) => return,
                Err(error) => {
                    tracing::warn!(
                        id = row.label(),
                        %error,
                        "a provisional registration was rejected"
                    );
                    self.remove(index, "and has to register again with a valid access token");
                }
            }
        }
    }

    /// Returns the scopes that each access token has to keep the right to write.
    pub(super) fn scopes_by_token(&self) -> HashMap<AccessToken, BTreeSet<String>> {
        let mut scopes = HashMap::<_, BTreeSet<_>>::new();
        for row in self.authorised() {
            // Asking again would only fill the servers' audit log with rejections.
            if row.is_suspended && !row.needs_token() {
                continue;
            }
            scopes.entry(row.token.clone()).or_default().insert(row.scope().to_owned());
        }
        scopes
    }

    /// Suspends the registrations of an access token in these scopes, or without a rejection
    /// resumes them.
    pub(super) fn set_rejection(
        &mut self,
        token: &AccessToken,
        scopes: &[String],
        rejection: Option<&RegistrationError>,
    ) {
        for index in 0..self.rows.len() {
            let row = &mut self.rows[index];
            let is_selected =
                row.token == *token && scopes.iter().any(|scope| scope == row.scope());
            if !is_selected || row.is_provisional || row.is_suspended == rejection.is_some() {
                continue;
            }
            row.is_suspended = rejection.is_some();
            if !row.needs_token() {
                tracing::info!("{:?} keeps running without its access token", row.label());
            } else if let Some(error) = rejection {
                tracing::warn!(
                    %error,
                    "{:?} is suspended, because the servers reject its access token: restore the \
                     credential, or register again with another access token",
                    row.label()
                );
                row.checks.iter_mut().for_each(|check| check.suspend(row.service.is_none()));
            } else {
                tracing::info!(
                    "{:?} is resumed, because its access token is accepted",
                    row.label()
                );
                row.checks.iter_mut().for_each(LocalCheck::begin);
            }
            self.touch(index);
        }
    }

    /// Gives the machine's address, if it is known, to the services that have none of their own.
    pub(super) fn apply_address(&mut self) {
        let Some(address) = self.config.advertise.get() else { return };
        if self.applied_address.as_ref() == Some(&address) {
            return;
        }

        for index in 0..self.rows.len() {
            if let Some(service) = self.rows[index].service.as_mut().filter(|it| !it.has_address) {
                Arc::make_mut(service).host = address.clone();
            }
            self.touch(index);
        }
        self.applied_address = Some(address);
        self.shrink_oversized_members();
    }

    /// Evicts ids from the members that no longer fit into the registry. Each id repeats the
    /// machine's address and node name, so a longer one can make a full member too large.
    fn shrink_oversized_members(&mut self) {
        let members = group_by_member(&self.config, self.authorised(), &self.node_rows(), |_| true);
        for (key, (_, instances)) in members {
            if member_meta(instances).is_ok() {
                continue;
            }

            let is_of_member = |row: &LocalRegistration| {
                let own_key = row.service.as_ref().and_then(|service| service.key().ok());
                !row.is_provisional && own_key.as_ref() == Some(&key)
            };
            let Some(newest) = self.rows.iter().rposition(is_of_member) else { continue };
            let plan =
                EvictionPlan::new(&self.config, &self.rows, &self.rows[newest], Some(newest));
            if let Ok(evicted) = plan.fit_member().map(EvictionPlan::finish) {
                self.evict_for(newest, &evicted);
            }
        }
    }

    /// Removes the services and checks from files for which `is_kept` returns false. Its arguments
    /// are the id and the path of the file.
    pub fn retain_from_files(&mut self, is_kept: impl Fn(&DefinitionId, &str) -> bool) {
        let is_removed = |id, source: &DefinitionSource| match source {
            DefinitionSource::File(path) => !is_kept(&id, path),
            DefinitionSource::Request | DefinitionSource::ServiceInFile => false,
        };
        let is_removed_check = |check: &LocalCheck| {
            is_removed(DefinitionId::Check(check.id().to_owned()), &check.definition.source)
        };
        for index in (0..self.rows.len()).rev() {
            let row = &self.rows[index];
            let loses_check = row.checks.iter().any(is_removed_check);
            let is_gone = row.service.as_ref().map_or(loses_check, |service| {
                is_removed(DefinitionId::Service(service.id.clone()), &service.source)
            });
            if is_gone {
                self.remove(index, "because no file in --config-dir defines it any more");
            } else if loses_check {
                self.remove_checks(index, is_removed_check);
            }
        }
    }

    /// Returns the instances that were affected since the last call, if anything has changed.
    pub(super) fn take_touched(&mut self) -> Option<BTreeSet<InstanceKey>> {
        self.touched.take()
    }

    /// Calls a function for each check. The function returns whether it has changed the status.
    fn update_checks(&mut self, update: impl Fn(&mut LocalCheck) -> bool) {
        for index in 0..self.rows.len() {
            if self.rows[index]
                .checks
                .iter_mut()
                .map(&update)
                .filter(|has_changed| *has_changed)
                .count()
                > 0
            {
                self.touch(index);
            }
        }
    }

    /// Removes the rows that have to make room for a registration. Returns its index afterwards.
    fn evict_for(&mut self, index: usize, evicted: &BTreeSet<usize>) -> usize {
        let reason = format!("to make room for {:?}", self.rows[index].label());
        for other in evicted.iter().rev() {
            tracing::warn!(
                service = self.rows[*other].scope(),
                "a service has too many ids, so the agent evicts old ones: give each instance a \
                 fixed id, or deregister it when it stops"
            );
            self.remove(*other, &reason);
        }

        index - evicted.range(..index).count()
    }

    /// Makes the ids of a new registration unique, by taking them from the others.
    fn claim_ids(&mut self, index: usize) {
        self.touch(index);
        let row = self.rows[index].clone();
        for other_index in (0..self.rows.len()).rev().filter(|other_index| *other_index != index) {
            let other = &self.rows[other_index];
            if !other.overlaps(&row)
                || (row.is_provisional && other.is_provisional && other.token != row.token)
            {
                continue;
            }
            if other.is_provisional {
                self.remove(other_index, "because another registration has taken its id");
            } else {
                self.remove_checks(other_index, |check| row.check(check.id()).is_some());
            }
        }
    }

    fn remove_checks(&mut self, index: usize, is_removed: impl Fn(&LocalCheck) -> bool) {
        if self.rows[index].service.is_none() {
            return self.remove(index, "at a client's request");
        }
        self.touch(index);
        self.rows[index].checks.retain(|check| !is_removed(check));
        self.rows[index].measure();
    }

    fn remove(&mut self, index: usize, reason: &str) {
        self.touch(index);
        let row = self.rows.remove(index);
        tracing::info!("{:?} is deregistered {reason}", row.label());
    }

    fn touch(&mut self, index: usize) {
        let affected =
            if self.rows[index].service.is_some() { &self.rows[index..=index] } else { &self.rows };
        let keys = affected.iter().filter_map(|row| row.service.as_ref()?.key().ok());
        self.touched.get_or_insert_default().extend(keys);
    }
}
