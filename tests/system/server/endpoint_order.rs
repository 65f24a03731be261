//! The commands that run on many machines spread over the servers.

use std::net::TcpListener;
use std::process::{Command, Stdio};

use test_support::nodes::quorate_path;
use test_support::until;

/// Returns the index of the endpoint to which a command connects first.
fn first_endpoint(args: &str) -> usize {
    let listeners = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    listeners.iter().for_each(|listener| listener.set_nonblocking(true).unwrap());
    let endpoints = listeners.each_ref().map(|it| it.local_addr().unwrap().to_string());
    let mut command = Command::new(quorate_path());
    command.args(args.split(' ')).env("QUORATE_ENDPOINTS", endpoints.join(","));
    let mut child =
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();

    let mut first = None;
    until("the command has connected", || {
        first = (0..3).find_map(|at| Some((at, listeners[at].accept().ok()?)));
        first.is_some()
    });
    child.kill().unwrap();
    child.wait().unwrap();
    first.unwrap().0
}

#[test]
fn agents_lock_and_run_begin_at_a_random_endpoint_by_default() {
    for (command, rest) in [
        ("agent", "--consul off --dns 127.0.0.1:0"),
        ("lock", "job -- cat"),
        ("run", "--group web --member a:1 -- cat"),
    ] {
        assert!((0..30).any(|_| first_endpoint(&format!("{command} {rest}")) != 0), "{command}");
        assert_eq!(first_endpoint(&format!("{command} --ordered-endpoints {rest}")), 0);
    }
}
