//! The operator's routes under `/v1/cluster`.
//!
//! Four routes request a *membership change*: promote a learner to a voter, remove a node, transfer
//! leadership, or raise the cluster version. They share [`apply_change`], and end in one of three
//! ways: the change succeeds, the cluster rejects it with a reason (for example, too few voters
//! would remain reachable), or it fails, possibly with an unknown outcome.
//!
//! The other routes concern the `cp` table. A snapshot stays on this node's disk so that its
//! log can be compacted, whereas a backup is streamed to the client.

use std::convert::Infallible;

use axum::body::Body;
use axum::http::Response;
use axum::http::header::{CONTENT_LENGTH, HeaderName, HeaderValue};
use futures_util::stream::{self, StreamExt};
use quorate_api::{
    BackupReportBody, Code, FailureOutcome, LeaderBody, MemberBody, NodeId, RemovedBody,
    SnapshotBody, TransferBody, UpgradeBody, header,
};
use utoipa::openapi::schema::{KnownFormat, SchemaFormat};

use crate::cluster::{Backup, MembershipChange, MembershipOutcome, MembershipRejection};
use crate::http::params::{Kind, Param, TIMEOUT};
use crate::http::request::{HttpRequest, parse_optional_json};
use crate::http::request_error::RequestError;
use crate::http::response::{Retry, node_failure_response, ok_json};
use crate::http::route::{
    HandlerResult, NODE_FAILURES, Route, describe_response, text_header, text_schema,
};
use crate::registry::CommandFailure;

pub(in crate::http) const NODE: Param =
    Param::path("id", Kind::Number { max: u64::MAX }, "The server's id.");

/// The advice that ends an error about a server that may be unreachable.
const LINKS_HINT: &str = "`quorate cluster` shows its state and its broken links";

const BINARY: &str = "application/octet-stream";

/// Reasons why the cluster cannot be changed right now, or not through this node.
const CHANGE_REJECTIONS: &[Code] = &[Code::ChangeUnderWay, Code::QuorumAtRisk, Code::NotLeader];

/// Errors about the node that is to be changed.
const NODE_REJECTIONS: &[Code] = &[Code::NodeUnknown, Code::NodeRemoved];

pub fn routes() -> Vec<Route> {
    vec![
        upgrade_route(),
        promote_route(),
        remove_route(),
        transfer_route(),
        snapshot_route(),
        backup_route(),
        report_backup_route(),
    ]
}

fn upgrade_route() -> Route {
    Route::post("/v1/cluster/upgrade", upgrade)
        .named(
            "cluster",
            "upgrade",
            "Raises the cluster version to the highest that all members support. Idempotent.",
        )
        .description(
            "This cannot be undone: a release that does not support this version will no longer \
             start.",
        )
        .params(&[TIMEOUT])
        .body_problems()
        .json_response::<UpgradeBody>(200, "The resulting cluster version.")
        .command_problems(&[
            NODE_FAILURES,
            &[Code::ChangeUnderWay, Code::NotLeader, Code::NodeUnfit],
        ])
}

async fn upgrade(request: HttpRequest) -> HandlerResult {
    apply_change(&request, |_| Ok(MembershipChange::Upgrade)).await
}

fn promote_route() -> Route {
    Route::post("/v1/cluster/nodes/{id}/promote", promote)
        .named(
            "cluster",
            "promote_node",
            "Promotes a learner that has caught up to a voter. Idempotent.",
        )
        .params(&[NODE, TIMEOUT])
        .body_problems()
        .json_response::<MemberBody>(200, "The server is a voter.")
        .command_problems(&[
            NODE_FAILURES,
            CHANGE_REJECTIONS,
            NODE_REJECTIONS,
            &[Code::NodeBehind, Code::NodeUnfit],
        ])
}

async fn promote(request: HttpRequest) -> HandlerResult {
    apply_change(&request, |_| Ok(MembershipChange::Promote { node: node_id_in_path(&request)? }))
        .await
}

fn remove_route() -> Route {
    Route::delete("/v1/cluster/nodes/{id}", remove)
        .named(
            "cluster",
            "remove_node",
            "Removes a server permanently. Its id is never reused. Idempotent.",
        )
        .description(
            "A leader transfers its leadership first. The request is rejected if too few of the \
             remaining voters are reachable.",
        )
        .params(&[NODE, TIMEOUT])
        .json_response::<RemovedBody>(200, "The server has been removed.")
        .command_problems(&[NODE_FAILURES, CHANGE_REJECTIONS, NODE_REJECTIONS, &[Code::CannotLead]])
}

