//! The states in which a power failure may leave a node's files.
//!
//! The model guarantees only what POSIX does, which is less than ext4 and XFS guarantee:
//!
//! - A sync of a file makes its content and length durable, but not its name.
//! - A sync of a directory makes the names in it durable.
//! - Any subset of the unsynced changes may survive: sectors of writes, changes of length, and
//!   changes of names. Only sector writes and renames are atomic.
//!
//! Pillai et al., "All File Systems Are Not Created Equal" (OSDI 2014), describe this method.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};

use super::recorder::Event;

const SECTOR_LEN: u64 = 512;

/// The files under a root directory, each with its durable content and its unsynced changes.
#[derive(Clone, Default)]
pub struct DiskModel {
    inodes: Vec<Inode>,
    names: BTreeMap<PathBuf, usize>,
    durable_names: BTreeMap<PathBuf, usize>,
    /// The changes of names since their directory's last sync, oldest first.
    unsynced_names: Vec<NameChange>,
}

/// Paths of one directory, each with its new inode or with none. A rename has two paths.
type NameChange = Vec<(PathBuf, Option<usize>)>;

#[derive(Clone, Default)]
struct Inode {
    is_directory: bool,
    durable: Vec<u8>,
    unsynced: Vec<FileChange>,
}

#[derive(Clone)]
enum FileChange {
    Write { offset: u64, bytes: Arc<[u8]> },
    SetLen(u64),
}

/// The rule by which unsynced changes survive a crash.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Survival {
    /// Everything survives, as when only the process is killed.
    Everything,
    /// No file grows, and everything else survives. ext4 does this after `sync_file_range`.
    Overwrites,
    /// Names and lengths survive, but data does not. New parts of files read as zeros.
    Metadata,
    /// Nothing survives.
    Nothing,
    /// Each change of a name or length survives with this probability, and so does each aligned
    /// unit of each write.
    Random { probability: f64, unit_len: u64 },
}

impl Survival {
    pub fn draw(random: &mut Xoshiro256PlusPlus) -> Self {
        let probability = [0.1, 0.5, 0.5, 0.9, 0.99, 0.999][random.random_range(0..6)];
        let unit_len = [SECTOR_LEN, 4 << 10, 128 << 10, 1 << 20][random.random_range(0..4)];
        match random.random_range(0..12) {
            0 => Self::Everything,
            1 => Self::Metadata,
            2 => Self::Nothing,
            3 | 4 => Self::Overwrites,
            _ => Self::Random { probability, unit_len },
        }
    }

    fn keeps_metadata(self, random: &mut Xoshiro256PlusPlus) -> bool {
        self == Self::Metadata || self.keeps_bytes(random)
    }

    fn keeps_bytes(self, random: &mut Xoshiro256PlusPlus) -> bool {
        match self {
            Self::Everything | Self::Overwrites => true,
            Self::Metadata | Self::Nothing => false,
            Self::Random { probability, .. } => random.random_bool(probability),
        }
    }
}

