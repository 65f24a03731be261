//! A watcher that applies its events has the same state as its node, in both modes and throughout
//! the run.
//!
//! Each view of a node is compared with the watchers connected to that node. Events take time to
//! arrive, so each entry in the view must match either the watcher's state when the view began, or
//! the result of an event still in flight. All such events have arrived once the watcher receives a
//! grant that was requested after the view, or its stream has been idle for a while.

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

/// Owner and fencing token of a name. A member has no fencing token, because views have none.
type Holding<'a> = (&'a str, &'a str);
type Entries<'a> = BTreeMap<WatchedSlot<'a>, Holding<'a>>;

struct WatcherCheck<'t> {
    timeline: &'t Timeline<'t>,
    grants: &'t HashMap<(&'t str, &'t str), &'t AckedGrant<'t>>,
    watcher: &'t WatcherLog<'t>,
    /// `None` while the watcher is waiting for a full state.
    entries: Option<Entries<'t>>,
    /// The differences already reported, so that a persistent difference is reported only once.
    detected: HashSet<(WatchedSlot<'t>, Option<Holding<'t>>, Option<Holding<'t>>)>,
}

fn check(timeline: &Timeline) -> GuaranteeResult {
    let grants = fresh_grants(timeline);
    let watchers = watchers(timeline);
    let mut result = GuaranteeResult::default();
    let mut open = 0;
    let mut resumed = 0;
    for watcher in &watchers {
        let mut check = WatcherCheck {
            timeline,
            grants: &grants,
            watcher,
            entries: None,
            detected: HashSet::new(),
        };
        for stream in
            watcher.events.chunk_by(|_, next| !matches!(next.event, WatcherEvent::Begun { .. }))
        {
            let cases = result.cases;
            open += check.stream(stream, &mut result);
            if matches!(stream[0].event, WatcherEvent::Begun { after: Some(_), .. }) {
                resumed += result.cases - cases;
            }
        }
    }
    let left_out = plural(open, "view");
    result.note = Some(format!(
        "{resumed} after a stream was resumed; not checked: {left_out} just before a stream ended"
    ));
    result
}

/// Returns the state of the name or member after a change, or `None` if the change affects neither.
/// This mirrors how an application interprets events.
fn effect(change: &WatchedChange) -> Option<(WatchedSlot<'_>, Option<Holding<'_>>)> {
    let holding = (change.owner.as_str(), if change.of_group { "" } else { change.token.as_str() });
    match change.kind {
        ChangeKind::Granted | ChangeKind::Updated => Some((WatchedSlot::of(change), Some(holding))),
        ChangeKind::Ended | ChangeKind::Expired | ChangeKind::Revoked | ChangeKind::Replaced => {
            Some((WatchedSlot::of(change), None))
        }
        ChangeKind::LeaseExpired | ChangeKind::Conflict => None,
    }
}

fn changes_of<'a>(received: &ReceivedEvent<'a>) -> &'a [WatchedChange] {
    match received.event {
        WatcherEvent::Change { changes, .. } | WatcherEvent::State { entries: changes, .. } => {
            changes
        }
        _ => &[],
    }
}

