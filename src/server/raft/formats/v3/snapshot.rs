//! The table at cluster version 3: its revision, each of its maps, and the removed nodes.
//!
//! A map is its length followed by its rows. The members are a map of groups, each of which has a
//! map of members.

use std::io;

use quorate_api::{EndReason, Group, NodeId};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::types::{Freeze, Thaw};
use crate::raft::formats::pieces::{PieceReader, PieceWriter};
use crate::raft::storage::snapshot_format::SnapshotContent;
use crate::raft::table::{LeaseEnd, Row, Section, TableBuilder};

/// The first byte of a snapshot.
pub const FORMAT: u8 = 6;

/// The maps of the table, in their order in a snapshot.
const SECTIONS: [Section; 9] = [
    Section::Names,
    Section::Members,
    Section::Leases,
    Section::LeaseIds,
    Section::Bindings,
    Section::Tokens,
    Section::Ended,
    Section::EndedAt,
    Section::Ending,
];

pub fn encode(content: &SnapshotContent, output: &mut PieceWriter) -> io::Result<()> {
    let table = &content.table;
    put(output, table.revision())?;

    for section in SECTIONS {
        let mut groups = table.group_sizes();
        let mut members_left = 0;
        match section {
            Section::Members => put(output, table.group_sizes().count())?,
            _ => put(output, table.section_len(section))?,
        }

        for row in table.rows(section) {
            match &row {
                Row::Name(name, owner, grant) => put(output, (name, owner, Freeze(grant)))?,
                Row::Member(_, member, grant) => {
                    if members_left == 0 {
                        let (group, size) = groups.next().expect("each member has its group");
                        put(output, (group, size))?;
                        members_left = size;
                    }
                    put(output, (member, Freeze(grant)))?;
                    members_left -= 1;
                }
                Row::Lease(id, lease) => put(output, (id, Freeze(lease)))?,
                Row::LeaseId(number, id) | Row::EndedAt(number, id) => put(output, (number, id))?,
                Row::Binding(number, key) => put(output, (number, Some(Freeze(key))))?,
                Row::Token(token, number) => put(output, (token, number))?,
                Row::Ended(id, revision) => put(output, (id, revision))?,
                Row::Ending(number, id, end) => {
                    put(output, (number, id, Freeze(&EndReason::from(*end))))?
                }
                Row::Waiter(..) | Row::Past(..) => unreachable!("version 3 has no such section"),
            }
        }
    }
    put(output, &content.removed)
}

pub fn decode(input: &mut PieceReader) -> io::Result<SnapshotContent> {
    let revision = take(input)?;
    let mut table = TableBuilder::default();

    // No memory is reserved in advance, because the lengths are untrusted.
    for section in SECTIONS {
        for _ in 0..take::<u64>(input)? {
            let row = match section {
                Section::Names => {
                    let (name, owner, Thaw(grant)) = take(input)?;
                    Row::Name(name, owner, grant)
                }
                Section::Members => {
                    let (group, size) = take::<(Group, u64)>(input)?;
                    for _ in 0..size {
                        let (member, Thaw(grant)) = take(input)?;
                        table.push(Row::Member(group.clone(), member, grant))?;
                    }
                    continue;
                }
                Section::Leases => {
                    let (id, Thaw(lease)) = take(input)?;
                    Row::Lease(id, lease)
                }
                Section::LeaseIds => Row::LeaseId(take(input)?, take(input)?),
                Section::Bindings => match take(input)? {
                    (number, Some(Thaw(key))) => Row::Binding(number, key),
                    (_, None) => return Err(io::Error::other("a binding has no key")),
                },
                Section::Tokens => Row::Token(take(input)?, take(input)?),
                Section::Ended => Row::Ended(take(input)?, take(input)?),
                Section::EndedAt => Row::EndedAt(take(input)?, take(input)?),
                Section::Ending => match take(input)? {
                    (number, id, Thaw(EndReason::LeaseExpired)) => {
                        Row::Ending(number, id, LeaseEnd::Expired)
                    }
                    (number, id, Thaw(EndReason::LeaseRevoked)) => {
                        Row::Ending(number, id, LeaseEnd::Revoked)
                    }
                    _ => return Err(io::Error::other("a lease has ended for an unknown reason")),
                },
                Section::Waiters | Section::History => {
                    unreachable!("version 3 has no such section")
                }
            };
            table.push(row)?;
        }
    }

    let removed = take::<Vec<NodeId>>(input)?.into_iter().collect();
    Ok(SnapshotContent { table: table.finish(revision), removed })
}

fn put(output: &mut PieceWriter, item: impl Serialize) -> io::Result<()> {
    output.write(|bytes| {
        postcard::to_io(&item, bytes).expect("a row is plain data");
    })
}

fn take<T: DeserializeOwned>(input: &mut PieceReader) -> io::Result<T> {
    input.read(|bytes| match postcard::take_from_bytes(bytes) {
        Ok((item, rest)) => Ok(Some((item, bytes.len() - rest.len()))),
        Err(postcard::Error::DeserializeUnexpectedEnd) => Ok(None),
        Err(error) => Err(io::Error::other(error)),
    })
}
