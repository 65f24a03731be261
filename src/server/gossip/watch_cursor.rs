//! Positions of watchers (protocol A10): version vectors, which are good on any node, or an event
//! of one process. A vector does not say what its node hides, and it can be too long. Then the
//! watcher resumes at that process alone, and elsewhere reads the state again.

use std::sync::Arc;

use quorate_api::{Change, ChangeSet, Revision};

use super::crdt::entries;
use super::crdt::version_vector::{ClosedRuns, OpId, Run, Stamp, VersionVector};

/// The longest position or revision: a longer header does not pass every proxy.
const TEXT_LEN_MAX: usize = 8 * 1024;
const LOCAL: &str = "local:";

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchCursor {
    /// The watcher has got all operations up to `complete`, and perhaps some up to `seen`.
    Version { complete: VersionVector, seen: VersionVector },
    /// Before the event of this number of this process.
    Local(Run, u64),
}

impl WatchCursor {
    /// Parses a position. None: no watch ever reported it.
    pub fn parse(revision: &Revision) -> Option<Self> {
        let Revision::Ap(text) = revision else { return None };
        if let Some(event) = text.strip_prefix(LOCAL) {
            // An operation's id has the same parts: a run, and a number.
            return OpId::parse(event).map(|OpId { run, number }| WatchCursor::Local(run, number));
        }
        let (complete, seen) = text.split_once('~').unwrap_or((text, text));
        Some(WatchCursor::Version { complete: VersionVector::parse(complete)?, seen: VersionVector::parse(seen)? })
    }
}

/// Returns the position of a watcher that was at `last`, and has seen some of what its node has at
/// `present`. None: only a local position will do.
pub fn extend(last: &Revision, present: &Revision) -> Option<Revision> {
    let (Revision::Ap(last), Revision::Ap(seen)) = (last, present) else { return None };
    let complete = last.split('~').next()?;
    let text = if *complete == **seen { seen.clone() } else { [complete, seen].join("~").into() };
    (!text.contains(LOCAL) && text.len() <= TEXT_LEN_MAX).then_some(Revision::Ap(text))
}

/// Like [`extend`], after a live event. Other nodes do not know what this one has hidden or shown.
pub fn after_event(last: &Revision, present: &Revision, event: &ChangeSet) -> Option<Revision> {
    let is_of_view = |change: &Change| matches!(change, Change::Hidden { .. } | Change::Shown { .. });
    extend(last, present).filter(|_| !event.changes.iter().any(is_of_view))
}

/// Returns the position of a watcher that has got all of this vector, at a node that hides nothing.
pub fn position(version: Revision, run: Run, next: u64) -> Revision {
    match version {
        Revision::Ap(text) if text.len() > TEXT_LEN_MAX => local(run, next),
        short => short,
    }
}

/// Returns how much a node has applied, for an answer's header: the last operation of its own run
/// if the whole vector would be too long.
pub fn reached(version: &VersionVector, closed: &ClosedRuns, run: Run) -> Revision {
    match version.revision(closed) {
        Revision::Ap(text) if text.len() > TEXT_LEN_MAX => {
            entries::revision(Stamp { hlc: 0, id: OpId { run, number: version.get(run) } })
        }
        short => short,
    }
}

/// Returns the position of a watcher that resumes at this event of this process.
pub fn local(run: Run, next: u64) -> Revision {
    Revision::Ap(Arc::from(format!("{LOCAL}{}", OpId { run, number: next })))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn runs(count: u64) -> VersionVector {
        (0..count).map(|at| (Run { node: at % 5 + 1, bits: u64::MAX - at }, 1_000_000 + at)).collect()
    }

    #[test]
    fn a_position_is_valid_at_every_node_unless_it_is_too_long() {
        let run = Run { node: 3, bits: 0xabc };
        let (version, none) = (runs(100), ClosedRuns::default());
        let short = position(version.revision(&none), run, 7);
        assert!(matches!(WatchCursor::parse(&short), Some(WatchCursor::Version { seen, .. }) if seen == version));
        let long = position(runs(1_000).revision(&none), run, 7);
        assert!(long.to_string().len() < 100, "{long}");
        assert_eq!(WatchCursor::parse(&long), Some(WatchCursor::Local(run, 7)));
        // An answer waits for no more than this node's own operations then.
        assert_eq!(reached(&version, &none, run), short);
        for count in [1_000, 10_000] {
            let version = runs(count).iter().chain([(run, 7)]).collect();
            assert_eq!(reached(&version, &none, run), Revision::Ap("0.3.abc.7".into()));
        }
        for text in ["", "local:", "local:1.2", "!", "1.2.3.4"] {
            assert_eq!(WatchCursor::parse(&Revision::Ap(text.into())), None, "{text}");
        }
        assert_eq!(WatchCursor::parse(&Revision::Cp(7)), None);
    }
}
