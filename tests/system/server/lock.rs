//! `quorate lock`: a command runs only while its name is held, and only one at a time.

use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process, test_kill_process};
use test_support::nodes::{Nodes, free_port, http, quorate_path, stderr};
use test_support::{temporary, until};

pub fn lock(ports: &[u16], args: &[&str], script: &str) -> Command {
    let urls = ports.iter().map(|port| format!("http://127.0.0.1:{port}")).collect::<Vec<_>>();
    let mut command = Command::new(quorate_path());
    command.arg("lock").args(args).args(["--", "sh", "-c", script]);
    command
        .env_remove("QUORATE_MODE")
        .env("QUORATE_ENDPOINTS", urls.join(","))
        .stdin(Stdio::null());
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

fn ended(child: Child) -> Output {
    child.wait_with_output().unwrap()
}

fn has(file: &Path) -> bool {
    fs::metadata(file).is_ok_and(|data| data.len() > 0)
}

#[test]
fn commands_with_the_same_lock_run_one_after_the_other() {
    let nodes = Nodes::start(3, &[]);
    let dir = temporary();
    let counter = dir.path().join("counter");
    fs::write(&counter, "0").unwrap();
    // Two commands at the same time would lose an increment.
    let script = format!("n=$(cat {0}); sleep 0.05; echo $((n + 1)) > {0}", counter.display());
    let all = [nodes.http_port(0), nodes.http_port(1), nodes.http_port(2)];
    let contenders = (0..3).map(|at| {
        let script = script.clone();
        let ports = [all[at], all[(at + 1) % 3]];
        std::thread::spawn(move || {
            for _ in 0..4 {
                let output = lock(&ports, &["counter"], &script).output().unwrap();
                assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
            }
        })
    });
    for contender in contenders.collect::<Vec<_>>() {
        contender.join().unwrap();
    }
    assert_eq!(fs::read_to_string(&counter).unwrap().trim(), "12");
}

#[test]
fn a_command_is_stopped_before_another_one_gets_its_name() {
    let nodes = Nodes::start(3, &["--enable-faults"]);
    let dir = temporary();
    let beats = dir.path().join("beats");
    let taken = dir.path().join("taken");
    // This command and its child ignore SIGTERM.
    let stubborn = format!(
        "trap '' TERM; (while :; do date +%s%N >> {0}; sleep 0.02; done) & wait",
        beats.display()
    );
    let first = lock(&[nodes.http_port(0)], &["job", "--ttl", "3s"], &stubborn).spawn().unwrap();
    until("the first has begun", || has(&beats));
    nodes.isolate(0);
    let rest = [nodes.http_port(1), nodes.http_port(2)];
    let second = lock(&rest, &["job", "--ttl", "3s"], &format!("date +%s%N > {}", taken.display()));
    let mut second = second;
    let output = second.output().unwrap();
    assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
    let first = ended(first);
    assert_eq!(first.status.code(), Some(2), "{}", stderr(&first));
    assert!(stderr(&first).starts_with("quorate: "), "{}", stderr(&first));
    let stamp = |text: &str| text.trim().parse::<u128>().unwrap();
    let last = fs::read_to_string(&beats).unwrap().lines().last().map(stamp).unwrap();
    let begun = stamp(&fs::read_to_string(&taken).unwrap());
    assert!(
        last < begun,
        "the first acted {} ms after the second had begun",
        (last - begun) / 1_000_000
    );
    let len = fs::metadata(&beats).unwrap().len();
    sleep(Duration::from_millis(100));
    assert_eq!(fs::metadata(&beats).unwrap().len(), len, "a worker is still running");
}

#[test]
fn the_exit_code_is_that_of_the_command_or_says_why_it_did_not_run() {
    let nodes = Nodes::start(1, &[]);
    let port = nodes.http_port(0);
    let code = |ports: &[u16], args: &[&str], script: &str| {
        let output = lock(ports, args, script).output().unwrap();
        (
            output.status.code().unwrap(),
            stderr(&output),
            String::from_utf8_lossy(&output.stdout).trim().to_owned(),
        )
    };
    assert_eq!(code(&[port], &["x"], "exit 7").0, 7);
    assert_eq!(lock(&[port], &["x"], "kill -9 $$").status().unwrap().signal(), Some(9));
    // The command gets its fencing token, and the owner contains the host name and process id.
    let script = format!("echo $QUORATE_FENCING_TOKEN; {} whereis x --json", quorate_path());
    let (ok, _, printed) = code(&[port], &["x", "--meta", "{\"why\":\"backup\"}"], &script);
    assert_eq!(ok, 0);
    let (token, entry) = printed.split_once('\n').unwrap();
    let entry = serde_json::from_str::<serde_json::Value>(entry).unwrap();
    assert_eq!(entry["token"], token);
    assert_eq!(entry["meta"]["why"], "backup");
    assert!(entry["owner"].as_str().unwrap().contains('/'));

    assert!(
        code(&[port], &["x", "--mode", "ap"], "exit 0")
            .1
            .starts_with("warning: in ap two commands")
    );

    let nowhere = [free_port()];
    let (not_done, reason, _) =
        code(&nowhere, &["x", "--no-wait", "--timeout-ms", "500"], "exit 0");
    assert_eq!((not_done, reason.starts_with("quorate: ")), (3, true), "{reason}");
    let missing = Command::new(quorate_path())
        .args([
            "lock",
            "x",
            "--endpoints",
            &format!("http://127.0.0.1:{port}"),
            "--",
            "/no/such/command",
        ])
        .output()
        .unwrap();
    assert_eq!(missing.status.code(), Some(127), "{}", stderr(&missing));
    assert_eq!(
        Command::new(quorate_path()).args(["lock", "x"]).output().unwrap().status.code(),
        Some(64)
    );
    assert_eq!(
        Command::new(quorate_path())
            .args(["lock", "x", "--ttl", "1ms", "--", "true"])
            .output()
            .unwrap()
            .status
            .code(),
        Some(64)
    );

    // With --no-wait the error names the holder.
    let dir = temporary();
    let begun = dir.path().join("begun");
    let script =
        format!("trap 'exit 9' TERM; echo x > {}; while :; do sleep 0.02; done", begun.display());
    let holder = lock(&[port], &["x", "--owner", "me"], &script).spawn().unwrap();
    until("it has begun", || has(&begun));
    let (taken, reason, _) = code(&[port], &["x", "--no-wait"], "exit 0");
    assert_eq!(taken, 1);
    assert!(reason.contains("x is owned by me"), "{reason}");
    // Without --no-wait, the command reports which holder it is waiting for.
    let mut waiting = lock(&[port], &["x"], "exit 0").spawn().unwrap();
    let mut line = String::new();
    BufReader::new(waiting.stderr.take().unwrap()).read_line(&mut line).unwrap();
    assert_eq!(line, "waiting for x, held by me\n");
    // The command gets the signal, and the name is released immediately.
    kill_process(Pid::from_child(&holder), Signal::TERM).unwrap();
    assert_eq!(ended(holder).status.code(), Some(9));
    assert_eq!(ended(waiting).status.code(), Some(0));
    assert_eq!(code(&[port], &["x", "--no-wait"], "exit 0").0, 0);
}

#[test]
fn a_lock_says_once_that_it_reaches_no_server_and_then_who_has_the_name() {
    let mut nodes = Nodes::start(1, &[]);
    let dir = temporary();
    let port = nodes.http_port(0);
    let log = dir.path().join("log");
    assert_eq!(http(port, "PUT", "/v1/cp/names/x", r#"{"owner":"me"}"#).unwrap().status, 201);
    nodes.kill(0);
    let mut command = lock(&[port], &["x", "--timeout-ms", "300"], "exit 0");
    let waiting = command.stderr(fs::File::create(&log).unwrap()).spawn().unwrap();
    until("it says why it waits", || has(&log));
    // Allow time for more attempts.
    sleep(Duration::from_secs(1));
    nodes.restart(0);
    let said = || fs::read_to_string(&log).unwrap();
    until("it names the holder", || said().contains("held by me"));
    let said = said();
    let lines = said.lines().collect::<Vec<_>>();
    assert!(
        lines[0].contains(&format!("{port}: no connection"))
            && lines[0].contains("check --endpoints"),
        "{said}"
    );
    assert_eq!(lines[1], "waiting for x, held by me");
    until("the name is free", || http(port, "DELETE", "/v1/cp/names/x", "").unwrap().status != 503);
    assert_eq!(ended(waiting).status.code(), Some(0));
}

#[cfg(target_os = "linux")]
#[test]
fn a_command_does_not_outlive_the_program_that_holds_its_name() {
    let nodes = Nodes::start(1, &[]);
    // The TTL is so long that the deadline cannot be what stops the command.
    let args = ["x", "--ttl", "5m"];
    let mut holder =
        lock(&[nodes.http_port(0)], &args, "echo $$; exec sleep 1000").spawn().unwrap();
    let mut line = String::new();
    BufReader::new(holder.stdout.take().unwrap()).read_line(&mut line).unwrap();
    let command = Pid::from_raw(line.trim().parse().unwrap()).unwrap();
    assert!(test_kill_process(command).is_ok());
    holder.kill().unwrap();
    holder.wait().unwrap();
    until("the command has ended", || test_kill_process(command).is_err());
}

#[test]
fn a_limit_admits_so_many_commands_in_order_and_waiters_can_give_up() {
    let nodes = Nodes::start(1, &[]);
    let port = nodes.http_port(0);
    let dir = temporary();
    let order = dir.path().join("order");
    let started = || fs::read_to_string(&order).unwrap_or_default();
    let queue_len = || {
        let response = http(port, "GET", "/v1/cp/groups/jobs%2Fwaiters/members", "").unwrap();
        response.json()["members"].as_array().unwrap().len()
    };
    let mut jobs = Vec::new();
    for number in 0..5 {
        // The command works until its standard input is closed.
        let script = format!("printf {number} >> {}; cat", order.display());
        jobs.push(
            lock(&[port], &["jobs", "--limit", "2", "--ttl", "5m"], &script)
                .stdin(Stdio::piped())
                .spawn()
                .unwrap(),
        );
        until("the job runs or waits", || {
            queue_len() == number + 1 && started().len() == 2.min(number + 1)
        });
    }

    for (args, code, message) in [
        (&["--limit", "2", "--no-wait"][..], 1, "5 ahead in the queue"),
        (&["--limit", "2", "--wait-timeout", "2s"], 1, "gave up waiting for jobs"),
        (
            &["--limit", "9", "--no-wait"],
            1,
            "5 ahead in the queue, one of which has a smaller limit",
        ),
        (&["--limit", "0"], 64, "at least 1"),
        (&["--limit", "2", "--mode", "ap"], 64, "use the mode cp"),
        (&[], 64, "add --limit 2"),
    ] {
        let output = lock(&[port], &[&["jobs"], args].concat(), "exit 99").output().unwrap();
        assert!(
            output.status.code() == Some(code) && stderr(&output).contains(message),
            "{args:?}: {output:?}"
        );
    }

    let mut interrupted = jobs.remove(2);
    kill_process(Pid::from_child(&interrupted), Signal::TERM).unwrap();
    assert_eq!(interrupted.wait().unwrap().signal(), Some(libc::SIGTERM));
    assert_eq!(started(), "01");
    for (job, expected) in jobs.into_iter().zip(["013", "0134", "0134", "0134"]) {
        assert!(ended(job).status.success());
        until("the next job runs", || started() == expected);
    }
}

#[test]
fn a_wait_timeout_tells_a_taken_name_from_an_outage() {
    let nodes = Nodes::start(1, &[]);
    http(nodes.http_port(0), "PUT", "/v1/cp/names/job", r#"{"owner":"bob"}"#).unwrap();
    let waiters = [(nodes.http_port(0), 1), (free_port(), 3)].map(|(port, code)| {
        (lock(&[port], &["job", "--wait-timeout", "2s"], "exit 99").spawn().unwrap(), code)
    });
    for (waiter, code) in waiters {
        let output = ended(waiter);
        assert_eq!(output.status.code(), Some(code), "{}", stderr(&output));
    }
}

#[test]
fn a_waiter_that_gives_up_during_a_request_leaves_nothing_behind() {
    let nodes = Nodes::start(1, &["--enable-faults"]);
    let port = nodes.http_port(0);
    // Some of the timeouts expire while the registration waits for the disk.
    http(port, "PUT", "/v1/faults", r#"{"disk":{"sync_delay_ms":40}}"#).unwrap();
    for wait in ["50ms", "70ms", "90ms"] {
        lock(&[port], &[wait, "--ttl", "5m", "--wait-timeout", wait], "true").output().unwrap();
    }
    http(port, "PUT", "/v1/cp/names/last", r#"{"owner":"o"}"#).unwrap();
    let names =
        || http(port, "GET", "/v1/cp/names", "").unwrap().json()["names"].as_array().unwrap().len();
    until("only the last name is left", || names() == 1);
}

#[test]
fn a_command_that_ignores_sigterm_is_killed_after_the_grace_period() {
    let nodes = Nodes::start(1, &[]);
    let port = nodes.http_port(0);
    let dir = temporary();
    let begun = dir.path().join("begun");
    let script = format!("trap '' TERM; echo x > {}; exec sleep 60", begun.display());
    let holder = lock(&[port], &["job", "--grace", "1s"], &script).spawn().unwrap();
    until("it has begun", || has(&begun));

    let signalled = Instant::now();
    kill_process(Pid::from_child(&holder), Signal::TERM).unwrap();
    let output = ended(holder);
    assert!(signalled.elapsed() >= Duration::from_secs(1));
    assert!(!output.status.success() && stderr(&output).contains("longer --grace"), "{output:?}");
    assert_eq!(http(port, "GET", "/v1/cp/names/job", "").unwrap().status, 404);
}
