//! The table of `cp`: all names, groups and leases. It is Raft's state machine proper. Every
//! replica applies the same log commands in the same order, and so computes the same outcomes.
//!
//! An *entry* is a registered name or a membership in a group, and its stored form is a *grant*. An
//! entry may be bound to a lease, and is then deleted when that lease expires or is revoked. The
//! *revision* counts the changes. A grant's *fencing token* is the revision that created it, so a
//! later owner of a name always has a greater token:
//!
//! ```text
//! command                      outcome               revision
//! create lease L               created               1
//! register job for Alice, L    granted, token 2      2
//! register job for Bob         rejected: name taken  2
//! expire L                     Alice loses job       3
//! register job for Bob         granted, token 4      4
//! ```
//!
//! This file defines the table, dispatches log commands, and validates a table that was received.
//! Then read:
//!
//! - [`names`], [`groups`]: registering and joining
//! - [`lease_commands`], [`leases`]: creating and ending leases, and their indexes
//! - [`lingering`]: leases that keep their entries after their end
//! - [`queues`]: waiting for a name
//! - [`semaphores`]: who has a permit
//! - [`yields`]: asking a holder to give its lease up
//! - [`values`]: writes of data that need no read before them
//! - [`guards`]: writes that are applied as a whole, or not at all
//! - [`history`]: who has held a name, and why that ended
//! - [`recent_holds`]: how long a restore waits for holders
//! - [`charges`], [`growth`]: how much memory each credential uses, and a write can add
//! - [`queries`]: read-only queries
//! - [`description`]: the holders, waiters and history of a name together
//! - [`sections`]: the table as plain rows, for snapshots
//! - [`shared`], [`packed`], [`rows`]: the maps that hold all this, whose clones are O(1)

mod charges;
mod description;
mod groups;
mod growth;
mod guards;
mod history;
mod lease_commands;
mod leases;
mod lingering;
mod names;
mod packed;
mod queries;
mod queues;
mod recent_holds;
mod rows;
mod sections;
mod semaphores;
mod shared;
mod values;
mod yields;

#[cfg(test)]
mod tests;

use std::ops::RangeInclusive;
use std::sync::Arc;

use charges::{Charges, with_overhead};
use groups::Groups;
use history::History;
use lease_commands::Release;
use leases::Leases;
use queues::Queues;
use quorate_api::{
    Action, Change, ChangeSet, Counters, CredentialName, DeleteOutcome, Entry, Holder, LeaseId,
    Meta, Name, NodeId, Outcome, Owner, Page, Rejection, Revision, TTL_MS_MAX, Token, UnixMillis,
};
use serde::{Deserialize, Serialize};
use shared::{HasMeta, SharingMap};

use crate::command::{Command, CommandResult, LogCommand, Write};
use crate::credentials::ClusterCredentials;

pub use charges::entry_bytes;
pub use description::DescribedParts;
pub use growth::GROWTH_FACTOR_MAX;
pub use history::EndRecord;
pub use leases::{Key, Lease, LeaseEnd, LeaseFacts};
pub use lingering::is_linger_timer;
pub use queries::QueryScope;
pub use queues::{Turn, Waiter};
pub use recent_holds::RecentHolds;
pub use sections::{RemovedNodes, Row, Section, SnapshotContent, TableBuilder};
pub use semaphores::{Place, Places, Standing, limit_of, queue_of, semaphore_of};

/// The highest revision of a valid table, so that later revisions cannot overflow.
const REVISION_MAX: u64 = 1 << 63;
/// The greatest revision that a new cluster continues from. Many JSON parsers use doubles, which
/// are exact up to 2^53. This limit leaves room for 7 * 10^12 further changes.
pub const FIRST_REVISION_MAX: u64 = 9_000_000_000_000_000;

/// Debug builds check the whole table only up to this number of entries and leases.
const CHECKED_LEN_MAX: usize = 512;

