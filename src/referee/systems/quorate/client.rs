//! The referee's client for a Quorate node. Each operation is exactly one request, and its outcome
//! is recorded as definite only if the response proves that. A response that the API does not allow
//! for the request is recorded as a [mismatch](FailureCause::Mismatch).

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use async_trait::async_trait;
use quorate_api::{
    Action, Condition, ConflictRecord, Consistency, Contender, DeleteOutcome, Entry, FailureReason,
    Group, Holder, LeaseId, Meta, Mode, NodeId, Outcome, PAGE_LIMIT_MAX, Page, Query, QueryResult,
    RecordId, Rejection, Reply, Revision, Token,
};
use quorate_client::{Call, CallOptions, Cause, CommandError, ServerClient};
use serde::Serialize;
use tokio::time::Instant;

use crate::shared::history::{
    Conflict, CreateLeaseResult, EndResult, FailureCause, JoinResult, KeepAliveResult,
    MembersResult, OpFailure, Operation, RegisterResult, View, WhereisResult,
};
use crate::shared::system::{Completion, SystemClient};
use crate::systems::calls::members_result;

/// The guarantees that a client asks for instead of the mode's defaults.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ConsistencyOptions {
    /// The consistency of reads.
    pub consistency: Option<Consistency>,
    /// In `ap`, the number of nodes that must acknowledge a write.
    pub acks: Option<usize>,
}

/// A client of one node.
pub struct RegistryClient {
    caller: Arc<ServerClient>,
    mode: Mode,
    consistency_options: ConsistencyOptions,
}

impl RegistryClient {
    pub fn new(
        caller: Arc<ServerClient>,
        mode: Mode,
        consistency_options: ConsistencyOptions,
    ) -> Self {
        Self { caller, mode, consistency_options }
    }

    async fn command(
        &self,
        operation: &Operation,
        action: Action,
        options: &CallOptions,
    ) -> Completion {
        match self.caller.call(Call::execute(self.mode, &action), options).await {
            Ok(reply) => to_completion(operation, &reply),
            Err(error) => without_outcome(error),
        }
    }

    async fn query(
        &self,
        operation: &Operation,
        query: Query,
        options: &CallOptions,
    ) -> Completion {
        match self.caller.call(Call::query(self.mode, &query), options).await {
            Ok(Reply { value: QueryResult::Entries { entries, next: Some(_) }, .. })
                if entries.len() == PAGE_LIMIT_MAX =>
            {
                Completion::Fail(
                    FailureCause::Rejected.with("the group has more members than one page holds"),
                )
            }
            Ok(reply) => match with_response(operation, &reply) {
                Some(operation) => Completion::Ok(operation),
                None => Completion::Fail(misfit(&reply.value)),
            },
            Err(cause) => Completion::Fail(to_failure(cause)),
        }
    }

    async fn keep_alive(&self, lease: &str, seen: &[String], options: &CallOptions) -> Completion {
        let records = seen.iter().map(|id| id.parse::<RecordId>()).collect::<Result<Vec<_>, _>>();
        let (id, records) = match (lease.parse::<LeaseId>(), records) {
            (Ok(id), Ok(records)) => (id, records),
            // Nothing was sent.
            (Err(reason), _) | (_, Err(reason)) => {
                return Completion::Fail(FailureCause::Rejected.with(reason));
            }
        };
        let result = match self
            .caller
            .call(Call::keep_alive(self.mode, &id, &[], &records), options)
            .await
        {
            Ok(Ok(reply)) => KeepAliveResult::Alive {
                lost: reply.lost.into_iter().map(to_conflict).collect(),
                digest: Some(reply.digest.to_string()),
            },
            Ok(Err(Rejection::LeaseExpired)) => KeepAliveResult::Ended,
            Ok(Err(Rejection::LeaseUnknown)) => KeepAliveResult::Unknown,
            Ok(Err(other)) => return Completion::Info(misfit(other)),
            Err(error) => return without_outcome(error),
        };
        Completion::Ok(Operation::KeepAlive {
            lease: lease.to_owned(),
            seen: seen.to_vec(),
            result: Some(result),
        })
    }
}

fn to_completion(operation: &Operation, reply: &Reply<Outcome>) -> Completion {
    // An unexpected outcome does not prove that the command had no effect.
    let Some(responded) = with_outcome(operation, reply) else {
        return Completion::Info(misfit(&reply.value));
    };
    // Such a command wrote nothing that others could confirm, so it always has one ack.
    let wrote_nothing =
        matches!(reply.value, Outcome::Rejected(_) | Outcome::Ended(DeleteOutcome::Before));
    match reply.provenance.acks {
        // Too few nodes have the write, but it is not rolled back (protocol A8).
        Some((have, wanted)) if have < wanted && !wrote_nothing => Completion::Info(
            FailureCause::Rejected.with(format!("{have} of {wanted} servers have it")),
        ),
        _ => Completion::Ok(responded),
    }
}

