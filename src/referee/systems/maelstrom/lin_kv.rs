//! The client for Maelstrom's `lin-kv` workload. Each operation is exactly one request.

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

pub struct KvClient(pub NodeClient);

impl KvClient {
    /// Waits until the node acknowledges a write. The error is that of the last attempt.
    pub async fn wait_until_writable(&self, deadline: Instant) -> Result<(), RequestError> {
        loop {
            let write = json!({"type": "write", "key": TRIAL_KEY, "value": 0});
            match self.0.request(write, Instant::now() + TRIAL_TIMEOUT).await {
                Ok(IgnoredAny) => return Ok(()),
                Err(error @ RequestError::Responded { code: NOT_SUPPORTED, .. }) => {
                    return Err(error);
                }
                Err(error) if Instant::now() >= deadline => return Err(error),
                Err(_) => sleep(TRIAL_PAUSE).await,
            }
        }
    }

    async fn perform(&self, mut operation: Operation, deadline: Instant) -> CallResult<Operation> {
        #[derive(Deserialize)]
        struct ReadOk {
            // The value may be null, but the field must be there.
            #[serde(deserialize_with = "Option::deserialize")]
            value: Option<i64>,
        }

        match &mut operation {
            Operation::Read { key, result } => {
                *result = Some(
                    match self.0.request(json!({"type": "read", "key": key}), deadline).await {
                        Ok(ReadOk { value }) => {
                            value.map_or(ReadResult::Missing, ReadResult::Value)
                        }
                        Err(RequestError::Responded { code: NO_SUCH_KEY, .. }) => {
                            ReadResult::Missing
                        }
                        Err(error) => return Err(error.into()),
                    },
                );
            }
            Operation::Write { key, value } => {
                self.0
                    .request::<IgnoredAny>(
                        json!({"type": "write", "key": key, "value": value}),
                        deadline,
                    )
                    .await?;
            }
            Operation::Cas { key, from, to, result } => {
                let request = json!({"type": "cas", "key": key, "from": from, "to": to});
                *result = Some(match self.0.request(request, deadline).await {
                    Ok(IgnoredAny) => CasResult::Swapped,
                    Err(RequestError::Responded { code: OTHER_VALUE | NO_SUCH_KEY, .. }) => {
                        CasResult::Mismatch
                    }
                    Err(error) => return Err(error.into()),
                });
            }
            _ => {
                return Err(CallError::unsupported("lin-kv has only read, write and cas"));
            }
        }
        Ok(operation)
    }
}

#[async_trait]
impl SystemClient for KvClient {
    async fn call(&mut self, operation: &Operation, deadline: Instant) -> Completion {
        completion(operation, self.perform(operation.clone(), deadline).await)
    }
}
