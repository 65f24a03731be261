//! The list of all actions: what can be done to nodes and links until it is undone.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use quorate_api::NodeId;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::active::DirectedLink;
use super::clock::Skew;
use super::disk::{Corrupt, CutPower, FillDisk, HangDisk, SlowDisk};
use super::links::{Delay, DropAnswers, Lose};
use super::membership::{Replace, Transfer};
use super::partition::Cut;
use super::process::{Kill, Pause};
use super::schedule::Fault;
use crate::run::history::FaultState;
use crate::run::workload::context::RunContext;

/// How long a call to the system under test may take, if there is no special reason to wait.
pub(super) const TIMEOUT: Duration = Duration::from_secs(5);

/// Everything that there is to know about an action.
pub(super) trait Action {
    /// The effect on the nodes. The analysis uses it to decide which data may be lost.
    const EFFECT: NodeEffect;

    /// Returns the nodes that the action concerns; none if it concerns links.
    fn nodes(&self) -> Vec<NodeId>;

    /// Begins the action. Its fault is among the active ones already.
    async fn begin(&self, run: &RunContext) -> ActionResult;

    /// Undoes the action. Its fault is among the active ones until this returns.
    async fn end(&self, run: &RunContext, fault: &Fault) -> ActionResult;
}

/// The effect of an action on the processes of its nodes. Each effect includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NodeEffect {
    /// The nodes go on.
    Runs,
    /// The nodes answer nobody, and wake up as they were.
    Pauses,
    /// The processes end, so unsynced data may be lost.
    Ends,
    /// The nodes never come back; new members with empty disks take their places.
    Removes,
}

/// Whether the action surely succeeded, and details for the history.
pub(super) type ActionResult = Result<(FaultState, String), NemesisError>;

