//! Expires leases while this node leads (protocol C4, C5 and C16).
//!
//! When a lease's holder stops sending keep-alives, the lease and its entries have to be deleted on
//! all nodes. Only the leader has the timers, so it proposes the expiry as a log command. In each
//! term in which this node leads, [`LeaseExpiry`] does the following:
//!
//! 1. It waits until the first entry of the term is applied, and starts a timer for every lease.
//! 2. It proposes the expiry of the leases that are due, one log entry at a time.
//! 3. It expires nothing during an *outage*, a time without a quorum, because holders cannot renew
//!    then. Afterwards, it extends the deadlines.
//! 4. It deletes a lease with more than [`EXPIRE_RELEASES_MAX`] entries in several log entries.
//! 5. It logs a tick every second while a lease lingers (protocol C24).
//!
//! An expiry is proposed for the term in which the timer fired, and is never forwarded. openraft
//! checks that term when it appends the entry, so a former leader that resumes after a pause cannot
//! expire a lease that its successor has renewed.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use quorate_api::injected_bugs::InjectedBugs;
use quorate_api::{UnixMillis, injected};
use quorate_table::{EXPIRE_RELEASES_MAX, LINGER_TICK_MS, LogCommand, is_linger_timer};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use super::timers::{EXPIRY_RETRY_DELAY, LeaseClock, LeaseTimers};
use crate::env::Env;
use crate::metrics::Counter;
use crate::raft::election::leadership::Leadership;
use crate::raft::election::timing::Timing;
use crate::raft::requests::propose::propose_internal;
use crate::raft::requests::quorum_disks::QuorumDisks;
use crate::raft::state_machine::{Raft, StateView};
use crate::raft::storage::disk_budget::DiskCapacity;
use crate::raft::storage::log::store::LogStore;
use crate::registry::CommandFailure;

/// The task that expires leases whose TTL has elapsed.
pub struct LeaseExpiry {
    pub env: Env,
    pub raft: Raft,
    /// The state that this node has applied, with the table of leases.
    pub view: StateView,
    /// The lease timers, which are shared with the keep-alive handler.
    pub clock: Arc<LeaseClock>,
    /// The metric that counts expired leases.
    pub expired: Counter,
    pub leadership: Arc<Leadership>,
    /// The log, which shows whether this node's disk hangs.
    pub log: LogStore,
    pub disks: Arc<QuorumDisks>,
    pub timing: Timing,
    pub bugs: InjectedBugs,
}

impl LeaseExpiry {
    /// Runs the timers in each term in which this node leads, until the node stops.
    pub async fn run(self) {
        let mut role_changes = self.leadership.role_changes();
        loop {
            let leading_term = self.leadership.leading_term();
            if let Some(term) = leading_term {
                // Buffer lease events before reading the table, so that the timers miss none.
                self.clock.begin_loading();

                // Once an entry of this term is applied, the table has everything that former
                // leaders committed, including their expiries.
                if self.wait_for_first_entry(term, &mut role_changes).await {
                    let Some(timers) = self.build_timers(term).await else { return };
                    self.clock.start(timers);
                    self.expire_while_leading(term, &mut role_changes).await;
                }

                self.clock.stop();
            }

            // This node may already lead in a later term, and then must not wait for a change.
            if self.leadership.leading_term() != leading_term {
                continue;
            }
            if role_changes.changed().await.is_err() {
                return;
            }
        }
    }

    /// Waits until an entry of this term is applied. Returns false if the leadership is lost first.
    async fn wait_for_first_entry(
        &self,
        term: u64,
        role_changes: &mut watch::Receiver<()>,
    ) -> bool {
        let applied = self.view.wait_until(|state| state.applied_term() == term);
        tokio::pin!(applied);

        loop {
            tokio::select! {
                applied = &mut applied => return applied.is_ok(),
                changed = role_changes.changed() => {
                    if changed.is_err() || self.leadership.leading_term() != Some(term) {
                        return false;
                    }
                }
            }
        }
    }

    /// Builds a timer for each lease in the table. Returns `None` if the thread fails.
    async fn build_timers(&self, term: u64) -> Option<LeaseTimers> {
        // Building timers for a million leases takes a second, so use another thread.
        let table = self.view.now().table.clone();
        let build = move || LeaseTimers::new(term, table.leases(), Instant::now());
        self.env.spawn_blocking(build).await.ok()
    }

    /// Expires leases until this node no longer leads in this term.
    async fn expire_while_leading(&self, term: u64, role_changes: &mut watch::Receiver<()>) {
        let mut checked_at = Instant::now();
        let mut quorum_seen_at = checked_at;
        let mut has_quorum = true;

        // At most one expiry is in flight. This loop polls it, instead of awaiting it, so that the
        // quorum is still checked while the expiry cannot commit.
        let mut pending_expiry = None;

        // The deletion of large leases and the ticks run beside the expiries, and end with them.
        let deleting = self.finish_deletions(term);
        let ticking = self.log_ticks(term);
        tokio::pin!(deleting, ticking);

        while self.leadership.leading_term() == Some(term) {
            let Some(next_due) = self.clock.timers(|timers| timers.next_check(checked_at)) else {
                return;
            };

            // Check the quorum once per heartbeat interval, even if no lease is due, so that a long
            // gap between two successful checks means an outage. Wake up earlier for a lease only
            // if its expiry could be proposed.
            let next_heartbeat = checked_at + self.timing.heartbeat;
            let check_at = if has_quorum && pending_expiry.is_none() {
                next_due.min(next_heartbeat)
            } else {
                next_heartbeat
            };

            tokio::select! {
                never = &mut deleting => match never {},
                never = &mut ticking => match never {},
                changed = role_changes.changed() => if changed.is_err() { return },
                () = sleep_until(check_at) => {
                    checked_at = Instant::now();
                    has_quorum = self.track_quorum(&mut quorum_seen_at, checked_at);

                    // Without a quorum, holders cannot renew, so no lease expires (protocol C16).
                    if has_quorum && pending_expiry.is_none() {
                        let due = self.take_due(term, checked_at);
                        if !due.is_empty() {
                            pending_expiry = Some(Box::pin(self.expire(term, due)));
                        }
                    }
                }
                () = async { pending_expiry.as_mut().expect("only then").await },
                    if pending_expiry.is_some() => pending_expiry = None,
            }
        }
    }

