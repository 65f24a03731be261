//! The types that Quorate's servers and clients share: names, commands, outcomes, events, and their
//! JSON representations. This crate does no I/O and reads no clock. To send requests to a cluster,
//! use `quorate-client`.
//!
//! Quorate is a registry of *names*, which have one owner each, and of *groups*, which have many
//! members. Each server runs it in two [modes](Mode): `cp` (Raft) and `ap` (gossip).
//!
//! A string is validated once, when it is parsed. From then on, its type guarantees that it is
//! valid:
//!
//! ```
//! use quorate_api::{Action, Meta, Name, Owner, write};
//!
//! let name = "scheduler".parse::<Name>()?;
//! let owner = "alice".parse::<Owner>()?;
//! assert!("".parse::<Name>().is_err());
//!
//! // The body of `PUT /v1/cp/names/scheduler`.
//! let body = write::register(&owner, &Meta::empty(), None);
//! assert_eq!(body, br#"{"owner":"alice","meta":{}}"#);
//!
//! let action = Action::register(name, owner, Meta::empty(), None);
//! // An abandoned attempt could register the name after its owner has released it.
//! assert!(!action.retry_is_safe());
//! # Ok::<(), quorate_api::IdentError>(())
//! ```
//!
//! | | |
//! |---|---|
//! | a command, and its result | [`Action`], [`Outcome`], [`Rejection`] |
//! | a query, and its result | [`Query`], [`QueryResult`], [`Entry`] |
//! | what a watch reports | [`WatchEvent`], [`Change`] |
//! | error codes, and their HTTP statuses | [`Code`], [`CODE_TABLE`] |
//! | JSON | the types whose names end in `Body`, and the modules below |
//!
//! The feature `openapi` adds the schemas of the bodies.

#![forbid(unsafe_code)]
#![warn(missing_docs)]
#![warn(unnameable_types)]

// The hidden modules are shared by Quorate's own crates, and are not meant for clients.
#[doc(hidden)]
pub mod injected_bugs;
#[cfg(feature = "memory")]
#[doc(hidden)]
pub mod memory;
mod model;
mod wire;

pub use crate::model::call::{
    Consistency, FailureReason, Provenance, Reply, WatchFrom, WatchRequest,
};
pub use crate::model::command::{Action, BATCH_LEN_MAX, Condition, WAIT_MS_MAX};
pub use crate::model::entry::{ConflictRecord, Contender, Counters, Entry, Holder, UnixMillis};
pub use crate::model::epoch::{EPOCH_MAX, LeaseEpoch};
pub use crate::model::event::{
    Change, ChangeSet, EndReason, FILTER_LEN_MAX, Filter, Subject, WatchEvent, WatchMessage,
};
pub use crate::model::guard::{GUARDED_NAMES_MAX, GUARDS_MAX, Guard};
pub use crate::model::history::{EndCause, EndKind, NameHistory, PastGrant, PastReason};
pub use crate::model::ident::{
    CredentialName, Group, ID_LEN_MAX, IDENT_LEN_MAX, IdentError, LARGE_META_LEN_MAX, LeaseId,
    META_LEN_MAX, Member, Meta, Mode, Name, NodeId, Owner, RecordId, SERVERS_MAX, portable_json,
};
pub use crate::model::lease::{
    KEEP_ALIVE_LEN_MAX, KeepAlive, KeepAliveReply, LINGERING_ENTRIES_MAX, LeaseInfo, LeaseStatus,
    LeaseTerms, TTL_MS_MAX, TTL_MS_MIN, TokenDigest,
};
pub use crate::model::message::{InboxMessage, MESSAGE_LEN_MAX, Recipient};
pub use crate::model::outcome::{DeleteOutcome, HiddenOwner, Outcome, Rejection};
pub use crate::model::query::{
    GroupCount, PAGE_BYTES_MAX, PAGE_KEYS_MAX, PAGE_LIMIT_DEFAULT, PAGE_LIMIT_MAX, Page, Query,
    QueryResult, truncate_page,
};
pub use crate::model::token::{ApToken, Position, Revision, Token};
pub use crate::model::value::{DIGEST_LEN, Edit};
pub use crate::wire::batch::{
    BatchBody, BatchResultBody, BatchResultsBody, EndedResultBody, GrantedBody,
};
pub use crate::wire::body::{
    EndedBody, EntryBody, GroupBody, GroupsBody, HiddenBody, MembersBody, NamesBody, ProblemBody,
};
pub use crate::wire::changed::{ChangedBody, NameSelection};
pub use crate::wire::cluster::{
    AcknowledgedBody, BackupReportBody, ConflictBody, ConflictsBody, ContenderBody, CredentialBody,
    LeaderBody, MemberBody, ReadyBody, RemovedBody, SnapshotBody, TransferBody, UpgradeBody,
};
pub use crate::wire::cluster_status::{
    ApStatus, BrokenLink, ClusterStatus, CpStatus, DiskStatus, LimitedResource, LostTraffic,
    MemoryShare, MemoryStatus, NodeStatus, PeerState, RejectedStatus, RelayedBody, Role,
    SelfCheckBody, ServerSettings, TableLimit, fully_connected, quorum_of, without_reserve,
};
pub use crate::wire::command::{
    ConditionFields, IfMatch, InvalidCommand, InvalidCondition, JoinBody, RegisterBody,
};
pub use crate::wire::credential::{
    AddTokensBody, ChangedTokenBody, CredentialChangeBody, CredentialListBody,
    ListedCredentialBody, ListedTokenBody, NewTokenBody, Permissions,
};
pub use crate::wire::deletion::{DeletePrefixBody, DeletedPageBody, PrefixTarget};
pub use crate::wire::description::{DescribedLeaseBody, DescriptionBody, ParticipantBody};
pub use crate::wire::discovery::{PrometheusTargetGroup, PrometheusTargets};
pub use crate::wire::error::DecodeError;
pub use crate::wire::event::{ChangeBody, ChangesBody, HeartbeatBody, PositionBody, StateBody};
pub use crate::wire::faults::{DiskFault, Faults, LinkFault, PeerFaults};
pub use crate::wire::guard::{GuardBody, InvalidGuard};
pub use crate::wire::history::{HistoryBody, PastGrantBody};
pub use crate::wire::json::NumberText;
pub use crate::wire::lease::{
    CreateLeaseBody, KeepAliveBody, KeepAliveEachBody, KeepAliveResultBody, KeptAliveBody,
    KeptAliveEachBody, LeaseBody, LeaseInfoBody, LeaseStatusBody, LeasesBody,
};
pub use crate::wire::lookup::{
    FoundBody, LOOKUP_LEN_MAX, LookupBody, LookupResultBody, LookupResultsBody,
};
pub use crate::wire::message::{GapBody, InboxMessageBody, MessageBody, SentBody};
pub use crate::wire::outcome::{outcome_status, rejection_code};
pub use crate::wire::read::ReceivedProblem;
pub use crate::wire::semaphore::{PermitBody, SemaphoreBody};
pub use crate::wire::shared_stream::{
    ADDED_WATCHES_MAX, AddedWatchBody, StreamChangeBody, WatchNumbersBody,
};
pub use crate::wire::status::{
    CODE_TABLE, Code, CodeKind, CodeRow, FailureOutcome, REDIRECT_STATUS, format_code_table,
};
pub use crate::wire::usage::{
    ConnectionUsage, CredentialUsage, PrefixUsage, RegistryUsage, RevokedLeasesBody, UsageBody,
};
pub use crate::wire::write::Problem;

