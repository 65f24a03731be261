//! The ids of all starts from one data directory (protocol T9).

use std::fs::{File, TryLockError};
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;

const FILE: &str = "starts";
const ID_LEN: usize = size_of::<u64>();

/// The file with a random id for each start.
///
/// - An id is on disk before a peer hears it. So no crash makes a directory look like an older
///   copy.
/// - No id is ever dropped, at 8 bytes for each start. Otherwise enough restarts would get an older
///   copy admitted, or an honest node refused.
/// - The file is locked while its node runs. The id of a second process would make the first one
///   look like an older copy.
pub struct StartsFile(File);

impl StartsFile {
    /// Opens or creates the file. Returns none if another process has locked it.
    pub fn lock(dir: &Path) -> io::Result<Option<Self>> {
        let file = File::options().read(true).write(true).create(true).truncate(false).open(dir.join(FILE))?;
        match file.try_lock() {
            Ok(()) => File::open(dir)?.sync_all().map(|()| Some(Self(file))),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(e)) => Err(e),
        }
    }

    /// Adds the id of this start, once. Returns all ids when it is on disk.
    pub fn add(&mut self, start: u64) -> io::Result<Vec<u64>> {
        let mut bytes = Vec::new();
        self.0.read_to_end(&mut bytes)?;
        // A part of an id is left by a power cut, before any peer heard it, and is overwritten.
        let (ids, _) = bytes.as_chunks::<ID_LEN>();
        self.0.write_all_at(&start.to_le_bytes(), (ids.len() * ID_LEN) as u64)?;
        self.0.sync_data()?;
        Ok(ids.iter().copied().map(u64::from_le_bytes).chain([start]).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_torn_id_costs_no_other_id() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(FILE), [&7_u64.to_le_bytes()[..], b"torn"].concat()).unwrap();
        let mut file = StartsFile::lock(dir.path()).unwrap().unwrap();
        assert_eq!(file.add(8).unwrap(), [7, 8]);
        assert_eq!(std::fs::read(dir.path().join(FILE)).unwrap(), [7, 8].map(u64::to_le_bytes).concat());
        assert!(StartsFile::lock(dir.path()).unwrap().is_none());
    }
}
