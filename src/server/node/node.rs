//! The start of a node from its configuration, and its stop.

use std::collections::BTreeMap;
use std::future::pending;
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

use super::cluster::{Follower, NodeView, follow_budgets, redial_refused, refused_by_majority};
use super::config::{Config, Flaw, leads_to};
use super::identity::{self, IdentityError, IdentityStore, InitialCluster, StoredIdentity};
use super::monitor::Monitor;
use super::security::FileReloader;
use super::starts::StartsFile;
use super::{flaws, founding};
use crate::budget::{BUDGET_MIN, Budget};
use crate::delivery::MessageRouter;
use crate::gossip::{self, GossipConfig, GossipNode};
use crate::http::{self, ApiSlot, HttpState};
use crate::metrics::{self, Meter};
use crate::net::fault::FaultTable;
use crate::net::links::{Links, NodeIdentity, NodeInfo};
use crate::raft::log::durable::update_reserve;
use crate::raft::log::store::LogLimits;
use crate::raft::node::RaftInsight;
use crate::raft::types::Roster;
use crate::raft::{self, RaftConfig, RaftNode, RaftStartError};
use crate::service::{Backends, Service, WaitingService};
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
    raft: Arc<RaftNode>,
    gossip: Arc<GossipNode>,
    links: Links,
    /// The reason for which this node does not serve, for its clients. Empty while it serves.
    waiting: watch::Sender<String>,
    stop_http: oneshot::Sender<()>,
    serving: JoinHandle<io::Result<()>>,
    tasks: Vec<AbortHandle>,
    identity: Arc<IdentityStore>,
    /// Keeps other processes away from the data directory.
    _starts: StartsFile,
    is_joining: bool,
    /// This node joins without a vote.
    is_learner: bool,
    /// The address at which other nodes reach this one.
    advertised: String,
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
        let world = flaws::wrap_world(&config, world);
        // The files are checked before anything is made on disk.
        let meter = Meter::default();
        let mut reloader = FileReloader::new(&meter);
        meter.started_at.set(metrics::now());
        let (terms, credentials) = config.security.open_http(&mut reloader, &meter).map_err(NodeError::Security)?;
        let peer_security =
            config.security.open_peers(config.id, &mut reloader, &meter).map_err(NodeError::Security)?;
        let (on, data, id, initial) = (world.clone(), config.data.clone(), config.id, InitialCluster::of(&config));
        let opening = world.spawn_blocking(move || identity::open(&on, &data, id, &initial));
        let (identity, was_used) = opening.await.map_err(stopped_early)??;
        let transport = world.network.clone();
        let listener =
            transport.listen(config.http).await.map_err(|e| listen_error("clients", "--http", config.http, e))?;
        let http = listener.address().map_err(|e| listen_error("clients", "--http", config.http, e))?;
        let bound = transport.bind(config.peer).await.map_err(|e| listen_error("peers", "--peer", config.peer, e))?;

        // From now on, responses say what this node is waiting for.
        let (waiting, waiting_seen) = watch::channel("this node is starting".to_owned());
        let entry = ApiSlot::new(config.id, waiting_seen, WaitingService::new(meter.clone(), credentials.clone()));
        let (stop_http, stopped) = oneshot::channel::<()>();
        let serving = tokio::spawn(http::serve_with(terms, listener, entry.clone(), async {
            let _ = stopped.await;
        }));

        let advertised = advertised(&config, &identity, bound.at);
        let scheme = config.security.http_scheme();
        let url = config.advertise_http.clone().or_else(|| default_url(scheme, http, &advertised)).unwrap_or_default();
        let run = world.random();
        let (starts_file, starts) =
            waiting_for_disk(add_start(&world, config.data.clone(), run), &config.data, &waiting).await?;
        let budget = Budget::new(config.memory);
        let memory = Some(budget.bytes() as u64);
        let info = NodeInfo { disk: identity.disk, start: Some(run), http: url, peer: advertised.clone(), memory };
        let me = NodeIdentity {
            cluster: identity.cluster.clone(),
            node: config.id,
            run,
            policy: config.conflicts.as_str().to_owned(),
        };
        let faults = FaultTable::new(me.run);
        let store = Arc::new(IdentityStore::new(&world, &config.data, identity, starts));
        if me.cluster.is_empty() {
            let (me, bound, security) = (me.clone(), bound.clone(), peer_security.clone());
            let links = Links::new(transport.clone(), bound, me, faults.clone(), security);
            links.set_own_info(info.clone());
            let (record, is_founder) = founding::found(&world, &links, &store, config.found_after, &waiting).await;
            links.close();
            let store = store.clone();
            world.spawn_blocking(move || store.set_cluster(record, is_founder)).await.map_err(stopped_early)??;
        }
        let identity = store.current();
        let me = NodeIdentity { cluster: identity.cluster.clone(), ..me };
        // Peers may be dialling already. None is accepted before the links know whom to refuse.
        let accepting = bound.streams.clone().lock_owned().await;
        let links = Links::new(transport, bound, me, faults, peer_security);
        links.set_own_info(info);
        let mut notices = Vec::new();
        if config.memory < BUDGET_MIN {
            let (has, needs) = (config.memory >> 20, BUDGET_MIN >> 20);
            notices.push(format!("this node may be killed: its cgroup has {has} MiB; give it {needs} MiB or more"));
        }
        if was_used && !config.members.is_empty() && !config.members.keys().eq(identity.members.keys()) {
            let ids = identity.members.keys().map(NodeId::to_string).collect::<Vec<_>>().join(", ");
            notices.push(format!("the cluster's nodes are {ids}; --cluster only says where they are reached"));
        }
        let mut members = identity.members;
        for (id, address) in &config.members {
            if let Some(known) = members.get_mut(id) {
                known.clone_from(address);
            }
        }
        members.insert(config.id, advertised.clone());
        links.set_addresses(members.iter().filter(|(id, _)| **id != config.id).map(|(id, at)| (*id, at.clone())));
        let (is_joining, removed_nodes) = (identity.joining, identity.removed);
        links.refuse_removed(removed_nodes.iter().copied());
        links.set_admission_rule(store.clone());
        drop(accepting);
        let storing = tokio::spawn(store.clone().write_in_background()).abort_handle();
        let redialling = tokio::spawn(redial_refused(links.clone(), store.clone())).abort_handle();
        let answering = tokio::spawn(founding::answer_all(links.clone(), store.clone())).abort_handle();
        let budgeting = tokio::spawn(follow_budgets(links.clone(), store.clone(), budget.clone())).abort_handle();

        let raft = raft_config(&config, &world, &members, &budget);
        let raft = RaftConfig { founds: identity.founder, disks: identity.disks, ..raft };
        let gossip = gossip_config(&config, &world, &members);
        let gossip = GossipConfig { removed: removed_nodes, is_joining, budget: budget.clone(), ..gossip };
        let raft = async { raft::start(raft, links.clone()).await.map_err(NodeError::from) };
        let gossip = async { gossip::start(gossip, links.clone()).await.map_err(NodeError::from) };
        let (raft, gossip) = waiting_for_disk(async { tokio::try_join!(raft, gossip) }, &config.data, &waiting).await?;
        let (raft, gossip) = (Arc::new(raft), Arc::new(gossip));

        let (removed, removed_seen) = watch::channel(None);
        let weak_raft = Arc::downgrade(&raft);
        let follower = Follower {
            id: config.id,
            links: links.clone(),
            identity: store.clone(),
            gossip: gossip.clone(),
            voters: Box::new(move || weak_raft.upgrade().map(|raft| raft.voters()).unwrap_or_default()),
            removed,
        };
        let following = tokio::spawn(follower.run(raft.roster())).abort_handle();
        let view = Arc::new(NodeView {
            links: links.clone(),
            raft: raft.clone(),
            gossip: gossip.clone(),
            identity: store.clone(),
            is_learner: config.is_learner,
            faults_enabled: config.faults_enabled,
            budget: budget.clone(),
        });
        let meter = raft.metered(meter);
        let monitor = Monitor::new(meter.clone(), config.data.clone());
        let monitoring = tokio::spawn(monitor.run(Arc::downgrade(&view))).abort_handle();
        let weak_raft = Arc::downgrade(&raft);
        let receivers = move || match weak_raft.upgrade().map(|raft| raft.status().members) {
            Some(log) if !log.is_empty() => log.into_iter().map(|(id, member)| (id, member.peer)).collect(),
            // `ap` serves before this node's log has the members.
            Some(_) | None => members.clone(),
        };
        let router = MessageRouter::start(raft.registry.clone(), gossip.registry.clone(), links.clone(), receivers);
        let (cp, ap) = (raft.registry.clone(), gossip.registry.clone());
        let (cp, ap) = flaws::wrap_registries(&config.flaws, &world, cp, ap);
        let mut service = Service::new(Backends { cp, ap, messages: Arc::new(router), cluster: view, meter });
        if let Some(credentials) = credentials {
            service = service.with_credentials(credentials);
        }
        let api = http::router(HttpState {
            service,
            node: config.id,
            default_mode: config.mode,
            allow_origins: config.allowed_origins.clone(),
            allow_hosts: config.allowed_hosts.clone(),
            max_in_flight: config.max_in_flight,
            max_streams: config.max_streams,
            control: config.control,
            max_body_bytes: budget.bodies(),
        });
        gossip.open_to_clients();
        entry.set(api);
        waiting.send_replace(String::new());
        let reloading = reloader.start().map(|task| task.abort_handle());
        Ok(Self {
            id: config.id,
            mode: config.mode,
            http,
            peer: links.local_addr(),
            scheme,
            notices,
            raft,
            gossip,
            links,
            waiting,
            stop_http,
            serving,
            tasks: [following, answering, monitoring, storing, redialling, budgeting]
                .into_iter()
                .chain(reloading)
                .collect(),
            identity: store,
            _starts: starts_file,
            is_joining,
            is_learner: config.is_learner,
            advertised,
            removed: removed_seen,
        })
    }

    pub fn id(&self) -> NodeId {
        self.id
    }

    #[doc(hidden)]
    pub fn raft_insight(&self) -> RaftInsight {
        self.raft.insight()
    }

    /// Returns the address at which other nodes reach this one.
    pub fn peer_addr(&self) -> &str {
        &self.advertised
    }

    /// Returns whether this node joins a cluster, and is not a member yet.
    pub fn is_joining(&self) -> bool {
        self.is_joining
    }

    /// Waits until this node's own log says that it has joined its cluster, and stores that. Fails
    /// with one line if the cluster knows this node with another disk.
    pub async fn become_member(&self) -> Result<(), String> {
        let mut rosters = self.raft.roster();
        let mut refusals = self.links.refusals();
        let refused = async {
            loop {
                refusals.mark_unchanged();
                if let Some(why) = refused_by_majority(&self.links, self.identity.current().members.into_keys()) {
                    return why;
                }
                if refusals.changed().await.is_err() {
                    return pending().await;
                }
            }
        };
        let has_joined = |roster: &Arc<Roster>| roster.has_joined(self.id, self.is_learner);
        tokio::select! {
            Ok(_) = rosters.wait_for(has_joined) => {}
            why = refused => return Err(why),
        }
        self.identity.on_disk(IdentityStore::set_member).await;
        Ok(())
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
            tokio::join!(sleep(time), self.raft.registry.resign(Instant::now() + RESIGN_TIMEOUT));
        }
    }

    /// Transfers the leadership, finishes the requests under way, and stops.
    pub async fn stop(self) {
        // While this node still answers, writes fail only until there is the next leader.
        self.raft.registry.resign(Instant::now() + RESIGN_TIMEOUT).await;
        self.tasks.iter().for_each(AbortHandle::abort);
        let _ = self.stop_http.send(());
        let mut serving = self.serving;
        if timeout(REQUESTS_TIMEOUT, &mut serving).await.is_err() {
            serving.abort();
            let _ = serving.await;
        }
        self.gossip.stop().await;
        // A request that does not end may still hold Raft. The data is safe on disk all the same.
        if let Some(raft) = Arc::into_inner(self.raft) {
            raft.stop().await;
        }
        self.links.close();
    }
}

