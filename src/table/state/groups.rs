//! Joining and leaving groups.
//!
//! A group is a set of members, such as the instances of a service. It needs no creation: it
//! appears with its first member, and disappears with its last. Unlike a name, a membership has no
//! owner to compete for. A second join of the same member updates its metadata and lease, and keeps
//! its fencing token.
//!
//! A member may be *hidden* from ordinary reads (protocol C24). For an ordinary watcher, it leaves
//! when it becomes hidden, and joins when it is shown again.

use quorate_api::{
    Change, DeleteOutcome, EndReason, Entry, Group, Holder, Member, Outcome, Page, Rejection,
    Token, UnixMillis,
};
use serde::{Deserialize, Serialize};

use super::leases::Key;
use super::packed::{PackedMap, group_prefix};
use super::shared::SharingMap;
use super::{Events, Grant, GrantState, NoSuchGrant, Table};

/// Every group with its members, including those of ending leases.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Groups {
    pub members: SharingMap<(Group, Member), Grant>,
    /// The number of members of each group, so that a list of groups need not read the members. It
    /// is counted again when a snapshot is decoded.
    pub sizes: PackedMap<Group, GroupSize>,
}

/// The members of one group. Hiding a member adds no row, because an expiry may do that.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct GroupSize {
    pub shown: u64,
    pub hidden: u64,
}

impl GroupSize {
    /// Returns the count that includes this member.
    pub fn count_of(&mut self, grant: &Grant) -> &mut u64 {
        if grant.state == GrantState::Shown { &mut self.shown } else { &mut self.hidden }
    }
}

impl Groups {
    pub fn bytes(&self) -> usize {
        self.members.bytes() + self.sizes.bytes()
    }

    /// Returns the groups and their member counts, starting at a page's cursor.
    pub fn sizes(&self, page: &Page) -> impl Iterator<Item = (Group, GroupSize)> {
        self.sizes.page(&[], page)
    }

    /// Returns the members of a group, starting at a page's cursor.
    pub fn members(
        &self,
        group: &Group,
        page: &Page,
    ) -> impl Iterator<Item = (Member, Grant)> + use<'_> {
        self.members.page(&group_prefix(group), page).map(|((_, member), grant)| (member, grant))
    }

    /// Returns the memberships of all groups.
    pub fn all(&self) -> impl Iterator<Item = (Group, Member, Grant)> {
        self.members.iter().map(|((group, member), grant)| (group, member, grant))
    }

    pub fn get(&self, group: &Group, member: &Member) -> Option<Grant> {
        self.members.get(&(group.clone(), member.clone()))
    }

    /// Adds or replaces a membership. The first member creates the group.
    pub fn insert(&mut self, group: &Group, member: &Member, grant: &Grant) {
        let previous = self.members.insert(&(group.clone(), member.clone()), grant.clone());
        if previous.as_ref().is_none_or(|previous| previous.state != grant.state) {
            self.count(group, previous.as_ref(), Some(grant));
        }
    }

    /// Removes a membership. The group disappears with its last member.
    fn remove(&mut self, group: &Group, member: &Member) -> Option<Grant> {
        let grant = self.members.remove(&(group.clone(), member.clone()))?;
        self.count(group, Some(&grant), None);
        Some(grant)
    }

    /// Updates the size of a group in which `new` has replaced `old`. An empty group has no row.
    fn count(&mut self, group: &Group, old: Option<&Grant>, new: Option<&Grant>) {
        let mut size = self.sizes.get(group).unwrap_or_default();
        old.into_iter().for_each(|old| *size.count_of(old) -= 1);
        new.into_iter().for_each(|new| *size.count_of(new) += 1);

        if size == GroupSize::default() {
            self.sizes.remove(group);
        } else {
            self.sizes.insert(group, &size);
        }
    }
}

impl Table {
    /// Returns the number of memberships.
    pub fn members_len(&self) -> u64 {
        self.groups.members.len() as u64
    }

    /// Returns the entry of a membership.
    pub fn member(&self, group: &Group, member: &Member) -> Option<Entry> {
        let grant = self.member_grant(group, member)?;
        Some(grant.entry(Holder::Member(group.clone(), member.clone())))
    }

    /// Returns the grant of a membership, unless its lease has expired or was revoked.
    fn member_grant(&self, group: &Group, member: &Member) -> Option<Grant> {
        let grant = self.groups.get(group, member)?;
        if self.is_member_visible(group, member, &grant) { Some(grant) } else { None }
    }

    /// Returns whether clients can see a membership, which they cannot once its lease has ended.
    pub(super) fn is_member_visible(&self, group: &Group, member: &Member, grant: &Grant) -> bool {
        self.leases.is_visible(grant.lease.as_ref(), || Key::Member(group.clone(), member.clone()))
    }

