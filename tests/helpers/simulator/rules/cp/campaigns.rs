//! A server raises the term only with a quorum of pre-votes or as a successor (protocol C13, C18).

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, bail, ensure};
use quorate_api::{NodeId, quorum_of};
use quorate_server::internals::raft::{LogId, RaftRequest, RaftResponse, SmallRequest};

use super::Check;
use super::context::Context;
use super::transcript::{Call, Message, Reply};

#[derive(Default)]
pub struct Campaigns {
    /// The connections whose pending pre-vote no longer counts, because a competitor goes first.
    yielded: BTreeSet<usize>,
    /// The members that have granted a pre-vote for each term.
    supporters: BTreeMap<u64, BTreeSet<NodeId>>,
    /// For each term whose leader has chosen this server, the entry that it has to store first.
    transfers: BTreeMap<u64, Option<LogId>>,
    /// The last term for which this server has requested votes.
    term: u64,
}

impl Check for Campaigns {
    fn on_message(&mut self, context: &Context, message: &Message) -> Result<()> {
        match message {
            Message::RequestSent(call) => return self.check_request(context, call),
            Message::RequestBegun(call) => {
                if let RaftRequest::Other(SmallRequest::Transfer(transfer)) = &call.request
                    && *transfer.to_node_id() == call.connection.hello.to
                {
                    let last = transfer.last_log_id().copied();
                    let needed = self.transfers.entry(call.term()).or_insert(last);
                    *needed = last.min(*needed);
                }
            }
            Message::ResponseSent(reply) if goes_first(reply) => {
                let waiting =
                    context.node.connections.values().filter(|open| !open.in_flight.is_empty());
                self.yielded.extend(waiting.map(|open| open.connection.id));
            }
            Message::ResponseReceived(reply) if reply.is_granted() => {
                let connection = &reply.call.connection;
                if !self.yielded.contains(&connection.id) {
                    self.supporters
                        .entry(reply.call.term())
                        .or_default()
                        .insert(connection.hello.to);
                }
            }
            _ => {}
        }
        Ok(())
    }
}

impl Campaigns {
    fn check_request(&mut self, context: &Context, call: &Call) -> Result<()> {
        match &call.request {
            RaftRequest::Other(SmallRequest::PreVote(_)) => {
                self.yielded.remove(&call.connection.id);
                Ok(())
            }
            RaftRequest::Other(SmallRequest::Vote(candidacy)) if call.term() > self.term => {
                self.term = call.term();
                match candidacy.is_transfer {
                    true => self.check_succession(context),
                    false => self.check_supporters(context),
                }
            }
            _ => Ok(()),
        }
    }

    fn check_succession(&self, context: &Context) -> Result<()> {
        let term = self.term;
        let Some(needed) = self.transfers.get(&(term - 1)) else {
            bail!("campaigns as a successor in term {term}, but no leader chose it (protocol C18)");
        };
        ensure!(
            *needed <= context.node.storage.durable_last,
            "succeeds its leader before it has stored {needed:?} (protocol C18)"
        );
        Ok(())
    }

    fn check_supporters(&mut self, context: &Context) -> Result<()> {
        let term = self.term;
        self.supporters = self.supporters.split_off(&term);
        // The server that bootstraps the cluster has nobody to ask.
        let Some(state) = context.node.state.as_ref().filter(|state| state.term() > 1) else {
            return Ok(());
        };
        if context.node.members_changed_ms > context.node.vote_changed_ms {
            return Ok(());
        }

        let mut supporters = self.supporters.remove(&term).unwrap_or_default();
        supporters.insert(state.member);
        let is_quorum = |voters: &BTreeSet<NodeId>| {
            voters.intersection(&supporters).count() >= quorum_of(voters.len())
        };
        ensure!(
            term == 1 || state.voter_sets().iter().all(is_quorum),
            "begins term {term} with valid pre-votes of only {supporters:?} (protocol C13)"
        );
        Ok(())
    }
}

/// Returns whether this is a pre-vote for a candidate to which the voter has to yield.
fn goes_first(reply: &Reply) -> bool {
    let (RaftRequest::Other(SmallRequest::PreVote(competitor)), RaftResponse::Vote(own)) =
        (&reply.call.request, &reply.response)
    else {
        return false;
    };
    let hello = &reply.call.connection.hello;
    own.vote_granted && (competitor.last_log_id > own.last_log_id || hello.from.node < hello.to)
}
