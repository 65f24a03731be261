//! Keeps a node's copy of the credentials current, and changes them while the node leads.
//!
//! The copy follows the log. A node that has lost its link to the leader, or whose disk is full or
//! hangs, applies nothing, and would keep accepting a revoked access token. Nodes therefore also
//! ask each other for their generations. A node that stays behind fetches a peer's copy, and serves
//! only the access tokens on which both copies agree. With the same *inquiry*, the leader learns
//! who has confirmed a change, and a list gets the last uses (protocol T16).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt};
use minicbor::bytes::{ByteArray, ByteVec};
use minicbor::{Decode, Encode};
use quorate_api::{
    CredentialChangeBody, CredentialListBody, FailureReason, ListedCredentialBody, ListedTokenBody,
    UnixMillis, write,
};
use quorate_table::TokenHash;
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use super::cp_slot::CpSlot;
use super::credential_copy::CredentialCopy;
use super::identity_store::IdentityStore;
use super::security::PEER_ADVICE;
use crate::cluster::{CredentialChangeResult, MembershipChange};
use crate::credentials::{CredentialChange, CredentialRejection, plan};
use crate::env::Env;
use crate::net::identity::Purpose;
use crate::net::rpc::{self, LateResponse, RpcClient, RpcClients};
use crate::net::transport::PeerTransport;
use crate::raft::credentials::CredentialLog;
use crate::registry::{CommandFailure, CommandOptions};

/// The time between two comparisons of the generations.
const COMPARE_PERIOD: Duration = Duration::from_secs(1);
/// The time for which a node that is behind waits for a peer's copy, before it rejects all clients.
const COPY_WAIT: Duration = Duration::from_millis(500);
/// The time after which the peers are asked for their copies again.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);
/// The time within which a server has to confirm a change.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(3);
/// The time for which a restarted node tries to catch up, before it serves with its copy.
const RESTART_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause after a failed attempt to catch up.
const CATCH_UP_PAUSE: Duration = Duration::from_millis(20);
/// The pause between two attempts to import the initial credentials.
const IMPORT_PAUSE: Duration = Duration::from_millis(250);
/// Maximum number of inquiries that wait for the connection to one member.
const QUEUE_LEN_MAX: usize = 64;

/// A question about a member's copy.
#[derive(Clone, Copy, Default, Encode, Decode)]
struct Inquiry {
    /// The generation that the asking node has, or of which it wants a copy.
    #[n(0)]
    generation: u64,
    /// True if the member should first wait until that generation is durable in its copy.
    #[n(1)]
    awaits_generation: bool,
    #[n(2)]
    wants_uses: bool,
    #[n(3)]
    wants_copy: bool,
}

/// A member's response to an [`Inquiry`].
#[derive(Encode, Decode)]
struct CopyReport {
    /// The generation that is in effect.
    #[n(0)]
    generation: u64,
    #[n(1)]
    durable: Option<u64>,
    #[n(2)]
    is_peer_port_exposed: bool,
    #[n(3)]
    started_at: u64,
    #[n(4)]
    last_uses: Vec<(ByteArray<32>, u64)>,
    /// True if the member leads a cluster without credentials, and has none to give it.
    #[n(5)]
    leads_without_initial: bool,
    /// The member's encoded copy, if the inquiry wants one that the member has.
    #[n(6)]
    copy: Option<ByteVec>,
}

/// The report of each member by its node name, or `None` if it has not responded.
type CopyReports = BTreeMap<String, Option<CopyReport>>;

pub struct CredentialSync {
    pub copy: Arc<CredentialCopy>,
    cp: Arc<CpSlot>,
    identity: Arc<IdentityStore>,
    peers: RpcClients,
    env: Env,
    started_at: u64,
    /// True if anybody can join through the peer port, and the operator has not accepted that.
    is_peer_port_exposed: bool,
    /// True once a peer has claimed a newer generation. Until then, a node without credentials
    /// compares nothing.
    has_heard_of_change: AtomicBool,
    /// Held from the planning of a change until its log entry is decided.
    change_lock: Arc<Mutex<()>>,
}

