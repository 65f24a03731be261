//! A watch's copy of the entries, and the changes that it derives from that copy. This module does
//! no I/O.

use std::collections::{BTreeMap, BTreeSet};

use quorate_api::{Change, EndReason, Entry, Group, Holder, Member, Name};

/// The entries that a watcher has been given.
///
/// Invariants:
/// - A watcher that applies the returned changes has exactly `entries`, except for their revisions.
/// - `held_back` is the subset of `entries` that the server does not list. An unsure server may
///   lack them merely because it is partitioned or has restarted. They are reported as deleted only
///   when a sure server lacks them too.
#[derive(Debug, Default)]
pub(crate) struct WatchView {
    entries: BTreeMap<ViewKey, Entry>,
    held_back: BTreeSet<ViewKey>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ViewKey {
    Name(Name),
    Member(Group, Member),
}

impl ViewKey {
    fn of(entry: &Entry) -> Self {
        match &entry.holder {
            Holder::Owner(name, _) => Self::Name(name.clone()),
            Holder::Member(group, member) => Self::Member(group.clone(), member.clone()),
        }
    }
}

impl WatchView {
    pub fn new(state: impl IntoIterator<Item = Entry>) -> Self {
        let entries = state.into_iter().map(|entry| (ViewKey::of(&entry), entry)).collect();
        Self { entries, held_back: BTreeSet::new() }
    }

    pub fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.entries.values()
    }

    pub fn is_holding_back(&self) -> bool {
        !self.held_back.is_empty()
    }

    /// Applies a change from the server. Returns the change to report, if any.
    pub fn apply(&mut self, change: Change, is_unsure: bool) -> Option<Change> {
        match &change {
            Change::Registered { entry, .. }
            | Change::Updated { entry, .. }
            | Change::Joined { entry } => {
                let key = ViewKey::of(entry);
                let is_back = self.held_back.remove(&key);
                match self.entries.insert(key, entry.clone()) {
                    // The server does not know that the watcher still has the entry.
                    Some(before) if is_back || matches!(change, Change::Joined { .. }) => {
                        difference(Some(before), entry.clone())
                    }
                    Some(before) if before == *entry => None,
                    Some(_) | None => Some(change),
                }
            }
            Change::Ended { entry, reason } | Change::Left { entry, reason } => {
                let key = ViewKey::of(entry);
                if is_unsure
                    && *reason == EndReason::LeaseExpired
                    && self.entries.contains_key(&key)
                {
                    self.held_back.insert(key);
                    return None;
                }
                self.held_back.remove(&key);
                self.entries.remove(&key).map(|_| change)
            }
            Change::LeaseExpired { .. } => (!is_unsure).then_some(change),
            Change::Conflict { .. } => Some(change),
        }
    }

    /// Compares the view with a server's full state. Returns the new and changed entries, and holds
    /// back the deletion of absent ones.
    pub fn compare(&mut self, state: impl IntoIterator<Item = Entry>) -> Vec<Change> {
        self.held_back = self.entries.keys().cloned().collect();
        let changes = state.into_iter().filter_map(|entry| {
            let key = ViewKey::of(&entry);
            self.held_back.remove(&key);
            difference(self.entries.insert(key, entry.clone()), entry)
        });
        changes.collect()
    }

    /// Deletes the entries that were held back, because a sure server lacks them.
    pub fn release(&mut self) -> Vec<Change> {
        let gone = std::mem::take(&mut self.held_back)
            .into_iter()
            .filter_map(|key| self.entries.remove(&key));
        let changes = gone.map(|entry| {
            // The true reason may have been missed. This is the likely one.
            let reason =
                if entry.lease.is_some() { EndReason::LeaseExpired } else { EndReason::Given };
            match entry.holder {
                Holder::Owner(..) => Change::Ended { entry, reason },
                Holder::Member(..) => Change::Left { entry, reason },
            }
        });
        changes.collect()
    }
}

/// Returns the change that leads from one entry of a key to another, if they differ.
fn difference(before: Option<Entry>, entry: Entry) -> Option<Change> {
    let is_same_grant = before.as_ref().is_some_and(|before| before.token == entry.token);
    if is_same_grant
        && before
            .as_ref()
            .is_some_and(|before| before.meta == entry.meta && before.lease == entry.lease)
    {
        return None;
    }
    Some(match (&entry.holder, before.map(Box::new)) {
        (Holder::Member(..), None) => Change::Joined { entry },
        (Holder::Owner(..), previous) if !is_same_grant => Change::Registered { entry, previous },
        (_, previous) => Change::Updated { entry, previous },
    })
}

#[cfg(test)]
mod tests {
    use quorate_api::{Meta, Revision, Token, UnixMillis};

    use super::*;

    fn entry(holder: Holder, token: u64) -> Entry {
        let meta = Meta::empty();
        let lease = Some("l".parse().unwrap());
        let since = UnixMillis(0);
        let revision = Revision::Cp(token);
        let token = Token::Cp(token);
        Entry { holder, meta, lease, token, revision, node: 1, since, hidden: false }
    }

    fn member(member: &str, token: u64) -> Entry {
        entry(Holder::Member("web".parse().unwrap(), member.parse().unwrap()), token)
    }

    fn owner(owner: &str, token: u64) -> Entry {
        entry(Holder::Owner("job".parse().unwrap(), owner.parse().unwrap()), token)
    }

    fn expired(entry: Entry) -> Change {
        Change::Left { entry, reason: EndReason::LeaseExpired }
    }

    #[test]
    fn only_the_differences_of_a_state_are_reported() {
        let mut view = WatchView::new([
            owner("a", 1),
            member("same", 2),
            member("back", 3),
            member("gone", 4),
        ]);
        let changes =
            view.compare([owner("b", 5), member("same", 2), member("back", 6), member("new", 7)]);
        let expected = [
            Change::Registered { entry: owner("b", 5), previous: Some(Box::new(owner("a", 1))) },
            Change::Updated {
                entry: member("back", 6),
                previous: Some(Box::new(member("back", 3))),
            },
            Change::Joined { entry: member("new", 7) },
        ];
        assert_eq!(changes, expected);
        assert_eq!(view.entries().count(), 5);
        assert_eq!(view.release(), [expired(member("gone", 4))]);
        assert_eq!(view.entries().count(), 4);
    }

    #[test]
    fn only_explicit_deletions_are_reported_from_an_unsure_server() {
        let mut view = WatchView::new([member("back", 1), member("gone", 2), member("leaves", 3)]);
        assert_eq!(view.apply(expired(member("back", 1)), true), None);
        assert_eq!(view.apply(expired(member("gone", 2)), true), None);
        let leave = Change::Left { entry: member("leaves", 3), reason: EndReason::Given };
        assert_eq!(view.apply(leave.clone(), true), Some(leave));
        assert_eq!(view.apply(Change::Joined { entry: member("back", 1) }, true), None);
        assert_eq!(view.release(), [expired(member("gone", 2))]);
        assert_eq!(view.apply(expired(member("back", 1)), false), Some(expired(member("back", 1))));
        assert_eq!(view.entries().count(), 0);
    }
}
