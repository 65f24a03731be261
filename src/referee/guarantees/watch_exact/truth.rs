//! The changes that really happened in a run, as far as its history proves them.
//!
//! No single source knows all changes. Responses prove grants and requested deletions. Nobody
//! requests an expiry, so its proof is a response that reports the lease as ended, or a server that
//! stops showing the grant. Finally, all watchers must agree, so whatever one watcher has received
//! is required of the others.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::revisions::{NumberedGrant, RevisionBounds};
use super::segments::{Segment, SegmentEvent};
use crate::analysis::grants::GrantEnd;
use crate::analysis::horizons::Horizons;
use crate::analysis::leased;
use crate::analysis::timeline::Timeline;
use crate::analysis::watches::WatchedSlot;
use crate::shared::history::{EndResult, Operation};
use crate::shared::leases::LeaseHistory;
use crate::shared::watched::{ChangeKind, WatchedChange};

/// A grant's name or group, and its fencing token.
pub(super) type GrantKey<'t> = (&'t str, &'t str);

pub(super) struct Truth<'t> {
    pub timeline: &'t Timeline<'t>,
    pub bounds: RevisionBounds,
    pub grants: Vec<NumberedGrant<'t>>,
    /// The successful deletions. Those that name a fencing token come first, and each part is
    /// sorted by response time.
    pub deletions: Vec<&'t GrantEnd<'t>>,
    /// The time by which each grant with a lease is known to have been gone.
    pub gone_by: HashMap<GrantKey<'t>, u64>,
    /// The distinct changes of names and groups that any watcher received, by revision.
    pub received: BTreeMap<u64, Vec<ReceivedChange<'t>>>,
    /// The revision that deleted each grant, according to the first segment that has the deletion.
    pub deleted_at_revision: HashMap<GrantKey<'t>, u64>,
}

pub(super) struct ReceivedChange<'t> {
    pub change: &'t WatchedChange,
    /// The id of one watcher that received the change.
    pub watcher: u64,
}

