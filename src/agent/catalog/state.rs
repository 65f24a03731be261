//! The data of the catalog, and the rules for serving it (protocol G1). This module does no I/O.
//!
//! A stale list of members is still useful, but a wrong "this service does not exist" takes a
//! running service away. So the copy needs more evidence to deny an entry than to list it:
//!
//! - The copy is *complete* once it has received a whole state from a trustworthy server, which is
//!   a server that is sure (`ap`) or reaches a majority (`cp`). From then on it lists its entries,
//!   even during an outage.
//! - The copy is *current* while its watch keeps up with such a server. Only then does it report an
//!   entry as absent. Otherwise a query without a match fails with [`Uncertain`].
//!
//! A *service* is a group whose members are addresses. Queries ignore case but group names do not,
//! so one service name can have several *spellings*, such as `web` and `Web`. An *index* is
//! Consul's version number of a result: a blocking query waits until the index changes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_api::{Entry, Group, Holder, Member, Meta, Name, Token};
use tokio::time::Instant;

use super::demand::{Demand, Need, Subscription};
use super::host::OwnerAddress;
use super::member::CatalogMember;
use super::scope::Scope;
use crate::index::next_index;

/// The services and the owners that are addresses, as far as the agent knows them.
///
/// Invariants:
/// - No service is empty.
/// - Groups that differ only in case are never merged, because different tenants may write them.
/// - A service's index changes whenever its instances change, and never repeats.
/// - No query is served before the copy is complete, because a partial group would remove live
///   services from a load balancer.
/// - An entry is reported as absent only while the copy is current, and only within its scope.
/// - A group is served only once it is loaded, because an unsure server may have sent a part of it.
#[derive(Debug)]
pub(crate) struct CatalogState {
    services: BTreeMap<Group, Service>,
    /// The number of instances in `services`. One member can stand for several instances.
    instance_count: usize,
    /// The groups in `services`, by their names in lower case.
    spellings: BTreeMap<String, Spellings>,
    /// The members in `services`, by each of their [`machine_keys`].
    machines: BTreeMap<String, BTreeSet<(Group, Member)>>,
    /// The names whose owners are addresses.
    owners: BTreeMap<Name, OwnerAddress>,
    /// The index of the last change of any service.
    index: u64,
    /// The index at which a service last became empty. All absent services report this index.
    absent_index: u64,
    /// True once a trustworthy server has sent a whole state. It is never reset.
    is_complete: bool,
    /// The reason why the copy is not current, if it is not.
    stale_reason: Option<StaleReason>,
    /// The parts of the registry that are wanted and loaded.
    pub(super) demand: Demand,
    /// The keys that the watch could show when the copy was last confirmed.
    scope: Scope,
    /// All scopes that the copy has had since the agent started. Clients may still use an address
    /// that was served under an earlier scope.
    past_scopes: BTreeSet<Scope>,
}

#[derive(Debug, Default)]
struct Service {
    /// Shared, so that a response can be rendered after the lock on the copy is released.
    members: BTreeMap<Member, Arc<CatalogMember>>,
}

/// The groups whose names differ only in case. There is usually just one.
#[derive(Debug, Default)]
struct Spellings {
    /// The lowest fencing token that the copy has seen in each group, which indicates the group's
    /// age.
    groups: BTreeMap<Group, Token>,
    /// The index is shared, so that it also increases when a name starts resolving to a different
    /// group.
    index: u64,
}

/// [`Scope::may_read_service`] or [`Scope::may_read_name`].
type ReadCheck = fn(&Scope, &str) -> bool;

/// The reason why the copy is not current.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum StaleReason {
    #[error("the agent is reloading it")]
    Reloading,
    #[error("changes arrive more than 4 s late, because the network, server or agent is slow")]
    Behind,
    /// A problem that may last, such as an outage. Queries do not wait for loads during a fault.
    #[error("{0}")]
    Fault(String),
}

