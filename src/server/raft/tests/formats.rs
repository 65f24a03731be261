//! The bytes of the log commands and messages of `cp`. Each case is encoded and compared with
//! `tests/data/golden/cp/`, and its golden bytes are decoded.
//!
//! The fields of a case have different values, so that two fields cannot change places unnoticed.

use std::collections::BTreeMap;
use std::fmt::Debug;

use bytes::Bytes;
use openraft::EntryPayload;
use openraft::entry::RaftEntry;
use openraft::raft::{
    AppendEntriesRequest, SnapshotResponse, TransferLeaderError, TransferLeaderRequest,
    VoteRequest, VoteResponse,
};
use quorate_api::{
    Action, ApToken, Command, Condition, ConflictRecord, Contender, DeleteOutcome, Entry,
    FailureReason, Guard, HiddenOwner, Holder, KeepAliveReply, LeaseEpoch, Meta, Outcome,
    Rejection, Revision, Role, Token, UnixMillis,
};
use test_kit::golden::Golden;
use test_kit::{text, variants};

use crate::cluster::{ClusterMember, MembershipOutcome, MembershipRejection};
use crate::credentials::{CredentialEdit, IssuedToken, Rights, TokenHash};
use crate::net::identity::PROTOCOL_VERSION;
use crate::raft::formats::v3::types::{Freeze, Frozen, Thaw};
use crate::raft::formats::{v3, v4};
use crate::raft::log_command::{Author, CommandResult, LogCommand, Write};
use crate::raft::proposal::Proposal;
use crate::raft::replication::message::{
    self, AppendResponse, Candidacy, LeaderReport, RaftRequest, RaftResponse, SmallRequest,
};
use crate::raft::requests::forward::{self, ForwardReply, ForwardRequest};
use crate::raft::storage::disk_budget::DiskCapacity;
use crate::raft::storage::snapshot_format::{self, SnapshotContent};
use crate::raft::table::{Events, Table};
use crate::raft::types::{LogEntry, LogId, RaftMembership, SnapshotMeta, StoredMembership, Vote};
use crate::registry::{CommandFailure, KeepAlive};

pub(super) fn id(term: u64, index: u64) -> LogId {
    LogId::new_term_index(term, index)
}

fn command(action: Action) -> Command {
    Command { action, node: 3, at: UnixMillis(1_700_000_000_000) }
}

