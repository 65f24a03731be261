//! A server verifies a certificate before it uses it, and trusts only authenticated peers.

use std::fs;
use std::path::Path;

use rcgen::{CertificateParams, ExtendedKeyUsagePurpose, date_time_ymd};
use test_support::certificates::Authority;
use test_support::nodes::{Nodes, free_port, http, quorate};
use test_support::{temporary, until};

use crate::security::peer_flags;

/// A change that makes a certificate useless, and what the log says about it.
type Defect = (fn(&mut CertificateParams), &'static str);

const DEFECTS: [Defect; 3] = [
    (|params| params.not_after = date_time_ymd(2000, 1, 1), "it has expired"),
    (|params| params.not_before = date_time_ymd(4000, 1, 1), "it is not valid yet"),
    (|params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth], "usage"),
];

/// Prepares servers with TLS between them, whose files are in `dir`.
fn unstarted(dir: &Path, authority: &Authority, ports: Vec<(u16, u16)>) -> Nodes {
    let flags = peer_flags(dir, authority, ports.len() as u64);
    Nodes::unstarted("127.0.0.1", ports, &Vec::from_iter(flags.iter().map(String::as_str)))
}

fn new_ports(count: usize) -> Vec<(u16, u16)> {
    (0..count).map(|_| (free_port(), free_port())).collect()
}

#[track_caller]
fn wait_for_alert(nodes: &Nodes, value: u8) {
    let line = format!("quorate_reload_failed{{file=\"peer-cert\"}} {value}");
    until(&line, || {
        http(nodes.http_port(0), "GET", "/metrics", "").is_ok_and(|page| page.body.contains(&line))
    });
}

/// Replaces a file, and waits until a server has logged this text once more.
#[track_caller]
fn wait_for_log(nodes: &Nodes, at: usize, text: &str, replace: impl FnOnce()) {
    let before = nodes.log(at).matches(text).count();
    replace();
    let pid = rustix::process::Pid::from_raw(nodes.pid(at) as i32).unwrap();
    rustix::process::kill_process(pid, rustix::process::Signal::HUP).unwrap();
    until(text, || nodes.log(at).matches(text).count() > before);
}

#[test]
fn a_peer_certificate_that_peers_would_reject_is_used_only_once_it_passes() {
    let dir = temporary();
    let old = Authority::new();
    let mut nodes = unstarted(dir.path(), &old, new_ports(2));
    (0..2).for_each(|at| nodes.restart(at));
    (0..2).for_each(|at| nodes.wait_ready(at));
    let only_server: Defect = (
        |params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth],
        "both serverAuth and clientAuth",
    );
    for (defect, reason) in [only_server].into_iter().chain(DEFECTS) {
        wait_for_log(&nodes, 0, reason, || {
            old.issue_with(dir.path(), "node-1", "node-1.quorate", defect);
        });
    }
    let new = Authority::new();
    wait_for_log(&nodes, 0, "add its CA to that file", || {
        new.issue(dir.path(), "node-1", "node-1.quorate");
    });
    wait_for_alert(&nodes, 1);
    // The quorum needs new connections, which work only with the old certificate.
    nodes.kill(1);
    nodes.restart(1);
    nodes.wait_ready(1);

    fs::write(dir.path().join("peers.pem"), old.pem() + &new.pem()).unwrap();
    wait_for_alert(&nodes, 0);
}

#[test]
fn a_server_that_starts_with_an_expired_certificate_reports_it_and_recovers_by_itself() {
    let dir = temporary();
    let authority = Authority::new();
    let mut nodes = unstarted(dir.path(), &authority, new_ports(2));
    let (expire, reason) = DEFECTS[0];
    authority.issue_with(dir.path(), "node-1", "node-1.quorate", expire);
    (0..2).for_each(|at| nodes.restart(at));
    wait_for_alert(&nodes, 1);
    until(reason, || nodes.log(0).contains(reason));

    authority.issue(dir.path(), "node-1", "node-1.quorate");
    nodes.wait_ready(0);
    wait_for_alert(&nodes, 0);
}

