//! Requests to user-supplied programs, in the protocol of Jepsen's Maelstrom (`doc/protocol.md`).
//! Both Maelstrom nodes and adapters, which translate for a real server, speak this protocol.
//!
//! A message is one line of JSON on the program's standard input or output:
//!
//! ```text
//! {"id":7,"src":"c0","dest":"n1","body":{"type":"read","key":1,"msg_id":3}}
//! {"src":"n1","dest":"c0","body":{"type":"read_ok","value":5,"in_reply_to":3}}
//! ```
//!
//! A [`MessageClient`] adds its request to [`PendingRequests`], sends it, and waits. The task that
//! reads the program's output passes each response to [`PendingRequests::respond`], which finds the
//! request by `dest` and `in_reply_to`, and wakes the client.
//!
//! An error response is a normal result. A malformed line is a bug in the program, and aborts the
//! run with advice for its author ([`OutputLine::reject`]).

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};
use serde_json::value::{RawValue, to_raw_value};
use serde_json::{Value, json};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::calls::CallError;
use super::program::{OutputLine, Program, shorten};
use crate::shared::history::FailureCause;

// Maelstrom's error codes.
const TIMEOUT: u64 = 0;
const NODE_NOT_FOUND: u64 = 1;
pub const NOT_SUPPORTED: u64 = 10;
const TEMPORARILY_UNAVAILABLE: u64 = 11;
const MALFORMED_REQUEST: u64 = 12;
const ABORT: u64 = 14;
pub const NO_SUCH_KEY: u64 = 20;
const KEY_EXISTS: u64 = 21;
/// A compare-and-set has found a value other than the expected one.
pub const OTHER_VALUE: u64 = 22;
const TRANSACTION_CONFLICT: u64 = 30;

/// The error codes that mean that a request has no effect, now or later.
const DEFINITE_ERRORS: [u64; 9] = [
    NODE_NOT_FOUND,
    NOT_SUPPORTED,
    TEMPORARILY_UNAVAILABLE,
    MALFORMED_REQUEST,
    ABORT,
    NO_SUCH_KEY,
    KEY_EXISTS,
    OTHER_VALUE,
    TRANSACTION_CONFLICT,
];
/// The types of successful responses in `lin-kv`, Maelstrom's workload of linearizable registers.
const LIN_KV_RESPONSES: [&str; 3] = ["read_ok", "write_ok", "cas_ok"];
/// Timeout of requests that a program can handle without other nodes.
pub const SETUP_TIMEOUT: Duration = Duration::from_secs(10);

/// One message. Its body is not parsed, because a message between nodes is only passed on.
#[derive(Deserialize, Serialize)]
pub struct Envelope {
    /// Maelstrom numbers all messages, and some nodes insist on the field.
    #[serde(skip_deserializing)]
    id: u64,
    pub src: String,
    pub dest: String,
    pub body: Box<RawValue>,
}

impl Envelope {
    pub fn new(src: String, dest: String, body: &Value) -> Self {
        Self { id: 0, src, dest, body: to_raw_value(body).expect("a value is JSON") }
    }

    /// Parses a line of output. If it is not a message, aborts the run and returns `None`.
    pub fn parse(line: &OutputLine) -> Option<Self> {
        let error = match serde_json::from_str(&line.text) {
            Ok(message) => return Some(message),
            Err(error) => error,
        };

        // The parser has seen only this line, so its line number would be misleading.
        let reason = error.to_string().replace(" at line 1 ", " at ");
        let advice = "Print only JSON with src, dest and body on standard output, and everything \
            else on standard error";
        line.reject(format!("is not a valid message ({reason}). {advice}:"));
        None
    }

    /// Numbers the message, and queues it for a program. Returns false if it will never be
    /// delivered.
    pub fn send_to(&mut self, program: &Program) -> bool {
        static SENT: AtomicU64 = AtomicU64::new(0);
        self.id = SENT.fetch_add(1, Ordering::Relaxed);
        program.send(serde_json::to_string(&self).expect("a message is JSON"))
    }
}

/// The reason why a request has no result.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    #[error("error {code}: {text}")]
    Responded { code: u64, text: String },
    #[error("timed out")]
    TimedOut,
    #[error("the node is down")]
    NotSent,
    /// The response is well formed, but belongs to another type of request. A Raft leader sends
    /// such a response if it overlooks that the request's log entry was replaced.
    #[error("the response was {0}")]
    Mismatched(String),
    /// The response was malformed, so the run is aborted.
    #[error("an invalid response")]
    Malformed,
}

