//! A pool of workers that divide shards among themselves (protocol H6).
//!
//! Each shard is the name of an election, so it has one owner regardless of what the workers
//! believe about each other. The group of workers only tells each worker how many shards it should
//! claim.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::{Semaphore, SetOnce};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::error::{RecipeError, may_retry, require_cp};
use super::random;
use super::rank::SharedSetting;
use crate::{
    Client, Election, Entry, Error, Filter, Group, HeldEntry, HeldMembership, Holder, IntoIdent,
    Name, Owner, Rejection, Token,
};

/// The delay after a failed request, and before a handler that has returned is started again.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// The time that the local copy gets to catch up when another worker has claimed a shard first.
const RACE_PAUSE: Duration = Duration::from_millis(50);
/// The maximum number of concurrent claims and releases. Each of them needs a connection.
const REQUESTS_MAX: usize = 16;

/// One worker of a pool. It runs a handler for each shard of its fair share.
#[derive(Clone, Debug)]
#[must_use = "a worker does nothing before `run`"]
pub struct Shards {
    client: Client,
    /// A shard's name is this prefix, followed by the shard's index.
    prefix: String,
    worker: Owner,
    count: SharedSetting,
    ttl: Duration,
    requests: Arc<Semaphore>,
}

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
struct Claim {
    index: usize,
    stop: Arc<SetOnce<()>>,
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
        let pool: Name = pool.try_into().map_err(Into::<Error>::into)?;
        Ok(Self {
            client: client.clone(),
            prefix: format!("{pool}/shards/"),
            worker: worker.try_into().map_err(Into::<Error>::into)?,
            count: SharedSetting {
                group: format!("{pool}/workers").parse()?,
                key: "shards",
                value: count,
            },
            ttl: Duration::from_secs(10),
            requests: Arc::new(Semaphore::new(REQUESTS_MAX)),
        })
    }

    /// Sets how long the shards stay taken if this worker fails. The default is 10 s.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = ttl;
        self
    }

    /// Works until `shutdown` completes, and then hands the shards over.
    ///
    /// Each handler runs as a task, and should return once [`Shard::is_active`] is false. A shard
    /// is released only after that. If a shard is lost, its handler is cancelled. A handler that
    /// returns early or panics is started again after a second. Dropping this future cancels all
    /// handlers, and their shards expire after the TTL.
    ///
    /// # Errors
    ///
    /// Fails if a server rejects the requests, or if the pool has another number of shards. An
    /// outage is not an error.
    pub async fn run<F>(
        &self,
        handler: impl Fn(Shard) -> F,
        shutdown: impl Future,
    ) -> Result<(), RecipeError>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let mut shutdown = pin!(async { drop(shutdown.await) });
        let member = format!("{}/{:016x}", self.worker, random(&self.client));
        let membership = tokio::select! {
            membership = self.join(&member) => membership?,
            () = &mut shutdown => return Ok(()),
        };
        let groups = vec![self.count.group.clone()];
        let filter =
            Filter { groups, name_prefixes: vec![self.prefix.clone()], ..Filter::default() };
        let mut copy = self.client.holders_copy(filter, self.ttl);
        let mut claims = Vec::<Claim>::new();
        let mut running = FuturesUnordered::new();

        let work = async {
            let mut entries = Arc::default();
            loop {
                tokio::select! {
                    newest = copy.changed() => entries = newest?,
                    Some(ended) = running.next() => {
                        let ended: Result<usize, Error> = ended;
                        let index = ended?;
                        claims.retain(|claim| claim.index != index);
                    }
                    () = &mut shutdown => return Ok(()),
                }
                for index in self.rebalance(&entries, &member, &claims)? {
                    let claim = Claim { index, stop: Arc::default() };
                    running.push(self.own(claim.clone(), &member, &handler));
                    claims.push(claim);
                }
            }
        };
        let result = work.await;

        // A leaving worker has no share, so the others take each shard as soon as it is free. It
        // stays a member meanwhile, so that no pool with another number of shards can start.
        claims.iter().for_each(Claim::stop);
        membership.set_meta(self.count.leaving_meta())?;
        running.count().await;
        let _ = membership.leave().await;
        result
    }

    async fn join(&self, member: &str) -> Result<HeldMembership, Error> {
        let workers = Group::new(&self.client, &self.count.group)?;
        loop {
            match workers.join(member, self.count.meta(), self.ttl).await {
                Err(error) if may_retry(&error) => {
                    tracing::warn!(%error, "cannot join the pool yet; retrying")
                }
                result => return result,
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Stops the claims that exceed this worker's share. Returns free shards that fill the share.
    fn rebalance(
        &self,
        entries: &[Entry],
        member: &str,
        claims: &[Claim],
    ) -> Result<Vec<usize>, RecipeError> {
        let rank = self.count.rank(entries, |entry| entry.holder_text() == member)?;
        let Some(rank) = rank.filter(|rank| !rank.is_disputed) else { return Ok(Vec::new()) };
        let count = self.count.value;
        let share = count / rank.members + usize::from(rank.ahead < count % rank.members);

        // The newest claims are stopped first, because they may not have started a handler yet.
        let active = Vec::from_iter(claims.iter().filter(|claim| !claim.stop.initialized()));
        active.iter().skip(share).for_each(|claim| claim.stop());
        if active.len() >= share {
            return Ok(Vec::new());
        }

        let owned = entries.iter().filter_map(|entry| match &entry.holder {
            Holder::Owner(name, _) => name.as_str().strip_prefix(&self.prefix).map(str::to_owned),
            Holder::Member(..) => None,
        });
        let taken =
            BTreeSet::from_iter(owned.chain(claims.iter().map(|claim| claim.index.to_string())));
        let mut free =
            Vec::from_iter((0..count).filter(|index| !taken.contains(&index.to_string())));
        // In a fixed order, all workers would compete for the same shards.
        free.sort_by_cached_key(|_| random(&self.client));
        free.truncate(share - active.len());
        Ok(free)
    }

    /// Claims a shard, runs its handler, and releases it. Returns the index of the shard.
    async fn own<F>(
        &self,
        claim: Claim,
        member: &str,
        handler: &impl Fn(Shard) -> F,
    ) -> Result<usize, Error>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let index = claim.index;
        let election =
            Election::new(&self.client, format!("{}{index}", self.prefix), member)?.ttl(self.ttl);
        let turn = self.requests.acquire().await;
        if claim.stop.initialized() {
            return Ok(index);
        }
        let claimed = election.try_now().await;
        drop(turn);

        let pause = match claimed {
            Ok(name) => {
                let lease = name.lease().id();
                self.run_handler(&claim, name, handler).await;
                // If the release fails or gets no turn, the name expires with its lease.
                if let Ok(_turn) =
                    timeout(self.client.options().timeout, self.requests.acquire()).await
                {
                    let _ = self.client.revoke_lease(lease).await;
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
            Err(error) => return Err(error),
        };
        let _ = timeout(pause, claim.stop.wait()).await;
        claim.stop();
        Ok(index)
    }

    /// Returns when the handler's task has ended.
    async fn run_handler<F>(&self, claim: &Claim, name: HeldEntry, handler: &impl Fn(Shard) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let index = claim.index;
        let name = Arc::new(name);
        let shard = Shard {
            index,
            token: name.token(),
            name: Arc::downgrade(&name),
            stop: claim.stop.clone(),
        };
        if !shard.is_active() {
            return;
        }
        let mut task = JoinSet::new();
        task.spawn(handler(shard.clone()));
        let report_slow_stop = async {
            shard.stopping().await;
            loop {
                sleep(self.ttl).await;
                tracing::warn!(
                    index,
                    "a shard cannot move until its handler returns; check `Shard::is_active` in it"
                );
            }
        };
        tokio::select! {
            biased;
            loss = name.lost() => {
                tracing::warn!(index, %loss, "a shard was lost");
                claim.stop();
                task.shutdown().await;
            }
            result = task.join_next() => if shard.is_active() {
                tracing::warn!(
                    index,
                    ?result,
                    "a handler has exited unexpectedly, and will be restarted"
                );
            },
            () = report_slow_stop => {}
        }
    }
}

impl Claim {
    fn stop(&self) {
        let _ = self.stop.set(());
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
