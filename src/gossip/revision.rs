//! Revisions and positions as clients see them (protocol A10, A11).
//!
//! | content | appears in | lets a client |
//! |---|---|---|
//! | an operation | an entry, a change | wait for that operation, at any node |
//! | a version vector | a change not caused by an operation | wait for all of it, at any node |
//! | an incarnation and its next event number | the `id` of an event | resume at that process |
//! | `<operations>~<event position>` | a response | both wait and resume |

use std::fmt::Write;

use quorate_api::{Mode, Revision, Token};

use crate::crdt::map::ReplicatedMap;
use crate::crdt::version_vector::{Incarnation, OpId, VersionVector};

/// The typical maximum length of a response's revision in a small cluster.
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
    /// Returns the position as a revision. It is formatted like an operation id, which has the same
    /// parts.
    pub fn revision(self) -> Revision {
        Revision::Ap(self.text_form().to_string().into())
    }

    fn parse(text: &str) -> Option<Self> {
        let id = OpId::parse(text)?;
        Some(Self { incarnation: id.incarnation, next: id.number })
    }

    fn text_form(self) -> OpId {
        OpId { incarnation: self.incarnation, number: self.next }
    }
}

/// The parts of a revision that a client has sent. Both are `None` for an invalid revision.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct RevisionParts {
    /// The operations that the revision reflects, or `None` if it is only a position.
    pub applied: Option<VersionVector>,
    /// The position from which a watch can resume, if the revision has one.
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

/// Returns the revision for a response.
pub fn of_result(map: &ReplicatedMap, position: EventPosition) -> Revision {
    let applied = map.revision();

    // Until a large lease has been recounted, responses are ahead of the events, so no position
    // matches them. If the lease reappears in the meantime, its remaining entries get no events at
    // all.
    if map.grants.is_stale() {
        return applied;
    }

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
        let parts = RevisionParts::of(&of_result(&map(80), POSITION));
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
        let revision = of_result(&map(200), POSITION);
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
