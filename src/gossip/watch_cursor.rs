//! Where a watch resumes: at a version vector, which is good on any node, or at an event of one
//! process.
//!
//! A version vector does not say what its node hides. A watcher that has got such an event, or may
//! have to, resumes at that process alone, and elsewhere reads the state again. So does one whose
//! vector is too long.

use std::sync::Arc;

use crate::model::ident::Revision;

use super::crdt::entries;
use super::crdt::version_vector::{ClosedRuns, OpId, Run, Stamp, VersionVector};

/// The longest text of a version vector that callers get: a longer one does not pass every proxy as
/// a header.
const TEXT_LEN_MAX: usize = 8 * 1024;
const LOCAL: &str = "local:";

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchCursor {
    /// After all operations that the vector covers.
    Version(VersionVector),
    /// Before the event of this number of this process.
    Local(Run, u64),
}

impl WatchCursor {
    /// Parses a position. None: no watch ever reported it.
    pub fn parse(revision: &Revision) -> Option<Self> {
        let Revision::Ap(text) = revision else { return None };
        match text.strip_prefix(LOCAL) {
            Some(event) => {
                // An operation's id has the same parts: a run, and a number.
                let OpId { run, number } = OpId::parse(event)?;
                Some(WatchCursor::Local(run, number))
            }
            None => VersionVector::parse(text).map(WatchCursor::Version),
        }
    }
}

/// Returns the position of a watcher that knows all of this version vector, at a node that hides
/// nothing.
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
    fn a_position_is_good_everywhere_unless_it_is_too_long() {
        let run = Run { node: 3, bits: 0xabc };
        let (version, none) = (runs(100), ClosedRuns::default());
        let short = position(version.revision(&none), run, 7);
        assert_eq!(WatchCursor::parse(&short), Some(WatchCursor::Version(version.clone())));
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
