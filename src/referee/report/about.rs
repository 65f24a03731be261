//! Half a sentence on each system, for readers who have never heard of it.

/// Says what a system is; nothing of one that says so itself, in a fact.
pub fn about(system: &str) -> &'static str {
    match system {
        "cp" => "Raft: refuses without a majority",
        "cp-stale" => "Raft, reads at any server: may be out of date",
        "ap" => "gossip: always answers, agrees later",
        "ap-quorum" => "gossip, asks a majority each time",
        "caspaxos" => "Paxos without a leader: refuses without a majority",
        "2pc" => "two-phase commit: all must agree, so one lost server stops all",
        "3pc" => "three-phase commit: nobody waits, so two sides decide alone",
        _ => "",
    }
}
