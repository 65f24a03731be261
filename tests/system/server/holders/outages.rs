//! Outages of the servers. Each program has a name of its own, so it can only wait for itself. A
//! cell shows the time from the cluster's first successful write until the program works again.

use std::time::{Duration, Instant};

use quorate_client::Mode;

use super::driver::Cell;
use super::groups::member;
use super::programs::{DEFAULT_TTL, Program, Role, Settings, USUAL};
use super::run::{Run, SERVERS, SLACK};
use super::work::served;

const RECOVERY_TIME: Duration = Duration::from_secs(2);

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
