//! Announces a worker's state, from which the other workers compute their shares of the shards.
//!
//! The state is in the metadata of the worker's membership in the group of workers. A worker is
//! `Starting` at first, and usually `Ready` a few seconds later. If its handlers keep failing, it
//! *withdraws*: it is `Failing` for a while, so that the ready workers take its shards.
//!
//! The state that the worker has *announced* is the one that it wrote last. The state with which it
//! is *listed* is the one that its watch of the pool shows.

use std::convert::Infallible;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::RETRY_PAUSE;
use super::shares::{Assignment, PoolMeta, WorkerState};
use super::worker::PoolWorker;
use crate::error::Error;
use crate::recipes::error::may_retry;
use crate::recipes::group::{Group, HeldMembership};

/// The interval at which a worker checks whether its state has changed.
const CHECK_PERIOD: Duration = Duration::from_millis(250);

impl PoolWorker<'_> {
    /// Joins the group of workers, and keeps this worker's state in it up to date. The membership
    /// is stored in `membership`, so that the caller still has it after cancelling this future.
    pub async fn announce(
        &self,
        membership: &mut Option<HeldMembership>,
    ) -> Result<Infallible, Error> {
        let mut views = self.view.subscribe();
        let mut announced = WorkerState::Starting;
        let mut held = membership.insert(self.join(announced).await?);
        let joined_at = Instant::now();
        let mut announced_at = joined_at;

        loop {
            // The state also changes with time, so do not wait for a new view indefinitely.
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
                self.log_withdrawal();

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

    fn log_withdrawal(&self) {
        tracing::warn!(
            group = %self.pool.group,
            retry_in = ?self.history().withdrawal(Instant::now()).unwrap_or_default(),
            "all handlers of this worker fail, so it leaves its shards to ready workers"
        );
    }

    /// Returns the state that this worker should announce now.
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
            match workers.try_join(self.member.as_str(), &meta, self.pool.ttl).await {
                Err(error) if may_retry(&error) => {
                    tracing::warn!(%error, "cannot join the pool yet; retrying")
                }
                result => return result,
            }
            sleep(RETRY_PAUSE).await;
        }
    }
}
