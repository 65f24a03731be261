//! One lease of a holder, as the holder sees it: until when the lease is certainly alive, and which
//! entries it has. The lease turns this knowledge into steps, and updates it from their results.
//!
//! A *claim* is a name or a membership that the holder wants. It is *granted* while the holder has
//! a fencing token for it. The holder asks for a claim until it is granted, and then uses it. The
//! knowledge may be out of date, just like that of a real application.

use std::time::Duration;

use quorate_api::{NodeId, TokenDigest};

use super::{FencedWrite, HolderStep};
use crate::shared::history::{
    Conflict, CreateLeaseResult, KeepAliveResult, Operation, RegisterResult,
};
use crate::shared::system::{Capabilities, Completion};

const KEEP_ALIVES_PER_TTL: u32 = 4;
/// A keep-alive that failed is retried sooner, at this rate.
const RETRIES_PER_TTL: u32 = 8;
/// The pause before the holder asks again for a claim that it did not get.
const RETRY_AFTER: Duration = Duration::from_millis(280);
/// The time between two writes to the resource that a name guards.
const WRITE_PERIOD: Duration = Duration::from_millis(300);
/// The time between two renewals, which register a name again under its fencing token.
const RENEW_PERIOD: Duration = Duration::from_millis(1_100);

/// A lease from the request that creates it to its end. Times are measured from the run's start.
pub struct HeldLease {
    /// The id is also the owner of the lease's names, and its member of the group. So the history
    /// shows which grants disappear with which lease.
    pub id: String,
    /// The holder's own node.
    home: NodeId,
    ttl: Duration,
    /// True if the creation was acknowledged.
    is_created: bool,
    /// The time until which the lease is certainly alive. The TTL counts from when a request was
    /// sent, because the server may have handled the request at any time after that.
    certain_until: Duration,
    next_keep_alive: Duration,
    keep_alives_sent: u64,
    /// The node to which the last keep-alive went.
    keep_alive_node: NodeId,
    names: Vec<Claim>,
    group: Option<Claim>,
    /// Ids of the lost conflicts that the holder knows of, which each keep-alive confirms.
    seen_conflicts: Vec<String>,
}

#[derive(Default)]
struct Claim {
    /// The name or the group.
    key: String,
    token: Option<String>,
    next_try: Duration,
    next_write: Duration,
    next_renewal: Duration,
}

/// The consequence of a result for the lease.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum LeaseFate {
    Keep,
    Abandon,
}

impl HeldLease {
    pub fn new(
        id: String,
        home: NodeId,
        ttl: Duration,
        names: Vec<String>,
        group: Option<String>,
        now: Duration,
    ) -> Self {
        Self {
            id,
            home,
            ttl,
            is_created: false,
            certain_until: now,
            next_keep_alive: now + ttl / KEEP_ALIVES_PER_TTL,
            keep_alives_sent: 0,
            keep_alive_node: home,
            names: names.into_iter().map(Claim::new).collect(),
            group: group.map(Claim::new),
            seen_conflicts: Vec::new(),
        }
    }

    pub fn certain_until(&self) -> Duration {
        self.certain_until
    }

    pub fn keep_alives_sent(&self) -> u64 {
        self.keep_alives_sent
    }

    pub fn is_keep_alive_due(&self, now: Duration) -> bool {
        now >= self.next_keep_alive
    }

    pub fn keep_alive(&mut self, node: NodeId) -> HolderStep {
        self.keep_alives_sent += 1;
        self.keep_alive_node = node;

        let lease = self.id.clone();
        let seen = self.seen_conflicts.clone();
        HolderStep::Call { operation: Operation::KeepAlive { lease, seen, result: None }, node }
    }

