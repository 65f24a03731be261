//! An `ap` node reports that it is unsure to clients, to watchers and to its operator.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use test_support::nodes::{Nodes, http};
use test_support::stream::Stream;
use test_support::until;
use tokio::time::timeout;

use super::cli::run;

const SOON: Duration = Duration::from_secs(60);
const TARGETS: &str = "/v1/ap/groups/web/http_sd";

/// Returns the name of the next event that is not `progress`.
async fn next_event(stream: &mut Stream) -> String {
    let next = async {
        loop {
            let event = stream.next().await.expect("the stream should stay open").event;
            if event != "progress" {
                return event;
            }
        }
    };
    timeout(SOON, next).await.expect("an event comes")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_isolated_node_responds_and_reports_everywhere_that_it_is_unsure() {
    let nodes = Nodes::start(3, &["--enable-faults"]);
    let get = |at: usize, path: &str| http(nodes.http_port(at), "GET", path, "").unwrap();
    assert_eq!(
        http(nodes.http_port(1), "PUT", "/v1/ap/groups/web/members/a:80?w=3", "").unwrap().status,
        201
    );
    let addr = SocketAddr::from((Ipv4Addr::LOCALHOST, nodes.http_port(0)));
    let mut watch = Stream::open(addr, "/v1/ap/watch?name=none", &[]).await;
    // The cluster may or may not be 10 s old.
    let first = next_event(&mut watch).await;
    assert_eq!(if first == "unsure" { next_event(&mut watch).await } else { first }, "sure");
    assert!(get(0, "/metrics").body.contains("\nquorate_ap_is_sure 1"));
    assert_eq!(get(0, TARGETS).header("quorate-sure"), Some("true"));

    nodes.isolate(0);
    assert_eq!(next_event(&mut watch).await, "unsure");
    let rejected = get(0, TARGETS);
    assert_eq!((rejected.status, rejected.header("retry-after")), (503, Some("1")), "{rejected:?}");
    assert!(
        rejected.json()["code"] == "unsure" && rejected.json()["retryable"] == true,
        "{rejected:?}"
    );
    let anyway = format!("{TARGETS}?allow_unsure=true");
    for (path, status) in
        [("/v1/ap/groups/web/members", 200), ("/v1/ap/names/none", 404), (&anyway, 200)]
    {
        let response = get(0, path);
        assert_eq!(
            (response.status, response.header("quorate-sure")),
            (status, Some("false")),
            "{response:?}"
        );
        assert_eq!(response.body.contains("a:80"), status == 200, "{response:?}");
    }
    assert_eq!(get(0, "/readyz?mode=ap").status, 200);
    assert!(get(0, "/metrics").body.contains("\nquorate_ap_is_sure 0"));
    until("the log says so", || nodes.log(0).contains("this server is unsure in ap"));
    let cluster_says = |at: usize, code: i32, text: &str| {
        let output = run(nodes.http_port(at), &["cluster"]);
        output.status.code() == Some(code) && String::from_utf8_lossy(&output.stdout).contains(text)
    };
    until("it says why", || {
        cluster_says(0, 3, "ap: server 1 is unsure, with only 1 of 3 servers reachable")
    });
    until("the others respond", || get(1, TARGETS).status == 200);

    // The peers see that the node is still unsure, which is not an error.
    nodes.heal(0);
    until("a peer says so", || {
        cluster_says(1, 0, "ap: server 1 is unsure, which is normal for 10 s")
    });
    nodes.wait_sure(0);
    assert_eq!(next_event(&mut watch).await, "sure");
    assert_eq!(get(0, TARGETS).status, 200);
    until("the log says so", || nodes.log(0).contains("this server is sure in ap again"));

    // This line repeats within a minute, but must be logged, or the log would end with "sure".
    nodes.isolate(0);
    let is_logged =
        |line: &&str| line.contains("this server is unsure in ap") && !line.contains("repeated");
    until("the log says so again", || nodes.log(0).lines().filter(is_logged).count() >= 2);
}
