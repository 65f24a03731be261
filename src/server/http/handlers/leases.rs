//! Routes for leases. A lease ties names and memberships to a client's liveness: unless the client
//! renews the lease within its time to live (TTL), the lease expires and its entries are deleted.
//!
//! ```text
//! POST   /leases {"ttl_ms": 10000}   creates a lease, and returns its id
//! PUT    /names/billing              binds an entry to it, with the id in the body
//! POST   /leases/{id}/keepalive      renews it for another 10 s
//! DELETE /leases/{id}                revokes it, and deletes its entries
//! ```
//!
//! A late keep-alive can cost a client its entries, so keep-alives are exempt from some limits
//! under overload. One request can renew 1,000 leases, however, so [`limit_keep_alive`] restricts
//! the large ones.

use std::slice;
use std::time::Duration;

use axum::body::Body;
use axum::http::Response;
use quorate_api::{
    Action, Code, CreateLeaseBody, EndedBody, FailureOutcome, ID_LEN_MAX, IdentError,
    KEEP_ALIVE_LEN_MAX, KeepAliveBody, KeepAliveEachBody, KeepAliveReply, KeptAliveBody,
    KeptAliveEachBody, LeaseBody, LeaseId, LeaseStatusBody, LeaseTerms, LeasesBody, Mode, Outcome,
    Query, Rejection, Reply, RevokedLeasesBody, TTL_MS_MAX, TTL_MS_MIN, Token, lease,
};
use quorate_table::ActionOptions;

use crate::http::lists::{ListFormat, WHOLE};
use crate::http::params::{
    AFTER, FORWARD, HIDDEN, Kind, LARGE_META, LIMIT, LIST_OPTIONS, MIN_REVISION, Param, TIMEOUT,
    TOKEN, WRITE_OPTIONS,
};
use crate::http::request::{HttpRequest, parse_json, parse_optional_json};
use crate::http::request_error::RequestError;
use crate::http::response::{Retry, json, ok_json};
use crate::http::route::{HandlerResult, LEASE_REJECTIONS, REGISTRY_FAILURES, Route};
use crate::limits::{WindowKind, WorkClass};
use crate::registry::KeepAlive;
use crate::service::{WriteOptions, WriteRules};

const LEASE: Param = Param::path(
    "id",
    Kind::Ident { len_max: ID_LEN_MAX },
    "The lease's id: 1 to 128 visible ASCII characters, percent-encoded.",
);

pub(in crate::http) const CREDENTIAL: Param =
    Param::path("credential", Kind::Ident { len_max: ID_LEN_MAX }, "The name of the credential.");

const HELD_TOKEN: Param = TOKEN.with_description(
    "Fail with 412 unless the lease still holds the entry with this fencing token. The lease is \
     renewed in either case.",
);

/// A keep-alive with at most this many ids counts as small, and skips [`limit_keep_alive`].
const FEW_IDS: usize = 16;

/// A large keep-alive is rejected if many requests of its tenant have waited this long for the CPU.
/// Other requests are rejected after half of this time, so that they give way first (protocol M6).
/// The value cannot be much higher, because a long request may queue twice within the default
/// timeout of 2 s.
const BACKLOG_AGE_MAX: Duration = Duration::from_millis(500);

pub fn routes() -> Vec<Route> {
    vec![
        list_route(),
        create_route(),
        status_route(),
        revoke_route(),
        revoke_all_route(),
        keep_alive_route(),
        keep_alive_each_route(),
    ]
}

fn list_route() -> Route {
    Route::get("/leases", list)
        .named("leases", "list_leases", "Lists live leases in byte order of their ids.")
        .description("Lists your own leases. An admin sees all leases.")
        .params(&[LIMIT, AFTER])
        .params(LIST_OPTIONS)
        .params(&[HIDDEN, WHOLE])
        .json_response::<LeasesBody>(200, "One page, or the whole list.")
        .problems(&[REGISTRY_FAILURES])
}

