//! TLS and credentials on real processes, and the warnings where they are missing.

use std::fs;
use std::io::{self, BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use test_support::certificates::{Authority, Files};
use test_support::nodes::{Nodes, free_port, http, quorate, quorate_path, stderr};
use test_support::temporary;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

const SOON: Duration = Duration::from_secs(30);

/// A single node. It is killed when the test ends.
pub struct SingleNode {
    child: std::process::Child,
    pub port: u16,
    dir: tempfile::TempDir,
}

impl SingleNode {
    pub fn start(dir: tempfile::TempDir, flags: &[&str]) -> Self {
        let port = free_port();
        let log = fs::File::create(dir.path().join("log")).unwrap();
        let child = Command::new(quorate_path())
            .args(["serve", "--exit-with-stdin", "--http", &format!("127.0.0.1:{port}")])
            .args(["--peer", &format!("127.0.0.1:{}", free_port())])
            .arg("--data")
            .arg(dir.path().join("data"))
            .args(flags)
            // Log at the most verbose level, so that the search for secrets covers all lines.
            .env("RUST_LOG", "trace")
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .unwrap();
        Self { child, port, dir }
    }

    fn log(&self) -> String {
        fs::read_to_string(self.dir.path().join("log")).unwrap()
    }
}

impl Drop for SingleNode {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Returns a connector that trusts this CA and presents this certificate.
fn tls(ca: &Path, own: Option<&Files>) -> TlsConnector {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(ca).unwrap()).unwrap();
    let provider = Arc::new(tokio_rustls::rustls::crypto::ring::default_provider());
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap();
    let builder = builder.with_root_certificates(roots);
    let config = match own {
        None => builder.with_no_client_auth(),
        Some(own) => {
            let chain = vec![CertificateDer::from_pem_file(&own.cert).unwrap()];
            builder
                .with_client_auth_cert(chain, PrivateKeyDer::from_pem_file(&own.key).unwrap())
                .unwrap()
        }
    };
    TlsConnector::from(Arc::new(config))
}

/// Returns the status of `GET /livez` over TLS, and the server's certificate.
async fn livez(port: u16, connector: &TlsConnector) -> io::Result<(u16, CertificateDer<'static>)> {
    let stream = TcpStream::connect(("127.0.0.1", port)).await?;
    let mut stream = connector.connect(ServerName::try_from("localhost").unwrap(), stream).await?;
    let shown = stream.get_ref().1.peer_certificates().unwrap()[0].clone().into_owned();
    stream
        .write_all(b"GET /livez HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
        .await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    let status = response.get(9..12).and_then(|status| status.parse().ok());
    Ok((status.ok_or(io::ErrorKind::UnexpectedEof)?, shown))
}

/// Repeats a call until it returns a value.
async fn until<T>(mut call: impl AsyncFnMut() -> Option<T>) -> T {
    let begun = Instant::now();
    loop {
        if let Ok(Some(found)) = timeout(Duration::from_secs(5), call()).await {
            return found;
        }
        assert!(begun.elapsed() < SOON, "timed out");
        sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test]
async fn certificates_are_renewed_while_a_node_runs() {
    let dir = temporary();
    let authority = Authority::new();
    let ca = authority.file(dir.path(), "ca");
    let files = authority.issue(dir.path(), "http", "localhost");
    let node = SingleNode::start(dir, &["--tls-cert", &files.cert, "--tls-key", &files.key]);
    let connector = tls(&ca, None);
    let (status, first) = until(async || livez(node.port, &connector).await.ok()).await;
    assert_eq!(status, 200);
    authority.issue(node.dir.path(), "http", "localhost");
    let changed = async || {
        livez(node.port, &connector)
            .await
            .ok()
            .map(|(_, shown)| shown)
            .filter(|shown| *shown != first)
    };
    let second = until(changed).await;
    // An invalid file is ignored. On SIGHUP the node reloads immediately, and keeps running.
    fs::write(&files.cert, "no certificate").unwrap();
    let pid = rustix::process::Pid::from_child(&node.child);
    rustix::process::kill_process(pid, rustix::process::Signal::HUP).unwrap();
    until(async || node.log().contains("stays in effect").then_some(())).await;
    assert_eq!(livez(node.port, &connector).await.unwrap().1, second);
    // A client that trusts another CA fails, and plain HTTP gets a response that explains the
    // error.
    let distrustful = tls(&Authority::new().file(node.dir.path(), "other"), None);
    assert!(livez(node.port, &distrustful).await.is_err());
    let mut plain = TcpStream::connect(("127.0.0.1", node.port)).await.unwrap();
    plain.write_all(b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n").await.unwrap();
    let mut response = Vec::new();
    let _ = timeout(SOON, plain.read_to_end(&mut response)).await.unwrap();
    let response = String::from_utf8_lossy(&response);
    assert!(
        response.starts_with("HTTP/1.1 400") && response.contains("use https://"),
        "{response}"
    );
}

#[tokio::test]
async fn with_a_client_ca_only_clients_with_its_certificates_are_accepted() {
    let dir = temporary();
    let authority = Authority::new();
    let clients = Authority::new();
    let ca = authority.file(dir.path(), "ca");
    let client_ca = clients.file(dir.path(), "clients");
    let files = authority.issue(dir.path(), "http", "localhost");
    let own = clients.issue(dir.path(), "own", "client");
    let foreign = authority.issue(dir.path(), "foreign", "client");
    let flags = [
        "--tls-cert",
        &files.cert,
        "--tls-key",
        &files.key,
        "--tls-client-ca",
        client_ca.to_str().unwrap(),
    ];
    let node = SingleNode::start(dir, &flags);
    let connector = tls(&ca, Some(&own));
    assert_eq!(until(async || livez(node.port, &connector).await.ok()).await.0, 200);
    assert!(livez(node.port, &tls(&ca, None)).await.is_err());
    assert!(livez(node.port, &tls(&ca, Some(&foreign))).await.is_err());

    // Removing one of two CAs closes the connections of its clients, and no others.
    fs::write(&client_ca, clients.pem() + &authority.pem()).unwrap();
    let mut inboxes = Vec::new();
    for connector in [tls(&ca, Some(&foreign)), connector] {
        let open = async || {
            let stream = TcpStream::connect(("127.0.0.1", node.port)).await.ok()?;
            let mut stream =
                connector.connect("localhost".try_into().unwrap(), stream).await.ok()?;
            stream.write_all(b"GET /v1/inbox/a HTTP/1.1\r\nHost: localhost\r\n\r\n").await.ok()?;
            let mut status = [0; 12];
            stream.read_exact(&mut status).await.ok()?;
            status.ends_with(b"200").then_some(stream)
        };
        inboxes.push(until(open).await);
    }
    fs::write(&client_ca, clients.pem()).unwrap();
    assert!(timeout(SOON, inboxes[0].read_to_end(&mut Vec::new())).await.is_ok());
    assert!(
        timeout(Duration::from_secs(1), inboxes[1].read_to_end(&mut Vec::new())).await.is_err()
    );
}

/// Returns the access token of a new credential, and its line for the credentials file.
pub fn new_credential(args: &[&str]) -> (String, String) {
    let output = quorate(&[&["credential", "new"], args].concat());
    assert!(output.status.success(), "{}", stderr(&output));
    let printed = String::from_utf8(output.stdout).unwrap();
    let mut lines = printed.lines().map(str::to_owned);
    (lines.next().unwrap(), lines.next().unwrap())
}

/// Returns the status of one request with this access token.
async fn request(
    port: u16,
    token: Option<&str>,
    method: &str,
    path: &str,
    body: &str,
) -> io::Result<u16> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await?;
    let shown = token.map(|token| format!("Authorization: Bearer {token}\r\n")).unwrap_or_default();
    let head =
        format!("{method} {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n{shown}");
    stream
        .write_all(format!("{head}Content-Length: {}\r\n\r\n{body}", body.len()).as_bytes())
        .await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    response
        .get(9..12)
        .and_then(|status| status.parse().ok())
        .ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
}

#[tokio::test]
async fn a_credential_is_valid_until_it_is_removed_and_no_secret_is_logged() {
    let dir = temporary();
    let file = dir.path().join("credentials");
    let (team, team_line) = new_credential(&["team", "--write", "team/", "--read", "shared/"]);
    let (boss, boss_line) = new_credential(&["boss", "--admin"]);
    fs::write(&file, format!("{team_line}\n{boss_line}\n")).unwrap();
    let node = SingleNode::start(dir, &["--credentials", file.to_str().unwrap()]);
    let port = node.port;
    until(async || {
        request(port, None, "GET", "/readyz", "").await.ok().filter(|status| *status == 200)
    })
    .await;
    let last = if boss.ends_with('0') { '1' } else { '0' };
    let wrong = format!("{}{last}", &boss[..boss.len() - 1]);
    let register = ("PUT", "/v1/ap/names/team%2Fx", "{\"owner\":\"o\"}");
    for (token, status) in [
        (None, 401),
        (Some("nonsense"), 401),
        (Some(wrong.as_str()), 401),
        (Some(team.as_str()), 201),
    ] {
        assert_eq!(request(port, token, register.0, register.1, register.2).await.unwrap(), status);
    }
    assert_eq!(request(port, Some(&boss), "GET", "/v1/cluster", "").await.unwrap(), 200);
    fs::write(&file, format!("{boss_line}\n")).unwrap();
    until(async || {
        request(port, Some(&team), "GET", "/v1/cluster", "")
            .await
            .ok()
            .filter(|status| *status == 401)
    })
    .await;
    assert_eq!(request(port, Some(&boss), "GET", "/v1/cluster", "").await.unwrap(), 200);
    let log = node.log();
    assert!(log.contains("reloaded"), "the log is empty: {log}");
    let hash = |line: &str| {
        serde_json::from_str::<serde_json::Value>(line).unwrap()["sha256"]
            .as_str()
            .unwrap()
            .to_owned()
    };
    for secret in [&team, &boss, &wrong, &hash(&team_line), &hash(&boss_line)] {
        assert!(
            !log.contains(secret.as_str()) && !log.contains(&secret[secret.len() - 32..]),
            "{secret} is in the log"
        );
    }
}

/// Starts a node, and stops it after its startup line, by which time it has read all its files.
fn start_and_stop(flags: &[&str]) -> Output {
    let dir = temporary();
    let mut serve = Command::new(quorate_path());
    serve.args(["serve", "--exit-with-stdin", "--data"]).arg(dir.path()).args(flags);
    // The node may or may not log its election before it stops.
    serve.env("RUST_LOG", "off");
    let mut node =
        serve.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    BufReader::new(node.stdout.as_mut().unwrap()).read_line(&mut String::new()).unwrap();
    node.wait_with_output().unwrap()
}

#[test]
fn an_unprotected_address_causes_a_warning_unless_it_is_loopback() {
    let http = free_port();
    let peer = free_port();
    let flags = |host: &str| [format!("{host}:{http}"), format!("{host}:{peer}")];
    let [open_http, open_peer] = flags("0.0.0.0");
    let printed = stderr(&start_and_stop(&["--http", &open_http, "--peer", &open_peer]));
    for missing in ["--tls-cert", "--initial-credentials", "--peer-cert"] {
        assert_eq!(
            printed
                .lines()
                .filter(|line| line.starts_with("warning:") && line.contains(missing))
                .count(),
            1,
            "{printed}"
        );
    }
    let [http, peer] = flags("127.0.0.1");
    let printed = stderr(&start_and_stop(&["--http", &http, "--peer", &peer]));
    assert_eq!(printed, "");
    // Other local users could bypass the credentials through an unprotected peer port.
    let dir = temporary();
    let file = dir.path().join("credentials");
    fs::write(&file, new_credential(&["boss", "--admin"]).1).unwrap();
    let printed = stderr(&start_and_stop(&[
        "--http",
        &http,
        "--peer",
        &peer,
        "--credentials",
        file.to_str().unwrap(),
    ]));
    assert!(
        printed.starts_with("warning: every user of this machine")
            && printed.contains("--peer-cert"),
        "{printed}"
    );
    assert_eq!(printed.lines().count(), 1, "{printed}");
}

#[test]
fn incompatible_security_flags_are_rejected_with_advice() {
    let dir = temporary();
    let authority = Authority::new();
    let one = authority.issue(dir.path(), "one", "localhost");
    let two = authority.issue(dir.path(), "two", "localhost");
    let empty = dir.path().join("empty");
    fs::write(&empty, "").unwrap();
    let empty = empty.to_str().unwrap();
    let own = authority.issue(dir.path(), "own", "node-1.quorate");
    let whole = |cert, keys| {
        [
            "--peer-cert",
            cert,
            "--peer-key",
            &own.key,
            "--peer-ca",
            &own.cert,
            "--cluster-key-file",
            keys,
        ]
    };
    let at = [format!("127.0.0.1:{}", free_port()), format!("127.0.0.1:{}", free_port())];
    for (flags, code, expected) in [
        (&["--tls-cert", &one.cert][..], 64, "--tls-key"),
        (&["--tls-key", &one.key], 64, "--tls-cert"),
        (&["--tls-client-ca", &one.cert], 64, "--tls-cert"),
        (
            &["--tls-cert", &one.cert, "--tls-key", &one.key, "--advertise-http", "http://a:1"],
            64,
            "https://",
        ),
        (&["--advertise-http", "ftp://a:1"], 64, "http://"),
        (&["--tls-cert", &one.cert, "--tls-key", &two.key], 3, &two.key),
        (&["--tls-cert", empty, "--tls-key", &one.key], 3, "certificate"),
        (&["--tls-cert", &one.cert, "--tls-key", &one.cert], 3, "private key"),
        (&["--tls-cert", "/nowhere", "--tls-key", &one.key], 3, "/nowhere"),
        (&["--peer-cert", &one.cert], 64, "--peer-ca"),
        (&["--cluster-key-file", empty], 64, "--peer-cert"),
        (
            &["--peer-cert", &one.cert, "--peer-key", &one.key, "--peer-ca", &one.cert],
            64,
            "--cluster-key-file",
        ),
        (&whole(&one.cert, empty), 3, "node-1.quorate"),
        (&whole(&own.cert, empty), 3, "--cluster-key-file"),
        (&["--credentials", empty], 3, "no client could authenticate"),
        (&["--credentials", "/nowhere"], 3, "/nowhere"),
    ] {
        let output = start_and_stop(
            &[&["--name", "node-1", "--http", &at[0], "--peer", &at[1]], flags].concat(),
        );
        let printed = stderr(&output);
        assert_eq!(output.status.code(), Some(code), "{flags:?}: {printed}");
        let printed =
            printed.lines().filter(|line| !line.starts_with("warning:")).collect::<Vec<_>>();
        assert!(printed.len() == 1 && printed[0].contains(expected), "{flags:?}: {printed:?}");
    }
    let idle = quorate(&["credential", "new", "idle"]);
    assert!(
        idle.status.success() && stderr(&idle).contains("allows only /metrics"),
        "{}",
        stderr(&idle)
    );
}

/// Returns the flags that protect a cluster's links. Each node's certificate is `node-{id}.crt`.
pub fn peer_flags(dir: &Path, authority: &Authority, nodes: u64) -> Vec<String> {
    for id in 1..=nodes {
        authority.issue(dir, &format!("node-{id}"), &format!("node-{id}.quorate"));
    }
    let ca = authority.file(dir, "peers");
    let key = dir.join("cluster-key");
    fs::write(&key, "5a".repeat(32)).unwrap();
    let at = dir.display();
    [
        ("--peer-cert", format!("{at}/node-{{id}}.crt")),
        ("--peer-key", format!("{at}/node-{{id}}.key")),
        ("--peer-ca", ca.display().to_string()),
        ("--cluster-key-file", key.display().to_string()),
    ]
    .into_iter()
    .flat_map(|(flag, file)| [flag.to_owned(), file])
    .collect()
}

#[test]
fn a_protected_cluster_serves_both_modes_and_rejects_a_foreign_node() {
    let dir = temporary();
    let authority = Authority::new();
    let flags = peer_flags(dir.path(), &authority, 3);
    let mut nodes = Nodes::start(3, &flags.iter().map(String::as_str).collect::<Vec<_>>());
    for mode in ["cp", "ap"] {
        let path = format!("/v1/{mode}/names/x");
        assert_eq!(
            http(nodes.http_port(0), "PUT", &path, "{\"owner\":\"o\"}").unwrap().status,
            201
        );
        let begun = Instant::now();
        while http(nodes.http_port(2), "GET", &path, "").unwrap().status != 200 {
            assert!(begun.elapsed() < SOON);
        }
    }
    let status = |at: usize| http(nodes.http_port(at), "GET", "/v1/cluster", "").unwrap().json();
    let begun = Instant::now();
    let alive = |status: &serde_json::Value| {
        status["nodes"]
            .as_array()
            .unwrap()
            .iter()
            .all(|node| matches!(node["state"].as_str(), Some("alive" | "me")))
    };
    while !alive(&status(0)) {
        assert!(begun.elapsed() < SOON, "{}", status(0));
    }
    let metrics = http(nodes.http_port(0), "GET", "/metrics", "").unwrap().body;
    for file in ["peer-cert", "peer-ca"] {
        let name = format!("quorate_certificate_expiry_timestamp_seconds{{file=\"{file}\"}} ");
        let ends = metrics.lines().find_map(|line| line.strip_prefix(&name)).expect(file);
        assert!(ends.parse::<f64>().unwrap() > 1.8e9, "{file}: {ends}");
    }
    // A node restarts with a certificate from another CA.
    nodes.kill(2);
    Authority::new().issue(dir.path(), "node-3", "node-3.quorate");
    nodes.restart(2);
    let begun = Instant::now();
    loop {
        let here = http(nodes.http_port(0), "GET", "/v1/cluster", "").unwrap().json();
        let there = http(nodes.http_port(2), "GET", "/v1/cluster", "")
            .map(|response| response.json())
            .unwrap_or_default();
        let rejected =
            |status: &serde_json::Value, node: usize| status["nodes"][node]["refused"].is_string();
        if rejected(&here, 2) && here["rejected"]["last"].is_string() && rejected(&there, 0) {
            break;
        }
        assert!(begun.elapsed() < SOON, "{here}\n{there}");
    }
    // Its `ap` writes reach no other node, so load balancers must skip it.
    let readiness = |at| http(nodes.http_port(at), "GET", "/readyz?mode=ap", "").unwrap();
    while !readiness(2).body.contains("certificates") {
        assert!(begun.elapsed() < SOON, "{:?}", readiness(2));
    }
    assert_eq!((readiness(0).status, readiness(2).status), (200, 503));
    assert!(nodes.log(0).contains("certificates") && nodes.log(2).contains("certificates"));
    assert_eq!(
        http(nodes.http_port(1), "PUT", "/v1/cp/names/y", "{\"owner\":\"o\"}").unwrap().status,
        201
    );
}

/// TLS uses ring alone, so that a fresh machine needs no other C library or code generator.
#[test]
fn no_other_cryptography_is_linked() {
    let lock =
        fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("Cargo.lock")).unwrap();
    assert!(lock.contains("name = \"ring\"") && lock.contains("name = \"rustls\""));
    for foreign in ["openssl-sys", "aws-lc-sys", "aws-lc-rs", "native-tls", "openssl"] {
        assert!(!lock.contains(&format!("name = \"{foreign}\"\n")), "{foreign} is a dependency");
    }
}

#[test]
fn credentials_with_an_open_peer_port_stop_a_server_unless_a_flag_allows_that() {
    let dir = temporary();
    let file = |name: &str| dir.path().join(name).display().to_string();
    let (token, line) = new_credential(&["boss", "--admin"]);
    fs::write(file("credentials"), line).unwrap();
    fs::write(file("token"), token).unwrap();
    let ports = vec![(free_port(), free_port())];
    let mut nodes = Nodes::unstarted("127.0.0.1", ports, &["--credentials", &file("credentials")]);
    nodes.peer_host = "0.0.0.0";
    nodes.restart(0);
    assert!(!nodes.wait_ended(0).success());
    assert!(nodes.last_log_line(0).ends_with("pass --allow-open-peer-port"), "{}", nodes.log(0));

    nodes.restart_by(0, |mut command| command.arg("--allow-open-peer-port").spawn());
    nodes.wait_ready(0);
    let endpoint = format!("--endpoints=http://127.0.0.1:{}", nodes.http_port(0));
    let warnings = stderr(&quorate(&["cluster", &endpoint, "--credential-file", &file("token")]));
    assert!(warnings.contains("the peer port of node-1"), "{warnings}");

    nodes.end(0);
    nodes.restart(0);
    assert!(!nodes.wait_ended(0).success(), "a member is not exempt");
}
