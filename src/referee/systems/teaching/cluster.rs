//! An in-process cluster for a teaching protocol. Each node is a task, and the referee can
//! partition the links between them.
//!
//! **Every partition interrupts every phase.** Messages take microseconds here, so a partition
//! would almost never begin in the middle of a registration. A new partition therefore lets some
//! messages through: one message of the first registration, two of the second, and so on.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::bail;
use async_trait::async_trait;
use quorate_api::NodeId;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout_at};

use super::protocol::{CallId, ClientResponse, Outbox, Protocol, TICK};
use crate::shared::facts::{Fact, FactKind};
use crate::shared::faults::actions::DirectedLink;
use crate::shared::faults::active::BrokenLinks;
use crate::shared::history::{Conflict, FailureCause, Operation, View};
use crate::shared::system::{Completion, Reach, Running, SystemClient};
use crate::systems::calls::{Change, with_result};

/// Number of points at which a partition can interrupt a registration. The longest protocol has a
/// chain of five messages.
const PLACES: u32 = 4;
/// Number of registrations that a partition interrupts: two at each point, because one may be
/// rejected anyway.
const HIT_MAX: u32 = 2 * PLACES;
/// How long a new partition waits for registrations to interrupt.
const INTERRUPT_TIMEOUT: Duration = Duration::from_secs(1);

enum Input<M> {
    Call {
        call: CallId,
        name: String,
        change: Change,
        response: oneshot::Sender<ClientResponse>,
    },
    Message {
        from: NodeId,
        call: CallId,
        /// The position of the message in the operation's chain of messages, starting at 1.
        place: u32,
        message: M,
    },
}

/// The links between the nodes, and the messages that a partition lets through.
struct Network<M> {
    /// The inboxes of all nodes that run.
    inboxes: BTreeMap<NodeId, UnboundedSender<Input<M>>>,
    partition: BTreeSet<DirectedLink>,
    calls: CallId,
    /// All registrations, each with the kind of fact that would report its interruption.
    registrations: BTreeMap<CallId, FactKind>,
    /// Number and name of the first message that each interrupted registration lost.
    first_dropped: BTreeMap<CallId, (u32, &'static str)>,
    /// True while the partition is still selecting registrations to interrupt.
    is_interrupting: bool,
    /// The interrupted registrations, each with the number of its messages that get through.
    hit: BTreeMap<CallId, u32>,
}

type SharedNetwork<M> = Arc<Mutex<Network<M>>>;

impl<M> Network<M> {
    fn call(
        &mut self,
        node: NodeId,
        name: &str,
        change: Change,
        response: oneshot::Sender<ClientResponse>,
    ) {
        self.calls += 1;
        if let Change::Register(owner) = &change {
            self.registrations.insert(self.calls, FactKind::interruption(name, owner));
        }
        let _ = match self.inboxes.get(&node) {
            Some(inbox) => inbox
                .send(Input::Call { call: self.calls, name: name.to_owned(), change, response })
                .is_ok(),
            None => response.send(ClientResponse::NotDone("the node is down".to_owned())).is_ok(),
        };
    }

    fn send(
        &mut self,
        (from, to): DirectedLink,
        call: CallId,
        place: u32,
        message: M,
        kind: &'static str,
    ) {
        if self.partition.contains(&(from, to)) && !self.gets_through(call, place) {
            if self.hit.get(&call).is_some_and(|last| place == last + 1) {
                self.first_dropped.entry(call).or_insert((place, kind));
            }
            return;
        }
        if let Some(inbox) = self.inboxes.get(&to) {
            let _ = inbox.send(Input::Message { from, call, place, message });
        }
    }

