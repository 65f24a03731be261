//! Writes are linearizable, regardless of what reads return. Raft with follower reads guarantees
//! this.
//!
//! The response to a write reveals the state too. For example, this history is a violation, whereas
//! a stale read that still showed alice at 1.1 s would be allowed:
//!
//! ```text
//! 1.0 s   server 1 acknowledges that alice has released job-1
//! 1.1 s   bob asks server 2 to register job-1, and the response says that alice holds it
//! ```
//!
//! The check drops the reads, and then searches for an order of the requests about each name and
//! group ([`check_keys`]). A correct system is not accused, because the search reports a violation
//! only if no order explains the responses, and dropping reads only allows more orders.

use super::linearizable_names::check_keys;
use super::{Guarantee, GuaranteeId, GuaranteeResult};
use crate::analysis::linearizable::Scope;
use crate::analysis::timeline::Timeline;

pub const GUARANTEE: Guarantee = Guarantee {
    id: GuaranteeId::LinearizableWrites,
    title: "Writes are linearizable",
    rule: "A single server that handles one request at a time could have given the responses to \
        all writes. Reads may be stale.",
    case: ("name or group", "names and groups"),
    applies: |run| run.capabilities.has_entries(),
    guaranteed: |guarantees| guarantees.one_order,
    check,
};

fn check(timeline: &Timeline) -> GuaranteeResult {
    check_keys(timeline, Scope::Writes)
}

/// Mutations of recorded histories (see `mutations.rs`). Each reads the original timeline `real`,
/// changes the copy in `edit`, and returns the key that it affected.
#[cfg(test)]
pub mod tests {
    use crate::guarantees::linearizable_groups::tests::SECOND_JOIN;
    use crate::guarantees::linearizable_names::tests::{
        LOST_RESPONSE, SECOND_GRANT, ended, register_intruder, whereis,
    };
    use crate::guarantees::mutations::Mutation;
    use crate::shared::history::RegisterResult;

    pub const MUTATIONS: &[Mutation] = &[
        SECOND_GRANT,
        SECOND_JOIN,
        Mutation::detected(
            "cp",
            "a name is taken by a grant that has been deleted",
            |real, edit| {
                let (grant, ended) = ended(real, edit)?;
                let taken =
                    RegisterResult::Taken { owner: grant.owner.into(), token: grant.token.into() };
                edit.call(ended + 1, 1, register_intruder(grant.key, taken));
                Some(grant.key.into())
            },
        ),
        Mutation::harmless("cp", "a read shows a deleted grant", |real, edit| {
            let (grant, ended) = ended(real, edit)?;
            edit.call(ended + 1, 1, whereis(grant, true));
            Some(grant.key.into())
        }),
        LOST_RESPONSE,
    ];
}
