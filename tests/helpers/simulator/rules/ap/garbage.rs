//! A node removes the grants of a lease only when no other node can still have a timer for it
//! (protocol A3). It closes and lists past incarnations as protocol A14 says.

use std::collections::BTreeMap;

use anyhow::{Result, bail, ensure};
use quorate_api::{LeaseId, NodeId};
use quorate_gossip::insight::{Grant, Observation, Operation, RemoveReason};
use quorate_gossip::{Incarnation, Message, OpId, VersionVector};

use super::timers::may_reuse;
use super::{Check, Context};

const CLOSE_AFTER_MS: u64 = 10_000;
/// The lowest node publishes a list beyond this many extra incarnations, any other beyond twice.
const REVISION_EXCESS_MAX: usize = 8;
/// A node looks for such work twice a second, and ticks 20 times a second.
const LIST_TICKS_MAX: u32 = 20;

#[derive(Default)]
pub struct Garbage {
    /// When each lease was first seen without timers, and after which operation.
    orphaned: BTreeMap<LeaseId, (u64, Option<OpId>)>,
    /// The leases of all timers that this node has had.
    leases: BTreeMap<OpId, LeaseId>,
    /// The own operations up to this number may have reached a member that is down.
    exposed_number: u64,
    /// The side in each peer's last report, as its hash and its epoch.
    sides: BTreeMap<NodeId, (u64, u64)>,
    /// The epoch in this node's last report, if it has had contact across a partition since.
    outdated_epoch: Option<u64>,
    reported_epoch: Option<u64>,
    /// When this node first knew each incarnation, or the removal of a node.
    known_ms: BTreeMap<Incarnation, u64>,
    removed_ms: BTreeMap<NodeId, u64>,
    long_ticks: u32,
}

impl Check for Garbage {
    fn observe(&mut self, at: &Context, observation: &Observation) -> Result<()> {
        match observation {
            Observation::Launched { .. } | Observation::Updated { .. } => self.follow_peers(at),
            Observation::Received(from, message) => self.follow_message(at, *from, message),
            Observation::Applied(operation) => self.follow_operation(at, operation),
            Observation::Stepped(_) if at.node.is_merging => {
                // A page does not say when a lease has ended.
                let leases = at.table.grants().into_iter().filter_map(|it| it.grant.lease.as_ref());
                for lease in leases.filter(|lease| at.table.timers_of(lease).is_empty()) {
                    self.orphaned.entry(lease.clone()).or_default();
                }
            }
            Observation::Created(Operation::Remove {
                grants,
                reason: RemoveReason::LeaseEnded,
                ..
            }) => {
                for held in grants.iter().filter_map(|id| at.table.grant(*id)) {
                    self.check_removal(at, &held.grant)?;
                }
            }
            Observation::Discarding(id) => self.check_closing(at, *id)?,
            Observation::Created(Operation::CloseRuns { incarnations, .. }) => ensure!(
                needs_list(at) && **incarnations == *at.table.version(),
                "publishes a list too early, or one that is not its vector (protocol A14)"
            ),
            Observation::Ticked { is_unfinished: false } => {
                self.long_ticks = if needs_list(at) { self.long_ticks + 1 } else { 0 };
                ensure!(
                    self.long_ticks <= LIST_TICKS_MAX,
                    "does not shorten its revision (protocol A14)"
                );
            }
            _ => {}
        }
        Ok(())
    }

    fn observe_sent(&mut self, at: &Context, _to: NodeId, message: &Message) -> Result<()> {
        let Message::Applied { side, .. } = message else { return Ok(()) };
        ensure!(
            self.outdated_epoch.take() != Some(side.epoch),
            "conceals from its peers that it has heard from a member that was down (protocol A3)"
        );
        self.reported_epoch = Some(side.epoch);

        let mut nodes = Vec::from_iter(at.node.reachable().chain([at.node.me.node]));
        nodes.sort();
        let mut sides = at.history.sides.borrow_mut();
        ensure!(
            *sides.entry(side.nodes).or_insert_with(|| nodes.clone()) == nodes,
            "reports the side of a node that reaches other peers (protocol A3)"
        );
        Ok(())
    }
}

impl Garbage {
    fn expose(&mut self, at: &Context) {
        self.exposed_number = at.table.version().get(at.node.me);
    }

    fn follow_peers(&mut self, at: &Context) {
        let now_ms = at.node.now_ms;
        for node in &at.node.contacts.removed {
            self.removed_ms.entry(*node).or_insert(now_ms);
        }
        for change in at.node.changed_peers.iter().filter(|it| it.is_coming_or_going()) {
            self.expose(at);
            if let (true, Some(incarnation)) = (change.after.is_reachable, change.after.incarnation)
            {
                self.known_ms.entry(incarnation).or_insert(now_ms);
                self.outdated_epoch = self.reported_epoch;
            }
        }
    }

