//! A node pings a late peer over both of its connections (protocol A1). The core knows nothing of
//! connections, so this check follows the frames.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use quorate_api::NodeId;
use quorate_gossip::{Envelope, Message};
use quorate_server::internals::net::Purpose;

use crate::rules::wire::Event;
use crate::rules::wire::frames::Frame;

/// A peer is late after two pings without a pong, so this many leave ample room.
const LONE_PINGS_MAX: u32 = 5;
/// The pages for a pull can block the second connection, until it is closed after this time.
const BLOCKED_MS_MAX: u64 = 12_000;
/// Longer frames are not decoded, to save time. They carry operations or state.
const DECODED_LEN_MAX: usize = 16_000;

#[derive(Default)]
pub struct Pings {
    /// The second connection from one server to another, once it has carried a frame.
    by_servers: BTreeMap<(NodeId, NodeId), SecondConnection>,
    pulled_ms: BTreeMap<NodeId, u64>,
}

struct SecondConnection {
    connection: usize,
    /// The pings over the first connection since the last pong, or the last frame over this one.
    lone_pings: u32,
    pinged_ms: u64,
}

impl Pings {
    pub fn check(&mut self, event: &Event, now_ms: u64) -> Result<()> {
        match event {
            Event::FrameSent(frame) if frame.connection.hello.purpose == Purpose::Sync => {
                let second = SecondConnection {
                    connection: frame.connection.id,
                    lone_pings: 0,
                    pinged_ms: 0,
                };
                self.by_servers.insert((frame.from, frame.to), second);
            }
            Event::FrameSent(frame) if matches!(decode(frame), Some(Message::Ping(_))) => {
                return self.check_ping(frame);
            }
            Event::FrameReceived(frame) => match decode(frame) {
                Some(Message::Pong { .. }) => {
                    self.by_servers
                        .entry((frame.to, frame.from))
                        .and_modify(|it| it.lone_pings = 0);
                }
                Some(Message::Pull { .. }) => _ = self.pulled_ms.insert(frame.to, now_ms),
                _ => {}
            },
            Event::ConnectionClosed(_, connection) => {
                self.by_servers.retain(|_, it| it.connection != connection.id)
            }
            _ => {}
        }
        Ok(())
    }

    fn check_ping(&mut self, frame: &Frame) -> Result<()> {
        let Frame { from, to, sent_ms, .. } = *frame;
        let Some(second) = self.by_servers.get_mut(&(from, to)) else { return Ok(()) };
        // Pings that have waited for a blocked connection are written together.
        if std::mem::replace(&mut second.pinged_ms, sent_ms) != sent_ms {
            second.lone_pings += 1;
        }
        let may_be_blocked =
            self.pulled_ms.get(&from).is_some_and(|ms| sent_ms < ms + BLOCKED_MS_MAX);
        ensure!(
            second.lone_pings <= LONE_PINGS_MAX || may_be_blocked,
            "server {from} pings the late server {to} over only one connection (protocol A1)"
        );
        Ok(())
    }
}

fn decode(frame: &Frame) -> Option<Message> {
    match frame.connection.hello.purpose {
        _ if frame.payload.len() > DECODED_LEN_MAX => None,
        Purpose::Operations | Purpose::Sync => Some(Envelope::decode(&frame.payload)?.message),
        _ => None,
    }
}