fn without_outcome(error: CommandError) -> Completion {
    match error {
        CommandError::NotApplied(cause) => Completion::Fail(to_failure(cause)),
        CommandError::Unknown(cause) => Completion::Info(to_failure(cause)),
    }
}

fn misfit(response: impl Serialize) -> OpFailure {
    FailureCause::Mismatch.with(serde_json::to_string(&response).unwrap_or_default())
}

fn to_failure(cause: Cause) -> OpFailure {
    let kind = match &cause {
        Cause::InvalidResponse(_) => FailureCause::Mismatch,
        Cause::TimedOut | Cause::Lost(_) | Cause::Server(FailureReason::Timeout) => {
            FailureCause::NoResponse
        }
        Cause::Unreachable(error) if error.kind() == ErrorKind::TimedOut => {
            FailureCause::NoResponse
        }
        _ => FailureCause::Rejected,
    };
    kind.with(cause)
}

/// Returns whether an entry belongs to this name.
fn has_name(entry: &Entry, name: &str) -> bool {
    matches!(&entry.holder, Holder::Owner(of, _) if of.as_str() == name)
}

/// Returns whether an entry is a member of this group.
fn has_group(entry: &Entry, group: &str) -> bool {
    matches!(&entry.holder, Holder::Member(of, _) if of.as_str() == group)
}

/// Returns whether an outcome matches the name, owner, member or lease of the operation.
fn is_about(outcome: &Outcome, operation: &Operation) -> bool {
    match (outcome, operation) {
        (
            Outcome::Granted { entry, .. } | Outcome::Held { entry },
            Operation::Register { name, owner, .. } | Operation::Renew { name, owner, .. },
        ) => has_name(entry, name) && entry.holder_text() == owner,
        (
            Outcome::Granted { entry, .. } | Outcome::Held { entry },
            Operation::Join { group, member, .. },
        ) => has_group(entry, group) && entry.holder_text() == member,
        (
            Outcome::Rejected(Rejection::NameTaken { current }),
            Operation::Register { name, .. } | Operation::Renew { name, .. },
        ) => has_name(current, name),
        // The request had no fencing token, so it cannot have had a stale one.
        (
            Outcome::Rejected(Rejection::TokenStale { .. }),
            Operation::Register { .. }
            | Operation::Unregister { token: None, .. }
            | Operation::Leave { token: None, .. },
        ) => false,
        (
            Outcome::LeaseCreated { lease, ttl_ms } | Outcome::LeaseHeld { lease, ttl_ms },
            Operation::CreateLease { lease: wanted, ttl_ms: wanted_ms, .. },
        ) => lease.as_str() == wanted && ttl_ms == wanted_ms,
        _ => true,
    }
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
            // Nothing was sent.
            Err(error) => Completion::Fail(FailureCause::Rejected.with(format!("{error:#}"))),
        }
    }
}

enum Request {
    Command(Action),
    Query(Query),
}

/// Translates an operation into a command or a query.
fn to_request(mode: Mode, operation: &Operation) -> anyhow::Result<Request> {
    let token = |token: &Option<String>| {
        token.as_deref().map(|token| Token::parse(mode, token)).transpose()
    };
    let lease = |lease: &Option<String>| lease.as_deref().map(str::parse::<LeaseId>).transpose();
    let register = |name: &str, owner: &str, under: &Option<String>, condition: Condition| {
        let name = name.parse()?;
        let owner = owner.parse()?;
        anyhow::Ok(
            Action::register(name, owner, Meta::empty(), lease(under)?).with_condition(condition),
        )
    };
    Ok(Request::Command(match operation {
        Operation::Register { name, owner, lease, .. } => {
            register(name, owner, lease, Condition::Free)?
        }
        Operation::Renew { name, owner, lease, token, .. } => {
            register(name, owner, lease, Condition::Token(Token::parse(mode, token)?))?
        }
        Operation::CreateLease { lease, ttl_ms, .. } => {
            Action::CreateLease { lease: Some(lease.parse()?), ttl_ms: *ttl_ms, credential: None }
        }
        Operation::Revoke { lease, .. } => Action::RevokeLease { lease: lease.parse()?, by: None },
        Operation::Unregister { name, token: of, .. } => {
            Action::Unregister { name: name.parse()?, token: token(of)? }
        }
        Operation::Join { group, member, lease: under, .. } => {
            let group = group.parse()?;
            let member = member.parse()?;
            Action::Join { group, member, meta: Meta::empty(), lease: lease(under)? }
        }
        Operation::Leave { group, member, token: of, .. } => {
            Action::Leave { group: group.parse()?, member: member.parse()?, token: token(of)? }
        }
        Operation::Whereis { name, .. } => {
            return Ok(Request::Query(Query::Whereis { name: name.parse()?, token: None }));
        }
        Operation::Members { group, .. } => {
            let group = group.parse()?;
            let page = whole_page(None);
            return Ok(Request::Query(Query::Members { group, page, node: None }));
        }
        Operation::KeepAlive { .. }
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
    }))
}

