//! Logging to standard error: filters, formats, and the suppression of repeated lines.
//!
//! A server may retry a failed operation many times a second, and its log would then show nothing
//! else. So a server or an agent logs a line once, and only counts its repetitions. A background
//! thread logs the counts about once a minute. For example, if a warning occurs 500 times in a
//! minute, the log has the first warning, and later "repeated in the last minute: …" with
//! `times=499`.
//!
//! Lines count as equal if they have the same text and the same `peer` field.

use std::collections::HashMap;
use std::fmt::{Debug, Write};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorate_agent::FRESHNESS;
use quorate_process::STDERR;
use quorate_server::{AUDIT, AUDIT_WRITES, LogFormat};
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Metadata, Subscriber, error, info, warn};
use tracing_subscriber::filter::FilterExt;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields, format};
use tracing_subscriber::layer::{Context, Filter, Layer, SubscriberExt};
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, fmt};

/// The environment variable that holds the log filter.
pub const FILTER_VARIABLE: &str = EnvFilter::DEFAULT_ENV;

/// The log filter of commands. openraft logs an error when a node stops or is removed, so it is
/// turned off and we report the reason ourselves.
pub const COMMAND_FILTER: &str = "warn,openraft=off";
/// The log filter of the referee, whose applications are meant to lose their servers.
#[cfg(feature = "referee")]
pub const REFEREE_FILTER: &str = "warn,quorate_client=off";
/// The log filter of a server or an agent.
const NODE_FILTER: &str = "info,openraft=off";
/// The log filter of the nodes of `quorate dev`, whose user sees their events on the live page.
/// They are only for trying things out, so they do not warn about a debug build.
pub const LOCAL_NODE_FILTER: &str =
    "warn,audit=warn,openraft=off,quorate_server::node::monitor=off,quorate::debug_build=off";

/// The log target of the warnings about a node's configuration, such as an unprotected port. They
/// are logged even if `RUST_LOG` has a lower default level, or names only other targets.
pub const CONFIGURATION: &str = "quorate::configuration";
/// The log target of the summaries of suppressed lines.
const SUMMARY: &str = "quorate::repeated";
/// The log target of a node's state changes, which the monitor logs once each. They are never
/// suppressed, because the last line in the log would then show an outdated state.
const STATE_CHANGES: &str = "quorate_server::node::monitor";
/// The log target of reloads, which are state changes too. An operator waits for that line after
/// each step of a rotation.
const RELOADS: &str = "quorate_server::node::reload";
/// The targets whose every line matters: summaries, changes of state, and the audit log.
const NEVER_SUPPRESSED: [&str; 6] =
    [SUMMARY, STATE_CHANGES, RELOADS, FRESHNESS, AUDIT, AUDIT_WRITES];

/// The time for which repetitions of a line are suppressed.
const REPEAT_PERIOD: Duration = Duration::from_secs(60);
/// Maximum number of distinct lines that are tracked.
const LINES_MAX: usize = 1_000;

/// Starts the logging of a command, with this filter unless `RUST_LOG` has one.
pub fn start_for_command(default: &str) {
    let lines = fmt::layer().with_writer(|| &STDERR).with_ansi(false).event_format(CommandFormat);
    tracing_subscriber::registry().with(lines.with_filter(level_filter(default))).init();
}

/// The log format of a command. The warnings of the client library, such as that of a `lock` whose
/// servers are gone, are meant for the user, so they look like the command's own messages.
struct CommandFormat;

impl<S, N> FormatEvent<S, N> for CommandFormat
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut writer: format::Writer<'_>,
        event: &Event<'_>,
    ) -> std::fmt::Result {
        let metadata = event.metadata();
        if *metadata.level() != Level::WARN || !metadata.target().starts_with("quorate_client") {
            return format::Format::default().format_event(context, writer, event);
        }

        let mut line = LineKey::default();
        event.record(&mut line);
        writeln!(writer, "quorate: warning: {}", line.text)
    }
}

/// Starts the logging of a server or an agent, which logs events unless `RUST_LOG` is set.
pub fn start_for_node(format: LogFormat) {
    let lines = fmt::layer().with_writer(|| &STDERR).with_ansi(false);
    let lines = match format {
        LogFormat::Json => lines.json().flatten_event(true).boxed(),
        LogFormat::Text => lines.boxed(),
    };

    let (repeats, wakeups) = RepeatFilter::new();
    let filter = level_filter(NODE_FILTER).and(repeats.clone());
    tracing_subscriber::registry().with(lines.with_filter(filter)).init();
    thread::spawn(move || repeats.summarise_forever(&wakeups));
}

/// Returns the filter in `RUST_LOG`, or `default` if that variable is unset or invalid.
fn level_filter(default: &str) -> EnvFilter {
    if let Ok(configured) = std::env::var(FILTER_VARIABLE)
        && let Ok(filter) = EnvFilter::try_new(expand_directives(&configured))
    {
        return filter;
    }
    EnvFilter::new(expand_directives(default))
}

/// Adds the directives for the audit log and the configuration warnings, which ignore the default
/// level.
fn expand_directives(directives: &str) -> String {
    // Users enable the audit of ordinary writes with `audit=debug`, but those lines have a target
    // of their own instead of that level.
    let full_audit = format!("{AUDIT}=info,{AUDIT_WRITES}=info");
    let directives = directives.replace("audit=debug", &full_audit);

    // The user's directives come last, so that they override ours.
    format!("{AUDIT}=info,{AUDIT_WRITES}=off,{CONFIGURATION}=warn,{directives}")
}

/// The fields by which a repeated line is recognised. The other fields differ each time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct LineKey {
    text: String,
    /// The `peer` field, or empty if the line has none.
    peer: String,
}

