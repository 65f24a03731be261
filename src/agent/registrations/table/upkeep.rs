//! The changes of the registration table that the agent makes by itself. They have four causes:
//!
//! - A check has a new result, or its time is up.
//! - A server has judged an access token (protocol G7). A *provisional* row, which was registered
//!   while no server responded, is then authorised or dropped. An authorised row is *suspended*
//!   while the servers reject its access token.
//! - The machine's address has changed (protocol G6).
//! - A definition has disappeared from the files in `--config-dir` (protocol G9).
//!
//! Loops that remove rows run backwards, so that the remaining indexes stay valid.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use quorate_client::AccessToken;
use tokio::time::Instant;

use super::{DefinitionId, RegistrationTable};
use crate::health::HealthStatus;
use crate::registrations::check::{CheckDefinition, DefinitionSource, LocalCheck};
use crate::registrations::permissions::{RegistrationError, Requester};
use crate::registrations::registration::{LocalRegistration, group_by_member, member_meta};
use crate::registrations::room::EvictionPlan;

/// Checks.
impl RegistrationTable {
    /// Records the status of a check, unless the check has been replaced or removed.
    pub fn report(
        &mut self,
        definition: &Arc<CheckDefinition>,
        status: HealthStatus,
        output: &str,
    ) {
        self.update_checks(|check| {
            if !Arc::ptr_eq(&check.definition, definition) {
                return false;
            }
            check.report(status, output)
        });
    }

    /// Expires TTL checks, and deregisters the services that have been critical for too long.
    pub fn tick(&mut self, now: Instant) {
        self.update_checks(|check| check.expire(now));

        for index in (0..self.rows.len()).rev() {
            let row = &self.rows[index];
            let is_abandoned = row.checks.iter().any(|check| check.is_abandoned(now));
            if row.service.is_some() && row.is_active() && is_abandoned {
                self.remove(
                    index,
                    "because it was critical for longer than its DeregisterCriticalServiceAfter",
                );
            }
        }
    }

    /// Calls a function for each check. The function returns whether it has changed the status.
    fn update_checks(&mut self, update: impl Fn(&mut LocalCheck) -> bool) {
        for index in 0..self.rows.len() {
            let mut has_changed = false;
            for check in &mut self.rows[index].checks {
                has_changed |= update(check);
            }
            if has_changed {
                self.touch(index);
            }
        }
    }
}

/// Access tokens.
impl RegistrationTable {
    /// Confirms or drops the provisional registrations of an access token, by a server's verdict.
    pub fn authorise(
        &mut self,
        token: &AccessToken,
        verdict: &Result<Requester, RegistrationError>,
    ) {
        // A service without an address can be rejected now, but is accepted only once the machine's
        // address is known.
        self.apply_address();
        let knows_address = self.applied_address.is_some();
        let is_due = |row: &LocalRegistration| {
            let has_address =
                knows_address || row.service.as_ref().is_none_or(|service| service.has_address);
            row.is_provisional && row.token == *token && (has_address || verdict.is_err())
        };

        // Accepting a row can remove any other row, so each round searches from the start.
        while let Some(index) = self.rows.iter().position(is_due) {
            let result = match verdict {
                Ok(requester) => self.accept_provisional(index, requester),
                Err(error) => Err(error.clone()),
            };

            match result {
                Ok(()) => {}
                // No server has responded, so the rows stay provisional.
                Err(RegistrationError::Unverified(_)) => return,
                Err(error) => {
                    tracing::warn!(
                        id = self.rows[index].label(),
                        %error,
                        "a provisional registration was rejected"
                    );
                    self.remove(index, "and has to register again with a valid access token");
                }
            }
        }
    }

    /// Makes a provisional row an authorised one. If this fails, nothing has changed.
    fn accept_provisional(
        &mut self,
        index: usize,
        requester: &Requester,
    ) -> Result<(), RegistrationError> {
        let mut row = LocalRegistration { is_provisional: false, ..self.rows[index].clone() };
        requester.check_write(&row)?;

        // The row's member may have grown since the row was registered.
        let plan = EvictionPlan::new(&self.config, &self.rows, &row, Some(index));
        let evicted = plan.fit_member()?.finish();

        tracing::info!("{:?} is registered", row.label());
        row.checks.iter_mut().for_each(LocalCheck::begin);
        self.rows[index] = row;

        let index = self.evict_for(index, &evicted);
        self.claim_ids(index);
        Ok(())
    }

