//! Watches (protocol A10): each watcher reads at its own pace, and nobody waits for it.
//!
//! A watch begins with the current entries, or with what the watcher has missed since its cursor;
//! then it follows this node's events. They come in the order in which they were made here, each at
//! least once.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use quorate_api::{
    ChangeSet, FailureReason, Filter, Position, Revision, WatchEvent, WatchFrom, WatchMessage, WatchRequest,
};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use super::crdt::version_vector::{Run, VersionVector};
use super::entry_scan::EntryScan;
use super::runtime::GossipRuntime;
use super::watch_cursor::{self, WatchCursor};
use crate::feed::Reader;
use crate::registry::{WatchFailure, WatchStream};

/// Time for this node to apply what a watcher has seen. It may have died with its process.
const BEHIND_TIMEOUT: Duration = Duration::from_secs(5);
/// After changes were sent, `Progress` follows after this long.
const POSITION_PAUSE: Duration = Duration::from_secs(1);
/// Events that are read at once, at most.
const READ_LEN_MAX: usize = 256;

/// One watch at one node.
pub struct GossipWatch {
    runtime: Arc<GossipRuntime>,
    run: Run,
    filter: Filter,
    stage: Stage,
    /// Messages to send next.
    pending: VecDeque<WatchMessage>,
    events: Reader,
    /// The entries sent at the beginning, until no event that they may show is left.
    scanned: Option<EntryScan>,
    is_stopped: watch::Receiver<bool>,
    /// The watcher's position after the pending messages.
    position: Revision,
    /// When the last position without a change was sent.
    positioned: Instant,
    /// Whether changes were sent since.
    has_changed: bool,
    /// A position to send once the watcher has got all events before this number.
    goal: Option<(u64, Revision)>,
}

enum Stage {
    /// This node has not applied all that the watcher has seen.
    Behind { complete: VersionVector, seen: VersionVector, until: Instant },
    /// The watcher gets the operations that this vector does not cover.
    Missed(VersionVector),
    /// The watcher gets the current entries. The scan began before this event.
    Scanning { scan: EntryScan, next: u64 },
    /// The watcher gets events from this number on.
    Following(u64),
    /// The watch has ended, or cannot resume.
    Over,
}

/// Begins a watch.
pub async fn begin(
    runtime: &Arc<GossipRuntime>,
    request: WatchRequest,
    until: Instant,
) -> Result<GossipWatch, WatchFailure> {
    if !runtime.view().is_serving() {
        return Err(WatchFailure::Failed(FailureReason::Starting));
    }
    if !runtime.view().makes_events() {
        runtime.core().start_events();
    }
    let (next, now) = present(runtime);
    let (stage, position) = match &request.from {
        WatchFrom::Now if request.initial => (Stage::Scanning { scan: EntryScan::new(&request.filter), next }, &now),
        WatchFrom::Now => (Stage::Following(next), &now),
        WatchFrom::After(Position { revision, .. }) => (after(runtime, revision, until).await?, revision),
        WatchFrom::Resume(Position { revision, .. }) => (resume(runtime, revision), revision),
    };
    let run = runtime.view().run();
    let mut watch = GossipWatch {
        runtime: Arc::clone(runtime),
        run,
        events: runtime.feed.reader(&request.filter),
        scanned: None,
        filter: request.filter,
        stage,
        pending: VecDeque::new(),
        is_stopped: runtime.is_stopped.subscribe(),
        position: position.clone(),
        positioned: Instant::now(),
        has_changed: false,
        goal: None,
    };
    match (&watch.stage, request.from) {
        (Stage::Over, _) => watch.resync(),
        // A watcher without a position would miss what comes before it can resume.
        (Stage::Following(_), WatchFrom::Now) => watch.push(WatchEvent::Progress { quorum: None }, Some(now)),
        _ => {}
    }
    Ok(watch)
}

/// Returns the number of the next event, and the position of a watcher that has got all before it.
fn present(runtime: &GossipRuntime) -> (u64, Revision) {
    let core = runtime.view();
    let next = runtime.feed.bounds().1;
    (next, core.position(next))
}

/// Returns where a watch resumes. `Over`: the position is gone.
fn resume(runtime: &GossipRuntime, revision: &Revision) -> Stage {
    let core = runtime.view();
    let ((first, end), until) = (runtime.feed.bounds(), Instant::now() + BEHIND_TIMEOUT);
    match WatchCursor::parse(revision) {
        Some(WatchCursor::Version { .. }) if core.skips_missed() => Stage::Following(end),
        Some(WatchCursor::Version { .. }) if core.has_local_view() => Stage::Over,
        Some(WatchCursor::Version { complete, seen }) => Stage::Behind { complete, seen, until },
        Some(WatchCursor::Local(run, at)) if core.run() == run && (first..=end).contains(&at) => Stage::Following(at),
        Some(WatchCursor::Local(..)) | None => Stage::Over,
    }
}

/// Returns where a watch resumes, or that it cannot.
async fn after(runtime: &GossipRuntime, revision: &Revision, until: Instant) -> Result<Stage, WatchFailure> {
    let stage = resume(runtime, revision);
    let is_possible = match &stage {
        Stage::Over => false,
        Stage::Behind { complete, seen, .. } => {
            runtime.has_applied(seen, until).await && runtime.view().missed(complete, 0).is_some()
        }
        _ => true,
    };
    if is_possible { Ok(stage) } else { Err(WatchFailure::Compacted { oldest: present(runtime).1 }) }
}

