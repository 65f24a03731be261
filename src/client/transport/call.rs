//! API requests as values.
//!
//! A [`Call`] combines three things: a function that encodes the request, a function that parses
//! the response, and a [`Resend`] policy that says when a retry is safe. The code that sends and
//! retries requests therefore needs no knowledge of any particular request.
//!
//! The type comes first, and the rest of the file lists the requests to a registry and to
//! a node. The `()` in `impl Call<'a, (), ()>` is only a
//! placeholder, so that `Call::cluster()` needs no type arguments.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use hyper::Method;
use quorate_api::path::quote;
use quorate_api::{
    AcknowledgedBody, Action, ChangedBody, ClusterStatus, Code, ConflictsBody, CredentialBody,
    CredentialName, DecodeError, DeletePrefixBody, DeletedPageBody, Faults, Guard, KeepAliveReply,
    LeaseId, LeaseTerms, MessageBody, Mode, Name, NameSelection, NodeId, Outcome, Query,
    QueryResult, ReadyBody, Recipient, RecordId, Rejection, Reply, RevokedLeasesBody,
    SelfCheckBody, Token, UsageBody, batch, lease, message, write,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;

use super::access::AccessToken;
use super::batching::Batchable;
use super::connection::Response;
use super::epoch::OwnLease;
use super::list_stream::ListStream;
use super::options::CallOptions;
use super::request::{self, BODY_CAPACITY, PreparedRequest};
use super::response;
use crate::error::{Cause, CommandError, IoError};

/// The body of a request that has none.
pub(crate) const NO_BODY: Option<()> = None;
/// The room for the JSON object around a message, in bytes.
const MESSAGE_OVERHEAD: usize = 32;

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
    /// The encoder. It runs for each attempt, because the request carries the remaining timeout.
    pub(crate) request: MakeRequest<'a, E>,
    /// The parser of a response, whatever its status is.
    pub(crate) read: ReadResponse<'a, T, E>,
    pub(crate) resend: Resend,
    pub(crate) target: Target,
    /// The access token to send instead of the client's own.
    pub(crate) token: Option<&'a AccessToken>,
    /// The lease whose epoch each attempt carries.
    pub(crate) lease: Option<&'a OwnLease>,
    /// The guards and the commands of a guarded write, by which a client finds that lease.
    pub(crate) guarded: Option<(&'a [Guard], &'a [Action])>,
    /// The content of the request, if its attempts may share requests with others.
    pub(crate) batchable: Option<Batchable<'a>>,
}

impl<T, E> fmt::Debug for Call<'_, T, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Call")
            .field("resend", &self.resend)
            .field("target", &self.target)
            .finish_non_exhaustive()
    }
}

type MakeRequest<'a, E> =
    Box<dyn Fn(&CallOptions) -> Result<PreparedRequest, E> + Send + Sync + 'a>;
type ReadResponse<'a, T, E> = Box<dyn Fn(&Response) -> Result<T, E> + Send + Sync + 'a>;

/// The condition under which a request may be sent again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Resend {
    /// Only if the attempt was certainly not applied.
    IfNotApplied,
    /// Even if the attempt may have been applied, because a late one is harmless (protocol C6).
    Always,
    /// Even while the attempt is under way, because a late duplicate is harmless (protocol H10).
    Hedged,
    /// Like `Hedged`, but a lease is at stake: the request is sent in place of probes, and there is
    /// no long backoff after `overloaded`.
    Promptly,
    /// Like `Always`, but the server holds the request, so its duration is no round trip.
    Waiting,
    /// Like `Always`, but any rejection is final, even a transient one.
    UntilRejected,
}

impl Resend {
    pub(super) fn if_idempotent(is_idempotent: bool) -> Self {
        if is_idempotent { Resend::Always } else { Resend::IfNotApplied }
    }

    /// Returns whether a slow attempt keeps running while the next server is asked.
    pub fn is_hedged(self) -> bool {
        matches!(self, Resend::Hedged | Resend::Promptly)
    }
}

/// The node that must receive a request.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Target {
    AnyNode,
    /// The request changes the members or the credentials. `removes` is a node that it removes.
    Leader {
        removes: Option<NodeId>,
    },
}

