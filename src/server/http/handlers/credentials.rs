//! The admin's routes under `/v1/credentials`. Like a change of the membership, a change of the
//! credentials has to be sent to the leader (protocol T16).

use std::time::Duration;

use quorate_api::{
    AddTokensBody, Code, CredentialChangeBody, CredentialListBody, FailureOutcome, NewTokenBody,
    Permissions,
};
use quorate_table::{Rights, TokenHash};
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use super::leases::CREDENTIAL;
use crate::credentials::{
    CredentialChange, CredentialRejection, NewToken, generate_token, parse_token_id,
};
use crate::http::params::{Kind, Param, TIMEOUT};
use crate::http::request::{HttpRequest, parse_json};
use crate::http::request_error::RequestError;
use crate::http::response::{Retry, node_failure_response, ok_json};
use crate::http::route::{HandlerResult, NODE_FAILURES, Route};
use crate::registry::CommandFailure;

const TOKEN_ID: Param =
    Param::path("id", Kind::Text, "The id of the access token: 12 hexadecimal digits.");

/// Maximum number of access tokens in one request.
const TOKENS_LEN_MAX: usize = 1_000;

/// A change waits 3 s for a paused server, which by then no longer trusts its copy (protocol T16).
const CHANGE_TIMEOUT_DEFAULT: Duration = Duration::from_secs(15);
const CHANGE_TIMEOUT: Param =
    TIMEOUT.with_description("The request's timeout in milliseconds, 15,000 by default.");

pub fn routes() -> Vec<Route> {
    let change = |route: Route| {
        let rejections = [Code::NotLeader, Code::CredentialRejected, Code::NotFound];
        route
            .json_response::<CredentialChangeBody>(200, "A quorum has stored the change.")
            .command_problems(&[NODE_FAILURES, &rejections])
    };

    vec![
        Route::get("/v1/credentials", list)
            .named(
                "credentials",
                "list_credentials",
                "Lists the cluster's credentials. For admins.",
            )
            .params(&[CHANGE_TIMEOUT])
            .json_response::<CredentialListBody>(200, "All credentials.")
            .problems(&[NODE_FAILURES]),
        change(
            Route::post("/v1/credentials", add)
                .named(
                    "credentials",
                    "add_access_tokens",
                    "Creates or imports up to 1,000 access tokens. For admins.",
                )
                .description("From its first credential on, a cluster requires access tokens.")
                .params(&[CHANGE_TIMEOUT])
                .body::<AddTokensBody>(),
        ),
        change(
            Route::put("/v1/credentials/{credential}", update)
                .named(
                    "credentials",
                    "update_credential",
                    "Replaces the permissions of a credential. For admins.",
                )
                .params(&[CREDENTIAL, CHANGE_TIMEOUT])
                .body::<Permissions>(),
        ),
        change(
            Route::delete("/v1/credentials/{credential}", revoke_credential)
                .named(
                    "credentials",
                    "revoke_credential",
                    "Deletes a credential, and revokes all its access tokens. For admins.",
                )
                .params(&[CREDENTIAL, CHANGE_TIMEOUT]),
        ),
        change(
            Route::delete("/v1/credentials/{credential}/tokens/{id}", revoke_token)
                .named(
                    "credentials",
                    "revoke_access_token",
                    "Revokes one access token. For admins.",
                )
                .params(&[CREDENTIAL, TOKEN_ID, CHANGE_TIMEOUT]),
        ),
    ]
}

async fn list(request: HttpRequest) -> HandlerResult {
    let deadline = request.deadline()?;
    match request.service().list_credentials(request.caller(), deadline).await? {
        Ok(credentials) => Ok(ok_json(&credentials)),
        Err(reason) => Ok(node_failure_response(&reason)),
    }
}