async fn remove(request: HttpRequest) -> HandlerResult {
    apply_change(&request, |_| Ok(MembershipChange::Remove { node: node_id_in_path(&request)? }))
        .await
}

fn transfer_route() -> Route {
    Route::post("/v1/cluster/transfer-leader", transfer)
        .named(
            "cluster",
            "transfer_leader",
            "Transfers leadership to the given voter, or by default to the most up-to-date voter.",
        )
        .params(&[TIMEOUT])
        .optional_body::<TransferBody>()
        .json_response::<LeaderBody>(200, "The new leader.")
        .command_problems(&[
            NODE_FAILURES,
            NODE_REJECTIONS,
            &[Code::ChangeUnderWay, Code::CannotLead],
        ])
}

async fn transfer(request: HttpRequest) -> HandlerResult {
    apply_change(&request, |body| {
        let TransferBody { to } = parse_optional_json(body)?;
        Ok(MembershipChange::Lead { node: to.map(check_id).transpose()? })
    })
    .await
}

fn snapshot_route() -> Route {
    Route::post("/v1/cluster/snapshot", snapshot)
        .named(
            "cluster",
            "snapshot",
            "Takes a snapshot of this server's `cp` table, so that its log can be compacted.",
        )
        .params(&[TIMEOUT])
        .json_response::<SnapshotBody>(200, "The snapshot is on disk.")
        .command_problems(&[NODE_FAILURES])
}

async fn snapshot(request: HttpRequest) -> HandlerResult {
    let deadline = request.deadline()?;
    match request.service().take_snapshot(request.caller(), deadline).await? {
        Ok(index) => {
            let body = SnapshotBody { node: request.context().state.node, index };
            Ok(ok_json(&body))
        }
        // The snapshot may still be written, which does no harm.
        Err(reason) => {
            Ok(request.failure_response(&reason, Some(FailureOutcome::Unknown), Retry::Safe))
        }
    }
}

fn backup_route() -> Route {
    let bytes = text_schema().format(Some(SchemaFormat::KnownFormat(KnownFormat::Binary)));
    let file = describe_response(
        "The backup file. It can be checked for completeness on its own.",
        BINARY,
        bytes,
    );

    Route::get("/v1/cluster/backup", backup)
        .named(
            "cluster",
            "backup",
            "Returns the whole `cp` table at one revision, no older than this request, for \
             `quorate restore`.",
        )
        .params(&[TIMEOUT])
        .response(200, file.header("Quorate-Revision", text_header("The table's revision.")))
        .problems(&[NODE_FAILURES])
}

/// Streams a backup of the `cp` table.
async fn backup(request: HttpRequest) -> HandlerResult {
    let deadline = request.deadline()?;
    let Backup { revision, len, mut pieces } =
        match request.service().backup(request.caller(), deadline).await? {
            Ok(backup) => backup,
            Err(reason) => return Ok(node_failure_response(&reason)),
        };

    let pieces = stream::poll_fn(move |cx| pieces.poll_recv(cx)).map(Ok::<_, Infallible>);
    let mut response =
        request.stream_response(BINARY, Body::from_stream(pieces), request.stream_handle());

    // The length lets the client notice a download that ends early.
    let headers = response.headers_mut();
    headers.insert(CONTENT_LENGTH, HeaderValue::from(len));
    headers.insert(HeaderName::from_static(header::REVISION), HeaderValue::from(revision));
    Ok(response)
}

fn report_backup_route() -> Route {
    Route::put("/v1/cluster/backup", report_backup)
        .named("cluster", "report_backup", "Reports that a backup has been stored.")
        .description("This sets the server's metric `quorate_backup_timestamp_seconds`.")
        .params(&[TIMEOUT])
        .json_response::<BackupReportBody>(200, "The server has recorded the time.")
}

async fn report_backup(request: HttpRequest) -> HandlerResult {
    request.check_params()?;
    request.service().report_backup(request.caller())?;
    Ok(ok_json(&BackupReportBody { node: request.context().state.node }))
}

