//! Admission control: decides whether the leader proposes a command.
//!
//! Once a command is committed, every node has to store and apply it. The leader is therefore the
//! last place where a lack of resources can reject the command. It checks:
//!
//! | resource         | meaning                                   | if it is exhausted      |
//! |------------------|-------------------------------------------|-------------------------|
//! | forwarded permit | peers' requests in progress               | `Overloaded`            |
//! | table space      | memory, and the disks of a quorum         | `Full`                  |
//! | backlog          | bytes that are proposed but not applied   | wait, then `Overloaded` |
//! | log space        | the log's share of the leader's own disk  | wait, then `Overloaded` |
//!
//! It also rejects a command that needs a higher version than the cluster has. On any node, this
//! file reports the table's usage and limits.

use std::sync::Arc;

use openraft::async_runtime::WatchReceiver;
use quorate_api::{Action, FailureReason};
use quorate_table::{Dependence, GROWTH_FACTOR_MAX, LOG_COMMAND_LEN_MAX, Proposal};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep};

use super::forward::{ForwardRequest, NOT_LEADER};
use super::quorum_disks::QuorumDisks;
use crate::limits::{
    BACKLOG_BYTES_MAX, Backlog, Budget, ProposalPermit, Reservation, TableAdmission, TableLimits,
    TableUsage,
};
use crate::net::identity::PROTOCOL_VERSION_MIN;
use crate::raft::election::leadership::Leadership;
use crate::raft::state_machine::{Raft, StateView};
use crate::raft::storage::disk_budget::DiskCapacity;
use crate::raft::storage::log::cache::ENTRY_OVERHEAD_BYTES;
use crate::raft::types::version_of;
use crate::registry::CommandFailure;

/// The number of permits for forwarded requests in progress, in case a peer ignores the limits on
/// its clients.
const FORWARDED_PERMITS: usize = 16 * 1024;
/// A forwarded request takes one permit, and another one for each time that it has this many bytes.
const BYTES_PER_PERMIT: usize = 4 * 1024;

// Otherwise the largest command would wait for the backlog forever.
const _: () = assert!(LOG_COMMAND_LEN_MAX <= BACKLOG_BYTES_MAX);

/// The part of a node that admits commands to the log.
///
/// - A command holds its [`ProposalPermit`] until its log entry is applied or discarded. Otherwise
///   clients that time out and write again could grow the log without limit (protocol C17).
/// - A command holds no table space while it waits for the backlog, because other commands could
///   use that space meanwhile.
/// - Every rejection happens before the command is proposed, so it is certainly not applied.
pub struct CommandAdmission {
    /// Permits for the commands and keep-alives that peers have forwarded.
    forwarded: Semaphore,
    /// The bytes that are proposed but not yet applied.
    backlog: Backlog,
    /// The space that is set aside for those commands while the table is nearly full.
    table: TableAdmission,
    memory: Budget,
    disks: Arc<QuorumDisks>,

    raft: Raft,
    view: StateView,
    leadership: Arc<Leadership>,
}

impl CommandAdmission {
    pub fn new(
        raft: Raft,
        view: StateView,
        leadership: Arc<Leadership>,
        memory: Budget,
        disks: Arc<QuorumDisks>,
    ) -> Self {
        Self {
            forwarded: Semaphore::new(FORWARDED_PERMITS),
            backlog: Backlog::default(),
            table: TableAdmission::default(),
            memory,
            disks,
            raft,
            view,
            leadership,
        }
    }

    /// Admits a request that a peer has forwarded. Commands and keep-alives get a permit, which the
    /// caller holds until it has the response.
    pub fn admit_forwarded(
        &self,
        request: &ForwardRequest,
    ) -> Result<Option<SemaphorePermit<'_>>, CommandFailure> {
        let len = match request {
            ForwardRequest::Command { proposal } => {
                proposal.check_forwarded().map_err(rejected)?;
                proposal.bytes().len()
            }
            ForwardRequest::KeepAlive(_) => 0,
            ForwardRequest::TransferLead { .. }
            | ForwardRequest::ReadIndex
            | ForwardRequest::Lease(_) => return Ok(None),
        };

