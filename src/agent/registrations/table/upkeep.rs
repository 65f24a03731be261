//! Changes that the agent makes by itself.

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

impl RegistrationTable {
    /// Records the status of a check, unless the check has been replaced or removed.
    pub fn report(
        &mut self,
        definition: &Arc<CheckDefinition>,
        status: HealthStatus,
        output: &str,
    ) {
        self.update_checks(|check| {
            Arc::ptr_eq(&check.definition, definition) && check.report(status, output)
        });
    }

    /// Expires TTL checks, and deregisters the services that have been critical for too long.
    pub fn tick(&mut self, now: Instant) {
        self.update_checks(|check| check.expire(now));
        for index in (0..self.rows.len()).rev() {
            let row = &self.rows[index];
            if row.service.is_some()
                && row.is_active()
                && row.checks.iter().any(|it| it.is_abandoned(now))
            {
                self.remove(
                    index,
                    "because it was critical for longer than its DeregisterCriticalServiceAfter",
                );
            }
        }
    }

    /// Confirms or drops the provisional registrations of an access token, by a server's verdict.
    pub fn authorise(
        &mut self,
        token: &AccessToken,
        verdict: &Result<Requester, RegistrationError>,
    ) {
        self.apply_address();
        let has_address = self.applied_address.is_some();
        let is_due = |row: &LocalRegistration| {
            let is_complete = has_address || row.service.iter().all(|it| it.has_address);
            row.is_provisional && row.token == *token && (is_complete || verdict.is_err())
        };

        while let Some(index) = self.rows.iter().position(is_due) {
            let mut row = LocalRegistration { is_provisional: false, ..self.rows[index].clone() };
            let plan = verdict.clone().and_then(|requester| {
                requester.check_write(&row)?;
                EvictionPlan::new(&self.config, &self.rows, &row, Some(index)).fit_member()
            });

            match plan.map(EvictionPlan::finish) {
                Ok(evicted) => {
                    tracing::info!("{:?} is registered", row.label());
                    row.checks.iter_mut().for_each(LocalCheck::begin);
                    self.rows[index] = row;
                    let index = self.evict_for(index, &evicted);
                    self.claim_ids(index);
                }
                Err(RegistrationError::Unverified(_)) => return,
                Err(error) => {
                    tracing::warn!(
                        id = row.label(),
                        %error,
                        "a provisional registration was rejected"
                    );
                    self.remove(index, "and has to register again with a valid access token");
                }
            }
        }
    }

    /// Returns the scopes that each access token has to keep the right to write.
    pub fn scopes_by_token(&self) -> HashMap<AccessToken, BTreeSet<String>> {
        let mut scopes = HashMap::<_, BTreeSet<_>>::new();
        for row in self.authorised() {
            // Asking again would only fill the servers' audit log with rejections.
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
        for index in 0..self.rows.len() {
            let row = &mut self.rows[index];
            let is_selected =
                row.token == *token && scopes.iter().any(|scope| scope == row.scope());
            if !is_selected || row.is_provisional || row.is_suspended == rejection.is_some() {
                continue;
            }
            row.is_suspended = rejection.is_some();
            if !row.needs_token() {
                tracing::info!("{:?} keeps running without its access token", row.label());
            } else if let Some(error) = rejection {
                tracing::warn!(
                    %error,
                    "{:?} is suspended, because the servers reject its access token: restore the \
                     credential, or register again with another access token",
                    row.label()
                );
                row.checks.iter_mut().for_each(|check| check.suspend(row.service.is_none()));
            } else {
                tracing::info!(
                    "{:?} is resumed, because its access token is accepted",
                    row.label()
                );
                row.checks.iter_mut().for_each(LocalCheck::begin);
            }
            self.touch(index);
        }
    }

    /// Gives the machine's address, if it is known, to the services that have none of their own.
    pub fn apply_address(&mut self) {
        let Some(address) = self.config.advertise.get() else { return };
        if self.applied_address.as_ref() == Some(&address) {
            return;
        }

        for index in 0..self.rows.len() {
            if let Some(service) = self.rows[index].service.as_mut().filter(|it| !it.has_address) {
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
        let members = group_by_member(&self.config, self.authorised(), &self.node_rows(), |_| true);
        for (key, (_, instances)) in members {
            if member_meta(instances).is_ok() {
                continue;
            }

            let is_of_member = |row: &LocalRegistration| {
                let own_key = row.service.as_ref().and_then(|service| service.key().ok());
                !row.is_provisional && own_key.as_ref() == Some(&key)
            };
            let Some(newest) = self.rows.iter().rposition(is_of_member) else { continue };
            let plan =
                EvictionPlan::new(&self.config, &self.rows, &self.rows[newest], Some(newest));
            if let Ok(evicted) = plan.fit_member().map(EvictionPlan::finish) {
                self.evict_for(newest, &evicted);
            }
        }
    }

    /// Removes the services and checks from files for which `is_kept` returns false. Its arguments
    /// are the id and the path of the file.
    pub fn retain_from_files(&mut self, is_kept: impl Fn(&DefinitionId, &str) -> bool) {
        let is_removed = |id, source: &DefinitionSource| match source {
            DefinitionSource::File(path) => !is_kept(&id, path),
            DefinitionSource::Request | DefinitionSource::ServiceInFile => false,
        };
        let is_removed_check = |check: &LocalCheck| {
            is_removed(DefinitionId::Check(check.id().to_owned()), &check.definition.source)
        };
        for index in (0..self.rows.len()).rev() {
            let row = &self.rows[index];
            let loses_check = row.checks.iter().any(is_removed_check);
            let is_gone = row.service.as_ref().map_or(loses_check, |service| {
                is_removed(DefinitionId::Service(service.id.clone()), &service.source)
            });
            if is_gone {
                self.remove(index, "because no file in --config-dir defines it any more");
            } else if loses_check {
                self.remove_checks(index, is_removed_check);
            }
        }
    }

    /// Calls a function for each check. The function returns whether it has changed the status.
    fn update_checks(&mut self, update: impl Fn(&mut LocalCheck) -> bool) {
        for index in 0..self.rows.len() {
            if self.rows[index]
                .checks
                .iter_mut()
                .map(&update)
                .filter(|has_changed| *has_changed)
                .count()
                > 0
            {
                self.touch(index);
            }
        }
    }
}
