//! The committed log of `cp`, put together from the entries that leaders have sent.

use std::collections::BTreeMap;

use openraft::EntryPayload;
use quorate_server::internals::net::Purpose;
use quorate_server::internals::raft::rpc::decode_request;
use quorate_server::internals::raft::{LogId, RaftRequest};
use quorate_table::{LogCommand, Proposal};

use crate::rules::wire::frames::Frame;

#[derive(Default)]
pub struct CommittedLog {
    /// The entries that may still be committed, each with the id of its predecessor.
    sent: BTreeMap<LogId, (Option<LogId>, Option<Proposal>)>,
    taken: Option<LogId>,
    /// True once the model cannot follow the log. Either a single voter has committed an entry
    /// without sending it, or a lease has so many entries that it is deleted in several steps.
    pub is_lost: bool,
}

impl CommittedLog {
    pub fn observe(&mut self, frame: &Frame) {
        if frame.connection.hello.purpose != Purpose::Replication || !frame.is_from_dialler {
            return;
        }
        let Ok(RaftRequest::Append(append)) = decode_request(frame.payload.clone()) else { return };
        let mut previous = append.prev_log_id;
        for entry in append.entries {
            let proposal = match entry.payload {
                EntryPayload::Normal(proposal) => Some(proposal),
                EntryPayload::Blank | EntryPayload::Membership(_) => None,
            };
            self.sent.insert(entry.log_id, (previous, proposal));
            previous = Some(entry.log_id);
        }
    }

    /// Returns the commands from the last call up to a committed entry, unless that entry is old.
    pub fn take_until(&mut self, committed: LogId) -> Option<Vec<LogCommand>> {
        if self.is_lost || Some(committed) <= self.taken {
            return None;
        }
        let log_commands = self.follow_back(committed);
        self.is_lost = log_commands.is_none();
        self.taken = Some(committed);
        self.sent = self.sent.split_off(&committed);
        log_commands
    }

    fn follow_back(&self, committed: LogId) -> Option<Vec<LogCommand>> {
        let mut log_commands = Vec::new();
        let mut next = Some(committed);
        // The first entry has only the initial members.
        while let Some(id) = next.filter(|id| Some(*id) != self.taken && id.index() > 0) {
            let (previous, proposal) = self.sent.get(&id)?;
            match proposal.as_ref().map(Proposal::decode) {
                Some(Ok(LogCommand::Release { .. }) | Err(_)) => return None,
                Some(Ok(it)) if it.commands().any(|command| command.options.defers_release) => {
                    return None;
                }
                Some(Ok(log_command)) => log_commands.push(log_command),
                None => {}
            }
            next = *previous;
        }
        log_commands.reverse();
        Some(log_commands)
    }
}
