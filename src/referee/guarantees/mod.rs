//! The guarantees that the referee checks in the history of a run, one per file. Each guarantee is
//! checked on every system that has the relevant feature, but affects the verdict only of systems
//! that claim it.
//!
//! - `id`: the stable identifier of each guarantee
//! - `verdict`: what a guarantee finds in a run, and how that becomes a verdict
//! - the guarantees, in any order: `durable` is a short one to begin with
//! - `mutations`: tests each guarantee by mutating the real histories in `tests/data/runs`
//! - `entry_edits`: helpers that several of these tests share
//!
//! The header of a guarantee says what it demands, shows a history that violates it, and explains
//! why the check cannot accuse a correct system. All times are nanoseconds since the run began.
//!
//! To add a guarantee, follow the recipe in `docs/internals/architecture.md`.

#[cfg(test)]
mod entry_edits;
mod id;
#[cfg(test)]
mod mutations;
mod verdict;

mod agreement;
mod all_answer;
mod answers_fit;
mod checkpoints_advance;
mod digests_match;
mod durable;
mod fresh_reads;
mod granted_once;
mod guards_hold;
mod linearizable_groups;
mod linearizable_names;
mod linearizable_registers;
mod linearizable_writes;
mod losers_notified;
mod majority_goes_on;
mod minority_refuses;
mod never_goes_back;
mod no_early_expiry;
mod no_late_expiry;
mod no_lease_revives;
mod no_member_twice;
mod nothing_invented;
mod nothing_lost;
mod nothing_resurrected;
mod one_certain_owner;
mod one_owner;
mod one_record_per_loser;
mod serves_again;
mod stale_owners_fenced;
mod tokens_rise;
mod watch_exact;
mod watch_view;
mod whole_reads;
mod writes_stay_done;

use rayon::prelude::*;

pub use self::id::GuaranteeId;
pub use self::verdict::{CheckedGuarantee, Verdict, Violation};
use self::verdict::{Guarantee, GuaranteeResult};
use crate::analysis::timeline::Timeline;

/// Checks all guarantees that apply to the run's system, in parallel. The results are in the order
/// of the report.
pub fn check_all(timeline: &Timeline) -> Vec<CheckedGuarantee> {
    ALL.par_iter()
        .filter(|guarantee| (guarantee.applies)(timeline.run))
        .map(|guarantee| guarantee.judge(timeline))
        .collect()
}

/// Lists each guarantee in `ALL` and generates its mutation test, so that no guarantee is untested.
/// The compiler reports an unregistered guarantee as dead code.
macro_rules! guarantees {
    ($($file:ident,)*) => {
        const ALL: &[&Guarantee] = &[$(&$file::GUARANTEE),*];

        #[cfg(test)]
        mod gives_the_expected_verdict_on_mutations {
            $(#[test]
            fn $file() {
                super::mutations::check(&super::$file::GUARANTEE, super::$file::tests::MUTATIONS);
            })*
        }
    };
}

// In the order of the report.
guarantees! {
    linearizable_names,
    linearizable_groups,
    linearizable_registers,
    linearizable_writes,
    fresh_reads,
    one_owner,
    one_certain_owner,
    granted_once,
    tokens_rise,
    stale_owners_fenced,
    guards_hold,
    checkpoints_advance,
    whole_reads,
    minority_refuses,
    majority_goes_on,
    serves_again,
    all_answer,
    answers_fit,
    durable,
    writes_stay_done,
    nothing_lost,
    nothing_resurrected,
    nothing_invented,
    never_goes_back,
    no_member_twice,
    agreement,
    one_record_per_loser,
    losers_notified,
    no_early_expiry,
    no_late_expiry,
    no_lease_revives,
    digests_match,
    watch_exact,
    watch_view,
}

#[cfg(test)]
pub fn ids() -> impl Iterator<Item = GuaranteeId> {
    ALL.iter().map(|guarantee| guarantee.id)
}