/// The reason why the copy cannot serve a query.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Uncertain {
    #[error("the agent has no copy of the registry yet: {0}")]
    Incomplete(String),
    #[error("the agent's catalog has no match, but may be out of date: {0}")]
    OutOfDate(String),
    #[error("the agent loads its catalog on demand, and has not loaded this part yet: {0}")]
    NotLoaded(String),
    #[error("the agent does not watch {0:?}: start it with a --prefix that covers this name")]
    NotWatched(String),
    #[error(
        "the agent's credential may not read {0:?}: grant it read access, or pass another \
         credential with --credential-file"
    )]
    NotReadable(String),
    #[error(
        "the agent's credential may not read {0:?} any more: restore its read access, or restart \
         the agent"
    )]
    NoLongerReadable(String),
}

/// The status of the copy.
impl CatalogState {
    /// Creates an incomplete copy that begins by loading the part `first`.
    pub(super) fn new(first: Subscription) -> Self {
        let index = next_index(0);
        Self {
            services: BTreeMap::new(),
            instance_count: 0,
            spellings: BTreeMap::new(),
            machines: BTreeMap::new(),
            owners: BTreeMap::new(),
            index,
            absent_index: index,
            is_complete: false,
            stale_reason: Some(StaleReason::Fault("no server has responded yet".to_owned())),
            demand: Demand::beginning_with(first),
            scope: Scope::default(),
            past_scopes: BTreeSet::new(),
        }
    }

    /// Returns the index of the list of all services.
    pub fn index(&self) -> u64 {
        self.index
    }

    /// Returns the index of one service, whether or not the service exists.
    pub fn index_of(&self, service: &str) -> u64 {
        match self.spellings.get(&service.to_ascii_lowercase()) {
            Some(spellings) => spellings.index,
            None => self.absent_index,
        }
    }

    pub fn is_current(&self) -> bool {
        self.stale_reason.is_none() && self.demand.knows_groups()
    }

    /// Returns the prefixes of the copy, unless a fault keeps it from following the registry.
    pub(super) fn followed_prefixes(&self) -> Option<Vec<String>> {
        if self.is_complete && !self.has_fault() { Some(self.scope.watched.clone()) } else { None }
    }

    pub(super) fn has_fault(&self) -> bool {
        matches!(self.stale_reason, Some(StaleReason::Fault(_)))
    }

    /// Returns whether a query will soon get a better result than now.
    pub(super) fn is_loading(&self, need: Need, now: Instant) -> bool {
        if self.has_fault() {
            return false;
        }
        match need {
            Need::Service(service) => self.lacks(need) || self.demand.awaits_lookup(service, now),
            Need::AllServices | Need::Names => self.lacks(need),
        }
    }

    /// Returns the numbers of services and of instances.
    pub fn counts(&self) -> (usize, usize) {
        (self.services.len(), self.instance_count)
    }

    /// Returns whether any service is known to exist, even one that is not loaded.
    pub(super) fn knows_services(&self) -> bool {
        !self.services.is_empty() || self.demand.lists_any()
    }
}

/// Queries.
impl CatalogState {
    /// Returns all members, in the order of their services.
    pub fn all_members(&self) -> Result<Vec<&Arc<CatalogMember>>, Uncertain> {
        self.check_complete()?;
        self.check_loaded(Need::AllServices)?;
        if self.services.is_empty() {
            self.check_current()?;
        }
        Ok(self.services.values().flat_map(|service| service.members.values()).collect())
    }

    /// Returns the members of a service that have an instance with all these tags, in order.
    pub fn members(
        &self,
        service: &str,
        tags: &[&str],
    ) -> Result<Vec<&Arc<CatalogMember>>, Uncertain> {
        self.check_complete()?;

        let mut found = Vec::new();
        if let Some(service) = self.find(service) {
            found.extend(service.members.values().filter(|member| member.has_tags(tags)));
        }

        // An empty result denies that such instances exist, which needs more evidence.
        if found.is_empty() {
            self.check_loaded(Need::Service(service))?;
            self.check_absent(service, Scope::may_read_service)?;
        }
        Ok(found)
    }

    /// Returns one member of exactly this group.
    pub fn member(
        &self,
        group: &Group,
        member: &Member,
    ) -> Result<Option<&CatalogMember>, Uncertain> {
        let found = self.services.get(group).and_then(|service| service.members.get(member));
        if found.is_none() {
            self.check_absent(group.as_str(), Scope::may_read_service)?;
        }
        Ok(found.map(Arc::as_ref))
    }

