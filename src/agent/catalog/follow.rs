//! Keeps the catalog up to date with one watch (protocol G1), or reads part of it directly from the
//! servers.

use std::sync::Arc;
use std::time::Duration;

use quorate_api::{
    Change, Code, CredentialBody, FILTER_LEN_MAX, Filter, PAGE_LIMIT_MAX, Page, Subject,
};
use quorate_client::{Call, Cause, Client, Error, Watch, WatchUpdate};
use tokio::time::{Instant, sleep, sleep_until};

use super::Catalog;
use super::demand::{Need, Subscription};
use super::group_list::{look_up_unlisted, refresh_list};
use super::state::{CatalogState, Scope, StaleReason};

/// The log target of changes between current and stale. Unlike a change from one reason to another,
/// they are never suppressed as repetitions.
pub const FRESHNESS: &str = "quorate_agent::catalog::freshness";
/// The delay before a rejected watch is retried.
const RETRY_PAUSE: Duration = Duration::from_secs(2);
/// How long services have to join a `cp` cluster that has replaced the previous cluster.
const NEW_CLUSTER_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the copy stays current while its watch is reopened with a wider filter. Otherwise the
/// first query for one service would make the queries for absent services fail.
const WIDENING_GRACE: Duration = Duration::from_secs(1);
/// Maximum length of a filter's groups in a URL. A server accepts request heads of 32 KiB.
const FILTER_BYTES_MAX: usize = 28 * 1024;
/// A prefix that matches no group, because names have no control characters.
const NO_GROUP: &str = "\u{7f}";
/// The number of instances from which a full copy is large. Loading them takes about 5 MB.
const LARGE_COPY: usize = 10_000;

/// The kinds of entries that a copy has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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
    tokio::join!(
        follower.run(),
        refresh_list(&client, &catalog),
        look_up_unlisted(&client, &catalog)
    );
}

/// Reads one service, or all services, from the servers. In `cp` the result includes every change
/// that was acknowledged before the call.
pub(crate) async fn read_groups(
    client: &Client,
    prefixes: &[String],
    service: Option<&str>,
) -> Result<CatalogState, Error> {
    let scope = scope_of(prefixes, client.call(Call::credential()).await?);
    let is_wanted = |group: &str| {
        scope.watched.iter().any(|prefix| group.starts_with(prefix))
            && service.is_none_or(|service| service.eq_ignore_ascii_case(group))
    };
    let mut state =
        CatalogState::new(Subscription { has_all_groups: true, ..Subscription::default() });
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
    state.set_stale_reason(None);
    Ok(state)
}

