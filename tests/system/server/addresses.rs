//! DNS names with several addresses, some of which do not work. The tests preload a fake resolver
//! into the program.
#![cfg(target_os = "linux")]

use std::fs;
use std::io::{BufRead, BufReader};
use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use serde_json::json;
use test_support::certificates::Authority;
use test_support::nodes::{Nodes, free_port, http, quorate_path, stderr};
use test_support::{skipped, temporary, until};

use super::agent::support::{self, Agent, web};
use super::cli::stdout;
use super::health_endpoint::HealthEndpoint;
use super::security::SingleNode;

/// Resolves names that begin with `registry` to the addresses in the file ADDRESSES, or hangs.
const RESOLVER: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <netdb.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>
typedef int lookup(const char *, const char *, const struct addrinfo *, struct addrinfo **);
int getaddrinfo(const char *name, const char *port, const struct addrinfo *hints,
                struct addrinfo **found) {
    lookup *real = (lookup *)dlsym(RTLD_NEXT, "getaddrinfo");
    if (!name || strncmp(name, "registry", 8) != 0) return real(name, port, hints, found);
    FILE *file = fopen(getenv("ADDRESSES"), "r");
    struct addrinfo **end = found;
    for (char address[64]; fscanf(file, "%63s", address) == 1;) {
        if (strcmp(address, "hang") == 0) sleep(60);
        if (real(address, port, hints, end) == 0) while (*end) end = &(*end)->ai_next;
    }
    fclose(file);
    return end == found ? EAI_NONAME : 0;
}
"#;

struct Resolver(tempfile::TempDir);

impl Resolver {
    fn build() -> Option<Self> {
        let resolver = Self(temporary());
        fs::write(resolver.file("resolver.c"), RESOLVER).unwrap();
        let mut compiler = Command::new("cc");
        compiler.current_dir(resolver.0.path()).args([
            "-shared",
            "-fPIC",
            "-o",
            "resolver.so",
            "resolver.c",
            "-ldl",
        ]);
        let Ok(built) = compiler.output() else {
            skipped("no C compiler is installed");
            return None;
        };
        assert!(built.status.success(), "{}", stderr(&built));
        Some(resolver)
    }

