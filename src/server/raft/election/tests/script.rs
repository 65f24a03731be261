//! Runs the golden scripts. Each drives node 3 of the voters 1 to 4, with the default timing and a
//! jitter of one half. The commands play the rest of the node, and the output lists the effects.

use std::error::Error;
use std::path::Path;
use std::time::Duration;

use goldenscript::{Command as Line, Context, Runner};
use quorate_api::NodeId;
use tokio::time::Instant;

use crate::raft::election::contacts::ElectedLeader;
use crate::raft::election::machine::{
    ElectionEffect, ElectionInput, ElectionMachine, ElectionView, LeaderView, PeerProcess,
    ProbeResult,
};
use crate::raft::election::ranking::{Advantage, BetterLeader};
use crate::raft::election::timing::Timing;
use crate::raft::storage::log::store::VoteProgress;
use crate::raft::types::{LogId, Vote};

/// The node under test. It has peers with both lower and higher ids, which matters for ties.
const NODE: NodeId = 3;
/// The value of every random draw, so that each timeout is in the middle of its range.
const JITTER: f64 = 0.5;
/// The index at which this node's log ends.
const LAST_INDEX: u64 = 10;

fn run(name: &str) {
    let scripts = Path::new(env!("CARGO_MANIFEST_DIR")).join("raft/election/tests/scripts");
    goldenscript::run(&mut Script::new(), scripts.join(name)).unwrap();
}

#[test]
fn c13_a_follower_detects_a_failed_leader() {
    run("failure_detection.txt");
}

#[test]
fn c13_a_node_campaigns_and_votes_without_disrupting_others() {
    run("voting.txt");
}

#[test]
fn c15_a_leader_sends_heartbeats_and_resigns_with_a_bad_disk_or_bad_links() {
    run("leading.txt");
}

/// A line of a script. All times are in milliseconds.
#[derive(goldenscript::Command)]
enum ScriptCommand {
    /// Starts a new node at time 0.
    Start,
    /// Makes this node the only voter.
    Alone,
    /// Passes time, with every tick that the machine asks for.
    Wait(u64),
    /// Receives a heartbeat from a leader.
    Hear {
        node: NodeId,
        #[arg(key)]
        term: u64,
    },
    /// Sets the suspicion timeout, which is at its longest until then.
    Timeout(u64),
    /// Closes a connection from the first incarnation of a node.
    Disconnect(NodeId),
    /// Finishes the probe: accepted, restarted, closed or timeout.
    Probed(String),
    /// Stores a vote for a node. Without `took`, the vote is not on disk yet.
    Save {
        node: NodeId,
        #[arg(key)]
        term: u64,
        #[arg(key)]
        took: Option<u64>,
    },
    /// Shows how this node would respond to a candidate whose log ends at an index.
    Candidate {
        node: NodeId,
        #[arg(key)]
        term: u64,
        #[arg(key)]
        index: Option<u64>,
    },
    /// Receives the last leader's transfer to a successor.
    Transfer(NodeId),
    /// Wins an election.
    Win,
    /// Loses contact with all followers.
    Isolate,
    /// Sets the state of this node's disk: ok, busy (for two timeouts) or hanging.
    Disk(String),
    /// Gives node 4 an advantage over this leader: quorum, disk, reach, or one that is unproven.
    Outdone(String),
}

/// The machine under test, and the simulated node around it.
struct Script {
    machine: ElectionMachine,
    /// The machine's view of its node, including the simulated time.
    view: ElectionView,
    /// The instant that the output calls time 0.
    started: Instant,
    /// The time at which the machine wants its next tick.
    next_tick: Instant,
    /// The effects of the current command, with their times.
    effects: Vec<(ElectionEffect, u128)>,
}

impl Runner for Script {
    type Command = Line;

    fn run(&mut self, line: &Line, _: &Context) -> Result<String, Box<dyn Error>> {
        let mut results = Vec::from_iter(self.execute(ScriptCommand::try_from(line)?));

        // An effect that repeats is printed once, with its times. A long list loses its middle.
        for repeats in std::mem::take(&mut self.effects).chunk_by(|a, b| a.0 == b.0) {
            let mut times = repeats.iter().map(|(_, time)| time.to_string()).collect::<Vec<_>>();
            if times.len() > 5 {
                times.splice(2..times.len() - 2, ["…".to_owned()]);
            }
            results.push(format!("{:?} at {}", repeats[0].0, times.join(", ")));
        }

        Ok(if results.is_empty() {
            line.to_string()
        } else {
            format!("{line} ⇒ {}", results.join("; "))
        })
    }
}

impl Script {
    /// Returns a node that has voted for node 1 in term 1, and has not heard a leader yet.
    fn new() -> Self {
        let now = Instant::now();
        let view = ElectionView {
            now,
            voters: (1..=4).collect(),
            last_leader: None,
            leader_silence: Duration::ZERO,
            suspicion_timeout: Timing::default().election_min,
            stored_vote: Vote::new_committed(1, 1),
            vote_progress: VoteProgress::Unchanged,
            last_log_id: Some(LogId::new_term_index(1, LAST_INDEX)),
            disk_stall: Duration::ZERO,
            leading: None,
        };

        let machine = ElectionMachine::new(NODE, Timing::default(), &view, JITTER);
        Self { machine, view, started: now, next_tick: now, effects: Vec::new() }
    }

