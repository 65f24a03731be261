//! One shard of a worker, from its registration to its release (protocol H6).
//!
//! A *claim* registers the shard's name, waits until the worker's view of the pool confirms it,
//! runs the program's *handler*, and releases the name. Two handlers of a shard must never overlap,
//! so the name is released only after the handler's task has ended.
//!
//! Each claim has a lease of its own. With a shared lease, the next claim of the shard could get
//! the same fencing token, and a delayed release would free the shard under its new handler.

use std::sync::{Arc, Weak};
use std::time::Duration;

use quorate_api::{Guard, Rejection, Token};
use tokio::sync::SetOnce;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::RETRY_PAUSE;
use super::shares::{PoolMeta, PoolView};
use super::worker::PoolWorker;
use crate::leases::OwnLease;
use crate::leases::ending::revoke_eventually;
use crate::recipes::election::{Election, HeldEntry};
use crate::recipes::error::{RecipeError, may_retry};

/// The time that the local copy gets to catch up when another worker has claimed a shard first.
const RACE_PAUSE: Duration = Duration::from_millis(50);
/// The least time that a cancelled handler gets to reach its next `await`.
const CANCEL_TIME_MIN: Duration = Duration::from_secs(1);

/// A shard, as its handler sees it.
#[derive(Clone, Debug)]
pub struct Shard {
    index: usize,
    token: Token,
    guard: Guard,
    /// Weak, so that a clone that outlives the handler does not keep the shard's lease alive.
    name: Weak<HeldEntry>,
    stop: Arc<SetOnce<()>>,
}

/// A shard that this worker is claiming, running or releasing. A worker has at most one claim for
/// each shard, so two handlers of a shard never overlap.
#[derive(Clone)]
pub(super) struct Claim {
    pub index: usize,
    /// The signal to stop, which all clones and the handler share. Dropping any clone sets it.
    stop: Arc<SetOnce<()>>,
}

impl Claim {
    pub fn new(index: usize) -> Self {
        Self { index, stop: Arc::default() }
    }

    pub fn stop(&self) {
        let _ = self.stop.set(());
    }

    pub fn is_stopped(&self) -> bool {
        self.stop.initialized()
    }

    /// Claims the shard, runs its handler, and releases it. Returns the index of the shard.
    pub async fn run<F>(
        self,
        worker: &PoolWorker<'_>,
        handler: &impl Fn(Shard) -> F,
    ) -> Result<usize, RecipeError>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let pool = worker.pool;
        let name = format!("{}{}", pool.prefix, self.index);
        let election = Election::new(&pool.client, name, worker.member.as_str())?
            .ttl(pool.ttl)
            .meta(PoolMeta::encode(pool.count, None));

        // The worker's share may have shrunk during the wait for a turn.
        let turn = worker.requests.acquire().await;
        if self.is_stopped() {
            return Ok(self.index);
        }
        let claimed = election.try_now().await;
        drop(turn);

        let pause = match claimed {
            Ok(name) => {
                let lease = name.lease().own_lease();
                let mut task = self.run_handler(worker, name, handler).await;

                // A task that cannot be cancelled keeps its name alive, through `while_holding`.
                if timeout(pool.grace.max(CANCEL_TIME_MIN), task.shutdown()).await.is_err() {
                    return Err(RecipeError::HandlerStuck { shard: election.name().clone() });
                }
                release(worker, lease).await;
                RETRY_PAUSE
            }
            Err(error) if matches!(error.rejection(), Some(Rejection::NameTaken { .. })) => {
                RACE_PAUSE
            }
            Err(error) if may_retry(&error) => {
                tracing::warn!(
                    shard = %election.name(),
                    %error,
                    "cannot claim a shard yet; retrying"
                );
                RETRY_PAUSE
            }
            Err(error) => return Err(error.into()),
        };

