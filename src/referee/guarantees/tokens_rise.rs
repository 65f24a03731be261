//! Fencing tokens increase with each grant of a name, so that a resource can identify the most
//! recent owner.

use std::collections::BTreeMap;

use super::{Guarantee, GuaranteeId, GuaranteeResult, Violation};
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

struct NewGrant<'a> {
    call: OpIndex,
    owner: &'a str,
    token: &'a str,
    order: TokenOrder,
}

fn check(timeline: &Timeline) -> GuaranteeResult {
    // Use the raw operations, because the timeline merges grants with the same owner and fencing
    // token.
    let mut by_name: BTreeMap<&str, Vec<NewGrant>> = BTreeMap::new();
    for (call, op) in timeline.indexed_ops() {
        if let Operation::Register {
            name,
            owner,
            result: Some(RegisterResult::Granted { token, .. }),
            ..
        } = op.operation
        {
            by_name.entry(name).or_default().extend(TokenOrder::of(token).map(|order| NewGrant {
                call,
                owner,
                token,
                order,
            }));
        }
    }
    let mut result = GuaranteeResult::default();
    for grants in by_name.values() {
        for (at, grant) in grants.iter().enumerate() {
            let asked = timeline.ops[grant.call].invoked;
            let compares = |other: &&NewGrant| {
                timeline.ops[other.call].span().to < asked || other.order == grant.order
            };
            let Some(other) = grants[..at].iter().filter(compares).max_by_key(|other| &other.order)
            else {
                continue;
            };
            result.add((other.order >= grant.order).then(|| {
                let NewGrant { owner, token, .. } = grant;
                let asked = seconds(asked);
                let text = format!(
                    "{owner} received fencing token {token} at {asked}, but {} had already \
                     received {}",
                    other.owner, other.token
                );
                Violation::of_call(timeline, grant.call, text, [other.call])
            }));
        }
    }
    result
}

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
