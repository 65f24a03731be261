//! Service discovery for Prometheus: whole lists, or an error.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_api::{Mode, Provenance, QueryResult, Reply, Revision};
use serde_json::json;
use test_support::raw;

use super::support::{Scripted, Server, reference, state};
use crate::http::{HttpConfig, ServeOptions, router};
use crate::tests::memory_registry::Reference;

const PATH: &str = "/v1/cp/groups/web/http_sd";

/// Joins `count` members, each with this metadata.
async fn join(server: &Server, count: usize, meta: impl Fn(usize) -> serde_json::Value) {
    // A batch has at most 1,000 commands.
    for first in (0..count).step_by(1_000) {
        let member = |at| {
            json!({
                "join": {"group": "web", "member": format!("10.0.0.5:{at}"), "meta": meta(at)},
            })
        };
        let commands = (first + 1..=count.min(first + 1_000)).map(member).collect::<Vec<_>>();
        let body = json!({ "commands": commands }).to_string();
        let response = raw::send(server.addr, "POST", "/v1/cp/batch", &[], body.as_bytes()).await;
        assert_eq!(response.status, 200, "{}", response.body);
    }
}

#[tokio::test]
async fn prometheus_gets_all_members_of_a_group_in_one_response() {
    let server = Server::start(reference()).await;

    // The group is larger than one page of a list.
    join(&server, 2_500, |at| json!({"rack": at % 2})).await;

    let response = raw::send(server.addr, "GET", PATH, &[], b"").await;

    // Prometheus reads no other type.
    assert_eq!((response.status, response.header("content-type")), (200, Some("application/json")));

    let groups = response.json();
    let groups = groups.as_array().unwrap();
    assert_eq!(groups.len(), 2, "one for each rack");
    let targets = groups.iter().flat_map(|group| group["targets"].as_array().unwrap());
    assert_eq!(
        targets.map(|target| target.as_str().unwrap()).collect::<BTreeSet<_>>().len(),
        2_500
    );
    assert_eq!(
        groups[1]["labels"],
        json!({"__meta_quorate_group": "web", "__meta_quorate_meta_rack": "1"})
    );
}

#[tokio::test]
async fn an_incomplete_list_is_an_error() {
    let table = Arc::new(Reference::default());
    let roomy = Server::start(state(table.clone(), Scripted::new(Mode::Ap))).await;
    join(&roomy, 1_500, |at| json!({"id": at})).await;

    // A second server shares the members, but has too little memory for the whole response.
    let api =
        router(HttpConfig { max_body_bytes: 100_000, ..state(table, Scripted::new(Mode::Ap)) });
    let server = Server::start_with(ServeOptions::default(), api).await;
    let response = raw::send(server.addr, "GET", PATH, &[], b"").await;
    assert_eq!((response.status, response.code().as_str()), (429, "overloaded"));

    // A registry that is still starting must not look like an empty group.
    let response = raw::send(server.addr, "GET", "/v1/ap/groups/web/http_sd", &[], b"").await;
    assert_eq!((response.status, response.code().as_str()), (503, "starting"));
}

#[tokio::test]
async fn a_list_is_rejected_if_any_of_its_pages_is_unsure() {
    let ap = Scripted::new(Mode::Ap);
    let server = Server::start(state(Scripted::new(Mode::Cp), ap.clone())).await;

    // The list has the pages 0 to 2, so with 9 none of them is unsure.
    for (unsure_page, query, status) in
        [(9, "", 200), (0, "", 503), (1, "", 503), (2, "", 503), (1, "?allow_unsure=true", 200)]
    {
        *ap.first_responses.lock().unwrap() = (0..3)
            .map(|page| Reply {
                value: QueryResult::Entries {
                    entries: Vec::new(),
                    next: (page < 2).then(|| page.to_string()),
                },
                revision: Revision::Ap("1".into()),
                provenance: Provenance {
                    is_sure: Some(page != unsure_page),
                    ..Provenance::default()
                },
            })
            .collect();

        let result =
            raw::send(server.addr, "GET", &format!("/v1/ap/groups/web/http_sd{query}"), &[], b"")
                .await;
        let is_sure = if unsure_page < 3 { "false" } else { "true" };
        assert_eq!(
            (result.status, result.header("quorate-sure")),
            (status, Some(is_sure)),
            "page {unsure_page}"
        );
    }
}
