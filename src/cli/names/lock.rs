//! `quorate lock`: runs a command only while holding a name or a permit.
//!
//! If keep-alives fail, the command and its descendants get SIGTERM when a fifth of the TTL is
//! left. They get SIGKILL when the lease can no longer be relied on, before the registry grants the
//! name to another owner. The guard in [`program`] sends both signals. This file only extends the
//! guard's deadline.

#![deny(clippy::print_stderr, clippy::print_stdout)]

use std::pin::pin;
use std::process::{ExitCode, ExitStatus};
use std::time::Duration;

use clap::Args;
use futures_util::FutureExt;
use quorate_api::{Entry, Meta, Mode, Name, Owner, Rejection};
use quorate_client::{
    BootInstant, Client, Election, Error, HeldEntryLoss, LeaseLoss, Permit, PermitLoss,
    RecipeError, Semaphore, WaitReason,
};
use quorate_server::STDERR;
use tokio::sync::Notify;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

use crate::cli::Exit;
use crate::cli::connect::{Connect, EndpointOrder, UsageError, explain, explain_wait};
use crate::cli::entries::hold::{note_if_unreserved, parse_ttl, reporting_client};
use crate::cli::groups::run_check::parse_time;
use crate::cli::program::{self, ChildProgram, Deadline, ProgramEnd, SignalRelay};

/// After SIGTERM, the command has the TTL divided by this number to exit.
const STOP_SHARE: u32 = 5;
/// How many times per TTL the deadline is sent to the guard.
const EXTENSIONS: u32 = 50;
/// How long a waiter that has given up may take to clean up.
const REVOKE_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Args, Debug)]
#[command(
    after_help = "Exit codes: those of the command (128 + N if signal N killed it). If quorate \
        itself fails, standard error has a line that begins with \"quorate: \": 1 the name is \
        taken (with --no-wait or --wait-timeout), 2 the name was lost and the command stopped, 3 \
        the name could not be registered or the guard process failed, 64 usage, or the name is \
        used both with and without --limit, 126 the command cannot be run, 127 there is no such \
        command."
)]
pub(crate) struct LockArgs {
    /// The name of the lock
    name: Name,
    /// The owner to register [default: this host and process]
    #[arg(long)]
    owner: Option<Owner>,
    /// How long the name stays taken if this program is killed or cut off
    #[arg(long, value_parser = parse_ttl, default_value = "10s")]
    ttl: Duration,
    /// Run up to N commands at a time, and serve waiters in order (a semaphore; needs cp)
    #[arg(long, short = 'n', value_name = "N", conflicts_with = "meta")]
    limit: Option<usize>,
    /// Give up after waiting this long, such as 30s [default: wait forever]
    #[arg(long, value_name = "TIME", value_parser = parse_time, conflicts_with = "no_wait")]
    wait_timeout: Option<Duration>,
    /// How long the command may take to exit after this program has got SIGTERM. It is then killed
    #[arg(long, value_name = "TIME", value_parser = parse_time, default_value = "30s")]
    grace: Duration,
    /// Do not wait if the name is taken
    #[arg(long)]
    no_wait: bool,
    /// A JSON object to store with the name
    #[arg(long, value_name = "JSON", default_value = "{}")]
    meta: Meta,
    #[command(flatten)]
    connect: Connect,
    #[command(flatten)]
    order: EndpointOrder,
    /// The command to run; QUORATE_FENCING_TOKEN is set in its environment
    #[arg(last = true, required = true)]
    command: Vec<std::ffi::OsString>,
}

pub(crate) fn run(mut args: LockArgs) -> anyhow::Result<ExitCode> {
    args.connect.servers.set_order(args.order);
    let client = match reporting_client(&args.connect) {
        Ok(client) => client,
        Err(UsageError(reason)) => return Ok(crate::cli::usage(&reason).into()),
    };
    let mut signals = SignalRelay::start()?;
    if client.mode() == Mode::Ap && args.limit.is_none() {
        STDERR.line(
            "warning: in ap two commands can hold a name at the same time, for example in a \
             partition; use --mode cp",
        );
    }
    let runtime = crate::cli::runtime()?;
    let ended = runtime.block_on(hold_and_run(&args, &client, &mut signals));
    // Otherwise the runtime would wait for a DNS lookup that hangs.
    runtime.shutdown_background();
    Ok(ended?.map_or_else(ExitCode::from, program::exit_as))
}

