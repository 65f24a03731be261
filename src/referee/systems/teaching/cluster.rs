//! Runs a teaching protocol inside the referee's process, as a system that faults can hit.
//!
//! Each node is a task that feeds requests, messages and clock ticks to the node's core (its
//! [`Protocol`]), and passes the output to the shared [`Network`]. The core outlives its task, and
//! so stands in for the node's disk: a kill aborts the task and lets the core discard its volatile
//! state, and a restart gives the same core to a new task.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use async_trait::async_trait;
use parking_lot::Mutex;
use quorate_api::NodeId;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout_at};

use super::network::{Input, Network};
use super::protocol::{CallId, ClientResponse, Protocol, TICK};
use crate::shared::facts::{Fact, FactKind};
use crate::shared::faults::active::BrokenLinks;
use crate::shared::history::{Conflict, FailureCause, Operation, View};
use crate::shared::system::{Completion, Reach, Running, SystemClient};
use crate::systems::calls::{Change, with_result};

/// The longest time that a new partition waits for registrations to interrupt.
const INTERRUPT_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_PERIOD: Duration = Duration::from_millis(5);

type SharedNetwork<P> = Arc<Mutex<Network<P>>>;

/// A running cluster.
pub(super) struct Cluster<P: Protocol> {
    /// A description of the protocol, for the report.
    about: &'static str,
    nodes: BTreeMap<NodeId, Node<P>>,
    network: SharedNetwork<P>,
    /// The task of each running node. A `JoinSet` aborts its task when the cluster is dropped.
    tasks: tokio::sync::Mutex<BTreeMap<NodeId, JoinSet<()>>>,
}

/// The part of a node that survives a kill.
struct Node<P> {
    core: Arc<Mutex<P>>,
    paused: watch::Sender<bool>,
}

impl<P: Protocol> Cluster<P> {
    /// Starts a node for each core.
    pub async fn start(about: &'static str, cores: Vec<P>) -> Self {
        let mut nodes = BTreeMap::new();
        for core in cores {
            let id = core.id();
            let node = Node { core: Arc::new(Mutex::new(core)), paused: watch::Sender::new(false) };
            nodes.insert(id, node);
        }

        let network = Arc::new(Mutex::new(Network::new()));
        let cluster = Self { about, nodes, network, tasks: Default::default() };
        for id in cluster.nodes.keys() {
            cluster.start_node(*id).await;
        }
        cluster
    }

    async fn start_node(&self, id: NodeId) {
        let (sender, inbox) = unbounded_channel();
        self.network.lock().inboxes.insert(id, sender);

        let Node { core, paused } = &self.nodes[&id];
        let task = run_node(core.clone(), inbox, paused.subscribe(), self.network.clone());
        self.tasks.lock().await.entry(id).or_default().spawn(task);
    }
}

/// Feeds requests, messages and ticks to a node's core, one at a time, until its inbox is closed.
async fn run_node<P: Protocol>(
    core: Arc<Mutex<P>>,
    mut inbox: UnboundedReceiver<Input<P::Message>>,
    mut paused: watch::Receiver<bool>,
    network: SharedNetwork<P>,
) {
    let me = core.lock().id();
    let mut waiting_clients = BTreeMap::<CallId, oneshot::Sender<ClientResponse>>::new();

    // Time during which a node was paused does not count towards its timeouts.
    let mut ticks = interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

    loop {
        let input = tokio::select! {
            received = inbox.recv() => match received {
                Some(input) => input,
                // A kill closes the inbox shortly before it aborts this task.
                None => return,
            },
            _ = ticks.tick() => Input::Tick,
        };

        // A paused node holds its input until it is resumed, or until the cluster is dropped.
        if paused.wait_for(|paused| !paused).await.is_err() {
            return;
        }

        // The hop of a message is its position in the chain that a request causes. A new partition
        // lets only the early hops through. A timeout fires long after the partition began, so its
        // messages count as the latest possible hop.
        let next_hop = match &input {
            Input::Request { .. } => 1,
            Input::Message { hop, .. } => hop.saturating_add(1),
            Input::Tick => u32::MAX,
        };

        let out = match input {
            Input::Request { call, name, change, client } => {
                waiting_clients.insert(call, client);
                core.lock().step(|core, out| core.request(call, &name, change, out))
            }
            Input::Message { from, call, message, .. } => {
                core.lock().step(|core, out| core.receive(from, call, message, out))
            }
            Input::Tick => core.lock().step(P::tick),
        };

        for outgoing in out.messages {
            network.lock().send_message(me, next_hop, outgoing);
        }
        for (call, response) in out.responses {
            if let Some(client) = waiting_clients.remove(&call) {
                // The client may have timed out.
                let _ = client.send(response);
            }
        }
    }
}

#[async_trait]
impl<P: Protocol> Running for Cluster<P> {
    fn nodes(&self) -> Vec<NodeId> {
        self.nodes.keys().copied().collect()
    }

    fn client(&self, node: NodeId) -> Box<dyn SystemClient> {
        Box::new(NodeClient { network: self.network.clone(), node })
    }

