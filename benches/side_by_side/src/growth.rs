//! How the cost of a call grows: with the names in the table, with the watchers of a name that
//! nobody changes, and with the voters.

use std::time::Duration;

use anyhow::ensure;
use tokio::io::{copy, sink};
use tokio::task::JoinSet;

use super::connection::{self, Work};
use super::load::{self, Load};
use super::report::{Report, Setting};
use super::systems::{Kind, System};
use super::{CALLERS, CALLS, FIRST_NAMES, VOTERS};

const FEWEST_NAMES: u64 = 1_000;
const RESTARTS: usize = 3;
const WATCHERS: [u64; 5] = [0, 10, 100, 1_000, 10_000];

/// Measures one system. A failure is printed, and its figures are left out.
pub async fn measure(report: &mut Report, at: usize, system: &System, most_names: u64, time: Duration) {
    let results = [
        names(report, at, system, most_names, time).await,
        if system.kind == Kind::Quorate { watchers(report, at, system, time).await } else { Ok(()) },
        voters(report, at, system, time).await,
    ];
    for why in results.into_iter().filter_map(Result::err) {
        eprintln!("{}: {why:#}", system.name);
    }
}

/// Measures with more and more names. New names are removed again, so that the table keeps its
/// size.
async fn names(report: &mut Report, at: usize, system: &System, most: u64, time: Duration) -> anyhow::Result<()> {
    let cluster = system.start(VOTERS).await?;
    let mut names = 0;
    let mut next = FEWEST_NAMES;
    while next <= most {
        load::prepare(&cluster, names..next).await?;
        names = next;
        next *= 10;
        let change: (_, &[_]) = ("register a new name, or remove it", &[Work::Register, Work::Unregister]);
        for (what, works) in [change, CALLS[1]] {
            let values = load::run(&cluster, Load::new(works, CALLERS, names, time)).await?;
            report.add(at, Setting { what, axis: "names", count: names }, &values);
        }
    }
    for _ in 0..RESTARTS {
        let took = cluster.restart().await?;
        let setting = Setting { what: "kill -9 of a follower, and its start", axis: "names", count: names };
        report.add(at, setting, &[("until it answers, s", took.as_secs_f64())]);
    }
    Ok(())
}

async fn watchers(report: &mut Report, at: usize, system: &System, time: Duration) -> anyhow::Result<()> {
    let cluster = system.start(VOTERS).await?;
    let mut watching = JoinSet::new();
    for count in WATCHERS {
        for watcher in watching.len()..count as usize {
            let node = &cluster.nodes[watcher % cluster.nodes.len()];
            let mut stream = connection::watch(node.addr, "quiet").await?;
            watching.spawn(async move { copy(&mut stream, &mut sink()).await });
        }
        let (what, works) = CALLS[0];
        let values = load::run(&cluster, Load::new(works, CALLERS, 0, time)).await?;
        ensure!(watching.try_join_next().is_none(), "a watcher was cut off");
        report.add(at, Setting { what, axis: "watchers of a quiet name", count }, &values);
    }
    Ok(())
}

async fn voters(report: &mut Report, at: usize, system: &System, time: Duration) -> anyhow::Result<()> {
    for voters in [VOTERS, VOTERS + 2] {
        let cluster = system.start(voters).await?;
        load::prepare(&cluster, 0..FIRST_NAMES).await?;
        for (what, works) in CALLS {
            let load = Load::new(works, CALLERS, FIRST_NAMES, time);
            report.add(at, Setting { what, axis: "voters", count: voters }, &load::run(&cluster, load).await?);
        }
    }
    Ok(())
}
