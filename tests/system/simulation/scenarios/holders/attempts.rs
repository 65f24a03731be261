//! Which server a request or a watch asks when, and over which connection (protocol H8 to H10).

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::future::join_all;
use quorate_api::{Action, ApToken, Filter, Mode, Token};
use quorate_client::{Client, Error, Watch, WatchError, WatchUpdate};
use quorate_resolver::Host;
use test_kit::text;
use tokio::time::{Instant, sleep, timeout};

use super::interceptor::Handling::{Delay, Forward, Ignore, Reject, Reset};
use super::interceptor::{Interceptor, PROBE};
use super::{LONG_TTL, SECOND, with_one_node};
use crate::machines::NameServers;
use crate::scenarios::simulated;

/// Sends a write that may be retried, but is not hedged. A rejection counts as its result.
async fn write(client: &Client) -> Result<(), Error> {
    let token = match client.mode() {
        Mode::Cp => Token::Cp(1),
        Mode::Ap => Token::Ap(ApToken { hlc: 1, node: 1, run: 1, number: 1 }),
    };
    let action = Action::Leave { group: text("web"), member: text("a"), token: Some(token) };
    client.execute(&action).await.map(drop)
}

/// Starts a watch, and waits until it has its state.
async fn open_watch(client: &Client) -> Result<Watch, WatchError> {
    let mut watch = client.watch(Filter::default()).with_state();
    while watch.next().await? != WatchUpdate::Synced {}
    Ok(watch)
}

async fn follow(watch: &mut Watch, time: Duration) {
    let reading = async { while watch.next().await.is_ok() {} };
    timeout(time, reading).await.expect_err("the watch has failed");
}

#[test]
fn h8_a_host_keeps_its_addresses_until_a_lookup_succeeds() {
    simulated(async |simulation, test| {
        let [old, new] = [1, 2].map(|host| IpAddr::from([10, 0, 0, host]));
        let host = Host::with_service("registry:1", test.env().network.name_service());
        let assert_dials = async |ip| {
            let addresses = timeout(SECOND / 2, host.addresses()).await;
            assert_eq!(*addresses.unwrap().unwrap(), [SocketAddr::new(ip, 1)]);
            sleep(11 * SECOND).await;
        };
        test.machine().set_dns(vec![old]);
        assert_dials(old).await;

        test.machine().set_dns(vec![new]);
        for state in [NameServers::AllAreSilent, NameServers::Failing] {
            simulation.set_name_servers(state);
            assert_dials(old).await;
        }

        // A slow lookup delays nothing, and its result is used afterwards.
        simulation.set_name_servers(NameServers::FirstIsSilent);
        assert_dials(old).await;
        assert_dials(new).await;
    });
}

#[test]
fn h8_after_one_dead_connection_the_other_idle_ones_are_not_tried() {
    with_one_node(async |nodes, test| {
        let cases = [
            ("read", Ignore),
            ("read", Reset),
            ("write", Ignore),
            ("write", Reset),
            ("watch", Reset),
        ];
        for (first_user, handling) in cases {
            let (network, client) = Interceptor::start(nodes, test, Mode::Cp, 2);
            let mut watch = open_watch(&client).await.unwrap();
            join_all((0..3).map(async |_| client.whereis("job").await.unwrap())).await;

            // A load balancer fails over, and the other server does not help.
            let old = network.connections();
            network.set_rule(move |request| match request.server {
                1 if request.connection < old => handling,
                1 => Forward,
                _ => Reset,
            });
            if first_user == "watch" {
                follow(&mut watch, 5 * SECOND).await;
            }
            match first_user {
                "write" => write(&client).await.unwrap(),
                _ => assert_eq!(client.whereis("job").await, Ok(None)),
            }

            // The probe of an overdue attempt takes one more, which ends the attempt early.
            let mut requests = network.take_requests();
            requests.retain(|request| !request.is("GET", "/livez"));
            let in_vain = requests.iter().filter(|request| request.connection < old).count();
            assert_eq!(in_vain, usize::from(first_user != "watch"), "{first_user}, {handling:?}");
        }
    });
}

