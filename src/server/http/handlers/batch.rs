//! Routes that apply many commands in one request.
//!
//! `POST /batch` lists its commands in the body. `POST /delete-prefix` names a prefix, and the
//! server builds the batch that deletes one page of the entries under that prefix.
//!
//! A batch can cost a thousand times as much as a single command, so the handlers take two
//! precautions before they apply anything, while the request can still be rejected:
//!
//! - An expensive request waits in the queue for bulk work, where it does not delay the client's
//!   small requests (protocol M6).
//! - The request reserves the memory that it will need for its result.

use axum::body::Bytes;
use quorate_api::{
    Action, BATCH_LEN_MAX, BatchBody, BatchResultsBody, Code, DeletePrefixBody, DeletedPageBody,
    FailureOutcome, Guard, IDENT_LEN_MAX, META_LEN_MAX, Outcome, PAGE_BYTES_MAX, Problem,
    Rejection, batch,
};
use quorate_table::{ActionOptions, SMALL_COMMAND_BYTES};

use super::names::CONDITION_REJECTIONS;
use crate::http::endpoint::take_or_reject;
use crate::http::params::{EDIT, KEEP_META, LARGE_META, WRITE_OPTIONS};
use crate::http::pipeline::check_edits;
use crate::http::request::{HttpRequest, parse_json};
use crate::http::request_error::RequestError;
use crate::http::response::{Retry, json, ok_json, problem_response};
use crate::http::route::{ENTRY_REJECTIONS, HandlerResult, REGISTRY_FAILURES, Route};
use crate::limits::Resource;
use crate::registry::{BATCH_META_LEN_MAX, limit_metas};
use crate::service::{WriteOptions, WriteRules};

pub fn routes() -> Vec<Route> {
    vec![apply_route(), delete_prefix_route()]
}

fn apply_route() -> Route {
    Route::post("/batch", apply)
        .named(
            "batch",
            "apply_batch",
            "Applies up to 1,000 commands in order, and returns the result of each.",
        )
        .description(
            "Without `guards`, a rejected command does not stop the others. If any command is \
             malformed, the whole batch is rejected and nothing is applied. In `cp` a batch is one \
             log entry, so it is applied atomically. Lease commands are not allowed in a batch.",
        )
        .params(&[KEEP_META, EDIT, LARGE_META])
        .params(WRITE_OPTIONS)
        .with_epoch()
        .body::<BatchBody>()
        .json_response::<BatchResultsBody>(200, "One result for each command, in order.")
        .command_problems(&[
            REGISTRY_FAILURES,
            CONDITION_REJECTIONS,
            ENTRY_REJECTIONS,
            &[Code::MemberLeased, Code::LeaseFull, Code::Full],
        ])
}

async fn apply(request: HttpRequest) -> HandlerResult {
    let (options, mut params, body) = request.read_command().await?;
    let action = params.action_options()?;

    // Parsing a large batch is expensive too, so it queues as bulk work first.
    if body.len() > SMALL_COMMAND_BYTES {
        request.begin_bulk_command(options.deadline).await?;
    }
    let body_len = body.len();
    let (actions, guards) = read_batch(&request, body, &action)?;
    if guards.iter().flatten().any(|guard| matches!(guard, Guard::Prefix { .. })) {
        request.count_as_page(body_len, options.deadline).await?;
    }
    if let (Some(guards), true) = (&guards, actions.is_empty()) {
        return check_guards(&request, guards, options).await;
    }

    let is_guarded = guards.is_some();
    let action = ActionOptions { is_late: request.is_late()?, ..action };
    let rules = WriteRules { epoch: request.read_epoch(&actions)?, guards, action };
    request.check_large_meta(&actions)?;
    check_edits(&actions, &rules)?;
    let retry = Retry::for_actions(&actions, &rules);

    let caller = request.caller();
    let mut result = request.service().batch(caller, request.mode, actions, rules, options).await?;

    // A command that finds its name taken returns the existing entry with its metadata. Without a
    // limit, a short batch could cause a huge response.
    if let Ok(reply) = &mut result {
        limit_metas(&mut reply.value);
    }

    Ok(request.command_response_with(result, retry, |outcomes, revision| match outcomes.first() {
        // The epoch and the guards belong to the whole batch, of which nothing was applied.
        Some(Outcome::Rejected(
            rejection @ (Rejection::EpochStale { .. }
            | Rejection::GuardFailed { .. }
            | Rejection::PrefixChanged),
        )) => request.rejection_response(rejection, Some(FailureOutcome::NotApplied)),
        Some(Outcome::Rejected(_)) if is_guarded => problem_response(&first_rejection(outcomes)),
        _ => json(200, batch::results(outcomes, revision)),
    }))
}

