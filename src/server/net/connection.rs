//! One connection to a peer, which carries messages as *frames*.
//!
//! TCP delivers a stream of bytes, so each message is prefixed with its length. A checksum detects
//! the corruption that TCP's own weak checksum misses. Both numbers are little-endian:
//!
//! ```text
//! | payload length: u32 | CRC-32C of the payload: u32 | payload |
//! ```
//!
//! A [`Connection`] has a reader and a writer, which different tasks can use. Both consult a
//! [`ConnectionGuard`], which fails once this node should no longer talk to the peer.
//!
//! Most of the remaining code applies the faults that tests inject. TCP neither loses nor reorders
//! bytes, so a fault never drops a frame. The frame is *held* in a queue until its delay has passed
//! or the partition has healed, and later frames queue behind it. The reader works off its queue in
//! `recv`. The writer spawns a task to *drain* its queue, because `send` returns without waiting,
//! as it would for a real socket's buffer. Without faults, both queues stay empty.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use quorate_api::NodeId;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::fault::{Direction, FaultEffect, FaultTable};
use super::peers::ConnectionGuard;
use crate::env::network::{ReadHalf, WriteHalf};

/// Maximum length of a frame's payload. It fits the largest response: a batch in which every
/// command was rejected, and each rejection returns an entry with the largest possible metadata.
pub const FRAME_LEN_MAX: usize = 32 * 1024 * 1024;
const HEADER_LEN: usize = 8;
/// The number of bytes by which a full read buffer grows at least.
const BUFFER_GROWTH_LEN: usize = 64 * 1024;
/// Maximum number of bytes that each half of a connection holds. Beyond that, the reader stops
/// reading ahead, and the writer fails.
const HELD_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Maximum number of incoming frames that wait for an injected delay at the same time.
const READ_AHEAD_LEN_MAX: usize = 1_000;

/// Appends one frame to `out`. Fails if the payload is longer than [`FRAME_LEN_MAX`].
pub fn encode_frame(payload: &[u8], out: &mut BytesMut) -> io::Result<()> {
    if payload.len() > FRAME_LEN_MAX {
        return Err(too_long(payload.len(), FRAME_LEN_MAX));
    }

    out.reserve(HEADER_LEN + payload.len());
    out.extend_from_slice(&(payload.len() as u32).to_le_bytes());
    out.extend_from_slice(&crc32c::crc32c(payload).to_le_bytes());
    out.extend_from_slice(payload);
    Ok(())
}

/// Reads the payload of one frame. Fails if the payload is longer than `max`.
///
/// This function is cancel safe, because an incomplete frame stays in `buffer`.
pub async fn read_frame(
    reader: &mut (impl AsyncRead + Unpin),
    buffer: &mut BytesMut,
    max: usize,
) -> io::Result<Bytes> {
    fill(reader, buffer, HEADER_LEN).await?;
    let len = u32::from_le_bytes(buffer[0..4].try_into().expect("four bytes")) as usize;
    let crc = u32::from_le_bytes(buffer[4..8].try_into().expect("four bytes"));
    if len > max {
        return Err(too_long(len, max));
    }

    fill(reader, buffer, HEADER_LEN + len).await?;
    let mut frame = buffer.split_to(HEADER_LEN + len);
    let payload = frame.split_off(HEADER_LEN).freeze();
    if crc32c::crc32c(&payload) != crc {
        return Err(invalid_data("a frame's checksum does not match its payload".to_owned()));
    }
    Ok(payload)
}

