//! The identity of this machine in the catalog: its address, and its node name (protocol G6).
//!
//! A service that registers without an address is listed at the machine's address. Unless
//! `--advertise` sets that address, the agent detects it: it asks the kernel for the source address
//! of the route to the servers, which other machines can most likely reach too. The agent keeps
//! checking that the machine still has the address, and otherwise detects a new one.
//!
//! The node name is configured, and should be unique. The agent warns if the catalog shows the same
//! name at another address.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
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

/// The longest wait for the resolution of a server's host name.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(500);
/// The mean time between two attempts to find the machine's address, or to confirm it.
const DETECT_PAUSE: Duration = Duration::from_secs(2);
/// The time between two searches for other machines with the same node name.
const CONFLICT_PERIOD: Duration = Duration::from_secs(1);
/// A route does not depend on the port, but a socket cannot connect without one.
const ANY_PORT: u16 = 9;

/// Keeps the machine's address up to date, and calls `apply` whenever it may have changed. Never
/// returns.
///
/// An address stays in use for as long as the machine has it. Following the route instead would
/// move all services whenever a VPN or a second uplink comes or goes.
pub(crate) async fn follow_address(client: Client, config: Config, apply: impl Fn()) {
    // A missing address is reported once. Beginning with true also reports an address that is
    // missing from the start.
    let mut was_local = true;
    loop {
        detect_address(&client, &config).await;
        apply();

        if let Some(Host::Ip(ip)) = config.advertise.get() {
            let is_local = is_local(ip);
            if was_local && !is_local {
                report_missing_address(ip, &config);
            }
            was_local = is_local;

            if !is_local && !config.advertise.is_configured() {
                adopt_route_address(&client, &config).await;
                apply();
            }
        }

        sleep(jittered(DETECT_PAUSE)).await;
    }
}

/// Makes one attempt to find the machine's address, unless it is known.
pub(crate) async fn detect_address(client: &Client, config: &Config) {
    if config.advertise.get().is_none() {
        adopt_route_address(client, config).await;
    }
}

/// Makes the local address of the route to the servers the machine's address, if a server responds.
async fn adopt_route_address(client: &Client, config: &Config) {
    let Some(ip) = address_towards_servers(client).await else { return };
    let caveat = if ip.is_loopback() { ", which other machines cannot reach" } else { "" };

    match config.advertise.replace_detected(ip) {
        None => tracing::info!(
            "services without an address get {ip}{caveat}; --advertise chooses another"
        ),
        Some(old) if old != ip => tracing::warn!(
            "this machine's address has changed from {old} to {ip}{caveat}. Services without an \
             address move there. A service that has registered with {old} stays listed there \
             while its checks pass: restart it, or correct its definition"
        ),
        Some(_) => {}
    }
}

fn report_missing_address(ip: IpAddr, config: &Config) {
    let consequence = if config.advertise.is_configured() {
        "Its services are listed there because of --advertise. That is normal behind NAT; \
         otherwise correct the flag, and restart the agent"
    } else {
        "The agent detects the new one as soon as a server responds"
    };
    tracing::warn!("this machine does not have the address {ip}. {consequence}");
}

/// Returns whether the machine has an address. Sends no packet.
///
/// Listing the interfaces needs a netlink socket, which the systemd unit forbids. Binding alone
/// proves nothing on a load balancer, where `ip_nonlocal_bind` is often set.
fn is_local(ip: IpAddr) -> bool {
    let target = SocketAddr::new(ip, ANY_PORT);
    match ip {
        // Linux connects an IPv4 socket only if its source is local.
        IpAddr::V4(_) => UdpSocket::bind((ip, 0)).and_then(|socket| socket.connect(target)).is_ok(),
        // The preferred source for a local IPv6 address is that address (RFC 6724).
        IpAddr::V6(_) => source_for(target) == Some(ip),
    }
}

