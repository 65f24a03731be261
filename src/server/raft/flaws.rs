//! Planted flaws, which the referee must find. None unless asked for. To see where they act, search
//! for `flaws.` in `registry`, `lease/keep_alive`, `watch` and `node`.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use quorate_api::{Action, Answer, Condition, Outcome, Query, Refusal, Token};
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::lease::timers::LeasePace;
use super::log::durable::Barrier;
use super::state_machine::{Raft, StateView};
use super::types::Proposal;
use crate::raft::step::CommandResult;
use crate::raft::table::{Events, Table};
use crate::world::clock::Clock;
use crate::world::disk::DiskFile;

/// The flaws of this node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RaftFlaws {
    /// Linearizable reads return this node's state as it is.
    pub local_reads: bool,
    /// A leader acknowledges a write as soon as its own log has it, with the outcome on a copy of
    /// the table. A leader that is cut off goes on until it learns of another one.
    pub ack_before_replication: bool,
    /// A resumed watch continues at the end and skips the changes in between.
    pub drop_on_resume: bool,
    /// A leader answers keep-alives from its own timers, whether or not it still leads.
    pub keep_alive_without_round: bool,
    /// The log is never made durable.
    pub lost_fsync: bool,
    /// How fast leases run out.
    pub pace: LeasePace,
    /// Leases run out by the wall clock: setting it forward ends them.
    pub wall_clock_leases: bool,
    /// All grants have the same token, and tokens in calls are ignored.
    pub no_fencing: bool,
    /// Lists of members have the first one twice.
    pub duplicate_member: bool,
}

/// A barrier that does nothing, so that only sled's own flush is left.
pub struct LostFsync;

impl Barrier for LostFsync {
    fn sync(&mut self, _: &dyn DiskFile) -> io::Result<()> {
        Ok(())
    }
}

/// How far a wall clock has moved beside the monotonic one. Does nothing without the flaw.
#[derive(Clone)]
pub struct WallClock(Option<(Instant, u64, Arc<dyn Clock>)>);

impl WallClock {
    pub fn start(flawed: bool, clock: &Arc<dyn Clock>) -> Self {
        Self(flawed.then(|| (Instant::now(), clock.wall_ms(), clock.clone())))
    }

    /// Returns how far the wall clock was set forward since the start.
    pub fn ahead(&self) -> Duration {
        let Some((steady, wall_ms, clock)) = &self.0 else { return Duration::ZERO };
        Duration::from_millis(clock.wall_ms().saturating_sub(*wall_ms)).saturating_sub(steady.elapsed())
    }
}

/// The token of every grant.
const ONLY_TOKEN: Token = Token::Cp(1);

/// Removes the token from a command.
pub fn unfenced(action: Action) -> Action {
    match action {
        Action::Unregister { name, .. } => Action::Unregister { name, token: None },
        Action::Leave { group, member, .. } => Action::Leave { group, member, token: None },
        Action::Register { condition: Condition::Token(_), .. } => action.with_condition(Condition::Free),
        other => other,
    }
}

/// Replaces the token in an outcome.
pub fn with_one_token(outcome: &mut Outcome) {
    match outcome {
        Outcome::Granted { entry, .. } | Outcome::Held { entry } => entry.token = ONLY_TOKEN,
        Outcome::Refused(Refusal::NameTaken { current }) => current.token = ONLY_TOKEN,
        _ => {}
    }
}

/// Changes an answer as the flaws require.
pub fn apply_flaws(flaws: RaftFlaws, query: &Query, answer: &mut Answer) {
    match answer {
        Answer::Entry(entry) if flaws.no_fencing => entry.token = ONLY_TOKEN,
        Answer::Entries { entries, .. } => {
            if flaws.no_fencing {
                entries.iter_mut().for_each(|entry| entry.token = ONLY_TOKEN);
            }
            if flaws.duplicate_member && matches!(query, Query::Members { .. }) {
                entries.extend(entries.first().cloned());
            }
        }
        _ => {}
    }
}

/// The copy of the table on which early outcomes are computed.
#[derive(Default)]
pub struct Speculation {
    table: Mutex<Option<Speculative>>,
}

struct Speculative {
    term: u64,
    table: Table,
}

impl Speculation {
    /// Returns the result that the command has if nothing goes wrong. Proposes the command, and
    /// ignores what becomes of it.
    pub async fn execute(
        &self,
        raft: &Raft,
        view: &StateView,
        proposal: Proposal,
    ) -> Result<Vec<CommandResult>, String> {
        let step = proposal.decode()?;
        let term = raft.metrics().borrow_watched().current_term;
        let mut table = self.table.lock().await;
        let speculative = match &mut *table {
            Some(speculative) if speculative.term == term => speculative,
            // A new leadership begins with what was really applied.
            other => other.insert(Speculative { term, table: view.now().table.clone() }),
        };
        let applied = speculative.table.apply_step(&step, &mut Events::default());
        // Under the lock, so that the log has the same order as the early outcomes.
        let _ = raft.client_write_ff(proposal, None).await;
        Ok(applied)
    }
}
