//! `register --ttl`, `join --ttl` and `lease hold`: entries and leases that last until the command
//! ends.
//!
//! Each command acquires its entry or lease, prints it, waits for SIGINT or SIGTERM, and releases
//! it. Meanwhile the client library sends the keep-alives in the background. A slow reader of the
//! output must not stop the keep-alives, so this file prints through the queues [`STDOUT`] and
//! [`STDERR`], which never block.

#![deny(clippy::print_stderr, clippy::print_stdout)]

use std::fmt::Display;
use std::time::Duration;

use jiff::SignedDuration;
use quorate_api::{
    DeleteOutcome, Entry, Group, Holder, Member, Meta, Mode, Name, Owner, TTL_MS_MAX, TTL_MS_MIN,
    lease, write,
};
use quorate_client::{Client, ClientEvent, Election, Error, HeldEntry, LeaseLoss, MoveReason};
use quorate_process::{STDERR, STDOUT};

use crate::cli::Exit;
use crate::cli::connect::{Connect, Failure, UsageError, explain, explain_wait};
use crate::cli::os_signals::stop_signal;
use crate::cli::output::{Format, UNRESERVED_NOTE, describe, print_rejection};

/// Holds a name until SIGINT or SIGTERM. Fails if the name is taken, or is lost later.
pub(crate) async fn hold_name(
    client: &Client,
    name: Name,
    owner: Owner,
    meta: Meta,
    ttl: Duration,
    format: Format,
) -> Exit {
    let election = Election::new(client, name, owner).expect("both were parsed");
    let election = election.ttl(ttl).meta(meta);
    let held = match election.try_now().await {
        Ok(held) => held,
        Err(Error::Rejected(rejection)) => {
            return print_rejection(&rejection, election.name().as_str(), format);
        }
        Err(error) => return report(&error),
    };
    note_if_unreserved(&held);
    print_held(&held.granted().entry, format);

    match wait_for_end(held.lost()).await {
        HoldEnd::Signalled => report_release(held.resign().await),
        HoldEnd::Lost(loss) if loss.is_yield() => let_expire(held),
        HoldEnd::Lost(_) => Exit::No,
    }
}

/// Stays in a group until SIGINT or SIGTERM. If the membership is lost, the client joins again.
pub(crate) async fn hold_membership(
    client: &Client,
    group: Group,
    member: Member,
    meta: Meta,
    ttl: Duration,
    format: Format,
) -> Exit {
    let group = quorate_client::Group::new(client, group).expect("it was parsed");
    let held = match group.try_join(&member, &meta, ttl).await {
        Ok(held) => held,
        Err(error) => return report(&error),
    };
    print_held(held.entry().expect("the member has joined"), format);

    stop_signal().await;
    report_release(held.leave().await)
}

/// Keeps a lease alive until SIGINT or SIGTERM. Fails if the lease is lost.
pub(crate) async fn hold_lease(client: Client, ttl: Duration, format: Format) -> Exit {
    // Other processes bind entries to the printed id, so a replacement lease would be useless.
    let lease = match client.single_lease(ttl).await {
        Ok(lease) => lease,
        Err(error) => return report(&error),
    };

    let id = lease.id();
    let ttl_ms = lease.ttl().as_millis() as u64;
    match format {
        Format::Json => print_json(&lease::created(&id, ttl_ms, ttl_ms)),
        Format::Text => STDOUT.line(&format!("lease {id}, {ttl_ms} ms")),
    }

    match wait_for_end(lease.lost()).await {
        HoldEnd::Signalled => report_release(lease.close().await),
        HoldEnd::Lost(LeaseLoss::Yielded) => let_expire(lease),
        HoldEnd::Lost(_) => {
            // A server may still have the lease, and would show its entries for up to one TTL.
            if client.mode() == Mode::Ap {
                let _ = lease.close().await;
            }
            Exit::No
        }
    }
}

/// Exits without revoking a lease that was asked to yield. This process does not supervise the work
/// under that lease, which may rely on the rest of the TTL.
fn let_expire<T>(holding: T) -> Exit {
    std::mem::forget(holding);
    STDERR.last_line("quorate: the lease expires by itself; revoke it once its work has stopped");
    Exit::No
}

/// The reason why a command stops holding its name or lease.
enum HoldEnd<L> {
    Signalled,
    Lost(L),
}

/// Waits for SIGINT or SIGTERM, or until `lost` completes. Prints the reason for a loss.
async fn wait_for_end<L: Display>(lost: impl Future<Output = L>) -> HoldEnd<L> {
    tokio::select! {
        reason = lost => {
            STDERR.last_line(&format!("quorate: {reason}"));
            HoldEnd::Lost(reason)
        }
        () = stop_signal() => HoldEnd::Signalled,
    }
}

