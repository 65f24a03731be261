//! The table as plain rows, from which the formats write a snapshot, and build a table again.
//!
//! Each map of the table is a *section*. The sizes of the groups, the indexes of the waiters and of
//! the history, and the charges have no rows, because they are recomputed.

use std::collections::BTreeSet;
use std::io;

use quorate_api::{Group, LeaseId, Member, Name, NodeId, Owner};

use super::charges::Charges;
use super::groups::{GroupSize, Groups};
use super::history::{EndRecord, History};
use super::leases::{EndingLeases, Key, Lease, LeaseEnd, Leases};
use super::packed::PackedBuilder;
use super::queues::{Queues, Waiter};
use super::shared::SharingBuilder;
use super::{Grant, Table};
use crate::credentials::ClusterCredentials;

/// Nodes that were removed from the cluster. Their ids are never used again (protocol C12).
pub type RemovedNodes = BTreeSet<NodeId>;

/// The content of a snapshot. openraft keeps the membership beside it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SnapshotContent {
    pub table: Table,
    /// The nodes that have been removed from the cluster.
    pub removed: RemovedNodes,
}

/// One map of the table.
#[derive(Clone, Copy, Debug)]
pub enum Section {
    Names,
    Members,
    Leases,
    LeaseIds,
    Bindings,
    Tokens,
    Ended,
    EndedAt,
    Ending,
    Waiters,
    History,
}

impl Section {
    pub const ALL: [Self; 11] = [
        Self::Names,
        Self::Members,
        Self::Leases,
        Self::LeaseIds,
        Self::Bindings,
        Self::Tokens,
        Self::Ended,
        Self::EndedAt,
        Self::Ending,
        Self::Waiters,
        Self::History,
    ];
}

/// A key and its value in one section. [`Leases`] explains the maps of the leases.
#[derive(Debug)]
pub enum Row {
    Name(Name, Owner, Grant),
    Member(Group, Member, Grant),
    Lease(LeaseId, Lease),
    /// The number of a live lease, and its id.
    LeaseId(u64, LeaseId),
    /// The number of a lease, and one of its entries.
    Binding(u64, Key),
    /// The fencing token of an entry, and the number of its lease.
    Token(u64, u64),
    /// An ended lease, and the revision at which it ended.
    Ended(LeaseId, u64),
    /// The inverse of `Ended`.
    EndedAt(u64, LeaseId),
    /// The number and id of a lease that still has entries to release.
    Ending(u64, LeaseId, LeaseEnd),
    /// A name, and one of its waiters with its ticket.
    Waiter(Name, u64, Waiter),
    /// A name, and one of its past grants with its fencing token.
    Past(Name, u64, EndRecord),
}

impl Table {
    /// Returns the rows of a section, in the order of their keys.
    pub fn rows(&self, section: Section) -> Box<dyn Iterator<Item = Row> + '_> {
        let Leases { live, ids, bound, tokens, ended, ended_at, ending, lingering_len: _ } =
            &self.leases;
        match section {
            Section::Names => {
                Box::new(self.names.iter().map(|(name, (owner, it))| Row::Name(name, owner, it)))
            }
            Section::Members => Box::new(
                self.groups.all().map(|(group, member, it)| Row::Member(group, member, it)),
            ),
            Section::Leases => Box::new(live.iter().map(|(id, lease)| Row::Lease(id, lease))),
            Section::LeaseIds => Box::new(ids.iter().map(|(number, id)| Row::LeaseId(number, id))),
            Section::Bindings => Box::new(
                bound.iter().filter_map(|((number, key), ())| Some(Row::Binding(number, key?))),
            ),
            Section::Tokens => {
                Box::new(tokens.iter().map(|(token, number)| Row::Token(token, number)))
            }
            Section::Ended => Box::new(ended.iter().map(|(id, at)| Row::Ended(id, at))),
            Section::EndedAt => Box::new(ended_at.iter().map(|(at, id)| Row::EndedAt(at, id))),
            Section::Ending => {
                Box::new(ending.0.iter().map(|(number, (id, end))| Row::Ending(number, id, end)))
            }
            Section::Waiters => Box::new(
                self.queues
                    .waiters
                    .iter()
                    .map(|((name, ticket), it)| Row::Waiter(name, ticket, it)),
            ),
            Section::History => Box::new(
                self.history.records.iter().map(|((name, token), it)| Row::Past(name, token, it)),
            ),
        }
    }

    /// Returns a table with this revision, and with the rows that `change` returns for its own.
    pub fn rebuilt(&self, revision: u64, change: impl FnMut(Row) -> Option<Row>) -> Self {
        let rows = Section::ALL.into_iter().flat_map(|section| self.rows(section));
        let credentials = ClusterCredentials::clone(&self.credentials);
        let mut copy = TableBuilder {
            credentials,
            ticks: self.ticks,
            recent_holds: self.recent_holds,
            ..TableBuilder::default()
        };
        for row in rows.filter_map(change) {
            copy.push(row).expect("the rows are in order");
        }
        copy.finish(revision)
    }
}

