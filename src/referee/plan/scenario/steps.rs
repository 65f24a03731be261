//! Turns the steps of a scenario into faults. A step is a time and a command of `quorate dev`, such
//! as `5s cut 1,2 3,4,5`. A fault lasts from the step that begins it until the step that undoes it.
//!
//! The steps are compiled in order. A command either begins a fault, which is *open* as long as it
//! has no end, or ends open faults. For example, if the region `east` has the servers 1 to 3:
//!
//! ```text
//! 2s kill east     begins a fault that kills 1, 2 and 3
//! 4s restart 1     ends the fault for server 1, and leaves an open fault for 2 and 3
//! ```
//!
//! Faults that are still open after the last step end 10 s later. Errors are messages for the user.

use std::collections::BTreeSet;

use quorate_api::NodeId;
use toml::Spanned;

use super::unknown_word;
use crate::shared::deployment::Regions;
use crate::shared::faults::actions::{
    ActionName, DirectedLink, FaultAction, Kill, Partition, Pause, PowerFailure, Terminate,
};
use crate::shared::faults::schedule::{Fault, LENGTH_MS_MAX};
use crate::shared::toml_file::Mistake;

/// The word that selects all servers.
pub const ALL: &str = "all";
/// The word that selects whichever server is the leader at the time of the step.
pub const LEADER: &str = "leader";
const COMMANDS: [&str; 7] = ["cut", "heal", "kill", "restart", "pause", "resume", "power-cut"];

/// The time of the earliest step. Before it, the applications start, and the referee measures the
/// system without faults.
const FIRST_MS: u64 = 2_000;
/// The time from the last step until the referee undoes the faults that no step has undone.
const LAST_FAULT_MS: u64 = 10_000;
/// The time in which the cluster recovers at the end, in addition to one TTL.
const REST_MS: u64 = 6_000;
/// The server that stands for the leader until a fault is aimed at the real one.
const STAND_IN: NodeId = 1;

/// The faults of a scenario, each with an end, and the length of a run that has room for them.
pub struct CompiledSteps {
    pub faults: Vec<Fault>,
    pub length_ms: u64,
}

/// Compiles the steps for a cluster of the servers 1 to `server_count`.
pub fn compile(
    steps: &[Spanned<String>],
    server_count: NodeId,
    regions: &Regions,
    ttl_ms: u64,
) -> Result<CompiledSteps, Mistake> {
    let last_ms = LENGTH_MS_MAX - LAST_FAULT_MS - REST_MS - ttl_ms;
    let mut compiler =
        StepCompiler { server_count, regions, last_ms, now_ms: 0, faults: Vec::new() };
    for step in steps {
        compiler.add_step(step.get_ref()).map_err(|reason| (step.span(), reason))?;
    }

    let StepCompiler { mut faults, now_ms, .. } = compiler;
    for fault in faults.iter_mut().filter(|fault| is_open(fault)) {
        fault.until_ms = Some(now_ms + LAST_FAULT_MS);
    }

    let end_ms = faults.iter().filter_map(|fault| fault.until_ms).max().unwrap_or(LAST_FAULT_MS);
    Ok(CompiledSteps { faults, length_ms: end_ms + REST_MS + ttl_ms })
}

/// The state between two steps. At most one partition is open, because `cut` ends the previous one.
struct StepCompiler<'a> {
    server_count: NodeId,
    regions: &'a Regions,
    /// The latest time that a step may have, so that the run does not get too long.
    last_ms: u64,
    /// The time of the current step.
    now_ms: u64,
    faults: Vec<Fault>,
}

/// The servers that a command applies to.
#[derive(Clone, Debug, PartialEq)]
enum Selection {
    Servers(BTreeSet<NodeId>),
    Leader,
}

/// A command that brings stopped servers back.
#[derive(Clone, Copy, PartialEq)]
enum Undo {
    Resume,
    Restart,
}

