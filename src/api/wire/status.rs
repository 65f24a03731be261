//! The table of error codes and their HTTP statuses. The server uses it to build responses, and the
//! client to interpret them.
//!
//! After an error, a client must know whether its command may have been applied
//! ([`FailureOutcome`]), and whether to send it again ([`CodeKind`]). The same cause can leave
//! either outcome: a leader may be lost before or after the command was sent to it. Such a code has
//! two statuses. For example:
//!
//! | code | outcome | status | retry? |
//! |---|---|---|---|
//! | `name_taken` | not applied | 409 | no, the result would be the same |
//! | `no_leader` | not applied | 503 | yes |
//! | `no_leader` | unknown | 504 | only if the command is idempotent |
//!
//! The file also formats the table for the documentation.
//!
//! To add an error code, add a variant to [`Code`], and a row at the same position of
//! [`CODE_TABLE`]. Any position will do, because a code is sent only as text. Then declare the code
//! in each route that can return it, in `src/server/http/`. A code that stands for a rejection is
//! also mapped in [`outcome`](super::outcome).

use std::fmt::Write;

/// The `code` of a problem body.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Code {
    // The registry rejected the request.
    /// The name is held by another owner, or by the same owner with another lease.
    NameTaken,
    /// The name is taken, and the registration waits in its queue.
    Queued,
    /// The requested entry or record does not exist.
    NotFound,
    /// The fencing token does not match the current grant.
    TokenStale,
    /// The entry has been changed or deleted since the revision in `If-Match`.
    RevisionStale,
    /// The name is registered, and the request had `If-None-Match: *`.
    NameExists,
    /// A guard of the write does not hold.
    GuardFailed,
    /// The member is bound to a live lease, and the request tried to join it again without one.
    MemberLeased,
    /// No lease with that id is known. In `ap`, it may not have been replicated yet.
    LeaseUnknown,
    /// The lease has expired or was revoked.
    LeaseExpired,
    /// The lease id is in use with another TTL or credential, or across a partition.
    LeaseTaken,
    /// A lease that is to linger would have more than 10,000 entries.
    LeaseFull,
    /// The lease belongs to another credential.
    LeaseForeign,
    /// The write has a lower epoch than its lease.
    EpochStale,
    /// The holder cannot be asked to yield, or the request has to be more specific.
    CannotYield,
    /// The cluster has no server with that id.
    NodeUnknown,
    /// The server was removed, and its id cannot be used again.
    NodeRemoved,
    /// A server does not meet the requirements for this change to the cluster.
    NodeUnfit,
    /// The learner has not caught up with the log yet.
    NodeBehind,
    /// The change would leave too few reachable voters for a quorum.
    QuorumAtRisk,
    /// No reachable, up-to-date voter can take over as leader.
    CannotLead,
    /// Another change to the cluster is in progress.
    ChangeUnderWay,
    /// A change of the credentials would break one of their rules or limits.
    CredentialRejected,
    /// The history no longer goes back to the requested revision.
    RevisionCompacted,
    /// `ap`: the server is not sure that it knows all live entries.
    Unsure,
    /// The registry has used its share of memory or disk.
    Full,

    // The request was rejected before it reached the registry.
    /// The request cannot be parsed, or has an invalid value.
    Malformed,
    /// The access token is missing or invalid.
    Unauthorized,
    /// The client's credential does not allow the request.
    Forbidden,
    /// The request comes from a web page whose origin is not allowed.
    ForeignOrigin,
    /// The server does not accept requests for that host name.
    UnknownHost,
    /// The server belongs to a different cluster than the client expects.
    WrongCluster,
    /// The API has no such path.
    NoSuchRoute,
    /// The path does not support the HTTP method.
    MethodNotAllowed,
    /// The request body did not arrive in time.
    BodyLate,
    /// The request body exceeds the size limit.
    TooLarge,
    /// The body is JSON, but not of the shape that the path expects.
    WrongShape,

    // The request produced no result. A command may or may not have been applied.
    /// The server has too many requests in progress.
    Overloaded,
    /// No leader is known, or the leader cannot be reached.
    NoLeader,
    /// The server cannot reach a majority of the cluster.
    NoQuorum,
    /// The server is starting and does not serve requests yet.
    Starting,
    /// The server has not applied the requested revision yet.
    Behind,
    /// Another server is the leader, and the request was not forwarded.
    NotLeader,
    /// The deadline passed before the result was known.
    Timeout,
    /// A bug, or a failing server.
    Internal,
}

