//! Limits the connections and streams (watches and inboxes) of clients, and reports who holds them
//! (protocol M5).
//!
//! A fixed limit for each client would waste free capacity, and would not stop an attacker with
//! many addresses. Anybody may therefore use what is free. At a limit, the *largest* tenant, which
//! holds the most memory or streams, loses one. For example, a node allows four streams, and tenant
//! A has all four. B's first two streams each evict one of A's. B's third is rejected, because it
//! would make B the largest. The same rule applies among the addresses of one tenant.
//!
//! A connection goes through these states:
//!
//! 1. *Unauthenticated*: it counts for its source address ([`OpenConnections::accept`]).
//! 2. *Admitted*: a request has authenticated, and the connection counts for that request's tenant
//!    ([`ConnectionTicket::admit`]).
//! 3. *Evicted*, from either state: it is removed from its table, and its task is notified to close
//!    it.
//!
//! Eviction breaks transfers that have begun, so the largest tenant is slowed down earlier:
//!
//! | memory used | the largest tenant gets | see |
//! |---|---|---|
//! | above 7/8 | no new stream | [`OpenConnections::open_stream`] |
//! | above 15/16 | no request with a long body | [`OpenConnections::has_room_to_grow`] |
//! | all | its connections evicted | [`ConnectionTicket::set_buffered`] |

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_api::ConnectionUsage;
use quorate_process::connection_table::{ConnectionId, ConnectionTable, Turnover};
use tokio::sync::Notify;
use tokio::task::yield_now;
use tokio::time::{Instant, timeout};

use super::budget::{CONNECTION_BYTES, ConnectionLimits, UNAUTHENTICATED_BYTES, connections_in};
use super::tenant::Tenant;
use crate::metrics::Meter;

/// Maximum number of evicted connections that are still open. Above it, all other connections
/// pause.
const CLOSING_MAX: usize = 4;

/// The weight of every stream in its table, because streams are limited by number.
const STREAM_WEIGHT: usize = 1;

/// The opening time of admitted connections and of streams. A table reads that time only to find an
/// unauthenticated connection to replace.
const UNUSED_TIME_MS: u64 = 0;

/// The open connections and streams of a server.
///
/// - Unauthenticated connections have slots and memory of their own, so that a health probe or a
///   new client always gets in. They also borrow what is free, but never evict an admitted one.
/// - A change of a connection restores the memory limits before it releases the lock.
/// - Each [`ConnectionTicket`] is counted exactly once: in `unauthenticated`, in `admitted`, or
///   after its eviction in `closing`. It moves between them only under the lock, because an
///   eviction can race with the connection's own request or close.
/// - Each connection in a table counts as at least [`CONNECTION_BYTES`], so that the memory limit
///   also bounds idle connections.
/// - An evicted connection keeps its memory and its descriptor until its task has run. Above
///   [`CLOSING_MAX`] of those, all others pause. Otherwise one long event could be copied into the
///   buffers of every watcher before the first evicted watcher had freed its copy.
pub struct OpenConnections {
    tables: Mutex<Tables>,
    /// The number of evicted connections that are still open.
    closing: AtomicUsize,
    /// Wakes the listener when there may be room for another unauthenticated connection.
    slot_freed: Notify,
    /// The origin of the times in the tables.
    epoch: Instant,
    meter: Meter,
}

/// Connections by tenant, from which the table picks a *victim* to evict. Each has a *weight* (its
/// cost), and a `Notify` that signals its eviction.
type TenantTable = ConnectionTable<Tenant, Arc<Notify>>;

#[derive(Default)]
struct Tables {
    limits: ConnectionLimits,
    /// The connections that are not admitted yet, by address. Their weights are bytes.
    unauthenticated: TenantTable,
    /// The other connections, by the tenant of their latest request. Their weights are bytes.
    admitted: TenantTable,
    /// The open watches and inboxes.
    streams: TenantTable,
    /// The client that last got 429, until the log has reported it.
    last_rejected: Option<Tenant>,
}

impl Tables {
    /// Returns the memory for unauthenticated connections: their own, and what admitted ones leave.
    fn unauthenticated_bytes_max(&self) -> usize {
        let borrowed = self.limits.bytes.saturating_sub(self.admitted.weight());
        UNAUTHENTICATED_BYTES + borrowed
    }

