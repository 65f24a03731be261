//! Every entry that a server shows was requested by a client.

use std::collections::{BTreeMap, HashMap};

use super::{Guarantee, GuaranteeId, GuaranteeResult, Violation};
use crate::analysis::faults::Span;
use crate::analysis::observations::{EntryHistory, Observation, Observations, Shown};
use crate::analysis::ops::OpIndex;
use crate::analysis::timeline::Timeline;
use crate::shared::history::Operation;

pub const GUARANTEE: Guarantee = Guarantee {
    id: GuaranteeId::NothingInvented,
    title: "Every entry was written by a client",
    rule: "Every entry in a response or in a server's state comes from a request that had already \
        begun and was not rejected, and carries the fencing token of that request. No fencing \
        token is issued twice.",
    case: ("observed entry", "observed entries"),
    applies: |run| run.capabilities.has_entries(),
    guaranteed: |_| true,
    check,
};

fn check(timeline: &Timeline) -> GuaranteeResult {
    let observations = Observations::of(timeline);
    let mut result = GuaranteeResult::default();
    let mut tokens: HashMap<&str, OpIndex> = HashMap::new();
    for entry in observations.entries() {
        // If a request explains the first observation of a grant, it also explains the later ones.
        let mut first: BTreeMap<Option<(&str, Option<&str>)>, &Observation> = BTreeMap::new();
        for seen in &entry.observations {
            let holder = match seen.shown {
                Shown::Holder(owner, token) => Some((owner, token)),
                Shown::Somebody => None,
                Shown::Nobody | Shown::Not(_) | Shown::Ended(_) => continue,
            };
            let known = first.entry(holder).or_insert(seen);
            if seen.first().to < known.first().to {
                *known = seen;
            }
        }
        for (holder, seen) in first {
            let violation = unexplained(timeline, entry, seen);
            if violation.is_some() || holder.is_some() {
                result.add(violation);
            }
        }
        if timeline.run.capabilities.tokens {
            for grant in &entry.grants {
                let Some(token) = grant.token else { continue };
                if let Some(other) = tokens.insert(token, grant.call) {
                    let earlier = other.min(grant.call);
                    let later = other.max(grant.call);
                    let [one, two] = [earlier, later].map(|call| timeline.ops[call].describe());
                    let text =
                        format!("fencing token {token} was issued twice: “{one}” and “{two}”");
                    result.violations.push(Violation::of_call(timeline, later, text, [earlier]));
                }
            }
        }
    }
    result
}

