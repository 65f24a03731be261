//! Marks the agent's copy of the registry as stale, and tells the operator why (protocol G1).
//!
//! A *stale* copy keeps serving its entries, but no longer reports an entry as absent. The opposite
//! is *current*.

use std::sync::Arc;

use quorate_api::Mode;
use quorate_client::{Watch, WatchUpdate};

use super::Catalog;
use super::state::StaleReason;

/// The log target of changes between current and stale. Unlike a change from one reason to another,
/// they are never suppressed as repetitions.
pub const FRESHNESS: &str = "quorate_agent::catalog::freshness";

/// The reporter of a copy's staleness, which logs each reason only when it changes.
pub(super) struct Staleness {
    catalog: Arc<Catalog>,
    /// The mode of the copy, for log lines. An agent may have a copy for each mode.
    mode: Mode,
    /// The reason that was logged last. It is `None` at the start, and while the copy is current.
    logged: Option<StaleReason>,
}

impl Staleness {
    pub fn new(catalog: Arc<Catalog>, mode: Mode) -> Self {
        Self { catalog, mode, logged: None }
    }

    pub fn is_reported(&self) -> bool {
        self.logged.is_some()
    }

    pub fn mark_fault(&mut self, fault: &str) {
        self.mark_stale(StaleReason::Fault(fault.to_owned()));
    }

    /// Marks the copy as stale, and logs the reason unless it is unchanged.
    pub fn mark_stale(&mut self, reason: StaleReason) {
        if self.logged.as_ref() == Some(&reason) {
            return;
        }

        let line = format!(
            "the catalog is not current, and keeps its last known entries: {reason} ({})",
            self.mode
        );
        if self.logged.is_none() {
            tracing::warn!(target: FRESHNESS, "{line}");
        } else {
            tracing::warn!("{line}");
        }

        // Queries that wait for a load are woken, because they stop waiting during a fault.
        self.catalog.change(|state| state.set_stale_reason(Some(reason.clone())));
        self.catalog.progress.send_replace(());
        self.logged = Some(reason);
    }

    /// Logs that the copy is current again, if it was reported as stale.
    pub fn log_current(&mut self) {
        if self.logged.take().is_some() {
            tracing::info!(target: FRESHNESS, "the catalog is current ({})", self.mode);
        }
    }
}

/// Returns why the copy may be stale after this update, if it may be.
pub(super) fn stale_reason_of(update: &WatchUpdate, watch: &Watch) -> Option<StaleReason> {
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
