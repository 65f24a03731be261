//! A prefix watcher with its own connection. A thousand watchers share the CPUs with the nodes, so
//! a watcher does not parse events. It only searches the raw bytes for names and for `resync`.

use std::net::SocketAddr;

use anyhow::{Context, bail, ensure};
use bytes::{Buf, BytesMut};
use memchr::memmem::Finder;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::connection::{KEY, Mode, field};
use super::systems::Kind;

/// The start of every watched name.
pub const PREFIX: &str = "watched-";
/// The number of digits that follow the prefix.
pub const DIGITS: usize = 8;
/// The first key after all keys with the prefix.
const PREFIX_END: &str = "watched.";
const NAME_LEN: usize = PREFIX.len() + DIGITS;
const RESYNC: &str = "event: resync\n";
const _: () = assert!(RESYNC.len() <= NAME_LEN);
const READ_BYTES: usize = 64 * 1024;

/// Frame types, flags and limits of HTTP/2 (RFC 9113).
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const END_HEADERS: u8 = 4;
const INITIAL_WINDOW_SIZE: u16 = 4;
const FRAME_HEAD_LEN: usize = 9;
/// More than a measurement sends to one watcher, so that flow control never stops etcd.
const WINDOW: u32 = 1 << 30;

/// Protobuf field numbers from etcd's `rpc.proto`.
const CREATE_REQUEST: u8 = 1;
const RANGE_END: u8 = 2;

/// What a watcher has received.
pub enum Update {
    /// The numbers of names that exist.
    Names(Vec<usize>),
    /// The server has skipped changes. The whole state follows.
    Resync,
}

/// An open watch: server-sent events from Quorate, or a gRPC stream from etcd.
pub struct EventStream {
    kind: Kind,
    mode: Mode,
    node: SocketAddr,
    socket: TcpStream,
    /// The bytes of a chunk or frame that is not complete yet.
    received: BytesMut,
    search: Search,
}

impl EventStream {
    /// Opens a watch, and waits until the node has confirmed it. A watch of Quorate begins with the
    /// present state. etcd ignores `mode`.
    pub async fn open(kind: Kind, mode: Mode, node: SocketAddr) -> anyhow::Result<Self> {
        let socket = TcpStream::connect(node).await?;
        let mut stream =
            Self { kind, mode, node, socket, received: BytesMut::new(), search: Search::new() };
        if kind == Kind::Etcd {
            stream.socket.write_all(&etcd_request()).await?;
        } else {
            let path =
                format!("/v1/{mode}/watch?name_prefix={PREFIX}&initial=true&timeout_ms=30000");
            let request = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n");
            stream.socket.write_all(request.as_bytes()).await?;
            stream.read_http_head().await?;
        }
        // Both systems send something immediately: `retry`, or `created`.
        while !stream.search_received()? {
            stream.read().await?;
        }
        Ok(stream)
    }

    /// Waits for the next update. After `resync` it opens a new watch, as the API prescribes.
    pub async fn receive(&mut self) -> anyhow::Result<Update> {
        loop {
            if !self.search.numbers.is_empty() {
                return Ok(Update::Names(std::mem::take(&mut self.search.numbers)));
            }
            if self.search.found_resync {
                // The server may already have closed the old connection.
                let _ = self.socket.shutdown().await;
                *self = Self::open(self.kind, self.mode, self.node).await?;
                return Ok(Update::Resync);
            }
            self.read().await?;
            self.search_received()?;
        }
    }

    async fn read(&mut self) -> anyhow::Result<()> {
        self.received.reserve(READ_BYTES);
        ensure!(
            self.socket.read_buf(&mut self.received).await? > 0,
            "the node closed the connection"
        );
        Ok(())
    }

    async fn read_http_head(&mut self) -> anyhow::Result<()> {
        loop {
            self.read().await?;
            if let Some(len) = self.received.windows(4).position(|bytes| bytes == b"\r\n\r\n") {
                let head = self.received.split_to(len + 4);
                ensure!(
                    head.starts_with(b"HTTP/1.1 200"),
                    "cannot open the watch: {}",
                    String::from_utf8_lossy(&head)
                );
                return Ok(());
            }
        }
    }

    /// Searches and drops all complete chunks or frames. Returns whether any of them had data.
    fn search_received(&mut self) -> anyhow::Result<bool> {
        let first = if self.kind == Kind::Etcd { first_frame } else { first_chunk };
        let mut had_data = false;
        while !self.search.found_resync
            && let Some((data, len)) = first(&self.received)?
        {
            had_data |= !data.is_empty();
            self.search.feed(data)?;
            self.received.advance(len);
        }
        Ok(had_data)
    }
}

