//! Starts a node from its configuration.
//!
//! A start can take arbitrarily long, because the node may have to wait for its disk or for its
//! cluster. The HTTP server therefore runs early, and responds with the reason for the delay until
//! the real API is installed. [`start_node`] runs these stages:
//!
//! 1. Load the certificates, open the data directory and the ports, and start the HTTP server.
//! 2. If the disk is empty, bootstrap or join a cluster, which assigns the node id.
//! 3. Open the transport to the peers.
//! 4. Start the two registries: `cp`, which uses Raft, and `ap`, which uses gossip.
//! 5. Spawn the tasks that admit new nodes, follow the membership, and monitor the node.
//! 6. Spawn the task that catches up with the cluster's credentials, and installs the HTTP API.

use std::collections::BTreeMap;
use std::future::{pending, ready};
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use quorate_api::NodeId;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::{AbortHandle, JoinHandle};
use tokio::time::Instant;

use super::cluster::{NodeView, observe_usage, redial_rejected};
use super::config::Config;
use super::cp_slot::CpSlot;
use super::credential_copy::CredentialCopy;
use super::credential_sync::CredentialSync;
use super::directory::DirectoryWatch;
use super::flags::{default_name, host_name};
use super::identity::{self, ClusterRecord, StoredIdentity};
use super::identity_store::IdentityStore;
use super::joining::bootstrap::Newcomer;
use super::joining::cluster_id_file;
use super::joining::newcomers::{self, Seed};
use super::joining::seed_check::SeedCheck;
use super::membership_task::MembershipTask;
use super::monitor::Monitor;
use super::node::RunningNode;
use super::opening::{Opening, check_peer_port, report_if_slow};
use super::relay::Relay;
use super::reload::FileReloader;
use super::self_check::SelfCheck;
use super::settings::{
    advertised_peer_address, gossip_config, memory_notice, own_info, raft_config,
    warn_about_dead_voters,
};
use super::start_error::{NodeError, listen_error, task_error};
use super::starts::StartsFile;
use crate::delivery::MessageRouter;
use crate::env::Env;
use crate::env::network::BoundAddress;
use crate::gossip::{self, GossipConfig};
use crate::http::{self, ApiSlot, HttpConfig};
use crate::limits::{Budget, OpenConnections};
use crate::metrics::{self, Meter};
use crate::net::connection::Connection;
use crate::net::fault::FaultTable;
use crate::net::identity::{NO_ID, NodeIdentity, NodeInfo, Purpose};
use crate::net::security::PeerSecurity;
use crate::net::transport::PeerTransport;
use crate::raft::{RaftConfig, RaftStartError};
use crate::service::{Backends, Service, WaitingService};

impl RunningNode {
    /// Starts a node. When this returns, the node is a member of its cluster, but may still be
    /// looking for its peers. [`RunningNode::opened`] waits until it serves clients.
    pub fn start(config: Config, env: Env) -> BoxFuture<'static, Result<Self, NodeError>> {
        // An async fn is compiled in each crate that awaits it, with all that it awaits in turn:
        // here much of the server. A boxed future is compiled once, in this crate.
        Box::pin(start_node(config, env))
    }
}

/// Runs the stages of a start.
async fn start_node(config: Config, env: Env) -> Result<RunningNode, NodeError> {
    #[cfg(any(test, feature = "injected-bugs"))]
    let env = super::injected_bugs::wrap_env(&config, env);

    let mut node = StartingNode::open(Arc::new(config), env).await?;
    let directory = DirectoryWatch::new(&node.env, &node.config.data);
    node.spawn(directory.clone().run());

    // Everything below needs a node id, which only a cluster can assign. This may wait forever.
    if node.store.current().node == NO_ID {
        node.bootstrap_or_join().await?;
    }
    let identity = node.store.current();
    node.api_slot.set_cluster_id(&identity.cluster);
    cluster_id_file::record(&node.env, &node.config, &identity.cluster).await;

    let (peers, seed_requests) = node.connect_to_peers(&identity).await;
    let view = node.start_registries(&identity, &peers).await?;

    // The watch stops the node if a data file is deleted, but only if it has seen that file before.
    // So it must see the new files of `cp` before the first client writes to them.
    report_if_slow(directory.check(), &node.config.data, &node.unready_reason).await;

    let removed = node.spawn_cluster_tasks(identity.node, &view, seed_requests);
    let service = node.build_service(&view, peers.addresses);
    Ok(node.open_to_clients(identity, &view, service, removed))
}

