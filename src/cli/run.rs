//! `quorate run`: a program that is in a group for as long as it runs and its check succeeds.
//!
//! It leaves before it is asked to end, so that no client is sent to a server that is stopping. The
//! registry is never a reason to stop it.

#![deny(clippy::print_stderr, clippy::print_stdout)]

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::future::pending;
use std::pin::pin;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use clap::Args;
use hyper::Uri;
use jiff::SignedDuration;
use quorate_api::{Group, Member, Meta};
use quorate_client::{Access, Caller, Client};
use quorate_server::STDERR;
use tokio::sync::Notify;
use tokio::time::sleep;

use super::connect::{self, Connect, UsageError};
use super::hold::{parse_ttl, reporting_client};
use super::program::{self, ChildProgram, SignalRelay};

/// The number of failed checks in a row that takes the program out of its group.
const FAILURES_MAX: u32 = 3;
/// How often a program is checked at least that is not in its group yet.
const JOINING_PERIOD: Duration = Duration::from_secs(1);
/// The mean pause before another attempt to join. The members of a fleet must not try in step.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

#[derive(Args, Debug)]
#[command(
    after_help = "Exit codes: those of the command (128 + N if signal N ended it), 3 the guard process failed, 64 usage, \
    126 the command cannot be run, 127 there is no such command."
)]
pub struct RunArgs {
    /// The group to join
    #[arg(long)]
    group: Group,
    /// The member to join as: where clients reach the program
    #[arg(long, value_name = "HOST:PORT")]
    member: Member,
    /// A JSON object to store with the membership
    #[arg(long, value_name = "JSON", default_value = "{}")]
    meta: Meta,
    /// How long the membership lasts if quorate itself is killed or cut off
    #[arg(long, value_parser = parse_ttl, default_value = "10s")]
    ttl: Duration,
    /// Be in the group only while this URL answers with a status from 200 to 399
    #[arg(long, value_name = "URL", value_parser = HealthCheck::parse)]
    check: Option<HealthCheck>,
    /// How often to check, and how long an answer may take
    #[arg(long, value_name = "TIME", value_parser = parse_period, default_value = "5s", requires = "check")]
    check_period: Duration,
    #[command(flatten)]
    connect: Connect,
    /// The program to run
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

/// Runs the program to its end.
pub fn run(args: RunArgs) -> anyhow::Result<ExitCode> {
    let client = match reporting_client(&args.connect) {
        Ok(client) => client,
        Err(UsageError(why)) => return Ok(super::usage(&why).into()),
    };
    let mut signals = SignalRelay::start()?;
    let runtime = super::runtime()?;
    let end = runtime.block_on(async {
        let mut program = ChildProgram::start(&args.command, None, None, &signals).await?;
        let stop = Notify::new();
        let mut membership = pin!(args.keep_membership(&client, &stop));
        let mut is_over = false;
        // Asks the program to end once it has left the group.
        let mut held_back = None;
        loop {
            tokio::select! {
                end = program.ended() => {
                    stop.notify_one();
                    if !is_over {
                        membership.await;
                    }
                    return end;
                }
                Some(signal) = signals.next() => match signal {
                    signal if signal.asks_to_end() && !is_over && held_back.is_none() => {
                        held_back = Some(signal);
                        stop.notify_one();
                    }
                    // A second one is from somebody who does not want to wait.
                    signal => program.signal(signal),
                },
                () = &mut membership, if !is_over => {
                    is_over = true;
                    held_back.into_iter().for_each(|signal| program.signal(signal));
                }
            }
        }
    });
    // Otherwise the runtime would wait for a DNS lookup that hangs.
    runtime.shutdown_background();
    Ok(program::exit_as(end?.status().context("the guard process has stopped the program")?))
}

impl RunArgs {
    /// Joins whenever the program is healthy, and leaves when it is not. Returns when it has left
    /// because of `stop`.
    async fn keep_membership(&self, client: &Client, stop: &Notify) {
        let Self { group, member, ttl, .. } = self;
        let joined = quorate_client::Group::new(client, group).expect("it was parsed");
        // One line for each trouble, however long it lasts.
        let mut is_reported = false;
        loop {
            tokio::select! {
                biased;
                () = stop.notified() => return,
                () = self.healthy() => {}
            }
            // A stop does not cancel this call: the member may have joined, and then has to leave.
            let held = match joined.join(member, &self.meta, *ttl).await {
                Ok(held) => held,
                Err(error) => {
                    if !is_reported {
                        STDERR.line(&format!("quorate: {}", connect::explain_wait(&error)));
                        STDERR.line(&format!(
                            "quorate: the program goes on, and {member} joins {group} as soon as it can"
                        ));
                        is_reported = true;
                    }
                    tokio::select! {
                        () = stop.notified() => return,
                        () = sleep(RETRY_PAUSE.mul_f64(rand::random_range(0.5..1.5))) => continue,
                    }
                }
            };
            STDERR.line(&format!("quorate: {member} has joined {group}"));
            is_reported = false;
            // From here on the client keeps the member in the group.
            let is_stopped = tokio::select! {
                () = stop.notified() => true,
                why = self.unhealthy() => {
                    STDERR.line(&format!("quorate: {member} leaves {group}: {why}"));
                    false
                }
            };
            if let Err(error) = held.leave().await {
                STDERR.line(&format!(
                    "quorate: {member} could not leave {group}, and is a member for up to {ttl:?}: {error}"
                ));
            }
            if is_stopped {
                return;
            }
        }
    }

