//! Sends a request to a server, and fails over to another one. In reading order:
//!
//! - [`call`]: a request as a value, which [`request`] encodes and [`response`] decodes
//! - [`options`]: the deadline and the consistency of a request
//! - [`server_client`]: one attempt at one server, over a [`connection`] from its [`pool`]
//! - [`leader`]: takes a membership change to the leader
//! - [`failover`]: chooses the server of each attempt, with a [`backoff`] between the rounds
//! - [`agreement`]: decides when a rejection by some of the servers is final
//! - [`search`]: `ap`: looks for a better server while the current one is unsure
//! - [`endpoint`]: the URL of a server
//! - [`access`]: the access token and [`tls`] certificates, which [`reload`] reads again from files
//! - [`probe`]: the request of a health check, to any HTTP server
//! - [`mod@env`]: the network, the clock and randomness, which the simulation replaces

pub(crate) mod access;
pub(crate) mod agreement;
pub(crate) mod backoff;
pub(crate) mod call;
pub(crate) mod connection;
pub(crate) mod endpoint;
pub(crate) mod env;
pub(crate) mod failover;
mod leader;
pub(crate) mod options;
pub(crate) mod pool;
pub(crate) mod probe;
pub(crate) mod reload;
pub(crate) mod request;
pub(crate) mod response;
pub(crate) mod search;
pub(crate) mod server_client;
mod tls;
