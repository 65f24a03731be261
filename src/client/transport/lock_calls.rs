//! The [`Call`]s about a lock of `cp`: its permits, its yield, its history and its description.

use std::time::Duration;

use quorate_api::{DescriptionBody, Entry, Mode, Name, NameHistory, Reply, SemaphoreBody, Token};

use super::call::{Call, Resend};
use super::epoch::OwnLease;
use super::options::CallOptions;
use super::request;
use super::response::{self, PermitOutcome};
use crate::error::{Cause, CommandError};

impl<'a> Call<'a, (), ()> {
    /// Asks for a permit of a semaphore, and waits for up to `wait` (protocol H5). A repetition
    /// finds the same place, because the lease identifies it.
    pub(crate) fn permit(
        semaphore: &'a Name,
        body: &'a SemaphoreBody,
        place: Option<Token>,
        lease: &'a OwnLease,
        wait: Duration,
    ) -> Call<'a, Reply<PermitOutcome>, CommandError> {
        let request = move |options: &CallOptions| {
            Ok(request::waiting(wait, options, |it| request::permit(semaphore, body, place, it)))
        };
        Call { lease: Some(lease), ..Call::new(Resend::Waiting, request, response::parse_permit) }
    }

    /// Asks the holder of a name or of a permit to yield.
    pub(crate) fn ask_to_yield(
        mode: Mode,
        name: &'a Name,
        token: Option<Token>,
        force: bool,
    ) -> Call<'a, Option<Entry>, CommandError> {
        // Without a fencing token, a repetition could ask the successor.
        Call::new(
            Resend::if_idempotent(token.is_some()),
            move |options| Ok(request::ask_to_yield(mode, name, token, force, options)),
            response::parse_yield,
        )
    }

    /// Returns the history of a name, with the consistency of a query.
    pub(crate) fn history(mode: Mode, name: &'a Name) -> Call<'a, NameHistory, Cause> {
        Call::new(
            Resend::Hedged,
            move |options| Ok(request::report(mode, name, "history", options)),
            move |response| response::parse_history(mode, response),
        )
    }

    /// Describes a lock, a semaphore or a pool, with the consistency of a query.
    pub(crate) fn describe(mode: Mode, name: &'a Name) -> Call<'a, DescriptionBody, Cause> {
        Call::new(
            Resend::Hedged,
            move |options| Ok(request::report(mode, name, "description", options)),
            response::parse_description,
        )
    }
}
