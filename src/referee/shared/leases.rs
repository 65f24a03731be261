//! The leases in a history: when each was certainly alive, and when it may have expired or been
//! revoked.
//!
//! A history never shows the instant at which a lease expires, because only the servers know it.
//! It shows the clients' requests, and those give bounds. An acknowledged creation or keep-alive is
//! a *proof*: the server restarted the lease's timer at some instant after the request was sent.
//!
//! For example, a lease has a TTL of 3 s, and its last keep-alive is sent at 10.0 s and
//! acknowledged at 10.2 s. The client can be *certain* of the lease from 10.2 s until 13.0 s. From
//! then on the lease is *due*, which means that it may expire. A keep-alive without a response is
//! *doubtful*: it may have renewed the lease, but proves nothing.
//!
//! Times are nanoseconds since the run began. Positions are indexes into the events.

use std::collections::{BTreeMap, HashMap};

use quorate_api::NodeId;

use super::history::{
    CreateLeaseResult, EndResult, EventKind, HistoryEvent, KeepAliveResult, Operation, Process,
};

const NS_PER_MS: u64 = 1_000_000;

/// Nodes count in whole milliseconds, so a lease may expire this much too early.
pub const ROUNDING_NS: u64 = NS_PER_MS;

/// The evidence about each lease, by the id of the lease.
pub type LeaseHistories<'a> = BTreeMap<&'a str, LeaseHistory>;

/// The evidence in a history about one lease.
#[derive(Clone, Debug, Default)]
pub struct LeaseHistory {
    pub ttl_ns: u64,
    /// Position of the creation's invocation.
    pub created_at: usize,
    /// The acknowledged creation and keep-alives, in the order of their responses.
    pub proofs: Vec<Proof>,
    pub doubtful: Vec<DoubtfulKeepAlive>,
    /// The first revocation that may have taken effect.
    pub revoked: Option<Revocation>,
    /// The first keep-alive response that reported the lease as expired or revoked.
    pub reported_ended: Option<ReportedEnd>,
}

/// Proof that the lease was alive at some time between `sent` and `acked`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Proof {
    pub sent: u64,
    pub acked: u64,
    /// The node that the request was sent to.
    pub node: Option<NodeId>,
}

/// A keep-alive with an unknown outcome, which may have renewed the lease.
#[derive(Clone, Copy, Debug)]
pub struct DoubtfulKeepAlive {
    sent: u64,
    /// The time at which the client stopped waiting, or `None` if the history ends before that.
    gave_up: Option<u64>,
}

/// A request to revoke the lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Revocation {
    /// Position of the invocation.
    pub at: usize,
    /// Time of the invocation.
    pub invoked: u64,
    /// Position and time of the first response that acknowledged a revocation of the lease.
    pub acked: Option<(usize, u64)>,
}

/// A keep-alive whose response said that the lease had ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReportedEnd {
    /// Position of the invocation.
    pub invoked_at: usize,
    /// Time of the invocation.
    pub sent: u64,
    /// Position of the response.
    pub at: usize,
    /// Time of the response.
    pub time: u64,
}

/// Collects the evidence about all leases from the clients' operations.
pub fn of(events: &[HistoryEvent]) -> LeaseHistories<'_> {
    let mut leases = LeaseHistories::new();

    // A process has at most one open invocation, so its next completion belongs to that one.
    let mut open_invocations: HashMap<u64, usize> = HashMap::new();
    for (at, event) in events.iter().enumerate() {
        let Process::Client(process) = event.process else { continue };
        if event.kind == EventKind::Invoke {
            open_invocations.insert(process, at);
            record_invocation(&mut leases, at, event);
        } else if let Some(invoked_at) = open_invocations.remove(&process) {
            let request = CompletedRequest {
                invocation: &events[invoked_at],
                invoked_at,
                completion: event,
                completed_at: at,
            };
            record_completion(&mut leases, &request);
        }
    }
    leases
}

/// Records a request as one that may have taken effect, in case it never completes.
fn record_invocation<'a>(leases: &mut LeaseHistories<'a>, at: usize, event: &'a HistoryEvent) {
    match &event.operation {
        Operation::CreateLease { lease: id, ttl_ms, .. } => {
            let ttl_ns = ttl_ms * NS_PER_MS;
            let created = LeaseHistory { ttl_ns, created_at: at, ..LeaseHistory::default() };
            leases.entry(id).or_insert(created);
        }
        Operation::KeepAlive { lease: id, .. } => {
            let lease = leases.entry(id).or_default();
            lease.doubtful.push(DoubtfulKeepAlive { sent: event.time, gave_up: None });
        }
        Operation::Revoke { lease: id, .. } => {
            let lease = leases.entry(id).or_default();
            lease.revoked.get_or_insert(Revocation { at, invoked: event.time, acked: None });
        }
        _ => {}
    }
}

