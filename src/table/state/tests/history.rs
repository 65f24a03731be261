//! The records of who has held a name, and their bounds.

use quorate_api::{
    Action, Change, Condition, EndKind, LeaseEpoch, Meta, PastReason, Token, UnixMillis,
};
use test_kit::text;

use crate::command::{ActionOptions, Author, Command, LogCommand, Write, Yield};
use crate::state::{Events, Table};

/// Returns a write with the credential `by`, and with the epoch of the lease `fenced`.
fn write(action: Action, by: &str, fenced: Option<&str>) -> LogCommand {
    Write {
        commands: vec![Command::new(action, 1, UnixMillis(7))],
        author: Some(Author { credential: Some(text(by)) }),
        epoch: fenced.map(|it| LeaseEpoch { lease: text(it), incarnation: u64::MAX, epoch: 0 }),
        ..Write::default()
    }
    .into()
}

fn apply(table: &mut Table, log_command: LogCommand) -> Events {
    let mut events = Events::default();
    table.apply_log_command(&log_command, &mut events);
    events
}

fn create(lease: &str) -> LogCommand {
    let credential = Some(text("team"));
    write(Action::CreateLease { lease: Some(text(lease)), ttl_ms: 1_000, credential }, "team", None)
}

fn register(name: &str, owner: &str, lease: &str) -> Action {
    Action::register(text(name), text(owner), Meta::empty(), Some(text(lease)))
}

fn revoke() -> Action {
    Action::RevokeLease { lease: text("l"), by: None }
}

fn hold_once(table: &mut Table, name: &str) {
    apply(table, write(register(name, "alice", "l"), "team", None));
    apply(table, write(Action::Unregister { name: text(name), token: None }, "team", None));
}

#[test]
fn c23_the_holder_is_known_by_its_epoch_or_else_by_its_credential() {
    use EndKind::{Expiry, Intervention, Release};
    use PastReason::{LeaseExpired, LeaseRevoked, Replaced, Unregistered};

    let delete = |token| Action::Unregister { name: text("job"), token };
    let own = Some(Token::Cp(3));
    let handover =
        |owner| register("job", owner, "m").with_condition(Condition::Token(Token::Cp(3)));
    let takeover = register("job", "alice", "m").with_condition(Condition::Takeover);
    let expiry = LogCommand::Expire { leases: vec![1], at: Some(UnixMillis(7)) };

    // The columns: whether the holder has sent an epoch, the end, and its record.
    let cases = [
        (true, write(revoke(), "team", Some("l")), Release, LeaseRevoked),
        (true, write(delete(own), "team", Some("l")), Release, Unregistered),
        (true, write(handover("alice"), "team", Some("m")), Release, Replaced),
        (true, write(handover("bob"), "team", Some("m")), Intervention, Replaced),
        (true, write(takeover, "team", Some("m")), Intervention, Replaced),
        (true, write(revoke(), "team", None), Intervention, LeaseRevoked),
        (true, write(delete(own), "team", None), Intervention, Unregistered),
        (false, write(revoke(), "team", None), Release, LeaseRevoked),
        (false, write(delete(own), "team", None), Release, Unregistered),
        (false, write(delete(None), "team", None), Intervention, Unregistered),
        (false, write(revoke(), "admin", None), Intervention, LeaseRevoked),
        (true, expiry, Expiry, LeaseExpired),
    ];
    for (has_epoch, end, kind, reason) in cases {
        let mut table = Table::default();
        apply(&mut table, create("l"));
        apply(&mut table, create("m"));
        apply(&mut table, write(register("job", "alice", "l"), "team", has_epoch.then_some("l")));
        let events = apply(&mut table, end.clone());

        let [past] = &table.history(&text("job")).past[..] else { panic!("{end:?}") };
        assert_eq!((past.cause.kind, past.reason), (kind, reason), "{end:?}");
        assert_eq!((past.owner.as_str(), past.token, past.until.0), ("alice", Token::Cp(3), 7));
        let author = end.writes().first().and_then(|write| write.author.clone());
        assert_eq!(past.cause.credential, author.and_then(|author| author.credential));

        if let Some(Change::Ended { cause, .. }) = events.change_sets[0].changes.last() {
            assert_eq!(cause.as_deref(), Some(&past.cause));
        }
    }
}

