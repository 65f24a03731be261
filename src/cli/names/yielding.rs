//! `quorate yield`: asks the holder of a name or permit to give it up, and waits until it has.
//!
//! The servers only stop renewing the holder's lease (protocol C26). A grant therefore ends when
//! its holder has stopped and released it, or else when that lease expires.

use std::time::Duration;

use clap::Args;
use quorate_api::{
    Code, DescriptionBody, Entry, Holder, Mode, Name, ParticipantBody, Token, write,
};
use quorate_client::{CallOptions, Cause, Client, Error};
use quorate_process::shell_word;
use tokio::time::{Instant, sleep};

use super::describe::describe_holder;
use crate::cli::Exit;
use crate::cli::connect::{Connect, Intent, UsageError, explain_wait, report};
use crate::cli::groups::run_check::parse_time;
use crate::cli::output::{Format, duration, print_json};

/// The pause between two checks of the holder.
const POLL_PERIOD: Duration = Duration::from_millis(100);
/// The time that is allowed for a change of the leader, in addition to the TTL that it restores.
const FAILOVER_TIME: Duration = Duration::from_secs(5);
/// The TTL that is assumed if the credential may not see the holder's lease.
const UNKNOWN_TTL: Duration = Duration::from_secs(30);
/// The time for which the command waits for a new holder.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Args, Debug)]
#[command(
    after_help = "Exit codes: 0 the grant has ended, 1 there is no holder that can be asked, \
    2 the holder was perhaps asked, or has not released in time, 3 nobody was asked."
)]
pub(crate) struct YieldArgs {
    /// The name of a lock, a semaphore or one shard
    name: Name,
    /// Ask only the holder with this fencing token. A semaphore with several holders needs it
    #[arg(long)]
    token: Option<String>,
    /// Ask even if the holder's lease has other names, which it then gives up too
    #[arg(long)]
    force: bool,
    /// Stop waiting after this time, such as 30s; the holder still has to yield [default: twice its
    /// TTL and 5s]
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    wait_timeout: Option<Duration>,
    #[command(flatten)]
    connect: Connect,
}

pub(crate) fn run(args: YieldArgs) -> anyhow::Result<Exit> {
    if args.connect.mode() == Mode::Ap {
        return Ok(UsageError::from("only a holder in cp can yield: leave out --mode ap").report());
    }

    let parse_token = |_: &Client| {
        Ok(args.token.as_ref().map(|text| Token::parse(Mode::Cp, text)).transpose()?)
    };
    args.connect.with_mode(Mode::Cp).run(Intent::Write, parse_token, async |client, token| {
        let options = CallOptions { large_meta: Some(false), ..client.options().clone() };
        hand_over(&client.with_options(options), &args, token).await
    })
}

async fn hand_over(client: &Client, args: &YieldArgs, token: Option<Token>) -> Exit {
    let name = &args.name;
    let before = match client.describe(name).await {
        Ok(description) => description,
        Err(Error::NoResponse(causes)) => return report(&Error::NotApplied(causes)),
        Err(error) => return report(&error),
    };

    let asked = match client.ask_to_yield(name, token, args.force).await {
        Ok(Some(holder)) => holder,
        Ok(None) => {
            let which = token.map(|token| format!(" with fencing token {token}"));
            eprintln!(
                "quorate: {name} has no holder{}; `quorate describe {}` shows its permits and \
                 shards",
                which.unwrap_or_default(),
                shell_word(name.as_str())
            );
            return Exit::No;
        }
        Err(error) => return report_rejection(&error, args, &before),
    };

    let timeout = args.wait_timeout.unwrap_or_else(|| 2 * ttl_of(&asked, &before) + FAILOVER_TIME);
    let timeout_text = duration(timeout.as_millis() as u64);
    let owner = asked.holder_text();
    eprintln!(
        "asked {owner} to yield, fencing token {}; waiting up to {timeout_text}",
        asked.token
    );

    if let Err(failure) = wait_for_end(client, &asked, timeout).await {
        let state = match failure {
            Some(error) => format!("no server shows whether it has: {}", explain_wait(&error)),
            None => format!("has not yet after {timeout_text}"),
        };
        eprintln!("quorate: {owner} has to yield within its TTL, but {state}");
        return Exit::Unknown;
    }

    match wait_for_successor(client, name, &before).await {
        Ok(after) if args.connect.format() == Format::Json => print_json(&write::bytes(0, &after)),
        Ok(after) => print_successors(owner, &before, &after),
        Err(error) => {
            eprintln!(
                "note: {owner} no longer holds it; the new holder is unknown: {}",
                explain_wait(&error)
            )
        }
    }
    Exit::Yes
}

