//! The exact behaviour of the Rust client's semaphore, shards, configuration and local copies.

use std::collections::BTreeMap;
use std::future::{Pending, pending};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use quorate_client::{
    Client, Election, Error, Group, Mode, NameLoss, PermitLoss, RecipeError, Semaphore, Shard,
    Shards, SharedConfig,
};
use serde_json::{Value, json};
use tokio::sync::{oneshot, watch};
use tokio::time::{sleep, timeout};

use super::nodes::{Nodes, until};
use super::simulated;
use crate::machines::{LinkState, lock};

/// Long enough for any handover that does not wait for the TTL of 10 s.
const SECOND: Duration = Duration::from_secs(1);

fn with_client(test: impl AsyncFnOnce(Client)) {
    simulated(async |simulation, process| {
        let nodes = Nodes::new(&simulation, &process, 1).await;
        test(nodes.client_of(&[nodes.url(1)], Mode::Cp)).await;
    });
}

fn semaphore(client: &Client, limit: usize) -> Semaphore {
    Semaphore::new(client, "slots", "worker", limit).unwrap()
}

#[test]
fn waiters_are_served_in_order_and_a_cancelled_waiter_delays_nobody() {
    for limit in [1, 3] {
        with_client(async |client| {
            let semaphore = semaphore(&client, limit);
            let mut permits =
                join_all((0..limit).map(async |_| semaphore.acquire().await.unwrap())).await;
            assert!(semaphore.try_acquire().await.unwrap().is_none());
            for milliseconds in 0..40 {
                assert!(
                    timeout(Duration::from_millis(milliseconds), semaphore.acquire())
                        .await
                        .is_err()
                );
            }
            let mut waiters = Vec::new();
            for _ in 0..5 {
                let semaphore = semaphore.clone();
                waiters.push(tokio::spawn(async move { semaphore.acquire().await.unwrap() }));
                sleep(SECOND / 5).await;
            }
            for waiter in waiters {
                assert!(!waiter.is_finished());
                permits.pop();
                permits.push(timeout(SECOND, waiter).await.unwrap().unwrap());
            }
        });
    }
}

#[test]
fn a_removed_holder_loses_its_permit_and_never_rejoins() {
    for limit in [1, 2] {
        with_client(async |client| {
            let permit = semaphore(&client, limit).acquire().await.unwrap();
            let members = client.all_members("slots/waiters").await.unwrap();
            client.leave("slots/waiters", members[0].holder_text(), None).await.unwrap();
            timeout(4 * SECOND, permit.lost()).await.unwrap();
            sleep(10 * SECOND).await;
            assert!(!permit.is_held());
            assert_eq!(client.all_members("slots/waiters").await.unwrap().items, []);
        });
    }
}

#[test]
fn a_waiter_obeys_the_smallest_limit_ahead_of_it() {
    with_client(async |client| {
        let try_with = async |limit| semaphore(&client, limit).try_acquire().await.unwrap();
        let first = try_with(2).await.unwrap();
        assert!(try_with(1).await.is_none());
        let _second = try_with(3).await.unwrap();
        assert!(try_with(3).await.is_none());
        first.release().await.unwrap();
        let _third = try_with(3).await.unwrap();
        assert!(try_with(3).await.is_some());
    });
}

#[test]
fn the_name_of_a_fair_lock_delays_a_greater_limit_without_failing_it() {
    with_client(async |client| {
        let greater = semaphore(&client, 2);
        let fair = semaphore(&client, 1).acquire().await.unwrap();
        assert!(greater.try_acquire().await.unwrap().is_none());
        let members = client.all_members("slots/waiters").await.unwrap();
        client.leave("slots/waiters", members[0].holder_text(), None).await.unwrap();
        assert!(greater.try_acquire().await.unwrap().is_none());
        drop(fair);
        assert!(timeout(SECOND, greater.acquire()).await.unwrap().is_ok());
    });
}

#[test]
fn a_semaphore_and_a_plain_lock_never_run_side_by_side_unnoticed() {
    with_client(async |client| {
        let election = Election::new(&client, "slots", "plain").unwrap();
        let permit = semaphore(&client, 2).acquire().await.unwrap();
        let plain = election.try_now().await.unwrap();
        assert!(matches!(timeout(SECOND, permit.lost()).await, Ok(PermitLoss::PlainLock { .. })));
        permit.release().await.unwrap();

        assert!(matches!(
            semaphore(&client, 2).acquire().await,
            Err(RecipeError::PlainLock { .. })
        ));
        assert!(semaphore(&client, 1).try_acquire().await.unwrap().is_none());
        plain.resign().await.unwrap();
        let permit = semaphore(&client, 1).acquire().await.unwrap();
        assert_eq!(client.is_current("slots", permit.token()).await, Ok(true));
    });
}

