//! One shard of a worker: it is registered, its handler runs, and it is released.

use std::sync::{Arc, Weak};
use std::time::Duration;

use quorate_api::{Rejection, Token};
use tokio::sync::SetOnce;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::RETRY_PAUSE;
use super::shares::{PoolMeta, PoolView};
use super::worker::PoolWorker;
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
    name: Weak<HeldEntry>,
    stop: Arc<SetOnce<()>>,
}

/// A shard that this worker is claiming, running or releasing. A worker has at most one claim for
/// each shard, so two handlers of a shard never overlap.
#[derive(Clone)]
pub(super) struct Claim {
    pub index: usize,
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
        let turn = worker.requests.acquire().await;
        if self.is_stopped() {
            return Ok(self.index);
        }
        let claimed = election.try_now().await;
        drop(turn);

        let pause = match claimed {
            Ok(name) => {
                let lease = name.lease().id();
                let mut task = self.run_handler(worker, name, handler).await;
                if timeout(pool.grace.max(CANCEL_TIME_MIN), task.shutdown()).await.is_err() {
                    return Err(RecipeError::HandlerStuck { shard: election.name().clone() });
                }
                let turn = timeout(pool.client.options().timeout, worker.requests.acquire()).await;
                if turn.is_err() || pool.client.revoke_lease(&lease).await.is_err() {
                    tokio::spawn(revoke_eventually(pool.client.clone(), lease, pool.ttl));
                }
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
        let _ = timeout(pause, self.stop.wait()).await;
        Ok(self.index)
    }

    /// Waits until the handler may start (protocol H6), or until the claim is over.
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

    /// Runs the handler until it has ended, or has to be cancelled. Returns its task.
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
            name: Arc::downgrade(&name),
            stop: self.stop.clone(),
        };
        let mut task = JoinSet::new();
        if !shard.is_active() {
            return task;
        }

        worker.history().on_start(index, Instant::now());
        task.spawn(while_holding(name.clone(), handler(shard.clone())));
        let grace_period = async {
            shard.stopping().await;
            sleep(worker.pool.grace).await;
        };
        tokio::select! {
            biased;
            loss = name.lost() => {
                tracing::warn!(index, %loss, "a shard was lost");
                self.stop();
            }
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

    /// Returns whether the handler should keep working: the shard is held, and is not being handed
    /// over.
    pub fn is_active(&self) -> bool {
        !self.stop.initialized() && self.is_held()
    }

    /// Returns whether this worker still owns the shard. This stays true while a handler cleans up
    /// before a handover.
    pub fn is_held(&self) -> bool {
        self.name.upgrade().is_some_and(|name| name.is_held())
    }

    /// Waits until the handler should return.
    pub async fn stopping(&self) {
        self.stop.wait().await;
    }
}
