//! One table of scenarios, which every client has to pass alike.
//!
//! - this file: the rows, in six sections
//! - [`driver`]: runs the cells, and prints their times side by side
//! - [`programs`], [`program`]: the columns, which are one small program for each language
//! - [`run`]: a cluster with its programs, and the faults of its servers
//! - [`work`]: the file in which the programs record their work, and the rules for that file
//! - [`elections`], [`recipes`], [`deploys`], [`outages`], [`silence`], [`groups`],
//!   [`late_writes`]: the scripts
//! - [`link`]: a proxy that holds back writes
//!
//! docs/internals/testing.md explains how to select rows and columns.

mod deploys;
mod driver;
mod elections;
mod groups;
mod late_writes;
mod link;
mod outages;
mod program;
pub mod programs;
mod recipes;
mod run;
mod silence;
mod work;

use quorate_client::Mode::{Ap, Cp};

use self::driver::Row;
use self::driver::Schedule::{Alone, LargeCluster, Mixed, SharedCluster};
use self::elections::HolderFault;
use self::late_writes::Writes;
use self::programs::Program::{self, Agent, Asyncio, Cli, Elixir, Python, Rust};
use self::programs::Role::{
    Crowd, Election, Lister, Member, Owner, Reader, Rewriter, Semaphore, Shards, Updater, Writer,
};
use self::recipes::WorkerFault;

const LANGUAGES: &[Program] = &[Rust, Python, Elixir];
const LANGUAGES_AND_CLI: &[Program] = &[Cli, Rust, Python, Elixir];
const LIBRARIES: &[Program] = &[Rust, Python, Asyncio, Elixir];
const LIBRARIES_AND_CLI: &[Program] = &[Rust, Python, Asyncio, Elixir, Cli];

#[test]
#[ignore = "long: five minutes of faults"]
fn holders_exclude_each_other_under_faults() {
    let mut rows = vec![
        Row::new(Election, "all faults", LANGUAGES_AND_CLI, elections::all_faults).on(Mixed),
        Row::new(Semaphore, "all faults", LANGUAGES_AND_CLI, recipes::shared_permits).on(Mixed),
        Row::new(Shards, "a fifth worker, all faults", LANGUAGES, recipes::shared_pool).on(Mixed),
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
        Row::new(Shards, "a crash loop", LIBRARIES, deploys::crash_loop),
        Row::new(
            Shards,
            "moves in a crash loop are detected",
            &[Python],
            deploys::hasty_crash_loop,
        )
        .failing_with("healthy workers have given up shards"),
        Row::new(Shards, "failing handlers", LIBRARIES, deploys::failing_handlers),
        Row::new(Shards, "hanging handlers", LIBRARIES, deploys::hanging_handlers),
        Row::new(Shards, "a new count", LIBRARIES, deploys::new_count),
        Row::new(Shards, "a rollback", LIBRARIES, deploys::rollback),
        Row::new(Shards, "a new count in another language", LANGUAGES, deploys::mixed_counts)
            .on(Mixed),
        Row::new(Semaphore, "a new limit", LIBRARIES_AND_CLI, deploys::new_limit),
    ]);
}

#[test]
#[ignore = "long: four minutes of outages"]
fn holders_work_again_after_outages() {
    let members = &[Rust, Python, Elixir, Cli, Agent];
    let mut rows = Vec::new();
    for (mode, role, columns) in [
        (Cp, Election, LIBRARIES_AND_CLI),
        (Ap, Election, LIBRARIES_AND_CLI),
        (Cp, Semaphore, LIBRARIES_AND_CLI),
        (Cp, Shards, LIBRARIES),
        (Cp, Member, members),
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
            for role in [Writer, Updater] {
                let row = Row::new(role, name, LIBRARIES, silence::writes_resume);
                rows.push(row.in_mode(mode).with_servers(servers).on(LargeCluster));
            }
        }

        let row = Row::new(Election, name, LIBRARIES_AND_CLI, silence::leaders_keep_their_names);
        rows.push(row.with_servers(servers).on(LargeCluster));
    }
    driver::run(rows);
}

#[test]
#[ignore = "long: eight minutes, mostly with large groups"]
fn clients_keep_up_with_their_groups() {
    let writers = &[Rust, Python, Elixir, Agent];
    let list = Row::new(Lister, "all servers restart", LANGUAGES_AND_CLI, groups::unsure_list);
    let mut rows = vec![list.in_mode(Ap).on(SharedCluster)];
    for mode in [Cp, Ap] {
        let small = [
            Row::new(Member, "new metadata, server dies", writers, groups::lost_metadata),
            Row::new(Member, "new metadata, server cut off", writers, groups::late_metadata),
        ];
        let large = [
            Row::new(Reader, "30,000 members, fast", LANGUAGES, groups::fast_reader),
            Row::new(Reader, "30,000 members, slow", LANGUAGES, groups::slow_reader),
            Row::new(Crowd, "5,000 members leave", LIBRARIES, groups::crowd_leaves),
        ];
        rows.extend(small.map(|row| row.in_mode(mode).on(SharedCluster)));
        rows.extend(large.map(|row| row.in_mode(mode).on(Alone)));
    }
    driver::run(rows);
}

#[test]
#[ignore = "long: ninety clusters with paused servers"]
fn a_late_attempt_never_undoes_a_later_write() {
    // Only Rust and the command line have the calls of the last five rows.
    let holders: &[Program] = &[Rust, Python, Asyncio, Elixir, Agent];
    let mut rows = Vec::new();
    for (calls, writes, columns) in [
        ("up, draining", Writes::Metadata, holders),
        ("set_meta twice", Writes::SetMeta, LIBRARIES),
        ("register, release", Writes::Release, holders),
        ("only service", Writes::OnlyService, &[Agent]),
        ("join, leave", Writes::Leave, &[Rust, Cli]),
        ("register --lease twice", Writes::OtherLease, &[Rust, Cli]),
        ("batch of joins, leaves", Writes::Batch, &[Rust, Cli]),
        ("revoke, create", Writes::Revoke, &[Rust, Cli]),
        ("create, revoke", Writes::Create, &[Rust, Cli]),
    ] {
        // In `ap`, the last two faults would be no different from the first one, or from none.
        for (mode, faults) in [(Cp, &late_writes::FAULTS[..]), (Ap, &late_writes::FAULTS[..4])] {
            for &(name, fault) in faults {
                let script = move |run: &mut _| late_writes::later_write_stays(run, writes, fault);
                let row = Row::new(Rewriter, &format!("{calls}; {name}"), columns, script);
                rows.push(row.in_mode(mode).on(late_writes::schedule(columns)));
            }
        }
    }
    driver::run(rows);
}
