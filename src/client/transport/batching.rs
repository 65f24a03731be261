//! Lets the concurrent attempts at one server share requests (protocol H13).
//!
//! This happens at the lowest level: an attempt hands in its encoded request, and gets the response
//! that it would have got alone. Failover, retries and epochs therefore know nothing of batches. To
//! them, the wait for a batch is a delay in the network.
//!
//! Attempts that may share a request use the same queue. While a queue has fewer than two requests
//! in flight, an attempt is sent immediately and unchanged. Otherwise it joins the queue's next
//! batch, which is sent as soon as any of those requests ends. For example, 20 concurrent lookups
//! become two `GET`s and one `POST /lookup`.
//!
//! Each batch has a task of its own, so that a cancelled caller does not cancel the others.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use hyper::Method;
use hyper::header::{HeaderName, IF_MATCH, IF_NONE_MATCH};
use parking_lot::Mutex;
use quorate_api::{Action, Code, FailureOutcome, Guard, GuardBody, Mode, Name, Query, batch, read};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout, timeout_at};

use super::access::AccessToken;
use super::connection::Response;
use super::options::{CallOptions, deadline_in};
use super::request::{self, EPOCH, PreparedRequest};
use crate::error::{Cause, CommandError};

/// The number of requests in a queue from which attempts are batched. With only one, two callers
/// would take turns, and each would wait twice as long as without batches.
const SINGLE_REQUESTS_MAX: usize = 2;
/// The longest time that a batch waits for the requests before it, which may be slow or lost.
const WAIT_MAX: Duration = Duration::from_millis(5);
/// Maximum number of attempts in a batch. A server treats a longer lookup as bulk work.
const BATCH_LEN_MAX: usize = 32;
/// Maximum bytes of a batch's items. With its path and overhead, a server still counts it as a
/// small command, which does not wait behind the client's bulk work (protocol M6, M7).
const BATCH_BYTES_MAX: usize = 1_920;
/// Maximum bytes of a request that may be batched.
const REQUEST_BYTES_MAX: usize = 1_024;
/// An attempt with less time than this cannot afford to wait for a batch.
const TIMEOUT_MIN: Duration = Duration::from_millis(100);
/// Timeouts that round to the same multiple of this many milliseconds count as equal.
const TIMEOUT_STEP_MS: u128 = 10;
/// A batch times out this long before its earliest attempt does, because only the batch's task
/// knows whether anything was sent.
const DEADLINE_MARGIN: Duration = Duration::from_millis(2);

