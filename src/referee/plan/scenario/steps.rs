//! Turns the steps of a scenario into faults. A step is a time and a command of `quorate dev`, such
//! as `5s cut 1,2 3,4,5`. A fault lasts from the step that begins it until the step that undoes it.

use std::collections::BTreeSet;

use quorate_api::NodeId;
use toml::Spanned;

use super::unknown_word;
use crate::shared::deployment::Regions;
use crate::shared::faults::actions::{
    ActionName, FaultAction, Kill, Partition, Pause, PowerFailure, Terminate,
};
use crate::shared::faults::schedule::{Fault, LENGTH_MS_MAX};
use crate::shared::toml_file::Mistake;

pub const ALL: &str = "all";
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

/// One argument of a command.
#[derive(Clone, Debug, PartialEq)]
enum Selection {
    Servers(BTreeSet<NodeId>),
    Leader,
}

/// Returns the faults, and the length of the run in milliseconds.
pub fn compile(
    steps: &[Spanned<String>],
    count: NodeId,
    regions: &Regions,
    ttl_ms: u64,
) -> Result<(Vec<Fault>, u64), Mistake> {
    let mut compiler = StepCompiler { count, regions, now_ms: 0, faults: Vec::new() };
    let last_ms = LENGTH_MS_MAX - LAST_FAULT_MS - REST_MS - ttl_ms;
    for step in steps {
        compiler.add(step.get_ref(), last_ms).map_err(|reason| (step.span(), reason))?;
    }

    let StepCompiler { mut faults, now_ms, .. } = compiler;
    let ends = faults.iter_mut().map(|fault| *fault.until_ms.get_or_insert(now_ms + LAST_FAULT_MS));
    let end_ms = ends.max().unwrap_or(LAST_FAULT_MS);
    Ok((faults, end_ms + REST_MS + ttl_ms))
}

struct StepCompiler<'a> {
    count: NodeId,
    regions: &'a Regions,
    /// The time of the latest step.
    now_ms: u64,
    /// A fault has no end until a step undoes it.
    faults: Vec<Fault>,
}

