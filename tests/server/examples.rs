//! Runs the examples against real nodes.

#[allow(dead_code, reason = "its main function is for the command line")]
#[path = "../../examples/discovery.rs"]
mod discovery;
#[allow(dead_code, reason = "its main function is for the command line")]
#[path = "../../examples/election.rs"]
mod election;
#[allow(dead_code, reason = "its main function is for the command line")]
#[path = "../../examples/pool.rs"]
mod pool;
#[allow(dead_code, reason = "its main function is for the command line")]
#[path = "../../examples/presence.rs"]
mod presence;
#[path = "../../examples/singleton.rs"]
mod singleton;

use std::fs;
use std::path::Path;
use std::time::Duration;

use quorate_api::{Entry, Mode};
use quorate_client::{Client, Group};
use test_support::nodes::Nodes;
use tokio::sync::mpsc::unbounded_channel;
use tokio::time::{sleep, timeout};

const SOON: Duration = Duration::from_secs(30);

fn urls(nodes: &Nodes) -> Vec<String> {
    nodes.ports.iter().map(|(http, _)| format!("http://127.0.0.1:{http}")).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn only_one_of_two_workers_acts_despite_network_faults() {
    let nodes = Nodes::start(3, &["--enable-faults"]);
    let record = singleton::play(&urls(&nodes)).await.unwrap();
    let resource = record.resource.lock().unwrap();
    assert!(resource.refused > 0, "the late write was let through");
    // The resource saw alice, then bob, and never alice again.
    let workers = resource.written.iter().map(|(_, worker)| worker.as_str()).collect::<Vec<_>>();
    let first_bob = workers.iter().position(|worker| *worker == "bob").unwrap();
    assert!(workers[..first_bob].iter().all(|worker| *worker == "alice"));
    assert!(workers[first_bob..].iter().all(|worker| *worker == "bob"));
    // Measured on a single clock, two workers never acted at the same time.
    let mut shifts = record.shifts.lock().unwrap().clone();
    shifts.sort_by_key(|(_, _, begun, _)| *begun);
    for pair in shifts.windows(2) {
        assert!(pair[0].3 <= pair[1].2, "{pair:?} overlap");
        assert!(pair[0].1 < pair[1].1, "{pair:?}: the later token is not the greater one");
    }
    assert!(shifts.len() >= 2);
}

fn client(url: &str, mode: Mode) -> Client {
    Client::builder().endpoints([url]).mode(mode).build().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn joins_and_leaves_are_seen_at_another_node() {
    let nodes = Nodes::start(2, &[]);
    let (sender, mut heard) = unbounded_channel();
    let [one, two] =
        <[String; 2]>::try_from(urls(&nodes)).unwrap().map(|url| client(&url, Mode::Ap));
    let alice = tokio::spawn(presence::be_there(one, "alice".to_owned(), move |here| {
        sender.send(here.iter().map(Entry::holder_text).collect::<Vec<_>>().join(" ")).unwrap();
    }));
    let mut until = async |wanted: &str| {
        while heard.recv().await.expect("alice is gone") != wanted {}
    };
    timeout(SOON, until("alice")).await.unwrap();
    let bob = Group::new(&two, "room-7").unwrap().join("bob", "{}", SOON).await.unwrap();
    timeout(SOON, until("alice bob")).await.unwrap();
    bob.leave().await.unwrap();
    timeout(SOON, until("alice")).await.unwrap();
    alice.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_is_found_and_a_worker_leads() {
    let nodes = Nodes::start(1, &[]);
    let url = &urls(&nodes)[0];
    let found = client(url, Mode::Ap);
    let server = tokio::spawn(discovery::serve(found.clone(), "10.0.0.5:8080".to_owned()));
    let worker = tokio::spawn(election::lead(client(url, Mode::Cp), "worker-1".to_owned()));
    let both = async {
        while discovery::find(found.clone()).await.unwrap() != ["10.0.0.5:8080"]
            || client(url, Mode::Cp).whereis("scheduler").await.unwrap().is_none()
        {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(SOON, both).await.unwrap();
    server.abort();
    worker.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lone_worker_owns_all_shards_and_releases_them_when_it_stops() {
    let nodes = Nodes::start(1, &[]);
    let client = client(&urls(&nodes)[0], Mode::Cp);
    assert_eq!(pool::count_start(client.clone()).await.unwrap(), 1);
    pool::warm_up(client.clone(), "worker-1").await.unwrap();

    let shards = async || {
        let names = client.names(Default::default()).await.unwrap().items;
        names.iter().filter(|name| name.lease.is_some()).count()
    };
    let all_are_owned = async {
        while shards().await < 12 {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(SOON, pool::work(client.clone(), "worker-1", all_are_owned)).await.unwrap().unwrap();
    assert_eq!(shards().await, 0);
}

/// Returns a text without indentation and empty lines.
fn plain(text: &str) -> String {
    text.lines().map(str::trim).filter(|line| !line.is_empty()).collect::<Vec<_>>().join("\n")
}

#[test]
fn the_recipes_in_rust_are_parts_of_the_examples() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let paths = fs::read_dir(root.join("examples")).unwrap().map(|entry| entry.unwrap().path());
    let files = paths.filter(|path| path.is_file());
    let examples = files.map(|file| plain(&fs::read_to_string(file).unwrap())).collect::<Vec<_>>();
    let page = fs::read_to_string(root.join("docs/recipes.md")).unwrap();
    let parts = page
        .split("```rust\n")
        .skip(1)
        .map(|rest| plain(rest.split("```").next().unwrap()))
        .collect::<Vec<_>>();
    assert!(parts.len() >= 3);
    for part in parts {
        assert!(
            examples.iter().any(|example| example.contains(&part)),
            "no example has this:\n{part}"
        );
    }
}