/// Keeping the copy current.
impl CredentialSync {
    pub fn new(
        copy: Arc<CredentialCopy>,
        cp: Arc<CpSlot>,
        identity: Arc<IdentityStore>,
        transport: PeerTransport,
        env: Env,
        is_peer_port_exposed: bool,
    ) -> Arc<Self> {
        let on_late_response = LateResponse::ClosesSilentConnection;
        Arc::new(Self {
            copy,
            cp,
            identity,
            peers: RpcClients::new(
                transport,
                Purpose::Credentials,
                QUEUE_LEN_MAX,
                on_late_response,
            ),
            started_at: env.clock.wall_ms(),
            env,
            is_peer_port_exposed,
            has_heard_of_change: AtomicBool::new(false),
            change_lock: Arc::default(),
        })
    }

    /// Runs the background work, until the task is aborted.
    pub async fn run(self: Arc<Self>, transport: PeerTransport) {
        let sync = self.clone();
        let serving = rpc::serve(transport.accept(Purpose::Credentials), move |_, request| {
            let inquiry = minicbor::decode(request).ok()?;
            let sync = sync.clone();
            Some(async move { encode(&sync.report(inquiry).await) })
        });
        tokio::join!(
            biased;
            serving,
            self.follow_log(),
            self.compare(),
            self.refute_false_reports(),
            self.import_initial(),
        );
    }

    /// Waits until the copy is good enough to serve clients.
    pub async fn catch_up(&self) {
        // A server without credentials cannot have missed the first one, which needs all members.
        let has_copy = self.copy.durable.borrow().is_some();
        if has_copy && !self.copy.are_required() {
            return;
        }

        let catching_up = async {
            loop {
                if let Ok(log) = self.log()
                    && let Ok(cluster) = log.read(Instant::now() + RESTART_TIMEOUT).await
                {
                    return self.copy.adopt(cluster);
                }
                sleep(CATCH_UP_PAUSE).await;
            }
        };
        if has_copy {
            let _ = timeout(RESTART_TIMEOUT, catching_up).await;
        } else {
            catching_up.await;
        }
    }

    fn log(&self) -> Result<Arc<CredentialLog>, FailureReason> {
        Ok(self.cp.require()?.credentials.clone())
    }

    async fn follow_log(&self) {
        let Some(mut applied) = self.cp.started().await.map(|cp| cp.credentials.applied()) else {
            return;
        };
        applied.mark_changed();
        while applied.changed().await.is_ok() {
            let cluster = applied.borrow_and_update().clone();
            self.copy.adopt(cluster);
        }
    }

    /// Notices if this node lacks a generation that the other members had a period ago.
    async fn compare(self: &Arc<Self>) {
        let mut expected = 0;
        let mut fetching = JoinSet::new();
        loop {
            // After a pause, the members get as long to respond as after a restart, and whatever
            // they have is overdue.
            if self.copy.current.load().was_paused() {
                let asking = async {
                    loop {
                        match self.ask_generation(Instant::now() + COMPARE_PERIOD).await {
                            Some(generation) => return generation,
                            None => sleep(CATCH_UP_PAUSE).await,
                        }
                    }
                };
                expected = timeout(RESTART_TIMEOUT, asking).await.unwrap_or(expected);
            }

            // A peer's copy spares the clients whom the missing changes do not affect.
            let wanted = self.copy.missing_generation().unwrap_or(0).max(expected);
            let _finished = fetching.try_join_next();
            if !self.copy.has_seen(wanted) {
                if fetching.is_empty() {
                    fetching.spawn(self.clone().fetch_copy(wanted));
                }
                let _ = timeout(COPY_WAIT, fetching.join_next()).await;
            }
            self.copy.require_generation(expected);

            // A change waits this long for a paused node, and then responds without it.
            if self.copy.generation() != 0 {
                let until_ms = self.env.clock.boot_ms() + CONFIRM_TIMEOUT.as_millis() as u64;
                self.copy.current.load().trusted_until_ms.store(until_ms, Ordering::Relaxed);
            }

            let next_at = Instant::now() + COMPARE_PERIOD;
            let is_relevant =
                self.copy.are_required() || self.has_heard_of_change.load(Ordering::Relaxed);
            if is_relevant {
                expected = self.ask_generation(next_at).await.unwrap_or(0);
            }
            sleep_until(next_at).await;
        }
    }

