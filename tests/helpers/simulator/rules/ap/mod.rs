//! The rules of `ap` (protocol A1 to A17).
//!
//! Each core reports its inputs and decisions as they happen, with the time of its own clock. Most
//! checks are therefore exact, and need no allowance for drift or delays. In reading order:
//!
//! - [`history`]: all operations of the run, and the state that a version vector stands for
//! - [`facts`], [`heard`]: what one node knows, according to the messages that it has received
//! - [`view`]: the entries and leases that follow from a node's tables
//! - [`replication`], [`flow`]: operations, state transfers, pushes and windows
//! - [`liveness`], [`timers`], [`garbage`]: peers and leases (A1 to A3, A5, A14)
//! - [`conflicts`], [`arbiter`], [`inquiries`]: contested names (A4 to A6, A16)
//! - [`commands`], [`keep_alives`], [`events`]: the results that clients get
//! - [`startup`], [`certainty`]: new incarnations, and unsure nodes (A13, A15)
//! - [`responses`], [`watches`], [`pings`]: what only the traffic on the wire shows

mod arbiter;
mod certainty;
mod commands;
mod conflicts;
mod events;
mod facts;
mod flow;
mod garbage;
mod heard;
mod history;
mod inquiries;
mod keep_alives;
mod liveness;
mod pings;
mod replication;
mod responses;
mod startup;
mod timers;
mod view;
mod watches;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use anyhow::{Result, bail, ensure};
use quorate_api::NodeId;
use quorate_gossip::insight::{Observation, ReplicaInsight, set_observer};
use quorate_gossip::{Effect, Incarnation, Message};

use self::facts::NodeFacts;
use self::history::History;
use self::pings::Pings;
use self::responses::Evidence;
use self::watches::Watches;
use super::Rule;
use super::wire::Event;
use super::world::World;
use crate::machines::lock;

/// The checks end after this many operations, because they would double the time of a bulk load.
const OPERATIONS_MAX: usize = 30_000;
/// The time in which all nodes finish the work that an operation causes, such as a lease's expiry.
const SETTLING_MS: u64 = 5_000;

/// The checks of one subject at one incarnation. An error continues the sentence "Server 1 …".
trait Check: Send {
    fn observe(&mut self, at: &Context, observation: &Observation) -> Result<()>;

    /// Receives the messages of a step, just before [`Observation::Stepped`].
    fn observe_sent(&mut self, _at: &Context, _to: NodeId, _message: &Message) -> Result<()> {
        Ok(())
    }
}

/// What a check may compare an observation with.
struct Context<'a> {
    node: &'a NodeFacts,
    table: ReplicaInsight<'a>,
    history: &'a History,
    /// The index of the current step of the simulation in [`Model::step_ends_ms`].
    step: usize,
}

/// One incarnation, which is kept after its process has ended.
struct ObservedNode {
    facts: NodeFacts,
    evidence: Evidence,
    checks: Vec<Box<dyn Check>>,
}

#[derive(Default)]
struct Model {
    history: History,
    nodes: BTreeMap<Incarnation, ObservedNode>,
    /// The true time at the end of each step in which a server has run.
    step_ends_ms: Vec<u64>,
    /// The step in which the last operation was created.
    last_operation_step: usize,
    /// The first violation. The observer runs inside a server, so it cannot end the run itself.
    violation: Option<(NodeId, anyhow::Error)>,
}

pub struct ApRules {
    model: Arc<Mutex<Model>>,
    watches: Watches,
    pings: Pings,
}

impl ApRules {
    /// Begins to observe the cores that are created on this thread from now on.
    pub fn start() -> Self {
        let model = Arc::new(Mutex::new(Model::default()));
        let observing = Arc::downgrade(&model);
        set_observer(move |table, observation| {
            let Some(model) = observing.upgrade() else { return };
            let mut model = lock(&model);
            if let Err(error) = model.observe(table, &observation) {
                model.violation.get_or_insert((table.incarnation().node, error));
            }
        });
        Self { model, watches: Watches::default(), pings: Pings::default() }
    }

    /// Returns false once the test has started another cluster, whose observer replaces this one.
    fn is_observing(&self) -> bool {
        Arc::weak_count(&self.model) > 0
    }
}

impl Model {
    fn is_overloaded(&self) -> bool {
        self.history.operation_count > OPERATIONS_MAX
    }

