//! One table of scenarios, which every client has to pass alike.
//!
//! - this file: the rows, in seven sections
//! - [`driver`]: runs the cells, and prints their times side by side
//! - [`programs`], [`program`]: the columns, which are one small program for each language
//! - [`run`]: a cluster with its programs, and the faults of its servers
//! - [`work`]: the file in which the programs record their work, and the rules for that file
//! - [`elections`], [`recipes`], [`deploys`], [`outages`], [`silence`], [`groups`],
//!   [`late_writes`], [`yields`]: the scripts
//! - [`link`]: a proxy that holds back writes
//!
//! docs/internals/testing.md explains how to select rows and columns.

mod deploys;
mod driver;
mod elections;
mod groups;
mod late_writes;
pub mod link;
mod outages;
mod program;
pub mod programs;
mod recipes;
mod run;
mod silence;
mod work;
mod yields;

use quorate_client::Mode::{self, Ap, Cp};

use self::driver::Row;
use self::driver::Schedule::{Alone, LargeCluster, Mixed, SharedCluster};
use self::elections::HolderFault;
use self::late_writes::Writes;
use self::programs::Program::{self, Agent, Asyncio, Cli, Elixir, Go, Python, Rust};
use self::programs::Role::{
    Crowd, Election, Lister, Member, Owner, Reader, Rewriter, Semaphore, Shards, Updater, Writer,
};
use self::recipes::WorkerFault;

const LANGUAGES: &[Program] = &[Rust, Python, Elixir];
const LANGUAGES_AND_CLI: &[Program] = &[Cli, Rust, Python, Elixir];
const LIBRARIES: &[Program] = &[Rust, Python, Asyncio, Elixir];
const LIBRARIES_AND_CLI: &[Program] = &[Rust, Python, Asyncio, Elixir, Cli];

fn with_go(columns: &[Program]) -> Vec<Program> {
    [columns, &[Go]].concat()
}

/// Adds Go to the columns of a row whose programs hold entries, which Go does only in `cp`.
fn with_go_in_cp(mode: Mode, columns: &[Program]) -> Vec<Program> {
    if mode == Cp { with_go(columns) } else { columns.to_vec() }
}

#[test]
#[ignore = "long: five minutes of faults"]
fn holders_exclude_each_other_under_faults() {
    let mut rows = vec![
        Row::new(Election, "all faults", &with_go(LANGUAGES_AND_CLI), elections::all_faults)
            .on(Mixed),
        Row::new(Semaphore, "all faults", &with_go(LANGUAGES_AND_CLI), recipes::shared_permits)
            .on(Mixed),
        Row::new(Shards, "a fifth worker, all faults", &with_go(LANGUAGES), recipes::shared_pool)
            .on(Mixed),
        Row::new(Shards, "needless moves are detected", &[Rust], recipes::needless_moves),
    ];

    // The allowances for pauses and forced releases must not hide an injected bug.
    for fault in [HolderFault::Partition, HolderFault::Pause, HolderFault::Unregister] {
        let name = format!("a careless holder is detected, {fault:?}");
        let row = Row::new(Election, &name, &[Python], move |run| elections::careless(run, fault));
        rows.push(row.failing_with("Python works"));
    }
    for fault in [WorkerFault::Partition, WorkerFault::Pause] {
        for (role, violation) in [(Semaphore, "too many holders"), (Shards, "Python works")] {
            let name = format!("a careless holder is detected, {fault:?}");
            let row = Row::new(role, &name, &[Python], move |run| recipes::careless(run, fault));
            rows.push(row.failing_with(violation));
        }
    }
    driver::run(rows);
}

#[test]
#[ignore = "long: four minutes of deploys"]
fn workers_survive_their_deploys() {
    driver::run(vec![
        Row::new(Shards, "a crash loop", &with_go(LIBRARIES), deploys::crash_loop),
        Row::new(
            Shards,
            "moves in a crash loop are detected",
            &[Python],
            deploys::hasty_crash_loop,
        )
        .failing_with("healthy workers have given up shards"),
        Row::new(Shards, "failing handlers", &with_go(LIBRARIES), deploys::failing_handlers),
        Row::new(Shards, "hanging handlers", &with_go(LIBRARIES), deploys::hanging_handlers),
        Row::new(Shards, "a new count", &with_go(LIBRARIES), deploys::new_count),
        Row::new(Shards, "a rollback", &with_go(LIBRARIES), deploys::rollback),
        Row::new(Shards, "a new count in another language", LANGUAGES, deploys::mixed_counts)
            .on(Mixed),
        Row::new(Semaphore, "a new limit", &with_go(LIBRARIES_AND_CLI), deploys::new_limit),
    ]);
}

#[test]
#[ignore = "long: two minutes of yields"]
fn holders_yield_and_campaign_again() {
    driver::run(vec![
        Row::new(Election, "yields", &with_go(LIBRARIES_AND_CLI), yields::healthy),
        Row::new(Semaphore, "yields", &with_go(LIBRARIES_AND_CLI), yields::healthy),
        Row::new(Shards, "yields", &with_go(LIBRARIES), yields::healthy),
        Row::new(Shards, "a hanging handler yields", &with_go(LIBRARIES), yields::hanging),
    ]);
}

