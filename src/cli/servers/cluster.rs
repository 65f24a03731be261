//! `quorate cluster`: shows the cluster, changes its members, and upgrades it.
//!
//! The subcommands that only read are in [`status`] and [`can_stop`]. This file has the *changes*.
//! Each change is one request, whose response is printed as a sentence or as JSON.

use std::io::{self, IsTerminal};

use clap::{Args, Subcommand};
use quorate_api::{
    Code, CodeKind, FailureOutcome, LeaderBody, MemberBody, NodeId, Problem, RemovedBody,
    SnapshotBody, UpgradeBody, write,
};
use quorate_client::{Call, Cause, Causes, Client, Error};
use quorate_server::node_name;
use serde::Serialize;

use super::{can_stop, status};
use crate::cli::Exit;
use crate::cli::connect::{self, Connect};
use crate::cli::output::{Format, print_json};

/// The advice for a change that failed because no server reaches a majority.
const NO_MAJORITY_ADVICE: &str = "start its other servers, or choose a server that reaches them \
    with --endpoints. If no majority of the servers is left, see `quorate restore --help`";
/// The expected size of a change's response in JSON.
const JSON_BYTES: usize = 128;
const HTTP_CONFLICT: u16 = 409;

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
        #[arg(value_name = "SERVER", value_parser = name_or_id)]
        node: Option<String>,
        #[command(flatten)]
        connect: Connect,
    },
    /// Promotes a learner to a voter, once it has caught up
    #[command(mut_arg("timeout_ms", with_time_for_a_change))]
    Promote {
        /// The server's node name or id
        #[arg(value_name = "SERVER", value_parser = name_or_id)]
        node: String,
        #[command(flatten)]
        connect: Connect,
    },
    /// Removes a server permanently. With an empty --data directory, it can rejoin under a new id
    #[command(mut_arg("timeout_ms", with_time_for_a_change))]
    Remove {
        /// The server's node name or id
        #[arg(value_name = "SERVER", value_parser = name_or_id)]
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
        #[arg(value_name = "SERVER", value_parser = name_or_id)]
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
pub(super) fn with_time_for_a_change(timeout: clap::Arg) -> clap::Arg {
    timeout.default_value("15000")
}

/// Validates a node name or a node id.
fn name_or_id(text: &str) -> Result<String, String> {
    if text.parse::<NodeId>().is_ok_and(|id| id >= 1) {
        return Ok(text.to_owned());
    }
    node_name(text).map_err(|_| "expected a node name, or a node id of 1 or more".to_owned())
}

pub(crate) fn run(args: ClusterArgs) -> anyhow::Result<Exit> {
    // Without a subcommand, `quorate cluster` shows the status.
    match args.command.unwrap_or(ClusterCommand::Status(args.status)) {
        ClusterCommand::Status(StatusArgs { connect }) => status::show(&connect),
        ClusterCommand::CanStop { node, connect } => can_stop::run(&connect, node.as_deref()),
        ClusterCommand::Promote { node, connect } => run_change(&connect, async |client| {
            let id = resolve_id(&client, &node).await?;
            client.call(Call::promote_node(id)).await
        }),
        ClusterCommand::Remove { node, yes, connect } => {
            let is_confirmed = yes || confirm_removal(&node)?;
            if !is_confirmed {
                eprintln!("quorate: nothing was changed");
                return Ok(Exit::No);
            }

            run_change(&connect, async |client| {
                let id = resolve_id(&client, &node).await?;
                client.call(Call::remove_node(id)).await
            })
        }
        ClusterCommand::Transfer { node, connect } => run_change(&connect, async |client| {
            let target = match &node {
                Some(node) => Some(resolve_id(&client, node).await?),
                None => None,
            };
            client.call(Call::transfer_leader(target)).await
        }),
        ClusterCommand::Upgrade { connect } => {
            run_change(&connect, async |client| client.call(Call::upgrade()).await)
        }
        ClusterCommand::Snapshot { connect } => {
            run_change(&connect, async |client| client.call(Call::take_snapshot()).await)
        }
    }
}

/// Returns the id of the member that has this name or id.
async fn resolve_id(client: &Client, node: &str) -> Result<NodeId, Error> {
    if let Ok(id) = node.parse() {
        return Ok(id);
    }
    let members = client.call(Call::cluster()).await?.nodes;
    if let Some(member) = members.iter().find(|member| member.name == node) {
        return Ok(member.id);
    }

    // An unknown name is reported in the same way as an unknown id, which the server rejects.
    let names = members.iter().map(|member| member.name.as_str()).collect::<Vec<_>>().join(", ");
    let detail = format!("there is no server {node}; the members are {names}");
    Err(Error::NotApplied(Causes::of("", Cause::Rejected { code: Code::NodeUnknown, detail })))
}

/// Asks the user at the terminal. Scripts have no terminal, and are not asked.
fn confirm_removal(node: &str) -> io::Result<bool> {
    if !io::stdin().is_terminal() {
        return Ok(true);
    }

    eprint!("Remove server {node} permanently? Its data directory can never be used again. [y/N] ");
    let mut response = String::new();
    io::stdin().read_line(&mut response)?;
    Ok(matches!(response.trim().to_lowercase().as_str(), "y" | "yes"))
}

/// Connects to the cluster, sends the request of a change, and prints the result.
fn run_change<T: ChangeResult>(
    connect: &Connect,
    request: impl AsyncFnOnce(Client) -> Result<T, Error>,
) -> anyhow::Result<Exit> {
    let format = connect.format();
    connect::run(connect.client().map(|client| async move {
        let result = match request(client).await {
            Ok(result) => result,
            Err(error) => return Ok(report_failure(&error, format)),
        };
        match format {
            Format::Text => println!("{}", result.describe()),
            Format::Json => print_json(&write::bytes(JSON_BYTES, &result)),
        }
        Ok(Exit::Yes)
    }))
}

/// Prints why a change failed, and returns the exit code.
pub(super) fn report_failure(error: &Error, format: Format) -> Exit {
    let Error::NotApplied(causes) = error else {
        return connect::report(error);
    };
    match causes.first() {
        Cause::Rejected { code, detail } if is_rejection(*code) => {
            print_rejection(*code, detail, format);
            Exit::No
        }
        _ => connect::report_with(error, NO_MAJORITY_ADVICE),
    }
}

/// Returns whether the code means that the cluster rejected the change itself, as opposed to one
/// server failing to handle the request.
fn is_rejection(code: Code) -> bool {
    // A rejection that is only temporary is a deferral, which differs from the deferrals of a
    // single server by its status: the change conflicts with the state of the cluster.
    let row = code.row();
    row.kind == CodeKind::Rejection || row.status == HTTP_CONFLICT
}

pub(super) fn print_rejection(code: Code, detail: &str, format: Format) {
    match format {
        Format::Text => eprintln!("rejected, {}: {detail}", code.row().text),
        Format::Json => {
            let mut problem = Problem::of(code, Some(FailureOutcome::NotApplied));
            problem.detail = Some(detail);
            problem.retryable = code.is_transient();
            print_json(&write::problem(&problem));
        }
    }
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
        let version = self.cluster_version;
        if self.raised {
            format!("the cluster has version {version} now")
        } else {
            format!("the cluster has version {version}, and no server supports a newer one")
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
