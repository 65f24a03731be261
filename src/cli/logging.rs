//! Logging to standard error: filters, formats, and the suppression of repeated lines.

use std::collections::HashMap;
use std::fmt::{Debug, Write};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use quorate_agent::FRESHNESS;
use quorate_server::{AUDIT, AUDIT_WRITES, LogFormat, STDERR};
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Metadata, Subscriber, error, info, warn};
use tracing_subscriber::filter::FilterExt;
use tracing_subscriber::layer::{Context, Filter, Layer, SubscriberExt};
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, fmt};

/// The environment variable that holds the log filter.
pub const VARIABLE: &str = EnvFilter::DEFAULT_ENV;
/// The log filter of commands. openraft logs an error when a node stops or is removed, so it is
/// turned off and we report the reason ourselves.
pub const WARNINGS: &str = "warn,openraft=off";
/// The log filter of the referee, whose applications are meant to lose their servers.
#[cfg(feature = "referee")]
pub const REFEREE: &str = "warn,quorate_client=off";
/// The log filter of a node.
const EVENTS: &str = "info,openraft=off";
/// The log filter of local nodes, whose user sees their events on the live page. They are only for
/// trying things out, so they do not warn about a debug build.
pub const QUIET: &str =
    "warn,audit=warn,openraft=off,quorate_server::node::monitor=off,quorate::debug_build=off";
/// The log target of the warnings about a node's configuration, such as an unprotected port. They
/// are logged even if `RUST_LOG` has a lower default level, or names only other targets.
pub const CONFIGURATION: &str = "quorate::configuration";
/// How long repetitions of a line are suppressed.
const REPEAT_PERIOD: Duration = Duration::from_secs(60);
/// Maximum number of distinct lines that are tracked.
const CAUSES_MAX: usize = 1_000;
/// The log target of the summaries of suppressed lines.
const SUMMARY: &str = "quorate::repeated";
/// The log target of a node's state changes, which the monitor logs once each. They are never
/// suppressed, because the last line in the log would then show an outdated state.
const STATE_CHANGES: &str = "quorate_server::node::monitor";
/// The log target of reloads, which are state changes too. An operator waits for that line after
/// each step of a rotation.
const RELOADS: &str = "quorate_server::node::reload";

/// Starts the logging of a command, with this filter unless `RUST_LOG` has one.
pub fn start_for_command(default: &str) {
    let lines = fmt::layer().with_writer(|| &STDERR).with_ansi(false);
    tracing_subscriber::registry().with(lines.with_filter(filter(default))).init();
}

/// Starts the logging of a server or an agent, which logs events unless `RUST_LOG` is set.
pub fn start_for_node(format: LogFormat) {
    let lines = fmt::layer().with_writer(|| &STDERR).with_ansi(false);
    let lines = match format {
        LogFormat::Json => lines.json().flatten_event(true).boxed(),
        LogFormat::Text => lines.boxed(),
    };
    let (repeats, held) = Repeats::new();
    tracing_subscriber::registry()
        .with(lines.with_filter(filter(EVENTS).and(repeats.clone())))
        .init();
    thread::spawn(move || repeats.summarise(&held));
}

/// Returns the filter in `RUST_LOG`, or else `default`. The directive `audit=debug` enables the
/// audit of ordinary writes, which have a target of their own instead of that level. The audit log
/// ignores the default level.
fn filter(default: &str) -> EnvFilter {
    let translate = |directives: &str| {
        let full_audit = format!("{AUDIT}=info,{AUDIT_WRITES}=info");
        let directives = directives.replace("audit=debug", &full_audit);
        format!("{AUDIT}=info,{AUDIT_WRITES}=off,{CONFIGURATION}=warn,{directives}")
    };
    let configured = std::env::var(VARIABLE).unwrap_or_else(|_| default.to_owned());
    EnvFilter::try_new(translate(&configured))
        .unwrap_or_else(|_| EnvFilter::new(translate(default)))
}

/// The key of a repeated line: its text and its peer. The other fields differ each time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Cause {
    text: String,
    peer: String,
}

impl Visit for Cause {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        let text = match field.name() {
            "message" => &mut self.text,
            "peer" => &mut self.peer,
            _ => return,
        };
        write!(text, "{value:?}").expect("writing to a String cannot fail");
    }
}

/// A filter that suppresses and counts repetitions of recent lines.
#[derive(Clone)]
struct Repeats {
    recent: Arc<Mutex<HashMap<Cause, Recent>>>,
    /// Gets a message when there is something to summarise.
    held: Sender<()>,
}

struct Recent {
    logged: Instant,
    /// When the line last occurred, whether or not it was logged.
    latest: Instant,
    level: Level,
    suppressed: u64,
}

