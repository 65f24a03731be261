//! The replicated table: golden scripts ([`script`]), and properties after any log commands
//! ([`laws`]).

mod history;
mod laws;
mod script;
mod semaphores;

use quorate_api::{Action, Group, LeaseId, Meta, Page, Query, QueryResult, UnixMillis};
use script::Script;
use test_kit::root;

use crate::command::Command;
use crate::state::{Events, Table};

/// Runs a golden script on an empty table.
fn run(script: &str) {
    let path = root().join("tests/data/scripts/table").join(script);
    goldenscript::run(&mut Script::default(), path).unwrap();
}

#[test]
fn a_name_has_one_owner() {
    run("register.txt");
}

#[test]
fn a_fencing_token_releases_only_its_own_grant() {
    run("unregister.txt");
}

#[test]
fn a_takeover_is_not_a_handover() {
    run("takeover.txt");
}

#[test]
fn conditions_are_checked_against_the_current_entry() {
    run("conditions.txt");
}

#[test]
fn c21_waiters_get_a_name_in_the_order_of_their_arrival() {
    run("queues.txt");
}

#[test]
fn a_group_has_any_number_of_members() {
    run("groups.txt");
}

#[test]
fn a_list_comes_in_pages_in_byte_order() {
    run("pages.txt");
}

#[test]
fn one_page_reads_only_a_part_of_a_large_group() {
    // Of 25,000 members, only one in 10,000 has joined through node 2.
    let mut table = Table::default();
    let group = "g".parse::<Group>().unwrap();
    for at in 0..25_000_u64 {
        let group = group.clone();
        let member = format!("m{at:05}").parse().unwrap();
        let action = Action::Join { group, member, meta: Meta::empty(), lease: None };
        let node = if at % 10_000 == 1 { 2 } else { 1 };
        table.apply(&Command::new(action, node, UnixMillis(0)), &mut Events::default());
    }

    let mut pages = Vec::new();
    let mut page = Page::default();
    loop {
        let query = Query::Members { group: group.clone(), page: page.clone(), node: Some(2) };
        let QueryResult::Entries { entries, next } = table.query(&query) else {
            panic!("members are entries")
        };
        pages.push(entries.len());
        match next {
            Some(_) => page.after = next,
            None => break,
        }
    }

    // All three matches would fit on one page, but a page ends after it has examined a limited
    // number of members.
    assert_eq!(pages, [1, 1, 1]);
}

#[test]
fn a_lease_is_created_once_and_ends_once() {
    run("leases.txt");
}

#[test]
fn all_entries_of_a_lease_are_deleted_in_one_revision() {
    run("lease_ends.txt");
}

#[test]
fn a_lease_holds_the_tokens_of_its_entries_and_no_others() {
    run("tokens.txt");
}

#[test]
fn t2_a_table_is_rejected_if_an_entry_without_a_lease_repeats_a_fencing_token() {
    let lease = "l".parse::<LeaseId>().unwrap();
    let join = |member: &str, lease| Action::Join {
        group: "g".parse().unwrap(),
        member: member.parse().unwrap(),
        meta: Meta::empty(),
        lease,
    };
    let apply = |table: &mut Table, action| {
        table.apply(&Command::new(action, 1, UnixMillis(0)), &mut Events::default());
    };

    for first_lease in [Some(lease.clone()), None] {
        let mut table = Table::default();
        let create =
            Action::CreateLease { lease: Some(lease.clone()), ttl_ms: 1_000, credential: None };
        apply(&mut table, create);
        apply(&mut table, join("first", first_lease.clone()));
        assert_eq!(table.check(), Ok(()));

        // The second member gets the fencing token of the first.
        table.revision -= 1;
        apply(&mut table, join("second", None));
        assert!(table.check().is_err(), "the first member has the lease {first_lease:?}");
    }
}

#[test]
fn each_revision_is_one_change_set() {
    run("events.txt");
}
