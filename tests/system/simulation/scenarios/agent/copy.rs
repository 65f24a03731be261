//! The agent's copy of the registry (protocol G1), and its parts on demand (protocol G8).

use std::fs;

use hickory_proto::op::ResponseCode::{NXDomain, NoError, ServFail};
use hickory_proto::rr::RecordType::{A, AAAA, SRV};
use quorate_agent::CatalogMode;
use quorate_api::Mode;
use serde_json::json;
use test_support::temporary;
use tokio::time::{Instant, sleep};

use super::fixture::{
    AgentPlan, OWN_CREDENTIAL, assert_about, assert_fails, at_server, join, millis, restrict,
    seconds, servers,
};
use super::link::FOREVER;
use crate::scenarios::nodes::until;
use crate::scenarios::simulated;

const ONE: &str = "10.0.0.1:80";
const TWO: &str = "10.0.0.2:80";
/// The pattern of the requests for all groups, and for an unlisted one.
const GROUPS: &str = "/groups?";

fn on_demand(mode: Mode) -> AgentPlan {
    let mut plan = AgentPlan::new(mode);
    plan.config.catalog = CatalogMode::OnDemand;
    plan
}

#[test]
fn g1_a_copy_that_is_behind_gives_no_negative_result_but_for_addresses_and_nodes() {
    simulated(async |simulation, test| {
        let nodes = servers(&simulation, &test, 1).await;
        for mode in [Mode::Cp, Mode::Ap] {
            let agent = AgentPlan::new(mode).ready(&nodes).await;
            let fall_behind = async || {
                sleep(seconds(3)).await;
                agent.link.hold_events(true);
                sleep(seconds(5)).await;
            };

            // An empty catalog is a negative result too.
            fall_behind().await;
            assert_eq!(agent.get("/v1/catalog/services").await.status, 500);

            agent.link.hold_events(false);
            join(&nodes, mode, "web", ONE).await;
            agent.wait_instances("web", &[ONE]).await;
            agent.wait_instances("db", &[]).await;

            fall_behind().await;
            assert_eq!(agent.instances("web").await.unwrap(), [ONE]);
            assert_fails(agent.instances("db").await, "4 s late");
            assert_fails(agent.instances("web?consistent").await, "omit ?consistent");
            for (name, kind, code) in [
                ("db.service", A, NXDomain),
                ("db.service", AAAA, NXDomain),
                ("db.service", SRV, ServFail),
                ("other.node", SRV, NXDomain),
            ] {
                assert_eq!(agent.dns_code(name, kind), code, "{mode} {name} {kind}");
            }
        }
    });
}

#[test]
fn g1_a_copy_that_is_reloading_at_another_server_gives_no_negative_result() {
    simulated(async |simulation, test| {
        let nodes = servers(&simulation, &test, 3).await;
        let mut plan = AgentPlan::new(Mode::Ap);
        plan.servers = vec![1, 2];
        let agent = plan.ready(&nodes).await;

        agent.link.hold_events(true);
        simulation.disconnect(&agent.machine, nodes.machine(1));
        sleep(seconds(1)).await;
        assert_fails(agent.instances("db").await, "reloading");

        agent.link.hold_events(false);
        agent.wait_instances("db", &[]).await;
    });
}

#[test]
fn g1_entries_that_a_restarted_ap_server_lacks_stay_until_it_is_sure() {
    simulated(async |simulation, test| {
        let nodes = servers(&simulation, &test, 1).await;
        join(&nodes, Mode::Ap, "web", ONE).await;
        let agent = AgentPlan::new(Mode::Ap).ready(&nodes).await;

        nodes.kill(1);
        nodes.start(1);
        join(&nodes, Mode::Ap, "web", TWO).await;
        agent.wait_instances("web", &[ONE, TWO]).await;
        agent.wait_instances("web", &[TWO]).await;
        assert_eq!(nodes.status(1).await["ap"]["sure"], true);
    });
}

#[test]
fn g1_entries_that_a_new_cp_cluster_lacks_stay_for_30_seconds() {
    simulated(async |simulation, test| {
        let nodes = servers(&simulation, &test, 1).await;
        join(&nodes, Mode::Cp, "web", ONE).await;
        at_server(&nodes, "PUT", "cp/names/boss", json!({ "owner": ONE })).await;
        let agent = AgentPlan::new(Mode::Cp).ready(&nodes).await;

        nodes.disable_raft_checks();
        nodes.wipe(1);
        nodes.start(1);
        until("the agent has noticed the new cluster", async || {
            agent.instances("db").await.is_err_and(|text| text.contains("another cluster"))
        })
        .await;
        join(&nodes, Mode::Cp, "web", TWO).await;

        sleep(seconds(28)).await;
        assert_eq!(agent.instances("web").await.unwrap(), [ONE, TWO]);
        assert_eq!(agent.dns_code("boss.name", A), NoError);

        sleep(seconds(3)).await;
        assert_eq!(agent.instances("web").await.unwrap(), [TWO]);
        assert_eq!(agent.dns_code("boss.name", SRV), NXDomain);
    });
}

