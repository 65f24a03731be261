//! A subset of Consul's HTTP API. `docs/guides/coming-from-consul.md` lists the endpoints.
//!
//! Requests for services are served from the agent's local copy of the registry. Registrations are
//! stored on this machine, and published in the background. Requests for keys and sessions always
//! go to a server. In reading order:
//!
//! - [`server`], [`routes`]: connections and middleware, and axum's router
//! - [`api`]: the state that all requests share
//! - [`request`], [`response`], [`duration`]: extractors, responses and errors in Consul's format
//! - [`limits`], [`body`]: the queues and the memory that clients share (protocol G5)
//! - [`about`]: the agent itself, and its servers
//! - [`services`], [`catalog_query`], [`coalescing`], [`recent_lock`]: queries of the agent's copy
//! - [`catalog_body`], [`shapes`]: the JSON of their responses
//! - [`fields`], [`definitions`], [`register`], [`local`]: registrations (protocol G6 and G7)
//! - [`reports`]: heartbeats with a long or malformed output
//! - [`definition_files`], [`loader`]: registrations from `--config-dir` (protocol G9)
//! - [`key`], [`writes`]: keys, as names at the servers (protocol G2)
//! - [`txn`], [`txn_operations`], [`txn_reads`]: transactions
//! - [`reads`], [`key_reader`], [`lists`]: plain and blocking reads of keys (protocol G3)
//! - [`subscriptions`]: the confirmations that blocking reads share
//! - [`last_reads`]: the indexes of their responses
//! - [`session_id`], [`sessions`], [`renewals`]: sessions, as leases (protocol G4)

mod about;
mod api;
mod body;
mod catalog_body;
mod catalog_query;
mod coalescing;
mod definition_files;
mod definitions;
mod duration;
mod fields;
mod key;
mod key_reader;
mod last_reads;
mod limits;
mod lists;
mod loader;
mod local;
mod reads;
mod recent_lock;
mod register;
mod renewals;
mod reports;
mod request;
mod response;
mod routes;
mod server;
mod services;
mod session_id;
mod sessions;
mod shapes;
mod subscriptions;
mod txn;
mod txn_operations;
mod txn_reads;
mod writes;

pub(crate) use self::api::ConsulApi;
pub use self::definition_files::{DefinitionReport, DefinitionVerdict};
pub(crate) use self::last_reads::LastReads;
pub(crate) use self::loader::DefinitionLoader;
pub use self::loader::check_definitions;
pub(crate) use self::server::{serve, serve_metrics};