    /// Returns whether one more unauthenticated connection fits, both by number and by memory.
    fn has_room_to_accept(&self) -> bool {
        let unauthenticated = self.unauthenticated.len();
        let open = unauthenticated + self.admitted.len();
        open < self.limits.admitted + self.limits.spare
            && unauthenticated < connections_in(self.unauthenticated_bytes_max())
    }

    fn is_nearly_full(&self) -> bool {
        self.admitted.weight() > self.limits.bytes / 8 * 7
    }

    /// Returns whether memory is so short that a new stream would soon evict its client's own
    /// connections, or those of an equally large one. A rejection lets their transfers finish.
    fn should_reject_stream(&self, tenant: &Tenant, address: Option<IpAddr>) -> bool {
        if !self.is_nearly_full() {
            return false;
        }

        // A larger tenant would lose its connections first.
        if self.has_larger_tenant_than(tenant) {
            return false;
        }

        // If another address holds most of this tenant's memory, that address would lose them
        // first.
        !self.admitted.is_crowded_out(tenant, address)
    }

    fn has_larger_tenant_than(&self, tenant: &Tenant) -> bool {
        let added_bytes = 0;
        self.admitted.victim_for(tenant, added_bytes).is_some()
    }

    /// Returns the table in which a connection is, unless it has been evicted.
    fn table_of(&mut self, row: &TableRow) -> &mut TenantTable {
        if row.tenant.is_some() { &mut self.admitted } else { &mut self.unauthenticated }
    }
}

/// Returns the connection to evict for a client: one of a larger tenant, or else one of a larger
/// address of its own tenant.
fn victim_for(
    table: &TenantTable,
    tenant: &Tenant,
    address: Option<IpAddr>,
    weight: usize,
) -> Option<ConnectionId> {
    table.victim_for(tenant, weight).or_else(|| table.victim_within(tenant, address, weight))
}

impl OpenConnections {
    pub fn new(meter: Meter) -> Arc<Self> {
        Arc::new(Self {
            tables: Mutex::default(),
            closing: AtomicUsize::new(0),
            slot_freed: Notify::new(),
            epoch: Instant::now(),
            meter,
        })
    }

    pub fn meter(&self) -> &Meter {
        &self.meter
    }

    pub fn set_limits(&self, limits: ConnectionLimits) {
        self.tables.lock().limits = limits;
        self.meter.connections_max.set(limits.admitted as i64);
        self.meter.connection_bytes_max.set((limits.bytes + UNAUTHENTICATED_BYTES) as i64);
    }

    /// Adds a new connection. Waits briefly if no other connection can be evicted yet.
    pub async fn accept(self: &Arc<Self>, from: Option<IpAddr>) -> ConnectionTicket {
        loop {
            // A flood of new connections must not evict faster than the victims can close.
            while self.awaits_evictions() {
                yield_now().await;
            }

            let grace_left = match self.try_accept(from) {
                Ok(ticket) => return ticket,
                Err(grace_left) => grace_left,
            };

            // Room may appear sooner, when a connection closes or authenticates.
            let _ = timeout(grace_left, self.slot_freed.notified()).await;
        }
    }

    /// Adds a new connection, or returns how long it takes until an older one can be evicted.
    fn try_accept(self: &Arc<Self>, from: Option<IpAddr>) -> Result<ConnectionTicket, Duration> {
        let now_ms = self.epoch.elapsed().as_millis() as u64;
        let mut tables = self.tables.lock();

        // A new connection is never rejected, because an honest client may share its address with
        // an attacker. It replaces an older one that has had its time to authenticate.
        if !tables.has_room_to_accept() {
            match tables.unauthenticated.turnover(now_ms) {
                Some(Turnover::Evict(victim)) => self.evict(&mut tables.unauthenticated, victim),
                Some(Turnover::WaitMs(ms)) => return Err(Duration::from_millis(ms)),
                // There is no unauthenticated connection to replace.
                None => {}
            }
        }

        let evicted = Arc::new(Notify::new());
        let source = Tenant::at(from);
        let id = tables.unauthenticated.insert(source, CONNECTION_BYTES, now_ms, evicted.clone());
        self.evict_excess(&mut tables);

        let row = Mutex::new(TableRow { id, tenant: None, bytes: CONNECTION_BYTES });
        Ok(ConnectionTicket { connections: self.clone(), address: from, row, evicted })
    }

