//! Services that register themselves, their checks, and who may change them (protocol G6 and G7).

use std::time::{Duration, Instant};

use hickory_proto::rr::RecordType;
use serde_json::{Value, json};
use test_support::certificates::Authority;
use test_support::nodes::{free_port, http};
use test_support::{temporary, until};

use super::support::{
    Agent, Credential, GuardedNode, MODES, assert_error, at_server, command, node_and_agent, web,
};
use crate::health_endpoint::HealthEndpoint;
use crate::security::SingleNode;

const REGISTER: &str = "PUT /v1/agent/service/register";

#[test]
fn a_service_is_a_member_while_no_check_is_critical() {
    for mode in MODES {
        let (nodes, agent) = node_and_agent(&[
            "--service-mode",
            mode,
            "--advertise",
            "fd00::1",
            "--node-name",
            "n1",
        ]);
        let meta = json!({ "rack": "b2", "tags": "mine" });
        let service = json!({
            "name": "web",
            "id": "shop/a:1",
            "port": 80,
            "tags": ["blue"],
            "meta": meta,
            "Connect": null,
            "tagged_addresses": { "grpc": { "address": "grpc://a:9", "port": 9 } },
            "checks": [{ "ttl": "1h", "GRPCUseTLS": false }],
        });
        agent.put("service/register", &service);
        assert_eq!(agent.check_status("service:shop/a:1"), "critical");

        for (path, status, listed, passing) in [
            ("check/pass/service:shop/a:1", 200, 1, 1),
            ("check/warn/service:shop/a:1?note=slow", 429, 1, 0),
            ("check/fail/service:shop/a:1", 503, 0, 0),
            ("check/pass/service%3Ashop%2Fa%3A1", 200, 1, 1),
            ("service/register", 200, 1, 1),
            ("service/maintenance/shop/a:1?enable=true", 503, 0, 0),
            ("service/register", 503, 0, 0),
            ("service/maintenance/shop/a:1?enable=false", 200, 1, 1),
            ("maintenance?enable=True", 503, 0, 0),
            ("maintenance?enable=0", 200, 1, 1),
        ] {
            agent.put(path, &service);
            // There is no wait, because the catalog has to show a change that was acknowledged.
            assert_eq!(agent.members("web?passing=false").unwrap().len(), listed, "{mode} {path}");
            assert_eq!(agent.members("web?passing").unwrap().len(), passing, "{mode} {path}");
            assert_eq!(
                agent.get("/v1/agent/health/service/id/shop/a:1").status,
                status,
                "{mode} {path}"
            );
            assert_eq!(agent.get("/v1/agent/services").json()["shop/a:1"]["Meta"], meta);
        }

        let entry = &agent.get("/v1/catalog/service/web").json()[0];
        let shown = ["Node", "Address", "ServiceID", "ServiceAddress", "ServiceMeta"]
            .map(|field| &entry[field]);
        assert_eq!(json!(shown), json!(["n1", "fd00::1", "shop/a:1", "", meta]));
        assert_eq!(
            entry["ServiceTaggedAddresses"],
            json!({ "grpc": { "Address": "grpc://a:9", "Port": 9 } })
        );
        assert_eq!(agent.records("blue.web.service.quorate", RecordType::AAAA), ["fd00::1"]);
        let members = at_server(
            nodes.http_port(0),
            "GET",
            &format!("{mode}/groups/web/members"),
            &Value::Null,
        );
        assert_eq!(members["members"][0]["member"], "[fd00::1]:80");

        let hash = agent.get("/v1/agent/service/shop/a:1").json()["ContentHash"].take();
        let blocked = agent.send(
            &format!("GET /v1/agent/service/shop/a:1?hash={}", hash.as_str().unwrap()),
            "",
            b"",
        );
        agent.wait_blocking(1);
        agent.put("service/deregister/shop/a:1", &Value::Null);
        assert_eq!(blocked.response().status, 404);
        assert_eq!(agent.members("web"), Ok(vec![]));
        assert_error(
            &agent.call("PUT /v1/agent/check/pass/service:shop/a:1", ""),
            404,
            "unknown check",
        );
    }
}

