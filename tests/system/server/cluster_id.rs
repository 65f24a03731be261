//! The cluster id in responses, and clients whose endpoints belong to different clusters.

use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::process::Command;
use std::time::{Duration, Instant};

use quorate_client::{Call, Cause, Client, Filter, Mode, WatchUpdate};
use test_support::nodes::{Nodes, free_port, http, quorate, quorate_path, stderr};
use test_support::stream::Stream;
use test_support::{raw, temporary, until};

use super::cli::stdout;
use super::security::new_credential;

const HEADER: &str = "quorate-cluster-id";
const ORIGIN: &str = "https://page.example";

pub fn cluster_id(nodes: &Nodes) -> String {
    http(nodes.http_port(0), "GET", "/livez", "").unwrap().header(HEADER).unwrap().to_owned()
}

fn url(nodes: &Nodes) -> String {
    format!("http://127.0.0.1:{}", nodes.http_port(0))
}

#[tokio::test]
async fn every_response_names_the_cluster_and_a_request_for_another_cluster_is_not_applied() {
    let nodes = Nodes::start(1, &["--allow-origin", ORIGIN]);
    let address = SocketAddr::from(([127, 0, 0, 1], nodes.http_port(0)));
    let status = raw::send(address, "GET", "/v1/cluster", &[], b"").await.json();
    let id = status["cluster"].as_str().unwrap();

    for path in ["/", "/livez", "/readyz", "/nowhere", "/v1/cp/names/a", "/v1/ap/names?limit=x"] {
        assert_eq!(
            raw::send(address, "GET", path, &[], b"").await.header(HEADER),
            Some(id),
            "{path}"
        );
    }
    assert!(
        Stream::open(address, "/v1/cp/watch", &[]).await.head.contains(&format!("{HEADER}: {id}"))
    );
    let metrics = raw::send(address, "GET", "/metrics", &[], b"").await;
    assert!(metrics.body.contains(&format!("quorate_cluster_info{{cluster_id=\"{id}\"}} 1")));

    // An unknown host is rejected before the request reaches the router.
    for (expected, code) in [(id, "unknown_host"), ("other", "wrong_cluster")] {
        let request = format!(
            "GET / HTTP/1.1\r\nHost: a.example\r\n{HEADER}: {expected}\r\nConnection: close\r\n\r\n"
        );
        let response = raw::exchange(address, request.as_bytes()).await;
        assert_eq!((response.code().as_str(), response.header(HEADER)), (code, Some(id)));
    }

    let register = async |expected: &str| {
        raw::send(
            address,
            "PUT",
            "/v1/ap/names/a",
            &[(HEADER, expected), ("Origin", ORIGIN)],
            br#"{"owner":"o"}"#,
        )
        .await
    };
    let rejected = register("other").await;
    assert_eq!((rejected.status, rejected.code().as_str()), (421, "wrong_cluster"));
    assert_eq!(rejected.json()["outcome"], "not_applied");
    assert_eq!(register(id).await.status, 201);
    assert_eq!(register("").await.status, 200);

    assert!(
        rejected.header("access-control-expose-headers").unwrap().contains("Quorate-Cluster-Id")
    );
    let accepted = register(id).await;
    assert!(accepted.header("access-control-expose-headers").unwrap().contains("Quorate-Sure"));
    let headers = [("Origin", ORIGIN), ("Access-Control-Request-Method", "PUT")];
    let preflight = raw::send(address, "OPTIONS", "/v1/ap/names/a", &headers, b"").await;
    assert!(
        preflight.header("access-control-allow-headers").unwrap().contains("Quorate-Cluster-Id")
    );
}

#[test]
fn a_server_that_is_waiting_to_join_reports_no_cluster_id() {
    let mut nodes =
        Nodes::unstarted("127.0.0.1", vec![(free_port(), free_port())], &["--cluster-id", "blue"]);
    nodes.restart(0);
    until("the server listens", || http(nodes.http_port(0), "GET", "/livez", "").is_ok());
    let response = http(nodes.http_port(0), "GET", "/readyz", "").unwrap();
    assert_eq!((response.status, response.header(HEADER)), (503, None));
}

