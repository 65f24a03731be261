//! Backs up a running cluster and restores a new cluster from the file, with real processes.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use test_support::nodes::{Nodes, free_port, http, listing, quorate, quorate_path, stderr};
use test_support::stream::Stream;
use test_support::{skipped, temporary};

/// A backup in the format of 0.6.0, which every later release has to restore.
const GOLDEN_BACKUP: &str = "tests/data/golden/cp/snapshot-6.backup";

fn restore(file: &Path, data: &Path, more: &[&str]) -> Output {
    let file = file.to_str().unwrap();
    let data = data.to_str().unwrap();
    quorate(&[&["restore", file, "--data", data, "--name", "node-1", "--wait=0s"], more].concat())
}

fn take(nodes: &Nodes, at: usize, file: &Path) {
    let endpoint = format!("http://127.0.0.1:{}", nodes.http_port(at));
    let done = quorate(&["backup", file.to_str().unwrap(), "--endpoints", &endpoint]);
    assert_eq!(done.status.code(), Some(0), "{}", stderr(&done));
}

/// Returns the entries, without the table's revision.
fn names(port: u16) -> serde_json::Value {
    let response = http(port, "GET", "/v1/cp/names", "").unwrap();
    assert_eq!(response.status, 200, "{response:?}");
    response.json()["names"].clone()
}

fn token(port: u16, name: &str, owner: &str) -> u64 {
    let body = format!("{{\"owner\":\"{owner}\"}}");
    let response = http(port, "PUT", &format!("/v1/cp/names/{name}"), &body).unwrap();
    assert_eq!(response.status, 201, "{response:?}");
    response.json()["token"].as_str().unwrap().parse().unwrap()
}

#[test]
fn a_restored_cluster_has_the_backups_content_and_fencing_tokens_never_decrease() {
    let mut nodes = Nodes::start(3, &[]);
    let last =
        (0..20).map(|at| token(nodes.http_port(at % 3), &format!("n{at}"), "a")).max().unwrap();
    let dir = temporary();
    let file = dir.path().join("backup");
    // Any node can serve a backup, which includes all writes from before the request.
    take(&nodes, 2, &file);
    let before = names(nodes.http_port(0));
    let after_backup = token(nodes.http_port(0), "later", "b");
    assert!(after_backup > last);
    let old = http(nodes.http_port(0), "GET", "/v1/cluster", "").unwrap().json()["cluster"].clone();
    let old_port = nodes.http_port(1);

    // The new node takes the port of a node of the old cluster, whose peers keep dialling it.
    nodes.kill(0);
    let mut anew = Nodes::unstarted("127.0.0.1", vec![(free_port(), nodes.ports[0].1)], &[]);
    let peer = format!("127.0.0.1:{}", nodes.ports[0].1);
    let done = restore(&file, &anew.data(0), &["--peer", &peer]);
    assert_eq!(done.status.code(), Some(0), "{}", stderr(&done));
    // Without the id that the restore prints, those dials would suspend it (protocol T11).
    let printed = String::from_utf8(done.stdout).unwrap();
    let id = printed.split_whitespace().skip_while(|word| *word != "--cluster-id").nth(1);
    anew.extra.push(format!("--cluster-id={}", id.unwrap()));
    anew.restart(0);
    anew.wait_ready(0);
    let port = anew.http_port(0);
    assert_eq!(names(port), before, "all fencing tokens and metadata should match");
    assert_ne!(http(port, "GET", "/v1/cluster", "").unwrap().json()["cluster"], old);
    assert!(token(port, "fresh", "c") > after_backup + 1_000);
    assert!(token(port, "fresher", "c") > after_backup);

    // The two clusters reject each other on the links of both modes.
    let begun = Instant::now();
    let rejected = |port: u16, id: u64| {
        let status = http(port, "GET", "/v1/cluster", "").unwrap().json();
        let node =
            status["nodes"].as_array().unwrap().iter().find(|node| node["id"] == id).cloned();
        node.and_then(|node| node["refused"].as_str().map(str::to_owned)).unwrap_or_default()
    };
    while !rejected(old_port, 1).contains("different clusters") {
        assert!(begun.elapsed() < Duration::from_secs(20), "the old cluster speaks to the new one");
        sleep(Duration::from_millis(50));
    }
    let state = |port: u16, id: u64| {
        let status = http(port, "GET", "/v1/cluster", "").unwrap().json();
        let node =
            status["nodes"].as_array().unwrap().iter().find(|node| node["id"] == id).cloned();
        node.map(|node| node["state"].as_str().unwrap().to_owned())
    };
    until_down(|| state(old_port, 1));
    assert_eq!(state(port, 2), None);

    // It is a normal cluster: it restarts, and other nodes join it.
    anew.kill(0);
    anew.restart(0);
    anew.wait_ready(0);
    let joined = anew.join(0, &[]);
    anew.wait_ready(joined);
    assert_eq!(names(anew.http_port(joined)).as_array().unwrap().len(), 22);
}