async fn list(request: HttpRequest) -> HandlerResult {
    let (options, mut params) = request.read_query()?;
    request
        .list(Query::Leases { page: params.page()?, of: None }, options, ListFormat::default())
        .await
}

fn create_route() -> Route {
    Route::post("/leases", create)
        .named(
            "leases",
            "create_lease",
            "Creates a lease. When the lease expires, the entries bound to it are deleted.",
        )
        .description(
            "If you choose the id, an existing lease with the same id, TTL and credential is kept \
             alive, and the status is 200. It gets the `linger_ms` and `heir` of this request, if \
             either is given.",
        )
        .params(WRITE_OPTIONS)
        .with_epoch()
        .body::<CreateLeaseBody>()
        .json_response::<LeaseBody>(201, "A new lease.")
        .json_response::<LeaseBody>(200, "The lease already existed, and was kept alive.")
        .command_problems(&[REGISTRY_FAILURES, &[Code::LeaseTaken, Code::LeaseFull, Code::Full]])
}

async fn create(request: HttpRequest) -> HandlerResult {
    let (options, _, body) = request.read_command().await?;
    let CreateLeaseBody { ttl_ms, lease, linger_ms, heir } = parse_json(&body)?;
    check_ttl(ttl_ms)?;
    let lease = lease.map(|id| id.parse()).transpose()?;

    let action = Action::CreateLease { lease, ttl_ms, credential: None };
    let actions = slice::from_ref(&action);
    let terms = read_terms(request.mode, linger_ms, heir)?;
    let rules = WriteRules {
        epoch: request.read_epoch(actions)?,
        guards: None,
        action: ActionOptions { terms, ..ActionOptions::default() },
    };

    let retry = Retry::for_actions(actions, &rules);
    match request.service().execute(request.caller(), request.mode, action, rules, options).await? {
        // The lease already exists. The response has to state its remaining time, which only a
        // keep-alive reports.
        Ok(Reply { value: Outcome::LeaseHeld { lease, ttl_ms }, .. }) => {
            let renewal = KeepAlive { leases: vec![lease.clone()], ..KeepAlive::default() };
            renew_one(&request, renewal, options, retry, |kept| {
                json(200, lease::created(&lease, ttl_ms, kept.expires_in_ms))
            })
            .await
        }
        result => Ok(request.command_response(result, retry)),
    }
}

/// Validates the terms of a new lease, if it has any.
fn read_terms(
    mode: Mode,
    linger_ms: Option<u64>,
    heir: Option<String>,
) -> Result<Option<LeaseTerms>, RequestError> {
    if linger_ms.is_none() && heir.is_none() {
        return Ok(None);
    }
    if mode == Mode::Ap {
        return Err(RequestError::malformed(
            "linger_ms and heir are only valid in cp, because ap servers do not agree on when a \
             lease ends",
        ));
    }

    let heir = heir.map(|heir| heir.parse()).transpose()?;
    let terms = LeaseTerms { linger_ms: linger_ms.unwrap_or(0), heir };
    if !terms.is_valid() {
        return Err(RequestError::malformed(format!(
            "linger_ms must be at most {TTL_MS_MAX}, and heir at most {ID_LEN_MAX} bytes long"
        )));
    }
    Ok(Some(terms))
}

/// Rejects a TTL that is out of range.
pub(in crate::http) fn check_ttl(ttl_ms: u64) -> Result<(), RequestError> {
    if !(TTL_MS_MIN..=TTL_MS_MAX).contains(&ttl_ms) {
        return Err(RequestError::malformed(format!(
            "ttl_ms must be from {TTL_MS_MIN} to {TTL_MS_MAX}"
        )));
    }
    Ok(())
}

fn status_route() -> Route {
    Route::get("/leases/{id}", status)
        .named(
            "leases",
            "lease_status",
            "Returns a live lease, with a page of its names and members.",
        )
        .params(&[LEASE, LIMIT, AFTER, TIMEOUT, MIN_REVISION, FORWARD, HIDDEN, LARGE_META, WHOLE])
        .json_response::<LeaseStatusBody>(200, "The lease.")
        .problems(&[REGISTRY_FAILURES, LEASE_REJECTIONS])
}

