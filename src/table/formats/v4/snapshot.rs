//! The table from cluster version 4 on: a sequence of records, one for each row. The last record is
//! `End`, so that a truncated snapshot is noticed.

use std::io;

use minicbor::{Decode, Decoder, Encode};
use quorate_api::{Counters, EndKind, PastReason, UnixMillis};

use super::credentials::EditRecord;
use super::{TermsRecord, append, author_of, author_text, meta_of, meta_text, optional_text, text};
use crate::credentials::CredentialEdit;
use crate::formats::Damage;
use crate::formats::pieces::{PieceReader, PieceWriter};
use crate::state::{
    EndRecord, Grant, GrantState, Key, Lease, LeaseEnd, RecentHolds, RemovedNodes, Row, Section,
    SnapshotContent, TableBuilder, Waiter,
};

/// The first byte of a snapshot.
pub const FORMAT: u8 = 7;

/// A [`Row`], a part of the credentials, or the end. The `key` of a binding is a group if it has a
/// `member`, and else a name.
#[derive(Debug, Encode, Decode)]
#[cbor(flat)]
pub(super) enum RowRecord<'a> {
    #[n(0)]
    End {
        #[n(0)]
        revision: u64,
        #[n(1)]
        removed: RemovedNodes,
        #[n(2)]
        ticks: Option<u64>,
        /// The week, its longest TTL, and that of the earlier week.
        #[n(3)]
        recent_holds: Option<(u64, u64, u64)>,
    },
    #[n(1)]
    Name {
        #[b(0)]
        name: &'a str,
        #[b(1)]
        owner: &'a str,
        #[b(2)]
        grant: GrantRecord<'a>,
    },
    #[n(2)]
    Member {
        #[b(0)]
        group: &'a str,
        #[b(1)]
        member: &'a str,
        #[b(2)]
        grant: GrantRecord<'a>,
    },
    #[n(3)]
    Lease {
        #[b(0)]
        id: &'a str,
        #[n(1)]
        number: u64,
        #[n(2)]
        ttl_ms: u64,
        #[n(3)]
        entries: u64,
        #[n(4)]
        digest: u64,
        #[n(5)]
        epoch: Option<u64>,
        #[b(6)]
        credential: Option<&'a str>,
        #[b(7)]
        terms: Option<TermsRecord<'a>>,
        /// Present if the lease lingers.
        #[n(8)]
        is_revoked: Option<bool>,
        #[n(9)]
        end_tick: Option<u64>,
        /// The credential that has asked the holder to yield, which is empty if it had none.
        #[b(10)]
        yielded_to: Option<&'a str>,
    },
    #[n(4)]
    LeaseId {
        #[n(0)]
        number: u64,
        #[b(1)]
        id: &'a str,
    },
    #[n(5)]
    Binding {
        #[n(0)]
        number: u64,
        #[b(1)]
        key: &'a str,
        #[b(2)]
        member: Option<&'a str>,
    },
    #[n(6)]
    Token {
        #[n(0)]
        token: u64,
        #[n(1)]
        number: u64,
    },
    #[n(7)]
    Ended {
        #[b(0)]
        id: &'a str,
        #[n(1)]
        revision: u64,
    },
    #[n(8)]
    EndedAt {
        #[n(0)]
        revision: u64,
        #[b(1)]
        id: &'a str,
    },
    #[n(9)]
    Ending {
        #[n(0)]
        number: u64,
        #[b(1)]
        id: &'a str,
        #[n(2)]
        is_revoked: bool,
    },
    #[n(10)]
    Credentials(#[n(0)] EditRecord),
    #[n(11)]
    Waiter {
        #[b(0)]
        name: &'a str,
        #[n(1)]
        ticket: u64,
        #[b(2)]
        owner: &'a str,
        #[b(3)]
        lease: &'a str,
        #[n(4)]
        node: u64,
        #[n(5)]
        since: u64,
        #[b(6)]
        meta: Option<&'a str>,
    },
    #[n(12)]
    Past {
        #[b(0)]
        name: &'a str,
        #[n(1)]
        token: u64,
        #[b(2)]
        owner: &'a str,
        #[n(3)]
        since: u64,
        #[n(4)]
        until: u64,
        #[n(5)]
        revision: u64,
        /// The position in [`PAST_REASONS`].
        #[n(6)]
        reason: usize,
        /// The position in [`END_KINDS`].
        #[n(7)]
        kind: usize,
        #[b(8)]
        credential: Option<&'a str>,
    },
}

