//! Properties that hold after any sequence of log commands.

use std::collections::BTreeSet;

use proptest::prelude::*;
use quorate_api::{
    Action, Change, DeleteOutcome, Meta, Outcome, Page, Query, QueryResult, Rejection, Revision,
    UnixMillis,
};
use test_kit::text;

use crate::command::{ActionOptions, Command, LogCommand, Write};
use crate::proposal::Proposal;
use crate::snapshot;
use crate::state::lease_commands::RELEASES_PER_EVENT_MAX;
use crate::state::leases::ENDED_KEPT_MAX;
use crate::state::{Events, LeaseEvent, Row, Section, SnapshotContent, Table, Turn};
use crate::tests::inputs::random_log;

/// Generates a log with every input.
fn log(len_max: usize) -> impl Strategy<Value = Vec<LogCommand>> {
    (any::<u64>(), 1..len_max).prop_map(|(seed, len)| random_log(seed, len))
}

fn table_after(log: &[LogCommand]) -> Table {
    let mut table = Table::default();
    for log_command in log {
        table.apply_log_command(log_command, &mut Events::default());
    }
    table
}

fn wait(name: &str, owner: &str, lease: &str) -> LogCommand {
    let action = Action::register(text(name), text(owner), Meta::empty(), Some(text(lease)));
    let options = ActionOptions { waits: true, ..ActionOptions::default() };
    vec![Command { action, options, node: 1, at: UnixMillis(0) }].into()
}

