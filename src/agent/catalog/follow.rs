//! Keeps the catalog up to date with one watch (protocol G1), or reads part of it directly from the
//! servers.

use std::sync::Arc;
use std::time::Duration;

use quorate_api::{Change, Code, Filter, PAGE_LIMIT_MAX, Page, Subject};
use quorate_client::{Call, Cause, Client, Error, Watch, WatchUpdate};
use tokio::time::{Instant, sleep, sleep_until};

use super::Catalog;
use super::state::{CatalogState, Scope};

/// The delay before a rejected watch is retried.
const RETRY_PAUSE: Duration = Duration::from_secs(2);
/// How long services have to join a `cp` cluster that has replaced the previous cluster.
const NEW_CLUSTER_TIMEOUT: Duration = Duration::from_secs(30);

/// The kinds of entries that a copy has.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Followed {
    Everything,
    Groups,
    Names,
}

/// Follows the registry forever. Without prefixes it follows all keys.
pub(crate) async fn follow(
    client: Client,
    followed: Followed,
    prefixes: Vec<String>,
    catalog: Arc<Catalog>,
) {
    let mut follower = Follower {
        client,
        followed,
        prefixes,
        catalog,
        cluster: None,
        keep_until: None,
        stale_reason: None,
    };
    loop {
        if let Err(error) = follower.follow_one_watch().await {
            follower.mark_stale(error);
            sleep(RETRY_PAUSE).await;
        }
    }
}

/// Reads one service, or all services, from the servers. In `cp` the result includes every change
/// that was acknowledged before the call.
pub(crate) async fn read_groups(
    client: &Client,
    prefixes: &[String],
    service: Option<&str>,
) -> Result<CatalogState, Error> {
    let scope = scope_of(prefixes, client.call(Call::credential()).await?.read);
    let is_wanted = |group: &str| {
        scope.watched.iter().any(|prefix| group.starts_with(prefix))
            && service.is_none_or(|service| service.eq_ignore_ascii_case(group))
    };
    let mut state = CatalogState::new();
    let mut page = Page { limit: PAGE_LIMIT_MAX, ..Page::default() };
    loop {
        let groups = client.groups(page.clone()).await?;
        for count in groups.items {
            if is_wanted(count.group.as_str()) {
                client.all_members(count.group).await?.iter().for_each(|entry| state.insert(entry));
            }
        }
        let Some(next) = groups.next else { break };
        page.after = Some(next);
    }
    state.confirm(&scope);
    Ok(state)
}

fn scope_of(prefixes: &[String], readable: Vec<String>) -> Scope {
    Scope {
        watched: if prefixes.is_empty() { vec![String::new()] } else { prefixes.to_vec() },
        readable,
    }
}

/// The task that writes the copy.
///
/// An entry is removed from the copy in two cases. Either a server reports its deletion, which the
/// watch forwards only if the deletion was explicit or the server is sure. Or the entry is missing
/// from a complete state while the watch is current.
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
    stale_reason: Option<String>,
}

impl Follower {
    /// Runs a watch until the credential's rights change, or fails with the reason why it has
    /// ended.
    async fn follow_one_watch(&mut self) -> Result<(), String> {
        let scope = self.scope().await?;
        let (name_prefixes, group_prefixes) = match self.followed {
            Followed::Everything => (self.prefixes.clone(), self.prefixes.clone()),
            Followed::Groups => (Vec::new(), scope.watched.clone()),
            Followed::Names => (scope.watched.clone(), Vec::new()),
        };
        let filter = Filter { name_prefixes, group_prefixes, ..Filter::default() };
        // The metadata of names are the values of keys, which are never served from the copy.
        let mut watch = self.client.watch(filter).with_state().without_name_metas();
        // The number of the stream for which the scope was last verified.
        let mut checked_stream = 0;
        // The copy may have entries that the watch does not have.
        let mut has_leftovers = true;
        loop {
            tokio::select! {
                update = watch.next() => {
                    let update = update.map_err(|e| format!("the watch was rejected: {e}"))?;
                    has_leftovers |= self.apply(&update, &watch);
                    stale_reason_of(&update).into_iter().for_each(|error| self.mark_stale(error));
                }
                // This needs its own timer, because an idle server may send nothing for 15 s.
                () = sleep_until(self.keep_until.unwrap_or_else(Instant::now)),
                    if self.keep_until.is_some() => {
                    self.keep_until = None;
                }
            }
            if !watch.is_current() {
                continue;
            }
            if checked_stream != watch.streams() {
                match self.scope().await {
                    Ok(now) if now == scope => checked_stream = watch.streams(),
                    // Restart the watch, because a resumed `cp` stream omits the entries that have
                    // become readable.
                    Ok(_) => {
                        self.mark_stale(
                            "the rights of the agent's credential have changed".to_owned(),
                        );
                        return Ok(());
                    }
                    Err(error) => {
                        self.mark_stale(error);
                        continue;
                    }
                }
            }
            self.note_cluster(&watch);
            if self.keep_until.is_some() {
                self.mark_stale(
                    "the servers now belong to another cluster, and services have 30 s to join it"
                        .to_owned(),
                );
                continue;
            }
            self.catalog.change(|state| {
                if std::mem::take(&mut has_leftovers) {
                    state.retain(watch.entries());
                }
                state.confirm(&scope);
            });
            if self.stale_reason.take().is_some() {
                tracing::info!("the catalog is current ({})", self.client.mode());
            }
        }
    }

