//! A watch in `ap`: the stream of changes that one client receives from one node (protocol A10).
//!
//! The node numbers its events, and keeps the recent ones in a history that all watches share. Each
//! watch reads that history at its own pace, so writers never wait for it. A watch that asks for
//! the initial state yields, for example:
//!
//! ```text
//! sure, state (page 1), state (page 2), synced, change, change, progress, change, ...
//! ```
//!
//! - `sure` and `unsure` report the node's *certainty*. An unsure node may be missing live entries,
//!   for example because it cannot reach a majority (protocol A15).
//! - The pages of the state come from a *scan* of the live map, which keeps changing. The watch
//!   then replays the events since the scan began, without the changes that a page already shows.
//! - A *position* is the node's incarnation (one run of its process) and the number of the next
//!   event. A client can resume from it, but only on the same incarnation.
//! - If the history has dropped the next event, the watch sends `resync`, and the client reads the
//!   state again. If the client has not even caught up once, the watch ends with `overflow`.

use std::collections::VecDeque;
use std::sync::Arc;

use async_trait::async_trait;
use quorate_api::{
    ChangeSet, FailureReason, Filter, Position, Revision, WatchEvent, WatchFrom, WatchMessage,
    WatchRequest,
};
use quorate_gossip::{Core, EntryScan, EventPosition, Incarnation, RevisionParts};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use super::runtime::GossipRuntime;
use crate::feed::{FeedEvent, FollowError, Gone, Reader};
use crate::registry::{WatchFailure, WatchItem, WatchLag, WatchStream};

/// Maximum number of events per read.
const READ_LEN_MAX: usize = 256;

/// One watch at one node.
///
/// - `pending` is refilled only when it is empty, so a slow watcher holds at most one page or one
///   read of events (protocol M4).
/// - `reader` does not move past a wanted event until the scan is complete, so that no change
///   between two pages is lost.
/// - `Unsure` is queued before any entry or event that the node produced while it was unsure
///   (protocol A15).
pub struct GossipWatch {
    runtime: Arc<GossipRuntime>,
    incarnation: Incarnation,
    filter: Filter,
    stage: Stage,
    /// Messages to send next.
    pending: VecDeque<WatchItem>,
    reader: Reader,
    /// The scan for the initial state. It is kept while there are unread events that the scan may
    /// already reflect.
    scan: Option<EntryScan>,
    /// The certainty of the node that was last reported to the watcher.
    reported_sure: Option<bool>,
    certainty_changes: watch::Receiver<()>,
    is_stopped: watch::Receiver<bool>,
    /// The time at which the next `progress` event is due.
    progress_due: Instant,
}

/// The source of the next messages of a watch.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// The watcher gets the current entries.
    Scanning,
    /// The watcher gets the events.
    Following,
    /// The watcher was too slow, and the stream ends after `overflow`.
    Overflowed,
}

/// Begins a watch. Fails if the node is still starting, or if the watch must begin after a position
/// that the history does not have.
pub fn begin(
    runtime: &Arc<GossipRuntime>,
    request: WatchRequest,
) -> Result<GossipWatch, WatchFailure> {
    if !runtime.read_core().is_serving() {
        return Err(WatchFailure::Failed(FailureReason::Starting));
    }
    runtime.start_events();

    // Find the event with which the watch resumes, if it asks for that and the history allows it.
    let (present, resume_at) = {
        let core = runtime.read_core();
        let resume_at = match &request.from {
            WatchFrom::Now => None,
            WatchFrom::After(from) | WatchFrom::Resume(from) => {
                first_event_after(runtime, &core, &request.filter, &from.revision)
            }
        };
        (core.position(), resume_at)
    };

    // If the position is lost, `After` fails, whereas `Resume` begins with `resync`.
    if matches!(request.from, WatchFrom::After(_)) && resume_at.is_none() {
        return Err(WatchFailure::Compacted { oldest: present.revision() });
    }
    let mut watch = GossipWatch::new(runtime, present.incarnation, request.filter);
    watch.reader.seek(resume_at.unwrap_or(present.next));
    if matches!(request.from, WatchFrom::Resume(_)) && resume_at.is_none() {
        watch.queue(WatchEvent::Resync, Some(present.next));
    }

    // The watcher learns whether the node is sure before it gets any entry (protocol A15).
    watch.report_certainty(watch.reader.next());

    match request.from {
        WatchFrom::Now if request.initial => {
            watch.stage = Stage::Scanning;
            watch.scan = Some(EntryScan::new(&watch.filter));
        }
        // Send a position immediately, because a watcher cannot resume without one.
        WatchFrom::Now => watch.queue(WatchEvent::Progress { quorum: None }, Some(present.next)),
        WatchFrom::After(_) | WatchFrom::Resume(_) => {}
    }
    Ok(watch)
}

/// Returns the number of the first event after a revision, or `None` if this incarnation cannot
/// know what the watcher has missed.
fn first_event_after(
    runtime: &GossipRuntime,
    core: &Core,
    filter: &Filter,
    revision: &Revision,
) -> Option<u64> {
    let (first, end) = runtime.feed.bounds();

    // A position is valid only in the incarnation that issued it, and while the history has it.
    if let Some(EventPosition { incarnation, next }) = RevisionParts::of(revision).position {
        let is_in_history = incarnation == core.incarnation() && (first..=end).contains(&next);
        return is_in_history.then_some(next);
    }

    // A watcher of a single name has missed nothing if the name's entry still has the given
    // revision.
    let entry = core.map().reported_entry(filter.only_name()?)?;
    (entry.revision == *revision).then_some(end)
}

