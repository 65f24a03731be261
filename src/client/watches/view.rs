//! A watch's copy of the entries, and the changes that it derives from that copy. This module does
//! no I/O.
//!
//! A fault of the registry should not look as if all members had left and joined again. So when a
//! watch has to read the whole state again, the view reports only the differences. It also *holds
//! back* deletions that it learns from an *unsure* `ap` server, which may lack live entries merely
//! because it is partitioned or has restarted (protocol H4).
//!
//! For example, the view has the members a and b, and an unsure server lists only a. Nothing is
//! reported. If b reappears unchanged, the watcher never notices. If the server becomes sure and
//! still lacks b, the view reports that b has left.

use std::collections::{BTreeMap, BTreeSet};

use quorate_api::{Change, EndReason, Entry, Group, Holder, Member, Name};

/// The entries that a watcher has been given.
///
/// Invariants:
/// - A watcher that applies the returned changes has exactly `entries`, except for their revisions.
/// - `held_back` is a subset of `entries`: those that the server does not list.
#[derive(Debug, Default)]
pub(super) struct WatchView {
    entries: BTreeMap<ViewKey, Entry>,
    held_back: BTreeSet<ViewKey>,
}

/// The identity of an entry. A name keeps its key when its owner changes.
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
                let was_held_back = self.held_back.remove(&key);
                let Some(before) = self.entries.insert(key, entry.clone()) else {
                    return Some(change);
                };

                // The server takes the entry for new, but the watcher still has it.
                if was_held_back || matches!(change, Change::Joined { .. }) {
                    return difference(Some(before), entry.clone());
                }
                if before == *entry { None } else { Some(change) }
            }

            Change::Ended { entry, reason, .. } | Change::Left { entry, reason } => {
                let key = ViewKey::of(entry);

                // The holder may be alive, and send its keep-alives to the other side of a
                // partition. An explicit deletion is real even at an unsure server.
                let is_doubtful = is_unsure && *reason == EndReason::LeaseExpired;
                if is_doubtful && self.entries.contains_key(&key) {
                    self.held_back.insert(key);
                    return None;
                }

                self.held_back.remove(&key);
                let was_known = self.entries.remove(&key).is_some();
                if was_known { Some(change) } else { None }
            }

            Change::LeaseExpired { .. } if is_unsure => None,
            Change::LeaseExpired { .. } | Change::Conflict { .. } => Some(change),
        }
    }

    /// Compares the view with a server's full state. Returns the new and changed entries, and holds
    /// back the deletion of absent ones.
    pub fn compare(&mut self, state: impl IntoIterator<Item = Entry>) -> Vec<Change> {
        // Every entry counts as absent until it turns up in the state.
        self.held_back = self.entries.keys().cloned().collect();

        let mut changes = Vec::new();
        for entry in state {
            let key = ViewKey::of(&entry);
            self.held_back.remove(&key);
            let before = self.entries.insert(key, entry.clone());
            changes.extend(difference(before, entry));
        }
        changes
    }

    /// Deletes the entries that were held back, because a sure server lacks them.
    pub fn release(&mut self) -> Vec<Change> {
        let mut changes = Vec::new();
        for key in std::mem::take(&mut self.held_back) {
            debug_assert!(self.entries.contains_key(&key), "{key:?} is held back but unknown");
            let Some(entry) = self.entries.remove(&key) else { continue };

            // The true reason may have been missed. This is the likely one.
            let reason =
                if entry.lease.is_some() { EndReason::LeaseExpired } else { EndReason::Given };
            changes.push(match entry.holder {
                Holder::Owner(..) => Change::Ended { entry, reason, cause: None },
                Holder::Member(..) => Change::Left { entry, reason },
            });
        }
        changes
    }
}

/// Returns the change that leads from one entry of a key to another, if they differ.
fn difference(before: Option<Entry>, entry: Entry) -> Option<Change> {
    let Some(before) = before else {
        return Some(match entry.holder {
            Holder::Owner(..) => Change::Registered { entry, previous: None },
            Holder::Member(..) => Change::Joined { entry },
        });
    };

    let is_same_grant = before.token == entry.token;
    let has_same_meta = before.meta == entry.meta
        && (!entry.meta.is_omitted() || before.revision == entry.revision);
    let has_same_standing = (before.hidden, before.lingering) == (entry.hidden, entry.lingering);
    if is_same_grant && has_same_meta && has_same_standing && before.lease == entry.lease {
        return None;
    }

    // A member with a new grant is only updated, because the watcher has never seen it leave.
    let previous = Some(Box::new(before));
    match entry.holder {
        Holder::Owner(..) if !is_same_grant => Some(Change::Registered { entry, previous }),
        Holder::Owner(..) | Holder::Member(..) => Some(Change::Updated { entry, previous }),
    }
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
        Entry {
            holder,
            meta,
            lease,
            token,
            revision,
            node: 1,
            since,
            hidden: false,
            lingering: false,
            counters: None,
        }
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
