//! Tests mutual exclusion under faults, with real programs that use `lock` or a client's election.
//!
//! - [`candidates`]: the programs, which append their fencing tokens to a shared file
//! - this file: the faults, and the progress that is required during and after each
//! - [`check`]: checks the order of the fencing tokens in that file
//! - [`recipes`]: the same for a semaphore and for a pool of shards
//! - [`deploys`]: those two recipes through good and bad deploys
//!
//! `QUORATE_HOLDERS_SECONDS` sets the duration, and `QUORATE_HOLDERS_SEED` the order of the faults.

mod candidates;
mod check;
mod deploys;
mod recipes;

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rustix::process::{Pid, Signal, kill_process};
use test_support::nodes::{Nodes, free_port, http};
use test_support::until;

use self::candidates::{CARELESS, Candidate, Program, TTL};
use self::check::{Allowance, check, parse};
use super::bad_day::LogPipe;
use super::doc_examples::lacks;

const PROGRAMS: [Program; 4] = [Program::Lock, Program::Rust, Program::Python, Program::Elixir];
const SERVERS: usize = 3;
/// The time for a round trip and for the scheduler of a busy machine.
const SLACK: Duration = Duration::from_millis(700);
/// The time between SIGTERM and SIGKILL after a forced release, according to docs/reference/cli.md.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// A fault that makes the holder lose its name.
#[derive(Clone, Copy, Debug)]
enum HolderFault {
    Kill,
    Partition,
    PartitionWithFullOutput,
    Pause,
    Unregister,
    Takeover,
}

const HOLDER_FAULTS: [HolderFault; 6] = {
    use HolderFault::*;
    [Kill, Partition, PartitionWithFullOutput, Pause, Unregister, Takeover]
};

/// A fault of the servers. All but the last two hit the Raft leader.
#[derive(Clone, Copy, Debug)]
enum ServerFault {
    Kill,
    Partition,
    PauseWithFullLogs,
    HangingDisk,
    SlowDisks,
    KillAll,
}

const SERVER_FAULTS: [ServerFault; 6] = {
    use ServerFault::*;
    [Kill, Partition, PauseWithFullLogs, HangingDisk, SlowDisks, KillAll]
};

/// A cluster, its candidates, and their file.
struct Run {
    candidates: Vec<Candidate>,
    nodes: Nodes,
    logs: Vec<LogPipe>,
    file: PathBuf,
    allowances: Vec<Allowance>,
    random: StdRng,
}

impl Run {
    fn start(programs: &[Program], has_bug: bool, seed: u64) -> Self {
        let ports = (0..SERVERS).map(|_| (free_port(), free_port())).collect();
        let mut nodes = Nodes::unstarted("127.0.0.1", ports, &["--enable-faults"]);
        let logs = (0..SERVERS).map(|_| LogPipe::open()).collect::<Vec<_>>();
        (0..SERVERS).for_each(|at| nodes.restart_with_output(at, &|| logs[at].stdio()));
        (0..SERVERS).for_each(|at| nodes.wait_ready(at));
        let file = nodes.dir.path().join("tokens");
        fs::write(&file, "").unwrap();
        let servers = (0..SERVERS).map(|at| nodes.http_port(at)).collect::<Vec<_>>();
        let settings = if has_bug { CARELESS } else { &[] };
        let candidates = programs
            .iter()
            .map(|program| Candidate::start(*program, None, &servers, &file, settings))
            .collect();
        Self {
            candidates,
            nodes,
            logs,
            file,
            allowances: Vec::new(),
            random: StdRng::seed_from_u64(seed),
        }
    }

    fn len(&self) -> usize {
        fs::metadata(&self.file).unwrap().len() as usize
    }

    fn pass(&mut self, time: Duration) {
        let begun = Instant::now();
        until("the time is over", || {
            self.candidates.iter_mut().for_each(Candidate::restart_if_ended);
            begun.elapsed() >= time
        });
    }

    /// Waits until a program writes a fencing token greater than `above`. Returns that fencing
    /// token and the index of the candidate.
    fn wait_for_work(&mut self, above: u64) -> (u64, usize) {
        let from = self.len();
        let mut found = None;
        until("somebody works", || {
            self.candidates.iter_mut().for_each(Candidate::restart_if_ended);
            let text = fs::read_to_string(&self.file).unwrap();
            let lines =
                text[from..].split_inclusive('\n').skip(1).filter(|line| line.ends_with('\n'));
            found =
                lines.map(parse).max().filter(|(token, _)| *token > above).map(|(token, name)| {
                    (
                        token,
                        self.candidates
                            .iter()
                            .position(|it| format!("{:?}", it.program) == name)
                            .unwrap(),
                    )
                });
            found.is_some()
        });
        found.unwrap()
    }

