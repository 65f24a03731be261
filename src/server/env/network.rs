//! The traits through which a node uses the network, and their implementation with TCP.
//!
//! A node has two ports, which a [`Transport`] opens. The simulation has its own transport.
//!
//! | port | opened by | accepts with | a connection is |
//! |---|---|---|---|
//! | HTTP clients | [`Transport::listen`] | [`ClientListener`] | a [`ClientStream`] |
//! | other nodes (*peers*) | [`Transport::bind`] | [`StreamListener`] | an [`IncomingStream`] |
//!
//! [`SystemTransport`] also sets socket options, because TCP's defaults do not suit a cluster. The
//! options for peers make a dead connection fail within seconds instead of minutes. Those for
//! clients mainly bound the kernel's buffers, which count against the node's memory.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use async_trait::async_trait;
use quorate_resolver::{NameService, SystemNameService};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::task::JoinSet;
use tokio::time::timeout;

pub type ReadHalf = Box<dyn AsyncRead + Send + Unpin>;
pub type WriteHalf = Box<dyn AsyncWrite + Send + Unpin>;

/// A network: the real one, or one that a test simulates.
#[async_trait]
pub trait Transport: Send + Sync + 'static {
    /// Listens for HTTP clients. Port 0 picks a free port.
    async fn listen(&self, at: SocketAddr) -> io::Result<Box<dyn ClientListener>>;

    /// Listens for peers. Port 0 picks a free port.
    async fn bind(&self, at: SocketAddr) -> io::Result<BoundAddress>;

    /// Returns the source of the addresses of host names.
    fn name_service(&self) -> Arc<dyn NameService>;

    /// Opens a stream to one of these addresses, preferably the first. Returns the address too.
    async fn connect(&self, to: &[SocketAddr]) -> io::Result<(SocketAddr, (ReadHalf, WriteHalf))>;

    /// Returns how many streams and files may be open at the same time.
    fn descriptors_max(&self) -> usize {
        usize::MAX
    }
}

/// An address that a node listens on. Clones share the socket, and only one accepts streams.
#[derive(Clone)]
pub struct BoundAddress {
    /// The actual address, with the port that was picked for port 0.
    pub at: SocketAddr,
    pub streams: Arc<tokio::sync::Mutex<dyn StreamListener>>,
}

/// An incoming stream on the peer port.
pub struct IncomingStream {
    pub reader: ReadHalf,
    pub writer: WriteHalf,
    pub from: SocketAddr,
}

/// The port on which a node accepts its peers.
#[async_trait]
pub trait StreamListener: Send {
    async fn accept(&mut self) -> io::Result<IncomingStream>;
}

/// The port of the HTTP API.
pub trait ClientListener: Send {
    fn address(&self) -> io::Result<SocketAddr>;

    fn poll_accept(&mut self, context: &mut Context<'_>)
    -> Poll<io::Result<Box<dyn ClientStream>>>;
}

/// A connection from an HTTP client.
pub trait ClientStream: AsyncRead + AsyncWrite + Send + Unpin {
    /// Returns the client's address, unless the connection has broken.
    fn client_ip(&self) -> Option<IpAddr>;

    /// Reads bytes, and leaves them in the stream.
    fn poll_peek(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>>;

    /// Closes the stream, and drops what has not been sent yet.
    fn reset(self: Box<Self>);
}

/// The operating system's TCP.
#[derive(Debug)]
pub struct SystemTransport;

/// The time after which a connection is closed if the peer does not acknowledge data, or accepts
/// none. After a partition heals, TCP's backoff could otherwise stall the connection for as long as
/// the partition lasted.
#[cfg(target_os = "linux")]
const PEER_TIMEOUT: Duration = Duration::from_secs(2);

/// The time after which a client's connection is closed if data stays unacknowledged. Watches and
/// inboxes send heartbeats, so this closes them when the client's machine has lost power. TCP would
/// otherwise keep them for a quarter of an hour.
#[cfg(target_os = "linux")]
const CLIENT_TIMEOUT: Duration = Duration::from_secs(30);

/// The idle time before the first TCP keep-alive probe, and the interval between probes. A peer or
/// a firewall may drop an idle connection silently, and the next election relies on those
/// connections (protocol C19).
const KEEPALIVE_AFTER: Duration = Duration::from_secs(5);
const KEEPALIVE_PERIOD: Duration = Duration::from_secs(2);

/// The time after which another connection attempt starts. TCP retransmits a lost SYN only after
/// one second, and then after two more.
const NEXT_ATTEMPT_AFTER: Duration = Duration::from_millis(250);

/// Maximum number of concurrent attempts of one [`Transport::connect`].
const CONNECT_ATTEMPTS_MAX: usize = 8;

/// The kernel's receive buffer for one client, which Linux doubles. By default it would grow to
/// megabytes, which are charged to this node's cgroup.
const RECEIVE_BUFFER_LEN: u32 = 32 * 1024;

/// The bytes that the kernel queues for one client, beyond those that are in flight.
#[cfg(target_os = "linux")]
const UNSENT_BYTES_MAX: u32 = 16 * 1024;

/// Maximum number of connections that wait to be accepted.
const ACCEPT_QUEUE_LEN: u32 = 1_024;

#[async_trait]
impl Transport for SystemTransport {
    async fn listen(&self, at: SocketAddr) -> io::Result<Box<dyn ClientListener>> {
        let socket = bound_socket(at)?;
        socket.set_recv_buffer_size(RECEIVE_BUFFER_LEN)?;
        Ok(socket.listen(ACCEPT_QUEUE_LEN)?.into())
    }

    fn descriptors_max(&self) -> usize {
        let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
        limit.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX)
    }

