//! The replicated table: applies the log, and publishes the state for readers.
//!
//! A single task applies entries. After each batch it publishes a clone of the table, which is
//! cheap because clones share structure. Readers load the latest state without waiting, and may
//! keep it as long as they like. Changes are appended to a feed, in which events are numbered by
//! revision.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arc_swap::ArcSwap;
use futures_util::{Stream, StreamExt};
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};
use quorate_api::{ChangeSet, FailureReason};
use tokio::sync::watch;

use super::lease::timers::LeaseClock;
use super::storage::log::cache;
use super::storage::snapshot::{DraftPermit, Snapshot, SnapshotData, SnapshotStore};
use super::storage::snapshot_format::SnapshotContent;
use super::types::{LogEntry, LogId, Membership, SnapshotMeta, StoredMembership, TypeConfig};
use crate::feed::Feed;
use crate::panics;
use crate::raft::log_command::CommandResult;
use crate::raft::table::{Events, Table};

/// The handle of openraft, which owns the state machine.
pub type Raft = openraft::Raft<TypeConfig, StateMachine>;

/// Limits of a batch: entries, and bytes of entries. Readers and clients see a batch once all of it
/// is applied.
const APPLY_BATCH_LEN_MAX: usize = 512;
const APPLY_BATCH_BYTES_MAX: usize = 1024 * 1024;

/// The table as of one log entry.
#[derive(Clone, Default)]
pub struct PublishedState {
    pub table: Table,
    pub applied: Option<LogId>,
}

impl PublishedState {
    /// Returns the term of the last applied entry.
    pub fn leadership(&self) -> u64 {
        self.applied.map_or(0, |applied| applied.committed_leader_id().term)
    }

    /// Returns the index of the next entry to apply.
    pub fn next_index(&self) -> u64 {
        self.applied.map_or(0, |applied| applied.index() + 1)
    }
}

/// The readers' view of the state machine. Clones share it.
#[derive(Clone)]
pub struct StateView {
    published: Arc<ArcSwap<PublishedState>>,
    /// The index of the next entry to apply. It is updated after `published`.
    next: watch::Receiver<u64>,
    events: Feed<ChangeSet>,
    membership: watch::Receiver<Arc<Membership>>,
    snapshot_wanted: Arc<AtomicBool>,
    failure: watch::Receiver<Option<String>>,
}

impl StateView {
    /// Returns the newest state, which does not change while the caller holds it.
    pub fn now(&self) -> arc_swap::Guard<Arc<PublishedState>> {
        self.published.load()
    }

    /// Returns a watch on the cluster's members and removed nodes, as of the last membership that
    /// this node has applied. It is updated before [`now`](Self::now).
    pub fn membership(&self) -> watch::Receiver<Arc<Membership>> {
        self.membership.clone()
    }

    /// Returns why this node cannot apply the next log entry, or none if it can.
    pub fn failure(&self) -> Option<String> {
        self.failure.borrow().clone()
    }

    /// Returns once a log entry cannot be applied, or when the node stops.
    pub async fn wait_for_failure(&self) {
        let _ = self.failure.clone().wait_for(Option::is_some).await;
    }

    /// Returns once this index is applied. Fails when the node stops.
    pub async fn wait_for(&self, index: u64) -> Result<(), FailureReason> {
        self.next
            .clone()
            .wait_for(|next| *next > index)
            .await
            .map(drop)
            .map_err(|_| FailureReason::stopping())
    }

    /// Requests one snapshot at the next opportunity, even if the current one is being sent to a
    /// peer.
    pub fn want_snapshot(&self, wanted: bool) {
        self.snapshot_wanted.store(wanted, Ordering::Relaxed);
    }

    /// Returns the changes, numbered by revision. A change is published after the state that shows
    /// it.
    pub fn events(&self) -> &Feed<ChangeSet> {
        &self.events
    }

    /// Returns once the condition holds. Fails when the node stops.
    pub async fn wait_until(
        &self,
        condition: impl Fn(&PublishedState) -> bool,
    ) -> Result<(), FailureReason> {
        let waited = self.next.clone().wait_for(|_| condition(&self.now())).await.map(drop);
        waited.map_err(|_| FailureReason::stopping())
    }
}

