//! Computes a holder's *deadline*: the instant until which it may rely on its lease.
//!
//! The servers cannot stop a process, so a holder has to stop by itself before its lease expires
//! and another client gets its names. The servers keep a lease for at least `expires_in` after the
//! last acknowledged keep-alive was *sent* (protocol C5). The client counts from the same instant,
//! and subtracts a tenth as a margin, because its clock may run slower than the server's.
//!
//! For example, with a TTL of 10 s:
//!
//! | time | event | deadline |
//! |---|---|---|
//! | 0 s | the client sends the request that creates the lease | 9 s |
//! | 3 s | the client sends a keep-alive | 9 s |
//! | 8 s | the acknowledgement arrives | 12 s, which is 3 s + 9 s |
//! | 12 s | nothing else was acknowledged, so the holder stops | passed |
//! | 13 s | the servers may give the holder's names away | passed |
//!
//! This module does no I/O, and the current time is always an argument.

use std::time::Duration;

use crate::clock::BootInstant;
use crate::event::LeaseLoss;

/// The safety margin is the TTL divided by this number, so the client's clock may run a tenth
/// slower than the server's.
const MARGIN_DIVISOR: u32 = 10;
/// The number of keep-alives per TTL, chosen so that one or two lost responses do no harm.
const KEEP_ALIVES_PER_TTL: u32 = 3;
/// Maximum interval between keep-alives, which also bounds how long a holder takes to notice a
/// deleted entry.
const KEEP_ALIVE_PERIOD_MAX: Duration = Duration::from_secs(5);

/// The deadline of one lease. A replacement lease gets a new value of this type.
///
/// Invariants:
/// - The deadline is counted from the sending of an acknowledged request, and never from the
///   arrival of its response. A response may have been delayed for any length of time.
/// - The deadline never moves back. The holder may have passed it on, as `quorate lock` does to the
///   process that kills its command (protocol H3). Only a loss ends the validity earlier.
/// - A loss is final, and keeps its first reason, because the holder may have acted on it already.
///   This is why [`Self::loss`] and [`Self::remaining`] *record* a deadline that has passed.
///
/// If a keep-alive is acknowledged after the deadline, but before anybody has checked the deadline,
/// the lease stays valid. That is safe in `cp`, where an acknowledgement proves that the lease has
/// not expired in between (protocol C4).
#[derive(Clone, Debug)]
pub(super) struct LeaseValidity {
    /// The first instant at which the lease can no longer be relied on. Never before `renewed_at`.
    deadline: BootInstant,
    /// The instant at which the last acknowledged request was sent.
    renewed_at: BootInstant,
    /// The lifetime in the first response, which determines the interval between keep-alives.
    ttl: Duration,
    loss: Option<LeaseLoss>,
}

impl LeaseValidity {
    /// Starts tracking a lease that a server has created or confirmed. `sent` must have been read
    /// before the first attempt of that request.
    pub fn new(sent: BootInstant, ttl: Duration) -> Self {
        Self { deadline: deadline_after(sent, ttl), renewed_at: sent, ttl, loss: None }
    }

    /// Extends the deadline after an acknowledged keep-alive. `sent` must have been read before the
    /// first attempt of that keep-alive. A lost lease stays lost.
    pub fn renew(&mut self, sent: BootInstant, expires_in: Duration) {
        // A later acknowledgement never shortens the time that an earlier one guaranteed.
        self.deadline = self.deadline.max(deadline_after(sent, expires_in));
        self.renewed_at = self.renewed_at.max(sent);
        debug_assert!(self.renewed_at <= self.deadline, "deadline before its renewal: {self:?}");
    }

    /// Ends the validity regardless of the deadline. An earlier loss keeps its reason.
    pub fn lose(&mut self, loss: LeaseLoss) {
        self.loss.get_or_insert(loss);
    }

    /// Returns why the lease is lost, if it is. Records the loss if the deadline has passed.
    pub fn loss(&mut self, now: BootInstant) -> Option<LeaseLoss> {
        if now >= self.deadline {
            self.lose(LeaseLoss::Unrenewed);
        }
        self.loss
    }

