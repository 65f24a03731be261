//! The format of `schedule.json`: the faults of a run with their times and targets. Another run can
//! replay them on any system.
//!
//! Systems elect different leaders, and killing a leader is a different test from killing a
//! follower. A fault therefore records the leader that it assumes, and is *aimed* at the real
//! leader by rotating all node numbers. With five nodes, for example, "kill 2 and 5, where 2 leads"
//! becomes "kill 4 and 2" if node 4 leads. Runs are comparable if their schedules differ only by
//! such rotations.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_api::{NodeId, SERVERS_MAX};
use serde::{Deserialize, Serialize};

use super::actions::{Delay, DropResponses, FaultAction, Lose, Skew, SlowDisk};
use crate::shared::deployment::Deployment;

/// The only supported format of `schedule.json`.
pub const FORMAT: u32 = 3;

/// Maximum length of a run.
pub const LENGTH_MS_MAX: u64 = 600_000;
const PERCENT_MAX: u8 = 100;
const DELAY_MS_MAX: u32 = 10_000;
/// Maximum offset of a clock in either direction: a day.
const SKEW_MS_MAX: u64 = 86_400_000;

/// The content of `schedule.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schedule {
    /// Always [`FORMAT`].
    pub format: u32,
    /// The seed of the run that wrote the schedule.
    pub seed: u64,
    /// The node ids, which are always 1, 2, … without gaps. Aiming a fault relies on that.
    pub nodes: Vec<NodeId>,
    /// The time from the first operation of the run to the last.
    pub length_ms: u64,
    /// `None` unless the schedule comes from a scenario.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deployment: Option<Deployment>,
    /// The faults, with one entry for each step.
    pub faults: Vec<Fault>,
}

impl Schedule {
    /// Reads the content of a `schedule.json`. The error says in one line what is wrong.
    pub fn read(text: &str) -> Result<Self, ScheduleError> {
        let value: serde_json::Value =
            serde_json::from_str(text).map_err(ScheduleError::NotJson)?;

        // The format is checked first, because another format may have other fields.
        match value["format"].as_u64() {
            Some(format) if format == u64::from(FORMAT) => {}
            Some(format) => return Err(ScheduleError::UnsupportedFormat(format)),
            None => return Err(ScheduleError::MissingFormat),
        }

        let schedule: Self = serde_json::from_value(value).map_err(ScheduleError::Malformed)?;
        schedule.check()?;
        Ok(schedule)
    }

    /// Rejects a schedule that cannot be run. Users may write or edit the file by hand.
    fn check(&self) -> Result<(), ScheduleError> {
        let count = self.nodes.len() as NodeId;
        let expected_nodes: Vec<NodeId> = (1..=count).collect();
        if !(1..=SERVERS_MAX.into()).contains(&count) || self.nodes != expected_nodes {
            return Err(ScheduleError::InvalidNodes);
        }
        if !(1..=LENGTH_MS_MAX).contains(&self.length_ms) {
            return Err(ScheduleError::InvalidLength);
        }
        if let Some(deployment) = &self.deployment
            && !deployment.is_valid_for(&self.nodes)
        {
            return Err(ScheduleError::InvalidDeployment);
        }

        let mut ids = BTreeSet::new();
        for fault in &self.faults {
            let invalid = |reason| ScheduleError::InvalidFault { id: fault.id, reason };
            if !ids.insert(fault.id) {
                return Err(invalid("the id is used twice".to_owned()));
            }
            self.check_fault(fault).map_err(invalid)?;
        }
        Ok(())
    }

    /// Checks the nodes, the times and the strength of one fault.
    fn check_fault(&self, fault: &Fault) -> Result<(), String> {
        for node in fault.mentioned_nodes() {
            if !self.nodes.contains(&node) {
                return Err(format!("there is no node {node}"));
            }
        }

        let ends_before_beginning = fault.until_ms.is_some_and(|until_ms| until_ms < fault.at_ms);
        if ends_before_beginning || fault.at_ms > self.length_ms {
            return Err("it ends before it begins, or begins after the run".to_owned());
        }

        // The run waits for the end of every fault.
        if fault.until_ms.is_some_and(|until_ms| until_ms > LENGTH_MS_MAX) {
            return Err(format!("until_ms must be at most {LENGTH_MS_MAX}"));
        }

        match &fault.action {
            FaultAction::Lose(Lose { percent, .. })
            | FaultAction::DropResponses(DropResponses { percent, .. })
                if *percent > PERCENT_MAX =>
            {
                Err(format!("percent must be at most {PERCENT_MAX}"))
            }
            FaultAction::Delay(Delay { ms, .. }) | FaultAction::SlowDisk(SlowDisk { ms, .. })
                if *ms > DELAY_MS_MAX =>
            {
                Err(format!("ms must be at most {DELAY_MS_MAX}"))
            }
            FaultAction::Skew(Skew { offsets_ms })
                if offsets_ms.iter().any(|(_, ms)| ms.unsigned_abs() > SKEW_MS_MAX) =>
            {
                Err(format!("a clock must be off by at most {SKEW_MS_MAX} ms"))
            }
            _ => Ok(()),
        }
    }

