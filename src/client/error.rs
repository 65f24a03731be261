//! The errors of a request, and what they prove about a command (protocol C3).
//!
//! A request makes attempts at one server after another, and its errors have three levels:
//!
//! - A [`Cause`] says why one attempt has failed, such as a timeout or a server without a leader.
//! - A [`CommandError`] adds whether that attempt may have been applied. A cause alone does not
//!   tell: a timeout is "not applied" before the request was sent, and "unknown" afterwards.
//! - An [`Error`] combines all attempts. It is "not applied" only if every attempt was.
//!
//! For example, server 1 receives a join and crashes, and server 2 refuses the connection. The
//! second attempt was not applied, but the first may have been, so the error is [`Error::Unknown`].
//!
//! A query changes nothing, so it has no such outcome, and fails with [`Error::NoResponse`].

use std::cmp::Reverse;
use std::convert::Infallible;
use std::ops::Deref;
use std::path::PathBuf;
use std::sync::Arc;
use std::{fmt, io};

use quorate_api::{Code, FailureReason, IdentError, Rejection, rejection_code};

/// The failure of a request. The variant says whether it may have been applied (protocol C3).
///
/// The message names every server that was tried. If the most important cause is a failed
/// connection, the [source](std::error::Error::source) is its [`io::Error`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Error {
    /// The registry rejected the request because of its current state. An earlier attempt of the
    /// same request may have been applied, and since undone by another client.
    Rejected(Box<Rejection>),
    /// The request was not applied, and never will be.
    NotApplied(Causes),
    /// The request may have been applied, or may still be applied until its deadline.
    Unknown(Causes),
    /// No server returned a result for a query.
    NoResponse(Causes),
    /// An argument is not a valid name, owner, id or message. Nothing was sent.
    Invalid(IdentError),
}

impl Error {
    /// Returns the registry's rejection, if this error is one.
    pub fn rejection(&self) -> Option<&Rejection> {
        match self {
            Error::Rejected(rejection) => Some(rejection),
            Error::NotApplied(_) | Error::Unknown(_) | Error::NoResponse(_) | Error::Invalid(_) => {
                None
            }
        }
    }

    /// Returns the most important of the servers' causes.
    pub fn cause(&self) -> Option<&Cause> {
        match self {
            Error::NotApplied(causes) | Error::Unknown(causes) | Error::NoResponse(causes) => {
                Some(causes.first())
            }
            Error::Rejected(_) | Error::Invalid(_) => None,
        }
    }

    /// Returns whether waiting may help: the servers were unreachable, overloaded, full or without
    /// a quorum. This does not imply that the command is idempotent.
    pub fn is_transient(&self) -> bool {
        match self.cause() {
            None | Some(Cause::Rejected { .. } | Cause::Outdated) => false,
            Some(_) => true,
        }
    }

    pub(crate) fn rejected(rejection: Rejection) -> Self {
        Error::Rejected(Box::new(rejection))
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::Rejected(rejection) => match &**rejection {
                Rejection::GuardFailed { name, .. } => {
                    write!(f, "rejected: the guard on {name} does not hold")
                }
                _ => write!(f, "rejected: {}", rejection_code(rejection).row().title),
            },
            Error::NotApplied(causes) => write!(f, "not applied: {causes}"),
            Error::Unknown(causes) => write!(f, "unknown, perhaps applied: {causes}"),
            Error::NoResponse(causes) if !self.is_transient() => write!(f, "rejected: {causes}"),
            Error::NoResponse(causes) => write!(f, "no response: {causes}"),
            Error::Invalid(reason) => reason.fmt(f),
        }
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        self.cause()?.source()
    }
}

impl From<IdentError> for Error {
    fn from(reason: IdentError) -> Self {
        Error::Invalid(reason)
    }
}

/// Lets [`IntoIdent`](crate::IntoIdent) accept values that need no parsing.
impl From<Infallible> for Error {
    fn from(never: Infallible) -> Self {
        match never {}
    }
}

/// The servers that were tried, and why each failed. There is at least one server, and the most
/// important cause comes first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Causes(Vec<(String, Cause)>);

impl Causes {
    /// Creates the causes of a request that was sent to only one server.
    pub fn of(server: impl Into<String>, cause: Cause) -> Self {
        Self(vec![(server.into(), cause)])
    }