/// Returns the command's exit status. If `lock` itself fails, prints the reason and returns its own
/// exit code.
async fn hold_and_run(
    args: &LockArgs,
    client: &Client,
    signals: &mut SignalRelay,
) -> anyhow::Result<Result<ExitStatus, Exit>> {
    args.connect.note_holders_mode(client);
    let held = match acquire(args, client, signals).await {
        Ok(held) => held,
        Err((reason, exit)) => {
            STDERR.last_line(&format!("quorate: {reason}"));
            return Ok(Err(exit));
        }
    };
    let (end, reason) = run_command(&held, args, signals).await?;
    if end.status().is_none() {
        STDERR.last_line(&format!("quorate: {reason}; the command was stopped"));
    }
    if end.has_survivors {
        // A process of the command is still running, so make other waiters wait at least until the
        // lease expires.
        std::mem::forget(held);
    } else if needs_release(&held, client).await
        && let Err(error) = held.release().await
        && end.status().is_some()
    {
        STDERR.last_line(&format!(
            "quorate: the name could not be released and will expire with its lease: {error}"
        ));
    }
    Ok(end.status().ok_or(Exit::Unknown))
}

/// Returns false if the lease is lost in `cp`, where a release would only wait for a timeout. In
/// `ap` a server may still have a lost lease, whose grant would beat the next holder's.
async fn needs_release(held: &Permit, client: &Client) -> bool {
    let is_unrenewed = !held.is_held()
        && held.lost().await == PermitLoss::Entry(HeldEntryLoss::Lease(LeaseLoss::Unrenewed));
    !is_unrenewed || client.mode() == Mode::Ap
}

/// Waits for the name or a permit, and prints the reason for waiting. Fails with a message and an
/// exit code.
async fn acquire(
    args: &LockArgs,
    client: &Client,
    signals: &mut SignalRelay,
) -> Result<Permit, (String, Exit)> {
    let name = &args.name;
    let wait_timeout = args.wait_timeout.filter(|time| !time.is_zero());
    let tries_once = args.no_wait || args.wait_timeout == Some(Duration::ZERO);
    let give_up = Notify::new();
    let mut last_reason = None;
    let on_wait = |reason: WaitReason| {
        if tries_once {
            give_up.notify_one();
        } else if last_reason.as_ref().is_none_or(|last| should_report(last, &reason)) {
            STDERR.line(&format!("waiting for {name}, {}", describe_wait(&reason)));
        }
        last_reason = Some(reason);
    };

    // Leave the queue before dying of a signal. Otherwise the other waiters are delayed by one TTL.
    let mut fatal_signal = None;
    let interrupted = async {
        let mut expired = pin!(sleep(wait_timeout.unwrap_or_default()));
        while fatal_signal.is_none() {
            tokio::select! {
                biased;
                Some(signal) = signals.next() => match signal.is_fatal() {
                    true => fatal_signal = Some(signal),
                    false => signal.take_default_action(),
                },
                () = give_up.notified() => break,
                () = &mut expired, if wait_timeout.is_some() => break,
            }
        }
    };
    let owner = args.owner.clone().unwrap_or_else(default_owner);
    let result = match args.limit {
        Some(limit) => {
            let semaphore =
                Semaphore::new(client, name, &owner, limit).map_err(explain_recipe)?.ttl(args.ttl);
            semaphore.acquire_until(interrupted, on_wait).await.map_err(explain_recipe)
        }
        None => tokio::select! {
            biased;
            () = interrupted => Ok(None),
            held = acquire_name(args, client, &owner, tries_once, on_wait) => held.map(Some),
        },
    };
    if !matches!(result, Ok(Some(_))) {
        finish_revocations().await;
    }
    if let Some(signal) = fatal_signal {
        signal.take_default_action();
    }

    result?.ok_or_else(|| {
        let exit = match &last_reason {
            Some(WaitReason::Queued { .. } | WaitReason::SmallerLimit { .. }) => Exit::No,
            Some(WaitReason::Failed(error)) if holder(error).is_some() => Exit::No,
            _ => Exit::NotDone,
        };
        let cause = describe_wait(&last_reason.unwrap_or(WaitReason::WatchDelayed));
        (format!("gave up waiting for {name}, {cause}"), exit)
    })
}

/// Waits briefly for the client's background tasks. They revoke the lease of a cancelled request,
/// which may have been granted, and the exit of this process would cancel them.
async fn finish_revocations() {
    let runtime = tokio::runtime::Handle::current().metrics();
    let deadline = Instant::now() + REVOKE_TIMEOUT;
    while runtime.num_alive_tasks() > 0 && Instant::now() < deadline {
        sleep(REVOKE_TIMEOUT / 100).await;
    }
}

/// Acquires a plain lock, which has no queue.
async fn acquire_name(
    args: &LockArgs,
    client: &Client,
    owner: &Owner,
    tries_once: bool,
    mut on_wait: impl FnMut(WaitReason),
) -> Result<Permit, (String, Exit)> {
    let name = &args.name;
    if let Some(limit) = semaphore_limit(client, name).await.filter(|limit| *limit > 1) {
        return Err((
            format!("{name} is in use as a semaphore; add --limit {limit}, or choose another name"),
            Exit::Usage,
        ));
    }
    // The fencing token is in the command's environment, so it cannot be replaced later.
    let election = Election::new(client, name, owner).expect("both were parsed");
    let election = election.ttl(args.ttl).meta(args.meta.clone()).single_grant();
    let held = match tries_once {
        true => election.try_now().await,
        false => {
            election.campaign_reporting(|error| on_wait(WaitReason::Failed(error.clone()))).await
        }
    };
    held.inspect(note_if_unreserved).map(Permit::from).map_err(|error| match holder(&error) {
        Some(current) => (
            format!(
                "{name} is owned by {}, fencing token {}",
                current.holder_text(),
                current.token
            ),
            Exit::No,
        ),
        None => explain(&error, ""),
    })
}

