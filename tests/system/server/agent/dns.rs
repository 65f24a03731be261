//! The agent's DNS responses.

use std::collections::BTreeSet;

use hickory_proto::op::{Edns, Message, OpCode, ResponseCode};
use hickory_proto::rr::RecordType::{A, AAAA, ANY, AXFR, MX, NS, PTR, SOA, SRV, TXT};
use hickory_proto::rr::{DNSClass, RData};
use serde_json::{Value, json};
use test_support::nodes::Nodes;
use test_support::until;

use super::support::{Agent, at_server, data, index, join, leave, node_and_agent, query};

fn with_edns(mut query: Message, payload: u16, version: u8) -> Message {
    query.edns.insert(Edns::new()).set_max_payload(payload).set_version(version);
    query
}

#[test]
fn a_service_is_found_by_its_addresses_ports_and_tags() {
    let (nodes, agent) = node_and_agent(&[]);
    let port = nodes.http_port(0);
    join(port, "cp", "web", &["10.0.0.1:80", "10.0.0.1:81", "no address"], &["Blue"]);
    join(port, "cp", "web", &["10.0.0.2:80", "[2001:db8::1]:80"], &[]);
    join(port, "cp", "db", &["db.invalid:5432"], &[]);
    agent.wait_members("db", &["db.invalid:5432"]);

    for name in [
        "web.service",
        "web.service.dc1",
        "web.service.dc1.dc",
        "web.service.default.ns.default.ap.dc1.dc",
        "_web._tcp",
        "_web._tcp.dc1",
    ] {
        let name = &format!("{name}.quorate");
        assert_eq!(agent.records(name, ANY), ["10.0.0.1", "10.0.0.2", "2001:db8::1"]);
        assert_eq!(agent.records(name, A), ["10.0.0.1", "10.0.0.2"]);
        assert_eq!(agent.records(name, AAAA), ["2001:db8::1"]);
    }
    assert_eq!(agent.records("blue.web.service.quorate", A), ["10.0.0.1"]);
    let blue = ["1 1 80 0a000001.addr.dc1.quorate.", "1 1 81 0a000001.addr.dc1.quorate."];
    assert_eq!(agent.records("blue.web.service.quorate", SRV), blue);
    assert_eq!(agent.records("_web._blue.service.quorate", SRV), blue);

    let all = agent.ask("_web._tcp.service.quorate", SRV);
    assert!(all.metadata.authoritative && all.all_sections().all(|record| record.ttl == 1));
    assert_eq!(all.answers.len(), 4);
    assert_eq!(data(&all.additionals), ["10.0.0.1", "10.0.0.2", "2001:db8::1"]);
    // Some programs ignore the additional records, and ask for each target.
    for record in &all.additionals {
        let name = record.name.to_ascii();
        assert_eq!(
            agent.records(name.trim_end_matches('.'), record.record_type()),
            [record.data.to_string()]
        );
    }

    assert_eq!(agent.records("db.service.quorate", SRV), ["1 1 5432 db.invalid."]);
    assert!(matches!(
        &agent.ask("db.service.quorate", A).answers[..],
        [only] if matches!(only.data, RData::CNAME(_))
    ));
    // Most programs take the first address.
    let mut firsts = BTreeSet::new();
    until("each address has come first", || {
        firsts.insert(agent.ask("web.service.quorate", A).answers[0].data.to_string());
        firsts.len() == 2
    });
}

#[test]
fn a_name_resolves_to_its_owner_if_the_owner_is_an_address() {
    let (nodes, agent) = node_and_agent(&[]);
    let port = nodes.http_port(0);
    let take = |owner| {
        at_server(port, "PUT", "cp/names/db.main?takeover=true", &json!({ "owner": owner }))
    };
    let shows = |addresses: &[&str]| {
        until(&format!("the name has {addresses:?}"), || {
            data(&agent.ask("db.main.name.quorate", A).answers) == addresses
        });
    };
    take("10.0.0.1:5432");
    shows(&["10.0.0.1"]);
    assert_eq!(agent.records("db.main.name.quorate", SRV), ["1 1 5432 0a000001.addr.dc1.quorate."]);
    take("worker-7");
    shows(&[]);
    assert_eq!(agent.code("db.main.name.quorate", A), ResponseCode::NXDomain);
    take("10.0.0.2");
    shows(&["10.0.0.2"]);
    assert!(agent.records("db.main.name.quorate", SRV).is_empty());
    at_server(port, "DELETE", "cp/names/db.main", &Value::Null);
    shows(&[]);
}

