//! Finds the deletions that a history only implies, because they happen when a lease ends.
//!
//! When a lease expires or is revoked, the names and memberships that are attached to it disappear,
//! although no client has deleted them. The linearizability checker would see that as a lost write.
//! It is therefore given a synthetic call that deletes them. The call begins when the lease may
//! first have ended, and completes when a response shows that the lease is gone. Without such a
//! response the call stays open, so the checker may place it at any later time, or leave it out.
//!
//! For example, a lease with a TTL of 3 s gets its last keep-alive at 10 s, and a keep-alive at
//! 15 s finds it expired. Its names may disappear at any instant from 13 s to 15 s. A lookup that
//! finds one of them free at 12 s is still a violation.

use std::collections::BTreeSet;

use quorate_check::Call;

use crate::shared::history::{EventKind, HistoryEvent, Operation, Process};
use crate::shared::leases::LeaseHistory;

/// A registration or a membership that a client has tried to attach to a lease.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub struct LeaseAttachment<'a> {
    pub lease: &'a str,
    pub to: AttachedTo<'a>,
    /// The owner of the name, or the member of the group.
    pub owner: &'a str,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub enum AttachedTo<'a> {
    Group(&'a str),
    Name(&'a str),
}

/// Collects the attachments from the invocations, because a request without a response may have
/// succeeded too.
pub fn attachments(events: &[HistoryEvent]) -> BTreeSet<LeaseAttachment<'_>> {
    let mut attachments = BTreeSet::new();
    for event in events {
        if event.kind != EventKind::Invoke || !matches!(event.process, Process::Client(_)) {
            continue;
        }

        let attachment = match &event.operation {
            Operation::Register { name, owner, lease: Some(lease), .. } => {
                LeaseAttachment { lease, to: AttachedTo::Name(name), owner }
            }
            Operation::Join { group, member, lease: Some(lease), .. } => {
                LeaseAttachment { lease, to: AttachedTo::Group(group), owner: member }
            }
            _ => continue,
        };
        attachments.insert(attachment);
    }
    attachments
}

/// The interval in which a lease expired or was revoked. All fields are indexes of events.
pub struct LeaseEnd {
    /// The first event at which the lease may have ended.
    earliest: usize,
    /// The first response after `earliest` that shows that the lease is gone, if there is one.
    latest: Option<usize>,
    /// The invocation that stands for this end in a report: the one that `latest` responds to, or
    /// else the creation of the lease.
    pub event: usize,
}

/// A request whose response shows that a lease is gone. Both fields are indexes of events.
struct EndReport {
    invoked_at: usize,
    responded_at: usize,
}

impl LeaseEnd {
    /// Returns `None` if the lease can neither have expired nor been revoked during the run.
    pub fn of(lease: &LeaseHistory, events: &[HistoryEvent]) -> Option<Self> {
        // The lease may end once its TTL has passed, or once a revocation has been sent.
        let due = lease.due();
        let mut earliest = events.partition_point(|event| event.time < due);
        if let Some(revocation) = lease.revoked {
            earliest = earliest.min(revocation.at);
        }
        if earliest >= events.len() {
            return None;
        }

        // An expiry that was reported too early is a violation, so the synthetic call must not
        // explain it.
        let first_report = end_reports(lease)
            .into_iter()
            .filter(|report| report.responded_at > earliest)
            .min_by_key(|report| report.responded_at);

        Some(match first_report {
            Some(report) => {
                Self { earliest, latest: Some(report.responded_at), event: report.invoked_at }
            }
            None => Self { earliest, latest: None, event: lease.created_at },
        })
    }

    /// Builds the synthetic call. It gets `result` only if the lease is known to have ended.
    pub fn to_call<Op, Ret>(&self, process: u64, op: Op, result: Ret) -> Call<Op, Ret> {
        let invoke = self.earliest as u64;
        match self.latest {
            Some(latest) => {
                Call { process, op, invoke, complete: Some(latest as u64), result: Some(result) }
            }
            None => Call { process, op, invoke, complete: None, result: None },
        }
    }
}

/// Returns the acknowledged revocation, and the keep-alive that found the lease ended, if they
/// exist.
fn end_reports(lease: &LeaseHistory) -> Vec<EndReport> {
    let mut reports = Vec::new();
    if let Some(revocation) = lease.revoked
        && let Some((responded_at, _)) = revocation.acked
    {
        reports.push(EndReport { invoked_at: revocation.at, responded_at });
    }
    if let Some(keep_alive) = lease.reported_ended {
        reports.push(EndReport { invoked_at: keep_alive.invoked_at, responded_at: keep_alive.at });
    }
    reports
}
