//! Combines the failed attempts of a request into one error (protocol C3).

use std::cmp::Reverse;

use crate::error::{Cause, Causes, CommandError, Error};

/// The most important failure of each server that a request has tried.
///
/// An attempt that may have been applied is never forgotten. A later failure proves nothing about
/// that attempt, so it must not turn "unknown" into "not applied".
#[derive(Debug, Default)]
pub(super) struct Failures {
    /// The URL of each server with its failure, in the order in which the servers first failed.
    by_server: Vec<(String, Failure)>,
}

impl Failures {
    /// Keeps a failure, unless its server already has a more important one.
    pub fn record(&mut self, server: String, failure: Failure, is_past_deadline: bool) {
        let Some((_, kept)) = self.by_server.iter_mut().find(|(known, _)| *known == server) else {
            self.by_server.push((server, failure));
            return;
        };

        // Of two equally important failures the later one is kept, unless the deadline has cut its
        // attempt short. Such an attempt explains less than the earlier one.
        let is_tie = failure.rank() == kept.rank();
        if failure.rank() > kept.rank() || (is_tie && !is_past_deadline) {
            debug_assert!(
                failure.may_be_applied || !kept.may_be_applied,
                "forgot an attempt at {server} that may have been applied"
            );
            *kept = failure;
        }
    }

    pub fn is_empty(&self) -> bool {
        self.by_server.is_empty()
    }

    pub fn are_all_from_other_clusters(&self) -> bool {
        self.by_server.iter().all(|(_, failure)| failure.cause.is_wrong_cluster())
    }

    /// Combines the failures, with the most important one first. There must be at least one.
    pub fn to_error(&self) -> Error {
        let mut failures = self.by_server.clone();
        failures.sort_by_key(|(_, failure)| Reverse(failure.rank()));

        // One attempt that may have been applied makes the whole request unknown.
        let may_be_applied = failures.iter().any(|(_, failure)| failure.may_be_applied);
        let by_server = failures.into_iter().map(|(server, failure)| (server, failure.cause));
        let causes = Causes::of_all(by_server.collect());
        if may_be_applied { Error::Unknown(causes) } else { Error::NotApplied(causes) }
    }
}

/// A failed attempt.
#[derive(Clone, Debug)]
pub(super) struct Failure {
    /// True if the outcome of the attempt is unknown.
    pub may_be_applied: bool,
    pub cause: Cause,
}

impl Failure {
    /// Returns a key that is greater for a more important failure. An unknown outcome outranks
    /// every failure that was not applied, whatever their causes are.
    fn rank(&self) -> (bool, u8) {
        (self.may_be_applied, self.cause.rank())
    }
}

impl From<CommandError> for Failure {
    fn from(error: CommandError) -> Self {
        match error {
            CommandError::NotApplied(cause) => Self { may_be_applied: false, cause },
            CommandError::Unknown(cause) => Self { may_be_applied: true, cause },
        }
    }
}