    fn follow_message(&mut self, at: &Context, from: NodeId, message: &Message) {
        if matches!(message, Message::Ping(_) | Message::Pong { .. }) {
            return;
        }
        if !at.node.reaches(from) {
            self.expose(at);
            self.outdated_epoch = self.reported_epoch;
        }
        if let Message::Applied { read: None, side, .. } = message {
            let side = (side.nodes, side.epoch);
            if self.sides.insert(from, side) != Some(side) {
                self.expose(at);
            }
        }
    }

    fn follow_operation(&mut self, at: &Context, operation: &Operation) {
        for timer in operation.timers() {
            self.leases.insert(timer.id, timer.lease.clone());
        }
        let leases = match operation {
            Operation::Add(grant) => Vec::from_iter(&grant.lease),
            Operation::EndTimers { timers, .. } => {
                timers.iter().filter_map(|id| self.leases.get(id)).collect()
            }
            _ => return,
        };
        for lease in leases.into_iter().filter(|lease| at.table.timers_of(lease).is_empty()) {
            self.orphaned.entry(lease.clone()).or_insert((at.node.now_ms, Some(operation.id())));
        }
    }

    fn check_removal(&self, at: &Context, grant: &Grant) -> Result<()> {
        let id = grant.id;
        let Some(lease) = &grant.lease else {
            bail!("collects {id}, which has no lease (protocol A3)");
        };
        let origins = at.history.origins.get(lease).map_or(&[][..], Vec::as_slice);
        if origins.iter().any(|(_, credential)| *credential != origins[0].1) {
            // The id may have passed to another credential, which needs no round (protocol A2).
            return Ok(());
        }
        ensure!(
            at.table.timers_of(lease).is_empty(),
            "collects {id}, whose lease has a timer (protocol A3)"
        );
        if !at.node.is_ticking {
            ensure!(may_reuse(at, lease), "clears {lease} without a majority (protocol A2)");
            return Ok(());
        }

        let (since_ms, cause) = self.orphaned.get(lease).copied().unwrap_or_default();
        let mark = VersionVector::from_iter(cause.map(|id| (id.incarnation, id.number)));
        if let Some(peer) = at.node.peer_without_round(since_ms, &mark, at.table.version()) {
            bail!(
                "collects {id} before it has exchanged operations with node {peer} (protocol A3)"
            );
        }

        let Some(absent) = at.node.members().find(|peer| !peer.is_reachable) else {
            let home = id.incarnation.node;
            ensure!(
                home == at.node.me.node || (!at.node.reaches(home) && at.node.is_lowest()),
                "collects {id}, which is another node's task (protocol A3)"
            );
            return Ok(());
        };
        let is_unexposed = |(origin, _): &(OpId, _)| {
            origin.incarnation == at.node.me && origin.number > self.exposed_number
        };
        ensure!(
            origins.iter().any(is_unexposed) && self.do_all_miss(at, absent.node),
            "collects {id}, although the absent node {} may know its lease (protocol A3)",
            absent.node
        );
        Ok(())
    }

    /// Returns whether all reachable peers have last reported that a member is down.
    fn do_all_miss(&self, at: &Context, member: NodeId) -> bool {
        let known_sides = at.history.sides.borrow();
        at.node.reachable().all(|peer| {
            let side = self.sides.get(&peer).and_then(|(hash, _)| known_sides.get(hash));
            side.is_some_and(|nodes| !nodes.contains(&member))
        })
    }

    fn check_closing(&self, at: &Context, id: OpId) -> Result<()> {
        let closed = id.incarnation;
        let successors = self.known_ms.iter().chain([(&at.node.me, &0)]);
        let successors = successors.filter(|(it, _)| it.node == closed.node && **it != closed);
        let ended_ms = successors.map(|(_, ms)| ms).chain(self.removed_ms.get(&closed.node)).min();
        let Some(ended_ms) = ended_ms else {
            bail!("stops waiting for {id}, whose process may still run (protocol A14)");
        };

        let version = at.table.version();
        let mark = VersionVector::from_iter([(closed, version.get(closed))]);
        let from_ms = ended_ms + CLOSE_AFTER_MS;
        ensure!(
            at.node.now_ms >= from_ms
                && at.node.are_all_alive()
                && at.node.peer_without_round(from_ms, &mark, version).is_none(),
            "stops waiting for {id} before every member has had the same operations of that \
             incarnation, ten seconds after its end (protocol A14)"
        );
        Ok(())
    }
}

/// Returns whether this node has to publish its version vector as a list.
fn needs_list(at: &Context) -> bool {
    let version = at.table.version();
    if version.len() <= REVISION_EXCESS_MAX || at.node.is_catching_up() {
        return false;
    }

    let nothing = VersionVector::default();
    let list = at.history.list_of(version).unwrap_or(&nothing);
    let differing = version.iter().filter(|(of, number)| list.get(*of) != *number).count();
    let lacking = list.iter().filter(|(of, _)| version.get(*of) == 0).count();
    let excess_max = REVISION_EXCESS_MAX * if at.node.is_lowest() { 1 } else { 2 };
    differing + lacking > at.node.members().count() + 1 + excess_max
}
