//! The HTTP API. To follow a request, read in this order:
//!
//! - [`mod@serve`]: connections and their timeouts, and answers while the node starts
//! - [`mod@router`]: the table of routes, and the way of a request to its handler
//! - [`admission`]: web pages that may call, and limits on requests, bytes and streams
//! - [`auth`]: credentials and the callers that they stand for
//! - [`request`]: parameters, conditions and body of a request
//! - [`mode_api`]: calls to the registry of one mode, each with a deadline
//! - [`permissions`]: what a caller may change and see
//! - [`response`]: answers, problems and streams, by the table in `wire::status`
//! - [`names`], [`groups`], [`leases`], [`batch`], [`watch`], [`messages`]: resources of each mode
//! - [`cluster`], [`nodes`], [`health`], [`page`]: resources of the node
//! - [`openapi`]: the description of the API

mod admission;
pub mod auth;
mod batch;
mod cluster;
mod groups;
mod health;
mod leases;
mod messages;
mod mode_api;
mod names;
mod nodes;
mod openapi;
mod page;
mod permissions;
mod request;
mod response;
mod router;
mod serve;
mod watch;

use std::net::SocketAddr;
use std::sync::Arc;

use axum::body::Bytes;
use axum::http::HeaderValue;

pub use self::admission::BODY_BYTES_MAX_DEFAULT;
use self::admission::{Limits, Streams};
pub use self::messages::message_body;
use self::page::LivePage;
use self::router::Routes;
pub use self::router::{HttpApi, router};
pub use self::serve::{ApiSlot, MAX_CONNECTIONS_DEFAULT, ServeOptions, serve, serve_with};
use quorate_api::{Mode, NodeId};

use crate::cluster::Cluster;
use crate::messages::Messaging;
use crate::metrics::Meter;
use crate::metrics::requests::RequestCounts;
use crate::registry::Registry;

/// The default limit for requests at once.
pub const MAX_IN_FLIGHT_DEFAULT: usize = 4_096;

/// The default limit for streams at once.
pub const MAX_STREAMS_DEFAULT: usize = 4_096;

/// The registries and the cluster behind the API, and its settings.
pub struct HttpState {
    /// This node.
    pub node: NodeId,
    pub cp: Arc<dyn Registry>,
    pub ap: Arc<dyn Registry>,
    pub messages: Arc<dyn Messaging>,
    pub cluster: Arc<dyn Cluster>,
    /// The mode of paths without one, such as `/v1/names`.
    pub default_mode: Mode,
    /// Origins of web pages that may call this server, beside the nodes' own: `https://host:port`.
    pub allow_origins: Vec<String>,
    /// Requests at once. More are refused with 429, except for health checks and the healing of
    /// faults.
    pub max_in_flight: usize,
    /// Watches and inboxes at once. More are refused with 429.
    pub max_streams: usize,
    /// The address at which `quorate dev` kills and starts this node. None on other clusters.
    pub control: Option<SocketAddr>,
    /// Bytes of requests' bodies at once, and as many of unsent answers. Requests that need more
    /// are refused with 429.
    pub max_body_bytes: usize,
    pub meter: Meter,
}

/// The state that all routes share.
struct ApiContext {
    state: HttpState,
    node: HeaderValue,
    streams: Streams,
    limits: Arc<Limits>,
    page: LivePage,
    requests: Arc<RequestCounts>,
    routes: Routes,
    /// The text of `/openapi.json`.
    description: Bytes,
}

impl ApiContext {
    fn new(state: HttpState, routes: Routes, description: Bytes) -> Self {
        Self {
            node: HeaderValue::from(state.node),
            streams: Streams::new(state.max_streams),
            limits: Limits::new(state.max_in_flight, state.max_body_bytes),
            page: LivePage::new(state.control),
            requests: Arc::new(RequestCounts::new(routes.paths())),
            routes,
            description,
            state,
        }
    }
}
