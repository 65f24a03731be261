//! With totally ordered writes, a watcher receives every change exactly once and in order (protocol
//! C1, C10).
//!
//! Each change has a *revision*, which is its position in that order. For example, Alice registers
//! `job-1` and receives fencing token 7, which is the revision of her grant. It is a violation if a
//! watcher of `job-1` receives revision 6 and then revision 8, or receives revision 7 twice.
//!
//! The expected changes are derived from the clients' operations, so a change is reported as
//! missing even if no watcher received it. The check cannot accuse a correct system. A change is
//! required only if it has definitely happened, and the watcher has provably passed its revision,
//! so a watcher may be arbitrarily slow. A change is rejected only if no request can explain it,
//! not even a request whose response was lost.
//!
//! - `segments`: splits a watcher's events at each full state, and checks their order
//! - `revisions`: bounds the revision of a change by the times of its request and response
//! - `truth`: collects the changes that really happened
//! - `comparison`: compares one segment with those changes

mod comparison;
mod revisions;
mod segments;
mod truth;

use self::truth::Truth;
use super::{Guarantee, GuaranteeId, GuaranteeResult};
use crate::analysis::faults::Span;
use crate::analysis::horizons::was_killed;
use crate::analysis::timeline::Timeline;
use crate::analysis::watches::{WatcherLog, watchers};
use crate::analysis::words::plural;
use crate::shared::watched::WatcherEvent;

pub const GUARANTEE: Guarantee = Guarantee {
    id: GuaranteeId::WatchExact,
    title: "Watchers get each change once, in order",
    rule: "A watcher starts from a correct state. It then receives every creation and deletion of \
        the watched keys exactly once, in order, with the right owner, fencing token and reason, \
        even if it resumes at another server. It receives nothing that did not happen, and all \
        entries of a lease are deleted in one event.",
    case: ("change", "changes"),
    applies: |run| run.capabilities.watch && run.guarantees.one_order,
    guaranteed: |guarantees| guarantees.one_order,
    check,
};

fn check(timeline: &Timeline) -> GuaranteeResult {
    let watchers = watchers(timeline);
    let mut result = GuaranteeResult::default();

    let mut segments = Vec::new();
    for watcher in &watchers {
        segments.extend(segments::split(timeline, watcher, &mut result));
    }

    let truth = Truth::of(timeline, &segments);
    for segment in &segments {
        comparison::compare(segment, &truth, &mut result);
    }

    // A server that cannot resume a stream demands a *resync*, and the watcher starts again from a
    // full state. A system that always did so would pass without ever resuming correctly.
    let Reconnections { resumed, resyncs } = count_reconnections(timeline, &watchers);
    if resumed <= resyncs {
        result.doubt =
            Some("too few streams resumed from the position of the previous stream".to_owned());
    }
    let streams = plural(resumed, "stream");
    result.note = Some(format!(
        "{streams} resumed, and {resyncs} needed a resync although the server had not restarted"
    ));
    result
}

#[derive(Default)]
struct Reconnections {
    /// The number of streams that continued where the previous stream had ended.
    resumed: usize,
    /// The number of resyncs that a server demanded although it had never lost its history.
    resyncs: usize,
}

fn count_reconnections(timeline: &Timeline, watchers: &[WatcherLog]) -> Reconnections {
    let mut counts = Reconnections::default();
    for watcher in watchers {
        for (previous, received) in watcher.events.iter().zip(watcher.events.iter().skip(1)) {
            let asked_to_resume =
                matches!(previous.event, WatcherEvent::Begun { after: Some(_), .. });
            let so_far = Span { from: 0, to: received.at };
            match received.event {
                WatcherEvent::Progress { .. } | WatcherEvent::Change { .. } if asked_to_resume => {
                    counts.resumed += 1;
                }
                WatcherEvent::Resync if !was_killed(timeline, received.node, so_far) => {
                    counts.resyncs += 1;
                }
                _ => {}
            }
        }
    }
    counts
}

#[cfg(test)]
pub mod tests;
