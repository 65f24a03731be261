//! Clients that hold names under leases.
//!
//! Each client creates a lease, attaches names and a membership to it, and keeps it alive through
//! any node. While it is certain that it holds its names, it writes to the resources that they
//! guard. It then lets the lease expire, revokes it, or releases its names. Long after an expiry,
//! the client writes again like a process that was paused, and fencing must reject that write.
//!
//! Occasionally the client acts as an operator, and force-deletes one of its own entries. It keeps
//! assuming that it holds the entry until the digest of a keep-alive reveals the loss (protocol
//! H1). It also tries to use expired and revoked leases, which must not revive them.
//!
//! Given the same seed, results and times, a client performs the same operations. Each lease has
//! its own owner, so the history shows which grants disappear with which lease.

use std::time::Duration;

use quorate_api::{NodeId, TokenDigest};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};

use crate::shared::history::{
    CreateLeaseResult, EndResult, KeepAliveResult, Operation, RegisterResult,
};
use crate::shared::system::{Capabilities, Completion};

/// Number of names that the holders compete for at any time.
const NAMES: u64 = 2;
/// How often these names are replaced, so that the history of each name stays short.
const NAME_ROTATION_PERIOD: Duration = Duration::from_secs(6);
/// The TTLs that a lease chooses from. The first is the minimum that the server allows.
const TTLS_MS: [u64; 4] = [1_000, 1_200, 1_500, 2_500];
const RETRY_AFTER: Duration = Duration::from_millis(280);
const WRITE_PERIOD: Duration = Duration::from_millis(300);
const RENEW_PERIOD: Duration = Duration::from_millis(1_100);
/// Interval between the late writes of a paused holder, starting when its lease may have expired.
/// It writes several times, because it has not noticed the expiry.
const SLEEP: Duration = Duration::from_millis(1_200);
const WAKES: u32 = 3;
const PAUSE: Duration = Duration::from_millis(150);
/// Time to wait if there is nothing to do.
const IDLE: Duration = Duration::from_millis(15);
/// Prefix of every name and group of a holder.
pub const PREFIX: &str = "lock-";

#[derive(Clone, Debug, PartialEq)]
pub enum HolderStep {
    /// An operation whose result the holder needs for its next step.
    Call {
        operation: Operation,
        node: NodeId,
    },
    /// Write to the resource that the name guards.
    Write {
        name: String,
        owner: String,
        token: String,
    },
    Wait(Duration),
}

pub struct HoldingClient {
    id: u64,
    home: NodeId,
    nodes: Vec<NodeId>,
    capabilities: Capabilities,
    rng: Xoshiro256PlusPlus,
    leases_made: u64,
    held: Option<HeldLease>,
    /// Time before which no new lease begins.
    rest_until: Duration,
    /// Late writes of paused holders: due time, name, owner and fencing token.
    late_writes: Vec<(Duration, String, String, String)>,
    /// Operations on expired or revoked leases, each with its due time and node.
    late_calls: Vec<(Duration, Operation, NodeId)>,
    /// All names and groups that were used so far.
    used: (Vec<String>, Vec<String>),
}

/// One lease of a holder, from its creation to its end.
struct HeldLease {
    lease: String,
    ttl: Duration,
    /// True if the creation was acknowledged.
    made: bool,
    /// The time until which the lease is certainly alive.
    certain_until: Duration,
    next_keep: Duration,
    keeps: u64,
    /// Whether the last keep-alive went to another node than the client's own.
    is_away: bool,
    names: Vec<Claim>,
    group: Option<Claim>,
    seen: Vec<String>,
    /// When and how the client stops using the lease.
    stops_at: Duration,
    ending: Ending,
    /// When one of the entries is force-deleted.
    loses_at: Option<Duration>,
}

struct Claim {
    key: String,
    token: Option<String>,
    next_try: Duration,
    next_write: Duration,
    next_renewal: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ending {
    Expire,
    Revoke,
    /// Releases the names one by one. The lease then expires with only a membership attached.
    Release,
}

impl HoldingClient {
    pub fn new(
        id: u64,
        home: NodeId,
        nodes: Vec<NodeId>,
        capabilities: Capabilities,
        seed: u64,
    ) -> Self {
        let rng =
            Xoshiro256PlusPlus::seed_from_u64(seed ^ (id + 77).wrapping_mul(0x9e37_79b9_7f4a_7c15));
        Self {
            id,
            home,
            nodes,
            capabilities,
            rng,
            leases_made: 0,
            held: None,
            rest_until: Duration::ZERO,
            late_writes: Vec::new(),
            late_calls: Vec::new(),
            used: (Vec::new(), Vec::new()),
        }
    }

