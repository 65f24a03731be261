//! The decisions of the mode `cp`. These files follow what each server does and can know:
//!
//! - [`transcript`]: the decoded messages, each paired with its response
//! - [`storage`]: what a disk has stored durably
//! - [`contacts`]: when a server has heard its leader, or its followers
//! - [`incarnation`]: all of that for one process, and its inner state
//! - [`context`]: the questions that checks ask about it, and the tolerance for time
//!
//! The other files have the checks:
//!
//! - [`durability`]: Raft's rules for disks, and protocol S1, S3 and S4
//! - [`voting`], [`campaigns`]: protocol C13
//! - [`heartbeats`]: protocol C14
//! - [`reads`]: protocol C8 and C10
//! - [`leases`]: protocol C4, C5 and C16
//! - [`forwarding`]: protocol C3
//! - [`proposals`]: protocol C9, C17 and C20
//! - [`link_reports`]: protocol T15
//! - [`resting`]: the values to which everything returns

mod campaigns;
mod contacts;
mod context;
mod durability;
mod forwarding;
mod heartbeats;
mod incarnation;
mod leases;
mod link_reports;
mod proposals;
mod reads;
mod resting;
mod storage;
mod transcript;
mod voting;

use std::collections::BTreeMap;

use anyhow::{Result, anyhow};
use quorate_api::NodeId;

use self::context::Context;
use self::incarnation::{Incarnation, InnerState};
use self::transcript::{Message, Transcript};
use super::Rule;
use super::wire::Event;
use super::world::World;

/// The time between two looks at the disks and at the deadlines, while any server is active.
const TICK_MS: u64 = 50;

/// Some checks of one process, which end with it. An error continues a sentence that begins with
/// the server's name.
trait Check: Send {
    /// Receives a message of the process. The context does not include that message yet.
    fn on_message(&mut self, _context: &Context, _message: &Message) -> Result<()> {
        Ok(())
    }

    /// Runs at the end of each step that has changed the inner state.
    fn on_change(&mut self, _context: &Context, _state: &InnerState) -> Result<()> {
        Ok(())
    }

    /// Runs every [`TICK_MS`] while the process serves `cp` and is not paused.
    fn on_tick(&mut self, _context: &Context, _state: &InnerState) -> Result<()> {
        Ok(())
    }
}

fn all_checks() -> Vec<Box<dyn Check>> {
    vec![
        Box::new(durability::Durability),
        Box::<voting::Voting>::default(),
        Box::<campaigns::Campaigns>::default(),
        Box::<heartbeats::Heartbeats>::default(),
        Box::<reads::Reads>::default(),
        Box::<leases::Leases>::default(),
        Box::<forwarding::Forwarding>::default(),
        Box::<proposals::Proposals>::default(),
        Box::<link_reports::LinkReports>::default(),
    ]
}

/// What is known about all servers.
#[derive(Default)]
struct Facts {
    /// The last process of each server.
    nodes: BTreeMap<NodeId, Incarnation>,
    /// The server on which each member runs, or ran last.
    homes: BTreeMap<NodeId, NodeId>,
    /// The highest index that any server has applied, or has announced as committed.
    committed: Option<u64>,
    /// The last time at which a server has rejected the handshake of another.
    rejected_ms: u64,
}

#[derive(Default)]
pub struct CpRules {
    transcript: Transcript,
    facts: Facts,
    checks: BTreeMap<NodeId, Vec<Box<dyn Check>>>,
    /// The step that the facts have been updated for.
    step_ms: u64,
    ticked_ms: u64,
}

impl Rule for CpRules {
    fn observe(&mut self, world: &World, event: &Event) -> Result<()> {
        if world.raft.is_disabled {
            return Ok(());
        }
        self.begin_step(world);

        if let Event::Disk(server, activity) = event {
            let storage = &mut self.facts.nodes.get_mut(server).expect("it has begun").storage;
            return name_server(*server, storage.follow(activity, world.now_ms));
        }
        for (server, message) in self.transcript.follow(event, world.now_ms) {
            self.run_checks(world, server, |check, context| check.on_message(context, &message))?;
            self.facts.note_message(server, &message, world.now_ms);
        }
        Ok(())
    }

