//! Log commands from cluster version 4 on: a [`Header`], and then a sequence of records.
//!
//! The header has all that the leader needs to merge writes, so that it only has to copy bytes:
//!
//! ```text
//!           FORMAT | version | commands | records
//! write A        5 |       4 |        1 | A
//! write B        5 |       4 |        1 | B
//! merged         5 |       4 |        2 | A | B
//! ```

use minicbor::decode::Error;
use minicbor::{Decode, Decoder, Encode};
use quorate_api::{Action, Condition, Guard, LeaseEpoch, Revision, Token, UnixMillis};

use super::credentials::EditRecord;
use super::{
    TermsRecord, append, author_of, author_text, meta_of, meta_text, optional_text,
    revision_number, text, token_number,
};
use crate::command::{ActionOptions, Command, Dependence, LogCommand, VERSION_MAX, Write, Yield};
use crate::formats::Damage;

/// The first byte of a log command.
pub const FORMAT: u8 = 5;
/// The length of the header, including [`FORMAT`].
const HEADER_LEN: usize = 4;

/// The facts about a log command that can be read without decoding it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Header {
    /// The lowest cluster version that has all fields of the records. It takes one byte.
    pub version: u16,
    /// The number of client commands in all records, in big-endian order.
    pub commands: u16,
}

impl Header {
    /// Returns the header of a log command, or `None` if it has another format.
    pub fn of(bytes: &[u8]) -> Option<Self> {
        let [FORMAT, version, high, low, ..] = *bytes else { return None };
        Some(Self { version: version.into(), commands: u16::from_be_bytes([high, low]) })
    }

    fn describe(log_command: &LogCommand) -> Self {
        // A batch this long is rejected anyway, and must not pass for a short one.
        let commands = u16::try_from(log_command.commands().count()).unwrap_or(u16::MAX);
        Self { version: log_command.min_version(), commands }
    }

    fn append(self, bytes: &mut Vec<u8>) {
        let [high, low] = self.commands.to_be_bytes();
        bytes.extend([FORMAT, self.version as u8, high, low]);
    }
}

/// An item of a log command. Only writes are ever merged.
#[derive(Debug, Encode, Decode)]
#[cbor(flat)]
pub(super) enum LogRecord<'a> {
    #[n(0)]
    Write {
        #[b(0)]
        commands: Vec<CommandRecord<'a>>,
        #[b(1)]
        by: Option<&'a str>,
        #[b(2)]
        epoch: Option<EpochRecord<'a>>,
        #[n(3)]
        defers_release: Option<bool>,
        #[n(4)]
        first_revision: Option<u64>,
        #[n(5)]
        keeps_metadata: Option<bool>,
        #[n(6)]
        waits: Option<bool>,
        #[b(7)]
        guards: Option<Guards<'a>>,
        /// The author's credential, which is empty if it has none.
        #[b(8)]
        author: Option<&'a str>,
        #[n(9)]
        hides_members: Option<bool>,
        #[b(10)]
        terms: Option<TermsRecord<'a>>,
        #[b(11)]
        yields: Option<YieldRecord<'a>>,
        #[n(12)]
        ends_lingering: Option<bool>,
        #[n(13)]
        is_late: Option<bool>,
        #[b(14)]
        edits: Option<&'a str>,
    },
    #[n(1)]
    Expire {
        #[n(0)]
        leases: Vec<u64>,
        #[n(1)]
        at: Option<u64>,
    },
    #[n(2)]
    Release {
        #[n(0)]
        lease: u64,
        #[n(1)]
        entries_max: u64,
        #[n(2)]
        at: Option<u64>,
    },
    #[n(3)]
    Credentials(#[n(0)] Vec<EditRecord>),
    #[n(4)]
    Tick {},
}

#[derive(Debug, Encode, Decode)]
pub(super) struct EpochRecord<'a> {
    #[b(0)]
    pub lease: &'a str,
    #[n(1)]
    pub incarnation: u64,
    #[n(2)]
    pub epoch: u64,
}

#[derive(Debug, Encode, Decode)]
pub(super) struct YieldRecord<'a> {
    #[n(0)]
    pub token: u64,
    /// The asker's credential, which is empty if it has none.
    #[b(1)]
    pub asker: &'a str,
}