        let permits = 1 + (len / BYTES_PER_PERMIT) as u32;
        match self.forwarded.try_acquire_many(permits) {
            Ok(permit) => Ok(Some(permit)),
            Err(_) => Err(CommandFailure::NotApplied(FailureReason::Overloaded)),
        }
    }

    /// Admits a proposal to the log, or rejects it as not applied.
    pub async fn admit_to_log(
        &self,
        proposal: &Proposal,
        deadline: Instant,
    ) -> Result<ProposalPermit, CommandFailure> {
        check_version(&self.raft, proposal)?;

        // A write that must be alone takes the whole backlog. It queues as a large one, so that a
        // small command waits behind at most one of them.
        let dependence = proposal.dependence();
        let (bytes, is_large) = if self.must_be_alone(dependence) {
            (BACKLOG_BYTES_MAX, true)
        } else {
            (proposal.bytes().len() + ENTRY_OVERHEAD_BYTES, proposal.is_large())
        };

        // Usually there is space everywhere, and the command does not wait.
        let permit = self.backlog.try_reserve(bytes, is_large);
        let table_space = self.reserve_table_space(proposal, dependence)?;
        match permit {
            Some(permit) if self.disks.own().may_append() => return Ok((permit, table_space)),
            permit => drop((permit, table_space)),
        }

        // The backlog is full, or the log has to be purged first. The command waits for up to half
        // of its time (protocol C17), unless there is a new leader that can take it.
        let (_, term) = self.leadership.current();
        let time_limit = deadline.saturating_duration_since(Instant::now()) / 2;
        let backlog_space = async {
            let permit = self.backlog.reserve(bytes, is_large).await;
            self.disks.own().wait_to_append().await;
            permit
        };
        let waiting = Box::pin(async {
            tokio::select! {
                biased;
                () = self.leadership.wait_until_replaced(term) => Err(NOT_LEADER),
                permit = backlog_space => Ok(permit),
                () = sleep(time_limit) => {
                    Err(CommandFailure::NotApplied(FailureReason::Overloaded))
                }
            }
        });
        let permit = waiting.await;

        // The table may have grown meanwhile, or a disk may have filled up.
        let table_space = self.reserve_table_space(proposal, dependence)?;
        Ok((permit?, table_space))
    }

    /// Returns whether a write has to be the only one in flight, because the others could change
    /// the data from which its growth is foreseen (protocol M2).
    fn must_be_alone(&self, dependence: Dependence) -> bool {
        match dependence {
            Dependence::None => false,
            // Below their limit, a race adds to the entries without a lease only what another
            // account has been granted. At the limit, a client could repeat that race forever.
            Dependence::Moves => {
                let limits = self.table_limits(self.disks.capacity_for_admission());
                self.view.now().table.usage().unleased() >= limits.unreserved()
            }
            Dependence::Copies => true,
        }
    }

    /// Sets aside the space by which a log command may grow the table, or rejects the command if it
    /// does not fit in memory or on the disks of a quorum. Returns `None` if no reservation is
    /// needed.
    ///
    /// Only the leader checks this, before it proposes the log command, so replicas never diverge
    /// (protocol M2 and S4).
    fn reserve_table_space(
        &self,
        proposal: &Proposal,
        dependence: Dependence,
    ) -> Result<Option<Reservation>, CommandFailure> {
        let table = &self.view.now().table;
        let capacity = self.disks.capacity_for_admission();
        let limits = self.table_limits(capacity);

        // Only the last fifth of the table is rationed. If even a whole backlog of commands could
        // not grow the table that far, there is no need to decode this one.
        let backlog_growth_max = GROWTH_FACTOR_MAX * BACKLOG_BYTES_MAX;
        let is_far_from_full = table.charged_bytes() + backlog_growth_max < limits.unreserved();
        if is_far_from_full && dependence == Dependence::None {
            return Ok(None);
        }

        let log_command = proposal.decode().map_err(rejected)?;
        let mut actions = log_command.commands().map(|command| &command.action);
        let table_space = match capacity {
            // Deleting is how clients free space on a nearly full disk.
            DiskCapacity::Deletes if actions.all(is_delete) => Ok(None),
            DiskCapacity::Full | DiskCapacity::Deletes => Err(FailureReason::Full),
            DiskCapacity::Table(_) => {
                // A proposal has one write until it is merged.
                let write = log_command.writes().first();
                let growth = write.map(|write| table.growth(write)).unwrap_or_default();
                let borrower = write.and_then(|write| table.leased_account(write));
                let usage = || self.view.now().table.usage();
                self.table.reserve(growth, borrower, limits, usage).map(Some)
            }
        };
        table_space.map_err(CommandFailure::NotApplied)
    }

    /// Returns the limits that the memory budget and a disk of this capacity set for the table.
    fn table_limits(&self, disk: DiskCapacity) -> TableLimits {
        disk.restrict(TableLimits::of_memory(self.memory.table()))
    }

    /// Returns the usage of the table, and its limits as far as this node knows them.
    pub fn table_usage(&self) -> (TableUsage, TableLimits) {
        let disk = self.disks.capacity_for_status();
        (self.view.now().table.usage(), self.table_limits(disk))
    }

    /// Updates the [`TableAdmission`], which shares a nearly full table among this many tenants.
    /// Call this a few times a second.
    pub fn observe_usage(&self, tenants: usize) {
        let (usage, limits) = self.table_usage();
        self.table.observe(&usage, limits, tenants);
    }

    pub fn disks(&self) -> &QuorumDisks {
        &self.disks
    }
}

/// Gauges for the simulation.
#[cfg(any(test, feature = "injected-bugs"))]
impl CommandAdmission {
    /// Returns the reserved bytes of the whole backlog, and of its part for large commands.
    pub fn backlog_bytes(&self) -> (usize, usize) {
        self.backlog.reserved()
    }

    pub fn reserved_bytes(&self) -> usize {
        self.table.reserved_bytes()
    }

    pub fn forwarded_permits(&self) -> usize {
        FORWARDED_PERMITS - self.forwarded.available_permits()
    }
}

/// Rejects a log command that some member may be unable to apply (protocol V2).
pub fn check_version(raft: &Raft, proposal: &Proposal) -> Result<(), CommandFailure> {
    // A follower of an older release has yet to apply the upgrade, after which a retry succeeds.
    if proposal.version() < PROTOCOL_VERSION_MIN {
        return Err(CommandFailure::NotApplied(FailureReason::NoLeader));
    }

    // Use the latest membership in the log: a new leader may not have applied the upgrade yet.
    let allowed = version_of(raft.server_metrics().borrow_watched().membership_config.nodes());
    if proposal.version() > allowed {
        let reason = "this command needs a higher cluster version: run `quorate cluster upgrade`";
        return Err(rejected(reason));
    }
    Ok(())
}

/// Returns the failure for a command that is invalid, and was therefore not proposed.
pub fn rejected(reason: impl Into<String>) -> CommandFailure {
    CommandFailure::NotApplied(FailureReason::Internal(reason.into()))
}

fn is_delete(action: &Action) -> bool {
    match action {
        Action::Unregister { .. } | Action::Leave { .. } | Action::RevokeLease { .. } => true,
        Action::Register { .. } | Action::Join { .. } | Action::CreateLease { .. } => false,
    }
}
