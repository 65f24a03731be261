//! Quorate as a system under test. Each node is a `quorate serve` process of this same program.
//!
//! This file says what each variant of Quorate guarantees, and starts its cluster. The others are:
//!
//! - [`cluster`]: the running cluster, with a method for each fault
//! - [`node`]: one node, and the member of the cluster that runs there
//! - [`faults`]: the faults that the nodes inject into themselves
//! - [`members`]: leadership transfers and membership changes
//! - [`power`]: the heavy writes before a power failure
//! - [`client`]: the referee's operations
//! - [`watch`]: the referee's watches
//! - [`applications`]: locks and a service with the client library, behind [`application_network`]
//! - [`editor`]: an application that looks for late effects of the library's retries
//! - [`checkpointer`]: an application that looks for guarded writes of deposed leaders
//! - [`saver`]: an application that looks for a holder's checkpoint that goes back
//! - [`teller`]: an application that looks for lists and copies with a part of a transaction

mod application_network;
pub mod applications;
mod checkpointer;
pub mod client;
mod cluster;
mod editor;
mod faults;
mod members;
mod node;
mod power;
mod saver;
mod teller;
pub mod watch;

use std::time::Duration;

use async_trait::async_trait;
use quorate_api::{Consistency, Mode, NodeId, Revision};

use self::client::ConsistencyOptions;
use self::cluster::Cluster;
use self::node::{Node, NodeAddresses};
use super::environment::create_dir;
use super::{TestEnvironment, disk, network};
use crate::shared::faults::actions::ActionName;
use crate::shared::faults::active::BrokenLinks;
use crate::shared::system::{Capabilities, Guarantees, Running, System};

/// Maximum number of attempts to start a cluster, because other programs may take its ports.
const STARTS_MAX: usize = 3;
/// Timeout of requests that are not part of the workload.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause between two checks while the referee waits for a node.
const POLL_PERIOD: Duration = Duration::from_millis(50);
/// The ports for clients and for peers, if each node has its own IP address.
const HTTP_PORT: u16 = 7401;
const PEER_PORT: u16 = 7501;

/// The systems `cp` and `ap` and their variants, including those with an injected bug.
pub(super) struct Quorate {
    pub name: String,
    pub mode: Mode,
    pub setting: ClientSetting,
    /// Additional flags for `quorate serve`.
    pub flags: Vec<String>,
    pub environment: TestEnvironment,
}

#[async_trait]
impl System for Quorate {
    fn name(&self) -> &str {
        &self.name
    }

    /// Returns the guarantees of the mode. An injected bug does not change them, or it could not be
    /// detected.
    fn guarantees(&self) -> Guarantees {
        self.setting.guarantees(self.mode)
    }

    fn capabilities(&self) -> Capabilities {
        // In `cp`, a name is lost only by a takeover, which is not a conflict.
        Capabilities {
            conflicts: self.mode == Mode::Ap,
            leader: self.mode == Mode::Cp,
            ..Capabilities::ALL
        }
    }

    fn rules_out(&self, action: ActionName, has_namespaces: bool) -> Option<String> {
        match action {
            ActionName::PowerFailure | ActionName::FillDisk => disk::missing(),
            _ if has_namespaces => network::cannot(action),
            _ => None,
        }
    }

    async fn start(&self, nodes: usize, seed: u64) -> anyhow::Result<Box<dyn Running>> {
        self.start_led_by(1, nodes, seed).await
    }

    async fn start_led_by(
        &self,
        leader: NodeId,
        nodes: usize,
        _seed: u64,
    ) -> anyhow::Result<Box<dyn Running>> {
        let mut starts = 0;
        loop {
            starts += 1;

            // All systems share the network, so it may still have the faults of an earlier run.
            if let Some(network) = &self.environment.network {
                network.set(&BrokenLinks::default()).await?;
            }

            let cluster = self.start_nodes(leader, nodes)?;
            let Err(error) = cluster.wait_until_ready().await else {
                cluster.prepare_applications().await?;
                return Ok(Box::new(cluster));
            };
            if starts == STARTS_MAX || !cluster.nodes.values().any(Node::is_port_taken) {
                return Err(error);
            }

            // This kills the nodes and removes their data, so the next attempt starts afresh.
            drop(cluster);
        }
    }
}

