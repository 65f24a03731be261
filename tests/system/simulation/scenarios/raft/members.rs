//! Adding and removing nodes while the cluster runs.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_api::{Consistency, FailureReason, NodeId, Role};
use quorate_server::internals::clusters::raft::{
    ChangeResult, Cluster, addition, change, change_members, command_call,
};
use quorate_server::internals::raft::{ClusterMember, RaftConfig};
use quorate_server::internals::{
    CommandFailure, MembershipChange, MembershipOutcome, MembershipRejection,
};
use tokio::time::Instant;

use super::{start, start_tuned};
use crate::scenarios::simulated;

fn voters(cluster: &Cluster, at: NodeId) -> BTreeSet<NodeId> {
    cluster.nodes[&at].membership().borrow().voters()
}

fn removed_nodes(cluster: &Cluster, at: NodeId) -> BTreeSet<NodeId> {
    cluster.nodes[&at].membership().borrow().removed.clone()
}

/// Waits until the condition holds.
async fn until(what: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(30);
    while !condition() {
        assert!(Instant::now() < deadline, "{what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

fn removed(node: NodeId, now: bool) -> ChangeResult {
    Ok(Ok(MembershipOutcome::Removed { node, now }))
}

fn often_snapshot(config: &mut RaftConfig) {
    config.snapshot_every = 1_000_000;
    config.log_kept = 0;
}

#[test]
fn a_node_is_added_promoted_and_removed_through_any_node_and_its_id_never_returns() {
    simulated(async |_, test| {
        let mut cluster = start_tuned(&test, 3, often_snapshot).await;
        let leader = cluster.leader().await;
        let follower = leader % 3 + 1;
        cluster.register(leader, "before", "a").await.unwrap();

        let peer = cluster.newcomer(4).await;
        let member = |role, now| {
            Ok(Ok(MembershipOutcome::Member { node: 4, peer: peer.clone(), role, now }))
        };
        assert_eq!(
            change(&cluster, follower, addition(4, &peer)).await,
            member(Role::Learner, true)
        );
        assert_eq!(
            change(&cluster, leader, addition(4, &peer)).await,
            member(Role::Learner, false)
        );
        let same_name = MembershipChange::Add {
            member: ClusterMember { name: "node-4".into(), ..ClusterMember::new("h:9") },
        };
        for taken in [same_name, addition(5, &peer)] {
            assert!(matches!(
                change(&cluster, follower, taken).await,
                Ok(Err(MembershipRejection::Unfit { .. }))
            ));
        }
        let unknown = Ok(Err(MembershipRejection::Unknown { node: 7 }));
        assert_eq!(
            change(&cluster, follower, MembershipChange::Promote { node: 7 }).await,
            unknown
        );
        assert_eq!(change(&cluster, follower, MembershipChange::Remove { node: 7 }).await, unknown);
        assert_eq!(
            change_members(&cluster, follower, MembershipChange::Promote { node: 4 }).await,
            member(Role::Voter, true)
        );
        assert_eq!(
            change(&cluster, leader, MembershipChange::Promote { node: 4 }).await,
            member(Role::Voter, false)
        );
        // The new node serves requests and knows the leader, like any other node.
        assert_eq!(
            cluster.whereis(4, "before", Consistency::Linearizable).await,
            Ok(Some("a".into()))
        );
        assert_eq!(voters(&cluster, 4), [1, 2, 3, 4].into());

        assert_eq!(
            change(&cluster, 4, MembershipChange::Remove { node: follower }).await,
            removed(follower, true)
        );
        assert_eq!(
            change(&cluster, leader, MembershipChange::Remove { node: follower }).await,
            removed(follower, false)
        );
        let gone = Ok(Err(MembershipRejection::Removed { node: follower }));
        assert_eq!(change(&cluster, 4, MembershipChange::Promote { node: follower }).await, gone);

        // A node that restarts from a snapshot, without the earlier log, also knows of the removal.
        let rest =
            [1, 2, 3, 4].into_iter().filter(|node| *node != follower).collect::<Vec<NodeId>>();
        for node in &rest {
            assert_eq!(
                cluster.whereis(*node, "before", Consistency::Linearizable).await,
                Ok(Some("a".into()))
            );
            cluster.nodes[node]
                .take_snapshot(Instant::now() + Duration::from_secs(20))
                .await
                .unwrap();
        }
        cluster.stop(follower).await;
        for node in &rest {
            cluster.stop(*node).await;
        }
        for node in &rest {
            cluster.restart(*node).await;
        }
        let again = change_members(&cluster, rest[0], addition(follower, "127.0.0.1:9")).await;
        assert!(matches!(again, Ok(Ok(MembershipOutcome::Member { node: 5, .. }))), "{again:?}");
        for node in rest {
            until("a restarted node knows who was removed", || {
                removed_nodes(&cluster, node) == [follower].into()
            })
            .await;
        }
    });
}

#[test]
fn a_follower_does_not_forward_the_removal_of_another_node() {
    simulated(async |_, test| {
        let cluster = start(&test, 3).await;
        let leader = cluster.leader().await;
        let follower = leader % 3 + 1;
        let victim = (leader + 1) % 3 + 1;
        let remove = MembershipChange::Remove { node: victim };
        let reply = cluster.nodes[&follower].registry.change(remove, &command_call(8_000)).await;
        assert_eq!(
            reply,
            Err(CommandFailure::NotApplied(FailureReason::NotLeader { leader: Some(leader) }))
        );
        assert_eq!(
            (removed_nodes(&cluster, leader), voters(&cluster, leader)),
            ([].into(), [1, 2, 3].into())
        );
    });
}

#[test]
fn a_change_that_would_lose_the_majority_is_rejected_but_a_dead_node_can_be_removed() {
    simulated(async |_, test| {
        let mut cluster = start(&test, 3).await;
        let leader = cluster.leader().await;
        let dead = leader % 3 + 1;
        let live = (leader + 1) % 3 + 1;
        cluster.stop(dead).await;
        // The node is considered unreachable after two election timeouts.
        tokio::time::sleep(Duration::from_millis(1_500)).await;
        let outcome = change_members(&cluster, live, MembershipChange::Remove { node: live }).await;
        assert_eq!(outcome, Ok(Err(MembershipRejection::QuorumAtRisk { voters: 2, in_reach: 1 })));
        let outcome =
            change_members(&cluster, live, MembershipChange::Lead { node: Some(live) }).await;
        assert_eq!(outcome, Ok(Ok(MembershipOutcome::Leads { node: live })));
        assert_eq!(
            change_members(&cluster, live, MembershipChange::Remove { node: dead }).await,
            removed(dead, true)
        );
        let newcomer = cluster.newcomer(4).await;
        change_members(&cluster, leader, addition(4, &newcomer)).await.unwrap().unwrap();
        change_members(&cluster, leader, MembershipChange::Promote { node: 4 })
            .await
            .unwrap()
            .unwrap();
        for node in [4, leader] {
            assert_eq!(
                change_members(&cluster, live, MembershipChange::Remove { node }).await,
                removed(node, true)
            );
        }
        let last = change_members(&cluster, live, MembershipChange::Remove { node: live }).await;
        assert_eq!(last, Ok(Err(MembershipRejection::QuorumAtRisk { voters: 0, in_reach: 0 })));
        assert!(cluster.register(live, "alone", "a").await.is_ok());
    });
}

#[test]
fn leadership_moves_to_the_chosen_node_and_a_removed_leader_hands_over_first() {
    simulated(async |_, test| {
        let cluster = start(&test, 3).await;
        let leader = cluster.leader().await;
        let successor = leader % 3 + 1;
        let third = (leader + 1) % 3 + 1;
        let asked =
            change_members(&cluster, third, MembershipChange::Lead { node: Some(successor) }).await;
        assert_eq!(asked, Ok(Ok(MembershipOutcome::Leads { node: successor })));
        assert_eq!(cluster.leader().await, successor);
        let asked =
            change_members(&cluster, successor, MembershipChange::Lead { node: None }).await;
        assert!(
            matches!(asked, Ok(Ok(MembershipOutcome::Leads { node })) if node != successor),
            "{asked:?}"
        );

        let leader = cluster.leader().await;
        let outcome =
            change_members(&cluster, leader, MembershipChange::Remove { node: leader }).await;
        assert!(
            matches!(outcome, Ok(Ok(MembershipOutcome::Removed { .. })) | Err(_)),
            "{outcome:?}"
        );
        let others = (1..=3).filter(|node| *node != leader).collect::<Vec<_>>();
        for node in &others {
            until("the leader is removed", || removed_nodes(&cluster, *node) == [leader].into())
                .await;
        }
        assert!(others.contains(&cluster.leader_among(&others).await));
        assert!(cluster.register(others[0], "after", "a").await.is_ok());
    });
}

#[test]
fn concurrent_changes_through_all_nodes_are_serialised() {
    simulated(async |_, test| {
        let mut cluster = start(&test, 3).await;
        cluster.leader().await;
        for id in 4..=6 {
            cluster.newcomer(id).await;
        }
        let add = |node: NodeId| (node, addition(node, &cluster.address(node)));
        let four = add(4);
        let five = add(5);
        let six = add(6);
        // One of the changes is requested twice.
        let calls = [&four, &five, &six, &four]
            .into_iter()
            .zip([1, 2, 3, 2])
            .map(|((_, wanted), through)| change_members(&cluster, through, wanted.clone()));
        for outcome in futures_util::future::join_all(calls).await {
            assert!(
                matches!(outcome, Ok(Ok(MembershipOutcome::Member { role: Role::Learner, .. }))),
                "{outcome:?}"
            );
        }
        let calls = [
            (1, MembershipChange::Promote { node: 4 }),
            (2, MembershipChange::Promote { node: 5 }),
            (3, MembershipChange::Remove { node: 6 }),
            (1, MembershipChange::Lead { node: Some(2) }),
        ];
        let calls =
            calls.into_iter().map(|(through, wanted)| change_members(&cluster, through, wanted));
        for outcome in futures_util::future::join_all(calls).await {
            assert!(matches!(outcome, Ok(Ok(_))), "{outcome:?}");
        }
        for node in 1..=5 {
            until("all changes are made", || {
                voters(&cluster, node) == [1, 2, 3, 4, 5].into()
                    && removed_nodes(&cluster, node) == [6].into()
            })
            .await;
        }
    });
}

#[test]
fn the_next_leader_finishes_an_interrupted_change() {
    simulated(async |_, test| {
        for pause_ms in [0, 3, 100] {
            let cluster = start(&test, 4).await;
            let leader = cluster.leader().await;
            let others = (1..=4).filter(|node| *node != leader).collect::<Vec<_>>();
            let victim = others[2];
            let registry = cluster.nodes[&leader].registry.clone();
            let asked = tokio::spawn(async move {
                registry
                    .change(MembershipChange::Remove { node: victim }, &command_call(5_000))
                    .await
            });
            tokio::time::sleep(Duration::from_millis(pause_ms)).await;
            cluster.partition(&[leader]);
            // Avoid the removed node. If the change committed before the partition, that node is
            // never notified.
            let next = others[0];
            let beside = others[1];
            until("those that stay have another leader", || {
                let seen = [next, beside].map(|node| cluster.nodes[&node].status().leader);
                seen[0] == seen[1] && seen[0].is_some_and(|seen| seen != leader)
            })
            .await;
            // The change was either completed or never begun.
            until("joint consensus has ended", || {
                let membership = cluster.nodes[&next].membership().borrow().clone();
                !membership.is_joint()
            })
            .await;
            // If the partitioned node reported success, the change must have been applied.
            if let Ok(Ok(Ok(MembershipOutcome::Removed { .. }))) = asked.await {
                until("the acknowledged change is applied", || {
                    removed_nodes(&cluster, next) == [victim].into()
                })
                .await;
            }
            let outcome =
                change_members(&cluster, next, MembershipChange::Remove { node: victim }).await;
            assert!(matches!(outcome, Ok(Ok(MembershipOutcome::Removed { .. }))), "{outcome:?}");
        }
    });
}
