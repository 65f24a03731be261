//! Event streams, either from a single server or with failover.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_api::event::read_message;
use quorate_api::sse::{Decoder, SentEvent};
use quorate_api::{CodeKind, Mode, WatchMessage, WatchRequest};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use crate::client::Client;
use crate::error::{Cause, Causes, IoError};
use crate::event::MoveReason;
use crate::transport::agreement::{Agreement, CONFIRM_TIMEOUT};
use crate::transport::backoff::Backoff;
use crate::transport::connection::{ResponseStart, StreamBody};
use crate::transport::failover::{Position, SEARCH_PAUSE, is_timeout};
use crate::transport::options::CallOptions;
use crate::transport::request::{self, PreparedRequest};
use crate::transport::response;
use crate::transport::search::{self, SEARCH_TIMEOUT, Standing};
use crate::transport::server_client::ServerClient;

/// How long a server may be silent on a stream. It sends something every 5 s.
pub(crate) const SILENCE_MAX: Duration = Duration::from_secs(20);
/// How long a stream may be silent before its server is probed, and the timeout of the probe. A
/// paused or unreachable server does not close its connections, so only a probe detects it quickly.
/// The heartbeats of a watch are more frequent, so a healthy watch needs no second connection.
const PROBE_PERIOD: Duration = Duration::from_secs(3);
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum size of a watch event. One event may contain 10,000 entries that expire with the same
/// lease.
pub(crate) const WATCH_EVENT_LEN_MAX: usize = 256 << 20;

/// A stream of events from one server.
#[derive(Debug)]
pub(crate) struct EventStream {
    body: Box<StreamBody>,
    decoder: Decoder,
    last_heard: Instant,
    /// The server, if it is probed while the stream is silent.
    probed: Option<Arc<ServerClient>>,
    last_probe: Instant,
    /// The probe in flight. It runs as a task, so that it continues when the reader is cancelled.
    probe: JoinSet<Result<(), Cause>>,
}

impl EventStream {
    /// Opens a stream. An event longer than `event_len_max` ends the stream.
    async fn open(
        caller: &ServerClient,
        mode: Mode,
        prepared: PreparedRequest,
        timeout: Duration,
        event_len_max: usize,
    ) -> Result<Self, Cause> {
        match caller.stream(prepared, timeout).await? {
            ResponseStart::Stream(body) => {
                let decoder = Decoder::new(event_len_max);
                let now = Instant::now();
                Ok(Self {
                    body,
                    decoder,
                    last_heard: now,
                    probed: None,
                    last_probe: now,
                    probe: JoinSet::new(),
                })
            }
            ResponseStart::Whole(whole) => Err(response::stream_failure(mode, &whole)),
        }
    }

    /// Returns the next event. An error ends the stream. Cancel-safe.
    async fn next(&mut self) -> Result<SentEvent, Cause> {
        loop {
            if let Some(event) = self
                .decoder
                .next_event()
                .map_err(|error| Cause::InvalidResponse(error.to_string()))?
            {
                return Ok(event);
            }
            let piece = self.next_piece().await?;
            self.last_heard = Instant::now();
            // The server is alive, regardless of the probe's result.
            if !self.probe.is_empty() {
                self.probe = JoinSet::new();
            }
            match piece {
                Some(bytes) => self.decoder.push(&bytes),
                None => return Err(Cause::Lost(IoError::other("the server ended the stream"))),
            }
        }
    }

    /// Waits for more bytes. Fails if the server is silent for too long, or fails a probe.
    async fn next_piece(&mut self) -> Result<Option<Bytes>, Cause> {
        loop {
            let next_probe = self.last_heard.max(self.last_probe) + PROBE_PERIOD;
            tokio::select! {
                // Check for data first, because a slow reader can make the stream appear silent.
                biased;
                piece = self.body.next() => return piece,
                Some(Ok(result)) = self.probe.join_next() => result?,
                () = sleep_until(self.last_heard + SILENCE_MAX) => return Err(Cause::TimedOut),
                () = sleep_until(next_probe), if self.probed.is_some() => self.start_probe(),
            }
        }
    }

    fn start_probe(&mut self) {
        let Some(caller) = self.probed.clone() else { return };
        self.last_probe = Instant::now();
        // Any status counts as alive, because a proxy may not forward this path.
        self.probe.spawn(async move { caller.get("/livez", PROBE_TIMEOUT).await.map(drop) });
    }
}

