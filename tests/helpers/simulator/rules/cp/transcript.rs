//! Decodes the frames of `cp`, and pairs each response with its request.
//!
//! A server handles a message in the instant in which it reads it, unless an earlier request on the
//! same connection is still in progress. Likewise, it sends a message in the instant in which it
//! decides to, unless it has to dial first.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, OnceLock};

use quorate_api::NodeId;
use quorate_server::internals::net::{HelloReply, LinkReport, Purpose};
use quorate_server::internals::raft::forward::{ForwardResult, decode_requests, decode_results};
use quorate_server::internals::raft::rpc::{decode_request, decode_response};
use quorate_server::internals::raft::{
    AppendResponse, DiskCapacity, ForwardRequest, LogId, RaftRequest, RaftResponse, SmallRequest,
    Vote,
};

use crate::rules::wire::Event;
use crate::rules::wire::frames::{Frame, PeerConnection};
use crate::rules::wire::http::{Request, Response, StreamEvent};

/// The length of a probe's message (protocol T15).
pub const PROBE_LEN: usize = 12 * 1024;
/// The request that has caused a dial is sent within this time after the handshake.
const DIAL_ENDS_WITHIN_MS: u64 = 1_000;

/// A point in time. `order` also distinguishes the events of one step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct EventTime {
    order: u64,
    pub ms: u64,
}

/// A request of Raft.
pub struct Call {
    pub connection: Arc<PeerConnection>,
    pub request: RaftRequest,
    pub len: usize,
    /// The time of the first byte. `sent` is that of the last.
    pub begun_ms: u64,
    pub sent: EventTime,
    /// False if the request may have waited for a dial.
    pub is_prompt: bool,
    pub received_ms: OnceLock<u64>,
}

pub struct Reply {
    pub call: Arc<Call>,
    pub response: RaftResponse,
    pub capacity: Option<DiskCapacity>,
}

/// Some requests of clients that a server passes to its leader together.
pub struct Forward {
    pub connection: Arc<PeerConnection>,
    pub timeout_ms: u64,
    pub requests: Vec<ForwardRequest>,
    pub sent: EventTime,
    pub received: OnceLock<EventTime>,
}

pub struct ForwardResults {
    pub forward: Arc<Forward>,
    pub results: Vec<ForwardResult>,
}

/// Something that one server has sent or received.
#[derive(Clone)]
pub enum Message {
    /// A connection that the server has dialled was accepted.
    Opened(Arc<PeerConnection>),
    /// A connection that the server has dialled was rejected.
    Rejected,
    /// The server has closed a connection, whichever end has dialled it.
    Closed(Arc<PeerConnection>),
    RequestSent(Arc<Call>),
    /// The server has read a request, and has responded to all earlier ones on that connection.
    RequestBegun(Arc<Call>),
    /// A request waits behind others on its connection, with which the server may merge it.
    RequestQueued(Arc<Call>),
    /// The server has read a piece of a snapshot, which has this length and gets no response.
    PieceReceived(Arc<PeerConnection>, usize),
    ResponseSent(Arc<Reply>),
    ResponseReceived(Arc<Reply>),
    ForwardSent(Arc<Forward>),
    ForwardReceived(Arc<Forward>),
    ResultsSent(Arc<ForwardResults>),
    ResultsReceived(Arc<ForwardResults>),
    ReportSent(Arc<PeerConnection>, Arc<LinkReport>),
    ReportReceived(Arc<PeerConnection>, Arc<LinkReport>),
    ProbeEchoed(Arc<PeerConnection>),
    HttpReceived(Arc<Request>),
    /// A response to a client, and the arrival of its request.
    HttpResponded(Arc<Response>, EventTime),
    StreamEventSent(Arc<StreamEvent>),
}

pub fn term_of(vote: Vote) -> u64 {
    vote.leader_id().term
}

pub fn candidate_of(vote: Vote) -> NodeId {
    vote.leader_id().voted_for
}

impl Call {
    /// Returns the vote of the sender.
    pub fn vote(&self) -> Vote {
        match &self.request {
            RaftRequest::Append(append) | RaftRequest::Heartbeat(append, _) => append.vote,
            RaftRequest::Other(SmallRequest::Vote(it) | SmallRequest::PreVote(it)) => it.vote,
            RaftRequest::Other(SmallRequest::Transfer(transfer)) => *transfer.from_leader(),
            RaftRequest::Other(SmallRequest::Snapshot { vote, .. }) => *vote,
            RaftRequest::Piece(_) => unreachable!("a piece is a part of an earlier call"),
        }
    }

    pub fn term(&self) -> u64 {
        term_of(self.vote())
    }

    pub fn committed(&self) -> Option<LogId> {
        match &self.request {
            RaftRequest::Append(append) | RaftRequest::Heartbeat(append, _) => append.leader_commit,
            RaftRequest::Other(_) | RaftRequest::Piece(_) => None,
        }
    }