/// A builder of a table from rows, which must be in the order of their keys within each section.
/// The table has to pass [`Table::check`] if the rows are untrusted.
#[derive(Default)]
pub struct TableBuilder {
    names: SharingBuilder<Name, (Owner, Grant)>,
    members: SharingBuilder<(Group, Member), Grant>,
    group_sizes: PackedBuilder<Group, GroupSize>,
    /// The group of the latest member, and its size so far.
    last_group: Option<(Group, GroupSize)>,
    leases: PackedBuilder<LeaseId, Lease>,
    lease_ids: PackedBuilder<u64, LeaseId>,
    bindings: PackedBuilder<(u64, Option<Key>), ()>,
    tokens: PackedBuilder<u64, u64>,
    ended: PackedBuilder<LeaseId, u64>,
    ended_at: PackedBuilder<u64, LeaseId>,
    ending: PackedBuilder<u64, (LeaseId, LeaseEnd)>,
    waiters: SharingBuilder<(Name, u64), Waiter>,
    history: PackedBuilder<(Name, u64), EndRecord>,
    lingering_len: u64,
    pub credentials: ClusterCredentials,
    pub ticks: u64,
    pub recent_holds: super::RecentHolds,
}

impl TableBuilder {
    pub fn push(&mut self, row: Row) -> io::Result<()> {
        let is_in_order = match row {
            Row::Name(name, owner, grant) => self.names.push(&name, (owner, grant)),
            Row::Member(group, member, grant) => {
                *self.size_of(&group)?.count_of(&grant) += 1;
                self.members.push(&(group, member), grant)
            }
            Row::Lease(id, lease) => {
                self.lingering_len += u64::from(lease.end.is_some());
                self.leases.push(&id, &lease)
            }
            Row::LeaseId(number, id) => self.lease_ids.push(&number, &id),
            Row::Binding(number, key) => self.bindings.push(&(number, Some(key)), &()),
            Row::Token(token, number) => self.tokens.push(&token, &number),
            Row::Ended(id, at) => self.ended.push(&id, &at),
            Row::EndedAt(at, id) => self.ended_at.push(&at, &id),
            Row::Ending(number, id, end) => self.ending.push(&number, &(id, end)),
            Row::Waiter(name, ticket, waiter) => self.waiters.push(&(name, ticket), waiter),
            Row::Past(name, token, record) => self.history.push(&(name, token), &record),
        };
        if is_in_order { Ok(()) } else { Err(io::Error::other("a row is out of order")) }
    }

    /// Returns the size of a member's group so far.
    fn size_of(&mut self, group: &Group) -> io::Result<&mut GroupSize> {
        if self.last_group.as_ref().is_none_or(|(last, _)| last != group) {
            // A zero byte separates the group from the member in a key. With one in its name, this
            // group's members would be read back as those of another group.
            if group.as_str().contains('\0') {
                return Err(io::Error::other("a group has a zero byte"));
            }
            self.end_group();
        }
        Ok(&mut self.last_group.get_or_insert_with(|| (group.clone(), GroupSize::default())).1)
    }

    /// Records the size of the latest group. The groups are in order if their members are.
    fn end_group(&mut self) {
        if let Some((group, size)) = self.last_group.take() {
            self.group_sizes.push(&group, &size);
        }
    }

    pub fn finish(mut self, revision: u64) -> Table {
        self.end_group();
        let leases = Leases {
            live: self.leases.finish(),
            ids: self.lease_ids.finish(),
            bound: self.bindings.finish(),
            tokens: self.tokens.finish(),
            ended: self.ended.finish(),
            ended_at: self.ended_at.finish(),
            ending: EndingLeases(self.ending.finish()),
            lingering_len: self.lingering_len,
        };
        let table = Table {
            revision,
            ticks: self.ticks,
            recent_holds: self.recent_holds,
            names: self.names.finish(),
            groups: Groups { members: self.members.finish(), sizes: self.group_sizes.finish() },
            queues: Queues::new(self.waiters.finish(), &leases),
            history: History::new(self.history.finish()),
            leases,
            charges: Charges::default(),
            credentials: self.credentials.into(),
        };
        Table { charges: table.recompute_charges(), ..table }
    }
}
