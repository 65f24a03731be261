//! The identity of a data directory: which node it belongs to, and in which cluster.
//!
//! A directory holds the votes and log entries of one Raft member. If another node used it, or if
//! the member came back with an empty one, the cluster could lose committed writes. Each directory
//! therefore has a file `identity.json`, of which this is an excerpt:
//!
//! ```text
//! { "format": 4, "name": "db-2", "disk": 8113640719, "cluster": "5f0c9a31d27be846", "node": 2,
//!   "members": { "1": { "name": "db-1", "addr": "10.0.0.1:7501", "disk": 2290417756 }, … } }
//! ```
//!
//! `disk` is the *disk id*, a random number that is chosen when the identity is created. An emptied
//! directory gets a new one, so peers can tell it from the member that had the same name.
//!
//! An identity begins with only a name and a disk id. It gains a cluster id and a node id when the
//! node joins or bootstraps a cluster, and may end as removed, after which it never starts again.
//!
//! This file defines the content, and the checks with which a starting node [`open`]s its
//! directory. The changes by a running node are in `identity_store.rs`.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use quorate_api::NodeId;
use serde::{Deserialize, Serialize};

use super::directory::{COPY_MARK, IDENTITY_FILE as FILE, RESTORE_MARK, has_data};
use super::starts::StartsFile;
use crate::cluster::ClusterMember;
use crate::env::Env;
use crate::env::disk::{Disk, advice, is_disk_full};
use crate::env::system_disk::SystemDisk;
use crate::net::advice::REPLACE_NODE;
use crate::net::identity::{NO_ID, READABLE_VERSION_MIN, RELEASE, Versions};
use crate::net::peers::ForeignMember;
use crate::raft::types::version_of;

/// The version of the layout of a data directory.
const FORMAT: u32 = 4;

/// The content of `identity.json`. Invariants:
///
/// - The node id and the cluster id are set together, once, and never change. The log in the same
///   directory has the votes and acknowledgements of that node in that cluster.
/// - The disk id is durable before any peer learns it, so a cluster that has recorded the disk
///   recognises the node after a crash.
/// - The version never decreases, and a removed node stays removed, although a restart replays old
///   memberships from the log.
/// - `commitment` is set only while the node is in no cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredIdentity {
    /// The layout of the directory. See [`FORMAT`].
    pub(super) format: u32,
    /// The highest protocol version that this node has seen its cluster use.
    pub version: u16,
    pub name: String,
    /// The disk id.
    pub disk: u64,
    /// The cluster's id. Empty until this node is in a cluster.
    pub cluster: String,
    /// The id that the cluster has given this node, or [`NO_ID`] until then.
    pub node: NodeId,
    /// The number of nodes that bootstrapped the cluster. They have the ids from 1 to this number.
    #[serde(rename = "founders")]
    pub initial_members: NodeId,
    /// The last known members.
    pub members: BTreeMap<NodeId, ClusterMember>,
    /// True while this node is joining the cluster, and does not have its final role yet.
    pub joining: bool,
    /// Nodes that were removed from the cluster. They are stored here so that they are rejected
    /// immediately after a restart.
    pub removed: BTreeSet<NodeId>,
    /// The random id of each peer's latest start, as received directly from that peer. A peer that
    /// does not know this id any more runs from an outdated copy of its directory (protocol T9).
    pub(super) last_starts: BTreeMap<NodeId, u64>,
    /// Peers that this node rejects permanently, and why.
    #[serde(rename = "refused")]
    pub(super) rejected: BTreeMap<NodeId, String>,
    /// The bootstrap proposal that this node has agreed to, if any (protocol T4).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub commitment: Option<BootstrapProposal>,
    /// A node of another cluster that has dialled this single-node cluster as one of its members.
    /// This node has then probably bootstrapped by mistake, and does not serve (protocol T11).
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

    /// Returns this identity as a member of a cluster. Its node id is that of the member in
    /// `record` that has its disk id.
    pub(super) fn into_member(self, record: ClusterRecord) -> Self {
        let ClusterRecord { cluster, initial_members, members } = record;
        let own_entry = members.iter().find(|(_, member)| member.disk == self.disk);
        let node = own_entry.map_or(NO_ID, |(id, _)| *id);
        debug_assert_ne!(node, NO_ID, "disk {} is not among the members {members:?}", self.disk);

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

    /// Returns what a new member has to learn about this cluster.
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

/// The reason why this node cannot use a data directory, as one line that says how to fix it.
/// `theirs` is the value in the directory, and `ours` is the value that this process expects.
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
         {supported}: {}",
        if *version > supported.max {
            "start a newer release"
        } else {
            "start all servers with release 0.5.0, and run `quorate cluster upgrade` first"
        }
    )]
    AnotherVersion { dir: String, version: u16, supported: Versions },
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

