//! The events that a watch reports, and the filters that select them.
//!
//! A watch is a stream with which a client keeps its own copy of some entries current. Each
//! [`WatchMessage`] carries a [`WatchEvent`]. A typical stream is:
//!
//! ```text
//! State, State   the existing entries in pages, if the client asked for them
//! Synced         the copy is complete
//! Change         revision 7: w2 joined the group staff
//! Change         revision 8: a lease expired, and with it w2 left staff
//! Progress       nothing else has changed so far
//! ```
//!
//! All [`Change`]s of one revision form a [`ChangeSet`]. A watcher receives the part of each set
//! that matches its [`Filter`].
//!
//! Each server derives events from its own state, and neither stores them nor sends them to peers.
//! Their JSON is in `wire/event.rs`.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::entry::{ConflictRecord, Entry, Holder};
use super::history::{EndCause, PastReason};
use super::ident::{Group, LeaseId, Name};
use super::token::{Position, Revision, Token};

/// One message to a watcher.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchMessage {
    /// A change, a page of the initial state, or a notice about the stream.
    pub event: WatchEvent,
    /// The position to resume from after this message, or `None` if it is unchanged. A position is
    /// valid at any server in `cp`, and only at the same process in `ap`.
    pub position: Option<Position>,
}

/// An event of a watch.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "each variant describes its fields")]
pub enum WatchEvent {
    /// A page of the entries that exist when the watch begins.
    State(Vec<Entry>),
    /// The initial state is complete.
    Synced,
    /// The changes of one revision or transaction. Watchers that want the whole set share it.
    Change(Arc<ChangeSet>),
    /// All changes up to the position have been sent. In `cp`, `quorum` says whether this node can
    /// reach a majority.
    Progress { quorum: Option<bool> },
    /// `cp`: the node has lost contact with the leader or cannot keep up, so changes may be missing
    /// (protocol C10).
    Stalled,
    /// `ap`: from here on, the node is sure that it knows all live entries. A stream begins with
    /// this event or with [`Unsure`](Self::Unsure).
    Sure,
    /// `ap`: the following events may omit live entries (protocol A15).
    Unsure,
    /// The server no longer has the changes that follow the requested position. The client must
    /// read the state again. The stream continues from the position of this message.
    Resync,
    /// The watcher was too slow and has missed changes. This is the last event of the stream.
    Overflow,
}

/// All changes of one revision. A watcher gets those of a transaction as one set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangeSet {
    /// In `cp`, the revision after the last change. In `ap`, the id of the operation that caused
    /// the changes. Some `ap` changes have no single operation, for example those that result from
    /// copying a peer's state. Their revision stands for all operations that the node had applied
    /// at the time.
    pub revision: Revision,
    /// The changes, in the order in which to apply them.
    pub changes: Vec<Change>,
}

impl ChangeSet {
    /// Returns the changes whose subjects match `wants`, or `None` if there are none. If all
    /// changes match, the set is shared instead of copied.
    ///
    /// The expiry of a lease is included only if it deleted a matching entry. One set may contain
    /// the expiries of many leases, and a watcher must not learn the ids of unrelated leases.
    pub fn part(set: &Arc<Self>, wants: impl Fn(Subject) -> bool) -> Option<Arc<Self>> {
        let has_wanted_subject = |change: &Change| change.subject().is_some_and(&wants);
        let mut matching =
            set.changes.iter().filter(|change| has_wanted_subject(change)).peekable();

        // Without a matching change, the watcher gets nothing from this revision.
        matching.peek()?;

        // The expiry of a lease has no subject. It is visible if the lease had a matching entry.
        let visible_leases: BTreeSet<_> = matching.filter_map(Change::expired_lease).collect();
        let is_visible = |change: &Change| match change {
            Change::LeaseExpired { lease } => visible_leases.contains(lease),
            _ => has_wanted_subject(change),
        };

        if set.changes.iter().all(is_visible) {
            return Some(Arc::clone(set));
        }

        let changes = set.changes.iter().filter(|change| is_visible(change)).cloned().collect();
        Some(Arc::new(Self { revision: set.revision.clone(), changes }))
    }
}

/// One change to a node's visible state. Both modes use the same changes. `Registered`, `Updated`
/// and `Joined` set a key to their entry, and `Ended` and `Left` delete it. `previous` is the entry
/// before the change.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "each variant describes its fields")]
pub enum Change {
    /// A new grant of a name. It has a `previous` entry after a takeover or handover.
    Registered { entry: Entry, previous: Option<Box<Entry>> },
    /// An existing grant or member has new metadata or a new lease.
    Updated { entry: Entry, previous: Option<Box<Entry>> },
    /// A name's grant was deleted. It has a `cause` if its [history](crate::NameHistory) has it.
    Ended { entry: Entry, reason: EndReason, cause: Option<Box<EndCause>> },
    /// A member joined a group.
    Joined { entry: Entry },
    /// A membership was deleted.
    Left { entry: Entry, reason: EndReason },
    /// A lease expired. Its entries are deleted in the same change set, unless it lingers.
    LeaseExpired { lease: LeaseId },
    /// A grant lost its name in a conflict.
    Conflict { record: ConflictRecord },
}

