//! The directory in which a node's server keeps its data (the placeholder `{data}`).
//!
//! Usually this is a plain directory. If the run has power failures or full disks, the directory is
//! on a disk image of its own, so that these faults hit only one node.

use std::fs;
use std::io;
use std::path::PathBuf;

use parking_lot::Mutex;

use crate::systems::damage::{FileDamage, damage_file};
use crate::systems::disk::{FileSystem, NodeDisk};
use crate::systems::environment::create_dir;

/// The size of a disk. Some servers preallocate large logs, or reject writes while little space is
/// free. The image is a sparse file, so only what is written takes space.
const DISK_BYTES: u64 = 4 << 30;

/// The data of one node, which is removed when this is dropped.
pub struct NodeStorage {
    /// The mount point of the disk. Without a disk, it equals `data_dir`.
    root: PathBuf,
    pub data_dir: PathBuf,
    /// None if the node has no server, or if no fault of the run needs a disk.
    disk: Option<NodeDisk>,
    last_damage: Mutex<Option<FileDamage>>,
}

impl NodeStorage {
    pub fn new(root: PathBuf, has_disk: bool) -> anyhow::Result<Self> {
        let mut disk = None;
        let mut data_dir = root.clone();
        if has_disk {
            disk = Some(NodeDisk::with_size(&root, FileSystem::Ext4, DISK_BYTES)?);
            // The root of a file system is not empty, which programs such as `initdb` reject.
            data_dir.push("data");
        }

        create_dir(&data_dir)?;
        Ok(Self { root, data_dir, disk, last_damage: Mutex::default() })
    }

    /// Runs a blocking function on the disk, if there is one.
    pub fn with_disk(
        &self,
        work: impl FnOnce(&NodeDisk) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let Some(disk) = &self.disk else { return Ok(()) };
        tokio::task::block_in_place(|| work(disk))
    }

    /// Damages one file, and returns a description of the damage.
    pub fn damage(&self, seed: u64) -> io::Result<String> {
        let damage = tokio::task::block_in_place(|| damage_file(&self.data_dir, seed))?;
        let description = damage.description.clone();
        *self.last_damage.lock() = Some(damage);
        Ok(description)
    }

    /// Restores the file that was damaged last, unless the server has changed the file since.
    pub fn undo_damage(&self) -> io::Result<()> {
        let Some(damage) = self.last_damage.lock().take() else { return Ok(()) };
        tokio::task::block_in_place(|| damage.undo())
    }
}

impl Drop for NodeStorage {
    fn drop(&mut self) {
        // Dropping the disk unmounts it, which must happen before its mount point is removed.
        self.disk = None;
        let _ = fs::remove_dir_all(&self.root);
    }
}
