//! Admission: credentials, connections and their timeouts, host names, and malformed requests.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use quorate_api::{Mode, Permissions};
use quorate_client::{Client, Error};
use test_support::certificates::Authority;
use test_support::raw;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::limits::{LONG, long_list, unread};
use super::support::{Scripted, Server, reference, state, with_credentials};
use crate::http::{ServeOptions, router, serve_with};
use crate::limits::ConnectionLimits;
use crate::net::tls::HttpTls;
use crate::service::Credentials;
use crate::trust::Trusted;
use crate::{Rights, create_credential};

/// The time limit for something that must happen. It is generous, because the machine may be busy.
const SOON: Duration = Duration::from_secs(20);

/// Returns the access token of a credential that may read everything, and its line for the file of
/// credentials.
fn credential(name: &str) -> (String, String) {
    let rights = Rights::new(
        name.parse().unwrap(),
        Permissions { read: vec![String::new()], ..Permissions::default() },
    );
    let created = create_credential(&rights);
    (created.token, created.line)
}

#[tokio::test]
async fn a_forbidden_acknowledgement_of_a_conflict_is_known_not_to_be_applied() {
    let (token, line) = credential("reader");
    let credentials = Trusted::new(Credentials::parse(&line).unwrap());
    let server = Server::start(with_credentials(reference(), credentials)).await;
    let client = Client::builder().endpoints([server.url()]).credential(token).build().unwrap();

    let result = client.acknowledge_conflict(&"c1".parse().unwrap()).await;
    assert!(matches!(result, Err(Error::NotApplied(_))), "{result:?}");
}

