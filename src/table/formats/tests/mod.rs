//! The bytes of log commands and snapshots, which are compared with `tests/data/golden/cp/`.
//!
//! The fields of a case have different values, so that two fields cannot change places unnoticed.

use bytes::Bytes;
use quorate_api::{
    Action, ApToken, Condition, Guard, LeaseEpoch, Meta, Permissions, Revision, Token, UnixMillis,
};
use test_kit::golden::Golden;
use test_kit::{text, variants};

use crate::command::{ActionOptions, Author, Command, LogCommand, Write};
use crate::credentials::{CredentialEdit, IssuedToken, Rights, TokenHash};
use crate::formats::{v3, v4};
use crate::proposal::Proposal;
use crate::snapshot;
use crate::state::{Events, SnapshotContent, Table};

fn decode(bytes: &[u8]) -> Option<LogCommand> {
    Proposal::from_bytes(Bytes::copy_from_slice(bytes)).decode().ok()
}

fn snapshot_content() -> SnapshotContent {
    SnapshotContent { table: table(), removed: [8, 9].into() }
}

fn command(action: Action) -> Command {
    Command::new(action, 3, UnixMillis(1_700_000_000_000))
}

fn register(name: &str, owner: &str, lease: Option<&str>) -> Action {
    Action::register(text(name), text(owner), text(r#"{"port":80}"#), lease.map(text))
}

fn join(member: &str, lease: Option<&str>) -> Action {
    Action::Join {
        group: text("workers"),
        member: text(member),
        meta: Meta::empty(),
        lease: lease.map(text),
    }
}

fn create_lease(lease: &str) -> Action {
    Action::CreateLease {
        lease: Some(text(lease)),
        ttl_ms: 600_000,
        credential: Some(text("team")),
    }
}

/// Returns the revocation of a large lease.
fn revoke_later(lease: &str, by: Option<&str>) -> LogCommand {
    let action = Action::RevokeLease { lease: text(lease), by: by.map(text) };
    let options = ActionOptions { defers_release: true, ..ActionOptions::default() };
    vec![Command { action, options, node: 0, at: UnixMillis(0) }].into()
}

/// Returns a write under the lease w1 that has an epoch.
fn with_epoch(action: Action) -> Write {
    let epoch = LeaseEpoch { lease: text("w1"), incarnation: 2, epoch: 5 };
    Write::new(vec![command(action)], Some(&text("team")), Some(epoch))
}

fn waiting(mut write: Write) -> Write {
    write.commands[0].options.waits = true;
    write
}

/// Returns the writes that give [`table`] a queue and a history.
fn waiter_and_past_holder() -> [Write; 2] {
    let author = Some(Author { credential: Some(text("team")) });
    let delete = Action::Unregister { name: text("billing"), token: None };
    [
        waiting(with_epoch(register("plain", "f", Some("w1")))),
        Write { author, ..with_epoch(delete) },
    ]
}

/// Returns a table with something in each of its parts.
fn table() -> Table {
    let commands = [
        create_lease("w1"),
        register("billing", "a", Some("w1")),
        register("plain", "b", None),
        join("m", Some("w1")),
        join("n", None),
        // A handover, whose grant names the one before.
        register("taken", "c", Some("w1")),
        register("taken", "d", None).with_condition(Condition::Token(Token::Cp(6))),
        create_lease("w2"),
        register("unreleased", "e", Some("w2")),
    ];

    // This ends lease w2 without releasing its entry, so the table has a lease that is ending.
    let mut table = Table::default();
    for log_command in [commands.map(command).to_vec().into(), revoke_later("w2", None)] {
        table.apply_log_command(&log_command, &mut Events::default());
    }

    assert!(table.revision() == 10 && !table.ending().is_empty());
    table
}

pub fn actions() -> Vec<(&'static str, Action)> {
    variants!(Action {
        Register => register("billing", "a", Some("w1")),
        Unregister => Action::Unregister { name: text("billing"), token: Some(Token::Cp(6)) },
        Join => join("m", Some("w1")),
        Leave =>
            Action::Leave { group: text("workers"), member: text("m"), token: Some(Token::Cp(6)) },
        CreateLease => create_lease("w1"),
        RevokeLease => Action::RevokeLease { lease: text("w1"), by: Some(text("team")) },
    })
}

pub fn conditions() -> Vec<(&'static str, Condition)> {
    variants!(Condition {
        Free => Condition::Free,
        Takeover => Condition::Takeover,
        Token => Condition::Token(Token::Cp(6)),
        Unchanged => Condition::Unchanged(Revision::Cp(7)),
        Present => Condition::Present,
        Absent => Condition::Absent,
    })
}

/// Returns an edit of each kind, after which a credential has a valid and a revoked access token.
fn credential_edits() -> Vec<CredentialEdit> {
    let rights = Rights::new(
        text("team"),
        Permissions {
            read: vec!["r".into()],
            write: vec!["w".into()],
            read_exact: vec![text("re")],
            write_exact: vec![text("we")],
            read_groups: vec!["g".into()],
            backup: true,
            ..Permissions::default()
        },
    );
    let token = IssuedToken {
        name: text("team"),
        created_at: UnixMillis(7),
        expires_at: Some(UnixMillis(300)),
    };
    let edits = variants!(CredentialEdit {
        Generation => CredentialEdit::Generation(9),
        Define => CredentialEdit::Define(rights.into()),
        Forget => CredentialEdit::Forget(text("gone")),
        Issue => CredentialEdit::Issue(TokenHash([1; 32]), token),
        Revoke => CredentialEdit::Revoke(TokenHash([2; 32])),
        Discard => CredentialEdit::Discard(TokenHash([3; 32])),
    });
    edits.into_iter().map(|(_, edit)| edit).collect()
}

#[test]
fn credentials_have_their_golden_bytes_in_a_snapshot_and_in_a_servers_copy() {
    let mut content = SnapshotContent::default();
    let edits = LogCommand::Credentials(credential_edits());
    content.table.apply_log_command(&edits, &mut Events::default());
    let credentials = content.table.credentials();

    let snapshot = snapshot::encode_to_vec(&content);
    let copy = v4::credentials::encode_copy(credentials);
    for len in 0..copy.len() {
        assert!(v4::credentials::decode_copy(&copy[..len]).is_err(), "cut at {len}");
    }

    let mut golden = Golden::new("cp/credentials", "cluster version", 4);
    let stored = golden.bytes("a snapshot", &snapshot);
    assert_eq!(snapshot::decode_slice(&stored).unwrap(), content);
    let stored = golden.bytes("a copy", &copy);
    assert_eq!(v4::credentials::decode_copy(&stored).unwrap(), **credentials);
    golden.check();
}

#[test]
fn steps_of_version_4_have_their_golden_bytes() {
    let mut golden = Golden::new("cp/step", "cluster version", v4::log::FORMAT);
    let batch = Write::new([join("m", None), join("n", None)].map(command).to_vec(), None, None);
    let mut steps = variants!(LogCommand {
        Writes => LogCommand::Writes(vec![with_epoch(join("m", Some("w1"))), batch]),
        Expire => LogCommand::Expire { leases: vec![5, 300], at: None },
        Release => LogCommand::Release { lease: 5, entries_max: 10_000, at: None },
        Credentials => LogCommand::Credentials(credential_edits()),
        Tick => LogCommand::Tick,
    });
    steps.retain(|(_, step)| step.min_version() == 4);
    steps.push(("a large revocation", revoke_later("w1", Some("team"))));

    let conditional = |(label, it)| (label, register("billing", "a", None).with_condition(it));
    let actions = actions().into_iter().chain(conditions().into_iter().map(conditional));
    steps.extend(actions.map(|(label, action)| (label, vec![command(action)].into())));
    let first = Write::new(vec![command(join("m", None))], None, None);
    steps.push(("a first write", Write { first_revision: Some(1 << 50), ..first.clone() }.into()));
    let mut keeping = first;
    keeping.commands[0].options.keeps_metadata = true;
    steps.push(("a write that keeps metadata", keeping.into()));
    let waiter = Write::new(vec![command(register("billing", "a", Some("l")))], None, None);
    steps.push(("a write that waits", waiting(waiter.clone()).into()));
    let guards = Some(vec![
        Guard::Token(text("a"), Token::Cp(5)),
        Guard::Revision(text("b"), Revision::Cp(300)),
        Guard::Absent(text("c")),
    ]);
    let author = Some(Author { credential: Some(text("team")) });
    steps.push(("a write with its author", Write { author, ..waiter.clone() }.into()));
    steps.push(("a write with guards", Write { guards, ..waiter.clone() }.into()));
    let at = Some(UnixMillis(1_700_000_000_000));
    steps.push(("an expiry with its time", LogCommand::Expire { leases: vec![5], at }));
    steps.push(("a release with its time", LogCommand::Release { lease: 5, entries_max: 7, at }));
    golden.values(steps, |step| Proposal::encode(step).unwrap().bytes().to_vec(), decode);
    golden.check();
}

/// A later release must be able to add optional fields, and to read the records that lack them.
#[test]
fn a_record_of_version_4_may_have_further_fields() {
    let release = LogCommand::Release { lease: 5, entries_max: 7, at: Some(UnixMillis(9)) };
    let mut bytes = Proposal::encode(&release).unwrap().bytes().to_vec();
    assert_eq!(bytes[4..], [0x84, 2, 5, 7, 9], "an array of the variant and three fields");

    bytes[4] += 1;
    bytes.extend(b"\x63new");
    assert_eq!(Proposal::from_bytes(bytes.into()).decode(), Ok(release));
}

#[test]
fn steps_of_version_3_are_read_from_their_golden_bytes() {
    let golden = Golden::new("cp/step", "cluster version", v3::log::FORMAT);
    let write = |by: Option<&str>, len, detaches_member| {
        let options = ActionOptions { detaches_member, ..ActionOptions::default() };
        let commands = [join("m", None), register("billing", "a", None)].map(command);
        let commands = commands[..len].iter().map(|it| it.clone().with(options.clone())).collect();
        Write { commands, by: by.map(text), ..Write::default() }.into()
    };
    for (label, step) in [
        ("LogCommand::Command", write(None, 1, true)),
        ("LogCommand::Batch", write(None, 2, true)),
        ("LogCommand::CommandBy", write(Some("team"), 1, true)),
        ("LogCommand::BatchBy", write(Some("team"), 2, true)),
        ("LogCommand::Revoke", revoke_later("w1", Some("team"))),
        ("LogCommand::Expire", LogCommand::Expire { leases: vec![5, 300], at: None }),
        ("LogCommand::Release", LogCommand::Release { lease: 5, entries_max: 10_000, at: None }),
        ("LogCommand::StrictBatch", write(Some("team"), 2, false)),
    ] {
        assert_eq!(decode(&golden.sample(label)), Some(step), "{label}");
    }

    // The enums inside a command have golden bytes for each of their variants too.
    let action_in = |bytes: &[u8]| {
        let step = decode(&[&[v3::log::FORMAT, 0], bytes, &[1, 1]].concat()).unwrap();
        step.writes()[0].commands[0].action.clone()
    };
    for (label, action) in actions() {
        assert_eq!(action_in(&golden.sample(label)), action);
    }
    let mut up_to_condition = golden.sample("Action::Register");
    up_to_condition.pop();
    for (label, condition) in conditions() {
        let expected = register("billing", "a", Some("w1")).with_condition(condition);
        assert_eq!(action_in(&[&up_to_condition[..], &golden.sample(label)].concat()), expected);
    }

    let of_ap = ApToken { hlc: 1, node: 2, run: 3, number: 4 };
    for (label, token) in variants!(Token { Cp => Token::Cp(6), Ap => Token::Ap(of_ap) }) {
        assert_eq!(postcard::from_bytes(&golden.sample(label)), Ok(token));
    }
    let revisions = variants!(Revision { Cp => Revision::Cp(7), Ap => Revision::Ap("r".into()) });
    for (label, revision) in revisions {
        assert_eq!(postcard::from_bytes(&golden.sample(label)), Ok(revision));
    }
}

#[test]
fn snapshots_of_version_3_are_read_whole_or_not_at_all() {
    let golden = Golden::new("cp/snapshot", "SNAPSHOT_VERSION", v3::snapshot::FORMAT);
    for (label, content) in
        [("an empty table", SnapshotContent::default()), ("a table", snapshot_content())]
    {
        let bytes = golden.sample(label);
        let one_by_one = bytes.iter().map(|byte| Ok(Bytes::from(vec![*byte])));
        assert_eq!(snapshot::decode(one_by_one).unwrap(), content);
        for len in 0..bytes.len() {
            assert!(snapshot::decode_slice(&bytes[..len]).is_err(), "cut at {len}");
        }
        assert!(snapshot::decode_slice(&[&bytes[..], b"x"].concat()).is_err());
    }
}

#[test]
fn snapshots_of_version_4_have_their_golden_bytes() {
    let mut content = snapshot_content();
    let unchanged = with_epoch(join("m", Some("w1"))).into();
    content.table.apply_log_command(&unchanged, &mut Events::default());
    assert_ne!(content.table, table(), "the epoch is recorded");
    for write in waiter_and_past_holder() {
        content.table.apply_log_command(&write.into(), &mut Events::default());
    }

    let mut golden = Golden::new("cp/snapshot", "SNAPSHOT_VERSION", v4::snapshot::FORMAT);
    golden.values(
        [("an empty table", SnapshotContent::default()), ("a table", content)],
        snapshot::encode_to_vec,
        |bytes| snapshot::decode_slice(bytes).ok(),
    );
    golden.check();
}

/// A table from a peer or a backup is input. If it passes the check, it must be safe to apply log
/// commands to it.
#[test]
fn t2_a_table_with_a_wrong_number_is_rejected_or_stays_consistent() {
    forge_numbers(&Golden::new("cp/snapshot", "SNAPSHOT_VERSION", 6).sample("a table"));
    forge_numbers(&snapshot::encode_to_vec(&snapshot_content()));
}

fn forge_numbers(bytes: &[u8]) {
    let mut accepted = 0;
    let mut broken = Vec::new();

    // Replace each byte with each small number. The table's revisions and counts are at most 10, so
    // the forged values are plausible.
    for at in 0..bytes.len() {
        for number in 0..12 {
            let mut forged = bytes.to_vec();
            forged[at] = number;
            if let Ok(SnapshotContent { mut table, .. }) = snapshot::decode_slice(&forged)
                && table.check().is_ok()
            {
                accepted += 1;
                let leases = table.leases().map(|lease| lease.number).collect();
                table.apply_log_command(
                    &LogCommand::Expire { leases, at: None },
                    &mut Events::default(),
                );
                broken.extend(table.check().err().map(|error| (at, number, error)));
            }
        }
    }

    assert!(accepted > 0 && broken.is_empty(), "{broken:?}");
}
