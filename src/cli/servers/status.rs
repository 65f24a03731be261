//! `quorate cluster status`: prints the state of the cluster.
//!
//! Most of the output is the view of the first server that responds. All other servers are asked
//! too, because some problems are invisible from one server: settings that differ, the limits of
//! other servers, and replication that has stalled, which only the leader measures.
//!
//! The text has a section for each of the two registries, `cp` (Raft) and `ap` (gossip), then the
//! problems and the disk, and finally a table of the servers. It uses two terms:
//!
//! - A server is *unsure* if its `ap` responses may omit live entries, for example because it
//!   cannot reach a majority.
//! - A registry's *reserve* is the last fifth of its space, in which some writes are rejected.

use std::collections::BTreeSet;

use quorate_api::{ClusterStatus, LostTraffic, NodeStatus, quorum_of, without_reserve, write};

use super::differences::{self, Difference};
use super::survey;
use crate::cli::Exit;
use crate::cli::connect::{self, Connect};
use crate::cli::output::{Format, plural, print_json, table};

/// The expected size of a status in JSON.
const JSON_BYTES: usize = 512;

/// Prints the first endpoint's view of the cluster, and the problems that only other servers know.
pub(super) fn show(connect: &Connect) -> anyhow::Result<Exit> {
    connect::run(connect.client().map(|client| async move {
        let mut statuses = match survey::ask_all(&client).await {
            Ok(statuses) => statuses,
            Err(exit) => return Ok(exit),
        };
        survey::ask_other_members(&client, &mut statuses).await;

        let status = first_status_with_stalls(&statuses);
        match connect.format() {
            Format::Json => print_json(&write::bytes(JSON_BYTES, &status)),
            Format::Text => print_cluster(&status, &statuses),
        }

        let differences = differences::find(&statuses);
        for difference in &differences {
            let severity = if difference.is_harmful { "warning" } else { "note" };
            eprintln!("{severity}: {}", difference.text);
        }
        warn_about_open_peer_ports(&statuses);
        Ok(exit_code(&status, &differences))
    }))
}

/// Returns the first status, with the stalls of replication, which only the leader measures.
fn first_status_with_stalls(statuses: &[ClusterStatus]) -> ClusterStatus {
    let mut status = statuses[0].clone();
    let Some(of_leader) = statuses.iter().find(|other| Some(other.node) == status.leader) else {
        return status;
    };

    for node in &mut status.nodes {
        node.replication_stalled_ms =
            of_leader.member(node.id).and_then(|seen| seen.replication_stalled_ms);
    }

    // A stalled voter is not healthy, so fewer failures may be tolerable than the server reported.
    if status.failure_tolerance.is_some() {
        status.failure_tolerance = Some(status.spare_voters() as u64);
    }
    status
}

fn exit_code(status: &ClusterStatus, differences: &[Difference]) -> Exit {
    // A leader is of no use if its log entries do not reach a quorum.
    let is_stalled = status.voters().any(|voter| voter.replication_stalled_ms.is_some());
    let healthy = status.voters().filter(|voter| voter.is_healthy()).count();
    let cannot_commit = is_stalled && healthy < quorum_of(status.voters().count());

    if status.leader.is_none() || status.suspended.is_some() || cannot_commit {
        Exit::NotDone
    } else if differences.iter().any(|difference| difference.is_harmful) {
        Exit::No
    } else {
        Exit::Yes
    }
}

fn warn_about_open_peer_ports(statuses: &[ClusterStatus]) {
    let mut names = Vec::new();
    for status in statuses {
        if let Some(settings) = &status.settings
            && settings.open_peer_port
            && let Some(server) = status.member(status.node)
        {
            names.push(server.name.as_str());
        }
    }

    if !names.is_empty() {
        eprintln!(
            "warning: anyone who reaches the peer port of {} can join, and so bypass \
             the credentials: give all servers --peer-cert, --peer-key, --peer-ca and \
             --cluster-key-file",
            names.join(", ")
        );
    }
}

/// Prints one server's status as text, with the limits that any of the servers has reached.
fn print_cluster(status: &ClusterStatus, all_statuses: &[ClusterStatus]) {
    print_heading(status);
    print_cp(status);
    print_ap(status);
    print_unsure_servers(status);
    print_full_registries(status, all_statuses);
    print_broken_links(status);
    print_disk(status);
    print_servers(status);
}

fn print_heading(status: &ClusterStatus) {
    let version = status.cluster_version;
    println!(
        "cluster {}, version {version}, seen from server {} ({})",
        status.cluster, status.node, status.release
    );

    let all_support_newer = status.nodes.iter().all(|node| node.version > Some(version));
    if version > 0 && all_support_newer {
        println!(
            "all servers support a newer version: when you no longer need to roll back, run \
             quorate cluster upgrade"
        );
    }
    if let Some(reason) = &status.suspended {
        println!("this server is not serving requests: {reason}");
    }
}

fn print_cp(status: &ClusterStatus) {
    let ClusterStatus { cp, term, applied, committed, .. } = status;
    if status.disk.full && *term == 0 {
        println!(
            "cp: not started on this server, because its disk is full; ask another server about cp"
        );
        return;
    }

    let leader = match status.leader {
        Some(id) => format!("leader {id}"),
        None if status.quorum => "no leader".to_owned(),
        None => format!("server {} cannot reach a majority", status.node),
    };
    println!("cp: {leader}, term {term}, applied {applied} of {committed} committed");

    // Without a leader, nothing shows that the voters can commit.
    if status.leader.is_some()
        && let Some(tolerance) = status.failure_tolerance
    {
        let voters = status.voters().count();
        let healthy = status.healthy_voters().len();
        println!("cp: {healthy} of {voters} voters are healthy, {tolerance} more may fail");
    }

    println!(
        "cp: {}, {}, {}, log {}",
        plural(cp.names, "name"),
        plural(cp.members, "member"),
        plural(cp.leases, "lease"),
        format_size(cp.log_bytes)
    );
}

