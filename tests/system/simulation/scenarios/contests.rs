//! Clients at different servers contest the names of `ap`. Neither a busy name nor an orderly
//! restart is a fault, so neither may give a name two holders (protocol A16).

use std::cell::Cell;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_api::NodeId;
use rand::RngExt;
use tokio::time::{Instant, sleep};

use super::nodes::{HttpResponse, Nodes};
use super::simulated;

/// The time after a start in which the servers admit that they may choose different arbiters.
const SETTLING_TIME: Duration = Duration::from_secs(4);
const BUSY_NAME: &str = "/v1/ap/names/busy";

/// The two ways to release a name that has its own lease.
#[derive(Clone, Copy, Debug)]
enum Release {
    Unregister,
    RevokeLease,
}

/// The experience of all workers with the busy name.
#[derive(Debug, Default)]
struct Tally {
    holders: Cell<u32>,
    grants: Cell<u32>,
    unreserved: Cell<u32>,
    overlaps: Cell<u32>,
}

fn add(counter: &Cell<u32>, condition: bool) {
    counter.set(counter.get() + u32::from(condition));
}

/// Holds the busy name for much less than a round trip, and releases it.
async fn hold(nodes: &Nodes, server: NodeId, grant: HttpResponse, release: Release, tally: &Tally) {
    add(&tally.grants, true);
    add(&tally.unreserved, grant.header("quorate-reserved") != Some("true"));
    add(&tally.overlaps, tally.holders.get() > 0);

    add(&tally.holders, true);
    sleep(Duration::from_millis(5)).await;
    tally.holders.set(tally.holders.get() - 1);

    let entry = grant.json();
    let path = match release {
        Release::Unregister => format!("{BUSY_NAME}?token={}", entry["token"].as_str().unwrap()),
        Release::RevokeLease => format!("/v1/ap/leases/{}", entry["lease"].as_str().unwrap()),
    };
    assert_eq!(nodes.call(server, "DELETE", &path, "").await.status, 200);
}

#[test]
fn a16_a_busy_name_never_has_two_holders_between_healthy_regions() {
    simulated(async |simulation, test| {
        let nodes = Nodes::unstarted(&simulation, &test, 5, |_| {});
        nodes.change_peer_routes(|route| route.delay_ms = 34);
        nodes.start_and_wait().await;
        sleep(SETTLING_TIME).await;

        for release in [Release::Unregister, Release::RevokeLease] {
            let tally = Tally::default();
            let end = Instant::now() + Duration::from_secs(6);
            join_all((0..10).map(async |worker| {
                let mut random = simulation.fork();
                let server = worker % 5 + 1;
                let body = format!(r#"{{"owner":"worker-{worker}","ttl_ms":10000}}"#);
                while Instant::now() < end {
                    let response = nodes.call(server, "PUT", BUSY_NAME, &body).await;
                    match response.status {
                        201 => hold(&nodes, server, response, release, &tally).await,
                        status => assert_eq!(status, 409, "{response:?}"),
                    }
                    sleep(Duration::from_millis(random.random_range(25..75))).await;
                }
            }))
            .await;

            println!("{release:?}: {tally:?}");
            assert_eq!((tally.overlaps.get(), tally.unreserved.get()), (0, 0), "{release:?}");
            assert!(tally.grants.get() > 30, "{release:?}: {tally:?}");
        }
        assert_eq!(nodes.status(1).await["ap"]["conflicts"], 0);
    });
}

/// Lets clients of servers 1 and 2 contest a new name 20 times a second, for five seconds. Returns
/// the number of names that both got.
async fn count_double_grants(nodes: &Nodes, round: usize) -> usize {
    let contests = join_all((0..100).map(async |number| {
        sleep(Duration::from_millis(50 * number)).await;
        let path = format!("/v1/ap/names/job-{round}-{number}");
        let mut statuses = join_all([1, 2].map(async |server| {
            let body = format!(r#"{{"owner":"client-{server}"}}"#);
            nodes.call(server, "PUT", &path, &body).await.status
        }))
        .await;
        statuses.sort();
        assert!(matches!(statuses[..], [201, 201 | 409]), "{statuses:?}");
        statuses == [201, 201]
    }));
    contests.await.into_iter().filter(|is_double| *is_double).count()
}

#[test]
fn a16_an_orderly_restart_causes_at_most_one_double_grant() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        sleep(SETTLING_TIME).await;

        // The server returns before or after its peers have marked it as down. With a slow disk,
        // the stop of `cp` takes longer than a request waits for its arbiter.
        let cases = [(0, 0), (700, 0), (3_000, 0), (700, 800)];
        let mut double_grants = Vec::new();
        for (round, (absence_ms, sync_delay_ms)) in cases.into_iter().enumerate() {
            let restart = async {
                sleep(Duration::from_millis(200)).await;
                nodes.machine(3).change_disk(|disk| disk.sync_delay_ms = sync_delay_ms);
                nodes.call(1, "PUT", &format!("/v1/cp/names/{round}"), r#"{"owner":"a"}"#).await;
                nodes.nodes[&3].terminate().await;
                nodes.machine(3).change_disk(|disk| disk.sync_delay_ms = 0);
                sleep(Duration::from_millis(absence_ms)).await;
                nodes.start(3);
                nodes.wait_ready(3).await;
            };
            double_grants.push(tokio::join!(count_double_grants(&nodes, round), restart).0);
        }
        println!("double grants of each restart: {double_grants:?}");
        assert!(double_grants.iter().all(|count| *count <= 1), "{double_grants:?}");
    });
}
