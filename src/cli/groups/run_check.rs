//! The health check of `quorate run`, which decides when the program belongs in its group.
//!
//! A *probe* is one test of the program: an HTTP request, a TCP connection or a shell command. The
//! check repeats its probe, and changes its verdict only after several equal results in a row, so
//! that a single slow response does not take the program out of its group. The network probes and
//! the counting are those of the agent.

#![deny(clippy::print_stderr, clippy::print_stdout)]

use std::collections::BTreeSet;
use std::future::pending;
use std::time::Duration;

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use hyper::header::{HeaderName, HeaderValue};
use jiff::SignedDuration;
use quorate_agent::{HealthProbe, HealthStatus, HealthTracker, HttpProbe, Redirects, Thresholds};
use quorate_input::number;
use tokio::time::{sleep, timeout};

use crate::cli::connect::UsageError;
use crate::cli::program::SideShell;

/// The longest pause between two checks of a program that has never been healthy.
const STARTUP_PERIOD: Duration = Duration::from_secs(1);
/// The smallest value of `--check-period`.
const PERIOD_MIN: Duration = Duration::from_millis(10);
/// The largest time that a flag accepts.
const TIME_MAX: SignedDuration = SignedDuration::from_hours(24);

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
    /// The pause between two probes, and the timeout of each.
    period: Duration,
    /// The verdict, and the counts of consecutive results. It starts as passing, and ignores the
    /// failures of a program that is still starting. The first success is therefore enough to join.
    tracker: HealthTracker,
    /// True until the first success.
    is_starting: bool,
}

enum ProgramProbe {
    Network(HealthProbe),
    Command { shell: SideShell, script: String },
}

impl ProgramCheck {
    pub fn new(args: &RunCheckArgs, shell: SideShell) -> Result<Self, UsageError> {
        let probe = ProgramProbe::from_args(args, shell)?;

        // A member is either in its group or not, so there is no stage of warning.
        let thresholds = Thresholds {
            successes: args.check_successes,
            failures_before_warning: args.check_failures,
            failures: args.check_failures,
        };
        Ok(Self {
            probe,
            period: args.check_period,
            tracker: HealthTracker::new(thresholds, HealthStatus::Passing),
            is_starting: true,
        })
    }

    /// Probes until the program is healthy. Passes each distinct failure to `report` once.
    pub async fn wait_until_healthy(&mut self, report: impl Fn(&str)) {
        let Some(probe) = &self.probe else { return };

        let mut reported = BTreeSet::new();
        loop {
            let result = probe.run(self.period).await;
            if result.is_ok() {
                self.is_starting = false;
            }

            if !self.is_starting {
                let verdict = self.tracker.record(status_of(&result));
                if verdict == HealthStatus::Passing && result.is_ok() {
                    return;
                }
            }

            if let Err(error) = result
                && reported.insert(error.clone())
            {
                report(&error);
            }

            let pause =
                if self.is_starting { self.period.min(STARTUP_PERIOD) } else { self.period };
            sleep(pause).await;
        }
    }

    /// Probes until the program is no longer healthy, and returns the last failure.
    pub async fn wait_until_unhealthy(&mut self) -> String {
        let Some(probe) = &self.probe else { return pending().await };

        loop {
            sleep(self.period).await;
            let result = probe.run(self.period).await;
            let verdict = self.tracker.record(status_of(&result));
            if verdict == HealthStatus::Critical
                && let Err(error) = result
            {
                return error;
            }
        }
    }
}

impl ProgramProbe {
    /// Returns the probe of `--check` or `--check-command`, if there is one.
    fn from_args(args: &RunCheckArgs, shell: SideShell) -> Result<Option<Self>, UsageError> {
        let mut network = args.check.clone();
        if let Some(HealthProbe::Http(probe)) = &mut network {
            probe.headers.clone_from(&args.check_header);
        } else if !args.check_header.is_empty() {
            return Err("--check-header needs --check with an http:// or https:// URL".into());
        }

        if let Some(probe) = network {
            return Ok(Some(Self::Network(probe)));
        }
        Ok(args.check_command.clone().map(|script| Self::Command { shell, script }))
    }

    /// Tests the program once. An error describes the failure to the user.
    async fn run(&self, limit: Duration) -> Result<(), String> {
        match self {
            Self::Network(probe) => {
                // A plain member cannot have a warning, so a warning counts as a failure.
                let result = probe.run(limit).await;
                if result.status == HealthStatus::Passing { Ok(()) } else { Err(result.output) }
            }
            Self::Command { shell, script } => run_script(shell, script, limit).await,
        }
    }
}

async fn run_script(shell: &SideShell, script: &str, limit: Duration) -> Result<(), String> {
    // The timeout drops the shell's future, which kills the command.
    let Ok(result) = timeout(limit, shell.run(script)).await else {
        return Err(format!(
            "the check command was killed after {limit:?}, which is --check-period"
        ));
    };

    match result {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => {
            Err(format!("the check command failed ({status}); run it by hand to see why"))
        }
        Err(error) => Err(format!("cannot run the check command: {error:#}")),
    }
}

fn status_of(result: &Result<(), String>) -> HealthStatus {
    if result.is_ok() { HealthStatus::Passing } else { HealthStatus::Critical }
}

fn parse_probe(url: &str) -> Result<HealthProbe, &'static str> {
    let probe = match url.strip_prefix("tcp://") {
        Some(address) => HealthProbe::Tcp(address.to_owned()),
        None => HealthProbe::Http(HttpProbe {
            server_name: None,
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
    const EXPECTED: &str = "expected a time such as 500ms, 5s or 1m, up to 24h";

    // Zero is the only time that needs no unit.
    if text == "0" {
        return Ok(Duration::ZERO);
    }
    match text.parse::<SignedDuration>() {
        // The conversion rejects a negative time.
        Ok(time) if time <= TIME_MAX => Duration::try_from(time).map_err(|_| EXPECTED),
        _ => Err(EXPECTED),
    }
}

fn parse_period(text: &str) -> Result<Duration, &'static str> {
    let period = parse_time(text)?;
    if period < PERIOD_MIN {
        return Err("expected at least 10ms");
    }
    Ok(period)
}