fn print_ap(status: &ClusterStatus) {
    let ap = &status.ap;
    println!(
        "ap: {}, {}, {}, {}, digest {}",
        plural(ap.names, "name"),
        plural(ap.members, "member"),
        plural(ap.leases, "lease"),
        plural(ap.conflicts, "conflict record"),
        ap.digest
    );
}

/// Names the unsure servers, if there are any, and gives the likely reason.
fn print_unsure_servers(status: &ClusterStatus) {
    let unsure = status.nodes.iter().filter(|node| node.sure == Some(false));
    let ids = unsure.map(|node| node.id.to_string()).collect::<Vec<_>>();
    let subject = match ids.as_slice() {
        [] => return,
        [one] => format!("server {one} is"),
        several => format!("servers {} are", several.join(", ")),
    };

    let reachable = status.voters().filter(|node| node.responds()).count();
    let voters = status.voters().count();
    let has_majority = 2 * reachable > voters;
    let reason = if has_majority {
        "which is normal for 10 s after a start, a pause or a network partition".to_owned()
    } else {
        format!("with only {reachable} of {voters} servers reachable")
    };
    println!(
        "ap: {subject} unsure, {reason}: responses may lack live entries, and http_sd returns 503"
    );
}

fn print_full_registries(status: &ClusterStatus, all_statuses: &[ClusterStatus]) {
    for (mode, registry) in [("cp", status.memory.cp_table), ("ap", status.memory.ap_table)] {
        if registry.has_only_reserve() {
            let used = format_size(registry.used_bytes);
            println!(
                "{mode}: full at {used}, except for its reserve: see who uses it with `quorate \
                 usage`"
            );
        }
    }

    // Several servers may report the limit of the same server, which is printed only once.
    let mut printed = BTreeSet::new();
    for other in all_statuses {
        for limit in &other.table_limits {
            if let Some(line) = other.explain_full(limit.mode)
                && printed.insert((limit.mode, &limit.server))
            {
                println!("{line}");
            }
        }
    }
}

fn print_broken_links(status: &ClusterStatus) {
    for link in &status.broken_links {
        // A link that loses everything is listed in both directions, and one line is enough.
        if link.lost != LostTraffic::Everything || link.from < link.to {
            println!("{link}");
        }
    }
}

fn print_disk(status: &ClusterStatus) {
    let disk = &status.disk;
    let room =
        format!("{} of {} free", format_size(disk.free_bytes), format_size(disk.total_bytes));
    if let (Some(median), Some(slowest)) = (disk.sync_ms, disk.sync_ms_max) {
        println!("disk: a log write takes {median:.1} ms, the slowest {slowest:.1} ms; {room}");
    } else {
        println!("disk: no log write in the last 10 seconds; {room}");
    }

    if disk.full {
        println!("disk: full, so cp has stopped on this server; it resumes when you make room");
        return;
    }

    // Before the disk is full, its free space already limits the size of the `cp` registry.
    let Some(limit) = disk.table_limit_bytes else { return };
    if limit == 0 {
        println!("disk: no room for more data in cp on this server: make room on that disk");
    } else if status.memory.cp_table.used_bytes >= without_reserve(limit) {
        println!("disk: no room for more data in cp on this server: make room, or delete entries");
    }
}

fn print_servers(status: &ClusterStatus) {
    let columns =
        ["server", "name", "role", "state", "ap", "behind", "release", "peer", "http", "rejected"];
    let rows = status.nodes.iter().map(|node| server_row(status, node));
    println!("{}", table(&columns, rows));
}

fn server_row(status: &ClusterStatus, node: &NodeStatus) -> Vec<String> {
    let sureness = match node.sure {
        Some(true) => "sure",
        Some(false) => "unsure",
        None => "-",
    };
    let entries_behind = match node.behind {
        Some(entries) => entries.to_string(),
        None => "-".to_owned(),
    };
    vec![
        node.id.to_string(),
        node.name.clone(),
        node.role.as_str().to_owned(),
        describe_state(status, node),
        sureness.to_owned(),
        entries_behind,
        node.release.as_deref().unwrap_or("-").to_owned(),
        node.peer.clone(),
        node.http.clone().unwrap_or_default(),
        node.rejected.clone().unwrap_or_default(),
    ]
}

fn describe_state(status: &ClusterStatus, node: &NodeStatus) -> String {
    // Gossip reports a server as down if nobody can connect to it, even if it is known to run.
    let is_unreachable = !node.responds() && status.hears(node.id);
    let state = if is_unreachable { "running, unreachable" } else { node.state.as_str() };

    let (what, stalled_ms) = match (node.disk_stalled_ms, node.replication_stalled_ms) {
        (Some(ms), _) => ("disk", ms),
        (None, Some(ms)) => ("replication", ms),
        (None, None) => return state.to_owned(),
    };
    format!("{state}, {what} stalled for {:.1} s", stalled_ms as f64 / 1e3)
}

/// Formats a number of bytes in the largest unit that fits, as in "1.5 MB".
pub(super) fn format_size(bytes: u64) -> String {
    for (unit, unit_bytes) in [("GB", 1e9), ("MB", 1e6), ("kB", 1e3)] {
        if bytes as f64 >= unit_bytes {
            return format!("{:.1} {unit}", bytes as f64 / unit_bytes);
        }
    }
    format!("{bytes} bytes")
}
