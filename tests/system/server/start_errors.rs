//! A node that cannot start prints one clear error, exits with the right code, and changes nothing.

use std::fs;
use std::io::Read;
use std::process::{Command, Stdio};

use test_support::nodes::{Nodes, free_port, http, listing, quorate, quorate_path, stderr};
use test_support::temporary;

use super::dev::free_ports;

/// An address that this machine lacks. Unlike loopback, it also causes warnings about security.
const FOREIGN_ADDRESS: &str = "203.0.113.77:7401";

/// Runs `serve` with these flags until it fails, and returns its exit code and error message.
fn rejected(args: &[&str]) -> (i32, String) {
    let ports =
        [free_port().to_string(), free_port().to_string()].map(|port| format!("127.0.0.1:{port}"));
    let mut command = Command::new(quorate_path());
    command.arg("serve").args(args);
    for (flag, addr) in ["--http", "--peer"].into_iter().zip(&ports) {
        if !args.contains(&flag) {
            command.args([flag, addr]);
        }
    }
    command
        .arg("--exit-with-stdin")
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    // If the node does start, it is killed with the test, which then fails.
    let stdin = child.stdin.take();
    let mut printed = String::new();
    child.stderr.take().unwrap().read_to_string(&mut printed).unwrap();
    drop(stdin);
    let line = printed.lines().last().unwrap_or_default().to_owned();
    let is_exposed = args.contains(&FOREIGN_ADDRESS);
    let is_about_security =
        |line: &&str| is_exposed && line.contains("can be reached from other machines");
    assert_eq!(printed.lines().filter(|line| !is_about_security(line)).count(), 1, "{printed}");
    (child.wait().unwrap().code().unwrap(), line)
}

#[test]
fn an_unusable_address_is_reported_with_the_flag_that_changes_it() {
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let in_use = taken.local_addr().unwrap().to_string();
    let dir = temporary();
    let data = dir.path().join("data").display().to_string();
    for flag in ["--http", "--peer"] {
        for at in [in_use.as_str(), FOREIGN_ADDRESS] {
            let (code, line) = rejected(&[flag, at, "--data", &data]);
            assert_eq!(code, 3);
            assert!(line.contains(at) && line.contains(flag), "{line}");
        }
    }
}

#[test]
fn an_unusable_data_directory_is_reported() {
    let dir = temporary();
    let file = dir.path().join("file");
    fs::write(&file, "not a directory").unwrap();
    let (code, line) = rejected(&["--data", &file.join("below").display().to_string()]);
    assert_eq!(code, 3);
    assert!(line.contains("--data"), "{line}");
    let (code, line) = rejected(&["--data", &file.display().to_string()]);
    assert_eq!(code, 3);
    assert!(line.contains("file is a file, not a directory: choose another --data"), "{line}");
    assert_eq!(fs::read_to_string(&file).unwrap(), "not a directory");
}

/// Returns a stopped node whose directory has one acknowledged name, and its HTTP port.
fn used() -> (Nodes, u16) {
    let mut nodes = Nodes::start(1, &[]);
    let port = nodes.http_port(0);
    assert_eq!(http(port, "PUT", "/v1/cp/names/kept", "{\"owner\":\"o\"}").unwrap().status, 201);
    nodes.kill_all();
    (nodes, port)
}

fn still_there(mut nodes: Nodes, port: u16) {
    nodes.restart(0);
    nodes.wait_ready(0);
    assert_eq!(http(port, "GET", "/v1/cp/names/kept", "").unwrap().json()["owner"], "o");
}

#[test]
fn a_directory_of_another_node_cluster_or_layout_is_rejected_and_left_unchanged() {
    let (nodes, port) = used();
    let data = nodes.data(0).display().to_string();
    let before = listing(&nodes.data(0));
    let (code, line) = rejected(&["--data", &data, "--name", "other"]);
    assert_eq!(code, 3);
    assert!(line.contains("belongs to server node-1"), "{line}");
    assert_eq!(listing(&nodes.data(0)), before);

    let identity = nodes.data(0).join("identity.json");
    let kept = fs::read_to_string(&identity).unwrap();
    let format = kept.replace("\"format\": 4", "\"format\": 99");
    assert_ne!(format, kept);
    fs::write(&identity, format).unwrap();
    let (code, line) = rejected(&["--data", &data]);
    assert_eq!(code, 3);
    assert!(line.contains("layout 99"), "{line}");

    // As if the Raft directory had been copied from another cluster's node.
    let cluster = serde_json::from_str::<serde_json::Value>(&kept).unwrap()["cluster"]
        .as_str()
        .unwrap()
        .to_owned();
    fs::write(&identity, kept.replace(&cluster, "0123456789abcdef")).unwrap();
    let (code, line) = rejected(&["--data", &data]);
    assert_eq!(code, 3);
    assert!(line.contains("cluster"), "{line}");

    fs::write(&identity, kept).unwrap();
    still_there(nodes, port);
}

#[test]
fn a_sled_snapshot_torn_by_a_kill_is_removed_and_nothing_is_lost() {
    let (nodes, port) = used();
    let raft = listing(&nodes.data(0))
        .into_iter()
        .find(|(path, _)| path.ends_with("raft/db") || path.ends_with("db"));
    let dir = raft.expect("a sled directory").0.parent().unwrap().to_owned();
    fs::write(dir.join("snap.0000000000ffffff.generating"), b"torn").unwrap();
    still_there(nodes, port);
}

