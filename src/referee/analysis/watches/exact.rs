//! Watches with numbered changes: every watcher must receive each revision once, in order, without
//! gaps, and with the same content.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use super::{WatchFindings, WatchItem, WatcherStream, calls_of};
use crate::analysis::Evidence;
use crate::analysis::faults::Span;
use crate::analysis::grants::AckedGrant;
use crate::analysis::timeline::Timeline;
use crate::run::watched::{ChangeKind, ChangeRevision, WatchedChange};

/// Changes of a revision, as far as they must be the same for every watcher.
type Content<'a> = BTreeSet<(ChangeKind, &'a str, &'a str, &'a str)>;

pub(super) fn judge(timeline: &Timeline, streams: &[WatcherStream], found: &mut WatchFindings) {
    let revisions = Revisions::of(timeline, streams, found);
    for stream in streams {
        // A watcher that has caught up must know what any watcher knew by then.
        let owed = stream.complete_until().map_or(0, |until| revisions.known_by(until));
        check_watcher(stream, owed, &revisions, found);
    }
}

/// Revisions that watchers must receive.
struct Revisions<'a> {
    timeline: &'a Timeline<'a>,
    /// Revisions that were reported to watchers of all keys, with the time of the first report.
    reported: BTreeMap<u64, (Content<'a>, u64)>,
    /// Acknowledged grants that those watchers did not receive, by revision, which is their token.
    unreported: BTreeMap<u64, &'a AckedGrant<'a>>,
}

impl<'a> Revisions<'a> {
    fn of(timeline: &'a Timeline<'a>, streams: &'a [WatcherStream<'a>], found: &mut WatchFindings) -> Self {
        let mut revisions = Self { timeline, reported: BTreeMap::new(), unreported: BTreeMap::new() };
        for stream in streams.iter().filter(|stream| stream.prefix.is_none()) {
            for (at, revision, changes) in stream.changes() {
                let ChangeRevision::Number(number) = revision else { continue };
                let content = content(changes);
                let differs = match revisions.reported.entry(*number) {
                    Entry::Vacant(unknown) => {
                        unknown.insert((content, at));
                        false
                    }
                    Entry::Occupied(mut known) => {
                        let (known, first) = known.get_mut();
                        *first = at.min(*first);
                        *known != content
                    }
                };
                if differs {
                    let what = format!("revision {number} was reported differently to watcher {}", stream.watcher);
                    found.untrue.push(revisions.evidence(*number, Some(at), what));
                }
            }
        }
        let names = timeline.names.all().map(|grant| (ChangeKind::Registered, grant));
        let groups = timeline.groups.all().map(|grant| (ChangeKind::Joined, grant));
        for (kind, grant) in names.chain(groups).filter(|(_, grant)| grant.fresh) {
            let Ok(revision) = grant.token.parse::<u64>() else { continue };
            match revisions.reported.get(&revision) {
                Some((reported, _)) if reported.contains(&(kind, grant.key, grant.owner, grant.token)) => {}
                Some((_, at)) => {
                    let what =
                        format!("revision {revision} granted it to {}, but the event says otherwise", grant.owner);
                    let span = Span { from: grant.acked.min(*at), to: grant.acked.max(*at) };
                    found.untrue.push(Evidence::new(grant.key, what, span, [grant.op]));
                }
                None => drop(revisions.unreported.insert(revision, grant)),
            }
        }
        revisions
    }

    fn known_by(&self, until: u64) -> u64 {
        self.reported.iter().filter(|(_, (_, first))| *first < until).map(|(number, _)| *number).max().unwrap_or(0)
    }

    /// Describes a revision as evidence, with its calls and the time from its first report until
    /// `reported`, if it was reported.
    fn evidence(&self, revision: u64, reported: Option<u64>, what: String) -> Evidence {
        let known = self.reported.get(&revision);
        let unreported = self.unreported.get(&revision);
        let first = known.map(|(_, first)| *first).or(unreported.map(|grant| grant.acked));
        let from = first.or(reported).unwrap_or_default();
        let span = Span { from, to: reported.unwrap_or(from).max(from) };
        let changes = known.iter().flat_map(|(content, _)| content);
        let mut calls =
            changes.flat_map(|(kind, key, _, token)| calls_of(self.timeline, *kind, key, token)).collect::<Vec<_>>();
        calls.extend(unreported.map(|grant| grant.op));
        let key = known.and_then(|(content, _)| content.first()).map(|(_, key, ..)| *key);
        Evidence::new(key.or(unreported.map(|grant| grant.key)).unwrap_or_default(), what, span, calls)
    }
}

fn content(changes: &[WatchedChange]) -> Content<'_> {
    let entries = changes.iter().filter(|change| !change.key.is_empty());
    entries.map(|change| (change.kind, change.key.as_str(), change.owner.as_str(), change.token.as_str())).collect()
}

fn check_watcher(stream: &WatcherStream, owed: u64, revisions: &Revisions, found: &mut WatchFindings) {
    let watcher = stream.watcher;
    let mut reported: BTreeSet<u64> = BTreeSet::new();
    let mut last: Option<u64> = None;
    let mut bookmark = 0;
    // Revision after which everything must be reported without a gap.
    let mut from: Option<u64> = None;
    let gaps = |from: Option<u64>, to: u64, reported: &BTreeSet<u64>, found: &mut WatchFindings| {
        let Some(from) = from.filter(|from| *from < to) else { return };
        let wanted = |content: &Content| content.iter().any(|(_, key, _, _)| stream.wants(key));
        let changes =
            revisions.reported.range(from + 1..=to).filter(|(_, (content, _))| wanted(content)).map(|(at, _)| at);
        let grants =
            revisions.unreported.range(from + 1..=to).filter(|(_, grant)| stream.wants(grant.key)).map(|(at, _)| at);
        for revision in changes.chain(grants).filter(|revision| !reported.contains(revision)) {
            let what = format!("watcher {watcher} never received revision {revision}");
            found.missed.push(revisions.evidence(*revision, None, what));
        }
    };
    for message in &stream.items {
        match message {
            WatchItem::Change { at, revision: ChangeRevision::Number(number), .. } => {
                let _ = from.get_or_insert(number.saturating_sub(1));
                let evidence = |what: &str| {
                    let what = format!("watcher {watcher} received revision {number} {what}");
                    revisions.evidence(*number, Some(*at), what)
                };
                if !reported.insert(*number) {
                    found.repeated.push(evidence("twice"));
                } else if let Some(last) = last.filter(|last| number < last) {
                    found.disordered.push(evidence(&format!("after {last}")));
                } else if *number <= bookmark {
                    let what = format!("after the stream had reported progress up to {bookmark}");
                    found.disordered.push(evidence(&what));
                }
                last = last.max(Some(*number));
            }
            WatchItem::Change { .. } | WatchItem::Resumed => {}
            WatchItem::Progress { revision } => {
                bookmark = bookmark.max(revision.unwrap_or(0));
                from = from.or(*revision);
            }
            WatchItem::Resync => {
                gaps(from.take(), last.unwrap_or(0).max(bookmark), &reported, found);
                (last, bookmark) = (None, 0);
            }
        }
    }
    gaps(from, last.unwrap_or(0).max(bookmark).max(owed), &reported, found);
}
