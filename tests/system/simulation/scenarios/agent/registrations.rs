//! The services of the agent's machine (protocol G6, G7 and G9).

use std::fs;
use std::net::TcpListener;

use quorate_agent::AdvertisedAddress;
use quorate_api::Mode;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::fixture::{Agent, AgentPlan, CALL_TIMEOUT, at_server, restrict, seconds, servers};
use super::link::FOREVER;
use crate::credentials::{APPLICATION, access_token};
use crate::scenarios::nodes::Nodes;
use crate::scenarios::simulated;

const REGISTER: &str = "/v1/agent/service/register";

/// Returns the leases of the members of `web`, as the server has them.
async fn leases(nodes: &Nodes) -> Vec<String> {
    let listed = at_server(nodes, "GET", "cp/groups/web/members", Value::Null).await;
    let lease = |member: &Value| member["lease"].as_str().unwrap().to_owned();
    listed["members"].as_array().unwrap().iter().map(lease).collect()
}

/// Returns the port of a service that is registered with the agent.
async fn port_of(agent: &Agent, id: &str) -> Option<u64> {
    agent.get("/v1/agent/services").await.json()[id]["Port"].as_u64()
}

#[test]
fn g6_each_access_token_has_one_lease_of_10_seconds() {
    simulated(async |simulation, test| {
        let nodes = servers(&simulation, &test, 1).await;
        let agent = AgentPlan::new(Mode::Cp).ready(&nodes).await;
        for (port, token) in [(1, "a"), (2, "a"), (3, "b")] {
            let service = json!({ "Name": "web", "ID": port.to_string(), "Port": port });
            agent.put(&format!("{REGISTER}?token={token}"), service).await;
        }

        let leases = leases(&nodes).await;
        assert!(leases[0] == leases[1] && leases[0] != leases[2], "{leases:?}");
        let lease =
            at_server(&nodes, "GET", &format!("cp/leases/{}", leases[0]), Value::Null).await;
        assert_eq!(lease["ttl_ms"], 10_000);
    });
}

#[test]
fn g6_a_deregistered_service_that_a_restore_brings_back_is_deleted_within_seconds() {
    simulated(async |simulation, test| {
        let nodes = servers(&simulation, &test, 1).await;
        let agent = AgentPlan::new(Mode::Cp).ready(&nodes).await;
        for port in [1, 2] {
            let service = json!({ "Name": "web", "ID": port.to_string(), "Port": port });
            agent.put(REGISTER, service).await;
        }
        let listed = at_server(&nodes, "GET", "cp/groups/web/members", Value::Null).await;
        let saved = &listed["members"][1];
        agent.put("/v1/agent/service/deregister/2", "").await;
        sleep(seconds(1)).await;

        let path = format!("cp/groups/web/members/{}", saved["member"].as_str().unwrap());
        let restored = json!({ "lease": saved["lease"], "meta": saved["meta"] });
        at_server(&nodes, "PUT", &path, restored).await;
        sleep(seconds(3)).await;
        assert_eq!(leases(&nodes).await.len(), 1);
    });
}

#[test]
fn g6_unwanted_members_are_deleted_about_every_30_seconds_and_soon_after_a_failed_request() {
    simulated(async |simulation, test| {
        let nodes = servers(&simulation, &test, 1).await;
        let agent = AgentPlan::new(Mode::Cp).ready(&nodes).await;
        for port in [1, 2] {
            agent
                .put(REGISTER, json!({ "Name": "web", "ID": port.to_string(), "Port": port }))
                .await;
        }

        // This is the effect of a join that arrives after its service was deregistered.
        let late = json!({ "lease": leases(&nodes).await[0] });
        let late_member = "cp/groups/web/members/10.0.0.1:3";
        at_server(&nodes, "PUT", late_member, late.clone()).await;
        let mut waited = 0;
        while leases(&nodes).await.len() == 3 {
            assert!(waited <= 46, "the member has stayed");
            sleep(seconds(1)).await;
            waited += 1;
        }
        assert!(waited >= 14, "the agent compares its members after {waited} s");

        // The next regular comparison is at least 14 s away.
        agent.link.delay("/members/", FOREVER);
        agent.put(REGISTER, json!({ "Name": "web", "ID": "4", "Port": 4 })).await;
        at_server(&nodes, "PUT", late_member, late).await;
        agent.link.heal();
        sleep(CALL_TIMEOUT + seconds(2)).await;
        assert_eq!(agent.instances("web").await.unwrap(), ["1", "2", "4"]);
    });
}

#[test]
fn g6_the_address_is_checked_about_every_2_seconds() {
    simulated(async |simulation, test| {
        let nodes = servers(&simulation, &test, 1).await;
        let mut plan = AgentPlan::new(Mode::Cp);
        let address = AdvertisedAddress::default();
        plan.config.advertise = address.clone();
        plan.link.delay("/v1/cluster", FOREVER);
        let agent = plan.ready(&nodes).await;
        sleep(seconds(1)).await;
        assert_eq!(address.get(), None);

        agent.link.heal();
        sleep(CALL_TIMEOUT + seconds(3)).await;
        assert_eq!(address.get().unwrap().to_string(), "127.0.0.1");
    });
}