/// Responds to a batch without commands, whose guards only need a read.
async fn check_guards(
    request: &HttpRequest,
    guards: &[Guard],
    options: WriteOptions,
) -> HandlerResult {
    let result = request.service().check_guards(request.caller(), guards, options).await?;
    Ok(request.command_response_with(result, Retry::Safe, |checked, revision| match checked {
        Ok(()) => json(200, batch::results(&[], revision)),
        Err(rejection) => request.rejection_response(rejection, Some(FailureOutcome::NotApplied)),
    }))
}

/// Returns the problem of the command whose rejection has stopped a guarded batch.
fn first_rejection(outcomes: &[Outcome]) -> Problem<'_> {
    let command = outcomes.iter().position(|it| *it != Outcome::Rejected(Rejection::Aborted));
    let rejection = match command.map(|index| &outcomes[index]) {
        Some(Outcome::Rejected(rejection)) => rejection,
        _ => &Rejection::Aborted,
    };
    Problem { command, ..Problem::rejected(rejection, Some(FailureOutcome::NotApplied)) }
}

/// Parses and checks the commands and guards of a batch, and reserves the memory for its response.
fn read_batch(
    request: &HttpRequest,
    body: Bytes,
    options: &ActionOptions,
) -> Result<(Vec<Action>, Option<Vec<Guard>>), RequestError> {
    let BatchBody { commands, guards } = parse_json(&body)?;
    let guards = request.read_guards(guards.as_deref())?;
    if (commands.is_empty() && guards.as_ref().is_none_or(Vec::is_empty))
        || commands.len() > BATCH_LEN_MAX
    {
        return Err(RequestError::malformed(format!(
            "commands must contain 1 to {BATCH_LEN_MAX} items"
        )));
    }

    let actions = commands
        .into_iter()
        .enumerate()
        .map(|(index, command)| {
            let action = batch::read_command(request.mode, command)
                .map_err(|error| RequestError::malformed(format!("commands[{index}]: {error}")))?;

            // The service checks this too, but only after memory for the response is reserved. Only
            // it can tell whether a delete releases the client's own entry.
            if action.meta().is_some() {
                request.caller().check_action(&action)?;
            }
            Ok(action)
        })
        .collect::<Result<Vec<_>, RequestError>>()?;

    // Reserve memory for the response now, because a batch cannot be rejected once it is applied.
    // The response may be as long as the request, plus the metadata that it finds or keeps.
    let found_len_max = BATCH_META_LEN_MAX * if options.keeps_metadata { 2 } else { 1 };
    let found_len = (actions.len() * META_LEN_MAX).min(found_len_max);
    take_or_reject(request.permit(), Resource::ResponseBytes, body.len() + found_len)?;
    Ok((actions, guards))
}

fn delete_prefix_route() -> Route {
    Route::post("/delete-prefix", delete_prefix)
        .named(
            "batch",
            "delete_prefix",
            "Deletes one page of the names, or members of groups, under a prefix.",
        )
        .description(
            "A page has up to 1,000 entries. Repeat the request with `after` until `next` is null. \
             The client needs write permission for the whole prefix. The outcome in an error \
             refers only to this page.",
        )
        .params(&[EDIT.with_description(
            "Delete only the names that are values with this stem. The prefix may then be empty.",
        )])
        .params(WRITE_OPTIONS)
        .body::<DeletePrefixBody>()
        .json_response::<DeletedPageBody>(
            200,
            "The number of entries on this page, and the cursor of the next one.",
        )
        .command_problems(&[REGISTRY_FAILURES, &[Code::Full]])
}

async fn delete_prefix(request: HttpRequest) -> HandlerResult {
    let (options, mut params, body) = request.read_page_command().await?;
    let stem = params.parsed(&EDIT, str::parse)?;
    let deletion = parse_json::<DeletePrefixBody>(&body)?;
    if deletion.prefix.len() > IDENT_LEN_MAX || (deletion.prefix.is_empty() && stem.is_none()) {
        let reason = format!(
            "pass a prefix of 1 to {IDENT_LEN_MAX} bytes: an empty one would delete everything"
        );
        return Err(RequestError::malformed(reason));
    }
    if request.read_epoch(&[])?.is_some() {
        return Err(RequestError::malformed(
            "no epoch protects the deletion of a prefix: leave Quorate-Epoch out, and send it once",
        ));
    }
    request.caller().check_write_prefix(&deletion.prefix)?;

    request.begin_bulk_command(options.deadline).await?;

    // The request is short, but the node holds a whole page until the batch is applied.
    take_or_reject(request.permit(), Resource::ResponseBytes, PAGE_BYTES_MAX)?;

    let result = request
        .service()
        .delete_prefix(request.caller(), request.mode, &deletion, stem, options)
        .await?;

    // A retry could delete entries that were registered in the meantime.
    Ok(request.command_response_with(result, Retry::Unsafe, |page, _| ok_json(page)))
}