/// What an attempt asks for, if it may share a request.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Batchable<'a> {
    /// A write of a name or member in `cp`.
    Write(&'a Action),
    /// A guarded batch of one such write. Writes with the same guards become one transaction.
    Guarded(&'a [Guard], &'a Action),
    Lookup(Mode, &'a Name),
    /// A `GET /livez`, whose response serves any number of attempts.
    Probe,
}

impl<'a> Batchable<'a> {
    pub fn write(mode: Mode, action: &'a Action) -> Option<Self> {
        // In `ap`, a batch neither reserves a name (protocol A16) nor waits for a new lease.
        let is_batchable = mode == Mode::Cp && written_key(action).is_some();
        is_batchable.then_some(Self::Write(action))
    }

    pub fn guarded(mode: Mode, guards: &'a [Guard], actions: &'a [Action]) -> Option<Self> {
        // A transaction checks its guards only once, so none of its writes may change their result.
        let [action] = actions else { return None };
        let [written, _] = written_key(action)?;
        let is_unaffected = |guard: &Guard| guard.name().is_some_and(|it| it.as_str() != written);
        let is_batchable = mode == Mode::Cp && guards.iter().all(is_unaffected);
        is_batchable.then_some(Self::Guarded(guards, action))
    }

    pub fn query(mode: Mode, query: &'a Query) -> Option<Self> {
        match query {
            Query::Whereis { name, token: None } => Some(Self::Lookup(mode, name)),
            _ => None,
        }
    }

    /// Returns this attempt's item in the body of a batch.
    fn item(self) -> String {
        match self {
            Self::Write(action) | Self::Guarded(_, action) => {
                Box::<str>::from(batch::command(action).expect("it is no lease command")).into()
            }
            Self::Lookup(_, name) => serde_json::to_string(name.as_str()).expect("a name is text"),
            Self::Probe => String::new(),
        }
    }
}

/// Returns the name, or the group and the member, that an action writes.
fn written_key(action: &Action) -> Option<[&str; 2]> {
    match action {
        Action::Register { name, .. } | Action::Unregister { name, .. } => {
            Some([name.as_str(), ""])
        }
        Action::Join { group, member, .. } | Action::Leave { group, member, .. } => {
            Some([group.as_str(), member.as_str()])
        }
        Action::CreateLease { .. } | Action::RevokeLease { .. } => None,
    }
}

/// Everything that the attempts of a queue have in common, and that applies to a whole batch.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct QueueKey {
    /// The access token that replaces the client's own.
    token: Option<AccessToken>,
    route: BatchRoute,
    /// The timeout, in multiples of [`TIMEOUT_STEP_MS`].
    timeout_steps: u128,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum BatchRoute {
    /// `epoch` is the header with which each attempt began. A batch must never take a later one, or
    /// it could apply a write that its caller has abandoned (protocol C6).
    Write {
        epoch: Option<String>,
        /// The parameter that makes the writes edits, or an empty text.
        edit: String,
        /// The field `guards`, if the writes are guarded.
        guards: Option<String>,
    },
    /// `parameters` and `headers` are those of the single lookups, without the timeout.
    Lookup {
        mode: Mode,
        parameters: String,
        headers: Vec<(HeaderName, String)>,
    },
    Probe,
}

impl QueueKey {
    /// Returns the queue of a request, or `None` if the request has to be sent alone.
    fn of(
        batchable: Batchable,
        request: &PreparedRequest,
        token: Option<&AccessToken>,
        timeout: Duration,
    ) -> Option<Self> {
        if timeout < TIMEOUT_MIN || request.path.len() + request.body.len() > REQUEST_BYTES_MAX {
            return None;
        }

        let (_, parameters) = request::split_at_timeout(&request.path);
        let route = match batchable {
            Batchable::Lookup(mode, _) => BatchRoute::Lookup {
                mode,
                parameters: parameters.to_owned(),
                headers: request.headers.clone(),
            },
            Batchable::Probe => BatchRoute::Probe,

            // A command in a batch has its condition, but would lose any other option.
            Batchable::Write(_) | Batchable::Guarded(..) => {
                let is_condition =
                    |text: &str| text.starts_with("token=") || text.starts_with("takeover=");
                let mut edit = String::new();
                for option in parameters.split('&').skip(1).filter(|it| !is_condition(it)) {
                    edit = option.starts_with("edit=").then(|| format!("&{option}"))?;
                }

                let mut epoch = None;
                for (name, value) in &request.headers {
                    if *name == EPOCH {
                        epoch = Some(value.clone());
                    } else if *name != IF_MATCH && *name != IF_NONE_MATCH {
                        return None;
                    }
                }

                let guards = if let Batchable::Guarded(guards, _) = batchable {
                    let bodies = Vec::from_iter(guards.iter().map(GuardBody::from));
                    Some(serde_json::to_string(&bodies).expect("a guard is JSON"))
                } else {
                    None
                };
                BatchRoute::Write { epoch, edit, guards }
            }
        };

        let timeout_steps = (timeout.as_millis() + TIMEOUT_STEP_MS / 2) / TIMEOUT_STEP_MS;
        Some(Self { token: token.cloned(), route, timeout_steps })
    }
}

impl BatchRoute {
    fn request(&self, attempts: &[BatchedAttempt], timeout: Duration) -> PreparedRequest {
        let items = Vec::from_iter(attempts.iter().map(|attempt| attempt.item.as_str())).join(",");
        let post = |mut path: String, parameters: &str, fields: &str| {
            request::push_timeout(&mut path, timeout);
            let body = format!("{{{fields}:[{items}]}}");
            PreparedRequest::new(Method::POST, path + parameters, body.into_bytes())
        };

        match self {
            Self::Write { epoch, edit, guards } => {
                let guards = guards.as_ref().map(|it| format!(r#""guards":{it},"#));
                let fields = guards.unwrap_or_default() + r#""commands""#;
                let headers = Vec::from_iter(epoch.clone().map(|epoch| (EPOCH, epoch)));
                PreparedRequest { headers, ..post("/v1/cp/batch".to_owned(), edit, &fields) }
            }
            Self::Lookup { mode, parameters, headers } => {
                let request = post(format!("/v1/{mode}/lookup"), parameters, r#""names""#);
                PreparedRequest { headers: headers.clone(), ..request }
            }
            Self::Probe => PreparedRequest::probe(),
        }
    }

    /// Returns whether a batch was rejected as a whole for a reason that may not apply to each of
    /// its attempts, such as one forbidden name, and they can safely be sent again.
    fn calls_for_single_requests(&self, response: &Response) -> bool {
        let problem = read::problem(Mode::Cp, &response.body).ok();
        let code = problem.as_ref().map(|problem| problem.code);
        let may_differ = match code {
            Some(Code::Full) => true,
            Some(Code::Overloaded | Code::EpochStale) => false,
            _ => (400..500).contains(&response.status),
        };

        let outcome = problem.map(|it| it.code.outcome(response.status, it.outcome));
        match self {
            Self::Write { .. } => may_differ && outcome == Some(FailureOutcome::NotApplied),
            Self::Lookup { .. } => may_differ,
            Self::Probe => false,
        }
    }
}

/// The queues of one server and one client.
///
/// - A queue exists while it has a request. Each request has one [`CountedRequest`], whose drop
///   counts it as ended, also after a cancellation.
/// - An attempt joins a batch only until that batch is released, under the same lock. A lookup is
///   therefore always sent after it began.
#[derive(Debug, Default)]
pub(super) struct BatchQueues {
    queues: Mutex<HashMap<QueueKey, BatchQueue>>,
}

#[derive(Debug, Default)]
struct BatchQueue {
    /// The number of requests that are in flight, and `next` if there is one.
    requests: usize,
    next: Option<NextBatch>,
}

/// A batch that attempts can still join.
#[derive(Debug)]
struct NextBatch {
    attempts: Vec<BatchedAttempt>,
    /// The length of the items, with a comma for each.
    bytes: usize,
    /// The way to the batch's task.
    release: oneshot::Sender<Vec<BatchedAttempt>>,
}

#[derive(Debug)]
struct BatchedAttempt {
    item: String,
    /// The entry that the attempt writes, if any.
    key: Option<[String; 2]>,
    deadline: Instant,
    connect_timeout: Duration,
    result: oneshot::Sender<BatchedResult>,
}

/// The response to one attempt of a batch, or `None` if the attempt has to be sent alone.
type BatchedResult = Result<Option<Response>, CommandError>;

/// A request that counts in its queue until this is dropped.
struct CountedRequest {
    owner: Arc<BatchQueues>,
    key: QueueKey,
}

/// The way in which an attempt is sent.
enum QueuePlace {
    Alone(CountedRequest),
    InBatch(oneshot::Receiver<BatchedResult>),
}

impl BatchQueue {
    /// Closes the next batch, and lets its task send it.
    fn release_next(&mut self) {
        if let Some(NextBatch { attempts, release, .. }) = self.next.take() {
            let _ = release.send(attempts);
        }
    }
}

impl NextBatch {
    fn has_room_for(&self, attempt: &BatchedAttempt) -> bool {
        // A caller that is rejected may watch the entry from the batch's revision on, and would
        // miss a later change in the same batch.
        let repeats_key =
            attempt.key.is_some() && self.attempts.iter().any(|other| other.key == attempt.key);
        self.bytes + attempt.item.len() <= BATCH_BYTES_MAX && !repeats_key
    }
}

impl Drop for CountedRequest {
    fn drop(&mut self) {
        let mut queues = self.owner.queues.lock();
        let queue = queues.get_mut(&self.key).expect("a queue exists while it has a request");
        queue.requests -= 1;
        // If the end of every request sent the next batch, the batches would stay small.
        if queue.requests <= SINGLE_REQUESTS_MAX {
            queue.release_next();
        }
        if queue.requests == 0 {
            queues.remove(&self.key);
        }
    }
}

/// The server to which requests and batches are sent.
pub(super) trait BatchServer: Clone + Send + Sync + 'static {
    fn send(
        &self,
        request: PreparedRequest,
        token: Option<&AccessToken>,
        options: &CallOptions,
    ) -> impl Future<Output = Result<Response, CommandError>> + Send;
}

impl BatchQueues {
    /// Sends a request, alone or as a part of a batch, and returns its own response.
    pub async fn exchange(
        self: &Arc<Self>,
        server: &impl BatchServer,
        batchable: Batchable<'_>,
        mut request: PreparedRequest,
        token: Option<&AccessToken>,
        options: &CallOptions,
    ) -> Result<Response, CommandError> {
        let deadline = deadline_in(options.timeout);
        let mut options = options.clone();

        let key = QueueKey::of(batchable, &request, token, options.timeout);
        let place = key.map(|key| self.enter(server, key, batchable, deadline, &options));
        let _counted = match place {
            None => None,
            Some(QueuePlace::Alone(counted)) => Some(counted),
            Some(QueuePlace::InBatch(result)) => {
                // The batch's task responds in time, unless its runtime has stopped.
                let Ok(Ok(result)) = timeout_at(deadline, result).await else {
                    return Err(CommandError::Unknown(Cause::TimedOut));
                };
                if let Some(response) = result? {
                    return Ok(response);
                }

                options.timeout = deadline.saturating_duration_since(Instant::now());
                if options.timeout.is_zero() {
                    return Err(CommandError::NotApplied(Cause::TimedOut));
                }
                request.set_timeout(options.timeout);
                None
            }
        };
        server.send(request, token, &options).await
    }

    /// Decides how an attempt is sent.
    fn enter(
        self: &Arc<Self>,
        server: &impl BatchServer,
        key: QueueKey,
        batchable: Batchable,
        deadline: Instant,
        options: &CallOptions,
    ) -> QueuePlace {
        let mut queues = self.queues.lock();
        let queue = queues.entry(key.clone()).or_default();
        // No caller of an edit watches from its revision, so a batch may repeat their names.
        let is_edit = matches!(&key.route, BatchRoute::Write { edit, .. } if !edit.is_empty());
        let counted = || CountedRequest { owner: self.clone(), key };
        if queue.requests < SINGLE_REQUESTS_MAX {
            queue.requests += 1;
            return QueuePlace::Alone(counted());
        }

        let (sender, result) = oneshot::channel();
        let attempt = BatchedAttempt {
            item: batchable.item(),
            key: match batchable {
                Batchable::Write(it) | Batchable::Guarded(_, it) if !is_edit => {
                    written_key(it).map(|key| key.map(str::to_owned))
                }
                _ => None,
            },
            deadline,
            connect_timeout: options.connect_timeout,
            result: sender,
        };
        if queue.next.as_ref().is_some_and(|next| !next.has_room_for(&attempt)) {
            queue.release_next();
        }

        let mut new_batch = None;
        let next = queue.next.get_or_insert_with(|| {
            let (release, released) = oneshot::channel();
            queue.requests += 1;
            new_batch = Some(released);
            NextBatch { attempts: Vec::new(), bytes: 0, release }
        });
        next.bytes += attempt.item.len() + 1;
        next.attempts.push(attempt);
        if next.attempts.len() == BATCH_LEN_MAX {
            queue.release_next();
        }

        // A runtime that is shutting down drops the task immediately, which takes the lock.
        drop(queues);
        if let Some(released) = new_batch {
            tokio::spawn(self.clone().run_batch(server.clone(), counted(), released));
        }
        QueuePlace::InBatch(result)
    }

    /// Waits until a batch is released, sends it, and gives each attempt its result.
    async fn run_batch(
        self: Arc<Self>,
        server: impl BatchServer,
        counted: CountedRequest,
        mut released: oneshot::Receiver<Vec<BatchedAttempt>>,
    ) {
        let mut attempts = match timeout(WAIT_MAX, &mut released).await {
            Ok(attempts) => attempts.unwrap_or_default(),
            Err(_) => {
                // If this batch has just been released, a later one is sent a little early.
                if let Some(queue) = self.queues.lock().get_mut(&counted.key) {
                    queue.release_next();
                }
                released.try_recv().unwrap_or_default()
            }
        };

        // A call that was cancelled while it waited is not sent at all.
        attempts.retain(|attempt| !attempt.result.is_closed());
        let Some(deadline) = attempts.iter().map(|attempt| attempt.deadline).min() else { return };
        let timeout = (deadline - DEADLINE_MARGIN).saturating_duration_since(Instant::now());
        let connect_timeouts = attempts.iter().map(|attempt| attempt.connect_timeout);
        let connect_timeout = connect_timeouts.min().unwrap_or(timeout);
        let options = CallOptions { timeout, connect_timeout, ..CallOptions::default() };

        let route = &counted.key.route;
        let request = route.request(&attempts, timeout);
        let response = if timeout.is_zero() {
            Err(CommandError::NotApplied(Cause::TimedOut))
        } else {
            tokio::select! {
                biased;
                response = server.send(request, counted.key.token.as_ref(), &options) => response,
                () = all_cancelled(&mut attempts) => return,
            }
        };
        let results = Self::split_response(route, response, attempts.len());

        // End the request before the callers continue, or a lone one could wait for it.
        drop(counted);
        for (attempt, result) in attempts.into_iter().zip(results) {
            let _ = attempt.result.send(result);
        }
    }

    /// Returns the result of each of the `count` attempts of a batch.
    fn split_response(
        route: &BatchRoute,
        response: Result<Response, CommandError>,
        count: usize,
    ) -> Vec<BatchedResult> {
        let response = match response {
            Ok(response) if response.status == 200 && *route != BatchRoute::Probe => response,
            Ok(response) if route.calls_for_single_requests(&response) => {
                return vec![Ok(None); count];
            }
            common => return vec![common.map(Some); count],
        };

        let parts = if let BatchRoute::Write { guards: Some(_), .. } = route {
            let bodies = batch::split_batches(&response.body, count);
            bodies.map(|bodies| Vec::from_iter(bodies.into_iter().map(|body| (200, body.into()))))
        } else {
            let own_part = |(status, body)| (status, response.body.slice_ref(body));
            batch::split_results(&response.body, count)
                .map(|it| it.into_iter().map(own_part).collect())
        };
        let parts = match parts {
            Ok(parts) => parts,
            Err(reason) => {
                let cause = Cause::InvalidResponse(format!("status 200: {reason}"));
                return vec![Err(CommandError::Unknown(cause)); count];
            }
        };
        let own_response = |(status, body)| {
            // This name did not fit into the response to a lookup.
            if status == Code::TooLarge.row().status && matches!(route, BatchRoute::Lookup { .. }) {
                return Ok(None);
            }
            Ok(Some(Response { status, headers: response.headers.clone(), body, stream: None }))
        };
        parts.into_iter().map(own_response).collect()
    }
}

/// Waits until no caller wants its result any longer.
async fn all_cancelled(attempts: &mut [BatchedAttempt]) {
    for attempt in attempts {
        attempt.result.closed().await;
    }
}
