//! Leases: create, keep alive one or many, status, list, revoke.

use axum::body::Body;
use axum::http::Response;
use quorate_api::{
    Action, Certainty, CreateLeaseBody, EndedBody, IdentError, KEEP_ALIVE_LEN_MAX, KeepAliveBody, KeepAliveEachBody,
    KeepAliveReply, KeptAliveBody, KeptAliveEachBody, LeaseBody, LeaseId, LeaseStatusBody, LeasesBody, Outcome, Query,
    RecordId, Refusal, Reply, TTL_MS_MAX, TTL_MS_MIN, lease,
};

use super::mode_api::{CallInput, ModeApi};
use super::openapi::{
    AcksParam, CreateLeaseProblems, ForwardParam, KeepAliveEachProblems, KeepAliveProblems, LeasePath, LeaseProblems,
    LevelParams, ListProblems, PageParams, RevisionParam, RevokeLeaseProblems, TimeoutParam,
};
use super::request::{self, HttpRequest};
use super::response::{AnswerFormat, Rejection, json};
use crate::registry::KeepAlive;

const CREATE_PARAMS: [&str; 3] = ["timeout_ms", "forward", "w"];
const REVOKE_PARAMS: [&str; 3] = ["timeout_ms", "forward", "w"];
const KEEP_ALIVE_PARAMS: [&str; 2] = ["timeout_ms", "forward"];
const STATUS_PARAMS: [&str; 5] = ["limit", "after", "timeout_ms", "min_revision", "forward"];
const LIST_PARAMS: [&str; 7] = ["limit", "after", "timeout_ms", "consistency", "r", "min_revision", "forward"];
/// Conflict records that one call can acknowledge, and that one answer can list.
const SEEN_LEN_MAX: usize = 1_000;

/// Creates a lease: what is bound to it ends with it, unless it is kept alive.
#[utoipa::path(post, path = "/leases", tag = "leases", request_body = CreateLeaseBody,
    description = "If you choose the id, the call is safe to repeat: an existing lease with the same id, ttl and credential is kept alive, and the status is 200.",
    params(TimeoutParam, ForwardParam, AcksParam),
    responses(
        (status = 201, description = "A new lease.", body = LeaseBody),
        (status = 200, description = "The lease already existed, and was kept alive.", body = LeaseBody),
        CreateLeaseProblems,
    ))]
pub async fn create(api: &ModeApi, mut request: HttpRequest) -> Response<Body> {
    let (action, options) = match api.read_command(&mut request, &CREATE_PARAMS, lease_to_create).await {
        Ok(read) => read,
        Err(rejection) => return api.rejected(&request.method, &rejection),
    };
    let retry_is_safe = action.retry_is_safe();
    match api.execute(action, &options).await {
        Ok(Reply { value: Outcome::LeaseHeld { lease, ttl_ms }, .. }) => {
            // Only a keep-alive reports how long an older lease still lives.
            let keep = KeepAlive { leases: vec![lease.clone()], seen: Vec::new(), by: request.caller.acts_as() };
            let kept = api.keep_alive(keep, &options).await;
            api.respond(&request.uri, kept, true, |results, _| {
                one_result(api, results, |kept| lease::created(&lease, ttl_ms, kept.expires_in_ms))
            })
        }
        result => api.outcome(&request.uri, result, retry_is_safe),
    }
}

fn lease_to_create(input: &mut CallInput) -> Result<Action, Rejection> {
    input.request.refuse_conditions()?;
    let sent: CreateLeaseBody = request::parse_json(&input.body)?;
    if !(TTL_MS_MIN..=TTL_MS_MAX).contains(&sent.ttl_ms) {
        return Err(Rejection::malformed(format!("ttl_ms has to be from {TTL_MS_MIN} to {TTL_MS_MAX}")));
    }
    let (lease, credential) = (request::parse_lease(sent.lease)?, input.request.caller.name());
    Ok(Action::CreateLease { lease, ttl_ms: sent.ttl_ms, credential })
}

/// Revokes a lease, which ends everything bound to it at once. Safe to repeat.
#[utoipa::path(delete, path = "/leases/{id}", tag = "leases",
    params(LeasePath, TimeoutParam, ForwardParam, AcksParam),
    responses(
        (status = 200, description = "Ended, now or before.", body = EndedBody),
        RevokeLeaseProblems,
    ))]
pub async fn revoke(api: &ModeApi, request: HttpRequest) -> Response<Body> {
    api.command(request, &REVOKE_PARAMS, |input| {
        input.request.refuse_conditions()?;
        Ok(Action::RevokeLease { lease: input.request.segment(0)?, by: input.request.caller.acts_as() })
    })
    .await
}

/// Returns a live lease, with a page of its names and members.
#[utoipa::path(get, path = "/leases/{id}", tag = "leases",
    params(LeasePath, PageParams, TimeoutParam, RevisionParam, ForwardParam),
    responses(
        (status = 200, description = "The lease.", body = LeaseStatusBody),
        LeaseProblems,
    ))]
