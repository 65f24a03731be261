//! The keys under a prefix, page by page. Only the response grows with the number of keys.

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
pub(super) struct KeyPage<'a> {
    pub keys: Vec<Key>,
    /// The cursor of the next page, if there may be one.
    pub next: Option<String>,
    pub revision: Revision,
    _turn: Turn<'a>,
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
    hasher: DefaultHasher,
    /// The name that was written last. Keys that share it may span pages.
    last_name: Option<String>,
}

pub(super) async fn read_page<'a>(
    api: &'a ConsulApi,
    registry: &Registry<'_>,
    prefix: &str,
    after: Option<String>,
) -> Result<KeyPage<'a>, ApiError> {
    let turn = api.limits.pages.wait_with_prefix(registry.token, prefix).await?;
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

/// Builds the response to `?keys` or `?recurse`. `on_page` sees each page that is read.
pub(super) async fn read_list(
    api: &ConsulApi,
    registry: &Registry<'_>,
    request: &ConsulRequest,
    prefix: &str,
    mut on_page: impl FnMut(&KeyPage<'_>),
) -> Result<KeyList, ApiError> {
    let mut writer = ListWriter::new(api, request, prefix);
    let mut after = None;
    let mut turn_to_grow = None;
    loop {
        let page = read_page(api, registry, prefix, after.take()).await?;
        on_page(&page);
        page.keys.iter().try_for_each(|key| writer.push(key))?;

        if page.next.is_some() && writer.json.body.is_long() && turn_to_grow.is_none() {
            turn_to_grow = api.limits.growing_lists.try_take(registry.token);
            if turn_to_grow.is_none() {
                // A waiting list must not hold memory, so it starts over.
                drop(page);
                writer = ListWriter::new(api, request, prefix);
                turn_to_grow =
                    Some(api.limits.growing_lists.wait_with_prefix(registry.token, prefix).await?);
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

    /// Returns a name up to the first separator after the prefix.
    fn shorten<'n>(&self, name: &'n str) -> &'n str {
        let separator = self.request.get("separator").unwrap_or_default();
        if separator.is_empty() {
            return name;
        }
        let at = name.strip_prefix(self.prefix).and_then(|rest| rest.find(separator));
        at.map_or(name, |at| &name[..self.prefix.len() + at + separator.len()])
    }

    fn finish(self, revision: Revision) -> KeyList {
        let may_be_empty = self.request.has("keys") && self.prefix.is_empty();
        let response = match self.json.body.unsent_len() {
            0 if !may_be_empty => plain(404, "text/plain", ""),
            _ => typed(200, "application/json", self.json.end_array()),
        };
        KeyList { response, digest: self.hasher.finish(), revision }
    }
}
