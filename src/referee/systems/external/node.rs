//! One node of a system: its server, if it has one, and its adapter. Faults hit both.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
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
use crate::systems::process::ChildSpawner;
use crate::systems::program::{Program, shorten};

/// Timeout of requests that are not part of the workload.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The time in which a server has to read its wall clock, so that clock skew counts as a fault.
const CLOCK_READ_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_PERIOD: Duration = Duration::from_millis(100);

/// Returns the name of an adapter in messages. Its number is that of the placeholder `{node}`.
fn adapter_name(node: NodeId) -> String {
    format!("n{node}")
}

pub struct ExternalNode {
    pub id: NodeId,
    pub adapter: Arc<Program>,
    pub server: Option<Program>,
    pub requests: Arc<PendingRequests>,
    /// All clients share this, because an adapter that mixed up their requests would make its
    /// server look wrong.
    pub last_id: LastMessageId,
    pub capabilities: Capabilities,
    pub storage: NodeStorage,
    /// The wall clock of the server. The adapter always has the right time.
    pub clock: Option<NodeClock>,
}

impl ExternalNode {
    pub fn programs(&self) -> impl Iterator<Item = &Program> {
        self.server.iter().chain([self.adapter.as_ref()])
    }

    pub fn client(&self) -> AdapterClient {
        AdapterClient {
            client: self.requests.client(
                adapter_name(self.id),
                &self.adapter,
                self.last_id.clone(),
            ),
            has_tokens: self.capabilities.tokens,
        }
    }

    /// Starts the server and the adapter. `prepare` sets the working directory and namespace of
    /// each.
    pub fn start(
        &self,
        spawner: &ChildSpawner,
        prepare: impl Fn(&mut Command),
    ) -> anyhow::Result<()> {
        let prepare_server = |command: &mut Command| {
            prepare(command);
            self.clock.iter().for_each(|clock| clock.attach(command));
        };
        self.server.iter().try_for_each(|server| server.start(spawner, prepare_server, None))?;
        let requests = self.requests.clone();
        let response = move |line| {
            Envelope::parse(&line).map_or((), |message| requests.respond(&message, line))
        };
        self.adapter.start(spawner, &prepare, Some(Box::new(response)))
    }

    /// Waits until the node serves its clients.
    pub async fn wait_until_ready(
        &self,
        nodes: &[NodeId],
        restarted: bool,
        limit: Duration,
    ) -> anyhow::Result<()> {
        let began = Instant::now();
        let client = &self.client();
        client.client.init(nodes.iter().copied().map(adapter_name).collect(), limit).await?;

        let ready = |deadline| {
            client.request(json!({"type": "ready", "restarted": restarted}), deadline, Ok)
        };
        self.retry("ready", limit.saturating_sub(began.elapsed()), ready).await.map(|IgnoredAny| ())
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
        let status = process.exit_status().ok()??;
        Some(format!("it exited ({status}): {}", shorten(&process.last_log_line())))
    }

    /// Returns the programs that a signal can still reach.
    pub fn live_programs(&self) -> impl Iterator<Item = &Program> {
        self.programs().filter(|program| matches!(program.process().exit_status(), Ok(None)))
    }

    /// Returns whether the server has a clock that it does not read, even when it gets requests.
    /// The node must be ready, because every process reads the clock once when it starts.
    pub async fn ignores_clock(&self) -> anyhow::Result<bool> {
        let Some(clock) = &self.clock else { return Ok(false) };
        let was_read = clock.watch_reads()?;
        let client = self.client();
        let deadline = Instant::now() + CLOCK_READ_TIMEOUT;
        while !was_read() && Instant::now() < deadline {
            let request = json!({"type": "ready", "restarted": false});
            let _ = client.request(request, deadline, |IgnoredAny| Ok(())).await;
            sleep(POLL_PERIOD).await;
        }
        Ok(!was_read())
    }

