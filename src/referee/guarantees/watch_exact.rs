//! With totally ordered writes, a watcher receives every change exactly once and in order (protocol
//! C1, C10).
//!
//! The expected events are derived from the client operations, so a change is reported as missing
//! even if no watcher received it. A grant's revision is its fencing token. The response to a
//! deletion has no revision, but the fencing tokens granted before and after it give bounds.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use super::{Guarantee, GuaranteeId, GuaranteeResult, Violation};
use crate::analysis::faults::{Span, ns};
use crate::analysis::grants::{AckedGrant, GrantEnd};
use crate::analysis::horizons::{Horizons, was_killed};
use crate::analysis::leased;
use crate::analysis::timeline::Timeline;
use crate::analysis::watches::{WatchedSlot, WatcherLog, describe, key_of, watchers};
use crate::analysis::words::{plural, seconds};
use crate::shared::history::{EndResult, Operation};
use crate::shared::watched::{ChangeKind, QUIET, WatchedChange, WatcherEvent};

pub const GUARANTEE: Guarantee = Guarantee {
    id: GuaranteeId::WatchExact,
    title: "Watchers get each change once, in order",
    rule: "A watcher starts from a correct state. It then receives every creation and deletion of \
        the watched keys exactly once, in order, with the right owner, fencing token and reason, \
        even if it resumes at another server. It receives nothing that did not happen, and all \
        entries of a lease are deleted in one event.",
    case: ("change", "changes"),
    applies: |run| run.capabilities.watch && run.guarantees.one_order,
    guaranteed: |guarantees| guarantees.one_order,
    check,
};

/// A watcher's events from one full state until the next, across any number of streams.
struct Segment<'t> {
    watcher: &'t WatcherLog<'t>,
    /// The arrival time of the state. `from` is its revision.
    began: u64,
    from: u64,
    state: &'t [WatchedChange],
    /// Time, revision and changes of each event that came in order.
    events: Vec<(u64, u64, &'t [WatchedChange])>,
    /// The revision up to which the watcher should have all changes. `until` is when it reached
    /// that revision.
    position: u64,
    until: u64,
    /// All changes before this time must have reached the watcher, because its stream then went
    /// idle.
    caught_up: Option<u64>,
}

/// Bounds on revisions, derived from the fencing tokens of acknowledged grants.
struct Revisions {
    /// The highest fencing token so far, sorted by response time.
    acked: Vec<(u64, u64)>,
    /// The lowest fencing token from then on, sorted by invocation time.
    invoked: Vec<(u64, u64)>,
}