#[test]
fn c11_a_restore_from_a_directory_waits_for_a_lock_that_was_released_before_the_backup() {
    let mut nodes = Nodes::start(1, &[]);
    let endpoints = format!("--endpoints=127.0.0.1:{}", nodes.http_port(0));
    assert!(quorate(&["lock", "job", "--ttl", "3m", &endpoints, "--", "true"]).status.success());

    let dir = temporary();
    take(&nodes, 0, dir.path());
    let backups = listing(dir.path());
    assert!(backups.len() == 1 && backups[0].0.extension().unwrap() == "backup", "{backups:?}");

    // An outage costs no backup.
    nodes.kill(0);
    let path = dir.path().to_str().unwrap();
    assert!(!quorate(&["backup", path, &endpoints]).status.success());
    assert_eq!(listing(dir.path()), backups);

    let mut command = Command::new(quorate_path());
    command.args(["restore", path, "--data"]).arg(nodes.data(1)).stdout(Stdio::piped());
    let mut restoring = command.spawn().unwrap();
    let mut lines = BufReader::new(restoring.stdout.take().unwrap()).lines().map(Result::unwrap);
    let waiting = lines.find(|line| line.starts_with("waiting")).unwrap();
    restoring.kill().unwrap();
    restoring.wait().unwrap();
    assert!(waiting.starts_with("waiting 180 s"), "{waiting}");
}

/// Waits until the old cluster sees the node as down, although another node has its address.
fn until_down(state: impl Fn() -> Option<String>) {
    let begun = Instant::now();
    while state().as_deref() != Some("down") {
        assert!(begun.elapsed() < Duration::from_secs(20), "{:?}", state());
        sleep(Duration::from_millis(50));
    }
}

#[test]
fn restore_rejects_a_damaged_backup_or_a_used_directory_and_leaves_no_files() {
    let nodes = Nodes::start(1, &[]);
    token(nodes.http_port(0), "n", "a");
    let dir = temporary();
    let file = dir.path().join("backup");
    take(&nodes, 0, &file);
    let whole = std::fs::read(&file).unwrap();
    let data = dir.path().join("new");
    let rejected = |what: &str, bytes: &[u8], wanted: &str| {
        std::fs::write(&file, bytes).unwrap();
        let done = restore(&file, &data, &[]);
        assert_eq!(done.status.code(), Some(3), "{what}: {}", stderr(&done));
        assert!(
            stderr(&done).contains(wanted) && stderr(&done).lines().count() == 1,
            "{what}: {}",
            stderr(&done)
        );
        assert!(!data.exists(), "{what}: something was left");
        let verified = quorate(&["backup", "--verify", file.to_str().unwrap()]);
        assert_eq!((verified.status.code(), stderr(&verified)), (Some(1), stderr(&done)), "{what}");
    };
    rejected("cut short", &whole[..whole.len() - 1], "is damaged (it is truncated)");
    let mut flipped = whole.clone();
    *flipped.last_mut().unwrap() ^= 1;
    rejected("one bit", &flipped, "is damaged (it does not match its checksum)");
    rejected("longer", &[&whole[..], b"x"].concat(), "is damaged (it has extra bytes at the end)");
    rejected(
        "something else",
        b"#!/bin/sh",
        "is not a backup: pass a file that `quorate backup` wrote",
    );
    rejected("nothing", b"", "is not a backup");
    std::fs::write(&file, &whole).unwrap();
    // A running node's directory, or anything else that is not empty.
    for taken in [nodes.data(0), dir.path().to_owned()] {
        let before = test_support::nodes::listing(&taken).len();
        let done = restore(&file, &taken, &[]);
        assert_eq!(done.status.code(), Some(3), "{}", stderr(&done));
        assert!(
            stderr(&done).contains("is not empty: restore into an empty directory"),
            "{}",
            stderr(&done)
        );
        assert_eq!(test_support::nodes::listing(&taken).len(), before);
    }
}

