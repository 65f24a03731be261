//! The requests that read this machine's own services and checks, such as `agent/services`.
//!
//! They are served from the *table* of registrations, and not from the catalog. Each *row* of the
//! table is either a service with its checks, or a check of the whole machine. Unlike the catalog,
//! the table includes the output of checks, and also in `ap` the services that are critical.
//!
//! A client therefore sees only the rows that its access token may read (protocol G7). It may
//! always read the rows that it owns, so a server is asked for its rights only if they could
//! reveal more.

use std::sync::Arc;

use axum::extract::State;
use hyper::header::HeaderValue;
use serde_json::{Map, Value, json};

use super::api::{ConsulApi, hash};
use super::catalog_query::Listing;
use super::request::{Blocking, ConsulRequest, PathRest};
use super::response::{ApiError, Freshness, HttpResponse, plain, typed, with_index};
use super::services::list;
use super::shapes::{NO_INDEX, Shapes, agent_service, node_check};
use crate::health::HealthStatus;
use crate::registrations::{
    LocalCheck, LocalRegistration, RegistrationError, RegistrationTable, Requester,
};

/// The services whose health is requested.
#[derive(Clone, Copy, Debug)]
pub(super) enum HealthSelector<'a> {
    Id(&'a str),
    Name(&'a str),
}

/// A service with all rows that decide its health.
struct SelectedService<'a> {
    service_row: &'a LocalRegistration,
    machine_rows: Vec<&'a LocalRegistration>,
}

/// The combined health of some rows, in the two forms that a response has.
struct AggregatedHealth {
    http_status: u16,
    reason: &'static str,
}

/// The JSON of a service, and the hash by which a client detects that it has changed.
struct HashedService {
    json: Value,
    content_hash: u64,
}

/// Handles `agent/services`, which returns the services by their ids. It omits the suspended ones,
/// so that a program which compares this list with its own registers them again.
pub(super) async fn services(
    State(api): State<Arc<ConsulApi>>,
    request: ConsulRequest,
) -> Result<HttpResponse, ApiError> {
    request.allow(&[])?;
    let requester = identify_reader(&api, &request).await;

    respond_from_table(&api, &request, 200, |table| {
        let mut services = Map::new();
        for row in table.readable(&requester) {
            if let Some(id) = row.service_id()
                && !row.is_suspended
                && let Some(service) = show_service(&api, row)
            {
                services.insert(id.to_owned(), service);
            }
        }
        services.into()
    })
    .await
}

/// Handles `agent/checks`, which returns the checks by their ids.
pub(super) async fn checks(
    State(api): State<Arc<ConsulApi>>,
    request: ConsulRequest,
) -> Result<HttpResponse, ApiError> {
    request.allow(&[])?;
    let requester = identify_reader(&api, &request).await;

    respond_from_table(&api, &request, 200, |table| {
        table
            .readable(&requester)
            .flat_map(|row| show_checks(&api, &requester, row, NO_INDEX))
            .collect()
    })
    .await
}

/// Handles `health/node/NODE`, which returns all checks of this machine. Like the catalog, it shows
/// every client the *public* services, which are those that the agent itself may read. It omits the
/// output of their checks unless the client may read that too.
pub(super) async fn node_checks(
    State(api): State<Arc<ConsulApi>>,
    PathRest(node): PathRest,
    request: ConsulRequest,
) -> Result<HttpResponse, ApiError> {
    request.allow(&["index", "wait"])?;
    if node.is_empty() {
        return Err(ApiError::bad("Missing node name"));
    }
    if !node.eq_ignore_ascii_case(&api.config.node_name) {
        return list(&api, &request, Listing::NodeChecks(&node)).await;
    }

    if let Some(blocking) = request.blocking()? {
        wait_for_table_change(&api, &request, blocking).await;
    }
    let index = api.first_index + api.registrar.version();
    let requester = identify_reader(&api, &request).await;

    // No service is known to be public before the catalog is complete. The response would then omit
    // failing services, and look healthy.
    let catalog = &api.catalogs.services;
    if api.registrar.read(|table| table.has_unreadable(&requester)) {
        catalog.read().check_complete()?;
    }

    let render = |table: &RegistrationTable| show_node_checks(&api, &requester, table, index);
    let response = respond_from_table(&api, &request, 200, render).await?;
    Ok(with_index(response, index, Freshness::of(&catalog.read())))
}

/// Waits until the table's index differs from the client's index, or the wait time is over.
async fn wait_for_table_change(api: &ConsulApi, request: &ConsulRequest, blocking: Blocking) {
    let mut versions = api.registrar.changes();
    tokio::select! {
        biased;
        _ = versions.wait_for(|version| api.first_index + version != blocking.index) => {}
        () = request.block_until_deadline(blocking.deadline) => {}
    }
}

