//! The replicated table of `cp`. Every replica applies the same log commands in the same order, and
//! computes the same outcomes.
//!
//! A clone is O(1) and shares memory: a snapshot is a clone, and readers never wait for a writer.
//! Read in this order:
//!
//! - this file: log commands, grants, the changes that a log command reports, and the validation of
//!   a received table
//! - [`names`], [`groups`]: registering and joining
//! - [`leases`]: leases, and the entries that are bound to them
//! - [`charges`]: the memory that each credential takes
//! - [`queries`]: read-only queries
//! - [`packed`], [`rows`]: the maps that hold all this

mod charges;
mod groups;
mod lease_commands;
mod leases;
mod names;
mod packed;
mod queries;
mod rows;

#[cfg(test)]
mod tests;

use charges::{Charges, with_overhead};
use groups::Groups;
use lease_commands::Release;
use leases::{Key, Leases};
use packed::PackedMap;
use quorate_api::{
    Action, Change, ChangeSet, Command, DeleteOutcome, Entry, Holder, LeaseId, Meta, Name, NodeId,
    Outcome, Owner, Page, Rejection, Revision, TTL_MS_MAX, Token, UnixMillis,
};
use serde::{Deserialize, Serialize};

use super::log_command::{CommandResult, LogCommand};

pub use charges::GROWTH_FACTOR_MAX;
pub use leases::LeaseFacts;

/// The highest revision of a valid table, so that later revisions cannot overflow.
const REVISION_MAX: u64 = 1 << 63;

/// Debug builds check the whole table only up to this number of entries and leases.
const CHECKED_LEN_MAX: usize = 512;

/// Names, groups and leases, and the revision that counts their changes.
///
/// These invariants hold between log commands, and debug builds assert them:
/// - Each revision has exactly one change set. Resuming a watch relies on that.
/// - For each grant, `token <= changed <= revision`. The next fencing token is therefore greater
///   than all earlier ones, which is what fences off a former owner.
/// - A grant refers to a lease if and only if that lease, live or ending, lists the grant and its
///   fencing token. Otherwise a name would outlive its holder, or be deleted with another holder's
///   lease.
/// - A live lease has the correct count and digest of its fencing tokens. A holder uses the digest
///   to detect that it has lost an entry.
/// - A lease is live or ended, never both. A group exists only while it has members.
/// - The charges equal the result of recomputing them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredTable")]
pub struct Table {
    /// Incremented by every change. A grant's fencing token is the revision that created it, so
    /// fencing tokens only increase.
    revision: u64,
    names: PackedMap<Name, (Owner, Grant)>,
    groups: Groups,
    leases: Leases,
    #[serde(skip)]
    charges: Charges,
}

/// The fields of a [`Table`] that a snapshot has. The charges are recomputed from them.
#[derive(Deserialize)]
struct StoredTable {
    revision: u64,
    names: PackedMap<Name, (Owner, Grant)>,
    groups: Groups,
    leases: Leases,
}

impl From<StoredTable> for Table {
    fn from(StoredTable { revision, names, groups, leases }: StoredTable) -> Self {
        let table = Self { revision, names, groups, leases, charges: Charges::default() };
        Self { charges: table.recompute_charges(), ..table }
    }
}

/// One current grant of a name or membership.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Grant {
    meta: Meta,
    lease: Option<LeaseId>,
    /// The fencing token, which is the revision that created the grant.
    token: u64,
    /// The fencing token of the grant that was handed over to this one. A retried handover still
    /// presents that token.
    superseded: Option<u64>,
    /// The revision of the last change.
    changed: u64,
    /// The node and the time of the command that created the grant. They are part of the command,
    /// so that all replicas store the same values.
    node: NodeId,
    since: UnixMillis,
}

impl Grant {
    /// Returns the grant as clients see it.
    fn entry(&self, holder: Holder) -> Entry {
        Entry {
            holder,
            meta: self.meta.clone(),
            lease: self.lease.clone(),
            token: Token::Cp(self.token),
            revision: Revision::Cp(self.changed),
            node: self.node,
            since: self.since,
            hidden: false,
        }
    }
}

/// The changes that log commands have made, in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Events {
    /// One set for each revision, without gaps. A set is empty if no entry changed.
    pub change_sets: Vec<ChangeSet>,
    pub leases: Vec<LeaseEvent>,
}

/// The creation or deletion of a lease, for the leader's lease timers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseEvent {
    /// `number` is the revision that created the lease.
    Began {
        number: u64,
        ttl_ms: u64,
    },
    Ended {
        number: u64,
    },
}

/// The error for a fencing token that was never issued.
struct NoSuchGrant;