impl<'a, T, E> Call<'a, T, E> {
    pub(super) fn new(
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
            lease: None,
            guarded: None,
            batchable: None,
        }
    }

    /// Passes the result of each parsed response through `convert`, together with that response.
    pub(crate) fn map_result<U>(
        self,
        convert: impl Fn(Result<T, E>, &Response) -> Result<U, E> + Send + Sync + 'a,
    ) -> Call<'a, U, E>
    where
        T: 'a,
        E: 'a,
    {
        let Call { request, read, resend, target, token, lease, guarded, batchable } = self;
        let read = Box::new(move |response: &Response| convert(read(response), response));
        Call { request, read, resend, target, token, lease, guarded, batchable }
    }

    /// Makes the call of this action a write under a lease, which fails over if that is safe.
    pub(crate) fn under(self, lease: &'a OwnLease, action: &Action) -> Self {
        let resend = Resend::if_idempotent(lease.may_resend(action));
        Self { resend, lease: Some(lease), ..self }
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

    /// Makes the registrations and joins of a write in `cp` keep the metadata, if their owner or
    /// member already has the entry. In `ap`, that is malformed.
    pub fn keeping_meta(self) -> Self
    where
        E: 'a,
    {
        self.amended(|request| request.path.push_str("&keep_meta=true"))
    }

    /// Makes a write or the deletion of a prefix an [`Edit`](quorate_api::Edit) of the values with
    /// this stem. It is never retried once it may have been applied.
    pub fn editing(self, stem: &'a str) -> Self
    where
        E: 'a,
    {
        let batchable = self.batchable;
        let call = self.amended(move |request| request.path += &format!("&edit={}", quote(stem)));
        Self { batchable, ..call.at_most_once() }
    }

    /// Says that the holder ends its names because it could not renew its lease in time. The
    /// history of `cp` then shows an expiry instead of a release.
    pub fn after_expiry(self) -> Self
    where
        E: 'a,
    {
        self.amended(PreparedRequest::blame_expiry)
    }

    /// Changes the request of each attempt, which then shares no request with others.
    pub(crate) fn amended(self, amend: impl Fn(&mut PreparedRequest) + Send + Sync + 'a) -> Self
    where
        E: 'a,
    {
        let encode = self.request;
        let request = Box::new(move |options: &CallOptions| {
            let mut request = encode(options)?;
            amend(&mut request);
            Ok(request)
        });
        Self { request, batchable: None, ..self }
    }
}

/// Requests to a registry. A rejection by the registry is a result, not an error.
impl<'a> Call<'a, (), ()> {
    /// Executes one command.
    pub fn execute(mode: Mode, action: &'a Action) -> Call<'a, Reply<Outcome>, CommandError> {
        let call = Call::new(
            Resend::if_idempotent(action.retry_is_safe()),
            move |options| Ok(request::command(mode, action, options)),
            move |response| response::parse_command(mode, action, response),
        );
        Call { batchable: Batchable::write(mode, action), ..call }
    }

    /// Executes a `CreateLease` in `cp`, which gives these terms to a new or an existing lease.
    pub fn create_lease_with_terms(
        action: &'a Action,
        terms: &'a LeaseTerms,
    ) -> Call<'a, Reply<Outcome>, CommandError> {
        Call::execute(Mode::Cp, action).amended(move |request| {
            if let Action::CreateLease { lease, ttl_ms, .. } = action {
                request.body = lease::create(lease.as_ref(), *ttl_ms, Some(terms));
            }
        })
    }

    /// Executes one command that restores an entry. In `ap`, a name then needs no reservation,
    /// so that hundreds of names can be restored quickly (protocol H4).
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

    /// Registers a name in `cp`, and waits in its queue for up to `wait` (protocol C21).
    pub(crate) fn register_in_turn(
        action: &'a Action,
        lease: &'a OwnLease,
        wait: Duration,
    ) -> Call<'a, Reply<Outcome>, CommandError> {
        let request = move |options: &CallOptions| {
            Ok(request::waiting(wait, options, |it| request::command(Mode::Cp, action, it)))
        };
        let call = Call::execute(Mode::Cp, action);
        Call { request: Box::new(request), resend: Resend::Waiting, lease: Some(lease), ..call }
    }

    /// Executes up to 1,000 commands in order, and returns the outcome of each. Lease commands are
    /// not allowed. A rejected command does not stop the others. `cp` applies either the whole
    /// batch or none of it.
    pub fn batch(mode: Mode, actions: &'a [Action]) -> Call<'a, Reply<Vec<Outcome>>, CommandError> {
        let request = move |options: &CallOptions| batch_request(mode, actions, None, options);
        let read = move |response: &Response| {
            parse_bulk_write(mode, response, |body| batch::read_results(mode, actions, body))
        };

        let is_idempotent = actions.iter().all(Action::retry_is_safe);
        Call::new(Resend::if_idempotent(is_idempotent), request, read)
    }

    /// Executes up to 1,000 commands as a transaction in `cp`: if a guard does not hold, or a
    /// command is rejected, nothing is applied. It is never retried once it may have been applied.
    /// Without commands, it only checks the guards.
    pub fn guarded_batch(
        mode: Mode,
        guards: &'a [Guard],
        actions: &'a [Action],
    ) -> Call<'a, Reply<Result<Vec<Outcome>, Rejection>>, CommandError> {
        let call = Call::new(
            Resend::if_idempotent(actions.is_empty()),
            move |options| batch_request(mode, actions, Some(guards), options),
            move |response| {
                response::parse_write(mode, response, |it| batch::read_results(mode, actions, it))
            },
        );
        let batchable = Batchable::guarded(mode, guards, actions);
        Call { guarded: Some((guards, actions)), batchable, ..call }
    }

    /// Deletes or counts one page of the entries under a prefix.
    pub fn delete_prefix(
        mode: Mode,
        deletion: &'a DeletePrefixBody,
    ) -> Call<'a, Reply<DeletedPageBody>, CommandError> {
        let request = move |options: &CallOptions| {
            let path = format!("/v1/{mode}/delete-prefix");
            let body = write::bytes(BODY_CAPACITY, deletion);
            let mut prepared = request::post(mode, path, body, options);
            request::push_acks(&mut prepared.path, mode, options);
            Ok(prepared)
        };

        let read = move |response: &Response| {
            parse_bulk_write(mode, response, |body| Ok(serde_json::from_slice(body)?))
        };

        // A repeated deletion could hit entries that were created after the first one.
        Call::new(Resend::if_idempotent(deletion.dry_run), request, read)
    }

    /// Runs one query.
    pub fn query(mode: Mode, query: &'a Query) -> Call<'a, Reply<QueryResult>, Cause> {
        let call = Call::new(
            Resend::Hedged,
            move |options| Ok(request::query(mode, query, options)),
            move |response| response::parse_query(mode, query, response),
        );
        Call { batchable: Batchable::query(mode, query), ..call }
    }

    /// Begins to read a whole list, which may be too long to keep in memory. The `limit` of the
    /// query matters only to a server before 0.8.0, which fails if the list has a further page.
    pub fn whole_list(mode: Mode, query: &'a Query) -> Call<'a, Reply<ListStream>, Cause> {
        Call::new(
            Resend::Hedged,
            move |options| Ok(request::whole_list(mode, query, options)),
            move |response| ListStream::begin(mode, query, response),
        )
    }

    /// Looks up several names in one read. A name has no result if the server has not read it, for
    /// example because it is forbidden.
    pub fn lookup(
        mode: Mode,
        names: &'a [Name],
    ) -> Call<'a, Reply<Vec<Option<QueryResult>>>, Cause> {
        Call::new(
            Resend::Hedged,
            move |options| Ok(request::lookup(mode, names, options)),
            move |response| response::parse_lookup(mode, names.len(), response),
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
                200 => response::parse_plain(response),
                _ => Err(response::failure(mode, response)),
            },
        )
    }

    /// Works like [`Call::changed`], and also asks which names have changed.
    pub fn changed_names(
        mode: Mode,
        names: &'a NameSelection,
        since: Option<&'a str>,
    ) -> Call<'a, ChangedBody, Cause> {
        Call::changed(mode, names, since).amended(|request| request.path.push_str("&list=true"))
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
        Call::keep_alive_reply(mode, id, tokens, seen).map_result(|reply, _| Ok(reply?.value))
    }

    /// Renews a lease, and also returns the information in the response headers.
    pub(crate) fn keep_alive_reply(
        mode: Mode,
        id: &'a LeaseId,
        tokens: &'a [Token],
        seen: &'a [RecordId],
    ) -> Call<'a, Reply<Result<KeepAliveReply, Rejection>>, CommandError> {
        let request = move |options: &CallOptions| {
            let path = format!("/v1/{mode}/leases/{}/keepalive", quote(id.as_str()));
            Ok(request::post(mode, path, lease::keep_alive(tokens, seen), options))
        };
        let read = move |response: &Response| {
            response::parse_write(mode, response, |body| lease::read_kept_alive(mode, body))
        };
        Call::new(Resend::Promptly, request, read)
    }

    /// Renews up to 1,000 leases, and returns their results in the same order.
    pub fn keep_alive_each(
        mode: Mode,
        ids: &'a [LeaseId],
        seen: &'a [RecordId],
    ) -> Call<'a, Vec<Result<KeepAliveReply, Rejection>>, CommandError> {
        let request = move |options: &CallOptions| {
            let path = format!("/v1/{mode}/leases/keepalive");
            Ok(request::post(mode, path, lease::keep_alive_each(ids, seen), options))
        };
        let read = move |response: &Response| {
            let parse_body = |body: &[u8]| lease::read_kept_alive_each(mode, ids, body);
            Ok(parse_bulk_write(mode, response, parse_body)?.value)
        };
        Call::new(Resend::Promptly, request, read)
    }

    /// Revokes one page of the leases of a credential. Only admins may do so. `after` is the `next`
    /// of the page before.
    pub fn revoke_leases_of(
        mode: Mode,
        credential: &CredentialName,
        after: Option<&str>,
    ) -> Call<'a, RevokedLeasesBody, CommandError> {
        let after = after_parameter(after);
        let path = format!("/v1/{mode}/credentials/{}/leases?{after}", quote(credential.as_str()));

        // An abandoned attempt could revoke leases that were created in the meantime.
        change(Target::AnyNode, Method::DELETE, path, NO_BODY).at_most_once()
    }

    /// Sends a JSON message to a name or group, and returns the number of inboxes that received it.
    pub fn message(
        mode: Mode,
        to: &'a Recipient,
        text: &'a RawValue,
    ) -> Call<'a, Result<u64, Rejection>, CommandError> {
        let request = move |options: &CallOptions| {
            let path = match to {
                Recipient::Name(name) => {
                    format!("/v1/{mode}/names/{}/messages", quote(name.as_str()))
                }
                Recipient::Group(group) => {
                    format!("/v1/{mode}/groups/{}/messages", quote(group.as_str()))
                }
            };
            let capacity = MESSAGE_OVERHEAD + text.get().len();
            let body = write::bytes(capacity, &MessageBody { message: text });
            Ok(request::post(mode, path, body, options))
        };

        let read = move |response: &Response| {
            Ok(response::parse_write(mode, response, message::read_sent)?.value)
        };

        // A retry after an unknown outcome could deliver the message twice.
        Call::new(Resend::IfNotApplied, request, read)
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
        // Every credential may make this query, and every response to it names the mode. The short
        // timeout keeps a server without a quorum from delaying a command that needs none.
        let path = "/v1/groups?timeout_ms=250&limit=1&prefix=~mode";
        let request = |_: &CallOptions| Ok(PreparedRequest::get(path.to_owned()));
        Call::new(Resend::Hedged, request, response::parse_mode)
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

    /// Works like [`Call::credential`], and also returns the id of the server's cluster.
    #[doc(hidden)]
    pub fn credential_and_cluster() -> Call<'a, (CredentialBody, Option<String>), Cause> {
        let add_cluster = |rights: Result<_, _>, response: &Response| {
            Ok((rights?, response::cluster_id(response)))
        };
        Self::credential().map_result(add_cluster)
    }

    /// Returns the rights of the client's credential, from a server at which they pass a check. A
    /// failed check counts as that server's rejection, so the others are asked too (protocol H9).
    pub fn checked_credential(
        check: impl Fn(&CredentialBody) -> Result<(), String> + Send + Sync + 'a,
    ) -> Call<'a, CredentialBody, Cause> {
        Self::credential().map_result(move |rights, _| {
            let rights = rights?;
            check(&rights).map_err(|detail| Cause::Rejected { code: Code::Forbidden, detail })?;
            Ok(rights)
        })
    }

    /// Returns the usage by credential and by prefix. Requires `inspect`. The node scans all its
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
        let after = after_parameter(after);
        ask_node(Method::GET, format!("/v1/ap/conflicts?limit={limit}&{after}"), NO_BODY)
    }

    /// Acknowledges a conflict record, so that its loser is no longer notified. This is idempotent.
    pub fn acknowledge_conflict(id: &str) -> Call<'a, AcknowledgedBody, CommandError> {
        let path = format!("/v1/ap/conflicts/{}/ack?", quote(id));
        change(Target::AnyNode, Method::POST, path, NO_BODY)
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
        Call::new(
            Resend::Always,
            move |_| Ok(PreparedRequest::get(path.clone())),
            response::parse_plain,
        )
    }
}

