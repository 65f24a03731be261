//! Reads one key, or the keys under a prefix, from the servers (protocol G3).
//!
//! Each result has an *index*, a number that changes whenever the result does. A key has an index
//! of its own. For a list or an absent key, the agent makes one by remembering the previous result.
//!
//! A blocking read has to learn every second whether its result still holds, and fetching the data
//! each time would be expensive. The reader sends a *change check* instead, which asks a server
//! whether the keys have changed since an earlier check. That earlier check is the *baseline*:
//!
//! ```text
//! 0 s  check, then read   the check becomes the baseline of the result
//! 1 s  check              unchanged: this check becomes the baseline
//! 2 s  check, then read   changed: there is a new result, with this check as its baseline
//! ```

use std::io::Write;
use std::sync::Arc;
use std::time::Duration;

use quorate_api::{
    ChangedBody, Entry, Name, NameSelection, Provenance, Query, QueryResult, Rejection, Reply,
    Revision,
};

use super::api::{ConsulApi, Registry, hash};
use super::body::{JsonWriter, TooLong};
use super::key::{Key, revision_index};
use super::last_reads::LastRead;
use super::lists::read_list;
use super::request::ConsulRequest;
use super::response::{ApiError, Freshness, HttpResponse, plain, typed, with_index};
use super::sessions::{has_lapsed, lapse_threshold};
use super::subscriptions::{Baseline, ObservedLock};
use crate::index::next_index;

/// The reader of the keys that one request asks for.
pub(super) struct KeyReader<'a> {
    pub api: &'a ConsulApi,
    pub request: &'a ConsulRequest,
    pub registry: Registry<'a>,
    pub selection: NameSelection,
    /// True if the client accepts outdated data.
    pub is_stale: bool,
}

/// A response, and its baseline unless only another read can tell whether it still holds.
type KeyResponse = (HttpResponse, Option<Baseline>);

