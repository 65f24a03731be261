//! The requests of any client, and the responses and server-sent events that it gets.

use std::collections::VecDeque;
use std::fmt;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use bytes::{Buf, Bytes, BytesMut};
use httparse::{EMPTY_HEADER, Status, parse_chunk_size};
use percent_encoding::percent_decode_str;
use quorate_api::{Mode, NodeId, rows, write};
use serde_json::Value;

use super::Event;

const HEADERS_MAX: usize = 32;
/// The number of bytes of a body that an error message shows.
const SHOWN_LEN: usize = 400;

/// The headers and the body of a request or a response.
#[derive(Default)]
pub struct Content {
    /// The names are in lower case.
    pub(super) headers: Vec<(String, String)>,
    pub body: Bytes,
    json: OnceLock<Value>,
}

pub struct Request {
    /// The number of the connection, and of the request on it. No other request has both.
    pub id: (usize, usize),
    pub client: IpAddr,
    pub server: NodeId,
    pub method: String,
    /// The decoded segments of the path, such as `["v1", "cp", "names", "a/b"]`.
    pub path: Vec<String>,
    pub query: Vec<(String, String)>,
    pub content: Content,
    pub sent_ms: u64,
    /// The time at which the server began to read the request.
    pub received_ms: OnceLock<u64>,
}

pub struct Response {
    pub request: Arc<Request>,
    pub status: u16,
    pub content: Content,
}

/// One event of a watch or an inbox.
#[derive(Clone)]
pub struct StreamEvent {
    pub response: Arc<Response>,
    pub id: Option<String>,
    pub name: String,
    pub data: String,
}

impl Content {
    fn with_headers(headers: &[httparse::Header<'_>]) -> Self {
        let pair = |header: &httparse::Header<'_>| {
            (header.name.to_ascii_lowercase(), String::from_utf8_lossy(header.value).into_owned())
        };
        Self { headers: headers.iter().map(pair).collect(), ..Self::default() }
    }

    pub(super) fn with_headers_of(other: &Self) -> Self {
        Self { headers: other.headers.clone(), ..Self::default() }
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        value_of(&self.headers, name)
    }

    /// Returns the body as JSON, or `null` if it is not JSON.
    pub fn json(&self) -> &Value {
        self.json.get_or_init(|| serde_json::from_slice(&self.body).unwrap_or_default())
    }

    fn declared_len(&self) -> usize {
        self.header("content-length").and_then(|len| len.parse().ok()).unwrap_or(0)
    }

    fn is_chunked(&self) -> bool {
        self.header("transfer-encoding").is_some()
    }
}

impl Request {
    pub fn parameter(&self, name: &str) -> Option<&str> {
        value_of(&self.query, name)
    }

    /// Returns the segments of the path after `/v1` and the mode, such as `["names", "a/b"]`.
    pub fn route(&self) -> Vec<&str> {
        let has_mode = self.path.get(1).is_some_and(|mode| mode.parse::<Mode>().is_ok());
        self.path.iter().skip(1 + usize::from(has_mode)).map(String::as_str).collect()
    }
}

impl Response {
    /// Returns the registry that has handled the request, if any.
    pub fn mode(&self) -> Option<Mode> {
        self.content.header("quorate-mode")?.parse().ok()
    }

    /// Rewrites a single entry that was sent as a row, so that the rules know only one form.
    fn with_entry_as_json(mut self) -> Self {
        let is_row = self.content.header("content-type") == Some(rows::CONTENT_TYPE);
        if is_row && self.content.header("etag").is_some() {
            let mode = self.mode().expect("an entry has a mode");
            let entries = rows::RowDecoder::default().push(mode, &self.content.body);
            let Ok([entry]) = entries.as_deref() else { panic!("not one row: {self}") };
            self.content.body = write::entry(entry, None).into();
        }
        self
    }
}

fn value_of<'a>(pairs: &'a [(String, String)], name: &str) -> Option<&'a str> {
    pairs.iter().find(|(known, _)| known == name).map(|(_, value)| value.as_str())
}

pub(super) struct HttpParser {
    connection: usize,
    client: IpAddr,
    pub server: NodeId,
    requests: usize,
    /// The requests that have no response yet.
    pending: VecDeque<Arc<Request>>,
    body: Option<ChunkedBody>,
    /// True once a test has sent bytes that are not HTTP, or a response has overtaken its request.
    is_lost: bool,
}

/// A response whose chunks are being sent.
enum ChunkedBody {
    /// Holds the beginning of the next event.
    Stream(Arc<Response>, Vec<u8>),
    Document(Response, Vec<u8>),
}

impl HttpParser {
    pub fn new(connection: usize, client: IpAddr, server: NodeId) -> Self {
        let pending = VecDeque::new();
        Self { connection, client, server, requests: 0, pending, body: None, is_lost: false }
    }

    /// Takes one request, response or chunk from the buffer, if it is complete.
    pub fn parse(
        &mut self,
        buffer: &mut BytesMut,
        is_from_client: bool,
        now_ms: u64,
        events: &mut Vec<Event>,
    ) {
        if self.is_lost {
            buffer.clear();
        } else if is_from_client {
            events.extend(self.take_request(buffer, now_ms).map(Event::RequestSent));
        } else if self.body.is_some() {
            self.take_chunk(buffer, events);
        } else {
            events.extend(self.take_response(buffer).map(Event::ResponseSent));
        }
    }

