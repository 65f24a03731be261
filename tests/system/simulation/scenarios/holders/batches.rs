//! Concurrent calls that share requests, and what they must not share (protocol H13).

use std::time::Duration;

use futures_util::future::join_all;
use quorate_api::{Code, Consistency, Guard, Mode, Rejection};
use quorate_client::{AccessToken, Call, Cause, Client, Error};
use test_kit::text;
use tokio::time::{Instant, sleep, timeout};

use super::interceptor::Handling::{Delay, Hold, Ignore, NoSuchRoute, Reset};
use super::interceptor::{Interceptor, Request};
use super::{LONG_TTL, SECOND, with_one_node};
use crate::credentials::{self, MODEST, access_token};
use crate::scenarios::nodes::Nodes;
use crate::scenarios::simulated;

fn names(prefix: &str, count: usize) -> Vec<String> {
    (0..count).map(|number| format!("{prefix}-{number}")).collect()
}

/// Registers the names concurrently, each for an owner of the same name. Returns those owners.
async fn register_all(client: &Client, names: &[String]) -> Vec<Result<String, Error>> {
    let register = async |name: &String| {
        let granted = client.register(name.as_str(), name.as_str()).send().await?;
        Ok(granted.entry.holder_text().to_owned())
    };
    join_all(names.iter().map(register)).await
}

/// Looks the names up concurrently, and returns their owners. A free name has an empty one.
async fn look_up_all(client: &Client, names: &[String]) -> Vec<String> {
    let look_up = async |name: &String| {
        let entry = client.whereis(name.as_str()).await.unwrap();
        entry.map_or(String::new(), |entry| entry.holder_text().to_owned())
    };
    join_all(names.iter().map(look_up)).await
}

fn is_batch(request: &Request) -> bool {
    request.is("POST", "/batch") || request.is("POST", "/lookup")
}

/// Takes the requests, and returns the numbers of single requests and of batches.
fn count_requests(network: &Interceptor) -> (usize, usize) {
    let requests = network.take_requests();
    let batches = requests.iter().filter(|request| is_batch(request)).count();
    (requests.len() - batches, batches)
}

#[test]
fn h13_concurrent_calls_share_requests_and_have_their_own_results() {
    with_one_node(async |nodes, test| {
        for (mode, writes) in [(Mode::Cp, (2, 2)), (Mode::Ap, (64, 0))] {
            let (network, client) = Interceptor::start(nodes, test, mode, 1);
            let names = names("job", 64);
            client.register("job-40", "other").send().await.unwrap();
            assert_eq!(count_requests(&network), (1, 0));

            let mut owners = Vec::new();
            for result in register_all(&client, &names).await {
                owners.push(result.unwrap_or_else(|error| match error.rejection() {
                    Some(Rejection::NameTaken { current }) => current.holder_text().to_owned(),
                    _ => panic!("{error}"),
                }));
            }
            assert_eq!(count_requests(&network), writes, "{mode}");

            let mut expected = names.clone();
            expected[40] = "other".to_owned();
            assert_eq!(owners, expected);

            client.unregister("job-50", None).await.unwrap();
            expected[50].clear();
            network.take_requests();
            assert_eq!(look_up_all(&client, &names).await, expected);
            assert_eq!(count_requests(&network), (2, 2), "{mode}");

            let each = client.whereis_each(names.iter().map(String::as_str)).await.unwrap();
            assert_eq!(count_requests(&network), (0, 1), "{mode}");
            for (name, result) in names.iter().zip(each) {
                assert_eq!(result, client.whereis(name.as_str()).await);
            }
        }
    });
}

