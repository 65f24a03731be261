//! The metadata of members, large groups, and lists that may be incomplete.

use std::ops::Range;
use std::sync::Mutex;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use quorate_client::Mode;
use serde_json::{Value, json};

use super::driver::Cell;
use super::programs::{Behaviour, DEFAULT_TTL, Settings, USUAL};
use super::run::{OVERTIME, POLL_PERIOD, Run, SERVERS};

/// The time in which the registry has to show a member's last metadata.
const REPAIR_TIME: Duration = Duration::from_secs(15);

const LARGE_GROUP: usize = 30_000;
const BATCH: usize = 1_000;
const CHANGES: u32 = 2_000;
const CHANGE_PERIOD: Duration = Duration::from_millis(5);
const LAG_MAX: Duration = Duration::from_secs(2);

const CROWD: usize = 5_000;
const LEAVE_TIME: Duration = Duration::from_secs(10);

/// Returns the entry of a worker that is alone in its group, or null.
pub fn member(run: &Run, at: usize, number: usize) -> Value {
    let group = run.workers[number].settings.name;
    run.get(at, &format!("groups/{group}/members"))["members"][0].clone()
}

/// The server that has acknowledged the last metadata dies. The time counts from its death.
pub fn lost_metadata(run: &mut Run) {
    drain_and_isolate(run);
    run.nodes.kill(0);
    run.measure(REPAIR_TIME, REPAIR_TIME, has_state("draining", 1..SERVERS));
}

/// The members fail over and restore their first metadata, and then the server with the outdated
/// change returns. The time counts from the end of the partition.
pub fn late_metadata(run: &mut Run) {
    drain_and_isolate(run);
    run.pass(DEFAULT_TTL);
    send_to_all(run, "serving");
    // In `ap`, this write has no visible effect for which the script could wait.
    run.pass(Duration::from_secs(2));
    run.nodes.heal(0);
    run.measure(REPAIR_TIME, REPAIR_TIME, has_state("serving", 0..SERVERS));
}

/// Changes the members' state from `serving` to `draining`, and isolates their server as early as
/// possible. In `ap`, the change therefore reaches no other server.
fn drain_and_isolate(run: &mut Run) {
    run.launch_columns(Settings { ttl: DEFAULT_TTL, ..USUAL });
    send_to_all(run, "serving");
    run.wait_for_each("is serving", has_state("serving", 0..SERVERS));
    if run.mode == Mode::Ap {
        run.nodes.isolate(0);
    }
    send_to_all(run, "draining");
    run.wait_for_each("is draining", has_state("draining", 0..1));
    run.nodes.isolate(0);
}

fn send_to_all(run: &Run, line: &str) {
    run.workers.iter().for_each(|worker| worker.send(line));
}

fn has_state(state: &str, servers: Range<usize>) -> impl Fn(&Run, usize) -> bool {
    move |run, number| servers.clone().all(|at| member(run, at, number)["meta"]["state"] == state)
}

/// Each program lists its group before and after a restart, in which the only member is lost.
pub fn unsure_list(run: &mut Run) {
    let list = |run: &mut Run, expected: (&str, u64)| {
        let from = run.offset();
        send_to_all(run, "list");
        run.wait_for_each("has listed", |run, number| {
            run.work_since(from).iter().any(|work| work.worker == number)
        });
        for work in run.work_since(from) {
            if (work.resource.as_str(), work.number()) != expected {
                run.log(format!("expected {expected:?}, but found {work:?}"));
                run.cells.insert(run.columns[work.worker], Cell::Failed);
            }
        }
    };
    for column in &run.columns {
        run.call("PUT", &format!("/v1/ap/groups/{}/members/only", column.name()), "{}");
    }
    run.launch_columns(USUAL);
    list(run, ("sure", 1));

    run.nodes.kill_all();
    (0..SERVERS).for_each(|at| run.restart_server(at));
    (0..SERVERS).for_each(|at| run.nodes.wait_ready(at));
    list(run, ("unsure", 0));
}

pub fn fast_reader(run: &mut Run) {
    follow_large_group(run, USUAL);
}

pub fn slow_reader(run: &mut Run) {
    follow_large_group(run, Settings { behaviour: Behaviour::Slow, ..USUAL });
}

/// Reports the longest time for which the reader has lacked an acknowledged change. All changes are
/// joins, so the length of a list shows how many of them it includes.
fn follow_large_group(run: &mut Run, settings: Settings) {
    let group = run.columns[0].name();
    let join = |run: &Run, members: Range<usize>| {
        let joins =
            members.map(|id| json!({ "join": { "group": group, "member": id.to_string() } }));
        let batch = json!({ "commands": Vec::from_iter(joins) });
        run.call("POST", &format!("/v1/{}/batch", run.mode), &batch.to_string());
    };
    let listed = |run: &Run| run.work_since(0).last().map_or(0, |work| work.number() as usize);
    (0..LARGE_GROUP).step_by(BATCH).for_each(|first| join(run, first..first + BATCH));
    run.launch_columns(settings);
    run.wait_for_each("has the whole group", |run, _| listed(run) == LARGE_GROUP);

    let acknowledged = Mutex::new(Vec::new());
    let change = |member| {
        join(run, member..member + 1);
        acknowledged.lock().unwrap().push(Instant::now());
    };
    let mut lag = Duration::ZERO;
    thread::scope(|scope| {
        // Each change has a thread, so that slow responses do not lower the rate.
        scope.spawn(|| {
            let begun = Instant::now();
            for index in 0..CHANGES {
                sleep((index * CHANGE_PERIOD).saturating_sub(begun.elapsed()));
                scope.spawn(move || change(LARGE_GROUP + index as usize));
            }
        });
        let deadline = Instant::now() + CHANGES * CHANGE_PERIOD + OVERTIME;
        let mut seen = 0;
        while seen < CHANGES as usize && Instant::now() < deadline {
            sleep(POLL_PERIOD);
            let oldest_missing = acknowledged.lock().unwrap().get(seen).map(Instant::elapsed);
            lag = lag.max(oldest_missing.unwrap_or_default());
            seen = listed(run).checked_sub(LARGE_GROUP).expect("a list lacks members");
        }
    });
    run.report(run.columns[0], lag, LAG_MAX);
}

/// The time counts until no server lists a member. The TTL is too long to help.
pub fn crowd_leaves(run: &mut Run) {
    run.launch_columns(Settings { count: CROWD, ttl: Duration::from_secs(60), ..USUAL });
    let count = |run: &Run, at| run.get(at, "groups")["groups"][0]["count"].as_u64();
    run.wait_for_each("has joined", |run, _| {
        (0..SERVERS).all(|at| count(run, at) == Some(CROWD as u64))
    });
    send_to_all(run, "leave");
    run.measure(LEAVE_TIME, Duration::ZERO, |run, _| {
        (0..SERVERS).all(|at| run.get(at, "groups")["groups"] == json!([]))
    });
}
