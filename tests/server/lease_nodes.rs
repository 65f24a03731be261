//! The events when leases and their entries end, on real processes.

use std::net::{Ipv4Addr, SocketAddr};
use std::thread::sleep;
use std::time::{Duration, Instant};

use super::http::stream::Stream;
use super::nodes::{Answer, Nodes, http};

const SOON: Duration = Duration::from_secs(30);

/// Repeats a request until its result is known.
fn surely(nodes: &Nodes, at: usize, method: &str, path: &str, body: &str) -> Answer {
    let begun = Instant::now();
    loop {
        match http(nodes.http_port(at), method, path, body) {
            Ok(answer) if !matches!(answer.status, 503 | 504) => return answer,
            answer => assert!(begun.elapsed() < SOON, "{method} {path}: {answer:?}"),
        }
        sleep(Duration::from_millis(30));
    }
}

/// Creates a lease and binds these names to it.
fn lease(nodes: &Nodes, at: usize, mode: &str, ttl: Duration, names: &[&str]) -> String {
    let body = format!("{{\"ttl_ms\":{}}}", ttl.as_millis());
    let made = surely(nodes, at, "POST", &format!("/v1/{mode}/leases"), &body);
    assert_eq!(made.status, 201, "{made:?}");
    let lease = made.json()["lease"].as_str().unwrap().to_owned();
    for name in names {
        let body = format!("{{\"owner\":\"o\",\"lease\":\"{lease}\"}}");
        let granted = surely(nodes, at, "PUT", &format!("/v1/{mode}/names/{name}"), &body);
        assert!(matches!(granted.status, 200 | 201), "{granted:?}");
    }
    lease
}

/// Follows "An election" in `docs/http-api.md`, on a cluster that nobody has watched yet.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_election_of_the_docs_works_in_both_modes() {
    let nodes = Nodes::start(3, &[]);
    for mode in ["ap", "cp"] {
        let first = lease(&nodes, 0, mode, Duration::from_secs(600), &["scheduler"]);
        let name = format!("/v1/{mode}/names/scheduler");
        let token = surely(&nodes, 0, "GET", &name, "").json()["token"].as_str().unwrap().to_owned();
        let keep = format!("/v1/{mode}/leases/{first}/keepalive?token={token}");
        assert_eq!(surely(&nodes, 0, "POST", &keep, "").status, 200);
        test_support::until("the name has arrived", || surely(&nodes, 1, "GET", &name, "").status == 200);

        let second = lease(&nodes, 1, mode, Duration::from_secs(600), &[]);
        let register = || surely(&nodes, 1, "PUT", &name, &format!(r#"{{"owner":"p","lease":"{second}"}}"#));
        let refused = register();
        assert_eq!(refused.status, 409, "{refused:?}");
        let revision = refused.json()["current"]["revision"].as_str().unwrap().to_owned();
        let watch = format!("/v1/{mode}/watch?name=scheduler&after={revision}");
        let addr = SocketAddr::from((Ipv4Addr::LOCALHOST, nodes.http_port(1)));
        let mut early = Stream::open(addr, &watch, &[]).await;
        assert_eq!(early.status(), 200, "{mode}: {}", early.head);
        assert_eq!(surely(&nodes, 0, "DELETE", &name, "").status, 200);
        assert_eq!(surely(&nodes, 0, "POST", &keep, "").status, 412);
        wait_for_end(&mut early).await;

        // A watch that begins after the end does not wait for ever.
        let mut late = Stream::open(addr, &watch, &[]).await;
        if late.status() != 410 {
            wait_for_end(&mut late).await;
        }
        assert!(matches!(register().status, 200 | 201), "{mode}");
    }
}

async fn wait_for_end(stream: &mut Stream) {
    let ended = async { while !stream.next().await.expect("the stream goes on").data.contains(r#""kind":"ended""#) {} };
    tokio::time::timeout(SOON, ended).await.expect("the name ends");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c1_all_that_a_lease_holds_ends_in_one_revision_on_every_watch() {
    let nodes = Nodes::start(3, &[]);
    let lease = lease(&nodes, 0, "cp", Duration::from_secs(3), &["n1", "n2", "n3"]);
    for at in 0..3 {
        let body = format!("{{\"lease\":\"{lease}\"}}");
        let joined = surely(&nodes, at, "PUT", &format!("/v1/cp/groups/g/members/m{at}"), &body);
        assert_eq!(joined.status, 201, "{joined:?}");
    }
    let mut messages = Vec::new();
    for at in 0..3 {
        let addr = SocketAddr::from((Ipv4Addr::LOCALHOST, nodes.http_port(at)));
        let mut stream = Stream::open(addr, "/v1/cp/watch?after=0", &[]).await;
        assert_eq!(stream.status(), 200, "{}", stream.head);
        let (mut granted, mut ended) = (0, Vec::new());
        while ended.is_empty() {
            let event = tokio::time::timeout(SOON, stream.next()).await.unwrap().expect("the stream goes on");
            if event.event != "change" {
                continue;
            }
            let data: serde_json::Value = serde_json::from_str(&event.data).unwrap();
            let changes = data["changes"].as_array().unwrap();
            let kinds = changes.iter().map(|change| change["kind"].as_str().unwrap().to_owned()).collect::<Vec<_>>();
            match kinds.iter().all(|kind| matches!(&**kind, "registered" | "joined")) {
                true => granted += kinds.len(),
                false => ended = kinds,
            }
            messages.push((granted, ended.clone(), data["revision"].clone()));
        }
        assert_eq!(granted, 6, "{messages:?}");
        ended.sort();
        assert_eq!(ended, ["ended", "ended", "ended", "lease_expired", "left", "left", "left"], "{messages:?}");
    }
    let last = messages.iter().filter(|(_, ended, _)| !ended.is_empty()).map(|(_, _, revision)| revision);
    let last = last.collect::<Vec<_>>();
    assert!(last.len() == 3 && last.iter().all(|revision| *revision == last[0]), "{last:?}");
}
