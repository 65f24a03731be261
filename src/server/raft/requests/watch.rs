//! Streams the changes of the table to a watcher, in `cp`.
//!
//! The state machine appends each revision's changes to a bounded history ([`Feed`]), and never
//! waits for a watcher. Each [`RaftWatch`] reads that history at its own speed, and sends the
//! changes that match its filter, in order. A watch that asks for the initial state looks like
//! this:
//!
//! ```text
//! state, state, ...   the matching entries at revision 41, in pages
//! synced     at 41    the initial state is complete
//! change     at 42
//! change     at 45    revisions 43 and 44 did not match the filter
//! progress   at 50    sent periodically: nothing else has matched up to here
//! ```
//!
//! The number is the watcher's *position*. All nodes apply the same revisions, so a watcher can
//! resume there at any node whose history still has the next revision. A history begins no earlier
//! than the snapshot that the node started from or was sent.
//!
//! If the history lacks changes that a watcher needs, the watcher gets one of two events. After a
//! *resync*, the stream continues with new changes, and the client has to read the state again. An
//! *overflow* ends the stream of a client that was too slow to catch up in the first place.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use quorate_api::{ChangeSet, Filter, Position, Revision, WatchEvent, WatchMessage};
use quorate_table::Table;
use tokio::sync::watch;
use tokio::time::Instant;

use super::state_pages::StatePages;
use crate::feed::{Continuation, Feed, FeedEvent, FollowError, Gone, Reader, StatePin};
use crate::raft::election::status::{LeaderStatus, LeaderStatusReader, StatusChange};
use crate::registry::{StreamBacklog, WatchFailure, WatchItem, WatchLag, WatchStream};

/// Maximum number of events that a watcher fetches from the history and buffers at a time.
const FETCH_LEN_MAX: usize = 64;
/// The estimated memory that an old version of the table keeps alive, for each byte of later
/// events. Versions share a tree, and a change copies not only its entry, but also the nodes above.
const PINNED_FACTOR: usize = 8;

/// The parts of a node that watches read from.
#[derive(Clone)]
pub struct WatchSource {
    /// The [`cluster_hash`] in this cluster's positions.
    pub cluster: u32,
    /// The history of recent changes. Each event's number is its revision.
    pub feed: Feed<ChangeSet>,
    pub leader_status: watch::Receiver<LeaderStatus>,
    /// Time between two progress messages.
    pub progress_period: Duration,
}

/// Returns the number that identifies a cluster in positions. It is a hash, because every client
/// sees it, and the cluster id itself would help an attacker to impersonate a peer.
pub fn cluster_hash(cluster: &str) -> u32 {
    let hash = ring::digest::digest(&ring::digest::SHA256, cluster.as_bytes());
    u32::from_be_bytes(*hash.as_ref().first_chunk().expect("a hash has 32 bytes"))
}

impl WatchSource {
    /// Returns whether a position belongs to another cluster.
    pub fn is_foreign(&self, position: &Position) -> bool {
        position.cluster.is_some_and(|cluster| cluster != self.cluster)
    }

    /// Watches the changes after this table's revision. With `initial`, the table's entries are
    /// sent first.
    pub fn watch_after_state(&self, table: Table, filter: Filter, initial: bool) -> RaftWatch {
        let next = table.revision() + 1;
        let stage = if initial {
            Stage::State(Box::new(StatePages::new(table, &filter)), Arc::new(self.feed.pin_state()))
        } else {
            Stage::Changes
        };
        self.new_watch(filter, next, stage)
    }

    /// Watches the changes after this revision. Fails if they have been compacted, which means that
    /// the history has dropped them.
    pub fn watch_after(&self, revision: u64, filter: Filter) -> Result<RaftWatch, WatchFailure> {
        let next = self.feed.renumber(revision.saturating_add(1));
        if next < self.oldest_kept() {
            return Err(self.compacted_failure());
        }

        // No server sends a position inside a transaction, but an entry's revision may lie there.
        let resumed_inside = match self.feed.get(next) {
            Ok(event) => event.and_then(|event| event.continuation),
            Err(Gone { replaced: false, .. }) => return Err(self.compacted_failure()),
            Err(_) => None,
        };
        Ok(RaftWatch { resumed_inside, ..self.new_watch(filter, next, Stage::Changes) })
    }

    /// Watches the changes after this revision. If they have been compacted, the watch begins with
    /// a resync.
    pub fn watch_or_resync(&self, revision: u64, filter: Filter) -> RaftWatch {
        self.watch_after(revision, filter.clone())
            .unwrap_or_else(|_| self.watch_with_resync(filter))
    }

    /// Returns the failure for a position that the history does not have. It names the oldest
    /// position from which a watch can resume.
    pub fn compacted_failure(&self) -> WatchFailure {
        WatchFailure::Compacted { oldest: Revision::Cp(self.oldest_kept() - 1) }
    }

