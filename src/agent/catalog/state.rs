//! The agent's copy of the registry, and the rules for serving it (protocol G1). This module does
//! no I/O.
//!
//! A stale list of members is still useful, but a wrong "this service does not exist" takes a
//! running service away. So the copy needs more evidence to deny an entry than to list it.
//!
//! To list entries, the copy has to be:
//!
//! - *complete*: it has once received a whole state from a *trustworthy* server, which is a server
//!   that is sure (`ap`) or reaches a majority (`cp`). It stays complete during an outage.
//!   Until then, a copy that is *restored* from the agent's previous incarnation will do.
//! - *loaded* for the queried part, if the agent copies services on demand (see [`Demand`]).
//!
//! To report an entry as absent, it also has to be:
//!
//! - *current*: its watch keeps up with a trustworthy server.
//! - *in scope* for the key: the agent watches the key, and may read it (see [`Scope`]).
//!
//! A query that lacks this evidence fails with [`Uncertain`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_api::{Entry, Group, Holder, Member, Meta, Mode, Name, Token};
use tokio::time::Instant;

use super::demand::{Demand, Need, Subscription};
use super::host::{Host, OwnerAddress};
use super::instance::Standing;
use super::member::CatalogMember;
use super::saved::{CopySource, SavedCopy, SavedService, SavingStatus};
use super::scope::Scope;
use super::service_map::ServiceMap;

