//! `quorate cluster status`.

use std::collections::BTreeSet;

use quorate_api::{
    ClusterStatus, DiskStatus, LostTraffic, NodeStatus, quorum_of, without_reserve, write,
};

use super::{differences, survey};
use crate::cli::Exit;
use crate::cli::connect::{self, Connect};
use crate::cli::output::{Format, plural, print_json, table};

/// Prints the first endpoint's view of the cluster, and the problems that only other servers know.
pub(super) fn show(connect: &Connect) -> anyhow::Result<Exit> {
    connect::run(connect.client().map(|client| async move {
        let mut statuses = match survey::ask_all(&client).await {
            Ok(statuses) => statuses,
            Err(exit) => return Ok(exit),
        };
        survey::ask_other_members(&client, &mut statuses).await;
        let status = with_leaders_stalls(&statuses);
        let differences = differences::find(&statuses);
        match connect.format() {
            Format::Json => print_json(&write::bytes(512, &status)),
            Format::Text => print_cluster(&status, &statuses),
        }
        for difference in &differences {
            eprintln!(
                "{}: {}",
                if difference.is_harmful { "warning" } else { "note" },
                difference.text
            );
        }
        warn_about_open_peer_ports(&statuses);

        let voters = status.voters().count();
        let stalled = status.voters().any(|voter| voter.replication_stalled_ms.is_some());
        let healthy = status.voters().filter(|voter| voter.is_healthy()).count();
        let cannot_commit = stalled && healthy < quorum_of(voters);
        Ok(if status.leader.is_none() || status.suspended.is_some() || cannot_commit {
            Exit::NotDone
        } else if differences.iter().any(|difference| difference.is_harmful) {
            Exit::No
        } else {
            Exit::Yes
        })
    }))
}

fn warn_about_open_peer_ports(statuses: &[ClusterStatus]) {
    let open = statuses.iter().filter(|it| it.settings.iter().any(|it| it.open_peer_port));
    let names = Vec::from_iter(open.filter_map(|it| Some(it.member(it.node)?.name.as_str())));
    if !names.is_empty() {
        eprintln!(
            "warning: anyone who reaches the peer port of {} can join, and so bypass \
             --credentials: give all servers --peer-cert, --peer-key, --peer-ca and \
             --cluster-key-file",
            names.join(", ")
        );
    }
}

/// Returns the first status, with the stalls of replication, which only the leader measures.
fn with_leaders_stalls(statuses: &[ClusterStatus]) -> ClusterStatus {
    let mut status = statuses[0].clone();
    if let Some(leader) = statuses.iter().find(|other| Some(other.node) == status.leader) {
        for node in &mut status.nodes {
            node.replication_stalled_ms =
                leader.member(node.id).and_then(|seen| seen.replication_stalled_ms);
        }
        status.failure_tolerance = status.failure_tolerance.map(|_| status.spare_voters() as u64);
    }
    status
}