/// Applies the membership change that `parse` reads from the request body.
async fn apply_change(
    request: &HttpRequest,
    parse: impl FnOnce(&[u8]) -> Result<MembershipChange, RequestError>,
) -> HandlerResult {
    let deadline = request.deadline()?;

    // The service checks this too, but a client without permission must not use memory for a body.
    request.caller().check_admin("change the cluster")?;
    let body = request.read_body(deadline).await?;
    let change = parse(&body)?;

    let result = request.service().change_membership(request.caller(), change, deadline).await?;

    // The outer result says whether the cluster has decided, and the inner one what it decided.
    let (reason, outcome) = match result {
        Ok(Ok(outcome)) => return Ok(change_response(outcome)),
        Ok(Err(rejection)) => return Err(rejection_error(&rejection)),
        Err(CommandFailure::NotApplied(reason)) => (reason, FailureOutcome::NotApplied),
        Err(CommandFailure::Unknown(reason)) => (reason, FailureOutcome::Unknown),
    };

    Ok(request.failure_response(&reason, Some(outcome), Retry::Safe))
}

/// Returns the response to a membership change that has succeeded.
fn change_response(outcome: MembershipOutcome) -> Response<Body> {
    match outcome {
        MembershipOutcome::Member { node, peer, role, .. } => {
            ok_json(&MemberBody { id: node, peer, role: role.as_str().to_owned() })
        }
        // `now` is false if the change had already been made before this request.
        MembershipOutcome::Version { version, now } => {
            ok_json(&UpgradeBody { cluster_version: version, raised: now })
        }
        MembershipOutcome::Removed { node, now } => {
            let removed = if now { "now" } else { "before" };
            ok_json(&RemovedBody { id: node, removed: removed.to_owned() })
        }
        MembershipOutcome::Leads { node } => ok_json(&LeaderBody { leader: node }),
    }
}

/// Returns the error for a rejected membership change, with an explanation for the operator.
fn rejection_error(rejection: &MembershipRejection) -> RequestError {
    let code = match rejection {
        MembershipRejection::Unknown { .. } => Code::NodeUnknown,
        MembershipRejection::Removed { .. } => Code::NodeRemoved,
        MembershipRejection::Unfit { .. } => Code::NodeUnfit,
        MembershipRejection::Behind { .. } => Code::NodeBehind,
        MembershipRejection::QuorumAtRisk { .. } => Code::QuorumAtRisk,
        MembershipRejection::CannotLead { .. } => Code::CannotLead,
        MembershipRejection::UnderWay => Code::ChangeUnderWay,
    };
    RequestError { code, detail: explain(rejection).into() }
}

fn explain(rejection: &MembershipRejection) -> String {
    match rejection {
        MembershipRejection::Unknown { node } => format!("there is no server {node}"),
        MembershipRejection::Removed { node } => format!("server {node} was removed"),
        MembershipRejection::Unfit { reason } => reason.clone(),
        MembershipRejection::Behind { node, entries } => format!(
            "server {node} is {entries} log entries behind, or is unreachable: {LINKS_HINT}"
        ),
        MembershipRejection::QuorumAtRisk { voters, in_reach } => format!(
            "only {in_reach} of {voters} voters would be reachable, which is not a majority: first \
             bring the other servers back, or remove those that are gone"
        ),
        MembershipRejection::CannotLead { node: Some(node) } => {
            format!("server {node} is not a voter, is unreachable, or is behind: {LINKS_HINT}")
        }
        MembershipRejection::CannotLead { node: None } => {
            "there is no other voter to take over".to_owned()
        }
        MembershipRejection::UnderWay => {
            "the request was not processed; try again in a moment".to_owned()
        }
    }
}

/// Parses the node id in the path. Only the canonical form is accepted: 7, but not +7 or 07.
pub(in crate::http) fn node_id_in_path(request: &HttpRequest) -> Result<NodeId, RequestError> {
    let text = request.raw_path_param(&NODE).unwrap_or_default();
    match text.parse::<NodeId>() {
        Ok(id) if id.to_string() == text => check_id(id),
        _ => Err(invalid_id()),
    }
}

/// Rejects 0, which is never the id of a node.
fn check_id(id: u64) -> Result<NodeId, RequestError> {
    if id == 0 { Err(invalid_id()) } else { Ok(id) }
}

fn invalid_id() -> RequestError {
    RequestError::malformed("a node id must be a positive integer")
}
