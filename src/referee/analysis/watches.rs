//! Collects the events of each watcher, for the two guarantees about watches.
//!
//! A *watcher* is a client that follows the changes to all keys with some prefix. It moves from
//! node to node, so its events come from several streams. Most changes concern one *slot*: a name
//! such as `job-1`, or one member of one group, such as `alice` in `workers`.

use std::collections::BTreeMap;
use std::fmt;

use quorate_api::NodeId;

use super::grants::GrantIndex;
use super::ops::OpIndex;
use super::timeline::Timeline;
use crate::shared::history::{HistoryEvent, Operation, Process};
use crate::shared::watched::{ChangeKind, WatchedChange, WatcherEvent};

/// Returns the log of each watcher, sorted by id.
pub fn watchers<'a>(timeline: &Timeline<'a>) -> Vec<WatcherLog<'a>> {
    let mut logs = BTreeMap::new();
    for recorded in &timeline.run.events {
        let Process::Watcher(id) = recorded.process else { continue };
        let Operation::Watched(event) = &recorded.operation else { continue };

        let log =
            logs.entry(id).or_insert_with(|| WatcherLog { id, prefix: "", events: Vec::new() });
        if let WatcherEvent::Begun { prefix: Some(prefix), .. } = event {
            log.prefix = prefix.as_str();
        }

        let node = recorded.node.unwrap_or_default();
        log.events.push(ReceivedEvent { at: recorded.time, node, event });
    }
    logs.into_values().collect()
}

/// Returns the changes that a watcher received with this event. Any other event has none.
pub fn changes_in(event: &HistoryEvent) -> &[WatchedChange] {
    match &event.operation {
        Operation::Watched(WatcherEvent::Change { changes, .. }) => changes,
        _ => &[],
    }
}

/// Events of one watcher, over all its streams.
pub struct WatcherLog<'a> {
    pub id: u64,
    /// Prefix of the keys that the watcher requested.
    prefix: &'a str,
    pub events: Vec<ReceivedEvent<'a>>,
}

/// An event with the node that sent it.
#[derive(Clone, Copy)]
pub struct ReceivedEvent<'a> {
    /// The time of arrival, in nanoseconds of the run.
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
        let member = if change.of_group { Some(change.owner.as_str()) } else { None };
        Self { key: &change.key, member }
    }

    /// Returns the run's grants of this slot's kind: those of groups, or those of names.
    pub fn grants<'t>(&self, timeline: &'t Timeline) -> &'t GrantIndex<'t> {
        if self.member.is_some() { &timeline.groups } else { &timeline.names }
    }

    /// Returns the operations that may have deleted the grant with this fencing token, followed by
    /// the operation that created it.
    pub fn calls(&self, timeline: &Timeline, token: &str) -> Vec<OpIndex> {
        let grants = self.grants(timeline);
        let mut calls = Vec::new();
        for grant in grants.of(self.key).iter().filter(|grant| grant.token == token) {
            calls.extend(grants.endings_of(grant).map(|end| end.call));
            calls.push(grant.op);
        }
        calls
    }
}

impl WatcherLog<'_> {
    /// Returns whether the watcher follows this key.
    pub fn wants(&self, key: &str) -> bool {
        key.starts_with(self.prefix)
    }

    /// Returns a clause that says why a correct node could not have sent this change to the
    /// watcher, or `None` if it could have.
    pub fn cannot_get(&self, timeline: &Timeline, change: &WatchedChange) -> Option<&'static str> {
        // This change is about a lease, so there is no key or grant to check.
        if change.kind == ChangeKind::LeaseExpired {
            return None;
        }

        if !self.wants(&change.key) {
            return Some("it was not watching this key");
        }
        if !was_requested(timeline, change) {
            return Some("no request created such a grant");
        }
        None
    }
}

impl fmt::Display for WatcherLog<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "watcher {}", self.id)
    }
}

/// Returns whether some request may have created the grant that the change is about.
fn was_requested(timeline: &Timeline, change: &WatchedChange) -> bool {
    // The record of a conflict does not name the loser's lease.
    let fits = |owner: &str, lease: Option<&str>| {
        owner == change.owner
            && (change.kind == ChangeKind::Conflict || lease == change.lease.as_deref())
    };

    // A request without a response may have been given any fencing token.
    let grants = WatchedSlot::of(change).grants(timeline);
    let mut acked = grants.of(&change.key).iter();
    acked.any(|grant| grant.token == change.token && fits(grant.owner, grant.lease))
        || grants.indeterminate(&change.key).any(|request| fits(request.owner, request.lease))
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
