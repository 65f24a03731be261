//! `quorate describe`: tells who holds a lock, a semaphore or the shards of a pool, who waits, and
//! who has held them.

use clap::Args;
use jiff::Timestamp;
use quorate_api::{
    DescribedLeaseBody, DescriptionBody, EndCause, Mode, Name, ParticipantBody, PastGrantBody,
    write,
};

use super::history::describe_cause;
use crate::cli::Exit;
use crate::cli::connect::{Connect, Intent, UsageError};
use crate::cli::output::{Format, duration, plural, print_json, table};

#[derive(Args, Debug)]
pub(crate) struct DescribeArgs {
    /// The name of a lock, a semaphore, a pool of shards or one shard
    name: Name,
    #[command(flatten)]
    connect: Connect,
}

pub(crate) fn run(DescribeArgs { name, connect }: DescribeArgs) -> anyhow::Result<Exit> {
    if connect.mode() == Mode::Ap {
        return Ok(UsageError::from("only cp has queues to describe: leave out --mode ap").report());
    }
    connect.with_mode(Mode::Cp).call(Intent::Read, async |it| it.describe(&name).await, print)
}

fn print(description: &DescriptionBody, format: Format) -> Exit {
    if format == Format::Json {
        print_json(&write::bytes(0, description));
        return Exit::Yes;
    }

    let DescriptionBody { name, holders, waiters, workers, history, .. } = description;
    let mut sections = vec![summarise(description)];
    sections.extend(holders.iter().map(|holder| tell_holder(name, holder)));

    if !waiters.is_empty() {
        let rows = waiters.iter().map(|waiter| {
            let wanted = waiter.name.as_ref().unwrap_or(name).clone();
            let lease = waiter.lease.clone().unwrap_or_default();
            vec![waiter.owner.clone(), wanted, duration(waiter.elapsed_ms), lease, meta(waiter)]
        });
        sections.push(table(&["waiter", "wants", "waiting", "lease", "meta"], rows));
    }
    if !workers.is_empty() {
        let rows = workers.iter().map(|worker| {
            let shards = holders.iter().filter(|holder| holder.owner == worker.owner).count();
            vec![
                worker.owner.clone(),
                shards.to_string(),
                duration(worker.elapsed_ms),
                meta(worker),
            ]
        });
        sections.push(table(&["worker", "shards", "running", "meta"], rows));
    }
    if !history.is_empty() {
        let rows = history.iter().map(|grant| past_row(name, grant));
        sections.push(table(&["past holder", "name", "token", "from", "to", "end"], rows));
    }
    println!("{}", sections.join("\n\n"));

    if description.truncated {
        eprintln!("note: each list ends after 1,000 items");
    }
    if !description.unreadable.is_empty() {
        let unreadable = description.unreadable.join(", ");
        eprintln!("note: this leaves out {unreadable}, which the credential may not read");
    }
    Exit::Yes
}

/// Returns the first line, such as `imports has 2 holders and 1 waiter`.
fn summarise(description: &DescriptionBody) -> String {
    let DescriptionBody { name, holders, waiter_count, workers, .. } = description;
    let count = |list: &[ParticipantBody], noun| plural(list.len() as u64, noun);
    let waiters = plural(*waiter_count, "waiter");
    if workers.is_empty() {
        return format!("{name} has {} and {waiters}", count(holders, "holder"));
    }
    let shards = count(holders, "held shard");
    format!("{name} has {shards}, {} and {waiters}", count(workers, "worker"))
}

/// Names a holder and its grant in a clause: `scheduler is held by worker-1, fencing token 7`.
pub(super) fn describe_holder(name: &str, holder: &ParticipantBody) -> String {
    let held = holder.name.clone().unwrap_or_else(|| format!("a permit of {name}"));
    let verb = if holder.lingering { "lingers for" } else { "is held by" };
    let token = holder.token.as_deref().unwrap_or_default();
    format!("{held} {verb} {}, fencing token {token}", holder.owner)
}

/// Returns the paragraph about one holder.
fn tell_holder(name: &str, holder: &ParticipantBody) -> String {
    let ParticipantBody { since, elapsed_ms, changed_at, lease, lease_details, .. } = holder;
    let mut lines = vec![
        describe_holder(name, holder),
        format!("  since     {since}, {} ago", duration(*elapsed_ms)),
    ];

    // The age comes from the server's clock, like the two times.
    let to_ms = |time: &str| Some(time.parse::<Timestamp>().ok()?.as_millisecond());
    if let Some(changed_at) = changed_at
        && let Some((changed_ms, since_ms)) = to_ms(changed_at).zip(to_ms(since))
    {
        let age = duration(elapsed_ms.saturating_add_signed(since_ms - changed_ms));
        lines.push(format!("  changed   {changed_at}, {age} ago"));
    }

    let details = lease_details.as_ref().map(tell_lease).unwrap_or_default();
    lines.push(format!("  lease     {}{details}", lease.as_deref().unwrap_or("none")));
    lines.push(format!("  metadata  {}", meta(holder)));
    lines.join("\n")
}

/// Returns the details of a lease, each after a comma.
fn tell_lease(lease: &DescribedLeaseBody) -> String {
    let mut text = format!(", TTL {}", duration(lease.ttl_ms));
    match (lease.lingers_ms, lease.expires_in_ms) {
        (Some(left), _) => text += &format!(", has ended, and lingers for {}", duration(left)),
        (None, Some(left)) => text += &format!(", {} left", duration(left)),
        (None, None) => {}
    }
    if let Some(credential) = &lease.credential {
        text += &format!(", created by {credential}");
    }
    if lease.yielded {
        text += ", asked to yield";
    }
    text
}

fn meta(participant: &ParticipantBody) -> String {
    if participant.meta_omitted { "(omitted)" } else { participant.meta.get() }.to_owned()
}

fn past_row(name: &str, grant: &PastGrantBody) -> Vec<String> {
    let credential = grant.credential.as_ref().and_then(|name| name.parse().ok());
    vec![
        grant.owner.clone(),
        grant.name.as_deref().unwrap_or(name).to_owned(),
        grant.token.clone(),
        grant.registered_at.clone(),
        grant.ended_at.clone(),
        describe_cause(grant.reason, &EndCause { kind: grant.cause, credential }),
    ]
}
