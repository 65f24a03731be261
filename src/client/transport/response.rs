//! Parses a response, and decides what it proves about a command (protocol C3).
//!
//! The body of an error response is a *problem*: a JSON object with an error [`Code`].
//!
//! | response | result |
//! |---|---|
//! | a success | the value |
//! | a problem such as "the name is taken" | a [`Rejection`], which is a result, not an error |
//! | a problem that says `not_applied`, with the status of its code | `NotApplied` |
//! | any other problem | `Unknown` |
//! | anything that cannot be parsed | `Unknown` |
//!
//! The status alone proves nothing. For example, a proxy may respond with 503 after it has passed
//! the command on. A query changes nothing, so its failure is only a [`Cause`].

use std::str::FromStr;

use quorate_api::{
    Action, Code, DecodeError, DescriptionBody, Entry, EntryBody, FailureOutcome, FailureReason,
    HistoryBody, Mode, NameHistory, Outcome, PermitBody, Provenance, Query, QueryResult,
    ReceivedProblem, Rejection, Reply, Revision, batch, header, read,
};
use serde::de::DeserializeOwned;

use super::connection::Response;
use crate::error::{Cause, CommandError};

/// The mode for parsing a problem that has no fencing token or revision, where it does not matter.
const ANY_MODE: Mode = Mode::Cp;

/// The registry's response to a write: the value that the write has produced, or its rejection.
type WriteReply<T> = Reply<Result<T, Rejection>>;

/// Parses the response to a command.
pub(super) fn parse_command(
    mode: Mode,
    action: &Action,
    response: &Response,
) -> Result<Reply<Outcome>, CommandError> {
    let Reply { value, revision, provenance } =
        parse_write(mode, response, |body| read::outcome(mode, action, response.status, body))?;
    Ok(Reply { value: value.unwrap_or_else(Outcome::Rejected), revision, provenance })
}

/// Parses the response to any write. `parse_body` parses the body of a successful response.
pub(super) fn parse_write<T>(
    mode: Mode,
    response: &Response,
    parse_body: impl FnOnce(&[u8]) -> Result<T, DecodeError>,
) -> Result<WriteReply<T>, CommandError> {
    let unknown = |reason| CommandError::Unknown(unreadable(response, reason));

    if is_success(response) {
        let value = parse_body(&response.body).map_err(unknown)?;
        return with_headers(mode, response, Ok(value)).map_err(CommandError::Unknown);
    }

    let problem = read::problem(mode, &response.body).map_err(unknown)?;
    let Some(rejection) = read::rejection(mode, &problem).map_err(unknown)? else {
        return Err(command_error(mode, response, problem));
    };

    // A rejection with the wrong status may come from a proxy, and proves nothing.
    if problem.code.row().status != response.status {
        return Err(unknown(DecodeError::Status(response.status)));
    }
    with_headers(mode, response, Err(rejection)).map_err(CommandError::Unknown)
}

/// Returns the epoch of a lease, if the response rejects a write for having a lower one.
pub(super) fn higher_epoch(response: &Response) -> Option<u64> {
    if response.status != Code::EpochStale.row().status {
        return None;
    }
    read::problem(Mode::Cp, &response.body).ok()?.epoch
}

/// Returns the advice of a server that has not applied a request because it is overloaded.
pub(super) fn overload_advice(response: &Response) -> Option<String> {
    if response.status != Code::Overloaded.row().status {
        return None;
    }
    let problem = read::problem(ANY_MODE, &response.body).ok()?;
    let outcome = problem.code.outcome(response.status, problem.outcome);
    if outcome == FailureOutcome::NotApplied { problem.detail } else { None }
}

/// Returns whether the server lacks the route of a request, because it is too old.
fn is_outdated(response: &Response) -> bool {
    response.status == Code::NoSuchRoute.row().status
        && read::problem(ANY_MODE, &response.body).is_ok_and(|it| it.code == Code::NoSuchRoute)
}

/// Parses the description of a name.
pub(super) fn parse_description(response: &Response) -> Result<DescriptionBody, Cause> {
    if is_outdated(response) { Err(Cause::Outdated) } else { parse_plain(response) }
}

/// Parses the response to a yield. Returns the holder that was asked, if there was one.
pub(super) fn parse_yield(response: &Response) -> Result<Option<Entry>, CommandError> {
    if is_outdated(response) {
        return Err(CommandError::NotApplied(Cause::Outdated));
    }
    if read::problem(Mode::Cp, &response.body).is_ok_and(|it| it.code == Code::NotFound) {
        return Ok(None);
    }
    let parse_entry = |body: &[u8]| serde_json::from_slice::<EntryBody>(body)?.entry(Mode::Cp);
    Ok(parse_write(Mode::Cp, response, parse_entry)?.value.ok())
}

