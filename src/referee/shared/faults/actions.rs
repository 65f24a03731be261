//! The actions of faults as plain data, which schedules and histories record.
//!
//! An *action* is one thing that the referee does to particular nodes or links, and usually undoes
//! later, such as "kill nodes 1 and 3". Each action has three forms:
//!
//! - a struct with its arguments, such as [`Kill`]
//! - a variant of [`FaultAction`] that wraps the struct, for lists of different actions
//! - a variant of [`ActionName`] without arguments, for asking whether a system supports the action
//!
//! The code that applies an action to a system is in [`execute`](crate::run::injection::execute).

use std::collections::BTreeSet;
use std::fmt;

use quorate_api::NodeId;
use serde::{Deserialize, Serialize};

/// The link from the first node to the second.
pub type DirectedLink = (NodeId, NodeId);

/// Links that drop all messages.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Partition {
    pub links: Vec<DirectedLink>,
}

/// Links that drop a percentage of the messages.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lose {
    pub links: Vec<DirectedLink>,
    pub percent: u8,
}

/// Links that delay messages by `ms` milliseconds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delay {
    pub links: Vec<DirectedLink>,
    pub ms: u32,
}

/// Nodes that lose a percentage of their responses to clients.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DropResponses {
    pub nodes: Vec<NodeId>,
    pub percent: u8,
}

/// SIGKILL, followed later by a restart on the same disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Kill {
    pub nodes: Vec<NodeId>,
}

/// SIGTERM, followed by a restart on the same disk after the process has exited.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Terminate {
    pub nodes: Vec<NodeId>,
}

/// SIGSTOP, and later SIGCONT.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pause {
    pub nodes: Vec<NodeId>,
}

/// Wall clocks that are off by some milliseconds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Skew {
    /// Each node with the amount by which its clock is ahead, or behind if that is negative.
    pub offsets_ms: Vec<(NodeId, i64)>,
}

/// SIGKILL and permanent removal. A new member with an empty disk later takes the node's place.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replace {
    pub nodes: Vec<NodeId>,
}

/// A leadership transfer. There is nothing to undo.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transfer {
    pub to: NodeId,
}

/// A power failure: SIGKILL and the loss of all unsynced data, followed later by a restart.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PowerFailure {
    pub nodes: Vec<NodeId>,
    /// True if the nodes are first brought to the instant just before a sync.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub before_sync: bool,
}

/// A full disk. The node is later restarted on the same disk, with free space.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FillDisk {
    pub nodes: Vec<NodeId>,
}

/// SIGKILL, file corruption and a restart. Nodes that reject their files are repaired later.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Corrupt {
    pub nodes: Vec<NodeId>,
    /// The seed that chooses the damage.
    pub seed: u64,
}

/// Syncs that wait until the fault ends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HangDisk {
    pub nodes: Vec<NodeId>,
}

/// Syncs that are delayed by `ms` milliseconds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlowDisk {
    pub nodes: Vec<NodeId>,
    pub ms: u32,
}

/// The effect of an action on the processes of its nodes. Each effect includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NodeEffect {
    /// The nodes keep running.
    Runs,
    /// The nodes stop responding, and later resume with their state intact.
    Pauses,
    /// The processes exit, so unsynced data may be lost.
    Ends,
    /// The nodes never come back; new members with empty disks take their places.
    Removes,
}

