//! The identity that a data directory belongs to. It wins over the command line.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use quorate_api::NodeId;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use super::config::Config;
use crate::net::links::{Purpose, REPLACE_NODE};
use crate::net::peers::{Admission, AdmissionRule};
use crate::world::World;
use crate::world::disk::Disk;
use crate::world::system_disk::SystemDisk;

/// The version of the layout of a data directory.
const FORMAT: u32 = 3;
const FILE: &str = "identity.json";

/// The content of `identity.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredIdentity {
    format: u32,
    /// The cluster's id. Empty until the cluster is founded.
    pub cluster: String,
    pub node: NodeId,
    /// The id of this disk: drawn at random when the directory was made.
    pub disk: u64,
    /// The disk ids of the cluster's nodes, as the log has them.
    pub disks: BTreeMap<NodeId, u64>,
    /// The last known members and their peer addresses.
    pub members: BTreeMap<NodeId, String>,
    /// This node founded the cluster, and initialises the log if the log is still empty.
    pub founder: bool,
    /// This node joins the cluster, and is not a member yet.
    pub joining: bool,
    /// Nodes that were removed from the cluster. They are refused from the start on.
    pub removed: BTreeSet<NodeId>,
    /// The last start that this node has heard from each peer itself (protocol T9).
    last_starts: BTreeMap<NodeId, u64>,
    /// Peers that this node refuses for good, and why.
    refused: BTreeMap<NodeId, String>,
}

impl StoredIdentity {
    fn new(world: &World, node: NodeId, initial: &InitialCluster) -> Self {
        Self {
            format: FORMAT,
            cluster: initial.cluster.clone().unwrap_or_default(),
            node,
            disk: world.random(),
            disks: BTreeMap::new(),
            members: initial.members.clone(),
            founder: false,
            joining: initial.cluster.is_some(),
            removed: BTreeSet::new(),
            last_starts: BTreeMap::new(),
            refused: BTreeMap::new(),
        }
    }
}

/// The reason for which this node cannot use a data directory: one line with the way to fix it.
/// Nothing in the directory was changed.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error("cannot use the data directory {dir}: {source}; choose another --data, or check its permissions")]
    Unusable { dir: String, source: io::Error },
    #[error("{dir} is a file, not a directory: choose another --data")]
    File { dir: String },
    #[error(
        "{dir} belongs to node {theirs}, this is node {ours}: give each node its own --data, or start with --id {theirs}"
    )]
    AnotherNode { dir: String, theirs: NodeId, ours: NodeId },
    #[error("{dir} has layout {theirs}, this release reads layout {FORMAT}: start the release that wrote it")]
    AnotherFormat { dir: String, theirs: u32 },
    #[error("{dir}/{FILE} is unreadable ({why}): {REPLACE_NODE}")]
    Damaged { dir: String, why: String },
    #[error(
        "node {node} was removed from its cluster, which is final: start it anew, under a new id and with an empty --data instead of {dir}"
    )]
    Removed { dir: String, node: NodeId },
    #[error(
        "{dir} holds a node's data but no {FILE}. If it is the wrong directory, choose another --data; otherwise {REPLACE_NODE}"
    )]
    Missing { dir: String },
}

/// Returns whether a directory belongs to a node already.
pub fn is_taken(dir: &Path) -> bool {
    SystemDisk.exists(&dir.join(FILE))
}

/// The record that the founder stores first: the cluster's id, and the addresses and disk ids of
/// its nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundingRecord {
    pub cluster: String,
    pub members: BTreeMap<NodeId, String>,
    pub disks: BTreeMap<NodeId, u64>,
}

/// The cluster for which a new data directory is made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitialCluster {
    /// The cluster's id. None: these members found the cluster together.
    pub cluster: Option<String>,
    pub members: BTreeMap<NodeId, String>,
}

impl InitialCluster {
    pub fn of(config: &Config) -> Self {
        match &config.joining {
            Some(joining) => Self { cluster: Some(joining.cluster.clone()), members: joining.members.clone() },
            None => Self { cluster: None, members: config.members.clone() },
        }
    }
}