    /// Returns a hash that is equal for comparable runs: those with the same faults at the same
    /// times, relative to their leaders.
    pub fn hash(&self) -> String {
        // Aiming every fault at node 1 removes the differences that are due to the leaders.
        let faults = self.faults.iter().map(|fault| fault.aimed_at(1, self.nodes.len())).collect();
        let normalised = Self { faults, ..self.clone() };

        let json = serde_json::to_vec(&normalised).expect("a schedule serialises to JSON");
        format!("{:016x}", fnv1a(&json))
    }

    /// Returns the kinds of all faults, each once.
    pub fn kinds(&self) -> BTreeSet<&str> {
        self.faults.iter().map(|fault| fault.kind.as_str()).collect()
    }
}

/// One fault, or one step of a fault that has several.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fault {
    /// A number that is unique within the schedule.
    pub id: u64,
    /// The id of the first step of the same fault.
    pub group: u64,
    /// The name of the fault in `--faults`, or its command in a scenario.
    pub kind: String,
    /// The beginning, in milliseconds since the run began.
    pub at_ms: u64,
    /// The end, in milliseconds since the run began. `None` if the fault outlasts the run.
    pub until_ms: Option<u64>,
    /// The node that the action assumes to be the leader when the first step begins. `None` if
    /// the action means exactly the nodes that it names.
    pub leader: Option<NodeId>,
    pub action: FaultAction,
}

impl Fault {
    pub fn at(&self) -> Duration {
        Duration::from_millis(self.at_ms)
    }

    pub fn until(&self) -> Option<Duration> {
        self.until_ms.map(Duration::from_millis)
    }

    /// Returns the time and the command as a scenario has them: `5s cut`.
    pub fn as_step(&self) -> String {
        format!("{}s {}", self.at().as_secs_f64(), self.kind)
    }

    /// Returns the same fault for a cluster of `nodes` with another leader. All node numbers rotate
    /// by the same amount, so the result does not depend on which leaders the fault had before.
    pub fn aimed_at(&self, leader: NodeId, nodes: usize) -> Self {
        let mut aimed = self.clone();
        let Some(assumed_leader) = self.leader else { return aimed };

        // Adding `count` keeps the shift positive. Node ids begin at 1, and remainders at 0.
        let count = nodes as NodeId;
        let shift = leader + count - assumed_leader;
        aimed.action.renumber(|node| (node + shift - 1) % count + 1);
        aimed.leader = Some(leader);
        aimed
    }

    /// Returns the nodes of the action, both ends of its links, and the assumed leader.
    fn mentioned_nodes(&self) -> Vec<NodeId> {
        let mut nodes = self.action.nodes();
        for &(from, to) in self.action.links() {
            nodes.extend([from, to]);
        }
        nodes.extend(self.leader);
        nodes
    }
}

/// The reason why a `schedule.json` was rejected. The message is meant to follow the file's name.
#[derive(Debug, thiserror::Error)]
pub enum ScheduleError {
    #[error("it is not JSON: {0}")]
    NotJson(serde_json::Error),
    #[error("it is not a schedule: it has no format field")]
    MissingFormat,
    #[error("its format is {0}; this version reads {FORMAT}")]
    UnsupportedFormat(u64),
    #[error("it is not a schedule: {0}")]
    Malformed(serde_json::Error),
    #[error("its nodes are not 1, 2, … up to at most {SERVERS_MAX}")]
    InvalidNodes,
    #[error("its length_ms is not in 1..={LENGTH_MS_MAX}")]
    InvalidLength,
    #[error("its deployment is not one that a scenario can have")]
    InvalidDeployment,
    #[error("fault {id}: {reason}")]
    InvalidFault { id: u64, reason: String },
}

/// Computes the 64-bit FNV-1a hash. It is not cryptographic, but the hash of a schedule only has to
/// detect accidental differences.
fn fnv1a(bytes: &[u8]) -> u64 {
    const OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
    const PRIME: u64 = 0x0000_0100_0000_01b3;

    let mut hash = OFFSET_BASIS;
    for byte in bytes {
        hash = (hash ^ u64::from(*byte)).wrapping_mul(PRIME);
    }
    hash
}

