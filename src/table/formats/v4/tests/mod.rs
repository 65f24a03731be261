//! Every field and variant of every record, compared with `tests/data/golden/cp/records-*.txt`.
//!
//! The first case of each variant lists all of its fields, so a new field does not compile until it
//! has a value here. The values of a case differ, and each flag also has a case in which only it is
//! set, so that two fields cannot change places unnoticed.

use std::fmt::Debug;

use minicbor::{Decode, Decoder, Encode};
use quorate_api::{Outcome, committed};
use test_kit::golden::Golden;
use test_kit::variants;

use super::TermsRecord;
use super::credentials::EditRecord;
use super::log::{
    self, ActionRecord, CommandRecord, ConditionRecord, EpochRecord, GuardRecord, Guards,
    LogRecord, YieldRecord,
};
use super::results::{EntryRecord, OutcomeRecord, ResultRecord};
use super::snapshot::{GrantRecord, Item, RowRecord};
use crate::command::VERSION_MAX;
use crate::credentials::CredentialEdit;

type Cases<T> = Vec<(&'static str, T)>;

const META: Option<&str> = Some(r#"{"port":80}"#);
const TERMS: Option<TermsRecord> = Some(TermsRecord { linger_ms: 15_000, heir: Some("heir") });

/// The flags of one record that are set: all of them, or only the one with this index.
#[derive(Clone, Copy)]
struct Flags(Option<usize>);

impl Flags {
    const ALL: Self = Self(None);

    fn has(self, index: usize) -> bool {
        self.0.is_none_or(|only| only == index)
    }

    fn optional(self, index: usize) -> Option<bool> {
        self.has(index).then_some(true)
    }

    /// Returns a case for each flag.
    fn each<T>(labels: &[&'static str], record: impl Fn(Self) -> T) -> Cases<T> {
        (0..).zip(labels).map(|(index, label)| (*label, record(Self(Some(index))))).collect()
    }
}

fn conditions() -> Cases<ConditionRecord> {
    use ConditionRecord::*;
    variants!(ConditionRecord {
        Free => Free {},
        Takeover => Takeover {},
        Token => Token { token: 6 },
        Unchanged => Unchanged { revision: 7 },
        Present => Present {},
        Absent => Absent {},
    })
}

fn register(condition: ConditionRecord) -> ActionRecord<'static> {
    ActionRecord::Register { name: "name", owner: "owner", condition, lease: Some("l"), meta: META }
}

fn actions() -> Cases<ActionRecord<'static>> {
    use ActionRecord::*;
    variants!(ActionRecord {
        Register => register(ConditionRecord::Free {}),
        Unregister => Unregister { name: "name", token: Some(6) },
        Join => Join { group: "group", member: "member", lease: Some("l"), meta: META },
        Leave => Leave { group: "group", member: "member", token: Some(6) },
        CreateLease => CreateLease { ttl_ms: 5_000, lease: Some("l"), credential: Some("team") },
        RevokeLease => RevokeLease { lease: "l", by: Some("team") },
    })
}

fn guards(version: u16) -> Cases<GuardRecord<'static>> {
    let mut records = variants!(GuardRecord {
        Token => GuardRecord::Token("a", 5),
        Revision => GuardRecord::Revision("b", 300),
        Absent => GuardRecord::Absent("c"),
        Prefix => GuardRecord::Prefix("d/", 2, 301),
    });
    records.retain(|(_, record)| version >= 5 || !matches!(record, GuardRecord::Prefix(..)));
    records
}

fn define(flags: Flags) -> EditRecord {
    EditRecord::Define {
        name: "team".into(),
        read: vec!["r".into()],
        write: vec!["w".into()],
        read_exact: vec!["re".into()],
        write_exact: vec!["we".into()],
        read_groups: vec!["g".into()],
        inspect: flags.has(0),
        backup: flags.has(1),
        admin: flags.has(2),
    }
}

fn edits() -> Cases<EditRecord> {
    use EditRecord::*;
    let hash = |byte| [byte; 32].into();
    variants!(EditRecord {
        Generation => Generation(9),
        Define => define(Flags::ALL),
        Forget => Forget("gone".into()),
        Issue => Issue { hash: hash(1), name: "team".into(), created_at: 7, expires_at: Some(300) },
        Revoke => Revoke(hash(2)),
        Discard => Discard(hash(3)),
    })
}

