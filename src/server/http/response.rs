//! Turns the results of the service into HTTP responses.
//!
//! A request to a registry gets either a reply or a failure:
//!
//! - A *reply* is the registry's decision. For a command, that is an [`Outcome`]: a success such as
//!   "granted", or a *rejection* such as "the name is taken". The headers of either give the
//!   revision and the *provenance*: how current and how widely replicated the result is.
//! - A *failure* means that the registry could not decide, for example without a leader.
//!
//! A success has a JSON body. Rejections and failures are sent as *problems* (RFC 9457). The
//! problem of a command has a field that is also called `outcome`, but is a [`FailureOutcome`]: the
//! command was certainly not applied, or that is unknown. That field and the problem's [`Code`]
//! determine the status, and whether the client may retry.

use std::slice;

use axum::body::{Body, Bytes};
use axum::http::header::{
    CONNECTION, CONTENT_TYPE, ETAG, HeaderName, HeaderValue, LOCATION, RETRY_AFTER,
};
use axum::http::{Method, Response, StatusCode, Uri};
use quorate_api::{
    Action, Code, Entry, FailureOutcome, FailureReason, Group, HiddenOwner, Mode, NodeId, Outcome,
    Problem, Provenance, QueryResult, REDIRECT_STATUS, Rejection, Reply, Revision, header, lease,
    outcome_status, rows, write,
};
use serde::Serialize;

use super::request::HttpRequest;
use super::request_error::RequestError;
use crate::registry::{CommandFailure, QueryFailure, WatchFailure};
use crate::service::WriteRules;

const REVISION: HeaderName = HeaderName::from_static(header::REVISION);
const PEERS: HeaderName = HeaderName::from_static(header::PEERS);
const SURE: HeaderName = HeaderName::from_static(header::SURE);
const ACKS: HeaderName = HeaderName::from_static(header::ACKS);
const RESERVED: HeaderName = HeaderName::from_static(header::RESERVED);
const INCARNATION: HeaderName = HeaderName::from_static(header::INCARNATION);
const STALENESS_MS: HeaderName = HeaderName::from_static(header::STALENESS_MS);

const ACCESS_CHANGED: &str =
    "this server is starting, or the access token has just been revoked or changed: try again";

/// The initial size of the buffer for a JSON body, in bytes. A longer body grows the buffer.
const JSON_CAPACITY: usize = 1_024;

/// The safety of repeating a failed request that might have been applied.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Retry {
    /// The first attempt does no harm, however late it is applied.
    Safe,
    /// A repetition could, for example, deliver a message twice.
    Unsafe,
}

impl Retry {
    /// Returns the safety of repeating commands, with a higher epoch if they have one.
    pub fn for_actions(actions: &[Action], rules: &WriteRules) -> Self {
        let WriteRules { epoch, guards, action } = rules;

        // The first attempt may have changed a guarded name, and the retry would then be rejected.
        // A repeated edit could undo that of another writer.
        if guards.is_some() || action.edits.is_some() {
            return Self::Unsafe;
        }

        let is_safe = |action: &Action| match epoch {
            Some(epoch) => action.retry_is_safe_under(&epoch.lease),
            None => action.retry_is_safe(),
        };
        if actions.iter().all(is_safe) { Self::Safe } else { Self::Unsafe }
    }
}

impl RequestError {
    /// Returns the problem for this error. The method is needed because only the problem of a
    /// command has a [`FailureOutcome`].
    pub fn respond(&self, method: &Method) -> Response<Body> {
        let outcome = is_command(method).then_some(FailureOutcome::NotApplied);

        // Nothing was applied, so the code alone decides whether a retry makes sense.
        let is_idempotent = false;
        // A detail may quote the request, in which an access token may have been misplaced.
        let detail = quorate_input::hide_tokens(&self.detail);
        let mut response = problem_response(&Problem {
            detail: Some(&detail),
            retryable: self.code.retryable(FailureOutcome::NotApplied, is_idempotent),
            ..Problem::of(self.code, outcome)
        });

        match self.code {
            // The rest of the body is not waited for, so no further request can follow it.
            Code::BodyLate | Code::TooLarge => close_after(&mut response),
            // Behind a TCP load balancer, only a new connection can reach another server.
            Code::WrongCluster => close_after(&mut response),
            _ => {}
        }
        response
    }
}

/// Returns whether a method may change something, so that its errors have a [`FailureOutcome`].
pub(super) fn is_command(method: &Method) -> bool {
    !matches!(*method, Method::GET | Method::HEAD | Method::OPTIONS)
}

