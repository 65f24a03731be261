//! Converts the watch stream of a Quorate node to history events.
//!
//! A new stream begins with the current state, in pages that end with `Synced`, and then reports
//! each change. Most of its events become one event of the history. Only the pages are merged,
//! because a history has the whole state in a single event.

use std::sync::Arc;

use anyhow::Context;
use async_trait::async_trait;
use quorate_api::{
    Change, EndReason, Entry, Filter, Holder, Mode, Position, WatchEvent, WatchFrom, WatchRequest,
};
use quorate_client::{ServerClient, ServerWatch};
use tokio::time::Instant;

use super::cp_revision;
use crate::shared::system::Watcher;
use crate::shared::watched::{ChangeKind, WatchedChange, WatcherEvent};

/// Opens a watch of the names and groups with a prefix. It resumes at `after`, or otherwise starts
/// with the current state.
pub async fn open(
    client: &Arc<ServerClient>,
    mode: Mode,
    after: Option<&str>,
    prefix: Option<&str>,
    deadline: Instant,
) -> anyhow::Result<Box<dyn Watcher>> {
    let from = match after {
        None => WatchFrom::Now,
        Some(position) => WatchFrom::Resume(Position::parse(mode, position)?),
    };
    let prefixes = match prefix {
        Some(prefix) => vec![prefix.to_owned()],
        None => Vec::new(),
    };
    let filter =
        Filter { name_prefixes: prefixes.clone(), group_prefixes: prefixes, ..Filter::default() };
    let request = WatchRequest { filter, from, initial: after.is_none() };

    let timeout = deadline.saturating_duration_since(Instant::now());
    let stream = client.watch(mode, &request, timeout).await.context("cannot open a watch")?;
    Ok(Box::new(RegistryWatcher { stream, partial_state: Vec::new() }))
}

struct RegistryWatcher {
    stream: ServerWatch,
    /// The entries of the pages since the last `Synced`. They are kept here, and not in a local
    /// variable, because [`Watcher::next`] must be cancel-safe.
    partial_state: Vec<WatchedChange>,
}

#[async_trait]
impl Watcher for RegistryWatcher {
    async fn next(&mut self) -> (WatcherEvent, Option<String>) {
        loop {
            let message = match self.stream.next().await {
                Ok(message) => message,
                Err(reason) => return (WatcherEvent::Ended { reason: reason.to_string() }, None),
            };

            let position = message.position.as_ref();
            let revision = position.and_then(|position| cp_revision(&position.revision));
            if let Some(event) = self.convert_event(message.event, revision) {
                return (event, position.map(Position::to_string));
            }
        }
    }
}

impl RegistryWatcher {
    /// Returns the history's event for an event of the stream, or `None` if it has none.
    fn convert_event(&mut self, event: WatchEvent, revision: Option<u64>) -> Option<WatcherEvent> {
        match event {
            WatchEvent::State(page) => {
                for entry in &page {
                    self.partial_state.push(entry_change(ChangeKind::Granted, entry));
                }
                None
            }
            WatchEvent::Synced => {
                let entries = std::mem::take(&mut self.partial_state);
                Some(WatcherEvent::State { revision, entries })
            }
            WatchEvent::Change(set) => {
                let changes = set.changes.iter().map(convert_change).collect();
                Some(WatcherEvent::Change { revision: cp_revision(&set.revision), changes })
            }
            WatchEvent::Progress { .. } => Some(WatcherEvent::Progress { revision }),
            WatchEvent::Stalled => Some(WatcherEvent::Stalled),
            WatchEvent::Resync => Some(WatcherEvent::Resync),
            WatchEvent::Overflow => Some(WatcherEvent::Overflow),
            // A history does not record whether an `ap` node is sure that it knows all entries.
            WatchEvent::Sure | WatchEvent::Unsure => None,
        }
    }
}

fn convert_change(change: &Change) -> WatchedChange {
    match change {
        Change::Registered { entry, .. } | Change::Joined { entry } => {
            entry_change(ChangeKind::Granted, entry)
        }
        Change::Updated { entry, .. } => entry_change(ChangeKind::Updated, entry),
        Change::Ended { entry, reason, .. } | Change::Left { entry, reason } => {
            entry_change(convert_end_reason(reason), entry)
        }
        Change::LeaseExpired { lease } => WatchedChange {
            lease: Some(lease.to_string()),
            ..WatchedChange::of_kind(ChangeKind::LeaseExpired)
        },
        Change::Conflict { record } => WatchedChange {
            key: record.name.to_string(),
            owner: record.loser.owner.to_string(),
            token: record.loser.token.to_string(),
            ..WatchedChange::of_kind(ChangeKind::Conflict)
        },
    }
}

fn convert_end_reason(reason: &EndReason) -> ChangeKind {
    match reason {
        EndReason::Given => ChangeKind::Ended,
        EndReason::LeaseExpired => ChangeKind::Expired,
        EndReason::LeaseRevoked => ChangeKind::Revoked,
        EndReason::Conflict { .. } => ChangeKind::Replaced,
    }
}

/// Returns a change of this kind to the entry of a name or of a group's member.
fn entry_change(kind: ChangeKind, entry: &Entry) -> WatchedChange {
    let key = match &entry.holder {
        Holder::Owner(name, _) => name.to_string(),
        Holder::Member(group, _) => group.to_string(),
    };
    WatchedChange {
        kind,
        key,
        of_group: matches!(entry.holder, Holder::Member(..)),
        owner: entry.holder_text().to_owned(),
        token: entry.token.to_string(),
        lease: entry.lease.as_ref().map(ToString::to_string),
    }
}
