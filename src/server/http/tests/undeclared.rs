//! No route accepts input that it would ignore.

use std::convert::Infallible;

use axum::body::{Body, to_bytes};
use axum::http::Request;
use serde_json::Value;

use super::support::reference;
use crate::http::router;

/// Returns a body whose length is not known in advance.
fn chunked(text: &'static str) -> Body {
    Body::from_stream(futures_util::stream::iter([Ok::<_, Infallible>(text)]))
}

#[tokio::test]
async fn every_route_rejects_a_body_or_a_condition_that_it_has_not_declared() {
    let api = router(reference());
    let document = api.respond(Request::get("/openapi.json").body(Body::empty()).unwrap()).await;
    let document = to_bytes(document.into_body(), usize::MAX).await.unwrap();
    let document: Value = serde_json::from_slice(&document).unwrap();

    let is_rejected = async |request, reason| {
        let response = api.respond(request).await;
        if response.status() != 400 {
            return false;
        }
        let problem = to_bytes(response.into_body(), usize::MAX).await.unwrap();
        String::from_utf8_lossy(&problem).contains(reason)
    };

    for (path, item) in document["paths"].as_object().unwrap() {
        for (method, operation) in item.as_object().unwrap() {
            let uri = path.replace("{mode}", "cp").replace(['{', '}'], "");
            let request = || Request::builder().method(&*method.to_uppercase()).uri(&uri);

            // A read that concerns no registry may be a health probe, which must not fail for its
            // body.
            let is_probe = method == "get" && !uri.contains("/cp/") && !uri.contains("/ap/");

            // Some clients send a placeholder where they have no body, and those are tolerated.
            for (body, says_something) in [
                (Body::from(r#"{"token":"1"}"#), true),
                (chunked(r#"{"token":"1"}"#), true),
                (Body::from("{}"), method == "delete"),
                (chunked(""), false),
                (Body::from("null"), false),
                (chunked("null\n"), false),
            ] {
                let expected = says_something && !is_probe && operation["requestBody"].is_null();
                let found = is_rejected(request().body(body).unwrap(), "takes no body").await;
                assert_eq!(found, expected, "{method} {path}");
            }

            // A write that ignored its condition would overwrite what the client meant to protect.
            for header in ["if-match", "if-none-match", "if-unmodified-since"] {
                let is_declared =
                    operation["parameters"].to_string().to_lowercase().contains(header);
                let request = request().header(header, "*").body(Body::empty()).unwrap();
                let found = is_rejected(request, "is not supported here").await;
                assert_eq!(found, method != "get" && !is_declared, "{method} {path} {header}");
            }
        }
    }
}
