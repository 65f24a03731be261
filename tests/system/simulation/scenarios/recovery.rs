//! The `ap` client against real nodes that are partitioned, hang, restart or lose its lease.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use quorate_api::{Change, DeleteOutcome, Filter, Mode, Page};
use quorate_client::{
    Client, ClientEvent, Election, Group, HeldEntryLoss, InboxUpdate, LeaseLoss, MoveReason,
    NameLoss, Watch, WatchUpdate,
};
use tokio::time::{sleep, timeout};

use super::nodes::{Nodes, SOON, is_restored, until};
use super::simulated;
use crate::link_fault::{FaultyRoutes, Lost};

/// Longer than any test waits, so that lease expiry cannot affect the result.
const LONG_TTL: Duration = Duration::from_secs(120);

fn client(nodes: &Nodes, urls: &[&str]) -> Client {
    nodes.client_of(urls, Mode::Ap)
}

/// Returns the kind and holder of each change, up to and including the first matching update.
async fn changes_until(watch: &mut Watch, is_last: impl Fn(&WatchUpdate) -> bool) -> Vec<String> {
    let mut seen = Vec::new();
    loop {
        let update = timeout(SOON, watch.next()).await.expect("nothing came").unwrap();
        assert_ne!(update, WatchUpdate::Resync);
        if let WatchUpdate::Change(set) = &update {
            seen.extend(set.changes.iter().map(|change| match change {
                Change::Joined { entry } => format!("joined {}", entry.holder_text()),
                Change::Updated { entry, .. } => format!("updated {}", entry.holder_text()),
                Change::Left { entry, .. } => format!("left {}", entry.holder_text()),
                other => format!("{other:?}"),
            }));
        }
        if is_last(&update) {
            return seen;
        }
    }
}

#[test]
fn after_a_full_restart_entries_are_restored_and_a_watch_drops_only_dead_members() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 2).await;
        let urls = [nodes.url(1), nodes.url(2)];
        let (client, mut events) = nodes.client_with_events(&urls, Mode::Ap);
        let web = Group::new(&client, "web").unwrap();
        let _alive = web.join("alive", "{}", LONG_TTL).await.unwrap();
        drop(web.join("dead", "{}", LONG_TTL).await.unwrap());
        let election = |owner: &str| Election::new(&client, "job", owner).unwrap().ttl(LONG_TTL);
        let held = election("holder").campaign().await.unwrap();
        let first_token = held.token();
        let attempts = Arc::new(AtomicUsize::new(0));
        let competitor = election("rival");
        let counter = attempts.clone();
        let competitor = tokio::spawn(async move {
            competitor.campaign_reporting(|_| _ = counter.fetch_add(1, Ordering::Relaxed)).await
        });
        let mut watch = web.watch();
        changes_until(&mut watch, |update| *update == WatchUpdate::Synced).await;
        assert!(timeout(Duration::from_secs(2), held.lost()).await.is_err());
        assert_eq!(attempts.load(Ordering::Relaxed), 1, "a candidate waits without polling");

        (1..=2).for_each(|id| nodes.machine(id).kill());
        nodes.start_and_wait().await;
        assert!(!web.members().await.unwrap().is_sure);
        let mut changes = changes_until(&mut watch, |update| *update == WatchUpdate::Sure).await;
        changes.extend(
            changes_until(&mut watch, |update| matches!(update, WatchUpdate::Change(_))).await,
        );
        assert_eq!(changes, ["updated alive", "left dead"]);
        assert!(web.members().await.unwrap().is_sure);
        assert_eq!(watch.entries().map(|entry| entry.holder_text()).collect::<Vec<_>>(), ["alive"]);

        for _ in ["alive", "job"] {
            events.wait_for(is_restored).await;
        }
        assert!(held.is_held() && held.token() != first_token && !competitor.is_finished());
        assert_eq!(client.is_current("job", held.token()).await, Ok(true));
        held.resign().await.unwrap();
        let _held = timeout(SOON, competitor).await.unwrap().unwrap().unwrap();
    });
}

