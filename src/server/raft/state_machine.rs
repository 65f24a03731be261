//! Connects the table to openraft: applies committed log entries, publishes the result to readers,
//! and builds and installs snapshots.
//!
//! Reads must not wait for writes, and must not see half of a write. So a single task applies
//! entries to a private table, and publishes a clone of it after each *batch* of entries. Clones
//! share memory, so that is cheap. Readers load the latest clone, and may keep it as long as they
//! like.
//!
//! ```text
//! openraft --entries--> StateMachine --clone of the table--> StateView --> reads
//!                            |-------change sets-----------> Feed -------> watches
//!                            |-------lease events----------> LeaseClock
//!                            |-------ended waits-----------> WaitingRequests
//!                            |-------change sets-----------> Semaphores
//!                            +-------results---------------> waiting clients
//! ```
//!
//! A snapshot is one more clone of the table, which [`SnapshotBuilder`] writes in the background.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};

use arc_swap::ArcSwap;
use futures_util::{Stream, StreamExt};
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};
use quorate_api::{ChangeSet, FailureReason, Revision};
use quorate_table::{ClusterCredentials, CommandResult, Events, SnapshotContent, Table};
use tokio::sync::watch;

use super::lease::timers::LeaseClock;
use super::semaphores::{SemaphoreUpdate, Semaphores};
use super::storage::log::cache;
use super::storage::snapshot::{DraftPermit, Snapshot, SnapshotData, SnapshotStore};
use super::types::{LogEntry, LogId, Membership, SnapshotMeta, StoredMembership, TypeConfig};
use super::waiting_requests::WaitingRequests;
use crate::feed::Feed;
use crate::net::identity::{PROTOCOL_VERSION_MIN, READABLE_VERSION_MIN};
use crate::panics;

/// The handle of openraft, which owns the state machine.
pub type Raft = openraft::Raft<TypeConfig, StateMachine>;

/// Maximum number of log entries in a batch. Readers and clients see a batch once all of it is
/// applied.
const APPLY_BATCH_LEN_MAX: usize = 512;
/// A batch also ends once its entries have reached this many bytes.
const APPLY_BATCH_BYTES_MAX: usize = 1024 * 1024;

/// Returns whether this release reads the formats of a cluster version, but cannot write them.
pub fn is_only_read(version: u16) -> bool {
    (READABLE_VERSION_MIN..PROTOCOL_VERSION_MIN).contains(&version)
}

/// The table as of one log entry.
#[derive(Clone, Default)]
pub struct PublishedState {
    pub table: Table,
    /// The last log entry that was applied, or `None` before the first.
    pub applied: Option<LogId>,
}

