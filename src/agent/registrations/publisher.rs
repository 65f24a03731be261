//! Keeps the healthy services of one access token in their groups (protocol G6).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_api::{Code, Holder, LeaseId, Meta};
use quorate_client::{AccessToken, Cause, Client, Error, GrantedEntry, Lease};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

use super::file::SavedLease;
use super::registration::InstanceKey;
use super::table::WantedMembers;
use crate::jitter::jittered;

/// The time for which the services of a machine stay listed without their agent.
const LEASE_TTL: Duration = Duration::from_secs(10);
/// The mean delay after a failure.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// The mean time between two comparisons of the lease's entries with the wanted members.
const ANTI_ENTROPY_PERIOD: Duration = Duration::from_secs(30);
/// Maximum number of concurrent joins or leaves.
const CONCURRENCY: usize = 16;

/// The memberships of one access token.
///
/// The lease restores missing memberships and their metadata. A membership that should be gone can
/// result from a request with an unknown outcome or from a restart of the agent. Anti-entropy
/// removes such memberships.
struct MemberPublisher<'a> {
    client: Client,
    token: AccessToken,
    lease: &'a Lease,
    wanted: watch::Receiver<Arc<WantedMembers>>,
    /// The memberships that the lease restores, each with the metadata that it is known to have.
    joined: BTreeMap<InstanceKey, (GrantedEntry, Option<Meta>)>,
}

/// Publishes the members of an access token, until it has none. The lease is never revoked: the
/// next incarnation of the agent, or another access token, takes its members over without a gap.
pub(super) async fn publish(
    client: Client,
    token: AccessToken,
    wanted: watch::Receiver<Arc<WantedMembers>>,
    leases: watch::Sender<Vec<SavedLease>>,
) {
    let client = client.with_access_token(&token);
    let saved_id =
        || leases.borrow().iter().find(|saved| saved.token == token).map(|saved| saved.id.clone());
    let save_id = |id: Option<LeaseId>| {
        if saved_id() != id {
            leases.send_modify(|leases| {
                leases.retain(|saved| saved.token != token);
                leases.extend(id.map(|id| SavedLease { token: token.clone(), id }));
            });
        }
    };

    if let Some(lease) = &acquire_lease(&client, saved_id(), || any_member(&wanted, &token)).await {
        let follow_replacements = async {
            loop {
                save_id(Some(lease.id()));
                sleep(RETRY_PAUSE).await;
            }
        };
        tokio::select! {
            () = MemberPublisher {
                client,
                token: token.clone(),
                lease,
                wanted,
                joined: BTreeMap::new(),
            }.run() => {}
            () = follow_replacements => {}
        }
    }
    save_id(None);
}

/// Resumes the lease of the agent's previous incarnation, because a full registry would not grant a
/// new one. If that lease is gone, keeps trying to create one while any member needs it.
async fn acquire_lease(
    client: &Client,
    saved: Option<LeaseId>,
    any_member: impl Fn() -> Option<InstanceKey>,
) -> Option<Lease> {
    while let Some(id) = &saved {
        match client.resume_membership_lease(id, LEASE_TTL).await {
            Ok(lease) => return Some(lease),
            Err(error) if is_final(&error) => break,
            Err(error) => report(any_member().as_ref(), &error),
        }
        sleep(jittered(RETRY_PAUSE)).await;
    }
    loop {
        let example = any_member()?;
        match client.membership_lease(LEASE_TTL).await {
            Ok(lease) => return Some(lease),
            Err(error) => report(Some(&example), &error),
        }
        sleep(jittered(RETRY_PAUSE)).await;
    }
}