/// The registry's decision on the request for a permit.
#[derive(Debug)]
pub(crate) enum PermitOutcome {
    /// The holder has the semaphore's name too if its limit is 1.
    Granted {
        place: Entry,
        name: Option<Entry>,
    },
    Queued {
        place: Entry,
        ahead: u64,
    },
    Rejected(Rejection),
}

/// Parses the response to the request for a permit.
pub(super) fn parse_permit(response: &Response) -> Result<Reply<PermitOutcome>, CommandError> {
    if is_outdated(response) {
        return Err(CommandError::NotApplied(Cause::Outdated));
    }

    let parse_grant = |body: &[u8]| {
        let PermitBody { permit: true, place, name, .. } = serde_json::from_slice(body)? else {
            return Err(DecodeError::Status(response.status));
        };
        let name = name.map(|name| name.entry(Mode::Cp)).transpose()?;
        Ok(PermitOutcome::Granted { place: place.entry(Mode::Cp)?, name })
    };
    let Reply { value, revision, provenance } = parse_write(Mode::Cp, response, parse_grant)?;
    let value = match value {
        Ok(granted) => granted,
        Err(Rejection::Queued { current }) => {
            let ahead = read::problem(Mode::Cp, &response.body).ok().and_then(|it| it.ahead);
            PermitOutcome::Queued { place: current, ahead: ahead.unwrap_or_default() }
        }
        Err(rejection) => PermitOutcome::Rejected(rejection),
    };
    Ok(Reply { value, revision, provenance })
}

/// Parses the response to a cluster change. A rejection becomes [`Cause::Rejected`].
pub(super) fn parse_change<T: DeserializeOwned>(response: &Response) -> Result<T, CommandError> {
    if is_success(response) {
        return parse_json(response).map_err(CommandError::Unknown);
    }

    match read::problem(ANY_MODE, &response.body) {
        Ok(problem) => Err(command_error(ANY_MODE, response, problem)),
        Err(reason) => Err(CommandError::Unknown(unreadable(response, reason))),
    }
}

/// Decides whether a problem proves that its command was not applied.
fn command_error(mode: Mode, response: &Response, problem: ReceivedProblem) -> CommandError {
    match problem.code.outcome(response.status, problem.outcome) {
        FailureOutcome::NotApplied => CommandError::NotApplied(cause_of(mode, problem)),
        FailureOutcome::Unknown => CommandError::Unknown(cause_of(mode, problem)),
    }
}

/// Parses the response to a query.
pub(super) fn parse_query(
    mode: Mode,
    query: &Query,
    response: &Response,
) -> Result<Reply<QueryResult>, Cause> {
    let invalid = |reason| unreadable(response, reason);

    if response.status == 200 {
        let value = read::query_result(mode, query, &response.body).map_err(invalid)?;
        return with_headers(mode, response, value);
    }

    let problem = read::problem(mode, &response.body).map_err(invalid)?;
    match read::rejection(mode, &problem).map_err(invalid)? {
        Some(rejection) => with_headers(mode, response, QueryResult::Rejected(rejection)),
        None => Err(cause_of(mode, problem)),
    }
}

/// Parses the history of a name.
pub(super) fn parse_history(mode: Mode, response: &Response) -> Result<NameHistory, Cause> {
    if response.status != 200 {
        return Err(failure(mode, response));
    }
    let body = serde_json::from_slice::<HistoryBody>(&response.body).map_err(DecodeError::from);
    body.and_then(NameHistory::try_from).map_err(|reason| unreadable(response, reason))
}

/// Parses the response to a lookup of `count` names.
pub(super) fn parse_lookup(
    mode: Mode,
    count: usize,
    response: &Response,
) -> Result<Reply<Vec<Option<QueryResult>>>, Cause> {
    if response.status != 200 {
        return Err(failure(mode, response));
    }

    let parse_result = |(status, body)| {
        if status == 200 {
            let entry = serde_json::from_slice::<EntryBody>(body)?.entry(mode)?;
            return Ok(Some(QueryResult::Entry(entry)));
        }
        let is_free = read::problem(mode, body)?.code == Code::NotFound;
        Ok(is_free.then_some(QueryResult::Rejected(Rejection::NotFound)))
    };
    let results = batch::split_results(&response.body, count)
        .and_then(|parts| parts.into_iter().map(parse_result).collect())
        .map_err(|reason| unreadable(response, reason))?;
    with_headers(mode, response, results)
}

