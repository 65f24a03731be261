//! A leader that measures leases by its wall clock.

use std::sync::{Arc, Weak};
use std::time::Duration;

use quorate_api::{Action, Consistency, Page, Query, QueryResult};
use tokio::time::{Instant, sleep};

use crate::env::clock::Clock;
use crate::raft::RaftRegistry;
use crate::registry::{CommandOptions, QueryOptions, Registry};

const CHECK_PERIOD: Duration = Duration::from_millis(100);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// Revokes the leases that would have expired according to the wall clock, if it has jumped
/// forward. Runs until the node stops.
pub async fn end_leases(registry: Weak<RaftRegistry>, clock: Arc<dyn Clock>) {
    let began = Instant::now();
    let began_ms = clock.wall_ms();
    loop {
        sleep(CHECK_PERIOD).await;
        let Some(registry) = registry.upgrade() else { return };

        // The jump is the time by which the wall clock has outrun the monotonic clock.
        let wall_elapsed = Duration::from_millis(clock.wall_ms().saturating_sub(began_ms));
        let jump = wall_elapsed.saturating_sub(began.elapsed());
        if jump >= CHECK_PERIOD && registry.table_if_leading().is_some() {
            revoke_expiring(&registry, jump).await;
        }
    }
}

/// Revokes the leases that expire `within` this time. Stops at the first failure, and returns
/// `None`.
async fn revoke_expiring(registry: &RaftRegistry, within: Duration) -> Option<()> {
    let deadline = Instant::now() + REQUEST_TIMEOUT;
    let options = QueryOptions::new(deadline, Consistency::Linearizable);

    let list = Query::Leases { page: Page::default(), of: None };
    let listed = registry.query(list, &options).await.ok()?;
    let QueryResult::Leases { leases, .. } = listed.value else { return None };

    for lease in leases.into_iter().map(|info| info.lease) {
        // The list does not say how much time a lease has left.
        let lookup = Query::Lease { lease: lease.clone(), page: Page::default() };
        let found = registry.query(lookup, &options).await.ok()?;
        let QueryResult::Lease(status) = found.value else { continue };

        if Duration::from_millis(status.expires_in_ms) <= within {
            let revoke = Action::RevokeLease { lease, by: None };
            registry.execute(revoke, &CommandOptions::new(deadline)).await.ok()?;
        }
    }
    Some(())
}
