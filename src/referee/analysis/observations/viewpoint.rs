//! Divides a run into *viewpoints*: sources of responses and views that must be consistent with
//! each other.
//!
//! A node that is killed may forget what it showed, so each *incarnation* (one lifetime of its
//! process) is a viewpoint of its own. For example, a node that is killed at 10 s and ready again
//! at 15 s has one viewpoint until 10 s, and another from 15 s. A response in between belongs to
//! neither, because it is unknown which process sent it.

use std::ops::Index;

use quorate_api::NodeId;

use crate::analysis::faults::Span;
use crate::analysis::timeline::Timeline;

/// The viewpoint that represents the whole cluster.
pub const CLUSTER: ViewpointIndex = ViewpointIndex(0);

/// A source of observations that must be consistent with each other: either one incarnation of a
/// node (one lifetime of its process) or, for totally ordered responses, the whole cluster.
#[derive(Clone, Copy, Debug)]
pub struct Viewpoint {
    /// `None` for the cluster.
    pub node: Option<NodeId>,
    /// The period in which the incarnation certainly ran.
    pub span: Span,
}

/// The position of a viewpoint in [`super::Observations::viewpoints`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ViewpointIndex(pub usize);

impl Index<ViewpointIndex> for Vec<Viewpoint> {
    type Output = Viewpoint;

    fn index(&self, index: ViewpointIndex) -> &Viewpoint {
        &self[index.0]
    }
}

/// Returns the viewpoints of the cluster and of each node's incarnations.
pub(super) fn viewpoints(timeline: &Timeline) -> Vec<Viewpoint> {
    let mut all = vec![Viewpoint { node: None, span: Span { from: 0, to: u64::MAX } }];
    for &node in &timeline.run.header.nodes {
        // An incarnation runs from the end of one kill to the beginning of the next.
        let mut from = 0;
        for fault in timeline.faults.felt() {
            if !fault.kills() || !fault.nodes.contains(&node) {
                continue;
            }

            let down = fault.felt(u64::MAX);
            if from < down.from {
                all.push(Viewpoint { node: Some(node), span: Span { from, to: down.from } });
            }
            from = from.max(down.to);
        }

        // The node has a last incarnation unless a kill was never healed.
        if from < u64::MAX {
            all.push(Viewpoint { node: Some(node), span: Span { from, to: u64::MAX } });
        }
    }
    all
}
