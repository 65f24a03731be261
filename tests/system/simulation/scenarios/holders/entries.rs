//! Which entries a client restores, and at which server it keeps its lease (protocol H2, H4).

use futures_util::future::join_all;
use quorate_api::Mode;
use quorate_client::{ClientEvent, Election, Group, LeaseLoss, NameLoss};
use tokio::time::{Instant, sleep, timeout};

use super::interceptor::Handling::{Delay, Ignore, Reject, Reset};
use super::interceptor::Interceptor;
use super::{LONG_TTL, SECOND, with_one_node};
use crate::scenarios::nodes::{Events, Nodes, SOON, is_restored, until};
use crate::scenarios::simulated;

fn count_moves(events: &mut Events) -> usize {
    events.so_far().iter().filter(|event| matches!(event, ClientEvent::Moved { .. })).count()
}

#[test]
fn h2_a_membership_without_a_lease_or_with_the_own_lease_is_not_a_twin() {
    with_one_node(async |nodes, _| {
        for (mode, has_lease) in Mode::ALL.into_iter().flat_map(|it| [(it, false), (it, true)]) {
            let (client, mut events) = nodes.client_with_events(&[nodes.url(1)], mode);
            let lease = client.membership_lease(3 * SECOND).await.unwrap();
            lease.join("web", "a", "{}").await.unwrap();

            // The replacement has a newer fencing token, as a twin's would.
            client.leave("web", "a", None).await.unwrap();
            let join = client.join("web", "a");
            if has_lease { join.lease(&lease.id()) } else { join }.send().await.unwrap();

            events.wait_for(is_restored).await;
            let listed = client.membership("web", "a").await.unwrap().unwrap();
            assert_eq!(listed.lease, Some(lease.id()), "{mode}");
            lease.close().await.unwrap();
        }
    });
}

#[test]
fn h2_a_first_join_continues_in_the_background_only_during_an_outage() {
    with_one_node(async |nodes, test| {
        for (mode, handling, continues) in [
            (Mode::Ap, Reset, true),
            (Mode::Ap, Reject, false),
            (Mode::Cp, Reset, true),
            (Mode::Cp, Reject, false),
        ] {
            let (network, client) = Interceptor::start(nodes, test, mode, 1);
            network.set_rule(move |_| handling);
            let joined = Group::new(&client, "web").unwrap().join("a", "{}", LONG_TTL).await;
            assert_eq!(joined.is_ok(), continues, "{mode}, {handling:?}");
        }
    });
}

#[test]
fn h2_a_candidate_waits_for_a_name_that_its_owner_holds_under_another_lease() {
    with_one_node(async |nodes, test| {
        let (network, client) = Interceptor::start(nodes, test, Mode::Cp, 1);
        let election = Election::new(&client, "job", "a").unwrap();
        let _first = election.try_now().await.unwrap();

        network.take_requests();
        assert!(timeout(2 * SECOND, election.campaign()).await.is_err());
        // One request joins the queue, and the other one waits there.
        assert_eq!(network.take_requests().iter().filter(|it| it.method == "PUT").count(), 2);
    });
}

#[test]
fn h2_a_grant_that_died_with_its_server_is_repeated_unless_it_is_taken_or_a_lock() {
    simulated(async |simulation, test| {
        let nodes = Nodes::sure(&simulation, &test, 3).await;
        let client = nodes.client_of(&[nodes.url(1), nodes.url(2)], Mode::Ap);
        let majority = nodes.client_of(&[nodes.url(2)], Mode::Ap);
        let lease = client.lease(LONG_TTL).await.unwrap();
        let lock = client.single_lease(LONG_TTL).await.unwrap();
        let id = lease.id();
        sleep(SECOND / 2).await;

        // All servers have the leases, but only the first one gets the grants.
        nodes.isolate(1);
        let grants = [(&lease, "free"), (&lease, "taken"), (&lock, "lock")];
        join_all(grants.map(async |(lease, name)| lease.register(name, "a", "{}").await.unwrap()))
            .await;
        nodes.kill(1);
        majority.register("taken", "b").send().await.unwrap();

        let loss = timeout(SOON, lease.next_loss()).await.unwrap();
        assert!(matches!(loss, NameLoss::Taken { .. }), "{loss:?}");
        let loss = timeout(SOON, lock.next_loss()).await.unwrap();
        assert!(matches!(loss, NameLoss::Unconfirmed { .. }), "{loss:?}");

        sleep(5 * SECOND).await;
        assert_eq!(majority.whereis("free").await.unwrap().unwrap().lease, Some(id));
        assert_eq!(majority.whereis("taken").await.unwrap().unwrap().holder_text(), "b");
        assert_eq!(majority.whereis("lock").await, Ok(None));
    });
}

