//! In-memory registries, and a server in front of them.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, Weak};

use async_trait::async_trait;
use quorate_api::{
    Action, ApStatus, ApToken, ClusterStatus, ConflictRecord, Contender, CpStatus,
    CredentialChangeBody, CredentialListBody, DiskStatus, Entry, FailureReason, Faults, Holder,
    InboxMessage, KeepAliveReply, Mode, Name, NodeId, NodeStatus, Outcome, PeerState, Provenance,
    Query, QueryResult, Recipient, RecordId, RegistryUsage, RejectedStatus, Rejection, Reply,
    Revision, Role, Token, UnixMillis, WatchMessage, WatchRequest,
};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use crate::cluster::{
    Backup, Cluster, CredentialChangeResult, MembershipChange, MembershipOutcome,
    MembershipRejection,
};
use crate::credentials::CredentialChange;
use crate::http::{HttpApi, HttpConfig, ServeOptions, router, serve_with};
use crate::limits::Budget;
use crate::messages::{InboxQueue, InboxReader, Messaging};
use crate::metrics::Meter;
use crate::registry::{
    CommandFailure, CommandOptions, KeepAlive, QueryFailure, QueryOptions, Registry, WatchFailure,
    WatchItem, WatchStream, look_up_each,
};
use crate::service::{Backends, Credentials, Service};
use crate::tests::memory_registry::Reference;
use crate::trust::Trusted;

/// The default limit of concurrent requests.
const MAX_IN_FLIGHT_DEFAULT: usize = 4_096;

/// The stream limit for tests. A real node derives it from its memory budget.
const MAX_STREAMS_DEFAULT: usize = 4_096;

/// A registry that responds as scripted, and remembers the last request.
///
/// A test sets the public fields, sends a request, and then inspects `asked`. Until a result is
/// set, every request fails with `Starting`.
pub struct Scripted {
    pub mode: Mode,
    /// The result of every command after those in `first_outcomes`.
    pub outcome: Mutex<CommandResult>,
    /// The results of the next commands; `None` hangs. Any further command gets `outcome`.
    pub first_outcomes: Mutex<VecDeque<Option<CommandResult>>>,
    /// The result of every query after those in `first_responses`. It also decides whether the
    /// registry is ready.
    pub result: Mutex<Result<Reply<QueryResult>, QueryFailure>>,
    /// The responses to the next queries. Any further query gets `result`.
    pub first_responses: Mutex<VecDeque<Reply<QueryResult>>>,
    /// The result of every batch.
    pub batched: Mutex<Result<Reply<Vec<Outcome>>, CommandFailure>>,
    /// The result of every keep-alive.
    pub kept: Mutex<Result<Reply<Vec<KeepAliveResult>>, CommandFailure>>,
    /// The messages of each of the next watches. Any further watch fails.
    pub watches: Mutex<VecDeque<Result<WatchScript, WatchFailure>>>,
    /// The last request. It stays `None` if the API has rejected everything before the registry.
    pub asked: Mutex<Option<Asked>>,
    /// For each registration so far, whether it has asked for a reservation.
    pub reserves: Mutex<Vec<bool>>,
}

/// The result of one command.
pub type CommandResult = Result<Reply<Outcome>, CommandFailure>;

/// The result of one lease's keep-alive.
pub type KeepAliveResult = Result<KeepAliveReply, Rejection>;

/// The messages of one watch.
pub type WatchScript = mpsc::Receiver<WatchMessage>;

/// A watch that forwards the messages from a channel.
struct Channel(WatchScript);

#[async_trait]
impl WatchStream for Channel {
    async fn next_item(&mut self) -> Option<WatchItem> {
        self.0.recv().await.map(WatchItem::Own)
    }
}

/// A request that has reached a [`Scripted`] registry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Asked {
    Command(Action),
    Query(Query),
    Lookup(Vec<Name>),
    Batch(Vec<Action>),
    KeepAlive(KeepAlive),
    Watch(WatchRequest),
}

impl Scripted {
    pub fn new(mode: Mode) -> Arc<Self> {
        Arc::new(Self {
            mode,
            outcome: Mutex::new(Err(CommandFailure::NotApplied(FailureReason::Starting))),
            result: Mutex::new(Err(QueryFailure(FailureReason::Starting))),
            first_outcomes: Mutex::default(),
            first_responses: Mutex::default(),
            batched: Mutex::new(Err(CommandFailure::NotApplied(FailureReason::Starting))),
            kept: Mutex::new(Err(CommandFailure::NotApplied(FailureReason::Starting))),
            watches: Mutex::default(),
            asked: Mutex::new(None),
            reserves: Mutex::default(),
        })
    }
}

