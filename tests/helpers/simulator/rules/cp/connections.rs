//! The connections that the next leadership needs are open, or are being dialled (protocol C19).

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use quorate_api::NodeId;
use quorate_server::internals::net::Purpose;

use super::Check;
use super::context::{Context, at_most};
use super::incarnation::InnerState;
use super::transcript::{Message, candidate_of};

const REDIALLED_WITHIN_MS: u64 = 400;
/// The time after which a peer whose links work again is no longer silent (protocol T15). The
/// exchange that was in progress takes up to 3 s to fail, and the dial before it up to 2 s.
const HEARD_WITHIN_MS: u64 = 4_000;

#[derive(Default)]
pub struct Connections {
    /// The last time at which this server has closed a connection to a member.
    closed_ms: BTreeMap<(NodeId, Purpose), u64>,
    checked_ms: u64,
}

impl Check for Connections {
    fn on_message(&mut self, context: &Context, message: &Message) -> Result<()> {
        if let Message::Closed(connection) = message
            && connection.dialler == context.node.server
        {
            self.closed_ms
                .insert((connection.hello.to, connection.hello.purpose), context.now_ms());
        }
        Ok(())
    }

    fn on_tick(&mut self, context: &Context, state: &InnerState) -> Result<()> {
        if context.age(self.checked_ms) < REDIALLED_WITHIN_MS / 2 {
            return Ok(());
        }
        self.checked_ms = context.now_ms();

        for (member, purpose) in missing_connections(context, state) {
            let Some(peer) = context.settled_server(member, HEARD_WITHIN_MS) else { continue };
            let limit_ms = at_most(REDIALLED_WITHIN_MS) + context.dial_ms(peer);
            let closed_ms = self.closed_ms.get(&(member, purpose)).copied().unwrap_or(0);
            // A peer whose disk hangs cannot learn of a new member, and so does not admit it.
            let peer_context = context.of(&context.facts.nodes[&peer]);
            let is_overdue = context.age(closed_ms.max(context.node.vote_changed_ms)) > limit_ms
                && peer_context.has_sound_disk_for(HEARD_WITHIN_MS + limit_ms)
                && context.is_settled_for(HEARD_WITHIN_MS + limit_ms)
                && context.is_linked_for(peer, HEARD_WITHIN_MS + limit_ms)
                && context.age(context.facts.rejected_ms) > HEARD_WITHIN_MS + limit_ms;
            ensure!(
                !is_overdue,
                "has no connection for {purpose:?} to member {member} (protocol C19)"
            );
        }
        Ok(())
    }
}

/// Returns the connections that this server has to keep open, and has not.
fn missing_connections(context: &Context, state: &InnerState) -> Vec<(NodeId, Purpose)> {
    let mut purposes = vec![Purpose::Forward];
    if state.is_voter(state.member) {
        purposes.extend([Purpose::Election, Purpose::Heartbeat]);
        // A server that may be leading opens its connections for entries when it has some.
        if state.gauges.latest_vote.map(candidate_of) != Some(state.member)
            && state.term() <= context.node.storage.durable_term
            && context.has_sound_disk_for(REDIALLED_WITHIN_MS + HEARD_WITHIN_MS)
        {
            purposes.push(Purpose::Replication);
        }
    }

    let mut missing = Vec::new();
    for voter in state.raft.last_membership.voter_ids().filter(|it| *it != state.member) {
        missing.extend(purposes.iter().map(|purpose| (voter, *purpose)));
    }
    for open in context.node.connections.values() {
        let hello = &open.connection.hello;
        missing.retain(|(member, purpose)| *member != hello.to || *purpose != hello.purpose);
    }
    missing
}
