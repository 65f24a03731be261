//! When the work under a permit or a shard may begin, and when it has to end (protocol H5, H6, H9).

use std::collections::BTreeSet;
use std::future::pending;

use quorate_api::{EndKind, Mode, Page, PastReason};
use quorate_client::{Cause, Client, Election, RecipeError, Semaphore, Shard, Shards};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::interceptor::Handling::{Delay, Ignore, NoSuchRoute, Reject};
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

        // Nobody is ahead of the waiter any longer, but it has no place either.
        let members = client.all_members("slots/waiters").await.unwrap();
        let removed = members.iter().max_by_key(|member| member.token).unwrap();
        client.leave("slots/waiters", removed.holder_text(), None).await.unwrap();
        drop(holders);
        assert!(waiter.await.unwrap().token() > removed.token);
    });
}

#[test]
fn h5_a_free_permit_takes_two_round_trips() {
    for limit in [1, 2] {
        with_one_node(async |nodes, test| {
            let (network, client) = Interceptor::start(nodes, test, Mode::Cp, 1);
            network.set_rule(|_| Delay(500));
            let began = Instant::now();
            let _permit = semaphore(&client, limit).acquire().await.unwrap();
            assert_eq!(began.elapsed().as_millis() / 500, 2);
        });
    }
}

#[test]
fn h5_a_waiter_only_repeats_its_request_and_keeps_its_place_through_failures() {
    with_one_node(async |nodes, test| {
        let (network, client) = Interceptor::start(nodes, test, Mode::Cp, 1);
        let others = semaphore(&nodes.client_of(&[nodes.url(1)], Mode::Cp), 2);
        let holders = [others.acquire().await.unwrap(), others.acquire().await.unwrap()];

        // The response to the first request is lost.
        network.disturb(Delay(60_000), |request| request.is("PUT", "/semaphores/"));
        let own = semaphore(&client, 2);
        let waiter = tokio::spawn(async move { own.acquire().await.unwrap() });
        sleep(SECOND).await;
        let places = client.all_members("slots/waiters").await.unwrap();
        sleep(4 * SECOND).await;
        network.heal();
        sleep(4 * SECOND).await;

        network.take_requests();
        sleep(10 * SECOND).await;
        for request in network.take_requests() {
            assert!(request.is_keep_alive() || request.is("PUT", "&token="), "{request:?}");
        }
        drop(holders);
        let permit = timeout(SECOND, waiter).await.unwrap().unwrap();
        assert_eq!(places.iter().map(|place| place.token).max(), Some(permit.token()));
    });
}

#[test]
fn h5_a_watch_that_lags_behind_the_permit_shows_no_plain_lock() {
    with_one_node(async |nodes, test| {
        let (network, client) = Interceptor::start(nodes, test, Mode::Cp, 1);
        let direct = nodes.client_of(&[nodes.url(1)], Mode::Cp);
        let earlier = semaphore(&direct, 1).acquire().await.unwrap();

        // The watch begins with the earlier holder's name, which is released before the request.
        network.set_rule(|request| if is_watch(request) { Delay(900) } else { Delay(400) });
        let later = semaphore(&client, 2);
        let release = async {
            sleep(SECOND / 5).await;
            earlier.release().await.unwrap();
        };
        let (permit, ()) = tokio::join!(later.acquire(), release);
        let permit = permit.unwrap();
        assert!(timeout(5 * SECOND, permit.lost()).await.is_err());
        assert_eq!(network.take_requests().iter().filter(|it| it.method == "PUT").count(), 1);
    });
}

#[test]
fn h5_a_semaphore_needs_new_servers_and_a_plain_lock_does_not() {
    with_one_node(async |nodes, test| {
        let (network, client) = Interceptor::start(nodes, test, Mode::Cp, 1);
        network.disturb(NoSuchRoute, |request| request.is("PUT", "/semaphores/"));
        let Err(RecipeError::Client(error)) = semaphore(&client, 1).acquire().await else {
            panic!("it has not failed")
        };
        assert_eq!(error.cause(), Some(&Cause::Outdated));
        let _held = Election::new(&client, "slots", "plain").unwrap().campaign().await.unwrap();
    });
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
fn h5_a_permit_ends_with_the_deadline_of_its_lease() {
    for limit in [1, 2] {
        with_one_node(async |nodes, test| {
            let (network, client) = Interceptor::start(nodes, test, Mode::Cp, 1);
            let permit = semaphore(&client, limit).acquire().await.unwrap();
            network.disturb(Ignore, Request::is_keep_alive);
            sleep(8 * SECOND).await;
            assert!(permit.is_held() && permit.remaining() < SECOND);
            timeout(SECOND, permit.lost()).await.unwrap();
            assert!(!permit.is_held());
        });
    }
}

#[test]
fn c23_only_a_release_that_begins_after_the_deadline_is_an_expiry() {
    for (after_ms, resigns, expected) in [
        (8_500, true, EndKind::Release),
        (9_200, true, EndKind::Expiry),
        (9_200, false, EndKind::Expiry),
    ] {
        with_one_node(async |nodes, test| {
            let (network, client) = Interceptor::start(nodes, test, Mode::Cp, 1);
            let held = Election::new(&client, "job", "a").unwrap().campaign().await.unwrap();

            // The server renews the lease, but the holder does not learn of that. Its first
            // attempts to release fail too.
            network
                .set_rule(|request| if request.is_keep_alive() { Delay(60_000) } else { Ignore });
            sleep(SECOND / 1_000 * after_ms).await;
            if resigns {
                held.resign().await.unwrap_err();
            } else {
                drop(held);
            }
            network.heal();
            sleep(4 * SECOND).await;

            let past = client.history("job").await.unwrap().past.remove(0);
            assert_eq!((past.cause.kind, past.reason), (expected, PastReason::LeaseRevoked));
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
