//! The mutations that test `watch-exact`, and edits of watch events that other tests use too.
//!
//! A mutation edits the history of a real run, and states the verdict that must follow. It reads
//! the original as `real`, changes a copy through `edit`, and returns the key that it has affected,
//! or `None` if the run has no suitable place.

use crate::analysis::timeline::Timeline;
use crate::analysis::watches::key_of;
use crate::guarantees::mutations::{Edit, Mutation, SECOND};
use crate::shared::history::{EventKind, HistoryEvent, Operation, Process};
use crate::shared::watched::{ChangeKind, WatchedChange, WatcherEvent};

fn changes_of(event: &HistoryEvent) -> &[WatchedChange] {
    match &event.operation {
        Operation::Watched(WatcherEvent::Change { changes, .. }) => changes,
        _ => &[],
    }
}

/// Edits the changes in each event of one watcher, or of all watchers. Removes events that become
/// empty.
pub fn rewrite(
    edit: &mut Edit,
    watcher: Option<Process>,
    change: impl Fn(&mut Vec<WatchedChange>),
) {
    for event in &mut edit.events {
        if watcher.is_some_and(|watcher| watcher != event.process) {
            continue;
        }
        if let Operation::Watched(WatcherEvent::Change { changes, .. }) = &mut event.operation {
            change(changes);
        }
    }

    edit.remove(|event| {
        matches!(
            &event.operation,
            Operation::Watched(WatcherEvent::Change { changes, .. }) if changes.is_empty()
        )
    });
}

pub fn drop_changes(
    edit: &mut Edit,
    watcher: Option<Process>,
    is_dropped: impl Fn(&WatchedChange) -> bool,
) {
    rewrite(edit, watcher, |changes| changes.retain(|change| !is_dropped(change)));
}

/// Chooses a change that fits, with its event. The watcher's next event is a change, too.
pub fn pick_change<'a>(
    real: &Timeline<'a>,
    edit: &mut Edit,
    fits: impl Fn(&WatchedChange) -> bool,
) -> Option<(&'a HistoryEvent, &'a WatchedChange)> {
    let events = real.run.events.iter().filter(|event| !changes_of(event).is_empty());
    let events = events
        .filter(|event| next_of(real, event).is_some_and(|next| !changes_of(next).is_empty()));
    let changes =
        events.flat_map(|event| changes_of(event).iter().map(move |change| (event, change)));
    edit.pick(changes.filter(|(_, change)| !change.key.is_empty() && fits(change)))
}

/// Returns the next event of the same watcher.
fn next_of<'a>(real: &Timeline<'a>, event: &HistoryEvent) -> Option<&'a HistoryEvent> {
    real.run.events[event.index as usize + 1..].iter().find(|next| next.process == event.process)
}

/// Withholds a change of the given kind from all watchers.
fn withhold(real: &Timeline, edit: &mut Edit, kind: ChangeKind, of_group: bool) -> Option<String> {
    // A deletion without a response may not have happened.
    let has_response = |key: &str| {
        real.ops.iter().all(|op| op.key().as_str() != key || !op.possible() || op.acked().is_some())
    };
    let fits = |change: &WatchedChange| change.kind == kind && change.of_group == of_group;
    let (_, change) = pick_change(real, edit, |change| {
        fits(change) && (change.lease.is_some() || has_response(&change.key))
    })?;
    drop_changes(edit, None, |other| other == change);
    Some(change.key.clone())
}

/// Corrupts a change of the given kind for all watchers.
fn falsify(
    real: &Timeline,
    edit: &mut Edit,
    kind: ChangeKind,
    lie: fn(&mut WatchedChange),
) -> Option<String> {
    let (_, change) = pick_change(real, edit, |change| change.kind == kind)?;
    rewrite(edit, None, |changes| {
        changes.iter_mut().filter(|other| *other == change).for_each(lie)
    });
    Some(change.key.clone())
}

/// Delivers another event to the watcher of `after`, shortly after that one.
fn deliver(edit: &mut Edit, after: &HistoryEvent, nanoseconds: u64, event: WatcherEvent) {
    edit.add(after.time + nanoseconds, after.process, after.node, Operation::Watched(event));
}

fn revision_of(event: &HistoryEvent) -> Option<u64> {
    let Operation::Watched(WatcherEvent::Change { revision, .. }) = event.operation else {
        return None;
    };
    revision
}

/// Gives a watcher a resync and a state, made of its own events, after one of its grants.
fn resync(
    real: &Timeline,
    edit: &mut Edit,
    lie: fn(&mut Vec<WatchedChange>, &WatchedChange),
) -> Option<String> {
    let (event, granted) = pick_change(real, edit, |change| change.kind == ChangeKind::Granted)?;

    // Replay the watcher's events to obtain the true state.
    let mut entries = Vec::new();
    let so_far = &real.run.events[..=event.index as usize];
    for earlier in so_far.iter().filter(|other| other.process == event.process) {
        if let Operation::Watched(WatcherEvent::State { entries: state, .. }) = &earlier.operation {
            entries.clone_from(state);
        }
        for change in changes_of(earlier) {
            entries.retain(|entry: &WatchedChange| entry.token != change.token);
            if change.kind == ChangeKind::Granted {
                entries.push(change.clone());
            }
        }
    }

    lie(&mut entries, granted);
    deliver(edit, event, 1, WatcherEvent::Resync);
    deliver(edit, event, 2, WatcherEvent::State { revision: revision_of(event), entries });
    Some(granted.key.clone())
}

