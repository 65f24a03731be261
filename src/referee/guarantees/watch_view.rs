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
pub mod tests {
    use super::{changes_of, effect};
    use crate::analysis::faults::Span;
    use crate::analysis::timeline::Timeline;
    use crate::analysis::watches::{ReceivedEvent, WatchedSlot, watchers};
    use crate::guarantees::mutations::{Edit, MS, Mutation, SECOND};
    use crate::guarantees::watch_exact::tests::{drop_changes, pick_change, rewrite};
    use crate::shared::history::{Operation, Process};
    use crate::shared::watched::{ChangeKind, WatchedChange, WatcherEvent};

    /// Chooses a change that is the only one of its name or member for a second before and after,
    /// in the middle of a stream that gets another new name after that.
    fn lasting<'a>(
        real: &Timeline<'a>,
        edit: &mut Edit,
        fits: impl Fn(&WatchedChange) -> bool,
    ) -> Option<((Process, ReceivedEvent<'a>), &'a WatchedChange)> {
        let mut places = Vec::new();
        for watcher in watchers(real) {
            for stream in
                watcher.events.chunk_by(|_, next| !matches!(next.event, WatcherEvent::Begun { .. }))
            {
                let changes = || {
                    stream.iter().flat_map(|received| {
                        changes_of(received).iter().map(move |change| (*received, change))
                    })
                };
                for (received, change) in changes().filter(|(_, change)| fits(change)) {
                    let around =
                        Span { from: received.at.saturating_sub(SECOND), to: received.at + SECOND };
                    let near = changes().filter(|(other, _)| around.touches(Span::at(other.at)));
                    let is_alone = near
                        .filter(|(_, other)| WatchedSlot::of(other) == WatchedSlot::of(change))
                        .count()
                        == 1;
                    let Some(seen) =
                        real.views_from(received.at).find(|seen| seen.node == received.node)
                    else {
                        continue;
                    };
                    let mut later = changes().filter_map(|(other, change)| {
                        Some((other.at, real.grant(&change.key, &change.token)?))
                    });
                    let goes_on = later.any(|(at, grant)| {
                        grant.fresh && grant.invoked > seen.at + 300 * MS && at < around.to
                    });
                    if is_alone && goes_on && stream[0].at < around.from {
                        places.push(((Process::Watcher(watcher.id), received), change));
                    }
                }
            }
        }
        edit.pick(places)
    }

    /// Withholds one lasting change from one watcher.
    fn withhold(real: &Timeline, edit: &mut Edit, ends: bool, of_group: bool) -> Option<String> {
        let is_kind = |kind: ChangeKind| {
            if ends {
                matches!(kind, ChangeKind::Ended | ChangeKind::Expired)
            } else {
                kind == ChangeKind::Granted
            }
        };
        let ((watcher, _), change) =
            lasting(real, edit, |change| is_kind(change.kind) && change.of_group == of_group)?;
        drop_changes(edit, Some(watcher), |other| other == change);
        Some(change.key.clone())
    }

    pub const MUTATIONS: &[Mutation] = &[
        Mutation::detected(
            "cp,ap",
            "a name is said to end and to begin again between two views",
            |real, edit| {
                let stays = |change: &WatchedChange| {
                    change.kind == ChangeKind::Granted
                        && real.grant(&change.key, &change.token).is_some_and(|grant| {
                            real.names.may_end_at(grant).is_none() && !real.is_recorded_loser(grant)
                        })
                };
                let ((watcher, received), change) = lasting(real, edit, stays)?;
                let changes = vec![
                    WatchedChange { kind: ChangeKind::Ended, ..change.clone() },
                    change.clone(),
                ];
                let event = Operation::Watched(WatcherEvent::Change { revision: None, changes });
                edit.add(received.at + 1, watcher, Some(received.node), event);
                Some(change.key.clone())
            },
        ),
        Mutation::detected("cp,ap", "a watcher misses a registration", |real, edit| {
            withhold(real, edit, false, false)
        }),
        Mutation::detected("cp,ap", "a watcher misses the deletion of a name", |real, edit| {
            withhold(real, edit, true, false)
        }),
        Mutation::detected("cp,ap", "a watcher misses a join", |real, edit| {
            withhold(real, edit, false, true)
        }),
        Mutation::detected("cp,ap", "a watcher misses a leave", |real, edit| {
            withhold(real, edit, true, true)
        }),
        Mutation::detected("cp,ap", "no event is about a name", |real, edit| {
            let (_, change) = lasting(real, edit, |change| {
                change.kind == ChangeKind::Granted && !change.of_group
            })?;
            drop_changes(edit, None, |change| !change.of_group);
            Some(change.key.clone())
        }),
        Mutation::detected("cp,ap", "no change is ever sent", |real, edit| {
            // Choose a grant early in the first streams, because they must stay idle for long
            // enough, and later streams may start with a full state.
            let shown = real
                .views_from(0)
                .take_while(|seen| seen.at < 1_300 * MS)
                .flat_map(|seen| &seen.view.names);
            let grants = shown.filter_map(|(name, (_, token))| real.grant(name, token));
            let grant = edit.pick(grants.filter(|grant| grant.invoked > 300 * MS))?;
            drop_changes(edit, None, |_| true);
            Some(grant.key.into())
        }),
        Mutation::detected(
            "cp,ap",
            "watchers are told of a deletion that no view has",
            |real, edit| {
                let (_, granted) =
                    lasting(real, edit, |change| change.kind == ChangeKind::Granted)?;
                let end = WatchedChange { kind: ChangeKind::Ended, ..granted.clone() };
                rewrite(edit, None, |changes| {
                    changes.extend(changes.contains(granted).then(|| end.clone()))
                });
                Some(granted.key.clone())
            },
        ),
        Mutation::detected("cp,ap", "an event has an owner that nobody requested", |real, edit| {
            let (_, change) = pick_change(real, edit, |change| change.kind == ChangeKind::Granted)?;
            rewrite(edit, None, |changes| {
                changes
                    .iter_mut()
                    .filter(|other| *other == change)
                    .for_each(|other| other.owner.push('x'))
            });
            Some(change.key.clone())
        }),
        Mutation::detected("cp,ap", "the state after a resync is empty", |real, edit| {
            let ((process, received), change) =
                lasting(real, edit, |change| change.kind == ChangeKind::Granted)?;
            for event in
                [WatcherEvent::Resync, WatcherEvent::State { revision: None, entries: Vec::new() }]
            {
                edit.add(received.at + 1, process, Some(received.node), Operation::Watched(event));
            }
            Some(change.key.clone())
        }),
        Mutation::detected("cp,ap", "a change comes twice", |real, edit| {
            let (_, change) = lasting(real, edit, |change| effect(change).is_some())?;
            rewrite(edit, None, |changes| {
                changes.extend(changes.contains(change).then(|| change.clone()))
            });
            Some(change.key.clone())
        }),
        Mutation::detected(
            "cp,ap",
            "an entry without a lease expires and comes back",
            |real, edit| {
                let (_, granted) = lasting(real, edit, |change| {
                    change.kind == ChangeKind::Granted && change.lease.is_none()
                })?;
                let both = [
                    WatchedChange { kind: ChangeKind::Expired, ..granted.clone() },
                    granted.clone(),
                ];
                rewrite(edit, None, |changes| {
                    changes.extend(
                        changes.contains(granted).then(|| both.clone()).into_iter().flatten(),
                    )
                });
                Some(granted.key.clone())
            },
        ),
        Mutation::harmless(
            "cp,ap",
            "a watcher reads ever more slowly, until it is seconds behind",
            |real, edit| {
                let watcher = Process::Watcher(edit.pick(watchers(real))?.id);
                edit.remove(|event| event.process == watcher && event.time > 2 * SECOND);
                edit.events
                    .iter_mut()
                    .filter(|event| event.process == watcher)
                    .for_each(|event| event.time *= 2);
                Some(String::new())
            },
        ),
        Mutation::harmless(
            "ap",
            "an entry expires, and comes back with its lease",
            |real, edit| {
                let (_, granted) = lasting(real, edit, |change| {
                    change.kind == ChangeKind::Granted && change.lease.is_some()
                })?;
                let both = [
                    WatchedChange { kind: ChangeKind::Expired, ..granted.clone() },
                    granted.clone(),
                ];
                rewrite(edit, None, |changes| {
                    if let Some(at) = changes.iter().position(|other| other == granted) {
                        changes.splice(at + 1..at + 1, both.clone());
                    }
                });
                Some(granted.key.clone())
            },
        ),
        Mutation::unknown("cp,ap", "no watcher gets a state", |_, edit| {
            edit.remove(|event| {
                matches!(event.operation, Operation::Watched(WatcherEvent::State { .. }))
            });
            Some(String::new())
        }),
    ];
}
