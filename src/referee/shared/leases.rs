//! The leases in a history: when each was certainly alive, and when it may have expired or been
//! revoked.

use std::collections::{BTreeMap, HashMap};

use quorate_api::NodeId;

use super::history::{
    CreateLeaseResult, EndResult, EventKind, HistoryEvent, KeepAliveResult, Operation, Process,
};

/// Nodes count in whole milliseconds, so a lease may expire this much too early.
pub const ROUNDING_NS: u64 = 1_000_000;

pub type LeaseHistories<'a> = BTreeMap<&'a str, LeaseHistory>;

/// The evidence in a history about one lease. Times are nanoseconds since the start of the run, and
/// positions are event indexes.
#[derive(Clone, Debug, Default)]
pub struct LeaseHistory {
    pub ttl_ns: u64,
    /// Position of the creation's invocation.
    pub created_at: usize,
    /// The acknowledged creation and keep-alives, each of which proves that the lease was alive.
    pub proofs: Vec<Proof>,
    /// Keep-alives with an unknown outcome, which may have renewed the lease. Each has the time at
    /// which the client sent it, and the time at which the client gave up, if it did.
    pub doubtful: Vec<(u64, Option<u64>)>,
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
    pub node: Option<NodeId>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Revocation {
    pub at: usize,
    pub invoked: u64,
    /// Position and time of the response that acknowledged the revocation.
    pub acked: Option<(usize, u64)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReportedEnd {
    /// Position of the keep-alive's invocation.
    pub invoked_at: usize,
    pub sent: u64,
    /// Position of the response.
    pub at: usize,
    pub time: u64,
}

impl LeaseHistory {
    /// Returns the earliest time at which the lease may expire: one TTL after its last proof was
    /// sent.
    pub fn due(&self) -> u64 {
        let last = self.proofs.iter().map(|proof| proof.sent).max().unwrap_or(0);
        (last + self.ttl_ns).saturating_sub(ROUNDING_NS)
    }

    /// Returns the earliest time at which the lease may have expired or been revoked.
    pub fn may_end(&self) -> u64 {
        self.revoked.map_or(self.due(), |revoked| revoked.invoked.min(self.due()))
    }

    /// Returns the latest time at which a keep-alive may have renewed the lease.
    pub fn last_touched(&self) -> u64 {
        let proven = self.proofs.iter().map(|proof| proof.acked);
        let doubtful = self.doubtful.iter().map(|(sent, gave_up)| gave_up.unwrap_or(*sent));
        proven.chain(doubtful).max().unwrap_or(0)
    }

    /// Returns the sorted, disjoint intervals in which the client could be certain that the lease
    /// was alive.
    pub fn certain(&self) -> Vec<(u64, u64)> {
        let end = self.revoked.map_or(u64::MAX, |revoked| revoked.invoked);
        let mut stretches: Vec<(u64, u64)> = Vec::new();
        for proof in &self.proofs {
            let from = proof.acked;
            let to = (proof.sent + self.ttl_ns).min(end);
            match stretches.last_mut() {
                _ if from >= to => {}
                Some(last) if from <= last.1 => last.1 = last.1.max(to),
                _ => stretches.push((from, to)),
            }
        }
        stretches
    }
}

/// Collects the leases from the clients' operations.
pub fn of(events: &[HistoryEvent]) -> LeaseHistories<'_> {
    let mut leases = LeaseHistories::new();
    let mut open: HashMap<u64, usize> = HashMap::new();
    for (at, event) in events.iter().enumerate() {
        let Process::Client(process) = event.process else { continue };
        if event.kind == EventKind::Invoke {
            open.insert(process, at);
            record_invocation(&mut leases, at, event);
        } else if let Some(invoked_at) = open.remove(&process) {
            record_result(&mut leases, events, invoked_at, at);
        }
    }
    leases
}

fn record_invocation<'a>(leases: &mut LeaseHistories<'a>, at: usize, event: &'a HistoryEvent) {
    match &event.operation {
        Operation::CreateLease { lease, ttl_ms, .. } => {
            let new = LeaseHistory {
                ttl_ns: ttl_ms * 1_000_000,
                created_at: at,
                ..LeaseHistory::default()
            };
            leases.entry(lease).or_insert(new);
        }
        Operation::Revoke { lease, .. } => {
            let lease = leases.entry(lease).or_default();
            lease.revoked.get_or_insert(Revocation { at, invoked: event.time, acked: None });
        }
        // The outcome of a keep-alive is unknown until its response arrives.
        Operation::KeepAlive { lease, .. } => {
            leases.entry(lease).or_default().doubtful.push((event.time, None))
        }
        _ => {}
    }
}

fn record_result<'a>(
    leases: &mut LeaseHistories<'a>,
    events: &'a [HistoryEvent],
    invoked_at: usize,
    at: usize,
) {
    let asked = &events[invoked_at];
    let response = &events[at];
    let is_certain = response.kind != EventKind::Info;
    match &response.operation {
        Operation::CreateLease { lease, result, .. } if response.kind == EventKind::Ok => {
            if let (Some(CreateLeaseResult::Made), Some(lease)) =
                (result, leases.get_mut(lease.as_str()))
            {
                lease.proofs.push(Proof {
                    sent: asked.time,
                    acked: response.time,
                    node: asked.node,
                });
            }
        }
        Operation::KeepAlive { lease, result, .. } => {
            let Some(lease) = leases.get_mut(lease.as_str()) else { return };
            if is_certain {
                lease.doubtful.retain(|(sent, _)| *sent != asked.time);
            } else if let Some(doubt) =
                lease.doubtful.iter_mut().find(|(sent, _)| *sent == asked.time)
            {
                doubt.1 = Some(response.time);
            }
            match result {
                Some(KeepAliveResult::Alive { .. }) => {
                    lease.proofs.push(Proof {
                        sent: asked.time,
                        acked: response.time,
                        node: asked.node,
                    });
                }
                Some(KeepAliveResult::Ended) => {
                    let reported =
                        ReportedEnd { invoked_at, sent: asked.time, at, time: response.time };
                    lease.reported_ended.get_or_insert(reported);
                }
                Some(KeepAliveResult::Unknown) | None => {}
            }
        }
        Operation::Revoke { lease, result } => {
            let Some(lease) = leases.get_mut(lease.as_str()) else { return };
            match (response.kind, result) {
                (EventKind::Ok, Some(EndResult::Now | EndResult::Before)) => {
                    if let Some(revoked) = &mut lease.revoked {
                        revoked.acked.get_or_insert((at, response.time));
                    }
                }
                // This revocation had no effect, but a later one may.
                (EventKind::Fail, _) | (EventKind::Ok, _)
                    if lease.revoked.is_some_and(|r| r.at == invoked_at) =>
                {
                    lease.revoked = None;
                }
                _ => {}
            }
        }
        _ => {}
    }
}
