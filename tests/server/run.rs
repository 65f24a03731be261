//! `quorate run`: a program is in its group while it runs and is healthy, and goes on without a
//! registry.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpListener;
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};

use rustix::process::{Pid, Signal, kill_process, test_kill_process};
use test_support::{temporary, until};

use super::cli;
use super::nodes::{Nodes, QUORATE, stderr};

/// `quorate run` in the group `web`, killed with the test.
struct Run(Child);

impl Run {
    fn start(port: u16, args: &[&str], script: &str) -> Self {
        let mut command = Command::new(QUORATE);
        command.args(["run", "--group", "web", "--member", "10.0.0.5:80"]).args(args).args(["--", "sh", "-c", script]);
        command.env_remove("QUORATE_MODE").env("QUORATE_ENDPOINTS", format!("http://127.0.0.1:{port}"));
        Self(command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap())
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.0), signal).unwrap();
    }

    /// Waits for its end. Returns its code as a shell has it, and what it and the program printed.
    fn ended(mut self) -> (i32, String) {
        let status = self.0.wait().unwrap();
        let code = status.code().unwrap_or_else(|| 128 + status.signal().unwrap());
        let mut printed = String::new();
        self.0.stdout.take().unwrap().read_to_string(&mut printed).unwrap();
        self.0.stderr.take().unwrap().read_to_string(&mut printed).unwrap();
        (code, printed)
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn is_member(port: u16) -> bool {
    let members = cli::run(port, &["members", "web", "--json"]);
    assert_eq!(members.status.code(), Some(0), "{}", stderr(&members));
    cli::stdout(&members).contains("10.0.0.5:80")
}

/// Answers HTTP requests with a status that can be changed, and a body that never ends. Returns
/// its URL.
fn health(status: &Arc<AtomicU16>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/health?deep=1", listener.local_addr().unwrap());
    let status = status.clone();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let mut request = [0; 1_024];
            let len = stream.read(&mut request).unwrap_or(0);
            assert!(request[..len].starts_with(b"GET /health?deep=1 HTTP/1.1\r\n"));
            let status = status.load(Ordering::Relaxed);
            let _ = write!(stream, "HTTP/1.1 {status} So\r\nConnection: close\r\n\r\nand so on");
            let _ = stream.read_to_end(&mut Vec::new());
        }
    });
    url
}

#[test]
fn a_program_is_in_its_group_while_its_check_succeeds() {
    let nodes = Nodes::start(1, &[]);
    let port = nodes.http_port(0);
    let status = Arc::new(AtomicU16::new(503));
    let url = health(&status);
    let run = Run::start(port, &["--check", &url, "--check-period", "50ms"], "exec sleep 1000");
    std::thread::sleep(std::time::Duration::from_millis(500));
    assert!(!is_member(port), "it has joined although it is not healthy");
    for _ in 0..2 {
        status.store(302, Ordering::Relaxed);
        until("it has joined", || is_member(port));
        status.store(500, Ordering::Relaxed);
        until("it has left", || !is_member(port));
    }
    run.signal(Signal::TERM);
    let (code, printed) = run.ended();
    assert_eq!(code, 128 + 15);
    assert_eq!(printed.matches("10.0.0.5:80 has joined web").count(), 2, "{printed}");
    let waits = format!("quorate: 10.0.0.5:80 joins web once its check succeeds: {url} answers 503\n");
    assert_eq!(printed.matches(&waits).count(), 1, "{printed}");
    assert!(printed.contains(&format!("quorate: 10.0.0.5:80 leaves web: {url} answers 500")), "{printed}");
}

