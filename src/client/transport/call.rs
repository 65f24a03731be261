//! API requests as values. Each is defined here once: how it is encoded, how its response is
//! parsed, and whether it may be retried.

use std::collections::BTreeMap;
use std::time::Duration;

use hyper::Method;
use quorate_api::path::quote;
use quorate_api::{
    AcknowledgedBody, Action, ChangedBody, ClusterStatus, Code, ConflictsBody, CredentialBody,
    CredentialName, DeletePrefixBody, DeletedPageBody, Faults, KeepAliveReply, LeaderBody, LeaseId,
    MemberBody, MessageBody, Mode, NameSelection, NodeId, Outcome, Query, QueryResult, ReadyBody,
    Recipient, RecordId, Rejection, RemovedBody, Reply, RevokedLeasesBody, SelfCheckBody,
    SnapshotBody, Token, TransferBody, UpgradeBody, UsageBody, batch, lease, message, write,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;

use super::access::AccessToken;
use super::connection::Response;
use super::options::CallOptions;
use super::request::{self, PreparedRequest};
use super::response;
use crate::error::{Cause, CommandError, IoError};

/// A request that has not been sent yet. It yields a `T`, or fails at a server with an `E`.
///
/// There are two ways to send it. [`Client::call`](crate::Client::call) fails over between servers.
/// [`ServerClient::call`](crate::ServerClient::call) makes one attempt at one server.
///
/// ```no_run
/// # async fn example(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
/// use quorate_client::Call;
///
/// let cluster = client.call(Call::cluster()).await?;
/// println!("the leader is {:?}", cluster.leader);
/// # Ok(()) }
/// ```
#[must_use = "nothing is sent before `call`"]
pub struct Call<'a, T, E> {
    /// Builds the request for each attempt, because the request carries the remaining timeout.
    pub(crate) request: MakeRequest<'a, E>,
    pub(crate) read: ReadResponse<'a, T, E>,
    pub(crate) resend: Resend,
    pub(crate) target: Target,
    /// The access token to send instead of the client's own.
    pub(crate) token: Option<&'a AccessToken>,
}

impl<T, E> std::fmt::Debug for Call<'_, T, E> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Call")
            .field("resend", &self.resend)
            .field("target", &self.target)
            .finish_non_exhaustive()
    }
}

type MakeRequest<'a, E> =
    Box<dyn Fn(&CallOptions) -> Result<PreparedRequest, E> + Send + Sync + 'a>;
type ReadResponse<'a, T, E> = Box<dyn Fn(&Response) -> Result<T, E> + Send + Sync + 'a>;

/// When a request may be retried after a failed attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Resend {
    /// Only if the attempt was certainly not applied.
    IfNotApplied,
    /// Even if the attempt may have been applied, because the request is idempotent (protocol C6).
    Always,
    /// Even while the attempt is under way, because a late duplicate is harmless (protocol H10).
    Hedged,
    /// Like `Hedged`, but a lease is at stake: the request is sent in place of probes, and there is
    /// no long backoff after `overloaded`.
    Promptly,
    /// Like `Always`, but any rejection is final, even a transient one.
    UntilRejected,
}

impl Resend {
    /// Returns the retry policy for a request, given whether it is idempotent.
    fn if_safe(retry_is_safe: bool) -> Self {
        if retry_is_safe { Resend::Always } else { Resend::IfNotApplied }
    }

    pub fn is_hedged(self) -> bool {
        matches!(self, Resend::Hedged | Resend::Promptly)
    }
}

/// The node that must receive a request.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Target {
    AnyNode,
    /// The request is a membership change. `removes` is the node that it removes, if any.
    Leader {
        removes: Option<NodeId>,
    },
}

