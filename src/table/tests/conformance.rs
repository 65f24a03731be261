//! After any log, the table has given the model's results, and no command has cost more than the
//! leader has admitted (protocol M2 and M8).

use std::alloc::System;
use std::collections::BTreeSet;
use std::ops::Range;

use quorate_api::memory::{Growth, TableAccount};
use quorate_api::{
    Action, BATCH_LEN_MAX, Change, Condition, Entry, Guard, Holder, LARGE_META_LEN_MAX, LeaseInfo,
    LeaseTerms, META_LEN_MAX, Meta, Page, Query, QueryResult, Revision, Token, UnixMillis, write,
};
use test_kit::allocations::{Recording, freed_by_dropping, largest_allocation};
use test_kit::{text, variants};

use super::inputs::{KEYS, LEASES, meta_of_len, random_log};
use super::model::{Key, Model};
use crate::command::{ActionOptions, Command, Dependence, LogCommand, Write};
use crate::proposal::Proposal;
use crate::state::{
    DescribedParts, Events, GROWTH_FACTOR_MAX, QueryScope, Row, Section, Table, entry_bytes,
};

#[global_allocator]
static ALLOCATOR: Recording<System> = Recording(System);

const LOG_LEN: usize = 100;
/// The most that a result or an entry in a change may take: its strings, and unshared metadata.
const OUTPUT_BYTES_MAX: usize = 3 * 1024;
/// The bytes by which a row can exceed its estimate, because its numbers are unusually long.
const ROW_ERROR_MAX: usize = 24;

/// Returns the seeds to run. `QUORATE_SEEDS` sets their number.
fn seeds() -> Range<u64> {
    0..std::env::var("QUORATE_SEEDS").map_or(100, |count| count.parse().unwrap())
}

/// A table and the model, after the same log.
#[derive(Default)]
struct Pair {
    table: Table,
    model: Model,
}

impl Pair {
    /// Applies a log command to both, and compares all that they return.
    fn apply(&mut self, log_command: &LogCommand) {
        let mut events = Events::default();
        let results = self.table.apply_log_command(log_command, &mut events);
        let expected = self.model.apply(log_command).into_iter().map(|mut it| {
            it.outcome.omit_large_meta();
            (it.outcome, it.revision)
        });
        let results = results.into_iter().map(|it| (it.outcome, it.revision));
        assert_eq!(Vec::from_iter(results), Vec::from_iter(expected));
        assert_eq!(self.table.revision(), self.model.revision());

        let first = self.model.revision() + 1 - events.change_sets.len() as u64;
        for (revision, mut set) in (first..).zip(events.change_sets) {
            let reported = events.transactions.iter().find(|it| it.contains(&revision)).cloned();
            assert_eq!(
                reported.unwrap_or(revision..=revision),
                self.model.transaction_of(revision)
            );

            let mut expected = self.model.changes(revision).to_vec();
            expected.iter_mut().for_each(Change::omit_large_meta);
            // The history has tests of its own.
            for change in &mut set.changes {
                if let Change::Ended { cause, .. } = change {
                    *cause = None;
                }
            }
            assert_eq!((set.revision, set.changes), (Revision::Cp(revision), expected));
        }
    }

    fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.model.entries(Key::Name(String::new()), |_| true, self.model.revision())
    }

    /// Compares everything that a reader or a new leader can see.
    fn compare_state(&self) {
        let Self { table, model } = self;
        let page = Page::default;
        for hidden in [false, true] {
            let scope = QueryScope { hidden, large_meta: Some(true) };
            let members =
                KEYS.map(|it| Query::Members { group: text(it), page: page(), node: None });
            let mut listed = Vec::new();
            for query in [Query::Names { page: page() }].iter().chain(&members) {
                let QueryResult::Entries { entries, .. } = table.query_in(query, scope) else {
                    panic!("{query:?} lists entries")
                };
                listed.extend(entries);
            }
            assert!(listed.iter().eq(self.entries().filter(|it| hidden || !it.hidden)));

            let QueryResult::Groups { groups, .. } =
                table.query_in(&Query::Groups { page: page() }, scope)
            else {
                panic!("groups are listed")
            };
            let members = listed.iter().filter(|it| matches!(it.holder, Holder::Member(..)));
            assert_eq!(groups.iter().map(|it| it.count).sum::<u64>(), members.count() as u64);

            let QueryResult::Leases { leases, .. } =
                table.query_in(&Query::Leases { page: page(), of: None }, scope)
            else {
                panic!("leases are listed")
            };
            let expected = model.leases(hidden, model.revision());
            assert!(leases.iter().map(|it| &it.lease).eq(expected.map(|it| &it.lease)));

            for id in LEASES.map(text) {
                let renewable = model.renewable(&id, None, model.revision());
                assert_eq!(table.renewable(&id, None).err(), renewable.err());

                let revision = model.revision();
                let expected = match model.lingering_lease(&id, revision) {
                    Some(info) if hidden => Ok(info),
                    _ => model.lease(&id, None, revision),
                };
                match table.query_in(&Query::Lease { lease: id.clone(), page: page() }, scope) {
                    QueryResult::Lease(status) => {
                        let lingers = model.lingering_lease(&id, revision).is_some();
                        assert_eq!(status.info.lingers_ms.is_some(), lingers);
                        assert_eq!(Ok(&LeaseInfo { lingers_ms: None, ..status.info }), expected);
                        assert!(status.entries.iter().eq(model.entries_of(&id, revision)));
                    }
                    other => assert_eq!(other, QueryResult::Rejected(expected.unwrap_err())),
                }
            }
        }

        let mut waiters = Vec::from_iter(table.rows(Section::Waiters).map(|row| {
            let Row::Waiter(name, ticket, it) = row else { unreachable!() };
            (ticket, (Holder::Owner(name, it.owner), Some(it.lease), it.meta))
        }));
        waiters.sort_by_key(|(ticket, _)| *ticket);
        let expected =
            model.waiters().iter().map(|it| (it.holder.clone(), it.lease.clone(), it.meta.clone()));
        assert!(waiters.into_iter().map(|(_, waiter)| waiter).eq(expected));

        let timers = Vec::from_iter(table.leases().map(|lease| (lease.number, lease.ttl_ms)));
        assert_eq!(timers, Vec::from_iter(model.timers()));
        let lingering = timers.iter().filter(|(number, _)| crate::is_linger_timer(*number));
        assert_eq!(table.lingering_len(), lingering.count() as u64);
    }

    /// Compares the description of each name with its entry and its queue.
    fn compare_descriptions(&self) {
        let Self { table, model } = self;
        let parts = DescribedParts { queue: None, shards: None, workers: None };
        for name in KEYS {
            let described = table.describe(&text(name), &parts, UnixMillis(0));
            let key = Key::Name(name.to_owned());

            let holder = model.entry(&key, model.revision()).map(|entry| {
                let changed_at = model.changed_at(entry).map(|at| write::time(at).to_string());
                (Some(entry.token.to_string()), changed_at, entry.lingering)
            });
            let holders = described.holders.into_iter();
            let holders = holders.map(|it| (it.token, it.changed_at, it.lingering));
            assert_eq!(Vec::from_iter(holders), Vec::from_iter(holder));

            let waiters = model.waiters().iter().filter(|it| Key::of(&it.holder) == key);
            assert!(
                described.waiters.iter().map(|it| &it.owner).eq(waiters.map(Entry::holder_text))
            );
        }
    }

    /// Returns the bytes that are without a lease, or will be so without any further admission.
    fn unleased_bytes(&self) -> usize {
        let bytes_of = |entry: &Entry| entry_bytes(&entry.holder, entry.meta.size(), None);
        let unleased = |entry: &Entry| {
            let Some(lease) = &entry.lease else { return Some(bytes_of(entry)) };
            let inherited = self.model.inherited(entry)?;
            let (Holder::Owner(_, old), Holder::Owner(_, new)) = (&entry.holder, &inherited.holder)
            else {
                unreachable!("only names are inherited");
            };

            // An owner that becomes too long is cut to the heir, but has been admitted whole.
            let suffix = old.as_str().strip_prefix(lease.as_str()).unwrap_or_default();
            let cut_len = if new.as_str().ends_with(suffix) { 0 } else { suffix.len() };
            Some(bytes_of(&inherited) + cut_len + cut_len / 4)
        };
        self.entries().chain(self.model.waiters()).filter_map(unleased).sum()
    }

    /// Applies a log command, and checks that no account grows by more than the leader foresees.
    fn apply_as_admitted(&mut self, log_command: &LogCommand) {
        let admitted = match log_command.writes() {
            [write] => self.table.growth(write),
            _ => Growth::default(),
        };
        let before = self.table.usage();
        let unleased_before = self.unleased_bytes();
        let rows =
            self.entries().count() + self.model.waiters().len() + log_command.commands().count();
        self.apply(log_command);
        let after = self.table.usage();

        for credential in [None, Some(text("team")), Some(text("other"))] {
            let account = TableAccount::Leases(credential);
            let allowed = before.of(&account) + admitted.bytes_of(&account);
            assert!(after.of(&account) <= allowed, "{account:?} exceeds {admitted:?}");
        }

        let allowed = unleased_before + admitted.bytes_of(&TableAccount::Unleased);
        assert!(
            self.unleased_bytes() <= allowed + rows,
            "the unleased entries exceed {admitted:?}"
        );
        let allowed = before.bytes
            + admitted.total()
            + ROW_ERROR_MAX * log_command.commands().count().max(rows);
        assert!(after.bytes <= allowed, "the table has {} bytes after {admitted:?}", after.bytes);

        // Far from the limit, the leader relies on the length of a write.
        if let Some(proposal) = Proposal::encode(log_command)
            && proposal.dependence() == Dependence::None
        {
            assert!(admitted.total() <= GROWTH_FACTOR_MAX * proposal.bytes().len().max(64));
        }
    }
}

