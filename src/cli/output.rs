//! Prints write outcomes, query results and rejections, as text or as the API's JSON.

use comfy_table::{Table, presets};
use quorate_api::{
    Action, Code, Condition, DeleteOutcome, Entry, Holder, LeaseInfo, Mode, Outcome, Problem,
    Provenance, Query, QueryResult, Rejection, Reply, lease, write,
};

use super::Exit;

/// The note that accompanies a response from an unsure node.
pub(super) const UNSURE_NOTE: &str = "note: entries may be missing: this server is unsure, which \
    is normal for 10 s after a start, and during and after a network partition";

/// The note that accompanies a free name that `ap` has granted without a reservation.
pub(super) const UNRESERVED_NOTE: &str = "note: the name was granted without a reservation, so \
    another server may have granted it too; that is normal just after a server has come or gone";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Format {
    Text,
    Json,
}

pub(super) fn print_json(json: &[u8]) {
    println!("{}", String::from_utf8_lossy(json));
}

/// Prints the outcome of a command.
pub(super) fn print_outcome(action: &Action, reply: &Reply<Outcome>, format: Format) -> Exit {
    // A takeover never asks for a reservation, so its user needs no note.
    let wants_free_name =
        matches!(action, Action::Register { condition: Condition::Free | Condition::Absent, .. });
    if wants_free_name && reply.provenance.is_reserved == Some(false) {
        eprintln!("{UNRESERVED_NOTE}");
    }

    if format == Format::Json {
        return print_outcome_json(action, &reply.value);
    }
    let exit = print_outcome_text(action, &reply.value, reply.revision.mode());
    if exit == Exit::Yes {
        print_provenance(&reply.provenance);
    }
    exit
}

fn print_outcome_json(action: &Action, outcome: &Outcome) -> Exit {
    match outcome {
        Outcome::Granted { entry, hides } => print_json(&write::entry(entry, hides.as_ref())),
        Outcome::Held { entry } => print_json(&write::entry(entry, None)),
        Outcome::Ended(end) => print_json(&write::ended(*end)),
        Outcome::LeaseCreated { lease, ttl_ms } | Outcome::LeaseHeld { lease, ttl_ms } => {
            print_json(&lease::created(lease, *ttl_ms, *ttl_ms));
        }
        Outcome::Rejected(rejection) => {
            return print_rejection(rejection, subject(action, rejection), Format::Json);
        }
    }
    Exit::Yes
}

pub(super) fn print_outcome_text(action: &Action, outcome: &Outcome, mode: Mode) -> Exit {
    match outcome {
        Outcome::Granted { entry, hides } => {
            println!("{}, fencing token {}", describe(entry), entry.token);
            if let Some(hidden) = hides {
                println!(
                    "{} may still own the name on an unreachable server: if so, one of the two \
                     owners loses it when the partition heals",
                    hidden.owner
                );
            }
        }
        Outcome::Held { entry } => {
            println!("{} already, fencing token {}", describe(entry), entry.token)
        }
        Outcome::LeaseCreated { lease, ttl_ms } => println!("lease {lease}, {ttl_ms} ms"),
        Outcome::LeaseHeld { lease, ttl_ms } => {
            println!("lease {lease} already exists, {ttl_ms} ms")
        }
        Outcome::Ended(DeleteOutcome::Now) => println!("ended"),
        Outcome::Ended(DeleteOutcome::Before) => println!("already ended; nothing was done"),
        Outcome::Rejected(rejection) => {
            let exit =
                print_rejection_in(mode, rejection, subject(action, rejection), Format::Text);
            if let (Rejection::NameTaken { current }, Action::Register { name, owner, .. }) =
                (rejection, action)
                && matches!(&current.holder, Holder::Owner(_, holder) if holder == owner)
            {
                eprintln!("the lease differs: unregister {name} first, or add --takeover");
            }
            return exit;
        }
    }
    Exit::Yes
}

/// Prints the result of a query.
pub(super) fn print_query_result(
    query: &Query,
    reply: &Reply<QueryResult>,
    format: Format,
) -> Exit {
    let mode = reply.revision.mode();
    if reply.provenance.is_sure == Some(false) {
        eprintln!("{UNSURE_NOTE}");
    }
    match (&reply.value, format) {
        (QueryResult::Rejected(rejection), _) => {
            return print_rejection_in(mode, rejection, query_subject(query), format);
        }
        (result, Format::Json) => print_result_json(query, result, reply),
        (result, Format::Text) => {
            match is_empty_list(result) {
                true => println!("none {}", which_registry(mode)),
                false => print_result_text(result),
            }
            print_provenance(&reply.provenance);
        }
    }
    Exit::Yes
}