/// The values that a record stores by their positions, which must never change.
const PAST_REASONS: [PastReason; 4] = [
    PastReason::Unregistered,
    PastReason::LeaseRevoked,
    PastReason::LeaseExpired,
    PastReason::Replaced,
];
const END_KINDS: [EndKind; 3] = [EndKind::Release, EndKind::Expiry, EndKind::Intervention];

#[derive(Debug, Encode, Decode)]
pub(super) struct GrantRecord<'a> {
    #[n(0)]
    pub token: u64,
    #[n(1)]
    pub changed: u64,
    #[n(2)]
    pub node: u64,
    #[n(3)]
    pub since: u64,
    #[b(4)]
    pub lease: Option<&'a str>,
    #[b(5)]
    pub meta: Option<&'a str>,
    #[n(6)]
    pub superseded: Option<u64>,
    /// Present unless the grant is shown. If it is false, the grant is hidden.
    #[n(7)]
    pub lingers: Option<bool>,
    #[n(8)]
    pub updated: Option<u64>,
    /// The revision that created a value, and its number of locks.
    #[n(9)]
    pub counters: Option<(u64, u64)>,
}

pub fn encode(content: &SnapshotContent, output: &mut PieceWriter) -> io::Result<()> {
    let SnapshotContent { table, removed } = content;
    for row in Section::ALL.into_iter().flat_map(|section| table.rows(section)) {
        output.write(|bytes| append(&RowRecord::from(&row), bytes))?;
    }
    for edit in table.credentials().edits() {
        output.write(|bytes| append(&RowRecord::Credentials(edit.into()), bytes))?;
    }

    let RecentHolds { week, ttl_ms, earlier_ttl_ms } = table.recent_holds();
    let end = RowRecord::End {
        recent_holds: (ttl_ms != 0).then_some((week, ttl_ms, earlier_ttl_ms)),
        revision: table.revision(),
        removed: removed.clone(),
        ticks: unless_zero(table.ticks()),
    };
    output.write(|bytes| append(&end, bytes))
}

pub fn decode(input: &mut PieceReader) -> io::Result<SnapshotContent> {
    let mut table = TableBuilder::default();
    loop {
        let item = input.read(|bytes| {
            let mut decoder = Decoder::new(bytes);
            match decoder.decode::<RowRecord>() {
                Ok(record) => {
                    let item = record.try_into().map_err(io::Error::other)?;
                    Ok(Some((item, decoder.position())))
                }
                Err(error) if error.is_end_of_input() => Ok(None),
                Err(error) => Err(io::Error::other(error)),
            }
        })?;

        match item {
            Item::Row(row) => table.push(row)?,
            Item::Credentials(edit) => table.credentials.apply(edit),
            Item::End { revision, removed, ticks, recent_holds } => {
                table.recent_holds = recent_holds;
                table.ticks = ticks;
                return Ok(SnapshotContent { table: table.finish(revision), removed });
            }
        }
    }
}

/// A record that no longer borrows from the input.
pub(super) enum Item {
    Row(Row),
    Credentials(CredentialEdit),
    End { revision: u64, removed: RemovedNodes, ticks: u64, recent_holds: RecentHolds },
}