/// A node that has its ports and its data directory, but does not serve yet.
///
/// - The data directory is locked, and the incarnation is durable in it, before any transport
///   exists. Otherwise a peer could learn of a start that a crash erases, and would then reject
///   the directory as an old copy (protocol T9).
/// - The peer port stays bound throughout. A new node serves it with two transports in turn: one
///   without a node id until it has a cluster, and then a member's.
/// - A transport accepts no connection until it is fully configured, because its first handshakes
///   would otherwise skip the checks of membership.
struct StartingNode {
    config: Arc<Config>,
    env: Env,
    /// The node's metrics.
    meter: Meter,
    /// The memory budget, which the registries and the HTTP API share.
    budget: Budget,
    /// The random id of this start.
    incarnation: u64,
    /// The stored identity: this node's name and ids, and the members of its cluster.
    store: Arc<IdentityStore>,
    /// The lock on the data directory.
    starts_file: StartsFile,
    /// The background tasks, which the node's stop aborts.
    tasks: Vec<AbortHandle>,

    peer_port: BoundAddress,
    peer_security: Option<PeerSecurity>,
    /// The network faults that tests inject.
    faults: FaultTable,

    http_address: SocketAddr,
    credentials: Arc<CredentialCopy>,
    connections: Arc<OpenConnections>,
    /// The place where the HTTP server, which is already running, finds the API once it exists.
    api_slot: ApiSlot,
    /// The reason why this node is waiting, as reported to clients. Empty once the start is
    /// complete.
    unready_reason: watch::Sender<String>,
    stop_http: oneshot::Sender<()>,
    http_task: JoinHandle<io::Result<()>>,
}

/// A member's connections to its cluster.
struct ClusterTransport {
    transport: PeerTransport,
    /// The addresses of all members, including this node, as of its start.
    addresses: BTreeMap<NodeId, String>,
    /// The reason why this node must not serve, if its seeds have shown one.
    suspension: watch::Receiver<Option<String>>,
}

