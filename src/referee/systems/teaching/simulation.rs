//! Deterministic simulation of the teaching models.
//!
//! Three cores run without tasks or clocks. A seeded random generator chooses what happens next,
//! so a failing seed can be replayed. The simulation records the clients' history, which must be
//! linearizable, and checks that all nodes agree in the end. There are two kinds of schedule:
//!
//! - *Asynchronous*: messages are delayed, duplicated and lost, and clocks run at any speed.
//!   CASPaxos and two-phase commit must be safe even then.
//! - *Synchronous*: every message arrives before the next tick, so a timeout proves that a node has
//!   failed. Three-phase commit is correct only under this assumption.

use std::collections::{BTreeMap, BTreeSet};

use quorate_api::NodeId;
use quorate_check::models::check_names;
use quorate_check::{Budget, CheckResult};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};

use super::caspaxos::CasPaxos;
use super::commit::{Phases, Site};
use super::injected_bugs::Bugs;
use super::protocol::{CallId, ClientResponse, Outbox, Outgoing, Protocol};
use crate::formats::own;
use crate::shared::history::{EventKind, HistoryEvent, Operation, Process};
use crate::systems::calls::{Change, with_result};

const NODES: [NodeId; 3] = [1, 2, 3];
/// Maximum number of operations in one schedule. All use the same name, so that they conflict.
const CALLS_MAX: usize = 14;
/// Number of random events in an asynchronous schedule.
const ASYNCHRONOUS_EVENTS: usize = 1_500;
/// Ticks without faults in which the nodes must come to agree, after each kind of schedule.
const TICKS_AFTER_ASYNCHRONOUS: usize = 100;
const TICKS_AFTER_SYNCHRONOUS: usize = 40;

/// A message that has been sent, but not delivered yet.
#[derive(Clone)]
struct InFlight<M> {
    from: NodeId,
    outgoing: Outgoing<M>,
}

/// A cluster whose messages wait until the schedule delivers them.
struct Simulation<P: Protocol> {
    rng: Xoshiro256PlusPlus,
    /// The cores, in the order of `NODES`.
    nodes: Vec<P>,
    /// Nodes that have crashed, and ignore all input until they restart.
    down: BTreeSet<NodeId>,
    /// Nodes that are partitioned from the others.
    isolated: BTreeSet<NodeId>,
    messages: Vec<InFlight<P::Message>>,
    /// All operations, indexed by id.
    calls: Vec<Operation>,
    events: Vec<HistoryEvent>,
}

impl<P: Protocol> Simulation<P> {
    fn new(seed: u64, node: impl Fn(NodeId) -> P) -> Self {
        Self {
            rng: Xoshiro256PlusPlus::seed_from_u64(seed),
            nodes: NODES.map(node).into(),
            down: BTreeSet::new(),
            isolated: BTreeSet::new(),
            messages: Vec::new(),
            calls: Vec::new(),
            events: Vec::new(),
        }
    }

    /// Runs an asynchronous schedule, followed by a time without faults.
    fn run_asynchronously(mut self) -> Self {
        for _ in 0..ASYNCHRONOUS_EVENTS {
            // The width of each range is the probability of its event, in thousandths.
            match self.rng.random_range(0..1_000) {
                0..20 => self.start_call(),
                20..700 => self.deliver_message(),
                700..800 => self.lose_message(),
                800..850 => self.duplicate_message(),
                850..995 => {
                    let node = self.any_node();
                    self.step(node, P::tick);
                }
                995..998 => {
                    // The node restarts immediately.
                    let node = self.any_node();
                    self.crash(node);
                    self.down.clear();
                }
                998 => self.isolated = BTreeSet::from([self.any_node()]),
                _ => self.isolated.clear(),
            }
        }

        self.isolated.clear();
        self.run_synchronously(TICKS_AFTER_ASYNCHRONOUS, |_| {})
    }

