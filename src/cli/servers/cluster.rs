//! `quorate cluster`: shows the cluster, changes its members, and upgrades it.

use std::collections::BTreeSet;
use std::io::{self, IsTerminal};

use clap::{Args, Subcommand};
use quorate_api::{
    ClusterStatus, Code, DiskStatus, FailureOutcome, LeaderBody, LostTraffic, MemberBody, NodeId,
    NodeStatus, Problem, RemovedBody, SnapshotBody, UpgradeBody, quorum_of, without_reserve, write,
};
use quorate_client::{Call, Cause, Causes, Client, Error};
use quorate_server::node_name;
use serde::Serialize;

use super::{differences, survey};
use crate::cli::Exit;
use crate::cli::connect::{self, Connect};
use crate::cli::output::{Format, plural, print_json, table};

#[derive(Args, Debug)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct ClusterArgs {
    #[command(subcommand)]
    command: Option<ClusterCommand>,
    #[command(flatten)]
    status: StatusArgs,
}

#[derive(Subcommand, Debug)]
enum ClusterCommand {
    /// Shows the servers, their state and the leader (default)
    Status(StatusArgs),
    /// Checks whether a server may be taken down without losing the quorum, writes or locks. The
    /// exit code is 0 only if it may
    CanStop {
        /// The server's node name or id [default: any one server]
        #[arg(value_name = "SERVER", value_parser = node)]
        node: Option<String>,
        #[command(flatten)]
        connect: Connect,
    },
    /// Promotes a learner to a voter, once it has caught up
    #[command(mut_arg("timeout_ms", with_time_for_a_change))]
    Promote {
        /// The server's node name or id
        #[arg(value_name = "SERVER", value_parser = node)]
        node: String,
        #[command(flatten)]
        connect: Connect,
    },
    /// Removes a server permanently. With an empty --data directory, it can rejoin under a new id
    #[command(mut_arg("timeout_ms", with_time_for_a_change))]
    Remove {
        /// The server's node name or id
        #[arg(value_name = "SERVER", value_parser = node)]
        node: String,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        connect: Connect,
    },
    /// Transfers leadership to another server
    #[command(mut_arg("timeout_ms", with_time_for_a_change))]
    Transfer {
        /// The node name or id of the new leader [default: the most suitable server]
        #[arg(value_name = "SERVER", value_parser = node)]
        node: Option<String>,
        #[command(flatten)]
        connect: Connect,
    },
    /// Raises the cluster version, once all servers run a new release. After that, you cannot roll
    /// back to the previous release
    #[command(mut_arg("timeout_ms", with_time_for_a_change))]
    Upgrade {
        #[command(flatten)]
        connect: Connect,
    },
    /// Writes the server's cp table to disk now, so that its log can be compacted
    Snapshot {
        #[command(flatten)]
        connect: Connect,
    },
}

#[derive(Args, Debug)]
struct StatusArgs {
    #[command(flatten)]
    connect: Connect,
}

/// Raises the default timeout, because a change can take a dozen round trips between regions.
fn with_time_for_a_change(timeout: clap::Arg) -> clap::Arg {
    timeout.default_value("15000")
}

fn node(text: &str) -> Result<String, String> {
    match text.parse::<NodeId>() {
        Ok(1..) => Ok(text.to_owned()),
        _ => node_name(text)
            .map_err(|_| "expected a node name, or a node id of 1 or more".to_owned()),
    }
}

/// Returns the id of the member that has this name or id.
async fn id_of(client: &Client, node: &str) -> Result<NodeId, Error> {
    if let Ok(id) = node.parse() {
        return Ok(id);
    }
    let members = client.call(Call::cluster()).await?.nodes;
    members.iter().find(|member| member.name == node).map(|member| member.id).ok_or_else(|| {
        let names =
            members.iter().map(|member| member.name.as_str()).collect::<Vec<_>>().join(", ");
        let detail = format!("there is no server {node}; the members are {names}");
        Error::NotApplied(Causes::of("", Cause::Rejected { code: Code::NodeUnknown, detail }))
    })
}

