//! Connects the protocol's core to the rest of the server. [`GossipRuntime`] has three jobs: it
//! runs the core, wakes the requests that wait for the core, and keeps the clock mark on disk.
//!
//! The [`Core`] is a state machine without I/O. It changes in *steps*, each of which handles a
//! command, a peer's message or a timer tick. A step returns *events* for watchers, and *effects*
//! such as "send this message", which [`GossipRuntime::step`] carries out:
//!
//! ```text
//! lock the core -> run the step -> publish a view -> append the step's events to the feed
//! unlock        -> wake the watchers -> send messages, and wake the waiting requests
//! ```
//!
//! Lookups and lists read the latest [`View`], and so never wait for a step. The lock is never held
//! across an await. A request that has to wait, such as a read for an operation that has not
//! arrived, sleeps on one of the runtime's signals until an effect wakes it.
//!
//! The *clock mark* is an upper bound on the timestamps that this node has issued, from which the
//! clock can continue after a restart. [`clock_mark`] has the file, and this module writes it in
//! the background, normally half a minute before the clock would reach it.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, RwLock, RwLockReadGuard};
use std::time::Duration;

use arc_swap::{ArcSwap, Guard};
use quorate_api::{ChangeSet, NodeId};
use quorate_gossip::{
    ArbiterResponse, Channel, Core, Effect, Effects, Envelope, Message, Now, PING_PERIOD_MS,
    VersionVector, View,
};
use tokio::sync::{Notify, watch};
use tokio::task::AbortHandle;
use tokio::time::Instant;

use super::clock_mark::{self, ClockMark};
use super::send_queue::SendQueue;
use super::waiters::{OperationWaiters, PeerRequests};
use crate::env::Env;
use crate::feed::Feed;

/// A peer is late if the last ping that it has acknowledged is this old. The next pong is then
/// overdue by 150 ms.
const LATE_AFTER_MS: u64 = PING_PERIOD_MS + 150;
/// The time that requests wait for one write of the clock mark.
const MARK_TIMEOUT: Duration = Duration::from_millis(500);
/// The interval at which a waiting request checks the clock mark.
const MARK_POLL_PERIOD: Duration = Duration::from_millis(1);

/// The state that the tasks, the registry and the node's handle share.
///
/// - Events are appended to `feed` under the lock of `core`, so that the feed and the core agree on
///   the event numbers.
/// - `view` is replaced under that lock too, so that no response, event or message reveals a change
///   that a later read could miss.
/// - Effects are carried out after that lock is released, because some of them read the core.
pub struct GossipRuntime {
    core: RwLock<Core>,
    view: ArcSwap<View>,
    env: Env,
    /// The reading of the boot clock at which the core's time was zero.
    started_ms: u64,
    /// The connections to the peers.
    pub peers: RwLock<BTreeMap<NodeId, PeerConnections>>,
    /// Notified when operations were applied, or when the set of visible entries has changed.
    pub registry_changed: Notify,
    /// Notified when the core has unfinished work, and must tick again immediately.
    pub tick_wanted: Notify,
    /// The reads that wait until this node has applied an operation.
    operation_waiters: OperationWaiters,
    /// Notified when a peer has confirmed operations, or is considered down.
    pub peer_confirmed: Notify,
    /// The events for watchers. Empty until somebody watches.
    pub feed: Feed<ChangeSet>,
    /// The interval between progress events.
    pub progress_every: Duration,
    /// True once the node has stopped, which ends all watches and prevents new connections.
    pub is_stopped: watch::Sender<bool>,
    /// Notified when this node has become sure or unsure. An *unsure* node may be missing live
    /// entries, for example because it cannot reach a majority (protocol A15).
    pub certainty_changes: watch::Sender<()>,
    /// The reads that wait to learn what peers have applied.
    pub quorum_reads: PeerRequests<(NodeId, VersionVector)>,
    /// The registrations that wait for the arbiter, the node that reserves a name (protocol A16).
    pub inquiries: PeerRequests<ArbiterResponse>,
    /// The file of the clock mark. Only the thread that writes the file takes this lock.
    mark: Mutex<ClockMark>,
    /// The clock mark, or a higher value if the last write of the mark has failed. It only grows. A
    /// response waits until this has reached the command's timestamp, so a restarted node's clock
    /// is past every write that it has acknowledged, unless the disk had failed or hung.
    covered_timestamp: AtomicU64,
    /// The time at which the write of the mark began, if one is in progress.
    mark_write_started: Mutex<Option<Instant>>,
}

/// The connections to a peer. They are closed when this is dropped.
pub struct PeerConnections {
    pub addr: String,
    /// The queue of the connection for [`Channel::Operations`].
    pub operations: SendQueue,
    /// The queue of the connection for [`Channel::Sync`].
    pub sync: SendQueue,
    /// Notified when the peer has dialled this node, and so is worth dialling again.
    pub has_dialled: watch::Sender<()>,
    pub tasks: Vec<AbortHandle>,
}

impl Drop for PeerConnections {
    fn drop(&mut self) {
        self.tasks.iter().for_each(AbortHandle::abort);
    }
}

