//! The digest in the answer to a keep-alive is that of the tokens that the lease holds. An owner
//! learns from it that a name was taken away.

use std::collections::BTreeMap;

use quorate_api::TokenDigest;

use super::{Judgement, Promise, Violation};
use crate::analysis::ops::{ClientOp, OpOutcome};
use crate::analysis::timeline::Timeline;
use crate::analysis::words::seconds;
use crate::run::history::{EndResult, KeepAliveResult, Operation, RegisterResult};

/// Tokens in doubt up to which every choice of them is tried.
const DOUBTFUL_MAX: usize = 10;

pub const PROMISE: Promise = Promise {
    id: "digests-match",
    title: "A keep-alive says what its lease holds",
    rule: "The digest of a keep-alive is made of tokens that were granted under its lease. With one order of writes, it \
           has each that no call can have ended, and none that a call has ended.",
    case: ("keep-alive", "keep-alives"),
    applies: |run| run.abilities.leases,
    promised: |_| true,
    judge,
};

fn judge(timeline: &Timeline) -> Judgement {
    let mut requests = BTreeMap::<&str, Vec<usize>>::new();
    for (call, op) in timeline.ops.iter().enumerate().filter(|(_, op)| op.possible()) {
        if let Operation::Register { lease: Some(lease), .. }
        | Operation::Renew { lease: Some(lease), .. }
        | Operation::Join { lease: Some(lease), .. } = op.operation
        {
            requests.entry(lease).or_default().push(call);
        }
    }
    let mut judgement = Judgement::default();
    let mut has_digests = false;
    for (call, op) in timeline.ops.iter().enumerate() {
        let Some((lease, digest)) = digest_of(op) else { continue };
        has_digests = true;
        let earlier = requests.get(lease).into_iter().flatten().copied();
        let earlier: Vec<usize> = earlier.filter(|call| timeline.ops[*call].invoked <= op.span().to).collect();
        let Some((held, doubtful)) = tokens_at(timeline, op, &earlier) else { continue };
        let fits = |choice: usize| {
            let chosen = doubtful.iter().enumerate().filter(|(at, _)| choice >> at & 1 == 1).map(|(_, token)| token);
            TokenDigest::from_iter(held.iter().chain(chosen)).to_string() == digest
        };
        judgement.add((!(0..1 << doubtful.len()).any(fits)).then(|| {
            let (at, held, doubtful) = (seconds(op.invoked), held.join(", "), doubtful.join(", "));
            let text = format!(
                "the keep-alive at {at} has the digest {digest}, which is not that of the tokens that the lease \
                 certainly held ({held}) with any of those that it may have held ({doubtful})"
            );
            Violation { key: lease.to_owned(), ..Violation::of_call(timeline, call, text, earlier) }
        }));
    }
    judgement.no_occasion = (!has_digests).then(|| "no answer had a digest".to_owned());
    judgement
}

fn digest_of<'a>(op: &ClientOp<'a>) -> Option<(&'a str, &'a str)> {
    match op.operation {
        Operation::KeepAlive { lease, result: Some(KeepAliveResult::Alive { digest: Some(digest), .. }), .. } => {
            Some((lease, digest))
        }
        _ => None,
    }
}

/// Returns the tokens that a lease certainly held during a keep-alive, and those that it may have
/// held. `requests` are the calls under the lease. None: a token is unknown, or too many in doubt.
fn tokens_at(timeline: &Timeline, keep: &ClientOp, requests: &[usize]) -> Option<(Vec<String>, Vec<String>)> {
    let mut first_grants = BTreeMap::<&str, &ClientOp>::new();
    for op in requests.iter().map(|call| &timeline.ops[*call]) {
        if op.outcome == OpOutcome::Info {
            return None;
        }
        if let Some(token) = granted_token(op) {
            first_grants.entry(token).or_insert(op);
        }
    }
    let (mut held, mut doubtful) = (Vec::new(), Vec::new());
    for (token, grant) in first_grants {
        let ends = timeline.ops.iter().take_while(|op| op.invoked <= keep.span().to);
        let ends: Vec<_> = ends.filter_map(|op| Some((op, end_of(op, grant, token)?))).collect();
        let has_ended = ends.iter().any(|(op, is_certain)| *is_certain && op.span().to < keep.invoked);
        match timeline.run.promises.one_order {
            true if has_ended => {}
            true if ends.is_empty() && grant.span().to < keep.invoked => held.push(token.to_owned()),
            // Without one order, a server may not know a grant yet, or hide it.
            _ => doubtful.push(token.to_owned()),
        }
    }
    (doubtful.len() <= DOUBTFUL_MAX).then_some((held, doubtful))
}

fn granted_token<'a>(op: &ClientOp<'a>) -> Option<&'a str> {
    match op.operation {
        Operation::Register { result, .. } | Operation::Renew { result, .. } => match result.as_ref()? {
            RegisterResult::Granted { token } | RegisterResult::Held { token } => Some(token),
            RegisterResult::Taken { .. } | RegisterResult::Stale | RegisterResult::NoLease => None,
        },
        Operation::Join { result: Some(joined), .. } if !joined.no_lease => Some(&joined.token),
        _ => None,
    }
}

/// Returns none if a call cannot have ended a grant, and otherwise whether it certainly has.
fn end_of(op: &ClientOp, grant: &ClientOp, granted: &str) -> Option<bool> {
    let (Operation::Unregister { token, result, .. } | Operation::Leave { token, result, .. }) = op.operation else {
        return None;
    };
    let may_end = op.possible() && op.key() == grant.key() && token.as_ref().is_none_or(|token| token == granted);
    may_end.then_some(token.is_some() && *result == Some(EndResult::Now))
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use crate::promises::mutations::{Edit, Mutation};
    use crate::run::history::EventKind;

    const EMPTY: &str = "0000000000000000";

    /// Changes the digest of a keep-alive of a lease that holds something and never lost an answer.
    fn set_digest(timeline: &Timeline, edit: &mut Edit, new: &str) -> Option<String> {
        let is_clear = |op: &&ClientOp| timeline.faults.before_first(op.span().to);
        let keeps = timeline.ops.iter().filter(is_clear).filter_map(|op| Some((op, digest_of(op)?)));
        let (op, (lease, _)) = edit.pick(keeps.filter(|(_, (_, digest))| *digest != EMPTY))?;
        if let Operation::KeepAlive { result: Some(KeepAliveResult::Alive { digest, .. }), .. } =
            &mut edit.answer(op).operation
        {
            *digest = Some(new.to_owned());
        }
        Some(lease.to_owned())
    }

    pub const MUTATIONS: &[Mutation] = &[
        Mutation::convicted("cp,ap", "a digest is made up", |timeline, edit| {
            set_digest(timeline, edit, "0123456789abcdef")
        }),
        Mutation::convicted("cp", "a digest lacks the tokens", |timeline, edit| set_digest(timeline, edit, EMPTY)),
        Mutation::harmless("ap", "a server has not got the grants", |timeline, edit| set_digest(timeline, edit, EMPTY)),
        Mutation::harmless("cp,ap", "the answer to a join is lost", |timeline, edit| {
            let joins = timeline.ops.iter().filter(|op| matches!(op.operation, Operation::Join { lease: Some(_), .. }));
            let op = edit.pick(joins.filter(|op| op.acked().is_some()))?;
            edit.unanswer(op, EventKind::Info);
            Some(String::new())
        }),
    ];
}
