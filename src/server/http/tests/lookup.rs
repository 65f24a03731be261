//! The lookup of several names: one result for each name, and the limits of the whole request.

use serde_json::{Value, json};
use test_support::raw;

use super::support::{Server, reference};

async fn register(server: &Server, name: &str, meta: Value) -> Value {
    let body = json!({"owner": "x", "meta": meta}).to_string();
    raw::send(server.addr, "PUT", &format!("/v1/cp/names/{name}"), &[], body.as_bytes())
        .await
        .json()
}

async fn look_up(server: &Server, names: Value) -> raw::HttpResponse {
    let body = json!({"names": names}).to_string();
    raw::send(server.addr, "POST", "/v1/cp/lookup", &[], body.as_bytes()).await
}

fn statuses(body: &Value) -> Vec<u64> {
    let results = body["results"].as_array().unwrap();
    results.iter().map(|result| result["status"].as_u64().unwrap()).collect()
}

#[tokio::test]
async fn each_name_has_the_result_of_a_single_lookup() {
    let server = Server::start(reference()).await;
    let first = register(&server, "a", json!({"n": 1})).await;
    let second = register(&server, "b", json!({})).await;

    let response = look_up(&server, json!(["b", "free", "", "a", "b"])).await;
    let body = response.json();
    assert_eq!(statuses(&body), [200, 404, 400, 200, 200]);
    assert_eq!((&body["results"][3]["entry"], &body["results"][4]["entry"]), (&first, &second));
    assert_eq!(response.header("quorate-revision"), second["revision"].as_str());
    assert_eq!(body["revision"], second["revision"]);

    let single = raw::send(server.addr, "GET", "/v1/cp/names/free", &[], b"").await;
    assert_eq!(body["results"][1], single.json());
}

#[tokio::test]
async fn a_lookup_has_1_to_1000_names() {
    let server = Server::start(reference()).await;
    for (count, status) in [(0, 400), (1, 200), (1_000, 200), (1_001, 400)] {
        assert_eq!(look_up(&server, json!(vec!["a"; count])).await.status, status, "{count}");
    }
}

#[tokio::test]
async fn a_response_ends_after_a_mebibyte_of_metadata() {
    let server = Server::start(reference()).await;
    register(&server, "large", json!({"text": "x".repeat(16_000)})).await;

    let body = look_up(&server, json!(vec!["large"; 1_000])).await.json();
    assert_eq!(statuses(&body), [vec![200; 66], vec![413; 934]].concat());
}

#[tokio::test]
async fn an_entry_is_one_row_on_request() {
    let server = Server::start(reference()).await;
    let as_row = [("Quorate-Rows", "true")];
    let body = br#"{"owner": "o", "meta": {"a b": [1, "\t"]}}"#;
    let written = raw::send(server.addr, "PUT", "/v1/cp/names/a", &as_row, body).await;
    let read = raw::send(server.addr, "GET", "/v1/cp/names/a", &as_row, b"").await;

    assert_eq!((written.status, &written.body), (201, &read.body));
    assert!(read.body.starts_with("n\ta\to\t"), "{read:?}");
    assert!(read.body.ends_with("\t{\"a b\":[1,\"\\t\"]}\n"), "{read:?}");
    assert!(read.header("etag").is_some());
    let missing = raw::send(server.addr, "GET", "/v1/cp/names/b", &as_row, b"").await;
    assert_eq!(missing.code(), "not_found");
}
