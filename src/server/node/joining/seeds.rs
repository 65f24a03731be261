//! The messages between a node and its seeds, and the functions that send the requests.
//!
//! A *seed* is a HOST:PORT from `--seeds`, at which a node looks for its cluster. It may stand for
//! one machine (`db-1:7501`), or be a DNS name with the addresses of all machines (`db:7501`).
//!
//! Each exchange has a connection of its own, with one [`SeedRequest`] and one [`SeedResponse`].
//! Neither node needs a node id or a cluster for that. [`ask`] performs one exchange, and returns
//! a [`SeedReply`]: the response together with who sent it. [`survey`] resolves a seed, and asks
//! all of its addresses.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::net::connection::{from_payload, to_payload};
use crate::net::identity::{NO_ID, Purpose};
use crate::net::shared::DialError;
use crate::net::transport::PeerTransport;
use crate::node::config::Config;
use crate::node::identity::{BootstrapProposal, ClusterRecord};

/// The time for a dial and a request, which take five round trips with TLS.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The time that the leader has to dial back and change the membership.
pub const JOIN_TIMEOUT: Duration = Duration::from_secs(10);
/// The time for a DNS lookup. A resolver turns to its second server after five seconds.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(6);

/// Last-resort advice, appended to error messages.
pub const RESTORE_ADVICE: &str =
    "If no majority of the servers is left, see `quorate restore --help`";

/// A request to a seed. The requesting node's name comes from the handshake.
///
/// A node with an empty disk sends it to find a cluster. A member sends it to learn which node runs
/// at an address, and whether that node is in the same cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeedRequest {
    /// The node's *disk id*, a random number that was drawn when its data directory was created.
    pub disk: u64,
    /// The cluster that the node expects: a member's own, or a new node's `--cluster-id`.
    pub cluster: Option<String>,
    /// True if the node asks to replace the member with the same name (`--replace`).
    pub replaces: bool,
    /// True if the node must not be promoted to a voter (`--learner`).
    pub stays_learner: bool,
    /// If set, the node asks the leader to add it, with this peer address.
    pub join_at: Option<String>,
}

/// A seed's response to a [`SeedRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SeedResponse {
    /// No supported version sends this variant. It stays because variants are encoded by position.
    Empty { disk: u64, seeds: Vec<String>, objection: Option<String> },
    /// The requesting node is a member of this cluster.
    Member(ClusterRecord),
    /// The responding node is in a cluster whose leader has this address. If the leader itself
    /// responds, `others` has the addresses of the live members, which a new node must reach too.
    Leader { address: String, others: Vec<String> },
    /// The requesting node must wait, for this reason.
    Wait(String),
    /// The responding node has an empty disk, too.
    Bootstrapping(EmptyNode),
    /// The responding node belongs to another cluster than the one in the request.
    OtherCluster,
}

/// The state of a node with an empty disk. Such nodes exchange their states to agree on a new
/// cluster (protocol T4).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EmptyNode {
    pub disk: u64,
    /// The node's `--seeds`. All nodes of a new cluster must have the same.
    pub seeds: Vec<String>,
    /// The reason why the node must not take part in a bootstrap, if there is one.
    pub objection: Option<String>,
    /// The number of nodes with which it bootstraps a cluster. None means that it only joins.
    pub expected: Option<usize>,
    /// The list of initial members that the node has proposed, or has durably committed to.
    pub proposal: Option<BootstrapProposal>,
}

impl SeedResponse {
    /// Returns the state of the responding node if its disk is empty.
    pub fn empty_node(&self) -> Option<EmptyNode> {
        match self {
            Self::Bootstrapping(node) => Some(node.clone()),
            Self::Empty { .. }
            | Self::Member(_)
            | Self::Leader { .. }
            | Self::Wait(_)
            | Self::OtherCluster => None,
        }
    }
}

/// A response, with the responding node's details from the handshake.
pub struct SeedReply {
    pub name: String,
    /// The random id of the responding process, which shows when two addresses lead to one node.
    pub incarnation: u64,
    /// The highest version that both nodes support.
    pub version: u16,
    pub response: SeedResponse,
}

