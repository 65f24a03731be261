//! The promises that systems make, one in each file. Every promise is judged on every system that
//! has what it is about, and counts for those that make it.
//!
//! - `judgement`: what a promise finds in a run, and how that becomes a verdict
//! - `mutations`: the test of each promise, on the real histories in `tests/runs`
//! - `entry_edits`: places and changes that several of these tests share
//!
//! To add a promise, write a file with a `PROMISE` and a `tests::MUTATIONS`, and name it below.
//! Then say in `report/diagnosis.rs` what a violation means.

#[cfg(test)]
mod entry_edits;
mod judgement;
#[cfg(test)]
mod mutations;

use rayon::prelude::*;

pub use self::judgement::{JudgedPromise, Verdict, Violation};
use self::judgement::{Judgement, Promise};
use crate::analysis::timeline::Timeline;

/// Declares each file, lists its promise, and tests it with its table of mutations. So no promise
/// is left out of the list, and none is without a table.
macro_rules! promises {
    ($($file:ident,)*) => {
        $(mod $file;)*

        const ALL: &[&Promise] = &[$(&$file::PROMISE),*];

        #[cfg(test)]
        mod is_right_about_its_mutations {
            $(#[test]
            fn $file() {
                super::mutations::check(&super::$file::PROMISE, super::$file::tests::MUTATIONS);
            })*
        }
    };
}

// In the order of the report.
promises! {
    linearizable_names,
    linearizable_groups,
    linearizable_registers,
    linearizable_writes,
    fresh_reads,
    one_owner,
    one_certain_owner,
    tokens_rise,
    stale_owners_fenced,
    minority_refuses,
    majority_goes_on,
    serves_again,
    all_answer,
    answers_fit,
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
pub fn ids() -> impl Iterator<Item = &'static str> {
    ALL.iter().map(|promise| promise.id)
}

/// Judges all promises that are about something which the run's system has.
pub fn judge_all(timeline: &Timeline) -> Vec<JudgedPromise> {
    ALL.par_iter()
        .filter(|promise| (promise.applies)(timeline.run))
        .map(|promise| promise.on(timeline))
        .collect()
}
