//! Each watcher's events, and the helpers that both watch guarantees share.

use std::collections::BTreeMap;
use std::fmt;

use quorate_api::NodeId;

use super::grants::GrantIndex;
use super::ops::OpIndex;
use super::timeline::Timeline;
use crate::shared::history::{Operation, Process};
use crate::shared::watched::{ChangeKind, WatchedChange, WatcherEvent};

/// Events of one watcher, over all its streams.
pub struct WatcherLog<'a> {
    pub id: u64,
    /// Prefix of the keys that the watcher requested.
    prefix: &'a str,
    pub events: Vec<ReceivedEvent<'a>>,
}

#[derive(Clone, Copy)]
pub struct ReceivedEvent<'a> {
    pub at: u64,
    pub node: NodeId,
    pub event: &'a WatcherEvent,
}

/// A name, or a group with one member: something that has at most one entry at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WatchedSlot<'a> {
    pub key: &'a str,
    pub member: Option<&'a str>,
}

impl<'a> WatchedSlot<'a> {
    pub fn of(change: &'a WatchedChange) -> Self {
        Self { key: &change.key, member: change.of_group.then_some(change.owner.as_str()) }
    }

    pub fn grants<'t>(&self, timeline: &'t Timeline) -> &'t GrantIndex<'t> {
        if self.member.is_some() { &timeline.groups } else { &timeline.names }
    }

    /// Returns the operations that made the grant with this fencing token, and that may have ended
    /// it.
    pub fn calls(&self, timeline: &Timeline, token: &str) -> Vec<OpIndex> {
        let grants = self.grants(timeline);
        let made = grants.of(self.key).iter().filter(|grant| grant.token == token);
        made.flat_map(|grant| grants.endings_of(grant).map(|end| end.call).chain([grant.op]))
            .collect()
    }
}

pub fn watchers<'a>(timeline: &Timeline<'a>) -> Vec<WatcherLog<'a>> {
    let mut logs = BTreeMap::new();
    for recorded in &timeline.run.events {
        let (Process::Watcher(id), Operation::Watched(event)) =
            (recorded.process, &recorded.operation)
        else {
            continue;
        };
        let log =
            logs.entry(id).or_insert_with(|| WatcherLog { id, prefix: "", events: Vec::new() });
        if let WatcherEvent::Begun { prefix: Some(prefix), .. } = event {
            log.prefix = prefix.as_str();
        }
        log.events.push(ReceivedEvent {
            at: recorded.time,
            node: recorded.node.unwrap_or_default(),
            event,
        });
    }
    logs.into_values().collect()
}

impl WatcherLog<'_> {
    pub fn wants(&self, key: &str) -> bool {
        key.starts_with(self.prefix)
    }

    /// Returns a clause that says why a correct node could not have sent this change to the
    /// watcher.
    pub fn cannot_get(&self, timeline: &Timeline, change: &WatchedChange) -> Option<&'static str> {
        if change.kind == ChangeKind::LeaseExpired {
            return None;
        }
        if !self.wants(&change.key) {
            return Some("it was not watching this key");
        }
        let grants = WatchedSlot::of(change).grants(timeline);
        let acked = grants.of(&change.key).iter().filter(|grant| grant.token == change.token);
        let indeterminate =
            grants.indeterminate(&change.key).map(|asked| (asked.owner, asked.lease));
        // The record of a conflict does not name the loser's lease.
        let has_lease =
            |lease| change.kind == ChangeKind::Conflict || lease == change.lease.as_deref();
        let mut asked = acked.map(|grant| (grant.owner, grant.lease)).chain(indeterminate);
        (!asked.any(|(owner, lease)| owner == change.owner && has_lease(lease)))
            .then_some("no request created such a grant")
    }
}

impl fmt::Display for WatcherLog<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "watcher {}", self.id)
    }
}

/// Describes a change as a noun phrase: `the deletion of worker-3 (token 7)`.
pub fn describe(change: &WatchedChange) -> String {
    let what = match change.kind {
        ChangeKind::Granted if change.of_group => "the join",
        ChangeKind::Granted => "the registration",
        ChangeKind::Updated => "an update",
        ChangeKind::Ended => "the deletion",
        ChangeKind::Expired => "the expiry",
        ChangeKind::Revoked => "the revocation",
        ChangeKind::Replaced => "the replacement",
        ChangeKind::Conflict => "a lost conflict",
        ChangeKind::LeaseExpired => return format!("the expiry of lease {}", key_of(change)),
    };
    format!("{what} of {} (token {})", change.owner, change.token)
}

/// Returns the name or group of a change, or else its lease.
pub fn key_of(change: &WatchedChange) -> &str {
    if change.key.is_empty() { change.lease.as_deref().unwrap_or_default() } else { &change.key }
}
