//! The limits that a registration has to fit into, and the service ids that it may evict to get
//! there (protocol G6).
//!
//! A program that chooses a random id at each start leaves one id behind with every crash. Without
//! eviction, these ids would fill a limit, and then keep the running program from registering.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use super::check::{DefinitionSource, LocalCheck};
use super::permissions::RegistrationError;
use super::registration::{InstanceKey, LocalRegistration, group_by_member, member_meta};
use crate::budget::AgentBudget;
use crate::config::Config;
use crate::health::HealthStatus;

/// Maximum number of provisional registrations of a known access token, or of all unknown ones.
const PROVISIONAL_MAX: usize = 256;
/// The memory of the lease and the connections of one access token.
const TOKEN_BYTES: usize = 128 * 1024;

/// The evictions that one registration needs. A plan only borrows the table's rows, so a
/// registration that is rejected after all has evicted nothing.
pub(super) struct EvictionPlan<'a> {
    config: &'a Config,
    rows: &'a [LocalRegistration],
    row: &'a LocalRegistration,
    /// The index of the registration's present version in `rows`, if it has one.
    old: Option<usize>,
    evicted: BTreeSet<usize>,
}

impl<'a> EvictionPlan<'a> {
    pub fn new(
        config: &'a Config,
        rows: &'a [LocalRegistration],
        row: &'a LocalRegistration,
        old: Option<usize>,
    ) -> Self {
        Self { config, rows, row, old, evicted: BTreeSet::new() }
    }

    /// Returns the indexes of the rows to evict.
    pub fn finish(self) -> BTreeSet<usize> {
        self.evicted
    }

    /// Evicts ids of the registration's member, until the member is small enough for the registry.
    pub fn fit_member(mut self) -> Result<Self, RegistrationError> {
        while let Err(error) = self.check_size() {
            self.evict_one(|other| shares_member(self.row, other)).ok_or(error)?;
        }
        Ok(self)
    }

    /// Evicts ids until the registration's access token is within its limits.
    pub fn fit_quota(mut self) -> Result<Self, RegistrationError> {
        while let Err(error) = self.check_quota() {
            // An id with another address or port is a separate instance, which stays unless it
            // fails. A crash loop must not keep the other services of its access token out.
            let services = [Some(self.row.scope()), self.crash_looping_service()];
            let is_expendable = |other: &LocalRegistration| {
                shares_member(self.row, other)
                    || (is_failing(other) && services.contains(&Some(other.scope())))
            };
            self.evict_one(is_expendable).ok_or(error)?;
        }
        Ok(self)
    }

    /// Returns the service with the most failing ids that may be evicted, if it has several. A
    /// service's only failing id may recover, and would not know that it has to register again.
    fn crash_looping_service(&self) -> Option<&'a str> {
        let mut counts = BTreeMap::<&str, usize>::new();
        for (_, other) in self.others() {
            if may_evict(self.row, other) && is_failing(other) {
                *counts.entry(other.scope()).or_default() += 1;
            }
        }

        let (service, count) = counts.into_iter().max_by_key(|(_, count)| *count)?;
        (count > 1).then_some(service)
    }

    /// Evicts a failing candidate if there is one. Among equals, it evicts the one with the oldest
    /// heartbeat, and then the oldest. Returns None if there is no candidate.
    fn evict_one(&mut self, is_candidate: impl Fn(&LocalRegistration) -> bool) -> Option<()> {
        let last_heartbeat = |row: &LocalRegistration| {
            row.checks.iter().filter_map(LocalCheck::last_heartbeat).max()
        };

        let (index, _) = self
            .others()
            .filter(|(_, other)| may_evict(self.row, other) && is_candidate(other))
            .min_by_key(|(index, other)| (!is_failing(other), last_heartbeat(other), *index))?;
        self.evicted.insert(index);
        Some(())
    }

    /// Returns the rows that stay beside the registration, with their indexes.
    fn others(&self) -> impl Iterator<Item = (usize, &'a LocalRegistration)> + Clone {
        let stays = |index: usize| Some(index) != self.old && !self.evicted.contains(&index);
        self.rows.iter().enumerate().filter(move |(index, _)| stays(*index))
    }

    /// Fails if a member that the registration affects would exceed the limits of the registry.
    fn check_size(&self) -> Result<(), RegistrationError> {
        let own_key = self.row.service.as_ref().map(|service| {
            service.key().map_err(|error| RegistrationError::TooLarge(service.name.clone(), error))
        });
        let own_key = own_key.transpose()?;
        // A check of the machine is part of every member.
        let is_affected = |key: &InstanceKey| own_key.as_ref().is_none_or(|own| own == key);

        let authorised = self.others().map(|(_, other)| other).filter(|it| !it.is_provisional);
        let rows = authorised.chain([self.row]);
        let of_node = Vec::from_iter(rows.clone().filter(|row| row.service.is_none()));
        let members = group_by_member(self.config, rows, &of_node, is_affected);
        for ((group, _), (_, instances)) in members {
            member_meta(instances).map_err(|error| RegistrationError::TooLarge(group, error))?;
        }
        Ok(())
    }

    /// Lets an access token use half of the memory that the others leave free. All access tokens
    /// without an authorised registration count as one, because they may be forged.
    fn check_quota(&self) -> Result<(), RegistrationError> {
        let row = self.row;
        let authorised = self.rows.iter().filter(|row| !row.is_provisional);
        let known = authorised.map(|row| &row.token).collect::<HashSet<_>>();
        let payer = |row: &LocalRegistration| {
            (!row.is_provisional || known.contains(&row.token)).then(|| row.token.clone())
        };

        // A service must be able to register again even if the agent is full.
        let old = self.old.map(|index| &self.rows[index]);
        if old.is_some_and(|old| payer(old) == payer(row) && row.cost <= old.cost) {
            return Ok(());
        }

        let all = self.others().map(|(_, other)| other).chain([row]);
        let own = all.clone().filter(|other| payer(other) == payer(row));
        let leases = all.clone().filter_map(payer).collect::<HashSet<_>>().len();
        let needed =
            all.chain(own.clone()).map(|row| row.cost).sum::<usize>() + leases * TOKEN_BYTES;
        let is_full = needed > AgentBudget::of(self.config).registration_bytes;
        match row.is_provisional {
            true if is_full || own.filter(|row| row.is_provisional).count() > PROVISIONAL_MAX => {
                Err(RegistrationError::TooManyProvisional)
            }
            false if is_full => Err(RegistrationError::Full),
            true | false => Ok(()),
        }
    }
}

/// Returns whether a registration has the right to evict another one.
fn may_evict(row: &LocalRegistration, other: &LocalRegistration) -> bool {
    // Only a reload would bring a service or a check from a file back.
    let is_requested = |source: &DefinitionSource| *source == DefinitionSource::Request;
    let is_requested_service = other.service.as_ref().is_some_and(|it| is_requested(&it.source))
        && other.checks.iter().all(|check| is_requested(&check.definition.source));

    // A provisional registration must not displace an authorised one (protocol G7).
    is_requested_service && other.token == row.token && other.is_provisional == row.is_provisional
}

fn shares_member(row: &LocalRegistration, other: &LocalRegistration) -> bool {
    let (Some(one), Some(other)) = (&row.service, &other.service) else { return false };
    one.name == other.name && one.host == other.host && one.port == other.port
}

/// Returns whether a check is critical. Maintenance does not count, because the operator expects
/// the service to return.
fn is_failing(row: &LocalRegistration) -> bool {
    row.checks.iter().any(|check| check.status == HealthStatus::Critical && !check.is_maintenance())
}