fn values<T>(cases: Cases<T>) -> impl Iterator<Item = T> {
    cases.into_iter().map(|(_, value)| value)
}

fn write(version: u16, flags: Flags) -> LogRecord<'static> {
    let actions = values(actions()).chain(values(conditions()).map(register));
    LogRecord::Write {
        commands: actions.map(|action| CommandRecord { action, node: 3, at: 1_700 }).collect(),
        by: Some("team"),
        epoch: Some(EpochRecord { lease: "l", incarnation: 2, epoch: 5 }),
        defers_release: flags.optional(0),
        first_revision: Some(1 << 50),
        keeps_metadata: flags.optional(1),
        waits: flags.optional(2),
        guards: Some(Guards(values(guards(version)).collect())),
        author: Some("author"),
        hides_members: flags.optional(3),
        terms: TERMS,
        yields: (version >= 5).then_some(YieldRecord { token: 6, asker: "asker" }),
        ends_lingering: (version >= 5 && flags.has(4)).then_some(true),
        is_late: (version >= 5 && flags.has(5)).then_some(true),
        edits: (version >= 5).then_some("stem"),
    }
}

/// Returns a write for each of its flags.
fn writes(version: u16) -> Cases<LogRecord<'static>> {
    let labels = ["defers", "keeps", "waits", "hides", "ends lingering", "late"];
    Flags::each(&labels[..if version >= 5 { 6 } else { 4 }], |flags| write(version, flags))
}

fn log_records(version: u16) -> Cases<LogRecord<'static>> {
    use LogRecord::*;
    let mut records = variants!(LogRecord {
        Write => write(version, Flags::ALL),
        Expire => Expire { leases: vec![5, 1 << 63 | 6], at: Some(1_700) },
        Release => Release { lease: 5, entries_max: 10_000, at: Some(1_700) },
        Credentials => Credentials(values(edits()).collect()),
        Tick => Tick {},
    });
    records.retain(|(_, record)| version >= 5 || !matches!(record, Tick {}));
    records
}

fn grant(version: u16, lingers: Option<bool>) -> GrantRecord<'static> {
    GrantRecord {
        token: 6,
        changed: 7,
        node: 3,
        since: 1_700,
        lease: Some("l"),
        meta: META,
        superseded: Some(4),
        lingers,
        updated: (version >= 5).then_some(1_750),
        counters: (version >= 5).then_some((5, 2)),
    }
}

fn lease(version: u16, is_revoked: bool) -> RowRecord<'static> {
    RowRecord::Lease {
        id: "l",
        number: 2,
        ttl_ms: 5_000,
        entries: 3,
        digest: 300,
        epoch: Some(5),
        credential: Some("team"),
        terms: TERMS,
        is_revoked: Some(is_revoked),
        end_tick: (version >= 5).then_some(40),
        yielded_to: (version >= 5).then_some("asker"),
    }
}

fn past(reason: usize, kind: usize) -> RowRecord<'static> {
    RowRecord::Past {
        name: "name",
        token: 6,
        owner: "owner",
        since: 1_700,
        until: 1_800,
        revision: 8,
        reason,
        kind,
        credential: Some("team"),
    }
}

fn rows(version: u16) -> Cases<RowRecord<'static>> {
    use RowRecord::*;
    variants!(RowRecord {
        End => End {
            revision: 10,
            removed: [8, 9].into(),
            ticks: (version >= 5).then_some(50),
            recent_holds: (version >= 5).then_some((2_975, 10_000, 180_000)),
        },
        Name => Name { name: "name", owner: "owner", grant: grant(version, Some(true)) },
        Member => Member { group: "group", member: "member", grant: grant(version, Some(false)) },
        Lease => lease(version, true),
        LeaseId => LeaseId { number: 2, id: "l" },
        Binding => Binding { number: 2, key: "group", member: Some("member") },
        Token => Token { token: 6, number: 2 },
        Ended => Ended { id: "l", revision: 8 },
        EndedAt => EndedAt { revision: 8, id: "l" },
        Ending => Ending { number: 2, id: "l", is_revoked: true },
        Credentials => Credentials(define(Flags::ALL)),
        Waiter => Waiter {
            name: "name",
            ticket: 9,
            owner: "owner",
            lease: "l",
            node: 3,
            since: 1_700,
            meta: META,
        },
        Past => past(3, 2),
    })
}

