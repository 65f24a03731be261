//! `cp` leases while the leader survives without a quorum (protocol C16).

use std::time::Duration;

use quorate_api::{Mode, NodeId};
use quorate_client::{Election, Group};
use tokio::time::sleep;

use super::nodes::Nodes;
use super::simulated;

/// Creates a lease of 5 s, and returns the leader.
async fn create_lease(nodes: &Nodes) -> NodeId {
    assert_eq!(
        nodes
            .retry_until_known(1, "POST", "/v1/cp/leases", r#"{"lease":"l","ttl_ms":5000}"#)
            .await
            .status,
        201
    );
    nodes.leader().unwrap()
}

async fn lives(nodes: &Nodes, leader: NodeId) -> bool {
    assert_eq!(
        nodes.leader(),
        Some(leader),
        "a new leader would give the lease its full ttl in any case"
    );
    nodes.retry_until_known(leader, "GET", "/v1/cp/leases/l", "").await.status == 200
}

/// Removes the quorum for `seconds`, without changing the leader or its term.
async fn lose_quorum(nodes: &Nodes, leader: NodeId, seconds: u64) {
    let followers = || nodes.nodes.keys().copied().filter(move |id| *id != leader);
    followers().for_each(|id| nodes.kill(id));
    sleep(Duration::from_secs(seconds)).await;
    followers().for_each(|id| nodes.start(id));
    while nodes.call(leader, "GET", "/readyz?mode=cp&timeout_ms=100", "").await.status != 200 {
        sleep(Duration::from_millis(20)).await;
    }
}

#[test]
fn c16_a_lease_gets_its_full_ttl_when_the_quorum_returns_and_again_after_a_keep_alive() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        let leader = create_lease(&nodes).await;
        for _ in 0..2 {
            sleep(Duration::from_secs(4)).await;
            lose_quorum(&nodes, leader, 15).await;
            sleep(Duration::from_millis(4_500)).await;
            assert!(lives(&nodes, leader).await);
            assert_eq!(
                nodes.call(leader, "POST", "/v1/cp/leases/l/keepalive", "").await.status,
                200
            );
        }
    });
}

#[test]
fn c16_a_flapping_quorum_keeps_no_dead_lease_alive_and_uses_up_none_of_its_time() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        let leader = create_lease(&nodes).await;
        for lives_on in [true, true, false] {
            lose_quorum(&nodes, leader, 6).await;
            sleep(Duration::from_secs(2)).await;
            assert_eq!(lives(&nodes, leader).await, lives_on);
        }
    });
}

#[test]
fn c16_a_pause_of_the_only_node_expires_no_lease() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 1).await;
        create_lease(&nodes).await;
        nodes.machine(1).set_paused(true);
        sleep(Duration::from_secs(15)).await;
        nodes.machine(1).set_paused(false);
        for lives_on in [true, false] {
            sleep(Duration::from_secs(3)).await;
            assert_eq!(lives(&nodes, 1).await, lives_on);
        }
    });
}

#[test]
fn c16_a_pause_of_the_leader_ends_with_a_response_that_has_waited_in_its_socket() {
    // The rules judge the expiry. They run periodically, so the pause ends at each phase of theirs.
    for pause_ms in (1_100..1_150).step_by(10) {
        simulated(async |simulation, test| {
            let nodes = Nodes::new(&simulation, &test, 3).await;
            let [leader, follower, third] = nodes.roles().await;
            let machine = nodes.machine(leader);

            // No other leader can be elected, and a response is always on its way.
            nodes.kill(third);
            simulation.change_route(nodes.machine(follower), machine, |it| it.delay_ms = 150);
            sleep(Duration::from_secs(1)).await;
            nodes.call(leader, "POST", "/v1/cp/leases", r#"{"lease":"l","ttl_ms":1000}"#).await;

            machine.set_paused(true);
            sleep(Duration::from_millis(pause_ms)).await;
            machine.set_paused(false);
            for (wait_ms, lives_on) in [(500, true), (1_000, false)] {
                sleep(Duration::from_millis(wait_ms)).await;
                assert_eq!(lives(&nodes, leader).await, lives_on);
            }
        });
    }
}

#[test]
fn c16_a_short_silence_postpones_an_expiry_and_only_two_election_timeouts_restart_the_ttl() {
    for (silence_ms, is_renewed, survives) in
        [(550, true, true), (550, false, false), (1_100, false, true)]
    {
        simulated(async |simulation, test| {
            let wait = |ms| sleep(Duration::from_millis(ms));
            let nodes = Nodes::new(&simulation, &test, 3).await;
            let leader = create_lease(&nodes).await;
            let followers = [leader % 3 + 1, (leader + 1) % 3 + 1].map(|id| nodes.machine(id));

            // The lease is due after 350 ms of silence, and the keep-alive arrives 150 ms later.
            wait(4_650).await;
            followers.iter().for_each(|machine| machine.set_paused(true));
            let renew = async {
                if is_renewed {
                    wait(500).await;
                    nodes.call(leader, "POST", "/v1/cp/leases/l/keepalive", "").await;
                }
            };
            let resume = async {
                wait(silence_ms).await;
                followers.iter().for_each(|machine| machine.set_paused(false));
            };
            tokio::join!(renew, resume);

            wait(1_000).await;
            assert_eq!(lives(&nodes, leader).await, survives, "{silence_ms} ms, {is_renewed}");
        });
    }
}

#[test]
fn c16_a_hanging_disk_of_the_only_node_expires_no_lease() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 1).await;
        nodes.call(1, "POST", "/v1/cp/leases", r#"{"lease":"l","ttl_ms":7000}"#).await;
        nodes.machine(1).change_disk(|disk| disk.hangs = true);
        nodes.call(1, "PUT", "/v1/cp/names/a", r#"{"owner":"o"}"#).await;
        sleep(Duration::from_secs(10)).await;

        nodes.machine(1).change_disk(|disk| disk.hangs = false);
        sleep(Duration::from_secs(3)).await;
        assert!(lives(&nodes, 1).await);
    });
}

