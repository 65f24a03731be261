//! `cp` under load: new followers, and very many leases and concurrent requests.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::stream::{self, FuturesUnordered};
use quorate_api::{Action, Consistency, LeaseId, NodeId, Page, Query, QueryResult};
use rustix::time::{ClockId, clock_gettime};
use tokio::task::JoinSet;
use tokio::time::{interval, timeout};

use crate::cluster::MembershipChange;
use crate::raft::{RaftRegistry, Timing};
use crate::registry::{KeepAlive, Registry};
use crate::tests::clusters::raft::{Cluster, addition, change_members, command_call, query_call};
use crate::tests::clusters::register;

const TIMEOUT: Duration = Duration::from_secs(60);
/// The performance targets apply to a release build. Without optimisation, the long tests are
/// scaled down, and only show that nothing stalls. At full size they would be slow enough to cause
/// elections.
const IS_OPTIMISED: bool = !cfg!(debug_assertions);
/// The factor by which an optimised build enlarges the long tests.
const SCALE: usize = if IS_OPTIMISED { 10 } else { 1 };

/// Thousands of requests wait just when an election needs the CPU. Each of them once polled for a
/// leader fifty times a second.
#[tokio::test]
async fn requests_that_wait_for_a_leader_use_almost_no_cpu() {
    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }
    // Requests wait for twice the longest election timeout, within which the test has to end.
    const TIMING: Timing =
        Timing { heartbeat: ms(200), election_min: ms(1_500), election_max: ms(3_500) };

    // Isolate a follower, and wait until it has given up on its leader.
    let cluster = Cluster::start_tuned(3, |config| config.timing = TIMING).await;
    let follower = cluster.leader().await % 3 + 1;
    cluster.partition(&[follower]);
    tokio::time::sleep(TIMING.election_max + ms(200)).await;

    // Start the requests first, so that the measurement covers only their waiting.
    let registry = &cluster.nodes[&follower].registry;
    let calls = (0..2_000).map(|at| async move {
        let action = register(&format!("n{at}"), "a");
        registry.execute(action, &command_call(10_000)).await
    });
    let mut calls = calls.collect::<FuturesUnordered<_>>();
    assert!(timeout(ms(300), calls.next()).await.is_err(), "they wait");

    // The nodes and the requests run on this thread.
    let used = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap();
    let before = used();
    assert!(timeout(ms(1_000), calls.next()).await.is_err(), "they wait");
    let cost = used() - before;
    assert!(cost < ms(100), "{cost:?} in a second");
}

/// Runs all requests with the given concurrency.
async fn run_all(calls: impl Iterator<Item = impl Future<Output = ()>>, at_once: usize) {
    stream::iter(calls).buffer_unordered(at_once).for_each(|()| async {}).await;
}

