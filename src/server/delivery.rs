//! Routes a message to the owner of a name or the members of a group, at whichever node they
//! listen.
//!
//! An owner receives messages through *inboxes*, which are streams that it opens at any node (see
//! `messages.rs`). The registry knows who owns a name, but not where that owner's inboxes are. A
//! message is therefore broadcast. If a client sends one to the name `jobs` at node 1:
//!
//! - Node 1 looks up `jobs`, and finds the owner `worker-7`.
//! - Node 1 sends the message and that owner to all other nodes.
//! - Each node, including node 1, puts the message into the inboxes that `worker-7` has open there.
//! - Node 1 adds up how many inboxes received the message, and responds with that number.
//!
//! [`MessageRouter`] is the sending side, [`LocalDelivery`] the receiving side, and [`Inboxes`] the
//! table of one node's open inboxes.

use std::collections::BTreeMap;
use std::future::ready;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, RwLock, Weak};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::future::join_all;
use quorate_api::{
    Consistency, FailureReason, Group, InboxMessage, Mode, Name, NodeId, PAGE_LIMIT_MAX, Page,
    Query, QueryResult, Recipient, Reply, Token,
};
use quorate_table::Admission;
use serde::{Deserialize, Serialize};
use tokio::task::AbortHandle;
use tokio::time::{Instant, interval};

use crate::messages::{InboxQueue, InboxReader, Messaging};
use crate::net::identity::Purpose;
use crate::net::rpc::{self, LateResponse, RpcClients};
use crate::net::transport::PeerTransport;
use crate::registry::{CommandFailure, OUTDATED_ADMISSION, QueryFailure, QueryOptions, Registry};

/// Maximum number of messages queued for one peer. Further messages are dropped.
const QUEUE_LEN_MAX: usize = 1_024;
/// The time that a peer gets to report how many inboxes received a message.
const PEER_TIMEOUT: Duration = Duration::from_secs(1);
/// The interval at which inboxes without a reader are removed.
const CLEANUP_PERIOD: Duration = Duration::from_secs(60);
/// The number of new inboxes that triggers an early cleanup, because a client can open thousands
/// per second.
const CLEANUP_AFTER_OPENED: usize = 1_024;

/// Sends and delivers the messages of one node. Its tasks end when it is dropped.
pub struct MessageRouter {
    local: Arc<LocalDelivery>,
    me: NodeId,
    /// Returns the peer address of every member of the cluster.
    members: Box<dyn Fn() -> BTreeMap<NodeId, String> + Send + Sync>,
    peers: RpcClients,
    tasks: Vec<AbortHandle>,
}

/// One message, as nodes send it to each other.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RoutedMessage {
    mode: Mode,
    to: Recipient,
    text: Arc<str>,
    /// The owners or members that receive the message, each with its fencing token.
    receivers: Vec<(String, Token)>,
}

impl MessageRouter {
    /// Starts to deliver messages. `members` is called for each message.
    pub fn start(
        cp: Arc<dyn Registry>,
        ap: Arc<dyn Registry>,
        transport: PeerTransport,
        members: impl Fn() -> BTreeMap<NodeId, String> + Send + Sync + 'static,
    ) -> Self {
        let local = Arc::new(LocalDelivery { cp, ap, inboxes: Inboxes::default() });

        let delivery = local.clone();
        let respond = move |_: NodeId, request: &[u8]| delivery.respond_to_peer(request).map(ready);
        let receiving = tokio::spawn(rpc::serve(transport.accept(Purpose::Messages), respond));
        let cleanup = tokio::spawn(clean_up_forever(local.clone()));
        let tasks = vec![receiving.abort_handle(), cleanup.abort_handle()];

        // A late response closes the connection, because a message that was delayed by a partition
        // must not be delivered long afterwards.
        let me = transport.identity().node;
        let peers = RpcClients::new(
            transport,
            Purpose::Messages,
            QUEUE_LEN_MAX,
            LateResponse::ClosesConnection,
        );
        Self { local, me, members: Box::new(members), peers, tasks }
    }

    /// Delivers a message on all nodes. Returns how many inboxes received it, counting only peers
    /// that respond in time.
    async fn broadcast(&self, message: &RoutedMessage, deadline: Instant) -> u64 {
        let deadline = deadline.min(Instant::now() + PEER_TIMEOUT);
        let received_here = self.local.deliver(message);

        // An owner may have opened its inbox at any node, so the message goes to all of them.
        let mut members = (self.members)();
        members.remove(&self.me);
        let peers = self.peers.connect(members);
        if peers.is_empty() {
            return received_here;
        }

        let message = Bytes::from(postcard::to_allocvec(message).expect("a message is plain data"));
        let responses =
            join_all(peers.iter().map(|peer| peer.ask(message.clone(), deadline))).await;
        let received = responses
            .into_iter()
            .filter_map(|response| postcard::from_bytes::<u64>(&response.ok()?).ok());
        received_here + received.sum::<u64>()
    }

