//! A single-machine registry: a table behind a lock, with a history of changes. Its clock never
//! advances.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard};

use async_trait::async_trait;
use quorate_api::{
    Action, ChangeSet, Entry, FailureReason, Filter, Holder, KeepAliveReply, Mode, Name, Outcome,
    PAGE_LIMIT_MAX, Page, Position, Provenance, Query, QueryResult, Rejection, Reply, Revision,
    Subject, Token, UnixMillis, WatchEvent, WatchFrom, WatchMessage, WatchRequest,
};
use quorate_table::{Command, Events, Table, Write};
use tokio::time::Instant;

use crate::feed::{Feed, Reader};
use crate::registry::{
    CommandFailure, CommandOptions, KeepAlive, QueryFailure, QueryOptions, Registry, WatchFailure,
    WatchItem, WatchStream, look_up_each,
};

const HISTORY_LEN: usize = 10_000;

/// The registry for tests that need the real rules of the table, but no replication.
///
/// The events of a command are published under the table's lock. The history therefore has them in
/// the order of their revisions, and a new watch neither misses nor repeats an event.
pub struct Reference {
    table: Mutex<Table>,
    feed: Feed<ChangeSet>,
    /// True if it rejects all queries, like a node without a majority.
    pub isolated: AtomicBool,
}

impl Default for Reference {
    fn default() -> Self {
        Self {
            table: Mutex::default(),
            feed: Feed::new(1, HISTORY_LEN),
            isolated: AtomicBool::new(false),
        }
    }
}

impl Reference {
    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock().unwrap()
    }

    /// Runs `work` on the table, and publishes the events.
    fn with<T>(&self, work: impl FnOnce(&mut Table, &mut Events) -> T) -> Reply<T> {
        let mut table = self.table();
        let mut events = Events::default();
        let value = work(&mut table, &mut events);
        self.feed.append(events.change_sets);
        self.feed.publish();
        Reply { value, revision: Revision::Cp(table.revision()), provenance: Provenance::default() }
    }
}

fn command(action: Action) -> Command {
    Command::new(action, 1, UnixMillis(1_600_000_000_000))
}

/// Applies a command to the table, as if Raft had just committed it.
fn carry_out(
    table: &mut Table,
    call: &CommandOptions,
    action: Action,
    events: &mut Events,
) -> Outcome {
    let log_command =
        Write::new(vec![command(action)], call.by.as_ref(), call.epoch.clone()).into();
    table.apply_log_command(&log_command, events).remove(0).outcome
}

#[async_trait]
impl Registry for Reference {
    fn mode(&self) -> Mode {
        Mode::Cp
    }

    async fn execute(
        &self,
        action: Action,
        call: &CommandOptions,
    ) -> Result<Reply<Outcome>, CommandFailure> {
        let action = match action {
            Action::CreateLease { lease: None, ttl_ms, credential } => {
                let chosen = format!("lease-{}", self.table().revision() + 1).parse().unwrap();
                Action::CreateLease { lease: Some(chosen), ttl_ms, credential }
            }
            action => action,
        };

        Ok(self.with(|table, events| carry_out(table, call, action, events)))
    }

    async fn query(
        &self,
        query: Query,
        call: &QueryOptions,
    ) -> Result<Reply<QueryResult>, QueryFailure> {
        if self.isolated.load(Ordering::Relaxed) {
            return Err(QueryFailure(FailureReason::NoQuorum));
        }

        let table = self.table();
        let revision = Revision::Cp(table.revision());

        // No other node could be ahead of this one, so the read does not wait for a revision.
        if let Some(Position { revision: Revision::Cp(least), .. }) = &call.min_revision
            && *least > table.revision()
        {
            return Err(QueryFailure(FailureReason::Behind { applied: revision }));
        }

        Ok(Reply { value: table.query(&query), revision, provenance: Provenance::default() })
    }

    async fn look_up(
        &self,
        names: &[Name],
        options: &QueryOptions,
    ) -> Result<Reply<Vec<Option<Entry>>>, QueryFailure> {
        // Any query fails in the same cases.
        self.query(Query::Groups { page: Page::default() }, options).await?;

        let table = self.table();
        let value = look_up_each(names, |query| table.query(query));
        let revision = Revision::Cp(table.revision());
        Ok(Reply { value, revision, provenance: Provenance::default() })
    }

