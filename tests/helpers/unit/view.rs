//! A watcher's view of the registry, reconstructed only from watch events.

use std::collections::BTreeMap;

use quorate_api::{Change, EndReason, Entry, Group, Holder, Member, Name};

/// The key under which a watcher stores an entry.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ViewKey {
    Name(Name),
    Member(Group, Member),
}

impl ViewKey {
    fn of(holder: &Holder) -> Self {
        match holder {
            Holder::Owner(name, _) => Self::Name(name.clone()),
            Holder::Member(group, member) => Self::Member(group.clone(), member.clone()),
        }
    }
}

/// The entries that a watcher has.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct View(pub BTreeMap<ViewKey, Entry>);

impl FromIterator<Entry> for View {
    fn from_iter<I: IntoIterator<Item = Entry>>(entries: I) -> Self {
        Self(entries.into_iter().map(|entry| (ViewKey::of(&entry.holder), entry)).collect())
    }
}

impl View {
    /// Applies a change. Fails if the change's previous state does not match this view.
    pub fn apply(&mut self, change: &Change) -> Result<(), String> {
        let (entry, before, after) = match change {
            Change::Registered { entry, previous } => (entry, previous.as_deref(), Some(entry)),
            Change::Updated { entry, previous } => {
                (entry, previous.as_deref().or(Some(entry)), Some(entry))
            }
            Change::Joined { entry } => (entry, None, Some(entry)),
            Change::Ended { entry, .. } | Change::Left { entry, .. } => (entry, Some(entry), None),
            Change::LeaseExpired { .. } | Change::Conflict { .. } => return Ok(()),
        };
        let key = ViewKey::of(&entry.holder);
        let had = match after {
            Some(after) => self.0.insert(key, after.clone()),
            None => self.0.remove(&key),
        };
        if had.as_ref() == before && before != after {
            Ok(())
        } else {
            Err(format!("it had {had:?} at {change:?}"))
        }
    }

    pub fn compare(&self, shown: &Self) -> Result<(), String> {
        let Some(key) =
            self.0.keys().chain(shown.0.keys()).find(|key| self.0.get(key) != shown.0.get(key))
        else {
            return Ok(());
        };
        Err(format!("it has {:?}, and its node shows {:?}", self.0.get(key), shown.0.get(key)))
    }
}

/// Returns the kind of a change with its reason, in the words of the API.
pub fn kind(change: &Change) -> String {
    let error = |reason: &EndReason| match reason {
        EndReason::Given => "given",
        EndReason::LeaseExpired => "lease_expired",
        EndReason::LeaseRevoked => "lease_revoked",
        EndReason::Conflict { .. } => "conflict",
    };
    match change {
        Change::Registered { previous: None, .. } => "registered".to_owned(),
        Change::Registered { previous: Some(_), .. } => "registered with previous".to_owned(),
        Change::Updated { .. } => "updated".to_owned(),
        Change::Ended { reason, .. } => format!("ended {}", error(reason)),
        Change::Joined { .. } => "joined".to_owned(),
        Change::Left { reason, .. } => format!("left {}", error(reason)),
        Change::LeaseExpired { .. } => "lease_expired".to_owned(),
        Change::Conflict { .. } => "conflict".to_owned(),
    }
}
