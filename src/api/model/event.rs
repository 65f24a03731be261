//! The changes that a watch reports, and which of them it wants.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::entry::{ConflictRecord, Entry, Holder};
use super::ident::{Group, LeaseId, Name, Position, Revision, Token};

/// All that changed at one revision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeSet {
    /// `cp`: the revision, without gaps from one set to the next. `ap`: one operation of one run,
    /// or what this node had applied when a state transfer or its own view made the changes.
    pub revision: Revision,
    pub changes: Vec<Change>,
}

impl ChangeSet {
    /// Returns the changes whose subjects are wanted, if there are any: the set itself if they are
    /// all of it. The expiry of a lease stays only with a wanted entry that it has ended. One set
    /// may have many leases, and the id of another caller's lease is not for this watcher.
    pub fn part(set: &Arc<Self>, wants: impl Fn(Subject) -> bool) -> Option<Arc<Self>> {
        let has_wanted_subject = |change: &&Change| change.subject().is_some_and(&wants);
        let mut wanted = set.changes.iter().filter(has_wanted_subject).peekable();
        wanted.peek()?;
        let expired = wanted.filter_map(Change::expired_lease).collect::<BTreeSet<_>>();
        let is_wanted = |change: &&Change| match change {
            Change::LeaseExpired { lease } => expired.contains(lease),
            _ => has_wanted_subject(change),
        };
        if set.changes.iter().all(|change| is_wanted(&change)) {
            return Some(Arc::clone(set));
        }
        let changes = set.changes.iter().filter(is_wanted).cloned().collect();
        Some(Arc::new(Self { revision: set.revision.clone(), changes }))
    }
}

/// One change of what a node shows, alike in both modes. `Registered`, `Updated` and `Joined` set a
/// key to their entry, and `Ended` and `Left` delete it. `previous` is the entry before the change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// A new grant of a name. It has a `previous` entry after a takeover or handover.
    Registered {
        entry: Entry,
        previous: Option<Box<Entry>>,
    },
    /// The same grant or member with another meta or lease.
    Updated {
        entry: Entry,
        previous: Option<Box<Entry>>,
    },
    /// The end of a grant.
    Ended {
        entry: Entry,
        reason: EndReason,
    },
    Joined {
        entry: Entry,
    },
    /// The end of a membership.
    Left {
        entry: Entry,
        reason: EndReason,
    },
    /// The expiry of a lease. Its entries end in the same change set.
    LeaseExpired {
        lease: LeaseId,
    },
    /// A grant that has lost its name.
    Conflict {
        record: ConflictRecord,
    },
}

/// Why a grant ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EndReason {
    /// An unregistration or a leave.
    Given,
    /// The lease expired. In `ap` it may live on beyond a partition, and its entries may return.
    LeaseExpired,
    /// The lease was revoked.
    LeaseRevoked,
    /// A conflict, won by the grant with this token.
    Conflict { winner: Token },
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

    /// Returns the lease of an entry that has ended because this lease expired.
    pub fn expired_lease(&self) -> Option<&LeaseId> {
        match self {
            Change::Ended { entry, reason: EndReason::LeaseExpired }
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

/// One message to a watcher.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchMessage {
    pub event: WatchEvent,
    /// The position to resume from after this message: in `cp` at any node, in `ap` at the same
    /// process. None: unchanged.
    pub position: Option<Position>,
}

/// An event of a watch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchEvent {
    /// A page of the entries that exist when the watch begins.
    State(Vec<Entry>),
    /// The end of the state.
    Synced,
    /// Watchers that want all of a change set share it.
    Change(Arc<ChangeSet>),
    /// All changes up to the position were sent. `cp`: whether this node reaches a majority.
    Progress { quorum: Option<bool> },
    /// `cp`: no leader was seen for two election timeouts, so that changes may be missing.
    Stalled,
    /// `ap`: the node is sure from here on. A stream begins with this or [`Unsure`](Self::Unsure).
    Sure,
    /// `ap`: what follows may lack entries that are alive (protocol A15).
    Unsure,
    /// The history no longer has the position, or the watcher has fallen behind: read the state
    /// again. Later changes follow the position of this message.
    Resync,
    /// The reader was too slow and has lost changes. Nothing follows.
    Overflow,
}

/// The key of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Subject<'a> {
    Name(&'a Name),
    Group(&'a Group),
}

impl<'a> Subject<'a> {
    pub fn of(holder: &'a Holder) -> Self {
        match holder {
            Holder::Owner(name, _) => Subject::Name(name),
            Holder::Member(group, _) => Subject::Group(group),
        }
    }
}

/// The keys that a watch wants. An empty filter wants everything.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Filter {
    pub names: Vec<Name>,
    pub name_prefixes: Vec<String>,
    pub groups: Vec<Group>,
    pub group_prefixes: Vec<String>,
}

impl Filter {
    pub fn is_everything(&self) -> bool {
        self.names.is_empty()
            && self.name_prefixes.is_empty()
            && self.groups.is_empty()
            && self.group_prefixes.is_empty()
    }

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

    /// Returns the name, if the filter wants one name and nothing else.
    pub fn only_name(&self) -> Option<&Name> {
        let [name] = &self.names[..] else { return None };
        (self.name_prefixes.is_empty() && self.groups.is_empty() && self.group_prefixes.is_empty())
            .then_some(name)
    }

    /// Returns the wanted part of a change set, if any. See [`ChangeSet::part`].
    pub fn apply(&self, set: &Arc<ChangeSet>) -> Option<Arc<ChangeSet>> {
        if self.is_everything() {
            Some(Arc::clone(set))
        } else {
            ChangeSet::part(set, |subject| self.wants(subject))
        }
    }
}