impl StartingNode {
    /// Opens the security files, the data directory and the ports, and starts the HTTP server.
    async fn open(config: Arc<Config>, env: Env) -> Result<Self, NodeError> {
        warn_about_dead_voters(&config);
        let meter = Meter::default();
        meter.started_at.set(metrics::now());

        // Certificates and keys are checked before anything is written to the disk.
        let mut reloader = FileReloader::new(&meter);
        let (mut options, credential_files) = config
            .security
            .load_client_files(&mut reloader, &meter)
            .map_err(NodeError::Security)?;
        options.limits = config.client_limits().connections;
        let name = choose_name(&config, &env).await?;
        let peer_security = config
            .security
            .load_peer_files(name.clone(), &mut reloader, &meter)
            .map_err(NodeError::Security)?;

        let identity = open_identity(config.clone(), &env, name).await?;
        let credentials = CredentialCopy::open(&env, &config, credential_files).await;
        check_peer_port(&config, &credentials).map_err(NodeError::Security)?;

        let http_error = |error| listen_error("clients", "--http", config.http, error);
        let peer_error = |error| listen_error("peers", "--peer", config.peer, error);
        let listener = env.network.listen(config.http).await.map_err(http_error)?;
        let http_address = listener.address().map_err(http_error)?;
        let peer_port = env.network.bind(config.peer).await.map_err(peer_error)?;

        // The HTTP server runs from here on, so that an operator can ask a node that waits for its
        // disk or its cluster why it does not serve.
        let (unready_reason, unready_receiver) =
            watch::channel("this server is starting".to_owned());
        let connections = OpenConnections::new(meter.clone());
        let service =
            WaitingService { meter: meter.clone(), credentials: credentials.current.clone() };
        let api_slot = ApiSlot::new(identity.node, unready_receiver, service, connections.clone());
        api_slot.set_cluster_id(&identity.cluster);
        let (stop_http, stopped) = oneshot::channel::<()>();
        let http_task =
            tokio::spawn(http::serve_with(options, listener, api_slot.clone(), async {
                let _ = stopped.await;
            }));

        // No peer may learn the incarnation before it is durable.
        let incarnation = env.random();
        let recording = record_start(&env, config.data.clone(), incarnation);
        let (starts_file, starts) =
            report_if_slow(recording, &config.data, &unready_reason).await?;

        // Reloading starts now, because a wrong certificate or key may be what keeps this node from
        // finding its cluster.
        let following = tokio::spawn(credentials.clone().follow_files());
        let tasks = reloader.start().into_iter().chain([following]);

        Ok(Self {
            store: Arc::new(IdentityStore::new(&env, &config.data, identity, starts)),
            budget: Budget::new(config.memory),
            faults: FaultTable::new(incarnation),
            tasks: tasks.map(|task| task.abort_handle()).collect(),
            config,
            env,
            meter,
            incarnation,
            starts_file,
            peer_port,
            peer_security,
            http_address,
            credentials,
            connections,
            api_slot,
            unready_reason,
            stop_http,
            http_task,
        })
    }

    /// Waits until a node with an empty disk has a cluster, and stores its id there.
    async fn bootstrap_or_join(&mut self) -> Result<(), NodeError> {
        let identity = self.store.current();

        // A transport needs this lock to accept connections on the port. Holding it ensures that no
        // handshake begins before the transport knows this node's name.
        let accepting = self.peer_port.streams.clone().lock_owned().await;
        let transport = self.open_transport(&identity);
        drop(accepting);

        let newcomer = Newcomer {
            env: self.env.clone(),
            transport,
            config: self.config.clone(),
            identity: self.store.clone(),
            former_cluster: cluster_id_file::read(&self.env, &self.config).await.map_err(Arc::new),
            address: self.own_address(&identity),
            name: identity.name,
            disk: identity.disk,
            own_proposal: watch::Sender::default(),
        };
        let record = find_cluster(newcomer, &self.unready_reason).await;

        // If this node has coordinated a bootstrap, this write is its commit point. No other node
        // can have seen the record yet, so a crash before the write leaves no cluster behind.
        let store = self.store.clone();
        let storing = self.env.spawn_blocking(move || store.set_cluster(record));
        let stored = storing.await.map_err(task_error)?;
        Ok(stored?)
    }

    /// Opens a member's transport. Also returns the connections of nodes that use it as a seed.
    async fn connect_to_peers(
        &mut self,
        identity: &StoredIdentity,
    ) -> (ClusterTransport, mpsc::Receiver<Connection>) {
        debug_assert_ne!(identity.node, NO_ID, "{} connects without a cluster", identity.name);

        let mut addresses = identity.addresses();
        addresses.insert(identity.node, self.own_address(identity));

        // Peers may be dialling already. The lock keeps them waiting until the transport knows
        // which nodes are members, and which have been removed.
        let accepting = self.peer_port.streams.clone().lock_owned().await;
        let transport = self.open_transport(identity);
        transport
            .set_addresses(addresses.clone().into_iter().filter(|(id, _)| *id != identity.node));
        transport.reject_removed(identity.removed.iter().copied());
        transport.set_admission_rule(self.store.clone());

        // Seed requests are served only later, but their handshakes must already succeed. A peer
        // uses such a handshake to see which incarnation runs here, before it admits this node.
        let seed_requests = transport.accept(Purpose::Bootstrap);
        drop(accepting);

        self.spawn(self.store.clone().write_in_background());
        self.spawn(redial_rejected(transport.clone(), self.store.clone()));

        // The check may suspend this node, if it is a cluster of one next to the real cluster. It
        // starts before the registries, so that such a node does not serve in the meantime.
        let seed_check = SeedCheck::new(
            self.env.clone(),
            transport.clone(),
            self.config.clone(),
            self.store.clone(),
            self.node_info_builder(identity),
        );
        let suspension = seed_check.suspension();
        self.spawn(seed_check.run());

        (ClusterTransport { transport, addresses, suspension }, seed_requests)
    }

