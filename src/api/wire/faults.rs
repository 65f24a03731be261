//! The bodies of `/v1/faults`, with which a test makes a server simulate a bad network or disk.
//!
//! Each direction of each link has its own fault. For example, this body drops all traffic from the
//! server to node 2, and delays each disk sync by 50 ms:
//!
//! ```text
//! {"peers": {"2": {"outgoing": {"drop": true}}}, "disk": {"sync_delay_ms": 50}}
//! ```

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::model::ident::NodeId;

/// The faults injected at a server: on the link to each peer, and on its disk.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Faults {
    /// The faults by the peer's node id. Links to other peers have none.
    #[serde(default)]
    pub peers: BTreeMap<NodeId, PeerFaults>,
    /// The fault on the server's disk. Absent if there is none.
    #[serde(default, skip_serializing_if = "DiskFault::is_none")]
    pub disk: DiskFault,
}

/// A fault on a server's disk. It delays each sync of the `cp` log and snapshots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct DiskFault {
    /// Blocks each sync until the fault is cleared.
    #[serde(default)]
    pub hang: bool,
    /// The delay added to each sync, at most 60,000 ms.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(maximum = 60_000))]
    pub sync_delay_ms: u64,
}

impl DiskFault {
    fn is_none(&self) -> bool {
        *self == Self::default()
    }
}

/// The faults between a server and one peer.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct PeerFaults {
    /// The fault on traffic from this server to the peer.
    #[serde(default)]
    pub outgoing: LinkFault,
    /// The fault on traffic from the peer to this server.
    #[serde(default)]
    pub incoming: LinkFault,
}

/// The fault of one direction of a link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct LinkFault {
    /// Drops all traffic. Data on open connections arrives once the fault is cleared, as if TCP had
    /// retransmitted it.
    #[serde(default)]
    pub drop: bool,
    /// The added latency, at most 60,000 ms.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(maximum = 60_000))]
    pub delay_ms: u64,
    /// The fraction of frames that are lost, from 0 to 1. A lost frame arrives 200 ms late, as if
    /// TCP had retransmitted it.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(minimum = 0, maximum = 1))]
    pub loss: f64,
}
