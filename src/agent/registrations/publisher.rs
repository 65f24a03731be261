//! Keeps the services of one access token in their groups (protocol G6).
//!
//! The table of registrations yields the *wanted* members. Each access token has one publisher,
//! which holds that token's members under one lease. Whenever the wanted members change, the
//! publisher leaves those that are no longer wanted, and joins those that are new or have changed.
//!
//! The client's [`Lease`] renews itself, and restores the memberships that the servers lose. But
//! the lease may also hold a membership that the publisher does not know, after a request with an
//! unknown outcome or a restart of the agent. So the publisher periodically lists the entries of
//! its lease, and deletes the unwanted ones. This is called *anti-entropy*.
//!
//! In `cp`, a failing service is a hidden member, and the lease lingers after the agent's death.
//! The catalog lists the members of both kinds as critical (protocol C24).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use jiff::Timestamp;
use quorate_api::{Code, Holder, LeaseId, LeaseTerms, Meta, Mode, Page, Query, QueryResult};
use quorate_client::{AccessToken, Call, Cause, Client, Error, GrantedEntry, Lease};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use super::file::SavedLease;
use super::registration::MemberKey;
use super::table::{WantedMember, WantedMembers};
use crate::catalog::Standing;
use crate::jitter::jittered;

/// The time for which the services of a machine stay listed without their agent.
const LEASE_TTL: Duration = Duration::from_secs(10);
/// The time for which they are then listed as critical.
const LINGER: Duration = Duration::from_hours(24);
/// The mean delay after a failure.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// The mean time between two comparisons of the lease's entries with the wanted members.
const ANTI_ENTROPY_PERIOD: Duration = Duration::from_secs(30);
/// The interval at which the id of the lease is compared with the saved one.
const LEASE_ID_PERIOD: Duration = Duration::from_secs(1);
/// Maximum number of concurrent joins or leaves.
const CONCURRENCY: usize = 16;

/// Publishes the members of an access token, until it has none. A lease with members is never
/// revoked: the next incarnation of the agent, or another access token, takes them over without a
/// gap.
///
/// `stopping` is true once the agent is about to stop. The agent waits until all its receivers are
/// dropped.
pub(super) async fn publish(
    client: Client,
    token: AccessToken,
    wanted: watch::Receiver<Arc<WantedMembers>>,
    leases: watch::Sender<Vec<SavedLease>>,
    stopping: watch::Sender<bool>,
    anti_entropy_requests: watch::Receiver<()>,
) {
    let client = client.with_access_token(&token);
    let previous_id = saved_lease_id(&leases, &token);
    let lease = acquire_lease(&client, previous_id, &wanted, &token).await;

    if let Some(lease) = lease {
        let mode = client.mode();
        let publisher = MemberPublisher {
            client: client.clone(),
            token: token.clone(),
            lease: &lease,
            wanted,
            anti_entropy_requests,
            joined: BTreeMap::new(),
        };
        let is_empty = tokio::select! {
            is_empty = publisher.run() => is_empty,
            () = keep_saving_lease_id(&leases, &token, &lease) => false,
            () = keep_lingering(&client, &lease, &stopping), if mode == Mode::Cp => false,
        };

        // `ap` may still apply an abandoned join, which nobody would delete (protocol C6). Any
        // other lease is dropped, so it expires with whatever it still holds.
        if is_empty && mode == Mode::Ap {
            tokio::spawn(lease.close());
        }
    }

    save_lease_id(&leases, &token, None);
}

