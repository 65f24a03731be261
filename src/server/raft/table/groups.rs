//! Joining and leaving groups.

use std::fmt;

use quorate_api::{
    Change, DeleteOutcome, EndReason, Entry, Group, Holder, Member, Outcome, Page, Rejection, Token,
};
use serde::de::{Error, MapAccess, Visitor};
use serde::ser::SerializeMap;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::leases::Key;
use super::packed::{EachEntry, PackedBuilder, PackedMap, group_prefix};
use super::{Events, Grant, NeverIssued, Table};

/// Every group with its members.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Groups {
    members: PackedMap<(Group, Member), Grant>,
    /// The number of members of each group. A group exists while it has members.
    sizes: PackedMap<Group, u64>,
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

    pub fn all(&self) -> impl Iterator<Item = (Group, Member, Grant)> {
        self.members.iter().map(|((group, member), grant)| (group, member, grant))
    }

    fn get(&self, group: &Group, member: &Member) -> Option<Grant> {
        self.members.get(&(group.clone(), member.clone()))
    }

    fn insert(&mut self, group: &Group, member: &Member, grant: &Grant) {
        if self.members.insert(&(group.clone(), member.clone()), grant).is_none() {
            let size = self.sizes.get(group).unwrap_or(0);
            self.sizes.insert(group, &(size + 1));
        }
    }

    fn remove(&mut self, group: &Group, member: &Member) -> Option<Grant> {
        let grant = self.members.remove(&(group.clone(), member.clone()))?;
        match self.sizes.get(group) {
            Some(size) if size > 1 => self.sizes.insert(group, &(size - 1)),
            Some(_) | None => self.sizes.remove(group),
        };
        Some(grant)
    }
}

/// Writes each group as a map of its own.
impl Serialize for Groups {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        struct Members<'a>(&'a Groups, &'a Group, u64);

        impl Serialize for Members<'_> {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                let Self(groups, group, size) = self;
                let mut map = serializer.serialize_map(Some(*size as usize))?;
                let mut members = groups.members(group, &Page::default());
                members.try_for_each(|(member, grant)| map.serialize_entry(&member, &grant))?;
                map.end()
            }
        }

        let mut map = serializer.serialize_map(Some(self.sizes.len()))?;
        self.sizes.iter().try_for_each(|(group, size)| {
            map.serialize_entry(&group, &Members(self, &group, size))
        })?;
        map.end()
    }
}

impl<'de> Deserialize<'de> for Groups {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Each;

        impl<'de> Visitor<'de> for Each {
            type Value = Groups;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("groups with their members")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut groups: A) -> Result<Groups, A::Error> {
                let mut members = PackedBuilder::default();
                let mut sizes = PackedBuilder::default();
                while let Some(group) = groups.next_key::<Group>()? {
                    let mut size = 0_u64;
                    groups.next_value_seed(EachEntry::new(|member: Member, grant: Grant| {
                        size += 1;
                        members.push(&(group.clone(), member), &grant)
                    }))?;
                    if group.as_str().contains('\0') || !sizes.push(&group, &size) {
                        return Err(A::Error::custom(
                            "a group has a zero byte, or is out of order",
                        ));
                    }
                }
                Ok(Groups { members: members.finish(), sizes: sizes.finish() })
            }
        }

        deserializer.deserialize_map(Each)
    }
}

impl Table {
    /// Returns the number of memberships.
    pub fn members_len(&self) -> u64 {
        self.groups.members.len() as u64
    }

    /// Returns the entry of a membership.
    pub fn member(&self, group: &Group, member: &Member) -> Option<Entry> {
        let grant = self.membership(group, member)?;
        Some(grant.entry(Holder::Member(group.clone(), member.clone())))
    }

    /// Returns the grant of a membership, unless its lease has expired or was revoked.
    fn membership(&self, group: &Group, member: &Member) -> Option<Grant> {
        let key = || Key::Member(group.clone(), member.clone());
        self.groups.get(group, member).filter(|grant| self.leases.shows(grant.lease.as_ref(), key))
    }

    pub(super) fn join(
        &mut self,
        group: &Group,
        member: &Member,
        new: Grant,
        events: &mut Events,
    ) -> Outcome {
        if let Some(rejection) = new.lease.as_ref().and_then(|lease| self.leases.rejection(lease)) {
            return Outcome::Rejected(rejection);
        }
        let holder = Holder::Member(group.clone(), member.clone());
        let key = || Key::Member(group.clone(), member.clone());
        match self.membership(group, member) {
            Some(grant) if grant.lease == new.lease && grant.meta == new.meta => {
                Outcome::Held { entry: grant.entry(holder) }
            }
            // Joining again with another lease updates the membership, and keeps its fencing token.
            Some(grant) => {
                self.leases.unbind(&grant, key());
                let previous = Some(Box::new(grant.entry(holder.clone())));
                let grant =
                    Grant { meta: new.meta, lease: new.lease, changed: new.changed, ..grant };
                self.leases.bind(&grant, key());
                let entry = grant.entry(holder);
                self.groups.insert(group, member, &grant);
                self.changed(vec![Change::Updated { entry: entry.clone(), previous }], events);
                Outcome::Held { entry }
            }
            None => {
                let mut changes = Vec::with_capacity(1);
                changes.extend(self.clear(&key()));
                self.leases.bind(&new, key());
                let entry = new.entry(holder);
                self.groups.insert(group, member, &new);
                changes.push(Change::Joined { entry: entry.clone() });
                self.changed(changes, events);
                Outcome::Granted { entry, hides: None }
            }
        }
    }

    pub(super) fn leave(
        &mut self,
        group: &Group,
        member: &Member,
        token: Option<Token>,
        events: &mut Events,
    ) -> Outcome {
        let current = self.membership(group, member).map(|grant| grant.token);
        match self.delete_outcome(current, token) {
            Ok(DeleteOutcome::Now) => {
                let change =
                    self.end_member(group, member, EndReason::Given).expect("it has joined");
                self.changed(vec![change], events);
                Outcome::Ended(DeleteOutcome::Now)
            }
            Ok(DeleteOutcome::Before) => Outcome::Ended(DeleteOutcome::Before),
            Err(NeverIssued) => Outcome::Rejected(match token {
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