    /// Opens a transport on the peer port. The caller must keep the port from accepting meanwhile.
    fn open_transport(&self, identity: &StoredIdentity) -> PeerTransport {
        let me = NodeIdentity {
            cluster: identity.cluster.clone(),
            node: identity.node,
            incarnation: self.incarnation,
            policy: self.config.conflicts.as_str().to_owned(),
        };
        let transport = PeerTransport::new(
            self.env.network.clone(),
            self.peer_port.clone(),
            me,
            self.faults.clone(),
            self.peer_security.clone(),
        );

        let build_node_info = self.node_info_builder(identity);
        transport.set_own_info(build_node_info(self.own_address(identity)));
        transport.require_version(identity.version);
        transport
    }

    /// Returns the address at which peers should dial this node.
    fn own_address(&self, identity: &StoredIdentity) -> String {
        advertised_peer_address(&self.config, identity, self.peer_port.at)
    }

    /// Returns a function that describes this node to its peers, given the address that they dial.
    fn node_info_builder(&self, identity: &StoredIdentity) -> impl Fn(String) -> NodeInfo + use<> {
        let config = self.config.clone();
        let identity = identity.clone();
        let http = self.http_address;
        let start = Some(self.incarnation);
        let memory = Some(self.budget.bytes() as u64);
        move |peer| NodeInfo { start, memory, ..own_info(&config, &identity, http, peer) }
    }

    /// Starts `cp` and `ap` concurrently. On a full disk, `cp` starts later in the background.
    async fn start_registries(
        &mut self,
        identity: &StoredIdentity,
        peers: &ClusterTransport,
    ) -> Result<Arc<NodeView>, NodeError> {
        let raft = RaftConfig {
            // Node 1 is the coordinator of the bootstrap, and writes the first membership.
            may_bootstrap: identity.node == 1,
            counts_from_clock: !self.config.counts_from_one,
            cluster_members: identity.members.clone(),
            meter: self.meter.clone(),
            ..raft_config(&self.config, identity.node, &self.env, &self.budget)
        };
        let gossip = GossipConfig {
            removed: identity.removed.clone(),
            is_joining: identity.joining,
            budget: self.budget.clone(),
            ..gossip_config(&self.config, identity.node, &self.env, &peers.addresses)
        };

        // The reference is weak, because `cp` holds the transport in turn.
        let transport = peers.transport.clone();
        let cp = Arc::new(CpSlot::new(&raft));
        let slot = Arc::downgrade(&cp);
        transport.set_leader_source(move || slot.upgrade()?.get()?.working_leader());

        let starting_cp = async { cp.try_start(&raft, &transport).await.map_err(NodeError::from) };
        let starting_ap =
            async { gossip::start(gossip, transport.clone()).await.map_err(NodeError::from) };
        let starting = async { tokio::try_join!(starting_cp, starting_ap) };
        let (_, gossip) = report_if_slow(starting, &self.config.data, &self.unready_reason).await?;
        self.spawn(cp.clone().start_when_there_is_room(raft, transport.clone()));

        let credentials = CredentialSync::new(
            self.credentials.clone(),
            cp.clone(),
            self.store.clone(),
            transport.clone(),
            self.env.clone(),
            self.config.security.check_peer_port(self.config.peer).is_err(),
        );
        self.spawn(credentials.clone().run(transport.clone()));

        Ok(Arc::new(NodeView {
            relay: Relay::new(transport.clone()),
            transport,
            cp,
            gossip: Arc::new(gossip),
            identity: self.store.clone(),
            faults_enabled: self.config.faults_enabled,
            budget: self.budget.clone(),
            suspension: peers.suspension.clone(),
            reported_removal: watch::Sender::default(),
            started: Instant::now(),
            default_mode: self.config.mode,
            credentials,
            has_open_peer_port: self.config.security.has_open_peer_port(self.config.peer),
            self_check: SelfCheck::new(self.env.clone(), self.config.election_timeout),
            reload_failures: self.meter.reload_failures.clone(),
        }))
    }