/// Reads the identity of a data directory, and changes nothing.
pub fn read(dir: &Path) -> Result<StoredIdentity, IdentityError> {
    let shown = || dir.display().to_string();
    match SystemDisk.read(&dir.join(FILE)) {
        Ok(bytes) => parse(dir, &bytes),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Err(IdentityError::Missing { dir: shown() }),
        Err(source) => Err(IdentityError::Unusable { dir: shown(), source }),
    }
}

fn parse(dir: &Path, bytes: &[u8]) -> Result<StoredIdentity, IdentityError> {
    #[derive(Deserialize)]
    struct Format {
        format: u32,
    }
    let shown = || dir.display().to_string();
    let damaged = |e: serde_json::Error| IdentityError::Damaged { dir: shown(), why: e.to_string() };
    match serde_json::from_slice(bytes).map_err(damaged)? {
        Format { format: FORMAT } => serde_json::from_slice(bytes).map_err(damaged),
        Format { format } => Err(IdentityError::AnotherFormat { dir: shown(), theirs: format }),
    }
}

/// Opens a data directory, or makes one for this node. True: the directory has been used before.
pub fn open(
    world: &World,
    dir: &Path,
    node: NodeId,
    initial: &InitialCluster,
) -> Result<(StoredIdentity, bool), IdentityError> {
    let shown = || dir.display().to_string();
    let unusable = |source| IdentityError::Unusable { dir: shown(), source };
    let disk = &*world.disk;
    disk.create_directory(dir).map_err(|source| match source.kind() {
        io::ErrorKind::NotADirectory if disk.exists(dir) => IdentityError::File { dir: shown() },
        _ => unusable(source),
    })?;
    match disk.read(&dir.join(FILE)) {
        Ok(bytes) => {
            let mut found = parse(dir, &bytes)?;
            if found.cluster.is_empty() {
                // The list of an earlier start has founded nothing, so this start's list counts.
                found.members.clone_from(&initial.members);
            }
            if found.node != node {
                return Err(IdentityError::AnotherNode { dir: shown(), theirs: found.node, ours: node });
            }
            if found.removed.contains(&node) {
                return Err(IdentityError::Removed { dir: shown(), node });
            }
            // A directory that has become read-only is reported before the node serves.
            probe_writable(disk, dir).map_err(unusable)?;
            Ok((found, true))
        }
        Err(e) if e.kind() == io::ErrorKind::NotFound => {
            // A voter that has lost its identity must not vote a second time in the same term.
            if disk.exists(&dir.join("raft")) {
                return Err(IdentityError::Missing { dir: shown() });
            }
            let identity = StoredIdentity::new(world, node, initial);
            write(disk, dir, &identity).map_err(unusable)?;
            Ok((identity, false))
        }
        Err(e) => Err(unusable(e)),
    }
}

/// Writes the identity into a directory that already has a cluster's data.
pub fn create(dir: &Path, node: NodeId, initial: &InitialCluster) -> Result<(), IdentityError> {
    let identity = StoredIdentity { joining: false, ..StoredIdentity::new(&World::system(), node, initial) };
    write(&SystemDisk, dir, &identity)
        .map_err(|source| IdentityError::Unusable { dir: dir.display().to_string(), source })
}

/// The stored identity of a running node, with what the node knows of its peers.
///
/// The identity is never locked while the disk is written: a disk that hangs must not hold up
/// handshakes.
pub struct IdentityStore {
    world: World,
    dir: PathBuf,
    identity: Mutex<StoredIdentity>,
    /// The ids of all starts from this directory.
    starts: Vec<u64>,
    /// Locked while the file is written, so that no older content replaces a newer one.
    writing: tokio::sync::Mutex<()>,
    /// Notified of changes that nobody waits for.
    changed: Notify,
}