#[test]
fn an_absent_name_differs_from_an_absent_type_and_from_a_foreign_name() {
    let (nodes, agent) = node_and_agent(&[]);
    join(nodes.http_port(0), "cp", "web", &["10.0.0.1:80"], &[]);
    agent.wait_members("web", &["10.0.0.1:80"]);
    let absent = [
        ("web.service.quorate", AAAA, ResponseCode::NoError),
        ("web.service.quorate", MX, ResponseCode::NoError),
        ("0a000001.addr.dc1.quorate", AAAA, ResponseCode::NoError),
        ("service.quorate", A, ResponseCode::NoError),
        ("db.service.quorate", A, ResponseCode::NXDomain),
        ("green.web.service.quorate", SRV, ResponseCode::NXDomain),
        ("a.node.quorate", A, ResponseCode::NXDomain),
        ("web.service.dc2.quorate", A, ResponseCode::NXDomain),
        ("web.service.dc2.dc.quorate", A, ResponseCode::NXDomain),
        ("web.service.dc1.peer.quorate", A, ResponseCode::NXDomain),
        ("web.service.other.ns.quorate", A, ResponseCode::NXDomain),
        ("web.query.quorate", A, ResponseCode::NXDomain),
        ("web.connect.quorate", A, ResponseCode::NXDomain),
        ("web.virtual.quorate", A, ResponseCode::NXDomain),
        ("web.ingress.quorate", A, ResponseCode::NXDomain),
        ("web.service.quorate", TXT, ResponseCode::NoError),
        ("web.quorate", A, ResponseCode::NXDomain),
    ];
    for (name, kind, code) in absent {
        let response = agent.ask(name, kind);
        assert_eq!(
            (response.metadata.response_code, response.answers.len()),
            (code, 0),
            "{name} {kind}"
        );
        // Without the SOA record, a resolver would choose its own TTL for negative caching.
        let [soa] = &response.authorities[..] else { panic!("{response}") };
        assert!(
            soa.ttl == 1 && matches!(&soa.data, RData::SOA(soa) if soa.minimum == 1),
            "{response}"
        );
    }
    assert_eq!((agent.records("quorate", SOA).len(), agent.records("quorate", NS).len()), (1, 1));

    for (name, kind) in [("example.com", A), ("9.0.0.10.in-addr.arpa", PTR), ("quorate", AXFR)] {
        assert_eq!(agent.code(name, kind), ResponseCode::Refused, "{name} {kind}");
    }
    let code_after = |change: fn(&mut Message)| {
        let mut query = query("web.service.quorate", A);
        change(&mut query);
        u16::from(agent.by_udp(&query).metadata.response_code)
    };
    assert_eq!(
        code_after(|query| query.queries[0].query_class = DNSClass::CH),
        u16::from(ResponseCode::Refused)
    );
    assert_eq!(
        code_after(|query| query.metadata.op_code = OpCode::Notify),
        u16::from(ResponseCode::NotImp)
    );
    assert_eq!(code_after(|query| query.queries.clear()), u16::from(ResponseCode::FormErr));
    assert_eq!(
        code_after(|query| *query = with_edns(query.clone(), 512, 1)),
        u16::from(ResponseCode::BADVERS)
    );
}

