//! The replicated table of `cp`. Every replica applies the same steps in the same order, and
//! computes the same outcomes.
//!
//! A clone is O(1) and shares memory: a snapshot is a clone, and readers never wait for a writer.
//! Read in this order:
//!
//! - this file: steps, grants, the changes that a step reports, and the check of a foreign table
//! - [`names`], [`groups`]: registering and joining
//! - [`leases`]: which entries end with which lease
//! - [`charges`]: the memory that each credential takes
//! - [`queries`]: answers to queries
//! - [`packed`], [`rows`]: the maps that hold all this

mod charges;
mod groups;
mod leases;
mod names;
mod packed;
mod queries;
mod rows;

#[cfg(test)]
mod tests;

use std::slice;

use charges::{Charges, with_overhead};
use groups::Groups;
use leases::{Key, Leases, Release};
use packed::PackedMap;
use quorate_api::{
    Action, Change, ChangeSet, Command, CredentialName, EndTime, Entry, Holder, LeaseId, Meta,
    Name, NodeId, Outcome, Owner, Page, Revision, TTL_MS_MAX, Token, UnixMillis,
};
use serde::{Deserialize, Serialize};

use super::step::{CommandResult, Step};

pub use charges::GROWTH_FACTOR_MAX;
pub use leases::LeaseFacts;

/// The greatest revision of a valid table, far from the end of the numbers.
const REVISION_MAX: u64 = 1 << 63;

/// The most entries and leases in a table that a test build checks as a whole.
const CHECKED_LEN_MAX: usize = 512;

/// Names, groups and leases, and the counter of their changes.
///
/// Always true between two steps, and asserted in test builds:
/// - Each revision has exactly one change set. A watcher that resumes counts on that.
/// - A grant's token is at most its last change, and that is at most the revision. So the next
///   token is greater than all before it, which is what fences a former owner off.
/// - A grant names a lease exactly if that lease, live or ending, binds the grant and its token.
///   Otherwise a name would outlive its holder, or end with another holder's lease.
/// - A live lease has the number and the digest of its tokens, by which a holder sees a loss.
/// - A lease is live or ended, never both. A group exists only while it has members.
/// - The charges are those of a fresh count.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredTable")]
pub struct Table {
    /// +1 for every change. The token of a grant is its first revision, so that tokens only rise.
    revision: u64,
    names: PackedMap<Name, (Owner, Grant)>,
    groups: Groups,
    leases: Leases,
    #[serde(skip)]
    charges: Charges,
}

/// The fields of a [`Table`] that a snapshot has.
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
        Self { charges: table.count_charges(), ..table }
    }
}

/// One current grant of a name or membership.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Grant {
    meta: Meta,
    lease: Option<LeaseId>,
    token: u64,
    /// The token of the grant that was handed over to this one. A repeated handover still names it.
    superseded: Option<u64>,
    /// The revision of the last change.
    changed: u64,
    node: NodeId,
    since: UnixMillis,
}

impl Grant {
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

/// The changes that steps have made, in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Events {
    /// One set for each revision, without gaps. A set is empty if no entry changed.
    pub change_sets: Vec<ChangeSet>,
    pub leases: Vec<LeaseEvent>,
}

/// The beginning or end of a lease, for the leader that keeps its time.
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