/// Runs a check after each log command of each seed, and names the one at which it fails.
fn for_each_step(mut check: impl FnMut(&mut Pair, &LogCommand)) {
    struct Step<'a>(u64, usize, &'a LogCommand);
    impl Drop for Step<'_> {
        fn drop(&mut self) {
            if std::thread::panicking() {
                let text = format!("{:?}", self.2).replace("xx", "").replace("mm", "");
                println!("at seed {}, index {}: {text}", self.0, self.1);
            }
        }
    }

    for seed in seeds() {
        let mut pair = Pair::default();
        for (index, log_command) in random_log(seed, LOG_LEN).iter().enumerate() {
            let _step = Step(seed, index, log_command);
            check(&mut pair, log_command);
        }
    }
}

#[test]
fn the_table_gives_the_results_events_and_reads_of_the_model() {
    for_each_step(|pair, log_command| {
        pair.apply(log_command);
        pair.compare_state();
        pair.compare_descriptions();
    });
}

#[test]
fn m2_no_account_grows_by_more_than_was_admitted() {
    for_each_step(|pair, log_command| match log_command {
        LogCommand::Writes(writes) => {
            writes.iter().for_each(|write| pair.apply_as_admitted(&write.clone().into()));
        }
        _ => pair.apply_as_admitted(log_command),
    });
}

/// Applies a log command as a server does. Checks that it copies no long metadata, and that its
/// output is bounded by the number of its commands and changes.
fn apply_within_memory(table: &mut Table, log_command: &LogCommand) {
    let _published = table.clone();
    let mut events = Events::default();
    let (results, largest) =
        largest_allocation(|| table.apply_log_command(log_command, &mut events));

    let changes = events.change_sets.iter().map(|set| set.changes.len().max(1)).sum::<usize>();
    let outputs = results.len() + 2 * changes;
    assert!(largest < META_LEN_MAX.max(outputs * 256), "{largest} bytes were allocated together");

    // Metadata that the table has dropped is still alive in the published clone.
    let held = freed_by_dropping((results, events));
    assert!(held <= (1 + outputs) * OUTPUT_BYTES_MAX, "{outputs} outputs hold {held} bytes");
}