fn batch_request(
    mode: Mode,
    actions: &[Action],
    guards: Option<&[Guard]>,
    options: &CallOptions,
) -> Result<PreparedRequest, CommandError> {
    let Some(body) = batch::guarded_commands(actions, guards) else {
        let reason = "a batch cannot contain lease commands".to_owned();
        return Err(CommandError::NotApplied(Cause::Unreachable(IoError::other(reason))));
    };
    let mut prepared = request::post(mode, format!("/v1/{mode}/batch"), body, options);
    request::push_acks(&mut prepared.path, mode, options);
    request::announce_large_meta(&mut prepared, actions, options);
    Ok(prepared)
}

/// Builds an idempotent request that is independent of the mode. `path` must end with `?` or `&`.
pub(crate) fn ask_node<'a, T: DeserializeOwned + 'a>(
    method: Method,
    path: String,
    body: Option<impl Serialize + Send + Sync + 'a>,
) -> Call<'a, T, Cause> {
    // Only a read is hedged, because a late duplicate of a write could undo a newer write.
    let resend = if method == Method::GET { Resend::Hedged } else { Resend::Always };
    let request = move |options: &CallOptions| {
        Ok(request::plain(method.clone(), &path, body.as_ref(), options.timeout))
    };
    Call::new(resend, request, response::parse_plain)
}

