//! Real nodes and real sled on disks that are small or full (protocol S4 and S5).

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::path::Path;
use std::process::Command;
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use quorate_server::internals::env::{Disk, SystemDisk};
use serde_json::{Value, json};
use test_support::nodes::{HttpResponse, Nodes, free_port, http, quorate_path};
use test_support::until;

use super::mounts::{enter_own_mounts, run};

const MIB: u64 = 1 << 20;
/// The smallest disk that the documentation supports.
const DISK_MIB: u64 = 100;
const OWNER: &str = r#"{"owner":"o"}"#;

/// Nodes that each have a separate file system for their data directory.
struct NodesOnDisks(Nodes);

impl NodesOnDisks {
    fn start(program: &Path, count: usize, disk_mib: u64) -> Self {
        let mut nodes = Nodes::unstarted(
            "127.0.0.1",
            (0..count).map(|_| (free_port(), free_port())).collect(),
            &[],
        );
        nodes.program = program.to_owned();
        for at in 0..count {
            fs::create_dir(nodes.data(at)).unwrap();
            let size = format!("size={disk_mib}M");
            run(Command::new("mount")
                .args(["-t", "tmpfs", "-o", &size, "none"])
                .arg(nodes.data(at)));
            nodes.restart(at);
        }
        (0..count).for_each(|at| nodes.wait_ready(at));
        Self(nodes)
    }
}

impl Drop for NodesOnDisks {
    fn drop(&mut self) {
        for at in 0..self.0.ports.len() {
            let _ = Command::new("umount").arg("--lazy").arg(self.0.data(at)).status();
        }
    }
}

fn call(nodes: &Nodes, at: usize, method: &str, path: &str, body: &str) -> HttpResponse {
    http(nodes.http_port(at), method, path, body)
        .unwrap_or_else(|error| panic!("{error}:\n{}", nodes.log(at)))
}

fn status(nodes: &Nodes, at: usize) -> Value {
    call(nodes, at, "GET", "/v1/cluster", "").json()
}

/// Takes all free space on a node's disk, as a flood of logs does.
fn fill(nodes: &Nodes, at: usize) {
    let mut filler =
        File::options().create(true).append(true).open(nodes.data(at).join("filler")).unwrap();
    let error =
        std::iter::repeat_with(|| filler.write_all(&[7; 1 << 16])).find_map(Result::err).unwrap();
    assert_eq!(error.kind(), ErrorKind::StorageFull);
}

fn make_room(nodes: &Nodes, at: usize) {
    fs::remove_file(nodes.data(at).join("filler")).unwrap();
}

/// The shape of a table: it consists of batches of names.
#[derive(Clone, Copy, Debug)]
struct TableShape {
    batches: usize,
    batch_len: usize,
    meta_len: usize,
}

impl TableShape {
    /// Registers or overwrites the names of one batch.
    fn write(&self, nodes: &Nodes, round: usize, timeout_ms: u64) -> HttpResponse {
        let meta = json!({"x": format!("{round:0len$}", len = self.meta_len)});
        let command = |name| json!({"register": {"name": name, "owner": "o", "meta": meta}});
        self.send(nodes, round % self.batches, timeout_ms, command)
    }

    fn delete(&self, nodes: &Nodes, batch: usize) -> HttpResponse {
        self.send(nodes, batch, 9_000, |name| json!({"unregister": {"name": name}}))
    }

    fn send(
        &self,
        nodes: &Nodes,
        batch: usize,
        timeout_ms: u64,
        command: impl Fn(String) -> Value,
    ) -> HttpResponse {
        let commands =
            Vec::from_iter((0..self.batch_len).map(|at| command(format!("name/{batch}/{at}"))));
        let path = format!("/v1/cp/batch?timeout_ms={timeout_ms}");
        call(
            nodes,
            batch % nodes.ports.len(),
            "POST",
            &path,
            &json!({"commands": commands}).to_string(),
        )
    }
}

