//! The state that all requests share, and their access to the servers.
//!
//! Every handler receives the [`ConsulApi`]. The handlers of keys and sessions derive a
//! [`Registry`] from it, which sends requests with the HTTP client's own access token. The servers
//! therefore enforce that client's permissions, and not those of the agent.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use quorate_api::{
    Action, ChangedBody, Consistency, CredentialBody, Mode, NameSelection, Outcome, Query,
    QueryResult, Reply,
};
use quorate_client::{AccessToken, Call, CallError, CallOptions, Client};

use super::body::{JsonWriter, SHORT_LEN_MAX, TooLong};
use super::coalescing::Coalescer;
use super::last_reads::LastReads;
use super::limits::{FairQueue, SharedLimits};
use super::recent_lock::RecentLock;
use super::renewals::Renewals;
use super::response::{ApiError, HttpResponse};
use super::session_id::UNLOCKED_OWNER;
use super::subscriptions::Subscriptions;
use crate::budget::AgentBudget;
use crate::catalog::{Catalogs, Uncertain};
use crate::config::Config;
use crate::index::next_index;
use crate::listener::Connections;
use crate::metrics::Metrics;
use crate::registrations::{Registrar, RegistrationError, Requester};

/// The state that all requests at the Consul port share.
#[derive(Debug)]
pub(crate) struct ConsulApi {
    /// The agent's own client, in the mode of keys and sessions.
    pub(super) client: Client,
    pub(super) config: Config,
    pub(super) catalogs: Catalogs,
    pub(super) registrar: Arc<Registrar>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) budget: AgentBudget,
    pub(super) connections: Arc<Connections>,
    pub(super) limits: SharedLimits,
    pub(super) coalescer: Coalescer,
    pub(super) subscriptions: Subscriptions,
    pub(super) recent_lock: RecentLock,
    pub(super) renewals: Renewals,
    /// The index of this machine's checks before their first change. It differs after a restart.
    pub(super) first_index: u64,
    /// True once a server is known to require access tokens.
    servers_need_tokens: AtomicBool,
    pub(super) last_reads: Arc<LastReads>,
}

/// The registry, with the rights of one client and never those of the agent.
#[derive(Clone, Debug)]
pub(super) struct Registry<'a> {
    pub client: Client,
    pub token: &'a AccessToken,
    /// The queue in which each request to a server waits.
    pub queue: &'a FairQueue,
}

/// The reason why a response could not be rendered from the agent's memory.
#[derive(Debug)]
pub(super) enum RenderError {
    /// The response exceeds the limit of its writer.
    TooLong,
    /// The agent's copy of the registry cannot tell the result.
    Uncertain(Uncertain),
}

impl From<TooLong> for RenderError {
    fn from(_: TooLong) -> Self {
        Self::TooLong
    }
}

impl ConsulApi {
    pub fn new(
        client: Client,
        config: Config,
        catalogs: Catalogs,
        registrar: Arc<Registrar>,
        metrics: Arc<Metrics>,
        last_reads: Arc<LastReads>,
    ) -> Self {
        let budget = AgentBudget::of(&config);
        Self {
            client,
            config,
            catalogs,
            registrar,
            metrics,
            budget,
            connections: Connections::new(budget.http_connections),
            limits: SharedLimits::new(&budget),
            coalescer: Coalescer::default(),
            subscriptions: Subscriptions::default(),
            recent_lock: RecentLock::default(),
            renewals: Renewals::default(),
            first_index: next_index(0),
            servers_need_tokens: AtomicBool::new(false),
            last_reads,
        }
    }

    /// Returns the registry as the client with this access token may use it. Its reads omit large
    /// values.
    pub(super) fn registry<'a>(&'a self, token: &'a AccessToken) -> Registry<'a> {
        let options = CallOptions { large_meta: Some(false), ..self.client.options().clone() };
        Registry { client: self.client.with_options(options), token, queue: &self.limits.requests }
    }

    /// Asks the servers for the rights of an access token, after waiting in the request queue.
    /// If the wait times out, the requester is unverified, as if no server had responded.
    pub(super) async fn verify(&self, token: &AccessToken) -> Result<Requester, RegistrationError> {
        let Ok(_turn) = self.limits.requests.wait(token).await else {
            return Ok(Requester::unverified(token));
        };
        Box::pin(Requester::verify(&self.client, &self.config, token, &[])).await
    }