    /// Runs one command, and returns its own output, if any. Effects are collected in `effects`.
    fn execute(&mut self, command: ScriptCommand) -> Option<String> {
        match command {
            ScriptCommand::Start => *self = Self::new(),
            ScriptCommand::Alone => self.view.voters = [NODE].into(),
            ScriptCommand::Wait(ms) => self.wait(Duration::from_millis(ms)),
            ScriptCommand::Hear { node, term } => {
                self.view.last_leader = Some(ElectedLeader { term, node });
                self.view.leader_silence = Duration::ZERO;
                self.view.leading = None;
            }
            ScriptCommand::Timeout(ms) => self.view.suspicion_timeout = Duration::from_millis(ms),
            ScriptCommand::Disconnect(node) => {
                self.step(ElectionInput::Disconnected(PeerProcess { node, incarnation: 1 }))
            }
            ScriptCommand::Probed(result) => {
                self.step(ElectionInput::Probed(probe_result(&result)))
            }
            ScriptCommand::Save { node, term, took: None } => {
                self.view.vote_progress = VoteProgress::Saving(Vote::new(term, node))
            }
            ScriptCommand::Save { node, term, took: Some(ms) } => {
                self.finish_saving(Vote::new(term, node), Duration::from_millis(ms))
            }
            ScriptCommand::Candidate { node, term, index } => {
                let last_index = index.unwrap_or(LAST_INDEX);
                return Some(self.respond_to_candidate(Vote::new(term, node), last_index));
            }
            ScriptCommand::Transfer(successor) => {
                let leader = self.view.last_leader.expect("the command needs a leader");
                self.machine.note_transfer(leader.term, successor, self.view.now);
            }
            ScriptCommand::Win => {
                self.view.leading = Some(healthy_leader());
                self.step(ElectionInput::RaftChanged);
            }
            ScriptCommand::Isolate => self.leading().has_quorum = false,
            ScriptCommand::Disk(state) => self.set_disk(&state),
            ScriptCommand::Outdone(word) => {
                let better_leader =
                    advantage(&word).map(|advantage| BetterLeader { node: 4, advantage });
                self.leading().better_leader = better_leader;
                self.leading().may_have_better_leader = true;
            }
        }
        None
    }

    /// Reports that this vote has reached the disk.
    fn finish_saving(&mut self, vote: Vote, took: Duration) {
        self.view.stored_vote = vote;
        self.view.vote_progress = VoteProgress::Saved { vote, at: self.view.now, took };
        self.step(ElectionInput::RaftChanged);
    }

    /// Describes the responses to a candidate's pre-vote and vote request. Changes nothing.
    fn respond_to_candidate(&self, proposed: Vote, last_index: u64) -> String {
        let last = LogId::new_term_index(1, last_index);
        let pre_vote = self.machine.pre_vote(proposed, Some(last), &self.view);

        let is_admitted = self.machine.admits_vote(false, &self.view);
        let vote = if is_admitted { "left to openraft" } else { "Reject" };
        assert!(self.machine.admits_vote(true, &self.view), "a transfer is always admitted");

        format!("pre-vote: {pre_vote:?}, vote: {vote}")
    }

    fn leading(&mut self) -> &mut LeaderView {
        self.view.leading.as_mut().expect("the command needs a leader")
    }

    fn set_disk(&mut self, state: &str) {
        match state {
            "ok" => self.view.disk_stall = Duration::ZERO,
            "busy" => self.view.disk_stall = Duration::from_millis(800),
            "hanging" => self.view.disk_stall = Duration::from_secs(5),
            other => panic!("unknown state of a disk: {other}"),
        }
    }

    /// Advances the clock from tick to tick. No leader is heard meanwhile.
    fn wait(&mut self, time: Duration) {
        let end = self.view.now + time;
        while self.view.now < end {
            let next = self.next_tick.min(end);
            self.view.leader_silence += next - self.view.now;
            self.view.now = next;

            if next == self.next_tick {
                self.step(ElectionInput::Tick);
            }
        }
    }

    /// Passes an input to the machine, records the effects, and schedules the next tick.
    fn step(&mut self, input: ElectionInput) {
        let time = (self.view.now - self.started).as_millis();
        let effects = self.machine.step(input, &self.view, || JITTER);
        self.effects.extend(effects.into_iter().map(|effect| (effect, time)));

        // A tick that is not in the future would make the driver spin. No pause may exceed a
        // heartbeat.
        self.next_tick = self.machine.next_tick(&self.view);
        assert!(self.next_tick > self.view.now);
        assert!(self.next_tick <= self.view.now + Timing::default().heartbeat);
    }
}

fn probe_result(word: &str) -> ProbeResult {
    match word {
        "accepted" => ProbeResult::Accepted { incarnation: 1 },
        "restarted" => ProbeResult::Accepted { incarnation: 2 },
        "closed" => ProbeResult::PortClosed,
        "timeout" => ProbeResult::TimedOut,
        other => panic!("unknown result of a probe: {other}"),
    }
}

fn advantage(word: &str) -> Option<Advantage> {
    match word {
        "quorum" => Some(Advantage::Quorum),
        "disk" => Some(Advantage::Disk),
        "reach" => Some(Advantage::Reach),
        "unproven" => None,
        other => panic!("unknown advantage: {other}"),
    }
}

fn healthy_leader() -> LeaderView {
    LeaderView { has_quorum: true, better_leader: None, may_have_better_leader: false }
}
