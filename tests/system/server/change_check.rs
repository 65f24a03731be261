//! `GET changed` reports "unchanged" only if the server is certain (protocol G3).

use quorate_api::{ChangedBody, Mode, Revision};
use serde_json::{Value, json};
use test_support::nodes::Nodes;

use crate::agent::support::{apply_all, at_server};

fn check(port: u16, mode: Mode, since: Option<&ChangedBody>) -> ChangedBody {
    let since =
        since.map_or(String::new(), |since| format!("&since={}", since.position.as_ref().unwrap()));
    serde_json::from_value(at_server(
        port,
        "GET",
        &format!("{mode}/changed?prefix=app{since}"),
        &Value::Null,
    ))
    .unwrap()
}

fn read(port: u16, mode: Mode) -> Revision {
    let list = at_server(port, "GET", &format!("{mode}/names?limit=1"), &Value::Null);
    Revision::parse(mode, list["revision"].as_str().unwrap()).unwrap()
}

#[test]
fn a_read_is_confirmed_only_if_the_history_is_complete_and_has_no_matching_change() {
    let clusters = [(); 2].map(|()| Nodes::start(1, &["--memory", "192MiB"]));
    let [port, other] = clusters.each_ref().map(|nodes| nodes.http_port(0));
    for mode in Mode::ALL {
        let first = check(port, mode, None);
        assert!(first.changed && !check(port, mode, Some(&first)).changed);
        assert!(check(other, mode, Some(&first)).changed, "{mode}: a position of another cluster");

        let register = |at| json!({ "register": { "name": format!("other-{at}"), "owner": "o" } });
        apply_all(port, mode.as_str(), 600, (0..600).map(register));
        at_server(port, "PUT", &format!("{mode}/groups/app/members/m"), &json!({}));
        assert!(!check(port, mode, Some(&first)).changed);
        at_server(port, "PUT", &format!("{mode}/names/app-1"), &json!({ "owner": "o" }));
        let second = check(port, mode, Some(&first));
        assert!(second.changed && !check(port, mode, Some(&second)).changed);
        assert!(second.precedes(&read(port, mode)) && !second.precedes(&read(other, mode)));

        // These writes push the deletion out of the history.
        at_server(port, "DELETE", &format!("{mode}/names/app-1"), &Value::Null);
        let update = |at| {
            json!({
                "register": {
                    "name": "large",
                    "owner": "o",
                    "meta": { "x": format!("{at:016000}") },
                },
            })
        };
        apply_all(port, mode.as_str(), 30, (0..300).map(update));
        assert!(check(port, mode, Some(&second)).changed);
    }
}
