//! The API of one mode: calls to its registry, each with a deadline.

use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::{Body, Bytes};
use axum::http::{Method, Response};
use quorate_api::{
    Action, Answer, FailureReason, KeepAliveReply, Mode, Outcome, PAGE_LIMIT_DEFAULT, PAGE_LIMIT_MAX, Page, Query,
    Recipient, Refusal, Reply, Revision, Token, WatchRequest,
};
use tokio::time::sleep_until;

use super::auth::Principal;
use super::request::{self, HttpRequest, Params};
use super::response::{AnswerFormat, Rejection};
use super::watch::ChangeCache;
use super::{ApiContext, permissions};
use crate::registry::{
    CommandFailure, CommandOptions, KeepAlive, QueryFailure, QueryOptions, Registry, WatchFailure, WatchStream,
};

/// The time that a call has after its deadline. A registry knows the deadline, and should itself
/// say by then what it has done.
const DEADLINE_MARGIN: Duration = Duration::from_millis(250);
/// A command without an answer may have been applied.
const NO_ANSWER: CommandFailure = CommandFailure::Unknown(FailureReason::Timeout);

type QueryFuture<'a> = Pin<Box<dyn Future<Output = Result<Reply<Answer>, QueryFailure>> + Send + 'a>>;

/// The API of one mode: its registry, and the state that all routes share.
pub(super) struct ModeApi {
    pub mode: Mode,
    pub context: Arc<ApiContext>,
    pub changes: Arc<ChangeCache>,
    registry: Arc<dyn Registry>,
}

/// The parts of a request from which a handler makes a command or query.
pub(super) struct CallInput<'r> {
    pub api: &'r ModeApi,
    pub request: &'r HttpRequest,
    pub params: Params<'r>,
    /// Empty for queries and for DELETE.
    pub body: Bytes,
}

impl ModeApi {
    pub fn new(mode: Mode, context: Arc<ApiContext>) -> Self {
        let registry = match mode {
            Mode::Cp => context.state.cp.clone(),
            Mode::Ap => context.state.ap.clone(),
        };
        Self { mode, context, changes: Arc::new(ChangeCache::new()), registry }
    }

