//! The body of a response, and the writer that fills it with JSON.
//!
//! A client that reads slowly keeps its response in the agent's memory, so responses count against
//! the memory budget (protocol G5). A *short* response is covered by the allowance of its
//! connection. A *long* response needs *room* for its remaining bytes: one permit for each byte,
//! from a semaphore that all responses share. The body owns these permits, so dropping the body
//! returns its room.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use serde::{Serialize, Serializer};
use tokio::sync::OwnedSemaphorePermit;

/// The longest response that is covered by its connection's memory allowance.
pub(super) const SHORT_LEN_MAX: usize = 24 * 1024;
/// The length of a chunk in bytes. hyper drops a body, and thus frees its room, as soon as it has
/// taken the last chunk. Small chunks limit how much is still unsent at that point.
const CHUNK_LEN: usize = 8 * 1024;

/// The error for a response that exceeds its limit.
#[derive(Debug)]
pub(super) struct TooLong;

/// A body that is complete before it is sent, because its index goes into a header.
///
/// A body sends either its own chunks or those of a shared body, but never both.
#[derive(Debug, Default)]
pub(super) struct ResponseBody {
    chunks: VecDeque<Vec<u8>>,
    /// The number of bytes that hyper has not taken yet.
    unsent_len: usize,
    room: Option<OwnedSemaphorePermit>,
    shared: Option<SharedChunks>,
}

/// A read position in a body that several responses send.
#[derive(Debug)]
struct SharedChunks {
    body: Arc<ResponseBody>,
    next_index: usize,
}

impl ResponseBody {
    pub fn short(bytes: Vec<u8>) -> Self {
        Self { unsent_len: bytes.len(), chunks: VecDeque::from([bytes]), room: None, shared: None }
    }

    /// Returns a body that shares the bytes of a complete body. The bytes are stored and budgeted
    /// once, until the last sharing body is dropped.
    pub fn sharing(body: Arc<Self>) -> Self {
        debug_assert!(body.shared.is_none(), "a shared body must own its chunks");
        Self {
            unsent_len: body.unsent_len,
            chunks: VecDeque::new(),
            room: None,
            shared: Some(SharedChunks { body, next_index: 0 }),
        }
    }

    /// Returns the number of bytes for which room has yet to be reserved.
    pub fn missing_room(&self) -> usize {
        let reserved = self.room.as_ref().map_or(0, OwnedSemaphorePermit::num_permits);
        self.unsent_len.saturating_sub(SHORT_LEN_MAX + reserved)
    }

    pub fn add_room(&mut self, more: OwnedSemaphorePermit) {
        match &mut self.room {
            Some(room) => room.merge(more),
            None => self.room = Some(more),
        }
    }

    /// Takes the next chunk to send.
    fn next_chunk(&mut self) -> Option<Vec<u8>> {
        let Some(shared) = &mut self.shared else {
            return self.chunks.pop_front();
        };

        let chunk = shared.body.chunks.get(shared.next_index)?.clone();
        shared.next_index += 1;
        Some(chunk)
    }

    /// Appends bytes, which first fill the last chunk and then go into new chunks.
    fn append(&mut self, bytes: &[u8]) {
        debug_assert!(self.shared.is_none(), "appended to a body that sends another body's chunks");
        self.unsent_len += bytes.len();

        let mut rest = bytes;
        if let Some(last) = self.chunks.back_mut() {
            let fitting_len = CHUNK_LEN.saturating_sub(last.len()).min(bytes.len());
            last.extend_from_slice(&bytes[..fitting_len]);
            rest = &bytes[fitting_len..];
        }

        for part in rest.chunks(CHUNK_LEN) {
            let mut chunk = Vec::with_capacity(CHUNK_LEN);
            chunk.extend_from_slice(part);
            self.chunks.push_back(chunk);
        }
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let Some(chunk) = self.next_chunk() else {
            return Poll::Ready(None);
        };
        self.unsent_len -= chunk.len();
        Poll::Ready(Some(Ok(Frame::data(chunk.into()))))
    }

    fn is_end_stream(&self) -> bool {
        self.unsent_len == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.unsent_len as u64)
    }
}

/// A writer of JSON of a limited length: either one value, or an array item by item.
#[derive(Debug)]
pub(super) struct JsonWriter {
    pub body: ResponseBody,
    len_max: usize,
    is_pretty: bool,
}

impl JsonWriter {
    pub fn new(len_max: usize, is_pretty: bool) -> Self {
        Self { body: ResponseBody::default(), len_max, is_pretty }
    }

    /// Returns the body that consists of one value.
    pub fn value(mut self, value: &impl Serialize) -> Result<ResponseBody, TooLong> {
        let written = if self.is_pretty {
            serde_json::to_writer_pretty(&mut self, value)
        } else {
            serde_json::to_writer(&mut self, value)
        };
        written.map_err(|_| TooLong)?;
        Ok(self.body)
    }

    /// Returns the body that is an array of these items.
    pub fn array(
        mut self,
        items: impl IntoIterator<Item = impl Serialize>,
    ) -> Result<ResponseBody, TooLong> {
        for item in items {
            self.push(&item)?;
        }
        Ok(self.end_array())
    }

    /// Adds an item to the array. The first item also opens the array.
    pub fn push(&mut self, item: &impl Serialize) -> Result<(), TooLong> {
        let text = if self.is_pretty {
            // Each item begins on a new line, and is indented by one level.
            let text =
                serde_json::to_string_pretty(item).expect("the keys of all maps are strings");
            format!("\n{text}").replace('\n', "\n  ")
        } else {
            serde_json::to_string(item).expect("the keys of all maps are strings")
        };

        self.append(if self.is_empty() { b"[" } else { b"," })?;
        self.append(text.as_bytes())
    }

    /// Closes the array, and returns the body.
    pub fn end_array(mut self) -> ResponseBody {
        let end = if self.is_empty() {
            "[]"
        } else if self.is_pretty {
            "\n]"
        } else {
            "]"
        };
        self.body.append(end.as_bytes());
        self.body
    }

    pub fn is_empty(&self) -> bool {
        self.body.unsent_len == 0
    }

    fn append(&mut self, bytes: &[u8]) -> Result<(), TooLong> {
        if self.body.unsent_len + bytes.len() > self.len_max {
            return Err(TooLong);
        }
        self.body.append(bytes);
        Ok(())
    }
}

impl io::Write for JsonWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.append(bytes).map_err(|TooLong| io::ErrorKind::FileTooLarge)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A JSON array whose items a function produces while they are written. Collecting them first could
/// take many times the memory of the longest response.
pub(super) struct LazyArray<F>(pub F);

impl<F: Fn() -> I, I: Iterator<Item: Serialize>> Serialize for LazyArray<F> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq((self.0)())
    }
}

/// Like [`LazyArray`], for the keys and values of a JSON object.
pub(super) struct LazyObject<F>(pub F);

impl<F, I, K, V> Serialize for LazyObject<F>
where
    F: Fn() -> I,
    I: Iterator<Item = (K, V)>,
    K: Serialize,
    V: Serialize,
{
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map((self.0)())
    }
}