#[test]
fn m8_no_command_copies_the_metadata_that_it_touches() {
    for_each_step(|pair, log_command| apply_within_memory(&mut pair.table, log_command));
}

#[test]
fn m2_the_bytes_of_a_write_show_how_its_growth_depends_on_the_table() {
    for_each_step(|_, log_command| {
        let ([write], Some(proposal)) = (log_command.writes(), Proposal::encode(log_command))
        else {
            return;
        };
        let expected = match &write.commands[0].options {
            ActionOptions { keeps_metadata: true, waits: true, .. } => Dependence::Copies,
            ActionOptions { keeps_metadata: false, terms: None, .. } => Dependence::None,
            _ => Dependence::Moves,
        };
        assert_eq!(proposal.dependence(), expected);
    });
}

fn command(action: Action, options: ActionOptions) -> Command {
    Command { action, options, node: 1, at: UnixMillis(0) }
}

fn create_lease(id: &str, terms: Option<LeaseTerms>) -> Command {
    let action = Action::CreateLease { lease: Some(text(id)), ttl_ms: 1_000, credential: None };
    command(action, ActionOptions { terms, ..ActionOptions::default() })
}

fn register(name: &str, owner: &str, meta: Meta, lease: Option<&str>) -> Command {
    command(
        Action::register(text(name), text(owner), meta, lease.map(text)),
        ActionOptions::default(),
    )
}

fn table_after(commands: impl IntoIterator<Item = Command>) -> Table {
    let mut table = Table::default();
    for command in commands {
        table.apply_log_command(&vec![command].into(), &mut Events::default());
    }
    table
}

#[test]
fn m8_a_full_batch_shares_the_largest_value_and_is_charged_for_it_once() {
    let mut table = table_after([register("big", "a", meta_of_len(LARGE_META_LEN_MAX), None)]);
    let rejected = register("big", "b", Meta::empty(), None);
    apply_within_memory(&mut table, &vec![rejected; BATCH_LEN_MAX].into());

    let takeover =
        register("big", "a", Meta::empty(), None).action.with_condition(Condition::Takeover);
    let keeping =
        command(takeover, ActionOptions { keeps_metadata: true, ..ActionOptions::default() });
    let write = Write::new(vec![keeping; BATCH_LEN_MAX], None, None);
    assert_eq!(table.growth(&write), Growth::default());
    apply_within_memory(&mut table, &write.into());
}

#[test]
fn m8_the_events_of_merged_revocations_can_be_taken_one_write_at_a_time() {
    let leases = Vec::from_iter((0..20).map(|at| at.to_string()));
    let mut table = table_after(leases.iter().flat_map(|id| {
        [create_lease(id, None), register(id, "a", meta_of_len(2 * META_LEN_MAX), Some(id))]
    }));
    let revoke = |id: &String| {
        let action = Action::RevokeLease { lease: text(id), by: None };
        Write::new(vec![command(action, ActionOptions::default())], None, None)
    };

    let mut steps = Vec::new();
    let merged = LogCommand::Writes(leases.iter().map(revoke).collect());
    table.apply_in_steps(&merged, &mut Events::default(), |events| {
        let Events { change_sets, replaced_large_bytes, .. } = std::mem::take(events);
        steps.push((change_sets.len(), replaced_large_bytes));
    });
    assert_eq!(steps, [(1, 2 * META_LEN_MAX); 20]);
}

