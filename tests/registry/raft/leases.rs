//! Leases of `cp` on three nodes in one process, over real links, disks and clocks (protocol C4 and
//! C5).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_api::{
    Action, Answer, Condition, Consistency, CredentialName, EndTime, FailureReason, KeepAliveReply, LeaseId,
    LeaseStatus, NodeId, Outcome, Page, Query, Refusal, Revision, Token,
};
use quorate_server::internals::flaws::Flaw;
use quorate_server::internals::raft::{Contacts, ForwardRequest, Forwarder, Proposal, RaftConfig, RaftFlaws, Step};
use quorate_server::internals::{CommandFailure, CommandOptions, KeepAlive, Registry};
use tokio::time::Instant;

use super::cluster::{Cluster, command_call, query_call, timing};

/// Long enough for a busy machine between two keep-alives.
const TTL_MS: u64 = 6_000;
/// Generous, because the machine may be busy.
const TIMEOUT: Duration = Duration::from_secs(20);

fn id(text: &str) -> LeaseId {
    text.parse().unwrap()
}

async fn execute(cluster: &Cluster, node: NodeId, action: Action) -> Outcome {
    cluster.nodes[&node].registry.execute(action, &command_call(10_000)).await.unwrap().value
}

fn create(lease: &str, ttl_ms: u64) -> Action {
    Action::CreateLease { lease: Some(id(lease)), ttl_ms, credential: None }
}

fn register(name: &str, owner: &str, lease: &str, condition: Condition) -> Action {
    let (name, owner, meta) = (name.parse().unwrap(), owner.parse().unwrap(), "{}".parse().unwrap());
    Action::Register { name, owner, meta, lease: Some(id(lease)), condition }
}

type KeepAliveResult = Result<KeepAliveReply, Refusal>;

async fn keep_all(cluster: &Cluster, node: NodeId, keep: KeepAlive) -> Result<Vec<KeepAliveResult>, CommandFailure> {
    cluster.nodes[&node].registry.keep_alive(keep, &command_call(10_000)).await.map(|reply| reply.value)
}

async fn keep(cluster: &Cluster, node: NodeId, lease: &str) -> Result<KeepAliveResult, CommandFailure> {
    let keep = KeepAlive { leases: vec![id(lease)], ..KeepAlive::default() };
    keep_all(cluster, node, keep).await.map(|mut kept| kept.pop().unwrap())
}

