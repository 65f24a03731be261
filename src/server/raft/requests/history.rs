//! Resolves the positions that clients send, for watches and for reads with a minimum revision.
//!
//! Each change of the table has a revision number, and each node keeps the recent changes as its
//! *history*. A client's *position* is the last revision that it has seen, and usually identifies
//! the cluster too. The client may have got it from any node, a long time ago (protocol C10).
//! Suppose that this node's history has the revisions 100 to 200, and the cluster is at 210:
//!
//! | position           | a watch from there                                       |
//! |--------------------|----------------------------------------------------------|
//! | 150                | begins with revision 151                                 |
//! | 205                | waits until this node has applied 205                    |
//! | 50                 | cannot continue: those changes are *compacted* (dropped) |
//! | 900                | cannot continue: the cluster was probably rebuilt        |
//! | of another cluster | cannot continue                                          |
//!
//! A watch that cannot continue either fails, or begins with a *resync*, an event that tells the
//! client to read the state again. The history can also prove that the names which a client has
//! read are unchanged since its position.

use quorate_api::{
    Consistency, FailureReason, Filter, Name, Position, Revision, WatchFrom, WatchRequest,
};
use tokio::time::{Instant, timeout_at};

use super::router::Router;
use super::watch::{RaftWatch, WatchSource};
use crate::raft::state_machine::{PublishedState, StateView};
use crate::registry::{HistoryCheck, QueryOptions, WatchFailure};

/// The part of a node that compares clients' positions with its own history.
pub struct RevisionHistory {
    source: WatchSource,
    view: StateView,
    router: Router,
}

impl RevisionHistory {
    pub fn new(source: WatchSource, view: StateView, router: Router) -> Self {
        Self { source, view, router }
    }

    /// Begins a watch, once this node has reached the position at which the watch starts.
    pub async fn watch(
        &self,
        request: WatchRequest,
        deadline: Instant,
    ) -> Result<RaftWatch, WatchFailure> {
        let WatchRequest { filter, from, initial } = request;
        match from {
            WatchFrom::Now => {
                // Changes that were acknowledged before the request must not appear as new events.
                let options = QueryOptions::new(deadline, Consistency::Linearizable);
                self.router.catch_up(&options).await.map_err(WatchFailure::Failed)?;

                let table = self.view.now().table.clone();
                Ok(self.source.watch_after_state(table, filter, initial))
            }

            // If the history lacks the position, `After` fails and `Resume` begins with a resync.
            WatchFrom::After(position) => match self.resolve(&position, deadline).await? {
                Some(revision) => {
                    self.source.watch_after(self.resume_revision(revision, &filter), filter)
                }
                None => Err(self.source.compacted_failure()),
            },
            WatchFrom::Resume(position) => match self.resolve(&position, deadline).await? {
                Some(revision) => {
                    Ok(self.source.watch_or_resync(self.resume_revision(revision, &filter), filter))
                }
                None => Ok(self.source.watch_with_resync(filter)),
            },
        }
    }

    /// Waits until this node has reached a position, which may come from a node that was ahead, and
    /// returns its revision. Returns `None` if the position is not in this cluster's history
    /// (protocol C10).
    async fn resolve(
        &self,
        position: &Position,
        deadline: Instant,
    ) -> Result<Option<u64>, WatchFailure> {
        if self.source.is_foreign(position) {
            return Ok(None);
        }

        // Either this node is behind, or the cluster has never reached the revision, for example
        // because it was rebuilt. Only a linearizable read can distinguish the two.
        if self.is_ahead(position) {
            let options = QueryOptions::new(deadline, Consistency::Linearizable);
            let has_caught_up = self.router.catch_up(&options).await.is_ok();
            if has_caught_up && self.is_ahead(position) {
                return Ok(None);
            }
        }

        let revision = self.wait_for(position, deadline).await.map_err(WatchFailure::Failed)?;
        Ok(Some(revision))
    }

    /// Returns whether a position is beyond the last revision that this node has applied.
    fn is_ahead(&self, position: &Position) -> bool {
        let Revision::Cp(wanted) = position.revision else { return false };
        wanted > self.view.now().table.revision()
    }

    /// Waits until this node has applied a position's revision, and returns that revision.
    pub async fn wait_for(
        &self,
        position: &Position,
        deadline: Instant,
    ) -> Result<u64, FailureReason> {
        let Revision::Cp(wanted) = &position.revision else {
            return Err(FailureReason::Internal("the revision belongs to the other mode".into()));
        };

        // The same revision in this cluster would not include the writes that the client has seen.
        if self.source.is_foreign(position) {
            return Err(self.behind_failure());
        }

        let is_reached = |state: &PublishedState| state.table.revision() >= *wanted;
        match timeout_at(deadline, self.view.wait_until(is_reached)).await {
            Ok(reached) => reached.map(|()| *wanted),
            Err(_) => Err(self.behind_failure()),
        }
    }

    /// Returns the failure for a position that this node has not reached.
    fn behind_failure(&self) -> FailureReason {
        FailureReason::Behind { applied: Revision::Cp(self.view.now().table.revision()) }
    }

    /// Returns the revision after which a watch resumes, which is normally `revision`. The
    /// exception is a watch of a single name whose position has been compacted. If the name's entry
    /// shows no change since then, the watch has missed nothing, and resumes at the current
    /// revision.
    fn resume_revision(&self, revision: u64, filter: &Filter) -> u64 {
        let table = &self.view.now().table;
        let Some(name) = filter.only_name() else { return revision };
        let Some(entry) = table.name(name) else { return revision };

        let is_unchanged = matches!(entry.revision, Revision::Cp(last) if last <= revision);
        let (oldest_kept, _) = self.source.feed.bounds();
        let is_compacted = revision + 1 < oldest_kept;
        if is_unchanged && is_compacted { table.revision() } else { revision }
    }

    /// Returns the current position, and whether the history proves that the names which `wants`
    /// selects are unchanged after `since`. Returns `None` while the history is incomplete.
    pub fn check(
        &self,
        since: Option<&Position>,
        wants: &dyn Fn(&Name) -> bool,
    ) -> Option<HistoryCheck> {
        let table = &self.view.now().table;

        // While a large lease is being deleted, reads already omit entries whose events are not in
        // the history yet (protocol C5).
        if !table.ending().is_empty() {
            return None;
        }

        let is_unchanged = match since {
            Some(position) if self.source.is_foreign(position) => false,
            Some(Position { revision: Revision::Cp(since), .. }) => {
                self.source.feed.is_unchanged(since.saturating_add(1)..table.revision() + 1, wants)
            }
            Some(_) | None => false,
        };

        let revision = Revision::Cp(table.revision());
        let position = Position { revision, cluster: Some(self.source.cluster) };
        Some(HistoryCheck { position, is_unchanged })
    }
}
