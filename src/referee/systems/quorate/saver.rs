//! An application that saves its progress under a lock that it never loses, to find an abandoned
//! write that replaces a later one.
//!
//! One *saver* runs beside each server, its *home*, and makes one call at a time. It saves at the
//! home until a write fails there, usually because the home is paused. That write stays in the
//! home's socket while the saver continues at another server. The saver then only reads until the
//! home is back, because a further write would hide the effect of the late one.

use std::sync::Arc;
use std::time::Duration;

use quorate_api::{Guard, Meta, NodeId};
use quorate_client::{Client, ClientBuilder, Error};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout_at};

use super::applications::Applications;
use super::editor::edit_outcome;
use crate::shared::noticed::{
    APPLICATION_PREFIX, ApplicationEvent, ApplicationHost, EditOutcome, Noticed, progress_name,
};

/// The pause between two calls.
const PAUSE: Duration = Duration::from_millis(500);
/// The timeout of a call, which is shorter than a pause of a server.
const CALL_TIMEOUT: Duration = Duration::from_millis(750);
/// The TTL of the leases. It is longer than any run, so that the saver always holds its lock.
const TTL: Duration = Duration::from_hours(24);
const OWNER: &str = "saver";

#[derive(Serialize, Deserialize)]
struct Progress {
    step: u64,
}

/// The saver beside one server of `cp`. Its reads are linearizable, even in `cp-stale`.
pub struct Saver {
    run: Arc<dyn ApplicationHost>,
    home: NodeId,
    /// The settings of a client that knows all servers, and tries the home first.
    writers: ClientBuilder,
    /// A client that knows only the home.
    reader: Client,
    /// The step of the last write.
    step: u64,
}

impl Saver {
    /// Returns a saver with the home and the network of these applications.
    pub fn beside(applications: &Applications) -> Self {
        Self {
            run: applications.run.clone(),
            home: applications.home,
            writers: applications.builder_with_endpoints().timeout(CALL_TIMEOUT),
            reader: applications.client_of_home().with_timeout(CALL_TIMEOUT),
            step: 0,
        }
    }

    /// Saves one step after another until `end`.
    pub async fn run_until(mut self, end: Instant) {
        let saving = async {
            loop {
                let _ = self.save_through_one_fault().await;
                sleep(PAUSE).await;
            }
        };
        let _ = timeout_at(end, saving).await;
    }

    /// Holds the lock with a new client, which begins at the home again.
    async fn save_through_one_fault(&mut self) -> Result<(), Error> {
        let client = self.writers.clone().build().expect("the URLs are valid");
        let lock = format!("{APPLICATION_PREFIX}saver-{}", self.home);
        let lease = client.single_lease(TTL).await?;
        let granted = lease.register_with(client.register(lock.as_str(), OWNER).takeover()).await?;
        let guards = [Guard::Token(lock.parse()?, granted.entry.token)];

        while self.save(&client, &guards).await == EditOutcome::Done && self.read().await {
            sleep(PAUSE).await;
        }
        while matches!(
            self.save(&client, &guards).await,
            EditOutcome::Unknown | EditOutcome::NotApplied
        ) {
            sleep(PAUSE / 4).await;
        }

        // The late write may need a moment after the home is back, for example for an election.
        let mut reads_left = 3;
        while reads_left > 0 {
            reads_left -= u32::from(self.read().await);
            sleep(PAUSE).await;
        }
        Ok(())
    }

    async fn save(&mut self, client: &Client, guards: &[Guard]) -> EditOutcome {
        self.step += 1;
        let step = self.step;
        let meta = Meta::encode(&Progress { step }).expect("it is a small object");
        let request = client.register(progress_name(self.home), OWNER).meta(meta);
        let outcome = edit_outcome(&request.send_if(guards).await);
        self.record(ApplicationEvent::Saved { step, outcome });
        outcome
    }

    /// Reads the progress at the home, and records it. Returns false if the read has failed.
    async fn read(&self) -> bool {
        let Ok(found) = self.reader.whereis(progress_name(self.home)).await else { return false };
        let progress = found.and_then(|entry| entry.meta.decode::<Progress>().ok());
        self.record(ApplicationEvent::ProgressRead { step: progress.map_or(0, |it| it.step) });
        true
    }

    fn record(&self, event: ApplicationEvent) {
        self.run.record(Noticed { home: self.home, event });
    }
}
