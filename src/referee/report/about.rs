//! Half a sentence on each system, for readers who have never heard of it.

/// Says what a system is; nothing of one that is not in `--systems`.
pub fn about(system: &str) -> &'static str {
    match system {
        "cp" => "Raft: refuses without a majority",
        "etcd" => "Raft: needs a majority",
        "cp-stale" | "etcd-stale" => "Raft, reads at any server: may be out of date",
        "ap" => "gossip: always answers, agrees later",
        "ap-quorum" => "gossip, asks a majority each time",
        "zookeeper" => "ZAB: needs a majority",
        "erlang-global" => "OTP's names: each side of a cut goes on alone",
        "erlang-global-overlap" => "OTP's names, where sides of a cut may overlap",
        "erlang-global-redial" => "OTP's names, and somebody who dials lost servers again",
        "erlang-pg" => "OTP's groups: each side of a cut goes on alone",
        "postgresql" => "one database: no answer where it is out of reach",
        "postgresql-2pc" => "two-phase commit over three databases: all have to agree",
        "caspaxos" => "Paxos without a leader: refuses without a majority",
        "2pc" => "two-phase commit: all must agree, so one lost server stops all",
        "3pc" => "three-phase commit: nobody waits, so two sides decide alone",
        _ => "",
    }
}
