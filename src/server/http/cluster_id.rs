//! The cluster id: every response carries it, and a request that names another id is rejected.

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
    /// This rejection has to take precedence over those that depend on a cluster's settings, such
    /// as its access tokens. Clients treat those rejections as final, and would not fail over.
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
