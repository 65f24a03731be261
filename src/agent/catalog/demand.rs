//! The part of the registry that an agent copies (protocol G8). This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;
use std::time::Duration;

use quorate_api::Group;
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

/// Which services an agent copies.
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

/// The part of the registry that a query reads.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Need<'a> {
    Service(&'a str),
    AllServices,
    Names,
}

/// A part of the registry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Subscription {
    pub groups: BTreeSet<Group>,
    pub has_all_groups: bool,
    pub has_names: bool,
}

impl Subscription {
    pub fn has_group(&self, group: &str) -> bool {
        self.has_all_groups || self.groups.contains(group)
    }
}

/// What the machine has asked for, and how much of it the copy has.
///
/// Invariants:
/// - `wanted` and `loaded` only grow, so a change of the filter never drops an entry.
/// - A group is wanted only if it exists or is registered here, so made-up names cost nothing.
/// - A group is wanted together with all listed groups that differ from it only in case, so that a
///   name resolves to the same group as in a full copy.
#[derive(Debug, Default)]
pub(super) struct Demand {
    pub wanted: Subscription,
    /// The part for which a trustworthy server has sent a complete state.
    pub loaded: Subscription,
    /// The groups of the last list and the wanted groups, by their names in lower case.
    listed: BTreeMap<String, Vec<Group>>,
    has_list: bool,
    /// The recent lookups of unlisted services, which may have appeared since the last list.
    lookups: BTreeMap<Group, GroupLookup>,
    /// The services that the rate limit has put off, in order of arrival, with their latest
    /// queries. Without this queue, the same absent names could use up every period.
    waiting: Vec<(Group, Instant)>,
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
        self.listed.get(&service.to_ascii_lowercase()).map_or(&[], Vec::as_slice)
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

    fn covers(&self, part: &Subscription, need: Need) -> bool {
        match need {
            Need::Names => part.has_names,
            Need::Service(service) if !part.has_all_groups => {
                let groups = self.spellings(service);
                !groups.is_empty() && groups.iter().all(|group| part.groups.contains(group))
            }
            Need::Service(_) | Need::AllServices => part.has_all_groups,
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

    pub fn set_list(&mut self, groups: Vec<Group>) {
        self.has_list = true;
        self.listed.clear();
        groups.into_iter().for_each(|group| self.add_to_list(group));
        self.wanted.groups.clone().iter().for_each(|group| self.want_group(group));
    }

    /// Asks for the lookup of an unlisted service. Returns whether any lookup has begun.
    pub fn begin_lookup(&mut self, service: &str, now: Instant) -> bool {
        self.lookups.retain(|_, lookup| now < lookup.began + LOOKUP_PERIOD);
        self.waiting.retain(|(_, queried)| now < *queried + LOOKUP_PERIOD);
        if let Some(at) = self.waiting.iter().position(|(group, _)| group.as_str() == service) {
            self.waiting[at].1 = now;
        } else if self.waiting.len() < WAITING_MAX
            && !self.lookups.contains_key(service)
            && let Ok(group) = service.parse()
        {
            self.waiting.push((group, now));
        }

        let count = self.waiting.len().min(LOOKUPS_MAX - self.lookups.len());
        for (group, _) in self.waiting.drain(..count) {
            self.lookups.insert(group, GroupLookup { began: now, is_done: false });
        }
        count > 0
    }

    /// Returns whether a query for this service should wait for its lookup.
    pub fn awaits_lookup(&self, service: &str, now: Instant) -> bool {
        self.lookups.get(service).is_some_and(|it| !it.is_done && now < it.began + LOOKUP_WAIT)
    }

    pub fn next_lookup(&self) -> Option<Group> {
        let pending = self.lookups.iter().filter(|(_, lookup)| !lookup.is_done);
        pending.min_by_key(|(_, lookup)| lookup.began).map(|(group, _)| group.clone())
    }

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
