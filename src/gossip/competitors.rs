//! Remembers who got a name while a registration was waiting for it (protocol A16).
//!
//! Before a node grants a free name, it asks the name's *arbiter*, a node that reserves the name
//! for one registration at a time and defers the others. A registration that has no reservation by
//! its deadline normally assumes that the arbiter has failed, and takes the name anyway.
//!
//! That is wrong for a busy name. Suppose that clients of node 1 each hold a lock for less than a
//! round trip. Each grant then reaches node 2 together with its removal, so the name always looks
//! free there, although the arbiter keeps deferring Bob's registration. Node 2 therefore records
//! the grants that pass by. If there was one, it rejects Bob's registration at the deadline, and
//! names that grant as the reason.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_api::{Holder, Name, Owner};

use crate::crdt::operation::Grant;

/// The deferred registrations at this node, each with the latest grant that it has lost to.
///
/// A registration is removed when its request ends, and a name together with its last registration.
/// The memory is therefore bounded by the requests in progress.
#[derive(Debug, Default)]
pub struct Competitors {
    /// For each name, the registrations by the id of their inquiry (their request to the arbiter).
    by_name: BTreeMap<Name, BTreeMap<u64, WaitingRegistration>>,
}

#[derive(Debug)]
struct WaitingRegistration {
    owner: Owner,
    /// The latest grant of the name to another owner, which may have been removed since.
    lost_to: Option<Arc<Grant>>,
}

impl Competitors {
    #[cfg(feature = "injected-bugs")]
    pub fn is_empty(&self) -> bool {
        self.by_name.is_empty()
    }

    /// Begins to record the grants of a name to other owners.
    pub fn watch(&mut self, name: &Name, inquiry: u64, owner: &Owner) {
        let registration = WaitingRegistration { owner: owner.clone(), lost_to: None };
        self.by_name.entry(name.clone()).or_default().insert(inquiry, registration);
    }

    /// Stops recording, and returns the latest grant to another owner.
    pub fn unwatch(&mut self, name: &Name, inquiry: u64) -> Option<Arc<Grant>> {
        let waiting = self.by_name.get_mut(name)?;
        let registration = waiting.remove(&inquiry);

        if waiting.is_empty() {
            self.by_name.remove(name);
        }
        registration?.lost_to
    }

    /// Records a grant that has just been applied.
    pub fn note_grant(&mut self, grant: &Arc<Grant>) {
        let Holder::Owner(name, owner) = &grant.holder else { return };
        let Some(waiting) = self.by_name.get_mut(name) else { return };

        // A grant to the same owner may be the client's own (protocol A7).
        for registration in waiting.values_mut().filter(|registration| registration.owner != *owner)
        {
            registration.lost_to = Some(grant.clone());
        }
    }
}
