//! `quorate run`: keeps a program in a group while it is running and healthy.
//!
//! Two loops run side by side. [`supervise`] runs the program and forwards signals to it, and
//! [`keep_membership`] joins and leaves the group as the health check passes and fails. A registry
//! failure never stops the program.
//!
//! Proxies and resolvers take time to notice that a member has left. A signal that asks the program
//! to stop is therefore held back: the member first leaves the group, the program keeps serving for
//! the *drain period*, and only then gets the signal.

#![deny(clippy::print_stderr, clippy::print_stdout)]

use std::ffi::OsString;
use std::pin::pin;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use clap::Args;
use quorate_api::{Group, Member, Meta};
use quorate_client::{Client, Error};
use quorate_process::STDERR;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until};

use super::run_check::{ProgramCheck, RunCheckArgs, parse_time};
use crate::cli::connect::{self, Connect, EndpointOrder};
use crate::cli::entries::flags::small_meta;
use crate::cli::entries::hold::{parse_ttl, reporting_client};
use crate::cli::program::{
    self, ChildProgram, IdleGuard, ProgramEnd, ReceivedSignal, SideShell, SignalRelay,
};

/// The mean delay between attempts to join. It is jittered so that a fleet does not retry in
/// lockstep.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

#[derive(Args, Debug)]
#[command(
    after_help = "Exit codes: those of the command (128 + N if signal N killed it), 3 the guard \
        process failed, 64 usage, 126 the command cannot be run, 127 there is no such command."
)]
pub struct RunArgs {
    /// The group to join
    #[arg(long)]
    group: Group,
    /// The member name, which is the address at which clients reach the program
    #[arg(long, value_name = "HOST:PORT")]
    member: Member,
    /// A JSON object to store with the membership
    #[arg(long, value_name = "JSON", default_value = "{}", value_parser = small_meta)]
    meta: Meta,
    /// How long the membership lasts if quorate itself is killed or cut off
    #[arg(long, value_parser = parse_ttl, default_value = "10s")]
    ttl: Duration,
    /// How long the program keeps serving after it has left the group, before it gets the signal to
    /// stop. A second signal ends the wait
    #[arg(long, value_name = "TIME", value_parser = parse_time, default_value = "5s")]
    drain: Duration,
    #[command(flatten)]
    check: RunCheckArgs,
    #[command(flatten)]
    connect: Connect,
    #[command(flatten)]
    order: EndpointOrder,
    /// The program to run
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

/// Runs the program until it exits.
pub fn run(mut args: RunArgs) -> anyhow::Result<ExitCode> {
    args.connect.servers.set_order(args.order);
    let client = match reporting_client(&args.connect) {
        Ok(client) => client,
        Err(error) => return Ok(error.report().into()),
    };

    // The relay must start before the runtime creates its threads.
    let mut signals = SignalRelay::start()?;
    let check = match ProgramCheck::new(&args.check, SideShell::new(&signals)) {
        Ok(check) => check,
        Err(error) => return Ok(error.report().into()),
    };

    let runtime = crate::cli::runtime()?;
    let end = runtime.block_on(supervise(&args, &client, check, &mut signals))?;
    let status = end.status().context("the guard process has stopped the program")?;
    Ok(program::exit_as(status))
}

/// Starts the program, and forwards signals to it until it exits. The member has left the group, or
/// has tried to, when this function returns.
async fn supervise(
    args: &RunArgs,
    client: &Client,
    check: ProgramCheck,
    signals: &mut SignalRelay,
) -> anyhow::Result<ProgramEnd> {
    let guard = IdleGuard::start(signals)?;
    let mut program = ChildProgram::start(guard, &args.command, None, signals).await?;
    args.connect.note_holders_mode(client);

    let stop = Notify::new();
    let executed = program.executed()?;
    let mut membership = pin!(async {
        // A program that cannot be executed must not get traffic, not even for a moment.
        tokio::select! {
            () = stop.notified() => return None,
            () = executed => {}
        }
        keep_membership(args, client, check, &stop).await
    });
    let mut drain = Drain::default();

    loop {
        let has_left = drain.ends_at.is_some();
        let drain_timer = sleep_until(drain.ends_at.unwrap_or_else(Instant::now));

        tokio::select! {
            // The program has exited, so there is nothing left to drain.
            end = program.ended() => {
                stop.notify_one();
                if !has_left {
                    membership.await;
                }
                return end;
            }

            Some(signal) = signals.next() => {
                if signal.asks_to_end() {
                    stop.notify_one();
                    drain.on_stop_signal(signal, &mut program);
                } else {
                    program.signal(signal);
                }
            }

            // `keep_membership` has reacted to `stop`, so the drain period can begin.
            left_at = &mut membership, if !has_left => drain.begin(left_at, args),

            () = drain_timer, if has_left && drain.held_back.is_some() => {
                if let Some(signal) = drain.held_back.take() {
                    program.signal(signal);
                }
            }
        }
    }
}

/// The progress of a graceful stop. The fields are set in the order in which they are listed.
#[derive(Default)]
struct Drain {
    /// True once a signal has asked the program to stop.
    is_stopping: bool,
    /// The signal that the program gets at the end of the drain period.
    held_back: Option<ReceivedSignal>,
    /// The end of the drain period, which is known once the member has left permanently.
    ends_at: Option<Instant>,
}

impl Drain {
    /// Holds back a signal that asks the program to stop, or forwards it immediately.
    fn on_stop_signal(&mut self, signal: ReceivedSignal, program: &mut ChildProgram) {
        // A second signal skips the drain. A signal to the process group cannot be held back,
        // because it has already reached the program.
        if self.is_stopping || signal.reached_group {
            self.held_back = None;
            program.signal(signal);
        } else {
            self.held_back = Some(signal);
        }
        self.is_stopping = true;
    }