    /// Returns whether this leader has a quorum with working disks. If so, advances
    /// `quorum_seen_at`, and extends the deadlines if the last quorum was seen so long ago that
    /// there was an outage. A pause of this process looks the same, and counts as an outage too.
    fn track_quorum(&self, quorum_seen_at: &mut Instant, now: Instant) -> bool {
        if injected!(self.bugs, ExpireDuringOutage) {
            return true;
        }

        let silence = self.leadership.working_quorum_silence(self.log.stall());
        if silence >= self.timing.heartbeat * 2 {
            return false;
        }

        let outage = now - *quorum_seen_at;
        *quorum_seen_at = now;
        if outage >= self.timing.election_max {
            // The quorum is checked once per heartbeat interval, so it may be back for that long.
            let lag = self.timing.heartbeat;
            self.clock.timers(|timers| timers.resume_after_outage(outage, lag, now));
        }
        true
    }

    /// Returns the leases for the next expiry. From now on, keep-alives no longer extend them.
    fn take_due(&self, term: u64, now: Instant) -> Vec<u64> {
        let state = self.view.now();
        let entry_count =
            |number| state.table.lease_numbered(number).map_or(0, |facts| facts.entries);
        self.clock
            .timers_in_term(term, |timers| timers.take_due(now, entry_count))
            .unwrap_or_default()
    }

    fn needs_several_log_entries(&self, lease: u64) -> bool {
        self.view.now().table.lease_numbered(lease).is_some_and(|facts| facts.is_long())
    }

    /// Proposes the expiry of these leases, and waits for the outcome.
    async fn expire(&self, term: u64, leases: Vec<u64>) {
        // A lease with too many entries for one log entry is always selected alone. This log
        // command begins its deletion, and `finish_deletions` completes it.
        let log_command = match leases[..] {
            [lease] if self.needs_several_log_entries(lease) => self.release_command(lease),
            _ => LogCommand::Expire { leases: leases.clone(), at: self.wall_time() },
        };

        match propose_internal(&self.raft, term, &log_command).await {
            // The state machine has already removed the timers of these leases.
            Ok(()) => {
                let expired = leases.iter().filter(|number| !is_linger_timer(**number));
                self.expired.inc_by(expired.count() as u64);
            }

            // The entry was not appended, so the leases may be renewed until the retry.
            Err(CommandFailure::NotApplied(_)) => self.clock.postpone(term, &leases),

            // The leases stay in the expiring state until the entry is applied or the leadership is
            // lost.
            Err(CommandFailure::Unknown(reason)) => {
                tracing::warn!(
                    "the outcome of expiring {} leases is unknown: {reason:?}",
                    leases.len()
                )
            }
        }
    }

    /// Deletes the remaining entries of expired or revoked leases that are too large for one log
    /// entry. This includes deletions that began under a former leader.
    async fn finish_deletions(&self, term: u64) -> Infallible {
        let mut clock_changed = self.clock.subscribe();
        loop {
            clock_changed.borrow_and_update();

            // A lease is *ending* if clients no longer see it, but some of its entries remain.
            let next = self.view.now().table.ending().first();
            match next {
                Some(lease) => {
                    if propose_internal(&self.raft, term, &self.release_command(lease))
                        .await
                        .is_err()
                    {
                        sleep(EXPIRY_RETRY_DELAY).await;
                    }
                }
                None => clock_changed.changed().await.expect("the clock is held here"),
            }
        }
    }

    /// Logs the progress of the leases that linger. At cluster version 4, each tick is rejected.
    ///
    /// A tick is due a whole period after the previous one was due, and not before that one was
    /// committed, under any leader. The table relies on both, so that no lease lingers too briefly.
    async fn log_ticks(&self, term: u64) -> Infallible {
        let mut due = self.clock.ticked_at().unwrap_or_else(Instant::now);
        loop {
            due = Instant::now().max(due + Duration::from_millis(LINGER_TICK_MS));
            sleep_until(due).await;

            // The last space of a disk is for the deletions that free it.
            if self.view.now().table.lingering_len() > 0
                && matches!(self.disks.capacity_for_admission(), DiskCapacity::Table(_))
                && self.disks.own().may_append()
            {
                let _ = propose_internal(&self.raft, term, &LogCommand::Tick).await;
            }
        }
    }

    /// Returns the log command that deletes as many of a lease's entries as one log entry may.
    fn release_command(&self, lease: u64) -> LogCommand {
        LogCommand::Release { lease, entries_max: EXPIRE_RELEASES_MAX, at: self.wall_time() }
    }

    fn wall_time(&self) -> Option<UnixMillis> {
        Some(UnixMillis(self.env.clock.wall_ms()))
    }
}
