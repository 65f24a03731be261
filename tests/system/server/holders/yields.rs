//! An operator moves a name, a permit or a shard on (protocol C26).

use std::time::{Duration, Instant};

use super::programs::{Behaviour, Program, Role, Settings, TTL, USUAL};
use super::run::{Run, SLACK};
use super::work::{Work, served};

/// The number of yields, so that a holder has to campaign again after its first one.
const YIELDS: usize = 3;

/// A holder that releases is faster than the expiry, which takes at least two thirds of the TTL.
pub fn healthy(run: &mut Run) {
    // The command of that election ignores SIGTERM.
    let is_stubborn = run.columns == [Program::Cli] && run.role == Role::Election;
    let limit = if is_stubborn { TTL + SLACK } else { TTL / 2 + SLACK };
    yield_repeatedly(run, Behaviour::Works, limit);

    let has_exited = run.workers.iter().any(|worker| worker.restarts > 0);
    assert!(!has_exited || run.columns == [Program::Cli], "only `lock` exits after a yield");
}

/// A worker that cannot cancel its handler exits, and only then does another one get its share.
pub fn hanging(run: &mut Run) {
    yield_repeatedly(run, Behaviour::Hangs, 2 * TTL);
}

/// Reports the longest time from a yield until the work continues under a new fencing token.
fn yield_repeatedly(run: &mut Run, behaviour: Behaviour, limit: Duration) {
    let program = run.columns[0];
    let settings = Settings { steps: 100_000, count: 1, behaviour, ..USUAL };
    let holders = if run.role == Role::Semaphore { settings.limit } else { 1 };
    for number in 0..holders {
        run.launch(program, settings);
        run.wait_for("the holder works", |work| served(&work, &[number]) > 0);
    }
    run.launch(program, settings);

    let name = if run.role == Role::Shards { "job%2Fshards%2F0" } else { "job" };
    for _ in 0..YIELDS {
        run.pass(SLACK);
        let work = run.wait_for("somebody works", |work| !work.is_empty());
        let tokens = || work.iter().map(Work::number);
        let newest = tokens().max().unwrap();

        let path = format!("/v1/cp/names/{name}/yield?token={}", tokens().min().unwrap());
        let asked = run.call("POST", &path, "");
        assert!(asked["token"].is_string(), "{asked}");
        let began = Instant::now();
        run.wait_for("the next holder works", |work| work.iter().any(|it| it.number() > newest));
        run.report(program, began.elapsed(), limit);
    }
}
