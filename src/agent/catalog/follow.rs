//! The task that keeps the agent's copy of the registry up to date (protocol G1).
//!
//! A [`Feed`] writes the updates of a watch into the copy as they arrive. This file decides when
//! the result can be trusted. The watch is *synced* while it has a whole state from a server that
//! is sure (`ap`) or reaches a majority (`cp`). While it is synced, after each event the follower:
//!
//! 1. checks that the *scope*, the keys that the agent may read, is unchanged. This is needed once
//!    for each *stream*, that is, each time that the watch has reconnected.
//! 2. gives the services time to rejoin, if the cluster has been replaced.
//! 3. *confirms* the copy: it removes the entries that the watch no longer has, and marks the copy
//!    as current, so that the copy may report an entry as absent.
//! 4. widens the watch's filter, if queries want more than an on-demand copy has (protocol G8).
//!
//! After any failure the copy is marked as stale, but keeps its entries. A failure before the first
//! confirmation restores the saved copy, unless a server has contradicted its source.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use data_encoding::HEXLOWER;
use quorate_api::Code;
use quorate_client::{Call, Cause, Client, Watch};
use ring::digest::{SHA256, digest};
use serde_json::json;
use tokio::sync::watch::Receiver;
use tokio::time::{Instant, sleep, sleep_until};

use super::Catalog;
use super::demand::Followed;
use super::feed::Feed;
use super::group_list::{look_up_unlisted, refresh_list};
use super::saved::{self, CopySource, SavedCopy, SavingStatus};
use super::scope::Scope;
use super::staleness::{Staleness, stale_reason_of};
use super::state::StaleReason;

/// The delay before a rejected watch, or a failed check of its scope, is retried.
const RETRY_PAUSE: Duration = Duration::from_secs(2);
/// The time that services have to join a `cp` cluster that has replaced the previous cluster.
const NEW_CLUSTER_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of instances from which a full copy is large. Loading them takes about 5 MB.
const LARGE_COPY: usize = 10_000;

/// Follows the registry forever. Without prefixes it follows all keys. `file` keeps the copy across
/// restarts.
pub(crate) async fn follow(
    client: Client,
    followed: Followed,
    prefixes: Vec<String>,
    file: Option<PathBuf>,
    catalog: Arc<Catalog>,
) {
    let is_full = catalog.read().demand.wanted.has_all_groups;
    let mut follower = Follower {
        client: client.clone(),
        followed,
        prefixes,
        catalog: catalog.clone(),
        cluster: None,
        rejoin_deadline: None,
        staleness: Staleness::new(catalog.clone(), client.mode()),
        may_recommend: is_full,
        is_full,
        saved: None,
        reported_source: None,
    };

    if let Some(path) = &file {
        let saved = saved::load(path.clone()).await;
        follower.saved = saved.filter(|saved| saved.source.settings == follower.hash_settings());
    }
    let saving = async {
        if let Some(path) = file {
            saved::keep_saving(path, catalog.clone()).await;
        }
    };

    // An on-demand copy also has to know which of the groups that it lacks exist.
    tokio::join!(
        follower.run(),
        saving,
        refresh_list(&client, &catalog),
        look_up_unlisted(&client, &catalog)
    );
}

/// The state that outlives a single watch.
struct Follower {
    client: Client,
    followed: Followed,
    prefixes: Vec<String>,
    catalog: Arc<Catalog>,
    /// `cp`: the cluster that the copy was read from.
    cluster: Option<u32>,
    /// The time until which services may rejoin a new cluster. The copy is not confirmed before.
    rejoin_deadline: Option<Instant>,
    staleness: Staleness,
    /// True if the copy is configured to be full, and the alternative has not been recommended yet.
    may_recommend: bool,
    /// True if the copy is configured to be full.
    is_full: bool,
    /// The saved copy, until it is restored, contradicted or no longer needed.
    saved: Option<SavedCopy>,
    /// The result of the last successful check of the scope.
    reported_source: Option<CopySource>,
}