/// Builds an idempotent write that is independent of the mode, such as a change of the cluster.
/// `path` must end with `?` or `&`.
pub(super) fn change<'a, T: DeserializeOwned + 'a>(
    target: Target,
    method: Method,
    path: String,
    body: Option<impl Serialize + Send + Sync + 'a>,
) -> Call<'a, T, CommandError> {
    let request = move |options: &CallOptions| {
        Ok(request::plain(method.clone(), &path, body.as_ref(), options.timeout))
    };
    Call { target, ..Call::new(Resend::UntilRejected, request, response::parse_change) }
}

/// Parses the response to a write of many items. The registry rejects only individual items, so a
/// rejection of the whole request is an invalid response, and leaves the outcome unknown.
fn parse_bulk_write<T>(
    mode: Mode,
    response: &Response,
    parse_body: impl FnOnce(&[u8]) -> Result<T, DecodeError>,
) -> Result<Reply<T>, CommandError> {
    let Reply { value, revision, provenance } = response::parse_write(mode, response, parse_body)?;
    match value {
        Ok(value) => Ok(Reply { value, revision, provenance }),
        Err(rejection) => {
            let reason = format!("a rejection that does not match the request: {rejection:?}");
            Err(CommandError::Unknown(Cause::InvalidResponse(reason)))
        }
    }
}

/// Returns the parameter that continues a list, with a trailing `&`. The first page needs none.
fn after_parameter(after: Option<&str>) -> String {
    match after {
        Some(after) => format!("after={}&", quote(after)),
        None => String::new(),
    }
}