fn unexplained(timeline: &Timeline, entry: &EntryHistory, seen: &Observation) -> Option<Violation> {
    let look = seen.first();
    if entry.candidates(seen.shown).iter().any(|grant| entry.grants[*grant].span.from <= look.to) {
        return None;
    }
    let owner = if let Shown::Holder(owner, _) = seen.shown { Some(owner) } else { entry.member };
    let asks = |operation: &Operation| match (operation, entry.member) {
        (Operation::Register { name, owner: asker, .. }, None) => {
            name == entry.key && Some(asker.as_str()) == owner
        }
        (Operation::Join { group, member, .. }, Some(_)) => {
            group == entry.key && Some(member.as_str()) == owner
        }
        _ => false,
    };
    let begun = &timeline.ops[..timeline.ops.partition_point(|op| op.invoked <= look.to)];
    let asked = (0..begun.len())
        .map(OpIndex)
        .rfind(|call| Some(*call) != seen.call && asks(begun[*call].operation));
    let reason = match asked {
        Some(call) => {
            format!(
                "no request can have created that entry; the last attempt was “{}”",
                begun[call].describe()
            )
        }
        None => "no request can have created that entry".to_owned(),
    };
    let text = format!("{}, but {reason}", entry.report(timeline, seen, look));
    let span = Span {
        from: asked.map_or(look.from, |call| begun[call].invoked.min(look.from)),
        to: look.to,
    };
    Some(Violation {
        culprit: seen.call,
        ..Violation::new(entry.key, text, span, asked.into_iter().chain(seen.call))
    })
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use crate::analysis::grants::AckedGrant;
    use crate::guarantees::entry_edits::*;
    use crate::guarantees::mutations::Mutation;
    use crate::shared::history::{EndResult, EventKind, RegisterResult};

    pub const MUTATIONS: &[Mutation] = &[
        Mutation::detected("cp,ap", "a registration is rejected, and applied", |real, edit| {
            let grant = stays(real, edit)?;
            edit.remove_response(&real.ops[grant.op], EventKind::Fail);
            Some(grant.key.into())
        }),
        Mutation::detected(
            "cp,ap",
            "a registration returns “taken”, but is applied",
            |real, edit| {
                let grant = stays(real, edit)?;
                let taken =
                    RegisterResult::Taken { owner: grant.owner.into(), token: grant.token.into() };
                edit.call(grant.acked + 1, 1, register(grant.key, "intruder", taken));
                let intruder = AckedGrant { owner: "intruder", token: "999999", ..grant.clone() };
                show_name(edit, &intruder, &[1], Span { from: grant.acked + 1, to: u64::MAX })
            },
        ),
        Mutation::detected(
            "cp,ap",
            "one view has a name that nobody has requested",
            |real, edit| {
                let seen = edit.pick(&real.views)?;
                let grant = edit.pick(real.names.all())?;
                show_name(
                    edit,
                    &AckedGrant { key: "ghost", ..grant.clone() },
                    &[seen.node],
                    Span::at(seen.at),
                )
            },
        ),
        Mutation::detected("cp,ap", "one view has a member that never joined", |real, edit| {
            let seen = edit.pick(&real.views)?;
            let grant = edit.pick(real.groups.all())?;
            set_member(
                edit,
                &AckedGrant { owner: "ghost", ..grant.clone() },
                true,
                &[seen.node],
                Span::at(seen.at),
            )
        }),
        Mutation::detected(
            "cp,ap",
            "a lookup has the right owner with another fencing token",
            |real, edit| {
                let grant = stays(real, edit)?;
                edit.call(
                    grant.acked + 1,
                    1,
                    whereis(grant.key, Some(&AckedGrant { token: "999999", ..grant.clone() })),
                );
                Some(grant.key.into())
            },
        ),
        Mutation::detected(
            "cp,ap",
            "a lookup has the right fencing token with another owner",
            |real, edit| {
                let grant = stays(real, edit)?;
                edit.call(
                    grant.acked + 1,
                    1,
                    whereis(grant.key, Some(&AckedGrant { owner: "intruder", ..grant.clone() })),
                );
                Some(grant.key.into())
            },
        ),
        Mutation::detected(
            "cp,ap",
            "a lookup has a grant before it was requested",
            |real, edit| {
                let grant = stays(real, edit)?;
                edit.call(grant.invoked - 2_000, 1, whereis(grant.key, Some(grant)));
                Some(grant.key.into())
            },
        ),
        Mutation::detected(
            "cp,ap",
            "an unregister deletes a name that nobody has requested",
            |real, edit| {
                edit.call(real.run_end() / 2, 1, unregister("ghost", None, EndResult::Now));
                Some("ghost".into())
            },
        ),
        Mutation::detected("cp,ap", "a fencing token is given out twice", |real, edit| {
            let token = edit.pick(real.names.all())?.token.into();
            edit.call(
                real.run_end(),
                1,
                register("twin", "intruder", RegisterResult::granted(token)),
            );
            Some("twin".into())
        }),
        Mutation::harmless(
            "cp,ap",
            "a registration with an unknown outcome is applied",
            |real, edit| {
                let grant = stays(real, edit)?;
                edit.remove_response(&real.ops[grant.op], EventKind::Info);
                Some(grant.key.into())
            },
        ),
        Mutation::harmless("cp,ap", "a join with an unknown outcome is applied", |real, edit| {
            let grant = edit.pick(real.groups.all().filter(|grant| grant.fresh))?;
            edit.remove_response(&real.ops[grant.op], EventKind::Info);
            Some(grant.key.into())
        }),
        Mutation::harmless("cp,ap", "a lookup has a grant before its response", |real, edit| {
            let grant = stays(real, edit)?;
            edit.call(grant.invoked + 1, 1, whereis(grant.key, Some(grant)));
            Some(grant.key.into())
        }),
    ];
}