#[test]
fn an_http_certificate_that_clients_would_reject_is_not_used() {
    let dir = temporary();
    let authority = Authority::new();
    let files = authority.issue(dir.path(), "http", "localhost");
    let flags = ["--tls-cert", &files.cert, "--tls-key", &files.key];
    let mut nodes = Nodes::unstarted("127.0.0.1", new_ports(1), &flags);
    nodes.restart(0);
    let url = format!("--endpoints=https://localhost:{}", nodes.http_port(0));
    let roots = format!("--tls-roots={}", authority.file(dir.path(), "ca").display());
    let serves = || quorate(&["cluster", &url, &roots]).status.success();
    until("the server serves", serves);
    for (defect, reason) in DEFECTS {
        wait_for_log(&nodes, 0, reason, || {
            authority.issue_with(dir.path(), "http", "localhost", defect);
        });
        assert!(serves(), "{reason}");
    }
}

#[test]
fn t11_only_a_cluster_with_the_same_key_suspends_a_cluster_of_one() {
    let authority = Authority::new();
    let dirs = [temporary(), temporary()];
    let mut pair = unstarted(dirs[0].path(), &authority, new_ports(2));
    (0..2).for_each(|at| pair.restart(at));
    (0..2).for_each(|at| pair.wait_ready(at));
    pair.kill(0);

    let mut single = unstarted(dirs[1].path(), &authority, vec![pair.ports[0]]);
    let key = dirs[1].path().join("cluster-key");
    let same = fs::read(&key).unwrap();
    fs::write(&key, "77".repeat(32)).unwrap();
    single.restart(0);
    until("it is dialled", || single.log(0).contains("different cluster keys"));
    single.wait_ready(0);

    fs::write(&key, same).unwrap();
    until("it is suspended", || {
        http(single.http_port(0), "GET", "/readyz", "").unwrap().body.contains("has dialled it")
    });
}

/// Follows "After a server is compromised" in SECURITY.md. The third server is the attacker.
#[test]
fn a_server_whose_key_or_ca_is_withdrawn_loses_its_links_and_stays_out() {
    for flag in ["--cluster-key-file", "--peer-ca"] {
        let dir = temporary();
        let old = Authority::new();
        let mut nodes = unstarted(dir.path(), &old, new_ports(3));
        let (stolen, fresh) = if flag == "--peer-ca" {
            let new = Authority::new();
            for name in ["node-1", "node-2"] {
                new.issue(dir.path(), name, &format!("{name}.quorate"));
            }
            (format!("{}{}", old.pem(), new.pem()), new.pem())
        } else {
            ("5a".repeat(32), "77".repeat(32))
        };
        let at = nodes.extra.iter().position(|it| it == flag).unwrap();
        nodes.extra[at + 1] = format!("{}/trust-{{id}}", dir.path().display());
        let write = |at: usize, text: &str| {
            fs::write(dir.path().join(format!("trust-{}", at + 1)), text).unwrap()
        };
        (0..3).for_each(|at| write(at, &stolen));
        (0..3).for_each(|at| nodes.restart(at));
        (0..3).for_each(|at| nodes.wait_ready(at));
        let [first, _, attacker] = [0, 1, 2].map(|at| nodes.http_port(at));
        let endpoints = format!("--endpoints=http://127.0.0.1:{first}");
        let run = |args: &[&str]| quorate(&[args, &[&endpoints]].concat()).status.success();
        until("the attacker leads", || run(&["cluster", "transfer", "node-3"]));

        for text in [format!("{stolen}\n{fresh}"), format!("{fresh}\n{stolen}"), fresh] {
            (0..2).for_each(|at| wait_for_log(&nodes, at, "trust-", || write(at, &text)));
        }
        let members = || http(first, "GET", "/v1/cluster", "").unwrap().json()["nodes"].clone();
        until("the attacker is down", || members()[2]["state"] == "down");
        until("the others write", || run(&["register", "new", "--owner=a"]));
        let read = http(attacker, "GET", "/v1/cp/names/new?consistency=stale", "").unwrap();
        assert_eq!(read.status, 404, "{}", read.body);

        until("it is removed", || run(&["cluster", "remove", "node-3"]));
        nodes.kill(2);
        fs::remove_dir_all(nodes.data(2)).unwrap();
        let logged = nodes.log(2).len();
        nodes.restart(2);
        until("its attempts to join are rejected", || {
            let log = &nodes.log(2)[logged..];
            log.contains("different cluster keys") || log.contains("do not trust")
        });
        assert_eq!(members().as_array().unwrap().len(), 2);
    }
}
