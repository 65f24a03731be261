//! Responds with a list: one page, or on request all pages as one response (protocol C25).
//!
//! A whole list that fits into one page is an ordinary response. A longer one is a stream, whose
//! next page is read only when the connection can send it. In `cp`, all pages come from the version
//! of the table that the first one was read from, and the connection is charged for keeping that
//! version (protocol M5). A stream that cannot continue is aborted, so it never looks complete.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::body::{Body, Bytes};
use futures_util::stream::{self, StreamExt};
use quorate_api::{
    Consistency, Group, Meta, Mode, PAGE_LIMIT_MAX, Query, QueryResult, Reply, Revision, header,
    rows,
};
use tokio::time::Instant;

use super::ApiContext;
use super::params::{Kind, Param, Params};
use super::request::HttpRequest;
use super::request_error::RequestError;
use super::response::{list_body, typed_response};
use super::route::{HandlerResult, JSON};
use super::streaming::StreamHandle;
use super::streams::{StreamKind, StreamPermit};
use super::wakeups::poll_when_woken;
use crate::limits::{CpuJob, WorkClass};
use crate::registry::QueryOptions;
use crate::service::Principal;

pub(super) const WHOLE: Param = Param::header(
    header::WHOLE,
    "With true, return all pages in one response, whatever `limit` is. In `cp`, they show one \
     revision.",
);

pub(super) const ROWS: Param = Param::header(
    header::ROWS,
    "With true, return an entry, a whole list or a watch's state as tab-separated rows.",
);

pub(super) const META: Param =
    Param::query("meta", Kind::OneOf(&["true", "false"]), "With false, omit all metadata.");

/// The timeout of a page after the first. Such a page waits for no other server.
const PAGE_TIMEOUT: Duration = Duration::from_secs(2);

/// The form in which a client wants a list.
#[derive(Clone, Copy, Default)]
pub(super) struct ListFormat {
    has_rows: bool,
    omits_meta: bool,
}

impl HttpRequest {
    /// Reads the options that only the lists of names and of members have.
    pub fn read_list_format(&self, params: &mut Params) -> Result<ListFormat, RequestError> {
        let has_meta =
            params.parsed(&META, |text| text.parse().or(Err("expected true or false")))?;
        let has_rows = self.header_flag(&ROWS)? == Some(true);
        Ok(ListFormat { has_rows, omits_meta: has_meta == Some(false) })
    }

    /// Executes a query for a list, and returns the response.
    pub async fn list(
        &self,
        mut query: Query,
        mut options: QueryOptions,
        format: ListFormat,
    ) -> HandlerResult {
        let is_whole = format.has_rows || self.header_flag(&WHOLE)? == Some(true);
        if is_whole && let Some(page) = query.page_mut() {
            page.limit = PAGE_LIMIT_MAX;
            options = options.at_one_version();
        }

        // A list that may be long must not delay the client's other requests (protocol M6).
        let reading = self.service().query(self.caller(), self.mode, query.clone(), &options);
        let mut first = match self.run_list_query(&query, options.deadline, reading).await?? {
            Ok(first) if !matches!(first.value, QueryResult::Rejected(_)) => first,
            result => return Ok(self.query_response(result)),
        };

        let content_type = if format.has_rows { rows::CONTENT_TYPE } else { JSON };
        let mut encoder = ListEncoder::new(&query, format, first.revision.clone());
        let after = first.value.next().filter(|_| is_whole).map(str::to_owned);
        let beginning = encoder.encode(&mut first.value, after.is_none());
        if after.is_none() {
            return Ok(
                self.reply_response(&first, |_, _| typed_response(200, content_type, beginning))
            );
        }

        let permit = self.context().streams.acquire(StreamKind::List, self.caller())?;
        let pinned = options.version.as_ref().and_then(|version| version.get());
        let handle = StreamHandle {
            evicted: permit.ticket.evicted.clone(),
            backlog: pinned.map(|pinned| pinned.backlog.clone()),
            ..self.stream_handle()
        };

        // The first page has already waited for whatever the client has asked for.
        options.min_revision = None;
        if self.mode == Mode::Ap {
            options.consistency = Consistency::Local;
        }
        let pages = LaterPages {
            context: self.shared_context(),
            caller: self.caller().clone(),
            mode: self.mode,
            query,
            options,
            after,
            is_sure: first.provenance.is_sure,
            encoder,
            job: self.turns().map(|turns| turns.job(WorkClass::State)),
            permit,
        };
        let later = stream::try_unfold(pages, |mut pages| async move {
            io::Result::Ok(pages.next().await?.map(|chunk| (chunk, pages)))
        });

        let longest_chunk = handle.longest_chunk.clone();
        let chunks = stream::once(async { Ok(beginning) }).chain(later).inspect(move |chunk| {
            longest_chunk.fetch_max(chunk.as_ref().map_or(0, Bytes::len), Ordering::Relaxed);
        });
        let body = Body::from_stream(chunks);
        Ok(self.reply_response(&first, |_, _| self.stream_response(content_type, body, handle)))
    }
}