proptest! {
    #![proptest_config(ProptestConfig {
        failure_persistence: None,
        ..ProptestConfig::with_cases(100)
    })]

    #[test]
    fn an_idempotent_retry_changes_nothing(steps in log(60)) {
        let (last, earlier) = steps.split_last().unwrap();
        let Some(last) = last.commands().next() else { return Ok(()) };
        let mut table = table_after(earlier);
        let first = table.apply(last, &mut Events::default());
        let between = table.clone();

        // The retry of a creation without an id leaves a second, empty lease.
        if let Action::CreateLease { lease: None, .. } = last.action {
            return Ok(());
        }
        let lease = last.action.lease_used();
        let is_safe = lease.is_some_and(|lease| last.action.retry_is_safe_under(lease));
        if !is_safe && !last.action.retry_is_safe() {
            return Ok(());
        }

        let second = table.apply(last, &mut Events::default());
        prop_assert_eq!(&table, &between);

        // The retry reports the state that the first attempt has left.
        match (first, second) {
            // The grant outlasts the request to yield it, so the retry finds the same grant.
            (first, second) if last.options.yields.is_some() => prop_assert_eq!(first, second),
            (
                Outcome::Granted { entry: first, .. } | Outcome::Held { entry: first },
                Outcome::Held { entry: second },
            ) => {
                prop_assert_eq!(first, second);
            }
            (Outcome::Ended(_), Outcome::Ended(DeleteOutcome::Before)) => {}
            (Outcome::Rejected(first), Outcome::Rejected(second)) => prop_assert_eq!(first, second),
            (first, second) => prop_assert!(false, "{:?} then {:?}", first, second),
        }
    }

    #[test]
    fn replicas_and_their_decoded_copies_compute_the_same_state(
        steps in log(60),
        split in 0..60_usize,
    ) {
        let mut one = Table::default();
        let mut other = Table::default();

        for (at, log_command) in steps.iter().enumerate() {
            // One replica restarts from a snapshot at a random point.
            if at == split {
                other = through_snapshot(other);
                prop_assert_eq!(&other, &one);
            }
            prop_assert_eq!(
                one.apply_log_command(log_command, &mut Events::default()),
                other.apply_log_command(log_command, &mut Events::default())
            );
        }
        prop_assert_eq!(&one, &other);

        // The log commands themselves survive their encoding too, unless only version 3 has them.
        for step in steps {
            let is_old = step.commands().any(|command| command.options.detaches_member);
            let decoded = Proposal::encode(&step).map(|proposal| proposal.decode());
            prop_assert_eq!(decoded, if is_old { None } else { Some(Ok(step)) });
        }
    }

    #[test]
    fn c22_a_guarded_write_is_applied_as_a_whole_or_not_at_all(steps in log(40)) {
        let (last, earlier) = steps.split_last().unwrap();
        let Some(write) = last.writes().first().cloned() else { return Ok(()) };
        let table = table_after(earlier);

        // An epoch and a first revision are recorded even if the write is rejected.
        let write = Write { guards: None, epoch: None, first_revision: None, ..write };
        let applied = |write: Write| {
            let mut table = table.clone();
            let mut events = Events::default();
            let results = table.apply_log_command(&write.into(), &mut events);
            // Only a guarded write is a transaction, which the conformance tests check.
            events.transactions.clear();
            (table, events, results)
        };

        let plain = applied(write.clone());
        let guarded = applied(Write { guards: Some(Vec::new()), ..write });
        match plain.2.iter().position(|it| matches!(it.outcome, Outcome::Rejected(_))) {
            None => prop_assert_eq!(guarded, plain),
            Some(first) => {
                prop_assert_eq!(&guarded.2[first].outcome, &plain.2[first].outcome);
                prop_assert_eq!((guarded.0, guarded.1), (table.clone(), Events::default()));
            }
        }
    }

    #[test]
    fn c21_no_waiter_is_overtaken_or_forgotten(steps in log(60)) {
        let mut table = Table::default();
        for log_command in &steps {
            let before = table.clone();
            let mut events = Events::default();
            table.apply_log_command(log_command, &mut events);
            prop_assert_eq!(table.check(), Ok(()));
            prop_assert_eq!(&through_snapshot(table.clone()), &table);

            // A client's own registration may take the name regardless of the queue.
            let registers = log_command.commands().any(|it| it.action.lease_bound_to().is_some());
            let mut still_waiting = BTreeSet::new();
            for row in before.rows(Section::Waiters) {
                let Row::Waiter(name, ticket, waiter) = row else { unreachable!() };
                let turn = table.turn(&name, &waiter.owner, &waiter.lease);
                let has_stayed = matches!(turn, Turn::Queued { ticket: now, .. } if now == ticket);
                prop_assert_eq!(events.ended_waits.contains(&ticket), !has_stayed);

                if has_stayed {
                    still_waiting.insert(name);
                } else if matches!(turn, Turn::Granted(_)) && !registers {
                    prop_assert!(!still_waiting.contains(&name), "{} overtakes", ticket);
                }
            }
        }
    }

    #[test]
    fn pages_of_any_length_make_up_the_whole_list(steps in log(60), limit in 1..5_usize) {
        let table = table_after(&steps);

        let whole = Query::Names { page: Page::default() };
        let QueryResult::Entries { entries: whole, next: None } = table.query(&whole) else {
            panic!("one page holds all")
        };

        let mut pieces = Vec::new();
        let mut after = None;
        loop {
            let query =
                Query::Names { page: Page { prefix: String::new(), after: after.clone(), limit } };
            let QueryResult::Entries { entries, next } = table.query(&query) else {
                panic!("names are entries")
            };
            prop_assert!(entries.len() <= limit);

            pieces.extend(entries);
            after = next;
            if after.is_none() {
                break;
            }
        }

        prop_assert_eq!(pieces, whole);
    }

    #[test]
    fn each_revision_is_one_event_and_nothing_else_changes(steps in log(60)) {
        let mut table = Table::default();
        for log_command in &steps {
            let before = table.clone();
            let mut events = Events::default();
            table.apply_log_command(log_command, &mut events);

            let counted =
                events.change_sets.iter().map(|event| event.revision.clone()).collect::<Vec<_>>();
            let first = events.first_revision.unwrap_or(before.revision()) + 1;
            let made =
                (first..=table.revision()).map(Revision::Cp).collect::<Vec<_>>();
            prop_assert_eq!(counted, made);

            if events.change_sets.is_empty() {
                prop_assert_eq!(entries(&table), entries(&before));
            }
        }
    }

    #[test]
    fn the_events_alone_tell_which_timers_run(steps in log(60)) {
        let mut table = Table::default();
        let mut live = BTreeSet::new();
        for log_command in &steps {
            let mut events = Events::default();
            table.apply_log_command(log_command, &mut events);

            for event in &events.leases {
                match event {
                    LeaseEvent::Began { number, .. } => prop_assert!(live.insert(*number)),
                    LeaseEvent::Ended { number } => prop_assert!(live.remove(number)),
                }
            }
            prop_assert_eq!(
                table.leases().map(|facts| facts.number).collect::<BTreeSet<_>>(),
                live.clone()
            );
        }
    }
}

