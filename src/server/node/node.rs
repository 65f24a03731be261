//! The start of a node from its configuration, and its stop.

use std::collections::BTreeMap;
use std::future::{pending, ready};
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use quorate_api::{Mode, NodeId};
use tokio::sync::{oneshot, watch};
use tokio::task::{AbortHandle, JoinHandle};
use tokio::time::{Instant, sleep, timeout};

use super::bootstrap::Newcomer;
use super::cluster::{Follower, NodeView, follow_budgets, observe_usage, redial_refused};
use super::config::{Config, leads_to};
use super::cp_slot::CpSlot;
use super::flags::{default_name, host_name};
use super::identity::{self, ClusterRecord, IdentityError, IdentityStore, StoredIdentity};
use super::monitor::Monitor;
use super::newcomers::{self, Seed};
use super::security::FileReloader;
use super::seed_check::SeedCheck;
use super::starts::StartsFile;
use crate::budget::{BUDGET_MIN, Budget};
use crate::delivery::MessageRouter;
use crate::gossip::{self, GossipConfig, GossipNode};
use crate::http::{self, ApiSlot, HttpApi, HttpState};
use crate::metrics::{self, Meter};
use crate::net::fault::FaultTable;
use crate::net::identity::RELEASE;
use crate::net::links::{Links, NO_ID, NodeIdentity, NodeInfo, Purpose};
use crate::raft::log::store::LogLimits;
use crate::raft::node::RaftInsight;
use crate::raft::{self, RaftConfig, RaftStartError};
use crate::service::{Backends, OpenConnections, RefusedCallers, Service, WaitingService};
use crate::world::World;

/// The time that a stopping node gives to the requests under way.
const REQUESTS_TIMEOUT: Duration = Duration::from_secs(2);
/// The time that a stopping leader gives to the election of the next one.
const RESIGN_TIMEOUT: Duration = Duration::from_secs(1);

/// A node that serves its clients.
pub struct RunningNode {
    id: NodeId,
    mode: Mode,
    http: SocketAddr,
    peer: SocketAddr,
    scheme: &'static str,
    notices: Vec<String>,
    api: HttpApi,
    cp: Arc<CpSlot>,
    gossip: Arc<GossipNode>,
    links: Links,
    /// The reason for which this node does not serve, for its clients. Empty while it serves.
    waiting: watch::Sender<String>,
    stop_http: oneshot::Sender<()>,
    serving: JoinHandle<io::Result<()>>,
    tasks: Vec<AbortHandle>,
    refused_callers: RefusedCallers,
    /// Keeps other processes away from the data directory.
    _starts: StartsFile,
    is_joining: bool,
    removed: watch::Receiver<Option<String>>,
}

