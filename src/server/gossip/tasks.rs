//! The background tasks of `ap`, which dial peers, receive their messages, and tick the core.
//!
//! A connection carries messages in one direction only, from the node that dialled it. Each node
//! opens two connections to each peer, one for each [`Channel`], so that a large state transfer
//! does not delay heartbeats and new operations. A node therefore runs:
//!
//! - for each peer, two [`ConnectionTask`]s that dial and send
//! - for each channel, a task that accepts connections, and starts a reader for each of them
//! - one task that ticks the core

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_api::NodeId;
use quorate_gossip::{Channel, Envelope};
use tokio::sync::{mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{MissedTickBehavior, interval, sleep};

use super::connection::ConnectionTask;
use super::runtime::{GossipRuntime, PeerConnections};
use super::send_queue::send_queue;
use crate::net::connection::Connection;
use crate::net::identity::Purpose;
use crate::net::peers::LEAVE_TIMEOUT;
use crate::net::transport::PeerTransport;
use crate::panics::contained;

/// The interval at which the core checks its timers.
const TICK: Duration = Duration::from_millis(50);

/// Starts all tasks of a node. The returned handles do not include the outgoing connections, whose
/// tasks belong to their [`PeerConnections`].
pub fn spawn(
    runtime: &Arc<GossipRuntime>,
    peers: &BTreeMap<NodeId, String>,
    transport: &PeerTransport,
) -> Vec<AbortHandle> {
    let mut tasks = Vec::new();
    for purpose in [Purpose::Operations, Purpose::Sync] {
        let accepting = accept_all(Arc::clone(runtime), transport.accept(purpose));
        tasks.push(tokio::spawn(accepting).abort_handle());
    }

    connect(runtime, peers, transport);
    tasks.push(tokio::spawn(tick_forever(Arc::clone(runtime))).abort_handle());
    tasks
}

/// Opens connections to these peers, unless they are already open to the same address.
pub fn connect(
    runtime: &Arc<GossipRuntime>,
    wanted: &BTreeMap<NodeId, String>,
    transport: &PeerTransport,
) {
    let mut peers = runtime.peers.write().expect("no panic while held");

    // Check under the lock, so that no connection outlives the node.
    if *runtime.is_stopped.borrow() {
        return;
    }

    // A peer whose address has changed gets new connections. Peers that are no longer wanted keep
    // theirs until `disconnect` closes them.
    peers.retain(|node, peer| wanted.get(node).is_none_or(|addr| *addr == peer.addr));
    for (node, addr) in wanted {
        peers.entry(*node).or_insert_with(|| open_connections(runtime, *node, addr, transport));
    }
}

/// Closes the connections to removed nodes after a delay, in which operations that are still on
/// their way can be confirmed.
pub async fn disconnect(runtime: Arc<GossipRuntime>, removed: BTreeSet<NodeId>) {
    sleep(LEAVE_TIMEOUT).await;
    runtime.peers.write().expect("no panic while held").retain(|node, _| !removed.contains(node));
}

/// Starts one task for each of the two connections to a peer.
fn open_connections(
    runtime: &Arc<GossipRuntime>,
    peer: NodeId,
    addr: &str,
    transport: &PeerTransport,
) -> PeerConnections {
    let has_dialled = watch::Sender::new(());
    let mut tasks = Vec::new();
    let mut open = |channel| {
        let (sender, queue) = send_queue();
        let task = ConnectionTask {
            runtime: Arc::clone(runtime),
            transport: transport.clone(),
            peer,
            addr: addr.to_owned(),
            channel,
            queue,
            has_dialled: has_dialled.subscribe(),
        };
        tasks.push(tokio::spawn(task.run()).abort_handle());
        sender
    };

    let operations = open(Channel::Operations);
    let sync = open(Channel::Sync);
    PeerConnections { addr: addr.to_owned(), operations, sync, has_dialled, tasks }
}

/// Starts a reader for each accepted connection. A peer's new connection replaces its older one,
/// which the peer no longer uses.
async fn accept_all(runtime: Arc<GossipRuntime>, mut accepted: mpsc::Receiver<Connection>) {
    let mut readers = JoinSet::new();
    let mut latest = BTreeMap::<NodeId, AbortHandle>::new();
    while let Some(connection) = accepted.recv().await {
        let peer = connection.peer;

        // The peer is evidently running, so this node's own dials need not wait out their backoff.
        if let Some(connections) = runtime.peers.read().expect("no panic while held").get(&peer) {
            connections.has_dialled.send_replace(());
        }

        let reader = readers.spawn(contained(read_all(Arc::clone(&runtime), connection)));
        let replaced = latest.insert(peer, reader);
        if let Some(older) = replaced {
            older.abort();
        }

        // Finished readers stay in the set until they are joined.
        while readers.try_join_next().is_some() {}
    }
}

/// Passes a peer's messages to the core, until the connection ends or a message is malformed.
async fn read_all(runtime: Arc<GossipRuntime>, mut connection: Connection) {
    loop {
        let payload = match connection.reader.recv().await {
            Ok(payload) => payload,
            Err(error) => {
                tracing::debug!(peer = connection.peer, "a connection ended: {error}");
                return;
            }
        };

        let Some(envelope) = Envelope::decode(&payload) else {
            tracing::warn!(
                peer = connection.peer,
                "received a malformed message; closing the connection"
            );
            return;
        };

        runtime.step(|core, now, effects| core.receive(connection.peer, envelope, now, effects));
    }
}

/// Ticks the core periodically, and sooner while it has unfinished work.
async fn tick_forever(runtime: Arc<GossipRuntime>) {
    let mut ticks = interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            _ = ticks.tick() => {}
            // The lock is not fair, so without a pause this task would starve the others.
            () = runtime.tick_wanted.notified() => sleep(Duration::from_millis(1)).await,
        }

        let timestamp = runtime.step(|core, now, effects| {
            core.tick(now, effects);
            core.last_stamp()
        });

        // The clock mark is an upper bound on the timestamps that is kept on disk. Raising it ahead
        // of time means that requests rarely wait for the disk.
        runtime.keep_mark_ahead(timestamp);
        runtime.feed.expire(runtime.now().ms);
    }
}