/// Defines [`FaultAction`] and [`ActionName`] from one list of the structs above, so that both
/// enums always have the same variants, with the same names in JSON.
macro_rules! actions {
    ($($(#[$attribute:meta])* $name:ident),*) => {
        /// The action of a fault, with its target nodes or links.
        #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(rename_all = "kebab-case")]
        pub enum FaultAction {
            $($(#[$attribute])* $name($name)),*
        }

        /// The name of an action.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(rename_all = "kebab-case")]
        pub enum ActionName {
            $($(#[$attribute])* $name),*
        }

        impl FaultAction {
            /// Returns the action without its arguments.
            pub fn name(&self) -> ActionName {
                match self {
                    $(Self::$name(_) => ActionName::$name),*
                }
            }
        }

        $(impl From<$name> for FaultAction {
            fn from(action: $name) -> Self {
                Self::$name(action)
            }
        })*
    };
}

// The renamed variants keep the names that saved schedules and histories use.
actions!(
    #[serde(rename = "cut")]
    Partition,
    Lose,
    Delay,
    #[serde(rename = "drop-answers")]
    DropResponses,
    Kill,
    Terminate,
    #[serde(rename = "cut-power")]
    PowerFailure,
    Pause,
    Skew,
    Replace,
    Transfer,
    FillDisk,
    HangDisk,
    SlowDisk,
    Corrupt
);

impl ActionName {
    /// Returns the effect on the nodes. The analysis uses it to decide which data may be lost.
    pub fn effect(self) -> NodeEffect {
        match self {
            Self::Partition
            | Self::Lose
            | Self::Delay
            | Self::DropResponses
            | Self::Skew
            | Self::Transfer
            | Self::HangDisk
            | Self::SlowDisk => NodeEffect::Runs,
            Self::Pause => NodeEffect::Pauses,
            Self::Kill | Self::Terminate | Self::PowerFailure => NodeEffect::Ends,
            // A node that cannot write may stop serving or exit, and is killed at the end of the
            // fault.
            Self::FillDisk => NodeEffect::Ends,
            Self::Replace | Self::Corrupt => NodeEffect::Removes,
        }
    }
}

impl FaultAction {
    /// Returns the nodes that the action concerns; none if it concerns links.
    pub fn nodes(&self) -> Vec<NodeId> {
        match self {
            Self::Partition(_) | Self::Lose(_) | Self::Delay(_) => Vec::new(),
            Self::DropResponses(DropResponses { nodes, .. })
            | Self::Kill(Kill { nodes })
            | Self::Terminate(Terminate { nodes })
            | Self::PowerFailure(PowerFailure { nodes, .. })
            | Self::Pause(Pause { nodes })
            | Self::Replace(Replace { nodes })
            | Self::FillDisk(FillDisk { nodes })
            | Self::HangDisk(HangDisk { nodes })
            | Self::SlowDisk(SlowDisk { nodes, .. })
            | Self::Corrupt(Corrupt { nodes, .. }) => nodes.clone(),
            Self::Skew(Skew { offsets_ms }) => offsets_ms.iter().map(|(node, _)| *node).collect(),
            Self::Transfer(Transfer { to }) => vec![*to],
        }
    }

    /// Returns the links that the action concerns; none if it concerns nodes.
    pub fn links(&self) -> &[DirectedLink] {
        match self {
            Self::Partition(Partition { links })
            | Self::Lose(Lose { links, .. })
            | Self::Delay(Delay { links, .. }) => links,
            Self::DropResponses(_)
            | Self::Kill(_)
            | Self::Terminate(_)
            | Self::PowerFailure(_)
            | Self::Pause(_)
            | Self::Skew(_)
            | Self::Replace(_)
            | Self::Transfer(_)
            | Self::FillDisk(_)
            | Self::HangDisk(_)
            | Self::SlowDisk(_)
            | Self::Corrupt(_) => &[],
        }
    }

    /// Gives all nodes new numbers. Lists are sorted afterwards, so that actions on the same nodes
    /// compare equal.
    pub(super) fn renumber(&mut self, new_id: impl Fn(NodeId) -> NodeId) {
        match self {
            Self::Partition(Partition { links })
            | Self::Lose(Lose { links, .. })
            | Self::Delay(Delay { links, .. }) => {
                map_and_sort(links, |(from, to)| (new_id(from), new_id(to)));
            }
            Self::DropResponses(DropResponses { nodes, .. })
            | Self::Kill(Kill { nodes })
            | Self::Terminate(Terminate { nodes })
            | Self::PowerFailure(PowerFailure { nodes, .. })
            | Self::Pause(Pause { nodes })
            | Self::Replace(Replace { nodes })
            | Self::FillDisk(FillDisk { nodes })
            | Self::HangDisk(HangDisk { nodes })
            | Self::SlowDisk(SlowDisk { nodes, .. })
            | Self::Corrupt(Corrupt { nodes, .. }) => map_and_sort(nodes, new_id),
            Self::Skew(Skew { offsets_ms }) => {
                map_and_sort(offsets_ms, |(node, offset_ms)| (new_id(node), offset_ms))
            }
            Self::Transfer(Transfer { to }) => *to = new_id(*to),
        }
    }

    /// Limits a kill, a power failure or a pause to some of its nodes. Other actions do not change.
    pub fn retain_nodes(&mut self, is_kept: impl Fn(NodeId) -> bool) {
        if let Self::Kill(Kill { nodes })
        | Self::PowerFailure(PowerFailure { nodes, .. })
        | Self::Pause(Pause { nodes }) = self
        {
            nodes.retain(|node| is_kept(*node));
        }
    }

    /// Redirects a full disk, a corruption or a clock skew from each of its nodes to that node's
    /// server. In a system with fewer servers than nodes, some nodes only run clients, and these
    /// actions would have no effect there.
    pub(crate) fn move_to_servers(&mut self, server_of: impl Fn(NodeId) -> NodeId) {
        // Nodes may share a server. Keep only the first of them, so that no server is hit twice.
        let mut servers = BTreeSet::new();
        match self {
            Self::FillDisk(FillDisk { nodes }) | Self::Corrupt(Corrupt { nodes, .. }) => {
                nodes.retain(|node| servers.insert(server_of(*node)));
            }
            Self::Skew(Skew { offsets_ms }) => {
                offsets_ms.retain(|(node, _)| servers.insert(server_of(*node)))
            }
            _ => return,
        }

        self.renumber(server_of);
    }

    /// Returns the links that drop all messages while the action lasts.
    pub fn partition(&self) -> &[DirectedLink] {
        if self.name() == ActionName::Partition { self.links() } else { &[] }
    }

    /// Returns whether the node is paused or down while the action lasts.
    pub fn stops(&self, node: NodeId) -> bool {
        self.name().effect() >= NodeEffect::Pauses && self.nodes().contains(&node)
    }
}

fn map_and_sort<T: Copy + Ord>(items: &mut [T], map: impl Fn(T) -> T) {
    for item in items.iter_mut() {
        *item = map(*item);
    }
    items.sort_unstable();
}

impl fmt::Display for ActionName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // A formatter is a serde serialiser too, so messages show the same name as the files.
        self.serialize(f)
    }
}
