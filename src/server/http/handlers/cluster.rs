//! Routes that inspect this node and its cluster, in three groups:
//!
//! - Reports: the cluster's status, a self-check, the client's own permissions, and who uses how
//!   much.
//! - Conflicts: in `ap`, two nodes can grant the same name, for example during a partition. One
//!   owner later loses the name, and a *conflict record* says so. Clients list these records, and
//!   acknowledge the ones that they have handled.
//! - Faults: for tests, a server started with `--enable-faults` can drop or delay its traffic with
//!   peers, and slow its disk. On other servers, these routes respond as if they did not exist.

use quorate_api::{
    AcknowledgedBody, ClusterStatus, Code, ConflictBody, ConflictsBody, CredentialBody,
    FailureOutcome, Faults, LinkFault, RecordId, SelfCheckBody, UsageBody,
};
use utoipa::openapi::schema::{ObjectBuilder, Type};

use crate::http::params::{AFTER, Kind, LIMIT, Param, TIMEOUT};
use crate::http::request::{HttpRequest, parse_json};
use crate::http::request_error::RequestError;
use crate::http::response::{Retry, node_failure_response, ok_json};
use crate::http::route::{HandlerResult, JSON, NODE_FAILURES, Route, describe_response};

const RECORD: Param = Param::path("id", Kind::Text, "The record's id.");
const FAULTS_OFF: &str = "fault injection is disabled; start the server with --enable-faults";

/// The longest delay that a fault may add, in milliseconds. The errors of [`check_fault_ranges`]
/// quote this number.
const DELAY_MS_MAX: u64 = 60_000;

pub fn routes() -> Vec<Route> {
    vec![
        status_route(),
        check_self_route(),
        credential_route(),
        usage_route(),
        conflicts_route(),
        acknowledge_route(),
        faults_route(),
        set_faults_route(),
        clear_faults_route(),
        probe_route(),
    ]
}

fn status_route() -> Route {
    Route::get("/v1/cluster", status)
        .named(
            "cluster",
            "cluster_status",
            "Returns the status of the cluster as this server sees it.",
        )
        .params(&[TIMEOUT])
        .json_response::<ClusterStatus>(200, "The cluster.")
}

async fn status(request: HttpRequest) -> HandlerResult {
    request.check_params()?;
    let status = request.service().status(request.caller())?;
    Ok(ok_json(&status))
}

fn check_self_route() -> Route {
    Route::get("/v1/cluster/self-check", check_self)
        .named(
            "cluster",
            "check_self",
            "Tests whether this server can write to `cp` and connect to its peers anew.",
        )
        .description(
            "The write changes no entry, but needs a credential that may write something. The test \
             can take 4 s, so pass a longer `timeout_ms`. `quorate cluster can-stop` sends this \
             request.",
        )
        .params(&[TIMEOUT])
        .json_response::<SelfCheckBody>(200, "The write has reached this server's disk.")
        .problems(&[NODE_FAILURES, &[Code::Full]])
}

async fn check_self(request: HttpRequest) -> HandlerResult {
    let deadline = request.deadline()?;
    match request.service().check_self(request.caller(), deadline).await? {
        Ok(body) => Ok(ok_json(&body)),
        Err(reason) => Ok(node_failure_response(&reason)),
    }
}

fn credential_route() -> Route {
    Route::get("/v1/credential", credential)
        .named(
            "cluster",
            "get_credential",
            "Returns the name and the permissions of the client's credential.",
        )
        .params(&[TIMEOUT])
        .json_response::<CredentialBody>(200, "The client's permissions.")
}

async fn credential(request: HttpRequest) -> HandlerResult {
    request.check_params()?;
    Ok(ok_json(&request.caller().describe()?))
}

fn usage_route() -> Route {
    Route::get("/v1/usage", usage)
        .named(
            "cluster",
            "get_usage",
            "Returns the usage by credential and by top-level prefix. Needs `inspect`.",
        )
        .description(
            "The server reads its whole copy of both registries, which may need a long \
             `timeout_ms`.",
        )
        .params(&[TIMEOUT])
        .json_response::<UsageBody>(200, "The usage.")
        .problems(&[NODE_FAILURES])
}

async fn usage(request: HttpRequest) -> HandlerResult {
    let deadline = request.deadline()?;

    // The scan reads both registries completely, so it queues as bulk work (protocol M6). It can
    // fail in three ways: the queue is congested, the client is not an admin, or a registry fails.
    let scan = request.service().usage(request.caller(), deadline);
    let scanned = request.run_as_bulk(deadline, scan).await?;
    match scanned? {
        Ok(usage) => Ok(ok_json(&usage)),
        Err(reason) => Ok(node_failure_response(&reason)),
    }
}

fn conflicts_route() -> Route {
    Route::get("/v1/ap/conflicts", conflicts)
        .named(
            "conflicts",
            "list_conflicts",
            "Lists the conflict records that this server knows, oldest first, a page at a time.",
        )
        .params(&[AFTER, LIMIT, TIMEOUT])
        .json_response::<ConflictsBody>(200, "One page.")
        .problems(&[&[Code::Starting]])
}

