//! The table at cluster version 3: its revision, each of its maps, and the removed nodes.
//!
//! A map is its length followed by its rows. The members are a map of groups, each of which has a
//! map of members.

use std::io;

use quorate_api::{
    CredentialName, Group, LeaseId, Member, Meta, Name, NodeId, TokenDigest, UnixMillis,
};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::formats::pieces::PieceReader;
use crate::state::{Grant, GrantState, Key, Lease, LeaseEnd, Row, SnapshotContent, TableBuilder};

/// The first byte of a snapshot.
pub const FORMAT: u8 = 6;

#[derive(Deserialize)]
struct GrantV3 {
    meta: Meta,
    lease: Option<LeaseId>,
    token: u64,
    superseded: Option<u64>,
    changed: u64,
    node: NodeId,
    since: UnixMillis,
}

#[derive(Deserialize)]
struct LeaseV3 {
    number: u64,
    ttl_ms: u64,
    credential: Option<CredentialName>,
    entries: u64,
    digest: TokenDigest,
}

#[derive(Deserialize)]
enum KeyV3 {
    Name(Name),
    Member(Group, Member),
}

/// The positions of the two reasons for which a lease can be ending.
const EXPIRED: u32 = 1;
const REVOKED: u32 = 2;

pub fn decode(input: &mut PieceReader) -> io::Result<SnapshotContent> {
    let revision = take(input)?;
    let table = &mut TableBuilder::default();

    take_map(input, table, |(name, owner, grant)| Some(Row::Name(name, owner, grant_of(grant))))?;
    for _ in 0..take::<u64>(input)? {
        let group = take::<Group>(input)?;
        take_map(input, table, |(member, grant)| {
            Some(Row::Member(group.clone(), member, grant_of(grant)))
        })?;
    }
    take_map(input, table, |(id, lease)| Some(Row::Lease(id, lease_of(lease))))?;
    take_map(input, table, |(number, id)| Some(Row::LeaseId(number, id)))?;
    take_map(input, table, |(number, key): (u64, Option<KeyV3>)| match key? {
        KeyV3::Name(name) => Some(Row::Binding(number, Key::Name(name))),
        KeyV3::Member(group, member) => Some(Row::Binding(number, Key::Member(group, member))),
    })?;
    take_map(input, table, |(token, number)| Some(Row::Token(token, number)))?;
    take_map(input, table, |(id, at)| Some(Row::Ended(id, at)))?;
    take_map(input, table, |(at, id)| Some(Row::EndedAt(at, id)))?;
    take_map(input, table, |(number, id, reason)| match reason {
        EXPIRED => Some(Row::Ending(number, id, LeaseEnd::Expired)),
        REVOKED => Some(Row::Ending(number, id, LeaseEnd::Revoked)),
        _ => None,
    })?;

    let removed = take::<Vec<NodeId>>(input)?.into_iter().collect();
    Ok(SnapshotContent { table: std::mem::take(table).finish(revision), removed })
}

/// Adds the rows of a map to the table. `row` returns `None` for an item that no release writes.
fn take_map<T: DeserializeOwned>(
    input: &mut PieceReader,
    table: &mut TableBuilder,
    row: impl Fn(T) -> Option<Row>,
) -> io::Result<()> {
    // No memory is reserved in advance, because the length is untrusted.
    for _ in 0..take::<u64>(input)? {
        table.push(row(take(input)?).ok_or_else(|| io::Error::other("a row is impossible"))?)?;
    }
    Ok(())
}

fn take<T: DeserializeOwned>(input: &mut PieceReader) -> io::Result<T> {
    input.read(|bytes| match postcard::take_from_bytes(bytes) {
        Ok((item, rest)) => Ok(Some((item, bytes.len() - rest.len()))),
        Err(postcard::Error::DeserializeUnexpectedEnd) => Ok(None),
        Err(error) => Err(io::Error::other(error)),
    })
}

fn grant_of(GrantV3 { meta, lease, token, superseded, changed, node, since }: GrantV3) -> Grant {
    Grant {
        meta,
        lease,
        token,
        superseded,
        changed,
        node,
        since,
        updated: None,
        counters: None,
        state: GrantState::Shown,
    }
}

fn lease_of(LeaseV3 { number, ttl_ms, credential, entries, digest }: LeaseV3) -> Lease {
    Lease { entries, digest, ..Lease::new(number, ttl_ms, credential) }
}