    /// Reads a request that may change something. `build` makes the command.
    pub async fn read_command<T>(
        &self,
        request: &mut HttpRequest,
        known: &[&'static str],
        build: impl FnOnce(&mut CallInput) -> Result<T, Rejection>,
    ) -> Result<(T, CommandOptions), Rejection> {
        let arrived = Instant::now();
        let mut params = Params::parse(request.uri.query(), known)?;
        let options = params.command_options(self.mode, arrived)?;
        let options = CommandOptions { by: request.caller.acts_as(), ..options };
        let body = match permissions::check_path(request) {
            Err(forbidden) => return Err(request::refuse_body(&mut request.body, forbidden).await),
            // The body of a DELETE has no meaning.
            Ok(()) if request.method == Method::DELETE => Bytes::new(),
            Ok(()) => request::read_body(&mut request.body, &request.permit, options.deadline).await?,
        };
        let command = build(&mut CallInput { api: self, request, params, body })?;
        Ok((command, options))
    }

    /// Executes the command that `build` makes, and returns the answer.
    pub async fn command(
        &self,
        mut request: HttpRequest,
        known: &[&'static str],
        build: fn(&mut CallInput) -> Result<Action, Rejection>,
    ) -> Response<Body> {
        let build = |input: &mut CallInput| {
            let action = build(input)?;
            permissions::check_action(&input.request.caller, &action)?;
            Ok(action)
        };
        let (action, options) = match self.read_command(&mut request, known, build).await {
            Ok(read) => read,
            Err(rejection) => return self.rejected(&request.method, &rejection),
        };
        let retry_is_safe = action.retry_is_safe();
        let result = self.execute(action, &options).await;
        self.outcome(&request.uri, result, retry_is_safe)
    }

    /// Reads a request that changes nothing. `build` makes the query, and a value of its own.
    pub fn read_query<T>(
        &self,
        request: &HttpRequest,
        known: &[&'static str],
        build: impl FnOnce(&mut CallInput) -> Result<(Query, T), Rejection>,
    ) -> Result<(Query, T, QueryOptions), Rejection> {
        let arrived = Instant::now();
        let mut params = Params::parse(request.uri.query(), known)?;
        let options = params.query_options(self.mode, arrived)?;
        if let Some(revision) = &options.min_revision {
            self.check_revision("min_revision", revision)?;
        }
        let mut input = CallInput { api: self, request, params, body: Bytes::new() };
        let (query, value) = build(&mut input)?;
        permissions::check_query(&request.caller, &query)?;
        Ok((query, value, options))
    }

    /// Asks the registry the query that `build` makes, and returns the answer.
    pub async fn query(
        &self,
        request: HttpRequest,
        known: &[&'static str],
        build: fn(&mut CallInput) -> Result<(Query, AnswerFormat), Rejection>,
    ) -> Response<Body> {
        let (query, format, options) = match self.read_query(&request, known, build) {
            Ok(read) => read,
            Err(rejection) => return self.rejected(&request.method, &rejection),
        };
        let answer = self.ask(query, &options, &request.caller);
        let answer = by_deadline(options.deadline, QueryFailure(FailureReason::Timeout), answer);
        let result = self.context.state.meter.queries.of(self.mode).time(answer).await;
        self.answer(&request.uri, &format, result)
    }

    /// Refuses a revision that this registry has never issued, such as one of the other mode.
    pub fn check_revision(&self, parameter: &str, revision: &Revision) -> Result<(), Rejection> {
        match self.registry.may_have_issued(revision) {
            true => Ok(()),
            false => Err(Rejection::malformed(format!(
                "{parameter}={revision}: not a revision of {}: take one from an answer or event",
                self.mode
            ))),
        }
    }

    /// Asks the registry, and returns what the caller may see.
    pub fn ask<'a>(&'a self, query: Query, options: &'a QueryOptions, caller: &'a Principal) -> QueryFuture<'a> {
        match caller.is_admin() {
            true => self.registry.query(query, options),
            false => Box::pin(permissions::query(&*self.registry, query, options, caller)),
        }
    }

    pub async fn execute(&self, action: Action, options: &CommandOptions) -> Result<Reply<Outcome>, CommandFailure> {
        let result = by_deadline(options.deadline, NO_ANSWER, self.registry.execute(action, options));
        self.context.state.meter.commands.of(self.mode).time(result).await
    }

    pub async fn batch(
        &self,
        actions: Vec<Action>,
        options: &CommandOptions,
    ) -> Result<Reply<Vec<Outcome>>, CommandFailure> {
        let result = by_deadline(options.deadline, NO_ANSWER, self.registry.batch(actions, options));
        self.context.state.meter.commands.of(self.mode).time(result).await
    }

    pub async fn keep_alive(
        &self,
        keep: KeepAlive,
        options: &CommandOptions,
    ) -> Result<Reply<Vec<Result<KeepAliveReply, Refusal>>>, CommandFailure> {
        by_deadline(options.deadline, NO_ANSWER, self.registry.keep_alive(keep, options)).await
    }

    /// Sends a message, and returns the number of inboxes that got it. None: the name has no owner.
    pub async fn send(
        &self,
        to: Recipient,
        text: Arc<str>,
        options: &CommandOptions,
    ) -> Result<Reply<Option<u64>>, CommandFailure> {
        let sent = self.context.state.messages.send(self.mode, to, text, options.deadline);
        by_deadline(options.deadline, NO_ANSWER, sent).await
    }

    pub async fn watch(&self, watch: WatchRequest, deadline: Instant) -> Result<Box<dyn WatchStream>, WatchFailure> {
        by_deadline(deadline, WatchFailure::Failed(FailureReason::Timeout), self.registry.watch(watch, deadline)).await
    }
}

impl CallInput<'_> {
    pub fn token(&mut self) -> Result<Option<Token>, Rejection> {
        let mode = self.api.mode;
        self.params.parsed("token", |text| Token::parse(mode, text))
    }

    /// Reads `prefix`, `after` and `limit`.
    pub fn page(&mut self) -> Result<Page, Rejection> {
        let limit = self.params.number("limit", 1, PAGE_LIMIT_MAX as u64)?;
        Ok(Page {
            prefix: self.params.take("prefix").unwrap_or_default().into_owned(),
            after: self.params.take("after").map(|after| after.into_owned()),
            limit: limit.map_or(PAGE_LIMIT_DEFAULT, |limit| limit as usize),
        })
    }
}

/// Returns the result of a call, or `late` if there is none shortly after the deadline.
pub(super) async fn by_deadline<T, E>(
    deadline: Instant,
    late: E,
    call: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    tokio::select! {
        biased;
        result = call => result,
        // Not `timeout_at`, which always makes a timer: most lookups are answered before.
        () = async { sleep_until((deadline + DEADLINE_MARGIN).into()).await } => Err(late),
    }
}