    fn observe(&mut self, table: ReplicaInsight, observation: &Observation) -> Result<()> {
        if self.is_overloaded() {
            return Ok(());
        }
        let me = table.incarnation();
        let step = self.step_ends_ms.len();
        if let Observation::Launched { .. } = observation {
            self.nodes.insert(me, ObservedNode::new(me));
        }
        let Some(node) = self.nodes.get_mut(&me) else { return Ok(()) };

        if let Observation::Created(operation) = observation {
            self.history.add(operation);
            self.last_operation_step = step;
        }
        node.facts.learn(table, observation);
        let at = Context { node: &node.facts, table, history: &self.history, step };
        let result = check_all(&mut node.checks, &at, observation);
        node.evidence.collect(&at, observation);
        node.facts.conclude(table, observation);
        result
    }
}

impl ObservedNode {
    fn new(me: Incarnation) -> Self {
        let checks: Vec<Box<dyn Check>> = vec![
            Box::<replication::Replication>::default(),
            Box::<flow::Flow>::default(),
            Box::<liveness::Liveness>::default(),
            Box::<timers::Timers>::default(),
            Box::<garbage::Garbage>::default(),
            Box::<conflicts::Conflicts>::default(),
            Box::<arbiter::Arbiter>::default(),
            Box::<inquiries::Inquiries>::default(),
            Box::<commands::Commands>::default(),
            Box::<keep_alives::KeepAlives>::default(),
            Box::<events::Events>::default(),
            Box::<startup::Startup>::default(),
            Box::<certainty::Certainty>::default(),
        ];
        Self { facts: NodeFacts::new(me), evidence: Evidence::default(), checks }
    }
}

fn check_all(checks: &mut [Box<dyn Check>], at: &Context, observation: &Observation) -> Result<()> {
    if let Observation::Stepped(step) = observation {
        for (to, message) in own_messages(step.effects, at.node.me.node) {
            for check in &mut *checks {
                check.observe_sent(at, to, message)?;
            }
        }
    }
    for check in checks {
        check.observe(at, observation)?;
    }
    Ok(())
}

/// Returns the messages that a node sends on its own behalf, each with its final recipient.
fn own_messages(effects: &[Effect], me: NodeId) -> impl Iterator<Item = (NodeId, &Message)> {
    effects.iter().filter_map(move |effect| match effect {
        Effect::Send { to, relay: None, message } => Some((*to, message)),
        Effect::Send { relay: Some(relay), message, .. } if relay.from == me => {
            Some((relay.to, message))
        }
        _ => None,
    })
}

impl Rule for ApRules {
    fn observe(&mut self, world: &World, event: &Event) -> Result<()> {
        match event {
            _ if !self.is_observing() => Ok(()),
            Event::ResponseSent(response) => responses::check(&lock(&self.model), world, response),
            Event::StreamEventSent(event) => self.watches.check(&lock(&self.model), event),
            _ => self.pings.check(event, world.now_ms),
        }
    }

    fn after_step(&mut self, world: &World) -> Result<()> {
        let mut model = lock(&self.model);
        model.step_ends_ms.push(world.now_ms);
        match model.violation.take() {
            Some((member, error)) => {
                bail!("server {} {error}", world.server_of(member).unwrap_or(member))
            }
            None => Ok(()),
        }
    }

    fn at_rest(&mut self, world: &World) -> Result<()> {
        let model = lock(&self.model);
        // A lease with a long TTL may have expired just now.
        let last_operation_ms = model.step_ends_ms.get(model.last_operation_step);
        if !self.is_observing()
            || model.is_overloaded()
            || last_operation_ms.is_none_or(|ms| world.now_ms < ms + SETTLING_MS)
        {
            return Ok(());
        }

        for (id, server) in &world.servers {
            let Some(node) = server.node() else { continue };
            let (incarnation, leftovers) = node.ap_leftovers();
            let Some(ObservedNode { facts, .. }) = model.nodes.get(&incarnation) else { continue };
            if !server.machine.is_running() || !facts.is_serving {
                continue;
            }

            let mut kept = leftovers.local;
            if facts.are_all_alive() {
                kept.extend(leftovers.shared);
            }
            ensure!(kept.is_empty(), "server {id} is at rest, but has {kept:?} (protocol M1)");
            ensure!(!facts.is_catching_up(), "server {id} never catches up (protocol A5)");

            let alive = facts.contacts.peers.iter().filter(|peer| peer.is_alive);
            for peer in alive.filter_map(|peer| model.nodes.get(&peer.incarnation?)) {
                ensure!(
                    facts.version == peer.facts.version,
                    "server {id} is at rest, but has other operations than {} (protocol A5)",
                    peer.facts.me
                );
            }
        }
        Ok(())
    }
}
