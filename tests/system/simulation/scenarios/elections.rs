//! Elections and groups against real nodes.

use std::time::Duration;

use futures_util::future::join_all;
use quorate_api::{DeleteOutcome, Holder, Mode, Page, Rejection};
use quorate_client::{Client, ClientEvent, Election, Group, HeldEntryLoss, LeaseLoss, NameLoss};
use tokio::time::{sleep, timeout};

use super::nodes::{Nodes, SOON, is_restored};
use super::simulated;

const TTL: Duration = Duration::from_secs(20);

fn client(nodes: &Nodes, mode: Mode) -> Client {
    nodes.client_of(&nodes.urls().iter().map(String::as_str).collect::<Vec<_>>(), mode)
}

#[test]
fn a_name_has_one_holder_and_the_next_candidate_gets_it_immediately() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 1).await;
        for mode in Mode::ALL {
            let client = client(&nodes, mode);
            let election = |owner: &str| Election::new(&client, "leader", owner).unwrap().ttl(TTL);
            let first = election("a").campaign().await.unwrap();
            let taken = election("b").try_now().await.unwrap_err();
            assert!(matches!(
                taken.rejection(),
                Some(Rejection::NameTaken { current }) if current.token == first.token()
            ));
            // The candidate that failed has revoked its lease.
            assert_eq!(client.leases(Page::default()).await.unwrap().items.len(), 1);
            let next = tokio::spawn({
                let election = election("b");
                async move { election.campaign().await }
            });
            assert!(first.is_held() && first.remaining() > Duration::ZERO);
            let token = first.token();
            assert_eq!(first.resign().await, Ok(DeleteOutcome::Now));
            // The lease would have lasted longer than this.
            let next = timeout(Duration::from_secs(1), next).await.unwrap().unwrap().unwrap();
            assert!(next.token() > token);
            next.resign().await.unwrap();
        }
    });
}

#[test]
fn a_candidate_does_not_wait_for_a_name_that_its_own_lease_has() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 1).await;
        for mode in Mode::ALL {
            let client = client(&nodes, mode);
            client.register("leader", "a").send().await.unwrap();
            let election = Election::new(&client, "leader", "b").unwrap().ttl(TTL);
            let candidate = tokio::spawn(async move { election.campaign().await });
            sleep(Duration::from_secs(1)).await;

            // The name passes to the candidate without ever being free, as it does when a grant
            // whose response was lost wins a conflict.
            let lease = client.leases(Page::default()).await.unwrap().items.remove(0).lease;
            let granted =
                client.register("leader", "b").lease(&lease).takeover().send().await.unwrap();
            let held = timeout(Duration::from_secs(1), candidate)
                .await
                .expect("the candidate waits for itself");
            assert_eq!(held.unwrap().unwrap().token(), granted.entry.token, "{mode}");
        }
    });
}

#[test]
fn a_holder_detects_every_kind_of_removal_of_its_name() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 1).await;
        let cases = Mode::ALL
            .into_iter()
            .flat_map(|mode| ["takeover", "unregister", "again"].map(|way| (mode, way)));
        let cases = cases.map(async |(mode, way)| {
            let client = client(&nodes, mode);
            // Remove the name before the first keep-alive, so that no response ever includes it.
            let held = Election::new(&client, way, "a").unwrap().ttl(TTL).campaign().await.unwrap();
            match way {
                "takeover" => drop(client.register(way, "thief").takeover().send().await.unwrap()),
                _ => drop(client.unregister(way, None).await.unwrap()),
            }
            if way == "again" {
                // This grant has the same owner and lease, but a different fencing token.
                client.register(way, "a").lease(&held.lease().id()).send().await.unwrap();
            }
            let ended = HeldEntryLoss::Taken(Box::new(NameLoss::Ended {
                was: held.granted().entry.holder.clone(),
            }));
            assert_eq!(timeout(SOON, held.lost()).await, Ok(ended.clone()), "{mode} {way}");
            assert_eq!(held.lost().await, ended, "a loss is final");
            assert!(
                !held.is_held() && held.remaining().is_zero() && held.lease().is_held(),
                "{mode} {way}"
            );
        });
        join_all(cases).await;
    });
}

