//! Keeps the catalog up to date with one watch (protocol G1).
//!
//! The client's [`Watch`] delivers the state of the registry and then its changes, and reconnects
//! by itself with a new *stream*. The watch is *synced* while it has a whole state from a server
//! that is sure (`ap`) or reaches a majority (`cp`). The [`Follower`] applies each update to the
//! copy immediately. Whenever the watch is synced, the follower then takes these steps:
//!
//! 1. On a new stream, it checks that the *scope*, the keys that the agent may read, is unchanged.
//! 2. If the cluster has been replaced, it gives the services time to join the new one.
//! 3. It *confirms* the copy: it removes the entries that the watch no longer has, and marks the
//!    copy as current, so that the copy may report an entry as absent.
//! 4. It *widens* the watch's filter, if queries want more than an on-demand copy has (protocol
//!    G8).
//!
//! After any failure the copy is marked as stale, but keeps its entries.

use std::sync::Arc;
use std::time::Duration;

use quorate_api::{Change, ChangeSet, Code, FILTER_LEN_MAX, Filter, Subject};
use quorate_client::{Call, Cause, Client, Watch, WatchUpdate};
use tokio::sync::watch::Receiver;
use tokio::time::{Instant, sleep, sleep_until};

use super::Catalog;
use super::demand::{Followed, Need, Subscription};
use super::filter::filter_for;
use super::group_list::{look_up_unlisted, refresh_list};
use super::scope::Scope;
use super::state::{CatalogState, StaleReason};

/// The log target of changes between current and stale. Unlike a change from one reason to another,
/// they are never suppressed as repetitions.
pub const FRESHNESS: &str = "quorate_agent::catalog::freshness";
/// The delay before a rejected watch, or a failed check of its scope, is retried.
const RETRY_PAUSE: Duration = Duration::from_secs(2);
/// The time that services have to join a `cp` cluster that has replaced the previous cluster.
const NEW_CLUSTER_TIMEOUT: Duration = Duration::from_secs(30);
/// The time for which the copy stays current while its watch is reopened with a wider filter.
/// Otherwise the first query for one service would make the queries for absent services fail.
const WIDENING_GRACE: Duration = Duration::from_secs(1);
/// The number of instances from which a full copy is large. Loading them takes about 5 MB.
const LARGE_COPY: usize = 10_000;

/// Follows the registry forever. Without prefixes it follows all keys.
pub(crate) async fn follow(
    client: Client,
    followed: Followed,
    prefixes: Vec<String>,
    catalog: Arc<Catalog>,
) {
    let is_full = catalog.read().demand.wanted.has_all_groups;
    let follower = Follower {
        client: client.clone(),
        followed,
        prefixes,
        catalog: catalog.clone(),
        cluster: None,
        keep_until: None,
        stale_reason: None,
        may_recommend: is_full,
    };

    // An on-demand copy also has to know which of the groups that it lacks exist.
    tokio::join!(
        follower.run(),
        refresh_list(&client, &catalog),
        look_up_unlisted(&client, &catalog)
    );
}

/// The task that writes the copy.
///
/// An entry is removed from the copy in two cases. Either a server reports its deletion, which the
/// watch forwards only if the deletion was explicit or the server is sure. Or the entry is missing
/// from a complete state while the watch is synced.
struct Follower {
    client: Client,
    followed: Followed,
    prefixes: Vec<String>,
    catalog: Arc<Catalog>,
    /// `cp`: the cluster that the copy was read from.
    cluster: Option<u32>,
    /// Entries that are missing from a complete state are kept until this time.
    keep_until: Option<Instant>,
    /// The reason for staleness that was logged last.
    stale_reason: Option<StaleReason>,
    /// True if the copy is configured to be full, and the alternative has not been recommended yet.
    may_recommend: bool,
}

