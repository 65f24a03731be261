//! Datagrams between peers. Each names its cluster, sender and receiver, and has a checksum or, if
//! the cluster has a key, is sealed.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use quorate_api::NodeId;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, timeout};

use super::fault::{Direction, FaultEffect, FaultTable};
use super::identity::{NodeIdentity, PROTOCOL_VERSION};
use super::peers::RemovedNodes;
use super::seal::{SEAL_LEN, Sealer, Unopened};
use super::transport::{DatagramSocket, HostNames, Transport};

/// The longest payload. With header and seal the datagram still fits one Ethernet frame.
pub const DATAGRAM_LEN_MAX: usize = 1_350;
const HEADER_LEN: usize = 2 + 8 + 8 + 8 + 8 + 1;
const CRC_LEN: usize = 4;
const PING_PERIOD: Duration = Duration::from_millis(100);
/// Datagrams that wait for their receiver. More are lost, as in a full socket buffer.
const RECEIVED_MAX: usize = 1_024;
/// The age at which the address of a host name is looked up again.
const HOST_NAME_AGE_MAX: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Payload = 0,
    Ping = 1,
    Pong = 2,
}

/// The sender, the run of its process, and the payload.
type Received = (NodeId, u64, Bytes);

/// The datagram socket of a node, with the receivers of what arrives there.
pub(super) struct DatagramHub {
    me: NodeIdentity,
    cluster: u64,
    socket: Arc<dyn DatagramSocket>,
    host_names: Arc<HostNames>,
    /// The addresses of peers, as far as this node knows them.
    addresses: Arc<Mutex<BTreeMap<NodeId, String>>>,
    faults: FaultTable,
    removed: RemovedNodes,
    receiver: Mutex<Option<mpsc::Sender<Received>>>,
    pings: Mutex<HashMap<u64, oneshot::Sender<()>>>,
    ping_ids: AtomicU64,
    sealer: Option<Sealer>,
    invalid: AtomicU64,
    replayed: AtomicU64,
}

/// Sends and receives datagrams.
pub struct Datagrams {
    hub: Arc<DatagramHub>,
    received: mpsc::Receiver<Received>,
}

/// Sends datagrams.
#[derive(Clone)]
pub struct DatagramSender {
    hub: Arc<DatagramHub>,
}

impl Datagrams {
    /// Returns a sender that can be shared.
    pub fn sender(&self) -> DatagramSender {
        DatagramSender { hub: self.hub.clone() }
    }

    /// Sends one datagram, which may be lost. An error means that it has not left this machine.
    pub async fn send(&self, to: NodeId, addr: &str, payload: &[u8]) -> io::Result<()> {
        self.hub.send(Kind::Payload, to, addr, payload).await
    }

    /// Returns the next datagram: its sender, the sender's run, and the payload. None: closed.
    pub async fn recv(&mut self) -> Option<Received> {
        self.received.recv().await
    }
}

impl DatagramSender {
    /// Sends one datagram, as [`Datagrams::send`] does.
    pub async fn send(&self, to: NodeId, addr: &str, payload: &[u8]) -> io::Result<()> {
        self.hub.send(Kind::Payload, to, addr, payload).await
    }
}

impl DatagramHub {
    pub(super) fn new(
        me: NodeIdentity,
        socket: Arc<dyn DatagramSocket>,
        transport: Arc<dyn Transport>,
        faults: FaultTable,
        sealer: Option<Sealer>,
        removed: RemovedNodes,
        addresses: Arc<Mutex<BTreeMap<NodeId, String>>>,
    ) -> Self {
        let cluster = fnv1a(&me.cluster);
        Self {
            me,
            cluster,
            socket,
            host_names: Arc::new(HostNames::new(transport, HOST_NAME_AGE_MAX)),
            addresses,
            faults,
            removed,
            receiver: Mutex::default(),
            pings: Mutex::default(),
            ping_ids: AtomicU64::new(1),
            sealer,
            invalid: AtomicU64::new(0),
            replayed: AtomicU64::new(0),
        }
    }

