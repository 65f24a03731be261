//! The ordinary requests of clients: commands, keep-alives, queries, watches and messages.
//!
//! Each method wraps one call to a backend, usually the registry of the requested mode (`cp` or
//! `ap`). A command, for example, passes through these steps:
//!
//! - Check that the client may write the name or group.
//! - Attach the client's credential. A lease belongs to the credential that has created it, and the
//!   registry rejects its use by another one, except for an admin.
//! - Call the registry, and give up shortly after the deadline.
//! - Record the result in the metrics and the audit log.
//!
//! The outer `Result` of a method is the permission check, and the inner one is the backend's.

use std::sync::Arc;

use quorate_api::{
    Action, Consistency, Entry, FailureReason, Guard, KeepAliveReply, LeaseEpoch, Mode, Name,
    NameHistory, Outcome, Owner, Query, QueryResult, Recipient, Rejection, Reply, Revision,
    WatchRequest,
};
use quorate_table::ActionOptions;
use tokio::time::{Instant, timeout_at};

use super::audit::AuditedRequest;
use super::principal::{Forbidden, Principal};
use super::visibility::{self, VisibleWatch};
use super::{Service, by_deadline};
use crate::limits::WindowPermit;
use crate::messages::InboxReader;
use crate::registry::{
    CommandFailure, CommandOptions, KeepAlive, QueryFailure, QueryOptions, WatchFailure,
    grants_name,
};

/// The failure of a command that has no response by its deadline, and may have been applied.
pub(super) const NO_RESPONSE: CommandFailure = CommandFailure::Unknown(FailureReason::Timeout);

/// A registry's response to a command that has passed the permission check.
pub(super) type CommandResult<T> = Result<Reply<T>, CommandFailure>;

/// The part of [`CommandOptions`] that a client may choose.
#[derive(Clone, Copy, Debug)]
pub struct WriteOptions {
    pub deadline: Instant,
    /// `cp`: whether a follower forwards the command to the leader.
    pub forward: bool,
    /// `ap`: how many nodes, including this one, should have the command before the response.
    pub acks: usize,
    /// `ap`: whether to reserve a free name at its *arbiter*, a node chosen by hashing the name, so
    /// that two nodes do not grant the name together (protocol A16).
    pub reserves: bool,
}

/// The parts of a write, beside its actions, that only `cp` has.
#[derive(Clone, Debug, Default)]
pub struct WriteRules {
    /// The epoch that orders the write after its client's abandoned attempts (protocol C6).
    pub epoch: Option<LeaseEpoch>,
    /// The guards without which nothing is applied (protocol C22).
    pub guards: Option<Vec<Guard>>,
    /// The options of the action, or of each action of a batch.
    pub action: ActionOptions,
}

impl WriteRules {
    pub(super) fn check_permissions(&self, caller: &Principal) -> Result<(), Forbidden> {
        check_readable(caller, self.guards.as_deref().unwrap_or_default())
    }
}

/// Rejects a guard on names that the client may not read, which its failure would reveal.
fn check_readable(caller: &Principal, guards: &[Guard]) -> Result<(), Forbidden> {
    guards.iter().try_for_each(|guard| match guard {
        Guard::Token(name, _) | Guard::Revision(name, _) | Guard::Absent(name) => {
            caller.check_read(name.as_str())
        }
        Guard::Prefix { prefix, .. } => caller.check_read_prefix(prefix),
    })
}

impl WriteOptions {
    /// Adds the credential whose leases the client may use. Rejects an unknown client.
    pub(super) fn on_behalf_of(
        self,
        caller: &Principal,
        rules: WriteRules,
    ) -> Result<CommandOptions, Forbidden> {
        let Self { deadline, forward, acks, reserves } = self;
        let by = caller.lease_scope()?;
        rules.check_permissions(caller)?;

        let WriteRules { epoch, guards, action } = rules;
        Ok(CommandOptions {
            deadline,
            forward,
            acks,
            reserves,
            by,
            author: caller.name(),
            admission: caller.admission(),
            epoch,
            guards,
            action,
        })
    }
}

