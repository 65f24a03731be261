//! The main loop of a worker, which starts and stops claims to match its share.
//!
//! The worker watches the pool's entries, and derives a [`PoolView`] from them. The view says how
//! many shards the worker should own (its *share*), and which shards are free. A [`Claim`] handles
//! one shard, from its registration to its release.
//!
//! For example, a worker owns all 4 shards when a second worker becomes ready. Its share drops to
//! 2, so it stops its two newest claims. The second worker sees two free shards, and claims them.

use std::collections::BTreeSet;
use std::pin::pin;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use quorate_api::{Entry, Filter};

use super::claim::{Claim, Shard};
use super::shares::{Assignment, PoolMeta, PoolView, WorkerState};
use super::worker::PoolWorker;
use crate::recipes::error::RecipeError;
use crate::recipes::group::HeldMembership;
use crate::recipes::random;
use crate::watches::local_copy::LocalCopy;

/// The claims of a worker. Dropping them cancels their handlers.
struct Claims<R> {
    /// One future for each claim, which does its work and returns the index of its shard.
    running: FuturesUnordered<R>,
    /// The handles with which the claims are stopped, oldest first.
    handles: Vec<Claim>,
}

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
        let mut claims = Claims { running: FuturesUnordered::new(), handles: Vec::new() };

        // The handover follows even after an error. The first error is the result.
        let run_claim = |claim: Claim| claim.run(self, &handler);
        let worked = self.work(&mut copy, &mut membership, &mut claims, run_claim, shutdown).await;
        let handed_over = self.hand_over(membership.as_ref(), &mut claims).await;

        if let Some(membership) = membership {
            let _ = membership.leave().await;
        }
        worked.and(handed_over)
    }

    /// Rebalances whenever the pool has changed or a claim has ended, until `shutdown` or an error.
    /// Meanwhile, the worker joins the group of workers, and announces its state there.
    async fn work<R: Future<Output = Result<usize, RecipeError>>>(
        &self,
        copy: &mut LocalCopy,
        membership: &mut Option<HeldMembership>,
        claims: &mut Claims<R>,
        run_claim: impl Fn(Claim) -> R,
        shutdown: impl Future<Output = ()>,
    ) -> Result<(), RecipeError> {
        let mut shutdown = pin!(shutdown);
        let mut announcing = pin!(self.announce(membership));
        loop {
            tokio::select! {
                entries = copy.changed() => self.update_view(&entries?),
                Some(ended) = claims.running.next() => {
                    let index = ended?;
                    claims.handles.retain(|claim| claim.index != index);
                }
                Err(error) = &mut announcing => return Err(error.into()),
                () = &mut shutdown => return Ok(()),
            }

            for index in self.rebalance(&claims.handles) {
                let claim = Claim::new(index);
                claims.running.push(run_claim(claim.clone()));
                claims.handles.push(claim);
            }
        }
    }

    /// Stops all claims, and waits for each of them, even if another has failed.
    async fn hand_over<R: Future<Output = Result<usize, RecipeError>>>(
        &self,
        membership: Option<&HeldMembership>,
        claims: &mut Claims<R>,
    ) -> Result<(), RecipeError> {
        for claim in &claims.handles {
            claim.stop();
        }

        // A stopping worker has no share, so the others take each shard as soon as it is free.
        if let Some(membership) = membership {
            membership.set_meta(PoolMeta::encode(self.pool.count, Some(WorkerState::Stopping)))?;
        }

        let mut result = Ok(());
        while let Some(ended) = claims.running.next().await {
            if let Err(error) = ended
                && result.is_ok()
            {
                result = Err(error);
            }
        }
        result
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
