//! Real servers in both modes, through a network partition and a restart, and under TLS.
//!
//! This shows that the parts work together, and `cargo test-system` has the thorough tests.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::{Value, json};
use test_support::nodes::{HttpResponse, Nodes, free_port, http, quorate, quorate_path, stderr};
use test_support::until;

const SERVERS: [usize; 3] = [0, 1, 2];
const MINORITY: usize = 0;
const MAJORITY: usize = 1;

fn register(nodes: &Nodes, server: usize, path: &str, owner: &str) -> HttpResponse {
    http(nodes.http_port(server), "PUT", path, &json!({ "owner": owner }).to_string()).unwrap()
}

/// Returns the owner of a name, if the server can serve the lookup and finds the name.
fn owner(nodes: &Nodes, server: usize, path: &str) -> Option<String> {
    let response = http(nodes.http_port(server), "GET", path, "").unwrap();
    (response.status == 200).then(|| response.json()["owner"].as_str().unwrap().to_owned())
}

/// Waits until all servers report the same owner of a name, and returns that owner.
fn agreed_owner(nodes: &Nodes, path: &str) -> String {
    let mut agreed = None;
    until(&format!("all servers agree on {path}"), || {
        let [first, others @ ..] = SERVERS.map(|server| owner(nodes, server, path));
        agreed = first;
        agreed.is_some() && others.iter().all(|other| *other == agreed)
    });
    agreed.unwrap()
}

#[test]
fn cp_rejects_writes_in_a_minority_and_loses_nothing_when_all_servers_are_killed() {
    const NAME: &str = "/v1/cp/names/scheduler";
    let mut nodes = Nodes::start(SERVERS.len(), &["--enable-faults"]);

    nodes.isolate(MINORITY);
    // Until the server has noticed the partition, the outcome is `unknown`.
    until("the minority rejects a write", || {
        let response = register(&nodes, MINORITY, NAME, "alice");
        assert!(response.status >= 500, "{response:?}");
        response.json()["outcome"] == "not_applied"
    });
    // The majority may have to elect a leader first. Registering again is idempotent.
    until("the majority accepts a write", || {
        matches!(register(&nodes, MAJORITY, NAME, "bob").status, 200 | 201)
    });
    // A stale read would be "not found".
    let lookup = http(nodes.http_port(MINORITY), "GET", NAME, "").unwrap();
    assert!(lookup.status >= 500, "{lookup:?}");

    nodes.heal(MINORITY);
    assert_eq!(agreed_owner(&nodes, NAME), "bob");

    nodes.kill_all();
    SERVERS.into_iter().for_each(|server| nodes.restart(server));
    SERVERS.into_iter().for_each(|server| nodes.wait_ready(server));
    assert_eq!(agreed_owner(&nodes, NAME), "bob");
}

#[test]
fn ap_accepts_writes_on_both_sides_converges_and_refills_a_restarted_server() {
    const NAME: &str = "/v1/ap/names/scheduler";
    let mut nodes = Nodes::start(SERVERS.len(), &["--enable-faults"]);

    nodes.isolate(MINORITY);
    for (server, worker) in [(MINORITY, "alice"), (MAJORITY, "bob")] {
        let granted = register(&nodes, server, NAME, worker);
        assert_eq!(granted.status, 201, "{granted:?}");
    }
    assert_eq!(owner(&nodes, MINORITY, NAME).as_deref(), Some("alice"));
    assert_eq!(owner(&nodes, MAJORITY, NAME).as_deref(), Some("bob"));

    nodes.heal(MINORITY);
    let winner = agreed_owner(&nodes, NAME);

    nodes.kill(MINORITY);
    nodes.restart(MINORITY);
    nodes.wait_ready(MINORITY);
    assert_eq!(agreed_owner(&nodes, NAME), winner);
}

#[test]
fn only_a_debug_build_warns_that_it_is_slow() {
    let mut nodes = Nodes::unstarted("127.0.0.1", vec![(free_port(), free_port())], &[]);
    nodes.environment.push(("RUST_LOG", "warn".to_owned()));
    nodes.restart(0);
    nodes.wait_ready(0);
    assert!(nodes.end(0).success());
    let log = nodes.log(0);
    assert_eq!(log.contains("this is a debug build"), cfg!(debug_assertions), "{log}");
}