    /// Runs a synchronous schedule. `before_tick` can start operations and inject faults.
    fn run_synchronously(mut self, ticks: usize, mut before_tick: impl FnMut(&mut Self)) -> Self {
        for _ in 0..ticks {
            before_tick(&mut self);
            while !self.messages.is_empty() {
                self.deliver_message();
            }
            for node in NODES {
                self.step(node, P::tick);
            }
        }
        self
    }

    /// Ends all faults, and gives the nodes time to agree.
    fn heal(mut self) -> Self {
        self.down.clear();
        self.isolated.clear();
        self.run_synchronously(TICKS_AFTER_SYNCHRONOUS, |_| {})
    }

    /// Sends a random operation to a random node.
    fn start_call(&mut self) {
        let node = self.any_node();
        if self.calls.len() == CALLS_MAX || self.down.contains(&node) {
            return;
        }

        let name = "x".to_owned();
        let call = self.calls.len() as CallId;
        let operation = match self.rng.random_range(0..5) {
            0 | 1 => {
                Operation::Register { name, owner: format!("o{call}"), lease: None, result: None }
            }
            2 => Operation::Unregister { name, token: None, result: None },
            _ => Operation::Whereis { name, result: None },
        };
        self.calls.push(operation.clone());
        self.record(call, EventKind::Invoke, operation.clone());

        let (name, change) = Change::of(&operation).unwrap();
        self.step(node, |core, out| core.request(call, name, change, out));
    }

    /// Delivers a random message, or drops it if it would cross the partition.
    fn deliver_message(&mut self) {
        let Some(index) = self.any_message() else { return };
        let InFlight { from, outgoing } = self.messages.swap_remove(index);
        let Outgoing { to, call, message } = outgoing;

        let is_on_same_side = self.isolated.contains(&from) == self.isolated.contains(&to);
        if is_on_same_side {
            self.step(to, |core, out| core.receive(from, call, message, out));
        }
    }

    fn lose_message(&mut self) {
        let Some(index) = self.any_message() else { return };
        self.messages.swap_remove(index);
    }

    fn duplicate_message(&mut self) {
        let Some(index) = self.any_message() else { return };
        self.messages.push(self.messages[index].clone());
    }

    /// Stops a node. About half of its messages in flight are lost with it.
    fn crash(&mut self, node: NodeId) {
        self.messages.retain(|message| message.from != node || self.rng.random());
        self.nodes[node as usize - 1].crash();
        self.down.insert(node);
    }

    /// Gives one input to a node, queues the node's messages, and records its responses.
    fn step(&mut self, node: NodeId, handle_input: impl FnOnce(&mut P, &mut Outbox<P::Message>)) {
        if self.down.contains(&node) {
            return;
        }
        let out = self.nodes[node as usize - 1].step(handle_input);

        for outgoing in out.messages {
            self.messages.push(InFlight { from: node, outgoing });
        }

        for (call, response) in out.responses {
            let operation = self.calls[call as usize].clone();
            match response {
                ClientResponse::Done(holder) => {
                    self.record(call, EventKind::Ok, with_result(&operation, holder));
                }
                ClientResponse::NotDone(_) | ClientResponse::Locked => {
                    self.record(call, EventKind::Fail, operation);
                }
                ClientResponse::Unknown(_) => self.record(call, EventKind::Info, operation),
            }
        }
    }

    /// Appends an event to the history. Each call has its own client, and only the order of the
    /// events matters, so the index serves as the time.
    fn record(&mut self, call: CallId, kind: EventKind, operation: Operation) {
        let index = self.events.len() as u64;
        self.events.push(HistoryEvent {
            cause: None,
            index,
            time: index,
            kind,
            process: Process::Client(call),
            operation,
            node: None,
            side: None,
            error: None,
            end_of: None,
        });
    }

    fn any_node(&mut self) -> NodeId {
        NODES[self.rng.random_range(0..NODES.len())]
    }

