//! Watches without a global order: each origin's operations must come in order, and the state must
//! be right at the end.
//!
//! Two operations can end a grant at once, and then nodes differ in which one they report. So an
//! operation may be missing, but the state at the end cannot be right if a change was never
//! reported.

use std::collections::{BTreeMap, BTreeSet};

use super::{WatchFindings, WatchItem, WatcherStream, calls_of};
use crate::analysis::Evidence;
use crate::analysis::faults::Span;
use crate::analysis::grants::AckedGrant;
use crate::analysis::timeline::Timeline;
use crate::run::history::ObjectKey;
use crate::run::watched::{ChangeKind, ChangeRevision, WatchedChange};

/// Number of calls shown for a wrong state.
const LAST_CALLS: usize = 8;

type OperationId<'a> = (&'a str, u64);

/// State of one key, according to a watcher's events.
#[derive(Default)]
struct HeldKey<'a> {
    holders: BTreeSet<(&'a str, &'a str)>,
    /// Owners or members whose last grant has ended.
    gone: BTreeSet<&'a str>,
    /// When the watcher last got an event for the key.
    last_event: u64,
}

impl<'a> HeldKey<'a> {
    fn owners(&self) -> BTreeSet<&'a str> {
        self.holders.iter().map(|(owner, _)| *owner).collect()
    }

    /// Returns whether nodes can show this if the watcher got every event. Unless `whole` is true,
    /// the key may also have holders that the watcher never saw.
    fn allows(&self, shown: &BTreeSet<&str>, of_group: bool, whole: bool) -> bool {
        let owners = self.owners();
        match (of_group, whole) {
            (true, true) => owners == *shown,
            (true, false) => owners.is_subset(shown) && self.ended(&owners).all(|gone| !shown.contains(gone)),
            // Of several coexisting owners, nodes show one.
            (false, true) => shown.is_subset(&owners) && shown.is_empty() == owners.is_empty(),
            (false, false) => {
                (owners.is_empty() || !shown.is_empty()) && self.ended(&owners).all(|gone| !shown.contains(gone))
            }
        }
    }

    fn ended(&self, owners: &BTreeSet<&'a str>) -> impl Iterator<Item = &'a str> {
        self.gone.iter().copied().filter(|owner| !owners.contains(owner))
    }
}

pub(super) fn judge(timeline: &Timeline, streams: &[WatcherStream], found: &mut WatchFindings) {
    for stream in streams {
        check_order(timeline, stream, found);
        if stream.caught_up.is_some() {
            check_final_state(timeline, stream, found);
        }
    }
}

fn check_order(timeline: &Timeline, stream: &WatcherStream, found: &mut WatchFindings) {
    let mut greatest: BTreeMap<&str, u64> = BTreeMap::new();
    let mut reported: BTreeSet<OperationId> = BTreeSet::new();
    for message in &stream.items {
        match message {
            WatchItem::Change { at, revision: ChangeRevision::Operation { origin, number }, changes } => {
                let last = greatest.entry(origin).or_default();
                // Changes are reported at least once, so repetitions are allowed.
                if reported.insert((origin, *number)) && *number < *last {
                    let what =
                        format!("watcher {} received operation {number} of {origin} after {last}", stream.watcher);
                    let calls =
                        changes.iter().flat_map(|change| calls_of(timeline, change.kind, &change.key, &change.token));
                    let key = changes.first().map_or("", |change| &change.key);
                    let span = Span { from: *at, to: *at };
                    found.disordered.push(Evidence::new(key, what, span, calls.collect::<Vec<_>>()));
                }
                *last = (*last).max(*number);
            }
            // A new stream may begin some way before the end of the last one.
            WatchItem::Resumed | WatchItem::Resync => greatest.clear(),
            WatchItem::Change { .. } | WatchItem::Progress { .. } => {}
        }
    }
}

