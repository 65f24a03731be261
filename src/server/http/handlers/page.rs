//! Serves the live page at `/`, which shows the cluster in a browser.
//!
//! The page is one document with its script and its style inlined. It displays names that any
//! client may have chosen, so a Content-Security-Policy limits the damage of an injection: the
//! browser runs only the script with the expected hash, and loads nothing else.
//!
//! The policy also says which addresses the script may call. For an admin, these are the cluster's
//! nodes, which can change, and so are appended for each response. Other clients must not learn
//! those addresses, so their policy allows all:
//!
//! ```text
//! admin    connect-src 'self' http://10.0.0.2:7401
//! others   connect-src 'self' http: https:
//! ```

use std::net::SocketAddr;

use axum::body::{Body, Bytes};
use axum::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderValue, REFERRER_POLICY,
    X_CONTENT_TYPE_OPTIONS, X_FRAME_OPTIONS,
};
use axum::http::{Response, Uri};
use data_encoding::BASE64;
use ring::digest::{SHA256, digest};

use crate::http::request::HttpRequest;
use crate::http::route::HandlerResult;
use crate::live_page;

/// The text of the page, which is built once and shared by all responses.
pub struct LivePage {
    text: Bytes,
    /// The page's Content-Security-Policy, without the node addresses at its end.
    policy: String,
}

impl LivePage {
    /// Builds the page. `control` is the address at which `quorate dev` kills and starts its nodes.
    pub fn new(control: Option<SocketAddr>) -> Self {
        let style = live_page::STYLES.concat();
        let script = live_page::script();
        let policy = security_policy(&script, &style, control);

        let control_url = match control {
            Some(address) => format!("http://{address}"),
            None => String::new(),
        };
        let text = live_page::PAGE
            .replacen("/*CONTROL*/", &control_url, 1)
            .replacen("/*STYLE*/", &style, 1)
            .replacen("/*SCRIPT*/", &script, 1);
        Self { text: Bytes::from(text), policy }
    }
}

/// Returns a Content-Security-Policy that allows only this script and this style. It ends with
/// `connect-src`, so that further addresses can be appended.
fn security_policy(script: &str, style: &str, control: Option<SocketAddr>) -> String {
    // The nodes of a local cluster share an address, and this node may not know all of them yet.
    let local_nodes = match control {
        Some(address) => format!(" http://{}:*", address.ip()),
        None => String::new(),
    };

    let hash = |text: &str| BASE64.encode(digest(&SHA256, text.as_bytes()).as_ref());
    format!(
        "default-src 'none'; script-src 'sha256-{}'; style-src 'sha256-{}'; img-src data:; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'; connect-src \
         'self'{local_nodes}",
        hash(script),
        hash(style),
    )
}

/// Serves the page without authentication, because it contains no secrets.
pub async fn serve_page(request: HttpRequest) -> HandlerResult {
    let page = &request.context().page;

    // The page may connect to the other nodes, so the policy has to allow their addresses.
    let sources = if request.caller().is_admin() {
        request
            .service()
            .node_urls()
            .filter_map(|(_, url)| policy_source(&url))
            .map(|source| format!(" {source}"))
            .collect()
    } else {
        // Other clients may be unauthenticated, and must not learn the nodes' addresses. Their
        // policy allows any address instead.
        " http: https:".to_owned()
    };
    let policy =
        HeaderValue::try_from(page.policy.clone() + &sources).expect("addresses are visible ASCII");

    let mut response = Response::new(Body::from(page.text.clone()));
    response.headers_mut().extend([
        (CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8")),
        (CONTENT_SECURITY_POLICY, policy),
        (X_FRAME_OPTIONS, HeaderValue::from_static("DENY")),
        (X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff")),
        (REFERRER_POLICY, HeaderValue::from_static("no-referrer")),
        (CACHE_CONTROL, HeaderValue::from_static("no-store")),
    ]);
    Ok(response)
}

/// Formats a node's URL as a source in a Content-Security-Policy. Returns `None` if it is invalid.
fn policy_source(url: &str) -> Option<String> {
    let url = url.parse::<Uri>().ok()?;
    let scheme = url.scheme_str()?;
    let authority = url.authority()?;

    // A character such as `;` could add a directive to the policy, and a policy cannot name an IPv6
    // address. In both cases, allow the whole scheme instead.
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-.:".contains(c);
    if authority.as_str().chars().all(is_plain) {
        Some(format!("{scheme}://{authority}"))
    } else {
        Some(format!("{scheme}:"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_cannot_add_to_the_policy() {
        let sources = [
            ("https://node-1.example:7401/x", Some("https://node-1.example:7401")),
            ("http://[::1]:7401", Some("http:")),
            ("http://a;script-src *", None),
            ("http://a;script-src", Some("http:")),
            ("", None),
        ];
        for (url, expected) in sources {
            assert_eq!(policy_source(url).as_deref(), expected, "{url}");
        }
    }
}
