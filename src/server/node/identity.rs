//! The identity stored in a data directory. It takes precedence over the command line.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use quorate_api::NodeId;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::time::sleep;

use super::directory::{COPY_MARK, IDENTITY_FILE as FILE, RESTORE_MARK, has_data};
use crate::env::Env;
use crate::env::disk::{Disk, advice, is_disk_full};
use crate::env::system_disk::SystemDisk;
use crate::net::identity::{NO_ID, NodeInfo, RELEASE, Versions};
use crate::net::peers::{Admission, AdmissionRule, ForeignMember};
use crate::net::transport::{Purpose, REPLACE_NODE};
use crate::raft::types::{ClusterMember, version_of};

/// The version of the layout of a data directory.
const FORMAT: u32 = 4;
/// The time after which a failed write of the file is repeated, for example on a full disk.
const RETRY_PERIOD: Duration = Duration::from_secs(2);

/// The content of `identity.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredIdentity {
    format: u32,
    /// The highest cluster version that this node has seen. It never decreases.
    pub version: u16,
    pub name: String,
    /// The id of this disk, chosen at random when the directory was created.
    pub disk: u64,
    /// The cluster's id. Empty until this node is in a cluster.
    pub cluster: String,
    /// The id that the cluster has given this node, or 0 until then.
    pub node: NodeId,
    /// The nodes up to this id are the cluster's initial members.
    #[serde(rename = "founders")]
    pub initial_members: NodeId,
    /// The last known members.
    pub members: BTreeMap<NodeId, ClusterMember>,
    /// True while this node is joining the cluster, and does not have its final role yet.
    pub joining: bool,
    /// Nodes that were removed from the cluster. They are stored here so that they are rejected
    /// immediately after a restart.
    pub removed: BTreeSet<NodeId>,
    /// The id of each peer's latest start, as received directly from that peer (protocol T9).
    last_starts: BTreeMap<NodeId, u64>,
    /// Peers that this node rejects permanently, and why.
    #[serde(rename = "refused")]
    rejected: BTreeMap<NodeId, String>,
    /// The only proposal that this node supports while it is in no cluster (protocol T4).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub commitment: Option<BootstrapProposal>,
    /// The node of another cluster that has suspended this cluster of one (protocol T11).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dialled_by: Option<ForeignMember>,
}

impl StoredIdentity {
    fn new(name: &str, disk: u64) -> Self {
        Self {
            format: FORMAT,
            version: 0,
            name: name.to_owned(),
            disk,
            cluster: String::new(),
            node: NO_ID,
            initial_members: 0,
            members: BTreeMap::new(),
            joining: false,
            removed: BTreeSet::new(),
            last_starts: BTreeMap::new(),
            rejected: BTreeMap::new(),
            commitment: None,
            dialled_by: None,
        }
    }

    /// Returns this identity as a member of a cluster.
    fn entering(self, ClusterRecord { cluster, initial_members, members }: ClusterRecord) -> Self {
        let node = members
            .iter()
            .find(|(_, member)| member.disk == self.disk)
            .map_or(NO_ID, |(id, _)| *id);
        Self {
            version: version_of(&members),
            cluster,
            node,
            initial_members,
            members,
            joining: node > initial_members,
            commitment: None,
            ..self
        }
    }

    pub fn record(&self) -> ClusterRecord {
        ClusterRecord {
            cluster: self.cluster.clone(),
            initial_members: self.initial_members,
            members: self.members.clone(),
        }
    }

    /// Returns the peer addresses of the members.
    pub fn addresses(&self) -> BTreeMap<NodeId, String> {
        self.members.iter().map(|(id, member)| (*id, member.addr.clone())).collect()
    }

    /// Returns the member with this name.
    pub fn member_named(&self, name: &str) -> Option<NodeId> {
        self.members.iter().find(|(_, member)| member.name == name).map(|(id, _)| *id)
    }
}