        // The worker may claim this shard again as soon as this function returns.
        let _ = timeout(pause, self.stop.wait()).await;
        Ok(self.index)
    }

    /// Waits until the handler may start, or until the claim is over.
    ///
    /// Workers with different numbers of shards must not run at the same time. A view that contains
    /// this claim also contains every earlier claim, so it would show such a conflict.
    async fn wait_for_confirmation(&self, worker: &PoolWorker<'_>, name: &HeldEntry) {
        let mut views = worker.view.subscribe();
        let confirms = |view: &PoolView| {
            view.tokens.get(&self.index) == Some(&name.token()) && view.conflict.is_none()
        };
        tokio::select! {
            _ = views.wait_for(confirms) => {}
            _ = name.lost() => self.stop(),
            _ = self.stop.wait() => {}
        }
    }

    /// Runs the handler until it has ended, or has to be cancelled. Returns its task, if it started
    /// one, for the caller to cancel.
    async fn run_handler<F>(
        &self,
        worker: &PoolWorker<'_>,
        name: HeldEntry,
        handler: &impl Fn(Shard) -> F,
    ) -> JoinSet<()>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.wait_for_confirmation(worker, &name).await;

        let index = self.index;
        let name = Arc::new(name);
        let shard = Shard {
            index,
            token: name.token(),
            guard: name.guard(),
            name: Arc::downgrade(&name),
            stop: self.stop.clone(),
        };
        let mut task = JoinSet::new();
        if !shard.is_active() {
            return task;
        }

        worker.history().on_start(index, Instant::now());
        task.spawn(while_holding(name.clone(), handler(shard.clone())));

        // A lost shard gets no grace period, because another worker may own it at any time. After
        // a yield, that time comes only with the lease's deadline.
        let deadline = async {
            let loss = name.lost().await;
            self.stop();
            if loss.is_yield() {
                tracing::info!(index, "this worker was asked to yield a shard");
                sleep(name.remaining()).await;
            }
            loss
        };
        let grace_period = async {
            shard.stopping().await;
            sleep(worker.pool.grace).await;
        };
        tokio::select! {
            biased;
            loss = deadline => tracing::warn!(index, %loss, "a shard was lost"),
            result = task.join_next() => if shard.is_active() {
                tracing::warn!(index, ?result, "a handler has exited early; releasing its shard");
                worker.history().on_failure(index, Instant::now());
            },
            () = grace_period => tracing::warn!(
                index,
                "cancelling a handler that has not stopped in time; check `Shard::is_active` in \
                 it, or set a longer `Shards::grace`"
            ),
        }
        worker.history().on_stop(index);
        task
    }
}

/// Revokes the lease of a claim whose handler has ended. After a failure, the client keeps trying
/// in the background (protocol H12).
async fn release(worker: &PoolWorker<'_>, lease: Arc<OwnLease>) {
    let client = &worker.pool.client;
    let turn = timeout(client.options().timeout, worker.requests.acquire()).await;
    let is_revoked = turn.is_ok() && client.revoke_own_lease(&lease).await.is_ok();
    if !is_revoked {
        tokio::spawn(revoke_eventually(client.clone(), lease, worker.pool.ttl));
    }
}

/// Keeps a name alive for as long as the work exists, even if the worker has given up on it.
async fn while_holding(_name: Arc<HeldEntry>, work: impl Future<Output = ()>) {
    work.await;
}

/// A handler that cannot be cancelled has to see that it should stop, even if the future of
/// [`Shards::run`](super::Shards::run) was dropped.
impl Drop for Claim {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Shard {
    /// Returns the number of the shard, counted from 0.
    pub fn index(&self) -> usize {
        self.index
    }

    /// Returns the fencing token. Each owner of a shard has a greater one than the previous owner.
    pub fn token(&self) -> Token {
        self.token
    }

    /// Returns the guard that lets a write succeed only while this worker owns the shard.
    pub fn guard(&self) -> Guard {
        self.guard.clone()
    }

    /// Returns whether the handler should keep working: the shard is held, and is not being handed
    /// over.
    pub fn is_active(&self) -> bool {
        !self.stop.initialized() && self.name.upgrade().is_some_and(|name| name.is_held())
    }

    /// Returns whether this worker still owns the shard. This stays true while a handler cleans up
    /// before a handover, also after the worker was asked to yield.
    pub fn is_held(&self) -> bool {
        self.name.upgrade().is_some_and(|name| !name.remaining().is_zero())
    }

    /// Waits until the handler should return.
    pub async fn stopping(&self) {
        self.stop.wait().await;
    }
}