    /// Wraps a non-empty list that has the most important cause first.
    pub(crate) fn of_all(all: Vec<(String, Cause)>) -> Self {
        assert!(!all.is_empty(), "at least one server was tried");
        Self(all)
    }

    /// Wraps a non-empty list, and puts the most important cause first.
    pub(crate) fn ranked(mut all: Vec<(String, Cause)>) -> Self {
        all.sort_by_key(|(_, cause)| Reverse(cause.rank()));
        Self::of_all(all)
    }

    /// Returns the URL of each server that was tried, with its cause.
    pub fn by_server(&self) -> &[(String, Cause)] {
        &self.0
    }

    /// Returns the most important cause.
    pub fn first(&self) -> &Cause {
        let (_, cause) = &self.0[0];
        cause
    }
}

impl fmt::Display for Causes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, (server, cause)) in self.0.iter().enumerate() {
            let separator = if index == 0 { "" } else { "; " };
            write!(f, "{separator}{server}: {cause}")?;
        }
        Ok(())
    }
}

/// The failure of a command at one server, which says whether the command may have been applied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CommandError {
    /// The command was not applied, and never will be.
    #[error("not applied: {0}")]
    NotApplied(Cause),
    /// The command may have been applied, or may still be applied.
    #[error("unknown, perhaps applied: {0}")]
    Unknown(Cause),
}

/// The reason why a request to one server has no result.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "each variant describes its fields")]
pub enum Cause {
    /// The server reported a failure.
    #[error("{}", describe(.0))]
    Server(FailureReason),
    /// The server rejected the request.
    #[error("{} {}: {}", .code.row().status, .code.row().text, .detail)]
    Rejected { code: Code, detail: String },
    /// There was no connection. Nothing was sent.
    #[error("no connection: {0}")]
    Unreachable(#[source] IoError),
    /// The connection broke after something was sent.
    #[error("connection lost: {0}")]
    Lost(#[source] IoError),
    /// The server did not respond within the client's timeout.
    #[error("timed out")]
    TimedOut,
    /// The response does not conform to the API. It may come from another program.
    #[error("cannot read the response: {0}")]
    InvalidResponse(String),
    /// A long list has failed after it began, for this reason.
    #[error(
        "the list is incomplete ({0}): try again, or ask for less, by a longer prefix or in pages"
    )]
    CutOff(#[source] Box<Cause>),
    /// The server is overloaded, and has given this advice. Only a client with
    /// [`explains_overload`](crate::CallOptions::explains_overload) gets this cause.
    #[error("429 overloaded: {0}")]
    Overloaded(String),
    /// The servers lack a feature that the request needs.
    #[error("too old for this request: upgrade the servers, and run `quorate cluster upgrade`")]
    Outdated,
}

impl Cause {
    /// Returns whether the server has responded with status 429.
    pub fn is_overloaded(&self) -> bool {
        matches!(
            self,
            Cause::Server(FailureReason::Overloaded)
                | Cause::Overloaded(_)
                | Cause::Rejected { code: Code::Overloaded, .. }
        )
    }

    /// Returns whether the server belongs to a different cluster than the client expects. Such a
    /// rejection says nothing about how the expected cluster would respond.
    pub(crate) fn is_wrong_cluster(&self) -> bool {
        matches!(self, Cause::Rejected { code: Code::WrongCluster, .. })
    }

    /// Returns whether a server rejected the client because of its own configuration, which may
    /// differ from that of the other servers (protocol H9).
    pub(crate) fn is_local_rejection(&self) -> bool {
        matches!(
            self,
            Cause::Rejected { code: Code::Unauthorized | Code::Forbidden | Code::UnknownHost, .. }
        )
    }

    /// Returns a rank that is higher for a more important cause. The order matters, because
    /// [`Error::is_transient`] looks only at the most important cause, and a caller that waits for
    /// a name gives up after an error that is not transient.
    pub(crate) fn rank(&self) -> u8 {
        match self {
            // One endpoint of another cluster must not make a caller give up while its own cluster
            // is down.
            Cause::Rejected { .. } if self.is_wrong_cluster() => 0,
            Cause::Unreachable(_) => 1,
            Cause::Lost(_) | Cause::TimedOut | Cause::CutOff(_) => 2,
            Cause::InvalidResponse(_) => 3,
            // One misconfigured server must not make a caller give up while the others are electing
            // a leader.
            Cause::Rejected { .. } if self.is_local_rejection() => 4,
            Cause::Server(_) | Cause::Overloaded(_) => 5,
            Cause::Rejected { .. } | Cause::Outdated => 6,
        }
    }