    pub fn used(&self) -> (&[String], &[String]) {
        (&self.used.0, &self.used.1)
    }

    pub fn next(&mut self, now: Duration) -> HolderStep {
        if let Some(at) = self.late_writes.iter().position(|(wakes, ..)| *wakes <= now) {
            let (_, name, owner, token) = self.late_writes.swap_remove(at);
            return HolderStep::Write { name, owner, token };
        }
        if let Some(at) = self.late_calls.iter().position(|(due, ..)| *due <= now) {
            let (_, operation, node) = self.late_calls.remove(at);
            return HolderStep::Call { operation, node };
        }
        let Some(held) = &self.held else {
            return match self.rest_until <= now {
                true => self.begin(now),
                false => HolderStep::Wait(IDLE),
            };
        };
        if now >= held.stops_at {
            return self.stop(now);
        }
        if now >= held.next_keep {
            return self.keep_alive();
        }
        self.force_delete(now).or_else(|| self.act(now)).unwrap_or(HolderStep::Wait(IDLE))
    }

    /// Force-deletes one of the lease's names, or else its membership, if that is due. The claim
    /// keeps its fencing token, because the holder is not supposed to know.
    fn force_delete(&mut self, now: Duration) -> Option<HolderStep> {
        if !self.capabilities.tokens {
            return None;
        }
        let held = self.held.as_mut()?;
        held.loses_at.take_if(|at| *at <= now)?;
        let entry =
            |claim: &Claim| claim.token.is_some().then(|| (claim.key.clone(), claim.token.clone()));
        let operation = match held.names.iter().find_map(entry) {
            Some((name, token)) => Operation::Unregister { name, token, result: None },
            None => {
                let (group, token) = held.group.as_ref().and_then(entry)?;
                Operation::Leave { group, member: held.lease.clone(), token, result: None }
            }
        };
        Some(HolderStep::Call { operation, node: self.home })
    }

    fn begin(&mut self, now: Duration) -> HolderStep {
        self.leases_made += 1;
        let lease = format!("holder-{}-{}", self.id, self.leases_made);
        let ttl_ms = TTLS_MS[self.rng.random_range(0..TTLS_MS.len())];
        let ttl = Duration::from_millis(ttl_ms);
        let epoch = now.as_secs() / NAME_ROTATION_PERIOD.as_secs();
        let first = self.rng.random_range(0..NAMES);
        let count = self.rng.random_range(1..=2);
        let number = |k: u64| epoch * NAMES + (first + k) % NAMES + 1;
        let names = (0..count).map(|k| format!("{PREFIX}{}", number(k))).collect::<Vec<_>>();
        let group = self.capabilities.groups.then(|| format!("{PREFIX}holders-{}", epoch + 1));
        self.used.0.extend(names.iter().cloned());
        self.used.1.extend(group.clone());
        let ending = match self.rng.random_range(0..10) {
            0..6 => Ending::Expire,
            6..8 => Ending::Revoke,
            _ => Ending::Release,
        };
        self.held = Some(HeldLease {
            lease: lease.clone(),
            ttl,
            made: false,
            certain_until: now,
            next_keep: now + ttl / 4,
            keeps: 0,
            is_away: false,
            names: names.into_iter().map(Claim::new).collect(),
            group: group.map(Claim::new),
            seen: Vec::new(),
            stops_at: now + ttl + Duration::from_millis(self.rng.random_range(500..3_000)),
            ending,
            loses_at: self.rng.random_ratio(1, 3).then_some(now + ttl / 2),
        });
        HolderStep::Call {
            operation: Operation::CreateLease { lease, ttl_ms, result: None },
            node: self.home,
        }
    }

