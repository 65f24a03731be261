//! `GET kv`: plain and blocking reads of keys from the servers (protocol G3).

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::extract::State;
use quorate_api::{
    ChangedBody, Consistency, Mode, Name, NameSelection, Query, QueryResult, Rejection, Revision,
};
use tokio::sync::{broadcast, watch};
use tokio::time::{Instant, sleep_until, timeout_at};

use super::api::{ConsulApi, LastRead, Registry, hash};
use super::key::{Key, revision_index};
use super::lists::{KeyPage, read_list};
use super::request::{Blocking, ConsulRequest, PathRest};
use super::response::{ApiError, HttpResponse, plain, with_index};
use super::session_id::SessionId;
use super::sessions::has_lapsed;
use crate::catalog::Need;
use crate::index::next_index;

/// A blocking read is confirmed this often, and whenever the agent's watch reports its key.
const CONFIRM_PERIOD: Duration = Duration::from_secs(1);
/// A blocking read fails once its last success began this long ago.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);

/// One read, which may be repeated.
struct KeyRead<'a> {
    api: &'a ConsulApi,
    request: &'a ConsulRequest,
    registry: Registry<'a>,
    selection: NameSelection,
    is_stale: bool,
    /// True once the list has turned out to have several pages.
    has_several_pages: AtomicBool,
}

/// The result of a read.
struct Found {
    response: HttpResponse,
    index: u64,
    /// None if only another read can confirm this one.
    baseline: Option<Baseline>,
}

/// The state needed to confirm a read's result without fetching its data again. The result includes
/// every change to its keys up to the position of `check`.
struct Baseline {
    check: Arc<ChangedBody>,
    /// The session of a locked key, and whether it had lapsed. A session lapses without a write.
    lock: Option<(SessionId, bool)>,
}

pub(super) async fn get(
    State(api): State<Arc<ConsulApi>>,
    PathRest(key): PathRest,
    request: ConsulRequest,
) -> Result<HttpResponse, ApiError> {
    request.allow(&["recurse", "keys", "separator", "raw", "index", "wait"])?;
    let is_stale = !request.is_consistent()? && request.has("stale");
    let selection = match request.is_for_prefix() {
        true => NameSelection::Prefix(key.to_owned()),
        false => NameSelection::One(parse_name(&key)?),
    };
    let blocking = request.blocking()?;

    let mut registry = api.registry(&request.token);
    if is_stale && api.client.mode() == Mode::Cp {
        registry.client = registry.client.with_consistency(Consistency::Stale);
    }
    if blocking.is_some() {
        registry.queue = &api.limits.confirmations;
    }
    let read = KeyRead {
        api: &api,
        request: &request,
        registry,
        selection,
        is_stale,
        has_several_pages: AtomicBool::new(false),
    };
    let found = match blocking {
        Some(blocking) => read.wait(blocking).await?,
        // With the check, a blocking query that follows this list does not have to read it again.
        None if request.is_for_prefix() => read.once(Some(read.check(None).await?)).await?,
        None => read.once(None).await?,
    };
    Ok(with_index(found.response, found.index, !is_stale || api.catalogs.follows_leader()))
}

pub(super) fn parse_name(key: &str) -> Result<Name, ApiError> {
    if key.is_empty() { Err(ApiError::bad("Missing key name")) } else { Ok(key.parse()?) }
}

