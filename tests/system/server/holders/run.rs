//! A cluster with its programs, and the faults of its servers.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};
use std::{fs, thread};

use quorate_client::Mode;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use test_support::nodes::{Nodes, free_port, http};
use test_support::until;

use super::driver::Cell;
use super::programs::{Program, Role, Settings, TTL, Worker};
use super::work::Work;
use crate::bad_day::{LogPipe, Network};

/// The size of a cluster, unless its row sets another one.
pub const SERVERS: usize = 3;
/// The time for a round trip and for the scheduler of a busy machine.
pub const SLACK: Duration = Duration::from_millis(700);
pub const POLL_PERIOD: Duration = Duration::from_millis(100);
/// How long a measurement continues after its limit, to show by how much a client is late.
pub const OVERTIME: Duration = Duration::from_secs(30);

/// A fault of the servers. All but the last two hit the Raft leader.
#[derive(Clone, Copy, Debug)]
pub enum ServerFault {
    Kill,
    Partition,
    PauseWithFullLogs,
    HangingDisk,
    SlowDisks,
    KillAll,
}

pub const SERVER_FAULTS: [ServerFault; 6] = {
    use ServerFault::*;
    [Kill, Partition, PauseWithFullLogs, HangingDisk, SlowDisks, KillAll]
};

/// What the script of a row works with. A worker's number is its index in `workers`.
pub struct Run {
    pub mode: Mode,
    pub role: Role,
    pub columns: Vec<Program>,
    pub cells: BTreeMap<Program, Cell>,
    pub workers: Vec<Worker>,
    pub nodes: Nodes,
    logs: Vec<LogPipe>,
    pub file: PathBuf,
    /// The offsets of the lines that the docs allow after a pause or a forced release.
    pub excused: BTreeSet<usize>,
    /// When a deploy last started or stopped a worker.
    pub changed_at: Instant,
    pub random: StdRng,
}

impl Run {
    pub fn start(mode: Mode, role: Role, columns: &[Program], servers: usize, seed: u64) -> Self {
        let ports = (0..servers).map(|_| (free_port(), free_port())).collect();
        let mut nodes = Nodes::unstarted("127.0.0.1", ports, &["--enable-faults"]);
        let logs = (0..servers).map(|_| LogPipe::open()).collect::<Vec<_>>();
        (0..servers).for_each(|at| nodes.restart_with_output(at, &|| logs[at].stdio()));
        (0..servers).for_each(|at| nodes.wait_ready(at));
        let file = nodes.dir.path().join("work");
        fs::write(&file, "").unwrap();
        Self {
            mode,
            role,
            columns: columns.to_vec(),
            cells: BTreeMap::new(),
            workers: Vec::new(),
            nodes,
            logs,
            file,
            excused: BTreeSet::new(),
            changed_at: Instant::now(),
            random: StdRng::seed_from_u64(seed),
        }
    }

    pub fn servers(&self) -> usize {
        self.nodes.ports.len()
    }

    /// Starts a worker without waiting for it. Returns its number.
    pub fn launch(&mut self, program: Program, settings: Settings) -> usize {
        let number = self.workers.len();
        let mut servers = Vec::from_iter((0..self.servers()).map(|at| self.nodes.http_port(at)));
        // Workers that share a name begin at different servers.
        let earlier = self.workers.iter().filter(|worker| worker.settings.name == settings.name);
        servers.rotate_left(earlier.count() % self.servers());
        self.launch_as(number, program, settings, &servers);
        number
    }

    /// Starts a worker that uses this number as its owner, and knows only these HTTP ports.
    pub fn launch_as(
        &mut self,
        number: usize,
        program: Program,
        settings: Settings,
        servers: &[u16],
    ) {
        let network = Network::to(servers);
        // The simulated network would be the bottleneck of a large group.
        let is_direct = matches!(self.role, Role::Crowd | Role::Reader);
        let ports = if is_direct { servers } else { &network.ports };

        let mut command =
            program.command(self.mode, self.role, &number.to_string(), settings, ports);
        command.env("HOLDERS_FILE", &self.file);
        self.workers.push(Worker::start(program, settings, network, command));
    }

    /// Starts a worker for each column, which uses the name of its column and the first server.
    pub fn launch_columns(&mut self, settings: Settings) {
        if self.mode == Mode::Ap {
            // A client would move away from an unsure server.
            self.nodes.wait_all_sure();
        }
        for program in self.columns.clone() {
            self.launch(program, Settings { name: program.name(), ..settings });
        }
    }

    pub fn pass(&mut self, time: Duration) {
        let begun = Instant::now();
        until("the time is over", || {
            self.workers.iter_mut().for_each(Worker::restart_if_ended);
            begun.elapsed() >= time
        });
    }

    /// Waits until the lines that are written from now on satisfy a condition, and returns them.
    #[track_caller]
    pub fn wait_for(&mut self, what: &str, is_enough: impl Fn(Vec<Work>) -> bool) -> Vec<Work> {
        let from = self.offset();
        until(what, || {
            self.pass(POLL_PERIOD);
            is_enough(self.work_since(from))
        });
        self.work_since(from)
    }

