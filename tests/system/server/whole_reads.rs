//! Every reader sees one version of the table, or an error (protocol C25).

use std::io::{Read, Write};
use std::net::TcpListener;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use quorate_client::{CallOptions, Cause, Client, Filter, SharedConfig};
use serde_json::{Value, json};
use test_support::nodes::{Nodes, http, stderr};

use super::cli::expect;
use crate::agent::support::{apply_all, node_and_agent};

const WHOLE: &str = "Quorate-Whole: true";
/// The number of entries between the two places of a job, which is more than a page.
const FILLERS: usize = 1_200;
/// With this owner, a name is a key of the agent.
const OWNER: &str = "consul:00000000000000000000000000000000";

fn client(port: u16) -> Client {
    let builder = Client::builder().endpoints([format!("127.0.0.1:{port}")]);
    builder.timeout(Duration::from_secs(20)).build().unwrap()
}

fn curl(port: u16, path: &str, header: &str) -> String {
    let url = format!("http://127.0.0.1:{port}/v1/{path}");
    let output = Command::new("curl").args(["-sSf", "-H", header, &url]).output().unwrap();
    assert!(output.status.success(), "{path}: {}", stderr(&output));
    String::from_utf8(output.stdout).unwrap()
}

/// Returns the commands that put a job at one end of the names, of a group, and of the groups.
fn job_at(end: &str, deletes: bool) -> [Value; 3] {
    let name = format!("k/{end}-job");
    let member = format!("{end}-job:80");
    let group = format!("{end}-job");
    if deletes {
        return [
            json!({ "unregister": { "name": name } }),
            json!({ "leave": { "group": "g", "member": member } }),
            json!({ "leave": { "group": group, "member": "h:80" } }),
        ];
    }
    [
        json!({ "register": { "name": name, "owner": OWNER } }),
        json!({ "join": { "group": "g", "member": member } }),
        json!({ "join": { "group": group, "member": "h:80" } }),
    ]
}

#[test]
fn c25_a_job_that_transactions_move_is_in_every_list_exactly_once() {
    let (nodes, agent) = node_and_agent(&[]);
    let port = nodes.http_port(0);
    let fillers = (0..FILLERS).flat_map(|at| {
        let register = json!({ "register": { "name": format!("k/m{at}"), "owner": OWNER } });
        [register, json!({ "join": { "group": "g", "member": format!("m{at}:80") } })]
    });
    apply_all(port, "cp", 1_000, fillers.chain(job_at("a", false)));

    let get = |path, header| curl(port, &format!("cp/{path}?timeout_ms=20000"), header);
    let command = |args: &[&str]| expect(port, &[args, &["--timeout-ms", "20000"]].concat(), 0, "");
    let readers: [(&str, &dyn Fn() -> String); 7] = [
        ("JSON", &|| get("names", WHOLE)),
        ("rows", &|| get("groups/g/members", "Quorate-Rows: true")),
        ("http_sd", &|| get("groups/g/http_sd", "Accept: application/json")),
        ("names", &|| command(&["names"])),
        ("members", &|| command(&["members", "g", "--no-meta"])),
        ("keys", &|| agent.get("/v1/kv/k/?recurse&consistent").body),
        ("catalog", &|| agent.get("/v1/catalog/services?consistent").body),
    ];

    let is_done = AtomicBool::new(false);
    let jobs = std::thread::scope(|scope| {
        scope.spawn(|| {
            let moves = [("a", "z"), ("z", "a")].into_iter().cycle();
            for (from, to) in moves.take_while(|_| !is_done.load(Ordering::Relaxed)) {
                let commands = [job_at(from, true), job_at(to, false)].concat();
                let body = json!({ "guards": [], "commands": commands }).to_string();
                let response = http(port, "POST", "/v1/cp/batch?timeout_ms=20000", &body).unwrap();
                assert_eq!(response.status, 200, "{response:?}");
            }
        });

        // A reader that panics must stop the transactions too.
        let count = |(name, read): &(&'static str, &dyn Fn() -> String)| {
            (*name, read().matches("-job").count())
        };
        let reading = || Vec::from_iter(readers.iter().cycle().take(35).map(count));
        let jobs = std::panic::catch_unwind(std::panic::AssertUnwindSafe(reading));
        is_done.store(true, Ordering::Relaxed);
        jobs.unwrap()
    });
    assert!(jobs.iter().all(|(_, count)| *count == 1), "{jobs:?}");
}

