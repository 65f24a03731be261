//! The client for Maelstrom's `lin-kv` workload, in which the nodes implement linearizable
//! registers with `read`, `write` and `cas` (compare-and-set).
//!
//! Each operation is exactly one request. Maelstrom reports a missing key and a failed comparison
//! as errors, but they say something about the register, so the history records them as results.

use std::time::Duration;

use async_trait::async_trait;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::router::NodeClient;
use crate::shared::history::Operation;
use crate::shared::registers::{CasResult, ReadResult};
use crate::shared::system::{Completion, SystemClient};
use crate::systems::calls::{CallError, CallResult, completion};
use crate::systems::messages::{NO_SUCH_KEY, NOT_SUPPORTED, OTHER_VALUE, RequestError};

/// The key for checking that the cluster is ready. The workload never reaches this number.
const TRIAL_KEY: u64 = 9_999_999;
const TRIAL_TIMEOUT: Duration = Duration::from_secs(2);
const TRIAL_PAUSE: Duration = Duration::from_millis(200);

/// The response to `read`.
#[derive(Deserialize)]
struct ReadOk {
    // The value may be null, but the field must be present.
    #[serde(deserialize_with = "Option::deserialize")]
    value: Option<i64>,
}

pub struct KvClient {
    pub client: NodeClient,
}

#[async_trait]
impl SystemClient for KvClient {
    async fn call(&mut self, operation: &Operation, deadline: Instant) -> Completion {
        completion(operation, self.perform(operation.clone(), deadline).await)
    }
}

impl KvClient {
    /// Performs an operation, and returns it with its result.
    async fn perform(&self, mut operation: Operation, deadline: Instant) -> CallResult<Operation> {
        match &mut operation {
            Operation::Read { key, result } => {
                let request = json!({"type": "read", "key": key});
                let response = self.client.request(request, deadline).await;
                *result = Some(read_result(response)?);
            }
            Operation::Write { key, value } => {
                let request = json!({"type": "write", "key": key, "value": value});
                self.client.request::<IgnoredAny>(request, deadline).await?;
            }
            Operation::Cas { key, from, to, result } => {
                let request = json!({"type": "cas", "key": key, "from": from, "to": to});
                let response = self.client.request(request, deadline).await;
                *result = Some(cas_result(response)?);
            }
            _ => return Err(CallError::unsupported("lin-kv has only read, write and cas")),
        }
        Ok(operation)
    }

    /// Waits until the node acknowledges a write. The error is that of the last attempt.
    pub async fn wait_until_writable(&self, deadline: Instant) -> Result<(), RequestError> {
        loop {
            let write = json!({"type": "write", "key": TRIAL_KEY, "value": 0});
            let error = match self.client.request(write, Instant::now() + TRIAL_TIMEOUT).await {
                Ok(IgnoredAny) => return Ok(()),
                Err(error) => error,
            };

            // Other errors may end when a leader is elected, but this one is permanent.
            let is_unsupported =
                matches!(error, RequestError::Responded { code: NOT_SUPPORTED, .. });
            if is_unsupported || Instant::now() >= deadline {
                return Err(error);
            }
            sleep(TRIAL_PAUSE).await;
        }
    }
}

fn read_result(response: Result<ReadOk, RequestError>) -> Result<ReadResult, RequestError> {
    match response {
        Ok(ReadOk { value: Some(value) }) => Ok(ReadResult::Value(value)),
        Ok(ReadOk { value: None }) => Ok(ReadResult::Missing),
        Err(RequestError::Responded { code: NO_SUCH_KEY, .. }) => Ok(ReadResult::Missing),
        Err(error) => Err(error),
    }
}

fn cas_result(response: Result<IgnoredAny, RequestError>) -> Result<CasResult, RequestError> {
    match response {
        Ok(IgnoredAny) => Ok(CasResult::Swapped),
        Err(RequestError::Responded { code: OTHER_VALUE | NO_SUCH_KEY, .. }) => {
            Ok(CasResult::Mismatch)
        }
        Err(error) => Err(error),
    }
}
