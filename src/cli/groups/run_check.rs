//! The health check of `quorate run`. Its probes and thresholds are those of the agent.

#![deny(clippy::print_stderr, clippy::print_stdout)]

use std::collections::BTreeSet;
use std::future::pending;
use std::time::Duration;

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use hyper::header::{HeaderName, HeaderValue};
use jiff::SignedDuration;
use quorate_agent::{HealthProbe, HealthStatus, HealthTracker, HttpProbe, Redirects, Thresholds};
use quorate_server::number;
use tokio::time::{sleep, timeout};

use crate::cli::connect::UsageError;
use crate::cli::program::SideShell;

/// The longest pause between two checks of a program that has never been healthy.
const STARTUP_PERIOD: Duration = Duration::from_secs(1);

#[derive(Args, Debug)]
pub(crate) struct RunCheckArgs {
    /// Stay in the group only while this http:// or https:// URL responds with a status from 200 to
    /// 399, or while tcp://HOST:PORT accepts connections
    #[arg(long, value_name = "URL", value_parser = parse_probe, group = "probe")]
    check: Option<HealthProbe>,
    /// Stay in the group only while this shell command exits with 0
    #[arg(
        long,
        value_name = "COMMAND",
        value_parser = NonEmptyStringValueParser::new(),
        group = "probe"
    )]
    check_command: Option<String>,
    /// A header for an HTTP check (repeat for more)
    #[arg(long, value_name = "NAME: VALUE", value_parser = parse_header)]
    check_header: Vec<(String, String)>,
    /// The pause between two checks, and the timeout of each
    #[arg(
        long,
        value_name = "TIME",
        value_parser = parse_period,
        default_value = "5s",
        requires = "probe"
    )]
    check_period: Duration,
    /// Leave the group after this many consecutive failures
    #[arg(
        long,
        value_name = "N",
        default_value_t = 3,
        value_parser = number::<u32>(1..=1_000),
        requires = "probe"
    )]
    check_failures: u32,
    /// After leaving, join again after this many consecutive successes
    #[arg(
        long,
        value_name = "N",
        default_value_t = 3,
        value_parser = number::<u32>(1..=1_000),
        requires = "probe"
    )]
    check_successes: u32,
}

/// The check of a program. Without a probe the program is always healthy.
pub(crate) struct ProgramCheck {
    probe: Option<ProgramProbe>,
    period: Duration,
    tracker: HealthTracker,
    /// True until the first success, which is enough for a program that has just started.
    is_starting: bool,
}

enum ProgramProbe {
    Network(HealthProbe),
    Command(SideShell, String),
}

impl ProgramCheck {
    pub fn new(args: &RunCheckArgs, shell: SideShell) -> Result<Self, UsageError> {
        let mut network = args.check.clone();
        match &mut network {
            Some(HealthProbe::Http(probe)) => probe.headers.clone_from(&args.check_header),
            _ if args.check_header.is_empty() => {}
            _ => {
                return Err(UsageError(
                    "--check-header needs --check with an http:// or https:// URL".to_owned(),
                ));
            }
        }
        let command = args.check_command.clone().map(|script| ProgramProbe::Command(shell, script));
        let failures = args.check_failures;
        let thresholds = Thresholds {
            successes: args.check_successes,
            failures_before_warning: failures,
            failures,
        };
        Ok(Self {
            probe: network.map(ProgramProbe::Network).or(command),
            period: args.check_period,
            tracker: HealthTracker::new(thresholds, HealthStatus::Passing),
            is_starting: true,
        })
    }

    /// Returns when the program is healthy. Reports each reason for the wait once.
    pub async fn healthy(&mut self, report: impl Fn(&str)) {
        let Some(probe) = &self.probe else { return };
        let mut reported = BTreeSet::new();
        loop {
            let result = probe.run(self.period).await;
            self.is_starting &= result.is_err();
            if !self.is_starting
                && self.tracker.record(status_of(&result)) == HealthStatus::Passing
                && result.is_ok()
            {
                return;
            }
            if let Err(error) = result
                && reported.insert(error.clone())
            {
                report(&error);
            }
            sleep(if self.is_starting { self.period.min(STARTUP_PERIOD) } else { self.period })
                .await;
        }
    }

    /// Returns when the program is no longer healthy, with the reason.
    pub async fn unhealthy(&mut self) -> String {
        let Some(probe) = &self.probe else { return pending().await };
        loop {
            sleep(self.period).await;
            let result = probe.run(self.period).await;
            if let (HealthStatus::Critical, Err(error)) =
                (self.tracker.record(status_of(&result)), result)
            {
                return error;
            }
        }
    }
}

impl ProgramProbe {
    async fn run(&self, limit: Duration) -> Result<(), String> {
        match self {
            Self::Network(probe) => {
                // A plain member cannot have a warning, so that counts as a failure.
                let result = probe.run(limit).await;
                if result.status == HealthStatus::Passing { Ok(()) } else { Err(result.output) }
            }
            Self::Command(shell, script) => match timeout(limit, shell.run(script)).await {
                Ok(Ok(status)) if status.success() => Ok(()),
                Ok(Ok(status)) => {
                    Err(format!("the check command failed ({status}); run it by hand to see why"))
                }
                Ok(Err(error)) => Err(format!("cannot run the check command: {error:#}")),
                Err(_) => Err(format!(
                    "the check command was killed after {limit:?}, which is --check-period"
                )),
            },
        }
    }
}

fn status_of(result: &Result<(), String>) -> HealthStatus {
    if result.is_ok() { HealthStatus::Passing } else { HealthStatus::Critical }
}

fn parse_probe(url: &str) -> Result<HealthProbe, &'static str> {
    let probe = match url.strip_prefix("tcp://") {
        Some(address) => HealthProbe::Tcp(address.to_owned()),
        None => HealthProbe::Http(HttpProbe {
            url: url.to_owned(),
            method: "GET".to_owned(),
            headers: Vec::new(),
            body: String::new(),
            // The certificate of a program on this machine is rarely issued for `localhost`.
            verifies_certificate: false,
            redirects: Redirects::Pass,
        }),
    };
    probe
        .validate()
        .map_err(|_| "expected http://HOST:PORT/PATH, https://HOST:PORT/PATH or tcp://HOST:PORT")?;
    Ok(probe)
}

fn parse_header(text: &str) -> Result<(String, String), &'static str> {
    match text.split_once(':') {
        Some((name, value))
            if HeaderName::try_from(name).is_ok() && HeaderValue::try_from(value).is_ok() =>
        {
            Ok((name.to_owned(), value.trim().to_owned()))
        }
        _ => Err("expected a name, a colon and a value, such as 'Host: shop.example.com'"),
    }
}

/// Parses a time from zero to one day.
pub(crate) fn parse_time(text: &str) -> Result<Duration, &'static str> {
    let time =
        text.parse::<SignedDuration>().ok().or((text == "0").then_some(SignedDuration::ZERO));
    let time = time
        .filter(|time| *time <= SignedDuration::from_hours(24))
        .and_then(|time| time.try_into().ok());
    time.ok_or("expected a time such as 500ms, 5s or 1m, up to 24h")
}

fn parse_period(text: &str) -> Result<Duration, &'static str> {
    Some(parse_time(text)?)
        .filter(|period| *period >= Duration::from_millis(10))
        .ok_or("expected at least 10ms")
}