impl PublishedState {
    /// Returns the term of the last applied entry, or 0 before the first.
    pub fn applied_term(&self) -> u64 {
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
    next_index: watch::Receiver<u64>,
    events: Feed<ChangeSet>,
    waiting_requests: WaitingRequests,
    semaphores: Semaphores,
    membership: watch::Receiver<Arc<Membership>>,
    /// The highest cluster version that this node knows of, for the path of every request.
    known_version: Arc<AtomicU16>,
    credentials: watch::Receiver<Arc<ClusterCredentials>>,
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

    /// Returns a watch on the cluster's credentials. It is updated before [`now`](Self::now).
    pub fn credentials(&self) -> watch::Receiver<Arc<ClusterCredentials>> {
        self.credentials.clone()
    }

    /// Records a cluster version that this node had reached before its restart, so that the replay
    /// of older entries does not make [`check_version`](Self::check_version) fail.
    pub fn recall_version(&self, version: u16) {
        self.known_version.fetch_max(version, Ordering::Relaxed);
    }

    /// Returns the highest cluster version that this node knows of.
    pub fn version(&self) -> u16 {
        self.known_version.load(Ordering::Relaxed)
    }

    /// Fails while the cluster has a version that this release only reads (protocol V3).
    pub fn check_version(&self) -> Result<(), FailureReason> {
        let version = self.version();
        if is_only_read(version) {
            return Err(FailureReason::Internal(format!(
                "the cluster has version {version}, and this release serves cp from version \
                 {PROTOCOL_VERSION_MIN} on: run `quorate cluster upgrade`"
            )));
        }
        Ok(())
    }

    /// Returns why this node cannot apply the next log entry, or `None` if it can.
    pub fn failure(&self) -> Option<String> {
        self.failure.borrow().clone()
    }

    /// Returns once a log entry cannot be applied, or when the node stops.
    pub async fn wait_for_failure(&self) {
        let _ = self.failure.clone().wait_for(Option::is_some).await;
    }

    /// Returns once this index is applied. Fails when the node stops.
    pub async fn wait_for(&self, index: u64) -> Result<(), FailureReason> {
        let mut next_index = self.next_index.clone();
        let applied = next_index.wait_for(|next| *next > index).await;
        applied.map(drop).map_err(|_| FailureReason::stopping())
    }

    /// Lets the next attempt to build a snapshot go ahead even if the current snapshot is being
    /// sent to a peer. This does not trigger an attempt. `false` withdraws the permission.
    pub fn want_snapshot(&self, wanted: bool) {
        self.snapshot_wanted.store(wanted, Ordering::Relaxed);
    }

    /// Returns the changes, numbered by revision. A change is published after the state that shows
    /// it.
    pub fn events(&self) -> &Feed<ChangeSet> {
        &self.events
    }

    pub fn waiting_requests(&self) -> &WaitingRequests {
        &self.waiting_requests
    }

    pub fn semaphores(&self) -> &Semaphores {
        &self.semaphores
    }

    /// Returns once the condition holds. Fails when the node stops.
    pub async fn wait_until(
        &self,
        condition: impl Fn(&PublishedState) -> bool,
    ) -> Result<(), FailureReason> {
        // The index changes whenever a state is published, so it serves as the wake-up signal.
        let mut next_index = self.next_index.clone();
        let satisfied = next_index.wait_for(|_| condition(&self.now())).await;
        satisfied.map(drop).map_err(|_| FailureReason::stopping())
    }
}

/// The state machine that openraft drives. It applies committed entries to a private table, and
/// publishes the result to the [`StateView`].
///
/// - Between batches, `table` and `applied` equal the published state. A batch that fails can
///   therefore be rolled back to that state.
/// - The published index and revision never decrease. Otherwise a `stale` read would go back in
///   time (protocol C8), or a fencing token would be issued twice (protocol C1).
/// - The effects of a batch become visible in a fixed order: the membership, the table, the events,
///   and last the responses. Whoever sees one of them can rely on the earlier ones.
/// - Once `failure` is set, no further entry is applied.
///
/// A panic here would recur on every replica and after every restart, so these rules are asserted
/// only in debug builds.
pub struct StateMachine {
    table: Table,
    applied: Option<LogId>,
    membership: watch::Sender<Arc<Membership>>,
    known_version: Arc<AtomicU16>,
    credentials: watch::Sender<Arc<ClusterCredentials>>,
    published: Arc<ArcSwap<PublishedState>>,
    next_index: watch::Sender<u64>,
    events: Feed<ChangeSet>,
    waiting_requests: WaitingRequests,
    semaphores: Semaphores,
    lease_clock: Arc<LeaseClock>,
    snapshots: Arc<SnapshotStore>,
    /// Set by [`StateView::want_snapshot`], and cleared by the next attempt to build a snapshot.
    snapshot_wanted: Arc<AtomicBool>,
    /// The reason why the next entry cannot be applied.
    failure: watch::Sender<Option<String>>,
    /// The first log index that is not yet on this node's disk. With `None`, entries are applied
    /// without waiting for the disk.
    durable: Option<watch::Receiver<u64>>,
}

impl StateMachine {
    /// Returns a state machine with an empty table, and its view. Changes are appended to `events`.
    ///
    /// With `durable`, an entry is applied only once it is on this node's disk. After a restart,
    /// the log then contains everything that readers may have seen.
    pub fn new(
        snapshots: Arc<SnapshotStore>,
        durable: Option<watch::Receiver<u64>>,
        events: Feed<ChangeSet>,
        lease_clock: Arc<LeaseClock>,
    ) -> (Self, StateView) {
        let machine = Self {
            table: Table::default(),
            applied: None,
            membership: watch::Sender::new(Arc::default()),
            known_version: Arc::default(),
            credentials: watch::Sender::default(),
            published: Arc::default(),
            next_index: watch::Sender::new(0),
            events,
            waiting_requests: WaitingRequests::default(),
            semaphores: Semaphores::default(),
            lease_clock,
            snapshots,
            snapshot_wanted: Arc::default(),
            failure: watch::Sender::new(None),
            durable,
        };

        let view = StateView {
            published: machine.published.clone(),
            next_index: machine.next_index.subscribe(),
            events: machine.events.clone(),
            waiting_requests: machine.waiting_requests.clone(),
            semaphores: machine.semaphores.clone(),
            membership: machine.membership.subscribe(),
            known_version: machine.known_version.clone(),
            credentials: machine.credentials.subscribe(),
            snapshot_wanted: machine.snapshot_wanted.clone(),
            failure: machine.failure.subscribe(),
        };
        (machine, view)
    }

