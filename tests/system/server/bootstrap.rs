//! Starts real processes with empty disks, and checks their messages and the recovery steps that
//! those messages suggest.

use std::fs;
use std::path::PathBuf;

use test_support::nodes::{Nodes, free_port, http, listing, quorate, stderr};
use test_support::stream::Stream;
use test_support::until;

fn register(nodes: &Nodes, at: usize, name: &str) {
    let path = format!("/v1/cp/names/{name}");
    until("it is registered", || {
        http(nodes.http_port(at), "PUT", &path, r#"{"owner":"o"}"#)
            .is_ok_and(|response| matches!(response.status, 200 | 201))
    });
}

fn owner(nodes: &Nodes, at: usize, name: &str, level: &str) -> u16 {
    http(nodes.http_port(at), "GET", &format!("/v1/cp/names/{name}?consistency={level}"), "")
        .unwrap()
        .status
}

/// Waits until a node reports that it is not ready for this reason.
fn waits(nodes: &Nodes, at: usize, reason: &str) {
    until(
        &format!("server {} does not say {reason:?}; its log:\n{}", at + 1, nodes.log(at)),
        || {
            http(nodes.http_port(at), "GET", "/readyz", "").is_ok_and(|response| {
                response.status == 503
                    && response.json()["detail"]
                        .as_str()
                        .is_some_and(|detail| detail.contains(reason))
            })
        },
    );
}

fn lose_disk(nodes: &mut Nodes, at: usize) {
    nodes.kill(at);
    fs::remove_dir_all(nodes.data(at)).unwrap();
    nodes.restart(at);
}

#[test]
fn a_rolling_replacement_of_disks_halts_at_the_first_node_and_loses_nothing() {
    let mut nodes = Nodes::start(3, &[]);
    register(&nodes, 0, "kept");
    lose_disk(&mut nodes, 2);
    waits(&nodes, 2, "remove the member with `quorate cluster remove 3`");
    // A write to that node would reach no other node.
    assert_eq!(
        http(nodes.http_port(2), "PUT", "/v1/ap/names/ghost", r#"{"owner":"o"}"#).unwrap().status,
        503
    );
    let reason = "server node-3 has come back with an empty disk";
    until("every log says why", || (0..3).all(|at| nodes.log(at).contains(reason)));
    let status = http(nodes.http_port(0), "GET", "/v1/cluster", "").unwrap().json();
    assert!(
        status["nodes"][2]["refused"].as_str().is_some_and(|line| line.contains(reason)),
        "{status}"
    );
    let metrics = http(nodes.http_port(2), "GET", "/metrics", "").unwrap();
    assert!(
        metrics.status == 200 && metrics.body.contains("\nquorate_cp_has_quorum 0"),
        "{metrics:?}"
    );
    until("the others serve", || {
        http(nodes.http_port(0), "GET", "/readyz", "").unwrap().status == 200
    });
    assert_eq!(owner(&nodes, 1, "kept", "linearizable"), 200);

    // Follow the suggested recovery steps.
    let endpoint = format!("http://127.0.0.1:{}", nodes.http_port(0));
    let removed = quorate(&["cluster", "remove", "node-3", "--yes", "--endpoints", &endpoint]);
    assert_eq!(removed.status.code(), Some(0), "{}", stderr(&removed));
    nodes.wait_ready(2);
    assert_eq!(owner(&nodes, 2, "kept", "linearizable"), 200);
    let status = http(nodes.http_port(2), "GET", "/v1/cluster", "").unwrap().json();
    assert_eq!((&status["node"], &status["nodes"][2]["name"]), (&4.into(), &"node-3".into()));
}

#[tokio::test]
async fn the_metrics_of_a_waiting_node_also_need_an_access_token() {
    let dir = test_support::temporary();
    let file = dir.path().join("credentials");
    let made = String::from_utf8(quorate(&["credential", "new", "prometheus"]).stdout).unwrap();
    let (token, line) = made.split_once('\n').unwrap();
    fs::write(&file, line).unwrap();
    let ports = (0..2).map(|_| (free_port(), free_port())).collect();
    let mut nodes =
        Nodes::unstarted("127.0.0.1", ports, &["--credentials", file.to_str().unwrap()]);
    nodes.restart(0);
    waits(&nodes, 0, &format!("no response from 127.0.0.1:{} of --seeds", nodes.ports[1].1));
    assert_eq!(http(nodes.http_port(0), "GET", "/metrics", "").unwrap().status, 401);
    for (token, status) in [("wrong", 401), (token, 200)] {
        let addr = ([127, 0, 0, 1], nodes.http_port(0)).into();
        let bearer = format!("Bearer {token}");
        assert_eq!(
            Stream::open(addr, "/metrics", &[("Authorization", &bearer)]).await.status(),
            status
        );
    }
}

#[test]
fn a_cluster_restored_from_one_survivor_has_all_acknowledged_writes() {
    let mut nodes = Nodes::start(3, &[]);
    for at in 0..20 {
        register(&nodes, at % 3, &format!("kept-{at}"));
    }
    let token = |port: u16, name: &str| {
        let response =
            http(port, "PUT", &format!("/v1/cp/names/{name}"), r#"{"owner":"o"}"#).unwrap();
        response.json()["token"].as_str().unwrap().parse::<u64>().unwrap()
    };
    let last = token(nodes.http_port(0), "last");
    until("the survivor has it", || owner(&nodes, 1, "last", "stale") == 200);
    nodes.kill(0);
    nodes.kill(2);

    // The lost servers cannot be removed, so the error has to lead to the restore.
    let endpoint = format!("--endpoints=http://127.0.0.1:{}", nodes.http_port(1));
    until("the survivor has no quorum", || {
        http(nodes.http_port(1), "GET", "/readyz?mode=cp", "").unwrap().json()["code"]
            == "no_quorum"
    });
    until("the error names the restore", || {
        let removed = quorate(&["cluster", "remove", "3", "--timeout-ms=200", &endpoint]);
        stderr(&removed).contains("see `quorate restore --help`")
    });
    nodes.kill_all();
    let mut revived = Nodes::unstarted("127.0.0.1", vec![(free_port(), free_port())], &[]);
    let from = nodes.data(1);
    let data = revived.data(0);
    let peer = format!("127.0.0.1:{}", revived.ports[0].1);
    let args = [
        "restore",
        "--wait=0s",
        "--from",
        from.to_str().unwrap(),
        "--data",
        data.to_str().unwrap(),
        "--peer",
        &peer,
    ];
    let args = [&args[..], &["--name", "node-1"]].concat();
    let contents = || {
        let read = |(file, _): (PathBuf, u64)| {
            (fs::read(&file).unwrap(), fs::metadata(&file).unwrap().modified().unwrap(), file)
        };
        listing(&from).into_iter().map(read).collect::<Vec<_>>()
    };
    let before = contents();
    let done = quorate(&args);
    assert_eq!(done.status.code(), Some(0), "{}", stderr(&done));
    assert!(contents() == before, "the survivor's directory has changed");
    assert!(
        stderr(&done).contains("writes that this survivor had not received are lost"),
        "{}",
        stderr(&done)
    );
    revived.restart(0);
    revived.wait_ready(0);
    for at in 0..20 {
        assert_eq!(owner(&revived, 0, &format!("kept-{at}"), "linearizable"), 200);
    }
    assert!(token(revived.http_port(0), "next") > last + 1_000);
    // The survivor's own directory still works, and the directory of a running node is not read.
    nodes.restart(1);
    until("it lives", || {
        http(nodes.http_port(1), "GET", "/v1/cluster", "")
            .is_ok_and(|response| response.status == 200)
    });
    let done = quorate(&[
        "restore",
        "--wait=0s",
        "--from",
        from.to_str().unwrap(),
        "--data",
        &format!("{}-2", data.display()),
    ]);
    assert_eq!(done.status.code(), Some(3));
    assert!(stderr(&done).contains("is in use: stop its server first"), "{}", stderr(&done));

    // The error for a damaged survivor must not suggest the command that has just failed.
    for (at, file) in [(0, "identity.json"), (2, "cp.owner")] {
        fs::write(nodes.data(at).join(file), "damaged").unwrap();
        let from = nodes.data(at);
        let data = format!("{}-{file}", data.display());
        let error = stderr(&quorate(&[
            "restore",
            "--wait=0s",
            "--from",
            from.to_str().unwrap(),
            "--data",
            &data,
        ]));
        assert!(error.contains("or restore a backup") && !error.contains("--replace"), "{error}");
    }
}

#[test]
fn a_restore_from_a_directory_without_a_cluster_says_so() {
    let mut nodes = Nodes::start(1, &[]);
    let outsider = nodes.join(0, &["--cluster-id", "blue"]);
    waits(&nodes, outsider, "--cluster-id is blue, but the seed node-1 is in another cluster");
    nodes.kill(outsider);

    let target = nodes.dir.path().join("restored");
    for (from, reason) in [
        (nodes.data(outsider), "has never been in a cluster"),
        (nodes.data(0).join("raft"), "has no identity.json"),
        (nodes.data(0).join("identity.json"), "Not a directory"),
    ] {
        let [from, data] = [&from, &target].map(|path| path.to_str().unwrap());
        let error = stderr(&quorate(&["restore", "--wait=0s", "--from", from, "--data", data]));
        assert!(error.contains(from) && error.contains(reason), "{error}");
    }
}

#[test]
fn can_stop_says_no_as_soon_as_a_voter_has_died_and_until_it_is_replaced() {
    let mut nodes = Nodes::start(3, &[]);
    let endpoint = format!("--endpoints=http://127.0.0.1:{}", nodes.http_port(0));
    let can_stop = |node: &[&str]| {
        quorate(&[&["cluster", "can-stop", &endpoint], node].concat()).status.code()
    };
    until("any server may stop", || can_stop(&[]) == Some(0));
    assert_eq!(can_stop(&["node-9"]), Some(1));

    nodes.kill(2);
    assert_eq!([can_stop(&["node-2"]), can_stop(&[])], [Some(1); 2]);
    until("the dead server may stop", || can_stop(&["node-3"]) == Some(0));
    let new = nodes.join(0, &[]);
    waits(&nodes, new, "run `quorate cluster remove 3`");
    assert_eq!(can_stop(&["node-2"]), Some(1));
    let shown = String::from_utf8(quorate(&["cluster", &endpoint]).stdout).unwrap();
    assert!(shown.contains("2 of 3 voters are healthy, 0 more may fail"), "{shown}");

    assert!(quorate(&["cluster", "remove", "3", &endpoint]).status.success());
    until("the next server may stop", || can_stop(&["node-2"]) == Some(0));
}