/// The members and the owners that are addresses, as far as the agent knows them.
///
/// Invariants:
/// - A service is listed only once it is complete and loaded, because a partial group would remove
///   live instances from a load balancer.
/// - An entry is reported as absent only while the copy is current, and only within its scope.
#[derive(Debug)]
pub(crate) struct CatalogState {
    services: ServiceMap,
    /// The names whose owners are addresses.
    owners: BTreeMap<Name, OwnerAddress>,
    /// True once a trustworthy server has sent a whole state. It is never reset.
    is_complete: bool,
    /// True while the entries of a saved copy are served. They are leftovers to the first watch.
    is_restored: bool,
    /// The source of the last complete state, unless a server has contradicted it since.
    source: Option<CopySource>,
    saving_status: SavingStatus,
    /// The reason why the copy is not current, if it is not.
    stale_reason: Option<StaleReason>,
    /// The last time at which a server kept the copy current, or at which the agent started.
    contact_at: Instant,
    /// The age that a restored copy had when the agent started.
    restored_age: Duration,
    /// `cp`: the revision up to which the copy has all changes.
    pub revision: u64,
    /// The parts of the registry that are wanted and loaded.
    pub(super) demand: Demand,
    /// The keys that the watch could show when the copy was last marked as complete.
    scope: Scope,
    /// All scopes that the copy has had since the agent started. Clients may still use an address
    /// that was served under an earlier scope.
    past_scopes: BTreeSet<Scope>,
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
        Self {
            services: ServiceMap::new(),
            owners: BTreeMap::new(),
            is_complete: false,
            is_restored: false,
            source: None,
            saving_status: SavingStatus::Starting,
            stale_reason: Some(StaleReason::Fault("no server has responded yet".to_owned())),
            contact_at: Instant::now(),
            restored_age: Duration::ZERO,
            revision: 0,
            demand: Demand::beginning_with(first),
            scope: Scope::default(),
            past_scopes: BTreeSet::new(),
        }
    }

    /// Returns a number that increases whenever any service changes.
    pub fn index(&self) -> u64 {
        self.services.index()
    }

    /// Returns a number that increases whenever this service changes, appears or disappears.
    pub fn index_of(&self, service: &str) -> u64 {
        self.services.index_of(service)
    }

    pub fn is_current(&self) -> bool {
        self.stale_reason.is_none() && self.demand.knows_groups()
    }

    /// Returns the time since the last contact, or zero while the copy is current.
    pub fn age(&self) -> Duration {
        match self.stale_reason {
            Some(_) => self.restored_age + self.contact_at.elapsed(),
            None => Duration::ZERO,
        }
    }

    /// Returns the prefixes of the copy, unless a fault keeps it from following the registry.
    pub(super) fn followed_prefixes(&self) -> Option<Vec<String>> {
        if self.is_complete && !self.has_fault() { Some(self.scope.watched.clone()) } else { None }
    }

    pub fn has_fault(&self) -> bool {
        matches!(self.stale_reason, Some(StaleReason::Fault(_)))
    }

    /// Returns whether a query should wait, because its part is being loaded or looked up.
    pub(super) fn is_loading(&self, need: Need, now: Instant) -> bool {
        if self.has_fault() {
            return false;
        }
        match need {
            Need::Service(service) => self.lacks(need) || self.demand.awaits_lookup(service, now),
            Need::AllServices | Need::Names => self.lacks(need),
        }
    }

    pub fn service_count(&self) -> usize {
        self.services.service_count()
    }

    pub fn instance_count(&self) -> usize {
        self.services.instance_count()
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
        Ok(self.services.all_members())
    }

    /// Returns the members of a service that have an instance with all these tags, in order.
    pub fn members(
        &self,
        service: &str,
        tags: &[&str],
    ) -> Result<Vec<&Arc<CatalogMember>>, Uncertain> {
        self.select_members(service, |member| member.has_tags(tags))
    }

    /// Works like [`members`](Self::members), but ignores the instances that are critical.
    pub fn serving_members(
        &self,
        service: &str,
        tags: &[&str],
    ) -> Result<Vec<&Arc<CatalogMember>>, Uncertain> {
        self.select_members(service, |member| member.serves(tags))
    }

    fn select_members(
        &self,
        service: &str,
        is_selected: impl Fn(&CatalogMember) -> bool,
    ) -> Result<Vec<&Arc<CatalogMember>>, Uncertain> {
        self.check_complete()?;
        let found = self.services.members(service, is_selected, &self.demand.loaded);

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
        let found = self.services.member(group, member);
        if found.is_none() {
            self.check_absent(group.as_str(), Scope::may_read_service)?;
        }
        Ok(found)
    }

    /// Returns whether the agent shows this group to all its clients.
    pub fn is_public(&self, group: &Group) -> bool {
        self.scope.contains_group(group.as_str())
    }

    /// Returns the shown members with this host, node name or node address, given in lower case.
    /// The result may be partial, because no evidence is checked.
    pub fn members_at<'a>(
        &'a self,
        machine: &str,
    ) -> impl Iterator<Item = &'a CatalogMember> + use<'a> {
        self.services.members_at(machine).filter(|member| member.standing == Standing::Shown)
    }

    /// Returns the members that a machine's agent has published, as far as they are loaded.
    pub fn published_by(&self, node: &str, address: &Host) -> BTreeMap<(Group, Member), Standing> {
        let at_machine = self.services.members_at(&node.to_ascii_lowercase());
        at_machine
            .filter(|it| it.node.is_some() && it.node_name() == node)
            .filter(|it| it.node_address() == address)
            .map(|it| ((it.service.clone(), it.member.clone()), it.standing))
            .collect()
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
        if (self.is_complete || self.is_restored) && self.demand.knows_groups() {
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

        // Clients can make up any number of names. So a service that is missing from the list of
        // groups is first looked up, and is loaded only if a server says that it exists.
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
    pub(super) fn mark_complete(&mut self, scope: &Scope) {
        self.is_complete = true;
        self.restored_age = Duration::ZERO;
        self.is_restored = false;
        self.set_scope(scope);
    }

    fn set_scope(&mut self, scope: &Scope) {
        if self.scope != *scope {
            self.scope.clone_from(scope);
            self.past_scopes.insert(scope.clone());
        }
    }

    /// Marks the copy as possibly stale, or with `None` as current.
    pub(super) fn set_stale_reason(&mut self, reason: Option<StaleReason>) {
        self.stale_reason = reason;
        self.note_contact();
    }

    /// Records a message of the watch. Its silence is noticed only seconds after the last one.
    pub(super) fn note_contact(&mut self) {
        if self.stale_reason.is_none() {
            self.contact_at = Instant::now();
        }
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
            Holder::Member(group, member) => {
                match CatalogMember::new(group, member, &entry.meta, Standing::of(entry)) {
                    Some(new) => self.services.insert(Arc::new(new), entry.token),
                    None => self.services.remove(group, member),
                }
            }
        }
    }

    /// See [`Catalog::set_wanted`](super::Catalog::set_wanted).
    pub(super) fn set_wanted(&mut self, key: &(Group, Member), wanted: Option<(Meta, Standing)>) {
        self.services.set_wanted(key, wanted);
    }

    pub(super) fn remove(&mut self, holder: &Holder) {
        match holder {
            Holder::Owner(name, _) => drop(self.owners.remove(name)),
            Holder::Member(group, member) => self.services.remove(group, member),
        }
    }

    /// Removes everything but these entries of the watch, whose metadata the copy then shares.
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
                    self.services.share_meta(group, member, &entry.meta);
                }
            }
        }

        self.owners.retain(|name, _| names.contains(name));
        self.services.retain(&members);
    }
}

