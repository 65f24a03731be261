//! The limits that a registration has to fit into, and the service ids that it may evict to get
//! there (protocol G6).
//!
//! A program that chooses a random id at each start leaves one id behind with every crash. Without
//! eviction, these ids would fill a limit, and then keep the running program from registering.
//!
//! There are two limits:
//!
//! - The *member*: all ids with the same name, address and port share one member of a group, whose
//!   metadata has a maximum size.
//! - The *quota*: each access token may use only a part of the agent's memory.
//!
//! An id is *failing* if one of its checks is critical. Failing ids are evicted first. Any other id
//! is evicted only by one with the same port, on which only one of them can be listening.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use quorate_client::AccessToken;

use super::check::{DefinitionSource, LocalCheck};
use super::permissions::RegistrationError;
use super::registration::{LocalRegistration, MemberKey, group_by_member, member_meta};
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
    /// All registrations in the table.
    rows: &'a [LocalRegistration],
    /// The registration that needs room.
    row: &'a LocalRegistration,
    /// The index of the registration's present version in `rows`, if it has one.
    old: Option<usize>,
    /// Indexes in `rows`. They never include `old`.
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
    pub fn fit_member(self) -> Result<Self, RegistrationError> {
        self.shrink_member(is_leftover)
    }

    /// Works like [`fit_member`](Self::fit_member) for a member that would otherwise be unlisted
    /// with all its ids.
    pub fn rescue_member(self) -> Result<Self, RegistrationError> {
        self.shrink_member(shares_member)
    }

    fn shrink_member(
        mut self,
        may_go: fn(&LocalRegistration, &LocalRegistration) -> bool,
    ) -> Result<Self, RegistrationError> {
        while let Err(error) = self.check_size() {
            let Some(victim) = self.choose_victim(|other| may_go(self.row, other)) else {
                return Err(error);
            };
            self.evicted.insert(victim);
        }
        Ok(self)
    }

    /// Evicts ids until the registration's access token is within its limits.
    pub fn fit_quota(mut self) -> Result<Self, RegistrationError> {
        while let Err(error) = self.check_quota() {
            // An id with another address or port is a separate instance, which stays unless it
            // fails. Failing ids of another service may go too, because a crash loop must not keep
            // the other services of its access token out.
            let crash_looping = self.crash_looping_service();
            let victim = self.choose_victim(|other| {
                let may_lose_ids =
                    other.scope() == self.row.scope() || Some(other.scope()) == crash_looping;
                is_leftover(self.row, other) || (is_failing(other) && may_lose_ids)
            });

            let Some(victim) = victim else { return Err(error) };
            self.evicted.insert(victim);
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
        if count > 1 { Some(service) } else { None }
    }

    /// Returns the index of the candidate to evict next. Failing ids go first, then the one with
    /// the oldest heartbeat, and then the oldest registration.
    fn choose_victim(&self, is_candidate: impl Fn(&LocalRegistration) -> bool) -> Option<usize> {
        let candidates =
            self.others().filter(|(_, other)| may_evict(self.row, other) && is_candidate(other));
        let (index, _) = candidates.min_by_key(|(index, other)| {
            let last_heartbeat = other.checks.iter().filter_map(LocalCheck::last_heartbeat).max();
            (!is_failing(other), last_heartbeat, *index)
        })?;
        Some(index)
    }

    /// Returns the rows that stay beside the registration, with their indexes.
    fn others(&self) -> impl Iterator<Item = (usize, &'a LocalRegistration)> + Clone {
        let stays = |index: usize| Some(index) != self.old && !self.evicted.contains(&index);
        self.rows.iter().enumerate().filter(move |(index, _)| stays(*index))
    }

    /// Fails if a member that the registration affects would exceed the limits of the registry.
    fn check_size(&self) -> Result<(), RegistrationError> {
        // A service affects its own member. A check of the machine is part of every member.
        let own_key = match &self.row.service {
            Some(service) => match service.key() {
                Ok(key) => Some(key),
                Err(error) => return Err(RegistrationError::TooLarge(service.name.clone(), error)),
            },
            None => None,
        };
        let is_affected = |key: &MemberKey| own_key.as_ref().is_none_or(|own| own == key);

        // Build those members as they would be published if all services were healthy.
        let others = self.others().map(|(_, other)| other);
        let rows = others.filter(|other| !other.is_provisional).chain([self.row]);
        let machine_rows = Vec::from_iter(rows.clone().filter(|row| row.service.is_none()));
        for ((group, _), member) in group_by_member(self.config, rows, &machine_rows, is_affected) {
            member_meta(member.instances)
                .map_err(|error| RegistrationError::TooLarge(group, error))?;
        }
        Ok(())
    }

    /// Fails if the registration's access token would use more than half of the memory that the
    /// others leave free.
    fn check_quota(&self) -> Result<(), RegistrationError> {
        let authorised = self.rows.iter().filter(|row| !row.is_provisional);
        let known_tokens = authorised.map(|row| &row.token).collect::<HashSet<_>>();
        let own_payer = Payer::of(self.row, &known_tokens);

        // The maintenance of the machine costs nothing, and must drain even an agent that is full.
        if self.row.cost == 0 && !self.row.is_provisional {
            return Ok(());
        }

        // A service must be able to register again even if the agent is full.
        if let Some(index) = self.old
            && Payer::of(&self.rows[index], &known_tokens) == own_payer
            && self.row.cost <= self.rows[index].cost
        {
            return Ok(());
        }

        let mut total_bytes = 0;
        let mut own_bytes = 0;
        let mut own_provisional = 0;
        let mut tokens = HashSet::new();
        for row in self.others().map(|(_, other)| other).chain([self.row]) {
            let payer = Payer::of(row, &known_tokens);
            total_bytes += row.cost;
            if payer == own_payer {
                own_bytes += row.cost;
                own_provisional += usize::from(row.is_provisional);
            }
            if let Payer::Token(token) = payer {
                tokens.insert(token);
            }
        }

        // Counting the payer's own bytes a second time keeps as much free as the payer uses.
        let needed = total_bytes + own_bytes + tokens.len() * TOKEN_BYTES;
        let is_full = needed > AgentBudget::of(self.config).registration_bytes;
        if self.row.is_provisional && (is_full || own_provisional > PROVISIONAL_MAX) {
            return Err(RegistrationError::TooManyProvisional);
        }
        if is_full {
            return Err(RegistrationError::Full);
        }
        Ok(())
    }
}