/// The changes that really happened, according to the operations, the views and all watchers.
struct Truth<'t> {
    timeline: &'t Timeline<'t>,
    revisions: Revisions,
    /// Acknowledged grants with their revisions.
    grants: Vec<(u64, WatchedSlot<'t>, &'t AckedGrant<'t>)>,
    /// Successful deletions. Those with a fencing token come first, and each part is sorted by
    /// response time.
    ends: Vec<(WatchedSlot<'t>, &'t GrantEnd<'t>)>,
    /// When each leased grant was known to be gone, by key and fencing token.
    over: HashMap<(&'t str, &'t str), u64>,
    /// The changes that any watcher received, with that watcher's id, by revision.
    reported: BTreeMap<u64, Vec<(&'t WatchedChange, u64)>>,
    /// The first revision that was reported to delete each grant, by key and fencing token.
    ended: HashMap<(&'t str, &'t str), u64>,
}

fn check(timeline: &Timeline) -> GuaranteeResult {
    let watchers = watchers(timeline);
    let mut result = GuaranteeResult::default();
    let segments: Vec<Segment> =
        watchers.iter().flat_map(|log| segments(timeline, log, &mut result)).collect();
    let truth = Truth::of(timeline, &segments);
    for segment in &segments {
        let mut check =
            SegmentCheck { truth: &truth, segment, result: &mut result, detected: HashSet::new() };
        check.state();
        let standing = check.replay();
        check.owed(&standing);
    }
    let (continued, resyncs) = resumptions(timeline, &watchers);
    if continued <= resyncs {
        result.doubt =
            Some("too few streams resumed from the position of the previous stream".to_owned());
    }
    let streams = plural(continued, "stream");
    result.note = Some(format!(
        "{streams} resumed, and {resyncs} needed a resync although the server had not restarted"
    ));
    result
}

/// Counts the streams that resumed, and those that demanded a `resync` although their node had
/// never lost its history. A node that always demanded a resync would pass trivially.
fn resumptions(timeline: &Timeline, watchers: &[WatcherLog]) -> (usize, usize) {
    let mut continued = 0;
    let mut resyncs = 0;
    for pair in watchers.iter().flat_map(|watcher| watcher.events.windows(2)) {
        match (pair[0].event, pair[1].event) {
            (_, WatcherEvent::Resync)
                if was_killed(timeline, pair[1].node, Span { from: 0, to: pair[1].at }) => {}
            (_, WatcherEvent::Resync) => resyncs += 1,
            (
                WatcherEvent::Begun { after: Some(_), .. },
                WatcherEvent::Progress { .. } | WatcherEvent::Change { .. },
            ) => {
                continued += 1;
            }
            _ => {}
        }
    }
    (continued, resyncs)
}

/// Splits a watcher's events at each full state, and reports events that are out of order.
fn segments<'t>(
    timeline: &Timeline,
    watcher: &'t WatcherLog<'t>,
    result: &mut GuaranteeResult,
) -> Vec<Segment<'t>> {
    let mut all: Vec<Segment> = Vec::new();
    for received in &watcher.events {
        let at = received.at;
        if let WatcherEvent::State { revision: Some(from), entries } = received.event {
            let from = *from;
            let state = entries.as_slice();
            let events = Vec::new();
            all.push(Segment {
                watcher,
                began: at,
                from,
                state,
                events,
                position: from,
                until: at,
                caught_up: None,
            });
        }
        let Some(segment) = all.last_mut() else { continue };
        match received.event {
            WatcherEvent::Change { revision: Some(revision), changes }
                if *revision > segment.position =>
            {
                segment.events.push((at, *revision, changes));
                segment.position = *revision;
                segment.until = at;
            }
            WatcherEvent::Change { revision, changes } => {
                let revision = revision.unwrap_or(0);
                let position = segment.position;
                for change in changes {
                    let got = format!(
                        "{watcher} got {} as revision {revision} at {}",
                        describe(change),
                        seconds(at)
                    );
                    let text = format!(
                        "{got}, although it had already received everything up to revision \
                         {position}"
                    );
                    let calls = WatchedSlot::of(change).calls(timeline, &change.token);
                    result.add(Some(Violation::new(
                        key_of(change),
                        text,
                        Span { from: segment.until, to: at },
                        calls,
                    )));
                }
            }
            WatcherEvent::Progress { revision: Some(revision) } if *revision > segment.position => {
                segment.position = *revision;
                segment.until = at;
            }
            WatcherEvent::CaughtUp => {
                let quiet = Span { from: at.saturating_sub(ns(QUIET)), to: at };
                if !timeline.stalls.touch(quiet) {
                    segment.caught_up = Some(quiet.from);
                    segment.until = at;
                }
            }
            _ => {}
        }
    }
    all
}

impl Revisions {
    fn of(grants: &[(u64, WatchedSlot, &AckedGrant)]) -> Self {
        let mut acked: Vec<_> =
            grants.iter().map(|(token, _, grant)| (grant.acked, *token)).collect();
        let mut invoked: Vec<_> =
            grants.iter().map(|(token, _, grant)| (grant.invoked, *token)).collect();
        acked.sort_unstable();
        invoked.sort_unstable();
        (1..acked.len()).for_each(|at| acked[at].1 = acked[at].1.max(acked[at - 1].1));
        (1..invoked.len())
            .rev()
            .for_each(|at| invoked[at - 1].1 = invoked[at - 1].1.min(invoked[at].1));
        Self { acked, invoked }
    }

