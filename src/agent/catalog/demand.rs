//! The part of the registry that an agent copies (protocol G8). This module does no I/O.
//!
//! An on-demand copy has only the services that its machine uses. A query for another service takes
//! it through these states:
//!
//! 1. *Listed*: the service is in the list of all group names, which the agent refreshes
//!    periodically. A service that is not listed may be newer than the list, so the agent asks a
//!    server about that one name. This is a *lookup*, and lookups are rate-limited.
//! 2. *Wanted*: a query has needed the service, so the watch's next filter includes it.
//! 3. *Loaded*: a server has sent all members of the service, and the copy can serve them.
//!
//! A full copy begins with everything wanted and loaded.

use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;
use std::time::Duration;

use quorate_api::Group;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// Maximum number of unlisted services that are looked up in one [`LOOKUP_PERIOD`]. A search list
/// or a hostile program can make up any number of names.
const LOOKUPS_MAX: usize = 16;
/// Maximum number of unlisted services that wait for the rate limit.
const WAITING_MAX: usize = 256;
/// The time for which the result of a lookup is reused.
const LOOKUP_PERIOD: Duration = Duration::from_secs(5);
/// The time for which a lookup may delay a negative response.
const LOOKUP_WAIT: Duration = Duration::from_secs(1);

/// The choice of services that an agent copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CatalogMode {
    /// All services, so that each one can be resolved during an outage.
    Full,
    /// The services that this machine has registered or queried.
    OnDemand,
}

/// The error for a string that is not a [`CatalogMode`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected full or on-demand")]
pub struct InvalidCatalogMode;

impl FromStr for CatalogMode {
    type Err = InvalidCatalogMode;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "full" => Ok(Self::Full),
            "on-demand" => Ok(Self::OnDemand),
            _ => Err(InvalidCatalogMode),
        }
    }
}

/// The kinds of entries that a copy has. An agent that uses two modes has a copy for each kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Followed {
    Everything,
    Groups,
    Names,
}

/// The part of the registry that a query reads.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Need<'a> {
    Service(&'a str),
    AllServices,
    Names,
}

/// A part of the registry that a watch can select.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct Subscription {
    /// Single groups. They do not matter if `has_all_groups` is set.
    pub groups: BTreeSet<Group>,
    pub has_all_groups: bool,
    pub has_names: bool,
}

impl Subscription {
    pub fn has_group(&self, group: &str) -> bool {
        self.has_all_groups || self.groups.contains(group)
    }
}

/// The part of the registry that the machine has asked for, and the part that the copy has.
///
/// Invariants:
/// - `wanted` and `loaded` only grow, so a change of the filter never drops an entry. Only a
///   restored copy has loaded more than is wanted, until the first complete state replaces it.
/// - A group is wanted only if it exists or is registered here, so made-up names cost nothing.
/// - A group is wanted together with its *spellings*, the listed groups that differ from it only in
///   case, so that a name resolves to the same group as in a full copy.
/// - `lookups` has at most [`LOOKUPS_MAX`] items, which is the rate limit.
#[derive(Debug, Default)]
pub(super) struct Demand {
    pub wanted: Subscription,
    /// The part for which a trustworthy server has sent a complete state.
    pub loaded: Subscription,
    /// The groups of the last list and the wanted groups, by their names in lower case.
    listed: BTreeMap<String, Vec<Group>>,
    /// True once a server has sent a list.
    has_list: bool,
    /// The recent lookups of unlisted services, which may have appeared since the last list.
    lookups: BTreeMap<Group, GroupLookup>,
    /// The services that the rate limit has put off, in order of arrival. Without this queue, the
    /// same absent names could use up every period.
    waiting: Vec<WaitingLookup>,
}

#[derive(Debug)]
struct WaitingLookup {
    group: Group,
    last_queried: Instant,
}

#[derive(Debug)]
struct GroupLookup {
    began: Instant,
    is_done: bool,
}

