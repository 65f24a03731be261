//! Deterministic simulation of the teaching models. Messages are delayed, duplicated and lost, and
//! nodes crash. The history must still be linearizable.

use std::collections::{BTreeMap, BTreeSet};

use quorate_api::NodeId;
use quorate_check::models::check_names;
use quorate_check::{Budget, CheckResult};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};

use super::caspaxos::CasPaxos;
use super::commit::{Phases, Site};
use super::injected_bugs::Bugs;
use super::protocol::{CallId, ClientResponse, Outbox, Protocol};
use crate::formats::own;
use crate::shared::history::{EventKind, HistoryEvent, Operation, Process};
use crate::systems::calls::{Change, with_result};

const NODES: [NodeId; 3] = [1, 2, 3];
/// Number of operations in one schedule. All use the same name.
const CALLS: usize = 14;

/// A cluster whose messages wait until the schedule delivers them.
struct Simulation<P: Protocol> {
    rng: Xoshiro256PlusPlus,
    nodes: Vec<P>,
    down: BTreeSet<NodeId>,
    /// Nodes that are partitioned from the others.
    isolated: BTreeSet<NodeId>,
    messages: Vec<(NodeId, NodeId, CallId, P::Message)>,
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

    fn any_node(&mut self) -> NodeId {
        NODES[self.rng.random_range(0..NODES.len())]
    }

    fn step(&mut self, node: NodeId, act: impl FnOnce(&mut P, &mut Outbox<P::Message>)) {
        if self.down.contains(&node) {
            return;
        }
        let Outbox { messages, responses } = self.nodes[node as usize - 1].step(act);
        self.messages
            .extend(messages.into_iter().map(|(to, call, message)| (node, to, call, message)));
        for (call, response) in responses {
            let operation = &self.calls[call as usize];
            let (kind, operation) = match response {
                ClientResponse::Done(holder) => (EventKind::Ok, with_result(operation, holder)),
                ClientResponse::NotDone(_) | ClientResponse::Locked => {
                    (EventKind::Fail, operation.clone())
                }
                ClientResponse::Unknown(_) => (EventKind::Info, operation.clone()),
            };
            self.note(call, kind, operation);
        }
    }

    fn note(&mut self, call: CallId, kind: EventKind, operation: Operation) {
        let index = self.events.len() as u64;
        let process = Process::Client(call);
        let node = None;
        let side = None;
        let error = None;
        let end_of = None;
        self.events.push(HistoryEvent {
            cause: None,
            index,
            time: index,
            kind,
            process,
            operation,
            node,
            side,
            error,
            end_of,
        });
    }

    fn call(&mut self) {
        let name = "x".to_owned();
        let call = self.calls.len() as CallId;
        let node = self.any_node();
        if self.calls.len() == CALLS || self.down.contains(&node) {
            return;
        }
        let operation = match self.rng.random_range(0..5) {
            0 | 1 => {
                Operation::Register { name, owner: format!("o{call}"), lease: None, result: None }
            }
            2 => Operation::Unregister { name, token: None, result: None },
            _ => Operation::Whereis { name, result: None },
        };
        self.calls.push(operation.clone());
        self.note(call, EventKind::Invoke, operation.clone());
        let (name, change) = Change::of(&operation).unwrap();
        self.step(node, |core, out| core.call(call, name, change, out));
    }

    /// Delivers one random message.
    fn deliver(&mut self) {
        if self.messages.is_empty() {
            return;
        }
        let at = self.rng.random_range(0..self.messages.len());
        let (from, to, call, message) = self.messages.swap_remove(at);
        if self.isolated.contains(&from) == self.isolated.contains(&to) {
            self.step(to, |core, out| core.receive(from, call, message, out));
        }
    }

    /// Stops a node. Some of the messages that it has just sent are lost with it.
    fn crash(&mut self, node: NodeId) {
        self.messages.retain(|(from, ..)| *from != node || self.rng.random());
        self.nodes[node as usize - 1].crash();
        self.down.insert(node);
    }