    /// Returns the lowest possible revision of a request that was sent at the given time.
    fn least(&self, sent: u64) -> u64 {
        self.acked[..self.acked.partition_point(|(at, _)| *at < sent)]
            .last()
            .map_or(1, |(_, token)| token.saturating_add(1))
    }

    /// Returns the highest possible revision of a change that had happened by the given time.
    fn greatest(&self, by: u64) -> u64 {
        let later = self.invoked.get(self.invoked.partition_point(|(at, _)| *at <= by));
        later.map_or(u64::MAX, |(_, token)| token.saturating_sub(1))
    }
}

impl<'t> Truth<'t> {
    fn of(timeline: &'t Timeline<'t>, segments: &[Segment<'t>]) -> Self {
        let mut grants = Vec::new();
        let mut ends = Vec::new();
        for (index, of_group) in [(&timeline.names, false), (&timeline.groups, true)] {
            for grant in index.all().filter(|grant| grant.fresh) {
                let slot = WatchedSlot { key: grant.key, member: of_group.then_some(grant.owner) };
                grants.extend(grant.token.parse::<u64>().map(|token| (token, slot, grant)));
            }
            let keys: BTreeSet<&str> =
                index.keys().chain(index.all_indeterminate().map(|asked| asked.key)).collect();
            for end in keys.into_iter().flat_map(|key| index.endings(key)) {
                if let Operation::Unregister { result, .. } | Operation::Leave { result, .. } =
                    timeline.ops[end.call].operation
                    && *result == Some(EndResult::Now)
                {
                    ends.push((WatchedSlot { key: end.key, member: end.member }, end));
                }
            }
        }
        ends.sort_by_key(|(_, end)| (end.token().is_none(), end.acked));
        let horizons = Horizons::of(timeline);
        let mut over = HashMap::new();
        for lease in leased::all(timeline).values() {
            let revoked = lease.history.revoked.and_then(|revoked| Some(revoked.acked?.1));
            let responded = revoked
                .into_iter()
                .chain(lease.history.reported_ended.map(|ended| ended.time))
                .min();
            for leased in &lease.grants {
                let seen =
                    leased.last_seen(timeline, &horizons).into_iter().map(|[_, next]| next.at);
                over.extend(
                    seen.chain(responded)
                        .min()
                        .map(|at| ((leased.grant.key, leased.grant.token), at)),
                );
            }
        }
        let mut reported = BTreeMap::<u64, Vec<(&WatchedChange, u64)>>::new();
        let mut ended = HashMap::new();
        for segment in segments {
            for (_, revision, changes) in &segment.events {
                let known = reported.entry(*revision).or_default();
                for change in changes.iter().filter(|change| !change.key.is_empty()) {
                    if !known.iter().any(|(other, _)| *other == change) {
                        known.push((change, segment.watcher.id));
                    }
                    if change.kind.ends() {
                        ended
                            .entry((change.key.as_str(), change.token.as_str()))
                            .or_insert(*revision);
                    }
                }
            }
        }
        Self { timeline, revisions: Revisions::of(&grants), grants, ends, over, reported, ended }
    }

    /// Returns whether the operations can explain this deletion at the given revision and time.
    fn explains_end(&self, change: &WatchedChange, revision: u64, at: u64) -> bool {
        let timeline = self.timeline;
        let slot = WatchedSlot::of(change);
        let lease = change.lease.as_deref().and_then(|id| timeline.leases.get(id));
        let has_revision = |sent: u64, acked: Option<u64>| {
            let greatest = acked.map_or(u64::MAX, |acked| self.revisions.greatest(acked));
            sent < at && (self.revisions.least(sent)..=greatest).contains(&revision)
        };
        let revoked = lease.and_then(|lease| lease.revoked);
        match change.kind {
            ChangeKind::Ended => slot.grants(timeline).endings(slot.key).iter().any(|end| {
                let is_meant = end.member == slot.member
                    && end.token().is_none_or(|token| token == change.token);
                let is_call = timeline.ops[end.call].operation.lease().is_none();
                is_call && is_meant && !end.came_late && has_revision(end.span.from, end.acked)
            }),
            ChangeKind::Revoked => revoked.is_some_and(|revoked| {
                has_revision(revoked.invoked, revoked.acked.map(|(_, acked)| acked))
            }),
            ChangeKind::Expired | ChangeKind::LeaseExpired => {
                let response = revoked
                    .and_then(|revoked| revoked.acked)
                    .map(|(at, _)| &timeline.run.events[at].operation);
                let was_revoked = matches!(
                    response,
                    Some(Operation::Revoke { result: Some(EndResult::Now), .. })
                );
                !was_revoked && lease.is_some_and(|lease| lease.due() <= at)
            }
            // The workload never takes over a name or changes metadata.
            _ => false,
        }
    }
}

struct SegmentCheck<'t, 'j> {
    truth: &'t Truth<'t>,
    segment: &'t Segment<'t>,
    result: &'j mut GuaranteeResult,
    /// The keys and fencing tokens already reported. One wrong event can fail several checks, but
    /// is reported only once.
    detected: HashSet<(&'t str, &'t str)>,
}

impl<'t> SegmentCheck<'t, '_> {
    /// Adds a violation about a grant. `text` follows the watcher's name.
    fn report_violation(
        &mut self,
        slot: WatchedSlot<'t>,
        token: &'t str,
        span: Span,
        text: String,
    ) {
        if self.detected.insert((slot.key, token)) {
            let text = format!("{} {text}", self.segment.watcher);
            let calls = slot.calls(self.truth.timeline, token);
            self.result.violations.push(Violation::new(slot.key, text, span, calls));
        }
    }