    pub fn commit_index(&self) -> Option<u64> {
        self.committed().map(|committed| committed.index())
    }

    pub fn has_entries(&self) -> bool {
        matches!(&self.request, RaftRequest::Append(append) if !append.entries.is_empty())
    }

    pub fn is_heartbeat(&self) -> bool {
        matches!(self.request, RaftRequest::Heartbeat(..))
    }

    /// Returns whether this request makes its receiver deny votes (protocol C13 and C14).
    pub fn suppresses_elections(&self) -> bool {
        match &self.request {
            RaftRequest::Append(_) => true,
            RaftRequest::Heartbeat(_, report) => report.has_majority,
            RaftRequest::Other(_) | RaftRequest::Piece(_) => false,
        }
    }
}

impl Reply {
    /// Returns whether the follower accepts the sender of entries or of a heartbeat as its leader.
    pub fn confirms_leader(&self) -> bool {
        matches!(
            self.response,
            RaftResponse::Alive { .. }
                | RaftResponse::Append(AppendResponse::Success | AppendResponse::Conflict(_))
        )
    }

    /// Returns whether the follower accepts the sender of a snapshot as its leader.
    pub fn accepts_snapshot(&self) -> bool {
        let RaftResponse::Snapshot(response) = &self.response else { return false };
        response.vote.leader_id().term == self.call.term()
    }

    pub fn is_granted(&self) -> bool {
        matches!(&self.response, RaftResponse::Vote(response) if response.vote_granted)
    }

    /// Returns for how long the follower says that its disk has been busy.
    pub fn stall_ms(&self) -> u64 {
        if let RaftResponse::Alive { stall_ms } = self.response { stall_ms } else { 0 }
    }
}

#[derive(Default)]
pub struct Transcript {
    now: EventTime,
    connections: BTreeMap<usize, Conversation>,
    /// The arrivals of the clients' requests that have no response yet.
    arrivals: BTreeMap<(usize, usize), EventTime>,
}

/// The messages of one connection.
#[derive(Default)]
struct Conversation {
    opened: EventTime,
    /// For each frame on its way to the dialler and to the listener, the message that it will be.
    unread: [VecDeque<Option<Message>>; 2],
    /// The calls and the forwarded requests without a response.
    calls: VecDeque<Arc<Call>>,
    forwards: BTreeMap<u64, Arc<Forward>>,
    closed_ends: u8,
}

impl Transcript {
    /// Returns the messages that an event amounts to, each with the server at which it happens.
    pub fn follow(&mut self, event: &Event, now_ms: u64) -> Vec<(NodeId, Message)> {
        let now = EventTime { order: self.now.order + 1, ms: now_ms };
        self.now = now;

        let message = match event {
            Event::FrameSent(frame) => {
                let conversation = self.connections.get_mut(&frame.connection.id);
                return conversation.map_or(Vec::new(), |it| it.send(frame, now));
            }
            Event::FrameReceived(frame) => {
                let conversation = self.connections.get_mut(&frame.connection.id);
                conversation.and_then(|it| Some((frame.to, it.receive(frame, now)?)))
            }
            Event::Handshake(handshake) => {
                let is_accepted = matches!(handshake.reply, HelloReply::Accepted { .. });
                if is_accepted {
                    self.open(&handshake.connection)
                } else {
                    Some((handshake.connection.dialler, Message::Rejected))
                }
            }
            Event::ConnectionClosed(server, connection) => self.close(*server, connection),
            Event::RequestReceived(request) => {
                self.arrivals.insert(request.id, now);
                Some((request.server, Message::HttpReceived(request.clone())))
            }
            Event::ResponseSent(response) => {
                let Request { id, server, .. } = *response.request;
                let arrival = self.arrivals.remove(&id);
                arrival.map(|at| (server, Message::HttpResponded(response.clone(), at)))
            }
            Event::StreamEventSent(event) => {
                Some((event.response.request.server, Message::StreamEventSent(event.clone())))
            }
            _ => None,
        };
        message.map_or(Vec::new(), |message| vec![message])
    }

    fn open(&mut self, connection: &Arc<PeerConnection>) -> Option<(NodeId, Message)> {
        use Purpose::{Election, Forward, Heartbeat, Probe, Replication, Snapshot};
        let purposes = [Election, Forward, Heartbeat, Probe, Replication, Snapshot];
        if !purposes.contains(&connection.hello.purpose) {
            return None;
        }
        self.connections
            .insert(connection.id, Conversation { opened: self.now, ..Conversation::default() });
        Some((connection.dialler, Message::Opened(connection.clone())))
    }

