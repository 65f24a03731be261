//! Revisions and positions as clients see them (protocol A10, A11).
//!
//! | content | appears in | lets a client |
//! |---|---|---|
//! | an operation | an entry, a change | wait for that operation, at any node |
//! | a version vector | a change not caused by an operation | wait for all of it, at any node |
//! | an incarnation and its next event number | the `id` of an event | resume at that process |
//! | one of the first two, `~`, and the third | a response | do both |

use std::fmt::Write;

use quorate_api::{Mode, Revision, Token};

use crate::crdt::entries;
use crate::crdt::map::ReplicatedMap;
use crate::crdt::version_vector::{Incarnation, OpId, Stamp, VersionVector};

/// Maximum length of the version vector in a revision. Some proxies reject longer headers.
const TEXT_LEN_MAX: usize = 8 * 1024;
/// The typical maximum length of a response's revision in a small cluster.
const TEXT_LEN_USUAL: usize = 128;

/// The position just before one event of one incarnation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EventPosition {
    pub incarnation: Incarnation,
    pub next: u64,
}

impl EventPosition {
    /// Returns the position as a revision. It is formatted like an operation id, which has the same
    /// parts.
    pub fn revision(self) -> Revision {
        Revision::Ap(self.as_id().to_string().into())
    }

    fn as_id(self) -> OpId {
        OpId { incarnation: self.incarnation, number: self.next }
    }
}

/// The parts of a revision that a client has sent. Both are `None` for an invalid revision.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct RevisionParts {
    pub applied: Option<VersionVector>,
    pub position: Option<EventPosition>,
}

impl RevisionParts {
    pub fn of(revision: &Revision) -> Self {
        let Revision::Ap(text) = revision else { return Self::default() };
        let (applied, position) = text.split_once('~').unwrap_or((text, text));
        let applied = match Token::parse(Mode::Ap, applied) {
            Ok(Token::Ap(token)) => {
                Some(VersionVector::from_iter([(OpId::of(&token).incarnation, token.number)]))
            }
            _ => VersionVector::parse(applied),
        };
        Self {
            applied,
            position: OpId::parse(position)
                .map(|id| EventPosition { incarnation: id.incarnation, next: id.number }),
        }
    }
}

/// Returns the revision for a response. If the version vector is too long, the revision contains
/// this process's last operation instead.
pub fn of_result(map: &ReplicatedMap, position: EventPosition) -> Revision {
    let applied = match map.revision() {
        Revision::Ap(text) if text.len() > TEXT_LEN_MAX => entries::revision(Stamp {
            hlc: 0,
            id: OpId {
                incarnation: position.incarnation,
                number: map.version.get(position.incarnation),
            },
        }),
        short => short,
    };
    // Until a large lease has been recounted, responses are ahead of the events, so no position
    // matches them. If the lease reappears in the meantime, its remaining entries get no events at
    // all.
    if map.grants.is_stale() {
        return applied;
    }
    let mut text = String::with_capacity(TEXT_LEN_USUAL);
    write!(text, "{applied}~{}", position.as_id()).expect("writing to a string cannot fail");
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
        let parts = RevisionParts::of(&of_result(&map(100), POSITION));
        assert_eq!(
            parts,
            RevisionParts { applied: Some(map(100).version), position: Some(POSITION) }
        );
        assert_eq!(
            RevisionParts::of(&POSITION.revision()),
            RevisionParts { applied: None, position: Some(POSITION) }
        );
    }

    #[test]
    fn a_long_version_vector_is_replaced_by_the_last_own_operation() {
        let revision = of_result(&map(1_000), POSITION);
        assert_eq!(revision, Revision::Ap("0.3.abc.7~3.abc.9".into()));
        assert_eq!(RevisionParts::of(&revision).applied, Some(map(0).version));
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