fn pool_of(client: &Client, count: usize) -> Shards {
    Shards::new(client, "pool", "worker", count).unwrap()
}

/// The running handlers of a pool, and the number of handlers that were started.
#[derive(Clone, Default)]
struct Pool(Arc<Mutex<(BTreeMap<usize, usize>, usize)>>);

impl Pool {
    /// Starts a worker, which stops when the result is dropped. Its handlers are slow to stop.
    fn add_worker(&self, client: &Client, worker: usize) -> oneshot::Sender<()> {
        let shards = pool_of(client, 12);
        let pool = self.clone();
        let (stop, stopped) = oneshot::channel();
        let handler = move |shard: Shard| {
            let pool = pool.clone();
            async move {
                assert_eq!(
                    lock(&pool.0).0.insert(shard.index(), worker),
                    None,
                    "two handlers overlap"
                );
                lock(&pool.0).1 += 1;
                shard.stopping().await;
                sleep(SECOND).await;
                assert!(shard.is_held());
                lock(&pool.0).0.remove(&shard.index());
            }
        };
        tokio::spawn(async move { shards.run(handler, stopped).await.unwrap() });
        stop
    }

    /// Returns the share of each worker, and the number of handlers started since the last call.
    async fn state_after(&self, time: Duration) -> ([usize; 5], usize) {
        sleep(time).await;
        let (owners, starts) = &mut *lock(&self.0);
        let shares =
            std::array::from_fn(|worker| owners.values().filter(|owner| **owner == worker).count());
        (shares, std::mem::take(starts))
    }
}

#[test]
fn few_shards_move_and_only_after_their_handlers_have_stopped() {
    with_client(async |client| {
        let pool = Pool::default();
        let mut workers = Vec::new();
        let steps = [
            ([12, 0, 0, 0, 0], 12),
            ([6, 6, 0, 0, 0], 6),
            ([4, 4, 4, 0, 0], 4),
            ([3, 3, 3, 3, 0], 3),
            ([3, 3, 2, 2, 2], 2),
        ];
        for (worker, expected) in steps.into_iter().enumerate() {
            workers.push(pool.add_worker(&client, worker));
            assert_eq!(pool.state_after(7 * SECOND).await, expected);
        }
        drop(workers.remove(0));
        assert_eq!(pool.state_after(2 * SECOND).await, ([0, 3, 3, 3, 3], 3));

        let standing_by = |_| -> Pending<()> { panic!("it has got a shard") };
        pool_of(&client, 16).run(standing_by, sleep(20 * SECOND)).await.unwrap();
        assert_eq!(pool.state_after(2 * SECOND).await, ([0, 3, 3, 3, 3], 0));

        // The loss of one shard restarts only that shard's handler.
        lock(&pool.0).0.remove(&7);
        client.unregister("pool/shards/7", None).await.unwrap();
        assert_eq!(pool.state_after(5 * SECOND).await, ([0, 3, 3, 3, 3], 1));
    });
}

#[test]
fn a_hanging_handler_delays_only_its_shard_or_a_new_count_and_only_for_the_grace_period() {
    for (count, meanwhile) in [(12, 11), (16, 0)] {
        with_client(async |client| {
            let slow = pool_of(&client, count).grace(20 * SECOND);
            let handler = async |shard: Shard| {
                if shard.index() == 0 { pending().await } else { shard.stopping().await }
            };
            tokio::spawn(async move { slow.run(handler, sleep(SECOND)).await });
            sleep(2 * SECOND).await;

            let pool = Pool::default();
            let _worker = pool.add_worker(&client, 0);
            assert_eq!(pool.state_after(18 * SECOND).await.0[0], meanwhile);
            assert_eq!(pool.state_after(2 * SECOND).await.0[0], 12);
        });
    }
}