impl Follower {
    async fn run(mut self) {
        // An on-demand copy of names is empty until a query wants them. An empty part is always
        // current, and needs no connection.
        if self.followed == Followed::Names && !self.catalog.read().demand.loaded.has_names {
            self.catalog.change(|state| {
                state.mark_complete(&Scope::default());
                state.set_stale_reason(None);
            });
            self.catalog.wait_for(|state| state.demand.wanted.has_names.then_some(())).await;
        }

        loop {
            if let Err(error) = self.follow_one_watch().await {
                self.staleness.mark_fault(&error);
                self.restore_saved();
                sleep(RETRY_PAUSE).await;
            }
        }
    }

    /// Runs one watch. Returns `Ok` if the scope has changed, so that a new watch is due now.
    async fn follow_one_watch(&mut self) -> Result<(), String> {
        let scope = self.fetch_scope().await?;
        let mut progress = self.catalog.progress.subscribe();
        let mut feed = Feed::open(&self.client, self.catalog.clone(), self.followed, scope);

        // The number of the last stream whose scope was checked. Streams are counted from 1.
        let mut checked_stream = 0;
        loop {
            self.handle_next_event(&mut feed, &mut progress, checked_stream).await?;
            if !feed.watch.is_synced() {
                continue;
            }

            // A server closes a stream when the credential's rights change. Another scope needs a
            // new watch, because a resumed `cp` stream omits the entries that have become readable.
            if checked_stream != feed.watch.streams() {
                match self.fetch_scope().await {
                    Ok(scope) if scope == feed.scope => checked_stream = feed.watch.streams(),
                    Ok(_) => {
                        let fault = "the rights of the agent's credential have changed";
                        self.staleness.mark_fault(fault);
                        return Ok(());
                    }
                    Err(error) => {
                        self.staleness.mark_fault(&error);
                        continue;
                    }
                }
            }

            // Confirming the state of a new cluster too early would remove running services.
            self.note_cluster(&feed.watch);
            if self.rejoin_deadline.is_some() {
                self.staleness.mark_fault(
                    "the servers now belong to another cluster, and services have 30 s to join it",
                );
                continue;
            }

            // The filter changes only after a confirmation, so all queries during one load share
            // the next load, and the watch keeps its position during an outage.
            self.confirm(&mut feed);
            feed.widen_filter();
        }
    }

    /// Waits for an update of the watch and applies it, or waits for another reason to repeat the
    /// follower's steps. Fails if the servers reject the watch.
    async fn handle_next_event(
        &mut self,
        feed: &mut Feed,
        progress: &mut Receiver<()>,
        checked_stream: u64,
    ) -> Result<(), String> {
        // The state is complete, and yet it was not confirmed.
        if feed.watch.position().is_some() {
            feed.write_differences();
        }

        let is_synced = feed.watch.is_synced();
        let is_scope_checked = checked_stream == feed.watch.streams();
        tokio::select! {
            update = feed.watch.next() => {
                let update = update.map_err(|error| format!("the watch was rejected: {error}"))?;
                feed.apply(&update);
                if let Some(reason) = stale_reason_of(&update, &feed.watch) {
                    let is_fault = matches!(reason, StaleReason::Fault(_));
                    self.staleness.mark_stale(reason);
                    if is_fault {
                        self.restore_saved();
                    }
                }
            }

            // A query may want a wider filter.
            _ = progress.changed(), if is_synced => {}

            // The last check of the scope has failed, and is due again.
            () = sleep(RETRY_PAUSE), if is_synced && !is_scope_checked => {}

            // The reload with a wider filter takes too long for the copy to count as current.
            () = wait_for_deadline(feed.widening_deadline) => {
                feed.widening_deadline = None;
                if !self.staleness.is_reported() {
                    self.staleness.mark_stale(StaleReason::Reloading);
                }
            }

            // This needs its own timer, because an idle server may send nothing for 15 s.
            () = wait_for_deadline(self.rejoin_deadline) => self.rejoin_deadline = None,
        }
        Ok(())
    }