#[test]
fn g1_a_saved_copy_is_served_without_a_quorum_but_not_for_another_cluster() {
    for (mode, catalog) in [(Mode::Cp, CatalogMode::OnDemand), (Mode::Ap, CatalogMode::Full)] {
        simulated(async |simulation, test| {
            let nodes = servers(&simulation, &test, 3).await;
            join(&nodes, mode, "web", ONE).await;
            let dir = temporary();
            let plan = || {
                let mut plan = AgentPlan::new(mode);
                plan.config.catalog = catalog;
                plan.config.registrations = Some(dir.path().join("registrations"));
                plan
            };
            let saved = dir.path().join("registrations.catalog");
            let agent = plan().ready(&nodes).await;
            agent.wait_instances("web", &[ONE]).await;
            let has_web = async || fs::read_to_string(&saved).is_ok_and(|it| it.contains(ONE));
            until("the copy is saved", has_web).await;
            agent.machine.kill();

            nodes.isolate(1);
            until("it is unsure", async || nodes.status(1).await["ap"]["sure"] == false).await;
            let agent = plan().ready(&nodes).await;
            assert_eq!(agent.instances("web").await.unwrap(), [ONE]);
            assert_fails(agent.instances("db").await, "may be out of date");
            agent.machine.kill();

            let id = nodes.status(1).await["cluster"].take();
            let text = fs::read_to_string(&saved).unwrap();
            fs::write(&saved, text.replace(id.as_str().unwrap(), "another")).unwrap();
            let agent = plan().start(&nodes).await;
            until("the file is deleted", async || !saved.exists()).await;
            sleep(seconds(10)).await;
            assert_fails(agent.instances("web").await, "no copy");
        });
    }
}

#[test]
fn g8_a_slow_load_leaves_the_copy_current_for_a_second_and_its_query_waits_for_ten() {
    simulated(async |simulation, test| {
        let nodes = servers(&simulation, &test, 1).await;
        join(&nodes, Mode::Cp, "web", ONE).await;
        let agent = on_demand(Mode::Cp).ready(&nodes).await;

        agent.link.hold_events(true);
        let began = Instant::now();
        let loading = agent.send("GET /v1/health/service/web", "");
        sleep(millis(600)).await;
        assert_eq!(agent.instances("absent").await, Ok(vec![]));
        sleep(millis(600)).await;
        assert_fails(agent.instances("absent").await, "reloading");

        assert!(loading.response().await.body.contains("has not loaded"));
        assert_about(began.elapsed(), seconds(10));

        agent.link.hold_events(false);
        agent.wait_instances("web", &[ONE]).await;
    });
}

#[test]
fn g8_the_copy_is_complete_only_with_a_list_from_a_sure_server() {
    simulated(async |simulation, test| {
        let nodes = servers(&simulation, &test, 3).await;
        nodes.isolate(3);
        until("it is unsure", async || nodes.status(3).await["ap"]["sure"] == false).await;

        // The watch is at a sure server, but only the unsure one responds with a list.
        let mut plan = on_demand(Mode::Ap);
        plan.servers = vec![1, 3];
        plan.link.delay_at(nodes.machine(1), GROUPS, FOREVER);
        let agent = plan.start(&nodes).await;
        sleep(seconds(6)).await;
        assert!(agent.link.has_sent_to(nodes.machine(3), GROUPS));
        assert_fails(agent.instances("web").await, "no copy of the registry yet");

        agent.link.heal();
        until("the agent is ready", async || agent.is_ready().await).await;
    });
}

#[test]
fn g8_the_list_is_refreshed_after_15_seconds_or_30_ms_for_each_group() {
    for (groups, period) in [(1, seconds(15)), (900, seconds(27))] {
        simulated(async |simulation, test| {
            let nodes = servers(&simulation, &test, 1).await;
            let join = |at| json!({ "join": { "group": format!("s{at}"), "member": ONE } });
            let commands = Vec::from_iter((0..groups).map(join));
            at_server(&nodes, "POST", "cp/batch", json!({ "commands": commands })).await;

            let agent = on_demand(Mode::Cp).ready(&nodes).await;
            sleep(period * 4 / 3).await;
            let times = agent.link.times(GROUPS);
            assert_eq!(times.len(), 2, "{times:?}");
            assert!(times[1] - times[0] > period * 7 / 10, "{times:?}");
        });
    }
}

#[test]
fn g8_a_query_waits_a_second_for_a_lookup_and_a_blocking_query_repeats_it() {
    simulated(async |simulation, test| {
        let nodes = servers(&simulation, &test, 1).await;
        let agent = on_demand(Mode::Cp).ready(&nodes).await;

        let blocked = agent.block("/v1/health/service/new").await;
        let began = Instant::now();
        sleep(seconds(1)).await;
        join(&nodes, Mode::Cp, "new", ONE).await;
        assert!(blocked.response().await.body.contains(ONE));
        assert_about(began.elapsed(), seconds(5));

        agent.link.delay(GROUPS, FOREVER);
        let began = Instant::now();
        assert_eq!(agent.instances("absent").await, Ok(vec![]));
        assert_about(began.elapsed(), seconds(1));
    });
}

#[test]
fn g8_a_loaded_service_that_becomes_forbidden_does_not_stop_the_watch() {
    simulated(async |simulation, test| {
        let nodes = servers(&simulation, &test, 1).await;
        join(&nodes, Mode::Cp, "web", ONE).await;
        join(&nodes, Mode::Cp, "db", ONE).await;
        let agent = on_demand(Mode::Cp).ready(&nodes).await;
        agent.wait_instances("web", &[ONE]).await;

        restrict(&nodes, OWN_CREDENTIAL, &["db"]).await;
        agent.wait_instances("db", &[ONE]).await;
        assert_fails(agent.instances("web").await, "any more");
    });
}
