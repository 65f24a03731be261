//! The steps that the handlers for names, groups, leases and messages share.
//!
//! A request is either a *command*, which changes the registry, or a *query*, which reads it. Its
//! handler calls one method of this file to read the input, builds an [`Action`] or a [`Query`],
//! and calls a second method, which runs it and returns the response:
//!
//! ```text
//! command:  read_command -> Action -> execute (or put_entry)
//! query:    read_query   -> Query  -> query (or list)
//! ```
//!
//! Reading a command may have to wait. Each *tenant* (a credential, or else a client address) may
//! have only a limited number of bytes of commands in progress, which is called its *window*. A
//! command is charged to that window by its estimated size in the log (protocol M7).

use std::slice;

use axum::body::Bytes;
use axum::http::Method;
use quorate_api::path::unquote;
use quorate_api::{
    Action, Consistency, Edit, Guard, GuardBody, LeaseEpoch, META_LEN_MAX, Meta, Mode, Query,
    Revision,
};
use tokio::time::Instant;

use super::handlers::leases::check_ttl;
use super::params::{
    self, CAUSE, EPOCH, GROUP, HIDDEN, LARGE_META, MIN_REVISION, NAME, Param, Params,
};
use super::request::HttpRequest;
use super::request_error::RequestError;
use super::response::Retry;
use super::route::HandlerResult;
use crate::limits::WindowKind;
use crate::registry::QueryOptions;
use crate::service::{NewEntry, WriteOptions, WriteRules};

/// The bytes of a command in the log, beyond those that its client has sent.
const COMMAND_OVERHEAD_BYTES: usize = 64;

/// The typical size of the commands that delete a whole page.
const PAGE_COMMAND_BYTES: usize = 64 * 1024;

/// The options, the other parameters and the body of a request that may change something.
type WriteInput<'a> = (WriteOptions, Params<'a>, Bytes);

