//! The bodies of `/v1/faults`: faults that a test injects between nodes, and at a node's disk.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::model::ident::NodeId;

/// The faults that are injected at a node: for each peer, and for its disk.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Faults {
    #[serde(default)]
    pub peers: BTreeMap<NodeId, PeerFaults>,
    #[serde(default, skip_serializing_if = "DiskFault::is_none")]
    pub disk: DiskFault,
}

/// The fault of a node's disk. It holds back each sync of the log and the snapshots of `cp`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct DiskFault {
    /// Makes each sync wait until the fault ends.
    #[serde(default)]
    pub hang: bool,
    /// At most 60,000.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(maximum = 60_000))]
    pub sync_delay_ms: u64,
}

impl DiskFault {
    fn is_none(&self) -> bool {
        *self == Self::default()
    }
}

/// The faults between a node and one peer.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct PeerFaults {
    #[serde(default)]
    pub outgoing: LinkFault,
    #[serde(default)]
    pub incoming: LinkFault,
}

/// The fault of one direction of a link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct LinkFault {
    /// Drops everything. Bytes of open streams arrive after the fault, as TCP would send them
    /// again.
    #[serde(default)]
    pub drop: bool,
    /// At most 60,000.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(maximum = 60_000))]
    pub delay_ms: u64,
    /// The share of lost frames, from 0 to 1. A lost frame arrives 200 ms late, as TCP would send
    /// it again.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(minimum = 0, maximum = 1))]
    pub loss: f64,
}
