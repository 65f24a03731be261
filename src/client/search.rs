//! `ap`: the search for a better server than one that answers, but is unsure.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use quorate_api::{Answer, Mode, Page, Provenance, Query, Reply};
use tokio::time::Instant;

use super::call::Call;
use super::failover::{Position, Servers};
use super::options::CallOptions;

/// How long servers may take to answer a search that no caller waits for.
pub(super) const SEARCH_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a search may delay a call that has an answer already.
pub(super) const BRIEF_SEARCH_TIMEOUT: Duration = Duration::from_millis(300);

pub(super) fn is_sure(provenance: &Provenance) -> bool {
    provenance.is_sure == Some(true)
}

/// Returns false in `cp`, where a server is neither sure nor unsure.
pub(super) fn is_unsure(provenance: &Provenance) -> bool {
    provenance.is_sure == Some(false)
}

/// Returns a query that is cheap, and that every credential may make.
pub(super) fn probe() -> Query {
    Query::Leases { page: Page { limit: 1, ..Page::default() }, of: None }
}

/// Sends a query to one server. Returns none if it gives no answer in time.
pub(super) async fn ask_one(
    servers: &Servers,
    at: Position,
    query: &Query,
    options: &CallOptions,
) -> Option<Reply<Answer>> {
    let deadline = Instant::now() + options.timeout;
    let caller = servers.caller(at, deadline).await.ok()?;
    let options = CallOptions { timeout: deadline.saturating_duration_since(Instant::now()), ..options.clone() };
    caller.call(Call::query(Mode::Ap, query), &options).await.ok()
}

/// Sends a query to all servers but one, and returns the first answer that is wanted. They are
/// asked at the same time, so that a server that hangs hides no other.
pub(super) async fn ask_others(
    servers: &Servers,
    except: Position,
    query: &Query,
    options: &CallOptions,
    is_wanted: impl Fn(&Reply<Answer>) -> bool,
) -> Option<(Reply<Answer>, Position)> {
    let mut answers = FuturesUnordered::new();
    for at in servers.all().into_iter().filter(|at| *at != except) {
        answers.push(async move { Some((ask_one(servers, at, query, options).await?, at)) });
    }
    while let Some(answer) = answers.next().await {
        if answer.as_ref().is_some_and(|(reply, _)| is_wanted(reply)) {
            return answer;
        }
    }
    None
}

/// Returns another server that is sure, if one answers in time.
pub(super) async fn find_sure(servers: &Servers, except: Position, timeout: Duration) -> Option<Position> {
    let options = CallOptions::within(timeout);
    ask_others(servers, except, &probe(), &options, |reply| is_sure(&reply.provenance)).await.map(|(_, at)| at)
}