    /// Confirms the copy. It stays stale if the watch is synced, but receives its changes late.
    fn confirm(&mut self, feed: &mut Feed) {
        if feed.watch.is_current() {
            feed.confirm(None);
            self.staleness.log_current();
        } else {
            feed.confirm(Some(StaleReason::Behind));
            self.staleness.mark_stale(StaleReason::Behind);
        }
        self.recommend_on_demand();

        self.saved = None;
        if self.catalog.read().saving_status() != SavingStatus::Valid {
            self.set_source(self.reported_source.clone());
        }
    }

    /// Serves the saved copy, if there still is one, because the registry cannot be read.
    fn restore_saved(&mut self) {
        let Some(saved) = self.saved.take() else { return };
        tracing::warn!("the agent serves its saved catalog until it can read the registry");
        self.catalog.change(|state| state.restore(saved, self.client.mode()));
    }

    /// Stops serving the saved copy and deletes its file, unless a server has reported the same
    /// source. `None` means that the server has rejected the agent.
    fn check_source(&mut self, reported: Option<&CopySource>) {
        let is_contradicted = match &self.saved {
            Some(saved) => Some(&saved.source) != reported,
            None => self.catalog.read().source() != reported,
        };
        if is_contradicted || reported.is_none() {
            self.saved = None;
            self.set_source(None);
        }
    }

    fn set_source(&self, source: Option<CopySource>) {
        self.catalog.change(|state| state.set_source(source));
        self.catalog.progress.send_replace(());
    }

    /// Returns a hash of the settings that decide what the copy contains.
    fn hash_settings(&self) -> String {
        let has_names = self.followed != Followed::Groups;
        let access = self.client.access_settings();
        let settings = (access, self.client.mode(), &self.prefixes, self.is_full, has_names);
        HEXLOWER.encode(digest(&SHA256, json!(settings).to_string().as_bytes()).as_ref())
    }

    /// Logs a recommendation, once, if a full copy has become large.
    fn recommend_on_demand(&mut self) {
        let instances = self.catalog.read().instance_count();
        if self.may_recommend && instances >= LARGE_COPY {
            self.may_recommend = false;
            tracing::warn!(
                "this agent copies all {instances} instances of the catalog; if its machine uses \
                 only some services, start it with --catalog on-demand to save memory and traffic"
            );
        }
    }

    /// Asks a server which keys the watch can show. The error has advice for the operator.
    async fn fetch_scope(&mut self) -> Result<Scope, String> {
        let settings = self.hash_settings();
        let result = self.client.call(Call::credential_and_cluster()).await;
        if let Err(error) = &result
            && let Some(Cause::Rejected { code, .. }) = error.cause()
            && matches!(code, Code::Unauthorized | Code::Forbidden)
        {
            self.check_source(None);
        }

        let (rights, cluster) = result.map_err(|error| match error.cause() {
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

        let scope = Scope::new(&self.prefixes, rights);
        let source = CopySource { settings, cluster, scope: scope.clone() };
        self.check_source(Some(&source));
        self.reported_source = Some(source);
        Ok(scope)
    }

    /// Sets the deadline for rejoining if the cluster was restored or rebuilt. Such a cluster
    /// has a majority immediately, before the services have joined it.
    fn note_cluster(&mut self, watch: &Watch) {
        let cluster = watch.position().and_then(|position| position.cluster);
        let last = std::mem::replace(&mut self.cluster, cluster);
        if last.is_some() && last != cluster && self.catalog.read().knows_services() {
            self.rejoin_deadline = Some(Instant::now() + NEW_CLUSTER_TIMEOUT);
        }
    }
}

/// Waits until a deadline has passed, or forever if there is none.
async fn wait_for_deadline(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}
