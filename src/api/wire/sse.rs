//! Encoding and decoding of server-sent events, the text format in which watches and inboxes are
//! streamed over HTTP. It is defined by the HTML standard.
//!
//! An event is a few lines of the form `field: value`, and ends with an empty line:
//!
//! ```text
//! event: synced
//! id: 6-00000abc
//! data: {"revision":"6"}
//!
//! ```
//!
//! A client that reconnects resumes after the last `id` that it has seen. Servers write events with
//! [`event`], and clients parse them with a [`Decoder`].

use serde::Serialize;

use crate::model::token::Position;

/// Writes one event with the empty line that ends it.
pub fn event(name: &str, id: Option<&Position>, data: &(impl Serialize + ?Sized)) -> Vec<u8> {
    let mut text = Vec::with_capacity(512);
    text.extend_from_slice(b"event: ");
    text.extend_from_slice(name.as_bytes());

    if let Some(id) = id {
        text.extend_from_slice(b"\nid: ");
        text.extend_from_slice(id.to_string().as_bytes());
    }

    // JSON without white space has no line breaks, so that one `data:` line is enough.
    text.extend_from_slice(b"\ndata: ");
    serde_json::to_writer(&mut text, data).expect("a body has only strings and numbers");
    text.extend_from_slice(b"\n\n");
    text
}

/// One event of a stream.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SentEvent {
    /// The kind of the event; empty if the stream has none.
    pub event: String,
    /// The last id in the stream, from this event or an earlier one.
    pub id: Option<String>,
    /// The lines of data, joined by line breaks.
    pub data: String,
    /// True if the id came with this event.
    pub has_id: bool,
}

/// The stream has an event that is longer than the decoder accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("an event is longer than {max} bytes")]
pub struct EventTooLong {
    /// The decoder's limit, in bytes.
    pub max: usize,
}

/// A decoder that turns the bytes of a stream into events, however the bytes are split into chunks.
/// Comments and unknown fields are ignored.
///
/// Between calls, the following holds:
///
/// - `buffer` begins at the start of a line. Only complete lines are decoded, so a chunk may end in
///   the middle of a character.
/// - The first `searched_len` bytes of `buffer` contain no line break, so that a long line that
///   arrives in many chunks is searched only once.
#[derive(Debug)]
pub struct Decoder {
    /// Bytes that are not decoded yet.
    buffer: Vec<u8>,
    /// The length of the part of `buffer` that has been searched for a line break.
    searched_len: usize,
    /// The event whose lines are being read.
    current: SentEvent,
    /// True if the current event has a `data` line, even an empty one.
    has_data: bool,
    /// The latest id. By the standard, it also applies to later events that have none.
    last_id: Option<String>,
    /// The maximum number of bytes to hold while an event is incomplete.
    event_len_max: usize,
}

impl Decoder {
    /// Returns a decoder that fails once it holds more than this many bytes of an incomplete event.
    pub fn new(event_len_max: usize) -> Self {
        Self {
            buffer: Vec::new(),
            searched_len: 0,
            current: SentEvent::default(),
            has_data: false,
            last_id: None,
            event_len_max,
        }
    }

    /// Adds the next bytes of the stream.
    pub fn push(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// Returns the next complete event, if there is one.
    pub fn next_event(&mut self) -> Result<Option<SentEvent>, EventTooLong> {
        let mut line_start = 0;
        while let Some(line_end) = self.find_line_end() {
            let line = String::from_utf8_lossy(&self.buffer[line_start..line_end]).into_owned();
            line_start = line_end + 1;
            self.searched_len = line_start;

            let line = line.trim_end_matches('\r');
            if !line.is_empty() {
                self.read_field(line);
                continue;
            }

            // An empty line ends an event. Any further events stay in the buffer for the next call.
            if let Some(event) = self.finish_event() {
                self.buffer.drain(..line_start);
                self.searched_len = 0;
                return Ok(Some(event));
            }
        }

        // At most an incomplete line is left.
        self.buffer.drain(..line_start);
        self.searched_len = self.buffer.len();

        // A server that never ends its event must not exhaust the client's memory.
        if self.buffer.len() + self.current.data.len() > self.event_len_max {
            return Err(EventTooLong { max: self.event_len_max });
        }
        Ok(None)
    }

    /// Returns the position of the next line break in the buffer.
    fn find_line_end(&self) -> Option<usize> {
        let offset = self.buffer[self.searched_len..].iter().position(|byte| *byte == b'\n')?;
        Some(self.searched_len + offset)
    }

    /// Ends the current event, and returns it unless it has no data. The standard ignores such
    /// events.
    fn finish_event(&mut self) -> Option<SentEvent> {
        let mut event = std::mem::take(&mut self.current);
        event.id = self.last_id.clone();

        let has_data = std::mem::take(&mut self.has_data);
        if has_data { Some(event) } else { None }
    }

    /// Adds a line of the form `field: value` to the current event.
    fn read_field(&mut self, line: &str) {
        let (field, value) = line.split_once(':').unwrap_or((line, ""));
        let value = value.strip_prefix(' ').unwrap_or(value);

        match field {
            "event" => value.clone_into(&mut self.current.event),
            "data" => {
                if self.has_data {
                    self.current.data.push('\n');
                }
                self.current.data.push_str(value);
                self.has_data = true;
            }
            "id" => {
                self.last_id = Some(value.to_owned());
                self.current.has_id = true;
            }
            // Comments (an empty field), retry, and unknown fields.
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all(decoder: &mut Decoder) -> Vec<SentEvent> {
        std::iter::from_fn(|| decoder.next_event().unwrap()).collect()
    }

    #[test]
    fn a_stream_is_decoded_regardless_of_chunk_boundaries() {
        let stream = ": hello\r\nretry: 5\n\nevent: a\nid: 1\ndata: x\ndata:y\n\n\n:\n\ndata: é\n\n\
            event: c\n\nevent: d\ndata\n\n";
        let event = |event: &str, data: &str, has_id| SentEvent {
            event: event.to_owned(),
            id: Some("1".to_owned()),
            data: data.to_owned(),
            has_id,
        };
        let expected = [event("a", "x\ny", true), event("", "é", false), event("d", "", false)];
        for piece in 1..stream.len() {
            let mut decoder = Decoder::new(100);
            let mut found = Vec::new();
            for bytes in stream.as_bytes().chunks(piece) {
                decoder.push(bytes);
                found.extend(all(&mut decoder));
            }
            assert_eq!(found, expected, "in pieces of {piece}");
        }
    }

    #[test]
    fn an_event_without_an_end_is_an_error() {
        let mut decoder = Decoder::new(10);
        decoder.push(b"data: 0123456789\n");
        assert_eq!(decoder.next_event(), Ok(None));
        decoder.push(b"data: 0");
        assert_eq!(decoder.next_event(), Err(EventTooLong { max: 10 }));
    }
}