    /// Returns whether the agent shows this group to all its clients.
    pub fn is_public(&self, group: &Group) -> bool {
        self.scope.contains_group(group.as_str())
    }

    /// Finds the group with exactly this name, or else the one in lower case, or else the oldest
    /// one whose name differs only in case.
    fn find(&self, service: &str) -> Option<&Service> {
        let loaded = &self.demand.loaded;
        if let Some(exact) = self.services.get(service)
            && loaded.has_group(service)
        {
            return Some(exact);
        }

        let lower = service.to_ascii_lowercase();
        let spellings = &self.spellings.get(&lower)?.groups;
        let candidates = spellings.iter().filter(|(group, _)| loaded.has_group(group.as_str()));
        let (group, _) = candidates.min_by_key(|(group, lowest_token)| {
            // `false` sorts first.
            let has_upper_case = group.as_str() != lower;
            (has_upper_case, **lowest_token)
        })?;
        self.services.get(group)
    }

    /// Returns the members with this host, node name or node address, which is in lower case.
    pub fn members_at<'a>(
        &'a self,
        machine: &str,
    ) -> impl Iterator<Item = &'a CatalogMember> + use<'a> {
        let keys = self.machines.get(machine).into_iter().flatten();
        keys.map(|(group, member)| self.services[group].members[member].as_ref())
    }

    /// Returns the owner of a name, if it is an address.
    pub fn owner(&self, name: &str) -> Result<Option<&OwnerAddress>, Uncertain> {
        self.check_complete()?;
        self.check_loaded(Need::Names)?;

        let owner = self.owners.get(name);
        if owner.is_none() {
            self.check_absent(name, Scope::may_read_name)?;
        }
        Ok(owner)
    }
}

/// The evidence that a result needs.
impl CatalogState {
    /// Fails unless the copy may serve any query. An on-demand copy also needs the list of groups.
    pub fn check_complete(&self) -> Result<(), Uncertain> {
        if self.is_complete && self.demand.knows_groups() {
            return Ok(());
        }
        Err(Uncertain::Incomplete(self.load_obstacle()))
    }

    fn check_loaded(&self, need: Need) -> Result<(), Uncertain> {
        if self.lacks(need) { Err(Uncertain::NotLoaded(self.load_obstacle())) } else { Ok(()) }
    }

    /// Returns whether the registry has, or may have, this part although the copy lacks it.
    fn lacks(&self, need: Need) -> bool {
        if self.demand.is_loaded(need) {
            return false;
        }
        match need {
            Need::Service(service) => self.demand.is_listed(service),
            Need::AllServices | Need::Names => true,
        }
    }

    /// Explains why something has not been loaded.
    fn load_obstacle(&self) -> String {
        match &self.stale_reason {
            Some(reason) => reason.to_string(),
            None => "it is waiting for a server, so try again".to_owned(),
        }
    }

    /// Fails unless the key's absence from the copy proves its absence from the registry.
    fn check_absent(&self, key: &str, may_read: ReadCheck) -> Result<(), Uncertain> {
        self.check_scope(key, may_read)?;
        self.check_current()
    }

    fn check_current(&self) -> Result<(), Uncertain> {
        match &self.stale_reason {
            Some(reason) => Err(Uncertain::OutOfDate(reason.to_string())),
            None => Ok(()),
        }
    }

    /// Fails unless the watch would show the key if the registry had it.
    fn check_scope(&self, key: &str, may_read: ReadCheck) -> Result<(), Uncertain> {
        if !self.scope.watches_any_spelling(key) {
            return Err(Uncertain::NotWatched(key.to_owned()));
        }
        if may_read(&self.scope, key) {
            return Ok(());
        }
        if self.past_scopes.iter().any(|scope| may_read(scope, key)) {
            return Err(Uncertain::NoLongerReadable(key.to_owned()));
        }
        Err(Uncertain::NotReadable(key.to_owned()))
    }
}