#[test]
fn m2_locking_and_unlocking_an_existing_key_needs_no_room_without_a_lease() {
    for len in 20..28 {
        let meta = meta_of_len(len);
        let terms = LeaseTerms { linger_ms: 0, heir: Some(text("consul")) };
        let mut table = table_after([
            create_lease("session", Some(terms)),
            register("key", "consul:7", meta.clone(), None),
        ]);
        let mut unleased_growth = |name, owner, lease| {
            let mut command = register(name, owner, meta.clone(), lease);
            command.action = command.action.with_condition(Condition::Takeover);
            let write = Write::new(vec![command], None, None);
            let growth = table.growth(&write);
            table.apply_log_command(&write.into(), &mut Events::default());
            growth.bytes_of(&TableAccount::Unleased)
        };
        assert_eq!(unleased_growth("key", "session:7", Some("session")), 0);
        assert_eq!(unleased_growth("key", "consul:7", None), 0);
        assert!(unleased_growth("new", "session:7", Some("session")) > len);
    }
}

/// Returns the fields that are `false` or `None` in a value's debug text.
fn unset_fields(value: &dyn std::fmt::Debug) -> BTreeSet<String> {
    let text = format!("{value:?}");
    let fields = text.split([',', '{', '}']).filter_map(|field| field.trim().split_once(": "));
    fields
        .filter(|(_, value)| ["false", "None"].contains(value))
        .map(|(name, _)| name.to_owned())
        .collect()
}

#[test]
fn every_input_is_drawn_and_every_rejection_is_reached() {
    let mut drawn = BTreeSet::new();
    for seed in 0..20 {
        let mut model = Model::default();
        for log_command in random_log(seed, LOG_LEN) {
            let outcomes =
                Vec::from_iter(model.apply(&log_command).into_iter().map(|it| it.outcome));
            let text = format!("{log_command:?} {outcomes:?}");
            let words = Vec::from_iter(
                text.split([' ', ',', '(', ')', '[', ']']).filter(|it| (1..30).contains(&it.len())),
            );
            drawn.extend(words.iter().map(|word| word.to_string()));
            drawn.extend(words.windows(2).map(|pair| pair.concat()));
        }
    }

    let defaults: [&dyn std::fmt::Debug; 3] =
        [&Write::default(), &ActionOptions::default(), &LeaseTerms::default()];
    for field in defaults
        .into_iter()
        .flat_map(unset_fields)
        .chain(["hidden", "lingering", "counters"].map(String::from))
    {
        let is_set =
            drawn.contains(&format!("{field}:true")) || drawn.contains(&format!("{field}:Some"));
        assert!(is_set, "{field} is never set: draw it in inputs.rs, and add it to the model");
    }

    // Each of these lists must have all variants to compile.
    let name = || text("a");
    let labels = [
        labels_of(variants!(LogCommand {
            Writes => LogCommand::Writes(Vec::new()),
            Expire => LogCommand::Expire { leases: Vec::new(), at: None },
            Release => LogCommand::Release { lease: 0, entries_max: 0, at: None },
            Credentials => LogCommand::Credentials(Vec::new()),
            Tick => LogCommand::Tick,
        })),
        labels_of(crate::formats::tests::actions()),
        labels_of(crate::formats::tests::conditions()),
        labels_of(variants!(Guard {
            Token => Guard::Token(name(), Token::Cp(1)),
            Revision => Guard::Revision(name(), Revision::Cp(1)),
            Absent => Guard::Absent(name()),
            Prefix => Guard::Prefix { prefix: String::new(), count: 0, revision: Revision::Cp(1) },
        })),
        crate::formats::v4::tests::outcome_labels(),
    ];
    for label in labels.concat() {
        // A lease is full at 10,000 entries, and has a test of its own.
        let variant = label.rsplit("::").next().unwrap().trim_start_matches("Ended");
        assert!(drawn.contains(variant) || variant == "LeaseFull", "{label} never occurs");
    }
}

fn labels_of<T>(cases: Vec<(&'static str, T)>) -> Vec<&'static str> {
    cases.into_iter().map(|(label, _)| label).collect()
}
