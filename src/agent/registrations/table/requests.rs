//! Changes that clients request.

use std::sync::Arc;

use super::RegistrationTable;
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
        let lacks_address = !service.has_address && self.address().is_none();
        if !service.has_address
            && let Some(address) = self.address()
        {
            service.host = address;
        }
        let old = self.find(requester, |row| row.service_id() == Some(&service.id))?;
        let mut row = self.new_row(requester, Some(service))?;
        if lacks_address && !row.is_provisional {
            return Err(RegistrationError::NoAddress);
        }
        if !replaces_checks && let Some(old) = old {
            row.checks.clone_from(&self.rows[old].checks);
        }
        if requester.is_operator {
            row.checks.retain(|check| check.definition.source != DefinitionSource::ServiceInFile);
        }
        checks.into_iter().for_each(|check| row.add_check(check));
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
        self.remove(self.find_service(requester, id)?, "because it could not be saved");
        Ok(())
    }

    /// Removes a check, if it exists.
    pub fn deregister_check(
        &mut self,
        requester: &Requester,
        id: &str,
    ) -> Result<(), RegistrationError> {
        if let Some(index) = self.find_any(requester, |row| row.check(id).is_some())? {
            self.remove_checks(index, |check| check.id() == id);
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
        let check = index.and_then(|index| self.rows[index].check(id));
        let definition =
            check.ok_or_else(|| RegistrationError::UnknownCheck(id.to_owned()))?.definition.clone();
        if !matches!(definition.kind, CheckKind::Ttl(_)) {
            return Err(RegistrationError::NotTtl(id.to_owned()));
        }
        self.report(&definition, status, output);
        Ok(())
    }

    /// Returns a registration without checks, if the client may make it.
    fn new_row(
        &self,
        requester: &Requester,
        service: Option<ServiceDefinition>,
    ) -> Result<LocalRegistration, RegistrationError> {
        let token = requester.token.clone();
        let service = service.map(Arc::new);
        let mut row = LocalRegistration {
            service,
            checks: Vec::new(),
            token,
            is_provisional: false,
            is_suspended: false,
            cost: 0,
        };
        // A service that registers again during an outage must not lose its place.
        let was_accepted =
            self.authorised().any(|it| requester.owns(it) && it.scope() == row.scope());
        match requester.check_write(&row) {
            Ok(()) => {}
            Err(RegistrationError::Unverified(_)) if was_accepted => {}
            Err(_) if requester.is_operator && row.service.is_none() => row.is_suspended = true,
            Err(RegistrationError::Unverified(_)) => row.is_provisional = true,
            Err(error) => return Err(error),
        }
        if row.is_provisional && requester.is_operator {
            // A file can be tried again, and its errors have to reach the operator.
            return Err(RegistrationError::Unverified(row.label().to_owned()));
        }
        Ok(row)
    }

    /// Adds a registration, or replaces its earlier version. As in Consul, it takes over the ids of
    /// its checks from other registrations.
    fn install(
        &mut self,
        requester: &Requester,
        mut row: LocalRegistration,
    ) -> Result<(), RegistrationError> {
        for other in self.rows.iter().filter(|other| requester.knows(other) && other.overlaps(&row))
        {
            requester.check_change(other)?;
            if row.is_provisional && !other.is_provisional {
                return Err(RegistrationError::Unverified(other.label().to_owned()));
            }
        }
        let old = self.find(requester, |other| other.is_same(&row))?;
        row.measure();
        let plan = EvictionPlan::new(&self.config, &self.rows, &row, old);
        let evicted = plan.fit_member()?.fit_quota()?.finish();

        let index = old.unwrap_or(self.rows.len());
        if old.is_some() {
            self.touch(index);
            let old = self.rows.remove(index);
            for check in &mut row.checks {
                old.check(check.id()).into_iter().for_each(|old| check.inherit(old));
            }
        } else if row.is_provisional {
            tracing::warn!(
                id = row.label(),
                "a registration is not listed until a server has authorised it"
            );
        } else {
            tracing::info!("{:?} is registered", row.label());
        }
        self.rows.insert(index, row);
        let index = self.evict_for(index, &evicted);
        self.claim_ids(index);
        Ok(())
    }
}