    /// Returns when a check succeeds. Says why it waits, once for each reason.
    async fn healthy(&self) {
        let Some(check) = &self.check else { return };
        let mut reported = BTreeSet::new();
        while let Err(why) = check.carry_out(self.check_period).await {
            if reported.insert(why.clone()) {
                STDERR.line(&format!("quorate: {} joins {} once its check succeeds: {why}", self.member, self.group));
            }
            sleep(self.check_period.min(JOINING_PERIOD)).await;
        }
    }

    /// Returns when checks fail again and again, with the reason.
    async fn unhealthy(&self) -> String {
        let Some(check) = &self.check else { return pending().await };
        let mut failures = 0;
        loop {
            sleep(self.check_period).await;
            match check.carry_out(self.check_period).await {
                Ok(()) => failures = 0,
                Err(why) if failures + 1 == FAILURES_MAX => return why,
                Err(_) => failures += 1,
            }
        }
    }
}

/// A URL that says whether the program is healthy.
#[derive(Clone, Debug)]
struct HealthCheck {
    server: String,
    path: String,
    access: Access,
}

impl HealthCheck {
    fn parse(url: &str) -> Result<Self, String> {
        let uri = url.parse::<Uri>().ok().filter(|uri| uri.scheme().is_some());
        let uri = uri.ok_or("expected http://HOST:PORT/PATH or https://HOST:PORT/PATH")?;
        let (scheme, authority) = (uri.scheme_str().unwrap_or_default(), uri.authority().map_or("", |at| at.as_str()));
        let server = format!("{scheme}://{authority}");
        // Asked about its health, a program on this machine may show whatever certificate it has.
        let access = Access::default().any_server(None).map_err(|why| why.to_string())?;
        Caller::with_access(&server, &access).map_err(|why| why.to_string())?;
        let path = uri.path_and_query().map_or("/", |path| path.as_str()).to_owned();
        Ok(Self { server, path, access })
    }

    /// Checks once. An error says what came instead.
    async fn carry_out(&self, timeout: Duration) -> Result<(), String> {
        let Self { server, path, access } = self;
        // A new connection each time: a program that takes no more is not healthy.
        let caller = Caller::with_access(server, access).map_err(|why| why.to_string())?;
        match caller.status(path, timeout).await {
            Ok(200..400) => Ok(()),
            Ok(status) => Err(format!("{server}{path} answers {status}")),
            Err(why) => Err(format!("{server}{path}: {why}")),
        }
    }
}

fn parse_period(text: &str) -> Result<Duration, String> {
    let period = text.parse::<SignedDuration>().ok().and_then(|period| Duration::try_from(period).ok());
    let period = period.filter(|period| *period >= Duration::from_millis(10));
    period.ok_or_else(|| "expected a time such as 500ms, 5s or 1m".to_owned())
}
