//! A node grants a free name only with a reservation or at its deadline, and says truthfully which
//! of the two it was (protocol A16).

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use quorate_api::{Action, Condition, Holder, Name, NodeId, Outcome, Owner, Rejection};
use quorate_gossip::insight::{DialProgress, GrantKey, InquiryInsight, Observation, Operation};
use quorate_gossip::{Attempt, Message, VersionVector};

use super::view::{Listed, terms};
use super::{Check, Context};

const WAIT_EXTRA_MS: u64 = 300;
/// A request neither waits for more than half of a reservation's time, nor trusts it for longer.
const WAIT_MS_MAX: u64 = 2_500;
/// No reservation is trusted for this long after a peer has come or gone.
const UNSTABLE_MS: u64 = 1_500;
/// No request takes this long, so an inquiry of this age was cancelled.
const CANCELLED_AFTER_MS: u64 = 60_000;

#[derive(Default)]
pub struct Inquiries {
    open: BTreeMap<u64, OpenInquiry>,
    /// The claims that have to be withdrawn, and since when.
    unneeded_ms: BTreeMap<u64, u64>,
    /// When a peer last came or went.
    changed_ms: u64,
    /// When each peer's port last began to refuse connections.
    refused_ms: BTreeMap<NodeId, u64>,
    /// When each arbiter that owes a response has been silent for the full time.
    silent_from_ms: BTreeMap<NodeId, u64>,
}

struct OpenInquiry {
    name: Name,
    owner: Owner,
    began_ms: u64,
    arbiter: Option<NodeId>,
    /// The vector of each "yes".
    yeses: Vec<VersionVector>,
    /// The time and the node's vector when the name first had an inactive grant.
    round: Option<(u64, VersionVector)>,
    is_deferred: bool,
    /// True if another owner has got the name since the request was first deferred.
    has_competitor: bool,
}

/// Returns how long a request may wait for other nodes, unless its timeout or its TTL is short.
pub fn full_wait_ms(at: &Context) -> u64 {
    (3 * at.node.round_trip_ms() + WAIT_EXTRA_MS).min(WAIT_MS_MAX)
}

impl Check for Inquiries {
    fn observe(&mut self, at: &Context, observation: &Observation) -> Result<()> {
        let now_ms = at.node.now_ms;
        match observation {
            Observation::Attempted(inquiry, action, attempt) => {
                return self.check_attempt(at, inquiry, action, attempt);
            }
            Observation::Updated { .. }
                if at.node.changed_peers.iter().any(|change| change.is_coming_or_going()) =>
            {
                self.changed_ms = now_ms;
            }
            Observation::Dialled(node, DialProgress::Lost(now)) => {
                self.refused_ms.insert(*node, now.ms);
                self.changed_ms = now.ms;
            }
            Observation::Received(from, Message::Reserved { granted, removed, .. }) => {
                self.silent_from_ms.remove(from);
                for id in granted {
                    self.open.entry(*id).and_modify(|open| open.yeses.push(removed.clone()));
                }
            }
            Observation::Applied(Operation::Add(grant)) => {
                let Holder::Owner(name, owner) = &grant.holder else { return Ok(()) };
                for open in self.open.values_mut() {
                    open.has_competitor |=
                        open.is_deferred && open.name == *name && open.owner != *owner;
                }
            }
            Observation::Stepped(_) if !self.unneeded_ms.is_empty() => ensure!(
                // The claims of one millisecond may wait for the next one.
                self.unneeded_ms.values().all(|since_ms| *since_ms == now_ms),
                "does not withdraw the claim of a request that has ended (protocol A16)"
            ),
            Observation::Ticking if !self.open.is_empty() => {
                self.open.retain(|_, open| now_ms < open.began_ms + CANCELLED_AFTER_MS);
            }
            _ => {}
        }
        Ok(())
    }