impl DiskModel {
    /// Reads a directory below the root, if it exists. All of it counts as durable.
    pub fn read(root: &Path, directory: &Path) -> Self {
        let mut model = Self::default();
        let mut paths = Vec::from_iter(directory.exists().then(|| directory.to_owned()));
        while let Some(path) = paths.pop() {
            let is_directory = path.is_dir();
            if is_directory {
                paths.extend(fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
            }
            let durable = if is_directory { Vec::new() } else { fs::read(&path).unwrap() };
            model.names.insert(path.strip_prefix(root).unwrap().to_owned(), model.inodes.len());
            model.inodes.push(Inode { is_directory, durable, unsynced: Vec::new() });
        }
        model.durable_names.clone_from(&model.names);
        model
    }

    pub fn apply(&mut self, event: &Event) {
        match event {
            Event::CreateDirectory(path) => self.create(path, true),
            Event::CreateFile(path) => self.create(path, false),
            Event::Rename { from, to } => {
                self.change_names(vec![(from.clone(), None), (to.clone(), Some(self.names[from]))]);
            }
            Event::Remove(path) if self.names.contains_key(path) => {
                self.change_names(vec![(path.clone(), None)])
            }
            Event::Write { path, offset, bytes, .. } => {
                self.inode(path)
                    .unsynced
                    .push(FileChange::Write { offset: *offset, bytes: bytes.clone() });
            }
            Event::SetLen { path, len } => self.inode(path).unsynced.push(FileChange::SetLen(*len)),
            Event::Sync { path, .. } => self.sync(path),
            Event::Remove(_) | Event::Acknowledged(_) => {}
        }
    }

    /// Creates a file or directory, unless it already exists or its parent is missing.
    fn create(&mut self, path: &Path, is_directory: bool) {
        if !self.names.contains_key(path) && has_parent(&self.names, path) {
            self.inodes.push(Inode { is_directory, ..Inode::default() });
            self.change_names(vec![(path.to_owned(), Some(self.inodes.len() - 1))]);
        }
    }

    fn change_names(&mut self, change: NameChange) {
        apply_name_change(&mut self.names, &change);
        self.unsynced_names.push(change);
    }

    fn inode(&mut self, path: &Path) -> &mut Inode {
        &mut self.inodes[self.names[path]]
    }

    fn sync(&mut self, path: &Path) {
        for change in
            self.unsynced_names.extract_if(.., |change| change[0].0.parent() == Some(path))
        {
            apply_name_change(&mut self.durable_names, &change);
        }
        if let Some(inode) = self.names.get(path) {
            self.inodes[*inode].sync();
        }
    }

    /// Returns the paths whose visible content differs between the two models.
    pub fn differences<'a>(&'a self, other: &'a Self) -> BTreeSet<&'a PathBuf> {
        let paths = self.names.keys().chain(other.names.keys()).collect::<BTreeSet<_>>();
        paths.into_iter().filter(|path| self.content(path) != other.content(path)).collect()
    }

    /// Returns the content of a file without the zeros at its end. sled truncates its file on
    /// several threads, whose calls the kernel may execute in another order than was recorded.
    fn content(&self, path: &Path) -> Option<Vec<u8>> {
        let mut inode = self.inodes[*self.names.get(path)?].clone();
        inode.sync();
        while inode.durable.pop_if(|byte| *byte == 0).is_some() {}
        Some(inode.durable)
    }

    /// Writes the files, as a crash would leave them, into `root`. They must not exist there yet.
    pub fn write_crash_state(&self, root: &Path, survival: Survival, seed: u64) {
        let random = &mut Xoshiro256PlusPlus::seed_from_u64(seed);
        let mut names = self.durable_names.clone();
        for change in self.unsynced_names.iter().filter(|_| survival.keeps_metadata(random)) {
            apply_name_change(&mut names, change);
        }
        for (path, inode) in names {
            let path = root.join(path);
            let inode = &self.inodes[inode];
            // A file is lost with its directory.
            if !path.parent().unwrap().exists() {
                continue;
            }
            match inode.is_directory {
                true => fs::create_dir(path).unwrap(),
                false => inode.write_crash_state(&File::create(path).unwrap(), survival, random),
            }
        }
    }
}

impl Inode {
    fn sync(&mut self) {
        for change in std::mem::take(&mut self.unsynced) {
            match change {
                FileChange::Write { offset, bytes } => {
                    let range = offset as usize..offset as usize + bytes.len();
                    self.set_len(self.durable.len().max(range.end));
                    self.durable[range].copy_from_slice(&bytes);
                }
                FileChange::SetLen(len) => self.set_len(len as usize),
            }
        }
    }

    /// Replaces `Vec::resize`, which is too slow in a test build.
    fn set_len(&mut self, len: usize) {
        self.durable.extend_from_slice(&vec![0; len.saturating_sub(self.durable.len())]);
        self.durable.truncate(len);
    }

    fn write_crash_state(&self, file: &File, survival: Survival, random: &mut Xoshiro256PlusPlus) {
        file.write_all_at(&self.durable, 0).unwrap();
        let unit_len =
            if let Survival::Random { unit_len, .. } = survival { unit_len } else { u64::MAX };
        for change in &self.unsynced {
            match change {
                FileChange::Write { offset, bytes } => {
                    let mut from = *offset;
                    let end = offset + bytes.len() as u64;
                    // The new length may survive without the bytes, which then read as zeros.
                    if end > file.metadata().unwrap().len() && survival.keeps_metadata(random) {
                        file.set_len(end).unwrap();
                    }
                    while from < end {
                        let to = (from - from % unit_len).saturating_add(unit_len).min(end);
                        if survival.keeps_bytes(random) {
                            file.write_all_at(
                                &bytes[(from - offset) as usize..(to - offset) as usize],
                                from,
                            )
                            .unwrap();
                        }
                        from = to;
                    }
                }
                FileChange::SetLen(len) if survival.keeps_metadata(random) => {
                    file.set_len(*len).unwrap()
                }
                FileChange::SetLen(_) => {}
            }
        }
        if survival == Survival::Overwrites {
            file.set_len(file.metadata().unwrap().len().min(self.durable.len() as u64)).unwrap();
        }
    }
}

fn has_parent(names: &BTreeMap<PathBuf, usize>, path: &Path) -> bool {
    path.parent().is_some_and(|parent| parent.as_os_str().is_empty() || names.contains_key(parent))
}

fn apply_name_change(names: &mut BTreeMap<PathBuf, usize>, change: &NameChange) {
    for (path, inode) in change {
        match inode {
            Some(inode) => names.insert(path.clone(), *inode),
            None => names.remove(path),
        };
    }
}
