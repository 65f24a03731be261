//! A node's own copy of the cluster's credentials, in memory and in its data directory.
//!
//! The `cp` table cannot serve as that copy. A restart takes it back to the last snapshot, and only
//! a quorum can bring it forward again, whereas `ap` has to check access tokens without a quorum.

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use quorate_api::injected;
use quorate_table::{ClusterCredentials, decode_copy, encode_copy};
use tokio::sync::watch;
use tokio::time::sleep;

use super::config::Config;
use super::directory::CREDENTIALS_COPY;
use super::security::CredentialFiles;
use crate::credentials::CredentialsFile;
use crate::env::Env;
use crate::service::{Credentials, CurrentCredentials};
use crate::trust::Trusted;

/// The time after which a failed write of the file is repeated.
const RETRY_PERIOD: Duration = Duration::from_secs(1);

const STARTING: &str = "this server is catching up with the cluster's credentials";
const BEHIND: &str = "this server lacks a change of the cluster's credentials: check its disk, and \
    its link to the leader";
const NO_TOKENS: &str = "this server requires access tokens, but its cluster has none yet: run \
    `quorate credential import` at a server that has them in its --credentials file";

/// The credentials that a node knows, from which it derives [`Credentials`] (protocol T16).
///
/// - The copy never goes back, in memory or on the disk.
/// - The file exists only if the node has caught up at some time, and does not know it to be out of
///   date. A new node replays old generations, which must not count as a copy after a crash.
/// - A change is in effect before it is durable, and is confirmed only once it is durable.
/// - Only the log grants anything. A peer's copy can only spare access tokens that this copy has,
///   so a compromised peer cannot add one.
pub struct CredentialCopy {
    pub current: CurrentCredentials,
    /// The generation in the file, or `None` if there is no file.
    pub durable: watch::Sender<Option<u64>>,
    cluster: watch::Sender<Arc<ClusterCredentials>>,
    /// Locked while `current` is replaced, so that no older value replaces a newer one.
    doubts: Mutex<Doubts>,
    files: CredentialFiles,
    env: Env,
    path: PathBuf,
}

/// The reasons why the copy may be out of date.
#[derive(Default)]
struct Doubts {
    has_started: bool,
    /// The highest generation that the other servers have had for some time. It stays if they
    /// become unreachable, and falls only if a quorum refutes it.
    overdue_generation: u64,
    /// A peer's newer copy, which shows the access tokens that the missing changes do not affect.
    newer: Option<ClusterCredentials>,
}

