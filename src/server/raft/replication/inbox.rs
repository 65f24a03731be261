//! Reads a peer's requests, and merges consecutive AppendEntries requests (protocol C20).
//!
//! A follower syncs its disk once for each request with entries. If the disk slows down, the
//! leader's next requests queue up in the socket, and each would wait for a sync of its own. The
//! follower therefore merges the requests that have already arrived: three requests with the
//! entries 5-6, 7 and 8-9 become one with 5-9, which needs a single sync.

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

    /// Returns the next encoded request.
    pub async fn recv(&mut self) -> io::Result<Bytes> {
        match self.left_over.take() {
            Some(frame) => frame,
            None => self.reader.recv().await,
        }
    }

    /// Extends `append` with the requests that continue it and have already arrived. Returns how
    /// many were merged into it. The leader expects a response to each of them.
    pub fn merge_into(&mut self, append: &mut AppendEntriesRequest<TypeConfig>) -> usize {
        // A correct leader never has more than this in flight, but a faulty peer could make the
        // merged request grow without end.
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
                // Any other request, or an error, is handled after the merged request.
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