    /// Returns the first step that is due for one of the names, or else for the group.
    pub fn use_entries(&mut self, capabilities: Capabilities, now: Duration) -> Option<HolderStep> {
        let owner = self.id.clone();
        let lease = Some(self.id.clone());
        let is_certain = now < self.certain_until;

        for claim in &mut self.names {
            let name = claim.key.clone();
            match claim.token.clone() {
                None if now >= claim.next_try => {
                    let register = Operation::Register { name, owner, lease, result: None };
                    return Some(self.call(register));
                }
                // A correct holder writes only while it is certain of its lease.
                Some(token) if capabilities.tokens && is_certain && now >= claim.next_write => {
                    claim.next_write = now + WRITE_PERIOD;
                    return Some(HolderStep::Write(FencedWrite { name, owner, token }));
                }
                Some(token) if capabilities.tokens && now >= claim.next_renewal => {
                    claim.next_renewal = now + RENEW_PERIOD;
                    let renew = Operation::Renew { name, owner, lease, token, result: None };
                    return Some(self.call(renew));
                }
                None | Some(_) => {}
            }
        }

        let claim = self.group.as_ref()?;
        if claim.is_granted() || now < claim.next_try {
            return None;
        }
        let group = claim.key.clone();
        Some(self.call(Operation::Join { group, member: owner, lease, result: None }))
    }

    /// Returns the step that deletes a granted name, or else the membership. The claim keeps its
    /// fencing token, because the holder is not supposed to know.
    pub fn force_delete(&self) -> Option<HolderStep> {
        if let Some(claim) = self.names.iter().find(|claim| claim.is_granted()) {
            let name = claim.key.clone();
            let token = claim.token.clone();
            return Some(self.call(Operation::Unregister { name, token, result: None }));
        }

        let claim = self.group.as_ref()?;
        let token = Some(claim.token.clone()?);
        let group = claim.key.clone();
        Some(self.call(Operation::Leave { group, member: self.id.clone(), token, result: None }))
    }

    /// Gives up one granted name, and returns the step that releases it.
    pub fn release_a_name(&mut self) -> Option<HolderStep> {
        let claim = self.names.iter_mut().find(|claim| claim.is_granted())?;
        let name = claim.key.clone();

        // A system without fencing tokens grants empty ones.
        let token = claim.token.take().filter(|token| !token.is_empty());
        Some(self.call(Operation::Unregister { name, token, result: None }))
    }

    /// Returns one write for each granted name.
    pub fn possible_writes(&self) -> Vec<FencedWrite> {
        let mut writes = Vec::new();
        for claim in &self.names {
            if let Some(token) = claim.token.clone() {
                writes.push(FencedWrite { name: claim.key.clone(), owner: self.id.clone(), token });
            }
        }
        writes
    }

    fn call(&self, operation: Operation) -> HolderStep {
        HolderStep::Call { operation, node: self.home }
    }

    /// Processes the result of an operation for this lease that was sent at `sent`.
    pub fn learn(
        &mut self,
        operation: &Operation,
        completion: &Completion,
        sent: Duration,
        now: Duration,
    ) -> LeaseFate {
        let keeps_entries =
            matches!(operation, Operation::KeepAlive { .. } | Operation::Renew { .. });
        match completion {
            Completion::Ok(response) => self.on_response(response, sent, now),
            // The holder no longer knows which entries it has. They all expire with the lease.
            Completion::Info(_) if !keeps_entries => LeaseFate::Abandon,
            Completion::Info(_) | Completion::Fail(_) => self.on_failure(operation, now),
        }
    }

    /// Schedules a retry, unless the lease was never created or has been in doubt for a whole TTL.
    fn on_failure(&mut self, operation: &Operation, now: Duration) -> LeaseFate {
        if !self.is_created || now > self.certain_until + self.ttl {
            return LeaseFate::Abandon;
        }

        match operation {
            Operation::KeepAlive { .. } => self.next_keep_alive = now + self.ttl / RETRIES_PER_TTL,
            Operation::Register { name, .. } => self.retry_name_later(name, now),
            Operation::Join { .. } => {
                if let Some(claim) = &mut self.group {
                    claim.next_try = now + RETRY_AFTER;
                }
            }
            _ => {}
        }
        LeaseFate::Keep
    }