/// Moves a file of `quorate provision` from the machines 10.0.0.N to the ports of `nodes`.
fn on_loopback(nodes: &Nodes, file: &Path) -> String {
    let mut text = fs::read_to_string(file).unwrap();
    for (server, (http, peer)) in nodes.ports.iter().enumerate() {
        let host = format!("10.0.0.{}", server + 1);
        text = text.replace(&format!("{host}:7401"), &format!("localhost:{http}"));
        text = text.replace(&format!("{host}:7501"), &format!("127.0.0.1:{peer}"));
    }
    text
}

/// Starts a server with the files and settings of its directory.
fn start_provisioned(nodes: &mut Nodes, secrets: &Path, server: usize) {
    let dir = secrets.join(format!("db{}", server + 1));
    let settings = on_loopback(nodes, &dir.join("quorate.env"))
        .replace("0.0.0.0:7401", &format!("127.0.0.1:{}", nodes.ports[server].0))
        .replace("0.0.0.0:7501", &format!("127.0.0.1:{}", nodes.ports[server].1))
        .replace("/etc/quorate", dir.to_str().unwrap());

    let mut command = Command::new(quorate_path());
    command.args(["serve", "--exit-with-stdin", "--found-after-ms", "0", "--data"]);
    command.arg(nodes.data(server));
    command.envs(settings.lines().map(|line| line.split_once('=').unwrap()));

    let log = File::create(nodes.dir.path().join(format!("node-{}.log", server + 1))).unwrap();
    command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(log);
    nodes.restart_by(server, |_| command.spawn());
}

/// Repeats a command with the script `admin` until it succeeds, and returns its JSON output.
fn as_admin(nodes: &Nodes, secrets: &Path, args: &[&str]) -> Value {
    let script = secrets.join("admin");
    let programs = Path::new(quorate_path()).parent().unwrap();
    let mut command = Command::new("/bin/sh");
    command.arg("-c").arg(on_loopback(nodes, &script)).arg(script).args(args).arg("--json");
    command.env("PATH", format!("{}:/usr/bin:/bin", programs.display()));

    let mut printed = Vec::new();
    until(&format!("{args:?} succeeds"), || {
        let output = command.output().unwrap();
        printed = output.stdout;
        output.status.success()
    });
    serde_json::from_slice(&printed).unwrap()
}

#[test]
fn provisioned_servers_form_a_secure_cluster_which_a_fourth_one_joins() {
    let ports = (0..4).map(|_| (free_port(), free_port())).collect();
    let mut nodes = Nodes::unstarted("127.0.0.1", ports, &[]);
    let secrets = nodes.dir.path().join("secrets");
    let provision = |args: &[&str]| {
        let output = quorate(&[&["provision", secrets.to_str().unwrap()], args].concat());
        assert!(output.status.success(), "{}", stderr(&output));
    };

    provision(&["db1=10.0.0.1", "db2=10.0.0.2", "db3=10.0.0.3"]);
    SERVERS.into_iter().for_each(|server| start_provisioned(&mut nodes, &secrets, server));
    as_admin(&nodes, &secrets, &["register", "scheduler", "--owner", "bob"]);
    let status = as_admin(&nodes, &secrets, &["cluster"]);

    provision(&["db4=10.0.0.4", "--cluster-id", status["cluster"].as_str().unwrap()]);
    start_provisioned(&mut nodes, &secrets, 3);
    let fourth = format!("--endpoints=https://localhost:{}", nodes.http_port(3));
    assert_eq!(as_admin(&nodes, &secrets, &["whereis", "scheduler", &fourth])["owner"], "bob");

    let roots = format!("--tls-roots={}", secrets.join("ca.crt").display());
    let anonymous = quorate(&["whereis", "scheduler", &fourth, &roots]);
    assert!(stderr(&anonymous).contains("access token"), "{anonymous:?}");
}
