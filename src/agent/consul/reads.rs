//! `GET kv`: plain and blocking reads of keys from the servers (protocol G3).
//!
//! A plain read returns a key, or the keys under a prefix, together with an *index* that changes
//! whenever the result does. A *blocking read* passes the index that its client has, and waits
//! until the index differs or its wait time is over.
//!
//! The client of a blocking read takes silence to mean that nothing has changed. For example,
//! `consul lock` learns that it may have lost its lock only when this read returns or fails. A
//! silent watch proves nothing, because the agent may be partitioned from the servers. A read
//! therefore keeps blocking only while a server *confirms* it every second, and fails after five
//! seconds without a confirmation.
//!
//! Fetching the data every second would be expensive. The agent sends a *change check* instead,
//! which asks a server whether the keys have changed since the previous check:
//!
//! ```text
//! 0 s  check, then read   index 42, as the client has: this check becomes the baseline
//! 1 s  check              unchanged: the read is confirmed, and the baseline advances
//! 2 s  check, then read   changed, and the index is 44: respond
//! ```
//!
//! A `?stale` read accepts outdated data, so it keeps blocking even without confirmations.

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

/// The read that a client has requested. A blocking read executes it repeatedly.
struct KeyRead<'a> {
    api: &'a ConsulApi,
    request: &'a ConsulRequest,
    registry: Registry<'a>,
    selection: NameSelection,
    /// True if the client accepts outdated data.
    is_stale: bool,
    /// True once the list has turned out to have several pages.
    has_several_pages: AtomicBool,
}

/// The result of a read.
struct ReadResult {
    response: HttpResponse,
    index: u64,
    /// `None` if a change check cannot confirm this result, so that it has to be read again.
    baseline: Option<Baseline>,
}

/// The state needed to confirm a read's result without fetching its data again. The result includes
/// every change to its keys up to the position of `check`.
struct Baseline {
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

/// The state that a blocking read carries from one attempt to the next.
struct Confirmation {
    baseline: Option<Baseline>,
    /// The time at which the last successful attempt began. Its end would be too late, because the
    /// keys may have changed while the server's response was under way.
    confirmed_at: Instant,
    /// The error of the previous attempt, if that has failed.
    last_error: Option<ApiError>,
}

/// Handles `GET kv/KEY`.
pub(super) async fn get(
    State(api): State<Arc<ConsulApi>>,
    PathRest(key): PathRest,
    request: ConsulRequest,
) -> Result<HttpResponse, ApiError> {
    request.allow(&["recurse", "keys", "separator", "raw", "index", "wait"])?;
    let is_stale = !request.is_consistent()? && request.has("stale");
    let selection = if request.is_for_prefix() {
        NameSelection::Prefix(key)
    } else {
        NameSelection::One(parse_name(&key)?)
    };
    let blocking = request.blocking()?;

    let mut registry = api.registry(&request.token);
    if is_stale && api.client.mode() == Mode::Cp {
        registry.client = registry.client.with_consistency(Consistency::Stale);
    }
    // Blocking reads have their own queue, so that they cannot delay the renewal of a session.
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
    let result = match blocking {
        Some(blocking) => read.block(blocking).await?,
        None => read.read_without_blocking().await?,
    };

    let has_leader = !is_stale || api.catalogs.follows_leader();
    Ok(with_index(result.response, result.index, has_leader))
}

impl KeyRead<'_> {
    async fn read_without_blocking(&self) -> Result<ReadResult, ApiError> {
        // With a check, the blocking read that usually follows a list need not read the list again.
        let check =
            if self.request.is_for_prefix() { Some(self.check_changed(None).await?) } else { None };
        self.read(check).await
    }

    /// Waits until the index differs from the client's index, or the wait time is over.
    async fn block(&self, blocking: Blocking) -> Result<ReadResult, ApiError> {
        let (end_wait, is_wait_over) = watch::channel(false);
        let mut confirming = pin!(self.confirm_until_changed(blocking.index, is_wait_over));
        tokio::select! {
            result = &mut confirming => result,
            // The loop is asked to finish rather than cancelled, because the response needs data.
            () = self.request.block_until_deadline(blocking.deadline) => {
                end_wait.send_replace(true);
                confirming.await
            }
        }
    }

