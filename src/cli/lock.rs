//! `quorate lock`: runs a command while a name is held, and no longer.
//!
//! Without keep-alives, the command and its descendants get SIGTERM when a fifth of the ttl is
//! left. They get SIGKILL when the lease can no longer be relied on, before the registry gives the
//! name to anybody else. The guard of [`program`] sends both. This file only moves its deadline.

#![deny(clippy::print_stderr, clippy::print_stdout)]

use std::pin::pin;
use std::process::{ExitCode, ExitStatus};
use std::time::Duration;

use clap::Args;
use quorate_api::{Meta, Mode, Name, Owner, Refusal};
use quorate_client::{BootInstant, Client, Election, Error, HeldEntry, LeaseLoss};
use quorate_server::STDERR;
use tokio::time::{MissedTickBehavior, interval};

use super::Exit;
use super::connect::{Connect, UsageError, explain, explain_wait};
use super::hold::{parse_ttl, reporting_client};
use super::program::{self, ChildProgram, Deadline, ProgramEnd, SignalRelay};

/// The share of the ttl that is left for the command when it gets SIGTERM.
const STOP_SHARE: u32 = 5;
/// How often the guard gets the deadline within one ttl.
const EXTENSIONS: u32 = 50;

#[derive(Args, Debug)]
#[command(
    after_help = "Exit codes: those of the command (128 + N if signal N ended it). If quorate itself fails, standard error has a \
    line that begins with \"quorate: \": 1 the name is taken (with --no-wait), 2 the name was lost and the command stopped, \
    3 the name could not be registered or the guard process failed, 64 usage, 126 the command cannot be run, 127 there is no such command."
)]
pub(super) struct LockArgs {
    name: Name,
    /// The owner to register [default: this host and process]
    #[arg(long)]
    owner: Option<Owner>,
    /// How long the name stays taken if this program is killed or cut off
    #[arg(long, value_parser = parse_ttl, default_value = "10s")]
    ttl: Duration,
    /// Do not wait if the name is taken
    #[arg(long)]
    no_wait: bool,
    /// A JSON object to store with the name
    #[arg(long, value_name = "JSON", default_value = "{}")]
    meta: Meta,
    #[command(flatten)]
    connect: Connect,
    /// The command to run; QUORATE_FENCING_TOKEN is set in its environment
    #[arg(last = true, required = true)]
    command: Vec<std::ffi::OsString>,
}

pub(super) fn run(args: LockArgs) -> anyhow::Result<ExitCode> {
    let client = match reporting_client(&args.connect) {
        Ok(client) => client,
        Err(UsageError(why)) => return Ok(super::usage(&why).into()),
    };
    let mut signals = SignalRelay::start()?;
    if args.connect.mode == Mode::Ap {
        STDERR.line("warning: in ap two commands can hold a name at once, even without a partition; use --mode cp");
    }
    let runtime = super::runtime()?;
    let ended = runtime.block_on(hold_and_run(&args, &client, &mut signals));
    // Otherwise the runtime would wait for a DNS lookup that hangs.
    runtime.shutdown_background();
    Ok(ended?.map_or_else(ExitCode::from, program::exit_as))
}

/// Returns the status of the command, or this program's own exit code after it has said why.
async fn hold_and_run(
    args: &LockArgs,
    client: &Client,
    signals: &mut SignalRelay,
) -> anyhow::Result<Result<ExitStatus, Exit>> {
    let owner = args.owner.clone().unwrap_or_else(default_owner);
    // The command has its token in its environment, and cannot be given another one.
    let election = Election::new(client, &args.name, &owner)?.ttl(args.ttl).meta(args.meta.clone()).single_grant();
    let mut holding = pin!(hold(&election, args.no_wait));
    let held = loop {
        tokio::select! {
            biased;
            Some(signal) = signals.next() => signal.take_default_action(),
            held = &mut holding => break held,
        }
    };
    let held = match held {
        Ok(held) => held,
        Err(error) => {
            let (why, exit) = match error.refusal() {
                Some(Refusal::NameTaken { current }) => {
                    (format!("{} is {}'s, token {}", args.name, current.holder_text(), current.token), Exit::No)
                }
                _ => explain(&error, ""),
            };
            STDERR.last_line(&format!("quorate: {why}"));
            return Ok(Err(exit));
        }
    };
    let (end, why) = run_command(&held, args, signals).await?;
    if end.status().is_none() {
        STDERR.last_line(&format!("quorate: {why}; the command was stopped"));
    }
    // While a process of the command remains, others wait at least for the end of the lease.
    // In `ap` a server may still have a lost lease, whose grant would beat the next holder's.
    if !end.has_survivors
        && (held.is_held() || client.mode() == Mode::Ap)
        && let Err(error) = held.resign().await
        && end.status().is_some()
    {
        STDERR.last_line(&format!("quorate: the name was not given up and will end with its lease: {error}"));
    }
    Ok(end.status().ok_or(Exit::Unknown))
}

/// Gets the name. Says why it waits, once for each holder and once for each outage.
async fn hold(election: &Election, no_wait: bool) -> Result<HeldEntry, Error> {
    if no_wait {
        return election.try_now().await;
    }
    let (name, mut reported) = (election.name(), None);
    let report = |error: &Error| {
        let holder = match error.refusal() {
            Some(Refusal::NameTaken { current }) => Some(current.holder_text().to_owned()),
            _ => None,
        };
        if reported.as_ref() != Some(&holder) {
            STDERR.line(&match &holder {
                Some(holder) => format!("waiting for {name}, held by {holder}"),
                None => format!("waiting for {name}, which no server can grant now: {}", explain_wait(error)),
            });
            reported = Some(holder);
        }
    };
    election.campaign_reporting(report).await
}

/// Returns the host and process id, which tell others where to find the holder.
fn default_owner() -> Owner {
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let owner = format!("{host}/{}", std::process::id());
    owner.parse().unwrap_or_else(|_| std::process::id().to_string().parse().expect("digits make an owner"))
}

/// Runs the command until it and its descendants have ended. Also returns why the guard has stopped
/// them, in case it has.
async fn run_command(
    held: &HeldEntry,
    args: &LockArgs,
    signals: &mut SignalRelay,
) -> anyhow::Result<(ProgramEnd, String)> {
    let token = ("QUORATE_FENCING_TOKEN", held.token().to_string());
    let mut program = ChildProgram::start(&args.command, Some(token), Some(deadline(held)), signals).await?;
    let mut extensions = interval(held.lease().ttl() / EXTENSIONS);
    extensions.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut lost, mut why) = (pin!(held.lost()), None);
    loop {
        tokio::select! {
            end = program.ended() => {
                let why = why.unwrap_or_else(|| LeaseLoss::Unrenewed.to_string());
                return Ok((end?, why));
            }
            Some(signal) = signals.next() => program.signal(signal),
            // A lost lease has no time left, which would take away the command's time to end well.
            _ = extensions.tick(), if why.is_none() => if held.is_held() {
                program.extend(deadline(held));
            },
            loss = &mut lost, if why.is_none() => {
                program.stop();
                why = Some(loss.to_string());
            }
        }
    }
}

fn deadline(held: &HeldEntry) -> Deadline {
    // The clock is read first, so a pause between the two readings only makes the deadline earlier.
    let now = BootInstant::now();
    let left = held.remaining();
    Deadline { terminate_at: now.plus(left.saturating_sub(held.lease().ttl() / STOP_SHARE)), kill_at: now.plus(left) }
}
