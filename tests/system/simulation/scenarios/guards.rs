//! Writes that are applied only while other names are as expected (protocol C22).

use std::time::Duration;

use quorate_client::{Action, Election, Guard, Meta, Mode, Rejection};
use serde_json::json;
use tokio::time::sleep;

use super::nodes::Nodes;
use super::simulated;

#[test]
fn c22_a_deposed_leader_cannot_overwrite_the_checkpoint_of_its_successor() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        let client = nodes.client_of(&[nodes.url(1)], Mode::Cp);
        let campaign = async |owner| Election::new(&client, "job", owner)?.campaign().await;
        let save = async |guard: Guard, step: u32| {
            let meta = json!({ "step": step }).to_string();
            client.register("progress", "job").meta(meta.as_str()).send_if(&[guard]).await
        };

        let alice = campaign("alice").await.unwrap();
        let deposed = alice.guard();
        save(deposed.clone(), 1).await.unwrap();
        drop(alice);
        sleep(Duration::from_secs(12)).await;

        let name = deposed.name().unwrap().clone();
        let failed = |current| Rejection::GuardFailed { name: name.clone(), current };
        assert_eq!(save(deposed.clone(), 2).await.unwrap_err().rejection(), Some(&failed(None)));

        let bob = campaign("bob").await.unwrap();
        save(bob.guard(), 3).await.unwrap();
        let current = Some(bob.granted().entry.clone());
        assert_eq!(save(deposed.clone(), 4).await.unwrap_err().rejection(), Some(&failed(current)));

        let progress = client.whereis("progress").await.unwrap().unwrap();
        assert_eq!(progress.meta.as_str(), r#"{"step":3}"#);
    });
}

#[test]
fn c22_one_rejected_command_stops_a_guarded_batch_at_every_server() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        let register = |owner| json!({ "register": { "name": "x", "owner": owner } });
        let batch =
            json!({ "guards": [], "commands": [register("a"), register("b"), register("a")] });

        for server in 1..=3 {
            let response = nodes.call(server, "POST", "/v1/cp/batch", &batch.to_string()).await;
            let problem = response.json();
            assert_eq!((response.status, &problem["command"]), (409, &json!(1)), "{problem}");
            assert_eq!(nodes.call(server, "GET", "/v1/cp/names/x", "").await.status, 404);
        }

        let name = "x".parse::<quorate_client::Name>().unwrap();
        let action = Action::register(name.clone(), "a".parse().unwrap(), Meta::empty(), None);
        let actions = [action.clone(), action];
        let client = nodes.client_of(&[nodes.url(2)], Mode::Cp);
        let applied = client.execute_if(&[Guard::Absent(name)], &actions).await.unwrap();
        assert_eq!(applied.value.len(), 2);
    });
}

#[test]
fn c22_a_guard_that_cannot_be_checked_is_rejected_with_the_reason() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 1).await;
        for (mode, guard, reason) in [
            ("ap", json!({ "name": "job", "absent": true }), "only valid in cp"),
            ("cp", json!({ "name": "job" }), "exactly one"),
            ("cp", json!({ "name": "job", "absent": false }), "exactly one"),
            ("cp", json!({ "name": "job", "token": "1", "revision": "1" }), "exactly one"),
            ("cp", json!({ "name": "job", "token": "seven" }), "token"),
        ] {
            let path = format!("/v1/{mode}/names/x");
            let body = json!({ "owner": "a", "guards": [guard] }).to_string();
            let response = nodes.call(1, "PUT", &path, &body).await;
            let detail = response.json()["detail"].to_string();
            assert!(response.status == 400 && detail.contains(reason), "{response:?}");
            assert_eq!(nodes.call(1, "GET", &path, "").await.status, 404);
        }
    });
}
