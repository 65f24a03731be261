//! Outages of the servers. Each program has a name of its own, so it can only wait for itself. A
//! cell shows the time from the cluster's first successful write until the program works again.

use std::time::{Duration, Instant};

use quorate_client::Mode;
use serde_json::{Map, Value, json};
use test_support::nodes::http;

use super::driver::Cell;
use super::groups::member;
use super::programs::{DEFAULT_TTL, Program, Role, Settings, USUAL};
use super::run::{Run, SERVERS, SLACK};
use super::work::served;

const RECOVERY_TIME: Duration = Duration::from_secs(2);

const NAMES: usize = 300;
/// Half of the round trip between two regions.
const LINK_DELAY_MS: u64 = 35;
/// How long a restarted server stays unsure (protocol A15).
const UNSURE_TIME: Duration = Duration::from_secs(10);

#[derive(Clone, Copy)]
pub struct Outage {
    servers: usize,
    seconds: u64,
}

/// The shorter outages end at about the holders' deadlines, so that some holders give up.
pub const OUTAGES: [(&str, Outage); 4] = [
    ("no quorum for 7 s", Outage { servers: SERVERS - 1, seconds: 7 }),
    ("no quorum for 15 s", Outage { servers: SERVERS - 1, seconds: 15 }),
    ("no server for 7 s", Outage { servers: SERVERS, seconds: 7 }),
    ("no server for 15 s", Outage { servers: SERVERS, seconds: 15 }),
];

pub fn recover(run: &mut Run, outage: Outage) {
    run.launch_columns(Settings { ttl: DEFAULT_TTL, limit: 1, steps: 10_000, ..USUAL });
    run.wait_for_each("works", |run, number| works(run, number, 0));

    (0..outage.servers).for_each(|at| run.nodes.kill(at));
    run.pass(Duration::from_secs(outage.seconds));
    (0..outage.servers).for_each(|at| run.restart_server(at));
    run.call("PUT", &format!("/v1/{}/groups/writes/members/first", run.mode), "{}");

    // Only recent lines count, and the work has to outlast the expiry of any old lease.
    let mut offsets = vec![(Instant::now(), run.offset())];
    run.measure(RECOVERY_TIME, DEFAULT_TTL + RECOVERY_TIME, |run, number| {
        offsets.push((Instant::now(), run.offset()));
        let (_, from) = offsets.iter().rfind(|(at, _)| at.elapsed() > SLACK).unwrap_or(&offsets[0]);
        works(run, number, *from)
    });

    // `lock` exits when it loses its name, so no live process is left to revoke the old lease.
    if run.mode == Mode::Cp
        && run.role != Role::Member
        && let Some(Cell::Took { limit, .. }) = run.cells.get_mut(&Program::Cli)
    {
        *limit += DEFAULT_TTL;
    }
}

/// Returns whether a member is listed, or whether a holder has done all its work since an offset.
fn works(run: &Run, number: usize, from: usize) -> bool {
    let Settings { name, count, .. } = run.workers[number].settings;
    let served = served(&run.work_since(from), &[number]);
    let last_server = SERVERS - 1;
    match (run.role, run.mode) {
        (Role::Member, _) => member(run, last_server, number).is_object(),
        (Role::Shards, _) => served == count,
        (_, Mode::Cp) => served == 1,
        // A leader in `ap` may keep working while its name is missing.
        (_, Mode::Ap) => served == 1 && run.get(last_server, &format!("names/{name}")).is_object(),
    }
}

/// All servers restart in different regions, and lose the names of a live process. The time counts
/// from the restart until every server lists all names, and no server may be sure before that.
pub fn restore_names(run: &mut Run) {
    let has_all_names = |run: &Run| {
        let count = |at| run.get(at, "names?limit=1000")["names"].as_array().map(Vec::len);
        (0..SERVERS).all(|at| count(at) == Some(NAMES))
    };
    run.launch_columns(Settings { ttl: DEFAULT_TTL, count: NAMES, ..USUAL });
    run.wait_for_each("has its names", |run, _| has_all_names(run));

    // A restart clears the delays, and the program must not begin before they are back.
    run.workers[0].network.set_partitioned(true);
    run.nodes.kill_all();
    let restarted_at = Instant::now();
    (0..SERVERS).for_each(|at| run.restart_server(at));
    (0..SERVERS).for_each(|at| run.nodes.wait_ready(at));
    (0..SERVERS).for_each(|at| delay_links(run, at));
    run.workers[0].network.set_partitioned(false);

    run.wait_for_each("has its names again", |run, _| has_all_names(run));
    run.report(run.columns[0], restarted_at.elapsed(), UNSURE_TIME);
    assert_eq!(run.workers[0].restarts, 0, "the program has lost a name");
}

fn delay_links(run: &Run, at: usize) {
    let delay = json!({ "outgoing": { "delay_ms": LINK_DELAY_MS } });
    let peers = (0..SERVERS).filter(|peer| *peer != at);
    let peers: Map<String, Value> =
        peers.map(|peer| ((peer + 1).to_string(), delay.clone())).collect();

    let faults = json!({ "peers": peers }).to_string();
    assert_eq!(http(run.nodes.http_port(at), "PUT", "/v1/faults", &faults).unwrap().status, 200);
}