async fn add(request: HttpRequest) -> HandlerResult {
    let deadline = deadline_of_admin(&request)?;
    let AddTokensBody { tokens } = read_body(&request, deadline).await?;
    if !(1..=TOKENS_LEN_MAX).contains(&tokens.len()) {
        return Err(RequestError::wrong_shape("tokens must have 1 to 1,000 items"));
    }

    let mut secrets = Vec::new();
    let mut new_tokens = Vec::new();
    for NewTokenBody { name, permissions, sha256, ttl_ms } in tokens {
        if ttl_ms == Some(0) {
            return Err(RequestError::wrong_shape(
                "ttl_ms must be positive; omit it for no expiry",
            ));
        }

        let (hash, secret) = match sha256 {
            Some(hex) => (TokenHash::from_hex(&hex), None),
            None => {
                let secret = generate_token();
                (Some(TokenHash::of(secret.as_bytes())), Some(secret))
            }
        };
        let hash = hash.ok_or(RequestError::wrong_shape("sha256 must be 64 hexadecimal digits"))?;
        new_tokens.push(NewToken { name, permissions, hash, ttl_ms });
        secrets.push(secret);
    }
    apply(&request, CredentialChange::Add(new_tokens), secrets, deadline).await
}

async fn update(request: HttpRequest) -> HandlerResult {
    let deadline = deadline_of_admin(&request)?;
    let name = request.path_param(&CREDENTIAL)?;
    let permissions = read_body(&request, deadline).await?;
    apply(&request, CredentialChange::Update(Rights::new(name, permissions)), vec![], deadline)
        .await
}

async fn revoke_credential(request: HttpRequest) -> HandlerResult {
    let deadline = deadline_of_admin(&request)?;
    let name = request.path_param(&CREDENTIAL)?;
    apply(&request, CredentialChange::Revoke { name, id: None }, vec![], deadline).await
}

async fn revoke_token(request: HttpRequest) -> HandlerResult {
    let deadline = deadline_of_admin(&request)?;
    let name = request.path_param(&CREDENTIAL)?;
    let id = parse_token_id(request.raw_path_param(&TOKEN_ID).unwrap_or_default());
    let id = Some(id.map_err(RequestError::malformed)?);
    apply(&request, CredentialChange::Revoke { name, id }, vec![], deadline).await
}

/// Returns the deadline of a change. The service checks the permission too, but a client without it
/// must not use memory for a body.
fn deadline_of_admin(request: &HttpRequest) -> Result<Instant, RequestError> {
    let deadline = request.params()?.deadline_or(CHANGE_TIMEOUT_DEFAULT)?;
    request.caller().check_admin("change credentials")?;
    Ok(deadline)
}

/// Reads a body, none of whose fields takes an access token. A misplaced one would be stored.
async fn read_body<T: DeserializeOwned>(
    request: &HttpRequest,
    deadline: Instant,
) -> Result<T, RequestError> {
    let body = request.read_body(deadline).await?;
    if quorate_input::has_secret(&String::from_utf8_lossy(&body)) {
        return Err(RequestError::wrong_shape("the body has an access token or a key: remove it"));
    }
    parse_json(&body)
}

/// Applies a change. `secrets` has the access tokens that this server has created for it.
async fn apply(
    request: &HttpRequest,
    change: CredentialChange,
    secrets: Vec<Option<String>>,
    deadline: Instant,
) -> HandlerResult {
    let result = request.service().change_credentials(request.caller(), change, deadline).await?;
    let (reason, outcome) = match result {
        Ok(Ok(mut body)) => {
            for (token, secret) in body.tokens.iter_mut().zip(secrets) {
                token.token = secret;
            }
            return Ok(ok_json(&body));
        }
        Ok(Err(rejection)) => {
            let code = match rejection {
                CredentialRejection::Unknown(_) => Code::NotFound,
                CredentialRejection::Conflict(_) => Code::CredentialRejected,
            };
            return Err(RequestError { code, detail: rejection.to_string().into() });
        }
        Err(CommandFailure::NotApplied(reason)) => (reason, FailureOutcome::NotApplied),
        Err(CommandFailure::Unknown(reason)) => (reason, FailureOutcome::Unknown),
    };

    // A late attempt could undo a later change.
    Ok(request.failure_response(&reason, Some(outcome), Retry::Unsafe))
}
