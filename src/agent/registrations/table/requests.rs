//! The changes of the registration table that clients request (protocol G7).
//!
//! A change builds the new version of a row, checks the client's rights and the limits, and only
//! then modifies the table. So a request that fails has changed nothing.
//!
//! During an outage no server can confirm a client's rights. The client can then still change the
//! rows of its own access token. A new row becomes *provisional*: it is stored, but neither probed
//! nor published until a server has authorised it. The files in `--config-dir` count as requests of
//! the *operator*, who may change any row.

use std::sync::Arc;

use super::RegistrationTable;
use crate::catalog::Host;
use crate::health::HealthStatus;
use crate::registrations::check::{CheckKind, DefinitionSource, LocalCheck};
use crate::registrations::permissions::{RegistrationError, Requester};
use crate::registrations::registration::{LocalRegistration, ServiceDefinition};
use crate::registrations::room::EvictionPlan;

impl RegistrationTable {
    /// Registers or updates a service. Its other checks stay, unless `replaces_checks` is set.
    pub fn register_service(
        &mut self,
        requester: &Requester,
        mut service: ServiceDefinition,
        checks: Vec<LocalCheck>,
        replaces_checks: bool,
    ) -> Result<(), RegistrationError> {
        // A service without an address gets the machine's address.
        let mut lacks_address = false;
        if !service.has_address {
            match self.machine_address() {
                Some(address) => service.host = address,
                None => lacks_address = true,
            }
        }

        // Only a provisional row can wait until the machine's address is known.
        let old = self.find(requester, |row| row.service_id() == Some(&service.id))?;
        let mut row = self.new_row(requester, Some(service))?;
        if lacks_address && !row.is_provisional {
            return Err(RegistrationError::NoAddress);
        }

        if !replaces_checks && let Some(old) = old {
            row.checks.clone_from(&self.rows[old].checks);
        }

        // A file lists all the checks that are written inside its service, so any others of that
        // kind have been deleted from the file.
        if requester.is_operator {
            row.checks.retain(|check| check.definition.source != DefinitionSource::ServiceInFile);
        }
        for check in checks {
            row.add_check(check);
        }

        self.install(requester, row)
    }

    /// Adds a check to a service, or to the machine.
    pub fn register_check(
        &mut self,
        requester: &Requester,
        service_id: Option<&str>,
        check: LocalCheck,
    ) -> Result<(), RegistrationError> {
        let mut row = match service_id {
            Some(id) => self.rows[self.find_service(requester, id)?].clone(),
            None => self.new_row(requester, None)?,
        };
        row.add_check(check);
        self.install(requester, row)
    }

    /// Removes a service with its checks, if it exists.
    pub fn deregister_service(
        &mut self,
        requester: &Requester,
        id: &str,
    ) -> Result<(), RegistrationError> {
        if let Some(index) = self.find_any(requester, |row| row.service_id() == Some(id))? {
            self.remove(index, "at a client's request");
        }
        Ok(())
    }

    /// Undoes the registration of a new service that could not be saved.
    pub fn remove_unsaved_service(
        &mut self,
        requester: &Requester,
        id: &str,
    ) -> Result<(), RegistrationError> {
        let index = self.find_service(requester, id)?;
        self.remove(index, "because it could not be saved");
        Ok(())
    }

    /// Removes a check, if it exists.
    pub fn deregister_check(
        &mut self,
        requester: &Requester,
        id: &str,
    ) -> Result<(), RegistrationError> {
        if let Some(index) = self.find_any(requester, |row| row.check(id).is_some())? {
            self.remove_checks(index, "at a client's request", |check| check.id() == id);
        }
        Ok(())
    }

    /// Records the heartbeat of a TTL check.
    pub fn heartbeat(
        &mut self,
        requester: &Requester,
        id: &str,
        status: HealthStatus,
        output: &str,
    ) -> Result<(), RegistrationError> {
        let index = self.find(requester, |row| row.check(id).is_some())?;
        let Some(row) = index.map(|index| &self.rows[index]) else {
            return Err(RegistrationError::UnknownCheck(id.to_owned()));
        };
        if row.is_suspended && row.service.is_some() {
            return Err(RegistrationError::Suspended(row.label().to_owned()));
        }
        let check = row.check(id).expect("the row was found by it");

        let definition = check.definition.clone();
        if !matches!(definition.kind, CheckKind::Ttl(_)) {
            return Err(RegistrationError::NotTtl(id.to_owned()));
        }
        self.report(&definition, status, output);
        Ok(())
    }