    /// Waits until a condition holds for every worker.
    #[track_caller]
    pub fn wait_for_each(&mut self, what: &str, condition: impl Fn(&Self, usize) -> bool) {
        for number in 0..self.workers.len() {
            until(&format!("{:?} {what}", self.workers[number].program), || {
                self.pass(POLL_PERIOD);
                condition(self, number)
            });
        }
    }

    /// Enters a time in a column's cell, which keeps the longest time.
    pub fn report(&mut self, column: Program, time: Duration, limit: Duration) {
        if self.cells.get(&column).and_then(Cell::time) < Some(time) {
            self.cells.insert(column, Cell::Took { time, limit });
        }
    }

    /// Reports for each worker how long it takes until a condition holds permanently. To notice a
    /// relapse, it keeps polling for at least `observation`.
    pub fn measure(
        &mut self,
        limit: Duration,
        observation: Duration,
        mut condition: impl FnMut(&Self, usize) -> bool,
    ) {
        let begun = Instant::now();
        let mut times = vec![None; self.workers.len()];
        while begun.elapsed() < observation
            || (times.contains(&None) && begun.elapsed() < limit + OVERTIME)
        {
            self.pass(POLL_PERIOD);
            for (number, time) in times.iter_mut().enumerate() {
                *time = if condition(self, number) { time.or(Some(begun.elapsed())) } else { None };
            }
        }
        for (worker, time) in self.workers.iter().zip(times) {
            // Only `lock` is meant to exit when it loses what it holds.
            let is_lock = worker.program == Program::Cli && self.role != Role::Member;
            let cell = match time {
                Some(time) if worker.restarts == 0 || is_lock => Cell::Took { time, limit },
                _ => Cell::Failed,
            };
            self.cells.insert(worker.program, cell);
        }
    }

    /// Reads from the registry of one server. Returns null after an error.
    pub fn get(&self, at: usize, path: &str) -> Value {
        match http(self.nodes.http_port(at), "GET", &format!("/v1/{}/{path}", self.mode), "") {
            Ok(response) if response.status == 200 => response.json(),
            _ => Value::Null,
        }
    }

    /// Sends a request to one server after the other, until it succeeds.
    pub fn call(&self, method: &str, path: &str, body: &str) -> Value {
        let mut servers = (0..self.servers()).cycle();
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

    pub fn restart_server(&mut self, at: usize) {
        self.nodes.restart_with_output(at, &|| self.logs[at].stdio());
    }

    /// Prints an event with its row and its place in the file, because rows run concurrently.
    pub fn log(&self, event: String) {
        println!("{}, byte {}: {event}", thread::current().name().unwrap(), self.offset());
    }

    pub fn disturb_servers(&mut self, fault: ServerFault) {
        let mut leader = None;
        until("a server leads", || {
            leader = self.call("GET", "/v1/cluster", "")["leader"].as_u64();
            leader.is_some()
        });
        let leader = leader.unwrap() as usize - 1;
        self.log(format!("{fault:?} of the servers; node {} leads", leader + 1));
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
            ServerFault::SlowDisks => (0..self.servers())
                .for_each(|at| set_faults(at, r#"{"disk":{"sync_delay_ms":300}}"#)),
            ServerFault::KillAll => self.nodes.kill_all(),
        }
        let has_majority = !matches!(fault, ServerFault::KillAll);
        if has_majority {
            // Keep-alives do not write to disk, so this request is needed to trigger the fault.
            let path = format!("/v1/cp/names/write-{}", self.offset());
            self.call("PUT", &path, r#"{"owner":"operator"}"#);
        }
        // After one TTL, a holder can still be working only if it reaches a working cluster.
        self.pass(TTL);
        if has_majority {
            self.wait_for("somebody works", |work| !work.is_empty());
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
        for at in 0..self.servers() {
            let port = self.nodes.http_port(at);
            until("the faults end", || {
                http(port, "DELETE", "/v1/faults", "").is_ok_and(|response| response.status < 300)
            });
        }
        (0..self.servers()).for_each(|at| self.nodes.wait_ready(at));
    }

    /// Returns an endless sequence of random permutations of the faults.
    pub fn shuffled<T: Copy>(&mut self, mut faults: [T; 6]) -> impl Iterator<Item = T> + use<T> {
        let mut random = StdRng::from_rng(&mut self.random);
        std::iter::repeat_with(move || {
            faults.shuffle(&mut random);
            faults
        })
        .flatten()
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        if thread::panicking() || !self.cells.values().all(|cell| cell.has_passed()) {
            for worker in &self.workers {
                self.log(format!("{:?} has printed:\n{}", worker.program, worker.output.text()));
            }
            for log in &self.logs {
                self.log(format!("a node has printed:\n{}", log.text()));
            }
        }
    }
}