impl IdentityStore {
    pub fn new(world: &World, dir: &Path, identity: StoredIdentity, starts: Vec<u64>) -> Self {
        let (writing, changed) = Default::default();
        Self { world: world.clone(), dir: dir.to_owned(), identity: Mutex::new(identity), starts, writing, changed }
    }

    /// Calls a method that writes, away from the threads that serve requests. Returns none if the
    /// node has stopped before it.
    pub async fn on_disk<T: Send + 'static>(
        self: &Arc<Self>,
        write: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> Option<T> {
        let store = self.clone();
        self.world.spawn_blocking(move || write(&store)).await.ok()
    }

    /// Returns a copy of the identity.
    pub fn current(&self) -> StoredIdentity {
        self.identity().clone()
    }

    /// Returns whether this node joins its cluster, and is not a member yet.
    pub fn is_joining(&self) -> bool {
        self.identity().joining
    }

    /// Stores the members, their disks and the removed nodes, as the log has them. A node that is
    /// known as removed stays removed.
    pub fn update(
        &self,
        members: &BTreeMap<NodeId, String>,
        disks: &BTreeMap<NodeId, u64>,
        removed: &BTreeSet<NodeId>,
    ) {
        let mut identity = self.identity();
        let mut next = StoredIdentity { members: members.clone(), ..identity.clone() };
        next.removed.extend(removed);
        next.disks.extend(disks);
        next.disks.retain(|node, _| members.contains_key(node));
        // Not by the members: a log that is applied again begins with those of long ago.
        next.last_starts.retain(|node, _| !removed.contains(node));
        next.refused.retain(|node, _| !removed.contains(node));
        if next != *identity {
            *identity = next;
            drop(identity);
            // A failure is not fatal: the log has the same after the next start.
            self.write_or_log();
        }
    }

    /// Stores the cluster that was founded. The node serves only after that.
    pub fn set_cluster(&self, record: FoundingRecord, founder: bool) -> Result<(), IdentityError> {
        let FoundingRecord { cluster, members, disks } = record;
        let next = StoredIdentity { cluster, members, disks, founder, ..self.current() };
        // No peer may hear of the cluster before it is on disk. Nothing else writes until then.
        write(&*self.world.disk, &self.dir, &next)
            .map_err(|source| IdentityError::Unusable { dir: self.dir.display().to_string(), source })?;
        *self.identity() = next;
        Ok(())
    }

    /// Stores that this node was removed from its cluster, so that it never starts again.
    pub fn set_removed(&self) {
        let node = self.identity().node;
        self.identity().removed.insert(node);
        self.write_or_log();
    }

    /// Stores that this node is now a member of the cluster that it joined.
    pub fn set_member(&self) {
        self.identity().joining = false;
        self.write_or_log();
    }

    /// Writes the changes that handshakes have made, until the task is aborted.
    pub async fn write_in_background(self: Arc<Self>) {
        loop {
            self.changed.notified().await;
            self.on_disk(Self::write_or_log).await;
        }
    }

    fn write_or_log(&self) {
        let _writing = self.world.block_on(self.writing.lock());
        if let Err(e) = write(&*self.world.disk, &self.dir, &self.current()) {
            tracing::error!("cannot write {}: {e}", self.dir.join(FILE).display());
        }
    }

    fn identity(&self) -> MutexGuard<'_, StoredIdentity> {
        self.identity.lock().expect("no panic while held")
    }
}