/// A watch, with the state that is discarded when the follower starts another watch.
struct OpenWatch {
    watch: Watch,
    /// The keys that the watch can show.
    scope: Scope,
    /// The value of [`Watch::streams`] when a server last confirmed `scope`.
    checked_stream: u64,
    /// The part of the registry that the watch's filter selects.
    subscription: Subscription,
    /// Wakes the follower when a query may want a wider filter.
    progress: Receiver<()>,
    /// True if the copy may have entries that the watch has dropped, or has replaced with equal
    /// ones.
    has_leftovers: bool,
    /// The time at which the copy becomes stale, unless the reload with a wider filter has
    /// finished.
    widening_deadline: Option<Instant>,
}

impl OpenWatch {
    fn is_scope_checked(&self) -> bool {
        self.checked_stream == self.watch.streams()
    }
}

impl Follower {
    async fn run(mut self) {
        // An on-demand copy of names is empty until a query wants them. An empty part is always
        // current, and needs no connection.
        if self.followed == Followed::Names && !self.catalog.read().demand.loaded.has_names {
            self.catalog.change(|state| {
                state.confirm(&Scope::default());
                state.set_stale_reason(None);
            });
            self.catalog.wait_for(|state| state.demand.wanted.has_names.then_some(())).await;
        }

        loop {
            if let Err(error) = self.follow_one_watch().await {
                self.mark_fault(&error);
                sleep(RETRY_PAUSE).await;
            }
        }
    }

    /// Runs a watch until the credential's rights change, or fails with the reason why it has
    /// ended.
    async fn follow_one_watch(&mut self) -> Result<(), String> {
        let mut open = self.open_watch().await?;
        loop {
            self.handle_next_event(&mut open).await?;
            if !open.watch.is_synced() {
                continue;
            }

            // A server closes a stream when the credential's rights change. Another scope needs a
            // new watch, because a resumed `cp` stream omits the entries that have become readable.
            if !open.is_scope_checked() {
                match self.fetch_scope().await {
                    Ok(scope) if scope == open.scope => open.checked_stream = open.watch.streams(),
                    Ok(_) => {
                        self.mark_fault("the rights of the agent's credential have changed");
                        return Ok(());
                    }
                    Err(error) => {
                        self.mark_fault(&error);
                        continue;
                    }
                }
            }

            // Confirming the state of a new cluster too early would remove running services.
            self.note_cluster(&open.watch);
            if self.keep_until.is_some() {
                self.mark_fault(
                    "the servers now belong to another cluster, and services have 30 s to join it",
                );
                continue;
            }

            // The filter changes only after a confirmation, so all queries during one load share
            // the next load, and the watch keeps its position during an outage.
            self.confirm(&mut open);
            self.widen_filter(&mut open);
        }
    }

    async fn open_watch(&self) -> Result<OpenWatch, String> {
        let scope = self.fetch_scope().await?;
        let progress = self.catalog.progress.subscribe();
        let (subscription, filter) = self.choose_filter(&scope);

        // The metadata of names are the values of keys, which are never served from the copy.
        let watch = self.client.watch(filter).with_state().without_name_metas();
        Ok(OpenWatch {
            watch,
            scope,
            checked_stream: 0,
            subscription,
            progress,
            has_leftovers: true,
            widening_deadline: None,
        })
    }

    /// Waits for an update of the watch and applies it, or waits for another reason to look at the
    /// watch again.
    async fn handle_next_event(&mut self, open: &mut OpenWatch) -> Result<(), String> {
        let is_synced = open.watch.is_synced();
        let is_scope_checked = open.is_scope_checked();
        tokio::select! {
            update = open.watch.next() => {
                let update = update.map_err(|error| format!("the watch was rejected: {error}"))?;
                self.apply(&update, open);
                if let Some(reason) = stale_reason_of(&update, &open.watch) {
                    self.mark_stale(reason);
                }
            }

            // A query may want a wider filter.
            _ = open.progress.changed(), if is_synced => {}

            // The last check of the scope has failed, and is due again.
            () = sleep(RETRY_PAUSE), if is_synced && !is_scope_checked => {}

            () = expiry(&mut open.widening_deadline) => {
                if self.stale_reason.is_none() {
                    self.mark_stale(StaleReason::Reloading);
                }
            }

            // This needs its own timer, because an idle server may send nothing for 15 s.
            () = expiry(&mut self.keep_until) => {}
        }
        Ok(())
    }