/// The part of a whole list that follows its first page.
struct LaterPages {
    context: Arc<ApiContext>,
    caller: Principal,
    mode: Mode,
    query: Query,
    options: QueryOptions,
    /// The cursor of the next page, or `None` after the last one.
    after: Option<String>,
    /// `ap`: what the head of the response has claimed for all pages.
    is_sure: Option<bool>,
    encoder: ListEncoder,
    /// The job with which each page queues for the CPU (protocol M6).
    job: Option<CpuJob>,
    permit: StreamPermit,
}

impl LaterPages {
    /// Returns the next chunk of the body, or `None` at its end.
    async fn next(&mut self) -> io::Result<Option<Bytes>> {
        let (Some(after), Some(page)) = (self.after.take(), self.query.page_mut()) else {
            return Ok(None);
        };
        page.after = Some(after);

        // A local read never waits, so without this a fast reader would hold the thread.
        poll_when_woken(tokio::task::yield_now()).await;
        if let Some(job) = &mut self.job {
            job.turn().await;
        }
        if self.permit.has_server_stopped() {
            return Err(io::Error::other("the server is stopping"));
        }

        self.options.deadline = Instant::now() + PAGE_TIMEOUT;
        let service = &self.context.state.service;
        let result =
            service.query(&self.caller, self.mode, self.query.clone(), &self.options).await;
        let Ok(Ok(Reply { mut value, provenance, .. })) = result else {
            return Err(io::Error::other("a page cannot be read"));
        };
        let has_become_unsure = self.is_sure == Some(true) && provenance.is_sure == Some(false);
        if has_become_unsure || matches!(value, QueryResult::Rejected(_)) {
            return Err(io::Error::other("the list no longer is what its beginning has claimed"));
        }

        self.after = value.next().map(str::to_owned);
        Ok(Some(self.encoder.encode(&mut value, self.after.is_none())))
    }
}

/// An encoder that joins pages into one body. In JSON, that has the shape of a single page.
struct ListEncoder {
    format: ListFormat,
    /// The group whose members are listed.
    group: Option<Group>,
    revision: Revision,
    has_begun: bool,
    has_items: bool,
}

impl ListEncoder {
    fn new(query: &Query, format: ListFormat, revision: Revision) -> Self {
        let group = match query {
            Query::Members { group, .. } => Some(group.clone()),
            _ => None,
        };
        Self { format, group, revision, has_begun: false, has_items: false }
    }

    fn encode(&mut self, page: &mut QueryResult, is_last: bool) -> Bytes {
        if let QueryResult::Entries { entries, .. } = page {
            if self.format.omits_meta {
                entries.iter_mut().for_each(|entry| entry.meta = Meta::omitted());
            }
            if self.format.has_rows {
                return rows::write(entries, is_last).into();
            }
        }

        let mut json = list_body(page, self.group.as_ref(), &self.revision);
        json.push(b'\n');
        if is_last && !self.has_begun {
            return json.into();
        }

        // The items are the first array of every list, and the cursor follows them. A string cannot
        // be mistaken for either, because its quotes are escaped.
        let opens_array = |bytes: &[u8]| bytes[0] != b'\\' && bytes.ends_with(b"\":[");
        let start = json.windows(4).position(opens_array).expect("a list has an array") + 4;
        let closes_array = |bytes: &[u8]| bytes == b"],\"next\"";
        let end = json.windows(8).rposition(closes_array).expect("a list has a cursor");

        let mut chunk = if is_last { 0..json.len() } else { 0..end };
        if self.has_begun {
            // The comma between two pages takes the place of the bracket.
            json[start - 1] = b',';
            chunk.start = if self.has_items && start < end { start - 1 } else { start };
        }
        self.has_begun = true;
        self.has_items |= start < end;
        Bytes::from(json).slice(chunk)
    }
}