/// Parses a watch event. Returns `None` for event types from newer releases.
pub(crate) fn watch_message(mode: Mode, event: &SentEvent) -> Result<Option<WatchMessage>, Cause> {
    let id = if event.has_id { event.id.as_deref() } else { None };
    read_message(mode, &event.event, id, &event.data)
        .map_err(|error| Cause::InvalidResponse(error.to_string()))
}

/// A watch of one server. It ends when the connection breaks.
#[derive(Debug)]
pub struct ServerWatch {
    mode: Mode,
    stream: EventStream,
}

impl ServerClient {
    /// Starts a watch. The timeout applies only to opening the stream.
    pub async fn watch(
        &self,
        mode: Mode,
        watch: &WatchRequest,
        timeout: Duration,
    ) -> Result<ServerWatch, Cause> {
        let prepared = request::watch(mode, watch, timeout);
        let stream = EventStream::open(self, mode, prepared, timeout, WATCH_EVENT_LEN_MAX).await?;
        Ok(ServerWatch { mode, stream })
    }
}

impl ServerWatch {
    /// Returns the next message. An error ends the watch. Cancel-safe.
    pub async fn next(&mut self) -> Result<WatchMessage, Cause> {
        loop {
            if let Some(message) = watch_message(self.mode, &self.stream.next().await?)? {
                return Ok(message);
            }
        }
    }
}

/// A stream that is reopened at the next server when its server fails. The caller supplies the
/// request for each new server.
#[derive(Debug)]
pub(crate) struct FailoverStream {
    client: Client,
    event_len_max: usize,
    /// The server that has the stream, or is asked next.
    server: Position,
    /// The server at which the stream last worked, and why the stream left that server.
    origin: (Position, MoveReason),
    /// The running search for a sure server, if any. Dropping it cancels the search.
    search: JoinSet<Position>,
    /// The sure server that is to be asked next.
    found: Option<Position>,
    /// When the next search may begin. An endpoint may be a load balancer that routes the search to
    /// a sure server but the stream to an unsure one.
    next_search: Instant,
    backoff: Backoff,
    /// True if the next attempt to open the stream follows a timeout (protocol H10).
    needs_probes: bool,
    stream: Option<EventStream>,
    /// When the next server may be asked.
    not_before: Instant,
    /// True if the current interruption has been reported.
    reported: bool,
    /// The failures since the stream was last open, if a server has rejected the client.
    agreement: Agreement,
    /// How long all servers may reject a stream that has been open before it fails. A holder's
    /// stream keeps trying for as long as its lease could (protocol H9).
    pub grace: Duration,
    has_opened: bool,
    /// When the servers first agreed to reject the client, since the stream was last open.
    rejected_since: Option<Instant>,
}

impl FailoverStream {
    /// Creates a stream without opening it. An event longer than `event_len_max` is an error.
    pub fn new(client: &Client, event_len_max: usize) -> Self {
        let server = client.servers().last_good();
        Self {
            client: client.clone(),
            event_len_max,
            server,
            origin: (server, MoveReason::Failed),
            search: JoinSet::new(),
            found: None,
            next_search: Instant::now(),
            backoff: Backoff::default(),
            needs_probes: false,
            stream: None,
            not_before: Instant::now(),
            reported: false,
            agreement: Agreement::default(),
            grace: Duration::ZERO,
            has_opened: false,
            rejected_since: None,
        }
    }

    pub fn client(&self) -> &Client {
        &self.client
    }

    pub fn is_open(&self) -> bool {
        self.stream.is_some()
    }

    /// Opens the stream at the current server. Cancel-safe.
    pub async fn open(&mut self, prepared: PreparedRequest) -> Result<(), Cause> {
        sleep_until(self.not_before).await;

        let mode = self.client.mode();
        if self.agreement.is_pending() {
            let limit = self.client.options().timeout.min(CONFIRM_TIMEOUT);
            let caller = self.client.servers().caller(self.server, Instant::now() + limit).await?;
            caller.get("/livez", limit).await?;
        } else if self.needs_probes {
            self.skip_silent_servers().await;
        }

        let deadline = Instant::now() + self.client.options().timeout;
        let caller = self.client.servers().caller(self.server, deadline).await?;
        let timeout = deadline.saturating_duration_since(Instant::now());
        let stream =
            EventStream::open(&caller, mode, prepared, timeout, self.event_len_max).await?;
        self.stream = Some(EventStream { probed: Some(caller), ..stream });
        self.agreement = Agreement::default();
        self.has_opened = true;
        self.rejected_since = None;
        Ok(())
    }

    async fn skip_silent_servers(&mut self) {
        let limit = self.client.options().timeout / 2;
        self.server =
            self.client.servers().skip_silent(self.server, &mut self.backoff, limit).await;
        self.needs_probes = false;
    }