/// The two events of a request, with their positions.
struct CompletedRequest<'a> {
    invocation: &'a HistoryEvent,
    invoked_at: usize,
    completion: &'a HistoryEvent,
    completed_at: usize,
}

impl CompletedRequest<'_> {
    fn to_proof(&self) -> Proof {
        Proof {
            sent: self.invocation.time,
            acked: self.completion.time,
            node: self.invocation.node,
        }
    }
}

/// Updates what [`record_invocation`] has recorded, now that the request has an outcome.
fn record_completion(leases: &mut LeaseHistories, request: &CompletedRequest) {
    let operation = &request.completion.operation;
    let Some(id) = operation.lease() else { return };
    let Some(lease) = leases.get_mut(id) else { return };

    let is_ok = request.completion.kind == EventKind::Ok;
    match operation {
        Operation::CreateLease { result: Some(CreateLeaseResult::Made), .. } if is_ok => {
            lease.proofs.push(request.to_proof());
        }
        Operation::KeepAlive { result, .. } => complete_keep_alive(lease, request, result.as_ref()),
        Operation::Revoke { result, .. } => complete_revocation(lease, request, result.as_ref()),
        _ => {}
    }
}

fn complete_keep_alive(
    lease: &mut LeaseHistory,
    request: &CompletedRequest,
    result: Option<&KeepAliveResult>,
) {
    let sent = request.invocation.time;
    let completed = request.completion.time;

    // A response or a definite failure removes the doubt. An unknown outcome leaves it.
    if request.completion.kind != EventKind::Info {
        lease.doubtful.retain(|doubtful| doubtful.sent != sent);
    } else if let Some(doubtful) = lease.doubtful.iter_mut().find(|other| other.sent == sent) {
        doubtful.gave_up = Some(completed);
    }

    match result {
        Some(KeepAliveResult::Alive { .. }) => lease.proofs.push(request.to_proof()),
        Some(KeepAliveResult::Ended) => {
            lease.reported_ended.get_or_insert(ReportedEnd {
                invoked_at: request.invoked_at,
                sent,
                at: request.completed_at,
                time: completed,
            });
        }
        // The lease may still be alive at other nodes, even if this node does not know it.
        Some(KeepAliveResult::Unknown) | None => {}
    }
}

fn complete_revocation(
    lease: &mut LeaseHistory,
    request: &CompletedRequest,
    result: Option<&EndResult>,
) {
    let Some(revocation) = &mut lease.revoked else { return };

    match (request.completion.kind, result) {
        // The lease is gone, whether or not it was this request that ended it.
        (EventKind::Ok, Some(EndResult::Now | EndResult::Before)) => {
            revocation.acked.get_or_insert((request.completed_at, request.completion.time));
        }
        // The recorded revocation had no effect. Forget it, so that a later one can take its place.
        (EventKind::Ok | EventKind::Fail, _) if revocation.at == request.invoked_at => {
            lease.revoked = None;
        }
        _ => {}
    }
}

impl LeaseHistory {
    /// Returns the earliest time at which the lease may expire: one TTL after its last proof was
    /// sent.
    pub fn due(&self) -> u64 {
        let last_sent = self.proofs.iter().map(|proof| proof.sent).max().unwrap_or(0);
        (last_sent + self.ttl_ns).saturating_sub(ROUNDING_NS)
    }

    /// Returns the earliest time at which the lease may have expired or been revoked.
    pub fn may_end(&self) -> u64 {
        match self.revoked {
            Some(revocation) => revocation.invoked.min(self.due()),
            None => self.due(),
        }
    }

    /// Returns the latest time at which a keep-alive may have renewed the lease.
    pub fn last_touched(&self) -> u64 {
        let proven = self.proofs.iter().map(|proof| proof.acked);
        let possible = self.doubtful.iter().map(|doubt| doubt.gave_up.unwrap_or(doubt.sent));
        proven.chain(possible).max().unwrap_or(0)
    }

    /// Returns the sorted, disjoint intervals `(from, to)` in which the client could be certain
    /// that the lease was alive.
    pub fn certain(&self) -> Vec<(u64, u64)> {
        // A revocation may take effect as soon as it is sent.
        let revoked_from = self.revoked.map_or(u64::MAX, |revocation| revocation.invoked);

        let mut intervals: Vec<(u64, u64)> = Vec::new();
        for proof in &self.proofs {
            // A response that arrives after the TTL or the revocation gives no certainty.
            let from = proof.acked;
            let to = (proof.sent + self.ttl_ns).min(revoked_from);
            if from >= to {
                continue;
            }

            // The proofs are sorted by `acked`, so an interval can only overlap the previous one.
            match intervals.last_mut() {
                Some((_, previous_to)) if from <= *previous_to => {
                    *previous_to = to.max(*previous_to);
                }
                _ => intervals.push((from, to)),
            }
        }
        intervals
    }
}