async fn conflicts(request: HttpRequest) -> HandlerResult {
    let mut params = request.params()?;

    // This handler never waits, but an invalid `timeout_ms` is still an error.
    let _deadline = params.deadline()?;
    let limit = params.limit()?;
    let after = params.parsed(&AFTER, str::parse::<RecordId>)?;

    // One record more than the limit shows whether there is a next page.
    let mut records = match request.service().conflicts(request.caller(), after, limit + 1)? {
        Ok(records) => records,
        Err(reason) => return Ok(node_failure_response(&reason)),
    };

    let has_more = records.len() > limit;
    records.truncate(limit);
    let next = if has_more { records.last().map(|record| record.id.to_string()) } else { None };

    let conflicts = records.iter().map(ConflictBody::of).collect();
    Ok(ok_json(&ConflictsBody { conflicts, next }))
}

fn acknowledge_route() -> Route {
    Route::post("/v1/ap/conflicts/{id}/ack", acknowledge)
        .named(
            "conflicts",
            "acknowledge_conflict",
            "Acknowledges a conflict record on behalf of its loser. Idempotent.",
        )
        .params(&[RECORD, TIMEOUT])
        .json_response::<AcknowledgedBody>(200, "Acknowledged.")
        .problems(&[&[Code::Starting, Code::NotFound]])
}

async fn acknowledge(request: HttpRequest) -> HandlerResult {
    request.check_params()?;
    let id = request.path_param(&RECORD)?;

    match request.service().acknowledge_conflict(request.caller(), &id)? {
        Ok(true) => Ok(ok_json(&AcknowledgedBody { acknowledged: true })),
        Ok(false) => Err(RequestError {
            code: Code::NotFound,
            detail: "this server has no conflict record with that id".into(),
        }),
        Err(reason) => {
            Ok(request.failure_response(&reason, Some(FailureOutcome::NotApplied), Retry::Safe))
        }
    }
}

fn faults_route() -> Route {
    Route::get("/v1/faults", faults)
        .named("faults", "get_faults", "Returns the faults that are active at this server.")
        .params(&[TIMEOUT])
        .json_response::<Faults>(200, "The active faults.")
        .problems(&[&[Code::NoSuchRoute]])
}

async fn faults(request: HttpRequest) -> HandlerResult {
    request.check_params()?;
    Ok(ok_json(&active_faults(&request)?))
}

fn set_faults_route() -> Route {
    Route::put("/v1/faults", set_faults)
        .named("faults", "set_faults", "Replaces the active faults at this server.")
        .params(&[TIMEOUT])
        .body::<Faults>()
        .json_response::<Faults>(200, "The faults that are now active.")
        .problems(&[&[Code::NoSuchRoute]])
}

async fn set_faults(request: HttpRequest) -> HandlerResult {
    // A server without fault injection rejects the request before it looks at the parameters.
    check_faults_enabled(&request)?;
    let deadline = request.deadline()?;

    // The service checks this too, but a client without permission must not use memory for a body.
    request.caller().check_admin("inject faults")?;

    let faults = parse_json(&request.read_body(deadline).await?)?;
    check_fault_ranges(&faults)?;
    activate_faults(&request, &faults)
}

fn clear_faults_route() -> Route {
    Route::delete("/v1/faults", clear_faults)
        .named("faults", "clear_faults", "Heals all faults at this server.")
        .params(&[TIMEOUT])
        .json_response::<Faults>(200, "No faults are active now.")
        .problems(&[&[Code::NoSuchRoute]])
}

async fn clear_faults(request: HttpRequest) -> HandlerResult {
    request.check_params()?;
    activate_faults(&request, &Faults::default())
}

fn probe_route() -> Route {
    let probes = ObjectBuilder::new()
        .additional_properties(Some(ObjectBuilder::new().schema_type(Type::Boolean)));

    Route::get("/v1/faults/probe", probe)
        .named("faults", "probe", "Probes every peer. Active faults apply to the probes.")
        .params(&[TIMEOUT])
        .response(200, describe_response("Whether each peer responded, by node id.", JSON, probes))
        .problems(&[&[Code::NoSuchRoute]])
}

async fn probe(request: HttpRequest) -> HandlerResult {
    let deadline = request.deadline()?;
    check_faults_enabled(&request)?;

    let responded = request.service().probe(request.caller(), deadline).await?;
    Ok(ok_json(&responded))
}

/// Returns the faults, or rejects the request on a server without fault injection.
fn active_faults(request: &HttpRequest) -> Result<Faults, RequestError> {
    request.service().faults(request.caller())?.ok_or(RequestError::not_enabled(FAULTS_OFF))
}

fn check_faults_enabled(request: &HttpRequest) -> Result<(), RequestError> {
    active_faults(request)?;
    Ok(())
}

/// Replaces the active faults, and responds with the new ones.
fn activate_faults(request: &HttpRequest, faults: &Faults) -> HandlerResult {
    let is_enabled = request.service().set_faults(request.caller(), faults.clone())?;
    if !is_enabled {
        return Err(RequestError::not_enabled(FAULTS_OFF));
    }
    Ok(ok_json(faults))
}

/// Rejects a delay or a rate of loss that is out of range.
fn check_fault_ranges(faults: &Faults) -> Result<(), RequestError> {
    if faults.disk.sync_delay_ms > DELAY_MS_MAX {
        return Err(RequestError::wrong_shape("sync_delay_ms must be at most 60,000"));
    }

    let links = faults.peers.values().flat_map(|faults| [&faults.outgoing, &faults.incoming]);
    for LinkFault { drop: _, delay_ms, loss } in links {
        if !(0.0..=1.0).contains(loss) {
            return Err(RequestError::wrong_shape("loss must be between 0 and 1"));
        }
        if *delay_ms > DELAY_MS_MAX {
            return Err(RequestError::wrong_shape("delay_ms must be at most 60,000"));
        }
    }
    Ok(())
}
