//! Clients that keep renewing their leases. Their entries must survive every fault of the registry.
//! Another client abandons its leases, which must expire.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow};
use quorate_api::{
    Action, LeaseId, Meta, Mode, NodeId, Outcome, Page, Query, QueryResult, TTL_MS_MIN, Token,
};
use quorate_client::{Call, CallOptions};
use rand::seq::IteratorRandom;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::{Cluster, REQUEST_TIMEOUT};
use crate::machines::Random;
use crate::truth::Truth;

const TTL: Duration = Duration::from_secs(3);
const KEEP_ALIVE_PERIOD: Duration = Duration::from_millis(500);
const ABANDONED: &str = "abandoned-";
const ABANDON_PERIOD: Duration = Duration::from_millis(100);
/// Several times the longest that a healthy cluster takes to expire the shortest lease.
const EXPIRY_TIMEOUT: Duration = Duration::from_secs(15);

fn creation(lease: Option<LeaseId>) -> Action {
    Action::CreateLease { lease, ttl_ms: TTL.as_millis() as u64, credential: None }
}

/// Creates the lease for [`hold_in_cp`], in a healthy cluster.
pub async fn create_in_cp(cluster: &Cluster) -> anyhow::Result<LeaseId> {
    let lease: LeaseId = "through-outages".parse()?;
    cluster
        .client
        .call(Call::execute(Mode::Cp, &creation(Some(lease.clone()))))
        .await
        .context("no lease")?;
    Ok(lease)
}

/// Renews a `cp` lease at all nodes, so that any leader with a quorum receives the keep-alives.
/// Returns an error if the lease expires anyway.
pub async fn hold_in_cp(cluster: Arc<Cluster>, lease: LeaseId) -> anyhow::Error {
    let mut keep_alives = JoinSet::new();
    loop {
        for node in cluster.nodes.values() {
            let caller = node.caller.clone();
            let lease = lease.clone();
            keep_alives.spawn(async move {
                caller
                    .call(
                        Call::keep_alive(Mode::Cp, &lease, &[], &[]),
                        &CallOptions::with_timeout(REQUEST_TIMEOUT),
                    )
                    .await
            });
        }
        sleep(KEEP_ALIVE_PERIOD).await;
        while let Some(result) = keep_alives.try_join_next() {
            if let Ok(Ok(Err(rejection))) = result {
                return anyhow!("a live lease of cp has expired: {rejection:?}");
            }
        }
    }
}

/// Keeps creating `cp` leases. Some of the requests wait for a new leader, and so are the first
/// that it applies.
pub async fn abandon_leases(cluster: Arc<Cluster>) {
    let mut requests = JoinSet::new();
    for (number, node) in cluster.nodes.values().cycle().enumerate() {
        let caller = node.caller.clone();
        let lease = format!("{ABANDONED}{number}").parse().unwrap();
        requests.spawn(async move {
            let create =
                Action::CreateLease { lease: Some(lease), ttl_ms: TTL_MS_MIN, credential: None };
            let options = CallOptions::with_timeout(REQUEST_TIMEOUT);
            drop(caller.call(Call::execute(Mode::Cp, &create), &options).await);
        });
        sleep(ABANDON_PERIOD).await;
        while requests.try_join_next().is_some() {}
    }
}

/// Checks that the leases that have been abandoned so far expire, in a healthy cluster.
pub async fn check_expiry(cluster: &Cluster) -> anyhow::Result<()> {
    let query = Query::Leases { page: Page { limit: 1_000, ..Page::default() }, of: None };
    let mut remaining = None::<BTreeSet<LeaseId>>;
    let expiring = async {
        while remaining.as_ref().is_none_or(|remaining| !remaining.is_empty()) {
            sleep(KEEP_ALIVE_PERIOD).await;
            let listed = cluster.client.call(Call::query(Mode::Cp, &query)).await;
            if let Ok(QueryResult::Leases { leases, .. }) = listed.map(|reply| reply.value) {
                let ids = leases.into_iter().map(|lease| lease.lease);
                let live = BTreeSet::from_iter(ids.filter(|id| id.as_str().starts_with(ABANDONED)));
                remaining = Some(remaining.as_ref().map_or(live.clone(), |old| old & &live));
            }
        }
    };
    let expired = timeout(EXPIRY_TIMEOUT, expiring).await;
    expired.with_context(|| format!("an abandoned lease does not expire: {remaining:?}"))
}

/// Holds an `ap` name, and switches to a random node whenever a fault begins or ends. Returns an
/// error if the name is lost although every keep-alive was acknowledged in time.
pub async fn hold_in_ap(cluster: Arc<Cluster>, first: NodeId, mut random: Random) -> anyhow::Error {
    let mut node = first;
    let mut truth = Truth::of(&cluster);
    let options = CallOptions::with_timeout(KEEP_ALIVE_PERIOD);
    let mut held: Option<(LeaseId, Token, Instant)> = None;
    for round in 0.. {
        sleep(KEEP_ALIVE_PERIOD).await;
        let before = std::mem::replace(&mut truth, Truth::of(&cluster));
        if truth != before {
            let running = truth.servers.iter().filter(|(_, health)| health.runs);
            node = running.map(|(id, _)| *id).choose(&mut random).unwrap_or(node);
        }
        let sent = Instant::now();
        let Some((lease, token, renewed)) =
            held.take().filter(|(.., renewed)| sent + KEEP_ALIVE_PERIOD < *renewed + TTL)
        else {
            let granted = claim(&cluster, node, &format!("holder-{first}-{round}")).await;
            held = granted.map(|(lease, token)| (lease, token, sent));
            continue;
        };
        let tokens = [token];
        held = match cluster.nodes[&node]
            .caller
            .call(Call::keep_alive(Mode::Ap, &lease, &tokens, &[]), &options)
            .await
        {
            Ok(Ok(kept)) if kept.ended.is_empty() => Some((lease, token, sent)),
            Ok(Ok(_)) => {
                return anyhow!("a live lease of ap has lost its entry: {lease} at node {node}");
            }
            // A node on the other side of a partition may not know the lease.
            Ok(Err(_)) => None,
            Err(_) => Some((lease, token, renewed)),
        };
    }
    unreachable!("a simulation ends long before")
}

/// Registers an `ap` name under a new lease.
async fn claim(cluster: &Cluster, node: NodeId, name: &str) -> Option<(LeaseId, Token)> {
    let caller = &cluster.nodes[&node].caller;
    let options = CallOptions::with_timeout(KEEP_ALIVE_PERIOD);
    let created = caller.call(Call::execute(Mode::Ap, &creation(None)), &options).await.ok()?;
    let Outcome::LeaseCreated { lease, .. } = created.value else { return None };
    let register = Action::register(
        name.parse().ok()?,
        "holder".parse().ok()?,
        Meta::empty(),
        Some(lease.clone()),
    );
    let registered = caller.call(Call::execute(Mode::Ap, &register), &options).await.ok()?;
    let Outcome::Granted { entry, .. } = registered.value else { return None };
    Some((lease, entry.token))
}