/// Repeats a keep-alive until it has an answer.
async fn surely_keep(cluster: &Cluster, node: NodeId, lease: &str) -> KeepAliveResult {
    let began = Instant::now();
    loop {
        match keep(cluster, node, lease).await {
            Ok(kept) => return kept,
            Err(failure) => assert!(began.elapsed() < TIMEOUT, "{failure:?}"),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

async fn status(cluster: &Cluster, node: NodeId, lease: &str) -> Result<LeaseStatus, Refusal> {
    let query = Query::Lease { lease: id(lease), page: Page::default() };
    let reply = cluster.nodes[&node].registry.query(query, &query_call(Consistency::Linearizable, 10_000)).await;
    match reply.unwrap().value {
        Answer::Lease(status) => Ok(status),
        Answer::Refused(refusal) => Err(refusal),
        other => panic!("{other:?}"),
    }
}

async fn holder(cluster: &Cluster, node: NodeId, name: &str) -> Option<String> {
    let began = Instant::now();
    loop {
        match cluster.whereis(node, name, Consistency::Linearizable).await {
            Ok(found) => return found,
            Err(reason) => assert!(began.elapsed() < TIMEOUT, "{reason:?}"),
        }
    }
}

/// Returns when the name was first seen free.
async fn when_free(cluster: &Cluster, node: NodeId, name: &str) -> Instant {
    let began = Instant::now();
    while holder(cluster, node, name).await.is_some() {
        assert!(began.elapsed() < TIMEOUT, "{name} is never freed");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Instant::now()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_is_kept_alive_through_any_node_and_its_entries_end_when_keep_alives_stop() {
    let cluster = Cluster::start(3).await;
    cluster.leader().await;
    let made = execute(&cluster, 1, Action::CreateLease { lease: None, ttl_ms: 1_500, credential: None }).await;
    let Outcome::LeaseCreated { lease, ttl_ms: 1_500 } = made else { panic!("{made:?}") };
    let lease = lease.to_string();
    let granted = execute(&cluster, 2, register("x", "a", &lease, Condition::Free)).await;
    // This fails only if the machine stalls for a second and a half.
    if let Outcome::Granted { .. } = granted {
        let mut sent = Instant::now();
        let mut alive = true;
        for node in [1, 2, 3, 1] {
            tokio::time::sleep(Duration::from_millis(300)).await;
            let sending = Instant::now();
            alive = surely_keep(&cluster, node, &lease).await.is_ok();
            assert!(alive || sent.elapsed() >= Duration::from_millis(1_500), "ended early");
            if !alive {
                break;
            }
            sent = sending;
        }
        let freed = when_free(&cluster, 3, "x").await;
        assert!(freed - sent >= Duration::from_millis(1_500) || !alive, "ended after {:?}", freed - sent);
    }
    when_free(&cluster, 3, "x").await;
    assert_eq!(surely_keep(&cluster, 2, &lease).await, Err(Refusal::LeaseExpired));
    assert_eq!(surely_keep(&cluster, 2, "never").await, Err(Refusal::LeaseUnknown));
    assert_eq!(status(&cluster, 1, &lease).await, Err(Refusal::LeaseExpired));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keeping_many_leases_alive_writes_nothing_to_the_log() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let leases = (0..200).map(|at| id(&format!("l{at}"))).collect::<Vec<_>>();
    for lease in &leases {
        let action = Action::CreateLease { lease: Some(lease.clone()), ttl_ms: 60_000, credential: None };
        assert!(matches!(execute(&cluster, 1, action).await, Outcome::LeaseCreated { .. }));
    }
    let before = cluster.nodes[&leader].log_extent().last;
    for node in 1..=3 {
        let bulk = KeepAlive { leases: leases.clone(), ..KeepAlive::default() };
        let kept = keep_all(&cluster, node, bulk).await.unwrap();
        assert!(kept.iter().all(|kept| matches!(kept, Ok(KeepAliveReply { expires_in_ms: 60_000, .. }))), "{kept:?}");
        let mut singly = tokio::task::JoinSet::new();
        for lease in leases.clone() {
            let registry = cluster.nodes[&node].registry.clone();
            let keep = KeepAlive { leases: vec![lease], ..KeepAlive::default() };
            singly.spawn(async move { registry.keep_alive(keep, &command_call(10_000)).await.unwrap().value });
        }
        assert!(singly.join_all().await.iter().all(|kept| kept[0].is_ok()));
    }
    if cluster.nodes[&leader].status().leader == Some(leader) {
        assert_eq!(cluster.nodes[&leader].log_extent().last, before);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_leader_restarts_every_ttl_and_ends_abandoned_leases() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    for (name, lease) in [("kept", "k"), ("left", "l")] {
        execute(&cluster, leader, create(lease, TTL_MS)).await;
        execute(&cluster, leader, register(name, "a", lease, Condition::Free)).await;
    }
    cluster.stop(leader).await;
    let other = leader % 3 + 1;
    let mut sent = Instant::now();
    let began = Instant::now();
    while holder(&cluster, other, "left").await.is_some() {
        assert!(began.elapsed() < TIMEOUT + Duration::from_millis(2 * TTL_MS), "a dead lease lives on");
        let sending = Instant::now();
        let kept = surely_keep(&cluster, other, "k").await;
        assert!(kept.is_ok() || sent.elapsed() >= Duration::from_millis(TTL_MS), "ended early: {kept:?}");
        sent = sending;
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    assert!(began.elapsed() >= Duration::from_millis(TTL_MS) - timing().election_max, "after {:?}", began.elapsed());
    let found = holder(&cluster, other, "kept").await;
    assert!(found.is_some() || sent.elapsed() >= Duration::from_millis(TTL_MS), "ended early");
}

/// Every lease has its full time again, so the next leader needs no notes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_leader_writes_nothing_about_leases_to_the_log() {
    let mut cluster = Cluster::start(3).await;
    let former = cluster.leader().await;
    for lease in ["kept", "left"] {
        execute(&cluster, former, create(lease, 60_000)).await;
    }
    cluster.stop(former).await;
    let leader = cluster.leader().await;
    // This linearizable read waits for the leader's own first entry.
    assert!(status(&cluster, leader, "left").await.unwrap().expires_in_ms > 50_000);
    let log = || (cluster.nodes[&leader].status().term, cluster.nodes[&leader].log_extent().last);
    let before = log();
    assert!(surely_keep(&cluster, leader, "kept").await.is_ok());
    // Long enough for a leader that would write its timers down once a second.
    tokio::time::sleep(Duration::from_millis(1_500)).await;
    let after = log();
    assert!(after == before || after.0 != before.0, "{before:?}, {after:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_entries_of_a_lease_are_shown_with_its_time_and_end_with_its_revocation() {
    let cluster = Cluster::start(3).await;
    cluster.leader().await;
    execute(&cluster, 1, create("l", 60_000)).await;
    execute(&cluster, 2, register("x", "a", "l", Condition::Free)).await;
    for node in 1..=3 {
        let status = status(&cluster, node, "l").await.unwrap();
        assert!((1..=60_000).contains(&status.expires_in_ms), "{status:?}");
        assert_eq!(status.entries.len(), 1);
    }
    let revoke = || Action::RevokeLease { lease: id("l"), by: None };
    assert_eq!(execute(&cluster, 3, revoke()).await, Outcome::Ended(EndTime::Now));
    assert_eq!(holder(&cluster, 1, "x").await, None);
    assert_eq!(execute(&cluster, 3, revoke()).await, Outcome::Ended(EndTime::Before));
    assert_eq!(surely_keep(&cluster, 1, "l").await, Err(Refusal::LeaseExpired));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_holder_finds_a_takeover_at_any_node_and_nobody_else_renews_its_lease() {
    let cluster = Cluster::start(3).await;
    cluster.leader().await;
    let alice = || Some("alice".parse::<CredentialName>().unwrap());
    execute(&cluster, 1, Action::CreateLease { lease: Some(id("l")), ttl_ms: 60_000, credential: alice() }).await;
    execute(&cluster, 1, create("m", 60_000)).await;
    execute(&cluster, 1, register("x", "a", "l", Condition::Free)).await;
    execute(&cluster, 2, register("x", "b", "m", Condition::Takeover)).await;
    let keep_alive = |by: Option<CredentialName>, tokens: Vec<Token>| {
        let keep = KeepAlive { leases: vec![id("l"), id("m")], tokens, by, ..KeepAlive::default() };
        keep_all(&cluster, 3, keep)
    };
    let foreign = keep_alive(Some("bob".parse().unwrap()), Vec::new()).await.unwrap();
    assert_eq!(foreign, [Err(Refusal::LeaseForeign), Err(Refusal::LeaseForeign)]);
    let kept = keep_alive(alice(), vec![Token::Cp(3)]).await.unwrap();
    assert_eq!(kept[1], Err(Refusal::LeaseForeign));
    let kept = kept[0].clone().unwrap();
    assert_eq!((kept.digest, kept.ended), (Default::default(), vec![Token::Cp(3)]));
}

/// Returns how a leader that has just been cut off answers a keep-alive.
async fn cut_off(flaws: RaftFlaws) -> Result<KeepAliveResult, CommandFailure> {
    let flawed = |config: &mut RaftConfig| config.flaws.keep_alive_without_round = true;
    let sound = |_: &mut RaftConfig| {};
    let cluster = Cluster::start_tuned(3, if flaws.keep_alive_without_round { flawed } else { sound }).await;
    let leader = cluster.leader().await;
    execute(&cluster, leader, create("l", 60_000)).await;
    assert!(keep(&cluster, leader, "l").await.is_ok());
    cluster.cut(&[leader]);
    let registry = cluster.nodes[&leader].registry.clone();
    let asked = KeepAlive { leases: vec![id("l")], ..KeepAlive::default() };
    // At once: later the leader knows that it is alone.
    registry.keep_alive(asked, &command_call(2_000)).await.map(|reply| reply.value.into_iter().next().unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_is_cut_off_keeps_no_lease_alive() {
    match cut_off(RaftFlaws::default()).await {
        Err(
            CommandFailure::NotApplied(FailureReason::NoLeader | FailureReason::NoQuorum) | CommandFailure::Unknown(_),
        ) => {}
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_planted_keep_alive_without_a_round_is_answered_by_a_leader_that_is_cut_off() {
    let flaws = RaftFlaws { keep_alive_without_round: true, ..RaftFlaws::default() };
    assert!(matches!(cut_off(flaws).await, Ok(Ok(_))));
}

/// Only a leader may propose an expiry, and no other node can have it proposed (protocol C4).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_expiry_that_another_node_passes_on_is_refused_and_the_lease_lives() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    execute(&cluster, leader, create("l", 60_000)).await;
    // A stopped node whose address and id somebody else uses now.
    let deposed = leader % 3 + 1;
    cluster.stop(deposed).await;
    let links = cluster.stranger(deposed).await;
    let addresses = (1..=3).map(|node| (node, cluster.address(node))).collect::<BTreeMap<_, _>>();
    let contacts = Arc::new(Contacts::default());
    let forwarder = Forwarder::new(links, contacts, move |node| addresses.get(&node).cloned());
    let until = Instant::now() + Duration::from_secs(10);
    for step in [Step::Expire { leases: vec![1] }, Step::Release { lease: 1, entries_max: 1 }] {
        let proposal = Proposal::encode(&step).unwrap();
        let reply = forwarder.ask(leader, &ForwardRequest::Command { proposal }, until).await;
        assert!(matches!(reply, Ok(Err(CommandFailure::NotApplied(_)))), "{step:?}: {reply:?}");
    }
    assert!(surely_keep(&cluster, leader, "l").await.is_ok());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_planted_early_expiry_ends_a_lease_early() {
    let cluster = Cluster::start(1).await;
    cluster.leader().await;
    let created = cluster.flawed(1, &[Flaw::EarlyExpiry]).execute(create("l", 20_000), &command_call(10_000)).await;
    assert_eq!(created.unwrap().value, Outcome::LeaseCreated { lease: id("l"), ttl_ms: 20_000 });
    assert!(keep(&cluster, 1, "l").await.unwrap().is_ok());
    let status = status(&cluster, 1, "l").await.unwrap();
    assert!(status.expires_in_ms <= 10_000, "{status:?}");
}

/// Protocol C5: a lease with very many entries ends over several log entries, and a revoke is
/// answered after the last one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revoke_of_a_lease_with_very_many_entries_is_answered_after_the_last_one() {
    let cluster = Cluster::start(3).await;
    let node = cluster.leader().await % 3 + 1;
    execute(&cluster, node, create("l", 3_600_000)).await;
    let registry = &cluster.nodes[&node].registry;
    let mut before = 0;
    for batch in 0..12 {
        let join = |at: u64| Action::Join {
            group: "g".parse().unwrap(),
            member: format!("{batch}-{at}").parse().unwrap(),
            meta: "{}".parse().unwrap(),
            lease: Some(id("l")),
        };
        let reply = registry.batch((0..1_000).map(join).collect(), &command_call(20_000)).await.unwrap();
        let Revision::Cp(revision) = reply.revision else { panic!("of another mode") };
        before = revision;
    }
    // The node that gets the revoke judges the size by its own table. A follower that is two
    // batches behind would end the lease in one log entry.
    registry.ready(command_call(20_000).deadline).await.unwrap();
    let revoke = || Action::RevokeLease { lease: id("l"), by: None };
    let reply = registry.execute(revoke(), &command_call(20_000)).await.unwrap();
    assert_eq!(reply.value, Outcome::Ended(EndTime::Now));
    // One revision for the end of the lease, then 10,000 entries, then 2,000.
    assert_eq!(reply.revision, Revision::Cp(before + 3));
    assert_eq!(execute(&cluster, node, revoke()).await, Outcome::Ended(EndTime::Before));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_is_bound_to_the_lease_of_another_credential() {
    let cluster = Cluster::start(3).await;
    let node = cluster.leader().await % 3 + 1;
    let alice = || Some("alice".parse::<CredentialName>().unwrap());
    execute(&cluster, node, Action::CreateLease { lease: Some(id("l")), ttl_ms: 60_000, credential: alice() }).await;
    let registry = &cluster.nodes[&node].registry;
    let call = |by| CommandOptions { by, ..command_call(10_000) };
    let bind = || register("x", "a", "l", Condition::Free);
    let bob = call(Some("bob".parse().unwrap()));
    assert_eq!(registry.execute(bind(), &bob).await.unwrap().value, Outcome::Refused(Refusal::LeaseForeign));
    assert_eq!(registry.batch(vec![bind()], &bob).await.unwrap().value, [Outcome::Refused(Refusal::LeaseForeign)]);
    assert!(matches!(registry.execute(bind(), &call(alice())).await.unwrap().value, Outcome::Granted { .. }));
}
