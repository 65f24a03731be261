//! The guarantees of every registry. One suite runs against the reference, `cp` and `ap`, both
//! directly and through the client and HTTP. Mode-specific guarantees have their own tests.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate_api::{
    Action, Change, Condition, DeleteOutcome, EndReason, Entry, Filter, Holder, LeaseId, Meta,
    Mode, Outcome, Page, Query, QueryResult, Rejection, Revision, Token, TokenDigest,
};
use tokio::time::Instant;

use super::subjects::{Direct, SOON, Subject, SuiteEvent, SuiteWatch, TestCluster, remote};
use crate::tests::memory_registry::Reference;

/// Runs the whole suite, except for the parts that need a running clock.
async fn check_guarantees(subject: &dyn Subject) {
    a_name_has_one_owner(subject).await;
    a_write_is_rejected_unless_its_condition_holds(subject).await;
    a_group_has_its_members(subject).await;
    entries_are_deleted_with_their_lease(subject).await;
    a_batch_is_carried_out_in_order(subject).await;
    a_keep_alive_shows_every_entry_that_has_ended(subject).await;
    a_watch_reports_every_change_in_order(subject).await;
}

#[tokio::test]
async fn the_reference_meets_its_guarantees() {
    check_guarantees(&Direct(Arc::new(Reference::default()))).await;
}

#[tokio::test]
async fn the_reference_meets_its_guarantees_through_http() {
    check_guarantees(&remote(Arc::new(Reference::default())).await).await;
}

#[tokio::test]
async fn both_modes_meet_their_guarantees() {
    let cluster = TestCluster::start().await;
    for mode in Mode::ALL {
        let subject = Direct(cluster.registry(mode));
        check_guarantees(&subject).await;
        a_lease_expires_after_its_ttl_and_not_before(&subject).await;
    }
}

#[tokio::test]
async fn both_modes_meet_their_guarantees_through_http() {
    let cluster = TestCluster::start().await;
    for mode in Mode::ALL {
        let subject = remote(cluster.registry(mode)).await;
        check_guarantees(&subject).await;
        a_lease_expires_after_its_ttl_and_not_before(&subject).await;
    }
}

fn register(name: &str, owner: &str, lease: Option<&LeaseId>, condition: Condition) -> Action {
    Action::Register {
        name: name.parse().unwrap(),
        owner: owner.parse().unwrap(),
        meta: Meta::empty(),
        lease: lease.cloned(),
        condition,
    }
}

fn unregister(name: &str, token: Option<Token>) -> Action {
    Action::Unregister { name: name.parse().unwrap(), token }
}

fn join(group: &str, member: &str, lease: Option<&LeaseId>) -> Action {
    let group = group.parse().unwrap();
    let member = member.parse().unwrap();
    Action::Join { group, member, meta: Meta::empty(), lease: lease.cloned() }
}

fn whereis(name: &str, token: Option<Token>) -> Query {
    Query::Whereis { name: name.parse().unwrap(), token }
}

/// Returns the entry of a new grant, and panics at any other outcome.
fn granted(outcome: Outcome) -> Entry {
    match outcome {
        Outcome::Granted { entry, .. } => entry,
        other => panic!("not granted: {other:?}"),
    }
}

/// Returns the entry that its holder already had, and panics at any other outcome.
fn held(outcome: Outcome) -> Entry {
    match outcome {
        Outcome::Held { entry } => entry,
        other => panic!("not held: {other:?}"),
    }
}

fn rejected(outcome: Outcome) -> Rejection {
    match outcome {
        Outcome::Rejected(rejection) => rejection,
        other => panic!("not refused: {other:?}"),
    }
}

/// Creates a lease. Without an `id`, the registry chooses one.
async fn lease(subject: &dyn Subject, id: Option<&str>, ttl_ms: u64) -> LeaseId {
    let id = id.map(|id| id.parse().unwrap());
    match subject.execute(Action::CreateLease { lease: id, ttl_ms, credential: None }).await {
        Outcome::LeaseCreated { lease, ttl_ms: granted_ms } => {
            assert_eq!(granted_ms, ttl_ms);
            lease
        }
        other => panic!("no lease: {other:?}"),
    }
}

