//! The data that a request collects on its way to the handler:
//!
//! - The connection attaches a [`RequestSource`]: where the request has come from.
//! - The router selects an [`Endpoint`]: the route that matches, with its declared parameters.
//! - The middleware attaches [`Admitted`]: who the client is, and what the request is charged.

use std::net::IpAddr;
use std::sync::Arc;

use quorate_api::Mode;

use super::ApiContext;
use super::params::Param;
use super::request_error::RequestError;
use crate::limits::{ConnectionTicket, ConnectionTurns, Permit, Resource};
use crate::service::Principal;

/// The connection over which a request has come. A request that the node sends to itself, such as a
/// relayed one, has none.
pub(super) struct RequestSource {
    /// The client's address, if it is known.
    pub address: Option<IpAddr>,
    /// The connection's entry in the table of open connections, through which it can be evicted.
    pub ticket: ConnectionTicket,
    /// The connection's handle on the CPU scheduler, which lets connections run in turns.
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
    /// The parameters that the route declares.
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

/// Charges an amount of a resource to a request's permit. Returns a 429 error if that would exceed
/// the limit.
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
