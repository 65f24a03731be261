//! Small histories written by hand, as events with times in milliseconds.

use std::collections::{BTreeMap, BTreeSet};

use quorate_referee::{
    ActionName, Bounds, Capabilities, Conflict, CreateLeaseResult, EndResult, EventKind,
    FailureCause, FaultEvent, FaultState, FinishedRun, Guarantees, HISTORY_FORMAT, Header,
    HistoryEvent, JoinResult, KeepAliveResult, MembersResult, Operation, Process, RegisterResult,
    Side, View, WatcherEvent, WhereisResult,
};

pub const CP: Guarantees = Guarantees { converges: false, ..Guarantees::LINEARIZABLE };
pub const AP: Guarantees =
    Guarantees { available: true, converges: true, records: true, ..Guarantees::NONE };

/// Abilities of systems with only names, groups and conflicts.
pub const PLAIN: Capabilities =
    Capabilities { names: true, conflicts: true, ..Capabilities::GROUPS };

/// The two sides of the partition in most histories here.
pub const LEFT: [u64; 2] = [1, 2];
pub const RIGHT: [u64; 3] = [3, 4, 5];

#[derive(Default)]
pub struct Log {
    /// Each completion stores the position of its invocation, so that they can be paired after
    /// sorting.
    events: Vec<(u64, HistoryEvent, Option<usize>)>,
    faults: u64,
}

impl Log {
    fn push(
        &mut self,
        at_us: u64,
        kind: EventKind,
        process: Process,
        operation: Operation,
        end_of: Option<usize>,
    ) -> usize {
        let event = HistoryEvent {
            index: 0,
            time: at_us * 1_000,
            kind,
            process,
            operation,
            node: None,
            side: None,
            cause: None,
            error: None,
            end_of: None,
        };
        self.events.push((at_us, event, end_of));
        self.events.len() - 1
    }

    /// Adds a client operation at a node. `end` is the time and type of its completion.
    pub fn call(
        &mut self,
        process: u64,
        node: u64,
        side: Side,
        from: f64,
        operation: Operation,
        end: Option<(f64, EventKind)>,
    ) {
        let asked = without_result(&operation);
        let at = self.push(
            micros(from),
            EventKind::Invoke,
            Process::Client(process),
            asked.clone(),
            None,
        );
        self.events[at].1.node = Some(node);
        self.events[at].1.side = Some(side);
        if let Some((to, kind)) = end {
            let operation = if kind == EventKind::Ok { operation } else { asked };
            let end = self.push(micros(to), kind, Process::Client(process), operation, Some(at));
            self.events[end].1.node = Some(node);
            self.events[end].1.side = Some(side);
            if kind != EventKind::Ok {
                self.events[end].1.cause = Some(FailureCause::Rejected);
            }
        }
    }

    /// Sets the cause of the failed operation that was added last.
    pub fn set_cause(&mut self, cause: FailureCause) {
        self.events.last_mut().unwrap().1.cause = Some(cause);
    }

    pub fn ok(
        &mut self,
        process: u64,
        node: u64,
        side: Side,
        from: f64,
        to: f64,
        operation: Operation,
    ) {
        self.call(process, node, side, from, operation, Some((to, EventKind::Ok)));
    }

    pub fn nemesis(&mut self, at: f64, operation: Operation) {
        self.push(micros(at), EventKind::Info, Process::Nemesis, operation, None);
    }

    /// Adds a partition between the two sides.
    pub fn partition(&mut self, from: f64, to: f64) {
        self.fault("halves", from, to, between(&LEFT, &RIGHT), Vec::new(), FaultState::Installed);
    }

    pub fn fault(
        &mut self,
        kind: &str,
        from: f64,
        to: f64,
        partition: Vec<(u64, u64)>,
        nodes: Vec<u64>,
        state: FaultState,
    ) {
        self.faults += 1;
        let action = match nodes[..] {
            [] if kind == "delay" => ActionName::Delay,
            [] => ActionName::Partition,
            _ if kind.contains("pause") => ActionName::Pause,
            _ => ActionName::Kill,
        };
        let fault_event = |begins| {
            Operation::Fault(FaultEvent {
                leader: None,
                id: self.faults,
                kind: kind.to_owned(),
                action,
                begins,
                lasts: false,
                partition: partition.clone(),
                nodes: nodes.clone(),
                state,
                detail: String::new(),
                failed_starts: Vec::new(),
            })
        };
        let begin = fault_event(true);
        let end = fault_event(false);
        for (at, operation) in
            [(from, begin.clone()), (from + 1.0, begin), (to, end.clone()), (to + 1.0, end)]
        {
            self.nemesis(at, operation);
        }
    }

