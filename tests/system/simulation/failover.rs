//! A liveness check: if the leader fails and a healthy majority remains, requests must succeed
//! within a time limit.
//!
//! The referee cannot check this, because its requests have short timeouts. It can neither test
//! very slow disks, nor notice a request that keeps waiting for a deposed leader.

use std::time::Duration;

use anyhow::{Context, bail};
use futures_util::future::try_join_all;
use quorate_api::{Action, LeaseId, Mode, NodeId};
use quorate_client::{Call, CallOptions};
use rand::RngExt;
use rand::seq::IndexedRandom;
use tokio::time::{sleep, timeout};

use crate::cluster::{Cluster, POLL_PERIOD};
use crate::faults::{ActiveFaults, Disruption, Fault, Target};
use crate::machines::Random;

/// The time that a failover may take with fast disks.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(6);
/// Additional time allowed for a failover, as a number of syncs on the slowest disk.
const SYNCS_MAX: u64 = 20;
/// Longer than any permitted failover, so that a stuck request is not rescued by its timeout.
const LONG_TIMEOUT: Duration = Duration::from_secs(30);
const TTL_MS: u64 = 60_000;

/// A leader failure in a cluster whose only other faults are slow disks.
#[derive(Clone, Copy, Debug)]
pub struct Failover {
    pub fault: Disruption,
    /// The sync latency of each follower during the failover, in node order.
    pub sync_delays_ms: [u64; 4],
}

impl Failover {
    pub fn draw(random: &mut Random) -> Self {
        let fault =
            *[Disruption::Kill, Disruption::Pause, Disruption::HangDisk].choose(random).unwrap();
        let delays = [0..=0, 400..=500, 0..=600].choose(random).unwrap().clone();
        Self { fault, sync_delays_ms: std::array::from_fn(|_| random.random_range(delays.clone())) }
    }

    /// Fails the leader permanently, and checks that every other node serves again in time. Returns
    /// the number of terms that the election took.
    pub async fn check(&self, cluster: &Cluster) -> anyhow::Result<u64> {
        let lease: LeaseId = "before-failover".parse()?;
        let prepare = async {
            for id in cluster.nodes.keys() {
                write(cluster, *id, &lease).await;
            }
            leadership(cluster).await
        };
        let (leader, term) =
            timeout(LONG_TIMEOUT, prepare).await.context("no progress: before the failover")?;
        cluster.simulation.note(&format!("THE LEADER FAILS: {self:?}"));
        let followers =
            cluster.nodes.keys().copied().filter(|id| *id != leader).collect::<Vec<_>>();
        let mut slowest_ms = 0;
        for (id, delay_ms) in followers.iter().zip(self.sync_delays_ms) {
            cluster.nodes[id].machine.change_disk(|disk| disk.sync_delay_ms = delay_ms);
            slowest_ms = slowest_ms.max(delay_ms);
        }
        ActiveFaults::new(cluster).begin(Fault::new(self.fault, Target::Server(leader))).await;
        let bound = FAILOVER_TIMEOUT + Duration::from_millis(SYNCS_MAX * slowest_ms);
        try_join_all(followers.iter().map(|id| serves_within(bound, cluster, *id, &lease))).await?;
        Ok(leadership(cluster).await.1 - term)
    }
}

/// Returns the leader and its term, once there is one.
async fn leadership(cluster: &Cluster) -> (NodeId, u64) {
    loop {
        if let Some(found) =
            cluster.leader().and_then(|id| Some((id, cluster.nodes[&id].insight()?.leads?)))
        {
            return found;
        }
        sleep(POLL_PERIOD).await;
    }
}

async fn serves_within(
    bound: Duration,
    cluster: &Cluster,
    id: NodeId,
    lease: &LeaseId,
) -> anyhow::Result<()> {
    let new: LeaseId = format!("after-failover-{id}").parse()?;
    match tokio::join!(
        timeout(bound, write(cluster, id, &new)),
        timeout(bound, keep_alive(cluster, id, lease))
    ) {
        (Ok(()), Ok(())) => Ok(()),
        (Err(_), _) => bail!("no progress: no write has succeeded at server {id} in {bound:?}"),
        (_, Err(_)) => {
            bail!("no progress: no keep-alive has succeeded at server {id} in {bound:?}")
        }
    }
}

/// Creates a lease, and tries again after each failure.
async fn write(cluster: &Cluster, id: NodeId, lease: &LeaseId) {
    let action =
        Action::CreateLease { lease: Some(lease.clone()), ttl_ms: TTL_MS, credential: None };
    let options = CallOptions::with_timeout(LONG_TIMEOUT);
    while cluster.nodes[&id].caller.call(Call::execute(Mode::Cp, &action), &options).await.is_err()
    {
        sleep(POLL_PERIOD).await;
    }
}

/// Keeps a lease alive, and tries again after each failure.
async fn keep_alive(cluster: &Cluster, id: NodeId, lease: &LeaseId) {
    let caller = &cluster.nodes[&id].caller;
    let options = CallOptions::with_timeout(LONG_TIMEOUT);
    while !matches!(
        caller.call(Call::keep_alive(Mode::Cp, lease, &[], &[]), &options).await,
        Ok(Ok(_))
    ) {
        sleep(POLL_PERIOD).await;
    }
}
