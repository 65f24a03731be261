//! Compares one segment of a watcher's events with the changes that really happened.
//!
//! A *segment* is a full state followed by events in the order of their revisions. The comparison
//! asks whether the state is right for its revision, whether each event is possible, and whether
//! any change is missing. A *slot* is a name, or a group with one member, and so has at most one
//! grant at a time.
//!
//! A change is missing only if it certainly lies within the segment. The difficulty is that a
//! segment is bounded by revisions, whereas for most requests the history has only times:
//!
//! - The segment begins after the revision of its state. It ends at its `position`, the revision up
//!   to which the server claims to have sent everything.
//! - A grant's revision is its fencing token. For a deletion, [`super::revisions`] derives a range
//!   of revisions from the grants that were made before and after it.
//! - The last changes of a run have no later grant to bound them. But if the watcher's stream was
//!   silent at the end, everything from before that silence (`idle_from`) must have arrived.
//!
//! For example, a deletion was sent after grant 7 and acknowledged before grant 12 was requested,
//! so its revision is 8 to 11. A segment from state 5 to position 11 must contain it. A segment
//! that ends at position 10 need not, and one whose state has revision 9 may already include it.

use std::collections::{BTreeMap, HashMap, HashSet};

use super::revisions::NumberedGrant;
use super::segments::{Segment, SegmentEvent};
use super::truth::{GrantKey, ReceivedChange, Truth};
use crate::analysis::faults::Span;
use crate::analysis::grants::{AckedGrant, GrantEnd};
use crate::analysis::watches::{WatchedSlot, describe, key_of};
use crate::analysis::words::seconds;
use crate::guarantees::{GuaranteeResult, Violation};
use crate::shared::watched::{ChangeKind, WatchedChange};

/// Adds the segment's cases and violations to `result`.
pub(super) fn compare<'t>(
    segment: &'t Segment<'t>,
    truth: &'t Truth<'t>,
    result: &mut GuaranteeResult,
) {
    let mut comparison = Comparison { segment, truth, result, reported: HashSet::new() };

    comparison.check_entries_of_state();
    comparison.check_state_is_complete();

    let final_entries = comparison.replay_events();

    comparison.require_grants();
    comparison.require_deletions();
    comparison.require_ends_of_leased_grants(&final_entries);
    comparison.require_changes_of_other_watchers();
}

/// The entries that a watcher has, each as the change that granted it.
type Entries<'t> = BTreeMap<WatchedSlot<'t>, &'t WatchedChange>;

struct Comparison<'t, 'r> {
    segment: &'t Segment<'t>,
    truth: &'t Truth<'t>,
    result: &'r mut GuaranteeResult,
    /// The grants that have a violation. One wrong event can fail several checks, but only the
    /// first of them reports it.
    reported: HashSet<GrantKey<'t>>,
}

