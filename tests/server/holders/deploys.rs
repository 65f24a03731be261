//! One table of deploys, against every client.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use test_kit::root;
use test_support::{temporary, until};

use super::candidates::{Program, Recipe, Settings};
use super::recipes::{READY_TIME, Workers, most_holders, seed, wait_for, work_since};

/// The time in which healthy workers have to run all shards.
const RECOVERY_TIME: Duration = Duration::from_secs(30);
/// A shard is served if its handler writes a line within this time.
const SAMPLE_TIME: Duration = Duration::from_secs(2);
/// The commit of release 0.3.0.
const OLD_RELEASE: &str = "b364ec3e";

const FAILS: (&str, &str) = ("HOLDERS_HANDLER", "fails");
const HANGS: (&str, &str) = ("HOLDERS_HANDLER", "hangs");
const MORE_SHARDS: (&str, &str) = ("HOLDERS_SHARDS", "24");

type Script = fn(&mut Deploy);

const DEPLOYS: [(&str, Recipe, Script); 6] = [
    ("a crash loop", Recipe::Shards, crash_loop),
    ("failing handlers", Recipe::Shards, failing_handlers),
    ("hanging handlers", Recipe::Shards, hanging_handlers),
    ("a new limit", Recipe::Semaphore, new_limit),
    ("a new shard count", Recipe::Shards, new_count),
    ("a rollback", Recipe::Shards, rollback),
];

fn crash_loop(deploy: &mut Deploy) {
    let healthy = deploy.start_pool();
    let from = deploy.workers.run.len();
    let sick = deploy.add(&[]);
    for _ in 0..5 {
        deploy.workers.run.pass(Duration::from_secs(1));
        deploy.wait_for_join(|workers| workers.run.candidates[sick].job.signal_group(Signal::KILL));
    }
    deploy.assert_no_move_since(from);
    deploy.retire(&[sick]);
    deploy.assert_served(&healthy, 12);
}

fn failing_handlers(deploy: &mut Deploy) {
    let healthy = deploy.start_pool();
    deploy.add(&[FAILS]);
    deploy.workers.run.pass(READY_TIME);
    deploy.assert_served(&healthy, 12);

    let from = deploy.workers.run.len();
    deploy.workers.run.pass(READY_TIME);
    deploy.assert_no_move_since(from);
}

fn hanging_handlers(deploy: &mut Deploy) {
    let hanging = deploy.add(&[HANGS]);
    deploy.assert_served(&[hanging], 12);
    let healthy = deploy.add(&[]);
    deploy.assert_served(&[healthy], 6);
    deploy.retire(&[hanging]);
    deploy.assert_served(&[healthy], 12);
}

fn new_count(deploy: &mut Deploy) {
    let old = deploy.start_pool();
    let first = deploy.add(&[MORE_SHARDS]);
    deploy.workers.run.pass(READY_TIME);
    deploy.retire(&old[..1]);
    deploy.assert_served(&old[1..], 12);
    let second = deploy.add(&[MORE_SHARDS]);
    deploy.retire(&old[1..]);
    deploy.assert_served(&[first, second], 24);
}

/// The old count returns, although a worker with the new count is left whose handlers fail.
fn rollback(deploy: &mut Deploy) {
    let new = deploy.add(&[MORE_SHARDS]);
    deploy.assert_served(&[new], 24);
    deploy.add(&[MORE_SHARDS, FAILS]);
    let old = deploy.add(&[]);
    deploy.retire(&[new]);
    deploy.assert_served(&[old], 12);
}

fn new_limit(deploy: &mut Deploy) {
    let old = [(); 2].map(|()| deploy.launch(&[]));
    wait_for(&mut deploy.workers.run, "the old limit is used", |work| {
        most_holders(&work).len() == 2
    });
    let new = [(); 4].map(|()| deploy.launch(&[("HOLDERS_LIMIT", "3")]));
    wait_for(&mut deploy.workers.run, "both releases work", |work| {
        old.iter().chain(&new).all(|worker| work.iter().any(|work| work.worker == *worker))
    });
    deploy.retire(&old);
    wait_for(&mut deploy.workers.run, "the new limit is used", |work| {
        most_holders(&work).len() == 3
    });

    let spans = deploy.spans();
    for span in &spans {
        let holders = Vec::from_iter(spans.iter().filter(|other| other.contains(span.first)));
        let limit = if holders.iter().any(|holder| old.contains(&holder.worker)) { 2 } else { 3 };
        assert!(holders.len() <= limit, "too many holders: {holders:?}");
    }
}

