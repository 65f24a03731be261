//! The catalog: the agent's local copy of the registry (protocol G1). DNS and Consul's catalog
//! endpoints are served from it.
//!
//! - [`host`], [`details`], [`instance`]: a member as an instance of a service
//! - [`state`]: the copy, and the rules for when it may report an entry as absent
//! - [`mod@follow`]: the watch that keeps the copy up to date
//! - this file: sharing the copy between tasks

mod details;
mod follow;
mod host;
mod instance;
mod state;

use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard};

use quorate_api::Name;
use tokio::sync::{broadcast, watch};

pub(crate) use self::details::{CheckSummary, InstanceDetails, TaggedAddress, Weights};
pub(crate) use self::follow::{Followed, follow, read_groups};
pub use self::host::{Host, InvalidHost};
pub(crate) use self::instance::Instance;
pub(crate) use self::state::{CatalogState, Uncertain};

/// A reader that lags by more than this many name changes reads its key again.
const NAME_CHANGES_MAX: usize = 1_024;

/// The copies of the groups and of the names. They are the same copy, unless services use a
/// different mode from names and keys.
#[derive(Clone, Debug)]
pub(crate) struct Catalogs {
    pub services: Arc<Catalog>,
    pub names: Arc<Catalog>,
}

/// The copy, with channels for waiting on its changes.
#[derive(Debug)]
pub(crate) struct Catalog {
    state: RwLock<CatalogState>,
    index: watch::Sender<u64>,
    names: broadcast::Sender<Name>,
}

impl Catalog {
    pub fn new() -> Self {
        let index = watch::Sender::new(0);
        let names = broadcast::Sender::new(NAME_CHANGES_MAX);
        Self { state: RwLock::new(CatalogState::new()), index, names }
    }

    pub fn read(&self) -> RwLockReadGuard<'_, CatalogState> {
        self.state.read().unwrap_or_else(PoisonError::into_inner)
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

    /// Changes the copy, and wakes the readers that wait for a service.
    fn change(&self, change: impl FnOnce(&mut CatalogState)) {
        let mut state = self.state.write().unwrap_or_else(PoisonError::into_inner);
        change(&mut state);
        let index = state.index();
        drop(state);
        self.index.send_if_modified(|last| std::mem::replace(last, index) != index);
    }
}