    /// Returns the generation that more than half of the responding peers have, so that one faulty
    /// peer cannot stop this node. Returns `None` if there are peers, and none responds.
    async fn ask_generation(&self, deadline: Instant) -> Option<u64> {
        let inquiry = Inquiry { generation: self.copy.generation(), ..Inquiry::default() };
        let reports = self.ask_peers(inquiry, deadline).await;
        if reports.is_empty() {
            return Some(0);
        }

        let mut generations = Vec::from_iter(reports.values().flatten().map(|it| it.generation));
        generations.sort_unstable_by(|one, other| other.cmp(one));
        generations.get(generations.len() / 2).copied()
    }

    /// Fetches a copy of at least this generation, from the first peer that delivers one.
    async fn fetch_copy(self: Arc<Self>, generation: u64) {
        let inquiry = Inquiry { generation, wants_copy: true, ..Inquiry::default() };
        let deadline = Instant::now() + FETCH_TIMEOUT;
        let clients = self.connect_to_peers();
        let mut reports = FuturesUnordered::new();
        for client in clients.values() {
            reports.push(ask(client, inquiry, deadline));
        }

        while let Some(report) = reports.next().await {
            if let Some(encoded) = report.and_then(|report| report.copy)
                && let Ok(mut newer) = quorate_table::decode_copy(&encoded)
            {
                // Whatever the peer claims, its copy must not stand in for later generations.
                newer.generation = newer.generation.min(generation);
                return self.copy.compare_with(newer);
            }
        }
    }

    /// Checks a missing generation with a quorum, so that a faulty peer cannot stop this node
    /// permanently by reporting one that does not exist.
    async fn refute_false_reports(&self) {
        loop {
            sleep(COMPARE_PERIOD).await;
            if let Some(missing) = self.copy.missing_generation()
                && let Ok(log) = self.log()
                && let Ok(cluster) = log.read(Instant::now() + RESTART_TIMEOUT).await
                && cluster.generation < missing
            {
                self.copy.adopt(cluster);
                self.copy.refute_generation(missing);
            }
        }
    }

    /// Gives a cluster without credentials the initial ones.
    async fn import_initial(self: &Arc<Self>) {
        self.copy.wait_for_initial().await;

        let mut last_rejection = None;
        while self.copy.generation() == 0 && !self.copy.initial().tokens.is_empty() {
            let nothing = CredentialChange::Add(Vec::new());
            let deadline = Instant::now() + CONFIRM_TIMEOUT;
            if let Ok(Err(rejection)) = self.change(nothing, Box::new(|| true), deadline).await
                && last_rejection.as_ref() != Some(&rejection)
            {
                tracing::info!("the import of --initial-credentials waits: {rejection}");
                last_rejection = Some(rejection);
            }
            self.replace_leader_without_initial(deadline).await;
            sleep(IMPORT_PAUSE).await;
        }
    }

    /// Asks for the leadership if the leader has no initial credentials. Otherwise an election
    /// would decide whether the cluster requires access tokens.
    async fn replace_leader_without_initial(&self, deadline: Instant) {
        let reports = self.ask_peers(Inquiry::default(), deadline).await;
        if reports.values().flatten().any(|report| report.leads_without_initial)
            && let Some(registry) = self.cp.get().map(|cp| cp.registry.clone())
        {
            let lead = MembershipChange::Lead { node: Some(self.identity.current().node) };
            let _ = registry.change(lead, &CommandOptions::new(deadline)).await;
        }
    }

