//! A watch that fails over to another server, and resumes after the last change that it returned.
//!
//! A watch has no task of its own. [`Watch::next`] opens a stream if there is none, reads one event
//! at a time, and turns it into any number of queued updates. Events carry a *position* in the
//! registry's history, at which the next server can continue.
//!
//! If a server cannot continue there, changes were missed, and the watch has to *resync*. A plain
//! watch can only report that. A watch *with the state* keeps a *view*, which is a copy of the
//! matching entries. It reads all entries again, and returns how they differ from its view.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use hyper::header::HeaderName;
use quorate_api::{
    Change, ChangeSet, Code, Entry, Filter, HeartbeatBody, Holder, Meta, Mode, Position,
    WatchEvent, WatchFrom, WatchMessage, WatchRequest, header,
};
use tokio::time::{Instant, timeout_at};

use super::lag::LagMeter;
use super::stream::{FailoverStream, watch_message};
use super::view::WatchView;
use crate::client::Client;
use crate::error::{Cause, Causes};
use crate::transport::event_stream::WATCH_EVENT_LEN_MAX;
use crate::transport::failover::SEARCH_PAUSE;
use crate::transport::request::{self, PreparedRequest};

/// An update from a [`Watch`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[allow(missing_docs, reason = "each variant describes its fields")]
pub enum WatchUpdate {
    /// A page of the initial state, if it was asked for.
    State(Vec<Entry>),
    /// The initial state is complete. Any later `Synced` means that the state was read again, and
    /// its differences have been returned as a change.
    Synced,
    /// The matching changes of one revision or transaction, or the differences after the state was
    /// read again.
    Change(ChangeSet),
    /// Everything up to the [position](Watch::position) was returned. `cp`: `quorum` says whether
    /// the server reaches a majority.
    Progress { quorum: Option<bool> },
    /// `cp`: the server has no leader, and another server is tried. Changes may be late.
    Stalled,
    /// `ap`: the server may lack entries, because it has just started or is or was partitioned. The
    /// watch moves to a sure server as soon as there is one.
    Unsure,
    /// `ap`: the server is sure again, or the watch has moved to one that is.
    Sure,
    /// Changes were missed. A watch [with the state](Watch::with_state) never returns this.
    Resync,
    /// The stream broke, and has not been resumed yet. No change has been missed so far.
    Interrupted(Cause),
    /// Changes may be more than 4 s late, because the network, the server or this reader is slow.
    /// No change has been missed so far.
    Behind,
    /// The watch is no longer [behind](Self::Behind).
    CaughtUp,
    /// The state is being read again. The entries are stale until [`Synced`](Self::Synced).
    Reloading,
}

/// The reason why a watch has failed permanently.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "each variant describes its fields")]
pub enum WatchError {
    /// The requested position has been compacted, or belongs to another cluster.
    #[error("the history no longer reaches back to {after}")]
    Compacted { after: Position },
    /// The servers reject the watch.
    #[error("{0}")]
    Rejected(Causes),
}

/// A watch of one registry. If its server fails, is too slow or is partitioned, the watch resumes
/// at another server after the last message that it returned.
///
/// The watch returns every change exactly once and in order, as long as the server has the history.
/// In `ap`, only the server process at which the watch started has that history. Without the
/// history, the watch returns [`WatchUpdate::Resync`] or, [with the state](Watch::with_state), the
/// differences.
///
/// Many watches of one client and its clones share a connection. A slow one delays no other.
#[derive(Debug)]
#[must_use = "nothing is sent before `next`"]
pub struct Watch {
    stream: FailoverStream,
    filter: Filter,
    /// True if the watch begins with the state, and keeps a view.
    with_state: bool,
    keeps_name_metas: bool,

    /// The position at which the next server continues.
    from: WatchFrom,
    /// The pages so far, while the state is being read. The view is not touched until they are
    /// complete, so a stream that breaks halfway leaves it consistent.
    pages: Option<Vec<Vec<Entry>>>,
    /// The entries that were returned. `None` until the first state is complete.
    view: Option<WatchView>,
    /// The updates that `next` has not returned yet. `from` and `view` already include them.
    ready: VecDeque<WatchUpdate>,

