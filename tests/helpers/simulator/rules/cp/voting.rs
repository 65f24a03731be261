//! A server denies its vote exactly when protocol C13 or C18 gives it a reason.

use std::collections::BTreeMap;

use anyhow::{Result, bail, ensure};
use quorate_server::internals::raft::{LogId, RaftRequest, RaftResponse, SmallRequest, Vote};

use super::Check;
use super::context::{Context, HANG_MS, at_least, at_most, doubled};
use super::transcript::{Call, Message, Reply, candidate_of, term_of};

#[derive(Default)]
pub struct Voting {
    /// For the vote request in progress on each connection, what was true when it arrived. The
    /// response has to wait for the disk.
    arrivals: BTreeMap<usize, Arrival>,
    /// The last step with a message that may have changed this server's vote.
    disturbed_ms: u64,
    /// The term and the time of the last transfer to this server.
    succession: Option<(u64, u64)>,
}

struct Arrival {
    live_leader: Option<String>,
    last: Option<LogId>,
}

impl Check for Voting {
    fn on_message(&mut self, context: &Context, message: &Message) -> Result<()> {
        match message {
            Message::RequestBegun(call) => self.note_request(context, call),
            Message::ResponseReceived(reply) if !reply.confirms_leader() => {
                self.disturbed_ms = context.now_ms();
            }
            Message::ResponseSent(reply) => return self.check_response(context, reply),
            _ => {}
        }
        Ok(())
    }
}

impl Voting {
    fn note_request(&mut self, context: &Context, call: &Call) {
        match &call.request {
            RaftRequest::Other(SmallRequest::Vote(_)) => {
                let arrival =
                    Arrival { live_leader: self.live_leader(context), last: last(context) };
                self.arrivals.insert(call.connection.id, arrival);
            }
            RaftRequest::Other(SmallRequest::Transfer(transfer)) => {
                if *transfer.to_node_id() == call.connection.hello.to {
                    self.succession = Some((call.term(), context.now_ms()));
                }
            }
            RaftRequest::Other(SmallRequest::Snapshot { .. }) => {}
            _ => return,
        }
        self.disturbed_ms = context.now_ms();
    }

    fn check_response(&mut self, context: &Context, reply: &Reply) -> Result<()> {
        let RaftResponse::Vote(response) = &reply.response else { return Ok(()) };
        match &reply.call.request {
            RaftRequest::Other(SmallRequest::PreVote(it)) if response.vote_granted => {
                self.check_granted_pre_vote(context, it.vote, it.last_log_id)
            }
            RaftRequest::Other(SmallRequest::PreVote(it)) => {
                ensure!(
                    self.may_deny(context, it.vote, it.last_log_id),
                    "denies the pre-vote {} without a reason (protocol C13)",
                    it.vote
                );
                Ok(())
            }
            RaftRequest::Other(SmallRequest::Vote(it)) => {
                let arrival =
                    self.arrivals.remove(&reply.call.connection.id).expect("it has begun");
                if !response.vote_granted {
                    return Ok(());
                }
                if let (Some(reason), false) = (arrival.live_leader, it.is_transfer) {
                    bail!("grants the vote {}, although {reason} (protocol C13)", it.vote);
                }
                check_log(it.vote, it.last_log_id, arrival.last.min(last(context)))
            }
            _ => Ok(()),
        }
    }

    fn check_granted_pre_vote(
        &self,
        context: &Context,
        vote: Vote,
        log: Option<LogId>,
    ) -> Result<()> {
        check_log(vote, log, last(context))?;
        if let Some(reason) = self.live_leader(context).or_else(|| self.awaited_result(context)) {
            bail!("grants a pre-vote although {reason} (protocol C13)");
        }

        // Only a failed probe of the leader ends a succession early.
        if let Some((term, since_ms)) = self.succession
            && let Some(leader) = context.followed_leader()
            && self.disturbed_ms < context.now_ms()
            && leader.term == term
            && context.age(since_ms) < at_least(HANG_MS)
        {
            let is_reachable = context
                .is_linked_for(leader.server, context.age(leader.ms) + HANG_MS)
                && context.dial_ms(leader.server) < context.timeouts(1.0);
            ensure!(
                context.may_think_dead(leader) || !is_reachable,
                "is the successor of a live leader, but grants the pre-vote {vote} (protocol C18)"
            );
        }
        Ok(())
    }

