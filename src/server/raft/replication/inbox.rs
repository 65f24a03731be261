//! Reads a peer's requests, and merges the entries that have queued up, so that they share one sync
//! (protocol C20).

use std::io;

use bytes::Bytes;
use futures_util::FutureExt;
use openraft::raft::AppendEntriesRequest;

use super::message::{RaftRequest, decode_request};
use super::window::{BYTES_MAX, REQUESTS_MAX};
use crate::net::connection::ConnectionReader;
use crate::raft::types::TypeConfig;

/// The incoming requests of one connection.
pub struct RequestInbox {
    reader: ConnectionReader,
    /// A frame that was read, but could not be merged. It comes before all unread frames, because
    /// the responses must keep the order of the requests.
    left_over: Option<io::Result<Bytes>>,
}

impl RequestInbox {
    pub fn new(reader: ConnectionReader) -> Self {
        Self { reader, left_over: None }
    }

    pub async fn recv(&mut self) -> io::Result<Bytes> {
        match self.left_over.take() {
            Some(frame) => frame,
            None => self.reader.recv().await,
        }
    }

    /// Extends a request with those that continue it and have already arrived, and returns their
    /// number. Each of them needs a copy of the response.
    pub fn merge_into(&mut self, append: &mut AppendEntriesRequest<TypeConfig>) -> usize {
        // The limits are those of the leader's window, which a faulty peer may ignore.
        let mut count = 0;
        let mut bytes = 0;
        while count < REQUESTS_MAX && bytes < BYTES_MAX {
            let Some(received) = self.recv().now_or_never() else { break };

            if let Ok(frame) = &received
                && let Some(next) = continuation(append, frame)
            {
                append.entries.extend(next.entries);
                append.leader_commit = append.leader_commit.max(next.leader_commit);
                count += 1;
                bytes += frame.len();
            } else {
                // Any other request, or an error, has its turn after the merged request.
                self.left_over = Some(received);
                break;
            }
        }
        count
    }
}

/// Returns the request in a frame, if it has the same vote as `append` and begins where that ends.
fn continuation(
    append: &AppendEntriesRequest<TypeConfig>,
    frame: &Bytes,
) -> Option<AppendEntriesRequest<TypeConfig>> {
    let Ok(RaftRequest::Append(next)) = decode_request(frame.clone()) else { return None };
    let last = append.entries.last().map(|entry| entry.log_id).or(append.prev_log_id);
    (next.vote == append.vote && next.prev_log_id == last).then_some(next)
}