/// Returns the address that other nodes are given for this one. A listed address counts only if it
/// can lead to where this node listens.
fn advertised(config: &Config, identity: &StoredIdentity, at: SocketAddr) -> String {
    let listed = config.members.get(&config.id).or(identity.members.get(&config.id));
    let address = config.advertise_peer.as_ref().or(listed.filter(|listed| leads_to(listed, at)));
    address.cloned().unwrap_or_else(|| at.to_string())
}

/// Returns the URL of a node without `--advertise-http`. A node that listens on all addresses is
/// reached at the host that its peers dial, if that is known.
fn default_url(scheme: &str, http: SocketAddr, advertised_peer: &str) -> Option<String> {
    if !http.ip().is_unspecified() {
        return Some(format!("{scheme}://{http}"));
    }
    let is_known = !advertised_peer.parse::<SocketAddr>().is_ok_and(|peer| peer.ip().is_unspecified());
    let (host, _) = advertised_peer.rsplit_once(':').filter(|_| is_known)?;
    Some(format!("{scheme}://{host}:{}", http.port()))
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
        // Before anything is written: the log may have filled the disk.
        update_reserve(&*disk, &data);
        let starts = file.add(&*disk, start).map_err(unusable)?;
        Ok((file, starts))
    });
    adding.await.map_err(stopped_early)?
}

