//! Groups: join, leave, members, list, and the members as targets for Prometheus.

use axum::body::Body;
use axum::http::Method;
use quorate_api::{
    Action, Answer, Code, EndedBody, FailureReason, Group, GroupsBody, JoinBody, MembersBody, Mode,
    NodeId, PAGE_LIMIT_MAX, Page, PrometheusTargetGroup, PrometheusTargets, Query, Reply,
};
use utoipa::openapi::schema::Array;

use super::admission::{Permit, Resource};
use super::openapi::MEMBERSHIP;
use super::params::{
    AFTER, ENTRY_OPTIONS, GROUP, Kind, LIMIT, LIST_OPTIONS, MEMBER, PREFIX, Param, TOKEN,
    WRITE_OPTIONS,
};
use super::rejection::Rejection;
use super::request::{HttpRequest, parse_optional_json};
use super::response::json;
use super::route::{
    ENTRY_REFUSALS, FAILURES, HandlerResult, JSON, LEASE_REFUSALS, Route, reference, response,
};
use crate::registry::{QueryFailure, QueryOptions};
use crate::service::Forbidden;

const NODE: Param = Param::query(
    "node",
    Kind::Text,
    "Only those who joined at this node: an id, or self. Pages may then be short, or empty, before \
     the last one.",
);
const ALLOW_UNSURE: Param = Param::query(
    "allow_unsure",
    Kind::Flag,
    "`ap`: answer even if this node is unsure, and may lack live members.",
);
const UNSURE_DETAIL: &str = "it reaches at most half of the servers, or was cut off, paused or \
    started in the last 10 s; keep your list, and ask again or at another node, or pass \
    allow_unsure=true to get what this node has";

pub fn routes() -> Vec<Route> {
    let targets = Array::new(reference::<PrometheusTargetGroup>());
    vec![
        Route::new(Method::GET, "/groups", |request, _| Box::pin(list(request)))
            .named(
                "groups",
                "list_groups",
                "Lists groups that have members, in byte order, a page at a time.",
            )
            .params(&[PREFIX, LIMIT, AFTER])
            .params(LIST_OPTIONS)
            .answer::<GroupsBody>(200, "One page.")
            .problems(&[FAILURES]),
        Route::new(Method::GET, "/groups/{group}/members", |request, _| Box::pin(members(request)))
            .named(
                "groups",
                "list_members",
                "Lists a group's members in byte order, a page at a time.",
            )
            .description("A group that nobody joined is empty, not missing.")
            .params(&[GROUP, LIMIT, AFTER, NODE])
            .params(ENTRY_OPTIONS)
            .answer::<MembersBody>(200, "One page.")
            .problems(&[FAILURES]),
        Route::new(Method::GET, "/groups/{group}/members/{member}", |request, _| {
            Box::pin(membership(request))
        })
        .named("groups", "membership", "Returns one membership.")
        .params(&[GROUP, MEMBER, TOKEN.described("412 unless this is the current membership.")])
        .params(ENTRY_OPTIONS)
        .entry(200, MEMBERSHIP, "The membership.")
        .problems(&[FAILURES, ENTRY_REFUSALS]),
        Route::new(Method::PUT, "/groups/{group}/members/{member}", |request, body| {
            Box::pin(join(request, body))
        })
        .named("groups", "join", "Joins a group.")
        .description("Joining again changes only the meta and the lease, and keeps the token.")
        .params(&[GROUP, MEMBER])
        .params(WRITE_OPTIONS)
        .optional_body::<JoinBody>()
        .entry(201, MEMBERSHIP, "A new membership.")
        .entry(200, MEMBERSHIP, "It had joined already.")
        .command_problems(&[FAILURES, LEASE_REFUSALS, &[Code::Full]]),
        Route::new(Method::DELETE, "/groups/{group}/members/{member}", |request, body| {
            Box::pin(leave(request, body))
        })
        .named("groups", "leave", "Ends a membership.")
        .description(
            "With a token, ends only that membership. Without a token, ends the current one.",
        )
        .params(&[GROUP, MEMBER, TOKEN.described("The membership that is to end.")])
        .params(WRITE_OPTIONS)
        .answer::<EndedBody>(200, "Ended, now or before.")
        .command_problems(&[FAILURES, ENTRY_REFUSALS]),
        Route::new(Method::GET, "/groups/{group}/http_sd", |request, _| Box::pin(http_sd(request)))
            .named(
                "groups",
                "http_sd",
                "Lists all members of a group for Prometheus' `http_sd_configs`.",
            )
            .description(
                "Members that are not HOST:PORT are left out. Prometheus keeps its last targets \
                 after an error. So in `ap` a node that is unsure answers 503 `unsure`, and not \
                 with a list that may lack live members.",
            )
            .params(&[GROUP])
            .params(ENTRY_OPTIONS)
            .params(&[ALLOW_UNSURE])
            .schema::<PrometheusTargetGroup>()
            .response(
                200,
                response("The members, those with the same meta together.", JSON, targets),
            )
            .problems(&[FAILURES, &[Code::Unsure]]),
    ]
}

