//! The mutations that test `watch-view`.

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
        let (_, change) =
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
            let (_, granted) = lasting(real, edit, |change| change.kind == ChangeKind::Granted)?;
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
    Mutation::detected("cp,ap", "an entry without a lease expires and comes back", |real, edit| {
        let (_, granted) = lasting(real, edit, |change| {
            change.kind == ChangeKind::Granted && change.lease.is_none()
        })?;
        let both =
            [WatchedChange { kind: ChangeKind::Expired, ..granted.clone() }, granted.clone()];
        rewrite(edit, None, |changes| {
            changes.extend(changes.contains(granted).then(|| both.clone()).into_iter().flatten())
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
        let (_, granted) = lasting(real, edit, |change| {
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