/// The reason why this node cannot use a data directory, as one line that says how to fix it. The
/// directory is left unchanged.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error("cannot use the data directory {dir}: {source}; {}", advice(source))]
    Unusable { dir: String, source: io::Error },
    #[error("{dir} is a file, not a directory: choose another --data")]
    File { dir: String },
    #[error(
        "{dir} belongs to server {theirs}, this is server {ours}: give each server its own --data, \
         or start with --name {theirs}"
    )]
    AnotherNode { dir: String, theirs: String, ours: String },
    #[error(
        "{dir} belongs to the cluster {theirs}, but --cluster-id is {ours}: correct it, or choose \
         another --data"
    )]
    AnotherCluster { dir: String, theirs: String, ours: String },
    #[error(
        "the cluster of {dir} has version {version}, and this release, {RELEASE}, supports \
         {speaks}: {}",
        if *version > speaks.max {
            "start a newer release"
        } else {
            "start all servers with release 0.5.0, and run `quorate cluster upgrade` first"
        }
    )]
    AnotherVersion { dir: String, version: u16, speaks: Versions },
    #[error(
        "{dir} has layout {theirs}, this release reads layout {FORMAT}: start the release that \
         wrote it"
    )]
    AnotherFormat { dir: String, theirs: u32 },
    #[error("{dir}/{FILE} is unreadable ({reason}): {REPLACE_NODE}")]
    Damaged { dir: String, reason: String },
    #[error(
        "server {node} was removed from its cluster permanently: to join as a new server, start it \
         with an empty --data instead of {dir}"
    )]
    Removed { dir: String, node: NodeId },
    #[error(
        "{dir} holds a server's data but no {FILE}. If it is the wrong directory, choose another \
         --data; otherwise {REPLACE_NODE}"
    )]
    Missing { dir: String },
    #[error(
        "the restore into {dir} has not finished: unless it is still running, run the same \
         `quorate restore` again"
    )]
    UnfinishedRestore { dir: String },
    #[error(
        "{dir} is a copy that was started while its original was running, so it is out of date: \
         use the original, or turn the copy into a separate cluster with `quorate restore --from`. \
         Only if this directory is the original, stop the other process and delete \
         {dir}/{COPY_MARK}"
    )]
    Copy { dir: String },
}

/// One attempt to bootstrap a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BootstrapProposal {
    /// A random number, so that a commitment to an abandoned attempt never counts for a later one.
    pub id: u64,
    /// The members of the cluster. The first one is the coordinator.
    pub members: Vec<ClusterMember>,
}

/// The facts that a node with an empty disk must learn about its cluster. The bootstrap coordinator
/// stores them first.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterRecord {
    /// The cluster's id.
    pub cluster: String,
    /// The nodes up to this id are the cluster's initial members.
    #[serde(rename = "founders")]
    pub initial_members: NodeId,
    pub members: BTreeMap<NodeId, ClusterMember>,
}

impl ClusterRecord {
    pub fn has_disk(&self, disk: u64) -> bool {
        self.members.values().any(|member| member.disk == disk)
    }
}

/// Returns the name in a data directory, if the directory is in a cluster. [`open`] reports errors.
pub fn stored_name(disk: &dyn Disk, dir: &Path) -> Option<String> {
    let found = parse(dir, &disk.read(&dir.join(FILE)).ok()?).ok()?;
    (found.node != NO_ID).then_some(found.name)
}

/// Reads the identity of a data directory, and changes nothing.
pub fn read(dir: &Path) -> Result<StoredIdentity, IdentityError> {
    let shown = || dir.display().to_string();
    match SystemDisk.read(&dir.join(FILE)) {
        Ok(bytes) => parse(dir, &bytes),
        Err(e) if e.kind() == io::ErrorKind::NotFound => {
            Err(IdentityError::Missing { dir: shown() })
        }
        Err(source) => Err(IdentityError::Unusable { dir: shown(), source }),
    }
}

