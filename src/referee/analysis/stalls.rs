//! Times in which the machine stood still. No system is blamed for what it did not do in them.

use super::faults::Span;
use crate::run::history::{HistoryEvent, Operation};

/// The stalls of a run.
#[derive(Clone, Debug, Default)]
pub struct Stalls {
    /// By their ends.
    all: Vec<Span>,
    /// Length of the longest one. No stall began more than that before its end.
    longest: u64,
}

impl Stalls {
    pub fn of(events: &[HistoryEvent]) -> Self {
        let stalls = events.iter().filter_map(|event| match event.operation {
            Operation::Stall { since } => Some(Span { from: since, to: event.time }),
            _ => None,
        });
        Self::new(stalls.collect())
    }

    fn new(all: Vec<Span>) -> Self {
        Self { longest: all.iter().map(|stall| stall.len()).max().unwrap_or(0), all }
    }

    pub fn all(&self) -> &[Span] {
        &self.all
    }

    pub fn touch(&self, span: Span) -> bool {
        let mut near =
            self.since(span.from).iter().take_while(|stall| self.may_have_begun(stall, span.to));
        near.any(|stall| stall.touches(span))
    }

    /// Returns when the machine had run for `duration` nanoseconds after `from`. Every bound on
    /// how long a system may take ends there.
    pub fn after(&self, from: u64, duration: u64) -> u64 {
        let mut end = from.saturating_add(duration);
        for stall in self.since(from) {
            if !self.may_have_begun(stall, end) {
                break;
            }
            if stall.from < end {
                end = end.saturating_add(stall.to.saturating_sub(stall.from.max(from)));
            }
        }
        end
    }

    /// Returns the stalls that ended at that time or later.
    fn since(&self, time: u64) -> &[Span] {
        &self.all[self.all.partition_point(|stall| stall.to < time)..]
    }

    /// Returns whether this stall, or any that ends later, may have begun by that time.
    fn may_have_begun(&self, stall: &Span, by: u64) -> bool {
        stall.to.saturating_sub(self.longest) <= by
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bound_is_longer_by_the_stalls_within_it() {
        let stalls = Stalls::new(
            [(10, 20), (25, 30), (100, 200)].map(|(from, to)| Span { from, to }).to_vec(),
        );
        assert_eq!([stalls.after(0, 10), stalls.after(0, 12), stalls.after(0, 16)], [10, 22, 31]);
        assert_eq!([stalls.after(15, 1), stalls.after(40, 10)], [21, 50]);
    }

    #[test]
    fn a_long_stall_is_found_behind_a_short_one_within_it() {
        let stalls =
            Stalls::new([(50, 60), (10, 100)].map(|(from, to)| Span { from, to }).to_vec());
        assert_eq!(
            [5, 10, 100, 101].map(|time| stalls.touch(Span::at(time))),
            [false, true, true, false]
        );
        assert_eq!(stalls.after(0, 20), 110);
    }
}
