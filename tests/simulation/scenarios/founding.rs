//! A cluster is founded only once, also when most of its nodes lose their disks.

use quorate_api::NodeId;
use tokio::time::sleep;

use super::nodes::{Nodes, SOON, until};
use super::simulated;

async fn says_that_its_disk_is_empty(nodes: &Nodes, id: NodeId) -> bool {
    let Some(answer) = nodes.try_call(id, "GET", "/readyz", "").await else { return false };
    answer.status == 503 && answer.json()["detail"].as_str().unwrap().contains("has come back with an empty disk")
}

#[test]
fn a_majority_with_empty_disks_founds_nothing_beside_the_survivor() {
    const KEPT: &str = "/v1/cp/names/kept?consistency=stale";
    // The survivor has the highest id once, and once the lowest, which is the id that founds a
    // cluster.
    for (survivor, lost) in [(3, [1, 2]), (1, [2, 3])] {
        simulated(async |simulation, test| {
            let nodes = Nodes::new(&simulation, &test, 3).await;
            assert_eq!(nodes.call(1, "PUT", "/v1/cp/names/kept", r#"{"owner":"o"}"#).await.status, 201);
            until("the survivor has it", async || nodes.call(survivor, "GET", KEPT, "").await.status == 200).await;
            for id in lost {
                nodes.machine(id).kill();
                nodes.replace_disk(id, None);
                nodes.start(id);
            }
            for id in lost {
                until("the node says why it waits", async || says_that_its_disk_is_empty(&nodes, id).await).await;
            }
            sleep(SOON).await;
            for id in lost {
                assert!(says_that_its_disk_is_empty(&nodes, id).await);
                for path in [KEPT, "/v1/ap/names/kept"] {
                    let answer = nodes.call(id, "GET", path, "").await;
                    assert_eq!((answer.status, answer.json()["code"].as_str()), (503, Some("starting")), "{path}");
                }
                assert_eq!(nodes.call(id, "GET", "/livez", "").await.status, 200);
            }
            assert_eq!(nodes.call(survivor, "GET", KEPT, "").await.status, 200);
            assert_eq!(nodes.call(survivor, "GET", "/readyz", "").await.status, 503);
        });
    }
}

#[test]
fn a_node_joins_after_the_founders_were_replaced_at_their_addresses() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        // A new node needs several round trips for these, and its log has only the founders
        // meanwhile.
        let body = format!(r#"{{"owner":"o","meta":{{"text":"{}"}}}}"#, "x".repeat(15_000));
        for at in 0..150 {
            assert_eq!(nodes.surely(2, "PUT", &format!("/v1/cp/names/n{at}"), &body).await.status, 201);
        }
        simulation.set_latency(15);
        for id in [1, 3] {
            nodes.replace(id).await.unwrap();
        }
    });
}