impl<'a, T, E> Call<'a, T, E> {
    pub(crate) fn new(
        resend: Resend,
        request: impl Fn(&CallOptions) -> Result<PreparedRequest, E> + Send + Sync + 'a,
        read: impl Fn(&Response) -> Result<T, E> + Send + Sync + 'a,
    ) -> Self {
        Self {
            request: Box::new(request),
            read: Box::new(read),
            resend,
            target: Target::AnyNode,
            token: None,
        }
    }

    /// Sends the request with this access token, which may be empty, and never with the client's
    /// own. This is for programs that forward requests.
    pub fn with_access_token(self, token: &'a AccessToken) -> Self {
        Self { token: Some(token), ..self }
    }

    /// Never retries the request once it may have been applied, even if it is idempotent. The
    /// outcome of a retry does not show whether the first attempt or another client made the
    /// change.
    pub fn at_most_once(self) -> Self {
        Self { resend: Resend::IfNotApplied, ..self }
    }
}

/// Requests to a registry. A rejection by the registry is a result, not an error.
impl<'a> Call<'a, (), ()> {
    /// Executes one command.
    pub fn execute(mode: Mode, action: &'a Action) -> Call<'a, Reply<Outcome>, CommandError> {
        Call::new(
            Resend::if_safe(action.retry_is_safe()),
            move |options| Ok(request::command(mode, action, options)),
            move |response| response::outcome(mode, action, response),
        )
    }

    /// Executes one command that restores an entry. In `ap`, a name then needs no reservation.
    pub(crate) fn restore(
        mode: Mode,
        action: &'a Action,
    ) -> Call<'a, Reply<Outcome>, CommandError> {
        let request = move |options: &CallOptions| {
            let mut prepared = request::command(mode, action, options);
            if mode == Mode::Ap && matches!(action, Action::Register { .. }) {
                prepared.path.push_str("&reserve=false");
            }
            Ok(prepared)
        };

        Call { request: Box::new(request), ..Call::execute(mode, action) }
    }

    /// Executes up to 1,000 commands in order, and returns the outcome of each. Lease commands are
    /// not allowed. A rejected command does not stop the others. `cp` applies either the whole
    /// batch or none of it.
    pub fn batch(mode: Mode, actions: &'a [Action]) -> Call<'a, Reply<Vec<Outcome>>, CommandError> {
        let request = move |options: &CallOptions| {
            let Some(body) = batch::commands(actions) else {
                let reason = "a batch cannot contain lease commands".to_owned();
                return Err(CommandError::NotApplied(Cause::Unreachable(IoError::other(reason))));
            };
            let mut prepared = request::post(mode, format!("/v1/{mode}/batch"), body, options);
            request::push_acks(&mut prepared.path, mode, options);
            Ok(prepared)
        };
        Call::new(
            Resend::if_safe(actions.iter().all(Action::retry_is_safe)),
            request,
            move |response| {
                let reply = response::result(mode, response, |body| {
                    batch::read_results(mode, actions, body)
                })?;
                Ok(Reply {
                    value: not_rejected(reply.value)?,
                    revision: reply.revision,
                    provenance: reply.provenance,
                })
            },
        )
    }

    /// Deletes or counts one page of the entries under a prefix.
    pub fn delete_prefix(
        mode: Mode,
        deletion: &'a DeletePrefixBody,
    ) -> Call<'a, Reply<DeletedPageBody>, CommandError> {
        let request = move |options: &CallOptions| {
            let mut prepared = request::post(
                mode,
                format!("/v1/{mode}/delete-prefix"),
                write::bytes(256, deletion),
                options,
            );
            request::push_acks(&mut prepared.path, mode, options);
            Ok(prepared)
        };
        Call::new(Resend::if_safe(deletion.dry_run), request, move |response| {
            let reply = response::result(mode, response, |body| {
                Ok(serde_json::from_slice::<DeletedPageBody>(body)?)
            })?;
            Ok(Reply {
                value: not_rejected(reply.value)?,
                revision: reply.revision,
                provenance: reply.provenance,
            })
        })
    }