    fn file(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn set(&self, addresses: &str) {
        fs::write(self.file("new"), addresses).unwrap();
        fs::rename(self.file("new"), self.file("addresses")).unwrap();
    }

    fn environment(&self) -> Vec<(&'static str, String)> {
        let path = |name| self.file(name).display().to_string();
        vec![("LD_PRELOAD", path("resolver.so")), ("ADDRESSES", path("addresses"))]
    }

    fn command(&self, endpoints: &str, args: &[&str]) -> Command {
        let mut command = Command::new(quorate_path());
        command
            .args(args)
            .envs(self.environment())
            .env("QUORATE_ENDPOINTS", endpoints)
            .stdin(Stdio::null());
        command
    }

    fn run(&self, endpoints: &str, args: &[&str]) -> Output {
        self.command(endpoints, args).output().unwrap()
    }
}

/// Returns a listener that drops packets because its backlog is full, and the connections that fill
/// the backlog.
fn black_hole(ip: &str, port: u16) -> (TcpListener, Vec<TcpStream>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build().unwrap();
    let _inside = runtime.enter();
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    let address = format!("{ip}:{port}").parse().unwrap();
    socket.bind(address).unwrap();
    let listener = socket.listen(1).unwrap().into_std().unwrap();
    let queued = std::iter::from_fn(|| {
        TcpStream::connect_timeout(&address, Duration::from_millis(200)).ok()
    });
    (listener, queued.collect())
}

#[test]
fn a_request_tries_the_next_address_of_a_dns_name_after_any_failure_of_the_first() {
    let Some(resolver) = Resolver::build() else { return };
    let nodes = Nodes::start(1, &[]);
    let port = nodes.http_port(0);
    let _silent = black_hole("127.0.0.2", port);
    let _frozen = TcpListener::bind(("127.0.0.3", port)).unwrap();
    // This node waits for a peer, so it responds with 503. It exits when its standard input closes.
    let at = format!("127.0.0.4:{port}");
    let peer = format!("127.0.0.1:{}", free_port());
    let seeds = format!("{peer},127.0.0.1:{}", free_port());
    let mut serve = Command::new(quorate_path());
    serve.args([
        "serve",
        "--exit-with-stdin",
        "--http",
        &at,
        "--peer",
        &peer,
        "--seeds",
        &seeds,
        "--data",
    ]);
    let mut waiting = serve
        .arg(resolver.file("data"))
        .stdin(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    until("the waiting node listens", || TcpStream::connect(&at).is_ok());

    let url = format!("http://registry:{port}");
    for first in ["127.0.0.2", "127.0.0.3", "127.0.0.4", "::1"] {
        resolver.set(&format!("{first} 127.0.0.1"));
        let done = resolver.run(&url, &["register", "a", "--owner", "o", "--timeout-ms", "3000"]);
        assert!(done.status.success(), "{first}: {}", stderr(&done));
    }
    resolver.set("127.0.0.5 127.0.0.4");
    let failed = stderr(&resolver.run(&url, &["whereis", "a", "--timeout-ms", "1000"]));
    assert!(
        failed.contains("at 127.0.0.5: no connection")
            && failed.contains("at 127.0.0.4: This server"),
        "{failed}"
    );

    // A health check has no failover logic, but must still find the working address.
    resolver.set("127.0.0.2 127.0.0.1");
    let member = format!("until {} members web | grep m:1; do sleep 0.1; done", quorate_path());
    let run =
        ["run", "--group", "web", "--member", "m:1", "--check", &format!("{url}/livez"), "--"];
    let direct = format!("http://127.0.0.1:{port}");
    let done = resolver.run(&direct, &[&run[..], &["timeout", "20", "sh", "-c", &member]].concat());
    assert!(done.status.success(), "{}", stderr(&done));
    waiting.wait().unwrap();
}

#[test]
fn a_watch_follows_a_name_to_its_new_address() {
    let Some(resolver) = Resolver::build() else { return };
    let nodes = Nodes::start(1, &[]);
    let port = nodes.http_port(0);
    http(port, "PUT", "/v1/cp/names/found", r#"{"owner":"o"}"#).unwrap();
    resolver.set("127.0.0.2");
    let old = TcpListener::bind(("127.0.0.2", port)).unwrap();
    let mut watch = resolver.command(&format!("http://registry:{port}"), &["watch", "--initial"]);
    let output = resolver.file("output");
    let mut watch =
        watch.stdout(fs::File::create(&output).unwrap()).stderr(Stdio::null()).spawn().unwrap();
    assert!(BufReader::new(old.accept().unwrap().0).lines().next().is_some());
    resolver.set("127.0.0.1");
    let followed = std::panic::catch_unwind(|| {
        until("the watch has the state", || fs::read_to_string(&output).unwrap().contains("found"));
    });
    watch.kill().unwrap();
    watch.wait().unwrap();
    followed.unwrap();
}

#[test]
fn a_hanging_dns_lookup_fails_at_the_deadline() {
    let Some(resolver) = Resolver::build() else { return };
    resolver.set("hang");
    let began = Instant::now();
    let failed = resolver.run("http://registry:1", &["whereis", "a", "--timeout-ms", "300"]);
    assert!(began.elapsed() < Duration::from_secs(30), "the program waited for the resolver");
    assert!(stderr(&failed).contains("the host name lookup timed out"), "{}", stderr(&failed));
}

/// Starts an agent with a passing check `service:web`, which probes the host `registry`.
fn agent_with_check(resolver: &Resolver, nodes: &Nodes, health: &HealthEndpoint) -> Agent {
    resolver.set("127.0.0.1");
    let mut command = support::command(&[nodes.http_port(0)], &[]);
    let agent = Agent::spawn(command.envs(resolver.environment()));
    let url = format!("http://registry:{}/", health.address.port());
    let check = json!({ "Check": { "HTTP": url, "Interval": "1s" } });
    agent.put("service/register", &web("web", 80, check));
    until("the check passes", || agent.check_status("service:web") == "passing");
    agent
}

#[test]
fn a_hanging_name_server_fails_only_the_checks_that_have_no_address() {
    let Some(resolver) = Resolver::build() else { return };
    let nodes = Nodes::start(1, &[]);
    let health = HealthEndpoint::start(200);
    let agent = agent_with_check(&resolver, &nodes, &health);
    let threads = || fs::read_dir(format!("/proc/{}/task", agent.child.id())).unwrap().count();
    let threads_before = threads();

    resolver.set("hang");
    for service in 0..5 {
        let check = |index| {
            let address = format!("registry-{service}-{index}:1");
            json!({ "TCP": address, "Interval": "1s", "Timeout": "100ms" })
        };
        let checks = json!({ "Checks": (0..20).map(check).collect::<Vec<_>>() });
        agent.put("service/register", &web(&format!("hanging-{service}"), 81 + service, checks));
    }
    until("all new checks have timed out", || {
        agent.get("/v1/agent/checks").body.matches("timed out").count() == 100
    });
    let local = format!("localhost:{}", nodes.http_port(0));
    let check = json!({ "Check": { "TCP": local, "Interval": "1s" } });
    agent.put("service/register", &web("local", 90, check));
    until("the local check passes", || agent.check_status("service:local") == "passing");

    // These probes outlast the 5 s for which an address is used without a lookup.
    health.wait_for_more_requests(6);
    assert_eq!(agent.check_status("service:web"), "passing");
    assert!(threads() < threads_before + 80, "{} threads", threads());
}

#[test]
fn a_check_fails_while_its_host_name_does_not_exist() {
    let Some(resolver) = Resolver::build() else { return };
    let nodes = Nodes::start(1, &[]);
    let health = HealthEndpoint::start(200);
    let agent = agent_with_check(&resolver, &nodes, &health);
    resolver.set("");
    until("the check fails", || agent.check_status("service:web") == "critical");
    resolver.set("127.0.0.1");
    until("the check passes again", || agent.check_status("service:web") == "passing");
}

#[test]
fn the_certificate_at_each_address_is_verified_against_the_name() {
    let Some(resolver) = Resolver::build() else { return };
    resolver.set("127.0.0.2 127.0.0.1");
    let authority = Authority::new();
    let ca = authority.file(resolver.0.path(), "ca").display().to_string();
    for (name, expected) in [("registry", "none"), ("127.0.0.1", "not valid for name")] {
        let files = authority.issue(resolver.0.path(), name, name);
        let node =
            SingleNode::start(temporary(), &["--tls-cert", &files.cert, "--tls-key", &files.key]);
        until(expected, || {
            let args = ["names", "--mode", "ap", "--tls-roots", &ca, "--timeout-ms", "500"];
            let done = resolver.run(&format!("https://registry:{}", node.port), &args);
            (stdout(&done) + &stderr(&done)).contains(expected)
        });
    }
}

#[test]
fn nodes_find_each_other_although_the_first_address_of_their_name_is_silent() {
    let Some(resolver) = Resolver::build() else { return };
    resolver.set("127.0.0.2 127.0.0.1");
    let mut nodes = Nodes::unstarted(
        "registry",
        vec![(free_port(), free_port()), (free_port(), free_port())],
        &[],
    );
    let _silent =
        nodes.ports.iter().map(|(_, peer)| black_hole("127.0.0.2", *peer)).collect::<Vec<_>>();
    nodes.environment = resolver.environment();
    (0..2).for_each(|at| nodes.restart(at));
    (0..2).for_each(|at| nodes.wait_ready(at));
    until("node 1 sees node 2 alive", || {
        http(nodes.http_port(0), "GET", "/v1/cluster", "").unwrap().json()["nodes"][1]["state"]
            == "alive"
    });
}

#[test]
fn the_cluster_command_compares_the_cluster_ids_of_all_addresses_of_a_name() {
    let Some(resolver) = Resolver::build() else { return };
    let port = free_port();
    let _clusters = ["127.0.0.1", "127.0.0.2"].map(|host| {
        let mut nodes = Nodes::unstarted("127.0.0.1", vec![(port, free_port())], &[]);
        nodes.http_host = host;
        nodes.restart(0);
        until("the server has a cluster", || {
            resolver
                .command(&format!("{host}:{port}"), &["cluster"])
                .output()
                .unwrap()
                .status
                .success()
        });
        nodes
    });

    resolver.set("127.0.0.1 127.0.0.3 127.0.0.2");
    let output = resolver
        .command(&format!("registry:{port}"), &["cluster", "--timeout-ms", "30000"])
        .output()
        .unwrap();
    let message = stderr(&output);
    assert_eq!(output.status.code(), Some(1), "{message}");
    assert!(
        message.contains("2 different clusters") && message.contains("at 127.0.0.2"),
        "{message}"
    );
}

#[test]
fn one_name_as_the_seed_bootstraps_one_cluster_and_only_with_an_expected_number() {
    let Some(resolver) = Resolver::build() else { return };
    resolver.set("127.0.0.1 127.0.0.2 127.0.0.3 ::1");
    let peer = free_port();
    let port = free_port();
    let start = |id: usize, flags: &[&str]| {
        let mut serve = resolver.command(
            "",
            &["serve", "--exit-with-stdin", "--found-after-ms=0", "--allow-host=registry"],
        );
        serve.args([format!("--name=node-{id}"), format!("--seeds=registry:{peer}")]);
        serve.args([format!("--http=127.0.0.{id}:{port}"), format!("--peer=127.0.0.{id}:{peer}")]);
        serve.arg("--data").arg(resolver.file(&id.to_string())).args(flags);
        serve.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap()
    };
    let all_say = |path: &str, text: &str| {
        let get = |id| {
            Command::new("curl")
                .args(["-s", &format!("http://127.0.0.{id}:{port}{path}")])
                .output()
                .unwrap()
        };
        until(text, || (1..=3).all(|id| stdout(&get(id)).contains(text)));
    };
    let stop = |mut node: std::process::Child| assert!(node.wait().unwrap().success());

    let nodes = [1, 2, 3].map(|id| start(id, &[]));
    all_say("/readyz", "--bootstrap-expect");
    nodes.into_iter().for_each(stop);
    let nodes = [1, 2, 3]
        .map(|id| start(id, &["--bootstrap-expect=3", "--advertise-http=http://127.0.0.1:1"]));
    all_say("/metrics", "quorate_cp_failure_tolerance 1");
    // The advertised URLs do not work, so the command has to ask every address of the name.
    until("a server may stop", || {
        resolver.run(&format!("registry:{port}"), &["cluster", "can-stop"]).status.success()
    });
    nodes.into_iter().for_each(stop);
}