/// The offsets of the first and the last line with one fencing token.
#[derive(Debug)]
struct GrantSpan {
    worker: usize,
    first: usize,
    last: usize,
}

impl GrantSpan {
    fn contains(&self, offset: usize) -> bool {
        (self.first..=self.last).contains(&offset)
    }
}

/// A cluster with the workers of one client.
struct Deploy<'a> {
    workers: Workers,
    program: Program,
    settings: Settings<'a>,
    /// The workers that were started with [`MORE_SHARDS`].
    resized: BTreeSet<usize>,
    /// When a worker was last started or stopped.
    changed_at: Instant,
}

impl<'a> Deploy<'a> {
    fn run(program: Program, settings: Settings<'a>, recipe: Recipe, script: impl Fn(&mut Self)) {
        let Some(seed) = seed() else { return };
        let mut deploy = Self {
            workers: Workers::start(recipe, &[], false, seed),
            program,
            settings,
            resized: BTreeSet::new(),
            changed_at: Instant::now(),
        };
        script(&mut deploy);
        if recipe == Recipe::Shards {
            deploy.workers.verdict().unwrap();
            deploy.assert_one_count_at_a_time();
        }
    }

    fn launch(&mut self, settings: Settings) -> usize {
        self.workers.launch(self.program, &[self.settings, settings].concat())
    }

    /// Starts a worker, and waits until it has joined the pool. Returns its number.
    fn add(&mut self, settings: Settings) -> usize {
        let program = self.program;
        let settings = [self.settings, settings].concat();
        let number = self.wait_for_join(|workers| workers.launch(program, &settings));
        if settings.contains(&MORE_SHARDS) {
            self.resized.insert(number);
        }
        number
    }

    /// Runs an action, and waits until the pool has a new member.
    fn wait_for_join<T>(&mut self, action: impl FnOnce(&mut Workers) -> T) -> T {
        let before = self.members();
        let result = action(&mut self.workers);
        until("a worker has joined", || {
            self.workers.run.pass(Duration::from_millis(50));
            !self.members().is_subset(&before)
        });
        self.changed_at = Instant::now();
        result
    }

    fn members(&self) -> BTreeSet<String> {
        let list = self.workers.run.call("GET", "/v1/cp/groups/pool%2Fworkers/members", "");
        let members = list["members"].as_array().unwrap();
        members.iter().map(|member| member["member"].to_string()).collect()
    }

    /// Starts two healthy workers, and waits until they are ready and have settled.
    fn start_pool(&mut self) -> [usize; 2] {
        let healthy = [self.add(&[]), self.add(&[])];
        self.workers.run.pass(READY_TIME);
        self.workers.wait_for_shares(&[6, 6]);
        healthy
    }

    fn retire(&mut self, workers: &[usize]) {
        for worker in workers {
            self.workers.run.candidates[*worker].retire();
        }
        self.changed_at = Instant::now();
    }

    /// Asserts that these workers soon run at least `count` shards, and that none has exited.
    #[track_caller]
    fn assert_served(&mut self, workers: &[usize], count: usize) {
        let run = &mut self.workers.run;
        loop {
            let from = run.len();
            run.pass(SAMPLE_TIME);
            let own =
                work_since(run, from).into_iter().filter(|work| workers.contains(&work.worker));
            let served = BTreeSet::from_iter(own.map(|work| work.resource)).len();
            let elapsed = self.changed_at.elapsed();
            assert!(elapsed < RECOVERY_TIME, "{served} of {count} shards are served");
            if served >= count {
                println!("{:?}: {served} shards are served after {elapsed:.0?}", self.program);
                break;
            }
        }
        assert!(workers.iter().all(|worker| run.candidates[*worker].restarts == 0));
    }

