//! Checks an assumption that the log and the simulation make about sled: after a crash, it contains
//! a prefix of its changes, and that prefix includes the last commit.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use quorate_server::internals::env::SystemDisk;
use quorate_server::internals::raft::{Fdatasync, SledDatabase};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use test_support::temporary;

use super::disk_model::{DiskModel, Survival};
use super::recorder::{Event, Recorder};
use super::seeds;

const TEST: &str = "power::sled_order::sled_keeps_a_prefix_of_its_changes_in_every_crash_state";
/// If this variable is set, the test acts as the writer, with its database in the given directory.
const WRITE_TO: &str = "QUORATE_WRITE_TO";
/// The changes write about 24 MB into 2 MB of rows, so that sled reuses its segments.
const CHANGES: u64 = 6_000;
const KEYS: u64 = 500;
const VALUE_LEN: usize = 4_000;
const COMMIT_EVERY: u64 = 700;
const CRASH_STATES: usize = 200;

type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

/// Returns the change with this number. Most set a key, and some remove one, but never two in a
/// row. Each value begins with the number of its change.
fn change(number: u64) -> (Vec<u8>, Option<Vec<u8>>) {
    let key = (number * 7_919 % KEYS).to_be_bytes().to_vec();
    (key, (number % 7 != 3).then(|| number.to_be_bytes().repeat(VALUE_LEN / 8)))
}

/// Returns the rows after all changes up to this one.
fn rows_after(last: u64) -> Rows {
    let latest = BTreeMap::from_iter((1..=last).map(change));
    latest.into_iter().filter_map(|(key, value)| Some((key, value?))).collect()
}

fn open(path: &Path) -> SledDatabase {
    SledDatabase::open(&SystemDisk, path, Box::new(Fdatasync)).unwrap()
}

/// Makes all changes, and prints the number of each one that it has committed.
fn write(path: &Path) {
    let mut database = open(path);
    for number in 1..=CHANGES {
        match change(number) {
            (key, Some(value)) => database.insert(&key, value).unwrap(),
            (key, None) => database.remove(&key).unwrap(),
        }
        if number.is_multiple_of(COMMIT_EVERY) {
            database.commit().unwrap();
            println!("\ncommitted {number}");
        }
    }
}

fn record() -> Vec<Event> {
    let directory = temporary();
    let recorder = Recorder::new();
    let data = directory.path().join("1");
    let mut command = Command::new(std::env::current_exe().unwrap());
    command
        .args([TEST, "--exact", "--ignored", "--nocapture"])
        .env(WRITE_TO, &data)
        .stdout(Stdio::piped());
    let mut writer = recorder.start_program(command, &data);
    for line in BufReader::new(writer.stdout.take().unwrap()).lines() {
        if let Some(number) = line.unwrap().strip_prefix("committed ") {
            recorder.note_acknowledged(number.parse().unwrap());
        }
    }
    assert!(writer.wait().unwrap().success());
    recorder.take_events()
}

/// Returns the number of the last change in a database. Panics unless the database has exactly the
/// changes up to that one.
fn read_prefix(path: &Path) -> u64 {
    let found: Rows = open(path).scan(&[]).map(Result::unwrap).collect();
    let last = found
        .values()
        .map(|value| u64::from_be_bytes(*value.first_chunk().unwrap()))
        .max()
        .unwrap_or(0);
    // A removal leaves no number behind.
    let prefix = [last, last + 1].into_iter().find(|last| found == rows_after(*last));
    prefix.unwrap_or_else(|| {
        panic!("the database has change {last}, but not exactly the changes before it")
    })
}

#[test]
#[ignore = "long: 200 recoveries of sled"]
fn sled_keeps_a_prefix_of_its_changes_in_every_crash_state() {
    if let Some(path) = std::env::var_os(WRITE_TO) {
        return write(Path::new(&path));
    }
    let events = record();
    let mut random = Xoshiro256PlusPlus::seed_from_u64(seeds().next().unwrap());
    let is_sync = |event: &Event| matches!(event, Event::Sync { .. });
    let states_per_sync =
        CRASH_STATES.div_ceil(events.iter().filter(|event| is_sync(event)).count());
    let mut disk = DiskModel::default();
    let mut committed = 0;
    let directory = temporary();
    let mut states = 0;
    let mut beyond_commit = 0;
    for event in &events {
        let crashes = if is_sync(event) { states_per_sync } else { 0 };
        for _ in 0..crashes {
            let root = directory.path().join(states.to_string());
            let survival = Survival::draw(&mut random);
            fs::create_dir(&root).unwrap();
            disk.write_crash_state(&root, survival, random.random());
            let last = read_prefix(&root.join("1"));
            assert!(
                last >= committed,
                "change {committed} was committed, and {survival:?} has left {last}"
            );
            fs::remove_dir_all(&root).unwrap();
            states += 1;
            beyond_commit += usize::from(!last.is_multiple_of(COMMIT_EVERY));
        }
        match event {
            Event::Acknowledged(number) => committed = *number,
            _ => disk.apply(event),
        }
    }
    println!("{states} crash states of sled alone, {beyond_commit} of them between two commits");
    assert!(committed > 0 && beyond_commit > CRASH_STATES / 4);
}
