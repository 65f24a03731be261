//! Streams of server-sent events, on which watches and inboxes are built.
//!
//! - [`ServerWatch`] is the public watch of one server, without failover.
//! - [`FailoverStream`] chooses the server at which a broken stream is opened again. In `ap`, it
//!   also leaves a server that is *unsure*, which means that the server may be missing entries.

use std::sync::Arc;
use std::time::Duration;

use quorate_api::event::read_message;
use quorate_api::sse::SentEvent;
use quorate_api::{
    AddedWatchBody, CodeKind, Entry, Filter, Group, Mode, Name, Position, WatchEvent, WatchFrom,
    WatchMessage, WatchRequest,
};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::client::Client;
use crate::error::{Cause, Causes, Error, IoError};
use crate::event::MoveReason;
use crate::transport::agreement::{Agreement, CONFIRM_TIMEOUT};
use crate::transport::backoff::Backoff;
use crate::transport::call::Resend;
use crate::transport::event_stream::{EventStream, WATCH_EVENT_LEN_MAX};
use crate::transport::failover::{SEARCH_PAUSE, ServerPosition, is_timeout};
use crate::transport::options::{CallOptions, deadline_in};
use crate::transport::request::{self, PreparedRequest};
use crate::transport::search::{self, SEARCH_TIMEOUT, Standing};
use crate::transport::server_client::ServerClient;
use crate::transport::shared_stream::Subscription;

/// Parses a watch event. Returns `None` for event types from newer releases.
pub(super) fn watch_message(mode: Mode, event: &SentEvent) -> Result<Option<WatchMessage>, Cause> {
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
        ServerWatch::open(self, mode, request::watch(mode, watch, timeout), timeout).await
    }
}

impl Client {
    /// Reads all entries that a filter selects: names, and then members. In `cp`, the read is
    /// linearizable, and shows one revision. The timeout applies to each part of the response.
    pub async fn state(&self, filter: Filter) -> Result<Vec<Entry>, Error> {
        let request = &WatchRequest { filter, from: WatchFrom::Now, initial: true };
        let open = |server: Arc<ServerClient>, options: CallOptions| async move {
            let mut prepared = request::watch(self.mode(), request, options.timeout);
            prepared.headers.push((request::ROWS, true.to_string()));
            prepared.headers.extend(request::scope_headers(self.mode(), &options));
            ServerWatch::open(&server, self.mode(), prepared, options.timeout).await
        };
        let (mut watch, server) = self.ask_servers(Resend::Always, open).await?;

        let mut entries = Vec::new();
        let cause = loop {
            let next = timeout_at(deadline_in(self.options().timeout), watch.next()).await;
            match next.unwrap_or(Err(Cause::TimedOut)).map(|message| message.event) {
                Ok(WatchEvent::State(page)) => entries.extend(page),
                Ok(WatchEvent::Synced) => return Ok(entries),
                // After an overflow, the stream ends with an error.
                Ok(_) => {}
                Err(cause) => break cause,
            }
        };
        Err(Error::NoResponse(Causes::of(self.servers().describe(server), cause)))
    }
}

impl ServerWatch {
    async fn open(
        server: &ServerClient,
        mode: Mode,
        prepared: PreparedRequest,
        timeout: Duration,
    ) -> Result<Self, Cause> {
        let stream =
            EventStream::open(server, mode, prepared, timeout, WATCH_EVENT_LEN_MAX).await?;
        Ok(Self { mode, stream })
    }

    /// Returns the next message. An error ends the watch. Cancel-safe.
    pub async fn next(&mut self) -> Result<WatchMessage, Cause> {
        loop {
            let event = self.stream.next().await?;
            if let Some(message) = watch_message(self.mode, &event)? {
                return Ok(message);
            }
        }
    }
}

/// The source of the events of a [`FailoverStream`].
#[derive(Debug)]
struct OpenStream {
    server: Arc<ServerClient>,
    /// `None` once the watch has moved to the shared stream.
    own: Option<EventStream>,
    /// The watch in the shared stream. While the move is not confirmed, neither stream is read.
    shared: Option<Subscription>,
    /// Counts the stream among those of its client.
    _counted: Arc<()>,
}

impl OpenStream {
    async fn next(&mut self) -> Result<Option<SentEvent>, Cause> {
        match (&mut self.own, &mut self.shared) {
            (Some(own), _) => own.next().await.map(Some),
            (None, Some(shared)) => shared.next().await,
            (None, None) => Ok(None),
        }
    }
}