    fn keep_alive(&mut self) -> HolderStep {
        let held = self.held.as_mut().expect("only called while a lease is held");
        held.keeps += 1;
        // Every third keep-alive goes through another node.
        let away = held.keeps.is_multiple_of(3) && self.nodes.len() > 1;
        let node = match away {
            true => self.nodes[self.rng.random_range(0..self.nodes.len())],
            false => self.home,
        };
        held.is_away = node != self.home;
        let lease = held.lease.clone();
        let seen = held.seen.clone();
        HolderStep::Call { operation: Operation::KeepAlive { lease, seen, result: None }, node }
    }

    /// Returns the next step for one of the names, or for the group.
    fn act(&mut self, now: Duration) -> Option<HolderStep> {
        let node = self.home;
        let tokens = self.capabilities.tokens;
        let held = self.held.as_mut()?;
        let lease = held.lease.clone();
        let owner = held.lease.clone();
        let certain = now < held.certain_until;
        for claim in &mut held.names {
            let name = claim.key.clone();
            match &claim.token {
                None if now >= claim.next_try => {
                    return Some(HolderStep::Call {
                        operation: Operation::Register {
                            name,
                            owner,
                            lease: Some(lease),
                            result: None,
                        },
                        node,
                    });
                }
                Some(token) if tokens && certain && now >= claim.next_write => {
                    claim.next_write = now + WRITE_PERIOD;
                    return Some(HolderStep::Write { name, owner, token: token.clone() });
                }
                Some(token) if tokens && now >= claim.next_renewal => {
                    claim.next_renewal = now + RENEW_PERIOD;
                    let token = token.clone();
                    return Some(HolderStep::Call {
                        operation: Operation::Renew {
                            name,
                            owner,
                            lease: Some(lease),
                            token,
                            result: None,
                        },
                        node,
                    });
                }
                None | Some(_) => {}
            }
        }
        let claim =
            held.group.as_mut().filter(|claim| claim.token.is_none() && now >= claim.next_try)?;
        let operation = Operation::Join {
            group: claim.key.clone(),
            member: owner,
            lease: Some(lease),
            result: None,
        };
        Some(HolderStep::Call { operation, node })
    }

    fn stop(&mut self, now: Duration) -> HolderStep {
        let node = self.home;
        let held = self.held.as_mut().expect("only called while a lease is held");
        let lease = held.lease.clone();
        match held.ending {
            Ending::Expire => {
                let certain_until = held.certain_until;
                let names = held
                    .names
                    .iter()
                    .filter_map(|claim| Some((claim.key.clone(), claim.token.clone()?)));
                let wake = |nth: u32| certain_until + SLEEP * nth;
                let asleep = names.flat_map(|(name, token)| {
                    (1..=WAKES)
                        .map(|nth| (wake(nth), name.clone(), lease.clone(), token.clone()))
                        .collect::<Vec<_>>()
                });
                if self.capabilities.tokens {
                    self.late_writes.extend(asleep);
                }
                // Use any node, because even a partitioned node that missed the expiry must reject
                // this.
                if self.leases_made.is_multiple_of(2) {
                    let node = self.nodes[self.rng.random_range(0..self.nodes.len())];
                    let keep_alive = Operation::KeepAlive { lease, seen: Vec::new(), result: None };
                    self.late_calls.push((wake(WAKES), keep_alive, node));
                }
                self.end(now);
                HolderStep::Wait(IDLE)
            }
            Ending::Revoke => {
                self.end(now);
                HolderStep::Call { operation: Operation::Revoke { lease, result: None }, node }
            }
            Ending::Release => {
                match held
                    .names
                    .iter_mut()
                    .find_map(|claim| Some((claim.key.clone(), claim.token.take()?)))
                {
                    Some((name, token)) => {
                        let token = Some(token).filter(|token| !token.is_empty());
                        HolderStep::Call {
                            operation: Operation::Unregister { name, token, result: None },
                            node,
                        }
                    }
                    None => {
                        self.end(now);
                        HolderStep::Wait(IDLE)
                    }
                }
            }
        }
    }

    fn end(&mut self, now: Duration) {
        self.held = None;
        self.rest_until = now + PAUSE;
    }

