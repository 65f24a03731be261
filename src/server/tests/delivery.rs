//! Messages over real TCP: which inboxes get them, and which counts the sender gets.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_api::{
    Action, Condition, FailureReason, Meta, Mode, NodeId, Outcome, Recipient, Token,
};
use tokio::time::{Instant, timeout};

use crate::delivery::MessageRouter;
use crate::messages::{Delivery, InboxReader, Messaging};
use crate::net::fault::{Direction, FaultTable, InjectedFault};
use crate::net::identity::NodeIdentity;
use crate::net::transport::PeerTransport;
use crate::registry::{CommandFailure, CommandOptions, Registry};
use crate::tests::clusters::test_env;
use crate::tests::memory_registry::Reference;

/// A time that nothing should take, even on a busy machine.
const SOON: Duration = Duration::from_secs(20);
/// The time for which an inbox must stay empty to count as silent.
const BRIEFLY: Duration = Duration::from_millis(150);

/// A node that routes messages, with an in-memory registry in place of a replicated one.
struct Node {
    registry: Arc<Reference>,
    transport: PeerTransport,
    router: MessageRouter,
}

impl Node {
    /// Sends a message, and returns how many inboxes got it, or `None` if the name has no owner.
    async fn send(&self, to: &Recipient, text: &str) -> Option<u64> {
        let deadline = Instant::now() + SOON;
        self.router.send(Mode::Cp, to.clone(), text.into(), None, deadline).await.unwrap().value
    }

