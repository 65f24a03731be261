//! Serves DNS over UDP and TCP, at one port. The [`Zone`] computes the responses.
//!
//! One task receives all datagrams, and responds to most of them immediately. A query that has to
//! wait, for the catalog or for a host lookup, is *deferred* to a task of its own, so that it does
//! not delay the others. Each TCP connection has its own task.

use std::io;
use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use socket2::{Domain, SockRef, Socket, Type};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::datagram::{self, ReturnPath};
use super::zone::{Attempt, DATAGRAM_LEN_MAX, Protocol, Zone};
use crate::listener::{Activity, Admission, Connections, accept, listen_with};

/// The time that a client has to send its next query and read the response.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of attempts to bind port 0. The free UDP port that the kernel chooses may be taken
/// for TCP.
const BIND_ATTEMPTS: usize = 20;
/// Maximum number of datagrams that wait for lookups or loads. Further ones get what is known.
const DEFERRED_MAX: usize = 256;

/// The two sockets of one address.
#[derive(Debug)]
pub(crate) struct DnsSockets {
    udp: UdpSocket,
    tcp: TcpListener,
    address: SocketAddr,
}

impl DnsSockets {
    /// Opens `wanted`, which is one of `all` the addresses at which the agent serves DNS.
    pub fn bind(wanted: SocketAddr, all: &[SocketAddr]) -> io::Result<Self> {
        // `[::]` also serves IPv4, unless it would collide with an IPv4 address at the same port.
        let only_v6 = all.iter().any(|other| other.is_ipv4() && other.port() == wanted.port());

        let mut attempts_left = if wanted.port() == 0 { BIND_ATTEMPTS } else { 1 };
        loop {
            let udp = bind_udp(wanted, only_v6)?;
            let address = udp.local_addr()?;
            attempts_left -= 1;
            match bind_tcp(address, only_v6) {
                Ok(tcp) => return Ok(Self { udp, tcp, address }),
                Err(error) if attempts_left == 0 => return Err(error),
                Err(_) => {}
            }
        }
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Responds to queries forever.
    pub async fn serve(self, zone: Arc<Zone>, connections_max: usize) {
        let connections =
            accept(self.tcp, Connections::new(connections_max), |stream, admission| {
                serve_connection(stream, admission, zone.clone())
            });
        tokio::join!(serve_datagrams(Arc::new(self.udp), &zone), connections);
    }
}

fn bind_udp(address: SocketAddr, only_v6: bool) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, None)?;
    if address.is_ipv6() {
        socket.set_only_v6(only_v6)?;
    }
    if address.ip().is_unspecified() {
        datagram::report_destinations(&socket, address.is_ipv4())?;
    }

    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    UdpSocket::from_std(socket.into())
}

fn bind_tcp(address: SocketAddr, only_v6: bool) -> io::Result<TcpListener> {
    if address.is_ipv4() {
        return listen_with(TcpSocket::new_v4()?, address);
    }
    let socket = TcpSocket::new_v6()?;
    SockRef::from(&socket).set_only_v6(only_v6)?;
    listen_with(socket, address)
}

async fn serve_datagrams(socket: Arc<UdpSocket>, zone: &Arc<Zone>) {
    let mut buffer = vec![0; usize::from(DATAGRAM_LEN_MAX)];
    let mut deferred = JoinSet::new();
    loop {
        // An error affects only one client, which will retry.
        let Ok((len, path)) = datagram::receive(&socket, &mut buffer).await else { continue };
        let query = &buffer[..len];

        // Finished tasks count towards the limit until they are joined.
        while deferred.try_join_next().is_some() {}
        let may_defer = deferred.len() < DEFERRED_MAX;

        // All datagrams share this task, so a query that triggers a parser panic must not kill it.
        let attempt =
            catch_unwind(AssertUnwindSafe(|| zone.try_respond(query, Protocol::Udp, may_defer)));
        match attempt {
            Ok(Attempt::Response(response)) => {
                let _ = datagram::send(&socket, &response, &path).await;
            }
            Ok(Attempt::Resolving(_) | Attempt::Loading(_)) => {
                deferred.spawn(respond_later(socket.clone(), zone.clone(), query.to_vec(), path));
            }
            Ok(Attempt::Ignored) | Err(_) => {}
        }
    }
}

async fn respond_later(socket: Arc<UdpSocket>, zone: Arc<Zone>, query: Vec<u8>, path: ReturnPath) {
    if let Some(response) = zone.respond(&query, Protocol::Udp).await {
        let _ = datagram::send(&socket, &response, &path).await;
    }
}

/// Serves the queries of a connection, until one fails or times out.
async fn serve_connection(mut stream: TcpStream, admission: Arc<Admission>, zone: Arc<Zone>) {
    while let Ok(Ok(())) = timeout(EXCHANGE_TIMEOUT, exchange(&mut stream, &zone)).await {
        admission.begin(Activity::Idle);
        // A client that pipelines its queries must not keep a thread from the others.
        tokio::task::yield_now().await;
    }
}

/// Reads one query, and writes its response. Each message begins with its length (RFC 1035, section
/// 4.2.2).
async fn exchange(stream: &mut TcpStream, zone: &Zone) -> io::Result<()> {
    let len = stream.read_u16().await?;
    if len > DATAGRAM_LEN_MAX {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut query = vec![0; usize::from(len)];
    stream.read_exact(&mut query).await?;

    let response = zone.respond(&query, Protocol::Tcp).await.ok_or(io::ErrorKind::InvalidData)?;
    let framed = [&(response.len() as u16).to_be_bytes(), &response[..]].concat();

    // The write may wait for a slow client, and should not hold the response twice meanwhile.
    drop(response);
    stream.write_all(&framed).await
}
