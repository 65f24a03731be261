//! The commands that a client may send without the permission to write their key: those that only
//! give up what one of its own leases holds or waits for.
//!
//! An admin may withdraw a permission while a lease waits for a name. If the client could not leave
//! the queue, its lease would get the name later and keep it, although nobody works under it.

use quorate_api::{
    Action, Condition, Consistency, Entry, FailureReason, LeaseId, Mode, Outcome, Page, Query,
    QueryResult, Rejection, Reply, Token,
};
use quorate_table::Turn;
use tokio::time::Instant;

use super::principal::Principal;
use super::requests::{CommandResult, NO_RESPONSE};
use super::{Service, by_deadline};
use crate::registry::{CommandFailure, CommandOptions, QueryFailure, QueryOptions};

/// A fencing token that no grant has. A registration that requires it can only leave the queue.
const NO_TOKEN: Token = Token::Cp(0);

impl Service {
    /// Executes a forbidden command as far as it gives something up. Returns `None` if the client
    /// is to get the error about its permission.
    pub(super) async fn give_up(
        &self,
        caller: &Principal,
        mode: Mode,
        action: Action,
        options: &CommandOptions,
    ) -> Option<CommandResult<Outcome>> {
        let giving_up = async {
            if let Action::Register { .. } = action {
                return self.withdraw(caller, mode, action, options).await;
            }
            if !self.is_own_release(caller, mode, &action, options.deadline).await? {
                return Ok(None);
            }
            self.registry(mode).execute(action, options).await.map(Some)
        };
        by_deadline(options.deadline, NO_RESPONSE, giving_up).await.transpose()
    }

    /// Returns whether a command deletes one of the client's leases, or a grant under one of them.
    pub(super) async fn is_own_release(
        &self,
        caller: &Principal,
        mode: Mode,
        action: &Action,
        deadline: Instant,
    ) -> Result<bool, CommandFailure> {
        let lookup = match action.clone() {
            Action::RevokeLease { lease, .. } => {
                return self.is_own_lease(caller, mode, lease, deadline).await;
            }
            Action::Unregister { name, token: token @ Some(_) } => Query::Whereis { name, token },
            Action::Leave { group, member, token: token @ Some(_) } => {
                Query::Membership { group, member, token }
            }
            _ => return Ok(false),
        };
        match self.inspect(mode, lookup, deadline).await? {
            QueryResult::Entry(Entry { lease: Some(lease), .. }) => {
                self.is_own_lease(caller, mode, lease, deadline).await
            }
            _ => Ok(false),
        }
    }

    /// Takes the client's waiter out of its queue, as any registration does that does not wait.
    /// Returns the grant if the waiter already has the name, so that the client can release it.
    async fn withdraw(
        &self,
        caller: &Principal,
        mode: Mode,
        action: Action,
        options: &CommandOptions,
    ) -> Result<Option<Reply<Outcome>>, CommandFailure> {
        let Action::Register { name, owner, meta, lease: Some(lease), condition: Condition::Free } =
            &action
        else {
            return Ok(None);
        };
        let is_plain = !options.action.waits && options.action.edits.is_none();
        let is_withdrawal = mode == Mode::Cp && is_plain && options.guards.is_none();
        if !is_withdrawal
            || !self.is_own_lease(caller, mode, lease.clone(), options.deadline).await?
        {
            return Ok(None);
        }

        // That read has brought this node's table up to date.
        let registry = self.registry(mode);
        if registry.local_table().is_none_or(|table| table.turn(name, owner, lease) == Turn::Absent)
        {
            return Ok(None);
        }

        let reply = registry
            .execute(action.clone().with_condition(Condition::Token(NO_TOKEN)), options)
            .await?;
        Ok(match reply.value {
            Outcome::Rejected(Rejection::TokenStale { current: Some(entry) })
                if entry.is_held_by(owner, lease) && entry.meta == *meta =>
            {
                Some(Reply { value: Outcome::Held { entry }, ..reply })
            }
            Outcome::Rejected(Rejection::EpochStale { .. }) => Some(reply),
            _ => None,
        })
    }

    async fn is_own_lease(
        &self,
        caller: &Principal,
        mode: Mode,
        lease: LeaseId,
        deadline: Instant,
    ) -> Result<bool, CommandFailure> {
        let query = Query::Lease { lease, page: Page { limit: 1, ..Page::default() } };
        Ok(match self.inspect(mode, query, deadline).await? {
            QueryResult::Lease(status) => status.info.credential == caller.name(),
            _ => false,
        })
    }

    /// Executes a query whose result the client does not get.
    async fn inspect(
        &self,
        mode: Mode,
        query: Query,
        deadline: Instant,
    ) -> Result<QueryResult, CommandFailure> {
        let options = QueryOptions::new(deadline, Consistency::default_of(mode));
        let options = QueryOptions { include_hidden: true, ..options };
        let querying = self.registry(mode).query(query, &options);
        match by_deadline(deadline, QueryFailure(FailureReason::Timeout), querying).await {
            Ok(reply) => Ok(reply.value),
            Err(QueryFailure(reason)) => Err(CommandFailure::NotApplied(reason)),
        }
    }
}