    fn observe_sent(&mut self, at: &Context, to: NodeId, message: &Message) -> Result<()> {
        let Message::Reserve { withdrawn, .. } = message else { return Ok(()) };
        for claim in withdrawn {
            self.unneeded_ms.remove(&claim.inquiry);
        }
        if self.silent_from_ms.get(&to).is_none_or(|ms| has_run_since(at, to, *ms)) {
            self.silent_from_ms.insert(to, at.node.now_ms + full_wait_ms(at));
        }
        Ok(())
    }
}

impl Inquiries {
    fn check_attempt(
        &mut self,
        at: &Context,
        inquiry: &InquiryInsight,
        action: &Action,
        attempt: &Attempt,
    ) -> Result<()> {
        let Action::Register { name, owner, lease, condition, .. } = action else { return Ok(()) };
        if !matches!(condition, Condition::Free | Condition::Absent) {
            let is_unreserved = matches!(attempt, Attempt::Executed { is_reserved: false, .. });
            ensure!(is_unreserved, "asks an arbiter for {action:?} (protocol A16)");
            return Ok(());
        }

        let known = self.open.remove(&inquiry.id);
        let is_first = known.is_none();
        let mut open = known.unwrap_or_else(|| OpenInquiry::new(name, owner, inquiry.began_ms));
        let grant_count = at.table.grants_of(&GrantKey::Name(name.clone())).len();
        let Attempt::Executed { executed, is_reserved } = attempt else {
            let ttl_ms = lease.as_ref().and_then(|it| terms(at.table, it)).map(|it| it.ttl_ms);
            check_waiting(at, inquiry, ttl_ms, is_first)?;
            if grant_count > 0 {
                open.round.get_or_insert_with(|| (at.node.now_ms, at.table.version().clone()));
            }
            self.follow_claim(at, &mut open, inquiry.arbiter)?;
            self.open.insert(inquiry.id, open);
            return Ok(());
        };

        if let Outcome::Granted { .. } = executed.outcome {
            if grant_count > 1 {
                open.round.get_or_insert_with(|| (at.node.now_ms, VersionVector::default()));
            }
            return self.check_grant(at, inquiry, &open, *is_reserved);
        }
        if open.arbiter.is_some() {
            self.unneeded_ms.insert(inquiry.id, at.node.now_ms);
        }
        check_rejection(at, &open, &executed.outcome)
    }

    fn follow_claim(
        &self,
        at: &Context,
        open: &mut OpenInquiry,
        arbiter: Option<NodeId>,
    ) -> Result<()> {
        open.is_deferred |= arbiter.is_none();
        if std::mem::replace(&mut open.arbiter, arbiter) == arbiter {
            return Ok(());
        }
        let Some(arbiter) = arbiter else { return Ok(()) };
        ensure!(
            !self.is_silent(at, arbiter),
            "asks node {arbiter} again, which was silent for the full time (protocol A16)"
        );
        self.check_arbiter(at, &open.name, arbiter)
    }

    fn is_silent(&self, at: &Context, arbiter: NodeId) -> bool {
        let from_ms = self.silent_from_ms.get(&arbiter);
        from_ms.is_some_and(|ms| *ms <= at.node.now_ms && !has_run_since(at, arbiter, *ms))
    }

    /// Checks that the arbiter runs, and that all nodes with the same candidates choose it.
    fn check_arbiter(&self, at: &Context, name: &Name, arbiter: NodeId) -> Result<()> {
        let runs = |node: &NodeId| {
            self.refused_ms.get(node).is_none_or(|ms| has_run_since(at, *node, *ms))
        };
        let mut candidates = Vec::from_iter(at.node.reachable().filter(runs));
        candidates.push(at.node.me.node);
        candidates.sort();
        ensure!(
            candidates.contains(&arbiter),
            "asks node {arbiter}, which is down or refuses connections (protocol A16)"
        );

        let mut arbiters = at.history.arbiters.borrow_mut();
        let earlier = *arbiters.entry((name.clone(), candidates)).or_insert(arbiter);
        ensure!(
            arbiter == earlier,
            "takes node {arbiter} for the arbiter of {name}, which was node {earlier} among the \
             same candidates (protocol A16)"
        );
        Ok(())
    }

