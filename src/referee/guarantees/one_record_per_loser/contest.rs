//! The grants and conflict records of one name, and the rules that make a record accurate.
//!
//! A conflict record says that one grant of a name has lost to another. The record is wrong if the
//! history rules that out, for example because the supposed winner was requested after the loser
//! had been acknowledged, although the older grant must win (protocol A4).

use std::collections::BTreeMap;

use quorate_api::NodeId;

use crate::analysis::faults::ms;
use crate::analysis::knowledge::{Knowledge, last_views};
use crate::analysis::observations::{EntryHistory, Observations, Shown};
use crate::analysis::propagation::Propagation;
use crate::analysis::timeline::Timeline;
use crate::shared::history::Conflict;

/// The records of one name, keyed by the loser's fencing token.
pub(super) type NameRecords<'t> = BTreeMap<&'t str, RecordVersions<'t>>;

/// The distinct records about one loser, each with the servers that have reported it. There is at
/// least one, and a correct system ends up with exactly one.
pub(super) type RecordVersions<'t> = BTreeMap<&'t Conflict, Vec<NodeId>>;

/// The grants and records of one name. A grant is identified by its index in
/// `knowledge.entry.grants`.
pub(super) struct NameContest<'t> {
    pub timeline: &'t Timeline<'t>,
    pub propagation: &'t Propagation<'t>,
    pub knowledge: Knowledge<'t>,
    pub records: &'t NameRecords<'t>,
    /// The state of the name that all servers show at the end, if they agree.
    pub final_state: Option<Shown<'t>>,
}

impl<'t> NameContest<'t> {
    pub fn new(
        timeline: &'t Timeline<'t>,
        observations: &'t Observations<'t>,
        propagation: &'t Propagation<'t>,
        entry: &'t EntryHistory<'t>,
        records: &'t NameRecords<'t>,
    ) -> Self {
        let knowledge = Knowledge::of(timeline, observations, propagation, entry);

        let last_views = last_views(timeline, observations, entry).unwrap_or_default();
        let final_state = match last_views.first() {
            Some(first) if last_views.iter().all(|seen| seen.shown == first.shown) => {
                Some(first.shown)
            }
            _ => None,
        };
        Self { timeline, propagation, knowledge, records, final_state }
    }

    /// Returns the grant that a record names as its winner or loser. If several unacknowledged
    /// grants match, returns the first.
    pub fn grant_of(&self, (owner, token): &(String, String)) -> Option<usize> {
        self.knowledge.entry.candidates(Shown::Holder(owner, Some(token))).first().copied()
    }

    /// Describes the first error in the record, in words that follow "the record".
    pub fn find_error(&self, record: &Conflict) -> Option<String> {
        let (loser_owner, loser_token) = &record.loser;
        let (winner_owner, _) = &record.winner;

        // A conflict needs two real grants, of different owners.
        let Some(loser) = self.grant_of(&record.loser) else {
            return Some(unknown_grant(&record.loser));
        };
        let Some(winner) = self.grant_of(&record.winner) else {
            return Some(unknown_grant(&record.winner));
        };
        if loser_owner == winner_owner {
            return Some("names the same owner as loser and winner".to_owned());
        }

        // The older grant must win. The times of a request without a known fencing token prove
        // nothing, because the record may mean another request of the same owner.
        let grants = &self.knowledge.entry.grants;
        if grants[loser].token.is_some() && !self.knowledge.may_outrank(winner, loser) {
            let lead = ms(grants[winner].span.from.saturating_sub(grants[loser].span.to));
            return Some(format!(
                "takes the name from an owner who had it {lead:.0} ms before {winner_owner} asked \
                 for it"
            ));
        }

        // Two grants conflict only if they have existed at the same time.
        if grants[winner].token.is_some()
            && (self.was_gone_before(winner, loser) || self.was_gone_before(loser, winner))
        {
            let error = "names two grants, one of which had been deleted on all servers before the \
                         other was requested";
            return Some(error.to_owned());
        }

        // A loss is final, and some grant must have won in the end.
        if self.final_state == Some(Shown::Holder(loser_owner, Some(loser_token))) {
            return Some("names a loser that holds the name at the end".to_owned());
        }
        if self.is_in_cycle(record) {
            return Some("is part of a cycle in which each grant lost to the next".to_owned());
        }
        None
    }

    /// Returns whether `earlier` had been deleted on all servers before `later` was requested.
    fn was_gone_before(&self, earlier: usize, later: usize) -> bool {
        let later = &self.knowledge.entry.grants[later];
        later.token.is_some() && self.knowledge.is_gone_everywhere(earlier, later.span.from)
    }

    /// Follows the records from each winner to the grant that it lost to in turn, and returns
    /// whether that leads back to this record's loser.
    fn is_in_cycle(&self, record: &Conflict) -> bool {
        let (_, loser_token) = &record.loser;

        // Bound the steps, because the chain may enter a cycle that does not include this record.
        let mut current = record;
        for _ in 0..=self.records.len() {
            let (_, winner_token) = &current.winner;
            if winner_token == loser_token {
                return true;
            }

            let Some(versions) = self.records.get(winner_token.as_str()) else { return false };
            let Some(next) = versions.keys().next() else { return false };
            current = next;
        }
        false
    }
}

fn unknown_grant((owner, token): &(String, String)) -> String {
    format!("names a grant that no request can have created: {owner} (token {token})")
}
