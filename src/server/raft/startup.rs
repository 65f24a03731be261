//! Starts a `cp` node, and connects its parts. [`start_node`] takes these steps:
//!
//! - [`open_storage`] opens the log and the snapshots in the data directory.
//! - [`start_consensus`] starts openraft, which restores the table from the snapshot and the log.
//! - [`build_parts`] builds the objects that serve clients and change the membership.
//! - [`serve_peers`] and [`spawn_maintenance`] spawn the background tasks.
//! - In a new cluster, one node [`bootstrap`]s: it writes the first membership to its empty log.

use std::error::Error;
use std::io;
use std::path::Path;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use openraft::errors::{Fatal, InitializeError, RaftError};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::AbortHandle;

use super::credentials::CredentialLog;
use super::election::contacts::Contacts;
use super::election::driver::Elector;
use super::election::fitness::{MemberHealth, measure_links};
use super::election::leadership::Leadership;
use super::election::status::{LeaderStatus, update_leader_status};
use super::handles::RaftHandles;
use super::lease::expiry::LeaseExpiry;
use super::lease::timers::LeaseClock;
use super::node::{
    RaftConfig, RaftNode, end_node_when_raft_fails, openraft_config, stop_raft_when_apply_fails,
};
use super::registry::RaftRegistry;
use super::replication::autopilot::Autopilot;
use super::replication::members::MembershipChanger;
use super::replication::network::NetworkFactory;
use super::replication::rpc::RpcServer;
use super::replication::standby::Standby;
use super::requests::admission::CommandAdmission;
use super::requests::forward::{self, Forwarder};
use super::requests::history::RevisionHistory;
use super::requests::leader::LeaderService;
use super::requests::quorum_disks::QuorumDisks;
use super::requests::reads::{ReadContext, Reads};
use super::requests::router::Router;
use super::requests::watch::{WatchSource, cluster_hash};
use super::state_machine::{Raft, StateMachine};
use super::storage::disk_budget::DiskBudget;
use super::storage::log::durable::{DataOwner, Fdatasync, RaftStartError};
use super::storage::log::fault::DiskFaultSwitch;
use super::storage::log::store::{CloseSignal, LogStore};
use super::storage::snapshot::SnapshotStore;
use super::storage::trim::Trimmer;
use super::types::{TypeConfig, version_of};
use crate::feed::Feed;
use crate::net::connection::Connection;
use crate::net::identity::Purpose;
use crate::net::transport::PeerTransport;

/// Maximum number of concurrent backups. Each holds a thread and an old version of the table until
/// its client has read everything.
const BACKUPS_MAX: usize = 4;

/// Opens the data directory, begins to accept `cp` connections, and starts the node.
pub fn start(
    config: RaftConfig,
    transport: PeerTransport,
) -> BoxFuture<'static, Result<RaftNode, RaftStartError>> {
    // The future is boxed so that it is compiled once, in this crate, and not again in the tests.
    Box::pin(start_node(config, transport))
}

