//! Watches changes while the workload runs. Each watcher starts with the current state, and
//! regularly reconnects and resumes from its last position. After a `resync`, it starts from the
//! current state again.

use std::sync::Arc;
use std::time::Duration;

use quorate_api::NodeId;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::context::RunContext;
use crate::shared::noticed::is_of_applications;
use crate::shared::system::Watcher;
use crate::shared::watched::{QUIET, WatcherEvent};

/// How long a watcher keeps a stream open. This is short, so that resuming is tested often.
const STREAM_TIME: Duration = Duration::from_millis(2_600);
/// Extra stream time per watcher id, so that the watchers do not all disconnect together.
const STAGGER: Duration = Duration::from_millis(250);
const BEGIN_TIMEOUT: Duration = Duration::from_millis(800);
/// Time between two streams, long enough that changes can be missed.
const PAUSE: Duration = Duration::from_millis(400);
/// Time that a slow watcher takes for each event.
const SLOW_READ_TIME: Duration = Duration::from_millis(10);
/// Time allowed for catching up after the last operation.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(9);

#[derive(Clone, Debug)]
pub struct WatcherSettings {
    pub id: u64,
    pub node: NodeId,
    pub prefix: Option<String>,
    pub slow: bool,
}

/// Returns one watcher for each node, of which the first is slow, and an extra watcher with a
/// prefix.
pub fn for_nodes(nodes: &[NodeId], prefix: &str) -> Vec<WatcherSettings> {
    let each = nodes.iter().enumerate();
    let each = each.map(|(at, node)| WatcherSettings {
        id: at as u64,
        node: *node,
        prefix: None,
        slow: at == 0,
    });
    let filtered = nodes.last().map(|node| WatcherSettings {
        id: nodes.len() as u64,
        node: *node,
        prefix: Some(prefix.to_owned()),
        slow: false,
    });
    each.chain(filtered).collect()
}

/// Watches until `finish` becomes true and everything was reported.
pub async fn follow(
    run: Arc<RunContext>,
    settings: WatcherSettings,
    finish: watch::Receiver<bool>,
) {
    let mut streams = settings.id;
    let mut watcher =
        RunWatcher { node: settings.node, run, settings, position: None, finish, finished: None };
    while watcher.finished().is_none_or(|at| at.elapsed() < CATCH_UP_TIMEOUT) {
        let last = match watcher.begin().await {
            Some(stream) => watcher.read(stream).await,
            None => None,
        };
        streams += 1;
        match last {
            Some(WatcherEvent::CaughtUp) => return,
            Some(WatcherEvent::Resync) => {
                watcher.position = None;
                continue;
            }
            // Every third stream resumes at the same node, because no other `ap` node knows the
            // position. Moving to another node takes two streams in `ap`, so the watcher resumes
            // once at each node.
            Some(_) if streams.is_multiple_of(3) => {}
            Some(_) | None => watcher.node = next_of(&watcher.run.up(), watcher.node),
        }
        sleep(PAUSE).await;
    }
}

struct RunWatcher {
    run: Arc<RunContext>,
    settings: WatcherSettings,
    node: NodeId,
    position: Option<String>,
    finish: watch::Receiver<bool>,
    /// When the watcher learned that the workload had finished.
    finished: Option<Instant>,
}

impl RunWatcher {
    fn finished(&mut self) -> Option<Instant> {
        if *self.finish.borrow_and_update() {
            self.finished.get_or_insert_with(Instant::now);
        }
        self.finished
    }

    async fn begin(&self) -> Option<Box<dyn Watcher>> {
        if !self.run.active_faults().is_up(self.node) {
            return None;
        }
        let after = self.position.as_deref();
        let prefix = self.settings.prefix.as_deref();
        let asked =
            self.run.running.watch(self.node, after, prefix, Instant::now() + BEGIN_TIMEOUT);
        let stream = timeout(BEGIN_TIMEOUT, asked).await.ok()?.ok()?;
        self.record(WatcherEvent::Begun {
            after: self.position.clone(),
            prefix: self.settings.prefix.clone(),
        });
        Some(stream)
    }

    /// Records a stream, and returns its last event, or `None` if the node cannot serve watches
    /// now.
    async fn read(&mut self, mut stream: Box<dyn Watcher>) -> Option<WatcherEvent> {
        let began = Instant::now();
        let mut last_change: Option<Instant> = None;
        let leave = || WatcherEvent::Ended { reason: "the watcher moves on".to_owned() };
        loop {
            let (until, at_the_end) = match (self.finished(), last_change) {
                // A permanently partitioned node never gets the last changes.
                (Some(_), _) if !self.run.core().contains(&self.node) => (began, leave()),
                (Some(finished), _) if finished.elapsed() > CATCH_UP_TIMEOUT => (began, leave()),
                (Some(finished), Some(last)) => {
                    (finished.max(last) + QUIET, WatcherEvent::CaughtUp)
                }
                (None, _) | (_, None) => {
                    (began + STREAM_TIME + STAGGER * self.settings.id as u32, leave())
                }
            };
            let (mut event, position) = tokio::select! {
                () = sleep_until(until) => (at_the_end, None),
                Ok(()) = self.finish.changed() => continue,
                event = stream.next() => event,
            };
            let has_changes = remove_applications(&mut event);
            self.record(event.clone());
            self.position = position.or(self.position.take());
            match event {
                WatcherEvent::State { .. } | WatcherEvent::Change { .. } => {
                    last_change = Some(Instant::now())
                }
                WatcherEvent::Progress { .. } => last_change = last_change.or(Some(Instant::now())),
                WatcherEvent::Begun { .. } => {}
                WatcherEvent::Stalled => return None,
                WatcherEvent::Resync | WatcherEvent::CaughtUp => return Some(event),
                WatcherEvent::Overflow | WatcherEvent::Ended { .. } => {
                    return last_change.map(|_| event);
                }
            }
            if self.settings.slow && has_changes {
                sleep(SLOW_READ_TIME).await;
            }
        }
    }

    fn record(&self, event: WatcherEvent) {
        self.run.recorder.watcher(self.settings.id, self.node, event);
    }
}

/// Removes the entries of the applications, and returns whether any other is left. An emptied event
/// is still recorded, because the checks must not mistake a busy stream for an idle one.
fn remove_applications(event: &mut WatcherEvent) -> bool {
    let (WatcherEvent::State { entries: list, .. } | WatcherEvent::Change { changes: list, .. }) =
        event
    else {
        return false;
    };
    list.retain(|change| !is_of_applications(change));
    !list.is_empty()
}

fn next_of(nodes: &[NodeId], after: NodeId) -> NodeId {
    nodes.iter().copied().find(|node| *node > after).or(nodes.first().copied()).unwrap_or(after)
}
