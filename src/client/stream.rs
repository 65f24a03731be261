//! Streams of events: from one server until it breaks, or continued at other servers.

use std::time::Duration;

use quorate_api::event::read_message;
use quorate_api::sse::{Decoder, SentEvent};
use quorate_api::{Mode, WatchMessage, WatchRequest};
use tokio::time::{Instant, sleep_until, timeout_at};

use super::caller::Caller;
use super::client::Client;
use super::connection::{ResponseStart, StreamBody};
use super::error::{Cause, Causes};
use super::failover::{Backoff, Position};
use super::request::{self, PreparedRequest};
use super::response;

/// How long a server may be silent on a stream. It sends something every 5 s.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(20);
/// The longest watch event that is read. 10,000 entries that end with one lease may be in one.
pub(super) const WATCH_EVENT_LEN_MAX: usize = 256 << 20;

/// A stream of events from one server.
#[derive(Debug)]
pub(super) struct EventStream {
    body: Box<StreamBody>,
    decoder: Decoder,
    last_heard: Instant,
}

impl EventStream {
    /// Opens a stream. An event longer than `event_len_max` ends the stream.
    async fn open(
        caller: &Caller,
        mode: Mode,
        prepared: PreparedRequest,
        timeout: Duration,
        event_len_max: usize,
    ) -> Result<Self, Cause> {
        match caller.stream(prepared, timeout).await? {
            ResponseStart::Stream(body) => {
                Ok(Self { body, decoder: Decoder::new(event_len_max), last_heard: Instant::now() })
            }
            ResponseStart::Whole(whole) => Err(response::failure(mode, &whole)),
        }
    }

    /// Returns the next event. An error ends the stream. May be cancelled without loss.
    async fn next(&mut self) -> Result<SentEvent, Cause> {
        loop {
            if let Some(event) = self.decoder.next_event().map_err(|why| Cause::Garbled(why.to_string()))? {
                return Ok(event);
            }
            let silent = self.last_heard + SILENCE_MAX;
            let piece = timeout_at(silent, self.body.next()).await.unwrap_or(Err(Cause::TimedOut))?;
            self.last_heard = Instant::now();
            match piece {
                Some(bytes) => self.decoder.push(&bytes),
                None => return Err(Cause::Lost("the server ended the stream".to_owned())),
            }
        }
    }
}

/// Reads an event of a watch. Returns none for events of later versions.
pub(super) fn watch_message(mode: Mode, event: &SentEvent) -> Result<Option<WatchMessage>, Cause> {
    let id = event.id.as_deref().filter(|_| event.has_id);
    read_message(mode, &event.event, id, &event.data).map_err(|why| Cause::Garbled(why.to_string()))
}

/// A watch of one server. It ends when the connection breaks.
#[derive(Debug)]
pub struct ServerWatch {
    mode: Mode,
    stream: EventStream,
}

impl Caller {
    /// Begins a watch. The timeout is for the beginning alone.
    pub async fn watch(&self, mode: Mode, watch: &WatchRequest, timeout: Duration) -> Result<ServerWatch, Cause> {
        let prepared = request::watch(mode, watch, timeout);
        let stream = EventStream::open(self, mode, prepared, timeout, WATCH_EVENT_LEN_MAX).await?;
        Ok(ServerWatch { mode, stream })
    }
}

impl ServerWatch {
    /// Returns the next message. An error ends the watch. May be cancelled without loss.
    pub async fn next(&mut self) -> Result<WatchMessage, Cause> {
        loop {
            if let Some(message) = watch_message(self.mode, &self.stream.next().await?)? {
                return Ok(message);
            }
        }
    }
}

/// A stream that is opened at the next server when its own one fails. The user of the stream
/// decides what to ask the next server for.
#[derive(Debug)]
pub(super) struct FailoverStream {
    client: Client,
    event_len_max: usize,
    /// The server that has the stream, or is asked next.
    server: Position,
    backoff: Backoff,
    stream: Option<EventStream>,
    /// When the next server may be asked.
    not_before: Instant,
    /// The present interruption was reported already.
    reported: bool,
}

impl FailoverStream {
    /// Makes a stream without opening it. An event longer than `event_len_max` is an error.
    pub fn new(client: &Client, event_len_max: usize) -> Self {
        let servers = client.servers();
        Self {
            client: client.clone(),
            event_len_max,
            server: servers.last_good(),
            backoff: Backoff::default(),
            stream: None,
            not_before: Instant::now(),
            reported: false,
        }
    }

    pub fn client(&self) -> &Client {
        &self.client
    }

    pub fn is_open(&self) -> bool {
        self.stream.is_some()
    }

    /// Opens the stream at the present server. May be cancelled without loss.
    pub async fn open(&mut self, prepared: PreparedRequest) -> Result<(), Cause> {
        sleep_until(self.not_before).await;
        let (mode, deadline) = (self.client.mode(), Instant::now() + self.client.options().timeout);
        let caller = self.client.servers().caller(self.server, deadline).await?;
        let timeout = deadline.saturating_duration_since(Instant::now());
        self.stream = Some(EventStream::open(&caller, mode, prepared, timeout, self.event_len_max).await?);
        Ok(())
    }

    /// Returns the next event. After an error, call [`FailoverStream::change_server`]. May be
    /// cancelled without loss.
    pub async fn next(&mut self) -> Result<SentEvent, Cause> {
        match &mut self.stream {
            Some(stream) => stream.next().await,
            None => Err(Cause::Lost("there is no stream".to_owned())),
        }
    }

    /// Names the present server as the source of an error.
    pub fn causes(&self, cause: Cause) -> Causes {
        Causes::of(self.client.servers().describe(self.server), cause)
    }

    /// Ends an interruption, because the server has sent something. The next one is reported again.
    pub fn end_interruption(&mut self) {
        self.reported = false;
    }

    /// Lets the client's next calls begin at the present server.
    pub fn prefer_server(&self) {
        self.client.servers().remember(self.server);
    }

    /// Makes the next pauses short again.
    pub fn reset_backoff(&mut self) {
        self.backoff.reset();
    }

    /// Closes the stream, to open it again at the same server.
    pub fn close(&mut self) {
        self.stream = None;
    }

    /// Turns to the next server, which may be asked after a pause if all of them failed.
    pub fn change_server(&mut self) {
        self.stream = None;
        self.server = self.client.servers().after(self.server);
        self.not_before = Instant::now() + self.backoff.next(self.client.servers().count());
    }

    /// Returns whether to report an interruption: once, and only after every server has failed.
    pub fn report_interruption(&mut self) -> bool {
        let report = self.backoff.all_were_asked(self.client.servers().count()) && !self.reported;
        self.reported |= report;
        report
    }
}
