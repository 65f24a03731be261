//! Groups: join, leave, members, list, and the members as targets for Prometheus.

use axum::body::Body;
use axum::http::Response;
use quorate_api::{
    Action, Answer, EndedBody, FailureReason, Group, GroupsBody, JoinBody, MemberEntry, MembersBody, NodeId,
    PAGE_LIMIT_MAX, Page, PrometheusTargetGroup, PrometheusTargets, Query, Reply,
};

use super::admission::{Permit, Resource};
use super::auth::Principal;
use super::mode_api::{CallInput, ModeApi, by_deadline};
use super::openapi::{
    AcksParam, EndProblems, EntryProblems, ForwardParam, GroupPath, IncludeParam, JoinProblems, LevelParams,
    ListProblems, MemberPath, PageParams, PrefixParam, RevisionParam, TimeoutParam,
};
use super::request::{self, HttpRequest};
use super::response::{AnswerFormat, Rejection, json};
use crate::registry::{QueryFailure, QueryOptions};

const JOIN_PARAMS: [&str; 3] = ["timeout_ms", "forward", "w"];
const LEAVE_PARAMS: [&str; 4] = ["token", "timeout_ms", "forward", "w"];
const MEMBERSHIP_PARAMS: [&str; 7] = ["token", "timeout_ms", "consistency", "r", "min_revision", "include", "forward"];
const MEMBERS_PARAMS: [&str; 9] =
    ["limit", "after", "node", "timeout_ms", "consistency", "r", "min_revision", "include", "forward"];
const LIST_PARAMS: [&str; 8] =
    ["prefix", "limit", "after", "timeout_ms", "consistency", "r", "min_revision", "forward"];
const HTTP_SD_PARAMS: [&str; 6] = ["timeout_ms", "consistency", "r", "min_revision", "include", "forward"];

/// Joins a group. Joining again changes only the meta and the lease, and keeps the token.
#[utoipa::path(put, path = "/groups/{group}/members/{member}", tag = "groups", request_body = Option<JoinBody<'_>>,
    params(MemberPath, TimeoutParam, ForwardParam, AcksParam),
    responses(
        (status = 201, description = "A new membership.", body = MemberEntry, headers(("ETag" = String, description = "The revision of the entry, in double quotes."))),
        (status = 200, description = "It had joined already.", body = MemberEntry, headers(("ETag" = String, description = "The revision of the entry, in double quotes."))),
        JoinProblems,
    ))]
pub async fn join(api: &ModeApi, request: HttpRequest) -> Response<Body> {
    api.command(request, &JOIN_PARAMS, membership_to_join).await
}

fn membership_to_join(input: &mut CallInput) -> Result<Action, Rejection> {
    input.request.refuse_conditions()?;
    let (group, member) = (input.request.segment(2)?, input.request.segment(0)?);
    let sent: JoinBody = if input.body.is_empty() { JoinBody::default() } else { request::parse_json(&input.body)? };
    let (meta, lease) = (request::parse_meta(sent.meta)?, request::parse_lease(sent.lease)?);
    Ok(Action::Join { group, member, meta, lease })
}

/// Ends a membership.
#[utoipa::path(delete, path = "/groups/{group}/members/{member}", tag = "groups",
    description = "With a token, ends only that membership. Without a token, ends the current one.",
    params(
        MemberPath,
        ("token" = Option<String>, Query, description = "The membership that is to end."),
        TimeoutParam, ForwardParam, AcksParam,
    ),
    responses(
        (status = 200, description = "Ended, now or before.", body = EndedBody),
        EndProblems,
    ))]
pub async fn leave(api: &ModeApi, request: HttpRequest) -> Response<Body> {
    api.command(request, &LEAVE_PARAMS, |input| {
        input.request.refuse_conditions()?;
        let (group, member) = (input.request.segment(2)?, input.request.segment(0)?);
        Ok(Action::Leave { group, member, token: input.token()? })
    })
    .await
}

/// Returns one membership.
#[utoipa::path(get, path = "/groups/{group}/members/{member}", tag = "groups",
    params(
        MemberPath,
        ("token" = Option<String>, Query, description = "412 unless this is the current membership."),
        TimeoutParam, LevelParams, RevisionParam, IncludeParam, ForwardParam,
    ),
    responses(
        (status = 200, description = "The membership.", body = MemberEntry, headers(("ETag" = String, description = "The revision of the entry, in double quotes."))),
        EntryProblems,
    ))]