/// Returns a token of this mode that was never issued.
fn never_issued(mode: Mode) -> Token {
    match mode {
        Mode::Cp => Token::Cp(u64::MAX),
        Mode::Ap => Token::parse(Mode::Ap, "1.1.1.ffff").unwrap(),
    }
}

async fn a_name_has_one_owner(subject: &dyn Subject) {
    assert_eq!(
        subject.query(whereis("own", None)).await,
        QueryResult::Rejected(Rejection::NotFound)
    );
    assert_eq!(rejected(subject.execute(unregister("own", None)).await), Rejection::NotFound);

    // The first owner gets the name. Its retry changes nothing, and another owner is rejected.
    let first = granted(subject.execute(register("own", "a", None, Condition::Free)).await);
    assert_eq!(held(subject.execute(register("own", "a", None, Condition::Free)).await), first);
    match rejected(subject.execute(register("own", "b", None, Condition::Free)).await) {
        Rejection::NameTaken { current } => assert_eq!(current, first),
        other => panic!("{other:?}"),
    }
    assert_eq!(
        subject.query(whereis("own", Some(first.token))).await,
        QueryResult::Entry(first.clone())
    );

    // Once the name is released, the next owner gets a higher fencing token.
    assert_eq!(
        subject.execute(unregister("own", Some(first.token))).await,
        Outcome::Ended(DeleteOutcome::Now),
        "its own grant"
    );
    let second = granted(subject.execute(register("own", "b", None, Condition::Free)).await);
    assert!(second.token > first.token, "tokens rise");

    // A late duplicate of the first unregistration does not touch the successor's grant.
    assert_eq!(
        subject.execute(unregister("own", Some(first.token))).await,
        Outcome::Ended(DeleteOutcome::Before)
    );
    assert_eq!(subject.query(whereis("own", None)).await, QueryResult::Entry(second.clone()));
    match subject.query(whereis("own", Some(first.token))).await {
        QueryResult::Rejected(Rejection::TokenStale { current }) => {
            assert_eq!(current, Some(second.clone()))
        }
        other => panic!("{other:?}"),
    }

    // `cp` knows which fencing tokens it has issued, so it rejects an invented one.
    if subject.mode() == Mode::Cp {
        let never = subject.execute(unregister("own", Some(never_issued(Mode::Cp)))).await;
        assert!(matches!(rejected(never), Rejection::TokenStale { .. }));
    }

    // Without a fencing token, an unregistration ends whichever grant is current.
    assert_eq!(subject.execute(unregister("own", None)).await, Outcome::Ended(DeleteOutcome::Now));
}

