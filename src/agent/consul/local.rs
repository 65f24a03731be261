//! The agent's own lists of services and checks. Unlike the catalog, they include the services that
//! are critical, and a client sees only those that its access token may read.

use std::sync::Arc;

use axum::extract::State;
use hyper::header::HeaderValue;
use serde_json::{Value, json};

use super::api::{ConsulApi, hash};
use super::request::{ConsulRequest, PathRest};
use super::response::{ApiError, HttpResponse, plain, typed, with_index};
use super::shapes::{Shapes, agent_service, node_check};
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

pub(super) async fn services(
    State(api): State<Arc<ConsulApi>>,
    request: ConsulRequest,
) -> Result<HttpResponse, ApiError> {
    request.allow(&[])?;
    let requester = reader(&api, &request).await;
    respond(&api, &request, 200, |table| {
        table
            .readable(&requester)
            .filter_map(|row| Some((row.service_id()?, show_service(&api, row)?)))
            .collect()
    })
    .await
}

pub(super) async fn checks(
    State(api): State<Arc<ConsulApi>>,
    request: ConsulRequest,
) -> Result<HttpResponse, ApiError> {
    request.allow(&[])?;
    let requester = reader(&api, &request).await;
    respond(&api, &request, 200, |table| {
        table.readable(&requester).flat_map(|row| show_checks(&api, &requester, row, 0)).collect()
    })
    .await
}

/// Returns all checks of this machine. Like the catalog, it shows everybody the services that the
/// agent may read, but without the output of their checks.
pub(super) async fn node_checks(
    State(api): State<Arc<ConsulApi>>,
    PathRest(node): PathRest,
    request: ConsulRequest,
) -> Result<HttpResponse, ApiError> {
    request.allow(&["index", "wait"])?;
    let own_node = &api.config.node_name;
    if node.is_empty() {
        return Err(ApiError::bad("Missing node name"));
    }
    if !node.eq_ignore_ascii_case(own_node) {
        return Err(ApiError::unknown_failures(own_node));
    }
    if let Some(blocking) = request.blocking()? {
        let mut changes = api.registrar.changes();
        tokio::select! {
            biased;
            _ = changes.wait_for(|version| api.first_index + version != blocking.index) => {}
            () = request.block_until_deadline(blocking.deadline) => {}
        }
    }

    let index = api.first_index + api.registrar.version();
    let requester = reader(&api, &request).await;
    let catalog = &api.catalogs.services;
    if api.registrar.read(|table| table.has_unreadable(&requester)) {
        // Until then no service is known to be public, and a failure would be left out.
        catalog.read().check_complete()?;
    }
    let describe = |table: &RegistrationTable| {
        let shapes = Shapes { datacenter: api.config.datacenter.as_str(), index };
        let mut checks = vec![shapes.check(own_node, &node_check(), None)];
        for row in table.rows() {
            let is_public = row.service.iter().all(|it| catalog.read().is_public(&it.name));
            if requester.may_read(row) || (requester.knows(row) && is_public) {
                let shown = show_checks(&api, &requester, row, index);
                checks.extend(shown.into_iter().map(|(_, check)| check));
            }
        }
        checks.into()
    };
    let response = respond(&api, &request, 200, describe).await?;
    Ok(with_index(response, index, catalog.read().is_current()))
}

/// Returns one service. With `?hash` the request blocks while the service has that hash.
pub(super) async fn service(
    State(api): State<Arc<ConsulApi>>,
    PathRest(id): PathRest,
    request: ConsulRequest,
) -> Result<HttpResponse, ApiError> {
    request.allow(&["hash", "wait"])?;
    let deadline = request.wait_deadline()?;
    let requester = reader(&api, &request).await;
    let find = |table: &RegistrationTable| {
        let mut service = show_service(
            &api,
            table.readable(&requester).find(|row| row.service_id() == Some(&id))?,
        )?;
        let content_hash = hash(service.to_string());
        service["ContentHash"] = content_hash.to_string().into();
        Some((content_hash, service))
    };

    let known = request.get("hash").and_then(|known| known.parse().ok());
    let mut changes = api.registrar.changes();
    let changed = async {
        while api.registrar.read(find).is_some_and(|(content_hash, _)| Some(content_hash) == known)
        {
            let _ = changes.changed().await;
        }
    };
    tokio::select! {
        biased;
        () = changed => {}
        () = request.block_until_deadline(deadline) => {}
    }

    let found = api.registrar.read(find);
    let (content_hash, service) =
        found.ok_or_else(|| RegistrationError::UnknownService(id.to_owned()))?;
    let mut response = request.json(&service);
    response.headers_mut().insert("x-consul-contenthash", content_hash.into());
    Ok(response)
}

