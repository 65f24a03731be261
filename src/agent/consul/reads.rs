//! `GET kv`: reads of keys at the servers, and blocking ones (protocol G3).

use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use quorate_api::{Answer, Consistency, Mode, Name, PAGE_LIMIT_MAX, Page, Query, Refusal, Revision};
use tokio::sync::broadcast;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::api::{ConsulApi, Registry};
use super::key::{Key, revision_index};
use super::request::{Blocking, ConsulRequest};
use super::response::{ApiError, HttpResponse, plain, with_index};
use super::sessions::has_lapsed;
use crate::index::next_index;

/// A blocking read is repeated this often, and whenever the agent's watch reports its key.
const CONFIRM_PERIOD: Duration = Duration::from_secs(1);
/// A blocking read fails once its last success began this long ago.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);
/// The most bytes of keys and values in one list.
const LIST_BYTES_MAX: usize = 32 << 20;

/// The keys that a read is about.
#[derive(Clone, Debug, Hash)]
enum Selection {
    One(Name),
    Prefix(String),
}

/// One read, which may be repeated.
struct KeyRead<'a> {
    api: &'a ConsulApi,
    registry: Registry<'a>,
    selection: Selection,
    is_stale: bool,
}

/// The result of a read.
struct Found {
    keys: Vec<Key>,
    index: u64,
}

pub(super) async fn get(api: &ConsulApi, request: &ConsulRequest, key: &str) -> Result<HttpResponse, ApiError> {
    request.allow(&["recurse", "keys", "separator", "raw", "index", "wait", "consistent"])?;
    let is_stale = request.has("stale");
    if is_stale && request.has("consistent") {
        return Err(ApiError::bad("Cannot specify ?stale with ?consistent, conflicting semantics."));
    }
    let is_list = request.has("recurse") || request.has("keys");
    let selection = if is_list { Selection::Prefix(key.to_owned()) } else { Selection::One(parse_name(key)?) };
    let mut registry = api.registry(&request.token);
    if is_stale && api.client.mode() == Mode::Cp {
        registry.client = registry.client.reading(Consistency::Stale);
    }
    let read = KeyRead { api, registry, selection, is_stale };
    let Found { keys, index } = match request.blocking()? {
        Some(blocking) => read.wait(blocking).await?,
        None => read.once().await?,
    };
    let response = match &keys[..] {
        [] if !(request.has("keys") && key.is_empty()) => plain(404, "text/plain", ""),
        _ if request.has("keys") => request.json(&key_names(&keys, key, request.get("separator").unwrap_or_default())),
        [only] if request.has("raw") && !is_list => plain(200, "text/plain", only.content.value.clone()),
        _ => request.json(&keys.iter().map(Key::json).collect::<Vec<_>>()),
    };
    Ok(with_index(response, index, !is_stale || api.catalog.read().is_current()))
}

pub(super) fn parse_name(key: &str) -> Result<Name, ApiError> {
    if key.is_empty() { Err(ApiError::bad("Missing key name")) } else { Ok(key.parse()?) }
}

/// Returns the names of keys, each up to the first separator after the prefix.
fn key_names<'a>(keys: &'a [Key], prefix: &str, separator: &str) -> Vec<&'a str> {
    let shorten = |name: &'a str| {
        let at = name.strip_prefix(prefix).and_then(|rest| rest.find(separator)).filter(|_| !separator.is_empty());
        at.map_or(name, |at| &name[..prefix.len() + at + separator.len()])
    };
    let mut names = keys.iter().map(|key| shorten(key.name.as_str())).collect::<Vec<_>>();
    names.dedup();
    names
}

