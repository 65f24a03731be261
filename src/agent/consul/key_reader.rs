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
use std::sync::atomic::{AtomicBool, Ordering};

use quorate_api::{ChangedBody, Name, NameSelection, Query, QueryResult, Rejection, Revision};

use super::api::{ConsulApi, Registry, hash};
use super::body::{JsonWriter, TooLong};
use super::key::{Key, revision_index};
use super::last_reads::LastRead;
use super::lists::read_list;
use super::request::ConsulRequest;
use super::response::{ApiError, HttpResponse, plain, typed};
use super::session_id::SessionId;
use super::sessions::has_lapsed;
use crate::index::next_index;

/// The reader of the keys that one request asks for.
pub(super) struct KeyReader<'a> {
    pub api: &'a ConsulApi,
    pub request: &'a ConsulRequest,
    pub registry: Registry<'a>,
    pub selection: NameSelection,
    /// True if the client accepts outdated data.
    pub is_stale: bool,
    /// Set as soon as a list turns out to have several pages, while it is still being read.
    pub has_several_pages: AtomicBool,
}

/// The result of a read.
pub(super) struct KeyResponse {
    pub response: HttpResponse,
    pub index: u64,
    /// `None` if only another read can tell whether this result still holds.
    pub baseline: Option<Baseline>,
}

/// The result of [`KeyReader::read_if_changed`].
pub(super) enum Refresh {
    /// A server has confirmed that nothing has changed since the baseline.
    Unchanged,
    /// The keys were read again. They may still turn out to have the same index.
    Read(Box<KeyResponse>),
}

/// A change check up to which a result is known to include every change of its keys.
pub(super) struct Baseline {
    check: Arc<ChangedBody>,
    /// The lock of a single key. A session lapses without a write, so a change check misses that.
    lock: Option<ObservedLock>,
}

/// The lock of a key at the time of a read. A session has *lapsed* if it has expired, but its lease
/// remains for the lock delay (protocol G4).
#[derive(Clone, Copy)]
struct ObservedLock {
    session: SessionId,
    had_lapsed: bool,
}

impl KeyReader<'_> {
    /// Reads the keys for a request that does not block.
    pub async fn read_once(&self) -> Result<KeyResponse, ApiError> {
        // With a baseline, the blocking read that usually follows a list need not read it again.
        let check =
            if self.request.is_for_prefix() { Some(self.check_changed(None).await?) } else { None };
        self.read(check).await
    }

    /// Reads the keys, unless they are unchanged since the baseline. In that case the baseline
    /// advances to the new check.
    pub async fn read_if_changed(
        &self,
        baseline: &mut Option<Baseline>,
    ) -> Result<Refresh, ApiError> {
        let check = self.check_changed(baseline.as_ref()).await?;

        // The result also depends on the client's permissions (the scope), and on the key's lock.
        if let Some(baseline) = baseline
            && !check.changed
            && check.scope == baseline.check.scope
            && self.has_same_lock(baseline).await?
        {
            baseline.check = check;
            return Ok(Refresh::Unchanged);
        }

        let result = self.read(Some(check)).await?;
        Ok(Refresh::Read(Box::new(result)))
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

    /// Returns whether the key's session is as it was at the baseline. A stale read does not ask.
    async fn has_same_lock(&self, baseline: &Baseline) -> Result<bool, ApiError> {
        match baseline.lock {
            Some(lock) if !self.is_stale => {
                Ok(has_lapsed(&self.registry, &lock.session).await? == lock.had_lapsed)
            }
            Some(_) | None => Ok(true),
        }
    }

    /// Reads the keys. `check` is a change check that was made before this call.
    ///
    /// The check becomes the result's baseline only if it *precedes* the data, which means that the
    /// data includes every change up to the check. The read may reach a server that lags, and later
    /// checks would then miss a change.
    async fn read(&self, check: Option<Arc<ChangedBody>>) -> Result<KeyResponse, ApiError> {
        match &self.selection {
            NameSelection::One(name) => self.read_one(name, check).await,
            NameSelection::Prefix(prefix) => self.read_prefix(prefix, check).await,
        }
    }

    async fn read_one(
        &self,
        name: &Name,
        check: Option<Arc<ChangedBody>>,
    ) -> Result<KeyResponse, ApiError> {
        let (mut key, mut revision) = read_key(&self.registry, name).await?;
        let mut _turn = None;
        if key.as_ref().is_some_and(|key| key.content.is_none()) {
            _turn = Some(self.api.limits.large_values.wait(self.registry.token).await?);
            (key, revision) = read_key(&self.registry.with_large_values(), name).await?;
        }
        let key = key.filter(Key::exists);
        let index = self.remember_key(key.as_ref(), &revision);

        let baseline = match check {
            Some(check) if check.precedes(&revision) => {
                Some(Baseline { check, lock: key.as_ref().and_then(ObservedLock::of) })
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
            Some(key) => typed(200, "application/json", json.array([key.json()])?),
        };
        self.api.limits.reserve(response.body_mut()).await?;
        Ok(KeyResponse { response, index, baseline })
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
    ) -> Result<KeyResponse, ApiError> {
        let on_growing = || self.has_several_pages.store(true, Ordering::Relaxed);
        let list = read_list(self.api, &self.registry, self.request, prefix, on_growing).await?;
        check.take_if(|check| !check.precedes(&list.revision));

        let last_read = LastRead {
            digest: list.digest,
            index: fresh_index(&list.revision),
            has_own_index: false,
            check: check.clone(),
        };
        let index = self.api.last_reads.remember(self.read_id(), last_read);
        let baseline = check.map(|check| Baseline { check, lock: None });
        Ok(KeyResponse { response: list.response, index, baseline })
    }

    /// Returns the number under which the agent remembers the last result of this read.
    fn read_id(&self) -> u64 {
        hash((&self.selection, self.registry.token))
    }
}

impl ObservedLock {
    fn of(key: &Key) -> Option<Self> {
        Some(Self { session: key.session()?, had_lapsed: key.has_lapsed })
    }
}

/// Returns the index for a result that has none of its own: a list, or an absent key.
fn fresh_index(revision: &Revision) -> u64 {
    match revision {
        Revision::Cp(_) => revision_index(revision).unwrap_or(1),
        Revision::Ap(_) => next_index(0),
    }
}

/// Reads a key, and the revision of the registry. A stale read does not ask about the key's
/// session.
pub(super) async fn read_key(
    registry: &Registry<'_>,
    name: &Name,
) -> Result<(Option<Key>, Revision), ApiError> {
    let reply = registry.query(&Query::Whereis { name: name.clone(), token: None }).await?;
    match reply.value {
        QueryResult::Entry(entry) => {
            let mut key = Key::of(entry)?;
            let is_stale = registry.client.options().consistency.is_some();
            if let Some(session) = key.session()
                && !is_stale
            {
                key.has_lapsed = has_lapsed(registry, &session).await?;
            }
            Ok((Some(key), reply.revision))
        }
        QueryResult::Rejected(Rejection::NotFound) => Ok((None, reply.revision)),
        other => Err(ApiError::unexpected(&other)),
    }
}