    /// Returns the scopes (see [`LocalRegistration::scope`]) that each access token has to keep the
    /// right to write.
    pub fn scopes_by_token(&self) -> HashMap<AccessToken, BTreeSet<String>> {
        let mut scopes = HashMap::<_, BTreeSet<_>>::new();
        for row in self.authorised() {
            // A suspended check of the machine from a file runs anyway. Asking about it again would
            // only fill the servers' audit log with rejections.
            if row.is_suspended && !row.needs_token() {
                continue;
            }
            scopes.entry(row.token.clone()).or_default().insert(row.scope().to_owned());
        }
        scopes
    }

    /// Suspends the registrations of an access token in these scopes, or without a rejection
    /// resumes them.
    pub fn set_rejection(
        &mut self,
        token: &AccessToken,
        scopes: &[String],
        rejection: Option<&RegistrationError>,
    ) {
        let is_rejected = rejection.is_some();
        for index in 0..self.rows.len() {
            let row = &mut self.rows[index];
            let is_selected =
                row.token == *token && scopes.iter().any(|scope| scope == row.scope());
            if !is_selected || row.is_provisional || row.is_suspended == is_rejected {
                continue;
            }

            row.is_suspended = is_rejected;
            if !row.needs_token() {
                tracing::info!("{:?} keeps running without its access token", row.label());
            } else if let Some(error) = rejection {
                suspend_checks(row, error);
            } else {
                resume_checks(row);
            }
            self.touch(index);
        }
    }
}

/// The machine's address, and its files.
impl RegistrationTable {
    /// Gives the machine's address, if it is known, to the services that have none of their own.
    pub fn apply_address(&mut self) {
        let Some(address) = self.config.advertise.get() else { return };
        if self.applied_address.as_ref() == Some(&address) {
            return;
        }

        // Every row is touched, because all metadata includes the machine's address.
        for index in 0..self.rows.len() {
            if let Some(service) = &mut self.rows[index].service
                && !service.has_address
            {
                Arc::make_mut(service).host = address.clone();
            }
            self.touch(index);
        }

        self.applied_address = Some(address);
        self.shrink_oversized_members();
    }

    /// Evicts ids from the members that no longer fit into the registry. Each id repeats the
    /// machine's address and node name, so a longer one can make a full member too large.
    fn shrink_oversized_members(&mut self) {
        let members =
            group_by_member(&self.config, self.authorised(), &self.machine_rows(), |_| true);
        for (key, member) in members {
            if member_meta(member.instances).is_ok() {
                continue;
            }

            // Evict as if the member's newest id registered again. If no eviction helps, the member
            // is not published.
            let newest = self
                .rows
                .iter()
                .rposition(|row| !row.is_provisional && row.key().as_ref() == Some(&key));
            let Some(newest) = newest else { continue };
            let plan =
                EvictionPlan::new(&self.config, &self.rows, &self.rows[newest], Some(newest));
            if let Ok(plan) = plan.rescue_member() {
                let evicted = plan.finish();
                self.evict_for(newest, &evicted);
            }
        }
    }

    /// Removes the services and checks from files for which `is_kept` returns false. Its arguments
    /// are the id and the path of the file.
    pub fn retain_from_files(&mut self, is_kept: impl Fn(&DefinitionId, &str) -> bool) {
        let is_removed_check = |check: &LocalCheck| match &check.definition.source {
            DefinitionSource::File(path) => {
                !is_kept(&DefinitionId::Check(check.id().to_owned()), path)
            }
            DefinitionSource::Request | DefinitionSource::ServiceInFile => false,
        };

        for index in (0..self.rows.len()).rev() {
            let row = &self.rows[index];
            let loses_check = row.checks.iter().any(is_removed_check);
            let is_gone = match &row.service {
                Some(service) => match &service.source {
                    DefinitionSource::File(path) => {
                        !is_kept(&DefinitionId::Service(service.id.clone()), path)
                    }
                    DefinitionSource::Request | DefinitionSource::ServiceInFile => false,
                },
                // A row without a service consists of its one check.
                None => loses_check,
            };

            let reason = "because no file in --config-dir defines it any more";
            if is_gone {
                self.remove(index, reason);
            } else if loses_check {
                self.remove_checks(index, reason, is_removed_check);
            }
        }
    }
}

fn suspend_checks(row: &mut LocalRegistration, error: &RegistrationError) {
    tracing::warn!(
        %error,
        "{:?} is suspended, because the servers reject its access token: restore the credential, \
         or register again with another access token",
        row.label()
    );

    let is_of_node = row.service.is_none();
    for check in &mut row.checks {
        check.suspend(is_of_node);
    }
}

fn resume_checks(row: &mut LocalRegistration) {
    tracing::info!("{:?} is resumed, because its access token is accepted", row.label());
    row.checks.iter_mut().for_each(LocalCheck::begin);
}