impl CredentialCopy {
    /// Reads the copy in a data directory. A node whose copy is unreadable has none.
    pub async fn open(env: &Env, config: &Config, files: CredentialFiles) -> Arc<Self> {
        let path = config.data.join(CREDENTIALS_COPY);
        let disk = env.disk.clone();
        let file = path.clone();
        let reading =
            env.spawn_blocking(move || decode_copy(&disk.read(&file)?).map_err(io::Error::other));
        let mut stored = reading.await.flatten().inspect_err(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(
                    "cannot read {} ({error}), so this server serves once it reaches a quorum",
                    path.display()
                );
            }
        });
        if injected!(config.bugs, ForgetCredentials) {
            stored = Ok(ClusterCredentials::default());
        }

        let copy = Arc::new(Self {
            current: Trusted::new(Credentials::none(env.clock.clone())),
            durable: watch::Sender::new(stored.as_ref().ok().map(|stored| stored.generation)),
            cluster: watch::Sender::new(Arc::new(stored.unwrap_or_default())),
            doubts: Mutex::default(),
            files,
            env: env.clone(),
            path,
        });
        copy.publish(copy.lock_doubts());
        copy
    }

    pub fn generation(&self) -> u64 {
        self.cluster.borrow().generation
    }

    /// Returns the copy as its file has it.
    pub fn encode(&self) -> Vec<u8> {
        let cluster = self.cluster.borrow().clone();
        encode_copy(&cluster)
    }

    pub fn are_required(&self) -> bool {
        self.current.load().are_required
    }

    /// Returns the credentials that a cluster without any should get.
    pub fn initial(&self) -> Arc<CredentialsFile> {
        self.files.initial.as_ref().map(|file| file.load().clone()).unwrap_or_default()
    }

    /// Waits until there are initial credentials. Their file may be empty at the start.
    pub async fn wait_for_initial(&self) {
        let Some(file) = &self.files.initial else { return std::future::pending().await };
        file.withdrawn(|current| current.tokens.is_empty()).await;
    }

    /// Puts these credentials into effect, unless the copy is as new.
    pub fn adopt(&self, cluster: Arc<ClusterCredentials>) {
        let doubts = self.lock_doubts();
        if cluster.generation > self.generation() {
            self.cluster.send_replace(cluster);
            self.publish(doubts);
        }
    }

    /// Returns the overdue generation, if the copy lacks it.
    pub fn missing_generation(&self) -> Option<u64> {
        let overdue = self.lock_doubts().overdue_generation;
        (overdue > self.generation()).then_some(overdue)
    }

    /// Returns whether this copy or a peer's has shown what a generation has changed.
    pub fn has_seen(&self, generation: u64) -> bool {
        let newer = self.lock_doubts().newer.as_ref().map_or(0, |newer| newer.generation);
        generation <= newer.max(self.generation())
    }

    /// Records a peer's newer copy.
    pub fn compare_with(&self, newer: ClusterCredentials) {
        let mut doubts = self.lock_doubts();
        doubts.newer = Some(newer);
        self.publish(doubts);
    }

    /// Until the copy has this generation, serves only the access tokens that a peer's copy of that
    /// generation has unchanged.
    pub fn require_generation(&self, generation: u64) {
        let mut doubts = self.lock_doubts();
        let previous = doubts.overdue_generation;
        let overdue = previous.max(generation);
        let is_behind = overdue > self.generation();

        doubts.overdue_generation = overdue;
        doubts.newer.take_if(|newer| !is_behind || newer.generation != overdue);
        if is_behind && overdue != previous {
            if previous <= self.generation() {
                tracing::warn!("{BEHIND}; meanwhile it rejects the clients that may be affected");
            }
            self.publish(doubts);
            self.wake_writer();
        }
    }

    /// Stops requiring a generation that the cluster does not have.
    pub fn refute_generation(&self, generation: u64) {
        let mut doubts = self.lock_doubts();
        if doubts.overdue_generation == generation {
            doubts.overdue_generation = 0;
            doubts.newer = None;
            self.publish(doubts);
            self.wake_writer();
        }
    }

    fn wake_writer(&self) {
        self.cluster.send_modify(|_| {});
    }

    pub fn finish_start(&self) {
        let mut doubts = self.lock_doubts();
        doubts.has_started = true;
        self.publish(doubts);
    }

    /// Replaces the credentials that requests see.
    fn publish(&self, doubts: MutexGuard<Doubts>) {
        let cluster = self.cluster.borrow().clone();
        let CredentialFiles { own, initial } = &self.files;
        let is_replicated = cluster.generation != 0;

        let [own, initial] = [own, initial].map(|file| Some(file.as_ref()?.load().clone()));
        let sources = [own.as_deref(), if is_replicated { None } else { initial.as_deref() }];
        let files = Vec::from_iter(sources.into_iter().flatten());
        let mut next = self.current.load().rebuilt(&cluster, &files);

        next.unavailable = if !doubts.has_started && (is_replicated || initial.is_some()) {
            Some(STARTING)
        } else if doubts.overdue_generation > cluster.generation {
            if let Some(newer) = &doubts.newer
                && newer.generation >= doubts.overdue_generation
            {
                next.keep_unchanged(&next.rebuilt(newer, own.as_deref().as_slice()));
            }
            Some(BEHIND)
        } else if own.is_none() && next.are_required && next.is_empty() {
            Some(NO_TOKENS)
        } else {
            None
        };
        self.current.replace(next);
    }

    /// Follows the reloads of both files, until the task is aborted.
    pub async fn follow_files(self: Arc<Self>) {
        let follow = async |file: &Option<Arc<Trusted<CredentialsFile>>>| {
            let Some(file) = file else { return };
            loop {
                let seen = file.load().clone();
                self.publish(self.lock_doubts());
                file.replaced(&seen).await;
            }
        };
        tokio::join!(biased; follow(&self.files.own), follow(&self.files.initial));
    }

    /// Writes each generation to the file, until the task is aborted.
    pub async fn write_changes(self: Arc<Self>) {
        let mut cluster = self.cluster.subscribe();
        let mut has_warned = false;
        loop {
            if let Err(error) = self.write().await {
                if !has_warned {
                    tracing::warn!("cannot write {}: {error}; trying again", self.path.display());
                }
                has_warned = true;
                sleep(RETRY_PERIOD).await;
            } else {
                has_warned = false;
                let _ = cluster.changed().await;
            }
        }
    }

    /// Makes the copy durable, or deletes the file if the copy is out of date. Only one task may
    /// call this at a time.
    pub async fn write(&self) -> io::Result<()> {
        let cluster = self.cluster.borrow().clone();
        let is_behind = self.lock_doubts().overdue_generation > cluster.generation;
        let wanted = if is_behind { None } else { Some(cluster.generation) };
        if *self.durable.borrow() == wanted {
            return Ok(());
        }

        let disk = self.env.disk.clone();
        let path = self.path.clone();
        let writing = self.env.spawn_blocking(move || {
            // A restart must not bring an outdated copy back. Deleting works on a full disk.
            let directory = path.parent().unwrap_or(&path);
            let delete = || disk.remove(&path).and_then(|()| disk.sync_directory(directory));
            if is_behind {
                return delete();
            }
            disk.replace(&path, &encode_copy(&cluster)).or_else(|error| delete().and(Err(error)))
        });

        let written = writing.await.flatten();
        if written.is_ok() || !is_behind {
            self.durable.send_replace(if written.is_ok() { wanted } else { None });
        }
        written
    }

    fn lock_doubts(&self) -> MutexGuard<'_, Doubts> {
        self.doubts.lock().expect("no panic while held")
    }
}
