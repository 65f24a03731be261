//! The route `GET /watch`, which streams the changes of names and groups as server-sent events.
//!
//! A client that keeps a copy asks for the *state* (the entries that exist now) first:
//!
//! ```text
//! GET /v1/watch?group=web&initial=true
//!
//! event: state     the current members, a page in each event
//! event: synced    the state is complete
//! event: change    a member has joined or left, and so on
//! ```
//!
//! An event's id is a *position* in the history of changes. A client that reconnects sends the last
//! one, and continues from there.
//!
//! The first half of this file parses the request. The second half encodes the events, and keeps a
//! watch with much to send from holding the CPU: on a busy node, each page of the state waits for a
//! *turn* from the CPU scheduler (protocol M6).

use std::str::FromStr;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::{self, Stream};
use quorate_api::{
    Code, FILTER_LEN_MAX, Filter, IdentError, Position, WatchEvent, WatchFrom, WatchMessage,
    WatchRequest, event, header, rows,
};

use crate::http::heartbeats::with_heartbeats;
use crate::http::lists::ROWS;
use crate::http::openapi::WatchEventSchema;
use crate::http::params::{HIDDEN, Kind, Param, Params, TIMEOUT};
use crate::http::request::HttpRequest;
use crate::http::request_error::RequestError;
use crate::http::route::{HandlerResult, REGISTRY_FAILURES, Route};
use crate::http::streams::StreamKind;
use crate::http::wakeups::poll_when_woken;
use crate::limits::{ConnectionTurns, CpuJob, WorkClass};
use crate::registry::WatchItem;
use crate::service::{Forbidden, Principal, VisibleWatch};

pub(super) const AFTER: Param = Param::query(
    "after",
    Kind::Text,
    "Resume after this position. Fails with 410 revision_compacted if the position has been \
     compacted, comes from another cluster, or (in `ap`) comes from another server process.",
);

const INITIAL: Param = Param::query(
    "initial",
    Kind::Flag,
    "Send the current state first, as `state` events (an empty one if there is nothing) and then \
     `synced`. Cannot be combined with after.",
);

const NAMES: Param = Param::query(
    "name",
    Kind::Repeated,
    "Watch this name. All four filter parameters may be repeated.",
);

const NAME_PREFIXES: Param = Param::query("name_prefix", Kind::Repeated, "Names with this prefix.");
const GROUPS: Param = Param::query("group", Kind::Repeated, "This group's members.");

const GROUP_PREFIXES: Param =
    Param::query("group_prefix", Kind::Repeated, "Members of groups with this prefix.");

const LAST_EVENT_ID: Param = Param::header(
    "last-event-id",
    "Resume after this position. Overrides after and initial. If the position is gone, the first \
     event is resync.",
);

const HEARTBEATS: Param = Param::header(
    header::HEARTBEATS,
    "With true, the stream has a `heartbeat` event every 2 s, which shows whether the reader is \
     behind.",
);

/// The bytes that a watch sends before it yields to other tasks. Without a limit, a request would
/// wait until a thousand watchers have each sent their whole backlog.
const YIELD_LEN: usize = 64 * 1024;

/// A state of up to this many bytes does not queue behind larger ones.
const SMALL_STATE_LEN: usize = 32 * 1024;

pub fn routes() -> Vec<Route> {
    vec![watch_route()]
}

fn watch_route() -> Route {
    let description = "Watches everything unless names, groups or prefixes are given. One \
        `change` has all changes of a revision or a transaction. Resume from any `id` with \
        `Last-Event-ID` or `after=`: in `cp` at any server, in `ap` at the same process. In `ap` \
        a stream begins with `sure` or `unsure`, after `resync` if there is one, and sends \
        another when that changes. A reader gets `resync` if the history no longer has its next \
        change. A reader that is too slow to read the state or the history that it requested gets \
        `overflow` and is disconnected. A reader that reads nothing for 30 s is disconnected \
        without an event.";

    Route::get("/watch", watch)
        .named(
            "watch",
            "watch",
            "Watches names and groups: a stream of server-sent events, until the client \
             disconnects.",
        )
        .description(description)
        .params(&[
            AFTER,
            INITIAL,
            TIMEOUT,
            NAMES,
            NAME_PREFIXES,
            GROUPS,
            GROUP_PREFIXES,
            LAST_EVENT_ID,
            HEARTBEATS,
            HIDDEN,
            ROWS,
        ])
        .event_response::<WatchEventSchema>(
            "The stream: events `state` (StateBody), `change` (ChangesBody), and `synced`, \
             `progress`, `stalled`, `sure`, `unsure`, `resync`, `overflow` (PositionBody), and on \
             request `heartbeat` (HeartbeatBody) and `rows`.",
        )
        .problems(&[REGISTRY_FAILURES, &[Code::RevisionCompacted]])
}