#[tokio::test]
async fn a_client_with_a_cluster_id_fails_over_from_a_server_of_another_cluster() {
    let mut own = Nodes::start(1, &[]);
    let other = Nodes::start(1, &[]);
    let builder =
        Client::builder().endpoints([url(&other), url(&own)]).cluster_id(cluster_id(&own));
    // Every new client begins at the server of the other cluster.
    let client =
        |mode| builder.clone().mode(mode).timeout(Duration::from_secs(20)).build().unwrap();

    for mode in Mode::ALL {
        client(mode).register("job", "alice").send().await.unwrap();
        assert_eq!(
            http(other.http_port(0), "GET", &format!("/v1/{mode}/names/job"), "").unwrap().status,
            404
        );

        let mut watch = client(mode).watch(Filter::default()).with_state();
        while !matches!(watch.next().await.unwrap(), WatchUpdate::Synced) {}
        assert_eq!(watch.entries().count(), 1);

        let lease = client(mode).lease(Duration::from_secs(60)).await.unwrap();
        client(mode).call(Call::keep_alive(mode, &lease.id(), &[], &[])).await.unwrap().unwrap();
        lease.close().await.unwrap();
    }
    // A cluster change fails over after this rejection, although any other rejection is final.
    client(Mode::Cp).call(Call::upgrade()).await.unwrap();

    // The outage is the main cause, so that candidates keep waiting for their own cluster.
    own.kill(0);
    let error = client(Mode::Cp).without_retries().call(Call::cluster()).await.unwrap_err();
    assert!(matches!(error.cause(), Some(Cause::Unreachable(_))), "{error}");
    assert!(error.to_string().contains("wrong_cluster"), "{error}");
}

#[test]
fn the_command_line_detects_another_cluster_that_does_not_accept_its_access_token() {
    let dir = temporary();
    let credentials = dir.path().join("credentials");
    fs::write(&credentials, new_credential(&["admin", "--admin"]).1).unwrap();
    let own = Nodes::start(1, &[]);
    let other = Nodes::start(1, &["--credentials", credentials.to_str().unwrap()]);
    let id = cluster_id(&own);
    let both = format!("{},{}", url(&other), url(&own));
    let run = |args: &[&str], endpoints: &str, id: &str, exit: i32| {
        let mut command = Command::new(quorate_path());
        command
            .arg(args[0])
            .args(["--endpoints", endpoints, "--timeout-ms", "30000"])
            .args(&args[1..]);
        let output = command.env("QUORATE_CLUSTER_ID", id).output().unwrap();
        assert_eq!(output.status.code(), Some(exit), "{args:?}: {}", stderr(&output));
        stderr(&output)
    };

    run(&["register", "job", "--owner", "alice"], &both, &id, 0);
    run(&["whereis", "job"], &url(&own), "", 0);
    run(&["whereis", "job"], &url(&own), "a b", 64);
    for args in [&["cluster"][..], &["lock", "job", "--", "true"]] {
        let message = run(args, &url(&other), &id, 3);
        assert!(message.contains("wrong_cluster") && message.contains("--cluster-id"), "{message}");
    }
    for expected in ["", &id] {
        let message = run(&["cluster"], &both, expected, 1);
        for nodes in [&own, &other] {
            assert!(
                message.contains(&format!("cluster {}: {}", cluster_id(nodes), url(nodes))),
                "{message}"
            );
        }
    }
}

#[test]
fn the_cluster_command_does_not_wait_for_endpoints_that_are_down() {
    let nodes = Nodes::start(1, &[]);
    let frozen = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoints =
        format!("{},127.0.0.1:{},{}", frozen.local_addr().unwrap(), free_port(), url(&nodes));

    let started = Instant::now();
    let output = quorate(&["cluster", "--endpoints", &endpoints, "--timeout-ms", "5000"]);
    assert!(started.elapsed() < Duration::from_secs(5));
    assert!(
        output.status.success() && stdout(&output).contains(&cluster_id(&nodes)),
        "{}",
        stderr(&output)
    );
    assert_eq!(stderr(&output).matches("could not check").count(), 2, "{}", stderr(&output));
}

#[test]
fn t4_servers_that_have_recorded_their_cluster_never_bootstrap_another_one() {
    let inside = quorate(&["serve", "--data", "data", "--cluster-id-file", "./data/id"]);
    assert!(stderr(&inside).contains("name a file outside --data"), "{}", stderr(&inside));

    for servers in [1, 3] {
        let dir = temporary();
        let file = |id: &str| dir.path().join("new").join(id).display().to_string();
        let mut nodes = Nodes::start(servers, &["--cluster-id-file", &file("{id}")]);
        let lost = cluster_id(&nodes);
        assert_eq!(fs::read_to_string(file("1")).unwrap().trim(), lost);

        nodes.kill_all();
        for at in 0..servers {
            fs::remove_dir_all(nodes.data(at)).unwrap();
            nodes.restart(at);
        }
        let reason = format!("has been in the cluster {lost}");
        until("the server says why it waits", || nodes.log(0).contains(&reason));

        // Even root cannot read a link to itself.
        nodes.kill_all();
        for at in 0..servers {
            let file = file(&(at + 1).to_string());
            fs::remove_file(&file).unwrap();
            std::os::unix::fs::symlink(&file, &file).unwrap();
            nodes.restart(at);
        }
        until("the server waits for its file", || nodes.log(0).contains("cannot read from"));

        // This is the advice for a new, empty cluster.
        nodes.kill_all();
        for at in 0..servers {
            fs::remove_file(file(&(at + 1).to_string())).unwrap();
            nodes.restart(at);
        }
        nodes.wait_ready(0);
        assert_eq!(fs::read_to_string(file("1")).unwrap().trim(), cluster_id(&nodes));
    }
}
