//! The state that all calls share, and their way to the servers.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use quorate_api::{Action, Answer, CredentialBody, Outcome, Query, Reply};
use quorate_client::{AccessToken, Call, Client};
use tokio::sync::{Semaphore, SemaphorePermit};

use super::response::ApiError;
use crate::catalog::Catalog;
use crate::config::Config;
use crate::metrics::Metrics;

pub(super) const CONNECTIONS_MAX: usize = 4_096;
/// Blocking queries leave a quarter of the connections for other calls, such as renewals.
const BLOCKING_QUERIES_MAX: usize = CONNECTIONS_MAX / 4 * 3;
/// Beyond this many reads all are forgotten, which only wakes each blocking query once in vain.
const REMEMBERED_READS_MAX: usize = 16_384;

/// The Consul port of an agent.
#[derive(Debug)]
pub(crate) struct ConsulApi {
    pub(super) client: Client,
    pub(super) config: Config,
    pub(super) catalog: Arc<Catalog>,
    pub(super) metrics: Arc<Metrics>,
    blocking: Semaphore,
    /// A server was seen to ask for tokens.
    servers_need_tokens: AtomicBool,
    /// For the hash of each read of keys: the hash of its last answer, and that answer's index.
    indexes: Mutex<HashMap<u64, (u64, u64)>>,
}

/// The registry, with the rights of one caller and never those of the agent.
#[derive(Clone, Debug)]
pub(super) struct Registry<'a> {
    pub client: Client,
    pub token: &'a AccessToken,
}

impl ConsulApi {
    pub fn new(client: Client, config: Config, catalog: Arc<Catalog>, metrics: Arc<Metrics>) -> Self {
        let blocking = Semaphore::new(BLOCKING_QUERIES_MAX);
        Self {
            client,
            config,
            catalog,
            metrics,
            blocking,
            servers_need_tokens: AtomicBool::new(false),
            indexes: Mutex::default(),
        }
    }

    pub(super) fn registry<'a>(&self, token: &'a AccessToken) -> Registry<'a> {
        Registry { client: self.client.clone(), token }
    }

    /// Refuses a call that would be let in by the agent's certificate alone.
    pub(super) async fn check_own_rights(&self, token: &AccessToken) -> Result<(), ApiError> {
        if self.config.has_certificate && !self.servers_need_tokens.load(Ordering::Relaxed) {
            if self.registry(token).rights().await?.name.is_none() {
                let why = "Permission denied: the servers ask for no token, so every caller would write under the \
                           agent's certificate. Start the servers with --credentials";
                return Err(ApiError::new(403, why));
            }
            self.servers_need_tokens.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Returns the permit that a query needs before it waits.
    pub(super) fn start_blocking(&self) -> Result<SemaphorePermit<'_>, ApiError> {
        let too_many =
            format!("{BLOCKING_QUERIES_MAX} blocking queries wait already: try again, or start another agent");
        self.blocking.try_acquire().map_err(|_| ApiError::new(429, too_many))
    }

    pub(super) fn blocking_queries(&self) -> usize {
        BLOCKING_QUERIES_MAX - self.blocking.available_permits()
    }

    /// Returns the index of a read's answer: the last one while the answer is the same, and else a
    /// greater one, from `fresh` on.
    ///
    /// The registry keeps no trace of a deleted name, so only the agent can give an absent key or a
    /// list an index that changes exactly when the answer does.
    pub(super) fn index_of(&self, read: u64, answer: u64, fresh: u64) -> u64 {
        let mut indexes = self.indexes.lock().unwrap_or_else(PoisonError::into_inner);
        if indexes.len() >= REMEMBERED_READS_MAX {
            indexes.clear();
        }
        let (last_answer, index) = indexes.entry(read).or_insert((answer, fresh));
        if *last_answer != answer {
            (*last_answer, *index) = (answer, fresh.max(*index + 1));
        }
        *index
    }
}

impl Registry<'_> {
    async fn rights(&self) -> Result<CredentialBody, ApiError> {
        Ok(self.client.call(Call::credential().with_token(self.token)).await?)
    }

    /// Refuses a caller who may not write this key, and all that begin with it. For a write that
    /// sends no command: a server would check that.
    pub async fn check_write(&self, key: &str) -> Result<(), ApiError> {
        match self.rights().await?.write.iter().any(|prefix| key.starts_with(prefix.as_str())) {
            true => Ok(()),
            false => Err(ApiError::forbidden(&format!("this credential may not write {key:?}"))),
        }
    }

    pub async fn query(&self, query: &Query) -> Result<Reply<Answer>, ApiError> {
        Ok(self.client.call(Call::query(self.client.mode(), query).with_token(self.token)).await?)
    }

    /// Executes a command that means the same if it is applied twice.
    pub async fn execute(&self, action: &Action) -> Result<Outcome, ApiError> {
        Ok(self.client.call(Call::execute(self.client.mode(), action).with_token(self.token)).await?.value)
    }

    /// Executes a command whose refusal has to prove that it was not applied.
    pub async fn execute_once(&self, action: &Action) -> Result<Outcome, ApiError> {
        let call = Call::execute(self.client.mode(), action).with_token(self.token).at_most_once();
        Ok(self.client.call(call).await?.value)
    }
}
