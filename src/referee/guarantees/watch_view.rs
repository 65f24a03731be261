//! A watcher that applies its events has the same state as its server, in both modes and throughout
//! the run.
//!
//! The referee regularly takes a *view*, which is a sample of one server's whole state. The check
//! replays each watcher's events, and compares the result with the views of the server that the
//! watcher was connected to. It compares one *slot* at a time: a name, or a group with one member.
//!
//! For example, a view of server 1 at 5 s shows Alice as the owner of `job-1`. It is a violation if
//! a watcher at server 1 receives a grant that was requested at 6 s, but never received Alice's.
//!
//! Events take time to arrive, so a correct watcher may lag behind a view. The check therefore also
//! accepts the result of any event that may have been *in flight*. All such events have arrived
//! once the watcher receives a grant that was requested after the view, or once its stream has been
//! idle for a second. If the stream ends before either happens, the view is not checked.

use std::collections::{BTreeMap, HashMap, HashSet};

use super::{Guarantee, GuaranteeId, GuaranteeResult, Violation};
use crate::analysis::faults::{Span, ns};
use crate::analysis::grants::AckedGrant;
use crate::analysis::horizons::fresh_grants;
use crate::analysis::timeline::{ObservedView, Timeline};
use crate::analysis::watches::{ReceivedEvent, WatchedSlot, WatcherLog, describe, watchers};
use crate::analysis::words::{plural, seconds};
use crate::shared::history::View;
use crate::shared::watched::{ChangeKind, QUIET, WatchedChange, WatcherEvent};

pub const GUARANTEE: Guarantee = Guarantee {
    id: GuaranteeId::WatchView,
    title: "A watcher’s state matches its server’s",
    rule: "A watcher that applies its events to its initial state has the same names and members \
        as its server, each time the server is sampled. An event may be delayed until a later \
        grant has reached the watcher, or until the stream has been idle for a second. Every event \
        changes the watcher's state: only existing entries are deleted, and no entry is created \
        twice. No event refers to a grant that no client requested.",
    case: ("view", "views"),
    applies: |run| run.capabilities.watch,
    guaranteed: |_| true,
    check,
};

fn check(timeline: &Timeline) -> GuaranteeResult {
    let grants = fresh_grants(timeline);

    let mut result = GuaranteeResult::default();
    let mut unchecked_views = 0;
    let mut cases_after_resuming = 0;
    for watcher in &watchers(timeline) {
        let mut replay =
            Replay { timeline, grants: &grants, watcher, entries: None, reported: HashSet::new() };
        for stream in streams(watcher) {
            let cases_before = result.cases;
            unchecked_views += replay.check_stream(stream, &mut result);
            if matches!(stream[0].event, WatcherEvent::Begun { after: Some(_), .. }) {
                cases_after_resuming += result.cases - cases_before;
            }
        }
    }

    result.note = Some(format!(
        "{cases_after_resuming} after a stream was resumed; not checked: {} just before a stream \
         ended",
        plural(unchecked_views, "view")
    ));
    result
}

/// Splits a watcher's events into streams, one for each connection. No stream is empty.
fn streams<'w, 't>(watcher: &'w WatcherLog<'t>) -> impl Iterator<Item = &'w [ReceivedEvent<'t>]> {
    watcher.events.chunk_by(|_, next| !matches!(next.event, WatcherEvent::Begun { .. }))
}

/// The replay of one watcher's events, across all its streams.
struct Replay<'t> {
    timeline: &'t Timeline<'t>,
    /// The acknowledged grants, by key and fencing token.
    grants: &'t HashMap<(&'t str, &'t str), &'t AckedGrant<'t>>,
    watcher: &'t WatcherLog<'t>,
    /// The watcher's state, or `None` while the watcher is waiting for a full state.
    entries: Option<Entries<'t>>,
    /// The differences so far, so that a persistent difference is reported only once.
    reported: HashSet<Difference<'t>>,
}