impl<'t> Truth<'t> {
    pub fn of(timeline: &'t Timeline<'t>, segments: &[Segment<'t>]) -> Self {
        let grants = numbered_grants(timeline);
        let mut truth = Self {
            timeline,
            bounds: RevisionBounds::of(&grants),
            grants,
            deletions: successful_deletions(timeline),
            gone_by: leased_grants_gone_by(timeline),
            received: BTreeMap::new(),
            deleted_at_revision: HashMap::new(),
        };

        for segment in segments {
            for event in &segment.events {
                truth.add_event(segment.watcher.id, event);
            }
        }
        truth
    }

    fn add_event(&mut self, watcher: u64, event: &SegmentEvent<'t>) {
        let received = self.received.entry(event.revision).or_default();

        // The expiry of a lease has no key, and is checked together with the lease's entries.
        for change in event.changes.iter().filter(|change| !change.key.is_empty()) {
            if !received.iter().any(|other| other.change == change) {
                received.push(ReceivedChange { change, watcher });
            }
            if change.kind.ends() {
                let grant = (change.key.as_str(), change.token.as_str());
                self.deleted_at_revision.entry(grant).or_insert(event.revision);
            }
        }
    }

    /// Returns whether a request or an expiry can have caused a change other than a grant.
    pub fn has_cause(&self, change: &WatchedChange, event: &SegmentEvent) -> bool {
        let lease = change.lease.as_deref().and_then(|id| self.timeline.leases.get(id));
        match change.kind {
            ChangeKind::Ended => self.may_be_deleted(change, event),
            ChangeKind::Revoked => {
                let Some(revocation) = lease.and_then(|lease| lease.revoked) else { return false };
                let acked = revocation.acked.map(|(_, time)| time);
                self.may_cause(revocation.invoked, acked, event)
            }
            ChangeKind::Expired | ChangeKind::LeaseExpired => {
                lease.is_some_and(|lease| !self.was_revoked(lease) && lease.due() <= event.at)
            }
            // The workload never takes over a name or changes metadata.
            _ => false,
        }
    }

    /// Returns whether an unregister or a leave can have deleted the change's grant in this event.
    fn may_be_deleted(&self, change: &WatchedChange, event: &SegmentEvent) -> bool {
        let slot = WatchedSlot::of(change);
        slot.grants(self.timeline).endings(slot.key).iter().any(|end| {
            let targets_grant =
                end.member == slot.member && end.token().is_none_or(|token| token == change.token);
            let is_end_of_lease = self.timeline.ops[end.call].operation.lease().is_some();
            targets_grant
                && !is_end_of_lease
                && !end.came_late
                && self.may_cause(end.span.from, end.acked, event)
        })
    }

    /// Returns whether a request with these times fits the event's time and revision.
    fn may_cause(&self, sent: u64, acked: Option<u64>, event: &SegmentEvent) -> bool {
        sent < event.at && self.bounds.possible(sent, acked).contains(&event.revision)
    }

    /// Returns whether a revocation found the lease still alive, so that it cannot have expired.
    fn was_revoked(&self, lease: &LeaseHistory) -> bool {
        let Some(revocation) = lease.revoked else { return false };
        let Some((response_index, _)) = revocation.acked else { return false };
        let response = &self.timeline.run.events[response_index].operation;
        matches!(response, Operation::Revoke { result: Some(EndResult::Now), .. })
    }
}

/// Returns the acknowledged grants with their revisions. A grant that is not fresh is left out,
/// because it was created by an earlier request, and so its times would give wrong bounds.
fn numbered_grants<'t>(timeline: &'t Timeline<'t>) -> Vec<NumberedGrant<'t>> {
    let names = timeline.names.all().map(|grant| (grant, None));
    let members = timeline.groups.all().map(|grant| (grant, Some(grant.owner)));

    let mut grants = Vec::new();
    for (grant, member) in names.chain(members) {
        if grant.fresh
            && let Ok(revision) = grant.token.parse()
        {
            let slot = WatchedSlot { key: grant.key, member };
            grants.push(NumberedGrant { revision, slot, grant });
        }
    }
    grants
}

/// Returns each unregister and leave whose response says that it deleted a grant.
fn successful_deletions<'t>(timeline: &'t Timeline<'t>) -> Vec<&'t GrantEnd<'t>> {
    let mut deletions = Vec::new();
    for index in [&timeline.names, &timeline.groups] {
        // The deleted grant may stem from a request whose response was lost.
        let mut keys: BTreeSet<&str> = index.keys().collect();
        keys.extend(index.all_indeterminate().map(|request| request.key));

        for end in keys.into_iter().flat_map(|key| index.endings(key)) {
            if let Operation::Unregister { result, .. } | Operation::Leave { result, .. } =
                timeline.ops[end.call].operation
                && *result == Some(EndResult::Now)
            {
                deletions.push(end);
            }
        }
    }
    deletions.sort_by_key(|end| (end.token().is_none(), end.acked));
    deletions
}

/// Returns the time of the earliest proof that each grant with a lease was gone.
fn leased_grants_gone_by<'t>(timeline: &'t Timeline<'t>) -> HashMap<GrantKey<'t>, u64> {
    let horizons = Horizons::of(timeline);
    let mut gone_by = HashMap::new();
    for lease in leased::all(timeline).values() {
        // A response to a revocation or a keep-alive may prove the end of all grants of the lease.
        let revocation = lease.history.revoked.and_then(|revocation| revocation.acked);
        let revoked_by = revocation.map(|(_, time)| time);
        let reported_by = lease.history.reported_ended.map(|report| report.time);

        for leased in &lease.grants {
            let disappearances = leased.last_seen(timeline, &horizons);
            let seen_gone_by = disappearances.iter().map(|[_, without]| without.at);
            if let Some(time) = seen_gone_by.chain(revoked_by).chain(reported_by).min() {
                gone_by.insert((leased.grant.key, leased.grant.token), time);
            }
        }
    }
    gone_by
}