impl KeyRead<'_> {
    /// Reads until the index is not the caller's, or its time is up.
    ///
    /// `consul lock` learns that it may have lost its lock only from the failure of this read. So
    /// only a server's answer lets it go on, and not a watch that is silent.
    async fn wait(&self, blocking: Blocking) -> Result<Found, ApiError> {
        let _permit = self.api.start_blocking()?;
        let mut changes = self.api.catalog.name_changes();
        let (mut confirmed, mut failure) = (Instant::now(), None);
        loop {
            let began = Instant::now();
            let limit = if self.is_stale { began } else { confirmed } + CONFIRM_TIMEOUT;
            let result = timeout_at(limit, self.once()).await;
            // An attempt that was cut short explains less than the one before it.
            let result = result.unwrap_or_else(|_| Err(failure.take().unwrap_or(ApiError::new(500, "timed out"))));
            let is_over = Instant::now() >= blocking.deadline;
            match result {
                Ok(found) if found.index != blocking.index || is_over => return Ok(found),
                Ok(_) => (confirmed, failure) = (began, None),
                Err(error) if is_over || !error.may_pass() => return Err(error),
                Err(error) if Instant::now() >= limit && !self.is_stale => {
                    return Err(ApiError::new(500, format!("no server has confirmed this read for 5 s: {error}")));
                }
                Err(error) => failure = Some(error),
            }
            tokio::select! {
                () = sleep_until((began + CONFIRM_PERIOD).min(blocking.deadline).min(limit)) => {}
                () = self.selection.changed(&mut changes) => {}
            }
        }
    }

    async fn once(&self) -> Result<Found, ApiError> {
        let (keys, revision, own_index) = match &self.selection {
            Selection::One(name) => {
                let (key, revision) = read_key(&self.registry, name).await?;
                // Patroni blocks at the `ModifyIndex` of its leader's key, not at the header's
                // index.
                let index = key.as_ref().map(Key::index);
                (Vec::from_iter(key), revision, index)
            }
            Selection::Prefix(prefix) => {
                let (keys, revision) = read_keys(&self.registry, prefix).await?;
                (keys, revision, None)
            }
        };
        // A key's own index is remembered, so that the index still rises when the key is deleted.
        let fresh = own_index.unwrap_or_else(|| match revision {
            Revision::Cp(_) => revision_index(&revision).unwrap_or(1),
            Revision::Ap(_) => next_index(0),
        });
        let index = self.api.index_of(hash((&self.selection, self.registry.token)), hash(&keys), fresh);
        Ok(Found { keys, index: own_index.unwrap_or(index) })
    }
}

impl Selection {
    /// Waits until one of these keys may have changed.
    async fn changed(&self, changes: &mut broadcast::Receiver<Name>) {
        while let Ok(name) = changes.recv().await {
            let is_wanted = match self {
                Self::One(own) => *own == name,
                Self::Prefix(prefix) => name.as_str().starts_with(prefix),
            };
            if is_wanted {
                break;
            }
        }
        // The next read covers all changes so far.
        *changes = changes.resubscribe();
    }
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// Reads a key, and the revision of the registry. A stale read does not ask about the key's
/// session.
pub(super) async fn read_key(registry: &Registry<'_>, name: &Name) -> Result<(Option<Key>, Revision), ApiError> {
    let reply = registry.query(&Query::Whereis { name: name.clone(), token: None }).await?;
    match reply.value {
        Answer::Entry(entry) => {
            let mut key = Key::of(entry)?;
            if let Some(session) = key.session().filter(|_| registry.client.options().consistency.is_none()) {
                key.has_lapsed = has_lapsed(registry, &session).await?;
            }
            Ok((Some(key), reply.revision))
        }
        Answer::Refused(Refusal::NotFound) => Ok((None, reply.revision)),
        other => Err(ApiError::unexpected(&other)),
    }
}

/// Reads the keys with a prefix in their order, and the revision of the last page.
pub(super) async fn read_keys(registry: &Registry<'_>, prefix: &str) -> Result<(Vec<Key>, Revision), ApiError> {
    let (mut keys, mut bytes, mut after) = (Vec::new(), 0, None);
    loop {
        let page = Page { prefix: prefix.to_owned(), after, limit: PAGE_LIMIT_MAX };
        let reply = registry.query(&Query::Names { page }).await?;
        let Answer::Entries { entries, next } = reply.value else { return Err(ApiError::unexpected(&reply.value)) };
        for entry in entries {
            let key = Key::of(entry)?;
            bytes += size_of::<Key>() + key.name.as_str().len() + key.content.value.len();
            keys.push(key);
        }
        if bytes > LIST_BYTES_MAX {
            return Err(ApiError::new(413, "the keys with this prefix have more than 32 MiB: ask for a longer prefix"));
        }
        if next.is_none() {
            return Ok((keys, reply.revision));
        }
        after = next;
    }
}
