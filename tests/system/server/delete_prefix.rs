//! `quorate unregister --prefix` and `quorate leave --prefix`.

use std::process::{Command, Output};

use quorate_api::{DeletePrefixBody, Mode, PrefixTarget};
use quorate_client::{Call, Client};
use serde_json::{Value, json};
use test_support::nodes::{Nodes, http, quorate_path, stderr};
use test_support::until;

use crate::agent::relay::{Relay, RelayFault};
use crate::agent::support::{Credential, GuardedNode, MODES, apply_all, at_server};

fn command(port: u16, mode: &str, line: &str) -> Command {
    let mut command = Command::new(quorate_path());
    command.args(line.split(' ')).args(["--mode", mode, "--timeout-ms", "30000"]);
    command.env("QUORATE_ENDPOINTS", format!("http://127.0.0.1:{port}"));
    command
}

#[track_caller]
fn assert_says(output: &Output, code: i32, text: &str) {
    let said = format!("{}{}", stderr(output), String::from_utf8_lossy(&output.stdout));
    assert!(output.status.code() == Some(code) && said.contains(text), "{output:?}");
}

fn register(name: String) -> Value {
    json!({ "register": { "name": name, "owner": "o" } })
}

#[test]
fn names_and_members_are_counted_and_deleted_page_by_page() {
    let nodes = Nodes::start(1, &[]);
    let port = nodes.http_port(0);
    for mode in MODES {
        let run = |line| command(port, mode, line).output().unwrap();
        apply_all(
            port,
            mode,
            1_000,
            (0..1_200).map(|at| format!("ci/{at}")).chain(["city".to_owned()]).map(register),
        );
        at_server(
            port,
            "POST",
            &format!("{mode}/leases"),
            &json!({ "lease": "l", "ttl_ms": 600_000 }),
        );
        at_server(
            port,
            "PUT",
            &format!("{mode}/names/ci%2Flock"),
            &json!({ "owner": "o", "lease": "l" }),
        );
        // The first page ends within the large group, and the second one between two small groups.
        let groups = (0..2_300)
            .map(|at| if at < 1_200 { "ci/large".to_owned() } else { format!("ci/small-{at}") });
        let join = |(at, group)| json!({ "join": { "group": group, "member": format!("m{at}") } });
        apply_all(port, mode, 1_000, groups.chain(["city".to_owned()]).enumerate().map(join));

        assert_says(&run("unregister --prefix="), 64, "would delete everything");
        for line in [
            "unregister city --dry-run",
            "unregister city --prefix c",
            "leave city m2300 --dry-run",
            "leave city",
        ] {
            assert_says(&run(line), 64, "Usage");
        }
        let everything = http(
            port,
            "POST",
            &format!("/v1/{mode}/delete-prefix"),
            r#"{"target":"names","prefix":""}"#,
        );
        assert_eq!(everything.unwrap().status, 400);

        assert_says(&run("unregister --prefix ci/ --dry-run"), 0, "would delete 1201 names");
        let deleted = run("unregister --prefix ci/");
        assert_says(&deleted, 0, "deleted 1000 names so far");
        assert_says(&deleted, 0, &format!("deleted 1201 names in {mode}, 1 with a lease"));
        assert_says(&run("leave --prefix ci/ --dry-run"), 0, "would delete 2300 members");
        assert_says(&run("leave --prefix ci/ --json"), 0, r#""count":2300"#);
        for (list, field) in [("names", "name"), ("groups", "group")] {
            let left = &at_server(port, "GET", &format!("{mode}/{list}"), &Value::Null)[list];
            assert_eq!((left.as_array().unwrap().len(), &left[0][field]), (1, &json!("city")));
        }
    }
}

#[test]
fn a_full_registry_is_cleaned_up() {
    let nodes = Nodes::start(1, &["--memory", "192MiB"]);
    let port = nodes.http_port(0);
    let meta = json!({ "x": "x".repeat(16_000) });
    for mode in MODES {
        let leak = |batch: usize| {
            let register = |at| {
                json!({
                    "register": { "name": format!("ci/{batch}-{at}"), "owner": "o", "meta": meta },
                })
            };
            let body = json!({ "commands": Vec::from_iter((0..30).map(register)) }).to_string();
            http(port, "POST", &format!("/v1/{mode}/batch?timeout_ms=30000"), &body).unwrap().status
        };
        let batches =
            (0..100).find(|batch| leak(*batch) == 507).expect("the registry becomes full");

        let output = command(port, mode, "unregister --prefix ci/").output().unwrap();
        assert_says(&output, 0, &format!("deleted {} names in", 30 * batches));
        until("the registry has room", || leak(0) == 200);
    }
}

#[tokio::test]
async fn a_deletion_needs_the_whole_prefix_and_is_audited() {
    let team = Credential::new("team", &[""], &["team/"]);
    let other = Credential::new("other", &[], &["other"]);
    let node = GuardedNode::start(&[&team.line, &other.line]);
    let port = node.nodes.http_port(0);
    let run =
        |line| command(port, "cp", line).env("QUORATE_CREDENTIAL", &team.token).output().unwrap();
    node.join(&team, "cp", "team/web", "m");
    node.join(&other, "cp", "other", "m");

    for line in ["leave --prefix other", "leave --prefix team", "unregister --prefix o --dry-run"] {
        assert_says(&run(line), 3, "may not write");
    }
    assert_says(&run("leave --prefix team/ --dry-run"), 0, "would delete 1 member in");
    assert_says(&run("leave --prefix team/"), 0, "deleted 1 member in");
    let line = concat!(
        r#"credential="team" "#,
        r#"address=127.0.0.1 on="1 cp members of groups with prefix team/" "#,
        r#"result="deleted 1""#,
    );
    until("the deletion is audited", || node.nodes.log(0).contains(line));
    assert_eq!(node.nodes.log(0).matches("delete prefix").count(), 1);

    // A forged cursor does not lead to a group outside the prefix.
    let client = Client::builder()
        .endpoints([format!("http://127.0.0.1:{port}")])
        .credential(team.token.clone());
    let after = Some("other\u{1f}".to_owned());
    let forged = DeletePrefixBody {
        target: PrefixTarget::Members,
        prefix: "team/".to_owned(),
        after,
        dry_run: true,
    };
    assert_eq!(
        client
            .build()
            .unwrap()
            .call(Call::delete_prefix(Mode::Cp, &forged))
            .await
            .unwrap()
            .value
            .count,
        0
    );
}

#[test]
fn a_page_whose_response_is_lost_is_unknown_and_is_not_sent_again() {
    let nodes = Nodes::start(1, &[]);
    let relay = Relay::start(nodes.http_port(0));
    apply_all(nodes.http_port(0), "cp", 1_000, (0..1_005).map(|at| register(format!("ci/{at}"))));
    let run = || command(relay.port, "cp", "unregister --prefix ci/").output().unwrap();

    relay.set(RelayFault::LoseNextResponse);
    assert_says(&run(), 2, "unknown, perhaps applied");
    assert_says(&run(), 0, "deleted 5 names");
}