    async fn bind(&self, at: SocketAddr) -> io::Result<BoundAddress> {
        let listener = bound_socket(at)?.listen(ACCEPT_QUEUE_LEN)?;
        Ok(BoundAddress {
            at: listener.local_addr()?,
            streams: Arc::new(tokio::sync::Mutex::new(SystemListener(listener))),
        })
    }

    fn name_service(&self) -> Arc<dyn NameService> {
        Arc::new(SystemNameService)
    }

    /// Starts new attempts until one completes, even if the name has only one address, so that a
    /// link returns quickly after a partition. The client library tries each address only once,
    /// because a client can fail over to another server.
    async fn connect(&self, to: &[SocketAddr]) -> io::Result<(SocketAddr, (ReadHalf, WriteHalf))> {
        let mut addresses = to.to_vec();
        let mut attempts = JoinSet::new();
        loop {
            // Attempts pile up during a partition, and each one holds a descriptor.
            if attempts.len() == CONNECT_ATTEMPTS_MAX {
                attempts.shutdown().await;
            }

            // The first address may be unresponsive, so the next attempt begins with another one.
            let candidates = addresses.clone();
            addresses.rotate_left(1);
            attempts.spawn(async move { TcpStream::connect(&candidates[..]).await });

            // The first attempt that completes decides, even if it has failed. Returning drops the
            // set, which cancels the other attempts.
            if let Ok(Some(joined)) = timeout(NEXT_ATTEMPT_AFTER, attempts.join_next()).await {
                let connected = joined.map_err(io::Error::other)?;
                let stream = connected?;
                return Ok((stream.peer_addr()?, tune_and_split(stream)?));
            }
        }
    }
}

fn bound_socket(at: SocketAddr) -> io::Result<TcpSocket> {
    let socket = if at.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };

    // Let a restarted node bind its port while old connections are still in TIME_WAIT.
    socket.set_reuseaddr(true)?;
    socket.bind(at)?;
    Ok(socket)
}

/// Sets the socket options for a peer, and splits the connection into its two directions.
fn tune_and_split(stream: TcpStream) -> io::Result<(ReadHalf, WriteHalf)> {
    stream.set_nodelay(true)?;

    // Notice a silent peer both while the connection is idle and while data is in flight.
    let socket = SockRef::from(&stream);
    let keepalive = TcpKeepalive::new().with_time(KEEPALIVE_AFTER).with_interval(KEEPALIVE_PERIOD);
    socket.set_tcp_keepalive(&keepalive)?;
    #[cfg(target_os = "linux")]
    socket.set_tcp_user_timeout(Some(PEER_TIMEOUT))?;

    // Retransmit a lost packet at constant intervals. Pings are too sparse to trigger TCP's fast
    // retransmit, and three rounds of exponential backoff would get a peer marked as down. Ignore
    // errors, because some sandboxes lack this option.
    #[cfg(target_os = "linux")]
    let _ = socket.set_tcp_thin_linear_timeouts(true);

    let (reader, writer) = stream.into_split();
    Ok((Box::new(reader), Box::new(writer)))
}

/// The peer port of [`SystemTransport`].
struct SystemListener(TcpListener);

#[async_trait]
impl StreamListener for SystemListener {
    async fn accept(&mut self) -> io::Result<IncomingStream> {
        let (stream, from) = self.0.accept().await?;
        let (reader, writer) = tune_and_split(stream)?;
        Ok(IncomingStream { reader, writer, from })
    }
}

impl ClientListener for TcpListener {
    fn address(&self) -> io::Result<SocketAddr> {
        self.local_addr()
    }

    fn poll_accept(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<Box<dyn ClientStream>>> {
        TcpListener::poll_accept(self, context).map_ok(|(stream, _)| {
            tune_client_connection(&stream);
            Box::new(stream) as Box<dyn ClientStream>
        })
    }
}

/// Sets the socket options for a client. The connection also works without them, so errors are
/// ignored.
fn tune_client_connection(stream: &TcpStream) {
    // Responses are written whole, so Nagle's algorithm would only delay them.
    let _ = stream.set_nodelay(true);

    // Without this limit, the kernel would buffer megabytes for a client that does not read, and
    // charge them to this node's cgroup.
    #[cfg(target_os = "linux")]
    let _ = SockRef::from(stream).set_tcp_notsent_lowat(UNSENT_BYTES_MAX);

    #[cfg(target_os = "linux")]
    let _ = SockRef::from(stream).set_tcp_user_timeout(Some(CLIENT_TIMEOUT));
}

impl From<TcpListener> for Box<dyn ClientListener> {
    fn from(listener: TcpListener) -> Self {
        Box::new(listener)
    }
}

impl ClientStream for TcpStream {
    fn client_ip(&self) -> Option<IpAddr> {
        self.peer_addr().ok().map(|address| address.ip().to_canonical())
    }

    fn poll_peek(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        TcpStream::poll_peek(self, context, buffer).map_ok(drop)
    }

    fn reset(self: Box<Self>) {
        // With a linger time of zero, closing the socket sends a reset and frees its buffers.
        let _ = SockRef::from(&*self).set_linger(Some(Duration::ZERO));
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[tokio::test]
    async fn c19_the_kernel_gives_up_an_idle_connection_to_a_silent_peer_within_7_s() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let socket = SockRef::from(&stream).try_clone().unwrap();
        let _halves = tune_and_split(stream).unwrap();
        assert!(socket.keepalive().unwrap());

        // When the second probe is due, Linux closes the connection if the user timeout has passed.
        let second_probe =
            socket.tcp_keepalive_time().unwrap() + socket.tcp_keepalive_interval().unwrap();
        assert!(second_probe <= Duration::from_secs(7), "{second_probe:?}");
        assert!(socket.tcp_user_timeout().unwrap().is_some_and(|timeout| timeout <= second_probe));
    }
}
