//! Routes for names. A name, such as `billing`, has one owner at a time, so it can serve as a lock
//! or as the address of a service.
//!
//! A registration has a *fencing token*: a value with which a resource can reject a former owner.
//! The name gets a new token when its owner or its lease changes, and on every takeover.
//!
//! A plain `PUT /names/billing` succeeds if the name is free, or already has the same owner and
//! lease. A request may replace that rule with one of these conditions:
//!
//! | condition | the registration succeeds |
//! |---|---|
//! | `?takeover=true` | whether or not somebody holds the name |
//! | `?token=7` | if 7 is the current fencing token |
//! | `If-Match: "12"` | if the entry is still at revision 12 |
//! | `If-Match: *` | if the name is registered |
//! | `If-None-Match: *` | if the name is free |
//!
//! `GET /changed` lets a client with a cache ask whether names have changed, without reading them.

use quorate_api::{
    Action, ChangedBody, Code, Condition, ConditionFields, EndedBody, IfMatch, InvalidCondition,
    META_LEN_MAX, NameSelection, NamesBody, Query, RegisterBody,
};

use super::waiting::WAIT;
use crate::http::lists::{META, ROWS, WHOLE};
use crate::http::openapi::NAME_ENTRY;
use crate::http::params::{
    self, AFTER, EDIT, ENTRY_OPTIONS, KEEP_META, Kind, LARGE_META, LIMIT, LIST_OPTIONS, NAME,
    PREFIX, Param, Params, RESERVE, TOKEN, WRITE_OPTIONS,
};
use crate::http::request::{HttpRequest, parse_json};
use crate::http::request_error::RequestError;
use crate::http::response::ok_json;
use crate::http::route::{ENTRY_REJECTIONS, HandlerResult, REGISTRY_FAILURES, Route};
use crate::service::WriteRules;

const TAKEOVER: Param =
    Param::query("takeover", Kind::Flag, "Take the name over from its current owner.");

const IF_TOKEN: Param = TOKEN.with_description(
    "Only if this is still the current fencing token. With a different owner or lease, the name is \
     handed over.",
);

const IF_MATCH: Param = Param::header(
    "if-match",
    "\"REVISION\": only if the entry is unchanged; *: only if there is one.",
);

const IF_NONE_MATCH: Param = Param::header("if-none-match", "*: only if there is no entry.");

const ONE_NAME: Param =
    Param::query("name", Kind::Text, "Only this name. Cannot be combined with prefix.");

const SINCE: Param = Param::query("since", Kind::Text, "The `position` of an earlier check.");

const LISTS: Param = Param::query("list", Kind::Flag, "Also return the names that have changed.");

/// The rejections of a registration whose condition does not hold.
pub const CONDITION_REJECTIONS: &[Code] =
    &[Code::NameTaken, Code::TokenStale, Code::RevisionStale, Code::NameExists, Code::GuardFailed];

pub fn routes() -> Vec<Route> {
    vec![list_route(), whereis_route(), register_route(), unregister_route(), changed_route()]
}

fn list_route() -> Route {
    Route::get("/names", list)
        .named("names", "list_names", "Lists names in byte order.")
        .params(&[PREFIX, LIMIT, AFTER, META])
        .params(ENTRY_OPTIONS)
        .params(&[LARGE_META, WHOLE, ROWS])
        .json_response::<NamesBody>(200, "One page, or the whole list.")
        .problems(&[REGISTRY_FAILURES])
}

async fn list(request: HttpRequest) -> HandlerResult {
    let (options, mut params) = request.read_query()?;
    let format = request.read_list_format(&mut params)?;
    request.list(Query::Names { page: params.page()? }, options, format).await
}

fn whereis_route() -> Route {
    Route::get("/names/{name}", whereis)
        .named("names", "whereis", "Returns the owner of a name.")
        .params(&[NAME, TOKEN])
        .params(ENTRY_OPTIONS)
        .params(&[LARGE_META, ROWS])
        .entry_response(200, NAME_ENTRY, "The name and its owner.")
        .problems(&[REGISTRY_FAILURES, ENTRY_REJECTIONS])
}

async fn whereis(request: HttpRequest) -> HandlerResult {
    let (options, mut params) = request.read_query()?;
    let query = Query::Whereis { name: request.path_param(&NAME)?, token: params.token()? };
    request.query(query, &options).await
}

fn register_route() -> Route {
    Route::put("/names/{name}", register)
        .named("names", "register", "Registers a name.")
        .description(
            "Only registers a free name, unless a condition is given. Conditions cannot be \
             combined. If the same owner and lease already hold the name, only the metadata \
             changes, and the fencing token stays the same. With `ttl_ms` every request has a new \
             lease, so a repeated request finds the name taken.",
        )
        .params(&[NAME, TAKEOVER, IF_TOKEN, RESERVE, KEEP_META, EDIT])
        .params(WRITE_OPTIONS)
        .params(&[IF_MATCH, IF_NONE_MATCH, WAIT])
        .with_epoch()
        .body::<RegisterBody>()
        .entry_response(201, NAME_ENTRY, "A new registration.")
        .entry_response(200, NAME_ENTRY, "The same owner and lease already held the name.")
        .params(&[LARGE_META, ROWS])
        .command_problems(&[
            REGISTRY_FAILURES,
            CONDITION_REJECTIONS,
            &[Code::Queued, Code::LeaseFull, Code::Full],
        ])
}

