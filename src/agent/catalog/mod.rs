//! The catalog: the agent's local copy of the registry (protocol G1). DNS and Consul's catalog
//! endpoints are served from the copy, so that discovery keeps working while no server is
//! reachable.
//!
//! One task follows the registry with a watch, and writes the copy. Queries read the copy. A *full*
//! copy has all services, and an *on-demand* copy loads a service when a query first needs it
//! (protocol G8).
//!
//! - [`host`], [`details`], [`instance`]: a member as an instance of a service
//! - [`tags`], [`member`]: the compact form in which the copy keeps a member
//! - [`scope`], [`demand`]: the part of the registry that may be copied, and the part that is
//! - [`service_map`], [`state`]: the copy, and the rules for when it may report an entry as absent
//! - [`filter`], [`feed`]: the watch that writes into the copy
//! - [`staleness`], [`mod@follow`]: the task that decides when the copy is current
//! - [`saved`]: the copy on disk, for an agent that starts during an outage
//! - [`group_list`]: the names of the groups that are not copied
//! - [`consistent`]: a temporary copy for one consistent query
//! - this file: sharing the copy between tasks

mod consistent;
mod demand;
mod details;
mod feed;
mod filter;
mod follow;
mod group_list;
mod host;
mod instance;
mod member;
mod saved;
mod scope;
mod service_map;
mod staleness;
mod state;
mod tags;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{RwLock, RwLockReadGuard};
use quorate_api::{Group, Member, Meta, Name};
use tokio::sync::{broadcast, watch};
use tokio::time::{Instant, sleep, timeout};

pub(crate) use self::consistent::read_groups;
pub use self::demand::{CatalogMode, InvalidCatalogMode};
use self::demand::{Demand, Subscription};
pub(crate) use self::demand::{Followed, Need};
pub(crate) use self::details::{
    CheckSummary, InstanceDetails, SharedMember, TaggedAddress, Weights,
};
pub(crate) use self::follow::follow;
pub use self::host::{Host, InvalidHost};
pub(crate) use self::instance::{Instance, Standing};
pub(crate) use self::member::CatalogMember;
pub use self::staleness::FRESHNESS;
pub(crate) use self::state::{CatalogState, Uncertain};
pub(crate) use self::tags::TagSet;

/// A reader that lags by more than this many name changes misses some of them.
const NAME_CHANGES_MAX: usize = 1_024;
/// The longest time for which an HTTP query waits until its part of the registry is loaded.
const LOAD_TIMEOUT: Duration = Duration::from_secs(10);
/// The interval at which a waiting query repeats its request, because lookups expire with time.
const REQUEST_PERIOD: Duration = Duration::from_millis(500);

/// The copies of the groups and of the names. They are the same copy, unless services use a
/// different mode from names and keys.
#[derive(Clone, Debug)]
pub(crate) struct Catalogs {
    pub services: Arc<Catalog>,
    pub names: Arc<Catalog>,
}

impl Catalogs {
    /// Returns whether a stale read of keys may report a known leader. Until names are copied, only
    /// the watch of services can tell.
    pub fn follows_leader(&self) -> bool {
        let has_names = self.names.read().demand.wanted.has_names;
        let watched = if has_names { &self.names } else { &self.services };
        watched.read().is_current()
    }
}

/// The copy, with channels for waiting on its changes.
///
/// Every write goes through [`Catalog::change`], so a reader that waits for a service misses no
/// change. The lock is never held across an await point.
#[derive(Debug)]
pub(crate) struct Catalog {
    state: RwLock<CatalogState>,
    /// The latest [`CatalogState::index`], for blocking queries of services.
    index: watch::Sender<u64>,
    /// The names that the watch has reported as changed, for blocking queries of keys.
    names: broadcast::Sender<Name>,
    /// Signals a change of the demand, or of whether the copy is current.
    progress: watch::Sender<()>,
}

/// A load that a query should wait for.
#[derive(Debug)]
pub(crate) struct PendingLoad(watch::Receiver<()>);

impl PendingLoad {
    /// Waits until the query should be tried again.
    pub async fn progressed(mut self) {
        let _ = timeout(REQUEST_PERIOD, self.0.changed()).await;
    }
}

