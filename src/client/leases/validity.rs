//! Computes how long a client may rely on its lease. The current time is always an argument.
//!
//! Entries live for at least `expires_in` after the last acknowledged keep-alive was *sent*
//! (protocol C5). The client counts from the same instant, and subtracts a margin because its clock
//! may run slower than the server's.

use std::time::Duration;

use crate::clock::BootInstant;
use crate::event::LeaseLoss;

/// The safety margin is the TTL divided by this number, so the client's clock may run a tenth
/// slower than the server's.
const MARGIN_SHARE: u32 = 10;
/// The number of keep-alives per TTL, chosen so that one or two lost responses do no harm.
const KEEP_ALIVES: u32 = 3;
/// Maximum interval between keep-alives, which also bounds how long a holder takes to notice a
/// deleted entry.
const KEEP_ALIVE_PERIOD_MAX: Duration = Duration::from_secs(5);

/// The time until which a client may rely on a lease. A loss is final, because the owner may have
/// acted on it already.
#[derive(Clone, Debug)]
pub(crate) struct LeaseValidity {
    until: BootInstant,
    /// When the last acknowledged keep-alive was sent.
    renewed: BootInstant,
    ttl: Duration,
    loss: Option<LeaseLoss>,
}

impl LeaseValidity {
    /// Starts tracking a lease whose create request was sent at `sent`.
    pub fn new(sent: BootInstant, ttl: Duration) -> Self {
        Self { until: sent.plus(usable(ttl)), renewed: sent, ttl, loss: None }
    }

    /// Records an acknowledged keep-alive that was sent at `sent`.
    pub fn renew(&mut self, sent: BootInstant, expires_in: Duration) {
        // A later acknowledgement never shortens the time that an earlier one guaranteed.
        self.until = self.until.max(sent.plus(usable(expires_in)));
        self.renewed = self.renewed.max(sent);
    }

    pub fn lose(&mut self, loss: LeaseLoss) {
        self.loss.get_or_insert(loss);
    }

    /// Returns why the lease is lost, if it is.
    pub fn loss(&mut self, now: BootInstant) -> Option<LeaseLoss> {
        if now >= self.until {
            self.lose(LeaseLoss::Unrenewed);
        }
        self.loss
    }

    /// Returns how long the lease can be relied on without another keep-alive.
    pub fn remaining(&mut self, now: BootInstant) -> Duration {
        match self.loss(now) {
            Some(_) => Duration::ZERO,
            None => self.until.since(now),
        }
    }

    /// Returns when to send the next keep-alive. `jitter`, between 0 and 1, spreads out the
    /// keep-alives of many clients.
    pub fn next_keep_alive(&self, jitter: f64) -> BootInstant {
        self.renewed
            .plus((self.ttl / KEEP_ALIVES).min(KEEP_ALIVE_PERIOD_MAX).mul_f64(0.8 + 0.2 * jitter))
    }
}

fn usable(expires_in: Duration) -> Duration {
    expires_in - expires_in / MARGIN_SHARE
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
