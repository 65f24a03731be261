//! The handshakes and frames between two servers (protocol T1).

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use quorate_api::NodeId;
use quorate_server::internals::net::{Hello, HelloReply};

use super::Event;

/// A frame begins with the length of its payload, and a checksum.
const HEADER_LEN: usize = 8;

/// A connection between two servers.
#[derive(Debug)]
pub struct PeerConnection {
    /// No other connection of the run has this number.
    pub id: usize,
    pub dialler: NodeId,
    pub listener: NodeId,
    pub hello: Hello,
}

/// The last reply in a handshake.
#[derive(Debug)]
pub struct Handshake {
    pub connection: Arc<PeerConnection>,
    pub reply: HelloReply,
}

/// A frame that follows the handshake.
#[derive(Debug)]
pub struct Frame {
    pub connection: Arc<PeerConnection>,
    pub from: NodeId,
    pub to: NodeId,
    pub is_from_dialler: bool,
    /// The time at which the first byte was sent. The rest may wait for room in the socket.
    pub begun_ms: u64,
    pub sent_ms: u64,
    pub payload: Bytes,
}

pub(super) struct FrameParser {
    id: usize,
    dialler: NodeId,
    listener: NodeId,
    /// `None` until the hello has been sent.
    connection: Option<Arc<PeerConnection>>,
    is_accepted: bool,
    /// The beginning of the incomplete frame in each direction, if there is one.
    begun_ms: [Option<u64>; 2],
}

impl FrameParser {
    pub fn new(id: usize, dialler: NodeId, listener: NodeId) -> Self {
        Self { id, dialler, listener, connection: None, is_accepted: false, begun_ms: [None; 2] }
    }

    /// Returns the connection, once it has been accepted.
    pub fn connection(&self) -> Option<Arc<PeerConnection>> {
        if self.is_accepted { self.connection.clone() } else { None }
    }

    /// Takes one frame from the buffer, if it is complete.
    pub fn parse(
        &mut self,
        buffer: &mut BytesMut,
        is_from_dialler: bool,
        now_ms: u64,
        events: &mut Vec<Event>,
    ) {
        let side = usize::from(is_from_dialler);
        let begun_ms = *self.begun_ms[side].get_or_insert(now_ms);
        let Some(len) = buffer.first_chunk() else { return };
        let len = HEADER_LEN + u32::from_le_bytes(*len) as usize;
        if buffer.len() < len {
            return;
        }
        let payload = buffer.split_to(len).split_off(HEADER_LEN).freeze();
        self.begun_ms[side] = None;

        let Self { id, dialler, listener, .. } = *self;
        let Some(connection) = self.connection.clone() else {
            let hello = postcard::from_bytes(&payload).expect("a server begins with a hello");
            self.connection = Some(Arc::new(PeerConnection { id, dialler, listener, hello }));
            return;
        };

        if self.is_accepted {
            let (from, to) =
                if is_from_dialler { (dialler, listener) } else { (listener, dialler) };
            let frame =
                Frame { connection, from, to, is_from_dialler, begun_ms, sent_ms: now_ms, payload };
            events.push(Event::FrameSent(Arc::new(frame)));
        } else if !is_from_dialler {
            let reply = postcard::from_bytes(&payload).expect("a server replies to a hello");
            self.is_accepted = matches!(reply, HelloReply::Accepted { .. });
            if !matches!(reply, HelloReply::HasStart(_)) {
                events.push(Event::Handshake(Arc::new(Handshake { connection, reply })));
            }
        }
    }
}
