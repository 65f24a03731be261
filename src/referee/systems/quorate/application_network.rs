//! Applies the partitions of a run to the connections of an application.
//!
//! An application runs inside the referee, but is meant to be on the same side of a partition as
//! one server, its *home*. A partition does not affect the referee's own sockets, so each
//! connection leads through a task that stops forwarding while the link is partitioned:
//!
//! ```text
//! client library ── pipe in memory ── forwarding task ── TCP socket ── server
//! ```
//!
//! The application sees only silence, as it would if its packets were dropped.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::{Arc, Weak};
use std::task::Poll;
use std::time::Duration;

use futures_util::future::BoxFuture;
use quorate_api::NodeId;
use quorate_client::BootInstant;
use quorate_client::internals::{ByteStream, ClientEnv};
use tokio::io::{copy_bidirectional, duplex};
use tokio::net::TcpStream;
use tokio::time::sleep;

use crate::shared::noticed::ApplicationHost;

/// The capacity in bytes of each direction of the pipe.
const BUFFER_LEN: usize = 64 * 1024;
/// The interval at which a blocked connection checks whether its link has healed.
const HEAL_CHECK_PERIOD: Duration = Duration::from_millis(50);

/// The network of an application that runs beside the server `home`.
#[derive(Clone, Debug)]
pub struct ApplicationNetwork {
    /// The run. The reference is weak, because the library's background tasks may outlive the run.
    run: Weak<dyn ApplicationHost>,
    home: NodeId,
    /// The node that listens at each address.
    servers: BTreeMap<SocketAddr, NodeId>,
}

/// The state of the link between the application and a server.
enum LinkState {
    Intact,
    Partitioned,
    /// The run has ended, or no server has that address.
    Gone,
}

impl ApplicationNetwork {
    pub fn new(
        run: &Arc<dyn ApplicationHost>,
        home: NodeId,
        addresses: &BTreeMap<NodeId, SocketAddr>,
    ) -> Self {
        let servers = addresses.iter().map(|(node, address)| (*address, *node)).collect();
        Self { run: Arc::downgrade(run), home, servers }
    }

    /// Drives some I/O only while the link to a server is intact. Fails once the run has ended.
    async fn while_linked<T>(
        &self,
        server: SocketAddr,
        io: impl Future<Output = io::Result<T>>,
    ) -> io::Result<T> {
        let mut io = pin!(io);
        loop {
            // The link is checked before every poll, so no byte passes once a partition has begun.
            // A future makes progress only when it is polled, so `io` is then simply suspended.
            let until_partitioned = poll_fn(|context| match self.link_to(server) {
                LinkState::Intact => io.as_mut().poll(context).map(Some),
                LinkState::Partitioned => Poll::Ready(None),
                LinkState::Gone => Poll::Ready(Some(Err(io::ErrorKind::NetworkDown.into()))),
            });

            match until_partitioned.await {
                Some(result) => return result,
                // Nothing wakes this task when the partition heals, so it checks periodically.
                None => sleep(HEAL_CHECK_PERIOD).await,
            }
        }
    }

    fn link_to(&self, server: SocketAddr) -> LinkState {
        let Some(run) = self.run.upgrade() else { return LinkState::Gone };
        let Some(&node) = self.servers.get(&server) else { return LinkState::Gone };
        if run.is_linked(self.home, node) { LinkState::Intact } else { LinkState::Partitioned }
    }
}

impl ClientEnv for ApplicationNetwork {
    fn connect(&self, to: SocketAddr) -> BoxFuture<'static, io::Result<Pin<Box<dyn ByteStream>>>> {
        let network = self.clone();
        Box::pin(async move {
            let mut socket = network.while_linked(to, TcpStream::connect(to)).await?;
            socket.set_nodelay(true)?;

            let (client_end, mut task_end) = duplex(BUFFER_LEN);
            tokio::spawn(async move {
                network.while_linked(to, copy_bidirectional(&mut task_end, &mut socket)).await
            });
            Ok(Box::pin(client_end) as Pin<Box<dyn ByteStream>>)
        })
    }

    fn now(&self) -> BootInstant {
        BootInstant::now()
    }

    fn random(&self) -> u64 {
        rand::random()
    }
}
