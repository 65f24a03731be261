//! How long an engine may search, and how its search ends.

use std::sync::atomic::{AtomicBool, Ordering};

/// Memory limit for the states, steps and sets of open calls that one engine caches.
pub(super) const REMEMBERED_BYTES_MAX: usize = 500_000_000;
/// The suffix of an unknown result's reason if a larger budget might give a verdict.
pub const OUT_OF_BUDGET: &str = "the budget ran out";
pub(super) const OUT_OF_MEMORY: &str = "the search reached its memory limit";

/// A limit on the work of a check. The checker reads no clock, so the caller supplies any time
/// limit.
#[derive(Clone, Copy)]
pub struct Budget<'a> {
    pub(super) stop: Option<&'a (dyn Fn() -> bool + Sync)>,
    pub(super) steps: u64,
}

impl<'a> Budget<'a> {
    /// Lets a check run to its end, or until the search for one object needs about 1 GB.
    pub fn unlimited() -> Self {
        Self { stop: None, steps: u64::MAX }
    }

    /// Lets a check run until `stop` returns true. It is called every few thousand steps.
    pub fn until(stop: &'a (dyn Fn() -> bool + Sync)) -> Self {
        Self { stop: Some(stop), steps: u64::MAX }
    }

    /// Gives each engine this many steps for each object, which is the same on every machine.
    pub fn steps(steps: u64) -> Self {
        Self { stop: None, steps }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum SearchOutcome {
    Explained,
    /// The return of this call is the first event that no order explains.
    Unexplained(u32),
    Stopped(&'static str),
}

/// Counter of an engine's steps, which tells the engine when to stop.
pub(super) struct StepCounter<'a> {
    budget: Budget<'a>,
    cancelled: Option<&'a AtomicBool>,
    pub steps: u64,
    look_at: u64,
}

const STEPS_BETWEEN_CHECKS: u64 = 4_096;

impl<'a> StepCounter<'a> {
    pub fn new(budget: Budget<'a>, cancelled: Option<&'a AtomicBool>) -> Self {
        Self { budget, cancelled, steps: 0, look_at: STEPS_BETWEEN_CHECKS.min(budget.steps) }
    }

    /// Counts a step, and returns the reason if the engine must stop.
    pub fn step(&mut self) -> Option<&'static str> {
        self.steps += 1;
        if self.steps < self.look_at { None } else { self.look() }
    }

    #[cold]
    fn look(&mut self) -> Option<&'static str> {
        self.look_at = (self.steps + STEPS_BETWEEN_CHECKS).min(self.budget.steps);
        if self.cancelled.is_some_and(|cancelled| cancelled.load(Ordering::Relaxed)) {
            Some("cancelled")
        } else if self.steps >= self.budget.steps || self.budget.stop.is_some_and(|stop| stop()) {
            Some(OUT_OF_BUDGET)
        } else {
            None
        }
    }
}