impl IdentityError {
    pub(super) fn unusable(dir: &Path, source: io::Error) -> Self {
        Self::Unusable { dir: dir.display().to_string(), source }
    }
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
    /// The number of nodes that bootstrapped the cluster. They have the ids from 1 to this number.
    #[serde(rename = "founders")]
    pub initial_members: NodeId,
    pub members: BTreeMap<NodeId, ClusterMember>,
}

impl ClusterRecord {
    pub fn has_disk(&self, disk: u64) -> bool {
        self.members.values().any(|member| member.disk == disk)
    }
}

/// Returns the name in a data directory, if the directory is in a cluster. Errors are ignored,
/// because [`open`] reports them afterwards.
pub fn stored_name(disk: &dyn Disk, dir: &Path) -> Option<String> {
    let bytes = disk.read(&dir.join(FILE)).ok()?;
    let identity = parse(dir, &bytes).ok()?;
    if identity.node == NO_ID { None } else { Some(identity.name) }
}

/// Reads the identity of a data directory, and changes nothing.
pub fn read(dir: &Path) -> Result<StoredIdentity, IdentityError> {
    match SystemDisk.read(&dir.join(FILE)) {
        Ok(bytes) => parse(dir, &bytes),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            Err(IdentityError::Missing { dir: dir.display().to_string() })
        }
        Err(error) => Err(IdentityError::unusable(dir, error)),
    }
}

fn parse(dir: &Path, bytes: &[u8]) -> Result<StoredIdentity, IdentityError> {
    #[derive(Deserialize)]
    struct Format {
        format: u32,
    }

    let damaged = |error: serde_json::Error| IdentityError::Damaged {
        dir: dir.display().to_string(),
        reason: error.to_string(),
    };

    // The format is read on its own first. Another release may have other fields, and its intact
    // file must not be reported as damaged.
    let Format { format } = serde_json::from_slice(bytes).map_err(damaged)?;
    if format != FORMAT {
        let dir = dir.display().to_string();
        return Err(IdentityError::AnotherFormat { dir, theirs: format });
    }

    serde_json::from_slice(bytes).map_err(damaged)
}

/// Returns the identity of a data directory, after checking that the node with this name may start
/// from it. Creates the directory and the identity if they are new. `cluster_id` is the value of
/// `--cluster-id`, and `supported` has the protocol versions of this release.
pub fn open(
    env: &Env,
    dir: &Path,
    name: &str,
    cluster_id: Option<&str>,
    supported: Versions,
) -> Result<StoredIdentity, IdentityError> {
    let disk = &*env.disk;
    let unusable = |error| IdentityError::unusable(dir, error);
    create_directory(disk, dir)?;

    // Two processes must not both find the directory new, or the slower one would replace the
    // identity of a running node. The lock of `starts` comes too late, because that file may be
    // created only after the identity.
    let _directory_lock = disk.lock_directory(dir);

    let Some(stored) = read_unless_new(disk, dir)? else {
        return create_identity(env, dir, name);
    };

    if stored.node != NO_ID {
        check_owner(&stored, dir, name, cluster_id)?;
        check_may_restart(&stored, disk, dir)?;
        check_version(dir, stored.version, supported)?;
    } else if stored.name != name {
        // The directory is in no cluster, and has another name. If it is locked, a node with that
        // name is still running, and must keep its disk id and its commitment.
        let Some(_lock) = StartsFile::lock(disk, dir).map_err(unusable)? else {
            let dir = dir.display().to_string();
            return Err(IdentityError::AnotherNode { dir, theirs: stored.name, ours: name.into() });
        };

        // A node may change its name until it is in a cluster. It then gets a new disk id, because
        // a cluster may already have recorded the old name and id.
        return create_identity(env, dir, name);
    }

    // A directory that has become read-only is reported before the node serves.
    probe_writable(disk, dir).map_err(unusable)?;
    Ok(stored)
}

fn create_directory(disk: &dyn Disk, dir: &Path) -> Result<(), IdentityError> {
    let Err(error) = disk.create_directory(dir) else { return Ok(()) };

    // The same error occurs if a parent is a file, but then `dir` does not exist.
    if error.kind() == io::ErrorKind::NotADirectory && disk.exists(dir).unwrap_or(false) {
        return Err(IdentityError::File { dir: dir.display().to_string() });
    }
    Err(IdentityError::unusable(dir, error))
}

