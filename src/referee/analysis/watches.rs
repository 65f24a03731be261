//! Compares what watchers received with what happened: filtered, ordered, unique, atomic,
//! reliable, resumable and bookmarkable, as in etcd's robustness tests.
//!
//! The changes are known from all watchers together, and from every acknowledged grant. If all
//! changes are numbered, `exact` expects every number once and in order. Otherwise `eventual`
//! checks the order of each origin, and the state at the end.

mod eventual;
mod exact;

use std::collections::{BTreeMap, BTreeSet, HashMap};

use serde::Serialize;

use super::Evidence;
use super::faults::Span;
use super::latency::percentiles_ms;
use super::timeline::Timeline;
use crate::run::history::{HistoryEvent, Operation, Process};
use crate::run::watched::{ChangeKind, ChangeRevision, WatchedChange, WatcherEvent};

#[derive(Clone, Debug, Default, Serialize)]
pub struct WatchFindings {
    pub watchers: usize,
    /// Streams that continued an earlier one.
    pub resumed: usize,
    /// Changes that were reported, to all watchers together.
    pub reported: usize,
    /// Watchers that were up to date before the run ended.
    pub caught_up: usize,
    pub resyncs: usize,
    pub overflows: usize,
    pub stalls: usize,
    pub missed: Vec<Evidence>,
    pub repeated: Vec<Evidence>,
    pub disordered: Vec<Evidence>,
    /// Changes that nobody asked for, that never happened, or that differ between watchers.
    pub untrue: Vec<Evidence>,
    /// Keys whose final state differs from what the watcher received.
    pub wrong_at_end: Vec<Evidence>,
    pub compared_at_end: usize,
    /// Time from a grant's acknowledgement until a watcher got its event, in milliseconds. Zero if
    /// the event came first.
    pub lag_p50_ms: f64,
    pub lag_p99_ms: f64,
    pub lag_max_ms: f64,
}

pub fn find(timeline: &Timeline) -> WatchFindings {
    let streams = streams_of(&timeline.run.events);
    let mut found = WatchFindings {
        watchers: streams.len(),
        resumed: streams.iter().map(|stream| stream.resumed).sum(),
        reported: streams.iter().map(|stream| stream.changes().count()).sum(),
        caught_up: streams.iter().filter(|stream| stream.caught_up.is_some()).count(),
        resyncs: streams.iter().map(WatcherStream::resyncs).sum(),
        overflows: streams.iter().map(|stream| stream.overflows).sum(),
        stalls: streams.iter().map(|stream| stream.stalls).sum(),
        ..WatchFindings::default()
    };
    let numbered = |stream: &WatcherStream| stream.changes().any(|(_, r, _)| matches!(r, ChangeRevision::Number(_)));
    if streams.iter().any(numbered) {
        exact::judge(timeline, &streams, &mut found);
    } else {
        eventual::judge(timeline, &streams, &mut found);
    }
    check_filters(timeline, &streams, &mut found);
    measure_lags(timeline, &streams, &mut found);
    found
}

/// Checks that events name only keys that the watcher asked for, and only owners that exist.
fn check_filters(timeline: &Timeline, streams: &[WatcherStream], found: &mut WatchFindings) {
    let asked = requested_holders(timeline);
    for stream in streams {
        let reported = stream.changes().flat_map(|(at, _, changes)| changes.iter().map(move |change| (at, change)));
        for (at, change) in reported {
            let (key, watcher, span) = (change.key.as_str(), stream.watcher, Span { from: at, to: at });
            if !key.is_empty() && !stream.wants(key) {
                let text = format!("watcher {watcher} got an event for this key, which it had not asked for");
                let calls = calls_of(timeline, change.kind, key, &change.token);
                found.untrue.push(Evidence::new(key, text, span, calls));
            }
            let new = matches!(change.kind, ChangeKind::Registered | ChangeKind::Joined);
            if new && !asked.contains(&(key, change.owner.as_str())) {
                let text = format!("watcher {watcher} saw {} as its owner, which nobody ever asked for", change.owner);
                found.untrue.push(Evidence::new(key, text, span, []));
            }
        }
    }
}

/// Returns the calls that created the grant of a change and, for an end, that may have ended it.
fn calls_of(timeline: &Timeline, kind: ChangeKind, key: &str, token: &str) -> Vec<usize> {
    let mut calls = Vec::new();
    for grants in [&timeline.names, &timeline.groups] {
        for grant in grants.of(key).iter().filter(|grant| grant.token == token) {
            calls.push(grant.op);
            calls.extend(grants.endings_of(grant).filter(|_| !kind.stands()).map(|ending| ending.op));
        }
    }
    calls
}