#[test]
fn h2_a_member_survives_an_outage_although_there_is_no_room_for_a_new_lease() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        let leader = create_lease(&nodes).await;
        let group = Group::new(&nodes.client_of(&[nodes.url(leader)], Mode::Cp), "web").unwrap();
        let _member = group.join("a", "{}", Duration::from_secs(5)).await.unwrap();
        (1..=3).for_each(|id| nodes.machine(id).fill_disk(6 << 20));

        lose_quorum(&nodes, leader, 15).await;
        sleep(Duration::from_secs(20)).await;
        assert_eq!(
            nodes.call(leader, "POST", "/v1/cp/leases", r#"{"ttl_ms":5000}"#).await.status,
            507
        );
        assert_eq!(
            nodes.retry_until_known(leader, "GET", "/v1/cp/groups/web/members/a", "").await.status,
            200
        );
    });
}

#[test]
fn h12_what_a_client_gave_up_during_an_outage_is_released_when_the_quorum_returns() {
    for (outage, ttl) in [(30, 120), (60, 10)] {
        simulated(async |simulation, test| {
            let nodes = Nodes::new(&simulation, &test, 3).await;
            let leader = create_lease(&nodes).await;
            let client = nodes.client_of(&[nodes.url(leader)], Mode::Cp);
            let ttl = Duration::from_secs(ttl);
            let held =
                Election::new(&client, "job", "a").unwrap().ttl(ttl).try_now().await.unwrap();
            let web = Group::new(&client, "web").unwrap();
            let member = web.join("left", "{}", ttl).await.unwrap();
            let shared = client.membership_lease(ttl).await.unwrap();
            let released = shared.join("web", "released", "{}").await.unwrap();
            let wanted = shared.join("web", "wanted", "{}").await.unwrap();

            let give_up = async {
                sleep(Duration::from_secs(15)).await;
                if held.is_held() {
                    held.resign().await.unwrap_err();
                } else {
                    drop(held);
                }
                let _ = tokio::join!(member.leave(), shared.release(&released));
            };
            tokio::join!(lose_quorum(&nodes, leader, outage), give_up);
            sleep(Duration::from_secs(2)).await;
            assert_eq!(client.whereis("job").await, Ok(None));
            let members = web.members().await.unwrap();
            assert_eq!(Vec::from_iter(members.iter().map(|it| it.token)), [wanted.entry.token]);
        });
    }
}

#[test]
fn h12_a_name_that_is_registered_again_is_out_of_reach_of_its_failed_release() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 1).await;
        let client = nodes.client_of(&[nodes.url(1)], Mode::Cp);
        let lease = client.lease(Duration::from_secs(120)).await.unwrap();
        let first = lease.register("job", "a", "{}").await.unwrap();
        nodes.kill(1);
        lease.release(&first).await.unwrap_err();

        nodes.start_and_wait().await;
        let second = lease.register("job", "a", "{}").await.unwrap();
        assert!(second.entry.token > first.entry.token);
        sleep(Duration::from_secs(10)).await;
        assert_eq!(client.is_current("job", second.entry.token).await, Ok(true));
    });
}
