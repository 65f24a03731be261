//! Accepts a bounded number of TCP connections, and decides which to evict at the limit (protocol
//! G5).
//!
//! A program that floods the agent must not lock the other programs out. So a new connection is
//! never rejected, and an old one from the largest group of connections is closed instead. An
//! agent's clients usually share one address, so connections are grouped by both address and
//! [`Activity`]. For example, if 127.0.0.1 has 900 idle connections and 3 that read keys, the
//! oldest idle one is evicted.
//!
//! A *blocking query* waits for a change, possibly for minutes. While it holds a [`BlockingSlot`],
//! its connection cannot be evicted. Blocking queries compete only with each other for these slots,
//! and a query that loses its slot responds early.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_process::connection_table::{ConnectionId, ConnectionTable, Turnover, source_of};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

/// The pause in which an evicted connection releases its file descriptor and its memory.
const EVICTION_PAUSE: Duration = Duration::from_millis(10);
/// Maximum number of connections that the kernel queues until they are accepted.
const BACKLOG: u32 = 1_024;
/// The size of a socket's buffers in the kernel, in bytes. They count against the cgroup, and would
/// otherwise grow to megabytes for each socket.
const SOCKET_BUFFER_LEN: u32 = 16 * 1024;

/// The weight of every connection in its table, so that groups are compared by their numbers of
/// connections.
const WEIGHT: usize = 1;

/// The current use of a connection. The numbers are hashes of the client's access token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Activity {
    /// The first request has not arrived completely.
    Opening,
    /// A request has been served, and the next one has not arrived completely.
    Idle,
    /// A request that needs no access token, such as one for the catalog.
    Public,
    /// A request for one key, session or registration.
    Key(u64),
    /// A request for all keys under a prefix.
    Prefix(u64),
}

/// The connections that compete for room as one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ConnectionGroup {
    source: IpAddr,
    activity: Activity,
}

/// The connections of one port.
///
/// Blocking queries may use at most three quarters of the connections. The others can be evicted,
/// so a new connection is never rejected, and a connection flood cannot interrupt a blocking query.
#[derive(Debug)]
pub(crate) struct Connections {
    tables: Mutex<Tables>,
    /// One permit for each of `limit` connections. An evicted connection keeps its permit until its
    /// task has ended, so the limit bounds the memory that is really in use.
    permits: Arc<Semaphore>,
    limit: usize,
    /// The origin of the tables' clock.
    began: Instant,
}

#[derive(Debug, Default)]
struct Tables {
    /// The connections that may be evicted. Notifying a value closes its connection.
    evictable: ConnectionTable<ConnectionGroup, Arc<Notify>>,
    /// The connections with a blocking slot. Dropping a value makes its query respond early.
    blocking: ConnectionTable<ConnectionGroup, oneshot::Sender<()>>,
}

/// The place of one connection in the tables of its port. Dropping it frees the place.
#[derive(Debug)]
pub(crate) struct Admission {
    connections: Arc<Connections>,
    source: IpAddr,
    /// The start of the grace period in which a new connection is normally not evicted. A new
    /// activity does not reset it, because a busy client could then renew its grace period forever.
    accepted_ms: u64,
    /// Whoever holds both locks takes the tables first.
    row: Mutex<EvictableRow>,
    /// Ends the task that serves the connection.
    closing: Arc<Notify>,
    /// Ends a blocking query, because the client has closed its side of the connection.
    pub end_of_input: Notify,
    _permit: OwnedSemaphorePermit,
}

/// The latest row of a connection in [`Tables::evictable`]. The table lacks the row after an
/// eviction, and during a blocking query.
#[derive(Clone, Copy, Debug)]
struct EvictableRow {
    id: ConnectionId,
    activity: Activity,
}

/// The right of a query to block for as long as its client has asked. Dropping the slot makes the
/// connection evictable again.
#[derive(Debug)]
pub(crate) struct BlockingSlot<'a> {
    admission: &'a Admission,
    id: ConnectionId,
    /// Closes when another query takes the slot.
    displaced: oneshot::Receiver<()>,
}

