//! `GET kv`: plain and blocking reads of keys (protocol G3). A [`KeyReader`] fetches the keys, and
//! this file decides when to fetch them and when to respond.
//!
//! A plain read returns a key, or the keys under a prefix, together with an *index* that changes
//! whenever the result does. A *blocking read* passes the index that its client has, and waits
//! until the index differs or its wait time is over.
//!
//! The client of a blocking read takes silence to mean that nothing has changed. For example,
//! `consul lock` learns that it may have lost its lock only when this read returns or fails. A
//! silent watch proves nothing, because the agent may be partitioned from the servers. A server
//! therefore has to *confirm* every second that the keys are unchanged, and a read fails after five
//! seconds without a confirmation. Reads share those requests, in [`super::subscriptions`].
//!
//! A `?stale` read accepts outdated data, so it keeps blocking even without confirmations.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use axum::extract::State;
use quorate_api::NameSelection;
use quorate_client::Call;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};

use super::api::ConsulApi;
use super::coalescing::CopyVersion;
use super::key::parse_name;
use super::key_reader::KeyReader;
use super::request::{ConsulRequest, PathRest};
use super::response::{ApiError, HttpResponse, index_of};
use super::subscriptions::{
    Baseline, CONFIRM_PERIOD, CONFIRM_TIMEOUT, Confirmer, Known, Reader, Subscriber,
};
use crate::catalog::Need;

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

    let registry = api.registry(&request.token).stale_if(is_stale);
    let mut reader = KeyReader { api: &api, request: &request, registry, selection, is_stale };
    let Some(blocking) = request.blocking()? else {
        return reader.read_once().await;
    };

    // Blocking reads have their own queue, so that they cannot delay the renewal of a session.
    reader.registry.queue = &api.limits.confirmations;
    let client = (request.token.clone(), is_stale);
    let start = |it| tokio::spawn(confirm(it, api.clone(), client.clone())).abort_handle();
    let subscriber =
        api.subscriptions.subscribe(client.clone(), &reader.selection, reader.format(), start);
    let read = BlockingRead { reader, subscriber, index: blocking.index };

    let (end_wait, is_wait_over) = watch::channel(false);
    let mut confirming = pin!(read.confirm_until_changed(is_wait_over));
    tokio::select! {
        result = &mut confirming => result,
        // The loop is asked to finish rather than cancelled, because the response needs data.
        () = request.block_until_deadline(blocking.deadline) => {
            end_wait.send_replace(true);
            confirming.await
        }
    }
}

struct BlockingRead<'a> {
    reader: KeyReader<'a>,
    subscriber: Subscriber<'a>,
    /// The index that the client has.
    index: u64,
}

