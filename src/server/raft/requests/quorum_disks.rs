//! Tracks how much space the disks of a quorum have (protocol S4).
//!
//! An entry commits only if a quorum can store it. One full disk therefore need not stop the
//! cluster, but the leader must reject the commands that no quorum has space for.
//!
//! Each follower reports a [`DiskCapacity`] to the leader, which says what its disk can still take.
//! From least to most, that is `Full` (nothing), `Deletes` (only deletes), or `Table(n)` (anything,
//! until the table has `n` bytes). The capacity of a quorum is the greatest one that a majority of
//! the voters has:
//!
//! | node 1 (leader) | node 2        | node 3 | quorum        | limiting disk |
//! |-----------------|---------------|--------|---------------|---------------|
//! | `Table(8 GB)`   | `Table(2 GB)` | `Full` | `Table(2 GB)` | node 2        |

use std::sync::{Arc, Mutex};

use quorate_api::NodeId;

use crate::raft::election::contacts::Contacts;
use crate::raft::election::leadership::{KnownLeader, Leadership};
use crate::raft::state_machine::StateView;
use crate::raft::storage::disk_budget::{DiskBudget, DiskCapacity};

/// The disks of the voters, as far as this node knows them. Only a leader learns about the disks of
/// the others.
pub struct QuorumDisks {
    /// The capacity of a quorum at the last [`refresh`](Self::refresh). `None` if too few voters
    /// were responding with a working disk.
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

    /// Recomputes the capacity of a quorum, so that commands can use a cached value. On a node that
    /// does not lead, also discards the followers' reports. The election driver calls this at least
    /// once per heartbeat interval.
    pub fn refresh(&self) {
        let capacity = self.leadership.quorum_capacity(self.own_capacity());
        *self.quorum_capacity.lock().expect("no panic while held") = capacity;

        // The followers' reports would be out of date when this node leads again.
        if !self.is_leader() {
            self.contacts.forget_capacities();
        }
    }

    /// Returns the capacity by which a leader admits commands, which is normally that of a quorum.
    pub fn capacity_for_admission(&self) -> DiskCapacity {
        // Without a quorum, and until the next refresh after it is back, the only disk that this
        // node knows enough about is its own.
        let cached = self.quorum_capacity.lock().expect("no panic while held");
        cached.unwrap_or_else(|| self.own_capacity())
    }

    /// Returns the capacity behind the table limits that this node reports: that of a quorum if the
    /// node leads, and that of its own disk otherwise.
    pub fn capacity_for_status(&self) -> DiskCapacity {
        if self.is_leader() { self.capacity_for_admission() } else { self.own_capacity() }
    }

    /// Returns the node whose disk limits the table, and that limit in bytes. If this node leads
    /// and the quorum's capacity is below its own, that is the follower with the quorum's capacity.
    /// Otherwise it is this node.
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