    /// Sends a message to a name's owner. The reply's value is `None` if the name has no owner.
    async fn send_to_name(
        &self,
        mode: Mode,
        name: Name,
        text: Arc<str>,
        sender: Option<Admission>,
        deadline: Instant,
    ) -> Result<Reply<Option<u64>>, CommandFailure> {
        let query = Query::Whereis { name: name.clone(), token: None };
        let options = QueryOptions::new(deadline, Consistency::default_of(mode));
        let found = self.local.query(mode, query, sender, &options).await;
        let reply = found.map_err(CommandFailure::NotApplied)?;

        let received = match reply.value {
            // The owner of a name that lingers has lost it.
            QueryResult::Entry(entry) if entry.lingering => None,
            QueryResult::Entry(entry) => {
                let receivers = vec![(entry.holder_text().to_owned(), entry.token)];
                let message = RoutedMessage { mode, to: Recipient::Name(name), text, receivers };
                Some(self.broadcast(&message, deadline).await)
            }
            QueryResult::Rejected(_) => None,
            other => return Err(CommandFailure::NotApplied(unexpected_result(&other))),
        };
        Ok(Reply { value: received, revision: reply.revision, provenance: reply.provenance })
    }

    /// Sends a message to the members of a group, one page of members at a time.
    async fn send_to_group(
        &self,
        mode: Mode,
        group: Group,
        text: Arc<str>,
        sender: Option<Admission>,
        deadline: Instant,
    ) -> Result<Reply<Option<u64>>, CommandFailure> {
        let options = QueryOptions::new(deadline, Consistency::default_of(mode)).at_one_version();
        let mut after = None;
        let mut received = 0;
        let mut has_sent = false;
        loop {
            // Once a page has been sent, a failure no longer means that nobody got the message.
            let to_failure =
                if has_sent { CommandFailure::Unknown } else { CommandFailure::NotApplied };

            let page = Page { after, limit: PAGE_LIMIT_MAX, ..Page::default() };
            let query = Query::Members { group: group.clone(), page, node: None };
            let reply =
                self.local.query(mode, query, sender, &options).await.map_err(to_failure)?;
            let QueryResult::Entries { entries, next } = reply.value else {
                return Err(to_failure(unexpected_result(&reply.value)));
            };

            let receivers: Vec<_> =
                entries.iter().map(|entry| (entry.holder_text().to_owned(), entry.token)).collect();
            if !receivers.is_empty() {
                let to = Recipient::Group(group.clone());
                let message = RoutedMessage { mode, to, text: text.clone(), receivers };
                received += self.broadcast(&message, deadline).await;
                has_sent = true;
            }

            if next.is_none() {
                let Reply { revision, provenance, .. } = reply;
                return Ok(Reply { value: Some(received), revision, provenance });
            }
            after = next;
        }
    }
}

#[async_trait]
impl Messaging for MessageRouter {
    async fn send(
        &self,
        mode: Mode,
        to: Recipient,
        text: Arc<str>,
        sender: Option<Admission>,
        deadline: Instant,
    ) -> Result<Reply<Option<u64>>, CommandFailure> {
        match to {
            Recipient::Name(name) => self.send_to_name(mode, name, text, sender, deadline).await,
            Recipient::Group(group) => {
                self.send_to_group(mode, group, text, sender, deadline).await
            }
        }
    }

    fn open(&self, mode: Mode, owner: &str) -> InboxReader {
        self.local.inboxes.open(mode, owner)
    }
}

impl Drop for MessageRouter {
    fn drop(&mut self) {
        self.tasks.iter().for_each(AbortHandle::abort);
    }
}

/// Delivers messages to the open inboxes on this node.
struct LocalDelivery {
    cp: Arc<dyn Registry>,
    ap: Arc<dyn Registry>,
    inboxes: Inboxes,
}

impl LocalDelivery {
    fn registry(&self, mode: Mode) -> &dyn Registry {
        match mode {
            Mode::Cp => &*self.cp,
            Mode::Ap => &*self.ap,
        }
    }

    /// Executes a query with the mode's default consistency.
    async fn query(
        &self,
        mode: Mode,
        query: Query,
        sender: Option<Admission>,
        options: &QueryOptions,
    ) -> Result<Reply<QueryResult>, FailureReason> {
        let registry = self.registry(mode);
        let reply = registry.query(query, options).await.map_err(|QueryFailure(reason)| reason)?;
        if sender.is_some_and(|admission| !registry.upholds(&admission)) {
            return Err(OUTDATED_ADMISSION);
        }
        Ok(reply)
    }

    /// Delivers a message that a peer has forwarded, and returns the encoded number of inboxes that
    /// received it. Returns `None` if the request is malformed, which closes the connection.
    fn respond_to_peer(&self, request: &[u8]) -> Option<Bytes> {
        let message = postcard::from_bytes(request).ok()?;
        let received = self.deliver(&message);
        Some(Bytes::from(postcard::to_allocvec(&received).expect("a number")))
    }

