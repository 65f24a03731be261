//! Keeps the abandoned attempts of a lease's writes from undoing its later writes (protocol C6).
//!
//! Every attempt under an [`OwnLease`] carries the lease's current epoch, and raises that epoch
//! unless it gets a definite result. The servers of `cp` reject an attempt once they have seen a
//! higher epoch. Those of `ap` do not, so there the epoch only tells the repair what to look for.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;

use hyper::header::HeaderName;
use quorate_api::{
    Action, Code, LeaseEpoch, LeaseId, Mode, Outcome, Provenance, Reply, header, read,
};
use tokio::time::Instant;

use super::call::{Call, Resend};
use super::connection::Response;
use super::options::{CallOptions, deadline_in};
use super::server_client::ServerClient;
use crate::error::{CallError, Cause, CommandError};

const EPOCH: HeaderName = HeaderName::from_static(header::EPOCH);

/// A lease that this client keeps alive.
///
/// Both numbers only grow, and the epoch is higher than that of every abandoned attempt. A write
/// that has reached the table with the current epoch therefore shuts out all of those attempts.
#[derive(Debug)]
pub(crate) struct OwnLease {
    pub id: LeaseId,
    /// The latest revision at which the lease is known to have been alive. It is 0, and no epoch is
    /// sent, until a server shows that its cluster enforces epochs.
    incarnation: AtomicU64,
    epoch: AtomicU64,
}

impl OwnLease {
    pub fn new(id: LeaseId) -> Self {
        Self { id, incarnation: AtomicU64::new(0), epoch: AtomicU64::new(0) }
    }

    /// Takes the incarnation from a response that has created or renewed the lease.
    pub fn confirm(&self, provenance: &Provenance) {
        self.incarnation.fetch_max(provenance.incarnation.unwrap_or(0), SeqCst);
    }

    /// Returns a number that grows whenever an attempt is abandoned.
    pub fn epoch(&self) -> u64 {
        self.epoch.load(SeqCst)
    }

    /// Makes a call of this action a write under the lease, which fails over if that is safe.
    pub fn adopt<'a>(
        &'a self,
        mode: Mode,
        action: &Action,
        call: Call<'a, Reply<Outcome>, CommandError>,
    ) -> Call<'a, Reply<Outcome>, CommandError> {
        // `ap` repairs the effect of a late attempt instead. A late revocation needs neither,
        // because no later lease gets the same random id.
        let is_protected = self.incarnation.load(SeqCst) > 0
            || mode == Mode::Ap
            || matches!(action, Action::RevokeLease { .. });
        let may_resend = is_protected && action.retry_is_safe_under(&self.id);

        let resend = if may_resend { Resend::Always } else { call.resend };
        Call { resend, lease: Some(self), ..call }
    }

    /// Sends a write to one server. If the lease's epoch has been raised meanwhile, by another
    /// write or by an earlier process, the write was not applied, and is sent again.
    pub(super) async fn send<T, E: CallError>(
        &self,
        server: &ServerClient,
        call: &Call<'_, T, E>,
        options: &CallOptions,
    ) -> Result<T, E> {
        let deadline = deadline_in(options.timeout);
        loop {
            let timeout = deadline.saturating_duration_since(Instant::now());
            let options = CallOptions { timeout, ..options.clone() };
            let mut request = (call.request)(&options)?;

            let mut attempt = Attempt { lease: self, epoch: self.epoch(), is_settled: false };
            let incarnation = self.incarnation.load(SeqCst);
            if incarnation > 0 {
                let epoch =
                    LeaseEpoch { lease: self.id.clone(), incarnation, epoch: attempt.epoch };
                request.headers.push((EPOCH, epoch.to_string()));
            }

            let result = match server.exchange(request, call.token, &options).await {
                Ok(response) => match higher_epoch(&response) {
                    Some(epoch) if epoch > attempt.epoch => {
                        self.epoch.fetch_max(epoch, SeqCst);
                        attempt.is_settled = true;
                        if Instant::now() < deadline {
                            continue;
                        }
                        Err(CommandError::NotApplied(Cause::TimedOut))
                    }
                    _ => (call.read)(&response).map_err(E::into_command_error),
                },
                Err(error) => Err(error),
            };

            attempt.is_settled = !matches!(result, Err(CommandError::Unknown(_)));
            return result.map_err(E::from_command_error);
        }
    }
}

/// An attempt that may be on its way. Unless it is settled, it counts as abandoned when it is
/// dropped, which also covers a caller that cancels its write.
struct Attempt<'a> {
    lease: &'a OwnLease,
    epoch: u64,
    is_settled: bool,
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        if !self.is_settled {
            self.lease.epoch.fetch_max(self.epoch.saturating_add(1), SeqCst);
        }
    }
}

/// Returns the lease's epoch, if the response rejects a write for having a lower one.
fn higher_epoch(response: &Response) -> Option<u64> {
    if response.status != Code::EpochStale.row().status {
        return None;
    }
    read::problem(Mode::Cp, &response.body).ok()?.epoch
}