impl<'a> From<&'a Row> for RowRecord<'a> {
    fn from(row: &'a Row) -> Self {
        match row {
            Row::Name(name, owner, grant) => {
                Self::Name { name: name.as_str(), owner: owner.as_str(), grant: grant.into() }
            }
            Row::Member(group, member, grant) => {
                Self::Member { group: group.as_str(), member: member.as_str(), grant: grant.into() }
            }
            Row::Lease(
                id,
                Lease {
                    number,
                    ttl_ms,
                    credential,
                    entries,
                    digest,
                    epoch,
                    terms,
                    end,
                    end_tick,
                    yielded_to,
                },
            ) => Self::Lease {
                id: id.as_str(),
                number: *number,
                ttl_ms: *ttl_ms,
                entries: *entries,
                digest: (*digest).into(),
                epoch: *epoch,
                terms: terms.as_ref().map(Into::into),
                is_revoked: end.map(|end| end == LeaseEnd::Revoked),
                end_tick: unless_zero(*end_tick),
                yielded_to: yielded_to.as_ref().map(author_text),
                credential: credential.as_ref().map(|credential| credential.as_str()),
            },
            Row::LeaseId(number, id) => Self::LeaseId { number: *number, id: id.as_str() },
            Row::Binding(number, Key::Name(name)) => {
                Self::Binding { number: *number, key: name.as_str(), member: None }
            }
            Row::Binding(number, Key::Member(group, member)) => Self::Binding {
                number: *number,
                key: group.as_str(),
                member: Some(member.as_str()),
            },
            Row::Token(token, number) => Self::Token { token: *token, number: *number },
            Row::Ended(id, revision) => Self::Ended { id: id.as_str(), revision: *revision },
            Row::EndedAt(revision, id) => Self::EndedAt { revision: *revision, id: id.as_str() },
            Row::Ending(number, id, end) => {
                let is_revoked = *end == LeaseEnd::Revoked;
                Self::Ending { number: *number, id: id.as_str(), is_revoked }
            }
            Row::Waiter(name, ticket, Waiter { owner, meta, lease, node, since }) => Self::Waiter {
                name: name.as_str(),
                ticket: *ticket,
                owner: owner.as_str(),
                lease: lease.as_str(),
                node: *node,
                since: since.0,
                meta: meta_text(meta),
            },
            Row::Past(name, token, record) => Self::Past {
                name: name.as_str(),
                token: *token,
                owner: record.owner.as_str(),
                since: record.since.0,
                until: record.until.0,
                revision: record.revision,
                reason: PAST_REASONS.iter().position(|it| *it == record.reason).expect("listed"),
                kind: END_KINDS.iter().position(|it| *it == record.kind).expect("listed"),
                credential: record.credential.as_ref().map(|credential| credential.as_str()),
            },
        }
    }
}