    /// Spawns the tasks that admit newcomers, follow the membership and monitor the node. Returns
    /// a channel that reports this node's removal.
    fn spawn_cluster_tasks(
        &mut self,
        id: NodeId,
        view: &Arc<NodeView>,
        seed_requests: mpsc::Receiver<Connection>,
    ) -> watch::Receiver<Option<String>> {
        let seed = Seed { view: view.clone() };
        let respond = move |requester, request| seed.clone().respond(requester, request);
        self.spawn(newcomers::respond_to_all(seed_requests, respond));

        let (removed, removed_receiver) = watch::channel(None);
        let follower = MembershipTask {
            id,
            speaks: self.config.versions,
            env: self.env.clone(),
            transport: view.transport.clone(),
            identity: self.store.clone(),
            gossip: view.gossip.clone(),
            cp: view.cp.clone(),
            removed,
            reported_removal: view.reported_removal.clone(),
        };
        self.spawn(follower.run());

        let monitor =
            Monitor::new(self.meter.clone(), self.connections.clone(), self.config.data.clone());
        self.spawn(monitor.run(Arc::downgrade(view)));
        self.spawn(observe_usage(Arc::downgrade(view)));
        removed_receiver
    }

    /// Builds the service that the HTTP API calls. `members` has the peer addresses at this start.
    fn build_service(&self, view: &Arc<NodeView>, members: BTreeMap<NodeId, String>) -> Service {
        let cp = view.cp.clone();
        let receivers = move || current_members(&cp, &members);
        let ap = view.gossip.registry.clone();
        let router =
            MessageRouter::start(view.cp.clone(), ap.clone(), view.transport.clone(), receivers);

        let backends = Backends {
            cp: view.cp.clone(),
            ap,
            messages: Arc::new(router),
            cluster: view.clone(),
            meter: self.meter.clone(),
        };
        #[cfg(any(test, feature = "injected-bugs"))]
        let backends =
            super::injected_bugs::wrap_registries(self.config.bugs, &self.env, &view.cp, backends);

        Service::new(backends)
            .with_connections(self.connections.clone())
            .with_credentials(self.credentials.current.clone())
    }

    /// Builds the HTTP API, and spawns the task that installs it.
    fn open_to_clients(
        mut self,
        identity: StoredIdentity,
        view: &Arc<NodeView>,
        service: Service,
        removed: watch::Receiver<Option<String>>,
    ) -> RunningNode {
        let rejected_clients = service.rejected_clients().clone();
        self.spawn(rejected_clients.clone().summarise());

        let config = self.config.clone();
        let api = http::router(HttpConfig {
            service,
            node: identity.node,
            cluster_id: identity.cluster,
            default_mode: config.mode,
            allow_origins: config.allowed_origins.clone(),
            allow_hosts: config.allowed_hosts.clone(),
            max_in_flight: config.max_in_flight,
            max_streams: config.client_limits().streams,
            control: config.control,
            max_body_bytes: self.budget.bodies(),
        });

        let opening = Opening {
            config: config.clone(),
            env: self.env.clone(),
            view: view.clone(),
            api: api.clone(),
            api_slot: self.api_slot.clone(),
            unready_reason: self.unready_reason.clone(),
        };
        self.spawn(opening.run());

        RunningNode {
            id: identity.node,
            default_mode: config.mode,
            http_address: self.http_address,
            peer_address: view.transport.local_addr(),
            scheme: config.security.http_scheme(),
            notices: Vec::from_iter(memory_notice(&config)),
            api,
            cp: view.cp.clone(),
            gossip: view.gossip.clone(),
            transport: view.transport.clone(),
            unready_reason: self.unready_reason,
            stop_http: self.stop_http,
            http_task: self.http_task,
            tasks: self.tasks,
            rejected_clients,
            _directory_lock: self.starts_file,
            is_joining: identity.joining,
            removed,
        }
    }

