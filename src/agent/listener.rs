//! Accepts a bounded number of TCP connections, and decides which to evict at the limit (protocol
//! G5).
//!
//! An agent's clients usually share one address. Connections are therefore grouped by both address
//! and [`Activity`], so that a flood of one kind evicts only connections of that kind.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use quorate_api::connection_table::{ConnectionId, ConnectionTable, Turnover, source_of};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

/// The pause in which an evicted connection releases its file descriptor and its memory.
const EVICTION_PAUSE: Duration = Duration::from_millis(10);
const BACKLOG: u32 = 1_024;
/// The kernel's buffers count against the cgroup, and would grow to megabytes for each socket.
const SOCKET_BUFFER_LEN: u32 = 16 * 1024;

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

type ConnectionHolder = (IpAddr, Activity);

/// The connections of one port.
///
/// Blocking queries may use at most three quarters of the connections. The others can be evicted,
/// so a new connection is never rejected, and a connection flood cannot interrupt a blocking query.
#[derive(Debug)]
struct Connections {
    tables: Mutex<Tables>,
    permits: Arc<Semaphore>,
    limit: usize,
    began: Instant,
}

#[derive(Debug, Default)]
struct Tables {
    /// Each value closes its connection.
    evictable: ConnectionTable<ConnectionHolder, Arc<Notify>>,
    /// Dropping a value makes its query respond early.
    blocking: ConnectionTable<ConnectionHolder, oneshot::Sender<()>>,
}

/// The place of one connection in the tables of its port.
#[derive(Debug)]
pub(crate) struct Admission {
    connections: Arc<Connections>,
    source: IpAddr,
    /// This is not reset by a new activity, because a busy client could then renew its grace period
    /// forever.
    accepted_ms: u64,
    /// Locked after the tables.
    row: Mutex<(ConnectionId, Activity)>,
    closing: Arc<Notify>,
    _permit: OwnedSemaphorePermit,
}

/// The right of a query to block for as long as its client has asked.
#[derive(Debug)]
pub(crate) struct BlockingSlot<'a> {
    admission: &'a Admission,
    id: ConnectionId,
    displaced: oneshot::Receiver<()>,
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
    limit: usize,
    serve: impl Fn(TcpStream, Arc<Admission>) -> F,
) where
    F: Future<Output = ()> + Send + 'static,
{
    let permits = Arc::new(Semaphore::new(limit));
    let connections =
        Arc::new(Connections { tables: Mutex::default(), permits, limit, began: Instant::now() });
    let mut tasks = JoinSet::new();
    loop {
        let (stream, caller) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                // The usual cause is that the process has run out of file descriptors.
                tracing::warn!(%error, "cannot accept a connection: check the limit of open files");
                sleep(connections.evict().unwrap_or(EVICTION_PAUSE)).await;
                continue;
            }
        };
        // Responses are written whole, so Nagle's algorithm would only delay them.
        let _ = stream.set_nodelay(true);
        #[cfg(target_os = "linux")]
        let _ = socket2::SockRef::from(&stream).set_tcp_notsent_lowat(SOCKET_BUFFER_LEN);

        let admission = Arc::new(connections.admit(source_of(caller.ip())).await);
        let serving = Box::pin(serve(stream, admission.clone()));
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
    fn tables(&self) -> MutexGuard<'_, Tables> {
        self.tables.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn now_ms(&self) -> u64 {
        self.began.elapsed().as_millis() as u64
    }

    /// Makes room for a new connection, and enters it in the table.
    async fn admit(self: &Arc<Self>, source: IpAddr) -> Admission {
        let mut permit = self.permits.clone().try_acquire_owned().ok();
        let permit = loop {
            if let Some(permit) = permit {
                break permit;
            }
            let freed = self.permits.clone().acquire_owned();
            permit = match self.evict() {
                None => freed.await.ok(),
                Some(pause) => timeout(pause, freed).await.ok().and_then(Result::ok),
            };
        };

        let closing = Arc::new(Notify::new());
        let accepted_ms = self.now_ms();
        let id = self.tables().evictable.insert(
            (source, Activity::Opening),
            1,
            accepted_ms,
            closing.clone(),
        );
        let row = Mutex::new((id, Activity::Opening));
        Admission { connections: self.clone(), source, accepted_ms, row, closing, _permit: permit }
    }

    /// Evicts one connection, or returns how long to wait before trying again.
    fn evict(&self) -> Option<Duration> {
        let mut tables = self.tables();
        match tables.evictable.turnover(self.now_ms()) {
            Some(Turnover::Evict(id)) => {
                tables.evictable.remove(id).expect("the table has its victim").notify_one()
            }
            Some(Turnover::WaitMs(left)) => return Some(Duration::from_millis(left)),
            None => return Some(EVICTION_PAUSE),
        }
        drop(tables);

        tracing::warn!(
            limit = self.limit,
            "too many connections: old ones are closed; find the program that holds them, or raise \
             --memory"
        );
        None
    }
}

impl Admission {
    fn row(&self) -> MutexGuard<'_, (ConnectionId, Activity)> {
        self.row.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn activity(&self) -> Activity {
        self.row().1
    }

    /// Moves the connection to the back of the eviction queue for this activity.
    pub fn begin(&self, activity: Activity) {
        let mut tables = self.connections.tables();
        let mut row = self.row();
        tables.evictable.remove(row.0);
        let id = tables.evictable.insert(
            (self.source, activity),
            1,
            self.accepted_ms,
            self.closing.clone(),
        );
        *row = (id, activity);
    }

    pub fn close(&self) {
        self.closing.notify_one();
    }

    /// Takes a slot that is free, or one from a client that has more of them.
    pub fn take_blocking_slot(&self) -> Option<BlockingSlot<'_>> {
        let mut tables = self.connections.tables();
        let (evictable_id, activity) = *self.row();
        let holder = (self.source, activity);
        if tables.blocking.len() >= self.connections.limit / 4 * 3 {
            let victim = tables.blocking.victim_for(&holder, 1)?;
            tables.blocking.remove(victim);
        }

        tables.evictable.remove(evictable_id);
        let (sender, displaced) = oneshot::channel();
        let id = tables.blocking.insert(holder, 1, self.accepted_ms, sender);
        Some(BlockingSlot { admission: self, id, displaced })
    }

    /// Returns the number of blocking slots that are taken at the connection's port.
    pub fn blocking_queries(&self) -> usize {
        self.connections.tables().blocking.len()
    }
}

impl Drop for Admission {
    fn drop(&mut self) {
        let id = self.row().0;
        self.connections.tables().evictable.remove(id);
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
        self.admission.connections.tables().blocking.remove(self.id);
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
