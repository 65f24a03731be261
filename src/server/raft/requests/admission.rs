//! Admission control at the leader. Before it proposes a log command, the leader checks the cluster
//! version, and that there is space in the backlog, in memory and on the disks of a quorum.

use openraft::async_runtime::WatchReceiver;
use quorate_api::{Action, FailureReason, NodeId};
use tokio::time::{Instant, sleep};

use super::forward::NOT_LEADER;
use crate::limits::{
    BACKLOG_BYTES_MAX, Growth, ProposalPermit, Reservation, TableLimits, TableUsage,
};
use crate::net::identity::PROTOCOL_VERSION_MIN;
use crate::raft::election::leadership::KnownLeader;
use crate::raft::registry::RaftRegistry;
use crate::raft::storage::disk_budget::DiskCapacity;
use crate::raft::storage::log::cache::ENTRY_OVERHEAD_BYTES;
use crate::raft::table::GROWTH_FACTOR_MAX;
use crate::raft::types::{LOG_COMMAND_LEN_MAX, Proposal, version_of};
use crate::registry::CommandFailure;

const _: () = assert!(LOG_COMMAND_LEN_MAX <= BACKLOG_BYTES_MAX);

impl RaftRegistry {
    /// Admits a proposal to the log, or rejects it as not applied.
    pub(crate) async fn admit_to_log(
        &self,
        proposal: &Proposal,
        deadline: Instant,
    ) -> Result<ProposalPermit, CommandFailure> {
        let reserved = self.reserve_room(proposal)?;
        let bytes = proposal.bytes().len() + ENTRY_OVERHEAD_BYTES;
        match self.backlog.try_reserve(bytes, proposal.is_large()) {
            Some(permit) if self.disk.may_append() => return Ok((permit, reserved)),
            Some(_) | None => drop(reserved),
        }
        let term = self.leadership.current().1;
        let time_limit = deadline.saturating_duration_since(Instant::now()) / 2;
        let reserving = async {
            let permit = self.backlog.reserve(bytes, proposal.is_large()).await;
            self.disk.wait_to_append().await;
            permit
        };
        let waiting = Box::pin(async {
            tokio::select! {
                biased;
                () = self.leadership.replaced(term) => Err(NOT_LEADER),
                permit = reserving => Ok(permit),
                () = sleep(time_limit) => {
                    Err(CommandFailure::NotApplied(FailureReason::Overloaded))
                }
            }
        });
        let permit = waiting.await;
        // The table may have grown meanwhile, or a disk may have filled up.
        let reserved = self.reserve_room(proposal)?;
        Ok((permit?, reserved))
    }

    /// Caches the disk capacity of a quorum, so that it is not computed for each command.
    pub(crate) fn refresh_quorum_capacity(&self) {
        let capacity = self.leadership.quorum_capacity(self.disk.state().capacity);
        *self.quorum_capacity.lock().expect("no panic while held") = capacity;
        if self.leadership.leader() != KnownLeader::ThisNode {
            // The followers' reports would be out of date when this node leads again.
            self.contacts.forget_capacities();
        }
    }

    fn disk_capacity(&self) -> DiskCapacity {
        // A quorum's capacity is unknown during an outage, and for one heartbeat afterwards.
        self.quorum_capacity
            .lock()
            .expect("no panic while held")
            .unwrap_or_else(|| self.disk.state().capacity)
    }

    /// Returns the voter whose disk limits the table, and that limit in bytes. A follower knows
    /// only its own disk, whereas a leader returns the disk that completes its quorum.
    pub(crate) fn limiting_disk(&self) -> (NodeId, u64) {
        let own = self.disk.state().capacity;
        let leads = self.leadership.leader() == KnownLeader::ThisNode;
        let needed = Some(self.disk_capacity()).filter(|needed| leads && *needed < own);
        let voters = self.view.membership().borrow().voters();
        let follower = needed.and_then(|needed| {
            let is_needed = |id: &NodeId| self.leadership.follower_capacity(*id) == Some(needed);
            Some((voters.into_iter().find(is_needed)?, needed))
        });
        let (node, capacity) = follower.unwrap_or((self.node, own));
        (node, capacity.table_limit())
    }

    /// Returns the usage of the table, and its limits as far as this node knows them.
    pub(crate) fn table_usage(&self) -> (TableUsage, TableLimits) {
        // Only a leader knows the disks of the others.
        let leads = self.leadership.leader() == KnownLeader::ThisNode;
        let disk = if leads { self.disk_capacity() } else { self.disk.state().capacity };
        (self.view.now().table.usage(), disk.restrict(TableLimits::of_memory(self.budget.table())))
    }

    /// Reports the table's usage to admission control, once this node has recovered its data after
    /// a restart.
    pub(crate) fn observe_usage(&self, tenants: usize) {
        if self.is_recovered(&self.view.now()) && self.leadership.staleness().is_some() {
            let (usage, limits) = self.table_usage();
            self.admission.observe(&usage, limits, tenants);
        }
    }

    /// Rejects a log command that does not fit in memory, or on the disks of a quorum. Only the
    /// leader checks this, before it proposes the log command, so replicas never diverge (protocol
    /// M2 and S4).
    fn reserve_room(&self, proposal: &Proposal) -> Result<Option<Reservation>, CommandFailure> {
        let table = &self.view.now().table;
        let capacity = self.disk_capacity();
        let limits = capacity.restrict(TableLimits::of_memory(self.budget.table()));
        // The log command need not be decoded if not even a whole backlog could reach the reserve.
        if table.bytes() + GROWTH_FACTOR_MAX * BACKLOG_BYTES_MAX < limits.unreserved() {
            return Ok(None);
        }
        let log_command = proposal
            .decode()
            .map_err(|error| CommandFailure::NotApplied(FailureReason::Internal(error)))?;
        let actions = log_command.commands().iter().map(|command| &command.action);
        let reserved = match capacity {
            DiskCapacity::Deletes if actions.clone().all(is_delete) => Ok(None),
            DiskCapacity::Full | DiskCapacity::Deletes => Err(FailureReason::Full),
            DiskCapacity::Table(_) => {
                let growth = Growth::of(actions, log_command.credential(), table);
                self.admission.reserve(growth, limits, || self.view.now().table.usage()).map(Some)
            }
        };
        reserved.map_err(CommandFailure::NotApplied)
    }

    /// Rejects a log command that some member may be unable to apply (protocol V2).
    pub(crate) fn check_version(&self, proposal: &Proposal) -> Result<(), CommandFailure> {
        // Use the latest membership in the log: a new leader may not have applied the upgrade yet.
        let allowed =
            || version_of(self.raft.server_metrics().borrow_watched().membership_config.nodes());
        if proposal.version() > PROTOCOL_VERSION_MIN && proposal.version() > allowed() {
            let reason =
                "this command needs a higher cluster version: run `quorate cluster upgrade`";
            return Err(CommandFailure::NotApplied(FailureReason::Internal(reason.to_owned())));
        }
        Ok(())
    }
}

fn is_delete(action: &Action) -> bool {
    match action {
        Action::Unregister { .. } | Action::Leave { .. } | Action::RevokeLease { .. } => true,
        Action::Register { .. } | Action::Join { .. } | Action::CreateLease { .. } => false,
    }
}