impl Demand {
    /// Returns a demand that begins with this part, which the first complete state includes.
    pub fn beginning_with(first: Subscription) -> Self {
        Self { wanted: first.clone(), loaded: first, ..Self::default() }
    }

    /// Returns whether the agent can tell a service that is not loaded from an absent one.
    pub fn knows_groups(&self) -> bool {
        self.has_list || self.loaded.has_all_groups
    }

    /// Returns the known groups that a service name may refer to.
    fn spellings(&self, service: &str) -> &[Group] {
        match self.listed.get(&service.to_ascii_lowercase()) {
            Some(groups) => groups,
            None => &[],
        }
    }

    pub fn list(&self) -> Vec<Group> {
        self.listed.values().flatten().cloned().collect()
    }

    pub fn lists_any(&self) -> bool {
        !self.listed.is_empty()
    }

    pub fn is_listed(&self, service: &str) -> bool {
        !self.spellings(service).is_empty()
    }

    pub fn is_loaded(&self, need: Need) -> bool {
        self.covers(&self.loaded, need)
    }

    pub fn is_wanted(&self, need: Need) -> bool {
        self.covers(&self.wanted, need)
    }

    /// Returns whether a part has everything that a query needs, which for a service is all of its
    /// spellings.
    fn covers(&self, part: &Subscription, need: Need) -> bool {
        match need {
            Need::Names => part.has_names,
            Need::AllServices => part.has_all_groups,
            Need::Service(_) if part.has_all_groups => true,
            Need::Service(service) => {
                let groups = self.spellings(service);
                !groups.is_empty() && groups.iter().all(|group| part.groups.contains(group))
            }
        }
    }

    /// Adds to the wanted part. An unlisted service adds nothing.
    pub fn want(&mut self, need: Need) {
        match need {
            Need::Names => self.wanted.has_names = true,
            Need::AllServices => self.wanted.has_all_groups = true,
            Need::Service(_) if self.wanted.has_all_groups => {}
            Need::Service(service) => self.wanted.groups.extend(self.spellings(service).to_vec()),
        }
    }

    /// Adds a group to the wanted part, even if the last list lacks it.
    pub fn want_group(&mut self, group: &Group) {
        self.add_to_list(group.clone());
        self.want(Need::Service(group.as_str()));
    }

    fn add_to_list(&mut self, group: Group) {
        let spellings = self.listed.entry(group.as_str().to_ascii_lowercase()).or_default();
        if let Err(at) = spellings.binary_search(&group) {
            spellings.insert(at, group);
        }
    }

    /// Replaces the list of all groups with a newer one from a server.
    pub fn set_list(&mut self, groups: Vec<Group>) {
        self.has_list = true;
        self.listed.clear();
        for group in groups {
            self.add_to_list(group);
        }

        // A wanted group stays listed even without members, and its new spellings become wanted.
        for group in self.wanted.groups.clone() {
            self.want_group(&group);
        }
    }
}

/// Lookups of unlisted services.
impl Demand {
    /// Queues the lookup of an unlisted service, and begins as many queued lookups as the rate
    /// limit allows. Returns whether any lookup has begun, which may be that of another service.
    pub fn begin_lookup(&mut self, service: &str, now: Instant) -> bool {
        // Old lookups stop counting against the limit, and names that are no longer queried lose
        // their turns.
        self.lookups.retain(|_, lookup| now < lookup.began + LOOKUP_PERIOD);
        self.waiting.retain(|waiting| now < waiting.last_queried + LOOKUP_PERIOD);

        let queued = self.waiting.iter_mut().find(|waiting| waiting.group.as_str() == service);
        if let Some(waiting) = queued {
            waiting.last_queried = now;
        } else if self.waiting.len() < WAITING_MAX
            && !self.lookups.contains_key(service)
            && let Ok(group) = service.parse()
        {
            self.waiting.push(WaitingLookup { group, last_queried: now });
        }

        let count = self.waiting.len().min(LOOKUPS_MAX - self.lookups.len());
        for waiting in self.waiting.drain(..count) {
            self.lookups.insert(waiting.group, GroupLookup { began: now, is_done: false });
        }
        debug_assert!(self.lookups.len() <= LOOKUPS_MAX, "the rate limit of lookups is exceeded");
        count > 0
    }