async fn status(request: HttpRequest) -> HandlerResult {
    let (options, mut params) = request.read_query()?;
    let query = Query::Lease { lease: request.path_param(&LEASE)?, page: params.page()? };
    request.list(query, options, ListFormat::default()).await
}

fn revoke_route() -> Route {
    Route::delete("/leases/{id}", revoke)
        .named(
            "leases",
            "revoke_lease",
            "Revokes a lease, and immediately deletes all entries bound to it.",
        )
        .params(&[LEASE])
        .params(WRITE_OPTIONS)
        .with_epoch()
        .json_response::<EndedBody>(200, "Deleted, by this request or earlier.")
        .command_problems(&[REGISTRY_FAILURES])
}

async fn revoke(request: HttpRequest) -> HandlerResult {
    let (options, ..) = request.read_command().await?;
    let action = Action::RevokeLease { lease: request.path_param(&LEASE)?, by: None };
    request.execute(action, options).await
}

fn revoke_all_route() -> Route {
    Route::delete("/credentials/{credential}/leases", revoke_all)
        .named(
            "leases",
            "revoke_leases_of",
            "Revokes a page of the leases of a credential. For admins.",
        )
        .description("A lease without names does not linger, or stops doing so.")
        .params(&[CREDENTIAL, AFTER, TIMEOUT])
        .json_response::<RevokedLeasesBody>(
            200,
            "The page is revoked. Repeat the request until `next` is null.",
        )
        .command_problems(&[REGISTRY_FAILURES])
}

async fn revoke_all(request: HttpRequest) -> HandlerResult {
    let (options, mut params, _) = request.read_page_command().await?;
    let credential = request.path_param(&CREDENTIAL)?;
    let after = params.take(&AFTER).map(String::from);

    let result = request
        .service()
        .revoke_leases_of(request.caller(), request.mode, credential, after, options.deadline)
        .await?;

    // An abandoned attempt could revoke leases that were created in the meantime.
    Ok(request.command_response_with(result, Retry::Unsafe, |revoked, _| ok_json(revoked)))
}

fn keep_alive_route() -> Route {
    Route::post("/leases/{id}/keepalive", keep_alive)
        .named(
            "leases",
            "keep_alive",
            "Renews a lease for its full TTL. Any server accepts this request.",
        )
        .description(
            "An entry can be deleted while its lease is still alive. To detect that, pass the \
             entry's `token`, or compare `digest` with the digest of your own fencing tokens.",
        )
        .params(&[LEASE, HELD_TOKEN, TIMEOUT, FORWARD])
        .optional_body::<KeepAliveBody>()
        .json_response::<KeptAliveBody>(200, "The lease was renewed.")
        .command_problems(&[REGISTRY_FAILURES, LEASE_REJECTIONS, &[Code::TokenStale]])
}

async fn keep_alive(request: HttpRequest) -> HandlerResult {
    let (options, mut params, body) = request.read_unlogged_write().await?;
    limit_keep_alive(&request, &body, options).await?;

    // The client may ask whether its entries still exist, by listing their fencing tokens. The
    // reply reports on the `tokens` in the body, while a lost `token` in the URL fails the request.
    // `seen` lists the conflict records that the client need not be sent again.
    let KeepAliveBody { tokens, seen } = parse_optional_json(&body)?;
    let required = params.token()?;
    let mut tokens = parse_list("tokens", &tokens, |text| Token::parse(request.mode, text))?;
    tokens.extend(required);
    let leases = vec![request.path_param(&LEASE)?];
    let seen = parse_list("seen", &seen, str::parse)?;

    renew_one(
        &request,
        KeepAlive { leases, tokens, seen, by: None },
        options,
        Retry::Safe,
        |kept| {
            // The error has no outcome, because the keep-alive itself was applied.
            if let Some(token) = required
                && (kept.ended.contains(&token) || kept.unconfirmed.contains(&token))
            {
                return request.rejection_response(&Rejection::TokenStale { current: None }, None);
            }
            json(200, lease::kept_alive(kept))
        },
    )
    .await
}

