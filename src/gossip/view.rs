//! A read-only copy of what a node shows after one step.
//!
//! A runtime locks the [`Core`] during a step. It can publish a [`View`] at the end of each, so
//! that lookups and lists need no lock. The maps of a view share their nodes with those of the
//! core, which copies only the nodes that it changes afterwards.

use quorate_api::{Query, QueryResult, Reply};

use crate::clock::Now;
use crate::contacts::ContactSummary;
use crate::core::Core;
use crate::crdt::queries::ShownGrants;
use crate::crdt::version_vector::{Baselines, VersionVector};
use crate::revision::{self, EventPosition};

/// The entries of a node at the end of one step, with the facts that a response reports about them.
pub struct View {
    grants: ShownGrants,
    version: VersionVector,
    baselines: Baselines,
    /// The position of a watch that begins with these entries, if there is one.
    position: Option<EventPosition>,
    contacts: ContactSummary,
    /// True if the node had finished starting. Do not use the entries otherwise.
    pub is_serving: bool,
}

impl View {
    /// Copies what a core shows. The time that this takes does not depend on the number of entries.
    pub fn of(core: &Core) -> Self {
        Self {
            grants: ShownGrants::of(&core.map().grants),
            version: core.version().clone(),
            baselines: core.map().closed.clone(),
            position: core.position().of_entries(core.map()),
            contacts: core.contacts().summary(),
            is_serving: core.is_serving(),
        }
    }

    /// Evaluates a query for names or groups like [`Core::query`]. A view has no timers, so a
    /// query for leases finds none.
    pub fn query(&self, query: &Query, include_hidden: bool) -> QueryResult {
        self.grants.query(query, include_hidden)
    }

    /// Adds the revision and the provenance to what was read from this view. A view becomes unsure
    /// by itself if the node has made no step for too long.
    pub fn reply<T>(&self, value: T, now: Now) -> Reply<T> {
        let applied = self.version.revision(&self.baselines);
        Reply {
            value,
            revision: revision::for_response(applied, self.position),
            provenance: self.contacts.provenance(now),
        }
    }

    /// Returns whether these entries reflect all operations of a revision's version vector.
    pub fn has_applied(&self, wanted: &VersionVector) -> bool {
        self.baselines.first_missing(&self.version, wanted).is_none()
    }
}
