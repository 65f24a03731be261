//! Watches changes while the workload runs, so that the analysis can check that a watch reports
//! every change and invents none.
//!
//! A watcher reads a series of short *streams*. Its first stream starts with the current state.
//! Each later stream resumes from the *position* at which the previous one ended, often at another
//! node. A node that cannot resume from there sends `resync`, and the watcher then starts from the
//! current state again.
//!
//! When the workload has finished, the watcher reads until its stream has been quiet for a while.
//! It has then *caught up*, and should know the final state.

use std::sync::Arc;
use std::time::Duration;

use quorate_api::NodeId;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::context::next_node;
use super::task_context::TaskContext;
use crate::shared::noticed::is_of_applications;
use crate::shared::system::Watcher;
use crate::shared::watched::{QUIET, WatcherEvent};

/// The time that a stream stays open. This is short, so that resuming is tested often.
const STREAM_TIME: Duration = Duration::from_millis(2_600);
/// Extra stream time per watcher id, so that the watchers do not all disconnect together.
const STAGGER: Duration = Duration::from_millis(250);
/// Timeout for opening a stream.
const OPEN_TIMEOUT: Duration = Duration::from_millis(800);
/// Time between two streams, long enough that changes can be missed.
const PAUSE: Duration = Duration::from_millis(400);
/// Time that a slow watcher takes for each event.
const SLOW_READ_TIME: Duration = Duration::from_millis(10);
/// Time allowed for catching up after the last operation.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(9);
/// One in this many streams resumes at the same node as the stream before it.
const SAME_NODE_EVERY: u64 = 3;

#[derive(Clone, Debug)]
pub struct WatcherSettings {
    pub id: u64,
    /// The node of the first stream.
    pub node: NodeId,
    /// Limits the watch to the names and groups that begin with this text.
    pub prefix: Option<String>,
    /// True if the watcher pauses after each change, so that it falls behind.
    pub is_slow: bool,
}

/// Returns one watcher for each node, of which the first is slow, and an extra watcher with a
/// prefix.
pub fn for_nodes(nodes: &[NodeId], prefix: &str) -> Vec<WatcherSettings> {
    let mut watchers = Vec::new();
    for (id, &node) in (0..).zip(nodes) {
        watchers.push(WatcherSettings { id, node, prefix: None, is_slow: id == 0 });
    }

    if let Some(&node) = nodes.last() {
        let id = nodes.len() as u64;
        let prefix = Some(prefix.to_owned());
        watchers.push(WatcherSettings { id, node, prefix, is_slow: false });
    }
    watchers
}

/// Watches until `finish` becomes true, and then until the watcher has caught up or its time is up.
pub async fn follow(
    run: Arc<TaskContext>,
    settings: WatcherSettings,
    finish: watch::Receiver<bool>,
) {
    // The count starts at the id, so that the watchers do not all change nodes together.
    let mut stream_count = settings.id;
    let node = settings.node;
    let mut watcher = RunWatcher { run, settings, node, position: None, finish, finished_at: None };

    while watcher.check_finished().is_none_or(|at| at.elapsed() < CATCH_UP_TIMEOUT) {
        let end = match watcher.open_stream().await {
            Some(stream) => watcher.read_stream(stream).await,
            None => StreamEnd::Unavailable,
        };
        stream_count += 1;

        match end {
            StreamEnd::CaughtUp => return,
            StreamEnd::Resync => {
                watcher.position = None;
                continue;
            }
            // Every third stream resumes at the same node, because no other `ap` node knows the
            // position. Moving to another node takes two streams in `ap`, so the watcher resumes
            // once at each node.
            StreamEnd::Closed if stream_count.is_multiple_of(SAME_NODE_EVERY) => {}
            StreamEnd::Closed | StreamEnd::Unavailable => {
                watcher.node = next_node(&watcher.run.live_nodes(), watcher.node);
            }
        }
        sleep(PAUSE).await;
    }
}

/// The way in which a stream has ended.
enum StreamEnd {
    CaughtUp,
    Resync,
    /// The stream has worked, and then the watcher or the node has closed it.
    Closed,
    /// The node cannot serve watches now.
    Unavailable,
}

/// The time at which a watcher stops waiting for events, and the event that it then records.
struct StreamTimeout {
    at: Instant,
    event: WatcherEvent,
}