#[test]
#[ignore = "long: four minutes of outages"]
fn holders_work_again_after_outages() {
    let members = &[Rust, Python, Elixir, Cli, Agent];
    let mut rows = Vec::new();
    for (mode, role, columns) in [
        (Cp, Election, &with_go(LIBRARIES_AND_CLI)[..]),
        (Ap, Election, LIBRARIES_AND_CLI),
        (Cp, Semaphore, &with_go(LIBRARIES_AND_CLI)),
        (Cp, Shards, &with_go(LIBRARIES)),
        (Cp, Member, &with_go(members)),
        (Ap, Member, members),
    ] {
        for (name, outage) in outages::OUTAGES {
            let row = Row::new(role, name, columns, move |run| outages::recover(run, outage));
            rows.push(row.in_mode(mode).on(SharedCluster));
        }
    }

    let names = Row::new(Owner, "300 names, regions restart", LIBRARIES, outages::restore_names);
    rows.push(names.in_mode(Ap).on(Alone));
    let twins = Row::new(Election, "one owner, two sides", LIBRARIES_AND_CLI, elections::one_owner);
    rows.push(twins.in_mode(Ap).on(SharedCluster));
    driver::run(rows);
}

#[test]
#[ignore = "long: four minutes of silent servers"]
fn clients_wait_for_only_one_silent_server() {
    let mut rows = Vec::new();
    for (name, servers) in [("two of five are silent", 5), ("three of seven are silent", 7)] {
        for mode in [Cp, Ap] {
            for (role, columns) in
                [(Writer, with_go(LIBRARIES)), (Updater, with_go_in_cp(mode, LIBRARIES))]
            {
                let row = Row::new(role, name, &columns, silence::writes_resume);
                rows.push(row.in_mode(mode).with_servers(servers).on(LargeCluster));
            }
        }

        let columns = with_go(LIBRARIES_AND_CLI);
        let row = Row::new(Election, name, &columns, silence::leaders_keep_their_names);
        rows.push(row.with_servers(servers).on(LargeCluster));
    }
    driver::run(rows);
}

#[test]
#[ignore = "long: eight minutes, mostly with large groups"]
fn clients_keep_up_with_their_groups() {
    let listers = with_go(LANGUAGES_AND_CLI);
    let list = Row::new(Lister, "all servers restart", &listers, groups::unsure_list);
    let mut rows = vec![list.in_mode(Ap).on(SharedCluster)];
    for mode in [Cp, Ap] {
        let writers = &with_go_in_cp(mode, &[Rust, Python, Elixir, Agent]);
        let readers = &with_go(LANGUAGES);
        let crowds = &with_go_in_cp(mode, LIBRARIES);
        let small = [
            Row::new(Member, "new metadata, server dies", writers, groups::lost_metadata),
            Row::new(Member, "new metadata, server cut off", writers, groups::late_metadata),
        ];
        let large = [
            Row::new(Reader, "30,000 members, fast", readers, groups::fast_reader),
            Row::new(Reader, "30,000 members, slow", readers, groups::slow_reader),
            Row::new(Crowd, "5,000 members leave", crowds, groups::crowd_leaves),
        ];
        rows.extend(small.map(|row| row.in_mode(mode).on(SharedCluster)));
        rows.extend(large.map(|row| row.in_mode(mode).on(Alone)));
    }
    driver::run(rows);
}

#[test]
#[ignore = "long: ninety clusters with paused servers"]
fn a_late_attempt_never_undoes_a_later_write() {
    // Only Rust, the command line and in part Go have the calls of the last five rows.
    let holders: &[Program] = &[Rust, Python, Asyncio, Elixir, Agent];
    let mut rows = Vec::new();
    for (calls, writes, columns) in [
        ("up, draining", Writes::Metadata, holders),
        ("set_meta twice", Writes::SetMeta, LIBRARIES),
        ("register, release", Writes::Release, holders),
        ("only service", Writes::OnlyService, &[Agent]),
        ("join, leave", Writes::Leave, &[Rust, Go, Cli]),
        ("register --lease twice", Writes::OtherLease, &[Rust, Cli]),
        ("batch of joins, leaves", Writes::Batch, &[Rust, Go, Cli]),
        ("revoke, create", Writes::Revoke, &[Rust, Cli]),
        ("create, revoke", Writes::Create, &[Rust, Cli]),
    ] {
        // In `ap`, the last two faults would be no different from the first one, or from none.
        for (mode, faults) in [(Cp, &late_writes::FAULTS[..]), (Ap, &late_writes::FAULTS[..4])] {
            let holds_in_go =
                matches!(writes, Writes::Metadata | Writes::SetMeta | Writes::Release);
            let columns =
                &if holds_in_go { with_go_in_cp(mode, columns) } else { columns.to_vec() };
            for &(name, fault) in faults {
                let script = move |run: &mut _| late_writes::later_write_stays(run, writes, fault);
                let row = Row::new(Rewriter, &format!("{calls}; {name}"), columns, script);
                rows.push(row.in_mode(mode).on(late_writes::schedule(columns)));
            }
        }
    }
    driver::run(rows);
}
