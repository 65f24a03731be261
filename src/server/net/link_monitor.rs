//! Measures this node's links to its peers, and records the results in the [`LinkTable`] (protocol
//! T15). Three loops run for each peer:
//!
//! - One keeps a connection open, on which the two nodes *exchange reports*: small summaries of
//!   their links. The connection stays open so that reports still travel when new connections fail.
//! - One marks the peer as *silent* when no report has been exchanged for 3 s.
//! - One *probes* the link: it opens a new connection, and has the peer echo a large message. That
//!   happens every 30 s, and sooner if the link is *suspected* because a request has stalled.
//!
//! The time limit of a probe is a number of exchanges, and not of seconds. Load and distance delay
//! probes and exchanges alike, so a probe fails only if the network treats it worse than small
//! messages. For example, the network begins to drop large packets:
//!
//! ```text
//! a request stalls for 800 ms    the link is suspected, and a probe begins
//! 3 exchanges later              a new round begins: all nodes probe all their links again
//! 3 more exchanges later         the probe has failed, and the link is broken
//! ```
//!
//! The file also has the methods of [`PeerTransport`] by which other modules read the table, and
//! report what they see of a link.

use std::collections::BTreeMap;
use std::io;
use std::pin::pin;
use std::time::Duration;

use quorate_api::NodeId;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};

use super::connection::{Connection, from_payload, to_payload};
use super::fault::Direction;
use super::identity::Purpose;
use super::link_responder::LARGE_LEN;
use super::link_table::{DialledBy, LinkTable, Measurement, PeerLinks, TrafficDuringProbe};
use super::shared::DialError;
use super::transport::{DIAL_TIMEOUT, PeerTransport};

/// The shortest pause between two exchanges, probes or attempts to connect.
const PAUSE_MIN: Duration = Duration::from_millis(400);
/// The pause between two exchanges while nothing changes.
const IDLE_PAUSE: Duration = Duration::from_secs(1);
/// A peer is silent, and its report is stale, when no report has been exchanged for this long.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// The pause between two probes of a link that works.
const PROBE_PERIOD: Duration = Duration::from_secs(30);
/// The time after which a request without a response causes a probe.
const STALLED_AFTER: Duration = Duration::from_millis(800);
/// The number of exchanges after which an unfinished probe begins a new round.
const EXCHANGES_UNTIL_NEW_ROUND: u32 = 3;
/// The number of exchanges after which a probe has failed. A probe takes up to five round trips.
const EXCHANGES_UNTIL_FAILURE: u32 = 6;

impl PeerTransport {
    /// Returns the table of links, locked for reading. Do not call another method of the transport
    /// while you hold it, because that could deadlock.
    pub fn table(&self) -> watch::Ref<'_, LinkTable> {
        self.shared.link_table.borrow()
    }

    /// Marks the link to a peer as suspected, so that it is probed soon.
    pub fn suspect(&self, peer: NodeId) {
        self.shared.link_table.send_if_modified(|table| {
            let Some(peer) = table.peers.get_mut(&peer) else { return false };
            let is_new = !peer.is_suspected;
            peer.is_suspected = true;
            is_new
        });
    }

    /// Begins a new round, in which all members forget their successful probes and probe again.
    pub fn begin_round(&self) {
        self.shared
            .link_table
            .send_modify(|table| table.begin_round(table.round.saturating_add(1)));
    }

    /// Awaits a request to a peer, and probes the link if the request stalls or fails.
    pub async fn observe<T, E>(
        &self,
        peer: NodeId,
        request: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let mut request = pin!(request);
        let Ok(result) = timeout(STALLED_AFTER, &mut request).await else {
            self.suspect(peer);
            return request.await;
        };

        if result.is_err() {
            self.suspect(peer);
        }
        result
    }

    /// Records that a message of `len` bytes has passed to or from a peer. A large one shows that
    /// the link carries large packets, even if a concurrent probe times out.
    pub fn note_message(&self, peer: NodeId, direction: Direction, len: usize) {
        if len < LARGE_LEN {
            return;
        }

        self.update_peer(peer, |peer| {
            if let Some(traffic) = &mut peer.probe {
                traffic.large_messages[direction as usize] = true;
            }
        });
    }

    /// Makes one attempt of a probe. `reached` is raised as the attempt progresses, so that the
    /// caller knows how far it got, even after cancelling it. The caller must apply a timeout.
    pub async fn try_link(
        &self,
        peer: NodeId,
        address: &str,
        reached: &mut Measurement,
    ) -> Result<(), DialError> {
        let mut connection = self.dial_for_probe(peer, address).await?;
        *reached = Measurement::MessageLost.max(*reached);

        connection.writer.send(&[0; LARGE_LEN]).await?;

        // The peer acknowledges the large message with an empty frame, and then echoes it.
        let first_frame = connection.reader.recv().await?;
        if first_frame.is_empty() {
            *reached = Measurement::EchoLost;
            connection.reader.recv().await?;
        }
        *reached = Measurement::Works;
        Ok(())
    }

    async fn dial_for_probe(&self, peer: NodeId, address: &str) -> Result<Connection, DialError> {
        let dialled = timeout(DIAL_TIMEOUT, self.dial(peer, address, Purpose::Probe)).await;
        dialled.map_err(io::Error::from)?
    }

    /// Changes a peer's entry without waking the tasks that wait on the table.
    fn update_peer(&self, peer: NodeId, update: impl FnOnce(&mut PeerLinks)) {
        self.shared.link_table.send_if_modified(|table| {
            if let Some(peer) = table.peers.get_mut(&peer) {
                update(peer);
            }
            false
        });
    }
}

