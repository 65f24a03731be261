//! A watch that changes servers, against scripted servers.

use std::sync::Arc;
use std::time::Duration;

use quorate_api::{
    Change, ChangeSet, Filter, Mode, Revision, WatchEvent, WatchFrom, WatchMessage,
    WatchRequest as Watched,
};
use quorate_client::{Client, Watch, WatchError, WatchUpdate};
use tokio::sync::mpsc::channel;
use tokio::time::timeout;

use crate::http::tests::support::{Asked, Scripted, Server, state};
use crate::registry::WatchFailure;

const SOON: Duration = Duration::from_secs(30);

/// Two servers of one cluster, and a client of both.
struct TwoServers {
    registries: [Arc<Scripted>; 2],
    _servers: [Server; 2],
    client: Client,
}

impl TwoServers {
    async fn start() -> Self {
        let registries = [Scripted::new(Mode::Cp), Scripted::new(Mode::Cp)];
        let start = |registry: &Arc<Scripted>| {
            Server::start(state(registry.clone(), Scripted::new(Mode::Ap)))
        };
        let servers = [start(&registries[0]).await, start(&registries[1]).await];
        let client = Client::builder().endpoints(servers.iter().map(Server::url)).build().unwrap();
        Self { registries, _servers: servers, client }
    }

    /// Lets the next watch of a server send these messages and end.
    fn script(&self, server: usize, messages: Vec<WatchMessage>) {
        let (sender, receiver) = channel(messages.len().max(1));
        messages.into_iter().for_each(|message| sender.try_send(message).unwrap());
        self.registries[server].watches.lock().unwrap().push_back(Ok(receiver));
    }

    /// Lets the next watch of a server fail.
    fn script_failure(&self, server: usize, failure: WatchFailure) {
        self.registries[server].watches.lock().unwrap().push_back(Err(failure));
    }

    /// Returns where the last watch at a server began, and whether it asked for the initial state.
    fn last_watch(&self, server: usize) -> (WatchFrom, bool) {
        match self.registries[server].asked.lock().unwrap().clone() {
            Some(Asked::Watch(Watched { from, initial, .. })) => (from, initial),
            other => panic!("no watch: {other:?}"),
        }
    }
}

/// Returns an event after which a watch can resume at this revision.
fn positioned(event: WatchEvent, revision: u64) -> WatchMessage {
    WatchMessage { event, position: Some(Revision::Cp(revision).into()) }
}

/// Returns an event without a position to resume from.
fn unpositioned(event: WatchEvent) -> WatchMessage {
    WatchMessage { event, position: None }
}

fn change(revision: u64) -> ChangeSet {
    let changes = vec![Change::LeaseExpired { lease: "l1".parse().unwrap() }];
    ChangeSet { revision: Revision::Cp(revision), changes }
}

fn changed(revision: u64) -> WatchMessage {
    positioned(WatchEvent::Change(Arc::new(change(revision))), revision)
}

async fn next(watch: &mut Watch) -> WatchUpdate {
    timeout(SOON, watch.next()).await.expect("nothing came").unwrap()
}

/// Returns the next updates, without those that depend on timing.
async fn updates(watch: &mut Watch, count: usize) -> Vec<WatchUpdate> {
    let mut seen = Vec::new();
    while seen.len() < count {
        match next(watch).await {
            WatchUpdate::Interrupted(_) | WatchUpdate::Behind | WatchUpdate::CaughtUp => {}
            other => seen.push(other),
        }
    }
    seen
}

#[tokio::test]
async fn a_watch_continues_at_another_server_after_its_last_update() {
    let two = TwoServers::start().await;
    two.script(0, vec![positioned(WatchEvent::Progress { quorum: Some(true) }, 4), changed(5)]);
    two.script(1, vec![changed(6)]);

    let mut watch = two.client.watch(Filter::default());
    let seen = updates(&mut watch, 3).await;
    assert_eq!(
        seen,
        [
            WatchUpdate::Progress { quorum: Some(true) },
            WatchUpdate::Change(change(5)),
            WatchUpdate::Change(change(6))
        ]
    );

    assert_eq!(two.last_watch(0), (WatchFrom::Now, false));
    assert_eq!(two.last_watch(1), (WatchFrom::Resume(Revision::Cp(5).into()), false));
    assert_eq!(watch.position(), Some(&Revision::Cp(6).into()));
}

#[tokio::test]
async fn an_incomplete_state_is_read_again_from_the_beginning() {
    let two = TwoServers::start().await;

    // The first stream ends before `Synced`, so its state may be incomplete.
    two.script(0, vec![unpositioned(WatchEvent::State(Vec::new()))]);
    two.script(
        1,
        vec![
            unpositioned(WatchEvent::State(Vec::new())),
            positioned(WatchEvent::Synced, 4),
            changed(5),
        ],
    );

    let mut watch = two.client.watch(Filter::default()).with_state();
    let seen = updates(&mut watch, 3).await;
    let state = || WatchUpdate::State(Vec::new());
    assert_eq!(seen, [state(), WatchUpdate::Synced, WatchUpdate::Change(change(5))]);
    assert_eq!(two.last_watch(1), (WatchFrom::Now, true));
}

