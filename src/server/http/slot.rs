//! Responds to clients while the node starts or stops.
//!
//! A node opens its HTTP port before it can serve, so that a supervisor sees that it is alive, and
//! a client learns why it has to wait. Connections therefore do not hold the API itself, but an
//! [`ApiSlot`], which the node fills later:
//!
//! | phase | `/livez`, `/metrics` | `/readyz` | other paths |
//! |---|---|---|---|
//! | starting (empty slot) | served by the slot | 503 | 503 |
//! | serving | the API | the API | the API |
//! | stopping | the API | 503 | the API |
//!
//! The slot also makes the two checks that depend on the connection's encryption. It rejects plain
//! text on a TLS port, and an unknown `Host` on a port without TLS.

use std::sync::{Arc, OnceLock};

use axum::body::Body;
use axum::http::{Request, Response};
use quorate_api::{Code, NodeId, ReadyBody};
use tokio::sync::watch;

use super::cluster_id::ClusterIdHeader;
use super::handlers::health::waiting_metrics;
use super::request_error::RequestError;
use super::response::{close_after, ok_json};
use super::router::HttpApi;
use super::unread_body::UnreadBody;
use crate::limits::OpenConnections;
use crate::service::WaitingService;

/// The encryption of the connection over which a request has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Encryption {
    Tls,
    /// The server does not use TLS, so no certificate proves its name to a browser.
    Plain,
    /// The server requires TLS, but the client has sent plain text.
    Missing,
}

/// A slot for the API, which is empty while the node starts. Clones share it.
///
/// - The API is set once and never removed, so a request can borrow it without a lock.
/// - The cluster id is set before the API, so that every response of the API names its cluster.
#[derive(Clone)]
pub struct ApiSlot {
    node: NodeId,
    /// The reason why the node is starting or stopping, in one line. Empty in between.
    unready_reason: watch::Receiver<String>,
    /// Serves `/metrics` until the slot is filled.
    service: Arc<WaitingService>,
    pub(super) connections: Arc<OpenConnections>,
    api: Arc<OnceLock<HttpApi>>,
    /// Empty until the node belongs to a cluster, which may be long before it serves.
    cluster_id: Arc<OnceLock<ClusterIdHeader>>,
}

impl ApiSlot {
    /// Creates an empty slot.
    pub fn new(
        node: NodeId,
        unready_reason: watch::Receiver<String>,
        service: WaitingService,
        connections: Arc<OpenConnections>,
    ) -> Self {
        Self {
            node,
            unready_reason,
            service: Arc::new(service),
            connections,
            api: Arc::default(),
            cluster_id: Arc::default(),
        }
    }

    /// Names the node's cluster in all further responses. An empty id means that the node has no
    /// cluster yet. A running node never changes its cluster, so only the first id counts.
    pub fn set_cluster_id(&self, id: &str) {
        if !id.is_empty() {
            self.cluster_id.get_or_init(|| ClusterIdHeader::new(id));
        }
    }

    /// Fills the slot. Panics if it is already filled.
    pub fn set(&self, api: HttpApi) {
        self.set_cluster_id(api.cluster_id());
        assert!(self.api.set(api).is_ok(), "there is one API");
    }

    /// Passes a request to the API, or responds in its place.
    pub(super) async fn respond(
        &self,
        mut request: Request<Body>,
        encryption: Encryption,
    ) -> Response<Body> {
        let mut response = match self.api_for(&request, encryption) {
            Ok(api) => api.respond(request).await,

            // This request bypasses the middleware, which would check the cluster id and discard
            // the body.
            Err(mut response) => {
                if let Some(cluster_id) = self.cluster_id.get()
                    && let Err(error) = cluster_id.check(request.headers())
                {
                    *response = error.respond(request.method());
                }
                if let Some(unread) = UnreadBody::share(&mut request) {
                    unread.discard(&mut response).await;
                }
                *response
            }
        };

        if let Some(cluster_id) = self.cluster_id.get() {
            cluster_id.add_to(response.headers_mut());
        }

        // A pooled connection to a stopping node would break in the middle of a later request.
        if self.is_starting_or_stopping() {
            close_after(&mut response);
        }
        response
    }

    /// Returns the API, or the response for a request that must not reach it.
    fn api_for(
        &self,
        request: &Request<Body>,
        encryption: Encryption,
    ) -> Result<&HttpApi, Box<Response<Body>>> {
        let reject = |error: RequestError| Box::new(error.respond(request.method()));
        if encryption == Encryption::Missing {
            return Err(reject(RequestError::malformed("this server requires TLS: use https://")));
        }

        let Some(api) = self.api.get() else {
            return Err(Box::new(self.respond_while_starting(request)));
        };

        // Over TLS, the certificate already protects a browser from DNS rebinding.
        if encryption == Encryption::Plain {
            api.check_host(request.uri(), request.headers()).map_err(reject)?;
        }

        // Fail the readiness check, so that load balancers drain a stopping node while it still
        // serves requests.
        if request.uri().path() == "/readyz" && self.is_starting_or_stopping() {
            return Err(Box::new(self.reject_as_unready(request)));
        }
        Ok(api)
    }

    /// Responds to a request that arrives before the slot is filled.
    fn respond_while_starting(&self, request: &Request<Body>) -> Response<Body> {
        match request.uri().path() {
            "/livez" => ok_json(&ReadyBody { node: self.node, ready: true }),
            "/metrics" => waiting_metrics(&self.service, request.headers()),
            _ => self.reject_as_unready(request),
        }
    }

    fn is_starting_or_stopping(&self) -> bool {
        !self.unready_reason.borrow().is_empty()
    }

    /// Rejects a request with the reason why the node is not ready.
    fn reject_as_unready(&self, request: &Request<Body>) -> Response<Body> {
        let detail = self.unready_reason.borrow().clone().into();
        RequestError { code: Code::Starting, detail }.respond(request.method())
    }

    /// Ends all watches and inboxes, including those that are opened later.
    pub(super) fn end_streams(&self) {
        if let Some(api) = self.api.get() {
            api.end_streams();
        }
    }
}

/// A slot that is filled from the beginning.
impl From<HttpApi> for ApiSlot {
    fn from(api: HttpApi) -> Self {
        // The node id and the service are used only while a slot is empty.
        let always_ready = watch::Sender::default().subscribe();
        let slot = Self::new(0, always_ready, WaitingService::default(), api.connections());
        slot.set(api);
        slot
    }
}
