//! The requests that change the services and checks of this machine (protocol G6 and G7).

use std::sync::Arc;

use axum::extract::State;
use serde_json::Value;

use super::api::ConsulApi;
use super::definitions::{maintenance_check, read_separate_check, read_service, read_status};
use super::fields::BodyFields;
use super::request::{ConsulRequest, PathRest};
use super::response::{ApiError, HttpResponse, empty};
use crate::catalog::Host;
use crate::health::HealthStatus;
use crate::machine;
use crate::registrations::{DefinitionSource, RegistrationError, RegistrationTable, Requester};

pub(super) async fn add_service(
    State(api): State<Arc<ConsulApi>>,
    request: ConsulRequest,
) -> Result<HttpResponse, ApiError> {
    request.allow(&["replace-existing-checks"])?;
    let replaces_checks = request.boolean("replace-existing-checks")?.unwrap_or(false);
    let (service, checks) =
        read_service(BodyFields::parse(&request.body)?, DefinitionSource::Request, &api.config)?;
    let id = service.id.clone();
    let requester = api.verify(&request.token).await?;

    if !service.has_address && requester.rights.is_some() {
        // A server may have become reachable since the last attempt.
        Box::pin(machine::detect_address(&api.client, &api.config)).await;
    }

    let mut is_new = false;
    let registering = api.registrar.change(|table| {
        is_new = table.find_service(&requester, &id).is_err();
        table.register_service(&requester, service, checks, replaces_checks)
    });
    let result = registering.await;
    if is_new && matches!(result, Err(RegistrationError::Unsaved(_))) {
        // A program whose registration has failed exits without deregistering.
        let _ = api.registrar.change(|table| table.remove_unsaved_service(&requester, &id)).await;
    }
    result?;
    Ok(empty(200))
}

pub(super) async fn add_check(
    State(api): State<Arc<ConsulApi>>,
    request: ConsulRequest,
) -> Result<HttpResponse, ApiError> {
    request.allow(&[])?;
    let (service_id, check) =
        read_separate_check(BodyFields::parse(&request.body)?, DefinitionSource::Request)?;
    let requester = api.verify(&request.token).await?;
    api.registrar
        .change(|table| table.register_check(&requester, service_id.as_deref(), check))
        .await?;
    Ok(empty(200))
}

/// Accepts `catalog/register` if it would change nothing, because it names only this agent's node.
/// tooz sends such a request before it creates a session.
pub(super) async fn confirm_own_node(
    State(api): State<Arc<ConsulApi>>,
    request: ConsulRequest,
) -> Result<HttpResponse, ApiError> {
    request.allow(&[])?;
    let config = &api.config;
    let mut fields = BodyFields::parse(&request.body)?;
    let is_own = fields.take_or_default::<String>("Node")?.eq_ignore_ascii_case(&config.node_name)
        && fields.take::<Host>("Address")?.is_none_or(|address| address == config.own_address())
        && fields.take::<String>("Datacenter")?.is_none_or(|it| it == config.datacenter.as_str());
    for without_effect in ["SkipNodeUpdate", "WriteRequest"] {
        fields.take::<Value>(without_effect)?;
    }
    if is_own && fields.is_void() {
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

pub(super) async fn remove_service(
    State(api): State<Arc<ConsulApi>>,
    PathRest(id): PathRest,
    request: ConsulRequest,
) -> Result<HttpResponse, ApiError> {
    remove(&api, &request, &id, RegistrationTable::deregister_service).await
}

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
    remove: fn(&mut RegistrationTable, &Requester, &str) -> Result<(), RegistrationError>,
) -> Result<HttpResponse, ApiError> {
    request.allow(&[])?;
    if id.is_empty() {
        return Err(ApiError::bad(
            "Missing ID: append the id of the service or the check to the path",
        ));
    }
    change_existing(api, request, |table, requester| remove(table, requester, id)).await?;
    // This may be a retry, whose first attempt has changed the table but has not been saved.
    api.registrar.wait_saved().await?;
    Ok(empty(200))
}

/// Sets the status of a TTL check. The status is in the path, or else in the body.
pub(super) async fn heartbeat(
    api: &ConsulApi,
    request: &ConsulRequest,
    id: &str,
    status: Option<HealthStatus>,
) -> Result<HttpResponse, ApiError> {
    request.allow(&["note"])?;
    let (status, output) = match status {
        Some(status) => (status, request.get("note").unwrap_or_default().to_owned()),
        None => {
            let mut fields = BodyFields::parse(&request.body)?;
            let status = read_status(&fields.take_or_default::<String>("Status")?)?;
            let output = fields.take_or_default("Output")?;
            fields.finish()?;
            (status, output)
        }
    };
    match change_existing(api, request, |table, requester| {
        table.heartbeat(requester, id, status, &output)
    })
    .await
    {
        // The status is in effect, and the next heartbeat repeats it.
        Ok(()) | Err(RegistrationError::Unsaved(_)) => Ok(empty(200)),
        Err(error) => Err(error.into()),
    }
}

pub(super) async fn service_maintenance(
    State(api): State<Arc<ConsulApi>>,
    PathRest(id): PathRest,
    request: ConsulRequest,
) -> Result<HttpResponse, ApiError> {
    maintenance(&api, &request, Some(&id)).await
}

pub(super) async fn machine_maintenance(
    State(api): State<Arc<ConsulApi>>,
    request: ConsulRequest,
) -> Result<HttpResponse, ApiError> {
    maintenance(&api, &request, None).await
}

/// Begins or ends the maintenance of a service, or else of the machine.
async fn maintenance(
    api: &ConsulApi,
    request: &ConsulRequest,
    service_id: Option<&str>,
) -> Result<HttpResponse, ApiError> {
    request.allow(&["enable", "reason"])?;
    let enables =
        request.boolean("enable")?.ok_or_else(|| ApiError::bad("Missing value for enable"))?;
    let check =
        maintenance_check(service_id, request.get("reason").filter(|reason| !reason.is_empty()));
    let requester = api.verify(&request.token).await?;
    let changing = api.registrar.change(|table| {
        service_id.map(|id| table.find_service(&requester, id)).transpose()?;
        match enables {
            true => table.register_check(&requester, service_id, check),
            false => table.deregister_check(&requester, check.id()),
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
    match api.registrar.change(|table| change(table, &Requester::unverified(&request.token))).await
    {
        Err(RegistrationError::Unverified(_)) => {
            let requester = api.verify(&request.token).await?;
            api.registrar.change(|table| change(table, &requester)).await
        }
        result => result,
    }
}