    /// Returns a row without checks, in the state that the client's rights allow.
    fn new_row(
        &self,
        requester: &Requester,
        service: Option<ServiceDefinition>,
    ) -> Result<LocalRegistration, RegistrationError> {
        let mut row = LocalRegistration {
            service: service.map(Arc::new),
            checks: Vec::new(),
            token: requester.token.clone(),
            is_provisional: false,
            is_suspended: false,
            cost: 0,
        };
        let Err(error) = requester.check_write(&row) else { return Ok(row) };
        let is_unverified = matches!(error, RegistrationError::Unverified(_));

        // A service that registers again during an outage must not lose its place. An earlier
        // authorisation of the same access token for the same name still counts.
        let was_authorised =
            self.authorised().any(|other| requester.owns(other) && other.scope() == row.scope());
        if is_unverified && was_authorised {
            return Ok(row);
        }

        // A check of the machine from a file takes effect without authorisation (protocol G9).
        // Suspending the row only keeps its access token from owning it.
        if requester.is_operator && row.service.is_none() {
            row.is_suspended = true;
            return Ok(row);
        }

        // A file is never provisional, because it can be tried again, and its errors have to reach
        // the operator.
        if !is_unverified || requester.is_operator {
            return Err(error);
        }

        row.is_provisional = true;
        Ok(row)
    }

    /// Adds a registration, or replaces its earlier version. As in Consul, it takes over the ids of
    /// its checks from other registrations.
    fn install(
        &mut self,
        requester: &Requester,
        mut row: LocalRegistration,
    ) -> Result<(), RegistrationError> {
        // The client has to have the right to change every row that loses an id.
        for other in &self.rows {
            if requester.knows(other) && other.overlaps(&row) {
                requester.check_change(other)?;
                if row.is_provisional && !other.is_provisional {
                    return Err(RegistrationError::Unverified(other.label().to_owned()));
                }
            }
        }

        // Plan the evictions that make the row fit. Nothing can fail after this step.
        let old_index = self.find(requester, |other| other.is_same(&row))?;
        row.update_cost();
        let plan = EvictionPlan::new(&self.config, &self.rows, &row, old_index);
        let evicted = plan.fit_member()?.fit_quota()?.finish();

        // A new version keeps the position of the old one, and the states of its checks.
        if let Some(old_index) = old_index {
            self.touch(old_index);
            let old = self.rows.remove(old_index);
            for check in &mut row.checks {
                if let Some(old_check) = old.check(check.id()) {
                    check.inherit(old_check);
                }
            }
        } else if row.is_provisional {
            tracing::warn!(
                id = row.label(),
                "a registration is not listed until a server has authorised it"
            );
        } else {
            tracing::info!("{:?} is registered", row.label());
        }
        let index = old_index.unwrap_or(self.rows.len());
        self.rows.insert(index, row);

        let index = self.evict_for(index, &evicted);
        self.claim_ids(index);
        Ok(())
    }

    /// Returns the machine's address. Until that is detected, the saved services tell the previous
    /// one.
    fn machine_address(&self) -> Option<Host> {
        if let Some(address) = self.config.advertise.get() {
            return Some(address);
        }
        let mut services = self.authorised().filter_map(|row| row.service.as_ref());
        let service = services.find(|service| !service.has_address)?;
        Some(service.host.clone())
    }
}

/// Searches for the row that a client is about to change. Each fails if it finds a row that the
/// client may not change.
impl RegistrationTable {
    /// Returns the index of a service that has to exist.
    pub fn find_service(
        &self,
        requester: &Requester,
        id: &str,
    ) -> Result<usize, RegistrationError> {
        let index = self.find(requester, |row| row.service_id() == Some(id))?;
        index.ok_or_else(|| RegistrationError::UnknownService(id.to_owned()))
    }

    /// Searches the rows that the client knows, which excludes the provisional rows of other access
    /// tokens.
    fn find(
        &self,
        requester: &Requester,
        is_sought: impl Fn(&LocalRegistration) -> bool,
    ) -> Result<Option<usize>, RegistrationError> {
        let index = self.rows.iter().position(|row| is_sought(row) && requester.knows(row));
        if let Some(index) = index {
            requester.check_change(&self.rows[index])?;
        }
        Ok(index)
    }

    /// Also finds the provisional row of another access token. Otherwise its removal would be
    /// acknowledged, and it would be listed after the outage.
    fn find_any(
        &self,
        requester: &Requester,
        is_sought: impl Fn(&LocalRegistration) -> bool,
    ) -> Result<Option<usize>, RegistrationError> {
        if let Some(index) = self.find(requester, &is_sought)? {
            return Ok(Some(index));
        }

        let index = self.rows.iter().position(is_sought);
        if let Some(index) = index {
            requester.check_change(&self.rows[index])?;
        }
        Ok(index)
    }
}
