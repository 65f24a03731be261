//! Routes for groups. A group is a named set of members, such as the instances of a service. Unlike
//! a name, it has no single owner, and it need not be created: a group without members is empty.
//!
//! Most handlers only translate their request into a command or a query. The exception is
//! `http_sd`, which lists a group for Prometheus' service discovery. Prometheus stops scraping any
//! target that a list omits, but keeps its old list after an error. That route therefore reads all
//! pages, and prefers an error to a list that may be incomplete. In `ap`, that is the case while
//! the node is *unsure*: it has lost or only just regained contact with its peers, and may be
//! missing live members.

use axum::http::Method;
use quorate_api::{
    Action, Code, EndedBody, FailureReason, Group, GroupsBody, JoinBody, MembersBody, Mode, NodeId,
    PAGE_LIMIT_MAX, Page, PrometheusTargetGroup, PrometheusTargets, Provenance, Query, QueryResult,
    Reply, Revision,
};
use utoipa::openapi::schema::Array;

use crate::http::lists::{ListFormat, META, ROWS, WHOLE};
use crate::http::openapi::MEMBERSHIP;
use crate::http::params::{
    AFTER, ENTRY_OPTIONS, GROUP, HIDDEN, JOINS_HIDDEN, KEEP_META, Kind, LIMIT, LIST_OPTIONS,
    MEMBER, PREFIX, Param, TOKEN, WRITE_OPTIONS,
};
use crate::http::request::{HttpRequest, parse_optional_json};
use crate::http::request_error::RequestError;
use crate::http::response::json;
use crate::http::route::{
    ENTRY_REJECTIONS, HandlerResult, JSON, REGISTRY_FAILURES, Route, describe_response, schema_ref,
};
use crate::limits::{Permit, Resource};
use crate::registry::{QueryFailure, QueryOptions};
use crate::service::{Forbidden, WriteRules};

const NODE: Param = Param::query(
    "node",
    Kind::Text,
    "Only members that joined through this server: a node id, or self. Any page may then be short \
     or empty, even if more pages follow.",
);

const ALLOW_UNSURE: Param = Param::query(
    "allow_unsure",
    Kind::Flag,
    "`ap`: return the list even if this server is unsure and may be missing live members.",
);

const UNSURE_DETAIL: &str = "this server reaches at most half of the voters, or was partitioned, \
    paused or started in the last 10 s; keep your current list and retry later or on another \
    server, or pass allow_unsure=true to get a possibly incomplete list";

pub fn routes() -> Vec<Route> {
    vec![
        list_route(),
        members_route(),
        membership_route(),
        join_route(),
        leave_route(),
        http_sd_route(),
    ]
}

fn list_route() -> Route {
    Route::get("/groups", list)
        .named("groups", "list_groups", "Lists groups that have members, in byte order.")
        .params(&[PREFIX, LIMIT, AFTER])
        .params(LIST_OPTIONS)
        .params(&[HIDDEN, WHOLE])
        .json_response::<GroupsBody>(200, "One page, or the whole list.")
        .problems(&[REGISTRY_FAILURES])
}

async fn list(request: HttpRequest) -> HandlerResult {
    let (options, mut params) = request.read_query()?;
    request.list(Query::Groups { page: params.page()? }, options, ListFormat::default()).await
}

fn members_route() -> Route {
    Route::get("/groups/{group}/members", members)
        .named("groups", "list_members", "Lists a group's members in byte order.")
        .description("A group that nobody joined is empty, not missing.")
        .params(&[GROUP, LIMIT, AFTER, NODE, META])
        .params(ENTRY_OPTIONS)
        .params(&[HIDDEN, WHOLE, ROWS])
        .json_response::<MembersBody>(200, "One page, or the whole list.")
        .problems(&[REGISTRY_FAILURES])
}

async fn members(request: HttpRequest) -> HandlerResult {
    let (options, mut params) = request.read_query()?;
    let group = request.path_param(&GROUP)?;
    let node = params.parsed(&NODE, |text| parse_node(text, request.context().state.node))?;
    let format = request.read_list_format(&mut params)?;
    request.list(Query::Members { group, page: params.page()?, node }, options, format).await
}