#[test]
fn h9_after_a_rejection_each_other_server_is_probed_briefly_and_asked_once() {
    with_one_node(async |nodes, test| {
        for (method, last) in
            [("DELETE", Forward), ("DELETE", Reject), ("GET", Forward), ("GET", Reject)]
        {
            let (network, client) = Interceptor::start(nodes, test, Mode::Cp, 3);
            let client = client.with_timeout(30 * SECOND);
            network.set_rule(move |request| [Reject, Ignore, last][request.server as usize - 1]);

            let is_rejected = match method {
                "DELETE" => matches!(write(&client).await, Err(Error::NotApplied(_))),
                _ => matches!(open_watch(&client).await, Err(WatchError::Rejected(_))),
            };
            assert_eq!(is_rejected, last == Reject, "{method}");
            let expected = [(0, 1, method), (0, 2, PROBE), (2_000, 3, PROBE), (2_000, 3, method)];
            assert_eq!(network.assert_begins_with(&expected), 0);
        }
    });
}

#[test]
fn h9_keep_alives_continue_although_all_servers_reject_them() {
    with_one_node(async |nodes, test| {
        let (network, client) = Interceptor::start(nodes, test, Mode::Cp, 2);
        let lease = client.lease(10 * SECOND).await.unwrap();
        network.set_rule(|_| Reject);
        sleep(8 * SECOND).await;

        network.heal();
        sleep(5 * SECOND).await;
        assert!(lease.is_held());
    });
}

#[test]
fn h10_a_slow_response_counts_only_if_a_late_duplicate_would_be_harmless() {
    with_one_node(async |nodes, test| {
        let direct = nodes.client_of(&[nodes.url(1)], Mode::Cp);
        let lease = direct.create_lease(None, LONG_TTL).await.unwrap().lease;
        for (kind, method, is_hedged) in [
            ("read", "GET", true),
            ("keep-alive", "POST", true),
            ("lease of the server", "POST", true),
            ("lease of the client", "POST", true),
            ("delete", "DELETE", false),
        ] {
            let (network, client) = Interceptor::start(nodes, test, Mode::Cp, 2);
            network.set_rule(|request| if request.server == 1 { Delay(1_500) } else { Ignore });

            let has_succeeded = match kind {
                "read" => client.whereis("job").await.is_ok(),
                "keep-alive" => client.keep_alive(&lease, &[]).await.is_ok(),
                "lease of the server" => client.create_lease(None, LONG_TTL).await.is_ok(),
                "lease of the client" => client.lease(LONG_TTL).await.is_ok(),
                _ => write(&client).await.is_ok(),
            };
            assert_eq!(has_succeeded, is_hedged, "{kind}");
            network.assert_begins_with(&[(0, 1, method), (1_000, 2, method)]);
        }
    });
}

#[test]
fn c6_a_write_that_a_late_attempt_could_undo_is_sent_once_with_the_whole_timeout() {
    with_one_node(async |nodes, test| {
        for mode in Mode::ALL {
            let direct = nodes.client_of(&[nodes.url(1)], mode);
            let foreign = direct.create_lease(None, LONG_TTL).await.unwrap().lease;
            let join = |lease| Action::Join {
                group: text("web"),
                member: text("a"),
                meta: text("{}"),
                lease,
            };
            let chosen = Some(text("chosen"));
            for action in [
                join(None),
                join(Some(foreign.clone())),
                Action::CreateLease { lease: chosen, ttl_ms: 5_000, credential: None },
                Action::RevokeLease { lease: foreign.clone(), by: None },
            ] {
                let (network, client) = Interceptor::start(nodes, test, mode, 2);
                client.whereis("job").await.unwrap();
                network.set_rule(|_| Delay(1_500));
                client.execute(&action).await.unwrap();

                network.disturb(Ignore, |request| request.server == 1);
                let result = client.execute(&action).await;
                assert!(matches!(result, Err(Error::Unknown(_))), "{action:?}: {result:?}");
                let requests = network.take_requests();
                assert!(requests.iter().all(|it| it.server == 1), "{action:?}");
            }
        }
    });
}