/// Changes.
impl CatalogState {
    /// Records what a query needs. Returns whether there is something new to load or to look up.
    pub(super) fn request(&mut self, need: Need, now: Instant) -> bool {
        if self.demand.is_wanted(need) {
            return false;
        }

        // Clients can make up any number of names, so a service that is missing from the list of
        // groups is loaded only after a server has confirmed that it exists.
        if let Need::Service(service) = need
            && !self.demand.is_listed(service)
        {
            if self.has_fault() || self.check_scope(service, Scope::may_read_service).is_err() {
                return false;
            }
            return self.demand.begin_lookup(service, now);
        }

        self.demand.want(need);
        true
    }

    /// Marks the copy as complete within this scope.
    pub(super) fn confirm(&mut self, scope: &Scope) {
        self.is_complete = true;
        if self.scope != *scope {
            self.scope.clone_from(scope);
            self.past_scopes.insert(scope.clone());
        }
    }

    /// Marks the copy as possibly stale, or with `None` as current.
    pub(super) fn set_stale_reason(&mut self, reason: Option<StaleReason>) {
        self.stale_reason = reason;
    }

    /// Adds or replaces an entry. An entry that is not an address only removes its previous
    /// version.
    pub(super) fn insert(&mut self, entry: &Entry) {
        match &entry.holder {
            Holder::Owner(name, owner) => {
                match OwnerAddress::parse(owner.as_str()) {
                    Some(address) => self.owners.insert(name.clone(), address),
                    None => self.owners.remove(name),
                };
            }
            Holder::Member(group, member) => match CatalogMember::new(group, member, &entry.meta) {
                Some(new) => self.insert_member(Arc::new(new), entry.token),
                None => self.remove_member(group, member),
            },
        }
    }

    fn insert_member(&mut self, new: Arc<CatalogMember>, token: Token) {
        let CatalogMember { service: group, member, .. } = &*new;
        let service = self.services.entry(group.clone()).or_default();
        if let Some(old) = service.members.insert(member.clone(), new.clone()) {
            // A member that rejoins under a new lease is not a change for a load balancer.
            if old.is_described_by(&new.meta) {
                return;
            }
            self.remove_derived(&old);
        }

        self.instance_count += new.summaries().len();
        for key in machine_keys(&new) {
            self.machines.entry(key).or_default().insert((group.clone(), member.clone()));
        }

        // Raise the index of the service, and of the list of all services.
        self.index = next_index(self.index);
        let spellings = self.spellings.entry(group.as_str().to_ascii_lowercase()).or_default();
        let lowest_token = spellings.groups.entry(group.clone()).or_insert(token);
        *lowest_token = token.min(*lowest_token);
        spellings.index = self.index;
    }

    pub(super) fn remove(&mut self, holder: &Holder) {
        match holder {
            Holder::Owner(name, _) => drop(self.owners.remove(name)),
            Holder::Member(group, member) => self.remove_member(group, member),
        }
    }

    fn remove_member(&mut self, group: &Group, member: &Member) {
        let Some(service) = self.services.get_mut(group) else { return };
        let Some(removed) = service.members.remove(member) else { return };

        self.index = next_index(self.index);
        let lower = group.as_str().to_ascii_lowercase();
        let spellings = self.spellings.get_mut(&lower).expect("every service has its spelling");
        spellings.index = self.index;

        // Forget a service without members. Its index must not go back, so the shared index of
        // absent services takes over.
        if service.members.is_empty() {
            self.services.remove(group);
            spellings.groups.remove(group);
        }
        if spellings.groups.is_empty() {
            self.spellings.remove(&lower);
            self.absent_index = self.index;
        }

        self.remove_derived(&removed);
    }

    /// Subtracts a member that was removed or replaced from `instance_count` and `machines`.
    fn remove_derived(&mut self, removed: &CatalogMember) {
        self.instance_count -= removed.summaries().len();
        for key in machine_keys(removed) {
            let Some(members) = self.machines.get_mut(&key) else { continue };
            members.remove(&(removed.service.clone(), removed.member.clone()));
            if members.is_empty() {
                self.machines.remove(&key);
            }
        }
    }

