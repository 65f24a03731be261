//! Moves an `ap` lease to a better server (protocol H4).
//!
//! An `ap` server keeps responding while it is partitioned, so ordinary failover never leaves it,
//! although other clients cannot see its entries. Each response therefore shows the server's
//! [`Standing`]. From best to worst, the server is *sure* that it has all entries, is *unsure* but
//! reaches a majority, or reaches no majority.
//!
//! In three situations, the client asks all other servers for the lease:
//!
//! | the current server | the lease | the client moves to a server that |
//! |---|---|---|
//! | renews, but is not sure | any | is better, and has the lease if that is irreplaceable |
//! | does not know the lease | irreplaceable | has the lease |
//! | rejects, and is not sure | replaceable | is better, or is as good and has the lease |

use std::cmp::Ordering;

use quorate_api::{Mode, Page, Query, QueryResult, Rejection, Reply};
use tokio::time::sleep;

use super::renewer::LeaseRenewer;
use super::status::Recovery;
use crate::event::{LeaseLoss, MoveReason};
use crate::transport::failover::ServerPosition;
use crate::transport::options::CallOptions;
use crate::transport::search::{self, SEARCH_TIMEOUT, Standing};

impl LeaseRenewer {
    /// Looks for a better server whenever an unsure server has responded. Never returns.
    pub async fn leave_unsure_servers(&self) {
        let mut unsure_server = self.unsure_server.subscribe();
        while unsure_server.changed().await.is_ok() {
            let Some(unsure) = *unsure_server.borrow_and_update() else { continue };

            // A lease that is never replaced would be lost at a server that does not have it.
            let reason_to_move = |reply: &Reply<QueryResult>| {
                let is_better = Standing::of(&reply.provenance) > unsure.standing;
                let may_move = self.recovery == Recovery::BindAgain || has_lease(reply);
                if is_better && may_move { Some(MoveReason::Unsure) } else { None }
            };

            if self.try_move(unsure.position, reason_to_move).await {
                self.renew_now.notify_one();
                // Pause, because the keep-alive may fail at the new server and fall back to the
                // unsure one.
                sleep(self.retry_pause()).await;
            } else if unsure.standing == Standing::NoMajority {
                self.client.servers().report_no_majority(unsure.position);
            }
        }
    }

    /// Handles a keep-alive that `server` has rejected. The lease is lost, unless another `ap`
    /// server can help.
    pub async fn move_or_lose(
        &self,
        rejection: &Rejection,
        server: ServerPosition,
        standing: Standing,
    ) {
        let is_ap = self.client.mode() == Mode::Ap;
        let is_unknown = is_ap && *rejection == Rejection::LeaseUnknown;
        let may_survive = match self.recovery {
            Recovery::Never if is_unknown => self.search_for_lease(server, standing).await,
            Recovery::BindAgain if is_ap && standing < Standing::Sure => {
                self.move_before_replacing(server, standing).await
            }
            Recovery::Never | Recovery::BindAgain => false,
        };

        if !may_survive {
            let loss = match rejection {
                Rejection::LeaseYielded => LeaseLoss::Yielded,
                _ if is_unknown => LeaseLoss::Unknown,
                _ => LeaseLoss::Ended,
            };
            self.validity().lose(loss);
        }
    }

    /// Looks for a lease that `from` does not know, and that cannot be replaced. Moves to a server
    /// that has the lease. Returns whether the lease may survive.
    async fn search_for_lease(&self, from: ServerPosition, standing: Standing) -> bool {
        let mut is_any_sure = standing == Standing::Sure;
        let reason_to_move = |reply: &Reply<QueryResult>| {
            is_any_sure |= Standing::of(&reply.provenance) == Standing::Sure;
            if has_lease(reply) { Some(MoveReason::LeaseUnknown) } else { None }
        };
        if self.try_move(from, reason_to_move).await {
            return true;
        }

        // An unsure server may still receive the lease before the deadline. But a sure server that
        // lacks the lease would grant its names to the next client.
        !is_any_sure
    }

    /// Tries to leave an unsure server that has rejected the lease, because a replacement should be
    /// created on a well-connected server. That server may even still have the lease. Returns
    /// whether the client has moved.
    async fn move_before_replacing(&self, from: ServerPosition, standing: Standing) -> bool {
        let reason_to_move = |reply: &Reply<QueryResult>| {
            match Standing::of(&reply.provenance).cmp(&standing) {
                Ordering::Greater => Some(MoveReason::Unsure),
                Ordering::Equal if has_lease(reply) => Some(MoveReason::LeaseUnknown),
                // Never move to a worse server, even if it has the lease. The client would return
                // to the server that it has just left.
                Ordering::Equal | Ordering::Less => None,
            }
        };
        self.try_move(from, reason_to_move).await
    }

    /// Queries the other servers for the lease, and moves to the first one whose response gives a
    /// reason to move. Returns whether there was such a server.
    async fn try_move(
        &self,
        from: ServerPosition,
        mut reason_to_move: impl FnMut(&Reply<QueryResult>) -> Option<MoveReason>,
    ) -> bool {
        // Use a query, because a keep-alive would start an expiry timer on every server.
        let query = Query::Lease { lease: self.id(), page: Page { limit: 1, ..Page::default() } };
        let servers = self.client.servers();
        let options = CallOptions::with_timeout(SEARCH_TIMEOUT.min(self.remaining()));
        let is_wanted = |reply: &Reply<QueryResult>| reason_to_move(reply).is_some();
        let found = search::ask_others(servers, from, &query, &options, is_wanted).await;

        let Some((reply, to)) = found else { return false };
        let Some(reason) = reason_to_move(&reply) else { return false };
        servers.move_on(from, to, reason);
        true
    }
}

fn has_lease(reply: &Reply<QueryResult>) -> bool {
    matches!(reply.value, QueryResult::Lease(_))
}