impl<'t> WatcherCheck<'t> {
    /// Applies one stream, and compares the result with its node's views. Returns the number of
    /// views that were too close to the end of the stream to be checked.
    fn stream(&mut self, stream: &[ReceivedEvent<'t>], result: &mut GuaranteeResult) -> usize {
        let node = stream[0].node;
        let begin = stream[0].at;
        let end = stream[stream.len() - 1].at;
        // A power failure does not close connections, so a stream can outlast the server's process.
        let kills = self
            .timeline
            .faults
            .felt()
            .filter(|fault| fault.kills() && fault.nodes.contains(&node));
        let end = kills
            .map(|fault| fault.felt(end).from)
            .filter(|killed| *killed > begin)
            .fold(end, u64::min);
        // With consensus, a node may still be catching up with the watcher's position until it
        // sends its first event. Without consensus, it either resumes immediately or demands a
        // resync.
        let is_prompt = !self.timeline.one_order()
            && !stream.iter().any(|other| *other.event == WatcherEvent::Resync);
        let begins = |received: &&ReceivedEvent| match received.event {
            WatcherEvent::State { .. } => true,
            WatcherEvent::Begun { after: Some(_), .. } => is_prompt && self.entries.is_some(),
            WatcherEvent::Change { .. } | WatcherEvent::Progress { .. } => self.entries.is_some(),
            _ => false,
        };
        let from = stream.iter().find(begins).map_or(u64::MAX, |first| first.at);
        let views = self
            .timeline
            .views_from(from)
            .take_while(|seen| seen.at < end)
            .filter(|seen| seen.node == node);
        let mut rest = stream;
        let mut open = 0;
        for seen in views {
            let (earlier, later) =
                rest.split_at(rest.partition_point(|received| received.at <= seen.from));
            earlier.iter().for_each(|received| self.apply(received, result));
            rest = later;
            match self.delivered(seen, later) {
                Some(last) => self.compare(seen, &later[..=last], result),
                None => open += 1,
            }
        }
        rest.iter().for_each(|received| self.apply(received, result));
        open
    }

    fn apply(&mut self, received: &ReceivedEvent<'t>, result: &mut GuaranteeResult) {
        match received.event {
            WatcherEvent::State { .. } => self.entries = Some(Entries::new()),
            WatcherEvent::Resync => self.entries = None,
            _ => {}
        }
        for change in changes_of(received) {
            let Some((slot, holding)) = effect(change) else { continue };
            let reason = self.watcher.cannot_get(self.timeline, change).or(self.misfit(change));
            if let Some(reason) = reason.or(self.false_end(received, change))
                && self.detected.insert((slot, None, holding))
            {
                let text = format!(
                    "{} got {} at {}, but {reason}",
                    self.watcher,
                    describe(change),
                    seconds(received.at)
                );
                let calls = slot.calls(self.timeline, &change.token);
                result.add(Some(Violation::new(slot.key, text, Span::at(received.at), calls)));
            }
            match (&mut self.entries, holding) {
                (Some(entries), Some(holding)) => drop(entries.insert(slot, holding)),
                (Some(entries), None) => drop(entries.remove(&slot)),
                (None, _) => {}
            }
        }
    }

    /// Returns a clause that says why the change contradicts the watcher's state. This detects a
    /// missing or repeated event even if no view was taken at the time.
    fn misfit(&self, change: &WatchedChange) -> Option<&'static str> {
        let had = self.entries.as_ref()?.get(&WatchedSlot::of(change));
        let has_it = had.is_some_and(|(_, token)| change.of_group || *token == change.token);
        match change.kind {
            ChangeKind::Granted => has_it.then_some("it had that entry already"),
            ChangeKind::Expired | ChangeKind::Revoked if change.lease.is_none() => {
                Some("the entry had no lease")
            }
            _ => (!has_it).then_some("it did not have that entry"),
        }
    }

