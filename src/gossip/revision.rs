//! Formats and parses the revisions that clients see (protocol A10, A11).
//!
//! A *revision* names a point in the history of the registry. A client sends one back for two
//! purposes: to make a read wait until the node has applied certain operations, or to resume a
//! watch. `ap` has no global counter, so each purpose needs its own information. Waiting needs a
//! set of operations, and works at any node. Resuming needs a *position* in the events of one
//! process, and works only there.
//!
//! In these examples, the incarnation `3.abc` has created 7 operations, and its next event has the
//! number 9:
//!
//! | example | content | appears in |
//! |---|---|---|
//! | `1f4.3.abc.7` | one operation, with its timestamp | an entry, or a change by an operation |
//! | `AQO8FQc` | a version vector, in base64 | any other change |
//! | `3.abc.9` | a position | the `id` of an event |
//! | `AQO8FQc~3.abc.9` | a version vector and a position | a response |
//!
//! A version vector that is too long for an HTTP header is replaced by `0.0.0`. That text names no
//! operations, so a read that waits for it fails instead of succeeding too early.

use std::fmt::Write;

use quorate_api::{Mode, Revision, Token};

use crate::crdt::map::ReplicatedMap;
use crate::crdt::version_vector::{Incarnation, OpId, VersionVector};

/// The bytes allocated for a response's revision, which are usually enough in a small cluster.
const TEXT_CAPACITY: usize = 128;

/// The position just before one event of one incarnation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EventPosition {
    /// The process that produces the events. The position is valid only there.
    pub incarnation: Incarnation,
    /// The number of the first event after this position.
    pub next: u64,
}

impl EventPosition {
    /// Returns a revision that contains only this position.
    pub fn revision(self) -> Revision {
        Revision::Ap(self.text_form().to_string().into())
    }

    /// Returns this latest position of a map, if it matches the entries that reads show.
    ///
    /// When a lease with many entries is hidden or reappears, reads show that immediately, but its
    /// events are produced over several steps. No position matches the entries meanwhile. For
    /// example, if a hidden lease reappears early, some of its entries get no events at all.
    pub(crate) fn of_entries(self, map: &ReplicatedMap) -> Option<Self> {
        if map.grants.is_recounting() { None } else { Some(self) }
    }

    fn parse(text: &str) -> Option<Self> {
        let id = OpId::parse(text)?;
        Some(Self { incarnation: id.incarnation, next: id.number })
    }

    /// Returns the position as an [`OpId`], only to borrow the text format of that type: an
    /// incarnation and a number. The result names no operation.
    fn text_form(self) -> OpId {
        OpId { incarnation: self.incarnation, number: self.next }
    }
}

/// The parts of a revision that a client has sent. Each part is `None` if it is missing or
/// malformed, regardless of the other part.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct RevisionParts {
    /// The operations that a read with this revision has to wait for.
    pub applied: Option<VersionVector>,
    /// The position from which a watch can resume.
    pub position: Option<EventPosition>,
}

impl RevisionParts {
    /// Parses a revision. A `cp` revision has neither part.
    pub fn of(revision: &Revision) -> Self {
        let Revision::Ap(text) = revision else { return Self::default() };

        if let Some((applied, position)) = text.split_once('~') {
            return Self {
                applied: parse_applied(applied),
                position: EventPosition::parse(position),
            };
        }

        // The text is a single part, and only its format shows which one.
        Self { applied: parse_applied(text), position: EventPosition::parse(text) }
    }
}

/// Parses the operations that a revision reflects.
fn parse_applied(text: &str) -> Option<VersionVector> {
    // The revision of an entry names one operation, in the format of a fencing token. It implies
    // the earlier operations of the same incarnation.
    if let Ok(Token::Ap(token)) = Token::parse(Mode::Ap, text) {
        let id = OpId::of(&token);
        return Some(VersionVector::from_iter([(id.incarnation, id.number)]));
    }

    VersionVector::parse(text)
}

/// Returns the revision for a response, from that of the version vector and a position.
pub fn for_response(applied: Revision, position: Option<EventPosition>) -> Revision {
    let Some(position) = position else { return applied };

    let mut text = String::with_capacity(TEXT_CAPACITY);
    write!(text, "{applied}~{}", position.text_form()).expect("writing to a string cannot fail");
    Revision::Ap(text.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    const INCARNATION: Incarnation = Incarnation { node: 3, bits: 0xabc };
    const POSITION: EventPosition = EventPosition { incarnation: INCARNATION, next: 9 };

    fn map(incarnations: u64) -> ReplicatedMap {
        let mut map = ReplicatedMap::default();
        let others = (0..incarnations)
            .map(|at| (Incarnation { node: at % 5 + 1, bits: u64::MAX - at }, 1_000_000 + at));
        map.version = others.chain([(INCARNATION, 7)]).collect();
        map
    }

    #[test]
    fn a_response_revision_contains_the_version_vector_and_a_watch_position() {
        let parts = RevisionParts::of(&for_response(map(80).revision(), Some(POSITION)));
        assert_eq!(
            parts,
            RevisionParts { applied: Some(map(80).version), position: Some(POSITION) }
        );
        assert_eq!(
            RevisionParts::of(&POSITION.revision()),
            RevisionParts { applied: None, position: Some(POSITION) }
        );
    }

    #[test]
    fn a_long_version_vector_is_replaced_by_a_revision_that_no_other_process_reaches() {
        let revision = for_response(map(200).revision(), Some(POSITION));
        assert_eq!(revision, Revision::Ap("0.0.0~3.abc.9".into()));
        let parts = RevisionParts::of(&revision);
        assert_eq!(parts, RevisionParts { applied: None, position: Some(POSITION) });
        // Events carry the revision without a position.
        let parts = RevisionParts::of(&map(200).revision());
        assert!(parts.applied.is_none() && parts.position.is_some_and(|it| it != POSITION));
    }

    #[test]
    fn a_made_up_revision_has_no_parts() {
        for text in ["", "~", "1.2", "!", "1.2.3.4.5"] {
            assert_eq!(
                RevisionParts::of(&Revision::Ap(text.into())),
                RevisionParts::default(),
                "{text}"
            );
        }
    }
}
