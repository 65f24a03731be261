//! A client connection. Every system receives the same requests, in its fastest protocol.

use std::fmt::{self, Display};
use std::future::poll_fn;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{bail, ensure};
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1;
use hyper::header::{CONTENT_TYPE, HOST, TE};
use hyper::{Request, Response, http::request};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::select;

use super::library;
use super::systems::Kind;
use super::zookeeper::{JuteRequest, Session};

pub const OWNER: &str = "10.0.0.5:4000";
const ZOOKEEPER_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum number of names in one request, which is etcd's default limit for a transaction.
pub const BATCH_LEN_MAX: u64 = 128;
pub const LIST_LEN: u64 = 1_000;

/// A mode of Quorate. The other systems are treated like `cp`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    Cp,
    Ap,
}

impl Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Cp => "cp",
            Self::Ap => "ap",
        })
    }
}

/// A kind of request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Work {
    /// Create a name that does not exist.
    Register,
    /// The same, but `ap` does not ask the name's arbiter.
    RegisterUnreserved,
    /// Read a name that exists. Except in `ap`, the read sees all writes that completed before it.
    Lookup,
    /// Remove a name that exists.
    Unregister,
    /// Read all names, of which there must be at most [`LIST_LEN`].
    List,
}

/// The error for a request that an overloaded server has rejected.
#[derive(Debug, thiserror::Error)]
#[error("the server is overloaded")]
pub struct Rejected;

pub enum Connection {
    Http {
        sender: http1::SendRequest<Full<Bytes>>,
        driver: Box<http1::Connection<TokioIo<TcpStream>, Full<Bytes>>>,
    },
    Grpc {
        sender: h2::client::SendRequest<Bytes>,
        driver: Box<h2::client::Connection<TcpStream>>,
    },
    ZooKeeper(Session),
    /// A connection to etcd that other callers use too.
    SharedGrpc(h2::client::SendRequest<Bytes>),
    /// Quorate's Rust client, which other callers may use too.
    Library(quorate_client::Client),
}

impl Connection {
    pub async fn open(kind: Kind, node: SocketAddr) -> anyhow::Result<Self> {
        if kind == Kind::ZooKeeper {
            return Ok(Self::ZooKeeper(Session::open(node).await?));
        }
        let stream = TcpStream::connect(node).await?;
        stream.set_nodelay(true)?;
        if kind == Kind::Etcd {
            let (sender, driver) = h2::client::handshake(stream).await?;
            return Ok(Self::Grpc { sender, driver: Box::new(driver) });
        }
        let (sender, driver) = http1::handshake(TokioIo::new(stream)).await?;
        Ok(Self::Http { sender, driver: Box::new(driver) })
    }

    /// Sends one request. An error means that the request was rejected, or that its outcome is
    /// unknown. Only Quorate uses `mode`.
    pub async fn send(&mut self, mode: Mode, work: Work, name: &str) -> anyhow::Result<()> {
        match self {
            Self::Http { sender, driver } => driven(driver, http(sender, mode, work, name)).await,
            Self::Grpc { sender, driver } => driven(driver, etcd(sender, work, name)).await,
            Self::SharedGrpc(sender) => {
                poll_fn(|cx| sender.poll_ready(cx)).await?;
                etcd(sender, work, name).await
            }
            Self::Library(client) => library::call(client, work, name).await,
            Self::ZooKeeper(session) => zookeeper(session, work, name).await,
        }
    }

    /// Sends a `PUT` to Quorate, and returns the response regardless of its status.
    pub async fn put(&mut self, path: &str, body: &str) -> anyhow::Result<Response<Bytes>> {
        let Self::Http { sender, driver } = self else { bail!("the system has no HTTP API") };
        driven(driver, exchange(sender, Request::put(path), body.to_owned())).await
    }

    /// Registers up to [`BATCH_LEN_MAX`] new names in one request.
    pub async fn register_all(&mut self, mode: Mode, names: &[String]) -> anyhow::Result<()> {
        match self {
            Self::Http { sender, driver } => driven(driver, http_batch(sender, mode, names)).await,
            Self::Grpc { sender, driver } => {
                let puts = names.iter().map(|name| field(SUCCESS, &put(name.as_bytes())));
                driven(driver, grpc(sender, "Txn", &puts.collect::<Vec<_>>().concat(), SUCCEEDED))
                    .await
            }
            Self::ZooKeeper(session) => {
                let nodes = names.iter().map(|name| create_node(name)).collect();
                send_zookeeper(session, &[JuteRequest::Multi(nodes)]).await
            }
            Self::SharedGrpc(_) | Self::Library(_) => bail!("a shared client fills no cluster"),
        }
    }
}