impl HttpRequest {
    /// Reads a command, and charges its path and its body to the tenant's window. The path counts
    /// because it contains the name, or the group and the member.
    ///
    /// This is not an `async fn`, which would wrap the inner future in a second one on the path of
    /// every write.
    pub fn read_command(&self) -> impl Future<Output = Result<WriteInput<'_>, RequestError>> {
        self.read_options_and_body(Some(COMMAND_OVERHEAD_BYTES + self.head.uri.path().len()))
    }

    /// Reads a request that deletes a page of entries or leases. The request is short, but it is
    /// charged for the commands that it will cause.
    pub async fn read_page_command(&self) -> Result<WriteInput<'_>, RequestError> {
        self.read_options_and_body(Some(PAGE_COMMAND_BYTES)).await
    }

    /// Reads a keep-alive or a message. Neither enters the log, so this charges nothing.
    pub async fn read_unlogged_write(&self) -> Result<WriteInput<'_>, RequestError> {
        self.read_options_and_body(None).await
    }

    /// Reads the options and the body of a write. `logged_bytes` is what the request adds to the
    /// log besides its body, and is `None` if the request is not charged for that (protocol M7).
    async fn read_options_and_body(
        &self,
        logged_bytes: Option<usize>,
    ) -> Result<WriteInput<'_>, RequestError> {
        let mut params = self.params()?;
        let options = params.write_options()?;

        self.check_write_permission()?;
        self.check_quorum("w", options.acks)?;
        let body = self.read_body(options.deadline).await?;

        // All tenants share the leader's queues, so one tenant's excess has to wait here, where it
        // delays nobody else.
        if let Some(logged_bytes) = logged_bytes {
            let bytes = logged_bytes + body.len();
            self.reserve_in_window(WindowKind::of_command(bytes), bytes, options.deadline).await?;
        }
        Ok((options, params, body))
    }

    /// Checks the write permission for the name or group in the path, if there is one, so that a
    /// forbidden request is rejected before its body uses any memory. The service checks it again.
    fn check_write_permission(&self) -> Result<(), RequestError> {
        if self.caller().is_admin() {
            return Ok(());
        }

        let percent_encoded = self.raw_path_param(&NAME).or_else(|| self.raw_path_param(&GROUP));
        let Some(percent_encoded) = percent_encoded else { return Ok(()) };

        // The handler rejects a malformed path.
        let Ok(key) = unquote(percent_encoded) else { return Ok(()) };
        match self.caller().check_write(&key) {
            Err(forbidden) if !self.may_give_up() => Err(forbidden.into()),
            _ => Ok(()),
        }
    }

    /// Returns whether a request may be the release of an entry or the withdrawal of a waiter,
    /// which need no permission. Only the service can tell whether it is.
    fn may_give_up(&self) -> bool {
        let may_wait =
            self.head.headers.contains_key(EPOCH.name) || self.service().waiters_len() > 0;
        match self.head.method {
            Method::DELETE => true,
            Method::PUT => may_wait && self.has_body_of_at_most(2 * META_LEN_MAX),
            _ => false,
        }
    }

    /// Executes a command, and returns the response.
    pub fn execute(
        &self,
        action: Action,
        options: WriteOptions,
    ) -> impl Future<Output = HandlerResult> {
        self.execute_by(action, WriteRules::default(), options)
    }

    pub async fn execute_by(
        &self,
        action: Action,
        mut rules: WriteRules,
        options: WriteOptions,
    ) -> HandlerResult {
        rules.epoch = self.read_epoch(slice::from_ref(&action))?;
        rules.action.is_late = self.is_late()?;
        self.check_large_meta(slice::from_ref(&action))?;
        check_edits(slice::from_ref(&action), &rules)?;

        let retry = Retry::for_actions(slice::from_ref(&action), &rules);
        let result =
            self.service().execute(self.caller(), self.mode, action, rules, options).await?;
        Ok(self.command_response(result, retry))
    }

    /// Validates the field `guards` of a body.
    pub fn read_guards(
        &self,
        bodies: Option<&[GuardBody]>,
    ) -> Result<Option<Vec<Guard>>, RequestError> {
        let guards = bodies.map(|bodies| GuardBody::parse_all(self.mode, bodies)).transpose();
        guards.map_err(|error| RequestError::malformed(error.to_string()))
    }

    /// Parses the guards of a single command, which cannot be about a prefix.
    pub fn read_name_guards(
        &self,
        bodies: Option<&[GuardBody]>,
    ) -> Result<Option<Vec<Guard>>, RequestError> {
        if bodies.into_iter().flatten().any(|body| body.prefix.is_some()) {
            return Err(RequestError::malformed("send a guard on a prefix in a batch"));
        }
        self.read_guards(bodies)
    }

    /// Makes a command that has been read count like a page, because it visits many names.
    pub async fn count_as_page(&self, len: usize, deadline: Instant) -> Result<(), RequestError> {
        drop(self.take_window_permit());
        let bytes = len.max(PAGE_COMMAND_BYTES);
        self.reserve_in_window(WindowKind::of_command(bytes), bytes, deadline).await?;
        self.begin_bulk_command(deadline).await
    }

    /// Rejects large metadata that the request has not announced.
    pub fn check_large_meta(&self, actions: &[Action]) -> Result<(), RequestError> {
        // A program whose watchers rely on their events must not lose its metadata unawares.
        let is_large = actions.iter().filter_map(Action::meta).any(Meta::is_large);
        if is_large && self.header_flag(&LARGE_META)? != Some(true) {
            return Err(RequestError::too_large(
                "metadata has at most 16 KiB. For up to 700 KiB, which lists and watches omit, \
                 send the header Quorate-Large-Meta: true",
            ));
        }
        Ok(())
    }

    /// Reads the epoch of a write with these commands. `ap` enforces none (protocol C6).
    pub fn read_epoch(&self, actions: &[Action]) -> Result<Option<LeaseEpoch>, RequestError> {
        if self.mode == Mode::Ap {
            return Ok(None);
        }
        let Some(text) = self.header(&EPOCH)? else { return Ok(None) };
        let epoch = text.parse::<LeaseEpoch>()?;

        let mut leases = actions.iter().filter_map(Action::lease_used);
        if let Some(other) = leases.find(|lease| **lease != epoch.lease) {
            return Err(RequestError::malformed(format!(
                "Quorate-Epoch is for the lease {}, but the write uses {other}: send the epoch of \
                 that lease",
                epoch.lease
            )));
        }
        Ok(Some(epoch))
    }

    /// Returns whether the client says that it cleans up after its deadline (protocol C23).
    pub fn is_late(&self) -> Result<bool, RequestError> {
        match self.header(&CAUSE)? {
            None => Ok(false),
            Some("expiry") => Ok(self.mode == Mode::Cp),
            Some(_) => Err(RequestError::malformed("Quorate-Cause must be expiry, or absent")),
        }
    }

    /// Executes an action that registers a name or joins a group. With `ttl_ms`, it also creates a
    /// lease for the entry.
    pub async fn put_entry(
        &self,
        action: Action,
        ttl_ms: Option<u64>,
        rules: WriteRules,
        options: WriteOptions,
    ) -> HandlerResult {
        let Some(ttl_ms) = ttl_ms else {
            return self.execute_by(action, rules, options).await;
        };

        if rules.action.edits.is_some() {
            return Err(RequestError::malformed("edit= needs an existing lease instead of ttl_ms"));
        }
        if action.lease_bound_to().is_some() {
            return Err(RequestError::malformed(
                "pass either ttl_ms for a new lease, or lease for an existing one",
            ));
        }
        if self.read_epoch(&[])?.is_some() {
            return Err(RequestError::malformed(
                "ttl_ms creates a new lease, which has no epoch yet: leave Quorate-Epoch out",
            ));
        }
        check_ttl(ttl_ms)?;
        self.check_large_meta(slice::from_ref(&action))?;

        // Boxed, so that the future of an ordinary write does not grow.
        let result = Box::pin(self.service().acquire(
            self.caller(),
            self.mode,
            NewEntry { action, ttl_ms, rules },
            options,
            self.take_window_permit(),
        ))
        .await?;

        // A retry is not safe, because it would create another lease.
        Ok(self.command_response(result, Retry::Unsafe))
    }

    /// Parses and checks a query's options. Returns them with the parameters that are left for the
    /// handler.
    pub fn read_query(&self) -> Result<(QueryOptions, Params<'_>), RequestError> {
        let mut params = self.params()?;
        let mut options = params.query_options()?;
        if self.mode == Mode::Cp {
            options.include_hidden = self.header_flag(&HIDDEN)? == Some(true);
            options.large_meta = self.header_flag(&LARGE_META)?;
        }

        if let Some(position) = &options.min_revision {
            self.check_revision(&MIN_REVISION, &position.revision)?;
        }

        if let Consistency::Quorum(nodes) = options.consistency {
            self.check_quorum("r", nodes)?;
        }

        Ok((options, params))
    }

    /// Rejects a quorum of more nodes than the cluster has. It would fail with `no_quorum`, which
    /// clients would retry in vain.
    fn check_quorum(&self, param: &str, nodes: usize) -> Result<(), RequestError> {
        if nodes > 1
            && let Some(max) = self.service().quorum_max(self.caller(), self.mode)?
            && nodes > max
        {
            return Err(RequestError::malformed(format!(
                "{param}={nodes} is more than the cluster's size: use {param}={max} at most"
            )));
        }
        Ok(())
    }

    /// Rejects a revision that the registry has never issued, such as one of the other mode.
    pub fn check_revision(&self, param: &Param, revision: &Revision) -> Result<(), RequestError> {
        if self.service().may_have_issued(self.caller(), self.mode, revision)? {
            return Ok(());
        }

        let reason =
            format!("not a revision of {}: use a revision from a response or an event", self.mode);
        Err(params::invalid_value(param, &revision.to_string(), reason))
    }

    /// Executes a lookup, and returns the response.
    pub async fn query(&self, query: Query, options: &QueryOptions) -> HandlerResult {
        let result = self.service().query(self.caller(), self.mode, query, options).await?;
        Ok(self.query_response(result))
    }
}

/// Rejects an edit whose owner does not have the form of a value's.
pub(super) fn check_edits(actions: &[Action], rules: &WriteRules) -> Result<(), RequestError> {
    let Some(stem) = &rules.action.edits else { return Ok(()) };
    for action in actions {
        if let Action::Register { owner, lease, .. } = action
            && Edit::of(stem, owner, lease.as_ref()).is_none()
        {
            return Err(RequestError::malformed(format!(
                "with edit=, an owner is \"{stem}:\" or the lease and \":\", followed by 32 \
                 hexadecimal digits"
            )));
        }
    }
    Ok(())
}