    /// Returns whether a server of the expected cluster rejected the request.
    pub(crate) fn is_rejected_by_cluster(&self) -> bool {
        matches!(self, Cause::Rejected { .. }) && !self.is_wrong_cluster()
    }
}

/// Describes a server's failure in a sentence.
fn describe(reason: &FailureReason) -> String {
    match reason {
        FailureReason::NoLeader => Code::NoLeader.row().title.to_owned(),
        FailureReason::NoQuorum => Code::NoQuorum.row().title.to_owned(),
        FailureReason::Starting => Code::Starting.row().title.to_owned(),
        FailureReason::Behind { applied } => {
            format!("{} It is at {applied}.", Code::Behind.row().title)
        }
        FailureReason::Overloaded => Code::Overloaded.row().title.to_owned(),
        FailureReason::Full => Code::Full.row().title.to_owned(),
        FailureReason::Timeout => Code::Timeout.row().title.to_owned(),
        FailureReason::NotLeader { leader: Some(leader) } => {
            format!("The leader is server {leader}.")
        }
        FailureReason::NotLeader { leader: None } => Code::NotLeader.row().title.to_owned(),
        FailureReason::Internal(what) => format!("{} {what}", Code::Internal.row().title),
    }
}

/// The error of a [`Call`](crate::Call) at one server. A query fails with a [`Cause`]. A command
/// fails with a [`CommandError`], which also says whether the command may have been applied.
///
/// The client sends and retries both kinds with the same code, and converts through this trait.
pub trait CallError: Sized {
    /// True if requests with this error type are treated as read-only.
    #[doc(hidden)]
    const IS_QUERY: bool;

    #[doc(hidden)]
    fn from_command_error(error: CommandError) -> Self;

    #[doc(hidden)]
    fn into_command_error(self) -> CommandError;
}

/// A query has nothing to apply, so each of its failures counts as "not applied".
impl CallError for Cause {
    const IS_QUERY: bool = true;

    fn from_command_error(error: CommandError) -> Self {
        let (CommandError::NotApplied(cause) | CommandError::Unknown(cause)) = error;
        cause
    }

    fn into_command_error(self) -> CommandError {
        CommandError::NotApplied(self)
    }
}

impl CallError for CommandError {
    const IS_QUERY: bool = false;

    fn from_command_error(error: CommandError) -> Self {
        error
    }

    fn into_command_error(self) -> CommandError {
        self
    }
}

/// The reason why a credential, cluster id or certificate cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "each variant describes its fields")]
pub enum AccessError {
    /// The access token is empty, or has characters other than visible ASCII.
    #[error("an access token must be one line of visible ASCII characters, and not empty")]
    Token,
    /// The cluster id has characters other than visible ASCII.
    #[error("a cluster id may contain only visible ASCII characters")]
    ClusterId,
    /// The CA certificate cannot be used.
    #[error("cannot use the CA certificate: {0}")]
    Roots(#[source] IoError),
    /// The client certificate or its private key cannot be used.
    #[error("cannot use the client certificate: {0}")]
    Identity(#[source] IoError),
    /// The file at `path` cannot be read.
    #[error("cannot read {}: {error}", path.display())]
    File {
        path: PathBuf,
        #[source]
        error: IoError,
    },
}

pub(crate) type BoxedError = Box<dyn std::error::Error + Send + Sync>;

/// A shared [`io::Error`], which can be cloned. Two of them are equal if their kinds and messages
/// are equal.
#[derive(Clone, Debug)]
pub struct IoError(Arc<io::Error>);

impl IoError {
    pub(crate) fn other(reason: impl Into<BoxedError>) -> Self {
        io::Error::other(reason).into()
    }
}

impl From<io::Error> for IoError {
    fn from(error: io::Error) -> Self {
        Self(Arc::new(error))
    }
}

impl Deref for IoError {
    type Target = io::Error;

    fn deref(&self) -> &io::Error {
        &self.0
    }
}

impl fmt::Display for IoError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl PartialEq for IoError {
    fn eq(&self, other: &Self) -> bool {
        self.kind() == other.kind() && self.to_string() == other.to_string()
    }
}

impl Eq for IoError {}
