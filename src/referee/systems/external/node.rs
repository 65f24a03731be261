//! One node of an external system: its server, if it has one, and its adapter. The adapter is the
//! program that performs the referee's requests with the system's own client. Kills and pauses hit
//! both programs.
//!
//! This file starts the two programs, and sends the requests that are not part of the workload.
//! Among them are the *trial* requests before a run, which find the mistakes in an adapter before
//! they can be blamed on the system.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use quorate_api::NodeId;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::adapter::{AdapterClient, TRIAL};
use super::storage::NodeStorage;
use crate::shared::history::Operation;
use crate::shared::system::{Capabilities, StartFailure};
use crate::systems::clock::NodeClock;
use crate::systems::messages::{
    Envelope, LastMessageId, PendingRequests, RequestError, SETUP_TIMEOUT,
};
use crate::systems::program::{OutputLine, Program, shorten};
use crate::systems::spawner::ChildSpawner;

/// Timeout of requests that are not part of the workload.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The time in which a server has to read its wall clock, so that clock skew counts as a fault.
const CLOCK_READ_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_PERIOD: Duration = Duration::from_millis(100);

/// The occasion of a start. The adapter receives it in the `ready` request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum NodeStart {
    First,
    Restart,
}

/// A node, which stops its programs and removes its data when it is dropped.
pub struct ExternalNode {
    pub id: NodeId,
    pub adapter: Arc<Program>,
    /// `None` if the adapter uses the server of another node.
    pub server: Option<Program>,
    pub requests: Arc<PendingRequests>,
    /// The last `msg_id`. All clients share the counter, so that the ids are unique. Otherwise an
    /// adapter could mix up the requests of two clients, and make its server look wrong.
    pub last_id: LastMessageId,
    pub capabilities: Capabilities,
    pub storage: NodeStorage,
    /// The wall clock of the server. The adapter always has the right time.
    pub clock: Option<NodeClock>,
}

impl ExternalNode {
    /// Starts the server and the adapter. `prepare` sets the working directory and namespace of
    /// each.
    pub fn start(
        &self,
        spawner: &ChildSpawner,
        prepare: impl Fn(&mut Command),
    ) -> anyhow::Result<()> {
        if let Some(server) = &self.server {
            let prepare_server = |command: &mut Command| {
                prepare(command);
                if let Some(clock) = &self.clock {
                    clock.attach(command);
                }
            };
            server.start(spawner, prepare_server, None)?;
        }

        // Each line that the adapter prints is a response. An invalid line aborts the run.
        let requests = self.requests.clone();
        let handle_line = move |line: OutputLine| {
            if let Some(response) = Envelope::parse(&line) {
                requests.respond(&response, line);
            }
        };
        self.adapter.start(spawner, &prepare, Some(Box::new(handle_line)))
    }

    /// Initialises the adapter, and waits until it reports that the node serves its clients.
    pub async fn wait_until_ready(
        &self,
        all_nodes: &[NodeId],
        start: NodeStart,
        timeout: Duration,
    ) -> anyhow::Result<()> {
        let began = Instant::now();
        let adapter = self.client();
        let names = all_nodes.iter().copied().map(adapter_name).collect();
        adapter.client.init(names, timeout).await?;

        let remaining = timeout.saturating_sub(began.elapsed());
        self.retry("ready", remaining, |deadline| request_ready(&adapter, start, deadline)).await
    }

    /// Tries each operation that the system has. Otherwise an adapter that fails on one type of
    /// request would look like an unavailable system.
    pub async fn try_all_operations(&self) -> anyhow::Result<()> {
        let mut trials = Vec::new();
        if self.capabilities.names {
            trials.extend(name_trials());
        }
        if self.capabilities.groups {
            trials.extend(group_trials());
        }

        let client = self.client();
        for Trial { request_type, operation } in trials {
            let perform = |deadline| client.perform(operation.clone(), deadline);
            self.retry(request_type, SETUP_TIMEOUT, perform).await?;

            // A view after each step covers both an empty state and one with a key.
            if self.capabilities.views {
                let view = |deadline| client.view(self.id, deadline);
                self.retry("view", SETUP_TIMEOUT, view).await?;
            }
        }
        Ok(())
    }