    /// Waits for `time`, and permits up to `lines` stale fencing tokens between the offset `from`
    /// and the new end of the file.
    fn allow(&mut self, from: usize, time: Duration, lines: usize) {
        self.pass(time);
        self.allowances.push(Allowance { bytes: from..self.len(), lines });
    }

    /// Sends a request to one server after the other, until it succeeds.
    fn call(&self, method: &str, path: &str, body: &str) -> serde_json::Value {
        let mut servers = (0..SERVERS).cycle();
        let mut response = None;
        until(&format!("{method} {path} succeeds"), || {
            let port = self.nodes.http_port(servers.next().unwrap());
            response = http(port, method, path, body)
                .ok()
                .filter(|response| response.status < 300 || response.status == 404);
            response.is_some()
        });
        response.unwrap().json()
    }

    /// Injects the next fault for the holder's program, so that the holder loses the name.
    /// Meanwhile only the next candidate can reach the servers, so that each program gets a turn.
    fn disturb_holder(&mut self, fault_of: impl FnOnce(Program) -> HolderFault) {
        let (token, at) = self.wait_for_work(0);
        let program = self.candidates[at].program;
        let next = (at + 1) % self.candidates.len();
        let fault = fault_of(program);
        println!("byte {}: {fault:?} of {program:?}, token {token}", self.len());
        for (index, candidate) in self.candidates.iter().enumerate() {
            candidate.network.set_partitioned(index != at && index != next);
        }
        let holder = &self.candidates[at];
        let from = self.len();
        // A worker under `lock` must stop even if the signal is not sent to its process group.
        let is_alone = program == Program::Lock && *[true, false].choose(&mut self.random).unwrap();
        let signal = |signal| {
            if is_alone { holder.job.signal(signal) } else { holder.job.signal_group(signal) }
        };
        let forced_overlap =
            TTL / 3 + SLACK + if program == Program::Lock { STOP_TIMEOUT } else { Duration::ZERO };
        match fault {
            HolderFault::Kill => {
                signal(Signal::KILL);
                holder.network.set_partitioned(true);
            }
            HolderFault::Partition => holder.network.set_partitioned(true),
            HolderFault::PartitionWithFullOutput => {
                holder.output.block();
                holder.network.set_partitioned(true);
            }
            HolderFault::Pause => signal(Signal::STOP),
            HolderFault::Unregister => {
                self.call("DELETE", "/v1/cp/names/job", "");
                self.allow(from, forced_overlap, usize::MAX);
            }
            HolderFault::Takeover => {
                self.call("PUT", "/v1/cp/names/job?takeover=true", r#"{"owner":"operator"}"#);
                self.call("DELETE", "/v1/cp/names/job", "");
                self.allow(from, forced_overlap, usize::MAX);
            }
        }
        self.wait_for_work(token);
        self.pass(SLACK);
        let from = self.len();
        for candidate in &self.candidates {
            candidate.network.set_partitioned(false);
            candidate.output.unblock();
            candidate.job.signal_group(Signal::CONT);
        }
        // After a pause, a client may finish the step for which it has already checked its lease.
        // An Elixir process runs briefly before it is stopped.
        let lines = match (fault, program) {
            (HolderFault::Pause, Program::Rust | Program::Python) => 1,
            (HolderFault::Pause, Program::Elixir) => usize::MAX,
            _ => 0,
        };
        self.allow(from, SLACK, lines);
    }

    fn disturb_servers(&mut self, fault: ServerFault, wait_for_progress: impl FnOnce(&mut Self)) {
        let mut leader = None;
        until("a server leads", || {
            leader = self.call("GET", "/v1/cluster", "")["leader"].as_u64();
            leader.is_some()
        });
        let leader = leader.unwrap() as usize - 1;
        println!("byte {}: {fault:?} of the servers; node {} leads", self.len(), leader + 1);
        let signal = |nodes: &Nodes, signal| {
            kill_process(Pid::from_raw(nodes.pid(leader) as i32).unwrap(), signal)
        };
        let set_faults = |at, body: &str| {
            let response = http(self.nodes.http_port(at), "PUT", "/v1/faults", body).unwrap();
            assert_eq!(response.status, 200, "{}", response.body);
        };
        match fault {
            ServerFault::Kill => self.nodes.kill(leader),
            ServerFault::Partition => self.nodes.isolate(leader),
            ServerFault::PauseWithFullLogs => {
                self.logs.iter().for_each(LogPipe::block);
                signal(&self.nodes, Signal::STOP).unwrap();
            }
            ServerFault::HangingDisk => set_faults(leader, r#"{"disk":{"hang":true}}"#),
            ServerFault::SlowDisks => {
                (0..SERVERS).for_each(|at| set_faults(at, r#"{"disk":{"sync_delay_ms":300}}"#))
            }
            ServerFault::KillAll => self.nodes.kill_all(),
        }
        let has_majority = !matches!(fault, ServerFault::KillAll);
        if has_majority {
            // Keep-alives do not write to disk, so this request is needed to trigger the fault.
            let path = format!("/v1/cp/names/write-{}", self.len());
            self.call("PUT", &path, r#"{"owner":"operator"}"#);
        }
        // After one TTL, a holder can still be working only if it reaches a working cluster.
        self.pass(TTL);
        if has_majority {
            wait_for_progress(self);
        }
        for (at, log) in self.logs.iter().enumerate() {
            log.unblock();
            if self.nodes.has_ended(at) {
                assert!(
                    matches!(fault, ServerFault::Kill | ServerFault::KillAll),
                    "{}",
                    log.text()
                );
                self.nodes.restart_with_output(at, &|| log.stdio());
            }
        }
        signal(&self.nodes, Signal::CONT).unwrap();
        for at in 0..SERVERS {
            let port = self.nodes.http_port(at);
            until("the faults end", || {
                http(port, "DELETE", "/v1/faults", "").is_ok_and(|response| response.status < 300)
            });
        }
        (0..SERVERS).for_each(|at| self.nodes.wait_ready(at));
    }

    fn verdict(&self) -> Result<usize, String> {
        check(&fs::read_to_string(&self.file).unwrap(), self.allowances.clone())
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for candidate in &self.candidates {
                println!("{:?} has printed:\n{}", candidate.program, candidate.output.text());
            }
            self.logs.iter().for_each(|log| println!("a node has printed:\n{}", log.text()));
        }
    }
}

fn variable(name: &str) -> Option<u64> {
    std::env::var(name)
        .ok()
        .map(|text| text.parse().unwrap_or_else(|_| panic!("{name} must be a number")))
}

/// Returns an endless sequence of random permutations of the faults.
fn shuffled<T: Copy>(mut faults: [T; 6], seed: u64) -> impl Iterator<Item = T> {
    let mut random = StdRng::seed_from_u64(seed);
    std::iter::repeat_with(move || {
        faults.shuffle(&mut random);
        faults
    })
    .flatten()
}

#[test]
#[ignore = "long: three minutes of faults"]
fn no_old_token_follows_a_newer_one() {
    candidates::run_rust_candidate_if_asked();
    if lacks("python3") || lacks("elixir") {
        return;
    }
    let seed = variable("QUORATE_HOLDERS_SEED").unwrap_or_else(|| u64::from(rand::random::<u32>()));
    let length = Duration::from_secs(variable("QUORATE_HOLDERS_SECONDS").unwrap_or(180));
    println!("QUORATE_HOLDERS_SEED={seed}");
    let mut run = Run::start(&PROGRAMS, false, seed);
    // Six rounds expose each program, and the servers, to each fault.
    let mut holder_faults =
        PROGRAMS.map(|program| shuffled(HOLDER_FAULTS, seed.wrapping_add(1 + program as u64)));
    let begun = Instant::now();
    for server_fault in shuffled(SERVER_FAULTS, seed).take_while(|_| begun.elapsed() < length) {
        for _ in PROGRAMS {
            run.disturb_holder(|program| holder_faults[program as usize].next().unwrap());
            run.verdict().unwrap();
        }
        run.disturb_servers(server_fault, |run| _ = run.wait_for_work(0));
    }
    run.wait_for_work(0);
    let allowed = run.verdict().unwrap();
    let text = fs::read_to_string(&run.file).unwrap();
    for program in PROGRAMS {
        let lines = text.matches(&format!(" {program:?}\n")).count();
        println!("{program:?} has written {lines} lines");
        assert!(lines > 0, "{program:?} never had the name");
    }
    println!(
        "{allowed} stale fencing tokens followed forced releases and pauses, within the documented \
         times"
    );
}

#[test]
#[ignore = "long: waits for leases to expire"]
fn a_leader_that_never_checks_its_lease_is_detected() {
    if lacks("python3") {
        return;
    }
    // Neither allowance may hide the injected bug.
    for fault in [HolderFault::Partition, HolderFault::Pause, HolderFault::Unregister] {
        let mut run = Run::start(&[Program::Python, Program::Lock], true, 0);
        while run.wait_for_work(0).1 != 0 {
            run.disturb_holder(|_| HolderFault::Partition);
        }
        run.disturb_holder(|_| fault);
        let verdict = run.verdict();
        assert!(
            verdict.as_ref().is_err_and(|reason| reason.contains("Python works")),
            "{fault:?}: {verdict:?}"
        );
    }
}
