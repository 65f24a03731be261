//! Writes a set of secret files, so that a failure leaves none of them half-written.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use anyhow::Context;
use tempfile::TempDir;

const FILE_MODE: u32 = 0o600;
/// The mode of scripts and directories.
const EXECUTABLE_MODE: u32 = 0o700;

/// Files that have not been written yet.
///
/// They are first written to a temporary directory on the same file system, and then renamed. A
/// full disk therefore changes nothing. No other user can open them at any time.
#[derive(Default)]
pub struct Files(Vec<PendingFile>);

struct PendingFile {
    /// The path, relative to the directory.
    path: PathBuf,
    content: Content,
    mode: u32,
}

enum Content {
    Bytes(Vec<u8>),
    CopyOf(PathBuf),
}

impl Files {
    pub fn add(&mut self, path: impl Into<PathBuf>, content: impl Into<Vec<u8>>) {
        let content = Content::Bytes(content.into());
        self.0.push(PendingFile { path: path.into(), content, mode: FILE_MODE });
    }

    pub fn add_copy(&mut self, path: impl Into<PathBuf>, source: &Path) {
        let content = Content::CopyOf(source.to_owned());
        self.0.push(PendingFile { path: path.into(), content, mode: FILE_MODE });
    }

    pub fn add_script(&mut self, path: impl Into<PathBuf>, content: impl Into<Vec<u8>>) {
        let content = Content::Bytes(content.into());
        self.0.push(PendingFile { path: path.into(), content, mode: EXECUTABLE_MODE });
    }

    pub fn write(&self, dir: &Path, is_new: bool) -> anyhow::Result<()> {
        if is_new { self.create(dir) } else { self.update(dir) }
    }

    /// Creates `dir` with all files in one step. Fails if `dir` has any content, so that two
    /// concurrent runs cannot mix their secrets.
    fn create(&self, dir: &Path) -> anyhow::Result<()> {
        let create = || {
            let staged = self.stage(dir.parent().unwrap_or(dir))?;
            fs::rename(staged.path(), dir)
        };
        create().with_context(|| {
            format!("cannot create {} (pass a new directory inside a writable one)", dir.display())
        })
    }

    /// Adds the files to `dir`, or replaces them. All other files stay.
    fn update(&self, dir: &Path) -> anyhow::Result<()> {
        let update = || -> io::Result<()> {
            let staged = self.stage(dir)?;
            for file in &self.0 {
                create_parent(&dir.join(&file.path))?;
            }

            for file in &self.0 {
                fs::rename(staged.path().join(&file.path), dir.join(&file.path))?;
            }
            Ok(())
        };
        update().with_context(|| format!("cannot write to {}", dir.display()))
    }

    /// Writes the files to a new temporary directory in `parent`.
    fn stage(&self, parent: &Path) -> io::Result<TempDir> {
        let staged = tempfile::Builder::new()
            .prefix(".quorate-provision-")
            .permissions(Permissions::from_mode(EXECUTABLE_MODE))
            .tempdir_in(parent)?;

        for PendingFile { path, content, mode } in &self.0 {
            let path = staged.path().join(path);
            create_parent(&path)?;

            let mut file = File::options().write(true).create_new(true).mode(*mode).open(path)?;
            match content {
                Content::Bytes(bytes) => file.write_all(bytes)?,
                Content::CopyOf(source) => _ = io::copy(&mut File::open(source)?, &mut file)?,
            }
            file.sync_all()?;
        }
        Ok(staged)
    }
}

fn create_parent(file: &Path) -> io::Result<()> {
    let parent = file.parent().expect("the file is in a directory");
    DirBuilder::new().recursive(true).mode(EXECUTABLE_MODE).create(parent)
}