impl HttpRequest {
    /// Returns the response to a single command, such as a registration.
    pub fn command_response(
        &self,
        mut result: Result<Reply<Outcome>, CommandFailure>,
        retry: Retry,
    ) -> Response<Body> {
        // Some outcomes come from a read, and have not lost their large metadata in the table.
        if let Some(entry) = result.as_mut().ok().and_then(|reply| reply.value.entry_mut()) {
            entry.meta.omit_if_large();
        }

        self.command_response_with(result, retry, |outcome, _| {
            let status = outcome_status(outcome);
            match outcome {
                Outcome::Granted { entry, hides } => {
                    self.entry_response(status, entry, hides.as_ref())
                }
                Outcome::Held { entry } => self.entry_response(status, entry, None),
                Outcome::Ended(ended) => json(status, write::ended(*ended)),
                Outcome::LeaseCreated { lease, ttl_ms } | Outcome::LeaseHeld { lease, ttl_ms } => {
                    // The response reports the whole TTL as the time that is left.
                    let expires_in_ms = *ttl_ms;
                    json(status, lease::created(lease, *ttl_ms, expires_in_ms))
                }
                Outcome::Rejected(rejection) => {
                    self.rejection_response(rejection, Some(FailureOutcome::NotApplied))
                }
            }
        })
    }

    /// Returns the response to any write. `build` makes the response if the registry has replied.
    pub fn command_response_with<T>(
        &self,
        result: Result<Reply<T>, CommandFailure>,
        retry: Retry,
        build: impl FnOnce(&T, &Revision) -> Response<Body>,
    ) -> Response<Body> {
        let (reason, outcome) = match result {
            Ok(reply) => return self.reply_response(&reply, build),
            Err(CommandFailure::NotApplied(reason)) => (reason, FailureOutcome::NotApplied),
            Err(CommandFailure::Unknown(reason)) => (reason, FailureOutcome::Unknown),
        };
        self.failure_response(&reason, Some(outcome), retry)
    }

    /// Returns the response to a request that the registry has rejected, for example because a name
    /// is taken.
    pub fn rejection_response(
        &self,
        rejection: &Rejection,
        outcome: Option<FailureOutcome>,
    ) -> Response<Body> {
        problem_response(&Problem::rejected(rejection, outcome).of_mode(self.mode))
    }

    /// Returns the response to a watch that could not begin.
    pub fn watch_failure_response(&self, failure: &WatchFailure) -> Response<Body> {
        match failure {
            WatchFailure::Compacted { oldest } => problem_response(&Problem {
                oldest: Some(oldest),
                detail: Some("watch again without a position, and ask for the state"),
                ..Problem::of(Code::RevisionCompacted, None)
            }),
            WatchFailure::Failed(reason) => self.failure_response(reason, None, Retry::Safe),
        }
    }

    /// Returns the response to a lookup, or to a list that has failed or was rejected.
    pub fn query_response(
        &self,
        result: Result<Reply<QueryResult>, QueryFailure>,
    ) -> Response<Body> {
        self.query_response_with(result, |value, revision| match value {
            QueryResult::Entry(entry) => self.entry_response(200, entry, None),
            QueryResult::Rejected(rejection) => self.rejection_response(rejection, None),
            list => json(200, list_body(list, None, revision)),
        })
    }

    /// Returns a response with one entry, whose revision is the `ETag`. As a row, the entry's
    /// metadata is copied without being parsed. A row has no column for a hidden owner.
    fn entry_response(
        &self,
        status: u16,
        entry: &Entry,
        hides: Option<&HiddenOwner>,
    ) -> Response<Body> {
        let wants_row = self.head.headers.get(header::ROWS).is_some_and(|value| value == "true");
        let mut response = if wants_row && hides.is_none() {
            typed_response(status, rows::CONTENT_TYPE, rows::write(slice::from_ref(entry), false))
        } else {
            json(status, write::entry(entry, hides))
        };

        let tag = match &entry.revision {
            Revision::Cp(revision) => ["\"", itoa::Buffer::new().format(*revision), "\""].concat(),
            Revision::Ap(text) => ["\"", text, "\""].concat(),
        };
        response.headers_mut().insert(ETAG, ascii_value(tag));
        response
    }

    /// Returns the response to any read. `build` makes the response if the registry has replied.
    pub fn query_response_with<T>(
        &self,
        result: Result<Reply<T>, QueryFailure>,
        build: impl FnOnce(&T, &Revision) -> Response<Body>,
    ) -> Response<Body> {
        match result {
            Ok(reply) => self.reply_response(&reply, build),
            Err(QueryFailure(reason)) => self.failure_response(&reason, None, Retry::Safe),
        }
    }