fn stopped_early(why: io::Error) -> RaftStartError {
    RaftStartError::Raft(why.to_string())
}

fn raft_config(config: &Config, world: &World, members: &BTreeMap<NodeId, String>, budget: &Budget) -> RaftConfig {
    let mut raft = RaftConfig::new(config.id, members.clone(), config.data.clone());
    raft.timing.election_min = config.election_timeout;
    raft.timing.election_max = 2 * config.election_timeout;
    raft.timing.heartbeat = config.election_timeout / 4;
    raft.flaws = raft::RaftFlaws {
        keep_alive_without_round: config.flaws.contains(&Flaw::KeepAliveWithoutRound),
        never_resign: config.flaws.contains(&Flaw::NeverResign),
        fixed_election_time: config.flaws.contains(&Flaw::FixedElectionTime),
        wait_for_old_leader: config.flaws.contains(&Flaw::WaitForOldLeader),
        forget_unsaved_vote: config.flaws.contains(&Flaw::ForgetUnsavedVote),
    };
    raft.watch_history = config.watch_history;
    (raft.world, raft.budget) = (world.clone(), budget.clone());
    raft.log_limits.cache_bytes = budget.log_cache();
    if let Some(tiny) = config.thresholds {
        (raft.snapshot_every, raft.log_kept, raft.log_bytes_max) = (tiny.snapshot_every, tiny.log_kept, tiny.log_bytes);
        raft.log_limits = LogLimits { cache_bytes: tiny.cache_bytes, journal_bytes: tiny.journal_bytes };
    }
    raft
}