    /// Applies an update to the copy. Deletions that are not safe yet are left to
    /// [`Self::confirm`].
    fn apply(&self, update: &WatchUpdate, open: &mut OpenWatch) {
        match update {
            WatchUpdate::State(entries) => self.catalog.change(|state| {
                for entry in entries {
                    state.insert(entry);
                }
            }),
            WatchUpdate::Change(set) => {
                // Changes derived from a re-read state have no position. That state may come from
                // another cluster, so its deletions are deferred.
                let defers_deletions = open.watch.position().is_none();
                self.catalog.change(|state| apply_changes(state, set, defers_deletions));
                open.has_leftovers |= defers_deletions;

                // Wake the blocking queries for keys. Sending fails only if no query waits.
                for subject in set.changes.iter().filter_map(Change::subject) {
                    if let Subject::Name(name) = subject {
                        let _ = self.catalog.names.send(name.clone());
                    }
                }
            }
            WatchUpdate::Reloading => open.has_leftovers = true,
            _ => {}
        }
    }

    /// Records that the copy has the complete state of a synced watch.
    fn confirm(&mut self, open: &mut OpenWatch) {
        debug_assert!(self.keep_until.is_none(), "confirmed while services may still be joining");
        open.widening_deadline = None;
        let has_leftovers = std::mem::take(&mut open.has_leftovers);
        let stale_reason = if open.watch.is_current() { None } else { Some(StaleReason::Behind) };

        // One lock covers all of this, so that no query sees a current copy with leftovers.
        let has_loaded = self.catalog.change(|state| {
            let has_loaded = state.has_fault() || state.demand.loaded != open.subscription;
            if has_leftovers {
                state.retain(open.watch.entries());
            }
            if has_loaded {
                state.demand.loaded.clone_from(&open.subscription);
            }
            state.confirm(&open.scope);
            state.set_stale_reason(stale_reason.clone());
            has_loaded
        });

        // Wake whoever waits for a new part, or for the end of a fault.
        if has_loaded {
            self.catalog.progress.send_replace(());
        }

        if let Some(reason) = stale_reason {
            self.mark_stale(reason);
        } else if self.stale_reason.is_some() {
            self.stale_reason = None;
            let mode = self.client.mode();
            tracing::info!(target: FRESHNESS, "the catalog is current ({mode})");
        }
        self.recommend_on_demand();
    }

    /// Makes the watch reload with a wider filter, if queries want more than it selects.
    fn widen_filter(&self, open: &mut OpenWatch) {
        if self.catalog.read().demand.wanted == open.subscription {
            return;
        }

        let (wider, filter) = self.choose_filter(&open.scope);
        if wider.has_all_groups && !open.subscription.has_all_groups {
            tracing::warn!(
                "the agent copies all services until it restarts, because a program has listed \
                 the whole catalog, or has used more than {FILTER_LEN_MAX} services"
            );
        }

        open.subscription = wider;
        open.watch.set_filter(filter);
        open.widening_deadline = Some(Instant::now() + WIDENING_GRACE);
    }

    /// Returns the wanted part of the registry, and the filter that selects it. If the groups are
    /// too many for a filter, all groups become wanted.
    fn choose_filter(&self, scope: &Scope) -> (Subscription, Filter) {
        loop {
            let wanted = self.catalog.read().demand.wanted.clone();
            if let Some(filter) = filter_for(&wanted, self.followed, scope) {
                return (wanted, filter);
            }
            self.catalog.change_demand(|demand| demand.want(Need::AllServices));
        }
    }