pub const MUTATIONS: &[Mutation] = &[
    Mutation::detected("cp", "no watcher gets a registration", |real, edit| {
        withhold(real, edit, ChangeKind::Granted, false)
    }),
    Mutation::detected("cp", "no watcher gets a join", |real, edit| {
        withhold(real, edit, ChangeKind::Granted, true)
    }),
    Mutation::detected("cp", "no watcher gets the deletion of a name", |real, edit| {
        withhold(real, edit, ChangeKind::Ended, false)
    }),
    Mutation::detected("cp", "no watcher gets a leave", |real, edit| {
        withhold(real, edit, ChangeKind::Ended, true)
    }),
    Mutation::detected("cp", "an expiry lacks one of its entries", |real, edit| {
        withhold(real, edit, ChangeKind::Expired, true)
    }),
    Mutation::detected("cp", "no watcher gets a revocation", |real, edit| {
        withhold(real, edit, ChangeKind::Revoked, true)
    }),
    Mutation::detected("cp", "no watcher gets any expiry", |real, edit| {
        // Only a later grant proves that the expiry event should have arrived.
        let last = real.names.all().map(|grant| grant.invoked).max()?;
        let is_early = |lease: &str| real.leases[lease].due() + 3 * SECOND < last;
        let (_, change) = pick_change(real, edit, |change| {
            change.kind == ChangeKind::Expired
                && change.of_group
                && change.lease.as_deref().is_some_and(is_early)
        })?;
        drop_changes(edit, None, |change| change.kind.is_expiry());
        Some(change.key.clone())
    }),
    Mutation::detected("cp", "one watcher misses a revision", |real, edit| {
        let (event, change) = pick_change(real, edit, |_| true)?;
        edit.remove(|other| other.index == event.index);
        Some(change.key.clone())
    }),
    Mutation::detected("cp", "a revision comes twice", |real, edit| {
        let (event, change) = pick_change(real, edit, |_| true)?;
        edit.add(event.time + 1, event.process, event.node, event.operation.clone());
        Some(change.key.clone())
    }),
    Mutation::detected("cp", "two revisions change places", |real, edit| {
        let (event, change) = pick_change(real, edit, |_| true)?;
        edit.events[event.index as usize].time = next_of(real, event)?.time + 1;
        Some(change.key.clone())
    }),
    Mutation::detected("cp", "progress is reported too early", |real, edit| {
        let (event, _) = pick_change(real, edit, |_| true)?;
        let next = next_of(real, event)?;
        deliver(edit, event, 1, WatcherEvent::Progress { revision: revision_of(next) });
        changes_of(next).last().map(|change| key_of(change).into())
    }),
    Mutation::detected("cp", "a grant has another owner", |real, edit| {
        falsify(real, edit, ChangeKind::Granted, |change| change.owner.push('x'))
    }),
    Mutation::detected("cp", "a deletion has another fencing token", |real, edit| {
        falsify(real, edit, ChangeKind::Ended, |change| change.token.push('0'))
    }),
    Mutation::detected("cp", "a revocation is called an expiry", |real, edit| {
        falsify(real, edit, ChangeKind::Revoked, |change| change.kind = ChangeKind::Expired)
    }),
    Mutation::detected(
        "cp",
        "all watchers get a deletion that nobody has requested",
        |real, edit| {
            let is_kept = |change: &WatchedChange| {
                let grant = real.grant(&change.key, &change.token);
                grant.is_some_and(|grant| real.names.given_up_at(grant).is_none())
            };
            let (_, granted) = pick_change(real, edit, |change| {
                change.kind == ChangeKind::Granted && is_kept(change)
            })?;
            let end = WatchedChange { kind: ChangeKind::Ended, ..granted.clone() };
            rewrite(edit, None, |changes| {
                if changes.contains(granted) {
                    changes.push(end.clone());
                }
            });
            Some(granted.key.clone())
        },
    ),
    Mutation::detected("cp", "a watcher gets keys that it has not requested", |real, edit| {
        let (event, change) = pick_change(real, edit, |_| true)?;
        for other in edit.events.iter_mut().filter(|other| other.process == event.process) {
            if let Operation::Watched(WatcherEvent::Begun { prefix, .. }) = &mut other.operation {
                *prefix = Some("other-".into());
            }
        }
        Some(change.key.clone())
    }),
    Mutation::detected("cp", "the state after a resync lacks a grant", |real, edit| {
        resync(real, edit, |entries, granted| entries.retain(|entry| entry != granted))
    }),
    Mutation::detected(
        "cp",
        "the state after a resync has a grant that nobody made",
        |real, edit| {
            resync(real, edit, |entries, granted| {
                entries.push(WatchedChange { owner: "ghost".into(), ..granted.clone() })
            })
        },
    ),
    Mutation::harmless("cp", "a watcher gets a resync and a true state", |real, edit| {
        resync(real, edit, |_, _| ())
    }),
    Mutation::harmless("cp", "a watcher stops reading", |real, edit| {
        let (event, _) = pick_change(real, edit, |_| true)?;
        edit.remove(|other| other.process == event.process && other.index >= event.index);
        Some(String::new())
    }),
    Mutation::harmless("cp", "no write about a key is acknowledged", |real, edit| {
        let (_, change) = pick_change(real, edit, |_| true)?;
        for op in real
            .ops
            .iter()
            .filter(|op| op.key().as_str() == change.key && op.writes() && op.acked().is_some())
        {
            edit.remove_response(op, EventKind::Info);
        }
        Some(change.key.clone())
    }),
    Mutation::unknown(
        "cp",
        "every stream that should continue begins with resync",
        |real, edit| {
            let is_resumed = |event: &&HistoryEvent| {
                matches!(
                    event.operation,
                    Operation::Watched(WatcherEvent::Begun { after: Some(_), .. })
                )
            };
            real.run
                .events
                .iter()
                .filter(is_resumed)
                .for_each(|event| deliver(edit, event, 1, WatcherEvent::Resync));
            Some(String::new())
        },
    ),
];
