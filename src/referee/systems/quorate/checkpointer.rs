//! An application that keeps writing under a lock that it has lost, to find writes that are applied
//! although their guard does not hold.
//!
//! One *checkpointer* runs beside each server, its *home*. It plays all successive leaders of one
//! lock, and is the only writer of one other name, the *checkpoint*. It makes one call at a time,
//! and guards each write with a fencing token of the lock. Each round tests three deposed leaders:
//!
//! - A leader writes after its successor has taken the lock over.
//! - In every other round, a leader writes after its lease has expired, while the lock is free.
//! - A leader sends a write to the home as soon as a fault has begun. If the home is paused, the
//!   write waits there while the next round deposes that leader through the other servers.

use std::sync::Arc;
use std::time::Duration;

use quorate_api::{Guard, Name, NodeId, Token};
use quorate_client::{Client, Error};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::applications::Applications;
use super::editor::edit_outcome;
use crate::shared::noticed::{
    APPLICATION_PREFIX, ApplicationEvent, ApplicationHost, Noticed, checkpoint_name,
};

/// The time between two rounds, unless a fault begins. A lease expires well within it.
const ROUND_PAUSE: Duration = Duration::from_secs(3);
/// The pause between two reads, and after a failure.
const READ_PAUSE: Duration = Duration::from_millis(500);
/// The timeout of a call. It is short, so that a successor can write while the home is paused.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);
/// The TTL of the leases, which are never renewed.
const TTL: Duration = Duration::from_secs(1);
const OWNER: &str = "leader";

/// The checkpointer beside one server of `cp`. Its reads are linearizable, even in `cp-stale`.
pub struct Checkpointer {
    run: Arc<dyn ApplicationHost>,
    home: NodeId,
    lock: Name,
    checkpoint: String,
    /// A client that knows all servers.
    anywhere: Client,
    /// A client that knows only the home.
    at_home: Client,
}

impl Checkpointer {
    /// Returns a checkpointer with the home and the network of these applications.
    pub fn beside(applications: &Applications) -> Self {
        let home = applications.home;
        let anywhere = applications.builder_with_endpoints().timeout(CALL_TIMEOUT);
        Self {
            run: applications.run.clone(),
            home,
            lock: format!("{APPLICATION_PREFIX}leader-{home}").parse().expect("the name is valid"),
            checkpoint: checkpoint_name(home),
            anywhere: anywhere.build().expect("the URLs are valid"),
            at_home: applications.client_of_home().with_timeout(CALL_TIMEOUT),
        }
    }

    /// Deposes one leader after another until `end`.
    pub async fn run_until(self, end: Instant) {
        let _ = timeout_at(end, self.depose_forever()).await;
    }

    async fn depose_forever(&self) {
        let mut faults = self.run.faults();
        let mut former = self.take_over(false).await;
        for round in 1_u64.. {
            // Checkpointers begin with different rounds, so that each fault meets both kinds.
            let expires = (self.home + round) % 2 == 1;
            let current = self.take_over(expires).await;
            self.record(ApplicationEvent::Deposed { token: former.to_string() });
            self.write(&self.anywhere, current, "successor", round).await;
            self.write(&self.anywhere, former, "deposed", round).await;

            // Nothing is written for a while after the home responds, because that would hide the
            // effect of a write that has waited there.
            while !self.read().await {
                sleep(READ_PAUSE).await;
            }
            faults.mark_unchanged();
            tokio::select! {
                _ = timeout(ROUND_PAUSE, faults.changed()) => {}
                () = self.keep_reading(current) => {}
            }

            self.write(&self.at_home, current, "last", round).await;
            former = current;
        }
    }

    /// Takes the lock over, retries until that succeeds, and returns the new fencing token.
    async fn take_over(&self, expires: bool) -> Token {
        loop {
            if let Ok(token) = self.try_take_over(expires).await {
                return token;
            }
            sleep(READ_PAUSE).await;
        }
    }

    async fn try_take_over(&self, expires: bool) -> Result<Token, Error> {
        let mut request = self.anywhere.register(self.lock.clone(), OWNER).takeover();
        if expires {
            // A dropped lease is no longer kept alive, and expires as that of a paused leader does.
            let lease = self.anywhere.single_lease(TTL).await?;
            request = request.lease(&lease.id());
        }
        Ok(request.send().await?.entry.token)
    }

    /// Writes the checkpoint under a fencing token. `step` and `round` make the metadata unique.
    async fn write(&self, client: &Client, token: Token, step: &str, round: u64) {
        let meta = format!(r#"{{"{step}":{round}}}"#);
        let guards = [Guard::Token(self.lock.clone(), token)];
        let request = client.register(self.checkpoint.as_str(), OWNER).meta(meta.as_str());
        let outcome = edit_outcome(&request.send_if(&guards).await);
        self.record(ApplicationEvent::Checkpointed { meta, token: token.to_string(), outcome });
    }

    /// Reads the checkpoint regularly, and records when the lock no longer has this fencing token.
    async fn keep_reading(&self, token: Token) {
        let mut is_deposed = false;
        loop {
            sleep(READ_PAUSE).await;
            self.read().await;
            if !is_deposed && self.at_home.is_current(self.lock.clone(), token).await == Ok(false) {
                self.record(ApplicationEvent::Deposed { token: token.to_string() });
                is_deposed = true;
            }
        }
    }

    /// Reads the checkpoint at the home, and records it. Returns false if the read has failed.
    async fn read(&self) -> bool {
        let Ok(found) = self.at_home.whereis(self.checkpoint.as_str()).await else { return false };
        if let Some(entry) = found {
            self.record(ApplicationEvent::CheckpointRead { meta: entry.meta.as_str().to_owned() });
        }
        true
    }

    fn record(&self, event: ApplicationEvent) {
        self.run.record(Noticed { home: self.home, event });
    }
}
