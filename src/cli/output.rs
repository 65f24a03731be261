//! Prints the responses of a registry: the outcomes of writes, the results of queries, and
//! rejections. With `--json`, a response is printed in the JSON of the HTTP API.
//!
//! Results go to standard output, where scripts read them. Notes go to standard error, and so do
//! rejections, unless they are JSON. Most notes come from a response's *provenance*, in which the
//! server reports how complete its knowledge is, for example how many peers it reaches.
//!
//! A function that prints a whole response returns the command's exit code.

use quorate_api::{
    Action, Code, Condition, DeleteOutcome, Entry, Holder, LeaseInfo, LeaseStatus, Meta, Mode,
    Outcome, Problem, Provenance, Query, QueryResult, Rejection, Reply, Revision, lease, write,
};
use quorate_process::shell_word;
use unicode_width::UnicodeWidthStr;

use super::Exit;

/// The note that accompanies a response from an unsure server, whose lists may be incomplete.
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

/// Prints the outcome of a write, with its notes.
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

/// Prints the outcome of a write as text, without the notes on its provenance.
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
        // The response does not tell whether the metadata has changed, so show what it is now.
        Outcome::Held { entry } => println!(
            "{}, fencing token {}; metadata is {}",
            describe(entry),
            entry.token,
            meta_text(&entry.meta)
        ),
        Outcome::LeaseCreated { lease, ttl_ms } => println!("lease {lease}, {ttl_ms} ms"),
        Outcome::LeaseHeld { lease, ttl_ms } => {
            println!("lease {lease} already exists, {ttl_ms} ms")
        }
        Outcome::Ended(DeleteOutcome::Now) => println!("ended"),
        Outcome::Ended(DeleteOutcome::Before) => println!("already ended; nothing was done"),
        Outcome::Rejected(rejection) => {
            let subject = subject(action, rejection);
            let exit = print_rejection_in(mode, rejection, subject, Format::Text);

            // An owner that is rejected in favour of itself needs an explanation.
            if let Action::Register { name, owner, .. } = action
                && let Rejection::NameTaken { current } = rejection
                && let Holder::Owner(_, current_owner) = &current.holder
                && current_owner == owner
            {
                let name = shell_word(name.as_str());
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

    let result = &reply.value;
    if let QueryResult::Rejected(rejection) = result {
        return print_rejection_in(mode, rejection, query_subject(query), format);
    }
    if format == Format::Json {
        print_result_json(query, result, &reply.revision);
        return Exit::Yes;
    }

    if is_empty_list(result) {
        println!("none {}", which_registry(mode));
    } else {
        print_result_text(result);
    }
    print_provenance(&reply.provenance);
    Exit::Yes
}

/// Returns whether the result is a list without items and without a further page.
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

fn print_result_json(query: &Query, result: &QueryResult, revision: &Revision) {
    let json = match result {
        QueryResult::Entry(entry) => write::entry(entry, None),
        QueryResult::Entries { entries, next } => match query {
            Query::Members { group, .. } => {
                write::members(group, entries, next.as_deref(), revision)
            }
            _ => write::names(entries, next.as_deref(), revision),
        },
        QueryResult::Groups { groups, next } => write::groups(groups, next.as_deref(), revision),
        QueryResult::Lease(status) => lease::status(status, revision),
        QueryResult::Leases { leases, next } => lease::list(leases, next.as_deref(), revision),
        QueryResult::Rejected(_) => return,
    };
    print_json(&json);
}

fn print_result_text(result: &QueryResult) {
    match result {
        QueryResult::Entry(entry) => print_entries(std::slice::from_ref(entry), None),
        QueryResult::Entries { entries, next } => print_entries(entries, next.as_deref()),
        QueryResult::Groups { groups, next } => {
            let rows =
                groups.iter().map(|group| vec![group.group.to_string(), group.count.to_string()]);
            print_list(&["group", "members"], rows, next.as_deref());
        }
        QueryResult::Lease(status) => print_lease(status),
        QueryResult::Leases { leases, next } => {
            let head = ["lease", "ttl_ms", "credential", "state"];
            let has_state = leases.iter().any(|lease| lease_state(lease).is_some());
            let head = if has_state { &head[..] } else { &head[..3] };
            print_list(head, leases.iter().map(lease_row), next.as_deref());
        }
        QueryResult::Rejected(_) => {}
    }
}

/// Prints a page of entries, which are either all names or all members.
fn print_entries(entries: &[Entry], next: Option<&str>) {
    let head = match entries.first().map(|entry| &entry.holder) {
        Some(Holder::Member(..)) => ["group", "member", "token", "server", "joined", "meta"],
        _ => ["name", "owner", "token", "server", "registered", "meta"],
    };
    print_list(&head, entries.iter().map(entry_row), next);
}

fn entry_row(entry: &Entry) -> Vec<String> {
    let server = if entry.lingering {
        format!("{} (lingering)", entry.node)
    } else if entry.hidden {
        format!("{} (hidden)", entry.node)
    } else {
        entry.node.to_string()
    };
    vec![
        key_of(entry).to_owned(),
        entry.holder_text().to_owned(),
        entry.token.to_string(),
        server,
        write::time(entry.since).to_string(),
        meta_text(&entry.meta).to_owned(),
    ]
}

pub(super) fn meta_text(meta: &Meta) -> &str {
    if meta.is_omitted() { "(omitted)" } else { meta.as_str() }
}

/// Prints a lease, and a page of the names and memberships that are bound to it.
fn print_lease(status: &LeaseStatus) {
    let LeaseInfo { lease, ttl_ms, credential, .. } = &status.info;
    let creator = match credential {
        Some(credential) => format!(", created by {credential}"),
        None => String::new(),
    };
    let state = lease_state(&status.info).map(|state| format!("; {state}")).unwrap_or_default();
    println!("lease {lease}, {ttl_ms} ms, {} ms left{creator}{state}", status.expires_in_ms);

    if !status.entries.is_empty() {
        let rows = status.entries.iter().map(bound_entry_row);
        println!("{}", table(&["kind", "key", "holder", "token"], rows));
    }
    print_next(status.next.as_deref());
}

fn bound_entry_row(entry: &Entry) -> Vec<String> {
    let kind = match entry.holder {
        Holder::Owner(..) => "name",
        Holder::Member(..) => "member",
    };
    vec![
        kind.to_owned(),
        key_of(entry).to_owned(),
        entry.holder_text().to_owned(),
        entry.token.to_string(),
    ]
}

fn lease_row(info: &LeaseInfo) -> Vec<String> {
    let credential = info.credential.as_ref().map(ToString::to_string).unwrap_or_default();
    vec![
        info.lease.to_string(),
        info.ttl_ms.to_string(),
        credential,
        lease_state(info).unwrap_or_default(),
    ]
}

/// Describes a lease that can no longer be renewed.
fn lease_state(info: &LeaseInfo) -> Option<String> {
    match info.lingers_ms {
        Some(left) => Some(format!("ended, and lingering for {}", duration(left))),
        None => info.yielded.then(|| "asked to yield".to_owned()),
    }
}

/// Prints a page of a list as a table. `next` is the cursor of the next page, if there is one.
pub(super) fn print_list(
    head: &[&str],
    rows: impl ExactSizeIterator<Item = Vec<String>>,
    next: Option<&str>,
) {
    if rows.len() == 0 {
        println!("none");
    } else {
        println!("{}", table(head, rows));
    }
    print_next(next);
}

fn print_next(next: Option<&str>) {
    if let Some(next) = next {
        println!("more with --after {}", shell_word(next));
    }
}

/// Prints a note if the server cannot reach all its peers.
pub(super) fn print_provenance(provenance: &Provenance) {
    if let Some((reached, known)) = provenance.peers
        && reached < known
    {
        eprintln!("note: this server reaches {reached} of {known} peers");
    }
}

/// Returns the entry's name or group.
pub(super) fn key_of(entry: &Entry) -> &str {
    match &entry.holder {
        Holder::Owner(name, _) => name.as_str(),
        Holder::Member(group, _) => group.as_str(),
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
    let is_about_lease = matches!(
        rejection,
        Rejection::LeaseUnknown
            | Rejection::LeaseExpired
            | Rejection::LeaseYielded
            | Rejection::LeaseForeign
    );
    if is_about_lease && let Some(lease) = action.lease_bound_to() {
        return lease.as_str();
    }

    match action {
        Action::Register { name, .. } | Action::Unregister { name, .. } => name.as_str(),
        Action::Join { member, .. } | Action::Leave { member, .. } => member.as_str(),
        Action::CreateLease { lease, .. } => lease.as_ref().map_or("", |lease| lease.as_str()),
        Action::RevokeLease { lease, .. } => lease.as_str(),
    }
}

/// Returns the name, member, group or lease that a query is about.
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

/// Prints a rejection by the registry. `subject` is the name, member or lease that it refers to.
pub(super) fn print_rejection(rejection: &Rejection, subject: &str, format: Format) -> Exit {
    let problem = Problem::rejected(rejection, None);
    match format {
        Format::Json => print_json(&write::problem(&problem)),
        Format::Text => eprintln!("{}", describe_problem(&problem, subject)),
    }
    Exit::No
}

/// Describes a rejection, including the entry that caused it, if there is one.
fn describe_problem(problem: &Problem, subject: &str) -> String {
    let code = problem.code.row().text;
    let subject = problem.guard.map_or(subject, |name| name.as_str());
    let Some(entry) = problem.current else {
        if problem.guard.is_some() {
            return format!("rejected, {code}: {subject} has no owner");
        }
        if problem.yielded {
            return format!("asked to yield: {subject}; stop its work, and then revoke the lease");
        }
        return format!("{}: {subject}", code.replace('_', " "));
    };

    if problem.code == Code::MemberLeased
        && let Some(lease) = &entry.lease
    {
        return format!(
            "rejected, {code}: {} with the lease {lease}\nlet the process that holds the member \
             change it, or stop that process; if you renew the lease yourself, add --lease \
             {} or use `quorate leave`",
            describe(entry),
            shell_word(lease.as_str())
        );
    }

    // The lease matters, because the same owner may hold the name under another lease.
    let lease = match &entry.lease {
        Some(lease) if entry.lingering => format!("lease {lease}, which has ended and lingers"),
        Some(lease) => format!("lease {lease}"),
        None => "no lease".to_owned(),
    };
    let holder = entry.holder_text();
    let Entry { token, revision, .. } = entry;
    format!(
        "rejected, {code}: {subject} is owned by {holder}, fencing token {token}, revision \
         {revision}, {lease}"
    )
}

/// Returns a count with its noun, such as "1 name" or "2 names".
pub(super) fn plural(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Formats milliseconds in at most two units, such as `0.3s`, `10s` or `2h 5m`.
pub(super) fn duration(ms: u64) -> String {
    let seconds = ms / 1_000;
    let minutes = seconds / 60;
    let hours = minutes / 60;
    match seconds {
        0..10 => format!("{}s", (ms / 100) as f64 / 10.0),
        10..60 => format!("{seconds}s"),
        60..3_600 => format!("{minutes}m {}s", seconds % 60),
        3_600..172_800 => format!("{hours}h {}m", minutes % 60),
        _ => format!("{}d {}h", hours / 24, hours % 24),
    }
}

/// Formats a table without borders, with two spaces between columns and a header in upper case.
pub(super) fn table(head: &[&str], rows: impl Iterator<Item = Vec<String>>) -> String {
    let head = head.iter().map(|word| word.to_uppercase()).collect::<Vec<_>>();
    let last = head.len() - 1;
    let rows = Vec::from_iter([head].into_iter().chain(rows));

    // The last column is neither measured nor padded, because a cell there may have 16 KB.
    let mut widths = vec![0; last];
    for row in &rows {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = cell.width().max(*width);
        }
    }

    let mut text = String::new();
    for row in &rows {
        for (width, cell) in widths.iter().zip(row) {
            text.push_str(cell);
            text.extend(std::iter::repeat_n(' ', width + 2 - cell.width()));
        }
        text.extend(row.get(last).map(String::as_str));
        text.truncate(text.trim_end_matches(' ').len());
        text.push('\n');
    }
    text.pop();
    text
}