/// The reason for which a node does not start: one line with the way to fix it.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// A file with certificates, keys or credentials.
    #[error("{0}")]
    Security(String),
    #[error("cannot listen for {what} at {at}: {source}; {advice}")]
    Listen { what: &'static str, at: SocketAddr, source: io::Error, advice: String },
    #[error("cp cannot start: {0}")]
    Raft(#[from] raft::RaftStartError),
    #[error("ap cannot start: {0}")]
    Gossip(#[from] gossip::GossipStartError),
}

impl NodeError {
    /// Returns whether the node was removed from its cluster, so that it will never start again.
    pub fn is_removed(&self) -> bool {
        matches!(self, Self::Identity(IdentityError::Removed { .. }))
    }
}

impl RunningNode {
    /// Starts a node. The node answers its clients from then on, but may still be looking for its
    /// peers.
    pub fn start(config: Config, world: World) -> BoxFuture<'static, Result<Self, NodeError>> {
        // An async fn is compiled in each crate that awaits it, with all that it awaits in turn:
        // here much of the server. A boxed future is compiled once, in this crate.
        Box::pin(Self::start_parts(config, world))
    }

    async fn start_parts(config: Config, world: World) -> Result<Self, NodeError> {
        #[cfg(feature = "flaws")]
        let world = super::flaws::wrap_world(&config, world);
        // The files are checked before anything is made on disk.
        let meter = Meter::default();
        let mut reloader = FileReloader::new(&meter);
        meter.started_at.set(metrics::now());
        let (mut terms, credentials) = config.security.open_http(&mut reloader, &meter).map_err(NodeError::Security)?;
        let client_limits = config.client_limits();
        terms.limits = client_limits.connections;
        let connections = OpenConnections::new(meter.clone());
        let (disk, data) = (world.disk.clone(), config.data.clone());
        let stored_name = world.spawn_blocking(move || identity::stored_name(&*disk, &data));
        let name = config.name.clone().or(stored_name.await.map_err(stopped_early)?);
        let name = name.unwrap_or_else(|| default_name(&host_name(), config.peer.port()));
        let peer_security =
            config.security.open_peers(name.clone(), &mut reloader, &meter).map_err(NodeError::Security)?;
        let config = Arc::new(config);
        let (on, of) = (world.clone(), config.clone());
        let opening = move || identity::open(&on, &of.data, &name, of.cluster_id.as_deref(), of.versions);
        let identity = world.spawn_blocking(opening).await.map_err(stopped_early)??;
        let transport = world.network.clone();
        let listener =
            transport.listen(config.http).await.map_err(|e| listen_error("clients", "--http", config.http, e))?;
        let http = listener.address().map_err(|e| listen_error("clients", "--http", config.http, e))?;
        let bound = transport.bind(config.peer).await.map_err(|e| listen_error("peers", "--peer", config.peer, e))?;

        // From now on, responses say what this node is waiting for.
        let (waiting, waiting_seen) = watch::channel("this node is starting".to_owned());
        let entry = ApiSlot::new(
            identity.node,
            waiting_seen,
            WaitingService::new(meter.clone(), credentials.clone()),
            connections.clone(),
        );
        entry.set_cluster_id(&identity.cluster);
        let (stop_http, stopped) = oneshot::channel::<()>();
        let serving = tokio::spawn(http::serve_with(terms, listener, entry.clone(), async {
            let _ = stopped.await;
        }));

        let run = world.random();
        let (starts_file, starts) =
            waiting_for_disk(add_start(&world, config.data.clone(), run), &config.data, &waiting).await?;
        let (budget, faults, at) = (Budget::new(config.memory), FaultTable::new(run), bound.at);
        let info_at = {
            let (config, identity, memory) = (config.clone(), identity.clone(), Some(budget.bytes() as u64));
            move |peer| NodeInfo { start: Some(run), memory, ..own_info(&config, &identity, http, peer) }
        };
        let open_links = |identity: &StoredIdentity| {
            let (cluster, policy) = (identity.cluster.clone(), config.conflicts.as_str().to_owned());
            let me = NodeIdentity { cluster, node: identity.node, run, policy };
            let links = Links::new(transport.clone(), bound.clone(), me, faults.clone(), peer_security.clone());
            links.set_own_info(info_at(advertised(&config, identity, at)));
            links.require_version(identity.version);
            links
        };
        let store = Arc::new(IdentityStore::new(&world, &config.data, identity, starts));
        let identity = store.current();
        if identity.node == NO_ID {
            // No handshake begins before the links know this node's name.
            let accepting = bound.streams.clone().lock_owned().await;
            let (links, address) = (open_links(&identity), advertised(&config, &identity, at));
            drop(accepting);
            let me = Newcomer {
                world: world.clone(),
                links,
                config: config.clone(),
                identity: store.clone(),
                name: identity.name,
                disk: identity.disk,
                address,
                own_proposal: watch::Sender::default(),
            };
            let (record, store) = (find_cluster(me, &waiting).await, store.clone());
            world.spawn_blocking(move || store.set_cluster(record)).await.map_err(stopped_early)??;
        }
        let identity = store.current();
        let id = identity.node;
        entry.set_cluster_id(&identity.cluster);
        // Peers may be dialling already. None is accepted before the links know whom to refuse.
        let accepting = bound.streams.clone().lock_owned().await;
        let links = open_links(&identity);
        let mut notices = Vec::new();
        if config.memory < BUDGET_MIN {
            let (has, needs) = (config.memory >> 20, BUDGET_MIN >> 20);
            notices.push(format!("this node may be killed: its cgroup has {has} MiB; give it {needs} MiB or more"));
        }
        let (mut members, advertised) = (identity.addresses(), advertised(&config, &identity, at));
        members.insert(id, advertised);
        links.set_addresses(members.clone().into_iter().filter(|(peer, _)| *peer != id));
        let (is_joining, removed_nodes) = (identity.joining, identity.removed);
        links.refuse_removed(removed_nodes.iter().copied());
        links.set_admission_rule(store.clone());
        // Peers use such a handshake to see which incarnation runs here, before they admit it.
        let questions = links.accept(Purpose::Founding);
        drop(accepting);
        let storing = tokio::spawn(store.clone().write_in_background()).abort_handle();
        let redialling = tokio::spawn(redial_refused(links.clone(), store.clone())).abort_handle();
        let seed_check = SeedCheck::new(world.clone(), links.clone(), config.clone(), store.clone(), info_at);
        let suspension = seed_check.suspension();
        let locating = tokio::spawn(seed_check.run()).abort_handle();
        let budgeting = tokio::spawn(follow_budgets(links.clone(), store.clone(), budget.clone())).abort_handle();

        let raft = raft_config(&config, id, &world, &budget);
        let raft = RaftConfig { founds: id == 1, cluster_members: identity.members, meter: meter.clone(), ..raft };
        let gossip = gossip_config(&config, id, &world, &members);
        let gossip = GossipConfig { removed: removed_nodes, is_joining, budget: budget.clone(), ..gossip };
        let cp = Arc::new(CpSlot::new(&raft));
        let slot = Arc::downgrade(&cp);
        links.set_leader_source(move || slot.upgrade()?.get()?.registry.working_leader());
        let starting_cp = async { cp.try_start(&raft, &links).await.map_err(NodeError::from) };
        let starting_ap = async { gossip::start(gossip, links.clone()).await.map_err(NodeError::from) };
        let starting = async { tokio::try_join!(starting_cp, starting_ap) };
        let gossip = Arc::new(waiting_for_disk(starting, &config.data, &waiting).await?.1);
        let retrying = tokio::spawn(cp.clone().start_when_there_is_room(raft, links.clone())).abort_handle();

        let seed =
            Seed { links: links.clone(), identity: store.clone(), cp: cp.clone(), suspension: suspension.clone() };
        let answer = move |name, version, question| seed.clone().answer(name, version, question);
        let answering = tokio::spawn(newcomers::answer_all(questions, answer)).abort_handle();
        let (removed, removed_seen) = watch::channel(None);
        let follower = Follower {
            id,
            speaks: config.versions,
            world: world.clone(),
            links: links.clone(),
            identity: store.clone(),
            gossip: gossip.clone(),
            cp: cp.clone(),
            removed,
        };
        let following = tokio::spawn(follower.run()).abort_handle();
        let view = Arc::new(NodeView {
            links: links.clone(),
            cp: cp.clone(),
            gossip: gossip.clone(),
            identity: store.clone(),
            faults_enabled: config.faults_enabled,
            budget: budget.clone(),
            suspension,
            started: Instant::now(),
        });
        let monitor = Monitor::new(meter.clone(), connections.clone(), config.data.clone());
        let monitoring = tokio::spawn(monitor.run(Arc::downgrade(&view))).abort_handle();
        let observing = tokio::spawn(observe_usage(Arc::downgrade(&view), credentials.clone())).abort_handle();
        let slot = cp.clone();
        let receivers = move || match slot.get().map(|raft| raft.status().members) {
            Some(log) if !log.is_empty() => log.into_iter().map(|(id, member)| (id, member.peer)).collect(),
            // `ap` serves before this node's log has the members.
            Some(_) | None => members.clone(),
        };
        let router = MessageRouter::start(cp.clone(), gossip.registry.clone(), links.clone(), receivers);
        let backends =
            Backends { cp: cp.clone(), ap: gossip.registry.clone(), messages: Arc::new(router), cluster: view, meter };
        #[cfg(feature = "flaws")]
        let backends = super::flaws::wrap_registries(&config.flaws, &world, &cp, backends);
        let mut service = Service::new(backends).with_connections(connections);
        if let Some(credentials) = credentials {
            service = service.with_credentials(credentials);
        }
        let refused_callers = service.refused_callers().clone();
        let summarising = tokio::spawn(refused_callers.clone().summarise()).abort_handle();
        let api = http::router(HttpState {
            service,
            node: id,
            cluster_id: identity.cluster,
            default_mode: config.mode,
            allow_origins: config.allowed_origins.clone(),
            allow_hosts: config.allowed_hosts.clone(),
            max_in_flight: config.max_in_flight,
            max_streams: client_limits.streams,
            control: config.control,
            max_body_bytes: budget.bodies(),
        });
        gossip.open_to_clients();
        entry.set(api.clone());
        waiting.send_replace(String::new());
        let reloading = reloader.start().map(|task| task.abort_handle());
        Ok(Self {
            id,
            mode: config.mode,
            http,
            peer: links.local_addr(),
            scheme: config.security.http_scheme(),
            notices,
            api,
            cp,
            gossip,
            links,
            waiting,
            stop_http,
            serving,
            tasks: [retrying, following, answering, monitoring, storing, redialling, locating, budgeting, summarising]
                .into_iter()
                .chain([observing])
                .chain(reloading)
                .collect(),
            refused_callers,
            _starts: starts_file,
            is_joining,
            removed: removed_seen,
        })
    }

    pub fn id(&self) -> NodeId {
        self.id
    }

    /// Checks that this node serves both modes, as `/readyz` does. The error says why it does not.
    pub fn check_ready(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(self.api.check_ready())
    }

    #[doc(hidden)]
    pub fn budget(&self) -> &Budget {
        &self.gossip.registry.budget
    }

    #[doc(hidden)]
    pub fn raft_insight(&self) -> Option<RaftInsight> {
        self.cp.get().map(|cp| cp.insight())
    }

    /// Waits until this node has the role that it joins for. Returns a line for the operator, or
    /// never if the node had its role at its start.
    pub async fn joined(&self) -> String {
        let Some(mut rosters) = self.cp.started().await.map(|cp| cp.roster()) else { return pending().await };
        let roster = rosters.wait_for(|roster| self.is_joining && roster.has_joined(self.id)).await;
        let Ok(votes) = roster.map(|roster| roster.voters().contains(&self.id)) else { return pending().await };
        format!("node {} has joined the cluster as a {}", self.id, if votes { "voter" } else { "learner" })
    }

    /// Returns the lines for the operator after the start.
    pub fn greeting(&self) -> String {
        let mut lines = self.notices.iter().map(|notice| format!("note: {notice}\n")).collect::<String>();
        lines += &format!(
            "node {} serves {}://{} ({} unless a path says otherwise), peers at {}",
            self.id, self.scheme, self.http, self.mode, self.peer
        );
        lines
    }

    /// Waits until this node is removed from its cluster. Returns one line for the operator.
    pub fn removed(&self) -> impl Future<Output = String> + use<> {
        let mut removed = self.removed.clone();
        async move {
            match removed.wait_for(Option::is_some).await.map(|why| why.clone()) {
                Ok(Some(why)) => why,
                Ok(None) | Err(_) => pending().await,
            }
        }
    }

    /// Answers `/readyz` with 503 from now on, transfers the leadership, and goes on serving for
    /// this time. Each answer closes its connection.
    pub async fn drain(&self, time: Duration) {
        self.waiting.send_replace("this node is about to stop".to_owned());
        if !time.is_zero() {
            tokio::join!(sleep(time), self.resign());
        }
    }

    async fn resign(&self) {
        if let Some(cp) = self.cp.get() {
            cp.registry.resign(Instant::now() + RESIGN_TIMEOUT).await;
        }
    }

    /// Transfers the leadership, finishes the requests under way, and stops.
    pub async fn stop(self) {
        // While this node still answers, writes fail only until there is the next leader.
        self.resign().await;
        self.tasks.iter().for_each(AbortHandle::abort);
        let _ = self.stop_http.send(());
        let mut serving = self.serving;
        if timeout(REQUESTS_TIMEOUT, &mut serving).await.is_err() {
            serving.abort();
            let _ = serving.await;
        }
        drop(self.api);
        self.refused_callers.log();
        self.gossip.stop().await;
        // A request that does not end may still hold Raft. The data is safe on disk all the same.
        if let Some(raft) = self.cp.take().and_then(Arc::into_inner) {
            raft.stop().await;
        }
        self.links.close();
    }
}

/// Waits until a node with an empty disk has a cluster, and closes its links.
async fn find_cluster(me: Newcomer, waiting: &watch::Sender<String>) -> ClusterRecord {
    let (questions, answering) = (me.links.accept(Purpose::Founding), me.clone());
    let record = tokio::select! {
        biased;
        () = newcomers::answer_all(questions, move |_, version, _| ready(answering.answer(version))) => pending().await,
        record = me.find_cluster(waiting) => record,
    };
    me.links.close();
    record
}

/// Returns what a node says about itself, as far as its flags and its directory have it.
fn own_info(config: &Config, identity: &StoredIdentity, http: SocketAddr, peer: String) -> NodeInfo {
    // A node that listens on all addresses is reached at the host that its peers dial.
    let address = match peer.rsplit_once(':').filter(|_| http.ip().is_unspecified()) {
        Some((host, _)) => format!("{host}:{}", http.port()),
        None => http.to_string(),
    };
    NodeInfo {
        name: identity.name.clone(),
        release: RELEASE.to_owned(),
        versions: config.versions,
        disk: identity.disk,
        http: config.advertise_http.clone().unwrap_or_else(|| format!("{}://{address}", config.security.http_scheme())),
        peer,
        ..NodeInfo::default()
    }
}

/// Returns the address that other nodes are given for this one. The address on record counts only
/// if it can lead to where this node listens.
fn advertised(config: &Config, identity: &StoredIdentity, at: SocketAddr) -> String {
    let known = identity.members.get(&identity.node).map(|me| &me.addr).filter(|known| leads_to(known, at));
    let address = config.advertise_peer.as_ref().or(known).cloned();
    address.unwrap_or_else(|| {
        if at.ip().is_unspecified() { format!("{}:{}", host_name(), at.port()) } else { at.to_string() }
    })
}

/// Does a part of the start that needs only the disk. If that takes long, the log and `/readyz` say
/// so.
async fn waiting_for_disk<T>(work: impl Future<Output = T>, data: &Path, waiting: &watch::Sender<String>) -> T {
    const SILENCE_MAX: Duration = Duration::from_secs(5);
    let mut work = pin!(work);
    if let Ok(done) = timeout(SILENCE_MAX, &mut work).await {
        return done;
    }
    let why = format!(
        "this node is still reading or writing {}: unless it has much data, check whether that disk hangs",
        data.display()
    );
    tracing::warn!("{why}");
    let before = waiting.send_replace(why);
    let done = work.await;
    waiting.send_replace(before);
    done
}

/// Locks the data directory, and adds this start to its list. Returns the lock and the list.
async fn add_start(world: &World, data: PathBuf, start: u64) -> Result<(StartsFile, Vec<u64>), RaftStartError> {
    let disk = world.disk.clone();
    let adding = world.spawn_blocking(move || {
        let unusable = |source| RaftStartError::Unusable { path: data.clone(), source };
        let locked = StartsFile::lock(&*disk, &data).map_err(unusable)?;
        let mut file = locked.ok_or_else(|| RaftStartError::InUse { path: data.clone() })?;
        // Release 0.2.0 kept disk space in this file. It does no harm if it cannot be removed.
        let _ = disk.remove(&data.join("reserve"));
        let starts = file.add(&*disk, start).map_err(unusable)?;
        Ok((file, starts))
    });
    adding.await.map_err(stopped_early)?
}

fn stopped_early(why: io::Error) -> RaftStartError {
    RaftStartError::Raft(why.to_string())
}

fn raft_config(config: &Config, id: NodeId, world: &World, budget: &Budget) -> RaftConfig {
    let mut raft = RaftConfig::new(id, BTreeMap::new(), config.data.clone());
    raft.timing.election_min = config.election_timeout;
    raft.timing.election_max = 2 * config.election_timeout;
    raft.timing.heartbeat = config.election_timeout / 4;
    raft.flaws = config.flaw_set();
    raft.remove_dead_after = config.remove_dead_after;
    raft.watch_history = config.watch_history;
    (raft.world, raft.budget) = (world.clone(), budget.clone());
    raft.log_limits.cache_bytes = budget.log_cache();
    if let Some(tiny) = config.thresholds {
        (raft.snapshot_every, raft.log_kept, raft.log_bytes_max) = (tiny.snapshot_every, tiny.log_kept, tiny.log_bytes);
        raft.log_limits = LogLimits { cache_bytes: tiny.cache_bytes, journal_bytes: tiny.journal_bytes };
    }
    raft
}

fn gossip_config(config: &Config, id: NodeId, world: &World, members: &BTreeMap<NodeId, String>) -> GossipConfig {
    let mut gossip = GossipConfig::new(id, members.clone(), config.data.clone());
    // The API is served only once `cp` has started too, which a slow disk can delay.
    gossip.is_open_to_clients = false;
    gossip.watch_history = config.watch_history;
    (gossip.world, gossip.seed) = (world.clone(), world.random());
    if let Some(tiny) = config.thresholds {
        (gossip.kept_operations, gossip.page_bytes) = (tiny.kept_operations, tiny.page_bytes);
    }
    #[cfg(feature = "flaws")]
    super::flaws::inject_into_gossip(config, &mut gossip);
    gossip
}

fn listen_error(what: &'static str, flag: &str, at: SocketAddr, source: io::Error) -> NodeError {
    let advice = match source.kind() {
        io::ErrorKind::AddrInUse => format!("another process listens there: stop it or choose another {flag}"),
        io::ErrorKind::AddrNotAvailable => format!("this machine has no such address: choose another {flag}"),
        io::ErrorKind::PermissionDenied => format!("that port needs more rights: choose another {flag}"),
        _ => format!("choose another {flag}"),
    };
    NodeError::Listen { what, at, source, advice }
}
