//! Watches changes beside the workload. Each watcher reads one stream after the other, at one node
//! after the other, and each stream continues where the last one ended.

use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_api::NodeId;
use tokio::sync::watch;
use tokio::time::{sleep, sleep_until, timeout};

use super::context::RunContext;
use crate::run::system::Watcher;
use crate::run::watched::WatcherEvent;

/// Time before a watcher moves to another node, so that positions are carried from node to node.
const STREAM_TIME: Duration = Duration::from_millis(3_500);
const BEGIN_TIMEOUT: Duration = Duration::from_millis(800);
/// Time between two streams, long enough that changes can be missed.
const PAUSE: Duration = Duration::from_millis(400);
/// Time that a slow watcher takes for each event.
const SLOW_READ_TIME: Duration = Duration::from_millis(10);
/// Time without events, after the last call, before a watcher counts as up to date.
const QUIET: Duration = Duration::from_millis(700);
/// Time for catching up. An `ap` node needs five seconds to say that it lacks a position.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(9);

#[derive(Clone, Debug)]
pub struct WatcherSettings {
    pub id: u64,
    pub node: NodeId,
    pub prefix: Option<String>,
    pub slow: bool,
}

/// Returns a watcher for each node, the first one slow, and one with a prefix.
pub fn for_nodes(nodes: &[NodeId], prefix: &str) -> Vec<WatcherSettings> {
    let each = nodes.iter().enumerate();
    let each = each.map(|(at, node)| WatcherSettings { id: at as u64, node: *node, prefix: None, slow: at == 0 });
    let filtered = nodes.last().map(|node| WatcherSettings {
        id: nodes.len() as u64,
        node: *node,
        prefix: Some(prefix.to_owned()),
        slow: false,
    });
    each.chain(filtered).collect()
}

/// Watches until `finish` becomes true and everything was reported.
pub async fn follow(run: Arc<RunContext>, watcher: WatcherSettings, mut finish: watch::Receiver<bool>) {
    let mut at = StreamPosition { node: watcher.node, position: None };
    while !*finish.borrow_and_update() {
        let Some(mut stream) = begin(&run, &watcher, &at).await else {
            at.node = next_of(&run.up(), at.node);
            sleep(PAUSE).await;
            continue;
        };
        let until = Instant::now() + STREAM_TIME;
        let mut has_events = false;
        loop {
            // A stream without any event may be about to say that its position is gone. It would
            // say the same on every other node.
            let until = if has_events { until } else { until + STREAM_TIME };
            tokio::select! {
                // Without a position, the watcher cannot continue elsewhere.
                () = sleep_until(until.into()), if at.position.is_some() => break,
                _ = finish.changed() => break,
                event = stream.next() => {
                    has_events = true;
                    if !record_event(&run, &watcher, &mut at, event) {
                        break;
                    }
                }
            }
            if watcher.slow {
                sleep(SLOW_READ_TIME).await;
            }
        }
        at.node = next_of(&run.up(), at.node);
        sleep(PAUSE).await;
    }
    catch_up(&run, &watcher, &mut at).await;
}

struct StreamPosition {
    node: NodeId,
    position: Option<String>,
}

/// Reads one more stream at a core node until nothing comes any more.
async fn catch_up(run: &RunContext, watcher: &WatcherSettings, at: &mut StreamPosition) {
    let until = Instant::now() + CATCH_UP_TIMEOUT;
    let core = run.core();
    if !core.contains(&at.node) {
        at.node = next_of(&core, at.node);
    }
    while Instant::now() < until {
        if let Some(mut stream) = begin(run, watcher, at).await {
            // Until its first event, a stream may be far from its position.
            let mut quiet = CATCH_UP_TIMEOUT;
            loop {
                match timeout(quiet, stream.next()).await {
                    Ok(event) => {
                        quiet = QUIET;
                        if !record_event(run, watcher, at, event) {
                            break;
                        }
                    }
                    Err(_) if quiet > QUIET => return,
                    Err(_) => {
                        run.recorder.watcher(watcher.id, at.node, WatcherEvent::CaughtUp);
                        return;
                    }
                }
                if Instant::now() >= until {
                    return;
                }
            }
        }
        at.node = next_of(&core, at.node);
        sleep(PAUSE).await;
    }
}

async fn begin(run: &RunContext, watcher: &WatcherSettings, at: &StreamPosition) -> Option<Box<dyn Watcher>> {
    if !run.active_faults().is_up(at.node) {
        return None;
    }
    let (after, prefix) = (at.position.as_deref(), watcher.prefix.as_deref());
    let begun = WatcherEvent::Begun { after: at.position.clone(), prefix: watcher.prefix.clone() };
    let asked = run.running.watch(at.node, after, prefix, Instant::now() + BEGIN_TIMEOUT);
    match timeout(BEGIN_TIMEOUT, asked).await {
        Ok(Ok(stream)) => {
            run.recorder.watcher(watcher.id, at.node, begun);
            Some(stream)
        }
        Ok(Err(_)) | Err(_) => None,
    }
}

/// Records an event, and returns whether the stream continues.
fn record_event(
    run: &RunContext,
    watcher: &WatcherSettings,
    at: &mut StreamPosition,
    event: Option<(WatcherEvent, Option<String>)>,
) -> bool {
    let Some((event, position)) = event else { return false };
    let goes_on = match event {
        WatcherEvent::Change { .. } | WatcherEvent::Progress { .. } | WatcherEvent::Resync => true,
        WatcherEvent::Stalled | WatcherEvent::Overflow | WatcherEvent::Ended { .. } => false,
        WatcherEvent::Begun { .. } | WatcherEvent::CaughtUp => true,
    };
    run.recorder.watcher(watcher.id, at.node, event);
    if position.is_some() {
        at.position = position;
    }
    goes_on
}

fn next_of(nodes: &[NodeId], after: NodeId) -> NodeId {
    nodes.iter().copied().find(|node| *node > after).or(nodes.first().copied()).unwrap_or(after)
}
