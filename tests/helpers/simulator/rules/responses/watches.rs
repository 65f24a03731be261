//! A watch sends the state of one revision, and then every change that its filter selects, exactly
//! once and in order. Only `resync` may skip changes, and a transaction is one event (protocol C1,
//! C10, C25 and M4).

use std::collections::BTreeMap;

use anyhow::{Context, ensure};
use quorate_api::{Change, Entry, Holder, Mode, WatchEvent, committed, event};
use quorate_table::model::{Key, Model};

use super::{header_flag, without_large_meta};
use crate::rules::wire::http::{Request, StreamEvent};

#[derive(Default)]
pub struct Watches(BTreeMap<(usize, usize), OpenWatch>);

struct OpenWatch {
    /// The revision up to which all changes have been sent, once the watch has one.
    position: Option<u64>,
    /// The pages of the initial state so far.
    state: Vec<Entry>,
}

/// Returns the revision in a position, which may also identify the cluster.
pub fn revision_of(position: &str) -> Option<u64> {
    position.split('-').next()?.parse().ok()
}

impl Watches {
    pub fn check(&mut self, model: &Model, sent: &StreamEvent) -> anyhow::Result<()> {
        let request = &sent.response.request;
        if request.route() != ["watch"] {
            return Ok(());
        }
        let watch = self.0.entry(request.id).or_insert_with(|| {
            let after = request.content.header("last-event-id").or(request.parameter("after"));
            OpenWatch { position: after.and_then(revision_of), state: Vec::new() }
        });
        let StreamEvent { name, id, .. } = sent;
        watch.check(model, sent).with_context(|| format!("{request} got the event {name} {id:?}"))
    }
}

impl OpenWatch {
    fn check(&mut self, model: &Model, sent: &StreamEvent) -> anyhow::Result<()> {
        let StreamEvent { response, id, name, data } = sent;
        let request = &response.request;
        let read = || event::read_message(Mode::Cp, name, id.as_deref(), data);
        let Some(message) = committed::decode(read)? else { return Ok(()) };
        let revision = id.as_deref().and_then(revision_of);

        if let Some(revision) = revision {
            let transaction = model.transaction_of(revision);
            ensure!(
                revision == *transaction.end(),
                "that is inside {transaction:?} (protocol C25)"
            );
        }

        match (message.event, revision) {
            (WatchEvent::State(entries), _) => self.state.extend(entries),
            (WatchEvent::Synced, Some(revision)) => self.check_state(model, request, revision)?,
            (WatchEvent::Progress { .. }, Some(revision)) => {
                self.check_nothing_skipped(model, request, revision)?;
            }
            (WatchEvent::Change(set), Some(revision)) => {
                // A watch may have resumed inside the transaction.
                let before = *model.transaction_of(revision).start() - 1;
                let before = before.max(self.position.unwrap_or(0).min(revision - 1));
                self.check_nothing_skipped(model, request, before)?;
                let changes = (before + 1..=revision).map(|revision| model.changes(revision));
                let expected = Vec::from_iter(changes.flat_map(|it| selected(request, it)));
                let of_entries = set.changes.iter().filter(|change| change.entry().is_some());
                let sent = of_entries.map(as_sent);
                ensure!(
                    sent.eq(expected.clone()),
                    "the true changes are {expected:?} (protocol C1)"
                );
            }
            _ => {}
        }
        self.position = revision.or(self.position);
        Ok(())
    }

    fn check_state(&mut self, model: &Model, request: &Request, at: u64) -> anyhow::Result<()> {
        let all = model.entries(Key::Name(String::new()), |_| true, at);
        let expected =
            Vec::from_iter(all.filter(|entry| selects(request, entry)).map(without_large_meta));
        let state = std::mem::take(&mut self.state);
        let is_right = state == expected;
        ensure!(
            is_right,
            "the {} entries differ from the {} true ones",
            state.len(),
            expected.len()
        );
        Ok(())
    }

    fn check_nothing_skipped(
        &self,
        model: &Model,
        request: &Request,
        until: u64,
    ) -> anyhow::Result<()> {
        let Some(position) = self.position else { return Ok(()) };
        ensure!(position <= until, "the watch was already at revision {position} (protocol C10)");
        for revision in position + 1..=until {
            let skipped = selected(request, model.changes(revision));
            ensure!(skipped.is_empty(), "the watch has skipped {skipped:?} (protocol C10)");
        }
        Ok(())
    }
}

fn has_filter(request: &Request) -> bool {
    request.query.iter().any(|(name, _)| name.starts_with("name") || name.starts_with("group"))
}

fn selects(request: &Request, entry: &Entry) -> bool {
    let matches = |(parameter, value): &(String, String)| match (&**parameter, &entry.holder) {
        ("name", Holder::Owner(key, _)) => key.as_str() == value,
        ("name_prefix", Holder::Owner(key, _)) => key.as_str().starts_with(value),
        ("group", Holder::Member(key, _)) => key.as_str() == value,
        ("group_prefix", Holder::Member(key, _)) => key.as_str().starts_with(value),
        _ => false,
    };
    let is_shown = !entry.hidden || header_flag(request, "quorate-hidden") == Some(true);
    is_shown && (request.query.iter().any(matches) || !has_filter(request))
}

/// Returns the changes of entries that a watch selects.
fn selected(request: &Request, changes: &[Change]) -> Vec<Change> {
    let is_selected = |change: &&Change| change.entry().is_some_and(|it| selects(request, it));
    changes.iter().filter(is_selected).map(as_sent).collect()
}

/// Removes the parts of a change that either the model or a watch does not have.
fn as_sent(change: &Change) -> Change {
    let mut change = change.clone();
    change.omit_large_meta();
    match change {
        Change::Updated { entry, .. } => Change::Updated { entry, previous: None },
        Change::Ended { entry, reason, .. } => Change::Ended { entry, reason, cause: None },
        other => other,
    }
}
