//! The status of a check, and the thresholds that keep it from flapping.
//!
//! A single probe can fail by accident, so only consecutive results change the status. For example,
//! with 1 failure before a warning, 3 before critical and 2 successes, a passing check goes
//! through:
//!
//! ```text
//! probe:   fails    fails    fails     passes    passes
//! status:  warning  warning  critical  critical  passing
//! ```

use serde::{Deserialize, Serialize};

/// The result of one probe, or the status of a check. A greater status is worse.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum HealthStatus {
    Passing,
    /// The instance stays in its group, but queries for passing instances leave it out.
    Warning,
    /// Neither DNS nor an ordinary read of the group shows the instance.
    Critical,
}

impl HealthStatus {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Passing => "passing",
            Self::Warning => "warning",
            Self::Critical => "critical",
        }
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        [Self::Passing, Self::Warning, Self::Critical]
            .into_iter()
            .find(|status| status.as_str() == text)
    }
}

/// The numbers of consecutive results that change a status. 0 means the same as 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Thresholds {
    /// The successes after which the check takes the status of the last result.
    pub successes: u32,
    /// The failures after which a passing check has a warning.
    pub failures_before_warning: u32,
    /// The failures after which the check is critical.
    pub failures: u32,
}

/// The status of a check, with the number of consecutive successes or failures.
#[derive(Clone, Debug)]
pub struct HealthTracker {
    thresholds: Thresholds,
    status: HealthStatus,
    successes: u32,
    failures: u32,
}

impl HealthTracker {
    pub fn new(thresholds: Thresholds, status: HealthStatus) -> Self {
        Self { thresholds, status, successes: 0, failures: 0 }
    }

    /// Records the result of a probe, and returns the status. A warning counts as a success.
    pub fn record(&mut self, result: HealthStatus) -> HealthStatus {
        if result == HealthStatus::Critical {
            self.successes = 0;
            self.failures = self.failures.saturating_add(1);
            if self.failures >= self.thresholds.failures {
                self.status = HealthStatus::Critical;
            } else if self.failures >= self.thresholds.failures_before_warning {
                // A failure must never bring a critical instance back into its group.
                self.status = self.status.max(HealthStatus::Warning);
            }
        } else {
            self.failures = 0;
            self.successes = self.successes.saturating_add(1);
            if self.successes >= self.thresholds.successes {
                self.status = result;
            }
        }
        self.status
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the initial of the status after each success (`+`) or failure (`-`).
    fn statuses(thresholds: Thresholds, results: &str) -> String {
        let mut tracker = HealthTracker::new(thresholds, HealthStatus::Passing);
        let parse =
            |result| if result == '+' { HealthStatus::Passing } else { HealthStatus::Critical };
        results.chars().map(|result| &tracker.record(parse(result)).as_str()[..1]).collect()
    }

    #[test]
    fn only_consecutive_results_change_the_status() {
        let thresholds = Thresholds { successes: 2, failures_before_warning: 3, failures: 3 };
        assert_eq!(statuses(thresholds, "--+---+---++"), "pppppccccccp");
    }

    #[test]
    fn a_failure_never_improves_the_status() {
        let thresholds = Thresholds { successes: 2, failures_before_warning: 1, failures: 3 };
        assert_eq!(statuses(thresholds, "---+-++"), "wwccccp");
    }
}
