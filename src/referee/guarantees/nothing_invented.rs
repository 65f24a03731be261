//! Every entry that a server shows was requested by a client.
//!
//! For example, a server rejects Bob's registration of `job-1`. It is a violation if a later lookup
//! returns Bob as the owner, because no other request can have created that entry.
//!
//! The check works on *observations*: what a response, or a series of samples of one server's
//! state, showed of one entry. A *look* is the period of one such response or sample.
//!
//! The check cannot accuse a correct system, because any request that may have taken effect is
//! accepted as an explanation. The request only has to begin before the look ends. If its response
//! was lost, it may explain any fencing token.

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
    let mut issued_tokens = HashMap::new();
    for entry in observations.entries() {
        // If a request explains the first observation of a holder, it also explains the later ones.
        for (holder, seen) in first_observations(entry) {
            if !is_explained(entry, seen) {
                result.add(Some(invented_entry(timeline, entry, seen)));
            } else if holder != Holder::Unnamed {
                result.add(None);
            }
        }

        // Fencing tokens must be unique across all entries, not only within one.
        if timeline.run.capabilities.tokens {
            for grant in &entry.grants {
                if let Some(token) = grant.token
                    && let Some(other) = issued_tokens.insert(token, grant.call)
                {
                    result.violations.push(reissued_token(timeline, token, other, grant.call));
                }
            }
        }
    }
    result
}

/// The holder of an entry, as far as an observation reveals it.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Holder<'t> {
    /// A successful deletion proves that the entry had a holder, but does not say which one.
    Unnamed,
    Named {
        owner: &'t str,
        token: Option<&'t str>,
    },
}

/// Returns the earliest observation of each holder of the entry.
fn first_observations<'t>(
    entry: &'t EntryHistory<'t>,
) -> BTreeMap<Holder<'t>, &'t Observation<'t>> {
    let mut first = BTreeMap::new();
    for seen in &entry.observations {
        let holder = match seen.shown {
            Shown::Holder(owner, token) => Holder::Named { owner, token },
            Shown::Somebody => Holder::Unnamed,
            Shown::Nobody | Shown::Not(_) | Shown::Ended(_) => continue,
        };
        let earliest = first.entry(holder).or_insert(seen);
        if seen.first().to < earliest.first().to {
            *earliest = seen;
        }
    }
    first
}

/// Returns whether a request that matches the observation had begun by the end of its first look.
fn is_explained(entry: &EntryHistory, seen: &Observation) -> bool {
    let candidates = entry.candidates(seen.shown);
    candidates.iter().any(|grant| entry.grants[*grant].span.from <= seen.first().to)
}

/// Describes an observation that no request explains.
fn invented_entry(timeline: &Timeline, entry: &EntryHistory, seen: &Observation) -> Violation {
    let look = seen.first();
    let shown = entry.report(timeline, seen, look);
    let mut text = format!("{shown}, but no request can have created that entry");
    let mut span = look;

    // Mention the last attempt, because the system may have applied it despite its response.
    let attempt = last_attempt(timeline, entry, seen);
    if let Some(call) = attempt {
        let op = &timeline.ops[call];
        text += &format!("; the last attempt was “{}”", op.describe());
        span = Span { from: op.invoked.min(look.from), to: look.to };
    }

    let calls = attempt.into_iter().chain(seen.call);
    Violation { culprit: seen.call, ..Violation::new(entry.key, text, span, calls) }
}

/// Returns the last request for the observed entry before the observation, whatever its outcome.
fn last_attempt(timeline: &Timeline, entry: &EntryHistory, seen: &Observation) -> Option<OpIndex> {
    let holder = match seen.shown {
        Shown::Holder(owner, _) => owner,
        _ => entry.member?,
    };
    let is_name = entry.member.is_none();

    let begun = timeline.ops.partition_point(|op| op.invoked <= seen.first().to);
    for call in (0..begun).rev().map(OpIndex) {
        let is_attempt = match timeline.ops[call].operation {
            Operation::Register { name, owner, .. } => {
                is_name && name == entry.key && owner == holder
            }
            Operation::Join { group, member, .. } => {
                !is_name && group == entry.key && member == holder
            }
            _ => false,
        };
        if is_attempt && Some(call) != seen.call {
            return Some(call);
        }
    }
    None
}

/// Describes two requests that received the same fencing token, and blames the later one.
fn reissued_token(timeline: &Timeline, token: &str, one: OpIndex, other: OpIndex) -> Violation {
    let earlier = one.min(other);
    let later = one.max(other);
    let text = format!(
        "fencing token {token} was issued twice: “{}” and “{}”",
        timeline.ops[earlier].describe(),
        timeline.ops[later].describe()
    );
    Violation::of_call(timeline, later, text, [earlier])
}

/// Mutations of recorded histories (see `mutations.rs`). Each reads the original timeline `real`,
/// changes the copy in `edit`, and returns the key that it affected.
#[cfg(test)]
pub mod tests {
    use super::*;
    use crate::analysis::grants::AckedGrant;
    use crate::guarantees::entry_edits::*;
    use crate::guarantees::mutations::Mutation;
    use crate::shared::history::{EndResult, EventKind, RegisterResult};

    pub const MUTATIONS: &[Mutation] = &[
        Mutation::detected("cp,ap", "a registration is rejected, and applied", |real, edit| {
            let grant = pick_lasting_grant(real, edit)?;
            edit.remove_response(&real.ops[grant.op], EventKind::Fail);
            Some(grant.key.into())
        }),
        Mutation::detected(
            "cp,ap",
            "a registration returns “taken”, but is applied",
            |real, edit| {
                let grant = pick_lasting_grant(real, edit)?;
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
            show_member(
                edit,
                &AckedGrant { owner: "ghost", ..grant.clone() },
                &[seen.node],
                Span::at(seen.at),
            )
        }),
        Mutation::detected(
            "cp,ap",
            "a lookup has the right owner with another fencing token",
            |real, edit| {
                let grant = pick_lasting_grant(real, edit)?;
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
                let grant = pick_lasting_grant(real, edit)?;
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
                let grant = pick_lasting_grant(real, edit)?;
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
                let grant = pick_lasting_grant(real, edit)?;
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
            let grant = pick_lasting_grant(real, edit)?;
            edit.call(grant.invoked + 1, 1, whereis(grant.key, Some(grant)));
            Some(grant.key.into())
        }),
    ];
}