impl StepCompiler<'_> {
    fn add_step(&mut self, step: &str) -> Result<(), String> {
        const MALFORMED: &str = "a step is a time in seconds and a command, as in \"7.5s kill 1\"";
        let words: Vec<&str> = step.split_whitespace().collect();
        let [time, command, ref arguments @ ..] = words[..] else {
            return Err(MALFORMED.to_owned());
        };
        self.advance_to(parse_time(time).ok_or(MALFORMED)?)?;

        match command {
            "cut" => self.cut(arguments),
            "heal" => self.heal(arguments),
            "kill" => self.stop(command, arguments, |nodes| Kill { nodes }.into()),
            "pause" => self.stop(command, arguments, |nodes| Pause { nodes }.into()),
            "power-cut" => self.stop(command, arguments, |nodes| {
                PowerFailure { nodes, before_sync: false }.into()
            }),
            "resume" => self.resume(arguments),
            "restart" => self.restart(arguments),
            _ => Err(unknown_word("command", command, &COMMANDS)),
        }
    }

    fn advance_to(&mut self, at_ms: u64) -> Result<(), String> {
        if !(FIRST_MS..=self.last_ms).contains(&at_ms) {
            let first = FIRST_MS / 1_000;
            let last = self.last_ms / 1_000;
            return Err(format!("give a time from {first}s to {last}s"));
        }
        if at_ms < self.now_ms {
            let advice = "times count from the start of the run, so sort the steps";
            return Err(format!("this step is earlier than the one before it: {advice}"));
        }

        self.now_ms = at_ms;
        Ok(())
    }

    /// Begins a partition that replaces the current one. Each argument is a side. As in `quorate
    /// dev`, a single side is cut off from all other servers, and otherwise a server that is on no
    /// side reaches all sides.
    fn cut(&mut self, arguments: &[&str]) -> Result<(), String> {
        let selections = self.select_each("cut", arguments)?;
        let mut sides: Vec<Vec<NodeId>> = selections.iter().map(Selection::nodes).collect();
        if let [side] = &sides[..] {
            let others = (1..=self.server_count).filter(|node| !side.contains(node)).collect();
            sides.push(others);
        }

        let links = links_between(&sides)?;
        if links.is_empty() {
            return Err("all servers are on one side: name only those that are cut off".to_owned());
        }

        self.end_partition();
        self.begin_fault("cut", &selections[0], Partition { links }.into());
        Ok(())
    }

    fn heal(&mut self, arguments: &[&str]) -> Result<(), String> {
        if !arguments.is_empty() {
            return Err("heal ends all partitions: remove the words after it".to_owned());
        }
        if !self.end_partition() {
            let advice = "`restart` and `resume` undo the other commands";
            return Err(format!("there is no partition to heal: {advice}"));
        }
        Ok(())
    }

    /// Begins a fault that stops the selected servers. `action` says in which way.
    fn stop(
        &mut self,
        command: &str,
        arguments: &[&str],
        action: fn(Vec<NodeId>) -> FaultAction,
    ) -> Result<(), String> {
        let selection = self.select_union(command, arguments)?;
        self.check_running(&selection)?;
        self.begin_fault(command, &selection, action(selection.nodes()));
        Ok(())
    }

    fn resume(&mut self, arguments: &[&str]) -> Result<(), String> {
        let selection = self.select_union("resume", arguments)?;
        if !self.bring_back(&selection, Undo::Resume) {
            return Err("none of these servers is paused: repeat the words of `pause`".to_owned());
        }
        Ok(())
    }

    /// Starts the selected servers that are down. If all are running, stops them in an orderly way
    /// and starts them again immediately.
    fn restart(&mut self, arguments: &[&str]) -> Result<(), String> {
        let selection = self.select_union("restart", arguments)?;
        if self.bring_back(&selection, Undo::Restart) {
            return Ok(());
        }

        self.stop("restart", arguments, |nodes| Terminate { nodes }.into())?;
        let termination = self.faults.last_mut().expect("a fault has just begun");
        termination.until_ms = Some(self.now_ms);
        Ok(())
    }

    /// Adds an open fault.
    fn begin_fault(&mut self, command: &str, selection: &Selection, action: FaultAction) {
        let leader = match selection {
            Selection::Leader => Some(STAND_IN),
            Selection::Servers(_) => None,
        };
        let id = self.next_id();
        self.faults.push(Fault {
            id,
            group: id,
            kind: command.to_owned(),
            at_ms: self.now_ms,
            until_ms: None,
            leader,
            action,
        });
    }

    /// Ends the open partition. Returns false if there is none.
    fn end_partition(&mut self) -> bool {
        for fault in &mut self.faults {
            if is_open(fault) && fault.action.name() == ActionName::Partition {
                fault.until_ms = Some(self.now_ms);
                return true;
            }
        }
        false
    }

    /// Ends the faults that stop the selected servers, as far as `undo` is the command for them.
    /// Returns false if there was nothing to end.
    fn bring_back(&mut self, selection: &Selection, undo: Undo) -> bool {
        let selected = selection.nodes();
        let selects_all = selected.len() as NodeId == self.server_count;
        let selects_leader = *selection == Selection::Leader;

        let mut has_ended = false;
        for index in 0..self.faults.len() {
            let fault = &self.faults[index];
            if !is_open(fault) || Undo::of(fault) != undo {
                continue;
            }

            // The leader may be any server, so `leader` and a number never match each other.
            let is_comparable = selects_all || fault.leader.is_some() == selects_leader;
            if is_comparable && selected.iter().any(|node| fault.action.stops(*node)) {
                self.end_fault_for(index, &selected);
                has_ended = true;
            }
        }
        has_ended
    }

    /// Ends a fault for these servers. Its other servers stay stopped, by a copy of the fault.
    fn end_fault_for(&mut self, index: usize, servers: &[NodeId]) {
        let mut remainder = Fault { id: self.next_id(), ..self.faults[index].clone() };
        remainder.action.retain_nodes(|node| !servers.contains(&node));

        let fault = &mut self.faults[index];
        fault.action.retain_nodes(|node| servers.contains(&node));
        fault.until_ms = Some(self.now_ms);

        if !remainder.action.nodes().is_empty() {
            self.faults.push(remainder);
        }
    }

    fn next_id(&self) -> u64 {
        self.faults.len() as u64 + 1
    }

    /// Rejects a selection that may include a stopped server, which would delay the step.
    fn check_running(&self, selection: &Selection) -> Result<(), String> {
        for fault in &self.faults {
            let stopped = fault.action.nodes();
            if !is_open(fault) || stopped.is_empty() {
                continue;
            }

            let undo = Undo::of(fault).command();
            let stops_leader = fault.leader.is_some();
            match selection {
                Selection::Servers(_) if stops_leader => {
                    return Err(format!(
                        "the stopped leader may be any server: `{undo} leader` comes first, or \
                         else name the servers of both steps by their numbers"
                    ));
                }
                Selection::Servers(servers) => {
                    if let Some(node) = servers.iter().find(|node| stopped.contains(node)) {
                        let advice = format!("`{undo} {node}` comes first");
                        return Err(format!("server {node} is stopped: {advice}"));
                    }
                }
                // A leader is running by definition, but only a majority can elect one.
                Selection::Leader => {
                    if !stops_leader && stopped.len() as NodeId * 2 >= self.server_count {
                        let advice = format!("{undo} it first");
                        return Err(format!("there is no leader without a majority: {advice}"));
                    }
                }
            }
        }
        Ok(())
    }

    /// Parses the arguments of a command into one selection each. There is at least one.
    fn select_each(&self, command: &str, arguments: &[&str]) -> Result<Vec<Selection>, String> {
        match arguments {
            [] => Err(format!("say which servers, as in `{command} 1,2` or `{command} leader`")),
            [LEADER] => Ok(vec![Selection::Leader]),
            lists => lists.iter().map(|list| self.parse_list(list)).collect(),
        }
    }

    /// Parses the arguments of a command into a single selection.
    fn select_union(&self, command: &str, arguments: &[&str]) -> Result<Selection, String> {
        let selections = self.select_each(command, arguments)?;
        if selections == [Selection::Leader] {
            return Ok(Selection::Leader);
        }
        Ok(Selection::Servers(selections.iter().flat_map(Selection::nodes).collect()))
    }

    /// Parses numbers and regions that are joined by commas, such as `east,4`.
    fn parse_list(&self, list: &str) -> Result<Selection, String> {
        let mut servers = BTreeSet::new();
        for word in list.split(',') {
            servers.extend(self.parse_word(word)?);
        }
        Ok(Selection::Servers(servers))
    }

    /// Returns the servers that one word of a list stands for.
    fn parse_word(&self, word: &str) -> Result<Vec<NodeId>, String> {
        let regions = &self.regions.0;
        if let Some(region) = regions.iter().find(|region| region.name == word) {
            return Ok(region.servers.clone());
        }

        if let Ok(node) = word.parse::<NodeId>() {
            if !(1..=self.server_count).contains(&node) {
                return Err(format!("there is no server {word}: use 1 to {}", self.server_count));
            }
            return Ok(vec![node]);
        }

        match word {
            ALL => Ok((1..=self.server_count).collect()),
            LEADER => Err("any server may be the leader: give `leader` alone".to_owned()),
            "" => Err("join servers by commas without spaces, as in 1,2".to_owned()),
            _ => {
                let names = regions.iter().map(|region| region.name.as_str());
                let known: Vec<&str> = names.chain([ALL, LEADER]).collect();
                Err(unknown_word("server or region", word, &known))
            }
        }
    }
}

