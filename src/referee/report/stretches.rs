//! Turns the sampled views of a node into the bars that the page draws.
//!
//! The referee reads the local state of each node a few times a second. A *stretch* is a period in
//! which all these samples had the same value. For example, the samples `a` at 0 ms, `a` at 200 ms,
//! `b` at 400 ms and `b` at 600 ms become two stretches: `a` from 0 to 400, and `b` from 400 to
//! 600.

use quorate_api::NodeId;

use super::arrays::serialize_as_array;
use crate::analysis::faults::ms;
use crate::analysis::member_lists::GAP_NS;
use crate::analysis::timeline::Timeline;
use crate::shared::history::View;

pub(super) struct Stretch {
    from_ms: f64,
    to_ms: f64,
    pub value: usize,
}

serialize_as_array!(Stretch: from_ms, to_ms, value);

/// A stretch that the next sample may extend. Times are in nanoseconds.
struct OpenStretch {
    first_seen: u64,
    last_seen: u64,
    value: usize,
}

impl OpenStretch {
    fn close(&self, at: u64) -> Stretch {
        Stretch { from_ms: ms(self.first_seen), to_ms: ms(at), value: self.value }
    }
}

/// Samples each view of a node with `value_of`, and merges equal values into stretches. No stretch
/// begins at a view for which `value_of` returns `None`.
pub(super) fn of_node<'a>(
    timeline: &Timeline<'a>,
    node: NodeId,
    mut value_of: impl FnMut(&'a View) -> Option<usize>,
) -> Vec<Stretch> {
    let mut stretches = Vec::new();
    let mut open: Option<OpenStretch> = None;
    for seen in timeline.views.iter().filter(|seen| seen.node == node) {
        let value = value_of(seen.view);

        if let Some(stretch) = &mut open {
            if seen.at > stretch.last_seen + GAP_NS {
                // Nothing is known about a long gap between two views, so no stretch covers it.
                stretches.push(stretch.close(stretch.last_seen));
            } else if value == Some(stretch.value) {
                stretch.last_seen = seen.at;
                continue;
            } else {
                stretches.push(stretch.close(seen.at));
            }
        }
        open = value.map(|value| OpenStretch { first_seen: seen.at, last_seen: seen.at, value });
    }

    if let Some(stretch) = open {
        stretches.push(stretch.close(stretch.last_seen));
    }
    stretches
}