/// The error for a token that no grant ever had.
struct NeverIssued;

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

    /// Returns about how much memory the entries and live leases take, in bytes.
    pub fn bytes(&self) -> usize {
        with_overhead(self.names.bytes() + self.groups.bytes() + self.leases.bytes())
    }

    /// Returns the entry for the key of a holder.
    pub fn entry_of(&self, holder: &Holder) -> Option<Entry> {
        match holder {
            Holder::Owner(name, _) => self.name(name),
            Holder::Member(group, member) => self.member(group, member),
        }
    }

    /// Continues the revisions from a greater one, for a new cluster.
    pub fn skip_to(&mut self, revision: u64) {
        assert!(revision >= self.revision, "revisions never go back");
        self.revision = revision;
    }

    /// Applies one step. Returns the results of its commands in order; a leader's note has none.
    pub fn apply_step(&mut self, step: &Step, events: &mut Events) -> Vec<CommandResult> {
        let revision = self.revision;
        let change_sets = events.change_sets.len();
        let results = self.carry_out(step, events);
        if cfg!(debug_assertions) {
            self.assert_invariants(revision, events.change_sets.len() - change_sets);
        }
        results
    }

    /// Asserts the invariants after a step that began at this revision and made so many change
    /// sets. A table of n rows is checked once in about n revisions, so that a step stays cheap.
    fn assert_invariants(&self, before: u64, change_sets: usize) {
        assert_eq!(self.revision - before, change_sets as u64, "each revision has one change set");
        let len = self.names.len() + self.members_len() as usize + self.leases.known_len();
        let period = len.next_power_of_two() as u64;
        if len <= CHECKED_LEN_MAX && before / period != self.revision / period {
            assert_eq!(self.check_parts(), Ok(()), "at revision {}", self.revision);
            assert_eq!(self.charges, self.count_charges(), "at revision {}", self.revision);
        }
    }

    fn carry_out(&mut self, step: &Step, events: &mut Events) -> Vec<CommandResult> {
        match step {
            Step::Command(command) => {
                return self.apply_all(None, slice::from_ref(command), events);
            }
            Step::CommandOfNextVersion(_, command) => {
                tracing::debug!("a step of the next version is applied");
                return self.apply_all(None, slice::from_ref(command), events);
            }
            Step::Batch(commands) => return self.apply_all(None, commands, events),
            Step::CommandBy { by, command } => {
                return self.apply_all(Some(by), slice::from_ref(command), events);
            }
            Step::BatchBy { by, commands } => return self.apply_all(Some(by), commands, events),
            Step::Revoke { lease, by } => {
                let outcome = self.revoke_lease(lease, by.as_ref(), Release::Later, events);
                return vec![CommandResult { outcome, revision: self.revision }];
            }
            Step::Expire { leases } => {
                leases.iter().for_each(|number| self.expire(*number, events))
            }
            Step::Release { lease, entries_max } => self.release_some(*lease, *entries_max, events),
        }
        Vec::new()
    }

    fn apply_all(
        &mut self,
        by: Option<&CredentialName>,
        commands: &[Command],
        events: &mut Events,
    ) -> Vec<CommandResult> {
        let apply = |command| CommandResult {
            outcome: self.apply_by(by, command, events),
            revision: self.revision,
        };
        commands.iter().map(apply).collect()
    }

    /// Applies one command. A refused command changes nothing, not even the revision.
    pub fn apply(&mut self, command: &Command, events: &mut Events) -> Outcome {
        match &command.action {
            Action::Register { name, owner, meta, lease, condition } => {
                self.register(name, owner, self.new_grant(command, meta, lease), condition, events)
            }
            Action::Unregister { name, token } => self.unregister(name, *token, events),
            Action::Join { group, member, meta, lease } => {
                self.join(group, member, self.new_grant(command, meta, lease), events)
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

    /// Applies the command of a caller, who may bind entries only to leases of this credential.
    fn apply_by(
        &mut self,
        by: Option<&CredentialName>,
        command: &Command,
        events: &mut Events,
    ) -> Outcome {
        if by.is_some()
            && let Some(lease) = command.action.lease_bound_to()
            && let Err(refusal) = self.renewable(lease, by)
        {
            return Outcome::Refused(refusal);
        }
        self.apply(command, events)
    }

    /// Returns the grant that a command will make if it is not refused.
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

    /// Returns when the grant with this token ends or has ended. No token stands for the current
    /// grant.
    fn end_time(&self, current: Option<u64>, token: Option<Token>) -> Result<EndTime, NeverIssued> {
        match (current, token) {
            (Some(_), None) => Ok(EndTime::Now),
            (None, None) => Err(NeverIssued),
            (Some(current), Some(Token::Cp(token))) if token == current => Ok(EndTime::Now),
            // Every revision up to now may have been the token of a grant.
            (_, Some(Token::Cp(token))) if (1..=self.revision).contains(&token) => {
                Ok(EndTime::Before)
            }
            (_, Some(_)) => Err(NeverIssued),
        }
    }

    /// Counts one revision with these changes.
    fn changed(&mut self, changes: Vec<Change>, events: &mut Events) {
        changes.iter().for_each(|change| self.charge(change));
        self.revision += 1;
        events.change_sets.push(ChangeSet { revision: Revision::Cp(self.revision), changes });
    }

    /// Checks that the parts of a table from a peer or a backup fit together (protocol T2). The
    /// error says which do not.
    pub fn check(&self) -> Result<(), &'static str> {
        if self.revision > REVISION_MAX {
            return Err("its revision is too large");
        }
        self.check_parts()?;
        if self.leases().any(|lease| lease.ttl_ms > TTL_MS_MAX) {
            Err("a lease lives too long")
        } else {
            Ok(())
        }
    }

    fn check_parts(&self) -> Result<(), &'static str> {
        self.leases.check(self.revision)?;
        let names = self.names.iter().map(|(name, (_, grant))| (grant, Key::Name(name)));
        let members =
            self.groups.all().map(|(group, member, grant)| (grant, Key::Member(group, member)));
        let mut leased = 0;
        for (grant, key) in names.chain(members) {
            if grant.token == 0 || grant.token > grant.changed || grant.changed > self.revision {
                return Err("a grant is younger than the table");
            }
            if let Some(lease) = &grant.lease {
                if !self.leases.binds_grant(lease, key, grant.token) {
                    return Err("a grant is not bound to its lease");
                }
                leased += 1;
            }
        }
        if leased != self.leases.bound_len() {
            return Err("a lease binds what is not there");
        }
        if self.groups.sizes(&Page::default()).any(|(_, size)| size == 0) {
            return Err("a group has no members");
        }
        Ok(())
    }
}