/// Resumes the lease of the agent's previous incarnation, because a full registry would not grant a
/// new one. If that lease is gone, keeps trying to create one while any member needs it.
async fn acquire_lease(
    client: &Client,
    saved: Option<LeaseId>,
    wanted: &watch::Receiver<Arc<WantedMembers>>,
    token: &AccessToken,
) -> Option<Lease> {
    let any_member = || any_member(wanted, token);
    while let Some(id) = &saved {
        let result = match client.resume_membership_lease(id, LEASE_TTL).await {
            Ok(lease) => return Some(lease),
            Err(error) if is_final(&error) && client.mode() == Mode::Cp => {
                let wanted = wanted.borrow().clone();
                delete_lingering(client, id, &wanted).await
            }
            Err(error) => Err(error),
        };
        match result {
            Err(error) if !is_final(&error) => log_failure(any_member().as_ref(), &error),
            Ok(()) | Err(_) => break,
        }
        sleep(jittered(RETRY_PAUSE)).await;
    }

    while let Some(member) = any_member() {
        match client.membership_lease(LEASE_TTL).await {
            Ok(lease) => return Some(lease),
            Err(error) => log_failure(Some(&member), &error),
        }
        sleep(jittered(RETRY_PAUSE)).await;
    }
    None
}

/// Deletes the unwanted members of a lease that lingers, which would stay critical for a day.
async fn delete_lingering(
    client: &Client,
    id: &LeaseId,
    wanted: &WantedMembers,
) -> Result<(), Error> {
    let query = Query::Lease { lease: id.clone(), page: Page::default() };
    let QueryResult::Lease(status) = client.query_all(query).await?.value else { return Ok(()) };
    for entry in status.entries {
        if let Holder::Member(group, member) = entry.holder
            && !wanted.contains_key(&(group.clone(), member.clone()))
        {
            client.leave(group, member, entry.token).await?;
        }
    }
    Ok(())
}

/// Makes the lease and each of its replacements linger, until the agent stops in an orderly way, or
/// the access token is about to expire. In both cases, the machine is not dead, and must not be
/// listed as such. Never returns.
async fn keep_lingering(client: &Client, lease: &Lease, stopping: &watch::Sender<bool>) {
    let terms = LeaseTerms { linger_ms: LINGER.as_millis() as u64, heir: None };
    let keeping = async {
        let mut with_terms = None;
        loop {
            if with_terms != Some(lease.id()) {
                with_terms = lease.set_terms(&terms).await.ok();
            }
            sleep(LEASE_ID_PERIOD).await;
        }
    };

    let mut stopping = stopping.subscribe();
    tokio::select! {
        _ = stopping.wait_for(|is_stopping| *is_stopping) => {}
        () = wait_until_token_expires_soon(client) => {}
        () = keeping => {}
    }
    let _ = lease.set_terms(&LeaseTerms::default()).await;
    drop(stopping);
    std::future::pending().await
}

/// Returns one TTL before the client's access token expires, and never if it has no expiry.
async fn wait_until_token_expires_soon(client: &Client) {
    let expires_at = loop {
        match client.call(Call::credential()).await {
            Ok(credential) => break credential.expires_at,
            Err(_) => sleep(jittered(LEASE_TTL)).await,
        }
    };
    let Some(Ok(expires_at)) = expires_at.map(|at| at.parse::<Timestamp>()) else {
        return std::future::pending().await;
    };

    // The expiry is by the wall clock, which may jump.
    while Timestamp::now() + LEASE_TTL < expires_at {
        sleep(LEASE_ID_PERIOD).await;
    }
}

/// Keeps the saved id up to date, because a [`Lease`] replaces itself when it is lost. Never
/// returns.
async fn keep_saving_lease_id(
    leases: &watch::Sender<Vec<SavedLease>>,
    token: &AccessToken,
    lease: &Lease,
) {
    loop {
        save_lease_id(leases, token, Some(lease.id()));
        sleep(LEASE_ID_PERIOD).await;
    }
}

fn saved_lease_id(leases: &watch::Sender<Vec<SavedLease>>, token: &AccessToken) -> Option<LeaseId> {
    leases.borrow().iter().find(|saved| saved.token == *token).map(|saved| saved.id.clone())
}