fn entry(version: u16, flags: Flags) -> EntryRecord<'static> {
    EntryRecord {
        is_member: flags.has(0),
        key: "key",
        holder: "holder",
        token: 6,
        revision: 7,
        node: 3,
        since: 1_700,
        lease: Some("l"),
        meta: META,
        is_meta_omitted: flags.optional(1),
        hidden: flags.optional(2),
        lingering: flags.optional(3),
        counters: (version >= 5).then_some((5, 2)),
    }
}

fn outcomes(version: u16) -> Cases<OutcomeRecord<'static>> {
    use OutcomeRecord::*;
    let entry = || entry(version, Flags::ALL);
    let mut records = variants!(OutcomeRecord {
        Granted => Granted { entry: entry() },
        Held => Held { entry: entry() },
        EndedNow => EndedNow {},
        EndedBefore => EndedBefore {},
        LeaseCreated => LeaseCreated { lease: "l", ttl_ms: 5_000 },
        LeaseHeld => LeaseHeld { lease: "l", ttl_ms: 5_000 },
        NameTaken => NameTaken { current: entry() },
        NotFound => NotFound {},
        TokenStale => TokenStale { current: Some(entry()) },
        RevisionStale => RevisionStale { current: Some(entry()) },
        NameExists => NameExists { current: entry() },
        LeaseUnknown => LeaseUnknown {},
        LeaseExpired => LeaseExpired {},
        LeaseTaken => LeaseTaken {},
        LeaseForeign => LeaseForeign {},
        MemberLeased => MemberLeased { current: entry() },
        EpochStale => EpochStale { epoch: 5 },
        Queued => Queued { current: entry() },
        GuardFailed => GuardFailed { name: "name", current: Some(entry()) },
        Aborted => Aborted {},
        LeaseFull => LeaseFull {},
        LeaseYielded => LeaseYielded {},
        PrefixChanged => PrefixChanged {},
    });
    records.retain(|(_, record)| {
        version >= 5 || !matches!(record, LeaseYielded {} | PrefixChanged {})
    });
    records
}

fn encode(record: &impl Encode<()>) -> Vec<u8> {
    minicbor::to_vec(record).unwrap()
}

/// The golden file of one cluster version.
struct Records {
    golden: Golden,
    version: u16,
}

impl Records {
    /// Adds the first case of each variant.
    fn add_variants<T: Debug + Encode<()> + Decode<'static, ()>>(&mut self, cases: Cases<T>) {
        for (label, record) in &cases {
            let has_all_fields = !format!("{record:?}").contains("None");
            assert!(has_all_fields || self.version < VERSION_MAX, "give all of {label} a value");
        }
        self.add(cases);
    }

    fn add<T: Debug + Encode<()> + Decode<'static, ()>>(&mut self, cases: Cases<T>) {
        self.golden.values(cases, encode, |bytes| minicbor::decode(bytes.to_vec().leak()).ok());
    }

    /// Adds the values that a record stores as numbers, under the names that the table gives them.
    fn add_meanings(&mut self, records: Vec<RowRecord<'static>>) {
        for record in records {
            let bytes = encode(&record);
            let Ok(Item::Row(row)) = record.try_into() else { panic!("it is a row") };
            let label = match &row {
                crate::Row::Name(.., grant) => format!("a grant is {:?}", grant.state),
                crate::Row::Lease(_, lease) => format!("a lease lingers as {:?}", lease.end),
                crate::Row::Ending(.., end) => format!("a lease is ending as {end:?}"),
                crate::Row::Past(.., past) => format!("{:?} by {:?}", past.reason, past.kind),
                other => unreachable!("{other:?}"),
            };
            self.golden.bytes(&label, &bytes);
            assert_eq!(encode(&RowRecord::from(&row)), bytes, "{label}");
        }
    }
}