    /// `ap`: true if the server last reported that it may be missing entries.
    is_unsure: bool,
    /// `cp`: true if the server last reported that changes may be late.
    is_stalled: bool,
    /// True if the current outage has been logged.
    has_warned: bool,
    lag: LagMeter,
    /// The number of streams that were opened so far.
    streams: u64,
    /// True until the current stream has tried to move to the shared stream.
    may_move: bool,
    /// True once a shared stream has dropped the watch, which then keeps a stream of its own.
    was_dropped: bool,
}

impl Client {
    /// Watches changes from now on. Nothing is sent before the first [`Watch::next`].
    pub fn watch(&self, filter: Filter) -> Watch {
        Watch {
            stream: FailoverStream::new(self, WATCH_EVENT_LEN_MAX),
            filter,
            with_state: false,
            keeps_name_metas: true,
            from: WatchFrom::Now,
            pages: None,
            view: None,
            is_unsure: false,
            is_stalled: false,
            has_warned: false,
            lag: LagMeter::default(),
            streams: 0,
            may_move: false,
            was_dropped: false,
            ready: VecDeque::new(),
        }
    }
}

impl Watch {
    /// Begins with the current state, in pages, and keeps a [copy](Watch::entries) of it.
    ///
    /// If changes were missed, the watch reads the state again and returns only the differences.
    /// The reason for a deletion is then a guess. If an entry is absent or expires on an unsure
    /// server, the watch does not report the deletion until a sure server lacks the entry too. A
    /// registry fault therefore causes no spurious "left" and "joined" events.
    pub fn with_state(mut self) -> Self {
        self.with_state = true;
        self.pages = Some(Vec::new());
        self
    }

    /// Keeps trying for this long if the servers reject the watch after it has been open, for
    /// example because its access token is renewed late.
    pub fn with_grace(mut self, grace: Duration) -> Self {
        self.stream.grace = grace;
        self
    }

    /// Extends the grace period for as long as the client has a lease.
    pub(super) fn outlasting_leases(mut self) -> Self {
        self.stream.outlasts_leases = true;
        self
    }

    /// Omits the metadata of names, so that the [copy](Watch::entries) stays small. Members keep
    /// their metadata.
    pub fn without_name_metas(mut self) -> Self {
        self.keeps_name_metas = false;
        self
    }

    /// Starts after the revision of a list or another response. If the history does not go back
    /// that far, the watch fails with [`WatchError::Compacted`].
    pub fn after(mut self, revision: impl Into<Position>) -> Self {
        self.from = WatchFrom::After(revision.into());
        self
    }

    /// Continues after the position of another watch. If the history does not go back that far, or
    /// the position is another cluster's, the watch begins with [`WatchUpdate::Resync`].
    pub fn resume(mut self, position: impl Into<Position>) -> Self {
        self.from = WatchFrom::Resume(position.into());
        self
    }

    /// Returns the position after the last update, from which another watch could resume. Returns
    /// `None` while a state or its differences have been only partly returned.
    pub fn position(&self) -> Option<&Position> {
        // `from` is already past the queued updates, so a watch that resumed there would miss them.
        let has_queued_changes = self
            .ready
            .iter()
            .any(|update| matches!(update, WatchUpdate::Synced | WatchUpdate::Change(_)));
        if has_queued_changes {
            return None;
        }

        match &self.from {
            WatchFrom::Now => None,
            WatchFrom::After(position) | WatchFrom::Resume(position) => Some(position),
        }
    }

