//! Workers in all three languages share a semaphore, or a pool of shards, under faults.
//!
//! While a worker works, it appends lines of the form `RESOURCE TOKEN WORKER` to one file. The
//! order of the lines is the only clock.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::time::Duration;

use rand::seq::SliceRandom;
use rustix::process::Signal;
use test_support::until;

use super::candidates::{CARELESS, Candidate, Program, Recipe, Settings, TTL};
use super::{PROGRAMS, Run, SERVER_FAULTS, SERVERS, SLACK, shuffled, variable};
use crate::doc_examples::lacks;

const LIMIT: usize = 2;
const SHARDS: usize = 12;
/// The time after which a worker that has joined is certainly ready.
pub const READY_TIME: Duration = Duration::from_secs(7);
const FOUR_WORKERS: [Program; 4] =
    [Program::Python, Program::Rust, Program::Elixir, Program::Python];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WorkerFault {
    Kill,
    Partition,
    Pause,
}

/// A line of the file.
#[derive(Debug)]
pub struct Work {
    pub offset: usize,
    pub resource: String,
    pub token: u64,
    pub worker: usize,
}

pub(super) fn work_since(run: &Run, from: usize) -> Vec<Work> {
    // The offset may be in the middle of a line that was being written.
    let start = from.saturating_sub(1);
    let mut file = File::open(&run.file).unwrap();
    file.seek(SeekFrom::Start(start as u64)).unwrap();
    let mut text = String::new();
    file.read_to_string(&mut text).unwrap();

    let mut offset = start;
    let mut all = Vec::new();
    for line in text.split_inclusive('\n').filter(|line| line.ends_with('\n')) {
        if offset >= from {
            let [resource, token, worker] = Vec::from_iter(line.split_whitespace())[..] else {
                panic!("{line:?}")
            };
            all.push(Work {
                offset,
                resource: resource.to_owned(),
                token: token.parse().unwrap(),
                worker: worker.parse().unwrap(),
            });
        }
        offset += line.len();
    }
    all
}

/// Waits until the lines that are written from now on satisfy a condition.
pub(super) fn wait_for(run: &mut Run, what: &str, is_enough: impl Fn(Vec<Work>) -> bool) {
    let from = run.len();
    until(what, || {
        run.pass(Duration::from_millis(100));
        is_enough(work_since(run, from))
    });
}

/// Waits until all permits or shards are in use, without counting one worker.
fn wait_for_full_use(run: &mut Run, recipe: Recipe, except: Option<usize>) {
    wait_for(run, "all permits or shards are in use", |mut work| {
        work.retain(|work| Some(work.worker) != except);
        match recipe {
            Recipe::Semaphore => most_holders(&work).len() >= LIMIT,
            Recipe::Shards => {
                BTreeSet::from_iter(work.iter().map(|work| &work.resource)).len() == SHARDS
            }
        }
    });
}

/// Returns the largest set of fencing tokens that were in use at the same time.
pub fn most_holders(work: &[Work]) -> BTreeSet<(u64, usize)> {
    let last_lines =
        BTreeMap::from_iter(work.iter().map(|work| ((work.token, work.worker), work.offset)));
    let mut holders = BTreeSet::new();
    let mut most = BTreeSet::new();
    for work in work {
        holders.retain(|holder| last_lines[holder] >= work.offset);
        holders.insert((work.token, work.worker));
        if holders.len() > most.len() {
            most = holders.clone();
        }
    }
    most
}

pub struct Workers {
    pub(super) run: Run,
    recipe: Recipe,
    /// The offsets of the lines that the docs allow after a pause.
    excused: BTreeSet<usize>,
}

impl Workers {
    /// Starts the workers in order. If there is an injected bug, the first worker has it.
    pub fn start(recipe: Recipe, programs: &[Program], has_bug: bool, seed: u64) -> Self {
        let mut workers =
            Self { run: Run::start(&[], false, seed), recipe, excused: BTreeSet::new() };
        for (number, program) in programs.iter().enumerate() {
            workers.add(*program, has_bug && number == 0);
        }
        workers
    }