#[async_trait]
impl Registry for Scripted {
    fn mode(&self) -> Mode {
        self.mode
    }

    async fn execute(
        &self,
        action: Action,
        options: &CommandOptions,
    ) -> Result<Reply<Outcome>, CommandFailure> {
        if matches!(action, Action::Register { .. }) {
            self.reserves.lock().unwrap().push(options.reserves);
        }

        *self.asked.lock().unwrap() = Some(Asked::Command(action));

        // The lock is released before the command hangs, so that later commands still get through.
        let first = self.first_outcomes.lock().unwrap().pop_front();
        match first {
            Some(Some(result)) => result,
            Some(None) => std::future::pending().await,
            None => self.outcome.lock().unwrap().clone(),
        }
    }

    async fn query(
        &self,
        query: Query,
        _: &QueryOptions,
    ) -> Result<Reply<QueryResult>, QueryFailure> {
        *self.asked.lock().unwrap() = Some(Asked::Query(query));

        match self.first_responses.lock().unwrap().pop_front() {
            Some(reply) => Ok(reply),
            None => self.result.lock().unwrap().clone(),
        }
    }

    async fn look_up(
        &self,
        names: &[Name],
        _: &QueryOptions,
    ) -> Result<Reply<Vec<Option<Entry>>>, QueryFailure> {
        *self.asked.lock().unwrap() = Some(Asked::Lookup(names.to_vec()));
        let Reply { value, revision, provenance } = self.result.lock().unwrap().clone()?;
        Ok(Reply { value: look_up_each(names, |_| value.clone()), revision, provenance })
    }

    async fn batch(
        &self,
        actions: Vec<Action>,
        _: &CommandOptions,
    ) -> Result<Reply<Vec<Outcome>>, CommandFailure> {
        *self.asked.lock().unwrap() = Some(Asked::Batch(actions));
        self.batched.lock().unwrap().clone()
    }

    async fn keep_alive(
        &self,
        keep: KeepAlive,
        _: &CommandOptions,
    ) -> Result<Reply<Vec<KeepAliveResult>>, CommandFailure> {
        *self.asked.lock().unwrap() = Some(Asked::KeepAlive(keep));
        self.kept.lock().unwrap().clone()
    }

    async fn watch(
        &self,
        watch: WatchRequest,
        _: Instant,
    ) -> Result<Box<dyn WatchStream>, WatchFailure> {
        *self.asked.lock().unwrap() = Some(Asked::Watch(watch));
        match self.watches.lock().unwrap().pop_front() {
            Some(Ok(messages)) => Ok(Box::new(Channel(messages))),
            Some(Err(failure)) => Err(failure),
            None => Err(WatchFailure::Failed(FailureReason::Starting)),
        }
    }

    fn has_ended(&self, _: &Holder, _: Token) -> bool {
        false
    }

    async fn ready(&self, _: Instant) -> Result<(), FailureReason> {
        match &*self.result.lock().unwrap() {
            Ok(_) => Ok(()),
            Err(QueryFailure(reason)) => Err(reason.clone()),
        }
    }
}

/// A registry that never responds, regardless of the deadline.
pub struct Silent(pub Mode);

#[async_trait]
impl Registry for Silent {
    fn mode(&self) -> Mode {
        self.0
    }

    async fn execute(
        &self,
        _: Action,
        _: &CommandOptions,
    ) -> Result<Reply<Outcome>, CommandFailure> {
        std::future::pending().await
    }

    async fn query(&self, _: Query, _: &QueryOptions) -> Result<Reply<QueryResult>, QueryFailure> {
        std::future::pending().await
    }

    async fn look_up(
        &self,
        _: &[Name],
        _: &QueryOptions,
    ) -> Result<Reply<Vec<Option<Entry>>>, QueryFailure> {
        std::future::pending().await
    }

    async fn batch(
        &self,
        _: Vec<Action>,
        _: &CommandOptions,
    ) -> Result<Reply<Vec<Outcome>>, CommandFailure> {
        std::future::pending().await
    }

    async fn keep_alive(
        &self,
        _: KeepAlive,
        _: &CommandOptions,
    ) -> Result<Reply<Vec<KeepAliveResult>>, CommandFailure> {
        std::future::pending().await
    }

    async fn watch(
        &self,
        _: WatchRequest,
        _: Instant,
    ) -> Result<Box<dyn WatchStream>, WatchFailure> {
        std::future::pending().await
    }

    fn has_ended(&self, _: &Holder, _: Token) -> bool {
        false
    }