#[test]
fn a_whole_list_in_json_has_the_shape_of_a_page_whatever_its_keys_and_pages_are() {
    let nodes = Nodes::start(1, &[]);
    let port = nodes.http_port(0);
    let group = r#"g":[],"next""#;
    let join = |at| {
        let meta = json!({ "list": [], "next": at });
        json!({ "join": { "group": group, "member": format!("{at:04}"), "meta": meta } })
    };
    for mode in ["cp", "ap"] {
        apply_all(port, mode, 1_000, (0..1_001).map(join));
        let list = |query: &str| {
            let path = format!("{mode}/groups/{}/members?{query}", quorate_api::path::quote(group));
            serde_json::from_str::<Value>(&curl(port, &path, WHOLE)).unwrap()
        };

        let whole = list("limit=5");
        assert_eq!((&whole["group"], &whole["next"]), (&json!(group), &Value::Null));
        let numbers = whole["members"].as_array().unwrap().iter().map(|it| &it["meta"]["next"]);
        assert!(numbers.map(|number| number.as_u64().unwrap()).eq(0..1_001));

        assert_eq!(list("meta=false")["members"][1_000]["meta_omitted"], true);
        assert_eq!(list("node=9")["members"], json!([]));
    }
}

#[tokio::test]
async fn c25_a_cut_off_list_and_the_first_page_of_an_old_server_are_errors() {
    let rows =
        "Content-Type: text/tab-separated-values; charset=utf-8\r\n\r\nn\ta\to\t1\t\t\t1\t1\t{}\n";
    let page = "\r\n{\"names\":[],\"next\":\"a\",\"revision\":\"1\"}";
    let cut_off = Cause::CutOff(Cause::InvalidResponse("the list was cut off".to_owned()).into());
    for (rest, expected) in [(rows, cut_off), (page, Cause::Outdated)] {
        // Like a proxy that speaks HTTP/1.0, the server ends its response by disconnecting.
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        std::thread::spawn(move || {
            for mut socket in listener.incoming().flatten() {
                let _ = socket.read(&mut [0; 1024]);
                let _ = write!(socket, "HTTP/1.0 200 OK\r\nQuorate-Revision: 1\r\n{rest}");
            }
        });
        let error = client(port).all_names("").await.unwrap_err();
        assert_eq!(error.cause(), Some(&expected));
        assert!(error.to_string().contains(&format!("127.0.0.1:{port}")), "{error}");
    }
}

#[tokio::test]
async fn c25_a_local_copy_has_large_metadata_and_nothing_shows_it_as_empty() {
    let nodes = Nodes::start(1, &[]);
    let port = nodes.http_port(0);
    let client = client(port);
    let with_large =
        |large_meta| client.with_options(CallOptions { large_meta, ..client.options().clone() });
    let config = SharedConfig::<Value>::new(&with_large(Some(true)), "config").unwrap();
    let mut copy = SharedConfig::<Value>::new(&client, "config").unwrap().watch().await.unwrap();

    for text in ["a", "b"] {
        let value = json!({ "denied": text.repeat(20_000) });
        config.update(|_| value.clone()).await.unwrap();
        assert_eq!(copy.changed().await.unwrap(), Some(value));
    }

    let listed = client.all_names("").await.unwrap().remove(0).meta;
    let copied = with_large(Some(false)).local_copy(Filter::default()).changed().await.unwrap();
    for omitted in [listed, copied[0].meta.clone()] {
        assert!(omitted.decode::<Value>().is_err());
        assert!(client.register("config", "config").meta(omitted).send().await.is_err());
    }
    assert!(config.get().await.unwrap().unwrap()["denied"].is_string());
    expect(port, &["names"], 0, "(omitted)");
}
