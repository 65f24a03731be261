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
//! The client needs a tokio runtime.
//!
//! # When a request fails
//!
//! Every request finishes by its deadline. The [timeout](ClientBuilder::timeout) covers all of its
//! attempts, at all servers. An [`Error`] says what has become of a write:
//!
//! - [`Error::Rejected`]: the registry has rejected it, for example because the name is taken.
//! - [`Error::NotApplied`]: it has certainly had no effect, so it is safe to send again.
//! - [`Error::Unknown`]: it may have been applied, for example because its response was lost. Send
//!   it again only if that is [safe](Action::retry_is_safe), or through a [`Lease`].

#![forbid(unsafe_code)]
#![warn(missing_docs)]
#![warn(missing_debug_implementations, unnameable_types, clippy::return_self_not_must_use)]

// The vocabulary of all layers.
mod clock;
mod error;
mod event;

// One request, to whichever server responds.
mod busy;
mod client;
mod entries;
mod hedge;
mod lookup;
mod transport;

// Whatever lasts longer than one request.
mod leases;
mod recipes;
mod watches;

// The cluster itself.
mod admin;

// The types that the methods of this crate take and return. The bodies of admin requests are
// in `quorate-api`.
pub use quorate_api::{
    Action, Change, ChangeSet, Code, Condition, ConflictRecord, Consistency, DeleteOutcome,
    DescribedLeaseBody, DescriptionBody, EndCause, EndKind, EndReason, Entry, FailureReason,
    Filter, Group as GroupName, GroupCount, Guard, HiddenOwner, Holder, IdentError, InboxMessage,
    KeepAliveReply, LeaseId, LeaseInfo, LeaseStatus, Member, Meta, Mode, Name, NameHistory,
    Outcome, Owner, Page, ParticipantBody, PastGrant, PastGrantBody, PastReason, Position,
    Provenance, Query, QueryResult, Recipient, RecordId, Rejection, Reply, Revision, Token,
    UnixMillis,
};

pub use crate::admin::backup::Download;
pub use crate::admin::can_stop::StopVerdict;
pub use crate::admin::survey::ServerReport;
pub use crate::client::{BuildError, Client, ClientBuilder};
pub use crate::clock::BootInstant;
pub use crate::entries::{
    GrantedEntry, IntoIdent, JoinRequest, ListPage, Listing, RegisterRequest,
};
pub use crate::error::{AccessError, CallError, Cause, Causes, CommandError, Error, IoError};
pub use crate::event::{ClientEvent, LeaseLoss, MoveReason};
#[doc(hidden)]
pub use crate::leases::borrowed::BorrowedEpoch;
pub use crate::leases::lease::Lease;
pub use crate::leases::requests::CreatedLease;
pub use crate::leases::status::NameLoss;
pub use crate::recipes::config::{ConfigCopy, SharedConfig};
pub use crate::recipes::election::{Election, HeldEntry, HeldEntryLoss};
pub use crate::recipes::error::RecipeError;
pub use crate::recipes::group::{Group, HeldMembership};
pub use crate::recipes::semaphore::{Permit, PermitLoss, Semaphore, WaitReason};
pub use crate::recipes::shards::{Shard, Shards};
pub use crate::transport::access::{Access, AccessToken, TlsIdentity};
pub use crate::transport::call::Call;
pub use crate::transport::endpoint::UrlError;
pub use crate::transport::list_stream::ListStream;
pub use crate::transport::options::CallOptions;
pub use crate::transport::server_client::ServerClient;
pub use crate::watches::local_copy::LocalCopy;
pub use crate::watches::messages::{Inbox, InboxUpdate};
pub use crate::watches::stream::ServerWatch;
pub use crate::watches::watch::{Watch, WatchError, WatchUpdate};

/// For this project's simulation. Anything here may change in any release.
#[doc(hidden)]
pub mod internals {
    pub use crate::transport::env::{ByteStream, ClientEnv};
}

/// Compiles the examples in `docs/clients/rust.md` as doctests.
#[cfg(doctest)]
#[doc = include_str!("../../docs/clients/rust.md")]
struct RustClientPage;

/// Compiles the example in the README.
#[cfg(doctest)]
#[doc = include_str!("README.md")]
struct ReadmeExample;