impl MemberPublisher<'_> {
    async fn run(mut self) {
        let mut next_comparison = Instant::now();
        loop {
            let wanted = self.wanted.borrow_and_update().clone();
            let example = any_member(&self.wanted, &self.token);
            let errors = self.leave(&wanted).await;
            // Only the expiry of this lease can remove a member that the access token may no longer
            // write. The next publisher moves the other members to a new lease before that.
            let is_forbidden = |error: &Error| {
                matches!(error.cause(), Some(Cause::Rejected { code: Code::Forbidden, .. }))
            };
            if errors.iter().any(is_forbidden) {
                return;
            }
            let mut has_succeeded = errors.is_empty();

            if example.is_none() || Instant::now() >= next_comparison {
                let result = self
                    .compare(&wanted)
                    .await
                    .inspect_err(|error| report(example.as_ref(), error));
                if example.is_none() && result.as_ref().err().is_none_or(is_final) {
                    return;
                }
                has_succeeded &= result.is_ok();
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

    /// Releases the members that this access token no longer has. Returns the failures.
    async fn leave(&mut self, wanted: &WantedMembers) -> Vec<Error> {
        let is_own =
            |key: &InstanceKey| wanted.get(key).is_some_and(|(token, _)| *token == self.token);
        let unwanted = self.joined.extract_if(.., |key, _| !is_own(key)).collect::<Vec<_>>();
        let lease = self.lease;
        let mut errors = Vec::new();
        for batch in unwanted.chunks(CONCURRENCY) {
            let leaves = batch.iter().map(|(key, (granted, _))| async move {
                if wanted.contains_key(key) {
                    lease.forget(granted);
                    return None;
                }
                lease.release(granted).await.inspect_err(|error| report(Some(key), error)).err()
            });
            errors.extend(join_all(leaves).await.into_iter().flatten());
        }
        errors
    }

    /// Joins the members that are new or have changed. Returns whether all have joined.
    async fn join(&mut self, wanted: &WantedMembers) -> bool {
        let is_published =
            |key, meta| self.joined.get(key).is_some_and(|(_, known)| known.as_ref() == Some(meta));
        let pending = wanted
            .iter()
            .filter(|(key, (token, meta))| *token == self.token && !is_published(*key, meta));
        let pending = pending.map(|(key, (_, meta))| (key, meta)).collect::<Vec<_>>();

        let mut has_succeeded = true;
        for batch in pending.chunks(CONCURRENCY) {
            let joins = batch.iter().map(|(key, meta)| self.lease.join(&key.0, &key.1, *meta));
            for (&(key, meta), result) in batch.iter().zip(join_all(joins).await) {
                match result {
                    Ok(granted) => {
                        _ = self.joined.insert(key.clone(), (granted, Some(meta.clone())))
                    }
                    Err(error) => {
                        report(Some(key), &error);
                        self.joined.entry(key.clone()).and_modify(|(_, known)| *known = None);
                        has_succeeded = false;
                    }
                }
            }
            // A service that has failed meanwhile must not wait for many slow joins.
            if self.wanted.has_changed().unwrap_or(true) {
                return has_succeeded && pending.len() <= CONCURRENCY;
            }
        }
        has_succeeded
    }

    /// Deletes the lease's unwanted entries.
    async fn compare(&self, wanted: &WantedMembers) -> Result<(), Error> {
        for entry in self.lease.reconcile().await? {
            let Holder::Member(group, member) = entry.holder else { continue };
            let key = (group, member);
            if !wanted.contains_key(&key) {
                self.client.leave(key.0, key.1, entry.token).await?;
            }
        }
        Ok(())
    }
}

fn any_member(
    wanted: &watch::Receiver<Arc<WantedMembers>>,
    token: &AccessToken,
) -> Option<InstanceKey> {
    wanted.borrow().iter().find(|(_, (owner, _))| owner == token).map(|(key, _)| key.clone())
}

/// Returns whether the servers have rejected a request, so that repeating it would not help.
fn is_final(error: &Error) -> bool {
    matches!(error.cause(), None | Some(Cause::Rejected { .. }))
}

fn report(key: Option<&InstanceKey>, error: &Error) {
    let (group, member) = key.map(|(group, member)| (group.as_str(), member.as_str())).unzip();
    tracing::warn!(
        group,
        member,
        %error,
        "cannot update a service in the registry, and will keep trying"
    );
}
