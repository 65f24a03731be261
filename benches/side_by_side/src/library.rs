//! The callers of one process, which share a client library.
//!
//! Quorate is measured through its Rust client. etcd's Rust client needs `protoc` to build, so the
//! generator does what that client does, without its overhead: all callers share one HTTP/2
//! connection to each server, and their requests rotate between the servers.

use anyhow::{bail, ensure};
use quorate_client::Client;
use tokio::net::TcpStream;

use super::connection::{Connection, Mode, OWNER, Work};
use super::systems::{Cluster, Kind};

/// Returns the connections between which each caller rotates.
pub async fn connect(cluster: &Cluster, callers: usize) -> anyhow::Result<Vec<Vec<Connection>>> {
    if cluster.kind == Kind::Etcd {
        let mut senders = Vec::new();
        for node in &cluster.nodes {
            let stream = TcpStream::connect(node.addr).await?;
            stream.set_nodelay(true)?;
            let (sender, driver) = h2::client::handshake(stream).await?;
            tokio::spawn(driver);
            senders.push(sender);
        }
        let of_caller = |at| {
            let rotated = senders.iter().cycle().skip(at).take(senders.len());
            rotated.cloned().map(Connection::SharedGrpc).collect()
        };
        return Ok((0..callers).map(of_caller).collect());
    }

    // A lone caller stays with its first server, which may or may not lead, so it gets a client for
    // each. Many callers begin at a follower, and have to find the leader themselves.
    let first_servers = match callers {
        1 => Vec::from_iter(cluster.nodes.iter().map(|node| node.addr)),
        _ => vec![cluster.follower().await?.addr],
    };
    let mut clients = Vec::new();
    for first in first_servers {
        let others = cluster.nodes.iter().map(|node| node.addr).filter(|addr| *addr != first);
        let urls = [first].into_iter().chain(others).map(|addr| format!("http://{addr}"));
        let mode = match cluster.mode {
            Mode::Cp => quorate_client::Mode::Cp,
            Mode::Ap => quorate_client::Mode::Ap,
        };
        clients.push(Client::builder().endpoints(urls).mode(mode).build()?);
    }
    Ok((0..callers).map(|_| clients.iter().cloned().map(Connection::Library).collect()).collect())
}

/// Makes one call of Quorate's client.
pub async fn call(client: &Client, work: Work, name: &str) -> anyhow::Result<()> {
    match work {
        Work::Register => ensure!(client.register(name, OWNER).send().await?.new, "{name} existed"),
        Work::Lookup => ensure!(client.whereis(name).await?.is_some(), "{name} is missing"),
        _ => bail!("{work:?} is not measured through the client"),
    }
    Ok(())
}