    /// Adds a member to a group with the grant `new`, or updates the membership if it exists.
    pub(super) fn join(
        &mut self,
        group: &Group,
        member: &Member,
        new: Grant,
        updated: Option<UnixMillis>,
        events: &mut Events,
    ) -> Outcome {
        let key = || Key::Member(group.clone(), member.clone());
        if let Err(rejection) = self.leases.admit(new.lease.as_ref(), key) {
            return Outcome::Rejected(rejection);
        }

        match self.member_grant(group, member) {
            Some(current) if current.state != GrantState::Lingering => {
                self.update_member(group, member, current, Grant { updated, ..new }, events)
            }
            Some(_) | None => self.add_member(group, member, new, events),
        }
    }

    /// Adds a member that is absent from the group, or whose lease has ended.
    fn add_member(
        &mut self,
        group: &Group,
        member: &Member,
        grant: Grant,
        events: &mut Events,
    ) -> Outcome {
        // Avoid spare capacity, because the watch history keeps this list.
        let mut changes = Vec::with_capacity(1);

        // The member may still have the grant of an ending lease. Watchers must see the member
        // leave first, and the lease must not release the new grant later.
        let key = Key::Member(group.clone(), member.clone());
        changes.extend(self.release_if_ending(&key));
        // If a grant is still there, it lingers.
        changes.extend(self.end_member(group, member, EndReason::Given));

        self.leases.bind(&grant, key);
        self.groups.insert(group, member, &grant);

        let entry = grant.entry(Holder::Member(group.clone(), member.clone()));
        changes.push(Change::Joined { entry: entry.clone() });
        self.add_revision(changes, events);
        Outcome::Granted { entry, hides: None }
    }

    /// Gives a membership the metadata and lease of `new`. It keeps its fencing token, even if the
    /// lease is another one.
    fn update_member(
        &mut self,
        group: &Group,
        member: &Member,
        current: Grant,
        new: Grant,
        events: &mut Events,
    ) -> Outcome {
        // A retry changes nothing, so it takes no revision and watchers see no event.
        let previous = current.entry(Holder::Member(group.clone(), member.clone()));
        if current.lease == new.lease && current.meta == new.meta && current.state == new.state {
            return Outcome::Held { entry: previous };
        }

        debug_assert!(
            current.changed < new.changed,
            "{member} of {group} was changed at revision {}, and now at {}",
            current.changed,
            new.changed
        );
        self.leases.unbind(&current, Key::Member(group.clone(), member.clone()));
        let Grant { meta, lease, changed, updated, state, .. } = new;
        let grant = Grant { meta, lease, changed, updated, state, ..current };
        self.leases.bind(&grant, Key::Member(group.clone(), member.clone()));
        self.groups.insert(group, member, &grant);

        let entry = grant.entry(previous.holder.clone());
        self.add_revision(Self::update(previous, entry.clone(), EndReason::Given), events);
        Outcome::Held { entry }
    }

    /// Returns the changes for an updated entry. `reason` is why it leaves, if it becomes hidden.
    pub(super) fn update(previous: Entry, entry: Entry, reason: EndReason) -> Vec<Change> {
        if previous.hidden == entry.hidden {
            vec![Change::Updated { entry, previous: Some(Box::new(previous)) }]
        } else {
            vec![Change::Left { entry: previous, reason }, Change::Joined { entry }]
        }
    }

    /// Deletes a membership. With a fencing token, deletes only the grant that has that token, so
    /// that a delayed leave cannot undo a later join.
    pub(super) fn leave(
        &mut self,
        group: &Group,
        member: &Member,
        token: Option<Token>,
        events: &mut Events,
    ) -> Outcome {
        let current = self.member_grant(group, member).map(|grant| grant.token);
        match self.decide_delete(current, token) {
            Ok(DeleteOutcome::Now) => {
                let change =
                    self.end_member(group, member, EndReason::Given).expect("it has joined");
                self.add_revision(vec![change], events);
                Outcome::Ended(DeleteOutcome::Now)
            }
            Ok(DeleteOutcome::Before) => Outcome::Ended(DeleteOutcome::Before),
            Err(NoSuchGrant) => Outcome::Rejected(match token {
                Some(_) => Rejection::TokenStale { current: self.member(group, member) },
                None => Rejection::NotFound,
            }),
        }
    }

    /// Removes a membership. The caller must increment the revision.
    pub(super) fn end_member(
        &mut self,
        group: &Group,
        member: &Member,
        reason: EndReason,
    ) -> Option<Change> {
        let grant = self.groups.remove(group, member)?;
        self.leases.unbind(&grant, Key::Member(group.clone(), member.clone()));
        let entry = grant.entry(Holder::Member(group.clone(), member.clone()));
        Some(Change::Left { entry, reason })
    }
}