/// The guards of a write. minicbor reads an optional field with an unknown variant as `None`, which
/// would apply the write without any guard, so this decoder reports another error.
#[derive(Debug, Encode)]
#[cbor(transparent)]
pub(super) struct Guards<'a>(#[b(0)] pub Vec<GuardRecord<'a>>);

impl<'b: 'a, 'a, C> Decode<'b, C> for Guards<'a> {
    fn decode(decoder: &mut Decoder<'b>, context: &mut C) -> Result<Self, Error> {
        Vec::decode(decoder, context).map(Self).map_err(Error::message)
    }
}

#[derive(Debug, Encode, Decode)]
#[cbor(flat)]
pub(super) enum GuardRecord<'a> {
    #[n(0)]
    Token(#[b(0)] &'a str, #[n(1)] u64),
    #[n(1)]
    Revision(#[b(0)] &'a str, #[n(1)] u64),
    #[n(2)]
    Absent(#[b(0)] &'a str),
    /// The prefix, the count and the revision.
    #[n(3)]
    Prefix(#[b(0)] &'a str, #[n(1)] u64, #[n(2)] u64),
}

#[derive(Debug, Encode, Decode)]
pub(super) struct CommandRecord<'a> {
    #[b(0)]
    pub action: ActionRecord<'a>,
    #[n(1)]
    pub node: u64,
    #[n(2)]
    pub at: u64,
}

#[derive(Debug, Encode, Decode)]
#[cbor(flat)]
pub(super) enum ActionRecord<'a> {
    #[n(0)]
    Register {
        #[b(0)]
        name: &'a str,
        #[b(1)]
        owner: &'a str,
        #[n(2)]
        condition: ConditionRecord,
        #[b(3)]
        lease: Option<&'a str>,
        #[b(4)]
        meta: Option<&'a str>,
    },
    #[n(1)]
    Unregister {
        #[b(0)]
        name: &'a str,
        #[n(1)]
        token: Option<u64>,
    },
    #[n(2)]
    Join {
        #[b(0)]
        group: &'a str,
        #[b(1)]
        member: &'a str,
        #[b(2)]
        lease: Option<&'a str>,
        #[b(3)]
        meta: Option<&'a str>,
    },
    #[n(3)]
    Leave {
        #[b(0)]
        group: &'a str,
        #[b(1)]
        member: &'a str,
        #[n(2)]
        token: Option<u64>,
    },
    #[n(4)]
    CreateLease {
        #[n(0)]
        ttl_ms: u64,
        #[b(1)]
        lease: Option<&'a str>,
        #[b(2)]
        credential: Option<&'a str>,
    },
    #[n(5)]
    RevokeLease {
        #[b(0)]
        lease: &'a str,
        #[b(1)]
        by: Option<&'a str>,
    },
}

#[derive(Debug, Encode, Decode)]
#[cbor(flat)]
pub(super) enum ConditionRecord {
    #[n(0)]
    Free {},
    #[n(1)]
    Takeover {},
    #[n(2)]
    Token {
        #[n(0)]
        token: u64,
    },
    #[n(3)]
    Unchanged {
        #[n(0)]
        revision: u64,
    },
    #[n(4)]
    Present {},
    #[n(5)]
    Absent {},
}

/// Appends a log command. Returns `None` if the format cannot express the options of a write.
pub fn encode(log_command: &LogCommand, bytes: &mut Vec<u8>) -> Option<()> {
    Header::describe(log_command).append(bytes);
    match log_command {
        LogCommand::Writes(writes) => {
            for write in writes {
                append(&write_record(write)?, bytes);
            }
        }
        LogCommand::Expire { leases, at } => {
            append(&LogRecord::Expire { leases: leases.clone(), at: at.map(|at| at.0) }, bytes);
        }
        &LogCommand::Release { lease, entries_max, at } => {
            append(&LogRecord::Release { lease, entries_max, at: at.map(|at| at.0) }, bytes);
        }
        LogCommand::Credentials(edits) => {
            append(&LogRecord::Credentials(edits.iter().cloned().map(Into::into).collect()), bytes);
        }
        LogCommand::Tick => append(&LogRecord::Tick {}, bytes),
    }
    Some(())
}

fn write_record(write: &Write) -> Option<LogRecord<'_>> {
    let Write { commands, guards, author, by, epoch, first_revision } = write;
    let options = &commands.first()?.options;
    let ActionOptions {
        keeps_metadata,
        waits,
        hides_member,
        terms,
        defers_release,
        yields,
        ends_lingering,
        is_late,
        edits,
        // The header's version says this.
        records_time: _,
        detaches_member,
    } = options;
    if *detaches_member || commands.iter().any(|command| command.options != *options) {
        return None;
    }

    Some(LogRecord::Write {
        commands: commands.iter().map(CommandRecord::from).collect(),
        by: by.as_ref().map(|by| by.as_str()),
        epoch: epoch.as_ref().map(|LeaseEpoch { lease, incarnation, epoch }| EpochRecord {
            lease: lease.as_str(),
            incarnation: *incarnation,
            epoch: *epoch,
        }),
        defers_release: defers_release.then_some(true),
        first_revision: *first_revision,
        keeps_metadata: keeps_metadata.then_some(true),
        waits: waits.then_some(true),
        hides_members: hides_member.then_some(true),
        terms: terms.as_ref().map(Into::into),
        yields: yields
            .as_ref()
            .map(|it| YieldRecord { token: it.token, asker: author_text(&it.asker) }),
        ends_lingering: ends_lingering.then_some(true),
        is_late: is_late.then_some(true),
        edits: edits.as_ref().map(|stem| stem.as_str()),
        author: author.as_ref().map(author_text),
        guards: guards.as_ref().map(|it| Guards(it.iter().map(GuardRecord::from).collect())),
    })
}

