//! The requests that change the services and checks of this machine (protocol G6 and G7).
//!
//! Each handler changes the *table* of registrations through the registrar, which saves the table
//! to a file before the request is acknowledged, and publishes the healthy services at the servers.
//!
//! The table decides what a [`Requester`] may change. A *verified* requester carries the rights
//! that a server has reported for its access token. An *unverified* requester may still change what
//! it has registered itself, so heartbeats and deregistrations keep working during an outage.

use std::sync::Arc;

use axum::extract::State;
use serde_json::Value;

use super::api::ConsulApi;
use super::definitions::{maintenance_check, read_separate_check, read_service, read_status};
use super::fields::BodyFields;
use super::reports::salvage;
use super::request::{BODY_LEN_MAX, ConsulRequest, PathRest};
use super::response::{ApiError, HttpResponse, empty};
use crate::catalog::Host;
use crate::config::Config;
use crate::health::HealthStatus;
use crate::machine;
use crate::registrations::{DefinitionSource, RegistrationError, RegistrationTable, Requester};

/// Handles `agent/service/register`.
pub(super) async fn add_service(
    State(api): State<Arc<ConsulApi>>,
    request: ConsulRequest,
) -> Result<HttpResponse, ApiError> {
    request.allow(&["replace-existing-checks"])?;
    let replaces_checks = request.boolean("replace-existing-checks")?.unwrap_or(false);
    let fields = BodyFields::parse(&request.body)?;
    let (service, checks) = read_service(fields, DefinitionSource::Request, &api.config)?;
    let id = service.id.clone();
    let requester = api.verify(&request.token).await?;

    // A service without an address gets that of the machine, which the agent detects from its route
    // to a server. A server has just responded, so the detection may now succeed.
    if !service.has_address && requester.rights.is_some() {
        Box::pin(machine::detect_address(&api.client, &api.config)).await;
    }

    let mut is_new = false;
    let registering = api.registrar.change(|table| {
        is_new = table.find_service(&requester, &id).is_err();
        table.register_service(&requester, service, checks, replaces_checks)
    });
    let result = registering.await;

    // A new service that could not be saved is removed again, because a program whose registration
    // has failed exits without deregistering.
    if is_new && matches!(result, Err(RegistrationError::Unsaved(_))) {
        let _ = api.registrar.change(|table| table.remove_unsaved_service(&requester, &id)).await;
    }
    result?;
    Ok(empty(200))
}

/// Handles `agent/check/register`.
pub(super) async fn add_check(
    State(api): State<Arc<ConsulApi>>,
    request: ConsulRequest,
) -> Result<HttpResponse, ApiError> {
    request.allow(&[])?;
    let fields = BodyFields::parse(&request.body)?;
    let (service_id, check) = read_separate_check(fields, DefinitionSource::Request)?;

    let requester = api.verify(&request.token).await?;
    api.registrar
        .change(|table| table.register_check(&requester, service_id.as_deref(), check))
        .await?;
    Ok(empty(200))
}

/// Accepts `catalog/register` if it would change nothing, because it names only this agent's node.
/// OpenStack's library tooz sends such a request before it creates a session.
pub(super) async fn confirm_own_node(
    State(api): State<Arc<ConsulApi>>,
    request: ConsulRequest,
) -> Result<HttpResponse, ApiError> {
    request.allow(&[])?;
    let config = &api.config;
    let mut fields = BodyFields::parse(&request.body)?;

    let is_own_node = names_own_node(&mut fields, config)?;
    for without_effect in ["SkipNodeUpdate", "WriteRequest"] {
        fields.take::<Value>(without_effect)?;
    }
    if is_own_node && fields.are_all_zero() {
        return Ok(request.json(&true));
    }

    let reason = format!(
        "Quorate's agent supports catalog/register only for its own node ({} at {}), without a \
         service or a check: use agent/service/register, or `quorate run --check URL`",
        config.node_name,
        config.own_address()
    );
    Err(ApiError::new(501, reason))
}

/// Takes the fields that describe a node, and returns whether they match this machine.
fn names_own_node(fields: &mut BodyFields, config: &Config) -> Result<bool, ApiError> {
    let node: String = fields.take_or_default("Node")?;
    if !node.eq_ignore_ascii_case(&config.node_name) {
        return Ok(false);
    }

    let address: Option<Host> = fields.take("Address")?;
    if address.is_some_and(|address| address != config.own_address()) {
        return Ok(false);
    }

    let datacenter: Option<String> = fields.take("Datacenter")?;
    Ok(datacenter.is_none_or(|datacenter| datacenter == config.datacenter.as_str()))
}

/// Handles `agent/service/deregister/ID`.
pub(super) async fn remove_service(
    State(api): State<Arc<ConsulApi>>,
    PathRest(id): PathRest,
    request: ConsulRequest,
) -> Result<HttpResponse, ApiError> {
    remove(&api, &request, &id, RegistrationTable::deregister_service).await
}

