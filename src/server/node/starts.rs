//! Records each start of a node, so that peers can detect an old copy of its data directory.
//!
//! A node that runs on an old copy, such as a restored disk image, may have forgotten its votes and
//! log entries, which Raft does not tolerate. So each start appends a random id to a file. Peers
//! remember the latest id, and in each handshake they ask whether the file has it (protocol T9):
//!
//! ```text
//! the directory is copied   [20]
//! the node restarts         [20, 21]   peers remember 21
//! the copy is put back      [20, 22]   peers ask for 21, and reject the node
//! ```

use std::io;
use std::path::{Path, PathBuf};

use crate::env::disk::{Disk, DiskFile};

const FILE_NAME: &str = "starts";
const ID_LEN: usize = size_of::<u64>();

/// The file of start ids, each a little-endian `u64`, oldest first.
///
/// - An id is durable before any peer learns it, so a crash never makes a directory look like an
///   older copy.
/// - Ids are never dropped, which costs 8 bytes per start. Otherwise, after enough restarts, an
///   older copy could be admitted or a genuine node rejected.
/// - The file is locked while its node runs. Otherwise a second process could append an id, and
///   peers that learned it would reject the first process as an older copy.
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
