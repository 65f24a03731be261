//! Leases: create, keep alive one or many, status, list, revoke.

use axum::body::Body;
use axum::http::{Method, Response};
use quorate_api::{
    Action, Certainty, Code, CreateLeaseBody, EndedBody, ID_LEN_MAX, KEEP_ALIVE_LEN_MAX, KeepAliveBody,
    KeepAliveEachBody, KeepAliveReply, KeptAliveBody, KeptAliveEachBody, LeaseBody, LeaseId, LeaseStatusBody,
    LeasesBody, Outcome, Query, Refusal, Reply, TTL_MS_MAX, TTL_MS_MIN, lease,
};

use super::params::{AFTER, FORWARD, Kind, LIMIT, LIST_OPTIONS, MIN_REVISION, Param, TIMEOUT, WRITE_OPTIONS};
use super::rejection::Rejection;
use super::request::{HttpRequest, parse_json, parse_optional_json};
use super::response::json;
use super::route::{FAILURES, HandlerResult, LEASE_REFUSALS, Route};
use crate::service::WriteOptions;

const LEASE: Param = Param::path(
    "id",
    Kind::Ident { len_max: ID_LEN_MAX },
    "The lease's id: 1 to 128 visible ASCII characters, percent-encoded.",
);
/// Conflict records that one call can acknowledge, and that one answer can list.
const SEEN_LEN_MAX: usize = 1_000;

type KeepAliveResult = Result<KeepAliveReply, Refusal>;

pub fn routes() -> Vec<Route> {
    vec![
        Route::new(Method::GET, "/leases", |request, _| Box::pin(list(request)))
            .named("leases", "list_leases", "Lists live leases in byte order of their ids, a page at a time.")
            .description("The list has your own leases, or all for an admin.")
            .params(&[LIMIT, AFTER])
            .params(LIST_OPTIONS)
            .answer::<LeasesBody>(200, "One page.")
            .problems(&[FAILURES]),
        Route::new(Method::POST, "/leases", |request, body| Box::pin(create(request, body)))
            .named(
                "leases",
                "create_lease",
                "Creates a lease: what is bound to it ends with it, unless it is kept alive.",
            )
            .description(
                "If you choose the id, the call is safe to repeat: an existing lease with the same id, ttl and \
                 credential is kept alive, and the status is 200.",
            )
            .params(WRITE_OPTIONS)
            .body::<CreateLeaseBody>()
            .answer::<LeaseBody>(201, "A new lease.")
            .answer::<LeaseBody>(200, "The lease already existed, and was kept alive.")
            .command_problems(&[FAILURES, LEASE_REFUSALS, &[Code::LeaseTaken]]),
        Route::new(Method::GET, "/leases/{id}", |request, _| Box::pin(status(request)))
            .named("leases", "lease_status", "Returns a live lease, with a page of its names and members.")
            .params(&[LEASE, LIMIT, AFTER, TIMEOUT, MIN_REVISION, FORWARD])
            .answer::<LeaseStatusBody>(200, "The lease.")
            .problems(&[FAILURES, LEASE_REFUSALS]),
        Route::new(Method::DELETE, "/leases/{id}", |request, body| Box::pin(revoke(request, body)))
            .named(
                "leases",
                "revoke_lease",
                "Revokes a lease, which ends everything bound to it at once. Safe to repeat.",
            )
            .params(&[LEASE])
            .params(WRITE_OPTIONS)
            .answer::<EndedBody>(200, "Ended, now or before.")
            .command_problems(&[FAILURES, LEASE_REFUSALS]),
        Route::new(Method::POST, "/leases/{id}/keepalive", |request, body| Box::pin(keep_alive(request, body)))
            .named("leases", "keep_alive", "Keeps a lease alive for another full ttl. Any node accepts this call.")
            .params(&[LEASE, TIMEOUT, FORWARD])
            .optional_body::<KeepAliveBody>()
            .answer::<KeptAliveBody>(200, "It lives.")
            .command_problems(&[FAILURES, LEASE_REFUSALS]),
        Route::new(Method::POST, "/leases/keepalive", |request, body| Box::pin(keep_alive_each(request, body)))
            .named(
                "leases",
                "keep_alive_each",
                "Keeps up to 1,000 leases alive independently, and returns one status for each, in order.",
            )
            .params(&[TIMEOUT, FORWARD])
            .body::<KeepAliveEachBody>()
            .answer::<KeptAliveEachBody>(200, "The result for each lease.")
            .command_problems(&[FAILURES]),
    ]
}

