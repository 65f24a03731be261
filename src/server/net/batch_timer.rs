//! Decides when pending requests are sent together as one batch.
//!
//! A batch saves work under heavy load, but only adds latency under light load. So the first three
//! requests of an interval are sent immediately. The fourth *opens* a batch, which collects
//! requests until the interval ends. For example, with an interval of 50 ms:
//!
//! ```text
//! request arrives at   0   10   20   30   40   70   120
//! request is sent at   0   10   20   50   50   100  120
//! ```
//!
//! The batch at 50 has two requests, so the next batch opens immediately. The batch at 100 has only
//! one, so requests are sent individually again.

/// Maximum number of requests in one interval that are sent individually.
const SINGLE_REQUESTS_MAX: usize = 3;

/// The timer of one stream of requests. The caller keeps the requests and sends them. All times are
/// milliseconds since an arbitrary epoch.
#[derive(Clone, Debug)]
pub struct BatchTimer {
    interval_ms: u64,
    /// The start of the interval in which requests are counted.
    interval_start_ms: u64,
    /// The number of requests in that interval.
    requests: usize,
    /// The time at which the open batch is sent, if one is open. It is at most one interval after
    /// the batch was opened, which bounds the added latency.
    batch_due_ms: Option<u64>,
}

impl BatchTimer {
    pub fn new(interval_ms: u64) -> Self {
        Self { interval_ms, interval_start_ms: 0, requests: 0, batch_due_ms: None }
    }

    /// Counts a new request, and returns the time at which to send it.
    pub fn add_request(&mut self, now_ms: u64) -> u64 {
        if let Some(due_ms) = self.batch_due_ms {
            return due_ms.max(now_ms);
        }

        if now_ms >= self.interval_start_ms + self.interval_ms {
            self.interval_start_ms = now_ms;
            self.requests = 0;
        }

        debug_assert!(self.requests <= SINGLE_REQUESTS_MAX, "{} requests, no batch", self.requests);
        self.requests += 1;
        if self.requests > SINGLE_REQUESTS_MAX {
            self.batch_due_ms = Some(self.interval_start_ms + self.interval_ms);
        }
        self.batch_due_ms.unwrap_or(now_ms)
    }

    /// Records that `count` requests have been sent together. Does nothing unless a batch is open.
    pub fn end_batch(&mut self, count: usize, now_ms: u64) {
        if self.batch_due_ms.is_none() {
            return;
        }

        self.interval_start_ms = now_ms;
        self.requests = 0;

        // A batch of one suggests a client that awaits each response before it sends again. Another
        // batch would only delay that client.
        self.batch_due_ms = if count > 1 { Some(now_ms + self.interval_ms) } else { None };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates a minute in which each client sends a request every `period_ms`. Returns the
    /// number of batches, and the longest time that a request waited.
    fn independent_clients(callers: u64, period_ms: u64) -> (usize, u64) {
        let mut timer = BatchTimer::new(50);
        let mut batches = 0;
        let mut longest_ms = 0;
        let mut waiting: Vec<(u64, u64)> = Vec::new();
        for now in 0..60_000 {
            if (now * callers).is_multiple_of(period_ms) {
                waiting.push((now, timer.add_request(now)));
            }
            if waiting.iter().any(|(_, due)| *due <= now) {
                longest_ms = longest_ms.max(now - waiting[0].0);
                timer.end_batch(waiting.len(), now);
                waiting.clear();
                batches += 1;
            }
        }
        (batches, longest_ms)
    }

    #[test]
    fn requests_are_batched_only_under_load() {
        assert_eq!(independent_clients(10, 1_000), (600, 0));
        let (batches, longest_ms) = independent_clients(100, 1_000);
        assert!(batches < 1_400, "{batches} for 6,000 calls");
        assert!(longest_ms <= 50, "{longest_ms} ms");
    }

    #[test]
    fn a_sequential_client_is_hardly_slowed_down() {
        let mut timer = BatchTimer::new(50);
        let mut now = 0;
        let mut calls = 0;
        while now < 10_000 {
            now = timer.add_request(now).max(now);
            timer.end_batch(1, now);
            // The response takes a millisecond.
            now += 1;
            calls += 1;
        }
        assert!(calls > 500, "{calls} in ten seconds");
    }
}
