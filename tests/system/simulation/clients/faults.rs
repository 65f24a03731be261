//! Faults of a client's own machine.

use std::time::Duration;

use rand::RngExt;
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::machines::{LinkState, Machine, Random};

/// Maximum clock drift of a client. Added to the servers' drift, it stays within the client's
/// safety margin of 10%.
pub const DRIFT_PPM_MAX: i64 = 40_000;

/// Pauses or partitions a client once, for about its TTL. Often delays the responses first, to
/// expose a client that measures its TTL from the response instead of the request.
pub async fn disturb(cluster: &Cluster, machine: &Machine, ttl: Duration, random: &mut Random) {
    if random.random_ratio(2, 3) {
        let delay_ms = ttl.mul_f64(random.random_range(0.1..0.3)).as_millis() as u64;
        set_links(cluster, machine, || LinkState { delay_ms, ..LinkState::default() });
        sleep(ttl.mul_f64(random.random_range(0.5..1.0))).await;
    }

    let partition = |is_partitioned| LinkState { is_partitioned, ..LinkState::default() };
    match random.random_range(0..5) {
        0..2 => machine.set_paused(true),
        2..4 => set_links(cluster, machine, || partition(true)),
        _ => set_links(cluster, machine, || partition(random.random())),
    }
    sleep(ttl.mul_f64(random.random_range(0.1..2.0))).await;
    repair(cluster, machine);
}

pub fn repair(cluster: &Cluster, machine: &Machine) {
    machine.set_paused(false);
    set_links(cluster, machine, LinkState::default);
}

/// Sets the links between a client and each server. Only responses are delayed.
fn set_links(cluster: &Cluster, machine: &Machine, mut state: impl FnMut() -> LinkState) {
    for (id, node) in &cluster.nodes {
        let incoming = state();
        let outgoing = LinkState { delay_ms: 0, ..incoming };
        machine.note(&format!("LINK to server {id} is {incoming:?}"));
        let [own, server] = [machine.ip(), node.machine.ip()];
        cluster.simulation.set_links([((own, server), outgoing), ((server, own), incoming)]);
    }
}
