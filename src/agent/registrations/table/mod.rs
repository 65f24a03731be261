//! All registrations of this machine, and the rules for changing them (protocol G6 and G7).

mod requests;
mod upkeep;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use quorate_api::Meta;
use quorate_client::AccessToken;

use super::check::{DefinitionSource, LocalCheck};
use super::permissions::{RegistrationError, Requester};
use super::registration::{
    InstanceKey, LocalRegistration, group_by_member, member_meta, summaries,
};
use crate::catalog::{CheckSummary, Host, Instance};
use crate::config::Config;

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

/// The steps that all changes share.
impl RegistrationTable {
    /// Returns the instances that were affected since the last call, if anything has changed.
    pub(super) fn take_touched(&mut self) -> Option<BTreeSet<InstanceKey>> {
        self.touched.take()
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