/// Decodes a log command that begins with [`FORMAT`].
pub fn decode(bytes: &[u8]) -> Result<LogCommand, Damage> {
    let header = Header::of(bytes).ok_or_else(|| Damage("it is truncated".to_owned()))?;
    if header.version > VERSION_MAX {
        return Err(Damage(format!("it needs cluster version {}", header.version)));
    }

    // The leader trusts the header when it admits and merges writes.
    let log_command = decode_records(&bytes[HEADER_LEN..], header.version)?;
    if Header::describe(&log_command) != header {
        return Err(Damage("its header does not match its content".to_owned()));
    }
    Ok(log_command)
}

pub(super) fn decode_records(records: &[u8], version: u16) -> Result<LogCommand, Damage> {
    let mut decoder = Decoder::new(records);
    let mut writes = Vec::new();

    while decoder.position() < records.len() {
        let record = decoder.decode()?;
        let is_only_record = writes.is_empty() && decoder.position() == records.len();
        match record {
            LogRecord::Write {
                commands,
                by,
                epoch,
                defers_release,
                first_revision,
                keeps_metadata,
                waits,
                guards,
                author,
                hides_members,
                terms,
                yields,
                ends_lingering,
                is_late,
                edits,
            } => {
                let options = ActionOptions {
                    keeps_metadata: keeps_metadata.unwrap_or(false),
                    waits: waits.unwrap_or(false),
                    hides_member: hides_members.unwrap_or(false),
                    terms: terms.map(TryInto::try_into).transpose()?,
                    defers_release: defers_release.unwrap_or(false),
                    yields: yields.map(Yield::try_from).transpose()?,
                    ends_lingering: ends_lingering.unwrap_or(false),
                    is_late: is_late.unwrap_or(false),
                    edits: optional_text(edits)?,
                    records_time: version >= 5,
                    detaches_member: false,
                };
                let commands = commands.into_iter().map(|it| command_of(it, options.clone()));
                let guards = guards.map(|it| it.0.into_iter().map(Guard::try_from).collect());
                writes.push(Write {
                    commands: commands.collect::<Result<_, _>>()?,
                    guards: guards.transpose()?,
                    by: optional_text(by)?,
                    author: author.map(author_of).transpose()?,
                    epoch: epoch.map(LeaseEpoch::try_from).transpose()?,
                    first_revision,
                });
            }
            LogRecord::Expire { leases, at } if is_only_record => {
                return Ok(LogCommand::Expire { leases, at: at.map(UnixMillis) });
            }
            LogRecord::Release { lease, entries_max, at } if is_only_record => {
                return Ok(LogCommand::Release { lease, entries_max, at: at.map(UnixMillis) });
            }
            LogRecord::Credentials(edits) if is_only_record => {
                let edits = edits.into_iter().map(TryInto::try_into).collect::<Result<_, _>>()?;
                return Ok(LogCommand::Credentials(edits));
            }
            LogRecord::Tick {} if is_only_record => return Ok(LogCommand::Tick),
            LogRecord::Expire { .. }
            | LogRecord::Release { .. }
            | LogRecord::Credentials(_)
            | LogRecord::Tick {} => {
                return Err(Damage("it merges records that are not writes".to_owned()));
            }
        }
    }
    Ok(LogCommand::Writes(writes))
}

