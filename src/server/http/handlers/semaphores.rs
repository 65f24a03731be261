//! The route for a permit of a semaphore (protocol H5). It is made of ordinary commands:
//!
//! - Join the group `NAME/waiters`, or find the place that an earlier request has taken.
//! - Wait until this node's table shows that it is the turn of that place.
//! - With a limit of 1, also acquire the name `NAME`, and wait in its queue.
//!
//! The place and the name belong to the client's lease, so a revocation releases or withdraws both.

use std::slice;
use std::time::Duration;

use quorate_api::{
    Action, Code, Consistency, Entry, FailureOutcome, FailureReason, LeaseId, Meta, Mode, Name,
    Outcome, Owner, PermitBody, Problem, Query, QueryResult, Rejection, Reply, SemaphoreBody,
    Token,
};
use quorate_table::{ActionOptions, Place, Standing, queue_of};
use tokio::time::{Instant, timeout_at};

use super::waiting::WAIT;
use crate::http::params::{FORWARD, IDENT, Param, TIMEOUT, TOKEN};
use crate::http::request::{HttpRequest, parse_json};
use crate::http::request_error::RequestError;
use crate::http::response::{Retry, ok_json, problem_response};
use crate::http::route::{HandlerResult, REGISTRY_FAILURES, Route};
use crate::http::streams::StreamKind;
use crate::registry::{CommandFailure, QueryFailure, QueryOptions, QueuedName};
use crate::service::{Forbidden, WriteOptions, WriteRules};

const SEMAPHORE: Param = Param::path("semaphore", IDENT, "The semaphore's name, percent-encoded.");

const QUEUED: &str = "you have a place in the semaphore's queue, but no permit yet: repeat the \
    request with the `token` of `current` to go on waiting, or revoke the lease to give up";
const PLACE_LOST: &str = "your place in the semaphore's queue was deleted: revoke the lease, and \
    start again with a new one";
const PLAIN_LOCK: &str = "a plain lock has the semaphore's name, and would ignore the permits: \
    revoke the lease, and give one of the two another name";

pub fn routes() -> Vec<Route> {
    let acquire = Route::put("/semaphores/{semaphore}", acquire)
        .named("semaphores", "acquire_permit", "`cp`: waits for a permit of a semaphore.")
        .description(
            "Waiters get their permits in order. Revoke the lease to release the permit, or to \
             give up. With a limit above 1, watch the name, and stop if a plain lock takes it.",
        )
        .params(&[
            SEMAPHORE,
            TOKEN
                .with_description("The fencing token of your place, so that you never join again."),
            TIMEOUT,
            FORWARD,
            WAIT.with_description(
                "Wait up to this many milliseconds (0 to 60,000) for the permit.",
            ),
        ])
        .with_epoch()
        .body::<SemaphoreBody>()
        .json_response::<PermitBody>(200, "The permit.")
        .command_problems(&[
            REGISTRY_FAILURES,
            &[Code::Queued, Code::TokenStale, Code::NameTaken, Code::LeaseFull, Code::Full],
        ]);
    vec![acquire]
}

/// A client that asks for a permit.
struct Waiter {
    name: Name,
    owner: Owner,
    lease: LeaseId,
    /// The fencing token of its place, if it knows that.
    token: Option<Token>,
    /// The metadata of its place, and of the name.
    meta: Meta,
}

/// The result of a request for a permit.
enum Decision {
    Permit { place: Entry, name: Option<Entry> },
    Queued { place: Entry, ahead: u64 },
    Rejected(Rejection),
}

/// The ways in which a request ends without a decision.
enum Undecided {
    Error(RequestError),
    Failed(CommandFailure),
}

impl From<Forbidden> for Undecided {
    fn from(forbidden: Forbidden) -> Self {
        Self::Error(forbidden.into())
    }
}