    async fn ready(&self, _: Instant) -> Result<(), FailureReason> {
        std::future::pending().await
    }
}

/// A fixed cluster: three nodes with node 2 as leader, two conflicts, and faults that can be set.
pub struct FixedCluster {
    /// The injected faults, or `None` if fault injection is disabled.
    pub faults: Option<Mutex<Faults>>,
    /// The ids of the acknowledged conflicts.
    acknowledged: Mutex<Vec<String>>,
}

impl FixedCluster {
    pub fn new(faults_enabled: bool) -> Self {
        Self { faults: faults_enabled.then(Mutex::default), acknowledged: Mutex::default() }
    }
}

#[async_trait]
impl Cluster for FixedCluster {
    fn status(&self) -> ClusterStatus {
        // This is the view of node 1. Node 3 has no known HTTP address, so no redirect can lead
        // there.
        let node = |id: NodeId| NodeStatus {
            id,
            name: format!("node-{id}"),
            release: None,
            version: None,
            peer: format!("127.0.0.1:750{id}"),
            http: (id != 3).then(|| format!("http://127.0.0.1:740{id}")),
            role: if id == 2 { Role::Leader } else { Role::Voter },
            state: if id == 1 { PeerState::Me } else { PeerState::Alive },
            sure: (id == 1).then_some(false),
            behind: None,
            disk_stalled_ms: None,
            replication_stalled_ms: None,
            joining: false,
            rejected: None,
        };

        ClusterStatus {
            cluster: "still".to_owned(),
            node: 1,
            release: "0".to_owned(),
            cluster_version: 1,
            leader: Some(2),
            quorum: true,
            failure_tolerance: None,
            broken_links: Vec::new(),
            failed_reloads: Vec::new(),
            suspended: None,
            term: 3,
            applied: 4,
            committed: 5,
            cp: CpStatus::default(),
            ap: ApStatus::default(),
            disk: DiskStatus::default(),
            memory: quorate_api::MemoryStatus::default(),
            nodes: vec![node(1), node(2), node(3)],
            rejected: RejectedStatus::default(),
            settings: None,
            table_limits: Vec::new(),
        }
    }

    async fn check_self(&self) -> Result<quorate_api::SelfCheckBody, FailureReason> {
        Ok(quorate_api::SelfCheckBody { node: 1, unreachable: [(3, "it is down".into())].into() })
    }

    async fn relay(
        &self,
        _: NodeId,
        _: &str,
        _: Instant,
    ) -> Result<quorate_api::RelayedBody, FailureReason> {
        Ok(quorate_api::RelayedBody::default())
    }

    /// Returns an outcome that depends only on the node's id, so that a test selects a rejection or
    /// a failure by the node that it names.
    async fn change(
        &self,
        change: MembershipChange,
        _: &CommandOptions,
    ) -> Result<Result<MembershipOutcome, MembershipRejection>, CommandFailure> {
        let rejected = |rejection| Ok(Err(rejection));
        match change {
            MembershipChange::Add { .. } => unreachable!("no route adds a node"),
            MembershipChange::Upgrade => {
                Ok(Ok(MembershipOutcome::Version { version: 2, now: true }))
            }
            MembershipChange::Promote { node: 9 } => {
                rejected(MembershipRejection::Removed { node: 9 })
            }
            MembershipChange::Promote { node: 4 } => {
                rejected(MembershipRejection::Behind { node: 4, entries: 5_000 })
            }
            MembershipChange::Promote { node } => Ok(Ok(MembershipOutcome::Member {
                node,
                peer: "h:1".to_owned(),
                role: Role::Voter,
                now: true,
            })),
            MembershipChange::Remove { node: 1 } => {
                rejected(MembershipRejection::QuorumAtRisk { voters: 2, in_reach: 1 })
            }
            MembershipChange::Remove { node: leader @ 2..=3 } => {
                Err(CommandFailure::NotApplied(FailureReason::NotLeader { leader: Some(leader) }))
            }
            MembershipChange::Remove { node: 8 } => {
                rejected(MembershipRejection::Unknown { node: 8 })
            }
            MembershipChange::Remove { node } => {
                Ok(Ok(MembershipOutcome::Removed { node, now: node != 9 }))
            }
            MembershipChange::Lead { node: Some(3) } => {
                Err(CommandFailure::Unknown(FailureReason::Timeout))
            }
            MembershipChange::Lead { node: Some(4) } => {
                Err(CommandFailure::NotApplied(FailureReason::NoQuorum))
            }
            MembershipChange::Lead { node } => {
                Ok(Ok(MembershipOutcome::Leads { node: node.unwrap_or(2) }))
            }
        }
    }

