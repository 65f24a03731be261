//! Asks all endpoints for the cluster's status, and checks that they belong to one cluster.
//!
//! Servers that were bootstrapped separately form separate clusters, each of which looks healthy
//! and grants the same names. Only a *survey*, which asks every endpoint instead of the first one
//! that responds, can reveal this.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use quorate_api::ClusterStatus;
use quorate_client::{Call, Cause, Client, ServerReport};

use crate::cli::Exit;
use crate::cli::connect;

/// After the first response, the other servers get the timeout divided by this number.
const GRACE_DIVISOR: u32 = 5;

const SPLIT_ADVICE: &str = "\
Clients that use these endpoints can be granted the same name or lock once in each cluster.
If an endpoint is listed by mistake, correct --endpoints or the DNS name.
If the servers should form one cluster, inspect each with `quorate cluster --endpoints URL`, and \
    choose the cluster to keep.
Stop the other servers, and start them with an empty --data, and with the --seeds and --cluster-id \
    of the cluster that you keep.
Their entries are not merged, so save what you need first.";

/// Returns at least one status: that of each server that responds, in the order of the endpoints.
/// If none responds, or they belong to different clusters, prints why and returns the exit code.
pub(crate) async fn ask_all(client: &Client) -> Result<Vec<ClusterStatus>, Exit> {
    // The survey asks each server only once, whereas an ordinary request waits for a server that is
    // starting. Both run concurrently so that together they end within one timeout.
    let retrying = client.clone();
    let fallback = tokio::spawn(async move { retrying.call(Call::cluster()).await });
    let reports = client.survey(client.options().timeout / GRACE_DIVISOR).await;

    // A server names its cluster even if it rejects the request.
    let mut servers_by_cluster = BTreeMap::<String, Vec<&str>>::new();
    for report in &reports {
        if let Some(id) = &report.cluster_id {
            servers_by_cluster.entry(id.clone()).or_default().push(&report.server);
        }
    }

    // The ordinary request matters only if the survey has found neither a status nor a split.
    let mut statuses =
        reports.iter().filter_map(|report| report.status.clone().ok()).collect::<Vec<_>>();
    if statuses.is_empty() && servers_by_cluster.len() <= 1 {
        let result = fallback.await.expect("the request does not panic");
        let status = result.map_err(|error| connect::report(&error))?;
        let server = "an endpoint that responded late";
        servers_by_cluster.entry(status.cluster.clone()).or_default().push(server);
        statuses.push(status);
    } else {
        fallback.abort();
    }

    if servers_by_cluster.len() > 1 {
        eprintln!(
            "quorate: the endpoints belong to {} different clusters:",
            servers_by_cluster.len()
        );
        for (id, servers) in &servers_by_cluster {
            eprintln!("  cluster {id}: {}", servers.join(", "));
        }
        eprintln!("{SPLIT_ADVICE}");
        return Err(Exit::No);
    }
    if reports.len() > 1 {
        print_unchecked(&reports);
    }
    Ok(statuses)
}

/// Names the servers whose cluster is unknown, because the check says nothing about them.
fn print_unchecked(reports: &[ServerReport]) {
    for report in reports {
        let (None, Err(cause)) = (&report.cluster_id, &report.status) else { continue };

        // A name such as localhost often has an IPv6 address at which no server listens.
        let is_endpoint_checked = reports
            .iter()
            .any(|other| other.endpoint == report.endpoint && other.cluster_id.is_some());
        let is_unused_address = matches!(cause, Cause::Unreachable(_)) && is_endpoint_checked;
        if !is_unused_address {
            eprintln!("note: could not check the cluster id of {}: {cause}", report.server);
        }
    }
}

/// Adds the status of the running members that are not among the endpoints, and drops duplicates.
/// `statuses` must not be empty.
pub(crate) async fn ask_other_members(client: &Client, statuses: &mut Vec<ClusterStatus>) {
    // Several endpoints may lead to the same server.
    let mut seen = BTreeSet::new();
    statuses.retain(|status| seen.insert(status.node));

    let mut missing = statuses[0].nodes.clone();
    missing.retain(|member| member.responds() && !seen.contains(&member.id));
    let results = join_all(missing.iter().map(|member| client.member_status(member))).await;
    for (member, result) in missing.iter().zip(results) {
        match result {
            Ok(status) => statuses.push(status),
            Err(cause) => eprintln!(
                "note: could not ask {} for its settings and its view ({cause}): add its URL to \
                 --endpoints",
                member.name
            ),
        }
    }
}