fn register(name: &str, owner: &str, lease: Option<&str>) -> Action {
    Action::register(text(name), text(owner), text(r#"{"port":80}"#), lease.map(text))
}

pub(super) fn join(member: &str, lease: Option<&str>) -> Action {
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

/// Returns the proposal of an ordinary registration. The formats around it treat it as bytes.
pub(super) fn proposal() -> Proposal {
    Proposal::encode(&vec![command(register("billing", "a", None))].into(), v3::VERSION).unwrap()
}

/// Returns a membership during a change, with a learner.
fn membership() -> RaftMembership {
    let member = |node: u64| {
        (
            node,
            ClusterMember {
                name: format!("n{node}"),
                addr: format!("h:{node}"),
                disk: node + 500,
                stays_learner: node == 3,
                version: 1,
            },
        )
    };

    RaftMembership::new(vec![[1].into(), [1, 2].into()], BTreeMap::from([1, 2, 3].map(member)))
        .unwrap()
}

/// Returns an entry of each kind, from index 0 on.
pub(super) fn log_entries() -> Vec<LogEntry> {
    type Payload = EntryPayload<Proposal, RaftMembership>;
    let payloads = variants!(Payload {
        Membership => Payload::Membership(membership()),
        Blank => Payload::Blank,
        Normal => Payload::Normal(proposal()),
    });
    (0..).zip(payloads).map(|(index, (_, payload))| LogEntry::new(id(7, index), payload)).collect()
}

pub(super) fn snapshot_meta() -> SnapshotMeta {
    SnapshotMeta {
        last_log_id: Some(id(7, 300)),
        last_membership: StoredMembership::new(Some(id(6, 200)), membership()),
    }
}

/// Returns the revocation of a large lease.
fn revoke_later(lease: &str, by: Option<&str>) -> LogCommand {
    let action = Action::RevokeLease { lease: text(lease), by: by.map(text) };
    let commands = vec![Command { action, node: 0, at: UnixMillis(0) }];
    Write { commands, defers_release: true, ..Write::default() }.into()
}

/// Returns a write under the lease w1 that has an epoch.
pub(super) fn with_epoch(action: Action) -> Write {
    let epoch = LeaseEpoch { lease: text("w1"), incarnation: 2, epoch: 5 };
    Write::new(vec![command(action)], Some(&text("team")), Some(epoch))
}

/// Returns the writes that give [`table`] a queue and a history.
pub(super) fn waiter_and_past_holder() -> [Write; 2] {
    let author = Some(Author { credential: Some(text("team")) });
    let delete = Action::Unregister { name: text("billing"), token: None };
    [
        Write { waits: true, ..with_epoch(register("plain", "f", Some("w1"))) },
        Write { author, ..with_epoch(delete) },
    ]
}

/// Returns a table with something in each of its parts.
pub(super) fn table() -> Table {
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

pub(super) fn snapshot_content() -> SnapshotContent {
    SnapshotContent { table: table(), removed: [8, 9].into() }
}

/// Adds values in their frozen encoding of version 3.
pub(super) fn add_frozen<T: Debug + Frozen>(golden: &mut Golden, cases: Vec<(&'static str, T)>) {
    let encode = |value: &T| postcard::to_stdvec(&Freeze(value)).unwrap();
    golden.values(cases, encode, |bytes| postcard::from_bytes(bytes).ok().map(|Thaw(it)| it));
}

fn add_log_commands(golden: &mut Golden, version: u16, cases: Vec<(&'static str, LogCommand)>) {
    // The cluster version that each log command requires is part of the format (protocol V2).
    let encode = |log_command: &LogCommand| {
        let proposal = Proposal::encode(log_command, version).unwrap();
        assert_eq!(proposal.version(), version);
        proposal.bytes().to_vec()
    };
    let decode = |bytes: &[u8]| Proposal::from_bytes(Bytes::copy_from_slice(bytes)).decode().ok();
    golden.values(cases, encode, decode);
}

#[test]
fn steps_of_version_3_have_their_golden_bytes() {
    let mut golden = Golden::new("cp/step", "cluster version", v3::log::FORMAT);
    let write = |by: Option<&str>, len, detaches_members| {
        let commands = [join("m", None), register("billing", "a", None)].map(command);
        let commands = commands[..len].to_vec();
        Write { commands, by: by.map(text), detaches_members, ..Write::default() }.into()
    };
    let steps = vec![
        ("LogCommand::Command", write(None, 1, true)),
        ("LogCommand::Batch", write(None, 2, true)),
        ("LogCommand::CommandBy", write(Some("team"), 1, true)),
        ("LogCommand::BatchBy", write(Some("team"), 2, true)),
        ("LogCommand::Revoke", revoke_later("w1", Some("team"))),
        ("LogCommand::Expire", LogCommand::Expire { leases: vec![5, 300], at: None }),
        ("LogCommand::Release", LogCommand::Release { lease: 5, entries_max: 10_000, at: None }),
        ("LogCommand::StrictBatch", write(Some("team"), 2, false)),
    ];
    add_log_commands(&mut golden, v3::VERSION, steps);

    // The enums inside a command have golden bytes for each of their variants too.
    add_frozen(&mut golden, actions());
    add_frozen(&mut golden, conditions());

    let of_ap = ApToken { hlc: 1, node: 2, run: 3, number: 4 };
    golden.parts(variants!(Token { Cp => Token::Cp(6), Ap => Token::Ap(of_ap) }));
    golden.parts(variants!(Revision { Cp => Revision::Cp(7), Ap => Revision::Ap("r".into()) }));

    golden.check();
}

fn actions() -> Vec<(&'static str, Action)> {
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

fn conditions() -> Vec<(&'static str, Condition)> {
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
    let rights = Rights {
        read: vec!["r".into()],
        write: vec!["w".into()],
        read_exact: vec![text("re")],
        write_exact: vec![text("we")],
        read_groups: vec!["g".into()],
        backup: true,
        ..Rights::none(text("team"))
    };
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

    let snapshot = snapshot_format::encode_to_vec(&content, v4::VERSION);
    let copy = v4::credentials::encode_copy(credentials);
    for len in 0..copy.len() {
        assert!(v4::credentials::decode_copy(&copy[..len]).is_err(), "cut at {len}");
    }

    let mut golden = Golden::new("cp/credentials", "cluster version", v4::VERSION);
    let stored = golden.bytes("a snapshot", &snapshot);
    assert_eq!(snapshot_format::decode_slice(&stored).unwrap(), content);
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
    });
    steps.push(("a large revocation", revoke_later("w1", Some("team"))));

    let conditional = |(label, it)| (label, register("billing", "a", None).with_condition(it));
    let actions = actions().into_iter().chain(conditions().into_iter().map(conditional));
    steps.extend(actions.map(|(label, action)| (label, vec![command(action)].into())));
    let first = Write::new(vec![command(join("m", None))], None, None);
    steps.push(("a first write", Write { first_revision: Some(1 << 50), ..first.clone() }.into()));
    steps.push(("a write that keeps metadata", Write { keeps_metadata: true, ..first }.into()));
    let waiter = Write::new(vec![command(register("billing", "a", Some("l")))], None, None);
    steps.push(("a write that waits", Write { waits: true, ..waiter.clone() }.into()));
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
    add_log_commands(&mut golden, v4::VERSION, steps);
    golden.check();
}

/// A later release must be able to add optional fields, and to read the records that lack them.
#[test]
fn a_record_of_version_4_may_have_further_fields() {
    let release = LogCommand::Release { lease: 5, entries_max: 7, at: Some(UnixMillis(9)) };
    let mut bytes = Proposal::encode(&release, v4::VERSION).unwrap().bytes().to_vec();
    assert_eq!(bytes[4..], [0x84, 2, 5, 7, 9], "an array of the variant and three fields");

    bytes[4] += 1;
    bytes.extend(b"\x63new");
    assert_eq!(Proposal::from_bytes(bytes.into()).decode(), Ok(release));
}

/// Version 4 has all messages of version 3, and differs only in the results of a write.
#[test]
fn results_of_version_4_have_their_golden_bytes() {
    let mut golden = Golden::new("cp/protocol", "PROTOCOL_VERSION", PROTOCOL_VERSION);
    let rejections = rejections().into_iter().map(|(label, it)| (label, Outcome::Rejected(it)));
    let member = Entry { holder: Holder::Member(text("workers"), text("m")), ..entry() };
    let cases = outcomes(None)
        .into_iter()
        .chain(rejections)
        .chain([("a member", Outcome::Held { entry: member })])
        .map(|(label, outcome)| (label, vec![CommandResult { outcome, revision: 8 }]));

    let encode = |results: &Vec<CommandResult>| {
        forward::encode_results(&[Ok(ForwardReply::AppliedV4(results.clone()))]).to_vec()
    };
    golden.values(cases, encode, |bytes| match forward::decode_results(bytes)?.pop()? {
        Ok(ForwardReply::Applied(results)) => Some(results),
        _ => None,
    });
    golden.check();
}

#[test]
fn messages_have_their_golden_bytes() {
    let mut golden = Golden::new("cp/protocol", "PROTOCOL_VERSION", v3::VERSION);
    add_raft_requests(&mut golden);
    add_raft_responses(&mut golden);
    add_forwarded_requests(&mut golden);
    add_outcomes(&mut golden);
    add_failures(&mut golden);
    add_membership_results(&mut golden);
    golden.check();
}

/// Adds each kind of request that one Raft node sends to another.
fn add_raft_requests(golden: &mut Golden) {
    let vote = Vote::new_committed(7, 2);
    let candidacy = |is_transfer| Candidacy {
        vote: Vote::new(8, 3),
        last_log_id: Some(id(7, 300)),
        is_transfer,
    };
    let first_candidacy = VoteRequest::new(Vote::new(1, 3), None).into();
    let append = |prev_log_id, entries| {
        RaftRequest::Append(AppendEntriesRequest {
            vote,
            prev_log_id,
            entries,
            leader_commit: Some(id(6, 1)),
        })
    };

    let empty_snapshot = snapshot_format::encode_to_vec(&SnapshotContent::default(), v3::VERSION);
    let mut requests = variants!(RaftRequest {
        Append => append(None, log_entries()),
        Heartbeat => RaftRequest::Heartbeat(
            AppendEntriesRequest {
                vote,
                prev_log_id: Some(id(7, 300)),
                entries: Vec::new(),
                leader_commit: Some(id(6, 1)),
            },
            LeaderReport { has_majority: true, stalls_ms: [(3, 900)].into() },
        ),
        Other => RaftRequest::Other(SmallRequest::Vote(first_candidacy)),
        Piece => RaftRequest::Piece(empty_snapshot.into()),
    });
    requests.push(("a later entry", append(Some(id(5, 1)), log_entries().split_off(2))));
    requests.push(("a commit index alone", append(Some(id(7, 300)), Vec::new())));

    let small = variants!(SmallRequest {
        Vote => SmallRequest::Vote(candidacy(true)),
        PreVote => SmallRequest::PreVote(candidacy(false)),
        Transfer => SmallRequest::Transfer(TransferLeaderRequest::new(vote, 3, Some(id(7, 300)))),
        Snapshot => SmallRequest::Snapshot { vote, meta: snapshot_meta(), pieces: 9 },
    });
    requests.extend(small.into_iter().map(|(label, request)| (label, RaftRequest::Other(request))));

    let encode = |request: &RaftRequest| match request {
        RaftRequest::Append(append) => message::encode_append(append),
        RaftRequest::Heartbeat(append, report) => message::encode_heartbeat(append, report.clone()),
        RaftRequest::Other(small) => message::encode_small(small),
        RaftRequest::Piece(piece) => message::encode_piece(piece),
    };
    golden.values(requests, encode, |bytes| {
        message::decode_request(Bytes::copy_from_slice(bytes)).ok()
    });
}

/// Adds each kind of response to those requests.
fn add_raft_responses(golden: &mut Golden) {
    let vote = Vote::new_committed(7, 2);
    let later = Vote::new(8, 3);

    let mut responses = variants!(RaftResponse {
        Append => RaftResponse::Append(AppendResponse::Success),
        Vote => RaftResponse::Vote(VoteResponse::new(later, Some(id(7, 300)), true)),
        Transfer => RaftResponse::Transfer(Ok(())),
        Snapshot => RaftResponse::Snapshot(SnapshotResponse::new(vote)),
        Rejected => RaftResponse::Rejected("why".to_owned()),
        Alive => RaftResponse::Alive { stall_ms: 900 },
        WithCapacity => RaftResponse::WithCapacity(
            DiskCapacity::Table(300),
            Box::new(RaftResponse::Alive { stall_ms: 900 }),
        ),
    });

    golden.parts(variants!(DiskCapacity {
        Full => DiskCapacity::Full,
        Deletes => DiskCapacity::Deletes,
        Table => DiskCapacity::Table(300),
    }));

    // These are the remaining results of an append and of a transfer.
    let behind =
        TransferLeaderError::LogNotFlushed { expected: Some(id(7, 300)), actual: Some(id(6, 200)) };
    let changed = TransferLeaderError::VoteChanged { expected: vote, actual: later };
    responses.extend([
        ("entries that do not follow", RaftResponse::Append(AppendResponse::Conflict(None))),
        ("entries of a former leader", RaftResponse::Append(AppendResponse::HigherVote(later))),
        ("a transfer by a former leader", RaftResponse::Transfer(Err(changed))),
        ("a transfer to a node that is behind", RaftResponse::Transfer(Err(behind))),
    ]);

    golden
        .values(responses, message::encode_response, |bytes| message::decode_response(bytes).ok());
}

/// Adds the requests that a node forwards to the leader, and the leader's replies.
fn add_forwarded_requests(golden: &mut Golden) {
    let keep = KeepAlive {
        leases: vec![text("w1")],
        tokens: vec![Token::Cp(4)],
        seen: vec![text("5-6")],
        by: Some(text("team")),
    };
    let requests = variants!(ForwardRequest {
        Command => ForwardRequest::Command { proposal: proposal() },
        ReadIndex => ForwardRequest::ReadIndex,
        TransferLead => ForwardRequest::TransferLead { to: Some(3) },
        KeepAlive => ForwardRequest::KeepAlive(keep),
        Lease => ForwardRequest::Lease(text("w1")),
    });

    // Each case is a message with one request and a time budget of two seconds.
    let requests = requests.into_iter().map(|(label, request)| (label, (2_000, vec![request])));
    let encode = |(budget_ms, requests): &(u64, Vec<ForwardRequest>)| {
        forward::encode_requests(*budget_ms, &requests.iter().collect::<Vec<_>>()).to_vec()
    };
    golden.values(requests, encode, forward::decode_requests);

    let contender =
        |owner, token, node| Contender { owner: text(owner), token: Token::Cp(token), node };
    let lost = ConflictRecord {
        id: text("5-6"),
        name: text("taken"),
        loser: contender("c", 6, 1),
        winner: contender("d", 7, 2),
        at: UnixMillis(9),
        acknowledged: true,
    };
    let renewed = KeepAliveReply {
        expires_in_ms: 5_000,
        digest: [2].into_iter().collect(),
        meta_digest: None,
        ended: vec![Token::Cp(4)],
        unconfirmed: vec![Token::Cp(3)],
        lost: vec![lost],
    };
    let applied = table()
        .apply_log_command(&vec![command(create_lease("w3"))].into(), &mut Events::default());

    let mut replies = variants!(ForwardReply {
        Applied => ForwardReply::Applied(applied),
        Index => ForwardReply::Index(300),
        LeadDecided => ForwardReply::LeadDecided(Ok(MembershipOutcome::Leads { node: 3 })),
        KeptAlive => ForwardReply::KeptAlive {
            leases: vec![Ok(renewed), Err(Rejection::LeaseExpired)],
            revision: 8,
        },
        Lease => ForwardReply::Lease { index: 300, left_ms: Some(4_000) },
        AppliedV4 => ForwardReply::AppliedV4(Vec::new()),
    });
    replies.retain(|(_, reply)| !matches!(reply, ForwardReply::AppliedV4(_)));
    replies.push((
        "a refused transfer",
        ForwardReply::LeadDecided(Err(MembershipRejection::UnderWay)),
    ));

    // A result is a reply or a failure, and each case is a message with one result.
    let failures = variants!(CommandFailure {
        NotApplied => CommandFailure::NotApplied(FailureReason::NoQuorum),
        Unknown => CommandFailure::Unknown(FailureReason::Timeout),
    });
    let replies = replies.into_iter().map(|(label, reply)| (label, vec![Ok(reply)]));
    let results =
        replies.chain(failures.into_iter().map(|(label, failure)| (label, vec![Err(failure)])));
    golden.values(
        results,
        |results| forward::encode_results(results).to_vec(),
        forward::decode_results,
    );
}

fn entry() -> Entry {
    Entry {
        holder: Holder::Owner(text("billing"), text("a")),
        meta: text(r#"{"port":80}"#),
        lease: Some(text("w1")),
        token: Token::Cp(6),
        revision: Revision::Cp(7),
        node: 3,
        since: UnixMillis(9),
        hidden: false,
        lingering: false,
    }
}

fn outcomes(hides: Option<HiddenOwner>) -> Vec<(&'static str, Outcome)> {
    variants!(Outcome {
        Granted => Outcome::Granted { entry: entry(), hides },
        Held => Outcome::Held { entry: entry() },
        Ended => Outcome::Ended(DeleteOutcome::Before),
        LeaseCreated => Outcome::LeaseCreated { lease: text("w1"), ttl_ms: 5_000 },
        LeaseHeld => Outcome::LeaseHeld { lease: text("w1"), ttl_ms: 5_000 },
        Rejected => Outcome::Rejected(Rejection::NotFound),
    })
}

fn rejections() -> Vec<(&'static str, Rejection)> {
    variants!(Rejection {
        NameTaken => Rejection::NameTaken { current: entry() },
        NotFound => Rejection::NotFound,
        TokenStale => Rejection::TokenStale { current: Some(entry()) },
        RevisionStale => Rejection::RevisionStale { current: Some(entry()) },
        NameExists => Rejection::NameExists { current: entry() },
        LeaseUnknown => Rejection::LeaseUnknown,
        LeaseExpired => Rejection::LeaseExpired,
        LeaseTaken => Rejection::LeaseTaken,
        LeaseForeign => Rejection::LeaseForeign,
        MemberLeased => Rejection::MemberLeased { current: entry() },
        EpochStale => Rejection::EpochStale { epoch: 5 },
        Queued => Rejection::Queued { current: entry() },
        GuardFailed => Rejection::GuardFailed { name: text("billing"), current: Some(entry()) },
        Aborted => Rejection::Aborted,
        LeaseFull => Rejection::LeaseFull,
    })
}

/// Adds the outcomes of a command, which are part of the reply to a forwarded command.
fn add_outcomes(golden: &mut Golden) {
    add_frozen(golden, outcomes(Some(HiddenOwner { owner: text("b"), token: Token::Cp(5) })));
    let mut rejections = rejections();
    rejections.retain(|(_, rejection)| {
        !matches!(
            rejection,
            Rejection::EpochStale { .. }
                | Rejection::Queued { .. }
                | Rejection::GuardFailed { .. }
                | Rejection::Aborted
                | Rejection::LeaseFull
        )
    });
    add_frozen(golden, rejections);

    let member = Holder::Member(text("workers"), text("m"));
    golden.parts(variants!(Holder { Owner => entry().holder, Member => member }));
    golden.parts(
        variants!(DeleteOutcome { Now => DeleteOutcome::Now, Before => DeleteOutcome::Before }),
    );
}

fn add_failures(golden: &mut Golden) {
    let reasons = variants!(FailureReason {
        NoLeader => FailureReason::NoLeader,
        NoQuorum => FailureReason::NoQuorum,
        Starting => FailureReason::Starting,
        Behind => FailureReason::Behind { applied: Revision::Cp(7) },
        Overloaded => FailureReason::Overloaded,
        Full => FailureReason::Full,
        Timeout => FailureReason::Timeout,
        NotLeader => FailureReason::NotLeader { leader: Some(3) },
        Internal => FailureReason::Internal("why".to_owned()),
    });
    add_frozen(golden, reasons);
}

fn add_membership_results(golden: &mut Golden) {
    let node = 3;
    let peer = || "h:3".to_owned();

    let outcomes = variants!(MembershipOutcome {
        Member => MembershipOutcome::Member { node, peer: peer(), role: Role::Learner, now: true },
        Removed => MembershipOutcome::Removed { node, now: true },
        Leads => MembershipOutcome::Leads { node },
        Version => MembershipOutcome::Version { version: 2, now: true },
    });
    golden.parts(outcomes);

    let rejections = variants!(MembershipRejection {
        Unknown => MembershipRejection::Unknown { node },
        Removed => MembershipRejection::Removed { node },
        Unfit => MembershipRejection::Unfit { reason: "why".to_owned() },
        Behind => MembershipRejection::Behind { node, entries: 2_000 },
        QuorumAtRisk => MembershipRejection::QuorumAtRisk { voters: 4, in_reach: 2 },
        CannotLead => MembershipRejection::CannotLead { node: Some(node) },
        UnderWay => MembershipRejection::UnderWay,
    });
    golden.parts(rejections);

    golden.parts(
        variants!(Role { Leader => Role::Leader, Voter => Role::Voter, Learner => Role::Learner }),
    );
}