/// Sends one HTTP request on a new connection, and parses the response.
pub async fn fetch_json(
    node: SocketAddr,
    request: request::Builder,
    body: &str,
) -> anyhow::Result<serde_json::Value> {
    let (mut sender, driver) =
        http1::handshake(TokioIo::new(TcpStream::connect(node).await?)).await?;
    let response = driven(driver, send_http(&mut sender, request, body.to_owned(), 200)).await?;
    Ok(serde_json::from_str(&response)?)
}

/// Opens a watch of one name at a Quorate node.
pub async fn watch(node: SocketAddr, name: &str) -> anyhow::Result<TcpStream> {
    let mut stream = TcpStream::connect(node).await?;
    let request = format!("GET /v1/cp/watch?name={name} HTTP/1.1\r\nHost: localhost\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut status = [0; 12];
    stream.read_exact(&mut status).await?;
    ensure!(
        status == *b"HTTP/1.1 200",
        "cannot open the watch: {}",
        String::from_utf8_lossy(&status)
    );
    Ok(stream)
}

/// Polls the connection until the response arrives. A separate task would cost two more wake-ups
/// per request.
async fn driven<T, E>(
    connection: impl Future<Output = Result<(), E>>,
    response: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    select! {
        biased;
        response = response => response,
        _ = connection => bail!("the server closed the connection"),
    }
}

async fn http(
    sender: &mut http1::SendRequest<Full<Bytes>>,
    mode: Mode,
    work: Work,
    name: &str,
) -> anyhow::Result<()> {
    let path = format!("/v1/{mode}/names/{name}");
    let owner = || format!("{{\"owner\":\"{OWNER}\"}}");
    let (request, body, expected) = match work {
        Work::Register => (Request::put(path), owner(), 201),
        Work::RegisterUnreserved => (Request::put(path + "?reserve=false"), owner(), 201),
        Work::Lookup => (Request::get(path), String::new(), 200),
        Work::Unregister => (Request::delete(path), String::new(), 200),
        Work::List => {
            let path = format!("/v1/{mode}/names?prefix=service-&limit={LIST_LEN}");
            (Request::get(path), String::new(), 200)
        }
    };
    send_http(sender, request, body, expected).await?;
    Ok(())
}

async fn http_batch(
    sender: &mut http1::SendRequest<Full<Bytes>>,
    mode: Mode,
    names: &[String],
) -> anyhow::Result<()> {
    let command = |name| format!("{{\"register\":{{\"name\":\"{name}\",\"owner\":\"{OWNER}\"}}}}");
    let body =
        format!("{{\"commands\":[{}]}}", names.iter().map(command).collect::<Vec<_>>().join(","));
    let response =
        send_http(sender, Request::post(format!("/v1/{mode}/batch?timeout_ms=30000")), body, 200)
            .await?;
    let registered = response.matches("\"status\":201").count();
    ensure!(registered == names.len(), "{registered} of {} names were registered", names.len());
    Ok(())
}

async fn send_http(
    sender: &mut http1::SendRequest<Full<Bytes>>,
    request: request::Builder,
    body: String,
    expected: u16,
) -> anyhow::Result<String> {
    let response = exchange(sender, request, body).await?;
    let status = response.status();
    let body = String::from_utf8(response.into_body().into())?;
    ensure!(status != 429, Rejected);
    ensure!(status == expected, "{status}: {body}");
    Ok(body)
}

async fn exchange(
    sender: &mut http1::SendRequest<Full<Bytes>>,
    request: request::Builder,
    body: String,
) -> anyhow::Result<Response<Bytes>> {
    let request = request.header(HOST, "localhost").body(Full::new(Bytes::from(body)))?;
    let (head, body) = sender.send_request(request).await?.into_parts();
    Ok(Response::from_parts(head, body.collect().await?.to_bytes()))
}

async fn etcd(
    sender: &mut h2::client::SendRequest<Bytes>,
    work: Work,
    name: &str,
) -> anyhow::Result<()> {
    let (method, message, expected) = match work {
        Work::Register | Work::RegisterUnreserved => ("Txn", create(name.as_bytes()), SUCCEEDED),
        Work::Lookup => ("Range", field(KEY, name.as_bytes()), KEY_VALUES),
        Work::Unregister => ("DeleteRange", field(KEY, name.as_bytes()), DELETED),
        Work::List => {
            let range = [field(KEY, b"service-"), field(RANGE_END, b"service.")];
            ("Range", range.concat(), KEY_VALUES)
        }
    };
    grpc(sender, method, &message, expected).await
}

/// Sends a request to etcd. It has succeeded if the first byte after the response's header is
/// `expected`.
async fn grpc(
    sender: &mut h2::client::SendRequest<Bytes>,
    method: &str,
    message: &[u8],
    expected: u8,
) -> anyhow::Result<()> {
    let request = Request::post(format!("http://etcd/etcdserverpb.KV/{method}"));
    let request =
        request.header(CONTENT_TYPE, "application/grpc").header(TE, "trailers").body(())?;
    let (response, mut body) = sender.send_request(request, false)?;
    // The gRPC prefix: not compressed, then the length.
    let frame = [&[0][..], &u32::try_from(message.len())?.to_be_bytes(), message].concat();
    body.send_data(frame.into(), true)?;
    let (head, mut response) = response.await?.into_parts();
    ensure!(head.headers.get("grpc-status").is_none_or(|it| it != RESOURCE_EXHAUSTED), Rejected);
    let mut received = Vec::new();
    while let Some(piece) = response.data().await {
        let piece = piece?;
        response.flow_control().release_capacity(piece.len())?;
        received.extend(piece);
    }
    let trailers = response.trailers().await?;
    let header_len = received.get(6).copied().unwrap_or_default();
    let found = received
        .get(7 + usize::from(header_len)..)
        .is_some_and(|rest| rest.first() == Some(&expected));
    ensure!(found, "the request failed: {trailers:?}");
    Ok(())
}

/// The gRPC status that corresponds to 429.
const RESOURCE_EXHAUSTED: &str = "8";

/// Protobuf field numbers from etcd's `rpc.proto`, and the tags of some response fields.
pub const KEY: u8 = 1;
const RANGE_END: u8 = 2;
const SUCCESS: u8 = 2;
const SUCCEEDED: u8 = 2 << 3;
const DELETED: u8 = 2 << 3;
const KEY_VALUES: u8 = 2 << 3 | 2;

/// Encodes a protobuf field with a short string or nested message.
pub fn field(number: u8, content: &[u8]) -> Vec<u8> {
    [&[number << 3 | 2, content.len() as u8], content].concat()
}

/// Returns a `TxnRequest`: if the key's create revision is 0, put it.
fn create(key: &[u8]) -> Vec<u8> {
    let compare = [&[2 << 3, 1][..], &field(3, key), &[5 << 3, 0]].concat();
    [field(1, &compare), field(SUCCESS, &put(key))].concat()
}

/// Returns a `RequestOp` that puts a key.
fn put(key: &[u8]) -> Vec<u8> {
    field(2, &[field(KEY, key), field(2, OWNER.as_bytes())].concat())
}

async fn zookeeper(session: &mut Session, work: Work, name: &str) -> anyhow::Result<()> {
    let path = format!("/{name}");
    let requests = match work {
        Work::Register | Work::RegisterUnreserved => vec![create_node(name)],
        // Without the first request, a server may return stale data.
        Work::Lookup => vec![JuteRequest::Sync { path: path.clone() }, JuteRequest::Get { path }],
        Work::Unregister => vec![JuteRequest::Delete { path }],
        Work::List => bail!("lists are not measured in ZooKeeper"),
    };
    send_zookeeper(session, &requests).await
}

fn create_node(name: &str) -> JuteRequest {
    JuteRequest::Create { path: format!("/{name}"), data: OWNER.to_owned() }
}

async fn send_zookeeper(session: &mut Session, requests: &[JuteRequest]) -> anyhow::Result<()> {
    tokio::time::timeout(ZOOKEEPER_TIMEOUT, session.send_all(requests)).await?
}
