//! Finds out which groups exist, for a copy that loads services on demand (protocol G8).
//!
//! Such a copy has to distinguish a service that it has not loaded from one that does not exist,
//! even during an outage. So one task periodically reads the list of all group names. A second task
//! asks about single names that are queried but not listed, because they may be newer than the
//! list.

use std::time::Duration;

use quorate_api::{Group, Page};
use quorate_client::Client;
use tokio::time::sleep;

use super::Catalog;

/// The mean time between two lists grows with their length, so that they cost about 1 kB/s at most.
const PERIOD_PER_GROUP: Duration = Duration::from_millis(30);
const PERIOD_MIN: Duration = Duration::from_secs(15);
/// The mean delay after a failure. It doubles with each further one, up to [`PERIOD_MIN`].
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Refreshes the list of group names, until the copy has all groups.
pub(super) async fn refresh_list(client: &Client, catalog: &Catalog) {
    let mut retry_pause = RETRY_PAUSE;
    while !catalog.read().demand.loaded.has_all_groups {
        // Wait for the end of any fault, because the list of a cluster that was just rebuilt would
        // lack running services.
        let prefixes = catalog.wait_for(|state| state.followed_prefixes()).await;

        let pause = match read_list(client, prefixes).await {
            Ok(groups) => {
                let period = PERIOD_MIN.max(PERIOD_PER_GROUP * groups.len() as u32);
                catalog.change_demand(|demand| demand.set_list(groups));
                retry_pause = RETRY_PAUSE;
                period
            }
            Err(error) => {
                tracing::warn!(%error, "cannot read the list of services, and will keep trying");
                let pause = retry_pause;
                retry_pause = PERIOD_MIN.min(retry_pause * 2);
                pause
            }
        };

        // Jitter keeps the agents of a cluster from reading their lists at the same time.
        sleep(pause.mul_f64(rand::random_range(0.75..1.25))).await;
    }
}

/// Reads the names of all groups under these prefixes.
async fn read_list(client: &Client, prefixes: Vec<String>) -> Result<Vec<Group>, String> {
    let mut list = Vec::new();
    for prefix in prefixes {
        let groups = client.all_groups(&prefix).await.map_err(|error| error.to_string())?;

        // An `ap` server that has just started, or was partitioned, may not know all groups.
        if !groups.is_sure {
            return Err("the server is unsure".to_owned());
        }
        list.extend(groups.into_iter().map(|count| count.group));
    }
    Ok(list)
}

/// Looks up the queried services that the list lacks, so that a new service is found before the
/// next list. After a failure, the last list decides.
pub(super) async fn look_up_unlisted(client: &Client, catalog: &Catalog) {
    loop {
        let group = catalog.wait_for(|state| state.demand.next_lookup()).await;

        // If the group exists, it is the first of all groups that have its name as a prefix.
        let page = Page { prefix: group.to_string(), after: None, limit: 1 };
        let found = client.without_retries().groups(page).await;
        let exists = found.is_ok_and(|found| found.items.iter().any(|item| item.group == group));
        catalog.change_demand(|demand| demand.end_lookup(&group, exists));
    }
}
