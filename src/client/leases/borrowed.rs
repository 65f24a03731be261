//! Orders the guarded writes of short processes that work for the holder of a name (protocol C6).
//!
//! A holder raises its lease's epoch after it has abandoned an attempt. A process that exits cannot
//! tell its successor of such an attempt, so each process raises the epoch before it writes. The
//! table has to confirm that first: otherwise the next process could choose the same epoch.

use std::sync::Arc;

use quorate_api::{Action, Entry, Holder, Name, Outcome, Rejection, Token};

use crate::client::Client;
use crate::entries::unexpected_outcome;
use crate::error::Error;
use crate::transport::epoch::OwnLease;
use crate::transport::holdings::HeldName;

/// While this value exists, the client's writes that a name guards carry the epoch of its lease.
#[derive(Debug)]
#[must_use = "writes carry the epoch only while this value exists"]
pub struct BorrowedEpoch {
    _name: Arc<HeldName>,
}

impl Client {
    /// `cp`: shuts out all abandoned attempts that carried the epoch of this name's lease. Returns
    /// `None` if the entry is not a leased name. The name's holder has to send epochs itself, or
    /// the history would no longer recognise its release.
    #[doc(hidden)]
    pub async fn borrow_epoch(&self, entry: &Entry) -> Result<Option<BorrowedEpoch>, Error> {
        let (Holder::Owner(name, _), Some(id), Token::Cp(granted_at)) =
            (&entry.holder, &entry.lease, entry.token)
        else {
            return Ok(None);
        };
        let lease = OwnLease::alive_at(id.clone(), granted_at);

        // The first write adopts the table's epoch.
        self.send_epoch(&lease, name).await?;
        lease.raise_epoch();
        self.send_epoch(&lease, name).await?;

        let lease = self.holdings.add_lease(lease);
        Ok(Some(BorrowedEpoch { _name: self.holdings.add_name(name, entry.token, lease) }))
    }

    /// Brings a lease's epoch to the table. Only a write carries one, so this deletes a grant that
    /// cannot exist.
    async fn send_epoch(&self, lease: &OwnLease, name: &Name) -> Result<(), Error> {
        let nothing = Action::Unregister { name: name.clone(), token: Some(Token::Cp(0)) };
        match self.execute_under(lease, &nothing).await?.value {
            Outcome::Ended(_) | Outcome::Rejected(Rejection::TokenStale { .. }) => Ok(()),
            other => Err(unexpected_outcome(other)),
        }
    }
}