/// Returns the operation with its result, or `None` if it cannot have that outcome.
fn with_outcome(operation: &Operation, reply: &Reply<Outcome>) -> Option<Operation> {
    if !is_about(&reply.value, operation) {
        return None;
    }
    let mut operation = operation.clone();
    let outcome = &reply.value;
    match &mut operation {
        Operation::Register { result, .. } | Operation::Renew { result, .. } => {
            *result = Some(registered(reply)?)
        }
        Operation::Unregister { result, .. } | Operation::Leave { result, .. } => {
            *result = Some(ended(outcome)?)
        }
        Operation::Revoke { result, .. } => *result = Some(revoked(outcome)?),
        Operation::CreateLease { result, .. } => {
            *result = Some(match outcome {
                Outcome::LeaseCreated { .. } | Outcome::LeaseHeld { .. } => CreateLeaseResult::Made,
                Outcome::Rejected(Rejection::LeaseTaken | Rejection::LeaseExpired) => {
                    CreateLeaseResult::Rejected
                }
                Outcome::Rejected(_)
                | Outcome::Ended(_)
                | Outcome::Granted { .. }
                | Outcome::Held { .. } => {
                    return None;
                }
            });
        }
        Operation::Join { result, .. } => {
            let (token, new, no_lease) = match outcome {
                Outcome::Granted { entry, .. } => (entry.token.to_string(), true, false),
                Outcome::Held { entry } => (entry.token.to_string(), false, false),
                Outcome::Rejected(Rejection::LeaseExpired | Rejection::LeaseUnknown) => {
                    (String::new(), false, true)
                }
                Outcome::Rejected(_)
                | Outcome::Ended(_)
                | Outcome::LeaseCreated { .. }
                | Outcome::LeaseHeld { .. } => {
                    return None;
                }
            };
            *result =
                Some(JoinResult { token, new, no_lease, revision: cp_revision(&reply.revision) });
        }
        _ => return None,
    }
    Some(operation)
}

fn registered(reply: &Reply<Outcome>) -> Option<RegisterResult> {
    Some(match &reply.value {
        Outcome::Granted { entry, .. } => {
            let unreserved = reply.provenance.is_reserved == Some(false);
            RegisterResult::Granted { token: entry.token.to_string(), unreserved }
        }
        Outcome::Held { entry } => RegisterResult::Held { token: entry.token.to_string() },
        Outcome::Rejected(Rejection::NameTaken { current }) => RegisterResult::Taken {
            owner: current.holder_text().to_owned(),
            token: current.token.to_string(),
        },
        Outcome::Rejected(Rejection::TokenStale { .. }) => RegisterResult::Stale,
        Outcome::Rejected(Rejection::LeaseExpired | Rejection::LeaseUnknown) => {
            RegisterResult::NoLease
        }
        Outcome::Rejected(_)
        | Outcome::Ended(_)
        | Outcome::LeaseCreated { .. }
        | Outcome::LeaseHeld { .. } => {
            return None;
        }
    })
}

fn revoked(outcome: &Outcome) -> Option<EndResult> {
    match outcome {
        Outcome::Ended(DeleteOutcome::Now) => Some(EndResult::Now),
        Outcome::Ended(DeleteOutcome::Before) | Outcome::Rejected(Rejection::LeaseExpired) => {
            Some(EndResult::Before)
        }
        Outcome::Rejected(Rejection::LeaseUnknown) => Some(EndResult::Absent),
        Outcome::Rejected(_)
        | Outcome::Granted { .. }
        | Outcome::Held { .. }
        | Outcome::LeaseCreated { .. }
        | Outcome::LeaseHeld { .. } => None,
    }
}

