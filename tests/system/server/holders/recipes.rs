//! Workers in all four languages share a semaphore, or a pool of shards, under faults.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::seq::SliceRandom;
use rustix::process::Signal;

use super::programs::{CARELESS, Program, Role, Settings, TTL, USUAL};
use super::run::{Run, SERVER_FAULTS, SLACK};
use super::work::{most_holders, served, spans};

/// The time after which a worker that has joined is certainly ready.
pub const READY_TIME: Duration = Duration::from_secs(7);
const FOUR_WORKERS: [Program; 4] = [Program::Python, Program::Rust, Program::Elixir, Program::Go];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WorkerFault {
    Kill,
    Partition,
    Pause,
}

pub fn shared_permits(run: &mut Run) {
    add(run, &run.columns.clone(), USUAL);
    survive_all_faults(run);
}

pub fn shared_pool(run: &mut Run) {
    add(run, &FOUR_WORKERS, USUAL);
    assert_eq!(count_moves(run, |_| {}), 2);
    survive_all_faults(run);
    wait_for_shares(run, &[2, 2, 2, 3, 3]);
}

/// Simulates a worker that releases all its shards whenever the pool changes.
pub fn needless_moves(run: &mut Run) {
    add(run, &[Program::Rust; 4], USUAL);
    assert!(count_moves(run, |run| disturb(run, 0, WorkerFault::Kill)) > 2);
}

pub fn careless(run: &mut Run, fault: WorkerFault) {
    // A careless worker hands nothing over, so it has to join last.
    add(run, &[Program::Rust; 2], USUAL);
    add(run, &[Program::Python], CARELESS);
    disturb(run, 2, fault);
}

/// Starts workers in order, and waits until each has worked.
fn add(run: &mut Run, programs: &[Program], settings: Settings) {
    for program in programs {
        let number = run.launch(*program, settings);
        wait_for_worker(run, number);
    }
}

fn wait_for_worker(run: &mut Run, number: usize) {
    run.wait_for(&format!("worker {number} works"), |work| served(&work, &[number]) > 0);
}

/// Waits until all permits or shards are in use, without counting one worker.
fn wait_for_full_use(run: &mut Run, except: Option<usize>) {
    let role = run.role;
    run.wait_for("all permits or shards are in use", |mut work| {
        work.retain(|work| Some(work.worker) != except);
        if role == Role::Semaphore {
            most_holders(&work) >= USUAL.limit
        } else {
            BTreeSet::from_iter(work.iter().map(|work| &work.resource)).len() == USUAL.count
        }
    });
}

/// Waits until the workers have these shares, in any order.
pub fn wait_for_shares(run: &mut Run, expected: &[usize]) {
    run.wait_for(&format!("the shares are {expected:?}"), |work| {
        let owners = BTreeMap::from_iter(work.iter().map(|work| (&work.resource, work.worker)));
        let mut shares = vec![0; expected.len()];
        owners.values().for_each(|worker| shares[*worker] += 1);
        shares.sort();
        shares == expected
    });
}

/// Adds a fifth worker to four. Returns how many new fencing tokens that has caused.
fn count_moves(run: &mut Run, on_join: impl FnOnce(&mut Run)) -> usize {
    run.pass(READY_TIME);
    wait_for_shares(run, &[3, 3, 3, 3]);
    let before = spans(&run.work_since(0)).len();
    add(run, &[Program::Rust], USUAL);
    on_join(run);
    wait_for_shares(run, &[2, 2, 2, 3, 3]);
    run.pass(TTL);
    spans(&run.work_since(0)).len() - before
}

/// Injects a fault into a busy worker, and waits until the others have taken over its work.
fn disturb(run: &mut Run, number: usize, fault: WorkerFault) {
    wait_for_worker(run, number);
    let worker = &run.workers[number];
    let program = worker.program;
    run.log(format!("{fault:?} of worker {number}, {program:?}"));
    match fault {
        WorkerFault::Kill => worker.job.signal_group(Signal::KILL),
        WorkerFault::Partition => {}
        WorkerFault::Pause => worker.job.signal_group(Signal::STOP),
    }
    // A killed worker is restarted immediately, and must not take its work back yet.
    worker.network.set_partitioned(fault != WorkerFault::Pause);
    wait_for_full_use(run, Some(number));

    let from = run.offset();
    run.workers[number].network.set_partitioned(false);
    run.workers[number].job.signal_group(Signal::CONT);
    run.pass(SLACK);
    if fault == WorkerFault::Pause && program != Program::Cli {
        // After a pause, a handler may finish the step for which it has already checked its
        // lease. An Elixir process runs briefly before it is stopped.
        let mut tokens = BTreeSet::new();
        let own = run.work_since(from).into_iter().filter(|work| work.worker == number);
        let excused = own.filter(|work| tokens.insert(work.number()) || program == Program::Elixir);
        run.excused.extend(excused.map(|work| work.offset));
    }
}

/// Exposes every worker, and the servers, to every fault.
fn survive_all_faults(run: &mut Run) {
    let kinds = [WorkerFault::Kill, WorkerFault::Partition, WorkerFault::Pause];
    let numbers = 0..run.workers.len();
    let mut faults = Vec::from_iter(numbers.flat_map(|number| kinds.map(|kind| (number, kind))));
    faults.shuffle(&mut run.random);
    for (pair, server_fault) in faults.chunks(2).zip(run.shuffled(SERVER_FAULTS)) {
        pair.iter().for_each(|(number, fault)| disturb(run, *number, *fault));
        run.disturb_servers(server_fault);
        wait_for_full_use(run, None);
        run.assert_exclusion();
    }
    let lines = run.work_since(0).len();
    run.log(format!("{lines} lines, of which {} were excused", run.excused.len()));
}