    /// Records a violation for a change that had happened by `since`, but was never delivered.
    fn missed(&mut self, slot: WatchedSlot<'t>, token: &'t str, since: u64, what: String) {
        self.result.cases += usize::from(!self.detected.contains(&(slot.key, token)));
        let span = Span { from: since, to: self.segment.until.max(since) };
        self.report_violation(slot, token, span, format!("never got {what}"));
    }

    /// Returns whether the segment has to include everything that had happened by that time.
    fn reaches(&self, by: u64) -> bool {
        let segment = self.segment;
        self.truth.revisions.greatest(by) <= segment.position
            || segment.caught_up.is_some_and(|at| by <= at)
    }

    /// Checks that the state has the grants of its revision, and no others.
    fn state(&mut self) {
        let truth = self.truth;
        let segment = self.segment;
        let timeline = truth.timeline;
        let span = Span::at(segment.began);
        let got = format!("got a state of revision {} at {}", segment.from, seconds(segment.began));
        self.result.cases += segment.state.len();
        for entry in segment.state {
            let slot = WatchedSlot::of(entry);
            let grants = slot.grants(timeline);
            let has_response =
                grants.of(slot.key).iter().filter(|grant| grant.token == entry.token).any(
                    |grant| {
                        let ends = grants
                            .endings_of(grant)
                            .filter(|end| end.token().is_some() || end.span.from > grant.acked);
                        ends.filter_map(|end| end.acked)
                            .any(|acked| truth.revisions.greatest(acked) <= segment.from)
                    },
                );
            let is_reported = truth
                .ended
                .get(&(slot.key, entry.token.as_str()))
                .is_some_and(|end| *end <= segment.from);
            let is_later = entry.token.parse::<u64>().is_ok_and(|token| token > segment.from);
            let reason = segment.watcher.cannot_get(timeline, entry);
            let reason =
                reason.or((has_response || is_reported).then_some("that grant had been deleted"));
            if let Some(reason) = reason.or(is_later.then_some("that grant came later")) {
                self.report_violation(
                    slot,
                    &entry.token,
                    span,
                    format!("{got} with {} (token {}), but {reason}", entry.owner, entry.token),
                );
            }
        }
        let has: HashSet<_> =
            segment.state.iter().map(|entry| (entry.key.as_str(), entry.token.as_str())).collect();
        let made = truth
            .grants
            .iter()
            .filter(|(token, slot, _)| *token <= segment.from && segment.watcher.wants(slot.key));
        for (_, slot, grant) in
            made.filter(|(_, _, grant)| !has.contains(&(grant.key, grant.token)))
        {
            let stands = match truth.ended.get(&(grant.key, grant.token)) {
                Some(end) => *end > segment.from,
                None => slot.grants(timeline).may_end_at(grant).is_none_or(|at| at > segment.began),
            };
            if stands {
                self.report_violation(
                    *slot,
                    grant.token,
                    span,
                    format!("{got} without {} (token {})", grant.owner, grant.token),
                );
            }
        }
    }

