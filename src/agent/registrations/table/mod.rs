//! All registrations of this machine, and the rules for changing them (protocol G6 and G7). The
//! table does no I/O.
//!
//! Each *row* is a service with its checks, or one check of the whole machine (in Consul's terms,
//! of the *node*). A service is *published* as a member of its group. While one of its own checks
//! or of the machine's checks is critical, that member is hidden in `cp`, and absent in `ap`.
//!
//! Only a server can tell whether an access token may register a service, so a row is in one of
//! three states:
//!
//! - *provisional*: no server has responded yet. The row waits, and only its own access token sees
//!   it.
//! - *authorised*: a server has accepted the access token. This is the normal state.
//! - *suspended*: the row was authorised, but the servers now reject its access token.
//!
//! In reading order:
//!
//! - this file: the table, its queries, and the steps that all changes share
//! - [`requests`]: the changes that clients request
//! - [`upkeep`]: the changes that the agent makes by itself

mod requests;
mod upkeep;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use quorate_api::Meta;
use quorate_client::AccessToken;

use super::check::{DefinitionSource, LocalCheck};
use super::permissions::{RegistrationError, Requester};
use super::registration::{
    LocalRegistration, MemberKey, group_by_member, group_with_checks, member_meta,
    mixed_member_meta, summaries,
};
use crate::catalog::{CheckSummary, Host, Instance, Standing};
use crate::config::Config;

/// The members that should be in the registry.
pub(super) type WantedMembers = BTreeMap<MemberKey, WantedMember>;

/// A member that should be in the registry.
#[derive(Debug)]
pub(super) struct WantedMember {
    /// The access token whose lease should hold the member.
    pub token: AccessToken,
    pub meta: Meta,
    pub standing: Standing,
}

impl WantedMember {
    pub fn is_hidden(&self) -> bool {
        self.standing == Standing::Hidden
    }

    /// Returns the member as the catalog should have it.
    pub fn listing(&self) -> (Meta, Standing) {
        (self.meta.clone(), self.standing)
    }
}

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
    /// The members that the current change affects. None if nothing has changed.
    touched: Option<BTreeSet<MemberKey>>,
    /// True if critical services are published too.
    pub(super) publishes_critical: bool,
}

/// Queries.
impl RegistrationTable {
    /// Resumes the registrations that were read from the file.
    pub fn new(config: Config, mut rows: Vec<LocalRegistration>) -> Self {
        for row in &mut rows {
            row.checks.iter_mut().for_each(LocalCheck::resume);
            row.update_cost();
        }

        // The machine may have another address than before the restart.
        let mut table =
            Self { config, rows, applied_address: None, touched: None, publishes_critical: false };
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

    /// Returns the rows that a server has authorised, including the suspended ones.
    pub(super) fn authorised(&self) -> impl Iterator<Item = &LocalRegistration> {
        self.rows.iter().filter(|row| !row.is_provisional)
    }

    /// Returns the rows that are probed and published.
    pub(super) fn active(&self) -> impl Iterator<Item = &LocalRegistration> {
        self.rows.iter().filter(|row| row.is_active())
    }

    pub(super) fn provisional(&self) -> impl Iterator<Item = &LocalRegistration> {
        self.rows.iter().filter(|row| row.is_provisional)
    }

    /// Returns the selected members that should be in the registry. Of several services with the
    /// same name, address and port, the newest healthy one provides the access token, if any.
    pub(super) fn wanted(&self, is_selected: impl Fn(&MemberKey) -> bool) -> WantedMembers {
        // A critical check of the machine applies to all its services.
        let machine_rows = self.machine_rows();
        let is_machine_critical = machine_rows.iter().any(|row| row.is_critical());
        let is_critical = |row: &&LocalRegistration| is_machine_critical || row.is_critical();

        let healthy = self.active().filter(|row| !is_critical(row));
        let failing = || self.active().filter(is_critical).filter(|_| self.publishes_critical);
        let all_checks = |row: &LocalRegistration| summaries(row, &machine_rows, |_| true);
        let mut critical = group_with_checks(&self.config, failing(), &is_selected, all_checks);

        // Only the healthy form of a member is certain to fit into the registry.
        let mut members = Vec::new();
        for (key, member) in group_by_member(&self.config, healthy, &machine_rows, &is_selected) {
            let mixed = critical
                .remove(&key)
                .and_then(|it| mixed_member_meta(member.instances.clone(), it.instances).ok());
            let meta = mixed.map_or_else(|| member_meta(member.instances), Ok);
            members.push((key, member.token, meta, Standing::Shown));
        }
        for (key, member) in critical {
            let meta = member_meta(member.instances).or_else(|_| {
                let short =
                    group_by_member(&self.config, failing(), &machine_rows, |it| *it == key);
                member_meta(short.into_values().flat_map(|member| member.instances).collect())
            });
            members.push((key, member.token, meta, Standing::Hidden));
        }

        let mut wanted = WantedMembers::new();
        for (key, token, meta, standing) in members {
            match meta {
                Ok(meta) => drop(wanted.insert(key, WantedMember { token, meta, standing })),
                Err(error) => {
                    tracing::warn!("not listed: {}", RegistrationError::TooLarge(key.0, error));
                }
            }
        }
        wanted
    }

    /// Returns the instances that have a critical check.
    pub fn critical_instances(&self) -> Vec<Instance> {
        let machine_rows = self.machine_rows();
        let is_machine_critical = machine_rows.iter().any(|row| row.is_critical());

        let mut instances = Vec::new();
        for row in self.authorised() {
            if let Some(service) = &row.service
                && (is_machine_critical || row.is_critical())
            {
                let checks = summaries(row, &machine_rows, |_| true);
                instances.extend(service.instance(&self.config, checks));
            }
        }
        instances
    }

    /// Returns the ids of the services from files, each with the path of its file.
    pub fn file_services(&self) -> BTreeSet<(DefinitionId, String)> {
        let mut found = BTreeSet::new();
        for row in &self.rows {
            if let Some(service) = &row.service
                && let DefinitionSource::File(path) = &service.source
            {
                found.insert((DefinitionId::Service(service.id.clone()), path.clone()));
            }
        }
        found
    }

    /// Returns the checks of the whole machine.
    pub fn machine_checks(&self) -> Vec<CheckSummary> {
        let checks = self.machine_rows().into_iter().flat_map(|row| &row.checks);
        let is_of_node = true;
        checks.map(|check| check.summary(is_of_node)).collect()
    }

    fn machine_rows(&self) -> Vec<&LocalRegistration> {
        self.authorised().filter(|row| row.service.is_none()).collect()
    }
}

/// The steps that all changes share.
impl RegistrationTable {
    /// Returns the members that were affected since the last call, if anything has changed.
    pub(super) fn take_touched(&mut self) -> Option<BTreeSet<MemberKey>> {
        self.touched.take()
    }

