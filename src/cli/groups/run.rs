//! `quorate run`: keeps a program in a group while it is running and healthy.
//!
//! Before the program is asked to stop, it leaves the group and keeps serving for a drain period,
//! because proxies and resolvers take time to notice. A registry failure never stops the program.

#![deny(clippy::print_stderr, clippy::print_stdout)]

use std::ffi::OsString;
use std::pin::pin;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use clap::Args;
use quorate_api::{Group, Member, Meta};
use quorate_client::Client;
use quorate_server::STDERR;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until};

use super::run_check::{ProgramCheck, RunCheckArgs, parse_time};
use crate::cli::connect::{self, Connect, EndpointOrder, UsageError};
use crate::cli::entries::hold::{parse_ttl, reporting_client};
use crate::cli::program::{self, ChildProgram, SideShell, SignalRelay};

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
    #[arg(long, value_name = "JSON", default_value = "{}")]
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
        Err(UsageError(reason)) => return Ok(crate::cli::usage(&reason).into()),
    };
    let mut signals = SignalRelay::start()?;
    let check = match ProgramCheck::new(&args.check, SideShell::new(&signals)) {
        Ok(check) => check,
        Err(UsageError(reason)) => return Ok(crate::cli::usage(&reason).into()),
    };
    let runtime = crate::cli::runtime()?;
    let end = runtime.block_on(async {
        let mut program = ChildProgram::start(&args.command, None, None, &signals).await?;
        args.connect.note_holders_mode(&client);
        let stop = Notify::new();
        let mut membership = pin!(args.keep_membership(&client, check, &stop));
        let mut is_stopping = false;
        // The signal that the program gets at the end of the drain period.
        let mut held_back = None;
        // The end of the drain period, which is known once the membership is over.
        let mut drained_at = None;
        loop {
            tokio::select! {
                end = program.ended() => {
                    stop.notify_one();
                    if drained_at.is_none() {
                        membership.await;
                    }
                    return end;
                }
                Some(signal) = signals.next() => {
                    if signal.asks_to_end() {
                        stop.notify_one();
                        // A second signal skips the drain. A signal to the process group has
                        // already reached the program.
                        let is_first = !std::mem::replace(&mut is_stopping, true);
                        held_back = (is_first && !signal.reached_group).then_some(signal);
                    }
                    if held_back.is_none() || !signal.asks_to_end() {
                        program.signal(signal);
                    }
                }
                left_at = &mut membership, if drained_at.is_none() => {
                    drained_at =
                        Some(left_at.map_or_else(Instant::now, |left_at| left_at + args.drain));
                    if held_back.is_some() && drained_at > Some(Instant::now()) {
                        STDERR.line(&format!(
                            "quorate: draining {} for up to {:?}; a second signal stops the \
                             program now",
                            args.member, args.drain
                        ));
                    }
                }
                () = sleep_until(drained_at.unwrap_or_else(Instant::now)),
                    if drained_at.and(held_back).is_some() => {
                    held_back.take().into_iter().for_each(|signal| program.signal(signal));
                }
            }
        }
    });
    Ok(program::exit_as(end?.status().context("the guard process has stopped the program")?))
}

impl RunArgs {
    /// Joins whenever the program is healthy, and leaves when it is not. After `stop`, leaves the
    /// group and returns the time at which the member last left, or `None` if it never joined.
    async fn keep_membership(
        &self,
        client: &Client,
        mut check: ProgramCheck,
        stop: &Notify,
    ) -> Option<Instant> {
        let Self { group, member, ttl, .. } = self;
        let joined = quorate_client::Group::new(client, group).expect("it was parsed");
        // Report each outage only once.
        let mut is_reported = false;
        let report_wait = |reason: &str| {
            STDERR
                .line(&format!("quorate: {member} joins {group} once its check succeeds: {reason}"))
        };
        let mut left_at = None;
        loop {
            tokio::select! {
                biased;
                () = stop.notified() => return left_at,
                () = check.healthy(report_wait) => {}
            }
            // A stop does not cancel this request, because the member may have joined and would
            // then have to leave.
            let held = match joined.try_join(member, &self.meta, *ttl).await {
                Ok(held) => held,
                Err(error) => {
                    if !is_reported {
                        STDERR.line(&format!("quorate: {}", connect::explain_wait(&error)));
                        STDERR.line(&format!(
                            "quorate: the program keeps running, and {member} joins {group} as \
                             soon as it can"
                        ));
                        is_reported = true;
                    }
                    tokio::select! {
                        () = stop.notified() => return left_at,
                        () = sleep(RETRY_PAUSE.mul_f64(rand::random_range(0.5..1.5))) => continue,
                    }
                }
            };
            STDERR.line(&format!("quorate: {member} has joined {group}"));
            is_reported = false;
            // From here on the client keeps the member in the group.
            let is_stopped = tokio::select! {
                () = stop.notified() => true,
                reason = check.unhealthy() => {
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
}