    /// Accepts sealed datagrams of this run of a peer, which a handshake has named.
    pub(super) fn add_run(&self, peer: NodeId, run: u64) {
        if let Some(sealer) = &self.sealer {
            sealer.add_run(peer, run);
        }
    }

    pub(super) fn open(self: Arc<Self>) -> Datagrams {
        let (sender, received) = mpsc::channel(RECEIVED_MAX);
        *self.receiver.lock().expect("no panic while held") = Some(sender);
        Datagrams { hub: self, received }
    }

    /// Returns the counts of invalid and of replayed datagrams.
    pub(super) fn rejected(&self) -> (u64, u64) {
        (self.invalid.load(Ordering::Relaxed), self.replayed.load(Ordering::Relaxed))
    }

    async fn send(&self, kind: Kind, to: NodeId, addr: &str, payload: &[u8]) -> io::Result<()> {
        if payload.len() > DATAGRAM_LEN_MAX {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "a datagram that does not fit one packet"));
        }
        self.removed.check(to)?;
        let delay = match self.faults.effect(to, Direction::Outgoing) {
            FaultEffect::Pass => None,
            FaultEffect::Delay(by) => Some(by),
            FaultEffect::Cut | FaultEffect::Lose(_) => return Ok(()),
        };
        let newer = self.address(to);
        let addr = self.host_names.resolve(newer.as_deref().unwrap_or(addr)).await?;
        let datagram = self.encode(kind, to, payload)?;
        match delay {
            None => self.socket.send_to(&datagram, addr).await,
            Some(by) => {
                let socket = self.socket.clone();
                tokio::spawn(async move {
                    sleep(by).await;
                    let _ = socket.send_to(&datagram, addr).await;
                });
                Ok(())
            }
        }
    }

    fn encode(&self, kind: Kind, to: NodeId, payload: &[u8]) -> io::Result<Vec<u8>> {
        let mut out = Vec::with_capacity(HEADER_LEN + payload.len() + SEAL_LEN);
        out.extend_from_slice(&PROTOCOL_VERSION.to_le_bytes());
        out.extend_from_slice(&self.cluster.to_le_bytes());
        out.extend_from_slice(&self.me.node.to_le_bytes());
        out.extend_from_slice(&self.me.run.to_le_bytes());
        out.extend_from_slice(&to.to_le_bytes());
        out.push(kind as u8);
        if let Some(sealer) = &self.sealer {
            sealer.seal(to, payload, &mut out)?;
            return Ok(out);
        }
        out.extend_from_slice(payload);
        let crc = crc32c::crc32c(&out);
        out.extend_from_slice(&crc.to_le_bytes());
        Ok(out)
    }

    fn decode(&self, datagram: &mut [u8]) -> Result<(Kind, NodeId, u64, Bytes), Unopened> {
        let head = datagram.first_chunk::<HEADER_LEN>().ok_or(Unopened::Invalid)?;
        let number = |at: usize| u64::from_le_bytes(head[at..at + 8].try_into().expect("eight bytes"));
        let version = u16::from_le_bytes([head[0], head[1]]);
        let (cluster, from, run, to) = (number(2), number(10), number(18), number(26));
        let kind = [Kind::Payload, Kind::Ping, Kind::Pong].into_iter().find(|kind| *kind as u8 == head[34]);
        let kind = kind.ok_or(Unopened::Invalid)?;
        let ours = version == PROTOCOL_VERSION && cluster == self.cluster && to == self.me.node && from != self.me.node;
        if !ours {
            return Err(Unopened::Invalid);
        }
        let payload = match &self.sealer {
            Some(sealer) => sealer.open((from, run), HEADER_LEN, datagram)?,
            None => check_crc(datagram).ok_or(Unopened::Invalid)?,
        };
        Ok((kind, from, run, Bytes::copy_from_slice(payload)))
    }

    fn address(&self, peer: NodeId) -> Option<String> {
        self.addresses.lock().expect("no panic while held").get(&peer).cloned()
    }

    /// Receives datagrams until the task is aborted.
    pub(super) async fn receive_all(self: Arc<Self>) {
        let mut buffer = vec![0; 64 * 1024];
        loop {
            let Ok(len) = self.socket.recv(&mut buffer).await else {
                // An ICMP error after an earlier datagram: that peer is down, the socket is not.
                tokio::task::yield_now().await;
                continue;
            };
            let decoded = self.decode(&mut buffer[..len]);
            let (kind, from, run, payload) = match decoded {
                Ok(decoded) if !self.removed.contains(decoded.1) => decoded,
                Ok(_) | Err(Unopened::Invalid) => {
                    self.invalid.fetch_add(1, Ordering::Relaxed);
                    continue;
                }
                Err(Unopened::Replayed) => {
                    self.replayed.fetch_add(1, Ordering::Relaxed);
                    continue;
                }
            };
            match self.faults.effect(from, Direction::Incoming) {
                FaultEffect::Pass => self.deliver(kind, from, run, payload).await,
                FaultEffect::Cut | FaultEffect::Lose(_) => {}
                FaultEffect::Delay(by) => {
                    let hub = self.clone();
                    tokio::spawn(async move {
                        sleep(by).await;
                        hub.deliver(kind, from, run, payload).await;
                    });
                }
            }
        }
    }

    async fn deliver(&self, kind: Kind, from: NodeId, run: u64, payload: Bytes) {
        match kind {
            Kind::Payload => {
                if let Some(receiver) = &*self.receiver.lock().expect("no panic while held") {
                    let _ = receiver.try_send((from, run, payload));
                }
            }
            // Answered only at the address that this node knows, and only if that needs no lookup:
            // anybody's ping must neither choose an address nor delay the next datagram.
            Kind::Ping => {
                if let (Some(id), Some(addr)) = (payload.first_chunk::<8>(), self.address(from))
                    && self.host_names.known(&addr).is_some()
                {
                    let _ = self.send(Kind::Pong, from, &addr, id).await;
                }
            }
            Kind::Pong => {
                if let Ok(id) = payload.as_ref().try_into() {
                    let ping = self.pings.lock().expect("no panic while held").remove(&u64::from_le_bytes(id));
                    if let Some(ping) = ping {
                        let _ = ping.send(());
                    }
                }
            }
        }
    }

    /// Sends pings until one is answered. Has no timeout of its own.
    pub(super) async fn ping(&self, to: NodeId, addr: &str) -> io::Result<()> {
        let id = self.ping_ids.fetch_add(1, Ordering::Relaxed);
        let (sender, answered) = oneshot::channel();
        self.pings.lock().expect("no panic while held").insert(id, sender);
        let _pending = PendingPing { hub: self, id };
        let mut answered = pin!(answered);
        loop {
            match self.send(Kind::Ping, to, addr, &id.to_le_bytes()).await {
                // The first handshake with the peer may be under way.
                Err(e) if e.kind() != io::ErrorKind::NotConnected => return Err(e),
                Ok(()) | Err(_) => {}
            }
            if let Ok(answered) = timeout(PING_PERIOD, &mut answered).await {
                return answered.map_err(|_| io::ErrorKind::ConnectionAborted.into());
            }
        }
    }
}

/// Removes a ping when nobody waits for its answer any more.
struct PendingPing<'a> {
    hub: &'a DatagramHub,
    id: u64,
}

impl Drop for PendingPing<'_> {
    fn drop(&mut self) {
        self.hub.pings.lock().expect("no panic while held").remove(&self.id);
    }
}

/// Returns the payload of a datagram if its checksum is right.
fn check_crc(datagram: &[u8]) -> Option<&[u8]> {
    let (body, crc) = datagram.split_last_chunk::<CRC_LEN>()?;
    (crc32c::crc32c(body).to_le_bytes() == *crc).then(|| body.get(HEADER_LEN..))?
}

/// Hashes a text by FNV-1a, 64 bits. Finds mistakes, and proves nothing.
fn fnv1a(text: &str) -> u64 {
    text.bytes().fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3))
}
