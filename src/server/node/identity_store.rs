//! Keeps the identity of a running node up to date, and uses it to decide which peers to admit.
//!
//! The identity (see `identity.rs`) is the node's name, its cluster, and what it knows about the
//! other members. Each handshake with a peer reads the identity, and some change it, but a
//! handshake must not wait for the disk. [`IdentityStore`] therefore keeps the identity in memory,
//! and writes `identity.json` in one of three ways:
//!
//! | Change                               | Written                      | If the write fails     |
//! |--------------------------------------|------------------------------|------------------------|
//! | a bootstrap commitment, or a cluster | before the memory changes    | the change is not made |
//! | the members, the join, the removal   | after the memory, by caller  | retried in background  |
//! | what a handshake has learned         | later, by a background task  | retried in background  |
//!
//! The methods of the first two rows block on the disk. Call them through
//! [`IdentityStore::on_disk`].

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use quorate_api::NodeId;
use tokio::sync::Notify;
use tokio::time::sleep;

use super::directory::{COPY_MARK, IDENTITY_FILE};
use super::identity::{BootstrapProposal, ClusterRecord, IdentityError, StoredIdentity, write};
use crate::cluster::ClusterMember;
use crate::env::Env;
use crate::net::identity::{NO_ID, NodeInfo, Purpose};
use crate::net::peers::{Admission, AdmissionRule, ForeignMember};
use crate::raft::types::version_of;

/// The time after which a failed write of the file is repeated, for example on a full disk.
const RETRY_PERIOD: Duration = Duration::from_secs(2);

/// The stored identity of a running node, with what the node knows of its peers. Invariants:
///
/// - Until the node is in a cluster, each change reaches the disk before the memory. Peers rely on
///   a commitment or a cluster as soon as they learn of it, so a crash must not undo either.
/// - Afterwards, each change reaches the memory first, and a failed write is retried. A member
///   keeps working on a full disk.
/// - The identity is never locked while the disk is written: a disk that hangs must not hold up
///   handshakes.
pub struct IdentityStore {
    env: Env,
    dir: PathBuf,
    identity: Mutex<StoredIdentity>,
    /// The random ids of all of this node's starts from this directory. Each peer asks for the last
    /// one that it has seen, which an outdated copy of the directory would lack (protocol T9).
    starts: Vec<u64>,
    /// Locked while the file is written, so that no older content replaces a newer one.
    pub(super) writing: tokio::sync::Mutex<()>,
    /// Wakes up [`Self::write_in_background`].
    needs_write: Notify,
}

impl IdentityStore {
    pub fn new(env: &Env, dir: &Path, identity: StoredIdentity, starts: Vec<u64>) -> Self {
        Self {
            env: env.clone(),
            dir: dir.to_owned(),
            identity: Mutex::new(identity),
            starts,
            writing: Default::default(),
            needs_write: Default::default(),
        }
    }

    /// Runs a write on a blocking thread. Returns `None` if the node stops first.
    pub async fn on_disk<T: Send + 'static>(
        self: &Arc<Self>,
        write: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> Option<T> {
        let store = self.clone();
        self.env.spawn_blocking(move || write(&store)).await.ok()
    }

    pub fn current(&self) -> StoredIdentity {
        self.lock_identity().clone()
    }