impl TryFrom<RowRecord<'_>> for Item {
    type Error = Damage;

    fn try_from(record: RowRecord) -> Result<Self, Damage> {
        let row = match record {
            RowRecord::End { revision, removed, ticks, recent_holds } => {
                let (week, ttl_ms, earlier_ttl_ms) = recent_holds.unwrap_or_default();
                let recent_holds = RecentHolds { week, ttl_ms, earlier_ttl_ms };
                let ticks = ticks.unwrap_or(0);
                return Ok(Self::End { revision, removed, ticks, recent_holds });
            }
            RowRecord::Credentials(edit) => return Ok(Self::Credentials(edit.try_into()?)),
            RowRecord::Name { name, owner, grant } => {
                Row::Name(text(name)?, text(owner)?, grant.try_into()?)
            }
            RowRecord::Member { group, member, grant } => {
                Row::Member(text(group)?, text(member)?, grant.try_into()?)
            }
            RowRecord::Lease {
                id,
                number,
                ttl_ms,
                entries,
                digest,
                epoch,
                credential,
                terms,
                is_revoked,
                end_tick,
                yielded_to,
            } => {
                let credential = optional_text(credential)?;
                let digest = digest.into();
                let terms = terms.map(TryInto::try_into).transpose()?;
                let end = is_revoked.map(lease_end);
                let end_tick = end_tick.unwrap_or(0);
                let lease = Lease {
                    number,
                    ttl_ms,
                    credential,
                    entries,
                    digest,
                    epoch,
                    terms,
                    end,
                    end_tick,
                    yielded_to: yielded_to.map(author_of).transpose()?,
                };
                Row::Lease(text(id)?, lease)
            }
            RowRecord::LeaseId { number, id } => Row::LeaseId(number, text(id)?),
            RowRecord::Binding { number, key, member: None } => {
                Row::Binding(number, Key::Name(text(key)?))
            }
            RowRecord::Binding { number, key, member: Some(member) } => {
                Row::Binding(number, Key::Member(text(key)?, text(member)?))
            }
            RowRecord::Token { token, number } => Row::Token(token, number),
            RowRecord::Ended { id, revision } => Row::Ended(text(id)?, revision),
            RowRecord::EndedAt { revision, id } => Row::EndedAt(revision, text(id)?),
            RowRecord::Ending { number, id, is_revoked } => {
                Row::Ending(number, text(id)?, lease_end(is_revoked))
            }
            RowRecord::Waiter { name, ticket, owner, lease, node, since, meta } => {
                let waiter = Waiter {
                    owner: text(owner)?,
                    meta: meta_of(meta)?,
                    lease: text(lease)?,
                    node,
                    since: UnixMillis(since),
                };
                Row::Waiter(text(name)?, ticket, waiter)
            }
            RowRecord::Past {
                name,
                token,
                owner,
                since,
                until,
                revision,
                reason,
                kind,
                credential,
            } => {
                let unknown = || Damage("a grant has ended for an unknown reason".to_owned());
                let record = EndRecord {
                    owner: text(owner)?,
                    since: UnixMillis(since),
                    until: UnixMillis(until),
                    revision,
                    reason: *PAST_REASONS.get(reason).ok_or_else(unknown)?,
                    kind: *END_KINDS.get(kind).ok_or_else(unknown)?,
                    credential: optional_text(credential)?,
                };
                Row::Past(text(name)?, token, record)
            }
        };
        Ok(Self::Row(row))
    }
}

/// Omits a count of ticks while there has been none, as in every table of cluster version 4.
fn unless_zero(ticks: u64) -> Option<u64> {
    (ticks != 0).then_some(ticks)
}

fn lease_end(is_revoked: bool) -> LeaseEnd {
    if is_revoked { LeaseEnd::Revoked } else { LeaseEnd::Expired }
}

impl<'a> From<&'a Grant> for GrantRecord<'a> {
    fn from(grant: &'a Grant) -> Self {
        let Grant {
            meta,
            lease,
            token,
            superseded,
            changed,
            node,
            since,
            updated,
            state,
            counters,
        } = grant;
        Self {
            token: *token,
            changed: *changed,
            node: *node,
            since: since.0,
            lease: lease.as_ref().map(|lease| lease.as_str()),
            meta: meta_text(meta),
            superseded: *superseded,
            lingers: (*state != GrantState::Shown).then_some(*state == GrantState::Lingering),
            updated: updated.map(|at| at.0),
            counters: counters.map(|it| (it.created, it.locks)),
        }
    }
}

impl TryFrom<GrantRecord<'_>> for Grant {
    type Error = Damage;

    fn try_from(record: GrantRecord) -> Result<Self, Damage> {
        let GrantRecord {
            token,
            changed,
            node,
            since,
            lease,
            meta,
            superseded,
            lingers,
            updated,
            counters,
        } = record;
        let state = match lingers {
            None => GrantState::Shown,
            Some(false) => GrantState::Hidden,
            Some(true) => GrantState::Lingering,
        };
        let meta = meta_of(meta)?;
        let lease = optional_text(lease)?;
        let since = UnixMillis(since);
        let updated = updated.map(UnixMillis);
        let counters = counters.map(|(created, locks)| Counters { created, locks });
        Ok(Self { meta, lease, token, superseded, changed, node, since, updated, state, counters })
    }
}
