//! A zone goes silent: a minority of the servers is paused, and keeps its connections open. The
//! paused servers are the first endpoints of each program, which is the worst order (protocol H10).

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use super::driver::Cell;
use super::programs::{DEFAULT_TTL, Settings, USUAL};
use super::run::{POLL_PERIOD, Run};
use super::work::{served, spans};

/// The time for one request to time out, and for the next one to find a working server.
const FAILOVER_TIME: Duration = Duration::from_millis(3_500);

/// Reports the longest time for which each program has completed no write.
pub fn writes_resume(run: &mut Run) {
    // Frequent keep-alives would find a working server on behalf of the writes.
    start_and_pause_minority(run, Settings { ttl: Duration::from_secs(60), ..USUAL });

    let begun = Instant::now();
    let mut written_at = vec![begun; run.workers.len()];
    while begun.elapsed() < DEFAULT_TTL {
        let from = run.offset();
        run.pass(POLL_PERIOD);
        let writers = BTreeSet::from_iter(run.work_since(from).iter().map(|work| work.worker));

        for (number, written_at) in written_at.iter_mut().enumerate() {
            run.report(run.columns[number], written_at.elapsed(), FAILOVER_TIME);
            if writers.contains(&number) {
                *written_at = Instant::now();
            }
        }
    }
}

/// The TTL leaves a keep-alive too little time to wait for each of three silent servers.
pub fn leaders_keep_their_names(run: &mut Run) {
    start_and_pause_minority(run, USUAL);
    run.pass(2 * USUAL.ttl);

    let from = run.offset();
    run.wait_for_each("still works", |run, number| served(&run.work_since(from), &[number]) > 0);

    // A leader that has lost its name continues with another fencing token.
    for number in 0..run.workers.len() {
        let mut work = run.work_since(0);
        work.retain(|work| work.worker == number);
        if spans(&work).len() > 1 {
            run.cells.insert(run.columns[number], Cell::Failed);
        }
    }
}

fn start_and_pause_minority(run: &mut Run, settings: Settings) {
    let last_id = run.servers();
    run.call("POST", "/v1/cluster/transfer-leader", &json!({ "to": last_id }).to_string());
    run.launch_columns(settings);
    run.wait_for_each("works", |run, number| served(&run.work_since(0), &[number]) > 0);

    for at in 0..run.servers() / 2 {
        kill_process(Pid::from_raw(run.nodes.pid(at) as i32).unwrap(), Signal::STOP).unwrap();
    }
}