/// Names, groups and leases, and the revision that counts their changes.
///
/// A lease is *live* until it expires or is revoked, and has *ended* from then on. An ended lease
/// is also *ending* while some of its entries still await deletion. Those entries are stored, but
/// are not *visible* to clients.
///
/// These invariants hold between log commands. Debug builds assert most of them for small tables.
/// - Each revision that a log command adds has exactly one change set. Resuming a watch relies on
///   that.
/// - For each grant, `token <= changed <= revision`. The next fencing token is therefore greater
///   than all earlier ones, which is what fences off a former owner.
/// - A grant refers to a lease if and only if that lease, live or ending, lists the grant and its
///   fencing token. Otherwise a name would outlive its holder, or be deleted with another holder's
///   lease.
/// - A group exists only while it has members.
/// - The invariants of [`Leases`], [`Queues`], [`History`] and [`Charges`] hold.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Table {
    /// The revision of the last change, or 0 before the first.
    revision: u64,
    /// The number of [ticks](LogCommand::Tick). They add no revision.
    ticks: u64,
    recent_holds: RecentHolds,
    names: SharingMap<Name, (Owner, Grant)>,
    groups: Groups,
    leases: Leases,
    queues: Queues,
    history: History,
    /// The memory use of each credential, which is derived from the other fields.
    charges: Charges,
    /// They have limits of their own, so a full table admits a revocation. Their changes add no
    /// revision.
    credentials: Arc<ClusterCredentials>,
}

/// The stored form of an entry, without its key and its owner.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    pub meta: Meta,
    pub lease: Option<LeaseId>,
    /// The fencing token, which is the revision that created the grant.
    pub token: u64,
    /// If the previous owner handed the name over, that owner's fencing token. A retry of the
    /// handover still presents it.
    pub superseded: Option<u64>,
    /// The revision of the last change.
    pub changed: u64,
    /// The node and the time of the command that created the grant. They are part of the command,
    /// so that all replicas store the same values.
    pub node: NodeId,
    pub since: UnixMillis,
    /// The time of the last update, if there was one and its command had cluster version 5.
    pub updated: Option<UnixMillis>,
    pub state: GrantState,
    /// Present if an edit has created the grant, or the one that it was inherited from.
    pub counters: Option<Counters>,
}

/// The standing of a grant. Ordinary reads omit a member unless it is `Shown`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum GrantState {
    #[default]
    Shown,
    /// The member has joined as hidden.
    Hidden,
    /// The grant's lease has ended, and lingers.
    Lingering,
}

impl HasMeta for Grant {
    fn meta_mut(&mut self) -> &mut Meta {
        &mut self.meta
    }
}

impl HasMeta for (Owner, Grant) {
    fn meta_mut(&mut self) -> &mut Meta {
        &mut self.1.meta
    }
}

impl Grant {
    /// Returns the grant as clients see it.
    fn entry(&self, holder: Holder) -> Entry {
        Entry {
            hidden: self.state != GrantState::Shown && matches!(holder, Holder::Member(..)),
            lingering: self.state == GrantState::Lingering,
            counters: self.counters.map(Box::new),
            holder,
            meta: self.meta.clone(),
            lease: self.lease.clone(),
            token: Token::Cp(self.token),
            revision: Revision::Cp(self.changed),
            node: self.node,
            since: self.since,
        }
    }
}

/// The output of applied log commands, in order, for watchers and for the lease timers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Events {
    /// The revision to which an unchanged table has skipped, before the first change set.
    pub first_revision: Option<u64>,
    /// One set for each revision, without gaps. A set is empty if no entry changed.
    pub change_sets: Vec<ChangeSet>,
    /// The revisions of each transaction that has several. Watchers get them as one event.
    pub transactions: Vec<RangeInclusive<u64>>,
    pub leases: Vec<LeaseEvent>,
    /// The tickets of the waiters that have left their queues, with or without the name.
    pub ended_waits: Vec<u64>,
    /// The names whose queues have gained a waiter.
    pub new_waits: Vec<Name>,
    /// The bytes of large metadata that the changes have replaced or deleted. The change sets omit
    /// it, but an older clone of the table keeps it in memory.
    pub replaced_large_bytes: usize,
}