#[test]
fn h13_one_calls_rejection_fails_no_other() {
    simulated(async |simulation, test| {
        let restrict = |line: &str| {
            if line.contains(MODEST) { line.replace(r#"[""]"#, r#"["team"]"#) } else { line.into() }
        };
        let file = Vec::from_iter(credentials::file().lines().map(restrict)).join("\n");
        let nodes = Nodes::unstarted(&simulation, &test, 1, move |config| {
            config.security.fixed_credentials = Some(file.clone());
        });
        nodes.start_and_wait().await;
        let (network, client) = Interceptor::start(&nodes, &test, Mode::Cp, 1);
        let client = client.with_access_token(&AccessToken::new(&access_token(MODEST)).unwrap());

        let mut names = names("team", 10);
        names[5] = "secret".to_owned();
        let writes = register_all(&client, &names).await;
        assert_eq!(count_requests(&network), (10, 1));
        let lookups = join_all(names.iter().map(|name| client.whereis(name.as_str()))).await;
        assert_eq!(count_requests(&network), (2, 1));
        let each = client.whereis_each(names.iter().map(String::as_str)).await.unwrap();
        assert_eq!(each, lookups);

        let is_forbidden = |error: Error| {
            matches!(error.cause(), Some(Cause::Rejected { code: Code::Forbidden, .. }))
        };
        for ((name, write), lookup) in names.into_iter().zip(writes).zip(lookups) {
            if name == "secret" {
                assert!(matches!(write, Err(Error::NotApplied(_))));
                assert!(write.is_err_and(is_forbidden) && lookup.is_err_and(is_forbidden));
            } else {
                assert_eq!(lookup.unwrap().unwrap().holder_text(), name);
                assert_eq!(write, Ok(name));
            }
        }
    });
}

#[test]
fn h13_the_writes_of_a_lost_batch_are_unknown_and_not_sent_again() {
    with_one_node(async |nodes, test| {
        for (prefix, handling) in [("reset", Reset), ("ignored", Ignore)] {
            let (network, client) = Interceptor::start(nodes, test, Mode::Cp, 1);
            network.disturb(handling, is_batch);
            let began = Instant::now();
            let results = register_all(&client, &names(prefix, 6)).await;

            assert!(began.elapsed() <= 2 * SECOND);
            assert!(results[2..].iter().all(|result| matches!(result, Err(Error::Unknown(_)))));
            assert_eq!(count_requests(&network), (2, 1));
        }
    });
}

#[test]
fn h13_slow_requests_and_short_deadlines_affect_no_other_call() {
    with_one_node(async |nodes, test| {
        let (network, client) = Interceptor::start(nodes, test, Mode::Cp, 1);
        network.disturb(Ignore, |request| request.is("PUT", "/stuck"));
        let stuck = names("stuck", 2);
        let others = names("other", 4);
        tokio::select! {
            biased;
            _ = register_all(&client, &stuck) => panic!("the calls were held up"),
            results = timeout(SECOND / 4, register_all(&client, &others)) => {
                assert!(results.unwrap().iter().all(Result::is_ok));
            }
        }

        network.set_rule(|_| Delay(500));
        let hasty = client.with_timeout(SECOND / 4);
        let clients = [&client, &client, &client, &hasty, &client];
        let began = Instant::now();
        let look_up = async |client: &&Client| (client.whereis("a").await.is_ok(), began.elapsed());
        let results = join_all(clients.iter().map(look_up)).await;
        assert_eq!(Vec::from_iter(results.iter().map(|it| it.0)), [true, true, true, false, true]);
        assert!(results[3].1 <= SECOND / 4);
    });
}

#[test]
fn h13_a_lookup_joins_no_request_that_was_sent_before_it_began() {
    with_one_node(async |nodes, test| {
        let (network, client) = Interceptor::start(nodes, test, Mode::Cp, 1);
        network.disturb(Delay(800), |request| request.method != "PUT");
        let same = vec!["job".to_owned(); 5];
        let late = async {
            sleep(SECOND / 4).await;
            client.register("job", "a").send().await.unwrap();
            look_up_all(&client, &same).await
        };
        let (early, late) = tokio::join!(look_up_all(&client, &same), late);
        assert_eq!(early, [""; 5]);
        assert_eq!(late, ["a"; 5]);
    });
}

#[test]
fn h13_a_batch_writes_each_entry_at_most_once() {
    with_one_node(async |nodes, test| {
        let (network, client) = Interceptor::start(nodes, test, Mode::Cp, 1);
        register_all(&client, &["a", "b", "c", "d", "c", "e"].map(str::to_owned)).await;
        assert_eq!(count_requests(&network), (2, 2));
    });
}

#[test]
fn h13_a_call_that_is_cancelled_before_its_batch_is_sent_is_left_out() {
    with_one_node(async |nodes, test| {
        let (network, client) = Interceptor::start(nodes, test, Mode::Cp, 1);
        network.set_rule(|_| Delay(100));
        let names = names("job", 5);
        let cancelled = timeout(Duration::from_millis(1), register_all(&client, &names[2..3]));
        let (_, cancelled, later) = tokio::join!(
            biased;
            register_all(&client, &names[..2]),
            cancelled,
            register_all(&client, &names[3..])
        );
        assert!(cancelled.is_err() && later.iter().all(Result::is_ok));
        assert_eq!(look_up_all(&client, &names).await, ["job-0", "job-1", "", "job-3", "job-4"]);
    });
}

#[test]
fn h13_a_cancelled_write_in_a_late_batch_undoes_nothing() {
    with_one_node(async |nodes, test| {
        let (network, client) = Interceptor::start(nodes, test, Mode::Cp, 1);
        let lease = client.lease(LONG_TTL).await.unwrap();
        network.disturb(Hold(800), is_batch);

        // The first two joins are sent alone, and the other two share the late batch.
        let join = |member, version| lease.join("web", member, format!(r#"{{"v":{version}}}"#));
        let cancel_and_overwrite = async {
            assert!(timeout(SECOND / 4, join("c", 1)).await.is_err());
            join("c", 2).await
        };
        let results =
            tokio::join!(biased; join("a", 1), join("b", 1), cancel_and_overwrite, join("d", 1));
        assert!([results.0, results.1, results.2, results.3].iter().all(Result::is_ok));
        assert_eq!(count_requests(&network), (4, 1));

        let member = client.membership("web", "c").await.unwrap().unwrap();
        assert_eq!(member.meta.as_str(), r#"{"v":2}"#);
    });
}

#[test]
fn h13_a_server_without_the_route_gets_single_lookups_and_only_whereis_each_fails() {
    with_one_node(async |nodes, test| {
        let (network, client) = Interceptor::start(nodes, test, Mode::Cp, 1);
        let names = names("job", 10);
        register_all(&client, &names).await;
        network.disturb(NoSuchRoute, |request| request.is("POST", "/lookup"));

        assert_eq!(look_up_all(&client, &names).await, names);
        assert_eq!(count_requests(&network), (10, 1));

        let error = client.whereis_each(names.iter().map(String::as_str)).await.unwrap_err();
        assert_eq!(error.cause(), Some(&Cause::Outdated));
    });
}

#[test]
fn h13_only_a_busy_client_prefers_the_leader() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        let (network, client) = Interceptor::start(&nodes, &test, Mode::Cp, 3);
        let names = names("job", 20);
        let servers_of = async |client: &Client, names: &[String]| {
            network.take_requests();
            look_up_all(client, names).await;
            let mut requests = network.take_requests();
            requests.retain(|request| !request.is("GET", "forward=redirect"));
            let mut servers = Vec::from_iter(requests.iter().map(|request| request.server));
            servers.dedup();
            servers
        };

        for leader in [2, 3] {
            client.call(Call::transfer_leader(Some(leader))).await.unwrap();
            let began = Instant::now();
            while began.elapsed() < 3 * SECOND {
                look_up_all(&client, &names).await;
            }
            assert_eq!(servers_of(&client, &names).await, [leader]);
        }
        assert_eq!(servers_of(&client.with_consistency(Consistency::Stale), &names).await, [1]);

        sleep(SECOND).await;
        assert_eq!(servers_of(&client, &names[..1]).await, [1]);
    });
}

#[test]
fn h13_writes_with_the_same_guards_share_a_transaction_and_have_their_own_results() {
    with_one_node(async |nodes, test| {
        let (network, client) = Interceptor::start(nodes, test, Mode::Cp, 1);
        let lock = client.register("lock", "a").send().await.unwrap().entry;
        let write_all = async |names: &[String], guard: Guard| {
            let guards = [guard];
            network.take_requests();
            let write = async |name: &String| {
                let granted =
                    client.register(name.as_str(), name.as_str()).send_if(&guards).await?;
                Ok::<_, Error>(granted.entry.holder_text().to_owned())
            };
            (join_all(names.iter().map(write)).await, network.take_requests().len())
        };
        let held = || Guard::Token(text("lock"), lock.token);

        let free = names("free", 20);
        let owners = Vec::from_iter(free.iter().cloned().map(Ok));
        assert_eq!(write_all(&free, held()).await, (owners, 3));

        // One rejection undoes the transaction, whose other writes then succeed alone.
        client.register("taken-9", "other").send().await.unwrap();
        let (results, requests) = write_all(&names("taken", 20), held()).await;
        assert_eq!((results.iter().flatten().count(), requests), (19, 21));
        let rejection = results[9].as_ref().unwrap_err().rejection();
        assert!(matches!(rejection, Some(Rejection::NameTaken { .. })));

        // The write that ends the guard is sent alone.
        let (_, requests) = write_all(&names("job", 20), Guard::Absent(text("job-9"))).await;
        assert!(requests > 3, "{requests}");

        client.unregister("lock", None).await.unwrap();
        for result in write_all(&names("late", 20), held()).await.0 {
            assert!(matches!(result.unwrap_err().rejection(), Some(Rejection::GuardFailed { .. })));
        }
    });
}