    /// Delivers a message to the inboxes of its receivers. Returns how many inboxes received it.
    fn deliver(&self, message: &RoutedMessage) -> u64 {
        let mut received = 0;
        for (owner, token) in &message.receivers {
            // Every node gets the whole list of receivers, including those without an inbox here.
            if !self.inboxes.may_have_inbox(message.mode, owner) {
                continue;
            }

            let copy =
                InboxMessage { to: message.to.clone(), token: *token, text: message.text.clone() };

            // The sending node's lookup may be out of date. Skip a receiver if this node knows that
            // it no longer holds the name or the membership (protocol A12).
            let has_ended = copy
                .holder(owner)
                .is_none_or(|holder| self.registry(message.mode).has_ended(&holder, *token));
            if !has_ended {
                received += self.inboxes.deliver(message.mode, owner, &Arc::new(copy));
            }
        }
        received
    }
}

/// Removes closed inboxes periodically, until the task is aborted.
async fn clean_up_forever(local: Arc<LocalDelivery>) {
    let mut period = interval(CLEANUP_PERIOD);
    loop {
        period.tick().await;
        local.inboxes.remove_closed();
    }
}

fn unexpected_result(result: &QueryResult) -> FailureReason {
    FailureReason::Internal(format!("unexpected result for this query: {result:?}"))
}

/// The open inboxes of each owner.
type OwnerInboxes = BTreeMap<String, Vec<Weak<InboxQueue>>>;

/// The open inboxes on this node.
///
/// The references are weak, so that dropping a reader closes its inbox and frees its messages. The
/// dead reference stays until its owner opens another inbox, or until the next cleanup.
#[derive(Default)]
struct Inboxes {
    by_mode: RwLock<BTreeMap<Mode, OwnerInboxes>>,
    /// The number of inboxes that were ever opened.
    opened: AtomicUsize,
}

impl Inboxes {
    /// Opens one more inbox of this owner.
    fn open(&self, mode: Mode, owner: &str) -> InboxReader {
        let opened_before = self.opened.fetch_add(1, Ordering::Relaxed);
        if opened_before.is_multiple_of(CLEANUP_AFTER_OPENED) {
            self.remove_closed();
        }

        let (inbox, queue) = InboxReader::new();
        let mut inboxes = self.by_mode.write().expect("no panic while held");
        let queues = inboxes.entry(mode).or_default().entry(owner.to_owned()).or_default();
        queues.retain(|queue| queue.strong_count() > 0);
        queues.push(Arc::downgrade(&queue));
        inbox
    }

    /// Returns whether an owner may have an open inbox. A closed one counts until the next cleanup.
    fn may_have_inbox(&self, mode: Mode, owner: &str) -> bool {
        let inboxes = self.by_mode.read().expect("no panic while held");
        inboxes.get(&mode).is_some_and(|owners| owners.contains_key(owner))
    }

    /// Puts a message into every inbox of this owner. Returns how many received it.
    fn deliver(&self, mode: Mode, owner: &str, message: &Arc<InboxMessage>) -> u64 {
        let inboxes = self.by_mode.read().expect("no panic while held");
        let Some(queues) = inboxes.get(&mode).and_then(|owners| owners.get(owner)) else {
            return 0;
        };

        let mut received = 0;
        for queue in queues.iter().filter_map(Weak::upgrade) {
            let is_queued = queue.put(message);
            if is_queued {
                received += 1;
            }
        }
        received
    }

    /// Forgets the inboxes whose readers were dropped, and the owners that have no inbox left.
    fn remove_closed(&self) {
        let mut inboxes = self.by_mode.write().expect("no panic while held");
        for owners in inboxes.values_mut() {
            owners.retain(|_, queues| {
                queues.retain(|queue| queue.strong_count() > 0);
                !queues.is_empty()
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn every_open_inbox_of_the_owner_gets_the_message_and_no_other() {
        let inboxes = Inboxes::default();
        let message = InboxMessage {
            to: Recipient::Name("n".parse().unwrap()),
            token: Token::Cp(1),
            text: "1".into(),
        };
        let message = Arc::new(message);
        assert_eq!(inboxes.deliver(Mode::Cp, "a", &message), 0);
        let mut one = inboxes.open(Mode::Cp, "a");
        let mut two = inboxes.open(Mode::Cp, "a");
        let others = (inboxes.open(Mode::Ap, "a"), inboxes.open(Mode::Cp, "b"));
        assert_eq!(inboxes.deliver(Mode::Cp, "a", &message), 2);
        assert_eq!(one.next().await, two.next().await);
        drop(one);
        assert_eq!(inboxes.deliver(Mode::Cp, "a", &message), 1);
        drop((two, others));
        assert!(inboxes.may_have_inbox(Mode::Cp, "b"));
        inboxes.remove_closed();
        assert!(!inboxes.may_have_inbox(Mode::Cp, "b"));
        assert_eq!(inboxes.deliver(Mode::Cp, "a", &message), 0);
    }
}