#[test]
fn c6_a_resumed_lease_adopts_the_epoch_of_the_earlier_process() {
    with_one_node(async |nodes, test| {
        let (network, client) = Interceptor::start(nodes, test, Mode::Cp, 2);
        let earlier = client.membership_lease(LONG_TTL).await.unwrap();
        network.disturb(Ignore, |request| request.server == 1);
        earlier.join("web", "a", "{}").await.unwrap();

        let (network, client) = Interceptor::start(nodes, test, Mode::Cp, 2);
        let id = earlier.id();
        drop(earlier);
        let resumed = client.resume_membership_lease(&id, LONG_TTL).await.unwrap();
        network.take_requests();

        // The first attempt is rejected, and the second goes to the same server.
        resumed.join("web", "b", "{}").await.unwrap();
        assert_eq!(Vec::from_iter(network.take_requests().iter().map(|it| it.server)), [1, 1]);
    });
}

#[test]
fn h10_a_keep_alive_is_hedged_after_a_second_and_may_take_five() {
    with_one_node(async |nodes, test| {
        for (client_timeout, hedged_at) in [(20 * SECOND, 1_000), (SECOND, 500)] {
            let (network, client) = Interceptor::start(nodes, test, Mode::Cp, 2);
            let lease = client.with_timeout(client_timeout).lease(30 * SECOND).await.unwrap();
            network.set_rule(|request| match request.server {
                1 if request.is_keep_alive() => Delay(4_800),
                1 => Forward,
                _ => Ignore,
            });

            // The first keep-alive is sent after 4 to 5 s. Without it, 17 s would be left.
            sleep(10 * SECOND).await;
            assert!(lease.remaining() > 20 * SECOND, "{:?}", lease.remaining());
            network.assert_begins_with(&[(0, 1, "POST"), (150, 1, PROBE), (hedged_at, 2, "POST")]);
        }
    });
}

#[test]
fn h10_a_slow_keep_alive_goes_to_all_other_servers_once_instead_of_probes() {
    with_one_node(async |nodes, test| {
        let (network, client) = Interceptor::start(nodes, test, Mode::Cp, 4);
        let _lease = client.lease(30 * SECOND).await.unwrap();

        // Such a server works, but cannot reach the leader.
        network.disturb(Ignore, |request| request.is_keep_alive());
        sleep(9 * SECOND).await;

        let first_round = [
            (0, 1, "POST"),
            (150, 1, PROBE),
            (1_000, 2, "POST"),
            (1_050, 3, "POST"),
            (1_100, 4, "POST"),
        ];

        // Later rounds are not hurried, because the whole cluster may be slow.
        let second_round = [(2_117, 1, PROBE), (2_117, 1, "POST"), (3_117, 2, PROBE)];
        network.assert_begins_with(&[&first_round[..], &second_round].concat());
    });
}

#[test]
fn h10_a_write_gets_half_of_the_time_or_twice_as_long_as_the_previous_write() {
    with_one_node(async |nodes, test| {
        for (previous_ms, attempt_ms) in [(500, 3_000), (2_000, 4_000)] {
            let (network, client) = Interceptor::start(nodes, test, Mode::Ap, 2);
            let client = client.with_timeout(6 * SECOND);
            network.set_rule(move |_| Delay(previous_ms));
            write(&client).await.unwrap();

            // A read says nothing about the time of a write.
            network.heal();
            client.whereis("job").await.unwrap();

            network.disturb(Ignore, |request| request.server == 1 && request.method == "DELETE");
            write(&client).await.unwrap();
            let [first, _probe, second] = &network.take_requests()[..] else {
                panic!("not two attempts")
            };
            let waited_ms = (second.at - first.at).as_millis();
            assert!((attempt_ms..attempt_ms + 100).contains(&waited_ms), "{waited_ms}");
        }
    });
}

#[test]
fn h10_after_a_timeout_the_other_servers_are_probed_in_order_and_for_a_limited_time() {
    with_one_node(async |nodes, test| {
        // The limit is a second, or half of the remaining time.
        for (timeout_ms, silent, waited_ms, next) in
            [(8_000, 3, 100, 4), (8_000, 4, 1_000, 2), (2_000, 4, 500, 2)]
        {
            let (network, client) = Interceptor::start(nodes, test, Mode::Cp, 4);
            network.disturb(Ignore, move |request| request.server <= silent);
            let result = write(&client.with_timeout(Duration::from_millis(timeout_ms))).await;
            assert_eq!(result.is_ok(), silent < 4);

            let half = timeout_ms / 2;
            network.assert_begins_with(&[
                (0, 1, "DELETE"),
                (half, 2, PROBE),
                (half + 50, 3, PROBE),
                (half + 100, 4, PROBE),
                (half + waited_ms, next, "DELETE"),
            ]);
        }
    });
}