    /// Returns a clause that says why a deletion event must be spurious. Views alone would miss a
    /// spurious deletion that is quickly followed by a re-creation.
    fn false_end(&self, received: &ReceivedEvent, change: &WatchedChange) -> Option<&'static str> {
        let timeline = self.timeline;
        let slot = WatchedSlot::of(change);
        if change.kind != ChangeKind::Ended {
            return None;
        }
        let grant = self.grants.get(&(slot.key, change.token.as_str()))?;
        let next = timeline.views_from(received.at).find(|seen| seen.node == received.node)?.view;
        // A view has no fencing tokens of members, so it may show a later join.
        let is_shown = slot.member.is_none() && next.names.get(slot.key)?.1 == change.token;
        let stands = slot.grants(timeline).may_end_at(grant).is_none_or(|end| received.at < end);
        (is_shown && stands)
            .then_some("no client had deleted the entry, and the server kept showing it")
    }

    /// Returns the index of the event by which all changes in the view must have been delivered.
    fn delivered(&self, seen: &ObservedView, later: &[ReceivedEvent]) -> Option<usize> {
        let timeline = self.timeline;
        let is_newer = |change: &WatchedChange| {
            let grant = self.grants.get(&(change.key.as_str(), change.token.as_str()));
            grant.is_some_and(|grant| grant.invoked > seen.at)
        };
        let mut since = seen.at;
        later.iter().position(|received| {
            let silence = Span { from: since, to: timeline.stalls.after(since, ns(QUIET)) };
            if matches!(received.event, WatcherEvent::Change { .. } | WatcherEvent::State { .. }) {
                since = since.max(received.at);
            }
            changes_of(received).iter().any(is_newer)
                || (received.at >= silence.to
                    && !timeline.faults.stopped_within(seen.node, silence))
        })
    }

    /// Compares a view with the watcher's entries, allowing for the events still in flight.
    fn compare(
        &mut self,
        seen: &ObservedView<'t>,
        next: &[ReceivedEvent<'t>],
        result: &mut GuaranteeResult,
    ) {
        let Some(entries) = &self.entries else { return };
        let View { names, groups, .. } = seen.view;
        let show = |slot: &WatchedSlot<'t>| match slot.member {
            Some(member) => groups.get(slot.key)?.contains(member).then_some((member, "")),
            None => names.get(slot.key).map(|(owner, token)| (owner.as_str(), token.as_str())),
        };
        let members = groups.iter().flat_map(|(key, members)| {
            members.iter().map(move |member| (key, Some(member.as_str())))
        });
        let slots = names
            .keys()
            .map(|key| (key, None))
            .chain(members)
            .map(|(key, member)| WatchedSlot { key, member });
        let lacking = slots.filter(|slot| !entries.contains_key(slot)).map(|slot| (slot, None));
        let both = entries.iter().map(|(slot, had)| (*slot, Some(*had))).chain(lacking);
        let watcher = self.watcher;
        let coming: HashSet<_> = next.iter().flat_map(changes_of).filter_map(effect).collect();
        result.cases += 1;
        for (slot, had) in both.filter(|(slot, _)| watcher.wants(slot.key)) {
            let shown = show(&slot);
            if shown != had
                && !coming.contains(&(slot, shown))
                && self.detected.insert((slot, shown, had))
            {
                let span = Span { from: seen.from, to: next[next.len() - 1].at };
                result.violations.push(self.violation(seen, slot, [shown, had], span));
            }
        }
    }

    fn violation(
        &self,
        seen: &ObservedView,
        slot: WatchedSlot,
        both: [Option<Holding>; 2],
        span: Span,
    ) -> Violation {
        let [shown, had] = both.map(|holding| match (holding, slot.member) {
            (Some(_), Some(member)) => format!("the member {member}"),
            (None, Some(member)) => format!("no member {member}"),
            (Some((owner, token)), None) => format!("{owner} (token {token})"),
            (None, None) => "no owner".to_owned(),
        });
        let node = seen.node;
        let at = seconds(seen.at);
        let watcher = self.watcher;
        let until = seconds(span.to);
        let text = format!(
            "server {node} showed {shown} at {at}, but its {watcher} had {had}, and no event had \
             corrected that by {until}"
        );
        let grants = slot.grants(self.timeline).of(slot.key);
        let last = grants
            .iter()
            .rfind(|grant| slot.member == Some(grant.owner) && grant.invoked < seen.at);
        let tokens =
            both.into_iter().flatten().map(|(_, token)| token).chain(last.map(|grant| grant.token));
        let calls = tokens.flat_map(|token| slot.calls(self.timeline, token));
        Violation::new(
            slot.key,
            text,
            span,
            calls.filter(|call| self.timeline.ops[*call].invoked < span.to),
        )
    }
}

#[cfg(test)]
pub mod tests;