    /// Adds a kill of servers that are started again at `restart`, and are all ready at `ready`.
    pub fn slow_restart(&mut self, nodes: &[u64], kill: f64, restart: f64, ready: f64) {
        self.fault("kill", kill, restart, Vec::new(), nodes.to_vec(), FaultState::Installed);
        let (at_us, event, _) = self.events.last_mut().unwrap();
        *at_us = micros(ready);
        event.time = *at_us * 1_000;
    }

    pub fn view(&mut self, node: u64, at: f64, names: &[(&str, &str, &str)]) {
        self.full_view(node, at, names, &[]);
    }

    pub fn full_view(
        &mut self,
        node: u64,
        at: f64,
        names: &[(&str, &str, &str)],
        groups: &[(&str, &[&str])],
    ) {
        let names = names
            .iter()
            .map(|(name, owner, token)| (name.to_string(), (owner.to_string(), token.to_string())));
        let groups = groups.iter().map(|(group, members)| (group.to_string(), set(members)));
        let view = View { node, names: names.collect(), groups: groups.collect(), leader: None };
        let asked = View { node, names: BTreeMap::new(), groups: BTreeMap::new(), leader: None };
        let begun = self.push(
            micros(at),
            EventKind::Invoke,
            Process::Observer,
            Operation::View(asked),
            None,
        );
        self.push(
            micros(at + 1.0),
            EventKind::Ok,
            Process::Observer,
            Operation::View(view),
            Some(begun),
        );
    }

    pub fn records(&mut self, node: u64, at: f64, records: &[Conflict]) {
        let operation = Operation::Conflicts { records: records.to_vec() };
        let end = self.push(micros(at), EventKind::Ok, Process::Observer, operation, None);
        self.events[end].1.node = Some(node);
    }

    /// Adds an event that a watcher received from node 1.
    pub fn watched(&mut self, watcher: u64, at: f64, event: WatcherEvent) {
        let end = self.push(
            micros(at),
            EventKind::Ok,
            Process::Watcher(watcher),
            Operation::Watched(event),
            None,
        );
        self.events[end].1.node = Some(1);
    }

    pub fn probe(&mut self, at: f64, as_intended: bool) {
        self.nemesis(at, Operation::Probe { reached: BTreeMap::new(), as_intended });
    }

    pub fn events(mut self) -> Vec<HistoryEvent> {
        let mut order: Vec<usize> = (0..self.events.len()).collect();
        order.sort_by_key(|at| self.events[*at].0);
        let mut place = vec![0; order.len()];
        order.iter().enumerate().for_each(|(new, old)| place[*old] = new as u64);
        for (at, (_, event, end_of)) in self.events.iter_mut().enumerate() {
            event.index = place[at];
            event.end_of = end_of.map(|at| place[at]);
        }
        let mut events: Vec<HistoryEvent> =
            self.events.into_iter().map(|(_, event, _)| event).collect();
        events.sort_by_key(|event| event.index);
        events
    }

    pub fn run(mut self, system: &str, guarantees: Guarantees) -> FinishedRun {
        let last = self.events.iter().map(|(at_us, ..)| *at_us).max().unwrap_or(0);
        self.push(last, EventKind::Info, Process::Nemesis, Operation::End, None);
        FinishedRun {
            header: Header {
                format: HISTORY_FORMAT,
                version: "0.0.0".to_owned(),
                system: system.to_owned(),
                seed: 7,
                nodes: vec![1, 2, 3, 4, 5],
                regions: Default::default(),
                schedule: "made by hand".to_owned(),
                concurrency: 10,
            },
            guarantees,
            capabilities: Capabilities::ALL,
            decides: true,
            events: self.events(),
            required: Vec::new(),
            bounds: Bounds::default(),
            facts: Vec::new(),
        }
    }
}

fn micros(ms: f64) -> u64 {
    (ms * 1e3).round() as u64
}

fn set(members: &[&str]) -> BTreeSet<String> {
    members.iter().map(|member| member.to_string()).collect()
}

