//! Groups are linearizable: each request about a group appears to take effect at one instant
//! between its invocation and its response.
//!
//! For example, this history is a violation, because the list must come after the join:
//!
//! ```text
//! 1.0 s   server 1 acknowledges that alice has joined the group "workers"
//! 1.1 s   a client asks server 2 for the members of "workers", and the list lacks alice
//! ```
//!
//! Each group is checked separately, with the same search as a name ([`check_keys`]). A correct
//! system is not accused, because the search reports a violation only if no order of the requests
//! explains the responses. A request without a response may take effect late, or never.

use super::linearizable_names::check_keys;
use super::{Guarantee, GuaranteeId, GuaranteeResult};
use crate::analysis::linearizable::Scope;
use crate::analysis::timeline::Timeline;

pub const GUARANTEE: Guarantee = Guarantee {
    id: GuaranteeId::LinearizableGroups,
    title: "Groups are linearizable",
    rule: "A single server that handles one request at a time could have given every response \
        about a group, including the responses to reads.",
    case: ("group", "groups"),
    applies: |run| run.capabilities.groups,
    guaranteed: |guarantees| guarantees.linearizable,
    check,
};

fn check(timeline: &Timeline) -> GuaranteeResult {
    check_keys(timeline, Scope::Groups)
}

/// Mutations of recorded histories (see `mutations.rs`). Each reads the original timeline `real`,
/// changes the copy in `edit`, and returns the key that it affected.
#[cfg(test)]
pub mod tests {
    use crate::analysis::ops::ClientOp;
    use crate::analysis::timeline::Timeline;
    use crate::guarantees::mutations::{Edit, MS, Mutation};
    use crate::shared::history::{EventKind, JoinResult, MembersResult, Operation};

    /// Chooses a successful read of a non-empty group.
    pub fn list<'t>(real: &'t Timeline, edit: &mut Edit) -> Option<&'t ClientOp<'t>> {
        edit.pick(real.ops.iter().filter(|op| {
            matches!(
                op.operation,
                Operation::Members { result: Some(list), .. } if !list.members.is_empty()
            )
        }))
    }

    /// Changes the response to a list, and returns its group.
    pub fn change_list(
        edit: &mut Edit,
        op: &ClientOp,
        change: impl FnOnce(&mut MembersResult),
    ) -> Option<String> {
        let Operation::Members { group, result } = &mut edit.response_mut(op).operation else {
            return None;
        };
        change(result.as_mut()?);
        Some(group.clone())
    }

    pub const SECOND_JOIN: Mutation =
        Mutation::detected("cp", "a member joins as if it were new", |real, edit| {
            let grant = edit.pick(
                real.groups
                    .all()
                    .filter(|grant| real.groups.surely_held(grant, real.run_end()).len() > MS),
            )?;
            let result = Some(JoinResult {
                token: "999999".into(),
                new: true,
                no_lease: false,
                revision: None,
            });
            edit.call(
                grant.acked + 1,
                1,
                Operation::Join {
                    group: grant.key.into(),
                    member: grant.owner.into(),
                    lease: None,
                    result,
                },
            );
            Some(grant.key.into())
        });

    pub const MISSED_MEMBER: Mutation =
        Mutation::detected("cp", "a list lacks a member", |real, edit| {
            let lists = real
                .ops
                .iter()
                .filter(|op| matches!(op.operation, Operation::Members { result: Some(_), .. }));
            let pairs = lists.flat_map(|op| {
                real.groups.of(op.key().as_str()).iter().map(move |grant| (op, grant))
            });
            let (op, grant) = edit.pick(pairs.filter(|(op, grant)| {
                let held = real.groups.surely_held(grant, real.run_end());
                held.from < op.invoked && op.span().to < held.to
            }))?;
            change_list(edit, op, |list| list.members.retain(|member| member != grant.owner))
        });

    pub const MUTATIONS: &[Mutation] = &[
        SECOND_JOIN,
        MISSED_MEMBER,
        Mutation::detected("cp", "a list has a member that never joined", |real, edit| {
            let op = list(real, edit)?;
            change_list(edit, op, |list| list.members.extend(["intruder".to_owned()]))
        }),
        Mutation::harmless("cp", "a list has no revision", |real, edit| {
            let op = list(real, edit)?;
            change_list(edit, op, |list| list.revision = None)
        }),
        Mutation::harmless("cp", "the response to a join is lost", |real, edit| {
            let grant = edit.pick(real.groups.all())?;
            edit.remove_response(&real.ops[grant.op], EventKind::Info);
            Some(grant.key.into())
        }),
    ];
}