    /// Runs one query.
    pub fn query(mode: Mode, query: &'a Query) -> Call<'a, Reply<QueryResult>, Cause> {
        Call::new(
            Resend::Hedged,
            move |options| Ok(request::query(mode, query, options)),
            move |response| response::query_result(mode, query, response),
        )
    }

    /// Checks whether names have changed since the position of an earlier check, with the
    /// consistency of a query.
    pub fn changed(
        mode: Mode,
        names: &'a NameSelection,
        since: Option<&'a str>,
    ) -> Call<'a, ChangedBody, Cause> {
        Call::new(
            Resend::Hedged,
            move |options| Ok(request::changed(mode, names, since, options)),
            move |response| match response.status {
                200 => response::plain(response),
                _ => Err(response::failure(mode, response)),
            },
        )
    }

    /// Renews a lease, and checks whether it still holds the entries with these fencing `tokens`
    /// (up to 1,000). `seen` lists conflict records that need not be reported again. Count the
    /// expiry time in the reply from when the request was sent.
    pub fn keep_alive(
        mode: Mode,
        id: &'a LeaseId,
        tokens: &'a [Token],
        seen: &'a [RecordId],
    ) -> Call<'a, Result<KeepAliveReply, Rejection>, CommandError> {
        let Call { request, read, resend, target, token } =
            Call::keep_alive_reply(mode, id, tokens, seen);
        Call {
            request,
            read: Box::new(move |response| Ok(read(response)?.value)),
            resend,
            target,
            token,
        }
    }

    /// Renews a lease, and also returns the information in the response headers.
    pub(crate) fn keep_alive_reply(
        mode: Mode,
        id: &'a LeaseId,
        tokens: &'a [Token],
        seen: &'a [RecordId],
    ) -> Call<'a, Reply<Result<KeepAliveReply, Rejection>>, CommandError> {
        let path = move || format!("/v1/{mode}/leases/{}/keepalive", quote(id.as_str()));
        Call::new(
            Resend::Promptly,
            move |options| {
                Ok(request::post(mode, path(), lease::keep_alive(tokens, seen), options))
            },
            move |response| {
                response::result(mode, response, |body| lease::read_kept_alive(mode, body))
            },
        )
    }

    /// Renews up to 1,000 leases, and returns their results in the same order.
    pub fn keep_alive_each(
        mode: Mode,
        ids: &'a [LeaseId],
        seen: &'a [RecordId],
    ) -> Call<'a, Vec<Result<KeepAliveReply, Rejection>>, CommandError> {
        let path = move || format!("/v1/{mode}/leases/keepalive");
        let read = move |body: &[u8]| lease::read_kept_alive_each(mode, ids, body);
        Call::new(
            Resend::Promptly,
            move |options| {
                Ok(request::post(mode, path(), lease::keep_alive_each(ids, seen), options))
            },
            move |response| not_rejected(response::result(mode, response, read)?.value),
        )
    }

    /// Revokes one page of the leases of a credential. Only admins may do so. `after` is the `next`
    /// of the page before.
    pub fn revoke_leases_of(
        mode: Mode,
        credential: &CredentialName,
        after: Option<&str>,
    ) -> Call<'a, RevokedLeasesBody, CommandError> {
        let after = after.map(|after| format!("after={}&", quote(after))).unwrap_or_default();
        let path = format!("/v1/{mode}/credentials/{}/leases?{after}", quote(credential.as_str()));
        change(Target::AnyNode, Method::DELETE, path, NO_BODY)
    }

    /// Sends a JSON message to a name or group, and returns the number of inboxes that received it.
    pub fn message(
        mode: Mode,
        to: &'a Recipient,
        text: &'a RawValue,
    ) -> Call<'a, Result<u64, Rejection>, CommandError> {
        let path = move || match to {
            Recipient::Name(name) => format!("/v1/{mode}/names/{}/messages", quote(name.as_str())),
            Recipient::Group(group) => {
                format!("/v1/{mode}/groups/{}/messages", quote(group.as_str()))
            }
        };
        let body = move || write::bytes(32 + text.get().len(), &MessageBody { message: text });
        Call::new(
            // A retry could deliver the message twice.
            Resend::IfNotApplied,
            move |options| Ok(request::post(mode, path(), body(), options)),
            move |response| Ok(response::result(mode, response, message::read_sent)?.value),
        )
    }
}

