//! Writes with guards, which are applied as a whole or not at all (protocol C22).
//!
//! A command may depend on the commands before it, so no check in advance can tell whether all will
//! succeed. They are therefore applied to a clone of the table, which is O(1), and the clone
//! replaces the table unless one of them was rejected.

use quorate_api::{Guard, Outcome, Rejection};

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

    /// Returns the table after a write with its output, or its first rejection.
    fn try_guarded(
        &self,
        guards: &[Guard],
        write: &Write,
        fenced: Option<&Rejection>,
    ) -> Result<(Self, Vec<CommandResult>, Events), FirstRejection> {
        for guard in guards {
            let current = self.name(guard.name());
            if !guard.holds(current.as_ref()) {
                let name = guard.name().clone();
                return Err((0, Rejection::GuardFailed { name, current }));
            }
        }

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