/// Prints why nobody was asked, and names the flag that would help.
fn report_rejection(error: &Error, args: &YieldArgs, before: &DescriptionBody) -> Exit {
    let Some(Cause::Rejected { code: Code::CannotYield, detail }) = error.cause() else {
        return report(error);
    };
    eprintln!("quorate: {detail}");

    let mut holders = Vec::from_iter(own_holders(before));
    holders.retain(|holder| args.token.is_none() || holder.token == args.token);
    match holders[..] {
        [] => {}
        [only] if only.lease.is_none() || only.lingering => {}
        [_] => eprintln!("to confirm, add --force"),
        _ => {
            for holder in holders {
                let token = holder.token.as_deref().unwrap_or_default();
                eprintln!("  --token {token} asks {}", holder.owner);
            }
        }
    }
    Exit::No
}

/// Returns the holders of the described name and of its permits, without those of its shards.
fn own_holders(description: &DescriptionBody) -> impl Iterator<Item = &ParticipantBody> {
    let holders = description.holders.iter();
    holders.filter(|holder| holder.name.as_ref().is_none_or(|name| *name == description.name))
}

fn ttl_of(entry: &Entry, description: &DescriptionBody) -> Duration {
    let lease = entry.lease.as_ref().map(ToString::to_string);
    let holder = description.holders.iter().find(|holder| holder.lease == lease);
    let details = holder.and_then(|holder| holder.lease_details.as_ref());
    details.map_or(UNKNOWN_TTL, |lease| Duration::from_millis(lease.ttl_ms))
}

/// Waits until the holder's lease no longer has the entry. After the timeout, returns the error of
/// the last check, if that has failed.
async fn wait_for_end(
    client: &Client,
    asked: &Entry,
    timeout: Duration,
) -> Result<(), Option<Error>> {
    let began = Instant::now();
    loop {
        let current = match &asked.holder {
            Holder::Owner(name, _) => client.whereis(name).await,
            Holder::Member(group, member) => client.membership(group, member).await,
        };

        // The lease decides, because each write of a locked Consul key is a new grant.
        let failure = match current {
            Ok(Some(entry)) if entry.lease == asked.lease && !entry.lingering => None,
            Ok(_) => return Ok(()),
            Err(error) => Some(error),
        };
        if began.elapsed() >= timeout {
            return Err(failure);
        }
        sleep(POLL_PERIOD).await;
    }
}

/// Returns the first description that has a new holder, or the last one within the timeout.
async fn wait_for_successor(
    client: &Client,
    name: &Name,
    before: &DescriptionBody,
) -> Result<DescriptionBody, Error> {
    let began = Instant::now();
    loop {
        let after = client.describe(name).await?;
        if !successors(before, &after).is_empty() || began.elapsed() >= SUCCESSOR_TIMEOUT {
            return Ok(after);
        }
        sleep(POLL_PERIOD).await;
    }
}

/// Returns the holders that are new, or that have begun to linger.
fn successors<'a>(
    before: &DescriptionBody,
    after: &'a DescriptionBody,
) -> Vec<&'a ParticipantBody> {
    let is_new = |holder: &&ParticipantBody| {
        holder.lingering || own_holders(before).all(|old| old.lease != holder.lease)
    };
    own_holders(after).filter(is_new).collect()
}

fn print_successors(owner: &str, before: &DescriptionBody, after: &DescriptionBody) {
    // A Consul key that its session has unlocked stays, without a lease.
    let mut successors = successors(before, after);
    successors.retain(|holder| holder.lease.is_some());

    // The holder may also have hung until its lease expired.
    println!("{owner} no longer holds {}", after.name);
    if successors.is_empty() {
        println!("{} has no new holder yet", after.name);
    }
    for holder in successors {
        println!("{}", describe_holder(&after.name, holder));
    }
}
