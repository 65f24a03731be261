//! A client that writes megabytes to `cp`, and sends more instead of less when its requests fail.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use quorate_api::{Action, FailureReason, Meta, Mode, Name};
use quorate_client::{Call, CallOptions, Cause, CommandError};
use rand::RngExt;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::{Cluster, POLL_PERIOD, REQUEST_TIMEOUT};

/// The table grows to this many batches of names (20 MiB in memory), unless a budget stops it.
const BATCHES: usize = 64;
const BATCH_LEN: usize = 16;
const META_LEN: usize = 16_000;
/// The interval between batches, which gives a rate of 1.3 MB/s.
const PERIOD: Duration = Duration::from_millis(200);
/// The interval during a retry storm, which starts when no batch has completed for `STORM_AFTER`.
const STORM_PERIOD: Duration = Duration::from_millis(50);
const STORM_AFTER: Duration = Duration::from_millis(500);
/// A request that has timed out leaves its client's window (protocol M7), but stays in the log.
const STORM_TIMEOUT: Duration = Duration::from_millis(100);
const DELETE_TIMEOUT: Duration = Duration::from_secs(20);

pub struct BulkWriter {
    cluster: Arc<Cluster>,
    task: JoinSet<()>,
}

fn names(batch: usize) -> impl Iterator<Item = Name> {
    (0..BATCH_LEN).map(move |at| format!("bulk/{batch}/{at}").parse().unwrap())
}

impl BulkWriter {
    pub fn start(cluster: &Arc<Cluster>) -> Self {
        let mut task = JoinSet::new();
        task.spawn(write(cluster.clone()));
        Self { cluster: cluster.clone(), task }
    }

    /// Stops writing, and deletes all that was written. The cluster must be healthy.
    pub async fn delete_all(mut self) -> anyhow::Result<()> {
        self.task.shutdown().await;
        sleep(REQUEST_TIMEOUT).await;
        let deleting = async {
            for batch in 0..BATCHES {
                let deletes = Vec::from_iter(
                    names(batch).map(|name| Action::Unregister { name, token: None }),
                );
                while self.cluster.client.call(Call::batch(Mode::Cp, &deletes)).await.is_err() {
                    sleep(POLL_PERIOD).await;
                }
            }
        };
        timeout(DELETE_TIMEOUT, deleting).await.context("no progress: deletes do not complete")
    }
}

/// Adds new names and overwrites old ones in turn, so that the log grows even if the table is full.
async fn write(cluster: Arc<Cluster>) {
    let mut random = cluster.simulation.fork();
    let mut requests = JoinSet::new();
    let mut written = 0;
    let mut last_decided = Instant::now();
    for round in 0_u64.. {
        let batch = if round % 2 == 0 {
            written.min(BATCHES - 1)
        } else {
            random.random_range(0..written.max(1))
        };
        let meta: Meta = format!(r#"{{"x":"{round:0META_LEN$}"}}"#).parse().unwrap();
        let register = |name| Action::register(name, "bulk".parse().unwrap(), meta.clone(), None);
        let actions = Vec::from_iter(names(batch).map(register));
        let caller = cluster.nodes[&cluster.leader().unwrap_or(1)].caller.clone();
        let (period, timeout) = if last_decided.elapsed() < STORM_AFTER {
            (PERIOD, REQUEST_TIMEOUT)
        } else {
            (STORM_PERIOD, STORM_TIMEOUT)
        };
        requests.spawn(async move {
            let options = CallOptions::with_timeout(timeout);
            (batch, caller.call(Call::batch(Mode::Cp, &actions), &options).await)
        });
        sleep(period).await;
        while let Some(Ok((batch, reply))) = requests.try_join_next() {
            match reply {
                Ok(_) => {
                    written = written.max(batch + 1);
                    last_decided = Instant::now();
                }
                Err(CommandError::NotApplied(Cause::Server(FailureReason::Full))) => {
                    last_decided = Instant::now()
                }
                Err(_) => {}
            }
        }
    }
}
