//! The last renewals of the sessions that this agent has served, for the history of their locks.
//!
//! A new leader restores the full TTL of every lease, so after an outage only the agent knows that
//! a client had failed to renew its session. Nothing but the history depends on these records.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::session_id::SessionId;

/// Maximum number of sessions that are remembered.
const SESSIONS_MAX: usize = 4_096;

#[derive(Debug, Default)]
pub(super) struct Renewals(Mutex<BTreeMap<SessionId, LastRenewal>>);

#[derive(Debug)]
struct LastRenewal {
    succeeded_at: Instant,
    has_failed_since: bool,
}

/// The state of the renewals of a session within its last TTL.
pub(super) enum Renewed {
    /// One has succeeded, or the agent does not remember the session.
    InTime,
    /// The client has tried in vain.
    Failed,
    /// The client has not tried through this agent.
    NotHere,
}

impl Renewals {
    pub fn note_success(&self, session: SessionId) {
        let mut sessions = self.0.lock();
        sessions
            .insert(session, LastRenewal { succeeded_at: Instant::now(), has_failed_since: false });

        // Clients need not destroy their sessions, so the older half is forgotten.
        if sessions.len() > SESSIONS_MAX {
            let mut times = Vec::from_iter(sessions.values().map(|last| last.succeeded_at));
            let (_, median, _) = times.select_nth_unstable(SESSIONS_MAX / 2);
            sessions.retain(|_, last| last.succeeded_at > *median);
        }
    }

    pub fn note_failure(&self, session: SessionId) {
        if let Some(last) = self.0.lock().get_mut(&session) {
            last.has_failed_since = true;
        }
    }

    pub fn forget(&self, session: SessionId) {
        self.0.lock().remove(&session);
    }

    pub fn check(&self, session: SessionId) -> Renewed {
        match self.0.lock().get(&session) {
            Some(last) if last.succeeded_at.elapsed() > session.settings().ttl => {
                if last.has_failed_since { Renewed::Failed } else { Renewed::NotHere }
            }
            Some(_) | None => Renewed::InTime,
        }
    }
}