    fn after_step(&mut self, world: &World) -> Result<()> {
        if world.raft.is_disabled {
            return Ok(());
        }
        self.begin_step(world);

        for server in world.servers.keys() {
            let node = &self.facts.nodes[server];
            if node.has_changed
                && let Some(state) = node.state.clone()
            {
                self.run_checks(world, *server, |check, context| check.on_change(context, &state))?;
                let applied = state.raft.applied.map(|applied| applied.index());
                self.facts.committed = self.facts.committed.max(applied);
            }
        }
        if world.now_ms >= self.ticked_ms + TICK_MS {
            self.ticked_ms = world.now_ms;
            self.tick(world)?;
        }
        Ok(())
    }

    fn at_rest(&mut self, world: &World) -> Result<()> {
        if world.raft.is_disabled {
            return Ok(());
        }
        for node in self.facts.nodes.values().filter(|node| node.is_running) {
            let context = Context { world, facts: &self.facts, node };
            name_server(node.server, resting::check(&context))?;
        }
        Ok(())
    }
}

impl CpRules {
    /// Catches up with the processes, once in each step.
    fn begin_step(&mut self, world: &World) {
        if std::mem::replace(&mut self.step_ms, world.now_ms) == world.now_ms {
            return;
        }
        let has_changed =
            world.changed_ms() == world.now_ms || world.servers.len() > self.facts.nodes.len();
        if has_changed {
            self.follow_machines(world);
        }
        for (node, server) in self.facts.nodes.values_mut().zip(world.servers.values()) {
            node.begin_step(server, has_changed, world.now_ms);
        }
    }

    fn follow_machines(&mut self, world: &World) {
        for (id, server) in &world.servers {
            let health = server.machine.health();
            let mut node = match self.facts.nodes.remove(id) {
                Some(node) if node.number == health.incarnation => node,
                previous => {
                    self.checks.insert(*id, all_checks());
                    Incarnation::new(*id, server, previous, world.now_ms)
                }
            };
            node.set_health(health, server, world.now_ms);
            self.facts.nodes.insert(*id, node);
        }
    }

    fn tick(&mut self, world: &World) -> Result<()> {
        for (id, server) in &world.servers {
            let node = self.facts.nodes.get_mut(id).expect("the step has begun");
            node.examine_disk(server, world.now_ms);
            if node.is_running
                && let Some(state) = node.state.clone()
            {
                self.run_checks(world, *id, |check, context| check.on_tick(context, &state))?;
            }
        }
        Ok(())
    }

    fn run_checks(
        &mut self,
        world: &World,
        server: NodeId,
        run: impl Fn(&mut dyn Check, &Context) -> Result<()>,
    ) -> Result<()> {
        let context = Context { world, facts: &self.facts, node: &self.facts.nodes[&server] };
        for check in self.checks.get_mut(&server).expect("the step has begun") {
            name_server(server, run(check.as_mut(), &context))?;
        }
        Ok(())
    }
}

impl Facts {
    fn note_message(&mut self, server: NodeId, message: &Message, now_ms: u64) {
        match message {
            Message::Opened(connection) => {
                self.homes.insert(connection.hello.from.node, connection.dialler);
                self.homes.insert(connection.hello.to, connection.listener);
            }
            Message::Rejected => self.rejected_ms = now_ms,
            Message::RequestSent(call) => self.committed = self.committed.max(call.commit_index()),
            _ => {}
        }
        self.nodes.get_mut(&server).expect("the step has begun").note_message(message, now_ms);
    }
}

fn name_server(server: NodeId, result: Result<()>) -> Result<()> {
    result.map_err(|error| anyhow!("server {server} {error:#}"))
}