    /// Checks that the adapter can say whether its server leads.
    pub async fn try_leader_request(&self) -> anyhow::Result<()> {
        self.retry("leader", SETUP_TIMEOUT, |_| self.leads()).await?;
        Ok(())
    }

    /// Retries a request until it succeeds or `timeout` passes. `attempt` receives the deadline of
    /// one attempt. The error includes the last failure and the logs of both programs.
    async fn retry<T, E: Display, F: Future<Output = Result<T, E>>>(
        &self,
        request_type: &str,
        timeout: Duration,
        attempt: impl Fn(Instant) -> F,
    ) -> anyhow::Result<T> {
        let deadline = Instant::now() + timeout;
        loop {
            match attempt(Instant::now() + RESPONSE_TIMEOUT).await {
                Ok(response) => return Ok(response),
                Err(error) if Instant::now() >= deadline => {
                    return Err(self.error_with_logs(format!(
                        "{request_type:?} has failed for {} s. The last error: {error}",
                        timeout.as_secs()
                    )));
                }
                Err(_) => {}
            }
            sleep(POLL_PERIOD).await;
        }
    }

    fn error_with_logs(&self, reason: String) -> anyhow::Error {
        let adapter_error = self.adapter.error(reason);
        match &self.server {
            Some(server) => anyhow!("{adapter_error}\n{}", server.log_end()),
            None => adapter_error,
        }
    }

    /// Returns whether the server has a clock that it does not read, even when it gets requests.
    /// The node must be ready, because every process reads the clock once when it starts.
    pub async fn ignores_clock(&self) -> anyhow::Result<bool> {
        let Some(clock) = &self.clock else { return Ok(false) };
        let was_read = clock.watch_reads()?;

        // An idle server may have no reason to read the time, so give it requests to handle.
        let client = self.client();
        let deadline = Instant::now() + CLOCK_READ_TIMEOUT;
        while !was_read() && Instant::now() < deadline {
            let _ = request_ready(&client, NodeStart::First, deadline).await;
            sleep(POLL_PERIOD).await;
        }
        Ok(!was_read())
    }

    /// Asks the adapter whether its server considers itself the leader.
    pub async fn leads(&self) -> Result<bool, RequestError> {
        #[derive(Deserialize)]
        struct LeaderOk {
            leads: bool,
        }

        let deadline = Instant::now() + RESPONSE_TIMEOUT;
        let request = json!({"type": "leader"});
        let LeaderOk { leads } = self.client().request(request, deadline, Ok).await?;
        Ok(leads)
    }

    /// Returns the latency of a request that the adapter handles without its server.
    pub async fn echo_time(&self) -> anyhow::Result<Duration> {
        let began = Instant::now();
        match self.client().request(json!({"type": "echo"}), began + SETUP_TIMEOUT, Ok).await {
            // An adapter need not know `echo`, because an error response measures the same time.
            Ok(IgnoredAny) | Err(RequestError::Responded { .. }) => Ok(began.elapsed()),
            Err(error) => {
                // A crash or an invalid line is the better explanation, if there is one.
                self.adapter.check()?;
                Err(self.adapter.error(format!(
                    "it does not respond to \"echo\" ({error}). Respond to unknown requests with \
                     error 10, and handle requests concurrently"
                )))
            }
        }
    }

    /// Returns the adapter's details for the report, if it has any.
    pub async fn facts(&self) -> BTreeMap<String, Value> {
        #[derive(Deserialize)]
        struct FactsOk {
            facts: BTreeMap<String, Value>,
        }

        let deadline = Instant::now() + RESPONSE_TIMEOUT;
        match self.client().request(json!({"type": "facts"}), deadline, Ok).await {
            Ok(FactsOk { facts }) => facts,
            Err(_) => BTreeMap::new(),
        }
    }

