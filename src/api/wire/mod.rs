//! The wire format of the public HTTP API, shared by the server and the client. Nothing here does
//! I/O.
//!
//! To follow a registration, read in this order:
//!
//! - [`command`]: the requests that change names and groups
//! - [`body`]: the responses for names and groups
//! - [`json`]: the values that all bodies share
//! - [`mod@write`]: from the model to bodies
//! - [`read`]: from bodies back to the model, or to an [`error`]
//! - [`status`], [`outcome`]: error codes, their HTTP statuses, and when to retry a request
//!
//! Each of the other modules covers one part of the API:
//!
//! - [`batch`], [`lease`], [`event`] (watches), [`message`], [`cluster`], [`cluster_status`],
//!   [`credential`], [`faults`], [`usage`]: their JSON bodies
//! - [`guard`]: the guards of a write
//! - [`history`]: the past holders of a name
//! - [`description`]: the holders, waiters and history of a lock, a semaphore or a pool
//! - [`semaphore`]: the request for a permit
//! - [`changed`]: the change check
//! - [`lookup`]: the lookup of several names
//! - [`shared_stream`]: many watches in one response
//! - [`deletion`]: deletion by prefix
//! - [`discovery`]: groups for Prometheus
//! - [`rows`]: entries in a compact form, for long lists
//! - [`sse`]: server-sent events
//! - [`path`], [`header`], [`host`]: percent-encoding, header names, host names
//!
//! These bodies can gain fields:
//!
//! - Clients ignore unknown fields in a response. Give a new field `#[serde(default)]`, so that a
//!   new client can still read the responses of an older server.
//! - Servers reject unknown fields in a request. Omit a new field while it has its default value,
//!   so that an older server still accepts the requests that do not use it.
//!
//! The doc comments of types that derive `ToSchema` are published in `/openapi.json`.

pub mod batch;
pub mod body;
pub mod changed;
pub mod cluster;
pub mod cluster_status;
pub mod command;
pub mod credential;
pub mod deletion;
pub mod description;
pub mod discovery;
pub mod error;
pub mod event;
pub mod faults;
pub mod guard;
pub mod header;
pub mod history;
pub mod host;
pub mod json;
pub mod lease;
pub mod lookup;
pub mod message;
pub mod outcome;
pub mod path;
pub mod read;
pub mod rows;
pub mod semaphore;
pub mod shared_stream;
pub mod sse;
pub mod status;
pub mod usage;
pub mod write;