fn show_node_checks(
    api: &ConsulApi,
    requester: &Requester,
    table: &RegistrationTable,
    index: u64,
) -> Value {
    let shapes = Shapes { datacenter: api.config.datacenter.as_str(), index };
    let mut checks = vec![shapes.check(&api.config.node_name, &node_check(), None)];

    for row in table.rows() {
        let is_public = match &row.service {
            Some(service) => api.catalogs.services.read().is_public(&service.name),
            None => true,
        };
        if requester.may_read(row) || (requester.knows(row) && is_public) {
            for (_, check) in show_checks(api, requester, row, index) {
                checks.push(check);
            }
        }
    }
    checks.into()
}

/// Handles `agent/service/ID`. With `?hash`, the request blocks while the service has that hash.
pub(super) async fn service(
    State(api): State<Arc<ConsulApi>>,
    PathRest(id): PathRest,
    request: ConsulRequest,
) -> Result<HttpResponse, ApiError> {
    request.allow(&["hash", "wait"])?;
    let deadline = request.wait_deadline()?;
    let requester = identify_reader(&api, &request).await;

    // Without a hash, or without the service, this wait ends immediately.
    let known_hash = request.get("hash").and_then(|text| text.parse().ok());
    let mut changes = api.registrar.changes();
    let changed = async {
        while find_service(&api, &requester, &id)
            .is_some_and(|service| Some(service.content_hash) == known_hash)
        {
            let _ = changes.changed().await;
        }
    };
    tokio::select! {
        biased;
        () = changed => {}
        () = request.block_until_deadline(deadline) => {}
    }

    let Some(service) = find_service(&api, &requester, &id) else {
        return Err(RegistrationError::UnknownService(id).into());
    };
    let mut response = request.json(&service.json);
    response.headers_mut().insert("x-consul-contenthash", service.content_hash.into());
    Ok(response)
}

fn find_service(api: &ConsulApi, requester: &Requester, id: &str) -> Option<HashedService> {
    api.registrar.read(|table| {
        let row = table
            .readable(requester)
            .find(|row| row.service_id() == Some(id) && !row.is_suspended)?;
        let mut json = show_service(api, row)?;
        let content_hash = hash(json.to_string());
        json["ContentHash"] = content_hash.to_string().into();
        Some(HashedService { json, content_hash })
    })
}

/// Handles `agent/health/service`. The status code of the response tells the worst health among the
/// selected services, so that a load balancer does not have to parse the body.
pub(super) async fn health(
    api: &ConsulApi,
    request: &ConsulRequest,
    selector: HealthSelector<'_>,
) -> Result<HttpResponse, ApiError> {
    request.allow(&["format"])?;
    let requester = identify_reader(api, request).await;

    let AggregatedHealth { http_status, reason } = api.registrar.read(|table| {
        let selected = select_services(table, &requester, selector);
        if selected.is_empty() {
            let reason = "no such service is registered with this agent";
            return AggregatedHealth { http_status: 404, reason };
        }
        aggregate(&selected)
    });

    let wants_text = request.get("format") == Some("text") || request.prefers_text;
    let mut response = if wants_text {
        plain(http_status, "text/plain", reason)
    } else {
        let render = |table: &RegistrationTable| show_health(api, &requester, table, selector);
        respond_from_table(api, request, http_status, render).await?
    };
    response.headers_mut().insert("x-consul-reason", HeaderValue::from_static(reason));
    Ok(response)
}

fn select_services<'a>(
    table: &'a RegistrationTable,
    requester: &'a Requester,
    selector: HealthSelector<'_>,
) -> Vec<SelectedService<'a>> {
    // A check of the machine is part of the health of every service on it.
    let machine_rows: Vec<_> =
        table.readable(requester).filter(|row| row.service.is_none()).collect();

    let mut selected = Vec::new();
    for row in table.readable(requester) {
        let Some(service) = &row.service else { continue };
        let is_selected = match selector {
            HealthSelector::Id(id) => service.id == id,
            HealthSelector::Name(name) => service.name.as_str() == name,
        };
        if is_selected {
            selected.push(SelectedService { service_row: row, machine_rows: machine_rows.clone() });
        }
    }
    selected
}

impl<'a> SelectedService<'a> {
    fn rows(&self) -> impl Iterator<Item = &'a LocalRegistration> {
        std::iter::once(self.service_row).chain(self.machine_rows.iter().copied())
    }
}