    /// Returns whether a query for this service should wait for its lookup.
    pub fn awaits_lookup(&self, service: &str, now: Instant) -> bool {
        let Some(lookup) = self.lookups.get(service) else { return false };
        !lookup.is_done && now < lookup.began + LOOKUP_WAIT
    }

    /// Returns the group of the oldest lookup that has no result yet.
    pub fn next_lookup(&self) -> Option<Group> {
        let pending = self.lookups.iter().filter(|(_, lookup)| !lookup.is_done);
        let (group, _) = pending.min_by_key(|(_, lookup)| lookup.began)?;
        Some(group.clone())
    }

    /// Records the result of a lookup. A group that exists becomes wanted.
    pub fn end_lookup(&mut self, group: &Group, exists: bool) {
        if let Some(lookup) = self.lookups.get_mut(group) {
            lookup.is_done = true;
        }
        if exists {
            self.want_group(group);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn groups(names: &[&str]) -> Vec<Group> {
        names.iter().map(|name| name.parse().unwrap()).collect()
    }

    #[test]
    fn a_new_list_adds_the_spellings_of_wanted_services_and_drops_none() {
        let mut demand = Demand::default();
        demand.set_list(groups(&["Web", "db"]));
        demand.want(Need::Service("web"));
        demand.want(Need::Service("absent"));
        demand.set_list(groups(&["absent", "web"]));
        assert!(!demand.is_listed("db"));
        assert_eq!(Vec::from_iter(demand.wanted.groups), groups(&["Web", "web"]));
    }

    #[test]
    fn lookups_of_unlisted_services_are_rate_limited() {
        let mut demand = Demand::default();
        let now = Instant::now();
        assert!(demand.begin_lookup("web", now) && !demand.begin_lookup("web", now));
        let begun = (0..1_000).filter(|at| demand.begin_lookup(&format!("s{at}"), now));
        assert_eq!(begun.count(), LOOKUPS_MAX - 1);
        assert!(demand.begin_lookup("web", now + LOOKUP_PERIOD));
    }

    #[test]
    fn repeated_queries_for_absent_services_do_not_starve_a_new_one() {
        let mut demand = Demand::default();
        let began = Instant::now();
        for now in [began, began + LOOKUP_PERIOD / 2, began + LOOKUP_PERIOD] {
            for number in 0..LOOKUPS_MAX + 4 {
                demand.begin_lookup(&format!("absent-{number}"), now);
            }
            demand.begin_lookup("new", now);
        }
        assert!(demand.awaits_lookup("new", began + LOOKUP_PERIOD));
    }

    #[test]
    fn g8_sixteen_names_are_looked_up_in_5_seconds_and_256_wait_for_their_turns() {
        let mut demand = Demand::default();
        let began = Instant::now();
        let mut ask = |seconds, names| {
            let now = began + Duration::from_secs(seconds);
            for number in 0..names {
                demand.begin_lookup(&format!("s{number}"), now);
            }
            let pending = std::iter::from_fn(|| {
                let group = demand.next_lookup()?;
                demand.end_lookup(&group, false);
                Some(group)
            });
            (pending.count(), demand.waiting.len())
        };

        assert_eq!(ask(0, 300), (16, 256));
        assert_eq!(ask(4, 300), (0, 256));
        assert_eq!(ask(5, 1), (16, 240));

        // Names that are not queried again lose their turns.
        assert_eq!(ask(10, 1), (1, 0));
    }
}