    /// Responds to an inquiry, of a peer or of this node.
    async fn report(&self, inquiry: Inquiry) -> CopyReport {
        if inquiry.generation > self.copy.generation() {
            self.has_heard_of_change.store(true, Ordering::Relaxed);
        }
        if inquiry.awaits_generation {
            let mut durable = self.copy.durable.subscribe();
            let waiting = durable.wait_for(|durable| durable.unwrap_or(0) >= inquiry.generation);
            let _ = timeout(CONFIRM_TIMEOUT * 2 / 3, waiting).await;
        }

        let mut last_uses = Vec::new();
        if inquiry.wants_uses {
            let current = self.copy.current.load();
            last_uses.extend(current.last_uses().map(|(hash, at)| (hash.0.into(), at.0)));
        }
        let leads_without_initial = self.copy.generation() == 0
            && self.copy.initial().tokens.is_empty()
            && self.cp.get().and_then(|cp| cp.working_leader())
                == Some(self.identity.current().node);
        let sends_copy = inquiry.wants_copy && self.copy.generation() >= inquiry.generation;
        CopyReport {
            leads_without_initial,
            generation: self.copy.generation(),
            durable: *self.copy.durable.borrow(),
            is_peer_port_exposed: self.is_peer_port_exposed,
            started_at: self.started_at,
            last_uses,
            copy: sends_copy.then(|| self.copy.encode().into()),
        }
    }

    /// Asks the other members.
    async fn ask_peers(&self, inquiry: Inquiry, deadline: Instant) -> CopyReports {
        let clients = self.connect_to_peers();
        let reports = join_all(clients.values().map(|client| ask(client, inquiry, deadline))).await;
        clients.into_keys().zip(reports).collect()
    }

    /// Returns a client for each other member, by its node name.
    fn connect_to_peers(&self) -> BTreeMap<String, RpcClient> {
        // The log has a new member before the data directory does.
        let identity = self.identity.current();
        let in_log = self.cp.get().map(|cp| cp.membership().borrow().records());
        let mut peers =
            in_log.filter(|log| log.contains_key(&identity.node)).unwrap_or(identity.members);
        peers.remove(&identity.node);

        let clients = self.peers.connect(peers.iter().map(|(id, peer)| (*id, peer.addr.clone())));
        peers.into_values().map(|peer| peer.name).zip(clients).collect()
    }

    /// Asks all members, including this node, whether they have a generation on their disks.
    async fn confirm(&self, generation: u64, wants_uses: bool, deadline: Instant) -> CopyReports {
        let inquiry =
            Inquiry { generation, awaits_generation: true, wants_uses, wants_copy: false };
        let deadline = deadline.min(Instant::now() + CONFIRM_TIMEOUT);

        let own = timeout_at(deadline, self.report(inquiry));
        let (own, mut reports) = tokio::join!(biased; own, self.ask_peers(inquiry, deadline));
        reports.insert(self.identity.current().name, own.ok());
        reports
    }
}

/// The requests of admins.
impl CredentialSync {
    /// Implements [`Cluster::change_credentials`](crate::cluster::Cluster::change_credentials).
    pub async fn change(
        self: &Arc<Self>,
        change: CredentialChange,
        is_allowed: Box<dyn FnOnce() -> bool + Send>,
        deadline: Instant,
    ) -> CredentialChangeResult {
        let log = self.log().map_err(CommandFailure::NotApplied)?;
        let locking = timeout_at(deadline, self.change_lock.clone().lock_owned());
        let guard = locking.await.or(Err(CommandFailure::NotApplied(FailureReason::Timeout)))?;

        // In its own term, only this node can change the credentials, and it holds the lock.
        let term = log.lead(deadline).await.map_err(CommandFailure::NotApplied)?;
        let current = log.applied().borrow().clone();
        self.copy.adopt(current.clone());

        let rejected = |reason: String| Ok(Err(CredentialRejection::Conflict(reason)));
        if !is_allowed() {
            return rejected("your own access token has just been revoked or changed".to_owned());
        }
        if current.generation == 0
            && let Err(reason) = self.check_first_change(deadline).await
        {
            return rejected(reason);
        }
        let now = UnixMillis(self.env.clock.wall_ms());
        let planned = match plan(&current, &self.copy.initial(), change, now) {
            Ok(planned) => planned,
            Err(rejection) => return Ok(Err(rejection)),
        };

        // The write keeps the lock even if this request ends first. Otherwise the next change would
        // be planned without it.
        let writing = tokio::spawn(async move {
            if !planned.edits.is_empty() {
                log.write(term, planned.edits).await?;
            }
            let generation = log.applied().borrow().generation;
            drop(guard);
            Ok(generation)
        });
        let Ok(Ok(written)) = timeout_at(deadline, writing).await else {
            return Err(CommandFailure::Unknown(FailureReason::Timeout));
        };
        let generation = written?;

        // An inquiry can fail early. Waiting on ensures that a paused node no longer trusts its
        // copy by the time of the response.
        let distrusted_at = deadline.min(Instant::now() + CONFIRM_TIMEOUT);
        let unconfirmed = unconfirmed(&self.confirm(generation, false, deadline).await, generation);
        if !unconfirmed.is_empty() {
            sleep_until(distrusted_at).await;
        }
        Ok(Ok(CredentialChangeBody { tokens: planned.tokens, unconfirmed }))
    }