    /// Processes the result of an operation that was sent at `sent`.
    pub fn learn(
        &mut self,
        operation: &Operation,
        completion: &Completion,
        sent: Duration,
        now: Duration,
    ) {
        if let Completion::Ok(Operation::Revoke { lease, result: Some(EndResult::Now) }) =
            completion
        {
            let join = |group: &String| {
                let group = group.clone();
                let member = lease.clone();
                let lease = Some(lease.clone());
                Operation::Join { group, member, lease, result: None }
            };
            let keep_alive =
                Operation::KeepAlive { lease: lease.clone(), seen: Vec::new(), result: None };
            let calls = self.used.1.last().map(join).into_iter().chain([keep_alive]);
            self.late_calls.extend(calls.map(|call| (now, call, self.home)));
        }
        let is_about =
            |held: &&mut HeldLease| operation.lease().is_none_or(|lease| lease == held.lease);
        let Some(held) = self.held.as_mut().filter(is_about) else { return };
        let response = match completion {
            Completion::Ok(response) => response,
            // The operation may have created an entry. Abandon the lease, so that the entry
            // expires.
            Completion::Info(_)
                if !matches!(operation, Operation::KeepAlive { .. } | Operation::Renew { .. }) =>
            {
                return self.end(now);
            }
            Completion::Info(_) | Completion::Fail(_) => {
                held.failed(operation, now);
                if !held.made || now > held.certain_until + held.ttl {
                    self.end(now);
                }
                return;
            }
        };
        match response {
            Operation::CreateLease { result: Some(CreateLeaseResult::Made), .. } => {
                held.made = true;
                held.certain_until = sent + held.ttl;
            }
            Operation::CreateLease { .. } => self.end(now),
            Operation::KeepAlive {
                result: Some(KeepAliveResult::Alive { lost, digest }), ..
            } => {
                held.certain_until = sent + held.ttl;
                held.next_keep = now + held.ttl / 4;
                for record in lost {
                    held.seen.push(record.id.clone());
                    held.names.retain(|claim| claim.token.as_ref() != Some(&record.loser.1));
                }
                let tokens =
                    held.names.iter().chain(&held.group).filter_map(|claim| claim.token.as_ref());
                if digest
                    .as_ref()
                    .is_some_and(|digest| *digest != TokenDigest::from_iter(tokens).to_string())
                {
                    // The node's entries differ from those that the holder believes it has.
                    held.names
                        .iter_mut()
                        .chain(&mut held.group)
                        .for_each(|claim| claim.token = None);
                }
            }
            // Another node may just be partitioned, so retry. The client creates a new lease only
            // if its own node does not know the lease.
            Operation::KeepAlive { result: Some(KeepAliveResult::Unknown), .. } if held.is_away => {
                held.next_keep = now
            }
            Operation::KeepAlive { .. } => self.end(now),
            Operation::Register { name, result: Some(result), .. } => match result {
                RegisterResult::Granted { token, .. } | RegisterResult::Held { token } => {
                    held.granted(name, token, now)
                }
                RegisterResult::Taken { .. } | RegisterResult::Stale => held.failed(operation, now),
                RegisterResult::NoLease => self.end(now),
            },
            Operation::Renew {
                name,
                result: Some(RegisterResult::Stale | RegisterResult::Taken { .. }),
                ..
            } => {
                held.names.retain(|claim| claim.key != *name);
            }
            Operation::Renew { result: Some(RegisterResult::NoLease), .. } => self.end(now),
            Operation::Join { result: Some(joined), .. } => {
                match (joined.no_lease, &mut held.group) {
                    (true, _) => self.end(now),
                    (false, Some(claim)) => claim.token = Some(joined.token.clone()),
                    (false, None) => {}
                }
            }
            Operation::Unregister { result: Some(EndResult::Now | EndResult::Before), .. } => {}
            _ => {}
        }
    }
}

impl HeldLease {
    fn failed(&mut self, operation: &Operation, now: Duration) {
        match operation {
            Operation::KeepAlive { .. } => self.next_keep = now + self.ttl / 8,
            Operation::Register { name, .. } => {
                self.names
                    .iter_mut()
                    .filter(|claim| claim.key == *name)
                    .for_each(|claim| claim.next_try = now + RETRY_AFTER);
            }
            Operation::Join { .. } => {
                self.group.iter_mut().for_each(|claim| claim.next_try = now + RETRY_AFTER)
            }
            _ => {}
        }
    }