async fn list(request: &HttpRequest<'_>) -> HandlerResult {
    let (options, mut params) = request.read_query()?;
    request.query(Query::Leases { page: params.page()?, of: None }, &options).await
}

async fn create(request: &HttpRequest<'_>, body: &mut Body) -> HandlerResult {
    let (options, _, sent) = request.read_command(body).await?;
    let CreateLeaseBody { ttl_ms, lease } = parse_json(&sent)?;
    if !(TTL_MS_MIN..=TTL_MS_MAX).contains(&ttl_ms) {
        return Err(Rejection::malformed(format!("ttl_ms has to be from {TTL_MS_MIN} to {TTL_MS_MAX}")));
    }
    let action = Action::CreateLease { lease: lease.map(|id| id.parse()).transpose()?, ttl_ms, credential: None };
    let retry_is_safe = action.retry_is_safe();
    match request.service().execute(request.caller, request.mode, action, options).await? {
        // Only a keep-alive reports how long an older lease still lives.
        Ok(Reply { value: Outcome::LeaseHeld { lease, ttl_ms }, .. }) => {
            renew(request, vec![lease.clone()], &[], options, |results| {
                one_result(request, results, |kept| lease::created(&lease, ttl_ms, kept.expires_in_ms))
            })
            .await
        }
        result => Ok(request.outcome(result, retry_is_safe)),
    }
}

async fn status(request: &HttpRequest<'_>) -> HandlerResult {
    let (options, mut params) = request.read_query()?;
    request.query(Query::Lease { lease: request.segment(&LEASE)?, page: params.page()? }, &options).await
}

async fn revoke(request: &HttpRequest<'_>, body: &mut Body) -> HandlerResult {
    let (options, ..) = request.read_command(body).await?;
    request.execute(Action::RevokeLease { lease: request.segment(&LEASE)?, by: None }, options).await
}

async fn keep_alive(request: &HttpRequest<'_>, body: &mut Body) -> HandlerResult {
    let (options, _, sent) = request.read_command(body).await?;
    let lease = request.segment(&LEASE)?;
    let KeepAliveBody { seen } = parse_optional_json(&sent)?;
    renew(request, vec![lease], &seen, options, |results| one_result(request, results, lease::kept_alive)).await
}

async fn keep_alive_each(request: &HttpRequest<'_>, body: &mut Body) -> HandlerResult {
    let (options, _, sent) = request.read_command(body).await?;
    let KeepAliveEachBody { leases, seen } = parse_json(&sent)?;
    if leases.is_empty() || leases.len() > KEEP_ALIVE_LEN_MAX {
        return Err(Rejection::malformed(format!("leases has to hold 1 to {KEEP_ALIVE_LEN_MAX} ids")));
    }
    let leases = leases.into_iter().map(|id| id.parse()).collect::<Result<Vec<LeaseId>, _>>()?;
    let write = |results: &[KeepAliveResult]| json(200, lease::kept_alive_each(request.mode, &leases, results));
    renew(request, leases.clone(), &seen, options, write).await
}

/// Keeps leases alive. `seen` has the ids of conflict records, and `write` makes the answer.
async fn renew(
    request: &HttpRequest<'_>,
    leases: Vec<LeaseId>,
    seen: &[String],
    options: WriteOptions,
    write: impl FnOnce(&[KeepAliveResult]) -> Response<Body>,
) -> HandlerResult {
    if seen.len() > SEEN_LEN_MAX {
        return Err(Rejection::malformed(format!("seen may hold {SEEN_LEN_MAX} ids at most")));
    }
    let seen = seen.iter().map(|id| id.parse()).collect::<Result<_, _>>()?;
    let mut result = request.service().keep_alive(request.caller, request.mode, leases, seen, options).await?;
    if let Ok(reply) = &mut result {
        // The next call returns further records, once these have been seen.
        let mut room = SEEN_LEN_MAX;
        for KeepAliveReply { lost, .. } in reply.value.iter_mut().flatten() {
            lost.truncate(room);
            room -= lost.len();
        }
    }
    Ok(request.respond(result, true, |results, _| write(results)))
}

/// Returns the answer to the keep-alive of a single lease.
fn one_result(
    request: &HttpRequest,
    results: &[KeepAliveResult],
    write: impl FnOnce(&KeepAliveReply) -> Vec<u8>,
) -> Response<Body> {
    match results.first() {
        Some(Ok(kept)) => json(200, write(kept)),
        Some(Err(refusal)) => request.refused(refusal, Some(Certainty::NotApplied)),
        None => unreachable!("one result for each lease"),
    }
}