impl AdmissionRule for IdentityStore {
    /// Admits nodes that are unknown here for votes, log entries and snapshots, and nothing else.
    fn admission(&self, peer: NodeId, disk: u64, purpose: Purpose) -> Admission {
        let identity = self.identity();
        match (identity.disks.get(&peer), purpose) {
            (_, Purpose::Founding) => Admission::Guest,
            // With its disk the peer has lost its votes and acknowledged entries.
            (Some(known), _) if *known != disk => Admission::Refused(empty_disk(peer)),
            _ if identity.refused.contains_key(&peer) => Admission::Refused(identity.refused[&peer].clone()),
            _ if identity.members.contains_key(&peer) => Admission::Member,
            (_, Purpose::Replication | Purpose::Heartbeat | Purpose::Election | Purpose::Snapshot | Purpose::Probe) => {
                Admission::Guest
            }
            (_, Purpose::Forward | Purpose::Operations | Purpose::Sync | Purpose::Messages) => Admission::Later,
        }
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

    fn refuse(&self, peer: NodeId, why: &str) {
        let mut identity = self.identity();
        // Anybody with the cluster's id can pose as an unknown node, and must not bar its id.
        if identity.members.contains_key(&peer) && identity.refused.insert(peer, why.to_owned()).is_none() {
            self.changed.notify_one();
        }
    }
}

fn probe_writable(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    let path = dir.join(".writable");
    disk.open(&path)?;
    disk.remove(&path)
}

fn write(disk: &dyn Disk, dir: &Path, identity: &StoredIdentity) -> io::Result<()> {
    disk.replace(&dir.join(FILE), &serde_json::to_vec_pretty(identity)?)
}

/// Returns the line for a node whose disk is not the one that the cluster knows.
pub fn empty_disk(node: NodeId) -> String {
    format!(
        "node {node} has come back with an empty disk and no longer knows what it has acknowledged: \
         {REPLACE_NODE}"
    )
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn members() -> InitialCluster {
        InitialCluster { cluster: None, members: [(1, "a:1".to_owned()), (2, "b:1".to_owned())].into() }
    }

    /// A directory with other keys and the same format would be called damaged, and its operator
    /// would be advised to replace a healthy node.
    #[test]
    fn the_keys_of_the_file_change_only_with_its_format() {
        let json = serde_json::to_value(StoredIdentity::new(&World::system(), 1, &members())).unwrap();
        let keys = json.as_object().unwrap().keys().map(String::as_str).collect::<BTreeSet<_>>();
        assert_eq!(
            (FORMAT, keys),
            (
                3,
                BTreeSet::from([
                    "format",
                    "cluster",
                    "node",
                    "disk",
                    "disks",
                    "members",
                    "founder",
                    "joining",
                    "removed",
                    "last_starts",
                    "refused"
                ])
            ),
            "raise FORMAT"
        );
    }

    #[test]
    fn a_known_node_with_another_disk_is_refused_also_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let (identity, _) = open(&World::system(), dir.path(), 1, &members()).unwrap();
        let store = IdentityStore::new(&World::system(), dir.path(), identity, Vec::new());
        store.update(&members().members, &[(2, 77)].into(), &BTreeSet::new());
        for _ in 0..2 {
            let (identity, _) = open(&World::system(), dir.path(), 1, &members()).unwrap();
            let store = IdentityStore::new(&World::system(), dir.path(), identity, Vec::new());
            assert_eq!(store.admission(2, 77, Purpose::Election), Admission::Member);
            assert_eq!(store.admission(2, 78, Purpose::Election), Admission::Refused(empty_disk(2)));
        }
    }

    #[test]
    fn of_two_copies_that_start_together_only_one_is_admitted() {
        let dir = tempfile::tempdir().unwrap();
        let (identity, _) = open(&World::system(), dir.path(), 1, &members()).unwrap();
        let store = IdentityStore::new(&World::system(), dir.path(), identity, Vec::new());
        assert!(store.note_start(2, None, 10));
        // Both were asked for start 10, over two connections each.
        assert_eq!([11, 12, 11, 12].map(|start| store.note_start(2, Some(10), start)), [true, false, true, false]);
        assert_eq!(store.last_start(2), Some(11));
    }

