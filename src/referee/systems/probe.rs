//! Tests whether a link between two network namespaces works, so that the referee knows that a
//! fault has really begun or ended.
//!
//! The referee opens sockets of its own at both ends of the link, and tries two things at the same
//! time: a TCP connection, and a UDP datagram that the remote end echoes. Both need both directions
//! of the link. Because the referee owns the remote socket too, it also sees a datagram whose echo
//! is lost. That reveals a link that works in only one direction.

use std::io;
use std::net::{self, Ipv4Addr, SocketAddr};

use anyhow::Context;
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};
use tokio::time::{Instant, timeout_at};

use super::namespace::NetworkNamespace;

/// Number of datagrams per probe. One is not enough, because a busy machine may lose a datagram.
const DATAGRAMS: u32 = 4;
/// The content of each datagram.
const PAYLOAD: &[u8] = b"quorate?";
/// The port number that makes the kernel choose a free port.
const ANY_PORT: u16 = 0;

/// The findings of one probe.
pub struct LinkFindings {
    /// True if the TCP connection was established.
    pub is_connected: bool,
    /// True if the echo of a datagram came back.
    pub is_echoed: bool,
    /// True if a datagram arrived at the remote end, whether or not its echo came back.
    pub is_heard: bool,
}

/// Probes the link from `local` to `remote`. If the link is broken, this takes until the deadline.
pub async fn probe(
    local: ProbeSockets,
    remote: ProbeSockets,
    deadline: Instant,
) -> io::Result<LinkFindings> {
    let udp_target = remote.udp.local_addr()?;
    let tcp_target = remote.listener.local_addr()?;

    // The kernel completes the handshake for the listener, so nothing has to accept the connection.
    let over_tcp = connect(local.connector, local.addr, tcp_target, deadline);

    let mut is_heard = false;
    let over_udp = async {
        tokio::select! {
            is_echoed = ping(&local.udp, udp_target, deadline) => is_echoed,
            () = echo(&remote.udp, deadline, &mut is_heard) => false,
        }
    };

    let (connection, is_echoed) = tokio::join!(over_tcp, over_udp);
    Ok(LinkFindings { is_connected: connection.is_some(), is_echoed, is_heard })
}

/// Returns a connection, or `None` if it cannot be established before the deadline.
async fn connect(
    socket: TcpSocket,
    source: Ipv4Addr,
    target: SocketAddr,
    deadline: Instant,
) -> Option<TcpStream> {
    socket.bind((source, ANY_PORT).into()).ok()?;
    let connected = timeout_at(deadline, socket.connect(target)).await.ok()?;
    connected.ok()
}

/// Sends datagrams until one is echoed. Returns false if no echo arrives before the deadline.
async fn ping(socket: &UdpSocket, target: SocketAddr, deadline: Instant) -> bool {
    let mut buffer = [0; PAYLOAD.len()];
    for datagrams_left in (1..=DATAGRAMS).rev() {
        // A send error, such as a missing route, counts as a lost datagram.
        let _ = socket.send_to(PAYLOAD, target).await;

        // The remaining datagrams share the remaining time equally.
        let now = Instant::now();
        let next_send = now + deadline.saturating_duration_since(now) / datagrams_left;
        if let Ok(Ok(_)) = timeout_at(next_send, socket.recv_from(&mut buffer)).await {
            return true;
        }
    }
    false
}

/// Echoes datagrams until the deadline. The caller cancels this function when an echo has come
/// back, so it reports through `is_heard` instead of a return value.
async fn echo(socket: &UdpSocket, deadline: Instant, is_heard: &mut bool) {
    let mut buffer = [0; PAYLOAD.len()];
    while let Ok(Ok((_, sender))) = timeout_at(deadline, socket.recv_from(&mut buffer)).await {
        *is_heard = true;
        let _ = socket.send_to(&buffer, sender).await;
    }
}

/// The sockets at one end of a link.
pub struct ProbeSockets {
    addr: Ipv4Addr,
    udp: UdpSocket,
    /// The TCP socket that is used if this is the remote end.
    listener: TcpListener,
    /// The TCP socket that is used if this is the local end.
    connector: TcpSocket,
}

impl ProbeSockets {
    /// Opens the sockets in the namespace that has the address `addr`.
    pub async fn open(namespace: &NetworkNamespace, addr: Ipv4Addr) -> anyhow::Result<Self> {
        // `run` blocks until its thread in the namespace has finished.
        let namespace = namespace.clone();
        let opening = tokio::task::spawn_blocking(move || namespace.run(move || open_here(addr)));
        let sockets = opening.await?.context("cannot create the sockets for a probe")?;

        Ok(Self {
            addr,
            udp: UdpSocket::from_std(sockets.udp)?,
            listener: TcpListener::from_std(sockets.listener)?,
            connector: sockets.connector,
        })
    }
}

/// Sockets that are not registered with Tokio yet, because the thread that opens them in the
/// namespace has no runtime.
struct UnregisteredSockets {
    udp: net::UdpSocket,
    listener: net::TcpListener,
    connector: TcpSocket,
}

/// Opens the sockets in the namespace of the calling thread.
fn open_here(addr: Ipv4Addr) -> io::Result<UnregisteredSockets> {
    let udp = net::UdpSocket::bind((addr, ANY_PORT))?;
    let listener = net::TcpListener::bind((addr, ANY_PORT))?;
    udp.set_nonblocking(true)?;
    listener.set_nonblocking(true)?;
    Ok(UnregisteredSockets { udp, listener, connector: TcpSocket::new_v4()? })
}