fn parse(dir: &Path, bytes: &[u8]) -> Result<StoredIdentity, IdentityError> {
    #[derive(Deserialize)]
    struct Format {
        format: u32,
    }
    let shown = || dir.display().to_string();
    let damaged =
        |e: serde_json::Error| IdentityError::Damaged { dir: shown(), reason: e.to_string() };
    match serde_json::from_slice(bytes).map_err(damaged)? {
        Format { format: FORMAT } => serde_json::from_slice(bytes).map_err(damaged),
        Format { format } => Err(IdentityError::AnotherFormat { dir: shown(), theirs: format }),
    }
}

/// Opens a data directory, or makes one, for the node with this name.
pub fn open(
    env: &Env,
    dir: &Path,
    name: &str,
    cluster_id: Option<&str>,
    speaks: Versions,
) -> Result<StoredIdentity, IdentityError> {
    let shown = || dir.display().to_string();
    let unusable = |source| IdentityError::Unusable { dir: shown(), source };
    let disk = &*env.disk;
    disk.create_directory(dir).map_err(|source| match source.kind() {
        io::ErrorKind::NotADirectory if disk.exists(dir).unwrap_or(false) => {
            IdentityError::File { dir: shown() }
        }
        _ => unusable(source),
    })?;
    let found = match disk.read(&dir.join(FILE)) {
        Ok(bytes) => Some(parse(dir, &bytes)?),
        Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(unusable(e)),
        Err(_) if disk.exists(&dir.join(RESTORE_MARK)).map_err(unusable)? => {
            return Err(IdentityError::UnfinishedRestore { dir: shown() });
        }
        // A voter that has lost its identity must not vote a second time in the same term.
        Err(_) if has_data(disk, dir).map_err(unusable)? => {
            return Err(IdentityError::Missing { dir: shown() });
        }
        Err(_) => None,
    };
    // A node may change its name until it is in a cluster. It then gets a new disk id, because a
    // cluster may already have recorded the old name and id.
    let Some(found) = found.filter(|found| found.node != NO_ID || found.name == name) else {
        let identity = StoredIdentity::new(name, env.random());
        return write(disk, dir, &identity).map(|()| identity).map_err(unusable);
    };
    if found.node != NO_ID {
        if found.name != name {
            return Err(IdentityError::AnotherNode {
                dir: shown(),
                theirs: found.name,
                ours: name.to_owned(),
            });
        }
        if let Some(ours) = cluster_id.filter(|id| *id != found.cluster) {
            return Err(IdentityError::AnotherCluster {
                dir: shown(),
                theirs: found.cluster,
                ours: ours.to_owned(),
            });
        }
        if found.removed.contains(&found.node) {
            return Err(IdentityError::Removed { dir: shown(), node: found.node });
        }
        if disk.exists(&dir.join(COPY_MARK)).map_err(unusable)? {
            return Err(IdentityError::Copy { dir: shown() });
        }
        check_version(dir, found.version, speaks)?;
    }
    // A directory that has become read-only is reported before the node serves.
    probe_writable(disk, dir).map_err(unusable)?;
    Ok(found)
}

/// Rejects a cluster version that this program does not support (protocol V2).
pub fn check_version(dir: &Path, version: u16, speaks: Versions) -> Result<(), IdentityError> {
    match (speaks.min..=speaks.max).contains(&version) {
        true => Ok(()),
        false => {
            Err(IdentityError::AnotherVersion { dir: dir.display().to_string(), version, speaks })
        }
    }
}

/// Returns the content of the identity file for the only member of a restored cluster.
pub fn encode_restored(cluster: String, member: ClusterMember) -> io::Result<Vec<u8>> {
    let identity = StoredIdentity::new(&member.name, member.disk);
    let record = ClusterRecord { cluster, initial_members: 1, members: [(1, member)].into() };
    Ok(serde_json::to_vec_pretty(&identity.entering(record))?)
}