/// Compares the state built from a watcher's events with what the nodes show at the end.
fn check_final_state(timeline: &Timeline, stream: &WatcherStream, found: &mut WatchFindings) {
    let groups = timeline.ops.iter().filter_map(|op| match op.key() {
        ObjectKey::Group(group) => Some(group),
        ObjectKey::Name(_) | ObjectKey::Other => None,
    });
    let groups = groups.collect::<BTreeSet<_>>();
    let mut standing: BTreeMap<(&str, bool), HeldKey> = BTreeMap::new();
    let (mut whole, mut begins_anew) = (true, false);
    for message in &stream.items {
        match message {
            WatchItem::Change { at, changes, .. } => {
                changes.iter().for_each(|change| apply_change(&mut standing, &groups, change, *at));
            }
            // Earlier events no longer count. The whole state follows, and then a position.
            WatchItem::Resync => {
                standing.clear();
                (whole, begins_anew) = (false, true);
            }
            WatchItem::Progress { .. } => whole |= std::mem::take(&mut begins_anew),
            WatchItem::Resumed => begins_anew = false,
        }
    }
    for ((key, of_group), standing) in standing {
        let last_change = timeline.final_from(if of_group { ObjectKey::Group(key) } else { ObjectKey::Name(key) });
        // Changes after the watcher caught up may have come too late for it.
        if last_change.is_none_or(|at| stream.complete_until().is_none_or(|until| at >= until)) {
            continue;
        }
        let shown = if of_group { members_at_end(timeline, key) } else { owner_at_end(timeline, key) };
        // Nobody calls for the end of a lease, so it may have come after the last observation.
        let Some((shown, seen)) = shown.filter(|(_, seen)| *seen > standing.last_event) else { continue };
        found.compared_at_end += 1;
        let owners = standing.owners();
        if !standing.allows(&shown, of_group, whole) {
            let list = |set: &BTreeSet<&str>| match set.is_empty() {
                true => "nobody".to_owned(),
                false => set.iter().copied().collect::<Vec<_>>().join(", "),
            };
            let what = format!(
                "the events of watcher {} add up to {}, but the nodes show {}",
                stream.watcher,
                list(&owners),
                list(&shown)
            );
            let grants = if of_group { &timeline.groups } else { &timeline.names };
            let holds = |grant: &&AckedGrant| owners.contains(grant.owner) || shown.contains(grant.owner);
            // Only the last calls of the owners concerned.
            let calls =
                grants.of(key).iter().filter(holds).flat_map(|grant| {
                    std::iter::once(grant.op).chain(grants.endings_of(grant).map(|ending| ending.op))
                });
            let mut calls = calls.collect::<Vec<_>>();
            calls.sort_unstable();
            let calls = calls.split_off(calls.len().saturating_sub(LAST_CALLS));
            found.wrong_at_end.push(Evidence::new(key, what, Span { from: standing.last_event, to: seen }, calls));
        }
    }
}

fn apply_change<'a>(
    standing: &mut BTreeMap<(&'a str, bool), HeldKey<'a>>,
    groups: &BTreeSet<&str>,
    change: &'a WatchedChange,
    at: u64,
) {
    if matches!(change.kind, ChangeKind::LeaseExpired | ChangeKind::Conflict) {
        return;
    }
    // Hidden, shown and updated keys can be names or groups.
    let of_group = change.kind.is_of_group() || groups.contains(change.key.as_str());
    let HeldKey { holders, gone, last_event } = standing.entry((change.key.as_str(), of_group)).or_default();
    *last_event = at;
    let holder = (change.owner.as_str(), change.token.as_str());
    // When the grant that is shown for an owner ends, the owner's next one is its update.
    if change.kind == ChangeKind::Updated {
        holders.retain(|(owner, _)| *owner != change.owner);
    }
    match change.kind.stands() {
        true => (holders.insert(holder), gone.remove(holder.0)),
        false => (holders.remove(&holder), gone.insert(holder.0)),
    };
    // A state lists one of a name's owners. The end of that one names the next.
    if let Some((owner, token)) = change.current.as_ref().filter(|_| holders.is_empty()) {
        holders.insert((owner, token));
    }
}

/// Returns who holds the name, and since when all nodes have shown that. None: the nodes disagree,
/// or were not observed after the last change.
fn owner_at_end<'a>(timeline: &'a Timeline, name: &str) -> Option<(BTreeSet<&'a str>, u64)> {
    let finals = timeline.final_owners(name);
    let (first, seen) = (finals.first()?.owner, finals.iter().map(|last| last.at).min()?);
    finals.iter().all(|last| last.owner == first).then(|| (first.into_iter().collect(), seen))
}

fn members_at_end<'a>(timeline: &'a Timeline, group: &str) -> Option<(BTreeSet<&'a str>, u64)> {
    let from = timeline.final_from(ObjectKey::Group(group))?;
    let mut last = BTreeMap::new();
    for seen in timeline.views_from(from).filter(|seen| timeline.in_core(seen.node)) {
        let members = seen.view.groups.get(group).map(|members| members.iter().map(String::as_str).collect());
        last.insert(seen.node, (members.unwrap_or_default(), seen.from));
    }
    let mut views = last.into_values();
    let (first, mut seen): (BTreeSet<&str>, u64) = views.next()?;
    for (members, from) in views {
        if members != first {
            return None;
        }
        seen = seen.min(from);
    }
    Some((first, seen))
}