pub async fn status(api: &ModeApi, request: HttpRequest) -> Response<Body> {
    api.query(request, &STATUS_PARAMS, |input| {
        Ok((Query::Lease { lease: input.request.segment(0)?, page: input.page()? }, AnswerFormat::Plain))
    })
    .await
}

/// Lists live leases.
#[utoipa::path(get, path = "/leases", tag = "leases",
    summary = "Lists live leases in byte order of their ids, a page at a time: your own, or all for an admin.",
    params(PageParams, TimeoutParam, LevelParams, RevisionParam, ForwardParam),
    responses(
        (status = 200, description = "One page.", body = LeasesBody),
        ListProblems,
    ))]
pub async fn list(api: &ModeApi, request: HttpRequest) -> Response<Body> {
    api.query(request, &LIST_PARAMS, |input| {
        Ok((Query::Leases { page: input.page()?, of: input.request.caller.acts_as() }, AnswerFormat::Plain))
    })
    .await
}

/// Keeps a lease alive for another full ttl. Any node accepts this call.
#[utoipa::path(post, path = "/leases/{id}/keepalive", tag = "leases", request_body = Option<KeepAliveBody>,
    params(LeasePath, TimeoutParam, ForwardParam),
    responses(
        (status = 200, description = "It lives.", body = KeptAliveBody),
        KeepAliveProblems,
    ))]
pub async fn keep_alive(api: &ModeApi, request: HttpRequest) -> Response<Body> {
    let read = |input: &mut CallInput| -> Result<_, Rejection> {
        let lease = input.request.segment(1)?;
        let sent: KeepAliveBody =
            if input.body.is_empty() { KeepAliveBody::default() } else { request::parse_json(&input.body)? };
        Ok((vec![lease], sent.seen))
    };
    renew(api, request, read, |_, results| one_result(api, results, lease::kept_alive)).await
}

/// Keeps up to 1,000 leases alive independently, and returns one status for each, in order.
#[utoipa::path(post, path = "/leases/keepalive", tag = "leases", request_body = KeepAliveEachBody,
    params(TimeoutParam, ForwardParam),
    responses(
        (status = 200, description = "The result for each lease.", body = KeptAliveEachBody),
        KeepAliveEachProblems,
    ))]
pub async fn keep_alive_each(api: &ModeApi, request: HttpRequest) -> Response<Body> {
    let read = |input: &mut CallInput| -> Result<_, Rejection> {
        let sent: KeepAliveEachBody = request::parse_json(&input.body)?;
        if sent.leases.is_empty() || sent.leases.len() > KEEP_ALIVE_LEN_MAX {
            return Err(Rejection::malformed(format!("leases has to hold 1 to {KEEP_ALIVE_LEN_MAX} ids")));
        }
        let leases = sent.leases.into_iter().map(|id| id.parse().map_err(Rejection::ident));
        Ok((leases.collect::<Result<_, _>>()?, sent.seen))
    };
    renew(api, request, read, |leases, results| json(200, lease::kept_alive_each(api.mode, leases, results))).await
}

type KeepAliveResult = Result<KeepAliveReply, Refusal>;

/// Keeps leases alive. `read` returns their ids and the conflict records that the caller has seen,
/// and `write` makes the answer.
async fn renew(
    api: &ModeApi,
    mut request: HttpRequest,
    read: impl FnOnce(&mut CallInput) -> Result<(Vec<LeaseId>, Vec<String>), Rejection>,
    write: impl FnOnce(&[LeaseId], &[KeepAliveResult]) -> Response<Body>,
) -> Response<Body> {
    let build = |input: &mut CallInput| {
        input.request.refuse_conditions()?;
        let (leases, seen) = read(input)?;
        if seen.len() > SEEN_LEN_MAX {
            return Err(Rejection::malformed(format!("seen may hold {SEEN_LEN_MAX} ids at most")));
        }
        let seen: Result<Vec<RecordId>, IdentError> = seen.into_iter().map(|id| id.parse()).collect();
        Ok(KeepAlive { leases, seen: seen.map_err(Rejection::ident)?, by: input.request.caller.acts_as() })
    };
    let (keep, options) = match api.read_command(&mut request, &KEEP_ALIVE_PARAMS, build).await {
        Ok(read) => read,
        Err(rejection) => return api.rejected(&request.method, &rejection),
    };
    let leases = keep.leases.clone();
    let mut result = api.keep_alive(keep, &options).await;
    if let Ok(reply) = &mut result {
        // The next call returns further records, once these have been seen.
        let mut room = SEEN_LEN_MAX;
        for KeepAliveReply { lost, .. } in reply.value.iter_mut().flatten() {
            lost.truncate(room);
            room -= lost.len();
        }
    }
    api.respond(&request.uri, result, true, |results, _| write(&leases, results))
}

/// Returns the answer to the keep-alive of a single lease.
fn one_result(
    api: &ModeApi,
    results: &[KeepAliveResult],
    write: impl FnOnce(&KeepAliveReply) -> Vec<u8>,
) -> Response<Body> {
    match results.first() {
        Some(Ok(kept)) => json(200, write(kept)),
        Some(Err(refusal)) => api.refused(refusal, Some(Certainty::NotApplied)),
        None => unreachable!("one result for each lease"),
    }
}