#[test]
fn a_report_counts_whatever_its_output_is() {
    let (_nodes, agent) = node_and_agent(&[]);
    agent.put("service/register", &web("a", 80, json!({ "Check": { "TTL": "1h" } })));
    let fail = |query: &str| (format!("fail/service:a?{query}"), Vec::new());
    let update = |body: &[u8]| ("update/service:a".to_owned(), body.to_vec());
    let trace = |status: &str, line: &str| {
        update(format!(r#"{{"Output":"{}","Status":"{status}"}}"#, line.repeat(9_000)).as_bytes())
    };

    for ((path, body), status, output) in [
        (fail(&format!("note={}", "x".repeat(4_096))), "critical", "x".repeat(4_096)),
        (fail(&format!("note={}&dc=dc1", "%0Aé".repeat(50_000))), "critical", "\né".repeat(1_365)),
        (fail("note=<main>+100%+%FF&more"), "critical", "<main> 100% \u{fffd}".to_owned()),
        (trace("critical", r"a\n"), "critical", "a\n".repeat(2_048)),
        (trace("warning", r"\ud83d\ude00"), "warning", "😀".repeat(900)),
        (trace("passing", r"\u00e9"), "passing", "é".repeat(2_048)),
        (update(b"{\"status\": \"critical\", \"output\": \"a\n\xff\"}"), "critical", "a\n".into()),
        (update(br#"{"Status":"critical","Output":"a","Code":7}"#), "critical", "a".to_owned()),
    ] {
        agent.put("check/pass/service:a", &Value::Null);
        let response = agent.send(&format!("PUT /v1/agent/check/{path}"), "", &body).response();
        assert_eq!(response.status, 200, "{path:.60} {output:.9}: {}", response.body);

        let check = agent.get("/v1/agent/checks").json()["service:a"].take();
        assert_eq!(check["Status"], status, "{path:.60}");
        assert!(check["Output"].as_str().unwrap().starts_with(&output), "{check}");
    }

    agent.put("check/pass/service:a", &Value::Null);
    agent.wait_members("web", &["a"]);
    agent.put(&format!("maintenance?reason={}&enable", "x".repeat(99_000)), &Value::Null);
    agent.wait_members("web", &[]);
}

#[test]
fn a_dual_stack_service_has_both_addresses_in_dns() {
    let (_nodes, agent) = node_and_agent(&[]);
    let tagged = json!({ "TaggedAddresses": { "lan_ipv6": { "Address": "fd00::4", "Port": 80 } } });
    agent.put("service/register", &web("a", 80, tagged));
    assert_eq!(agent.records("web.service.quorate", RecordType::ANY), ["10.0.0.1", "fd00::4"]);
}

#[test]
fn two_ids_with_one_address_are_one_member() {
    let (nodes, agent) = node_and_agent(&[]);
    let fencing_token = || {
        let path = "cp/groups/web/members/10.0.0.1:80";
        at_server(nodes.http_port(0), "GET", path, &Value::Null)["token"].take()
    };
    agent.put("service/register?token=old", &web("old", 80, json!({})));
    let first = fencing_token();
    agent.put("service/register?token=new", &web("new", 80, json!({})));
    agent.put("service/deregister/old", &Value::Null);
    assert_eq!(agent.members("web").unwrap(), ["new"]);
    assert_eq!(fencing_token(), first, "the member has left and joined again");

    agent.put("service/register?token=new", &web("new", 81, json!({})));
    assert_eq!(agent.get("/v1/catalog/service/web").json()[0]["ServicePort"], 81);
}

#[test]
fn every_id_of_a_member_is_an_instance_with_or_without_a_port() {
    let (nodes, agent) = node_and_agent(&[]);
    let get = |path: &str| at_server(nodes.http_port(0), "GET", path, &Value::Null);
    for port in [6432, 0] {
        for id in ["a", "b"] {
            let check = json!({ "TTL": "1h", "Status": "passing" });
            agent.put("service/register", &web(id, port, json!({ "Tags": [id], "Check": check })));
        }
        agent.wait_members("web", &["a", "b"]);
        for id in ["a", "b"] {
            agent.wait_members(&format!("web?tag={id}"), &[id]);
            assert_eq!(
                agent.records(&format!("{id}.web.service.quorate"), RecordType::A),
                ["10.0.0.1"]
            );
        }
        let record = format!("1 1 {port} 0a000001.addr.dc1.quorate.");
        until("there is one record", || {
            agent.records("web.service.quorate", RecordType::SRV) == [&*record]
        });
        // A reader that does not know about shared members sees only these fields.
        let meta = &get(&format!("cp/groups/web/members/10.0.0.1:{port}"))["meta"];
        assert_eq!(
            json!([meta["tags"], meta["consul-registration"]["id"]]),
            json!([["a", "b"], "b"])
        );
    }
    assert_eq!(agent.metric("instances"), Some(2));
    agent.put("check/fail/service:b", &Value::Null);
    agent.wait_members("web", &["a"]);

    let large = |id| web(id, 0, json!({ "Tags": ["x".repeat(6_000)] }));
    agent.put("service/register", &large("b"));
    let as_another = format!("{REGISTER}?token=another");
    assert_error(&agent.call(&as_another, &large("c").to_string()), 413, "share a member");
}

#[test]
fn an_exact_permission_does_not_cover_a_service_with_a_longer_name() {
    let team = Credential::exact("team", &["web"]);
    let node = GuardedNode::start(&[&team.line]);
    let agent = node.agent(&team, &["--catalog", "on-demand"]);
    let token = &team.token;
    agent.put(&format!("service/register?token={token}"), &web("a", 80, json!({})));
    agent.wait_members("web", &["a"]);
    assert!(agent.members("web-admin").unwrap_err().contains("may not read"));
    assert!(agent.write(&format!("DELETE /v1/kv/web?token={token}"), ""));
    for (call, body) in [
        ("PUT /v1/agent/service/register?", r#"{"Name":"web-admin"}"#),
        ("PUT /v1/agent/maintenance?enable&", ""),
        ("GET /v1/kv/web/password?", ""),
        ("DELETE /v1/kv/web?recurse&", ""),
    ] {
        assert_error(&agent.call(&format!("{call}token={token}"), body), 403, "Permission denied");
    }
}

#[test]
fn the_agent_runs_ttl_http_and_tcp_checks() {
    let authority = Authority::new();
    let dir = temporary();
    let ca = authority.file(dir.path(), "ca");
    let issued = authority.issue(dir.path(), "server", "localhost");
    let node = SingleNode::start(dir, &["--tls-cert", &issued.cert, "--tls-key", &issued.key]);
    let server = format!("https://localhost:{}", node.port);
    let flags = ["--endpoints", &server, "--tls-roots", ca.to_str().unwrap()];
    let agent = Agent::spawn(command(&[], &flags).env("SSL_CERT_FILE", &ca));
    agent.wait_current(true);

    let [healthy, busy, broken] = [200, 429, 500].map(HealthEndpoint::start);
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let wrong_name = format!("https://127.0.0.1:{}/livez", node.port);
    let cases = [
        (
            json!({
                "HTTP": healthy.url("/"),
                "Method": "POST",
                "Body": "ping",
                "Header": { "A": ["1"] },
            }),
            "passing",
        ),
        (json!({ "HTTP": busy.url("/") }), "warning"),
        (json!({ "HTTP": healthy.url("/moved") }), "passing"),
        (json!({ "HTTP": broken.url("/moved") }), "critical"),
        (json!({ "HTTP": healthy.url("/moved"), "DisableRedirects": true }), "critical"),
        (
            json!({
                "HTTP": broken.url("/"),
                "FailuresBeforeWarning": 1,
                "FailuresBeforeCritical": 999,
            }),
            "warning",
        ),
        (
            json!({
                "HTTP": format!("http://{}", silent.local_addr().unwrap()),
                "Timeout": "50ms",
            }),
            "critical",
        ),
        (json!({ "HTTP": format!("{server}/livez") }), "passing"),
        (json!({ "HTTP": wrong_name }), "critical"),
        (json!({ "HTTP": wrong_name, "TLSSkipVerify": true }), "passing"),
        (json!({ "TCP": healthy.address }), "passing"),
        (json!({ "TCP": format!("127.0.0.1:{}", free_port()) }), "critical"),
        (json!({ "TTL": "100ms" }), "critical"),
        (json!({ "GRPC": healthy.address, "Timeout": "1s" }), "critical"),
    ];
    for (port, (mut check, expected)) in (1..).zip(cases) {
        check["Interval"] = json!(check["TTL"].is_null().then_some("1s"));
        check["Status"] = json!(if expected == "passing" { "critical" } else { "passing" });
        agent.put("service/register", &web(&port.to_string(), port, json!({ "Check": check })));
        until(&format!("{check} is {expected}"), || {
            agent.check_status(&format!("service:{port}")) == expected
        });
    }
    agent.wait_members("web?passing", &["1", "10", "11", "3", "8"]);
    assert!(
        ["POST / ", "A: 1\r\n", "\r\n\r\nping"]
            .iter()
            .all(|part| healthy.requests()[0].contains(part))
    );
    assert!(!agent.get("/v1/agent/checks").body.contains("secret"));

    // Patroni changes the URL of its check when its role changes.
    agent.put(
        "service/register",
        &web("8", 8, json!({ "Check": { "HTTP": broken.url("/"), "Interval": "1s" } })),
    );
    agent.put("service/register?replace-existing-checks", &web("4", 4, json!({})));
    healthy.set(&[503]);
    agent.wait_members("web?passing", &["10", "11", "4"]);
}

#[test]
fn a_registration_that_cannot_work_as_in_consul_is_rejected_with_a_reason() {
    let (_nodes, agent) = node_and_agent(&["--memory", "64MiB"]);
    for (fields, status, text) in [
        (json!({ "Address": "0.0.0.0" }), 400, "other machines"),
        (json!({ "Address": "http://a" }), 400, "without a scheme"),
        (json!({ "Port": 70_000 }), 400, "Invalid Port"),
        (json!({ "Prot": 80 }), 400, "\"Prot\""),
        (json!({ "Meta": { "consul-registration": "x" } }), 400, "reserved"),
        (json!({ "Connect": { "SidecarService": {} } }), 400, "mesh"),
        (json!({ "Check": { "Args": ["true"], "Interval": "1s" } }), 400, "never runs a command"),
        (json!({ "Check": { "GRPC": "a", "Interval": "1s" } }), 400, "HOST:PORT"),
        (json!({ "Check": { "AliasService": "a" } }), 400, "\"AliasService\""),
        (json!({ "Check": { "HTTP": "http://a" } }), 400, "Interval"),
        (json!({ "Check": { "HTTP": "a:80", "Interval": "1s" } }), 400, "expected http://"),
        (json!({ "Tags": ["x".repeat(16_300)] }), 413, "Shorten its tags"),
    ] {
        assert_error(&agent.call(REGISTER, &web("a", 80, fields).to_string()), status, text);
    }
    assert_eq!(agent.get("/v1/agent/services").json(), json!({}));

    // An access token that has used up its quota can still re-register and drain its services.
    let large = |port: u16| web(&port.to_string(), port, json!({ "Tags": ["x".repeat(15_000)] }));
    let rejected = (1..30)
        .map(|port| agent.call(REGISTER, &large(port).to_string()))
        .find(|it| it.status != 200);
    assert_error(&rejected.unwrap(), 500, "--memory");
    agent.put("service/register", &large(1));
    agent.put("service/maintenance/1?enable", &Value::Null);
    agent.put("service/register?token=another", &large(99));
}

#[test]
fn a_clients_access_token_decides_what_it_may_register_change_and_see() {
    let own = Credential::new("agent", &[], &[""]);
    let [owner, colleague] =
        ["owner", "colleague"].map(|name| Credential::new(name, &[], &["web"]));
    let other = Credential::new("other", &[], &["db"]);
    let node = GuardedNode::start(&[&own.line, &owner.line, &colleague.line, &other.line]);
    let agent = node.agent(&own, &[]);
    agent.wait_current(true);
    let service = web("a", 80, json!({ "Check": { "TTL": "1h", "Status": "passing" } }));
    agent.put(&format!("service/register?token={}", owner.token), &service);

    for token in ["", "made-up", &other.token] {
        for (path, body) in [
            ("service/register?", web("b", 81, json!({}))),
            ("service/register?", web("a", 81, json!({ "Name": "db" }))),
            (
                "service/register?",
                web(
                    "b",
                    81,
                    json!({ "Name": "db", "Check": { "CheckID": "service:a", "TTL": "1h" } }),
                ),
            ),
            ("check/register?", json!({ "Name": "x", "ServiceID": "a", "TTL": "1h" })),
            ("check/register?", json!({ "Name": "x", "TTL": "1h" })),
            ("check/fail/service:a?", Value::Null),
            ("check/deregister/service:a?", Value::Null),
            ("service/deregister/a?", Value::Null),
            ("service/maintenance/a?enable&", Value::Null),
            ("maintenance?enable&", Value::Null),
        ] {
            let response =
                agent.call(&format!("PUT /v1/agent/{path}token={token}"), &body.to_string());
            assert_error(&response, 403, "Permission denied");
        }
        assert_eq!(agent.get(&format!("/v1/agent/checks?token={token}")).json(), json!({}));
    }
    assert_eq!(agent.members("web").unwrap(), ["a"]);
    assert_eq!(agent.get(&format!("/v1/agent/service/a?token={}", colleague.token)).status, 200);
    agent.put(&format!("service/deregister/a?token={}", colleague.token), &Value::Null);
    assert_eq!(agent.members("web"), Ok(vec![]));
    assert!(!agent.log().contains(&owner.token));
}

#[test]
fn services_and_keys_can_use_different_modes() {
    let (nodes, agent) = node_and_agent(&["--service-mode", "ap"]);
    let port = nodes.http_port(0);
    agent.put("service/register", &web("a", 80, json!({})));
    assert!(agent.write("PUT /v1/kv/key", "value"));
    let statuses = |path| {
        MODES.map(|mode| http(port, "GET", &format!("/v1/{mode}/{path}"), "").unwrap().status)
    };
    assert_eq!(statuses("names/key"), [200, 404]);
    assert_eq!(statuses("groups/web/members/10.0.0.1:80"), [404, 200]);
}

#[test]
#[ignore = "long: it waits for Consul's minimum of one minute"]
fn a_service_that_stays_critical_is_deregistered() {
    let (_nodes, agent) = node_and_agent(&[]);
    let began = Instant::now();
    for (id, port, status) in [("alive", 80, "passing"), ("dead", 81, "critical")] {
        let check =
            json!({ "TTL": "1h", "Status": status, "DeregisterCriticalServiceAfter": "1s" });
        agent.put("service/register", &web(id, port, json!({ "Check": check })));
    }
    std::thread::sleep(Duration::from_secs(50));
    until("it is deregistered", || agent.get("/v1/agent/service/dead").status == 404);
    assert!(began.elapsed() >= Duration::from_secs(60));
    assert_eq!(agent.members("web").unwrap(), ["alive"]);
}