    /// Watches the changes from now on, beginning with a resync because the position is not in the
    /// history.
    pub fn watch_with_resync(&self, filter: Filter) -> RaftWatch {
        // The revision does not matter, because the resync moves to the end of the history.
        self.new_watch(filter, 0, Stage::NeedsResync)
    }

    /// Returns the oldest revision whose changes are still in the history.
    fn oldest_kept(&self) -> u64 {
        let (oldest, _next) = self.feed.bounds();
        oldest
    }

    /// Creates a watch whose first change is that of the revision `next`.
    fn new_watch(&self, filter: Filter, next: u64, stage: Stage) -> RaftWatch {
        let mut reader = self.feed.reader(&filter);
        reader.seek(next);

        RaftWatch {
            cluster: self.cluster,
            reader,
            leader_status: LeaderStatusReader::new(self.leader_status.clone()),
            unsent: VecDeque::new(),
            resumed_inside: None,
            stage,
            // Send a progress message first, so that a watcher that is disconnected immediately has
            // a position to resume from. The message also says whether this node has a quorum.
            progress_at: Instant::now(),
            progress_period: self.progress_period,
        }
    }
}

/// One client's watch.
///
/// - Every change up to [`position`](Self::position) has been sent or was skipped by the filter,
///   and no later change has been sent. A client that resumes there misses and repeats nothing.
/// - A gap is never silent. If the history lacks changes that the watcher needs, the watcher gets a
///   resync or an overflow.
/// - No position that is sent lies inside a transaction (protocol C25).
pub struct RaftWatch {
    cluster: u32,
    /// This watch's cursor in the history, and its filter.
    reader: Reader,
    leader_status: LeaderStatusReader,
    /// Events that were fetched but not sent yet. They directly precede the reader's position.
    unsent: VecDeque<Arc<FeedEvent<ChangeSet>>>,
    /// The part of a transaction that the watcher already had when it resumed.
    resumed_inside: Option<Continuation>,
    stage: Stage,
    /// The time at which the next progress message is due.
    progress_at: Instant,
    progress_period: Duration,
}

/// The stage of a watch. It begins in one of the first three, and then stays in `Changes` until it
/// ends.
enum Stage {
    /// The initial state is being sent. The pin counts the changes that are made meanwhile.
    State(Box<StatePages>, Arc<StatePin<ChangeSet>>),
    /// The watch follows the history.
    Changes,
    /// The requested position is not in the history, and the watcher has not been notified yet.
    NeedsResync,
    Ended,
}

/// The next step of a watch.
enum WatchStep {
    /// Send a message that was made for this watcher alone.
    Send(WatchMessage),
    /// Send a change from the history.
    SendChange(WatchItem),
    /// Check for more events.
    Continue,
    /// Wait, because everything has been sent.
    Wait,
    End,
}

#[async_trait]
impl WatchStream for RaftWatch {
    fn lag(&self) -> WatchLag {
        self.reader.lag()
    }

    fn backlog(&self) -> Option<StreamBacklog> {
        let Stage::State(pages, pin) = &self.stage else { return None };
        Some(pinned_backlog(&pages.table, pin))
    }

    async fn next_item(&mut self) -> Option<WatchItem> {
        // Fetched events are stored in `self` across awaits, which makes this method cancel safe.
        loop {
            match self.step() {
                WatchStep::Send(message) => return Some(WatchItem::Own(message)),
                WatchStep::SendChange(item) => return Some(item),
                // Many events that the filter skips must not keep other tasks from running.
                WatchStep::Continue => tokio::task::yield_now().await,
                WatchStep::Wait => tokio::select! {
                    // The reader keeps the history alive, so only the leader status reveals that
                    // the node has stopped.
                    () = self.reader.changed() => {}
                    alive = self.leader_status.changed() => if !alive {
                        self.stage = Stage::Ended;
                    },
                    () = tokio::time::sleep_until(self.progress_at) => {}
                },
                WatchStep::End => return None,
            }
        }
    }
}

impl RaftWatch {
    /// Decides what the watch does next, without waiting.
    fn step(&mut self) -> WatchStep {
        match &mut self.stage {
            Stage::State(pages, _) => {
                // Reading zero events only checks the history. If it has already dropped the
                // changes that follow this state, report that now instead of after the last page.
                if let Err(Gone { replaced: false, .. }) = self.reader.read(0) {
                    return WatchStep::Send(self.end_with_overflow());
                }

                // A page has no position, because a watcher cannot resume from a partial state.
                match pages.next_page() {
                    Some(page) => WatchStep::Send(without_position(WatchEvent::State(page))),
                    None => WatchStep::Send(self.begin_changes(WatchEvent::Synced)),
                }
            }
            Stage::Changes => self.step_changes(),
            Stage::NeedsResync => WatchStep::Send(self.resync()),
            Stage::Ended => WatchStep::End,
        }
    }

