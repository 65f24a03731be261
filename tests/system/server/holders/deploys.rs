//! Good and bad deploys of one client's workers. A cell shows the longest time from the start or
//! the stop of a worker until the shards are served.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use test_support::until;

use super::programs::{Behaviour, Program, Settings, USUAL};
use super::recipes::{READY_TIME, wait_for_shares};
use super::run::{POLL_PERIOD, Run};
use super::work::{most_holders, served, spans};

/// The time in which healthy workers have to run all shards.
const RECOVERY_TIME: Duration = Duration::from_secs(30);
/// A shard is served if its handler writes a line within this time.
const SAMPLE_TIME: Duration = Duration::from_secs(2);

const FAILS: Settings = Settings { behaviour: Behaviour::Fails, ..USUAL };
const HANGS: Settings = Settings { behaviour: Behaviour::Hangs, ..USUAL };
const MORE_SHARDS: Settings = Settings { count: 24, ..USUAL };

pub fn crash_loop(run: &mut Run) {
    crash_repeatedly(run, USUAL);
}

pub fn hasty_crash_loop(run: &mut Run) {
    crash_repeatedly(run, Settings { behaviour: Behaviour::Hasty, ..USUAL });
}

fn crash_repeatedly(run: &mut Run, settings: Settings) {
    let healthy = start_pool(run);
    let from = run.offset();
    let sick = add(run, settings);
    for _ in 0..5 {
        run.pass(Duration::from_secs(1));
        wait_for_join(run, |run| run.workers[sick].job.signal_group(Signal::KILL));
    }
    assert_no_move_since(run, from);
    retire(run, &[sick]);
    assert_served(run, &healthy, 12);
}

pub fn failing_handlers(run: &mut Run) {
    let healthy = start_pool(run);
    add(run, FAILS);
    run.pass(READY_TIME);
    assert_served(run, &healthy, 12);

    let from = run.offset();
    run.pass(READY_TIME);
    assert_no_move_since(run, from);
}

pub fn hanging_handlers(run: &mut Run) {
    let hanging = add(run, HANGS);
    assert_served(run, &[hanging], 12);
    let healthy = add(run, USUAL);
    assert_served(run, &[healthy], 6);
    retire(run, &[hanging]);
    assert_served(run, &[healthy], 12);
}

pub fn new_count(run: &mut Run) {
    let old = start_pool(run);
    let first = add(run, MORE_SHARDS);
    run.pass(READY_TIME);
    retire(run, &old[..1]);
    assert_served(run, &old[1..], 12);
    let second = add(run, MORE_SHARDS);
    retire(run, &old[1..]);
    assert_served(run, &[first, second], 24);
}

/// The old count returns, although a worker with the new count is left whose handlers fail.
pub fn rollback(run: &mut Run) {
    let new = add(run, MORE_SHARDS);
    assert_served(run, &[new], 24);
    add(run, Settings { behaviour: Behaviour::Fails, ..MORE_SHARDS });
    let old = add(run, USUAL);
    retire(run, &[new]);
    assert_served(run, &[old], 12);
}

pub fn mixed_counts(run: &mut Run) {
    let [last, others @ ..] = [Program::Elixir, Program::Rust, Program::Python]
        .map(|program| wait_for_join(run, |run| run.launch(program, USUAL)));
    wait_for_shares(run, &[4, 4, 4]);

    let resized = wait_for_join(run, |run| run.launch(Program::Python, MORE_SHARDS));
    retire(run, &others);
    assert_served(run, &[last], 12);
    retire(run, &[last]);
    assert_served(run, &[resized], 24);
}

pub fn new_limit(run: &mut Run) {
    let program = run.columns[0];
    let old = [(); 2].map(|()| run.launch(program, USUAL));
    run.wait_for("the old limit is used", |work| most_holders(&work) == 2);
    let new = [(); 4].map(|()| run.launch(program, Settings { limit: 3, ..USUAL }));
    run.wait_for("both releases work", |work| {
        old.iter().chain(&new).all(|worker| served(&work, &[*worker]) > 0)
    });
    retire(run, &old);
    run.wait_for("the new limit is used", |work| most_holders(&work) == 3);
    run.report(program, run.changed_at.elapsed(), RECOVERY_TIME);
}

/// Starts a worker, and waits until it has joined the pool. Returns its number.
fn add(run: &mut Run, settings: Settings) -> usize {
    wait_for_join(run, |run| run.launch(run.columns[0], settings))
}

/// Runs an action, and waits until the pool has a new member.
fn wait_for_join<T>(run: &mut Run, action: impl FnOnce(&mut Run) -> T) -> T {
    let before = members(run);
    let result = action(run);
    until("a worker has joined", || {
        run.pass(Duration::from_millis(50));
        !members(run).is_subset(&before)
    });
    run.changed_at = Instant::now();
    result
}

fn members(run: &Run) -> BTreeSet<String> {
    let list = run.call("GET", "/v1/cp/groups/job%2Fworkers/members", "");
    let members = list["members"].as_array().unwrap();
    members.iter().map(|member| member["member"].to_string()).collect()
}

/// Starts two healthy workers, and waits until they are ready and have settled.
fn start_pool(run: &mut Run) -> [usize; 2] {
    let healthy = [add(run, USUAL), add(run, USUAL)];
    run.pass(READY_TIME);
    wait_for_shares(run, &[6, 6]);
    healthy
}

fn retire(run: &mut Run, workers: &[usize]) {
    for worker in workers {
        run.workers[*worker].retire();
    }
    run.changed_at = Instant::now();
}

/// Asserts that these workers soon run at least `count` shards, and that none has exited.
#[track_caller]
fn assert_served(run: &mut Run, workers: &[usize], count: usize) {
    let mut served_after = None;
    while served_after.is_none() {
        let from = run.offset();
        let sample = Instant::now();
        while sample.elapsed() < SAMPLE_TIME {
            run.pass(POLL_PERIOD);
            let served = served(&run.work_since(from), workers);
            let elapsed = run.changed_at.elapsed();
            assert!(elapsed < RECOVERY_TIME, "{served} of {count} shards are served");
            if served >= count {
                served_after.get_or_insert(elapsed);
            }
        }
    }
    assert!(workers.iter().all(|worker| run.workers[*worker].restarts == 0));
    run.report(run.workers[workers[0]].program, served_after.unwrap(), RECOVERY_TIME);
}

#[track_caller]
fn assert_no_move_since(run: &mut Run, from: usize) {
    let now = run.offset();
    run.pass(SAMPLE_TIME);
    let spans = spans(&run.work_since(0));
    let stayed = spans.iter().filter(|span| span.contains(from) && span.contains(now)).count();
    assert_eq!(stayed, 12, "healthy workers have given up shards");
}
