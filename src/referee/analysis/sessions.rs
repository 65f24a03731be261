//! Session guarantees: what a client can expect to see of its own writes and reads, whatever others
//! see (Terry et al. 1994, *Session guarantees for weakly consistent replicated data*).
//!
//! One grant is older than another if it was acknowledged before the other one was requested.

use std::collections::HashMap;

use quorate_api::NodeId;
use serde::Serialize;

use super::grants::AckedGrant;
use super::ops::ClientOp;
use super::timeline::Timeline;
use crate::run::history::{EndResult, Operation, RegisterResult};

#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Sessions {
    pub reads: usize,
    /// Reads that miss the client's own grant, or show a grant that the client had ended.
    pub read_your_writes: usize,
    /// Reads that show an older grant than the client had read before.
    pub monotonic_reads: usize,
    /// Reads from a node that shows a client's older grant after its newer one.
    pub monotonic_writes: usize,
    /// Reads from a node that shows a client's write, and later what the client had read before it.
    pub writes_follow_reads: usize,
}

impl Sessions {
    pub fn per_10_000(&self, anomalies: usize) -> f64 {
        match self.reads {
            0 => 0.0,
            reads => (anomalies as f64 * 100_000.0 / reads as f64).round() / 10.0,
        }
    }
}

/// A session's knowledge of one name.
#[derive(Default)]
struct SessionKnowledge<'a> {
    granted: Option<&'a str>,
    ended: Vec<&'a str>,
    read: Option<&'a str>,
}

pub fn find(timeline: &Timeline) -> Sessions {
    let mut found = Sessions::default();
    let mut sessions: HashMap<(u64, &str), SessionKnowledge> = HashMap::new();
    // Newest grant of each name that each node has shown.
    let mut shown: HashMap<(Option<NodeId>, &str), &AckedGrant> = HashMap::new();
    // For each grant: what its client had read before.
    let mut after: HashMap<(&str, &str), &str> = HashMap::new();
    let mut by_end = timeline.ops.iter().filter(|op| op.acked().is_some()).collect::<Vec<_>>();
    by_end.sort_by_key(|op| op.acked());
    for op in by_end {
        match op.operation {
            Operation::Register { name, result: Some(RegisterResult::Granted { token }), .. } => {
                let known = sessions.entry((op.process, name)).or_default();
                if let Some(read) = known.read {
                    after.insert((name, token), read);
                }
                known.granted = Some(token);
            }
            Operation::Unregister { name, token: Some(token), result: Some(EndResult::Now | EndResult::Before) } => {
                let known = sessions.entry((op.process, name)).or_default();
                known.ended.push(token);
                known.granted = known.granted.filter(|granted| granted != token);
            }
            Operation::Whereis { name, result: Some(read) } => {
                found.reads += 1;
                let token = read.token.as_deref();
                let known = sessions.entry((op.process, name)).or_default();
                found.read_your_writes += usize::from(misses_own(timeline, name, known, token, op));
                found.monotonic_reads += usize::from(is_older(timeline, name, token, known.read));
                if let Some(grant) = token.and_then(|token| timeline.grant(name, token)) {
                    at_node(timeline, op, grant, &shown, &after, &mut found);
                    let newest = shown.entry((op.node, name)).or_insert(grant);
                    if newest.acked < grant.invoked {
                        *newest = grant;
                    }
                }
                known.read = token.or(known.read);
            }
            _ => {}
        }
    }
    found
}

/// Returns whether the read misses the client's own grant, or shows one that the client had ended.
fn misses_own(timeline: &Timeline, name: &str, known: &SessionKnowledge, token: Option<&str>, op: &ClientOp) -> bool {
    if token.is_some_and(|token| known.ended.contains(&token)) {
        return true;
    }
    let Some(grant) = known.granted.filter(|granted| token != Some(granted)) else { return false };
    let Some(grant) = timeline.grant(name, grant) else { return false };
    let stands = timeline.names.may_end_at(grant).is_none_or(|end| op.acked().is_some_and(|acked| end > acked));
    stands && grant.acked < op.invoked && !timeline.is_recorded_loser(grant)
}

fn is_older(timeline: &Timeline, name: &str, token: Option<&str>, than: Option<&str>) -> bool {
    let (Some(token), Some(than)) = (token, than) else { return false };
    match (timeline.grant(name, token), timeline.grant(name, than)) {
        (Some(old), Some(new)) => old.acked < new.invoked,
        _ => false,
    }
}

fn at_node(
    timeline: &Timeline,
    op: &ClientOp,
    grant: &AckedGrant,
    shown: &HashMap<(Option<NodeId>, &str), &AckedGrant>,
    after: &HashMap<(&str, &str), &str>,
    found: &mut Sessions,
) {
    let Some(newest) = shown.get(&(op.node, grant.key)).filter(|newest| newest.token != grant.token) else { return };
    let process = |grant: &AckedGrant| timeline.ops[grant.op].process;
    let older = grant.acked < newest.invoked;
    found.monotonic_writes += usize::from(older && process(grant) == process(newest));
    found.writes_follow_reads += usize::from(after.get(&(newest.key, newest.token)) == Some(&grant.token) && older);
}