    fn gets_through(&mut self, call: CallId, place: u32) -> bool {
        if self.is_interrupting && self.registrations.contains_key(&call) {
            let next = self.hit.len() as u32 % PLACES + 1;
            self.hit.entry(call).or_insert(next);
        }
        self.is_interrupting &= self.hit.len() < HIT_MAX as usize;
        self.hit.get(&call).is_some_and(|last| place <= *last)
    }
}

struct Node<P> {
    core: Arc<Mutex<P>>,
    paused: watch::Sender<bool>,
}

/// A running cluster.
pub(super) struct Cluster<P: Protocol> {
    about: &'static str,
    nodes: BTreeMap<NodeId, Node<P>>,
    network: SharedNetwork<P::Message>,
    /// The tasks of the nodes, which end with the cluster.
    tasks: tokio::sync::Mutex<BTreeMap<NodeId, JoinSet<()>>>,
}

fn lock<T>(of: &Mutex<T>) -> MutexGuard<'_, T> {
    of.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<P: Protocol> Cluster<P> {
    /// Starts a node for each core. `about` says what the protocol is.
    pub async fn start(about: &'static str, cores: Vec<P>) -> Self {
        let network = Network {
            inboxes: BTreeMap::new(),
            partition: BTreeSet::new(),
            calls: 0,
            registrations: BTreeMap::new(),
            first_dropped: BTreeMap::new(),
            is_interrupting: false,
            hit: BTreeMap::new(),
        };
        let node = |core: P| {
            (
                core.id(),
                Node { core: Arc::new(Mutex::new(core)), paused: watch::Sender::new(false) },
            )
        };
        let nodes = cores.into_iter().map(node).collect::<BTreeMap<_, _>>();
        let cluster = Self {
            about,
            nodes,
            network: Arc::new(Mutex::new(network)),
            tasks: Default::default(),
        };
        for node in cluster.nodes.keys() {
            cluster.start_node(*node).await;
        }
        cluster
    }

    async fn start_node(&self, id: NodeId) {
        let Node { core, paused } = &self.nodes[&id];
        let (sender, inbox) = unbounded_channel();
        lock(&self.network).inboxes.insert(id, sender);
        let task = serve(core.clone(), inbox, paused.subscribe(), self.network.clone());
        self.tasks.lock().await.entry(id).or_default().spawn(task);
    }
}

/// Feeds operations, messages and ticks to a node's core, one at a time.
async fn serve<P: Protocol>(
    core: Arc<Mutex<P>>,
    mut inbox: UnboundedReceiver<Input<P::Message>>,
    mut paused: watch::Receiver<bool>,
    network: SharedNetwork<P::Message>,
) {
    let me = lock(&core).id();
    let mut callers = BTreeMap::<CallId, oneshot::Sender<ClientResponse>>::new();
    let mut ticks = interval(TICK);
    // Time during which a node was paused does not count towards its timeouts.
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let input = tokio::select! {
            input = inbox.recv() => input,
            _ = ticks.tick() => None,
        };
        if paused.wait_for(|paused| !paused).await.is_err() {
            return;
        }
        let (place, out) = match input {
            Some(Input::Call { call, name, change, response }) => {
                callers.insert(call, response);
                (1, lock(&core).step(|core, out| core.call(call, &name, change, out)))
            }
            Some(Input::Message { from, call, place, message }) => (
                place.saturating_add(1),
                lock(&core).step(|core, out| core.receive(from, call, message, out)),
            ),
            // A timeout fires long after the partition began, so its messages never get through.
            None => (u32::MAX, lock(&core).step(P::tick)),
        };
        let Outbox { messages, responses } = out;
        for (to, call, message) in messages {
            let kind = P::message_name(&message);
            lock(&network).send((me, to), call, place, message, kind);
        }
        for (call, response) in responses {
            if let Some(caller) = callers.remove(&call) {
                // The client may have timed out.
                let _ = caller.send(response);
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
        let mut facts = vec![Fact::of(
            FactKind::Model,
            format!("{}; in memory, for teaching only", self.about),
        )];
        let network = lock(&self.network);
        for (call, (place, kind)) in &network.first_dropped {
            let last = place - 1;
            let text = format!(
                "The partition began after message {last}, so message {place} ({kind}) did not \
                 cross it."
            );
            facts.push(Fact::of(network.registrations[call].clone(), text));
        }
        facts
    }

    /// Sets the links, and waits until a new partition has interrupted enough registrations, or has
    /// timed out waiting for them.
    async fn set_links(&self, links: &BrokenLinks) -> anyhow::Result<()> {
        {
            let mut network = lock(&self.network);
            network.is_interrupting = !links.partition.is_subset(&network.partition);
            network.partition = links.partition.clone();
            network.hit.clear();
        }
        let end = Instant::now() + INTERRUPT_TIMEOUT;
        while lock(&self.network).is_interrupting && Instant::now() < end {
            sleep(Duration::from_millis(5)).await;
        }
        lock(&self.network).is_interrupting = false;
        Ok(())
    }

    async fn reached(&self, node: NodeId, _deadline: Instant) -> anyhow::Result<Reach> {
        let network = lock(&self.network);
        let passes = |peer: &NodeId| {
            *peer != node
                && !network.partition.contains(&(node, *peer))
                && !network.partition.contains(&(*peer, node))
        };
        Ok(Reach {
            fully: network.inboxes.keys().copied().filter(passes).collect(),
            ..Reach::default()
        })
    }

    async fn kill(&self, node: NodeId) -> anyhow::Result<()> {
        lock(&self.network).inboxes.remove(&node);
        if let Some(mut task) = self.tasks.lock().await.remove(&node) {
            task.shutdown().await;
        }
        lock(&self.nodes[&node].core).crash();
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
        if !lock(&self.network).inboxes.contains_key(&node) {
            bail!("the node was killed");
        }
        let names = lock(&self.nodes[&node].core).names();
        let names = names.into_iter().map(|(name, owner)| (name, (owner.clone(), owner))).collect();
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

struct NodeClient<M> {
    network: SharedNetwork<M>,
    node: NodeId,
}

#[async_trait]
impl<M: Send + 'static> SystemClient for NodeClient<M> {
    async fn call(&mut self, operation: &Operation, deadline: Instant) -> Completion {
        let Some((name, change)) = Change::of(operation) else {
            return Completion::Fail(FailureCause::Rejected.with("the model supports only names"));
        };
        let (sender, response) = oneshot::channel();
        lock(&self.network).call(self.node, name, change, sender);
        let unknown = |failure| Completion::unknown(operation, failure);
        match timeout_at(deadline, response).await {
            Ok(Ok(ClientResponse::Done(holder))) => Completion::Ok(with_result(operation, holder)),
            Ok(Ok(ClientResponse::NotDone(reason))) => {
                Completion::Fail(FailureCause::Rejected.with(reason))
            }
            Ok(Ok(ClientResponse::Locked)) => Completion::Fail(FailureCause::Locked.with(format!(
                "{name} is locked: this site voted yes and does not know the outcome"
            ))),
            Ok(Ok(ClientResponse::Unknown(reason))) => unknown(FailureCause::Rejected.with(reason)),
            Ok(Err(_)) => unknown(FailureCause::NoResponse.with("the node was killed")),
            Err(_) => unknown(FailureCause::NoResponse.with("timed out")),
        }
    }
}
