//! The sockets of one process, which implement the network traits of the node and the client.

use std::future::{pending, poll_fn};
use std::io::{self, IoSlice};
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use async_trait::async_trait;
use quorate_resolver::{Host, NameService};
use quorate_server::internals::env::{
    BoundAddress, ClientListener, ClientStream, IncomingStream, ReadHalf, StreamListener,
    Transport, WriteHalf,
};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::sleep;

use super::lock;
use super::network::{EndId, NameServers, Network};

/// The interval between connection attempts while the other machine does not respond.
const NEXT_ATTEMPT_AFTER: Duration = Duration::from_millis(250);

/// The network as one process sees it.
#[derive(Clone)]
pub struct Sockets {
    pub network: Arc<Mutex<Network>>,
    pub ip: IpAddr,
    /// Once the process has exited, its sockets are closed, and a new process may be using its
    /// port.
    pub is_alive: Arc<AtomicBool>,
}

impl Sockets {
    pub async fn dial(&self, to: SocketAddr, is_between_peers: bool) -> io::Result<Socket> {
        loop {
            let round_trip_ms = {
                let mut network = lock(&self.network);
                let there = to.ip();
                let route = network.route(self.ip, there);
                let passes = !route.drops_new_connections
                    && !route.blocks_ports
                    && network.passes(self.ip, there)
                    && network.passes(there, self.ip);
                passes.then(|| {
                    network.latency_ms(self.ip, there) + network.latency_ms(there, self.ip)
                })
            };
            sleep(round_trip_ms.map_or(NEXT_ATTEMPT_AFTER, Duration::from_millis)).await;
            if !self.is_alive.load(Ordering::Relaxed) {
                return pending().await;
            }
            let mut network = lock(&self.network);
            if round_trip_ms.is_some() && !network.silent.contains(&to.ip()) {
                return Ok(self.socket(network.connect(self.ip, to, is_between_peers)?));
            }
        }
    }

    fn look_up(&self, name: &str) -> io::Result<Vec<SocketAddr>> {
        let (host, port) = name.rsplit_once(':').unwrap_or_default();
        let port = port.parse().map_err(io::Error::other)?;
        let network = lock(&self.network);
        let ips = match network.hosts.get(host) {
            Some(ip) => vec![*ip],
            None => network.dns.get(&self.ip).cloned().unwrap_or_default(),
        };
        Ok(ips.into_iter().map(|ip| SocketAddr::new(ip, port)).collect())
    }

    fn socket(&self, end: EndId) -> Socket {
        Socket { network: self.network.clone(), end }
    }

    fn port(&self, mut at: SocketAddr) -> io::Result<Port> {
        if at.ip().is_unspecified() {
            at.set_ip(self.ip);
        }
        let at = lock(&self.network).listen(at)?;
        Ok(Port { sockets: self.clone(), at })
    }
}

#[async_trait]
impl Transport for Sockets {
    async fn listen(&self, at: SocketAddr) -> io::Result<Box<dyn ClientListener>> {
        Ok(Box::new(self.port(at)?))
    }

    async fn bind(&self, at: SocketAddr) -> io::Result<BoundAddress> {
        let port = self.port(at)?;
        Ok(BoundAddress {
            at: SocketAddr::new(at.ip(), port.at.port()),
            streams: Arc::new(tokio::sync::Mutex::new(port)),
        })
    }

    fn name_service(&self) -> Arc<dyn NameService> {
        Arc::new(self.clone())
    }

    async fn connect(&self, to: &[SocketAddr]) -> io::Result<(SocketAddr, (ReadHalf, WriteHalf))> {
        Ok((to[0], self.dial(to[0], true).await?.split()))
    }
}

impl NameService for Sockets {
    fn start_lookup(&self, host: Host) {
        let state = lock(&self.network).name_servers;
        let (seconds, succeeds) = match state {
            NameServers::Working => return host.end_lookup(self.look_up(&host.name)),
            NameServers::FirstIsSilent => (5, true),
            NameServers::AllAreSilent => (10, false),
            NameServers::Failing => (0, false),
        };
        let sockets = self.clone();
        let blocking = host.known().is_empty().then(|| BlockingLookup::begin(self.clone()));
        tokio::spawn(async move {
            sleep(Duration::from_secs(seconds)).await;
            drop(blocking);
            host.end_lookup(match succeeds {
                true => sockets.look_up(&host.name),
                false => Err(io::Error::other("temporary failure in name resolution")),
            });
        });
    }
}