impl Catalog {
    /// Creates an incomplete copy, which serves nothing until [`follow()`] has filled it.
    pub fn new(mode: CatalogMode, followed: Followed) -> Self {
        let is_full = mode == CatalogMode::Full;
        // A copy has nothing to load of a kind of entry that it does not follow.
        let first = Subscription {
            has_all_groups: is_full || followed == Followed::Names,
            has_names: is_full || followed == Followed::Groups,
            ..Subscription::default()
        };

        let state = RwLock::new(CatalogState::new(first));
        let index = watch::Sender::new(0);
        let names = broadcast::Sender::new(NAME_CHANGES_MAX);
        Self { state, index, names, progress: watch::Sender::new(()) }
    }

    pub fn read(&self) -> RwLockReadGuard<'_, CatalogState> {
        self.state.read()
    }

    /// Returns a receiver that is woken after each change of a service.
    pub fn service_changes(&self) -> watch::Receiver<u64> {
        self.index.subscribe()
    }

    /// Returns a receiver of the names that change. It is a hint: the watch may lag, or lack
    /// rights.
    pub fn name_changes(&self) -> broadcast::Receiver<Name> {
        self.names.subscribe()
    }

    /// Adds what a query needs to the copy (protocol G8). Returns `None` if the query should be
    /// served now, because that part is loaded, does not exist, or cannot be loaded in an outage.
    pub fn request(&self, need: Need) -> Option<PendingLoad> {
        if self.read().demand.is_loaded(need) {
            return None;
        }

        // Wake the tasks that load and look up, if the query has given them new work.
        let now = Instant::now();
        if self.change(|state| state.request(need, now)) {
            self.progress.send_replace(());
        }

        // Subscribe before the check, so that a load that finishes in between is not missed.
        let load = PendingLoad(self.progress.subscribe());
        if self.read().is_loading(need, now) { Some(load) } else { None }
    }

    /// Requests a part, and waits for a bounded time while it is being loaded.
    pub async fn load(&self, need: Need<'_>) {
        let deadline = Instant::now() + LOAD_TIMEOUT;
        while let Some(load) = self.request(need)
            && Instant::now() < deadline
        {
            load.progressed().await;
        }
    }

    /// Requests a part until the watch includes it, for a query that waits for a service to appear.
    /// Never returns.
    pub async fn keep_requesting(&self, need: Need<'_>) {
        while !self.read().demand.is_wanted(need) {
            self.request(need);
            sleep(REQUEST_PERIOD).await;
        }
        std::future::pending().await
    }

    /// Adds the group of a service of this machine to the copy, even before it has members.
    pub fn subscribe_to_own(&self, group: &Group) {
        if !self.read().demand.wanted.has_group(group.as_str()) {
            self.change_demand(|demand| demand.want_group(group));
        }
    }

    /// Records whether this agent wants one of its members to be listed, and with which metadata.
    /// The catalog shows a member's withdrawal immediately, even if no server can be reached.
    pub fn set_wanted(&self, key: &(Group, Member), wanted: Option<(Meta, Standing)>) {
        self.change(|state| state.set_wanted(key, wanted));
    }

    /// Waits until `find` returns a value. `find` is called again only after a signal of
    /// `progress`, so it may depend only on the demand and on whether the copy is current.
    async fn wait_for<T>(&self, find: impl Fn(&CatalogState) -> Option<T>) -> T {
        let mut progress = self.progress.subscribe();
        loop {
            if let Some(found) = find(&self.read()) {
                return found;
            }
            let _ = progress.changed().await;
        }
    }

    /// Changes the demand, and wakes the tasks and queries that depend on it.
    fn change_demand(&self, change: impl FnOnce(&mut Demand)) {
        self.change(|state| change(&mut state.demand));
        self.progress.send_replace(());
    }

    /// Changes the copy, and wakes the readers that wait for a service.
    fn change<T>(&self, change: impl FnOnce(&mut CatalogState) -> T) -> T {
        let mut state = self.state.write();
        let result = change(&mut state);
        let index = state.index();
        drop(state);

        self.index.send_if_modified(|last| std::mem::replace(last, index) != index);
        result
    }
}
