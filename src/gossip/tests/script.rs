//! Golden scripts of the protocol: their commands run in a simulated cluster, and the results are
//! printed. They are meant to be read beside docs/internals/protocol.

use std::error::Error;
use std::path::Path;

use goldenscript::{Command as Line, Context, Runner};
use quorate_api::{
    Action, Change, ConflictRecord, EndReason, Entry, KeepAlive, KeepAliveReply, NodeId, Outcome,
    Rejection,
};

use super::cluster::{SimConfig, TestCluster, unregister};

/// Runs a script in a cluster of three nodes, and compares its output with the recorded one.
fn run(script: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/scripts").join(script);
    goldenscript::run(&mut Script(TestCluster::new(1, 3, SimConfig::default())), path).unwrap();
}

#[test]
fn a_name_that_both_sides_register_has_one_owner_after_the_heal() {
    run("conflict.txt");
}

#[test]
fn a_name_removed_on_one_side_does_not_come_back_from_the_other() {
    run("removal.txt");
}

#[test]
fn a_lease_lives_wherever_it_is_kept_alive() {
    run("leases.txt");
}

// The commands that a script can use.
#[derive(goldenscript::Command)]
enum ScriptCommand {
    /// cut SIDE…: each side is a list of nodes, as in "2 3".
    Cut(Vec<String>),
    Heal,
    Kill(NodeId),
    Start(NodeId),
    /// Advances time by this many milliseconds.
    Wait(u64),
    Register {
        node: NodeId,
        name: String,
        owner: String,
        #[arg(key)]
        lease: Option<String>,
    },
    Unregister {
        node: NodeId,
        name: String,
    },
    /// Shows the owner according to each node.
    Owners(String),
    Lease {
        node: NodeId,
        id: String,
        ttl: u64,
    },
    Keep {
        node: NodeId,
        id: String,
        /// Acknowledges this many of the losses that were reported.
        #[arg(key)]
        seen: Option<usize>,
    },
    /// Shows the conflict records of a node.
    Conflicts(NodeId),
    /// Shows the events at a node since the last `events`.
    Events(NodeId),
}

struct Script(TestCluster);

impl Runner for Script {
    type Command = Line;

    fn run(&mut self, line: &Line, _: &Context) -> Result<String, Box<dyn Error>> {
        let result = self.execute(ScriptCommand::try_from(line)?)?;
        Ok(if result.is_empty() { line.to_string() } else { format!("{line} ⇒ {result}") })
    }
}

impl Script {
    /// Executes a command, and returns the text that the script shows as its result.
    fn execute(&mut self, command: ScriptCommand) -> Result<String, Box<dyn Error>> {
        let cluster = &mut self.0;
        let result = match command {
            ScriptCommand::Cut(sides) => {
                let side = |nodes: &String| {
                    nodes.split(' ').map(str::parse).collect::<Result<Vec<NodeId>, _>>()
                };
                let sides = sides.iter().map(side).collect::<Result<Vec<_>, _>>()?;
                cluster.partition(&sides.iter().map(Vec::as_slice).collect::<Vec<_>>());
                String::new()
            }
            ScriptCommand::Heal => {
                cluster.heal();
                String::new()
            }
            ScriptCommand::Kill(node) => {
                cluster.kill(node);
                String::new()
            }
            ScriptCommand::Start(node) => {
                cluster.restart(node);
                String::new()
            }
            ScriptCommand::Wait(ms) => {
                cluster.run(ms);
                String::new()
            }

            ScriptCommand::Register { node, name, owner, lease: None } => {
                outcome_text(&cluster.register(node, &name, &owner))
            }
            ScriptCommand::Register { node, name, owner, lease: Some(lease) } => {
                outcome_text(&cluster.register_with(node, &name, &owner, &lease.parse()?))
            }
            ScriptCommand::Unregister { node, name } => {
                outcome_text(&cluster.execute(node, unregister(&name, None)))
            }
            ScriptCommand::Lease { node, id, ttl } => {
                let create =
                    Action::CreateLease { lease: Some(id.parse()?), ttl_ms: ttl, credential: None };
                outcome_text(&cluster.execute(node, create))
            }
            ScriptCommand::Keep { node, id, seen } => {
                let records = cluster.nodes[&node].conflicts(None, seen.unwrap_or(0));
                let seen = records.into_iter().map(|record| record.id).collect();
                let keep = KeepAlive { leases: vec![id.parse()?], seen, ..KeepAlive::default() };
                match cluster.keep_all(node, &keep).remove(0) {
                    Ok(reply) => keep_alive_text(&reply),
                    Err(rejection) => rejection_text(&rejection),
                }
            }

            ScriptCommand::Owners(name) => owners_text(cluster, &name),
            ScriptCommand::Conflicts(node) => {
                list(cluster.nodes[&node].conflicts(None, 100).iter().map(record_text))
            }
            ScriptCommand::Events(node) => {
                let events =
                    std::mem::take(cluster.events.get_mut(&node).ok_or("the node is down")?);
                list(events.iter().flat_map(|event| &event.changes).map(change_text))
            }
        };
        Ok(result)
    }
}

fn list(items: impl Iterator<Item = String>) -> String {
    let items = items.collect::<Vec<_>>();
    if items.is_empty() { "nothing".to_owned() } else { items.join("; ") }
}

fn owners_text(cluster: &TestCluster, name: &str) -> String {
    let nodes = cluster.nodes.keys().zip(cluster.owners(name));
    let owners =
        nodes.map(|(node, owner)| format!("{node}: {}", owner.as_deref().unwrap_or("nobody")));
    owners.collect::<Vec<_>>().join(", ")
}

fn keep_alive_text(reply: &KeepAliveReply) -> String {
    let lost = reply
        .lost
        .iter()
        .map(|record| format!(", lost {} to {}", record.name, record.winner.owner));
    format!("{} ms left{}", reply.expires_in_ms, lost.collect::<String>())
}

fn record_text(record: &ConflictRecord) -> String {
    let seen = if record.acknowledged { " (seen)" } else { "" };
    format!("{}: {} lost to {}{seen}", record.name, record.loser.owner, record.winner.owner)
}

fn outcome_text(outcome: &Outcome) -> String {
    match outcome {
        Outcome::Granted { entry, .. } => format!("granted to {}", entry.holder_text()),
        Outcome::Rejected(rejection) => rejection_text(rejection),
        Outcome::LeaseCreated { ttl_ms, .. } => format!("created, {ttl_ms} ms"),
        Outcome::Ended(when) => format!("ended {when:?}").to_lowercase(),
        other => format!("{other:?}"),
    }
}

fn rejection_text(rejection: &Rejection) -> String {
    match rejection {
        Rejection::NameTaken { current } => format!("taken by {}", current.holder_text()),
        other => format!("{other:?}"),
    }
}

fn change_text(change: &Change) -> String {
    let text = |entry: &Entry, what: &str| format!("{} {what}", entry.holder_text());
    match change {
        Change::Registered { entry, .. } => text(entry, "registered"),
        Change::Updated { entry, .. } => text(entry, "updated"),
        Change::Ended { entry, reason: EndReason::Conflict { .. }, .. } => {
            text(entry, "lost a conflict")
        }
        Change::Ended { entry, reason, .. } => text(entry, &format!("ended ({reason:?})")),
        Change::Joined { entry } => text(entry, "joined"),
        Change::Left { entry, .. } => text(entry, "left"),
        Change::LeaseExpired { lease } => format!("lease {lease} expired"),
        Change::Conflict { record } => format!("record of {}", record.loser.owner),
    }
}
