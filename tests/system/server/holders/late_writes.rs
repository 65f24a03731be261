//! A fault delays the first attempt of a write, which must not undo the application's next write.
//!
//! Each round has its own key and its own client, so that no round can protect another one, but all
//! rounds of a row share the fault. A program records `ready` for each key, waits for a line of
//! input, and records the results of its `first` and its `later` call: `ok`, `unknown` or `failed`.
//! A holder also has the entry `KEY.kept`, which it must not lose.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::sync::{Mutex, PoisonError};
use std::thread::sleep;
use std::time::{Duration, Instant};

use quorate_client::Mode;
use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};
use serde_json::{Value, json};
use test_support::until;

use super::driver::{Cell, Schedule};
use super::link::{Hold, Link};
use super::programs::{DEFAULT_TTL, Program, Settings, USUAL, Worker, variable};
use super::run::{POLL_PERIOD, Run, SERVERS, SLACK};
use crate::bad_day::Network;

const DEFAULT_ROUNDS: u64 = 5;
/// A test build checks all of `ap` after each step, so more clients would overload a small machine.
const SHARED_CLIENTS_MAX: usize = 40;
/// The default timeout of every client.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The server that no fault hits. The clients begin at server 0.
const HEALTHY: usize = 1;

/// The two calls of a round. Where they have metadata, its `state` is `up` and then `draining`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Writes {
    /// A holder joins twice.
    Metadata,
    /// A holder calls `set_meta` twice.
    SetMeta,
    /// A holder registers a name or a service, and releases it.
    Release,
    /// The same with an agent's only service, after which the agent no longer needs its lease.
    OnlyService,
    /// A member without a lease joins and leaves.
    Leave,
    /// A name is registered twice, under a lease that the client does not keep alive.
    OtherLease,
    /// A batch of 100 members without a lease joins, and another batch removes them.
    Batch,
    /// A lease is revoked, and then created again with the same id and given a name.
    Revoke,
    /// A lease is created with a chosen id, and revoked.
    Create,
}

impl Writes {
    /// Returns what the later call leaves under its key, as [`Snapshot`] describes it.
    fn result(self) -> &'static str {
        match self {
            Self::Metadata | Self::SetMeta => "draining",
            Self::OtherLease | Self::Revoke => "draining lease",
            Self::Release | Self::OnlyService | Self::Leave | Self::Batch | Self::Create => "",
        }
    }

    fn has_holder(self) -> bool {
        matches!(self, Self::Metadata | Self::SetMeta | Self::Release | Self::OnlyService)
    }

    /// Returns whether the first call has to succeed in spite of the fault. `set_meta` may be a
    /// conditional write, which is sent only once.
    fn fails_over(self) -> bool {
        self.has_holder() && self != Self::SetMeta
    }
}

#[derive(Clone, Copy)]
pub struct Fault {
    leader: usize,
    /// The server that pauses. Without one, the network holds back all requests to server 0.
    paused: Option<usize>,
    /// A fault that is longer than the timeout also lasts until both calls have returned.
    millis: u64,
}

/// 1.3 s outlast only the first attempt of a write, 3 s its timeout, and 11 s the TTL.
pub const FAULTS: [(&str, Fault); 6] = [
    ("follower pauses 1.3 s", Fault { leader: 1, paused: Some(0), millis: 1_300 }),
    ("follower pauses 3 s", Fault { leader: 1, paused: Some(0), millis: 3_000 }),
    ("packets are 11 s late", Fault { leader: 1, paused: None, millis: 11_000 }),
    ("leader pauses 11 s", Fault { leader: 0, paused: Some(0), millis: 11_000 }),
    ("leader pauses 1.3 s", Fault { leader: 0, paused: Some(0), millis: 1_300 }),
    ("leader behind follower pauses", Fault { leader: 2, paused: Some(2), millis: 1_300 }),
];

/// What a server lists.
#[derive(Default)]
struct Snapshot {
    /// For each key, the `state` of its entries, and `lease` if it is the id of a lease.
    states: BTreeMap<String, BTreeSet<String>>,
    /// The fencing tokens of the entries `KEY.kept`.
    kept: BTreeMap<String, String>,
}

impl Snapshot {
    fn take(run: &Run, at: usize) -> Self {
        let mut snapshot = Self::default();
        for (path, list, id) in [
            ("names", "names", "name"),
            ("groups/job/members", "members", "member"),
            ("leases", "leases", "lease"),
        ] {
            for item in list_all(run, at, path, list) {
                // The agent appends a port to the key, and a batch appends a number.
                let key = item[id].as_str().unwrap().split(':').next().unwrap();
                if let Some(key) = key.strip_suffix(".kept") {
                    snapshot.kept.insert(key.to_owned(), item["token"].to_string());
                } else {
                    let state = item["meta"]["state"].as_str().unwrap_or(id);
                    snapshot.states.entry(key.to_owned()).or_default().insert(state.to_owned());
                }
            }
        }
        snapshot
    }

