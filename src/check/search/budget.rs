//! Limits on a search, and the ways in which a search ends.
//!
//! A search can take exponential time, so the caller gives it a [`Budget`]. Work is counted in
//! *steps*: a step is roughly one attempt to apply a call to a state. An engine that exceeds a
//! limit stops without a verdict.

use std::sync::atomic::{AtomicBool, Ordering};

use super::history::CallId;

/// Memory limit for the states, steps and sets of open calls that one engine caches.
pub(super) const CACHE_BYTES_MAX: usize = 500_000_000;
/// Number of steps after which the caller's `stop` function is called again. The function may read
/// a clock, which is too slow for every step.
const STEPS_BETWEEN_CHECKS: u64 = 4_096;

/// The reason why an engine stopped without a verdict, as it is shown to the user.
pub(super) type StopReason = &'static str;
/// The suffix of an unknown result's reason if a larger budget might give a verdict.
pub const OUT_OF_BUDGET: &str = "the budget ran out";
pub(super) const OUT_OF_MEMORY: StopReason = "the search reached its memory limit";

/// A limit on the work of a check. The checker reads no clock, so the caller supplies any time
/// limit.
#[derive(Clone, Copy)]
pub struct Budget<'a> {
    /// A function that returns true when the check must end.
    pub(super) stop: Option<&'a (dyn Fn() -> bool + Sync)>,
    /// Maximum number of steps for each engine and object.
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

/// The end of one engine's search.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum SearchOutcome {
    /// Some order of the calls explains every result.
    Explained,
    /// The return of this call is the first event that no order explains.
    Unexplained(CallId),
    /// The engine gave up without a verdict.
    Stopped(StopReason),
}

/// A counter of one engine's steps, which enforces the budget.
pub(super) struct StepCounter<'a> {
    budget: Budget<'a>,
    /// A flag that is set when the other engine of a race has reached a verdict.
    cancelled: Option<&'a AtomicBool>,
    /// The steps so far. Inner loops add to this field directly, and the next call of
    /// [`step`](Self::step) notices if they exceeded the budget.
    pub steps: u64,
    /// The count at which the limits are checked next. It never exceeds the budget's steps, so that
    /// a small budget is enforced on time.
    next_check: u64,
}

impl<'a> StepCounter<'a> {
    pub fn new(budget: Budget<'a>, cancelled: Option<&'a AtomicBool>) -> Self {
        Self { budget, cancelled, steps: 0, next_check: STEPS_BETWEEN_CHECKS.min(budget.steps) }
    }

    /// Counts a step, and returns an error if the engine must stop.
    pub fn step(&mut self) -> Result<(), StopReason> {
        self.steps += 1;
        if self.steps < self.next_check {
            debug_assert!(self.steps < self.budget.steps, "the step limit was passed unchecked");
            return Ok(());
        }
        self.check_limits()
    }

    #[cold]
    fn check_limits(&mut self) -> Result<(), StopReason> {
        self.next_check = (self.steps + STEPS_BETWEEN_CHECKS).min(self.budget.steps);

        if self.cancelled.is_some_and(|cancelled| cancelled.load(Ordering::Relaxed)) {
            return Err("cancelled");
        }
        if self.steps >= self.budget.steps || self.budget.stop.is_some_and(|stop| stop()) {
            return Err(OUT_OF_BUDGET);
        }
        Ok(())
    }
}
