//! Splits a watcher's events into segments, and reports the events that are out of order.
//!
//! A watcher receives a full state when it starts, and again after each resync. A *segment* is one
//! such state with all events until the next state. It spans any number of streams, because a
//! resumed stream must continue exactly where the previous stream ended.

use crate::analysis::faults::{Span, ns};
use crate::analysis::timeline::Timeline;
use crate::analysis::watches::{WatchedSlot, WatcherLog, describe, key_of};
use crate::analysis::words::seconds;
use crate::guarantees::{GuaranteeResult, Violation};
use crate::shared::watched::{QUIET, WatchedChange, WatcherEvent};

/// Returns the watcher's segments. Each change that is out of order is added to `result` as a
/// violation, and is left out of its segment.
pub(super) fn split<'t>(
    timeline: &Timeline,
    watcher: &'t WatcherLog<'t>,
    result: &mut GuaranteeResult,
) -> Vec<Segment<'t>> {
    let mut segments = Vec::new();
    for received in &watcher.events {
        let at = received.at;
        if let WatcherEvent::State { revision: Some(revision), entries } = received.event {
            let state = SegmentEvent { at, revision: *revision, changes: entries };
            segments.push(Segment::new(watcher, state));
            continue;
        }

        let Some(segment) = segments.last_mut() else { continue };
        match received.event {
            WatcherEvent::Change { revision, changes } => {
                // An event without a revision counts as out of order.
                let event = SegmentEvent { at, revision: revision.unwrap_or(0), changes };
                if event.revision > segment.position {
                    segment.advance(event.revision, at);
                    segment.events.push(event);
                } else {
                    for change in changes {
                        result.add(Some(segment.out_of_order(timeline, &event, change)));
                    }
                }
            }
            WatcherEvent::Progress { revision: Some(revision) } if *revision > segment.position => {
                segment.advance(*revision, at);
            }
            WatcherEvent::CaughtUp => {
                // Silence proves nothing if the referee's machine stalled meanwhile.
                let silence = Span { from: at.saturating_sub(ns(QUIET)), to: at };
                if !timeline.stalls.touch(silence) {
                    segment.idle_from = Some(silence.from);
                    segment.advanced_at = at;
                }
            }
            _ => {}
        }
    }
    segments
}

/// A watcher's events from one full state until the next.
///
/// The revisions of `events` strictly increase, so they can be searched by bisection. All of them
/// are above the revision of `state`, and none is above `position`.
pub(super) struct Segment<'t> {
    pub watcher: &'t WatcherLog<'t>,
    /// The full state, in which each entry appears as a change that grants it.
    pub state: SegmentEvent<'t>,
    pub events: Vec<SegmentEvent<'t>>,
    /// The revision up to which the server claims to have sent all changes.
    pub position: u64,
    /// The start of the silence at the end of the run. All earlier changes must have arrived.
    pub idle_from: Option<u64>,
    /// The time at which `position` or `idle_from` last changed.
    pub advanced_at: u64,
}

/// The changes of one revision, or a full state, as one watcher received them.
pub(super) struct SegmentEvent<'t> {
    /// The time of arrival.
    pub at: u64,
    pub revision: u64,
    pub changes: &'t [WatchedChange],
}

impl<'t> Segment<'t> {
    fn new(watcher: &'t WatcherLog<'t>, state: SegmentEvent<'t>) -> Self {
        Self {
            watcher,
            position: state.revision,
            advanced_at: state.at,
            state,
            events: Vec::new(),
            idle_from: None,
        }
    }

    fn advance(&mut self, revision: u64, at: u64) {
        debug_assert!(revision > self.position, "{revision} is not beyond {}", self.position);
        self.position = revision;
        self.advanced_at = at;
    }

    /// Returns the first event with this revision or a higher one.
    pub fn event_from(&self, revision: u64) -> Option<&SegmentEvent<'t>> {
        self.events.get(self.events.partition_point(|event| event.revision < revision))
    }

    /// Returns the changes that the watcher received as this revision, which may be none.
    pub fn changes_at(&self, revision: u64) -> &'t [WatchedChange] {
        match self.event_from(revision) {
            Some(event) if event.revision == revision => event.changes,
            _ => &[],
        }
    }

    fn out_of_order(
        &self,
        timeline: &Timeline,
        event: &SegmentEvent,
        change: &WatchedChange,
    ) -> Violation {
        let text = format!(
            "{} {}, although it had already received everything up to revision {}",
            self.watcher,
            event.describe_receipt(change),
            self.position
        );
        let calls = WatchedSlot::of(change).calls(timeline, &change.token);
        Violation::new(key_of(change), text, Span { from: self.advanced_at, to: event.at }, calls)
    }
}

impl SegmentEvent<'_> {
    /// Says that a watcher received the change in this event, in words that follow its name.
    pub fn describe_receipt(&self, change: &WatchedChange) -> String {
        format!("got {} as revision {} at {}", describe(change), self.revision, seconds(self.at))
    }
}
