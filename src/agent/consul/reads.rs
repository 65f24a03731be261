//! `GET kv`: plain and blocking reads of keys (protocol G3). A [`KeyReader`] fetches the keys, and
//! this file decides when to fetch them and when to respond.
//!
//! A plain read returns a key, or the keys under a prefix, together with an *index* that changes
//! whenever the result does. A *blocking read* passes the index that its client has, and waits
//! until the index differs or its wait time is over.
//!
//! The client of a blocking read takes silence to mean that nothing has changed. For example,
//! `consul lock` learns that it may have lost its lock only when this read returns or fails. A
//! silent watch proves nothing, because the agent may be partitioned from the servers. A read
//! therefore asks a server every second to *confirm* that the keys are unchanged, and fails after
//! five seconds without a confirmation.
//!
//! A `?stale` read accepts outdated data, so it keeps blocking even without confirmations.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::extract::State;
use quorate_api::{Consistency, Mode, Name, NameSelection};
use tokio::sync::{broadcast, watch};
use tokio::time::{Instant, sleep_until, timeout_at};

use super::api::ConsulApi;
use super::key::parse_name;
use super::key_reader::{Baseline, KeyReader, KeyResponse, Refresh};
use super::request::{Blocking, ConsulRequest, PathRest};
use super::response::{ApiError, HttpResponse, with_index};
use crate::catalog::Need;

/// A blocking read is confirmed this often, and whenever the agent's watch reports its key.
const CONFIRM_PERIOD: Duration = Duration::from_secs(1);
/// A blocking read fails once its last success began this long ago.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);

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

    let reader = KeyReader {
        api: &api,
        request: &request,
        registry,
        selection,
        is_stale,
        has_several_pages: AtomicBool::new(false),
    };
    let result = match blocking {
        Some(blocking) => read_blocking(&reader, blocking).await?,
        None => reader.read_once().await?,
    };

    // A stale read succeeds even if its server is cut off, so the agent's watch has to tell.
    let has_leader = !is_stale || api.catalogs.follows_leader();
    Ok(with_index(result.response, result.index, has_leader))
}

/// Waits until the index differs from the client's index, or the wait time is over.
async fn read_blocking(
    reader: &KeyReader<'_>,
    blocking: Blocking,
) -> Result<KeyResponse, ApiError> {
    let (end_wait, is_wait_over) = watch::channel(false);
    let mut confirming = pin!(confirm_until_changed(reader, blocking.index, is_wait_over));
    tokio::select! {
        result = &mut confirming => result,
        // The loop is asked to finish rather than cancelled, because the response needs data.
        () = reader.request.block_until_deadline(blocking.deadline) => {
            end_wait.send_replace(true);
            confirming.await
        }
    }
}

/// Confirms repeatedly that the keys still have the client's index. Returns their data once the
/// index differs, or `is_wait_over` has become true.
async fn confirm_until_changed(
    reader: &KeyReader<'_>,
    client_index: u64,
    mut is_wait_over: watch::Receiver<bool>,
) -> Result<KeyResponse, ApiError> {
    // The agent's watch only speeds up the next attempt. It never confirms anything.
    let catalog = &reader.api.catalogs.names;
    catalog.request(Need::Names);
    let mut changes = catalog.name_changes();

    let mut state = Confirmation {
        baseline: reader.remembered_baseline(client_index),
        confirmed_at: Instant::now(),
        last_error: None,
    };
    loop {
        // A stale read needs no confirmation, so each of its attempts gets the full timeout.
        let began = Instant::now();
        if reader.is_stale {
            state.confirmed_at = began;
        }

        // The final response must contain the data, even if nothing has changed.
        if *is_wait_over.borrow() {
            state.baseline = None;
        }
        let outcome = state.attempt(reader).await;

        let expires_at = state.confirmed_at + CONFIRM_TIMEOUT;
        let must_respond = *is_wait_over.borrow();
        match outcome {
            Ok(Refresh::Unchanged) => state.confirm(began),
            Ok(Refresh::Read(result)) => {
                if result.index != client_index || must_respond {
                    return Ok(*result);
                }
                state.baseline = result.baseline;
                state.confirm(began);
            }
            Err(error) => {
                if must_respond || !error.is_retryable() {
                    return Err(error);
                }
                if Instant::now() >= expires_at && !reader.is_stale {
                    let reason = format!("no server has confirmed this read for 5 s: {error}");
                    return Err(ApiError::new(500, reason));
                }
                state.last_error = Some(error);
            }
        }

        tokio::select! {
            () = sleep_until((began + CONFIRM_PERIOD).min(expires_at)) => {}
            () = wait_for_reported_change(&reader.selection, &mut changes) => {}
            _ = is_wait_over.changed() => {}
        }
    }
}

/// The state that a blocking read carries from one attempt to the next.
struct Confirmation {
    /// The point since which a server is asked about changes. Without one, the keys are read.
    baseline: Option<Baseline>,
    /// The time at which the last successful attempt began. Its end would be too late, because the
    /// keys may have changed while the server's response was under way.
    confirmed_at: Instant,
    /// The error of the previous attempt, if that has failed.
    last_error: Option<ApiError>,
}

impl Confirmation {
    /// Asks a server about the keys, but gives up when the last confirmation becomes too old.
    async fn attempt(&mut self, reader: &KeyReader<'_>) -> Result<Refresh, ApiError> {
        tokio::select! {
            biased;
            outcome = reader.read_if_changed(&mut self.baseline) => outcome,
            // An attempt that was cut short explains less than the one before it.
            () = extend_until_expired(reader, &mut self.confirmed_at) => {
                Err(self.last_error.take().unwrap_or(ApiError::new(500, "timed out")))
            }
        }
    }

    /// Records the success of the attempt that began at this time.
    fn confirm(&mut self, began: Instant) {
        // The read of a long list may have been confirmed again while the attempt was running.
        self.confirmed_at = self.confirmed_at.max(began);
        self.last_error = None;
    }
}

/// Returns when `confirmed_at` is older than [`CONFIRM_TIMEOUT`].
///
/// Reading a list of many pages can take longer than that. During such a read, this function sends
/// a cheap request every second, and advances `confirmed_at` whenever a server responds.
async fn extend_until_expired(reader: &KeyReader<'_>, confirmed_at: &mut Instant) {
    while Instant::now() < *confirmed_at + CONFIRM_TIMEOUT {
        let expires_at = *confirmed_at + CONFIRM_TIMEOUT;
        sleep_until(expires_at.min(Instant::now() + CONFIRM_PERIOD)).await;

        let began = Instant::now();
        if reader.has_several_pages.load(Ordering::Relaxed)
            && let Ok(Ok(_)) = timeout_at(expires_at, reader.check_changed(None)).await
        {
            *confirmed_at = began;
        }
    }
}

/// Waits until the agent's watch reports that one of the keys may have changed.
async fn wait_for_reported_change(keys: &NameSelection, changes: &mut broadcast::Receiver<Name>) {
    // An error ends the wait as well, because the receiver may have missed one of the keys.
    while let Ok(name) = changes.recv().await {
        if keys.contains(&name) {
            break;
        }
    }

    // Skip the queued reports, because the next attempt covers all changes so far.
    *changes = changes.resubscribe();
}
