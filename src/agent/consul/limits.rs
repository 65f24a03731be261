//! The resources that the clients of the Consul port share (protocol G5).
//!
//! A program that floods the agent must neither exhaust its memory nor lock other programs out.
//! There are two mechanisms:
//!
//! - Expensive work waits in a [`FairQueue`] for a *turn*. One access token gets at most half of a
//!   queue's turns, which is its *share*.
//! - A long response reserves *room*, which is its part of a common number of bytes. A client that
//!   holds room without reading its response is disconnected.
//!
//! Turns and room are returned when they are dropped. A request that has waited too long for either
//! fails with status 500.

use std::collections::HashMap;
use std::hash::{BuildHasher, Hash};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_client::AccessToken;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep, timeout};

use super::body::ResponseBody;
use super::response::ApiError;
use crate::budget::AgentBudget;

/// The longest wait for a turn at the servers, or for room for a response.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest wait behind other lists.
const LIST_QUEUE_TIMEOUT: Duration = Duration::from_secs(60);
/// The time that a client has to read a long response while no other request waits for room.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// The time that a client has to read a long response while other requests wait for room. It is
/// extended by 1 ms for every [`READ_BYTES_PER_MS`] of the response.
const READ_GRACE: Duration = Duration::from_millis(250);
const READ_BYTES_PER_MS: u64 = 64 * 1024;
/// The interval at which an unread response checks whether other requests wait for room.
const CONTENTION_POLL: Duration = Duration::from_millis(50);
/// The size of a queue in which each of two access tokens can have one turn.
const ONE_TURN_PER_TOKEN: usize = 2;

/// The queues of the Consul port. Each kind of work has its own, so that lists and blocking queries
/// cannot delay the renewal of a session.
#[derive(Debug)]
pub(super) struct SharedLimits {
    /// Requests to the servers, apart from those of the next two queues.
    pub requests: FairQueue,
    /// The requests that confirm blocking queries.
    pub confirmations: FairQueue,
    /// Pages of keys, from their request until they are dropped.
    pub pages: FairQueue,
    /// Transactions, and the large values of single keys, for as long as they are in memory.
    pub large_values: FairQueue,
    /// Lists that hold room while they wait for their next page. If many grew at the same time,
    /// none would have enough room to finish.
    pub growing_lists: FairQueue,
    /// Consistent queries of the catalog. Each holds a copy of its own, so one runs at a time.
    pub consistent_catalog: FairQueue,
    /// Held while a long catalog response has been rendered but its memory is not reserved yet.
    pub long_catalog: tokio::sync::Mutex<()>,
    /// The room for long responses, with one permit for each byte.
    response_bytes: Arc<Semaphore>,
}

impl SharedLimits {
    pub fn new(budget: &AgentBudget) -> Self {
        Self {
            requests: FairQueue::new(budget.server_requests, QUEUE_TIMEOUT),
            confirmations: FairQueue::new(budget.server_requests, QUEUE_TIMEOUT),
            pages: FairQueue::new(budget.pages, LIST_QUEUE_TIMEOUT),
            large_values: FairQueue::new(budget.pages, QUEUE_TIMEOUT),
            growing_lists: FairQueue::new(ONE_TURN_PER_TOKEN, LIST_QUEUE_TIMEOUT),
            consistent_catalog: FairQueue::new(ONE_TURN_PER_TOKEN, QUEUE_TIMEOUT),
            long_catalog: tokio::sync::Mutex::default(),
            response_bytes: Arc::new(Semaphore::new(budget.response_bytes)),
        }
    }

    /// Reserves room for everything that has been written to a body, waiting if necessary.
    pub async fn reserve(&self, body: &mut ResponseBody) -> Result<(), ApiError> {
        let missing = body.missing_room() as u32;
        if missing == 0 {
            return Ok(());
        }

        let acquiring = self.response_bytes.clone().acquire_many_owned(missing);
        let Ok(Ok(room)) = timeout(QUEUE_TIMEOUT, acquiring).await else {
            return Err(busy());
        };
        body.add_room(room);
        Ok(())
    }

