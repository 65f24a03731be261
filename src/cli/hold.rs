//! `register --ttl`, `join --ttl` and `lease hold`: entries and leases that last until the command
//! ends.
//!
//! Nothing here waits for the reader of the output: that would stop the keep-alives.

#![deny(clippy::print_stderr, clippy::print_stdout)]

use std::fmt::Display;
use std::pin::pin;
use std::time::Duration;

use jiff::SignedDuration;
use quorate_api::{EndTime, Entry, Holder, Member, Meta, TTL_MS_MAX, TTL_MS_MIN, lease, write};
use quorate_client::{Client, Election, Error, Group, HeldMembership, LeaseLoss, MembershipStatus};
use quorate_server::{STDERR, STDOUT};
use tokio::time::sleep;

use super::Exit;
use super::connect::{explain, explain_wait};
use super::output::{Format, describe, print_refusal};
use super::serve::stop_signal;

/// The mean pause before another attempt to join.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Parses a time that a lease can last, such as `10s` or `1m 30s`.
pub(super) fn parse_ttl(text: &str) -> Result<Duration, String> {
    let duration = text.parse::<SignedDuration>().map_err(|_| "expected a time such as 10s, 5m or 1h".to_owned())?;
    let bounds = Duration::from_millis(TTL_MS_MIN)..=Duration::from_millis(TTL_MS_MAX);
    Duration::try_from(duration)
        .ok()
        .filter(|ttl| bounds.contains(ttl))
        .ok_or_else(|| "a lease lasts from 1s to 24h".to_owned())
}

/// Holds a name until a signal comes.
pub(super) async fn hold_name(election: Election, format: Format) -> Exit {
    let held = match election.try_now().await {
        Ok(held) => held,
        Err(Error::Refused(refusal)) => return print_refusal(&refusal, election.name().as_str(), format),
        Err(error) => return report(&error),
    };
    print_held(&held.granted().entry, format);
    match until_stopped(held.lost()).await {
        Ok(()) => exit(held.resign().await),
        Err(exit) => exit,
    }
}

/// Stays in a group until a signal comes.
pub(super) async fn hold_membership(group: Group, member: Member, meta: Meta, ttl: Duration, format: Format) -> Exit {
    let mut held = match group.join(&member, &meta, ttl).await {
        Ok(held) => held,
        Err(error) => return report(&error),
    };
    print_held(held.entry(), format);
    let mut stop = pin!(stop_signal());
    loop {
        tokio::select! {
            why = follow_membership(&held) => STDERR.line(&format!("quorate: {why}; {member} joins again")),
            () = &mut stop => return exit(held.leave().await),
        }
        let mut is_reported = false;
        held = loop {
            // A stop does not cancel this call: the member may have joined, and then has to leave.
            match group.join(&member, &meta, ttl).await {
                Ok(held) => break held,
                Err(error) if !is_reported => {
                    STDERR.line(&format!("quorate: {member} joins as soon as it can: {}", explain_wait(&error)));
                    is_reported = true;
                }
                Err(_) => {}
            }
            tokio::select! {
                () = pause_before_joining() => {}
                () = &mut stop => return Exit::Yes,
            }
        };
        print_held(held.entry(), format);
    }
}

/// Waits after a failed attempt to join. The members of a whole fleet must not try in step.
pub(super) async fn pause_before_joining() {
    sleep(RETRY_PAUSE.mul_f64(rand::random_range(0.5..1.5))).await;
}

/// Says what becomes of a membership, until its lease is lost.
pub(super) async fn follow_membership(held: &HeldMembership) -> LeaseLoss {
    let Holder::Member(group, member) = &held.entry().holder else { unreachable!("it has joined a group") };
    let mut status = MembershipStatus::Joined;
    loop {
        status = tokio::select! {
            loss = held.lost() => return loss,
            status = held.status_after(status) => status,
        };
        match status {
            MembershipStatus::Joined => STDERR.line(&format!("quorate: {member} has joined {group} again")),
            MembershipStatus::Missing => {
                STDERR.line(&format!("quorate: the membership of {member} in {group} was ended or taken"))
            }
            MembershipStatus::Twin => STDERR.line(&format!(
                "quorate: another process has joined {group} as {member}; this one joins again when that one leaves"
            )),
        }
    }
}

/// Keeps a lease alive until a signal comes.
pub(super) async fn hold_lease(client: Client, ttl: Duration, format: Format) -> Exit {
    let lease = match client.lease(ttl).await {
        Ok(lease) => lease,
        Err(error) => return report(&error),
    };
    let (id, ttl_ms) = (lease.id(), lease.ttl().as_millis() as u64);
    match format {
        Format::Json => print_json(&lease::created(id, ttl_ms, ttl_ms)),
        Format::Text => STDOUT.line(&format!("lease {id}, {ttl_ms} ms")),
    }
    match until_stopped(lease.lost()).await {
        Ok(()) => exit(lease.close().await),
        Err(exit) => exit,
    }
}

fn print_held(entry: &Entry, format: Format) {
    match format {
        Format::Json => print_json(&write::entry(entry, None)),
        Format::Text => STDOUT.line(&format!("{}, token {}, until this command ends", describe(entry), entry.token)),
    }
}

/// Waits for a signal. Fails if the entry or lease is lost before.
async fn until_stopped(lost: impl Future<Output: Display>) -> Result<(), Exit> {
    tokio::select! {
        why = lost => {
            STDERR.last_line(&format!("quorate: {why}"));
            Err(Exit::No)
        }
        () = stop_signal() => Ok(()),
    }
}

fn print_json(json: &[u8]) {
    STDOUT.line(&String::from_utf8_lossy(json));
}

fn report(error: &Error) -> Exit {
    let (why, exit) = explain(error, "");
    STDERR.last_line(&format!("quorate: {why}"));
    exit
}

fn exit(ended: Result<EndTime, Error>) -> Exit {
    match ended {
        Ok(_) => Exit::Yes,
        Err(error) => report(&error),
    }
}
