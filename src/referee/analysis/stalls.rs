//! Times in which the machine stood still. No system is blamed for what it did not do in them.

use super::faults::Span;
use crate::run::history::{HistoryEvent, Operation};

/// The stalls of a run, in order.
#[derive(Clone, Debug, Default)]
pub struct Stalls(Vec<Span>);

impl Stalls {
    pub fn of(events: &[HistoryEvent]) -> Self {
        let stalls = events.iter().filter_map(|event| match event.operation {
            Operation::Stall { since } => Some(Span { from: since, to: event.time }),
            _ => None,
        });
        Self(stalls.collect())
    }

    pub fn all(&self) -> &[Span] {
        &self.0
    }

    pub fn touch(&self, span: Span) -> bool {
        self.0.iter().any(|stall| stall.touches(span))
    }

    /// Returns when the machine had run for `duration` nanoseconds after `from`. Every bound on
    /// how long a system may take ends there.
    pub fn after(&self, from: u64, duration: u64) -> u64 {
        let lengthen = |end: u64, stall: &Span| match stall.from < end {
            true => end.saturating_add(stall.to.saturating_sub(stall.from.max(from))),
            false => end,
        };
        self.0.iter().fold(from.saturating_add(duration), lengthen)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bound_is_longer_by_the_stalls_within_it() {
        let stalls = Stalls([(10, 20), (25, 30), (100, 200)].map(|(from, to)| Span { from, to }).to_vec());
        assert_eq!([stalls.after(0, 10), stalls.after(0, 12), stalls.after(0, 16)], [10, 22, 31]);
        assert_eq!([stalls.after(15, 1), stalls.after(40, 10)], [21, 50]);
    }
}