impl GossipWatch {
    /// Returns a watch that follows the events from now on, and has queued no message yet.
    fn new(runtime: &Arc<GossipRuntime>, incarnation: Incarnation, filter: Filter) -> Self {
        Self {
            runtime: Arc::clone(runtime),
            incarnation,
            reader: runtime.feed.reader(&filter),
            filter,
            stage: Stage::Following,
            pending: VecDeque::new(),
            scan: None,
            reported_sure: None,
            certainty_changes: runtime.certainty_changes.subscribe(),
            is_stopped: runtime.is_stopped.subscribe(),
            progress_due: Instant::now() + runtime.progress_every,
        }
    }

    /// Queues a message. `resume_at` is the number of the event with which a client would continue
    /// after this message, or `None` if the message has no position.
    fn queue(&mut self, event: WatchEvent, resume_at: Option<u64>) {
        let position = resume_at.map(|next| self.position(next));
        self.pending.push_back(WatchItem::Own(WatchMessage { event, position }));
    }

    fn position(&self, next: u64) -> Position {
        Position::from(EventPosition { incarnation: self.incarnation, next }.revision())
    }

    /// Queues `Sure` if the node has been sure ever since the event numbered `next`, and `Unsure`
    /// otherwise, unless that repeats the last report. Call this after reading entries or events
    /// and before queueing them, so that `Unsure` precedes them.
    fn report_certainty(&mut self, next: u64) {
        let is_sure = self.runtime.read_core().is_sure_since(next, self.runtime.now());
        if self.reported_sure != Some(is_sure) {
            self.reported_sure = Some(is_sure);
            self.queue(if is_sure { WatchEvent::Sure } else { WatchEvent::Unsure }, None);
        }
    }

    fn end_with_overflow(&mut self) {
        self.stage = Stage::Overflowed;
        self.queue(WatchEvent::Overflow, None);
    }

    /// Queues the next page of the initial state, or `synced` after the last one.
    fn queue_page(&mut self) {
        debug_assert!(self.scan.is_some(), "no scan at event {}", self.reader.next());

        // Reading zero events checks that the history still has the changes since the scan began.
        // If not, the watch is bound to overflow, and sending its remaining pages would only take
        // time from other watches (protocol M4).
        if let Err(Gone { replaced: false, .. }) = self.reader.read(0) {
            return self.end_with_overflow();
        }

        let page = {
            let core = self.runtime.read_core();
            self.scan.as_mut().and_then(|scan| scan.page(core.map(), core.position().next))
        };
        self.report_certainty(self.reader.next());

        match page {
            Some(page) if page.is_empty() => {}
            Some(page) => self.queue(WatchEvent::State(page), None),
            None => {
                self.stage = Stage::Following;
                self.queue(WatchEvent::Synced, Some(self.reader.next()));
            }
        }
    }

    /// Reads the next events, and queues their messages. Returns true if the watch has caught up,
    /// so that the caller should wait for new events.
    fn queue_next_events(&mut self) -> bool {
        let first = self.reader.next();
        let events = match self.reader.follow(READ_LEN_MAX) {
            Ok(events) => events,
            Err(FollowError::Resync) => {
                self.reader.seek_to_end();
                self.queue(WatchEvent::Resync, Some(self.reader.next()));
                return false;
            }
            Err(FollowError::Overflow) => {
                self.end_with_overflow();
                return false;
            }
        };
        let next = self.reader.next();

        self.report_certainty(first);
        for event in &events {
            self.queue_changes(event);
        }

        // A progress event advances the position of a watcher whose filter matches nothing.
        if Instant::now() >= self.progress_due {
            self.progress_due = Instant::now() + self.runtime.progress_every;
            self.queue(WatchEvent::Progress { quorum: None }, Some(next));
        }
        next == first
    }

    /// Queues the changes of an event that the watcher wants and does not have yet.
    fn queue_changes(&mut self, event: &Arc<FeedEvent<ChangeSet>>) {
        // This event is newer than every page, and so are all later events.
        if self.scan.as_ref().is_some_and(|scan| event.number >= scan.end()) {
            self.scan = None;
        }

        // The pages were read at different times, so they may already show some of these changes.
        if let Some(scan) = &self.scan
            && let Some(remaining) = scan.rest(event.number, &event.content)
        {
            if let Some(wanted) = self.filter.apply(&Arc::new(remaining))
                && !wanted.changes.is_empty()
            {
                self.queue(WatchEvent::Change(wanted), Some(event.number + 1));
            }
            return;
        }

        let wanted = self.reader.select(event, || self.position(event.number + 1));
        self.pending.extend(wanted);
    }
}

#[async_trait]
impl WatchStream for GossipWatch {
    fn lag(&self) -> WatchLag {
        self.reader.lag()
    }

    async fn next_item(&mut self) -> Option<WatchItem> {
        loop {
            if let Some(message) = self.pending.pop_front() {
                return Some(message);
            }

            if *self.is_stopped.borrow() {
                return None;
            }

            match self.stage {
                Stage::Scanning => {
                    self.queue_page();
                    // A long series of empty pages must not block the thread. A page with entries
                    // is returned without yielding, so that reading and encoding it count as one
                    // share of CPU time (protocol M6).
                    if self.pending.is_empty() {
                        tokio::task::yield_now().await;
                    }
                }
                Stage::Following => {
                    let is_caught_up = self.queue_next_events();
                    if is_caught_up && self.pending.is_empty() {
                        tokio::select! {
                            () = self.reader.changed() => {}
                            _ = self.certainty_changes.changed() => {}
                            _ = self.is_stopped.changed() => {}
                            () = sleep_until(self.progress_due) => {}
                        }
                    }
                }
                Stage::Overflowed => return None,
            }
        }
    }
}
