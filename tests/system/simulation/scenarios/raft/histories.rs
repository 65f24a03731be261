//! A node compares each leader's log with the entries that it knows to be committed (protocol T9).

use std::time::Duration;

use openraft::EntryPayload;
use openraft::entry::RaftEntry;
use openraft::raft::AppendEntriesRequest;
use quorate_server::internals::net::Purpose;
use quorate_server::internals::raft::{LogEntry, LogId, TypeConfig, Vote, rpc};
use tokio::time::sleep;

use super::start;
use crate::scenarios::simulated;

#[test]
fn t9_a_node_rejects_a_leader_that_contradicts_a_committed_entry_unless_it_is_deposed() {
    simulated(async |_, test| {
        let mut cluster = start(&test, 3).await;
        cluster.leader().await;
        for name in ["a", "b"] {
            cluster.register(3, name, "o").await.unwrap();
        }
        sleep(Duration::from_secs(1)).await;
        cluster.stop(1).await;
        cluster.stop(2).await;
        let committed = cluster.nodes[&3].insight().applied.unwrap();
        let term = committed.committed_leader_id().term;
        let index = committed.index();

        // A node that rejects a leader closes the connection without a response.
        let leader = cluster.outsider(1).await;
        let is_rejected = async |request: &AppendEntriesRequest<TypeConfig>| {
            let mut connection =
                leader.dial(3, &cluster.address(3), Purpose::Replication).await.unwrap();
            connection.writer.send(&rpc::encode_append(request)).await.unwrap();
            connection.reader.recv().await.is_err()
        };
        let id = LogId::new_term_index;
        let after = |term, index| AppendEntriesRequest {
            vote: Vote::new_committed(100, 1),
            prev_log_id: Some(id(term, index)),
            entries: Vec::new(),
            leader_commit: None,
        };
        let replacement = LogEntry::new(id(term + 1, index), EntryPayload::Blank);

        for contradiction in [
            after(term + 1, index - 1),
            after(term + 1, index),
            after(term - 1, index),
            after(term - 1, index + 1),
            AppendEntriesRequest { entries: vec![replacement], ..after(term, index - 1) },
            AppendEntriesRequest { leader_commit: Some(id(term + 1, index)), ..after(term, index) },
        ] {
            assert!(is_rejected(&contradiction).await, "{contradiction}");
        }
        for consistent in [after(term, index - 1), after(term, index), after(term + 1, index + 1)] {
            assert!(!is_rejected(&consistent).await, "{consistent}");
        }

        // An earlier leader may have entries that a later one has overwritten.
        let vote = Vote::new_committed(99, 1);
        assert!(!is_rejected(&AppendEntriesRequest { vote, ..after(term + 1, index) }).await);
    });
}
