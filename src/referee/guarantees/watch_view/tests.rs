//! The mutations that test `watch-view`.
//!
//! A mutation edits the history of a real run, and states the verdict that must follow. It reads
//! the original as `real`, changes a copy through `edit`, and returns the key that it has affected,
//! or `None` if the run has no suitable place.

use super::{Effect, changes_of, streams};
use crate::analysis::faults::Span;
use crate::analysis::timeline::Timeline;
use crate::analysis::watches::{ReceivedEvent, WatchedSlot, watchers};
use crate::guarantees::mutations::{Edit, MS, Mutation, SECOND};
use crate::guarantees::watch_exact::tests::{drop_changes, pick_change, rewrite};
use crate::shared::history::{Operation, Process};
use crate::shared::watched::{ChangeKind, WatchedChange, WatcherEvent};

/// A change, with the watcher that received it and the event that contained it.
struct Delivery<'a> {
    watcher: Process,
    received: ReceivedEvent<'a>,
    change: &'a WatchedChange,
}

/// Chooses a change that fits, and whose effect lasts long enough to be compared with a view.
fn lasting<'a>(
    real: &Timeline<'a>,
    edit: &mut Edit,
    fits: impl Fn(&WatchedChange) -> bool,
) -> Option<Delivery<'a>> {
    let mut candidates = Vec::new();
    for log in watchers(real) {
        let watcher = Process::Watcher(log.id);
        for stream in streams(&log) {
            for &received in stream {
                for change in changes_of(&received) {
                    if fits(change) && is_lasting(real, stream, received, change) {
                        candidates.push(Delivery { watcher, received, change });
                    }
                }
            }
        }
    }
    edit.pick(candidates)
}

/// Returns whether the change is the only one of its slot for a second before and after, in the
/// middle of a stream that gets another new name after the next view.
fn is_lasting(
    real: &Timeline,
    stream: &[ReceivedEvent],
    received: ReceivedEvent,
    change: &WatchedChange,
) -> bool {
    let around = Span { from: received.at.saturating_sub(SECOND), to: received.at + SECOND };
    let nearby = stream.iter().filter(|other| around.touches(Span::at(other.at)));
    let slots = nearby.flat_map(changes_of).map(WatchedSlot::of);
    let is_alone = slots.filter(|slot| *slot == WatchedSlot::of(change)).count() == 1;

    let next_view = real.views_from(received.at).find(|seen| seen.node == received.node);
    let Some(seen) = next_view else { return false };
    let changes = stream.iter().filter(|other| other.at < around.to).flat_map(changes_of);
    let mut grants = changes.filter_map(|other| real.grant(&other.key, &other.token));
    let goes_on = grants.any(|grant| grant.fresh && grant.invoked > seen.at + 300 * MS);

    is_alone && goes_on && stream[0].at < around.from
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
    let Delivery { watcher, change, .. } =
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
            let Delivery { watcher, received, change } = lasting(real, edit, stays)?;
            let changes =
                vec![WatchedChange { kind: ChangeKind::Ended, ..change.clone() }, change.clone()];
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
        let Delivery { change, .. } =
            lasting(real, edit, |change| change.kind == ChangeKind::Granted && !change.of_group)?;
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
            let Delivery { change: granted, .. } =
                lasting(real, edit, |change| change.kind == ChangeKind::Granted)?;
            let end = WatchedChange { kind: ChangeKind::Ended, ..granted.clone() };
            rewrite(edit, None, |changes| {
                if changes.contains(granted) {
                    changes.push(end.clone());
                }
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
        let Delivery { watcher, received, change } =
            lasting(real, edit, |change| change.kind == ChangeKind::Granted)?;
        for event in
            [WatcherEvent::Resync, WatcherEvent::State { revision: None, entries: Vec::new() }]
        {
            edit.add(received.at + 1, watcher, Some(received.node), Operation::Watched(event));
        }
        Some(change.key.clone())
    }),
    Mutation::detected("cp,ap", "a change comes twice", |real, edit| {
        let Delivery { change, .. } = lasting(real, edit, |change| Effect::of(change).is_some())?;
        rewrite(edit, None, |changes| {
            if changes.contains(change) {
                changes.push(change.clone());
            }
        });
        Some(change.key.clone())
    }),
    Mutation::detected("cp,ap", "an entry without a lease expires and comes back", |real, edit| {
        let Delivery { change: granted, .. } = lasting(real, edit, |change| {
            change.kind == ChangeKind::Granted && change.lease.is_none()
        })?;
        let both =
            [WatchedChange { kind: ChangeKind::Expired, ..granted.clone() }, granted.clone()];
        rewrite(edit, None, |changes| {
            if changes.contains(granted) {
                changes.extend(both.clone());
            }
        });
        Some(granted.key.clone())
    }),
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
    Mutation::harmless("ap", "an entry expires, and comes back with its lease", |real, edit| {
        let Delivery { change: granted, .. } = lasting(real, edit, |change| {
            change.kind == ChangeKind::Granted && change.lease.is_some()
        })?;
        let both =
            [WatchedChange { kind: ChangeKind::Expired, ..granted.clone() }, granted.clone()];
        rewrite(edit, None, |changes| {
            if let Some(at) = changes.iter().position(|other| other == granted) {
                changes.splice(at + 1..at + 1, both.clone());
            }
        });
        Some(granted.key.clone())
    }),
    Mutation::unknown("cp,ap", "no watcher gets a state", |_, edit| {
        edit.remove(|event| {
            matches!(event.operation, Operation::Watched(WatcherEvent::State { .. }))
        });
        Some(String::new())
    }),
];
