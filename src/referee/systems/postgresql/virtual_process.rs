//! A virtual process: work of the referee that shares the fate of a node. It pauses while the node
//! is paused, and its connections break when the node is killed.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;

use quorate_api::NodeId;
use tokio::net::TcpStream;
use tokio::sync::watch;

use crate::systems::entry_store::CallError;
use crate::systems::external::NodeState;
use crate::systems::network::Network;

/// The node was killed before the work was done.
#[derive(Debug, thiserror::Error)]
#[error("its node was killed")]
pub struct NodeKilled;

impl From<NodeKilled> for CallError {
    fn from(killed: NodeKilled) -> Self {
        Self::Unknown(killed.to_string())
    }
}

/// A process at a node that exists only inside the referee, such as a client of a database.
pub struct VirtualProcess {
    node: NodeId,
    network: Option<Arc<Network>>,
    state: watch::Sender<NodeState>,
}

impl VirtualProcess {
    pub fn new(node: NodeId, network: Option<Arc<Network>>) -> Self {
        Self { node, network, state: watch::Sender::new(NodeState::Up) }
    }

    pub fn node(&self) -> NodeId {
        self.node
    }

    pub fn set_state(&self, state: NodeState) {
        self.state.send_replace(state);
    }

    /// Does work while the node is up. The work pauses with the node, and is dropped when the node
    /// is killed.
    pub async fn run<T>(&self, work: impl Future<Output = T>) -> Result<T, NodeKilled> {
        let mut work = pin!(work);
        let mut changes = self.state.subscribe();
        loop {
            let state = *changes.borrow_and_update();
            match state {
                NodeState::Killed => return Err(NodeKilled),
                NodeState::Paused => drop(changes.changed().await),
                NodeState::Up => tokio::select! {
                    biased;
                    _ = changes.changed() => {}
                    output = &mut work => return Ok(output),
                },
            }
        }
    }

    /// Waits until the node is up.
    pub async fn wait_until_up(&self) {
        // This process owns the sender, so the wait cannot fail.
        let _ = self.state.subscribe().wait_for(|state| *state == NodeState::Up).await;
    }

    /// Connects from the node to an address. The node's link faults apply.
    pub async fn connect(&self, to: SocketAddr) -> io::Result<TcpStream> {
        match &self.network {
            Some(network) => network.connect(self.node, to).await,
            None => TcpStream::connect(to).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn work_pauses_with_its_node_and_ends_when_the_node_is_killed() {
        let process = Arc::new(VirtualProcess::new(1, None));
        assert!(process.run(async { 1 }).await.is_ok_and(|output| output == 1));
        process.set_state(NodeState::Paused);
        let paused = tokio::spawn({
            let process = process.clone();
            async move { process.run(async { 2 }).await }
        });
        tokio::task::yield_now().await;
        assert!(!paused.is_finished());
        process.set_state(NodeState::Up);
        assert!(paused.await.unwrap().is_ok());
        let endless = tokio::spawn({
            let process = process.clone();
            async move { process.run(std::future::pending::<()>()).await }
        });
        tokio::task::yield_now().await;
        process.set_state(NodeState::Killed);
        assert!(endless.await.unwrap().is_err());
        assert!(process.run(async { 3 }).await.is_err());
    }
}
