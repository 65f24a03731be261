//! Simulated watchers (protocol A10). They know nothing about `ap`, and only set and delete keys as
//! the events say. After each step, they must have their node's visible state.

use std::collections::{BTreeMap, BTreeSet};

use quorate_api::{Change, ChangeSet, EndReason, Page, Query, QueryResult, RecordId};
use test_kit::view::{View, kind};

use crate::{Core, Effect, Effects, Incarnation, Now, VersionVector};

/// One watcher for each process, which has watched since the process started.
#[derive(Default)]
pub struct Watchers {
    views: BTreeMap<Incarnation, View>,
    /// The conflict records that each watcher has received.
    records: BTreeMap<Incarnation, BTreeSet<RecordId>>,
    /// The version vector of each process after its last step.
    versions: BTreeMap<Incarnation, VersionVector>,
    /// The kinds of changes that have occurred.
    pub kinds: BTreeSet<String>,
    /// The first error.
    pub wrong: Option<String>,
}

impl Watchers {
    /// Applies the events of one step, and compares the result with the node's state.
    pub fn follow(&mut self, core: &Core, events: &[ChangeSet], effects: &Effects, now: Now) {
        if self.wrong.is_none() {
            let checked =
                self.check_wake_up(core, effects).and_then(|()| self.check(core, events, now));
            self.wrong = checked.err().map(|reason| {
                format!("the watcher of {} after {} ms: {reason}", core.incarnation(), now.ms)
            });
        }
    }

    /// Checks that a step that advances the version vector wakes the requests that wait for a
    /// revision (protocol A8, A11). On an idle node, no later step would wake them.
    fn check_wake_up(&mut self, core: &Core, effects: &Effects) -> Result<(), String> {
        let version = core.version();
        let before = self.versions.entry(core.incarnation()).or_insert_with(|| version.clone());
        if before == version {
            return Ok(());
        }

        before.clone_from(version);
        if !effects.contains(&Effect::Changed) {
            return Err("its node has applied operations without waking any request".to_owned());
        }
        Ok(())
    }

    fn check(&mut self, core: &Core, events: &[ChangeSet], now: Now) -> Result<(), String> {
        let view = self.views.entry(core.incarnation()).or_default();
        let records = self.records.entry(core.incarnation()).or_default();

        for change in events.iter().flat_map(|event| &event.changes) {
            view.apply(change)?;
            check_reason(change)?;
            self.kinds.insert(kind(change));
            if let Change::Conflict { record } = change
                && !records.insert(record.id.clone())
            {
                return Err(format!("it got {record:?} twice"));
            }
        }

        if records.len() != core.map().records.count() {
            return Err(format!(
                "it got {} records of {}",
                records.len(),
                core.map().records.count()
            ));
        }

        // The events lag behind the lists while a large lease is being recounted (protocol A10).
        if core.map().grants.is_recounting() { Ok(()) } else { view.compare(&listed(core, now)) }
    }
}

/// Checks that only an entry with a lease ends because of its lease. While a server is unsure, a
/// client keeps the entries that are reported as expired.
fn check_reason(change: &Change) -> Result<(), String> {
    if let Change::Ended { entry, reason, .. } | Change::Left { entry, reason } = change
        && matches!(reason, EndReason::LeaseExpired | EndReason::LeaseRevoked)
        && entry.lease.is_none()
    {
        return Err(format!("it got {change:?} for an entry without a lease"));
    }
    Ok(())
}

/// Returns the entries that a node lists.
pub fn listed(core: &Core, now: Now) -> View {
    let page = || Page { limit: usize::MAX, ..Page::default() };
    let members = core.map().grants.groups().keys();
    let members =
        members.map(|group| Query::Members { group: group.clone(), page: page(), node: None });

    let list = |query| match core.query(&query, false, now) {
        QueryResult::Entries { entries, next: None } => entries,
        other => panic!("{other:?}"),
    };
    members.chain([Query::Names { page: page() }]).flat_map(list).collect()
}
