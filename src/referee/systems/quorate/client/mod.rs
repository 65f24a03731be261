//! The referee's client for a Quorate node. It translates each operation of the workload into a
//! *command*, which writes, a *query*, which reads, or a keep-alive.
//!
//! Each operation is exactly one request. A retry could take effect twice, and the history would
//! then be wrong about what was sent.
//!
//! - [`responses`]: decides what a response proves about its operation
//! - [`view`]: reads all that a node stores, to check that the nodes converge

mod responses;
mod view;

use std::sync::Arc;

use anyhow::bail;
use async_trait::async_trait;
use quorate_api::{
    Action, Condition, Consistency, LeaseId, Meta, Mode, PAGE_LIMIT_MAX, Page, Query, RecordId,
    Token,
};
use quorate_client::{Call, CallOptions, ServerClient};
use tokio::time::Instant;

use self::responses::{
    complete_command, complete_keep_alive, complete_query, failed_command, to_failure,
};
pub use self::view::{read_conflicts, read_view};
use crate::shared::history::{FailureCause, Operation};
use crate::shared::system::{Completion, SystemClient};

/// The consistency that a client requests instead of the mode's defaults.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ConsistencyOptions {
    /// The consistency of reads.
    pub consistency: Option<Consistency>,
    /// In `ap`, the number of nodes that must acknowledge a write.
    pub acks: Option<usize>,
}

/// A client of one node.
pub struct RegistryClient {
    server: Arc<ServerClient>,
    mode: Mode,
    consistency_options: ConsistencyOptions,
}

#[async_trait]
impl SystemClient for RegistryClient {
    async fn call(&mut self, operation: &Operation, deadline: Instant) -> Completion {
        let timeout = deadline.saturating_duration_since(Instant::now());
        let ConsistencyOptions { consistency, acks } = self.consistency_options;
        let options = CallOptions { timeout, consistency, acks, ..CallOptions::default() };

        if let Operation::KeepAlive { lease, seen, .. } = operation {
            return self.keep_alive(lease, seen, &options).await;
        }
        match to_request(self.mode, operation) {
            Ok(Request::Command(action)) => self.command(operation, action, &options).await,
            Ok(Request::Query(query)) => self.query(operation, query, &options).await,
            Err(error) => not_sent(format!("{error:#}")),
        }
    }
}

impl RegistryClient {
    pub fn new(
        server: Arc<ServerClient>,
        mode: Mode,
        consistency_options: ConsistencyOptions,
    ) -> Self {
        Self { server, mode, consistency_options }
    }

    async fn command(
        &self,
        operation: &Operation,
        action: Action,
        options: &CallOptions,
    ) -> Completion {
        match self.server.call(Call::execute(self.mode, &action), options).await {
            Ok(reply) => complete_command(operation, &reply),
            Err(error) => failed_command(error),
        }
    }

    async fn query(
        &self,
        operation: &Operation,
        query: Query,
        options: &CallOptions,
    ) -> Completion {
        match self.server.call(Call::query(self.mode, &query), options).await {
            Ok(reply) => complete_query(operation, &reply),
            // A read has no effect, so its failure is definite even without a response.
            Err(cause) => Completion::Fail(to_failure(cause)),
        }
    }

    /// Renews a lease. `seen` has the ids of the conflict records that the client already knows.
    async fn keep_alive(&self, lease: &str, seen: &[String], options: &CallOptions) -> Completion {
        let lease_id: LeaseId = match lease.parse() {
            Ok(lease_id) => lease_id,
            Err(reason) => return not_sent(reason),
        };
        let record_ids: Vec<RecordId> = match seen.iter().map(|id| id.parse()).collect() {
            Ok(record_ids) => record_ids,
            Err(reason) => return not_sent(reason),
        };

        let call = Call::keep_alive(self.mode, &lease_id, &[], &record_ids);
        match self.server.call(call, options).await {
            Ok(response) => complete_keep_alive(lease, seen, response),
            Err(error) => failed_command(error),
        }
    }
}

