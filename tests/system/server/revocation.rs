//! Access tokens that are revoked or changed while they are in use.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use quorate_api::Permissions;
use quorate_client::{Client, Election, PermitLoss, Semaphore};
use quorate_server::{Rights, create_credential};
use serde_json::json;
use test_support::nodes::{Nodes, quorate_path};
use test_support::stream::Stream;
use test_support::{raw, temporary, until};

use crate::agent::support;

/// An access token as an `Authorization` header value, and its line for the credentials file.
struct Credential {
    bearer: String,
    line: String,
}

fn credential(name: &str, read: &[&str], admin: bool) -> Credential {
    let read = read.iter().map(|prefix| (*prefix).to_owned()).collect();
    // Only a credential that may write something gets an inbox.
    let write = vec!["unused/".to_owned()];
    let created = create_credential(&Rights::new(
        name.parse().unwrap(),
        Permissions { read, write, admin, ..Permissions::default() },
    ));
    Credential { bearer: format!("Bearer {}", created.token), line: created.line }
}

/// A node that requires access tokens.
struct Guarded {
    addr: SocketAddr,
    file: PathBuf,
    nodes: Nodes,
    _dir: tempfile::TempDir,
}

impl Guarded {
    fn start(lines: &[&str]) -> Self {
        let dir = temporary();
        let file = dir.path().join("credentials");
        fs::write(&file, lines.join("\n")).unwrap();
        let nodes = Nodes::start(1, &["--credentials", file.to_str().unwrap()]);
        Self { addr: ([127, 0, 0, 1], nodes.http_port(0)).into(), file, nodes, _dir: dir }
    }

    fn rewrite(&self, lines: &[&str]) {
        let new = self.file.with_extension("new");
        fs::write(&new, lines.join("\n")).unwrap();
        fs::rename(new, &self.file).unwrap();
    }

    async fn call(
        &self,
        by: &Credential,
        method: &str,
        path: &str,
        body: &str,
    ) -> raw::HttpResponse {
        raw::send(self.addr, method, path, &[("Authorization", &by.bearer)], body.as_bytes()).await
    }

    /// Sends the head of a request. `call` is its method and path.
    fn begin(&self, by: &Credential, call: &str, length: usize) -> TcpStream {
        let mut socket = TcpStream::connect(self.addr).unwrap();
        let headers = format!("Host: x\r\nConnection: close\r\nAuthorization: {}", by.bearer);
        write!(socket, "{call} HTTP/1.1\r\n{headers}\r\nContent-Length: {length}\r\n\r\n").unwrap();
        socket
    }

    /// Opens a stream, and reads no more than its status.
    fn unread(&self, by: &Credential, path: &str) -> TcpStream {
        let mut socket = self.begin(by, &format!("GET {path}"), 0);
        let mut status = [0; 12];
        socket.read_exact(&mut status).unwrap();
        assert_eq!(&status, b"HTTP/1.1 200", "{path}");
        socket
    }

    fn reload_failed(&self, by: &Credential, value: u8) -> bool {
        let mut metrics = String::new();
        self.begin(by, "GET /metrics", 0).read_to_string(&mut metrics).unwrap();
        metrics.contains(&format!("quorate_reload_failed{{file=\"credentials\"}} {value}"))
    }
}

fn is_reset(socket: &TcpStream) -> bool {
    socket.take_error().unwrap().is_some()
}