    pub fn is_joining(&self) -> bool {
        self.lock_identity().joining
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Stores the members and the removed nodes, as the log has them. A node that is known as
    /// removed stays removed.
    pub fn set_members(
        &self,
        members: BTreeMap<NodeId, ClusterMember>,
        removed: &BTreeSet<NodeId>,
    ) {
        let mut identity = self.lock_identity();

        // A log replay starts with old memberships, which must undo neither an upgrade nor a
        // removal.
        let version = identity.version.max(version_of(&members));
        let mut next = StoredIdentity { version, members, ..identity.clone() };
        next.removed.extend(removed);

        // An old membership also lacks the peers that joined later. What is known about a peer is
        // therefore dropped only when the peer is removed, and not when `members` lacks it.
        next.last_starts.retain(|node, _| !removed.contains(node));
        next.rejected.retain(|node, _| !removed.contains(node));

        if next == *identity {
            return;
        }
        *identity = next;
        drop(identity);

        // A failure is not fatal, because the log has the same information after a restart.
        self.write_or_retry_later();
    }

    /// Stores the cluster that has this node's disk id on record. The node serves only after that.
    pub fn set_cluster(&self, record: ClusterRecord) -> Result<(), IdentityError> {
        self.write_then_set(self.current().into_member(record))
    }

    /// Stores the bootstrap proposal that this node agrees to. `None` withdraws its agreement.
    pub fn set_commitment(
        &self,
        commitment: Option<BootstrapProposal>,
    ) -> Result<(), IdentityError> {
        assert!(
            commitment.is_none() || self.lock_identity().commitment.is_none(),
            "a node supports one bootstrap at a time (protocol T4)"
        );
        self.write_then_set(StoredIdentity { commitment, ..self.current() })
    }

    /// Writes `next` to the disk, and only then makes it visible to peers. This needs no `writing`
    /// lock, because nothing else writes the file until this node is in a cluster.
    fn write_then_set(&self, next: StoredIdentity) -> Result<(), IdentityError> {
        assert_eq!(
            self.lock_identity().node,
            NO_ID,
            "a node never changes its cluster (protocol T4)"
        );

        self.replace_file(&next).map_err(|error| IdentityError::unusable(&self.dir, error))?;
        *self.lock_identity() = next;
        Ok(())
    }

    /// Stores that this node was removed from its cluster, so that it never starts again.
    pub fn set_removed(&self) {
        let node = self.lock_identity().node;
        self.lock_identity().removed.insert(node);
        self.write_or_retry_later();
    }

    /// Records that this directory is a copy of a running node's directory, so that no node starts
    /// from it again. Otherwise a supervisor would keep restarting the copy, which would take the
    /// original's place as soon as the original was down.
    pub fn mark_as_copy(&self) {
        if let Err(error) = self.env.disk.replace(&self.dir.join(COPY_MARK), b"") {
            tracing::error!("cannot mark {} as a copy: {error}", self.dir.display());
        }
    }

    /// Stores that this node is now a member of the cluster that it joined.
    pub fn finish_joining(&self) {
        self.lock_identity().joining = false;
        self.write_or_retry_later();
    }

    /// Stores, in the background, which node of another cluster has dialled this node.
    pub fn set_dialled_by(&self, member: Option<ForeignMember>) {
        let mut identity = self.lock_identity();
        if identity.dialled_by != member {
            identity.dialled_by = member;
            self.needs_write.notify_one();
        }
    }

    /// Writes the changes that handshakes have made, and those whose write has failed, until the
    /// task is aborted.
    pub async fn write_in_background(self: Arc<Self>) {
        loop {
            self.needs_write.notified().await;

            loop {
                let is_written = self.on_disk(Self::write_or_retry_later).await;
                match is_written {
                    // The pause keeps a full disk from causing a busy loop.
                    Some(false) => sleep(RETRY_PERIOD).await,
                    Some(true) | None => break,
                }
            }
        }
    }

    /// Writes a member's identity, and returns whether that has succeeded. After a failure, the
    /// identity is written again in the background.
    fn write_or_retry_later(&self) -> bool {
        // The copy is taken under this lock, so that a later write never has older content.
        let _writing = self.env.block_on(self.writing.lock());
        let identity = self.current();
        debug_assert_ne!(identity.node, NO_ID, "a node without a cluster uses `write_then_set`");

        let Err(error) = self.replace_file(&identity) else { return true };
        let path = self.dir.join(IDENTITY_FILE);
        tracing::error!("cannot write {}: {error}; trying again", path.display());
        self.needs_write.notify_one();
        false
    }

    /// Replaces the file, but never creates it. Suppose that the directory is emptied while the
    /// node runs. With a new identity file but no log, it would look like the directory of a member
    /// whose first start was interrupted, and the node would restart without its votes.
    fn replace_file(&self, identity: &StoredIdentity) -> io::Result<()> {
        // This fails if the file does not exist.
        self.env.disk.file_id(&self.dir.join(IDENTITY_FILE))?;
        write(&*self.env.disk, &self.dir, identity)
    }

    fn lock_identity(&self) -> MutexGuard<'_, StoredIdentity> {
        self.identity.lock().expect("no panic while held")
    }
}

