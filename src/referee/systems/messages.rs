//! Maelstrom's messages, which adapters speak too: one JSON object on each line, with `src`, `dest`
//! and `body`. The format and the error codes are those of Maelstrom's `doc/protocol.md`.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};
use serde_json::value::{RawValue, to_raw_value};
use serde_json::{Value, json};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::calls::CallError;
use super::lock;
use super::program::{OutputLine, Program, shorten};
use crate::shared::history::FailureCause;

const TIMEOUT: u64 = 0;
pub const NOT_SUPPORTED: u64 = 10;
pub const NO_SUCH_KEY: u64 = 20;
pub const OTHER_VALUE: u64 = 22;
/// The error codes that mean that a request has no effect, now or later.
const DEFINITE: [u64; 9] = [1, NOT_SUPPORTED, 11, 12, 14, NO_SUCH_KEY, 21, OTHER_VALUE, 30];
const LIN_KV_RESPONSES: [&str; 3] = ["read_ok", "write_ok", "cas_ok"];
/// Timeout of requests that a program can handle without other nodes.
pub const SETUP_TIMEOUT: Duration = Duration::from_secs(10);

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

    /// Reads a line, or rejects it.
    pub fn parse(line: &OutputLine) -> Option<Self> {
        let advice = "Print only JSON with src, dest and body on standard output, and everything \
            else on standard error";
        let reject = |reason: serde_json::Error| {
            let reason = reason.to_string().replace(" at line 1 ", " at ");
            line.reject(format!("is not a valid message ({reason}). {advice}:"));
        };
        serde_json::from_str(&line.text).map_err(reject).ok()
    }

    /// Queues the message for a program. Returns false if it will never be delivered.
    pub fn send_to(&mut self, program: &Program) -> bool {
        static SENT: AtomicU64 = AtomicU64::new(0);
        self.id = SENT.fetch_add(1, Ordering::Relaxed);
        program.send(serde_json::to_string(&self).expect("a message is JSON"))
    }
}

/// Why a request has no result.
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
    Rejected,
}

impl From<RequestError> for CallError {
    fn from(error: RequestError) -> Self {
        match error {
            RequestError::NotSent => Self::NotApplied(FailureCause::Rejected.with(error)),
            RequestError::Responded { code, .. } if DEFINITE.contains(&code) => {
                Self::NotApplied(FailureCause::Rejected.with(error))
            }
            RequestError::Responded { code: TIMEOUT, .. } | RequestError::TimedOut => {
                Self::Unknown(FailureCause::NoResponse.with(error))
            }
            RequestError::Mismatched(_) => Self::Unknown(FailureCause::Mismatch.with(error)),
            RequestError::Responded { .. } | RequestError::Rejected => {
                Self::Unknown(FailureCause::Rejected.with(error))
            }
        }
    }
}

/// The last `msg_id` of a client, or of several clients that number their requests together.
pub type LastMessageId = Arc<AtomicU64>;

/// The requests of all clients that have had no response. Any node may respond, because a follower
/// may forward a request to the leader, which responds to the client directly.
///
/// A request stays here after its timeout, so that a late response is still checked. A deposed
/// leader often sends its wrong responses only when the partition has healed.
#[derive(Default)]
pub struct PendingRequests {
    clients: Mutex<HashMap<String, LastMessageId>>,
    /// Keyed by the client's name and the `msg_id`.
    waiting: Mutex<HashMap<(String, u64), SentRequest>>,
    late_mismatches: Mutex<Vec<String>>,
}

struct SentRequest {
    body: Value,
    client: oneshot::Sender<(Result<Value, RequestError>, OutputLine)>,
}

impl PendingRequests {
    /// Returns a new client of the node with this name.
    pub fn client(
        self: &Arc<Self>,
        node: String,
        program: &Arc<Program>,
        last_id: LastMessageId,
    ) -> MessageClient {
        let mut clients = lock(&self.clients);
        let name = format!("c{}", clients.len());
        clients.insert(name.clone(), last_id.clone());
        MessageClient { name, node, last_id, program: program.clone(), requests: self.clone() }
    }

