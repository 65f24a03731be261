//! A client that abandons its leases, which must expire.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use quorate_api::{Action, LeaseId, Mode, Page, Query, QueryResult, TTL_MS_MIN};
use quorate_client::{Call, CallOptions};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::cluster::{Cluster, REQUEST_TIMEOUT};

const ABANDONED: &str = "abandoned-";
const ABANDON_PERIOD: Duration = Duration::from_millis(100);
const LIST_PERIOD: Duration = Duration::from_millis(500);
/// Several times the longest that a healthy cluster takes to expire the shortest lease.
const EXPIRY_TIMEOUT: Duration = Duration::from_secs(15);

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
            sleep(LIST_PERIOD).await;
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