/// Opens a watch, and responds with the stream of its events.
async fn watch(request: HttpRequest) -> HandlerResult {
    let mut params = request.params()?;
    let deadline = params.deadline()?;
    let watch_request = read_watch(&request, &mut params)?;
    if let WatchFrom::After(position) = &watch_request.from {
        request.check_revision(&AFTER, &position.revision)?;
    }

    let wants_hidden = request.header_flag(&HIDDEN)? == Some(true);
    let wants_rows = request.header_flag(&ROWS)? == Some(true);

    let permit = request.context().streams.acquire(StreamKind::Watch, request.caller())?;
    let wants_state = watch_request.initial;
    let result =
        request.service().watch(request.caller(), request.mode, watch_request, deadline).await?;
    let mut messages = match result {
        Ok(messages) => messages,
        Err(failure) => return Ok(request.watch_failure_response(&failure)),
    };
    messages.omits_hidden &= !wants_hidden;

    let state = wants_state.then(|| StateEncoding {
        as_rows: wants_rows,
        owes_event: !wants_rows,
        // Encoding a state is expensive, so each of its pages queues for a turn.
        jobs: request.turns().map(StateJobs::new),
    });
    let backlog = messages.backlog();
    let lag = messages.lag();
    let events = encode_events(messages, state);

    let heartbeats = request.head.headers.get(HEARTBEATS.name);
    if heartbeats.is_some_and(|value| value == "true") {
        return Ok(request.event_stream(permit, backlog, with_heartbeats(events, lag)));
    }
    Ok(request.event_stream(permit, backlog, events))
}

/// Reads what a watch selects, and where it begins.
fn read_watch(request: &HttpRequest, params: &mut Params) -> Result<WatchRequest, RequestError> {
    let after = params.position(&AFTER)?;
    let initial = params.flag(&INITIAL)?;
    let items = [NAMES, NAME_PREFIXES, GROUPS, GROUP_PREFIXES].map(|param| params.take_all(&param));
    let filter = read_filter(request.caller(), items)?;
    if after.is_some() && initial {
        return Err(RequestError::malformed("after and initial are mutually exclusive"));
    }

    // A browser that reconnects sends its first URL again, so the position in the header wins.
    let (from, initial) = match (last_event_id(request)?, after) {
        (Some(last), _) => (WatchFrom::Resume(last), false),
        (None, Some(after)) => (WatchFrom::After(after), false),
        (None, None) => (WatchFrom::Now, initial),
    };
    Ok(WatchRequest { filter, from, initial })
}

/// Reads the names, groups and prefixes that a watch selects.
pub(super) fn read_filter(
    caller: &Principal,
    [names, name_prefixes, groups, group_prefixes]: [Vec<String>; 4],
) -> Result<Filter, RequestError> {
    let filter = Filter {
        names: parse_readable(names, |name| caller.check_read(name))?,
        name_prefixes,
        groups: parse_readable(groups, |group| caller.check_read_group(group))?,
        group_prefixes,
    };

    let len = filter.names.len()
        + filter.name_prefixes.len()
        + filter.groups.len()
        + filter.group_prefixes.len();
    if len > FILTER_LEN_MAX {
        return Err(RequestError::malformed(format!(
            "a watch may select at most {FILTER_LEN_MAX} names, groups and prefixes"
        )));
    }
    Ok(filter)
}

/// Parses names or groups, and checks the read permission before the watch takes a stream permit.
/// The service checks it again.
fn parse_readable<T: FromStr<Err = IdentError>>(
    texts: Vec<String>,
    check: impl Fn(&str) -> Result<(), Forbidden>,
) -> Result<Vec<T>, RequestError> {
    texts
        .into_iter()
        .map(|text| {
            check(&text)?;
            Ok(text.parse()?)
        })
        .collect()
}

/// Reads the position from which a reconnecting client resumes.
fn last_event_id(request: &HttpRequest) -> Result<Option<Position>, RequestError> {
    let Some(value) = request.head.headers.get(LAST_EVENT_ID.name) else { return Ok(None) };
    let text = value
        .to_str()
        .map_err(|_| RequestError::malformed("Last-Event-ID is not visible ASCII"))?;

    // Browsers send an empty header if no event had an id.
    if text.is_empty() {
        return Ok(None);
    }

    Position::parse(request.mode, text)
        .map(Some)
        .map_err(|error| RequestError::malformed(format!("Last-Event-ID: {error}")))
}