#[test]
fn c26_a_handler_that_yields_can_save_its_work_and_its_shard_is_claimed_again() {
    with_client(async |client| {
        let pool = Pool::default();
        let _worker = pool.add_worker(&client, 0);
        pool.state_after(7 * SECOND).await;

        // Yields of all shards are no failure, after which the worker would withdraw.
        for index in 0..12 {
            client.ask_to_yield(format!("pool/shards/{index}"), None, false).await.unwrap();
        }
        assert_eq!(pool.state_after(5 * SECOND).await, ([12, 0, 0, 0, 0], 12));
        let description = client.describe("pool").await.unwrap();
        assert!(description.workers[0].meta.get().contains("ready"), "{description:?}");
    });
}

#[test]
fn c26_a_yield_moves_the_members_of_a_membership_lease_but_not_its_names() {
    with_client(async |client| {
        let lease = client.membership_lease(10 * SECOND).await.unwrap();
        let first = lease.id();
        lease.join("web", "a", "{}").await.unwrap();
        lease.register("job", "a", "{}").await.unwrap();
        client.ask_to_yield("job", None, false).await.unwrap();

        assert!(matches!(lease.next_loss().await, NameLoss::Yielded { .. }));
        sleep(SECOND).await;
        assert_eq!(client.whereis("job").await.unwrap().unwrap().lease, Some(first));
        sleep(10 * SECOND).await;
        assert_eq!(client.whereis("job").await.unwrap(), None);
        assert_eq!(client.all_members("web").await.unwrap()[0].lease, Some(lease.id()));
    });
}

#[test]
fn workers_that_become_ready_one_after_the_other_move_no_shard() {
    with_client(async |client| {
        let pool = Pool::default();
        let _first = pool.add_worker(&client, 0);
        sleep(2 * SECOND).await;
        let _second = pool.add_worker(&client, 1);
        assert_eq!(pool.state_after(2 * SECOND).await.0, [6, 6, 0, 0, 0]);
        assert_eq!(pool.state_after(10 * SECOND).await, ([6, 6, 0, 0, 0], 0));
    });
}

#[test]
fn a_healthy_worker_keeps_the_shards_of_workers_that_crash_or_fail() {
    with_client(async |client| {
        let pool = Pool::default();
        let _healthy = pool.add_worker(&client, 0);
        pool.state_after(6 * SECOND).await;
        let sick = pool_of(&client, 12);
        for _ in 0..10 {
            timeout(SECOND, sick.run(|_| pending(), pending::<()>())).await.unwrap_err();
            assert_eq!(pool.state_after(SECOND).await, ([12, 0, 0, 0, 0], 0));
        }

        tokio::spawn(async move { sick.run(|_| sleep(SECOND), pending::<()>()).await });
        assert_eq!(pool.state_after(10 * SECOND).await, ([12, 0, 0, 0, 0], 6));
        // The failing worker gets another try after 30 s, and then after 60 s.
        assert_eq!(pool.state_after(80 * SECOND).await, ([12, 0, 0, 0, 0], 6));
    });
}

#[test]
fn a_brief_failure_of_all_handlers_does_not_hand_the_pool_to_a_crash_loop() {
    for count in [12, 24] {
        with_client(async |client| {
            // Each running handler has a receiver, and fails when a value is sent.
            let database = watch::Sender::new(());
            let handler = |shard: Shard| {
                let mut errors = database.subscribe();
                async move {
                    tokio::select! {
                        _ = errors.changed() => {}
                        () = shard.stopping() => {}
                    }
                }
            };
            let healthy = pool_of(&client, 12);
            let sick = pool_of(&client, count);
            let crash_loop = async {
                loop {
                    sleep(SECOND).await;
                    timeout(SECOND, sick.run(|_| pending(), pending::<()>())).await.unwrap_err();
                }
            };
            let test = async {
                sleep(30 * SECOND).await;
                database.send_replace(());
                sleep(20 * SECOND).await;
                assert_eq!(database.receiver_count(), 12);
            };
            tokio::select! {
                result = healthy.run(handler, test) => result.unwrap(),
                () = crash_loop => {}
            }
        });
    }
}

#[test]
fn a_rollback_takes_the_pool_from_failing_workers_with_another_count() {
    with_client(async |client| {
        let sick = pool_of(&client, 24);
        tokio::spawn(async move { sick.run(async |_| {}, pending::<()>()).await });
        sleep(100 * SECOND).await;
        let pool = Pool::default();
        let _healthy = pool.add_worker(&client, 0);
        assert_eq!(pool.state_after(8 * SECOND).await, ([12, 0, 0, 0, 0], 12));
        assert_eq!(pool.state_after(100 * SECOND).await, ([12, 0, 0, 0, 0], 0));
    });
}