async fn start_node(
    config: RaftConfig,
    transport: PeerTransport,
) -> Result<RaftNode, RaftStartError> {
    // Register the acceptors first, so that a peer that connects during recovery waits instead of
    // being rejected.
    let purposes = [Purpose::Replication, Purpose::Heartbeat, Purpose::Election, Purpose::Snapshot];
    let raft_connections = purposes.map(|purpose| transport.accept(purpose));
    let forward_connections = transport.accept(Purpose::Forward);

    let disk_fault = DiskFaultSwitch::default();
    let Storage { log, log_closed, snapshots } =
        open_storage(&config, &transport, disk_fault.clone()).await?;
    log.sync_times().record_in(config.meter.log_syncs.clone());
    let snapshots_closed = snapshots.when_closed();
    let should_bootstrap = config.may_bootstrap && log.is_pristine();

    let handles = start_consensus(&config, transport, log, &snapshots).await?;

    // This channel tells watches whether there is a leader. They end when it closes.
    let leader_status = watch::Sender::new(LeaderStatus::default());
    let parts = build_parts(&config, &handles, leader_status.subscribe());

    // The trimmer takes snapshots and purges the log, and measures the disk for that.
    let trimmer = Trimmer {
        raft: handles.raft.clone(),
        log: handles.log.clone(),
        snapshots: snapshots.clone(),
        snapshot_every: config.snapshot_every,
        entries_kept: config.log_kept,
        bytes_max: config.log_bytes_max,
        view: handles.view.clone(),
        disk: handles.disk.clone(),
        bugs: config.bugs,
        slow_followers: handles.slow_followers.clone(),
    };

    // The leader admits only commands that fit on disk, so it must know the disk's capacity before
    // the first command arrives.
    trimmer.measure_disk().await;

    let mut tasks = vec![
        spawn(update_leader_status(handles.leadership.clone(), config.timing, leader_status)),
        spawn(trimmer.run()),
    ];
    tasks.extend(serve_peers(&handles, &parts, &snapshots, raft_connections, forward_connections));
    tasks.extend(spawn_maintenance(&config, &handles, &parts));
    if should_bootstrap {
        tasks.push(spawn(bootstrap(handles.raft.clone(), config)));
    }

    Ok(RaftNode {
        registry: parts.registry,
        credentials: parts.credentials,
        health: parts.health,
        changer: parts.changer,
        handles,
        disk_fault,
        tasks,
        log_closed,
        snapshots,
        snapshots_closed,
        backup_permits: Arc::new(Semaphore::new(BACKUPS_MAX)),
    })
}

/// The two databases of a data directory.
struct Storage {
    log: LogStore,
    /// Fires once the log has closed its files.
    log_closed: CloseSignal,
    snapshots: Arc<SnapshotStore>,
}

/// Opens the log and the snapshots, and creates them in a new data directory.
///
/// A directory is *claimed* once it has a file that names its cluster and node. If a claimed
/// directory lacks a database, data was lost, and the node must not start with an empty one.
async fn open_storage(
    config: &RaftConfig,
    transport: &PeerTransport,
    fault: DiskFaultSwitch,
) -> Result<Storage, RaftStartError> {
    let data = config.data_dir.clone();
    let env = config.env.clone();
    let limits = config.log_limits;
    let barrier = config.barrier;
    let owner = DataOwner { cluster: transport.identity().cluster.clone(), node: config.node };

    let opening = move || {
        let unusable = |source| RaftStartError::Unusable { path: data.clone(), source };
        env.disk.create_directory(&data).map_err(unusable)?;
        let is_claimed = owner.check(&*env.disk, &data)?;

        // A write to a full disk waits for space, instead of failing.
        env.disk.wait_when_full(&data.join("snap"));
        env.disk.wait_when_full(&data.join("raft"));

        let snapshots = SnapshotStore::open(
            &env,
            &data.join("snap"),
            is_claimed,
            fault.wrap(&env, Box::new(Fdatasync)),
        )?;
        let (log, log_closed) = LogStore::open(
            &env,
            &data.join("raft"),
            is_claimed,
            fault.wrap(&env, barrier()),
            limits,
        )?;
        snapshots.check_log(&log)?;

        // Claim the directory last. After a crash before this point, the next start may still
        // create the databases.
        if !is_claimed {
            owner.claim(&*env.disk, &data).map_err(unusable)?;
        }
        Ok(Storage { log, log_closed, snapshots })
    };

    config.env.spawn_blocking(opening).await.map_err(|e| RaftStartError::Raft(e.to_string()))?
}