#[test]
fn a_program_leaves_its_group_before_it_is_asked_to_end() {
    let nodes = Nodes::start(3, &[]);
    let port = nodes.http_port(0);
    // When it is asked to end, the program lists its group at another node.
    let script = format!(
        "trap '{QUORATE} members web --endpoints http://127.0.0.1:{}; exit 5' TERM; trap 'echo reloaded' HUP; \
         while :; do sleep 0.02; done",
        nodes.http_port(1)
    );
    let run = Run::start(port, &["--meta", r#"{"rack":"b2"}"#], &script);
    until("it has joined", || is_member(port));
    assert!(cli::stdout(&cli::run(port, &["members", "web"])).contains("b2"));
    run.signal(Signal::HUP);
    std::thread::sleep(std::time::Duration::from_millis(200));
    assert!(is_member(port), "a signal that ends nothing has made it leave");
    run.signal(Signal::TERM);
    let (code, printed) = run.ended();
    assert_eq!(code, 5);
    assert!(printed.contains("reloaded") && printed.contains("none"), "{printed}");
    assert!(!printed.contains("b2"), "it was still a member: {printed}");

    // A program that ends by itself leaves, too.
    let run = Run::start(port, &[], "sleep 0.5; exit 7");
    assert_eq!(run.ended().0, 7);
    assert!(!is_member(port));
    let run =
        Command::new(QUORATE).args(["run", "--group", "g", "--member", "a:1", "--", "/no/such"]).output().unwrap();
    assert_eq!(run.status.code(), Some(127), "{}", stderr(&run));
    for wrong in ["here", "localhost:80/health", "ftp://localhost/"] {
        let args = ["run", "--group", "g", "--member", "a:1", "--check", wrong, "--", "true"];
        assert_eq!(Command::new(QUORATE).args(args).output().unwrap().status.code(), Some(64), "{wrong}");
    }
}

#[test]
fn a_program_outlives_the_registry_and_joins_again() {
    let mut nodes = Nodes::start(1, &[]);
    let port = nodes.http_port(0);
    let dir = temporary();
    let beats = dir.path().join("beats");
    let script = format!("while :; do echo x >> {}; sleep 0.02; done", beats.display());
    let run = Run::start(port, &["--ttl", "1s", "--timeout-ms", "300"], &script);
    until("it has joined", || is_member(port));
    let lease = || {
        let members = cli::run(port, &["members", "web", "--json"]);
        let members = serde_json::from_str::<serde_json::Value>(&cli::stdout(&members)).unwrap_or_default();
        members["members"][0]["lease"].as_str().map(str::to_owned)
    };
    let first = lease();
    nodes.kill(0);
    std::thread::sleep(std::time::Duration::from_secs(4));
    let before = fs::metadata(&beats).unwrap().len();
    until("the program goes on", || fs::metadata(&beats).unwrap().len() > before);
    nodes.restart(0);
    nodes.wait_ready(0);
    until("it has joined again", || lease().is_some_and(|lease| Some(lease) != first));
    run.signal(Signal::TERM);
    let (_, printed) = run.ended();
    assert_eq!(printed.matches("no new lease yet, still trying").count(), 1, "{printed}");
    assert_eq!(printed.matches("has joined web").count(), 2, "{printed}");
}

#[test]
fn a_second_copy_that_ends_does_not_take_the_first_one_out_for_good() {
    let nodes = Nodes::start(1, &[]);
    let port = nodes.http_port(0);
    let _first = Run::start(port, &["--ttl", "1s"], "exec sleep 1000");
    until("it has joined", || is_member(port));
    let second = Run::start(port, &["--ttl", "1s"], "sleep 0.5; exit 98");
    assert_eq!(second.ended().0, 98);
    until("the first one is back", || is_member(port));
}

#[test]
fn a_killed_run_leaves_neither_a_member_nor_a_program() {
    let nodes = Nodes::start(1, &[]);
    let port = nodes.http_port(0);
    let dir = temporary();
    let pid = dir.path().join("pid");
    let run = Run::start(port, &["--ttl", "1s"], &format!("echo $$ > {}; exec sleep 1000", pid.display()));
    until("it has joined", || is_member(port));
    let program = Pid::from_raw(fs::read_to_string(pid).unwrap().trim().parse().unwrap()).unwrap();
    drop(run);
    until("it is no member any more", || !is_member(port));
    if cfg!(target_os = "linux") {
        until("the program has ended", || test_kill_process(program).is_err());
    }
}