impl GossipWatch {
    fn push(&mut self, event: WatchEvent, position: Option<Revision>) {
        if let Some(position) = &position {
            (self.position, self.positioned, self.has_changed) = (position.clone(), Instant::now(), false);
        }
        self.pending.push_back(WatchMessage { event, position: position.map(Position::from) });
    }

    /// Notifies the watcher that its position is gone, and continues from the present.
    fn resync(&mut self) {
        let (next, position) = present(&self.runtime);
        self.stage = Stage::Following(next);
        self.push(WatchEvent::Resync, Some(position));
    }

    /// Sends the wanted part of an event. `next` is the number after a live event; a missed one has
    /// none. The position must come with it: the operation may die with this node.
    fn push_changes(&mut self, event: &Arc<ChangeSet>, next: Option<u64>, present: &Revision) {
        let Some(event) = self.filter.apply(event).filter(|event| !event.changes.is_empty()) else { return };
        let position = match next {
            Some(_) => watch_cursor::after_event(&self.position, present, &event),
            None => watch_cursor::extend(&self.position, present),
        };
        // No event has the number 0, so that position leads to a resync.
        let position = position.unwrap_or_else(|| watch_cursor::local(self.run, next.unwrap_or(0)));
        let position = (std::mem::replace(&mut self.position, position.clone()) != position).then_some(position);
        self.pending
            .push_back(WatchMessage { event: WatchEvent::Change(event), position: position.map(Position::from) });
        self.has_changed = true;
    }

    fn push_missed(&mut self, version: VersionVector) {
        let (missed, next, position) = {
            let core = self.runtime.view();
            let next = self.runtime.feed.bounds().1;
            // The node may have begun to hide something while the watcher waited or read.
            let missed = if core.has_local_view() { None } else { core.missed(&version, READ_LEN_MAX) };
            (missed, next, core.position(next))
        };
        let Some(missed) = missed else { return self.resync() };
        missed.events.into_iter().for_each(|event| self.push_changes(&Arc::new(event), None, &position));
        if missed.all {
            self.stage = Stage::Following(next);
            self.push(WatchEvent::Progress { quorum: None }, Some(position));
        } else {
            self.stage = Stage::Missed(missed.version);
        }
    }

    fn push_page(&mut self, mut scan: EntryScan, next: u64) {
        let page = {
            let core = self.runtime.view();
            scan.page(&core.map().grants, self.runtime.feed.bounds().1)
        };
        match page {
            Some(page) => {
                self.stage = Stage::Scanning { scan, next };
                if !page.is_empty() {
                    self.push(WatchEvent::State(page), None);
                }
            }
            None => {
                self.scanned = Some(scan);
                self.stage = Stage::Following(next);
                // The pages may show operations that came after the scan began.
                let position = watch_cursor::extend(&self.position, &present(&self.runtime).1);
                self.push(WatchEvent::Synced, position.or_else(|| Some(watch_cursor::local(self.run, next))));
            }
        }
    }

    fn position_due(&self) -> Instant {
        let every = self.runtime.progress_every;
        self.positioned + if self.has_changed { POSITION_PAUSE.min(every) } else { every }
    }

    /// Reads the next events. Returns whether there was nothing to send.
    fn follow(&mut self, next: u64) -> bool {
        if self.goal.is_none() && Instant::now() >= self.position_due() {
            self.goal = Some(present(&self.runtime));
        }
        self.events.seek(next);
        let Ok(events) = self.events.read(READ_LEN_MAX) else {
            self.stage = Stage::Over;
            self.push(WatchEvent::Overflow, None);
            return false;
        };
        let (next, (_, present)) = (self.events.next(), present(&self.runtime));
        for (event, number) in events.iter().zip(next - events.len() as u64..) {
            self.push_goal(number);
            self.scanned.take_if(|scan| number >= scan.end());
            let rest = self.scanned.as_ref().map(|scan| Arc::new(scan.rest(number, event)));
            self.push_changes(rest.as_ref().unwrap_or(event), Some(number + 1), &present);
        }
        self.stage = Stage::Following(next);
        self.push_goal(next);
        self.pending.is_empty() && events.is_empty()
    }

    fn push_goal(&mut self, next: u64) {
        if let Some((_, position)) = self.goal.take_if(|(end, _)| *end <= next) {
            self.push(WatchEvent::Progress { quorum: None }, Some(position));
        }
    }
}

#[async_trait]
impl WatchStream for GossipWatch {
    async fn next(&mut self) -> Option<WatchMessage> {
        loop {
            if let Some(message) = self.pending.pop_front() {
                return Some(message);
            }
            if *self.is_stopped.borrow() {
                return None;
            }
            // The stage is put back before the next await, so that a cancelled call loses nothing.
            match std::mem::replace(&mut self.stage, Stage::Over) {
                Stage::Behind { complete, seen, until } => {
                    let runtime = Arc::clone(&self.runtime);
                    self.stage = Stage::Behind { complete: complete.clone(), seen: seen.clone(), until };
                    tokio::select! {
                        has_applied = runtime.has_applied(&seen, until) => match has_applied {
                            true => self.stage = Stage::Missed(complete),
                            false => self.resync(),
                        },
                        _ = self.is_stopped.changed() => {}
                    }
                }
                Stage::Missed(version) => self.push_missed(version),
                Stage::Scanning { scan, next } => {
                    self.push_page(scan, next);
                    tokio::task::yield_now().await;
                }
                Stage::Following(next) => {
                    if self.follow(next) {
                        let due = self.position_due();
                        tokio::select! {
                            () = self.events.changed() => {}
                            _ = self.is_stopped.changed() => {}
                            () = sleep_until(due) => {}
                        }
                    }
                }
                Stage::Over => return None,
            }
        }
    }
}