#[test]
fn a_backup_is_verified_without_a_server_and_stays_unchanged() {
    let dir = temporary();
    let file = dir.path().join("backup");
    let verify = || {
        quorate(&[
            "backup",
            "--verify",
            file.to_str().unwrap(),
            "--endpoints",
            "https://127.0.0.1:1",
        ])
    };
    assert_eq!(verify().status.code(), Some(3), "the file is missing");

    let golden = test_kit::root().join(GOLDEN_BACKUP);
    std::fs::copy(&golden, &file).unwrap();
    let verified = verify();
    let printed = String::from_utf8_lossy(&verified.stdout);
    assert_eq!(verified.status.code(), Some(0), "{}", stderr(&verified));
    assert!(
        printed.contains("is a valid backup") && printed.contains("names: 4, members: 2"),
        "{printed}"
    );
    assert_eq!(std::fs::read(&file).unwrap(), std::fs::read(golden).unwrap());
    assert_eq!(test_support::nodes::listing(dir.path()).len(), 1);
}

#[test]
fn no_server_can_start_until_the_restore_has_waited_for_the_longest_leased_name() {
    let nodes = Nodes::start(1, &[]);
    let create = |method: &str, path: &str, body: &str| {
        let response = http(nodes.http_port(0), method, &format!("/v1/cp/{path}"), body).unwrap();
        assert_eq!(response.status, 201, "{response:?}");
    };
    let dir = temporary();
    let file = dir.path().join("backup");
    let data = dir.path().join("data");
    let assert_waits = |expected: &[&str]| {
        take(&nodes, 0, &file);
        let mut command = Command::new(quorate_path());
        command.arg("restore").arg(&file).arg("--data").arg(&data).stdout(Stdio::piped());
        let mut restore = command.spawn().unwrap();
        let mut lines = BufReader::new(restore.stdout.take().unwrap()).lines();
        for text in expected {
            assert!(lines.any(|line| line.unwrap().contains(text)), "{text}");
        }
        restore.kill().unwrap();
        restore.wait().unwrap();

        let serve = quorate(&["serve", "--data", data.to_str().unwrap()]);
        assert!(stderr(&serve).contains("`quorate restore` again"), "{}", stderr(&serve));
    };

    create("POST", "leases", r#"{"lease":"daily","ttl_ms":86400000}"#);
    create("PUT", "groups/web/members/a", r#"{"lease":"daily"}"#);
    assert_waits(&["waiting 60 s"]);

    create("POST", "leases", r#"{"lease":"long","ttl_ms":70000}"#);
    create("PUT", "names/report", r#"{"owner":"host-7","lease":"long"}"#);
    assert_waits(&["waiting 70 s", "  lease long: ttl 70 s, name report owned by host-7"]);
}

#[test]
fn c11_an_empty_cluster_neither_repeats_fencing_tokens_nor_replaces_the_backup_of_a_lost_one() {
    let dir = temporary();
    let file = dir.path().join("nightly.backup");
    let lost = Nodes::start(1, &[]);
    let last = ["a", "b"].map(|name| token(lost.http_port(0), name, "o"))[1];
    take(&lost, 0, &file);
    take(&lost, 0, &file);
    let good = std::fs::read(&file).unwrap();
    let cluster = super::cluster_id::cluster_id(&lost);
    drop(lost);

    let empty = Nodes::start(3, &[]);
    let next = token(empty.http_port(1), "a", "o");
    assert!(last < next && next < 1 << 53, "{last}, then {next}");

    http(empty.http_port(0), "PUT", "/v1/ap/names/a", r#"{"owner":"o"}"#).unwrap();
    let endpoint = format!("http://127.0.0.1:{}", empty.http_port(0));
    let notes = stderr(&quorate(&["backup", file.to_str().unwrap(), "--endpoints", &endpoint]));
    let kept = format!("nightly.backup.{cluster}-{last}");
    assert!(notes.contains(&kept) && notes.contains("ap is not stored"), "{notes}");
    assert_eq!(std::fs::read(dir.path().join(kept)).unwrap(), good);
    assert_eq!(test_support::nodes::listing(dir.path()).len(), 2);
}

#[tokio::test]
async fn c11_a_watch_from_before_the_first_write_gets_that_write() {
    let nodes = Nodes::start(1, &[]);
    let address = SocketAddr::from(([127, 0, 0, 1], nodes.http_port(0)));
    let open = Stream::open(address, "/v1/cp/watch?name=a", &[]).await;
    let first = token(nodes.http_port(0), "a", "o");
    let resumed = Stream::open(address, "/v1/cp/watch?name=a&after=0", &[]).await;

    for mut stream in [open, resumed] {
        let mut event = stream.next().await.unwrap();
        while event.event == "progress" {
            event = stream.next().await.unwrap();
        }
        assert_eq!(event.event, "change");
        assert!(event.data.to_string().contains(&first.to_string()));
    }
}

#[test]
fn c11_fencing_tokens_increase_across_restores_of_one_backup_and_of_a_restored_cluster() {
    let dir = temporary();
    let first = dir.path().join("first");
    let later = dir.path().join("later");
    let original = Nodes::start(1, &[]);
    let mut last = token(original.http_port(0), "n", "a");
    take(&original, 0, &first);
    let future = 5_000_000_000_000_000_u64.to_string();
    let restores =
        [(&first, &[][..]), (&first, &[]), (&later, &[]), (&first, &["--revision-above", &future])];
    for (round, (file, flags)) in restores.into_iter().enumerate() {
        let mut nodes = Nodes::unstarted("127.0.0.1", vec![(free_port(), free_port())], &[]);
        let done = restore(file, &nodes.data(0), flags);
        assert_eq!(done.status.code(), Some(0), "{}", stderr(&done));
        nodes.restart(0);
        nodes.wait_ready(0);
        let next = token(nodes.http_port(0), &format!("n{round}"), "a");
        assert!(last < next && next < 1 << 53, "{last}, then {next}");
        last = next;
        take(&nodes, 0, &later);
    }
    // The clock is behind the last backup.
    let data = dir.path().join("data");
    for flags in [&[][..], &["--revision-above", &future]] {
        let done = restore(&later, &data, flags);
        assert!(
            stderr(&done).contains("or pass --revision-above") && !data.exists(),
            "{}",
            stderr(&done)
        );
    }
    assert!(restore(&later, &data, &["--revision-above", &last.to_string()]).status.success());
}

#[test]
fn data_and_backups_are_private_and_a_new_volume_counts_as_empty() {
    let nodes = Nodes::start(1, &[]);
    let dir = temporary();
    let file = dir.path().join("backup");
    let volume = dir.path().join("volume");
    take(&nodes, 0, &file);
    std::fs::create_dir_all(volume.join("lost+found")).unwrap();
    let done = restore(&file, &volume, &[]);
    assert_eq!(done.status.code(), Some(0), "{}", stderr(&done));
    let mode = |path: &Path| std::fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!(
        [mode(&file), mode(&nodes.data(0)), mode(&volume.join("raft"))],
        [0o600, 0o700, 0o700]
    );
    for (file, _) in
        [test_support::nodes::listing(&nodes.data(0)), test_support::nodes::listing(&volume)]
            .concat()
    {
        assert_eq!(mode(&file), 0o600, "{}", file.display());
    }
}

#[test]
fn a_backup_skips_an_unreachable_server_without_waiting() {
    let begun = Instant::now();
    let done = quorate(&["backup", "--endpoints", "http://127.0.0.1:1"]);
    assert_eq!((done.status.code(), done.stdout.len()), (Some(3), 0), "{}", stderr(&done));
    // Half of the 30 s timeout.
    assert!(begun.elapsed() < Duration::from_secs(15), "{:?}", begun.elapsed());
    let nodes = Nodes::start(1, &[]);
    let urls = format!("http://127.0.0.1:1,http://127.0.0.1:{}", nodes.http_port(0));
    let done = quorate(&["backup", "--endpoints", &urls]);
    assert_eq!(done.status.code(), Some(0), "{}", stderr(&done));
    assert!(done.stdout.starts_with(b"QRTBKUP1"));
}

/// Starts a server that sends these bytes as its backup and hangs up.
fn serving(response: Vec<u8>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let mut request = [0; 4_096];
            let _ = stream.read(&mut request);
            let lives = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n";
            let _ = stream.write_all(if request.starts_with(b"GET /livez") {
                lives
            } else {
                &response
            });
        }
    });
    url
}

#[test]
fn a_truncated_backup_is_detected_and_leaves_no_file() {
    let nodes = Nodes::start(1, &[]);
    token(nodes.http_port(0), "n", "a");
    let dir = temporary();
    let file = dir.path().join("backup");
    let older = dir.path().join("older");
    take(&nodes, 0, &file);
    let whole = std::fs::read(&file).unwrap();
    std::fs::remove_file(&file).unwrap();
    std::fs::write(&older, "what was there before").unwrap();
    let head =
        |len: usize| format!("HTTP/1.1 200 OK\r\nContent-Length: {len}\r\n\r\n").into_bytes();
    // A proxy may omit the length, or report the length of the truncated body that it got.
    let unsized_head = b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n".to_vec();
    let half = &whole[..whole.len() / 2];
    let mut flipped = whole.clone();
    *flipped.last_mut().unwrap() ^= 1;
    for (what, response, wanted) in [
        ("broken off", [head(whole.len()), half.to_vec()].concat(), "no backup: connection lost"),
        ("cut by a proxy", [head(half.len()), half.to_vec()].concat(), "it is truncated"),
        ("cut without a length", [&unsized_head[..], half].concat(), "it is truncated"),
        ("longer", [&unsized_head[..], &whole, b"x"].concat(), "it has extra bytes at the end"),
        ("one bit", [&unsized_head[..], &flipped].concat(), "it does not match its checksum"),
        ("a page", [&unsized_head[..], b"<html>"].concat(), "it is not a backup"),
        ("nothing", unsized_head.clone(), "it is not a backup"),
    ] {
        let url = serving(response);
        for file in [&file, &older] {
            let done = quorate(&["backup", file.to_str().unwrap(), "--endpoints", &url]);
            assert_eq!(done.status.code(), Some(3), "{what}: {}", stderr(&done));
            assert!(
                stderr(&done).contains(wanted) && stderr(&done).lines().count() == 1,
                "{what}: {}",
                stderr(&done)
            );
        }
        let left = test_support::nodes::listing(dir.path());
        assert_eq!(left, [(older.clone(), 21)], "{what}: something was left, or lost");
        let done = quorate(&["backup", "--endpoints", &url]);
        assert_eq!(done.status.code(), Some(3), "{what}, to standard output");
    }
    let url = serving([&unsized_head[..], &whole].concat());
    let done = quorate(&["backup", file.to_str().unwrap(), "--endpoints", &url]);
    assert_eq!(done.status.code(), Some(0), "{}", stderr(&done));
    assert_eq!(std::fs::read(&file).unwrap(), whole);

    let missing = format!("{}/missing/", dir.path().display());
    let done = quorate(&["backup", &missing, "--endpoints", &url]);
    assert!(stderr(&done).contains("no such directory: create it"), "{}", stderr(&done));
}

#[test]
fn a_backup_may_be_larger_than_the_memory_of_its_sender_and_receiver() {
    if !cfg!(target_os = "linux") {
        return skipped("only Linux enforces the memory limit");
    }
    let nodes = Nodes::start(1, &[]);
    let meta = format!("{{\"x\":\"{}\"}}", "x".repeat(16_000));
    let batches = 80;
    let each = 60;
    for batch in 0..batches {
        let command = |at| {
            format!(
                "{{\"register\":{{\"name\":\"n{batch}-{at}\",\"owner\":\"a\",\"meta\":{meta}}}}}"
            )
        };
        let commands = (0..each).map(command).collect::<Vec<_>>().join(",");
        let body = format!("{{\"commands\":[{commands}]}}");
        let response =
            http(nodes.http_port(0), "POST", "/v1/cp/batch?timeout_ms=30000", &body).unwrap();
        assert_eq!(response.status, 200, "{response:?}");
    }
    let resident = || {
        let status = std::fs::read_to_string(format!("/proc/{}/status", nodes.pid(0))).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
        line.trim().trim_end_matches(" kB").parse::<u64>().unwrap()
    };
    // Requests a backup, and reads only the status line.
    let unread = || {
        let mut stream = TcpStream::connect(("127.0.0.1", nodes.http_port(0))).unwrap();
        stream
            .write_all(
                b"GET /v1/cluster/backup?timeout_ms=30000 HTTP/1.1\r\nHost: localhost\r\n\r\n",
            )
            .unwrap();
        let mut line = [0; 12];
        stream.read_exact(&mut line).unwrap();
        (line.ends_with(b"200"), stream)
    };
    // After this much data the node writes a snapshot, which needs memory too. Take it now, so
    // that it does not disturb the measurement.
    let snapshot =
        http(nodes.http_port(0), "POST", "/v1/cluster/snapshot?timeout_ms=30000", "").unwrap();
    assert_eq!(snapshot.status, 200, "{snapshot:?}");
    let before = resident();
    let held = [(); 3].map(|()| unread());
    assert!(held.iter().all(|(given, _)| *given));
    let more = resident().saturating_sub(before);
    assert!(more < 32 * 1_024, "{more} KiB more for three backups");
    let dir = temporary();
    let file = dir.path().join("backup");
    let endpoint = format!("http://127.0.0.1:{}", nodes.http_port(0));
    // The memory limit of the whole program, in KiB.
    let limited = |kib: u64| {
        let command = format!("ulimit -d {kib}; exec \"$0\" \"$@\"");
        let args = ["backup", file.to_str().unwrap(), "--endpoints", &endpoint];
        Command::new("sh").args(["-c", &command, quorate_path()]).args(args).output().unwrap()
    };
    let done = limited(48 * 1_024);
    assert_eq!(done.status.code(), Some(0), "{}", stderr(&done));
    let len = std::fs::metadata(&file).unwrap().len();
    assert!(len > batches * each * 16_000 && len > 64 << 20, "{len} bytes");
    let (head, table) = quorate_server::internals::raft::backup::read(&file).unwrap();
    assert_eq!((head.revision, table.names_len()), (table.revision(), batches * each));
    // Each backup pins an old version of the table, so their number is limited.
    let mut more = Vec::new();
    assert!((0..3).any(|_| {
        more.push(unread());
        more.last().is_some_and(|(given, _)| !given)
    }));
}

#[test]
fn the_golden_backup_is_restored() {
    let mut nodes = Nodes::unstarted("127.0.0.1", vec![(free_port(), free_port())], &[]);
    let file = test_kit::root().join(GOLDEN_BACKUP);
    let done =
        restore(&file, &nodes.data(0), &["--peer", &format!("127.0.0.1:{}", nodes.ports[0].1)]);
    assert_eq!(done.status.code(), Some(0), "{}", stderr(&done));
    nodes.restart(0);
    nodes.wait_ready(0);
    let port = nodes.http_port(0);
    let billing = &names(port)[0];
    assert!(
        billing["owner"] == "a" && billing["token"] == "2" && billing["meta"]["port"] == 80,
        "{billing}"
    );
    assert_eq!(http(port, "GET", "/v1/cp/groups/workers/members/m", "").unwrap().status, 200);
    assert_eq!(http(port, "DELETE", "/v1/cp/leases/w1", "").unwrap().status, 200);
    assert_eq!(names(port)[0]["name"], "plain");
}

#[test]
fn a_backup_does_not_give_a_frozen_server_half_of_its_long_timeout() {
    let nodes = Nodes::start(1, &[]);
    let dir = temporary();
    let frozen = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoints =
        format!("http://{},http://127.0.0.1:{}", frozen.local_addr().unwrap(), nodes.http_port(0));
    let began = Instant::now();
    let output = quorate(&[
        "backup",
        dir.path().join("backup").to_str().unwrap(),
        "--endpoints",
        &endpoints,
    ]);
    assert!(output.status.success(), "{}", stderr(&output));
    assert!(began.elapsed().as_secs() < 15, "{:?}", began.elapsed());
}