    /// Adds one of at most `max` streams. Returns `None` if the client has used up its share.
    pub fn open_stream(
        self: &Arc<Self>,
        tenant: &Tenant,
        address: Option<IpAddr>,
        max: usize,
    ) -> Option<StreamTicket> {
        let mut tables = self.tables.lock();
        if tables.should_reject_stream(tenant, address) {
            return None;
        }

        // At the limit, the stream replaces one of a larger tenant or address, if there is any.
        if tables.streams.len() >= max {
            let victim = victim_for(&tables.streams, tenant, address, STREAM_WEIGHT)?;
            let victim_evicted = tables.streams.remove(victim)?;
            victim_evicted.notify_one();
            self.meter.connections_evicted.inc();
        }

        let evicted = Arc::new(Notify::new());
        let id = tables.streams.insert_from(
            tenant.clone(),
            address,
            STREAM_WEIGHT,
            UNUSED_TIME_MS,
            evicted.clone(),
        );
        Some(StreamTicket { connections: self.clone(), id, evicted })
    }

    /// Returns whether connections have to pause until evicted ones have released their memory.
    pub fn awaits_evictions(&self) -> bool {
        self.closing.load(Ordering::Relaxed) > CLOSING_MAX
    }

    /// Returns whether connections have nearly used up their share of the memory.
    pub fn is_nearly_full(&self) -> bool {
        self.tables.lock().is_nearly_full()
    }

    /// Returns whether a tenant may send a long body without evicting its own earlier requests.
    ///
    /// The threshold is above that of [`Self::is_nearly_full`], where the server begins to close
    /// connections with grown buffers after their responses. That frees the memory of idle
    /// connections before any request is rejected here.
    pub fn has_room_to_grow(&self, tenant: &Tenant) -> bool {
        let tables = self.tables.lock();
        if tables.admitted.weight() <= tables.limits.bytes / 16 * 15 {
            return true;
        }

        // A larger tenant would lose its connections first.
        if tables.has_larger_tenant_than(tenant) {
            return true;
        }

        // The next victim may be a stalled stream, whose client is not reading. Evicting it does
        // little harm, because a stream can resume.
        tables.admitted.victim().is_some_and(|victim| tables.admitted.is_expendable(victim))
    }

    /// Remembers a client that got 429, for the log.
    pub fn note_rejection(&self, tenant: &Tenant) {
        self.tables.lock().last_rejected = Some(tenant.clone());
    }

    /// Describes the largest tenant of each table for the log, and takes the last rejection to
    /// report it too.
    pub fn describe_largest(&self) -> String {
        let mut tables = self.tables.lock();
        let mut clauses = Vec::new();

        for (table, kind) in [
            (&tables.admitted, "connections"),
            (&tables.streams, "streams"),
            (&tables.unauthenticated, "unauthenticated connections"),
        ] {
            let largest = table.holders().max_by_key(|(_, _, weight)| *weight);
            if let Some((tenant, count, _)) = largest {
                clauses.push(format!("{tenant} holds {count} of {} {kind}", table.len()));
            }
        }

        // Each rejection is reported only once.
        if let Some(tenant) = tables.last_rejected.take() {
            clauses.push(format!("{tenant} was rejected last"));
        }
        clauses.join(", ")
    }

    /// Returns the usage of each credential that holds anything, ordered by name. All clients
    /// without a credential share one row.
    pub fn usage(&self) -> Vec<ConnectionUsage> {
        let tables = self.tables.lock();
        let mut by_credential = BTreeMap::<_, ConnectionUsage>::new();

        let connections = tables.admitted.holders().chain(tables.unauthenticated.holders());
        for (tenant, count, bytes) in connections {
            let usage = by_credential.entry(tenant.credential()).or_default();
            usage.connections += count as u64;
            usage.bytes += bytes as u64;
        }
        for (tenant, count, _) in tables.streams.holders() {
            by_credential.entry(tenant.credential()).or_default().streams += count as u64;
        }

        by_credential
            .into_iter()
            .map(|(name, usage)| ConnectionUsage {
                credential: name.map(ToString::to_string),
                ..usage
            })
            .collect()
    }

