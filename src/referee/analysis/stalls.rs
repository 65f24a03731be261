//! Keeps freezes of the test machine from being held against a system.
//!
//! A *stall* is a period in which the referee itself did not run, because the machine was
//! overloaded or suspended. The nodes may not have run either, so the clock of a deadline stops
//! during a stall. For example, a deadline of 12 s from time 0 moves to 22 s if the machine stalls
//! from 10 s to 20 s.

use super::faults::Span;
use crate::shared::history::{HistoryEvent, Operation};

/// The stalls of a run. They may overlap, and one may contain another.
#[derive(Clone, Debug, Default)]
pub struct Stalls {
    /// Sorted by end time, because the history records a stall when it is over.
    all: Vec<Span>,
    /// Length of the longest stall, which bounds how far a search by end time has to look.
    longest: u64,
}

impl Stalls {
    pub fn of(events: &[HistoryEvent]) -> Self {
        let mut all = Vec::new();
        for event in events {
            if let Operation::Stall { since } = event.operation {
                all.push(Span { from: since, to: event.time });
            }
        }
        Self::new(all)
    }

    fn new(all: Vec<Span>) -> Self {
        Self { longest: all.iter().map(|stall| stall.len()).max().unwrap_or(0), all }
    }

    pub fn all(&self) -> &[Span] {
        &self.all
    }

    /// Returns whether the machine stalled at any time within the span.
    pub fn touch(&self, span: Span) -> bool {
        self.since(span.from)
            .iter()
            .take_while(|stall| self.may_have_begun(stall, span.to))
            .any(|stall| stall.touches(span))
    }

    /// Returns the time at which `duration` nanoseconds have passed since `from`, not counting
    /// stalls. All deadlines are computed this way.
    pub fn after(&self, from: u64, duration: u64) -> u64 {
        let mut end = from.saturating_add(duration);
        for stall in self.since(from) {
            if !self.may_have_begun(stall, end) {
                break;
            }

            // Each extension can bring further stalls before the deadline.
            if stall.from < end {
                let lost = Span { from: stall.from.max(from), to: stall.to };
                end = end.saturating_add(lost.len());
            }
        }
        end
    }

    /// Returns the stalls that ended at or after the given time.
    fn since(&self, time: u64) -> &[Span] {
        &self.all[self.all.partition_point(|stall| stall.to < time)..]
    }

    /// Returns whether this stall, or any that ends later, may have begun by that time. The stalls
    /// are not sorted by their beginnings, so a search can stop only when this is false.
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