    /// Makes the response to a success or a rejection with `build`, and adds the reply's revision
    /// and provenance as headers.
    pub fn reply_response<T>(
        &self,
        reply: &Reply<T>,
        build: impl FnOnce(&T, &Revision) -> Response<Body>,
    ) -> Response<Body> {
        let mut response = build(&reply.value, &reply.revision);
        let headers = response.headers_mut();
        headers.insert(REVISION, revision_value(&reply.revision));

        let Provenance { peers, is_sure, acks, staleness_ms, is_reserved, incarnation } =
            &reply.provenance;
        if let Some(peers) = peers {
            headers.insert(PEERS, fraction_value(*peers));
        }
        if let Some(is_sure) = is_sure {
            headers.insert(SURE, flag_value(*is_sure));
        }
        if let Some(is_reserved) = is_reserved {
            headers.insert(RESERVED, flag_value(*is_reserved));
        }
        if let Some(acks) = acks {
            headers.insert(ACKS, fraction_value(*acks));
        }
        if let Some(staleness_ms) = staleness_ms {
            headers.insert(STALENESS_MS, number_value(*staleness_ms));
        }
        if let Some(incarnation) = incarnation {
            headers.insert(INCARNATION, number_value(*incarnation));
        }
        response
    }

    /// Returns the response to a request that failed: a problem, which is also a redirect if
    /// another node is known to lead. `outcome` is `None` for queries.
    pub fn failure_response(
        &self,
        reason: &FailureReason,
        outcome: Option<FailureOutcome>,
        retry: Retry,
    ) -> Response<Body> {
        let code = reason_code(reason);

        // Some reasons add a field to the body.
        let mut leader = None;
        let mut applied = None;
        let mut detail = None;
        match reason {
            FailureReason::NotLeader { leader: known } => leader = *known,
            FailureReason::Behind { applied: reached } => applied = Some(reached),
            FailureReason::Internal(message) => tracing::error!(what = message, "a request failed"),
            FailureReason::Full => detail = self.service().explain_full(self.mode),
            FailureReason::NoQuorum if self.mode == Mode::Ap && outcome.is_some() => {
                detail = Some("this server has the write, but fewer than w servers do".into());
            }
            FailureReason::Starting if self.service().requires_tokens() => {
                detail = Some(ACCESS_CHANGED.into());
            }
            FailureReason::NoLeader
            | FailureReason::NoQuorum
            | FailureReason::Starting
            | FailureReason::Overloaded
            | FailureReason::Timeout => {}
        }

        // HTTP clients repeat a redirected request by themselves, so a command that may have been
        // applied is never redirected.
        let leader_http = leader.and_then(|leader| self.url_of(leader));
        let may_redirect = outcome != Some(FailureOutcome::Unknown);
        let location = match &leader_http {
            Some(base) if may_redirect => redirect_url(base, &self.head.uri),
            _ => None,
        };
        let status = match (&location, outcome) {
            (Some(_), _) => REDIRECT_STATUS,
            (None, Some(outcome)) => code.status(outcome),
            (None, None) => code.query_status(),
        };

        let retry_is_safe = retry == Retry::Safe;
        let mut response = problem_response(&Problem {
            status,
            detail: detail.as_deref().or(reason_detail(reason)),
            retryable: code.retryable(outcome.unwrap_or(FailureOutcome::NotApplied), retry_is_safe),
            leader,
            leader_http: leader_http.as_deref(),
            applied,
            ..Problem::of(code, outcome)
        });

        let headers = response.headers_mut();
        if let Some(location) = location {
            headers.insert(LOCATION, location);
        }
        if let Some(applied) = applied {
            headers.insert(REVISION, revision_value(applied));
        }
        response
    }

    /// Returns the URL at which a node serves clients, if it is known.
    fn url_of(&self, node: NodeId) -> Option<String> {
        self.service().node_urls().find(|(id, _)| *id == node).map(|(_, url)| url)
    }
}

/// Returns the response to a failed query about a node as a whole.
pub(super) fn node_failure_response(reason: &FailureReason) -> Response<Body> {
    let code = reason_code(reason);
    problem_response(&Problem {
        status: code.query_status(),
        detail: reason_detail(reason),
        retryable: true,
        ..Problem::of(code, None)
    })
}

