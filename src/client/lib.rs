//! The Rust client of Quorate, a replicated registry of **names** (one owner each) and **groups**
//! (many members).
//!
//! ```no_run
//! use quorate_client::{Client, Election, Mode};
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let client = Client::builder()
//!     .endpoints(["http://127.0.0.1:7401", "http://127.0.0.1:7402", "http://127.0.0.1:7403"])
//!     .mode(Mode::Cp)
//!     .build()?;
//!
//! // Waits until this process holds the name.
//! let held = Election::new(&client, "scheduler", "alice")?.campaign().await?;
//! println!("elected, with fencing token {}", held.token());
//! println!("leadership lost: {:?}", held.lost().await);
//! # Ok(()) }
//! ```
//!
//! | to | use |
//! |---|---|
//! | register, look up, join and list | [`Client`], which finds an available server |
//! | run something once in a cluster | [`Election`] |
//! | run at most N things at a time, in order | [`Semaphore`] |
//! | divide work among a pool of workers | [`Shards`] |
//! | share a value | [`SharedConfig`] |
//! | be listed as long as the process lives | [`Group`], or a [`Lease`] for many entries |
//! | follow changes, or receive messages | [`LocalCopy`], [`Watch`], [`Inbox`] |
//! | see or change the cluster itself | a [`Call`] |
//! | ask one server exactly once, as a test does | [`ServerClient`] |
//!
//! Every request finishes by its deadline. An [`Error`] says whether the request was rejected, was
//! certainly not applied, or may have been applied. The client needs a tokio runtime.

#![forbid(unsafe_code)]
#![warn(missing_docs)]
#![warn(missing_debug_implementations, unnameable_types, clippy::return_self_not_must_use)]

// The public interface.
mod backup;
mod can_stop;
mod client;
mod election;
mod entries;
mod error;
mod event;
mod group;
mod lag;
mod lease;
mod lease_requests;
mod local_copy;
mod messages;
mod options;
mod pool;
mod probe;
mod recipes;
mod survey;
mod watch;

// Background machinery: the servers' agreement on a rejection, the entries of a lease, revocation
// on all servers, failover, hedged requests, keep-alives, the search for a sure server, stream
// failover, lease validity, and a watch's lag and copy of the state.
mod agreement;
mod backoff;
mod bindings;
mod ending;
mod entry_locks;
mod failover;
mod hedge;
mod renewer;
mod repair;
mod search;
mod stream;
mod validity;
mod view;

// One request to one server.
mod access;
mod call;
mod connection;
mod env;
mod relay;
mod reload;
mod request;
mod response;
mod server_client;

// The types that the methods of this crate take and return. The bodies of admin requests are
// in `quorate-api`.
pub use quorate_api::{
    Action, Change, ChangeSet, Code, Condition, ConflictRecord, Consistency, DeleteOutcome,
    EndReason, Entry, FailureReason, Filter, Group as GroupName, GroupCount, HiddenOwner, Holder,
    IdentError, InboxMessage, KeepAliveReply, LeaseId, LeaseInfo, LeaseStatus, Member, Meta, Mode,
    Name, Outcome, Owner, Page, Position, Provenance, Query, QueryResult, Recipient, RecordId,
    Rejection, Reply, Revision, Token, UnixMillis,
};

pub use crate::access::{Access, AccessToken, TlsIdentity, UrlError};
pub use crate::backup::Download;
pub use crate::bindings::NameLoss;
pub use crate::call::Call;
pub use crate::can_stop::StopVerdict;
pub use crate::client::{BuildError, Client, ClientBuilder};
pub use crate::election::{Election, HeldEntry, HeldEntryLoss};
pub use crate::entries::{
    GrantedEntry, IntoIdent, JoinRequest, ListPage, Listing, RegisterRequest,
};
pub use crate::error::{AccessError, CallError, Cause, Causes, CommandError, Error, IoError};
pub use crate::event::{ClientEvent, MoveReason};
pub use crate::group::{Group, HeldMembership};
pub use crate::lease::Lease;
pub use crate::lease_requests::CreatedLease;
pub use crate::local_copy::LocalCopy;
pub use crate::messages::{Inbox, InboxUpdate};
pub use crate::options::CallOptions;
pub use crate::recipes::config::{ConfigCopy, SharedConfig};
pub use crate::recipes::error::RecipeError;
pub use crate::recipes::semaphore::{Permit, PermitLoss, Semaphore, WaitReason};
pub use crate::recipes::shards::{Shard, Shards};
pub use crate::server_client::ServerClient;
pub use crate::stream::ServerWatch;
pub use crate::survey::ServerReport;
pub use crate::validity::{BootInstant, LeaseLoss};
pub use crate::watch::{Watch, WatchError, WatchUpdate};

/// For this project's simulation. Anything here may change in any release.
#[doc(hidden)]
pub mod internals {
    pub use crate::env::{ByteStream, ClientEnv};
}

/// Compiles the examples in `docs/clients/rust.md` as doctests.
#[cfg(doctest)]
#[doc = include_str!("../../docs/clients/rust.md")]
struct RustClientPage;

/// Compiles the example in the README.
#[cfg(doctest)]
#[doc = include_str!("README.md")]
struct ReadmeExample;