impl From<RequestError> for CallError {
    fn from(error: RequestError) -> Self {
        match error {
            RequestError::NotSent => Self::NotApplied(FailureCause::Rejected.with(error)),
            RequestError::Responded { code, .. } if DEFINITE_ERRORS.contains(&code) => {
                Self::NotApplied(FailureCause::Rejected.with(error))
            }
            RequestError::Responded { code: TIMEOUT, .. } | RequestError::TimedOut => {
                Self::Unknown(FailureCause::NoResponse.with(error))
            }
            RequestError::Mismatched(_) => Self::Unknown(FailureCause::Mismatch.with(error)),
            RequestError::Responded { .. } | RequestError::Malformed => {
                Self::Unknown(FailureCause::Rejected.with(error))
            }
        }
    }
}

/// The last `msg_id` of a client, or of several clients that number their requests together.
pub type LastMessageId = Arc<AtomicU64>;

/// A client of one node. It never retries a request.
pub struct MessageClient {
    /// The client's name in messages, such as `c0`.
    name: String,
    /// The node's name in messages, such as `n1`.
    node: String,
    last_id: LastMessageId,
    pub program: Arc<Program>,
    requests: Arc<PendingRequests>,
}

impl MessageClient {
    /// Sends a request with this body, and parses the body of the response.
    pub async fn request<T: DeserializeOwned>(
        &self,
        body: Value,
        deadline: Instant,
    ) -> Result<T, RequestError> {
        self.request_and_convert(body, deadline, Ok).await
    }

    /// Sends a request like [`request`](Self::request), and converts the parsed response with
    /// `convert`. If either step fails, the response is malformed, and the run is aborted.
    pub async fn request_and_convert<T: DeserializeOwned, U>(
        &self,
        mut body: Value,
        deadline: Instant,
        convert: impl FnOnce(T) -> Result<U, String>,
    ) -> Result<U, RequestError> {
        let msg_id = self.last_id.fetch_add(1, Ordering::Relaxed) + 1;
        body["msg_id"] = msg_id.into();

        // The request must be pending before it is sent, or a quick response would not find it.
        let key = RequestKey { client: self.name.clone(), msg_id };
        let (respond_to, response) = oneshot::channel();
        let request = SentRequest { body: body.clone(), respond_to };
        self.requests.waiting.lock().insert(key.clone(), request);

        let is_sent =
            Envelope::new(self.name.clone(), self.node.clone(), &body).send_to(&self.program);
        if !is_sent {
            self.requests.waiting.lock().remove(&key);
            return Err(RequestError::NotSent);
        }

        let Ok(Ok(Response { result, line })) = timeout_at(deadline, response).await else {
            return Err(RequestError::TimedOut);
        };
        match serde_path_to_error::deserialize(result?) {
            Ok(parsed) => convert(parsed).map_err(|reason| reject(&body, &line, &reason)),
            Err(error) => Err(reject(&body, &line, &error.to_string())),
        }
    }

    /// Sends the first request, which tells a node its name and those of all nodes.
    pub async fn init(&self, names: Vec<String>, limit: Duration) -> anyhow::Result<()> {
        self.require(json!({"type": "init", "node_id": self.node, "node_ids": names}), limit).await
    }

    /// Sends a request without which the run cannot begin. The error is written for the user.
    pub async fn require(&self, body: Value, limit: Duration) -> anyhow::Result<()> {
        let kind = body["type"].clone();
        let Err(error) = self.request::<IgnoredAny>(body, Instant::now() + limit).await else {
            return Ok(());
        };

        // A crash or a malformed line explains the failure better than the request's own error.
        self.program.check()?;

        let advice = if self.program.is_built_in {
            "The machine may be overloaded: try again when it is idle, or with fewer --nodes"
        } else {
            "Print a response, end the line, and flush standard output"
        };
        let reason = match error {
            RequestError::TimedOut => {
                format!("it did not respond to {kind} within {} s. {advice}", limit.as_secs())
            }
            error => format!("{kind} failed with {error}"),
        };
        Err(self.program.error(reason))
    }
}