/// Requests to a node.
impl<'a> Call<'a, (), ()> {
    /// Returns the cluster's status as the node sees it.
    pub fn cluster() -> Call<'a, ClusterStatus, Cause> {
        ask_node(Method::GET, "/v1/cluster?".to_owned(), NO_BODY)
    }

    /// Returns the mode that the server uses for paths without a mode.
    pub fn default_mode() -> Call<'a, Mode, Cause> {
        // A server rejects this limit, and names its mode in the response. A valid request would
        // need a quorum or a permission.
        let request = |_: &CallOptions| Ok(PreparedRequest::get("/v1/leases?limit=0".to_owned()));
        Call::new(Resend::Hedged, request, response::mode)
    }

    /// Makes the server test whether it can write to `cp` and open new connections to its peers,
    /// which can take 4 s.
    pub fn self_check() -> Call<'a, SelfCheckBody, Cause> {
        ask_node(Method::GET, "/v1/cluster/self-check?".to_owned(), NO_BODY)
    }

    /// Returns the rights of the client's credential.
    pub fn credential() -> Call<'a, CredentialBody, Cause> {
        ask_node(Method::GET, "/v1/credential?".to_owned(), NO_BODY)
    }

    /// Returns the rights of the client's credential, from a server at which they pass a check. A
    /// failed check counts as that server's rejection, so the others are asked too (protocol H9).
    pub fn checked_credential(
        check: impl Fn(&CredentialBody) -> Result<(), String> + Send + Sync + 'a,
    ) -> Call<'a, CredentialBody, Cause> {
        let read = move |response: &Response| {
            let rights = response::plain(response)?;
            check(&rights).map_err(|detail| Cause::Rejected { code: Code::Forbidden, detail })?;
            Ok(rights)
        };
        Call { read: Box::new(read), ..Self::credential() }
    }

    /// Returns the usage by credential and by prefix. Requires an admin. The node scans all its
    /// entries, so a large registry needs a long timeout.
    pub fn usage() -> Call<'a, UsageBody, Cause> {
        ask_node(Method::GET, "/v1/usage?".to_owned(), NO_BODY)
    }

    /// Checks whether the node is ready in this mode, or in both modes for `None`.
    pub fn ready(mode: Option<Mode>) -> Call<'a, ReadyBody, Cause> {
        let mode = mode.map(|mode| format!("mode={mode}&")).unwrap_or_default();
        ask_node(Method::GET, format!("/readyz?{mode}"), NO_BODY)
    }

    /// Lists a page of the `ap` conflict records that the node knows.
    pub fn conflicts(after: Option<&str>, limit: usize) -> Call<'a, ConflictsBody, Cause> {
        let after = after.map(|after| format!("after={}&", quote(after))).unwrap_or_default();
        ask_node(Method::GET, format!("/v1/ap/conflicts?limit={limit}&{after}"), NO_BODY)
    }

    /// Acknowledges a conflict record, so that its loser is no longer notified. This is idempotent.
    pub fn acknowledge_conflict(id: &str) -> Call<'a, AcknowledgedBody, Cause> {
        ask_node(Method::POST, format!("/v1/ap/conflicts/{}/ack?", quote(id)), NO_BODY)
    }

    /// Returns the faults that are injected at the node.
    pub fn faults() -> Call<'a, Faults, Cause> {
        ask_node(Method::GET, "/v1/faults?".to_owned(), NO_BODY)
    }

    /// Replaces the faults that are injected at the node.
    pub fn set_faults(faults: &'a Faults) -> Call<'a, Faults, Cause> {
        ask_node(Method::PUT, "/v1/faults?".to_owned(), Some(faults))
    }

    /// Checks which peers respond to the node within `wait`, subject to the injected faults. If any
    /// peer does not respond, the request takes the whole `wait`.
    pub fn probe(wait: Duration) -> Call<'a, BTreeMap<NodeId, bool>, Cause> {
        let path = format!("/v1/faults/probe?timeout_ms={}", wait.as_millis());
        Call::new(Resend::Always, move |_| Ok(PreparedRequest::get(path.clone())), response::plain)
    }
}

