//! A session id, which encodes the session's settings. A lease cannot store them, and any agent
//! must be able to serve any session.

use std::fmt;
use std::time::Duration;

use quorate_api::{LeaseId, TTL_MS_MAX};

const LEASE_PREFIX: &str = "consul-";

/// 128 bits, formatted as a UUID. From the most significant bit: 80 random bits, 1 for the
/// behaviour, 31 for the TTL and 16 for the lock delay. Both times are in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SessionId(u128);

/// The settings that a session was created with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SessionSettings {
    pub ttl: Duration,
    pub lock_delay: Duration,
    /// True if the behaviour `delete` was requested. Keys are deleted with their session either
    /// way.
    pub deletes: bool,
}

impl SessionSettings {
    pub const TTL_MAX: Duration = Duration::from_millis(TTL_MS_MAX);
    pub const LOCK_DELAY_MAX: Duration = Duration::from_secs(60);

    /// Returns the TTL of the session's lease (protocol G4).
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
        assert!(ttl.as_millis() < 1 << 31 && lock_delay <= SessionSettings::LOCK_DELAY_MAX);
        Self(
            rand::random::<u128>() << 48
                | u128::from(deletes) << 47
                | ttl.as_millis() << 16
                | lock_delay.as_millis(),
        )
    }

    pub fn parse(text: &str) -> Option<Self> {
        let id = Self(u128::from_str_radix(&text.replace('-', ""), 16).ok()?);
        id.to_string().eq_ignore_ascii_case(text).then_some(id)
    }

    pub fn of_lease(lease: &LeaseId) -> Option<Self> {
        Self::parse(lease.as_str().strip_prefix(LEASE_PREFIX)?)
    }

    pub fn lease(&self) -> LeaseId {
        format!("{LEASE_PREFIX}{self}").parse().expect("the text is short, and visible ASCII")
    }

    pub fn settings(&self) -> SessionSettings {
        let bits = |from: u32, count: u32| (self.0 >> from) as u64 & ((1 << count) - 1);
        let ttl = Duration::from_millis(bits(16, 31));
        let lock_delay = Duration::from_millis(bits(0, 16));
        SessionSettings { ttl, lock_delay, deletes: bits(47, 1) == 1 }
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
