//! The first phase of `quorate lock`: waiting for the name, and showing the user why.
//!
//! A *plain lock* is a registered name, whose waiters the servers queue in `cp`. With
//! `--limit`, the name is a *semaphore*, whose waiters queue in the group `NAME/waiters`. The
//! client library asks for both. This file decides when to give up, and cleans up afterwards.

#![deny(clippy::print_stderr, clippy::print_stdout)]

use std::pin::pin;
use std::time::Duration;

use quorate_api::{Entry, Meta, Mode, Name, Owner, Rejection};
use quorate_client::{Client, Election, Error, Permit, RecipeError, Semaphore, WaitReason};
use quorate_process::STDERR;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use crate::cli::Exit;
use crate::cli::connect::{Failure, explain, explain_wait};
use crate::cli::entries::hold::note_if_unreserved;
use crate::cli::program::{ReceivedSignal, SignalRelay};

/// The time that a waiter which has given up may take to clean up.
const REVOKE_TIMEOUT: Duration = Duration::from_millis(500);
/// The pause between two checks of whether the cleanup has finished.
const REVOKE_POLL_PERIOD: Duration = Duration::from_millis(5);

/// The lock that the user has asked for.
pub(super) struct LockRequest {
    pub name: Name,
    pub owner: Owner,
    pub meta: Meta,
    pub ttl: Duration,
    /// The number of simultaneous holders of a semaphore, or `None` for a plain lock.
    pub limit: Option<usize>,
    pub wait: WaitLimit,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum WaitLimit {
    /// Give up as soon as there is a reason to wait.
    TryOnce,
    Timeout(Duration),
    Forever,
}

/// Waits for the lock, and prints the reasons for waiting. If a fatal signal arrives meanwhile,
/// this process dies of that signal, and the function does not return.
pub(super) async fn acquire(
    request: &LockRequest,
    client: &Client,
    signals: &mut SignalRelay,
) -> Result<Permit, Failure> {
    let LockRequest { name, owner, .. } = request;

    // The client library calls this closure whenever it has to wait.
    let give_up = Notify::new();
    let mut last_reason = None;
    let on_wait = |reason: WaitReason| {
        if request.wait == WaitLimit::TryOnce {
            give_up.notify_one();
        } else if is_news(last_reason.as_ref(), &reason) {
            STDERR.line(&format!("waiting for {name}, {}", describe_wait(request, &reason)));
        }
        last_reason = Some(reason);
    };

    // This future ends the wait early. A signal that has ended it is acted on after the cleanup.
    let mut fatal_signal = None;
    let interrupted = async {
        fatal_signal = wait_for_interruption(signals, &give_up, request.wait).await;
    };

    // The result is `Ok(None)` if the wait was interrupted.
    let result = match request.limit {
        Some(limit) => {
            let semaphore = Semaphore::new(client, name, owner, limit).map_err(explain_recipe)?;
            let semaphore = semaphore.ttl(request.ttl);
            semaphore.acquire_until(interrupted, on_wait).await.map_err(explain_recipe)
        }
        None => tokio::select! {
            biased;
            () = interrupted => Ok(None),
            permit = acquire_plain_lock(request, client, on_wait) => permit.map(Some),
        },
    };

    // Clean up before dying of a signal. Otherwise the other waiters are delayed by one TTL.
    let is_acquired = matches!(result, Ok(Some(_)));
    if !is_acquired {
        finish_revocations().await;
    }
    if let Some(signal) = fatal_signal {
        signal.take_default_action();
    }

    match result? {
        Some(permit) => Ok(permit),
        None => Err(explain_giving_up(request, last_reason)),
    }
}

/// Returns when the wait for the lock has to end: after a fatal signal, which is returned, after
/// `give_up`, or at the timeout. Other signals, such as Ctrl-Z, take their default action.
async fn wait_for_interruption(
    signals: &mut SignalRelay,
    give_up: &Notify,
    wait: WaitLimit,
) -> Option<ReceivedSignal> {
    let timeout = match wait {
        WaitLimit::Timeout(timeout) => Some(timeout),
        WaitLimit::TryOnce | WaitLimit::Forever => None,
    };
    let mut timer = pin!(sleep(timeout.unwrap_or_default()));

    loop {
        tokio::select! {
            biased;
            Some(signal) = signals.next() => {
                if signal.is_fatal() {
                    return Some(signal);
                }
                signal.take_default_action();
            }
            () = give_up.notified() => return None,
            () = &mut timer, if timeout.is_some() => return None,
        }
    }
}

/// Waits briefly for the client's background tasks. They revoke the lease of a cancelled request,
/// which may have been granted, and the exit of this process would cancel them.
async fn finish_revocations() {
    let runtime = tokio::runtime::Handle::current().metrics();
    let deadline = Instant::now() + REVOKE_TIMEOUT;
    while runtime.num_alive_tasks() > 0 && Instant::now() < deadline {
        sleep(REVOKE_POLL_PERIOD).await;
    }
}

async fn acquire_plain_lock(
    request: &LockRequest,
    client: &Client,
    mut on_wait: impl FnMut(WaitReason),
) -> Result<Permit, Failure> {
    let LockRequest { name, owner, .. } = request;

    // Registering the name would stop the holders of a semaphore with that name.
    if let Some(limit) = semaphore_limit(client, name).await
        && limit > 1
    {
        let message =
            format!("{name} is in use as a semaphore; add --limit {limit}, or choose another name");
        return Err(Failure { message, exit: Exit::Usage });
    }

    // The fencing token is in the command's environment, so the grant cannot be replaced later.
    let election = Election::new(client, name, owner).expect("both were parsed");
    let election = election.ttl(request.ttl).meta(request.meta.clone()).single_grant();
    let result = if request.wait == WaitLimit::TryOnce {
        election.try_now().await
    } else {
        election.campaign_reporting(|error| on_wait(WaitReason::Failed(error.clone()))).await
    };

    let held = result.map_err(|error| explain_registration(name, &error))?;
    note_if_unreserved(&held);
    Ok(Permit::from(held))
}

/// Returns the limit of the semaphore with this name, if a server shows that one is in use. Safety
/// does not depend on this check, because holders of permits stop when the name is registered.
async fn semaphore_limit(client: &Client, name: &Name) -> Option<u64> {
    // Semaphores exist only in `cp`.
    if client.mode() == Mode::Ap {
        return None;
    }

    // Each waiter stores its limit in its metadata.
    let waiters = client.without_retries().all_members(format!("{name}/waiters")).await.ok()?;
    let oldest = waiters.items.iter().min_by_key(|waiter| waiter.token)?;
    let meta = oldest.meta.decode::<serde_json::Value>().ok()?;
    meta["limit"].as_u64()
}

/// Returns the name's current entry, if the error means that the name is taken.
fn current_holder(error: &Error) -> Option<&Entry> {
    match error.rejection()? {
        Rejection::NameTaken { current } => Some(current),
        _ => None,
    }
}

/// Returns whether a reason is worth printing. Each holder and each outage is reported only once.
fn is_news(last: Option<&WaitReason>, reason: &WaitReason) -> bool {
    let Some(last) = last else { return true };
    match (last, reason) {
        (WaitReason::Failed(last), WaitReason::Failed(error)) => {
            let last_holder = current_holder(last).map(Entry::holder_text);
            let holder = current_holder(error).map(Entry::holder_text);
            holder != last_holder
        }
        _ => last != reason,
    }
}

/// Returns a phrase that continues "waiting for NAME, ".
fn describe_wait(request: &LockRequest, reason: &WaitReason) -> String {
    match reason {
        WaitReason::Queued { ahead: 0 } => "held by a lock that is not in its queue".to_owned(),
        WaitReason::Queued { ahead } if Some(*ahead) < request.limit => {
            format!("with {ahead} ahead in the queue, one of which has a smaller limit")
        }
        WaitReason::Queued { ahead } => {
            format!("with {ahead} ahead in the queue, including the holders")
        }
        WaitReason::Failed(error) => match current_holder(error) {
            Some(current) => format!("held by {}", current.holder_text()),
            None => format!("which no server can grant now: {}", explain_wait(error)),
        },
        WaitReason::PlaceLost(cause) => format!("again at the back of the queue, because {cause}"),
        _ => "because no server has shown the queue yet; check --endpoints and `quorate cluster`"
            .to_owned(),
    }
}

/// Explains a wait that has ended without the lock. The exit code distinguishes a lock that is
/// taken from a registry that is unavailable.
fn explain_giving_up(request: &LockRequest, last_reason: Option<WaitReason>) -> Failure {
    // Without any reason, no server has responded yet.
    let reason = last_reason.unwrap_or(WaitReason::WatchDelayed);
    let exit = match &reason {
        WaitReason::Queued { .. } => Exit::No,
        WaitReason::Failed(error) if current_holder(error).is_some() => Exit::No,
        _ => Exit::NotDone,
    };
    let reason = describe_wait(request, &reason);
    Failure { message: format!("gave up waiting for {}, {reason}", request.name), exit }
}

fn explain_registration(name: &Name, error: &Error) -> Failure {
    let Some(current) = current_holder(error) else { return explain(error) };
    let message =
        format!("{name} is owned by {}, fencing token {}", current.holder_text(), current.token);
    Failure { message, exit: Exit::No }
}

fn explain_recipe(error: RecipeError) -> Failure {
    match error {
        RecipeError::Client(error) => explain(&error),
        misuse => Failure { message: misuse.to_string(), exit: Exit::Usage },
    }
}