#[test]
fn a_revoke_stops_only_a_holder_that_never_registers_again() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 1).await;
        let (client, mut events) = nodes.client_with_events(&[nodes.url(1)], Mode::Ap);
        let election =
            |name: &str| Election::new(&client, name, "a").unwrap().ttl(Duration::from_secs(6));
        let held = election("job").try_now().await.unwrap();
        let single = election("lock").single_grant();
        let revoked = held.lease().id();
        let single = single.try_now().await.unwrap();
        for lease in [&revoked, &single.lease().id()] {
            client.revoke_lease(lease).await.unwrap();
        }
        // This does not wait for the next keep-alive to find the lease gone.
        held.lease().join("web", "a", "{}").await.unwrap();
        events.wait_for(is_restored).await;
        let entry = client.whereis("job").await.unwrap().unwrap();
        assert!(held.is_held() && held.lease().id() != revoked);
        assert_eq!((entry.token, entry.lease), (held.token(), Some(held.lease().id())));
        assert_eq!(timeout(SOON, single.lost()).await, Ok(HeldEntryLoss::Lease(LeaseLoss::Ended)));
        assert_eq!(client.whereis("lock").await, Ok(None));
    });
}

#[test]
fn entries_are_taken_from_a_former_lease_but_not_from_another_process() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 1).await;
        let proxy = nodes.proxy(1).await;
        let direct = client(&nodes, &[nodes.url(1)]);
        let (client, mut events) = nodes.client_with_events(&[&proxy.url], Mode::Ap);
        let lease = client.lease(Duration::from_secs(4)).await.unwrap();
        for name in ["kept", "taken"] {
            lease.register(name, "a", "{}").await.unwrap();
        }
        lease.join("web", "a", "{}").await.unwrap();
        let former = lease.id();
        // Keep the lease alive at the server while the client abandons it.
        let keep_former = async {
            loop {
                direct.keep_alive(&former, &[]).await.unwrap();
                sleep(Duration::from_millis(200)).await;
            }
        };
        let recover = async {
            proxy.set_partitioned(true);
            events.wait_for(|event| *event == ClientEvent::LeaseLost(LeaseLoss::Unrenewed)).await;
            assert!(lease.is_held() && lease.remaining().is_zero());
            // This grant has the same owner, but does not belong to one of this client's leases.
            let other = direct.register("taken", "a").takeover().send().await.unwrap().entry;
            proxy.set_partitioned(false);
            let loss = timeout(SOON, lease.next_loss()).await.unwrap();
            assert!(
                matches!(&loss, NameLoss::Taken { current, .. } if current.token == other.token),
                "{loss:?}"
            );
            for _ in ["kept", "web"] {
                events.wait_for(is_restored).await;
            }
            assert_ne!(lease.id(), former);
            assert_eq!(direct.whereis("kept").await.unwrap().unwrap().lease, Some(lease.id()));
            assert_eq!(
                direct.membership("web", "a").await.unwrap().unwrap().lease,
                Some(lease.id())
            );
            assert_eq!(direct.is_current("taken", other.token).await, Ok(true));
        };
        tokio::select! {
            () = keep_former => {}
            () = recover => {}
        }
    });
}

#[test]
fn without_a_sure_server_a_client_stays_and_does_not_wait_for_servers_that_hang() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 2).await;
        nodes.machine(2).kill();
        let hanging = nodes.block_proxy(1).await.url;
        let (client, mut events) =
            nodes.client_with_events(&[nodes.url(1), &hanging, nodes.url(2)], Mode::Ap);
        let ttl = Duration::from_secs(3);
        let lease = client.single_lease(ttl).await.unwrap();
        lease.join("web", "a", "{}").await.unwrap();
        // These would take a minute if each of them waited for the search.
        let reads = async {
            for _ in 0..200 {
                assert_eq!(client.all_members("web").await.unwrap().len(), 1);
            }
        };
        timeout(SOON, reads).await.unwrap();
        assert!(timeout(2 * ttl, lease.lost()).await.is_err());
        let server = nodes.url(1).to_owned();
        events
            .wait_for(|event| {
                assert_eq!(*event, ClientEvent::NoMajority { server: server.clone() });
                true
            })
            .await;
        assert_eq!(events.so_far(), []);
    });
}