    /// Removes everything but these entries.
    pub(super) fn retain<'a>(&mut self, entries: impl Iterator<Item = &'a Entry>) {
        let mut names = BTreeSet::new();
        let mut members = BTreeSet::new();
        for entry in entries {
            match &entry.holder {
                Holder::Owner(name, _) => {
                    names.insert(name);
                }
                Holder::Member(group, member) => {
                    members.insert((group, member));
                    self.share_meta(group, member, &entry.meta);
                }
            }
        }

        self.owners.retain(|name, _| names.contains(name));

        // Members are removed one by one, which keeps the indexes and the count correct.
        let mut gone = Vec::new();
        for (group, service) in &self.services {
            for member in service.members.keys() {
                if !members.contains(&(group, member)) {
                    gone.push((group.clone(), member.clone()));
                }
            }
        }
        for (group, member) in gone {
            self.remove_member(&group, &member);
        }
    }

    /// Makes a member share the watch's allocation of its metadata, so that the text is not in
    /// memory twice. A watch that has read its state again has new allocations, but reports only
    /// the entries that have changed.
    fn share_meta(&mut self, group: &Group, member: &Member, meta: &Meta) {
        if let Some(service) = self.services.get_mut(group)
            && let Some(known) = service.members.get_mut(member)
            && known.meta == *meta
        {
            Arc::make_mut(known).meta = meta.clone();
        }
    }
}

/// Returns the keys under which node lookups and reverse lookups find a member.
fn machine_keys(member: &CatalogMember) -> [String; 3] {
    [member.host.to_string(), member.node_name().into_owned(), member.node_address().to_string()]
        .map(|key| key.to_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use quorate_api::{Revision, UnixMillis};

    use super::*;

    fn member_of(group: &str) -> Entry {
        Entry {
            holder: Holder::Member(group.parse().unwrap(), "10.0.0.1:80".parse().unwrap()),
            meta: r#"{"tags":["blue"]}"#.parse().unwrap(),
            lease: None,
            token: Token::Cp(1),
            revision: Revision::Cp(1),
            node: 1,
            since: UnixMillis(0),
            hidden: false,
        }
    }

    /// Returns a current copy of this part, whose credential may read all groups but no name.
    fn current(part: Subscription) -> CatalogState {
        let mut state = CatalogState::new(part);
        let all = vec![String::new()];
        state.confirm(&Scope { watched: all.clone(), readable_groups: all, ..Scope::default() });
        state.set_stale_reason(None);
        state
    }

    fn everything() -> Subscription {
        Subscription { has_all_groups: true, has_names: true, ..Subscription::default() }
    }

    #[test]
    fn g1_the_permission_to_read_groups_does_not_prove_that_a_name_is_absent() {
        let state = current(everything());
        assert!(state.members("web", &[]).unwrap().is_empty());
        assert_eq!(state.owner("web"), Err(Uncertain::NotReadable("web".to_owned())));
    }

    #[test]
    fn g5_the_copy_shares_its_metadata_with_the_watch_even_after_a_reload() {
        let address = |state: &CatalogState| state.all_members().unwrap()[0].meta.as_str().as_ptr();
        let mut state = current(everything());
        let [first, reloaded] = ["web"; 2].map(member_of);

        state.insert(&first);
        assert_eq!(address(&state), first.meta.as_str().as_ptr());
        state.retain([&reloaded].into_iter());
        assert_eq!(address(&state), reloaded.meta.as_str().as_ptr());
    }

    #[test]
    fn g8_a_group_is_not_served_before_it_is_loaded() {
        let mut state = current(Subscription::default());
        state.demand.set_list(vec!["Web".parse().unwrap()]);
        state.demand.want(Need::Service("web"));

        // An unsure server may have sent only a part of the group.
        state.insert(&member_of("Web"));
        for name in ["Web", "web"] {
            assert!(matches!(state.members(name, &[]), Err(Uncertain::NotLoaded(_))), "{name}");
        }

        state.demand.loaded = state.demand.wanted.clone();
        assert_eq!(state.members("web", &[]).unwrap().len(), 1);
    }
}
