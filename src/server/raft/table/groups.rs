//! Joining and leaving groups.
//!
//! A group is a set of members, such as the instances of a service. It needs no creation: it
//! appears with its first member, and disappears with its last. Unlike a name, a membership has no
//! owner to compete for. A second join of the same member updates its metadata and lease, and keeps
//! its fencing token.

use quorate_api::{
    Change, DeleteOutcome, EndReason, Entry, Group, Holder, Member, Outcome, Page, Rejection, Token,
};

use super::leases::Key;
use super::packed::{PackedMap, group_prefix};
use super::{Events, Grant, NoSuchGrant, Table};

/// Every group with its members, including the hidden members of ending leases.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Groups {
    pub members: PackedMap<(Group, Member), Grant>,
    /// The number of members of each group, so that a list of groups need not read the members. It
    /// is counted again when a snapshot is decoded.
    pub sizes: PackedMap<Group, u64>,
}

impl Groups {
    pub fn bytes(&self) -> usize {
        self.members.bytes() + self.sizes.bytes()
    }

    /// Returns the groups and their member counts, starting at a page's cursor.
    pub fn sizes(&self, page: &Page) -> impl Iterator<Item = (Group, u64)> {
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

    fn get(&self, group: &Group, member: &Member) -> Option<Grant> {
        self.members.get(&(group.clone(), member.clone()))
    }

    /// Adds or replaces a membership. The first member creates the group.
    fn insert(&mut self, group: &Group, member: &Member, grant: &Grant) {
        let previous = self.members.insert(&(group.clone(), member.clone()), grant);
        if previous.is_none() {
            let size = self.sizes.get(group).unwrap_or(0);
            self.sizes.insert(group, &(size + 1));
        }
    }

    /// Removes a membership. The group disappears with its last member.
    fn remove(&mut self, group: &Group, member: &Member) -> Option<Grant> {
        let grant = self.members.remove(&(group.clone(), member.clone()))?;
        match self.sizes.get(group) {
            Some(size) if size > 1 => self.sizes.insert(group, &(size - 1)),
            Some(_) | None => self.sizes.remove(group),
        };
        Some(grant)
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
        events: &mut Events,
    ) -> Outcome {
        if let Some(lease) = &new.lease
            && let Some(rejection) = self.leases.rejection(lease)
        {
            return Outcome::Rejected(rejection);
        }

        match self.member_grant(group, member) {
            Some(current) => self.update_member(group, member, current, new, events),
            None => self.add_member(group, member, new, events),
        }
    }

    /// Adds a member that is absent from the group, or is hidden because its lease is ending.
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
        if current.lease == new.lease && current.meta == new.meta {
            return Outcome::Held { entry: previous };
        }

        debug_assert!(
            current.changed < new.changed,
            "{member} of {group} was changed at revision {}, and now at {}",
            current.changed,
            new.changed
        );
        self.leases.unbind(&current, Key::Member(group.clone(), member.clone()));
        let grant = Grant { meta: new.meta, lease: new.lease, changed: new.changed, ..current };
        self.leases.bind(&grant, Key::Member(group.clone(), member.clone()));
        self.groups.insert(group, member, &grant);

        let entry = grant.entry(previous.holder.clone());
        let previous = Some(Box::new(previous));
        self.add_revision(vec![Change::Updated { entry: entry.clone(), previous }], events);
        Outcome::Held { entry }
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