/// Applies the log to the table.
pub struct StateMachine {
    table: Table,
    applied: Option<LogId>,
    membership: watch::Sender<Arc<Membership>>,
    published: Arc<ArcSwap<PublishedState>>,
    next: watch::Sender<u64>,
    events: Feed<ChangeSet>,
    leases: Arc<LeaseClock>,
    snapshots: Arc<SnapshotStore>,
    snapshot_wanted: Arc<AtomicBool>,
    /// Why the next entry cannot be applied. From then on the state stays as it is.
    failure: watch::Sender<Option<String>>,
    /// First index that is not on this node's disk, if applying has to wait for the disk.
    durable: Option<watch::Receiver<u64>>,
}

impl StateMachine {
    /// Returns an empty table that appends its changes to `events`. With `durable`,
    /// only entries on this node's disk are applied, so that a restarted node can tell from its log
    /// what its readers may have seen.
    pub fn new(
        snapshots: Arc<SnapshotStore>,
        durable: Option<watch::Receiver<u64>>,
        events: Feed<ChangeSet>,
        leases: Arc<LeaseClock>,
    ) -> (Self, StateView) {
        let published = Arc::new(ArcSwap::default());
        let (next, next_seen) = watch::channel(0);
        let (membership, membership_seen) = watch::channel(Arc::default());
        let snapshot_wanted = Arc::<AtomicBool>::default();
        let (failure, failure_seen) = watch::channel(None);
        let view = StateView {
            published: published.clone(),
            next: next_seen,
            events: events.clone(),
            membership: membership_seen,
            snapshot_wanted: snapshot_wanted.clone(),
            failure: failure_seen,
        };
        let machine = Self {
            table: Table::default(),
            applied: None,
            membership,
            published,
            next,
            events,
            leases,
            snapshots,
            snapshot_wanted,
            failure,
            durable,
        };
        (machine, view)
    }

    /// Applies a batch atomically. An entry that cannot be applied is recorded in `failure` instead
    /// of being returned as an error. An error would stop the process, and also every restart,
    /// because openraft replays the log during startup.
    async fn apply_batch(&mut self, batch: &mut Vec<EntryResponder<TypeConfig>>) -> io::Result<()> {
        let Some((last, _)) = batch.last() else { return Ok(()) };
        if self.failure.borrow().is_some() {
            batch.clear();
            return Ok(());
        }
        let last = last.log_id.index();
        if let Some(durable) = &mut self.durable {
            let gone = |_| io::Error::other("the Raft log is closed");
            durable.wait_for(|next| *next > last).await.map_err(gone)?;
        }
        let mut responses = Vec::with_capacity(batch.len());
        let mut events = Events::default();
        let mut memberships = Vec::new();
        let apply_all = || {
            for (entry, responder) in batch.drain(..) {
                let results = self.apply_entry(&entry, &mut events)?;
                if let EntryPayload::Membership(membership) = entry.payload {
                    memberships.push(StoredMembership::new(Some(entry.log_id), membership));
                }
                responses.extend(responder.map(|responder| (responder, results)));
            }
            Ok(())
        };
        if let Err(error) = panics::catch(apply_all).flatten() {
            self.fail(&error);
            return Ok(());
        }
        for stored in memberships {
            self.membership.send_modify(|membership| Arc::make_mut(membership).follow(stored));
        }
        // Publish before responding, so that a client can always read its own write.
        self.publish();
        self.events.append(events.change_sets);
        self.events.publish();
        self.leases.apply(&events.leases);
        responses.into_iter().for_each(|(responder, results)| responder.send(results));
        Ok(())
    }

    /// Applies an entry to the table. Returns the results of its commands.
    fn apply_entry(
        &mut self,
        entry: &LogEntry,
        events: &mut Events,
    ) -> Result<Vec<CommandResult>, String> {
        debug_assert!(self.applied < Some(entry.log_id), "entries are applied in order");
        let results = match &entry.payload {
            EntryPayload::Normal(proposal) => {
                self.table.apply_log_command(&proposal.decode()?, events)
            }
            EntryPayload::Blank | EntryPayload::Membership(_) => Vec::new(),
        };
        self.applied = Some(entry.log_id);
        Ok(results)
    }

