//! The file in which the registrations of this machine survive a restart of the agent (protocol
//! G6).
//!
//! The file is one JSON document with all registrations, and with the ids of the leases that
//! publish them. A restarted agent resumes those leases, so that its services never leave the
//! catalog. The file contains access tokens, so only its owner may read it.
//!
//! Two more files are beside it: `FILE.lock`, which the running agent keeps locked, and briefly
//! `FILE.new`, the next version.

use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use quorate_api::LeaseId;
use quorate_client::AccessToken;
use serde::{Deserialize, Serialize};

use super::registration::{LocalRegistration, read_token, write_token};
use crate::private_file::{create_directory, parent, replace_private_file};

/// The content of the file. The name of the registrations field carries the format version, so an
/// agent rejects formats that it does not know.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct SavedRegistrations {
    #[serde(rename = "registrations_v1")]
    pub(super) rows: Vec<LocalRegistration>,
    pub(super) leases: Vec<SavedLease>,
    /// The result of [`RegistrationFile::origin`] when the file was written.
    origin: String,
}

/// The lease that holds the memberships of an access token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SavedLease {
    #[serde(
        rename = "access_token",
        serialize_with = "write_token",
        deserialize_with = "read_token"
    )]
    pub token: AccessToken,
    pub id: LeaseId,
}

/// The file of one agent.
///
/// Invariants:
/// - After a crash or a power failure the file has one complete version, because each version is
///   written to another file, synced, and then renamed.
/// - The file is written, and its leases are used, only under a lock, so two agents never share it.
#[derive(Debug)]
pub(crate) struct RegistrationFile {
    path: PathBuf,
    /// The lock file, once this agent has locked it. Closing it releases the lock.
    lock: Option<File>,
}

impl RegistrationFile {
    /// Opens and reads the chosen file, or else the default file for the Consul port. If no file
    /// was chosen and the default does not exist, the agent needs no writable directory until the
    /// first registration.
    pub fn open(
        chosen: Option<&Path>,
        port: SocketAddr,
    ) -> Result<(Self, SavedRegistrations), String> {
        let path = match chosen {
            Some(path) => path.to_owned(),
            None => default_path(port),
        };
        let mut file = Self { path, lock: None };
        if chosen.is_none() && !file.path.exists() {
            return Ok((file, SavedRegistrations::default()));
        }

        match file.read() {
            Ok(saved) => Ok((file, saved)),
            Err(error) => {
                Err(format!("cannot use {} for registrations: {error}", file.path.display()))
            }
        }
    }

    /// Replaces the content durably. Blocks the thread.
    pub(super) fn save(
        &mut self,
        rows: Vec<LocalRegistration>,
        leases: Vec<SavedLease>,
    ) -> Result<(), String> {
        self.write(rows, leases).map_err(|error| {
            format!("cannot save the registrations in {}: {error}", self.path.display())
        })
    }

    fn read(&mut self) -> io::Result<SavedRegistrations> {
        // A full or read-only disk must not keep the agent from starting. Each save tries to take
        // the lock again.
        match self.lock() {
            Err(error) if is_unwritable(&error) => {
                let path = self.path.display();
                tracing::warn!(%error, "services cannot register until {path} can be written");
            }
            result => result?,
        }

        let bytes = match fs::read(&self.path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            result => result?,
        };
        if bytes.is_empty() {
            return Ok(SavedRegistrations::default());
        }

        let mut saved: SavedRegistrations = serde_json::from_slice(&bytes).map_err(|reason| {
            io::Error::other(format!(
                "it is damaged, or from a later release ({reason}). Move it away and restart the \
                 services of this machine, so that they register again"
            ))
        })?;

        // The original of a copied file may still be in use. Two agents with the same lease would
        // delete each other's members.
        if self.lock.is_none() || self.origin()?.is_none_or(|origin| origin != saved.origin) {
            saved.leases.clear();
        }
        Ok(saved)
    }

    /// Identifies this boot of this machine and the lock file's inode, so that a copied file can be
    /// detected. Returns `None` without a boot id, because a cloned disk has the same inodes.
    fn origin(&self) -> io::Result<Option<String>> {
        let Ok(boot) = fs::read_to_string("/proc/sys/kernel/random/boot_id") else {
            return Ok(None);
        };
        let lock = self.lock.as_ref().expect("the file is locked first").metadata()?;
        Ok(Some(format!("{}/{}/{}", boot.trim(), lock.dev(), lock.ino())))
    }

    fn write(&mut self, rows: Vec<LocalRegistration>, leases: Vec<SavedLease>) -> io::Result<()> {
        self.lock()?;
        let saved = SavedRegistrations { rows, leases, origin: self.origin()?.unwrap_or_default() };
        replace_private_file(&self.path, &saved)
    }

    /// Takes the lock, unless this agent has it. The lock is on a separate file, because each save
    /// replaces the main file.
    fn lock(&mut self) -> io::Result<()> {
        if self.lock.is_some() {
            return Ok(());
        }

        // A save would replace a device such as /dev/null.
        if self.path.exists() && !self.path.is_file() {
            return Err(io::Error::other("it is not a regular file"));
        }

        // An existing lock file can be locked even on a disk that cannot be written.
        create_directory(parent(&self.path))?;
        let path = self.path.with_added_extension("lock");
        let lock = match File::options().append(true).create(true).mode(0o600).open(&path) {
            Err(error) if is_unwritable(&error) && path.exists() => File::open(path)?,
            result => result?,
        };

        lock.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => io::Error::other("another agent is using it"),
            TryLockError::Error(error) => error,
        })?;
        self.lock = Some(lock);
        Ok(())
    }
}

/// Returns whether an error is a fault of the disk, which must not keep the agent from serving DNS.
fn is_unwritable(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::ReadOnlyFilesystem | ErrorKind::StorageFull | ErrorKind::QuotaExceeded
    )
}

pub(crate) fn default_path(port: SocketAddr) -> PathBuf {
    let state_home = match std::env::var_os("XDG_STATE_HOME").map(PathBuf::from) {
        Some(path) if path.is_absolute() => path,
        Some(_) | None => std::env::home_dir().unwrap_or_default().join(".local/state"),
    };
    state_home.join(format!("quorate/agent-{}-{}.json", port.ip(), port.port()))
}
