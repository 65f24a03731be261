//! Writes the updates of one watch into the agent's copy of the registry.
//!
//! New and changed entries are always safe to write, but a wrong deletion takes a running service
//! away (protocol G1). So an entry is removed in only two cases:
//!
//! - A server reports its deletion. The watch forwards that only if the deletion was explicit, or
//!   the server is sure.
//! - The entry is a *leftover*: it is missing from a whole state that the watch has read. It stays
//!   until the owner of the feed trusts that state, and calls [`Feed::confirm`].
//!
//! A copy that loads services on demand begins with a narrow filter. The feed *widens* the filter
//! when queries want more, which makes the watch read its state again (protocol G8).

use std::sync::Arc;
use std::time::Duration;

use quorate_api::{Change, ChangeSet, FILTER_LEN_MAX, Filter, Position, Revision, Subject};
use quorate_client::{Client, Watch, WatchUpdate};
use tokio::time::Instant;

use super::Catalog;
use super::demand::{Followed, Need, Subscription};
use super::filter::filter_for;
use super::scope::Scope;
use super::state::{CatalogState, StaleReason};

/// The time for which the copy stays current while its watch is reopened with a wider filter.
/// Otherwise the first query for one service would make the queries for absent services fail.
const WIDENING_GRACE: Duration = Duration::from_secs(1);

/// A watch that writes into the copy.
pub(super) struct Feed {
    pub watch: Watch,
    /// The keys that the watch can show.
    pub scope: Scope,
    /// The time at which the copy becomes stale, unless the reload with a wider filter has
    /// finished.
    pub widening_deadline: Option<Instant>,
    catalog: Arc<Catalog>,
    followed: Followed,
    /// The part of the registry that the watch's filter selects.
    subscription: Subscription,
    /// True if the copy may have entries that the watch has dropped, or has replaced with equal
    /// ones.
    has_leftovers: bool,
    /// The differences of a state that was read again, until they are written. They usually wait
    /// for [`Feed::confirm`], so that no query sees the new entries together with the leftovers.
    differences: Option<ChangeSet>,
}

impl Feed {
    /// Creates a watch of the part of the registry that the copy wants now.
    pub fn open(client: &Client, catalog: Arc<Catalog>, followed: Followed, scope: Scope) -> Self {
        let (subscription, filter) = choose_filter(&catalog, followed, &scope);

        // The metadata of names are the values of keys, which are never served from the copy.
        let watch = client.watch(filter).with_state().without_name_metas();
        Self {
            watch,
            scope,
            widening_deadline: None,
            catalog,
            followed,
            subscription,
            has_leftovers: true,
            differences: None,
        }
    }

    /// Applies an update to the copy. Deletions that are not safe yet become leftovers.
    pub fn apply(&mut self, update: &WatchUpdate) {
        match update {
            WatchUpdate::State(entries) => self.catalog.change(|state| {
                for entry in entries {
                    state.insert(entry);
                }
            }),
            // A watch that has read its state again reports the differences, without a position.
            // That state may be another cluster's, so its deletions are deferred.
            WatchUpdate::Change(set) if self.watch.position().is_none() => {
                self.write_differences();
                self.differences = Some(set.clone());
                self.has_leftovers = true;
            }
            WatchUpdate::Change(set) => {
                self.catalog.change(|state| {
                    apply_changes(state, set, false);
                    state.note_contact();
                });
                self.wake_key_queries(set);
            }
            WatchUpdate::Progress { quorum: None | Some(true) } => {
                self.catalog.change(|state| state.note_contact());
            }
            WatchUpdate::Reloading => self.has_leftovers = true,
            _ => {}
        }
    }

    /// Writes the new and changed entries of a state that cannot be confirmed yet.
    pub fn write_differences(&mut self) {
        let Some(set) = self.differences.take() else { return };
        self.catalog.change(|state| apply_changes(state, &set, true));
        self.wake_key_queries(&set);
    }

    fn wake_key_queries(&self, set: &ChangeSet) {
        for subject in set.changes.iter().filter_map(Change::subject) {
            if let Subject::Name(name) = subject {
                // Sending fails only if no query waits.
                let _ = self.catalog.names.send(name.clone());
            }
        }
    }

    /// Records that the copy has the whole state of a trustworthy server, and removes the
    /// leftovers. The copy becomes current, unless there is a `stale_reason`.
    pub fn confirm(&mut self, stale_reason: Option<StaleReason>) {
        self.widening_deadline = None;
        let has_leftovers = std::mem::take(&mut self.has_leftovers);
        let differences = self.differences.take();

        // One lock covers all of this, so that no query sees a current copy with leftovers.
        let has_progressed = self.catalog.change(|state| {
            let has_progressed = state.has_fault() || state.demand.loaded != self.subscription;
            if let Some(set) = &differences {
                apply_changes(state, set, true);
            }
            if has_leftovers {
                state.retain(self.watch.entries());
            }
            if has_progressed {
                state.demand.loaded.clone_from(&self.subscription);
            }
            if let Some(Position { revision: Revision::Cp(revision), .. }) = self.watch.position() {
                state.revision = *revision;
            }
            state.mark_complete(&self.scope);
            state.set_stale_reason(stale_reason);
            has_progressed
        });

        if let Some(set) = &differences {
            self.wake_key_queries(set);
        }

        // Wake whoever waits for a new part, or for the end of a fault.
        if has_progressed {
            self.catalog.progress.send_replace(());
        }
    }

    /// Makes the watch reload with a wider filter, if queries want more than it selects.
    pub fn widen_filter(&mut self) {
        if self.catalog.read().demand.wanted == self.subscription {
            return;
        }

        let (wider, filter) = choose_filter(&self.catalog, self.followed, &self.scope);
        if wider.has_all_groups && !self.subscription.has_all_groups {
            tracing::warn!(
                "the agent copies all services until it restarts, because a program has listed \
                 the whole catalog, or has used more than {FILTER_LEN_MAX} services"
            );
        }

        self.subscription = wider;
        self.watch.set_filter(filter);
        self.widening_deadline = Some(Instant::now() + WIDENING_GRACE);
    }
}

/// Returns the wanted part of the registry, and the filter that selects it. If the groups are too
/// many for a filter, all groups become wanted.
fn choose_filter(catalog: &Catalog, followed: Followed, scope: &Scope) -> (Subscription, Filter) {
    loop {
        let wanted = catalog.read().demand.wanted.clone();
        if let Some(filter) = filter_for(&wanted, followed, scope) {
            return (wanted, filter);
        }
        catalog.change_demand(|demand| demand.want(Need::AllServices));
    }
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
