//! `quorate lock`: runs a command only while holding a name.
//!
//! The name is either a plain lock or, with `--limit`, a semaphore. In both cases this process
//! waits for a [`Permit`], runs the command, and releases the permit once the command and all its
//! descendants have exited.
//!
//! The command must stop before the registry grants the name to another owner, even if this process
//! is paused or killed. A separate process, the *guard* (see [`program`]), therefore stops the
//! command at a deadline, and this file only keeps extending that deadline. For example, with a TTL
//! of 10 s and failing keep-alives, the command gets SIGTERM when 2 s of the lease are left, and
//! SIGKILL when the lease can no longer be relied on. After a yield, it gets SIGTERM immediately,
//! and may use the rest of the lease to save a last checkpoint.

#![deny(clippy::print_stderr, clippy::print_stdout)]

use std::pin::pin;
use std::process::{ExitCode, ExitStatus};
use std::time::Duration;

use clap::Args;
use futures_util::FutureExt;
use quorate_api::{Meta, Mode, Name, Owner};
use quorate_client::{BootInstant, Client, HeldEntryLoss, LeaseLoss, Permit, PermitLoss};
use quorate_process::STDERR;
use tokio::sync::Notify;
use tokio::time::{MissedTickBehavior, interval, sleep};

use super::lock_wait::{LockRequest, WaitLimit, acquire};
use crate::cli::Exit;
use crate::cli::connect::{Connect, EndpointOrder, Failure};
use crate::cli::entries::flags::small_meta;
use crate::cli::entries::hold::{parse_ttl, reporting_client};
use crate::cli::groups::run_check::parse_time;
use crate::cli::output::duration;
use crate::cli::program::{
    self, ChildProgram, Deadline, IdleGuard, LockTerms, ProgramEnd, SignalRelay,
};

/// The command gets SIGTERM when the TTL divided by this number is left of the lease.
const STOP_TIME_DIVISOR: u32 = 5;
/// The number of times per TTL that the deadline is sent to the guard.
const EXTENSIONS_PER_TTL: u32 = 50;
/// The loss of a permit whose keep-alives have failed.
const UNRENEWED: PermitLoss = PermitLoss::Entry(HeldEntryLoss::Lease(LeaseLoss::Unrenewed));

#[derive(Args, Debug)]
#[command(
    after_help = "Exit codes: those of the command (128 + N if signal N killed it). If quorate \
        itself fails, standard error has a line that begins with \"quorate: \": 1 the name is \
        taken (with --no-wait or --wait-timeout), 2 the name was lost or had to be yielded, and \
        the command was stopped, 3 the name could not be registered or the guard process failed, \
        64 usage, or the name is used both with and without --limit, 126 the command cannot be \
        run, 127 there is no such command."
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
    /// How long the command may take to exit after this program has got SIGTERM, or was asked to
    /// yield. It is then killed
    #[arg(long, value_name = "TIME", value_parser = parse_time, default_value = "30s")]
    grace: Duration,
    /// Do not wait if the name is taken
    #[arg(long)]
    no_wait: bool,
    /// A JSON object to store with the name
    #[arg(long, value_name = "JSON", default_value = "{}", value_parser = small_meta)]
    meta: Meta,
    #[command(flatten)]
    connect: Connect,
    #[command(flatten)]
    order: EndpointOrder,
    /// The command to run; QUORATE_FENCING_TOKEN is set in its environment
    #[arg(last = true, required = true)]
    command: Vec<std::ffi::OsString>,
}

impl LockArgs {
    fn request(&self) -> LockRequest {
        let wait = match self.wait_timeout {
            _ if self.no_wait => WaitLimit::TryOnce,
            Some(Duration::ZERO) => WaitLimit::TryOnce,
            Some(timeout) => WaitLimit::Timeout(timeout),
            None => WaitLimit::Forever,
        };
        LockRequest {
            name: self.name.clone(),
            owner: self.owner.clone().unwrap_or_else(default_owner),
            meta: self.meta.clone(),
            ttl: self.ttl,
            limit: self.limit,
            wait,
        }
    }
}

/// Returns the host and process id, which show others where to find the holder.
fn default_owner() -> Owner {
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let pid = std::process::id();
    match format!("{host}/{pid}").parse() {
        Ok(owner) => owner,
        Err(_) => pid.to_string().parse().expect("digits make an owner"),
    }
}

pub(crate) fn run(mut args: LockArgs) -> anyhow::Result<ExitCode> {
    args.connect.servers.set_order(args.order);
    let client = match reporting_client(&args.connect) {
        Ok(client) => client,
        Err(error) => return Ok(error.report().into()),
    };

    // The relay must start before any other thread, including the one that writes to `STDERR`.
    let mut signals = SignalRelay::start()?;
    if client.mode() == Mode::Ap && args.limit.is_none() {
        STDERR.line(
            "warning: in ap two commands can hold a name at the same time, for example in a \
             partition; use --mode cp",
        );
    }

    let runtime = crate::cli::runtime()?;
    let outcome = runtime.block_on(hold_and_run(&args, &client, &mut signals));
    // Dropping the runtime instead would wait for a DNS lookup that hangs.
    runtime.shutdown_background();

    match outcome? {
        LockOutcome::CommandExited(status) => Ok(program::exit_as(status)),
        LockOutcome::Failed(exit) => Ok(exit.into()),
    }
}

