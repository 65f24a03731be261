//! Leases whose grants ended too early, or much too late.
//!
//! A lease certainly lives for its time to live, counted from the *sending* of the last call that
//! proved it alive. An earlier end is proved by a result or event that reports it. Where writes
//! have one order, another owner's grant proves it too, and where reads are linearizable, any
//! result that shows another owner or none.

use serde::Serialize;

use super::faults::{ms, ns};
use super::grants::AckedGrant;
use super::ops::ClientOp;
use super::timeline::Timeline;
use crate::run::history::{ObjectKey, Operation, RegisterResult};
use crate::run::leases::LeaseHistory;
use crate::run::watched::{ChangeKind, WatcherEvent};

/// Time that a system may take beyond the time to live, if it promises to end leases in time.
const END_DELAY_MAX_NS: u64 = 1_000_000_000;
/// Time that a busy machine may add until the end is seen.
const SLACK_NS: u64 = 300_000_000;

#[derive(Clone, Debug, Default, Serialize)]
pub struct Expiry {
    pub leases: usize,
    /// Keep-alives whose result was that the lease lives.
    pub kept_alive: usize,
    /// Leases that ran out within the run, because nobody kept them alive.
    pub ran_out: usize,
    pub revoked: usize,
    /// Grants under leases that were checked.
    pub judged: usize,
    pub early: Vec<MistimedEnd>,
    /// Ends that were seen more than a second too late, while nothing hindered the system.
    pub late: Vec<MistimedEnd>,
    /// Time from a lease's earliest possible end until a watcher got the event, in milliseconds.
    pub shown_after_p50_ms: f64,
    pub shown_after_max_ms: f64,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct MistimedEnd {
    pub lease: String,
    /// Name or group. Empty: the lease itself.
    pub key: String,
    pub at_ms: f64,
    pub why: String,
    /// When the call was sent from which the lease's time is counted.
    #[serde(skip)]
    pub since_ms: f64,
    /// Indexes of the calls in [`Timeline::ops`].
    #[serde(skip)]
    pub calls: Vec<usize>,
}

impl MistimedEnd {
    fn new(timeline: &Timeline, lease: &str, key: &str, at: u64, why: String, mut calls: Vec<usize>) -> Self {
        let proof = timeline.last_proof(lease, at);
        calls.extend(proof);
        let since_ms = ms(proof.map_or(at, |proof| timeline.ops[proof].invoked.min(at)));
        Self { lease: lease.to_owned(), key: key.to_owned(), at_ms: ms(at), why, since_ms, calls }
    }
}

pub fn find(timeline: &Timeline) -> Expiry {
    let revoked = |lease: &&LeaseHistory| lease.revoked.is_some();
    let run_out = |lease: &&LeaseHistory| is_left_alone(lease) && lease.due() < timeline.run_end();
    let mut found = Expiry {
        leases: timeline.leases.values().filter(|lease| !lease.proofs.is_empty()).count(),
        kept_alive: timeline.leases.values().map(|lease| lease.proofs.len().saturating_sub(1)).sum(),
        ran_out: timeline.leases.values().filter(run_out).count(),
        revoked: timeline.leases.values().filter(revoked).count(),
        ..Expiry::default()
    };
    find_early_results(timeline, &mut found);
    check_watchers(timeline, &mut found);
    for grant in timeline.names.all().filter(|grant| grant.lease.is_some()) {
        found.judged += 1;
        check_successors(timeline, grant, &mut found);
        check_overstay(timeline, grant, &mut found);
    }
    found.early.sort_by(|a, b| a.at_ms.total_cmp(&b.at_ms));
    found
}

/// Finds keep-alives that report the end of a lease that can neither have run out nor been revoked.
fn find_early_results(timeline: &Timeline, found: &mut Expiry) {
    for (id, lease) in &timeline.leases {
        let Some(result) = lease.reported_ended else { continue };
        if result.time < lease.may_end() {
            let why = format!("a keep-alive reported that it had ended, {}", how_early(lease, result.time));
            let call = timeline.ops.iter().position(|op| op.index == result.invoked_at as u64);
            let calls = call.into_iter().collect();
            found.early.push(MistimedEnd::new(timeline, id, "", result.time, why, calls));
        }
    }
}

fn how_early(lease: &LeaseHistory, at: u64) -> String {
    let early = ms(lease.due().saturating_sub(at));
    format!("{early:.0} ms before {:.0} ms had passed since its last keep-alive was sent", ms(lease.ttl_ns))
}

/// Checks the events of watchers. Without one order, a lease that moved can run out at one node
/// and live at another.
fn check_watchers(timeline: &Timeline, found: &mut Expiry) {
    let mut shown: std::collections::BTreeMap<&str, u64> = std::collections::BTreeMap::new();
    for event in &timeline.run.events {
        let Operation::Watched(WatcherEvent::Change { changes, .. }) = &event.operation else { continue };
        for change in changes {
            let expired = matches!(change.kind, ChangeKind::Expired | ChangeKind::LeaseExpired);
            let Some(id) = change.lease.as_deref().filter(|_| expired) else { continue };
            let Some(lease) = timeline.leases.get(id) else { continue };
            if shown.contains_key(id) {
                continue;
            }
            shown.insert(id, event.time);
            check_late_notice(timeline, id, &change.key, event.time, found);
            let stayed = timeline.one_order() || (!has_moved(timeline, id) && lease.doubtful.is_empty());
            if event.time < lease.may_end() && !lease.proofs.is_empty() && stayed {
                let why = format!("a watcher was notified that it had run out, {}", how_early(lease, event.time));
                let calls = granted_under(timeline, id, &change.key);
                found.early.push(MistimedEnd::new(timeline, id, &change.key, event.time, why, calls));
            }
        }
    }
    let mut after = shown
        .iter()
        .filter_map(|(id, at)| {
            timeline.leases.get(id).filter(|lease| is_left_alone(lease)).map(|lease| at.saturating_sub(lease.due()))
        })
        .collect::<Vec<_>>();
    after.sort_unstable();
    found.shown_after_p50_ms = after.get(after.len() / 2).copied().map_or(0.0, ms);
    found.shown_after_max_ms = after.last().copied().map_or(0.0, ms);
}

/// Checks whether the first watcher learned of the end more than a second too late.
fn check_late_notice(timeline: &Timeline, id: &str, key: &str, at: u64, found: &mut Expiry) {
    let Some(lease) = timeline.leases.get(id).filter(|lease| is_left_alone(lease)) else { return };
    let touched = lease.last_touched();
    // Without one order, another node may have received a later keep-alive.
    if timeline.one_order() && at > latest_end(lease, touched) && at > latest_end(lease, last_disturbance(timeline, at))
    {
        let (since, ttl) = (ms(at - touched), ms(lease.ttl_ns));
        let why = format!("watchers saw it run out {since:.0} ms after its last keep-alive, with a ttl of {ttl:.0} ms");
        found.late.push(MistimedEnd::new(timeline, id, key, at, why, granted_under(timeline, id, key)));
    }
}

/// Returns the calls that granted the name or group under the lease.
fn granted_under(timeline: &Timeline, lease: &str, key: &str) -> Vec<usize> {
    let grants = timeline.names.of(key).iter().chain(timeline.groups.of(key));
    grants.filter(|grant| grant.lease == Some(lease)).map(|grant| grant.op).collect()
}

/// Returns whether the lease was certainly alive once, and nobody revoked it.
fn is_left_alone(lease: &LeaseHistory) -> bool {
    !lease.proofs.is_empty() && lease.revoked.is_none()
}

/// Returns until when a lease may be seen after its last keep-alive or change of leader.
fn latest_end(lease: &LeaseHistory, since: u64) -> u64 {
    since + lease.ttl_ns + END_DELAY_MAX_NS + SLACK_NS
}

/// Returns whether a lease was created and kept alive at more than one node.
fn has_moved(timeline: &Timeline, id: &str) -> bool {
    use crate::run::history::KeepAliveResult::Alive;
    let calls = timeline.ops.iter().filter(|op| match op.operation {
        Operation::CreateLease { lease, .. } | Operation::KeepAlive { lease, result: Some(Alive { .. }), .. } => {
            lease == id
        }
        _ => false,
    });
    calls.map(|op| op.node).collect::<std::collections::BTreeSet<_>>().len() > 1
}

/// Checks whether the name was free or somebody else's while the lease certainly lived.
fn check_successors(timeline: &Timeline, grant: &AckedGrant, found: &mut Expiry) {
    let Some(lease) = grant.lease.and_then(|lease| timeline.leases.get(lease)) else { return };
    let held_until = lease.may_end().min(timeline.names.given_up_at(grant).unwrap_or(u64::MAX));
    if !timeline.one_order() {
        return;
    }
    let successor = timeline.names.of(grant.key).iter().find(|other| {
        other.fresh && other.owner != grant.owner && other.invoked >= grant.acked && other.acked < held_until
    });
    let read = timeline.ops.iter().enumerate().filter(|_| timeline.run.promises.linearizable).find(|(_, op)| {
        op.key() == ObjectKey::Name(grant.key)
            && op.invoked >= grant.acked
            && op.acked().is_some_and(|acked| acked < held_until)
            && shown_token(op).is_some_and(|shown| shown != Some(grant.token))
    });
    let (at, text, call) = match (successor, read) {
        (Some(other), _) => (other.acked, format!("{} was granted {}", other.owner, grant.key), other.op),
        (None, Some((place, op))) => (op.acked().unwrap_or(op.invoked), op.describe(), place),
        (None, None) => return,
    };
    let why = format!("{} held it under the lease, yet: {text}, {}", grant.owner, how_early(lease, at));
    let id = grant.lease.unwrap_or_default();
    found.early.push(MistimedEnd::new(timeline, id, grant.key, at, why, vec![grant.op, call]));
}

/// Returns the token that a result shows, if any. The inner none means that nobody holds the name.
fn shown_token<'a>(op: &ClientOp<'a>) -> Option<Option<&'a str>> {
    match op.operation {
        Operation::Whereis { result: Some(read), .. } if read.owner.is_none() => Some(None),
        Operation::Whereis { result: Some(read), .. } => read.token.as_deref().map(Some),
        Operation::Register { result: Some(RegisterResult::Taken { token, .. }), .. } => Some(Some(token)),
        _ => None,
    }
}

