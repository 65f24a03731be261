//! The registries that the suite in `guarantees` tests, called directly or through HTTP.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use quorate_api::{
    Action, ChangeSet, Consistency, Entry, Filter, KeepAliveReply, LeaseId, Mode, Outcome,
    Position, Query, QueryResult, Rejection, Token, WatchEvent, WatchFrom, WatchRequest,
};
use quorate_client::{Call, CallOptions, Client, ServerClient, Watch as ClientWatch, WatchUpdate};
use tokio::time::{Instant, timeout};

use super::support::{Server, state};
use crate::raft::Timing;
use crate::registry::{CommandOptions, KeepAlive, QueryOptions, Registry, WatchStream};
use crate::tests::clusters::{gossip, raft};

/// The time limit for something that must happen. It is generous, because the machine may be busy.
pub const SOON: Duration = Duration::from_secs(30);

/// A registry, as the suite sees it. A failure, such as a timeout, panics.
#[async_trait]
pub trait Subject: Send + Sync {
    fn mode(&self) -> Mode;

    async fn execute(&self, action: Action) -> Outcome;

    async fn query(&self, query: Query) -> QueryResult;

    async fn batch(&self, actions: Vec<Action>) -> Vec<Outcome>;

    async fn keep_alive(
        &self,
        lease: &LeaseId,
        tokens: Vec<Token>,
    ) -> Result<KeepAliveReply, Rejection>;

    /// Opens a watch that begins with the state, or after a position.
    async fn watch(&self, filter: Filter, after: Option<Position>) -> Box<dyn SuiteWatch>;
}

/// An open watch, as the suite sees it.
#[async_trait]
pub trait SuiteWatch: Send {
    /// Returns the next event, and the position to resume from after it. Skips progress messages.
    async fn next(&mut self) -> (SuiteEvent, Option<Position>);
}

/// The events that a registry's watch and a client's watch have in common.
#[derive(Debug)]
pub enum SuiteEvent {
    State(Vec<Entry>),
    Synced,
    Change(ChangeSet),
}

/// A registry in this process.
pub struct Direct(pub Arc<dyn Registry>);

struct DirectWatch(Box<dyn WatchStream>);

#[async_trait]
impl Subject for Direct {
    fn mode(&self) -> Mode {
        self.0.mode()
    }

    async fn execute(&self, action: Action) -> Outcome {
        self.0.execute(action, &command_options()).await.unwrap().value
    }

    async fn query(&self, query: Query) -> QueryResult {
        let consistency = Consistency::default_of(self.0.mode());
        let options = QueryOptions::new(Instant::now() + SOON, consistency);
        self.0.query(query, &options).await.unwrap().value
    }

    async fn batch(&self, actions: Vec<Action>) -> Vec<Outcome> {
        self.0.batch(actions, &command_options()).await.unwrap().value
    }

    async fn keep_alive(
        &self,
        lease: &LeaseId,
        tokens: Vec<Token>,
    ) -> Result<KeepAliveReply, Rejection> {
        let keep = KeepAlive { leases: vec![lease.clone()], tokens, ..KeepAlive::default() };
        self.0.keep_alive(keep, &command_options()).await.unwrap().value.remove(0)
    }

    async fn watch(&self, filter: Filter, after: Option<Position>) -> Box<dyn SuiteWatch> {
        let initial = after.is_none();
        let watch =
            WatchRequest { filter, from: after.map_or(WatchFrom::Now, WatchFrom::After), initial };
        Box::new(DirectWatch(self.0.watch(watch, Instant::now() + SOON).await.unwrap()))
    }
}

fn command_options() -> CommandOptions {
    CommandOptions::new(Instant::now() + SOON)
}