    /// Returns the entries of a watch [with the state](Watch::with_state): names, and then members,
    /// in byte order. They are complete from the first [`WatchUpdate::Synced`] on.
    pub fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.view.iter().flat_map(WatchView::entries)
    }

    /// Returns whether the [entries](Watch::entries) are up to date: the watch is
    /// [synced](Watch::is_synced), and not [behind](WatchUpdate::Behind).
    pub fn is_current(&self) -> bool {
        self.is_synced() && !self.lag.is_behind()
    }

    /// Returns whether the state is complete, and the watch is connected to a server that is sure
    /// (`ap`) or reaches a majority (`cp`).
    pub fn is_synced(&self) -> bool {
        let is_complete = self.view.is_some() && self.pages.is_none() && self.position().is_some();
        is_complete && self.stream.is_open() && !self.is_unsure && !self.is_stalled
    }

    /// Changes the filter. A watch [with the state](Watch::with_state) reads the state again, and
    /// returns the differences. Any other watch continues at its position.
    pub fn set_filter(&mut self, filter: Filter) {
        self.filter = filter;
        self.pages = if self.with_state { Some(Vec::new()) } else { None };
        self.stream.close();
    }

    /// Returns how many streams the watch has opened. A server closes a stream when the rights of
    /// its credential change, so each stream may show different entries.
    pub fn streams(&self) -> u64 {
        self.streams
    }

    /// Returns whether some of the entries are absent at the server, which is unsure.
    pub(crate) fn is_holding_back(&self) -> bool {
        self.view.as_ref().is_some_and(WatchView::is_holding_back)
    }

    /// Waits for the next update, even through an outage. Cancel-safe.
    pub async fn next(&mut self) -> Result<WatchUpdate, WatchError> {
        loop {
            if let Some(update) = self.ready.pop_front() {
                return Ok(update);
            }
            if !self.stream.is_open() {
                self.open().await?;
                continue;
            }

            match self.read_event().await {
                Ok(()) => self.report_lag(),
                Err(cause) => {
                    tracing::debug!(%cause, "a watch was interrupted");
                    self.change_server();
                    self.report_interruption(cause);
                }
            }
        }
    }

    /// Like [`Watch::next`], but logs each outage once. The library uses this for its own watches,
    /// whose updates the application never sees.
    pub(crate) async fn next_with_warnings(&mut self) -> Result<WatchUpdate, WatchError> {
        let update = self.next().await?;
        match &update {
            WatchUpdate::Interrupted(cause) => self.warn_once(&cause.to_string()),
            WatchUpdate::Stalled => self.warn_once("the server cannot reach a leader"),
            _ if self.has_warned && self.is_synced() => {
                self.has_warned = false;
                tracing::info!(filter = ?self.filter, "a watch has a server again");
            }
            _ => {}
        }
        Ok(update)
    }

    fn warn_once(&mut self, reason: &str) {
        if !self.has_warned {
            self.has_warned = true;
            tracing::warn!(filter = ?self.filter, "a watch is waiting for a server: {reason}");
        }
    }
}

/// Opening streams.
impl Watch {
    /// Asks one server to open the stream. Fails only if trying further servers cannot help.
    async fn open(&mut self) -> Result<(), WatchError> {
        let request = self.request();
        if let Err(cause) = self.stream.open(request).await {
            return self.on_open_failed(cause);
        }
        self.streams += 1;
        self.may_move = !self.was_dropped;
        self.lag.begin_stream();
        Ok(())
    }

    fn request(&self) -> PreparedRequest {
        // Restart an incomplete state, because pages from two servers would be inconsistent.
        let initial = self.pages.is_some();
        let from = if initial { WatchFrom::Now } else { self.from.clone() };
        let watch = WatchRequest { filter: self.filter.clone(), from, initial };

        let client = self.stream.client();
        let mut request = request::watch(client.mode(), &watch, client.options().timeout);
        request.headers.push((HeaderName::from_static(header::HEARTBEATS), true.to_string()));
        if initial {
            request.headers.push((request::ROWS, true.to_string()));
        }
        request.headers.extend(request::scope_headers(client.mode(), client.options()));
        request
    }

