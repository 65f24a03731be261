//! `/metrics` and its uses: alerts, a dashboard, and diagnosing an incident.

use std::collections::BTreeSet;
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use test_support::nodes::{Nodes, free_port, http};
use test_support::{skipped, temporary};

use crate::agent::support::node_and_agent;

const SOON: Duration = Duration::from_secs(60);
const PARTITION: &str = r#"{"peers":{"2":{"incoming":{"drop":true},"outgoing":{"drop":true}}}}"#;

/// The metrics of a node or an agent.
struct Metrics(String);

impl Metrics {
    fn of(nodes: &Nodes, at: usize) -> Self {
        let response = http(nodes.http_port(at), "GET", "/metrics", "").unwrap();
        assert_eq!(response.status, 200, "{}", response.body);
        Self(response.body)
    }

    /// Returns the sum of all samples of this name that have all these labels.
    fn sum(&self, name: &str, labels: &[&str]) -> f64 {
        let samples = self.0.lines().filter(|line| {
            let own = line.strip_prefix(name).is_some_and(|rest| rest.starts_with([' ', '{']));
            own && labels.iter().all(|label| line.contains(label))
        });
        samples.map(|line| line.rsplit_once(' ').unwrap().1.parse::<f64>().unwrap()).sum()
    }

    fn names(&self) -> BTreeSet<&str> {
        self.0.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next()).collect()
    }
}

/// Waits until a node's metric satisfies the condition.
fn until(nodes: &Nodes, at: usize, name: &str, labels: &[&str], wanted: impl Fn(f64) -> bool) {
    let begun = Instant::now();
    loop {
        let metrics = Metrics::of(nodes, at);
        if wanted(metrics.sum(name, labels)) {
            return;
        }
        assert!(
            begun.elapsed() < SOON,
            "{name} {labels:?} stays as it is:\n{}\n{}",
            metrics.0,
            nodes.log(at)
        );
        sleep(Duration::from_millis(100));
    }
}

/// Opens a stream and reads its first bytes. It ends when it is dropped.
fn open(port: u16, path: &str) -> TcpStream {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    write!(stream, "GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n").unwrap();
    let mut status = [0; 12];
    stream.read_exact(&mut status).unwrap();
    assert_eq!(&status, b"HTTP/1.1 200");
    stream
}

/// Returns the index of the leader.
fn leader(nodes: &Nodes, asked: usize) -> usize {
    let begun = Instant::now();
    loop {
        let status = http(nodes.http_port(asked), "GET", "/v1/cluster", "").unwrap().json();
        if let Some(id) = status["leader"].as_u64() {
            return id as usize - 1;
        }
        assert!(begun.elapsed() < SOON, "nobody leads");
        sleep(Duration::from_millis(50));
    }
}

/// Runs promtool. Returns false if it is not installed.
fn promtool(args: &[&str], input: &str) -> bool {
    let deploy = Path::new(env!("CARGO_MANIFEST_DIR")).join("deploy");
    let mut command = Command::new("promtool");
    command
        .args(args)
        .current_dir(deploy)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let Ok(mut child) = command.spawn() else {
        skipped("promtool is not installed (apt-get install prometheus)");
        return false;
    };
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    let printed = [output.stdout, output.stderr].concat();
    assert!(output.status.success(), "promtool {args:?}: {}", String::from_utf8_lossy(&printed));
    true
}