/// Starts openraft with this log, and with a new network and state machine.
async fn start_consensus(
    config: &RaftConfig,
    transport: PeerTransport,
    log: LogStore,
    snapshots: &Arc<SnapshotStore>,
) -> Result<RaftHandles, RaftStartError> {
    let RaftConfig { node, timing, bugs, .. } = *config;
    let raft_config = openraft_config(config, transport.identity().cluster.clone())?;
    let contacts = Arc::new(Contacts::new(node, timing));
    let network = NetworkFactory::new(transport.clone(), contacts.clone(), timing.election_max);
    let slow_followers = network.slow_followers();
    let pool = network.pool();

    let lease_clock = Arc::new(LeaseClock::default());
    let durable = Some(log.durable());
    let events = Feed::of_events(config.watch_history, config.budget.history());
    let (machine, view) =
        StateMachine::new(snapshots.clone(), durable, events, lease_clock.clone());
    view.recall_version(version_of(&config.cluster_members));

    let starting = Raft::new(node, Arc::new(raft_config), network, log.clone(), machine);
    let raft = starting.await.map_err(|error| explain_start_error(error, &config.data_dir))?;

    let leadership = Arc::new(Leadership::new(node, &raft, view.clone(), contacts.clone(), timing));
    Ok(RaftHandles {
        node,
        raft,
        leadership,
        log,
        disk: DiskBudget::new(&config.env, &config.data_dir),
        view,
        lease_clock,
        transport,
        pool,
        contacts,
        slow_followers,
        env: config.env.clone(),
        timing,
        bugs,
    })
}

/// Translates openraft's failure to start, so that an operator can distinguish a disk that fails
/// from data that is damaged.
fn explain_start_error<E: Error>(
    error: RaftError<TypeConfig, E>,
    data_dir: &Path,
) -> RaftStartError {
    let RaftError::Fatal(Fatal::StorageError(error)) = error else {
        return RaftStartError::Raft(error.to_string());
    };

    // openraft keeps only the text of an error.
    let reason = error.to_string();
    let path = data_dir.to_owned();
    if reason.contains("(os error ") {
        RaftStartError::Unusable { path, source: io::Error::other(reason) }
    } else {
        RaftStartError::Damaged { path, reason }
    }
}

/// The parts that the node and its tasks share. Each refers only to parts that are listed before
/// it, so there is no reference cycle.
struct Parts {
    router: Router,
    health: Arc<MemberHealth>,
    changer: Arc<MembershipChanger>,
    disks: Arc<QuorumDisks>,
    leader: Arc<LeaderService>,
    credentials: Arc<CredentialLog>,
    registry: Arc<RaftRegistry>,
}

/// Builds the parts that serve clients and change the cluster.
fn build_parts(
    config: &RaftConfig,
    handles: &RaftHandles,
    leader_status: watch::Receiver<LeaderStatus>,
) -> Parts {
    let RaftHandles { node, raft, log, disk, view, leadership, transport, contacts, .. } = handles;

    // Any node forwards requests to the leader, and serves reads and watches.
    let addresses = leadership.clone();
    let forwarder =
        Forwarder::new(transport.clone(), contacts.clone(), move |node| addresses.address(node));
    let context = ReadContext {
        raft: raft.clone(),
        leadership: leadership.clone(),
        forwarder,
        pool: handles.pool.clone(),
        view: view.clone(),
        log: log.clone(),
        timing: config.timing,
    };
    let reads = Arc::new(Reads::new(context.clone()));
    let router = Router::new(context, reads.clone(), config.bugs);

    let watches = WatchSource {
        cluster: cluster_hash(&transport.identity().cluster),
        feed: view.events().clone(),
        leader_status,
        progress_period: config.watch_progress,
    };
    let history = RevisionHistory::new(watches, view.clone(), router.clone());

    // Only a leader changes the cluster and proposes commands, but any node may become the leader.
    let health = Arc::new(MemberHealth::new(handles));
    let changer =
        Arc::new(MembershipChanger::new(handles, health.clone(), router.clone(), reads.clone()));

    let disks =
        QuorumDisks::new(*node, disk.clone(), view.clone(), leadership.clone(), contacts.clone());
    let disks = Arc::new(disks);
    let memory = config.budget.clone();
    let admission = CommandAdmission::new(
        raft.clone(),
        view.clone(),
        leadership.clone(),
        memory,
        disks.clone(),
    );
    let credentials = Arc::new(CredentialLog::new(handles, router.clone(), reads.clone()));
    let leader = Arc::new(LeaderService::new(handles, admission, reads, changer.clone()));

    let registry = RaftRegistry::new(
        handles,
        router.clone(),
        history,
        leader.clone(),
        changer.clone(),
        config.counts_from_clock,
    );
    Parts { router, health, changer, disks, leader, credentials, registry: Arc::new(registry) }
}

