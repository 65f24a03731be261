//! Shard handlers on real threads, and the fixture that `docs/guides/application.md` links to.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use quorate_client::{Client, Election, RecipeError, Shards};
use test_support::nodes::quorate_path;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

/// A server that is stopped when it is dropped.
struct TestServer {
    process: Child,
    client: Client,
    _data: tempfile::TempDir,
}

impl TestServer {
    fn start(program: &str) -> Self {
        let data = tempfile::tempdir().unwrap();
        let mut command = Command::new(program);
        command.args(["serve", "--http", "127.0.0.1:0", "--peer", "127.0.0.1:0", "--data"]);
        let mut process = command.arg(data.path()).stdout(Stdio::piped()).spawn().unwrap();
        let line =
            BufReader::new(process.stdout.as_mut().unwrap()).lines().next().unwrap().unwrap();
        let url = line.split(' ').find(|word| word.starts_with("http://")).unwrap();
        let client = Client::builder().endpoints([url]).build().unwrap();
        Self { process, client, _data: data }
    }
}

impl Drop for TestServer {
    fn drop(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }
}

#[tokio::test]
async fn a_leader_notices_a_lost_lease() {
    let server = TestServer::start(quorate_path());
    let leader = Election::new(&server.client, "job", "me").unwrap().campaign().await.unwrap();
    server.client.revoke_lease(leader.lease().id()).await.unwrap();
    timeout(Duration::from_secs(30), leader.lost()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_handler_that_blocks_its_thread_keeps_its_shard_until_it_ends() {
    let server = TestServer::start(quorate_path());
    let ttl = Duration::from_secs(4);
    let started = Arc::new(Notify::new());
    let (unblock, blocked) = mpsc::channel::<()>();
    let blocked = Arc::new(Mutex::new(blocked));
    let handler = |_| {
        let started = started.clone();
        let blocked = blocked.clone();
        async move {
            started.notify_one();
            tokio::task::block_in_place(|| blocked.lock().unwrap().recv().unwrap_err());
        }
    };
    let pool = Shards::new(&server.client, "pool", "me", 1).unwrap().ttl(ttl).grace(Duration::ZERO);
    let result = pool.run(handler, started.notified()).await;
    assert!(matches!(result, Err(RecipeError::HandlerStuck { .. })), "{result:?}");

    sleep(ttl + ttl / 4).await;
    assert!(server.client.whereis("pool/shards/0").await.unwrap().is_some());
    drop(unblock);
    let successor = Election::new(&server.client, "pool/shards/0", "next").unwrap();
    assert!(timeout(10 * ttl, successor.campaign()).await.unwrap().is_ok());
}
