//! Requests about this node and the cluster, as opposed to entries and leases.
//!
//! The methods pass requests on to the cluster's backend, and differ in who may call them:
//!
//! | requests                                       | allowed for                            |
//! |------------------------------------------------|----------------------------------------|
//! | the reasons why this node is not ready         | everybody, even without a credential   |
//! | the status, the injected faults, probes        | any valid credential                   |
//! | reading or acknowledging a conflict record     | readers or writers of its name         |
//! | the self-check                                 | clients that may write or inspect      |
//! | backups                                        | its own permission, with an audit line |
//! | membership, snapshots, setting faults          | admins, with a line in the audit log   |
//!
//! A *conflict record* shows that `ap` has granted a name twice, for example during a partition.

use std::collections::BTreeMap;

use quorate_api::{
    ClusterStatus, ConflictRecord, FailureReason, Faults, Mode, NodeId, RecordId, RelayedBody,
    SelfCheckBody,
};
use tokio::time::{Instant, timeout_at};

use super::audit::{AuditedRequest, describe_failure};
use super::principal::{Forbidden, Principal};
use super::{Service, by_deadline};
use crate::cluster::{Backup, MembershipChange, MembershipOutcome, MembershipRejection};
use crate::limits::WindowPermit;
use crate::registry::{CommandFailure, CommandOptions};

/// Maximum number of conflict records that a node keeps.
const RECORDS_MAX: usize = 100_000;
/// Rejects a client that may not request a self-check, which costs a log entry.
fn check_may_test(caller: &Principal) -> Result<(), Forbidden> {
    if caller.may_inspect() {
        return Ok(());
    }
    caller.check_writer("test whether a server can write")
}

/// A `GET` that this node passes on to another member for a client.
pub struct RelayedRequest {
    pub to: NodeId,
    pub path: String,
    /// The time by which a working member has responded. It is separate from the client's deadline,
    /// because an overdue response can close the connection that all clients share.
    pub due: Instant,
    /// The permit that counts this request against its tenant's limit of requests in progress.
    pub room: WindowPermit,
}

impl Service {
    pub fn status(&self, caller: &Principal) -> Result<ClusterStatus, Forbidden> {
        caller.check_known()?;
        Ok(self.backends.cluster.status())
    }

    /// Returns the nodes' client URLs. There is no permission check, because a request's origin is
    /// compared with these URLs before authentication. Do not reveal them to unauthenticated
    /// clients.
    pub fn node_urls(&self) -> impl Iterator<Item = (NodeId, String)> + use<> {
        let nodes = self.backends.cluster.status().nodes;
        nodes.into_iter().filter_map(|node| Some((node.id, node.http?)))
    }

    /// Returns the reason if a majority of the peers rejects this node. Like [`Service::ready`],
    /// this needs no authentication.
    pub fn rejected_by_peers(&self) -> Option<String> {
        self.backends.cluster.rejected()
    }

    /// Returns the reason if this node and some member reject each other. This needs no
    /// authentication.
    pub fn any_rejection(&self) -> Option<String> {
        self.backends.cluster.status().nodes.into_iter().find_map(|node| node.rejected)
    }

    /// Returns what this node is waiting for, if it is still joining the cluster.
    pub fn joining(&self) -> Option<String> {
        self.backends.cluster.joining()
    }

    /// Returns the reason if this node has suspended both modes because it may have formed a second
    /// cluster.
    pub fn suspension(&self) -> Option<String> {
        self.backends.cluster.suspension()
    }

    /// Returns a message that names the server and the limit because of which a registry is full.
    /// It is for a client whose command was rejected.
    pub fn explain_full(&self, mode: Mode) -> Option<String> {
        self.backends.cluster.status().explain_full(mode)
    }

    /// Tests whether this node can write to `cp` and open new connections to its peers.
    pub async fn check_self(
        &self,
        caller: &Principal,
        deadline: Instant,
    ) -> Result<Result<SelfCheckBody, FailureReason>, Forbidden> {
        check_may_test(caller)?;

        let check = timeout_at(deadline, self.backends.cluster.check_self()).await;
        Ok(check.unwrap_or(Err(FailureReason::Timeout)))
    }

    /// Asks another member for something that any credential may read, or for its self-check.
    pub async fn relay(
        &self,
        caller: &Principal,
        RelayedRequest { to, path, due, room }: RelayedRequest,
        deadline: Instant,
    ) -> Result<Result<RelayedBody, FailureReason>, Forbidden> {
        caller.check_known()?;
        if path.starts_with("/v1/cluster/self-check") {
            check_may_test(caller)?;
        }

        // The other member keeps working even if the client disconnects or has a short deadline. A
        // separate task therefore holds the permit until the member has responded or is overdue.
        let cluster = self.backends.cluster.clone();
        let relaying = tokio::spawn(async move {
            let response = timeout_at(due, cluster.relay(to, &path, due)).await;
            drop(room);
            response
        });

        // The client's deadline may pass, the task may fail, or the member may be overdue.
        let timed_out = Ok(Err(FailureReason::Timeout));
        let Ok(joined) = timeout_at(deadline, relaying).await else { return timed_out };
        let Ok(relayed) = joined else { return timed_out };
        let Ok(response) = relayed else { return timed_out };
        Ok(response)
    }