/// All clients in a rack lose power (protocol C5).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: makes 30,000 leases if it is optimised"]
async fn leases_of_a_whole_rack_are_gone_a_second_after_their_time() {
    const COUNT: usize = 3_000 * SCALE;
    const TTL: Duration = Duration::from_secs(60);

    // Avoid elections on a busy machine, because a new leader would reset all leases to their full
    // TTL.
    let cluster = Cluster::start_tuned(3, |config| {
        let election_min = Duration::from_secs(5);
        let election_max = Duration::from_secs(6);
        config.timing = Timing { election_min, election_max, ..Timing::default() };
    });
    let cluster = cluster.await;
    let leader = &cluster.nodes[&cluster.leader().await];
    let registry = &leader.registry;

    // Create the leases, each with one name.
    let lease = |at: usize| format!("l{at}").parse::<LeaseId>().unwrap();
    let make = |at| async move {
        let lease = Some(lease(at));
        let action = Action::CreateLease {
            lease: lease.clone(),
            ttl_ms: TTL.as_millis() as u64,
            credential: None,
        };
        registry.execute(action, &command_call(20_000)).await.unwrap();

        let Action::Register { name, owner, meta, condition, .. } =
            register(&format!("n{at}"), "a")
        else {
            panic!()
        };
        let action = Action::Register { name, owner, meta, lease, condition };
        registry.execute(action, &command_call(20_000)).await.unwrap();
    };
    run_all((0..COUNT).map(make), 256).await;

    // Renew all leases together, so that they have nearly the same deadline.
    let keep = |first| async move {
        let leases = (first..first + 1_000).map(lease).collect();
        let kept = registry
            .keep_alive(KeepAlive { leases, ..KeepAlive::default() }, &command_call(20_000))
            .await;
        assert!(kept.unwrap().value.iter().all(|kept| kept.is_ok()), "ended early");
    };
    run_all((0..COUNT).step_by(1_000).map(keep), COUNT).await;
    let due = Instant::now() + TTL;

    // Poll from shortly before the deadline until no name is left.
    tokio::time::sleep(TTL - Duration::from_secs(1)).await;
    loop {
        let query = Query::Names { page: Page { limit: 1, ..Page::default() } };
        let reply = registry.query(query, &query_call(Consistency::Stale, 5_000)).await.unwrap();
        if matches!(reply.value, QueryResult::Entries { entries, .. } if entries.is_empty()) {
            break;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }

    println!("{COUNT} names were free {:?} after the time of their leases", due.elapsed());
    let guaranteed = Duration::from_secs(if IS_OPTIMISED { 1 } else { 5 });
    assert!(due.elapsed() < guaranteed, "{:?}", due.elapsed());
}

/// Registers `per_second` names each second until the task is aborted, and counts them in
/// `written`.
async fn write(registry: Arc<RaftRegistry>, writer: u64, per_second: u32, written: Arc<AtomicU64>) {
    // The pause between two batches must be much shorter than the time that a follower needs to
    // catch up, which is well below a second. Otherwise no write may fall into that time.
    const BATCH_LEN: u64 = 10 * SCALE as u64;

    let mut ticks = interval(Duration::from_secs(BATCH_LEN) / per_second);
    for batch in 0.. {
        ticks.tick().await;
        let names =
            (0..BATCH_LEN).map(|at| register(&format!("w{writer}-{batch}-{at}"), "a")).collect();
        registry.batch(names, &command_call(20_000)).await.unwrap();
        written.fetch_add(BATCH_LEN, Ordering::Relaxed);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: a million names if it is optimised"]
async fn a_new_follower_gets_a_million_names_while_clients_write() {
    let cluster = Cluster::start_tuned(3, |config| {
        config.timing = Timing::default();
        // These limits cover as many names as the defaults, if each entry has a hundred names.
        config.snapshot_every = 500;
        config.log_kept = 200;
    });
    let mut cluster = cluster.await;
    let leader = cluster.leader().await;
    let registry = cluster.nodes[&leader].registry.clone();

    // Fill the table: a million names in an optimised build.
    let fill = |batch| {
        let names = (0..1_000).map(|at| register(&format!("n{batch:03}-{at:03}"), "a")).collect();
        let registry = &registry;
        async move { drop(registry.batch(names, &command_call(60_000)).await.unwrap()) }
    };
    run_all((0..100 * SCALE).map(fill), 4).await;

    // Four writers add 5,000 names a second in an optimised build, until the log has been purged.
    let written = Arc::<AtomicU64>::default();
    let mut writers = JoinSet::new();
    (0..4).for_each(|writer| {
        drop(writers.spawn(write(registry.clone(), writer, 125 * SCALE as u32, written.clone())))
    });
    tokio::time::sleep(Duration::from_secs(15)).await;
    assert!(
        cluster.nodes[&leader].log_extent().purged.is_some(),
        "the newcomer will need a snapshot"
    );

    // Add a node while the writers continue.
    let began = Instant::now();
    let before = written.load(Ordering::Relaxed);
    let peer = cluster.newcomer(4).await;
    change_members(&cluster, leader, addition(4, &peer)).await.unwrap().unwrap();

    // The promotion is rejected until the new node has nearly all entries.
    while !matches!(
        change_members(&cluster, leader, MembershipChange::Promote { node: 4 }).await,
        Ok(Ok(_))
    ) {
        assert!(began.elapsed() < 10 * TIMEOUT, "the newcomer never catches up");
    }

    // The writers have kept most of their rate, and the new node has both old and new names.
    let took = began.elapsed();
    let more = written.load(Ordering::Relaxed) - before;
    let rate = more * 1_000 / took.as_millis() as u64;
    println!("had it all after {took:.1?}, while {rate} names a second came");
    assert!(rate >= if IS_OPTIMISED { 4_500 } else { 100 }, "{rate} names a second");
    for name in ["n000-000", "n099-999", "w0-0-0"] {
        assert_eq!(cluster.whereis(4, name, Consistency::Linearizable).await, Ok(Some("a".into())));
    }
}

/// Returns the longest gap between two acknowledged writes through this node during a leadership
/// transfer.
async fn pause_of_writes(cluster: &Cluster, through: NodeId, to: NodeId) -> Duration {
    let registry = cluster.nodes[&through].registry.clone();
    let writing = tokio::spawn(async move {
        let began = Instant::now();
        let mut last = Instant::now();
        let mut longest = Duration::ZERO;
        while began.elapsed() < Duration::from_secs(3) {
            if registry.execute(register("n", "a"), &command_call(2_000)).await.is_ok() {
                longest = longest.max(last.elapsed());
                last = Instant::now();
            }
        }
        longest
    });

    // Transfer the leadership while the writes are under way.
    tokio::time::sleep(Duration::from_millis(500)).await;
    change_members(cluster, through, MembershipChange::Lead { node: Some(to) })
        .await
        .unwrap()
        .unwrap();
    writing.await.unwrap()
}

/// After a node restarted, the first request over its dead connection used to be lost, and the
/// cluster had no leader until the next election.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: hands the lead over 20 times"]
async fn leadership_moves_to_a_restarted_node_as_fast_as_to_any_other() {
    let mut cluster = Cluster::start_tuned(3, |config| config.timing = Timing::default()).await;
    let through = cluster.leader().await;
    let mut to = through % 3 + 1;

    let mut plain = Vec::new();
    let mut restarted = Vec::new();
    for _ in 0..10 {
        for (pauses, is_restarted) in [(&mut plain, false), (&mut restarted, true)] {
            if is_restarted {
                cluster.stop(to).await;
                cluster.restart(to).await;
                tokio::time::sleep(Duration::from_secs(2)).await;
            }

            pauses.push(pause_of_writes(&cluster, through, to).await);

            // Alternate between the two other nodes. The three ids add up to 6.
            to = 6 - through - to;
        }
    }

    // Compare the medians.
    plain.sort();
    restarted.sort();
    println!("pauses of writes: {plain:.0?}; after a restart: {restarted:.0?}");
    assert!(restarted[5] < 2 * plain[5] + Duration::from_millis(50));
}