/// The quota against which a registration counts.
#[derive(PartialEq, Eq)]
enum Payer<'a> {
    /// An access token that has an authorised registration.
    Token(&'a AccessToken),
    /// All other access tokens. They share one quota, because a client can make up any number.
    Unknown,
}

impl<'a> Payer<'a> {
    fn of(row: &'a LocalRegistration, known_tokens: &HashSet<&AccessToken>) -> Self {
        if !row.is_provisional || known_tokens.contains(&row.token) {
            Self::Token(&row.token)
        } else {
            Self::Unknown
        }
    }
}

/// Returns whether a registration has the right to evict another one.
fn may_evict(row: &LocalRegistration, other: &LocalRegistration) -> bool {
    // Only services are evicted, and none with a definition from a file, which only a reload would
    // bring back.
    let Some(service) = &other.service else { return false };
    if service.source != DefinitionSource::Request
        || other.checks.iter().any(|check| check.definition.source != DefinitionSource::Request)
    {
        return false;
    }

    // A provisional registration must not displace an authorised one (protocol G7).
    other.token == row.token && other.is_provisional == row.is_provisional
}

/// Returns whether another id of a registration's member stands for no working instance of its own.
fn is_leftover(row: &LocalRegistration, other: &LocalRegistration) -> bool {
    let has_port = other.service.as_ref().is_some_and(|service| service.port != 0);
    shares_member(row, other) && (has_port || is_failing(other))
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