    fn state(&self, key: &str) -> String {
        Vec::from_iter(self.states.get(key).into_iter().flatten().cloned()).join(" ")
    }
}

fn list_all(run: &Run, at: usize, path: &str, list: &str) -> Vec<Value> {
    let mut items = Vec::new();
    let mut after = String::new();
    until(&format!("server {at} has listed its {list}"), || {
        let page = run.get(at, &format!("{path}?limit=1000{after}"));
        let Some(listed) = page[list].as_array() else { return false };
        items.extend_from_slice(listed);
        page["next"].as_str().inspect(|next| after = format!("&after={next}")).is_none()
    });
    items
}

struct Round {
    program: Program,
    key: String,
    /// The first call has reported an unknown outcome, so it may take effect at any time.
    is_unknown: bool,
    /// The later call has returned, but writes in the background, and its result is not yet listed.
    is_pending: bool,
    failure: Option<String>,
}

impl Round {
    fn require(&mut self, condition: bool, failure: impl FnOnce() -> String) {
        if !condition {
            self.failure.get_or_insert_with(failure);
        }
    }

    /// The oracle: the later write stays, unless the first call has reported an unknown outcome.
    fn check(&mut self, snapshot: &Snapshot, writes: Writes, when: &str) {
        let state = snapshot.state(&self.key);
        let stays = state == writes.result();
        self.is_pending &= !stays;
        self.require(stays || self.is_pending || self.is_unknown, || {
            format!("the registry has {state:?} {when}")
        });
    }

    /// Returns the time after the fault from which the later write has to be listed.
    fn repair_time(&self, mode: Mode, writes: Writes) -> Duration {
        let keep_alive = DEFAULT_TTL / if self.program == Program::Elixir { 4 } else { 3 };
        match mode {
            Mode::Cp => Duration::ZERO,
            Mode::Ap if writes.has_holder() => 2 * keep_alive + SLACK,
            Mode::Ap => SLACK,
        }
    }
}

fn round_count() -> usize {
    variable("QUORATE_HOLDERS_ROUNDS").unwrap_or(DEFAULT_ROUNDS) as usize
}

pub fn schedule(columns: &[Program]) -> Schedule {
    let fits = columns.len() * round_count() <= SHARED_CLIENTS_MAX;
    if fits { Schedule::SharedCluster } else { Schedule::OwnCluster }
}