    /// Returns how long the lease can be relied on without another keep-alive. A lost lease has no
    /// time left, except after a yield (protocol C26). Records the loss if the deadline has passed.
    pub fn remaining(&mut self, now: BootInstant) -> Duration {
        match self.loss(now) {
            None | Some(LeaseLoss::Yielded) => self.deadline.since(now),
            Some(LeaseLoss::Unrenewed | LeaseLoss::Ended | LeaseLoss::Unknown) => Duration::ZERO,
        }
    }

    /// Returns when to send the next keep-alive. `jitter`, between 0 and 1, spreads out the
    /// keep-alives of many clients over the last fifth of the period.
    pub fn next_keep_alive(&self, jitter: f64) -> BootInstant {
        let period = (self.ttl / KEEP_ALIVES_PER_TTL).min(KEEP_ALIVE_PERIOD_MAX);
        self.renewed_at.plus(period.mul_f64(0.8 + 0.2 * jitter))
    }
}

/// Returns the deadline that one acknowledged request guarantees.
fn deadline_after(sent: BootInstant, expires_in: Duration) -> BootInstant {
    let margin = expires_in / MARGIN_DIVISOR;
    sent.plus(expires_in - margin)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn at(ms: u64) -> BootInstant {
        BootInstant::after_boot(Duration::from_millis(ms))
    }

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn validity_counts_from_the_request_and_not_from_the_response() {
        let mut validity = LeaseValidity::new(at(1_000), ms(10_000));
        assert_eq!(validity.remaining(at(1_000)), ms(9_000));
        // Sent at 4 s, acknowledged at 9 s.
        validity.renew(at(4_000), ms(10_000));
        assert_eq!(validity.remaining(at(9_000)), ms(4_000));
        assert_eq!(validity.loss(at(13_000)), Some(LeaseLoss::Unrenewed));
    }

    #[test]
    fn a_lost_lease_is_never_valid_again() {
        let mut validity = LeaseValidity::new(at(0), ms(1_000));
        assert_eq!(validity.loss(at(900)), Some(LeaseLoss::Unrenewed));
        validity.renew(at(800), ms(1_000));
        assert_eq!(validity.loss(at(901)), Some(LeaseLoss::Unrenewed));
        assert_eq!(validity.remaining(at(0)), Duration::ZERO);
    }

    #[test]
    fn keep_alives_leave_time_for_two_more_attempts() {
        let validity = LeaseValidity::new(at(0), ms(9_000));
        assert!(validity.next_keep_alive(0.0) < validity.next_keep_alive(1.0));
        assert!(validity.next_keep_alive(1.0) <= at(3_000));
        assert!(LeaseValidity::new(at(0), ms(3_600_000)).next_keep_alive(1.0) <= at(5_000));
    }

    /// A keep-alive: the delay before it, the request's latency, and the response's latency unless
    /// it is lost.
    #[derive(Clone, Debug)]
    struct Round {
        pause: u64,
        there: u64,
        back: Option<u64>,
    }

    prop_compose! {
        fn round()(
            pause in 0..6_000u64,
            there in 0..4_000u64,
            back in proptest::option::of(0..4_000u64),
        ) -> Round {
            Round { pause, there, back }
        }
    }

    proptest! {
        #[test]
        fn a_client_never_relies_on_a_lease_longer_than_the_server_keeps_it(
            ttl in 1_000..20_000u64,
            rounds in proptest::collection::vec(round(), 0..20),
        ) {
            // All times are by the client's clock. The server's clock runs faster, 11 : 10.
            let server_ttl = ttl * 10 / 11;
            let mut validity = LeaseValidity::new(at(0), ms(ttl));
            // The server counts from the arrival of a request, which in the worst case is
            // immediate.
            let mut ends = server_ttl;
            let mut now = 0;
            for Round { pause, there, back } in rounds {
                let sent = now + pause;
                let arrived = sent + there;
                prop_assert!(validity.clone().loss(at(ends)).is_some());
                if arrived >= ends {
                    break;
                }
                ends = arrived + server_ttl;
                now = arrived;
                if let Some(back) = back {
                    now = arrived + back;
                    if validity.loss(at(now)).is_none() {
                        validity.renew(at(sent), ms(ttl));
                    }
                }
                prop_assert!(validity.clone().loss(at(ends)).is_some());
                prop_assert!(validity.remaining(at(now)) <= ms(ends.saturating_sub(now)));
            }
        }
    }
}