    fn on_open_failed(&mut self, cause: Cause) -> Result<(), WatchError> {
        // The history no longer has the position. That is an error only if the caller has demanded
        // this position with `Watch::after`.
        if let Cause::Rejected { code: Code::RevisionCompacted, .. } = &cause {
            match &self.from {
                WatchFrom::After(after) => {
                    return Err(WatchError::Compacted { after: after.clone() });
                }
                WatchFrom::Resume(_) => {
                    self.from = WatchFrom::Now;
                    self.resync();
                    return Ok(());
                }
                WatchFrom::Now => {}
            }
        }

        self.stream.check_rejection(&cause).map_err(WatchError::Rejected)?;
        self.stream.change_server();
        self.report_interruption(cause);
        Ok(())
    }

    /// Leaves a server at which the stream was open.
    fn change_server(&mut self) {
        self.stream.change_server();

        // In `ap`, the next server would only respond with a resync. Without a position, changes
        // may be missed until the next server responds.
        let needs_state =
            self.pages.is_some() || (self.with_state && self.stream.client().mode() == Mode::Ap);
        if needs_state || self.from == WatchFrom::Now {
            self.resync();
        }
    }

    /// Reads the state again if it was asked for, and otherwise reports that changes were missed.
    fn resync(&mut self) {
        if !self.with_state {
            self.ready.push_back(WatchUpdate::Resync);
            return;
        }

        if self.pages.is_none() {
            self.ready.push_back(WatchUpdate::Reloading);
        }
        self.pages = Some(Vec::new());
        self.stream.close();
    }

    fn report_interruption(&mut self, cause: Cause) {
        if self.stream.take_interruption() {
            self.ready.push_back(WatchUpdate::Interrupted(cause));
        }
    }
}

/// Handling events.
impl Watch {
    /// Handles the next event. Returns without one when the watch falls behind.
    async fn read_event(&mut self) -> Result<(), Cause> {
        let deadline = self.lag.deadline();
        let reading = async {
            if self.stream.finish_move().await {
                self.lag.begin_stream();
            }
            self.stream.next().await
        };
        let event = match deadline {
            Some(deadline) if self.pages.is_none() => {
                let Ok(event) = timeout_at(deadline, reading).await else { return Ok(()) };
                event?
            }
            _ => reading.await?,
        };
        let Some(event) = event else {
            self.was_dropped = true;
            self.stream.close();
            return Ok(());
        };

        if event.event == HeartbeatBody::EVENT {
            let heartbeat = serde_json::from_str(&event.data)
                .map_err(|error| Cause::InvalidResponse(error.to_string()))?;
            self.lag.record(heartbeat, Instant::now());
        } else if let Some(message) = watch_message(self.stream.client().mode(), &event)? {
            self.receive(message);
        }
        Ok(())
    }

    fn report_lag(&mut self) {
        // A watch that is reading the state is already known not to be current.
        if self.pages.is_some() {
            return;
        }
        if let Some(is_behind) = self.lag.update(Instant::now()) {
            let update = if is_behind { WatchUpdate::Behind } else { WatchUpdate::CaughtUp };
            self.ready.push_back(update);
        }
    }

    fn receive(&mut self, WatchMessage { event, position }: WatchMessage) {
        // The client's other requests follow the watch, unless it is about to leave this server.
        self.stream.end_interruption();
        if !matches!(event, WatchEvent::Stalled | WatchEvent::Overflow) {
            self.stream.prefer_server();
        }

        if let Some(position) = position {
            // These two positions are recent, so that the history still has what follows them.
            if matches!(event, WatchEvent::Synced | WatchEvent::Progress { .. }) && self.may_move {
                self.may_move = false;
                self.stream.begin_move(&self.filter, &position);
            }
            self.from = WatchFrom::Resume(position);
        }

        match event {
            WatchEvent::State(entries) => self.on_page(entries),
            WatchEvent::Synced => self.on_synced(),
            WatchEvent::Change(set) => self.on_change(Arc::unwrap_or_clone(set)),
            WatchEvent::Unsure => self.on_unsure(),
            WatchEvent::Sure => self.on_sure(),
            WatchEvent::Progress { quorum } => self.on_progress(quorum),
            WatchEvent::Stalled => self.on_stalled(),
            WatchEvent::Resync => self.resync(),
            // The reader was too slow, but the history may still have what it missed.
            WatchEvent::Overflow => self.change_server(),
        }
    }

