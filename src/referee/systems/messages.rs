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
use crate::run::history::FailureCause;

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

/// The requests of all clients that await a response. Any node may respond, because a follower may
/// forward a request to the leader, which responds to the client directly.
#[derive(Default)]
pub struct PendingRequests {
    clients: AtomicU64,
    /// The last `msg_id`. No two clients use the same one.
    last_id: AtomicU64,
    waiting: Mutex<HashMap<u64, oneshot::Sender<(Value, OutputLine)>>>,
}

impl PendingRequests {
    /// Returns a new client of the node with this name.
    pub fn client(self: &Arc<Self>, node: String, program: &Arc<Program>) -> MessageClient {
        let name = format!("c{}", self.clients.fetch_add(1, Ordering::Relaxed));
        MessageClient { name, node, program: program.clone(), requests: self.clone() }
    }

    /// Delivers a response to its client. Late and duplicate responses are dropped.
    pub fn respond(&self, message: &Envelope, line: OutputLine) {
        let body: Value = serde_json::from_str(message.body.get()).unwrap_or_default();
        let was_sent = |id: &u64| (1..=self.last_id.load(Ordering::Relaxed)).contains(id);
        let Some(id) = body["in_reply_to"].as_u64().filter(was_sent) else {
            return line.reject(
                "does not match any request. Copy the request's msg_id to in_reply_to in the body:",
            );
        };
        if let Some(client) = lock(&self.waiting).remove(&id) {
            let _ = client.send((body, line));
        }
    }
}

/// A client of one node. It never retries a request.
pub struct MessageClient {
    name: String,
    node: String,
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
        let id = self.requests.last_id.fetch_add(1, Ordering::Relaxed) + 1;
        body["msg_id"] = id.into();
        let (sender, result) = oneshot::channel();
        lock(&self.requests.waiting).insert(id, sender);
        let result = match Envelope::new(self.name.clone(), self.node.clone(), &body)
            .send_to(&self.program)
        {
            true => timeout_at(deadline, result)
                .await
                .ok()
                .and_then(Result::ok)
                .ok_or(RequestError::TimedOut),
            false => Err(RequestError::NotSent),
        };
        lock(&self.requests.waiting).remove(&id);
        let (result, line) = result?;
        let expected = format!("{}_ok", body["type"].as_str().unwrap_or_default());
        let read = match (result["type"].as_str(), result["code"].as_u64()) {
            (Some("error"), Some(code)) => {
                let text = shorten(result["text"].as_str().unwrap_or("no text"));
                return Err(RequestError::Responded { code, text });
            }
            (Some("error"), None) => Err("an error needs a number as its `code`".to_owned()),
            (Some(kind), _) if kind == expected => serde_path_to_error::deserialize(result)
                .map_err(|error| error.to_string())
                .and_then(check),
            (Some(kind), _)
                if [kind, &expected].iter().all(|kind| LIN_KV_RESPONSES.contains(kind)) =>
            {
                return Err(RequestError::Mismatched(kind.to_owned()));
            }
            _ => Err(format!("its `type` has to be {expected} or error")),
        };
        read.map_err(|error| {
            line.reject(format!("is an invalid response to {body}: {}:", shorten(&error)));
            RequestError::Rejected
        })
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
