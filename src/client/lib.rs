//! The Rust client, in reading order:
//!
//! What users call:
//! - [`client`]: the client of a cluster, and how a call finds a server that can answer
//! - [`entries`], [`lease`], [`messages`], [`watch`], [`cluster`]: the client's calls by subject
//! - [`election`], [`group`]: a name or membership that is held as long as its process lives
//! - [`error`]: what is known after a call has failed
//!
//! How calls are repeated:
//! - [`failover`]: which server is asked next, and whether a call may be sent again
//! - [`validity`]: how long a client may rely on its lease
//! - [`stream`]: a stream of events that continues at another server
//!
//! One request to one server:
//! - [`call`]: a [`Caller`](call::Caller) sends each call once and says what is known of it
//! - [`request`], [`response`]: a call as an HTTP request, and what a response proves
//! - [`connection`], [`access`]: one connection, and how a server is reached

mod access;
mod call;
mod client;
mod cluster;
mod connection;
mod election;
mod entries;
mod error;
mod failover;
mod group;
mod lease;
mod messages;
mod request;
mod response;
mod stream;
mod validity;
mod watch;

pub use crate::access::{Access, TlsIdentity};
pub use crate::call::{CallOptions, Caller, Cause, CommandError};
pub use crate::client::{Builder, Client};
pub use crate::cluster::Download;
pub use crate::election::{Election, HeldName, HeldNameLoss};
pub use crate::error::Error;
pub use crate::group::Group;
pub use crate::lease::{Lease, LeaseLoss, NameLoss};
pub use crate::messages::{Inbox, InboxUpdate};
pub use crate::stream::ServerWatch;
pub use crate::validity::BootInstant;
pub use crate::watch::{Watch, WatchError, WatchUpdate};

/// Page about this client, whose program is compiled with the tests.
#[cfg(doctest)]
#[doc = include_str!("../../docs/rust-client.md")]
struct RustClientPage;
