//! Names: register, whereis, unregister, list.

use axum::body::Body;
use axum::http::Response;
use quorate_api::{Action, EndedBody, NameEntry, NamesBody, Query, RegisterBody};

use super::mode_api::{CallInput, ModeApi};
use super::openapi::{
    AcksParam, EndProblems, EntryProblems, ForwardParam, IncludeParam, LevelParams, ListProblems, NamePath, PageParams,
    PrefixParam, RegisterProblems, RevisionParam, TimeoutParam,
};
use super::request::{self, HttpRequest};
use super::response::{AnswerFormat, Rejection};

const REGISTER_PARAMS: [&str; 5] = ["takeover", "token", "timeout_ms", "forward", "w"];
const UNREGISTER_PARAMS: [&str; 4] = ["token", "timeout_ms", "forward", "w"];
const WHEREIS_PARAMS: [&str; 7] = ["token", "timeout_ms", "consistency", "r", "min_revision", "include", "forward"];
const LIST_PARAMS: [&str; 9] =
    ["prefix", "limit", "after", "timeout_ms", "consistency", "r", "min_revision", "include", "forward"];

/// Registers a name.
#[utoipa::path(put, path = "/names/{name}", tag = "names", request_body = RegisterBody<'_>,
    description = "Only registers a free name, unless a condition is given. Conditions cannot be combined. If the same owner and lease already hold the name, only its meta changes, and the token stays the same.",
    params(
        NamePath,
        ("takeover" = Option<bool>, Query, description = "Take the name away from its present owner."),
        ("token" = Option<String>, Query, description = "Only if this is still the current token; with another owner or lease, the name is handed over."),
        TimeoutParam, ForwardParam, AcksParam,
        ("if-match" = Option<String>, Header, description = "\"REVISION\": only if the entry is unchanged; *: only if there is one."),
        ("if-none-match" = Option<String>, Header, description = "*: only if there is no entry."),
    ),
    responses(
        (status = 201, description = "A new grant.", body = NameEntry, headers(("ETag" = String, description = "The revision of the entry, in double quotes."))),
        (status = 200, description = "The same owner and lease held it already.", body = NameEntry, headers(("ETag" = String, description = "The revision of the entry, in double quotes."))),
        RegisterProblems,
    ))]
pub async fn register(api: &ModeApi, request: HttpRequest) -> Response<Body> {
    api.command(request, &REGISTER_PARAMS, registration).await
}

fn registration(input: &mut CallInput) -> Result<Action, Rejection> {
    let name = input.request.segment(0)?;
    let condition = input.params.condition(input.api.mode, &input.request.headers)?;
    let sent: RegisterBody = request::parse_json(&input.body)?;
    Ok(Action::Register {
        name,
        owner: sent.owner.parse().map_err(Rejection::ident)?,
        meta: request::parse_meta(sent.meta)?,
        lease: request::parse_lease(sent.lease)?,
        condition,
    })
}

/// Ends a registration.
#[utoipa::path(delete, path = "/names/{name}", tag = "names",
    description = "With a token, ends only that grant. Without a token, ends the current one.",
    params(
        NamePath,
        ("token" = Option<String>, Query, description = "The grant that is to end."),
        TimeoutParam, ForwardParam, AcksParam,
    ),
    responses(
        (status = 200, description = "Ended, now or before.", body = EndedBody),
        EndProblems,
    ))]
pub async fn unregister(api: &ModeApi, request: HttpRequest) -> Response<Body> {
    api.command(request, &UNREGISTER_PARAMS, |input| {
        input.request.refuse_conditions()?;
        Ok(Action::Unregister { name: input.request.segment(0)?, token: input.token()? })
    })
    .await
}

/// Returns the owner of a name.
#[utoipa::path(get, path = "/names/{name}", tag = "names",
    params(
        NamePath,
        ("token" = Option<String>, Query, description = "412 unless this is the current grant."),
        TimeoutParam, LevelParams, RevisionParam, IncludeParam, ForwardParam,
    ),
    responses(
        (status = 200, description = "Who holds it.", body = NameEntry, headers(("ETag" = String, description = "The revision of the entry, in double quotes."))),
        EntryProblems,
    ))]
pub async fn whereis(api: &ModeApi, request: HttpRequest) -> Response<Body> {
    api.query(request, &WHEREIS_PARAMS, |input| {
        Ok((Query::Whereis { name: input.request.segment(0)?, token: input.token()? }, AnswerFormat::Plain))
    })
    .await
}

/// Lists names in byte order, a page at a time.
#[utoipa::path(get, path = "/names", tag = "names",
    params(PrefixParam, PageParams, TimeoutParam, LevelParams, RevisionParam, IncludeParam, ForwardParam),
    responses(
        (status = 200, description = "One page.", body = NamesBody),
        ListProblems,
    ))]
pub async fn list(api: &ModeApi, request: HttpRequest) -> Response<Body> {
    api.query(request, &LIST_PARAMS, |input| Ok((Query::Names { page: input.page()? }, AnswerFormat::Names))).await
}