#[tokio::test]
async fn only_a_revoked_or_changed_access_token_loses_its_streams() {
    // Two access tokens for one credential, as during a rotation.
    let boss = credential("boss", &[], true);
    let stolen = credential("boss", &[], true);
    let narrowed = credential("team", &["old"], false);
    let node = Guarded::start(&[&boss.line, &stolen.line, &narrowed.line]);
    let paths = ["/v1/cp/watch?name=n", "/v1/ap/watch?name=n", "/v1/cp/inbox/o"];
    let mut kept = Vec::new();
    for path in paths {
        kept.push(Stream::open(node.addr, path, &[("Authorization", &boss.bearer)]).await);
    }
    let mut doomed = Vec::from(paths.map(|path| node.unread(&stolen, path)));
    doomed.extend(
        ["/v1/cp/watch", "/v1/ap/watch", "/v1/ap/inbox/o"].map(|path| node.unread(&narrowed, path)),
    );
    // These two streams have more data than their socket buffers can hold.
    doomed.push(node.unread(&stolen, "/v1/cp/watch"));
    for batch in 0..8 {
        let meta = json!({ "m": "x".repeat(16_000) });
        let register = |at| {
            json!({
                "register": { "name": format!("{batch}-{at}"), "owner": "o", "meta": meta },
            })
        };
        let body = json!({ "commands": (0..60).map(register).collect::<Vec<_>>() }).to_string();
        assert_eq!(
            node.call(&boss, "POST", "/v1/cp/batch?timeout_ms=30000", &body).await.status,
            200
        );
    }
    doomed.push(node.unread(&stolen, "/v1/cluster/backup?timeout_ms=30000"));
    let owner = r#"{"owner":"o"}"#;
    let mut held_back = node.begin(&stolen, "PUT /v1/cp/names/late?timeout_ms=30000", owner.len());
    assert!(!doomed.iter().any(is_reset));

    node.rewrite(&[&boss.line, &narrowed.line.replace("old", "new")]);
    for (at, socket) in doomed.iter().enumerate() {
        until(&format!("stream {at} is cut off"), || is_reset(socket));
    }
    held_back.write_all(owner.as_bytes()).unwrap();
    assert!(held_back.read(&mut [0]).is_ok());
    assert_eq!(node.call(&boss, "GET", "/v1/cp/names/late", "").await.status, 404);
    for mode in ["cp", "ap"] {
        assert_eq!(
            node.call(&boss, "PUT", &format!("/v1/{mode}/names/n"), owner).await.status,
            201
        );
    }
    node.call(&boss, "POST", "/v1/cp/names/n/messages", r#"{"message":1}"#).await;
    for (stream, wanted) in kept.iter_mut().zip(["change", "change", "message"]) {
        while stream.next().await.expect("the stream should stay open").event != wanted {}
    }
}

#[tokio::test]
async fn a_bad_line_shows_in_a_metric_and_does_not_cancel_a_revocation() {
    let boss = credential("boss", &[], true);
    let stolen = credential("team", &[""], false);
    let node = Guarded::start(&[&boss.line, &stolen.line]);
    let kept = node.unread(&boss, "/v1/cp/watch");
    let doomed = node.unread(&stolen, "/v1/cp/watch");
    assert!(node.reload_failed(&boss, 0));
    node.rewrite(&["{oops", &boss.line]);
    until("the stream is cut off", || is_reset(&doomed));
    assert_eq!(node.call(&stolen, "GET", "/v1/cluster", "").await.status, 401);
    assert!(node.reload_failed(&boss, 1) && !is_reset(&kept));
    until("the log names the line", || node.nodes.log(0).contains("line 1: not a credential"));
    node.rewrite(&[&boss.line]);
    until("the metric is 0 again", || node.reload_failed(&boss, 0));
}

#[tokio::test]
async fn an_inbox_without_permission_for_a_message_is_not_counted_as_a_receiver() {
    let boss = credential("boss", &[], true);
    let nobody = credential("nobody", &[], false);
    let reader = credential("reader", &["n"], false);
    let node = Guarded::start(&[&boss.line, &nobody.line, &reader.line]);
    let _inboxes = [&boss, &nobody, &reader].map(|by| node.unread(by, "/v1/ap/inbox/o"));
    node.call(&boss, "PUT", "/v1/ap/names/n", r#"{"owner":"o"}"#).await;
    let sent = node.call(&boss, "POST", "/v1/ap/names/n/messages", r#"{"message":1}"#).await;
    assert_eq!(sent.json(), json!({ "receivers": 1 }));
}

#[tokio::test]
async fn a_permit_is_lost_when_its_holder_can_no_longer_watch_for_a_plain_lock() {
    let worker = support::Credential::new("worker", &[], &["job"]);
    let node = Guarded::start(&[&worker.line]);
    let client = Client::builder().endpoints([node.addr.to_string()]).credential(&worker.token);
    let semaphore = Semaphore::new(&client.build().unwrap(), "job", "worker", 2).unwrap();
    let ttl = Duration::from_secs(5);
    let permit = semaphore.ttl(ttl).acquire().await.unwrap();

    // The keep-alives still succeed, so only the watch can end the permit.
    let narrowed_at = Instant::now();
    node.rewrite(&[&worker.line.replace(r#"["job"]"#, r#"["other"]"#)]);
    assert!(matches!(permit.lost().await, PermitLoss::WatchRejected(_)));
    assert!(narrowed_at.elapsed() >= ttl, "a holder keeps trying for as long as its lease could");
}

#[tokio::test(flavor = "multi_thread")]
async fn h9_a_local_copy_is_not_current_without_a_valid_token_and_continues_with_a_new_one() {
    let [old, new] = ["reader", "reader"].map(|name| credential(name, &[""], true));
    let node = Guarded::start(&[&old.line]);
    let file = node.file.with_extension("token");
    let write_token = |it: &Credential| fs::write(&file, &it.bearer["Bearer ".len()..]).unwrap();
    write_token(&old);
    let builder = Client::builder().endpoints([format!("http://{}", node.addr)]);
    let client = builder.credential_file(&file).build().unwrap();
    let mut copy = client.local_copy(Default::default());
    copy.changed().await.unwrap();

    node.rewrite(&[&new.line]);
    until("the copy is not current", || !copy.is_current());
    tokio::time::sleep(Duration::from_secs(1)).await;

    write_token(&new);
    client.register("job", "alice").send().await.unwrap();
    assert_eq!(copy.changed().await.unwrap().len(), 1);
    until("the copy is current", || copy.is_current());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_waiter_whose_permission_is_withdrawn_fails_and_leaves_its_queue() {
    let boss = support::Credential::new("boss", &[], &["job"]);
    let worker = support::Credential::new("worker", &[], &["job"]);
    let node = Guarded::start(&[&boss.line, &worker.line]);
    let [of_boss, of_worker] = [&boss, &worker].map(|it| {
        Client::builder().endpoints([node.addr.to_string()]).credential(&it.token).build().unwrap()
    });
    let hour = Duration::from_hours(1);
    let _held = Election::new(&of_boss, "job", "boss").unwrap().try_now().await.unwrap();
    let wait_for_waiters = async |count| {
        while of_boss.describe("job").await.unwrap().waiter_count != count {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };

    let election = Election::new(&of_worker, "job", "candidate").unwrap().ttl(hour);
    let semaphore = Semaphore::new(&of_worker, "job", "waiter", 1).unwrap().ttl(hour);
    let narrow = async {
        wait_for_waiters(2).await;
        node.rewrite(&[&boss.line, &worker.line.replace(r#"["job"]"#, r#"["other"]"#)]);
    };
    let script = async {
        let (campaign, permit, ()) = tokio::join!(election.campaign(), semaphore.acquire(), narrow);
        assert!(campaign.is_err() && permit.is_err());
        wait_for_waiters(0).await;
    };
    tokio::time::timeout(Duration::from_secs(60), script).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn h9_the_command_watch_survives_the_late_renewal_of_its_access_token() {
    let [old, new] = ["reader", "reader"].map(|name| credential(name, &[""], true));
    let node = Guarded::start(&[&old.line]);
    let file = node.file.with_file_name("token");
    let install = |it: &Credential| fs::write(&file, &it.bearer["Bearer ".len()..]).unwrap();
    install(&old);
    node.call(&old, "PUT", "/v1/cp/names/first", r#"{"owner":"a"}"#).await;

    let mut command = Command::new(quorate_path());
    command.args(["watch", "--initial", "--count=2", "--mode=cp"]);
    command.arg(format!("--endpoints={}", node.addr)).arg("--credential-file").arg(&file);
    let mut watch = command.stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(watch.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert!(lines.next().unwrap().contains("first"));

    node.rewrite(&[&new.line]);
    while node.call(&new, "PUT", "/v1/cp/names/second", r#"{"owner":"a"}"#).await.status == 401 {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    tokio::time::sleep(Duration::from_secs(2)).await;
    install(&new);
    assert!(lines.next().expect("the watch has exited").contains("second"));
    assert!(watch.wait().unwrap().success());
}