impl Selection {
    fn nodes(&self) -> Vec<NodeId> {
        match self {
            Self::Servers(servers) => servers.iter().copied().collect(),
            Self::Leader => vec![STAND_IN],
        }
    }
}

impl Undo {
    /// Returns the command that brings back the servers that a fault has stopped.
    fn of(fault: &Fault) -> Self {
        if fault.action.name() == ActionName::Pause { Self::Resume } else { Self::Restart }
    }

    fn command(self) -> &'static str {
        match self {
            Self::Resume => "resume",
            Self::Restart => "restart",
        }
    }
}

fn is_open(fault: &Fault) -> bool {
    fault.until_ms.is_none()
}

/// Returns the links between servers on different sides, in both directions and sorted.
fn links_between(sides: &[Vec<NodeId>]) -> Result<Vec<DirectedLink>, String> {
    let mut links = Vec::new();
    for (index, side) in sides.iter().enumerate() {
        for &other in sides[..index].iter().flatten() {
            if side.contains(&other) {
                return Err(format!("server {other} is on two sides: remove it from one"));
            }
            for &node in side {
                links.extend([(node, other), (other, node)]);
            }
        }
    }

    links.sort_unstable();
    Ok(links)
}

/// Parses seconds such as `5s` or `7.5s`, and returns milliseconds.
fn parse_time(text: &str) -> Option<u64> {
    let seconds: f64 = text.strip_suffix('s')?.parse().ok()?;
    Some((seconds * 1e3).round() as u64)
}
