//! Watches: changes as server-sent events, from now on or from where the reader was.

use std::str::FromStr;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use axum::body::Body;
use axum::http::Response;
use axum::http::header::{HeaderMap, HeaderName};
use futures_util::stream::{self, Stream};
use quorate_api::{
    ChangeSet, Filter, IdentError, Mode, Revision, WatchEvent, WatchFrom, WatchMessage, WatchRequest, event,
};
use serde_json::value::RawValue;

use super::admission::StreamKind;
use super::auth::Principal;
use super::mode_api::ModeApi;
use super::openapi::{TimeoutParam, WatchEventSchema, WatchProblems};
use super::permissions;
use super::request::{HttpRequest, Params};
use super::response::{Rejection, event_stream};
use crate::registry::WatchStream;

const PARAMS: [&str; 3] = ["after", "initial", "timeout_ms"];
const REPEATED_PARAMS: [&str; 4] = ["name", "name_prefix", "group", "group_prefix"];
const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");
/// Names, groups and prefixes in one filter: every event is compared with all of them.
const FILTER_LEN_MAX: usize = 256;

/// The JSON of the latest changes, so that a thousand watchers of everything do not each write it.
pub(super) struct ChangeCache {
    /// A change set has one slot, by its address.
    slots: [Mutex<Option<EncodedChange>>; 256],
}

type EncodedChange = (Arc<ChangeSet>, Arc<RawValue>);

/// Longer JSON is not kept. All slots together take at most 4 MiB.
const CACHED_JSON_LEN_MAX: usize = 16 * 1024;

impl ChangeCache {
    pub fn new() -> Self {
        Self { slots: [const { Mutex::new(None) }; 256] }
    }

    fn json(&self, set: &Arc<ChangeSet>) -> Arc<RawValue> {
        // No other watcher has a set that was made for one filter.
        if Arc::strong_count(set) == 1 {
            return event::change_json(set);
        }
        let slot = Arc::as_ptr(set).addr() / 16 % self.slots.len();
        let mut slot = self.slots[slot].lock().expect("no panic while held");
        if let Some((_, json)) = slot.as_ref().filter(|(cached, _)| Arc::ptr_eq(cached, set)) {
            return Arc::clone(json);
        }
        let json = event::change_json(set);
        if json.get().len() <= CACHED_JSON_LEN_MAX {
            *slot = Some((Arc::clone(set), Arc::clone(&json)));
        }
        json
    }
}

/// Watches names and groups: a stream of server-sent events, until the caller hangs up.
#[utoipa::path(get, path = "/watch", tag = "watch",
    description = "Watches everything unless names, groups or prefixes are given. One `change` is one revision with all its changes. You can resume from any `id`, on any node, with `Last-Event-ID` or `after=`. A reader that is too slow gets `overflow` and is disconnected. A reader that reads nothing for 30 s is disconnected without an event.",
    params(
        ("name" = Option<Vec<String>>, Query, description = "This name. This and the next three may be repeated."),
        ("name_prefix" = Option<Vec<String>>, Query, description = "Names with this prefix."),
        ("group" = Option<Vec<String>>, Query, description = "This group's members."),
        ("group_prefix" = Option<Vec<String>>, Query, description = "Members of groups with this prefix."),
        ("after" = Option<String>, Query, description = "Resume after this position; 410 revision_compacted if it is gone."),
        ("initial" = Option<bool>, Query, description = "Send the present state first, as `state` events (an empty one if there is nothing) and then `synced`. Not with after."),
        TimeoutParam,
        ("last-event-id" = Option<String>, Header, description = "Resume after this position. Overrides after and initial. If the position is gone, the first event is resync."),
    ),
    responses(
        (status = 200, description = "The stream: events `state` (StateBody), `change` (ChangesBody), and `synced`, `progress`, `stalled`, `resync`, `overflow` (PositionBody).", body = WatchEventSchema, content_type = "text/event-stream"),
        WatchProblems,
    ))]
pub async fn watch(api: &ModeApi, request: HttpRequest) -> Response<Body> {
    let arrived = Instant::now();
    let (wanted, deadline) = match read_watch(api.mode, &request, arrived) {
        Ok(read) => read,
        Err(rejection) => return api.rejected(&request.method, &rejection),
    };
    if let WatchFrom::After(revision) = &wanted.from
        && let Err(rejection) = api.check_revision("after", revision)
    {
        return api.rejected(&request.method, &rejection);
    }
    let permit = match api.context.streams.acquire(StreamKind::Watch) {
        Ok(permit) => permit,
        Err(rejection) => return api.rejected(&request.method, &rejection),
    };
    let wants_state = wanted.initial;
    match api.watch(wanted, deadline).await {
        Ok(messages) => {
            let events = events(messages, request.caller, wants_state, Arc::clone(&api.changes));
            event_stream(api.mode, permit, events)
        }
        Err(failure) => api.watch_failure(&request.uri, &failure),
    }
}

