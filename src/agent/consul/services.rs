//! Consul's `catalog` and `health` queries, served from the agent's copy of the registry (protocol
//! G1). A *service* is a group, and its *instances* are the members that are addresses.
//!
//! Each endpoint is a [`Listing`], and all of them take the same steps:
//!
//! 1. A *blocking query* passes the *index*, or version number, of the response that its client
//!    has. It waits until the listing has another index.
//! 2. The query collects its members from the copy. With `?consistent` in `cp`, it reads them from
//!    the servers instead, and also while the copy is older than a lock of this machine.
//! 3. It renders the members, without holding the copy's lock. Equal concurrent queries of the copy
//!    are *coalesced*: they share one rendered response.

use std::sync::Arc;

use hyper::header::HeaderValue;
use quorate_api::Mode;
use quorate_client::AccessToken;

use super::api::{ConsulApi, RenderError};
use super::body::{JsonWriter, TooLong};
use super::catalog_body::write_body;
use super::catalog_query::{CatalogQuery, Listing};
use super::request::{Blocking, ConsulRequest};
use super::response::{ApiError, Freshness, HttpResponse, typed, with_index};
use crate::catalog::{CatalogMember, read_groups};

/// The values of `X-Consul-Effective-Consistency`, which tells a client the source of its response.
const FROM_COPY: &str = "stale";
const FROM_SERVERS: &str = "consistent";

/// Responds to a catalog query.
pub(super) async fn list(
    api: &ConsulApi,
    request: &ConsulRequest,
    listing: Listing<'_>,
) -> Result<HttpResponse, ApiError> {
    let query = CatalogQuery::parse(listing, request, api)?;
    let is_consistent = request.is_consistent()?;
    if let Some(blocking) = request.blocking()? {
        wait_for_change(api, request, listing, blocking).await;
    }

    // An agent that copies services on demand may have to load this one first (protocol G8).
    let catalog = &api.catalogs.services;
    catalog.load(listing.need()).await;

    // A consistent query needs a current copy. In `cp`, it then reads from the servers.
    if is_consistent && !catalog.read().is_current() {
        let reason = "the agent is not connected to a server with a majority: try again, or omit \
            ?consistent to read its cached catalog";
        return Err(ApiError::new(500, reason));
    }
    if is_consistent && api.registrar.client.mode() == Mode::Cp {
        return list_from_servers(api, request, &query).await;
    }

    if must_catch_up_with_lock(api, request, listing) {
        // A fault must not take the listed instances away. But an empty list could be wrong, and
        // would make the lock's holder act as the first instance.
        let result = list_from_servers(api, request, &query).await;
        if result.is_ok() || query.members(&catalog.read())?.is_empty() {
            return result;
        }
    }
    list_from_copy(api, request, &query).await
}

/// Returns whether the copy may lack an instance that was registered before a recent lock. During
/// a fault, asking the servers would only delay the query, and the copy returns no empty list.
fn must_catch_up_with_lock(api: &ConsulApi, request: &ConsulRequest, listing: Listing) -> bool {
    let state = api.catalogs.services.read();
    api.recent_lock.is_after(state.revision)
        && !state.has_fault()
        && api.registrar.client.mode() == Mode::Cp
        && listing.service().is_some()
        && !request.has("stale")
        && !request.has("cached")
}

/// Waits until the index of a listing differs from the client's index, or the wait time is over.
async fn wait_for_change(
    api: &ConsulApi,
    request: &ConsulRequest,
    listing: Listing<'_>,
    blocking: Blocking,
) {
    // Subscribe before the first comparison, so that no change is missed.
    let catalog = &api.catalogs.services;
    let mut changes = catalog.service_changes();
    let mut local_changes = api.registrar.changes();

    // A list of checks also changes with this machine's registrations.
    let changed = async {
        while listing.index(api, &catalog.read()) == blocking.index {
            tokio::select! {
                _ = changes.changed() => {}
                _ = local_changes.changed(), if listing.is_of_checks() => {}
            }
        }
    };

    tokio::select! {
        biased;
        () = changed => {}
        // This never completes. It makes an on-demand copy load the service once that exists.
        () = catalog.keep_requesting(listing.need()) => {}
        () = request.block_until_deadline(blocking.deadline) => {}
    }
}

/// Responds from the agent's copy, unless an equal concurrent query has a response to share.
async fn list_from_copy(
    api: &ConsulApi,
    request: &ConsulRequest,
    query: &CatalogQuery<'_>,
) -> Result<HttpResponse, ApiError> {
    let catalog = &api.catalogs.services;
    let is_pretty = request.has("pretty");
    let rendering = api.respond_within_budget(is_pretty, |writer| {
        let state = catalog.read();
        let version = (query.listing.index(api, &state), Freshness::of(&state));
        let members = query.members(&state).map_err(RenderError::Uncertain)?;

        // Rendering takes long. A change would wait for the lock, and DNS would wait behind it.
        drop(state);
        Ok(render(api, query, &members, version, FROM_COPY, writer)?)
    });

    // The future above runs only if the coalescer has no response that is new enough.
    let current_version = || query.listing.version(api, &catalog.read());
    api.coalescer.respond(query.coalescing_key(is_pretty), current_version, rendering).await
}

/// Responds with linearizable reads of the groups, which are made with the agent's own rights.
async fn list_from_servers(
    api: &ConsulApi,
    request: &ConsulRequest,
    query: &CatalogQuery<'_>,
) -> Result<HttpResponse, ApiError> {
    // No server checks the client's access token here, so a client could make up any number of
    // them. All clients therefore queue as one.
    let service = query.listing.service();
    let anybody = AccessToken::default();
    let queue = &api.limits.consistent_catalog;
    let _turn = queue.wait_with_prefix(&anybody, service.unwrap_or_default()).await?;

    // The index is taken first, so that every later change wakes the client's next query.
    let index = query.listing.index(api, &api.catalogs.services.read());
    let state = read_groups(&api.registrar.client, &api.config.prefixes, service).await?;

    let version = (index, Freshness::CURRENT);
    let members = query.members(&state)?;
    api.respond_within_budget(request.has("pretty"), |writer| {
        Ok(render(api, query, &members, version, FROM_SERVERS, writer)?)
    })
    .await
}

/// Returns the response with its body and its headers.
fn render(
    api: &ConsulApi,
    query: &CatalogQuery<'_>,
    members: &[Arc<CatalogMember>],
    (index, freshness): (u64, Freshness),
    source: &'static str,
    writer: JsonWriter,
) -> Result<HttpResponse, TooLong> {
    let body = write_body(api, query, members, index, writer)?;
    let response = typed(200, "application/json", body);

    let mut response = with_index(response, index, freshness);
    let source = HeaderValue::from_static(source);
    response.headers_mut().insert("x-consul-effective-consistency", source);
    Ok(response)
}