    /// Applies the events, and checks that each one is possible. Returns the remaining entries.
    fn replay(&mut self) -> BTreeMap<WatchedSlot<'t>, &'t WatchedChange> {
        let truth = self.truth;
        let segment = self.segment;
        let mut standing: BTreeMap<_, _> =
            segment.state.iter().map(|entry| (WatchedSlot::of(entry), entry)).collect();
        for &(at, revision, changes) in &segment.events {
            self.result.cases += changes.len();
            let got = |change| {
                format!("got {} as revision {revision} at {}", describe(change), seconds(at))
            };
            for change in changes {
                let slot = WatchedSlot::of(change);
                let mut reason = segment.watcher.cannot_get(truth.timeline, change);
                if change.kind == ChangeKind::Granted {
                    reason = reason.or((change.token != revision.to_string())
                        .then_some("a fencing token must equal the revision of its grant"));
                    if let Some(former) = standing.insert(slot, change) {
                        let text = format!(
                            "{}, but never the deletion of {} (token {})",
                            got(change),
                            former.owner,
                            former.token
                        );
                        self.report_violation(slot, &former.token, Span::at(at), text);
                    }
                } else {
                    reason = reason.or((!truth.explains_end(change, revision, at))
                        .then_some("nothing can have caused that"));
                    let had = !change.kind.ends()
                        || standing.remove(&slot).is_some_and(|had| had.token == change.token);
                    reason = reason.or((!had).then_some("it did not have that grant"));
                }
                if let Some(reason) = reason {
                    let slot = WatchedSlot { key: key_of(change), ..slot };
                    self.report_violation(
                        slot,
                        &change.token,
                        Span::at(at),
                        format!("{}, but {reason}", got(change)),
                    );
                }
            }
            for change in changes
                .iter()
                .filter(|change| change.kind.is_expiry() || change.kind == ChangeKind::Revoked)
            {
                for (slot, entry) in standing
                    .iter()
                    .filter(|(_, entry)| entry.lease.is_some() && entry.lease == change.lease)
                {
                    let text = format!(
                        "{}, without the deletion of {} (token {})",
                        got(change),
                        entry.owner,
                        entry.token
                    );
                    self.report_violation(*slot, &entry.token, Span::at(at), text);
                }
                let is_announced = |other: &WatchedChange| {
                    other.kind == ChangeKind::LeaseExpired && other.lease == change.lease
                };
                if change.kind.is_expiry() && !changes.iter().any(is_announced) {
                    let text = format!("{}, without the expiry of its lease", got(change));
                    self.report_violation(
                        WatchedSlot::of(change),
                        &change.token,
                        Span::at(at),
                        text,
                    );
                }
            }
        }
        standing
    }