fn keep_alive_each_route() -> Route {
    Route::post("/leases/keepalive", keep_alive_each)
        .named(
            "leases",
            "keep_alive_each",
            "Keeps up to 1,000 leases alive independently, and returns one status for each, in \
             order.",
        )
        .params(&[TIMEOUT, FORWARD])
        .body::<KeepAliveEachBody>()
        .json_response::<KeptAliveEachBody>(200, "The result for each lease.")
        .command_problems(&[REGISTRY_FAILURES])
}

async fn keep_alive_each(request: HttpRequest) -> HandlerResult {
    let (options, _, body) = request.read_unlogged_write().await?;
    limit_keep_alive(&request, &body, options).await?;

    let KeepAliveEachBody { leases, seen } = parse_json(&body)?;
    if leases.is_empty() {
        return Err(RequestError::malformed("leases must contain at least one id"));
    }
    let leases = parse_list("leases", &leases, str::parse::<LeaseId>)?;
    let renewal = KeepAlive {
        leases: leases.clone(),
        seen: parse_list("seen", &seen, str::parse)?,
        ..KeepAlive::default()
    };

    let result =
        request.service().keep_alive(request.caller(), request.mode, renewal, options).await?;
    Ok(request.command_response_with(result, Retry::Safe, |results, _| {
        json(200, lease::kept_alive_each(request.mode, &leases, results))
    }))
}

/// Makes a large keep-alive wait until its tenant (its credential, or else its address) has few
/// enough lease ids in progress (protocol M7). Rejects it if that takes too long, or if the tenant
/// is congested.
async fn limit_keep_alive(
    request: &HttpRequest,
    body: &[u8],
    options: WriteOptions,
) -> Result<(), RequestError> {
    // Counting commas gives an upper bound. Parsing the body would make a rejection expensive.
    let id_count = 1 + body.iter().filter(|byte| **byte == b',').count();
    if id_count <= FEW_IDS {
        return Ok(());
    }

    // Admission control exempts keep-alives when their tenant is congested, so a flood of large
    // ones has to be rejected here (protocol M6).
    if request
        .turns()
        .is_some_and(|turns| turns.is_congested_for(WorkClass::Request, BACKLOG_AGE_MAX))
    {
        return Err(RequestError::congested());
    }
    request.reserve_in_window(WindowKind::KeepAliveIds, id_count, options.deadline).await
}

/// Parses a list in the body of a keep-alive. `field` is its name, for the error.
fn parse_list<T>(
    field: &str,
    texts: &[String],
    parse: impl Fn(&str) -> Result<T, IdentError>,
) -> Result<Vec<T>, RequestError> {
    if texts.len() > KEEP_ALIVE_LEN_MAX {
        return Err(RequestError::malformed(format!(
            "{field} must contain at most {KEEP_ALIVE_LEN_MAX} items"
        )));
    }
    Ok(texts.iter().map(|text| parse(text)).collect::<Result<_, _>>()?)
}

/// Renews a single lease. `respond` builds the response if the lease is alive.
async fn renew_one(
    request: &HttpRequest,
    renewal: KeepAlive,
    options: WriteOptions,
    retry: Retry,
    respond: impl FnOnce(&KeepAliveReply) -> Response<Body>,
) -> HandlerResult {
    let result =
        request.service().keep_alive(request.caller(), request.mode, renewal, options).await?;
    Ok(request.command_response_with(result, retry, |results, _| match results.first() {
        Some(Ok(kept)) => respond(kept),
        Some(Err(rejection)) => {
            request.rejection_response(rejection, Some(FailureOutcome::NotApplied))
        }
        None => unreachable!("one result for each lease"),
    }))
}