async fn a_write_is_rejected_unless_its_condition_holds(subject: &dyn Subject) {
    let with = |owner: &str, condition| register("cond", owner, None, condition);

    // A write can require that the name is present, or that it is absent.
    let absent = rejected(subject.execute(with("a", Condition::Present)).await);
    assert_eq!(absent, Rejection::RevisionStale { current: None });
    let first = granted(subject.execute(with("a", Condition::Absent)).await);
    let exists = rejected(subject.execute(with("a", Condition::Absent)).await);
    assert_eq!(exists, Rejection::NameExists { current: first.clone() });

    // Handover: a new owner presents the current token, and retries as if the response was lost.
    let second = granted(subject.execute(with("b", Condition::Token(first.token))).await);
    assert!(second.token > first.token);
    assert_eq!(
        held(subject.execute(with("b", Condition::Token(first.token))).await).token,
        second.token
    );
    let stale = rejected(subject.execute(with("c", Condition::Token(first.token))).await);
    assert_eq!(stale, Rejection::TokenStale { current: Some(second.clone()) });

    // Compare and set: the entry is unchanged, so another owner may take it.
    let third =
        granted(subject.execute(with("c", Condition::Unchanged(second.revision.clone()))).await);
    assert!(third.token > second.token);

    // The holder changes the metadata, guarded by the revision. The second writer learns that it
    // was not first.
    let update = |text: &str, revision: &Revision| Action::Register {
        name: "cond".parse().unwrap(),
        owner: "c".parse().unwrap(),
        meta: text.parse().unwrap(),
        lease: None,
        condition: Condition::Unchanged(revision.clone()),
    };
    let changed = held(subject.execute(update(r#"{"v":1}"#, &third.revision)).await);
    assert_eq!((changed.token, changed.meta.as_str()), (third.token, r#"{"v":1}"#));
    assert_ne!(changed.revision, third.revision);
    let lost = rejected(subject.execute(update(r#"{"v":3}"#, &third.revision)).await);
    assert_eq!(lost, Rejection::RevisionStale { current: Some(changed.clone()) });

    // A takeover succeeds regardless of the current owner.
    let taken = granted(subject.execute(with("d", Condition::Takeover)).await);
    assert!(taken.token > changed.token);
    assert_eq!(subject.query(whereis("cond", None)).await, QueryResult::Entry(taken));
}

async fn a_group_has_its_members(subject: &dyn Subject) {
    let members =
        || Query::Members { group: "crew".parse().unwrap(), page: Page::default(), node: None };
    let texts = |result: QueryResult| match result {
        QueryResult::Entries { entries, next: None } => {
            entries.iter().map(|entry| entry.holder_text().to_owned()).collect::<Vec<_>>()
        }
        other => panic!("{other:?}"),
    };

    // A group without members is empty, and not an error.
    assert_eq!(texts(subject.query(members()).await), Vec::<String>::new());

    // Joining again changes nothing, and the list is sorted by member.
    let joined = granted(subject.execute(join("crew", "b", None)).await);
    granted(subject.execute(join("crew", "a", None)).await);
    assert_eq!(held(subject.execute(join("crew", "b", None)).await), joined);
    assert_eq!(texts(subject.query(members()).await), ["a", "b"]);

    match subject
        .query(Query::Groups { page: Page { prefix: "crew".into(), ..Page::default() } })
        .await
    {
        QueryResult::Groups { groups, next: None } => {
            assert_eq!(
                groups.iter().map(|g| (g.group.as_str(), g.count)).collect::<Vec<_>>(),
                [("crew", 2)]
            );
        }
        other => panic!("{other:?}"),
    }

    // A member leaves and joins again. A late duplicate of its leave must not remove it.
    let leave = |token| Action::Leave {
        group: "crew".parse().unwrap(),
        member: "b".parse().unwrap(),
        token,
    };
    assert_eq!(
        subject.execute(leave(Some(joined.token))).await,
        Outcome::Ended(DeleteOutcome::Now)
    );
    let again = granted(subject.execute(join("crew", "b", None)).await);
    assert_eq!(
        subject.execute(leave(Some(joined.token))).await,
        Outcome::Ended(DeleteOutcome::Before)
    );
    assert_eq!(texts(subject.query(members()).await), ["a", "b"]);

    assert_eq!(subject.execute(leave(Some(again.token))).await, Outcome::Ended(DeleteOutcome::Now));
    assert_eq!(rejected(subject.execute(leave(None)).await), Rejection::NotFound);
}

async fn entries_are_deleted_with_their_lease(subject: &dyn Subject) {
    // Each mode has its own syntax for the ids that it chooses. This one was never issued.
    let unknown: LeaseId = match subject.mode() {
        Mode::Cp => "never".parse().unwrap(),
        Mode::Ap => "1.1.ffff".parse().unwrap(),
    };
    assert_eq!(
        rejected(subject.execute(register("bound", "a", Some(&unknown), Condition::Free)).await),
        Rejection::LeaseUnknown
    );
    assert_eq!(subject.keep_alive(&unknown, vec![]).await, Err(Rejection::LeaseUnknown));

    // With an id that the client chose, the request can be retried.
    let own = lease(subject, Some("own-lease"), 60_000).await;
    let again = Action::CreateLease { lease: Some(own.clone()), ttl_ms: 60_000, credential: None };
    assert_eq!(
        subject.execute(again).await,
        Outcome::LeaseHeld { lease: own.clone(), ttl_ms: 60_000 }
    );
    let other = Action::CreateLease { lease: Some(own.clone()), ttl_ms: 50_000, credential: None };
    assert_eq!(rejected(subject.execute(other).await), Rejection::LeaseTaken);

    let chosen = lease(subject, None, 60_000).await;
    assert_ne!(chosen, own);

    // Each lease gets a name, and the first one also a membership.
    granted(subject.execute(register("bound", "a", Some(&own), Condition::Free)).await);
    granted(subject.execute(register("kept", "a", Some(&chosen), Condition::Free)).await);
    let current = granted(subject.execute(join("bound", "a", Some(&own))).await);

    // A join without the lease must not detach the member from it, alone or in a batch.
    let leased = Outcome::Rejected(Rejection::MemberLeased { current });
    assert_eq!(subject.execute(join("bound", "a", None)).await, leased);
    assert_eq!(subject.batch(vec![join("bound", "a", None); 2]).await, vec![leased; 2]);

    // The lease is alive, has both of its entries, and is listed.
    let kept = subject.keep_alive(&own, vec![]).await.unwrap();
    assert!(kept.expires_in_ms <= 60_000 && kept.expires_in_ms > 0 && kept.lost.is_empty());
    match subject.query(Query::Lease { lease: own.clone(), page: Page::default() }).await {
        QueryResult::Lease(status) => {
            assert_eq!((status.info.lease.clone(), status.info.ttl_ms), (own.clone(), 60_000));
            assert_eq!(status.entries.len(), 2);
        }
        other => panic!("{other:?}"),
    }
    match subject.query(Query::Leases { page: Page::default(), of: None }).await {
        QueryResult::Leases { leases, next: None } => {
            let listed = leases.into_iter().map(|info| info.lease).collect::<BTreeSet<_>>();
            assert!(listed.contains(&own) && listed.contains(&chosen));
        }
        other => panic!("{other:?}"),
    }

    // Revoking a lease deletes its name and its membership, but no entry of another lease.
    let revoke = Action::RevokeLease { lease: own.clone(), by: None };
    assert_eq!(subject.execute(revoke.clone()).await, Outcome::Ended(DeleteOutcome::Now));
    assert_eq!(
        subject.query(whereis("bound", None)).await,
        QueryResult::Rejected(Rejection::NotFound)
    );
    assert!(matches!(subject.query(whereis("kept", None)).await, QueryResult::Entry(_)));
    let members =
        Query::Members { group: "bound".parse().unwrap(), page: Page::default(), node: None };
    assert_eq!(subject.query(members).await, QueryResult::Entries { entries: vec![], next: None });

    // An id that the client chose proves nothing to an `ap` node. Other nodes may know the lease,
    // and it may or may not have ended there.
    let (again, gone) = match subject.mode() {
        Mode::Cp => (Outcome::Ended(DeleteOutcome::Before), Rejection::LeaseExpired),
        Mode::Ap => (Outcome::Rejected(Rejection::LeaseUnknown), Rejection::LeaseUnknown),
    };
    assert_eq!(subject.execute(revoke).await, again, "revoking again does no harm");
    assert_eq!(subject.keep_alive(&own, vec![]).await, Err(gone.clone()));
    assert_eq!(
        rejected(subject.execute(register("bound", "a", Some(&own), Condition::Free)).await),
        gone
    );

    // If the registry chose the id, every mode knows for certain that the lease has ended.
    let revoke = Action::RevokeLease { lease: chosen.clone(), by: None };
    for ended in [DeleteOutcome::Now, DeleteOutcome::Before] {
        assert_eq!(subject.execute(revoke.clone()).await, Outcome::Ended(ended));
    }
    assert_eq!(subject.keep_alive(&chosen, vec![]).await, Err(Rejection::LeaseExpired));
}

async fn a_batch_is_carried_out_in_order(subject: &dyn Subject) {
    let outcomes = subject
        .batch(vec![
            register("batch/1", "a", None, Condition::Free),
            register("batch/1", "b", None, Condition::Free),
            register("batch/2", "b", None, Condition::Free),
            unregister("batch/1", None),
            register("batch/1", "c", None, Condition::Free),
            join("batch", "m", None),
        ])
        .await;

    // The rejection of the second command does not stop the later ones.
    assert_eq!(outcomes.len(), 6);
    let first = granted(outcomes[0].clone());
    assert_eq!(rejected(outcomes[1].clone()), Rejection::NameTaken { current: first.clone() });
    let second = granted(outcomes[2].clone());
    assert_eq!(outcomes[3], Outcome::Ended(DeleteOutcome::Now));
    let third = granted(outcomes[4].clone());
    granted(outcomes[5].clone());

    assert!(
        first.token < second.token && second.token < third.token,
        "each has a revision of its own"
    );
    assert_eq!(subject.query(whereis("batch/1", None)).await, QueryResult::Entry(third));
}

async fn a_keep_alive_shows_every_entry_that_has_ended(subject: &dyn Subject) {
    let lease = lease(subject, None, 60_000).await;
    let mut tokens = Vec::new();
    for name in ["held/kept", "held/taken", "held/ended"] {
        tokens.push(
            granted(subject.execute(register(name, "a", Some(&lease), Condition::Free)).await)
                .token,
        );
    }

    // The digest summarises the fencing tokens of the lease's entries.
    assert_eq!(
        subject.keep_alive(&lease, vec![]).await.unwrap().digest,
        TokenDigest::from_iter(&tokens)
    );

    // The lease loses one name by a takeover, and one by an unregistration.
    granted(subject.execute(register("held/taken", "b", None, Condition::Takeover)).await);
    subject.execute(Action::Unregister { name: "held/ended".parse().unwrap(), token: None }).await;

    // The digest now covers only the first name, and the other two are listed as ended.
    let kept = subject.keep_alive(&lease, tokens.clone()).await.unwrap();
    assert_eq!(
        (kept.digest, &kept.ended[..]),
        (TokenDigest::from_iter(&tokens[..1]), &tokens[1..])
    );
}

/// Summarises a change.
fn summarise(change: &Change) -> String {
    let text = |entry: &Entry| match &entry.holder {
        Holder::Owner(name, owner) => format!("{name}={owner}"),
        Holder::Member(group, member) => format!("{group}/{member}"),
    };
    match change {
        Change::Registered { entry, .. } => format!("registered {}", text(entry)),
        Change::Updated { entry, .. } => format!("updated {}", text(entry)),
        Change::Ended { entry, reason, .. } => {
            format!("ended {} {}", text(entry), reason_name(reason))
        }
        Change::Joined { entry } => format!("joined {}", text(entry)),
        Change::Left { entry, reason } => format!("left {} {}", text(entry), reason_name(reason)),
        other => format!("{other:?}"),
    }
}

fn reason_name(reason: &EndReason) -> &'static str {
    match reason {
        EndReason::Given => "given",
        EndReason::LeaseExpired => "expired",
        EndReason::LeaseRevoked => "revoked",
        EndReason::Conflict { .. } => "conflict",
    }
}

/// Returns the changes of the next events, up to and including `last`.
async fn changes_until(watch: &mut Box<dyn SuiteWatch>, last: &str) -> Vec<String> {
    let mut found = Vec::new();
    loop {
        if let (SuiteEvent::Change(event), _) = watch.next().await {
            found.extend(event.changes.iter().map(summarise));
        }
        if found.iter().any(|change| change == last) {
            return found;
        }
    }
}

async fn a_watch_reports_every_change_in_order(subject: &dyn Subject) {
    // Two names exist before the watch begins, and only one of them matches its filter.
    granted(subject.execute(register("seen/0", "a", None, Condition::Free)).await);
    granted(subject.execute(register("unseen", "a", None, Condition::Free)).await);
    let filter = Filter {
        name_prefixes: vec!["seen/".into()],
        groups: vec!["seen".parse().unwrap()],
        ..Filter::default()
    };

    // The watch begins with the current state.
    let mut watch = subject.watch(filter.clone(), None).await;
    let mut state = Vec::new();
    let synced = loop {
        match watch.next().await {
            (SuiteEvent::State(entries), _) => state.extend(entries),
            (SuiteEvent::Synced, position) => break position.expect("a position to resume from"),
            (SuiteEvent::Change(event), _) => panic!("a change before the state: {event:?}"),
        }
    };
    assert_eq!(state.iter().map(Entry::holder_text).collect::<Vec<_>>(), ["a"]);

    // A name is registered, and then gets new metadata.
    let bound = lease(subject, None, 60_000).await;
    let first =
        granted(subject.execute(register("seen/1", "a", Some(&bound), Condition::Free)).await);
    held(
        subject
            .execute(Action::Register {
                name: "seen/1".parse().unwrap(),
                owner: "a".parse().unwrap(),
                meta: r#"{"v":1}"#.parse().unwrap(),
                lease: Some(bound.clone()),
                condition: Condition::Free,
            })
            .await,
    );

    // Neither a repeated registration nor a name outside the filter causes an event.
    held(subject.execute(register("seen/0", "a", None, Condition::Free)).await);
    granted(subject.execute(register("other", "a", None, Condition::Takeover)).await);

    // Revoking the lease ends a name and a membership together.
    granted(subject.execute(join("seen", "m", Some(&bound))).await);
    subject.execute(Action::RevokeLease { lease: bound, by: None }).await;

    // The name gets a new owner, whom a stale unregistration does not affect.
    granted(subject.execute(register("seen/1", "b", None, Condition::Free)).await);
    assert_eq!(
        subject.execute(unregister("seen/1", Some(first.token))).await,
        Outcome::Ended(DeleteOutcome::Before)
    );

    subject.execute(unregister("seen/1", None)).await;
    subject.execute(unregister("seen/0", None)).await;

    // The two changes of the revocation may come in either order, so they are sorted.
    let last = "ended seen/0=a given";
    let changes = changes_until(&mut watch, last).await;
    let mut revoked = changes[3..5].to_vec();
    revoked.sort();
    assert_eq!(changes[..3], ["registered seen/1=a", "updated seen/1=a", "joined seen/m"]);
    assert_eq!(revoked, ["ended seen/1=a revoked", "left seen/m revoked"], "{changes:?}");
    assert_eq!(changes[5..], ["registered seen/1=b", "ended seen/1=b given", last]);

    // A second reader from the same position gets the same events.
    let mut again = subject.watch(filter, Some(synced)).await;
    assert_eq!(changes_until(&mut again, last).await, changes);
}

/// Checks protocol C5 and A1–A3 on a running clock: a lease expires eventually, but no sooner than
/// its TTL after the last keep-alive was sent.
async fn a_lease_expires_after_its_ttl_and_not_before(subject: &dyn Subject) {
    let ttl = Duration::from_millis(1_000);
    let lease = lease(subject, None, 1_000).await;
    granted(subject.execute(register("timed", "a", Some(&lease), Condition::Free)).await);

    // The keep-alives carry the lease beyond its first TTL.
    let mut sent = Instant::now();
    for _ in 0..4 {
        tokio::time::sleep(ttl / 3).await;
        let now = Instant::now();
        match subject.keep_alive(&lease, vec![]).await {
            Ok(kept) => {
                assert!(kept.expires_in_ms <= 1_000);
                sent = now;
            }

            // If the machine stalls for a whole TTL, this proves nothing.
            Err(Rejection::LeaseExpired) if now.duration_since(sent) >= ttl => return,
            Err(other) => panic!("{other:?} after {:?}", now.duration_since(sent)),
        }
    }

    // Without further keep-alives, the name disappears with its lease.
    let deadline = Instant::now() + SOON;
    loop {
        let result = subject.query(whereis("timed", None)).await;
        let after = sent.elapsed();
        match result {
            QueryResult::Entry(_) => assert!(Instant::now() < deadline, "the lease never expired"),
            QueryResult::Rejected(Rejection::NotFound) => {
                assert!(after >= ttl, "the lease expired {after:?} after the keep-alive was sent");
                break;
            }
            other => panic!("{other:?}"),
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }

    assert_eq!(subject.keep_alive(&lease, vec![]).await, Err(Rejection::LeaseExpired));
}