/// The stored identity of a running node, with what the node knows of its peers.
///
/// The identity is never locked while the disk is written: a disk that hangs must not hold up
/// handshakes.
pub struct IdentityStore {
    env: Env,
    dir: PathBuf,
    identity: Mutex<StoredIdentity>,
    /// The ids of all starts from this directory.
    starts: Vec<u64>,
    /// Locked while the file is written, so that no older content replaces a newer one.
    writing: tokio::sync::Mutex<()>,
    /// Notified of changes that are written in the background.
    changed: Notify,
}

impl IdentityStore {
    pub fn new(env: &Env, dir: &Path, identity: StoredIdentity, starts: Vec<u64>) -> Self {
        Self {
            env: env.clone(),
            dir: dir.to_owned(),
            identity: Mutex::new(identity),
            starts,
            writing: Default::default(),
            changed: Default::default(),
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

    /// Returns a copy of the identity.
    pub fn current(&self) -> StoredIdentity {
        self.identity().clone()
    }

    /// Returns whether this node is still joining its cluster.
    pub fn is_joining(&self) -> bool {
        self.identity().joining
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Stores the members and the removed nodes, as the log has them. A node that is known as
    /// removed stays removed.
    pub fn update(&self, members: BTreeMap<NodeId, ClusterMember>, removed: &BTreeSet<NodeId>) {
        let mut identity = self.identity();
        let version = identity.version.max(version_of(&members));
        let mut next = StoredIdentity { version, members, ..identity.clone() };
        next.removed.extend(removed);
        // Do not prune by `members`, because a log replay starts with old memberships.
        next.last_starts.retain(|node, _| !removed.contains(node));
        next.rejected.retain(|node, _| !removed.contains(node));
        if next != *identity {
            *identity = next;
            drop(identity);
            // A failure is not fatal, because the log has the same information after a restart.
            self.write_or_log();
        }
    }

    /// Stores the cluster that has this node's disk on record. The node serves only after that.
    pub fn set_cluster(&self, record: ClusterRecord) -> Result<(), IdentityError> {
        self.write_and_set(self.current().entering(record))
    }

    /// Stores the proposal that this node supports.
    pub fn set_commitment(
        &self,
        commitment: Option<BootstrapProposal>,
    ) -> Result<(), IdentityError> {
        assert!(
            commitment.is_none() || self.identity().commitment.is_none(),
            "a node supports one bootstrap at a time (protocol T4)"
        );
        self.write_and_set(StoredIdentity { commitment, ..self.current() })
    }

    /// Makes a change that no peer may hear of before it is on disk. Nothing else writes the file
    /// until this node is in a cluster.
    fn write_and_set(&self, next: StoredIdentity) -> Result<(), IdentityError> {
        assert_eq!(self.identity().node, NO_ID, "a node never changes its cluster (protocol T4)");
        self.rewrite(&next).map_err(|source| IdentityError::Unusable {
            dir: self.dir.display().to_string(),
            source,
        })?;
        *self.identity() = next;
        Ok(())
    }

    /// Stores that this node was removed from its cluster, so that it never starts again.
    pub fn set_removed(&self) {
        let node = self.identity().node;
        self.identity().removed.insert(node);
        self.write_or_log();
    }

    /// Prevents this directory from being started again. Otherwise a supervisor would keep
    /// restarting the copy, which would take the original's place as soon as the original was down.
    pub fn mark_as_copy(&self) {
        if let Err(error) = self.env.disk.replace(&self.dir.join(COPY_MARK), b"") {
            tracing::error!("cannot mark {} as a copy: {error}", self.dir.display());
        }
    }

    /// Stores that this node is now a member of the cluster that it joined.
    pub fn set_member(&self) {
        self.identity().joining = false;
        self.write_or_log();
    }

    /// Stores, in the background, which node of another cluster has dialled this node.
    pub fn set_dialled_by(&self, member: Option<ForeignMember>) {
        let mut identity = self.identity();
        if identity.dialled_by != member {
            identity.dialled_by = member;
            self.changed.notify_one();
        }
    }

    /// Writes the changes that handshakes have made, and those whose write has failed, until the
    /// task is aborted.
    pub async fn write_in_background(self: Arc<Self>) {
        loop {
            self.changed.notified().await;
            while self.on_disk(Self::write_or_log).await == Some(false) {
                sleep(RETRY_PERIOD).await;
            }
        }
    }

    /// Returns whether the identity is on disk. If not, it is written again in the background.
    fn write_or_log(&self) -> bool {
        let _writing = self.env.block_on(self.writing.lock());
        let Err(e) = self.rewrite(&self.current()) else { return true };
        tracing::error!("cannot write {}: {e}; trying again", self.dir.join(FILE).display());
        self.changed.notify_one();
        false
    }

    /// Replaces the file, but never creates it. With an identity, an emptied directory would pass
    /// for that of a member whose first start was interrupted.
    fn rewrite(&self, identity: &StoredIdentity) -> io::Result<()> {
        self.env.disk.file_id(&self.dir.join(FILE))?;
        write(&*self.env.disk, &self.dir, identity)
    }

    fn identity(&self) -> MutexGuard<'_, StoredIdentity> {
        self.identity.lock().expect("no panic while held")
    }
}

impl AdmissionRule for IdentityStore {
    /// Admits unknown nodes only for votes, log entries and snapshots.
    fn admission(&self, peer: NodeId, info: &NodeInfo, purpose: Purpose) -> Admission {
        let identity = self.identity();
        match (identity.members.get(&peer), purpose) {
            (_, Purpose::Bootstrap) => Admission::Guest,
            _ if peer == NO_ID => Admission::Rejected(
                "a server without an id may only ask for its cluster".to_owned(),
            ),
            // The certificate proves the name, and the name determines the id.
            (Some(known), _) if known.name != info.name || known.disk != info.disk => {
                Admission::Rejected(format!(
                    "a server with another name or disk claims to be server {peer}: find that \
                     process, and stop it"
                ))
            }
            _ if identity.rejected.contains_key(&peer) => {
                Admission::Rejected(identity.rejected[&peer].clone())
            }
            _ if identity.members.contains_key(&peer) => Admission::Member,
            (
                _,
                Purpose::Replication
                | Purpose::Heartbeat
                | Purpose::Election
                | Purpose::Snapshot
                | Purpose::Probe,
            ) => Admission::Guest,
            (
                _,
                Purpose::Forward
                | Purpose::Operations
                | Purpose::Sync
                | Purpose::Messages
                | Purpose::Relay,
            ) => Admission::Later,
        }
    }

    fn name(&self, peer: NodeId) -> Option<String> {
        self.identity().members.get(&peer).map(|member| member.name.clone())
    }

    fn has_start(&self, start: u64) -> bool {
        self.starts.contains(&start)
    }

    fn last_start(&self, peer: NodeId) -> Option<u64> {
        self.identity().last_starts.get(&peer).copied()
    }

    fn note_start(&self, peer: NodeId, known: Option<u64>, start: u64) -> bool {
        let mut identity = self.identity();
        let last = identity.last_starts.get(&peer).copied();
        if last == known && last != Some(start) {
            identity.last_starts.insert(peer, start);
            self.changed.notify_one();
        }
        last == known || last == Some(start)
    }

    fn reject(&self, peer: NodeId, reason: &str) {
        let mut identity = self.identity();
        // Anyone who knows the cluster id can pose as an unknown node, and must not be able to get
        // that node's id banned.
        if identity.members.contains_key(&peer)
            && identity.rejected.insert(peer, reason.to_owned()).is_none()
        {
            self.changed.notify_one();
        }
    }
}

fn probe_writable(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    let path = dir.join(".writable");
    match disk.open(&path) {
        // `ap` starts on a full disk, and `cp` waits for room.
        Err(error) if is_disk_full(&error) => Ok(()),
        opened => opened.and_then(|_| disk.remove(&path)),
    }
}

fn write(disk: &dyn Disk, dir: &Path, identity: &StoredIdentity) -> io::Result<()> {
    disk.replace(&dir.join(FILE), &serde_json::to_vec_pretty(identity)?)
}

#[cfg(test)]
mod tests;