/// Reads until `buffer` holds at least `len` bytes.
async fn fill(
    reader: &mut (impl AsyncRead + Unpin),
    buffer: &mut BytesMut,
    len: usize,
) -> io::Result<()> {
    while buffer.len() < len {
        // Grow the buffer gradually, because a peer can claim any length without sending the bytes.
        if buffer.len() == buffer.capacity() {
            buffer.reserve(BUFFER_GROWTH_LEN);
        }

        let read_len = reader.read_buf(buffer).await?;
        if read_len == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(())
}

fn too_long(len: usize, max: usize) -> io::Error {
    invalid_data(format!("a frame of {len} bytes; at most {max} are allowed"))
}

pub(super) fn invalid_data(reason: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

/// Encodes a handshake or bootstrap message as the payload of a frame.
pub fn to_payload<T: Serialize>(message: &T) -> Vec<u8> {
    postcard::to_allocvec(message).expect("handshakes are plain data")
}

/// Decodes a message that [`to_payload`] has encoded.
pub fn from_payload<'a, T: Deserialize<'a>>(payload: &'a [u8]) -> io::Result<T> {
    postcard::from_bytes(payload).map_err(|e| invalid_data(format!("an unreadable handshake: {e}")))
}

/// A connection after its handshake.
pub struct Connection {
    pub peer: NodeId,
    /// The peer's incarnation, which changes with each restart.
    pub peer_incarnation: u64,
    pub peer_name: String,
    /// The peer's memory budget in bytes, if the peer has reported it.
    pub peer_memory: Option<u64>,
    /// The highest protocol version that both nodes support.
    pub version: u16,
    pub reader: ConnectionReader,
    pub writer: ConnectionWriter,
}

/// The receiving half of a [`Connection`].
///
/// - Frames are returned in the order of their arrival, as TCP guarantees, even if an injected
///   delay has ended in between. While any frame is held, later frames queue behind it.
/// - An error that is found while reading ahead is held too, so that it cannot overtake the frames
///   before it.
pub struct ConnectionReader {
    peer: NodeId,
    reader: ReadHalf,
    buffer: BytesMut,
    /// The longest payload that the peer may send.
    len_max: usize,
    /// Notified to fail a pending read, for example when a newer connection replaces this one.
    stop: Arc<Notify>,
    faults: FaultTable,
    guard: ConnectionGuard,
    /// Frames that were read and that a fault holds back, in order of arrival.
    held: VecDeque<HeldRead>,
}

/// The result of a read, and the time until which a fault holds it back.
struct HeldRead {
    result: io::Result<Bytes>,
    due: Instant,
}

impl ConnectionReader {
    /// Creates a reader. `buffer` holds any bytes that were already read beyond the handshake.
    pub(super) fn new(
        peer: NodeId,
        reader: ReadHalf,
        buffer: BytesMut,
        len_max: usize,
        faults: FaultTable,
        guard: ConnectionGuard,
    ) -> Self {
        Self {
            peer,
            reader,
            buffer,
            len_max,
            stop: Arc::default(),
            faults,
            guard,
            held: VecDeque::new(),
        }
    }

    /// Returns a reader that fails when `stop` is notified.
    pub(super) fn with_stop_signal(self, stop: Arc<Notify>) -> Self {
        Self { stop, ..self }
    }

    /// Returns the signal that makes the reader stop.
    pub(super) fn stop_signal(&self) -> Weak<Notify> {
        Arc::downgrade(&self.stop)
    }

    /// Replaces the guard of the handshake with that of the established connection.
    pub(super) fn with_guard(self, guard: ConnectionGuard) -> Self {
        Self { guard, ..self }
    }

    /// Returns the next payload, or `UnexpectedEof` if the peer has closed the connection. The
    /// connection is unusable after an error. This method is cancel safe.
    pub async fn recv(&mut self) -> io::Result<Bytes> {
        // Without an injected fault, a frame is returned as soon as it has been read.
        if self.held.is_empty() {
            let payload = self.read().await?;
            match self.faults.effect(self.peer, Direction::Incoming) {
                FaultEffect::Pass => return Ok(payload),
                effect => self.hold(Ok(payload), effect),
            }
        }

        // Read ahead so that frames are delayed concurrently, as on a link with high latency.
        // Otherwise their delays would add up.
        let due = self.held[0].due;
        while self.may_read_ahead() {
            let Ok(result) = timeout_at(due, self.read()).await else { break };
            let effect = self.faults.effect(self.peer, Direction::Incoming);
            self.hold(result, effect);
        }

        // The frame leaves the queue only after the last await, so cancelling cannot lose it.
        sleep_until(due).await;
        self.faults.wait_until_healed(self.peer, &[Direction::Incoming]).await;
        self.held.pop_front().expect("it is not empty").result
    }

    /// Reads the next frame from the socket, without applying injected faults.
    async fn read(&mut self) -> io::Result<Bytes> {
        let payload = tokio::select! {
            biased;
            payload = read_frame(&mut self.reader, &mut self.buffer, self.len_max) => payload?,
            () = self.stop.notified() => return Err(io::ErrorKind::ConnectionAborted.into()),
        };

        // The peer may have been removed, or lost this node's trust, since the handshake.
        self.guard.check(self.peer)?;
        Ok(payload)
    }

    fn hold(&mut self, result: io::Result<Bytes>, effect: FaultEffect) {
        let delay = if let FaultEffect::Delay(delay) = effect { delay } else { Duration::ZERO };
        self.held.push_back(HeldRead { result, due: Instant::now() + delay });
    }

    /// Returns whether to read more frames while the first held frame is delayed. Reading stops
    /// after an error, or when the queue is full. The queue must not be empty.
    fn may_read_ahead(&self) -> bool {
        let mut bytes = 0;
        for frame in &self.held {
            let Ok(payload) = &frame.result else { return false };
            bytes += payload.len();
        }

        let is_delayed = self.held[0].due > Instant::now();
        is_delayed && self.held.len() < READ_AHEAD_LEN_MAX && bytes < HELD_BYTES_MAX
    }
}

/// The sending half of a [`Connection`].
///
/// - The socket has one owner: this writer, or the task that drains the held frames. While that
///   task runs, new frames queue behind the held ones, so that frames are never reordered.
/// - If a write to the socket fails or is cancelled, the socket is dropped, because the peer would
///   misread whatever followed a partial frame. All later writes fail.
pub struct ConnectionWriter {
    peer: NodeId,
    faults: FaultTable,
    guard: ConnectionGuard,
    /// None while a task sends the held frames, and after a write was cancelled.
    writer: Option<WriteHalf>,
    held: Arc<Mutex<HeldFrames>>,
    /// The encoded frames of the current write. The buffer is reused.
    out: BytesMut,
}

/// Frames that a fault holds back, in order.
#[derive(Default)]
struct HeldFrames {
    /// Encoded frames, each with the time at which it is due.
    frames: VecDeque<(Bytes, Instant)>,
    /// The size of `frames`, plus that of the frame which the draining task has taken out.
    bytes: usize,
    /// True from the start of the draining task until it has sent all frames.
    is_draining: bool,
    /// The draining task puts the writer here after it has sent all frames.
    writer: Option<WriteHalf>,
    /// True after a write of the draining task has failed.
    is_broken: bool,
}

impl ConnectionWriter {
    pub(super) fn new(
        peer: NodeId,
        writer: WriteHalf,
        faults: FaultTable,
        guard: ConnectionGuard,
    ) -> Self {
        Self {
            peer,
            faults,
            guard,
            writer: Some(writer),
            held: Arc::default(),
            out: BytesMut::new(),
        }
    }

    /// Writes one frame to the socket. If this fails or is cancelled, the peer cannot have received
    /// the whole frame, and the connection is unusable.
    pub async fn send(&mut self, payload: &[u8]) -> io::Result<()> {
        self.out.clear();
        encode_frame(payload, &mut self.out)?;
        self.write_or_hold().await
    }

    /// Writes several frames to the socket in one write. If this fails or is cancelled, some of the
    /// frames may have arrived.
    pub async fn send_all(&mut self, payloads: &[Bytes]) -> io::Result<()> {
        self.out.clear();
        for payload in payloads {
            encode_frame(payload, &mut self.out)?;
        }
        self.write_or_hold().await
    }

    /// Writes the bytes in `out`, or holds them back if a fault or earlier frames are in the way.
    async fn write_or_hold(&mut self) -> io::Result<()> {
        self.guard.check(self.peer)?;

        // Take the socket back from a draining task that has finished.
        if self.writer.is_none() {
            let mut held = self.held.lock().expect("no panic while held");
            if !held.is_draining {
                self.writer = held.writer.take();
            }
        }

        let effect = self.faults.effect(self.peer, Direction::Outgoing);
        let writer = self.writer.take();
        match (effect, writer) {
            (FaultEffect::Pass, Some(mut writer)) => {
                // Put the writer back only after a complete write, because nothing may follow a
                // partial frame.
                writer.write_all(&self.out).await?;
                // TLS buffers the bytes that the kernel did not accept immediately.
                writer.flush().await?;
                self.writer = Some(writer);
                Ok(())
            }
            (FaultEffect::Pass | FaultEffect::Partition, writer) => {
                self.hold(writer, Instant::now())
            }
            (FaultEffect::Delay(delay), writer) => self.hold(writer, Instant::now() + delay),
        }
    }

    /// Holds the bytes in `out` back until they are due and the link is healed. `writer` is the
    /// socket, or `None` if the draining task has it or it was dropped.
    fn hold(&mut self, writer: Option<WriteHalf>, due: Instant) -> io::Result<()> {
        let mut held = self.held.lock().expect("no panic while held");
        let is_closed = held.is_broken || (writer.is_none() && !held.is_draining);
        if is_closed || held.bytes + self.out.len() > HELD_BYTES_MAX {
            return Err(io::ErrorKind::BrokenPipe.into());
        }

        held.bytes += self.out.len();
        held.frames.push_back((self.out.split().freeze(), due));

        // The first held frame starts the draining task, which takes over the socket.
        if let Some(writer) = writer {
            debug_assert!(!held.is_draining, "two tasks would write to server {}", self.peer);
            held.is_draining = true;
            tokio::spawn(drain_held_frames(
                self.held.clone(),
                writer,
                self.peer,
                self.faults.clone(),
            ));
        }
        Ok(())
    }
}

/// Sends the held frames, each when it is due, and then hands the socket back to the writer.
async fn drain_held_frames(
    held: Arc<Mutex<HeldFrames>>,
    mut writer: WriteHalf,
    peer: NodeId,
    faults: FaultTable,
) {
    loop {
        let (frame, due) = {
            let mut held = held.lock().expect("no panic while held");
            let Some(next) = held.frames.pop_front() else {
                debug_assert_eq!(held.bytes, 0, "bytes are counted, but no frame is held");
                held.is_draining = false;
                held.writer = Some(writer);
                return;
            };
            next
        };

        sleep_until(due).await;
        tokio::select! {
            () = faults.wait_until_healed(peer, &[Direction::Outgoing]) => {}
            // The connection closes when this task drops the writer.
            () = wait_until_dropped(&held) => return,
        }

        if writer.write_all(&frame).await.is_err() || writer.flush().await.is_err() {
            held.lock().expect("no panic while held").is_broken = true;
            return;
        }
        held.lock().expect("no panic while held").bytes -= frame.len();
    }
}

/// Waits until the [`ConnectionWriter`] has been dropped.
async fn wait_until_dropped(held: &Arc<Mutex<HeldFrames>>) {
    while Arc::strong_count(held) > 1 {
        sleep(Duration::from_millis(100)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_frame_with_any_flipped_bit_is_rejected() {
        let mut frame = BytesMut::new();
        encode_frame(b"payload", &mut frame).unwrap();
        let read = async |mut bytes: &[u8]| read_frame(&mut bytes, &mut BytesMut::new(), 100).await;
        assert_eq!(read(&frame).await.unwrap(), "payload");

        for bit in 0..8 * frame.len() {
            let mut damaged = frame.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(read(&damaged).await.is_err(), "bit {bit}");
        }
    }
}