    #[test]
    fn a_write_that_hangs_holds_up_no_handshake() {
        let dir = tempfile::tempdir().unwrap();
        let (identity, _) = open(&World::system(), dir.path(), 1, &members()).unwrap();
        let store = Arc::new(IdentityStore::new(&World::system(), dir.path(), identity, Vec::new()));
        // As a write that hangs holds it.
        let writing = store.writing.try_lock().unwrap();
        let hanging = store.clone();
        let writer = std::thread::spawn(move || hanging.update(&members().members, &[(2, 77)].into(), &[].into()));
        while !store.current().disks.contains_key(&2) {
            std::thread::yield_now();
        }
        assert_eq!(store.admission(2, 77, Purpose::Election), Admission::Member);
        assert!(store.note_start(2, None, 10));
        assert!(!writer.is_finished());
        drop(writing);
        writer.join().unwrap();
    }

    #[test]
    fn an_unknown_node_does_not_block_an_id() {
        let dir = tempfile::tempdir().unwrap();
        let (identity, _) = open(&World::system(), dir.path(), 1, &members()).unwrap();
        let store = IdentityStore::new(&World::system(), dir.path(), identity, Vec::new());
        // This node may have been away while node 4 was added.
        assert_eq!(store.admission(4, 66, Purpose::Election), Admission::Guest);
        assert_eq!(store.admission(4, 66, Purpose::Forward), Admission::Later);
        let mut grown = members().members;
        grown.insert(4, "d:1".to_owned());
        store.update(&grown, &[(4, 77)].into(), &BTreeSet::new());
        assert_eq!(store.admission(4, 77, Purpose::Forward), Admission::Member);
    }

    #[test]
    fn a_removal_is_kept_and_a_removed_node_does_not_start_again() {
        let dir = tempfile::tempdir().unwrap();
        let initial = InitialCluster { cluster: Some("blue".to_owned()), ..members() };
        let (identity, _) = open(&World::system(), dir.path(), 1, &initial).unwrap();
        let store = IdentityStore::new(&World::system(), dir.path(), identity, Vec::new());
        let left = [(1, "a:1".to_owned()), (3, "c:1".to_owned())].into();
        store.update(&left, &BTreeMap::new(), &[2].into());
        // An older list of removed nodes does not bring node 2 back.
        store.update(&left, &BTreeMap::new(), &BTreeSet::new());
        let (identity, _) = open(&World::system(), dir.path(), 1, &initial).unwrap();
        assert_eq!((&identity.members, &identity.removed), (&left, &[2].into()));
        IdentityStore::new(&World::system(), dir.path(), identity, Vec::new()).set_removed();
        let refused = open(&World::system(), dir.path(), 1, &initial).unwrap_err();
        assert!(matches!(refused, IdentityError::Removed { node: 1, .. }), "{refused}");
    }

    #[test]
    fn a_directory_is_refused_to_another_node_and_to_another_release_and_is_left_as_it_was() {
        let dir = tempfile::tempdir().unwrap();
        let (made, there) = open(&World::system(), dir.path(), 1, &members()).unwrap();
        assert!(!there);
        let (found, there) = open(&World::system(), dir.path(), 1, &members()).unwrap();
        assert!(there);
        assert_eq!(made, found, "the stored identity wins");
        let path = dir.path().join(FILE);
        let before = fs::read(&path).unwrap();
        assert!(matches!(
            open(&World::system(), dir.path(), 2, &members()),
            Err(IdentityError::AnotherNode { theirs: 1, .. })
        ));
        assert_eq!(fs::read(&path).unwrap(), before);
        fs::write(&path, br#"{"format": 9, "whatever": 1}"#).unwrap();
        assert!(matches!(
            open(&World::system(), dir.path(), 1, &members()),
            Err(IdentityError::AnotherFormat { theirs: 9, .. })
        ));
        fs::write(&path, b"{").unwrap();
        assert!(matches!(open(&World::system(), dir.path(), 1, &members()), Err(IdentityError::Damaged { .. })));
        fs::remove_file(&path).unwrap();
        fs::create_dir(dir.path().join("raft")).unwrap();
        assert!(matches!(open(&World::system(), dir.path(), 1, &members()), Err(IdentityError::Missing { .. })));
    }
}