#[test]
fn the_domain_and_the_datacenter_are_configurable_and_case_insensitive() {
    let (nodes, agent) = node_and_agent(&["--domain", "Consul.", "--datacenter", "eu"]);
    join(nodes.http_port(0), "cp", "web", &["10.0.0.1:80"], &[]);
    agent.wait_members("web?dc=eu", &["10.0.0.1:80"]);
    assert_eq!(agent.records("web.service.eu.consul", SRV), ["1 1 80 0a000001.addr.eu.consul."]);
    assert_eq!(agent.code("web.service.quorate", A), ResponseCode::Refused);
    assert_eq!(agent.get("/v1/catalog/datacenters").json(), json!(["eu"]));
    // Resolvers randomise the case of a query, and drop a response that does not preserve it.
    let response = agent.ask("wEb.SerVice.cOnsul", A);
    assert_eq!(response.queries[0].name.to_ascii(), "wEb.SerVice.cOnsul.");
    assert_eq!(data(&response.answers), ["10.0.0.1"]);
}

#[test]
fn a_large_group_gives_a_fixed_subset_with_edns_a_random_one_without_and_all_over_tcp() {
    let (nodes, agent) = node_and_agent(&[]);
    let members = (0..200).map(|at| format!("10.0.0.{at}:80")).collect::<Vec<_>>();
    join(
        nodes.http_port(0),
        "cp",
        "web",
        &members.iter().map(String::as_str).collect::<Vec<_>>(),
        &[],
    );
    until("all have joined", || agent.metric("instances") == Some(200));

    let [addresses, services] = [A, SRV].map(|kind| query("web.service.quorate", kind));
    for (query, is_truncated, ttl) in [(&addresses, false, 0), (&services, true, 1)] {
        let response = agent.by_udp(query);
        assert_eq!((response.metadata.truncation, response.answers[0].ttl), (is_truncated, ttl));
        assert_ne!(data(&agent.by_udp(query).answers), data(&response.answers));
    }
    assert_eq!(agent.by_udp(&addresses).answers.len(), 29);
    let mut last_count = agent.by_udp(&services).answers.len();
    for query in [with_edns(services.clone(), 1_232, 0), with_edns(services.clone(), u16::MAX, 0)] {
        let first = agent.by_udp(&query);
        assert!(first.metadata.truncation && first.answers.len() > last_count, "{first}");
        assert_eq!(first.edns.is_some(), query.edns.is_some());
        for _ in 0..5 {
            assert_eq!(data(&agent.by_udp(&query).answers), data(&first.answers));
        }
        last_count = first.answers.len();
    }
    let mut whole = agent.by_tcp(&[services, addresses.clone()]);
    whole.push(agent.by_udp(&with_edns(addresses, 8_192, 0)));
    for response in whole {
        assert!(!response.metadata.truncation);
        assert_eq!(BTreeSet::from_iter(data(&response.answers)).len(), 200);
    }
}

#[test]
fn host_names_are_resolved_also_in_the_agents_own_domain_and_in_a_cycle() {
    let (nodes, agent) = node_and_agent(&[]);
    let port = nodes.http_port(0);
    join(
        port,
        "cp",
        "web",
        &["10.0.0.1:80", "localhost:80", "gone.invalid:80", "Alias.service.quorate:80"],
        &[],
    );
    join(port, "cp", "alias", &["web.service.quorate.:80"], &[]);
    agent.wait_members("alias", &["web.service.quorate.:80"]);
    until("localhost is resolved", || {
        agent.records("web.service.quorate", A) == ["10.0.0.1", "127.0.0.1"]
    });
    assert_eq!(agent.records("alias.service.quorate", A), ["10.0.0.1", "127.0.0.1"]);
    let additionals = agent.by_tcp(&[query("web.service.quorate", SRV)]).remove(0).additionals;
    assert!(
        additionals.iter().any(|record| record.name.to_ascii() == "localhost."),
        "{additionals:?}"
    );
    assert_eq!(agent.code("localhost", A), ResponseCode::Refused);
}

