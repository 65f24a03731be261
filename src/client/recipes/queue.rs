//! One waiter's view of a semaphore's queue (protocol H5). This module does no I/O.
//!
//! Every waiter sees every change of the queue, so it must not examine the whole queue each time.
//! The view keeps only the members ahead of the waiter, and each change takes logarithmic time.

use std::collections::{BTreeMap, BTreeSet};

use quorate_api::{Change, Entry, Holder, Token};
use serde::{Deserialize, Serialize};

/// The metadata of a waiter, and of the name that a holder with a limit of 1 registers.
#[derive(Serialize, Deserialize)]
pub(super) struct WaiterMeta {
    pub limit: usize,
}

/// The members ahead of one waiter, and the semaphore's name. `ahead` and `by_limit` always have
/// the same members.
#[derive(Debug)]
pub(super) struct QueueView {
    /// The fencing token of the waiter's own place.
    own: Token,
    /// True if the view includes the waiter's own place.
    pub has_own_place: bool,
    /// The limit of each member with a lower fencing token.
    ahead: BTreeMap<Token, usize>,
    by_limit: BTreeSet<(usize, Token)>,
    /// The registration of the semaphore's name, which is the only name that is watched.
    pub name: Option<Entry>,
}

impl QueueView {
    pub fn new<'a>(own: Token, entries: impl Iterator<Item = &'a Entry>) -> Self {
        let mut view = Self {
            own,
            has_own_place: false,
            ahead: BTreeMap::new(),
            by_limit: BTreeSet::new(),
            name: None,
        };
        entries.for_each(|entry| view.insert(entry));
        view
    }

    pub fn apply(&mut self, change: &Change) {
        match change {
            Change::Registered { entry, previous } | Change::Updated { entry, previous } => {
                // A member that left and joined again during an outage has a new fencing token.
                self.remove(previous.as_deref().unwrap_or(entry));
                self.insert(entry);
            }
            Change::Joined { entry } => self.insert(entry),
            Change::Ended { entry, .. } | Change::Left { entry, .. } => self.remove(entry),
            Change::LeaseExpired { .. } | Change::Conflict { .. } => {}
        }
    }

    /// Returns the number of holders and waiters ahead.
    pub fn ahead(&self) -> usize {
        self.ahead.len()
    }

    pub fn smallest_limit_ahead(&self) -> Option<usize> {
        self.by_limit.first().map(|(limit, _)| *limit)
    }

    fn insert(&mut self, entry: &Entry) {
        match entry.holder {
            Holder::Owner(..) => self.name = Some(entry.clone()),
            Holder::Member(..) if entry.token < self.own => {
                // An invalid limit counts as the strictest one.
                let limit = limit_of(entry).unwrap_or(1);
                self.ahead.insert(entry.token, limit);
                self.by_limit.insert((limit, entry.token));
            }
            Holder::Member(..) => self.has_own_place |= entry.token == self.own,
        }
    }

    fn remove(&mut self, entry: &Entry) {
        if let Holder::Owner(..) = entry.holder {
            self.name = None;
        } else if let Some(limit) = self.ahead.remove(&entry.token) {
            self.by_limit.remove(&(limit, entry.token));
        } else if entry.token == self.own {
            self.has_own_place = false;
        }
    }
}

/// Returns the limit in an entry's metadata, if it has a valid one.
pub(super) fn limit_of(entry: &Entry) -> Option<usize> {
    let WaiterMeta { limit } = entry.meta.decode().ok()?;
    if limit > 0 { Some(limit) } else { None }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::proptest;
    use quorate_api::{EndReason, Meta, Revision, UnixMillis};

    use super::*;

    fn member(id: u8, token: u64, limit: usize) -> Entry {
        Entry {
            holder: Holder::Member("q".parse().unwrap(), id.to_string().parse().unwrap()),
            meta: Meta::encode(&WaiterMeta { limit }).unwrap(),
            lease: None,
            token: Token::Cp(token),
            revision: Revision::Cp(token),
            node: 1,
            since: UnixMillis(0),
            hidden: false,
            lingering: false,
        }
    }

    proptest! {
        #[test]
        fn the_view_agrees_with_a_scan_of_the_queue(
            own in 0..20u64,
            steps in vec((0..6u8, 0..3u8, 0..4usize), 0..60),
        ) {
            let own = Token::Cp(own);
            let mut members = BTreeMap::<u8, Entry>::new();
            let mut view = QueueView::new(own, members.values());
            for (token, (id, kind, limit)) in (0..).zip(steps) {
                let mut entry = member(id, token, limit);
                let change = match (members.remove(&id), kind) {
                    (None, _) => Change::Joined { entry },
                    (Some(entry), 0) => Change::Left { entry, reason: EndReason::Given },
                    (Some(previous), _) => {
                        if kind == 1 {
                            entry.token = previous.token;
                        }
                        Change::Updated { entry, previous: Some(Box::new(previous)) }
                    }
                };
                if let Change::Joined { entry } | Change::Updated { entry, .. } = &change {
                    members.insert(id, entry.clone());
                }
                view.apply(&change);

                let ahead = Vec::from_iter(members.values().filter(|entry| entry.token < own));
                let limits = ahead.iter().map(|entry| limit_of(entry).unwrap_or(1));
                assert_eq!(view.ahead(), ahead.len());
                assert_eq!(view.smallest_limit_ahead(), limits.min());
                assert_eq!(view.has_own_place, members.values().any(|entry| entry.token == own));
            }
        }
    }
}