fn measure_lags(timeline: &Timeline, streams: &[WatcherStream], found: &mut WatchFindings) {
    let grants = timeline.names.all().filter(|grant| grant.fresh);
    let acked = grants.map(|grant| ((grant.key, grant.token), grant.acked)).collect::<HashMap<_, _>>();
    let mut lags = Vec::new();
    for stream in streams {
        for (at, _, changes) in stream.changes().filter(|(_, revision, _)| **revision != ChangeRevision::Local) {
            let new = changes.iter().filter(|change| change.kind == ChangeKind::Registered);
            let since = new.filter_map(|change| acked.get(&(change.key.as_str(), change.token.as_str())));
            lags.extend(since.map(|acked| at.saturating_sub(*acked)));
        }
    }
    (found.lag_p50_ms, found.lag_p99_ms, found.lag_max_ms) = percentiles_ms(lags);
}

/// Events of one watcher, over all its streams.
#[derive(Clone, Debug, Default)]
pub struct WatcherStream<'a> {
    pub watcher: u64,
    /// Prefix of the keys that the watcher asked for. None: all keys.
    pub prefix: Option<&'a str>,
    pub items: Vec<WatchItem<'a>>,
    /// When nothing more had come for a while after the last call of the run. Everything that
    /// happened before that while was reported.
    pub caught_up: Option<u64>,
    pub resumed: usize,
    pub overflows: usize,
    pub stalls: usize,
}

/// Event of a watcher.
#[derive(Clone, Copy, Debug)]
pub enum WatchItem<'a> {
    Change {
        at: u64,
        revision: &'a ChangeRevision,
        changes: &'a [WatchedChange],
    },
    /// Everything up to that revision was reported. None: the system has no such number.
    Progress {
        revision: Option<u64>,
    },
    /// Another stream continues after the last position.
    Resumed,
    /// The changes between the events before and after this one are not reported.
    Resync,
}

/// Returns the events of each watcher.
fn streams_of<'a>(events: &'a [HistoryEvent]) -> Vec<WatcherStream<'a>> {
    let mut streams: BTreeMap<u64, WatcherStream<'a>> = BTreeMap::new();
    for event in events {
        let (Process::Watcher(watcher), Operation::Watched(watched)) = (event.process, &event.operation) else {
            continue;
        };
        let stream = streams.entry(watcher).or_insert_with(|| WatcherStream { watcher, ..WatcherStream::default() });
        match watched {
            WatcherEvent::Begun { after, prefix } => {
                stream.prefix = prefix.as_deref();
                stream.items.push(WatchItem::Resumed);
                stream.resumed += usize::from(after.is_some());
            }
            WatcherEvent::Change { revision, changes } => {
                stream.items.push(WatchItem::Change { at: event.time, revision, changes });
            }
            WatcherEvent::Progress { revision } => stream.items.push(WatchItem::Progress { revision: *revision }),
            WatcherEvent::Resync => stream.items.push(WatchItem::Resync),
            WatcherEvent::Stalled => stream.stalls += 1,
            WatcherEvent::Overflow => stream.overflows += 1,
            WatcherEvent::Ended { .. } => {}
            WatcherEvent::CaughtUp => stream.caught_up = Some(event.time),
        }
    }
    streams.into_values().collect()
}

/// Time without events before a watcher counts as up to date, with a margin for the way.
const QUIET_NS: u64 = 1_000_000_000;

impl<'a> WatcherStream<'a> {
    /// Returns until when all changes were reported to the watcher. None: it did not catch up.
    pub fn complete_until(&self) -> Option<u64> {
        self.caught_up.map(|at| at.saturating_sub(QUIET_NS))
    }

    pub fn wants(&self, key: &str) -> bool {
        self.prefix.is_none_or(|prefix| key.starts_with(prefix))
    }

    pub fn resyncs(&self) -> usize {
        self.items.iter().filter(|item| matches!(item, WatchItem::Resync)).count()
    }

    pub fn changes(&self) -> impl Iterator<Item = (u64, &'a ChangeRevision, &'a [WatchedChange])> + '_ {
        self.items.iter().filter_map(|item| match item {
            WatchItem::Change { at, revision, changes } => Some((*at, *revision, *changes)),
            WatchItem::Progress { .. } | WatchItem::Resumed | WatchItem::Resync => None,
        })
    }
}

/// Returns every owner and member that a client ever requested, with its name or group.
fn requested_holders<'a>(timeline: &Timeline<'a>) -> BTreeSet<(&'a str, &'a str)> {
    let asked = timeline.ops.iter().filter_map(|op| match op.operation {
        Operation::Register { name, owner, .. } => Some((name.as_str(), owner.as_str())),
        Operation::Join { group, member, .. } => Some((group.as_str(), member.as_str())),
        _ => None,
    });
    asked.collect()
}
