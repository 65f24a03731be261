//! `quorate cluster can-stop`: tells a script whether it may take a server down.
//!
//! The command asks every server directly. One server's view of its peers is a second or two old,
//! and a script may have stopped the previous machine more recently than that.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use quorate_api::{ClusterStatus, NodeId, NodeStatus, PeerState, quorum_of, write};
use quorate_client::{Client, ServerReport};
use serde::Serialize;

use super::survey;
use crate::cli::Exit;
use crate::cli::connect::{self, Connect};
use crate::cli::output::{Format, print_json};

/// The result of the command, and its JSON.
#[derive(Serialize)]
struct StopVerdict {
    can_stop: bool,
    /// The number of voters that would still be ready.
    remaining: usize,
    quorum: usize,
    /// One sentence for each voter that the quorum cannot count on.
    problems: Vec<String>,
}

pub(crate) fn run(connect: &Connect, node: Option<&str>) -> anyhow::Result<Exit> {
    connect::run(
        connect.client().map(|client| async move { Ok(check(connect, &client, node).await) }),
    )
}

async fn check(connect: &Connect, client: &Client, node: Option<&str>) -> Exit {
    let first = match survey::ask_all(client).await {
        Ok(mut statuses) => statuses.swap_remove(0),
        Err(exit) => return exit,
    };
    let advertised = first.voters().filter_map(|voter| voter.http.as_ref());
    let urls = connect.urls().into_iter().chain(advertised.cloned()).collect::<BTreeSet<_>>();
    let clients = urls.iter().filter_map(|url| connect.client_of(url).ok()).collect::<Vec<_>>();
    let reports = join_all(clients.iter().map(Client::survey_ready)).await.concat();
    let statuses = reports.iter().filter_map(|report| report.status.clone().ok());
    let of_cluster = statuses.filter(|status| status.cluster == first.cluster);
    let mut ready = of_cluster.map(|status| (status.node, status)).collect::<BTreeMap<_, _>>();

    // The first server may be partitioned, and know only former members.
    let latest = ready.values().max_by_key(|status| status.applied).unwrap_or(&first).clone();
    let target = latest
        .nodes
        .iter()
        .find(|member| node == Some(&member.name) || node == Some(&member.id.to_string()));
    match (node, target) {
        (Some(node), None) => {
            let names = latest.nodes.iter().map(|member| member.name.as_str()).collect::<Vec<_>>();
            eprintln!("quorate: there is no server {node}; the members are {}", names.join(", "));
            return Exit::No;
        }
        (_, Some(target)) => drop(ready.remove(&target.id)),
        (None, None) => {}
    }

    let others = latest.voters().filter(|voter| Some(*voter) != target).collect::<Vec<_>>();
    let problems =
        others.iter().filter_map(|voter| find_problem(voter, &ready, &reports)).collect::<Vec<_>>();
    // Without a name, the worst case is that a healthy voter stops.
    let remaining = (others.len() - problems.len()).saturating_sub(usize::from(target.is_none()));
    let quorum = quorum_of(latest.voters().count());
    let verdict = StopVerdict { can_stop: remaining >= quorum, remaining, quorum, problems };
    match connect.format() {
        Format::Json => print_json(&write::bytes(128, &verdict)),
        Format::Text => {
            print_verdict(&verdict, target.map_or("one more server", |target| &target.name))
        }
    }
    if verdict.can_stop { Exit::Yes } else { Exit::No }
}

/// Returns why a quorum of the ready servers cannot count on a voter, if it cannot.
fn find_problem(
    voter: &NodeStatus,
    ready: &BTreeMap<NodeId, ClusterStatus>,
    reports: &[ServerReport],
) -> Option<String> {
    let NodeStatus { id, name, http, .. } = voter;
    if !ready.contains_key(id) {
        let report = reports.iter().find(|report| Some(&report.endpoint) == http.as_ref());
        let cause = report.and_then(|report| {
            Some(format!(" ({}: {})", report.server, report.status.as_ref().err()?))
        });
        // A ready server has a quorum, without which no member can be removed.
        let is_removable =
            !ready.is_empty() && matches!(voter.state, PeerState::Down | PeerState::Unknown);
        let advice = match is_removable {
            true => format!(
                "bring it back or, if it is gone permanently, run `quorate cluster remove {id}`"
            ),
            false => "see its log or, if this machine reaches it at another URL, add that URL to \
                --endpoints"
                .to_owned(),
        };
        return Some(format!("{name} is not ready{}: {advice}", cause.unwrap_or_default()));
    }
    ready.values().find_map(|observer| {
        let seen = observer.nodes.iter().find(|node| node.id == *id)?;
        // Only a peer that responds directly reports whether it is sure. Two followers may reach
        // each other only through the server that is about to stop.
        let reason =
            seen.rejected.as_deref().unwrap_or("check its disk, and the network between the two");
        (!seen.is_healthy() || seen.sure.is_none())
            .then(|| format!("server {} cannot rely on {name}: {reason}", observer.node))
    })
}

fn print_verdict(
    StopVerdict { can_stop, remaining, quorum, problems }: &StopVerdict,
    target: &str,
) {
    let word = if *can_stop { "yes" } else { "no" };
    println!(
        "{word}: without {target}, {remaining} of the voters would be ready, and the quorum is \
         {quorum}"
    );
    for problem in problems {
        println!("{problem}");
    }
    if !can_stop && problems.is_empty() {
        println!("a cluster needs three voters to survive the loss of one: add servers first");
    }
}
