//! Names are linearizable (Herlihy and Wing 1990): each request about a name appears to take effect
//! at one instant between its invocation and its response.
//!
//! For example, this history is a violation, because bob's request must come second and fail:
//!
//! ```text
//! 1.0 s   server 1 acknowledges that alice has registered job-1
//! 1.1 s   bob asks server 2 for job-1 and is granted it, although nobody has released it
//! ```
//!
//! For each name separately, [`linearizable::check`] searches for an order of the requests in which
//! a single server would have given the same responses. A correct system is not accused, because
//! the search reports a violation only if there is no such order. A request without a response may
//! take effect late, or never. If the search reaches its step limit, the verdict is unknown.

use super::{Guarantee, GuaranteeId, GuaranteeResult, Violation};
use crate::analysis::linearizable::{self, KeyResult, Scope};
use crate::analysis::timeline::Timeline;
use crate::analysis::words::plural;

pub const GUARANTEE: Guarantee = Guarantee {
    id: GuaranteeId::LinearizableNames,
    title: "Names are linearizable",
    rule: "A single server that handles one request at a time could have given every response \
        about a name, including the responses to reads.",
    case: ("name", "names"),
    applies: |run| run.capabilities.names,
    guaranteed: |guarantees| guarantees.linearizable,
    check,
};

fn check(timeline: &Timeline) -> GuaranteeResult {
    check_keys(timeline, Scope::Names)
}

/// Checks the linearizability of each key in the scope. A key is a case if its search finished.
pub fn check_keys(timeline: &Timeline, scope: Scope) -> GuaranteeResult {
    let mut result = GuaranteeResult::default();
    let mut undecided = Vec::new();

    for (key, outcome) in linearizable::check(timeline, scope) {
        match outcome {
            KeyResult::Linearizable => result.add(None),
            KeyResult::NotLinearizable { culprit, calls, text } => {
                let violation = Violation::of_call(timeline, culprit, text, calls);
                result.add(Some(Violation { key, ..violation }));
            }
            KeyResult::Unknown(reason) => undecided.push(format!("{key}: {reason}")),
        }
    }

    // A single undecided key may hide a violation, however many others have passed.
    if let Some(first) = undecided.first() {
        let keys = plural(undecided.len(), "key");
        result.doubt = Some(format!("{keys} not decided ({first})"));
    }
    result
}

/// Mutations of recorded histories (see `mutations.rs`). Each reads the original timeline `real`,
/// changes the copy in `edit`, and returns the key that it affected.
#[cfg(test)]
pub mod tests {
    use crate::analysis::grants::AckedGrant;
    use crate::analysis::timeline::Timeline;
    use crate::guarantees::entry_edits;
    use crate::guarantees::mutations::{Edit, MS, Mutation};
    use crate::shared::history::{EventKind, ObjectKey, Operation, RegisterResult};

    /// Chooses a grant that nothing can have deleted in the millisecond after its response.
    pub fn standing<'t>(real: &'t Timeline, edit: &mut Edit) -> Option<&'t AckedGrant<'t>> {
        edit.pick(
            real.names
                .all()
                .filter(|grant| real.names.surely_held(grant, real.run_end()).len() > MS),
        )
    }

    /// Chooses a grant and the time at which an operation had definitely ended it.
    pub fn ended<'t>(real: &'t Timeline, edit: &mut Edit) -> Option<(&'t AckedGrant<'t>, u64)> {
        edit.pick(
            real.names
                .all()
                .filter_map(|grant| Some((grant, real.names.ended_by(grant).next()?.acked?))),
        )
    }

    /// Returns a read of the grant's name, which shows the grant or nobody.
    pub fn whereis(grant: &AckedGrant, shows: bool) -> Operation {
        entry_edits::whereis(grant.key, if shows { Some(grant) } else { None })
    }

    pub fn register_intruder(name: &str, result: RegisterResult) -> Operation {
        Operation::Register {
            name: name.to_owned(),
            owner: "intruder".to_owned(),
            lease: None,
            result: Some(result),
        }
    }

    pub const SECOND_GRANT: Mutation =
        Mutation::detected("cp", "a name that is taken is granted", |real, edit| {
            let grant = standing(real, edit)?;
            edit.call(
                grant.acked + 1,
                1,
                register_intruder(grant.key, RegisterResult::granted("999999".into())),
            );
            Some(grant.key.into())
        });

    pub const MISSED_GRANT: Mutation =
        Mutation::detected("cp", "a read misses a grant", |real, edit| {
            let grant = standing(real, edit)?;
            edit.call(grant.acked + 1, 1, whereis(grant, false));
            Some(grant.key.into())
        });

    pub const ENDED_GRANT: Mutation =
        Mutation::detected("cp", "a read shows a deleted grant", |real, edit| {
            let (grant, ended) = ended(real, edit)?;
            edit.call(ended + 1, 1, whereis(grant, true));
            Some(grant.key.into())
        });

    pub const EARLY_READ: Mutation =
        Mutation::harmless("cp", "a read shows a grant before its response", |real, edit| {
            let grant =
                edit.pick(real.names.all().filter(|grant| grant.fresh && is_alone(real, grant)))?;
            edit.call(grant.acked - 2_000, 1, whereis(grant, true));
            Some(grant.key.into())
        });

    pub const LOST_RESPONSE: Mutation =
        Mutation::harmless("cp", "the response to a grant is lost", |real, edit| {
            let grant = standing(real, edit)?;
            edit.remove_response(&real.ops[grant.op], EventKind::Info);
            Some(grant.key.into())
        });

    /// Returns whether no other operation about the name was in flight during the grant's
    /// operation.
    fn is_alone(real: &Timeline, grant: &AckedGrant) -> bool {
        let others = real.ops.iter().filter(|op| op.key() == ObjectKey::Name(grant.key));
        others.filter(|op| op.span().touches(real.ops[grant.op].span())).count() == 1
    }

    pub const MUTATIONS: &[Mutation] = &[
        SECOND_GRANT,
        MISSED_GRANT,
        ENDED_GRANT,
        Mutation::detected("cp", "a write that was rejected is applied", |real, edit| {
            let grant = standing(real, edit)?;
            edit.remove_response(&real.ops[grant.op], EventKind::Fail);
            edit.call(grant.acked + 1, 1, whereis(grant, true));
            Some(grant.key.into())
        }),
        EARLY_READ,
        LOST_RESPONSE,
    ];
}