#[test]
fn readers_inboxes_and_new_leases_fail_over_from_a_partitioned_server() {
    simulated(async |simulation, test| {
        let nodes = Nodes::sure(&simulation, &test, 3).await;
        let hanging = nodes.block_proxy(1).await.url;
        let urls = [nodes.url(1), &hanging, nodes.url(2)];
        let alone = client(&nodes, &urls[..1]);
        let majority = client(&nodes, &[nodes.url(3)]).with_acks(2);
        let mut inbox = client(&nodes, &urls).inbox("a").unwrap();
        inbox.opened().await.unwrap();
        let mut watch = alone.watch(Filter::default());
        changes_until(&mut watch, |update| matches!(update, WatchUpdate::Progress { .. })).await;
        nodes.isolate(1);
        changes_until(&mut watch, |update| *update == WatchUpdate::Unsure).await;
        majority.register("job", "a").send().await.unwrap();
        assert_eq!(alone.whereis("job").await, Ok(None));

        let (reader, mut events) = nodes.client_with_events(&urls, Mode::Ap);
        assert!(reader.whereis("job").await.unwrap().is_some());
        events
            .wait_for(|event| {
                matches!(event, ClientEvent::Moved { reason: MoveReason::Unsure, .. })
            })
            .await;

        let (member, mut events) = nodes.client_with_events(&urls, Mode::Ap);
        let _member = Group::new(&member, "web").unwrap().join("b", "{}", LONG_TTL).await.unwrap();
        events
            .wait_for(|event| {
                matches!(event, ClientEvent::Moved { reason: MoveReason::Unsure, .. })
            })
            .await;
        until("the member is listed", async || {
            majority.membership("web", "b").await.unwrap().is_some()
        })
        .await;

        assert_eq!(timeout(SOON, inbox.next()).await, Ok(Ok(InboxUpdate::Gap { lost: None })));
        assert_eq!(majority.send("job", "hello").await, Ok(1));
    });
}

#[test]
fn a_grant_that_its_holder_has_abandoned_does_not_stop_the_next_holder_after_a_heal() {
    simulated(async |simulation, test| {
        let nodes = Nodes::sure(&simulation, &test, 3).await;
        let minority = client(&nodes, &[nodes.url(1)]);
        let majority = client(&nodes, &[nodes.url(2)]);
        let to_majority = nodes.block_proxy(2).await;
        let first = client(&nodes, &[nodes.url(1), &to_majority.url]).with_acks(3);
        let first = Election::new(&first, "job", "a")
            .unwrap()
            .ttl(Duration::from_secs(4))
            .try_now()
            .await
            .unwrap();
        let former = first.lease().id();
        nodes.isolate(1);
        let second = Election::new(&majority, "job", "b").unwrap().ttl(LONG_TTL);
        let second = timeout(SOON, second.campaign()).await.unwrap().unwrap();
        assert!(first.is_held());

        // The older grant would win as long as its lease lives.
        let keep_former = async {
            loop {
                minority.keep_alive(&former, &[]).await.unwrap();
                sleep(Duration::from_millis(200)).await;
            }
        };
        let heal = async {
            to_majority.set_partitioned(false);
            let loss = timeout(SOON, first.lost()).await.unwrap();
            assert!(
                matches!(
                    &loss,
                    HeldEntryLoss::Taken(loss) if matches!(**loss, NameLoss::Taken { .. })
                ),
                "{loss}"
            );
            // Simulate the exit of the holder's process.
            drop(first);
            nodes.heal();
            until("both sides agree", async || {
                minority.is_current("job", second.token()).await.unwrap()
            })
            .await;
            assert!(second.is_held());
        };
        tokio::select! {
            () = keep_former => {}
            () = heal => {}
        }
    });
}