#[test]
fn each_event_changes_its_metric() {
    let mut nodes = Nodes::start(3, &["--enable-faults", "--max-streams", "2"]);
    let port = |at: usize| nodes.http_port(at);
    let put = |at: usize, path: &str, body: &str| http(port(at), "PUT", path, body).unwrap().status;
    let post =
        |at: usize, path: &str, body: &str| http(port(at), "POST", path, body).unwrap().status;

    assert_eq!(put(0, "/v1/cp/names/a%22%7D", r#"{"owner":"o"}"#), 201);
    assert_eq!(put(0, "/v1/cp/names/a%22%7D", r#"{"owner":"p"}"#), 409);
    assert_eq!(put(0, "/v1/cp/groups/g/members/m", "{}"), 201);
    let taken = [
        "route=\"/v1/cp/names/{name}\"",
        "method=\"PUT\"",
        "status=\"409\"",
        "code=\"name_taken\"",
    ];
    until(&nodes, 0, "quorate_http_requests_total", &taken, |count| count == 1.0);
    until(&nodes, 1, "quorate_names", &["mode=\"cp\""], |names| names == 1.0);
    until(&nodes, 1, "quorate_members", &["mode=\"cp\""], |members| members == 1.0);
    let metrics = Metrics::of(&nodes, 0);
    assert!(metrics.sum("quorate_command_duration_seconds_count", &["mode=\"cp\""]) >= 3.0);
    assert!(metrics.sum("quorate_cp_log_sync_duration_seconds_count", &[]) >= 3.0);
    assert!(
        metrics.sum("quorate_disk_size_bytes", &[]) > metrics.sum("quorate_disk_free_bytes", &[])
    );

    // Each kind of stream has its own count, and both share a limit.
    let streams = ["/v1/cp/watch", "/v1/cp/inbox/o"].map(|path| open(port(0), path));
    for kind in ["kind=\"watch\"", "kind=\"inbox\""] {
        until(&nodes, 0, "quorate_http_streams", &[kind], |open| open == 1.0);
    }
    // An alert sees the first rejection only if its series exists before it.
    assert!(metrics.0.contains("\nquorate_http_requests_overloaded_total"));
    assert_eq!(http(port(0), "GET", "/v1/cp/watch", "").unwrap().status, 429);
    until(&nodes, 0, "quorate_http_requests_overloaded_total", &[], |rejected| rejected == 1.0);
    until(&nodes, 0, "quorate_http_requests_total", &["code=\"overloaded\""], |rejected| {
        rejected == 1.0
    });
    drop(streams);

    assert_eq!(post(0, "/v1/cp/leases", r#"{"ttl_ms":1000,"lease":"l"}"#), 201);
    until(&nodes, leader(&nodes, 0), "quorate_cp_leases_expired_total", &[], |count| count == 1.0);

    assert_eq!(post(0, "/v1/cluster/snapshot", ""), 200);
    until(&nodes, 0, "quorate_cp_snapshot_timestamp_seconds", &[], |seconds| seconds > 0.0);
    assert!(Metrics::of(&nodes, 0).sum("quorate_cp_snapshot_bytes", &[]) > 0.0);

    // A peer that uses TLS.
    let peer = ("127.0.0.1", nodes.ports[0].1);
    TcpStream::connect(peer).unwrap().write_all(&[22, 3, 1, 2, 0, 1, 0, 1, 252, 3, 3]).unwrap();
    until(&nodes, 0, "quorate_peer_connections_rejected_total", &[], |count| count == 1.0);

    let old = leader(&nodes, 0);
    let before = Metrics::of(&nodes, 0).sum("quorate_cp_leader_changes_total", &[]);
    let next = (old + 1) % 3;
    let to_next = format!(r#"{{"to":{}}}"#, next + 1);
    test_support::until("leadership is transferred", || {
        post(0, "/v1/cluster/transfer-leader", &to_next) == 200
    });
    until(&nodes, 0, "quorate_cp_leader_changes_total", &[], |count| count > before);
    until(&nodes, next, "quorate_cp_is_leader", &[], |leads| leads == 1.0);

    // A batch never asks for reservations, and a membership needs none.
    assert_eq!(put(0, "/v1/ap/names/a?reserve=false", r#"{"owner":"o"}"#), 201);
    let batch = r#"{"commands":[{"register":{"name":"b","owner":"o"}},
        {"register":{"name":"c","owner":"o"}},{"join":{"group":"g","member":"m"}}]}"#;
    assert_eq!(post(0, "/v1/ap/batch", batch), 200);
    assert_eq!(Metrics::of(&nodes, 0).sum("quorate_ap_unreserved_grants_total", &[]), 3.0);

    // Both sides of a partition grant the same name.
    assert_eq!(put(0, "/v1/faults", PARTITION), 200);
    assert_eq!(put(2, "/v1/faults", PARTITION), 200);
    until(&nodes, 0, "quorate_peer_state", &["peer=\"2\"", "state=\"down\""], |down| down == 1.0);
    assert_eq!(put(0, "/v1/ap/names/x", r#"{"owner":"left"}"#), 201);
    assert_eq!(put(1, "/v1/ap/names/x", r#"{"owner":"right"}"#), 201);
    assert_eq!([0, 2].map(|at| put(at, "/v1/faults", r#"{"peers":{}}"#)), [200, 200]);
    until(&nodes, 0, "quorate_ap_conflicts", &[], |records| records == 1.0);
    until(&nodes, 0, "quorate_peer_state", &["peer=\"2\"", "state=\"alive\""], |alive| {
        alive == 1.0
    });

    nodes.kill(1);
    nodes.kill(2);
    until(&nodes, 0, "quorate_cp_has_quorum", &[], |quorum| quorum == 0.0);
    until(&nodes, 0, "quorate_cp_has_leader", &[], |leader| leader == 0.0);
    until(&nodes, 0, "quorate_peer_state", &["state=\"down\""], |down| down == 2.0);
}

#[test]
fn alerts_and_dashboard_use_metrics_that_exist() {
    let (nodes, agent) = node_and_agent(&[]);
    let metrics = Metrics::of(&nodes, 0);
    let agent_metrics = Metrics(agent.get("/metrics").body);
    let mut known = metrics.names();
    known.extend(agent_metrics.names());
    let of_histogram = |name: &str| {
        let parts = ["_bucket", "_sum", "_count"];
        parts.iter().any(|part| name.strip_suffix(part).is_some_and(|name| known.contains(name)))
    };
    let deploy = Path::new(env!("CARGO_MANIFEST_DIR")).join("deploy");
    let mut used = BTreeSet::new();
    for file in ["alerts.yaml", "alerts.test.yaml", "grafana.json"] {
        let text = fs::read_to_string(deploy.join(file)).unwrap();
        let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        let own = words.filter(|word| word.starts_with("quorate_") || word.starts_with("process_"));
        let own = own.map(str::to_owned).collect::<BTreeSet<_>>();
        let unknown =
            own.iter().filter(|name| !known.contains(name.as_str()) && !of_histogram(name));
        assert_eq!(unknown.collect::<Vec<_>>(), Vec::<&String>::new(), "{file}");
        assert!(own.len() > 10, "{file}: {own:?}");
        used.extend(own);
    }
    assert!(used.len() > 30, "{used:?}");
    assert!(used.iter().any(|name| name.starts_with("quorate_agent_")), "{used:?}");
    serde_json::from_str::<serde_json::Value>(
        &fs::read_to_string(deploy.join("grafana.json")).unwrap(),
    )
    .unwrap();
    if promtool(&["check", "metrics"], &metrics.0) {
        promtool(&["check", "rules", "alerts.yaml"], "");
        promtool(&["test", "rules", "alerts.test.yaml", "target-alerts.test.yaml"], "");
    }
}

#[test]
fn the_reference_lists_all_metrics() {
    let (nodes, agent) = node_and_agent(&[]);
    let mut page = "# Metrics\n\n<!-- Generated by tests/system/server/metrics.rs. -->\n\n\
        [Monitoring](../operations/monitoring.md#metrics) says how to scrape these.\n"
        .to_owned();
    for (heading, text) in
        [("Servers", Metrics::of(&nodes, 0).0), ("Agents", agent.get("/metrics").body)]
    {
        page += &format!("\n## {heading}\n\n|metric|meaning|\n|---|---|\n");
        let helps = text.lines().filter_map(|line| line.strip_prefix("# HELP ")?.split_once(' '));
        for (name, help) in BTreeSet::from_iter(helps) {
            if name.starts_with("quorate_") {
                page += &format!("|`{name}`|{}|\n", help.trim_end_matches('.'));
            }
        }
    }

    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/reference/metrics.md");
    if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
        fs::write(&file, &page).unwrap();
    }
    assert_eq!(fs::read_to_string(file).unwrap(), page, "UPDATE_GOLDENFILES=1 writes it again");
}

/// Makes each fdatasync take 300 ms while the file named by SLOW_DISK exists.
const SLOW_DISK: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdlib.h>
#include <unistd.h>
int fdatasync(int file) {
    const char *slow = getenv("SLOW_DISK");
    if (slow && access(slow, F_OK) == 0) usleep(300000);
    int (*real)(int) = (int (*)(int))dlsym(RTLD_NEXT, "fdatasync");
    return real(file);
}
"#;

#[test]
fn a_slow_disk_on_the_leader_shows_in_the_metrics_and_the_log() {
    let tools = temporary();
    let source = tools.path().join("slow.c");
    let library = tools.path().join("slow.so");
    fs::write(&source, SLOW_DISK).unwrap();
    let compiled = Command::new("cc")
        .args(["-shared", "-fPIC", "-o"])
        .args([&library, &source])
        .arg("-ldl")
        .status();
    if !cfg!(target_os = "linux") || !compiled.is_ok_and(|status| status.success()) {
        return skipped("needs Linux and a C compiler");
    }
    let ports = (0..3).map(|_| (free_port(), free_port())).collect();
    let mut nodes = Nodes::unstarted("127.0.0.1", ports, &[]);
    let slow = tools.path().join("slow-{id}").display().to_string();
    nodes.environment = vec![("LD_PRELOAD", library.display().to_string()), ("SLOW_DISK", slow)];
    (0..3).for_each(|at| nodes.restart(at));
    (0..3).for_each(|at| nodes.wait_ready(at));
    let leader = leader(&nodes, 0);
    let before = [0, 1, 2].map(|at| Metrics::of(&nodes, at));
    fs::write(tools.path().join(format!("slow-{}", leader + 1)), "").unwrap();

    // Clients write, and wait.
    let begun = Instant::now();
    let mut written = 0;
    let cause = "the disk of";
    while !nodes.log(leader).contains(cause) {
        assert!(
            begun.elapsed() < SOON,
            "the log does not say why writes are slow:\n{}",
            nodes.log(leader)
        );
        // A slow request does not count as a failure.
        let _ = http(
            nodes.http_port(leader),
            "PUT",
            &format!("/v1/cp/names/n{written}"),
            r#"{"owner":"o"}"#,
        );
        written += 1;
    }
    println!("found in the log after {written} writes and {:?}", begun.elapsed());
    let log = nodes.log(leader);
    let line = log.lines().find(|line| line.contains(cause)).unwrap();
    let latency = line.split(" ms=").nth(1).and_then(|rest| rest.split(' ').next()).unwrap();
    assert!(latency.parse::<f64>().unwrap() >= 300.0, "{line}");
    assert!(line.contains("quorate cluster transfer"), "{line}");

    for (at, before) in before.iter().enumerate() {
        let now = Metrics::of(&nodes, at);
        let name = "quorate_cp_log_sync_duration_seconds";
        let all = |metrics: &Metrics| metrics.sum(&format!("{name}_count"), &[]);
        let fast = |metrics: &Metrics| metrics.sum(&format!("{name}_bucket"), &["le=\"0.25\""]);
        let share = (fast(&now) - fast(before)) / (all(&now) - all(before));
        assert_eq!(
            share < 0.5,
            at == leader,
            "server {}: {share} of its log writes were fast\n{}",
            at + 1,
            now.0
        );
    }
    let status = http(nodes.http_port(leader), "GET", "/v1/cluster", "").unwrap().json();
    assert!(status["disk"]["sync_ms"].as_f64().unwrap() >= 300.0, "{status}");
}

#[test]
fn warnings_about_the_configuration_follow_the_log_format_and_ignore_the_log_level() {
    let flags = ["--log-format", "json", "--max-connections", "1000000"];
    let mut nodes = Nodes::unstarted("127.0.0.1", vec![(free_port(), free_port())], &flags);
    nodes.environment.push(("RUST_LOG", "error".to_owned()));
    nodes.restart(0);
    nodes.wait_ready(0);
    assert!(nodes.end(0).success());
    let log = nodes.log(0);
    let warning = log.lines().find(|line| line.contains("--max-connections")).expect(&log);
    let warning = serde_json::from_str::<serde_json::Value>(warning).expect(&log);
    assert_eq!(warning["level"], "WARN");
}

#[test]
fn the_log_has_one_line_for_each_event_and_none_while_all_is_well() {
    let mut nodes = Nodes::start(3, &["--log-format", "json"]);
    // The first election may take several terms, or so long that the node warns of it.
    test_support::until("the log names the current leader", || {
        let status = http(nodes.http_port(0), "GET", "/v1/cluster", "").unwrap().json();
        let elected = format!(r#"is the cp leader","term":{},"#, status["term"]);
        nodes.log(0).contains(&elected)
    });
    let startup_lines = nodes.log(0).lines().count();
    let lines = |nodes: &Nodes| {
        let log = nodes.log(0);
        let parse = |line: &str| {
            serde_json::from_str::<serde_json::Value>(line)
                .unwrap_or_else(|e| panic!("{e}: {line}"))
        };
        log.lines().map(parse).skip(startup_lines).collect::<Vec<_>>()
    };
    let printed = |nodes: &Nodes, text: &str| {
        lines(nodes).iter().filter(|line| line["message"].as_str().unwrap().contains(text)).count()
    };
    let wait = |nodes: &Nodes, text: &str, times: usize| {
        let begun = Instant::now();
        while printed(nodes, text) < times {
            assert!(begun.elapsed() < SOON, "not {times} times {text:?}:\n{}", nodes.log(0));
            sleep(Duration::from_millis(100));
        }
        assert_eq!(printed(nodes, text), times, "{}", nodes.log(0));
    };
    sleep(Duration::from_secs(3));
    assert!(lines(&nodes).is_empty(), "{}", nodes.log(0));

    nodes.kill(1);
    nodes.kill(2);
    wait(&nodes, "server 2 does not respond", 1);
    wait(&nodes, "server 3 does not respond", 1);
    wait(&nodes, "cannot reach a majority", 1);
    nodes.restart(1);
    nodes.restart(2);
    wait(&nodes, "server 2 responds again", 1);
    wait(&nodes, "reaches a majority of the cluster again", 1);
    nodes.wait_ready(0);
    assert_eq!(http(nodes.http_port(0), "POST", "/v1/cluster/snapshot", "").unwrap().status, 200);
    wait(&nodes, "a snapshot of the cp table is on disk", 1);
    let snapshot = lines(&nodes).into_iter().find(|line| line["entry"].is_u64()).unwrap();
    assert_eq!(snapshot["level"], "INFO", "{snapshot}");
}
