//! Writes with guards, which are applied as a whole or not at all (protocol C22).
//!
//! A command may depend on the commands before it, so no check in advance can tell whether all will
//! succeed. They are therefore applied to a clone of the table, which is O(1), and the clone
//! replaces the table unless one of them was rejected.

use quorate_api::{GUARDED_NAMES_MAX, Guard, Outcome, Page, Rejection, Revision};

use super::leases::Key;
use super::{Events, Table};
use crate::command::{CommandResult, Write};

/// The index of a command, and its rejection.
type FirstRejection = (usize, Rejection);

impl Table {
    /// Applies a write if its guards hold, and none of its commands is rejected. Otherwise the
    /// first rejected command has its rejection, and all others are [`Rejection::Aborted`]. A guard
    /// that does not hold counts as the rejection of the first command.
    pub(super) fn apply_guarded(
        &mut self,
        guards: &[Guard],
        write: &Write,
        fenced: Option<&Rejection>,
        results: &mut Vec<CommandResult>,
        events: &mut Events,
    ) {
        match self.try_guarded(guards, write, fenced) {
            Ok((table, new_results, new_events)) => {
                if new_events.change_sets.len() > 1 {
                    events.transactions.push(self.revision + 1..=table.revision);
                }
                *self = table;
                results.extend(new_results);
                events.change_sets.extend(new_events.change_sets);
                events.leases.extend(new_events.leases);
                events.ended_waits.extend(new_events.ended_waits);
                events.new_waits.extend(new_events.new_waits);
                events.replaced_large_bytes += new_events.replaced_large_bytes;
            }
            Err((rejected, rejection)) => results.extend((0..write.commands.len()).map(|index| {
                let own = if index == rejected { rejection.clone() } else { Rejection::Aborted };
                CommandResult { outcome: Outcome::Rejected(own), revision: self.revision }
            })),
        }
    }

    /// Returns the rejection of the first guard that does not hold.
    pub fn check_guards(&self, guards: &[Guard]) -> Result<(), Rejection> {
        let mut visits_left = GUARDED_NAMES_MAX;
        for guard in guards {
            let current = guard.name().and_then(|name| self.name(name));
            let holds = match guard {
                Guard::Token(_, token) => current.as_ref().is_some_and(|it| it.is_current(*token)),
                Guard::Revision(_, at) => current.as_ref().is_some_and(|it| it.revision == *at),
                Guard::Absent(_) => current.is_none(),
                Guard::Prefix { prefix, count, revision } => {
                    self.count_unchanged(prefix, revision, &mut visits_left) == Some(*count)
                }
            };
            if !holds {
                let failed = |name| Rejection::GuardFailed { name, current };
                return Err(guard.name().cloned().map_or(Rejection::PrefixChanged, failed));
            }
        }
        Ok(())
    }

    /// Counts the names with a prefix. Returns `None` if one has changed after the revision, or if
    /// they take more than the remaining visits.
    fn count_unchanged(&self, prefix: &str, at: &Revision, visits_left: &mut usize) -> Option<u64> {
        let at = match *at {
            Revision::Cp(at) if at <= self.revision => at,
            _ => return None,
        };
        let page = Page { prefix: prefix.to_owned(), ..Page::default() };

        let mut count = 0;
        for (name, (_, grant)) in self.names.page(&[], &page) {
            *visits_left = visits_left.checked_sub(1)?;
            if self.leases.is_visible(grant.lease.as_ref(), || Key::Name(name)) {
                if grant.changed > at {
                    return None;
                }
                count += 1;
            }
        }
        Some(count)
    }

    /// Returns the table after a write with its output, or its first rejection.
    fn try_guarded(
        &self,
        guards: &[Guard],
        write: &Write,
        fenced: Option<&Rejection>,
    ) -> Result<(Self, Vec<CommandResult>, Events), FirstRejection> {
        self.check_guards(guards).map_err(|rejection| (0, rejection))?;

        let mut table = self.clone();
        let mut results = Vec::with_capacity(write.commands.len());
        let mut events = Events::default();
        table.apply_commands(write, fenced, &mut results, &mut events);

        for (index, result) in results.iter().enumerate() {
            if let Outcome::Rejected(rejection) = &result.outcome {
                return Err((index, rejection.clone()));
            }
        }
        Ok((table, results, events))
    }
}
