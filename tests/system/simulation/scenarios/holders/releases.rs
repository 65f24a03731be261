//! The deletions of a client, and how long it retries them (protocol H4, H12).

use std::time::Duration;

use quorate_api::{LeaseId, Mode, Page};
use quorate_client::{Client, Election, Shard, Shards};
use tokio::time::{Instant, sleep, timeout};

use super::interceptor::Handling::{Ignore, Reset};
use super::interceptor::{Interceptor, Request};
use super::{LONG_TTL, SECOND, with_one_node};
use crate::clients::applications::{ApplicationSettings, RunningApplications};
use crate::scenarios::nodes::{Nodes, until};
use crate::scenarios::simulated;

fn is_deletion(request: &Request) -> bool {
    request.method == "DELETE"
}

/// Keeps a lease alive until it is revoked, so that it outlasts its client's deadline, as it may in
/// an outage.
fn keep_alive_elsewhere(client: &Client, lease: LeaseId) {
    let client = client.clone();
    tokio::spawn(async move {
        while client.keep_alive(&lease, &[]).await.is_ok() {
            sleep(SECOND / 2).await;
        }
    });
}

#[test]
fn h4_a_shutdown_takes_one_timeout_however_many_servers_are_silent() {
    with_one_node(async |nodes, test| {
        let direct = nodes.client_of(&[nodes.url(1)], Mode::Ap);
        let (network, client) = Interceptor::start(nodes, test, Mode::Ap, 3);
        let timeout = client.options().timeout + SECOND / 10;

        // The client has a former lease, too.
        let lease = client.lease(LONG_TTL).await.unwrap();
        direct.revoke_lease(lease.id()).await.unwrap();
        let released = lease.register("released", "a", "{}").await.unwrap();
        lease.register("closed", "a", "{}").await.unwrap();

        network.disturb(Ignore, |request| request.server <= 2);
        let begun = Instant::now();
        lease.release(&released).await.unwrap();
        assert!(begun.elapsed() < timeout, "{:?}", begun.elapsed());
        assert_eq!(direct.whereis("released").await, Ok(None));

        network.take_requests();
        let begun = Instant::now();
        lease.close().await.unwrap();
        assert!(begun.elapsed() < timeout, "{:?}", begun.elapsed());
        assert_eq!(direct.whereis("closed").await, Ok(None));
        let is_immediate = |it: &&Request| is_deletion(it) && it.at < begun + SECOND / 10;
        assert_eq!(network.take_requests().iter().filter(is_immediate).count(), 2 * 3);
    });
}

#[test]
fn h4_a_release_also_deletes_a_grant_that_is_hidden_beyond_a_partition() {
    simulated(async |simulation, test| {
        let nodes = Nodes::sure(&simulation, &test, 3).await;
        let majority = nodes.client_of(&[nodes.url(2)], Mode::Ap);
        let (network, client) = Interceptor::start(&nodes, &test, Mode::Ap, 2);
        let lease = client.with_acks(3).lease(3 * SECOND).await.unwrap();
        let granted = lease.register("job", "a", "{}").await.unwrap();

        // The client's search for a better server fails, so its lease stays at the first one.
        network.disturb(Reset, |request| request.server == 2 && request.path.contains("/leases"));
        nodes.isolate(1);
        until("the name is hidden", async || majority.whereis("job").await == Ok(None)).await;
        assert!(majority.with_hidden().whereis("job").await.unwrap().is_some());

        let _ = lease.release(&granted).await;
        assert_eq!(majority.with_hidden().whereis("job").await, Ok(None));
    });
}

#[test]
fn h4_a_holder_that_loses_its_name_deletes_its_grant_unless_a_twin_has_the_name() {
    with_one_node(async |nodes, test| {
        let direct = nodes.client_of(&[nodes.url(1)], Mode::Ap);
        for (next_owner, deletions) in [("other", 1), ("a", 0)] {
            let (network, client) = Interceptor::start(nodes, test, Mode::Ap, 1);
            let lease = client.lease(3 * SECOND).await.unwrap();
            lease.register("job", "a", "{}").await.unwrap();
            direct.revoke_lease(lease.id()).await.unwrap();
            direct.register("job", next_owner).send().await.unwrap();

            // After a partition, the old fencing token would also delete a twin's grant (A7).
            lease.next_loss().await;
            let requests = network.take_requests();
            assert_eq!(requests.iter().filter(|it| it.is("DELETE", "&token=")).count(), deletions);
            direct.unregister("job", None).await.unwrap();
        }
    });
}

#[test]
fn h12_a_release_that_fails_or_is_cancelled_is_retried_until_it_succeeds() {
    with_one_node(async |nodes, test| {
        let ways = ["release", "close", "cancel"];
        for (mode, way) in Mode::ALL.into_iter().flat_map(|mode| ways.map(|way| (mode, way))) {
            let (network, client) = Interceptor::start(nodes, test, mode, 1);
            let lease = client.lease(LONG_TTL).await.unwrap();
            let granted = lease.register("job", "a", "{}").await.unwrap();

            network.disturb(Reset, is_deletion);
            match way {
                "release" => assert!(lease.release(&granted).await.is_err()),
                "close" => assert!(lease.close().await.is_err()),
                _ => assert!(timeout(SECOND, lease.close()).await.is_err()),
            }
            sleep(5 * SECOND).await;

            network.heal();
            sleep(2 * SECOND).await;
            assert_eq!(client.whereis("job").await, Ok(None), "{mode} {way}");
            network.take_requests();
            sleep(2 * SECOND).await;
            assert!(!network.take_requests().iter().any(is_deletion), "{mode} {way}");
        }
    });
}