/// The state that a watcher keeps from one stream to the next.
struct RunWatcher {
    run: Arc<TaskContext>,
    settings: WatcherSettings,
    node: NodeId,
    /// The position from which the next stream resumes. `None` asks for the current state.
    position: Option<String>,
    finish: watch::Receiver<bool>,
    /// The time at which the watcher learned that the workload had finished.
    finished_at: Option<Instant>,
}

impl RunWatcher {
    /// Updates `finished_at`, and returns it.
    fn check_finished(&mut self) -> Option<Instant> {
        if *self.finish.borrow_and_update() {
            self.finished_at.get_or_insert_with(Instant::now);
        }
        self.finished_at
    }

    /// Returns `None` if the node is down, rejects the watch, or does not respond in time.
    async fn open_stream(&self) -> Option<Box<dyn Watcher>> {
        if !self.run.active_faults().is_up(self.node) {
            return None;
        }

        let after = self.position.as_deref();
        let prefix = self.settings.prefix.as_deref();
        let deadline = Instant::now() + OPEN_TIMEOUT;
        let request = self.run.running.watch(self.node, after, prefix, deadline);
        let Ok(Ok(stream)) = timeout(OPEN_TIMEOUT, request).await else { return None };

        self.record(WatcherEvent::Begun {
            after: self.position.clone(),
            prefix: self.settings.prefix.clone(),
        });
        Some(stream)
    }

    /// Records the events of a stream until it ends.
    async fn read_stream(&mut self, mut stream: Box<dyn Watcher>) -> StreamEnd {
        let opened_at = Instant::now();
        // This stays `None` until the stream has shown that it works.
        let mut quiet_since: Option<Instant> = None;
        loop {
            let stream_timeout = self.next_timeout(opened_at, quiet_since);
            let (mut event, position) = tokio::select! {
                () = sleep_until(stream_timeout.at) => (stream_timeout.event, None),
                // The end of the workload changes the timeout.
                Ok(()) = self.finish.changed() => continue,
                next = stream.next() => next,
            };

            let has_changes = remove_applications(&mut event);
            self.record(event.clone());
            if position.is_some() {
                self.position = position;
            }

            match event {
                WatcherEvent::State { .. } | WatcherEvent::Change { .. } => {
                    quiet_since = Some(Instant::now());
                }
                WatcherEvent::Progress { .. } => {
                    quiet_since.get_or_insert_with(Instant::now);
                }
                WatcherEvent::Begun { .. } => {}
                WatcherEvent::CaughtUp => return StreamEnd::CaughtUp,
                WatcherEvent::Resync => return StreamEnd::Resync,
                WatcherEvent::Stalled => return StreamEnd::Unavailable,
                WatcherEvent::Overflow | WatcherEvent::Ended { .. } => {
                    let has_worked = quiet_since.is_some();
                    return if has_worked { StreamEnd::Closed } else { StreamEnd::Unavailable };
                }
            }

            if self.settings.is_slow && has_changes {
                sleep(SLOW_READ_TIME).await;
            }
        }
    }

    /// Decides how long to wait for the next event of a stream.
    fn next_timeout(&mut self, opened_at: Instant, quiet_since: Option<Instant>) -> StreamTimeout {
        let leave = WatcherEvent::Ended { reason: "the watcher moves on".to_owned() };

        if let Some(finished_at) = self.check_finished() {
            // A permanently partitioned node never gets the last changes. A time in the past makes
            // the watcher leave immediately.
            let is_cut_off = !self.run.majority_nodes().contains(&self.node);
            if is_cut_off || finished_at.elapsed() > CATCH_UP_TIMEOUT {
                return StreamTimeout { at: opened_at, event: leave };
            }

            // Silence means that the watcher has caught up only if the stream is known to work.
            if let Some(quiet_since) = quiet_since {
                let at = finished_at.max(quiet_since) + QUIET;
                return StreamTimeout { at, event: WatcherEvent::CaughtUp };
            }
        }

        let at = opened_at + STREAM_TIME + STAGGER * self.settings.id as u32;
        StreamTimeout { at, event: leave }
    }

    fn record(&self, event: WatcherEvent) {
        self.run.recorder.watcher(self.settings.id, self.node, event);
    }
}

/// Removes the entries of the applications, and returns whether any other is left. An emptied event
/// is still recorded, because the checks must not mistake a busy stream for an idle one.
fn remove_applications(event: &mut WatcherEvent) -> bool {
    let changes = match event {
        WatcherEvent::State { entries, .. } => entries,
        WatcherEvent::Change { changes, .. } => changes,
        _ => return false,
    };
    changes.retain(|change| !is_of_applications(change));
    !changes.is_empty()
}
