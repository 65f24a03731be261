//! The response to a write has the outcome of its own command in the log. No request changes the
//! table twice, and none does so after a response that says `not_applied`.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, bail, ensure};
use quorate_api::{
    Action, BatchBody, Condition, ConditionFields, CreateLeaseBody, CredentialName, Guard,
    GuardBody, JoinBody, LeaseEpoch, LeaseId, LeaseTerms, Mode, NodeId, Outcome, RegisterBody,
    Rejection, Token, UnixMillis, batch, committed, read,
};
use quorate_table::model::{AppliedCommand, Key, Model};
use quorate_table::{ActionOptions, Command, Proposal};

use super::reads::{check_etag, rejection_in};
use super::{Arrival, without_large_meta};
use crate::rules::wire::http::{Request, Response};

/// Identifies an action at the member that received it. Actions are too large to be kept.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Fingerprint(NodeId, u32, usize);

impl Fingerprint {
    fn of(member: NodeId, action: &Action) -> Self {
        let command = Command::new(action.clone(), member, UnixMillis(0));
        let proposal = Proposal::encode(&vec![command].into()).unwrap();
        Self(member, crc32c::crc32c(proposal.bytes()), proposal.bytes().len())
    }
}

/// A request with one command, or with a batch.
pub struct SentWrite {
    /// The actions, without their metadata.
    actions: Vec<Action>,
    fingerprints: Vec<Fingerprint>,
    is_batch: bool,
    /// The TTL of the lease that the server has to create for the entry (protocol H7).
    ttl_ms: Option<u64>,
    options: ActionOptions,
    epoch: Option<LeaseEpoch>,
    guards: Option<Vec<Guard>>,
}

struct LoggedCommand {
    fingerprint: Fingerprint,
    options: ActionOptions,
    has_version_5: bool,
    by: Option<CredentialName>,
    epoch: Option<LeaseEpoch>,
    guards: Option<Vec<Guard>>,
    outcome: Outcome,
    revision: u64,
}

#[derive(Default)]
pub struct Writes {
    logged: Vec<LoggedCommand>,
    requested: BTreeSet<Fingerprint>,
    /// How often each action may still change the table.
    allowances: BTreeMap<Fingerprint, i64>,
}

impl Writes {
    pub fn applied_len(&self) -> usize {
        self.logged.len()
    }

    /// Returns the write that a request asks for, unless it is malformed or no write.
    pub fn note_request(&mut self, request: &Request, arrival: &Arrival) -> Option<SentWrite> {
        // The server has validated the texts, if the request has any effect.
        let (mut actions, ttl_ms) = committed::decode(|| parse(request, arrival))?;
        let mut fingerprints = Vec::new();
        for action in &mut actions {
            let fingerprint = Fingerprint::of(arrival.member, action);
            fingerprints.push(fingerprint);
            self.requested.insert(fingerprint);

            // A server also deletes and revokes on its own, so only additions are counted.
            if let Action::Register { meta, .. } | Action::Join { meta, .. } = action {
                *meta = quorate_api::Meta::empty();
                *self.allowances.entry(fingerprint).or_default() += 1;
            }
        }
        let is_batch = request.route() == ["batch"];
        let epoch = request.content.header("quorate-epoch").and_then(|text| text.parse().ok());
        let options = options_of(request);
        let guards = guards_of(request);
        Some(SentWrite { actions, fingerprints, is_batch, ttl_ms, options, epoch, guards })
    }

    pub fn note_applied(&mut self, applied: AppliedCommand<'_>) -> anyhow::Result<()> {
        let AppliedCommand { command, write, mut outcome, revision, has_changed_table } = applied;
        let mut fingerprint = Fingerprint::of(command.node, &command.action);
        if !self.requested.contains(&fingerprint) {
            // The server has chosen the id of the lease.
            fingerprint = Fingerprint::of(command.node, &without_lease(&command.action));
        }

        if has_changed_table {
            self.spend(fingerprint).with_context(|| format!("revision {revision}: {outcome:?}"))?;
        }
        outcome.omit_large_meta();
        self.logged.push(LoggedCommand {
            fingerprint,
            // No request asks for the time, which depends on the cluster's version.
            options: ActionOptions { records_time: false, ..command.options.clone() },
            has_version_5: command.options.records_time,
            by: write.by.clone(),
            epoch: write.epoch.clone(),
            guards: write.guards.clone(),
            outcome,
            revision,
        });
        Ok(())
    }

