//! `ap`: searches for a better server when the current server responds but is unsure.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use quorate_api::{Mode, Page, Provenance, Query, QueryResult, Reply};
use tokio::time::Instant;

use super::call::Call;
use super::failover::{Position, Servers};
use super::options::CallOptions;

/// The timeout of a background search.
pub(crate) const SEARCH_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a search may delay a request that already has a response.
pub(crate) const BRIEF_SEARCH_TIMEOUT: Duration = Duration::from_millis(300);

/// How good a server is for a client, from worst to best. A lease moves only to a better server,
/// so it does not go back and forth (protocol H4).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Standing {
    /// The server reaches at most half of all servers.
    NoMajority,
    /// The server reaches a majority, and will be sure within 10 s. Leases must have moved to it by
    /// then.
    Unsure,
    /// The server is sure, or the mode is `cp`.
    Sure,
}

impl Standing {
    pub fn of(provenance: &Provenance) -> Self {
        match (provenance.is_sure, provenance.peers) {
            (None | Some(true), _) => Self::Sure,
            // The server counts towards the majority, but is not included in `peers`.
            (Some(false), Some((reached, peers))) if reached < peers.div_ceil(2) => {
                Self::NoMajority
            }
            (Some(false), _) => Self::Unsure,
        }
    }
}

/// Returns a query that is cheap, and that every credential may make.
pub(crate) fn probe() -> Query {
    Query::Leases { page: Page { limit: 1, ..Page::default() }, of: None }
}

/// Sends a query to one server. Returns `None` if it fails or times out.
pub(crate) async fn ask_one(
    servers: &Servers,
    at: Position,
    query: &Query,
    options: &CallOptions,
) -> Option<Reply<QueryResult>> {
    let deadline = Instant::now() + options.timeout;
    let caller = servers.caller(at, deadline).await.ok()?;
    let options = CallOptions {
        timeout: deadline.saturating_duration_since(Instant::now()),
        ..options.clone()
    };
    caller.call(Call::query(Mode::Ap, query), &options).await.ok()
}

/// Sends a query to all servers except one, and returns the first wanted response. The queries are
/// concurrent, so that a server that hangs does not delay the others.
pub(crate) async fn ask_others(
    servers: &Servers,
    except: Position,
    query: &Query,
    options: &CallOptions,
    is_wanted: impl Fn(&Reply<QueryResult>) -> bool,
) -> Option<(Reply<QueryResult>, Position)> {
    let mut responses = FuturesUnordered::new();
    for at in servers.all().into_iter().filter(|at| *at != except) {
        responses.push(async move { Some((ask_one(servers, at, query, options).await?, at)) });
    }
    while let Some(result) = responses.next().await {
        if result.as_ref().is_some_and(|(reply, _)| is_wanted(reply)) {
            return result;
        }
    }
    None
}

/// Returns another server with a better standing, if one responds in time.
pub(crate) async fn find_better(
    servers: &Servers,
    except: Position,
    than: Standing,
    timeout: Duration,
) -> Option<Position> {
    let is_better = |reply: &Reply<QueryResult>| Standing::of(&reply.provenance) > than;
    ask_others(servers, except, &probe(), &CallOptions::with_timeout(timeout), is_better)
        .await
        .map(|(_, at)| at)
}
