//! The tasks of a node: connections, the failure detector, and the core's tick.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use quorate_api::NodeId;
use tokio::sync::{mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{MissedTickBehavior, interval, sleep};

use super::connection::ConnectionTask;
use super::message::{Channel, Envelope};
use super::peer_detector::{DetectorEvent, PeerDetector};
use super::runtime::{GossipRuntime, PeerConnections};
use super::send_queue::send_queue;
use crate::net::link::Link;
use crate::net::links::{LEAVE_TIMEOUT, Links, Purpose};
use crate::panics::contained;

const TICK: Duration = Duration::from_millis(50);
/// The maximum number of queued orders. A sender waits while the queue is full.
const ORDERS_LEN_MAX: usize = 8;

pub enum MembershipOrder {
    /// The members of the cluster with their addresses, and the nodes that were removed for good.
    SetMembers { members: BTreeMap<NodeId, String>, removed: BTreeSet<NodeId> },
    /// Notify the peers that this node is leaving, and stop.
    Leave,
}

/// Starts all tasks of a node. The failure detector ends when it is ordered to leave.
pub fn spawn(
    runtime: &Arc<GossipRuntime>,
    detector: PeerDetector,
    peers: &BTreeMap<NodeId, String>,
    links: Links,
) -> (mpsc::Sender<MembershipOrder>, Vec<AbortHandle>) {
    let mut tasks = Vec::new();
    for purpose in [Purpose::Operations, Purpose::Sync] {
        tasks.push(tokio::spawn(accept_all(Arc::clone(runtime), links.accept(purpose))).abort_handle());
    }
    connect(runtime, peers, &links);
    let (orders, ordered) = mpsc::channel(ORDERS_LEN_MAX);
    let detector = run_detector(Arc::clone(runtime), detector, links, ordered);
    tasks.push(tokio::spawn(detector).abort_handle());
    tasks.push(tokio::spawn(tick_for_ever(Arc::clone(runtime))).abort_handle());
    (orders, tasks)
}

/// Opens connections to these peers, unless they are already open to the same address.
fn connect(runtime: &Arc<GossipRuntime>, wanted: &BTreeMap<NodeId, String>, links: &Links) {
    let mut peers = runtime.peers.write().expect("no panic while held");
    peers.retain(|node, peer| wanted.get(node).is_none_or(|addr| *addr == peer.addr));
    for (node, addr) in wanted {
        peers.entry(*node).or_insert_with(|| open_connections(runtime, *node, addr, links));
    }
}

/// Closes the connections to removed nodes, once their last pushes had time to be confirmed.
async fn disconnect(runtime: Arc<GossipRuntime>, removed: BTreeSet<NodeId>) {
    sleep(LEAVE_TIMEOUT).await;
    runtime.peers.write().expect("no panic while held").retain(|node, _| !removed.contains(node));
}

fn open_connections(runtime: &Arc<GossipRuntime>, peer: NodeId, addr: &str, links: &Links) -> PeerConnections {
    let (is_heard, hears) = watch::channel(false);
    let mut tasks = Vec::new();
    let mut open = |channel| {
        let (sender, queue) = send_queue();
        let (runtime, links, addr) = (Arc::clone(runtime), links.clone(), addr.to_owned());
        let task = ConnectionTask { runtime, links, peer, addr, channel, queue, is_heard: hears.clone() };
        tasks.push(tokio::spawn(task.run()).abort_handle());
        sender
    };
    let (operations, sync) = (open(Channel::Operations), open(Channel::Sync));
    PeerConnections { addr: addr.to_owned(), operations, sync, is_heard, tasks }
}

/// Reads from each peer's latest connection, because the peer no longer uses older ones.
async fn accept_all(runtime: Arc<GossipRuntime>, mut accepted: mpsc::Receiver<Link>) {
    let mut readers = JoinSet::new();
    let mut latest = HashMap::<NodeId, AbortHandle>::new();
    while let Some(link) = accepted.recv().await {
        let peer = link.peer;
        runtime.core().dialled_by(peer, link.peer_run);
        let reader = readers.spawn(contained(read_all(Arc::clone(&runtime), link)));
        if let Some(older) = latest.insert(peer, reader) {
            older.abort();
        }
        while readers.try_join_next().is_some() {}
    }
}

async fn read_all(runtime: Arc<GossipRuntime>, mut link: Link) {
    loop {
        let payload = match link.reader.recv().await {
            Ok(payload) => payload,
            Err(error) => {
                tracing::debug!(peer = link.peer, "a connection ended: {error}");
                return;
            }
        };
        let Some(envelope) = Envelope::decode(&payload) else {
            tracing::warn!(peer = link.peer, "a message that is not well formed: the connection is closed");
            return;
        };
        runtime.step(|core, now, effects| core.receive(link.peer, envelope, now, effects));
    }
}

async fn tick_for_ever(runtime: Arc<GossipRuntime>) {
    let mut ticks = interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            _ = ticks.tick() => {}
            // The lock is not fair: without a pause this task would get it again and again.
            () = runtime.unfinished.notified() => sleep(Duration::from_millis(1)).await,
        }
        let time = runtime.step(|core, now, effects| {
            core.tick(now, effects);
            core.last_stamp()
        });
        runtime.keep_mark_ahead(time);
    }
}