    /// Evicts connections until the rest fit into memory, and updates the metrics.
    fn evict_excess(&self, tables: &mut Tables) {
        while tables.admitted.weight() > tables.limits.bytes
            && let Some(victim) = tables.admitted.victim()
        {
            self.evict(&mut tables.admitted, victim);
        }

        // Unauthenticated connections come second, because they borrow what admitted ones leave
        // free.
        while tables.unauthenticated.weight() > tables.unauthenticated_bytes_max()
            && let Some(victim) = tables.unauthenticated.victim()
        {
            self.evict(&mut tables.unauthenticated, victim);
        }

        let open = tables.admitted.len() + tables.unauthenticated.len();
        let bytes = tables.admitted.weight() + tables.unauthenticated.weight();
        debug_assert!(bytes >= open * CONNECTION_BYTES, "{open} connections in only {bytes} bytes");
        self.meter.connections.set(open as i64);
        self.meter.connection_bytes.set(bytes as i64);
    }

    /// Removes a connection from its table, and notifies its task to close it.
    fn evict(&self, table: &mut TenantTable, victim: ConnectionId) {
        let evicted = table.remove(victim).expect("a victim is in its table");
        evicted.notify_one();
        self.closing.fetch_add(1, Ordering::Relaxed);
        self.meter.connections_evicted.inc();
    }
}

/// A permit for one open connection. Its owner must drop it as soon as it is evicted, because other
/// connections wait for that.
pub struct ConnectionTicket {
    connections: Arc<OpenConnections>,
    address: Option<IpAddr>,
    /// Only the connection's task takes this lock, so it is never contended. It is always taken
    /// before the lock of the tables.
    row: Mutex<TableRow>,
    evicted: Arc<Notify>,
}

/// A connection's row in the tables.
struct TableRow {
    id: ConnectionId,
    /// `None` while the connection is unauthenticated.
    tenant: Option<Tenant>,
    /// The connection's estimated memory, which it takes along when it moves to another tenant.
    bytes: usize,
}

impl ConnectionTicket {
    /// Attributes the connection to the tenant of its latest request, because a proxy uses one
    /// connection for many credentials. Returns false if the tenant has used up its share, or if
    /// the connection turns out to be evicted.
    pub fn admit(&self, tenant: &Tenant) -> bool {
        // Most requests come from the same client as the previous one, and skip the shared lock.
        let mut row = self.row.lock();
        if row.tenant.as_ref() == Some(tenant) {
            return true;
        }

        // Another thread may just have evicted this connection, and then nobody has to make room.
        let mut tables = self.connections.tables.lock();
        if !tables.table_of(&row).contains(row.id) {
            return false;
        }

        // At the limit, a newly authenticated connection replaces one of a larger tenant or
        // address. A connection that only changes its tenant is already counted.
        if row.tenant.is_none() && tables.admitted.len() >= tables.limits.admitted {
            let victim = victim_for(&tables.admitted, tenant, self.address, row.bytes);
            let Some(victim) = victim else {
                self.connections.meter.connections_rejected.inc();
                return false;
            };
            self.connections.evict(&mut tables.admitted, victim);
        }

        let evicted = tables.table_of(&row).remove(row.id).expect("its own row is no victim");
        row.id = tables.admitted.insert_from(
            tenant.clone(),
            self.address,
            row.bytes,
            UNUSED_TIME_MS,
            evicted,
        );
        row.tenant = Some(tenant.clone());
        self.connections.evict_excess(&mut tables);

        // The listener may be waiting for this connection to leave the unauthenticated ones.
        self.connections.slot_freed.notify_one();
        true
    }

    /// Returns whether this connection's address holds as much memory as any other of the tenant.
    pub fn is_from_largest_address(&self, tenant: &Tenant) -> bool {
        let added_bytes = 0;
        self.connections
            .tables
            .lock()
            .admitted
            .victim_within(tenant, self.address, added_bytes)
            .is_none()
    }

