//! Lists the keys under a prefix: their names for `?keys`, or their contents for `?recurse`.
//!
//! A prefix can have more keys than fit into the agent's memory. The keys therefore arrive as one
//! stream from one version of the table (protocol C25), and each part is appended to the response
//! and dropped before the next is read.
//!
//! A *growing* list is one that is longer than a page. It holds a part of the memory budget while
//! it waits for more. If many lists grew together, they could use up the budget before any of them
//! had finished, so a growing list needs a turn in a small queue (protocol G5).

use std::hash::{DefaultHasher, Hash, Hasher};

use quorate_api::{PAGE_LIMIT_MAX, Page, Query, QueryResult, Reply};
use quorate_client::Call;

use super::api::{ConsulApi, Registry};
use super::body::{JsonWriter, TooLong};
use super::key::Key;
use super::request::ConsulRequest;
use super::response::{ApiError, HttpResponse, plain, typed};

/// The result of a list.
pub(super) struct KeyList {
    pub response: HttpResponse,
    /// The hash of all keys and their values, even if the response contains only names.
    pub digest: u64,
}

/// A response that is being written.
struct ListWriter<'a> {
    request: &'a ConsulRequest,
    prefix: &'a str,
    json: JsonWriter,
    /// The hash of the keys so far.
    hasher: DefaultHasher,
    /// The name that was written last. Consecutive keys can have the same shortened name, which
    /// is written only once, even if the keys span parts.
    last_name: Option<String>,
}

/// Builds the response to `?keys` or `?recurse`. Calls `on_growing` if the list is long.
pub(super) async fn read_list(
    api: &ConsulApi,
    registry: &Registry<'_>,
    request: &ConsulRequest,
    prefix: &str,
    on_growing: impl Fn(),
) -> Result<Reply<KeyList>, ApiError> {
    let registry =
        if request.has("keys") { registry.without_values() } else { registry.with_large_values() };
    let query = names_query(prefix);

    let mut turn_to_grow = None;
    let (mut list, _page_turn) = loop {
        // The turn already limits this request, so it bypasses the queue of `registry`.
        let page_turn = api.limits.pages.wait_with_prefix(registry.token, prefix).await?;
        let call = Call::whole_list(registry.client.mode(), &query);
        let list = Box::pin(registry.client.call(call.with_access_token(registry.token))).await?;
        if !list.value.is_long() {
            break (list, Some(page_turn));
        }

        on_growing();
        let queue = &api.limits.growing_lists;
        turn_to_grow = turn_to_grow.or_else(|| queue.try_take(registry.token));
        if turn_to_grow.is_some() {
            break (list, None);
        }

        // While a list waits for its turn, it must hold memory neither here nor at the server.
        drop((list, page_turn));
        turn_to_grow = Some(queue.wait_with_prefix(registry.token, prefix).await?);
    };

    let mut writer = ListWriter::new(api, request, prefix);
    while let Some(part) = list.value.next(registry.client.options().timeout).await? {
        for key in keys_of(part)?.iter().filter(|key| key.is_listed()) {
            writer.push(key)?;
        }
        api.limits.reserve(&mut writer.json.body).await?;
    }
    Ok(Reply { value: writer.finish(), revision: list.revision, provenance: list.provenance })
}

pub(super) fn names_query(prefix: &str) -> Query {
    Query::Names { page: Page { prefix: prefix.to_owned(), after: None, limit: PAGE_LIMIT_MAX } }
}

/// Returns the keys in a part of a list.
pub(super) fn keys_of(list: QueryResult) -> Result<Vec<Key>, ApiError> {
    let QueryResult::Entries { entries, .. } = list else {
        return Err(ApiError::unexpected(&list));
    };
    entries.into_iter().map(Key::of).collect()
}

impl<'a> ListWriter<'a> {
    fn new(api: &ConsulApi, request: &'a ConsulRequest, prefix: &'a str) -> Self {
        let json = JsonWriter::new(api.budget.response_len_max(), request.has("pretty"));
        Self { request, prefix, json, hasher: DefaultHasher::new(), last_name: None }
    }

    fn push(&mut self, key: &Key) -> Result<(), TooLong> {
        key.hash(&mut self.hasher);
        if !self.request.has("keys") {
            return self.json.push(&key.pair());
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

    fn finish(self) -> KeyList {
        // An empty list is "not found", unless the client has asked for the names of all keys.
        let may_be_empty = self.request.has("keys") && self.prefix.is_empty();
        let response = if self.json.is_empty() && !may_be_empty {
            plain(404, "text/plain", "")
        } else {
            typed(200, "application/json", self.json.end_array())
        };
        KeyList { response, digest: self.hasher.finish() }
    }
}