    fn spend(&mut self, fingerprint: Fingerprint) -> anyhow::Result<()> {
        let Some(allowance) = self.allowances.get_mut(&fingerprint) else { return Ok(()) };
        *allowance -= 1;
        ensure!(
            *allowance >= 0,
            "a write is applied twice, or although it was reported as not applied (protocol C3)"
        );
        Ok(())
    }

    /// Checks the outcome that an error claims, and its advice about retrying.
    pub fn note_failure(&mut self, response: &Response, arrival: &Arrival) -> anyhow::Result<()> {
        let Some(write) = &arrival.write else { return Ok(()) };
        if response.status < 300 {
            return Ok(());
        }

        let problem = response.content.json();
        match problem["outcome"].as_str() {
            // A waiter may have joined its queue, and have left it again.
            Some("not_applied") if write.options.waits && matches!(response.status, 409 | 410) => {
                Ok(())
            }
            Some("unknown") if problem["code"] == "queued" => Ok(()),
            Some("not_applied") => write.fingerprints.iter().try_for_each(|it| self.spend(*it)),
            Some("unknown") => {
                let fenced = write.epoch.as_ref().map(|epoch| &epoch.lease);
                let is_safe = write.actions.iter().all(|action| may_be_retried(action, fenced));
                let is_right = problem["retryable"]
                    == (is_safe && write.guards.is_none() && write.options.edits.is_none());
                ensure!(is_right, "the advice about a retry is wrong (protocol C6)");
                Ok(())
            }
            _ => bail!("the error of a write has no outcome (protocol C3)"),
        }
    }

    pub fn check(
        &self,
        model: &Model,
        write: &SentWrite,
        arrival: &Arrival,
        response: &Response,
        revision: u64,
    ) -> anyhow::Result<()> {
        arrival.check_fresh(revision)?;
        if let (Some(guards), []) = (&write.guards, &write.actions[..]) {
            let checked = model.guards_hold(guards, revision);
            ensure!(checked.is_ok() == (response.status == 200), "the guards give {checked:?}");
            return Ok(());
        }
        let outcomes = claimed_outcomes(write, response)?;

        // The creation of an existing lease is a keep-alive, which can be too late. If the lease is
        // live, only the write's epoch can have been rejected, which the log has to show.
        if let [Action::CreateLease { lease: Some(lease), .. }] = &write.actions[..]
            && let [Outcome::Rejected(Rejection::LeaseExpired | Rejection::LeaseYielded)] =
                &outcomes[..]
            && model.renewable(lease, arrival.lease_scope(), revision).is_err()
        {
            return Ok(());
        }

        if let ([action], [outcome], true) =
            (&write.actions[..], &outcomes[..], write.options.waits)
            && is_true_of_waiter(model, action, outcome, revision)
        {
            return Ok(());
        }

        match (&outcomes[..], write.ttl_ms) {
            // These two responses come from a read and from a keep-alive.
            ([Outcome::Rejected(rejection)], Some(_))
                if !matches!(rejection, Rejection::GuardFailed { .. }) =>
            {
                return check_poll(model, rejection, revision);
            }
            ([Outcome::LeaseHeld { lease, .. }], _) => {
                let found = model.lease(lease, arrival.lease_scope(), revision);
                ensure!(found.is_ok(), "the lease is not live, but {found:?}");
                return Ok(());
            }
            ([Outcome::Granted { entry, .. } | Outcome::Held { entry }], Some(ttl_ms)) => {
                let lease = entry.lease.as_ref().context("the entry has no lease (protocol H7)")?;
                let is_new = model.lease(lease, None, arrival.committed).is_err();
                let has_ttl =
                    model.lease(lease, None, revision).is_ok_and(|it| it.ttl_ms == ttl_ms);
                ensure!(is_new && has_ttl, "the entry has no lease of its own (protocol H7)");
            }
            _ => {}
        }
        if let ([Outcome::Granted { entry, .. } | Outcome::Held { entry }], false) =
            (&outcomes[..], write.is_batch)
        {
            check_etag(response, entry)?;
        }
        self.check_logged(write, arrival, &outcomes, revision)
    }