/// Writes one page of a list. `group` is set for a list of members.
pub(super) fn list_body(page: &QueryResult, group: Option<&Group>, revision: &Revision) -> Vec<u8> {
    match (page, group) {
        (QueryResult::Entries { entries, next }, Some(group)) => {
            write::members(group, entries, next.as_deref(), revision)
        }
        (QueryResult::Entries { entries, next }, None) => {
            write::names(entries, next.as_deref(), revision)
        }
        (QueryResult::Groups { groups, next }, _) => {
            write::groups(groups, next.as_deref(), revision)
        }
        (QueryResult::Lease(status), _) => lease::status(status, revision),
        (QueryResult::Leases { leases, next }, _) => lease::list(leases, next.as_deref(), revision),
        (QueryResult::Entry(_) | QueryResult::Rejected(_), _) => unreachable!("a list was read"),
    }
}

/// Returns a response with a JSON body.
pub(super) fn json(status: u16, body: impl Into<Vec<u8>>) -> Response<Body> {
    typed_response(status, "application/json", with_newline(body.into()))
}

/// Returns a 200 response with a value as its JSON body.
pub(super) fn ok_json(value: &impl Serialize) -> Response<Body> {
    json(200, write::bytes(JSON_CAPACITY, value))
}

/// Appends a newline, so that a shell prompt after `curl` starts on a new line.
fn with_newline(mut body: Vec<u8>) -> Vec<u8> {
    body.push(b'\n');
    body
}

/// Returns an error response in the format of RFC 9457.
pub(super) fn problem_response(problem: &Problem) -> Response<Body> {
    let mut response = typed_response(
        problem.status,
        "application/problem+json",
        with_newline(write::problem(problem)),
    );

    // The metrics count responses by code.
    response.extensions_mut().insert(problem.code);

    if matches!(problem.status, 429 | 503) {
        // In seconds: about the time that an election takes.
        response.headers_mut().insert(RETRY_AFTER, HeaderValue::from_static("1"));
    }
    response
}

/// Returns a response with a content type. Panics if `status` is not an HTTP status.
pub(super) fn typed_response(
    status: u16,
    content_type: &'static str,
    body: impl Into<Body>,
) -> Response<Body> {
    let mut response = Response::new(body.into());
    *response.status_mut() =
        StatusCode::from_u16(status).expect("callers pass valid HTTP statuses");

    // Later steps add several headers, which then need no further allocation.
    let headers = response.headers_mut();
    headers.reserve(10);
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

/// Closes the connection after this response.
pub(super) fn close_after(response: &mut Response<Body>) {
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
}

/// Returns the code for a reason. The client turns it back into the reason.
fn reason_code(reason: &FailureReason) -> Code {
    match reason {
        FailureReason::NoLeader => Code::NoLeader,
        FailureReason::NoQuorum => Code::NoQuorum,
        FailureReason::Starting => Code::Starting,
        FailureReason::Behind { .. } => Code::Behind,
        FailureReason::Overloaded => Code::Overloaded,
        FailureReason::Full => Code::Full,
        FailureReason::Timeout => Code::Timeout,
        FailureReason::NotLeader { .. } => Code::NotLeader,
        FailureReason::Internal(_) => Code::Internal,
    }
}

/// Returns an explanation for the reasons whose code alone does not say enough.
fn reason_detail(reason: &FailureReason) -> Option<&str> {
    match reason {
        FailureReason::Internal(message) => Some(message),
        FailureReason::Full => Some(
            "the request is larger than the room that is left, or the disks of other servers are \
             short of space: `quorate cluster` shows which",
        ),
        _ => None,
    }
}

/// Returns the URL of the same request at another node.
fn redirect_url(base: &str, uri: &Uri) -> Option<HeaderValue> {
    let path = uri.path_and_query()?;
    HeaderValue::from_str(&format!("{}{path}", base.trim_end_matches('/'))).ok()
}

fn revision_value(revision: &Revision) -> HeaderValue {
    match revision {
        Revision::Cp(revision) => number_value(*revision),
        Revision::Ap(text) => HeaderValue::from_str(text).expect("a revision is visible ASCII"),
    }
}

/// Formats a header value such as `2/3`.
fn fraction_value((part, total): (usize, usize)) -> HeaderValue {
    ascii_value([itoa::Buffer::new().format(part), "/", itoa::Buffer::new().format(total)].concat())
}

fn flag_value(is_set: bool) -> HeaderValue {
    HeaderValue::from_static(if is_set { "true" } else { "false" })
}

fn number_value(number: u64) -> HeaderValue {
    HeaderValue::from_str(itoa::Buffer::new().format(number)).expect("digits are visible ASCII")
}

fn ascii_value(text: String) -> HeaderValue {
    HeaderValue::from_maybe_shared(Bytes::from(text)).expect("the text is visible ASCII")
}