/// The effect of a command that failed, as far as it is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum FailureOutcome {
    /// Not applied, and never will be.
    NotApplied,
    /// May have been applied, or may be applied later.
    Unknown,
}

impl FailureOutcome {
    /// Returns the `outcome` of a problem body.
    pub fn as_str(self) -> &'static str {
        match self {
            FailureOutcome::NotApplied => "not_applied",
            FailureOutcome::Unknown => "unknown",
        }
    }

    /// Parses the `outcome` of a problem body. Returns `None` for any other string.
    pub fn parse(text: &str) -> Option<Self> {
        [FailureOutcome::NotApplied, FailureOutcome::Unknown]
            .into_iter()
            .find(|outcome| outcome.as_str() == text)
    }
}

/// The class of an error code, which determines whether the request can be retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum CodeKind {
    /// The registry rejected the request. A retry gets the same response until an entry changes.
    Rejection,
    /// The request itself is at fault, for example its syntax or its access token. Sending it again
    /// does not help.
    RequestError,
    /// The request was rejected temporarily, and can be retried.
    Deferral,
    /// The request produced no result. It can be retried if it was not applied, or if it is
    /// idempotent.
    Failure,
}

/// One row of [`CODE_TABLE`]: what an error code means.
#[derive(Debug)]
pub struct CodeRow {
    /// The code that this row describes.
    pub code: Code,
    /// `code` in a problem body.
    pub text: &'static str,
    /// The class that determines whether the request can be retried.
    pub kind: CodeKind,
    /// The HTTP status of queries, and of commands that were not applied.
    pub status: u16,
    /// The HTTP status for commands that may have been applied, or `None` if this code always means
    /// "not applied".
    pub unknown: Option<u16>,
    /// The `title` of a problem body.
    pub title: &'static str,
}

/// Builds a row from positional arguments, which keeps the table compact.
const fn row(
    code: Code,
    text: &'static str,
    kind: CodeKind,
    status: u16,
    unknown: Option<u16>,
    title: &'static str,
) -> CodeRow {
    CodeRow { code, text, kind, status, unknown, title }
}