#[test]
fn only_a_few_of_the_waiters_of_one_process_are_in_the_shared_queue() {
    with_client(async |client| {
        let semaphore = semaphore(&client, 2);
        let work = async |_| {
            let permit = semaphore.acquire().await.unwrap();
            assert!(client.all_members("slots/waiters").await.unwrap().len() <= 2 + 18);
            permit.release().await.unwrap();
        };
        join_all((0..50).map(work)).await;
    });
}

#[test]
fn concurrent_updates_are_all_applied_and_reach_a_local_copy() {
    with_client(async |client| {
        let config = SharedConfig::<Value>::new(&client, "settings").unwrap();
        let mut copy = config.watch().await.unwrap();
        assert_eq!(copy.get().unwrap(), None);
        let increment = |old: Option<Value>| {
            json!({
                "count": old.map_or(0, |old| old["count"].as_u64().unwrap()) + 1,
            })
        };
        join_all((0..50).map(async |_| config.update(increment).await.unwrap())).await;
        sleep(SECOND).await;
        // The reader has missed 49 values, and gets the newest one.
        assert_eq!(copy.changed().await.unwrap(), Some(json!({ "count": 50 })));

        assert!(matches!(config.update(|_| json!(7)).await, Err(RecipeError::Json { .. })));
        let in_ap = SharedConfig::new(&client.with_mode(Mode::Ap), "settings").unwrap();
        assert!(matches!(in_ap.update(increment).await, Err(RecipeError::NeedsCp { .. })));
    });
}

#[test]
fn an_update_keeps_the_fields_that_only_other_programs_know() {
    #[derive(serde::Serialize, serde::Deserialize)]
    struct Counter {
        count: u64,
    }

    with_client(async |client| {
        let all = SharedConfig::new(&client, "settings").unwrap();
        all.update(|_| json!({ "count": 1, "other": true })).await.unwrap();
        let counter = SharedConfig::new(&client, "settings").unwrap();
        counter.update(|_| Counter { count: 2 }).await.unwrap();
        assert_eq!(all.get().await.unwrap(), Some(json!({ "count": 2, "other": true })));
    });
}

#[test]
fn an_update_whose_response_is_lost_is_applied_once() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 1).await;
        let client = nodes.client_of(&[nodes.url(1)], Mode::Cp).with_timeout(SECOND);
        let config = SharedConfig::new(&client, "settings").unwrap();
        let responses = (nodes.machine(1).ip(), test.machine().ip());
        let update = config.update(|_| {
            simulation
                .set_links([(responses, LinkState { delay_ms: 5_000, ..LinkState::default() })]);
            json!({ "count": 1 })
        });
        assert!(matches!(update.await, Err(RecipeError::Client(Error::Unknown(_)))));
        simulation.set_links([(responses, LinkState::default())]);
        assert_eq!(config.get().await.unwrap(), Some(json!({ "count": 1 })));
    });
}

#[test]
fn in_cp_a_member_starts_during_an_outage() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 1).await;
        let group = Group::new(&nodes.client_of(&[nodes.url(1)], Mode::Cp), "web").unwrap();
        nodes.kill(1);
        let _member = group.join("a", "{}", 10 * SECOND).await.unwrap();
        nodes.start(1);
        until("it has joined", async || group.members().await.is_ok_and(|all| all.len() == 1))
            .await;
    });
}

#[test]
fn in_ap_a_member_starts_during_an_outage_and_keeps_its_latest_metadata() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 1).await;
        let group = Group::new(&nodes.client_of(&[nodes.url(1)], Mode::Ap), "web").unwrap();
        let lists_only = async |meta: &str| {
            group.members().await.is_ok_and(|all| all.len() == 1 && all[0].meta.as_str() == meta)
        };
        nodes.kill(1);
        assert!(group.try_join("a", "{}", 10 * SECOND).await.is_err());
        group.join("gone", "{}", 10 * SECOND).await.unwrap().leave().await.unwrap();
        let member = group.join("a", "{}", 10 * SECOND).await.unwrap();
        nodes.start(1);
        until("the member has joined", async || lists_only("{}").await).await;

        let typing = r#"{"typing":true}"#;
        member.set_meta(typing).unwrap();
        until("the meta has changed", async || lists_only(typing).await).await;
        nodes.kill(1);
        nodes.start(1);
        until("the member is restored", async || lists_only(typing).await).await;
    });
}