impl Service {
    /// Applies one command. The credential in a command about a lease is replaced by the client's.
    pub async fn execute(
        &self,
        caller: &Principal,
        mode: Mode,
        mut action: Action,
        rules: WriteRules,
        options: WriteOptions,
    ) -> Result<CommandResult<Outcome>, Forbidden> {
        let permission = authorize(caller, &mut action);
        let options = options.on_behalf_of(caller, rules)?;

        // Boxed, so that the future of an ordinary write does not grow.
        if let Err(forbidden) = permission {
            return Box::pin(self.give_up(caller, mode, action, &options)).await.ok_or(forbidden);
        }

        // The audit record exists before the command starts, so that it is logged even if the
        // client disconnects and this future is dropped.
        let audited = AuditedRequest::begin_command(caller, mode, &action, &options);

        let executing = self.registry(mode).execute(action, &options);
        let executing = by_deadline(options.deadline, NO_RESPONSE, executing);
        let result = self.meter().commands.of(mode).time(executing).await;

        // A name that was granted without a reservation may be in conflict (protocol A16).
        if result.as_ref().is_ok_and(|reply| reply.provenance.is_reserved == Some(false)) {
            self.meter().unreserved_grants.inc();
        }

        if let Some(audited) = audited {
            audited.end_command(result.as_ref().map(|reply| &reply.value));
        }
        Ok(result)
    }

    /// Applies commands in order, or none if one of them is forbidden.
    pub async fn batch(
        &self,
        caller: &Principal,
        mode: Mode,
        mut actions: Vec<Action>,
        rules: WriteRules,
        options: WriteOptions,
    ) -> Result<CommandResult<Vec<Outcome>>, Forbidden> {
        let options = options.on_behalf_of(caller, rules)?;
        for action in &mut actions {
            if let Err(forbidden) = authorize(caller, action) {
                match Box::pin(self.is_own_release(caller, mode, action, options.deadline)).await {
                    Ok(true) => {}
                    Ok(false) => return Err(forbidden),
                    Err(failure) => return Ok(Err(failure)),
                }
            }
        }

        // Only some commands are logged, so each record needs the index of its outcome.
        let mut audited = Vec::new();
        for (index, action) in actions.iter().enumerate() {
            if let Some(record) = AuditedRequest::begin_command(caller, mode, action, &options) {
                audited.push((index, record));
            }
        }

        let executing = self.registry(mode).batch(actions, &options);
        let executing = by_deadline(options.deadline, NO_RESPONSE, executing);
        let result = self.meter().commands.of(mode).time(executing).await;

        // In `ap`, a batch asks no arbiter, so each of its grants is unreserved (protocol A16).
        if let Ok(reply) = &result
            && reply.provenance.is_reserved == Some(false)
        {
            let grants = reply.value.iter().filter(|outcome| grants_name(outcome));
            self.meter().unreserved_grants.inc_by(grants.count() as u64);
        }

        for (index, record) in audited {
            match &result {
                Ok(reply) => {
                    if let Some(outcome) = reply.value.get(index) {
                        record.end_command(Ok(outcome));
                    }
                }
                Err(failure) => record.end_command(Err(failure)),
            }
        }
        Ok(result)
    }