    fn close(
        &mut self,
        server: NodeId,
        connection: &Arc<PeerConnection>,
    ) -> Option<(NodeId, Message)> {
        let conversation = self.connections.get_mut(&connection.id)?;
        conversation.closed_ends += 1;
        if conversation.closed_ends == 2 {
            self.connections.remove(&connection.id);
        }
        Some((server, Message::Closed(connection.clone())))
    }
}

impl Conversation {
    fn send(&mut self, frame: &Frame, now: EventTime) -> Vec<(NodeId, Message)> {
        let (sent, received) = match (frame.connection.hello.purpose, frame.is_from_dialler) {
            (Purpose::Probe, _) => Self::probe(frame),
            (Purpose::Forward, true) => self.forward(frame, now).unzip(),
            (Purpose::Forward, false) => self.results(frame).unzip(),
            (_, true) => self.request(frame, now),
            (_, false) => self.response(frame).unzip(),
        };
        self.unread[usize::from(frame.is_from_dialler)].push_back(received);

        let Some(sent) = sent else { return Vec::new() };
        let mut messages = vec![(frame.from, sent)];
        if !frame.is_from_dialler
            && let Some(next) = self.calls.front()
            && next.received_ms.get().is_some()
        {
            messages.push((frame.from, Message::RequestBegun(next.clone())));
        }
        messages
    }

    fn receive(&mut self, frame: &Frame, now: EventTime) -> Option<Message> {
        let message = self.unread[usize::from(frame.is_from_dialler)].pop_front()??;
        match &message {
            Message::RequestBegun(call) => {
                call.received_ms.get_or_init(|| now.ms);
                if !Arc::ptr_eq(self.calls.front()?, call) {
                    return Some(Message::RequestQueued(call.clone()));
                }
            }
            Message::ForwardReceived(forward) => _ = forward.received.get_or_init(|| now),
            _ => {}
        }
        Some(message)
    }

    fn request(&mut self, frame: &Frame, now: EventTime) -> (Option<Message>, Option<Message>) {
        let request = decode_request(frame.payload.clone()).expect("a server sends a request");
        if matches!(request, RaftRequest::Piece(_)) {
            let piece = Message::PieceReceived(frame.connection.clone(), frame.payload.len());
            return (None, Some(piece));
        }
        let call = Arc::new(Call {
            connection: frame.connection.clone(),
            request,
            len: frame.payload.len(),
            begun_ms: frame.begun_ms,
            sent: now,
            is_prompt: now.ms > self.opened.ms + DIAL_ENDS_WITHIN_MS,
            received_ms: OnceLock::new(),
        });
        self.calls.push_back(call.clone());
        (Some(Message::RequestSent(call.clone())), Some(Message::RequestBegun(call)))
    }

    fn response(&mut self, frame: &Frame) -> Option<(Message, Message)> {
        // Each piece of a rejected snapshot gets a response.
        let call = self.calls.pop_front()?;
        let reply = Arc::new(match decode_response(&frame.payload).expect("it is a response") {
            RaftResponse::WithCapacity(capacity, response) => {
                Reply { call, response: *response, capacity: Some(capacity) }
            }
            response => Reply { call, response, capacity: None },
        });
        Some((Message::ResponseSent(reply.clone()), Message::ResponseReceived(reply)))
    }

    fn forward(&mut self, frame: &Frame, sent: EventTime) -> Option<(Message, Message)> {
        let (id, bytes) = frame.payload.split_first_chunk()?;
        let (timeout_ms, requests, _) = decode_requests(bytes)?;
        let connection = frame.connection.clone();
        let received = OnceLock::new();
        let forward = Arc::new(Forward { connection, timeout_ms, requests, sent, received });
        self.forwards.insert(u64::from_le_bytes(*id), forward.clone());
        Some((Message::ForwardSent(forward.clone()), Message::ForwardReceived(forward)))
    }

    fn results(&mut self, frame: &Frame) -> Option<(Message, Message)> {
        let (id, bytes) = frame.payload.split_first_chunk()?;
        let forward = self.forwards.remove(&u64::from_le_bytes(*id))?;
        let results = Arc::new(ForwardResults { forward, results: decode_results(bytes)? });
        Some((Message::ResultsSent(results.clone()), Message::ResultsReceived(results)))
    }

    fn probe(frame: &Frame) -> (Option<Message>, Option<Message>) {
        let connection = &frame.connection;
        if frame.payload.len() >= PROBE_LEN {
            let echo = Message::ProbeEchoed(connection.clone());
            return (None, (!frame.is_from_dialler).then_some(echo));
        }
        let Ok(report) = postcard::from_bytes(&frame.payload).map(Arc::new) else {
            return (None, None);
        };
        let sent = Message::ReportSent(connection.clone(), Arc::clone(&report));
        (Some(sent), Some(Message::ReportReceived(connection.clone(), report)))
    }
}