/// Checks whether a linearizable result still showed the grant more than a second too late, counted
/// from the last keep-alive or the last disturbance.
fn check_overstay(timeline: &Timeline, grant: &AckedGrant, found: &mut Expiry) {
    let Some(lease) = grant.lease.and_then(|lease| timeline.leases.get(lease)) else { return };
    if !timeline.run.promises.linearizable {
        return;
    }
    let touched = lease.last_touched();
    let seen = timeline.ops.iter().enumerate().find(|(_, op)| {
        op.key() == ObjectKey::Name(grant.key)
            && op.acked().is_some()
            && op.invoked > latest_end(lease, touched)
            && shown_token(op) == Some(Some(grant.token))
            && op.invoked > latest_end(lease, last_disturbance(timeline, op.invoked))
    });
    if let Some((place, op)) = seen {
        let since = ms(op.invoked.saturating_sub(touched));
        let ttl = ms(lease.ttl_ns);
        let why = format!("{}, {since:.0} ms after the last keep-alive of its lease of {ttl:.0} ms", op.describe());
        let id = grant.lease.unwrap_or_default();
        found.late.push(MistimedEnd::new(timeline, id, grant.key, op.invoked, why, vec![grant.op, place]));
    }
}

/// Returns the last time by `until` at which the leader may have changed or been missing.
fn last_disturbance(timeline: &Timeline, until: u64) -> u64 {
    let election = ns(timeline.run.bounds.election);
    let faults = timeline.faults.felt().flat_map(|fault| [Some(fault.begin.to), fault.end.map(|end| end.to)]);
    let faults = faults.flatten().map(|at| at + election).filter(|at| *at < until + election);
    let mut leaders = std::collections::BTreeMap::new();
    let mut changed = 0;
    for seen in timeline.views.iter().take_while(|seen| seen.at <= until) {
        if leaders.insert(seen.node, seen.view.leader) != Some(seen.view.leader) {
            changed = seen.at;
        }
    }
    faults.chain([changed]).max().unwrap_or(0)
}