    /// Checks guards by a linearizable read of `cp`.
    pub async fn check_guards(
        &self,
        caller: &Principal,
        guards: &[Guard],
        options: WriteOptions,
    ) -> Result<CommandResult<Result<(), Rejection>>, Forbidden> {
        check_readable(caller, guards)?;
        let read = QueryOptions::new(options.deadline, Consistency::Linearizable);
        let read = QueryOptions { forward: options.forward, ..read };

        // The lookup brings this node's table up to date.
        let checking = async {
            let registry = self.registry(Mode::Cp);
            let Reply { provenance, .. } = registry.look_up(&[], &read).await?;
            let table = registry.local_table().ok_or(QueryFailure(FailureReason::Starting))?;
            let mut value = table.check_guards(guards);
            if let Err(Rejection::GuardFailed { current: Some(entry), .. }) = &mut value {
                entry.meta.omit_if_large();
            }
            Ok(Reply { value, revision: Revision::Cp(table.revision()), provenance })
        };
        let result = self.read(caller, Mode::Cp, options.deadline, checking).await;
        Ok(result.map_err(|QueryFailure(reason)| CommandFailure::NotApplied(reason)))
    }

    /// Releases a finished request's permit once its commands have been replicated. Until then they
    /// count against the tenant's limit of writes in progress (protocol M7).
    pub fn release_when_replicated(&self, mode: Mode, permit: WindowPermit) {
        self.registry(mode).release_when_replicated(permit);
    }

    /// Renews leases. Unless the client is an admin, the registry rejects each lease that belongs
    /// to another credential. The value of `keep.by` is ignored.
    pub async fn keep_alive(
        &self,
        caller: &Principal,
        mode: Mode,
        keep: KeepAlive,
        options: WriteOptions,
    ) -> Result<CommandResult<Vec<Result<KeepAliveReply, Rejection>>>, Forbidden> {
        let options = options.on_behalf_of(caller, WriteRules::default())?;
        let keep = KeepAlive { by: options.by.clone(), ..keep };

        let renewing = self.registry(mode).keep_alive(keep, &options);
        Ok(by_deadline(options.deadline, NO_RESPONSE, renewing).await)
    }

    /// Executes a query, and returns only what the client may read.
    pub async fn query(
        &self,
        caller: &Principal,
        mode: Mode,
        mut query: Query,
        options: &QueryOptions,
    ) -> Result<Result<Reply<QueryResult>, QueryFailure>, Forbidden> {
        caller.check_query(&query)?;

        // Only a client that sees all leases may choose whose to list. The others get their own.
        if let Query::Leases { of, .. } = &mut query
            && !caller.may_inspect()
        {
            *of = caller.name();
        }

        let querying = if caller.may_inspect() {
            self.registry(mode).query(query, options)
        } else {
            Box::pin(visibility::query(self.registry(mode), query, options, caller))
        };
        Ok(self.read(caller, mode, options.deadline, querying).await)
    }

    /// Awaits a registry's read until its deadline, and returns it if the client may still have it.
    pub(super) async fn read<T>(
        &self,
        caller: &Principal,
        mode: Mode,
        deadline: Instant,
        reading: impl Future<Output = Result<T, QueryFailure>>,
    ) -> Result<T, QueryFailure> {
        let reading = by_deadline(deadline, QueryFailure(FailureReason::Timeout), reading);
        let result = self.meter().queries.of(mode).time(reading).await;
        self.uphold(caller, mode).map_err(QueryFailure)?;
        result
    }

    /// Looks up names in one read, or none if one of them is forbidden.
    pub async fn look_up(
        &self,
        caller: &Principal,
        mode: Mode,
        names: &[Name],
        options: &QueryOptions,
    ) -> Result<Result<Reply<Vec<Option<Entry>>>, QueryFailure>, Forbidden> {
        caller.check_known()?;
        for name in names {
            caller.check_read(name.as_str())?;
        }

        let reading = self.registry(mode).look_up(names, options);
        Ok(self.read(caller, mode, options.deadline, reading).await)
    }

    /// Returns the history of a name in `cp`.
    pub async fn history(
        &self,
        caller: &Principal,
        name: &Name,
        options: &QueryOptions,
    ) -> Result<Result<Reply<NameHistory>, QueryFailure>, Forbidden> {
        caller.check_read(name.as_str())?;

        let reading = self.registry(Mode::Cp).history(name, options);
        Ok(self.read(caller, Mode::Cp, options.deadline, reading).await)
    }

