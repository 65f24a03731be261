//! A server never misjudges the state of its data directory (protocol S6).

#![allow(unsafe_code)]

use std::fs::{self, File, Permissions};
use std::io::Write;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

use quorate_table::snapshot::SNAPSHOT_VERSION;
use serde_json::json;
use test_support::nodes::{Nodes, free_port, http, quorate, quorate_path, stderr};
use test_support::until;

const NAME: &str = "/v1/cp/names/kept";

fn unstarted() -> Nodes {
    Nodes::unstarted("127.0.0.1", vec![(free_port(), free_port())], &[])
}

fn with_name() -> Nodes {
    let nodes = Nodes::start(1, &[]);
    assert_eq!(http(nodes.http_port(0), "PUT", NAME, r#"{"owner":"o"}"#).unwrap().status, 201);
    nodes
}

fn assert_has(nodes: &mut Nodes, path: &str) {
    nodes.restart(0);
    nodes.wait_ready(0);
    assert_eq!(http(nodes.http_port(0), "GET", path, "").unwrap().status, 200);
}

/// Waits until a server has failed, and returns the line with the reason. Its other threads can
/// still log after that line.
fn failure(nodes: &mut Nodes, at: usize) -> String {
    assert_eq!(nodes.wait_ended(at).code(), Some(3), "{}", nodes.log(at));
    let log = nodes.log(at);
    log.lines().rfind(|line| line.starts_with("quorate: ")).expect(&log).to_owned()
}

/// Returns the command that restores a backup into the directory of the first server.
fn restore(backup: &Path, nodes: &Nodes) -> Command {
    let mut command = Command::new(quorate_path());
    command
        .args(["restore", "--wait=0s"])
        .arg(backup)
        .arg("--data")
        .arg(nodes.data(0))
        .stdout(Stdio::null());
    command.args(["--name=node-1", &format!("--peer=127.0.0.1:{}", nodes.ports[0].1)]);
    command
}

#[test]
fn s6_an_interrupted_restore_does_not_start_and_can_be_repeated() {
    let mut nodes = unstarted();
    let backup =
        test_kit::root().join(format!("tests/data/golden/cp/snapshot-{SNAPSHOT_VERSION}.backup"));
    let pipe = nodes.dir.path().join("pipe");
    assert!(Command::new("mkfifo").arg(&pipe).status().unwrap().success());
    let mut first = restore(&pipe, &nodes).spawn().unwrap();
    // This returns once the restore reads its backup, which never arrives.
    let _writer = File::options().write(true).open(&pipe).unwrap();
    let second = restore(&backup, &nodes).output().unwrap();
    first.kill().unwrap();
    first.wait().unwrap();
    assert!(stderr(&second).contains("another restore"), "{second:?}");

    // An interruption at a later step leaves such files. A failed attempt changes nothing.
    fs::create_dir(nodes.data(0).join("snap")).unwrap();
    fs::write(nodes.data(0).join("snap/db"), "unfinished").unwrap();
    assert!(!restore(Path::new("/nowhere"), &nodes).output().unwrap().status.success());
    nodes.restart(0);
    let line = failure(&mut nodes, 0);
    assert!(line.contains("run the same `quorate restore` again"), "{line}");

    assert!(restore(&backup, &nodes).status().unwrap().success());
    assert!(stderr(&restore(&backup, &nodes).output().unwrap()).contains("is not empty"));
    assert_has(&mut nodes, "/v1/cp/names/plain");
}

#[test]
fn s6_a_directory_with_any_data_but_no_identity_is_rejected() {
    for name in ["snap", "raft", "ap", "starts", "cp.owner", "survivor", "is-a-copy"] {
        let mut nodes = unstarted();
        fs::create_dir_all(nodes.data(0).join(name)).unwrap();
        nodes.restart(0);
        let line = failure(&mut nodes, 0);
        assert!(line.contains("no identity.json"), "{name}: {line}");
    }
}

/// Makes the permissions of files apply to a command, even if it runs as root.
fn obeying_permissions(command: &mut Command) -> &mut Command {
    const DAC_OVERRIDE: libc::c_ulong = 1;
    const DAC_READ_SEARCH: libc::c_ulong = 2;
    // SAFETY: the closure makes only system calls. They fail for a user who lacks the capabilities.
    unsafe {
        command.pre_exec(|| {
            libc::prctl(libc::PR_CAPBSET_DROP, DAC_OVERRIDE);
            libc::prctl(libc::PR_CAPBSET_DROP, DAC_READ_SEARCH);
            Ok(())
        })
    }
}

#[test]
fn s6_an_error_of_the_operating_system_is_not_called_damage() {
    let mut nodes = with_name();
    nodes.kill(0);
    let assert_harmless = |line: &str, expected: &str| {
        let is_harmful = ["damaged", "empty", "another"].iter().any(|word| line.contains(word));
        assert!(line.contains(expected) && !is_harmful, "{line}");
    };
    for name in ["raft", "snap", "ap", "raft/journal", "raft/log-end", "snap/db", "cp.owner"] {
        let path = nodes.data(0).join(name);
        let permissions = fs::metadata(&path).unwrap().permissions();
        fs::set_permissions(&path, Permissions::from_mode(0o000)).unwrap();
        nodes.restart_by(0, |mut command| obeying_permissions(&mut command).spawn());
        assert_harmless(&failure(&mut nodes, 0), "chown");
        if name != "ap" {
            let mut restore = Command::new(quorate_path());
            restore.args(["restore", "--wait=0s", "--from"]).arg(nodes.data(0));
            restore.arg("--data").arg(nodes.data(1));
            assert_harmless(&stderr(&obeying_permissions(&mut restore).output().unwrap()), "chown");
        }
        fs::set_permissions(&path, permissions).unwrap();
    }
    for name in ["raft/db", "raft/journal", "snap/db"] {
        let path = nodes.data(0).join(name);
        let aside = nodes.dir.path().join("aside");
        fs::rename(&path, &aside).unwrap();
        symlink(&path, &path).unwrap();
        nodes.restart(0);
        assert_harmless(&failure(&mut nodes, 0), "may be intact");
        fs::rename(&aside, &path).unwrap();
    }
    assert_has(&mut nodes, NAME);
}

#[test]
fn s6_a_server_stops_when_its_files_are_deleted_or_replaced() {
    let scripts =
        ["rm -r 1/*", "rm -r 1/snap", "rm 1/identity.json", "cp -a 1 new; mv 1 old; mv new 1"];
    let mut all = scripts.map(|script| {
        let nodes = with_name();
        // The server is paused, so that it cannot notice a step in between.
        let pid = nodes.pid(0);
        let script = format!("kill -STOP {pid}; {script}; kill -CONT {pid}");
        let done = Command::new("sh").args(["-c", &script]).current_dir(&nodes.dir).status();
        assert!(done.unwrap().success());
        nodes
    });
    for nodes in &mut all {
        let line = failure(nodes, 0);
        assert!(line.contains("was deleted or replaced while this server was running"), "{line}");
    }
    let [.., moved] = &mut all;
    fs::remove_dir_all(moved.data(0)).unwrap();
    fs::rename(moved.dir.path().join("old"), moved.data(0)).unwrap();
    assert_has(moved, NAME);
}

/// Returns a server whose snapshot is larger than sled's cache, and whose log begins after it.
fn with_large_snapshot() -> Nodes {
    let source = Nodes::start(1, &[]);
    let meta = json!({ "x": "x".repeat(16_000) });
    for batch in 0..30 {
        let register = |at| {
            let name = format!("{batch}-{at}");
            json!({ "register": { "name": name, "owner": "o", "meta": meta } })
        };
        let body = json!({ "commands": Vec::from_iter((0..60).map(register)) }).to_string();
        let response = http(source.http_port(0), "POST", "/v1/cp/batch?timeout_ms=30000", &body);
        assert_eq!(response.unwrap().status, 200);
    }
    let backup = source.dir.path().join("backup");
    let endpoint = format!("--endpoints=http://127.0.0.1:{}", source.http_port(0));
    assert!(quorate(&["backup", backup.to_str().unwrap(), &endpoint]).status.success());
    let mut nodes = unstarted();
    assert!(restore(&backup, &nodes).status().unwrap().success());
    assert_has(&mut nodes, "/v1/cp/names/0-0");
    nodes
}

#[test]
#[ignore = "long: writes 29 MB three times"]
fn s6_a_leader_that_cannot_read_its_snapshot_stops() {
    let mut nodes = with_large_snapshot();
    let file = nodes.data(0).join("snap/db");
    let mut bytes = fs::read(&file).unwrap();
    bytes.iter_mut().step_by(4_096).for_each(|byte| *byte ^= 1);
    File::options().write(true).open(&file).unwrap().write_all(&bytes).unwrap();
    nodes.join(0, &[]);
    let line = failure(&mut nodes, 0);
    assert!(line.contains("cannot read its snapshot") && line.contains("is damaged"), "{line}");
}

#[test]
#[ignore = "long: writes 29 MB three times"]
fn s6_a_follower_that_cannot_store_a_snapshot_stops() {
    let mut nodes = with_large_snapshot();
    let new = nodes.reserve();
    nodes.restart_by(new, |mut command| {
        let limit = libc::rlimit { rlim_cur: 8 << 20, rlim_max: 8 << 20 };
        // SAFETY: the closure makes only system calls. Writes beyond the limit then fail.
        unsafe {
            command.pre_exec(move || {
                libc::setrlimit(libc::RLIMIT_FSIZE, &limit);
                Ok(())
            })
        }
        .spawn()
    });
    until("the new server stops", || nodes.log(new).contains("cannot store the leader's snapshot"));
    assert!(!failure(&mut nodes, new).contains("damaged"));
}
