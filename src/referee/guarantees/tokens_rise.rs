//! Fencing tokens increase with each grant of a name, so that a resource can identify the most
//! recent owner.
//!
//! For example, Alice is granted `job-1` with fencing token 7, and releases the name. It is a
//! violation if Bob then registers `job-1`, and receives fencing token 7 or lower.
//!
//! The check cannot accuse a correct system, because it orders two grants only if one was
//! acknowledged before the other was requested. Concurrent grants may take effect in either order,
//! so their fencing tokens only have to differ.

use std::collections::BTreeMap;

use super::{Guarantee, GuaranteeId, GuaranteeResult, Violation};
use crate::analysis::faults::Span;
use crate::analysis::ops::OpIndex;
use crate::analysis::timeline::Timeline;
use crate::analysis::words::seconds;
use crate::shared::history::{Operation, RegisterResult};
use crate::shared::token_order::TokenOrder;

pub const GUARANTEE: Guarantee = Guarantee {
    id: GuaranteeId::TokensRise,
    title: "Fencing tokens always increase",
    rule: "A new grant of a name has a higher fencing token than every grant of that name that was \
        acknowledged before the new one was requested. No two grants of a name have the same \
        fencing token.",
    case: ("later grant", "later grants"),
    applies: |run| run.capabilities.tokens,
    guaranteed: |guarantees| guarantees.one_order,
    check,
};

fn check(timeline: &Timeline) -> GuaranteeResult {
    let mut result = GuaranteeResult::default();
    for grants in new_grants_by_name(timeline).values() {
        for (position, grant) in grants.iter().enumerate() {
            // A grant that exceeds the highest of the fencing tokens exceeds them all.
            let to_exceed = grants[..position].iter().filter(|other| grant.must_exceed(other));
            let Some(highest) = to_exceed.max_by_key(|other| &other.order) else { continue };

            result.cases += 1;
            if grant.order <= highest.order {
                result.violations.push(violation(timeline, grant, highest));
            }
        }
    }
    result
}

/// A registration that created a grant.
struct NewGrant<'t> {
    call: OpIndex,
    /// The period from the request to the response.
    span: Span,
    owner: &'t str,
    token: &'t str,
    order: TokenOrder,
}

impl NewGrant<'_> {
    /// Returns whether this grant needs a higher fencing token than one that was requested earlier.
    /// Equal fencing tokens are wrong even if the two requests were concurrent.
    fn must_exceed(&self, earlier: &NewGrant) -> bool {
        earlier.span.to < self.span.from || earlier.order == self.order
    }
}

/// Returns the grants of each name in the order of their requests, except those whose fencing
/// tokens have no order.
///
/// This reads the operations, because the timeline's own index merges grants with the same owner
/// and fencing token, and would hide a fencing token that one owner received twice.
fn new_grants_by_name<'t>(timeline: &Timeline<'t>) -> BTreeMap<&'t str, Vec<NewGrant<'t>>> {
    let mut by_name: BTreeMap<&str, Vec<NewGrant>> = BTreeMap::new();
    for (call, op) in timeline.indexed_ops() {
        if let Operation::Register { name, owner, result, .. } = op.operation
            && let Some(RegisterResult::Granted { token, .. }) = result
            && let Some(order) = TokenOrder::of(token)
        {
            let grant = NewGrant { call, span: op.span(), owner, token, order };
            by_name.entry(name).or_default().push(grant);
        }
    }
    by_name
}

fn violation(timeline: &Timeline, grant: &NewGrant, earlier: &NewGrant) -> Violation {
    let text = format!(
        "{} received fencing token {} at {}, but {} had already received {}",
        grant.owner,
        grant.token,
        seconds(grant.span.from),
        earlier.owner,
        earlier.token
    );
    Violation::of_call(timeline, grant.call, text, [earlier.call])
}

/// Mutations of recorded histories (see `mutations.rs`). Each reads the original timeline `real`,
/// changes the copy in `edit`, and returns the key that it affected.
#[cfg(test)]
pub mod tests {
    use crate::analysis::grants::AckedGrant;
    use crate::analysis::timeline::Timeline;
    use crate::guarantees::mutations::{Edit, Mutation};
    use crate::shared::history::{EventKind, Operation, RegisterResult};

    /// Gives a grant a fencing token that is near that of the grant before it.
    fn follow(real: &Timeline, edit: &mut Edit, step: i64, same_owner: bool) -> Option<String> {
        let pairs = real.names.keys().flat_map(|name| real.names.of(name).windows(2));
        let is_pair = |pair: &&[AckedGrant]| {
            pair[0].fresh && pair[1].fresh && pair[0].acked < pair[1].invoked
        };
        let pair = edit.pick(pairs.filter(is_pair))?;
        let token = (pair[0].token.parse::<i64>().ok()? + step).to_string();
        let Operation::Register { owner, result, .. } =
            &mut edit.response_mut(&real.ops[pair[1].op]).operation
        else {
            return None;
        };
        *result = Some(RegisterResult::granted(token));
        *owner = if same_owner { pair[0].owner.into() } else { "another".into() };
        Some(pair[1].key.into())
    }

    pub const MUTATIONS: &[Mutation] = &[
        Mutation::detected("cp", "a fencing token decreases", |real, edit| {
            follow(real, edit, -1, false)
        }),
        Mutation::detected("cp", "two owners get one fencing token", |real, edit| {
            follow(real, edit, 0, false)
        }),
        Mutation::detected("cp", "an owner gets its fencing token again", |real, edit| {
            follow(real, edit, 0, true)
        }),
        Mutation::harmless("cp", "a fencing token increases by one", |real, edit| {
            follow(real, edit, 1, false)
        }),
        Mutation::unknown("cp", "no name is granted twice", |real, edit| {
            for grant in real.names.keys().flat_map(|name| &real.names.of(name)[1..]) {
                edit.remove_response(&real.ops[grant.op], EventKind::Info);
            }
            Some(String::new())
        }),
    ];
}