    /// Checks that the log has these commands with these outcomes, in a row that ends at the
    /// revision of the response.
    fn check_logged(
        &self,
        write: &SentWrite,
        arrival: &Arrival,
        outcomes: &[Outcome],
        revision: u64,
    ) -> anyhow::Result<()> {
        let end = self.logged.partition_point(|logged| logged.revision <= revision);
        let since_arrival = self.logged.get(arrival.committed_commands..end).unwrap_or_default();
        // A repeated revocation has the revision at which it found the entries gone.
        let may_be_earlier = matches!(write.actions[..], [Action::RevokeLease { .. }]);
        let is_own = |row: &&[LoggedCommand]| {
            (row[row.len() - 1].revision == revision || may_be_earlier)
                && row.iter().map(|logged| &logged.fingerprint).eq(&write.fingerprints)
        };
        let rows = Vec::from_iter(since_arrival.windows(outcomes.len()).filter(is_own));
        let Some(first) = rows.first() else {
            bail!("the log has no such command at this revision (protocol C1 and C9)");
        };

        // A guarded batch reports only the rejection that has aborted its other commands.
        let is_claimed = |(logged, claimed): (&LoggedCommand, &Outcome)| match claimed {
            Outcome::Rejected(_) if logged.outcome == Outcome::Rejected(Rejection::Aborted) => true,
            _ => logged.outcome == *claimed,
        };
        let has_outcomes = |row: &&[LoggedCommand]| row.iter().zip(outcomes).all(is_claimed);
        ensure!(
            rows.iter().any(has_outcomes),
            "the true outcomes are {:?} (protocol C6)",
            Vec::from_iter(first.iter().map(|logged| &logged.outcome))
        );

        let has_epoch = |row: &&[LoggedCommand]| row[0].epoch == write.epoch;
        ensure!(rows.iter().any(has_epoch), "the log has another epoch (protocol C6)");
        let has_options = |row: &&[LoggedCommand]| {
            row[0].options
                == ActionOptions {
                    is_late: write.options.is_late && row[0].has_version_5,
                    ..write.options.clone()
                }
        };
        ensure!(rows.iter().any(has_options), "the log has the options {:?}", first[0].options);
        let has_guards = |row: &&[LoggedCommand]| row[0].guards == write.guards;
        ensure!(rows.iter().any(has_guards), "the log has other guards (protocol C22)");

        let binds_lease = write.actions.iter().any(|action| action.lease_bound_to().is_some());
        let is_restricted = |row: &&[LoggedCommand]| row[0].by.as_ref() == arrival.lease_scope();
        ensure!(
            !binds_lease || rows.iter().any(is_restricted),
            "the command may use the leases of {:?} (protocol C6)",
            first[0].by
        );
        Ok(())
    }
}

/// Returns whether the table at a revision bears out the response to a waiter, which the server
/// takes from a read if the request is a repetition, or if it has waited (protocol C21).
fn is_true_of_waiter(model: &Model, action: &Action, outcome: &Outcome, revision: u64) -> bool {
    let Action::Register { name, owner, lease: Some(lease), .. } = action else { return false };
    let entry = model.entry(&Key::Name(name.to_string()), revision).map(without_large_meta);
    let entry = entry.as_ref();
    let has_name = entry.is_some_and(|entry| entry.is_held_by(owner, lease));

    match outcome {
        Outcome::Granted { entry: own, .. } | Outcome::Held { entry: own } => {
            has_name && entry == Some(own)
        }
        Outcome::Rejected(Rejection::Queued { current } | Rejection::NameTaken { current }) => {
            !has_name && entry == Some(current)
        }
        Outcome::Rejected(Rejection::LeaseExpired) => model.lease(lease, None, revision).is_err(),
        Outcome::Rejected(Rejection::LeaseYielded) => {
            model.renewable(lease, None, revision) == Err(Rejection::LeaseYielded)
        }
        _ => false,
    }
}

/// Checks the rejection of a request with `ttl_ms`, which the server may take from a read.
fn check_poll(model: &Model, rejection: &Rejection, revision: u64) -> anyhow::Result<()> {
    if let Rejection::NameTaken { current } | Rejection::NameExists { current } = rejection {
        let expected = model.entry(&Key::of(&current.holder), revision).map(without_large_meta);
        ensure!(expected.as_ref() == Some(current), "the true entry is {expected:?} (protocol C2)");
    }
    Ok(())
}

fn claimed_outcomes(write: &SentWrite, response: &Response) -> anyhow::Result<Vec<Outcome>> {
    let body = &response.content.body;
    committed::decode(|| {
        Ok(if response.status >= 300 {
            // A stale epoch rejects all commands of a batch, as does any rejection with guards.
            vec![Outcome::Rejected(rejection_in(response)?); write.actions.len()]
        } else if write.is_batch {
            batch::read_results(Mode::Cp, &write.actions, body)?
        } else {
            vec![read::outcome(Mode::Cp, &write.actions[0], response.status, body)?]
        })
    })
}