impl<'t> Replay<'t> {
    /// Applies one stream, and compares the result with its server's views along the way. Returns
    /// the number of views that were too close to the end of the stream to be checked.
    fn check_stream(
        &mut self,
        stream: &[ReceivedEvent<'t>],
        result: &mut GuaranteeResult,
    ) -> usize {
        let node = stream[0].node;
        let period = Span { from: self.in_sync_from(stream), to: self.served_until(stream) };
        let views = self.timeline.views_from(period.from).take_while(|seen| seen.at < period.to);

        let mut pending = stream;
        let mut unchecked_views = 0;
        for seen in views.filter(|seen| seen.node == node) {
            // Bring the watcher's state up to the start of the view.
            let arrived = pending.partition_point(|received| received.at <= seen.from);
            for received in &pending[..arrived] {
                self.apply(received, result);
            }
            pending = &pending[arrived..];

            match self.last_in_flight(seen, pending) {
                Some(last) => self.compare(seen, &pending[..=last], result),
                None => unchecked_views += 1,
            }
        }

        // A resumed stream builds on the remaining events.
        for received in pending {
            self.apply(received, result);
        }
        unchecked_views
    }

    /// Returns the time from which the watcher follows the stream's server, or `u64::MAX` if it
    /// never does.
    fn in_sync_from(&self, stream: &[ReceivedEvent]) -> u64 {
        // With consensus, a server may still be catching up with the watcher's position until it
        // sends its first event. Without consensus, it either resumes immediately or demands a
        // resync.
        let resumes_immediately = !self.timeline.one_order()
            && !stream.iter().any(|received| *received.event == WatcherEvent::Resync);
        let has_state = self.entries.is_some();

        let first = stream.iter().find(|received| match received.event {
            WatcherEvent::State { .. } => true,
            WatcherEvent::Begun { after: Some(_), .. } => has_state && resumes_immediately,
            WatcherEvent::Change { .. } | WatcherEvent::Progress { .. } => has_state,
            _ => false,
        });
        first.map_or(u64::MAX, |first| first.at)
    }

    /// Returns when the stream ended, or when its server was killed. A power failure does not close
    /// connections, so a stream can outlast the server's process.
    fn served_until(&self, stream: &[ReceivedEvent]) -> u64 {
        let first = stream[0];
        let mut until = stream[stream.len() - 1].at;
        for fault in self.timeline.faults.felt() {
            if fault.kills() && fault.nodes.contains(&first.node) && fault.begin.from > first.at {
                until = until.min(fault.begin.from);
            }
        }
        until
    }

    /// Applies an event to the watcher's state, and reports each change that is impossible.
    fn apply(&mut self, received: &ReceivedEvent<'t>, result: &mut GuaranteeResult) {
        match received.event {
            WatcherEvent::State { .. } => self.entries = Some(Entries::new()),
            WatcherEvent::Resync => self.entries = None,
            _ => {}
        }

        for change in changes_of(received) {
            let Some(Effect { slot, holder }) = Effect::of(change) else { continue };

            // Remember the error as a difference, so that a view without the entry does not report
            // it again.
            if let Some(reason) = self.why_impossible(received, change)
                && self.reported.insert(Difference { slot, at_server: None, at_watcher: holder })
            {
                let at = seconds(received.at);
                let text =
                    format!("{} got {} at {at}, but {reason}", self.watcher, describe(change));
                let calls = slot.calls(self.timeline, &change.token);
                result.add(Some(Violation::new(slot.key, text, Span::at(received.at), calls)));
            }

            if let Some(entries) = &mut self.entries {
                match holder {
                    Some(holder) => entries.insert(slot, holder),
                    None => entries.remove(&slot),
                };
            }
        }
    }

    /// Returns a clause that says why no correct server can have sent the change. This detects a
    /// missing, repeated or spurious event even if no view was taken at the time.
    fn why_impossible(
        &self,
        received: &ReceivedEvent,
        change: &WatchedChange,
    ) -> Option<&'static str> {
        if let Some(reason) = self.watcher.cannot_get(self.timeline, change) {
            return Some(reason);
        }
        if let Some(entries) = &self.entries
            && let Some(reason) = contradiction(entries, change)
        {
            return Some(reason);
        }
        if self.is_spurious_deletion(received, change) {
            return Some("no client had deleted the entry, and the server kept showing it");
        }
        None
    }