    pub fn is_admitted(&self) -> bool {
        self.row.lock().tenant.is_some()
    }

    /// Sets the bytes that the connection holds beyond those of an idle one. That may evict any
    /// connection, including this one. An address loses its stalled streams first, because a stream
    /// can resume, while a command would be left with an unknown outcome.
    pub fn set_buffered(&self, bytes: usize, is_stalled_stream: bool) {
        let mut row = self.row.lock();
        let mut tables = self.connections.tables.lock();

        // Count at most half of the limit. An event cannot be split, so the watcher of a huge event
        // would otherwise be evicted on every attempt to resume.
        row.bytes = CONNECTION_BYTES + bytes.min(tables.limits.bytes / 2);

        // These calls do nothing if the connection has been evicted.
        tables.table_of(&row).set_weight(row.id, row.bytes);
        tables.table_of(&row).set_expendable(row.id, is_stalled_stream);
        self.connections.evict_excess(&mut tables);
    }

    /// Waits until the connection is evicted.
    pub async fn evicted(&self) {
        self.evicted.notified().await;
    }
}

impl Drop for ConnectionTicket {
    fn drop(&mut self) {
        let row = self.row.lock();
        let mut tables = self.connections.tables.lock();

        // An evicted connection has already left its table, and has counted as closing since then.
        let was_evicted = tables.table_of(&row).remove(row.id).is_none();
        if was_evicted {
            let closing = self.connections.closing.fetch_sub(1, Ordering::Relaxed);
            debug_assert!(closing > 0, "{:?} is neither in its table nor closing", row.id);
        }

        self.connections.evict_excess(&mut tables);
        self.connections.slot_freed.notify_one();
    }
}

/// A permit for one open stream.
pub struct StreamTicket {
    connections: Arc<OpenConnections>,
    id: ConnectionId,
    /// Notified when the stream is evicted.
    pub evicted: Arc<Notify>,
}

