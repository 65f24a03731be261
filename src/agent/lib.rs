//! Quorate's agent, which serves DNS and a part of Consul's HTTP API, so that existing programs can
//! use the registry without a Quorate client.
//!
//! An agent runs on each machine, and serves that machine's programs. It is an ordinary client of
//! the servers' public API, and stores only its machine's registrations and its cache. It follows
//! the rules G1 to G9 in `docs/internals/protocol/agent.md`.
//!
//! ```no_run
//! use quorate_agent::{Agent, Config};
//! use quorate_client::Client;
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let client = Client::builder().endpoints(["http://127.0.0.1:7401"]).build()?;
//! Agent::bind(client, Config::default()).await?.run().await;
//! # Ok(()) }
//! ```
//!
//! In reading order:
//!
//! - [`config`], [`agent`]: the settings, and the ports that are opened
//! - [`catalog`]: the local copy of the registry, and the watch that updates it
//! - [`machine`]: the address and the name of this machine
//! - [`health`], [`registrations`]: the services of this machine, and their checks
//! - [`dns`], [`consul`]: the two protocols
//! - [`budget`], [`listener`]: resource limits, and connection eviction
//! - [`index`], [`jitter`], [`metrics`], [`private_file`]: small parts that the others share

#![warn(unnameable_types)]

mod agent;
mod budget;
mod catalog;
mod config;
mod consul;
mod dns;
mod health;
mod index;
mod jitter;
mod listener;
mod machine;
mod metrics;
mod private_file;
mod registrations;

pub use crate::agent::{Agent, BindError};
pub use crate::catalog::{CatalogMode, FRESHNESS, Host, InvalidCatalogMode, InvalidHost};
pub use crate::config::{AdvertisedAddress, Config, DnsName, InvalidDnsName};
pub use crate::consul::{DefinitionReport, DefinitionVerdict, check_definitions};
pub use crate::health::{
    GrpcProbe, HealthProbe, HealthStatus, HealthTracker, HttpProbe, InvalidProbe, ProbeResult,
    Redirects, Thresholds,
};