/// Parses the response to a request that is independent of the mode.
pub(super) fn parse_plain<T: DeserializeOwned>(response: &Response) -> Result<T, Cause> {
    if is_success(response) { parse_json(response) } else { Err(failure(ANY_MODE, response)) }
}

/// Returns the id of the cluster that a response names in its header.
pub(crate) fn cluster_id(response: &Response) -> Option<String> {
    header_text(response, header::CLUSTER_ID).map(str::to_owned)
}

/// Returns the mode that a response names in its header, or why the request did not get that far.
pub(super) fn parse_mode(response: &Response) -> Result<Mode, Cause> {
    parse_header(response, header::MODE).ok_or_else(|| failure(ANY_MODE, response))
}

/// Returns the cause that an error response reports.
pub(crate) fn failure(mode: Mode, response: &Response) -> Cause {
    match read::problem(mode, &response.body) {
        Ok(problem) => cause_of(mode, problem),
        Err(reason) => unreadable(response, reason),
    }
}

/// Returns the cause for which a server has not opened a stream.
pub(crate) fn stream_failure(mode: Mode, response: &Response) -> Cause {
    match read::problem(mode, &response.body) {
        // A stream can wait for room indefinitely, so its user needs to know which limit to raise.
        Ok(ReceivedProblem { code: Code::Overloaded, detail: Some(detail), .. }) => {
            Cause::Rejected { code: Code::Overloaded, detail }
        }
        _ => failure(mode, response),
    }
}

/// Translates a problem. The server's own failures become [`Cause::Server`], and all other codes
/// become [`Cause::Rejected`].
fn cause_of(mode: Mode, problem: ReceivedProblem) -> Cause {
    let reason = match problem.code {
        Code::NoLeader => FailureReason::NoLeader,
        Code::NoQuorum => FailureReason::NoQuorum,
        Code::Starting => FailureReason::Starting,
        Code::Behind => match problem.applied {
            Some(applied) => FailureReason::Behind { applied },
            None => {
                return Cause::InvalidResponse(format!(
                    "{mode}: the server is behind, but did not report its revision"
                ));
            }
        },
        Code::Overloaded => FailureReason::Overloaded,
        Code::Full => FailureReason::Full,
        Code::NotLeader => FailureReason::NotLeader { leader: problem.leader },
        Code::Timeout => FailureReason::Timeout,
        Code::Internal => FailureReason::Internal(problem.detail.unwrap_or_default()),
        code => return Cause::Rejected { code, detail: problem.detail.unwrap_or_default() },
    };
    Cause::Server(reason)
}

/// Combines a value from the body with the revision and provenance from the headers.
pub(super) fn with_headers<T>(
    mode: Mode,
    response: &Response,
    value: T,
) -> Result<Reply<T>, Cause> {
    let revision_text = header_text(response, header::REVISION);
    let Some(Ok(revision)) = revision_text.map(|text| Revision::parse(mode, text)) else {
        let reason = format!("status {} without a revision", response.status);
        return Err(Cause::InvalidResponse(reason));
    };

    let provenance = Provenance {
        peers: header_text(response, header::PEERS).and_then(header::parse_share),
        is_sure: parse_header(response, header::SURE),
        staleness_ms: parse_header(response, header::STALENESS_MS),
        acks: header_text(response, header::ACKS).and_then(header::parse_share),
        is_reserved: parse_header(response, header::RESERVED),
        incarnation: parse_header(response, header::INCARNATION),
    };
    Ok(Reply { value, revision, provenance })
}

fn is_success(response: &Response) -> bool {
    response.status < 300
}

fn parse_json<T: DeserializeOwned>(response: &Response) -> Result<T, Cause> {
    serde_json::from_slice(&response.body).map_err(|error| unreadable(response, error.into()))
}

/// Parses a header. A malformed header counts as absent.
fn parse_header<T: FromStr>(response: &Response, name: &str) -> Option<T> {
    header_text(response, name)?.parse().ok()
}

fn header_text<'r>(response: &'r Response, name: &str) -> Option<&'r str> {
    response.headers.get(name)?.to_str().ok()
}

/// Returns the cause for a request whose URL or headers exceed a limit, so that no retry can help.
pub(super) fn head_too_long() -> Cause {
    let detail = "the URL or the headers are too long: use fewer or shorter names, or a prefix";
    Cause::Rejected { code: Code::TooLarge, detail: detail.to_owned() }
}

fn unreadable(response: &Response, reason: DecodeError) -> Cause {
    // A server or a proxy sends these statuses before it knows the API, and so without a problem.
    if matches!(response.status, 414 | 431) {
        return head_too_long();
    }
    Cause::InvalidResponse(format!("status {}: {reason}", response.status))
}
