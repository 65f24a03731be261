//! TO BE WRITTEN.

use super::{Judgement, Promise};
use crate::analysis::timeline::Timeline;

pub const PROMISE: Promise = Promise {
    id: "no-late-expiry",
    title: "Leases end in time",
    rule: "To be written.",
    case: ("lease", "leases"),
    applies: |run| run.abilities.leases,
    promised: |promises| promises.lease_ends,
    judge,
};

fn judge(timeline: &Timeline) -> Judgement {
    let found = crate::analysis::expiry::find(timeline);
    Judgement::new(
        found.ran_out,
        found
            .late
            .iter()
            .map(|c| super::Violation::new(&c.key, &c.why, crate::analysis::faults::Span::at(0), []))
            .collect(),
    )
}

#[cfg(test)]
pub mod tests {
    use crate::promises::mutations::Mutation;

    pub const MUTATIONS: &[Mutation] = &[];
}