    /// Changes the members, the leader or the cluster version. From the outside in, the three
    /// results are those of the permission check, of delivering the request, and of the change.
    pub async fn change_membership(
        &self,
        caller: &Principal,
        change: MembershipChange,
        deadline: Instant,
    ) -> Result<Result<Result<MembershipOutcome, MembershipRejection>, CommandFailure>, Forbidden>
    {
        caller.check_admin("change the cluster")?;

        let (call, node) = match &change {
            MembershipChange::Add { .. } => ("add", None),
            MembershipChange::Promote { node } => ("promote", Some(*node)),
            MembershipChange::Remove { node } => ("remove", Some(*node)),
            MembershipChange::Lead { node } => ("transfer", *node),
            MembershipChange::Upgrade => ("upgrade", None),
        };
        let target = match node {
            Some(id) => self.describe_node(id),
            None => "cluster".to_owned(),
        };
        let audited = AuditedRequest::begin_admin(caller, call, target);

        let options =
            CommandOptions { admission: caller.admission(), ..CommandOptions::new(deadline) };
        let on_timeout = CommandFailure::Unknown(FailureReason::Timeout);
        let changing = self.backends.cluster.change(change, &options);
        let result = by_deadline(deadline, on_timeout, changing).await;

        audited.end(match &result {
            Ok(Ok(_)) => "done",
            Ok(Err(_)) => "refused",
            Err(failure) => describe_failure(failure),
        });
        Ok(result)
    }

    /// Returns a node's id, with its name if it is a member.
    fn describe_node(&self, id: NodeId) -> String {
        let nodes = self.backends.cluster.status().nodes;
        match nodes.into_iter().find(|node| node.id == id) {
            Some(node) => format!("node {id} ({})", node.name),
            None => format!("node {id}"),
        }
    }

    /// Writes a snapshot of the `cp` table to disk. Returns the index of its last log entry.
    pub async fn take_snapshot(
        &self,
        caller: &Principal,
        deadline: Instant,
    ) -> Result<Result<u64, FailureReason>, Forbidden> {
        caller.check_admin("take a snapshot")?;

        let audited = AuditedRequest::begin_admin(caller, "snapshot", "this node");
        let writing = self.backends.cluster.take_snapshot(deadline);
        let result = by_deadline(deadline, FailureReason::Timeout, writing).await;
        audited.end(if result.is_ok() { "done" } else { "unknown" });
        Ok(result)
    }

    /// Begins a backup of the `cp` table.
    pub async fn backup(
        &self,
        caller: &Principal,
        deadline: Instant,
    ) -> Result<Result<Backup, FailureReason>, Forbidden> {
        caller.check_backup()?;

        let audited = AuditedRequest::begin_admin(caller, "backup", "cp");
        let beginning = self.backends.cluster.backup(deadline);
        let result = by_deadline(deadline, FailureReason::Timeout, beginning).await;
        let result = self.uphold(caller, Mode::Cp).and(result);
        audited.end(if result.is_ok() { "begun" } else { "not applied" });
        Ok(result)
    }

    /// Records that the client has stored a backup.
    pub fn report_backup(&self, caller: &Principal) -> Result<(), Forbidden> {
        caller.check_backup()?;
        self.meter().backup_stored_at.set(crate::metrics::now());
        Ok(())
    }

    /// Returns the conflict records after `after` that the client may read. Returns at least
    /// `wanted` records if that many exist.
    pub fn conflicts(
        &self,
        caller: &Principal,
        mut after: Option<RecordId>,
        wanted: usize,
    ) -> Result<Result<Vec<ConflictRecord>, FailureReason>, Forbidden> {
        caller.check_known()?;

        // A page may consist of records that the client may not read, so one page is not always
        // enough.
        let mut readable = Vec::new();
        loop {
            let page = match self.backends.cluster.conflicts(after.as_ref(), wanted) {
                Ok(page) => page,
                Err(reason) => return Ok(Err(reason)),
            };
            let is_last = page.len() < wanted;
            after = page.last().map(|record| record.id.clone());

            let visible = page.into_iter().filter(|record| caller.may_read(record.name.as_str()));
            readable.extend(visible);
            if is_last || readable.len() >= wanted {
                return Ok(Ok(readable));
            }
        }
    }

    /// Acknowledges a conflict record, for a client that may write its name. Returns false if there
    /// is no such record that the client may read.
    pub fn acknowledge_conflict(
        &self,
        caller: &Principal,
        id: &RecordId,
    ) -> Result<Result<bool, FailureReason>, Forbidden> {
        caller.check_known()?;
        caller.check_writer("acknowledge a conflict")?;

        // The permission depends on the record's name, which has to be looked up first.
        if !caller.is_admin() {
            let records = match self.backends.cluster.conflicts(None, RECORDS_MAX) {
                Ok(records) => records,
                Err(reason) => return Ok(Err(reason)),
            };

            // An unknown id must not be passed on, because a record that arrived after this lookup
            // would bypass the permission check.
            let mut readable =
                records.iter().filter(|record| caller.may_read(record.name.as_str()));
            let Some(record) = readable.find(|record| record.id == *id) else {
                return Ok(Ok(false));
            };
            caller.check_write(record.name.as_str())?;
        }

        Ok(self.backends.cluster.acknowledge_conflict(id))
    }

    /// Returns the injected faults, or `None` if the node was started without fault injection.
    pub fn faults(&self, caller: &Principal) -> Result<Option<Faults>, Forbidden> {
        caller.check_known()?;
        Ok(self.backends.cluster.faults())
    }

    /// Replaces the injected faults. Returns false if the node was started without fault injection.
    pub fn set_faults(&self, caller: &Principal, faults: Faults) -> Result<bool, Forbidden> {
        caller.check_admin("inject faults")?;

        let audited = AuditedRequest::begin_admin(caller, "set faults", "this node");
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