/// The result of an attempt to evict a connection.
enum Eviction {
    /// A connection is closing, and will release its permit.
    Done,
    /// No connection may be evicted yet.
    RetryAfter(Duration),
}

/// Opens a port whose connections have small receive buffers.
pub(crate) fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    listen_with(socket, address)
}

/// Works like [`listen`], with a socket that already has other options set.
pub(crate) fn listen_with(socket: TcpSocket, address: SocketAddr) -> io::Result<TcpListener> {
    socket.set_reuseaddr(true)?;
    socket.set_recv_buffer_size(SOCKET_BUFFER_LEN)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// Serves each connection in a task of its own, so that a panic ends only that connection.
pub(crate) async fn accept<F>(
    listener: TcpListener,
    connections: Arc<Connections>,
    serve: impl Fn(TcpStream, Arc<Admission>) -> F,
) where
    F: Future<Output = ()> + Send + 'static,
{
    let mut tasks = JoinSet::new();
    loop {
        let (stream, caller) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                // The usual cause is that the process has run out of file descriptors.
                tracing::warn!(%error, "cannot accept a connection: check the limit of open files");
                let pause = match connections.evict() {
                    Eviction::Done => EVICTION_PAUSE,
                    Eviction::RetryAfter(pause) => pause,
                };
                sleep(pause).await;
                continue;
            }
        };

        // Responses are written whole, so Nagle's algorithm would only delay them.
        let _ = stream.set_nodelay(true);
        // Limit the unsent data that the kernel holds for a client that reads slowly.
        #[cfg(target_os = "linux")]
        let _ = socket2::SockRef::from(&stream).set_tcp_notsent_lowat(SOCKET_BUFFER_LEN);

        let admission = Arc::new(connections.admit(source_of(caller.ip())).await);
        let serving = Box::pin(serve(stream, admission.clone()));

        // The set keeps finished tasks until they are joined.
        while tasks.try_join_next().is_some() {}
        tasks.spawn(async move {
            tokio::select! {
                () = serving => {}
                () = admission.closing.notified() => {}
            }
        });
    }
}

impl Connections {
    pub fn new(limit: usize) -> Arc<Self> {
        let permits = Arc::new(Semaphore::new(limit));
        Arc::new(Self { tables: Mutex::default(), permits, limit, began: Instant::now() })
    }

    /// Returns the number of blocking slots that are taken.
    pub fn blocking_queries(&self) -> usize {
        self.tables.lock().blocking.len()
    }

    fn now_ms(&self) -> u64 {
        self.began.elapsed().as_millis() as u64
    }

    /// Makes room for a new connection, and enters it in the table.
    async fn admit(self: &Arc<Self>, source: IpAddr) -> Admission {
        let permit = self.acquire_permit().await;

        let closing = Arc::new(Notify::new());
        let accepted_ms = self.now_ms();
        let activity = Activity::Opening;
        let group = ConnectionGroup { source, activity };
        let id = self.tables.lock().evictable.insert(group, WEIGHT, accepted_ms, closing.clone());

        let row = Mutex::new(EvictableRow { id, activity });
        Admission {
            connections: self.clone(),
            source,
            accepted_ms,
            row,
            closing,
            end_of_input: Notify::new(),
            _permit: permit,
        }
    }

    /// Takes a free permit, or else evicts a connection and waits for its permit.
    async fn acquire_permit(&self) -> OwnedSemaphorePermit {
        if let Ok(permit) = self.permits.clone().try_acquire_owned() {
            return permit;
        }

        loop {
            let freed = self.permits.clone().acquire_owned();
            let acquired = match self.evict() {
                Eviction::Done => freed.await,
                // A connection may also close by itself during the pause.
                Eviction::RetryAfter(pause) => match timeout(pause, freed).await {
                    Ok(acquired) => acquired,
                    Err(_) => continue,
                },
            };
            return acquired.expect("the semaphore is never closed");
        }
    }