    async fn batch(
        &self,
        actions: Vec<Action>,
        call: &CommandOptions,
    ) -> Result<Reply<Vec<Outcome>>, CommandFailure> {
        Ok(self.with(|table, events| {
            actions.into_iter().map(|action| carry_out(table, call, action, events)).collect()
        }))
    }

    async fn keep_alive(
        &self,
        keep: KeepAlive,
        _: &CommandOptions,
    ) -> Result<Reply<Vec<Result<KeepAliveReply, Rejection>>>, CommandFailure> {
        Ok(self.with(|table, _| {
            let kept = |(lease, tokens)| {
                Ok(table.keep_alive_reply(&table.renewable(lease, keep.by.as_ref())?, tokens))
            };
            keep.each().map(kept).collect()
        }))
    }

    async fn watch(
        &self,
        watch: WatchRequest,
        _: Instant,
    ) -> Result<Box<dyn WatchStream>, WatchFailure> {
        // The lock is held to the end, so that no event falls between the state and the reader.
        let table = self.table();
        let (first, next) = self.feed.bounds();

        // A watch can resume only if the history still has the event after its position.
        let next = match watch.from {
            WatchFrom::Now => next,
            WatchFrom::After(Position { revision: Revision::Cp(after), .. })
            | WatchFrom::Resume(Position { revision: Revision::Cp(after), .. })
                if after + 1 >= first =>
            {
                after + 1
            }
            WatchFrom::After(_) | WatchFrom::Resume(_) => {
                return Err(WatchFailure::Compacted { oldest: Revision::Cp(first) });
            }
        };

        let mut waiting = Vec::new();
        if watch.initial {
            waiting.push(WatchMessage {
                event: WatchEvent::State(all(&table, &watch.filter)),
                position: None,
            });
            waiting.push(WatchMessage {
                event: WatchEvent::Synced,
                position: Some(Revision::Cp(table.revision()).into()),
            });
            waiting.reverse();
        }

        let mut reader = self.feed.reader(&watch.filter);
        reader.seek(next);
        Ok(Box::new(MemoryWatch { reader, waiting }))
    }

    fn has_ended(&self, holder: &Holder, token: Token) -> bool {
        let table = self.table();
        let entry = match holder {
            Holder::Owner(name, _) => table.name(name),
            Holder::Member(group, member) => table.member(group, member),
        };
        entry.is_none_or(|entry| entry.token != token)
    }

    async fn ready(&self, _: Instant) -> Result<(), FailureReason> {
        Ok(())
    }
}

/// Returns all entries in one page. This registry is never large.
fn all(table: &Table, filter: &Filter) -> Vec<Entry> {
    let page = Page { limit: PAGE_LIMIT_MAX, ..Page::default() };
    let entries = |query: Query| match table.query(&query) {
        QueryResult::Entries { entries, next: None } => entries,
        other => panic!("{other:?}"),
    };

    let mut found = entries(Query::Names { page: page.clone() });
    if let QueryResult::Groups { groups, .. } = table.query(&Query::Groups { page: page.clone() }) {
        for group in groups {
            found.extend(entries(Query::Members {
                group: group.group,
                page: page.clone(),
                node: None,
            }));
        }
    }

    found.retain(|entry| filter.wants(Subject::of(&entry.holder)));
    found
}

/// A watch of a [`Reference`]: the initial state, if it was requested, and then the events.
struct MemoryWatch {
    reader: Reader,
    /// Messages to send before the reader's, in reverse order.
    waiting: Vec<WatchMessage>,
}

#[async_trait]
impl WatchStream for MemoryWatch {
    async fn next_item(&mut self) -> Option<WatchItem> {
        if let Some(message) = self.waiting.pop() {
            return Some(WatchItem::Own(message));
        }

        loop {
            let Ok(events) = self.reader.read(1) else {
                return Some(WatchItem::Own(WatchMessage {
                    event: WatchEvent::Overflow,
                    position: None,
                }));
            };
            let Some(event) = events.first() else {
                self.reader.changed().await;
                continue;
            };

            // The watch's filter may leave nothing of the event.
            let position = || event.content.revision.clone().into();
            if let Some(item) = self.reader.select(event, position) {
                return Some(item);
            }
        }
    }
}