/// The creation or deletion of a lease, for the leader's lease timers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseEvent {
    /// `number` is the revision that created the lease, or the timer of a lease that lingers.
    Began {
        number: u64,
        ttl_ms: u64,
    },
    Ended {
        number: u64,
    },
}

/// The error for a delete that can refer to no grant, current or past. Either its fencing token was
/// never issued, or it has no token and the entry does not exist.
struct NoSuchGrant;

impl Table {
    /// Returns the number of changes so far.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    pub fn credentials(&self) -> &Arc<ClusterCredentials> {
        &self.credentials
    }

    pub fn names_len(&self) -> u64 {
        self.names.len() as u64
    }

    pub fn leases_len(&self) -> u64 {
        self.leases.live_len()
    }

    /// Returns the approximate memory usage of the entries, live leases and waiters, in bytes.
    pub fn bytes(&self) -> usize {
        let entry_bytes = self.names.bytes() + self.groups.bytes();
        with_overhead(entry_bytes + self.leases.bytes() + self.queues.bytes())
    }

    /// Returns the visible entry of a holder's name or membership. For a name, the holder's owner
    /// is ignored, so the entry may belong to somebody else.
    pub fn entry_of(&self, holder: &Holder) -> Option<Entry> {
        match holder {
            Holder::Owner(name, _) => self.name(name),
            Holder::Member(group, member) => self.member(group, member),
        }
    }

    /// Advances the revision without reporting changes. A cluster that is restored from a backup
    /// does this to get past the fencing tokens that were issued after the backup.
    pub fn skip_to(&mut self, revision: u64) {
        assert!(revision >= self.revision, "revisions never go back");
        self.revision = revision;
    }

    /// Applies one log command, and returns the results of its client commands in order. Only
    /// `Writes` has results.
    pub fn apply_log_command(
        &mut self,
        log_command: &LogCommand,
        events: &mut Events,
    ) -> Vec<CommandResult> {
        self.apply_in_steps(log_command, events, |_| {})
    }

    /// Applies one log command, and calls `after_step` after each of its writes, or at its end.
    /// That function may take events away. A log entry can revoke a thousand leases, whose events
    /// together would be several times as large as the table (protocol M8).
    pub fn apply_in_steps(
        &mut self,
        log_command: &LogCommand,
        events: &mut Events,
        mut after_step: impl FnMut(&mut Events),
    ) -> Vec<CommandResult> {
        // A new cluster must get past the fencing tokens of any cluster that it replaces.
        if self.revision == 0
            && let Some(first) = log_command.writes().iter().find_map(|write| write.first_revision)
        {
            self.skip_to(first.min(FIRST_REVISION_MAX));
            events.first_revision = Some(self.revision);
        }

        let revision_before = self.revision;
        let first_set = events.change_sets.len();

        let mut results = Vec::with_capacity(log_command.commands().count());
        match log_command {
            LogCommand::Writes(writes) => {
                for write in writes {
                    self.apply_write(write, &mut results, events);
                    after_step(events);
                }
            }
            LogCommand::Expire { leases, at } => {
                let origin = at.map(|at| self.origin_of_expiry(leases, at));

                // A waiter whose lease expires in this step must not get a name first.
                for number in leases {
                    self.expire(*number, at.unwrap_or_default(), events);
                }
                if let Some(origin) = origin {
                    self.record_ends(first_set, &origin, events);
                }
                self.serve_queues(first_set, *at, events);
                after_step(events);
            }
            LogCommand::Release { lease, entries_max, at } => {
                self.release_entries(*lease, *entries_max, at.unwrap_or_default(), events);
                self.serve_queues(first_set, *at, events);
                after_step(events);
            }
            LogCommand::Credentials(edits) => {
                let credentials = Arc::make_mut(&mut self.credentials);
                edits.iter().for_each(|edit| credentials.apply(edit.clone()));
            }
            LogCommand::Tick => self.ticks = self.ticks.saturating_add(1),
        }

        // A writer does not need large metadata back, and a follower would have to receive it.
        results.iter_mut().for_each(|result| result.outcome.omit_large_meta());

        if cfg!(debug_assertions) {
            self.assert_invariants(revision_before);
        }
        results
    }

    /// Applies a write, and appends one result for each of its commands.
    fn apply_write(
        &mut self,
        write: &Write,
        results: &mut Vec<CommandResult>,
        events: &mut Events,
    ) {
        // The epoch is recorded even if every command is rejected. Otherwise an abandoned attempt
        // could be granted a name after its client has learned that the name is taken.
        let fenced = match &write.epoch {
            Some(epoch) => self.leases.record_epoch(epoch, write.by.as_ref()).err(),
            None => None,
        };

        match &write.guards {
            Some(guards) => self.apply_guarded(guards, write, fenced.as_ref(), results, events),
            None => self.apply_commands(write, fenced.as_ref(), results, events),
        }
    }

    /// Applies the commands of a write in order. Each succeeds or fails separately. `fenced` is the
    /// rejection of the write's epoch, if any.
    fn apply_commands(
        &mut self,
        write: &Write,
        fenced: Option<&Rejection>,
        results: &mut Vec<CommandResult>,
        events: &mut Events,
    ) {
        for command in &write.commands {
            let change_sets_before = events.change_sets.len();
            let origin = self.origin(write, command);
            let outcome = match (fenced, &command.action) {
                // Deleting what has gone with its lease still succeeds, and changes nothing.
                (Some(Rejection::LeaseExpired), Action::RevokeLease { .. }) => {
                    Outcome::Ended(DeleteOutcome::Before)
                }
                (Some(Rejection::LeaseExpired | Rejection::LeaseUnknown), action)
                    if self.deletes_nothing(action) =>
                {
                    self.apply(command, events)
                }
                (Some(rejection), _) => Outcome::Rejected(rejection.clone()),

                (None, _) => self.apply_with_options(command, write.by.as_ref(), events),
            };
            if events.change_sets.len() > change_sets_before {
                self.record_hold(command);
            }
            if let Some(origin) = origin {
                self.record_ends(change_sets_before, &origin, events);
            }
            self.serve_queues(change_sets_before, Some(command.at), events);
            results.push(CommandResult { outcome, revision: self.revision });
        }
    }

    /// Applies the command of a client that is restricted to the leases of `by`.
    fn apply_with_options(
        &mut self,
        command: &Command,
        by: Option<&CredentialName>,
        events: &mut Events,
    ) -> Outcome {
        if let Some(stem) = &command.options.edits
            && let Some(outcome) = self.edit(command, stem, by, events)
        {
            return outcome;
        }
        match self.check_lease_rules(command, by) {
            Ok(()) if command.options.keeps_metadata => {
                self.apply_in_turn(&self.with_kept_meta(command), events)
            }
            Ok(()) => self.apply_in_turn(command, events),
            Err(rejection) => Outcome::Rejected(rejection),
        }
    }

    /// Returns a command with the metadata that its owner or member has now, if it has the entry.
    fn with_kept_meta(&self, command: &Command) -> Command {
        let mut command = command.clone();
        let (current, meta) = match &mut command.action {
            Action::Register { name, owner, meta, .. } => {
                (self.name(name).filter(|entry| entry.holder_text() == owner.as_str()), meta)
            }
            Action::Join { group, member, meta, .. } => (self.member(group, member), meta),
            _ => return command,
        };
        if let Some(current) = current {
            *meta = current.meta;
        }
        command
    }

    /// Returns whether an action is a delete whose grant does not exist.
    fn deletes_nothing(&self, action: &Action) -> bool {
        let (current, token) = match action {
            Action::Unregister { name, token } => (self.name(name), token),
            Action::Leave { group, member, token } => (self.member(group, member), token),
            _ => return false,
        };
        current.is_none_or(|entry| token.is_some_and(|token| token != entry.token))
    }

    /// Checks the rules about leases for a client that is restricted to those of `by`.
    fn check_lease_rules(
        &self,
        Command { action, options, .. }: &Command,
        by: Option<&CredentialName>,
    ) -> Result<(), Rejection> {
        // A join without a lease would detach a leased member from its lease, and the member would
        // outlive its holder.
        if !options.detaches_member
            && let Action::Join { group, member, lease: None, .. } = action
            && let Some(current) = self.member(group, member)
            && current.lease.is_some()
            && !current.lingering
        {
            return Err(Rejection::MemberLeased { current });
        }

        // A client may bind entries only to the leases of its own credential.
        if by.is_some()
            && let Some(lease) = action.lease_bound_to()
            && self.leases.get(lease).is_some_and(|lease| !lease.may_change(by))
        {
            return Err(Rejection::LeaseForeign);
        }
        Ok(())
    }

    /// Applies one command, regardless of the queues. A rejected command changes nothing, not even
    /// the revision.
    pub fn apply(&mut self, command: &Command, events: &mut Events) -> Outcome {
        match &command.action {
            Action::Register { name, owner, meta, lease, condition } => {
                let grant = self.new_grant(command, meta, lease);
                self.register(name, owner, grant, condition, command.recorded_time(), events)
            }
            Action::Unregister { name, token } => self.unregister(name, *token, events),
            Action::Join { group, member, meta, lease } => {
                let mut grant = self.new_grant(command, meta, lease);
                if command.options.hides_member {
                    grant.state = GrantState::Hidden;
                }
                self.join(group, member, grant, command.recorded_time(), events)
            }
            Action::Leave { group, member, token } => self.leave(group, member, *token, events),
            Action::CreateLease { lease, ttl_ms, credential } => {
                let outcome =
                    self.create_lease(lease.as_ref(), *ttl_ms, credential.as_ref(), events);
                match &command.options.terms {
                    Some(terms) => self.set_terms(outcome, terms),
                    None => outcome,
                }
            }
            Action::RevokeLease { lease, by } => {
                if let Some(request) = &command.options.yields {
                    return self.ask_to_yield(lease, request, events);
                }

                let release =
                    if command.options.defers_release { Release::Later } else { Release::Now };
                let outcome = self.revoke_lease(lease, by.as_ref(), release, command.at, events);
                if command.options.ends_lingering
                    && self.cut_lingering_short(lease, by.as_ref(), command.at, events)
                {
                    return Outcome::Ended(DeleteOutcome::Now);
                }
                outcome
            }
        }
    }

    /// Returns the grant that a command creates unless it is rejected.
    fn new_grant(&self, command: &Command, meta: &Meta, lease: &Option<LeaseId>) -> Grant {
        Grant {
            meta: meta.clone(),
            lease: lease.clone(),
            token: self.revision + 1,
            superseded: None,
            changed: self.revision + 1,
            node: command.node,
            since: command.at,
            updated: None,
            state: GrantState::Shown,
            counters: None,
        }
    }

    /// Decides whether a delete removes the current grant (`Now`), or refers to a grant that is
    /// already gone (`Before`). A delete that presents no fencing token means the current grant.
    fn decide_delete(
        &self,
        current_token: Option<u64>,
        presented_token: Option<Token>,
    ) -> Result<DeleteOutcome, NoSuchGrant> {
        match (current_token, presented_token) {
            (Some(_), None) => Ok(DeleteOutcome::Now),
            (None, None) => Err(NoSuchGrant),
            (Some(current), Some(Token::Cp(token))) if token == current => Ok(DeleteOutcome::Now),

            // The table does not remember deleted grants, and any past revision may have been the
            // fencing token of one. A retried delete therefore succeeds, and leaves a successor's
            // grant alone.
            (_, Some(Token::Cp(token))) if (1..=self.revision).contains(&token) => {
                Ok(DeleteOutcome::Before)
            }
            (_, Some(_)) => Err(NoSuchGrant),
        }
    }

    /// Increments the revision, and reports these changes as its change set. Every command that
    /// changes an entry must call this, so that the charges and the watchers follow the change.
    fn add_revision(&mut self, changes: Vec<Change>, events: &mut Events) {
        for change in &changes {
            self.update_charges(change);
        }
        self.add_uncharged_revision(changes, events);
    }

    /// Adds a revision whose changes leave the size of each lease's entries as it is.
    fn add_uncharged_revision(&mut self, mut changes: Vec<Change>, events: &mut Events) {
        // A few large entries would displace the whole history of changes.
        for change in &mut changes {
            events.replaced_large_bytes += replaced_large_bytes(change);
            change.omit_large_meta();
        }

        self.revision += 1;
        events.change_sets.push(ChangeSet { revision: Revision::Cp(self.revision), changes });
    }

    /// Asserts the invariants after a log command.
    fn assert_invariants(&self, revision_before: u64) {
        // The full check reads every row. To keep log commands cheap, it skips large tables, and
        // checks a small table of n rows only about every n revisions.
        let len = self.names.len() + self.members_len() as usize + self.leases.known_len();
        let len = len + self.queues.waiters.len() + self.history.records.len();
        let period = len.next_power_of_two() as u64;
        let is_due = revision_before / period != self.revision / period;
        if len <= CHECKED_LEN_MAX && is_due {
            assert_eq!(self.check_consistency(), Ok(()), "at revision {}", self.revision);
            assert_eq!(self.charges, self.recompute_charges(), "at revision {}", self.revision);
        }
    }

    /// Validates a table from a peer or a backup (protocol T2). The error names the broken
    /// invariant.
    pub fn check(&self) -> Result<(), &'static str> {
        if self.revision > REVISION_MAX {
            return Err("its revision is too large");
        }

        self.check_consistency()?;

        if self.leases.oldest_first().any(|lease| lease.ttl_ms > TTL_MS_MAX)
            || self.recent_holds.longest_ttl_ms() > TTL_MS_MAX
        {
            return Err("a lease exceeds the maximum TTL");
        }
        Ok(())
    }

    /// Checks that the leases, grants and groups agree with each other and with the revision.
    fn check_consistency(&self) -> Result<(), &'static str> {
        self.leases.check(self.revision)?;
        self.check_grants()?;
        self.check_queues()?;
        self.check_history()?;

        if self.groups.sizes(&Page::default()).any(|(_, size)| size.shown + size.hidden == 0) {
            return Err("a group has no members");
        }
        Ok(())
    }

    /// Checks the fencing tokens, and that grants and leases refer to each other.
    fn check_grants(&self) -> Result<(), &'static str> {
        let names = self.names.iter().map(|(name, (_, grant))| (grant, Key::Name(name)));
        let members =
            self.groups.all().map(|(group, member, grant)| (grant, Key::Member(group, member)));

        let mut tokens = Vec::with_capacity(self.names.len() + self.members_len() as usize);
        let mut leased_len = 0;
        for (grant, key) in names.chain(members) {
            if grant.token == 0 || grant.token > grant.changed || grant.changed > self.revision {
                return Err("an entry has an impossible fencing token or revision");
            }
            tokens.push(grant.token);

            if grant.state == GrantState::Lingering && !self.lingers(grant.lease.as_ref()) {
                return Err("an entry lingers without its lease");
            }

            if let Some(lease) = &grant.lease {
                if !self.leases.binds_grant(lease, key, grant.token) {
                    return Err("a grant is not bound to its lease");
                }
                leased_len += 1;
            }
        }

        // Leases index their entries by fencing token. Entries without a lease count too, because a
        // member keeps its fencing token when it is bound to a lease later.
        tokens.sort_unstable();
        if tokens.windows(2).any(|pair| pair[0] == pair[1]) {
            return Err("two entries have the same fencing token");
        }

        // The loop has shown that the leases list every leased grant. If the counts are equal, the
        // leases list nothing else.
        if leased_len != self.leases.bound_len() {
            return Err("a lease refers to an entry that does not exist");
        }
        Ok(())
    }
}

fn replaced_large_bytes(change: &Change) -> usize {
    let replaced = match change {
        Change::Registered { entry, previous: Some(previous) }
        | Change::Updated { entry, previous: Some(previous) }
            if previous.meta.is_large() && previous.meta != entry.meta =>
        {
            &previous.meta
        }
        Change::Ended { entry, .. } if entry.meta.is_large() => &entry.meta,
        _ => return 0,
    };
    replaced.size()
}