/// Writes and reads the bodies of batches.
pub mod batch {
    pub use crate::wire::batch::{
        command, commands, guarded_commands, read_command, read_results, results, split_batches,
        split_results,
    };
}

/// Decodes data that a server validated before committing it.
pub mod committed {
    pub use crate::model::committed::{decode, is_decoding};
}

/// Writes and reads the events of a watch.
pub mod event {
    pub use crate::wire::event::{data, event_name, message, read_message};
}

/// Response headers.
pub mod header {
    pub use crate::wire::header::{
        ACKS, CAUSE, CLUSTER_ID, EPOCH, HEARTBEATS, HIDDEN, INCARNATION, LARGE_META, MODE, NODE,
        PEERS, RESERVED, REVISION, ROWS, STALENESS_MS, SURE, WAIT, WHOLE, parse_share,
    };
}

/// Host names, and members that are addresses.
pub mod host {
    pub use crate::wire::host::{is_allowed, is_same_name, split_address, without_port};
}

/// Writes and reads the bodies of leases, and the cursors of their pages.
pub mod lease {
    pub use crate::model::lease::{cursor, first_after, is_after};
    pub use crate::wire::lease::{
        create, created, keep_alive, keep_alive_each, kept_alive, kept_alive_each, list,
        read_kept_alive, read_kept_alive_each, read_status, status,
    };
}

/// Parses the response to sending a message.
pub mod message {
    pub use crate::wire::message::read_sent;
}

/// Names and ids in URLs.
pub mod path {
    pub use crate::wire::path::{UnquoteError, quote, unquote, unquote_parameter};
}

/// Parses response bodies.
pub mod read {
    pub use crate::wire::read::{outcome, problem, query_result, rejection};
}

/// Entries in a compact form, for long lists.
pub mod rows {
    pub use crate::wire::rows::{CONTENT_TYPE, RowDecoder, event, write};
}

/// Server-sent events.
pub mod sse {
    pub use crate::wire::sse::{Decoder, EventTooLong, SentEvent, event};
}

/// Serialises request and response bodies.
pub mod write {
    pub use crate::wire::json::{bytes, time};
    pub use crate::wire::write::{ended, entry, groups, join, members, names, problem, register};
}