/// Writes the messages of a watch as events.
pub(super) fn encode_events(
    messages: VisibleWatch,
    state: Option<StateEncoding>,
) -> impl Stream<Item = Bytes> + Send {
    // Boxed, because the state of the stream is moved for each event.
    let writer = Box::new(WatchWriter { messages, state, has_ended: false, len_since_yield: 0 });
    stream::unfold(writer, |mut writer| async move {
        let event = writer.next().await?;
        Some((event, writer))
    })
}

/// The encoder of a watch's events.
///
/// - A client that has asked for the state in JSON gets a `state` event before `synced`, even if
///   nothing is registered.
/// - Nothing follows `overflow`. The reader has missed changes, and later events would hide that
///   gap.
/// - The writer yields once it has sent [`YIELD_LEN`] bytes, so that a backlog does not delay
///   other requests for long.
struct WatchWriter {
    messages: VisibleWatch,
    /// `None` once the state has been encoded, or if none was requested.
    state: Option<StateEncoding>,
    /// True once `overflow` has been sent.
    has_ended: bool,
    /// The bytes that were sent since the watch last yielded.
    len_since_yield: usize,
}

/// A state that has yet to be encoded completely.
pub(super) struct StateEncoding {
    as_rows: bool,
    /// True if the state is in JSON, and no `state` event has been sent yet.
    owes_event: bool,
    /// The jobs that queue for the pages. `None` if the request has no CPU scheduler.
    jobs: Option<StateJobs>,
}

/// A watch's handles on two queues of the CPU scheduler. A state begins in one queue and continues
/// in the other, so that a small state does not wait behind large ones.
struct StateJobs {
    /// The job for the first [`SMALL_STATE_LEN`] bytes, which compete only with other streams.
    beginning: CpuJob,
    /// The job for the further pages, which queue behind the states of older watches.
    rest: CpuJob,
    /// The bytes of the state that have been encoded.
    encoded_len: usize,
}

impl StateJobs {
    fn new(turns: &Arc<ConnectionTurns>) -> Self {
        Self {
            beginning: turns.job(WorkClass::Stream),
            rest: turns.job(WorkClass::State),
            encoded_len: 0,
        }
    }
}

impl WatchWriter {
    /// Waits for the next event. Returns `None` when the watch has ended.
    async fn next(&mut self) -> Option<Bytes> {
        if self.has_ended {
            return None;
        }

        // A watch with a backlog always has its next event ready, so it has to yield by itself. A
        // bare `yield_now` ends at its next poll, and hyper may poll the stream again before any
        // other task has run. `poll_when_woken` holds that poll back.
        if self.len_since_yield >= YIELD_LEN {
            self.len_since_yield = 0;
            poll_when_woken(tokio::task::yield_now()).await;
        }
        self.wait_for_turn().await;

        // A change from the history is `Shared`: it was encoded once for all watchers (protocol
        // M4). Any other message, such as a page of the state, is this watcher's `Own`.
        let bytes = match self.messages.next().await? {
            WatchItem::Shared(shared) => shared.bytes.clone(),
            WatchItem::Own(message) => self.encode(&message),
        };
        self.len_since_yield += bytes.len();
        Some(bytes)
    }

    /// Waits until the next page of the state may be encoded. Returns immediately after the state.
    async fn wait_for_turn(&mut self) {
        match self.state.as_mut().and_then(|state| state.jobs.as_mut()) {
            Some(jobs) if jobs.encoded_len <= SMALL_STATE_LEN => jobs.beginning.turn().await,
            Some(jobs) => jobs.rest.turn().await,
            None => {}
        }
    }

    /// Encodes a message that only this watcher gets, and records the end of the state or of the
    /// watch.
    fn encode(&mut self, message: &WatchMessage) -> Bytes {
        self.has_ended = message.event == WatchEvent::Overflow;
        let Some(state) = &mut self.state else { return event::message(message).into() };

        let mut bytes = match &message.event {
            WatchEvent::State(entries) if state.as_rows => rows::event(entries),
            _ => event::message(message),
        };
        if let Some(jobs) = &mut state.jobs {
            jobs.encoded_len += bytes.len();
        }

        match message.event {
            WatchEvent::State(_) => state.owes_event = false,
            WatchEvent::Synced => {
                // The state was empty, but some clients wait for a `state` event.
                if state.owes_event {
                    let empty =
                        WatchMessage { event: WatchEvent::State(Vec::new()), position: None };
                    bytes = [event::message(&empty), bytes].concat();
                }
                self.state = None;
            }
            _ => {}
        }
        bytes.into()
    }
}
