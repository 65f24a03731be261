//! Writes a secret or a backup to a file that is private, and is either complete or unchanged.

use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::{self, Path, PathBuf};
use std::time::Duration;

use tempfile::NamedTempFile;

/// The beginning of the name of each draft.
const DRAFT_PREFIX: &str = ".quorate-draft-";
/// The time without a write after which a draft is that of a command that was killed.
const ABANDONED_AFTER: Duration = Duration::from_hours(1);

/// The content of a file that does not have its name yet. Dropping it deletes it.
pub(crate) struct Draft(NamedTempFile);

/// Returns the file that a path leads to, so that a symbolic link stays. Fails for a device, a pipe
/// or a directory, which a rename would replace or could not replace.
pub(crate) fn resolve(file: &Path) -> io::Result<PathBuf> {
    match fs::metadata(file) {
        Ok(metadata) if metadata.is_file() => fs::canonicalize(file),
        Ok(_) => Err(io::Error::other("it is not a regular file: name one")),
        Err(_) if file.as_os_str().as_encoded_bytes().ends_with(b"/") => {
            Err(io::Error::other("there is no such directory: create it, or name a file"))
        }
        Err(_) => path::absolute(file),
    }
}

impl Draft {
    /// Begins a file in the directory of `file`, which has been [resolved](resolve).
    pub fn beside(file: &Path) -> io::Result<Self> {
        let directory = file.parent().unwrap_or(file);
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            if entry.file_name().to_string_lossy().starts_with(DRAFT_PREFIX)
                && let Ok(written_at) = entry.metadata().and_then(|it| it.modified())
                && written_at.elapsed().is_ok_and(|age| age > ABANDONED_AFTER)
            {
                let _ = fs::remove_file(entry.path());
            }
        }
        tempfile::Builder::new().prefix(DRAFT_PREFIX).tempfile_in(directory).map(Self)
    }

    /// Begins a file with one line, and syncs it, so that a full disk shows now.
    pub fn of_line(file: &Path, line: &str) -> io::Result<Self> {
        let draft = Self::beside(file)?;
        writeln!(draft.file(), "{line}")?;
        draft.file().sync_all()?;
        Ok(draft)
    }

    pub fn file(&self) -> &File {
        self.0.as_file()
    }

    pub fn path(&self) -> &Path {
        self.0.path()
    }

    /// Durably replaces `file`. A service can still read the new one, because it gets the owner of
    /// the old one, and stays readable to its group unless everybody could read it.
    pub fn replace(self, file: &Path) -> io::Result<()> {
        if let Ok(old) = fs::metadata(file)
            && fchown(self.file(), Some(old.uid()), Some(old.gid())).is_ok()
            && old.mode() & 0o044 == 0o040
        {
            self.file().set_permissions(Permissions::from_mode(0o640))?;
        }

        self.file().sync_all()?;
        self.0.persist(file)?;
        sync_directory_of(file)
    }

    /// Durably creates `file`, which must not exist.
    pub fn create(self, file: &Path) -> io::Result<()> {
        self.file().sync_all()?;
        self.0.persist_noclobber(file).map_err(|error| match error.error.kind() {
            ErrorKind::AlreadyExists => {
                io::Error::other("it exists: move it away, or name another")
            }
            _ => error.error,
        })?;
        sync_directory_of(file)
    }
}

/// Makes a rename durable. A directory that is writable but not readable cannot be synced.
fn sync_directory_of(file: &Path) -> io::Result<()> {
    File::open(file.with_file_name(".")).map_or(Ok(()), |directory| directory.sync_all())
}