#[test]
fn a_damaged_log_stops_the_node_with_an_error_and_nothing_is_wiped() {
    let (nodes, _) = used();
    let db = listing(&nodes.data(0))
        .into_iter()
        .find(|(path, _)| path.ends_with("raft/db"))
        .expect("the log")
        .0;
    // All copies of the name in the log are damaged, so that sled's checksum or ours has to notice.
    let mut found = 0;
    for file in [&db, &db.with_file_name("journal")] {
        let mut bytes = fs::read(file).unwrap();
        let at =
            bytes.windows(4).enumerate().filter(|(_, window)| window == b"kept").map(|(at, _)| at);
        let at = at.collect::<Vec<_>>();
        found += at.len();
        at.into_iter().for_each(|at| bytes[at] ^= 0xff);
        fs::write(file, &bytes).unwrap();
    }
    assert!(found > 0);
    let data = nodes.data(0).display().to_string();
    let (code, line) = rejected(&["--data", &data]);
    assert_eq!(code, 3, "{line}");
    assert_eq!(line.matches(&data).count(), 1, "the directory is named once: {line}");
    assert!(db.exists());
}

#[test]
fn a_node_whose_wal_and_log_end_are_overwritten_does_not_start_without_its_writes() {
    let (mut nodes, _) = used();
    for file in ["raft/journal", "raft/log-end"].map(|file| nodes.data(0).join(file)) {
        fs::write(&file, vec![0; fs::read(&file).unwrap().len()]).unwrap();
    }
    nodes.restart(0);
    assert_eq!(nodes.wait_ended(0).code(), Some(3));
    assert!(nodes.log(0).contains("log-end is unreadable"), "{}", nodes.log(0));
}

#[test]
fn bad_flags_are_usage_errors() {
    for args in [
        &["serve", "--seeds", "nowhere"][..],
        &["serve", "--seeds", "1=a:1"],
        &["serve", "--seeds", "a:1,a:1"],
        &["serve", "--name", "7"],
        &["serve", "--name", "a.b"],
        &["serve", "--learner"],
        &["serve", "--bootstrap-expect", "3"],
        &["serve", "--bootstrap-expect", "1", "--seeds", "a:1,b:1"],
        &["serve", "--mode", "sometimes"],
        &["serve", "--http", "here"],
        &["nonsense"],
        &[],
    ] {
        let output = quorate(args);
        assert_eq!(output.status.code(), Some(64), "{args:?}: {}", stderr(&output));
        assert!(!stderr(&output).is_empty());
    }
}

#[test]
fn two_nodes_do_not_share_one_directory() {
    let nodes = Nodes::start(1, &[]);
    let (code, line) = rejected(&["--data", &nodes.data(0).display().to_string()]);
    assert_eq!(code, 3);
    assert!(line.contains(&nodes.data(0).display().to_string()), "{line}");
    assert_eq!(http(nodes.http_port(0), "GET", "/livez", "").unwrap().status, 200);
}

#[test]
fn a_restriction_of_the_machine_is_reported_with_its_remedy() {
    if !rustix::process::geteuid().is_root() {
        return test_support::skipped("needs root");
    }
    if crate::doc_examples::lacks("strace") {
        return;
    }
    // The limit on threads applies to the real user, and not to a process with capabilities.
    let threads =
        |count| format!("setpriv --ruid 54321 --bounding-set -all prlimit --nproc={count}");
    let inject =
        |call, fault| format!("strace -f -qq -o /dev/null -e {call} -e inject={call}:{fault}");
    let serve = "serve --http 127.0.0.1:0 --peer 127.0.0.1:0";
    let dev = format!("dev --http-port {}", free_ports());
    for (restriction, command, remedy) in [
        (threads(1), serve, "TasksMax"),
        (threads(7), serve, "TasksMax"),
        (threads(12), serve, "TasksMax"),
        (threads(4), "agent --dns 127.0.0.1:0 --consul 127.0.0.1:0", "TasksMax"),
        ("prlimit --nofile=6".to_owned(), serve, "ulimit -n"),
        ("prlimit --as=250000000".to_owned(), serve, "LimitAS"),
        ("prlimit --data=100000000".to_owned(), serve, "LimitDATA"),
        ("prlimit --fsize=0".to_owned(), serve, "File too large"),
        ("prlimit --fsize=65536".to_owned(), serve, "File too large"),
        ("env TOKIO_WORKER_THREADS=0".to_owned(), serve, "unset it"),
        (
            inject("fsync", "error=EINVAL"),
            serve,
            "cannot sync directories; use a local file system",
        ),
        (threads(1), &dev, "TasksMax"),
        (threads(84), &dev, "TasksMax"),
        ("prlimit --nofile=12".to_owned(), &dev, "ulimit -n"),
        // This address space is enough, so the start gets as far as the other limit.
        ("prlimit --as=747520000 --fsize=0".to_owned(), &dev, "File too large"),
        // These servers have no chance to print a reason themselves.
        (inject("setpgid", "error=ENOMEM"), &dev, "cannot be started"),
        (inject("fsync", "signal=KILL"), &dev, "SIGKILL"),
    ] {
        let dir = temporary();
        let script = format!("timeout --signal KILL 30 {restriction} \"$0\" {command}");
        let mut shell = Command::new("sh");
        let output =
            shell.args(["-c", &script, quorate_path()]).current_dir(&dir).output().unwrap();
        assert_eq!(output.status.code(), Some(3), "{script}: {output:?}");
        assert!(stderr(&output).contains(remedy), "{script}: {output:?}");
    }
}