    fn on_response(&mut self, response: &Operation, sent: Duration, now: Duration) -> LeaseFate {
        match response {
            Operation::CreateLease { result: Some(CreateLeaseResult::Made), .. } => {
                self.is_created = true;
                self.certain_until = sent + self.ttl;
            }
            Operation::CreateLease { .. } => return LeaseFate::Abandon,

            Operation::KeepAlive { result, .. } => match result {
                Some(KeepAliveResult::Alive { lost, digest }) => {
                    self.certain_until = sent + self.ttl;
                    self.next_keep_alive = now + self.ttl / KEEP_ALIVES_PER_TTL;
                    self.drop_lost_names(lost);
                    if let Some(digest) = digest {
                        self.compare_digest(digest);
                    }
                }
                // Another node may just be partitioned, so the holder retries immediately.
                Some(KeepAliveResult::Unknown) if self.keep_alive_node != self.home => {
                    self.next_keep_alive = now;
                }
                _ => return LeaseFate::Abandon,
            },

            Operation::Register { name, result: Some(result), .. } => match result {
                RegisterResult::Granted { token, .. } | RegisterResult::Held { token } => {
                    self.on_name_granted(name, token, now);
                }
                RegisterResult::Taken { .. } | RegisterResult::Stale => {
                    self.retry_name_later(name, now);
                }
                RegisterResult::NoLease => return LeaseFate::Abandon,
            },

            Operation::Renew { name, result: Some(result), .. } => match result {
                RegisterResult::Granted { .. } | RegisterResult::Held { .. } => {}
                RegisterResult::Taken { .. } | RegisterResult::Stale => {
                    self.names.retain(|claim| claim.key != *name);
                }
                RegisterResult::NoLease => return LeaseFate::Abandon,
            },

            Operation::Join { result: Some(joined), .. } => {
                if joined.no_lease {
                    return LeaseFate::Abandon;
                }
                if let Some(claim) = &mut self.group {
                    claim.token = Some(joined.token.clone());
                }
            }

            _ => {}
        }
        LeaseFate::Keep
    }

    /// Gives up the names that have lost a conflict. The holder does not ask for them again.
    fn drop_lost_names(&mut self, lost: &[Conflict]) {
        for conflict in lost {
            let (_, lost_token) = &conflict.loser;
            self.names.retain(|claim| claim.token.as_ref() != Some(lost_token));
            self.seen_conflicts.push(conflict.id.clone());
        }
    }

    /// Compares a node's digest of the lease's fencing tokens with the holder's own. A difference
    /// does not show which entry is affected, so the holder asks for all of its claims again.
    fn compare_digest(&mut self, digest: &str) {
        let tokens = self.names.iter().chain(&self.group).filter_map(|claim| claim.token.as_ref());
        if TokenDigest::from_iter(tokens).to_string() != digest {
            for claim in self.names.iter_mut().chain(&mut self.group) {
                claim.token = None;
            }
        }
    }

    fn on_name_granted(&mut self, name: &str, token: &str, now: Duration) {
        if let Some(claim) = self.names.iter_mut().find(|claim| claim.key == name) {
            claim.token = Some(token.to_owned());
            claim.next_write = now;
            claim.next_renewal = now + RENEW_PERIOD;
        }
    }

    fn retry_name_later(&mut self, name: &str, now: Duration) {
        if let Some(claim) = self.names.iter_mut().find(|claim| claim.key == name) {
            claim.next_try = now + RETRY_AFTER;
        }
    }
}

impl Claim {
    fn new(key: String) -> Self {
        Self { key, ..Self::default() }
    }

    fn is_granted(&self) -> bool {
        self.token.is_some()
    }
}