    /// Returns the index of a random message in flight, if there is one.
    fn any_message(&mut self) -> Option<usize> {
        if self.messages.is_empty() {
            return None;
        }
        Some(self.rng.random_range(0..self.messages.len()))
    }

    fn verdict(&self) -> CheckResult {
        check_names(&own::calls(&self.events).unwrap().names, &Budget::steps(1_000_000))
    }

    /// Returns the distinct states of the nodes.
    fn views(&self) -> BTreeSet<BTreeMap<String, String>> {
        self.nodes.iter().map(P::names).collect()
    }

    /// Asserts that the history is linearizable, and that all nodes agree.
    fn assert_sound(&self, seed: u64) {
        assert_eq!(self.verdict(), CheckResult::Linearizable, "seed {seed}: {:#?}", self.events);
        let views = self.views();
        assert_eq!(views.len(), 1, "seed {seed}: {views:?}");
    }
}

/// Starts operations, and crashes nodes in the middle of them, for long enough that other nodes
/// take over. The last node never crashes, so that some node always knows what was decided.
fn crash_during_calls<P: Protocol>(simulation: &mut Simulation<P>) {
    if simulation.rng.random_ratio(1, 8) {
        simulation.start_call();
    }

    // Deliver only some messages, so that a crash can come at any point of the protocol.
    for _ in 0..simulation.rng.random_range(0..8) {
        simulation.deliver_message();
    }

    let node = simulation.rng.random_range(1..NODES.len() as NodeId);
    if !simulation.messages.is_empty() && simulation.rng.random_ratio(1, 4) {
        simulation.crash(node);
    } else if simulation.rng.random_ratio(1, 20) {
        simulation.down.remove(&node);
    }
}

/// Like [`crash_during_calls`], but also isolates node 1 during half of the ticks.
fn crash_and_partition<P: Protocol>(simulation: &mut Simulation<P>) {
    crash_during_calls(simulation);

    simulation.isolated.clear();
    if simulation.rng.random_ratio(1, 2) {
        simulation.isolated.insert(1);
    }
}

#[test]
fn caspaxos_is_linearizable_under_message_faults_and_crashes() {
    for seed in 0..400 {
        Simulation::new(seed, |me| CasPaxos::new(me, &NODES))
            .run_asynchronously()
            .assert_sound(seed);
    }
}

#[test]
fn an_acceptor_that_forgets_is_detected() {
    let low_promise = Bugs { low_promise: true, ..Bugs::default() };
    let forget_free = Bugs { forget_free: true, ..Bugs::default() };
    for bugs in [low_promise, forget_free] {
        let violating = |seed: &u64| {
            let run = Simulation::new(*seed, |me| bugs.inject(CasPaxos::new(me, &NODES)))
                .run_asynchronously();
            run.verdict().violation().is_some()
        };
        let found = (0..5_000).find(violating);
        println!("{bugs:?}: seed {found:?}");
        assert!(found.is_some(), "{bugs:?}");
    }
}

#[test]
fn two_phase_commit_is_linearizable_under_message_faults_and_crashes() {
    for seed in 0..400 {
        Simulation::new(seed, |me| Site::new(me, &NODES, Phases::Two))
            .run_asynchronously()
            .assert_sound(seed);
    }
}

#[test]
fn three_phase_commit_is_linearizable_while_only_nodes_fail() {
    for seed in 0..3_000 {
        let run = Simulation::new(seed, |me| Site::new(me, &NODES, Phases::Three))
            .run_synchronously(200, crash_during_calls);
        run.heal().assert_sound(seed);
    }
}

#[test]
fn three_phase_commit_diverges_in_a_partition() {
    let diverges = |seed: u64| {
        let simulation = Simulation::new(seed, |me| Site::new(me, &NODES, Phases::Three));
        let run = simulation.run_synchronously(150, crash_and_partition);
        run.heal().views().len() > 1
    };
    assert!((0..400).any(diverges));
}