impl Quorate {
    /// Starts the processes of a new cluster, without waiting for them.
    fn start_nodes(&self, leader: NodeId, count: usize) -> anyhow::Result<Cluster> {
        create_dir(&self.environment.dir)?;
        let mut numbers: Vec<NodeId> = (1..=count as NodeId).collect();
        let addresses = self.environment.addresses(&numbers, &[HTTP_PORT, PEER_PORT])?;
        let addresses_of = |number: NodeId| {
            let of_node = &addresses[&number];
            NodeAddresses { http: of_node[0], peer: of_node[1] }
        };

        // The first seed becomes member 1, and leads first. A transfer would distort the run,
        // because a leader that an operator has chosen does not hand over for a minute.
        numbers.swap(0, leader as usize - 1);
        let seeds: Vec<String> =
            numbers.iter().map(|number| addresses_of(*number).peer.to_string()).collect();
        let args = self.serve_args(&seeds);

        let options = self.setting.consistency_options(count);
        let mut cluster = Cluster::new(self.mode, options, self.environment.clone(), count);
        for (member, number) in (1..).zip(numbers) {
            let addresses = addresses_of(number);
            let node = Node::new(number, member, addresses, args.clone(), &self.environment)?;
            node.start(&self.environment)?;
            cluster.nodes.insert(number, node);
        }
        Ok(cluster)
    }

    /// Returns the arguments that all nodes have in common. `seeds` has the peer address of each.
    fn serve_args(&self, seeds: &[String]) -> Vec<String> {
        let mut args =
            ["serve", "--exit-with-stdin", "--count-from-one"].map(str::to_owned).to_vec();

        // The seeds include every node, so there is no existing cluster to wait for.
        args.extend(["--found-after-ms".to_owned(), "0".to_owned()]);
        args.extend(["--seeds".to_owned(), seeds.join(",")]);
        args.extend(["--bootstrap-expect".to_owned(), seeds.len().to_string()]);

        args.extend_from_slice(&self.flags);
        args.push("--enable-faults".to_owned());
        args
    }
}

/// The consistency that the clients request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClientSetting {
    /// The defaults of each mode.
    Default,
    /// Stale reads in `cp`.
    StaleReads,
    /// Quorum reads and writes in `ap`.
    Quorums,
}

impl ClientSetting {
    fn consistency_options(self, nodes: usize) -> ConsistencyOptions {
        let majority = nodes / 2 + 1;
        match self {
            Self::Default => ConsistencyOptions::default(),
            Self::StaleReads => {
                ConsistencyOptions { consistency: Some(Consistency::Stale), acks: None }
            }
            Self::Quorums => ConsistencyOptions {
                consistency: Some(Consistency::Quorum(majority)),
                acks: Some(majority),
            },
        }
    }

    fn guarantees(self, mode: Mode) -> Guarantees {
        let leases = Guarantees { lease_lives: true, lease_ends: true, ..Guarantees::NONE };
        match mode {
            Mode::Cp => Guarantees {
                linearizable: self != Self::StaleReads,
                one_order: true,
                monotonic_reads: true,
                majority: true,
                converges: true,
                ..leases
            },
            Mode::Ap => Guarantees {
                quorum_writes: self == Self::Quorums,
                // Requests that need a majority are not available in a minority.
                available: self != Self::Quorums,
                converges: true,
                records: true,
                reserves: true,
                ..leases
            },
        }
    }
}

/// Returns what a mode guarantees to clients with the default settings.
pub fn default_guarantees(mode: Mode) -> Guarantees {
    ClientSetting::Default.guarantees(mode)
}

/// Returns the number of a revision of `cp`. The revisions of `ap` have no total order, so a
/// history omits them.
fn cp_revision(revision: &Revision) -> Option<u64> {
    match revision {
        Revision::Cp(revision) => Some(*revision),
        Revision::Ap(_) => None,
    }
}