    /// Spawns a task that runs until the node stops.
    fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.push(tokio::spawn(task).abort_handle());
    }
}

/// Returns the name from the flags, or else from the data directory, or else from the host name.
/// The stored name comes before the host name, which may change with each start of a container.
async fn choose_name(config: &Config, env: &Env) -> Result<String, NodeError> {
    let disk = env.disk.clone();
    let data = config.data.clone();
    let reading = env.spawn_blocking(move || identity::stored_name(&*disk, &data));
    let stored_name = reading.await.map_err(task_error)?;

    let name = config.name.clone().or(stored_name);
    Ok(name.unwrap_or_else(|| default_name(&host_name(), config.peer.port())))
}

/// Opens the data directory on a blocking thread.
async fn open_identity(
    config: Arc<Config>,
    env: &Env,
    name: String,
) -> Result<StoredIdentity, NodeError> {
    let own_env = env.clone();
    let opening = move || {
        identity::open(&own_env, &config.data, &name, config.cluster_id.as_deref(), config.versions)
    };
    let opened = env.spawn_blocking(opening).await.map_err(task_error)?;
    Ok(opened?)
}

/// Returns the peer addresses of the members in the log, or `at_start` until the log has any.
fn current_members(cp: &CpSlot, at_start: &BTreeMap<NodeId, String>) -> BTreeMap<NodeId, String> {
    match cp.get().map(|raft| raft.status().members) {
        Some(members) if !members.is_empty() => {
            members.into_iter().map(|(id, member)| (id, member.peer)).collect()
        }
        // `ap` serves before this node's log has the members.
        Some(_) | None => at_start.clone(),
    }
}

/// Waits until a node with an empty disk has a cluster, and closes its transport.
async fn find_cluster(newcomer: Newcomer, unready_reason: &watch::Sender<String>) -> ClusterRecord {
    // The node responds to polls while it polls, because the other empty nodes wait for it too.
    let requests = newcomer.transport.accept(Purpose::Bootstrap);
    let responder = newcomer.clone();
    let respond = move |_, _| ready(responder.respond());
    let record = tokio::select! {
        biased;
        () = newcomers::respond_to_all(requests, respond) => pending().await,
        record = newcomer.find_cluster(unready_reason) => record,
    };

    // This transport has no node id. The member's transport takes over its port.
    newcomer.transport.close();
    record
}

/// Locks the data directory, and durably records the id of this start. Returns the locked file, and
/// the ids of all starts so far.
async fn record_start(
    env: &Env,
    data: PathBuf,
    start: u64,
) -> Result<(StartsFile, Vec<u64>), RaftStartError> {
    let disk = env.disk.clone();
    let recording = env.spawn_blocking(move || {
        let unusable = |source| RaftStartError::Unusable { path: data.clone(), source };
        let locked = StartsFile::lock(&*disk, &data).map_err(unusable)?;
        let mut file = locked.ok_or_else(|| RaftStartError::InUse { path: data.clone() })?;
        let starts = file.append(&*disk, start).map_err(unusable)?;
        Ok((file, starts))
    });
    recording.await.map_err(task_error)?
}
