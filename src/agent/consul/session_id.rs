//! The id of a Consul session, which encodes the session's settings.
//!
//! A session is stored as a lease (protocol G4), and a lease has no place for Consul's settings.
//! Any agent must be able to serve any session, so the settings travel in the id itself. Clients
//! expect a UUID, and its 128 bits are used as follows:
//!
//! ```text
//! | 80 random bits | 1 bit: deletes | 31 bits: TTL in ms | 16 bits: lock delay in ms |
//! ```
//!
//! The session's lease is named `consul-` followed by the UUID.

use std::fmt;
use std::time::Duration;

use quorate_api::{LeaseId, TTL_MS_MAX};

const LEASE_PREFIX: &str = "consul-";

/// The widths of the fields of an id, and their distances from the least significant bit.
const LOCK_DELAY_BITS: u32 = 16;
const TTL_BITS: u32 = 31;
const LOCK_DELAY_SHIFT: u32 = 0;
const TTL_SHIFT: u32 = LOCK_DELAY_SHIFT + LOCK_DELAY_BITS;
const DELETES_SHIFT: u32 = TTL_SHIFT + TTL_BITS;
const RANDOM_SHIFT: u32 = DELETES_SHIFT + 1;

/// The id of a session. It is displayed as a UUID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SessionId(u128);

/// The settings that a session was created with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SessionSettings {
    /// The time within which the client has to renew the session.
    pub ttl: Duration,
    /// The time after the session's expiry in which nobody can take its locks, so that their old
    /// holder can stop.
    pub lock_delay: Duration,
    /// True if the behaviour `delete` was requested. Keys are deleted with their session either
    /// way.
    pub deletes: bool,
}

impl SessionSettings {
    pub const TTL_MAX: Duration = Duration::from_millis(TTL_MS_MAX);
    pub const LOCK_DELAY_MAX: Duration = Duration::from_secs(60);

    /// Returns the TTL of the session's lease. Consul keeps a session for twice its TTL, and its
    /// clients rely on that. The lease then holds the locks for the lock delay.
    pub fn lease_ttl(&self) -> Duration {
        (2 * self.ttl + self.lock_delay).min(Self::TTL_MAX)
    }

    /// Returns the part of the lock delay for which the lease has room after the session's TTL.
    pub fn effective_lock_delay(&self) -> Duration {
        self.lock_delay.min(Self::TTL_MAX.saturating_sub(self.ttl))
    }
}

impl SessionId {
    /// Creates a new id, for settings whose lease has a valid TTL.
    pub fn random(settings: SessionSettings) -> Self {
        let SessionSettings { ttl, lock_delay, deletes } = settings;
        assert!(ttl.as_millis() < 1 << TTL_BITS && lock_delay <= SessionSettings::LOCK_DELAY_MAX);

        Self(
            rand::random::<u128>() << RANDOM_SHIFT
                | u128::from(deletes) << DELETES_SHIFT
                | ttl.as_millis() << TTL_SHIFT
                | lock_delay.as_millis() << LOCK_DELAY_SHIFT,
        )
    }

    /// Parses a UUID, in upper or lower case.
    pub fn parse(text: &str) -> Option<Self> {
        let id = Self(u128::from_str_radix(&text.replace('-', ""), 16).ok()?);

        // Formatting the id again rejects a wrong length and misplaced hyphens.
        if id.to_string().eq_ignore_ascii_case(text) { Some(id) } else { None }
    }

    /// Returns the session that a lease stands for, or `None` for any other lease.
    pub fn of_lease(lease: &LeaseId) -> Option<Self> {
        Self::parse(lease.as_str().strip_prefix(LEASE_PREFIX)?)
    }

    pub fn lease(&self) -> LeaseId {
        format!("{LEASE_PREFIX}{self}").parse().expect("the text is short, and visible ASCII")
    }

    pub fn settings(&self) -> SessionSettings {
        SessionSettings {
            ttl: Duration::from_millis(self.field(TTL_SHIFT, TTL_BITS)),
            lock_delay: Duration::from_millis(self.field(LOCK_DELAY_SHIFT, LOCK_DELAY_BITS)),
            deletes: self.field(DELETES_SHIFT, 1) == 1,
        }
    }

    fn field(&self, shift: u32, width: u32) -> u64 {
        let mask = (1 << width) - 1;
        (self.0 >> shift) as u64 & mask
    }
}

impl fmt::Display for SessionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hex = format!("{:032x}", self.0);
        write!(f, "{}-{}-{}-{}-{}", &hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_keeps_its_settings_as_text_and_as_a_lease() {
        for (ttl, lock_delay, deletes) in [(1_000, 0, true), (86_400_000, 60_000, false)] {
            let ttl = Duration::from_millis(ttl);
            let lock_delay = Duration::from_millis(lock_delay);
            let settings = SessionSettings { ttl, lock_delay, deletes };
            let id = SessionId::random(settings);
            assert_eq!(SessionId::parse(&id.to_string()).map(|id| id.settings()), Some(settings));
            assert_eq!(SessionId::of_lease(&id.lease()), Some(id));
        }
        assert_eq!(SessionId::parse("1"), None);
    }

    #[test]
    fn g4_the_limit_of_a_day_shortens_the_lock_delay_and_not_the_session() {
        const DAY: u64 = 86_400;
        for (ttl, lease_ttl, lock_delay) in [(10, 80, 60), (DAY - 20, DAY, 20), (DAY, DAY, 0)] {
            let settings = SessionSettings {
                ttl: Duration::from_secs(ttl),
                lock_delay: Duration::from_secs(60),
                deletes: false,
            };
            assert_eq!(settings.lease_ttl().as_secs(), lease_ttl);
            assert_eq!(settings.effective_lock_delay().as_secs(), lock_delay);
        }
    }
}