/// Follows the list in protocol C6. `fenced` is the lease whose epoch the request carries.
fn may_be_retried(action: &Action, fenced: Option<&LeaseId>) -> bool {
    match action {
        Action::Unregister { token, .. } | Action::Leave { token, .. } => token.is_some(),
        Action::CreateLease { lease: None, .. } => true,
        Action::CreateLease { lease: Some(lease), .. }
        | Action::Register { lease: Some(lease), condition: Condition::Free, .. }
        | Action::Join { lease: Some(lease), .. }
        | Action::RevokeLease { lease, .. } => fenced == Some(lease),
        Action::Register { .. } | Action::Join { .. } => false,
    }
}

fn without_lease(action: &Action) -> Action {
    let mut action = action.clone();
    if let Action::Register { lease, .. }
    | Action::Join { lease, .. }
    | Action::CreateLease { lease, .. } = &mut action
    {
        *lease = None;
    }
    action
}

/// Returns the actions that the log must have for a request, and the request's `ttl_ms`.
fn parse(request: &Request, arrival: &Arrival) -> Option<(Vec<Action>, Option<u64>)> {
    let body = &request.content.body;
    let token = request.parameter("token").and_then(|text| Token::parse(Mode::Cp, text).ok());
    let action = match (request.method.as_str(), &request.route()[..]) {
        ("PUT", ["names", name]) => {
            let body = serde_json::from_slice::<RegisterBody>(body).ok()?;
            let ttl_ms = body.ttl_ms;
            let action = body.action(Mode::Cp, name.parse().ok()?, condition_of(request)?).ok()?;
            return Some((vec![action], ttl_ms));
        }
        ("PUT", ["groups", group, "members", member]) => {
            let body = serde_json::from_slice::<JoinBody>(body).unwrap_or_default();
            let ttl_ms = body.ttl_ms;
            let action = body.action(group.parse().ok()?, member.parse().ok()?).ok()?;
            return Some((vec![action], ttl_ms));
        }
        ("POST", ["batch"]) => {
            let commands = serde_json::from_slice::<BatchBody>(body).ok()?.commands;
            let actions = commands.iter().map(|it| batch::read_command(Mode::Cp, it).ok());
            return Some((actions.collect::<Option<_>>()?, None));
        }
        ("DELETE", ["names", name]) => Action::Unregister { name: name.parse().ok()?, token },
        ("DELETE", ["groups", group, "members", member]) => {
            Action::Leave { group: group.parse().ok()?, member: member.parse().ok()?, token }
        }
        ("POST", ["leases"]) => {
            let CreateLeaseBody { ttl_ms, lease, .. } = serde_json::from_slice(body).ok()?;
            let lease = lease.and_then(|id| id.parse().ok());
            Action::CreateLease { lease, ttl_ms, credential: arrival.credential.clone() }
        }
        ("DELETE", ["leases", id]) => {
            Action::RevokeLease { lease: id.parse().ok()?, by: arrival.lease_scope().cloned() }
        }
        _ => return None,
    };
    Some((vec![action], None))
}

fn options_of(request: &Request) -> ActionOptions {
    let body = request.content.json();
    let linger_ms = body["linger_ms"].as_u64();
    let heir = body["heir"].as_str().and_then(|heir| heir.parse().ok());
    let has_terms = linger_ms.is_some() || heir.is_some();
    ActionOptions {
        keeps_metadata: request.parameter("keep_meta") == Some("true"),
        edits: request.parameter("edit").and_then(|stem| stem.parse().ok()),
        waits: request.content.header("quorate-wait").is_some(),
        is_late: request.content.header("quorate-cause").is_some() && request.route() != ["leases"],
        hides_member: request.parameter("hidden") == Some("true"),
        terms: has_terms.then(|| LeaseTerms { linger_ms: linger_ms.unwrap_or(0), heir }),
        ..ActionOptions::default()
    }
}

fn guards_of(request: &Request) -> Option<Vec<Guard>> {
    let json = request.content.json().get("guards")?.to_string();
    GuardBody::parse_all(Mode::Cp, &serde_json::from_str::<Vec<_>>(&json).ok()?).ok()
}

fn condition_of(request: &Request) -> Option<Condition> {
    let fields = ConditionFields {
        takeover: request.parameter("takeover") == Some("true"),
        token: request.parameter("token"),
        if_match: request.content.header("if-match").map(|tag| tag.trim_matches('"').into()),
        if_none_match: request.content.header("if-none-match"),
    };
    fields.parse(Mode::Cp).ok()
}
