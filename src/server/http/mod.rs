//! The HTTP API, which turns requests into calls of the [`Service`], and their results into
//! responses. This file holds the API's settings and the state that its routes share.
//!
//! A request such as `PUT /v1/cp/names/billing` passes through five files. Read them first:
//!
//! - [`serve`] accepts the connection, and lets hyper parse the request.
//! - [`middleware`] authenticates the client, and rejects the request under overload.
//! - [`handlers::names`] has the handler, which turns the request into a command.
//! - [`pipeline`] reads the options and the body for the handler, and calls the service.
//! - [`response`] turns the result into a status, headers and a body.
//!
//! The other files, by subject:
//!
//! - Connections: [`socket`], [`buffers`], [`wakeups`], and [`slot`] while the node starts or stops
//! - Routing: [`mod@router`], [`route`], [`params`], [`endpoint`], [`openapi`]
//! - Checks before a handler: [`origins`], [`cluster_id`], [`auth`]
//! - Reading requests: [`request`], [`request_error`], [`unread_body`], and [`bulk`] for large ones
//! - Streamed responses: [`streaming`], [`streams`], [`shared_streams`], [`heartbeats`], [`lists`]
//! - The handlers of all routes: [`handlers`]

mod auth;
mod buffers;
mod bulk;
mod cluster_id;
mod endpoint;
mod handlers;
mod heartbeats;
mod lists;
mod middleware;
mod openapi;
mod origins;
mod params;
mod pipeline;
mod request;
mod request_error;
mod response;
mod route;
mod router;
mod serve;
mod shared_streams;
mod slot;
mod socket;
mod streaming;
mod streams;
mod unread_body;
mod wakeups;

#[cfg(test)]
mod tests;

use std::net::SocketAddr;
use std::sync::Arc;

use axum::body::Bytes;
use axum::http::HeaderValue;
use quorate_api::{Mode, NodeId};

use self::cluster_id::ClusterIdHeader;
pub use self::handlers::messages::message_body;
use self::handlers::page::LivePage;
pub use self::router::{ClientInsight, HttpApi, router};
pub use self::serve::{ServeOptions, serve_with};
use self::shared_streams::SharedStreams;
pub use self::slot::ApiSlot;
use self::streams::Streams;
use crate::limits::{RequestLimits, TenantWindows};
use crate::metrics::requests::RequestCounts;
use crate::service::Service;

/// The configuration of the API, and the service behind it. The API never changes these fields.
pub struct HttpConfig {
    /// This node.
    pub node: NodeId,
    /// The id of this node's cluster.
    pub cluster_id: String,
    pub service: Service,
    /// The mode of paths without one, such as `/v1/names`.
    pub default_mode: Mode,
    /// Allowed web origins in addition to the nodes' own, as `https://host:port`.
    pub allow_origins: Vec<String>,
    /// Allowed host names in addition to the nodes' own. `.example` matches all subdomains, and `*`
    /// matches any name.
    pub allow_hosts: Vec<String>,
    /// Maximum number of concurrent requests. Further requests get 429, except for health checks
    /// and fault injection.
    pub max_in_flight: usize,
    /// Maximum number of open watches and inboxes. Further requests get 429.
    pub max_streams: usize,
    /// The address at which `quorate dev` kills and starts this node. None on other clusters.
    pub control: Option<SocketAddr>,
    /// Maximum bytes of request bodies in memory, and separately of unsent responses. Requests that
    /// need more get 429.
    pub max_body_bytes: usize,
}

/// The state that all routes share.
struct ApiContext {
    state: HttpConfig,
    /// The value of the `Quorate-Node` response header, encoded once.
    node: HeaderValue,
    cluster_id: ClusterIdHeader,
    /// The open watches and inboxes.
    streams: Streams,
    shared_streams: SharedStreams,
    /// The limits on concurrent requests, and on the bytes of their bodies and responses.
    limits: Arc<RequestLimits>,
    /// The limits on the work that each tenant (a credential, or else a client address) has in
    /// progress, such as commands that await replication (protocol M7).
    windows: TenantWindows,
    /// The web page at `/`.
    page: LivePage,
    /// The request counters for `/metrics`.
    requests: Arc<RequestCounts>,
    /// The text of `/openapi.json`.
    description: Bytes,
}

impl ApiContext {
    /// Builds the shared state. `paths` lists the paths of all routes, which label the request
    /// counters.
    fn new(state: HttpConfig, paths: Vec<String>, description: Bytes) -> Self {
        Self {
            node: HeaderValue::from(state.node),
            cluster_id: ClusterIdHeader::new(&state.cluster_id),
            streams: Streams::new(state.service.connections().clone(), state.max_streams),
            shared_streams: SharedStreams::default(),
            limits: RequestLimits::new(state.max_in_flight, state.max_body_bytes),
            windows: TenantWindows::default(),
            page: LivePage::new(state.control),
            requests: Arc::new(RequestCounts::new(paths)),
            description,
            state,
        }
    }
}
