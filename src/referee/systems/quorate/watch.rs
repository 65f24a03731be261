//! The referee's watches: one stream of events from one of our nodes, as the history records them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use async_trait::async_trait;
use quorate_api::{
    Change, ChangeSet, EndReason, Entry, Filter, Holder, Mode, Position, Revision, Token, WatchEvent, WatchFrom,
    WatchRequest,
};
use quorate_client::{Caller, ServerWatch};

use crate::run::system::Watcher;
use crate::run::watched::{ChangeKind, ChangeRevision, WatchedChange, WatcherEvent};

/// The time until the first event of a watch that reads the whole state again.
const RESYNC_TIMEOUT: Duration = Duration::from_secs(1);

/// Opens a watch of names and groups with a prefix, after a position or from now on.
pub(super) async fn open(
    caller: &Arc<Caller>,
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
    let filter = Filter { name_prefixes: prefixes.clone(), group_prefixes: prefixes, ..Filter::default() };
    let timeout = deadline.saturating_duration_since(Instant::now());
    let stream = caller.watch(mode, &WatchRequest { filter: filter.clone(), from, initial: false }, timeout).await;
    let stream = stream.context("no watch")?;
    Ok(Box::new(RegistryWatcher { caller: caller.clone(), mode, filter, stream, next: NextStep::Read }))
}

struct RegistryWatcher {
    caller: Arc<Caller>,
    mode: Mode,
    filter: Filter,
    stream: ServerWatch,
    next: NextStep,
}

enum NextStep {
    Read,
    /// The node no longer has the events after the position, so the whole state is read again.
    Resync,
    End,
}

#[async_trait]
impl Watcher for RegistryWatcher {
    async fn next(&mut self) -> Option<(WatcherEvent, Option<String>)> {
        if let NextStep::Resync = self.next {
            let request = WatchRequest { filter: self.filter.clone(), from: WatchFrom::Now, initial: true };
            match self.caller.watch(self.mode, &request, RESYNC_TIMEOUT).await {
                Ok(stream) => (self.stream, self.next) = (stream, NextStep::Read),
                Err(why) => return Some(self.end(why.to_string())),
            }
        }
        if let NextStep::End = self.next {
            return None;
        }
        let message = match self.stream.next().await {
            Ok(message) => message,
            Err(why) => return Some(self.end(why.to_string())),
        };
        let position = message.position.as_ref().map(Position::to_string);
        let revision = || match message.position.as_ref()?.revision {
            Revision::Cp(revision) => Some(revision),
            Revision::Ap(_) => None,
        };
        let watched = match message.event {
            WatchEvent::Change(changes) => change_set(self.mode, Arc::unwrap_or_clone(changes)),
            WatchEvent::Progress { .. } | WatchEvent::Synced => WatcherEvent::Progress { revision: revision() },
            WatchEvent::Stalled => WatcherEvent::Stalled,
            WatchEvent::Resync => {
                self.next = NextStep::Resync;
                // The new position is known after the state.
                return Some((WatcherEvent::Resync, None));
            }
            WatchEvent::Overflow => WatcherEvent::Overflow,
            WatchEvent::State(entries) => WatcherEvent::Change {
                revision: ChangeRevision::Local,
                changes: entries.iter().map(existing).collect(),
            },
        };
        Some((watched, position))
    }
}

impl RegistryWatcher {
    fn end(&mut self, why: String) -> (WatcherEvent, Option<String>) {
        self.next = NextStep::End;
        (WatcherEvent::Ended { why }, None)
    }
}

fn change_set(mode: Mode, set: ChangeSet) -> WatcherEvent {
    let revision = match &set.revision {
        Revision::Cp(revision) => ChangeRevision::Number(*revision),
        Revision::Ap(text) => match Token::parse(mode, text) {
            Ok(Token::Ap(of)) => {
                ChangeRevision::Operation { origin: format!("{:x}.{:x}", of.node, of.run), number: of.number }
            }
            Ok(Token::Cp(_)) | Err(_) => ChangeRevision::Local,
        },
    };
    WatcherEvent::Change { revision, changes: set.changes.into_iter().map(change).collect() }
}

fn change(change: Change) -> WatchedChange {
    let holder =
        |entry: Option<Box<Entry>>| entry.map(|entry| (entry.holder_text().to_owned(), entry.token.to_string()));
    let ended_by_lease = |reason: EndReason| reason == EndReason::LeaseExpired;
    match change {
        Change::Registered { entry, current, .. } => of_entry(ChangeKind::Registered, &entry, holder(current)),
        Change::Updated { entry, current, .. } => of_entry(ChangeKind::Updated, &entry, holder(current)),
        Change::Ended { entry, reason, current } => {
            let kind = if ended_by_lease(reason) { ChangeKind::Expired } else { ChangeKind::Ended };
            of_entry(kind, &entry, holder(current))
        }
        Change::Joined { entry } => of_entry(ChangeKind::Joined, &entry, None),
        Change::Left { entry, reason } => {
            let kind = if ended_by_lease(reason) { ChangeKind::LeftExpired } else { ChangeKind::Left };
            of_entry(kind, &entry, None)
        }
        Change::Hidden { entry } => of_entry(ChangeKind::Hidden, &entry, None),
        Change::Shown { entry } => of_entry(ChangeKind::Shown, &entry, None),
        Change::LeaseExpired { lease } => WatchedChange {
            kind: ChangeKind::LeaseExpired,
            key: String::new(),
            owner: String::new(),
            token: String::new(),
            lease: Some(lease.to_string()),
            current: None,
        },
        Change::Conflict { record } => WatchedChange {
            kind: ChangeKind::Conflict,
            key: record.name.to_string(),
            owner: record.loser.owner.to_string(),
            token: record.loser.token.to_string(),
            lease: None,
            current: None,
        },
    }
}

/// Reports an entry of a whole state as if it had just been created.
fn existing(entry: &Entry) -> WatchedChange {
    match entry.holder {
        Holder::Owner(..) => of_entry(ChangeKind::Registered, entry, None),
        Holder::Member(..) => of_entry(ChangeKind::Joined, entry, None),
    }
}

fn of_entry(kind: ChangeKind, entry: &Entry, current: Option<(String, String)>) -> WatchedChange {
    let key = match &entry.holder {
        Holder::Owner(name, _) => name.to_string(),
        Holder::Member(group, _) => group.to_string(),
    };
    let (owner, token) = (entry.holder_text().to_owned(), entry.token.to_string());
    WatchedChange { kind, key, owner, token, lease: entry.lease.as_ref().map(ToString::to_string), current }
}
