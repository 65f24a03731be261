//! The injected bug `WallClockLeases`: a leader that measures leases by its wall clock.
//!
//! A correct leader uses the monotonic clock, so that setting the time does not affect leases. This
//! task imitates the mistake from outside. If the wall clock jumps forward by 30 s, for example, it
//! revokes the leases that have at most 30 s left, although their holders still rely on them.

use std::sync::{Arc, Weak};
use std::time::Duration;

use quorate_api::{Action, Consistency, Page, Query, QueryResult};
use tokio::time::{Instant, sleep};

use crate::env::clock::Clock;
use crate::raft::RaftRegistry;
use crate::registry::{CommandOptions, QueryOptions, Registry};

/// The time between two comparisons of the clocks.
const CHECK_PERIOD: Duration = Duration::from_millis(100);
/// The smallest difference between the clocks that counts as a jump.
const JUMP_MIN: Duration = Duration::from_millis(100);
/// The time for all requests of one check together.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// Compares the two clocks, and revokes leases while this node leads and its wall clock is ahead.
/// Runs until the node stops.
pub async fn expire_leases(registry: Weak<RaftRegistry>, clock: Arc<dyn Clock>) {
    let start = Instant::now();
    let start_wall_ms = clock.wall_ms();
    loop {
        sleep(CHECK_PERIOD).await;
        let Some(registry) = registry.upgrade() else { return };

        // The jump is the time by which the wall clock has outrun the monotonic clock.
        let wall_elapsed = Duration::from_millis(clock.wall_ms().saturating_sub(start_wall_ms));
        let jump = wall_elapsed.saturating_sub(start.elapsed());
        if jump >= JUMP_MIN && registry.table_if_leading().is_some() {
            revoke_expiring(&registry, jump).await;
        }
    }
}

/// Revokes the leases that expire `within` this time. Gives up at the first failure, because the
/// next check tries again.
async fn revoke_expiring(registry: &RaftRegistry, within: Duration) {
    let deadline = Instant::now() + REQUEST_TIMEOUT;
    let options = QueryOptions::new(deadline, Consistency::Linearizable);

    let list = Query::Leases { page: Page::default(), of: None };
    let Ok(listed) = registry.query(list, &options).await else { return };
    let QueryResult::Leases { leases, .. } = listed.value else { return };

    for lease in leases.into_iter().map(|info| info.lease) {
        // The list does not say how much time a lease has left.
        let lookup = Query::Lease { lease: lease.clone(), page: Page::default() };
        let Ok(found) = registry.query(lookup, &options).await else { return };
        let QueryResult::Lease(status) = found.value else { continue };

        if Duration::from_millis(status.expires_in_ms) <= within {
            let revoke = Action::RevokeLease { lease, by: None };
            let result = registry.execute(revoke, &CommandOptions::new(deadline)).await;
            if result.is_err() {
                return;
            }
        }
    }
}
