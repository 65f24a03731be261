//! Asking a holder to yield (protocol C26).
//!
//! A deletion frees a name while its holder is still at work. A yield only marks the holder's
//! lease, which nothing renews from then on. The holder learns of that with its next keep-alive,
//! stops, and revokes the lease. If it hangs, the lease expires. In both cases, the holder has the
//! name for as long as it may believe so.

use quorate_api::{DeleteOutcome, LeaseId, Outcome, Token};

use super::{Events, Lease, Table};
use crate::command::Yield;

impl Table {
    /// Marks a lease, and withdraws its waiters. The outcome is `Before` if the grant is gone.
    pub(super) fn ask_to_yield(
        &mut self,
        id: &LeaseId,
        request: &Yield,
        events: &mut Events,
    ) -> Outcome {
        let lease = match self.leases.usable(id) {
            Ok(lease) if self.leases.has_token(lease.number, &Token::Cp(request.token)) => lease,
            _ => return Outcome::Ended(DeleteOutcome::Before),
        };

        if lease.yielded_to.is_none() {
            self.remove_waiters_of(lease.number, events);
            let marked = Lease { yielded_to: Some(request.asker.clone()), ..lease.clone() };
            self.leases.live.insert(id, &marked);
            self.charges.change_lease(id, &lease, &marked);
            self.add_revision(Vec::new(), events);
        }
        Outcome::Ended(DeleteOutcome::Now)
    }
}
