//! The names of the response headers.

/// The id of the server's cluster. In a request, the id of the cluster that the client expects.
pub const CLUSTER_ID: &str = "quorate-cluster-id";
/// The registry that handled the request: `cp` or `ap`.
pub const MODE: &str = "quorate-mode";
/// The node id of the responding server.
pub const NODE: &str = "quorate-node";
/// The revision of the state that the response reflects.
pub const REVISION: &str = "quorate-revision";
/// `ap`: how many of the known peers are reachable, for example `2/3`.
pub const PEERS: &str = "quorate-peers";
/// `ap`: `true`, or `false` if the response may omit live entries.
pub const SURE: &str = "quorate-sure";
/// For writes with `w` above 1: the number of servers that have the write and the number requested,
/// for example `1/2`.
pub const ACKS: &str = "quorate-acks";
/// `ap`, if a name was granted: `true`, or `false` if no other server confirmed that it was free.
pub const RESERVED: &str = "quorate-reserved";
/// The time since this node last heard from all peers (`ap`) or from the leader (`stale` reads).
pub const STALENESS_MS: &str = "quorate-staleness-ms";
/// In the request of a watch: `true` asks for `heartbeat` events. It is a header because older
/// servers reject unknown parameters.
pub const HEARTBEATS: &str = "quorate-heartbeats";

/// Parses two numbers like `2/3`.
pub fn parse_share(text: &str) -> Option<(usize, usize)> {
    let (part, total) = text.split_once('/')?;
    Some((part.parse().ok()?, total.parse().ok()?))
}
