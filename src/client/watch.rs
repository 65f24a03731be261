//! A watch that continues at another server, after the last change that it returned.

use std::collections::VecDeque;
use std::sync::Arc;

use quorate_api::{
    ChangeSet, Code, CodeKind, Entry, Filter, Position, WatchEvent, WatchFrom, WatchMessage, WatchRequest,
};

use super::client::Client;
use super::error::{Cause, Causes};
use super::request::{self, PreparedRequest};
use super::stream::{FailoverStream, WATCH_EVENT_LEN_MAX, watch_message};

/// An update from a [`Watch`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchUpdate {
    /// A page of the initial state, if it was asked for.
    State(Vec<Entry>),
    /// The initial state is complete.
    Synced,
    Change(ChangeSet),
    /// Everything up to the [position](Watch::position) was returned. `cp`: `quorum` says whether
    /// the server reaches a majority.
    Progress {
        quorum: Option<bool>,
    },
    /// `cp`: the server has no leader, and another server is tried. Changes may be late.
    Stalled,
    /// Changes were missed, because the history does not go back far enough. If the initial state
    /// was asked for, it follows again.
    Resync,
    /// The stream broke, and no server has continued it yet. Nothing is missed so far.
    Interrupted(Cause),
}

/// Why a watch has ended for good.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WatchError {
    /// The history does not go back to the position that was asked for, or is another cluster's.
    #[error("the history no longer reaches back to {after}")]
    Compacted { after: Position },
    /// The server rejects the watch.
    #[error("{0}")]
    Rejected(Causes),
}

/// A watch of one registry. If its server fails, is too slow or is cut off, it continues at another
/// one after the last message that it returned.
///
/// `cp` returns every change exactly once and in order, or [`WatchUpdate::Resync`]. `ap` returns
/// changes at least once, in order for each run of a node, or [`WatchUpdate::Resync`].
#[derive(Debug)]
pub struct Watch {
    stream: FailoverStream,
    filter: Filter,
    with_state: bool,
    /// The position at which the next server continues.
    from: WatchFrom,
    /// The initial state is complete, or was not asked for.
    is_synced: bool,
    ready: VecDeque<WatchUpdate>,
}

impl Client {
    /// Watches changes from now on. Nothing is sent before the first [`Watch::next`].
    pub fn watch(&self, filter: Filter) -> Watch {
        Watch {
            stream: FailoverStream::new(self, WATCH_EVENT_LEN_MAX),
            filter,
            with_state: false,
            from: WatchFrom::Now,
            is_synced: true,
            ready: VecDeque::new(),
        }
    }
}

impl Watch {
    /// Begins with the present state, in pages.
    pub fn with_state(mut self) -> Self {
        self.with_state = true;
        self.is_synced = false;
        self
    }

    /// Begins after the revision of a list or another answer. If the history does not go back that
    /// far, the watch fails with [`WatchError::Compacted`].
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

    /// Returns the position after the last update, at which another watch could continue.
    pub fn position(&self) -> Option<&Position> {
        match &self.from {
            WatchFrom::Now => None,
            WatchFrom::After(position) | WatchFrom::Resume(position) => Some(position),
        }
    }

    /// Waits for the next update, also while no server can be reached. May be cancelled without
    /// loss.
    pub async fn next(&mut self) -> Result<WatchUpdate, WatchError> {
        loop {
            if let Some(update) = self.ready.pop_front() {
                return Ok(update);
            }
            if !self.stream.is_open() {
                let request = self.request();
                if let Err(cause) = self.stream.open(request).await {
                    self.open_failed(cause)?;
                }
                continue;
            }
            let mode = self.stream.client().mode();
            match self.stream.next().await.and_then(|event| watch_message(mode, &event)) {
                Ok(Some(message)) => self.receive(message),
                Ok(None) => {}
                Err(cause) => {
                    tracing::debug!(%cause, "a watch was interrupted");
                    self.change_server();
                    self.report_interruption(cause);
                }
            }
        }
    }

    fn request(&self) -> PreparedRequest {
        // Pages of the state from two servers would not fit together.
        let from = if self.is_synced { self.from.clone() } else { WatchFrom::Now };
        let watch = WatchRequest { filter: self.filter.clone(), from, initial: !self.is_synced };
        let client = self.stream.client();
        request::watch(client.mode(), &watch, client.options().timeout)
    }

    fn receive(&mut self, WatchMessage { event, position }: WatchMessage) {
        self.stream.end_interruption();
        if !matches!(event, WatchEvent::Stalled | WatchEvent::Overflow) {
            self.stream.prefer_server();
        }
        if let Some(position) = position {
            self.from = WatchFrom::Resume(position);
        }
        match event {
            WatchEvent::State(entries) => self.ready.push_back(WatchUpdate::State(entries)),
            WatchEvent::Synced => {
                self.is_synced = true;
                self.stream.reset_backoff();
                self.ready.push_back(WatchUpdate::Synced);
            }
            WatchEvent::Change(changes) => {
                self.stream.reset_backoff();
                self.ready.push_back(WatchUpdate::Change(Arc::unwrap_or_clone(changes)));
            }
            WatchEvent::Progress { quorum } => {
                if quorum != Some(false) {
                    self.stream.reset_backoff();
                }
                self.ready.push_back(WatchUpdate::Progress { quorum });
            }
            WatchEvent::Stalled => {
                self.ready.push_back(WatchUpdate::Stalled);
                // Perhaps only this server is cut off.
                if self.stream.client().servers().count() > 1 {
                    self.change_server();
                }
            }
            WatchEvent::Sure | WatchEvent::Unsure => {}
            WatchEvent::Resync => self.resync(),
            // The reader was too slow, but the history may still have what it missed.
            WatchEvent::Overflow => self.change_server(),
        }
    }

    /// Reports that changes were missed, and reads the state again if it was asked for.
    fn resync(&mut self) {
        self.ready.push_back(WatchUpdate::Resync);
        if self.with_state {
            self.is_synced = false;
            self.stream.close();
        }
    }

    fn change_server(&mut self) {
        self.stream.change_server();
        if !self.is_synced {
            self.ready.push_back(WatchUpdate::Resync);
        } else if self.from == WatchFrom::Now {
            // Without a position, changes may be missed until the next server answers.
            self.resync();
        }
    }

    fn open_failed(&mut self, cause: Cause) -> Result<(), WatchError> {
        if let Cause::Rejected { code, .. } = &cause {
            match (code, &self.from, code.row().kind) {
                (Code::RevisionCompacted, WatchFrom::After(after), _) => {
                    return Err(WatchError::Compacted { after: after.clone() });
                }
                (Code::RevisionCompacted, WatchFrom::Resume(_), _) => {
                    self.from = WatchFrom::Now;
                    self.resync();
                    return Ok(());
                }
                (_, _, CodeKind::Rejection | CodeKind::Refusal) => {
                    return Err(WatchError::Rejected(self.stream.causes(cause)));
                }
                (_, _, CodeKind::Deferral | CodeKind::Failure) => {}
            }
        }
        self.stream.change_server();
        self.report_interruption(cause);
        Ok(())
    }

    fn report_interruption(&mut self, cause: Cause) {
        if self.stream.report_interruption() {
            self.ready.push_back(WatchUpdate::Interrupted(cause));
        }
    }
}
