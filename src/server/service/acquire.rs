//! Registers a name, or joins a group, together with a new lease, in a single request.
//!
//! This saves a client that takes a lock a round trip. The request is made of ordinary commands:
//!
//! - If the name has to be free, read it first. Clients that poll a taken lock then cause no
//!   writes.
//! - Create the lease.
//! - Write the entry under that lease.
//! - If the entry was not granted, revoke the lease again.
//!
//! The steps need not be atomic: the client learns the lease's id only from a successful response,
//! and a lease that nobody keeps alive expires. The outcome of the request is that of the entry.

use std::time::Duration;

use quorate_api::{
    Action, Condition, Consistency, FailureReason, LeaseId, Mode, Outcome, Query, QueryResult,
    Rejection, Reply,
};
use tokio::time::{Instant, sleep, timeout_at};

use super::Service;
use super::principal::{Forbidden, Principal};
use super::requests::{CommandResult, WriteOptions, WriteRules};
use crate::limits::WindowPermit;
use crate::registry::{CommandFailure, CommandOptions, QueryFailure, QueryOptions};

/// The failure of a request that ran out of time, and has left no entry behind.
const TIMED_OUT: CommandFailure = CommandFailure::NotApplied(FailureReason::Timeout);
/// Maximum age of a local copy that is trusted to show a free name. With an older copy, each poll
/// at a lagging node would cause writes.
const STALENESS_MS_MAX: u64 = 1_600;
/// The interval between lookups in the local copy while a linearizable read is in progress.
const LOCAL_POLL_PERIOD: Duration = Duration::from_millis(20);
/// The time limit of the revocation after a failed request, which continues after the response.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(5);

/// A registration or a join, and the TTL of the lease that is to be created for it.
pub struct NewEntry {
    pub action: Action,
    pub ttl_ms: u64,
    pub rules: WriteRules,
}

impl Service {
    /// Creates a lease, and writes an entry under it. The request is not idempotent, because a
    /// retry gets another lease.
    ///
    /// All steps share one deadline, and one `permit`, which counts the request against its
    /// tenant's limit of writes in progress (protocol M7).
    pub async fn acquire(
        &self,
        caller: &Principal,
        mode: Mode,
        NewEntry { mut action, ttl_ms, rules }: NewEntry,
        options: WriteOptions,
        permit: Option<WindowPermit>,
    ) -> Result<CommandResult<Outcome>, Forbidden> {
        caller.check_action(&action)?;
        rules.check_permissions(caller)?;

        if let Some(rejection) = self.reject_if_taken(caller, mode, &action, options).await? {
            return Ok(rejection);
        }

        // Create the lease. It needs no acknowledgements of its own, because a peer that
        // acknowledges the entry also has the lease, which this node created earlier.
        let chosen_id = self.registry(mode).new_lease_id();
        let create = Action::CreateLease { lease: chosen_id.clone(), ttl_ms, credential: None };
        let create_options = WriteOptions { acks: 1, ..options };
        let started = Instant::now();
        let created =
            self.execute(caller, mode, create, WriteRules::default(), create_options).await?;
        let (lease, incarnation) = match created {
            Ok(Reply { value: Outcome::LeaseCreated { lease, .. }, provenance, .. }) => {
                (lease, provenance.incarnation)
            }

            // A lease with this id already exists. Using it would be unsafe, because two clients
            // that share a lease could both be granted the name.
            Ok(_) => {
                let reason = "the generated lease id is in use; send the request again".to_owned();
                return Ok(Err(CommandFailure::NotApplied(FailureReason::Internal(reason))));
            }

            // Even if the lease may exist, the entry has certainly not been written.
            Err(failure) => {
                if let (CommandFailure::Unknown(_), Some(lease)) = (&failure, chosen_id) {
                    self.discard_lease(mode, lease, options.deadline, permit).await;
                }
                return Ok(Err(CommandFailure::NotApplied(failure.into())));
            }
        };

        // Writing the entry takes about as long as creating the lease did. If that much time is not
        // left, give up while the outcome is still certain.
        if Instant::now() + started.elapsed() >= options.deadline {
            self.discard_lease(mode, lease, options.deadline, permit).await;
            return Ok(Err(TIMED_OUT));
        }

        // Write the entry under the new lease.
        let (Action::Register { lease: field, .. } | Action::Join { lease: field, .. }) =
            &mut action
        else {
            unreachable!("only names and memberships are bound to leases");
        };
        *field = Some(lease.clone());
        let mut result = self.execute(caller, mode, action, rules, options).await?;

        match result.as_mut().map(|reply| (&reply.value, &mut reply.provenance)) {
            Ok((Outcome::Granted { .. } | Outcome::Held { .. }, provenance)) => {
                provenance.incarnation = incarnation;
            }

            // Writing the entry took longer than the TTL. A new request can succeed.
            Ok((Outcome::Rejected(Rejection::LeaseExpired | Rejection::LeaseUnknown), _)) => {
                return Ok(Err(TIMED_OUT));
            }

            // The client will never learn of the lease. After an unknown outcome, revoking it also
            // frees a name that the client may hold without knowing it.
            Ok(_) | Err(_) => self.discard_lease(mode, lease, options.deadline, permit).await,
        }
        Ok(result)
    }

