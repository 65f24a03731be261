//! Consul's catalog, and its blocking queries.

use std::io::Read;
use std::net::TcpStream;
use std::time::{Duration, Instant};

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use serde_json::json;
use test_support::nodes::Nodes;

use super::relay::{Relay, RelayFault};
use super::support::{
    Agent, RESPONSE_TIMEOUT, at_server, index, join, leave, member_ids, node_and_agent,
};

#[test]
fn the_catalog_lists_members_as_instances_that_pass_their_check() {
    let (nodes, agent) = node_and_agent(&[]);
    let port = nodes.http_port(0);
    assert_eq!(agent.get("/v1/catalog/services").json(), json!({}));
    let meta = json!({ "tags": ["blue", "v2", 7], "rack": "b2", "slots": 4 });
    at_server(port, "PUT", "cp/groups/web/members/10.0.0.1:80", &json!({ "meta": meta }));
    join(port, "cp", "workers", &["worker-7"], &[]);
    join(port, "cp", "web", &["10.0.0.2:81"], &["blue"]);
    join(port, "cp", "team/db", &["10.0.0.2:5432"], &[]);
    agent.wait_members("team/db", &["10.0.0.2:5432"]);

    assert_eq!(
        agent.get("/v1/catalog/services").json(),
        json!({ "team/db": [], "web": ["blue", "v2"] })
    );
    let response = agent.get("/v1/health/service/web?passing&stale&dc=dc1");
    assert_eq!(member_ids(&response), ["10.0.0.1:80", "10.0.0.2:81"]);
    assert_eq!(response.header("X-Consul-Knownleader"), Some("true"));
    assert_eq!(response.header("X-Consul-Lastcontact"), Some("0"));
    let health = &response.json()[0];
    let entry = &agent.get("/v1/catalog/service/web").json()[0];
    for (field, expected) in [
        ("Address", json!("10.0.0.1")),
        ("Port", json!(80)),
        ("Tags", json!(["blue", "v2"])),
        ("Meta", json!({ "rack": "b2" })),
    ] {
        assert_eq!(
            (&health["Service"][field], &entry[format!("Service{field}")]),
            (&expected, &expected)
        );
    }
    assert_eq!(health["Checks"][0]["Status"], "passing");
    assert_eq!(agent.members("web?tag=BLUE&tag=v2").unwrap(), ["10.0.0.1:80"]);
    for (path, count) in [
        ("health/service/web?tag=green", 0),
        ("health/service/workers", 0),
        ("catalog/service/web?tag=v2", 1),
        ("catalog/nodes", 3),
        ("health/checks/web", 2),
        ("health/state/any", 4),
        ("health/state/warning", 0),
    ] {
        assert_eq!(
            agent.get(&format!("/v1/{path}")).json().as_array().unwrap().len(),
            count,
            "{path}"
        );
    }
    assert_eq!(agent.get("/v1/agent/self").json()["Config"]["Datacenter"], "dc1");
    assert_eq!(agent.get("/v1/status/leader").json(), format!("127.0.0.1:{}", nodes.ports[0].1));
}

#[test]
fn a_blocking_query_returns_when_its_service_changes_or_it_times_out() {
    let (nodes, agent) = node_and_agent(&[]);
    let port = nodes.http_port(0);
    let web = "/v1/health/service/web";
    let absent = agent.block(web, "5m");
    let all = agent.block("/v1/catalog/services", "5m");
    agent.wait_blocking(2);
    join(port, "cp", "db", &["10.0.0.9:5432"], &[]);
    assert_eq!(all.response().json(), json!({ "db": [] }));
    join(port, "cp", "web", &["10.0.0.1:80"], &[]);
    let joined = absent.response();
    assert_eq!(member_ids(&joined), ["10.0.0.1:80"]);

    let began = Instant::now();
    assert_eq!(index(&agent.block(web, "300ms").response()), index(&joined));
    assert!(began.elapsed() >= Duration::from_millis(300));
    // An index from another agent may be greater than this one's.
    for other in [0, 1, u64::MAX] {
        assert_eq!(index(&agent.get(&format!("{web}?index={other}"))), index(&joined));
    }

    let present = agent.block(web, "5m");
    agent.wait_blocking(1);
    // The member joins again under a lease, which changes nothing that the catalog shows.
    at_server(port, "POST", "cp/leases", &json!({ "lease": "l", "ttl_ms": 600_000 }));
    at_server(
        port,
        "PUT",
        "cp/groups/web/members/10.0.0.1:80",
        &json!({ "lease": "l", "meta": { "tags": [] } }),
    );
    leave(port, "cp", "db", "10.0.0.9:5432");
    agent.wait_members("db", &[]);
    assert_eq!(agent.metric("blocking_queries"), Some(1));
    leave(port, "cp", "web", "10.0.0.1:80");
    let left = present.response();
    assert!(member_ids(&left).is_empty() && index(&left) > index(&joined));
}

