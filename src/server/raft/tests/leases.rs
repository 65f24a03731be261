//! Leases of `cp` over real TCP and disks: a lease with very many entries.

use std::time::Duration;

use quorate_api::{Action, DeleteOutcome, Outcome, Revision};

use crate::internals::raft::Timing;
use crate::registry::Registry;
use crate::tests::clusters::raft::{Cluster, command_call};
use crate::tests::clusters::raft_leases::{create, execute, id};

/// Protocol C5: a lease with very many entries is released over several log entries, and a
/// revocation returns after the last of them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revoking_a_large_lease_returns_after_its_last_entry_is_released() {
    // The nodes share two threads, so one's long step silences another. That must not cause an
    // election, which would leave the outcome of a batch unknown.
    let cluster = Cluster::start_tuned(3, |config| {
        let [heartbeat, election_min, election_max] = [1, 2, 4].map(Duration::from_secs);
        config.timing = Timing { heartbeat, election_min, election_max };
    })
    .await;
    let node = cluster.leader().await % 3 + 1;
    execute(&cluster, node, create("l", 3_600_000)).await;
    let registry = &cluster.nodes[&node].registry;

    // Bind 12,000 members to the lease. One log entry releases at most 10,000.
    let mut before = 0;
    for batch in 0..12 {
        let join = |at: u64| Action::Join {
            group: "g".parse().unwrap(),
            member: format!("{batch}-{at}").parse().unwrap(),
            meta: "{}".parse().unwrap(),
            lease: Some(id("l")),
        };
        let reply =
            registry.batch((0..1_000).map(join).collect(), &command_call(20_000)).await.unwrap();
        let Revision::Cp(revision) = reply.revision else { panic!("of another mode") };
        before = revision;
    }

    // The node that gets the revoke judges the size by its own table. A follower that is two
    // batches behind would end the lease in one log entry.
    registry.ready(command_call(20_000).deadline).await.unwrap();

    let revoke = || Action::RevokeLease { lease: id("l"), by: None };
    let reply = registry.execute(revoke(), &command_call(20_000)).await.unwrap();
    assert_eq!(reply.value, Outcome::Ended(DeleteOutcome::Now));

    // The revocation takes three revisions: the end of the lease, 10,000 entries, and 2,000.
    assert_eq!(reply.revision, Revision::Cp(before + 3));
    assert_eq!(execute(&cluster, node, revoke()).await, Outcome::Ended(DeleteOutcome::Before));
}