/// Parses the value of `node=`, where `self` stands for the server that gets the request.
fn parse_node(text: &str, this_node: NodeId) -> Result<NodeId, &'static str> {
    match text {
        "self" => Ok(this_node),
        _ => text.parse().map_err(|_| "expected a node id, or self"),
    }
}

fn membership_route() -> Route {
    Route::get("/groups/{group}/members/{member}", membership)
        .named("groups", "membership", "Returns one membership.")
        .params(&[
            GROUP,
            MEMBER,
            TOKEN.with_description("Fail with 412 unless this fencing token is current."),
        ])
        .params(ENTRY_OPTIONS)
        .params(&[HIDDEN, ROWS])
        .entry_response(200, MEMBERSHIP, "The membership.")
        .problems(&[REGISTRY_FAILURES, ENTRY_REJECTIONS])
}

async fn membership(request: HttpRequest) -> HandlerResult {
    let (options, mut params) = request.read_query()?;
    let group = request.path_param(&GROUP)?;
    let member = request.path_param(&MEMBER)?;
    request.query(Query::Membership { group, member, token: params.token()? }, &options).await
}

fn join_route() -> Route {
    Route::put("/groups/{group}/members/{member}", join)
        .named("groups", "join", "Joins a group.")
        .description(
            "Joining again updates the metadata and the lease, and keeps the fencing token. A join \
             without a lease is rejected if the member has one.",
        )
        .params(&[GROUP, MEMBER, KEEP_META, JOINS_HIDDEN])
        .params(WRITE_OPTIONS)
        .with_epoch()
        .params(&[ROWS])
        .optional_body::<JoinBody>()
        .entry_response(201, MEMBERSHIP, "A new membership.")
        .entry_response(200, MEMBERSHIP, "The member had already joined.")
        .command_problems(&[
            REGISTRY_FAILURES,
            &[Code::MemberLeased, Code::GuardFailed, Code::LeaseFull, Code::Full],
        ])
}

async fn join(request: HttpRequest) -> HandlerResult {
    let (options, mut params, body) = request.read_command().await?;
    let group = request.path_param(&GROUP)?;
    let member = request.path_param(&MEMBER)?;

    let join = parse_optional_json::<JoinBody>(&body)?;
    let ttl_ms = join.ttl_ms;
    let guards = request.read_name_guards(join.guards.as_deref())?;
    let rules = WriteRules { epoch: None, guards, action: params.action_options()? };
    request.put_entry(join.action(group, member)?, ttl_ms, rules, options).await
}

fn leave_route() -> Route {
    Route::delete("/groups/{group}/members/{member}", leave)
        .named("groups", "leave", "Leaves a group.")
        .description(
            "With a fencing token, deletes only the membership that has this token. Otherwise \
             deletes the current membership.",
        )
        .params(&[
            GROUP,
            MEMBER,
            TOKEN.with_description("The fencing token of the membership to delete."),
        ])
        .params(WRITE_OPTIONS)
        .with_epoch()
        .json_response::<EndedBody>(200, "Deleted, by this request or earlier.")
        .command_problems(&[REGISTRY_FAILURES, ENTRY_REJECTIONS])
}

async fn leave(request: HttpRequest) -> HandlerResult {
    let (options, mut params, _) = request.read_command().await?;
    let group = request.path_param(&GROUP)?;
    let member = request.path_param(&MEMBER)?;
    request.execute(Action::Leave { group, member, token: params.token()? }, options).await
}

fn http_sd_route() -> Route {
    let targets = Array::new(schema_ref::<PrometheusTargetGroup>());

    Route::get("/groups/{group}/http_sd", http_sd)
        .named(
            "groups",
            "http_sd",
            "Lists all members of a group for Prometheus' `http_sd_configs`.",
        )
        .description(
            "Members that are not HOST:PORT are omitted. In `ap`, an unsure server responds with \
             503 `unsure` instead of a possibly incomplete list, so that Prometheus keeps its \
             previous targets.",
        )
        .params(&[GROUP])
        .params(ENTRY_OPTIONS)
        .params(&[HIDDEN.with_description("`cp`: with false, omit the hidden members.")])
        .params(&[ALLOW_UNSURE])
        .schema::<PrometheusTargetGroup>()
        .response(200, describe_response("The members, grouped by metadata.", JSON, targets))
        .problems(&[REGISTRY_FAILURES, &[Code::Unsure]])
}

