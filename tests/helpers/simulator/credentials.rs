//! The credentials of simulated servers. Every client sends an access token, which a server without
//! credentials ignores.

use data_encoding::HEXLOWER;
use quorate_api::CredentialName;
use ring::digest::{SHA256, digest};
use serde_json::json;

/// The credential of the referee, of the operator and of scripted tests.
pub const ADMIN: &str = "admin";
/// The other credentials may write everything, but may use only their own leases.
pub const APPLICATION: &str = "application";
pub const API_USERS: [&str; 2] = ["api-user", "other-api-user"];
pub const GREEDY: &str = "greedy";
pub const MODEST: &str = "modest";

const TOKEN_PREFIX: &str = "token-of-";

pub fn access_token(name: &str) -> String {
    format!("{TOKEN_PREFIX}{name}")
}

/// Returns the line of an HTTP request that authenticates it.
pub fn authorization(name: &str) -> String {
    format!("Authorization: Bearer {}\r\n", access_token(name))
}

/// Returns the credential in the value of an `Authorization` header.
pub fn name_in_header(value: &str) -> Option<CredentialName> {
    value.split_once(TOKEN_PREFIX)?.1.parse().ok()
}

/// Returns the text of the servers' credentials file.
pub fn file() -> String {
    let line = |name: &str| {
        let sha256 = HEXLOWER.encode(digest(&SHA256, access_token(name).as_bytes()).as_ref());
        json!({ "name": name, "sha256": sha256, "write": [""], "admin": name == ADMIN }).to_string()
    };
    [ADMIN, APPLICATION, API_USERS[0], API_USERS[1], GREEDY, MODEST].map(line).join("\n")
}
