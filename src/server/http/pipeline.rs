//! The steps that the routes of a mode share: read the options and the body, call the service, and
//! write the response.

use axum::body::Bytes;
use quorate_api::path::unquote;
use quorate_api::{Action, Consistency, Query, Revision};

use super::bulk::long_page;
use super::leases::check_ttl;
use super::params::{self, GROUP, MIN_REVISION, NAME, Param, Params};
use super::request::HttpRequest;
use super::request_error::RequestError;
use super::route::HandlerResult;
use crate::registry::QueryOptions;
use crate::service::WriteOptions;

impl HttpRequest {
    /// Reads a request that may change something: its options, the other parameters, and the body.
    pub async fn read_command(&self) -> Result<(WriteOptions, Params<'_>, Bytes), RequestError> {
        let mut params = self.params()?;
        let options = params.write_options()?;
        self.check_key()?;
        let sent = self.read_body(options.deadline).await?;
        Ok((options, params, sent))
    }

    /// Checks the write permission for the name or group in the path, before the body uses any
    /// memory. The service checks it again.
    fn check_key(&self) -> Result<(), RequestError> {
        if self.caller().is_admin() {
            return Ok(());
        }
        match self.quoted_segment(&NAME).or_else(|| self.quoted_segment(&GROUP)).map(unquote) {
            Some(Ok(key)) => Ok(self.caller().check_write(&key)?),
            // The handler rejects a malformed path.
            Some(Err(_)) | None => Ok(()),
        }
    }

    /// Executes a command, and returns the response.
    pub async fn execute(&self, action: Action, options: WriteOptions) -> HandlerResult {
        let retry_is_safe = action.retry_is_safe();
        let result = self.service().execute(self.caller(), self.mode, action, options).await?;
        Ok(self.outcome(result, retry_is_safe))
    }

    /// Executes a registration or a join. With `ttl_ms`, the entry gets a new lease.
    pub async fn put_entry(
        &self,
        action: Action,
        ttl_ms: Option<u64>,
        options: WriteOptions,
    ) -> HandlerResult {
        let Some(ttl_ms) = ttl_ms else { return self.execute(action, options).await };
        if action.lease_bound_to().is_some() {
            return Err(RequestError::malformed(
                "pass either ttl_ms for a new lease, or lease for an existing one",
            ));
        }
        check_ttl(ttl_ms)?;

        // Boxed, so that the future of an ordinary write does not grow.
        let result =
            Box::pin(self.service().acquire(self.caller(), self.mode, action, ttl_ms, options))
                .await?;
        Ok(self.outcome(result, false))
    }

    /// Reads a request that changes nothing: its options, and the other parameters.
    pub fn read_query(&self) -> Result<(QueryOptions, Params<'_>), RequestError> {
        let mut params = self.params()?;
        let options = params.query_options()?;
        if let Some(position) = &options.min_revision {
            self.check_revision(&MIN_REVISION, &position.revision)?;
        }
        // Without this check the read would fail with `no_quorum`, and clients would repeat it.
        if let Consistency::Quorum(nodes) = options.consistency
            && let Some(max) =
                self.service().read_nodes_max(self.caller(), self.mode)?.filter(|max| nodes > *max)
        {
            return Err(RequestError::malformed(format!(
                "r={nodes} is more than the cluster's size: use r={max} at most"
            )));
        }
        Ok((options, params))
    }

    /// Rejects a revision that the registry has never issued, such as one of the other mode.
    pub fn check_revision(&self, param: &Param, revision: &Revision) -> Result<(), RequestError> {
        if self.service().may_have_issued(self.caller(), self.mode, revision)? {
            return Ok(());
        }
        let reason =
            format!("not a revision of {}: use a revision from a response or an event", self.mode);
        Err(params::invalid(param, &revision.to_string(), reason))
    }

    /// Executes a query, and returns the response.
    pub async fn query(&self, mut query: Query, options: &QueryOptions) -> HandlerResult {
        let group =
            if let Query::Members { group, .. } = &query { Some(group.clone()) } else { None };
        let read = |query| self.service().query(self.caller(), self.mode, query, options);
        let result = match long_page(&mut query) {
            // Boxed, so that the future of a lookup does not grow.
            Some(_) => {
                Box::pin(self.read_list(&query, options.deadline, read(query.clone()))).await??
            }
            None => read(query).await?,
        };
        Ok(self.query_response(group.as_ref(), result))
    }
}