    /// Opens a watch. Exact names and groups must be readable by the client, while results for
    /// prefixes are filtered.
    pub async fn watch(
        &self,
        caller: &Principal,
        mode: Mode,
        watch: WatchRequest,
        deadline: Instant,
    ) -> Result<Result<VisibleWatch, WatchFailure>, Forbidden> {
        caller.check_known()?;
        for name in &watch.filter.names {
            caller.check_read(name.as_str())?;
        }
        for group in &watch.filter.groups {
            caller.check_read_group(group.as_str())?;
        }

        let on_timeout = WatchFailure::Failed(FailureReason::Timeout);
        let opened =
            by_deadline(deadline, on_timeout, self.registry(mode).watch(watch, deadline)).await;
        let opened = self.uphold(caller, mode).map_err(WatchFailure::Failed).and(opened);
        Ok(opened.map(|messages| VisibleWatch::new(messages, caller.clone(), mode)))
    }

    /// Sends a message. Returns the number of inboxes that received it, or `None` if the name has
    /// no owner.
    pub async fn send(
        &self,
        caller: &Principal,
        mode: Mode,
        to: Recipient,
        text: Arc<str>,
        deadline: Instant,
    ) -> Result<CommandResult<Option<u64>>, Forbidden> {
        caller.check_write(to.key())?;

        let sending = self.backends.messages.send(mode, to, text, caller.admission(), deadline);
        Ok(by_deadline(deadline, NO_RESPONSE, sending).await)
    }

    /// Opens the inbox of any owner. Anybody may claim to be an owner, so the inbox gets only the
    /// messages to names and groups that the caller may write, and could therefore hold itself.
    pub fn open_inbox(
        &self,
        caller: &Principal,
        mode: Mode,
        owner: &Owner,
    ) -> Result<InboxReader, Forbidden> {
        caller.check_writer("have an inbox")?;

        let caller = caller.clone();
        let inbox = self.backends.messages.open(mode, owner.as_str());
        Ok(inbox.only(move |to| caller.check_write(to.key()).is_ok()))
    }

    /// Returns whether a registry may have issued a revision. If not, nobody should wait for it.
    pub fn may_have_issued(
        &self,
        caller: &Principal,
        mode: Mode,
        revision: &Revision,
    ) -> Result<bool, Forbidden> {
        caller.check_known()?;
        Ok(self.registry(mode).may_have_issued(revision))
    }

    /// Returns the highest `r` or `w` that can succeed, if the registry knows that.
    pub fn quorum_max(&self, caller: &Principal, mode: Mode) -> Result<Option<usize>, Forbidden> {
        caller.check_known()?;
        Ok(self.registry(mode).quorum_max())
    }

    /// Checks that this node serves one or both modes. This needs no authentication, because load
    /// balancers have no credential and the result reveals no entry.
    pub async fn ready(&self, mode: Option<Mode>, deadline: Instant) -> Result<(), FailureReason> {
        let serves = async {
            for each in [Mode::Ap, Mode::Cp] {
                if mode.is_none_or(|wanted| wanted == each) {
                    self.registry(each).ready(deadline).await?;
                }
            }
            Ok(())
        };
        timeout_at(deadline, serves).await.unwrap_or(Err(FailureReason::Timeout))
    }
}

/// Checks the client's permission for a command, and sets its credential in lease commands.
fn authorize(caller: &Principal, action: &mut Action) -> Result<(), Forbidden> {
    // The credential comes from the access token and never from the request, so that a client can
    // neither create nor revoke a lease in another client's name.
    match action {
        Action::CreateLease { credential, .. } => *credential = caller.name(),
        Action::RevokeLease { by, .. } => *by = caller.lease_scope()?,
        Action::Register { .. }
        | Action::Unregister { .. }
        | Action::Join { .. }
        | Action::Leave { .. } => {}
    }
    caller.check_action(action)
}
