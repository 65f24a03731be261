//! Watches: changes as server-sent events, from now on or from where the reader was.

use std::str::FromStr;
use std::sync::{Arc, Mutex};

use axum::http::Method;
use bytes::Bytes;
use futures_util::stream::{self, Stream};
use quorate_api::{
    ChangeSet, Code, Filter, IdentError, Position, WatchEvent, WatchFrom, WatchMessage, WatchRequest, event,
};

use super::admission::StreamKind;
use super::openapi::WatchEventSchema;
use super::params::{Kind, Param, Params, TIMEOUT};
use super::rejection::Rejection;
use super::request::HttpRequest;
use super::route::{FAILURES, HandlerResult, Route};
use crate::service::{Principal, VisibleWatch};

const AFTER: Param = Param::query(
    "after",
    Kind::Text,
    "Resume after this position; 410 revision_compacted if it is gone, of another cluster, or in `ap` of \
     another process.",
);
const INITIAL: Param = Param::query(
    "initial",
    Kind::Flag,
    "Send the present state first, as `state` events (an empty one if there is nothing) and then `synced`. \
     Not with after.",
);
const NAMES: Param = Param::query("name", Kind::Repeated, "This name. This and the next three may be repeated.");
const NAME_PREFIXES: Param = Param::query("name_prefix", Kind::Repeated, "Names with this prefix.");
const GROUPS: Param = Param::query("group", Kind::Repeated, "This group's members.");
const GROUP_PREFIXES: Param = Param::query("group_prefix", Kind::Repeated, "Members of groups with this prefix.");
const LAST_EVENT_ID: Param = Param::header(
    "last-event-id",
    "Resume after this position. Overrides after and initial. If the position is gone, the first event is resync.",
);
/// Names, groups and prefixes in one filter: every event is compared with all of them.
const FILTER_LEN_MAX: usize = 256;

pub fn routes() -> Vec<Route> {
    vec![
        Route::new(Method::GET, "/watch", |request, _| Box::pin(watch(request)))
            .named(
                "watch",
                "watch",
                "Watches names and groups: a stream of server-sent events, until the caller hangs up.",
            )
            .description(
                "Watches everything unless names, groups or prefixes are given. One `change` is one revision with all \
                 its changes. You can resume from any `id` with `Last-Event-ID` or `after=`: in `cp` at any node, in \
                 `ap` at the same process. In `ap` a stream begins with `sure` or `unsure`, after `resync` if there is \
                 one, and sends another when that changes. A reader that is too slow gets `overflow` and is \
                 disconnected. A reader that reads nothing for 30 s is disconnected without an event.",
            )
            .params(&[AFTER, INITIAL, TIMEOUT, NAMES, NAME_PREFIXES, GROUPS, GROUP_PREFIXES, LAST_EVENT_ID])
            .events::<WatchEventSchema>(
                "The stream: events `state` (StateBody), `change` (ChangesBody), and `synced`, `progress`, `stalled`, \
                 `sure`, `unsure`, `resync`, `overflow` (PositionBody).",
            )
            .problems(&[FAILURES, &[Code::RevisionCompacted]]),
    ]
}

async fn watch(request: &HttpRequest<'_>) -> HandlerResult {
    let mut params = request.params()?;
    let deadline = params.deadline()?;
    let wanted = read_watch(request, &mut params)?;
    if let WatchFrom::After(position) = &wanted.from {
        request.check_revision(&AFTER, &position.revision)?;
    }
    let permit = request.context.streams.acquire(StreamKind::Watch, request.caller)?;
    let (wants_state, changes) = (wanted.initial, request.context.changes[request.mode as usize].clone());
    Ok(match request.service().watch(request.caller, request.mode, wanted, deadline).await? {
        Ok(messages) => request.event_stream(permit, messages.backlog(), events(messages, wants_state, changes)),
        Err(failure) => request.watch_failure(&failure),
    })
}

fn read_watch(request: &HttpRequest, params: &mut Params) -> Result<WatchRequest, Rejection> {
    let (after, initial) = (params.position(&AFTER)?, params.flag(&INITIAL)?);
    let filter = Filter {
        names: readable(params.take_all(&NAMES), request.caller)?,
        name_prefixes: params.take_all(&NAME_PREFIXES),
        groups: readable(params.take_all(&GROUPS), request.caller)?,
        group_prefixes: params.take_all(&GROUP_PREFIXES),
    };
    let len = filter.names.len() + filter.name_prefixes.len() + filter.groups.len() + filter.group_prefixes.len();
    if len > FILTER_LEN_MAX {
        return Err(Rejection::malformed(format!("a watch may ask for {FILTER_LEN_MAX} names, groups and prefixes")));
    }
    if after.is_some() && initial {
        return Err(Rejection::malformed("after and initial exclude one another"));
    }
    // A browser that reconnects sends its first URL again, so the position in the header wins.
    let (from, initial) = match (last_event_id(request)?, after) {
        (Some(last), _) => (WatchFrom::Resume(last), false),
        (None, Some(after)) => (WatchFrom::After(after), false),
        (None, None) => (WatchFrom::Now, initial),
    };
    Ok(WatchRequest { filter, from, initial })
}