#[test]
fn h4_a_member_moves_once_to_a_new_majority_before_it_is_sure_and_a_lock_stays() {
    simulated(async |simulation, test| {
        let nodes = Nodes::sure(&simulation, &test, 3).await;
        let urls = [1, 2, 3].map(|id| nodes.url(id));
        let (client, mut member_events) = nodes.client_with_events(&urls, Mode::Ap);
        let _member = Group::new(&client, "web").unwrap().join("a", "{}", LONG_TTL).await.unwrap();
        let (client, mut lock_events) = nodes.client_with_events(&urls, Mode::Ap);
        let lock = client.single_lease(LONG_TTL).await.unwrap();

        // The new majority does not know the leases, whereas the first server keeps them.
        nodes.isolate(1);
        (2..=3).for_each(|id| nodes.kill(id));
        sleep(5 * SECOND).await;
        (2..=3).for_each(|id| nodes.start(id));
        nodes.wait_ready(2).await;

        let majority = nodes.client_of(&[nodes.url(2)], Mode::Ap);
        let members = async || majority.all_members("web").await.unwrap();
        let formed_at = Instant::now();
        until("the member is listed", async || members().await.len() == 1).await;
        assert!(formed_at.elapsed() < 7 * SECOND && !members().await.is_sure);

        // Neither an equally good server nor the one with the former lease attracts the member.
        sleep(20 * SECOND).await;
        assert_eq!([&mut member_events, &mut lock_events].map(count_moves), [1, 0]);
        assert!(lock.is_held());
    });
}

#[test]
fn h4_a_lock_stops_when_a_sure_server_lacks_its_lease_and_no_responding_server_has_it() {
    simulated(async |simulation, test| {
        let nodes = Nodes::sure(&simulation, &test, 3).await;
        nodes.isolate(1);
        let lock_at_first_server = async || {
            let (network, client) = Interceptor::start(&nodes, &test, Mode::Ap, 2);
            network.disturb(Reset, |request| request.server == 2);
            (network, client.single_lease(LONG_TTL).await.unwrap())
        };
        let (network, lock) = lock_at_first_server().await;
        let (other_network, other_lock) = lock_at_first_server().await;

        // The keep-alives reach only the sure server, but the first server still shows the lease.
        network.disturb(Reset, |request| request.server == 1 && request.is_keep_alive());
        assert!(timeout(8 * SECOND, lock.lost()).await.is_err());
        network.disturb(Ignore, |request| request.server == 1);
        assert_eq!(timeout(5 * SECOND, lock.lost()).await, Ok(LeaseLoss::Unknown));

        // An unsure server may still receive a lease that it lacks.
        nodes.kill(1);
        nodes.start(1);
        assert!(timeout(12 * SECOND, other_lock.lost()).await.is_err());
        other_network.disturb(Reset, |request| request.server == 2 && request.is_keep_alive());
        assert_eq!(timeout(5 * SECOND, other_lock.lost()).await, Ok(LeaseLoss::Unknown));
    });
}

#[test]
fn h4_names_are_restored_many_at_a_time_and_without_a_reservation() {
    const NAMES: usize = 100;

    with_one_node(async |nodes, test| {
        let (network, client) = Interceptor::start(nodes, test, Mode::Ap, 1);
        let take_registrations = || {
            let registrations = network.take_requests().into_iter().filter(|it| it.method == "PUT");
            Vec::from_iter(registrations.map(|it| it.path.contains("reserve=false")))
        };
        let lease = client.lease(3 * SECOND).await.unwrap();
        for number in 0..NAMES {
            lease.register(format!("job-{number}"), "a", "{}").await.unwrap();
        }
        assert_eq!(take_registrations(), [false; NAMES]);

        // One name after the other would take ten seconds.
        network.set_rule(|_| Delay(100));
        client.revoke_lease(lease.id()).await.unwrap();
        sleep(3 * SECOND).await;
        assert_eq!(take_registrations(), [true; NAMES]);
    });
}