async fn register(request: HttpRequest) -> HandlerResult {
    let (options, mut params, body) = request.read_command().await?;
    let name = request.path_param(&NAME)?;
    let condition = read_condition(&request, &mut params)?;

    // Parsing large metadata is expensive, so it queues as bulk work first (protocol M6).
    if body.len() > 2 * META_LEN_MAX {
        Box::pin(request.begin_bulk_command(options.deadline)).await?;
    }
    let registration = parse_json::<RegisterBody>(&body)?;
    let ttl_ms = registration.ttl_ms;
    let guards = request.read_name_guards(registration.guards.as_deref())?;
    let action = registration.action(request.mode, name, condition)?;
    let rules = WriteRules { epoch: None, guards, action: params.action_options()? };
    match request.read_wait()? {
        Some(_) if rules.guards.is_some() => Err(RequestError::malformed(
            "guards are checked once, and a waiter gets its name later: leave out either guards or \
             Quorate-Wait",
        )),
        Some(_) if rules.action.edits.is_some() => {
            Err(RequestError::malformed("an edit cannot wait: leave out edit= or Quorate-Wait"))
        }
        // Boxed, so that the future of an ordinary write does not grow.
        Some(wait) => {
            Box::pin(request.register_in_turn(action, ttl_ms, wait, rules, options)).await
        }
        None => request.put_entry(action, ttl_ms, rules, options).await,
    }
}

/// Reads the condition of a registration from its query parameters and headers.
fn read_condition(request: &HttpRequest, params: &mut Params) -> Result<Condition, RequestError> {
    let takeover = params.flag(&TAKEOVER)?;
    let token = params.take(&IF_TOKEN);
    let token = token.as_deref();
    let tag = request.header(&IF_MATCH)?;
    let if_match = tag.map(parse_entity_tag).transpose()?;
    let if_none_match = request.header(&IF_NONE_MATCH)?;

    // Batches share this parser but name the fields differently, so its errors are reworded here.
    let fields = ConditionFields { takeover, token, if_match, if_none_match };
    fields.parse(request.mode).map_err(|error| match error {
        InvalidCondition::Token(reason) => {
            params::invalid_value(&IF_TOKEN, token.unwrap_or_default(), reason)
        }
        InvalidCondition::IfMatch(reason) => {
            RequestError::malformed(format!("If-Match: {}: {reason}", tag.unwrap_or_default()))
        }
        InvalidCondition::IfNoneMatch => RequestError::malformed("If-None-Match accepts only *"),
        InvalidCondition::Several => RequestError::malformed(
            "takeover, token, If-Match and If-None-Match are mutually exclusive",
        ),
    })
}

/// Parses the value of `If-Match`. A list of tags and a weak tag (`W/"7"`) are rejected.
fn parse_entity_tag(tag: &str) -> Result<IfMatch<'_>, RequestError> {
    if tag == "*" {
        return Ok(IfMatch::Any);
    }

    let unquoted = tag.strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
    match unquoted {
        Some(revision) if !revision.contains('"') => Ok(IfMatch::Revision(revision)),
        _ => Err(RequestError::malformed(
            "If-Match takes * or one strong ETag: a revision in double quotes",
        )),
    }
}

fn unregister_route() -> Route {
    Route::delete("/names/{name}", unregister)
        .named("names", "unregister", "Unregisters a name.")
        .description(
            "With a fencing token, deletes only the registration that has this token. Otherwise \
             deletes the current registration.",
        )
        .params(&[NAME, TOKEN.with_description("The fencing token of the registration to delete.")])
        .params(&[EDIT])
        .params(WRITE_OPTIONS)
        .with_epoch()
        .json_response::<EndedBody>(200, "Deleted, by this request or earlier.")
        .command_problems(&[REGISTRY_FAILURES, ENTRY_REJECTIONS, &[Code::NameTaken]])
}

async fn unregister(request: HttpRequest) -> HandlerResult {
    let (options, mut params, _) = request.read_command().await?;
    let action = Action::Unregister { name: request.path_param(&NAME)?, token: params.token()? };
    let rules = WriteRules { action: params.action_options()?, ..WriteRules::default() };
    request.execute_by(action, rules, options).await
}

fn changed_route() -> Route {
    Route::get("/changed", changed)
        .named("names", "check_changed", "Checks whether names have changed, without reading them.")
        .description(
            "The check has the consistency of a read. `changed` is also true if the server cannot \
             know: without `since`, or if its history lacks that position.",
        )
        .params(&[ONE_NAME, PREFIX, SINCE, LISTS])
        .params(LIST_OPTIONS)
        .json_response::<ChangedBody>(200, "The result, and the position for the next check.")
        .problems(&[REGISTRY_FAILURES])
}

async fn changed(request: HttpRequest) -> HandlerResult {
    let (options, mut params) = request.read_query()?;

    let names = match (params.parsed(&ONE_NAME, str::parse)?, params.take(&PREFIX)) {
        (Some(_), Some(_)) => {
            return Err(RequestError::malformed("name and prefix are mutually exclusive"));
        }
        (Some(name), None) => NameSelection::One(name),
        (None, prefix) => NameSelection::Prefix(prefix.unwrap_or_default().into_owned()),
    };
    let since = params.position(&SINCE)?;
    let lists = params.flag(&LISTS)?;

    let result = request
        .service()
        .changed(request.caller(), request.mode, &names, since.as_ref(), lists, &options)
        .await?;
    Ok(request.query_response_with(result, |body, _| ok_json(body)))
}