    /// Loses, repeats and reorders messages, stops nodes, and lets clocks run at any speed. Ends
    /// with a time without faults.
    fn disorder(mut self) -> Self {
        for _ in 0..1_500 {
            match self.rng.random_range(0..1_000) {
                0..20 => self.call(),
                20..700 => self.deliver(),
                700..800 if !self.messages.is_empty() => {
                    let at = self.rng.random_range(0..self.messages.len());
                    self.messages.swap_remove(at);
                }
                800..850 if !self.messages.is_empty() => {
                    let at = self.rng.random_range(0..self.messages.len());
                    self.messages.push(self.messages[at].clone());
                }
                850..995 => {
                    let node = self.any_node();
                    self.step(node, P::tick);
                }
                995..998 => {
                    let node = self.any_node();
                    self.crash(node);
                    self.down.clear();
                }
                998 => self.isolated = BTreeSet::from([self.any_node()]),
                999 => self.isolated.clear(),
                _ => {}
            }
        }
        self.isolated.clear();
        self.order(100, |_| {})
    }

    /// Delivers every message before the next tick, so that only failed nodes are silent.
    fn order(mut self, ticks: usize, mut before_each: impl FnMut(&mut Self)) -> Self {
        for _ in 0..ticks {
            before_each(&mut self);
            while !self.messages.is_empty() {
                self.deliver();
            }
            NODES.into_iter().for_each(|node| self.step(node, P::tick));
        }
        self
    }

    fn verdict(&self) -> CheckResult {
        check_names(&own::calls(&self.events).unwrap().names, &Budget::steps(1_000_000))
    }

    /// Ends all faults, and gives the nodes time to agree.
    fn heal(self) -> Self {
        Self { down: BTreeSet::new(), isolated: BTreeSet::new(), ..self }.order(40, |_| {})
    }

    /// Returns the distinct states of the nodes.
    fn views(&self) -> BTreeSet<BTreeMap<String, String>> {
        self.nodes.iter().map(P::names).collect()
    }

    fn assert_sound(&self, seed: u64) {
        assert_eq!(self.verdict(), CheckResult::Linearizable, "seed {seed}: {:#?}", self.events);
        let views = self.views();
        assert_eq!(views.len(), 1, "seed {seed}: {views:?}");
    }
}

/// Starts operations, and crashes nodes in the middle of them, for long enough that other nodes
/// take over. The last node never crashes, so that some node always knows what was decided.
fn failures<P: Protocol>(simulation: &mut Simulation<P>) {
    if simulation.rng.random_ratio(1, 8) {
        simulation.call();
    }
    for _ in 0..simulation.rng.random_range(0..8) {
        simulation.deliver();
    }
    let node = simulation.rng.random_range(1..NODES.len() as NodeId);
    if !simulation.messages.is_empty() && simulation.rng.random_ratio(1, 4) {
        simulation.crash(node);
    } else if simulation.rng.random_ratio(1, 20) {
        simulation.down.remove(&node);
    }
}

#[test]
fn caspaxos_is_linearizable_under_message_faults_and_crashes() {
    for seed in 0..400 {
        Simulation::new(seed, |me| CasPaxos::new(me, &NODES)).disorder().assert_sound(seed);
    }
}

#[test]
fn an_acceptor_that_forgets_is_detected() {
    let low_promise = Bugs { low_promise: true, ..Bugs::default() };
    let forget_free = Bugs { forget_free: true, ..Bugs::default() };
    for bugs in [low_promise, forget_free] {
        let violating = |seed: &u64| {
            let run =
                Simulation::new(*seed, |me| bugs.inject(CasPaxos::new(me, &NODES))).disorder();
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
            .disorder()
            .assert_sound(seed);
    }
}

#[test]
fn three_phase_commit_is_linearizable_while_only_nodes_fail() {
    for seed in 0..3_000 {
        let run =
            Simulation::new(seed, |me| Site::new(me, &NODES, Phases::Three)).order(200, failures);
        run.heal().assert_sound(seed);
    }
}

#[test]
fn three_phase_commit_diverges_in_a_partition() {
    let split = |seed: &u64| {
        let partition = |simulation: &mut Simulation<Site>| {
            failures(simulation);
            let isolated = simulation.rng.random_ratio(1, 2).then_some(1);
            simulation.isolated = isolated.into_iter().collect();
        };
        let run =
            Simulation::new(*seed, |me| Site::new(me, &NODES, Phases::Three)).order(150, partition);
        run.heal().views().len() > 1
    };
    assert!((0..400).any(|seed| split(&seed)));
}