    /// Checks that every change known to lie within the segment was delivered.
    fn owed(&mut self, standing: &BTreeMap<WatchedSlot<'t>, &'t WatchedChange>) {
        let truth = self.truth;
        let segment = self.segment;
        let event = |revision: u64| {
            let at = segment.events.binary_search_by_key(&revision, |(_, revision, _)| *revision);
            at.map_or(&[][..], |at| segment.events[at].2)
        };
        for (token, slot, grant) in &truth.grants {
            let is_required =
                *token > segment.from && (*token <= segment.position || self.reaches(grant.acked));
            let is_it = |change: &WatchedChange| {
                change.kind == ChangeKind::Granted && WatchedSlot::of(change) == *slot
            };
            if is_required && segment.watcher.wants(slot.key) && !event(*token).iter().any(is_it) {
                self.missed(
                    *slot,
                    grant.token,
                    grant.acked,
                    format!("the grant to {} (token {token})", grant.owner),
                );
            }
        }
        let mut unused: HashMap<WatchedSlot, Vec<(u64, &str)>> = HashMap::new();
        for (_, revision, changes) in &segment.events {
            for change in changes.iter().filter(|change| change.kind == ChangeKind::Ended) {
                unused.entry(WatchedSlot::of(change)).or_default().push((*revision, &change.token));
            }
        }
        // Each event is matched to one operation. The sort order ensures that no operation takes an
        // event that another one needs.
        for (slot, end) in truth.ends.iter().filter(|(slot, _)| segment.watcher.wants(slot.key)) {
            let acked = end.acked.unwrap_or(u64::MAX);
            let range = truth.revisions.least(end.span.from)..=truth.revisions.greatest(acked);
            if (*range.start() <= segment.from && end.span.from < segment.began)
                || !self.reaches(acked)
            {
                continue;
            }
            let events = unused.entry(*slot).or_default();
            let fits = |(revision, token): &(u64, &str)| {
                range.contains(revision) && end.token().is_none_or(|of| of == *token)
            };
            if let Some(at) = events.iter().position(fits) {
                events.remove(at);
                continue;
            }
            let is_before = |grant: &&AckedGrant| {
                grant.invoked < acked && slot.member.is_none_or(|own| own == grant.owner)
            };
            let last = slot.grants(truth.timeline).of(slot.key).iter().rfind(is_before);
            let what = format!(
                "the event of “{}” at {}",
                truth.timeline.ops[end.call].describe(),
                seconds(acked)
            );
            self.missed(
                *slot,
                end.token().or(last.map(|grant| grant.token)).unwrap_or_default(),
                acked,
                what,
            );
        }
        for (slot, entry) in standing {
            if let Some(&by) =
                truth.over.get(&(slot.key, entry.token.as_str())).filter(|by| self.reaches(**by))
            {
                let what = format!(
                    "the deletion of {} (token {}), which had happened by {}",
                    entry.owner,
                    entry.token,
                    seconds(by)
                );
                self.missed(*slot, &entry.token, by, what);
            }
        }
        let within = truth
            .reported
            .range(segment.from.saturating_add(1)..)
            .take_while(|(at, _)| **at <= segment.position);
        for (revision, changes) in within {
            for &(change, other) in
                changes.iter().filter(|(change, _)| segment.watcher.wants(&change.key))
            {
                if !event(*revision).contains(change) {
                    let what = format!(
                        "{}, which watcher {other} got as revision {revision}",
                        describe(change)
                    );
                    let next = segment
                        .events
                        .get(segment.events.partition_point(|(_, next, _)| next < revision));
                    self.missed(
                        WatchedSlot::of(change),
                        &change.token,
                        next.map_or(segment.until, |next| next.0),
                        what,
                    );
                }
            }
        }
    }
}

#[cfg(test)]
pub mod tests;