    /// Returns why this server certainly has a live leader, if it does.
    fn live_leader(&self, context: &Context) -> Option<String> {
        let before = context.node.before.as_ref()?;
        if self.disturbed_ms == context.now_ms() {
            return None;
        }
        let sticks_ms = at_least(context.timeouts(2.0));

        if let Some(term) = before.raft.leads {
            let silence = context.quorum_silence(before, |follower| follower.certain_ms);
            let leads = before.term() == term && context.node.leader.possible_term() < term;
            let has_majority =
                silence < sticks_ms && context.node.members_changed_ms < context.now_ms();
            return (leads && has_majority).then(|| "it leads a majority".to_owned());
        }

        let leader = context.followed_leader()?;
        let silence = context.age(leader.ms);
        let is_live =
            silence < at_least(2 * context.suspicion_ms_min()) && !context.may_think_dead(leader);
        is_live.then(|| format!("it heard its leader {silence} ms ago"))
    }

    /// Returns why this server certainly has to wait for the result of an election, if it does.
    fn awaited_result(&self, context: &Context) -> Option<String> {
        let node = context.node;
        if let Some(vote) = node.storage.process.unsynced_vote {
            let is_new = term_of(vote) > node.storage.durable_term;
            let is_open = term_of(vote) > node.leader.possible_term() && node.state.is_some();
            // A leader learns only afterwards that it has been deposed.
            let leads = node.before.as_ref().is_none_or(|before| before.raft.leads.is_some());
            return (is_new && is_open && !leads).then(|| format!("it is saving its vote {vote}"));
        }

        let election = context.open_election()?;
        let waits = !election.is_candidate && election.elapsed_ms < at_least(election.timeout_ms);
        waits.then(|| format!("it voted {} only {} ms ago", election.vote, election.elapsed_ms))
    }

    /// Returns whether this server possibly has a reason to deny a pre-vote.
    fn may_deny(&self, context: &Context, vote: Vote, log: Option<LogId>) -> bool {
        let node = context.node;
        let (Some(before), Some(state)) = (&node.before, &node.state) else { return true };
        let sticks_ms = at_most(context.timeouts(2.0));

        let cannot_win =
            log < state.raft.last.max(before.raft.last) || term_of(vote) <= state.term();
        let is_saving =
            state.term() > node.storage.durable_term || node.vote_changed_ms == context.now_ms();
        let follows = node.leader.possible.is_some_and(|heard| context.age(heard.ms) < sticks_ms);
        let leads = before.raft.leads.or(state.raft.leads).is_some()
            && (context.quorum_silence(state, |follower| follower.possible_ms) < sticks_ms
                || node.members_changed_ms == context.now_ms());
        let succeeds = self.succession.is_some_and(|(_, ms)| context.age(ms) < at_most(HANG_MS));

        let heard_term = node.leader.certain.map_or(0, |heard| heard.term);
        let awaits_result = node.storage.process.saved_vote.is_some_and(|(own, saved_ms)| {
            let Some(failures) = term_of(own).checked_sub(heard_term + 1) else { return false };
            let elapsed_ms = context.age(saved_ms.max(node.vote_changed_ms));
            candidate_of(own) != state.member
                && elapsed_ms < at_most(doubled(context.timeouts(2.0), failures))
        });
        cannot_win || is_saving || follows || leads || succeeds || awaits_result
    }
}

/// Returns an entry that this server's log has had throughout the present step.
fn last(context: &Context) -> Option<LogId> {
    context.node.before.as_ref()?.raft.last.min(context.node.state.as_ref()?.raft.last)
}

fn check_log(vote: Vote, candidates: Option<LogId>, own: Option<LogId>) -> Result<()> {
    ensure!(
        candidates >= own,
        "supports {vote} with a log up to {candidates:?}, but has {own:?} (protocol C13)"
    );
    Ok(())
}