#[test]
fn blocking_queries_leave_room_for_other_requests_and_end_when_clients_disconnect() {
    const BLOCKING_QUERIES_MAX: u64 = 120;
    const CONNECTIONS_MAX: u64 = 160;
    let (_nodes, agent) = node_and_agent(&["--memory", "64MiB"]);
    let unchanged = index(&agent.get("/v1/catalog/services"));
    let call = format!("GET /v1/catalog/services?index={unchanged}");
    let oldest = agent.send(&call, "", b"");
    agent.wait_blocking(1);
    let waiting = (1..BLOCKING_QUERIES_MAX).map(|_| agent.send(&call, "", b"")).collect::<Vec<_>>();
    agent.wait_blocking(BLOCKING_QUERIES_MAX);

    // One more query of the same kind returns early, but late enough to avoid a busy loop.
    let began = Instant::now();
    assert_eq!(index(&agent.call(&call, "")), unchanged);
    assert!(began.elapsed() >= Duration::from_secs(1));
    // A query of another kind takes the slot of the oldest one.
    let of_key = agent.block("/v1/kv/a", "5m");
    assert_eq!(index(&oldest.response()), unchanged);

    // Connections beyond the limit evict each other, but never a blocking query.
    let idle =
        (0..CONNECTIONS_MAX).map(|_| TcpStream::connect(agent.consul).unwrap()).collect::<Vec<_>>();
    let mut first = &idle[0];
    first.set_read_timeout(Some(RESPONSE_TIMEOUT)).unwrap();
    assert_eq!(first.read(&mut [0]).unwrap(), 0);
    assert_eq!(agent.metric("blocking_queries"), Some(BLOCKING_QUERIES_MAX));
    assert_eq!(agent.code("web.service.quorate", RecordType::A), ResponseCode::NXDomain);
    let session = agent.call("PUT /v1/session/create", r#"{"TTL":"1m"}"#).json();
    assert_eq!(
        agent
            .call(&format!("PUT /v1/session/renew/{}", session["ID"].as_str().unwrap()), "")
            .status,
        200
    );
    assert!(agent.write("PUT /v1/kv/a", "written"));
    assert_eq!(of_key.response().status, 200);

    drop((waiting, idle));
    agent.wait_blocking(0);
}

#[test]
fn a_consistent_query_sees_what_the_copy_has_missed_and_fails_without_a_server() {
    let nodes = Nodes::start(1, &[]);
    let port = nodes.http_port(0);
    join(port, "cp", "web", &["10.0.0.1:80"], &[]);
    let relay = Relay::start(port);
    let agent = Agent::start(&[relay.port], &["--advertise", "10.0.0.2"]);
    agent.wait_members("web", &["10.0.0.1:80"]);

    relay.set(RelayFault::Silence);
    join(port, "cp", "web", &["10.0.0.2:80"], &[]);
    assert!(agent.members("web?consistent").is_err());
    relay.set(RelayFault::None);
    assert_eq!(agent.members("web").unwrap(), ["10.0.0.1:80"]);
    assert_eq!(
        agent.members("web?consistent&near=_agent").unwrap(),
        ["10.0.0.2:80", "10.0.0.1:80"]
    );
    assert_eq!(agent.get("/v1/health/state/any?consistent").json().as_array().unwrap().len(), 3);
}

#[test]
fn concurrent_watchers_of_a_large_service_each_get_the_whole_response_to_their_own_query() {
    let (nodes, agent) = node_and_agent(&[]);
    let members = (1_000..1_200).map(|port| format!("10.0.0.1:{port}")).collect::<Vec<_>>();
    let members = members.iter().map(String::as_str).collect::<Vec<_>>();
    join(nodes.http_port(0), "cp", "web", &members[..100], &["blue"]);
    join(nodes.http_port(0), "cp", "web", &members[100..], &[]);
    agent.wait_members("web", &members);

    let queries = [
        ("/v1/health/service/web", &members[1..]),
        ("/v1/health/service/web?tag=blue", &members[1..100]),
    ];
    let watchers =
        queries.repeat(3).into_iter().map(|(path, expected)| (agent.block(path, "60s"), expected));
    let watchers = watchers.collect::<Vec<_>>();
    agent.wait_blocking(6);
    leave(nodes.http_port(0), "cp", "web", members[0]);

    for (watcher, expected) in watchers {
        assert_eq!(member_ids(&watcher.response()), expected);
    }
}