/// Prints one server's status, and the limits that any of the servers has reached.
fn print_cluster(status: &ClusterStatus, all: &[ClusterStatus]) {
    let leader = match status.leader {
        Some(id) => format!("leader {id}"),
        None if status.quorum => "no leader".to_owned(),
        None => format!("server {} cannot reach a majority", status.node),
    };
    let cluster = &status.cluster;
    let version = status.cluster_version;
    println!(
        "cluster {cluster}, version {version}, seen from server {} ({})",
        status.node, status.release
    );
    if version > 0 && status.nodes.iter().all(|node| node.version > Some(version)) {
        println!(
            "all servers support a newer version: when you no longer need to roll back, run \
             quorate cluster upgrade"
        );
    }
    if let Some(reason) = &status.suspended {
        println!("this server is not serving requests: {reason}");
    }
    let ClusterStatus { cp, ap, term, applied, committed, .. } = status;
    if status.disk.full && *term == 0 {
        println!(
            "cp: not started on this server, because its disk is full; ask another server about cp"
        );
    } else {
        println!("cp: {leader}, term {term}, applied {applied} of {committed} committed");
        // Without a leader, nothing shows that the voters can commit.
        if let Some(tolerance) = status.leader.and(status.failure_tolerance) {
            let voters = status.voters().count();
            let healthy = status.healthy_voters().len();
            println!("cp: {healthy} of {voters} voters are healthy, {tolerance} more may fail");
        }
        let log = size(cp.log_bytes);
        println!(
            "cp: {}, {}, {}, log {log}",
            plural(cp.names, "name"),
            plural(cp.members, "member"),
            plural(cp.leases, "lease")
        );
    }
    println!(
        "ap: {}, {}, {}, {}, digest {}",
        plural(ap.names, "name"),
        plural(ap.members, "member"),
        plural(ap.leases, "lease"),
        plural(ap.conflicts, "conflict record"),
        ap.digest
    );
    if let Some(line) = explain_unsure(status) {
        println!("{line}");
    }
    for (mode, table) in [("cp", status.memory.cp_table), ("ap", status.memory.ap_table)] {
        if table.has_only_reserve() {
            let used = size(table.used_bytes);
            println!(
                "{mode}: full at {used}, except for its reserve: see who uses it with `quorate \
                 usage`"
            );
        }
    }
    let mut limits = BTreeSet::new();
    for other in all {
        for limit in &other.table_limits {
            if let Some(line) = other.explain_full(limit.mode)
                && limits.insert((limit.mode, &limit.server))
            {
                println!("{line}");
            }
        }
    }
    for link in &status.broken_links {
        // A link that loses everything is listed in both directions.
        if link.lost != LostTraffic::Everything || link.from < link.to {
            println!("{link}");
        }
    }
    println!("disk: {}", disk(&status.disk));
    if status.disk.full {
        println!("disk: full, so cp has stopped on this server; it resumes when you make room");
    } else if status.disk.table_limit_bytes == Some(0) {
        println!("disk: no room for more data in cp on this server: make room on that disk");
    } else if status
        .disk
        .table_limit_bytes
        .is_some_and(|limit| status.memory.cp_table.used_bytes >= without_reserve(limit))
    {
        println!("disk: no room for more data in cp on this server: make room, or delete entries");
    }
    let rows = status.nodes.iter().map(|node| {
        vec![
            node.id.to_string(),
            node.name.clone(),
            node.role.as_str().to_owned(),
            describe_state(status, node),
            node.sure.map_or("-", |is_sure| if is_sure { "sure" } else { "unsure" }).to_owned(),
            node.behind.map_or_else(|| "-".to_owned(), |entries| entries.to_string()),
            node.release.clone().unwrap_or_else(|| "-".to_owned()),
            node.peer.clone(),
            node.http.clone().unwrap_or_default(),
            node.rejected.clone().unwrap_or_default(),
        ]
    });
    println!(
        "{}",
        table(
            &[
                "server", "name", "role", "state", "ap", "behind", "release", "peer", "http",
                "rejected"
            ],
            rows,
        )
    );
}

fn describe_state(status: &ClusterStatus, node: &NodeStatus) -> String {
    let is_unreachable = !node.responds() && status.hears(node.id);
    let state = if is_unreachable { "running, unreachable" } else { node.state.as_str() };
    let disk = node.disk_stalled_ms.map(|ms| ("disk", ms));
    match disk.or(node.replication_stalled_ms.map(|ms| ("replication", ms))) {
        Some((what, ms)) => format!("{state}, {what} stalled for {:.1} s", ms as f64 / 1e3),
        None => state.to_owned(),
    }
}

/// Returns a line that names the unsure nodes and says why, if there are any.
fn explain_unsure(status: &ClusterStatus) -> Option<String> {
    let unsure =
        status.nodes.iter().filter(|node| node.sure == Some(false)).map(|node| node.id.to_string());
    let subject = match &unsure.collect::<Vec<_>>()[..] {
        [] => return None,
        [one] => format!("server {one} is"),
        several => format!("servers {} are", several.join(", ")),
    };
    let reached = status.voters().filter(|node| node.responds()).count();
    let all = status.voters().count();
    let reason = match 2 * reached > all {
        true => "which is normal for 10 s after a start, a pause or a network partition".to_owned(),
        false => format!("with only {reached} of {all} servers reachable"),
    };
    Some(format!(
        "ap: {subject} unsure, {reason}: responses may lack live entries, and http_sd returns 503"
    ))
}

fn disk(disk: &DiskStatus) -> String {
    let room = format!("{} of {} free", size(disk.free_bytes), size(disk.total_bytes));
    match (disk.sync_ms, disk.sync_ms_max) {
        (Some(median), Some(slowest)) => {
            format!("a log write takes {median:.1} ms, the slowest {slowest:.1} ms; {room}")
        }
        _ => format!("no log write in the last 10 seconds; {room}"),
    }
}

/// Formats a number of bytes in a suitable unit.
pub(crate) fn size(bytes: u64) -> String {
    let units = [("GB", 1e9), ("MB", 1e6), ("kB", 1e3)];
    let fits = units.into_iter().find(|(_, unit)| bytes as f64 >= *unit);
    fits.map_or_else(
        || format!("{bytes} bytes"),
        |(name, unit)| format!("{:.1} {name}", bytes as f64 / unit),
    )
}