    fn granted(&mut self, name: &str, token: &str, now: Duration) {
        for claim in self.names.iter_mut().filter(|claim| claim.key == name) {
            claim.token = Some(token.to_owned());
            claim.next_write = now;
            claim.next_renewal = now + RENEW_PERIOD;
        }
    }
}

impl Claim {
    fn new(key: String) -> Self {
        let next_try = Duration::ZERO;
        let next_write = Duration::ZERO;
        let next_renewal = Duration::ZERO;
        Self { key, token: None, next_try, next_write, next_renewal }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::shared::history::FailureCause;

    /// Runs a holder for `ms` milliseconds, and returns its steps with their times.
    fn run_holder(ms: u64, respond: impl Fn(&Operation) -> Completion) -> Vec<(u64, HolderStep)> {
        let mut holder = HoldingClient::new(1, 1, vec![1, 2, 3], Capabilities::ALL, 9);
        let mut at = 0;
        let mut done = Vec::new();
        while at < ms {
            let now = Duration::from_millis(at);
            let step = holder.next(now);
            match &step {
                HolderStep::Call { operation, .. } => {
                    holder.learn(operation, &respond(operation), now, now);
                    at += 1;
                }
                HolderStep::Write { .. } => {}
                HolderStep::Wait(_) => at += 5,
            }
            done.push((at, step));
        }
        done
    }

    fn granted(operation: &Operation) -> Completion {
        let mut operation = operation.clone();
        match &mut operation {
            Operation::CreateLease { result, .. } => *result = Some(CreateLeaseResult::Made),
            Operation::KeepAlive { result, .. } => {
                *result = Some(KeepAliveResult::Alive { lost: Vec::new(), digest: None })
            }
            Operation::Register { result, .. } => {
                *result = Some(RegisterResult::granted("7".to_owned()))
            }
            Operation::Renew { result, .. } => {
                *result = Some(RegisterResult::Held { token: "7".to_owned() })
            }
            Operation::Unregister { result, .. } | Operation::Revoke { result, .. } => {
                *result = Some(EndResult::Now)
            }
            _ => {}
        }
        Completion::Ok(operation)
    }

    #[test]
    fn a_long_run_makes_every_kind_of_lease_operation() {
        let done = run_holder(60_000, granted);
        let called = done.iter().filter_map(|(_, step)| match step {
            HolderStep::Call { operation, .. } => {
                Some(serde_json::to_value(operation).unwrap()["f"].as_str().unwrap().to_owned())
            }
            _ => None,
        });
        let called = called.collect::<BTreeSet<_>>();
        for f in ["create-lease", "keep-alive", "register", "renew", "join", "revoke", "unregister"]
        {
            assert!(called.contains(f), "{f} of {called:?}");
        }
        assert!(done.iter().any(|(_, step)| matches!(step, HolderStep::Write { .. })));
    }

    #[test]
    fn a_paused_holder_writes_after_its_lease_may_have_expired() {
        let done = run_holder(60_000, granted);
        let last_keep = |until: usize, lease: &str| {
            let kept = done[..until].iter().rev().find_map(|(at, step)| match step {
                HolderStep::Call {
                    operation:
                        Operation::KeepAlive { lease: of, .. }
                        | Operation::CreateLease { lease: of, .. },
                    ..
                } => (of == lease).then_some(*at),
                _ => None,
            });
            kept.expect("it was created")
        };
        let late = done.iter().enumerate().filter(|(place, (at, step))| match step {
            HolderStep::Write { owner, .. } => *at > last_keep(*place, owner) + 2_500,
            _ => false,
        });
        assert!(late.count() > 3);
    }

    #[test]
    fn no_owner_has_two_leases_and_no_lease_two_owners() {
        let mut pairs = BTreeSet::new();
        for (_, step) in run_holder(30_000, granted) {
            if let HolderStep::Call {
                operation: Operation::Register { owner, lease, .. }, ..
            } = step
            {
                pairs.insert((owner, lease.unwrap()));
            }
        }
        assert!(pairs.iter().all(|(owner, lease)| owner == lease) && pairs.len() > 5);
    }

    #[test]
    fn a_lease_without_responses_is_abandoned() {
        let done = run_holder(20_000, |operation| match operation {
            Operation::KeepAlive { .. } => {
                Completion::Fail(FailureCause::Rejected.with("no leader"))
            }
            other => granted(other),
        });
        let created = done.iter().filter(|(_, s)| {
            matches!(s, HolderStep::Call { operation: Operation::CreateLease { .. }, .. })
        });
        assert!(created.count() > 3);
    }
}