    /// Confirms repeatedly that the keys still have the client's index. Returns their data once the
    /// index differs, or `is_wait_over` has become true.
    async fn confirm_until_changed(
        &self,
        client_index: u64,
        mut is_wait_over: watch::Receiver<bool>,
    ) -> Result<ReadResult, ApiError> {
        // The agent's watch only speeds up the next attempt. It never confirms anything.
        self.api.catalogs.names.request(Need::Names);
        let mut changes = self.api.catalogs.names.name_changes();

        let mut state = Confirmation {
            baseline: self.remembered_baseline(client_index),
            confirmed_at: Instant::now(),
            last_error: None,
        };
        loop {
            // A stale read needs no confirmation, so each of its attempts gets the full timeout.
            let began = Instant::now();
            if self.is_stale {
                state.confirmed_at = began;
            }
            // The final response must contain the data, even if nothing has changed.
            if *is_wait_over.borrow() {
                state.baseline = None;
            }
            let outcome = self.attempt(&mut state).await;

            let expires_at = state.confirmed_at + CONFIRM_TIMEOUT;
            let must_respond = *is_wait_over.borrow();
            match outcome {
                Ok(Some(result)) if result.index != client_index || must_respond => {
                    return Ok(result);
                }
                Ok(Some(unchanged)) => {
                    state.baseline = unchanged.baseline;
                    state.confirm(began);
                }
                Ok(None) => state.confirm(began),
                Err(error) if must_respond || !error.is_retryable() => return Err(error),
                Err(error) if Instant::now() >= expires_at && !self.is_stale => {
                    let reason = format!("no server has confirmed this read for 5 s: {error}");
                    return Err(ApiError::new(500, reason));
                }
                Err(error) => state.last_error = Some(error),
            }

            tokio::select! {
                () = sleep_until((began + CONFIRM_PERIOD).min(expires_at)) => {}
                () = self.wait_for_reported_change(&mut changes) => {}
                _ = is_wait_over.changed() => {}
            }
        }
    }

    /// Returns the baseline of the list that has given the client its index, if the agent has it.
    fn remembered_baseline(&self, client_index: u64) -> Option<Baseline> {
        let last_read = self.api.last_read(self.id())?;
        if last_read.index != client_index {
            return None;
        }
        Some(Baseline { check: last_read.check?, lock: None })
    }

    /// Runs [`Self::read_if_changed`], but gives up when the last confirmation becomes too old.
    async fn attempt(&self, state: &mut Confirmation) -> Result<Option<ReadResult>, ApiError> {
        tokio::select! {
            biased;
            outcome = self.read_if_changed(&mut state.baseline) => outcome,
            // An attempt that was cut short explains less than the one before it.
            () = self.wait_until_unconfirmed(&mut state.confirmed_at) => {
                Err(state.last_error.take().unwrap_or(ApiError::new(500, "timed out")))
            }
        }
    }

    /// Waits until the last confirmation is too old. Reading a list of many pages can take longer
    /// than that, so such a read is extended for as long as a server responds to change checks.
    async fn wait_until_unconfirmed(&self, confirmed_at: &mut Instant) {
        while Instant::now() < *confirmed_at + CONFIRM_TIMEOUT {
            let expires_at = *confirmed_at + CONFIRM_TIMEOUT;
            sleep_until(expires_at.min(Instant::now() + CONFIRM_PERIOD)).await;

            let began = Instant::now();
            if self.has_several_pages.load(Ordering::Relaxed)
                && let Ok(Ok(_)) = timeout_at(expires_at, self.check_changed(None)).await
            {
                *confirmed_at = began;
            }
        }
    }

    /// Advances the baseline and returns `None` if a server confirms that nothing has changed.
    /// Otherwise reads the keys.
    async fn read_if_changed(
        &self,
        baseline: &mut Option<Baseline>,
    ) -> Result<Option<ReadResult>, ApiError> {
        let check = self.check_changed(baseline.as_ref()).await?;

        // The result also depends on the client's permissions (the scope), and on the key's lock.
        if let Some(baseline) = baseline
            && !check.changed
            && check.scope == baseline.check.scope
            && self.has_same_lock(baseline).await?
        {
            baseline.check = check;
            return Ok(None);
        }

        Ok(Some(self.read(Some(check)).await?))
    }