impl Drop for StreamTicket {
    fn drop(&mut self) {
        self.connections.tables.lock().streams.remove(self.id);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn only_the_largest_tenant_lacks_room_and_only_if_it_has_no_stalled_stream() {
        let all = OpenConnections::new(Meter::default());
        all.set_limits(ConnectionLimits { bytes: 4 << 20, ..ConnectionLimits::default() });
        let [greedy, other] = [1, 2].map(|host| Tenant::at(Some([10, 0, 0, host].into())));
        let quarter = (1 << 20) - CONNECTION_BYTES;
        let mut tickets = Vec::new();
        for _ in 0..4 {
            assert!(all.has_room_to_grow(&greedy));
            let ticket = all.accept(None).await;
            assert!(ticket.admit(&greedy));
            ticket.set_buffered(quarter, false);
            tickets.push(ticket);
        }
        assert!(!all.has_room_to_grow(&greedy));
        assert!(all.has_room_to_grow(&other));

        tickets[2].set_buffered(quarter, true);
        assert!(all.has_room_to_grow(&greedy));
    }

    #[tokio::test]
    async fn a_tenant_that_has_filled_the_memory_gets_streams_only_if_one_address_is_to_blame() {
        let fleet = Tenant::Credential("agents".parse().unwrap());
        let address = |host| Some(IpAddr::from([10, 0, 0, host]));
        for (hosts, is_admitted) in [([1, 1, 1, 2], true), ([1, 2, 3, 4], false)] {
            let all = OpenConnections::new(Meter::default());
            all.set_limits(ConnectionLimits { bytes: 4 << 20, ..ConnectionLimits::default() });
            let mut tickets = Vec::new();
            for host in hosts {
                let ticket = all.accept(address(host)).await;
                assert!(ticket.admit(&fleet));
                ticket.set_buffered((1 << 20) - CONNECTION_BYTES, false);
                tickets.push(ticket);
            }
            assert!(all.open_stream(&fleet, address(1), 9).is_none());
            assert_eq!(all.open_stream(&fleet, address(5), 9).is_some(), is_admitted);
        }
    }

    /// Returns an empty table whose authenticated connections may use 4 MiB.
    fn four_mib() -> Arc<OpenConnections> {
        let all = OpenConnections::new(Meter::default());
        all.set_limits(ConnectionLimits { bytes: 4 << 20, ..ConnectionLimits::default() });
        all
    }

    /// Opens a connection of a tenant that is charged this much.
    async fn open(all: &Arc<OpenConnections>, tenant: &Tenant, kib: usize) -> ConnectionTicket {
        let ticket = all.accept(None).await;
        assert!(ticket.admit(tenant));
        ticket.set_buffered((kib << 10) - CONNECTION_BYTES, false);
        ticket
    }

    fn is_evicted(ticket: &ConnectionTicket) -> bool {
        ticket.evicted().now_or_never().is_some()
    }

    #[tokio::test]
    async fn the_largest_tenant_gets_no_stream_above_7_8_and_no_long_request_above_15_16() {
        let [greedy, other] = [1, 2].map(|host| Tenant::at(Some([10, 0, 0, host].into())));
        for (used_kib, gets_stream, may_grow) in
            [(3_584, true, true), (3_586, false, true), (3_840, false, true), (3_842, false, false)]
        {
            let all = four_mib();
            let _first = open(&all, &greedy, used_kib / 2).await;
            let _second = open(&all, &greedy, used_kib / 2).await;
            assert_eq!(all.open_stream(&greedy, None, 9).is_some(), gets_stream, "{used_kib}");
            assert_eq!(all.has_room_to_grow(&greedy), may_grow, "{used_kib}");
            assert!(all.open_stream(&other, None, 9).is_some());
        }
    }

    #[tokio::test]
    async fn when_the_memory_is_full_the_largest_tenant_loses_its_stalled_stream_first() {
        let [greedy, other] = [1, 2].map(|host| Tenant::at(Some([10, 0, 0, host].into())));
        let all = four_mib();
        let cheap = open(&all, &greedy, 1_000).await;
        let expensive = open(&all, &greedy, 1_500).await;
        let stalled = open(&all, &greedy, 100).await;
        stalled.set_buffered(0, true);

        // The most expensive connection of all belongs to the smaller tenant.
        let large = open(&all, &other, 1_900).await;
        let evicted = [&cheap, &expensive, &stalled, &large].map(is_evicted);
        assert_eq!(evicted, [false, true, true, false]);
    }

    #[tokio::test]
    async fn a_connection_that_has_been_evicted_does_not_evict_another_when_it_authenticates() {
        let [large, small] = [1, 2].map(|host| Tenant::at(Some([10, 0, 0, host].into())));
        let all = OpenConnections::new(Meter::default());
        all.set_limits(ConnectionLimits { admitted: 3, ..ConnectionLimits::default() });
        let mut full = Vec::new();
        for _ in 0..3 {
            full.push(open(&all, &large, 100).await);
        }

        let late = all.accept(None).await;
        all.evict(&mut all.tables.lock().unauthenticated, late.row.lock().id);

        assert!(!late.admit(&small));
        assert!(!full.iter().any(is_evicted));
    }

    #[tokio::test]
    async fn one_event_that_exceeds_the_memory_does_not_evict_its_own_connection() {
        let ticket = open(&four_mib(), &Tenant::at(None), 8_000).await;
        assert!(!is_evicted(&ticket));
    }

    #[tokio::test]
    async fn unauthenticated_connections_that_grow_evict_only_each_other() {
        let all = four_mib();
        let admitted = open(&all, &Tenant::at(None), 2_000).await;
        let mut flood = Vec::new();
        for _ in 0..(UNAUTHENTICATED_BYTES >> 20) + 4 {
            let ticket = all.accept(None).await;
            ticket.set_buffered(1 << 20, false);
            flood.push(ticket);
            flood.retain(|ticket| !is_evicted(ticket));
        }
        assert!(!is_evicted(&admitted));

        // They have their reserve, and the 2 MiB that the other connection leaves free.
        let free_mib = (UNAUTHENTICATED_BYTES >> 20) + 2;
        assert!((free_mib - 1..=free_mib).contains(&flood.len()), "{}", flood.len());
    }
}