#[test]
fn release_and_close_delete_the_grants_of_former_leases_but_not_those_of_twins() {
    simulated(async |simulation, test| {
        let nodes = Nodes::sure(&simulation, &test, 3).await;
        let minority = client(&nodes, &[nodes.url(1)]);
        let majority = client(&nodes, &[nodes.url(2)]).with_acks(2);
        let to_majority = nodes.block_proxy(2).await;
        nodes.isolate(1);
        let (client, mut events) =
            nodes.client_with_events(&[nodes.url(1), &to_majority.url], Mode::Ap);
        let lease = client.lease(LONG_TTL).await.unwrap();
        let former = lease.id();
        let mut granted = Vec::new();
        for name in ["released", "twin", "closed"] {
            granted.push(lease.register(name, "a", "{}").await.unwrap());
        }
        to_majority.set_partitioned(false);
        for _ in &granted {
            events.wait_for(is_restored).await;
        }
        assert_eq!(minority.whereis("released").await.unwrap().unwrap().lease, Some(former));
        let twin = minority.register("twin", "a").takeover().send().await.unwrap().entry;
        events.so_far();

        for granted in &granted[..2] {
            assert_eq!(lease.release(granted).await, Ok(DeleteOutcome::Now));
        }
        for side in [&minority, &majority] {
            assert_eq!(side.whereis("released").await, Ok(None));
            assert!(side.whereis("closed").await.unwrap().is_some());
        }
        assert_eq!(lease.close().await, Ok(DeleteOutcome::Now));
        for side in [&minority, &majority] {
            assert_eq!(side.whereis("closed").await, Ok(None));
        }
        assert_eq!(minority.is_current("twin", twin.token).await, Ok(true));
        assert_eq!(events.so_far(), [], "the client has not moved");

        let next = majority.register("closed", "b").send().await.unwrap().entry;
        nodes.heal();
        until("both sides agree", async || {
            minority.is_current("closed", next.token).await.unwrap()
        })
        .await;
    });
}

#[test]
fn after_a_failover_a_member_replaces_its_predecessor_which_does_not_rejoin() {
    simulated(async |simulation, test| {
        let nodes = Nodes::sure(&simulation, &test, 3).await;
        let (majority, mut earlier_events) = nodes.client_with_events(&[nodes.url(2)], Mode::Ap);
        let web = |client: &Client| Group::new(client, "web").unwrap();
        let ttl = Duration::from_secs(6);
        let _earlier = web(&majority.with_acks(3)).join("a", "{}", ttl).await.unwrap();
        let to_majority = nodes.block_proxy(2).await;
        nodes.isolate(1);
        let (client, mut events) =
            nodes.client_with_events(&[nodes.url(1), &to_majority.url], Mode::Ap);
        let later = web(&client).join("a", "{}", LONG_TTL).await.unwrap();
        to_majority.set_partitioned(false);

        let is_twin = |event: &ClientEvent| matches!(event, ClientEvent::Twin(_));
        events
            .wait_for(|event| {
                assert!(!is_twin(event), "the later one waits for the earlier one");
                is_restored(event)
            })
            .await;
        earlier_events.wait_for(is_twin).await;
        assert!(timeout(ttl, earlier_events.wait_for(is_restored)).await.is_err(), "they fight");
        assert_eq!(majority.membership("web", "a").await.unwrap().unwrap().lease, later.lease_id());
    });
}