    /// Records why the stream could not be opened. Fails if trying further servers cannot help.
    pub fn check_rejection(&mut self, cause: &Cause) -> Result<(), Causes> {
        self.needs_probes = is_timeout(cause);

        let servers = self.client.servers();
        if let Cause::Rejected { code, .. } = cause
            && matches!(code.row().kind, CodeKind::RequestError | CodeKind::Rejection)
            && !cause.is_local_rejection()
        {
            return Err(Causes::of(servers.describe(self.server), cause.clone()));
        }
        self.agreement.record(servers.describe(self.server), cause);
        let Some(causes) = self.agreement.unanimous(servers.describe_all()) else { return Ok(()) };
        let since = *self.rejected_since.get_or_insert_with(Instant::now);
        if self.has_opened && since.elapsed() < self.grace {
            return Ok(());
        }
        self.agreement = Agreement::default();
        Err(causes)
    }

    /// Returns the next event. After an error, call [`FailoverStream::change_server`]. Cancel-safe.
    pub async fn next(&mut self) -> Result<SentEvent, Cause> {
        let Some(stream) = &mut self.stream else {
            return Err(Cause::Lost(IoError::other("there is no stream")));
        };
        tokio::select! {
            event = stream.next() => {
                if let (Err(_), Some(caller)) = (&event, &stream.probed) {
                    caller.close_idle();
                }
                self.needs_probes = event.as_ref().is_err_and(is_timeout);
                event
            }
            Some(Ok(sure)) = self.search.join_next() => {
                self.found = Some(sure);
                self.next_search = Instant::now() + SEARCH_PAUSE;
                Err(Cause::Lost(IoError::other("the server is unsure, and another one is sure")))
            }
        }
    }

    /// `ap`: periodically checks whether the current server is unsure, and if so looks for a sure
    /// server. If one is found, the stream is interrupted and reopened there. Otherwise, the client
    /// reports an event if the current server cannot reach a majority.
    pub fn start_search(&mut self, period: Duration) {
        let client = self.client.clone();
        let here = self.server;
        let mut next = self.next_search;
        self.stop_search();
        self.search.spawn(async move {
            let servers = client.servers();
            let probe = search::probe();
            let options = CallOptions::with_timeout(SEARCH_TIMEOUT);
            loop {
                sleep_until(next).await;
                let reply = search::ask_one(servers, here, &probe, &options).await;
                let standing = reply.map(|reply| Standing::of(&reply.provenance));
                if standing.is_some_and(|standing| standing < Standing::Sure)
                    && let Some(sure) =
                        search::find_better(servers, here, Standing::Unsure, SEARCH_TIMEOUT).await
                {
                    return sure;
                }
                match standing {
                    Some(Standing::NoMajority) => servers.report_no_majority(here),
                    Some(Standing::Unsure | Standing::Sure) => servers.note_majority(here),
                    None => {}
                }
                next = Instant::now() + period.mul_f64(client.env().jitter(0.8..1.2));
            }
        });
    }

    pub fn stop_search(&mut self) {
        self.search = JoinSet::new();
    }

    /// Ends an interruption, because the server has sent something. The next one is reported again.
    pub fn end_interruption(&mut self) {
        self.reported = false;
    }

    /// Moves the client to the stream's current server, if the client still uses the stream's
    /// previous server.
    pub fn prefer_server(&mut self) {
        let (from, reason) = std::mem::replace(&mut self.origin, (self.server, MoveReason::Failed));
        if from != self.server {
            self.client.servers().move_on(from, self.server, reason);
        }
    }

    /// Resets the backoff after a success.
    pub fn reset_backoff(&mut self) {
        self.backoff.reset();
    }

    /// Closes the stream, to open it again at the same server.
    pub fn close(&mut self) {
        self.stream = None;
        self.stop_search();
    }

    /// Advances to the next server, with a backoff if all servers have failed.
    pub fn change_server(&mut self) {
        self.close();
        if let Some(sure) = self.found.take() {
            self.server = sure;
            self.origin.1 = MoveReason::Unsure;
            return;
        }
        self.server = self.client.servers().after(self.server);
        self.not_before =
            Instant::now() + self.backoff.next(self.client.servers().count(), self.client.env());
    }

    /// Returns whether to report an interruption: once, and only after every server has failed.
    pub fn report_interruption(&mut self) -> bool {
        let report = self.backoff.all_were_tried(self.client.servers().count()) && !self.reported;
        self.reported |= report;
        report
    }
}