impl StepCompiler<'_> {
    fn add(&mut self, step: &str, last_ms: u64) -> Result<(), String> {
        let words: Vec<&str> = step.split_whitespace().collect();
        let parts = words.split_first_chunk().and_then(|([time, command], arguments)| {
            Some((parse_time(time)?, *command, arguments))
        });
        let Some((at_ms, command, arguments)) = parts else {
            return Err(
                "a step is a time in seconds and a command, as in \"7.5s kill 1\"".to_owned()
            );
        };
        if !(FIRST_MS..=last_ms).contains(&at_ms) {
            return Err(format!("give a time from {}s to {}s", FIRST_MS / 1_000, last_ms / 1_000));
        }
        if at_ms < self.now_ms {
            let advice = "times count from the start of the run, so sort the steps";
            return Err(format!("this step is earlier than the one before it: {advice}"));
        }
        self.now_ms = at_ms;

        match command {
            "heal" if arguments.is_empty() => self.heal(),
            "heal" => Err("heal ends all partitions: remove the words after it".to_owned()),
            "cut" => self.cut(&self.select(command, arguments)?),
            "kill" => self.stop(command, arguments, |nodes| Kill { nodes }.into()),
            "pause" => self.stop(command, arguments, |nodes| Pause { nodes }.into()),
            "power-cut" => self.stop(command, arguments, |nodes| {
                PowerFailure { nodes, before_sync: false }.into()
            }),
            "resume" => match self.undo(&self.select_one(command, arguments)?, true) {
                true => Ok(()),
                false => Err("none of these servers is paused: repeat the words of `pause`".into()),
            },
            "restart" => self.restart(arguments),
            _ => Err(unknown_word("command", command, &COMMANDS)),
        }
    }

    fn select(&self, command: &str, arguments: &[&str]) -> Result<Vec<Selection>, String> {
        match arguments {
            [] => Err(format!("say which servers, as in `{command} 1,2` or `{command} leader`")),
            [LEADER] => Ok(vec![Selection::Leader]),
            _ => arguments.iter().map(|list| self.servers(list).map(Selection::Servers)).collect(),
        }
    }

    /// Returns the union of all arguments.
    fn select_one(&self, command: &str, arguments: &[&str]) -> Result<Selection, String> {
        let selections = self.select(command, arguments)?;
        if selections == [Selection::Leader] {
            return Ok(Selection::Leader);
        }
        Ok(Selection::Servers(selections.iter().flat_map(Selection::nodes).collect()))
    }

    /// Parses numbers and regions that are joined by commas.
    fn servers(&self, list: &str) -> Result<BTreeSet<NodeId>, String> {
        let regions = &self.regions.0;
        let mut servers = BTreeSet::new();
        for word in list.split(',') {
            let region = regions.iter().find(|region| region.name == word);
            match (word, word.parse(), region) {
                (_, _, Some(region)) => servers.extend(&region.servers),
                (_, Ok(node), _) if (1..=self.count).contains(&node) => servers.extend([node]),
                (_, Ok(_), _) => {
                    return Err(format!("there is no server {word}: use 1 to {}", self.count));
                }
                (ALL, ..) => servers.extend(1..=self.count),
                (LEADER, ..) => {
                    return Err("any server may be the leader: give `leader` alone".to_owned());
                }
                ("", ..) => return Err("join servers by commas without spaces, as in 1,2".into()),
                _ => {
                    let names = regions.iter().map(|region| region.name.as_str());
                    let known: Vec<&str> = names.chain([ALL, LEADER]).collect();
                    return Err(unknown_word("server or region", word, &known));
                }
            }
        }
        Ok(servers)
    }

    /// Begins a partition that replaces the current one. As in `quorate dev`, a single side is cut
    /// off from all other servers, and otherwise a server that is on no side reaches all sides.
    fn cut(&mut self, selections: &[Selection]) -> Result<(), String> {
        let mut sides: Vec<Vec<NodeId>> = selections.iter().map(Selection::nodes).collect();
        if let [side] = &sides[..] {
            sides.push((1..=self.count).filter(|node| !side.contains(node)).collect());
        }
        let mut links = Vec::new();
        for (at, side) in sides.iter().enumerate() {
            for other in sides[..at].iter().flatten() {
                if side.contains(other) {
                    return Err(format!("server {other} is on two sides: remove it from one"));
                }
                links.extend(side.iter().flat_map(|node| [(*node, *other), (*other, *node)]));
            }
        }
        if links.is_empty() {
            return Err("all servers are on one side: name only those that are cut off".to_owned());
        }

        links.sort_unstable();
        self.end_partition();
        self.begin("cut", &selections[0], Partition { links }.into());
        Ok(())
    }

    fn heal(&mut self) -> Result<(), String> {
        match self.end_partition() {
            true => Ok(()),
            false => Err("there is no partition to heal: `restart` and `resume` undo the other \
                 commands"
                .to_owned()),
        }
    }

    /// Returns false if there is no partition.
    fn end_partition(&mut self) -> bool {
        let mut open = self.faults.iter_mut().filter(|fault| fault.until_ms.is_none());
        let partition = open.find(|fault| fault.action.name() == ActionName::Partition);
        partition.map(|fault| fault.until_ms = Some(self.now_ms)).is_some()
    }

    fn stop(
        &mut self,
        command: &str,
        arguments: &[&str],
        action: fn(Vec<NodeId>) -> FaultAction,
    ) -> Result<(), String> {
        let selection = self.select_one(command, arguments)?;
        self.check_running(&selection)?;
        self.begin(command, &selection, action(selection.nodes()));
        Ok(())
    }

    /// Rejects a selection that may include a stopped server, which would delay the step.
    fn check_running(&self, selection: &Selection) -> Result<(), String> {
        let open = self.faults.iter().filter(|fault| fault.until_ms.is_none());
        for fault in open.filter(|fault| !fault.action.nodes().is_empty()) {
            let undo = if fault.action.name() == ActionName::Pause { "resume" } else { "restart" };
            let stopped = fault.action.nodes();
            let node = selection.nodes().into_iter().find(|node| stopped.contains(node));
            match (selection, fault.leader, node) {
                (Selection::Servers(_), None, Some(node)) => {
                    return Err(format!("server {node} is stopped: `{undo} {node}` comes first"));
                }
                (Selection::Servers(_), Some(_), _) => {
                    return Err(format!(
                        "the stopped leader may be any server: `{undo} leader` comes first, or \
                         else name the servers of both steps by their numbers"
                    ));
                }
                (Selection::Leader, None, _) if stopped.len() as NodeId * 2 >= self.count => {
                    return Err(format!("there is no leader without a majority: {undo} it first"));
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Starts the selected servers that are down. If all are running, stops them in an orderly way
    /// and starts them again immediately.
    fn restart(&mut self, arguments: &[&str]) -> Result<(), String> {
        if self.undo(&self.select_one("restart", arguments)?, false) {
            return Ok(());
        }
        self.stop("restart", arguments, |nodes| Terminate { nodes }.into())?;
        self.faults.last_mut().expect("a fault has just begun").until_ms = Some(self.now_ms);
        Ok(())
    }

    fn begin(&mut self, command: &str, selection: &Selection, action: FaultAction) {
        let id = self.faults.len() as u64 + 1;
        self.faults.push(Fault {
            id,
            group: id,
            kind: command.to_owned(),
            at_ms: self.now_ms,
            until_ms: None,
            leader: (*selection == Selection::Leader).then_some(STAND_IN),
            action,
        });
    }

    /// Ends the pauses, or else the crashes, of the selected servers. A fault that also stops other
    /// servers is split in two. Returns false if there was nothing to end.
    fn undo(&mut self, selection: &Selection, pauses: bool) -> bool {
        let selected = selection.nodes();
        let is_all = selected.len() as NodeId == self.count;
        let mut has_ended = false;
        for at in 0..self.faults.len() {
            let id = self.faults.len() as u64 + 1;
            let fault = &mut self.faults[at];
            let is_meant = fault.until_ms.is_none()
                && (fault.action.name() == ActionName::Pause) == pauses
                && (is_all || fault.leader.is_some() == (*selection == Selection::Leader))
                && selected.iter().any(|node| fault.action.stops(*node));
            if !is_meant {
                continue;
            }

            has_ended = true;
            let mut rest = Fault { id, ..fault.clone() };
            rest.action.retain_nodes(|node| !selected.contains(&node));
            fault.action.retain_nodes(|node| selected.contains(&node));
            fault.until_ms = Some(self.now_ms);
            if !rest.action.nodes().is_empty() {
                self.faults.push(rest);
            }
        }
        has_ended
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

/// Parses seconds such as `5s` or `7.5s`, and returns milliseconds.
fn parse_time(text: &str) -> Option<u64> {
    let seconds: f64 = text.strip_suffix('s')?.parse().ok()?;
    Some((seconds * 1e3).round() as u64)
}