    /// Renders a response from the agent's memory, and charges it to the memory budget. `render` is
    /// called a second time if the response turns out to be long.
    pub(super) async fn respond_within_budget(
        &self,
        is_pretty: bool,
        render: impl Fn(JsonWriter) -> Result<HttpResponse, RenderError>,
    ) -> Result<HttpResponse, ApiError> {
        // Most responses are short, and the memory of their connection already covers them.
        match render(JsonWriter::new(SHORT_LEN_MAX, is_pretty)) {
            Ok(response) => return Ok(response),
            Err(RenderError::Uncertain(reason)) => return Err(reason.into()),
            Err(RenderError::TooLong) => {}
        }

        // The length of a long response is known only after rendering, so its memory is reserved
        // afterwards. The lock allows only one such response to exist outside the budget. Yielding
        // lets health probes run between two long responses, even on one core.
        let _guard = self.limits.long_catalog.lock().await;
        tokio::task::yield_now().await;

        let mut response = match render(JsonWriter::new(self.budget.response_len_max(), is_pretty))
        {
            Ok(response) => response,
            Err(RenderError::Uncertain(reason)) => return Err(reason.into()),
            Err(RenderError::TooLong) => return Err(TooLong.into()),
        };
        self.limits.reserve(response.body_mut()).await?;
        Ok(response)
    }

    /// Rejects a request that would be authorised only by the agent's certificate.
    pub(super) async fn check_own_rights(&self, token: &AccessToken) -> Result<(), ApiError> {
        if !self.config.has_certificate || self.servers_need_tokens.load(Ordering::Relaxed) {
            return Ok(());
        }

        // Servers that do not require access tokens report a credential without a name.
        let credential = self.registry(token).rights().await?;
        if credential.name.is_none() {
            let reason = "Permission denied: the servers do not require access tokens, so \
                every client would write under the agent's certificate. Require them with \
                `quorate credential create NAME --admin`";
            return Err(ApiError::new(403, reason));
        }

        self.servers_need_tokens.store(true, Ordering::Relaxed);
        Ok(())
    }
}

impl Registry<'_> {
    /// Returns a registry that reads and writes large values. The caller needs a turn for them.
    pub fn with_large_values(&self) -> Self {
        let options = CallOptions { large_meta: Some(true), ..self.client.options().clone() };
        Self { client: self.client.with_options(options), ..*self }
    }

    /// Returns a registry whose lists have no values.
    pub fn without_values(&self) -> Self {
        let options = CallOptions { omits_meta: true, ..self.client.options().clone() };
        Self { client: self.client.with_options(options), ..*self }
    }

    /// Returns a registry whose reads in `cp` are stale, if `is_stale`.
    pub fn stale_if(self, is_stale: bool) -> Self {
        if !is_stale || self.client.mode() == Mode::Ap {
            return self;
        }
        Self { client: self.client.with_consistency(Consistency::Stale), ..self }
    }

    /// Sends a request with the client's access token, after waiting in the queue.
    pub async fn call<'c, T, E: CallError>(&'c self, call: Call<'c, T, E>) -> Result<T, ApiError> {
        let _turn = self.queue.wait(self.token).await?;
        // Boxed, so that the many requests that only wait do not carry the space for this future.
        Ok(Box::pin(self.client.call(call.with_access_token(self.token))).await?)
    }

    /// Sends a write as an edit of keys (protocol C27).
    pub async fn edit<'c, T, E: CallError + 'c>(
        &'c self,
        call: Call<'c, T, E>,
    ) -> Result<T, ApiError> {
        self.call(call.editing(UNLOCKED_OWNER)).await.map_err(ApiError::advise_upgrade)
    }

    /// Checks whether the names have changed since the position of an earlier check.
    pub async fn check_changed(
        &self,
        names: &NameSelection,
        since: Option<&str>,
    ) -> Result<ChangedBody, ApiError> {
        self.call(Call::changed(self.client.mode(), names, since)).await
    }

    pub async fn rights(&self) -> Result<CredentialBody, ApiError> {
        self.call(Call::credential()).await
    }

    /// Rejects a client that may not write this key. This is for writes that send no command, so
    /// that no server would check the permission.
    pub async fn check_write(&self, key: &str) -> Result<(), ApiError> {
        if self.rights().await?.may_write(key) {
            return Ok(());
        }
        Err(ApiError::forbidden(&format!("this credential may not write {key:?}")))
    }

    pub async fn query(&self, query: &Query) -> Result<Reply<QueryResult>, ApiError> {
        self.call(Call::query(self.client.mode(), query)).await
    }

    /// Executes an idempotent command.
    pub async fn execute(&self, action: &Action) -> Result<Outcome, ApiError> {
        Ok(self.call(Call::execute(self.client.mode(), action)).await?.value)
    }
}

/// Returns a hash that is suitable for detecting changes, but is not cryptographic.
pub(super) fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}
