//! Candidates in all languages compete for one name, while holders and servers fail.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use rand::seq::IndexedRandom;
use rustix::process::Signal;

use super::programs::{CARELESS, Program, Settings, TTL, USUAL, variable};
use super::run::{Run, SERVER_FAULTS, SLACK};
use super::work::{Work, served};

/// The time between SIGTERM and SIGKILL after a forced release, according to docs/reference/cli.md.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// A fault that makes the holder lose its name.
#[derive(Clone, Copy, Debug)]
pub enum HolderFault {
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

pub fn all_faults(run: &mut Run) {
    let length = Duration::from_secs(variable("QUORATE_HOLDERS_SECONDS").unwrap_or(180));
    // Six rounds expose each program, and the servers, to each fault.
    let mut holder_faults = BTreeMap::new();
    for program in run.columns.clone() {
        run.launch(program, USUAL);
        holder_faults.insert(program, run.shuffled(HOLDER_FAULTS));
    }
    let begun = Instant::now();
    for server_fault in run.shuffled(SERVER_FAULTS).take_while(|_| begun.elapsed() < length) {
        for _ in 0..run.workers.len() {
            disturb_holder(run, |program| holder_faults.get_mut(&program).unwrap().next().unwrap());
            run.assert_exclusion();
        }
        run.disturb_servers(server_fault);
    }
    wait_for_leader(run, 0);

    let work = run.work_since(0);
    for (number, worker) in run.workers.iter().enumerate() {
        assert!(served(&work, &[number]) > 0, "{:?} never had the name", worker.program);
    }
    run.log(format!("{} lines, of which {} were excused", work.len(), run.excused.len()));
}

pub fn careless(run: &mut Run, fault: HolderFault) {
    run.launch(Program::Python, CARELESS);
    wait_for_leader(run, 0);
    run.launch(Program::Cli, USUAL);
    disturb_holder(run, |_| fault);
}

/// `ap`: two candidates with one owner lead on the two sides of a partition, which then heals.
pub fn one_owner(run: &mut Run) {
    let columns = run.columns.clone();
    run.nodes.wait_all_sure();
    run.nodes.isolate(0);
    for (number, program) in columns.iter().enumerate() {
        let settings = Settings { name: program.name(), ..USUAL };
        for server in [0, 1] {
            run.launch_as(number, *program, settings, &[run.nodes.http_port(server)]);
        }
    }

    // Each leader has its own fencing token, and writes 50 lines a second.
    let all_have = |leaders: usize, work: &[Work]| {
        (0..columns.len()).all(|number| {
            let latest = work.iter().rev().filter(|work| work.worker == number).take(100);
            BTreeSet::from_iter(latest.map(|work| &work.value)).len() == leaders
        })
    };
    run.wait_for("both lead", |work| all_have(2, &work));
    run.nodes.heal(0);
    run.wait_for("one has stopped", |work| all_have(1, &work));

    let from = run.offset();
    run.pass(2 * TTL);
    assert!(all_have(1, &run.work_since(from)), "one keeps leading");
}

/// Waits until a program writes a fencing token greater than `above`. Returns that fencing token
/// and the number of the worker.
fn wait_for_leader(run: &mut Run, above: u64) -> (u64, usize) {
    let work = run.wait_for("somebody works", |work| work.iter().any(|work| work.number() > above));
    work.iter().map(|work| (work.number(), work.worker)).max().unwrap()
}

/// Waits for `time`, and excuses up to `lines` stale fencing tokens between the offset `from` and
/// the new end of the file.
fn allow(run: &mut Run, from: usize, time: Duration, lines: usize) {
    run.pass(time);
    let mut newest = 0;
    let stale = run.work_since(0).into_iter().filter(|work| {
        newest = work.number().max(newest);
        work.offset >= from && work.number() < newest
    });
    run.excused.extend(stale.take(lines).map(|work| work.offset));
}

/// Injects the next fault for the holder's program, so that the holder loses the name.
/// Meanwhile only the next candidate can reach the servers, so that each program gets a turn.
fn disturb_holder(run: &mut Run, fault_of: impl FnOnce(Program) -> HolderFault) {
    let (token, at) = wait_for_leader(run, 0);
    let program = run.workers[at].program;
    let next = (at + 1) % run.workers.len();
    let fault = fault_of(program);
    run.log(format!("{fault:?} of {program:?}, token {token}"));
    for (index, candidate) in run.workers.iter().enumerate() {
        candidate.network.set_partitioned(index != at && index != next);
    }
    let holder = &run.workers[at];
    let from = run.offset();
    // A worker under `lock` must stop even if the signal is not sent to its process group.
    let is_alone = program == Program::Cli && *[true, false].choose(&mut run.random).unwrap();
    let signal = |signal| {
        if is_alone { holder.job.signal(signal) } else { holder.job.signal_group(signal) }
    };
    let forced_overlap =
        TTL / 3 + SLACK + if program == Program::Cli { STOP_TIMEOUT } else { Duration::ZERO };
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
            run.call("DELETE", "/v1/cp/names/job", "");
            allow(run, from, forced_overlap, usize::MAX);
        }
        HolderFault::Takeover => {
            run.call("PUT", "/v1/cp/names/job?takeover=true", r#"{"owner":"operator"}"#);
            run.call("DELETE", "/v1/cp/names/job", "");
            allow(run, from, forced_overlap, usize::MAX);
        }
    }
    wait_for_leader(run, token);
    run.pass(SLACK);
    let from = run.offset();
    for candidate in &run.workers {
        candidate.network.set_partitioned(false);
        candidate.output.unblock();
        candidate.job.signal_group(Signal::CONT);
    }
    // After a pause, a client may finish the step for which it has already checked its lease.
    // An Elixir process runs briefly before it is stopped.
    let lines = match (fault, program) {
        (HolderFault::Pause, Program::Rust | Program::Python | Program::Go) => 1,
        (HolderFault::Pause, Program::Elixir) => usize::MAX,
        _ => 0,
    };
    allow(run, from, SLACK, lines);
}
