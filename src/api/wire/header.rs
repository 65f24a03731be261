//! The names of Quorate's own HTTP headers.
//!
//! Most are response headers, which say who responded and how far the result can be trusted. They
//! carry the fields of [`Provenance`](crate::Provenance). Those from [`EPOCH`] on are request
//! headers, and [`CLUSTER_ID`] is used in both directions.

/// The id of the server's cluster. In a request, the id of the cluster that the client expects.
pub const CLUSTER_ID: &str = "quorate-cluster-id";
/// The registry that handled the request: `cp` or `ap`.
pub const MODE: &str = "quorate-mode";
/// The node id of the responding server.
pub const NODE: &str = "quorate-node";
/// The revision of the state that the response reflects.
pub const REVISION: &str = "quorate-revision";
/// `ap`: how many of the other voters are reachable, for example `1/2`.
pub const PEERS: &str = "quorate-peers";
/// `ap`: `true`, or `false` if the response may omit live entries.
pub const SURE: &str = "quorate-sure";
/// The number of servers that have a write and the number requested, for example `1/2`. Present if
/// the client asked, with the parameter `w`, for more than one server.
pub const ACKS: &str = "quorate-acks";
/// `ap`, if a name was granted: `true`, or `false` if no other server confirmed that it was free.
pub const RESERVED: &str = "quorate-reserved";
/// The time since this node last heard from all peers (`ap`) or from the leader (`stale` reads).
pub const STALENESS_MS: &str = "quorate-staleness-ms";
/// `cp`, if a lease was created or renewed: its [incarnation](crate::LeaseEpoch::incarnation).
pub const INCARNATION: &str = "quorate-incarnation";
/// In the request of a write under a lease: a [`LeaseEpoch`](crate::LeaseEpoch).
pub const EPOCH: &str = "quorate-epoch";
/// `cp`, in a write that ends a name: `expiry` says that the holder cleans up after its deadline.
pub const CAUSE: &str = "quorate-cause";
/// In the request for a name or a permit: the milliseconds for which it waits in the queue.
pub const WAIT: &str = "quorate-wait";
/// In the request of a watch: `true` asks for `heartbeat` events. It is a header because older
/// servers reject unknown parameters.
pub const HEARTBEATS: &str = "quorate-heartbeats";
/// `cp`, in a query or a watch: `true` includes hidden members, and leases that linger.
pub const HIDDEN: &str = "quorate-hidden";
/// `cp`, in a query: whether to return large metadata. By default, only lookups do.
pub const LARGE_META: &str = "quorate-large-meta";
/// In the request of a list: `true` asks for all pages in one response, from one revision in `cp`.
pub const WHOLE: &str = "quorate-whole";
/// In the request of a list of entries or of a watch: `true` asks for the whole list, or for the
/// state, in [rows](crate::rows).
pub const ROWS: &str = "quorate-rows";

/// Parses the value of [`PEERS`] or [`ACKS`], such as `1/2`, into `(part, total)`.
pub fn parse_share(text: &str) -> Option<(usize, usize)> {
    let (part, total) = text.split_once('/')?;
    Some((part.parse().ok()?, total.parse().ok()?))
}