#[test]
fn every_field_and_variant_has_its_golden_bytes() {
    for version in 4..=VERSION_MAX {
        let golden = Golden::new("cp/records", "cluster version", version);
        let mut records = Records { golden, version };
        records.add_variants(conditions());
        records.add_variants(actions());
        records.add_variants(guards(version));
        records.add_variants(edits());
        records.add_variants(log_records(version));
        records.add_variants(rows(version));
        records.add_variants(outcomes(version));
        let outcome = OutcomeRecord::NotFound {};
        records.add_variants(vec![("ResultRecord", ResultRecord { outcome, revision: 8 })]);

        records.add(Flags::each(&["inspect", "backup", "admin"], define));
        records.add(writes(version));
        records.add(Flags::each(&["a member", "omitted", "hidden", "lingering"], |it| {
            entry(version, it)
        }));

        let name =
            |state| RowRecord::Name { name: "name", owner: "owner", grant: grant(version, state) };
        let ending = |is_revoked| RowRecord::Ending { number: 2, id: "l", is_revoked };
        records.add_meanings([None, Some(false), Some(true)].map(name).into());
        records.add_meanings([false, true].map(|it| lease(version, it)).into());
        records.add_meanings([false, true].map(ending).into());
        records.add_meanings(vec![past(0, 0), past(1, 1), past(2, 2), past(3, 0)]);
        records.golden.check();
    }
}

#[test]
fn every_field_survives_the_conversion_to_the_tables_types() {
    for (label, record) in log_records(VERSION_MAX).into_iter().chain(writes(VERSION_MAX)) {
        let mut written = Vec::new();
        log::encode(&log::decode_records(&encode(&record), VERSION_MAX).unwrap(), &mut written)
            .unwrap();
        assert!(written.ends_with(&encode(&record)), "{label}");
    }

    for (label, record) in rows(VERSION_MAX) {
        let bytes = encode(&record);
        match record.try_into().unwrap() {
            Item::Row(row) => assert_eq!(encode(&RowRecord::from(&row)), bytes, "{label}"),
            Item::Credentials(_) | Item::End { .. } => {}
        }
    }

    for (label, record) in Flags::each(&["inspect", "backup", "admin"], define) {
        let bytes = encode(&record);
        let edit = CredentialEdit::try_from(record).unwrap();
        assert_eq!(encode(&EditRecord::from(edit)), bytes, "{label}");
    }

    // Omitted metadata has no text.
    let held = |flags: Flags| {
        let meta = if flags.has(1) { Some("{}") } else { META };
        OutcomeRecord::Held { entry: EntryRecord { meta, ..entry(VERSION_MAX, flags) } }
    };
    for (label, record) in Flags::each(&["a member", "omitted", "hidden", "lingering"], held) {
        let bytes = encode(&record);
        let outcome = committed::decode(|| Outcome::try_from(record)).unwrap();
        assert_eq!(encode(&OutcomeRecord::from(&outcome)), bytes, "{label}");
    }
}

/// Checks that a decoder passes over a field that a later release has added to each variant.
fn check_skips_a_new_field<T: Debug + Encode<()> + Decode<'static, ()>>(cases: Cases<T>) {
    for (label, record) in cases {
        // A record is an array, whose first byte has its length.
        let mut bytes = encode(&record);
        bytes[0] += 1;
        bytes.extend(encode(&"new"));

        let mut decoder = Decoder::new(bytes.leak());
        assert_eq!(format!("{:?}", decoder.decode::<T>().unwrap()), format!("{record:?}"));
        assert_eq!(decoder.position(), decoder.input().len(), "{label} leaves the field unread");
    }
}

#[test]
fn every_variant_can_gain_a_field() {
    check_skips_a_new_field(conditions());
    check_skips_a_new_field(actions());
    check_skips_a_new_field(guards(VERSION_MAX));
    check_skips_a_new_field(edits());
    check_skips_a_new_field(log_records(VERSION_MAX));
    check_skips_a_new_field(rows(VERSION_MAX));
    check_skips_a_new_field(outcomes(VERSION_MAX));
}

#[test]
fn a_write_with_an_unknown_guard_is_not_read_as_one_without_guards() {
    let mut bytes = encode(&write(VERSION_MAX, Flags::ALL));
    let known = encode(&GuardRecord::Absent("c"));
    let at = bytes.windows(known.len()).position(|part| part == known).unwrap();
    bytes[at + 1] = 23;
    assert!(log::decode_records(&bytes, VERSION_MAX).is_err());
}

/// Returns the label of each kind of outcome.
pub fn outcome_labels() -> Vec<&'static str> {
    outcomes(VERSION_MAX).into_iter().map(|(label, _)| label).collect()
}
