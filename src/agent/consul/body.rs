//! The body of a response, which holds its part of the memory budget until it is sent.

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

/// The longest response that is covered by its connection's memory allowance. Any single key fits.
pub(super) const SHORT_LEN_MAX: usize = 24 * 1024;
/// hyper drops a body as soon as it has taken the last chunk. Small chunks limit how much is still
/// unsent at that point.
const CHUNK_LEN: usize = 8 * 1024;

/// The error for a response that exceeds its limit.
#[derive(Debug)]
pub(super) struct TooLong;

/// A body that is complete before it is sent, because its index goes into a header.
#[derive(Debug, Default)]
pub(super) struct ResponseBody {
    chunks: VecDeque<Vec<u8>>,
    len: usize,
    room: Option<OwnedSemaphorePermit>,
    /// Another body whose chunks are sent instead, and the number of the next chunk.
    shared: Option<(Arc<ResponseBody>, usize)>,
}

impl ResponseBody {
    pub fn short(bytes: Vec<u8>) -> Self {
        Self { len: bytes.len(), chunks: VecDeque::from([bytes]), room: None, shared: None }
    }

    /// Returns a body that shares the bytes of a complete body. The bytes are stored and budgeted
    /// once, until the last sharing body is dropped.
    pub fn sharing(body: Arc<Self>) -> Self {
        Self { len: body.len, chunks: VecDeque::new(), room: None, shared: Some((body, 0)) }
    }

    pub fn unsent_len(&self) -> usize {
        self.len
    }

    pub fn is_long(&self) -> bool {
        self.len > SHORT_LEN_MAX
    }

    /// Returns the number of bytes for which room has yet to be reserved.
    pub fn missing_room(&self) -> usize {
        self.len.saturating_sub(
            SHORT_LEN_MAX + self.room.as_ref().map_or(0, OwnedSemaphorePermit::num_permits),
        )
    }

    pub fn add_room(&mut self, more: OwnedSemaphorePermit) {
        match &mut self.room {
            Some(room) => room.merge(more),
            None => self.room = Some(more),
        }
    }

    fn next_chunk(&mut self) -> Option<Vec<u8>> {
        let Some((body, next)) = &mut self.shared else { return self.chunks.pop_front() };
        let chunk = body.chunks.get(*next)?.clone();
        *next += 1;
        Some(chunk)
    }

    fn append(&mut self, bytes: &[u8]) {
        self.len += bytes.len();
        let free = self.chunks.back().map_or(0, |last| CHUNK_LEN.saturating_sub(last.len()));
        let (fitting, rest) = bytes.split_at(free.min(bytes.len()));
        if let Some(last) = self.chunks.back_mut() {
            last.extend_from_slice(fitting);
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
        let chunk = self.next_chunk();
        self.len -= chunk.as_ref().map_or(0, Vec::len);
        Poll::Ready(chunk.map(|chunk| Ok(Frame::data(chunk.into()))))
    }

    fn is_end_stream(&self) -> bool {
        self.len == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.len as u64)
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
        match self.is_pretty {
            true => serde_json::to_writer_pretty(&mut self, value).map_err(|_| TooLong)?,
            false => serde_json::to_writer(&mut self, value).map_err(|_| TooLong)?,
        }
        Ok(self.body)
    }

    /// Returns the body that is an array of these items.
    pub fn array(
        mut self,
        items: impl IntoIterator<Item = impl Serialize>,
    ) -> Result<ResponseBody, TooLong> {
        items.into_iter().try_for_each(|item| self.push(&item))?;
        Ok(self.end_array())
    }

    /// Adds an item to the array.
    pub fn push(&mut self, item: &impl Serialize) -> Result<(), TooLong> {
        let text = match self.is_pretty {
            true => serde_json::to_string_pretty(item)
                .map(|text| format!("\n{text}").replace('\n', "\n  ")),
            false => serde_json::to_string(item),
        };
        self.append(if self.body.len == 0 { b"[" } else { b"," })?;
        self.append(text.expect("the keys of all maps are strings").as_bytes())
    }

    pub fn end_array(mut self) -> ResponseBody {
        let end = match (self.body.len, self.is_pretty) {
            (0, _) => "[]",
            (_, true) => "\n]",
            (_, false) => "]",
        };
        self.body.append(end.as_bytes());
        self.body
    }

    fn append(&mut self, bytes: &[u8]) -> Result<(), TooLong> {
        if self.body.len + bytes.len() > self.len_max {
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