/// Returns the table after a round trip through a snapshot.
fn through_snapshot(table: Table) -> Table {
    let content = SnapshotContent { table, ..SnapshotContent::default() };
    snapshot::decode_slice(&snapshot::encode_to_vec(&content)).unwrap().table
}

/// Returns all names, then all members, in the order in which a lease lists them.
fn entries(table: &Table) -> Vec<quorate_api::Entry> {
    let page = || Page { limit: 1_000, ..Page::default() };
    let listed = |query| match table.query(&query) {
        QueryResult::Entries { entries, .. } => entries,
        other => panic!("{other:?}"),
    };

    let mut all = listed(Query::Names { page: page() });
    for group in ["a", "b", "c"] {
        all.extend(listed(Query::Members {
            group: group.parse().unwrap(),
            page: page(),
            node: None,
        }));
    }
    all
}

/// Applies one action, and returns its outcome and its events.
fn apply(table: &mut Table, action: Action) -> (Outcome, Events) {
    let mut events = Events::default();
    let outcome = table.apply(&Command::new(action, 1, UnixMillis(0)), &mut events);
    (outcome, events)
}

fn create(lease: &str) -> Action {
    Action::CreateLease { lease: Some(lease.parse().unwrap()), ttl_ms: 1_000, credential: None }
}

/// Returns the action with which this member joins the group "g" under a lease.
fn join(member: usize, lease: &str) -> Action {
    let group = "g".parse().unwrap();
    let member = format!("m{member:06}").parse().unwrap();
    Action::Join { group, member, meta: "{}".parse().unwrap(), lease: Some(lease.parse().unwrap()) }
}

#[test]
fn one_step_can_release_a_large_lease_in_several_revisions() {
    let mut table = Table::default();
    apply(&mut table, create("l"));
    for member in 0..2 * RELEASES_PER_EVENT_MAX + 1 {
        apply(&mut table, join(member, "l"));
    }

    // The lease was created at revision 1, which is its number.
    let before = table.revision();
    let mut events = Events::default();
    table.apply_log_command(&LogCommand::Expire { leases: vec![1], at: None }, &mut events);

    // The first change set also has the expiry of the lease itself.
    assert_eq!(table.revision(), before + 3);
    let lengths = events.change_sets.iter().map(|event| event.changes.len()).collect::<Vec<_>>();
    assert_eq!(lengths, [RELEASES_PER_EVENT_MAX + 1, RELEASES_PER_EVENT_MAX, 1]);
    assert_eq!(entries(&table), []);
}

