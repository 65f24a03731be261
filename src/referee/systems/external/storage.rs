//! The directory `{data}` of a node, and the disk below it.

use std::fs;
use std::io;
use std::path::PathBuf;
use std::sync::Mutex;

use crate::systems::disk::{FileDamage, FileSystem, NodeDisk, damage_file};
use crate::systems::environment::create_dir;
use crate::systems::lock;

/// The size of a disk. Some servers preallocate large logs, or reject writes while little space is
/// free. The image is a sparse file, so only what is written takes space.
const DISK_BYTES: u64 = 4 << 30;

/// The data of one node, which is removed when this is dropped.
pub struct NodeStorage {
    root: PathBuf,
    pub data_dir: PathBuf,
    /// None if the node has no server, or if no fault of the run needs a disk.
    disk: Option<NodeDisk>,
    last_damage: Mutex<Option<FileDamage>>,
}

impl NodeStorage {
    pub fn new(root: PathBuf, has_disk: bool) -> anyhow::Result<Self> {
        let disk = has_disk
            .then(|| NodeDisk::with_size(&root, FileSystem::Ext4, DISK_BYTES))
            .transpose()?;
        // The root of a file system is not empty, which programs such as `initdb` reject.
        let data_dir = if has_disk { root.join("data") } else { root.clone() };
        create_dir(&data_dir)?;
        Ok(Self { root, data_dir, disk, last_damage: Mutex::default() })
    }

    /// Runs a blocking function on the disk, if there is one.
    pub fn with_disk(
        &self,
        work: impl FnOnce(&NodeDisk) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        self.disk.as_ref().map_or(Ok(()), |disk| tokio::task::block_in_place(|| work(disk)))
    }

    /// Damages one file, and returns a description of the damage.
    pub fn damage(&self, seed: u64) -> io::Result<String> {
        let damage = tokio::task::block_in_place(|| damage_file(&self.data_dir, seed))?;
        let description = damage.description.clone();
        *lock(&self.last_damage) = Some(damage);
        Ok(description)
    }

    /// Undoes the last damage if that is still safe.
    pub fn undo_damage(&self) -> io::Result<()> {
        let damage = lock(&self.last_damage).take();
        damage.map_or(Ok(()), |damage| tokio::task::block_in_place(|| damage.undo()))
    }
}

impl Drop for NodeStorage {
    fn drop(&mut self) {
        self.disk = None;
        let _ = fs::remove_dir_all(&self.root);
    }
}