/// A search for watched names and for `resync`.
struct Search {
    prefix: Finder<'static>,
    resync: Finder<'static>,
    /// The end of the data so far, because a frame may end inside a name. It is shorter than a
    /// name, so that no name is found twice.
    tail: Vec<u8>,
    numbers: Vec<usize>,
    found_resync: bool,
}

impl Search {
    fn new() -> Self {
        Self {
            prefix: Finder::new(PREFIX),
            resync: Finder::new(RESYNC),
            tail: Vec::new(),
            numbers: Vec::new(),
            found_resync: false,
        }
    }

    fn feed(&mut self, data: &[u8]) -> anyhow::Result<()> {
        let text = [&self.tail, data].concat();
        for start in self.prefix.find_iter(&text) {
            if let Some(digits) = text.get(start + PREFIX.len()..start + NAME_LEN) {
                self.numbers.push(str::from_utf8(digits)?.parse()?);
            }
        }
        self.found_resync |= self.resync.find(&text).is_some();
        self.tail = text[text.len().saturating_sub(NAME_LEN - 1)..].to_vec();
        Ok(())
    }
}

/// Returns the data and the whole length of the first HTTP/1.1 chunk, if it is complete.
fn first_chunk(bytes: &[u8]) -> anyhow::Result<Option<(&[u8], usize)>> {
    let Some(digits) = bytes.iter().position(|byte| *byte == b'\r') else { return Ok(None) };
    let len = usize::from_str_radix(str::from_utf8(&bytes[..digits])?, 16)
        .context("the length of a chunk")?;
    ensure!(len > 0, "the node ended the watch");
    // Both the length and the data end with CR LF.
    let start = digits + 2;
    let end = digits + 2 + len;
    Ok((bytes.len() >= end + 2).then(|| (&bytes[start..end], end + 2)))
}

/// Returns the data and the whole length of the first HTTP/2 frame, if it is complete. Settings and
/// pings get no reply: etcd does not wait for one.
fn first_frame(bytes: &[u8]) -> anyhow::Result<Option<(&[u8], usize)>> {
    let Some(&[high, middle, low, frame_type, ..]) = bytes.first_chunk::<FRAME_HEAD_LEN>() else {
        return Ok(None);
    };
    let len = FRAME_HEAD_LEN + u32::from_be_bytes([0, high, middle, low]) as usize;
    let Some(content) = bytes.get(FRAME_HEAD_LEN..len) else { return Ok(None) };
    match frame_type {
        DATA => Ok(Some((content, len))),
        RST_STREAM | GOAWAY => bail!("the node ended the watch"),
        _ => Ok(Some((&[], len))),
    }
}

/// Returns the only bytes that a watcher sends to etcd.
fn etcd_request() -> Vec<u8> {
    let headers = [
        (":method", "POST"),
        (":scheme", "http"),
        (":authority", "etcd"),
        (":path", "/etcdserverpb.Watch/Watch"),
        ("content-type", "application/grpc"),
        ("te", "trailers"),
    ];
    // HPACK literals: not indexed, not compressed.
    let headers = headers.map(|(name, value)| {
        [&[0, name.len() as u8], name.as_bytes(), &[value.len() as u8], value.as_bytes()].concat()
    });
    let range = [field(KEY, PREFIX.as_bytes()), field(RANGE_END, PREFIX_END.as_bytes())].concat();
    let message = field(CREATE_REQUEST, &range);
    [
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(),
        frame(
            SETTINGS,
            0,
            0,
            &[&INITIAL_WINDOW_SIZE.to_be_bytes()[..], &WINDOW.to_be_bytes()].concat(),
        ),
        frame(WINDOW_UPDATE, 0, 0, &WINDOW.to_be_bytes()),
        frame(HEADERS, END_HEADERS, 1, &headers.concat()),
        // The gRPC prefix: not compressed, then the length.
        frame(DATA, 0, 1, &[&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat()),
    ]
    .concat()
}

fn frame(frame_type: u8, flags: u8, stream: u32, content: &[u8]) -> Vec<u8> {
    [
        &(content.len() as u32).to_be_bytes()[1..],
        &[frame_type, flags],
        &stream.to_be_bytes(),
        content,
    ]
    .concat()
}
