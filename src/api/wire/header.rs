//! The names of the headers that answers have.

/// The id of the server's cluster. In a request, the id of the cluster that the client expects.
pub const CLUSTER_ID: &str = "quorate-cluster-id";
pub const MODE: &str = "quorate-mode";
pub const NODE: &str = "quorate-node";
/// The revision of the state that the answer is from.
pub const REVISION: &str = "quorate-revision";
/// `ap`: how many of the known peers are reachable: `2/3`.
pub const PEERS: &str = "quorate-peers";
/// `ap`: `true`, or `false` if the answer may lack entries that are alive.
pub const SURE: &str = "quorate-sure";
/// Writes with more than one ack: how many nodes have the write, of how many asked for: `1/2`.
pub const ACKS: &str = "quorate-acks";
/// The time since this node last heard from all peers (`ap`) or from the leader (`stale` reads).
pub const STALENESS_MS: &str = "quorate-staleness-ms";

/// Parses two numbers like `2/3`.
pub fn parse_share(text: &str) -> Option<(usize, usize)> {
    let (have, of) = text.split_once('/')?;
    Some((have.parse().ok()?, of.parse().ok()?))
}