#[test]
fn a_service_is_found_in_any_case_but_another_spelling_adds_no_instance() {
    let (nodes, agent) = node_and_agent(&[]);
    let port = nodes.http_port(0);
    let mut last_index = 0;
    let mut assert_leads_to = |group: &str, ip: &str| {
        agent.wait_members("wEb", &[&format!("{ip}:80")]);
        let response = agent.get("/v1/health/service/wEb");
        assert_eq!(response.json()[0]["Service"]["Service"], group);
        assert!(index(&response) > last_index);
        last_index = index(&response);
        for name in ["web", "Web", "WEB"] {
            assert_eq!(agent.records(&format!("{name}.service.quorate"), A), [ip]);
        }
    };
    join(port, "cp", "Web", &["10.0.0.1:80"], &[]);
    join(port, "cp", "WEB", &["10.0.0.2:80"], &[]);
    agent.wait_members("WEB", &["10.0.0.2:80"]);
    assert_leads_to("Web", "10.0.0.1");
    join(port, "cp", "web", &["10.0.0.3:80"], &[]);
    assert_leads_to("web", "10.0.0.3");
    leave(port, "cp", "web", "10.0.0.3:80");
    assert_leads_to("Web", "10.0.0.1");
}

#[test]
fn a_registered_instance_has_a_node_a_weight_and_reverse_records() {
    let (nodes, agent) = node_and_agent(&["--node-name", "here", "--advertise", "10.0.0.9"]);
    let port = nodes.http_port(0);
    let register = |node: &str| {
        let details = json!({
            "id": "web", "node": node, "node_address": "10.0.0.2", "has_address": true,
            "weights": { "passing": 7, "warning": 1 }, "checks": [],
        });
        let meta = json!({ "tags": ["v1.2"], "consul-registration": details });
        at_server(port, "PUT", "cp/groups/web/members/10.0.0.1:80", &json!({ "meta": meta }));
    };
    let wait_node =
        |code| until("the node has changed", || agent.code("db1.eu.node.quorate", A) == code);
    join(port, "cp", "six", &["[::1]:80"], &[]);
    register("DB1.eu");
    wait_node(ResponseCode::NoError);
    for (name, kind, expected) in [
        ("db1.eu.node.dc1.dc.quorate", A, "10.0.0.2"),
        ("v1.2.web.service.quorate", SRV, "1 7 80 0a000001.addr.dc1.quorate."),
        ("_web._v1.2.service.quorate", A, "10.0.0.1"),
        ("1.0.0.10.in-addr.arpa", PTR, "web.service.dc1.quorate."),
        ("2.0.0.10.in-addr.arpa", PTR, "DB1.eu.node.dc1.quorate."),
        ("9.0.0.10.in-addr.arpa", PTR, "here.node.dc1.quorate."),
        (&format!("1.{}ip6.arpa", "0.".repeat(31)), PTR, "six.service.dc1.quorate."),
    ] {
        assert_eq!(agent.records(name, kind), [expected]);
    }

    register("here");
    wait_node(ResponseCode::NXDomain);
    assert_eq!(agent.records("here.node.quorate", A), ["10.0.0.9"]);
    leave(port, "cp", "web", "10.0.0.1:80");
    agent.wait_members("web", &[]);
    assert_eq!(agent.code("2.0.0.10.in-addr.arpa", PTR), ResponseCode::Refused);
}

#[test]
fn names_come_from_the_mode_of_keys_when_services_have_another() {
    let nodes = Nodes::start(1, &[]);
    let port = nodes.http_port(0);
    let agent = Agent::start(&[port], &["--service-mode", "ap"]);
    until("the copy of the names is current", || {
        agent.code("db.name.quorate", SRV) == ResponseCode::NXDomain
    });
    at_server(port, "PUT", "ap/names/db", &json!({ "owner": "10.0.0.1" }));
    at_server(port, "PUT", "cp/names/db", &json!({ "owner": "10.0.0.2" }));
    until("the name has its owner in cp", || {
        data(&agent.ask("db.name.quorate", A).answers) == ["10.0.0.2"]
    });
}