    /// Applies a batch atomically. An entry that cannot be applied is recorded in `failure` instead
    /// of being returned as an error. An error would stop the process, and also every restart,
    /// because openraft replays the log during startup.
    fn apply_batch(&mut self, batch: &mut Vec<EntryResponder<TypeConfig>>) {
        // If an earlier entry could not be applied, no later one may be.
        if batch.is_empty() || self.failure.borrow().is_some() {
            batch.clear();
            return;
        }

        // Change only the private table, and publish no effect yet. If an entry cannot be decoded
        // or causes a panic, nobody has seen any part of the batch.
        let mut responses = Vec::with_capacity(batch.len());
        let mut events = Events::default();
        let mut memberships = Vec::new();
        let semaphores = self.semaphores.clone();
        let mut update = semaphores.begin_update();
        let outcome = panics::catch(|| {
            for (entry, responder) in batch.drain(..) {
                let results = self.apply_entry(&entry, &mut events, &mut update)?;
                if let EntryPayload::Membership(membership) = entry.payload {
                    memberships.push(StoredMembership::new(Some(entry.log_id), membership));
                }
                if let Some(responder) = responder {
                    responses.push((responder, results));
                }
            }
            Ok(())
        });
        if let Err(error) = outcome.flatten() {
            self.roll_back_and_halt(&error);
            update.forget_places();
            return;
        }

        // The membership goes first, so that it is never older than the state that a reader sees.
        for stored in memberships {
            let mut membership = Membership::clone(&self.membership.borrow());
            membership.follow(stored);
            self.publish_membership(membership);
        }
        self.publish();
        drop(update);

        // Waiters, watchers and lease timers learn of a change only once a read would show it.
        self.waiting_requests.wake(&events.ended_waits);
        self.events.publish();
        self.lease_clock.apply(&events.leases);

        // Respond after publishing, so that a client can always read its own write.
        for (responder, results) in responses {
            responder.send(results);
        }
    }

    /// Waits until an entry is on this node's disk, and returns the first index that is not.
    ///
    /// Other nodes can commit an entry earlier. If readers saw it then, a restart could take this
    /// node's revision back (protocol C8).
    async fn wait_for_disk(&mut self, index: u64) -> io::Result<u64> {
        let Some(durable) = &mut self.durable else { return Ok(u64::MAX) };
        match durable.wait_for(|first_missing| *first_missing > index).await {
            Ok(first_missing) => Ok(*first_missing),
            Err(_) => Err(io::Error::other("the Raft log is closed")),
        }
    }

    /// Applies an entry to the table. Returns the results of its commands.
    fn apply_entry(
        &mut self,
        entry: &LogEntry,
        events: &mut Events,
        semaphores: &mut SemaphoreUpdate,
    ) -> Result<Vec<CommandResult>, String> {
        debug_assert!(
            self.applied < Some(entry.log_id),
            "entries are applied in order: got {:?} after {:?}",
            entry.log_id,
            self.applied
        );

        let results = match &entry.payload {
            EntryPayload::Normal(proposal) => {
                self.table.apply_in_steps(&proposal.decode()?, events, |events| {
                    semaphores.follow(events);
                    append_changes(&self.events, events)
                })
            }
            EntryPayload::Blank | EntryPayload::Membership(_) => Vec::new(),
        };

        self.applied = Some(entry.log_id);
        Ok(results)
    }

    /// Records that the next entry cannot be applied, and freezes the state. Other replicas may be
    /// able to apply the entry, so skipping it would make this replica diverge.
    fn roll_back_and_halt(&mut self, reason: &str) {
        let index = self.applied.map_or(0, |applied| applied.index() + 1);

        // Roll back the whole batch, because the entry may have been applied partially.
        let PublishedState { table, applied } = PublishedState::clone(&self.published.load());
        self.table = table;
        self.applied = applied;

        self.failure.send_replace(Some(format!("log entry {index} cannot be applied: {reason}")));
    }

    fn publish_membership(&self, membership: Membership) {
        self.known_version.fetch_max(membership.version(), Ordering::Relaxed);
        self.membership.send_replace(Arc::new(membership));
    }