/// Saving and restoring.
impl CatalogState {
    pub(super) fn saving_status(&self) -> SavingStatus {
        self.saving_status
    }

    pub(super) fn source(&self) -> Option<&CopySource> {
        self.source.as_ref()
    }

    /// Records the source of a complete state, or with `None` that a server has contradicted it.
    /// The latter also ends the service of a restored copy.
    pub(super) fn set_source(&mut self, source: Option<CopySource>) {
        self.saving_status =
            if source.is_some() { SavingStatus::Valid } else { SavingStatus::Invalid };
        self.source = source;
        self.is_restored = false;
    }

    /// Returns what should be saved. A restored copy is not saved again, so that it ages.
    pub(super) fn to_saved(&self) -> Option<SavedCopy> {
        if !self.is_complete || !self.demand.knows_groups() {
            return None;
        }
        Some(SavedCopy {
            age: Duration::ZERO,
            source: self.source.clone()?,
            loaded: self.demand.loaded.clone(),
            listed: self.demand.list(),
            services: self.services.to_saved(),
            owners: self.owners.iter().map(|(name, at)| (name.clone(), at.to_string())).collect(),
        })
    }

    /// Begins to serve a saved copy. Entries that an unsure server has already sent are newer.
    pub(super) fn restore(&mut self, saved: SavedCopy, mode: Mode) {
        debug_assert!(!self.is_complete, "a saved copy is restored over a complete one");
        for SavedService { group, token, members, critical, own } in saved.services {
            let Ok(token) = Token::parse(mode, &token) else { continue };
            let shown = members.into_iter().map(|(member, meta)| (member, meta, Standing::Shown));
            for (member, meta, standing) in shown.chain(critical) {
                if self.services.member(&group, &member).is_none()
                    && let Some(new) = CatalogMember::new(&group, &member, &meta, standing)
                {
                    self.services.insert(Arc::new(new), token);
                    if own.contains(&member) {
                        self.services.restore_own((group.clone(), member));
                    }
                }
            }
        }
        for (name, owner) in saved.owners {
            if let Some(address) = OwnerAddress::parse(&owner) {
                self.owners.entry(name).or_insert(address);
            }
        }

        self.demand.loaded = saved.loaded;
        self.demand.set_list(saved.listed);
        self.set_scope(&saved.source.scope);
        self.source = Some(saved.source);
        self.is_restored = true;
        self.restored_age = saved.age;
    }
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
            lingering: false,
            counters: None,
        }
    }

    /// Returns a current copy of this part, whose credential may read all groups but no name.
    fn current(part: Subscription) -> CatalogState {
        let mut state = CatalogState::new(part);
        let all = vec![String::new()];
        state.mark_complete(&Scope {
            watched: all.clone(),
            readable_groups: all,
            ..Scope::default()
        });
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
    fn a_withdrawn_member_is_not_found_by_its_machine() {
        let mut state = current(everything());
        state.insert(&member_of("web"));
        assert_eq!(state.members_at("10.0.0.1").count(), 1);

        state.services.restore_own(("web".parse().unwrap(), "10.0.0.1:80".parse().unwrap()));
        assert_eq!(state.members_at("10.0.0.1").count(), 0);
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