fn scope_of(prefixes: &[String], rights: CredentialBody) -> Scope {
    Scope {
        watched: if prefixes.is_empty() { vec![String::new()] } else { prefixes.to_vec() },
        readable: rights.read,
        readable_exact: rights.read_exact,
        readable_groups: rights.read_groups,
    }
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

impl Follower {
    async fn run(mut self) {
        if self.followed == Followed::Names && !self.catalog.read().demand.loaded.has_names {
            // An empty part is always current, and needs no connection.
            self.catalog.change(|state| {
                state.confirm(&Scope::default());
                state.set_stale_reason(None);
            });
            self.catalog.wait_for(|state| state.demand.wanted.has_names.then_some(())).await;
        }
        loop {
            if let Err(error) = self.follow_one_watch().await {
                self.mark_fault(error);
                sleep(RETRY_PAUSE).await;
            }
        }
    }

    /// Runs a watch until the credential's rights change, or fails with the reason why it has
    /// ended.
    async fn follow_one_watch(&mut self) -> Result<(), String> {
        let scope = self.scope().await?;
        let mut progress = self.catalog.progress.subscribe();
        let (mut subscription, filter) = self.wanted(&scope);
        // The metadata of names are the values of keys, which are never served from the copy.
        let mut watch = self.client.watch(filter).with_state().without_name_metas();
        // The number of the stream for which the scope was last verified.
        let mut checked_stream = 0;
        // The copy may have entries that the watch does not have.
        let mut has_leftovers = true;
        let mut widening_deadline = None;
        loop {
            let is_checked = checked_stream == watch.streams();
            tokio::select! {
                update = watch.next() => {
                    let update = update.map_err(|e| format!("the watch was rejected: {e}"))?;
                    has_leftovers |= self.apply(&update, &watch);
                    stale_reason_of(&update, &watch).into_iter().for_each(|it| self.mark_stale(it));
                }
                _ = progress.changed(), if watch.is_synced() => {}
                () = sleep(RETRY_PAUSE), if watch.is_synced() && !is_checked => {}
                () = expiry(&mut widening_deadline) => {
                    if self.stale_reason.is_none() {
                        self.mark_stale(StaleReason::Reloading);
                    }
                }
                // This needs its own timer, because an idle server may send nothing for 15 s.
                () = expiry(&mut self.keep_until) => {}
            }
            if !watch.is_synced() {
                continue;
            }
            if checked_stream != watch.streams() {
                match self.scope().await {
                    Ok(now) if now == scope => checked_stream = watch.streams(),
                    // Restart the watch, because a resumed `cp` stream omits the entries that have
                    // become readable.
                    Ok(_) => {
                        self.mark_fault(
                            "the rights of the agent's credential have changed".to_owned(),
                        );
                        return Ok(());
                    }
                    Err(error) => {
                        self.mark_fault(error);
                        continue;
                    }
                }
            }
            self.note_cluster(&watch);
            if self.keep_until.is_some() {
                self.mark_fault(
                    "the servers now belong to another cluster, and services have 30 s to join it"
                        .to_owned(),
                );
                continue;
            }

            widening_deadline = None;
            self.confirm(&watch, &scope, &subscription, std::mem::take(&mut has_leftovers));
            // The filter changes only here, so all requests during one load share the next load,
            // and an outage leaves the watch its position.
            if self.catalog.read().demand.wanted != subscription {
                let (wider, filter) = self.wanted(&scope);
                if wider.has_all_groups && !subscription.has_all_groups {
                    tracing::warn!(
                        "the agent copies all services until it restarts, because a program has \
                         listed the whole catalog, or has used more than {FILTER_LEN_MAX} services"
                    );
                }
                subscription = wider;
                watch.set_filter(filter);
                widening_deadline = Some(Instant::now() + WIDENING_GRACE);
            }
        }
    }

    /// Returns the wanted part of the registry, and the filter that selects it.
    fn wanted(&self, scope: &Scope) -> (Subscription, Filter) {
        let wanted = self.catalog.read().demand.wanted.clone();
        let mut filter = Filter::default();
        if wanted.has_names && self.followed != Followed::Groups {
            filter.name_prefixes.clone_from(&scope.watched);
        }
        if !wanted.has_all_groups {
            // A server rejects the whole watch for one group that the agent may not read.
            let groups = wanted.groups.iter().filter(|group| scope.contains_group(group.as_str()));
            filter.groups = groups.cloned().collect();
            if !fits_request(&filter) {
                self.catalog.change_demand(|demand| demand.want(Need::AllServices));
                return self.wanted(scope);
            }
        } else if self.followed != Followed::Names {
            filter.group_prefixes.clone_from(&scope.watched);
        }

        if filter.is_everything() {
            // Nothing is wanted yet, but the watch shows whether the server is trustworthy.
            filter.group_prefixes.push(NO_GROUP.to_owned());
        } else if filter.name_prefixes == [""] && filter.group_prefixes == [""] {
            // The server does not need to compare events with an empty filter.
            filter = Filter::default();
        }
        (wanted, filter)
    }

    /// Records that the copy has the complete state of a synced watch.
    fn confirm(&mut self, watch: &Watch, scope: &Scope, part: &Subscription, has_leftovers: bool) {
        let reason = (!watch.is_current()).then_some(StaleReason::Behind);
        let has_loaded = self.catalog.change(|state| {
            let has_loaded = state.has_fault() || state.demand.loaded != *part;
            if has_leftovers {
                state.retain(watch.entries());
            }
            if has_loaded {
                state.demand.loaded.clone_from(part);
            }
            state.confirm(scope);
            state.set_stale_reason(reason.clone());
            has_loaded
        });
        if has_loaded {
            self.catalog.progress.send_replace(());
        }
        match reason {
            Some(reason) => self.mark_stale(reason),
            None if self.stale_reason.take().is_some() => {
                let mode = self.client.mode();
                tracing::info!(target: FRESHNESS, "the catalog is current ({mode})");
            }
            None => {}
        }
        self.recommend_on_demand();
    }

    fn recommend_on_demand(&mut self) {
        let (_, instances) = self.catalog.read().counts();
        if instances >= LARGE_COPY && std::mem::take(&mut self.may_recommend) {
            tracing::warn!(
                "this agent copies all {instances} instances of the catalog; if its machine uses \
                 only some services, start it with --catalog on-demand to save memory and traffic"
            );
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
        Ok(scope_of(&self.prefixes, rights))
    }

    /// Applies an update to the copy. Returns whether the copy may now have entries that the watch
    /// has dropped, or has replaced with equal ones.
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
            WatchUpdate::Reloading => true,
            _ => false,
        }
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

    fn mark_fault(&mut self, fault: String) {
        self.mark_stale(StaleReason::Fault(fault));
    }

    fn mark_stale(&mut self, reason: StaleReason) {
        if self.stale_reason.as_ref() != Some(&reason) {
            let line = format!(
                "the catalog is not current, and keeps its last known entries: {reason} ({})",
                self.client.mode()
            );
            if self.stale_reason.is_none() {
                tracing::warn!(target: FRESHNESS, "{line}");
            } else {
                tracing::warn!("{line}");
            }
            self.catalog.change(|state| state.set_stale_reason(Some(reason.clone())));
            self.catalog.progress.send_replace(());
            self.stale_reason = Some(reason);
        }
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

/// Returns whether a server accepts a filter of groups and name prefixes.
fn fits_request(filter: &Filter) -> bool {
    let quoted_len = |byte: u8| if byte.is_ascii_alphanumeric() { 1 } else { "%00".len() };
    let bytes = filter.groups.iter().flat_map(|group| group.as_str().bytes());
    let url_len = bytes.map(quoted_len).sum::<usize>() + filter.groups.len() * "&group=".len();
    filter.groups.len() + filter.name_prefixes.len() <= FILTER_LEN_MAX
        && url_len <= FILTER_BYTES_MAX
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