/// A stream that is reopened at the next server when its server fails.
///
/// The caller drives the stream, because only the caller knows what to request from a new server:
///
/// 1. Call [`open`](Self::open). If that fails, [`check_rejection`](Self::check_rejection) decides
///    whether to give up. Otherwise continue with step 3.
/// 2. Call [`next`](Self::next) until it fails.
/// 3. Call [`change_server`](Self::change_server), and start again.
///
/// `server` changes only while the stream is closed, and closing the stream cancels the search for
/// a sure server. A search therefore never interrupts a stream at another server.
#[derive(Debug)]
pub(super) struct FailoverStream {
    client: Client,
    /// Maximum size of an event, in bytes.
    event_len_max: usize,
    stream: Option<OpenStream>,

    /// The server that has the stream, or is asked next.
    server: ServerPosition,
    /// The server at which the stream last worked.
    last_working: ServerPosition,
    /// The reason why the stream has left `last_working`, if it has.
    move_reason: MoveReason,

    backoff: Backoff,
    /// The earliest time at which the next server may be asked.
    not_before: Instant,
    /// True if the next attempt to open the stream follows a timeout (protocol H10).
    needs_probes: bool,
    /// True if the current interruption has been reported.
    is_interruption_reported: bool,

    /// The running search for a sure server, if any. Dropping it cancels the search.
    search: JoinSet<ServerPosition>,
    /// The result of the search, which is to be asked next.
    sure_server: Option<ServerPosition>,
    /// The earliest time for the next search. An endpoint may be a load balancer that routes the
    /// search to a sure server but the stream to an unsure one, which would cause a busy loop.
    next_search: Instant,

    /// The failures since the stream was last open, if a server has rejected the client.
    agreement: Agreement,
    /// The time at which all servers first rejected the client, since the stream was last open.
    rejected_since: Option<Instant>,
    /// The time for which all servers may reject a stream that has been open before it fails. A
    /// holder's stream keeps trying for as long as its lease could (protocol H9).
    pub grace: Duration,
    /// True if the grace period does not end while the client has a lease.
    pub outlasts_leases: bool,
    has_opened: bool,
}

