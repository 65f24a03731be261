//! The file in which the copy of the registry survives a restart of the agent (protocol G1).
//!
//! An agent that starts during an outage *restores* the saved copy, and then serves it like an
//! agent that has kept running. The file is only a cache: if it is missing, damaged or of an
//! unknown version, the agent has nothing to serve until it reaches its servers.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, BufReader, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use quorate_api::{Group, Member, Meta, Name};
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout};

use super::demand::Subscription;
use super::instance::Standing;
use super::scope::Scope;
use super::{Catalog, CatalogState};
use crate::private_file::replace_private_file;

/// The time between two saves grows with the copy, so that they write about 50 kB/s at most.
const PERIOD_MIN: Duration = Duration::from_secs(5);
const PERIOD_PER_INSTANCE: Duration = Duration::from_millis(10);
/// An older file is ignored, because its addresses may belong to other programs by now.
const AGE_MAX: Duration = Duration::from_hours(24);
/// An unchanged copy is saved this often, so that its file does not become too old.
const REFRESH_PERIOD: Duration = Duration::from_hours(1);

/// The content of the file. The name of its only field carries the format version.
#[derive(Debug, Serialize, Deserialize)]
enum Versioned {
    #[serde(rename = "catalog_v1")]
    V1(SavedCopy),
}

#[derive(Debug, Hash, Serialize, Deserialize)]
pub(super) struct SavedCopy {
    /// The age of the file when it was read.
    #[serde(skip)]
    pub age: Duration,
    pub source: CopySource,
    pub loaded: Subscription,
    /// The groups that an on-demand copy knows to exist.
    pub listed: Vec<Group>,
    pub services: Vec<SavedService>,
    pub owners: BTreeMap<Name, String>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SavedService {
    pub group: Group,
    /// The lowest fencing token, which decides between groups that differ only in case.
    pub token: String,
    pub members: Vec<(Member, Meta)>,
    /// The members that are not shown. An agent of 0.6.0 ignores them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub critical: Vec<(Member, Meta, Standing)>,
    /// The members that this agent has published. They may have failed since.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub own: Vec<Member>,
}

impl Hash for SavedService {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        (&self.group, &self.token, &self.own).hash(hasher);
        for (member, meta) in &self.members {
            (member, meta.as_str()).hash(hasher);
        }
        for (member, meta, standing) in &self.critical {
            (member, meta.as_str(), standing).hash(hasher);
        }
    }
}

/// The conditions under which a copy was read. It is restored only while they seem unchanged.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct CopySource {
    /// A hash of the agent's settings, including its servers and its access token.
    pub settings: String,
    /// The cluster id and the rights that a server has reported.
    pub cluster: Option<String>,
    pub scope: Scope,
}

/// Reads the file, unless it is absent, unusable or too old.
pub(super) async fn load(path: PathBuf) -> Option<SavedCopy> {
    let reading = spawn_blocking(move || match read(&path) {
        Ok(copy) => Some(copy),
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        Err(error) => {
            let path = path.display();
            tracing::warn!(%error, "ignoring the saved catalog {path}, which will be replaced");
            None
        }
    });
    reading.await.ok()?
}

fn read(path: &Path) -> io::Result<SavedCopy> {
    let age = fs::metadata(path)?.modified()?.elapsed().unwrap_or_default();
    if age > AGE_MAX {
        return Err(io::Error::other("it is more than a day old"));
    }
    let Versioned::V1(copy) = serde_json::from_reader(BufReader::new(File::open(path)?))?;
    Ok(SavedCopy { age, ..copy })
}

/// Keeps the file up to date forever, and deletes it while the copy has no valid source.
pub(super) async fn keep_saving(path: PathBuf, catalog: Arc<Catalog>) {
    let path = Arc::new(path);
    let mut last_save: Option<(u64, Instant)> = None;
    let mut is_failing = false;
    loop {
        let (status, source, copy) = {
            let state = catalog.read();
            (state.saving_status(), state.source().cloned(), state.to_saved())
        };

        let result = if let Some(copy) = copy {
            let mut hasher = DefaultHasher::new();
            copy.hash(&mut hasher);
            let hash = hasher.finish();
            if last_save.is_some_and(|(last, at)| last == hash && at.elapsed() < REFRESH_PERIOD) {
                Ok(())
            } else {
                let write = move |path: &Path| replace_private_file(path, &Versioned::V1(copy));
                let result = change_file(&path, write).await;
                last_save = result.is_ok().then(|| (hash, Instant::now()));
                result
            }
        } else if status == SavingStatus::Invalid {
            last_save = None;
            change_file(&path, remove).await
        } else {
            Ok(())
        };

        if let Err(error) = &result
            && !is_failing
        {
            tracing::warn!(
                %error,
                "cannot update {}, which the agent needs if it restarts during an outage: make \
                 its directory writable, or choose another one with --registrations",
                path.display()
            );
        }
        is_failing = result.is_err();

        // The copy of a former source must leave the disk immediately.
        let period = PERIOD_MIN + PERIOD_PER_INSTANCE * catalog.read().instance_count() as u32;
        let has_changed = |state: &CatalogState| {
            (state.saving_status() != status || state.source() != source.as_ref()).then_some(())
        };
        let _ = timeout(period, catalog.wait_for(has_changed)).await;
    }
}

/// The relation between the copy and its file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SavingStatus {
    /// The agent has not read the registry yet, so the file may be better than the copy.
    Starting,
    /// The copy comes from the servers, and should be saved.
    Valid,
    /// A server has rejected the agent, or has reported another cluster or other rights.
    Invalid,
}

async fn change_file(
    path: &Arc<PathBuf>,
    change: impl FnOnce(&Path) -> io::Result<()> + Send + 'static,
) -> io::Result<()> {
    let path = path.clone();
    spawn_blocking(move || change(&path)).await?
}

fn remove(path: &Path) -> io::Result<()> {
    if path.exists() { fs::remove_file(path) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use quorate_api::Mode;

    use super::*;

    #[test]
    fn g1_the_golden_file_is_restored_and_saved_unchanged() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/data/golden/catalog-v1.json");
        let golden = fs::read_to_string(path).unwrap();
        let Versioned::V1(copy) = serde_json::from_str(&golden).unwrap();
        let source = copy.source.clone();

        let mut state = CatalogState::new(Subscription::default());
        state.restore(copy, Mode::Cp);
        assert_eq!(state.members("web", &["blue"]).unwrap()[0].port, 80);
        assert_eq!(state.members("web", &[]).unwrap().len(), 1, "nobody wants the own member");
        assert_eq!(state.owner("boss").unwrap().unwrap().port, Some(81));
        assert!(state.members("db", &[]).is_err());

        state.mark_complete(&source.scope);
        state.set_source(Some(source));
        let saved = serde_json::to_string(&Versioned::V1(state.to_saved().unwrap())).unwrap();
        assert_eq!(saved, golden.trim_end());
    }
}
