//! Watches (protocol A10): each watcher reads at its own pace, and nobody waits for it.
//!
//! A watch begins with the current entries, or at a position of this process. Then it follows this
//! node's events, in the order in which they were made.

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
/// - `events` passes no wanted event until the scan is complete, so that no change between two
///   pages is lost.
/// - `Unsure` is queued before any entry or event that the node produced while it was unsure
///   (protocol A15).
pub struct GossipWatch {
    runtime: Arc<GossipRuntime>,
    incarnation: Incarnation,
    filter: Filter,
    stage: Stage,
    /// Messages to send next.
    pending: VecDeque<WatchItem>,
    events: Reader,
    /// The scan for the initial state. It is kept while there are unread events that the scan may
    /// already reflect.
    scan: Option<EntryScan>,
    /// The certainty of the node that was last reported to the watcher.
    is_sure: Option<bool>,
    certainty_changes: watch::Receiver<()>,
    is_stopped: watch::Receiver<bool>,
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
    Over,
}

/// Begins a watch. Fails if the node is still starting, or if the watch must begin after a position
/// that the history does not have.
pub fn begin(
    runtime: &Arc<GossipRuntime>,
    request: WatchRequest,
) -> Result<GossipWatch, WatchFailure> {
    if !runtime.view().is_serving() {
        return Err(WatchFailure::Failed(FailureReason::Starting));
    }
    runtime.start_events();

    // Find the event with which the watch resumes, if it asks for that and the history allows it.
    let (present, resume_at) = {
        let core = runtime.view();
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
    watch.events.seek(resume_at.unwrap_or(present.next));
    if matches!(request.from, WatchFrom::Resume(_)) && resume_at.is_none() {
        watch.push(WatchEvent::Resync, Some(present.next));
    }

    // The watcher learns whether the node is sure before it gets any entry (protocol A15).
    watch.report_certainty(watch.events.next());

    match request.from {
        WatchFrom::Now if request.initial => {
            watch.stage = Stage::Scanning;
            watch.scan = Some(EntryScan::new(&watch.filter));
        }
        // Send a position immediately, because a watcher cannot resume without one.
        WatchFrom::Now => watch.push(WatchEvent::Progress { quorum: None }, Some(present.next)),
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
            events: runtime.feed.reader(&filter),
            filter,
            stage: Stage::Following,
            pending: VecDeque::new(),
            scan: None,
            is_sure: None,
            certainty_changes: runtime.certainty_changes.subscribe(),
            is_stopped: runtime.is_stopped.subscribe(),
            progress_due: Instant::now() + runtime.progress_every,
        }
    }

    /// Queues a message. `next` is the number of the event at which the watcher can resume then.
    fn push(&mut self, event: WatchEvent, next: Option<u64>) {
        let position = next.map(|next| self.position(next));
        self.pending.push_back(WatchItem::Own(WatchMessage { event, position }));
    }

    fn position(&self, next: u64) -> Position {
        Position::from(EventPosition { incarnation: self.incarnation, next }.revision())
    }

    /// Queues whether the node has been sure since the event `next`, if that differs from the last
    /// report. This is called between reading and sending events, so that `Unsure` is never late.
    fn report_certainty(&mut self, next: u64) {
        let is_sure = self.runtime.view().is_sure_since(next, self.runtime.now());
        if self.is_sure.replace(is_sure) != Some(is_sure) {
            self.push(if is_sure { WatchEvent::Sure } else { WatchEvent::Unsure }, None);
        }
    }

    fn overflow(&mut self) {
        self.stage = Stage::Over;
        self.push(WatchEvent::Overflow, None);
    }

    /// Queues the next page of the initial state, or `synced` after the last one.
    fn push_page(&mut self) {
        debug_assert!(self.scan.is_some(), "no scan at event {}", self.events.next());

        // If the changes after this state have been dropped, its remaining pages would only delay
        // the other watchers, until their changes are dropped too (protocol M4).
        if let Err(Gone { replaced: false, .. }) = self.events.read(0) {
            return self.overflow();
        }

        let page = {
            let core = self.runtime.view();
            self.scan.as_mut().and_then(|scan| scan.page(core.map(), core.position().next))
        };
        self.report_certainty(self.events.next());

        match page {
            Some(page) if page.is_empty() => {}
            Some(page) => self.push(WatchEvent::State(page), None),
            None => {
                self.stage = Stage::Following;
                self.push(WatchEvent::Synced, Some(self.events.next()));
            }
        }
    }

    /// Reads the next events, and queues their messages. Returns true if there were none.
    fn follow(&mut self) -> bool {
        let first = self.events.next();
        let events = match self.events.follow(READ_LEN_MAX) {
            Ok(events) => events,
            Err(FollowError::Resync) => {
                self.events.seek_to_end();
                self.push(WatchEvent::Resync, Some(self.events.next()));
                return false;
            }
            Err(FollowError::Overflow) => {
                self.overflow();
                return false;
            }
        };
        let next = self.events.next();

        self.report_certainty(first);
        for event in &events {
            self.push_event(event);
        }

        // A progress event advances the position of a watcher whose filter matches nothing.
        if Instant::now() >= self.progress_due {
            self.progress_due = Instant::now() + self.runtime.progress_every;
            self.push(WatchEvent::Progress { quorum: None }, Some(next));
        }
        next == first
    }

    /// Queues the changes of an event that the watcher wants and does not have yet.
    fn push_event(&mut self, event: &Arc<FeedEvent<ChangeSet>>) {
        // No page of the initial state reflects an event from the end of the scan on.
        self.scan.take_if(|scan| event.number >= scan.end());

        // The pages were read at different times, so they may already show some of these changes.
        if let Some(scan) = &self.scan
            && let Some(unseen) = scan.rest(event.number, &event.content)
        {
            if let Some(wanted) = self.filter.apply(&Arc::new(unseen))
                && !wanted.changes.is_empty()
            {
                self.push(WatchEvent::Change(wanted), Some(event.number + 1));
            }
            return;
        }

        let wanted = self.events.select(event, || self.position(event.number + 1));
        self.pending.extend(wanted);
    }
}

#[async_trait]
impl WatchStream for GossipWatch {
    fn lag(&self) -> WatchLag {
        self.events.lag()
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
                    self.push_page();
                    // Yield only after an empty page, because a page has to be encoded in the same
                    // turn in which it was read (protocol M6).
                    if self.pending.is_empty() {
                        tokio::task::yield_now().await;
                    }
                }
                Stage::Following => {
                    if self.follow() && self.pending.is_empty() {
                        tokio::select! {
                            () = self.events.changed() => {}
                            _ = self.certainty_changes.changed() => {}
                            _ = self.is_stopped.changed() => {}
                            () = sleep_until(self.progress_due) => {}
                        }
                    }
                }
                Stage::Over => return None,
            }
        }
    }
}