    /// Checks the type of a response, and delivers the response to the client in its `dest`.
    pub fn respond(&self, message: &Envelope, line: OutputLine) {
        let Envelope { src, dest, .. } = message;
        let body: Value = serde_json::from_str(message.body.get()).unwrap_or_default();
        let last_id = lock(&self.clients).get(dest).map_or(0, |id| id.load(Ordering::Relaxed));
        let Some(id) = body["in_reply_to"].as_u64().filter(|id| (1..=last_id).contains(id)) else {
            return line.reject(
                "does not match any request. Copy the request's src to dest, and its msg_id to \
                 in_reply_to in the body:",
            );
        };

        // As in Maelstrom, only the first response to a request counts.
        let Some(request) = lock(&self.waiting).remove(&(dest.clone(), id)) else { return };
        let result = check_type(&request.body, body, &line);

        // A client that has timed out can no longer record the mismatch.
        if let Err((Err(RequestError::Mismatched(kind)), _)) = request.client.send((result, line)) {
            let mismatch =
                format!("{} responded with {kind} to {} of {dest}", shorten(src), request.body);
            lock(&self.late_mismatches).push(mismatch);
        }
    }

    /// Describes the late responses of a wrong type that have arrived since the last call.
    pub fn take_late_mismatches(&self) -> Vec<String> {
        std::mem::take(&mut lock(&self.late_mismatches))
    }
}

/// Returns the body of a response if it is the kind of success that the request can have.
fn check_type(request: &Value, response: Value, line: &OutputLine) -> Result<Value, RequestError> {
    let expected = format!("{}_ok", request["type"].as_str().unwrap_or_default());
    let is_of_lin_kv = |kind: &str| LIN_KV_RESPONSES.contains(&kind);
    match (response["type"].as_str(), response["code"].as_u64()) {
        (Some(kind), _) if kind == expected => Ok(response),
        (Some(kind), _) if is_of_lin_kv(kind) && is_of_lin_kv(&expected) => {
            Err(RequestError::Mismatched(kind.to_owned()))
        }
        (Some("error"), Some(code)) => {
            let text = shorten(response["text"].as_str().unwrap_or("no text"));
            Err(RequestError::Responded { code, text })
        }
        (Some("error"), None) => {
            Err(reject(request, line, "an error needs a number as its `code`"))
        }
        _ => Err(reject(request, line, &format!("its `type` has to be {expected} or error"))),
    }
}

/// Ends the run because of a malformed response.
fn reject(request: &Value, response: &OutputLine, reason: &str) -> RequestError {
    response.reject(format!("is an invalid response to {request}: {}:", shorten(reason)));
    RequestError::Rejected
}

/// A client of one node. It never retries a request.
pub struct MessageClient {
    name: String,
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
        self.request_and(body, deadline, Ok).await
    }

    /// Like [`request`](Self::request), but also validates the response with `check`.
    pub async fn request_and<T: DeserializeOwned, U>(
        &self,
        mut body: Value,
        deadline: Instant,
        check: impl FnOnce(T) -> Result<U, String>,
    ) -> Result<U, RequestError> {
        let id = self.last_id.fetch_add(1, Ordering::Relaxed) + 1;
        body["msg_id"] = id.into();
        let key = (self.name.clone(), id);
        let (client, response) = oneshot::channel();
        let request = SentRequest { body: body.clone(), client };
        lock(&self.requests.waiting).insert(key.clone(), request);

        if !Envelope::new(self.name.clone(), self.node.clone(), &body).send_to(&self.program) {
            lock(&self.requests.waiting).remove(&key);
            return Err(RequestError::NotSent);
        }
        let Ok(Ok((result, line))) = timeout_at(deadline, response).await else {
            return Err(RequestError::TimedOut);
        };

        let parsed = serde_path_to_error::deserialize(result?).map_err(|error| error.to_string());
        parsed.and_then(check).map_err(|reason| reject(&body, &line, &reason))
    }

    /// Sends the first request, which tells a node its name and those of all nodes.
    pub async fn init(&self, names: Vec<String>, limit: Duration) -> anyhow::Result<()> {
        self.require(json!({"type": "init", "node_id": self.node, "node_ids": names}), limit).await
    }

    /// Sends a request without which the run cannot begin.
    pub async fn require(&self, body: Value, limit: Duration) -> anyhow::Result<()> {
        let kind = body["type"].clone();
        let Err(error) = self.request::<IgnoredAny>(body, Instant::now() + limit).await else {
            return Ok(());
        };
        self.program.check()?;
        let advice = match self.program.is_built_in {
            true => {
                "The machine may be overloaded: try again when it is idle, or with fewer --nodes"
            }
            false => "Print a response, end the line, and flush standard output",
        };
        Err(self.program.error(match error {
            RequestError::TimedOut => {
                format!("it did not respond to {kind} within {} s. {advice}", limit.as_secs())
            }
            error => format!("{kind} failed with {error}"),
        }))
    }
}