impl FailoverStream {
    /// Creates a stream without opening it. An event longer than `event_len_max` is an error.
    pub fn new(client: &Client, event_len_max: usize) -> Self {
        let server = client.servers().last_good();
        Self {
            client: client.clone(),
            event_len_max,
            stream: None,
            server,
            last_working: server,
            move_reason: MoveReason::Failed,
            backoff: Backoff::default(),
            not_before: Instant::now(),
            needs_probes: false,
            is_interruption_reported: false,
            search: JoinSet::new(),
            sure_server: None,
            next_search: Instant::now(),
            agreement: Agreement::default(),
            rejected_since: None,
            grace: Duration::ZERO,
            outlasts_leases: false,
            has_opened: false,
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
        debug_assert!(!self.is_open(), "the stream is open already");
        sleep_until(self.not_before).await;

        // After a rejection or a timeout, probe first, so that a silent server does not cost a
        // whole timeout (protocol H9, H10).
        if self.agreement.is_pending() {
            let limit = self.client.options().timeout.min(CONFIRM_TIMEOUT);
            let server =
                self.client.servers().client_at(self.server, Instant::now() + limit).await?;
            server.get("/livez", limit).await?;
        } else if self.needs_probes {
            self.skip_silent_servers().await;
        }

        let mode = self.client.mode();
        let deadline = deadline_in(self.client.options().timeout);
        let server = self.client.servers().client_at(self.server, deadline).await?;
        let timeout = deadline.saturating_duration_since(Instant::now());
        let mut stream =
            EventStream::open(&server, mode, prepared, timeout, self.event_len_max).await?;
        stream.probed = Some(server.clone());
        let _counted = self.client.servers().shared_streams.watches.clone();
        self.stream = Some(OpenStream { server, own: Some(stream), shared: None, _counted });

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

        // Every server would reject the request for the same reason.
        let servers = self.client.servers();
        if let Cause::Rejected { code, .. } = cause
            && matches!(code.row().kind, CodeKind::RequestError | CodeKind::Rejection)
            && !cause.is_local_rejection()
        {
            return Err(Causes::of(servers.describe(self.server), cause.clone()));
        }

        // One server's configuration may be wrong, so its rejection counts only if all agree.
        self.agreement.record(servers.describe(self.server), cause);
        let Some(causes) = self.agreement.unanimous(servers.describe_all()) else { return Ok(()) };

        // Even then, a stream that has worked before keeps trying for its grace period.
        let since = *self.rejected_since.get_or_insert_with(Instant::now);
        let has_lease = self.outlasts_leases && self.client.holdings.has_lease();
        if self.has_opened && (since.elapsed() < self.grace || has_lease) {
            return Ok(());
        }
        self.agreement = Agreement::default();
        Err(causes)
    }

    /// Begins to move a watch to its server's shared stream, if the client has many watches.
    pub fn begin_move(&mut self, filter: &Filter, after: &Position) {
        let Some(stream) = &mut self.stream else { return };
        let options = self.client.options();
        stream.shared = self.client.servers().shared_streams.subscribe(
            &stream.server,
            self.client.mode(),
            options.timeout,
            || AddedWatchBody {
                watch: 0,
                after: after.to_string(),
                names: filter.names.iter().map(Name::to_string).collect(),
                name_prefixes: filter.name_prefixes.clone(),
                groups: filter.groups.iter().map(Group::to_string).collect(),
                group_prefixes: filter.group_prefixes.clone(),
                hidden: options.include_hidden,
            },
        );
    }

    /// Waits for the end of a move, if one has begun. Returns true if the next events come from the
    /// shared stream instead of the watch's own. Cancel-safe.
    pub async fn finish_move(&mut self) -> bool {
        let Some(OpenStream { own: own @ Some(_), shared, .. }) = &mut self.stream else {
            return false;
        };
        let Some(subscription) = shared else { return false };
        if (&mut subscription.confirmation).await.is_ok() {
            *own = None;
        } else {
            *shared = None;
        }
        own.is_none()
    }

    /// Returns the next event. After an error, call [`FailoverStream::change_server`]. `None` means
    /// that the shared stream has dropped the watch, whose server still works. Cancel-safe.
    pub async fn next(&mut self) -> Result<Option<SentEvent>, Cause> {
        let Some(stream) = &mut self.stream else {
            return Err(Cause::Lost(IoError::other("there is no stream")));
        };
        tokio::select! {
            event = stream.next() => {
                // The idle connections to this server are probably broken too (protocol H8).
                if event.is_err() {
                    stream.server.close_idle();
                }
                self.needs_probes = event.as_ref().is_err_and(is_timeout);
                event
            }
            Some(Ok(sure)) = self.search.join_next() => {
                self.sure_server = Some(sure);
                self.next_search = Instant::now() + SEARCH_PAUSE;
                Err(Cause::Lost(IoError::other("the server is unsure, and another one is sure")))
            }
        }
    }

    /// `ap`: starts to [search for a sure server](find_sure_server). If one is found,
    /// [`FailoverStream::next`] fails, and the stream is reopened there.
    pub fn start_search(&mut self, period: Duration) {
        self.stop_search();
        let client = self.client.clone();
        self.search.spawn(find_sure_server(client, self.server, self.next_search, period));
    }

    pub fn stop_search(&mut self) {
        self.search = JoinSet::new();
    }

    /// Ends an interruption, because the server has sent something. The next one is reported again.
    pub fn end_interruption(&mut self) {
        self.is_interruption_reported = false;
    }

    /// Moves the client to the stream's current server, if the client still uses the stream's
    /// previous server.
    pub fn prefer_server(&mut self) {
        if self.last_working != self.server {
            self.client.servers().move_on(self.last_working, self.server, self.move_reason);
        }
        self.last_working = self.server;
        self.move_reason = MoveReason::Failed;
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

    /// Closes the stream, and chooses the server to ask next: the sure one that a search has found,
    /// or else the next in order, with a backoff once all servers have failed.
    pub fn change_server(&mut self) {
        self.close();
        if let Some(sure) = self.sure_server.take() {
            self.server = sure;
            self.move_reason = MoveReason::Unsure;
            return;
        }

        let servers = self.client.servers();
        self.server = servers.after(self.server);
        self.not_before = Instant::now() + self.backoff.next(servers.count(), self.client.env());
    }

    /// Returns true once for each interruption, and only after every server has failed. A failover
    /// that succeeds earlier is not worth reporting.
    pub fn take_interruption(&mut self) -> bool {
        let have_all_failed = self.backoff.all_were_tried(self.client.servers().count());
        if !have_all_failed || self.is_interruption_reported {
            return false;
        }
        self.is_interruption_reported = true;
        true
    }
}

/// Checks the `current` server about once per `period`. Returns another server as soon as that one
/// is sure while the current one is not.
async fn find_sure_server(
    client: Client,
    current: ServerPosition,
    mut next_check: Instant,
    period: Duration,
) -> ServerPosition {
    let servers = client.servers();
    let query = search::cheap_query();
    let options = CallOptions::with_timeout(SEARCH_TIMEOUT);
    loop {
        sleep_until(next_check).await;

        // A server that does not respond is left to the stream's own probes.
        if let Some(reply) = search::ask_one(servers, current, &query, &options).await {
            let standing = Standing::of(&reply.provenance);
            if standing < Standing::Sure
                && let Some(sure) =
                    search::find_better(servers, current, Standing::Unsure, SEARCH_TIMEOUT).await
            {
                return sure;
            }

            // The stream stays, so the program should know if its server is in a minority.
            match standing {
                Standing::NoMajority => servers.report_no_majority(current),
                Standing::Unsure | Standing::Sure => servers.note_majority(current),
            }
        }
        next_check = Instant::now() + period.mul_f64(client.env().jitter(0.8..1.2));
    }
}
