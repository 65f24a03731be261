//! Streams and datagrams between addresses, and the addresses of host names.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

pub type ReadHalf = Box<dyn AsyncRead + Send + Unpin>;
pub type WriteHalf = Box<dyn AsyncWrite + Send + Unpin>;

/// A network between nodes: the real one, or one that a test simulates.
#[async_trait]
pub trait Transport: Send + Sync + 'static {
    /// Binds streams and datagrams to one address. Port 0 picks a port that is free for both.
    async fn bind(&self, at: SocketAddr) -> io::Result<BoundAddress>;
    /// Opens a stream to a HOST:PORT, whose address is looked up at each call.
    async fn connect(&self, to: &str) -> io::Result<(ReadHalf, WriteHalf)>;
    /// Looks up the address of a HOST:PORT.
    async fn resolve(&self, to: &str) -> io::Result<SocketAddr>;
}

/// An address that a node listens on. Clones share the sockets, and only one accepts streams.
#[derive(Clone)]
pub struct BoundAddress {
    pub at: SocketAddr,
    pub streams: Arc<tokio::sync::Mutex<dyn StreamListener>>,
    pub datagrams: Arc<dyn DatagramSocket>,
}

/// A stream that somebody has opened to this node.
pub struct IncomingStream {
    pub reader: ReadHalf,
    pub writer: WriteHalf,
    pub from: SocketAddr,
}

#[async_trait]
pub trait StreamListener: Send {
    async fn accept(&mut self) -> io::Result<IncomingStream>;
}

#[async_trait]
pub trait DatagramSocket: Send + Sync {
    async fn send_to(&self, payload: &[u8], to: SocketAddr) -> io::Result<()>;
    async fn recv(&self, buffer: &mut [u8]) -> io::Result<usize>;
}

/// The operating system's TCP and UDP.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemTransport;

/// The time after which a connection breaks if the peer does not acknowledge bytes, or takes none.
/// TCP alone would stay silent after a cut for up to as long again as the cut lasted.
#[cfg(target_os = "linux")]
const UNACKNOWLEDGED_TIMEOUT: Duration = Duration::from_secs(2);
/// The time after which an idle connection is checked, and then the time between two checks. The
/// other side may have given up a cut connection without a packet.
const KEEPALIVE_AFTER: Duration = Duration::from_secs(30);
const KEEPALIVE_PERIOD: Duration = Duration::from_secs(5);
/// The time after which another attempt to connect begins. TCP repeats a lost first packet only
/// after one second, and then after two more.
const NEXT_ATTEMPT_AFTER: Duration = Duration::from_millis(250);
const CONNECT_ATTEMPTS_MAX: usize = 8;
/// Ports that are tried in search of one that is free for TCP and for UDP.
const BIND_ATTEMPTS_MAX: usize = 16;

#[async_trait]
impl Transport for SystemTransport {
    async fn bind(&self, at: SocketAddr) -> io::Result<BoundAddress> {
        let mut attempts = 0;
        loop {
            let socket = if at.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
            // A node that is restarted takes its port again, although old connections linger there.
            socket.set_reuseaddr(true)?;
            socket.bind(at)?;
            let listener = socket.listen(1024)?;
            let address = listener.local_addr()?;
            match UdpSocket::bind(address).await {
                Ok(udp) => {
                    let streams = Arc::new(tokio::sync::Mutex::new(SystemListener(listener)));
                    return Ok(BoundAddress { at: address, streams, datagrams: Arc::new(SystemDatagrams(udp)) });
                }
                Err(e) if at.port() == 0 && e.kind() == io::ErrorKind::AddrInUse && attempts < BIND_ATTEMPTS_MAX => {
                    attempts += 1;
                }
                Err(e) => return Err(e),
            }
        }
    }

    async fn connect(&self, name: &str) -> io::Result<(ReadHalf, WriteHalf)> {
        let mut addresses = addresses_of(name).await?;
        let mut attempts = JoinSet::new();
        loop {
            if attempts.len() == CONNECT_ATTEMPTS_MAX {
                attempts.shutdown().await;
            }
            let to = addresses.clone();
            // The first address may be silent, so the next attempt begins with another one.
            addresses.rotate_left(1);
            attempts.spawn(async move { TcpStream::connect(&to[..]).await });
            if let Ok(Some(connected)) = timeout(NEXT_ATTEMPT_AFTER, attempts.join_next()).await {
                let stream = connected.map_err(io::Error::other)??;
                let mut reached = REACHED.lock().unwrap_or_else(PoisonError::into_inner);
                if addresses.len() > 1 && (reached.len() < NAMES_MAX || reached.contains_key(name)) {
                    reached.insert(name.to_owned(), stream.peer_addr()?);
                }
                return split(stream);
            }
        }
    }

    async fn resolve(&self, to: &str) -> io::Result<SocketAddr> {
        Ok(addresses_of(to).await?[0])
    }
}

