//! A list or a local copy never shows a part of a transaction.
//!
//! *Tellers* move money between accounts in transactions, each of which leaves the total at 0. A
//! reader that finds another total has therefore combined two versions of the table, or has seen
//! some commands of a transaction without the others.

use quorate_api::PAGE_LIMIT_MAX;

use super::{Guarantee, GuaranteeId, GuaranteeResult, Violation};
use crate::analysis::faults::Span;
use crate::analysis::timeline::Timeline;
use crate::analysis::words::seconds;
use crate::shared::history::{HistoryEvent, Operation};
use crate::shared::noticed::{ApplicationEvent, AuditSource, Noticed, bank_group};

pub const GUARANTEE: Guarantee = Guarantee {
    id: GuaranteeId::WholeReads,
    title: "Readers see whole transactions",
    rule: "Transactions move money between accounts, whose list is longer than a page. In every \
        list and every local copy, the balances add up to 0.",
    case: ("audit", "audits"),
    applies: |run| run.events.iter().any(|event| audit(event).is_some()),
    guaranteed: |guarantees| guarantees.one_order,
    check,
};

/// Returns the source, the number of accounts and the total, if the event is an audit.
fn audit(event: &HistoryEvent) -> Option<(AuditSource, usize, i64)> {
    match event.operation {
        Operation::Noticed(Noticed {
            event: ApplicationEvent::Audited { source, accounts, total },
            ..
        }) => Some((source, accounts, total)),
        _ => None,
    }
}

fn check(timeline: &Timeline) -> GuaranteeResult {
    let mut result = GuaranteeResult::default();
    let mut lists = 0;
    let mut copies = 0;
    for event in &timeline.run.events {
        let Some((source, accounts, total)) = audit(event) else { continue };
        let (reader, count) = match source {
            AuditSource::List => ("list", &mut lists),
            AuditSource::LocalCopy => ("local copy", &mut copies),
        };

        if total != 0 {
            let at = event.time;
            let text = format!(
                "at {}, the balances in a {reader} of {accounts} accounts added up to {total}, and \
                 not to 0",
                seconds(at)
            );
            result.add(Some(Violation::new(&bank_group(), text, Span { from: at, to: at }, [])));
        } else if accounts > PAGE_LIMIT_MAX {
            *count += 1;
        }
    }

    // One kind of reader proves nothing about the other.
    if lists > 0 && copies > 0 {
        result.cases += lists + copies;
    }
    let reason = "no list or no local copy was read once the accounts filled more than a page";
    result.untested_reason = Some(reason.to_owned());
    result
}

/// Mutations of recorded histories (see `mutations.rs`).
#[cfg(test)]
pub mod tests {
    use crate::guarantees::mutations::{Edit, Mutation};
    use crate::shared::noticed::AuditSource::{self, List, LocalCopy};
    use crate::shared::noticed::{ApplicationEvent, bank_group};

    fn only(edit: &mut Edit, audits: &[(AuditSource, usize, i64)]) -> Option<String> {
        let audited =
            |&(source, accounts, total)| ApplicationEvent::Audited { source, accounts, total };
        edit.replace_applications(audits.iter().map(audited));
        Some(bank_group())
    }

    pub const MUTATIONS: &[Mutation] = &[
        Mutation::detected("cp", "a list lacks an account", |_, edit| {
            only(edit, &[(List, 1_002, -1), (LocalCopy, 1_003, 0)])
        }),
        Mutation::detected("cp", "a short copy has half a transfer", |_, edit| {
            only(edit, &[(LocalCopy, 1, 7)])
        }),
        Mutation::harmless("cp", "both readers find the right total", |_, edit| {
            only(edit, &[(List, 1_003, 0), (LocalCopy, 1_003, 0)])
        }),
        Mutation::unknown("cp", "every list fits into a page", |_, edit| {
            only(edit, &[(List, 1_000, 0), (LocalCopy, 1_003, 0)])
        }),
    ];
}