/// Cluster changes. They can be sent to any server, and all are idempotent. Any rejection is final,
/// even a transient one, and is reported as "not applied" with [`Cause::Rejected`].
impl<'a> Call<'a, (), ()> {
    /// Raises the cluster version to the highest that all members support. This cannot be undone.
    pub fn upgrade() -> Call<'a, UpgradeBody, CommandError> {
        change(
            Target::Leader { removes: None },
            Method::POST,
            "/v1/cluster/upgrade?".to_owned(),
            NO_BODY,
        )
    }

    /// Promotes a learner that has caught up to a voter.
    pub fn promote_node(id: NodeId) -> Call<'a, MemberBody, CommandError> {
        change(
            Target::Leader { removes: None },
            Method::POST,
            format!("/v1/cluster/nodes/{id}/promote?"),
            NO_BODY,
        )
    }

    /// Removes a node permanently. Its id cannot be reused.
    pub fn remove_node(id: NodeId) -> Call<'a, RemovedBody, CommandError> {
        change(
            Target::Leader { removes: Some(id) },
            Method::DELETE,
            format!("/v1/cluster/nodes/{id}?"),
            NO_BODY,
        )
    }

    /// Transfers leadership to a voter, or to the most suitable voter for `None`.
    pub fn transfer_leader(to: Option<NodeId>) -> Call<'a, LeaderBody, CommandError> {
        change(
            Target::AnyNode,
            Method::POST,
            "/v1/cluster/transfer-leader?".to_owned(),
            Some(TransferBody { to }),
        )
    }

    /// Makes the responding server write its `cp` table to disk now.
    pub fn take_snapshot() -> Call<'a, SnapshotBody, CommandError> {
        change(Target::AnyNode, Method::POST, "/v1/cluster/snapshot?".to_owned(), NO_BODY)
    }
}

const NO_BODY: Option<()> = None;

/// Builds a request that is independent of the mode. `path` must end with `?` or `&`.
pub(crate) fn ask_node<'a, T: DeserializeOwned + 'a>(
    method: Method,
    path: String,
    body: Option<impl Serialize + Send + Sync + 'a>,
) -> Call<'a, T, Cause> {
    let resend = if method == Method::GET { Resend::Hedged } else { Resend::Always };
    let request = move |options: &CallOptions| {
        Ok(request::plain(method.clone(), &path, body.as_ref(), options.timeout))
    };
    Call::new(resend, request, response::plain)
}

/// Builds a request that changes the cluster. `path` must end with `?` or `&`.
fn change<'a, T: DeserializeOwned + 'a>(
    target: Target,
    method: Method,
    path: String,
    body: Option<impl Serialize + Send + Sync + 'a>,
) -> Call<'a, T, CommandError> {
    let request = move |options: &CallOptions| {
        Ok(request::plain(method.clone(), &path, body.as_ref(), options.timeout))
    };
    Call { target, ..Call::new(Resend::UntilRejected, request, response::change) }
}

/// Treats the rejection of a whole multi-item request as an unknown outcome, because the registry
/// only rejects individual items.
fn not_rejected<T>(result: Result<T, Rejection>) -> Result<T, CommandError> {
    result.map_err(|rejection| {
        CommandError::Unknown(Cause::InvalidResponse(format!(
            "a rejection that does not match the request: {rejection:?}"
        )))
    })
}
