//! The id of a Consul session, which encodes the session's settings.
//!
//! A session is stored as a lease (protocol G4), and a lease has no place for Consul's settings.
//! Any agent must be able to serve any session, so the settings travel in the id itself. Clients
//! expect a UUID, and its 128 bits are used as follows:
//!
//! ```text
//! | 32: random | 32: node | 16: lock delay in ms | 1: deletes | 31: TTL in ms | 16: lock delay |
//! ```
//!
//! The lock delay is in the first field if the lease lingers for it. It is in the last one if it is
//! a part of the lease's TTL, as in `ap`, and in every session of an agent of 0.6.0.
//!
//! The node is a digest of the random bits and the name of the session's machine, by which the
//! agent of that machine recognises the session.
//!
//! The session's lease is named `consul-` followed by the UUID.

use std::fmt;
use std::time::Duration;

use quorate_api::{LeaseId, LeaseTerms, TTL_MS_MAX};
use ring::digest::{SHA256, digest};

const LEASE_PREFIX: &str = "consul-";
/// The beginning of the owner of a key that no session has locked.
pub(super) const UNLOCKED_OWNER: &str = "consul";

/// The widths of the fields of an id, and their distances from the least significant bit.
const LOCK_DELAY_BITS: u32 = 16;
const TTL_BITS: u32 = 31;
const LOCK_DELAY_SHIFT: u32 = 0;
const TTL_SHIFT: u32 = LOCK_DELAY_SHIFT + LOCK_DELAY_BITS;
const DELETES_SHIFT: u32 = TTL_SHIFT + TTL_BITS;
const LINGER_SHIFT: u32 = DELETES_SHIFT + 1;
const NODE_SHIFT: u32 = LINGER_SHIFT + LOCK_DELAY_BITS;
const RANDOM_SHIFT: u32 = NODE_SHIFT + u32::BITS;

/// A shorter lock delay counts as none. Clients ask for 1 ms, because Consul reads 0 as 15 s.
const LINGER_MIN: Duration = Duration::from_millis(10);

/// The id of a session. It is displayed as a UUID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SessionId(u128);

/// The settings that a session was created with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SessionSettings {
    /// The time within which the client has to renew the session.
    pub ttl: Duration,
    /// The time after the session's expiry in which nobody can take its locks, so that their old
    /// holder can stop.
    pub lock_delay: Duration,
    /// True if the session's keys are deleted with it, instead of being unlocked.
    pub deletes: bool,
    /// True if the lease has [`terms`](Self::terms). Otherwise it lives on for the lock delay, and
    /// then its keys are deleted in any case.
    pub lingers: bool,
}

impl SessionSettings {
    pub const TTL_MAX: Duration = Duration::from_millis(TTL_MS_MAX);
    pub const LOCK_DELAY_MAX: Duration = Duration::from_secs(60);

    /// Returns the TTL of the session's lease. Consul keeps a session for twice its TTL, and its
    /// clients rely on that.
    pub fn lease_ttl(&self) -> Duration {
        (2 * self.ttl + self.delay_within_ttl()).min(Self::TTL_MAX)
    }

    /// Returns the part of the lease's TTL that is the lock delay.
    pub fn delay_within_ttl(&self) -> Duration {
        let room =
            if self.lingers { Duration::ZERO } else { Self::TTL_MAX.saturating_sub(self.ttl) };
        self.lock_delay.min(room)
    }

    /// Returns the terms of the session's lease, if it lingers.
    pub fn terms(&self) -> Option<LeaseTerms> {
        let delay = if self.lock_delay < LINGER_MIN { Duration::ZERO } else { self.lock_delay };
        let heir = (!self.deletes).then(|| UNLOCKED_OWNER.parse().expect("it is a word"));
        self.lingers.then_some(LeaseTerms { linger_ms: delay.as_millis() as u64, heir })
    }
}

impl SessionId {
    /// Creates a new id, for settings whose lease has a valid TTL.
    pub fn random(settings: SessionSettings, node: &str) -> Self {
        let SessionSettings { ttl, lock_delay, deletes, lingers } = settings;
        assert!(ttl.as_millis() < 1 << TTL_BITS && lock_delay <= SessionSettings::LOCK_DELAY_MAX);

        let random = rand::random();
        Self(
            u128::from(random) << RANDOM_SHIFT
                | u128::from(node_digest(random, node)) << NODE_SHIFT
                | u128::from(deletes) << DELETES_SHIFT
                | ttl.as_millis() << TTL_SHIFT
                | lock_delay.as_millis() << if lingers { LINGER_SHIFT } else { LOCK_DELAY_SHIFT },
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

    pub fn is_of_node(&self, node: &str) -> bool {
        let random = self.field(RANDOM_SHIFT, u32::BITS) as u32;
        self.field(NODE_SHIFT, u32::BITS) == u64::from(node_digest(random, node))
    }

    pub fn lease(&self) -> LeaseId {
        format!("{LEASE_PREFIX}{self}").parse().expect("the text is short, and visible ASCII")
    }

    pub fn settings(&self) -> SessionSettings {
        let lingers = self.field(LOCK_DELAY_SHIFT, LOCK_DELAY_BITS) == 0;
        let delay_shift = if lingers { LINGER_SHIFT } else { LOCK_DELAY_SHIFT };
        SessionSettings {
            ttl: Duration::from_millis(self.field(TTL_SHIFT, TTL_BITS)),
            lock_delay: Duration::from_millis(self.field(delay_shift, LOCK_DELAY_BITS)),
            lingers,
            deletes: self.field(DELETES_SHIFT, 1) == 1,
        }
    }

    fn field(&self, shift: u32, width: u32) -> u64 {
        let mask = (1 << width) - 1;
        (self.0 >> shift) as u64 & mask
    }
}

fn node_digest(random: u32, node: &str) -> u32 {
    let digest = digest(&SHA256, format!("{random} {}", node.to_ascii_lowercase()).as_bytes());
    u32::from_be_bytes(*digest.as_ref().first_chunk().expect("it has 32 bytes"))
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
        let cases =
            [(1_000, 0, true, true), (1_000, 9, false, true), (86_400_000, 60_000, false, false)];
        for (ttl, lock_delay, deletes, lingers) in cases {
            let ttl = Duration::from_millis(ttl);
            let lock_delay = Duration::from_millis(lock_delay);
            let settings = SessionSettings { ttl, lock_delay, deletes, lingers };
            let id = SessionId::random(settings, "a");
            assert!(id.is_of_node("A") && !id.is_of_node("b"));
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
                lingers: false,
            };
            assert_eq!(settings.lease_ttl().as_secs(), lease_ttl);
            assert_eq!(settings.delay_within_ttl().as_secs(), lock_delay);
        }
    }
}
