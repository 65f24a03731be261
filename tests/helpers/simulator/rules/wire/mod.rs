//! Turns the bytes on the servers' connections into messages, as a protocol analyser does.
//!
//! - [`frames`]: the handshakes and frames between two servers
//! - [`http`]: the requests of any client, and the responses and events that it gets
//! - [`shared_streams`]: the watches that share one response
//!
//! A message is *sent* when its last byte has been handed to the kernel. It is *received* when the
//! other program has read it, which is the earliest time at which that program can know it.

pub mod frames;
pub mod http;
mod shared_streams;

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use quorate_api::NodeId;

use self::frames::{Frame, FrameParser, Handshake, PeerConnection};
use self::http::{HttpParser, Request, Response, StreamEvent};
use self::shared_streams::SharedStreams;
use crate::HTTP_PORT;
use crate::machines::{Activity, DiskActivity, EndId, Step};

/// Something that a server or one of its clients has done.
#[derive(Clone)]
pub enum Event {
    /// A server has accepted or rejected a connection of another server.
    Handshake(Arc<Handshake>),
    FrameSent(Arc<Frame>),
    FrameReceived(Arc<Frame>),
    /// A server has closed its end of a connection, or the connection has broken there.
    ConnectionClosed(NodeId, Arc<PeerConnection>),
    RequestSent(Arc<Request>),
    RequestReceived(Arc<Request>),
    /// A stream counts as a response without a body as soon as its head is sent.
    ResponseSent(Arc<Response>),
    StreamEventSent(Arc<StreamEvent>),
    /// A client has closed its end of a connection. The server learns of that later.
    ClientLeft {
        server: NodeId,
        connection: usize,
    },
    /// A server has closed its end of a client's connection, or the connection has broken there.
    ClientDropped {
        server: NodeId,
        connection: usize,
    },
    Disk(NodeId, DiskActivity),
}

#[derive(Default)]
pub struct Wire {
    shared_streams: SharedStreams,
    servers: BTreeMap<IpAddr, NodeId>,
    /// The open connections, by the end that has dialled.
    connections: BTreeMap<EndId, Connection>,
}

struct Connection {
    parser: Parser,
    /// The first direction begins at the end that has dialled.
    directions: [Direction; 2],
}

enum Parser {
    Frames(FrameParser),
    Http(HttpParser),
}

#[derive(Default)]
struct Direction {
    /// The beginning of a message that has not been sent completely.
    unparsed: BytesMut,
    sent_len: usize,
    read_len: usize,
    /// The receptions that are still to come, each with the number of bytes that it needs.
    unread: VecDeque<(usize, Event)>,
    is_closed: bool,
}

impl Wire {
    pub fn add_server(&mut self, id: NodeId, ip: IpAddr) {
        self.servers.insert(ip, id);
    }

    /// Returns the events of a step, in order.
    pub fn follow(&mut self, step: &Step) -> Vec<Event> {
        let mut events = Vec::new();
        for (machine, activity) in &step.activities {
            match activity {
                Activity::Connected { end, to } => self.connect(*end, *machine, *to),
                Activity::Sent { end, bytes } => {
                    if let Some(connection) = self.connections.get_mut(&(end & !1)) {
                        let known = events.len();
                        connection.send(end & 1, bytes, step.end_ms, &mut events);
                        // A paused server accepts connections that their dialler has long closed.
                        if connection.directions[0].is_closed
                            && matches!(events[known..], [Event::Handshake(_), ..])
                            && let Parser::Frames(parser) = &connection.parser
                            && let Some(connection) = parser.connection()
                        {
                            events.push(Event::ConnectionClosed(connection.dialler, connection));
                        }
                    }
                }
                Activity::Read { end, len } => {
                    if let Some(connection) = self.connections.get_mut(&(end & !1)) {
                        connection.directions[!end & 1].read(*len, step.end_ms, &mut events);
                    }
                }
                Activity::Closed { end } => events.extend(self.close(*end, *machine)),
                Activity::Disk(activity) => {
                    let server = self.servers.get(machine);
                    events.extend(server.map(|id| Event::Disk(*id, activity.clone())));
                }
            }
        }
        events.into_iter().flat_map(|event| self.shared_streams.separate(event)).collect()
    }

    /// Follows a connection, unless it leads elsewhere or a test uses it to imitate a server.
    fn connect(&mut self, end: EndId, from: IpAddr, to: SocketAddr) {
        let Some(listener) = self.servers.get(&to.ip()) else { return };
        let parser = match (to.port(), self.servers.get(&from)) {
            (HTTP_PORT, _) => Parser::Http(HttpParser::new(end, from, *listener)),
            (_, Some(dialler)) => Parser::Frames(FrameParser::new(end, *dialler, *listener)),
            _ => return,
        };
        self.connections.insert(end, Connection { parser, directions: Default::default() });
    }

    fn close(&mut self, end: EndId, machine: IpAddr) -> Option<Event> {
        let id = end & !1;
        let connection = self.connections.get_mut(&id)?;
        connection.directions[end & 1].is_closed = true;
        let event = match &connection.parser {
            Parser::Frames(parser) => parser
                .connection()
                .map(|connection| Event::ConnectionClosed(self.servers[&machine], connection)),
            Parser::Http(HttpParser { server, .. }) => Some(match end == id {
                true => Event::ClientLeft { server: *server, connection: id },
                false => Event::ClientDropped { server: *server, connection: id },
            }),
        };
        if connection.directions.iter().all(|direction| direction.is_closed) {
            self.connections.remove(&id);
        }
        event
    }
}

impl Connection {
    fn send(&mut self, side: usize, bytes: &Bytes, now_ms: u64, events: &mut Vec<Event>) {
        let direction = &mut self.directions[side];
        direction.unparsed.extend_from_slice(bytes);
        direction.sent_len += bytes.len();

        let is_from_dialler = side == 0;
        while !direction.unparsed.is_empty() {
            let unparsed = &mut direction.unparsed;
            let len_before = unparsed.len();
            let first = events.len();
            match &mut self.parser {
                Parser::Frames(parser) => parser.parse(unparsed, is_from_dialler, now_ms, events),
                Parser::Http(parser) => parser.parse(unparsed, is_from_dialler, now_ms, events),
            }
            if unparsed.len() == len_before {
                break;
            }

            let end = direction.sent_len - unparsed.len();
            let start = direction.sent_len - len_before;
            direction.unread.extend(events[first..].iter().filter_map(|event| match event {
                Event::FrameSent(frame) => Some((end, Event::FrameReceived(frame.clone()))),
                // A server can respond before it has read the body.
                Event::RequestSent(request) => {
                    Some((start + 1, Event::RequestReceived(request.clone())))
                }
                _ => None,
            }));
        }
    }
}

impl Direction {
    fn read(&mut self, len: usize, now_ms: u64, events: &mut Vec<Event>) {
        self.read_len += len;
        let read_len = self.read_len;
        while let Some((_, event)) = self.unread.pop_front_if(|(needed, _)| *needed <= read_len) {
            if let Event::RequestReceived(request) = &event {
                request.received_ms.get_or_init(|| now_ms);
            }
            events.push(event);
        }
    }
}