/// The reason why a grant was deleted.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "each variant describes its fields")]
pub enum EndReason {
    /// A client unregistered the name or left the group.
    Given,
    /// The lease expired. In `ap` it may still be alive on the other side of a partition, so its
    /// entries may reappear.
    LeaseExpired,
    /// The lease was revoked.
    LeaseRevoked,
    /// The grant lost a conflict to the grant with this fencing token.
    Conflict { winner: Token },
}

impl EndReason {
    /// Returns the reason as a history records it. A conflict exists only in `ap`, which has none.
    pub fn in_history(&self) -> Option<PastReason> {
        match self {
            Self::Given => Some(PastReason::Unregistered),
            Self::LeaseRevoked => Some(PastReason::LeaseRevoked),
            Self::LeaseExpired => Some(PastReason::LeaseExpired),
            Self::Conflict { .. } => None,
        }
    }
}

impl Change {
    /// Returns the entry that changed. A conflict and the expiry of a lease have none.
    pub fn entry(&self) -> Option<&Entry> {
        match self {
            Change::Registered { entry, .. }
            | Change::Updated { entry, .. }
            | Change::Ended { entry, .. }
            | Change::Joined { entry }
            | Change::Left { entry, .. } => Some(entry),
            Change::Conflict { .. } | Change::LeaseExpired { .. } => None,
        }
    }

    /// Omits the large metadata of the change's entries.
    pub fn omit_large_meta(&mut self) {
        match self {
            Change::Registered { entry, previous } | Change::Updated { entry, previous } => {
                entry.meta.omit_if_large();
                previous.iter_mut().for_each(|previous| previous.meta.omit_if_large());
            }
            Change::Ended { entry, .. } => entry.meta.omit_if_large(),
            // Only names have large metadata.
            _ => {}
        }
    }

    /// Returns the entry's lease, if the entry was deleted because that lease expired.
    pub fn expired_lease(&self) -> Option<&LeaseId> {
        match self {
            Change::Ended { entry, reason: EndReason::LeaseExpired, .. }
            | Change::Left { entry, reason: EndReason::LeaseExpired } => entry.lease.as_ref(),
            _ => None,
        }
    }

    /// Returns the key that changed. The expiry of a lease has none.
    pub fn subject(&self) -> Option<Subject<'_>> {
        match self {
            Change::Conflict { record } => Some(Subject::Name(&record.name)),
            other => other.entry().map(|entry| Subject::of(&entry.holder)),
        }
    }
}

/// The name or group that a change is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Subject<'a> {
    /// The key of a registration.
    Name(&'a Name),
    /// The key that all members of a group share.
    Group(&'a Group),
}

impl<'a> Subject<'a> {
    /// Returns the holder's name or group.
    pub fn of(holder: &'a Holder) -> Self {
        match holder {
            Holder::Owner(name, _) => Subject::Name(name),
            Holder::Member(group, _) => Subject::Group(group),
        }
    }
}

/// Maximum number of names, groups and prefixes in a filter. Every event is compared with all of
/// them.
pub const FILTER_LEN_MAX: usize = 256;

/// The keys that a watch selects. An empty filter matches everything.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Filter {
    /// Names that must match exactly.
    pub names: Vec<Name>,
    /// Prefixes of names. The empty prefix matches all names.
    pub name_prefixes: Vec<String>,
    /// Groups that must match exactly.
    pub groups: Vec<Group>,
    /// Prefixes of groups. The empty prefix matches all groups.
    pub group_prefixes: Vec<String>,
}

impl Filter {
    /// Returns whether the filter is empty, and so matches every key.
    pub fn is_everything(&self) -> bool {
        self.names.is_empty()
            && self.name_prefixes.is_empty()
            && self.groups.is_empty()
            && self.group_prefixes.is_empty()
    }

    /// Returns whether the filter matches this name or group.
    pub fn wants(&self, subject: Subject) -> bool {
        if self.is_everything() {
            return true;
        }

        match subject {
            Subject::Name(name) => {
                self.names.contains(name)
                    || self.name_prefixes.iter().any(|prefix| name.as_str().starts_with(prefix))
            }
            Subject::Group(group) => {
                self.groups.contains(group)
                    || self.group_prefixes.iter().any(|prefix| group.as_str().starts_with(prefix))
            }
        }
    }

    /// Returns the name, if the filter matches exactly one name and nothing else.
    pub fn only_name(&self) -> Option<&Name> {
        let [name] = &self.names[..] else { return None };
        let matches_nothing_else = self.name_prefixes.is_empty()
            && self.groups.is_empty()
            && self.group_prefixes.is_empty();
        if matches_nothing_else { Some(name) } else { None }
    }

    /// Returns the matching part of a change set, if any. See [`ChangeSet::part`].
    pub fn apply(&self, set: &Arc<ChangeSet>) -> Option<Arc<ChangeSet>> {
        if self.is_everything() {
            Some(Arc::clone(set))
        } else {
            ChangeSet::part(set, |subject| self.wants(subject))
        }
    }
}