/// Sets or removes the lease of an access token. A change makes the registrar write its file.
fn save_lease_id(
    leases: &watch::Sender<Vec<SavedLease>>,
    token: &AccessToken,
    id: Option<LeaseId>,
) {
    if saved_lease_id(leases, token) == id {
        return;
    }
    leases.send_modify(|leases| {
        leases.retain(|saved| saved.token != *token);
        if let Some(id) = id {
            leases.push(SavedLease { token: token.clone(), id });
        }
    });
}

/// The memberships of one access token.
struct MemberPublisher<'a> {
    client: Client,
    token: AccessToken,
    lease: &'a Lease,
    /// The wanted members of all access tokens.
    wanted: watch::Receiver<Arc<WantedMembers>>,
    anti_entropy_requests: watch::Receiver<()>,
    /// The memberships that the lease restores.
    joined: BTreeMap<MemberKey, JoinedMember>,
}

struct JoinedMember {
    granted: GrantedEntry,
    /// The member in the registry. It is `None` after a failed update, whose outcome is unknown.
    listing: Option<(Meta, Standing)>,
}

impl MemberPublisher<'_> {
    /// Follows the wanted members, until the lease is no longer needed or has to expire. Returns
    /// whether the lease is known to be empty.
    async fn run(mut self) -> bool {
        let mut next_anti_entropy = Instant::now();
        loop {
            let wanted = self.wanted.borrow_and_update().clone();
            let own_member = any_member(&self.wanted, &self.token);

            // Only the expiry of this lease can remove a member that the access token may no longer
            // write. The next publisher moves the other members to a new lease before that.
            let errors = self.leave(&wanted).await;
            if errors.iter().any(is_forbidden) {
                return false;
            }
            let mut has_succeeded = errors.is_empty();

            // Hiding a failing service is as urgent as a leave.
            has_succeeded &= self.join(&wanted, Standing::Hidden).await;

            // Anti-entropy also runs before the publisher ends, which it does when it has no member
            // left and another attempt would not help.
            if own_member.is_none() || Instant::now() >= next_anti_entropy {
                let mut should_retry = false;
                let remaining = self.delete_unwanted_entries(&wanted).await;
                if let Err(error) = &remaining {
                    log_failure(own_member.as_ref(), error);
                    has_succeeded = false;
                    should_retry = !is_final(error);
                }
                if own_member.is_none() && !should_retry {
                    return matches!(remaining, Ok(0));
                }
                next_anti_entropy = Instant::now() + jittered(ANTI_ENTROPY_PERIOD);
            }

            has_succeeded &= self.join(&wanted, Standing::Shown).await;

            // A failed request has an unknown outcome, so the retry includes anti-entropy.
            if !has_succeeded {
                next_anti_entropy = next_anti_entropy.min(Instant::now() + jittered(RETRY_PAUSE));
            }

            tokio::select! {
                biased;
                // The channel closes when the agent stops.
                changed = self.wanted.changed() => if changed.is_err() {
                    return false;
                },
                Ok(()) = self.anti_entropy_requests.changed() => next_anti_entropy = Instant::now(),
                () = sleep_until(next_anti_entropy) => {}
            }
        }
    }

    /// Releases the members that this access token no longer has. Returns the failures.
    async fn leave(&mut self, wanted: &WantedMembers) -> Vec<Error> {
        let is_own =
            |key: &MemberKey| wanted.get(key).is_some_and(|member| member.token == self.token);
        let unwanted = self.joined.extract_if(.., |key, _| !is_own(key)).collect::<Vec<_>>();

        let mut errors = Vec::new();
        for batch in unwanted.chunks(CONCURRENCY) {
            let leaves = batch.iter().map(|(key, joined)| self.leave_one(key, joined, wanted));
            errors.extend(join_all(leaves).await.into_iter().filter_map(Result::err));
        }
        errors
    }

    async fn leave_one(
        &self,
        key: &MemberKey,
        joined: &JoinedMember,
        wanted: &WantedMembers,
    ) -> Result<(), Error> {
        // The member now belongs to another access token, whose publisher takes it over without a
        // gap.
        if wanted.get(key).is_some_and(|member| !member.is_hidden()) {
            self.lease.forget(&joined.granted);
            return Ok(());
        }

        self.lease
            .release(&joined.granted)
            .await
            .inspect_err(|error| log_failure(Some(key), error))?;
        Ok(())
    }

    /// Joins the members with this standing that are new or have changed. Returns whether all have
    /// joined.
    async fn join(&mut self, wanted: &WantedMembers, standing: Standing) -> bool {
        let mut pending = Vec::new();
        for (key, member) in wanted {
            let published = self.joined.get(key).and_then(|joined| joined.listing.as_ref());
            if member.token == self.token
                && member.standing == standing
                && published != Some(&member.listing())
            {
                pending.push((key, member));
            }
        }

        let mut has_succeeded = true;
        for batch in pending.chunks(CONCURRENCY) {
            let results = join_all(batch.iter().map(|(key, it)| self.join_one(key, it))).await;
            for (&(key, member), result) in batch.iter().zip(results) {
                match result {
                    Ok(granted) => {
                        let joined = JoinedMember { granted, listing: Some(member.listing()) };
                        self.joined.insert(key.clone(), joined);
                    }
                    Err(error) => {
                        log_failure(Some(key), &error);
                        if member.is_hidden() {
                            self.joined.remove(key);
                        } else if let Some(joined) = self.joined.get_mut(key) {
                            joined.listing = None;
                        }
                        has_succeeded = false;
                    }
                }
            }

            // A service that has failed meanwhile must not wait for many slow joins.
            if self.wanted.has_changed().unwrap_or(true) {
                let was_only_batch = pending.len() <= CONCURRENCY;
                return has_succeeded && was_only_batch;
            }
        }
        has_succeeded
    }

    async fn join_one(
        &self,
        key: &MemberKey,
        wanted: &WantedMember,
    ) -> Result<GrantedEntry, Error> {
        let (group, member) = key;
        if !wanted.is_hidden() {
            return self.lease.join(group, member, &wanted.meta).await;
        }

        // A failing service must not stay shown, for example because the registry is full.
        let result = self.lease.join_hidden(group, member, &wanted.meta).await;
        if let (Err(_), Some(joined)) = (&result, self.joined.get(key)) {
            let _ = self.lease.release(&joined.granted).await;
        }
        result
    }

    /// Runs anti-entropy once. Returns the number of members that remain in the lease.
    async fn delete_unwanted_entries(&self, wanted: &WantedMembers) -> Result<usize, Error> {
        let mut remaining = 0;
        for entry in self.lease.reconcile().await? {
            let Holder::Member(group, member) = entry.holder else { continue };
            let wanted = wanted.get(&(group.clone(), member.clone()));
            if wanted.is_some_and(|wanted| entry.hidden || !wanted.is_hidden()) {
                remaining += 1;
            } else {
                self.client.leave(group, member, entry.token).await?;
            }
        }
        Ok(remaining)
    }
}

/// Returns one wanted member of an access token, if it has any. Log lines name it as an example.
fn any_member(
    wanted: &watch::Receiver<Arc<WantedMembers>>,
    token: &AccessToken,
) -> Option<MemberKey> {
    let wanted = wanted.borrow();
    let (key, _) = wanted.iter().find(|(_, member)| member.token == *token)?;
    Some(key.clone())
}

fn is_forbidden(error: &Error) -> bool {
    matches!(error.cause(), Some(Cause::Rejected { code: Code::Forbidden, .. }))
}

/// Returns whether the servers have rejected a request, so that repeating it would not help.
fn is_final(error: &Error) -> bool {
    matches!(error.cause(), None | Some(Cause::Rejected { .. }))
}

fn log_failure(key: Option<&MemberKey>, error: &Error) {
    let (group, member) = key.map(|(group, member)| (group.as_str(), member.as_str())).unzip();
    tracing::warn!(
        group,
        member,
        %error,
        "cannot update a service in the registry, and will keep trying"
    );
}