    #[track_caller]
    fn assert_no_move_since(&mut self, from: usize) {
        let now = self.workers.run.len();
        self.workers.run.pass(SAMPLE_TIME);
        let stayed =
            self.spans().iter().filter(|span| span.contains(from) && span.contains(now)).count();
        assert_eq!(stayed, 12, "healthy workers have given up shards");
    }

    fn assert_one_count_at_a_time(&self) {
        let (new, old): (Vec<_>, Vec<_>) =
            self.spans().into_iter().partition(|span| self.resized.contains(&span.worker));
        for new in &new {
            let overlap = old.iter().find(|old| old.contains(new.first) || new.contains(old.first));
            assert!(overlap.is_none(), "two numbers of shards at a time: {overlap:?} and {new:?}");
        }
    }

    fn spans(&self) -> Vec<GrantSpan> {
        let mut spans = BTreeMap::new();
        for work in work_since(&self.workers.run, 0) {
            let span = GrantSpan { worker: work.worker, first: work.offset, last: work.offset };
            spans.entry(work.token).or_insert(span).last = work.offset;
        }
        spans.into_values().collect()
    }
}

fn run_all(program: Program, settings: Settings) {
    for (name, recipe, script) in DEPLOYS {
        println!("{program:?} {settings:?}: {name}");
        Deploy::run(program, settings, recipe, script);
    }
}

#[test]
#[ignore = "long: two minutes of deploys"]
fn rust_workers_survive_their_deploys() {
    run_all(Program::Rust, &[]);
}

#[test]
#[ignore = "long: two minutes of deploys"]
fn python_threads_survive_their_deploys() {
    run_all(Program::Python, &[]);
}

#[test]
#[ignore = "long: two minutes of deploys"]
fn python_tasks_survive_their_deploys() {
    run_all(Program::Python, &[("HOLDERS_ASYNCIO", "1")]);
}

#[test]
#[ignore = "long: two minutes of deploys"]
fn elixir_workers_survive_their_deploys() {
    run_all(Program::Elixir, &[]);
}

#[test]
#[ignore = "long: waits for permits"]
fn commands_under_a_lock_survive_a_new_limit() {
    Deploy::run(Program::Lock, &[], Recipe::Semaphore, new_limit);
}

/// Calls `test` with the settings that make a Python worker use the client of release 0.3.0.
fn with_old_client(test: impl FnOnce(Settings)) {
    let dir = temporary();
    let script = format!(r#"git archive {OLD_RELEASE}:clients/python | tar -x -C "$0""#);
    let status =
        Command::new("sh").args(["-c", &script]).arg(dir.path()).current_dir(root()).status();
    assert!(status.unwrap().success(), "in a shallow clone, run git fetch --unshallow");
    test(&[("PYTHONPATH", dir.path().to_str().unwrap())]);
}

#[test]
#[ignore = "long: waits for workers to become ready"]
fn a_pool_of_the_previous_release_is_upgraded_safely() {
    with_old_client(|old_client| {
        Deploy::run(Program::Python, &[], Recipe::Shards, |deploy| {
            let old = deploy.add(old_client);
            let new = [Program::Rust, Program::Elixir, Program::Python].map(|program| {
                deploy.program = program;
                deploy.add(&[])
            });
            deploy.workers.wait_for_shares(&[3, 3, 3, 3]);

            let resized = deploy.add(&[MORE_SHARDS]);
            deploy.retire(&new);
            deploy.assert_served(&[old], 12);
            deploy.retire(&[old]);
            deploy.assert_served(&[resized], 24);
        });
    });
}

#[test]
#[ignore = "long: waits for workers to become ready"]
#[should_panic(expected = "healthy workers have given up shards")]
fn the_previous_release_does_not_survive_a_crash_loop() {
    with_old_client(|old_client| {
        Deploy::run(Program::Python, old_client, Recipe::Shards, crash_loop)
    });
}