/// The number of items that precede those of an [`OptionsRecord`]: the variant, and five fields.
const ITEMS_BEFORE_OPTIONS: u64 = 6;

/// The fields of a write that let it grow the table by more than its own size.
#[derive(Decode)]
#[cbor(flat)]
enum OptionsRecord<'a> {
    #[n(0)]
    Write {
        #[n(5)]
        keeps_metadata: Option<bool>,
        #[n(6)]
        waits: Option<bool>,
        #[b(10)]
        terms: Option<TermsRecord<'a>>,
    },
}

/// Returns how the first write of a log command depends on the table. Decodes no command.
pub fn dependence(bytes: &[u8]) -> Dependence {
    // A record omits its last empty fields, so that of a plain write ends before the options.
    let record = bytes.get(HEADER_LEN..).unwrap_or_default();
    if matches!(Decoder::new(record).array(), Ok(Some(..=ITEMS_BEFORE_OPTIONS))) {
        return Dependence::None;
    }

    let Ok(OptionsRecord::Write { keeps_metadata, waits, terms }) = minicbor::decode(record) else {
        return Dependence::None;
    };
    match (keeps_metadata, waits, terms) {
        (Some(true), Some(true), _) => Dependence::Copies,
        (Some(true), ..) | (.., Some(_)) => Dependence::Moves,
        _ => Dependence::None,
    }
}

/// Returns whether both are single commands of the same version.
pub fn can_merge(one: &[u8], other: &[u8]) -> bool {
    Header::of(one).is_some_and(|header| header.commands == 1 && Header::of(other) == Some(header))
}

/// Combines log commands that [`can_merge`]. Returns `None` if they have another format.
pub fn merge<'a>(entries: impl ExactSizeIterator<Item = &'a [u8]> + Clone) -> Option<Vec<u8>> {
    let first = Header::of(entries.clone().next()?)?;

    let mut bytes = Vec::with_capacity(entries.clone().map(<[u8]>::len).sum());
    Header { commands: entries.len().try_into().ok()?, ..first }.append(&mut bytes);
    for entry in entries {
        bytes.extend_from_slice(&entry[HEADER_LEN..]);
    }
    Some(bytes)
}

impl TryFrom<EpochRecord<'_>> for LeaseEpoch {
    type Error = Damage;

    fn try_from(EpochRecord { lease, incarnation, epoch }: EpochRecord) -> Result<Self, Damage> {
        Ok(Self { lease: text(lease)?, incarnation, epoch })
    }
}

impl TryFrom<YieldRecord<'_>> for Yield {
    type Error = Damage;

    fn try_from(YieldRecord { token, asker }: YieldRecord) -> Result<Self, Damage> {
        Ok(Self { token, asker: author_of(asker)? })
    }
}

impl<'a> From<&'a Guard> for GuardRecord<'a> {
    fn from(guard: &'a Guard) -> Self {
        match guard {
            Guard::Token(name, token) => Self::Token(name.as_str(), token_number(*token)),
            Guard::Revision(name, at) => Self::Revision(name.as_str(), revision_number(at)),
            Guard::Absent(name) => Self::Absent(name.as_str()),
            Guard::Prefix { prefix, count, revision } => {
                Self::Prefix(prefix, *count, revision_number(revision))
            }
        }
    }
}

