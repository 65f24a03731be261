//! One client updates entries of `ap` through one server after the other, as behind a proxy.

use quorate_client::{Client, Consistency, Meta, Mode};
use test_support::nodes::Nodes;

/// Returns a client for each server.
fn clients_of(nodes: &Nodes) -> [Client; 3] {
    [0, 1, 2].map(|at| {
        let url = format!("http://127.0.0.1:{}", nodes.http_port(at));
        Client::builder().endpoints([url]).mode(Mode::Ap).build().unwrap()
    })
}

fn meta(state: &str) -> Meta {
    format!(r#"{{"state":"{state}"}}"#).parse().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a17_of_two_updates_through_different_servers_the_second_stays() {
    let nodes = Nodes::start(3, &[]);
    let clients = clients_of(&nodes);

    // Each member begins as `up` on all servers. `None` is a leave.
    let pairs = [(Some("draining"), "up"), (Some("draining"), "down"), (None, "up")];
    for (group, (first, second)) in pairs.into_iter().enumerate() {
        let group = format!("web-{group}");
        for number in 0..334 {
            let member = format!("member-{number}");
            let [here, there] = [number, number + 1].map(|at| &clients[at % 3]);
            here.with_acks(3)
                .join(group.as_str(), member.as_str())
                .meta(meta("up"))
                .send()
                .await
                .unwrap();

            match first {
                Some(state) => drop(
                    here.join(group.as_str(), member.as_str())
                        .meta(meta(state))
                        .send()
                        .await
                        .unwrap(),
                ),
                None => drop(here.leave(group.as_str(), member.as_str(), None).await.unwrap()),
            }
            there.join(group.as_str(), member.as_str()).meta(meta(second)).send().await.unwrap();
        }

        let reader = clients[0].with_consistency(Consistency::Quorum(3));
        let members = reader.all_members(group.as_str()).await.unwrap();
        let kept = members.items.iter().filter(|member| member.meta == meta(second)).count();
        assert_eq!(kept, 334, "{first:?}, and then {second}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a17_a_member_or_name_that_returns_through_the_next_server_stays() {
    const KEYS: usize = 100;
    let nodes = Nodes::start(3, &[]);
    let clients = clients_of(&nodes);
    let reader = clients[0].with_consistency(Consistency::Quorum(3));

    for number in 0..KEYS {
        let key = format!("key-{number}");
        let key = key.as_str();
        let [here, there] = [number, number + 1].map(|at| &clients[at % 3]);

        here.with_acks(3).join("web", key).meta(meta("first")).send().await.unwrap();
        here.leave("web", key, None).await.unwrap();
        there.join("web", key).meta(meta("second")).send().await.unwrap();

        here.with_acks(3).register(key, "owner").meta(meta("first")).send().await.unwrap();
        here.unregister(key, None).await.unwrap();
        there.register(key, "owner").meta(meta("second")).send().await.unwrap();

        let name = reader.whereis(key).await.unwrap();
        assert_eq!(name.map(|entry| entry.meta), Some(meta("second")), "{key}");
    }

    let members = reader.all_members("web").await.unwrap();
    let kept = members.items.iter().filter(|member| member.meta == meta("second")).count();
    assert_eq!(kept, KEYS);
}