    /// Logs a recommendation, once, if a full copy has become large.
    fn recommend_on_demand(&mut self) {
        let (_, instances) = self.catalog.read().counts();
        if self.may_recommend && instances >= LARGE_COPY {
            self.may_recommend = false;
            tracing::warn!(
                "this agent copies all {instances} instances of the catalog; if its machine uses \
                 only some services, start it with --catalog on-demand to save memory and traffic"
            );
        }
    }

    /// Asks a server which keys the watch can show. The error has advice for the operator.
    async fn fetch_scope(&self) -> Result<Scope, String> {
        let rights = self.client.call(Call::credential()).await;
        let rights = rights.map_err(|error| match error.cause() {
            Some(Cause::Rejected { code: Code::WrongCluster, .. }) => {
                format!("{error}; check --endpoints and --cluster-id")
            }
            Some(Cause::Rejected { .. }) => {
                format!("{error}; give the agent a valid access token in --credential-file")
            }
            Some(_) | None => {
                format!("{error}; check --endpoints, and for https --tls-roots and --tls-cert")
            }
        })?;
        Ok(Scope::new(&self.prefixes, rights))
    }

    /// Starts the grace period for services if the cluster was restored or rebuilt. Such a cluster
    /// has a majority immediately, before the services have joined it.
    fn note_cluster(&mut self, watch: &Watch) {
        let cluster = watch.position().and_then(|position| position.cluster);
        let last = std::mem::replace(&mut self.cluster, cluster);
        if last.is_some() && last != cluster && self.catalog.read().knows_services() {
            self.keep_until = Some(Instant::now() + NEW_CLUSTER_TIMEOUT);
        }
    }

    fn mark_fault(&mut self, fault: &str) {
        self.mark_stale(StaleReason::Fault(fault.to_owned()));
    }

    /// Marks the copy as stale, and logs the reason unless it is unchanged.
    fn mark_stale(&mut self, reason: StaleReason) {
        if self.stale_reason.as_ref() == Some(&reason) {
            return;
        }

        let line = format!(
            "the catalog is not current, and keeps its last known entries: {reason} ({})",
            self.client.mode()
        );
        if self.stale_reason.is_none() {
            tracing::warn!(target: FRESHNESS, "{line}");
        } else {
            tracing::warn!("{line}");
        }

        // Queries that wait for a load are woken, because they stop waiting during a fault.
        self.catalog.change(|state| state.set_stale_reason(Some(reason.clone())));
        self.catalog.progress.send_replace(());
        self.stale_reason = Some(reason);
    }
}

/// Waits until a deadline has passed, and clears it. Waits forever if there is none.
async fn expiry(deadline: &mut Option<Instant>) {
    match *deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => std::future::pending().await,
    }
    *deadline = None;
}

fn apply_changes(state: &mut CatalogState, set: &ChangeSet, defers_deletions: bool) {
    for change in &set.changes {
        match change {
            Change::Registered { entry, .. }
            | Change::Updated { entry, .. }
            | Change::Joined { entry } => state.insert(entry),
            Change::Ended { entry, .. } | Change::Left { entry, .. } => {
                if !defers_deletions {
                    state.remove(&entry.holder);
                }
            }
            Change::LeaseExpired { .. } | Change::Conflict { .. } => {}
        }
    }
}

/// Returns why the copy may be stale after this update, if it may be.
fn stale_reason_of(update: &WatchUpdate, watch: &Watch) -> Option<StaleReason> {
    let fault = match update {
        WatchUpdate::Reloading => return Some(StaleReason::Reloading),
        WatchUpdate::Unsure | WatchUpdate::Synced if !watch.is_synced() => {
            "the server is unsure: it has just started, or is or was cut off".to_owned()
        }
        WatchUpdate::Stalled | WatchUpdate::Progress { quorum: Some(false) } => {
            "the server cannot reach a majority of the cluster".to_owned()
        }
        WatchUpdate::Interrupted(cause) => {
            format!("cannot resume the watch at any server: {cause}")
        }
        _ => return None,
    };
    Some(StaleReason::Fault(fault))
}
