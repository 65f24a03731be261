//! The services in the agent's copy of the registry, by name and by machine.
//!
//! A *service* is a group whose members are addresses. Queries ignore case but group names do not,
//! so one service name can have several *spellings*, such as `web` and `Web`.
//!
//! An *index* is Consul's version number of a result: a blocking query waits until the index
//! changes. Every change draws a new index from one counter, and assigns it to the list of all
//! services and to the service that has changed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_api::{Group, Member, Meta, Token};

use super::demand::Subscription;
use super::instance::Standing;
use super::member::CatalogMember;
use super::saved::SavedService;
use crate::index::next_index;

/// The members of all services.
///
/// Invariants:
/// - No service is empty.
/// - Groups that differ only in case are never merged, because different tenants may write them.
/// - A service's index increases whenever its instances change, even when its last member leaves.
#[derive(Debug)]
pub(super) struct ServiceMap {
    services: BTreeMap<Group, Service>,
    /// The number of instances in `services`. One member can stand for several instances.
    instance_count: usize,
    /// The groups in `services`, by their names in lower case.
    spellings: BTreeMap<String, Spellings>,
    /// The members in `services`, by each of their [`machine_keys`].
    machines: BTreeMap<String, BTreeSet<(Group, Member)>>,
    /// The members that this agent wants in the registry, with their metadata.
    wanted: BTreeMap<(Group, Member), (Meta, Standing)>,
    /// The members in `services` that this agent has published.
    own: BTreeSet<(Group, Member)>,
    /// The members in `own` that should be gone or hidden, and what lists show in their place. The
    /// registry cannot report their failure during an outage.
    withdrawn: BTreeMap<(Group, Member), Option<Arc<CatalogMember>>>,
    /// The index of the last change of any service.
    index: u64,
    /// The index at which a service last became empty. All absent services report this index.
    absent_index: u64,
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

/// Queries.
impl ServiceMap {
    pub fn new() -> Self {
        let index = next_index(0);
        Self {
            services: BTreeMap::new(),
            instance_count: 0,
            spellings: BTreeMap::new(),
            machines: BTreeMap::new(),
            wanted: BTreeMap::new(),
            own: BTreeSet::new(),
            withdrawn: BTreeMap::new(),
            index,
            absent_index: index,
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

    pub fn service_count(&self) -> usize {
        self.services.len()
    }

    pub fn instance_count(&self) -> usize {
        self.instance_count
    }

    pub fn is_empty(&self) -> bool {
        self.services.is_empty()
    }

    /// Returns all members, in the order of their services.
    pub fn all_members(&self) -> Vec<&Arc<CatalogMember>> {
        let members = self.services.values().flat_map(|service| service.members.values());
        members.filter_map(|member| self.listed(member)).collect()
    }

    /// Returns what lists show for a member.
    fn listed<'a>(&'a self, member: &'a Arc<CatalogMember>) -> Option<&'a Arc<CatalogMember>> {
        if self.withdrawn.is_empty() {
            return Some(member);
        }
        let key = (member.service.clone(), member.member.clone());
        self.withdrawn.get(&key).map_or(Some(member), Option::as_ref)
    }

    pub fn to_saved(&self) -> Vec<SavedService> {
        let mut saved = Vec::new();
        for (group, token) in self.spellings.values().flat_map(|spellings| &spellings.groups) {
            let mut members = Vec::new();
            let mut critical = Vec::new();
            for it in self.services[group].members.values() {
                match it.standing {
                    Standing::Shown => members.push((it.member.clone(), it.meta.clone())),
                    standing => critical.push((it.member.clone(), it.meta.clone(), standing)),
                }
            }
            let own = self.own.iter().filter(|(of, _)| of == group);
            let own = own.map(|(_, member)| member.clone()).collect();
            saved.push(SavedService {
                group: group.clone(),
                token: token.to_string(),
                members,
                critical,
                own,
            });
        }
        saved
    }

    /// Returns one member of exactly this group.
    pub fn member(&self, group: &Group, member: &Member) -> Option<&CatalogMember> {
        self.services.get(group)?.members.get(member).map(Arc::as_ref)
    }

    /// Returns the selected members of a service, in order.
    pub fn members(
        &self,
        service: &str,
        is_selected: impl Fn(&CatalogMember) -> bool,
        loaded: &Subscription,
    ) -> Vec<&Arc<CatalogMember>> {
        let Some(service) = self.find(service, loaded) else { return Vec::new() };
        let listed = service.members.values().filter_map(|member| self.listed(member));
        listed.filter(|member| is_selected(member)).collect()
    }

    /// Finds the group with exactly this name, or else the one in lower case, or else the oldest
    /// one whose name differs only in case. Groups that are not in `loaded` are ignored.
    fn find(&self, service: &str, loaded: &Subscription) -> Option<&Service> {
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

    /// Returns the members with this host, node name or node address, given in lower case.
    pub fn members_at<'a>(
        &'a self,
        machine: &str,
    ) -> impl Iterator<Item = &'a CatalogMember> + use<'a> {
        let keys = self.machines.get(machine).into_iter().flatten();
        keys.filter_map(|(group, member)| self.listed(&self.services[group].members[member]))
            .map(Arc::as_ref)
    }
}

/// Changes.
impl ServiceMap {
    /// Adds or replaces a member. `token` is the fencing token of its entry.
    pub fn insert(&mut self, new: Arc<CatalogMember>, token: Token) {
        let CatalogMember { service: group, member, .. } = &*new;
        let service = self.services.entry(group.clone()).or_default();
        if let Some(old) = service.members.insert(member.clone(), new.clone()) {
            // A member that rejoins under a new lease is not a change for a load balancer.
            if old.is_described_by(&new.meta, new.standing) {
                return;
            }
            self.remove_derived(&old);
        }

        self.instance_count += new.summaries().len();
        for key in machine_keys(&new) {
            self.machines.entry(key).or_default().insert((group.clone(), member.clone()));
        }

        let lowest_token = self.raise_index(group).groups.entry(group.clone()).or_insert(token);
        *lowest_token = token.min(*lowest_token);
        self.note_if_own(&(group.clone(), member.clone()));
    }

    pub fn remove(&mut self, group: &Group, member: &Member) {
        let Some(service) = self.services.get_mut(group) else { return };
        let Some(removed) = service.members.remove(member) else { return };

        let is_empty = service.members.is_empty();
        let spellings = self.raise_index(group);

        // Forget a service without members. Its index must not go back, so the shared index of
        // absent services takes over.
        if is_empty {
            spellings.groups.remove(group);
            if spellings.groups.is_empty() {
                self.spellings.remove(&group.as_str().to_ascii_lowercase());
                self.absent_index = self.index;
            }
            self.services.remove(group);
        }

        self.remove_derived(&removed);
    }

    /// Records the way in which this agent wants a member to be listed, or that it does not.
    pub fn set_wanted(&mut self, key: &(Group, Member), wanted: Option<(Meta, Standing)>) {
        match wanted {
            Some(wanted) => self.wanted.insert(key.clone(), wanted),
            None => self.wanted.remove(key),
        };
        self.note_if_own(key);
        if self.update_withdrawal(key) {
            self.raise_index(&key.0);
        }
    }

    /// Withdraws a member of this agent, or ends that. Returns whether lists may have changed.
    fn update_withdrawal(&mut self, key: &(Group, Member)) -> bool {
        let (group, member) = key;
        let is_shown = self.member(group, member).is_some_and(|it| it.standing == Standing::Shown);
        let replacement = match self.wanted.get(key) {
            _ if !self.own.contains(key) => return false,
            None => None,
            Some((meta, Standing::Hidden)) if is_shown => {
                CatalogMember::new(group, member, meta, Standing::Hidden).map(Arc::new)
            }
            Some(_) => return self.withdrawn.remove(key).is_some(),
        };

        let is_replaced = replacement.is_some();
        !matches!(self.withdrawn.insert(key.clone(), replacement), Some(None) if !is_replaced)
    }

    /// Marks a member as published by this agent, if it is exactly the wanted one. Another agent
    /// may have published the same address.
    fn note_if_own(&mut self, key: &(Group, Member)) {
        if let Some((meta, standing)) = self.wanted.get(key)
            && self.member(&key.0, &key.1).is_some_and(|it| it.is_described_by(meta, *standing))
        {
            self.own.insert(key.clone());
        }
    }

    /// Marks a member of a saved copy as published by this agent.
    pub fn restore_own(&mut self, key: (Group, Member)) {
        self.own.insert(key.clone());
        self.update_withdrawal(&key);
    }

    /// Raises the index of a service, and of the list of all services.
    fn raise_index(&mut self, group: &Group) -> &mut Spellings {
        self.index = next_index(self.index);
        let spellings = self.spellings.entry(group.as_str().to_ascii_lowercase()).or_default();
        spellings.index = self.index;
        spellings
    }

    /// Forgets what this map has derived from a member that was removed or replaced.
    fn remove_derived(&mut self, removed: &CatalogMember) {
        let removed_key = (removed.service.clone(), removed.member.clone());
        self.own.remove(&removed_key);
        self.withdrawn.remove(&removed_key);

        self.instance_count -= removed.summaries().len();
        for key in machine_keys(removed) {
            let Some(members) = self.machines.get_mut(&key) else { continue };
            members.remove(&removed_key);
            if members.is_empty() {
                self.machines.remove(&key);
            }
        }
    }

    /// Removes all members but these.
    pub fn retain(&mut self, kept: &BTreeSet<(&Group, &Member)>) {
        let mut gone = Vec::new();
        for (group, service) in &self.services {
            for member in service.members.keys() {
                if !kept.contains(&(group, member)) {
                    gone.push((group.clone(), member.clone()));
                }
            }
        }

        // Members are removed one by one, which keeps the indexes and the count correct.
        for (group, member) in gone {
            self.remove(&group, &member);
        }
    }

    /// Makes a member share the watch's allocation of its metadata, so that the text is not in
    /// memory twice. A watch that has read its state again has new allocations, but reports only
    /// the entries that have changed.
    pub fn share_meta(&mut self, group: &Group, member: &Member, meta: &Meta) {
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