    /// Decides the next step of a watch that follows the history.
    fn step_changes(&mut self) -> WatchStep {
        // Status and progress come first, so that a steady stream of changes cannot delay them.
        match self.leader_status.take_change() {
            Some(StatusChange::Stalled) => {
                return WatchStep::Send(without_position(WatchEvent::Stalled));
            }
            // Report the recovery immediately, without waiting for the progress interval.
            Some(StatusChange::Recovered) => self.progress_at = Instant::now(),
            None => {}
        }
        if Instant::now() >= self.progress_at
            && let Some(progress) = self.report_progress()
        {
            return WatchStep::Send(progress);
        }

        if let Some(item) = self.take_next_match() {
            return WatchStep::SendChange(item);
        }

        // The reader returns only changes that reads at this node can see too, so a watcher is
        // never ahead of a read.
        match self.reader.follow(FETCH_LEN_MAX) {
            Ok(events) if events.is_empty() => WatchStep::Wait,
            Ok(events) => {
                self.unsent.extend(events);
                match self.take_next_match() {
                    Some(item) => WatchStep::SendChange(item),
                    None => WatchStep::Continue,
                }
            }
            Err(FollowError::Resync) => WatchStep::Send(self.resync()),
            Err(FollowError::Overflow) => WatchStep::Send(self.end_with_overflow()),
        }
    }

    /// Removes fetched events up to the first one that matches the filter, and returns that one.
    fn take_next_match(&mut self) -> Option<WatchItem> {
        while let Some(event) = self.unsent.pop_front() {
            debug_assert_eq!(
                event.content.revision,
                self.position().revision,
                "events are numbered by revision"
            );
            let item = match self.resumed_inside {
                _ if event.is_deferred => None,
                Some(Continuation { last, earlier_changes }) if last == event.number => {
                    self.reader.select_after(&event, earlier_changes, self.position())
                }
                _ => self.reader.select(&event, || self.position()),
            };
            if item.is_some() {
                return item;
            }
        }
        None
    }

    /// Returns the position up to which everything was sent.
    fn position(&self) -> Position {
        let revision = self.reader.next() - 1 - self.unsent.len() as u64;
        Position { revision: Revision::Cp(revision), cluster: Some(self.cluster) }
    }

    fn with_position(&self, event: WatchEvent) -> WatchMessage {
        WatchMessage { event, position: Some(self.position()) }
    }

    /// Returns a progress message, and schedules the next one. Inside a transaction, the message
    /// stays due until the watch has passed the last revision.
    fn report_progress(&mut self) -> Option<WatchMessage> {
        // Changes that do not match the filter do not wake this watch. Move past them now, so that
        // the position in the message is recent.
        if self.unsent.is_empty() {
            self.reader.skip();
        }

        // If the next event is gone, a resync follows, which has a position of its own.
        let next = match self.unsent.front() {
            Some(event) => Some(event.clone()),
            None => match self.reader.feed().get(self.reader.next()) {
                Ok(event) => event,
                Err(gone) if gone.first > self.reader.next() => return None,
                Err(_) => None,
            },
        };
        if next.is_some_and(|event| event.continuation.is_some()) {
            return None;
        }

        self.progress_at = Instant::now() + self.progress_period;
        let quorum = Some(self.leader_status.has_quorum());
        Some(self.with_position(WatchEvent::Progress { quorum }))
    }

    /// Skips to the end of the history, and returns the resync message. The linearizable read with
    /// which the client reloads its state includes everything that was skipped.
    fn resync(&mut self) -> WatchMessage {
        self.reader.seek_to_end();
        self.unsent.clear();
        self.begin_changes(WatchEvent::Resync)
    }

    /// Begins to follow the history, and returns the message that announces it.
    fn begin_changes(&mut self, announcement: WatchEvent) -> WatchMessage {
        self.stage = Stage::Changes;
        self.progress_at = Instant::now() + self.progress_period;
        self.with_position(announcement)
    }

    /// Ends the watch, because the history has dropped changes that the watcher has not received.
    fn end_with_overflow(&mut self) -> WatchMessage {
        self.stage = Stage::Ended;
        self.unsent.clear();
        without_position(WatchEvent::Overflow)
    }
}

/// Returns the memory that a slow reader of an old version of the table keeps alive. It grows with
/// each later change, but never beyond the whole table.
pub fn pinned_backlog(table: &Table, pin: &Arc<StatePin<ChangeSet>>) -> StreamBacklog {
    let table_bytes = table.bytes();
    let pin = Arc::downgrade(pin);
    Arc::new(move || {
        let replaced = pin.upgrade().map_or(0, |pin| pin.replaced_weight());
        replaced.saturating_mul(PINNED_FACTOR).min(table_bytes)
    })
}

fn without_position(event: WatchEvent) -> WatchMessage {
    WatchMessage { event, position: None }
}