/// Returns the limit of the semaphore with this name, if a server shows that one is in use. Safety
/// does not depend on this check, because holders of permits stop when the name is registered.
async fn semaphore_limit(client: &Client, name: &Name) -> Option<u64> {
    if client.mode() == Mode::Ap {
        return None;
    }
    let waiters = client.without_retries().all_members(format!("{name}/waiters")).await.ok()?;
    let oldest = waiters.items.iter().min_by_key(|waiter| waiter.token)?;
    oldest.meta.decode::<serde_json::Value>().ok()?["limit"].as_u64()
}

fn holder(error: &Error) -> Option<&Entry> {
    match error.rejection()? {
        Rejection::NameTaken { current } => Some(current),
        _ => None,
    }
}

/// Returns whether to print this reason. Each holder and each outage is reported only once.
fn should_report(last: &WaitReason, reason: &WaitReason) -> bool {
    match (last, reason) {
        (WaitReason::Failed(last), WaitReason::Failed(error)) => {
            holder(last).map(Entry::holder_text) != holder(error).map(Entry::holder_text)
        }
        _ => last != reason,
    }
}

fn describe_wait(reason: &WaitReason) -> String {
    match reason {
        WaitReason::Queued { ahead } => {
            format!("with {ahead} ahead in the queue, including the holders")
        }
        WaitReason::SmallerLimit { limit } => {
            format!("because a holder or waiter ahead in the queue has the smaller limit {limit}")
        }
        WaitReason::Failed(error) => match holder(error) {
            Some(current) => format!("held by {}", current.holder_text()),
            None => format!("which no server can grant now: {}", explain_wait(error)),
        },
        WaitReason::PlaceLost(cause) => format!("again at the back of the queue, because {cause}"),
        _ => "because no server has shown the queue yet; check --endpoints and `quorate cluster`"
            .to_owned(),
    }
}

fn explain_recipe(error: RecipeError) -> (String, Exit) {
    match error {
        RecipeError::Client(error) => explain(&error, ""),
        misuse => (misuse.to_string(), Exit::Usage),
    }
}

/// Returns the host and process id, which tell others where to find the holder.
fn default_owner() -> Owner {
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let owner = format!("{host}/{}", std::process::id());
    owner
        .parse()
        .unwrap_or_else(|_| std::process::id().to_string().parse().expect("digits make an owner"))
}

/// Runs the command until it and its descendants have exited. Also returns the reason to print if
/// the guard stopped them.
async fn run_command(
    held: &Permit,
    args: &LockArgs,
    signals: &mut SignalRelay,
) -> anyhow::Result<(ProgramEnd, String)> {
    let token = ("QUORATE_FENCING_TOKEN", held.token().to_string());
    let mut program =
        ChildProgram::start(&args.command, Some(token), Some(deadline(held, args.ttl)), signals)
            .await?;
    let mut extensions = interval(args.ttl / EXTENSIONS);
    extensions.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut lost = pin!(held.lost());
    let terminated = Notify::new();
    let grace_period = async {
        terminated.notified().await;
        sleep(args.grace).await;
    };
    let mut grace_period = pin!(grace_period.fuse());
    let mut reason = None;
    loop {
        tokio::select! {
            end = program.ended() => {
                let reason = reason.unwrap_or_else(|| LeaseLoss::Unrenewed.to_string());
                return Ok((end?, reason));
            }
            Some(signal) = signals.next() => {
                program.signal(signal);
                if signal.is_termination() {
                    terminated.notify_one();
                }
            }
            () = &mut grace_period => {
                program.kill();
                STDERR.line(&format!(
                    "quorate: killing the command, which is still running {:?} after SIGTERM; if \
                     it needs longer, pass a longer --grace",
                    args.grace
                ));
            }
            // A lost lease has no time left. Sending that deadline would cancel the command's grace
            // period.
            _ = extensions.tick(), if reason.is_none() => if held.is_held() {
                program.extend(deadline(held, args.ttl));
            },
            loss = &mut lost, if reason.is_none() => {
                program.stop();
                reason = Some(loss.to_string());
            }
        }
    }
}

fn deadline(held: &Permit, ttl: Duration) -> Deadline {
    // The clock is read first, so a pause between the two readings only makes the deadline earlier.
    let now = BootInstant::now();
    let left = held.remaining();
    Deadline {
        terminate_at: now.plus(left.saturating_sub(ttl / STOP_SHARE)),
        kill_at: now.plus(left),
    }
}
