//! A node's opinion of its peers follows from the heartbeats alone, its own heartbeats are true,
//! and it counts a peer as alive only after it has caught up (protocol A1, A5).

use std::collections::BTreeMap;

use anyhow::{Result, bail, ensure};
use quorate_api::NodeId;
use quorate_gossip::Message;
use quorate_gossip::insight::{Observation, PeerInsight};

use super::facts::PeerChange;
use super::heard::DOWN_AFTER_MS;
use super::{Check, Context};

const PING_PERIOD_MS: u64 = 200;
/// After a longer pause, a node has to update its opinions before it handles any input.
const PAUSE_MS_MAX: u64 = 1_000;

#[derive(Default)]
pub struct Liveness {
    pinged_ms: BTreeMap<NodeId, u64>,
    ticked_ms: u64,
    has_ticked: bool,
    own_number_at_input: u64,
}

impl Check for Liveness {
    fn observe(&mut self, at: &Context, observation: &Observation) -> Result<()> {
        let now_ms = at.node.now_ms;
        match observation {
            Observation::Updated { .. } => {
                for change in &at.node.changed_peers {
                    check_change(at, change)?;
                }
            }
            Observation::Ticked { .. } => {
                self.ticked_ms = now_ms;
                self.has_ticked = true;
                for peer in &at.node.contacts.peers {
                    check_reachability(at, peer)?;
                }
            }
            Observation::Stepped(_) if std::mem::take(&mut self.has_ticked) => {
                // A node that replays its log may lose a member for a while, and does not ping it.
                self.pinged_ms.retain(|node, _| at.node.members().any(|peer| peer.node == *node));
                for PeerInsight { node, .. } in at.node.members() {
                    let pinged_ms = *self.pinged_ms.entry(*node).or_insert(now_ms);
                    ensure!(
                        now_ms < pinged_ms + PING_PERIOD_MS,
                        "has not pinged node {node} for {} ms (protocol A1)",
                        now_ms - pinged_ms
                    );
                }
            }
            Observation::Received(..)
            | Observation::Executing(..)
            | Observation::KeepingAlive(_) => {
                self.own_number_at_input = at.table.version().get(at.node.me);
                ensure!(
                    now_ms <= self.ticked_ms + PAUSE_MS_MAX,
                    "handles input with the opinions that it had before a pause (protocol A1)"
                );
            }
            _ => {}
        }
        Ok(())
    }

    fn observe_sent(&mut self, at: &Context, to: NodeId, message: &Message) -> Result<()> {
        match message {
            Message::Ping(_) => _ = self.pinged_ms.insert(to, at.node.now_ms),
            Message::Pong { .. } => check_pong(at, message, self.own_number_at_input)?,
            _ => {}
        }
        Ok(())
    }
}

fn check_reachability(at: &Context, peer: &PeerInsight) -> Result<()> {
    let responding = at.node.heard.responding(peer.node, at.node.now_ms);
    let expected = if peer.is_member { responding } else { None };
    let actual = if peer.is_reachable { peer.incarnation } else { None };
    ensure!(
        actual == expected,
        "considers {actual:?} reachable, but the heartbeats of the last 1.5 s show {expected:?} \
         (protocol A1)"
    );
    Ok(())
}

fn check_change(at: &Context, change: &PeerChange) -> Result<()> {
    let PeerChange { before, after } = change;
    if change.is_coming_or_going() {
        return check_reachability(at, after);
    }

    let node = after.node;
    let version = at.table.version();
    let is_same = before.is_reachable && before.incarnation == after.incarnation;
    let (true, Some(end)) = (is_same, at.node.pull_ends.get(&node)) else {
        bail!("counts node {node} as alive without a pull since its return (protocol A5)");
    };
    ensure!(
        version.covers_all(&end.version),
        "counts node {node} as alive without the operations of its pull (protocol A5)"
    );
    ensure!(
        !after.incarnation.is_some_and(|incarnation| at.node.heard.is_ahead(incarnation, version)),
        "counts node {node} as alive without the operations of its heartbeat (protocol A5)"
    );
    Ok(())
}

fn check_pong(at: &Context, pong: &Message, own_number: u64) -> Result<()> {
    let Message::Pong { heartbeats, .. } = pong else { return Ok(()) };
    let now_ms = at.node.now_ms;
    let mut expected = Vec::new();
    for incarnation in at.node.heard.incarnations.keys().copied() {
        let node = incarnation.node;
        let is_current = at.node.peer(node).is_some_and(|it| it.incarnation == Some(incarnation));
        let pong = at.node.heard.pongs.get(&node);
        let is_direct = is_current && pong.is_some_and(|(ms, _)| now_ms < ms + DOWN_AFTER_MS);
        if incarnation != at.node.me && (is_direct || at.table.has_timers(incarnation)) {
            expected.push((incarnation, at.node.heard.silence_ms(incarnation, now_ms), is_direct));
        }
    }

    let others = heartbeats.iter().skip(1).map(|it| (it.incarnation, it.age_ms, it.is_direct));
    ensure!(
        others.eq(expected.iter().copied()),
        "reports {heartbeats:?}, but has heard {expected:?} (protocol A1)"
    );
    // The same step may create further operations after the pong.
    let last = heartbeats.first().map_or(0, |own| own.last);
    ensure!(last >= own_number, "reports {last} as the number of its last operation (protocol A2)");
    Ok(())
}
