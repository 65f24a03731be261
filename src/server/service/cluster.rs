//! Calls to the node as a whole. Any known caller may look; only admins may change the cluster or
//! take a backup.

use std::collections::BTreeMap;

use quorate_api::{ClusterStatus, ConflictRecord, FailureReason, Faults, NodeId, RecordId};
use tokio::time::Instant;

use super::audit::{AuditedCall, result_of};
use super::principal::{Forbidden, Principal};
use super::{Service, by_deadline};
use crate::cluster::{Backup, ChangeRefusal, MembershipChange, MembershipOutcome};
use crate::registry::{CommandFailure, CommandOptions};

/// The most conflict records that a node keeps.
const RECORDS_MAX: usize = 100_000;

impl Service {
    pub fn status(&self, caller: &Principal) -> Result<ClusterStatus, Forbidden> {
        caller.check_known()?;
        Ok(self.backends.cluster.status())
    }

    /// Returns the nodes' addresses for clients. It takes no caller, since a request's origin is
    /// compared with them before its credential is read. Do not show them to unknown callers.
    pub fn node_urls(&self) -> impl Iterator<Item = (NodeId, String)> + use<> {
        self.backends
            .cluster
            .status()
            .nodes
            .into_iter()
            .filter_map(|node| Some((node.id, node.http?)))
    }

    /// Returns why a majority of the peers refuses this node, if so. It takes no caller, as
    /// [`Service::ready`] does not.
    pub fn refused_by_peers(&self) -> Option<String> {
        self.backends.cluster.refused()
    }

    /// Returns why this node and some member refuse each other, if so. It takes no caller either.
    pub fn any_refusal(&self) -> Option<String> {
        self.backends.cluster.status().nodes.into_iter().find_map(|node| node.refused)
    }

    /// Returns what this node waits for, if it joins the cluster and does not have its role yet.
    pub fn joining(&self) -> Option<String> {
        self.backends.cluster.joining()
    }

    /// Returns why this node serves neither mode, if it may be a second cluster.
    pub fn suspension(&self) -> Option<String> {
        self.backends.cluster.suspension()
    }

    /// Changes the members, the leader or the cluster version.
    pub async fn change_membership(
        &self,
        caller: &Principal,
        change: MembershipChange,
        deadline: Instant,
    ) -> Result<Result<Result<MembershipOutcome, ChangeRefusal>, CommandFailure>, Forbidden> {
        caller.check_admin()?;
        let options = CommandOptions::new(deadline);
        let late = CommandFailure::Unknown(FailureReason::Timeout);
        let (call, node) = match &change {
            MembershipChange::Add { .. } => ("add", None),
            MembershipChange::Promote { node } => ("promote", Some(*node)),
            MembershipChange::Remove { node } => ("remove", Some(*node)),
            MembershipChange::Lead { node } => ("transfer", *node),
            MembershipChange::Upgrade => ("upgrade", None),
        };
        let audited = AuditedCall::of_admin(
            caller,
            call,
            node.map_or("cluster".to_owned(), |id| self.describe(id)),
        );
        let result =
            by_deadline(deadline, late, self.backends.cluster.change(change, &options)).await;
        audited.end(match &result {
            Ok(Ok(_)) => "done",
            Ok(Err(_)) => "refused",
            Err(failure) => result_of(failure),
        });
        Ok(result)
    }

    /// Returns a node's id, with its name if it is a member.
    fn describe(&self, id: NodeId) -> String {
        let node = self.backends.cluster.status().nodes.into_iter().find(|node| node.id == id);
        node.map_or_else(|| format!("node {id}"), |node| format!("node {id} ({})", node.name))
    }

    /// Writes a snapshot of the `cp` table to disk. Returns the index of its last log entry.
    pub async fn take_snapshot(
        &self,
        caller: &Principal,
        deadline: Instant,
    ) -> Result<Result<u64, FailureReason>, Forbidden> {
        caller.check_admin()?;
        let audited = AuditedCall::of_admin(caller, "snapshot", "this node");
        let result = by_deadline(
            deadline,
            FailureReason::Timeout,
            self.backends.cluster.take_snapshot(deadline),
        )
        .await;
        audited.end(if result.is_ok() { "done" } else { "unknown" });
        Ok(result)
    }

    pub async fn backup(
        &self,
        caller: &Principal,
        deadline: Instant,
    ) -> Result<Result<Backup, FailureReason>, Forbidden> {
        caller.check_admin()?;
        let audited = AuditedCall::of_admin(caller, "backup", "cp");
        let result =
            by_deadline(deadline, FailureReason::Timeout, self.backends.cluster.backup(deadline))
                .await;
        audited.end(if result.is_ok() { "begun" } else { "not applied" });
        Ok(result)
    }

    /// Returns records after a given one whose names the caller may read: as many as wanted, if
    /// there are so many, or more.
    pub fn conflicts(
        &self,
        caller: &Principal,
        mut after: Option<RecordId>,
        wanted: usize,
    ) -> Result<Result<Vec<ConflictRecord>, FailureReason>, Forbidden> {
        caller.check_known()?;
        let mut readable = Vec::new();
        loop {
            let page = match self.backends.cluster.conflicts(after.as_ref(), wanted) {
                Ok(page) => page,
                Err(reason) => return Ok(Err(reason)),
            };
            let is_last = page.len() < wanted;
            after = page.last().map(|record| record.id.clone());
            readable
                .extend(page.into_iter().filter(|record| caller.may_read(record.name.as_str())));
            if is_last || readable.len() >= wanted {
                return Ok(Ok(readable));
            }
        }
    }

    /// Acknowledges a conflict record, for a caller who may write its name. Returns false if there
    /// is no such record.
    pub fn acknowledge_conflict(
        &self,
        caller: &Principal,
        id: &RecordId,
    ) -> Result<Result<bool, FailureReason>, Forbidden> {
        caller.check_known()?;
        if !caller.is_admin() {
            let records = match self.backends.cluster.conflicts(None, RECORDS_MAX) {
                Ok(records) => records,
                Err(reason) => return Ok(Err(reason)),
            };
            // A record that arrives after this look has not been checked.
            let Some(record) = records.iter().find(|record| record.id == *id) else {
                return Ok(Ok(false));
            };
            caller.check_write(record.name.as_str())?;
        }
        Ok(self.backends.cluster.acknowledge_conflict(id))
    }

    /// Returns the injected faults. None if the node was started without fault injection.
    pub fn faults(&self, caller: &Principal) -> Result<Option<Faults>, Forbidden> {
        caller.check_known()?;
        Ok(self.backends.cluster.faults())
    }

    /// Replaces the injected faults. Returns false if the node was started without fault injection.
    pub fn set_faults(&self, caller: &Principal, faults: Faults) -> Result<bool, Forbidden> {
        caller.check_admin()?;
        let audited = AuditedCall::of_admin(caller, "set faults", "this node");
        let is_set = self.backends.cluster.set_faults(faults);
        audited.end(if is_set { "done" } else { "refused" });
        Ok(is_set)
    }

    /// Probes every peer through the injected faults, until the deadline.
    pub async fn probe(
        &self,
        caller: &Principal,
        deadline: Instant,
    ) -> Result<BTreeMap<NodeId, bool>, Forbidden> {
        caller.check_known()?;
        Ok(self.backends.cluster.probe(deadline).await)
    }
}
