//! One complete node among seeds whose responses the test dictates, so that a test can break one
//! condition of a rule at a time.
//!
//! - [`bootstrap`]: the node has an empty disk (protocol T4)
//! - [`members`]: the node is in a cluster (protocol T8, T9 and T11)
//! - [`newcomers`]: the node leads, and is asked to add another (protocol T10)

mod bootstrap;
mod members;
mod newcomers;

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_api::NodeId;
use quorate_server::internals::net::{
    EmptyNode, FaultTable, NodeIdentity, NodeInfo, PeerTransport, Purpose, SeedResponse, to_payload,
};

use crate::machines::{Process, lock};

/// Long enough for several rounds of requests, even if one of them times out.
const SEVERAL_ROUNDS: Duration = Duration::from_secs(4);

/// A seed on the test's machine.
struct ScriptedSeed {
    transport: PeerTransport,
    address: String,
    /// `None` while the seed accepts requests without responding.
    response: Arc<Mutex<Option<SeedResponse>>>,
}

impl ScriptedSeed {
    /// Starts a seed that is silent until it gets a response.
    async fn start(test: &Process, port: u16) -> Self {
        let transport = bind(test, "", 0, port).await;
        let response = Arc::<Mutex<Option<SeedResponse>>>::default();
        let mut dials = transport.accept(Purpose::Bootstrap);
        let script = response.clone();
        tokio::spawn(async move {
            let mut kept_open = Vec::new();
            while let Some(mut connection) = dials.recv().await {
                let _ = connection.reader.recv().await;
                let payload = lock(&script).as_ref().map(to_payload);
                match payload {
                    Some(payload) => drop(connection.writer.send(&payload).await),
                    None => kept_open.push(connection),
                }
            }
        });
        Self { address: transport.local_addr().to_string(), transport, response }
    }

    /// Responds as the node with this name from now on.
    fn respond(&self, name: &str, response: impl Into<Option<SeedResponse>>) {
        self.transport.set_own_info(NodeInfo { name: name.to_owned(), ..NodeInfo::default() });
        *lock(&self.response) = response.into();
    }
}

/// Returns the transport of a node on the test's machine. Its port is also its incarnation.
async fn bind(test: &Process, cluster: &str, node: NodeId, port: u16) -> PeerTransport {
    let cluster = cluster.to_owned();
    let me = NodeIdentity { cluster, node, incarnation: port.into(), policy: "oldest".into() };
    let at = SocketAddr::new(test.machine().ip(), port);
    PeerTransport::bind(test.env().network, me, at, FaultTable::new(1)).await.unwrap()
}

/// Returns the state of an empty node that would bootstrap a cluster of these seeds.
fn empty_node(disk: u64, seeds: &[String]) -> EmptyNode {
    let expected = Some(seeds.len());
    EmptyNode { disk, seeds: seeds.to_vec(), objection: None, expected, proposal: None }
}