impl GossipRuntime {
    pub fn new(
        core: Core,
        mark: ClockMark,
        env: Env,
        feed: Feed<ChangeSet>,
        progress_every: Duration,
    ) -> Self {
        let covered_timestamp = AtomicU64::new(mark.durable());
        Self {
            view: ArcSwap::from_pointee(View::of(&core)),
            core: RwLock::new(core),
            started_ms: env.clock.boot_ms(),
            peers: RwLock::default(),
            registry_changed: Notify::new(),
            tick_wanted: Notify::new(),
            operation_waiters: OperationWaiters::default(),
            peer_confirmed: Notify::new(),
            feed,
            progress_every,
            is_stopped: watch::Sender::new(false),
            quorum_reads: PeerRequests::new(env.random()),
            inquiries: PeerRequests::new(env.random()),
            certainty_changes: watch::Sender::new(()),
            mark: Mutex::new(mark),
            covered_timestamp,
            mark_write_started: Mutex::default(),
            env,
        }
    }

    /// Changes the core, and publishes its view. A change that has effects or events needs
    /// [`Self::step`] instead.
    pub fn change_core(&self, change: impl FnOnce(&mut Core)) {
        let mut core = self.core.write().expect("no panic while held");
        change(&mut core);
        self.view.store(Arc::new(View::of(&core)));
    }

    /// Returns the entries as the last change has left them, without waiting for the current one.
    pub fn view(&self) -> Guard<Arc<View>> {
        self.view.load()
    }

    /// Locks the core for reading.
    pub fn read_core(&self) -> RwLockReadGuard<'_, Core> {
        self.core.read().expect("no panic while held")
    }

    /// Returns the time as the core sees it: since this runtime's start, and on the wall clock.
    pub fn now(&self) -> Now {
        // A pause between the two readings must not make the wall clock look ahead, because the
        // hybrid clock would keep that lead.
        let wall = self.env.clock.wall();
        let boot = self.env.clock.boot();
        Now {
            ms: boot.as_millis() as u64 - self.started_ms,
            wall_ms: wall.as_millis() as u64,
            extra_us: (boot.subsec_micros() % 1_000) as u16,
            wall_extra_us: (wall.subsec_micros() % 1_000) as u16,
        }
    }

    /// Does one step of the core, and carries out its effects.
    pub fn step<T>(self: &Arc<Self>, work: impl FnOnce(&mut Core, Now, &mut Effects) -> T) -> T {
        let mut effects = Effects::new();
        let (result, has_events) = {
            let mut core = self.core.write().expect("no panic while held");
            let result = core.step(self.now(), &mut effects, work);
            let events = core.take_events();

            // The view comes first, because a watcher that is awake finds an event immediately.
            self.view.store(Arc::new(View::of(&core)));

            let has_events = !events.is_empty();
            if has_events {
                // Append under the lock, so that the feed and the core agree on the event numbers.
                self.feed.append(events);
            }
            (result, has_events)
        };

        // Watchers and peers are notified only now that the core is unlocked.
        if has_events {
            self.feed.publish();
        }
        for effect in effects {
            self.apply_effect(effect);
        }
        result
    }

    /// Enables events in the core, which produces none before the first watch.
    pub fn start_events(&self) {
        if self.read_core().makes_events() {
            return;
        }

        // Check again, because another watch may have taken the write lock first.
        self.change_core(|core| {
            if !core.makes_events() {
                core.start_events();
                self.feed.restart(core.position().next);
            }
        });
    }

    fn apply_effect(self: &Arc<Self>, effect: Effect) {
        match effect {
            Effect::Send { to, relay, message } => self.send(to, &Envelope { relay, message }),
            Effect::Unfinished => self.tick_wanted.notify_one(),
            Effect::Changed => {
                self.registry_changed.notify_waiters();
                if !self.operation_waiters.is_empty() {
                    self.operation_waiters.wake(self.read_core().version());
                }
            }
            Effect::Confirmed => self.peer_confirmed.notify_waiters(),
            Effect::Certainty => {
                // Another thread's step may have appended events without publishing them yet. A
                // watcher must get those before it learns that the node is sure.
                self.feed.publish();
                self.certainty_changes.send_replace(());
            }
            Effect::Applied { from, read, version } => {
                self.quorum_reads.deliver(read, (from, version))
            }
            Effect::Reserved { inquiry, response } => self.inquiries.deliver(inquiry, response),
        }
    }

    /// Queues a message for a peer. A full queue drops it: the requester will retry.
    fn send(&self, to: NodeId, envelope: &Envelope) {
        self.send_over(envelope.message.channel(), to, envelope);

        // On a lossy network, one TCP connection often stalls for over a second, but two rarely
        // stall together. A late peer therefore gets each heartbeat over the second connection too
        // (protocol A1). Pongs are copied as well as pings: if this node's connection stalls, it
        // also holds up the pongs for the peer's pings, and the peer would mark this node as down.
        let is_heartbeat = matches!(envelope.message, Message::Ping(_) | Message::Pong { .. });
        if is_heartbeat && self.is_late(to) {
            self.send_over(Channel::Sync, to, envelope);
        }
    }

    /// Returns whether a peer's next pong is overdue, or the peer has never responded.
    fn is_late(&self, peer: NodeId) -> bool {
        let Some(responded_ms) = self.responded_ms(peer) else { return true };
        responded_ms + LATE_AFTER_MS < self.now().ms
    }

    fn send_over(&self, channel: Channel, to: NodeId, envelope: &Envelope) {
        let peers = self.peers.read().expect("no panic while held");
        let Some(peer) = peers.get(&to) else { return };
        let queue = match channel {
            Channel::Operations => peer.operations.clone(),
            Channel::Sync => peer.sync.clone(),
        };
        drop(peers);

        // Sending encodes the message, which may be large, so the lock is released first.
        queue.send(envelope);
    }

    /// Returns the send time of the last ping that the peer acknowledged directly.
    pub fn responded_ms(&self, peer: NodeId) -> Option<u64> {
        self.read_core().contacts().responded_ms(peer)
    }

    /// Returns this incarnation, and the temporary state that it still holds. Tests check that an
    /// idle node has none.
    #[cfg(feature = "injected-bugs")]
    pub fn leftovers(&self) -> (quorate_gossip::Incarnation, quorate_gossip::insight::Leftovers) {
        let core = self.read_core();
        let mut leftovers = quorate_gossip::insight::leftovers(&core);
        if !(self.operation_waiters.is_empty()
            && self.quorum_reads.is_empty()
            && self.inquiries.is_empty())
        {
            leftovers.local.push("waiting requests");
        }
        (core.incarnation(), leftovers)
    }

    /// Waits until this node has applied `wanted`. Returns false on timeout.
    pub async fn await_applied(&self, wanted: &VersionVector, until: Instant) -> bool {
        if self.view().has_applied(wanted) {
            return true;
        }

        loop {
            let mut waiter = {
                // Add the waiter under the lock, so that it cannot miss an operation.
                let core = self.read_core();
                let Some(missing) = core.map().first_missing(wanted) else { return true };
                self.operation_waiters.add(missing)
            };
            if !waiter.wait(until).await {
                return false;
            }
        }
    }
}