enum LockOutcome {
    /// The command has exited while the name was held.
    CommandExited(ExitStatus),
    /// The name was not acquired, or was lost. The reason has been printed.
    Failed(Exit),
}

/// Acquires the name, runs the command, and releases the name.
async fn hold_and_run(
    args: &LockArgs,
    client: &Client,
    signals: &mut SignalRelay,
) -> anyhow::Result<LockOutcome> {
    args.connect.note_holders_mode(client);
    let guard = IdleGuard::start(signals)?;
    let permit = match acquire(&args.request(), client, signals).await {
        Ok(permit) => permit,
        Err(Failure { message, exit }) => {
            STDERR.last_line(&format!("quorate: {message}"));
            return Ok(LockOutcome::Failed(exit));
        }
    };

    let CommandRun { end, loss } = run_command(guard, &permit, args, signals).await?;
    if end.status().is_none() {
        // The guard's deadline can pass before this process notices that the lease is lost.
        let reason = loss.unwrap_or(UNRENEWED);
        if reason == UNRENEWED {
            permit.blame_expiry();
        }
        STDERR.last_line(&format!("quorate: {reason}; the command was stopped"));
    }

    if end.has_survivors {
        // A process of the command is still running, so make other waiters wait at least until the
        // lease expires. Dropping the permit would release it.
        std::mem::forget(permit);
    } else if needs_release(&permit, client).await {
        let released = permit.release().await;
        // If the command was stopped, the loss of the name has already been reported.
        if let Err(error) = released
            && end.status().is_some()
        {
            STDERR.last_line(&format!(
                "quorate: the name could not be released and will expire with its lease: {error}"
            ));
        }
    }

    match end.status() {
        Some(status) => Ok(LockOutcome::CommandExited(status)),
        None => Ok(LockOutcome::Failed(Exit::Unknown)),
    }
}

/// Returns false if keep-alives have failed in `cp`, where a release would only wait for a timeout.
/// In `ap` a server may still have a lost lease, whose grant would beat the next holder's.
async fn needs_release(permit: &Permit, client: &Client) -> bool {
    if permit.is_held() {
        return true;
    }

    permit.lost().await != UNRENEWED || client.mode() == Mode::Ap
}

/// The result of [`run_command`].
struct CommandRun {
    end: ProgramEnd,
    /// The reason why the permit was lost, if this process noticed a loss while the command ran.
    loss: Option<PermitLoss>,
}

/// Runs the command until it and its descendants have exited.
async fn run_command(
    guard: IdleGuard,
    permit: &Permit,
    args: &LockArgs,
    signals: &mut SignalRelay,
) -> anyhow::Result<CommandRun> {
    let terms = LockTerms {
        fencing_token: permit.token().to_string(),
        deadline: deadline(permit, args.ttl),
    };
    let mut program = ChildProgram::start(guard, &args.command, Some(terms), signals).await?;

    let mut extensions = interval(args.ttl / EXTENSIONS_PER_TTL);
    extensions.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut lost = pin!(permit.lost());
    let mut loss = None;

    // The period of `--grace` begins with the first SIGTERM. The future is fused, so that the loop
    // can continue to poll it after it has completed.
    let terminated = Notify::new();
    let grace_period = async {
        terminated.notified().await;
        sleep(args.grace).await;
    };
    let mut grace_period = pin!(grace_period.fuse());

    loop {
        tokio::select! {
            end = program.ended() => return Ok(CommandRun { end: end?, loss }),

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

            _ = extensions.tick(), if loss.is_none() => {
                // A lost lease has no time left. That deadline would make the guard kill the
                // command without giving it time to handle SIGTERM.
                if permit.is_held() {
                    program.extend(deadline(permit, args.ttl));
                }
            }

            reason = &mut lost, if loss.is_none() => {
                if reason.is_yield() {
                    stop_in_order(&mut program, permit, args);
                } else {
                    program.stop();
                }
                loss = Some(reason);
            }
        }
    }
}

/// Sends SIGTERM now, but lets the command save its work while the name is certainly held.
fn stop_in_order(program: &mut ChildProgram, permit: &Permit, args: &LockArgs) {
    let now = BootInstant::now();
    let left = permit.remaining().min(args.grace);
    program.extend(Deadline { terminate_at: now, kill_at: now.plus(left) });
    STDERR.line(&format!(
        "quorate: asked to yield {}; the command has {} to exit",
        args.name,
        duration(left.as_millis() as u64)
    ));
}

/// Returns the deadline that applies to the command if no further keep-alive succeeds.
fn deadline(permit: &Permit, ttl: Duration) -> Deadline {
    // The clock is read first, so a pause between the two readings only makes the deadline earlier.
    let now = BootInstant::now();
    let left = permit.remaining();
    Deadline {
        terminate_at: now.plus(left.saturating_sub(ttl / STOP_TIME_DIVISOR)),
        kill_at: now.plus(left),
    }
}
