//! The HTTP API. To follow a request, read in this order:
//!
//! - [`serve`]: connections and their timeouts
//! - [`socket`]: the timeouts of a connection's socket, and how it is closed
//! - [`buffers`]: the memory that a connection holds
//! - [`wakeups`]: avoids needless polls
//! - [`slot`]: responses while the node starts or stops
//! - [`mod@router`]: axum's router, with all routes
//! - [`middleware`], [`endpoint`]: what happens before and after every handler
//! - [`unread_body`]: keeps a connection usable if a handler has not read its body
//! - [`origins`]: allowed origins and host names
//! - [`cluster_id`]: the cluster id in responses, and the check of the id in requests
//! - [`auth`]: authentication by access token
//! - [`route`], [`params`]: a route and its parameters, declared once for serving and describing
//! - [`request`], [`request_error`]: the extractor for path, parameters and body, and its errors
//! - [`pipeline`]: the steps from a request to the [`Service`] that the routes of a mode share
//! - [`bulk`]: where large requests wait, so that they delay no others
//! - [`response`]: responses and errors
//! - [`streaming`], [`streams`]: responses that are sent piece by piece, and how many may be open
//! - [`names`], [`groups`], [`leases`], [`batch`], [`watch`], [`messages`]: resources of each mode
//! - [`heartbeats`]: the events from which a watcher measures its lag
//! - [`cluster`], [`nodes`], [`relay`], [`health`], [`page`]: resources of the node
//! - [`openapi`]: the description of the API
//!
//! Each resource lists its routes in `routes()`, and declares each one above its handler.

mod auth;
mod batch;
mod buffers;
mod bulk;
mod cluster;
mod cluster_id;
mod endpoint;
mod groups;
mod health;
mod heartbeats;
mod leases;
mod messages;
mod middleware;
mod names;
mod nodes;
mod openapi;
mod origins;
mod page;
mod params;
mod pipeline;
mod relay;
mod request;
mod request_error;
mod response;
mod route;
mod router;
mod serve;
mod slot;
mod socket;
mod streaming;
mod streams;
mod unread_body;
mod wakeups;
mod watch;

#[cfg(test)]
mod tests;

use std::net::SocketAddr;
use std::sync::Arc;

use axum::body::Bytes;
use axum::http::HeaderValue;
use quorate_api::{Mode, NodeId};

use self::cluster_id::ClusterIdHeader;
pub use self::messages::message_body;
use self::page::LivePage;
pub use self::router::{ClientInsight, HttpApi, router};
pub use self::serve::{ServeOptions, serve_with};
pub use self::slot::ApiSlot;
use self::streams::Streams;
use crate::limits::{RequestLimits, TenantWindows};
use crate::metrics::requests::RequestCounts;
use crate::service::Service;

/// The service behind the API, and the settings of the API.
pub struct HttpState {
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
    state: HttpState,
    /// The value of the header that names this node in every response.
    node: HeaderValue,
    cluster_id: ClusterIdHeader,
    streams: Streams,
    limits: Arc<RequestLimits>,
    /// The work that each tenant has in progress (protocol M7).
    windows: TenantWindows,
    page: LivePage,
    requests: Arc<RequestCounts>,
    /// The text of `/openapi.json`.
    description: Bytes,
}

impl ApiContext {
    /// Builds the shared state. `paths` lists the paths of all routes, which label the request
    /// counters.
    fn new(state: HttpState, paths: Vec<String>, description: Bytes) -> Self {
        Self {
            node: HeaderValue::from(state.node),
            cluster_id: ClusterIdHeader::new(&state.cluster_id),
            streams: Streams::new(state.service.connections().clone(), state.max_streams),
            limits: RequestLimits::new(state.max_in_flight, state.max_body_bytes),
            windows: TenantWindows::default(),
            page: LivePage::new(state.control),
            requests: Arc::new(RequestCounts::new(paths)),
            description,
            state,
        }
    }
}