    /// Sends messages until one reaches the given number of inboxes, and returns its text.
    async fn send_until(&self, to: &Recipient, receivers: u64) -> String {
        let end = Instant::now() + SOON;
        for attempt in 0.. {
            let text = format!("{attempt}");
            if self.send(to, &text).await == Some(receivers) {
                return text;
            }
            assert!(Instant::now() < end, "never {receivers} receivers");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        unreachable!()
    }

    /// Executes a command, and returns the entry's fencing token. A deletion returns a dummy.
    async fn execute(&self, action: Action) -> Token {
        let call = CommandOptions::new(Instant::now() + SOON);
        match self.registry.execute(action, &call).await.unwrap().value {
            Outcome::Granted { entry, .. } | Outcome::Held { entry } => entry.token,
            Outcome::Ended(_) => Token::Cp(0),
            other => panic!("{other:?}"),
        }
    }
}

type Members = BTreeMap<NodeId, String>;

async fn transport(node: NodeId, at: &str) -> std::io::Result<PeerTransport> {
    let me = NodeIdentity {
        cluster: "test".into(),
        node,
        incarnation: rand::random(),
        policy: "oldest".into(),
    };
    PeerTransport::bind(test_env().network, me, at.parse().unwrap(), FaultTable::new(node)).await
}

fn start(registry: Arc<Reference>, transport: PeerTransport, members: &Members) -> Node {
    let members = members.clone();
    let router =
        MessageRouter::start(registry.clone(), registry.clone(), transport.clone(), move || {
            members.clone()
        });
    Node { registry, transport, router }
}

/// Starts three nodes, which share one table unless they are `apart`.
async fn nodes(apart: bool) -> Vec<Node> {
    nodes_beside(apart, Members::new()).await.0
}

/// Starts three nodes in addition to these members, and returns the addresses of all.
async fn nodes_beside(apart: bool, mut members: Members) -> (Vec<Node>, Members) {
    let registries = [(); 3].map(|()| Arc::new(Reference::default()));

    let mut all = Vec::new();
    for node in 1..=3 {
        let transport = transport(node, "127.0.0.1:0").await.unwrap();
        members.insert(node, transport.local_addr().to_string());
        all.push(transport);
    }

    let registry = |at: usize| registries[if apart { at } else { 0 }].clone();
    let nodes =
        all.into_iter().enumerate().map(|(at, transport)| start(registry(at), transport, &members));
    (nodes.collect(), members)
}

fn register(name: &str, owner: &str) -> Action {
    Action::Register {
        name: name.parse().unwrap(),
        owner: owner.parse().unwrap(),
        meta: Meta::empty(),
        lease: None,
        condition: Condition::Takeover,
    }
}

fn join(group: &str, member: &str) -> Action {
    let group = group.parse().unwrap();
    let member = member.parse().unwrap();
    Action::Join { group, member, meta: Meta::empty(), lease: None }
}

/// Reads up to the message with this text, and returns the texts before it.
async fn read_to(inbox: &mut InboxReader, text: &str) -> Vec<String> {
    let mut before = Vec::new();
    loop {
        match timeout(SOON, inbox.next()).await.expect("a message") {
            Delivery::Message(message) if &*message.text == text => return before,
            Delivery::Message(message) => before.push(message.text.to_string()),
            Delivery::Gap(lost) => panic!("{lost} lost"),
        }
    }
}

async fn is_silent(inbox: &mut InboxReader) -> bool {
    timeout(BRIEFLY, inbox.next()).await.is_err()
}

#[tokio::test]
async fn a_message_reaches_every_inbox_of_the_owner_on_any_node_once() {
    let nodes = nodes(false).await;
    let name = Recipient::Name("n".parse().unwrap());

    assert_eq!(nodes[0].send(&name, "1").await, None, "nobody holds the name");
    nodes[0].execute(register("n", "a")).await;
    assert_eq!(nodes[0].send(&name, "1").await, Some(0), "nobody reads");

    // The owner has an inbox on each node. The inbox of another owner must get nothing.
    let mut here = nodes[0].router.open(Mode::Cp, "a");
    let mut there = [nodes[1].router.open(Mode::Cp, "a"), nodes[2].router.open(Mode::Cp, "a")];
    let mut other = nodes[1].router.open(Mode::Cp, "b");
    let last = nodes[0].send_until(&name, 3).await;

    read_to(&mut here, &last).await;
    for inbox in &mut there {
        read_to(inbox, &last).await;
        assert!(is_silent(inbox).await, "it came twice");
    }
    assert!(is_silent(&mut here).await && is_silent(&mut other).await);
}

#[tokio::test]
async fn the_very_first_message_finds_the_inboxes_of_all_nodes() {
    let nodes = nodes(false).await;
    nodes[0].execute(register("n", "a")).await;
    let _inboxes = [0, 1, 2].map(|at: usize| nodes[at].router.open(Mode::Cp, "a"));

    let name = Recipient::Name("n".parse().unwrap());
    for node in &nodes {
        assert_eq!(node.send(&name, "1").await, Some(3));
    }
}

#[tokio::test]
async fn a_node_that_was_restarted_gets_the_next_message() {
    let (mut nodes, members) = nodes_beside(false, Members::new()).await;
    nodes[0].execute(register("n", "a")).await;
    let name = Recipient::Name("n".parse().unwrap());
    let mut inbox = nodes[2].router.open(Mode::Cp, "a");

    for round in 0..5 {
        let text = round.to_string();
        assert_eq!(nodes[0].send(&name, &text).await, Some(1), "in round {round}");
        read_to(&mut inbox, &text).await;

        let Node { registry, transport: old, router } = nodes.pop().unwrap();
        old.close();
        drop((router, old));

        // Its open connections close one after the other.
        until_none(&nodes[0], &name).await;

        // The node restarts at the same address, which may take a moment to become free.
        let begun = Instant::now();
        let transport = loop {
            match transport(3, &members[&3]).await {
                Ok(transport) => break transport,
                Err(error) => assert!(begun.elapsed() < SOON, "{error}"),
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        };
        nodes.push(start(registry, transport, &members));
        inbox = nodes[2].router.open(Mode::Cp, "a");
    }
}

/// Sends messages until no inbox takes one.
async fn until_none(node: &Node, name: &Recipient) {
    let begun = Instant::now();
    while node.send(name, "nobody").await != Some(0) {
        assert!(begun.elapsed() < SOON, "somebody reads");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test]
async fn a_silent_peer_does_not_delay_every_message() {
    // This peer accepts connections, and never responds.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let members = Members::from([(4, silent.local_addr().unwrap().to_string())]);
    let (nodes, _) = nodes_beside(false, members).await;

    nodes[0].execute(register("n", "a")).await;
    let _inbox = nodes[1].router.open(Mode::Cp, "a");
    let name = Recipient::Name("n".parse().unwrap());

    // A sender that waited for the silent peer each time would not finish within the limit.
    let begun = Instant::now();
    for at in 0..100 {
        assert_eq!(nodes[0].send(&name, &at.to_string()).await, Some(1));
    }
    assert!(begun.elapsed() < SOON, "{:?} for 100 messages", begun.elapsed());
}

#[tokio::test]
async fn every_member_of_a_group_of_more_than_a_page_gets_the_message() {
    let nodes = nodes(false).await;

    // The members fill more than one page of a list. The two inboxes are at its two ends.
    for at in 0..1_200 {
        nodes[0].execute(join("g", &format!("m{at:04}"))).await;
    }

    let mut first = nodes[1].router.open(Mode::Cp, "m0000");
    let mut last = nodes[2].router.open(Mode::Cp, "m1199");
    let group = Recipient::Group("g".parse().unwrap());
    let text = nodes[0].send_until(&group, 2).await;
    read_to(&mut first, &text).await;
    read_to(&mut last, &text).await;

    assert_eq!(nodes[0].send(&Recipient::Group("none".parse().unwrap()), "1").await, Some(0));
}

/// A node that knows more than the sender does not deliver to a former owner (protocol A12).
#[tokio::test]
async fn a_node_that_knows_that_a_grant_has_ended_drops_messages_to_it() {
    let nodes = nodes(true).await;
    let name = Recipient::Name("n".parse().unwrap());
    for node in &nodes {
        node.execute(register("n", "a")).await;
    }

    let mut inbox = nodes[1].router.open(Mode::Cp, "a");
    let text = nodes[0].send_until(&name, 1).await;
    read_to(&mut inbox, &text).await;

    // The first node has not heard of the takeover yet.
    nodes[1].execute(register("n", "b")).await;
    assert_eq!(nodes[0].send(&name, "late").await, Some(0));
    assert!(is_silent(&mut inbox).await);
}

#[tokio::test]
async fn a_message_sent_during_a_partition_does_not_arrive_after_it_heals() {
    let nodes = nodes(false).await;
    let name = Recipient::Name("n".parse().unwrap());
    nodes[0].execute(register("n", "a")).await;
    let mut inbox = nodes[1].router.open(Mode::Cp, "a");
    let text = nodes[0].send_until(&name, 1).await;
    read_to(&mut inbox, &text).await;

    let partition = InjectedFault { drop: true, ..InjectedFault::default() };
    nodes[0].transport.faults().set([((2, Direction::Outgoing), partition)]);
    let began = Instant::now();
    assert_eq!(nodes[0].send(&name, "stale").await, Some(0));
    assert!(began.elapsed() < SOON / 2, "a partitioned peer delayed the sender");

    // The message is lost permanently once the connection is closed.
    tokio::time::sleep(Duration::from_secs(1)).await;

    // If the old message were still queued, it would arrive before this one.
    nodes[0].transport.faults().set([]);
    let text = nodes[0].send_until(&name, 1).await;
    let before = read_to(&mut inbox, &text).await;
    assert!(!before.contains(&"stale".to_owned()), "{before:?}");
}

#[tokio::test]
async fn a_message_is_not_sent_if_the_lookup_of_its_receivers_fails() {
    let nodes = nodes(true).await;
    let name = Recipient::Name("n".parse().unwrap());
    nodes[0].execute(register("n", "a")).await;
    let mut inbox = nodes[0].router.open(Mode::Cp, "a");

    nodes[0].registry.isolated.store(true, Ordering::Relaxed);
    let sent = nodes[0].router.send(Mode::Cp, name, "1".into(), None, Instant::now() + SOON).await;
    assert_eq!(sent, Err(CommandFailure::NotApplied(FailureReason::NoQuorum)));
    assert!(is_silent(&mut inbox).await);
}
