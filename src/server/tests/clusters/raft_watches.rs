//! Helpers for watches on a `cp` cluster, and a reader that checks their events.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_api::injected_bugs::InjectedBugs;
use quorate_api::{
    Change, ChangeSet, Consistency, Entry, Filter, Holder, Page, Query, QueryResult, Revision,
    WatchEvent, WatchFrom, WatchMessage, WatchRequest,
};
use tokio::time::Instant;

use super::raft::query_call;
use crate::internals::injected_bugs::BuggyRegistry;
use crate::internals::raft::RaftNode;
use crate::internals::{Registry, WatchFailure, WatchStream};

pub const TIMEOUT: Duration = Duration::from_secs(30);

/// Opens a watch of all entries. With `initial`, it begins with the current state.
pub async fn begin(
    node: &RaftNode,
    from: WatchFrom,
    initial: bool,
) -> Result<Box<dyn WatchStream>, WatchFailure> {
    let watch = WatchRequest { filter: Filter::default(), from, initial };
    node.registry.watch(watch, Instant::now() + TIMEOUT).await
}

/// Returns the next message of a watch, or `None` if the watch has ended.
pub async fn next(watch: &mut Box<dyn WatchStream>) -> Option<WatchMessage> {
    tokio::time::timeout(TIMEOUT, watch.next()).await.expect("a message in time")
}

/// Returns the number of a `cp` revision.
pub fn number(revision: &Revision) -> u64 {
    let Revision::Cp(number) = revision else { panic!("{revision:?}") };
    *number
}

/// Returns the cluster's current revision, by a linearizable read.
pub async fn revision(node: &RaftNode) -> u64 {
    let query = Query::Groups { page: Page::default() };
    let reply =
        node.registry.query(query, &query_call(Consistency::Linearizable, 20_000)).await.unwrap();
    number(&reply.revision)
}

/// Returns all names, by linearizable reads of all pages.
pub async fn names(node: &RaftNode) -> Vec<Entry> {
    let mut all = Vec::new();
    let mut page = Page { limit: 1000, ..Page::default() };
    loop {
        let query = Query::Names { page: page.clone() };
        let reply = node
            .registry
            .query(query, &query_call(Consistency::Linearizable, 20_000))
            .await
            .unwrap();
        let QueryResult::Entries { entries, next } = reply.value else {
            panic!("expected a list of entries")
        };

        all.extend(entries);
        match next {
            Some(next) => page.after = Some(next),
            None => return all,
        }
    }
}

/// Applies an event to a state.
pub fn fold(state: &mut BTreeMap<Holder, Entry>, event: &ChangeSet) {
    for change in &event.changes {
        match change {
            Change::Registered { entry, previous, .. } => {
                // The key includes the owner, so an entry that was taken over must be removed.
                state.remove(&previous.as_deref().unwrap_or(entry).holder);
                state.insert(entry.holder.clone(), entry.clone());
            }
            Change::Updated { entry, .. } | Change::Joined { entry } => {
                state.insert(entry.holder.clone(), entry.clone());
            }
            Change::Ended { entry, .. } | Change::Left { entry, .. } => {
                state.remove(&entry.holder);
            }
            other => panic!("{other:?}"),
        }
    }
}

/// A reader that reads all events from any node, and remembers its position.
#[derive(Default)]
pub struct Reader {
    pub events: Vec<Arc<ChangeSet>>,
    /// The revision after which the next watch resumes.
    pub position: u64,
    /// The bugs to inject into the nodes that this reader watches.
    pub bugs: InjectedBugs,
}

impl Reader {
    /// Opens a watch that resumes after this reader's position.
    pub async fn watch(&self, node: &RaftNode) -> Box<dyn WatchStream> {
        let from = WatchFrom::After(Revision::Cp(self.position).into());
        let watch = WatchRequest { filter: Filter::default(), from, initial: false };
        BuggyRegistry::cp(node.registry.clone(), self.bugs)
            .watch(watch, Instant::now() + TIMEOUT)
            .await
            .unwrap()
    }

    /// Records a message of a watch. Anything but a change or a sign of life fails the test.
    pub fn take(&mut self, message: WatchMessage) {
        match message.event {
            WatchEvent::Change(event) => self.events.push(event),
            WatchEvent::Progress { .. } | WatchEvent::Stalled => {}
            other => panic!("{other:?} at {}", self.position),
        }

        if let Some(position) = message.position {
            self.position = number(&position.revision);
        }
    }

    /// Reads from a node until this reader has reached a revision.
    pub async fn read_until(&mut self, node: &RaftNode, revision: u64) {
        let mut watch = self.watch(node).await;
        while self.position < revision {
            let message = next(&mut watch).await.expect("the watch should stay open");
            self.take(message);
        }
    }

    /// Checks that every revision came once and in order, with all acknowledged entries.
    pub fn verdict(&self, last: u64, acknowledged: &BTreeMap<u64, Entry>) -> Result<(), String> {
        let mut expected = 1;
        for event in &self.events {
            if number(&event.revision) != expected {
                return Err(format!(
                    "revision {} came where {expected} was due",
                    number(&event.revision)
                ));
            }

            // A registration that was acknowledged at this revision must be the event's only
            // change.
            if let Some(entry) = acknowledged.get(&expected) {
                let [
                    Change::Registered { entry: received, .. }
                    | Change::Updated { entry: received, .. },
                ] = &event.changes[..]
                else {
                    return Err(format!("{event:?} at a registration"));
                };
                if received != entry {
                    return Err(format!("received {received:?}, acknowledged was {entry:?}"));
                }
            }

            expected += 1;
        }

        if expected != last + 1 {
            return Err(format!("received up to {}, not {last}", expected - 1));
        }
        Ok(())
    }
}