#[test]
fn h10_every_other_failing_request_spends_a_sixth_of_its_time_on_first_probes() {
    with_one_node(async |nodes, test| {
        let (network, client) = Interceptor::start(nodes, test, Mode::Cp, 3);
        network.set_rule(|_| Ignore);
        for expected in [
            &[(0, 1, "DELETE")][..],
            &[(0, 2, PROBE), (50, 3, PROBE), (500, 2, "DELETE")],
            &[(0, 3, "DELETE")],
        ] {
            write(&client.with_timeout(3 * SECOND)).await.unwrap_err();
            network.assert_begins_with(expected);
        }
    });
}

#[test]
fn h10_a_watch_that_has_timed_out_probes_before_it_opens_its_next_stream() {
    with_one_node(async |nodes, test| {
        let (network, client) = Interceptor::start(nodes, test, Mode::Cp, 5);
        network.disturb(Ignore, |request| request.server <= 2);
        let mut watch = open_watch(&client).await.unwrap();
        let expected = [(0, 1, "GET"), (2_000, 2, PROBE), (2_050, 3, PROBE), (2_050, 3, "GET")];
        network.assert_begins_with(&expected);

        // The open stream goes silent, which the watch confirms with a probe.
        network.disturb(Ignore, |request| request.server <= 4);
        follow(&mut watch, 6 * SECOND).await;
        let expected = [(0, 3, PROBE), (1_000, 4, PROBE), (1_050, 5, PROBE), (1_050, 5, "GET")];
        network.assert_begins_with(&expected);
    });
}

#[test]
fn h10_a_silent_server_is_left_as_soon_as_the_previous_request_allows() {
    with_one_node(async |nodes, test| {
        // After a response of an unsure server, the client would search for a sure one.
        sleep(11 * SECOND).await;

        for (method, previous_ms) in [("GET", 0), ("DELETE", 0), ("GET", 95), ("DELETE", 95)] {
            let (network, client) = Interceptor::start(nodes, test, Mode::Ap, 2);
            let client = client.with_timeout(6 * SECOND);
            network.set_rule(move |_| Delay(previous_ms));
            let began = Instant::now();
            write(&client).await.unwrap();
            let measured_ms = 150.max(4 * began.elapsed().as_millis() as u64);
            assert_eq!(measured_ms > 150, previous_ms > 0, "{measured_ms}");

            network.disturb(Ignore, |request| request.server == 1);
            match method {
                "GET" => assert_eq!(client.whereis("job").await, Ok(None)),
                _ => write(&client).await.unwrap(),
            }
            let expected = [(0, 1, method), (measured_ms, 1, PROBE), (2 * measured_ms, 2, method)];
            assert_eq!(network.assert_begins_with(&expected), 0);
        }
    });
}

#[test]
fn h10_a_server_that_responds_to_the_probe_keeps_its_share() {
    with_one_node(async |nodes, test| {
        let (network, client) = Interceptor::start(nodes, test, Mode::Ap, 2);
        client.whereis("job").await.unwrap();

        network.disturb(Delay(800), |request| request.method == "DELETE");
        write(&client).await.unwrap();
        assert_eq!(network.assert_begins_with(&[(0, 1, "DELETE"), (150, 1, PROBE)]), 0);
    });
}

#[test]
fn h10_a_write_succeeds_on_a_network_that_has_just_become_slow() {
    with_one_node(async |nodes, test| {
        let (network, client) = Interceptor::start(nodes, test, Mode::Ap, 2);
        client.whereis("job").await.unwrap();

        network.set_rule(|_| Delay(700));
        write(&client).await.unwrap();
        network.take_requests();
        write(&client).await.unwrap();
        assert_eq!(network.assert_begins_with(&[(0, 2, "DELETE")]), 0);
    });
}