async fn run_detector(
    runtime: Arc<GossipRuntime>,
    mut detector: PeerDetector,
    links: Links,
    mut orders: mpsc::Receiver<MembershipOrder>,
) {
    let mut datagrams = links.datagrams();
    let sender = datagrams.sender();
    let mut events = Vec::new();
    loop {
        let pause = Duration::from_millis(detector.next_due_ms().saturating_sub(runtime.now().ms));
        let mut is_leaving = false;
        tokio::select! {
            received = datagrams.recv() => match received {
                // Only members are answered.
                Some((from, ..)) if !detector.has_peer(from) => {}
                Some((_, _, payload)) => detector.receive(&payload, runtime.now().ms, &mut events),
                None => return,
            },
            () = sleep(pause) => {}
            Some(order) = orders.recv() => match order {
                MembershipOrder::SetMembers { members, removed } => {
                    let ids = members.keys().copied().collect();
                    let mut peers = members;
                    peers.remove(&links.identity().node);
                    // Update the core first. Otherwise a connection could open before the core
                    // knows the peer, and nothing would be pushed over it.
                    runtime.step(|core, now, effects| core.set_members(&ids, &removed, now, effects));
                    connect(&runtime, &peers, &links);
                    tokio::spawn(disconnect(Arc::clone(&runtime), removed));
                    detector.set_peers(peers, runtime.now().ms, &mut events);
                }
                MembershipOrder::Leave => {
                    detector.leave(runtime.now().ms, &mut events);
                    is_leaving = true;
                }
            }
        }
        // Also after a datagram, so that a flood of datagrams cannot delay the probes.
        if !is_leaving && detector.next_due_ms() <= runtime.now().ms {
            detector.tick(runtime.now().ms, &mut events);
        }
        // Before the core learns of a change, so that a reachable peer is also shown as alive.
        *runtime.peer_states.lock().expect("no panic while held") = detector.states();
        for event in events.drain(..) {
            match event {
                DetectorEvent::Send { to, addr, payload } => {
                    let sender = sender.clone();
                    // The address may need resolving, which must not delay the next probe.
                    tokio::spawn(async move {
                        if let Err(error) = sender.send(to, &addr, &payload).await {
                            tracing::debug!(peer = to, "a datagram was not sent: {error}");
                        }
                    });
                }
                // Not a member of this cluster, as far as this node knows.
                DetectorEvent::Up(node) | DetectorEvent::Down(node) if !detector.has_peer(node) => {}
                DetectorEvent::Up(node) => {
                    set_heard(&runtime, node, true);
                    runtime.step(|core, now, effects| core.peer_up(node, now, effects));
                }
                DetectorEvent::Down(node) => {
                    set_heard(&runtime, node, false);
                    runtime.step(|core, now, effects| core.peer_down(node, now, effects));
                }
            }
        }
        if is_leaving {
            return;
        }
    }
}

/// Notifies a peer's connections whether the failure detector hears the peer.
fn set_heard(runtime: &GossipRuntime, node: NodeId, is_heard: bool) {
    tracing::debug!(peer = node, is_heard);
    if let Some(peer) = runtime.peers.read().expect("no panic while held").get(&node) {
        peer.is_heard.send_replace(is_heard);
    }
}