#[tokio::test]
async fn without_a_credential_only_health_and_the_description_are_served() {
    let (token, line) = credential("team");
    let (next, next_line) = credential("next");
    let credentials = Trusted::new(Credentials::parse(&line).unwrap());
    let server = Server::start_with(
        ServeOptions::default(),
        router(with_credentials(reference(), credentials.clone())),
    )
    .await;
    let get = async |path: &str, headers: &[(&str, &str)]| {
        raw::send(server.addr, "GET", path, headers, b"").await
    };

    // The `ap` registry here is starting, and any client may know that.
    for (open, status) in [
        ("/", 200),
        ("/livez", 200),
        ("/readyz", 503),
        ("/readyz?mode=cp", 200),
        ("/openapi.json", 200),
    ] {
        assert_eq!(get(open, &[]).await.status, status, "{open}");
    }

    // The live page's policy names the nodes only to those who may know them.
    let page = get("/", &[]).await;
    assert_eq!(page.header("x-frame-options"), Some("DENY"));
    let policy = page.header("content-security-policy").unwrap();
    assert!(
        policy.starts_with("default-src 'none'")
            && policy.ends_with("connect-src 'self' http: https:"),
        "{policy}"
    );

    // Every other path needs a credential, even a path that does not exist.
    let bearer = format!("Bearer {token}");
    for path in [
        "/v1/cp/names",
        "/v1/cp/names/x",
        "/v1/cluster",
        "/v1/faults",
        "/metrics",
        "/nowhere",
        "/livez/x",
    ] {
        let response = get(path, &[]).await;
        assert_eq!((response.status, response.code().as_str()), (401, "unauthorized"), "{path}");
        assert_eq!(response.header("www-authenticate"), Some("Bearer"));
        assert_ne!(get(path, &[("Authorization", &bearer)]).await.status, 401, "{path}");
    }

    // Only the exact access token under the right scheme is accepted.
    for wrong in [
        "Bearer",
        "Bearer ",
        "Basic dTpw",
        &bearer[..bearer.len() - 1],
        &format!("{bearer}0"),
        &token,
        "Bearer \u{e9}",
    ] {
        let response = get("/v1/cp/names", &[("Authorization", wrong)]).await;
        assert_eq!(response.code(), "unauthorized", "{wrong}");
        assert_eq!(response.header("www-authenticate"), Some("Bearer error=\"invalid_token\""));
    }

    // Two headers are ambiguous, even if both are valid.
    let twice =
        get("/v1/cp/names", &[("Authorization", &bearer), ("Authorization", &bearer)]).await;
    assert_eq!(twice.status, 401);

    // The name of the scheme is case-insensitive.
    let lower = format!("bearer {token}");
    assert_eq!(get("/v1/cp/names", &[("authorization", &lower)]).await.status, 200);

    // A command that was not admitted has certainly not been applied.
    let put = raw::send(server.addr, "PUT", "/v1/cp/names/x", &[], br#"{"owner":"o"}"#).await;
    assert_eq!((put.status, put.json()["outcome"].as_str()), (401, Some("not_applied")));

    // A browser's preflight request carries no credentials.
    let asks = [("Origin", "https://console.example"), ("Access-Control-Request-Method", "PUT")];
    assert_eq!(raw::send(server.addr, "OPTIONS", "/v1/cp/names/x", &asks, b"").await.status, 204);

    // Replacing the credentials takes effect without a restart.
    credentials.replace(Credentials::parse(&next_line).unwrap());
    assert_eq!(get("/v1/cp/names", &[("Authorization", &bearer)]).await.status, 401);
    assert_eq!(
        get("/v1/cp/names", &[("Authorization", &format!("Bearer {next}"))]).await.status,
        200
    );
}

/// Reads until the server closes the connection, and returns the number of bytes. Panics on
/// timeout.
async fn drained(stream: &mut TcpStream) -> usize {
    let mut all = Vec::new();
    let _ =
        timeout(SOON, stream.read_to_end(&mut all)).await.expect("the server holds the connection");
    all.len()
}

fn short_timeouts() -> ServeOptions {
    let timeout = Duration::from_millis(300);
    ServeOptions {
        handshake_timeout: timeout,
        head_timeout: timeout,
        response_timeout: timeout,
        ..ServeOptions::default()
    }
}

#[tokio::test]
async fn slow_request_headers_time_out() {
    let server = Server::start_with(short_timeouts(), router(reference())).await;
    for sent in ["", "GET /liv", "GET /livez HTTP/1.1\r\nHost: x\r\n"] {
        let mut stream = TcpStream::connect(server.addr).await.unwrap();
        let begun = Instant::now();

        // The head is sent byte by byte, so that there is always a little progress.
        for byte in sent.bytes() {
            if stream.write_all(&[byte]).await.is_err() {
                break;
            }
            sleep(Duration::from_millis(30)).await;
        }

        drained(&mut stream).await;
        assert!(begun.elapsed() < SOON);
    }
}

#[tokio::test]
async fn a_stalled_tls_handshake_times_out() {
    let dir = test_support::temporary();
    let files = Authority::new().issue(dir.path(), "http", "localhost");
    let config = HttpTls::read(files.cert.as_ref(), files.key.as_ref(), None).unwrap();
    let tls = Some(Trusted::new(config));
    let server =
        Server::start_with(ServeOptions { tls, ..short_timeouts() }, router(reference())).await;

    // The client sends nothing, or only the beginning of a ClientHello of 512 bytes.
    for sent in [&b""[..], b"\x16\x03\x01\x02\x00\x01"] {
        let mut stream = TcpStream::connect(server.addr).await.unwrap();
        stream.write_all(sent).await.unwrap();
        assert_eq!(drained(&mut stream).await, 0);
    }
}

#[tokio::test]
async fn a_long_response_is_not_held_for_a_client_that_does_not_read() {
    for (options, whole) in [(short_timeouts(), false), (ServeOptions::default(), true)] {
        let server =
            Server::start_with(options, router(state(long_list(), Scripted::new(Mode::Ap)))).await;
        let mut stream = unread(server.addr).await;

        // The client pauses for much longer than the short timeout, and then reads the rest.
        sleep(Duration::from_secs(2)).await;
        let came = drained(&mut stream).await;

        // With the default timeout, which is the control, the slow reader gets the whole response.
        assert_eq!(came > LONG, whole, "{came}");
    }
}

#[tokio::test]
async fn connections_beyond_the_limit_get_429() {
    let limits = ConnectionLimits { admitted: 2, ..ConnectionLimits::default() };
    let server =
        Server::start_with(ServeOptions { limits, ..ServeOptions::default() }, router(reference()))
            .await;

    // The first byte of a response shows that the server has admitted the connection.
    let mut held = Vec::new();
    for _ in 0..2 {
        let mut stream = TcpStream::connect(server.addr).await.unwrap();
        stream.write_all(b"GET /livez HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
        assert_eq!(timeout(SOON, stream.read_u8()).await.unwrap().unwrap(), b'H');
        held.push(stream);
    }

    let response = raw::send(server.addr, "PUT", "/v1/cp/names/x", &[], br#"{"owner":"o"}"#).await;
    assert_eq!((response.status, response.code().as_str()), (429, "overloaded"));
    assert_eq!(
        (response.header("retry-after"), response.header("connection")),
        (Some("1"), Some("close"))
    );

    // If `/livez` also returned 429, a supervisor would kill a healthy node.
    for _ in 0..30 {
        assert_eq!(raw::send(server.addr, "GET", "/livez", &[], b"").await.status, 200);
    }

    // The server admits a new connection once it notices that an old one has closed.
    held.pop();
    let begun = Instant::now();
    while raw::send(server.addr, "GET", "/v1/cluster", &[], b"").await.status != 200 {
        assert!(begun.elapsed() < SOON);
        sleep(Duration::from_millis(20)).await;
    }
}

/// Returns a non-loopback address of this machine, if it has one.
fn own_address() -> Option<IpAddr> {
    let socket = UdpSocket::bind("0.0.0.0:0").unwrap();

    // Connecting a UDP socket sends nothing, but makes the kernel choose a source address.
    socket.connect("192.0.2.1:9").ok()?;
    let own = socket.local_addr().unwrap().ip();
    if own.is_loopback() { None } else { Some(own) }
}

/// Returns the status of a GET with this `Host` header.
async fn get_as(addr: SocketAddr, host: &str, path: &str) -> u16 {
    let request = format!("GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
    raw::exchange(addr, request.as_bytes()).await.status
}

/// In DNS rebinding, an attacker points the host name of a web page at this server. The browser
/// then treats the API as the page's own origin, and only the `Host` header reveals the attack.
#[tokio::test]
async fn a_web_page_reads_nothing_through_dns_rebinding() {
    let mut known = reference();
    known.allow_origins = vec!["https://evil.example".to_owned()];
    known.allow_hosts = vec!["console.example".to_owned()];
    let server = Server::start_with(ServeOptions::default(), router(known)).await;
    let port = server.addr.port();

    // An allowed origin is not an allowed host, and neither is a name that begins like one.
    for host in
        ["evil.example", "127.0.0.1.evil.example", "localhost.evil.example", "EVIL.example."]
    {
        for path in ["/v1/cp/names", "/v1/cluster/backup", "/v1/cluster"] {
            assert_eq!(
                get_as(server.addr, &format!("{host}:{port}"), path).await,
                403,
                "{host}{path}"
            );
        }
    }

    // An attacker's DNS server controls none of these names, or the operator has allowed them.
    for host in [
        "localhost",
        "127.0.0.1",
        "[::1]",
        "node-1",
        "a.localhost",
        "console.example",
        "Console.Example:8443",
    ] {
        assert_eq!(get_as(server.addr, host, "/v1/cp/names").await, 200, "{host}");
    }

    // The attacker's name may also point at the address by which other machines reach this one.
    if let Some(own) = own_address() {
        let (stop, stopped) = oneshot::channel::<()>();
        let listener = TcpListener::bind((own, 0)).await.unwrap();
        let at = listener.local_addr().unwrap();
        tokio::spawn(serve_with(ServeOptions::default(), listener, router(reference()), async {
            let _ = stopped.await;
        }));
        assert_eq!(get_as(at, "evil.example", "/v1/cp/names").await, 403);
        assert_eq!(get_as(at, &at.to_string(), "/v1/cp/names").await, 200);
        drop(stop);
    }

    // A server that requires credentials can accept any host name, because the page has none.
    let (_, line) = credential("team");
    let credentials = Trusted::new(Credentials::parse(&line).unwrap());
    let server = Server::start_with(
        ServeOptions::default(),
        router(with_credentials(reference(), credentials)),
    )
    .await;
    assert_eq!(get_as(server.addr, "registry.example", "/v1/cp/names").await, 401);
}

#[tokio::test]
async fn malformed_headers_are_rejected_and_do_not_affect_other_clients() {
    let server = Server::start_with(ServeOptions::default(), router(reference())).await;

    let long = "x".repeat(100_000);
    let many = (0..500).map(|at| format!("h{at}: v\r\n")).collect::<String>();
    let heads: [Vec<u8>; 9] = [
        format!("GET /v1/cp/names HTTP/1.1\r\nHost: x\r\nX-Long: {long}\r\n\r\n").into(),
        format!("GET /v1/cp/names?prefix={long} HTTP/1.1\r\nHost: x\r\n\r\n").into(),
        format!("GET /v1/cp/names HTTP/1.1\r\nHost: x\r\n{many}\r\n").into(),
        b"GET /v1/cp/names HTTP/1.1\r\nHost: \xff\xfe\r\nOrigin: \xff\r\n\
          Authorization: Bearer \xff\r\n\r\n"
            .to_vec(),
        b"GET /v1/cp/names/%ff%fe HTTP/1.1\r\nHost: x\r\nIf-Match: \xff\r\n\r\n".to_vec(),
        b"GET /v1/cp/names HTTP/1.1\r\nHost: x\r\nBad\x00Name: v\r\n\r\n".to_vec(),
        b"PUT /v1/cp/names/a HTTP/1.1\r\nHost: x\r\nContent-Length: 99999999999999999999\r\n\r\n"
            .to_vec(),
        b"PUT /v1/cp/names/a HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\n"
            .to_vec(),
        b"\xff\xfe\xfd\r\n\r\n".to_vec(),
    ];

    for head in heads {
        let mut stream = TcpStream::connect(server.addr).await.unwrap();
        let _ = stream.write_all(&head).await;

        let mut response = Vec::new();
        let mut piece = [0; 4096];

        // The server must respond or close the connection, but never hang.
        if let Ok(read) = timeout(SOON, stream.read(&mut piece)).await.expect("a response") {
            response.extend_from_slice(&piece[..read]);
        }

        // A connection that closes without a response counts as a rejection.
        let status =
            String::from_utf8_lossy(&response).get(9..12).unwrap_or("400").parse::<u16>().unwrap();
        assert!(
            (400..500).contains(&status),
            "{}: {status}",
            String::from_utf8_lossy(&head[..head.len().min(80)])
        );

        assert_eq!(raw::send(server.addr, "GET", "/livez", &[], b"").await.status, 200);
    }
}

#[cfg(target_os = "linux")]
#[tokio::test]
#[ignore = "long: waits for the kernel's timeout of 30 s"]
async fn the_inbox_of_a_machine_without_power_is_closed() {
    let server = Server::start(reference()).await;
    let mut inbox = TcpStream::connect(server.addr).await.unwrap();
    inbox.write_all(b"GET /v1/cp/inbox/a HTTP/1.1\r\nHost: localhost\r\n\r\n").await.unwrap();
    inbox.read_u8().await.unwrap();

    // The reader's machine loses power, so it neither acknowledges packets nor closes the
    // connection. This BPF program is `ret #0`, which drops every packet.
    let drop_all = socket2::SockFilter::new(0x06, 0, 0, 0);
    socket2::SockRef::from(&inbox).attach_filter(&[drop_all]).unwrap();

    let receivers = async || {
        let path = "/v1/cp/names/a/messages";
        let response = raw::send(server.addr, "POST", path, &[], br#"{"message":1}"#).await;
        response.json()["receivers"].clone()
    };

    assert_eq!(receivers().await, 1);

    // The kernel gives up on the connection after 30 seconds.
    sleep(Duration::from_secs(40)).await;
    assert_eq!(receivers().await, 0);
}
