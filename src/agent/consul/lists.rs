//! Lists the keys under a prefix: their names for `?keys`, or their contents for `?recurse`.
//!
//! A prefix can have more keys than fit into the agent's memory. The keys are therefore read one
//! page at a time, and each page is appended to the response and dropped before the next is read.
//!
//! A *growing* list is one that has become long and still needs more pages. It holds a part of the
//! memory budget while it waits for more. If many lists grew together, they could use up the budget
//! before any of them had finished, so a growing list needs a turn in a small queue (protocol G5).

use std::hash::{DefaultHasher, Hash, Hasher};

use quorate_api::{PAGE_LIMIT_MAX, Page, Query, QueryResult, Revision};
use quorate_client::Call;

use super::api::{ConsulApi, Registry};
use super::body::{JsonWriter, TooLong};
use super::key::Key;
use super::limits::Turn;
use super::request::ConsulRequest;
use super::response::{ApiError, HttpResponse, plain, typed};

/// One page of keys in their order. It counts against the memory budget until it is dropped.
pub(super) struct KeyPage {
    pub keys: Vec<Key>,
    /// The cursor of the next page, if there may be one.
    pub next: Option<String>,
    pub revision: Revision,
    /// The page's turn in the queue that limits the number of pages in memory.
    _turn: Turn,
}

/// The result of a list.
pub(super) struct KeyList {
    pub response: HttpResponse,
    /// The hash of all keys and their values, even if the response contains only names.
    pub digest: u64,
    /// The revision of the last page.
    pub revision: Revision,
}

/// A response that is being written.
struct ListWriter<'a> {
    request: &'a ConsulRequest,
    prefix: &'a str,
    json: JsonWriter,
    /// The hash of the keys so far.
    hasher: DefaultHasher,
    /// The name that was written last. Consecutive keys can have the same shortened name, which
    /// is written only once, even if the keys span pages.
    last_name: Option<String>,
}

/// Builds the response to `?keys` or `?recurse`. `on_page` sees each page that is read.
pub(super) async fn read_list(
    api: &ConsulApi,
    registry: &Registry<'_>,
    request: &ConsulRequest,
    prefix: &str,
    mut on_page: impl FnMut(&KeyPage),
) -> Result<KeyList, ApiError> {
    let registry = if request.has("keys") { registry } else { &registry.with_large_values() };
    let mut writer = ListWriter::new(api, request, prefix);
    let mut after = None;
    let mut turn_to_grow = None;
    loop {
        let page = read_page(api, registry, prefix, after.take()).await?;
        on_page(&page);
        for key in page.keys.iter().filter(|key| key.exists()) {
            writer.push(key)?;
        }

        let is_growing = page.next.is_some() && writer.json.body.is_long();
        if is_growing && turn_to_grow.is_none() {
            let queue = &api.limits.growing_lists;
            turn_to_grow = queue.try_take(registry.token);

            // A list must not hold memory while it waits for its turn. It drops everything that it
            // has read, and starts over from the first page.
            if turn_to_grow.is_none() {
                drop(page);
                writer = ListWriter::new(api, request, prefix);
                turn_to_grow = Some(queue.wait_with_prefix(registry.token, prefix).await?);
                continue;
            }
        }

        api.limits.reserve(&mut writer.json.body).await?;
        after = page.next;
        if after.is_none() {
            return Ok(writer.finish(page.revision));
        }
    }
}

/// Reads the page that follows the cursor `after`, or the first page.
pub(super) async fn read_page(
    api: &ConsulApi,
    registry: &Registry<'_>,
    prefix: &str,
    after: Option<String>,
) -> Result<KeyPage, ApiError> {
    let turn = api.limits.pages.wait_with_prefix(registry.token, prefix).await?;

    // The turn above already limits this request, so it bypasses the queue of `registry`.
    let query =
        Query::Names { page: Page { prefix: prefix.to_owned(), after, limit: PAGE_LIMIT_MAX } };
    let call = Call::query(registry.client.mode(), &query).with_access_token(registry.token);
    let reply = Box::pin(registry.client.call(call)).await?;

    let QueryResult::Entries { entries, next } = reply.value else {
        return Err(ApiError::unexpected(&reply.value));
    };
    let keys = entries.into_iter().map(Key::of).collect::<Result<_, _>>()?;
    Ok(KeyPage { keys, next, revision: reply.revision, _turn: turn })
}

impl<'a> ListWriter<'a> {
    fn new(api: &ConsulApi, request: &'a ConsulRequest, prefix: &'a str) -> Self {
        let json = JsonWriter::new(api.budget.response_len_max(), request.has("pretty"));
        Self { request, prefix, json, hasher: DefaultHasher::new(), last_name: None }
    }

    fn push(&mut self, key: &Key) -> Result<(), TooLong> {
        key.hash(&mut self.hasher);
        if !self.request.has("keys") {
            return self.json.push(&key.json());
        }

        let name = self.shorten(key.name.as_str());
        if self.last_name.as_deref() != Some(name) {
            self.json.push(&name)?;
            self.last_name = Some(name.to_owned());
        }
        Ok(())
    }

    /// Cuts a name after the first `?separator` that follows the prefix, like a directory listing.
    /// With the prefix `a/` and the separator `/`, the name `a/b/c` becomes `a/b/`.
    fn shorten<'n>(&self, name: &'n str) -> &'n str {
        let separator = self.request.get("separator").unwrap_or_default();
        if separator.is_empty() {
            return name;
        }

        let Some(rest) = name.strip_prefix(self.prefix) else { return name };
        match rest.find(separator) {
            Some(offset) => &name[..self.prefix.len() + offset + separator.len()],
            None => name,
        }
    }

    fn finish(self, revision: Revision) -> KeyList {
        // An empty list is "not found", unless the client has asked for the names of all keys.
        let may_be_empty = self.request.has("keys") && self.prefix.is_empty();
        let response = if self.json.is_empty() && !may_be_empty {
            plain(404, "text/plain", "")
        } else {
            typed(200, "application/json", self.json.end_array())
        };
        KeyList { response, digest: self.hasher.finish(), revision }
    }
}
