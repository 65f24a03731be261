//! The cluster's status, the conflicts of `ap`, and the faults in force at this node.

use std::time::Instant;

use axum::body::Body;
use axum::http::Response;
use quorate_api::{
    AcknowledgedBody, Certainty, ClusterStatus, Code, ConflictBody, ConflictRecord, ConflictsBody, FailureReason,
    Faults, LinkFault, PAGE_LIMIT_DEFAULT, PAGE_LIMIT_MAX, Probe, RecordId, write,
};

use super::ApiContext;
use super::auth::Principal;
use super::openapi::{
    ConflictProblems, ConflictsProblems, FaultsProblems, NodeProblems, PageParams, SetFaultsProblems, TimeoutParam,
};
use super::permissions::require_admin;
use super::request::{self, HttpRequest, Params};
use super::response::{Rejection, failure, json, node_failure};

const FAULTS_OFF: &str = "faults are off; they are there on a server started with --enable-faults";
/// The most conflict records that a node keeps.
const RECORDS_MAX: usize = 100_000;
/// The longest delay that a fault may add, in milliseconds.
const DELAY_MS_MAX: u64 = 60_000;

/// Returns the status of the cluster as this node sees it.
#[utoipa::path(get, path = "/v1/cluster", tag = "cluster",
    params(TimeoutParam),
    responses(
        (status = 200, description = "The cluster.", body = ClusterStatus),
        NodeProblems,
    ))]
pub async fn status(context: &ApiContext, request: HttpRequest) -> Response<Body> {
    match request.deadline() {
        Ok(_) => json(200, write::bytes(1_024, &context.state.cluster.status())),
        Err(rejection) => rejection.respond(&request.method),
    }
}

/// Lists the conflict records that this node knows, oldest first, a page at a time.
#[utoipa::path(get, path = "/v1/ap/conflicts", tag = "conflicts",
    params(PageParams, TimeoutParam),
    responses(
        (status = 200, description = "One page.", body = ConflictsBody),
        ConflictsProblems,
    ))]
pub async fn conflicts(context: &ApiContext, request: HttpRequest) -> Response<Body> {
    let read = || {
        let mut params = Params::parse(request.uri.query(), &["after", "limit", "timeout_ms"])?;
        params.deadline(Instant::now())?;
        let limit = params.number("limit", 1, PAGE_LIMIT_MAX as u64)?;
        let after = params.parsed("after", str::parse::<RecordId>)?;
        Ok::<_, Rejection>((after, limit.map_or(PAGE_LIMIT_DEFAULT, |limit| limit as usize)))
    };
    let (after, limit) = match read() {
        Ok(read) => read,
        Err(rejection) => return rejection.respond(&request.method),
    };
    // One more than the limit shows whether there is a next page.
    let mut records = match readable_conflicts(context, &request.caller, after, limit + 1) {
        Ok(records) => records,
        Err(reason) => return node_failure(&reason),
    };
    let more = records.len() > limit;
    records.truncate(limit);
    let next = records.last().filter(|_| more).map(|record| record.id.to_string());
    let conflicts = records.iter().map(ConflictBody::of).collect();
    json(200, write::bytes(1_024, &ConflictsBody { conflicts, next }))
}

/// Returns records after a given one whose names the caller may read: as many as wanted, if there
/// are so many, or more.
fn readable_conflicts(
    context: &ApiContext,
    caller: &Principal,
    mut after: Option<RecordId>,
    wanted: usize,
) -> Result<Vec<ConflictRecord>, FailureReason> {
    let mut readable = Vec::new();
    loop {
        let page = context.state.cluster.conflicts(after.as_ref(), wanted)?;
        let is_last = page.len() < wanted;
        after = page.last().map(|record| record.id.clone());
        readable.extend(page.into_iter().filter(|record| caller.may_read(record.name.as_str())));
        if is_last || readable.len() >= wanted {
            return Ok(readable);
        }
    }
}

/// Acknowledges a conflict record on behalf of its loser. Safe to repeat.
#[utoipa::path(post, path = "/v1/ap/conflicts/{id}/ack", tag = "conflicts",
    params(("id" = String, Path, description = "The record's id."), TimeoutParam),
    responses(
        (status = 200, description = "Acknowledged.", body = AcknowledgedBody),
        ConflictProblems,
    ))]
pub async fn acknowledge(context: &ApiContext, request: HttpRequest) -> Response<Body> {
    let id: RecordId = match request.deadline().and_then(|_| request.segment(1)) {
        Ok(id) => id,
        Err(rejection) => return rejection.respond(&request.method),
    };
    let acknowledged = match check_acknowledge(context, &request.caller, &id) {
        Ok(Ok(())) => context.state.cluster.acknowledge_conflict(&id),
        Ok(Err(rejection)) => return rejection.respond(&request.method),
        Err(reason) => Err(reason),
    };
    match acknowledged {
        Ok(true) => json(200, write::bytes(32, &AcknowledgedBody { acknowledged: true })),
        Ok(false) => {
            let detail = "this node knows no conflict record of that id".into();
            Rejection { code: Code::NotFound, detail }.respond(&request.method)
        }
        Err(reason) => failure(context, &request.uri, &reason, Some(Certainty::NotApplied), true),
    }
}

