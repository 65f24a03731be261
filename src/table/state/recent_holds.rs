//! The longest TTL with which a name or a permit has recently been held (protocol C11).
//!
//! A restore has to wait for the holders of the old cluster. Its backup lacks those that began
//! later, but a job that took its lock yesterday probably takes it with the same TTL today.

use quorate_api::{Action, UnixMillis};

use super::{Table, semaphore_of};
use crate::command::Command;

const WEEK_MS: u64 = 7 * 24 * 60 * 60 * 1_000;

/// The longest TTLs in the last two weeks that had a holder.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RecentHolds {
    /// The later of those weeks, counted from 1970.
    pub week: u64,
    pub ttl_ms: u64,
    pub earlier_ttl_ms: u64,
}

impl RecentHolds {
    pub fn longest_ttl_ms(&self) -> u64 {
        self.ttl_ms.max(self.earlier_ttl_ms)
    }

    fn record(&mut self, ttl_ms: u64, at: UnixMillis) {
        // The servers' clocks differ, so a time in the previous week counts for the current one.
        // Any other week begins a new period, or one wrong clock would keep a TTL forever.
        let week = at.0 / WEEK_MS;
        if week != self.week && week + 1 != self.week {
            *self = Self { week, ttl_ms: 0, earlier_ttl_ms: self.ttl_ms };
        }
        self.ttl_ms = self.ttl_ms.max(ttl_ms);
    }
}

impl Table {
    pub fn recent_holds(&self) -> RecentHolds {
        self.recent_holds
    }

    /// Records the TTL of a command that has changed the table, if it holds or waits for a name or
    /// a permit, and has cluster version 5.
    pub(super) fn record_hold(&mut self, command: &Command) {
        let lease = match &command.action {
            Action::Register { lease, .. } => lease,
            Action::Join { group, lease, .. } if semaphore_of(group).is_some() => lease,
            _ => return,
        };
        if let Some(at) = command.recorded_time()
            && let Some(lease) = lease.as_ref().and_then(|id| self.leases.get(id))
        {
            self.recent_holds.record(lease.ttl_ms, at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn c11_a_ttl_is_remembered_for_one_to_two_weeks() {
        let mut holds = RecentHolds::default();
        for (week, ttl_ms, longest) in
            [(100, 180, 180), (101, 10, 180), (100, 10, 180), (101, 10, 180), (102, 20, 20)]
        {
            holds.record(ttl_ms, UnixMillis(week * WEEK_MS));
            assert_eq!(holds.longest_ttl_ms(), longest, "{holds:?}");
        }
    }
}