pub fn later_write_stays(run: &mut Run, writes: Writes, fault: Fault) {
    /// Rows take turns to start their programs and to write, because the calls have deadlines.
    static TURN: Mutex<()> = Mutex::new(());

    if run.mode == Mode::Ap {
        run.nodes.wait_all_sure();
    }
    let turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
    let link = Link::to(run.nodes.http_port(0));
    let mut rounds = launch(run, writes, link.port);
    let ready = wait_for_results(run, "ready", rounds.len());
    assert!(ready.values().all(|result| result == "ok"), "{ready:?}");
    let has_kept_entries = writes.has_holder() && writes != Writes::OnlyService;
    let mut before = Snapshot::default();
    until("the holders are listed", || {
        before = Snapshot::take(run, HEALTHY);
        !has_kept_entries || before.kept.len() == rounds.len()
    });
    let leader = json!(fault.leader + 1);
    until("the chosen server leads", || {
        run.call("POST", "/v1/cluster/transfer-leader", &json!({ "to": leader }).to_string());
        run.call("GET", "/v1/cluster", "")["leader"] == leader
    });

    // Each command is a new client. This file tells it to avoid server 0, as a library would.
    let marker = run.file.with_extension("fault");
    let signal = |signal| {
        if let Some(at) = fault.paused {
            let pid = Pid::from_raw(run.nodes.pid(at) as i32).unwrap();
            kill_process(pid, signal).unwrap();
            // The server's threads may still answer requests until all of them have stopped.
            if signal == Signal::STOP {
                waitpid(Some(pid), WaitOptions::UNTRACED).unwrap();
            }
        }
    };
    let end_fault = || {
        let unwritten = link.unwritten_keys();
        fs::remove_file(&marker).unwrap();
        signal(Signal::CONT);
        link.hold(Hold::Nothing);
        unwritten
    };

    // Begin the fault when the first writes are on their way, and so after any preceding read.
    fs::write(&marker, "").unwrap();
    link.hold_writes(rounds.iter().map(|round| round.key.clone()).collect());
    run.workers.iter().for_each(|worker| worker.send("write"));
    let sent = Instant::now();
    until("all clients write", || link.unwritten_keys().is_empty() || sent.elapsed() > TIMEOUT);
    signal(Signal::STOP);
    link.hold(if fault.paused.is_some() { Hold::Nothing } else { Hold::Everything });
    let begun = Instant::now();
    let mut unwritten = Vec::new();
    let length = Duration::from_millis(fault.millis);
    if length < TIMEOUT {
        sleep(length);
        unwritten = end_fault();
    }

    let first = wait_for_results(run, "first", rounds.len());
    let later = wait_for_results(run, "later", rounds.len());
    drop(turn);
    for round in &mut rounds {
        let first = &first[&round.key];
        let later = &later[&round.key];
        round.is_unknown = first == "unknown";
        round.require(first == "ok" || !writes.fails_over(), || {
            format!("the first call has not failed over: {first}")
        });
        round.require(later == "ok" || round.is_unknown, || {
            format!("the first call is {first}, but the later one is {later}")
        });
    }
    if length >= TIMEOUT {
        sleep(length.saturating_sub(begun.elapsed()).max(SLACK));
        let snapshot = Snapshot::take(run, HEALTHY);
        for round in &mut rounds {
            round.is_pending = false;
            round.check(&snapshot, writes, "during the fault");
        }
        unwritten = end_fault();
    }

    // A server may work on a late attempt for as long as the attempt's timeout.
    let ended = Instant::now();
    let repair_time = rounds.iter().map(|round| round.repair_time(run.mode, writes)).max().unwrap();
    while ended.elapsed() < repair_time + TIMEOUT + SLACK {
        let elapsed = ended.elapsed();
        let snapshot = Snapshot::take(run, HEALTHY);
        for round in &mut rounds {
            if elapsed >= round.repair_time(run.mode, writes) {
                round.check(&snapshot, writes, &format!("{elapsed:.1?} after the fault"));
            }
        }
        sleep(POLL_PERIOD);
    }
    for at in 0..SERVERS {
        let snapshot = Snapshot::take(run, at);
        for round in &mut rounds {
            round.is_pending = false;
            round.check(&snapshot, writes, &format!("in the end, on server {at}"));
            let old = before.kept.get(&round.key);
            let new = snapshot.kept.get(&round.key);
            round.require(old == new, || format!("the kept entry {old:?} has become {new:?}"));
            round.require(!unwritten.contains(&round.key), || "it has missed the fault".to_owned());
        }
    }
    report(run, &rounds);
}

/// Starts the programs of all rounds, which reach server 0 at `port`.
fn launch(run: &mut Run, writes: Writes, port: u16) -> Vec<Round> {
    let count = round_count();
    let ports = [port, run.nodes.http_port(1), run.nodes.http_port(2)];
    let mut rounds = Vec::new();
    for program in run.columns.clone() {
        // With a fixed width, no key is a part of another one.
        let keys = Vec::from_iter((0..count).map(|round| format!("{}-{round:04}", program.name())));
        let is_library = !matches!(program, Program::Cli | Program::Agent);
        for keys in keys.chunks(if is_library { keys.len() } else { 1 }) {
            let settings = Settings { ttl: DEFAULT_TTL, count: 100, ..USUAL };
            let worker = run.workers.len().to_string();
            let mut command = program.command(run.mode, run.role, &worker, settings, &ports);
            command.env("HOLDERS_FILE", &run.file).env("HOLDERS_KEYS", keys.join(" "));
            command.env("HOLDERS_WRITES", format!("{writes:?}"));
            run.workers.push(Worker::start(program, settings, Network::to(&[]), command));
        }

        let is_pending = program == Program::Agent || writes == Writes::SetMeta;
        let round = |key| Round { program, key, is_unknown: false, is_pending, failure: None };
        rounds.extend(keys.into_iter().map(round));
    }
    rounds
}

/// Waits until each round has recorded a step, and returns the results by key.
fn wait_for_results(run: &Run, step: &str, rounds: usize) -> BTreeMap<String, String> {
    let mut results = BTreeMap::new();
    until(&format!("all rounds have recorded {step:?}"), || {
        for work in run.work_since(0) {
            if let Some(key) = work.resource.strip_prefix(&format!("{step}/")) {
                results.insert(key.to_owned(), work.value);
            }
        }
        results.len() == rounds
    });
    results
}

fn report(run: &mut Run, rounds: &[Round]) {
    for rounds in rounds.chunk_by(|a, b| a.program == b.program) {
        let mut stayed = 0;
        let mut unknown = 0;
        for round in rounds {
            match &round.failure {
                Some(failure) => run.log(format!("round {} has failed: {failure}", round.key)),
                None if round.is_unknown => unknown += 1,
                None => stayed += 1,
            }
        }
        run.cells.insert(rounds[0].program, Cell::Rounds { stayed, unknown, all: rounds.len() });
    }
}