/// A lookup that counts in [`Network::blocking_lookups`] until it or its process ends.
struct BlockingLookup(Sockets);

impl BlockingLookup {
    fn begin(sockets: Sockets) -> Self {
        let lookup = Self(sockets);
        lookup.change_count(|count| *count += 1);
        lookup
    }

    fn change_count(&self, change: fn(&mut usize)) {
        let mut network = lock(&self.0.network);
        change(network.blocking_lookups.entry(self.0.ip).or_default());
        network.trace.mark_change();
    }
}

impl Drop for BlockingLookup {
    fn drop(&mut self) {
        self.change_count(|count| *count -= 1);
    }
}

impl std::fmt::Debug for Sockets {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Sockets({})", self.ip)
    }
}

/// A listening port.
struct Port {
    sockets: Sockets,
    at: SocketAddr,
}

impl ClientListener for Port {
    fn address(&self) -> io::Result<SocketAddr> {
        Ok(self.at)
    }

    fn poll_accept(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<Box<dyn ClientStream>>> {
        let (end, _) = ready!(lock(&self.sockets.network).poll_accept(self.at, context));
        Poll::Ready(Ok(Box::new(self.sockets.socket(end))))
    }
}

#[async_trait]
impl StreamListener for Port {
    async fn accept(&mut self) -> io::Result<IncomingStream> {
        let (end, from) =
            poll_fn(|context| lock(&self.sockets.network).poll_accept(self.at, context)).await;
        let (reader, writer) = self.sockets.socket(end).split();
        Ok(IncomingStream { reader, writer, from: SocketAddr::new(from, end as u16) })
    }
}

impl Drop for Port {
    fn drop(&mut self) {
        if self.sockets.is_alive.load(Ordering::Relaxed) {
            lock(&self.sockets.network).stop_listening(self.at);
        }
    }
}

/// One end of a connection.
pub struct Socket {
    network: Arc<Mutex<Network>>,
    end: EndId,
}

/// One half of a socket. As in tokio, dropping the write half sends EOF to the other end.
struct Half {
    socket: Arc<Socket>,
    writes: bool,
}

impl Socket {
    fn split(self) -> (ReadHalf, WriteHalf) {
        let socket = Arc::new(self);
        (
            Box::new(Half { socket: socket.clone(), writes: false }),
            Box::new(Half { socket, writes: true }),
        )
    }

    fn socket(&self) -> &Self {
        self
    }
}

impl Half {
    fn socket(&self) -> &Socket {
        &self.socket
    }
}

macro_rules! impl_stream {
    ($($type:ty),*) => {$(
        impl AsyncRead for $type {
            fn poll_read(
                self: Pin<&mut Self>,
                cx: &mut Context<'_>,
                buffer: &mut ReadBuf<'_>,
            ) -> Poll<io::Result<()>> {
                let mut network = lock(&self.socket().network);
                let end = self.socket().end;
                network.poll_peek(end, cx, buffer).map_ok(|len| network.consume(end, len))
            }
        }

        impl AsyncWrite for $type {
            fn poll_write(
                self: Pin<&mut Self>,
                cx: &mut Context<'_>,
                bytes: &[u8],
            ) -> Poll<io::Result<usize>> {
                lock(&self.socket().network).poll_write(self.socket().end, cx, bytes)
            }

            fn poll_write_vectored(
                self: Pin<&mut Self>,
                cx: &mut Context<'_>,
                slices: &[IoSlice<'_>],
            ) -> Poll<io::Result<usize>> {
                let bytes = slices.iter().map(|slice| &**slice).collect::<Vec<_>>().concat();
                self.poll_write(cx, &bytes)
            }

            fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
                Poll::Ready(Ok(()))
            }

            fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
                lock(&self.socket().network).finish(self.socket().end);
                Poll::Ready(Ok(()))
            }
        }
    )*};
}

impl_stream!(Socket, Half);

impl ClientStream for Socket {
    fn client_ip(&self) -> Option<IpAddr> {
        Some(lock(&self.network).other_machine(self.end))
    }

    fn poll_peek(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        lock(&self.network).poll_peek(self.end, context, buffer).map_ok(drop)
    }

    fn reset(self: Box<Self>) {
        lock(&self.network).reset(self.end);
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        lock(&self.network).close(self.end);
    }
}

impl Drop for Half {
    fn drop(&mut self) {
        if self.writes {
            lock(&self.socket.network).finish(self.socket.end);
        }
    }
}

impl std::fmt::Debug for Socket {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Socket({})", self.end)
    }
}