/// Checks that the program's replacement for `pwrite64` takes effect, which depends on how the
/// program is linked, and that a full disk stops neither the process nor `ap`.
pub fn assert_survives_a_full_disk(program: &Path) {
    if !enter_own_mounts() {
        return;
    }
    // A node measures its disk once a second. Only a batch that comes before that reaches sled, and
    // a batch this long does not fit into the journal twice. Each attempt needs a new node, because
    // five such batches fill the table of this disk, after which every batch is rejected.
    let table = TableShape { batches: 2, batch_len: 50, meta_len: 16_000 };
    let mut attempt = None;
    until("a write waits for room", || {
        let nodes = &attempt.insert(NodesOnDisks::start(program, 1, DISK_MIB)).0;
        assert_eq!(call(nodes, 0, "PUT", "/v1/cp/names/before", OWNER).status, 201);
        // The attempt begins just after a measurement, so that it has the whole second.
        let free_bytes = || status(nodes, 0)["disk"]["free_bytes"].as_u64().unwrap();
        fs::write(nodes.data(0).join("filler"), vec![7; 5 * MIB as usize]).unwrap();
        until("the disk is measured", || free_bytes() <= (DISK_MIB - 5) * MIB);
        fill(nodes, 0);
        (0..table.batches).any(|round| table.write(nodes, round, 500).status == 504)
    });
    let nodes = &mut attempt.as_mut().unwrap().0;
    until("it says why", || nodes.log(0).contains("is full: cp has stopped on this server"));
    until("writes are rejected", || {
        call(nodes, 0, "DELETE", "/v1/cp/names/none?timeout_ms=200", "").status == 507
    });
    assert_eq!(call(nodes, 0, "PUT", "/v1/ap/names/a", OWNER).status, 201);
    make_room(nodes, 0);
    until("cp has resumed", || call(nodes, 0, "PUT", "/v1/cp/names/after", OWNER).status < 300);
    let names = status(nodes, 0)["cp"]["names"].clone();

    nodes.kill(0);
    fill(nodes, 0);
    nodes.restart(0);
    until("ap has started", || {
        http(nodes.http_port(0), "PUT", "/v1/ap/names/a", OWNER)
            .is_ok_and(|response| response.status == 201)
    });
    assert!(call(nodes, 0, "GET", "/readyz", "").body.contains("disk is full"));
    make_room(nodes, 0);
    nodes.wait_ready(0);
    assert_eq!(status(nodes, 0)["cp"]["names"], names);
}

#[test]
fn s5_a_full_disk_stops_only_cp_and_only_until_there_is_room() {
    assert_survives_a_full_disk(Path::new(quorate_path()));
}

/// The largest file sizes and the least free space observed, in bytes.
#[derive(Clone, Copy, Debug)]
struct Extremes {
    log_file: u64,
    snapshot_file: u64,
    free: u64,
}

/// Overwrites a table repeatedly at full speed. Returns the extremes across all nodes, and whether
/// any write was rejected for lack of space.
fn overwrite(nodes: &Nodes, table: TableShape, time: Duration) -> (Extremes, bool) {
    const WRITERS: usize = 4;
    let until = Instant::now() + time;
    let mut extremes = Extremes { log_file: 0, snapshot_file: 0, free: u64::MAX };
    let write = |first: usize| {
        let rounds = (first..).step_by(WRITERS).take_while(|_| Instant::now() < until);
        let statuses = Vec::from_iter(rounds.map(|round| table.write(nodes, round, 9_000).status));
        assert!(
            statuses.iter().all(|status| matches!(status, 200 | 507)),
            "{statuses:?}\n{}",
            nodes.log(0)
        );
        statuses.contains(&507)
    };
    scope(|threads| {
        let writers = Vec::from_iter((0..WRITERS).map(|first| threads.spawn(move || write(first))));
        while !writers.iter().all(|writer| writer.is_finished()) {
            for data in (0..nodes.ports.len()).map(|at| nodes.data(at)) {
                let len = |file| SystemDisk.len(&data.join(file)).unwrap();
                extremes.log_file = extremes.log_file.max(len("raft/db"));
                extremes.snapshot_file = extremes.snapshot_file.max(len("snap/db"));
                extremes.free = extremes.free.min(SystemDisk.space(&data).free);
            }
            sleep(Duration::from_millis(5));
        }
        (
            extremes,
            writers
                .into_iter()
                .map(|writer| writer.join().unwrap())
                .fold(false, |any, one| any | one),
        )
    })
}

/// The disk budget and the simulation's model of sled both rely on these bounds.
#[test]
#[ignore = "long: gigabytes of writes"]
fn s4_writes_at_full_speed_never_fill_a_small_disk_and_sled_keeps_within_its_bounds() {
    if !enter_own_mounts() {
        return;
    }
    let long = |batches| TableShape { batches, batch_len: 100, meta_len: 4_000 };
    let short = TableShape { batches: 200, batch_len: 1_000, meta_len: 20 };
    for (count, disk_mib, table, fits) in [
        (3, DISK_MIB, long(30), false),
        (1, DISK_MIB, long(3), true),
        (1, DISK_MIB, short, false),
        (1, 3 * DISK_MIB, long(120), false),
    ] {
        let nodes = &NodesOnDisks::start(Path::new(quorate_path()), count, disk_mib).0;
        let (extremes, was_rejected) = overwrite(nodes, table, Duration::from_secs(30));
        let found = status(nodes, 0);
        let snapshot = found["cp"]["snapshot_bytes"].as_u64().unwrap();
        let in_memory = found["memory"]["cp_table"]["used_bytes"].as_u64().unwrap();
        println!(
            "{count} on {disk_mib} MiB, {table:?}: table {in_memory}, snapshot {snapshot}, \
             {extremes:?}"
        );
        assert_eq!(was_rejected, !fits);
        assert!(snapshot <= in_memory);
        assert!(extremes.free >= 8 * MIB);
        assert!(extremes.log_file <= disk_mib * MIB / 3);
        assert!(extremes.snapshot_file <= 2 * snapshot * 3 + 16 * MIB);

        (0..table.batches).for_each(|batch| assert_eq!(table.delete(nodes, batch).status, 200));
        assert_eq!(table.write(nodes, 0, 9_000).status, 200);
    }
}
