//! The `Quorate-Cluster-Id` header, which keeps a client from using the wrong cluster.
//!
//! An address may come to belong to another cluster, for example through a stale DNS record. The
//! client would then see different entries without any error. Responses therefore carry the id of
//! the server's cluster, and a client may send the id that it expects. A server of another cluster
//! rejects that request with 421.

use axum::http::{HeaderMap, HeaderName, HeaderValue};
use quorate_api::path::quote;
use quorate_api::{Code, header};

use super::request_error::RequestError;

/// The id of this node's cluster, encoded once so that a response only has to clone it.
#[derive(Clone, Debug)]
pub(super) struct ClusterIdHeader {
    name: HeaderName,
    value: HeaderValue,
}

impl ClusterIdHeader {
    pub fn new(id: &str) -> Self {
        // Generated ids are hexadecimal, but this id was read from a disk or sent by a peer.
        let value = HeaderValue::try_from(quote(id).to_string())
            .expect("percent-encoded text is visible ASCII");
        Self { name: HeaderName::from_static(header::CLUSTER_ID), value }
    }

    pub fn add_to(&self, response: &mut HeaderMap) {
        response.insert(&self.name, self.value.clone());
    }

    /// Rejects a request that names another cluster. An empty header names no cluster.
    ///
    /// Call this before authentication. The wrong cluster does not know the client's access token,
    /// and a client treats a 401 as final, whereas a 421 makes it try another server.
    pub fn check(&self, request: &HeaderMap) -> Result<(), RequestError> {
        let is_other = |id: &&HeaderValue| !id.is_empty() && **id != self.value;
        let Some(expected) = request.get_all(&self.name).iter().find(is_other) else {
            return Ok(());
        };

        let expected = String::from_utf8_lossy(expected.as_bytes());
        let actual = String::from_utf8_lossy(self.value.as_bytes());
        let detail = format!(
            "the request is for cluster {expected:.64}, but this server belongs to cluster {actual}"
        );
        Err(RequestError { code: Code::WrongCluster, detail: detail.into() })
    }
}