    /// Sends a change check. Without a baseline, it only yields a position for the next check.
    async fn check_changed(
        &self,
        baseline: Option<&Baseline>,
    ) -> Result<Arc<ChangedBody>, ApiError> {
        let since = baseline.and_then(|baseline| baseline.check.position.as_deref());
        Ok(Arc::new(self.registry.check_changed(&self.selection, since).await?))
    }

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
    /// The check becomes the result's baseline only if the data is at least as new as the check.
    /// The read may reach a server that lags, and later checks would then miss a change.
    async fn read(&self, check: Option<Arc<ChangedBody>>) -> Result<ReadResult, ApiError> {
        match &self.selection {
            NameSelection::One(name) => self.read_one(name, check).await,
            NameSelection::Prefix(prefix) => self.read_prefix(prefix, check).await,
        }
    }

    async fn read_one(
        &self,
        name: &Name,
        check: Option<Arc<ChangedBody>>,
    ) -> Result<ReadResult, ApiError> {
        let (key, revision) = read_key(&self.registry, name).await?;
        let index = self.remember_key(key.as_ref(), &revision);

        let baseline = match check {
            Some(check) if check.precedes(&revision) => {
                Some(Baseline { check, lock: key.as_ref().and_then(ObservedLock::of) })
            }
            Some(_) | None => None,
        };

        let response = match key {
            None => plain(404, "text/plain", ""),
            Some(key) if self.request.has("raw") => plain(200, "text/plain", key.content.value),
            Some(key) => self.request.json(&[key.json()]),
        };
        Ok(ReadResult { response, index, baseline })
    }

    /// Remembers the result of reading a single key, and returns the index for the response.
    fn remember_key(&self, key: Option<&Key>, revision: &Revision) -> u64 {
        let digest = hash(key);
        let Some(key) = key else {
            let absent = LastRead { digest, index: fresh_index(revision), check: None };
            return self.api.remember(self.id(), absent);
        };

        // The response has the key's own index, because Patroni blocks at the `ModifyIndex` of its
        // leader's key. That index is remembered, so that the index rises when the key is deleted.
        let index = key.index();
        self.api.remember(self.id(), LastRead { digest, index, check: None });
        index
    }

    async fn read_prefix(
        &self,
        prefix: &str,
        mut check: Option<Arc<ChangedBody>>,
    ) -> Result<ReadResult, ApiError> {
        let on_page = |page: &KeyPage<'_>| {
            // Each page may come from another server, so the check has to precede all of them.
            check.take_if(|check| !check.precedes(&page.revision));
            if page.next.is_some() {
                self.has_several_pages.store(true, Ordering::Relaxed);
            }
        };
        let list = read_list(self.api, &self.registry, self.request, prefix, on_page).await?;

        let last_read = LastRead {
            digest: list.digest,
            index: fresh_index(&list.revision),
            check: check.clone(),
        };
        let index = self.api.remember(self.id(), last_read);
        let baseline = check.map(|check| Baseline { check, lock: None });
        Ok(ReadResult { response: list.response, index, baseline })
    }

    /// Returns the number under which the agent remembers the last result of this read.
    fn id(&self) -> u64 {
        hash((&self.selection, self.registry.token))
    }

    /// Waits until the agent's watch reports that one of the keys may have changed.
    async fn wait_for_reported_change(&self, changes: &mut broadcast::Receiver<Name>) {
        // An error ends the wait as well, because the receiver may have missed one of the keys.
        while let Ok(name) = changes.recv().await {
            if self.selection.contains(&name) {
                break;
            }
        }

        // Skip the queued reports, because the next check covers all changes so far.
        *changes = changes.resubscribe();
    }
}

impl Confirmation {
    /// Records the success of the attempt that began at this time.
    fn confirm(&mut self, began: Instant) {
        // The read of a long list may have been confirmed again while the attempt was running.
        self.confirmed_at = self.confirmed_at.max(began);
        self.last_error = None;
    }
}

impl ObservedLock {
    fn of(key: &Key) -> Option<Self> {
        Some(Self { session: key.session()?, had_lapsed: key.has_lapsed })
    }
}

pub(super) fn parse_name(key: &str) -> Result<Name, ApiError> {
    if key.is_empty() {
        return Err(ApiError::bad("Missing key name"));
    }
    Ok(key.parse()?)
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
