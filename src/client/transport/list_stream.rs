//! Reads a whole list from one response, part by part (protocol C25).
//!
//! Only the beginning of the response is subject to failover, because two servers would show
//! different versions. A list may take longer than the timeout, which applies to each of its parts.

use std::time::Duration;

use bytes::Bytes;
use hyper::header::CONTENT_TYPE;
use quorate_api::{DecodeError, Mode, Query, QueryResult, Reply, read, rows};
use tokio::time::timeout_at;

use super::connection::{Response, StreamBody};
use super::options::deadline_in;
use super::response::{parse_query, with_headers};
use crate::error::{Cause, Causes, Error};

/// A whole list whose response has begun. In `cp`, all its parts show the table at one revision.
#[derive(Debug)]
pub struct ListStream {
    mode: Mode,
    state: ListState,
}

#[derive(Debug)]
enum ListState {
    /// The response has been read to its end. This is the part that was not returned yet.
    Complete(Option<QueryResult>),
    Rows(Box<StreamBody>, rows::RowDecoder),
    /// JSON can be parsed only once all of it has arrived.
    Json(Box<StreamBody>, Query, Vec<u8>),
}

impl ListStream {
    /// Parses the beginning of a response.
    pub(super) fn begin(
        mode: Mode,
        query: &Query,
        response: &Response,
    ) -> Result<Reply<Self>, Cause> {
        let has_rows =
            response.headers.get(CONTENT_TYPE).is_some_and(|it| it == rows::CONTENT_TYPE);
        let mut decoder = rows::RowDecoder::default();

        let state = match response.stream.as_ref().and_then(|stream| stream.lock().take()) {
            Some(body) if has_rows => ListState::Rows(Box::new(body), decoder),
            Some(body) => ListState::Json(Box::new(body), query.clone(), Vec::new()),
            None if has_rows => {
                let entries = decoder.push(mode, &response.body).map_err(invalid)?;
                decoder.finish().map_err(invalid)?;
                ListState::Complete(Some(QueryResult::Entries { entries, next: None }))
            }
            None => ListState::Complete(Some(whole(parse_query(mode, query, response)?.value)?)),
        };
        with_headers(mode, response, Self { mode, state })
    }

    /// Returns whether the list is still being received, and may have any length.
    pub fn is_long(&self) -> bool {
        !matches!(self.state, ListState::Complete(_))
    }

    /// Returns the next part of the list, or `None` at its end. There is at least one part.
    ///
    /// # Errors
    ///
    /// Fails if the server sends nothing for `timeout`, or the list is cut off.
    pub async fn next(&mut self, timeout: Duration) -> Result<Option<QueryResult>, Error> {
        let part = self.read_part(timeout).await;
        part.map_err(|cause| {
            let (ListState::Rows(body, _) | ListState::Json(body, ..)) = &self.state else {
                unreachable!("a list that is complete cannot fail")
            };
            let cause = match cause {
                Cause::Outdated => cause,
                _ => Cause::CutOff(Box::new(cause)),
            };
            Error::NoResponse(Causes::of(&body.server, cause))
        })
    }

    /// Reads all parts, and joins them.
    pub(crate) async fn collect(mut self, timeout: Duration) -> Result<QueryResult, Error> {
        let mut list = self.next(timeout).await?.expect("a list has at least one part");
        while let Some(part) = self.next(timeout).await? {
            list = list.followed_by(part);
        }
        Ok(list)
    }

    async fn read_part(&mut self, timeout: Duration) -> Result<Option<QueryResult>, Cause> {
        match &mut self.state {
            ListState::Complete(rest) => Ok(rest.take()),
            ListState::Rows(body, decoder) => {
                let Some(bytes) = next_chunk(body, timeout).await? else {
                    return decoder.finish().map(|()| None).map_err(invalid);
                };
                let entries = decoder.push(self.mode, &bytes).map_err(invalid)?;
                Ok(Some(QueryResult::Entries { entries, next: None }))
            }
            ListState::Json(body, query, json) => {
                while let Some(bytes) = next_chunk(body, timeout).await? {
                    json.extend_from_slice(&bytes);
                }
                let list = whole(read::query_result(self.mode, query, json).map_err(invalid)?)?;
                self.state = ListState::Complete(None);
                Ok(Some(list))
            }
        }
    }
}

async fn next_chunk(body: &mut StreamBody, timeout: Duration) -> Result<Option<Bytes>, Cause> {
    timeout_at(deadline_in(timeout), body.next()).await.unwrap_or(Err(Cause::TimedOut))
}

/// Rejects the first of several pages, which a server sends if it knows no whole lists.
fn whole(list: QueryResult) -> Result<QueryResult, Cause> {
    if list.next().is_some() { Err(Cause::Outdated) } else { Ok(list) }
}

fn invalid(reason: DecodeError) -> Cause {
    Cause::InvalidResponse(reason.to_string())
}