#[test]
fn one_deleted_name_among_thousands_is_detected_and_the_others_stay() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 1).await;
        let cases = Mode::ALL.map(async |mode| {
            let client = client(&nodes, mode);
            let lease = client.lease(TTL).await.unwrap();
            // The lease handle does not know this name, so the digests never match.
            client.register("foreign", "a").lease(&lease.id()).send().await.unwrap();
            let names = (0..1_200).map(|at| format!("n{at}")).collect::<Vec<_>>();
            let mut granted = Vec::new();
            for names in names.chunks(50) {
                granted.extend(
                    join_all(names.iter().map(|name| lease.register(name.as_str(), "a", "{}")))
                        .await,
                );
            }
            lease.release(granted[0].as_ref().unwrap()).await.unwrap();
            for name in ["n1199", "n7"] {
                client.unregister(name, None).await.unwrap();
                let was = Holder::Owner(name.parse().unwrap(), "a".parse().unwrap());
                assert_eq!(timeout(SOON, lease.next_loss()).await, Ok(NameLoss::Ended { was }));
            }
            assert!(lease.is_held());
            assert_eq!(
                (client.whereis("n0").await, client.whereis("n7").await),
                (Ok(None), Ok(None))
            );
        });
        join_all(cases).await;
    });
}

#[test]
fn a_shared_member_id_does_not_flap_and_the_remaining_process_rejoins() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 1).await;
        let cases = Mode::ALL.map(async |mode| {
            let client = client(&nodes, mode);
            let room = Group::new(&client, "room").unwrap();
            let ttl = Duration::from_secs(3);
            let listed = async || client.membership("room", "alice").await.unwrap();
            let tab = async |meta: &str| {
                let (client, events) = nodes.client_with_events(&[nodes.url(1)], mode);
                (
                    Group::new(&client, "room").unwrap().join("alice", meta, ttl).await.unwrap(),
                    events,
                )
            };
            let is_twin = |event: &ClientEvent| matches!(event, ClientEvent::Twin(_));
            let (first, mut events) = tab(r#"{"tab":1}"#).await;
            let (second, mut second_events) = tab(r#"{"tab":2}"#).await;
            events.wait_for(is_twin).await;
            assert!(
                timeout(ttl, second_events.wait_for(|_| true)).await.is_err(),
                "{mode}: they fight"
            );
            assert_eq!(listed().await.unwrap().revision, second.entry().unwrap().revision);
            second.leave().await.unwrap();
            events.wait_for(is_restored).await;
            assert_eq!(listed().await.unwrap().meta.as_str(), r#"{"tab":1}"#);

            // A waiting twin must not delete the membership when it leaves.
            let third = room.join("alice", "{}", ttl).await.unwrap();
            events.wait_for(is_twin).await;
            first.leave().await.unwrap();
            assert_eq!(listed().await.unwrap().lease, third.lease_id());
        });
        join_all(cases).await;
    });
}

#[test]
fn a_lease_keeps_itself_alive_and_revoking_it_deletes_all_entries() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 2).await;
        for mode in Mode::ALL {
            let client = client(&nodes, mode);
            let lease = client.lease(Duration::from_secs(3)).await.unwrap();
            lease.register("bound", "a", "{}").await.unwrap();
            let granted = lease.join("group", "a", "{}").await.unwrap();
            // Without keep-alives, the lease would expire within this time.
            assert!(timeout(Duration::from_secs(4), lease.lost()).await.is_err());
            assert!(lease.is_held());
            assert_eq!(client.whereis("bound").await.unwrap().unwrap().lease, Some(lease.id()));
            let status = client.lease_status(lease.id(), Page::default()).await.unwrap().unwrap();
            assert_eq!(status.entries.len(), 2);
            assert_eq!(lease.release(&granted).await, Ok(DeleteOutcome::Now));
            let id = lease.id();
            lease.close().await.unwrap();
            assert_eq!(client.whereis("bound").await, Ok(None));
            assert_eq!(client.lease_status(&id, Page::default()).await, Ok(None));
            // Somebody else revokes the lease.
            let lease = client.single_lease(Duration::from_secs(3)).await.unwrap();
            client.revoke_lease(lease.id()).await.unwrap();
            let lost = timeout(SOON, lease.lost()).await.unwrap();
            assert!(matches!(lost, LeaseLoss::Ended | LeaseLoss::Unrenewed), "{lost}");
        }
    });
}

#[test]
fn a_membership_lasts_until_the_member_leaves() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 1).await;
        for mode in Mode::ALL {
            let client = client(&nodes, mode);
            let group = Group::new(&client, "room").unwrap();
            let member = group.join("alice", r#"{"typing":true}"#, TTL).await.unwrap();
            let members = group.members().await.unwrap();
            assert_eq!(members.items, [member.entry().unwrap().clone()]);
            assert_eq!(members[0].meta.as_str(), r#"{"typing":true}"#);
            member.leave().await.unwrap();
            assert_eq!(group.members().await.unwrap().items, []);
        }
    });
}