/// All error codes, in the order of [`Code`], which [`Code::row`] relies on. For a command, 429 and
/// 503 always mean "not applied", and 504 always means "unknown".
pub static CODE_TABLE: &[CodeRow] = {
    use Code::*;
    use CodeKind::*;
    // The columns: code, text, kind, status if not applied, status if unknown, title.
    &[
        row(NameTaken, "name_taken", Rejection, 409, None, "The name is taken."),
        row(
            Queued,
            "queued",
            Deferral,
            409,
            Some(409),
            "The name is taken, and you are in its queue.",
        ),
        row(NotFound, "not_found", Rejection, 404, None, "Not found."),
        row(
            TokenStale,
            "token_stale",
            Rejection,
            412,
            None,
            "The fencing token does not match the current grant.",
        ),
        row(
            RevisionStale,
            "revision_stale",
            Rejection,
            412,
            None,
            "The entry has changed since that revision.",
        ),
        row(NameExists, "name_exists", Rejection, 412, None, "The name is already registered."),
        row(GuardFailed, "guard_failed", Rejection, 412, None, "A guard does not hold."),
        row(
            MemberLeased,
            "member_leased",
            Rejection,
            409,
            None,
            "The member has a lease, and this join has none.",
        ),
        row(LeaseUnknown, "lease_unknown", Rejection, 404, None, "There is no lease with that id."),
        row(
            LeaseExpired,
            "lease_expired",
            Rejection,
            410,
            None,
            "The lease has expired or was revoked.",
        ),
        row(
            LeaseTaken,
            "lease_taken",
            Rejection,
            409,
            None,
            "That lease id is in use with another TTL or credential, or across a partition. Choose \
             another id.",
        ),
        row(
            LeaseFull,
            "lease_full",
            Rejection,
            409,
            None,
            "A lease that is to linger may have at most 10,000 entries. Use another lease.",
        ),
        row(
            LeaseForeign,
            "lease_foreign",
            Rejection,
            403,
            None,
            "The lease belongs to another credential.",
        ),
        row(
            EpochStale,
            "epoch_stale",
            Rejection,
            409,
            None,
            "The lease has a higher epoch than this write.",
        ),
        row(
            CannotYield,
            "cannot_yield",
            Rejection,
            409,
            None,
            "The holder was not asked to yield.",
        ),
        row(
            NodeUnknown,
            "node_unknown",
            Rejection,
            404,
            None,
            "The cluster has no server with that id.",
        ),
        row(
            NodeRemoved,
            "node_removed",
            Rejection,
            410,
            None,
            "That server was removed. Its id cannot be used again.",
        ),
        row(
            NodeUnfit,
            "node_unfit",
            Rejection,
            409,
            None,
            "A server does not meet the requirements for this change.",
        ),
        row(
            NodeBehind,
            "node_behind",
            Deferral,
            409,
            None,
            "The learner has not caught up with the log yet.",
        ),
        row(
            QuorumAtRisk,
            "quorum_at_risk",
            Deferral,
            409,
            None,
            "This change would leave too few reachable voters for a quorum.",
        ),
        row(
            CannotLead,
            "cannot_lead",
            Deferral,
            409,
            None,
            "No reachable, up-to-date voter can take over as leader.",
        ),
        row(
            ChangeUnderWay,
            "change_under_way",
            Deferral,
            409,
            None,
            "Another change to the cluster is in progress.",
        ),
        row(
            CredentialRejected,
            "credential_rejected",
            Rejection,
            409,
            None,
            "The cluster's credentials cannot be changed in this way.",
        ),
        row(
            RevisionCompacted,
            "revision_compacted",
            RequestError,
            410,
            None,
            "The history no longer goes back to that revision.",
        ),
        row(
            Unsure,
            "unsure",
            Deferral,
            503,
            None,
            "This server is not sure that it knows all live entries.",
        ),
        row(
            Full,
            "registry_full",
            Deferral,
            507,
            None,
            "The registry has used its share of memory or disk.",
        ),
        row(Malformed, "malformed", RequestError, 400, None, "The request is malformed."),
        row(
            Unauthorized,
            "unauthorized",
            RequestError,
            401,
            None,
            "This server requires a valid access token.",
        ),
        row(
            Forbidden,
            "forbidden",
            RequestError,
            403,
            None,
            "Your credential does not allow this.",
        ),
        row(
            ForeignOrigin,
            "foreign_origin",
            RequestError,
            403,
            None,
            "Web pages from that origin may not call this server.",
        ),
        row(
            UnknownHost,
            "unknown_host",
            RequestError,
            403,
            None,
            "This server does not accept requests for that host name.",
        ),
        // A deferral, because another of the client's endpoints may be in the expected cluster.
        row(
            WrongCluster,
            "wrong_cluster",
            Deferral,
            421,
            None,
            "This server belongs to another cluster.",
        ),
        row(NoSuchRoute, "no_such_route", RequestError, 404, None, "There is no such path."),
        row(
            MethodNotAllowed,
            "method_not_allowed",
            RequestError,
            405,
            None,
            "The path does not support this method.",
        ),
        row(BodyLate, "body_late", Deferral, 408, None, "The request body did not arrive in time."),
        row(TooLarge, "too_large", RequestError, 413, None, "The request body is too large."),
        row(
            WrongShape,
            "wrong_shape",
            RequestError,
            422,
            None,
            "The body is JSON, but not what this path expects.",
        ),
        row(
            Overloaded,
            "overloaded",
            Failure,
            429,
            Some(504),
            "This server has too many requests in progress.",
        ),
        row(
            NoLeader,
            "no_leader",
            Failure,
            503,
            Some(504),
            "No leader is known, or it cannot be reached.",
        ),
        row(
            NoQuorum,
            "no_quorum",
            Failure,
            503,
            Some(504),
            "This server cannot reach a quorum of the cluster.",
        ),
        row(
            Starting,
            "starting",
            Failure,
            503,
            Some(504),
            "This server is starting and does not serve requests yet.",
        ),
        row(
            Behind,
            "behind",
            Failure,
            503,
            Some(504),
            "This server has not applied that revision yet.",
        ),
        row(NotLeader, "not_leader", Failure, 503, Some(504), "Another server is the leader."),
        row(Timeout, "timeout", Failure, 503, Some(504), "Timed out before the result was known."),
        row(
            Internal,
            "internal",
            Failure,
            500,
            Some(500),
            "Internal error: a bug, or a server that is failing.",
        ),
    ]
};