#[test]
fn a15_a_service_does_not_stay_with_a_server_whose_writes_reach_nobody() {
    const TTL: Duration = Duration::from_secs(10);

    simulated(async |simulation, test| {
        let nodes = Nodes::sure(&simulation, &test, 5).await;
        let service = client(&nodes, &[nodes.url(1), nodes.url(2), nodes.url(3)]);
        let lease = service.lease(TTL).await.unwrap();
        lease.join("web", "a", "{}").await.unwrap();

        // The heartbeats of server 2 still pass, but its operations queue up behind a large one.
        let routes = [1, 3, 4, 5].map(|peer| (2, peer)).into();
        FaultyRoutes { lost: Lost::LargePackets, routes }.set(&nodes, true);
        let large = format!(r#"{{"text":"{}"}}"#, "x".repeat(8_000));
        let body = format!(r#"{{"meta":{large}}}"#);
        let response = nodes.call(2, "PUT", "/v1/ap/groups/other/members/b", &body).await;
        assert_eq!(response.status, 201, "{response:?}");
        sleep(Duration::from_secs(4)).await;

        // Server 2 is the next one that the service tries.
        nodes.nodes[&1].terminate().await;
        let observer = client(&nodes, &[nodes.url(4)]);
        for second in 0..30 {
            assert!(observer.membership("web", "a").await.unwrap().is_some(), "a is missing");

            // One bad server makes none of the others unsure.
            for id in 2..=5 {
                let response = nodes.call(id, "GET", "/v1/ap/groups/web/members", "").await;
                let is_sure = response.header("quorate-sure") == Some("true");
                assert_eq!(is_sure, id != 2, "server {id} after {second} s");
            }
            sleep(Duration::from_secs(1)).await;
        }
    });
}

#[test]
fn h11_the_registry_ends_with_the_last_metadata_of_a_holder_that_has_failed_over() {
    const UP: &str = r#"{"state":"up"}"#;
    const DRAINING: &str = r#"{"state":"draining"}"#;

    for is_killed in [true, false] {
        simulated(async |simulation, test| {
            let nodes = Nodes::sure(&simulation, &test, 3).await;
            let client = client(&nodes, &[nodes.url(1), nodes.url(2)]);
            let lease = client.lease(LONG_TTL).await.unwrap();
            let write = async |meta: &str| {
                let name = lease.register("job", "a", meta).await.unwrap();
                let member = lease.join("web", "a", meta).await.unwrap();
                [name, member].map(|granted| (granted.entry.token, granted.entry.meta))
            };
            write(UP).await;
            sleep(Duration::from_secs(1)).await;

            nodes.isolate(1);
            let mut last = write(DRAINING).await;
            if is_killed {
                nodes.kill(1);
            } else {
                sleep(Duration::from_secs(10)).await;
                last = write(UP).await;
                nodes.heal();
            }
            sleep(Duration::from_secs(15)).await;
            let listed = [client.whereis("job").await, client.membership("web", "a").await];
            assert_eq!(listed.map(|it| it.unwrap().unwrap()).map(|it| (it.token, it.meta)), last);
        });
    }
}

#[test]
fn h12_a_release_that_is_lost_with_its_server_is_repeated() {
    simulated(async |simulation, test| {
        let nodes = Nodes::sure(&simulation, &test, 3).await;
        let client = client(&nodes, &[nodes.url(1), nodes.url(2)]);
        let lease = client.lease(LONG_TTL).await.unwrap();
        let member = lease.join("web", "a", "{}").await.unwrap();
        sleep(Duration::from_secs(1)).await;

        // Only the first server hears of the release.
        nodes.isolate(1);
        nodes.machine(2).set_paused(true);
        lease.release(&member).await.unwrap();
        nodes.kill(1);
        nodes.machine(2).set_paused(false);

        sleep(Duration::from_secs(15)).await;
        assert!(lease.is_held());
        assert_eq!(client.membership("web", "a").await, Ok(None));
    });
}

#[test]
fn h11_the_metadata_of_a_second_grant_from_an_abandoned_join_is_overwritten() {
    simulated(async |simulation, test| {
        let nodes = Nodes::sure(&simulation, &test, 3).await;
        let client = client(&nodes, &[nodes.url(1), nodes.url(2)]);
        let ttl = Duration::from_secs(9);
        let lease = client.with_timeout(Duration::from_secs(2)).lease(ttl).await.unwrap();
        sleep(Duration::from_millis(100)).await;

        // The server gets the abandoned join before it hears of the others.
        nodes.isolate(1);
        nodes.machine(1).set_paused(true);
        lease.join("web", "a", r#"{"is":"up"}"#).await.unwrap();
        let last = lease.join("web", "a", r#"{"is":"draining"}"#).await.unwrap().entry.meta;
        nodes.machine(1).set_paused(false);
        sleep(Duration::from_millis(100)).await;
        nodes.heal();

        sleep(2 * ttl / 3).await;
        let grants = client.lease_status(&lease.id(), Page::default()).await.unwrap().unwrap();
        assert_eq!(grants.entries.len(), 2);
        assert_eq!(client.membership("web", "a").await.unwrap().unwrap().meta, last);
    });
}