fn is_empty_list(result: &QueryResult) -> bool {
    match result {
        QueryResult::Entries { entries, next } => entries.is_empty() && next.is_none(),
        QueryResult::Groups { groups, next } => groups.is_empty() && next.is_none(),
        QueryResult::Leases { leases, next } => leases.is_empty() && next.is_none(),
        QueryResult::Entry(_) | QueryResult::Lease(_) | QueryResult::Rejected(_) => false,
    }
}

/// Names the registry in which nothing was found, because the entry may be in the other registry.
fn which_registry(mode: Mode) -> &'static str {
    match mode {
        Mode::Cp => "(in cp; --mode ap asks the other registry)",
        Mode::Ap => "(in ap; --mode cp asks the other registry)",
    }
}

fn print_result_json(query: &Query, result: &QueryResult, reply: &Reply<QueryResult>) {
    let revision = &reply.revision;
    print_json(&match (result, query) {
        (QueryResult::Entry(entry), _) => write::entry(entry, None),
        (QueryResult::Entries { entries, next }, Query::Members { group, .. }) => {
            write::members(group, entries, next.as_deref(), revision)
        }
        (QueryResult::Entries { entries, next }, _) => {
            write::names(entries, next.as_deref(), revision)
        }
        (QueryResult::Groups { groups, next }, _) => {
            write::groups(groups, next.as_deref(), revision)
        }
        (QueryResult::Lease(status), _) => lease::status(status, revision),
        (QueryResult::Leases { leases, next }, _) => lease::list(leases, next.as_deref(), revision),
        (QueryResult::Rejected(_), _) => return,
    });
}

fn print_result_text(result: &QueryResult) {
    match result {
        QueryResult::Entry(entry) => println!("{}", entry_table(&[entry])),
        QueryResult::Entries { entries, next } => {
            let table = || entry_table(&entries.iter().collect::<Vec<_>>());
            println!("{}", if entries.is_empty() { "none".to_owned() } else { table() });
            print_next(next.as_deref());
        }
        QueryResult::Groups { groups, next } => {
            let rows =
                groups.iter().map(|group| vec![group.group.to_string(), group.count.to_string()]);
            print_list(&["group", "members"], rows, next.as_deref());
        }
        QueryResult::Lease(status) => {
            let LeaseInfo { lease, ttl_ms, credential } = &status.info;
            let by = credential.as_ref().map_or(String::new(), |by| format!(", created by {by}"));
            println!("lease {lease}, {ttl_ms} ms, {} ms left{by}", status.expires_in_ms);
            if !status.entries.is_empty() {
                println!("{}", bound_table(&status.entries));
            }
            print_next(status.next.as_deref());
        }
        QueryResult::Leases { leases, next } => {
            let rows = leases.iter().map(|info| {
                let by = info.credential.as_ref().map_or(String::new(), |by| by.to_string());
                vec![info.lease.to_string(), info.ttl_ms.to_string(), by]
            });
            print_list(&["lease", "ttl_ms", "credential"], rows, next.as_deref());
        }
        QueryResult::Rejected(_) => {}
    }
}

/// Prints a page of a list as a table, and how to get the next page.
pub(super) fn print_list(
    head: &[&str],
    rows: impl ExactSizeIterator<Item = Vec<String>>,
    next: Option<&str>,
) {
    println!("{}", if rows.len() == 0 { "none".to_owned() } else { table(head, rows) });
    print_next(next);
}

fn print_next(next: Option<&str>) {
    if let Some(next) = next {
        println!("more with --after {next}");
    }
}

/// Prints a note if the node cannot reach all its peers, or if a write has not reached all nodes
/// yet.
pub(super) fn print_provenance(provenance: &Provenance) {
    if let Some((reached, known)) = provenance.peers.filter(|(reached, known)| reached < known) {
        eprintln!("note: this server reaches {reached} of {known} peers");
    }
    if let Some((have, of)) = provenance.acks.filter(|(have, of)| have < of) {
        eprintln!("note: {have} of {of} servers have it so far");
    }
}

/// Describes an entry in a clause: `billing is owned by worker-1`.
pub(super) fn describe(entry: &Entry) -> String {
    match &entry.holder {
        Holder::Owner(name, owner) => format!("{name} is owned by {owner}"),
        Holder::Member(group, member) => format!("{member} is in {group}"),
    }
}