impl KeyReader<'_> {
    /// Reads the keys for a request that does not block.
    pub async fn read_once(&self) -> Result<HttpResponse, ApiError> {
        // With a baseline, the blocking read that usually follows a list need not read it again.
        // Any earlier check will do.
        let mut check = None;
        if self.request.is_for_prefix() {
            check = match self.api.last_reads.get(self.read_id()).and_then(|last| last.check) {
                None => Some(self.check_changed(None).await?),
                earlier => earlier,
            };
        }
        Ok(self.read(check, || {}).await?.0)
    }

    /// Returns the parameters that shape the response.
    pub fn format(&self) -> String {
        let flags = ["keys", "raw", "pretty"].map(|name| self.request.has(name));
        format!("{flags:?}{}", self.request.get("separator").unwrap_or_default())
    }

    /// Sends a change check, and returns it if the result is unchanged since the baseline.
    pub async fn check_unchanged(
        &self,
        baseline: &Baseline,
    ) -> Result<Option<Arc<ChangedBody>>, ApiError> {
        let check = self.check_changed(Some(baseline)).await?;

        // The result also depends on the client's permissions (the scope), and on the key's lock.
        let is_unchanged = !check.changed
            && check.scope == baseline.check.scope
            && self.has_same_lock(baseline).await?;
        Ok(is_unchanged.then_some(check))
    }

    /// Returns the baseline of the list that has given the client its index, if the agent has it.
    pub fn remembered_baseline(&self, client_index: u64) -> Option<Baseline> {
        let last_read = self.api.last_reads.get(self.read_id())?;
        if last_read.index != client_index {
            return None;
        }
        Some(Baseline { check: last_read.check?, lock: None })
    }

    /// Sends a change check. Without a baseline, it only yields a position for the next check.
    pub async fn check_changed(
        &self,
        baseline: Option<&Baseline>,
    ) -> Result<Arc<ChangedBody>, ApiError> {
        let since = baseline.and_then(|baseline| baseline.check.position.as_deref());
        Ok(Arc::new(self.registry.check_changed(&self.selection, since).await?))
    }

    /// Returns whether the key's session is as it was at the baseline.
    async fn has_same_lock(&self, baseline: &Baseline) -> Result<bool, ApiError> {
        match baseline.lock {
            Some(lock) => Ok(has_lapsed(&self.registry, &lock.session).await? == lock.had_lapsed),
            None => Ok(true),
        }
    }

    /// Reads the keys. `check` is a change check that was made before this call. `on_growing` is
    /// called as soon as a list turns out to have several pages.
    ///
    /// The check becomes the result's baseline only if it *precedes* the data, which means that the
    /// data includes every change up to the check. The read may reach a server that lags, and later
    /// checks would then miss a change.
    pub async fn read(
        &self,
        check: Option<Arc<ChangedBody>>,
        on_growing: impl Fn(),
    ) -> Result<KeyResponse, ApiError> {
        match &self.selection {
            NameSelection::One(name) => self.read_one(name, check).await,
            NameSelection::Prefix(prefix) => self.read_prefix(prefix, check, on_growing).await,
        }
    }

    async fn read_one(
        &self,
        name: &Name,
        check: Option<Arc<ChangedBody>>,
    ) -> Result<KeyResponse, ApiError> {
        let mut reply = read_key(&self.registry, name).await?;
        let mut _turn = None;
        if reply.value.as_ref().is_some_and(|key| key.content.is_none()) {
            _turn = Some(self.api.limits.large_values.wait(self.registry.token).await?);
            reply = read_key(&self.registry.with_large_values(), name).await?;
        }
        let Reply { value: key, revision, provenance } = reply;
        let key = key.filter(Key::exists);
        let index = self.remember_key(key.as_ref(), &revision);

        let baseline = match check {
            Some(check) if check.precedes(&revision) => {
                Some(Baseline { check, lock: key.as_ref().and_then(|key| self.observe_lock(key)) })
            }
            Some(_) | None => None,
        };

        let mut json =
            JsonWriter::new(self.api.budget.response_len_max(), self.request.has("pretty"));
        let mut response = match key {
            None => plain(404, "text/plain", ""),
            Some(key) if self.request.has("raw") => {
                json.write_all(&key.content.unwrap_or_default().value).map_err(|_| TooLong)?;
                typed(200, "text/plain", json.body)
            }
            Some(key) => typed(200, "application/json", json.array([key.pair()])?),
        };
        self.api.limits.reserve(response.body_mut()).await?;
        Ok((with_index(response, index, self.freshness(provenance)), baseline))
    }

    /// Returns the lock of a key if it can lapse. A stale read does not ask about that.
    fn observe_lock(&self, key: &Key) -> Option<ObservedLock> {
        let session = key.session()?;
        let may_lapse = !self.is_stale && lapse_threshold(&self.registry, &session).is_some();
        may_lapse.then_some(ObservedLock { session, had_lapsed: key.has_lapsed })
    }

    fn freshness(&self, provenance: Provenance) -> Freshness {
        // A stale read succeeds even if its server is cut off, so the agent's watch has to tell.
        Freshness {
            has_leader: !self.is_stale || self.api.catalogs.follows_leader(),
            age: Duration::from_millis(provenance.staleness_ms.unwrap_or(0)),
        }
    }

    /// Remembers the result of reading a single key, and returns the index for the response.
    fn remember_key(&self, key: Option<&Key>, revision: &Revision) -> u64 {
        let digest = hash(key);
        let Some(key) = key else {
            let absent = LastRead {
                digest,
                index: fresh_index(revision),
                has_own_index: false,
                check: None,
            };
            return self.api.last_reads.remember(self.read_id(), absent);
        };

        // The response has the key's own index, because Patroni blocks at the `ModifyIndex` of its
        // leader's key. That index is remembered, so that the index rises when the key is deleted.
        let index = key.index();
        self.api
            .last_reads
            .remember(self.read_id(), LastRead { digest, index, has_own_index: true, check: None });
        index
    }

    async fn read_prefix(
        &self,
        prefix: &str,
        mut check: Option<Arc<ChangedBody>>,
        on_growing: impl Fn(),
    ) -> Result<KeyResponse, ApiError> {
        let list = read_list(self.api, &self.registry, self.request, prefix, on_growing).await?;
        check.take_if(|check| !check.precedes(&list.revision));

        let last_read = LastRead {
            digest: list.value.digest,
            index: fresh_index(&list.revision),
            has_own_index: false,
            check: check.clone(),
        };
        let index = self.api.last_reads.remember(self.read_id(), last_read);
        let baseline = check.map(|check| Baseline { check, lock: None });
        Ok((with_index(list.value.response, index, self.freshness(list.provenance)), baseline))
    }

    /// Returns the number under which the agent remembers the last result of this read.
    fn read_id(&self) -> u64 {
        hash((&self.selection, self.registry.token))
    }
}

/// Returns the index for a result that has none of its own: a list, or an absent key.
fn fresh_index(revision: &Revision) -> u64 {
    match revision {
        Revision::Cp(_) => revision_index(revision).unwrap_or(1),
        Revision::Ap(_) => next_index(0),
    }
}

pub(super) async fn read_key(
    registry: &Registry<'_>,
    name: &Name,
) -> Result<Reply<Option<Key>>, ApiError> {
    let query = Query::Whereis { name: name.clone(), token: None };
    let Reply { value, revision, provenance } = registry.query(&query).await?;
    let value = match value {
        QueryResult::Entry(entry) => Some(key_of(registry, entry).await?),
        QueryResult::Rejected(Rejection::NotFound) => None,
        other => return Err(ApiError::unexpected(&other)),
    };
    Ok(Reply { value, revision, provenance })
}

/// Converts an entry, and asks whether its session has lapsed, unless the read is stale.
pub(super) async fn key_of(registry: &Registry<'_>, entry: Entry) -> Result<Key, ApiError> {
    let mut key = Key::of(entry)?;
    let is_stale = registry.client.options().consistency.is_some();
    if let Some(session) = key.session()
        && !is_stale
    {
        key.has_lapsed = has_lapsed(registry, &session).await?;
    }
    Ok(key)
}