pub async fn membership(api: &ModeApi, request: HttpRequest) -> Response<Body> {
    api.query(request, &MEMBERSHIP_PARAMS, |input| {
        let (group, member) = (input.request.segment(2)?, input.request.segment(0)?);
        Ok((Query::Membership { group, member, token: input.token()? }, AnswerFormat::Plain))
    })
    .await
}

/// Lists a group's members.
#[utoipa::path(get, path = "/groups/{group}/members", tag = "groups",
    summary = "Lists a group's members in byte order, a page at a time. A group that nobody joined is empty, not missing.",
    params(
        GroupPath, PageParams,
        ("node" = Option<String>, Query, description = "Only those who joined at this node: an id, or self. Pages may then be short, or empty, before the last one."),
        TimeoutParam, LevelParams, RevisionParam, IncludeParam, ForwardParam,
    ),
    responses(
        (status = 200, description = "One page.", body = MembersBody),
        ListProblems,
    ))]
pub async fn members(api: &ModeApi, request: HttpRequest) -> Response<Body> {
    api.query(request, &MEMBERS_PARAMS, |input| {
        let group: Group = input.request.segment(1)?;
        let this_node = input.api.context.state.node;
        let node = input.params.parsed("node", |text| parse_node(text, this_node))?;
        Ok((Query::Members { group: group.clone(), page: input.page()?, node }, AnswerFormat::Members(group)))
    })
    .await
}

fn parse_node(text: &str, this_node: NodeId) -> Result<NodeId, &'static str> {
    match text {
        "self" => Ok(this_node),
        _ => text.parse().map_err(|_| "it is a node's id, or self"),
    }
}

/// Lists groups that have members, in byte order, a page at a time.
#[utoipa::path(get, path = "/groups", tag = "groups",
    params(PrefixParam, PageParams, TimeoutParam, LevelParams, RevisionParam, ForwardParam),
    responses(
        (status = 200, description = "One page.", body = GroupsBody),
        ListProblems,
    ))]
pub async fn list(api: &ModeApi, request: HttpRequest) -> Response<Body> {
    api.query(request, &LIST_PARAMS, |input| Ok((Query::Groups { page: input.page()? }, AnswerFormat::Plain))).await
}

/// Lists all members of a group for Prometheus' `http_sd_configs`.
#[utoipa::path(get, path = "/groups/{group}/http_sd", tag = "groups",
    description = "Members that are not HOST:PORT are left out. Prometheus keeps its last targets after an error.",
    params(GroupPath, TimeoutParam, LevelParams, RevisionParam, IncludeParam, ForwardParam),
    responses(
        (status = 200, description = "The members, those with the same meta together.", body = Vec<PrometheusTargetGroup>),
        ListProblems,
    ))]
pub async fn http_sd(api: &ModeApi, request: HttpRequest) -> Response<Body> {
    let read = api.read_query(&request, &HTTP_SD_PARAMS, |input| {
        let group = input.request.segment::<Group>(1)?;
        Ok((members_after(&group, None), group))
    });
    let (first, group, options) = match read {
        Ok(read) => read,
        Err(rejection) => return api.rejected(&request.method, &rejection),
    };
    let targets = all_targets(api, first, group, &options, &request.caller);
    let result = by_deadline(options.deadline, QueryFailure(FailureReason::Timeout), targets).await;
    api.found(&request.uri, result, |targets, _| json(200, targets.json()))
}

fn members_after(group: &Group, after: Option<String>) -> Query {
    let page = Page { after, limit: PAGE_LIMIT_MAX, ..Page::default() };
    Query::Members { group: group.clone(), page, node: None }
}

/// Reads all pages of a group's members, or fails: Prometheus would drop the targets of a missing
/// one.
async fn all_targets(
    api: &ModeApi,
    first: Query,
    group: Group,
    options: &QueryOptions,
    caller: &Principal,
) -> Result<Reply<PrometheusTargets>, QueryFailure> {
    let permit = Permit::new(&api.context.limits, caller);
    let mut targets = PrometheusTargets::new(group.clone());
    let Reply { mut value, revision, provenance } = api.ask(first, options, caller).await?;
    loop {
        let Answer::Entries { entries, next } = value else {
            return Err(QueryFailure(FailureReason::Internal(format!(
                "an answer that does not fit the question: {value:?}"
            ))));
        };
        let added = entries.iter().map(|entry| targets.add(entry.holder_text(), &entry.meta)).sum();
        if !permit.take(Resource::AnswerBytes, added) {
            return Err(QueryFailure(FailureReason::Overloaded));
        }
        let Some(next) = next else { return Ok(Reply { value: targets, revision, provenance }) };
        value = api.ask(members_after(&group, Some(next)), options, caller).await?.value;
    }
}
