//! The cluster's nodes: add, promote, remove, choose the leader, and snapshots and backups of `cp`.

use std::borrow::Cow;
use std::convert::Infallible;
use std::time::Instant;

use axum::body::{Body, Bytes};
use axum::http::header::{CONTENT_LENGTH, HeaderName, HeaderValue};
use axum::http::{Method, Response};
use futures_util::stream::{self, StreamExt};
use quorate_api::{
    Certainty, Code, FailureReason, LeaderBody, MemberBody, NewNodeBody, NodeId, RemovedBody, Role, SnapshotBody,
    TransferBody, header, write,
};

use super::ApiContext;
use super::mode_api::by_deadline;
use super::openapi::{
    AddNodeProblems, BackupProblems, PromoteProblems, RemoveNodeProblems, SnapshotProblems, TimeoutParam,
    TransferProblems,
};
use super::permissions::require_admin;
use super::request::{self, HttpRequest};
use super::response::{Rejection, failure, json, node_failure, typed};
use crate::cluster::{Backup, ChangeRefusal, MembershipChange, MembershipOutcome};
use crate::registry::{CommandFailure, CommandOptions};

/// The longest peer address, in bytes: a host name has 253 at most.
const PEER_LEN_MAX: usize = 260;

/// Adds a node as a learner, which gets the log of `cp` and does not vote.
#[utoipa::path(post, path = "/v1/cluster/nodes", tag = "cluster", request_body = NewNodeBody,
    summary = "Adds a node, as a learner: it gets the log of `cp`, and does not vote. Safe to repeat.",
    params(TimeoutParam),
    responses(
        (status = 201, description = "Added.", body = MemberBody),
        (status = 200, description = "It was there already.", body = MemberBody),
        AddNodeProblems,
    ))]
pub async fn add(context: &ApiContext, request: HttpRequest) -> Response<Body> {
    change(context, request, |_, sent| {
        let NewNodeBody { id, peer } = request::parse_json(sent)?;
        Ok(MembershipChange::Add { node: check_id(id)?, peer: check_peer(peer)? })
    })
    .await
}

/// Gives a learner a vote, once it has caught up. Safe to repeat.
#[utoipa::path(post, path = "/v1/cluster/nodes/{id}/promote", tag = "cluster",
    params(
        ("id" = u64, Path, minimum = 1, description = "The node's id."),
        TimeoutParam,
    ),
    responses(
        (status = 200, description = "It votes.", body = MemberBody),
        PromoteProblems,
    ))]
pub async fn promote(context: &ApiContext, request: HttpRequest) -> Response<Body> {
    change(context, request, |path, _| Ok(MembershipChange::Promote { node: path_id(path, 1)? })).await
}

/// Removes a node for good: its id never returns. Safe to repeat.
#[utoipa::path(delete, path = "/v1/cluster/nodes/{id}", tag = "cluster",
    description = "A leader hands over its leadership first. Refused if too few of the remaining voters are reachable.",
    params(
        ("id" = u64, Path, minimum = 1, description = "The node's id."),
        TimeoutParam,
    ),
    responses(
        (status = 200, description = "It is removed.", body = RemovedBody),
        RemoveNodeProblems,
    ))]
pub async fn remove(context: &ApiContext, request: HttpRequest) -> Response<Body> {
    change(context, request, |path, _| Ok(MembershipChange::Remove { node: path_id(path, 0)? })).await
}

/// Makes a voter the leader: the given one, or else the one that is best prepared.
#[utoipa::path(post, path = "/v1/cluster/transfer-leader", tag = "cluster", request_body = Option<TransferBody>,
    params(TimeoutParam),
    responses(
        (status = 200, description = "Who leads now.", body = LeaderBody),
        TransferProblems,
    ))]
pub async fn transfer_leader(context: &ApiContext, request: HttpRequest) -> Response<Body> {
    change(context, request, |_, sent| {
        let TransferBody { to } = if sent.is_empty() { TransferBody::default() } else { request::parse_json(sent)? };
        Ok(MembershipChange::Lead { node: to.map(check_id).transpose()? })
    })
    .await
}

/// Writes this node's `cp` table to disk now, so that its log can be shortened.
#[utoipa::path(post, path = "/v1/cluster/snapshot", tag = "cluster",
    params(TimeoutParam),
    responses(
        (status = 200, description = "It is written.", body = SnapshotBody),
        SnapshotProblems,
    ))]
pub async fn snapshot(context: &ApiContext, request: HttpRequest) -> Response<Body> {
    let deadline = match admin_deadline(&request) {
        Ok(deadline) => deadline,
        Err(rejection) => return rejection.respond(&request.method),
    };
    match by_deadline(deadline, FailureReason::Timeout, context.state.cluster.take_snapshot(deadline)).await {
        Ok(index) => json(200, write::bytes(64, &SnapshotBody { node: context.state.node, index })),
        // The snapshot may still be written, which does no harm.
        Err(reason) => failure(context, &request.uri, &reason, Some(Certainty::Unknown), true),
    }
}

/// Returns the whole `cp` table at one revision, no older than this call, for `quorate restore`.
#[utoipa::path(get, path = "/v1/cluster/backup", tag = "cluster",
    params(TimeoutParam),
    responses(
        (status = 200, description = "The backup file. It can be checked for completeness on its own.", body = [u8], content_type = "application/octet-stream",
            headers(("Quorate-Revision" = String, description = "The table's revision."))),
        BackupProblems,
    ))]