    /// Waits until a response of `len` bytes has been unread for too long. That is the case as soon
    /// as its grace period is over and another request needs room, or else after [`READ_TIMEOUT`].
    pub async fn wait_until_overdue(&self, len: usize) {
        let deadline = Instant::now() + READ_TIMEOUT;
        sleep(READ_GRACE + Duration::from_millis(len as u64 / READ_BYTES_PER_MS)).await;

        // The semaphore assigns all free permits to its first waiter, so none is free if one waits.
        while self.response_bytes.available_permits() > 0 && Instant::now() < deadline {
            sleep(CONTENTION_POLL).await;
        }
    }
}

/// A concurrency limit, of which one access token may use half. Its further requests wait in a
/// separate queue, so that they do not delay other access tokens.
#[derive(Debug)]
pub(super) struct FairQueue {
    /// The turns of all clients together.
    all: Arc<Semaphore>,
    /// The shares in use, keyed by the hash of an access token, or of an access token and a prefix.
    shares: Mutex<HashMap<u64, Weak<Semaphore>>>,
    /// The number of turns in one share.
    share_size: usize,
    wait_max: Duration,
}

/// The permission of a [`FairQueue`] to do one piece of work. Dropping it ends the turn.
#[derive(Debug)]
pub(super) struct Turn {
    _of_token: OwnedSemaphorePermit,
    _of_all: OwnedSemaphorePermit,
}

impl FairQueue {
    fn new(limit: usize, wait_max: Duration) -> Self {
        Self {
            all: Arc::new(Semaphore::new(limit)),
            shares: Mutex::default(),
            share_size: limit / 2,
            wait_max,
        }
    }

    /// Waits for a turn. Fails if the wait takes too long.
    pub async fn wait(&self, token: &AccessToken) -> Result<Turn, ApiError> {
        // The share comes first, so that the excess requests of one access token do not queue for
        // the common turns ahead of other clients.
        let acquiring = async {
            let of_token = self.share_of(token).acquire_owned().await.ok()?;
            let of_all = self.all.clone().acquire_owned().await.ok()?;
            Some(Turn { _of_token: of_token, _of_all: of_all })
        };

        match timeout(self.wait_max, acquiring).await {
            Ok(Some(turn)) => Ok(turn),
            Ok(None) | Err(_) => Err(busy()),
        }
    }

    /// Queues first behind the access token's other requests for the same prefix. As a result, a
    /// flood of lists of one prefix barely delays a list of another prefix, even in a cluster
    /// without access tokens.
    pub async fn wait_with_prefix(
        &self,
        token: &AccessToken,
        prefix: &str,
    ) -> Result<Turn, ApiError> {
        // The permit of the prefix is held only until this request has its turn.
        let acquiring = self.share_of((token, prefix)).acquire_owned();
        let _of_prefix = timeout(self.wait_max, acquiring).await.map_err(|_| busy())?;
        self.wait(token).await
    }

    /// Takes a turn if one is free right now.
    pub fn try_take(&self, token: &AccessToken) -> Option<Turn> {
        let of_token = self.share_of(token).try_acquire_owned().ok()?;
        let of_all = self.all.clone().try_acquire_owned().ok()?;
        Some(Turn { _of_token: of_token, _of_all: of_all })
    }

    /// Returns the share of a user, and creates it if none of the user's requests is using one.
    fn share_of(&self, user: impl Hash) -> Arc<Semaphore> {
        let mut shares = self.shares.lock();
        let user = shares.hasher().hash_one(user);
        if let Some(share) = shares.get(&user).and_then(Weak::upgrade) {
            return share;
        }

        // Forget unused shares, because clients can make up any number of tokens and prefixes.
        shares.retain(|_, share| share.strong_count() > 0);
        let share = Arc::new(Semaphore::new(self.share_size));
        shares.insert(user, Arc::downgrade(&share));
        share
    }
}

fn busy() -> ApiError {
    ApiError::new(
        500,
        "not applied: the agent is overloaded or its servers are slow; try again, or raise its \
         --memory",
    )
}