impl BlockingRead<'_> {
    /// Has it confirmed repeatedly that the keys still have the client's index. Returns their data
    /// once the index differs, or `is_wait_over` has become true.
    async fn confirm_until_changed(
        &self,
        mut is_wait_over: watch::Receiver<bool>,
    ) -> Result<HttpResponse, ApiError> {
        let Subscriber { confirmer, subscription, .. } = &self.subscriber;
        let mut changes = subscription.changes.subscribe();
        let mut confirmed_at = Instant::now();
        let mut last_error = None;
        loop {
            changes.mark_unchanged();
            let began = Instant::now();
            let must_respond = *is_wait_over.borrow();

            // A stale read needs no confirmation, so each of its attempts gets the full timeout.
            if self.reader.is_stale {
                confirmed_at = began;
            }
            self.note_confirmation(&mut confirmed_at);

            if must_respond || confirmer.follows(subscription, self.index).is_none() {
                let outcome = tokio::select! {
                    biased;
                    outcome = self.attempt(must_respond) => outcome,
                    // An attempt that was cut short explains less than the one before it.
                    () = self.extend_until_expired(&mut confirmed_at) => {
                        Err(last_error.take().unwrap_or(ApiError::new(500, "timed out")))
                    }
                };
                match outcome {
                    Ok(Some(response)) if must_respond || index_of(&response) != self.index => {
                        return Ok(response);
                    }
                    Ok(_) => last_error = None,
                    Err(error) if must_respond || !error.is_retryable() => return Err(error),
                    Err(error) => last_error = Some(error),
                }
                self.note_confirmation(&mut confirmed_at);
            }

            let mut wakes_at = confirmed_at + CONFIRM_TIMEOUT;
            if Instant::now() >= wakes_at && !self.reader.is_stale {
                let cause = last_error.or_else(|| confirmer.error());
                let cause = cause.map_or("timed out".to_owned(), |error| error.to_string());
                let reason = format!("no server has confirmed this read for 5 s: {cause}");
                return Err(ApiError::new(500, reason));
            }
            if confirmer.follows(subscription, self.index).is_none() {
                wakes_at = wakes_at.min(began + CONFIRM_PERIOD);
            }
            tokio::select! {
                () = sleep_until(wakes_at) => {}
                _ = changes.changed() => {}
                _ = is_wait_over.changed() => {}
            }
        }
    }

    /// Advances `confirmed_at` to the last time at which the keys are known to have had the index.
    fn note_confirmation(&self, confirmed_at: &mut Instant) {
        if let Some(known) = self.subscriber.subscription.known_at(self.index) {
            *confirmed_at = known.confirmed_at.max(*confirmed_at);
        }
    }

    /// Asks a server about the keys. Returns `None` if a check has shown that they are unchanged.
    async fn attempt(&self, needs_data: bool) -> Result<Option<HttpResponse>, ApiError> {
        if !needs_data && self.check().await? {
            return Ok(None);
        }

        let subscription = &self.subscriber.subscription;
        let version = || CopyVersion { index: subscription.version(), is_current: true };
        // Boxed, so that the many reads that only wait do not carry the space for this future.
        Box::pin(subscription.responses.respond(String::new(), version, self.read()))
            .await
            .map(Some)
    }

    /// Returns whether a check confirms the client's index. If so, the rounds take over.
    async fn check(&self) -> Result<bool, ApiError> {
        let Subscriber { confirmer, subscription, .. } = &self.subscriber;
        let arrived = Instant::now();
        let _checking = subscription.checking.lock().await;

        let began = Instant::now();
        let changes = *subscription.changes.borrow();
        let baseline = match subscription.known_at(self.index) {
            Some(Known { baseline: Some(_), confirmed_at, .. })
                if confirmed_at + CONFIRM_PERIOD / 2 > arrived =>
            {
                return Ok(true);
            }
            Some(known) => known.baseline,
            None if changes == 0 => self.reader.remembered_baseline(self.index),
            None => None,
        };
        let Some(baseline) = baseline else { return Ok(false) };

        let round = confirmer.last();
        let Some(mut check) = Box::pin(self.reader.check_unchanged(&baseline)).await? else {
            subscription.report_change();
            return Ok(false);
        };
        confirmer.offer(&check);
        if let Some(round) = round
            && round.scope == check.scope
            && round.precedes_check(self.reader.registry.client.mode(), &check)
        {
            check = round;
        }

        let baseline = Some(Baseline { check, ..baseline });
        subscription.store(Known { index: self.index, baseline, confirmed_at: began }, changes);
        Ok(true)
    }

    /// Reads the keys for all equal reads.
    async fn read(&self) -> Result<HttpResponse, ApiError> {
        let Subscriber { confirmer, subscription, .. } = &self.subscriber;
        let began = Instant::now();
        let changes = *subscription.changes.borrow();
        subscription.reads_long_list.store(false, Ordering::Relaxed);

        // The next round lists the change that has caused this read. With the last round as its
        // baseline, the keys are therefore read once more, which is too expensive for a list.
        let check = match (confirmer.last(), &self.reader.selection) {
            (Some(round), NameSelection::One(_)) => round,
            _ => self.reader.check_changed(None).await?,
        };
        confirmer.offer(&check);

        let on_growing = || subscription.reads_long_list.store(true, Ordering::Relaxed);
        let (response, baseline) = self.reader.read(Some(check), on_growing).await?;
        let known = Known { index: index_of(&response), baseline, confirmed_at: began };
        subscription.store(known, changes);
        Ok(response)
    }

    /// Returns when `confirmed_at` is older than [`CONFIRM_TIMEOUT`]. Reading a list of many pages
    /// can take longer than that, so any successful round counts meanwhile.
    async fn extend_until_expired(&self, confirmed_at: &mut Instant) {
        let Subscriber { confirmer, subscription, .. } = &self.subscriber;
        while Instant::now() < *confirmed_at + CONFIRM_TIMEOUT {
            sleep_until((*confirmed_at + CONFIRM_TIMEOUT).min(Instant::now() + CONFIRM_PERIOD))
                .await;
            if subscription.reads_long_list.load(Ordering::Relaxed)
                && let Some(succeeded_at) = confirmer.succeeded_at()
            {
                *confirmed_at = succeeded_at.max(*confirmed_at);
            }
        }
    }
}

/// Serves the blocking reads of one reader, until the last of them aborts this task.
async fn confirm(confirmer: Arc<Confirmer>, api: Arc<ConsulApi>, reader: Reader) {
    tokio::join!(send_rounds(&confirmer, &api, &reader), report_changes(&confirmer, &api));
}

async fn send_rounds(confirmer: &Confirmer, api: &ConsulApi, (token, is_stale): &Reader) {
    let mut registry = api.registry(token).stale_if(*is_stale);
    registry.queue = &api.limits.confirmations;
    let everything = NameSelection::Prefix(String::new());

    let mut began = Instant::now();
    loop {
        sleep_until(began + CONFIRM_PERIOD).await;
        began = Instant::now();
        let Some(last) = confirmer.last() else { continue };

        let since = last.position.as_deref();
        let round = registry.call(Call::changed_names(api.client.mode(), &everything, since));
        if let Ok(result) = timeout(CONFIRM_TIMEOUT, round).await {
            confirmer.finish_round(&last, result, began);
        }
    }
}

/// Passes on the changes that the agent's watch sees. The watch only speeds up the next read, and
/// never confirms anything.
async fn report_changes(confirmer: &Confirmer, api: &ConsulApi) {
    let catalog = &api.catalogs.names;
    catalog.request(Need::Names);
    let mut changes = catalog.name_changes();
    loop {
        match changes.recv().await {
            Ok(name) => confirmer.report_change(&name),
            // The next round lists the names that were missed.
            Err(RecvError::Lagged(_)) => {}
            Err(RecvError::Closed) => return,
        }
    }
}