    async fn facts(&self) -> Vec<Fact> {
        let about = format!("{}; in memory, for teaching only", self.about);
        let mut facts = vec![Fact::of(FactKind::Model, about)];
        facts.extend(self.network.lock().interruptions());
        facts
    }

    /// Sets the links, and waits until a new partition has interrupted enough registrations, or has
    /// timed out waiting for them. Messages still cross the partition until then.
    async fn set_links(&self, links: &BrokenLinks) -> anyhow::Result<()> {
        self.network.lock().set_partition(&links.partition);

        let deadline = Instant::now() + INTERRUPT_TIMEOUT;
        while self.network.lock().is_interrupting && Instant::now() < deadline {
            sleep(POLL_PERIOD).await;
        }
        self.network.lock().is_interrupting = false;
        Ok(())
    }

    async fn reached(&self, node: NodeId, _deadline: Instant) -> anyhow::Result<Reach> {
        Ok(Reach { fully: self.network.lock().reachable_peers(node), ..Reach::default() })
    }

    async fn kill(&self, node: NodeId) -> anyhow::Result<()> {
        self.network.lock().inboxes.remove(&node);
        if let Some(mut task) = self.tasks.lock().await.remove(&node) {
            task.shutdown().await;
        }
        self.nodes[&node].core.lock().crash();
        Ok(())
    }

    async fn restart(&self, node: NodeId, _limit: Duration) -> anyhow::Result<()> {
        self.start_node(node).await;
        Ok(())
    }

    async fn pause(&self, node: NodeId) -> anyhow::Result<()> {
        self.nodes[&node].paused.send_replace(true);
        Ok(())
    }

    async fn resume(&self, node: NodeId) -> anyhow::Result<()> {
        self.nodes[&node].paused.send_replace(false);
        Ok(())
    }

    async fn view(&self, node: NodeId, _deadline: Instant) -> anyhow::Result<View> {
        if !self.network.lock().inboxes.contains_key(&node) {
            bail!("the node was killed");
        }

        // The models have no fencing tokens, so the owner takes the place of the token.
        let owners = self.nodes[&node].core.lock().names();
        let names =
            owners.into_iter().map(|(name, owner)| (name, (owner.clone(), owner))).collect();
        Ok(View { node, names, groups: BTreeMap::new(), leader: None })
    }

    async fn conflicts(
        &self,
        _node: NodeId,
        _deadline: Instant,
    ) -> anyhow::Result<Option<Vec<Conflict>>> {
        Ok(None)
    }

    async fn stop(self: Box<Self>) -> anyhow::Result<()> {
        Ok(())
    }
}

/// A client that sends all its requests to one node.
struct NodeClient<P: Protocol> {
    network: SharedNetwork<P>,
    node: NodeId,
}

#[async_trait]
impl<P: Protocol> SystemClient for NodeClient<P> {
    async fn call(&mut self, operation: &Operation, deadline: Instant) -> Completion {
        let Some((name, change)) = Change::of(operation) else {
            return Completion::Fail(FailureCause::Rejected.with("the model supports only names"));
        };
        let (sender, receiver) = oneshot::channel();
        self.network.lock().send_request(self.node, name, change, sender);

        // Without a response, the change may or may not have been applied.
        let Ok(received) = timeout_at(deadline, receiver).await else {
            return Completion::unknown(operation, FailureCause::NoResponse.with("timed out"));
        };
        let Ok(response) = received else {
            let failure = FailureCause::NoResponse.with("the node was killed");
            return Completion::unknown(operation, failure);
        };

        match response {
            ClientResponse::Done(holder) => Completion::Ok(with_result(operation, holder)),
            ClientResponse::NotDone(reason) => {
                Completion::Fail(FailureCause::Rejected.with(reason))
            }
            ClientResponse::Locked => Completion::Fail(FailureCause::Locked.with(format!(
                "{name} is locked: this site voted yes and does not know the outcome"
            ))),
            ClientResponse::Unknown(reason) => {
                Completion::unknown(operation, FailureCause::Rejected.with(reason))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::sync::oneshot::error::TryRecvError;

    use super::super::caspaxos::CasPaxos;
    use super::*;

    #[tokio::test]
    async fn a_killed_node_fires_no_timeouts() {
        let core = Arc::new(Mutex::new(CasPaxos::new(1, &[1, 2, 3])));
        let network = Arc::new(Mutex::new(Network::<CasPaxos>::new()));
        let (sender, inbox) = unbounded_channel();
        let (_pause, paused) = watch::channel(false);

        // The peers are down, so only a timeout can respond to this request.
        let (client, mut response) = oneshot::channel();
        network.lock().inboxes.insert(1, sender);
        network.lock().send_request(1, "job", Change::Whereis, client);

        // The task is polled once between the two steps of a kill.
        network.lock().inboxes.remove(&1);
        let ended = run_node(core, inbox, paused, network).now_or_never();

        assert_eq!(response.try_recv(), Err(TryRecvError::Closed));
        assert!(ended.is_some());
    }
}
