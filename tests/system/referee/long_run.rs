//! Builds a long, realistic history by repeating a short one.

use std::collections::HashMap;

use quorate_referee::{
    ChangeKind, Conflict, FinishedRun, HistoryEvent, Operation, Process, WatchedChange,
    WatcherEvent,
};
use serde_json::Value;

/// Prefixes of the workload's names, groups and leases.
const KEYS: [&str; 10] = [
    "job-",
    "lock-",
    "room-",
    "holder-",
    "kept-",
    "session-",
    "scheduler",
    "mailer",
    "cleaner",
    "indexer",
];
/// An upper bound on the fencing tokens and revisions in one round.
const REVISIONS: u64 = 10_000;

/// Repeats a run, each time with new keys, leases, tokens, faults and watchers. Each round shows
/// the grants and conflict records that the earlier ones have left.
pub fn repeat(run: &mut FinishedRun, times: u64) {
    let left_once = grants_left(&run.events);
    // Four of five views are left out, because they are most of a long history.
    let is_kept = |event: &HistoryEvent| match event.operation {
        Operation::View(_) => event.end_of.unwrap_or(event.index).is_multiple_of(5),
        _ => true,
    };
    let once: Vec<HistoryEvent> =
        std::mem::take(&mut run.events).into_iter().filter(is_kept).collect();
    let length = once.iter().map(|event| event.time).max().unwrap_or(0) + 1_000_000;
    let places: HashMap<u64, u64> =
        once.iter().zip(0..).map(|(event, at)| (event.index, at)).collect();
    let mut left = Vec::<WatchedChange>::new();
    let mut recorded = Vec::<Conflict>::new();
    for round in 0..times {
        let first = run.events.len() as u64;
        let mut with_prefix = Vec::new();
        let mut last_report = Vec::new();
        for event in &once {
            let mut event = match event.operation {
                Operation::Fault(_) | Operation::Probe { .. } => event.clone(),
                _ => renamed(event, round),
            };
            event.index = first + places[&event.index];
            event.time += round * length;
            event.end_of = event.end_of.and_then(|index| places.get(&index)).map(|at| first + at);
            if let Process::Watcher(id) = &mut event.process {
                *id += round * 100;
            }
            match &mut event.operation {
                Operation::Fault(fault) => fault.id += round * 100,
                Operation::Stall { since } => *since += round * length,
                Operation::View(view) if event.end_of.is_some() => {
                    for WatchedChange { key, owner, token, of_group, .. } in &left {
                        match of_group {
                            true => drop(
                                view.groups.entry(key.clone()).or_default().insert(owner.clone()),
                            ),
                            false => {
                                view.names.insert(key.clone(), (owner.clone(), token.clone()));
                            }
                        }
                    }
                }
                Operation::Watched(WatcherEvent::Begun { prefix: Some(_), .. }) => {
                    with_prefix.push(event.process)
                }
                Operation::Watched(WatcherEvent::State { entries, .. })
                    if !with_prefix.contains(&event.process) =>
                {
                    entries.extend_from_slice(&left);
                }
                Operation::Conflicts { records } => {
                    records.extend_from_slice(&recorded);
                    last_report.clone_from(records);
                }
                _ => {}
            }
            run.events.push(event);
        }
        left.extend(renamed(&left_once, round));
        recorded = last_report;
    }
}

/// Returns the events of the grants without a lease that the last view shows.
fn grants_left(events: &[HistoryEvent]) -> Vec<WatchedChange> {
    let mut granted = HashMap::new();
    let mut last = None;
    for event in events {
        match &event.operation {
            Operation::Watched(WatcherEvent::Change { changes, .. }) => {
                let grants = changes.iter().filter(|change| change.kind == ChangeKind::Granted);
                granted.extend(grants.map(|change| ((&change.key, &change.owner), change)));
            }
            Operation::View(view) if event.end_of.is_some() => last = Some(view),
            _ => {}
        }
    }
    let last = last.expect("the run has a view");
    let names = last.names.iter().map(|(name, (owner, _))| (name, owner));
    let members = last
        .groups
        .iter()
        .flat_map(|(group, members)| members.iter().map(move |member| (group, member)));
    let unleased =
        names.chain(members).map(|entry| granted[&entry]).filter(|grant| grant.lease.is_none());
    unleased.cloned().collect()
}

fn renamed<T: serde::Serialize + serde::de::DeserializeOwned>(part: &T, round: u64) -> T {
    let json = rename_all(serde_json::to_value(part).expect("it is JSON"), round);
    serde_json::from_value(json).expect("it is still a part of a history")
}

fn rename_all(json: Value, round: u64) -> Value {
    match json {
        Value::String(text) => rename(text, round).into(),
        Value::Array(items) => items.into_iter().map(|item| rename_all(item, round)).collect(),
        Value::Object(fields) => {
            // Drop digests, because they were computed from the old fencing tokens.
            let kept = fields.into_iter().filter(|(field, _)| field != "digest");
            kept.map(|(field, value)| match (field.as_str(), value.as_u64()) {
                ("revision", Some(revision)) => (field, Value::from(revision + round * REVISIONS)),
                _ => (rename(field, round), rename_all(value, round)),
            })
            .collect()
        }
        other => other,
    }
}

/// Renames a key, a lease, a token of either mode, or the id of a conflict record.
fn rename(text: String, round: u64) -> String {
    if KEYS.iter().any(|key| text.starts_with(key)) {
        return format!("{round}/{text}");
    }
    let counted = text
        .rsplit_once('.')
        .and_then(|(node, count)| Some((node, u64::from_str_radix(count, 16).ok()?)));
    match (text.parse::<u64>(), counted) {
        (Ok(revision), _) => (revision + round * REVISIONS).to_string(),
        (_, Some((node, count))) => format!("{node}.{:x}", count + round * REVISIONS),
        _ => text,
    }
}