/// Returns the worst status of the selected services, also as the status code of the response.
pub(super) async fn health(
    api: &ConsulApi,
    request: &ConsulRequest,
    selector: HealthSelector<'_>,
) -> Result<HttpResponse, ApiError> {
    request.allow(&["format"])?;
    let requester = reader(api, request).await;
    let (code, reason) =
        api.registrar.read(|table| match &select(table, &requester, selector)[..] {
            [] => (404, "no such service is registered with this agent"),
            selected => aggregate(&selected.concat()),
        });

    let describe = |table: &RegistrationTable| {
        let mut entries = select(table, &requester, selector)
            .into_iter()
            .map(|rows| health_entry(api, &requester, &rows));
        let absent = json!({ "AggregatedStatus": "critical", "Service": null, "Checks": null });
        match selector {
            HealthSelector::Id(_) => entries.next().unwrap_or(absent),
            HealthSelector::Name(_) => entries.collect(),
        }
    };
    let mut response = match request.get("format") == Some("text") || request.prefers_text {
        true => plain(code, "text/plain", reason),
        false => respond(api, request, code, describe).await?,
    };
    response.headers_mut().insert("x-consul-reason", HeaderValue::from_static(reason));
    Ok(response)
}

/// Returns each selected service, followed by the checks of the machine.
fn select<'a>(
    table: &'a RegistrationTable,
    requester: &'a Requester,
    selector: HealthSelector<'_>,
) -> Vec<Vec<&'a LocalRegistration>> {
    let of_node = table.readable(requester).filter(|row| row.service.is_none()).collect::<Vec<_>>();
    let selected = table.readable(requester).filter(|row| match (selector, &row.service) {
        (HealthSelector::Id(id), Some(service)) => service.id == id,
        (HealthSelector::Name(name), Some(service)) => service.name.as_str() == name,
        (_, None) => false,
    });
    selected.map(|row| [&[row], &of_node[..]].concat()).collect()
}

/// Returns the status code and the name of the worst status.
fn aggregate(rows: &[&LocalRegistration]) -> (u16, &'static str) {
    let checks = || rows.iter().flat_map(|row| &row.checks);
    match checks().map(|check| check.status).max().unwrap_or(HealthStatus::Passing) {
        _ if checks().any(LocalCheck::is_maintenance) => (503, "maintenance"),
        _ if rows.iter().any(|row| row.is_suspended && row.service.is_some()) => (503, "critical"),
        status @ HealthStatus::Passing => (200, status.as_str()),
        status @ HealthStatus::Warning => (429, status.as_str()),
        status @ HealthStatus::Critical => (503, status.as_str()),
    }
}

fn health_entry(api: &ConsulApi, requester: &Requester, rows: &[&LocalRegistration]) -> Value {
    let checks = rows.iter().flat_map(|row| show_checks(api, requester, row, 0));
    let checks = checks.map(|(_, mut check)| {
        // Consul sends an empty definition here. A real one could reveal a password.
        check["Definition"] = json!({
            "Interval": "0s", "Timeout": "0s", "DeregisterCriticalServiceAfter": "0s",
            "HTTP": "", "Header": null, "Method": "", "Body": "", "TLSSkipVerify": false, "TCP": "",
        });
        check
    });
    json!({
        "AggregatedStatus": aggregate(rows).1,
        "Service": show_service(api, rows[0]),
        "Checks": checks.collect::<Value>(),
    })
}

fn show_service(api: &ConsulApi, row: &LocalRegistration) -> Option<Value> {
    Some(agent_service(&row.service.as_ref()?.instance(&api.config, Vec::new())?))
}

/// Returns the checks of a registration, each with its id.
fn show_checks<'a>(
    api: &ConsulApi,
    requester: &Requester,
    row: &'a LocalRegistration,
    index: u64,
) -> Vec<(&'a str, Value)> {
    let shapes = Shapes { datacenter: api.config.datacenter.as_str(), index };
    let instance =
        row.service.as_ref().and_then(|service| service.instance(&api.config, Vec::new()));
    let show = |check: &'a LocalCheck| {
        let mut shown = shapes.check(
            &api.config.node_name,
            &check.summary(row.service.is_none()),
            instance.as_ref(),
        );
        shown["Output"] =
            if requester.may_read_output(row) { check.output.as_str() } else { "" }.into();
        (check.id(), shown)
    };
    row.checks.iter().map(show).collect()
}

/// Returns the client, with its rights if they matter. Without them it sees its own registrations.
async fn reader(api: &ConsulApi, request: &ConsulRequest) -> Requester {
    let unverified = Requester::unverified(&request.token);
    let needs_rights = |table: &RegistrationTable| match request.token.expose() {
        Some(_) => {
            table.rows().iter().any(|row| unverified.knows(row) && !unverified.may_read_output(row))
        }
        None => table.has_unreadable(&unverified),
    };
    match api.registrar.read(needs_rights) {
        true => api.verify(&request.token).await.unwrap_or(unverified),
        false => unverified,
    }
}

async fn respond(
    api: &ConsulApi,
    request: &ConsulRequest,
    code: u16,
    describe: impl Fn(&RegistrationTable) -> Value,
) -> Result<HttpResponse, ApiError> {
    api.respond_within_budget(request.has("pretty"), |writer| {
        Ok(writer
            .value(&api.registrar.read(&describe))
            .map(|body| typed(code, "application/json", body)))
    })
    .await
}