fn ended(outcome: &Outcome) -> Option<EndResult> {
    match outcome {
        Outcome::Ended(DeleteOutcome::Now) => Some(EndResult::Now),
        Outcome::Ended(DeleteOutcome::Before) => Some(EndResult::Before),
        Outcome::Rejected(Rejection::NotFound) => Some(EndResult::Absent),
        Outcome::Rejected(Rejection::TokenStale { .. }) => Some(EndResult::Never),
        Outcome::Rejected(_)
        | Outcome::Granted { .. }
        | Outcome::Held { .. }
        | Outcome::LeaseCreated { .. }
        | Outcome::LeaseHeld { .. } => None,
    }
}

/// Returns the read with its result, or `None` if the response does not match the query.
fn with_response(operation: &Operation, reply: &Reply<QueryResult>) -> Option<Operation> {
    let mut operation = operation.clone();
    match (&mut operation, &reply.value) {
        (Operation::Whereis { name, result }, QueryResult::Entry(entry))
            if has_name(entry, name) =>
        {
            let owner = entry.holder_text().to_owned();
            let token = entry.token.to_string();
            *result = Some(WhereisResult { owner: Some(owner), token: Some(token) });
        }
        (Operation::Whereis { result, .. }, QueryResult::Rejected(Rejection::NotFound)) => {
            *result = Some(WhereisResult { owner: None, token: None });
        }
        (Operation::Members { group, result }, QueryResult::Entries { entries, next: None })
            if entries.iter().all(|entry| has_group(entry, group)) =>
        {
            let listed = members_result(entries.iter().map(|entry| entry.holder_text().to_owned()));
            *result = Some(MembersResult { revision: cp_revision(&reply.revision), ..listed });
        }
        _ => return None,
    }
    Some(operation)
}

fn cp_revision(revision: &Revision) -> Option<u64> {
    match revision {
        Revision::Cp(revision) => Some(*revision),
        Revision::Ap(_) => None,
    }
}

fn whole_page(after: Option<String>) -> Page {
    Page { after, limit: PAGE_LIMIT_MAX, ..Page::default() }
}

/// Reads the local state of one node. This takes several requests, so it is not atomic.
pub async fn read_view(
    caller: &ServerClient,
    mode: Mode,
    node: NodeId,
    deadline: Instant,
) -> anyhow::Result<View> {
    let reader = Reader { caller, mode, deadline };
    let mut names = BTreeMap::new();
    for entry in reader.entries(|page| Query::Names { page }).await? {
        let Holder::Owner(name, owner) = &entry.holder else { bail!(misfit(entry)) };
        let earlier = names.insert(name.to_string(), (owner.to_string(), entry.token.to_string()));
        ensure!(
            earlier.is_none(),
            FailureCause::Mismatch.with(format!("the list has {name} twice"))
        );
    }
    let mut groups = BTreeMap::new();
    for group in reader.groups().await? {
        let members = |page| Query::Members { group: group.clone(), page, node: None };
        let members = reader.entries(members).await?;
        if let Some(outsider) = members.iter().find(|entry| !has_group(entry, group.as_str())) {
            bail!(misfit(outsider));
        }
        let members =
            members.iter().map(|entry| entry.holder_text().to_owned()).collect::<BTreeSet<_>>();
        groups.insert(group.clone().into(), members);
    }
    let leader = match mode {
        Mode::Cp => {
            caller
                .call(Call::cluster(), &CallOptions::with_timeout(time_left(deadline)?))
                .await?
                .leader
        }
        Mode::Ap => None,
    };
    Ok(View { node, names, groups, leader })
}

/// Reads all conflict records that one node knows.
pub async fn read_conflicts(
    caller: &ServerClient,
    deadline: Instant,
) -> anyhow::Result<Vec<Conflict>> {
    let mut records = Vec::new();
    let mut after = None;
    loop {
        let page = caller
            .call(
                Call::conflicts(after.as_deref(), PAGE_LIMIT_MAX),
                &CallOptions::with_timeout(time_left(deadline)?),
            )
            .await?;
        records.extend(page.conflicts.into_iter().map(|record| Conflict {
            id: record.id,
            name: record.name,
            loser: (record.loser.owner, record.loser.token),
            winner: (record.winner.owner, record.winner.token),
        }));
        match page.next {
            Some(next) => after = Some(next),
            None => return Ok(records),
        }
    }
}

fn to_conflict(record: ConflictRecord) -> Conflict {
    let party = |party: Contender| (party.owner.into(), party.token.to_string());
    let loser = party(record.loser);
    let winner = party(record.winner);
    Conflict { id: record.id.to_string(), name: record.name.to_string(), loser, winner }
}

/// Reads whole lists of one node, page by page.
struct Reader<'a> {
    caller: &'a ServerClient,
    mode: Mode,
    deadline: Instant,
}