#[async_trait]
impl SuiteWatch for DirectWatch {
    async fn next(&mut self) -> (SuiteEvent, Option<Position>) {
        loop {
            let message = timeout(SOON, self.0.next()).await.expect("a message").expect("no end");
            let summary = match message.event {
                WatchEvent::State(entries) => SuiteEvent::State(entries),
                WatchEvent::Synced => SuiteEvent::Synced,
                WatchEvent::Change(event) => SuiteEvent::Change(Arc::unwrap_or_clone(event)),
                WatchEvent::Progress { .. } | WatchEvent::Sure | WatchEvent::Unsure => continue,
                other => panic!("{other:?}"),
            };
            return (summary, message.position);
        }
    }
}

/// A registry behind a server.
pub struct Remote {
    /// Sends the commands, queries and keep-alives.
    caller: ServerClient,
    /// Opens the watches.
    client: Client,
    _server: Server,
}

struct RemoteWatch(ClientWatch);

#[async_trait]
impl Subject for Remote {
    fn mode(&self) -> Mode {
        self.client.mode()
    }

    async fn execute(&self, action: Action) -> Outcome {
        self.caller.call(Call::execute(self.mode(), &action), &options()).await.unwrap().value
    }

    async fn query(&self, query: Query) -> QueryResult {
        self.caller.call(Call::query(self.mode(), &query), &options()).await.unwrap().value
    }

    async fn batch(&self, actions: Vec<Action>) -> Vec<Outcome> {
        self.caller.call(Call::batch(self.mode(), &actions), &options()).await.unwrap().value
    }

    async fn keep_alive(
        &self,
        lease: &LeaseId,
        tokens: Vec<Token>,
    ) -> Result<KeepAliveReply, Rejection> {
        self.caller
            .call(Call::keep_alive(self.mode(), lease, &tokens, &[]), &options())
            .await
            .unwrap()
    }

    async fn watch(&self, filter: Filter, after: Option<Position>) -> Box<dyn SuiteWatch> {
        let watch = self.client.watch(filter);
        Box::new(RemoteWatch(match after {
            None => watch.with_state(),
            Some(after) => watch.after(after),
        }))
    }
}

fn options() -> CallOptions {
    CallOptions { timeout: SOON, ..CallOptions::default() }
}

#[async_trait]
impl SuiteWatch for RemoteWatch {
    async fn next(&mut self) -> (SuiteEvent, Option<Position>) {
        loop {
            let seen = timeout(SOON, self.0.next()).await.expect("a message").unwrap();
            let summary = match seen {
                WatchUpdate::State(entries) => SuiteEvent::State(entries),
                WatchUpdate::Synced => SuiteEvent::Synced,
                WatchUpdate::Change(event) => SuiteEvent::Change(event),
                WatchUpdate::Progress { .. } | WatchUpdate::Sure | WatchUpdate::Unsure => continue,
                other => panic!("{other:?}"),
            };
            return (summary, self.0.position().cloned());
        }
    }
}

/// In-process registries: a single node of each mode, over real TCP and a real disk.
pub struct TestCluster {
    cp: raft::Cluster,
    ap: gossip::Cluster,
}

impl TestCluster {
    pub async fn start() -> Self {
        let cp = raft::Cluster::start_tuned(1, |config| config.timing = Timing::default()).await;
        let ap = gossip::Cluster::start(1).await;

        // `cp` is not ready until its only node has elected itself.
        let deadline = Instant::now() + SOON;
        while cp.nodes[&1].registry.ready(deadline).await.is_err() {
            assert!(Instant::now() < deadline, "never ready");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }

        Self { cp, ap }
    }

    pub fn registry(&self, mode: Mode) -> Arc<dyn Registry> {
        match mode {
            Mode::Cp => self.cp.nodes[&1].registry.clone(),
            Mode::Ap => self.ap.nodes[&1].gossip.registry.clone(),
        }
    }
}

/// Starts a server in front of a registry, and returns a subject that reaches it through HTTP.
pub async fn remote(registry: Arc<dyn Registry>) -> Remote {
    let mode = registry.mode();
    let server = Server::start(state(registry.clone(), registry)).await;
    let client = Client::builder().endpoints([server.url()]).mode(mode).build().unwrap();
    Remote { caller: ServerClient::new(&server.url()).unwrap(), client, _server: server }
}