/// Returns the worst health among the services.
fn aggregate(services: &[SelectedService<'_>]) -> AggregatedHealth {
    let rows = services.iter().flat_map(SelectedService::rows);
    let checks: Vec<&LocalCheck> = rows.flat_map(|row| &row.checks).collect();
    if checks.iter().any(|check| check.is_maintenance()) {
        return AggregatedHealth { http_status: 503, reason: "maintenance" };
    }

    // A service is suspended while the servers reject its access token. Its checks do not run then.
    if services.iter().any(|service| service.service_row.is_suspended) {
        return AggregatedHealth { http_status: 503, reason: "critical" };
    }

    let worst = checks.iter().map(|check| check.status).max().unwrap_or(HealthStatus::Passing);
    let http_status = match worst {
        HealthStatus::Passing => 200,
        HealthStatus::Warning => 429,
        HealthStatus::Critical => 503,
    };
    AggregatedHealth { http_status, reason: worst.as_str() }
}

/// Returns one object for an id, or an array for a name, which several services may have.
fn show_health(
    api: &ConsulApi,
    requester: &Requester,
    table: &RegistrationTable,
    selector: HealthSelector<'_>,
) -> Value {
    let selected = select_services(table, requester, selector);
    match selector {
        HealthSelector::Id(_) => match selected.first() {
            Some(service) => show_health_of(api, requester, service),
            None => json!({ "AggregatedStatus": "critical", "Service": null, "Checks": null }),
        },
        HealthSelector::Name(_) => {
            selected.iter().map(|service| show_health_of(api, requester, service)).collect()
        }
    }
}

fn show_health_of(api: &ConsulApi, requester: &Requester, service: &SelectedService<'_>) -> Value {
    let mut checks = Vec::new();
    for row in service.rows() {
        for (_, mut check) in show_checks(api, requester, row, NO_INDEX) {
            // Consul sends an empty definition here. A real one could reveal a password.
            check["Definition"] = json!({
                "Interval": "0s", "Timeout": "0s", "DeregisterCriticalServiceAfter": "0s",
                "HTTP": "", "Header": null, "Method": "", "Body": "", "TLSSkipVerify": false,
                "TCP": "",
            });
            checks.push(check);
        }
    }

    json!({
        "AggregatedStatus": aggregate(std::slice::from_ref(service)).reason,
        "Service": show_service(api, service.service_row),
        "Checks": checks,
    })
}

fn show_service(api: &ConsulApi, row: &LocalRegistration) -> Option<Value> {
    let instance = row.service.as_ref()?.instance(&api.config, Vec::new())?;
    Some(agent_service(&instance))
}

/// Returns the checks of a row, each with its id.
fn show_checks<'a>(
    api: &ConsulApi,
    requester: &Requester,
    row: &'a LocalRegistration,
    index: u64,
) -> Vec<(&'a str, Value)> {
    let shapes = Shapes { datacenter: api.config.datacenter.as_str(), index };
    let is_of_node = row.service.is_none();
    let instance =
        row.service.as_ref().and_then(|service| service.instance(&api.config, Vec::new()));

    let mut checks = Vec::new();
    for check in &row.checks {
        let summary = check.summary(is_of_node);
        let mut shown = shapes.check(&api.config.node_name, &summary, instance.as_ref());
        let output = if requester.may_read_output(row) { check.output.as_str() } else { "" };
        shown["Output"] = output.into();
        checks.push((check.id(), shown));
    }
    checks
}

/// Returns the sender of a request, with its rights if they could reveal more of the table. If the
/// servers reject its access token or do not respond, the sender still sees its own rows.
async fn identify_reader(api: &ConsulApi, request: &ConsulRequest) -> Requester {
    let unverified = Requester::unverified(&request.token);
    let has_token = request.token.expose().is_some();

    // Without an access token, a server is asked only about hidden rows, and not hidden output.
    let needs_rights = api.registrar.read(|table| {
        if has_token {
            table.rows().iter().any(|row| unverified.knows(row) && !unverified.may_read_output(row))
        } else {
            table.has_unreadable(&unverified)
        }
    });
    if !needs_rights {
        return unverified;
    }
    api.verify(&request.token).await.unwrap_or(unverified)
}

/// Responds with the JSON that `render` makes of the table, within the memory budget.
async fn respond_from_table(
    api: &ConsulApi,
    request: &ConsulRequest,
    http_status: u16,
    render: impl Fn(&RegistrationTable) -> Value,
) -> Result<HttpResponse, ApiError> {
    api.respond_within_budget(request.has("pretty"), |writer| {
        let json = api.registrar.read(&render);
        Ok(typed(http_status, "application/json", writer.value(&json)?))
    })
    .await
}