    /// Begins the drain period. It counts from `left_at`, so a member that had already left because
    /// of its health check drains for a shorter time. A member that never joined needs no drain.
    fn begin(&mut self, left_at: Option<Instant>, args: &RunArgs) {
        debug_assert!(self.is_stopping, "the membership is over without a signal to stop");
        let ends_at = match left_at {
            Some(left_at) => left_at + args.drain,
            None => Instant::now(),
        };
        self.ends_at = Some(ends_at);

        if self.held_back.is_some() && ends_at > Instant::now() {
            STDERR.line(&format!(
                "quorate: draining {} for up to {:?}; a second signal stops the program now",
                args.member, args.drain
            ));
        }
    }
}

/// Joins whenever the program is healthy, and leaves when it is not. After `stop`, leaves the group
/// and returns the time at which the member last left, or `None` if it never joined.
async fn keep_membership(
    args: &RunArgs,
    client: &Client,
    mut check: ProgramCheck,
    stop: &Notify,
) -> Option<Instant> {
    let RunArgs { group, member, ttl, .. } = args;
    let group_client = quorate_client::Group::new(client, group).expect("it was parsed");
    let mut is_outage_reported = false;
    let mut left_at = None;

    loop {
        tokio::select! {
            biased;
            () = stop.notified() => return left_at,
            () = check.wait_until_healthy(|reason| report_failed_check(args, reason)) => {}
        }

        // A stop does not cancel this request, because the member may have joined and would then
        // have to leave.
        let held = match group_client.try_join(member, &args.meta, *ttl).await {
            Ok(held) => held,
            Err(error) => {
                if !is_outage_reported {
                    report_failed_join(args, &error);
                    is_outage_reported = true;
                }
                tokio::select! {
                    () = stop.notified() => return left_at,
                    () = sleep(RETRY_PAUSE.mul_f64(rand::random_range(0.5..1.5))) => continue,
                }
            }
        };
        STDERR.line(&format!("quorate: {member} has joined {group}"));
        is_outage_reported = false;

        // From here on, the client library keeps the member in the group.
        let is_stopped = tokio::select! {
            () = stop.notified() => true,
            reason = check.wait_until_unhealthy() => {
                STDERR.line(&format!("quorate: {member} leaves {group}: {reason}"));
                false
            }
        };

        if let Err(error) = held.leave().await {
            STDERR.line(&format!(
                "quorate: {member} could not leave {group}, and is a member for up to {ttl:?}: \
                 {error}"
            ));
        }
        left_at = Some(Instant::now());
        if is_stopped {
            return left_at;
        }
    }
}

fn report_failed_check(args: &RunArgs, reason: &str) {
    let RunArgs { group, member, .. } = args;
    STDERR.line(&format!("quorate: {member} joins {group} once its check succeeds: {reason}"));
}

fn report_failed_join(args: &RunArgs, error: &Error) {
    let RunArgs { group, member, .. } = args;
    STDERR.line(&format!("quorate: {}", connect::explain_wait(error)));
    STDERR.line(&format!(
        "quorate: the program keeps running, and {member} joins {group} as soon as it can"
    ));
}