    /// Checks that every member can begin to require access tokens. One that is down would come
    /// back without them, and admit everybody if it reached no quorum.
    async fn check_first_change(&self, deadline: Instant) -> Result<(), String> {
        for (name, report) in self.confirm(0, false, deadline).await {
            let Some(report) = report else {
                return Err(format!(
                    "a cluster's first credential needs all servers, and {name} does not respond: \
                     start it, or run `quorate cluster remove {name}`"
                ));
            };
            if report.is_peer_port_exposed {
                return Err(format!(
                    "anyone who reaches the peer port of {name} could join the cluster, and so \
                     bypass the credentials: on all servers, {PEER_ADVICE}. If a firewall protects \
                     that port, pass --allow-open-peer-port"
                ));
            }
        }
        Ok(())
    }

    /// Implements [`Cluster::list_credentials`](crate::cluster::Cluster::list_credentials).
    pub async fn list(&self, deadline: Instant) -> Result<CredentialListBody, FailureReason> {
        let cluster = self.log()?.read(deadline).await?;
        let reports = match cluster.generation {
            0 => CopyReports::new(),
            generation => self.confirm(generation, true, deadline).await,
        };

        let mut last_uses = BTreeMap::<TokenHash, u64>::new();
        let mut started_at = self.started_at;
        for report in reports.values().flatten() {
            started_at = started_at.max(report.started_at);
            for (hash, at) in &report.last_uses {
                let latest = last_uses.entry(TokenHash(**hash)).or_default();
                *latest = (*at).max(*latest);
            }
        }

        let time = |at: UnixMillis| write::time(at).to_string();
        let mut tokens = Vec::from_iter(&cluster.tokens);
        tokens.sort_by_key(|(_, token)| token.created_at);
        let mut by_name = BTreeMap::<_, Vec<_>>::new();
        for (hash, token) in tokens {
            by_name.entry(&token.name).or_default().push(ListedTokenBody {
                id: hash.id(),
                created_at: time(token.created_at),
                expires_at: token.expires_at.map(time),
                last_used_at: last_uses.get(hash).copied().map(UnixMillis).map(time),
            });
        }

        let credentials = cluster.rights.iter().map(|(name, rights)| ListedCredentialBody {
            name: name.to_string(),
            permissions: rights.permissions.clone(),
            tokens: by_name.remove(name).unwrap_or_default(),
        });
        Ok(CredentialListBody {
            credentials: credentials.collect(),
            uses_since: time(UnixMillis(started_at)),
            unconfirmed: unconfirmed(&reports, cluster.generation),
        })
    }
}

/// Returns the names of the members that have not reported this generation as durable.
fn unconfirmed(reports: &CopyReports, generation: u64) -> Vec<String> {
    let has_confirmed = |report: &CopyReport| report.durable >= Some(generation);
    let missing = reports.iter().filter(|(_, report)| !report.as_ref().is_some_and(has_confirmed));
    missing.map(|(name, _)| name.clone()).collect()
}

async fn ask(client: &RpcClient, inquiry: Inquiry, deadline: Instant) -> Option<CopyReport> {
    minicbor::decode(&client.ask(encode(&inquiry), deadline).await.ok()?).ok()
}

fn encode(message: &impl Encode<()>) -> Bytes {
    minicbor::to_vec(message).expect("a message is plain data").into()
}
