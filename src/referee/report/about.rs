//! A short description of each system, for readers who do not know it.

/// Describes a system. Returns an empty string for systems that supply their own description as a
/// fact.
pub fn about(system: &str) -> &'static str {
    match system {
        "cp" => "Raft: needs a majority",
        "cp-stale" => "Raft with local reads, which may be stale",
        "ap" => "gossip: always responds, converges later",
        "ap-quorum" => "gossip with quorum reads and writes",
        "caspaxos" => "leaderless Paxos: needs a majority",
        "2pc" => "two-phase commit: one unreachable server blocks all writes",
        "3pc" => "three-phase commit: never blocks, so each side decides alone",
        _ => "",
    }
}
