//! The credentials that a cluster keeps, through the commands and real servers.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Output};
use std::time::{Duration, Instant};

use quorate_api::Permissions;
use quorate_referee::internals::systems::NodeDisk;
use quorate_server::{Rights, TokenHash, create_credential};
use serde_json::{Value, json};
use test_support::nodes::{Nodes, free_port, quorate, quorate_path, stderr};
use test_support::until;

const AP: &str = "GET /v1/ap/names";

/// Three servers, and the access token of their admin.
struct Secured {
    nodes: Nodes,
    admin: String,
}

/// Returns an access token, and its line for a file.
fn line(name: &str, admin: bool) -> (String, String) {
    let write = vec![format!("{name}/")];
    let made = create_credential(&Rights::new(
        name.parse().unwrap(),
        Permissions { write, admin, ..Permissions::default() },
    ));
    (made.token, made.line)
}

fn id(token: &str) -> String {
    TokenHash::of(token.as_bytes()).id()
}

fn stdout(output: &Output) -> String {
    assert!(output.status.success(), "{}", stderr(output));
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

fn unstarted(count: usize) -> Nodes {
    let ports = (0..count).map(|_| (free_port(), free_port())).collect();
    Nodes::unstarted("127.0.0.1", ports, &["--enable-faults"])
}

impl Secured {
    /// Starts servers that all have these lines, and an admin's, in the file of this flag.
    fn start(mut nodes: Nodes, flag: &str, lines: &[&str]) -> Self {
        let (admin, admin_line) = line("admin", true);
        let file = nodes.dir.path().join("credentials");
        fs::write(&file, [lines, &[&admin_line]].concat().join("\n")).unwrap();
        nodes.extra.push(format!("{flag}={}", file.display()));

        (0..nodes.ports.len()).for_each(|at| nodes.restart(at));
        (0..nodes.ports.len()).for_each(|at| nodes.wait_ready(at));
        Self { nodes, admin }
    }

    /// Starts servers whose flags no longer mention credentials when they restart.
    fn with_initial_admin(nodes: Nodes) -> Self {
        let mut cluster = Self::start(nodes, "--initial-credentials", &[]);
        until("the admin is imported", || cluster.list()["credentials"][0]["name"] == "admin");
        cluster.nodes.extra.pop();
        cluster
    }

    fn run_as(&self, token: &str, args: &str) -> Output {
        let file = self.nodes.dir.path().join(id(token));
        fs::write(&file, token).unwrap();
        let endpoints = self.nodes.ports.iter().map(|(http, _)| format!("127.0.0.1:{http}"));
        let mut command = Command::new(quorate_path());
        command.args(args.split(' ')).current_dir(self.nodes.dir.path());
        command.env("QUORATE_ENDPOINTS", Vec::from_iter(endpoints).join(","));
        command.env("QUORATE_CREDENTIAL_FILE", file).output().unwrap()
    }

    fn run(&self, args: &str) -> Output {
        self.run_as(&self.admin, args)
    }

    fn create(&self, args: &str) -> String {
        stdout(&self.run(&format!("credential create {args}")))
    }

    fn list(&self) -> Value {
        serde_json::from_str(&stdout(&self.run("credential list --json"))).unwrap()
    }

    /// Sends a request, whose method and path are in `call`.
    fn send(&self, at: usize, token: &str, call: &str, body: &str) -> Option<TcpStream> {
        let mut socket = TcpStream::connect(("127.0.0.1", self.nodes.http_port(at))).ok()?;
        socket.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
        let head = format!("Host: x\r\nConnection: close\r\nAuthorization: Bearer {token}");
        let length = body.len();
        write!(socket, "{call} HTTP/1.1\r\n{head}\r\nContent-Length: {length}\r\n\r\n{body}")
            .ok()?;
        Some(socket)
    }

    /// Returns the status of a request, or 0 if the server is down.
    fn status(&self, at: usize, token: &str, call: &str) -> u16 {
        self.send(at, token, call, "").map_or(0, |mut socket| read_status(&mut socket))
    }

    fn statuses(&self, token: &str, call: &str) -> Vec<u16> {
        (0..self.nodes.ports.len()).map(|at| self.status(at, token, call)).collect()
    }

    fn open_watch(&self, at: usize, token: &str) -> TcpStream {
        let mut socket = self.send(at, token, "GET /v1/cp/watch?name=team/x", "").unwrap();
        assert_eq!(read_status(&mut socket), 200);
        socket
    }

    /// Follows a server through its start, in which it must neither accept the revoked access
    /// token nor reject the valid one.
    fn expect_safe_start(&self, at: usize, valid: &str, revoked: &str) {
        until("the server rejects the revoked access token", || {
            let [valid, revoked, at_status] =
                [(valid, AP), (revoked, AP), (revoked, "GET /v1/cluster")]
                    .map(|(token, call)| self.status(at, token, call));
            assert!([0, 503, 200].contains(&valid), "{valid}");
            assert!([revoked, at_status].iter().all(|status| [0, 503, 401].contains(status)));
            (valid, revoked) == (200, 401)
        });
    }

    /// Checks that a server waits for longer than a restart with a copy does.
    fn expect_waiting(&self, at: usize, token: &str) {
        until("the server responds", || self.status(at, token, AP) == 503);
        std::thread::sleep(Duration::from_secs(4));
        assert_eq!(self.status(at, token, AP), 503);
    }

    /// Makes the first server the leader, so that a test can disturb the others.
    fn lead_from_first(&self) {
        stdout(&self.run("cluster transfer node-1"));
    }
}

fn read_status(socket: &mut TcpStream) -> u16 {
    let mut head = [0; 12];
    socket
        .read_exact(&mut head)
        .map_or(0, |()| String::from_utf8_lossy(&head[9..]).parse().unwrap())
}

fn expect_end(mut stream: TcpStream) {
    let read = stream.read_to_end(&mut Vec::new());
    assert!(read.is_ok() || read.unwrap_err().kind() == std::io::ErrorKind::ConnectionReset);
}

#[test]
fn an_access_token_works_everywhere_when_it_is_created_and_nowhere_when_it_is_revoked() {
    let cluster = Secured::with_initial_admin(unstarted(3));
    let old = cluster.create("team --write team/");
    assert_eq!(cluster.statuses(&old, AP), [200; 3]);
    assert_eq!(cluster.statuses(&old, "GET /v1/ap/names/other"), [403; 3]);

    // A rotation. The stream keeps the old access token in use, long after its request.
    let new = cluster.create("team");
    let first_watch = cluster.open_watch(2, &old);
    let last_uses =
        || [0, 1].map(|at| cluster.list()["credentials"][1]["tokens"][at]["last_used_at"].clone());
    let [first_use, unused] = last_uses();
    assert!(first_use.is_string() && unused.is_null());
    until("the stream counts as a use", || last_uses()[0] != first_use);

    // The last use stands still once the server has noticed the end of the stream.
    drop(first_watch);
    let mut previous = (Instant::now(), last_uses()[0].clone());
    until("the use has ended", || {
        let [last_use, _] = last_uses();
        if last_use != previous.1 {
            previous = (Instant::now(), last_use);
        }
        previous.0.elapsed() > Duration::from_millis(1_100)
    });
    assert!(previous.1.as_str() > first_use.as_str(), "{} after {first_use}", previous.1);

    let watch = cluster.open_watch(2, &old);
    stdout(&cluster.run(&format!("credential revoke team {}", id(&old))));
    assert_eq!(
        (cluster.statuses(&old, AP), cluster.statuses(&new, AP)),
        (vec![401; 3], vec![200; 3])
    );
    expect_end(watch);

    stdout(&cluster.run("credential update team --read other"));
    assert_eq!(cluster.statuses(&new, "GET /v1/ap/names/other"), [404; 3]);

    let short = cluster.create("team --ttl 3s");
    expect_end(cluster.open_watch(1, &cluster.create("brief --read team/ --ttl 3s")));
    assert_eq!(cluster.statuses(&short, AP), [401; 3]);

    for (args, code, expected) in [
        ("credential revoke admin", 1, "must have an admin"),
        ("credential revoke nobody", 1, "has no credential nobody"),
        ("credential create team --admin", 1, "other permissions"),
        ("credential create taem", 1, "there is no credential taem"),
        (&format!("credential revoke {new}"), 64, "this is an access token"),
        (&format!("credential revoke team {new}"), 64, "has 12 digits"),
        (&format!("lease revoke-all {new}"), 64, "this is an access token"),
    ] {
        let output = cluster.run(args);
        assert!(
            stderr(&output).contains(expected) && !stderr(&output).contains(&new),
            "{output:?}"
        );
        assert_eq!(output.status.code(), Some(code), "{output:?}");
    }
    assert!(stderr(&cluster.run_as(&new, "credential list")).contains("may not list credentials"));

    assert!(
        stderr(&cluster.run(&format!("credential create a --read {new}"))).contains("remove it")
    );
    for call in
        [format!("DELETE /v1/credentials/{new}/leases"), format!("DELETE /v1/names/a?token={new}")]
    {
        let mut response = String::new();
        cluster.send(0, &cluster.admin, &call, "").unwrap().read_to_string(&mut response).unwrap();
        assert!(!response.contains(&new[8..48]), "{response}");
    }

    let logs = String::from_iter((0..3).map(|at| cluster.nodes.log(at)));
    for call in ["add access token", "revoke access token", "update credential"] {
        assert!(logs.lines().any(|line| line.contains(call) && line.contains("team")), "{logs}");
    }
    assert!(![old, new, cluster.admin].iter().any(|token| logs.contains(token)));
}

#[test]
fn a_revoked_access_token_is_rejected_after_downtime_on_a_new_server_and_despite_a_file() {
    let (leaked, leaked_line) = line("team", false);
    let mut cluster = Secured::start(unstarted(3), "--credentials", &[&leaked_line]);
    assert!(stdout(&cluster.run("credential import credentials")).contains("2 access tokens"));
    cluster.lead_from_first();

    cluster.nodes.kill(2);
    let valid = cluster.create("team");
    let revoking = cluster.run(&format!("credential revoke team {}", id(&leaked)));
    assert!(stderr(&revoking).contains("not confirmed by node-3"), "{revoking:?}");
    assert_eq!(revoking.status.code(), Some(2));

    cluster.nodes.restart(2);
    cluster.expect_safe_start(2, &valid, &leaked);
    assert!(stdout(&cluster.run("credential import credentials")).contains("stays revoked"));
    assert_eq!(cluster.statuses(&leaked, AP), [401; 3]);

    // The new server has no flag that mentions credentials, and gets them in a snapshot or the log.
    cluster.nodes.extra.pop();
    let newcomer = cluster.nodes.join(0, &[]);
    cluster.expect_safe_start(newcomer, &valid, &leaked);

    // Without a quorum, `ap` is served from the copy on the disk.
    cluster.nodes.kill_all();
    cluster.nodes.restart(2);
    cluster.expect_safe_start(2, &valid, &leaked);

    // A server whose copy is damaged serves nobody until it reaches a quorum.
    cluster.nodes.kill(2);
    fs::write(cluster.nodes.data(2).join("credentials.copy"), "").unwrap();
    cluster.nodes.restart(2);
    cluster.expect_waiting(2, "");
    (0..2).for_each(|at| cluster.nodes.restart(at));
    cluster.expect_safe_start(2, &valid, &leaked);
}

#[test]
fn a_server_that_misses_changes_serves_only_the_unchanged_access_tokens() {
    if !crate::full_disk::in_own_mounts(
        "cluster_credentials::a_server_that_misses_changes_serves_only_the_unchanged_access_tokens",
    ) {
        return;
    }
    let nodes = unstarted(3);
    let disk = NodeDisk::new(&nodes.data(2)).unwrap();
    let mut cluster = Secured::with_initial_admin(nodes);
    let leaked = cluster.create("team --write team/");
    let narrowed = cluster.create("other --write other/");
    cluster.lead_from_first();

    // With a current copy, the server serves `ap` although `cp` cannot start.
    cluster.nodes.kill(2);
    disk.fill().unwrap();
    cluster.nodes.restart(2);
    cluster.expect_safe_start(2, &leaked, "unknown");

    assert_eq!(cluster.run("credential revoke team").status.code(), Some(2));
    until("the server has noticed", || cluster.status(2, &leaked, AP) == 503);
    assert_eq!(cluster.status(2, "", "GET /readyz?mode=ap"), 503);
    until("the others are served", || cluster.status(2, &narrowed, AP) == 200);

    // The server follows further changes, but grants nothing on the word of a peer.
    let added = String::from_utf8(cluster.run("credential create late --metrics").stdout).unwrap();
    cluster.run("credential update other --read other/");
    until("the old permissions are withdrawn", || cluster.status(2, &narrowed, AP) == 503);
    until("the admin is served", || cluster.status(2, &cluster.admin, AP) == 200);
    assert_eq!(cluster.statuses(added.trim(), AP), [200, 200, 503]);
    assert_eq!(cluster.statuses(&leaked, AP), [401, 401, 503]);

    // The outdated copy does not come back with a restart.
    until("the copy is deleted", || !cluster.nodes.data(2).join("credentials.copy").exists());
    cluster.nodes.kill_all();
    cluster.nodes.restart(2);
    cluster.expect_waiting(2, &leaked);

    (0..2).for_each(|at| cluster.nodes.restart(at));
    disk.empty().unwrap();
    cluster.expect_safe_start(2, &cluster.admin, &leaked);
    cluster.nodes.kill_all();
}

#[test]
fn a_server_that_has_heard_of_a_revocation_remembers_it_beside_an_outdated_peer() {
    let cluster = Secured::with_initial_admin(unstarted(5));
    let leaked = cluster.create("team --write team/");
    cluster.lead_from_first();

    let status: Value = serde_json::from_slice(&cluster.run("cluster --json").stdout).unwrap();
    let nodes = status["nodes"].as_array().unwrap();
    let set_links = |at: usize, links: &[(&str, &Value)]| {
        let mut faults = json!({});
        for (name, link) in links {
            let node = nodes.iter().find(|node| node["name"] == *name).unwrap();
            faults["peers"][node["id"].to_string()] = (*link).clone();
        }
        let socket = cluster.send(at, &cluster.admin, "PUT /v1/faults", &faults.to_string());
        assert_eq!(read_status(&mut socket.unwrap()), 200);
    };

    // The fifth server reaches the fourth, and slowly the two current followers. These lose two
    // links each, like the leader, so that none of them takes over.
    let cut = json!({ "incoming": { "drop": true }, "outgoing": { "drop": true } });
    let slow = json!({ "incoming": { "delay_ms": 300 }, "outgoing": { "delay_ms": 300 } });
    set_links(0, &[("node-4", &cut), ("node-5", &cut)]);
    set_links(1, &[("node-3", &cut), ("node-4", &cut), ("node-5", &slow)]);
    set_links(2, &[("node-4", &cut), ("node-5", &slow)]);

    cluster.run("credential revoke team");
    until("the revocation is noticed", || cluster.status(4, &leaked, AP) == 503);
    until("the admin is served", || cluster.status(4, &cluster.admin, AP) == 200);

    (1..3).for_each(|at| set_links(at, &[("node-4", &cut), ("node-5", &cut)]));
    std::thread::sleep(Duration::from_secs(4));
    assert_eq!([&leaked, &cluster.admin].map(|token| cluster.status(4, token, AP)), [503, 200]);
}

#[test]
fn the_first_credential_closes_all_servers_and_needs_all_of_them_and_a_closed_peer_port() {
    let mut cluster = Secured { nodes: Nodes::start(3, &[]), admin: "none".to_owned() };
    cluster.lead_from_first();
    let rejection = |cluster: &Secured| stderr(&cluster.run("credential create admin --admin"));

    cluster.nodes.kill(2);
    assert!(rejection(&cluster).contains("node-3 does not respond"));
    cluster.nodes.peer_host = "0.0.0.0";
    cluster.nodes.restart(2);
    cluster.nodes.wait_ready(2);
    until("the open port is named", || rejection(&cluster).contains("peer port of node-3"));

    cluster.nodes.kill(2);
    cluster.nodes.extra.push("--allow-open-peer-port".to_owned());
    cluster.nodes.restart(2);
    cluster.nodes.wait_ready(2);
    until("the rule is named", || {
        stderr(&cluster.run("credential create team --metrics")).contains("an admin")
    });

    let watch = cluster.open_watch(1, "none");
    let admin = cluster.create("admin --admin");
    assert_eq!(
        (cluster.statuses("none", AP), cluster.statuses(&admin, AP)),
        (vec![401; 3], vec![200; 3])
    );
    expect_end(watch);

    // A member is not exempt from the check of its peer port.
    cluster.nodes.kill(2);
    cluster.nodes.extra.pop();
    cluster.nodes.restart(2);
    assert!(!cluster.nodes.wait_ended(2).success());
    assert!(cluster.nodes.last_log_line(2).contains("--allow-open-peer-port"));
}

#[test]
fn neither_a_backup_nor_a_look_at_a_lease_needs_an_admin_and_a_restore_has_the_tokens() {
    let mut cluster = Secured::with_initial_admin(unstarted(1));
    let [team, nightly, on_call, leaked] =
        ["team --write team/", "nightly --backup", "on-call --inspect", "team"]
            .map(|args| cluster.create(args));
    stdout(&cluster.run(&format!("credential revoke team {}", id(&leaked))));

    let lease = json!({ "lease": "held", "ttl_ms": 600_000 }).to_string();
    let lock = json!({ "owner": "a", "lease": "held" }).to_string();
    for (call, body) in
        [("POST /v1/cp/leases", lease), ("PUT /v1/cp/names/team%2Flock", lock.clone())]
    {
        assert_eq!(read_status(&mut cluster.send(0, &team, call, &body).unwrap()), 201, "{call}");
    }
    let shown = stdout(&cluster.run_as(&on_call, "lease get held"));
    assert!(shown.contains("team/lock") && shown.replace("team/", "").contains("team"), "{shown}");
    assert!(stdout(&cluster.run_as(&on_call, "lease list")).contains("held"));
    for call in
        ["DELETE /v1/cp/leases/held", "POST /v1/cp/leases/held/keepalive", "GET /v1/cluster/backup"]
    {
        assert_eq!(cluster.status(0, &on_call, call), 403, "{call}");
    }
    assert_eq!(cluster.status(0, &nightly, "GET /v1/cp/names/team%2Flock"), 403);
    stdout(&cluster.run_as(&nightly, "backup table.backup"));

    cluster.nodes.kill(0);
    fs::remove_dir_all(cluster.nodes.data(0)).unwrap();
    let backup = cluster.nodes.dir.path().join("table.backup");
    let data = format!("--data={}", cluster.nodes.data(0).display());
    let peer = format!("--peer=127.0.0.1:{}", cluster.nodes.ports[0].1);
    let restored =
        quorate(&["restore", backup.to_str().unwrap(), &data, &peer, "--name=node-1", "--wait=0s"]);
    assert!(stdout(&restored).contains("4 access tokens"), "{restored:?}");

    cluster.nodes.restart(0);
    cluster.expect_safe_start(0, &team, &leaked);
    assert_eq!(cluster.status(0, &team, "POST /v1/cp/leases/held/keepalive"), 200);
}

#[test]
fn a_file_gets_a_new_access_token_only_once_the_cluster_has_it() {
    let mut cluster = Secured::with_initial_admin(unstarted(1));
    let file = cluster.nodes.dir.path().join("token");
    let token = || fs::read_to_string(&file).unwrap().trim().to_owned();
    let mode = || fs::metadata(&file).unwrap().permissions().mode() & 0o777;

    assert!(!cluster.create("team --inspect --output token").contains("quorate_"));
    let first = token();
    assert_eq!((mode(), cluster.status(0, &first, AP)), (0o600, 200));
    assert!(!stderr(&cluster.run_as(&first, "cluster can-stop")).contains("forbidden"));

    // A service's group keeps its access, and a leaked access token is revoked by its value.
    fs::set_permissions(&file, fs::Permissions::from_mode(0o640)).unwrap();
    cluster.create("team --output token");
    let second = token();
    stdout(&cluster.run(&format!("credential revoke --token-file {}", id(&first))));
    assert_eq!([&first, &second].map(|it| cluster.status(0, it, AP)), [401, 200]);
    assert_eq!(mode(), 0o640);

    assert_eq!(cluster.run("credential create team --output missing/token").status.code(), Some(3));
    assert_eq!(cluster.list()["credentials"][1]["tokens"].as_array().unwrap().len(), 1);

    assert!(!cluster.run("credential create taem --output token").status.success());
    assert!(!cluster.run("credential new team --output token").status.success());
    cluster.nodes.kill(0);
    assert!(
        !cluster.run("credential create team --output token --timeout-ms 200").status.success()
    );
    assert_eq!(token(), second);
}

#[test]
fn a_cluster_takes_ten_thousand_access_tokens_and_no_more() {
    let cluster = Secured::with_initial_admin(unstarted(1));
    let made = Vec::from_iter((1..10_000).map(|number| line(&format!("team-{number}"), false)));
    let lines = String::from_iter(made.iter().map(|(_, line)| format!("{line}\n")));
    fs::write(cluster.nodes.dir.path().join("many"), lines).unwrap();

    assert!(stdout(&cluster.run("credential import many")).contains("9999 access tokens"));
    assert_eq!(cluster.status(0, &made[9_998].0, AP), 200);
    assert!(stderr(&cluster.run("credential create more --metrics")).contains("at most 10000"));
    stdout(&cluster.run("credential revoke team-1"));
    cluster.create("more --metrics");
}

#[test]
fn a_server_that_resumes_does_not_accept_a_token_that_was_revoked_during_its_pause() {
    let cluster = Secured::with_initial_admin(unstarted(3));
    let leaked = cluster.create("team --write team/");
    cluster.create("other --write other/");
    cluster.lead_from_first();
    let signal = |name: &str| {
        let sent = Command::new("kill").args([name, &cluster.nodes.pid(2).to_string()]).status();
        assert!(sent.unwrap().success());
    };

    // The server begins to watch for pauses at its next comparison.
    std::thread::sleep(Duration::from_millis(1_500));
    signal("-STOP");
    let began = Instant::now();
    let mut over_http =
        cluster.send(0, &cluster.admin, "DELETE /v1/credentials/other", "").unwrap();
    let waited = std::thread::scope(|scope| {
        scope.spawn(|| assert_eq!(cluster.run("credential revoke team").status.code(), Some(2)));
        assert_eq!(read_status(&mut over_http), 200);
        assert!(began.elapsed() >= Duration::from_secs(3), "the default timeout ends the wait");
        began.elapsed()
    });
    let waiting = [(); 20].map(|()| cluster.send(2, &leaked, AP, "").unwrap());
    signal("-CONT");

    for mut socket in waiting {
        let status = read_status(&mut socket);
        assert!([401, 503].contains(&status), "{status}, after a revocation of {waited:?}");
    }
    cluster.expect_safe_start(2, &cluster.admin, &leaked);
}

#[test]
fn the_initial_credentials_of_one_follower_protect_all_servers() {
    let mut cluster = Secured { nodes: Nodes::start(3, &[]), admin: "none".to_owned() };
    cluster.lead_from_first();

    let (admin, line) = line("admin", true);
    let file = cluster.nodes.dir.path().join("credentials");
    fs::write(&file, line).unwrap();
    cluster.nodes.kill(2);
    cluster.nodes.extra.push(format!("--initial-credentials={}", file.display()));
    cluster.nodes.restart(2);

    until("all servers are closed", || cluster.statuses("none", AP) == [401; 3]);
    assert_eq!(cluster.statuses(&admin, AP), [200; 3]);
}

#[test]
fn initial_credentials_that_are_written_after_the_start_are_imported() {
    let mut nodes = unstarted(1);
    let file = nodes.dir.path().join("credentials");
    fs::write(&file, "").unwrap();
    nodes.extra.push(format!("--initial-credentials={}", file.display()));
    nodes.restart(0);

    let (admin, line) = line("admin", true);
    let cluster = Secured { nodes, admin };
    until("the server has started without access tokens", || {
        let mut response = String::new();
        let socket = cluster.send(0, &cluster.admin, AP, "");
        socket.is_some_and(|mut it| it.read_to_string(&mut response).is_ok())
            && response.contains("has none yet")
    });

    fs::write(&file, line).unwrap();
    until("the server has read the file", || cluster.status(0, &cluster.admin, AP) == 200);
    until("the admin is imported", || cluster.list()["credentials"][0]["name"] == "admin");
}

#[test]
fn a_lock_holder_says_that_its_access_token_was_revoked() {
    let cluster = Secured::with_initial_admin(unstarted(1));
    let team = cluster.create("team --write team/");
    let holder = std::thread::scope(|scope| {
        let holding = scope.spawn(|| cluster.run_as(&team, "lock team/job --ttl 3s -- sleep 60"));
        until("the lock is held", || cluster.status(0, &team, "GET /v1/names/team%2Fjob") == 200);
        stdout(&cluster.run("credential revoke team"));
        holding.join().unwrap()
    });
    assert!(stderr(&holder).contains("was revoked"), "{holder:?}");
}

#[test]
fn t17_no_request_is_served_with_a_token_that_was_revoked_while_its_server_was_partitioned() {
    let cluster = Secured::with_initial_admin(unstarted(3));
    let leaked = cluster.create("team --write team/");
    cluster.lead_from_first();
    let call = |token: &str, call: &str, body: &str| {
        read_status(&mut cluster.send(2, token, call, body).unwrap())
    };
    assert_eq!(call(&leaked, "POST /v1/cp/leases", r#"{"lease":"l","ttl_ms":600000}"#), 201);

    let dropped = json!({ "incoming": { "drop": true }, "outgoing": { "drop": true } });
    let partition = json!({ "peers": { "1": dropped, "2": dropped } }).to_string();
    assert_eq!(call(&cluster.admin, "PUT /v1/faults", &partition), 200);
    let revocation = "DELETE /v1/credentials/team";
    assert_eq!(cluster.status(0, &cluster.admin, revocation), 200);

    // The program keeps retrying while the partition heals, until the server knows better.
    let requests = [
        ("PUT /v1/cp/names/team%2Fa", r#"{"owner":"o"}"#),
        ("POST /v1/cp/leases/l/keepalive", ""),
        ("GET /v1/cp/names", ""),
        ("GET /v1/cp/watch?initial=true", ""),
    ];
    std::thread::scope(|scope| {
        for (request, body) in requests {
            let call = &call;
            let leaked = &leaked;
            scope.spawn(move || {
                until("the server rejects the access token", || {
                    let status = call(leaked, request, body);
                    assert!([401, 408, 503, 504, 0].contains(&status), "{request}: {status}");
                    status == 401
                });
            });
        }
        assert_eq!(call(&cluster.admin, "PUT /v1/faults", r#"{"peers":{}}"#), 200);
    });
    assert_eq!(cluster.status(0, &cluster.admin, "GET /v1/cp/names/team%2Fa"), 404);
}
