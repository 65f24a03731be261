//! Derives the outcome of a request from its response, using the table in `wire::status`. Any other
//! response leaves the outcome unknown.

use hyper::HeaderMap;
use quorate_api::{
    Action, Code, DecodeError, FailureOutcome, FailureReason, Mode, Outcome, Provenance, Query,
    QueryResult, ReceivedProblem, Rejection, Reply, Revision, header, read,
};
use serde::de::DeserializeOwned;

use super::connection::Response;
use crate::error::{Cause, CommandError};

/// Reads the outcome of a command.
pub fn outcome(
    mode: Mode,
    action: &Action,
    response: &Response,
) -> Result<Reply<Outcome>, CommandError> {
    let Reply { value, revision, provenance } =
        result(mode, response, |body| read::outcome(mode, action, response.status, body))?;
    Ok(Reply { value: value.unwrap_or_else(Outcome::Rejected), revision, provenance })
}

/// Parses the response to a write. `read` parses the body of a successful response.
pub fn result<T>(
    mode: Mode,
    response: &Response,
    read: impl FnOnce(&[u8]) -> Result<T, DecodeError>,
) -> Result<Reply<Result<T, Rejection>>, CommandError> {
    let invalid_response =
        |reason: DecodeError| CommandError::Unknown(unreadable(response, &reason));
    if response.status < 300 {
        let value = read(&response.body).map_err(invalid_response)?;
        return reply(mode, response, Ok(value)).map_err(CommandError::Unknown);
    }
    let problem = read::problem(mode, &response.body).map_err(invalid_response)?;
    if let Some(rejection) = read::rejection(mode, &problem).map_err(invalid_response)? {
        if problem.code.row().status != response.status {
            return Err(invalid_response(DecodeError::Status(response.status)));
        }
        return reply(mode, response, Err(rejection)).map_err(CommandError::Unknown);
    }
    Err(command_error(mode, response, problem))
}

/// Parses the response to a query.
pub fn query_result(
    mode: Mode,
    query: &Query,
    response: &Response,
) -> Result<Reply<QueryResult>, Cause> {
    let invalid_response = |reason: DecodeError| unreadable(response, &reason);
    if response.status == 200 {
        let value = read::query_result(mode, query, &response.body).map_err(invalid_response)?;
        return reply(mode, response, value);
    }
    let problem = read::problem(mode, &response.body).map_err(invalid_response)?;
    match read::rejection(mode, &problem).map_err(invalid_response)? {
        Some(rejection) => reply(mode, response, QueryResult::Rejected(rejection)),
        None => Err(cause(mode, problem)),
    }
}

/// Parses the response to a request that is independent of the mode.
pub fn plain<T: DeserializeOwned>(response: &Response) -> Result<T, Cause> {
    if response.status < 300 {
        return serde_json::from_slice(&response.body)
            .map_err(|error| unreadable(response, &error.into()));
    }
    // Such an error contains no fencing token or revision, so the mode does not matter.
    Err(failure(Mode::Cp, response))
}

/// Parses the response to a cluster change. A rejection becomes [`Cause::Rejected`].
pub fn change<T: DeserializeOwned>(response: &Response) -> Result<T, CommandError> {
    let invalid_response = |error: DecodeError| CommandError::Unknown(unreadable(response, &error));
    if response.status < 300 {
        return serde_json::from_slice(&response.body)
            .map_err(|error| invalid_response(error.into()));
    }
    let problem = read::problem(Mode::Cp, &response.body).map_err(invalid_response)?;
    Err(command_error(Mode::Cp, response, problem))
}

/// Returns the id of the cluster that a response names in its header.
pub fn cluster_id(response: &Response) -> Option<String> {
    text(&response.headers, header::CLUSTER_ID).map(str::to_owned)
}

/// Returns the mode that a response names in its header, or why the request did not get that far.
pub fn mode(response: &Response) -> Result<Mode, Cause> {
    let mode = text(&response.headers, header::MODE).and_then(|text| text.parse().ok());
    mode.ok_or_else(|| failure(Mode::Cp, response))
}

/// Reads why a request failed.
pub fn failure(mode: Mode, response: &Response) -> Cause {
    match read::problem(mode, &response.body) {
        Ok(problem) => cause(mode, problem),
        Err(error) => unreadable(response, &error),
    }
}

/// Parses the response to a stream that was not opened.
pub fn stream_failure(mode: Mode, response: &Response) -> Cause {
    match read::problem(mode, &response.body) {
        // A stream can wait for room indefinitely, so its user needs to know which limit to raise.
        Ok(ReceivedProblem { code: code @ Code::Overloaded, detail: Some(detail), .. }) => {
            Cause::Rejected { code, detail }
        }
        _ => failure(mode, response),
    }
}

fn command_error(mode: Mode, response: &Response, problem: ReceivedProblem) -> CommandError {
    match problem.code.outcome(response.status, problem.outcome) {
        FailureOutcome::NotApplied => CommandError::NotApplied(cause(mode, problem)),
        FailureOutcome::Unknown => CommandError::Unknown(cause(mode, problem)),
    }
}

fn cause(mode: Mode, problem: ReceivedProblem) -> Cause {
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
fn reply<T>(mode: Mode, response: &Response, value: T) -> Result<Reply<T>, Cause> {
    let revision = text(&response.headers, header::REVISION)
        .and_then(|text| Revision::parse(mode, text).ok())
        .ok_or_else(|| {
            Cause::InvalidResponse(format!("status {} without a revision", response.status))
        })?;
    let share = |name| text(&response.headers, name).and_then(header::parse_share);
    let flag = |name| text(&response.headers, name).and_then(|text| text.parse().ok());
    let provenance = Provenance {
        peers: share(header::PEERS),
        is_sure: flag(header::SURE),
        staleness_ms: text(&response.headers, header::STALENESS_MS)
            .and_then(|text| text.parse().ok()),
        acks: share(header::ACKS),
        is_reserved: flag(header::RESERVED),
    };
    Ok(Reply { value, revision, provenance })
}

fn text<'h>(headers: &'h HeaderMap, name: &str) -> Option<&'h str> {
    headers.get(name)?.to_str().ok()
}

fn unreadable(response: &Response, reason: &DecodeError) -> Cause {
    Cause::InvalidResponse(format!("status {}: {reason}", response.status))
}