fn with(log_command: LogCommand, options: ActionOptions) -> LogCommand {
    let mut write = log_command.writes()[0].clone();
    write.commands[0].options = options;
    write.into()
}

#[test]
fn c23_a_late_cleanup_is_an_expiry_and_a_yield_is_an_intervention_of_its_asker() {
    use EndKind::{Expiry, Intervention};

    let late = ActionOptions { is_late: true, ..ActionOptions::default() };
    let yields = Some(Yield { token: 2, asker: Author { credential: Some(text("asker")) } });
    let ask = with(write(revoke(), "asker", None), ActionOptions { yields, ..Default::default() });
    let release = write(revoke(), "team", Some("l"));
    let delete = Action::Unregister { name: text("job"), token: Some(Token::Cp(2)) };
    let expiry = LogCommand::Expire { leases: vec![1], at: Some(UnixMillis(7)) };

    // The columns: whether the holder was asked to yield, the end, and its record.
    let cases = [
        (false, with(release.clone(), late.clone()), Expiry, None),
        (false, with(write(delete.clone(), "team", Some("l")), late.clone()), Expiry, None),
        (false, with(write(revoke(), "admin", None), late.clone()), Intervention, Some("admin")),
        (true, release.clone(), Intervention, Some("asker")),
        (true, with(release, late), Intervention, Some("asker")),
        (true, write(delete, "team", Some("l")), Intervention, Some("asker")),
        (true, expiry, Intervention, Some("asker")),
        (true, write(revoke(), "admin", None), Intervention, Some("admin")),
    ];
    for (is_asked, end, kind, credential) in cases {
        let mut table = Table::default();
        apply(&mut table, create("l"));
        apply(&mut table, write(register("job", "alice", "l"), "team", Some("l")));
        if is_asked {
            apply(&mut table, ask.clone());
        }
        assert!(table.history(&text("job")).current.is_some());
        apply(&mut table, end.clone());

        let [past] = &table.history(&text("job")).past[..] else { panic!("{end:?}") };
        assert_eq!(
            (past.cause.kind, &past.cause.credential),
            (kind, &credential.map(text)),
            "{end:?}"
        );
    }
}

#[test]
fn c23_a_log_entry_of_version_3_leaves_no_record() {
    let mut table = Table::default();
    let unrecorded = vec![Command::new(revoke(), 1, UnixMillis(7))].into();
    for end in [LogCommand::Expire { leases: vec![1], at: None }, unrecorded] {
        apply(&mut table, create("l"));
        apply(&mut table, write(register("job", "alice", "l"), "team", None));
        apply(&mut table, end);

        let history = table.history(&text("job"));
        assert!(history.past.is_empty() && history.current.is_none());
    }
}

#[test]
fn c23_a_busy_name_displaces_only_its_own_records() {
    let mut table = Table::default();
    apply(&mut table, create("l"));
    hold_once(&mut table, "quiet");

    // Without the bound for each name, these records would exceed the bound for all.
    let busy = "b".repeat(500);
    (0..5_000).for_each(|_| hold_once(&mut table, &busy));

    assert_eq!(table.history(&text("quiet")).past.len(), 1);
    let past = table.history(&text(&busy)).past;
    assert_eq!((past.len(), past[31].token), (32, Token::Cp(table.revision() - 1)));
}

#[test]
fn c23_the_records_that_ended_first_make_room_for_new_ones() {
    let mut table = Table::default();
    apply(&mut table, create("l"));
    apply(&mut table, write(register("long", "alice", "l"), "team", None));

    let name = |number: u32| format!("{number:0500}");
    (0..5_000).for_each(|number| hold_once(&mut table, &name(number)));
    apply(&mut table, write(revoke(), "team", None));
    apply(&mut table, create("l"));
    (5_000..5_100).for_each(|number| hold_once(&mut table, &name(number)));

    let kept = |name: &str| table.history(&text(name)).past.len();
    assert_eq!([kept(&name(0)), kept(&name(4_000)), kept("long")], [0, 1, 1]);
    assert_eq!(table.check(), Ok(()));
    assert_eq!(table.rebuilt(table.revision(), Some), table);
}