/// Reads the identity of a directory. Returns `None` only if the directory is new (protocol S6).
fn read_unless_new(disk: &dyn Disk, dir: &Path) -> Result<Option<StoredIdentity>, IdentityError> {
    let unusable = |error| IdentityError::unusable(dir, error);

    // Only "not found" means that the file is missing. After any other error, it may be intact.
    match disk.read(&dir.join(FILE)) {
        Ok(bytes) => return parse(dir, &bytes).map(Some),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(unusable(error)),
    }

    // A restore writes the identity last, so an interrupted restore leaves none.
    if disk.exists(&dir.join(RESTORE_MARK)).map_err(unusable)? {
        return Err(IdentityError::UnfinishedRestore { dir: dir.display().to_string() });
    }

    // Data without an identity is not a new directory. A voter that has lost its identity must not
    // start afresh, because it could vote a second time in the same term.
    if has_data(disk, dir).map_err(unusable)? {
        return Err(IdentityError::Missing { dir: dir.display().to_string() });
    }

    Ok(None)
}

/// Writes the identity of a node that is in no cluster, with a new disk id.
fn create_identity(env: &Env, dir: &Path, name: &str) -> Result<StoredIdentity, IdentityError> {
    let identity = StoredIdentity::new(name, env.random());
    write(&*env.disk, dir, &identity).map_err(|error| IdentityError::unusable(dir, error))?;
    Ok(identity)
}

/// Checks that a member's directory belongs to the node and the cluster that the flags name.
fn check_owner(
    stored: &StoredIdentity,
    dir: &Path,
    name: &str,
    cluster_id: Option<&str>,
) -> Result<(), IdentityError> {
    if stored.name != name {
        return Err(IdentityError::AnotherNode {
            dir: dir.display().to_string(),
            theirs: stored.name.clone(),
            ours: name.to_owned(),
        });
    }

    if let Some(cluster_id) = cluster_id
        && cluster_id != stored.cluster
    {
        return Err(IdentityError::AnotherCluster {
            dir: dir.display().to_string(),
            theirs: stored.cluster.clone(),
            ours: cluster_id.to_owned(),
        });
    }

    Ok(())
}

/// Checks that no earlier incarnation of this node has learned that it was removed (protocol
/// C12), or that the directory is a copy of a running node's directory (T9).
fn check_may_restart(
    stored: &StoredIdentity,
    disk: &dyn Disk,
    dir: &Path,
) -> Result<(), IdentityError> {
    if stored.removed.contains(&stored.node) {
        return Err(IdentityError::Removed { dir: dir.display().to_string(), node: stored.node });
    }

    let marker_file = dir.join(COPY_MARK);
    if disk.exists(&marker_file).map_err(|error| IdentityError::unusable(dir, error))? {
        return Err(IdentityError::Copy { dir: dir.display().to_string() });
    }

    Ok(())
}

/// Rejects a cluster version that this program does not support (protocol V2).
pub fn check_version(dir: &Path, version: u16, supported: Versions) -> Result<(), IdentityError> {
    if (READABLE_VERSION_MIN..=supported.max).contains(&version) {
        return Ok(());
    }
    Err(IdentityError::AnotherVersion { dir: dir.display().to_string(), version, supported })
}

/// Returns the content of the identity file for the only member of a restored cluster.
pub fn encode_restored(cluster: String, member: ClusterMember) -> io::Result<Vec<u8>> {
    let identity = StoredIdentity::new(&member.name, member.disk);
    let record = ClusterRecord { cluster, initial_members: 1, members: [(1, member)].into() };
    Ok(serde_json::to_vec_pretty(&identity.into_member(record))?)
}

/// Checks that a file can be created in the directory.
fn probe_writable(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    let path = dir.join(".writable");
    match disk.open(&path) {
        Ok(_file) => disk.remove(&path),
        // A full disk is not a reason to exit: `ap` starts anyway, and `cp` waits for free space.
        Err(error) if is_disk_full(&error) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Replaces the identity file, or creates it.
pub(super) fn write(disk: &dyn Disk, dir: &Path, identity: &StoredIdentity) -> io::Result<()> {
    disk.replace(&dir.join(FILE), &serde_json::to_vec_pretty(identity)?)
}

#[cfg(test)]
mod tests;