/// Spawns the tasks that take part in elections and respond to peers.
fn serve_peers(
    handles: &RaftHandles,
    parts: &Parts,
    snapshots: &Arc<SnapshotStore>,
    raft_connections: [mpsc::Receiver<Connection>; 4],
    forward_connections: mpsc::Receiver<Connection>,
) -> Vec<AbortHandle> {
    let Parts { health, disks, changer, leader, .. } = parts;
    let elector = Arc::new(Elector::new(handles, health.clone(), disks.clone(), changer.clone()));
    let server = RpcServer::new(handles, elector.clone(), snapshots.clone());

    let leader = leader.clone();
    let respond = move |request, client, deadline| {
        let leader = leader.clone();
        async move { leader.respond_to_peer(request, client, deadline).await }
    };

    let mut tasks = raft_connections.map(|accepted| spawn(server.clone().serve(accepted))).to_vec();
    tasks.push(spawn(elector.run()));
    tasks.push(spawn(forward::serve(forward_connections, handles.contacts.clone(), respond)));
    tasks
}

/// Spawns the tasks that watch for failures, expire leases and maintain the membership.
fn spawn_maintenance(
    config: &RaftConfig,
    handles: &RaftHandles,
    parts: &Parts,
) -> Vec<AbortHandle> {
    let RaftHandles { raft, view, log, leadership, transport, .. } = handles;
    let Parts { router, health, changer, .. } = parts;
    let leases = LeaseExpiry {
        env: config.env.clone(),
        raft: raft.clone(),
        view: view.clone(),
        clock: handles.lease_clock.clone(),
        expired: config.meter.leases_expired.clone(),
        leadership: leadership.clone(),
        log: log.clone(),
        disks: parts.disks.clone(),
        timing: config.timing,
        bugs: config.bugs,
    };
    let autopilot = Autopilot::new(handles, config.dead_members, health.clone(), changer.clone());

    vec![
        spawn(end_node_when_raft_fails(
            raft.clone(),
            leadership.role_changes(),
            config.env.clone(),
        )),
        spawn(stop_raft_when_apply_fails(raft.clone(), view.clone(), leadership.clone())),
        spawn(leases.run()),
        spawn(measure_links(raft.clone(), leadership.clone(), transport.clone())),
        spawn(Standby::new(handles, router.clone()).run()),
        spawn(changer.clone().raise_old_version()),
        spawn(changer.clone().finish_changes()),
        spawn(changer.clone().update_addresses()),
        spawn(autopilot.run()),
    ]
}

/// Writes the initial membership to an empty log.
async fn bootstrap(raft: Raft, config: RaftConfig) {
    match raft.initialize(config.cluster_members).await {
        Ok(()) => {}
        // The log was already initialised before a crash.
        Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {}
        // Raft has stopped. If it has failed, `end_node_when_raft_fails` reports that.
        Err(RaftError::Fatal(_)) => {}
        Err(RaftError::APIError(e)) => {
            (config.env.fatal)(&format!("this server cannot bootstrap with its members: {e}"));
        }
    }
}

fn spawn(task: impl Future<Output: Send> + Send + 'static) -> AbortHandle {
    tokio::spawn(task).abort_handle()
}