pub(crate) fn run(args: ClusterArgs) -> anyhow::Result<Exit> {
    match args.command.unwrap_or(ClusterCommand::Status(args.status)) {
        ClusterCommand::Status(StatusArgs { connect }) => show(&connect),
        ClusterCommand::Promote { node, connect } => change(&connect, async |client| {
            client.call(Call::promote_node(id_of(&client, &node).await?)).await
        }),
        ClusterCommand::Remove { node, yes, .. } if !yes && !is_confirmed(&node)? => {
            eprintln!("quorate: nothing was changed");
            Ok(Exit::No)
        }
        ClusterCommand::Remove { node, connect, .. } => change(&connect, async |client| {
            client.call(Call::remove_node(id_of(&client, &node).await?)).await
        }),
        ClusterCommand::CanStop { node, connect } => {
            super::can_stop::run(&connect, node.as_deref())
        }
        ClusterCommand::Transfer { node, connect } => change(&connect, async |client| {
            let to = if let Some(node) = &node { Some(id_of(&client, node).await?) } else { None };
            client.call(Call::transfer_leader(to)).await
        }),
        ClusterCommand::Upgrade { connect } => {
            change(&connect, async |client| client.call(Call::upgrade()).await)
        }
        ClusterCommand::Snapshot { connect } => {
            change(&connect, async |client| client.call(Call::take_snapshot()).await)
        }
    }
}

/// Asks the user at the terminal. Scripts have no terminal, and are not asked.
fn is_confirmed(node: &str) -> io::Result<bool> {
    if !io::stdin().is_terminal() {
        return Ok(true);
    }
    eprint!("Remove server {node} permanently? Its data directory can never be used again. [y/N] ");
    let mut response = String::new();
    io::stdin().read_line(&mut response)?;
    Ok(matches!(response.trim().to_lowercase().as_str(), "y" | "yes"))
}

fn change<T: ChangeResult>(
    connect: &Connect,
    call: impl AsyncFnOnce(Client) -> Result<T, Error>,
) -> anyhow::Result<Exit> {
    let format = connect.format();
    connect::run(
        connect.client().map(|client| async move { Ok(print_change(&call(client).await, format)) }),
    )
}

/// Prints the first endpoint's view of the cluster, and the problems that only other servers know.
fn show(connect: &Connect) -> anyhow::Result<Exit> {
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

/// The result of a cluster change, which is printed as a sentence or as JSON.
trait ChangeResult: Serialize {
    fn describe(&self) -> String;
}

impl ChangeResult for MemberBody {
    fn describe(&self) -> String {
        format!("server {} at {} is a {}", self.id, self.peer, self.role)
    }
}

impl ChangeResult for RemovedBody {
    fn describe(&self) -> String {
        match self.removed.as_str() {
            "before" => format!("server {} was already removed; nothing was done", self.id),
            _ => format!("server {} is removed; its id cannot be used again", self.id),
        }
    }
}

impl ChangeResult for UpgradeBody {
    fn describe(&self) -> String {
        match self.raised {
            true => format!("the cluster has version {} now", self.cluster_version),
            false => format!(
                "the cluster has version {}, and no server supports a newer one",
                self.cluster_version
            ),
        }
    }
}

impl ChangeResult for LeaderBody {
    fn describe(&self) -> String {
        format!("server {} is the leader", self.leader)
    }
}

impl ChangeResult for SnapshotBody {
    fn describe(&self) -> String {
        format!(
            "server {} has written its table to disk, up to log entry {}",
            self.node, self.index
        )
    }
}

fn print_change(result: &Result<impl ChangeResult, Error>, format: Format) -> Exit {
    let error = match result {
        Ok(result) => {
            match format {
                Format::Text => println!("{}", result.describe()),
                Format::Json => print_json(&write::bytes(128, result)),
            }
            return Exit::Yes;
        }
        Err(error) => error,
    };
    let without_majority = "start its other servers, or choose a server that reaches them with \
        --endpoints. If no majority of the servers is left, see `quorate restore --help`";
    let (code, detail) = match error {
        Error::NotApplied(causes) => match causes.first() {
            Cause::Rejected { code, detail } if is_rejection(*code) => (*code, detail),
            _ => return connect::report_with(error, without_majority),
        },
        _ => return connect::report(error),
    };
    match format {
        Format::Text => eprintln!("rejected, {}: {detail}", code.row().text),
        Format::Json => {
            let mut problem = Problem::of(code, Some(FailureOutcome::NotApplied));
            problem.detail = Some(detail);
            problem.retryable = code.is_transient();
            print_json(&write::problem(&problem));
        }
    }
    Exit::No
}

/// Returns whether the code means that the cluster rejected the change itself, as opposed to one
/// server failing to handle the request.
fn is_rejection(code: Code) -> bool {
    matches!(
        code,
        Code::NodeUnknown
            | Code::NodeRemoved
            | Code::NodeUnfit
            | Code::NodeBehind
            | Code::QuorumAtRisk
            | Code::CannotLead
            | Code::ChangeUnderWay
    )
}
