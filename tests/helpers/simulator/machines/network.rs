//! A model of TCP, limited to the behaviour that programs can observe.
//!
//! - Bytes arrive in order, or the connection breaks. Lost segments are retransmitted after 200 ms.
//! - While a process is paused, its kernel still accepts connections and buffers data.
//! - A port without a listener refuses connections. A machine that is partitioned or has no power
//!   drops packets.
//! - A connection between peers breaks if data is unacknowledged for 2 s, which is the timeout that
//!   a real node sets on its sockets.
//! - A [`Route`] adds distance and limited bandwidth, and the faults that heartbeats do not notice.
//! - A [`RequestFault`] strikes single requests of a client.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::task::{Context, Poll, Waker};

use bytes::{Buf, Bytes, BytesMut};
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};
use tokio::io::ReadBuf;

use super::Random;
use super::activity::Activity;
use super::trace::Trace;

const RETRANSMIT_MS: u64 = 200;
const UNACKNOWLEDGED_MS: u64 = 2_000;
/// The capacity of one direction of a connection, including both in-flight and unread bytes.
const BUFFER_LEN: usize = 256 * 1024;
/// The longest segment that passes a route with a wrong MTU.
const SMALL_PACKET_LEN_MAX: usize = 1_400;
const EPHEMERAL_PORTS: u16 = 49_152;

/// The health of the link from one machine to another.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkState {
    pub is_partitioned: bool,
    pub loss_percent: u8,
    pub delay_ms: u64,
}

/// The properties of the path from one machine to another, in addition to its [`LinkState`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Route {
    pub delay_ms: u64,
    /// The bandwidth, which all connections share. `None` is unlimited.
    pub bytes_per_ms: Option<u64>,
    /// That bandwidth is also shared with the other routes of the sender that have this flag.
    pub shares_uplink: bool,
    /// A large segment is never delivered, and blocks its connection, as with a wrong MTU.
    pub drops_large_packets: bool,
    /// Only the open connections work, as behind a firewall whose rules have changed.
    pub drops_new_connections: bool,
    /// No connection that was dialled over this route works, as when a firewall blocks a port. The
    /// connections in the other direction do.
    pub blocks_ports: bool,
    pub drops_everything: bool,
}

/// A fault of the HTTP requests of one machine that begin with a certain text.
#[derive(Clone, Copy, Debug)]
pub enum RequestFault {
    /// The next such request arrives this late, even if its client has closed the connection by
    /// then. A kernel keeps retransmitting for a closed socket.
    Late { delay_ms: u64 },
    /// Each such request breaks its connection, and never arrives.
    Reset,
}

/// The traffic that gets from one machine to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Passage {
    All,
    Part,
    Nothing,
}

/// The combined effect of a link and a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PathState {
    pub passage: Passage,
    /// The longest time that a segment travels, apart from queueing and retransmissions.
    pub latency_ms_max: u64,
    /// True if the bandwidth is limited, so that segments may queue for any time.
    pub is_thin: bool,
    /// True if packets are lost at random, so that anything may pass in the end.
    pub is_lossy: bool,
}

/// The kind of program that has opened a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dialler {
    Peer,
    Client,
}

/// The state of the name servers that a machine uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum NameServers {
    #[default]
    Working,
    /// A lookup succeeds after 5 s, when the resolver turns to the second name server.
    FirstIsSilent,
    /// A lookup fails after 10 s.
    AllAreSilent,
    /// A lookup fails immediately.
    Failing,
}

/// One end of a connection. The end that has dialled has the number 2n, and the other 2n + 1.
pub type EndId = usize;

