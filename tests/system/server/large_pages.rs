//! Lists entries with large metadata from a real node, in both modes.

use quorate_api::path::quote;
use test_support::nodes::{Nodes, http};

use super::cli::expect;

#[test]
fn a_page_ends_after_a_mebibyte_of_metadata_and_has_a_cursor() {
    let nodes = Nodes::start(1, &[]);
    let call = |method: &str, path: &str, body: &str| {
        let response = http(nodes.http_port(0), method, path, body).unwrap();
        assert!(response.status < 300, "{path}: {response:?}");
        response
    };
    let rest = format!("\"lease\":\"l\",\"meta\":{{\"x\":\"{}\"}}", "x".repeat(16_000));
    for mode in ["cp", "ap"] {
        call("POST", &format!("/v1/{mode}/leases"), r#"{"lease":"l","ttl_ms":600000}"#);
        for batch in 0..3 {
            let register = |at| {
                format!("{{\"register\":{{\"name\":\"n{batch}-{at}\",\"owner\":\"o\",{rest}}}}}")
            };
            let join = |at| {
                format!("{{\"join\":{{\"group\":\"g\",\"member\":\"m{batch}-{at}\",{rest}}}}}")
            };
            let commands =
                (0..30).flat_map(|at| [register(at), join(at)]).collect::<Vec<_>>().join(",");
            call("POST", &format!("/v1/{mode}/batch"), &format!("{{\"commands\":[{commands}]}}"));
        }
        for (list, command, field, expected) in [
            ("names", "names", "names", [66, 24, 0]),
            ("groups/g/members", "members g", "members", [66, 24, 0]),
            ("leases/l", "lease get l", "entries", [66, 66, 48]),
        ] {
            let mut found = Vec::new();
            let mut after = String::new();
            loop {
                let page = call("GET", &format!("/v1/{mode}/{list}?limit=1000{after}"), "").json();
                found.push(page[field].as_array().unwrap().len());
                let Some(next) = page["next"].as_str() else { break };
                after = format!("&after={}", quote(next));
            }
            found.resize(3, 0);
            assert_eq!(found, expected, "{mode} {list}");

            for (limit, len) in [("", expected.iter().sum()), ("--limit 5", 5)] {
                let command = format!("{command} {limit} --mode {mode} --json --timeout-ms 20000");
                let output =
                    expect(nodes.http_port(0), &Vec::from_iter(command.split_whitespace()), 0, "");
                let all: serde_json::Value = serde_json::from_str(&output).unwrap();
                assert_eq!(all[field].as_array().unwrap().len(), len, "{command}");
                assert_eq!(all["next"].is_null(), limit.is_empty(), "{command}");
            }
        }
    }
}
