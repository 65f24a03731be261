//! A stream of server-sent events from one server, which detects when that server has gone silent.
//!
//! A *probe* is a separate request that only checks whether a server responds.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_api::Mode;
use quorate_api::sse::{Decoder, SentEvent};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use super::connection::{ResponseStart, StreamBody};
use super::request::PreparedRequest;
use super::response;
use super::server_client::ServerClient;
use crate::error::{Cause, IoError};

/// Maximum time for which a server may be silent on a stream. It sends something every 5 s.
pub(crate) const SILENCE_MAX: Duration = Duration::from_secs(20);
/// The time for which a stream is silent before its server is probed, and the probe's timeout. A
/// paused or unreachable server does not close its connections, so only a probe detects it quickly.
/// The heartbeats of a watch are more frequent, so a healthy watch needs no second connection.
const PROBE_PERIOD: Duration = Duration::from_secs(3);
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum size of a watch event, in bytes. One event may contain 10,000 entries that expire with
/// the same lease.
pub(crate) const WATCH_EVENT_LEN_MAX: usize = 256 << 20;

/// A stream of events from one server.
#[derive(Debug)]
pub(crate) struct EventStream {
    body: Box<StreamBody>,
    decoder: Decoder,
    /// The time at which the last bytes were read.
    last_heard: Instant,
    /// The server, if it is probed while the stream is silent.
    pub probed: Option<Arc<ServerClient>>,
    last_probe: Instant,
    /// The probe in flight. It runs as a task, so that it continues when the reader is cancelled.
    probe: JoinSet<Result<(), Cause>>,
}

impl EventStream {
    /// Opens a stream. An event longer than `event_len_max` ends the stream.
    pub async fn open(
        server: &ServerClient,
        mode: Mode,
        prepared: PreparedRequest,
        timeout: Duration,
        event_len_max: usize,
    ) -> Result<Self, Cause> {
        let body = match server.stream(prepared, timeout).await? {
            ResponseStart::Stream(body) => body,
            ResponseStart::Whole(whole) => return Err(response::stream_failure(mode, &whole)),
        };
        let now = Instant::now();
        Ok(Self {
            body,
            decoder: Decoder::new(event_len_max),
            last_heard: now,
            probed: None,
            last_probe: now,
            probe: JoinSet::new(),
        })
    }

    /// Returns the next event. An error ends the stream. Cancel-safe.
    pub async fn next(&mut self) -> Result<SentEvent, Cause> {
        loop {
            match self.decoder.next_event() {
                Ok(Some(event)) => return Ok(event),
                Ok(None) => {}
                Err(error) => return Err(Cause::InvalidResponse(error.to_string())),
            }

            let piece = self.next_piece().await?;
            self.last_heard = Instant::now();

            // The server is alive, regardless of the probe's result. Dropping the probe cancels it.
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
        let Some(server) = self.probed.clone() else { return };
        self.last_probe = Instant::now();
        // Any status counts as alive, because a proxy may not forward this path.
        self.probe.spawn(async move { server.get("/livez", PROBE_TIMEOUT).await.map(drop) });
    }
}