struct End {
    machine: IpAddr,
    is_between_peers: bool,
    /// The program has closed this end, or the connection has broken here.
    is_closed: bool,
    error: Option<ErrorKind>,
    unread: BytesMut,
    has_read_all: bool,
    /// Segments in flight, each with its earliest arrival time.
    sent: VecDeque<(u64, Segment)>,
    sent_bytes: usize,
    /// The time since which the other end has not acknowledged any data.
    stuck_since: Option<u64>,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

enum Segment {
    Data(Bytes),
    Finish,
    Reset,
}

impl Segment {
    fn len(&self) -> usize {
        match self {
            Segment::Data(bytes) => bytes.len(),
            Segment::Finish | Segment::Reset => 0,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    /// The first segment of this end is due.
    Arrival(EndId),
    Unacknowledged(EndId),
}

#[derive(Default)]
struct Listener {
    waiting: VecDeque<EndId>,
    acceptor: Option<Waker>,
}

/// All links and connections.
pub struct Network {
    /// The time at which a segment that is written now counts as sent.
    now_ms: u64,
    /// Maximum latency of a segment. The minimum is 1 ms.
    pub latency_ms_max: u64,
    pub links: BTreeMap<(IpAddr, IpAddr), LinkState>,
    pub routes: BTreeMap<(IpAddr, IpAddr), Route>,
    /// The time in microseconds until which each route with limited bandwidth is sending. A shared
    /// uplink has no destination.
    sending_until_us: BTreeMap<(IpAddr, Option<IpAddr>), u64>,
    /// The addresses that each machine gets for any DNS name that is not in `hosts`.
    pub dns: BTreeMap<IpAddr, Vec<IpAddr>>,
    /// The address of each machine, by its host name.
    pub hosts: BTreeMap<String, IpAddr>,
    pub name_servers: NameServers,
    /// The number of lookups at each machine that wait for a silent name server, and without which
    /// their process knows no address of a host.
    pub blocking_lookups: BTreeMap<IpAddr, usize>,
    /// Machines that neither send nor receive packets.
    pub silent: BTreeSet<IpAddr>,
    /// The connection of each machine whose packets are all dropped, if any.
    pub blocked: BTreeMap<IpAddr, EndId>,
    /// The fault of each machine's requests, with the beginning of those that it strikes.
    pub request_faults: BTreeMap<IpAddr, (String, RequestFault)>,
    /// Something has arrived since this was last cleared.
    pub was_busy: bool,
    ends: Vec<End>,
    listeners: BTreeMap<SocketAddr, Listener>,
    chosen_ports: u16,
    timers: BTreeSet<(u64, Timer)>,
    random: Random,
    pub(super) trace: Trace,
}

/// The interface for the stepper and for fault injection.
impl Network {
    pub fn new(seed: u64, trace: Trace) -> Self {
        let random = Random::seed_from_u64(seed);
        Self {
            now_ms: 0,
            latency_ms_max: 1,
            links: Default::default(),
            routes: BTreeMap::new(),
            sending_until_us: BTreeMap::new(),
            dns: BTreeMap::new(),
            hosts: BTreeMap::new(),
            name_servers: NameServers::default(),
            blocking_lookups: BTreeMap::new(),
            silent: Default::default(),
            blocked: BTreeMap::new(),
            request_faults: BTreeMap::new(),
            was_busy: false,
            ends: Default::default(),
            listeners: Default::default(),
            chosen_ports: Default::default(),
            timers: Default::default(),
            random,
            trace,
        }
    }

    /// Delivers everything that is due, and returns the time of the next timer.
    pub fn deliver(&mut self, now_ms: u64) -> Option<u64> {
        self.now_ms = now_ms;
        while let Some(&(due, timer)) = self.timers.first().filter(|(due, _)| *due <= now_ms) {
            self.timers.remove(&(due, timer));
            match timer {
                Timer::Arrival(from) => self.pass_on(from),
                Timer::Unacknowledged(end) => self.check_stuck(end),
            }
        }
        self.timers.first().map(|(due, _)| *due)
    }

    /// Sets the send time for subsequent writes.
    pub fn send_at(&mut self, time_ms: u64) {
        self.now_ms = time_ms;
    }

    /// Closes all sockets of a machine. A machine without power also discards its send buffers.
    pub fn close_all(&mut self, machine: IpAddr) {
        self.listeners.retain(|address, _| address.ip() != machine);
        for end in 0..self.ends.len() {
            if self.ends[end].machine == machine {
                if self.silent.contains(&machine) {
                    self.fail(end, ErrorKind::ConnectionReset)
                } else {
                    self.close(end)
                }
            }
        }
    }

    /// Returns a machine's end of a random one of its open connections.
    pub fn choose_end(&mut self, machine: IpAddr, dialler: Dialler) -> Option<EndId> {
        let is_peer = dialler == Dialler::Peer;
        let open = self.ends.iter().enumerate().filter(|(_, end)| {
            end.machine == machine && end.is_between_peers == is_peer && !end.is_closed
        });
        open.map(|(id, _)| id).choose(&mut self.random)
    }

    pub fn path(&self, from: IpAddr, to: IpAddr) -> PathState {
        let link = self.link(from, to);
        let route = self.route(from, to);
        let has_firewall = route.drops_new_connections || route.blocks_ports;
        let passage = if link.is_partitioned {
            Passage::Nothing
        } else if has_firewall || route.drops_large_packets || link.loss_percent > 0 {
            Passage::Part
        } else {
            Passage::All
        };
        let latency_ms_max = self.latency_ms_max + link.delay_ms + route.delay_ms;
        PathState {
            passage,
            latency_ms_max,
            is_thin: route.bytes_per_ms.is_some(),
            is_lossy: link.loss_percent > 0,
        }
    }

    /// Breaks a machine's own ends of its connections to another machine.
    pub fn disconnect(&mut self, machine: IpAddr, from: IpAddr) {
        for end in 0..self.ends.len() {
            if (self.ends[end].machine, self.ends[end ^ 1].machine) == (machine, from)
                && !self.ends[end].is_closed
            {
                self.fail(end, ErrorKind::ConnectionReset);
            }
        }
    }

    fn link(&self, from: IpAddr, to: IpAddr) -> LinkState {
        let link = self.links.get(&(from, to)).copied().unwrap_or_default();
        LinkState {
            is_partitioned: link.is_partitioned
                || self.route(from, to).drops_everything
                || self.silent.contains(&from)
                || self.silent.contains(&to),
            ..link
        }
    }

    pub fn route(&self, from: IpAddr, to: IpAddr) -> Route {
        self.routes.get(&(from, to)).copied().unwrap_or_default()
    }

    /// Returns whether one packet gets through.
    pub fn passes(&mut self, from: IpAddr, to: IpAddr) -> bool {
        let link = self.link(from, to);
        !link.is_partitioned
            && (link.loss_percent == 0 || !self.random.random_ratio(link.loss_percent.into(), 100))
    }

    pub fn latency_ms(&mut self, from: IpAddr, to: IpAddr) -> u64 {
        let delay_ms = self.link(from, to).delay_ms + self.route(from, to).delay_ms;
        self.random.random_range(1..=self.latency_ms_max) + delay_ms
    }

    /// Occupies a route with a segment, and returns the time at which its last byte leaves.
    fn transmit(&mut self, from: IpAddr, to: IpAddr, len: usize) -> u64 {
        let route = self.route(from, to);
        let Some(bytes_per_ms) = route.bytes_per_ms else { return self.now_ms };

        let destination = if route.shares_uplink { None } else { Some(to) };
        let until_us = self.sending_until_us.entry((from, destination)).or_default();
        *until_us = (*until_us).max(self.now_ms * 1_000) + len as u64 * 1_000 / bytes_per_ms;
        *until_us / 1_000
    }

    fn pass_on(&mut self, from: EndId) {
        let to = from ^ 1;
        let here = self.ends[from].machine;
        let there = self.ends[from ^ 1].machine;
        while let Some(&(due, _)) = self.ends[from].sent.front() {
            if due > self.now_ms {
                self.timers.insert((due, Timer::Arrival(from)));
                return;
            }
            let is_large = self.ends[from].sent[0].1.len() > SMALL_PACKET_LEN_MAX;
            let dialled = self.route(self.ends[from & !1].machine, self.ends[from | 1].machine);
            if !self.passes(here, there)
                || dialled.blocks_ports
                || self.blocked.values().any(|end| [from, to].contains(end))
                || (is_large && self.route(here, there).drops_large_packets)
            {
                self.ends[from].sent[0].0 = self.now_ms + RETRANSMIT_MS;
                self.note_stuck(from);
                continue;
            }
            let Some((_, segment)) = self.ends[from].sent.pop_front() else { return };
            let is_acknowledged = !self.link(there, here).is_partitioned;
            self.was_busy = true;
            match segment {
                Segment::Data(_) if self.ends[to].is_closed => {
                    if is_acknowledged {
                        return self.fail(from, ErrorKind::ConnectionReset);
                    }
                }
                Segment::Data(bytes) => {
                    self.trace.add_bytes(from as u64, deterministic_part(&bytes));
                    self.ends[from].sent_bytes -= bytes.len();
                    self.ends[to].unread.extend_from_slice(&bytes);
                }
                Segment::Finish => self.ends[to].has_read_all = true,
                Segment::Reset => self.fail(to, ErrorKind::ConnectionReset),
            }
            wake(&mut self.ends[to].reader);
            if is_acknowledged { self.ends[from].stuck_since = None } else { self.note_stuck(from) }
        }
    }

    fn note_stuck(&mut self, end: EndId) {
        if self.ends[end].is_between_peers {
            let since = *self.ends[end].stuck_since.get_or_insert(self.now_ms);
            self.timers.insert((since + UNACKNOWLEDGED_MS, Timer::Unacknowledged(end)));
        }
    }

    fn check_stuck(&mut self, end: EndId) {
        if self.ends[end].stuck_since.is_none_or(|since| since + UNACKNOWLEDGED_MS > self.now_ms) {
            return;
        }
        let is_silent =
            self.link(self.ends[end ^ 1].machine, self.ends[end].machine).is_partitioned;
        if is_silent || !self.ends[end].sent.is_empty() || self.room(end) == 0 {
            self.fail(end, ErrorKind::TimedOut);
        }
        self.ends[end].stuck_since = None;
    }

    /// Breaks the connection at one end. The other end learns of it when it sends something.
    fn fail(&mut self, end: EndId, error: ErrorKind) {
        self.mark_closed(end);
        let end = &mut self.ends[end];
        end.error = Some(error);
        end.unread = BytesMut::new();
        end.sent = VecDeque::new();
        wake(&mut end.reader);
        wake(&mut end.writer);
    }

    fn mark_closed(&mut self, end: EndId) {
        if !std::mem::replace(&mut self.ends[end].is_closed, true) {
            self.record(end, Activity::Closed { end });
        }
    }

    fn record(&self, end: EndId, activity: Activity) {
        self.trace.add_activity(self.ends[end].machine, activity);
    }

    fn send(&mut self, from: EndId, segment: Segment) {
        let here = self.ends[from].machine;
        let there = self.ends[from ^ 1].machine;
        let mut due = self.transmit(here, there, segment.len()) + self.latency_ms(here, there);
        if let Segment::Data(bytes) = &segment
            && let Some(RequestFault::Late { delay_ms }) = self.request_fault(from, bytes)
        {
            self.request_faults.remove(&here);
            due += delay_ms;
        }
        if self.ends[from].sent.is_empty() {
            self.timers.insert((due, Timer::Arrival(from)));
        }
        self.ends[from].sent.push_back((due, segment));
    }

    fn request_fault(&self, from: EndId, bytes: &[u8]) -> Option<RequestFault> {
        let (beginning, fault) = self.request_faults.get(&self.ends[from].machine)?;
        bytes.starts_with(beginning.as_bytes()).then_some(*fault)
    }

    fn room(&self, end: EndId) -> usize {
        BUFFER_LEN.saturating_sub(self.ends[end].sent_bytes + self.ends[end ^ 1].unread.len())
    }
}

/// The socket operations of programs.
impl Network {
    /// Starts listening, and returns the bound address. Port 0 selects a port never used before.
    pub fn listen(&mut self, mut at: SocketAddr) -> io::Result<SocketAddr> {
        if at.port() == 0 {
            self.chosen_ports += 1;
            at.set_port(EPHEMERAL_PORTS + self.chosen_ports);
        }
        if self.listeners.contains_key(&at) {
            return Err(ErrorKind::AddrInUse.into());
        }
        self.listeners.insert(at, Listener::default());
        Ok(at)
    }

    pub fn stop_listening(&mut self, at: SocketAddr) {
        self.listeners
            .remove(&at)
            .into_iter()
            .flat_map(|listener| listener.waiting)
            .for_each(|end| self.reset(end));
    }

    /// Completes a handshake whose packets have passed.
    pub fn connect(
        &mut self,
        from: IpAddr,
        to: SocketAddr,
        is_between_peers: bool,
    ) -> io::Result<EndId> {
        let listener = self.listeners.get_mut(&to).ok_or(ErrorKind::ConnectionRefused)?;
        let own = self.ends.len();
        listener.waiting.push_back(own + 1);
        wake(&mut listener.acceptor);
        self.ends.extend([from, to.ip()].map(|machine| End {
            machine,
            is_between_peers,
            is_closed: false,
            error: None,
            unread: BytesMut::new(),
            has_read_all: false,
            sent: VecDeque::new(),
            sent_bytes: 0,
            stuck_since: None,
            reader: None,
            writer: None,
        }));
        self.record(own, Activity::Connected { end: own, to });
        Ok(own)
    }

    pub fn other_machine(&self, end: EndId) -> IpAddr {
        self.ends[end ^ 1].machine
    }

    /// Returns the next connection, and the machine that has made it.
    pub fn poll_accept(&mut self, at: SocketAddr, context: &Context<'_>) -> Poll<(EndId, IpAddr)> {
        let Some(listener) = self.listeners.get_mut(&at) else { return Poll::Pending };
        listener.acceptor = Some(context.waker().clone());
        listener
            .waiting
            .pop_front()
            .map_or(Poll::Pending, |end| Poll::Ready((end, self.ends[end ^ 1].machine)))
    }

    pub fn poll_peek(
        &mut self,
        end: EndId,
        context: &Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<usize>> {
        let end = &mut self.ends[end];
        if let Some(error) = end.error {
            return Poll::Ready(Err(error.into()));
        }
        if end.unread.is_empty() && !end.has_read_all {
            end.reader = Some(context.waker().clone());
            return Poll::Pending;
        }
        let len = end.unread.len().min(buffer.remaining());
        buffer.put_slice(&end.unread[..len]);
        Poll::Ready(Ok(len))
    }

    /// Consumes bytes that `poll_peek` has returned.
    pub fn consume(&mut self, end: EndId, len: usize) {
        self.ends[end].unread.advance(len);
        self.record(end, Activity::Read { end, len });
        wake(&mut self.ends[end ^ 1].writer);
    }

    pub fn poll_write(
        &mut self,
        end: EndId,
        context: &Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if let Some(RequestFault::Reset) = self.request_fault(end, bytes) {
            self.reset(end);
        }
        if self.ends[end].is_closed {
            return Poll::Ready(Err(self.ends[end].error.unwrap_or(ErrorKind::BrokenPipe).into()));
        }
        let len = bytes.len().min(self.room(end));
        if len == 0 && !bytes.is_empty() {
            self.ends[end].writer = Some(context.waker().clone());
            self.note_stuck(end);
            return Poll::Pending;
        }
        self.ends[end].sent_bytes += len;
        let bytes = Bytes::copy_from_slice(&bytes[..len]);
        self.record(end, Activity::Sent { end, bytes: bytes.clone() });
        self.send(end, Segment::Data(bytes));
        Poll::Ready(Ok(len))
    }

    /// Shuts down the sending direction.
    pub fn finish(&mut self, end: EndId) {
        if !self.ends[end].is_closed {
            self.send(end, Segment::Finish);
        }
    }

    /// Closes an end. With unread bytes the other side gets a reset, as from a real kernel.
    pub fn close(&mut self, end: EndId) {
        if !self.ends[end].unread.is_empty() {
            self.reset(end);
        }
        self.finish(end);
        self.mark_closed(end);
    }

    pub fn reset(&mut self, end: EndId) {
        if !self.ends[end].is_closed {
            self.fail(end, ErrorKind::ConnectionReset);
            self.send(end, Segment::Reset);
        }
    }
}

fn wake(waker: &mut Option<Waker>) {
    if let Some(waker) = waker.take() {
        waker.wake();
    }
}

/// Strips the head of an HTTP response, because hyper's `Date` header is not deterministic. Nor
/// are the metrics, whose timestamps come from the real clock.
fn deterministic_part(bytes: &[u8]) -> &[u8] {
    let end = bytes
        .starts_with(b"HTTP/1.1 ")
        .then(|| bytes.windows(4).position(|it| it == b"\r\n\r\n"))
        .flatten();
    let body = &bytes[end.unwrap_or(0)..];
    if body.starts_with(b"\r\n\r\n# HELP ") { &[] } else { body }
}