impl TryFrom<GuardRecord<'_>> for Guard {
    type Error = Damage;

    fn try_from(record: GuardRecord) -> Result<Self, Damage> {
        Ok(match record {
            GuardRecord::Token(name, token) => Self::Token(text(name)?, Token::Cp(token)),
            GuardRecord::Revision(name, at) => Self::Revision(text(name)?, Revision::Cp(at)),
            GuardRecord::Absent(name) => Self::Absent(text(name)?),
            GuardRecord::Prefix(prefix, count, at) => {
                Self::Prefix { prefix: prefix.to_owned(), count, revision: Revision::Cp(at) }
            }
        })
    }
}

impl<'a> From<&'a Command> for CommandRecord<'a> {
    fn from(Command { action, options: _, node, at }: &'a Command) -> Self {
        let action = match action {
            Action::Register { name, owner, meta, lease, condition } => ActionRecord::Register {
                name: name.as_str(),
                owner: owner.as_str(),
                condition: condition.into(),
                lease: lease.as_ref().map(|lease| lease.as_str()),
                meta: meta_text(meta),
            },
            Action::Unregister { name, token } => {
                ActionRecord::Unregister { name: name.as_str(), token: token.map(token_number) }
            }
            Action::Join { group, member, meta, lease } => ActionRecord::Join {
                group: group.as_str(),
                member: member.as_str(),
                lease: lease.as_ref().map(|lease| lease.as_str()),
                meta: meta_text(meta),
            },
            Action::Leave { group, member, token } => ActionRecord::Leave {
                group: group.as_str(),
                member: member.as_str(),
                token: token.map(token_number),
            },
            Action::CreateLease { lease, ttl_ms, credential } => ActionRecord::CreateLease {
                ttl_ms: *ttl_ms,
                lease: lease.as_ref().map(|lease| lease.as_str()),
                credential: credential.as_ref().map(|credential| credential.as_str()),
            },
            Action::RevokeLease { lease, by } => ActionRecord::RevokeLease {
                lease: lease.as_str(),
                by: by.as_ref().map(|by| by.as_str()),
            },
        };
        Self { action, node: *node, at: at.0 }
    }
}

fn command_of(record: CommandRecord, options: ActionOptions) -> Result<Command, Damage> {
    let CommandRecord { action, node, at } = record;
    let action = match action {
        ActionRecord::Register { name, owner, condition, lease, meta } => Action::Register {
            name: text(name)?,
            owner: text(owner)?,
            meta: meta_of(meta)?,
            lease: optional_text(lease)?,
            condition: condition.into(),
        },
        ActionRecord::Unregister { name, token } => {
            Action::Unregister { name: text(name)?, token: token.map(Token::Cp) }
        }
        ActionRecord::Join { group, member, lease, meta } => Action::Join {
            group: text(group)?,
            member: text(member)?,
            meta: meta_of(meta)?,
            lease: optional_text(lease)?,
        },
        ActionRecord::Leave { group, member, token } => Action::Leave {
            group: text(group)?,
            member: text(member)?,
            token: token.map(Token::Cp),
        },
        ActionRecord::CreateLease { ttl_ms, lease, credential } => Action::CreateLease {
            lease: optional_text(lease)?,
            ttl_ms,
            credential: optional_text(credential)?,
        },
        ActionRecord::RevokeLease { lease, by } => {
            Action::RevokeLease { lease: text(lease)?, by: optional_text(by)? }
        }
    };
    Ok(Command { action, options, node, at: UnixMillis(at) })
}

impl From<&Condition> for ConditionRecord {
    fn from(condition: &Condition) -> Self {
        match condition {
            Condition::Free => Self::Free {},
            Condition::Takeover => Self::Takeover {},
            Condition::Token(token) => Self::Token { token: token_number(*token) },
            Condition::Unchanged(revision) => {
                Self::Unchanged { revision: revision_number(revision) }
            }
            Condition::Present => Self::Present {},
            Condition::Absent => Self::Absent {},
        }
    }
}

impl From<ConditionRecord> for Condition {
    fn from(record: ConditionRecord) -> Self {
        match record {
            ConditionRecord::Free {} => Self::Free,
            ConditionRecord::Takeover {} => Self::Takeover,
            ConditionRecord::Token { token } => Self::Token(Token::Cp(token)),
            ConditionRecord::Unchanged { revision } => Self::Unchanged(Revision::Cp(revision)),
            ConditionRecord::Present {} => Self::Present,
            ConditionRecord::Absent {} => Self::Absent,
        }
    }
}