pub async fn backup(context: &ApiContext, request: HttpRequest) -> Response<Body> {
    let deadline = match admin_deadline(&request) {
        Ok(deadline) => deadline,
        Err(rejection) => return rejection.respond(&request.method),
    };
    match by_deadline(deadline, FailureReason::Timeout, context.state.cluster.backup(deadline)).await {
        Ok(Backup { revision, len, mut pieces }) => {
            let pieces = stream::poll_fn(move |cx| pieces.poll_recv(cx)).map(Ok::<_, Infallible>);
            let mut response = typed(200, "application/octet-stream", Body::from_stream(pieces));
            let headers = response.headers_mut();
            headers.insert(CONTENT_LENGTH, HeaderValue::from(len));
            headers.insert(HeaderName::from_static(header::REVISION), HeaderValue::from(revision));
            response
        }
        Err(reason) => node_failure(&reason),
    }
}

/// Changes the cluster's membership as `read` makes of the path and the body.
async fn change(
    context: &ApiContext,
    mut request: HttpRequest,
    read: impl FnOnce(&str, &[u8]) -> Result<MembershipChange, Rejection>,
) -> Response<Body> {
    let reading = async {
        let deadline = admin_deadline(&request)?;
        let sent = match request.method {
            Method::DELETE => Bytes::new(),
            _ => request::read_body(&mut request.body, &request.permit, deadline).await?,
        };
        Ok::<_, Rejection>((read(request.uri.path(), &sent)?, deadline))
    };
    let (change, deadline) = match reading.await {
        Ok(read) => read,
        Err(rejection) => return rejection.respond(&request.method),
    };
    let options = CommandOptions::new(deadline);
    let late = CommandFailure::Unknown(FailureReason::Timeout);
    let (reason, certainty) = match by_deadline(deadline, late, context.state.cluster.change(change, &options)).await {
        Ok(Ok(outcome)) => return answer(outcome),
        Ok(Err(refusal)) => return refused(&refusal).respond(&request.method),
        Err(CommandFailure::NotApplied(reason)) => (reason, Certainty::NotApplied),
        Err(CommandFailure::Unknown(reason)) => (reason, Certainty::Unknown),
    };
    failure(context, &request.uri, &reason, Some(certainty), true)
}

fn answer(outcome: MembershipOutcome) -> Response<Body> {
    match outcome {
        MembershipOutcome::Member { node, peer, role, now } => {
            let (status, role) = match role {
                Role::Leader => (200, "leader"),
                Role::Voter => (200, "voter"),
                Role::Learner => (if now { 201 } else { 200 }, "learner"),
            };
            json(status, write::bytes(64, &MemberBody { id: node, peer, role: role.to_owned() }))
        }
        MembershipOutcome::Removed { node, now } => {
            let removed = if now { "now" } else { "before" }.to_owned();
            json(200, write::bytes(64, &RemovedBody { id: node, removed }))
        }
        MembershipOutcome::Leads { node } => json(200, write::bytes(64, &LeaderBody { leader: node })),
    }
}

fn refused(refusal: &ChangeRefusal) -> Rejection {
    let (code, detail): (_, Cow<'static, str>) = match refusal {
        ChangeRefusal::Unknown { node } => (Code::NodeUnknown, format!("there is no node {node}").into()),
        ChangeRefusal::Removed { node } => {
            (Code::NodeRemoved, format!("node {node} was removed: add a node under an id that was never used").into())
        }
        ChangeRefusal::Exists { node, peer } => (Code::NodeExists, format!("node {node} is at {peer}").into()),
        ChangeRefusal::Unreachable { node, peer, why } => {
            let detail = format!("node {node} does not answer at {peer} ({why}): start it, or check the address");
            (Code::NodeUnreachable, detail.into())
        }
        ChangeRefusal::Behind { node, entries } => {
            (Code::NodeBehind, format!("node {node} lacks {entries} entries of the log, or is out of reach").into())
        }
        ChangeRefusal::QuorumAtRisk { voters, in_reach } => {
            let detail = format!(
                "of {voters} voters only {in_reach} would be in reach, which is no majority: bring nodes back, or remove those that \
                 are gone, first"
            );
            (Code::QuorumAtRisk, detail.into())
        }
        ChangeRefusal::CannotLead { node: Some(node) } => {
            (Code::CannotLead, format!("node {node} is no voter, out of reach, or behind").into())
        }
        ChangeRefusal::CannotLead { node: None } => (Code::CannotLead, "there is no other voter to take over".into()),
        ChangeRefusal::UnderWay => (Code::ChangeUnderWay, "nothing was begun; try again in a moment".into()),
    };
    Rejection { code, detail }
}

/// Returns the deadline of a call that only admins may make.
fn admin_deadline(request: &HttpRequest) -> Result<Instant, Rejection> {
    let deadline = request.deadline()?;
    require_admin(&request.caller)?;
    Ok(deadline)
}

/// Parses a node's id in the path. Only the usual form will do, such as 7 and not +7 or 07.
fn path_id(path: &str, from_end: usize) -> Result<NodeId, Rejection> {
    let text = path.rsplit('/').nth(from_end).unwrap_or_default();
    let id = text.parse().ok().filter(|id: &NodeId| id.to_string() == text);
    check_id(id.unwrap_or_default())
}

fn check_id(id: u64) -> Result<NodeId, Rejection> {
    if id == 0 { Err(Rejection::malformed("a node's id is a whole number from 1 on")) } else { Ok(id) }
}

fn check_peer(text: String) -> Result<String, Rejection> {
    let port = text.rsplit_once(':').filter(|(host, _)| !host.is_empty()).map(|(_, port)| port.parse::<u16>());
    let fits = matches!(port, Some(Ok(1..))) && text.len() <= PEER_LEN_MAX;
    let plain = text.bytes().all(|b| b.is_ascii_graphic() && !matches!(b, b',' | b'=' | b'/' | b'@'));
    if fits && plain { Ok(text) } else { Err(Rejection::malformed("peer is HOST:PORT")) }
}