/// Parses names or groups. Refuses one that the caller may not read before the watch takes a
/// stream; the service would refuse it too.
fn readable<T: FromStr<Err = IdentError>>(texts: Vec<String>, caller: &Principal) -> Result<Vec<T>, Rejection> {
    let parse = |text: String| {
        caller.check_read(&text)?;
        Ok(text.parse()?)
    };
    texts.into_iter().map(parse).collect()
}

fn last_event_id(request: &HttpRequest) -> Result<Option<Position>, Rejection> {
    let Some(value) = request.head.headers.get(LAST_EVENT_ID.name) else { return Ok(None) };
    let text = value.to_str().map_err(|_| Rejection::malformed("Last-Event-ID is not visible ASCII"))?;
    // Browsers send an empty one if no event had an id.
    if text.is_empty() {
        return Ok(None);
    }
    Position::parse(request.mode, text).map(Some).map_err(|why| Rejection::malformed(format!("Last-Event-ID: {why}")))
}

/// Writes the messages of a watch as events.
///
/// If the caller wants the state, there is a `state` event before `synced` even if nothing is
/// registered: some callers wait for it.
fn events(messages: VisibleWatch, wants_state: bool, changes: Arc<ChangeCache>) -> impl Stream<Item = Bytes> + Send {
    stream::unfold(Some((messages, wants_state, changes)), |state| async move {
        let (mut messages, mut wants_state, changes) = state?;
        let message = messages.next().await?;
        let mut sent = changes.encode(&message);
        if wants_state && message.event == WatchEvent::Synced {
            let empty = WatchMessage { event: WatchEvent::State(Vec::new()), position: None };
            sent = [&event::message(&empty), &sent[..]].concat().into();
        }
        wants_state &= !matches!(message.event, WatchEvent::State(_) | WatchEvent::Synced);
        Some((sent, (message.event != WatchEvent::Overflow).then_some((messages, wants_state, changes))))
    })
}

/// The latest changes as they are sent, so that a thousand watchers do not each write them.
pub(super) struct ChangeCache {
    /// A change set has one slot, by its address. Addresses have strides, so the length is a prime.
    slots: [Mutex<Option<EncodedChange>>; 509],
}

struct EncodedChange {
    set: Arc<ChangeSet>,
    position: Option<Position>,
    bytes: Bytes,
}

/// Longer events are not kept. All slots together take at most 4 MiB.
const CACHED_LEN_MAX: usize = 8 * 1024;

impl ChangeCache {
    pub fn new() -> Self {
        Self { slots: [const { Mutex::new(None) }; _] }
    }

    fn encode(&self, message: &WatchMessage) -> Bytes {
        let set = match &message.event {
            // No other watcher has a set that was made for one filter.
            WatchEvent::Change(set) if Arc::strong_count(set) > 1 => set,
            _ => return event::message(message).into(),
        };
        let mut slot = self.slots[Arc::as_ptr(set).addr() % self.slots.len()].lock().expect("no panic while held");
        if let Some(cached) = &*slot
            && Arc::ptr_eq(&cached.set, set)
            && cached.position == message.position
        {
            return cached.bytes.clone();
        }
        let bytes = Bytes::from(event::message(message));
        if bytes.len() <= CACHED_LEN_MAX {
            *slot = Some(EncodedChange { set: set.clone(), position: message.position.clone(), bytes: bytes.clone() });
        }
        bytes
    }
}

#[cfg(test)]
mod tests {
    use quorate_api::Revision;

    use super::*;

    #[test]
    fn a_change_is_written_once_for_all_watchers_at_the_same_position() {
        let cache = ChangeCache::new();
        let set = Arc::new(ChangeSet { revision: Revision::Cp(1), changes: Vec::new() });
        let message = |position| WatchMessage { event: WatchEvent::Change(set.clone()), position };
        let first = cache.encode(&message(None));
        assert_eq!(first.as_ptr(), cache.encode(&message(None)).as_ptr());
        let with_id = message(Some(Revision::Cp(1).into()));
        assert_eq!(cache.encode(&with_id), event::message(&with_id));
    }
}