impl Table {
    /// Returns the number of changes so far.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    pub fn names_len(&self) -> u64 {
        self.names.len() as u64
    }

    pub fn leases_len(&self) -> u64 {
        self.leases.live_len()
    }

    /// Returns the approximate memory usage of the entries and live leases, in bytes.
    pub fn bytes(&self) -> usize {
        with_overhead(self.names.bytes() + self.groups.bytes() + self.leases.bytes())
    }

    /// Returns the visible entry of a holder's name or membership. A name may have another owner.
    pub fn entry_of(&self, holder: &Holder) -> Option<Entry> {
        match holder {
            Holder::Owner(name, _) => self.name(name),
            Holder::Member(group, member) => self.member(group, member),
        }
    }

    /// Advances the revision, for a cluster that is restored from this table.
    pub fn skip_to(&mut self, revision: u64) {
        assert!(revision >= self.revision, "revisions never go back");
        self.revision = revision;
    }

    /// Applies one log command, and returns the results of its commands in order. The leader's
    /// internal log commands have no results.
    pub fn apply_log_command(
        &mut self,
        log_command: &LogCommand,
        events: &mut Events,
    ) -> Vec<CommandResult> {
        let revision_before = self.revision;
        let change_sets_before = events.change_sets.len();

        let results = self.dispatch_log_command(log_command, events);

        if cfg!(debug_assertions) {
            let change_sets_added = events.change_sets.len() - change_sets_before;
            self.assert_invariants(revision_before, change_sets_added);
        }
        results
    }

    /// Passes a log command to the code for its variant.
    fn dispatch_log_command(
        &mut self,
        log_command: &LogCommand,
        events: &mut Events,
    ) -> Vec<CommandResult> {
        match log_command {
            LogCommand::Command(_)
            | LogCommand::Batch(_)
            | LogCommand::CommandBy { .. }
            | LogCommand::BatchBy { .. }
            | LogCommand::StrictBatch { .. } => self.apply_client_commands(log_command, events),

            LogCommand::CommandOfNextVersion(..) => {
                tracing::debug!("a step of the next version is applied");
                self.apply_client_commands(log_command, events)
            }

            LogCommand::Revoke { lease, by } => {
                let outcome = self.revoke_lease(lease, by.as_ref(), Release::Later, events);
                vec![CommandResult { outcome, revision: self.revision }]
            }

            // The leader proposes the last two by itself, so no client waits for a result.
            LogCommand::Expire { leases } => {
                for number in leases {
                    self.expire(*number, events);
                }
                Vec::new()
            }

            LogCommand::Release { lease, entries_max } => {
                self.release_entries(*lease, *entries_max, events);
                Vec::new()
            }
        }
    }

    /// Applies the client commands of a log command in order. Each succeeds or fails separately.
    fn apply_client_commands(
        &mut self,
        log_command: &LogCommand,
        events: &mut Events,
    ) -> Vec<CommandResult> {
        let commands = log_command.commands();
        let mut results = Vec::with_capacity(commands.len());
        for command in commands {
            let outcome = match self.check_lease_rules(log_command, command) {
                Ok(()) => self.apply(command, events),
                Err(rejection) => Outcome::Rejected(rejection),
            };
            results.push(CommandResult { outcome, revision: self.revision });
        }
        results
    }

    /// Checks the rules about leases that depend on which log command contains the command.
    fn check_lease_rules(
        &self,
        log_command: &LogCommand,
        command: &Command,
    ) -> Result<(), Rejection> {
        // A join without a lease would detach a leased member from its lease, and the member would
        // outlive its holder. Only a strict batch rejects that, because the other variants must
        // keep the meaning that they have in old logs.
        if let LogCommand::StrictBatch { .. } = log_command
            && let Action::Join { group, member, lease: None, .. } = &command.action
            && let Some(current) = self.member(group, member)
            && current.lease.is_some()
        {
            return Err(Rejection::MemberLeased { current });
        }

        // A client may bind entries only to the live leases of its own credential, which are the
        // leases that it may renew.
        if let Some(credential) = log_command.credential()
            && let Some(lease) = command.action.lease_bound_to()
        {
            self.renewable(lease, Some(credential))?;
        }
        Ok(())
    }

    /// Applies one command. A rejected command changes nothing, not even the revision.
    pub fn apply(&mut self, command: &Command, events: &mut Events) -> Outcome {
        match &command.action {
            Action::Register { name, owner, meta, lease, condition } => {
                let grant = self.new_grant(command, meta, lease);
                self.register(name, owner, grant, condition, events)
            }
            Action::Unregister { name, token } => self.unregister(name, *token, events),
            Action::Join { group, member, meta, lease } => {
                let grant = self.new_grant(command, meta, lease);
                self.join(group, member, grant, events)
            }
            Action::Leave { group, member, token } => self.leave(group, member, *token, events),
            Action::CreateLease { lease, ttl_ms, credential } => {
                self.create_lease(lease.as_ref(), *ttl_ms, credential.as_ref(), events)
            }
            Action::RevokeLease { lease, by } => {
                self.revoke_lease(lease, by.as_ref(), Release::Now, events)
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
        }
    }

    /// Decides whether a delete with this fencing token removes the current grant, or refers to a
    /// grant that is already gone. Without a token, it refers to the current grant.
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

    /// Increments the revision, and reports these changes as its change set. Every change to the
    /// table ends here, which keeps the charges and the watchers in step with the rows.
    fn add_revision(&mut self, changes: Vec<Change>, events: &mut Events) {
        for change in &changes {
            self.update_charges(change);
        }

        self.revision += 1;
        events.change_sets.push(ChangeSet { revision: Revision::Cp(self.revision), changes });
    }

    /// Asserts the invariants after a log command.
    fn assert_invariants(&self, revision_before: u64, change_sets_added: usize) {
        let revisions_added = self.revision - revision_before;
        assert_eq!(revisions_added, change_sets_added as u64, "each revision has one change set");

        // The full check reads every row. To keep log commands cheap, it skips large tables, and
        // checks a small table of n rows only about every n revisions.
        let len = self.names.len() + self.members_len() as usize + self.leases.known_len();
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

        if self.leases().any(|lease| lease.ttl_ms > TTL_MS_MAX) {
            return Err("a lease exceeds the maximum TTL");
        }
        Ok(())
    }

    /// Checks that the leases, grants and groups agree with each other and with the revision.
    fn check_consistency(&self) -> Result<(), &'static str> {
        self.leases.check(self.revision)?;
        self.check_grants()?;

        if self.groups.sizes(&Page::default()).any(|(_, size)| size == 0) {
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

        // Each leased grant has a binding of its own. If the numbers are equal, each binding has a
        // grant too.
        if leased_len != self.leases.bound_len() {
            return Err("a lease refers to an entry that does not exist");
        }
        Ok(())
    }
}
