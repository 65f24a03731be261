//! Keeps the healthy services of one access token in their groups (protocol G6).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_api::{Holder, Meta, Page};
use quorate_client::{AccessToken, Client, Error, GrantedEntry, Lease};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

use super::registration::InstanceKey;
use super::table::WantedMembers;

/// The time for which the services of a machine stay listed without their agent.
const LEASE_TTL: Duration = Duration::from_secs(10);
/// The mean pause after a failure.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// The mean time between two comparisons of the lease's entries with the wanted members.
const ANTI_ENTROPY_PERIOD: Duration = Duration::from_secs(30);
/// Maximum number of concurrent joins or leaves.
const CONCURRENCY: usize = 16;

/// The memberships of one access token.
///
/// The lease restores memberships that are missing. The opposite case, a membership that should be
/// gone, follows from any request with an unknown outcome. Anti-entropy finds those.
struct MemberPublisher {
    client: Client,
    token: AccessToken,
    lease: Lease,
    wanted: watch::Receiver<Arc<WantedMembers>>,
    /// The memberships that the lease restores, each with the meta that it is known to have.
    joined: BTreeMap<InstanceKey, (GrantedEntry, Option<Meta>)>,
}

/// Publishes the members of an access token, until it has none. The lease is never revoked: the
/// next incarnation of the agent, or another access token, takes its members over without a gap.
pub(super) async fn publish(client: Client, token: AccessToken, wanted: watch::Receiver<Arc<WantedMembers>>) {
    let client = client.with_token(&token);
    while let Some(example) = any_member(&wanted, &token) {
        match client.membership_lease(LEASE_TTL).await {
            Ok(lease) => return MemberPublisher { client, token, lease, wanted, joined: BTreeMap::new() }.run().await,
            Err(error) => report(&example, &error),
        }
        sleep(jittered(RETRY_PAUSE)).await;
    }
}

impl MemberPublisher {
    async fn run(mut self) {
        let mut next_comparison = Instant::now() + jittered(ANTI_ENTROPY_PERIOD);
        loop {
            let wanted = self.wanted.borrow_and_update().clone();
            let mut has_succeeded = self.leave(&wanted).await;
            let Some(example) = any_member(&self.wanted, &self.token).or_else(|| self.joined.keys().next().cloned())
            else {
                return;
            };

            if Instant::now() >= next_comparison {
                has_succeeded &= self.compare(&wanted).await.inspect_err(|error| report(&example, error)).is_ok();
                next_comparison = Instant::now() + jittered(ANTI_ENTROPY_PERIOD);
            }
            has_succeeded &= self.join(&wanted).await;
            if !has_succeeded {
                next_comparison = next_comparison.min(Instant::now() + jittered(RETRY_PAUSE));
            }
            if let Ok(Err(_)) = timeout_at(next_comparison, self.wanted.changed()).await {
                return;
            }
        }
    }

    /// Gives up the members that this access token no longer has. Returns whether that succeeded.
    async fn leave(&mut self, wanted: &WantedMembers) -> bool {
        let is_own = |key: &InstanceKey| wanted.get(key).is_some_and(|(token, _)| *token == self.token);
        let unwanted = self.joined.extract_if(.., |key, _| !is_own(key)).collect::<Vec<_>>();
        let lease = &self.lease;
        let mut has_succeeded = true;
        for batch in unwanted.chunks(CONCURRENCY) {
            let leaves = batch.iter().map(|(key, (granted, _))| async move {
                if wanted.contains_key(key) {
                    lease.forget(granted);
                    return true;
                }
                lease.release(granted).await.inspect_err(|error| report(key, error)).is_ok()
            });
            has_succeeded &= !join_all(leaves).await.contains(&false);
        }
        has_succeeded
    }

    /// Joins the members that are new or have changed. Returns whether no request failed.
    async fn join(&mut self, wanted: &WantedMembers) -> bool {
        let is_published = |key, meta| self.joined.get(key).is_some_and(|(_, known)| known.as_ref() == Some(meta));
        let pending = wanted.iter().filter(|(key, (token, meta))| *token == self.token && !is_published(*key, meta));
        let pending = pending.map(|(key, (_, meta))| (key, meta)).collect::<Vec<_>>();

        let mut has_succeeded = true;
        for batch in pending.chunks(CONCURRENCY) {
            let joins = batch.iter().map(|(key, meta)| self.lease.join(self.client.join(&key.0, &key.1).meta(*meta)));
            for (&(key, meta), result) in batch.iter().zip(join_all(joins).await) {
                match result {
                    Ok(granted) => _ = self.joined.insert(key.clone(), (granted, Some(meta.clone()))),
                    Err(error) => {
                        report(key, &error);
                        has_succeeded = false;
                    }
                }
            }
            // A service that has failed meanwhile must not wait for many slow joins.
            if self.wanted.has_changed().unwrap_or(true) {
                break;
            }
        }
        has_succeeded
    }

    /// Deletes the lease's entries that are not wanted, and notes those with an outdated meta.
    async fn compare(&mut self, wanted: &WantedMembers) -> Result<(), Error> {
        let mut page = Page::default();
        while let Some(status) = self.client.lease_status(self.lease.id(), page.clone()).await? {
            for entry in status.entries {
                let Holder::Member(group, member) = entry.holder else { continue };
                let key = (group, member);
                if !wanted.contains_key(&key) {
                    self.client.leave(key.0, key.1, entry.token).await?;
                } else if let Some((granted, known)) = self.joined.get_mut(&key) {
                    known.take_if(|_| granted.entry.meta != entry.meta);
                }
            }
            let Some(next) = status.next else { break };
            page.after = Some(next);
        }
        Ok(())
    }
}

fn any_member(wanted: &watch::Receiver<Arc<WantedMembers>>, token: &AccessToken) -> Option<InstanceKey> {
    wanted.borrow().iter().find(|(_, (owner, _))| owner == token).map(|(key, _)| key.clone())
}

/// Returns a random time around the mean, so that the agents of a fleet do not act in step.
fn jittered(mean: Duration) -> Duration {
    mean.mul_f64(rand::random_range(0.5..1.5))
}

fn report((group, member): &InstanceKey, error: &Error) {
    tracing::warn!(%group, %member, %error, "cannot update a service in the registry, and will keep trying");
}