#[tokio::test]
async fn a_compacted_position_is_reported_unless_the_state_is_read_again() {
    let two = TwoServers::start().await;

    // The second server cannot continue after revision 4. The client abandons that stream,
    // including its change, and opens another one for a new state.
    two.script(0, vec![positioned(WatchEvent::Synced, 4)]);
    two.script(1, vec![positioned(WatchEvent::Resync, 9), changed(10)]);
    two.script(1, vec![positioned(WatchEvent::Synced, 11)]);

    let mut watch = two.client.watch(Filter::default()).with_state();
    let state = || WatchUpdate::State(Vec::new());
    assert_eq!(
        updates(&mut watch, 3).await,
        [state(), WatchUpdate::Synced, WatchUpdate::Reloading]
    );

    assert!(!watch.is_current());
    assert_eq!(updates(&mut watch, 1).await, [WatchUpdate::Synced]);
    assert_eq!(two.last_watch(1), (WatchFrom::Now, true));

    // Without a state, changes after the reported position follow.
    let two = TwoServers::start().await;
    two.script(0, vec![positioned(WatchEvent::Resync, 9), changed(10)]);

    let mut watch = two.client.watch(Filter::default()).resume(Revision::Cp(3));
    assert_eq!(
        updates(&mut watch, 2).await,
        [WatchUpdate::Resync, WatchUpdate::Change(change(10))]
    );
    assert_eq!(two.last_watch(0), (WatchFrom::Resume(Revision::Cp(3).into()), false));
}

#[tokio::test]
async fn changes_that_may_be_missing_are_reported() {
    let two = TwoServers::start().await;

    // The stream broke before it had a position, so changes may be missing.
    two.script(0, Vec::new());
    two.script(1, vec![changed(6)]);

    let mut watch = two.client.watch(Filter::default());
    assert_eq!(updates(&mut watch, 2).await, [WatchUpdate::Resync, WatchUpdate::Change(change(6))]);
}

#[tokio::test]
async fn a_slow_reader_continues_where_it_was() {
    let two = TwoServers::start().await;

    // A server ends the stream of a reader that has fallen too far behind.
    two.script(0, vec![changed(5), unpositioned(WatchEvent::Overflow)]);
    two.script(1, vec![changed(6)]);

    let mut watch = two.client.watch(Filter::default());
    assert_eq!(
        updates(&mut watch, 2).await,
        [WatchUpdate::Change(change(5)), WatchUpdate::Change(change(6))]
    );
    assert_eq!(two.last_watch(1), (WatchFrom::Resume(Revision::Cp(5).into()), false));
}

#[tokio::test]
async fn a_watch_leaves_a_server_without_a_leader() {
    let two = TwoServers::start().await;

    // This stream stays open, so only the `Stalled` event can make the client leave it.
    let (kept_open, receiver) = channel(2);
    kept_open.try_send(changed(5)).unwrap();
    kept_open.try_send(unpositioned(WatchEvent::Stalled)).unwrap();
    two.registries[0].watches.lock().unwrap().push_back(Ok(receiver));
    two.script(1, vec![changed(6)]);

    let mut watch = two.client.watch(Filter::default());
    let seen = updates(&mut watch, 3).await;
    assert_eq!(
        seen,
        [WatchUpdate::Change(change(5)), WatchUpdate::Stalled, WatchUpdate::Change(change(6))]
    );
}

#[tokio::test]
async fn a_watch_after_a_compacted_revision_fails() {
    let two = TwoServers::start().await;
    two.script_failure(0, WatchFailure::Compacted { oldest: Revision::Cp(7) });

    let mut watch = two.client.watch(Filter::default()).after(Revision::Cp(3));
    let ended = timeout(SOON, watch.next()).await.unwrap();
    assert_eq!(ended, Err(WatchError::Compacted { after: Revision::Cp(3).into() }));
}

#[tokio::test]
async fn failing_servers_are_asked_again_and_the_interruption_is_reported_once() {
    let two = TwoServers::start().await;

    // Both servers fail until they get a script.
    let mut watch = two.client.watch(Filter::default());
    assert!(matches!(next(&mut watch).await, WatchUpdate::Interrupted(_)));

    // The next update is a change, and not a second interruption.
    two.script(0, vec![changed(6)]);
    two.script(1, vec![changed(6)]);
    assert_eq!(next(&mut watch).await, WatchUpdate::Change(change(6)));
}