/// Sends a request to whichever node listens at an address, over a new connection.
pub async fn ask(
    transport: &PeerTransport,
    address: &str,
    question: &SeedRequest,
) -> Result<SeedReply, DialError> {
    let exchange = async {
        let mut connection = transport.dial(NO_ID, address, Purpose::Bootstrap).await?;
        connection.writer.send(&to_payload(question)).await?;
        let response = from_payload(&connection.reader.recv().await?)?;

        Ok(SeedReply {
            name: connection.peer_name,
            incarnation: connection.peer_incarnation,
            version: connection.version,
            response,
        })
    };

    let time_limit = if question.join_at.is_some() { JOIN_TIMEOUT } else { RESPONSE_TIMEOUT };
    match timeout(time_limit, exchange).await {
        Ok(result) => result,
        Err(elapsed) => Err(DialError::Unreachable(elapsed.into())),
    }
}

/// The responses from all addresses of one seed.
#[derive(Default)]
pub struct SeedSurvey {
    /// Each node that has responded, with the address at which its peers can dial it.
    pub nodes: Vec<(String, SeedReply)>,
    /// The addresses without a response, behind which there may be further nodes. If the lookup has
    /// failed, this is the seed itself.
    pub failures: Vec<(String, DialError)>,
}

impl SeedSurvey {
    /// Sorts the results of all addresses into distinct nodes and failures.
    fn from_results(results: Vec<(SocketAddr, Result<SeedReply, DialError>)>) -> Self {
        let responding = results.iter().filter(|(_, result)| result.is_ok());
        let ipv4_responds = responding.clone().any(|(address, _)| address.is_ipv4());
        let ipv6_responds = responding.clone().any(|(address, _)| address.is_ipv6());
        let has_unused_ip_version = |address: SocketAddr| match address {
            SocketAddr::V4(_) => ipv6_responds && !ipv4_responds,
            SocketAddr::V6(_) => ipv4_responds && !ipv6_responds,
        };

        let mut survey = Self::default();
        for (address, result) in results {
            match result {
                // One process may listen on several addresses, and must be counted once.
                Ok(reply) if survey.has_incarnation(reply.incarnation) => {}
                Ok(reply) => survey.nodes.push((address.to_string(), reply)),

                // A name often has addresses of both IP versions, although the nodes listen on only
                // one. A failure in the unused version does not indicate a further node.
                Err(_) if has_unused_ip_version(address) => {}
                Err(error) => survey.failures.push((address.to_string(), error)),
            }
        }
        survey
    }

    fn has_incarnation(&self, incarnation: u64) -> bool {
        self.nodes.iter().any(|(_, reply)| reply.incarnation == incarnation)
    }
}

/// Sends a request to all addresses of a seed at the same time.
pub async fn survey(
    transport: &PeerTransport,
    config: &Config,
    seed: &str,
    question: &SeedRequest,
) -> SeedSurvey {
    let addresses = match resolve(transport, seed).await {
        Ok(addresses) => addresses,
        Err(error) => {
            let failures = vec![(seed.to_owned(), error.into())];
            return SeedSurvey { nodes: Vec::new(), failures };
        }
    };

    let requests = addresses.into_iter().map(async |address: SocketAddr| {
        (address, ask(transport, &address.to_string(), question).await)
    });
    let mut survey = SeedSurvey::from_results(join_all(requests).await);

    // A seed may stand for just one machine. A single response does not prove that, because a DNS
    // name for all machines may have only one address so far. The configuration has to say so too.
    if config.has_seed_for_each_node()
        && let [(address, _)] = survey.nodes.as_mut_slice()
    {
        // Peers should dial this machine by name, because its IP address may change.
        seed.clone_into(address);

        // The addresses that have failed belong to the same machine, and not to further nodes.
        survey.failures.clear();
    }
    survey
}

/// Returns the addresses of a seed, in an order that does not depend on the name server.
async fn resolve(transport: &PeerTransport, seed: &str) -> io::Result<BTreeSet<SocketAddr>> {
    let resolved = timeout(RESOLVE_TIMEOUT, transport.resolve(seed)).await?;
    let addresses = resolved?;
    Ok(addresses.iter().copied().collect())
}