impl KeyRead<'_> {
    /// Waits until the index differs from the client's index, or the wait time expires.
    async fn wait(&self, blocking: Blocking) -> Result<Found, ApiError> {
        let (end, is_over) = watch::channel(false);
        let mut confirming = pin!(self.confirm_until(blocking.index, is_over));
        tokio::select! {
            result = &mut confirming => result,
            () = self.request.block_until_deadline(blocking.deadline) => {
                end.send_replace(true);
                confirming.await
            }
        }
    }

    /// Confirms once a second that the keys have this index.
    ///
    /// `consul lock` learns that it may have lost its lock only when this read fails. The read
    /// therefore keeps blocking only while a server confirms it. A silent watch is not enough.
    async fn confirm_until(
        &self,
        index: u64,
        mut is_over: watch::Receiver<bool>,
    ) -> Result<Found, ApiError> {
        self.api.catalogs.names.request(Need::Names);
        let mut changes = self.api.catalogs.names.name_changes();
        let last_read = self.api.last_read(self.id()).filter(|last| last.index == index);
        let mut baseline =
            last_read.and_then(|last| last.check).map(|check| Baseline { check, lock: None });
        let mut confirmed = Instant::now();
        let mut failure = None;
        loop {
            let began = Instant::now();
            if self.is_stale {
                confirmed = began;
            }
            // The final response must contain the data, even if nothing has changed.
            if *is_over.borrow() {
                baseline = None;
            }
            let result = tokio::select! {
                biased;
                result = self.read_if_changed(&mut baseline) => result,
                // An attempt that was cut short explains less than the one before it.
                () = self.expire(&mut confirmed) => {
                    Err(failure.take().unwrap_or(ApiError::new(500, "timed out")))
                }
            };

            let limit = confirmed + CONFIRM_TIMEOUT;
            let must_respond = *is_over.borrow();
            match result {
                Ok(Some(found)) if found.index != index || must_respond => return Ok(found),
                Ok(found) => {
                    baseline = found.map_or(baseline, |found| found.baseline);
                    confirmed = confirmed.max(began);
                    failure = None;
                }
                Err(error) if must_respond || !error.is_retryable() => return Err(error),
                Err(error) if Instant::now() >= limit && !self.is_stale => {
                    return Err(ApiError::new(
                        500,
                        format!("no server has confirmed this read for 5 s: {error}"),
                    ));
                }
                Err(error) => failure = Some(error),
            }
            tokio::select! {
                () = sleep_until((began + CONFIRM_PERIOD).min(limit)) => {}
                () = self.reported(&mut changes) => {}
                _ = is_over.changed() => {}
            }
        }
    }

    /// Waits until the last confirmation is too old. Reading a list of many pages can take longer
    /// than that, so concurrent checks confirm that a server is still reachable.
    async fn expire(&self, confirmed: &mut Instant) {
        while Instant::now() < *confirmed + CONFIRM_TIMEOUT {
            let limit = *confirmed + CONFIRM_TIMEOUT;
            sleep_until(limit.min(Instant::now() + CONFIRM_PERIOD)).await;
            let began = Instant::now();
            if self.has_several_pages.load(Ordering::Relaxed)
                && matches!(timeout_at(limit, self.check(None)).await, Ok(Ok(_)))
            {
                *confirmed = began;
            }
        }
    }

    /// Advances the baseline if a server confirms it, and otherwise reads the keys.
    async fn read_if_changed(
        &self,
        baseline: &mut Option<Baseline>,
    ) -> Result<Option<Found>, ApiError> {
        let check = self.check(baseline.as_ref()).await?;
        if let Some(baseline) = baseline
            && !check.changed
            && check.scope == baseline.check.scope
            && self.has_same_lock(baseline).await?
        {
            baseline.check = check;
            return Ok(None);
        }
        self.once(Some(check)).await.map(Some)
    }

    async fn check(&self, baseline: Option<&Baseline>) -> Result<Arc<ChangedBody>, ApiError> {
        let since = baseline.and_then(|baseline| baseline.check.position.as_deref());
        Ok(Arc::new(self.registry.check_changed(&self.selection, since).await?))
    }

    async fn has_same_lock(&self, baseline: &Baseline) -> Result<bool, ApiError> {
        match baseline.lock {
            Some((session, had_lapsed)) if !self.is_stale => {
                Ok(has_lapsed(&self.registry, &session).await? == had_lapsed)
            }
            _ => Ok(true),
        }
    }

    /// Reads the keys. `check` was made before this call.
    async fn once(&self, check: Option<Arc<ChangedBody>>) -> Result<Found, ApiError> {
        match &self.selection {
            NameSelection::One(name) => self.one_key(name, check).await,
            NameSelection::Prefix(prefix) => self.list(prefix, check).await,
        }
    }

    async fn one_key(
        &self,
        name: &Name,
        check: Option<Arc<ChangedBody>>,
    ) -> Result<Found, ApiError> {
        let (key, revision) = read_key(&self.registry, name).await?;
        // Patroni blocks at the `ModifyIndex` of its leader's key, not at the header's index.
        let own_index = key.as_ref().map(Key::index);
        // A key's own index is remembered, so that the index still rises when the key is deleted.
        let index = own_index.unwrap_or_else(|| fresh_index(&revision));
        let index =
            self.api.remember(self.id(), LastRead { digest: hash(&key), index, check: None });

        let lock = key.as_ref().and_then(|key| Some((key.session()?, key.has_lapsed)));
        let baseline =
            check.filter(|check| check.precedes(&revision)).map(|check| Baseline { check, lock });
        let response = match key {
            None => plain(404, "text/plain", ""),
            Some(key) if self.request.has("raw") => plain(200, "text/plain", key.content.value),
            Some(key) => self.request.json(&[key.json()]),
        };
        Ok(Found { response, index: own_index.unwrap_or(index), baseline })
    }

    async fn list(
        &self,
        prefix: &str,
        mut check: Option<Arc<ChangedBody>>,
    ) -> Result<Found, ApiError> {
        let on_page = |page: &KeyPage<'_>| {
            check.take_if(|check| !check.precedes(&page.revision));
            self.has_several_pages.fetch_or(page.next.is_some(), Ordering::Relaxed);
        };
        let list = read_list(self.api, &self.registry, self.request, prefix, on_page).await?;

        let result = LastRead {
            digest: list.digest,
            index: fresh_index(&list.revision),
            check: check.clone(),
        };
        let index = self.api.remember(self.id(), result);
        Ok(Found {
            response: list.response,
            index,
            baseline: check.map(|check| Baseline { check, lock: None }),
        })
    }

    /// Returns the number under which the agent remembers the last result of this read.
    fn id(&self) -> u64 {
        hash((&self.selection, self.registry.token))
    }

    /// Waits until the agent's watch reports that one of the keys may have changed.
    async fn reported(&self, changes: &mut broadcast::Receiver<Name>) {
        while changes.recv().await.is_ok_and(|name| !self.selection.contains(&name)) {}
        // The next check covers all changes so far.
        *changes = changes.resubscribe();
    }
}

/// Returns the index for a result that has none of its own.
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
            if let Some(session) = key.session()
                && registry.client.options().consistency.is_none()
            {
                key.has_lapsed = has_lapsed(registry, &session).await?;
            }
            Ok((Some(key), reply.revision))
        }
        QueryResult::Rejected(Rejection::NotFound) => Ok((None, reply.revision)),
        other => Err(ApiError::unexpected(&other)),
    }
}