#[test]
fn applications_find_their_last_writes_despite_late_requests_and_failed_releases() {
    for mode in Mode::ALL {
        simulated(async |simulation, test| {
            let nodes = Nodes::sure(&simulation, &test, 3).await;
            let settings = ApplicationSettings { mode, ttl: 3 * SECOND, has_faults: false };
            let mut applications = RunningApplications::start(&nodes.cluster, &[1, 2, 3], settings);
            sleep(40 * SECOND).await;
            applications.check_recovery().await.unwrap();
        });
    }
}

#[test]
fn h12_only_in_ap_does_a_client_give_up_when_the_lease_must_have_expired() {
    with_one_node(async |nodes, test| {
        for mode in Mode::ALL {
            let (network, client) = Interceptor::start(nodes, test, mode, 1);
            let lease = client.lease(5 * SECOND).await.unwrap();
            network.set_rule(|_| Reset);
            lease.close().await.unwrap_err();

            let is_trying_after = async |time: Duration| {
                sleep(time).await;
                network.take_requests();
                sleep(SECOND).await;
                !network.take_requests().is_empty()
            };
            assert!(is_trying_after(4 * SECOND).await, "{mode}");
            assert_eq!(is_trying_after(4 * SECOND).await, mode == Mode::Cp);
            network.heal();
        }
    });
}

#[test]
fn h12_a_lost_lease_is_revoked_once_the_work_under_it_has_ended() {
    with_one_node(async |nodes, test| {
        for mode in Mode::ALL {
            let direct = nodes.client_of(&[nodes.url(1)], mode);
            let (network, client) = Interceptor::start(nodes, test, mode, 1);
            let election = Election::new(&client, "job", "a").unwrap().single_grant();
            let held = election.ttl(3 * SECOND).try_now().await.unwrap();
            keep_alive_elsewhere(&direct, held.lease().id());
            network.disturb(Ignore, Request::is_keep_alive);
            held.lost().await;

            sleep(3 * SECOND).await;
            assert_eq!(direct.is_current("job", held.token()).await, Ok(true), "{mode}");
            drop(held);
            sleep(SECOND).await;
            assert_eq!(direct.whereis("job").await, Ok(None), "{mode}");
        }
    });
}

#[test]
fn h12_a_replaced_lease_keeps_its_entries_until_they_move_and_is_revoked_at_the_end() {
    with_one_node(async |nodes, test| {
        for mode in Mode::ALL {
            let direct = nodes.client_of(&[nodes.url(1)], mode);
            let (network, client) = Interceptor::start(nodes, test, mode, 1);
            let lease = client.membership_lease(3 * SECOND).await.unwrap();
            lease.join("web", "a", "{}").await.unwrap();
            if mode == Mode::Ap {
                lease.register("job", "a", "{}").await.unwrap();
            }
            let former = lease.id();
            let listed_under = async || direct.membership("web", "a").await.unwrap()?.lease;

            // The client gets a new lease, but cannot move its entries yet.
            keep_alive_elsewhere(&direct, former.clone());
            let keep_former = format!("{former}/keepalive");
            network.disturb(Reset, move |it| it.method == "PUT" || it.is("POST", &keep_former));
            sleep(6 * SECOND).await;
            assert_ne!(lease.id(), former);
            assert_eq!(listed_under().await.as_ref(), Some(&former), "{mode}");

            // A name moves by its fencing token, because a takeover could displace a new owner.
            network.heal();
            sleep(2 * SECOND).await;
            assert_eq!(listed_under().await, Some(lease.id()), "{mode}");
            let has_handover = network.take_requests().iter().any(|it| it.is("PUT", "&token="));
            assert_eq!(has_handover, mode == Mode::Ap);

            lease.close().await.unwrap();
            sleep(SECOND).await;
            assert_eq!(direct.lease_status(&former, Page::default()).await, Ok(None), "{mode}");
        }
    });
}

#[test]
fn h12_a_retried_release_spares_a_twin_that_has_inherited_the_fencing_token() {
    with_one_node(async |nodes, test| {
        let direct = nodes.client_of(&[nodes.url(1)], Mode::Cp);
        let (network, client) = Interceptor::start(nodes, test, Mode::Cp, 1);
        let lease = client.membership_lease(LONG_TTL).await.unwrap();
        let granted = lease.join("web", "a", "{}").await.unwrap();
        network.disturb(Reset, |request| !request.is_keep_alive());
        lease.release(&granted).await.unwrap_err();

        let twin = direct.membership_lease(LONG_TTL).await.unwrap();
        let inherited = twin.join("web", "a", "{}").await.unwrap().entry;
        assert_eq!(inherited.token, granted.entry.token);
        network.heal();
        sleep(3 * SECOND).await;
        assert_eq!(direct.membership("web", "a").await, Ok(Some(inherited)));
    });
}

#[test]
fn h12_the_release_of_a_shard_is_retried_after_its_worker_has_stopped() {
    with_one_node(async |nodes, test| {
        let (network, client) = Interceptor::start(nodes, test, Mode::Cp, 1);
        let pool = Shards::new(&client, "pool", "worker", 1).unwrap().ttl(LONG_TTL);
        network.disturb(Reset, is_deletion);
        pool.run(async |shard: Shard| shard.stopping().await, sleep(SECOND)).await.unwrap();
        assert!(client.whereis("pool/shards/0").await.unwrap().is_some());

        network.heal();
        sleep(SECOND).await;
        assert_eq!(client.whereis("pool/shards/0").await, Ok(None));
    });
}