    /// Records that the next entry cannot be applied, and freezes the state. Other replicas may be
    /// able to apply the entry, so skipping it would make this replica diverge.
    fn fail(&mut self, reason: &str) {
        let at = self.applied.map_or(0, |applied| applied.index() + 1);
        // Roll back, because the entry may have been applied partially.
        let PublishedState { table, applied } = PublishedState::clone(&self.published.load());
        self.table = table;
        self.applied = applied;
        self.failure.send_replace(Some(format!("log entry {at} cannot be applied: {reason}")));
    }

    fn publish(&mut self) {
        let published = PublishedState { table: self.table.clone(), applied: self.applied };
        let next = published.next_index();
        debug_assert!(next >= *self.next.borrow(), "a node's state never goes back (protocol C8)");
        debug_assert!(
            published.table.revision() >= self.published.load().table.revision(),
            "a fencing token is never issued twice (protocol C1)"
        );
        self.published.store(Arc::new(published));
        self.next.send_replace(next);
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.applied, self.membership.borrow().stored.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        let mut batch = Vec::new();
        let mut bytes = 0;
        while let Some(entry) = entries.next().await {
            let entry = entry?;
            bytes += cache::entry_bytes(&entry.0);
            batch.push(entry);
            if batch.len() == APPLY_BATCH_LEN_MAX || bytes >= APPLY_BATCH_BYTES_MAX {
                self.apply_batch(&mut batch).await?;
                bytes = 0;
            }
        }
        self.apply_batch(&mut batch).await
    }

    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<SnapshotBuilder> {
        // A newer snapshot would allow the log to be purged beyond the snapshot that a peer is
        // receiving. The peer would then need the newer snapshot too, and might never catch up.
        let is_being_sent = self.snapshots.is_read();
        // openraft never sets `force`, not even when a snapshot is triggered explicitly.
        let wanted = self.snapshot_wanted.swap(false, Ordering::Relaxed);
        // A request may arrive just after the snapshot was built, and openraft does not filter it
        // out.
        let exists = self
            .snapshots
            .current()
            .is_some_and(|current| current.meta.last_log_id == self.applied);
        if !force && (exists || (is_being_sent && !wanted)) {
            return None;
        }
        let permit = self.snapshots.try_reserve()?;
        // A snapshot that does not fit would take the space that the log needs for deletes.
        let len = self.table.bytes() as u64;
        if !self.snapshots.on_disk(move |store| Ok(store.has_room(len))).await.unwrap_or(false) {
            return None;
        }
        Some(SnapshotBuilder { permit: Some(permit), ..self.get_snapshot_builder().await })
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        let membership = self.membership.borrow().clone();
        let meta =
            SnapshotMeta { last_log_id: self.applied, last_membership: membership.stored.clone() };
        let content =
            SnapshotContent { table: self.table.clone(), removed: membership.removed.clone() };
        SnapshotBuilder { content, meta, store: self.snapshots.clone(), permit: None }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotData,
    ) -> io::Result<()> {
        let keep = meta.clone();
        let SnapshotContent { table, removed } =
            self.snapshots.on_disk(move |store| store.install(&keep, &snapshot)).await?;
        self.table = table;
        self.applied = meta.last_log_id;
        self.membership
            .send_replace(Arc::new(Membership { stored: meta.last_membership.clone(), removed }));
        self.publish();
        // There are no events for the changes that the snapshot skips, so watchers must resync.
        self.events.restart(self.table.revision() + 1);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        Ok(self.snapshots.current())
    }
}

/// Writes a snapshot of the state as of its creation, in the background.
pub struct SnapshotBuilder {
    content: SnapshotContent,
    meta: SnapshotMeta,
    store: Arc<SnapshotStore>,
    permit: Option<DraftPermit>,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let content = self.content.clone();
        let meta = self.meta.clone();
        let _permit = self.permit.take();
        self.store.on_disk(move |store| store.build(&meta, &content)).await
    }
}