async fn http_sd(request: HttpRequest) -> HandlerResult {
    let (mut options, mut params) = request.read_query()?;
    // A failing instance has to stay a target, or no alert on `up == 0` fires.
    options.include_hidden |= request.mode == Mode::Cp && request.header_flag(&HIDDEN)?.is_none();
    let allow_unsure = params.flag(&ALLOW_UNSURE)?;
    if allow_unsure && request.mode == Mode::Cp {
        return Err(RequestError::malformed(
            "allow_unsure= is only valid in ap: cp is never unsure",
        ));
    }
    let group = request.path_param::<Group>(&GROUP)?;

    // On a busy server, a long list has to queue as bulk work. `run_list_query` may read the
    // beginning of `members` to see whether this list is short enough to skip that queue.
    let members = Query::Members { group: group.clone(), page: Page::default(), node: None };
    let options = options.at_one_version();
    let read_targets = read_all_targets(&request, group, &options);

    // The first two errors reject the request: the queue is congested, or the client may not read
    // the group. A failure of the registry stays in `result`, and gets its response below.
    let permitted = request.run_list_query(&members, options.deadline, read_targets).await?;
    let result: TargetsResult = permitted?;

    // The `unsure` error is built in place of the list, and not returned early, so that it gets
    // the same headers about the revision and the reachable peers.
    let is_unsure = result.as_ref().is_ok_and(|reply| reply.provenance.is_sure == Some(false));
    Ok(request.query_response_with(result, |targets, _| {
        if is_unsure && !allow_unsure {
            let error = RequestError { code: Code::Unsure, detail: UNSURE_DETAIL.into() };
            return error.respond(&Method::GET);
        }
        json(200, targets.json())
    }))
}

/// The registry's reply with all targets of a group, or its failure.
type TargetsResult = Result<Reply<PrometheusTargets>, QueryFailure>;

/// Reads all pages of a group's members, and fails if any page fails. In `ap`, the list has the
/// revision of the first page, and is sure only if every page is.
async fn read_all_targets(
    request: &HttpRequest,
    group: Group,
    options: &QueryOptions,
) -> Result<TargetsResult, Forbidden> {
    let permit = Permit::new(&request.context().limits, request.caller().usage());
    let mut targets = PrometheusTargets::new(group.clone());
    let mut after = None;

    // The first page's revision, and the combined provenance of the pages that have been read.
    let mut earlier_pages: Option<(Revision, Provenance)> = None;

    loop {
        let page = Page { after, limit: PAGE_LIMIT_MAX, ..Page::default() };
        let query = Query::Members { group: group.clone(), page, node: None };
        let result =
            request.service().query(request.caller(), request.mode, query, options).await?;
        let reply = match result {
            Ok(reply) => reply,
            Err(failure) => return Ok(Err(failure)),
        };
        let QueryResult::Entries { entries, next } = reply.value else {
            let message = format!("unexpected result for this query: {:?}", reply.value);
            return Ok(Err(QueryFailure(FailureReason::Internal(message))));
        };

        // The list has no limit on its length, so its memory is charged as it grows.
        let mut added_bytes = 0;
        for entry in &entries {
            added_bytes += targets.add(entry.holder_text(), &entry.meta, entry.hidden);
        }
        if !permit.take(Resource::ResponseBytes, added_bytes) {
            return Ok(Err(QueryFailure(FailureReason::Overloaded)));
        }

        let (revision, provenance) = match earlier_pages {
            None => (reply.revision, reply.provenance),
            Some((first_revision, so_far)) => {
                (first_revision, so_far.followed_by(reply.provenance))
            }
        };
        if next.is_none() {
            return Ok(Ok(Reply { value: targets, revision, provenance }));
        }
        earlier_pages = Some((revision, provenance));
        after = next;

        // A local read never waits, so without this yield a large group would hold the CPU for all
        // its pages.
        tokio::task::yield_now().await;
    }
}
