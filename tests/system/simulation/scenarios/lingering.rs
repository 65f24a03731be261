//! Leases with terms: their time under changing leaders, and the room that their names take.

use std::time::Duration;

use futures_util::future::join_all;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::nodes::Nodes;
use super::simulated;

async fn send(nodes: &Nodes, call: &str, body: Value) -> u16 {
    let (method, path) = call.split_once(' ').unwrap();
    let body = if body.is_null() { String::new() } else { body.to_string() };
    nodes.retry_until_known(1, method, &format!("/v1/cp/{path}"), &body).await.status
}

/// An hour is scaled down to five seconds.
#[test]
fn c24_a_day_of_lingering_ends_within_25_hours_although_the_leader_changes_every_hour() {
    const HOUR: Duration = Duration::from_secs(5);
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        let linger = 24 * HOUR;
        let lease = json!({ "lease": "l", "ttl_ms": 60_000, "linger_ms": linger.as_millis() });
        assert_eq!(send(&nodes, "POST leases", lease).await, 201);
        assert_eq!(send(&nodes, "PUT names/job", json!({ "owner": "o", "lease": "l" })).await, 201);
        let began = Instant::now();
        assert_eq!(send(&nodes, "DELETE leases/l", Value::Null).await, 200);

        let mut changes = 0;
        while send(&nodes, "GET names/job", Value::Null).await == 200 {
            assert!(began.elapsed() < 25 * HOUR, "it lingers after {changes} changes");
            if began.elapsed() > (changes + 1) * HOUR {
                changes += 1;
                let moved = nodes.change(1, "POST", "/v1/cluster/transfer-leader", "{}").await;
                assert_eq!(moved.unwrap().status, 200);
            }
            sleep(Duration::from_millis(250)).await;
        }
        assert!(began.elapsed() >= linger, "it has lingered for {:?}", began.elapsed());
    });
}

/// The ways in which an entry that was admitted under a lease can end up without one.
#[derive(Clone, Copy, Debug)]
enum Leak {
    Heir,
    LateHeir,
    /// The heir is set while the registration is in flight.
    RacingHeir,
    KeptMetadata,
}

impl Leak {
    /// Tries to leave 16 KB behind under a new name.
    async fn once(self, nodes: &Nodes, round: usize) {
        let id = format!("l{round}");
        let path = format!("PUT names/n{round}");
        let plain = json!({ "lease": id, "ttl_ms": 60_000 });
        let with_heir = json!({ "lease": id, "ttl_ms": 60_000, "heir": "free" });
        let entry = json!({ "owner": "o", "lease": id, "meta": { "x": "x".repeat(16_000) } });

        let create = |body| send(nodes, "POST leases", body);
        let register = || send(nodes, &path, entry.clone());
        create(if let Self::Heir = self { with_heir.clone() } else { plain }).await;
        match self {
            Self::Heir => _ = register().await,
            Self::LateHeir => _ = [register().await, create(with_heir).await],
            Self::RacingHeir => _ = tokio::join!(create(with_heir), register()),
            Self::KeptMetadata => {
                register().await;
                send(
                    nodes,
                    &format!("{path}?takeover=true&keep_meta=true"),
                    json!({ "owner": "o" }),
                )
                .await;
            }
        }
        send(nodes, &format!("DELETE leases/{id}"), Value::Null).await;
    }
}

#[test]
fn m2_names_that_outlive_their_leases_stop_where_plain_names_do() {
    for leak in [Leak::Heir, Leak::LateHeir, Leak::RacingHeir, Leak::KeptMetadata] {
        simulated(async |simulation, test| {
            let nodes = Nodes::unstarted(&simulation, &test, 3, |it| it.memory = 192 << 20);
            nodes.start_and_wait().await;

            // Plain names fill three quarters of the table, and the leak could add a seventh.
            for batch in 0..5 {
                let meta = json!({ "x": "x".repeat(16_000) });
                let register = |at| {
                    let name = format!("{batch}-{at}");
                    json!({ "register": { "name": name, "owner": "o", "meta": meta } })
                };
                let commands = Vec::from_iter((0..62).map(register));
                assert_eq!(send(&nodes, "POST batch", json!({ "commands": commands })).await, 200);
            }
            for round in (0..60).step_by(2) {
                join_all([round, round + 1].map(|round| leak.once(&nodes, round))).await;
            }

            let usage = nodes.call(1, "GET", "/v1/usage", "").await.json();
            let bytes = |field: &str| usage["cp"][field].as_u64().unwrap();
            let percent = 100 * bytes("unleased_bytes") / bytes("limit_bytes");
            assert!((80..82).contains(&percent), "{leak:?} fills {percent} %");

            // A lock needs no room without a lease, and neither does a lock on an existing key.
            let lock = json!({ "owner": "o", "ttl_ms": 60_000 });
            assert_eq!(send(&nodes, "PUT names/lock", lock).await, 201);
            let session = json!({ "lease": "s", "ttl_ms": 60_000, "heir": "o" });
            assert_eq!(send(&nodes, "POST leases", session).await, 201);
            let key = json!({ "owner": "s", "lease": "s", "meta": { "x": "y".repeat(16_000) } });
            assert_eq!(send(&nodes, "PUT names/n0?takeover=true", key.clone()).await, 201);

            // A new key needs a loan, which a leak through heirs has used up.
            let status = send(&nodes, "PUT names/new", key).await;
            match leak {
                Leak::Heir => assert_eq!(status, 507),
                Leak::LateHeir | Leak::KeptMetadata => assert_eq!(status, 201),
                Leak::RacingHeir => {}
            }
        });
    }
}
