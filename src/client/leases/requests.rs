//! Individual lease requests, for programs that inspect leases or send their own keep-alives.
//! Nothing here runs in the background. [`Lease`](crate::Lease) is the lease that renews itself.

use std::time::Duration;

use quorate_api::{
    Action, DeleteOutcome, KeepAliveReply, LeaseId, LeaseInfo, LeaseStatus, Outcome, Page, Query,
    QueryResult, Rejection, Reply, Token,
};

use crate::client::Client;
use crate::entries::{IntoIdent, ListPage, ended, ident, unexpected_outcome, unexpected_result};
use crate::error::Error;
use crate::transport::call::{Call, Resend};
use crate::transport::epoch::OwnLease;
use crate::transport::failover::ServerPosition;

/// A lease that was created by [`Client::create_lease`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CreatedLease {
    /// The id with which to bind entries to the lease and keep it alive.
    pub lease: LeaseId,
    /// The time after which the lease expires without a keep-alive.
    pub ttl: Duration,
    /// True if this request created the lease, and false if it renewed an existing lease.
    pub new: bool,
}

/// Leases.
impl Client {
    /// Creates a lease. Unless it is kept alive, it expires after `ttl` (1 s to 24 h), and
    /// everything bound to it is deleted.
    pub async fn create_lease(
        &self,
        id: Option<&LeaseId>,
        ttl: Duration,
    ) -> Result<CreatedLease, Error> {
        // With a chosen id, a late duplicate could bring back a lease that the caller has revoked.
        let resend = if id.is_none() { Resend::Hedged } else { Resend::IfNotApplied };
        let (reply, _server) = self.create_lease_at(id, ttl, resend).await?;
        Ok(reply.value)
    }

    /// Creates a lease, and also returns the server that responded.
    pub(super) async fn create_lease_at(
        &self,
        id: Option<&LeaseId>,
        ttl: Duration,
        resend: Resend,
    ) -> Result<(Reply<CreatedLease>, ServerPosition), Error> {
        let action = Action::CreateLease {
            lease: id.cloned(),
            ttl_ms: u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX),
            credential: None,
        };
        let call = Call { resend, ..Call::execute(self.mode(), &action) };
        let (Reply { value, revision, provenance }, server) = self.call_at(call).await?;

        let value = match value {
            Outcome::LeaseCreated { lease, ttl_ms } => {
                CreatedLease { lease, ttl: Duration::from_millis(ttl_ms), new: true }
            }
            Outcome::LeaseHeld { lease, ttl_ms } => {
                CreatedLease { lease, ttl: Duration::from_millis(ttl_ms), new: false }
            }
            other => return Err(unexpected_outcome(other)),
        };
        Ok((Reply { value, revision, provenance }, server))
    }

    /// Renews a lease, and checks whether it still holds the entries with these fencing tokens (up
    /// to 1,000). Count the expiry time in the reply from when the request was sent.
    pub async fn keep_alive(
        &self,
        lease: &LeaseId,
        tokens: &[Token],
    ) -> Result<KeepAliveReply, Error> {
        self.call(Call::keep_alive(self.mode(), lease, tokens, &[])).await?.map_err(Error::rejected)
    }

    /// Revokes a lease, and deletes everything bound to it.
    pub async fn revoke_lease(
        &self,
        lease: impl IntoIdent<LeaseId>,
    ) -> Result<DeleteOutcome, Error> {
        ended(self.execute(&Action::RevokeLease { lease: ident(lease)?, by: None }).await?)
    }

    /// Executes a command under a lease that this client keeps alive.
    pub(crate) async fn execute_under(
        &self,
        lease: &OwnLease,
        action: &Action,
    ) -> Result<Reply<Outcome>, Error> {
        self.call(Call::execute(self.mode(), action).under(lease, action)).await
    }

    /// Revokes a lease that this client has kept alive.
    pub(crate) async fn revoke_own_lease(&self, lease: &OwnLease) -> Result<DeleteOutcome, Error> {
        let action = Action::RevokeLease { lease: lease.id.clone(), by: None };
        ended(self.execute_under(lease, &action).await?)
    }

    /// Returns a live lease, with a page of the entries bound to it.
    pub async fn lease_status(
        &self,
        lease: impl IntoIdent<LeaseId>,
        page: Page,
    ) -> Result<Option<LeaseStatus>, Error> {
        match self.query(&Query::Lease { lease: ident(lease)?, page }).await?.value {
            QueryResult::Lease(status) => Ok(Some(status)),
            QueryResult::Rejected(
                Rejection::LeaseUnknown | Rejection::LeaseExpired | Rejection::NotFound,
            ) => Ok(None),
            other => Err(unexpected_result(other)),
        }
    }

    /// Lists a page of the live leases, in byte order of their ids.
    pub async fn leases(&self, page: Page) -> Result<ListPage<LeaseInfo>, Error> {
        let reply = self.query(&Query::Leases { page, of: None }).await?;
        match reply.value {
            QueryResult::Leases { leases, next } => {
                Ok(ListPage::new(leases, next, reply.revision, reply.provenance))
            }
            other => Err(unexpected_result(other)),
        }
    }
}