    fn check_grant(
        &self,
        at: &Context,
        inquiry: &InquiryInsight,
        open: &OpenInquiry,
        is_reserved: bool,
    ) -> Result<()> {
        let name = &open.name;
        let now_ms = at.node.now_ms;
        let version = at.table.version();
        let has_round = open.round.as_ref().is_none_or(|(since_ms, mark)| {
            at.node.peer_without_round(*since_ms, mark, version).is_none()
        });
        let has_yes = open.yeses.iter().any(|removed| version.covers_all(removed));
        let may_be_arbiter = !at.node.has_reserved(at.table, name);
        let is_alone = at.node.contacts.peers.is_empty();
        let is_stable =
            is_alone || (now_ms >= self.changed_ms + UNSTABLE_MS && !at.node.is_catching_up());
        let is_trusted = is_stable && now_ms < open.began_ms + WAIT_MS_MAX;

        if is_reserved {
            ensure!(is_stable, "trusts a reservation while peers come or go (protocol A16)");
            ensure!(has_round, "grants {name} while an older grant can return (protocol A16)");
            ensure!(
                has_yes || may_be_arbiter,
                "grants {name}, which it has reserved for another node (protocol A16)"
            );
            // Without a "yes" whose operations it has, the node has to be the arbiter itself.
            return if has_yes { Ok(()) } else { self.check_arbiter(at, name, at.node.me.node) };
        }
        if !is_trusted && has_round && (has_yes || may_be_arbiter) {
            // Even a valid reservation is reported as none.
            return Ok(());
        }

        let has_silent_arbiter = at.node.reachable().any(|node| self.is_silent(at, node));
        ensure!(
            now_ms >= inquiry.deadline_ms || has_silent_arbiter,
            "grants {name} without a reservation before its deadline (protocol A16)"
        );
        ensure!(
            !open.has_competitor,
            "grants {name} without a reservation, although the name is only busy (protocol A16)"
        );
        Ok(())
    }
}

impl OpenInquiry {
    fn new(name: &Name, owner: &Owner, began_ms: u64) -> Self {
        Self {
            name: name.clone(),
            owner: owner.clone(),
            began_ms,
            arbiter: None,
            yeses: Vec::new(),
            round: None,
            is_deferred: false,
            has_competitor: false,
        }
    }
}

fn has_run_since(at: &Context, node: NodeId, since_ms: u64) -> bool {
    let incarnation = at.node.peer(node).and_then(|peer| peer.incarnation);
    let signs = incarnation.and_then(|it| at.node.heard.incarnations.get(&it));
    signs.is_some_and(|signs| signs.ran_ms >= since_ms as i64)
}

fn check_waiting(
    at: &Context,
    inquiry: &InquiryInsight,
    ttl_ms: Option<u64>,
    is_first: bool,
) -> Result<()> {
    let wait_ms = inquiry.deadline_ms - inquiry.began_ms;
    // A pause before the first attempt can make the farthest peer unreachable.
    let is_fresh = is_first && at.node.contacts.peers.iter().all(|peer| peer.is_reachable);
    let limit_ms = if is_fresh { full_wait_ms(at) } else { WAIT_MS_MAX };
    let limit_ms = ttl_ms.map_or(limit_ms, |ttl_ms| limit_ms.min(ttl_ms * 3 / 4));
    ensure!(
        wait_ms <= limit_ms && at.node.now_ms < inquiry.deadline_ms,
        "lets a registration wait for {wait_ms} ms or more, instead of {limit_ms} ms (protocol A16)"
    );
    Ok(())
}

/// Checks that a free name is rejected only in favour of another owner.
fn check_rejection(at: &Context, open: &OpenInquiry, outcome: &Outcome) -> Result<()> {
    let Outcome::Rejected(Rejection::NameTaken { current } | Rejection::NameExists { current }) =
        outcome
    else {
        return Ok(());
    };
    if Listed::visible(at.table, &GrantKey::Name(open.name.clone())).is_some() {
        return Ok(());
    }

    ensure!(
        current.holder != Holder::Owner(open.name.clone(), open.owner.clone()),
        "rejects a free name because of its own owner's {current:?} (protocol A16)"
    );
    Ok(())
}