macro_rules! actions {
    ($($name:ident),*) => {
        /// The action of a fault, with its target nodes or links.
        #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(rename_all = "kebab-case")]
        pub enum FaultAction {
            $($name($name)),*
        }

        /// The name of an action.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(rename_all = "kebab-case")]
        pub enum ActionName {
            $($name),*
        }

        impl ActionName {
            pub fn effect(self) -> NodeEffect {
                match self {
                    $(Self::$name => $name::EFFECT),*
                }
            }
        }

        impl FaultAction {
            pub fn name(&self) -> ActionName {
                match self {
                    $(Self::$name(_) => ActionName::$name),*
                }
            }

            /// Returns the nodes that the action concerns; none if it concerns links.
            pub fn nodes(&self) -> Vec<NodeId> {
                match self {
                    $(Self::$name(action) => action.nodes()),*
                }
            }

            pub(super) async fn begin(&self, run: &RunContext) -> ActionResult {
                match self {
                    $(Self::$name(action) => action.begin(run).await),*
                }
            }

            pub(super) async fn end(&self, run: &RunContext, fault: &Fault) -> ActionResult {
                match self {
                    $(Self::$name(action) => action.end(run, fault).await),*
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

actions!(
    Cut,
    Lose,
    Delay,
    DropAnswers,
    Kill,
    CutPower,
    Pause,
    Skew,
    Replace,
    Transfer,
    FillDisk,
    HangDisk,
    SlowDisk,
    Corrupt
);

impl FaultAction {
    /// Returns the links that the action concerns; none if it concerns nodes.
    pub fn links(&self) -> &[DirectedLink] {
        match self {
            Self::Cut(Cut { links }) | Self::Lose(Lose { links, .. }) | Self::Delay(Delay { links, .. }) => links,
            Self::DropAnswers(_)
            | Self::Kill(_)
            | Self::CutPower(_)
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

    /// Gives all nodes new numbers. Lists are sorted afterwards, so that equal actions look equal.
    pub(super) fn renumber(&mut self, new: impl Fn(NodeId) -> NodeId) {
        fn replace<T: Copy + Ord>(items: &mut [T], new: impl Fn(T) -> T) {
            items.iter_mut().for_each(|item| *item = new(*item));
            items.sort_unstable();
        }
        match self {
            Self::Cut(Cut { links }) | Self::Lose(Lose { links, .. }) | Self::Delay(Delay { links, .. }) => {
                replace(links, |(from, to)| (new(from), new(to)));
            }
            Self::DropAnswers(DropAnswers { nodes, .. })
            | Self::Kill(Kill { nodes })
            | Self::CutPower(CutPower { nodes, .. })
            | Self::Pause(Pause { nodes })
            | Self::Replace(Replace { nodes })
            | Self::FillDisk(FillDisk { nodes })
            | Self::HangDisk(HangDisk { nodes })
            | Self::SlowDisk(SlowDisk { nodes, .. })
            | Self::Corrupt(Corrupt { nodes, .. }) => replace(nodes, new),
            Self::Skew(Skew { offsets_ms }) => replace(offsets_ms, |(node, offset_ms)| (new(node), offset_ms)),
            Self::Transfer(Transfer { to }) => *to = new(*to),
        }
    }

    /// Moves a fault of single disks or clocks from each node to its server, because the fault
    /// would do nothing at a node that only has clients. No server is hit twice.
    pub(super) fn move_to_servers(&mut self, server_of: impl Fn(NodeId) -> NodeId) {
        let mut servers = BTreeSet::new();
        match self {
            Self::FillDisk(FillDisk { nodes }) | Self::Corrupt(Corrupt { nodes, .. }) => {
                nodes.retain(|node| servers.insert(server_of(*node)));
            }
            Self::Skew(Skew { offsets_ms }) => offsets_ms.retain(|(node, _)| servers.insert(server_of(*node))),
            _ => return,
        }
        self.renumber(server_of);
    }

    /// Returns the links that carry nothing while the action lasts.
    pub fn cut(&self) -> &[DirectedLink] {
        if self.name() == ActionName::Cut { self.links() } else { &[] }
    }

    /// Returns whether the node answers nobody while the action lasts.
    pub fn stops(&self, node: NodeId) -> bool {
        self.name().effect() >= NodeEffect::Pauses && self.nodes().contains(&node)
    }
}

impl fmt::Display for ActionName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// A fault that could not begin or end. That is a failure of the referee, not of the system.
#[derive(Debug, thiserror::Error)]
#[error("{doing}: {error:#}")]
pub struct NemesisError {
    doing: String,
    error: anyhow::Error,
}

impl NemesisError {
    pub(super) fn new(doing: impl Into<String>, error: anyhow::Error) -> Self {
        Self { doing: doing.into(), error }
    }
}

pub(super) fn installed(detail: impl Into<String>) -> ActionResult {
    Ok((FaultState::Installed, detail.into()))
}

pub(super) fn uncertain(detail: impl Into<String>) -> ActionResult {
    Ok((FaultState::Indeterminate, detail.into()))
}

/// Calls the system for one node after the other, and stops at the first error.
pub(super) async fn on_each<T, F: Future<Output = anyhow::Result<T>>>(
    nodes: &[NodeId],
    doing: &str,
    limit: Duration,
    call: impl Fn(NodeId) -> F,
) -> Result<Vec<T>, NemesisError> {
    let mut results = Vec::new();
    for node in nodes {
        let result = within(limit, call(*node)).await;
        results.push(result.map_err(|error| NemesisError::new(format!("{doing} node {node}"), error))?);
    }
    Ok(results)
}

/// Calls the system for one node after the other, where success needs no details.
pub(super) async fn on_all<F: Future<Output = anyhow::Result<()>>>(
    nodes: &[NodeId],
    doing: &str,
    limit: Duration,
    call: impl Fn(NodeId) -> F,
) -> ActionResult {
    on_each(nodes, doing, limit, call).await?;
    installed("")
}

pub(super) async fn within<T>(limit: Duration, call: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    timeout(limit, call).await.unwrap_or_else(|_| Err(anyhow::anyhow!("not done within {limit:?}")))
}