    /// Asks a server which keys the watch can show.
    async fn scope(&self) -> Result<Scope, String> {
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
        Ok(scope_of(&self.prefixes, rights.read))
    }

    /// Applies an update to the copy. Returns whether the copy may now have entries that the watch
    /// has dropped.
    fn apply(&self, update: &WatchUpdate, watch: &Watch) -> bool {
        match update {
            WatchUpdate::State(entries) => {
                self.catalog.change(|state| entries.iter().for_each(|entry| state.insert(entry)));
                false
            }
            WatchUpdate::Change(set) => {
                // Changes derived from a re-read state have no position. That state may come from
                // another cluster, so its deletions are deferred.
                let is_of_state = watch.position().is_none();
                self.catalog.change(|state| {
                    set.changes.iter().for_each(|it| apply_change(state, it, is_of_state))
                });
                for subject in set.changes.iter().filter_map(Change::subject) {
                    if let Subject::Name(name) = subject {
                        // An error means that no reader waits.
                        let _ = self.catalog.names.send(name.clone());
                    }
                }
                is_of_state
            }
            _ => false,
        }
    }

    /// Starts the grace period for services if the cluster was restored or rebuilt. Such a cluster
    /// has a majority immediately, before the services have joined it.
    fn note_cluster(&mut self, watch: &Watch) {
        let cluster = watch.position().and_then(|position| position.cluster);
        let last = std::mem::replace(&mut self.cluster, cluster);
        if last.is_some() && last != cluster && self.catalog.read().counts() != (0, 0) {
            self.keep_until = Some(Instant::now() + NEW_CLUSTER_TIMEOUT);
        }
    }

    fn mark_stale(&mut self, reason: String) {
        if self.stale_reason.as_ref() != Some(&reason) {
            // The reason is part of the message, because repeated messages are suppressed for a
            // minute.
            tracing::warn!(
                "the catalog is not current, and keeps its last known entries: {reason} ({})",
                self.client.mode()
            );
            self.catalog.change(|state| state.mark_stale(reason.clone()));
            self.stale_reason = Some(reason);
        }
    }
}

fn apply_change(state: &mut CatalogState, change: &Change, keeps_ended: bool) {
    match change {
        Change::Registered { entry, .. }
        | Change::Updated { entry, .. }
        | Change::Joined { entry } => {
            state.insert(entry);
        }
        Change::Ended { entry, .. } | Change::Left { entry, .. } if !keeps_ended => {
            state.remove(&entry.holder)
        }
        Change::Ended { .. }
        | Change::Left { .. }
        | Change::LeaseExpired { .. }
        | Change::Conflict { .. } => {}
    }
}

/// Returns why the copy may be stale after this update, if it may be.
fn stale_reason_of(update: &WatchUpdate) -> Option<String> {
    match update {
        WatchUpdate::Unsure => {
            Some("the server is unsure: it has just started, or is or was cut off".to_owned())
        }
        WatchUpdate::Stalled | WatchUpdate::Progress { quorum: Some(false) } => {
            Some("the server cannot reach a majority of the cluster".to_owned())
        }
        WatchUpdate::Interrupted(cause) => {
            Some(format!("cannot resume the watch at any server: {cause}"))
        }
        _ => None,
    }
}
