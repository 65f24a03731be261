//! Watches of `cp` over real links and disks, which are resumed on other nodes.

use std::collections::BTreeMap;

use quorate_api::{
    Action, Change, Condition, EndReason, Entry, Holder, LeaseId, Meta, NodeId, Outcome, Reply, Revision, WatchEvent,
    WatchFrom,
};
use quorate_server::internals::flaws::Flaw;
use quorate_server::internals::{CommandFailure, Registry};
use test_support::clusters::raft::{Cluster, command_call};
use test_support::clusters::raft_watches::{Reader, begin, fold, names, next, number, revision};

async fn write(cluster: &Cluster, through: NodeId, at: u64) -> Result<Reply<Outcome>, CommandFailure> {
    let name = format!("n{}", at % 50);
    let action = match at % 5 {
        4 => Action::Unregister { name: format!("n{}", (at - 2) % 50).parse().unwrap(), token: None },
        _ => {
            let meta = format!("{{\"at\":{at}}}").parse().unwrap();
            let (name, owner) = (name.parse().unwrap(), "a".parse().unwrap());
            Action::Register { name, owner, meta, lease: None, condition: Condition::Free }
        }
    };
    cluster.nodes[&through].registry.execute(action, &command_call(6_000)).await
}

/// A reader moves from node to node as the nodes that serve it die in the middle of their messages.
async fn a_reader_follows_through_leader_deaths(flaws: Vec<Flaw>) -> Result<(), String> {
    let mut cluster = Cluster::start(3).await;
    let (mut reader, mut acknowledged) = (Reader { flaws, ..Reader::default() }, BTreeMap::new());
    let mut at = 0;
    for _ in 0..2 {
        let leader = cluster.leader().await;
        let mut watch = reader.watch(&cluster.nodes[&leader]).await;
        for dead in [None, Some(leader)] {
            if let Some(dead) = dead {
                for _ in 0..15 {
                    let message = next(&mut watch).await.expect("the node goes on");
                    reader.take(message);
                }
                cluster.stop(dead).await;
            }
            for _ in 0..30 {
                at += 1;
                let nodes = cluster.nodes.keys().copied().collect::<Vec<_>>();
                let through = nodes[at as usize % nodes.len()];
                let Ok(reply) = write(&cluster, through, at).await else { continue };
                if let Outcome::Granted { entry, .. } | Outcome::Held { entry } = reply.value {
                    acknowledged.insert(number(&reply.revision), entry);
                }
            }
        }
        drop(watch);
        cluster.restart(leader).await;
    }
    let last = revision(&cluster.nodes[&1]).await;
    for node in cluster.nodes.values() {
        // A few events at each node.
        let until = (reader.position + 20).min(last);
        reader.read_until(node, until).await;
    }
    reader.read_until(&cluster.nodes[&2], last).await;
    reader.verdict(last, &acknowledged)?;
    let mut state = BTreeMap::new();
    reader.events.iter().for_each(|event| fold(&mut state, event));
    let found = names(&cluster.nodes[&3]).await;
    assert_eq!(state.into_values().collect::<Vec<_>>(), found, "the events lead to another state");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_revision_is_sent_once_and_in_order_although_leaders_and_the_readers_nodes_die() {
    a_reader_follows_through_leader_deaths(Vec::new()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_planted_drop_on_resume_is_found_out() {
    let why = a_reader_follows_through_leader_deaths(vec![Flaw::DropOnResume]).await.unwrap_err();
    assert!(why.contains("was due") || why.contains("received up to"), "{why}");
}

/// Each lease ends in one revision with all of its entries. A reader that is cut off after each
/// message, and resumes elsewhere, sees every end once and completely.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reader_never_resumes_in_the_middle_of_a_leases_end() {
    const LEASES: usize = 10;
    const BOUND: usize = 1_000;
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let registry = &cluster.nodes[&leader].registry;
    let lease = |at: usize| format!("lease-{at}").parse::<LeaseId>().unwrap();
    for at in 0..LEASES {
        let create = Action::CreateLease { lease: Some(lease(at)), ttl_ms: 600_000, credential: None };
        registry.execute(create, &command_call(10_000)).await.unwrap();
        let join = |member| Action::Join {
            group: format!("group-{at}").parse().unwrap(),
            member: format!("member-{member}").parse().unwrap(),
            meta: Meta::empty(),
            lease: Some(lease(at)),
        };
        let reply = registry.batch((0..BOUND).map(join).collect(), &command_call(20_000)).await.unwrap();
        assert!(reply.value.iter().all(|outcome| matches!(outcome, Outcome::Granted { .. })));
    }
    let mut position = revision(&cluster.nodes[&leader]).await;
    for at in 0..LEASES {
        let revoke = Action::RevokeLease { lease: lease(at), by: None };
        registry.execute(revoke, &command_call(10_000)).await.unwrap();
    }
    for at in 0..LEASES {
        let node = &cluster.nodes[&(at as u64 % 3 + 1)];
        let mut watch = begin(node, WatchFrom::Resume(Revision::Cp(position).into()), false).await.unwrap();
        let (event, next_position) = loop {
            let message = next(&mut watch).await.unwrap();
            match message.event {
                WatchEvent::Change(event) => break (event, message.position.unwrap()),
                WatchEvent::Progress { .. } => {}
                other => panic!("{other:?}"),
            }
        };
        assert_eq!(event.changes.len(), BOUND, "{at}");
        let group = format!("group-{at}").parse().unwrap();
        assert!(event.changes.iter().all(|change| matches!(
            change,
            Change::Left { entry: Entry { holder: Holder::Member(left, _), .. }, reason: EndReason::LeaseRevoked }
                if *left == group
        )));
        assert_eq!(number(&next_position.revision), position + 1);
        position += 1;
    }
}
