//! Writes the agent's files, so that they survive a power failure and only its user can read them.

use std::fs::{self, DirBuilder, File};
use std::io::{self, BufWriter, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;

use serde::Serialize;

/// Durably replaces a file with JSON that only its owner may read. Blocks the thread.
pub(crate) fn replace_private_file(path: &Path, content: &impl Serialize) -> io::Result<()> {
    create_directory(parent(path))?;

    // The new version is created exclusively, because a file that is left over might have other
    // permissions, or be somebody's symbolic link.
    let new_path = path.with_added_extension("new");
    match fs::remove_file(&new_path) {
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        result => result?,
    }
    let file = File::options().write(true).create_new(true).mode(0o600).open(&new_path)?;

    let mut writer = BufWriter::new(&file);
    let written = serde_json::to_writer(&mut writer, content).map_err(io::Error::from);
    if let Err(error) = written.and_then(|()| writer.flush()).and_then(|()| file.sync_all()) {
        // A partial file would keep a full disk full.
        let _ = fs::remove_file(&new_path);
        return Err(error);
    }

    // The rename is durable only once the directory is synced.
    fs::rename(&new_path, path)?;
    sync_parent(path)
}

/// Returns the directory that contains a path, which is `.` for a bare file name.
pub(crate) fn parent(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        Some(_) | None => Path::new("."),
    }
}

fn sync_parent(path: &Path) -> io::Result<()> {
    File::open(parent(path))?.sync_all()
}

/// Creates a directory and its missing ancestors, so that they survive a power failure.
pub(crate) fn create_directory(path: &Path) -> io::Result<()> {
    let missing = path.ancestors().take_while(|ancestor| !ancestor.exists()).collect::<Vec<_>>();
    DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    for created in missing {
        sync_parent(created)?;
    }
    Ok(())
}
