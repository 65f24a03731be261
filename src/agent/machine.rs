//! The identity of this machine in the catalog: its address, and its node name.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_api::host::without_port;
use quorate_client::{Call, Client, Error};
use socket2::{Domain, Socket, Type};
use tokio::time::{sleep, timeout};

use crate::catalog::{Catalog, Host};
use crate::config::Config;
use crate::health::with_addresses;
use crate::jitter::jittered;
use crate::metrics::Metrics;

const LOOKUP_TIMEOUT: Duration = Duration::from_millis(500);
/// The mean time between two attempts to find the machine's address.
const DETECT_PAUSE: Duration = Duration::from_secs(2);
const CONFLICT_PERIOD: Duration = Duration::from_secs(1);
/// A route does not depend on the port, but a socket cannot connect without one.
const ANY_PORT: u16 = 9;

/// Keeps trying to find the machine's address, until it is known.
pub(crate) async fn wait_for_address(client: Client, config: Config) {
    while !detect_address(&client, &config).await {
        sleep(jittered(DETECT_PAUSE)).await;
    }
}

/// Makes one attempt to find the machine's address, unless it is known. Returns whether it is known
/// afterwards.
pub(crate) async fn detect_address(client: &Client, config: &Config) -> bool {
    if config.advertise.get().is_none()
        && let Some(ip) = address_towards_servers(client).await
        && config.advertise.0.set(Host::Ip(ip)).is_ok()
    {
        let limit = if ip.is_loopback() { ", which other machines cannot reach" } else { "" };
        tracing::info!("services without an address get {ip}{limit}; --advertise chooses another");
    }
    config.advertise.get().is_some()
}

/// Returns the local address of the route to the servers. That is loopback only if the whole
/// cluster runs on loopback, because other machines would send a service's traffic to themselves.
async fn address_towards_servers(client: &Client) -> Option<IpAddr> {
    let external = |sources: &[Option<IpAddr>]| {
        // The endpoints are shuffled, but each start has to choose the same address.
        sources.iter().flatten().copied().filter(|ip| !ip.is_loopback()).min()
    };
    let cluster = client.without_retries().call(Call::cluster()).await;
    if cluster.as_ref().is_err_and(Error::is_transient) {
        // The route is not proven. While a VPN is still starting, it is the default route.
        return None;
    }
    let authorities = client.endpoints().filter_map(|url| Some(url.split_once("://")?.1));
    let authorities = Vec::from_iter(authorities.map(source_address));
    if let Some(ip) = external(&join_all(authorities).await) {
        return Some(ip);
    }

    let sources = join_all(cluster.ok()?.nodes.iter().map(|node| source_address(&node.peer))).await;
    let is_complete = !sources.is_empty() && !sources.contains(&None);
    external(&sources).or(is_complete.then_some(Ipv4Addr::LOCALHOST.into()))
}

/// Asks the kernel from which address it would reach `HOST` or `HOST:PORT`. Sends no packet there.
async fn source_address(authority: &str) -> Option<IpAddr> {
    let source_for = |target: SocketAddr| {
        let socket = Socket::new(Domain::for_address(target), Type::DGRAM, None).ok()?;
        socket.connect(&target.into()).ok()?;
        Some(socket.local_addr().ok()?.as_socket()?.ip().to_canonical())
    };
    let lookup =
        with_addresses(without_port(authority), ANY_PORT, |all| std::future::ready(Ok(all)));
    timeout(LOOKUP_TIMEOUT, lookup).await.ok()?.ok()?.into_iter().filter_map(source_for).min()
}

/// Reports the other machines that publish services under this agent's node name. Never returns.
pub(crate) async fn report_name_conflicts(
    config: Config,
    catalog: Arc<Catalog>,
    metrics: Arc<Metrics>,
) {
    let name = config.node_name.to_ascii_lowercase();
    let mut reported = BTreeSet::new();
    loop {
        sleep(CONFLICT_PERIOD).await;
        let Some(own) = config.advertise.get() else { continue };
        let others = catalog
            .read()
            .members_at(&name)
            .filter_map(|member| member.node.as_ref())
            .filter(|node| node.name.eq_ignore_ascii_case(&name))
            .filter_map(|node| node.address.clone())
            .filter(|address| address != own)
            .collect::<BTreeSet<_>>();
        for address in others.difference(&reported) {
            tracing::warn!(
                %address,
                "another machine also has the node name {name:?}, so proxies such as Traefik send \
                 traffic to only one of the two: give each agent its own --node-name"
            );
        }
        metrics.node_name_conflicts.set(others.len() as i64);
        reported = others;
    }
}
