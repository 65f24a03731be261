//! The clients whose lock and writes an orderly stop must not lose.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_api::{Action, Holder, Meta, Mode, NodeId, Page, Query, QueryResult, Token};
use quorate_client::{Call, CallOptions, Client, Election};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::deployment::Deployment;
use crate::cluster::client_of;
use crate::machines::{Machine, lock};
use crate::scenarios::nodes::Nodes;

/// The default TTL of the clients.
pub const TTL: Duration = Duration::from_secs(10);
const WRITE_PERIOD: Duration = Duration::from_millis(400);
/// A length of metadata that does not fit into a small packet.
pub const LARGE_LEN: usize = 2_000;

/// A lock holder, and a writer of `ap` names without leases.
pub struct Clients {
    nodes: Arc<Nodes>,
    holder: Machine,
    /// The fencing token of the lock, while the holder believes that it has the lock.
    held: Arc<Mutex<Option<Token>>>,
    /// The server that has acknowledged each name, and when.
    written: Arc<Mutex<BTreeMap<String, (NodeId, Instant)>>>,
    _writer: JoinSet<()>,
}

impl Clients {
    pub fn start(nodes: &Arc<Nodes>, deployment: &Deployment) -> Self {
        let held = Arc::<Mutex<Option<Token>>>::default();
        let urls = Vec::from_iter(deployment.voters().map(|id| nodes.url(id).to_owned()));
        let holders_token = held.clone();
        let application = nodes.simulation.add_machine("application");
        // The application is in the region of the first server.
        for server in deployment.voters().skip(1).map(|id| nodes.machine(id)) {
            for (from, to) in [(&application, server), (server, &application)] {
                let delay_ms = deployment.round_trip_ms / 2 - 1;
                nodes.simulation.change_route(from, to, |route| route.delay_ms = delay_ms);
            }
        }
        application.start(move |process| hold(client_of(&urls, &process), holders_token));

        let written = Arc::<Mutex<BTreeMap<_, _>>>::default();
        let mut writer = JoinSet::new();
        writer.spawn(write(nodes.clone(), deployment.clone(), written.clone()));
        Self { nodes: nodes.clone(), holder: application, held, written, _writer: writer }
    }

    pub fn lock_token(&self) -> Option<Token> {
        *lock(&self.held)
    }

    /// Forgets the names that a server may take with it, because it acknowledged them so late.
    pub fn forget_writes(&self, server: NodeId, after: Instant) {
        lock(&self.written).retain(|_, (by, at)| *by != server || *at < after);
    }

    /// Returns the names that were acknowledged before this time, and that none of these servers
    /// has now.
    pub async fn lost_writes(&self, servers: &[NodeId], before: Instant) -> BTreeSet<String> {
        let written = lock(&self.written).clone().into_iter().filter(|(_, (_, at))| *at < before);
        let mut lost = BTreeSet::from_iter(written.map(|(name, _)| name));
        for id in servers {
            let mut after = None;
            loop {
                let query =
                    Query::Names { page: Page { prefix: String::new(), after, limit: 1_000 } };
                let Some(QueryResult::Entries { entries, next }) =
                    self.read(*id, Mode::Ap, &query).await
                else {
                    break;
                };
                for entry in entries {
                    if let Holder::Owner(name, _) = entry.holder {
                        lost.remove(name.as_str());
                    }
                }
                after = next;
                if after.is_none() {
                    break;
                }
            }
        }
        lost
    }

    async fn read(&self, server: NodeId, mode: Mode, query: &Query) -> Option<QueryResult> {
        let caller = &self.nodes.nodes[&server].caller;
        Some(caller.call(Call::query(mode, query), &CallOptions::default()).await.ok()?.value)
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        self.holder.kill();
    }
}

/// Returns the command that registers a name without a lease, with this much metadata.
pub fn registration(name: &str, meta_len: usize) -> Action {
    let meta: Meta = format!(r#"{{"x":"{}"}}"#, "x".repeat(meta_len)).parse().unwrap();
    Action::register(name.parse().unwrap(), "writer".parse().unwrap(), meta, None)
}

/// Holds a lock as `quorate lock` does, and shows its fencing token while it has the lock.
pub async fn hold(client: Client, token: Arc<Mutex<Option<Token>>>) -> String {
    let election = Election::new(&client, "the-job", "holder").unwrap().ttl(TTL);
    loop {
        let held = election.campaign().await.expect("all errors here are transient");
        *lock(&token) = Some(held.token());
        // `quorate lock` stops its command this early, so that the command has time to exit.
        while held.remaining() > TTL / 5 {
            let _ = timeout(held.remaining() - TTL / 5, held.lost()).await;
        }
        tracing::warn!("the lock is lost");
        *lock(&token) = None;
    }
}

/// Writes the initial names in one batch, and then one name at each server in turn.
async fn write(
    nodes: Arc<Nodes>,
    deployment: Deployment,
    written: Arc<Mutex<BTreeMap<String, (NodeId, Instant)>>>,
) {
    for (round, server) in deployment.voters().cycle().enumerate() {
        let count = if round == 0 { deployment.ap_names.max(1) } else { 1 };
        let meta_len = if deployment.has_large_values && round % 8 == 1 { LARGE_LEN } else { 200 };
        let names = Vec::from_iter((0..count).map(|at| format!("name-{round}-{at}")));
        let actions = Vec::from_iter(names.iter().map(|name| registration(name, meta_len)));
        let caller = &nodes.nodes[&server].caller;
        if caller.call(Call::batch(Mode::Ap, &actions), &CallOptions::default()).await.is_ok() {
            lock(&written).extend(names.into_iter().map(|name| (name, (server, Instant::now()))));
        }
        sleep(WRITE_PERIOD).await;
    }
}
