//! Clients follow their rotated files, and get past a server that rejects them (protocol H8, H9).

use std::fs::{self, File};
use std::io::Write;
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};

use serde_json::json;
use test_support::certificates::Authority;
use test_support::nodes::{Nodes, free_port, quorate_path, stderr};
use test_support::{temporary, until};

use crate::agent::support::{self, Agent, Credential, GuardedNode, web};
use crate::security::SingleNode;

/// A process that is killed with the test.
struct Background(Child);

impl Drop for Background {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn replace(path: &Path, text: &str) {
    let new = path.with_extension("replacement");
    fs::write(&new, text).unwrap();
    fs::rename(new, path).unwrap();
}

/// Runs a command with its access token in a pipe, which can be read only once.
fn run(ports: &[u16], token: &str, args: &str) -> Output {
    let urls = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect::<Vec<_>>();
    let (command, args) = args.split_once(' ').unwrap();
    let mut child = Command::new("timeout")
        .args(["40", quorate_path(), command, "--credential-file", "/dev/stdin"])
        .args(args.split(' '))
        .env("QUORATE_ENDPOINTS", urls.join(","))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    child.stdin.take().unwrap().write_all(token.as_bytes()).unwrap();
    child.wait_with_output().unwrap()
}

#[test]
fn commands_get_past_servers_that_reject_their_access_token() {
    let own = Credential::new("own", &[], &[""]);
    let unauthorized = GuardedNode::start(&[&Credential::new("other", &[], &[""]).line]);
    let forbidden = GuardedNode::start(&[&own.line.replace(r#"[""]"#, r#"["other"]"#)]);
    let accepting = GuardedNode::start(&[&own.line]);
    let ports = [&unauthorized, &forbidden, &accepting].map(|node| node.nodes.http_port(0));
    for args in [
        "register --timeout-ms=30000 a --owner o",
        "whereis --timeout-ms=30000 a",
        "watch --timeout-ms=30000 --name a --initial --count 1",
        "lock --timeout-ms=30000 b -- true",
    ] {
        let done = run(&ports, &own.token, args);
        assert!(done.status.success(), "{args}: {}", stderr(&done));
    }
}

#[test]
fn a_wrong_access_token_is_an_error_although_other_servers_are_silent_or_down() {
    let node = GuardedNode::start(&[&Credential::new("other", &[], &[""]).line]);
    let rejecting = node.nodes.http_port(0);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let silent = listener.local_addr().unwrap().port();
    let down = free_port();
    std::thread::scope(|scope| {
        for (ports, args) in [
            // The write is idempotent, but must not get an unknown outcome at the silent server.
            ([rejecting, silent, down], "unregister --timeout-ms=30000 a --token 1"),
            ([rejecting, down, silent], "watch --timeout-ms=30000"),
            // The first attempt has an unknown outcome, and the next one must not repeat it.
            ([silent, rejecting, down], "lock a --ordered-endpoints -- true"),
            ([silent, down, rejecting], "lock a --ordered-endpoints -- true"),
            ([down, silent, rejecting], "lock a --ordered-endpoints -- true"),
        ] {
            scope.spawn(move || {
                let failed = run(&ports, "wrong", args);
                let message = stderr(&failed);
                assert_eq!(failed.status.code(), Some(3), "{args}: {message}");
                assert!(message.contains("pass a valid access token"), "{args}: {message}");
            });
        }
    });
}

#[test]
fn running_clients_follow_their_files_and_keep_the_previous_content_of_invalid_ones() {
    let dir = temporary();
    let file = |name: &str| dir.path().join(name);
    let text = |name: &str| fs::read_to_string(file(name)).unwrap();
    let path = |name: &str| file(name).display().to_string();
    let old_authority = Authority::new();
    let old = Credential::new("team", &["unused-0"], &["web"]);
    old_authority.file(dir.path(), "ca");
    old_authority.issue(dir.path(), "server", "localhost");
    old_authority.issue(dir.path(), "own", "client");
    replace(&file("client-ca"), &text("ca.pem"));
    replace(&file("credentials"), &old.line);
    replace(&file("token"), &old.token);
    let flags = [
        format!("--tls-cert={}", path("server.crt")),
        format!("--tls-key={}", path("server.key")),
        format!("--tls-client-ca={}", path("client-ca")),
        format!("--credentials={}", path("credentials")),
    ];
    let node = SingleNode::start(temporary(), &flags.each_ref().map(String::as_str));
    let access = [
        format!("--endpoints=https://localhost:{}", node.port),
        format!("--credential-file={}", path("token")),
        format!("--tls-roots={}", path("ca.pem")),
        format!("--tls-cert={}", path("own.crt")),
        format!("--tls-key={}", path("own.key")),
    ];
    let command = |args: &[&str]| {
        let mut command = Command::new(quorate_path());
        command.args(args).args(&access).stdin(Stdio::null());
        command
    };
    let join = |member: &str| {
        let has_joined = || command(&["join", "web", member]).output().unwrap().status.success();
        until(&format!("{member} has joined"), has_joined);
    };
    join("a:1");
    let agent = Agent::spawn(support::command(&[], &[]).args(&access));
    let mut watch = command(&["watch", "--group", "web", "--initial"]);
    watch.stdout(File::create(file("output")).unwrap()).stderr(File::create(file("log")).unwrap());
    let _watch = Background(watch.spawn().unwrap());
    agent.wait_members("web", &["a:1"]);
    until("the watch has the state", || text("output").contains("a:1"));

    // A change of the permissions closes the streams, so the clients have to reconnect.
    let authority = Authority::new();
    authority.issue(dir.path(), "next", "client");
    replace(&file("own.crt"), &text("next.crt"));
    replace(&file("token"), "");
    fs::remove_file(file("ca.pem")).unwrap();
    replace(&file("credentials"), &old.line.replace("unused-0", "unused-1"));
    until("the watch has warned", || text("log").matches("stays in use").count() >= 3);

    authority.file(dir.path(), "next-ca");
    replace(&file("ca.pem"), &text("next-ca.pem"));
    replace(&file("own.key"), &text("next.key"));
    replace(&file("client-ca"), &text("next-ca.pem"));
    authority.issue(dir.path(), "server", "localhost");
    let new = Credential::new("team", &["unused-0"], &["web"]);
    replace(&file("credentials"), &[&*old.line, &new.line].join("\n"));
    let list_with = |token: &str| {
        let mut list = Command::new(quorate_path());
        list.args(["members", "web"]).arg(&access[0]).args(&access[2..]);
        list.env("QUORATE_CREDENTIAL", token).output().unwrap()
    };
    until("the server has its new files", || list_with(&new.token).status.success());
    replace(&file("token"), &format!("{}\n", new.token));
    replace(&file("credentials"), &new.line);
    until("the old access token is revoked", || stderr(&list_with(&old.token)).contains("401"));

    join("b:1");
    agent.wait_members("web", &["a:1", "b:1"]);
    until("the watch has the change", || text("output").contains("b:1"));
    assert_eq!(text("log").matches("stays in use").count(), 3, "{}", text("log"));
}

#[test]
fn a_health_check_follows_the_ca_certificates_of_the_machine() {
    let dir = temporary();
    let authority = Authority::new();
    let files = authority.issue(dir.path(), "service", "localhost");
    let service =
        SingleNode::start(temporary(), &["--tls-cert", &files.cert, "--tls-key", &files.key]);
    let nodes = Nodes::start(1, &[]);
    let roots = Authority::new().file(dir.path(), "roots");
    let mut command = support::command(&[nodes.http_port(0)], &[]);
    let agent = Agent::spawn(command.env("SSL_CERT_FILE", roots));
    let url = format!("https://localhost:{}/livez", service.port);
    let check = json!({ "Check": { "HTTP": url, "Interval": "1s" } });
    agent.put("service/register", &web("web", 80, check));
    until("the check fails", || agent.get("/v1/agent/checks").body.contains("certificate"));

    authority.file(dir.path(), "roots");
    until("the check passes", || agent.check_status("service:web") == "passing");
}