/// The clock mark on disk.
impl GossipRuntime {
    /// Waits until the clock mark covers this timestamp, which it nearly always does already. Gives
    /// up if the disk fails or hangs, and before the deadline, because `ap` must stay available.
    pub async fn await_clock_mark(self: &Arc<Self>, timestamp: u64, deadline: Instant) {
        while timestamp > self.covered_timestamp.load(Ordering::Acquire) {
            self.keep_mark_ahead(timestamp);

            // The timeout counts from the start of the write, so that a hanging disk delays only
            // the first requests.
            let is_hanging =
                self.mark_write_started().is_some_and(|started| started.elapsed() >= MARK_TIMEOUT);
            // A timer may fire a period late, so there has to be time left for two.
            let is_out_of_time = Instant::now() + 2 * MARK_POLL_PERIOD >= deadline;
            if is_hanging || is_out_of_time {
                return;
            }

            // Polling is enough, because the mark is normally written long before it is needed.
            tokio::time::sleep(MARK_POLL_PERIOD).await;
        }
    }

    /// Starts writing a higher mark if `timestamp` is close to the current one. Does not wait for
    /// the disk.
    pub fn keep_mark_ahead(self: &Arc<Self>, timestamp: u64) {
        if !clock_mark::is_due(timestamp, self.covered_timestamp.load(Ordering::Acquire)) {
            return;
        }

        // Only one write is in progress at a time, so that a hanging disk blocks only one thread.
        let mut started = self.mark_write_started();
        if started.is_some() {
            return;
        }
        *started = Some(Instant::now());

        let runtime = Arc::clone(self);
        self.env.threads.spawn_blocking(Box::new(move || {
            runtime.write_mark(timestamp);
            *runtime.mark_write_started() = None;
        }));
    }

    fn mark_write_started(&self) -> MutexGuard<'_, Option<Instant>> {
        self.mark_write_started.lock().expect("no panic while held")
    }

    /// Writes a mark that is ahead of this timestamp. Blocks until the disk has responded.
    fn write_mark(&self, timestamp: u64) {
        // Another write may have finished since the caller checked.
        let mut mark = self.mark.lock().expect("no panic while held");
        let previous = self.covered_timestamp.load(Ordering::Acquire);
        if !clock_mark::is_due(timestamp, previous) {
            return;
        }

        // `ap` stays available if the write fails. Without a mark, a restarted node relies on its
        // wall clock and its peers.
        let covered = match mark.raise(&*self.env.disk, timestamp, self.now().wall_ms) {
            Ok(()) => mark.durable(),
            Err(error) => {
                tracing::error!("cannot write the clock mark: {error}");
                // Retry in half a minute instead of on every write, because the disk may be full.
                clock_mark::mark_for(timestamp)
            }
        };
        debug_assert!(covered > previous, "the mark moves from {previous} to {covered}");
        self.covered_timestamp.store(covered, Ordering::Release);
    }
}