    /// Retries a request until it succeeds or `timeout` passes. The error includes the last failure
    /// and both logs.
    async fn retry<T, E: Display, F: Future<Output = Result<T, E>>>(
        &self,
        kind: &str,
        timeout: Duration,
        request: impl Fn(Instant) -> F,
    ) -> anyhow::Result<T> {
        let deadline = Instant::now() + timeout;
        loop {
            match request(Instant::now() + RESPONSE_TIMEOUT).await {
                Ok(response) => return Ok(response),
                Err(error) if Instant::now() >= deadline => {
                    let error = format!(
                        "{kind:?} has failed for {} s. The last error: {error}",
                        timeout.as_secs()
                    );
                    let server =
                        self.server.as_ref().map(|server| format!("\n{}", server.log_end()));
                    bail!("{}{}", self.adapter.error(error), server.unwrap_or_default());
                }
                Err(_) => {}
            }
            sleep(POLL_PERIOD).await;
        }
    }

    /// Tries each type of request. Otherwise an adapter that fails on one type would look like an
    /// unavailable system.
    pub async fn try_all_requests(&self, has_leader: bool) -> anyhow::Result<()> {
        let client = &self.client();
        let trial = || TRIAL.to_owned();
        // This value matches neither a fencing token nor an owner.
        let stale = || Some(i64::MAX.to_string());
        let whereis = || ("read", Operation::Whereis { name: trial(), result: None });
        let register = || {
            (
                "create",
                Operation::Register { name: trial(), owner: trial(), lease: None, result: None },
            )
        };
        let unregister =
            |token| ("remove", Operation::Unregister { name: trial(), token, result: None });
        let members = || ("list", Operation::Members { group: trial(), result: None });
        let join = || {
            (
                "create",
                Operation::Join { group: trial(), member: trial(), lease: None, result: None },
            )
        };
        let leave = || {
            (
                "remove",
                Operation::Leave { group: trial(), member: trial(), token: None, result: None },
            )
        };
        let mut calls = Vec::new();
        if self.capabilities.names {
            calls.extend([whereis(), unregister(None), register(), register(), whereis()]);
            calls.extend([unregister(stale()), unregister(None)]);
        }
        if self.capabilities.groups {
            calls.extend([members(), leave(), join(), join(), members(), leave()]);
        }
        for (kind, call) in calls {
            self.retry(kind, SETUP_TIMEOUT, |deadline| client.respond(call.clone(), deadline))
                .await?;
            if self.capabilities.views {
                self.retry("view", SETUP_TIMEOUT, |deadline| client.view(self.id, deadline))
                    .await?;
            }
        }
        if has_leader {
            self.retry("leader", SETUP_TIMEOUT, |_| self.leads()).await?;
        }
        Ok(())
    }

    pub async fn leads(&self) -> Result<bool, RequestError> {
        #[derive(Deserialize)]
        struct LeaderOk {
            leads: bool,
        }
        let deadline = Instant::now() + RESPONSE_TIMEOUT;
        self.client()
            .request(json!({"type": "leader"}), deadline, |LeaderOk { leads }| Ok(leads))
            .await
    }

    /// Returns the latency of a request that the adapter handles without its server.
    pub async fn echo_time(&self) -> anyhow::Result<Duration> {
        let began = Instant::now();
        match self.client().request(json!({"type": "echo"}), began + SETUP_TIMEOUT, Ok).await {
            Ok(IgnoredAny) | Err(RequestError::Responded { .. }) => Ok(began.elapsed()),
            Err(error) => {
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
        let client = self.client();
        let deadline = Instant::now() + RESPONSE_TIMEOUT;
        client
            .request(json!({"type": "facts"}), deadline, |FactsOk { facts }| Ok(facts))
            .await
            .unwrap_or_default()
    }
}

impl Drop for ExternalNode {
    fn drop(&mut self) {
        let _ = self.adapter.kill();
        // The server has to exit before its data is removed.
        self.server = None;
    }
}
