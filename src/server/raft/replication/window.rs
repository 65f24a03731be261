//! Decides when a leader may send its next request to a follower (protocol C20).
//!
//! If each request waited for the previous response, a write could take two round trips. If the
//! leader sent every entry immediately, requests would queue at the follower, where each may cost a
//! disk sync. Entries should rather wait at the leader, where they share one request.
//!
//! The leader therefore keeps several requests in flight (the *window*), but sends them only as
//! fast as the follower's disk takes them. It estimates the disk's time as the response time beyond
//! the network's round trip. With a round trip of 200 ms:
//!
//! | response time | spacing | the leader sends                 |
//! |---------------|---------|----------------------------------|
//! | 250 ms        | 50 ms   | at most one request every 50 ms  |
//! | 500 ms        | 300 ms  | one request at a time            |

use std::collections::VecDeque;
use std::time::Duration;

use quorate_table::LOG_COMMAND_LEN_MAX;
use tokio::time::Instant;

use crate::raft::types::{LogId, Vote};

/// Maximum number of requests in flight. Their responses fit into any socket buffer, so a follower
/// never blocks on a leader that is blocked in sending.
pub const REQUESTS_MAX: usize = 64;
/// No further request is sent once this many bytes are in flight. It is the size of the largest
/// command (protocol C17).
pub const BYTES_MAX: usize = LOG_COMMAND_LEN_MAX;
/// The number of recent heartbeats from which the round-trip time is taken.
const SAMPLES_MAX: usize = 8;

/// The round-trip time of the network alone: that of the fastest recent heartbeat.
#[derive(Default)]
pub struct RoundTrip(VecDeque<Duration>);

impl RoundTrip {
    pub fn record(&mut self, sample: Duration) {
        self.0.push_front(sample);
        self.0.truncate(SAMPLES_MAX);
    }

    /// Returns the shortest recent sample, or zero before the first heartbeat.
    pub fn estimate(&self) -> Duration {
        self.0.iter().min().copied().unwrap_or_default()
    }
}

/// An AppendEntries request that awaits its response.
#[derive(Clone, Copy)]
pub struct SentAppend {
    /// The leader's vote, under which the request was sent.
    pub vote: Vote,
    /// The entry before the request's first one.
    pub previous: Option<LogId>,
    /// The last entry of the request, or `previous` if it has none.
    pub last: Option<LogId>,
    /// True if the follower must have `previous`, so that a conflict means that it has lost data.
    pub is_previous_acknowledged: bool,
    /// The size of the encoded request.
    pub bytes: usize,
    pub sent_at: Instant,
}

impl SentAppend {
    fn has_entries(&self) -> bool {
        self.last != self.previous
    }
}

/// The requests in flight to one follower, oldest first.
///
/// - Requests with entries are at least `spacing` apart.
/// - The oldest and the newest of them were sent within about one round trip, so a disk that
///   suddenly slows down gets few of them.
#[derive(Default)]
pub struct SendWindow {
    in_flight: VecDeque<SentAppend>,
    round_trip: Duration,
    /// The time that the last acknowledged entries took beyond the round trip. It includes any
    /// queueing, so a queue at the follower slows the leader down until the queue has drained.
    spacing: Duration,
}

impl SendWindow {
    pub fn new(round_trip: Duration) -> Self {
        Self { round_trip, ..Self::default() }
    }

    pub fn oldest(&self) -> Option<SentAppend> {
        self.in_flight.front().copied()
    }

    /// Returns the number of requests that were sent after the oldest.
    pub fn later_count(&self) -> u32 {
        self.in_flight.len().saturating_sub(1) as u32
    }

    /// Returns how long the next request has to wait, or `None` if it has to wait for a response.
    pub fn delay(&self, now: Instant) -> Option<Duration> {
        let bytes = self.in_flight.iter().map(|sent| sent.bytes).sum::<usize>();
        if self.in_flight.len() >= REQUESTS_MAX || bytes >= BYTES_MAX {
            return None;
        }

        // A request that carries only a commit index costs the follower no sync.
        let mut with_entries = self.in_flight.iter().filter(|sent| sent.has_entries());
        let Some(oldest) = with_entries.next() else { return Some(Duration::ZERO) };
        let newest = with_entries.next_back().unwrap_or(oldest);
        let due = newest.sent_at + self.spacing;

        // After a round trip, the oldest request's response has to show that the disk keeps up.
        if due >= oldest.sent_at + self.round_trip {
            return None;
        }
        Some(due.saturating_duration_since(now))
    }

