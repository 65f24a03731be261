//! A credential without permissions cannot access any name or group, through any route or service
//! method.

use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::http::Request;
use quorate_api::{
    Action, Consistency, Faults, Filter, Meta, Mode, Page, Permissions, Query, Recipient,
    WatchFrom, WatchRequest,
};
use serde_json::Value;
use tokio::time::Instant;

use super::support::{
    Asked, Scripted, backends, is_only_in_cp, state, valid_body, with_credentials,
};
use crate::cluster::MembershipChange;
use crate::http::{HttpApi, router};
use crate::registry::{KeepAlive, QueryOptions};
use crate::service::{Credentials, Principal, Service, WriteOptions};
use crate::trust::Trusted;
use crate::{Rights, create_credential};

fn rights(name: &str, admin: bool) -> Rights {
    Rights::new(name.parse().unwrap(), Permissions { admin, ..Permissions::default() })
}

/// The expected response of a route to a credential without permissions.
enum RouteAccess {
    Forbidden,
    /// The route serves every credential, and makes this registry request, if any.
    Open(Option<Asked>),
}

/// Returns what a route does for the credential `nobody`. A route that is not listed here is
/// forbidden, so that a new route is expected to reject the request.
///
/// `permissions.rs` checks that the responses have nothing that the client may not read.
fn expected_access(method: &str, path: &str) -> RouteAccess {
    let nobody = Some("nobody".parse().unwrap());
    let lease = "1".parse().unwrap();

    // A list without any readable prefix asks for one item, only to learn the revision.
    let page = Page { limit: 1, ..Page::default() };

    let request = match (method, path.trim_start_matches("/v1/{mode}")) {
        (
            "GET",
            "/livez" | "/readyz" | "/metrics" | "/v1/cluster" | "/v1/faults" | "/v1/faults/probe",
        )
        | ("GET", "/v1/cluster/nodes/{id}/relay")
        | ("GET", "/v1/credential" | "/v1/ap/conflicts" | "/streams/{stream}") => {
            return RouteAccess::Open(None);
        }
        ("GET", "/names" | "/changed") => Asked::Query(Query::Names { page }),
        ("POST", "/lookup") => Asked::Lookup(Vec::new()),
        ("GET", "/groups") => Asked::Query(Query::Groups { page }),
        ("GET", "/leases") => Asked::Query(Query::Leases { page: Page::default(), of: nobody }),
        ("GET", "/leases/{id}") => Asked::Query(Query::Lease { lease, page: Page::default() }),
        ("POST", "/leases/keepalive" | "/leases/{id}/keepalive") => {
            Asked::KeepAlive(KeepAlive { leases: vec![lease], by: nobody, ..KeepAlive::default() })
        }
        // A credential may revoke its own leases, so the server has to look whose this one is.
        ("DELETE", "/leases/{id}") => Asked::Query(Query::Lease { lease, page }),
        _ => return RouteAccess::Forbidden,
    };
    RouteAccess::Open(Some(request))
}

/// Sends a valid request to a route, and returns the status.
async fn call(api: &HttpApi, token: Option<&str>, method: &str, path: &str, prefix: &str) -> u16 {
    // Every path parameter gets the value 1, except that the conflict has to exist.
    let uri = path.replace("/v1/{mode}", prefix).replace("conflicts/{id}", "conflicts/c1");
    let uri = uri.replace("tokens/{id}", "tokens/0123456789ab");
    let uri = uri
        .split('/')
        .map(|part| if part.starts_with('{') { "1" } else { part })
        .collect::<Vec<_>>()
        .join("/");

    let mut request = Request::builder().method(method).uri(uri.replace("/watch", "/watch?name=1"));
    if let Some(token) = token {
        request = request.header("authorization", format!("Bearer {token}"));
    }

    let body =
        if (method, path) == ("PUT", "/v1/faults") { "{}" } else { valid_body(method, path) };
    api.respond(request.body(Body::from(body)).unwrap()).await.status().as_u16()
}

