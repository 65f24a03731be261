//! A running worker: it announces its state, and starts and stops claims to match its share.
//!
//! The worker watches the pool's entries, and derives a [`PoolView`] from them. The view says how
//! many shards the worker should own (its *share*), and which shards are free. A [`Claim`] handles
//! one shard, from its registration to its release. Meanwhile, the worker *announces* its state in
//! the metadata of its membership, from which the other workers compute their shares.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use quorate_api::{Entry, Filter};
use tokio::time::{Instant, sleep, timeout};

use super::RETRY_PAUSE;
use super::claim::{Claim, Shard};
use super::shares::{Assignment, PoolMeta, PoolView, WorkerState};
use super::worker::PoolWorker;
use crate::error::Error;
use crate::recipes::error::{RecipeError, may_retry};
use crate::recipes::group::{Group, HeldMembership};
use crate::recipes::random;

/// The interval at which a worker checks whether its state has changed.
const CHECK_PERIOD: Duration = Duration::from_millis(250);

impl PoolWorker<'_> {
    /// Works until `shutdown` completes or an error occurs, and then hands the shards over.
    pub async fn run<F>(
        &self,
        handler: impl Fn(Shard) -> F,
        shutdown: impl Future<Output = ()>,
    ) -> Result<(), RecipeError>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let pool = self.pool;
        let filter = Filter {
            groups: vec![pool.group.clone()],
            name_prefixes: vec![pool.prefix.clone()],
            ..Filter::default()
        };
        let mut copy = pool.client.holders_copy(filter, pool.ttl);
        let mut membership = None;

        // The claims, oldest first, and one future for each of them.
        let mut claims = Vec::<Claim>::new();
        let mut running = FuturesUnordered::new();

        // Rebalance whenever the pool has changed or a claim has ended. This is a block of its own,
        // so that an error also leads to the handover below.
        let work = async {
            let mut shutdown = pin!(shutdown);
            let mut announcing = pin!(self.announce(&mut membership));
            loop {
                tokio::select! {
                    entries = copy.changed() => self.update_view(&entries?),
                    Some(ended) = running.next() => {
                        let ended: Result<usize, RecipeError> = ended;
                        let index = ended?;
                        claims.retain(|claim| claim.index != index);
                    }
                    Err(error) = &mut announcing => return Err(error.into()),
                    () = &mut shutdown => return Ok(()),
                }
                for index in self.rebalance(&claims) {
                    let claim = Claim::new(index);
                    running.push(claim.clone().run(self, &handler));
                    claims.push(claim);
                }
            }
        };
        let mut result: Result<(), RecipeError> = work.await;

        // A stopping worker has no share, so the others take each shard as soon as it is free.
        for claim in &claims {
            claim.stop();
        }
        if let Some(membership) = &membership {
            membership.set_meta(PoolMeta::encode(pool.count, Some(WorkerState::Stopping)))?;
        }

        // Wait for every claim, even after an error. The first error is the result.
        while let Some(ended) = running.next().await {
            if let Err(error) = ended
                && result.is_ok()
            {
                result = Err(error);
            }
        }

        if let Some(membership) = membership {
            let _ = membership.leave().await;
        }
        result
    }

    /// Joins the group of workers, and keeps this worker's state in it up to date. The membership
    /// is stored in `membership`, so that the caller still has it after cancelling this future.
    async fn announce(&self, membership: &mut Option<HeldMembership>) -> Result<Infallible, Error> {
        let mut views = self.view.subscribe();
        let mut announced = WorkerState::Starting;
        let mut held = membership.insert(self.join(announced).await?);
        let joined_at = Instant::now();
        let mut announced_at = joined_at;
        loop {
            let _ = timeout(CHECK_PERIOD, views.changed()).await;
            let Some(listed_as) = views.borrow().listed_as else { continue };

            // A failing worker has a share only if no worker is ready. The fault may then lie with
            // the whole pool, and be over as soon as a handler works again.
            let has_share = matches!(views.borrow().assignment, Assignment::Share(_));
            if listed_as == WorkerState::Failing && has_share {
                self.history().recover(Instant::now());
            }

            // Announce a new state. Also repeat one that is not listed after a while, because a
            // delayed write can restore an earlier state (protocol H10).
            let state = self.state(joined_at);
            let is_outdated = listed_as != state && announced_at.elapsed() >= RETRY_PAUSE;
            if state == announced && !is_outdated {
                continue;
            }

            if state == WorkerState::Failing && state != announced {
                tracing::warn!(
                    group = %self.pool.group,
                    retry_in = ?self.history().withdrawal(Instant::now()).unwrap_or_default(),
                    "all handlers of this worker fail, so it leaves its shards to ready workers"
                );
                // Rejoin at the back, to be the last to get a shard that does not divide evenly.
                let _ = membership.take().expect("the worker has joined").leave().await;
                held = membership.insert(self.join(state).await?);
            } else {
                held.set_meta(PoolMeta::encode(self.pool.count, Some(state)))?;
            }
            announced = state;
            announced_at = Instant::now();
        }
    }

    fn state(&self, joined_at: Instant) -> WorkerState {
        if self.history().withdrawal(Instant::now()).is_some() {
            WorkerState::Failing
        } else if joined_at.elapsed() < self.pool.ready_after {
            WorkerState::Starting
        } else if matches!(self.view.borrow().assignment, Assignment::StandBy(_)) {
            WorkerState::Standby
        } else {
            WorkerState::Ready
        }
    }

    /// Joins the group of workers, and retries through an outage.
    async fn join(&self, state: WorkerState) -> Result<HeldMembership, Error> {
        let workers = Group::new(&self.pool.client, &self.pool.group)?;
        let meta = PoolMeta::encode(self.pool.count, Some(state));
        loop {
            match workers.join(self.member.as_str(), &meta, self.pool.ttl).await {
                Err(error) if may_retry(&error) => {
                    tracing::warn!(%error, "cannot join the pool yet; retrying")
                }
                result => return result,
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Publishes a new view, and logs it if the worker has a new reason to wait.
    fn update_view(&self, entries: &[Entry]) {
        let view = PoolView::new(self.pool, &self.member, entries);
        if let Assignment::Share(share) = view.assignment {
            self.history().share = share;
        }

        let reason = reason_to_wait(&view);
        let previous_view = self.view.send_replace(view);
        if reason != reason_to_wait(&previous_view)
            && let Some(reason) = reason
        {
            tracing::warn!(group = %self.pool.group, shards = self.pool.count, "{reason}");
        }
    }

    /// Stops the claims that exceed this worker's share. Returns free shards that fill the share.
    fn rebalance(&self, claims: &[Claim]) -> Vec<usize> {
        let view = self.view.borrow();
        let share = match view.assignment {
            Assignment::Keep => return Vec::new(),
            Assignment::Share(share) => share,
            Assignment::StandBy(_) => 0,
        };

        // The newest claims are stopped first, because they may not have started a handler yet.
        let active = Vec::from_iter(claims.iter().filter(|claim| !claim.is_stopped()));
        for claim in active.iter().skip(share) {
            claim.stop();
        }

        // No handler could start while a worker with another number of shards has a claim.
        if active.len() >= share || view.conflict.is_some() {
            return Vec::new();
        }

        // A stopped claim blocks its shard too, because its handler may still be running.
        let claimed = BTreeSet::from_iter(claims.iter().map(|claim| claim.index));
        let is_free = |index: &usize| !claimed.contains(index) && !view.tokens.contains_key(index);
        let mut free = Vec::from_iter((0..self.pool.count).filter(is_free));

        // In a fixed order, all workers would compete for the same shards.
        free.sort_by_cached_key(|_| random(&self.pool.client));
        free.truncate(share - active.len());
        free
    }
}

/// Explains, for the log, why a worker can run no handlers.
fn reason_to_wait(view: &PoolView) -> Option<String> {
    match (view.assignment, &view.conflict) {
        (Assignment::StandBy(other), _) => Some(format!(
            "this worker stands by until the workers with {other} shards have stopped"
        )),
        (Assignment::Share(_), Some(holder)) => Some(format!(
            "this worker waits for {holder}, which still has another number of shards; if this \
             lasts, end that process"
        )),
        _ => None,
    }
}