impl Visit for LineKey {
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
///
/// - At most [`LINES_MAX`] lines are tracked, so that a flood of distinct lines cannot exhaust the
///   memory. A line for which there is no room is logged every time.
/// - A line with suppressed repetitions is tracked until its summary is due, so no count is lost.
#[derive(Clone)]
struct RepeatFilter {
    recent: Arc<Mutex<HashMap<LineKey, RecentLine>>>,
    /// Wakes the thread that logs the summaries.
    wakeups: Sender<()>,
}

struct RecentLine {
    /// The last time that the line was logged.
    logged_at: Instant,
    /// The time of the last suppressed repetition, or else of the first occurrence.
    seen_at: Instant,
    level: Level,
    /// The number of repetitions that await a summary.
    suppressed: u64,
}

impl RecentLine {
    /// Returns whether the line may be logged again, or forgotten.
    fn is_expired(&self, now: Instant) -> bool {
        self.suppressed == 0 && now - self.logged_at >= REPEAT_PERIOD
    }
}

impl RepeatFilter {
    /// Creates a filter, and the receiver for [`Self::summarise_forever`].
    fn new() -> (Self, Receiver<()>) {
        let (wakeups, receiver) = channel();
        (Self { recent: Arc::default(), wakeups }, receiver)
    }

    /// Records an occurrence of a line, and returns whether to log it.
    fn admit(&self, key: LineKey, level: Level, now: Instant) -> bool {
        let mut recent = self.recent.lock();
        if recent.len() >= LINES_MAX {
            recent.retain(|_, line| !line.is_expired(now));
        }

        // A new line is always logged, even if there is no room to track it.
        let Some(line) = recent.get_mut(&key) else {
            if recent.len() < LINES_MAX {
                let line = RecentLine { logged_at: now, seen_at: now, level, suppressed: 0 };
                recent.insert(key, line);
            }
            return true;
        };
        if line.is_expired(now) {
            line.logged_at = now;
            return true;
        }

        // The first repetition requests a summary. The receiver lives as long as the process.
        line.suppressed += 1;
        line.seen_at = now;
        if line.suppressed == 1 {
            let _ = self.wakeups.send(());
        }
        false
    }

    /// Logs how often each line was suppressed, one period after each wakeup.
    fn summarise_forever(&self, wakeups: &Receiver<()>) {
        while wakeups.recv().is_ok() {
            thread::sleep(REPEAT_PERIOD);
            for (key, line) in self.take_suppressed() {
                log_summary(key, &line);
            }
        }
    }

    /// Removes and returns the suppressed lines, oldest first. They may then be logged again.
    fn take_suppressed(&self) -> Vec<(LineKey, RecentLine)> {
        let mut taken =
            self.recent.lock().extract_if(|_, line| line.suppressed > 0).collect::<Vec<_>>();
        taken.sort_by_key(|(_, line)| line.seen_at);
        taken
    }
}

fn log_summary(key: LineKey, line: &RecentLine) {
    let message = format!("repeated in the last minute: {}", key.text);
    let peer = if key.peer.is_empty() { None } else { Some(key.peer) };
    let times = line.suppressed;

    // The macros of `tracing` need a constant level.
    match line.level {
        Level::ERROR => error!(target: SUMMARY, times, peer, "{message}"),
        Level::WARN => warn!(target: SUMMARY, times, peer, "{message}"),
        _ => info!(target: SUMMARY, times, peer, "{message}"),
    }
}

impl<S: Subscriber + for<'a> LookupSpan<'a>> Filter<S> for RepeatFilter {
    // The decision needs the text of a line, which only `event_enabled` can see.
    fn enabled(&self, _: &Metadata<'_>, _: &Context<'_, S>) -> bool {
        true
    }

    fn event_enabled(&self, event: &Event<'_>, _: &Context<'_, S>) -> bool {
        let level = *event.metadata().level();
        let target = event.metadata().target();

        // Debug lines are never suppressed, because debugging needs all of them.
        let is_debug_line = level > Level::INFO;
        if is_debug_line || NEVER_SUPPRESSED.contains(&target) {
            return true;
        }

        let mut key = LineKey::default();
        event.record(&mut key);
        self.admit(key, level, Instant::now())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_is_logged_once_a_minute_and_its_repeats_are_counted() {
        let (repeats, wakeups) = RepeatFilter::new();
        let began = Instant::now();
        let passes = |text: &str, peer: &str, seconds| {
            let key = LineKey { text: text.to_owned(), peer: peer.to_owned() };
            repeats.admit(key, Level::WARN, began + Duration::from_secs(seconds))
        };
        assert!(passes("refused", "2", 0) && passes("refused", "3", 0) && passes("late", "2", 0));
        assert!(!passes("refused", "2", 1) && !passes("refused", "2", 59));
        assert!(wakeups.try_recv().is_ok() && wakeups.try_recv().is_err());
        assert!(passes("refused", "3", 60), "nothing was held back for a minute");
        // A line stays suppressed until its summary is taken.
        assert!(!passes("refused", "2", 60));
        let taken = repeats.take_suppressed();
        assert_eq!(
            taken
                .iter()
                .map(|(key, line)| (key.peer.as_str(), line.suppressed))
                .collect::<Vec<_>>(),
            [("2", 3)]
        );
        assert!(passes("refused", "2", 61));
    }

    #[test]
    fn a_flood_of_distinct_lines_uses_bounded_memory_and_is_not_suppressed() {
        let (repeats, _wakeups) = RepeatFilter::new();
        let now = Instant::now();
        for at in 0..3 * LINES_MAX {
            assert!(repeats.admit(
                LineKey { text: at.to_string(), peer: String::new() },
                Level::INFO,
                now
            ));
        }
        assert_eq!(repeats.recent.lock().len(), LINES_MAX);
    }
}