/// The address at which a stream last reached each name that has several. Datagrams go there too,
/// since they cannot find out which address works.
static REACHED: Mutex<BTreeMap<String, SocketAddr>> = Mutex::new(BTreeMap::new());

/// Returns the addresses of a HOST:PORT, at least one. The one that was last reached comes first.
async fn addresses_of(name: &str) -> io::Result<Vec<SocketAddr>> {
    let mut addresses = tokio::net::lookup_host(name).await?.collect::<Vec<_>>();
    let reached = REACHED.lock().unwrap_or_else(PoisonError::into_inner).get(name).copied();
    addresses.sort_by_key(|address| Some(*address) != reached);
    if addresses.is_empty() { Err(no_address(name)) } else { Ok(addresses) }
}

fn no_address(name: &str) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, format!("{name} has no address"))
}

fn split(stream: TcpStream) -> io::Result<(ReadHalf, WriteHalf)> {
    stream.set_nodelay(true)?;
    let socket = SockRef::from(&stream);
    socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE_AFTER).with_interval(KEEPALIVE_PERIOD))?;
    #[cfg(target_os = "linux")]
    socket.set_tcp_user_timeout(Some(UNACKNOWLEDGED_TIMEOUT))?;
    let (reader, writer) = stream.into_split();
    Ok((Box::new(reader), Box::new(writer)))
}

struct SystemListener(TcpListener);

#[async_trait]
impl StreamListener for SystemListener {
    async fn accept(&mut self) -> io::Result<IncomingStream> {
        let (stream, from) = self.0.accept().await?;
        let (reader, writer) = split(stream)?;
        Ok(IncomingStream { reader, writer, from })
    }
}

struct SystemDatagrams(UdpSocket);

#[async_trait]
impl DatagramSocket for SystemDatagrams {
    async fn send_to(&self, payload: &[u8], to: SocketAddr) -> io::Result<()> {
        self.0.send_to(payload, to).await.map(|_| ())
    }

    async fn recv(&self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.recv_from(buffer).await.map(|(len, _)| len)
    }
}

/// Names that are remembered: more than any cluster has nodes.
const NAMES_MAX: usize = 4_096;
/// The longest time that a datagram waits for the first address of a name.
const FIRST_LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// The addresses of host names for datagrams. If a lookup fails or hangs, the last address counts.
pub struct HostNames {
    transport: Arc<dyn Transport>,
    /// The age at which an address is looked up again, while it is still used.
    age_max: Duration,
    names: Mutex<HashMap<String, HostName>>,
}

struct HostName {
    addr: watch::Sender<Option<SocketAddr>>,
    looked_up: Instant,
    is_looking: bool,
}

impl HostNames {
    pub fn new(transport: Arc<dyn Transport>, age_max: Duration) -> Self {
        Self { transport, age_max, names: Mutex::default() }
    }

    /// Returns the address of a HOST:PORT. Waits only if no lookup has found one yet.
    pub async fn resolve(self: &Arc<Self>, name: &str) -> io::Result<SocketAddr> {
        if let Ok(addr) = name.parse() {
            return Ok(addr);
        }
        let mut addr = self.look_up(name)?;
        if addr.borrow().is_none() {
            let _ = timeout(FIRST_LOOKUP_TIMEOUT, addr.changed()).await;
        }
        let found = *addr.borrow();
        found.ok_or_else(|| no_address(name))
    }

    /// Returns the address of a HOST:PORT if it is known already.
    pub fn known(self: &Arc<Self>, name: &str) -> Option<SocketAddr> {
        name.parse().ok().or_else(|| *self.look_up(name).ok()?.borrow())
    }

    /// Returns the last address of a name, and starts a lookup if one is due and none is under way.
    fn look_up(self: &Arc<Self>, name: &str) -> io::Result<watch::Receiver<Option<SocketAddr>>> {
        let mut names = self.names.lock().unwrap_or_else(PoisonError::into_inner);
        if names.len() >= NAMES_MAX && !names.contains_key(name) {
            return Err(io::Error::other("too many host names"));
        }
        let known = names.entry(name.to_owned()).or_insert_with(|| HostName {
            addr: watch::Sender::new(None),
            looked_up: Instant::now(),
            is_looking: false,
        });
        let is_due = known.addr.borrow().is_none() || known.looked_up.elapsed() >= self.age_max;
        if is_due && !known.is_looking {
            known.is_looking = true;
            let (all, name) = (self.clone(), name.to_owned());
            tokio::spawn(async move {
                let found = all.transport.resolve(&name).await;
                all.end_lookup(&name, found);
            });
        }
        Ok(known.addr.subscribe())
    }

    fn end_lookup(&self, name: &str, found: io::Result<SocketAddr>) {
        let mut names = self.names.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(known) = names.get_mut(name) else { return };
        (known.looked_up, known.is_looking) = (Instant::now(), false);
        let last = *known.addr.borrow();
        // A failure, too, wakes those that wait for the first address.
        known.addr.send_replace(found.ok().or(last));
    }
}