    async fn change_credentials(
        &self,
        _: CredentialChange,
        _: Box<dyn FnOnce() -> bool + Send>,
        _: Instant,
    ) -> CredentialChangeResult {
        Ok(Ok(CredentialChangeBody::default()))
    }

    async fn list_credentials(&self, _: Instant) -> Result<CredentialListBody, FailureReason> {
        Ok(CredentialListBody {
            uses_since: "1970-01-01T00:00:00Z".to_owned(),
            // The response is long enough to count against the limit.
            unconfirmed: vec!["node-3".to_owned(); 1_000],
            ..Default::default()
        })
    }

    async fn backup(&self, _: Instant) -> Result<Backup, FailureReason> {
        let (sender, pieces) = mpsc::channel(2);
        for piece in ["the ", "table"] {
            sender.try_send(piece.into()).unwrap();
        }
        Ok(Backup { revision: 7, len: 9, pieces })
    }

    async fn usage(&self, _: Mode, _: Instant) -> Result<RegistryUsage, FailureReason> {
        Ok(RegistryUsage::default())
    }

    async fn take_snapshot(&self, _: Instant) -> Result<u64, FailureReason> {
        Ok(4)
    }

    fn conflicts(
        &self,
        after: Option<&RecordId>,
        limit: usize,
    ) -> Result<Vec<ConflictRecord>, FailureReason> {
        let acknowledged = self.acknowledged.lock().unwrap();

        let contender = |owner: &str, node| Contender {
            owner: owner.parse().unwrap(),
            token: Token::Cp(node),
            node,
        };

        let records = ["c1", "c2"]
            .into_iter()
            .filter(|id| after.is_none_or(|after| *id > after.as_str()))
            .map(|id| ConflictRecord {
                id: id.parse().unwrap(),
                name: "billing".parse().unwrap(),
                loser: contender("b2", 2),
                winner: contender("a1", 1),
                at: UnixMillis(1_600_000_000_000),
                acknowledged: acknowledged.iter().any(|known| known == id),
            })
            .take(limit)
            .collect();
        Ok(records)
    }

    fn acknowledge_conflict(&self, id: &RecordId) -> Result<bool, FailureReason> {
        let known = matches!(id.as_str(), "c1" | "c2");
        if known {
            self.acknowledged.lock().unwrap().push(id.to_string());
        }
        Ok(known)
    }

    fn faults(&self) -> Option<Faults> {
        self.faults.as_ref().map(|faults| faults.lock().unwrap().clone())
    }

    fn set_faults(&self, faults: Faults) -> bool {
        let Some(current) = &self.faults else { return false };
        *current.lock().unwrap() = faults;
        true
    }

    async fn probe(&self, _: Instant) -> BTreeMap<NodeId, bool> {
        BTreeMap::from([(2, true)])
    }
}

/// A server on a port of its own, stopped when dropped.
pub struct Server {
    pub addr: SocketAddr,
    /// Stops the server when it is dropped.
    _stop: oneshot::Sender<()>,
}

impl Server {
    pub fn url(&self) -> String {
        format!("http://{}", self.addr)
    }

    pub async fn start(state: HttpConfig) -> Self {
        Self::start_with(ServeOptions::default(), router(state)).await
    }

    pub async fn start_with(options: ServeOptions, api: HttpApi) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();

        let (stop, stopped) = oneshot::channel::<()>();
        tokio::spawn(serve_with(options, listener, api, async {
            let _ = stopped.await;
        }));
        Self { addr, _stop: stop }
    }
}

/// Returns both registries with a fixed cluster that allows faults.
pub fn backends(cp: Arc<dyn Registry>, ap: Arc<dyn Registry>) -> Backends {
    let messages = Arc::new(MemoryMessaging::default());
    let cluster = Arc::new(FixedCluster::new(true));
    Backends { cp, ap, messages, cluster, meter: Meter::default() }
}

/// Returns an in-memory `cp`, and an `ap` that is still starting.
pub fn reference_backends() -> Backends {
    backends(Arc::new(Reference::default()), Scripted::new(Mode::Ap))
}

/// Returns a server state with default settings.
pub fn state_of(backends: Backends) -> HttpConfig {
    HttpConfig {
        cluster_id: "still".to_owned(),
        node: 1,
        service: Service::new(backends),
        default_mode: Mode::Cp,
        allow_origins: vec!["https://console.example".to_owned()],
        allow_hosts: Vec::new(),
        max_in_flight: MAX_IN_FLIGHT_DEFAULT,
        max_streams: MAX_STREAMS_DEFAULT,
        control: None,
        max_body_bytes: Budget::default().bodies(),
    }
}