/// The tasks that measure the links to all peers. Dropping the monitor ends them.
pub struct LinkMonitor {
    transport: PeerTransport,
    tasks: JoinSet<()>,
    by_peer: BTreeMap<NodeId, AbortHandle>,
}

impl LinkMonitor {
    pub fn new(transport: PeerTransport) -> Self {
        Self { transport, tasks: JoinSet::new(), by_peer: BTreeMap::new() }
    }

    /// Measures the links to exactly these members, which have these addresses.
    pub fn set_members(&mut self, mut addresses: BTreeMap<NodeId, String>) {
        addresses.remove(&self.transport.identity().node);

        for (_, task) in self.by_peer.extract_if(.., |peer, _| !addresses.contains_key(peer)) {
            task.abort();
        }
        while self.tasks.try_join_next().is_some() {}

        self.transport.shared.link_table.send_modify(|table| table.set_peers(&addresses));
        for peer in addresses.into_keys() {
            let monitor = PeerMonitor { transport: self.transport.clone(), peer };
            self.by_peer.entry(peer).or_insert_with(|| self.tasks.spawn(monitor.run()));
        }
    }
}

/// The task that measures the link to one peer.
struct PeerMonitor {
    transport: PeerTransport,
    peer: NodeId,
}

impl PeerMonitor {
    async fn run(self) {
        tokio::join!(self.keep_exchanging(), self.keep_probing(), self.detect_silence());
    }

    /// Marks the peer as silent whenever no report has been exchanged for [`SILENCE_MAX`].
    async fn detect_silence(&self) {
        loop {
            self.wait_for(|_, peer| peer.is_heard).await;

            let silence = self.read_peer(|peer| peer.heard_at.elapsed()).unwrap_or_default();
            if silence < SILENCE_MAX {
                sleep(SILENCE_MAX - silence).await;
            } else {
                self.transport
                    .shared
                    .link_table
                    .send_modify(|table| table.record_silence(self.peer));
            }
        }
    }

    /// Keeps a connection for the reports open. Whenever it fails, the link is probed.
    async fn keep_exchanging(&self) {
        loop {
            let _ = self.exchange_reports().await;

            // A failed dial says nothing new about the peer's process.
            if self.read_peer(|peer| peer.is_connected) == Some(true) {
                let table = &self.transport.shared.link_table;
                table.send_modify(|table| table.record_closed_connection(self.peer));
            }

            self.transport.update_peer(self.peer, |peer| peer.is_connected = false);
            self.transport.suspect(self.peer);
            sleep(PAUSE_MIN).await;
        }
    }

