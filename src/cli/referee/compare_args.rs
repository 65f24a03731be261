//! The flags of `quorate compare`, as the user typed them.

use std::path::PathBuf;

use clap::Args;
use quorate_input::{list_item, number};
use quorate_referee::{FaultChoice, FaultKind, SCENARIOS};

#[derive(Args, Clone, Debug)]
pub struct CompareArgs {
    /// The systems to compare, separated by commas. Quorate: cp, ap, cp-stale, ap-quorum, cp-agent.
    /// Your own: maelstrom:COMMAND (a node for Maelstrom's lin-kv), maelstrom-broadcast:COMMAND,
    /// FILE.toml (a real server, see docs/guides/your-system.md). Other software: etcd, etcd-stale,
    /// zookeeper, consul, erlang-global, erlang-pg, postgresql. Teaching models: caspaxos
    /// (leaderless Paxos), 2pc (two-phase commit), 3pc (three-phase commit)
    #[arg(
        long,
        visible_alias = "mode",
        value_name = "LIST",
        value_delimiter = ',',
        value_parser = list_item(str::parse::<String>),
        default_value = "cp,ap"
    )]
    pub systems: Vec<String>,
    /// Number of servers in each system
    #[arg(long, default_value_t = 5, value_parser = number::<u16>(1..=15))]
    pub nodes: u16,
    /// How long each system runs [default: 20, or as long as the faults and the systems need]
    #[arg(long, value_name = "N", value_parser = number::<u64>(8..=600))]
    pub seconds_per_system: Option<u64>,
    /// Repeat the workload and faults of the run that had this seed [default: random]
    #[arg(long, value_name = "N")]
    pub seed: Option<u64>,
    #[arg(long, value_name = "LIST", help = faults_help())]
    pub faults: Option<FaultChoice>,
    #[arg(
        long,
        value_name = "NAME|FILE",
        help = format!(
            "Run a scenario with regions and timed steps, from a TOML file (see \
             docs/guides/scenarios.md) or a built-in one: {}",
            scenario_names().join(", ")
        ),
        conflicts_with_all = ["faults", "nodes", "seconds_per_system", "schedule"]
    )]
    pub scenario: Option<String>,
    /// Print a built-in scenario, as a starting point for your own
    #[arg(long, value_name = "NAME", value_parser = scenario_names(), exclusive = true)]
    pub print_scenario: Option<String>,
    /// Repeat the exact faults of another run, from its schedule.json
    #[arg(
        long,
        value_name = "FILE",
        conflicts_with_all = ["faults", "seed", "nodes", "seconds_per_system"]
    )]
    pub schedule: Option<PathBuf>,
    /// How partitions are created: loopback (by the servers themselves), or netns (by the kernel,
    /// between network namespaces; needs Linux and root)
    #[arg(long, value_name = "NET", default_value = "loopback", value_parser = parse_net)]
    pub net: Net,
    /// Total requests per second to each system [default: 200, or 20 if a Maelstrom node takes
    /// part, except for lin-kv under --faults stress; less in a run of several minutes]. For
    /// lin-kv, this is an upper limit
    #[arg(long, value_name = "OPS", value_parser = number::<u32>(1..=5_000))]
    pub rate: Option<u32>,
    /// The directory for the results, which must be on a real disk [default:
    /// quorate-runs/TIME-SEED]
    #[arg(long, value_name = "DIR")]
    pub out: Option<PathBuf>,
    /// Open the HTML report in a browser
    #[arg(long)]
    pub open: bool,
}

fn faults_help() -> String {
    let kinds = FaultKind::ALL.map(FaultKind::as_str).join(", ");
    format!(
        "Comma-separated kinds of fault, which are injected in turn: {kinds}. Use none for no \
         faults, or stress for many short faults that target consensus bugs [default: halves, or \
         stress with maelstrom:COMMAND]"
    )
}

/// Returns the names of the built-in scenarios.
pub(super) fn scenario_names() -> [&'static str; SCENARIOS.len()] {
    SCENARIOS.map(|(name, _)| name)
}

/// The mechanism that creates network partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Net {
    /// The nodes drop the traffic themselves.
    Loopback,
    /// The kernel drops packets between network namespaces.
    Netns,
}

impl Net {
    pub(super) fn has_namespaces(self) -> bool {
        self == Net::Netns
    }

    pub(super) fn as_str(self) -> &'static str {
        match self {
            Net::Loopback => "loopback",
            Net::Netns => "netns",
        }
    }
}

fn parse_net(text: &str) -> Result<Net, String> {
    for net in [Net::Loopback, Net::Netns] {
        if net.as_str() == text {
            return Ok(net);
        }
    }
    Err(format!("unknown --net {text:?}: use loopback or netns"))
}