async fn list(request: &HttpRequest<'_>) -> HandlerResult {
    let (options, mut params) = request.read_query()?;
    request.query(Query::Groups { page: params.page()? }, &options).await
}

async fn members(request: &HttpRequest<'_>) -> HandlerResult {
    let (options, mut params) = request.read_query()?;
    let group = request.segment(&GROUP)?;
    let node = params.parsed(&NODE, |text| parse_node(text, request.context.state.node))?;
    request.query(Query::Members { group, page: params.page()?, node }, &options).await
}

fn parse_node(text: &str, this_node: NodeId) -> Result<NodeId, &'static str> {
    match text {
        "self" => Ok(this_node),
        _ => text.parse().map_err(|_| "it is a node's id, or self"),
    }
}

async fn membership(request: &HttpRequest<'_>) -> HandlerResult {
    let (options, mut params) = request.read_query()?;
    let group = request.segment(&GROUP)?;
    let member = request.segment(&MEMBER)?;
    request.query(Query::Membership { group, member, token: params.token()? }, &options).await
}

async fn join(request: &HttpRequest<'_>, body: &mut Body) -> HandlerResult {
    let (options, _, sent) = request.read_command(body).await?;
    let group = request.segment(&GROUP)?;
    let member = request.segment(&MEMBER)?;
    let join = parse_optional_json::<JoinBody>(&sent)?;
    let ttl_ms = join.ttl_ms;
    request.put_entry(join.action(group, member)?, ttl_ms, options).await
}

async fn leave(request: &HttpRequest<'_>, body: &mut Body) -> HandlerResult {
    let (options, mut params, _) = request.read_command(body).await?;
    let group = request.segment(&GROUP)?;
    let member = request.segment(&MEMBER)?;
    request.execute(Action::Leave { group, member, token: params.token()? }, options).await
}

async fn http_sd(request: &HttpRequest<'_>) -> HandlerResult {
    let (options, mut params) = request.read_query()?;
    let allow_unsure = params.flag(&ALLOW_UNSURE)?;
    if allow_unsure && request.mode == Mode::Cp {
        return Err(Rejection::malformed("allow_unsure= belongs to ap: cp is never unsure"));
    }
    let result = all_targets(request, request.segment(&GROUP)?, &options).await?;
    let is_unsure = result.as_ref().is_ok_and(|reply| reply.provenance.is_sure == Some(false));
    Ok(request.found(result, |targets, _| match is_unsure && !allow_unsure {
        true => {
            Rejection { code: Code::Unsure, detail: UNSURE_DETAIL.into() }.respond(&Method::GET)
        }
        false => json(200, targets.json()),
    }))
}

/// Reads all pages of a group's members, or fails: Prometheus would drop the targets of a missing
/// one. The revision is that of the first page, and the list is sure only if every page is.
async fn all_targets(
    request: &HttpRequest<'_>,
    group: Group,
    options: &QueryOptions,
) -> Result<Result<Reply<PrometheusTargets>, QueryFailure>, Forbidden> {
    let permit = Permit::new(&request.context.limits, request.caller);
    let mut targets = PrometheusTargets::new(group.clone());
    let mut first = None;
    let mut after = None;
    loop {
        let page = Page { after, limit: PAGE_LIMIT_MAX, ..Page::default() };
        let query = Query::Members { group: group.clone(), page, node: None };
        let Reply { value, revision, provenance } =
            match request.service().query(request.caller, request.mode, query, options).await? {
                Ok(reply) => reply,
                Err(failure) => return Ok(Err(failure)),
            };
        let Answer::Entries { entries, next } = value else {
            let what = format!("an answer that does not fit the question: {value:?}");
            return Ok(Err(QueryFailure(FailureReason::Internal(what))));
        };
        let added = entries.iter().map(|entry| targets.add(entry.holder_text(), &entry.meta)).sum();
        if !permit.take(Resource::AnswerBytes, added) {
            return Ok(Err(QueryFailure(FailureReason::Overloaded)));
        }
        let (revision, earlier) = first.unwrap_or((revision, provenance));
        let provenance = earlier.followed_by(provenance);
        if next.is_none() {
            return Ok(Ok(Reply { value: targets, revision, provenance }));
        }
        first = Some((revision, provenance));
        after = next;
    }
}