impl Repeats {
    fn new() -> (Self, Receiver<()>) {
        let (held, receiver) = channel();
        (Self { recent: Arc::default(), held }, receiver)
    }

    fn recent(&self) -> MutexGuard<'_, HashMap<Cause, Recent>> {
        self.recent.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Decides whether a line is to be logged.
    fn passes(&self, cause: Cause, level: Level, now: Instant) -> bool {
        let mut recent = self.recent();
        let is_old =
            |recent: &Recent| recent.suppressed == 0 && now - recent.logged >= REPEAT_PERIOD;
        if recent.len() >= CAUSES_MAX {
            recent.retain(|_, recent| !is_old(recent));
        }
        match recent.get_mut(&cause) {
            Some(known) if !is_old(known) => {
                known.suppressed += 1;
                known.latest = now;
                if known.suppressed == 1 {
                    // The receiver lives as long as the process.
                    let _ = self.held.send(());
                }
                false
            }
            Some(known) => {
                known.logged = now;
                true
            }
            None => {
                if recent.len() < CAUSES_MAX {
                    recent.insert(cause, Recent { logged: now, latest: now, level, suppressed: 0 });
                }
                true
            }
        }
    }

    /// Removes and returns the suppressed lines, oldest first. They may then be logged again.
    fn take(&self) -> Vec<(Cause, Recent)> {
        let mut taken =
            self.recent().extract_if(|_, recent| recent.suppressed > 0).collect::<Vec<_>>();
        taken.sort_by_key(|(_, recent)| recent.latest);
        taken
    }

    /// Periodically logs how often each line was suppressed, until the process exits.
    fn summarise(&self, held: &Receiver<()>) {
        while held.recv().is_ok() {
            thread::sleep(REPEAT_PERIOD);
            for (Cause { text, peer }, Recent { level, suppressed: times, .. }) in self.take() {
                let peer = (!peer.is_empty()).then_some(peer);
                match level {
                    Level::ERROR => {
                        error!(target: SUMMARY, times, peer, "repeated in the last minute: {text}")
                    }
                    Level::WARN => {
                        warn!(target: SUMMARY, times, peer, "repeated in the last minute: {text}")
                    }
                    _ => info!(target: SUMMARY, times, peer, "repeated in the last minute: {text}"),
                }
            }
        }
    }
}

impl<S: Subscriber + for<'a> LookupSpan<'a>> Filter<S> for Repeats {
    fn enabled(&self, _: &Metadata<'_>, _: &Context<'_, S>) -> bool {
        true
    }

    fn event_enabled(&self, event: &Event<'_>, _: &Context<'_, S>) -> bool {
        let level = *event.metadata().level();
        let target = event.metadata().target();
        // Debug lines are never suppressed, because debugging needs all of them.
        if level > Level::INFO
            || [SUMMARY, STATE_CHANGES, RELOADS, FRESHNESS, AUDIT, AUDIT_WRITES].contains(&target)
        {
            return true;
        }
        let mut cause = Cause::default();
        event.record(&mut cause);
        self.passes(cause, level, Instant::now())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_is_logged_once_a_minute_and_its_repeats_are_counted() {
        let (repeats, held) = Repeats::new();
        let began = Instant::now();
        let passes = |text: &str, peer: &str, seconds| {
            let cause = Cause { text: text.to_owned(), peer: peer.to_owned() };
            repeats.passes(cause, Level::WARN, began + Duration::from_secs(seconds))
        };
        assert!(passes("refused", "2", 0) && passes("refused", "3", 0) && passes("late", "2", 0));
        assert!(!passes("refused", "2", 1) && !passes("refused", "2", 59));
        assert!(held.try_recv().is_ok() && held.try_recv().is_err());
        assert!(passes("refused", "3", 60), "nothing was held back for a minute");
        // A line stays suppressed until its summary is taken.
        assert!(!passes("refused", "2", 60));
        let taken = repeats.take();
        assert_eq!(
            taken
                .iter()
                .map(|(cause, recent)| (cause.peer.as_str(), recent.suppressed))
                .collect::<Vec<_>>(),
            [("2", 3)]
        );
        assert!(passes("refused", "2", 61));
    }

    #[test]
    fn a_flood_of_distinct_lines_uses_bounded_memory_and_is_not_suppressed() {
        let (repeats, _held) = Repeats::new();
        let now = Instant::now();
        for at in 0..3 * CAUSES_MAX {
            assert!(repeats.passes(
                Cause { text: at.to_string(), peer: String::new() },
                Level::INFO,
                now
            ));
        }
        assert_eq!(repeats.recent().len(), CAUSES_MAX);
    }
}