    /// Dials the peer, and exchanges reports until the connection fails.
    async fn exchange_reports(&self) -> Result<(), DialError> {
        let Self { transport, peer } = self;
        let mut connection = transport.dial_for_probe(*peer, &self.address()).await?;

        loop {
            let change_count = transport.table().change_count;
            let own_report = to_payload(&transport.table().report_for(*peer));
            let exchange = transport.observe(*peer, async {
                connection.writer.send(&own_report).await?;
                from_payload(&connection.reader.recv().await?)
            });
            let response = timeout(SILENCE_MAX, exchange).await.map_err(io::Error::from)?;
            let report = response?;

            let table = &transport.shared.link_table;
            table.send_if_modified(|table| table.receive(*peer, report, DialledBy::ThisNode));

            // Exchange sooner if the table has changed, or if a probe is counting the exchanges.
            sleep(PAUSE_MIN).await;
            let reason_to_exchange =
                self.wait_for(|table, peer| table.change_count != change_count || peer.is_probed());
            let _ = timeout(IDLE_PAUSE - PAUSE_MIN, reason_to_exchange).await;
        }
    }

    /// Probes the link periodically, and sooner while it is suspected or not known to work.
    async fn keep_probing(&self) {
        let mut last_round = self.transport.table().round;
        loop {
            // A probe's time limit is counted in exchanges, and a silent peer has none.
            self.wait_for(|_, peer| peer.is_heard).await;
            last_round = self.probe(last_round).await;

            sleep(PAUSE_MIN).await;
            let reason_to_probe =
                self.wait_for(|_, peer| peer.is_suspected || peer.measured != Measurement::Works);
            let _ = timeout(PROBE_PERIOD - PAUSE_MIN, reason_to_probe).await;
        }
    }

    /// Probes the link once, and records the result. Takes the round in which the previous probe
    /// began, and returns the round in which this probe began.
    async fn probe(&self, last_round: u64) -> u64 {
        let table = &self.transport.shared.link_table;
        let round = table.borrow().round;

        let mut may_begin_round = false;
        table.send_modify(|table| {
            if let Some(peer) = table.peers.get_mut(&self.peer) {
                // A probe begins no round if the link is known to be broken, or if a round has
                // begun since the previous probe. A bad link would otherwise cause endless rounds.
                may_begin_round = round == last_round && !peer.measured.is_failure();
                peer.is_suspected = false;
                peer.probe = Some(TrafficDuringProbe::default());
            }
        });

        // Retry until an attempt succeeds, and remember the furthest stage that any has reached.
        let mut reached = Measurement::NoConnection;
        let attempts = async {
            loop {
                let attempt =
                    self.transport.try_link(self.peer, &self.address(), &mut reached).await;
                if attempt.is_ok() {
                    break;
                }

                sleep(PAUSE_MIN).await;
                self.wait_for(|_, peer| peer.is_heard).await;
            }
        };

        // If exchanges go on while the probe hangs, the link is probably faulty. The same fault may
        // have hit idle links, so begin a new round without waiting for this probe to fail.
        let time_limit = async {
            self.wait_for_exchanges(EXCHANGES_UNTIL_NEW_ROUND).await;
            let is_still_probing = self.read_peer(|peer| peer.probe.is_some()).unwrap_or(false);
            if is_still_probing && may_begin_round {
                table.send_modify(|table| table.begin_round(round.saturating_add(1)));
            }
            self.wait_for_exchanges(EXCHANGES_UNTIL_FAILURE).await;
        };

        tokio::select! {
            biased;
            () = attempts => {}
            () = time_limit => {}
        }

        table.send_modify(|table| table.end_probe(self.peer, round, reached));
        round
    }

    /// Waits until a connection has had this many exchanges since the probe began, or until the
    /// table has discarded the probe because the peer was silent.
    async fn wait_for_exchanges(&self, count: u32) {
        let is_due =
            |traffic: TrafficDuringProbe| traffic.exchanges.iter().any(|done| *done >= count);
        self.wait_for(|_, peer| peer.probe.is_none_or(is_due)).await;
    }

    /// Waits until the table and its entry for the peer meet a condition.
    async fn wait_for(&self, condition: impl Fn(&LinkTable, &PeerLinks) -> bool) {
        let holds = |table: &LinkTable| {
            table.peers.get(&self.peer).is_some_and(|peer| condition(table, peer))
        };
        let _ = self.transport.shared.link_table.subscribe().wait_for(holds).await;
    }

    fn address(&self) -> String {
        self.read_peer(|peer| peer.address.clone()).unwrap_or_default()
    }

    /// Reads from the peer's entry in the table. Returns `None` if the peer is no longer a member.
    fn read_peer<T>(&self, read: impl FnOnce(&PeerLinks) -> T) -> Option<T> {
        self.transport.table().peers.get(&self.peer).map(read)
    }
}