#[tokio::test]
async fn no_route_reaches_a_name_or_a_group_for_a_credential_without_permissions() {
    let registries = Mode::ALL.map(Scripted::new);
    let asked = || {
        registries
            .iter()
            .filter_map(|registry| registry.asked.lock().unwrap().take())
            .collect::<Vec<_>>()
    };

    let [nobody, admin] =
        [rights("nobody", false), rights("root", true)].map(|rights| create_credential(&rights));
    let credentials = Credentials::parse(&format!("{}\n{}", nobody.line, admin.line)).unwrap();
    let state = state(registries[0].clone(), registries[1].clone());
    let api = router(with_credentials(state, Trusted::new(credentials)));

    let document =
        api.respond(Request::get("/openapi.json").body(Body::empty()).unwrap()).await.into_body();
    let document: Value =
        serde_json::from_slice(&to_bytes(document, usize::MAX).await.unwrap()).unwrap();

    let mut rejected = 0;
    let mut reached_by_admin = 0;
    for (path, item) in document["paths"].as_object().unwrap() {
        for (method, operation) in item.as_object().unwrap() {
            let method = method.to_uppercase();
            for prefix in ["/v1/cp", "/v1/ap", "/v1"] {
                let route = format!("{method} {path} under {prefix}");

                // Without a credential, only the public routes respond, and none of them asks a
                // registry.
                let is_public = operation["security"].as_array().is_some_and(Vec::is_empty);
                assert_eq!(
                    call(&api, None, &method, path, prefix).await != 401,
                    is_public,
                    "{route}"
                );
                assert_eq!(asked(), [], "{route}");

                // Without permissions, a route either rejects the request or makes only a harmless
                // one.
                let status = call(&api, Some(&nobody.token), &method, path, prefix).await;
                let (is_forbidden, request) = match expected_access(&method, path) {
                    RouteAccess::Forbidden => (true, None),
                    RouteAccess::Open(request) => (false, request),
                };
                assert_eq!(status == 403, is_forbidden, "{route}: {status}");
                assert_eq!(asked(), Vec::from_iter(request), "{route}");
                rejected += usize::from(status == 403);

                // The control: the request is valid, and only the credential has stopped it.
                let admin_status = call(&api, Some(&admin.token), &method, path, prefix).await;
                let is_for_cp_only = is_only_in_cp(path) && prefix.ends_with("/ap");
                let is_rejected = matches!(admin_status, 400..=405 | 422);
                assert_eq!(is_rejected, is_for_cp_only, "{route}: {admin_status}");
                reached_by_admin += usize::from(!asked().is_empty() && status == 403);
            }
        }
    }

    // The lower bounds fail if the loop has skipped routes. Each route counts once per prefix.
    assert!(rejected >= 3 * 21 && reached_by_admin >= 3 * 10, "{rejected} {reached_by_admin}");
}

/// Some routes check permissions early, which would mask a missing check in the service. Another
/// API would then be unprotected.
#[tokio::test]
async fn the_service_rejects_a_client_without_permissions_on_its_own() {
    let cp = Scripted::new(Mode::Cp);
    let service = Service::new(backends(cp.clone(), cp.clone()));

    let deadline = Instant::now() + Duration::from_secs(5);
    let write = WriteOptions { deadline, forward: true, acks: 1, reserves: true };
    let read = QueryOptions::new(deadline, Consistency::Linearizable);

    let name = || "a".parse().unwrap();
    let register = Action::register(name(), "x".parse().unwrap(), Meta::empty(), None);
    let watch = |filter| WatchRequest { filter, from: WatchFrom::Now, initial: false };
    let filters = [
        Filter { names: vec![name()], ..Filter::default() },
        Filter { groups: vec!["g".parse().unwrap()], ..Filter::default() },
    ];

    let callers = [
        (Principal::with(rights("nobody", false)), false),
        (Principal::unknown(), false),
        (Principal::with(rights("root", true)), true),
    ];

    for (caller, may) in &callers {
        let allowed = [
            service
                .execute(caller, Mode::Cp, register.clone(), Default::default(), write)
                .await
                .is_ok(),
            service
                .batch(caller, Mode::Cp, vec![register.clone()], Default::default(), write)
                .await
                .is_ok(),
            service
                .query(caller, Mode::Cp, Query::Whereis { name: name(), token: None }, &read)
                .await
                .is_ok(),
            service.look_up(caller, Mode::Cp, &[name()], &read).await.is_ok(),
            service.watch(caller, Mode::Cp, watch(filters[0].clone()), deadline).await.is_ok(),
            service.watch(caller, Mode::Cp, watch(filters[1].clone()), deadline).await.is_ok(),
            service
                .send(caller, Mode::Cp, Recipient::Name(name()), "1".into(), deadline)
                .await
                .is_ok(),
            service
                .change_membership(caller, MembershipChange::Lead { node: None }, deadline)
                .await
                .is_ok(),
            service.take_snapshot(caller, deadline).await.is_ok(),
            service.backup(caller, deadline).await.is_ok(),
            service.set_faults(caller, Faults::default()).is_ok(),
            service.acknowledge_conflict(caller, &"c1".parse().unwrap()).is_ok(),
        ];

        assert_eq!(allowed, [*may; 12], "{caller:?}");
        assert_eq!(cp.asked.lock().unwrap().take().is_some(), *may, "{caller:?}");
    }
}