/// Warns the user if another `ap` server may have granted the same name.
pub(crate) fn note_if_unreserved(held: &HeldEntry) {
    if held.granted().provenance.is_reserved == Some(false) {
        STDERR.line(UNRESERVED_NOTE);
    }
}

fn print_held(entry: &Entry, format: Format) {
    match format {
        Format::Json => print_json(&write::entry(entry, None)),
        Format::Text => STDOUT.line(&format!(
            "{}, fencing token {}, until this command ends",
            describe(entry),
            entry.token
        )),
    }
}

fn print_json(json: &[u8]) {
    STDOUT.line(&crate::cli::stdout::escape_controls(String::from_utf8_lossy(json).into()));
}

/// Prints why a request failed, and returns the exit code.
fn report(error: &Error) -> Exit {
    let Failure { message, exit } = explain(error);
    STDERR.last_line(&format!("quorate: {message}"));
    exit
}

fn report_release(result: Result<DeleteOutcome, Error>) -> Exit {
    match result {
        Ok(_) => Exit::Yes,
        Err(error) => report(&error),
    }
}

/// Returns the client for a long-running command. It reports background actions, such as a
/// failover, on standard error.
pub(crate) fn reporting_client(connect: &Connect) -> Result<Client, UsageError> {
    let flags = connect.clone();
    connect.client_with(move |event| {
        // In `cp` all servers give the same responses, so a failover is not worth reporting.
        let is_failover = matches!(event, ClientEvent::Moved { .. });
        if !is_failover || flags.mode() == Mode::Ap {
            STDERR.line(&format!("quorate: {}", describe_event(&event)));
        }
    })
}

fn describe_event(event: &ClientEvent) -> String {
    match event {
        // The client has changed servers, or would like to.
        ClientEvent::Moved { from, to, reason } => {
            let cause = match reason {
                MoveReason::Unsure => {
                    "is or was cut off, or has just started, and the new server reaches a majority"
                }
                MoveReason::LeaseUnknown => "does not know the lease",
                _ => "did not serve a request",
            };
            format!("moved to {to}, because {from} {cause}")
        }
        ClientEvent::NoMajority { server } => format!(
            "warning: {server} cannot reach a majority of the cluster, and there is no server to \
             move to; entries may be missing there and elsewhere; check that --endpoints names all \
             servers"
        ),

        // The client replaces a lost lease.
        ClientEvent::KeepAliveRejected(error) => {
            format!("the lease cannot be kept alive: {}", explain_wait(error))
        }
        ClientEvent::LeaseLost(cause) => format!("{cause}; creating a new lease"),
        ClientEvent::LeaseDelayed(error) => {
            format!("no new lease yet, still trying: {}", explain_wait(error))
        }
        ClientEvent::LeaseReplaced(lease) => format!("the new lease is {lease}"),

        // The client restores an entry that has disappeared. A "twin" is another process that has
        // joined as the same member.
        ClientEvent::Missing(Holder::Owner(name, _)) => {
            format!("the server lacks {name}; registering it again")
        }
        ClientEvent::Missing(Holder::Member(group, member)) => {
            format!("the membership of {member} in {group} was deleted or taken over")
        }
        ClientEvent::Twin(Holder::Owner(..)) => {
            unreachable!("a name that somebody else has is lost")
        }
        ClientEvent::Twin(Holder::Member(group, member)) => {
            format!(
                "another process has joined {group} as {member}; this command rejoins when that \
                 process leaves"
            )
        }
        ClientEvent::Restored(entry) => match &entry.holder {
            Holder::Owner(..) => {
                format!("{} again, fencing token {}", describe(entry), entry.token)
            }
            Holder::Member(group, member) => {
                format!("{member} has joined {group} again, fencing token {}", entry.token)
            }
        },

        other => format!("{other:?}"),
    }
}

/// Parses a lease TTL, such as `10s` or `1m 30s`.
pub(crate) fn parse_ttl(text: &str) -> Result<Duration, String> {
    let Ok(duration) = text.parse::<SignedDuration>() else {
        return Err("expected a time such as 10s, 5m or 1h".to_owned());
    };

    let bounds = Duration::from_millis(TTL_MS_MIN)..=Duration::from_millis(TTL_MS_MAX);
    match Duration::try_from(duration) {
        Ok(ttl) if bounds.contains(&ttl) => Ok(ttl),
        _ => Err("the TTL must be from 1s to 24h".to_owned()),
    }
}