impl AdmissionRule for IdentityStore {
    /// Decides whether a peer may open a connection for a purpose (protocol T1).
    fn admission(&self, peer: NodeId, info: &NodeInfo, purpose: Purpose) -> Admission {
        let identity = self.lock_identity();

        // Any node may use this node as a seed, because that is how it becomes a member.
        if purpose == Purpose::Bootstrap {
            return Admission::Guest;
        }
        if peer == NO_ID {
            let reason = "a server without an id may only ask for its cluster";
            return Admission::Rejected(reason.to_owned());
        }

        // The peer must have the name and the disk id of the member that it claims to be. A
        // certificate proves only the name, and a node with another disk lacks the member's votes
        // and log entries.
        let member = identity.members.get(&peer);
        if member.is_some_and(|member| member.name != info.name || member.disk != info.disk) {
            return Admission::Rejected(format!(
                "a server with another name or disk claims to be server {peer}: find that process, \
                 and stop it"
            ));
        }

        // An earlier check has found that this peer's data was rolled back (protocol T9).
        if let Some(reason) = identity.rejected.get(&peer) {
            return Admission::Rejected(reason.clone());
        }

        if member.is_some() {
            return Admission::Member;
        }

        // An unknown peer may have joined while this node was down, and may even be the leader. It
        // is admitted for Raft, because only its log can bring this node up to date. Other
        // connections wait until the log shows that the peer is a member.
        match purpose {
            Purpose::Bootstrap
            | Purpose::Replication
            | Purpose::Heartbeat
            | Purpose::Election
            | Purpose::Snapshot
            | Purpose::Probe => Admission::Guest,
            Purpose::Forward
            | Purpose::Operations
            | Purpose::Sync
            | Purpose::Messages
            | Purpose::Relay
            | Purpose::Credentials => Admission::Later,
        }
    }

    fn name(&self, peer: NodeId) -> Option<String> {
        self.lock_identity().members.get(&peer).map(|member| member.name.clone())
    }

    fn has_start(&self, start: u64) -> bool {
        self.starts.contains(&start)
    }

    fn last_start(&self, peer: NodeId) -> Option<u64> {
        self.lock_identity().last_starts.get(&peer).copied()
    }

    /// Records `start` as a peer's latest start, unless the record has changed since the handshake
    /// read it as `known`. Returns whether the peer may be admitted.
    fn note_start(&self, peer: NodeId, known: Option<u64>, start: u64) -> bool {
        let mut identity = self.lock_identity();
        let last = identity.last_starts.get(&peer).copied();

        // Another connection of the same incarnation has already recorded it.
        if last == Some(start) {
            return true;
        }

        // Another process with this peer's id has connected during the handshake. Two copies of one
        // directory both know the start `known`, and only the first of them may be admitted.
        if last != known {
            return false;
        }

        identity.last_starts.insert(peer, start);
        self.needs_write.notify_one();
        true
    }

    fn reject(&self, peer: NodeId, reason: &str) {
        let mut identity = self.lock_identity();

        // Anyone who knows the cluster id can pose as an unknown node, and must not be able to get
        // that node's id banned.
        if !identity.members.contains_key(&peer) {
            return;
        }

        let is_new = identity.rejected.insert(peer, reason.to_owned()).is_none();
        if is_new {
            self.needs_write.notify_one();
        }
    }
}