async fn acquire(request: HttpRequest) -> HandlerResult {
    let name = request.path_param::<Name>(&SEMAPHORE)?;
    let queue = queue_of(&name)?;
    request.caller().check_write(queue.as_str())?;
    request.caller().check_read(name.as_str())?;
    if request.mode == Mode::Ap {
        return Err(RequestError::malformed(
            "only cp has semaphores, because ap has no order of waiters: use /v1/cp",
        ));
    }

    let (options, mut params, body) = request.read_command().await?;
    let SemaphoreBody { owner, limit, lease } = parse_json(&body)?;
    match limit {
        0 => return Err(RequestError::malformed("limit must be at least 1")),
        1 => request.caller().check_write(name.as_str())?,
        _ => {}
    }
    let meta = format!(r#"{{"limit":{limit}}}"#).parse()?;
    let waiter =
        Waiter { name, owner: owner.parse()?, lease: lease.parse()?, token: params.token()?, meta };
    let join = Action::Join {
        group: queue,
        member: Place::member_id(&waiter.owner, &waiter.lease)?,
        meta: waiter.meta.clone(),
        lease: Some(waiter.lease.clone()),
    };
    let epoch = request.read_epoch(slice::from_ref(&join))?;
    let wait = request.read_wait()?.unwrap_or_default();

    // A repetition finds the same place, because the member id has the lease's id.
    let rules = WriteRules { epoch, ..WriteRules::default() };
    let result = match decide(&request, &waiter, join, rules, wait, options).await {
        Ok(reply) => Ok(reply),
        Err(Undecided::Failed(failure)) => Err(failure),
        Err(Undecided::Error(error)) => return Err(error),
    };
    Ok(request.command_response_with(result, Retry::Safe, |decision, _| match decision {
        Decision::Permit { place, name } => ok_json(&PermitBody {
            permit: true,
            token: (&name.as_ref().unwrap_or(place).token).into(),
            place: place.into(),
            name: name.as_ref().map(Into::into),
        }),
        Decision::Queued { place, ahead } => {
            let queued = Rejection::Queued { current: place.clone() };
            let problem = Problem::rejected(&queued, None);
            problem_response(&Problem { detail: Some(QUEUED), ahead: Some(*ahead), ..problem })
        }
        Decision::Rejected(rejection) => {
            let problem = Problem::rejected(rejection, Some(FailureOutcome::NotApplied));
            let detail = match rejection {
                Rejection::TokenStale { .. } => Some(PLACE_LOST),
                Rejection::NameTaken { .. } => Some(PLAIN_LOCK),
                _ => problem.detail,
            };
            problem_response(&Problem { detail, ..problem })
        }
    }))
}

async fn decide(
    request: &HttpRequest,
    waiter: &Waiter,
    join: Action,
    rules: WriteRules,
    wait: Duration,
    mut options: WriteOptions,
) -> Result<Reply<Decision>, Undecided> {
    let service = request.service();
    let caller = request.caller();
    let timeout = options.deadline.saturating_duration_since(Instant::now());
    let until = Instant::now() + wait;

    let Reply { value, revision, provenance } =
        take_place(request, waiter, join, rules.clone(), options).await?;
    let place = match value {
        Ok(place) => place,
        Err(rejection) => {
            return Ok(Reply { value: Decision::Rejected(rejection), revision, provenance });
        }
    };

    // The client has a place by now, so no failure below can say that nothing was applied.
    let unknown = |reason| Undecided::Failed(CommandFailure::Unknown(reason));
    let watching = timeout_at(options.deadline, service.watch_place(caller, &waiter.name, &place));
    let watched = watching.await.unwrap_or(Ok(Err(FailureReason::Timeout)))?.map_err(unknown)?;

    // Beyond the limit of streams, a waiter still gets its place, but cannot wait.
    let mut stream = request.context().streams.acquire(StreamKind::Permit, caller);
    let mut standing = watched.standing().await;
    if let (Standing::Waiting { .. }, Ok(stream)) = (&standing.value, &mut stream) {
        standing = match request.idle(stream, until, watched.turn()).await {
            Some(turn) => turn,
            None => watched.standing().await,
        };
        options.deadline = Instant::now() + timeout;
    }

    let mut name = None;
    if let Standing::NeedsName { .. } = standing.value {
        let Waiter { name: key, owner, lease, meta, .. } = waiter;
        let queued = QueuedName { name: key.clone(), owner: owner.clone(), lease: lease.clone() };
        let action =
            Action::register(key.clone(), owner.clone(), meta.clone(), Some(lease.clone()));
        let rules = WriteRules {
            action: ActionOptions { waits: true, ..ActionOptions::default() },
            ..rules
        };
        let mut result = service.execute(caller, Mode::Cp, action, rules, options).await?;

        if let Ok(Reply { value: Outcome::Rejected(Rejection::Queued { .. }), revision, .. }) =
            &result
            && let Ok(stream) = &mut stream
        {
            let turn = service.wait_for_turn(caller, &queued, revision.clone())?;
            result = request.idle(stream, until, turn).await.unwrap_or(result);
        }

        // The place may have been deleted meanwhile.
        standing = watched.standing().await;
        let reply = result.map_err(|failure| unknown(failure.into()))?;
        match reply.value {
            // This node may not have applied the grant yet.
            Outcome::Granted { entry, .. } | Outcome::Held { entry } => {
                if !matches!(standing.value, Standing::Rejected(_)) {
                    standing.revision = reply.revision;
                }
                name = Some(entry);
            }
            Outcome::Rejected(Rejection::Queued { .. } | Rejection::NameTaken { .. }) => {}
            Outcome::Rejected(rejection) => standing.value = Standing::Rejected(rejection),
            other => unreachable!("a registration has resulted in {other:?}"),
        }
    }

    let value = match (standing.value, stream) {
        (Standing::Rejected(rejection), _) => Decision::Rejected(rejection),
        (Standing::Admitted, _) => Decision::Permit { place, name },
        _ if name.is_some() => Decision::Permit { place, name },
        // A client would repeat its request immediately after `queued`.
        (_, Err(error)) if waiter.token.is_some() => return Err(Undecided::Error(error)),
        (Standing::Waiting { ahead } | Standing::NeedsName { ahead }, _) => {
            Decision::Queued { place, ahead }
        }
    };
    Ok(Reply { value, revision: standing.revision, provenance: standing.provenance })
}

/// Executes the join, or finds the place whose fencing token the client has presented.
async fn take_place(
    request: &HttpRequest,
    waiter: &Waiter,
    join: Action,
    rules: WriteRules,
    options: WriteOptions,
) -> Result<Reply<Result<Entry, Rejection>>, Undecided> {
    let service = request.service();
    let caller = request.caller();

    let (Some(_), Action::Join { group, member, .. }) = (waiter.token, &join) else {
        let result = service.execute(caller, Mode::Cp, join, rules, options).await?;
        let Reply { value, revision, provenance } = result.map_err(Undecided::Failed)?;
        let value = match value {
            Outcome::Granted { entry, .. } | Outcome::Held { entry } => Ok(entry),
            Outcome::Rejected(rejection) => Err(rejection),
            other => unreachable!("a join has resulted in {other:?}"),
        };
        return Ok(Reply { value, revision, provenance });
    };

    // A lagging node could show a place that the client has given up, so this read is linearizable.
    let query =
        Query::Membership { group: group.clone(), member: member.clone(), token: waiter.token };
    let read = QueryOptions::new(options.deadline, Consistency::Linearizable);
    let read = QueryOptions { forward: options.forward, ..read };
    let Reply { value, revision, provenance } = service
        .query(caller, Mode::Cp, query, &read)
        .await?
        .map_err(|QueryFailure(reason)| Undecided::Failed(CommandFailure::NotApplied(reason)))?;
    let value = match value {
        QueryResult::Entry(entry) if entry.lease.as_ref() == Some(&waiter.lease) => Ok(entry),
        _ => Err(Rejection::TokenStale { current: None }),
    };
    Ok(Reply { value, revision, provenance })
}