/// Returns the state of a server with these registries and default settings.
pub fn state(cp: Arc<dyn Registry>, ap: Arc<dyn Registry>) -> HttpConfig {
    state_of(backends(cp, ap))
}

/// Returns the state of a server with an in-memory `cp`, and an `ap` that is still starting.
pub fn reference() -> HttpConfig {
    state_of(reference_backends())
}

/// Returns the state of a server that requires one of these credentials.
pub fn with_credentials(state: HttpConfig, credentials: Arc<Trusted<Credentials>>) -> HttpConfig {
    HttpConfig { service: state.service.with_credentials(credentials), ..state }
}

/// Returns a valid body for a route, by its path in `/openapi.json`.
pub fn valid_body(method: &str, path: &str) -> &'static str {
    match (method, path) {
        (_, "/v1/cluster/transfer-leader") => r#"{"to":2}"#,
        ("POST", "/v1/credentials") => r#"{"tokens":[{"name":"a"}]}"#,
        ("PUT", "/v1/credentials/{credential}") => r#"{"read":["a"]}"#,
        (_, "/v1/{mode}/batch") => r#"{"commands":[{"register":{"name":"a","owner":"x"}}]}"#,
        (_, "/v1/{mode}/lookup") => r#"{"names":["a"]}"#,
        ("POST", "/v1/{mode}/streams/{stream}") => {
            r#"{"add":[{"watch":1,"after":"1","names":["a"]}]}"#
        }
        (_, "/v1/{mode}/delete-prefix") => r#"{"target":"names","prefix":"a"}"#,
        ("POST", "/v1/{mode}/leases") => r#"{"ttl_ms":1000}"#,
        (_, "/v1/{mode}/leases/keepalive") => r#"{"leases":["1"]}"#,
        ("PUT", "/v1/{mode}/names/{name}") => r#"{"owner":"x"}"#,
        (_, "/v1/{mode}/semaphores/{semaphore}") => r#"{"owner":"x","limit":2,"lease":"1"}"#,
        (_, path) if path.ends_with("/messages") => r#"{"message":1}"#,
        _ => "",
    }
}

/// Returns whether `ap` rejects a route that both modes list.
pub fn is_only_in_cp(path: &str) -> bool {
    ["/history", "/description", "/yield", "/{semaphore}"].iter().any(|end| path.ends_with(end))
}

/// Messaging between inboxes in memory, without a registry.
///
/// A message to a name or group goes to the inboxes of the owner with the same text. Two names are
/// special: `nobody` is not registered, and `cut` fails for lack of a quorum.
#[derive(Default)]
pub struct MemoryMessaging {
    /// Every inbox that was opened, with its owner. A closed inbox leaves a dead reference.
    open: Mutex<Vec<(String, Weak<InboxQueue>)>>,
}

#[async_trait]
impl Messaging for MemoryMessaging {
    async fn send(
        &self,
        mode: Mode,
        to: Recipient,
        text: Arc<str>,
        _: Option<quorate_table::Admission>,
        _: Instant,
    ) -> Result<Reply<Option<u64>>, CommandFailure> {
        let revision = Revision::Cp(7);
        let owner = match &to {
            Recipient::Name(name) if name.as_str() == "nobody" => {
                return Ok(Reply { value: None, revision, provenance: Provenance::default() });
            }
            Recipient::Name(name) if name.as_str() == "cut" => {
                return Err(CommandFailure::NotApplied(FailureReason::NoQuorum));
            }
            Recipient::Name(name) => name.to_string(),
            Recipient::Group(group) => group.to_string(),
        };

        let token = match mode {
            Mode::Cp => Token::Cp(7),
            Mode::Ap => Token::Ap(ApToken { hlc: 7, node: 1, run: 2, number: 3 }),
        };
        let message = Arc::new(InboxMessage { to, token, text });

        let mut receivers = 0;
        for (reader, queue) in self.open.lock().unwrap().iter() {
            if *reader == owner
                && let Some(queue) = queue.upgrade()
            {
                receivers += u64::from(queue.put(&message));
            }
        }
        Ok(Reply { value: Some(receivers), revision, provenance: Provenance::default() })
    }

    fn open(&self, _: Mode, owner: &str) -> InboxReader {
        let (inbox, queue) = InboxReader::new();
        self.open.lock().unwrap().push((owner.to_owned(), Arc::downgrade(&queue)));
        inbox
    }
}
