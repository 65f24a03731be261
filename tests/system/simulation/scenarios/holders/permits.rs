//! When the work under a permit or a shard may begin, and when it has to end (protocol H5, H6, H9).

use std::collections::BTreeSet;
use std::future::pending;

use quorate_api::{Mode, Page};
use quorate_client::{Client, Semaphore, Shard, Shards};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::interceptor::Handling::{Delay, Ignore, Reject};
use super::interceptor::{Interceptor, Request};
use super::{SECOND, with_one_node};

fn semaphore(client: &Client, limit: usize) -> Semaphore {
    Semaphore::new(client, "slots", "worker", limit).unwrap()
}

fn is_watch(request: &Request) -> bool {
    request.is("GET", "/watch")
}

#[test]
fn h5_a_view_without_the_waiters_own_join_grants_no_permit() {
    with_one_node(async |nodes, _| {
        let client = nodes.client_of(&[nodes.url(1)], Mode::Cp);
        let semaphore = semaphore(&client, 2);
        let holders = [semaphore.acquire().await.unwrap(), semaphore.acquire().await.unwrap()];
        let waiter = tokio::spawn(async move { semaphore.acquire().await.unwrap() });
        sleep(SECOND / 2).await;

        // The waiter sees an empty queue before a keep-alive reports that it was removed.
        let members = client.all_members("slots/waiters").await.unwrap();
        let removed = members.iter().max_by_key(|member| member.token).unwrap();
        client.leave("slots/waiters", removed.holder_text(), None).await.unwrap();
        drop(holders);
        assert!(waiter.await.unwrap().token() > removed.token);
    });
}

#[test]
fn h5_a_free_permit_takes_two_round_trips_and_one_more_for_the_name() {
    for (limit, round_trips) in [(2, 2), (1, 3)] {
        with_one_node(async |nodes, test| {
            let (network, client) = Interceptor::start(nodes, test, Mode::Cp, 1);
            network.set_rule(|_| Delay(500));
            let began = Instant::now();
            let _permit = semaphore(&client, limit).acquire().await.unwrap();
            assert_eq!(began.elapsed().as_millis() / 500, round_trips);
        });
    }
}

#[test]
fn h5_a_member_without_a_valid_limit_admits_nobody_beside_it() {
    with_one_node(async |nodes, _| {
        let client = nodes.client_of(&[nodes.url(1)], Mode::Cp);
        for meta in ["{}", r#"{"limit":"many"}"#] {
            client.join("slots/waiters", "foreign").meta(meta).send().await.unwrap();
            assert!(semaphore(&client, 5).try_acquire().await.unwrap().is_none(), "{meta}");
        }
    });
}

#[test]
fn h5_a_permit_ends_with_the_earliest_deadline_of_its_entries() {
    for limit in [1, 2] {
        with_one_node(async |nodes, test| {
            let (network, client) = Interceptor::start(nodes, test, Mode::Cp, 1);
            let permit = semaphore(&client, limit).acquire().await.unwrap();

            // With a limit of 1, the permit also has a name, whose lease stays alive.
            let place = client.all_members("slots/waiters").await.unwrap().remove(0);
            let keep_place = format!("{}/keepalive", place.lease.unwrap());
            network.disturb(Ignore, move |request| request.is("POST", &keep_place));
            sleep(8 * SECOND).await;
            assert!(permit.is_held() && permit.remaining() < SECOND);
            timeout(SECOND, permit.lost()).await.unwrap();
            assert!(!permit.is_held());
        });
    }
}

#[test]
fn h6_a_handler_waits_for_a_view_with_its_claim_and_without_another_number_of_shards() {
    with_one_node(async |nodes, test| {
        let (network, client) = Interceptor::start(nodes, test, Mode::Cp, 1);
        let pool = Shards::new(&client, "pool", "worker", 2).unwrap();
        let started = watch::Sender::new(0);
        let handler = |shard: Shard| {
            started.send_modify(|count| *count += 1);
            async move { shard.stopping().await }
        };

        // The worker claims its shards when its view does not show the other claim yet.
        network.disturb(Delay(1_800), is_watch);
        let script = async {
            sleep(SECOND).await;
            let other = client.register("pool/shards/2", "other").meta(r#"{"shards":3}"#);
            other.send().await.unwrap();
            sleep(6 * SECOND).await;
            assert_eq!(*started.borrow(), 0);

            // Each claim has a lease of its own, and the other claim has none.
            let claims = client.names(Page::default()).await.unwrap().items;
            assert_eq!(BTreeSet::from_iter(claims.iter().map(|claim| &claim.lease)).len(), 3);

            client.unregister("pool/shards/2", None).await.unwrap();
            sleep(3 * SECOND).await;
            assert_eq!(*started.borrow(), 2);
        };
        pool.run(handler, script).await.unwrap();
    });
}

#[test]
fn h9_the_watch_of_a_permit_or_of_shards_outlasts_rejections_for_one_ttl() {
    with_one_node(async |nodes, test| {
        let (network, client) = Interceptor::start(nodes, test, Mode::Cp, 2);
        let permit = semaphore(&client, 2).acquire().await.unwrap();
        let pool = Shards::new(&client, "pool", "worker", 1).unwrap();
        let handler = async |shard: Shard| shard.stopping().await;
        let worker = tokio::spawn(async move { pool.run(handler, pending::<()>()).await });

        // The time begins again with each stream that has been open.
        for _ in 0..2 {
            network.heal();
            sleep(2 * SECOND).await;
            network.disturb(Reject, is_watch);
            sleep(9 * SECOND).await;
            assert!(permit.is_held() && !worker.is_finished());
        }
        sleep(6 * SECOND).await;
        assert!(!permit.is_held() && worker.is_finished());

        // A new waiter has nothing to lose, so its error is not delayed.
        assert!(timeout(SECOND, semaphore(&client, 2).acquire()).await.unwrap().is_err());
    });
}
