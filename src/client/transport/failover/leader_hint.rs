//! The leader that a busy client prefers, because a follower would forward each batch (protocol
//! H13).
//!
//! The hint is separate from the server that the client uses otherwise. A client that is not busy
//! therefore stays with its own server, and so do all stale reads, keep-alives and watches.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::servers::{SEARCH_PAUSE, ServerPosition};

/// The number of concurrent calls from which a client is busy.
const BUSY_CALLS_MIN: usize = 8;
/// The time for which a response of the leader extends the hint. It is short, because calls begin
/// at a leader that has gone silent until then.
const HINT_LIFETIME: Duration = Duration::from_millis(250);

/// What a client knows about the leader. A wrong hint is harmless, because followers forward.
#[derive(Debug, Default)]
pub(crate) struct LeaderHint {
    /// The number of calls in progress that need the leader.
    calls: AtomicUsize,
    /// The leader, and the time until which it is preferred.
    leader: Mutex<Option<(ServerPosition, Instant)>>,
    last_search: Mutex<Option<Instant>>,
}

/// A call that counts as in progress until this is dropped.
pub(crate) struct CountedCall<'a> {
    hint: &'a LeaderHint,
    pub is_client_busy: bool,
}

impl LeaderHint {
    pub fn begin_call(&self) -> CountedCall<'_> {
        let calls = self.calls.fetch_add(1, Relaxed) + 1;
        CountedCall { hint: self, is_client_busy: calls >= BUSY_CALLS_MIN }
    }

    pub fn leader(&self) -> Option<ServerPosition> {
        let (leader, until) = (*self.leader.lock())?;
        if Instant::now() < until { Some(leader) } else { None }
    }

    /// Records the result of a search.
    pub fn set_leader(&self, leader: Option<ServerPosition>) {
        *self.leader.lock() = leader.map(|leader| (leader, Instant::now() + HINT_LIFETIME));
    }

    /// Extends the hint if this server, which has responded to a busy client, is the leader.
    pub fn note_response(&self, server: ServerPosition) {
        if let Some((leader, until)) = &mut *self.leader.lock()
            && *leader == server
        {
            *until = Instant::now() + HINT_LIFETIME;
        }
    }

    /// Returns whether a search for the leader is due, and if so, counts it as begun.
    pub fn may_search(&self) -> bool {
        let mut last_search = self.last_search.lock();
        let is_due = last_search.is_none_or(|last| last.elapsed() >= SEARCH_PAUSE);
        if is_due {
            *last_search = Some(Instant::now());
        }
        is_due
    }
}

impl Drop for CountedCall<'_> {
    fn drop(&mut self) {
        self.hint.calls.fetch_sub(1, Relaxed);
    }
}
