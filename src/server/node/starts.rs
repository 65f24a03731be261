//! The ids of all starts from one data directory (protocol T9).
//!
//! Each peer remembers the id of this node's latest start, and asks for it in every handshake. A
//! directory that lacks the id is an older copy, which may have forgotten votes and log entries.

use std::io;
use std::path::{Path, PathBuf};

use crate::env::disk::{Disk, DiskFile};

const FILE_NAME: &str = "starts";
const ID_LEN: usize = size_of::<u64>();

/// The file with a random id for each start.
///
/// - An id is durable before any peer learns it, so a crash never makes a directory look like an
///   older copy.
/// - Ids are never dropped, which costs 8 bytes per start. Otherwise, after enough restarts, an
///   older copy could be admitted or a genuine node rejected.
/// - The file is locked while its node runs. The id of a second process would make the first one
///   look like an older copy.
pub struct StartsFile {
    file: Box<dyn DiskFile>,
    path: PathBuf,
}

impl StartsFile {
    /// Opens or creates the file. Returns `None` if another process has locked it.
    pub fn lock(disk: &dyn Disk, dir: &Path) -> io::Result<Option<Self>> {
        let path = dir.join(FILE_NAME);
        let file = disk.open(&path)?;
        if !file.try_lock()? {
            return Ok(None);
        }

        // The file may be new, and its name is durable only once the directory has been synced.
        disk.sync_directory(dir)?;
        Ok(Some(Self { file, path }))
    }

    /// Appends the id of this start, and returns all ids once it is durable. Call this only once.
    pub fn append(&mut self, disk: &dyn Disk, start: u64) -> io::Result<Vec<u64>> {
        let bytes = disk.read(&self.path)?;

        // A power failure can leave a partial id, which no peer has seen. It is overwritten.
        let (ids, _partial_id) = bytes.as_chunks::<ID_LEN>();
        let end = (ids.len() * ID_LEN) as u64;
        self.file.write_at(&start.to_le_bytes(), end)?;
        self.file.sync()?;

        Ok(ids.iter().copied().map(u64::from_le_bytes).chain([start]).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::system_disk::SystemDisk;

    #[test]
    fn a_torn_id_does_not_affect_other_ids() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(FILE_NAME), [&7_u64.to_le_bytes()[..], b"torn"].concat())
            .unwrap();
        let mut file = StartsFile::lock(&SystemDisk, dir.path()).unwrap().unwrap();
        assert_eq!(file.append(&SystemDisk, 8).unwrap(), [7, 8]);
        assert_eq!(
            std::fs::read(dir.path().join(FILE_NAME)).unwrap(),
            [7, 8].map(u64::to_le_bytes).concat()
        );
        assert!(StartsFile::lock(&SystemDisk, dir.path()).unwrap().is_none());
    }
}