impl Code {
    /// Returns the row of this code.
    pub fn row(self) -> &'static CodeRow {
        &CODE_TABLE[self as usize]
    }

    /// Returns whether the same request may succeed a moment later.
    pub fn is_transient(self) -> bool {
        matches!(self.row().kind, CodeKind::Deferral | CodeKind::Failure)
    }

    /// Parses the `code` of a problem body. Returns `None` if this release does not know it.
    pub fn parse(text: &str) -> Option<Self> {
        CODE_TABLE.iter().find(|row| row.text == text).map(|row| row.code)
    }

    /// Returns the HTTP status for a command.
    pub fn status(self, outcome: FailureOutcome) -> u16 {
        let row = self.row();
        match outcome {
            FailureOutcome::NotApplied => row.status,
            FailureOutcome::Unknown => row.unknown.unwrap_or(row.status),
        }
    }

    /// Returns the HTTP status for a query. A timeout is always 504, because a query has no outcome
    /// that the status would have to express.
    pub fn query_status(self) -> u16 {
        match self {
            Code::Timeout => 504,
            _ => self.row().status,
        }
    }

    /// Returns what a response with this code and status proves about a command. `claim` is the
    /// `outcome` field of its body.
    ///
    /// A response that does not match the table may come from a proxy, and proves nothing.
    pub fn outcome(self, status: u16, claim: Option<FailureOutcome>) -> FailureOutcome {
        let is_redirect = self == Code::NotLeader && status == REDIRECT_STATUS;
        let matches_table = status == self.row().status || is_redirect;

        if claim == Some(FailureOutcome::NotApplied) && matches_table {
            FailureOutcome::NotApplied
        } else {
            FailureOutcome::Unknown
        }
    }

    /// Returns whether the same request is safe to retry and may succeed.
    pub fn retryable(self, outcome: FailureOutcome, is_idempotent: bool) -> bool {
        match (self.row().kind, outcome) {
            (CodeKind::Rejection | CodeKind::RequestError, _) => false,
            (CodeKind::Deferral, _) | (CodeKind::Failure, FailureOutcome::NotApplied) => true,
            (CodeKind::Failure, FailureOutcome::Unknown) => is_idempotent,
        }
    }
}

/// The status of a `not_leader` response that redirects the client to the leader.
pub const REDIRECT_STATUS: u16 = 307;

/// Returns the table of codes as text, with one line for each code.
pub fn format_code_table() -> String {
    let mut text =
        String::from("code                 status  if unknown  sending it again    meaning\n");
    for row in CODE_TABLE {
        let unknown = match row.unknown {
            Some(status) => status.to_string(),
            None => "-".to_owned(),
        };
        let retry = match row.kind {
            CodeKind::Rejection | CodeKind::RequestError => "same result",
            CodeKind::Deferral => "safe",
            CodeKind::Failure => "safe / if safe",
        };

        writeln!(
            text,
            "{:<20} {:<7} {:<11} {:<19} {}",
            row.text, row.status, unknown, retry, row.title
        )
        .expect("writing to a String cannot fail");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_code_has_its_own_row_and_is_found_by_its_text() {
        for (at, row) in CODE_TABLE.iter().enumerate() {
            assert_eq!(row.code as usize, at);
            assert_eq!(row.code.row().code, row.code);
            assert_eq!(Code::parse(row.text), Some(row.code));
        }
    }

    #[test]
    fn a_503_never_hides_an_applied_write_and_a_504_never_claims_certainty() {
        for row in CODE_TABLE {
            assert_ne!(row.status, 504, "{}", row.text);
            assert!(!matches!(row.unknown, Some(429 | 503)), "{}", row.text);
        }
    }

    #[test]
    fn a_response_that_is_not_in_the_table_has_an_unknown_outcome() {
        assert_eq!(
            Code::NoLeader.outcome(503, Some(FailureOutcome::NotApplied)),
            FailureOutcome::NotApplied
        );
        assert_eq!(
            Code::NoLeader.outcome(502, Some(FailureOutcome::NotApplied)),
            FailureOutcome::Unknown
        );
        assert_eq!(Code::NoLeader.outcome(503, None), FailureOutcome::Unknown);
        assert_eq!(
            Code::Timeout.outcome(504, Some(FailureOutcome::NotApplied)),
            FailureOutcome::Unknown
        );
        assert_eq!(
            Code::Internal.outcome(500, Some(FailureOutcome::NotApplied)),
            FailureOutcome::NotApplied
        );
        assert_eq!(Code::Internal.outcome(500, None), FailureOutcome::Unknown);
    }
}
