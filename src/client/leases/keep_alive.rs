//! Renews a lease until it is lost, and then replaces it if its [`Recovery`] allows that.
//!
//! A keep-alive also detects entries that were deleted although the lease is alive (protocol H1).
//! Its response has a *digest*, a hash of the fencing tokens that the lease holds. If Alice holds
//! the fencing tokens 7 and 9 but gets the digest of 9 alone, she sends both, and learns that 7 was
//! deleted. A mismatch is *harmless* if no entry is gone, which happens when another client has
//! bound entries to the lease.
//!
//! Two rules protect the application:
//!
//! - The deadline is extended only after the entries were checked. Otherwise the owner of a deleted
//!   name would keep working for as long as its lease lives.
//! - While the lease is valid, each sleep and request is limited to the time that remains. Silent
//!   servers therefore cannot delay the notification of a loss.

use std::time::Duration;

use quorate_api::{Code, FailureReason, KEEP_ALIVE_LEN_MAX, KeepAliveReply, Token, TokenDigest};
use tokio::time::sleep;

use super::bindings::DigestPair;
use super::renewer::{LeaseRenewer, NewLease, UnsureServer};
use super::status::Recovery;
use crate::clock::BootInstant;
use crate::error::{Cause, Error};
use crate::event::{ClientEvent, LeaseLoss};
use crate::transport::call::Call;
use crate::transport::search::Standing;

/// The time that a keep-alive may take even if the client's timeout is shorter (protocol H10).
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest wait for a keep-alive's response before the next server is asked too.
const HEDGE_DELAY_MAX: Duration = Duration::from_secs(1);

impl LeaseRenewer {
    /// Keeps the lease and its replacements alive. Returns when a lease is permanently lost.
    pub async fn keep_lease_alive(&self) {
        loop {
            let loss = self.renew_until_lost().await;
            if self.recovery == Recovery::Never {
                debug_assert_eq!(
                    *self.final_loss.borrow(),
                    Some(loss),
                    "the loss was not published"
                );
                return;
            }

            self.change_bindings(|bindings| {
                if loss == LeaseLoss::Yielded {
                    bindings.lose_names();
                }
                bindings.lose_lease(self.id());
            });
            self.report(ClientEvent::LeaseLost(loss));
            self.replace().await;
        }
    }

    /// Renews the current lease periodically, until its deadline passes or a server ends it.
    async fn renew_until_lost(&self) -> LeaseLoss {
        let mut next_attempt = self.next_keep_alive();
        let mut harmless_mismatch = None;
        let mut is_rejected = false;
        loop {
            // Timers stop while the machine is suspended. This sleep never exceeds the keep-alive
            // interval, which bounds how late a loss is noticed.
            let pause = next_attempt.since(self.client.env().now()).min(self.remaining());
            tokio::select! {
                () = sleep(pause) => {}
                () = self.renew_now.notified() => {}
            }
            if let Some(loss) = self.check_loss() {
                return loss;
            }

            next_attempt = match self.renew(&mut harmless_mismatch).await {
                Ok(()) => {
                    is_rejected = false;
                    self.repair_now.notify_one();
                    self.next_keep_alive()
                }
                Err(error) => {
                    tracing::debug!(lease = %self.id(), %error, "a lease was not kept alive");
                    if !is_rejected
                        && let Some(Cause::Rejected { code: Code::Unauthorized, .. }) =
                            error.cause()
                    {
                        is_rejected = true;
                        self.report(ClientEvent::KeepAliveRejected(error));
                    }
                    self.client.env().now().plus(self.retry_pause())
                }
            };
        }
    }

    fn next_keep_alive(&self) -> BootInstant {
        self.validity().next_keep_alive(self.client.env().jitter(0.0..1.0))
    }

    /// Renews the lease once, and extends the deadline when the status of every entry is known.
    /// `harmless_mismatch` remembers the latest harmless mismatch, which is not checked again.
    async fn renew(&self, harmless_mismatch: &mut Option<DigestPair>) -> Result<(), Error> {
        let sent = self.client.env().now();
        let own_digest = self.bindings().digest();
        let reply = self.send_keep_alive(&[]).await?;

        // If the digests differ, an entry may be gone. An error leaves the deadline unchanged.
        let digests = DigestPair { server: reply.digest, client: own_digest };
        if digests.server != digests.client && *harmless_mismatch != Some(digests) {
            let is_harmless = self.check_tokens(digests).await?;
            *harmless_mismatch = if is_harmless { Some(digests) } else { None };
        }

        self.validity().renew(sent, Duration::from_millis(reply.expires_in_ms));
        Ok(())
    }