/// Returns the name, member or lease that a rejection refers to.
fn subject<'a>(action: &'a Action, rejection: &Rejection) -> &'a str {
    if let (
        Rejection::LeaseUnknown | Rejection::LeaseExpired | Rejection::LeaseForeign,
        Some(lease),
    ) = (rejection, action.lease_bound_to())
    {
        return lease.as_str();
    }
    match action {
        Action::Register { name, .. } | Action::Unregister { name, .. } => name.as_str(),
        Action::Join { member, .. } | Action::Leave { member, .. } => member.as_str(),
        Action::CreateLease { lease, .. } => lease.as_ref().map_or("", |lease| lease.as_str()),
        Action::RevokeLease { lease, .. } => lease.as_str(),
    }
}

fn query_subject(query: &Query) -> &str {
    match query {
        Query::Whereis { name, .. } => name.as_str(),
        Query::Membership { member, .. } => member.as_str(),
        Query::Members { group, .. } => group.as_str(),
        Query::Lease { lease, .. } => lease.as_str(),
        Query::Names { .. } | Query::Groups { .. } | Query::Leases { .. } => "",
    }
}

/// Prints a rejection. If an entry or lease was not found, also names the registry.
pub(super) fn print_rejection_in(
    mode: Mode,
    rejection: &Rejection,
    subject: &str,
    format: Format,
) -> Exit {
    match rejection {
        Rejection::NotFound | Rejection::LeaseUnknown => {
            print_rejection(rejection, &format!("{subject} {}", which_registry(mode)), format)
        }
        _ => print_rejection(rejection, subject, format),
    }
}

/// Prints a rejection by the registry.
pub(super) fn print_rejection(rejection: &Rejection, subject: &str, format: Format) -> Exit {
    let problem = Problem::rejected(rejection, None);
    let row = problem.code.row();
    match (format, problem.current) {
        (Format::Json, _) => print_json(&write::problem(&problem)),
        (Format::Text, Some(entry @ Entry { lease: Some(lease), .. }))
            if problem.code == Code::MemberLeased =>
        {
            eprintln!(
                "rejected, {}: {} with the lease {lease}\nlet the process that holds the member \
                 change it, or stop that process; if you renew the lease yourself, add --lease \
                 {lease} or use `quorate leave`",
                row.text,
                describe(entry)
            );
        }
        (Format::Text, Some(entry)) => {
            // The lease matters, because the same owner may hold the name under another lease.
            let lease = entry
                .lease
                .as_ref()
                .map_or("no lease".to_owned(), |lease| format!("lease {lease}"));
            let holder = entry.holder_text();
            let token = entry.token;
            let revision = &entry.revision;
            eprintln!(
                "rejected, {}: {subject} is owned by {holder}, fencing token {token}, revision \
                 {revision}, {lease}",
                row.text
            );
        }
        (Format::Text, None) => eprintln!("{}: {subject}", row.text.replace('_', " ")),
    }
    Exit::No
}

/// Returns a table of the names and memberships of a lease.
fn bound_table(entries: &[Entry]) -> String {
    let rows = entries.iter().map(|entry| {
        let (kind, key, holder) = match &entry.holder {
            Holder::Owner(name, owner) => ("name", name.to_string(), owner.to_string()),
            Holder::Member(group, member) => ("member", group.to_string(), member.to_string()),
        };
        vec![kind.to_owned(), key, holder, entry.token.to_string()]
    });
    table(&["kind", "key", "holder", "token"], rows)
}

fn entry_table(entries: &[&Entry]) -> String {
    let head = match entries.first().map(|entry| &entry.holder) {
        Some(Holder::Member(..)) => ["group", "member", "token", "server", "joined", "meta"],
        _ => ["name", "owner", "token", "server", "registered", "meta"],
    };
    let rows = entries.iter().map(|entry| {
        let (key, holder) = match &entry.holder {
            Holder::Owner(name, owner) => (name.to_string(), owner.to_string()),
            Holder::Member(group, member) => (group.to_string(), member.to_string()),
        };
        let since = write::time(entry.since).to_string();
        let node =
            if entry.hidden { format!("{} (hidden)", entry.node) } else { entry.node.to_string() };
        vec![key, holder, entry.token.to_string(), node, since, entry.meta.as_str().to_owned()]
    });
    table(&head, rows)
}

/// Returns a count with its noun, such as "1 name" or "2 names".
pub(super) fn plural(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

pub(super) fn table(head: &[&str], rows: impl Iterator<Item = Vec<String>>) -> String {
    let mut table = Table::new();
    table.load_preset(presets::NOTHING).set_header(head.iter().map(|word| word.to_uppercase()));
    for row in rows {
        table.add_row(row);
    }
    table.column_iter_mut().for_each(|column| {
        column.set_padding((0, 2));
    });
    table.lines().map(|line| line.trim_end().to_owned()).collect::<Vec<_>>().join("\n")
}
