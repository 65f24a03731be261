//! The memory that one service's members can take on every agent (protocol G5).

use hickory_proto::rr::RecordType;
use serde_json::{Value, json};
use test_support::nodes::Nodes;

use super::support::{Agent, apply_all};
use crate::memory::mebibytes;

/// Returns metadata of about 15 KB for the member with this number.
type MetaShape = fn(usize) -> Value;

const SHAPES: [(&str, MetaShape); 9] = [
    ("short tags", short_tags),
    ("distinct tags", distinct_tags),
    ("one long tag", |member| json!({ "tags": [format!("{member:015000}")] })),
    ("meta keys", |_| (0..1_650).map(|at| (format!("{at:x}"), "")).collect()),
    ("checks", |_| registered("a", "n", &vec![json!(["", "", "", "passing"]); 750])),
    ("tagged addresses", |_| {
        let mut meta = registered("a", "n", &[]);
        let addresses = (0..1_150).map(|at| (format!("{at:x}"), json!(["", 0])));
        meta["consul-registration"][5] = addresses.collect();
        meta
    }),
    ("ids", |_| shared(|_| "n".to_owned())),
    ("ids on many nodes", |member| shared(|at| format!("{member}-{at}"))),
    ("a long node name", |member| registered("a", &format!("{member:015000}"), &[])),
];

fn short_tags(_: usize) -> Value {
    json!({ "tags": vec!["a"; 4_000] })
}

fn distinct_tags(member: usize) -> Value {
    let tags = (0..1_500).map(|at| format!("{member:04}{at:03x}"));
    json!({ "tags": Vec::from_iter(tags) })
}

/// Returns a registration in its shortest form. serde reads the fields of a struct from a list too.
fn registered(id: &str, node: &str, checks: &[Value]) -> Value {
    json!({ "consul-registration": [id, node, null, true, [1, 1], {}, false, null, checks] })
}

/// Returns a member that many ids share.
fn shared(node: impl Fn(usize) -> String) -> Value {
    let others = Vec::from_iter((1..200).map(|at| registered(&at.to_string(), &node(at), &[])));
    let mut meta = registered("0", &node(0), &[]);
    meta["consul-shared"] = json!({ "own_tags": [], "others": others });
    meta
}

/// Returns the highest memory use so far in MB. It excludes the executable's own pages, because a
/// test build is several times larger.
fn peak_megabytes(agent: &Agent) -> u64 {
    let pid = agent.child.id();
    (mebibytes(pid, "VmHWM:") - mebibytes(pid, "RssFile:")) * (1 << 20) / 1_000_000
}

/// Queries the service `web` in every way. A response may be too long for the agent's budget.
fn query_everything(agent: &Agent) {
    assert!(!agent.records("web.service.quorate", RecordType::SRV).is_empty());
    agent.ask("absent.web.service.quorate", RecordType::A);
    for path in [
        "health/service/web",
        "health/state/any",
        "catalog/service/web",
        "catalog/services",
        "catalog/nodes",
        "catalog/node/n",
        "catalog/node/10.0.0.1",
    ] {
        let status = agent.get(&format!("/v1/{path}")).status;
        assert!([200, 413].contains(&status), "{path}: {status}");
    }
}

/// Returns the peak memory in MB of an agent that loads this many members, and serves queries.
fn measure(members: usize, shape: MetaShape) -> u64 {
    let nodes = Nodes::start(1, &["--memory", "2GiB"]);
    let port = nodes.http_port(0);
    let joins = (1..=members).map(|at| {
        let member = format!("10.0.0.1:{at}");
        json!({ "join": { "group": "web", "member": member, "meta": shape(at) } })
    });
    apply_all(port, "cp", 30, joins);

    let agent = Agent::start(&[port], &["--memory", "64MiB"]);
    agent.wait_current(true);
    query_everything(&agent);
    peak_megabytes(&agent)
}

#[test]
#[ignore = "long: an agent loads 9 MB nine times"]
fn no_shape_of_metadata_costs_an_agent_much_more_than_its_size() {
    // The goal is less than 150 MB for members of 45 MB. A test build would load those too slowly,
    // so this test uses a fifth of both numbers, and subtracts the agent's fixed costs.
    let fixed = measure(1, short_tags);
    let costs = SHAPES.map(|(name, shape)| (name, measure(600, shape).saturating_sub(fixed)));

    println!("MB beyond {fixed}: {costs:?}");
    assert!(costs.iter().all(|(_, cost)| *cost < 30), "{costs:?}");
}
