//! The resources that the clients of the Consul port share (protocol G5).

use std::collections::HashMap;
use std::hash::{BuildHasher, Hash};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use quorate_client::AccessToken;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep, timeout};

use super::body::ResponseBody;
use super::response::ApiError;
use crate::budget::AgentBudget;

/// The longest wait for a turn at the servers, or for room for a response.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest wait behind other lists.
const LIST_QUEUE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a client may take to read a long response while no other request is waiting for memory.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a client may take to read a long response while other requests are waiting, plus 1 ms
/// per 64 KiB.
const READ_GRACE: Duration = Duration::from_millis(250);
const CONTENTION_POLL: Duration = Duration::from_millis(50);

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
    /// Lists that hold room while they wait for their next page. If many grew at the same time,
    /// none would have enough room to finish.
    pub growing_lists: FairQueue,
    /// Consistent queries of the catalog. Each holds a copy of its own, so one runs at a time.
    pub consistent_catalog: FairQueue,
    /// Held while a long catalog response has been rendered but its memory is not reserved yet.
    pub long_catalog: tokio::sync::Mutex<()>,
    response_bytes: Arc<Semaphore>,
}

impl SharedLimits {
    pub fn new(budget: &AgentBudget) -> Self {
        Self {
            requests: FairQueue::new(budget.server_requests, QUEUE_TIMEOUT),
            confirmations: FairQueue::new(budget.server_requests, QUEUE_TIMEOUT),
            pages: FairQueue::new(budget.pages, LIST_QUEUE_TIMEOUT),
            growing_lists: FairQueue::new(2, LIST_QUEUE_TIMEOUT),
            consistent_catalog: FairQueue::new(2, QUEUE_TIMEOUT),
            long_catalog: tokio::sync::Mutex::default(),
            response_bytes: Arc::new(Semaphore::new(budget.response_bytes)),
        }
    }

    /// Reserves memory for everything that has been written to a body, waiting if necessary.
    pub async fn reserve(&self, body: &mut ResponseBody) -> Result<(), ApiError> {
        let missing = body.missing_room() as u32;
        if missing > 0 {
            let room =
                timeout(QUEUE_TIMEOUT, self.response_bytes.clone().acquire_many_owned(missing))
                    .await;
            body.add_room(room.ok().and_then(Result::ok).ok_or_else(busy)?);
        }
        Ok(())
    }

    /// Waits until a response of this length has been unread for too long.
    pub async fn overdue(&self, len: usize) {
        let deadline = Instant::now() + READ_TIMEOUT;
        sleep(READ_GRACE + Duration::from_millis(len as u64 >> 16)).await;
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
    all: Semaphore,
    /// The shares in use, keyed by the hash of an access token, or of an access token and a prefix.
    shares: Mutex<HashMap<u64, Weak<Semaphore>>>,
    share: usize,
    wait_max: Duration,
}

/// The permission of a [`FairQueue`] to do one piece of work.
#[derive(Debug)]
pub(super) struct Turn<'a> {
    _of_token: OwnedSemaphorePermit,
    _of_all: SemaphorePermit<'a>,
}

impl FairQueue {
    fn new(limit: usize, wait_max: Duration) -> Self {
        Self { all: Semaphore::new(limit), shares: Mutex::default(), share: limit / 2, wait_max }
    }

    pub async fn wait(&self, token: &AccessToken) -> Result<Turn<'_>, ApiError> {
        let turn = async {
            let of_token = self.share_of(token).acquire_owned().await.ok()?;
            Some(Turn { _of_token: of_token, _of_all: self.all.acquire().await.ok()? })
        };
        timeout(self.wait_max, turn).await.ok().flatten().ok_or_else(busy)
    }

    /// Queues first behind the access token's other requests for the same prefix. As a result, a
    /// flood of lists of one prefix barely delays a list of another prefix, even in a cluster
    /// without access tokens.
    pub async fn wait_with_prefix(
        &self,
        token: &AccessToken,
        prefix: &str,
    ) -> Result<Turn<'_>, ApiError> {
        let of_prefix =
            timeout(self.wait_max, self.share_of((token, prefix)).acquire_owned()).await;
        let _of_prefix = of_prefix.map_err(|_| busy())?;
        self.wait(token).await
    }

    pub fn try_take(&self, token: &AccessToken) -> Option<Turn<'_>> {
        let of_token = self.share_of(token).try_acquire_owned().ok()?;
        Some(Turn { _of_token: of_token, _of_all: self.all.try_acquire().ok()? })
    }

    fn share_of(&self, user: impl Hash) -> Arc<Semaphore> {
        let mut shares = self.shares.lock().unwrap_or_else(PoisonError::into_inner);
        let user = shares.hasher().hash_one(user);
        if let Some(share) = shares.get(&user).and_then(Weak::upgrade) {
            return share;
        }

        // Clients can make up any number of access tokens and prefixes.
        shares.retain(|_, share| share.strong_count() > 0);
        let share = Arc::new(Semaphore::new(self.share));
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
