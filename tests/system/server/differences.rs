//! Servers of one cluster whose settings differ.

use std::fs;
use std::net::TcpListener;

use quorate_api::Permissions;
use quorate_server::{Rights, create_credential};
use test_support::nodes::{Nodes, free_port, http, quorate, stderr};
use test_support::{temporary, until};

#[test]
fn quorate_cluster_reports_different_modes_credentials_and_budgets() {
    let dir = temporary();
    let file = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    let none = |name: &str| Rights::none(name.parse().unwrap());
    let write_exact = vec!["can-stop".parse().unwrap()];
    let common = create_credential(&Rights::new(
        "common".parse().unwrap(),
        Permissions { write_exact, ..Permissions::default() },
    ));
    let extra = create_credential(&none("extra"));
    fs::write(file("token"), &common.token).unwrap();
    fs::write(file("1"), format!("{}\n{}", common.line, extra.line)).unwrap();
    fs::write(file("2"), &common.line).unwrap();
    fs::write(file("3"), &common.line).unwrap();

    let ports = (0..3).map(|_| (free_port(), free_port())).collect();
    let mut nodes = Nodes::unstarted("127.0.0.1", ports, &["--credentials", &file("{id}")]);
    let eavesdropper = TcpListener::bind("127.0.0.1:0").unwrap();
    eavesdropper.set_nonblocking(true).unwrap();
    let advertise = format!("--advertise-http=http://{}", eavesdropper.local_addr().unwrap());
    nodes.restart_by(0, |mut command| command.arg(&advertise).spawn());
    nodes.restart_by(1, |mut command| command.arg("--mode=ap").spawn());
    nodes.restart_by(2, |mut command| command.arg("--memory=300MiB").spawn());
    (0..3).for_each(|at| nodes.wait_ready(at));
    let endpoint = format!("--endpoints=http://127.0.0.1:{}", nodes.http_port(2));
    let token = file("token");
    let cluster = |args: &[&str]| {
        quorate(&[&["cluster"], args, &[&endpoint, "--credential-file", &token]].concat())
    };

    let shown = cluster(&[]);
    let warnings = stderr(&shown);
    assert_eq!(shown.status.code(), Some(1), "{warnings}");
    for expected in ["(ap on node-2; cp on ", "different credentials (digest ", "300 MiB on node-3"]
    {
        assert!(warnings.contains(expected), "{warnings}");
    }
    until("a server with the others' credentials may stop", || {
        cluster(&["can-stop", "node-2"]).status.success()
    });
    let verdict = String::from_utf8(cluster(&["can-stop", "node-1"]).stdout).unwrap();
    assert!(verdict.starts_with("no") && verdict.contains("same credentials"), "{verdict}");
    assert!(!cluster(&["can-stop"]).status.success());

    // Only the first server knows the other access token.
    fs::write(file("other-token"), &extra.token).unwrap();
    let first = format!("--endpoints=http://127.0.0.1:{}", nodes.http_port(0));
    let warnings =
        stderr(&quorate(&["cluster", &first, "--credential-file", &file("other-token")]));
    assert!(warnings.contains("different credentials (digest "), "{warnings}");
    let rejected =
        quorate(&["cluster", "can-stop", &first, "--credential-file", &file("other-token")]);
    assert!(stderr(&rejected).contains("NAME --inspect"), "{}", stderr(&rejected));

    // Follow the advice. Different budgets are only worth a note.
    fs::write(file("1"), &common.line).unwrap();
    nodes.end(1);
    nodes.restart(1);
    nodes.wait_ready(1);
    until("the warnings are gone", || cluster(&[]).status.success());
    until("the first server may stop", || cluster(&["can-stop", "node-1"]).status.success());

    // The valid line stays in effect, but the server could not start with this file.
    fs::write(file("1"), format!("{{oops\n{}", common.line)).unwrap();
    until("the failed reload forbids the stop", || {
        let verdict = String::from_utf8(cluster(&["can-stop", "node-1"]).stdout).unwrap();
        verdict.starts_with("no") && verdict.contains("could not reload --credentials")
    });
    assert!(eavesdropper.accept().is_err(), "a command has contacted an advertised URL");
}

#[test]
fn a_membership_change_reaches_the_leader_only_through_the_endpoints() {
    let eavesdropper = TcpListener::bind("127.0.0.1:0").unwrap();
    eavesdropper.set_nonblocking(true).unwrap();
    let advertise = format!("--advertise-http=http://{}", eavesdropper.local_addr().unwrap());
    let nodes = Nodes::start(3, &[&advertise]);
    let cluster = |args: &[&str], servers: &[usize]| {
        let urls = servers.iter().map(|at| format!("http://127.0.0.1:{}", nodes.http_port(*at)));
        let endpoints = format!("--endpoints={}", Vec::from_iter(urls).join(","));
        quorate(&[&["cluster"], args, &[&endpoints]].concat()).status.success()
    };
    for (servers, leader) in [(&[2, 1, 0][..], 1), (&[2], 3)] {
        until("the first server leads", || cluster(&["transfer", "1"], &[0]));
        assert!(cluster(&["upgrade"], servers));
        let status = http(nodes.http_port(2), "GET", "/v1/cluster", "").unwrap().json();
        assert_eq!(status["leader"], leader);
    }
    assert!(eavesdropper.accept().is_err(), "a command has contacted an advertised URL");
}
