//! Applies the partitions of a run to the connections of an application.
//!
//! A partition does not affect the referee's own sockets, so each connection leads through a task
//! that stops forwarding while the link is cut. The application sees only silence, as it would if
//! its packets were dropped.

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

const BUFFER_LEN: usize = 64 * 1024;
/// The interval at which a blocked connection checks whether its link has healed.
const HEAL_CHECK_PERIOD: Duration = Duration::from_millis(50);

/// The network of an application that runs beside the server `home`.
#[derive(Clone, Debug)]
pub struct ApplicationNetwork {
    /// The reference is weak, because the library's background tasks may outlive the run.
    run: Weak<dyn ApplicationHost>,
    home: NodeId,
    servers: BTreeMap<SocketAddr, NodeId>,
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
        to: SocketAddr,
        io: impl Future<Output = io::Result<T>>,
    ) -> io::Result<T> {
        let mut io = pin!(io);
        loop {
            let until_cut = poll_fn(|context| match self.is_linked(to) {
                Some(true) => io.as_mut().poll(context).map(Some),
                Some(false) => Poll::Ready(None),
                None => Poll::Ready(Some(Err(io::ErrorKind::NetworkDown.into()))),
            });
            if let Some(result) = until_cut.await {
                return result;
            }
            sleep(HEAL_CHECK_PERIOD).await;
        }
    }

    fn is_linked(&self, to: SocketAddr) -> Option<bool> {
        Some(self.run.upgrade()?.is_linked(self.home, *self.servers.get(&to)?))
    }
}

impl ClientEnv for ApplicationNetwork {
    fn connect(&self, to: SocketAddr) -> BoxFuture<'static, io::Result<Pin<Box<dyn ByteStream>>>> {
        let network = self.clone();
        Box::pin(async move {
            let mut socket = network.while_linked(to, TcpStream::connect(to)).await?;
            socket.set_nodelay(true)?;
            let (near, mut far) = duplex(BUFFER_LEN);
            tokio::spawn(async move {
                network.while_linked(to, copy_bidirectional(&mut far, &mut socket)).await
            });
            Ok(Box::pin(near) as Pin<Box<dyn ByteStream>>)
        })
    }

    fn now(&self) -> BootInstant {
        BootInstant::now()
    }

    fn random(&self) -> u64 {
        rand::random()
    }
}
