//! Sends a request to a server, and fails over to another server if that one fails.
//!
//! A *request* is what the application asks for. It has one deadline, and consists of one or more
//! *attempts*, each of which goes to one server. In reading order:
//!
//! - [`call`]: a request as a value, which [`request`] encodes and [`response`] decodes
//! - [`lock_calls`], [`admin_calls`]: the requests about locks, and about the cluster
//! - [`options`]: the timeout and the consistency of a request
//! - [`server_client`]: one attempt at one server, over a [`connection`] from its [`pool`]
//! - [`batching`]: lets concurrent attempts at one server share a request
//! - [`leader`]: takes a membership change to the leader
//! - [`failover`]: chooses the server of each attempt, with a [`backoff`] between the rounds
//! - [`epoch`]: keeps the abandoned attempts under a lease from undoing later writes
//! - [`holdings`]: finds the lease whose epoch a guarded write carries
//! - [`list_stream`]: reads a long list from one response
//! - [`event_stream`]: reads server-sent events, and [`shared_stream`] those of many watches
//! - [`agreement`]: decides when a rejection by some of the servers is final
//! - [`search`]: looks for a better server while the current `ap` server is unsure
//! - [`endpoint`]: the URL of a server
//! - [`access`]: the access token and [`tls`] certificates, which [`reload`] reads again from files
//! - [`health_check`]: the request of a health check, to any HTTP server
//! - [`mod@env`]: the network, the clock and randomness, which the simulation replaces
//!
//! # Not applied, or unknown
//!
//! A failed command is *not applied* only with proof, and *unknown* otherwise (protocol C3):
//!
//! 1. [`server_client`] has that proof if no byte of the request was sent.
//! 2. [`response`] has that proof if the server says that it has not applied the command.
//! 3. [`failover`] has that proof for the whole request if it has it for every attempt.
//!
//! # Deadlines
//!
//! [`failover`] fixes the deadline when a request begins, and takes every attempt, probe and pause
//! from the time that is left. [`server_client`] cancels an attempt whose time is over, and
//! [`request`] passes a slightly shorter timeout to the server.

pub(crate) mod access;
mod admin_calls;
pub(crate) mod agreement;
pub(crate) mod backoff;
pub(crate) mod batching;
pub(crate) mod call;
pub(crate) mod connection;
pub(crate) mod endpoint;
pub(crate) mod env;
pub(crate) mod epoch;
pub(crate) mod event_stream;
pub(crate) mod failover;
mod health_check;
pub(crate) mod holdings;
mod leader;
pub(crate) mod list_stream;
mod lock_calls;
pub(crate) mod options;
mod pool;
pub(crate) mod reload;
pub(crate) mod request;
pub(crate) mod response;
pub(crate) mod search;
pub(crate) mod server_client;
pub(crate) mod shared_stream;
pub(crate) mod tls;
