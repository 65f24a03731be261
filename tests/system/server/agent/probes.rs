//! Checks of servers that are healthy, but not strict about URLs, HTTP or TLS.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use serde_json::json;
use test_support::nodes::Nodes;
use test_support::{temporary, until};

use super::support::{Agent, command, node_and_agent, web};
use crate::doc_examples::lacks;
use crate::health_endpoint::HealthEndpoint;

const MAKE_CERTIFICATES: &str = "
    openssl ecparam -genkey -name prime256v1 -out key &&
    openssl req -x509 -key key -subj /CN=a -addext subjectAltName=IP:127.0.0.1 -out self-signed &&
    openssl req -new -key key -subj /CN=a | openssl x509 -req -signkey key -out version-1";

#[test]
fn checks_pass_on_unusual_servers_and_cause_no_errors_there() {
    if lacks("python3") || lacks("openssl") {
        return;
    }
    let dir = temporary();
    let made = Command::new("sh").args(["-c", MAKE_CERTIFICATES]).current_dir(&dir).output();
    assert!(made.as_ref().unwrap().status.success(), "{made:?}");
    let log = dir.path().join("log");
    let mut servers = Command::new("python3")
        .args(["-c", include_str!("checked_servers.py"), "version-1", "self-signed"])
        .current_dir(&dir)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(File::create(&log).unwrap())
        .spawn()
        .unwrap();
    let mut ports = BufReader::new(servers.stdout.take().unwrap()).lines();
    let [plain, version_1, self_signed, eager] = ["http", "https", "https", "http"]
        .map(|scheme| format!("{scheme}://127.0.0.1:{}", ports.next().unwrap().unwrap()));

    let nodes = Nodes::start(1, &[]);
    let roots = dir.path().join("self-signed");
    let agent = Agent::spawn(command(&[nodes.http_port(0)], &[]).env("SSL_CERT_FILE", roots));
    let other_name = self_signed.replace("127.0.0.1", "localhost");
    let passes = "responded with 200";
    let cases = [
        (json!({ "HTTP": plain, "Method": "POST" }), passes),
        (json!({ "HTTP": version_1, "TLSSkipVerify": true }), passes),
        (json!({ "HTTP": self_signed }), passes),
        (json!({ "HTTP": other_name }), "set TLSSkipVerify"),
        (json!({ "HTTP": other_name, "TLSSkipVerify": true }), passes),
        (json!({ "HTTP": format!("{plain}/endless"), "Timeout": "4s" }), passes),
        (json!({ "HTTP": format!("{}/sloppy", plain.replace("127.0.0.1", "")) }), passes),
        (json!({ "HTTP": eager }), passes),
    ];
    for (port, (mut check, expected)) in (1..).zip(cases) {
        check["Interval"] = json!("1h");
        agent.put("service/register", &web(&port.to_string(), port, json!({ "Check": check })));
        let id = format!("service:{port}");
        let output = || agent.get("/v1/agent/checks").json()[&id]["Output"].take();
        until("the check has run", || output() != "");
        assert!(output().as_str().unwrap().contains(expected), "{check}: {}", output());
    }
    servers.wait().unwrap();
    assert_eq!(fs::read_to_string(log).unwrap(), "sent the whole body\n".repeat(4));
}

#[test]
fn a_check_may_have_an_ipv4_address_in_brackets_as_fabios_has() {
    let (_nodes, agent) = node_and_agent(&[]);
    let health = HealthEndpoint::start(200);
    let address = format!("[127.0.0.1]:{}", health.address.port());
    let checks = json!([
        { "HTTP": format!("http://{address}/health"), "Interval": "1h" },
        { "TCP": address, "Interval": "1h" },
    ]);

    agent.put("service/register", &web("fabio", 9998, json!({ "Checks": checks })));
    agent.wait_members("web", &["fabio"]);
}
