//! The true state of a cluster, and its history. Times are milliseconds since the run began.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};

use anyhow::anyhow;
use quorate_api::NodeId;
use quorate_server::internals::raft::RaftInsight;
use quorate_server::{Config, RunningNode};

use super::raft_safety::RaftSafety;
use crate::machines::{Machine, Step, lock};
use crate::truth::Truth;

/// What a check may compare a decision with.
///
/// A *server* is identified by the number of its machine. The *member* on that machine has the same
/// number only until it is replaced. Messages and logs contain the numbers of members.
#[derive(Default)]
pub struct World {
    /// The end of the last step. Its events have happened up to `STEP_MS_MAX` earlier.
    pub now_ms: u64,
    pub servers: BTreeMap<NodeId, Server>,
    /// The committed history of `cp`, unless the test runs several clusters or copies of a node.
    pub raft: RaftSafety,
    /// Each state of the machines, with the time at which it began. Neighbours differ.
    truths: Vec<(u64, Truth)>,
}

/// The last process that was started on a machine.
#[derive(Clone, Default)]
pub struct ServerProcess {
    pub member: NodeId,
    pub config: Option<Arc<Config>>,
    /// Is dangling until the node serves clients, and again once it has begun to stop.
    pub node: Weak<RunningNode>,
}

/// One machine of the cluster, at the end of the last step.
pub struct Server {
    pub machine: Machine,
    pub process: ServerProcess,
    /// True if any of the server's tasks has run in the last step.
    pub was_active: bool,
    /// `None` while no process serves `cp`.
    pub raft: Option<RaftInsight>,
    incarnation: u32,
    shared: Arc<Mutex<ServerProcess>>,
}

impl Server {
    /// Returns the node, even if it is paused. The caller must not keep it beyond the check.
    pub fn node(&self) -> Option<Arc<RunningNode>> {
        if self.machine.is_alive() { self.process.node.upgrade() } else { None }
    }
}

impl World {
    pub(super) fn add_server(
        &mut self,
        id: NodeId,
        machine: Machine,
        shared: Arc<Mutex<ServerProcess>>,
    ) {
        let process = lock(&shared).clone();
        let server =
            Server { machine, process, was_active: false, raft: None, incarnation: 0, shared };
        self.servers.insert(id, server);
        self.record_truth();
    }

    /// Catches up with a step, and checks Raft's safety. Returns whether anything may have changed.
    pub(super) fn update(&mut self, step: &Step) -> anyhow::Result<bool> {
        self.now_ms = step.end_ms;
        if step.has_changed_machines {
            self.record_truth();
        }

        let mut has_changed = step.has_changed_machines;
        for server in self.servers.values_mut() {
            server.was_active = step.active.contains(&server.machine.ip());
            if !server.was_active && !step.has_changed_machines {
                continue;
            }
            has_changed = true;
            server.process = lock(&server.shared).clone();
            server.raft = server.node().and_then(|node| node.raft_insight());

            let Some(insight) = &server.raft else { continue };
            let member = server.process.member;
            let incarnation = server.machine.incarnation();
            if std::mem::replace(&mut server.incarnation, incarnation) != incarnation {
                self.raft.note_start(member);
            }
            self.raft.observe(member, insight).map_err(|error| anyhow!(error))?;
        }
        Ok(has_changed)
    }

    fn record_truth(&mut self) {
        let truth = Truth::of(self.servers.iter().map(|(id, it)| (*id, &it.machine)));
        if self.truths.last().is_none_or(|(_, last)| *last != truth) {
            self.truths.push((self.now_ms, truth));
        }
    }

    pub fn truth(&self) -> &Truth {
        &self.truths.last().expect("a cluster has a server").1
    }

    /// Returns every state that the machines have had from this time until now, newest first.
    pub fn truths_since(&self, from_ms: u64) -> impl Iterator<Item = &Truth> {
        let first = self.truths.partition_point(|(began_ms, _)| *began_ms < from_ms);
        self.truths[first.saturating_sub(1)..].iter().rev().map(|(_, truth)| truth)
    }

    /// Returns the time at which the present state of the machines began.
    pub fn changed_ms(&self) -> u64 {
        self.truths.last().map_or(0, |(began_ms, _)| *began_ms)
    }

    /// Returns whether a condition held for this many milliseconds up to a time in the past.
    pub fn held_until(&self, until_ms: u64, ms: u64, condition: impl Fn(&Truth) -> bool) -> bool {
        let later = self.truths.iter().rev().take_while(|(began_ms, _)| *began_ms > until_ms);
        self.truths_since(until_ms.saturating_sub(ms)).skip(later.count()).all(condition)
    }

    /// Returns for how many milliseconds a condition has held without interruption.
    pub fn held_for(&self, condition: impl Fn(&Truth) -> bool) -> u64 {
        let holding = self.truths.iter().rev().take_while(|(_, truth)| condition(truth));
        holding.last().map_or(0, |(began_ms, _)| self.now_ms - began_ms)
    }

    /// Returns the server on which a member runs, or ran last.
    pub fn server_of(&self, member: NodeId) -> Option<NodeId> {
        let mut servers = self.servers.iter();
        let found = servers.find(|(_, it)| it.process.member == member && it.incarnation > 0);
        found.map(|(id, _)| *id)
    }
}
