//! Periods in which the test machine stalled. Delays during a stall are not held against a system.

use super::faults::Span;
use crate::shared::history::{HistoryEvent, Operation};

/// The stalls of a run.
#[derive(Clone, Debug, Default)]
pub struct Stalls {
    /// Sorted by end time.
    all: Vec<Span>,
    /// Length of the longest stall, which bounds how far a search by end time has to look.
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

    /// Returns the time at which `duration` nanoseconds have passed since `from`, not counting
    /// stalls. All deadlines are computed this way.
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

    /// Returns the stalls that ended at or after the given time.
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
    fn stalls_extend_a_deadline() {
        let stalls = Stalls::new(
            [(10, 20), (25, 30), (100, 200)].map(|(from, to)| Span { from, to }).to_vec(),
        );
        assert_eq!([stalls.after(0, 10), stalls.after(0, 12), stalls.after(0, 16)], [10, 22, 31]);
        assert_eq!([stalls.after(15, 1), stalls.after(40, 10)], [21, 50]);
    }

    #[test]
    fn a_long_stall_that_contains_a_short_one_is_found() {
        let stalls =
            Stalls::new([(50, 60), (10, 100)].map(|(from, to)| Span { from, to }).to_vec());
        assert_eq!(
            [5, 10, 100, 101].map(|time| stalls.touch(Span::at(time))),
            [false, true, true, false]
        );
        assert_eq!(stalls.after(0, 20), 110);
    }
}
