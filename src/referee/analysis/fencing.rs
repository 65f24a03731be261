//! Fencing tokens: whether they rise from grant to grant, and stop former owners.

use std::collections::BTreeMap;

use serde::Serialize;

use super::Evidence;
use super::faults::{Span, ms};
use super::grants::AckedGrant;
use super::owners::certain_times;
use super::timeline::Timeline;
use crate::run::history::Operation;
use crate::run::workload::resources::TokenOrder;

#[derive(Clone, Debug, Default, Serialize)]
pub struct Fencing {
    /// Pairs of grants of one name, of which one certainly came first.
    pub pairs: usize,
    /// Tokens that did not rise, or that two grants had.
    pub disordered: Vec<Evidence>,
    pub writes: usize,
    pub accepted: usize,
    /// Writes of former owners that their tokens stopped.
    pub saves: usize,
    /// Writes that should have been stopped, and writes of certain owners that were stopped.
    pub broken: Vec<Evidence>,
}

pub fn find(timeline: &Timeline) -> Fencing {
    let mut found = Fencing::default();
    for name in timeline.names.keys() {
        tokens(timeline, name, &mut found);
    }
    writes(timeline, &mut found);
    found
}

fn tokens(timeline: &Timeline, name: &str, found: &mut Fencing) {
    let grants =
        timeline.names.of(name).iter().filter(|grant| grant.fresh && !grant.token.is_empty()).collect::<Vec<_>>();
    let mut owners: BTreeMap<&str, &AckedGrant> = BTreeMap::new();
    for grant in &grants {
        if let Some(other) = owners.insert(grant.token, grant).filter(|other| other.owner != grant.owner) {
            let text = format!("{} and {} were both granted it with token {}", other.owner, grant.owner, grant.token);
            found.disordered.push(Evidence::new(name, text, between(other, grant), [other.op, grant.op]));
        }
    }
    // It is enough to compare with the highest token that was acknowledged before the invocation.
    let ordered = grants.iter().filter_map(|grant| Some((TokenOrder::of(grant.token)?, *grant))).collect::<Vec<_>>();
    for (order, grant) in &ordered {
        let before = ordered.iter().filter(|(_, other)| other.acked < grant.invoked);
        let Some((greatest, other)) = before.max_by(|a, b| a.0.cmp(&b.0)) else { continue };
        found.pairs += 1;
        if greatest > order {
            let (at, owner, token) = (ms(grant.acked) / 1e3, grant.owner, grant.token);
            let after = format!("after {} with the greater {}", other.owner, other.token);
            let text = format!("{owner} was granted it at {at:.3} s with token {token}, {after}");
            found.disordered.push(Evidence::new(name, text, between(other, grant), [other.op, grant.op]));
        }
    }
}

fn between(one: &AckedGrant, other: &AckedGrant) -> Span {
    Span { from: one.acked.min(other.acked), to: one.acked.max(other.acked) }
}

fn writes(timeline: &Timeline, found: &mut Fencing) {
    // Latest grant behind an accepted write to each resource.
    let mut latest: BTreeMap<&str, &AckedGrant> = BTreeMap::new();
    for event in &timeline.run.events {
        let Operation::GuardedWrite { name, owner, token, accepted, greatest } = &event.operation else { continue };
        found.writes += 1;
        let of_owner = |grant: &&AckedGrant| grant.owner == owner && grant.token == token;
        let Some(grant) = timeline.names.of(name).iter().find(of_owner) else { continue };
        let at = ms(event.time) / 1e3;
        match accepted {
            true => {
                found.accepted += 1;
                match latest.get(name.as_str()) {
                    Some(later) if later.owner != grant.owner && grant.acked < later.invoked => {
                        let text = format!(
                            "at {at:.3} s {owner} wrote with token {token}, although {}, who was granted it later, had written before",
                            later.owner
                        );
                        let span = Span { from: later.acked, to: event.time };
                        found.broken.push(Evidence::new(name, text, span, [grant.op, later.op]));
                    }
                    Some(later) if later.acked >= grant.acked => {}
                    _ => drop(latest.insert(name, grant)),
                }
            }
            false => {
                let sure = certain_times(timeline, grant).iter().any(|(from, to)| (*from..*to).contains(&event.time));
                match sure {
                    true => {
                        let after = greatest.as_deref().unwrap_or("none");
                        let text = format!(
                            "at {at:.3} s {owner} was certain to own it, and was refused with token {token} after {after}"
                        );
                        let proof = grant.lease.and_then(|lease| timeline.last_proof(lease, event.time));
                        let calls = [Some(grant.op), proof].into_iter().flatten().collect::<Vec<_>>();
                        let span = Span { from: grant.acked, to: event.time };
                        found.broken.push(Evidence::new(name, text, span, calls));
                    }
                    false => found.saves += 1,
                }
            }
        }
    }
}