    fn add(&mut self, program: Program, has_bug: bool) {
        let number = self.launch(program, if has_bug { CARELESS } else { &[] });
        self.wait_for_worker(number);
    }

    /// Starts a worker without waiting for it. Returns its number.
    pub fn launch(&mut self, program: Program, settings: Settings) -> usize {
        let run = &mut self.run;
        let number = run.candidates.len();
        let servers =
            Vec::from_iter((0..SERVERS).map(|at| run.nodes.http_port((at + number) % SERVERS)));
        run.candidates.push(Candidate::start(
            program,
            Some((self.recipe, number)),
            &servers,
            &run.file,
            settings,
        ));
        number
    }

    fn wait_for_worker(&mut self, number: usize) {
        wait_for(&mut self.run, &format!("worker {number} works"), |work| {
            work.iter().any(|work| work.worker == number)
        });
    }

    /// Waits until the workers have these shares, in any order.
    pub fn wait_for_shares(&mut self, expected: &[usize]) {
        wait_for(&mut self.run, &format!("the shares are {expected:?}"), |work| {
            let owners = BTreeMap::from_iter(work.iter().map(|work| (&work.resource, work.worker)));
            let mut shares = vec![0; expected.len()];
            owners.values().for_each(|worker| shares[*worker] += 1);
            shares.sort();
            shares == expected
        });
    }

    /// Adds a fifth worker to four. Returns how many new fencing tokens that has caused.
    fn count_moves(&mut self, on_join: impl FnOnce(&mut Self)) -> usize {
        let grants =
            |run: &Run| BTreeSet::from_iter(work_since(run, 0).iter().map(|work| work.token)).len();
        self.run.pass(READY_TIME);
        self.wait_for_shares(&[3, 3, 3, 3]);
        let before = grants(&self.run);
        self.add(Program::Rust, false);
        on_join(self);
        self.wait_for_shares(&[2, 2, 2, 3, 3]);
        self.run.pass(TTL);
        grants(&self.run) - before
    }

    /// Injects a fault into a busy worker, and waits until the others have taken over its work.
    fn disturb(&mut self, number: usize, fault: WorkerFault) {
        self.wait_for_worker(number);
        let worker = &self.run.candidates[number];
        let program = worker.program;
        println!("byte {}: {fault:?} of worker {number}, {program:?}", self.run.len());
        match fault {
            WorkerFault::Kill => worker.job.signal_group(Signal::KILL),
            WorkerFault::Partition => {}
            WorkerFault::Pause => worker.job.signal_group(Signal::STOP),
        }
        // A killed worker is restarted immediately, and must not take its work back yet.
        worker.network.set_partitioned(fault != WorkerFault::Pause);
        wait_for_full_use(&mut self.run, self.recipe, Some(number));

        let from = self.run.len();
        self.run.candidates[number].network.set_partitioned(false);
        self.run.candidates[number].job.signal_group(Signal::CONT);
        self.run.pass(SLACK);
        if fault == WorkerFault::Pause && program != Program::Lock {
            // After a pause, a handler may finish the step for which it has already checked its
            // lease. An Elixir process runs briefly before it is stopped.
            let mut tokens = BTreeSet::new();
            let own = work_since(&self.run, from).into_iter().filter(|work| work.worker == number);
            let excused =
                own.filter(|work| tokens.insert(work.token) || program == Program::Elixir);
            self.excused.extend(excused.map(|work| work.offset));
        }
    }