    fn take_request(&mut self, buffer: &mut BytesMut, now_ms: u64) -> Option<Arc<Request>> {
        let mut headers = [EMPTY_HEADER; HEADERS_MAX];
        let mut head = httparse::Request::new(&mut headers);
        let status = head.parse(buffer);
        self.is_lost = status.is_err();
        let Ok(Status::Complete(head_len)) = status else { return None };
        let mut content = Content::with_headers(head.headers);
        let len = head_len + content.declared_len();
        if buffer.len() < len {
            return None;
        }

        let method = head.method?.to_owned();
        let url = head.path?;
        let (path, query) = url.split_once('?').unwrap_or((url, ""));
        let decode = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
        let path = path.split('/').skip(1).map(decode).collect();
        let pairs = query.split('&').filter_map(|pair| pair.split_once('='));
        let query = pairs.map(|(name, value)| (decode(name), decode(value))).collect();
        content.body = buffer.split_to(len).split_off(head_len).freeze();

        self.requests += 1;
        let request = Arc::new(Request {
            id: (self.connection, self.requests),
            client: self.client,
            server: self.server,
            method,
            path,
            query,
            content,
            sent_ms: now_ms,
            received_ms: OnceLock::new(),
        });
        self.pending.push_back(request.clone());
        Some(request)
    }

    fn take_response(&mut self, buffer: &mut BytesMut) -> Option<Arc<Response>> {
        let mut headers = [EMPTY_HEADER; HEADERS_MAX];
        let mut head = httparse::Response::new(&mut headers);
        let status = head.parse(buffer).expect("a server sends HTTP");
        let Status::Complete(head_len) = status else { return None };
        let status = head.code?;
        let mut content = Content::with_headers(head.headers);
        let Some(request) = self.pending.front().cloned() else {
            self.is_lost = true;
            return None;
        };
        let len = head_len + if request.method == "HEAD" { 0 } else { content.declared_len() };
        if buffer.len() < len {
            return None;
        }

        self.pending.pop_front();
        content.body = buffer.split_to(len).split_off(head_len).freeze();
        let response = Response { request, status, content };
        if !response.content.is_chunked() {
            return Some(Arc::new(response.with_entry_as_json()));
        }
        if response.content.header("content-type") != Some("text/event-stream") {
            self.body = Some(ChunkedBody::Document(response, Vec::new()));
            return None;
        }
        let response = Arc::new(response);
        self.body = Some(ChunkedBody::Stream(response.clone(), Vec::new()));
        Some(response)
    }

    fn take_chunk(&mut self, buffer: &mut BytesMut, events: &mut Vec<Event>) {
        let Ok(Status::Complete((start, len))) = parse_chunk_size(buffer) else { return };
        let end = start + len as usize;
        if buffer.len() < end + "\r\n".len() {
            return;
        }

        match self.body.as_mut().expect("a body is being sent") {
            ChunkedBody::Document(_, bytes) => bytes.extend_from_slice(&buffer[start..end]),
            ChunkedBody::Stream(response, bytes) => {
                bytes.extend_from_slice(&buffer[start..end]);
                take_events(response, bytes, events);
            }
        }
        buffer.advance(end + "\r\n".len());

        if len == 0
            && let Some(ChunkedBody::Document(mut response, bytes)) = self.body.take()
        {
            response.content.body = bytes.into();
            events.push(Event::ResponseSent(Arc::new(response)));
        }
    }
}

/// Takes all complete events from the bytes of a stream.
fn take_events(response: &Arc<Response>, bytes: &mut Vec<u8>, events: &mut Vec<Event>) {
    let Some(end) = memchr::memmem::rfind(bytes, b"\n\n") else { return };
    let rest = bytes.split_off(end + 2);
    let complete = String::from_utf8(std::mem::replace(bytes, rest)).expect("events are text");
    for text in complete.split("\n\n") {
        let field = |name| Some(text.lines().find_map(|it| it.strip_prefix(name))?.to_owned());
        // A comment only keeps the connection alive.
        let lines = Vec::from_iter(text.lines().filter_map(|it| it.strip_prefix("data: ")));
        if lines.is_empty() {
            continue;
        }
        let data = lines.join("\n");
        let name = field("event: ").unwrap_or_default();
        let event = StreamEvent { response: response.clone(), id: field("id: "), name, data };
        events.push(Event::StreamEventSent(Arc::new(event)));
    }
}

impl fmt::Display for Content {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, value) in &self.headers {
            if name.starts_with("quorate-") || name.starts_with("if-") || name == "etag" {
                write!(f, "[{name}: {value}] ")?;
            }
        }
        let shown = String::from_utf8_lossy(&self.body[..self.body.len().min(SHOWN_LEN)]);
        f.write_str(shown.trim_end())
    }
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { method, path, query, content, server, sent_ms, .. } = self;
        let path = path.join("/");
        write!(f, "{method} /{path} {query:?} {content} (to server {server} at {sent_ms} ms)")
    }
}

impl fmt::Display for Response {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} got {} {}", self.request, self.status, self.content)
    }
}
