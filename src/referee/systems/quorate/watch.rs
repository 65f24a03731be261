//! Converts the watch stream of a Quorate node to history events.

use std::sync::Arc;

use anyhow::Context;
use async_trait::async_trait;
use quorate_api::{
    Change, EndReason, Entry, Filter, Holder, Mode, Position, Revision, WatchEvent, WatchFrom,
    WatchRequest,
};
use quorate_client::{ServerClient, ServerWatch};
use tokio::time::Instant;

use crate::shared::system::Watcher;
use crate::shared::watched::{ChangeKind, WatchedChange, WatcherEvent};

/// Opens a watch of the names and groups with a prefix. It resumes at `after`, or otherwise starts
/// with the current state.
pub async fn open(
    caller: &Arc<ServerClient>,
    mode: Mode,
    after: Option<&str>,
    prefix: Option<&str>,
    deadline: Instant,
) -> anyhow::Result<Box<dyn Watcher>> {
    let from = match after {
        None => WatchFrom::Now,
        Some(position) => WatchFrom::Resume(Position::parse(mode, position)?),
    };
    let prefixes = prefix.map(|prefix| vec![prefix.to_owned()]).unwrap_or_default();
    let filter =
        Filter { name_prefixes: prefixes.clone(), group_prefixes: prefixes, ..Filter::default() };
    let timeout = deadline.saturating_duration_since(Instant::now());
    let stream =
        caller.watch(mode, &WatchRequest { filter, from, initial: after.is_none() }, timeout).await;
    Ok(Box::new(RegistryWatcher {
        stream: stream.context("cannot open a watch")?,
        pages: Vec::new(),
    }))
}

struct RegistryWatcher {
    stream: ServerWatch,
    /// Entries of a state that is not complete yet.
    pages: Vec<WatchedChange>,
}

#[async_trait]
impl Watcher for RegistryWatcher {
    async fn next(&mut self) -> (WatcherEvent, Option<String>) {
        loop {
            let message = match self.stream.next().await {
                Ok(message) => message,
                Err(reason) => return (WatcherEvent::Ended { reason: reason.to_string() }, None),
            };
            let revision =
                message.position.as_ref().and_then(|position| number(&position.revision));
            let watched = match message.event {
                WatchEvent::State(entries) => {
                    self.pages
                        .extend(entries.iter().map(|entry| of_entry(ChangeKind::Granted, entry)));
                    continue;
                }
                WatchEvent::Synced => {
                    WatcherEvent::State { revision, entries: std::mem::take(&mut self.pages) }
                }
                WatchEvent::Change(set) => {
                    let changes = set.changes.iter().map(change).collect();
                    WatcherEvent::Change { revision: number(&set.revision), changes }
                }
                WatchEvent::Progress { .. } => WatcherEvent::Progress { revision },
                WatchEvent::Stalled => WatcherEvent::Stalled,
                WatchEvent::Sure | WatchEvent::Unsure => continue,
                WatchEvent::Resync => WatcherEvent::Resync,
                WatchEvent::Overflow => WatcherEvent::Overflow,
            };
            return (watched, message.position.as_ref().map(Position::to_string));
        }
    }
}

fn number(revision: &Revision) -> Option<u64> {
    match revision {
        Revision::Cp(revision) => Some(*revision),
        Revision::Ap(_) => None,
    }
}

fn change(change: &Change) -> WatchedChange {
    match change {
        Change::Registered { entry, .. } | Change::Joined { entry } => {
            of_entry(ChangeKind::Granted, entry)
        }
        Change::Updated { entry, .. } => of_entry(ChangeKind::Updated, entry),
        Change::Ended { entry, reason } | Change::Left { entry, reason } => {
            of_entry(end(reason), entry)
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

fn end(reason: &EndReason) -> ChangeKind {
    match reason {
        EndReason::Given => ChangeKind::Ended,
        EndReason::LeaseExpired => ChangeKind::Expired,
        EndReason::LeaseRevoked => ChangeKind::Revoked,
        EndReason::Conflict { .. } => ChangeKind::Replaced,
    }
}

fn of_entry(kind: ChangeKind, entry: &Entry) -> WatchedChange {
    let (key, of_group) = match &entry.holder {
        Holder::Owner(name, _) => (name.to_string(), false),
        Holder::Member(group, _) => (group.to_string(), true),
    };
    let owner = entry.holder_text().to_owned();
    let token = entry.token.to_string();
    let lease = entry.lease.as_ref().map(ToString::to_string);
    WatchedChange { kind, key, of_group, owner, token, lease }
}