    /// Reads the name if `action` requires it to be free. Returns the result of the whole request
    /// if the name is taken or the read fails, and `None` if the request should go on.
    async fn reject_if_taken(
        &self,
        caller: &Principal,
        mode: Mode,
        action: &Action,
        options: WriteOptions,
    ) -> Result<Option<CommandResult<Outcome>>, Forbidden> {
        let Action::Register {
            name,
            condition: condition @ (Condition::Free | Condition::Absent),
            ..
        } = action
        else {
            return Ok(None);
        };

        let read = QueryOptions {
            forward: options.forward,
            // The response to a write omits large metadata.
            large_meta: Some(false),
            ..QueryOptions::new(options.deadline, Consistency::default_of(mode))
        };

        // In `cp`, the read races against this node's own copy, which may show sooner that the name
        // is free.
        let query = Query::Whereis { name: name.clone(), token: None };
        let result = tokio::select! {
            biased;
            // If the copy is wrong, the registration is rejected, and only its writes are wasted.
            () = self.wait_until_free_locally(&query, &read), if mode == Mode::Cp => {
                return Ok(None);
            }
            result = self.query(caller, mode, query.clone(), &read) => result?,
        };

        // A name that is taken gets the same rejection that the registration would have got.
        Ok(match result {
            Ok(Reply { value: QueryResult::Entry(current), revision, provenance }) => {
                let rejection = match condition {
                    Condition::Absent => Rejection::NameExists { current },
                    _ => Rejection::NameTaken { current },
                };
                Some(Ok(Reply { value: Outcome::Rejected(rejection), revision, provenance }))
            }
            Ok(_) => None,
            Err(QueryFailure(reason)) => Some(Err(CommandFailure::NotApplied(reason))),
        })
    }

    /// Returns once this node's copy of `cp` is recent and lacks a name. Between regions, a release
    /// reaches the copy long before a linearizable read returns.
    async fn wait_until_free_locally(&self, query: &Query, read: &QueryOptions) {
        let stale = QueryOptions::new(read.deadline, Consistency::Stale);
        loop {
            if let Ok(reply) = self.registry(Mode::Cp).query(query.clone(), &stale).await
                && matches!(reply.value, QueryResult::Rejected(Rejection::NotFound))
                && reply.provenance.staleness_ms.is_some_and(|age| age <= STALENESS_MS_MAX)
            {
                return;
            }
            sleep(LOCAL_POLL_PERIOD).await;
        }
    }

    /// Revokes the lease of a failed request. If that fails too, the lease expires after its TTL.
    /// The audit log is bypassed, because it would report that an admin had revoked a lease.
    async fn discard_lease(
        &self,
        mode: Mode,
        lease: LeaseId,
        deadline: Instant,
        permit: Option<WindowPermit>,
    ) {
        let revoke = Action::RevokeLease { lease, by: None };
        let registry = self.shared_registry(mode).clone();
        let options = CommandOptions::new(Instant::now() + DISCARD_TIMEOUT);

        // The revocation runs in a task, so that it outlasts the request's deadline. It keeps the
        // permit, so that a tenant cannot pile up such tasks (protocol M7).
        let revoking = tokio::spawn(async move {
            let _ = timeout_at(options.deadline, registry.execute(revoke, &options)).await;
            drop(permit);
        });
        let _ = timeout_at(deadline, revoking).await;
    }
}