    /// Makes the table visible to readers, and then wakes the tasks that wait for a newer state.
    fn publish(&mut self) {
        let state = PublishedState { table: self.table.clone(), applied: self.applied };
        let next_index = state.next_index();

        debug_assert!(
            next_index >= *self.next_index.borrow(),
            "a node's state never goes back (protocol C8): next index {next_index} after {}",
            *self.next_index.borrow()
        );
        debug_assert!(
            state.table.revision() >= self.published.load().table.revision(),
            "a fencing token is never issued twice (protocol C1): revision {} after {}",
            state.table.revision(),
            self.published.load().table.revision()
        );

        if self.table.ticks() != self.published.load().table.ticks() {
            self.lease_clock.note_tick();
        }
        if !Arc::ptr_eq(&self.credentials.borrow(), self.table.credentials()) {
            self.credentials.send_replace(self.table.credentials().clone());
        }
        self.published.store(Arc::new(state));
        self.next_index.send_replace(next_index);
    }
}

/// Moves the change sets to the feed, which drops what exceeds its budget. Readers do not see them
/// until they are published.
fn append_changes(feed: &Feed<ChangeSet>, events: &mut Events) {
    if let Some(revision) = events.first_revision.take() {
        feed.begin_at(revision + 1);
    }

    let mut sets = events.change_sets.drain(..);
    for revisions in events.transactions.drain(..) {
        let is_earlier = |set: &&ChangeSet| set.revision != Revision::Cp(*revisions.start());
        let earlier_len = sets.as_slice().iter().take_while(is_earlier).count();
        feed.append(sets.by_ref().take(earlier_len));
        feed.append_transaction(sets.by_ref().take(revisions.count()));
    }
    feed.append(sets);

    if events.replaced_large_bytes > 0 {
        feed.add_replaced(std::mem::take(&mut events.replaced_large_bytes));
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.applied, self.membership.borrow().stored.clone()))
    }

    async fn apply<EntryStream>(&mut self, mut entries: EntryStream) -> io::Result<()>
    where
        EntryStream: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        let mut batch = Vec::new();
        let mut bytes = 0;
        let mut durable_end = 0;
        while let Some(entry) = entries.next().await {
            let (entry, responder) = entry?;
            let index = entry.log_id.index();

            // The entries of a batch must not wait for the sync of a later one. Nor must they wait
            // for the end of a long stream, for example while the log is replayed.
            let is_full = batch.len() == APPLY_BATCH_LEN_MAX || bytes >= APPLY_BATCH_BYTES_MAX;
            if index >= durable_end || is_full {
                self.apply_batch(&mut batch);
                bytes = 0;
                durable_end = self.wait_for_disk(index).await?;
            }

            bytes += cache::entry_bytes(&entry);
            batch.push((entry, responder));
        }

        self.apply_batch(&mut batch);
        Ok(())
    }

    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<SnapshotBuilder> {
        // A member of an older release may be unable to read the snapshot (protocol V3).
        if is_only_read(self.membership.borrow().version()) {
            return None;
        }

        let is_being_sent = self.snapshots.is_being_read();
        let is_wanted = self.snapshot_wanted.swap(false, Ordering::Relaxed);
        let is_up_to_date = self
            .snapshots
            .current()
            .is_some_and(|current| current.meta.last_log_id == self.applied);

        // openraft never sets `force`, not even when a snapshot is triggered explicitly. So a
        // caller that needs a snapshot despite a transfer sets `snapshot_wanted`.
        if !force {
            // A snapshot may be triggered just after one was built, and openraft does not filter
            // that out.
            if is_up_to_date {
                return None;
            }

            // A newer snapshot would allow the log to be purged beyond the snapshot that a peer is
            // receiving. The peer would then need the newer snapshot too, and might never catch up.
            if is_being_sent && !is_wanted {
                return None;
            }
        }

        // Only one snapshot is written at a time, whether it is built here or sent by the leader.
        let permit = self.snapshots.try_reserve()?;

        // A snapshot that does not fit would take the space that the log needs for deletes.
        let table_bytes = self.table.bytes() as u64;
        let has_room = self.snapshots.on_disk(move |store| Ok(store.has_room(table_bytes))).await;
        if !has_room.unwrap_or(false) {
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
        let owned_meta = meta.clone();
        let SnapshotContent { table, removed } =
            self.snapshots.on_disk(move |store| store.install(&owned_meta, &snapshot)).await?;

        self.table = table;
        self.applied = meta.last_log_id;
        self.publish_membership(Membership { stored: meta.last_membership.clone(), removed });
        let semaphores = self.semaphores.clone();
        let mut update = semaphores.begin_update();
        self.publish();
        update.forget_places();
        drop(update);

        // There are no events for the changes that the snapshot skips, so watchers must resync.
        self.events.restart(self.table.revision() + 1);
        self.waiting_requests.wake_all();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        Ok(self.snapshots.current())
    }
}

/// A copy of the state, which openraft writes as a snapshot in the background while later entries
/// are applied.
pub struct SnapshotBuilder {
    content: SnapshotContent,
    meta: SnapshotMeta,
    store: Arc<SnapshotStore>,
    /// Keeps other snapshots from being written until this one is complete.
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