/// Refuses callers who may not write the record's name. Fails if this node cannot look up the
/// record.
fn check_acknowledge(
    context: &ApiContext,
    caller: &Principal,
    id: &RecordId,
) -> Result<Result<(), Rejection>, FailureReason> {
    if caller.is_admin() {
        return Ok(Ok(()));
    }
    let records = context.state.cluster.conflicts(None, RECORDS_MAX)?;
    Ok(match records.iter().find(|record| record.id == *id) {
        Some(record) if !caller.may_write(record.name.as_str()) => {
            Err(Rejection::forbidden("write", record.name.as_str()))
        }
        Some(_) | None => Ok(()),
    })
}

/// Returns the faults that are active at this node.
#[utoipa::path(get, path = "/v1/faults", tag = "faults",
    params(TimeoutParam),
    responses(
        (status = 200, description = "The faults in force.", body = Faults),
        FaultsProblems,
    ))]
pub async fn faults(context: &ApiContext, request: HttpRequest) -> Response<Body> {
    match (request.deadline(), context.state.cluster.faults()) {
        (Err(rejection), _) => rejection.respond(&request.method),
        (Ok(_), Some(faults)) => faults_in_force(&faults),
        (Ok(_), None) => Rejection::not_enabled(FAULTS_OFF).respond(&request.method),
    }
}

/// Replaces the active faults at this node.
#[utoipa::path(put, path = "/v1/faults", tag = "faults", request_body = Faults,
    params(TimeoutParam),
    responses(
        (status = 200, description = "The faults in force now.", body = Faults),
        SetFaultsProblems,
    ))]
pub async fn set_faults(context: &ApiContext, mut request: HttpRequest) -> Response<Body> {
    let read = async {
        if context.state.cluster.faults().is_none() {
            return Err(Rejection::not_enabled(FAULTS_OFF));
        }
        let deadline = request.deadline()?;
        require_admin(&request.caller)?;
        let sent = request::read_body(&mut request.body, &request.permit, deadline).await?;
        let faults = request::parse_json::<Faults>(&sent)?;
        check_faults(&faults)?;
        Ok(faults)
    };
    match read.await {
        Ok(faults) => put_in_force(context, &request, faults),
        Err(rejection) => rejection.respond(&request.method),
    }
}

/// Heals all faults at this node.
#[utoipa::path(delete, path = "/v1/faults", tag = "faults",
    params(TimeoutParam),
    responses(
        (status = 200, description = "No faults are in force now.", body = Faults),
        FaultsProblems,
    ))]
pub async fn clear_faults(context: &ApiContext, request: HttpRequest) -> Response<Body> {
    match request.deadline().and_then(|_| require_admin(&request.caller)) {
        Ok(()) => put_in_force(context, &request, Faults::default()),
        Err(rejection) => rejection.respond(&request.method),
    }
}

/// Probes every peer over TCP and UDP. Active faults apply to the probes.
#[utoipa::path(get, path = "/v1/faults/probe", tag = "faults",
    params(TimeoutParam),
    responses(
        (status = 200, description = "Which peers answered.", body = BTreeMap<u64, Probe>),
        FaultsProblems,
    ))]
pub async fn probe(context: &ApiContext, request: HttpRequest) -> Response<Body> {
    match (request.deadline(), context.state.cluster.faults()) {
        (Err(rejection), _) => rejection.respond(&request.method),
        (Ok(_), None) => Rejection::not_enabled(FAULTS_OFF).respond(&request.method),
        (Ok(deadline), Some(_)) => json(200, write::bytes(256, &context.state.cluster.probe(deadline).await)),
    }
}

fn put_in_force(context: &ApiContext, request: &HttpRequest, faults: Faults) -> Response<Body> {
    match context.state.cluster.set_faults(faults.clone()) {
        true => faults_in_force(&faults),
        false => Rejection::not_enabled(FAULTS_OFF).respond(&request.method),
    }
}

fn faults_in_force(faults: &Faults) -> Response<Body> {
    json(200, write::bytes(256, faults))
}

fn check_faults(faults: &Faults) -> Result<(), Rejection> {
    let links = faults.peers.values().flat_map(|faults| [&faults.outgoing, &faults.incoming]);
    for LinkFault { drop: _, delay_ms, loss } in links {
        if !(0.0..=1.0).contains(loss) {
            return Err(Rejection::wrong_shape("loss lies between 0 and 1"));
        }
        if *delay_ms > DELAY_MS_MAX {
            return Err(Rejection::wrong_shape("delay_ms is 60,000 at most"));
        }
    }
    Ok(())
}
