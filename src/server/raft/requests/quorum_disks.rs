//! Tracks how much room the disks of a quorum have. An entry commits only if a quorum can store it,
//! so that is the capacity by which the leader admits commands (protocol S4).

use std::sync::{Arc, Mutex};

use quorate_api::NodeId;

use crate::raft::election::contacts::Contacts;
use crate::raft::election::leadership::{KnownLeader, Leadership};
use crate::raft::state_machine::StateView;
use crate::raft::storage::disk_budget::{DiskBudget, DiskCapacity};

/// The disks of the voters, as far as this node knows them. Only a leader learns about the disks of
/// the others.
pub struct QuorumDisks {
    /// The commands that a quorum has disk space for, as of the last heartbeat (protocol S4).
    /// `None` if no quorum has working disks.
    quorum_capacity: Mutex<Option<DiskCapacity>>,
    own: DiskBudget,

    node: NodeId,
    view: StateView,
    leadership: Arc<Leadership>,
    contacts: Arc<Contacts>,
}

impl QuorumDisks {
    pub fn new(
        node: NodeId,
        own: DiskBudget,
        view: StateView,
        leadership: Arc<Leadership>,
        contacts: Arc<Contacts>,
    ) -> Self {
        Self { quorum_capacity: Mutex::default(), own, node, view, leadership, contacts }
    }

    /// Returns this node's disk.
    pub fn own(&self) -> &DiskBudget {
        &self.own
    }

    /// Caches the disk capacity of a quorum, so that it is not computed for each command.
    pub fn refresh(&self) {
        let capacity = self.leadership.quorum_capacity(self.own_capacity());
        *self.quorum_capacity.lock().expect("no panic while held") = capacity;

        // The followers' reports would be out of date when this node leads again.
        if !self.is_leader() {
            self.contacts.forget_capacities();
        }
    }

    /// Returns the capacity by which a leader admits commands.
    pub fn capacity_for_admission(&self) -> DiskCapacity {
        // A quorum's capacity is unknown during an outage, and for one heartbeat afterwards.
        let cached = self.quorum_capacity.lock().expect("no panic while held");
        cached.unwrap_or_else(|| self.own_capacity())
    }

    /// Returns the capacity of a quorum if this node leads, and of its own disk otherwise.
    pub fn capacity_for_status(&self) -> DiskCapacity {
        if self.is_leader() { self.capacity_for_admission() } else { self.own_capacity() }
    }

    /// Returns the voter whose disk limits the table, and that limit in bytes. A follower knows
    /// only its own disk, whereas a leader returns the disk that completes its quorum.
    pub fn limiting_disk(&self) -> (NodeId, u64) {
        let own = self.own_capacity();
        let quorum = self.capacity_for_admission();

        if self.is_leader()
            && quorum < own
            && let Some(follower) = self.find_follower_with(quorum)
        {
            return (follower, quorum.table_limit());
        }
        (self.node, own.table_limit())
    }

    /// Returns a voter that has reported exactly this capacity.
    fn find_follower_with(&self, capacity: DiskCapacity) -> Option<NodeId> {
        let voters = self.view.membership().borrow().voters();
        voters.into_iter().find(|id| self.leadership.follower_capacity(*id) == Some(capacity))
    }

    fn own_capacity(&self) -> DiskCapacity {
        self.own.state().capacity
    }

    fn is_leader(&self) -> bool {
        self.leadership.leader() == KnownLeader::ThisNode
    }
}