/// The requests of all clients that have had no response. Any node may respond, because a follower
/// may forward a request to the leader, which responds to the client directly.
///
/// A request stays here after its timeout, so that a late response is still checked. A deposed
/// leader often sends its wrong responses only when the partition has healed.
#[derive(Default)]
pub struct PendingRequests {
    /// All clients by name. None is ever removed, so their number gives an unused name.
    clients: Mutex<HashMap<String, LastMessageId>>,
    waiting: Mutex<HashMap<RequestKey, SentRequest>>,
    /// Descriptions of the mismatched responses that arrived after their timeout.
    late_mismatches: Mutex<Vec<String>>,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct RequestKey {
    client: String,
    msg_id: u64,
}

struct SentRequest {
    body: Value,
    respond_to: oneshot::Sender<Response>,
}

/// A response on its way to the waiting client.
struct Response {
    /// The body, if its type is the one that the request expects.
    result: Result<Value, RequestError>,
    /// The line to quote if the client finds the body malformed.
    line: OutputLine,
}

impl PendingRequests {
    /// Returns a new client of the node with this name.
    pub fn client(
        self: &Arc<Self>,
        node: String,
        program: &Arc<Program>,
        last_id: LastMessageId,
    ) -> MessageClient {
        let mut clients = self.clients.lock();
        let name = format!("c{}", clients.len());
        clients.insert(name.clone(), last_id.clone());
        MessageClient { name, node, last_id, program: program.clone(), requests: self.clone() }
    }

    /// Checks the type of a response, and delivers the response to the client in its `dest`.
    pub fn respond(&self, message: &Envelope, line: OutputLine) {
        let Envelope { src, dest, .. } = message;
        let body: Value = serde_json::from_str(message.body.get()).unwrap_or_default();

        let Some(key) = self.request_of(dest, &body) else {
            line.reject(
                "does not match any request. Copy the request's src to dest, and its msg_id to \
                 in_reply_to in the body:",
            );
            return;
        };

        // As in Maelstrom, only the first response to a request counts.
        let Some(request) = self.waiting.lock().remove(&key) else { return };
        let result = check_type(&request.body, body, &line);

        // A client that has timed out can no longer record a mismatch, so it is kept here.
        if let Err(undelivered) = request.respond_to.send(Response { result, line })
            && let Err(RequestError::Mismatched(kind)) = undelivered.result
        {
            let mismatch =
                format!("{} responded with {kind} to {} of {dest}", shorten(src), request.body);
            self.late_mismatches.lock().push(mismatch);
        }
    }

    /// Returns the request that a response refers to, or `None` if there is no such client, or if
    /// its `msg_id` has not got that far.
    fn request_of(&self, client: &str, response: &Value) -> Option<RequestKey> {
        let last_id = self.clients.lock().get(client)?.load(Ordering::Relaxed);
        let msg_id = response["in_reply_to"].as_u64()?;
        if !(1..=last_id).contains(&msg_id) {
            return None;
        }
        Some(RequestKey { client: client.to_owned(), msg_id })
    }

    /// Describes the late responses of a wrong type that have arrived since the last call.
    pub fn take_late_mismatches(&self) -> Vec<String> {
        std::mem::take(&mut self.late_mismatches.lock())
    }
}

/// Returns the body of a response if its type is the request's type with `_ok` appended. Aborts the
/// run unless the response is that, a valid error, or a [mismatch](RequestError::Mismatched).
fn check_type(request: &Value, response: Value, line: &OutputLine) -> Result<Value, RequestError> {
    let expected = format!("{}_ok", request["type"].as_str().unwrap_or_default());
    let expects_lin_kv = LIN_KV_RESPONSES.contains(&expected.as_str());

    match response["type"].as_str() {
        Some(kind) if kind == expected => Ok(response),
        Some(kind) if expects_lin_kv && LIN_KV_RESPONSES.contains(&kind) => {
            Err(RequestError::Mismatched(kind.to_owned()))
        }
        Some("error") => {
            let Some(code) = response["code"].as_u64() else {
                return Err(reject(request, line, "an error needs a number as its `code`"));
            };
            let text = shorten(response["text"].as_str().unwrap_or("no text"));
            Err(RequestError::Responded { code, text })
        }
        _ => Err(reject(request, line, &format!("its `type` has to be {expected} or error"))),
    }
}

/// Aborts the run because of a malformed response.
fn reject(request: &Value, response: &OutputLine, reason: &str) -> RequestError {
    response.reject(format!("is an invalid response to {request}: {}:", shorten(reason)));
    RequestError::Malformed
}