    pub fn push(&mut self, sent: SentAppend) {
        self.in_flight.push_back(sent);
    }

    /// Removes the oldest request, whose response has just arrived, and adapts the spacing to its
    /// response time. `round_trip` is the latest estimate.
    pub fn complete(&mut self, round_trip: Duration, now: Instant) {
        let sent = self.in_flight.pop_front().expect("a response has a request");
        self.round_trip = round_trip;
        if sent.has_entries() {
            self.spacing = (now - sent.sent_at).saturating_sub(round_trip);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn entries(bytes: usize, sent_at: Instant) -> SentAppend {
        SentAppend {
            vote: Vote::new_committed(1, 1),
            previous: None,
            last: Some(LogId::new_term_index(1, 0)),
            is_previous_acknowledged: true,
            bytes,
            sent_at,
        }
    }

    /// Sends whenever the window allows it, to a follower that syncs once for each request.
    /// Returns the longest pause and the longest latency after a warm-up, in ms.
    fn run(round_trip_ms: u32, sync_ms: u32) -> (u128, u128) {
        let began = Instant::now();
        let mut window = SendWindow::new(round_trip_ms * MS);
        let mut responses = VecDeque::new();
        let mut last_sent = began;
        let mut pause = Duration::ZERO;
        let mut latency = Duration::ZERO;
        for now in (0..40_000).map(|ms| began + ms * MS) {
            if responses.pop_front_if(|due| *due <= now).is_some() {
                window.complete(round_trip_ms * MS, now);
            }
            if window.delay(now) != Some(Duration::ZERO) {
                continue;
            }

            window.push(entries(100, now));
            let disk_is_free = responses.back().copied().unwrap_or(now);
            let response = disk_is_free.max(now + round_trip_ms * MS) + sync_ms * MS;
            responses.push_back(response);
            if now > began + 20_000 * MS {
                pause = pause.max(now - last_sent);
                latency = latency.max(response - now);
            }
            last_sent = now;
        }
        (pause.as_millis(), latency.as_millis())
    }

    #[test]
    fn c20_a_response_is_needed_after_64_requests_or_2_mib_or_one_round_trip() {
        for (bytes, pause_ms, expected) in [(100, 0, 64), (512 * 1024, 0, 4), (100, 20, 11)] {
            let began = Instant::now();
            let mut window = SendWindow::new(200 * MS);
            let sent = (0..1_000).take_while(|number| {
                let now = began + number * pause_ms * MS;
                let may_send = window.delay(now).is_some();
                window.push(entries(bytes, now));
                may_send
            });
            assert_eq!(sent.count(), expected, "{bytes} bytes every {pause_ms} ms");
        }
    }

    #[test]
    fn c20_only_requests_with_entries_set_the_spacing_and_are_spaced() {
        let began = Instant::now();
        let at = |ms: u32| began + ms * MS;
        let commit_index = |ms| SentAppend { last: None, ..entries(100, at(ms)) };
        let mut window = SendWindow::new(200 * MS);
        window.push(entries(100, at(0)));
        window.complete(200 * MS, at(250));

        window.push(commit_index(250));
        assert_eq!(window.delay(at(250)), Some(Duration::ZERO));
        window.complete(200 * MS, at(450));

        window.push(entries(100, at(450)));
        assert_eq!(window.delay(at(450)), Some(50 * MS));
    }

    #[test]
    fn c20_the_round_trip_is_that_of_the_fastest_recent_heartbeat() {
        let mut round_trip = RoundTrip::default();
        for ms in [30, 10, 20] {
            round_trip.record(ms * MS);
        }
        assert_eq!(round_trip.estimate(), 10 * MS);

        for _ in 0..8 {
            round_trip.record(200 * MS);
        }
        assert_eq!(round_trip.estimate(), 200 * MS);
    }

    #[test]
    fn requests_follow_each_other_as_fast_as_the_disk_allows_and_never_queue() {
        for (round_trip_ms, sync_ms) in [(1, 10), (200, 10), (200, 50), (400, 30), (70, 200)] {
            let (pause, latency) = run(round_trip_ms, sync_ms);
            assert!(pause <= u128::from(2 * sync_ms), "{round_trip_ms}, {sync_ms}: {pause}");
            assert_eq!(latency, u128::from(round_trip_ms + sync_ms));
        }
    }
}
