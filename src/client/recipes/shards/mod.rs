//! A pool of workers that divide shards among themselves (protocol H6).
//!
//! Each shard is the name of an election, so it has one owner regardless of what the workers
//! believe about each other. The group of workers only tells each worker how many shards it should
//! claim.
//!
//! - this file: the settings of a worker
//! - [`shares`]: what a worker concludes from the pool's entries
//! - [`readiness`]: whether a worker should get shards
//! - [`worker`], [`run`]: a worker's state, and the loop that starts and stops claims
//! - [`announce`]: keeps the worker's state in the group of workers up to date
//! - [`claim`]: one shard, from its registration to its release

mod announce;
mod claim;
mod readiness;
mod run;
mod shares;
mod worker;

use std::time::Duration;

use quorate_api::{Group as GroupName, Name, Owner};

pub use self::claim::Shard;
use self::worker::PoolWorker;
use super::error::{RecipeError, require_cp};
use crate::client::Client;
use crate::entries::{IntoIdent, ident};

/// The delay after a failed request, and before a handler that has returned is started again.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// One worker of a pool. It runs a handler for each shard of its fair share.
#[derive(Clone, Debug)]
#[must_use = "a worker does nothing before `run`"]
pub struct Shards {
    client: Client,
    /// A shard's name is this prefix, followed by the shard's index.
    prefix: String,
    worker: Owner,
    group: GroupName,
    count: usize,
    ttl: Duration,
    ready_after: Duration,
    grace: Duration,
}

impl Shards {
    /// Creates a worker for a pool of `count` shards. `worker` tells operators who owns a shard.
    ///
    /// # Errors
    ///
    /// Fails if the count is 0, if a name is invalid, or if the client's mode is not `cp`.
    pub fn new(
        client: &Client,
        pool: impl IntoIdent<Name>,
        worker: impl IntoIdent<Owner>,
        count: usize,
    ) -> Result<Self, RecipeError> {
        require_cp(client, "a pool of shards")?;
        if count == 0 {
            return Err(RecipeError::Zero { what: "the number of shards" });
        }
        let pool: Name = ident(pool)?;
        Ok(Self {
            client: client.clone(),
            prefix: format!("{pool}/shards/"),
            worker: ident(worker)?,
            group: format!("{pool}/workers").parse()?,
            count,
            ttl: Duration::from_secs(10),
            ready_after: Duration::from_secs(5),
            grace: Duration::from_secs(5),
        })
    }

    /// Sets how long the shards stay taken if this worker fails. The default is 10 s.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = ttl;
        self
    }

    /// Sets how long this worker has to run before ready workers give it shards, so that a worker
    /// in a crash loop gets none. The default is 5 s.
    pub fn ready_after(mut self, time: Duration) -> Self {
        self.ready_after = time;
        self
    }

    /// Sets how long a handler may take to stop before it is cancelled. The default is 5 s.
    pub fn grace(mut self, time: Duration) -> Self {
        self.grace = time;
        self
    }

    /// Works until `shutdown` completes, and then hands the shards over.
    ///
    /// Each handler runs as a task, and should return once [`Shard::is_active`] is false. It is
    /// cancelled after the [grace period](Shards::grace), or immediately if its shard is lost. A
    /// shard is released only after its task has ended. Cancelling does not stop the work that a
    /// handler has spawned, for example with `spawn_blocking`.
    ///
    /// If a handler returns early or panics, its shard is claimed again after a second. If all
    /// handlers do so, the worker leaves its shards to the others for a while. It stands by while
    /// the pool has another number of shards. Dropping this future cancels all handlers, and their
    /// shards expire one TTL after they have ended.
    ///
    /// # Errors
    ///
    /// Fails if a server rejects the requests, or if a handler
    /// [cannot be cancelled](RecipeError::HandlerStuck). An outage is not an error.
    pub async fn run<F>(
        &self,
        handler: impl Fn(Shard) -> F,
        shutdown: impl Future,
    ) -> Result<(), RecipeError>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        PoolWorker::new(self).run(handler, async { drop(shutdown.await) }).await
    }
}