    /// Exposes every worker, and the servers, to every fault.
    fn survive_all_faults(&mut self, seed: u64) {
        let kinds = [WorkerFault::Kill, WorkerFault::Partition, WorkerFault::Pause];
        let numbers = 0..self.run.candidates.len();
        let mut faults =
            Vec::from_iter(numbers.flat_map(|number| kinds.map(|kind| (number, kind))));
        faults.shuffle(&mut self.run.random);
        for (pair, server_fault) in faults.chunks(2).zip(shuffled(SERVER_FAULTS, seed)) {
            pair.iter().for_each(|(number, fault)| self.disturb(*number, *fault));
            self.run.disturb_servers(server_fault, |run| {
                wait_for(run, "somebody works", |work| !work.is_empty())
            });
            wait_for_full_use(&mut self.run, self.recipe, None);
            self.verdict().unwrap();
        }
        println!(
            "{:?}: {} lines, of which {} were excused",
            self.recipe,
            work_since(&self.run, 0).len(),
            self.excused.len()
        );
    }

    pub fn verdict(&self) -> Result<(), String> {
        let mut work = work_since(&self.run, 0);
        work.retain(|work| !self.excused.contains(&work.offset));
        if self.recipe == Recipe::Semaphore {
            let holders = most_holders(&work);
            return if holders.len() > LIMIT {
                Err(format!("too many holders: {holders:?}"))
            } else {
                Ok(())
            };
        }
        let mut last_by_shard = BTreeMap::new();
        for work in &work {
            if let Some(last) = last_by_shard.insert(&work.resource, work)
                && (work.token < last.token
                    || (work.token == last.token && work.worker != last.worker))
            {
                return Err(format!("{work:?} comes after {last:?}"));
            }
        }
        Ok(())
    }
}

/// Returns the seed, or `None` if the test has to be skipped.
pub fn seed() -> Option<u64> {
    let seed = variable("QUORATE_HOLDERS_SEED").unwrap_or_else(|| u64::from(rand::random::<u32>()));
    println!("QUORATE_HOLDERS_SEED={seed}");
    (!lacks("python3") && !lacks("elixir")).then_some(seed)
}

#[test]
#[ignore = "long: three minutes of faults"]
fn a_semaphore_never_has_more_holders_than_its_limit() {
    let Some(seed) = seed() else { return };
    Workers::start(Recipe::Semaphore, &PROGRAMS, false, seed).survive_all_faults(seed);
}

#[test]
#[ignore = "long: three minutes of faults"]
fn a_fifth_worker_moves_two_shards_and_no_shard_is_written_with_an_old_token() {
    let Some(seed) = seed() else { return };
    let mut workers = Workers::start(Recipe::Shards, &FOUR_WORKERS, false, seed);
    assert_eq!(workers.count_moves(|_| {}), 2);
    workers.survive_all_faults(seed);
    workers.wait_for_shares(&[2, 2, 2, 3, 3]);
}

#[test]
#[ignore = "long: waits for leases to expire"]
fn each_check_of_the_recipes_detects_an_injected_bug() {
    let Some(seed) = seed() else { return };
    // The allowance for pauses must not hide a worker that never checks what it holds.
    for fault in [WorkerFault::Partition, WorkerFault::Pause] {
        let mut workers = Workers::start(
            Recipe::Semaphore,
            &[Program::Python, Program::Rust, Program::Rust],
            true,
            seed,
        );
        workers.disturb(0, fault);
        assert!(workers.verdict().is_err(), "the semaphore passes after {fault:?}");

        // Such a worker hands no shard over, so it has to join last.
        let mut workers = Workers::start(Recipe::Shards, &[Program::Rust], false, seed);
        workers.add(Program::Python, true);
        workers.disturb(1, fault);
        assert!(workers.verdict().is_err(), "the pool passes after {fault:?}");
    }

    // This simulates a worker that releases all its shards whenever the pool changes.
    let mut workers = Workers::start(Recipe::Shards, &[Program::Rust; 4], false, seed);
    assert!(workers.count_moves(|workers| workers.disturb(0, WorkerFault::Kill)) > 2);
}