impl<'t> Comparison<'t, '_> {
    /// Checks that each entry of the state existed at the state's revision.
    fn check_entries_of_state(&mut self) {
        let state = &self.segment.state;
        self.result.cases += state.changes.len();
        for entry in state.changes {
            if let Some(reason) = self.why_not_in_state(entry) {
                let error = format!("with {} (token {}), but {reason}", entry.owner, entry.token);
                self.report_state(WatchedSlot::of(entry), &entry.token, &error);
            }
        }
    }

    fn why_not_in_state(&self, entry: &WatchedChange) -> Option<&'static str> {
        let revision = self.segment.state.revision;
        if let Some(reason) = self.segment.watcher.cannot_get(self.truth.timeline, entry) {
            return Some(reason);
        }
        if self.was_deleted_by(entry, revision) {
            return Some("that grant had been deleted");
        }
        if entry.token.parse::<u64>().is_ok_and(|token| token > revision) {
            return Some("that grant came later");
        }
        None
    }

    /// Returns whether a watcher or a response proves that the entry was deleted by that revision.
    fn was_deleted_by(&self, entry: &WatchedChange, revision: u64) -> bool {
        let truth = self.truth;
        let deleted_at = truth.deleted_at_revision.get(&(entry.key.as_str(), entry.token.as_str()));
        if deleted_at.is_some_and(|deleted_at| *deleted_at <= revision) {
            return true;
        }

        let grants = WatchedSlot::of(entry).grants(truth.timeline);
        for grant in grants.of(&entry.key).iter().filter(|grant| grant.token == entry.token) {
            for end in grants.endings_of(grant) {
                // A deletion without a fencing token may have preceded a concurrent grant.
                let hits_grant = end.token().is_some() || end.span.from > grant.acked;
                if hits_grant
                    && let Some(acked) = end.acked
                    && truth.bounds.highest_by(acked) <= revision
                {
                    return true;
                }
            }
        }
        false
    }

    /// Checks that the state has every watched grant that definitely existed at its revision.
    fn check_state_is_complete(&mut self) {
        let Self { segment, truth, .. } = *self;
        let state = &segment.state;
        let in_state: HashSet<GrantKey> =
            state.changes.iter().map(|entry| (entry.key.as_str(), entry.token.as_str())).collect();

        for &NumberedGrant { revision, slot, grant } in &truth.grants {
            let key = (grant.key, grant.token);
            if revision > state.revision
                || !segment.watcher.wants(slot.key)
                || in_state.contains(&key)
            {
                continue;
            }

            // If no watcher received a deletion, only the times of the requests can rule one out.
            let still_existed = match truth.deleted_at_revision.get(&key) {
                Some(deleted_at) => *deleted_at > state.revision,
                None => {
                    let may_end_at = slot.grants(truth.timeline).may_end_at(grant);
                    may_end_at.is_none_or(|time| time > state.at)
                }
            };
            if still_existed {
                let error = format!("without {} (token {})", grant.owner, grant.token);
                self.report_state(slot, grant.token, &error);
            }
        }
    }

    /// Applies the events to the state as an application would, and checks that each is possible.
    /// Returns the entries that remain.
    fn replay_events(&mut self) -> Entries<'t> {
        let segment = self.segment;
        let mut entries: Entries =
            segment.state.changes.iter().map(|entry| (WatchedSlot::of(entry), entry)).collect();

        for event in &segment.events {
            self.result.cases += event.changes.len();
            for change in event.changes {
                if change.kind == ChangeKind::Granted {
                    self.apply_grant(&mut entries, event, change);
                } else {
                    self.apply_other_change(&mut entries, event, change);
                }
            }

            // The end of a lease is atomic, so it is checked after the whole event.
            for change in event.changes {
                if change.kind.is_expiry() || change.kind == ChangeKind::Revoked {
                    self.check_end_of_lease(&entries, event, change);
                }
            }
        }
        entries
    }

    fn apply_grant(
        &mut self,
        entries: &mut Entries<'t>,
        event: &SegmentEvent,
        change: &'t WatchedChange,
    ) {
        let slot = WatchedSlot::of(change);
        if let Some(former) = entries.insert(slot, change) {
            let text = format!(
                "{}, but never the deletion of {} (token {})",
                event.describe_receipt(change),
                former.owner,
                former.token
            );
            self.report(slot, &former.token, Span::at(event.at), &text);
        }

        if let Some(reason) = self.segment.watcher.cannot_get(self.truth.timeline, change) {
            self.report_impossible(event, change, reason);
        } else if change.token != event.revision.to_string() {
            let reason = "a fencing token must equal the revision of its grant";
            self.report_impossible(event, change, reason);
        }
    }

    fn apply_other_change(
        &mut self,
        entries: &mut Entries<'t>,
        event: &SegmentEvent,
        change: &'t WatchedChange,
    ) {
        let mut deletes_unknown_grant = false;
        if change.kind.ends() {
            let removed = entries.remove(&WatchedSlot::of(change));
            deletes_unknown_grant = removed.is_none_or(|removed| removed.token != change.token);
        }

        if let Some(reason) = self.segment.watcher.cannot_get(self.truth.timeline, change) {
            self.report_impossible(event, change, reason);
        } else if !self.truth.has_cause(change, event) {
            self.report_impossible(event, change, "nothing can have caused that");
        } else if deletes_unknown_grant {
            self.report_impossible(event, change, "it did not have that grant");
        }
    }

    /// Checks that an event that ends a lease has deleted all entries of the lease, and that an
    /// expired entry comes with the expiry of the lease itself.
    fn check_end_of_lease(
        &mut self,
        remaining: &Entries<'t>,
        event: &SegmentEvent,
        change: &'t WatchedChange,
    ) {
        let span = Span::at(event.at);
        for (slot, entry) in remaining {
            if entry.lease.is_some() && entry.lease == change.lease {
                let text = format!(
                    "{}, without the deletion of {} (token {})",
                    event.describe_receipt(change),
                    entry.owner,
                    entry.token
                );
                self.report(*slot, &entry.token, span, &text);
            }
        }

        let expires_lease = |other: &WatchedChange| {
            other.kind == ChangeKind::LeaseExpired && other.lease == change.lease
        };
        if change.kind.is_expiry() && !event.changes.iter().any(expires_lease) {
            let receipt = event.describe_receipt(change);
            let text = format!("{receipt}, without the expiry of its lease");
            self.report(WatchedSlot::of(change), &change.token, span, &text);
        }
    }

    /// Requires an event for each acknowledged grant that lies within the segment.
    fn require_grants(&mut self) {
        let Self { segment, truth, .. } = *self;
        for &NumberedGrant { revision, slot, grant } in &truth.grants {
            let is_within = revision > segment.state.revision
                && (revision <= segment.position || self.covers(grant.acked));
            if !is_within || !segment.watcher.wants(slot.key) {
                continue;
            }

            let was_received = segment.changes_at(revision).iter().any(|change| {
                change.kind == ChangeKind::Granted && WatchedSlot::of(change) == slot
            });
            if !was_received {
                let missing = format!("the grant to {} (token {revision})", grant.owner);
                self.report_missing(slot, grant.token, grant.acked, &missing);
            }
        }
    }

    /// Requires an event of its own for each successful deletion that lies within the segment.
    fn require_deletions(&mut self) {
        let Self { segment, truth, .. } = *self;

        // For each slot, the revision and fencing token of the events that are not yet matched.
        let mut unmatched: HashMap<WatchedSlot, Vec<(u64, &str)>> = HashMap::new();
        for event in &segment.events {
            for change in event.changes.iter().filter(|change| change.kind == ChangeKind::Ended) {
                let of_slot = unmatched.entry(WatchedSlot::of(change)).or_default();
                of_slot.push((event.revision, &change.token));
            }
        }

        // Each deletion takes the first event that fits. The deletions with the least choice come
        // first, so that no deletion takes an event that another one needs.
        for deletion in truth.deletions.iter().filter(|end| segment.watcher.wants(end.key)) {
            let acked = deletion.acked.unwrap_or(u64::MAX);
            let revisions = truth.bounds.possible(deletion.span.from, deletion.acked);

            // The state may already include the deletion, unless the deletion's revision must be
            // higher, or the deletion was sent only after the state had arrived.
            let may_precede_state = *revisions.start() <= segment.state.revision
                && deletion.span.from < segment.state.at;
            if may_precede_state || !self.covers(acked) {
                continue;
            }

            let slot = WatchedSlot { key: deletion.key, member: deletion.member };
            let events = unmatched.entry(slot).or_default();
            let fitting = events.iter().position(|(revision, token)| {
                revisions.contains(revision) && deletion.token().is_none_or(|named| named == *token)
            });
            if let Some(position) = fitting {
                events.remove(position);
                continue;
            }

            let request = truth.timeline.ops[deletion.call].describe();
            let missing = format!("the event of “{request}” at {}", seconds(acked));
            self.report_missing(slot, self.deleted_token(slot, deletion, acked), acked, &missing);
        }
    }

    /// Returns the fencing token that a deletion names, or else that of the slot's latest grant.
    fn deleted_token(&self, slot: WatchedSlot, deletion: &GrantEnd<'t>, acked: u64) -> &'t str {
        if let Some(token) = deletion.token() {
            return token;
        }
        let grants: &[AckedGrant] = slot.grants(self.truth.timeline).of(slot.key);
        let latest = grants.iter().rfind(|grant| {
            grant.invoked < acked && slot.member.is_none_or(|member| member == grant.owner)
        });
        latest.map_or("", |grant| grant.token)
    }

    /// Requires that the watcher does not keep a grant with a lease that is known to be gone.
    fn require_ends_of_leased_grants(&mut self, final_entries: &Entries<'t>) {
        for (slot, entry) in final_entries {
            if let Some(&gone_by) = self.truth.gone_by.get(&(slot.key, entry.token.as_str()))
                && self.covers(gone_by)
            {
                let missing = format!(
                    "the deletion of {} (token {}), which had happened by {}",
                    entry.owner,
                    entry.token,
                    seconds(gone_by)
                );
                self.report_missing(*slot, &entry.token, gone_by, &missing);
            }
        }
    }

    /// Requires each change that another watcher received as a revision within the segment.
    fn require_changes_of_other_watchers(&mut self) {
        let Self { segment, truth, .. } = *self;
        let first_revision = segment.state.revision.saturating_add(1);
        for (&revision, changes) in truth.received.range(first_revision..) {
            if revision > segment.position {
                break;
            }

            for &ReceivedChange { change, watcher } in changes {
                if !segment.watcher.wants(&change.key)
                    || segment.changes_at(revision).contains(change)
                {
                    continue;
                }

                let what = describe(change);
                let missing = format!("{what}, which watcher {watcher} got as revision {revision}");
                let next_event = segment.event_from(revision);
                let since = next_event.map_or(segment.advanced_at, |event| event.at);
                self.report_missing(WatchedSlot::of(change), &change.token, since, &missing);
            }
        }
    }

    /// Returns whether the segment has to include everything that had happened by that time:
    /// even the highest revision of that time is within it, or the final silence began later.
    fn covers(&self, time: u64) -> bool {
        self.truth.bounds.highest_by(time) <= self.segment.position
            || self.segment.idle_from.is_some_and(|idle_from| time <= idle_from)
    }

    fn report_state(&mut self, slot: WatchedSlot<'t>, token: &'t str, error: &str) {
        let SegmentEvent { at, revision, .. } = self.segment.state;
        let text = format!("got a state of revision {revision} at {} {error}", seconds(at));
        self.report(slot, token, Span::at(at), &text);
    }

    fn report_impossible(&mut self, event: &SegmentEvent, change: &'t WatchedChange, reason: &str) {
        // The expiry of a lease has no key, and is reported under the lease's id.
        let slot = WatchedSlot { key: key_of(change), ..WatchedSlot::of(change) };
        let text = format!("{}, but {reason}", event.describe_receipt(change));
        self.report(slot, &change.token, Span::at(event.at), &text);
    }

    /// Reports a change that had happened by `since`, but never arrived. Unlike the changes that
    /// arrived, it has not been counted as a case yet.
    fn report_missing(&mut self, slot: WatchedSlot<'t>, token: &'t str, since: u64, missing: &str) {
        if !self.reported.contains(&(slot.key, token)) {
            self.result.cases += 1;
        }
        let span = Span { from: since, to: self.segment.advanced_at.max(since) };
        self.report(slot, token, span, &format!("never got {missing}"));
    }

    /// Adds a violation, unless the grant already has one. `text` follows the watcher's name.
    fn report(&mut self, slot: WatchedSlot<'t>, token: &'t str, span: Span, text: &str) {
        if self.reported.insert((slot.key, token)) {
            let text = format!("{} {text}", self.segment.watcher);
            let calls = slot.calls(self.truth.timeline, token);
            self.result.violations.push(Violation::new(slot.key, text, span, calls));
        }
    }
}