    /// Sends all fencing tokens, so that the responses reveal which entries are gone. Returns true
    /// if the mismatch is harmless: no entry is gone, and neither digest has changed meanwhile.
    async fn check_tokens(&self, digests: DigestPair) -> Result<bool, Error> {
        let tokens = self.bindings().tokens();
        let mut is_harmless = TokenDigest::from_iter(&tokens) == digests.client;
        for chunk in tokens.chunks(KEEP_ALIVE_LEN_MAX) {
            let reply = self.send_keep_alive(chunk).await?;
            is_harmless &= reply.holds_all() && reply.digest == digests.server;
        }
        Ok(is_harmless)
    }

    /// Sends a keep-alive that checks these fencing tokens. Records the entries that are gone, or
    /// the loss of the whole lease.
    async fn send_keep_alive(&self, tokens: &[Token]) -> Result<KeepAliveReply, Error> {
        let client = &self.client;
        let lease = self.own_lease();
        let seen_conflicts = self.bindings().seen_conflicts();
        let call = Call::keep_alive_reply(client.mode(), &lease.id, tokens, &seen_conflicts);

        // A slow server must not use up the lease, so the next one is asked too (protocol H10).
        let time_limit = client.options().timeout.max(KEEP_ALIVE_TIMEOUT).min(self.remaining());
        let delay_max = HEDGE_DELAY_MAX.min(client.options().timeout / 2);
        let (response, server) = client.call_hedged(call, time_limit, delay_max).await?;

        // If this server loses its majority later, that has to be reported again.
        let standing = Standing::of(&response.provenance);
        if standing > Standing::NoMajority {
            client.servers().note_majority(server);
        }

        match response.value {
            Ok(reply) => {
                lease.confirm(&response.provenance);
                self.unsure_server.send_replace(UnsureServer::new(server, standing));
                self.change_bindings(|bindings| bindings.apply_keep_alive(&reply));
                Ok(reply)
            }
            Err(rejection) => {
                // `move_or_lose` does its own search, so `leave_unsure_servers` must not start one.
                self.unsure_server.send_replace(None);
                self.move_or_lose(&rejection, server, standing).await;
                Err(Error::rejected(rejection))
            }
        }
    }
}

/// Replacing a lost lease.
impl LeaseRenewer {
    /// Replaces the lost lease. The repair then binds the entries to the new one.
    async fn replace(&self) {
        debug_assert_eq!(self.recovery, Recovery::BindAgain, "a final loss must not be undone");
        debug_assert!(self.check_loss().is_some(), "a valid lease must keep its deadline");

        let lease = self.create_replacement().await;
        *self.validity() = lease.validity;
        self.lease.send_replace(self.client.holdings.add_lease(lease.own));
        self.report(ClientEvent::LeaseReplaced(self.id()));
        self.unsure_server.send_replace(lease.unsure_server);
        self.repair_now.notify_one();
    }

    /// Creates a lease, retrying until that succeeds.
    async fn create_replacement(&self) -> NewLease {
        let client = &self.client;
        let mut was_full = None;
        loop {
            let error = match NewLease::create(client, self.ttl).await {
                Ok(lease) => return lease,
                Err(error) => error,
            };

            // Report the first failure, and each change between an outage and a full registry.
            let is_full = is_registry_full(&error);
            if was_full != Some(is_full) {
                was_full = Some(is_full);
                self.report(ClientEvent::LeaseDelayed(error));
            }

            // The lost lease may have survived an outage. Keeping it alive keeps its members listed
            // until there is room (protocol H2), but does not extend the deadline.
            if is_full {
                let _ = client.call(Call::keep_alive(client.mode(), &self.id(), &[], &[])).await;
            }
            sleep(self.retry_pause()).await;
        }
    }
}

/// Returns whether any server has rejected a command because the registry is full.
fn is_registry_full(error: &Error) -> bool {
    let (Error::NotApplied(causes) | Error::Unknown(causes)) = error else { return false };
    causes.by_server().iter().any(|(_, cause)| *cause == Cause::Server(FailureReason::Full))
}
