//! Batches: many commands in one call.

use axum::body::Body;
use axum::http::Response;
use quorate_api::{Action, BATCH_LEN_MAX, BatchBody, BatchResultsBody, META_LEN_MAX, Meta, Outcome, Refusal, batch};

use super::admission::Resource;
use super::mode_api::{CallInput, ModeApi};
use super::openapi::{AcksParam, BatchProblems, ForwardParam, TimeoutParam};
use super::permissions;
use super::request::{self, HttpRequest};
use super::response::{Rejection, json};

const BATCH_PARAMS: [&str; 3] = ["timeout_ms", "forward", "w"];
/// The bytes of metas in the refusals of one batch: a short command may be refused with a long
/// meta.
const REFUSED_META_LEN_MAX: usize = 1 << 20;

/// Applies up to 1,000 commands in order, and returns the result of each.
#[utoipa::path(post, path = "/batch", tag = "batch", request_body = BatchBody<'_>,
    description = "A refused command does not stop the others. If any command is malformed, the whole batch is refused and nothing is applied. In `cp` a batch is one log entry, so all of it is applied or none. Lease commands are not allowed in a batch.",
    params(TimeoutParam, ForwardParam, AcksParam),
    responses(
        (status = 200, description = "One status for each command, in their order.", body = BatchResultsBody<'_>),
        BatchProblems,
    ))]
pub async fn apply(api: &ModeApi, mut request: HttpRequest) -> Response<Body> {
    let (actions, options) = match api.read_command(&mut request, &BATCH_PARAMS, actions).await {
        Ok(read) => read,
        Err(rejection) => return api.rejected(&request.method, &rejection),
    };
    let mut result = api.batch(actions, &options).await;
    if let Ok(reply) = &mut result {
        limit_metas(&mut reply.value);
    }
    // Never safe to retry: a command of the batch may have ended what another had registered.
    api.respond(&request.uri, result, false, |outcomes, revision| json(200, batch::results(outcomes, revision)))
}

fn actions(input: &mut CallInput) -> Result<Vec<Action>, Rejection> {
    input.request.refuse_conditions()?;
    let sent: BatchBody = request::parse_json(&input.body)?;
    if sent.commands.is_empty() || sent.commands.len() > BATCH_LEN_MAX {
        return Err(Rejection::malformed(format!("commands has to hold 1 to {BATCH_LEN_MAX} of them")));
    }
    let action = |(at, item)| {
        let action = batch::read_command(input.api.mode, item)
            .map_err(|why| Rejection::malformed(format!("commands[{at}]: {why}")))?;
        permissions::check_action(&input.request.caller, &action)?;
        Ok(action)
    };
    let actions = sent.commands.iter().copied().enumerate().map(action).collect::<Result<Vec<_>, _>>()?;
    // Room for the answer is taken now, since an applied batch can no longer be refused.
    let refused = (actions.len() * META_LEN_MAX).min(REFUSED_META_LEN_MAX);
    input.request.permit.take_or_refuse(Resource::AnswerBytes, input.body.len() + refused)?;
    Ok(actions)
}

/// Empties the metas of refusals beyond the limit.
fn limit_metas(outcomes: &mut [Outcome]) {
    let mut len = 0;
    for outcome in outcomes {
        let Outcome::Refused(
            Refusal::NameTaken { current }
            | Refusal::NameExists { current }
            | Refusal::TokenStale { current: Some(current) }
            | Refusal::RevisionStale { current: Some(current) },
        ) = outcome
        else {
            continue;
        };
        len += current.meta.size();
        if len > REFUSED_META_LEN_MAX {
            current.meta = Meta::empty();
        }
    }
}
