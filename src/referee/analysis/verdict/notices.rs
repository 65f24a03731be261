//! Promises about what watchers, losers of conflicts and readers of lists receive.

use super::{Findings, Judgement, holds, plural, unknown, untested, violated};
use crate::analysis::{Evidence, lines};

pub(super) fn watch_exact(found: &Findings) -> Judgement {
    judge_watches(found, &found.watches.repeated, "each once and in order")
}

pub(super) fn watch_at_least_once(found: &Findings) -> Judgement {
    judge_watches(found, &[], "each at least once, each origin's in order")
}

fn judge_watches(found: &Findings, repeated: &[Evidence], kept: &str) -> Judgement {
    let watches = &found.watches;
    let lists = [
        ("missed", &watches.missed[..]),
        ("repeated", repeated),
        ("out of order", &watches.disordered[..]),
        ("untrue", &watches.untrue[..]),
        ("wrong at the end", &watches.wrong_at_end[..]),
    ];
    let broken = lists.iter().filter(|(_, list)| !list.is_empty()).collect::<Vec<_>>();
    if !broken.is_empty() {
        let counts = broken.iter().map(|(what, list)| format!("{} {what}", list.len())).collect::<Vec<_>>();
        let some = broken.iter().flat_map(|(_, list)| lines(&list[..list.len().min(5)]));
        return violated(counts.join(", "), some.collect());
    }
    if watches.reported == 0 || watches.resumed == 0 {
        return unknown("no watcher got an event, or none resumed at another node");
    }
    if watches.caught_up < watches.watchers {
        let behind = watches.watchers - watches.caught_up;
        return unknown(format!("{} had not caught up by the end of the run", plural(behind, "watcher")));
    }
    let changes = plural(watches.reported, "change");
    holds(format!("{changes} to {}, resumed {} times: {kept}", plural(watches.watchers, "watcher"), watches.resumed))
}

pub(super) fn losers_are_notified(found: &Findings) -> Judgement {
    let notices = &found.loss_notices;
    if !notices.missing.is_empty() || !notices.wrong.is_empty() {
        let detail = format!("{} never notified, {} notified wrongly", notices.missing.len(), notices.wrong.len());
        return violated(detail, [lines(&notices.missing), lines(&notices.wrong)].concat());
    }
    match notices.owed {
        0 => untested("no grant under a lease lost a conflict while its lease was kept alive"),
        owed => holds(format!("{}, each notified by a keep-alive", plural(owed, "loser"))),
    }
}

pub(super) fn no_member_twice(found: &Findings) -> Judgement {
    let sets = &found.sets;
    if !sets.twice.is_empty() {
        return violated(
            format!("{} of {} with a member twice", sets.twice.len(), plural(sets.lists, "list")),
            lines(&sets.twice),
        );
    }
    match sets.lists {
        0 => unknown("no list of members was read"),
        lists => holds(format!("{} read", plural(lists, "list"))),
    }
}