impl Reader<'_> {
    async fn entries(&self, query: impl Fn(Page) -> Query) -> anyhow::Result<Vec<Entry>> {
        let mut all = Vec::new();
        let mut after = None;
        loop {
            let QueryResult::Entries { entries, next } =
                self.query(query(whole_page(after))).await?
            else {
                bail!("the response is not a list of entries");
            };
            all.extend(entries);
            match next {
                Some(next) => after = Some(next),
                None => return Ok(all),
            }
        }
    }

    async fn groups(&self) -> anyhow::Result<Vec<Group>> {
        let mut all = Vec::new();
        let mut after = None;
        loop {
            let QueryResult::Groups { groups, next } =
                self.query(Query::Groups { page: whole_page(after) }).await?
            else {
                bail!("the response is not a list of groups");
            };
            all.extend(groups.into_iter().map(|count| count.group));
            match next {
                Some(next) => after = Some(next),
                None => return Ok(all),
            }
        }
    }

    async fn query(&self, query: Query) -> anyhow::Result<QueryResult> {
        let consistency = match self.mode {
            Mode::Cp => Consistency::Stale,
            Mode::Ap => Consistency::Local,
        };
        let timeout = time_left(self.deadline)?;
        let options =
            CallOptions { timeout, consistency: Some(consistency), ..CallOptions::default() };
        let reply = self.caller.call(Call::query(self.mode, &query), &options).await;
        Ok(reply.map_err(to_failure)?.value)
    }
}

/// Returns the time until a deadline, or an error if it has passed.
fn time_left(deadline: Instant) -> anyhow::Result<Duration> {
    deadline
        .checked_duration_since(Instant::now())
        .filter(|left| !left.is_zero())
        .context("timed out")
}

#[cfg(test)]
mod tests {
    use quorate_api::{Provenance, read};

    use super::*;

    fn register(name: &str, owner: &str) -> Operation {
        Operation::Register {
            name: name.to_owned(),
            owner: owner.to_owned(),
            lease: None,
            result: None,
        }
    }

    /// Returns alice's entry for the name `job`.
    fn entry() -> Entry {
        let body = br#"{"name":"job","owner":"alice","meta":{},"lease":null,"token":"1",
            "revision":"1","node":1,"registered_at":"2026-12-17T11:17:04.102Z"}"#;
        let query = Query::Whereis { name: "job".parse().unwrap(), token: None };
        let Ok(QueryResult::Entry(entry)) = read::query_result(Mode::Cp, &query, body) else {
            panic!("no entry")
        };
        entry
    }

    fn reply<T>(value: T, acks: Option<(usize, usize)>) -> Reply<T> {
        Reply {
            value,
            revision: Revision::Cp(1),
            provenance: Provenance { acks, ..Provenance::default() },
        }
    }

    #[test]
    fn too_few_acks_make_a_write_unknown_but_not_a_rejection() {
        let with_one_ack =
            |operation, outcome| to_completion(&operation, &reply(outcome, Some((1, 2))));
        let unregister = || Operation::Unregister {
            name: "job".to_owned(),
            token: Some("1".to_owned()),
            result: None,
        };
        let taken = Outcome::Rejected(Rejection::NameTaken { current: entry() });
        assert!(matches!(with_one_ack(register("job", "bob"), taken), Completion::Ok(_)));
        assert!(matches!(
            with_one_ack(unregister(), Outcome::Ended(DeleteOutcome::Before)),
            Completion::Ok(_)
        ));
        assert!(matches!(
            with_one_ack(unregister(), Outcome::Ended(DeleteOutcome::Now)),
            Completion::Info(_)
        ));
        let granted = Outcome::Granted { entry: entry(), hides: None };
        assert!(matches!(with_one_ack(register("job", "alice"), granted), Completion::Info(_)));
    }

    #[test]
    fn a_response_about_another_name_or_owner_is_recorded_as_an_error() {
        let held = reply(Outcome::Held { entry: entry() }, None);
        assert!(matches!(to_completion(&register("job", "alice"), &held), Completion::Ok(_)));
        for other in [register("job", "bob"), register("other", "alice")] {
            assert!(matches!(
                to_completion(&other, &held),
                Completion::Info(OpFailure { cause: FailureCause::Mismatch, .. })
            ));
        }
        let whereis = |name: &str| Operation::Whereis { name: name.to_owned(), result: None };
        let found = reply(QueryResult::Entry(entry()), None);
        assert!(
            with_response(&whereis("job"), &found).is_some()
                && with_response(&whereis("other"), &found).is_none()
        );
    }
}