/// Handles `agent/check/deregister/ID`.
pub(super) async fn remove_check(
    State(api): State<Arc<ConsulApi>>,
    PathRest(id): PathRest,
    request: ConsulRequest,
) -> Result<HttpResponse, ApiError> {
    remove(&api, &request, &id, RegistrationTable::deregister_check).await
}

async fn remove(
    api: &ConsulApi,
    request: &ConsulRequest,
    id: &str,
    deregister: fn(&mut RegistrationTable, &Requester, &str) -> Result<(), RegistrationError>,
) -> Result<HttpResponse, ApiError> {
    request.allow(&[])?;
    if id.is_empty() {
        return Err(ApiError::bad(
            "Missing ID: append the id of the service or the check to the path",
        ));
    }

    change_existing(api, request, |table, requester| deregister(table, requester, id)).await?;

    // This may be a retry, whose first attempt has changed the table but has not been saved.
    api.registrar.wait_saved().await?;
    Ok(empty(200))
}

/// Handles a heartbeat, which sets the status of a TTL check. The paths `pass`, `warn` and `fail`
/// give the `status`. For `update`, it is `None`, and the status is in the body.
pub(super) async fn heartbeat(
    api: &ConsulApi,
    request: &ConsulRequest,
    id: &str,
    status: Option<HealthStatus>,
) -> Result<HttpResponse, ApiError> {
    let (status, output) = match status {
        Some(status) => (status, request.get("note").unwrap_or_default().to_owned()),
        None => read_update(&request.body)?,
    };
    // A failure counts even if an `&` in its note looks like the start of another parameter.
    if status == HealthStatus::Passing {
        request.allow(&["note"])?;
    }

    let result = change_existing(api, request, |table, requester| {
        table.heartbeat(requester, id, status, &output)
    })
    .await;
    match result {
        // Even an unsaved status is in effect, and the next heartbeat repeats it.
        Ok(()) | Err(RegistrationError::Unsaved(_)) => Ok(empty(200)),
        Err(error) => Err(error.into()),
    }
}

/// Reads the status and the output from the body of `check/update`. A body that reports a failure
/// is never rejected, and neither is one that was shortened.
fn read_update(body: &[u8]) -> Result<(HealthStatus, String), ApiError> {
    let parsed = BodyFields::parse(body).and_then(|mut fields| {
        let status = read_status(&fields.take_or_default::<String>("Status")?)?;
        let output = fields.take_or_default("Output")?;
        fields.finish()?;
        Ok((status, output))
    });
    parsed.or_else(|error| match salvage(body) {
        Some((HealthStatus::Passing, _)) if body.len() < BODY_LEN_MAX => Err(error),
        salvaged => salvaged.ok_or(error),
    })
}

/// Handles `agent/service/maintenance/ID`.
pub(super) async fn service_maintenance(
    State(api): State<Arc<ConsulApi>>,
    PathRest(id): PathRest,
    request: ConsulRequest,
) -> Result<HttpResponse, ApiError> {
    maintenance(&api, &request, Some(&id)).await
}

/// Handles `agent/maintenance`.
pub(super) async fn machine_maintenance(
    State(api): State<Arc<ConsulApi>>,
    request: ConsulRequest,
) -> Result<HttpResponse, ApiError> {
    maintenance(&api, &request, None).await
}

/// Begins or ends the maintenance of a service, or of the machine if there is no service.
/// Maintenance is a check that is always critical, so this adds or removes that check.
async fn maintenance(
    api: &ConsulApi,
    request: &ConsulRequest,
    service_id: Option<&str>,
) -> Result<HttpResponse, ApiError> {
    let enables =
        request.boolean("enable")?.ok_or_else(|| ApiError::bad("Missing value for enable"))?;
    if !enables {
        request.allow(&["enable", "reason"])?;
    }
    let reason = request.get("reason").filter(|reason| !reason.is_empty());
    let check = maintenance_check(service_id, reason);

    let requester = api.verify(&request.token).await?;
    let changing = api.registrar.change(|table| {
        // An unknown service is an error, even if the request would only end its maintenance.
        if let Some(id) = service_id {
            table.find_service(&requester, id)?;
        }

        if enables {
            table.register_check(&requester, service_id, check)
        } else {
            table.deregister_check(&requester, check.id())
        }
    });
    changing.await?;
    Ok(empty(200))
}

/// Changes a registration. The servers are asked only if another access token has made it, so
/// heartbeats cost them nothing, and continue while they are down.
async fn change_existing(
    api: &ConsulApi,
    request: &ConsulRequest,
    change: impl Fn(&mut RegistrationTable, &Requester) -> Result<(), RegistrationError>,
) -> Result<(), RegistrationError> {
    let unverified = Requester::unverified(&request.token);
    let result = api.registrar.change(|table| change(table, &unverified)).await;
    if !matches!(result, Err(RegistrationError::Unverified(_))) {
        return result;
    }

    let verified = api.verify(&request.token).await?;
    api.registrar.change(|table| change(table, &verified)).await
}