    /// Closes one connection, normally the oldest of the largest group.
    fn evict(&self) -> Eviction {
        let mut tables = self.tables.lock();
        let victim = match tables.evictable.turnover(self.now_ms()) {
            Some(Turnover::Evict(id)) => id,
            Some(Turnover::WaitMs(left)) => {
                return Eviction::RetryAfter(Duration::from_millis(left));
            }
            None => return Eviction::RetryAfter(EVICTION_PAUSE),
        };
        let closing = tables.evictable.remove(victim).expect("the table has its victim");
        closing.notify_one();
        drop(tables);

        tracing::warn!(
            limit = self.limit,
            "too many connections: old ones are closed; find the program that holds them, or raise \
             --memory"
        );
        Eviction::Done
    }
}

impl Admission {
    pub fn activity(&self) -> Activity {
        self.row.lock().activity
    }

    /// Moves the connection to the back of the eviction queue for this activity.
    pub fn begin(&self, activity: Activity) {
        let mut tables = self.connections.tables.lock();
        let mut row = self.row.lock();
        tables.evictable.remove(row.id);

        let group = ConnectionGroup { source: self.source, activity };
        let id = tables.evictable.insert(group, WEIGHT, self.accepted_ms, self.closing.clone());
        *row = EvictableRow { id, activity };
    }

    pub fn close(&self) {
        self.closing.notify_one();
    }

    /// Takes a free slot, or a slot of a larger group. Returns `None` if there is neither.
    pub fn take_blocking_slot(&self) -> Option<BlockingSlot<'_>> {
        let mut tables = self.connections.tables.lock();
        let row = *self.row.lock();
        let group = ConnectionGroup { source: self.source, activity: row.activity };

        // A quarter of the connections stays evictable, so that a new one always finds room.
        let slots = self.connections.limit / 4 * 3;
        if tables.blocking.len() >= slots {
            let victim = tables.blocking.victim_for(&group, WEIGHT)?;
            tables.blocking.remove(victim);
        }

        tables.evictable.remove(row.id);
        let (sender, displaced) = oneshot::channel();
        let id = tables.blocking.insert(group, WEIGHT, self.accepted_ms, sender);
        debug_assert!(tables.blocking.len() <= slots, "more than {slots} blocking queries");
        Some(BlockingSlot { admission: self, id, displaced })
    }
}

impl Drop for Admission {
    fn drop(&mut self) {
        let id = self.row.lock().id;
        self.connections.tables.lock().evictable.remove(id);
    }
}

impl BlockingSlot<'_> {
    /// Keeps the slot until another client takes it.
    pub async fn hold(mut self) {
        let _ = (&mut self.displaced).await;
    }
}

impl Drop for BlockingSlot<'_> {
    fn drop(&mut self) {
        self.admission.connections.tables.lock().blocking.remove(self.id);
        self.admission.begin(self.admission.activity());
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::select_all;

    use super::*;

    #[tokio::test]
    async fn g5_a_new_connection_evicts_the_oldest_of_the_largest_group() {
        // The first connection is the oldest, but is alone with its address or its activity.
        for first in [(1, Activity::Idle), (2, Activity::Public)] {
            let connections = Arc::new(Connections {
                tables: Mutex::default(),
                permits: Arc::new(Semaphore::new(3)),
                limit: 3,
                began: Instant::now(),
            });
            let mut open = Vec::new();
            for (host, activity) in [first, (2, Activity::Idle), (2, Activity::Idle)] {
                let admission = connections.admit([10, 0, 0, host].into()).await;
                admission.begin(activity);
                open.push(admission);
            }

            let closed = select_all(open.iter().map(|it| Box::pin(it.closing.notified())));
            tokio::select! {
                _ = connections.admit([10, 0, 0, 3].into()) => panic!("the limit is exceeded"),
                ((), evicted, _) = closed => assert_eq!(evicted, 1, "{first:?}"),
            }
        }
    }
}