    /// Returns a new client of the adapter.
    pub fn client(&self) -> AdapterClient {
        let name = adapter_name(self.id);
        let client = self.requests.client(name, &self.adapter, self.last_id.clone());
        AdapterClient { client, has_tokens: self.capabilities.tokens }
    }

    /// Returns the server, if there is one, and the adapter.
    pub fn programs(&self) -> impl Iterator<Item = &Program> {
        self.server.iter().chain([self.adapter.as_ref()])
    }

    /// Returns the programs that have not exited by themselves.
    pub fn live_programs(&self) -> impl Iterator<Item = &Program> {
        self.programs().filter(|program| matches!(program.process().exit_status(), Ok(None)))
    }

    /// Waits until the server exits by itself.
    pub async fn wait_for_exit(&self) -> StartFailure {
        loop {
            match self.exit_message() {
                Some(message) => return StartFailure(message),
                None => sleep(POLL_PERIOD).await,
            }
        }
    }

    /// Returns the status and the last log line of the server, if it has exited by itself.
    pub fn exit_message(&self) -> Option<String> {
        let process = self.server.as_ref()?.process();
        let Ok(Some(status)) = process.exit_status() else { return None };
        Some(format!("it exited ({status}): {}", shorten(&process.last_log_line())))
    }
}

impl Drop for ExternalNode {
    fn drop(&mut self) {
        let _ = self.adapter.kill();

        // Dropping the server waits for its exit, which must happen before `storage` is dropped and
        // removes the data.
        self.server = None;
    }
}

/// Returns the name of an adapter in messages. Its number is that of the placeholder `{node}`.
fn adapter_name(node: NodeId) -> String {
    format!("n{node}")
}

/// Sends one `ready` request, which succeeds if the node serves its clients.
async fn request_ready(
    client: &AdapterClient,
    start: NodeStart,
    deadline: Instant,
) -> Result<(), RequestError> {
    let request = json!({"type": "ready", "restarted": start == NodeStart::Restart});
    client.request(request, deadline, |IgnoredAny| Ok(())).await
}

/// An operation to try before a run.
#[derive(Clone)]
struct Trial {
    /// The `type` of the operation's request, for the error message.
    request_type: &'static str,
    operation: Operation,
}

/// Returns trials that send each request for a name while the name is free, and while it is taken.
fn name_trials() -> Vec<Trial> {
    let read = Trial {
        request_type: "read",
        operation: Operation::Whereis { name: TRIAL.into(), result: None },
    };
    let create = Trial {
        request_type: "create",
        operation: Operation::Register {
            name: TRIAL.into(),
            owner: TRIAL.into(),
            lease: None,
            result: None,
        },
    };
    let remove = |token| Trial {
        request_type: "remove",
        operation: Operation::Unregister { name: TRIAL.into(), token, result: None },
    };

    // This value matches neither a fencing token nor an owner.
    let wrong_token = Some(i64::MAX.to_string());

    let while_free = [read.clone(), remove(None), create.clone()];
    let while_taken = [create, read, remove(wrong_token), remove(None)];
    while_free.into_iter().chain(while_taken).collect()
}

/// Returns trials that send each request for a member while it is absent, and while it is present.
fn group_trials() -> Vec<Trial> {
    let list = Trial {
        request_type: "list",
        operation: Operation::Members { group: TRIAL.into(), result: None },
    };
    let create = Trial {
        request_type: "create",
        operation: Operation::Join {
            group: TRIAL.into(),
            member: TRIAL.into(),
            lease: None,
            result: None,
        },
    };
    let remove = Trial {
        request_type: "remove",
        operation: Operation::Leave {
            group: TRIAL.into(),
            member: TRIAL.into(),
            token: None,
            result: None,
        },
    };

    let while_absent = [list.clone(), remove.clone(), create.clone()];
    let while_present = [create, list, remove];
    while_absent.into_iter().chain(while_present).collect()
}