    fn on_page(&mut self, mut entries: Vec<Entry>) {
        for entry in &mut entries {
            self.discard_unwanted_meta(entry);
        }
        if let Some(pages) = &mut self.pages {
            pages.push(entries);
        }
    }

    /// Handles a complete state. The first state is queued as it is, and later states as
    /// differences.
    fn on_synced(&mut self) {
        self.stream.reset_backoff();
        self.is_stalled = false;

        // An empty state has no rows, but a caller may wait for its first page.
        let Some(mut pages) = self.pages.take() else { return };
        if pages.is_empty() {
            pages.push(Vec::new());
        }
        debug_assert!(self.with_state, "a watch without the state has collected pages");
        match &mut self.view {
            None => {
                self.view = Some(WatchView::new(pages.iter().flatten().cloned()));
                self.ready.extend(pages.into_iter().map(WatchUpdate::State));
            }
            Some(view) => {
                // Only a sure server proves that an absent entry was deleted.
                let mut changes = view.compare(pages.into_iter().flatten());
                if !self.is_unsure {
                    changes.extend(view.release());
                }
                self.push_derived_changes(changes);
            }
        }
        self.ready.push_back(WatchUpdate::Synced);
    }

    fn on_change(&mut self, mut set: ChangeSet) {
        self.stream.reset_backoff();
        for change in &mut set.changes {
            if let Change::Registered { entry, .. } | Change::Updated { entry, .. } = change {
                self.discard_unwanted_meta(entry);
            }
        }

        // The view drops the changes that the caller knows already, and holds back doubtful ones.
        if let Some(view) = &mut self.view {
            let received = set.changes.into_iter();
            set.changes =
                received.filter_map(|change| view.apply(change, self.is_unsure)).collect();
        }
        if !set.changes.is_empty() {
            self.ready.push_back(WatchUpdate::Change(set));
        }
    }

    fn on_unsure(&mut self) {
        self.stream.start_search(SEARCH_PAUSE);
        if !self.is_unsure {
            self.is_unsure = true;
            self.ready.push_back(WatchUpdate::Unsure);
        }
    }

    fn on_sure(&mut self) {
        self.stream.stop_search();
        if self.is_unsure {
            self.is_unsure = false;
            self.ready.push_back(WatchUpdate::Sure);
        }

        // The deletions that were held back are now certain. But wait until the state is complete,
        // because this server may have entries that the previous server lacked.
        if self.pages.is_none()
            && let Some(view) = &mut self.view
        {
            let deletions = view.release();
            self.push_derived_changes(deletions);
        }
    }

    fn on_progress(&mut self, quorum: Option<bool>) {
        self.is_stalled = quorum == Some(false);
        if !self.is_stalled {
            self.stream.reset_backoff();
        }
        self.ready.push_back(WatchUpdate::Progress { quorum });
    }

    fn on_stalled(&mut self) {
        self.is_stalled = true;
        self.ready.push_back(WatchUpdate::Stalled);

        // Perhaps only this server is partitioned from the leader.
        if self.stream.client().servers().count() > 1 {
            self.change_server();
        }
    }

    fn discard_unwanted_meta(&self, entry: &mut Entry) {
        if !self.keeps_name_metas && matches!(entry.holder, Holder::Owner(..)) {
            entry.meta = Meta::omitted();
        }
    }

    /// Queues changes that the watch has derived itself, at the current position. Without a
    /// position, they get the revision of the first changed entry.
    fn push_derived_changes(&mut self, changes: Vec<Change>) {
        let Some(first) = changes.first() else { return };
        let revision = match &self.from {
            WatchFrom::After(position) | WatchFrom::Resume(position) => position.revision.clone(),
            WatchFrom::Now => {
                let Some(entry) = first.entry() else { return };
                entry.revision.clone()
            }
        };
        self.ready.push_back(WatchUpdate::Change(ChangeSet { revision, changes }));
    }
}