#[test]
fn g7_a_service_is_suspended_while_its_name_is_denied_and_an_outage_changes_nothing() {
    simulated(async |simulation, test| {
        let nodes = servers(&simulation, &test, 1).await;
        restrict(&nodes, APPLICATION, &["db", "web"]).await;
        let agent = AgentPlan::new(Mode::Cp).ready(&nodes).await;
        let service = TcpListener::bind("127.0.0.1:0").unwrap();
        service.set_nonblocking(true).unwrap();
        let is_probed = async || {
            while service.accept().is_ok() {}
            sleep(seconds(2)).await;
            service.accept().is_ok()
        };
        // The agent asks about its access tokens at least every 9 s.
        let wait_for_verdict = async || sleep(seconds(10)).await;

        let register = format!("{REGISTER}?token={}", access_token(APPLICATION));
        let check = json!({ "TCP": service.local_addr().unwrap(), "Interval": "1s" });
        let checks = json!([check, { "TTL": "1h", "Status": "passing", "CheckID": "beat" }]);
        agent.put(&register, json!({ "Name": "web", "Checks": checks })).await;
        agent.put(&register, json!({ "Name": "db" })).await;
        agent.wait_instances("web", &["web"]).await;

        nodes.kill(1);
        wait_for_verdict().await;
        assert!(is_probed().await, "an outage is not a rejection");
        nodes.restart(1);
        wait_for_verdict().await;

        // The access token may not even delete the member, so its lease has to expire.
        restrict(&nodes, APPLICATION, &["db"]).await;
        wait_for_verdict().await;
        assert!(!is_probed().await);
        agent.wait_instances("web", &[]).await;
        assert_eq!(agent.instances("db").await.unwrap(), ["db"]);

        // A program that could repair this by registering again has to notice it.
        let token = access_token(APPLICATION);
        let heartbeat = agent.send(&format!("PUT /v1/agent/check/pass/beat?token={token}"), "");
        assert_ne!(heartbeat.response().await.status, 200);
        let listed = agent.get(&format!("/v1/agent/services?token={token}")).await.json();
        assert!(listed["db"].is_object() && listed["web"].is_null(), "{listed}");

        nodes.kill(1);
        wait_for_verdict().await;
        assert!(!is_probed().await, "an outage is not a permission");

        restrict(&nodes, APPLICATION, &["db", "web"]).await;
        wait_for_verdict().await;
        assert!(is_probed().await);
        agent.wait_instances("web", &["web"]).await;
    });
}

#[test]
fn g9_a_definition_that_no_server_has_authorised_is_tried_again_every_2_seconds() {
    simulated(async |simulation, test| {
        let nodes = servers(&simulation, &test, 1).await;
        let mut plan = AgentPlan::new(Mode::Cp);
        let file = plan.add_config_dir().join("a.json");
        let define = |name: &str, port: u16| {
            let service = json!({ "id": "a", "name": name, "port": port });
            fs::write(&file, json!({ "service": service }).to_string()).unwrap();
        };
        define("web", 80);
        let agent = plan.ready(&nodes).await;

        agent.link.delay("/v1/credential", FOREVER);
        define("db", 81);
        agent.reload().await;
        agent.link.heal();
        sleep(CALL_TIMEOUT).await;
        assert_eq!(port_of(&agent, "a").await, Some(80));

        sleep(seconds(2)).await;
        assert_eq!(port_of(&agent, "a").await, Some(81));
    });
}

#[test]
fn g9_a_service_is_removed_exactly_if_no_file_may_still_define_it() {
    simulated(async |simulation, test| {
        let nodes = servers(&simulation, &test, 1).await;
        let mut plan = AgentPlan::new(Mode::Cp);
        let dir = plan.add_config_dir();
        let [own, other] = ["own.json", "other.json"].map(|name| dir.join(name));
        fs::write(&own, r#"{"service": {"name": "web", "port": 80}}"#).unwrap();
        let agent = plan.ready(&nodes).await;

        // The whole directory cannot be read.
        let away = dir.with_extension("away");
        fs::rename(&dir, &away).unwrap();
        agent.reload().await;
        assert_eq!(port_of(&agent, "web").await, Some(80));

        // The service's own file is gone, and another file has an error.
        fs::rename(&away, &dir).unwrap();
        fs::remove_file(&own).unwrap();
        for (text, port) in [
            (r#"{"service": {"name": "web", "port": "http"}}"#, Some(80)),
            (r#"{"service": {"name": "web", "#, Some(80)),
            (r#"{"servce": {"name": "web"}}"#, Some(80)),
            (r#"{"service": {"name": "web-admin", "#, None),
        ] {
            fs::write(&other, text).unwrap();
            agent.reload().await;
            assert_eq!(port_of(&agent, "web").await, port, "{text}");
        }
    });
}