#[cfg(test)]
mod tests {
    use super::super::actions::Kill;
    use super::super::kinds::{FaultKind, FaultKinds};
    use super::*;
    use crate::plan::fault_plan::FaultPlan;

    const NODES: [NodeId; 5] = [1, 2, 3, 4, 5];

    fn with_every_kind(leader: NodeId) -> Schedule {
        let plan = FaultPlan::new(&FaultKinds(FaultKind::ALL.to_vec()), 600, 5, 7).unwrap();
        Schedule {
            format: FORMAT,
            seed: 7,
            nodes: NODES.to_vec(),
            length_ms: plan.length_ms,
            deployment: None,
            faults: plan.faults.iter().map(|fault| fault.aimed_at(leader, NODES.len())).collect(),
        }
    }

    #[test]
    fn a_schedule_is_read_back_as_it_was_written() {
        let text = serde_json::to_string(&with_every_kind(1)).unwrap();
        assert_eq!(Schedule::read(&text).unwrap(), with_every_kind(1));
        assert_eq!(with_every_kind(1).kinds(), FaultKind::ALL.map(FaultKind::as_str).into());
    }

    #[test]
    fn schedules_that_differ_only_in_their_leaders_have_the_same_hash() {
        let mut other = with_every_kind(2);
        assert_ne!(with_every_kind(1), other);
        assert_eq!(with_every_kind(1).hash(), other.hash());
        // A fault with the same nodes but a different leader is a different fault.
        other.faults[0].leader = Some(3);
        assert_ne!(with_every_kind(1).hash(), other.hash());
    }

    #[test]
    fn every_fault_treats_each_leader_alike() {
        let meets = |fault: &Fault| {
            let leader = fault.leader.unwrap();
            let links = fault.action.links();
            let outgoing = links.iter().filter(|(from, _)| *from == leader).count();
            let incoming = links.iter().filter(|(_, to)| *to == leader).count();
            (fault.action.nodes().contains(&leader), outgoing, incoming)
        };
        for leader in NODES {
            for (first, second) in
                with_every_kind(3).faults.iter().zip(with_every_kind(leader).faults)
            {
                assert_eq!(
                    (second.leader, meets(&second)),
                    (Some(leader), meets(first)),
                    "{first:?}"
                );
                assert_eq!(first.aimed_at(leader, NODES.len()), second);
                assert_eq!(second.action.stops(leader), first.action.stops(3));
                assert!(second.kind != "pause" || second.action.stops(leader));
            }
        }
    }

    #[test]
    fn an_error_says_what_is_wrong_with_a_schedule() {
        let mut with_six_nodes = with_every_kind(1);
        with_six_nodes.faults[0].action = Kill { nodes: vec![6] }.into();
        let mut backwards = with_every_kind(1);
        backwards.faults[1].until_ms = Some(0);
        let json = |schedule: &Schedule| serde_json::to_string(schedule).unwrap();
        let good = json(&with_every_kind(1));
        let cases = [
            ("{", "not JSON"),
            ("{}", "has no format"),
            (
                &good.replace("\"format\":3", "\"format\":1"),
                "its format is 1; this version reads 3",
            ),
            (&json(&with_six_nodes), "there is no node 6"),
            (&json(&backwards), "ends before it begins"),
            (
                &good.replace("\"nodes\":[1,2,3,4,5],\"length", "\"nodes\":[1,3],\"length"),
                "not 1, 2, …",
            ),
        ];
        for (text, expected) in cases {
            let error = Schedule::read(text).unwrap_err().to_string();
            assert!(error.contains(expected), "{expected}: {error}");
        }
    }

    #[test]
    fn every_number_in_a_schedule_has_a_bound() {
        type Change = fn(&mut Schedule);
        let cases: [(Change, &str); 4] = [
            (|it| it.nodes = (1..=16).collect(), "at most 15"),
            (|it| it.faults[0].until_ms = Some(u64::MAX), "until_ms must be at most 600000"),
            (
                |it| it.faults[0].action = SlowDisk { nodes: vec![1], ms: 60_001 }.into(),
                "ms must be at most 10000",
            ),
            (
                |it| it.faults[0].action = Skew { offsets_ms: vec![(1, i64::MIN)] }.into(),
                "a clock must be off by at most 86400000 ms",
            ),
        ];
        for (change, expected) in cases {
            let mut schedule = with_every_kind(1);
            change(&mut schedule);
            let error = schedule.check().expect_err(expected).to_string();
            assert!(error.contains(expected), "{expected}: {error}");
        }
    }
}