pub fn between(left: &[u64], right: &[u64]) -> Vec<(u64, u64)> {
    left.iter().flat_map(|a| right.iter().flat_map(move |b| [(*a, *b), (*b, *a)])).collect()
}

pub fn register(name: &str, owner: &str, token: &str) -> Operation {
    let result = Some(RegisterResult::granted(token.to_owned()));
    Operation::Register { name: name.to_owned(), owner: owner.to_owned(), lease: None, result }
}

pub fn create_lease(lease: &str, ttl_ms: u64) -> Operation {
    Operation::CreateLease {
        lease: lease.to_owned(),
        ttl_ms,
        result: Some(CreateLeaseResult::Made),
    }
}

pub fn keep_alive(lease: &str, result: KeepAliveResult) -> Operation {
    Operation::KeepAlive { lease: lease.to_owned(), seen: Vec::new(), result: Some(result) }
}

pub fn alive(lease: &str) -> Operation {
    keep_alive(lease, KeepAliveResult::Alive { lost: Vec::new(), digest: None })
}

/// Registers a name under the lease that has the owner's name.
pub fn claim(name: &str, owner: &str, token: &str) -> Operation {
    let result = Some(RegisterResult::granted(token.to_owned()));
    Operation::Register {
        name: name.to_owned(),
        owner: owner.to_owned(),
        lease: Some(owner.to_owned()),
        result,
    }
}

pub fn taken(name: &str, owner: &str, by: &str, token: &str) -> Operation {
    let result = Some(RegisterResult::Taken { owner: by.to_owned(), token: token.to_owned() });
    Operation::Register { name: name.to_owned(), owner: owner.to_owned(), lease: None, result }
}

pub fn unregister(name: &str, token: &str) -> Operation {
    Operation::Unregister {
        name: name.to_owned(),
        token: Some(token.to_owned()),
        result: Some(EndResult::Now),
    }
}

pub fn whereis(name: &str, found: Option<(&str, &str)>) -> Operation {
    let found = WhereisResult {
        owner: found.map(|f| f.0.to_owned()),
        token: found.map(|f| f.1.to_owned()),
    };
    Operation::Whereis { name: name.to_owned(), result: Some(found) }
}

pub fn join(group: &str, member: &str, token: &str) -> Operation {
    let result = Some(JoinResult {
        token: token.to_owned(),
        new: true,
        no_lease: false,
        revision: token.parse().ok(),
    });
    Operation::Join { group: group.to_owned(), member: member.to_owned(), lease: None, result }
}

pub fn leave(group: &str, member: &str, token: &str) -> Operation {
    let result = Some(EndResult::Now);
    Operation::Leave {
        group: group.to_owned(),
        member: member.to_owned(),
        token: Some(token.to_owned()),
        result,
    }
}

pub fn members(group: &str, members: &[&str], revision: Option<u64>) -> Operation {
    Operation::Members {
        group: group.to_owned(),
        result: Some(MembersResult { members: set(members), twice: BTreeSet::new(), revision }),
    }
}

pub fn record(id: &str, name: &str, loser: (&str, &str), winner: (&str, &str)) -> Conflict {
    let pair = |(owner, token): (&str, &str)| (owner.to_owned(), token.to_owned());
    Conflict { id: id.to_owned(), name: name.to_owned(), loser: pair(loser), winner: pair(winner) }
}

fn without_result(operation: &Operation) -> Operation {
    let mut asked = operation.clone();
    match &mut asked {
        Operation::Register { result, .. } | Operation::Renew { result, .. } => *result = None,
        Operation::Unregister { result, .. }
        | Operation::Leave { result, .. }
        | Operation::Revoke { result, .. } => *result = None,
        Operation::CreateLease { result, .. } => *result = None,
        Operation::KeepAlive { result, .. } => *result = None,
        Operation::Whereis { result, .. } => *result = None,
        Operation::Join { result, .. } => *result = None,
        Operation::Members { result, .. } => *result = None,
        Operation::Read { result, .. } => *result = None,
        Operation::Cas { result, .. } => *result = None,
        Operation::Write { .. }
        | Operation::GuardedWrite { .. }
        | Operation::Watched(_)
        | Operation::Fault(_)
        | Operation::Probe { .. }
        | Operation::Stall { .. }
        | Operation::Noticed(_)
        | Operation::LateMismatch { .. }
        | Operation::End
        | Operation::View(_)
        | Operation::Conflicts { .. } => {}
    }
    asked
}
