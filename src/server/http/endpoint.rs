//! The data that the connection, the router and the middleware attach to a request for its handler.

use std::net::IpAddr;
use std::sync::Arc;

use quorate_api::Mode;

use super::ApiContext;
use super::params::Param;
use super::request_error::RequestError;
use crate::limits::{ConnectionTicket, ConnectionTurns, Permit, Resource};
use crate::service::Principal;

/// The connection over which a request has come. It is an extension of the request, which requests
/// from within the process lack.
pub(super) struct RequestSource {
    pub address: Option<IpAddr>,
    pub ticket: ConnectionTicket,
    pub turns: Arc<ConnectionTurns>,
}

/// The state of one route's middleware. The fallbacks for an unknown path or method also have one,
/// because their requests pass admission control and are counted like all others.
pub(super) struct Endpoint {
    pub context: Arc<ApiContext>,
    /// The index of the path's request counters, or `None` for an unknown path.
    pub counter: Option<usize>,
    /// The path of the route, such as `/v1/cp/names/{name}`. Empty for an unknown path.
    pub template: String,
    pub params: Vec<Param>,
    /// True if the route declares a request body.
    pub takes_body: bool,
    /// `None` for routes that do not belong to a mode.
    pub mode: Option<Mode>,
}

/// The extension of a request that has passed admission control.
pub(super) struct Admitted {
    pub endpoint: Arc<Endpoint>,
    pub caller: Principal,
    /// The resources charged to the request, which are released when it ends.
    pub permit: Permit,
}

/// Takes an amount of a resource, or rejects the request.
pub(super) fn take_or_reject(
    permit: &Permit,
    resource: Resource,
    amount: usize,
) -> Result<(), RequestError> {
    if permit.take(resource, amount) {
        return Ok(());
    }
    Err(RequestError::overloaded("the request was not processed; try again in a moment"))
}