/// Protocol C5: each log command is short, but clients never see a partially deleted lease.
#[test]
fn a_large_lease_ends_in_the_first_step_and_later_steps_release_its_entries() {
    let mut table = Table::default();
    apply(&mut table, create("l"));
    (0..10).for_each(|member| drop(apply(&mut table, join(member, "l"))));

    // The first step ends the lease and releases four of its ten entries, which makes five changes.
    let release = LogCommand::Release { lease: 1, entries_max: 4, at: None };
    let mut events = Events::default();
    table.apply_log_command(&release, &mut events);
    assert_eq!(
        (events.leases.clone(), events.change_sets[0].changes.len()),
        (vec![LeaseEvent::Ended { number: 1 }], 5)
    );

    // The other six entries are still stored, but no query shows them.
    let members = |table: &Table| {
        let page = Page { limit: 1_000, ..Page::default() };
        match table.query(&Query::Members { group: "g".parse().unwrap(), page, node: None }) {
            QueryResult::Entries { entries, .. } => entries.len(),
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(members(&table), 0);
    let groups = |table: &Table| table.query(&Query::Groups { page: Page::default() });
    assert_eq!(groups(&table), QueryResult::Groups { groups: Vec::new(), next: None });

    // The client recreates the lease with the same id. What it registers now is a new grant.
    apply(&mut table, create("l"));
    let (outcome, events) = apply(&mut table, join(9, "l"));
    assert!(matches!(outcome, Outcome::Granted { .. }), "{outcome:?}");
    assert!(
        matches!(events.change_sets[0].changes[..], [Change::Left { .. }, Change::Joined { .. }]),
        "{events:?}"
    );

    // The release continues after a restart. Five old entries are left, because the new grant has
    // replaced one, and the new entry stays.
    let mut table = through_snapshot(table);
    for left in [4, 1] {
        assert_eq!(table.ending().first(), Some(1));
        let mut events = Events::default();
        table.apply_log_command(&release, &mut events);
        assert_eq!(events.change_sets[0].changes.len(), left);
    }

    assert!(table.ending().is_empty());
    assert_eq!(members(&table), 1);
    assert_eq!(table.check(), Ok(()));
}

#[test]
fn a_lease_that_ended_long_ago_is_forgotten() {
    // End one lease more than the table remembers.
    let mut table = Table::default();
    for at in 0..=ENDED_KEPT_MAX {
        let lease = format!("lease-{at}");
        apply(&mut table, create(&lease));
        apply(&mut table, Action::RevokeLease { lease: lease.parse().unwrap(), by: None });
    }

    let rejected = |at: usize, table: &Table| {
        table.renewable(&format!("lease-{at}").parse().unwrap(), None).unwrap_err()
    };
    assert_eq!(rejected(0, &table), Rejection::LeaseUnknown);
    assert_eq!(rejected(1, &table), Rejection::LeaseExpired);
    assert_eq!(rejected(ENDED_KEPT_MAX, &table), Rejection::LeaseExpired);
}

#[test]
fn c21_the_name_of_a_large_lease_goes_to_its_waiter_before_it_is_released() {
    let mut table = Table::default();
    let mut events = Events::default();
    for lease in ["l", "m", "n"] {
        apply(&mut table, create(lease));
    }
    table.apply_log_command(&wait("job", "alice", "l"), &mut events);
    table.apply_log_command(&wait("job", "bob", "m"), &mut events);

    // The lease ends, and none of its entries is released yet.
    let at = Some(UnixMillis(7));
    table.apply_log_command(&LogCommand::Release { lease: 1, entries_max: 0, at }, &mut events);
    assert_eq!(table.name(&text("job")), None);

    table.apply_log_command(&wait("job", "carol", "n"), &mut events);
    assert_eq!(table.name(&text("job")).unwrap().holder_text(), "bob");

    // A grant dates from the handover, and not from the arrival of its waiter.
    table.apply_log_command(&LogCommand::Expire { leases: vec![2], at }, &mut events);
    let entry = table.name(&text("job")).unwrap();
    assert_eq!((entry.holder_text(), entry.since), ("carol", UnixMillis(7)));
}

#[test]
fn c21_waiters_count_towards_the_table_and_a_lease_has_a_limited_number() {
    let mut table = Table::default();
    let mut events = Events::default();
    apply(&mut table, create("l"));
    apply(&mut table, create("m"));
    table.apply_log_command(&wait("job", "alice", "l"), &mut events);
    let before = table.usage();

    for at in 0..=1_000 {
        let results = table.apply_log_command(&wait("job", &format!("w{at}"), "m"), &mut events);
        let is_queued = matches!(results[0].outcome, Outcome::Rejected(Rejection::Queued { .. }));
        assert_eq!(is_queued, at < 1_000, "{results:?}");
    }
    assert!(table.usage().bytes > before.bytes + 40_000);
    assert_ne!(table.usage().leases, before.leases);

    apply(&mut table, Action::RevokeLease { lease: text("m"), by: None });
    assert_eq!(table.waiters_len(), 0);
    assert!(table.usage().bytes < before.bytes);
}