    /// Returns whether the change deletes a name that nothing can have deleted, and that the
    /// server's next view still shows. The comparison with views would miss such a deletion if a
    /// re-creation quickly follows.
    fn is_spurious_deletion(&self, received: &ReceivedEvent, change: &WatchedChange) -> bool {
        // A view has no fencing tokens of members, so it may show a later join.
        if change.kind != ChangeKind::Ended || change.of_group {
            return false;
        }

        let Some(grant) = self.grant_of(change) else { return false };
        let mut later_views = self.timeline.views_from(received.at);
        let Some(next) = later_views.find(|seen| seen.node == received.node) else { return false };

        let shown = next.view.names.get(&change.key);
        shown.is_some_and(|(_, token)| *token == change.token)
            && self.timeline.names.may_end_at(grant).is_none_or(|end| received.at < end)
    }

    /// Returns the index of the pending event by which all changes in the view must have arrived,
    /// or `None` if the stream ends too early.
    fn last_in_flight(&self, seen: &ObservedView, pending: &[ReceivedEvent]) -> Option<usize> {
        let timeline = self.timeline;
        let mut idle_since = seen.at;
        for (index, received) in pending.iter().enumerate() {
            // A server sends its changes in order, so a newer grant follows all that the view has.
            let mut grants = changes_of(received).iter().filter_map(|change| self.grant_of(change));
            if grants.any(|grant| grant.invoked > seen.at) {
                return Some(index);
            }

            // Silence means that nothing was left to send, unless the server was stopped.
            let idle = Span { from: idle_since, to: timeline.stalls.after(idle_since, ns(QUIET)) };
            if received.at >= idle.to && !timeline.faults.stopped_within(seen.node, idle) {
                return Some(index);
            }

            if matches!(received.event, WatcherEvent::Change { .. } | WatcherEvent::State { .. }) {
                idle_since = idle_since.max(received.at);
            }
        }
        None
    }

    fn grant_of(&self, change: &WatchedChange) -> Option<&'t AckedGrant<'t>> {
        self.grants.get(&(change.key.as_str(), change.token.as_str())).copied()
    }

    /// Reports each difference between the view and the watcher's state that no event in flight
    /// explains. `in_flight` is not empty.
    fn compare(
        &mut self,
        seen: &ObservedView<'t>,
        in_flight: &[ReceivedEvent<'t>],
        result: &mut GuaranteeResult,
    ) {
        let Some(entries) = &self.entries else { return };
        let coming: HashSet<Effect> =
            in_flight.iter().flat_map(changes_of).filter_map(Effect::of).collect();
        let span = Span { from: seen.from, to: in_flight[in_flight.len() - 1].at };

        result.cases += 1;
        for difference in differences(self.watcher, entries, seen.view) {
            let correction = Effect { slot: difference.slot, holder: difference.at_server };
            if !coming.contains(&correction) && self.reported.insert(difference) {
                result.violations.push(self.violation(seen, difference, span));
            }
        }
    }

    fn violation(&self, seen: &ObservedView, difference: Difference, span: Span) -> Violation {
        let timeline = self.timeline;
        let Difference { slot, at_server, at_watcher } = difference;
        let text = format!(
            "server {} showed {} at {}, but its {} had {}, and no event had corrected that by {}",
            seen.node,
            describe_holder(slot, at_server),
            seconds(seen.at),
            self.watcher,
            describe_holder(slot, at_watcher),
            seconds(span.to)
        );

        // The evidence is the requests about both holders. A member has no fencing token to find
        // them by, so take that of its last join.
        let holders = at_server.into_iter().chain(at_watcher);
        let mut tokens: Vec<&str> = holders.map(|holder| holder.token).collect();
        let grants = slot.grants(timeline).of(slot.key);
        let last_join = grants
            .iter()
            .rfind(|grant| slot.member == Some(grant.owner) && grant.invoked < seen.at);
        tokens.extend(last_join.map(|grant| grant.token));

        let mut calls: Vec<_> =
            tokens.into_iter().flat_map(|token| slot.calls(timeline, token)).collect();
        calls.retain(|call| timeline.ops[*call].invoked < span.to);
        Violation::new(slot.key, text, span, calls)
    }
}

/// A watcher's state: the holder of each slot that has one.
type Entries<'t> = BTreeMap<WatchedSlot<'t>, Holder<'t>>;

/// The owner of a name, or a member of a group.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Holder<'t> {
    owner: &'t str,
    /// The fencing token. It is empty for a member, because views have none for members.
    token: &'t str,
}