/// Returns the local address of the route to the servers. That is loopback only if the whole
/// cluster runs on loopback, because other machines would send a service's traffic to themselves.
async fn address_towards_servers(client: &Client) -> Option<IpAddr> {
    // Only a response proves the route. While a VPN is still starting, the kernel would report the
    // default route.
    let cluster = client.without_retries().call(Call::cluster()).await;
    if cluster.as_ref().is_err_and(Error::is_transient) {
        return None;
    }

    // Usually the agent's endpoints are on other machines.
    let mut lookups = Vec::new();
    for url in client.endpoints() {
        if let Some((_scheme, authority)) = url.split_once("://") {
            lookups.push(source_address(authority));
        }
    }
    if let Some(ip) = lowest_external(&join_all(lookups).await) {
        return Some(ip);
    }

    // The endpoints may all be on loopback, so try the addresses at which the servers reach each
    // other.
    let nodes = cluster.ok()?.nodes;
    let sources = join_all(nodes.iter().map(|node| source_address(&node.peer))).await;
    if let Some(ip) = lowest_external(&sources) {
        return Some(ip);
    }

    // A server with an unknown route may be on another machine.
    if sources.is_empty() || sources.contains(&None) {
        return None;
    }
    Some(Ipv4Addr::LOCALHOST.into())
}

/// Returns the lowest address that is not loopback. Taking the first would not do, because the
/// endpoints are shuffled, and each start of the agent has to choose the same address.
fn lowest_external(sources: &[Option<IpAddr>]) -> Option<IpAddr> {
    sources.iter().flatten().copied().filter(|ip| !ip.is_loopback()).min()
}

/// Asks the kernel from which address it would reach `HOST` or `HOST:PORT`. Sends no packet there.
async fn source_address(authority: &str) -> Option<IpAddr> {
    let lookup =
        with_addresses(without_port(authority), ANY_PORT, |all| std::future::ready(Ok(all)));
    let Ok(Ok(targets)) = timeout(LOOKUP_TIMEOUT, lookup).await else { return None };
    targets.into_iter().filter_map(source_for).min()
}

/// Returns the source address of a route. Connecting a UDP socket only selects the route.
fn source_for(target: SocketAddr) -> Option<IpAddr> {
    let socket = Socket::new(Domain::for_address(target), Type::DGRAM, None).ok()?;
    socket.connect(&target.into()).ok()?;
    Some(socket.local_addr().ok()?.as_socket()?.ip().to_canonical())
}

/// Reports the other machines that publish services under this agent's node name. Never returns.
pub(crate) async fn report_name_conflicts(
    config: Config,
    catalog: Arc<Catalog>,
    metrics: Arc<Metrics>,
) {
    let name = config.node_name.to_ascii_lowercase();
    let mut reported = BTreeSet::new();
    // After a change of address, the catalog lists this machine at the old one for a while.
    let mut own_addresses = BTreeSet::new();
    loop {
        sleep(CONFLICT_PERIOD).await;
        let Some(own) = config.advertise.get() else { continue };
        own_addresses.insert(own);

        let mut others = node_addresses(&catalog, &name);
        others.retain(|address| !own_addresses.contains(address));

        for address in others.difference(&reported) {
            tracing::warn!(
                %address,
                "another machine also has the node name {name:?}, so DNS resolves that name to \
                 either machine: give each agent its own --node-name"
            );
        }
        metrics.node_name_conflicts.set(others.len() as i64);
        reported = others;
    }
}

/// Returns the addresses of all agents that publish services under a node name in lower case.
fn node_addresses(catalog: &Catalog, name: &str) -> BTreeSet<Host> {
    let mut addresses = BTreeSet::new();
    for member in catalog.read().members_at(name) {
        if let Some(node) = &member.node
            && node.name.eq_ignore_ascii_case(name)
            && let Some(address) = &node.address
        {
            addresses.insert(address.clone());
        }
    }
    addresses
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn g6_only_a_detected_address_that_the_machine_has_lost_is_detected_again() {
        // No machine has these addresses, which are reserved for documentation.
        let [lost, lost_v6] = ["203.0.113.77", "2001:db8::77"].map(|ip| ip.parse().unwrap());
        for (ip, is_configured, asks) in [
            (lost, false, true),
            (lost_v6, false, true),
            (lost, true, false),
            (Ipv4Addr::LOCALHOST.into(), false, false),
        ] {
            let mut config = Config::default();
            if is_configured {
                config.advertise = Host::Ip(ip).into();
            } else {
                config.advertise.replace_detected(ip);
            }
            let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let url = format!("http://{}", server.local_addr().unwrap());
            let client = Client::builder().endpoints([url]).build().unwrap();

            // A detection begins with a request that proves the route to the servers.
            let wait = Duration::from_millis(if asks { 10_000 } else { 100 });
            tokio::select! {
                () = follow_address(client, config, || {}) => unreachable!("it never returns"),
                asked = timeout(wait, server.accept()) => assert_eq!(asked.is_ok(), asks, "{ip}"),
            }
        }
    }
}