    /// Removes the rows that have to make room for a registration. Returns its index afterwards.
    fn evict_for(&mut self, index: usize, evicted: &BTreeSet<usize>) -> usize {
        let reason = format!("to make room for {:?}", self.rows[index].label());
        debug_assert!(!evicted.contains(&index), "a registration evicts itself");

        // Removing from the back keeps the remaining indexes valid.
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

    /// Makes the ids of a new registration unique, by taking them from the others. This may remove
    /// rows, so `index` is not valid afterwards.
    fn claim_ids(&mut self, index: usize) {
        self.touch(index);
        let row = self.rows[index].clone();

        for other_index in (0..self.rows.len()).rev() {
            let other = &self.rows[other_index];
            if other_index == index || !other.overlaps(&row) {
                continue;
            }

            // Either access token may be made up, so neither registration displaces the other.
            if row.is_provisional && other.is_provisional && other.token != row.token {
                continue;
            }

            let reason = "because another registration has taken its id";
            if other.is_provisional {
                self.remove(other_index, reason);
            } else {
                self.remove_checks(other_index, reason, |check| row.check(check.id()).is_some());
            }
        }
    }

    /// Removes checks from a row. A row without a service has only one check, and is removed whole,
    /// which is logged with `reason`.
    fn remove_checks(
        &mut self,
        index: usize,
        reason: &str,
        is_removed: impl Fn(&LocalCheck) -> bool,
    ) {
        if self.rows[index].service.is_none() {
            self.remove(index, reason);
            return;
        }

        self.touch(index);
        self.rows[index].checks.retain(|check| !is_removed(check));
        self.rows[index].update_cost();
    }

    fn remove(&mut self, index: usize, reason: &str) {
        self.touch(index);
        let row = self.rows.remove(index);
        tracing::info!("{:?} is deregistered {reason}", row.label());
    }

    /// Records that a row changes, so that the table is saved and the row's member is published
    /// again.
    fn touch(&mut self, index: usize) {
        // A check of the machine is part of every member.
        let is_service = self.rows[index].service.is_some();
        let affected = if is_service { &self.rows[index..=index] } else { &self.rows };

        let keys = affected.iter().filter_map(LocalRegistration::key);
        self.touched.get_or_insert_default().extend(keys);
    }
}