/// The state of a slot after a change.
#[derive(PartialEq, Eq, Hash)]
struct Effect<'t> {
    slot: WatchedSlot<'t>,
    holder: Option<Holder<'t>>,
}

impl<'t> Effect<'t> {
    /// Interprets a change as an application would. Returns `None` if it affects no slot.
    fn of(change: &'t WatchedChange) -> Option<Self> {
        let token = if change.of_group { "" } else { change.token.as_str() };
        let holder = match change.kind {
            ChangeKind::Granted | ChangeKind::Updated => {
                Some(Holder { owner: &change.owner, token })
            }
            ChangeKind::Ended
            | ChangeKind::Expired
            | ChangeKind::Revoked
            | ChangeKind::Replaced => None,
            ChangeKind::LeaseExpired | ChangeKind::Conflict => return None,
        };
        Some(Self { slot: WatchedSlot::of(change), holder })
    }
}

/// A slot about which a server and its watcher disagree.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Difference<'t> {
    slot: WatchedSlot<'t>,
    at_server: Option<Holder<'t>>,
    at_watcher: Option<Holder<'t>>,
}

/// Returns the watched slots in which the watcher's entries differ from the view.
fn differences<'t>(
    watcher: &WatcherLog,
    entries: &Entries<'t>,
    view: &'t View,
) -> Vec<Difference<'t>> {
    // Every slot that has a holder on either side must be compared, and each only once.
    let at_watcher = entries.iter().map(|(slot, holder)| (*slot, Some(*holder)));
    let only_at_server = slots_in(view).filter(|slot| !entries.contains_key(slot));

    let mut differences = Vec::new();
    for (slot, at_watcher) in at_watcher.chain(only_at_server.map(|slot| (slot, None))) {
        if !watcher.wants(slot.key) {
            continue;
        }
        let at_server = holder_in(view, slot);
        if at_server != at_watcher {
            differences.push(Difference { slot, at_server, at_watcher });
        }
    }
    differences
}

fn slots_in(view: &View) -> impl Iterator<Item = WatchedSlot<'_>> {
    let names = view.names.keys().map(|key| WatchedSlot { key, member: None });
    let members = view.groups.iter().flat_map(|(key, members)| {
        members.iter().map(move |member| WatchedSlot { key, member: Some(member) })
    });
    names.chain(members)
}

fn holder_in<'t>(view: &'t View, slot: WatchedSlot) -> Option<Holder<'t>> {
    if let Some(member) = slot.member {
        let owner = view.groups.get(slot.key)?.get(member)?;
        return Some(Holder { owner, token: "" });
    }
    let (owner, token) = view.names.get(slot.key)?;
    Some(Holder { owner, token })
}

/// Returns a clause that says why the change contradicts the watcher's entries, if it does.
fn contradiction(entries: &Entries, change: &WatchedChange) -> Option<&'static str> {
    let holder = entries.get(&WatchedSlot::of(change));
    let has_entry = holder.is_some_and(|holder| change.of_group || holder.token == change.token);
    match change.kind {
        ChangeKind::Granted if has_entry => Some("it had that entry already"),
        ChangeKind::Granted => None,
        ChangeKind::Expired | ChangeKind::Revoked if change.lease.is_none() => {
            Some("the entry had no lease")
        }
        _ if !has_entry => Some("it did not have that entry"),
        _ => None,
    }
}

/// Returns the changes in an event. A full state lists each entry as if it had just been granted.
fn changes_of<'t>(received: &ReceivedEvent<'t>) -> &'t [WatchedChange] {
    match received.event {
        WatcherEvent::Change { changes, .. } => changes,
        WatcherEvent::State { entries, .. } => entries,
        _ => &[],
    }
}

fn describe_holder(slot: WatchedSlot, holder: Option<Holder>) -> String {
    match (slot.member, holder) {
        (Some(member), Some(_)) => format!("the member {member}"),
        (Some(member), None) => format!("no member {member}"),
        (None, Some(Holder { owner, token })) => format!("{owner} (token {token})"),
        (None, None) => "no owner".to_owned(),
    }
}

#[cfg(test)]
pub mod tests;
