//! One connection to a peer, cut into frames: length, CRC-32C, payload. The faults in force act
//! here.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use quorate_api::NodeId;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::fault::{Direction, FaultEffect, FaultTable};
use super::peers::LinkGuard;
use crate::world::network::{ReadHalf, WriteHalf};

/// The longest payload of a frame: room for the answer to a batch whose every command was refused,
/// each with an entry that has the longest meta.
pub const FRAME_LEN_MAX: usize = 32 * 1024 * 1024;
const HEADER_LEN: usize = 8;
/// Bytes that a cut or slow link holds for its peer. Then the connection breaks, as it would in the
/// end with a full socket.
const HELD_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Incoming frames that wait for an injected delay at the same time, at most.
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
        return Err(invalid("a frame's checksum does not fit its bytes".to_owned()));
    }
    Ok(payload)
}

async fn fill(
    reader: &mut (impl AsyncRead + Unpin),
    buffer: &mut BytesMut,
    len: usize,
) -> io::Result<()> {
    while buffer.len() < len {
        // Not `len` at once: a peer may claim any length, and has to send the bytes first.
        if buffer.capacity() - buffer.len() == 0 {
            buffer.reserve(64 * 1024);
        }
        if reader.read_buf(buffer).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(())
}

fn too_long(len: usize, max: usize) -> io::Error {
    invalid(format!("a frame of {len} bytes; at most {max} are allowed"))
}

pub(super) fn invalid(why: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

/// Encodes a message of a handshake, or of founding, as the payload of a frame.
pub fn to_payload<T: Serialize>(message: &T) -> Vec<u8> {
    postcard::to_allocvec(message).expect("handshakes are plain data")
}

/// Decodes a message that [`to_payload`] has encoded.
pub fn from_payload<'a, T: Deserialize<'a>>(payload: &'a [u8]) -> io::Result<T> {
    postcard::from_bytes(payload).map_err(|e| invalid(format!("an unreadable handshake: {e}")))
}

/// A connection after its handshake.
pub struct Link {
    pub peer: NodeId,
    /// The run of the peer's process: another number after each restart.
    pub peer_run: u64,
    pub peer_name: String,
    /// The highest protocol version that both nodes speak.
    pub version: u16,
    pub reader: LinkReader,
    pub writer: LinkWriter,
}

/// The receiving half of a [`Link`].
pub struct LinkReader {
    peer: NodeId,
    reader: ReadHalf,
    buffer: BytesMut,
    /// The longest payload that the peer may send.
    len_max: usize,
    /// Notified when a later connection takes the place of this one.
    replaced: Arc<Notify>,
    faults: FaultTable,
    guard: LinkGuard,
    /// Frames that were read, each with the time until which a fault holds it back.
    held: VecDeque<(io::Result<Bytes>, Instant)>,
}

impl LinkReader {
    /// `buffer` has the bytes that were read after the handshake.
    pub(super) fn new(
        peer: NodeId,
        reader: ReadHalf,
        buffer: BytesMut,
        len_max: usize,
        faults: FaultTable,
        guard: LinkGuard,
    ) -> Self {
        Self {
            peer,
            reader,
            buffer,
            len_max,
            replaced: Arc::default(),
            faults,
            guard,
            held: VecDeque::new(),
        }
    }

    /// Reads no more frames after this notification.
    pub(super) fn until(self, replaced: Arc<Notify>) -> Self {
        Self { replaced, ..self }
    }

    pub(super) fn guarded_by(self, guard: LinkGuard) -> Self {
        Self { guard, ..self }
    }

    /// Returns the next payload, or `UnexpectedEof` when the peer has closed the connection. After
    /// an error the link is useless; cancelling loses nothing.
    pub async fn recv(&mut self) -> io::Result<Bytes> {
        if self.held.is_empty() {
            let payload = self.read().await?;
            match self.faults.effect(self.peer, Direction::Incoming) {
                FaultEffect::Pass => return Ok(payload),
                effect => self.hold(Ok(payload), effect),
            }
        }
        // Later frames wait at the same time, as on a long wire. Otherwise their delays would add
        // up.
        let due = self.held[0].1;
        while self.has_room()
            && let Ok(frame) = timeout_at(due, self.read()).await
        {
            self.hold(frame, self.faults.effect(self.peer, Direction::Incoming));
        }
        sleep_until(due).await;
        self.faults.wait_until_healed(self.peer, &[Direction::Incoming]).await;
        self.held.pop_front().expect("it is not empty").0
    }

    async fn read(&mut self) -> io::Result<Bytes> {
        let payload = tokio::select! {
            biased;
            payload = read_frame(&mut self.reader, &mut self.buffer, self.len_max) => payload?,
            () = self.replaced.notified() => return Err(io::ErrorKind::ConnectionAborted.into()),
        };
        self.guard.check(self.peer)?;
        Ok(payload)
    }

    fn hold(&mut self, frame: io::Result<Bytes>, effect: FaultEffect) {
        let delay = if let FaultEffect::Delay(by) = effect { by } else { Duration::ZERO };
        self.held.push_back((frame, Instant::now() + delay));
    }

    /// Returns whether to read on while the first frame is held back. Not after an error.
    fn has_room(&self) -> bool {
        let bytes = self
            .held
            .iter()
            .map(|(frame, _)| frame.as_ref().ok().map(Bytes::len))
            .sum::<Option<usize>>();
        self.held[0].1 > Instant::now()
            && self.held.len() < READ_AHEAD_LEN_MAX
            && bytes.is_some_and(|bytes| bytes < HELD_BYTES_MAX)
    }
}

/// The sending half of a [`Link`].
pub struct LinkWriter {
    peer: NodeId,
    faults: FaultTable,
    guard: LinkGuard,
    /// None while a task sends the held frames, and after a write was cancelled.
    writer: Option<WriteHalf>,
    held: Arc<Mutex<HeldFrames>>,
    out: BytesMut,
}

/// Frames that a fault holds back, in order.
#[derive(Default)]
struct HeldFrames {
    frames: VecDeque<(Bytes, Instant)>,
    bytes: usize,
    is_draining: bool,
    /// Returned by the task that has sent all frames.
    writer: Option<WriteHalf>,
    is_broken: bool,
}

impl LinkWriter {
    pub(super) fn new(
        peer: NodeId,
        writer: WriteHalf,
        faults: FaultTable,
        guard: LinkGuard,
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

    /// Hands one frame to the kernel. After an error, or if this is cancelled, the peer cannot have
    /// the whole frame, and the link is useless.
    pub async fn send(&mut self, payload: &[u8]) -> io::Result<()> {
        self.out.clear();
        encode_frame(payload, &mut self.out)?;
        self.flush().await
    }

    /// Hands many frames to the kernel in one write. After an error, or if this is cancelled, some
    /// of them may have arrived.
    pub async fn send_all(&mut self, payloads: &[Bytes]) -> io::Result<()> {
        self.out.clear();
        for payload in payloads {
            encode_frame(payload, &mut self.out)?;
        }
        self.flush().await
    }

    async fn flush(&mut self) -> io::Result<()> {
        self.guard.check(self.peer)?;
        if self.writer.is_none() {
            let mut held = self.held.lock().expect("no panic while held");
            if !held.is_draining {
                self.writer = held.writer.take();
            }
        }
        match (self.faults.effect(self.peer, Direction::Outgoing), self.writer.take()) {
            (FaultEffect::Pass, Some(mut writer)) => {
                // Kept only if all bytes are out: half a frame must not be followed by another.
                writer.write_all(&self.out).await?;
                // TLS keeps the bytes that the kernel did not take at once.
                writer.flush().await?;
                self.writer = Some(writer);
                Ok(())
            }
            (FaultEffect::Pass | FaultEffect::Cut, writer) => self.hold(writer, Instant::now()),
            (FaultEffect::Delay(by), writer) => self.hold(writer, Instant::now() + by),
        }
    }

    /// Holds the bytes in `out` back until they are due and the link is healed.
    fn hold(&mut self, writer: Option<WriteHalf>, due: Instant) -> io::Result<()> {
        let mut held = self.held.lock().expect("no panic while held");
        let is_closed = held.is_broken || (writer.is_none() && !held.is_draining);
        if is_closed || held.bytes + self.out.len() > HELD_BYTES_MAX {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        held.bytes += self.out.len();
        held.frames.push_back((self.out.split().freeze(), due));
        if let Some(writer) = writer {
            held.is_draining = true;
            tokio::spawn(drain(self.held.clone(), writer, self.peer, self.faults.clone()));
        }
        Ok(())
    }
}

/// Sends the held frames, each when it is due.
async fn drain(
    held: Arc<Mutex<HeldFrames>>,
    mut writer: WriteHalf,
    peer: NodeId,
    faults: FaultTable,
) {
    loop {
        let (frame, due) = {
            let mut held = held.lock().expect("no panic while held");
            let Some(next) = held.frames.pop_front() else {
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

/// Waits until the [`LinkWriter`] is gone.
async fn wait_until_dropped(held: &Arc<Mutex<HeldFrames>>) {
    while Arc::strong_count(held) > 1 {
        sleep(Duration::from_millis(100)).await;
    }
}