fn read_watch(mode: Mode, request: &HttpRequest, arrived: Instant) -> Result<(WatchRequest, Instant), Rejection> {
    let mut params = Params::parse_repeated(request.uri.query(), &PARAMS, &REPEATED_PARAMS)?;
    let deadline = params.deadline(arrived)?;
    let after = params.parsed("after", |text| Revision::parse(mode, text))?;
    let initial = params.flag("initial")?;
    let filter = Filter {
        names: readable(&mut params, "name", &request.caller)?,
        name_prefixes: params.take_all("name_prefix"),
        groups: readable(&mut params, "group", &request.caller)?,
        group_prefixes: params.take_all("group_prefix"),
    };
    let len = filter.names.len() + filter.name_prefixes.len() + filter.groups.len() + filter.group_prefixes.len();
    if len > FILTER_LEN_MAX {
        return Err(Rejection::malformed(format!("a watch may ask for {FILTER_LEN_MAX} names, groups and prefixes")));
    }
    if after.is_some() && initial {
        return Err(Rejection::malformed("after and initial exclude one another"));
    }
    // A browser that reconnects sends its first URL again, so the position in the header wins.
    let (from, initial) = match (last_event_id(mode, &request.headers)?, after) {
        (Some(last), _) => (WatchFrom::Resume(last), false),
        (None, Some(after)) => (WatchFrom::After(after), false),
        (None, None) => (WatchFrom::Now, initial),
    };
    Ok((WatchRequest { filter, from, initial }, deadline))
}

/// Parses the names or groups of a parameter. Refuses one that the caller may not read.
fn readable<T>(params: &mut Params, parameter: &'static str, caller: &Principal) -> Result<Vec<T>, Rejection>
where
    T: FromStr<Err = IdentError>,
{
    let parse = |text: String| match caller.may_read(&text) {
        true => text.parse().map_err(Rejection::ident),
        false => Err(Rejection::forbidden("read", &text)),
    };
    params.take_all(parameter).into_iter().map(parse).collect()
}

fn last_event_id(mode: Mode, headers: &HeaderMap) -> Result<Option<Revision>, Rejection> {
    let Some(value) = headers.get(LAST_EVENT_ID) else { return Ok(None) };
    let text = value.to_str().map_err(|_| Rejection::malformed("Last-Event-ID is not visible ASCII"))?;
    // Browsers send an empty one if no event had an id.
    if text.is_empty() {
        return Ok(None);
    }
    Revision::parse(mode, text).map(Some).map_err(|why| Rejection::malformed(format!("Last-Event-ID: {why}")))
}

/// Returns the events of a watch that the caller may see.
///
/// If the caller wants the state, there is a `state` event before `synced` even if nothing is
/// registered: some callers wait for it.
fn events(
    messages: Box<dyn WatchStream>,
    caller: Principal,
    wants_state: bool,
    changes: Arc<ChangeCache>,
) -> impl Stream<Item = Vec<u8>> + Send {
    stream::unfold(Some((messages, caller, wants_state, changes)), |state| async move {
        let (mut messages, caller, mut wants_state, changes) = state?;
        let mut position = None;
        loop {
            let mut message = messages.next().await?;
            // Of changes with one position only the first has it, and the caller may not see that.
            if let WatchEvent::Change(_) = message.event {
                position = message.position.take().or(position);
                message.position.clone_from(&position);
            }
            let is_last = message.event == WatchEvent::Overflow;
            let Some(message) = permissions::visible_message(message, &caller) else { continue };
            let mut sent = match &message.event {
                WatchEvent::Change(set) => event::change_message(&changes.json(set), message.position.as_ref()),
                _ => event::message(&message),
            };
            if wants_state && message.event == WatchEvent::Synced {
                let empty = WatchMessage { event: WatchEvent::State(Vec::new()), position: None };
                sent.splice(0..0, event::message(&empty));
            }
            wants_state &= !matches!(message.event, WatchEvent::State(_) | WatchEvent::Synced);
            return Some((sent, (!is_last).then_some((messages, caller, wants_state, changes))));
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_json_of_a_change_is_written_once_for_all_watchers() {
        let cache = ChangeCache::new();
        let history =
            [1, 2].map(|revision| Arc::new(ChangeSet { revision: Revision::Cp(revision), changes: Vec::new() }));
        let json = history.each_ref().map(|set| cache.json(&Arc::clone(set)));
        assert!(Arc::ptr_eq(&json[0], &cache.json(&Arc::clone(&history[0]))));
        assert!(json[0].get().contains("\"1\"") && json[1].get().contains("\"2\""), "{json:?}");
    }
}