/// Returns the completion of an operation that could not be translated, and so had no effect.
fn not_sent(reason: impl ToString) -> Completion {
    Completion::Fail(FailureCause::Rejected.with(reason))
}

enum Request {
    Command(Action),
    Query(Query),
}

/// Translates an operation into a command or a query. A history holds plain strings, so this fails
/// if one of them is not valid as a name, a lease id or a fencing token.
fn to_request(mode: Mode, operation: &Operation) -> anyhow::Result<Request> {
    let request = match operation {
        Operation::Whereis { name, .. } => {
            Request::Query(Query::Whereis { name: name.parse()?, token: None })
        }
        Operation::Members { group, .. } => {
            let page = largest_page(None);
            Request::Query(Query::Members { group: group.parse()?, page, node: None })
        }
        _ => Request::Command(to_action(mode, operation)?),
    };
    Ok(request)
}

fn to_action(mode: Mode, operation: &Operation) -> anyhow::Result<Action> {
    match operation {
        Operation::Register { name, owner, lease, .. } => {
            register(name, owner, lease.as_deref(), Condition::Free)
        }
        // A renewal registers the name again, but only if that same grant still holds it.
        Operation::Renew { name, owner, lease, token, .. } => {
            let condition = Condition::Token(Token::parse(mode, token)?);
            register(name, owner, lease.as_deref(), condition)
        }
        Operation::Unregister { name, token, .. } => Ok(Action::Unregister {
            name: name.parse()?,
            token: parse_token(mode, token.as_deref())?,
        }),

        Operation::Join { group, member, lease, .. } => Ok(Action::Join {
            group: group.parse()?,
            member: member.parse()?,
            meta: Meta::empty(),
            lease: parse_lease(lease.as_deref())?,
        }),
        Operation::Leave { group, member, token, .. } => Ok(Action::Leave {
            group: group.parse()?,
            member: member.parse()?,
            token: parse_token(mode, token.as_deref())?,
        }),

        Operation::CreateLease { lease, ttl_ms, .. } => Ok(Action::CreateLease {
            lease: Some(lease.parse()?),
            ttl_ms: *ttl_ms,
            credential: None,
        }),
        Operation::Revoke { lease, .. } => {
            Ok(Action::RevokeLease { lease: lease.parse()?, by: None })
        }

        Operation::Whereis { .. }
        | Operation::Members { .. }
        | Operation::KeepAlive { .. }
        | Operation::GuardedWrite { .. }
        | Operation::Watched(_)
        | Operation::Fault(_)
        | Operation::Probe { .. }
        | Operation::Stall { .. }
        | Operation::Noticed(_)
        | Operation::LateMismatch { .. }
        | Operation::End
        | Operation::View(_)
        | Operation::Read { .. }
        | Operation::Write { .. }
        | Operation::Cas { .. }
        | Operation::Conflicts { .. } => bail!("the operation is neither a command nor a query"),
    }
}

fn register(
    name: &str,
    owner: &str,
    lease: Option<&str>,
    condition: Condition,
) -> anyhow::Result<Action> {
    let action =
        Action::register(name.parse()?, owner.parse()?, Meta::empty(), parse_lease(lease)?);
    Ok(action.with_condition(condition))
}

fn parse_token(mode: Mode, token: Option<&str>) -> anyhow::Result<Option<Token>> {
    let Some(token) = token else { return Ok(None) };
    Ok(Some(Token::parse(mode, token)?))
}

fn parse_lease(lease: Option<&str>) -> anyhow::Result<Option<LeaseId>> {
    let Some(lease) = lease else { return Ok(None) };
    Ok(Some(lease.parse()?))
}

/// Returns a page of the maximum size that begins after this key, or at the start of the list.
fn largest_page(after: Option<String>) -> Page {
    Page { after, limit: PAGE_LIMIT_MAX, ..Page::default() }
}