fn gossip_config(config: &Config, world: &World, members: &BTreeMap<NodeId, String>) -> GossipConfig {
    let mut gossip = GossipConfig::new(config.id, members.clone(), config.data.clone());
    // The API is served only once `cp` has started too, which a slow disk can delay.
    gossip.is_open_to_clients = false;
    gossip.watch_history = config.watch_history;
    (gossip.world, gossip.seed) = (world.clone(), world.random());
    if let Some(tiny) = config.thresholds {
        (gossip.kept_operations, gossip.page_bytes) = (tiny.kept_operations, tiny.page_bytes);
    }
    gossip.flaws = gossip::GossipFlaws {
        never_resolve: config.flaws.contains(&Flaw::NeverResolve),
        transfer_without_version: config.flaws.contains(&Flaw::ForgetContext),
        remote_wins: config.flaws.contains(&Flaw::RemoteWins),
        mute_losers: config.flaws.contains(&Flaw::MuteLosers),
        forget_records: config.flaws.contains(&Flaw::ForgetRecords),
        leases: config.flaws.contains(&Flaw::DoubtAbsentHome).then_some(gossip::flaws::LeaseFlaw::DoubtsAbsentHome),
        ..gossip::GossipFlaws::default()
    };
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listener_on_all_addresses_is_advertised_under_the_host_that_peers_know() {
        let url = |http: &str, peer| default_url("http", http.parse().unwrap(), peer);
        assert_eq!(url("0.0.0.0:7401", "node-1:7501").unwrap(), "http://node-1:7401");
        assert_eq!(url("[::]:7401", "[fd00::1]:7501").unwrap(), "http://[fd00::1]:7401");
        assert_eq!(url("10.0.0.1:7401", "node-1:7501").unwrap(), "http://10.0.0.1:7401");
        assert_eq!(url("0.0.0.0:7401", "0.0.0.0:7501"), None);
    }
}
