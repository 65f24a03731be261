//! An API with two tenants, whose requests need no socket. A test can therefore poll a request, and
//! knows that it has arrived.

use axum::body::Body;
use axum::extract::Request;
use axum::http::header::AUTHORIZATION;
use quorate_api::Permissions;

use super::support::with_credentials;
use crate::http::{HttpApi, HttpConfig, router};
use crate::service::Credentials;
use crate::trust::Trusted;
use crate::{Rights, create_credential};

/// The names of the credentials. Tests overload the server as `greedy`, and check that `honest` is
/// not affected.
pub const TENANTS: [&str; 2] = ["greedy", "honest"];

/// An API with one admin credential for each of the [`TENANTS`].
pub struct TwoTenants {
    pub api: HttpApi,
    access_tokens: [String; 2],
}

impl TwoTenants {
    pub fn new(state: HttpConfig) -> Self {
        let admin = |name: &str| {
            Rights::new(
                name.parse().unwrap(),
                Permissions { admin: true, ..Permissions::default() },
            )
        };
        let created = TENANTS.map(|name| create_credential(&admin(name)));
        let lines = created.each_ref().map(|created| created.line.as_str()).join("\n");
        let credentials = Trusted::new(Credentials::parse(&lines).unwrap());

        let api = router(with_credentials(state, credentials));
        Self { api, access_tokens: created.map(|created| created.token) }
    }

    /// Returns a tenant's request. `target` consists of the method and the path.
    pub fn request(&self, tenant: &str, target: &str, body: &str) -> Request {
        let at = TENANTS.iter().position(|name| *name == tenant).unwrap();
        let (method, path) = target.split_once(' ').unwrap();

        Request::builder()
            .method(method)
            .uri(path)
            .header(AUTHORIZATION, format!("Bearer {}", self.access_tokens[at]))
            .body(Body::from(body.to_owned()))
            .unwrap()
    }
}

/// Returns a valid batch of this many bytes.
pub fn batch_of_len(len: usize) -> String {
    padded(r#"{"commands":[{"register":{"name":"a","owner":"o"}}]}"#, len)
}

/// Appends white space to a JSON text until it has `len` bytes.
pub fn padded(json: &str, len: usize) -> String {
    json.to_owned() + &" ".repeat(len - json.len())
}

/// Returns the body of a keep-alive with this many ids.
pub fn keep_alive_of(ids: usize) -> String {
    serde_json::json!({"leases": vec!["l"; ids]}).to_string()
}
