//! Epochs, which keep an abandoned attempt of a write from undoing a later write (protocol C6).
//!
//! A client cannot withdraw an attempt that it has given up: a paused server or a retransmitted
//! packet can deliver it at any later time. The holder of a lease therefore raises the lease's
//! *epoch* whenever it abandons an attempt, and sends the epoch with each write. The table of `cp`
//! keeps the highest epoch, and rejects a lower one:
//!
//! | write, in the order of arrival | epoch | result |
//! |---|---|---|
//! | the second attempt of `up` | 1 | applied |
//! | `draining` | 1 | applied |
//! | the abandoned first attempt of `up` | 0 | rejected |

use std::fmt;
use std::str::FromStr;

use super::ident::{IdentError, LeaseId};

/// The highest epoch, which is the highest integer that every JSON parser reads exactly.
pub const EPOCH_MAX: u64 = (1 << 53) - 1;

/// The epoch of a write under one incarnation of a lease. As text, which is the value of the header
/// `Quorate-Epoch`, it is the three fields with spaces between them.
///
/// ```
/// let epoch = "worker 17 2".parse::<quorate_api::LeaseEpoch>()?;
/// assert_eq!((epoch.lease.as_str(), epoch.incarnation, epoch.epoch), ("worker", 17, 2));
/// # Ok::<(), quorate_api::IdentError>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseEpoch {
    /// The id of the lease.
    pub lease: LeaseId,
    /// Any revision at which the lease was alive. A later lease with the same id was created at a
    /// higher revision, and never receives the write.
    pub incarnation: u64,
    /// A number from 0 to [`EPOCH_MAX`], which is higher than that of every abandoned attempt.
    pub epoch: u64,
}

impl fmt::Display for LeaseEpoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.lease, self.incarnation, self.epoch)
    }
}

impl FromStr for LeaseEpoch {
    type Err = IdentError;

    fn from_str(text: &str) -> Result<Self, IdentError> {
        let malformed = IdentError::Malformed {
            what: "Quorate-Epoch",
            reason: "must be a lease id, the Quorate-Incarnation of that lease, and an epoch below \
                     2^53, separated by spaces",
        };

        let mut fields = text.split_ascii_whitespace();
        let lease = fields.next();
        let incarnation = fields.next().map(str::parse);
        let epoch = fields.next().map(str::parse);
        match (lease, incarnation, epoch, fields.next()) {
            (Some(lease), Some(Ok(incarnation)), Some(Ok(epoch @ ..=EPOCH_MAX)), None) => {
                Ok(Self { lease: lease.parse()?, incarnation, epoch })
            }
            _ => Err(malformed),
        }
    }
}
