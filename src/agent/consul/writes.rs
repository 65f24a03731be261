//! `PUT kv` and `DELETE kv`: sets, locks, unlocks and deletes keys (protocol G2).
//!
//! The servers know nothing about Consul's rules, so the agent applies them with optimistic
//! concurrency control:
//!
//! 1. Read the key.
//! 2. Decide what the write does to the key in that state. The result may already be clear, for
//!    example `false` because another session holds the lock.
//! 3. Send one command, which succeeds only if the key is still unchanged.
//!
//! If another client has changed the key in between, the write starts over. If the outcome of the
//! command is unknown, the request fails, because a retry could see the first attempt's effect and
//! wrongly return `false`.
//!
//! A *foreign* key is a name that was not written through an agent. It is never changed, because
//! its holder may be `quorate lock`, whose command would then overlap with the next holder's.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use quorate_api::{
    Action, Condition, DeleteOutcome, LeaseId, Mode, Name, Outcome, Rejection, Revision,
};
use quorate_client::Call;
use tokio::time::{Instant, sleep};

use super::api::{ConsulApi, Registry};
use super::key::{Content, Key, parse_name};
use super::key_reader::read_key;
use super::lists::read_page;
use super::request::{ConsulRequest, PathRest};
use super::response::{ApiError, HttpResponse};
use super::session_id::SessionId;
use super::sessions::{self, invalid_session};

/// Maximum time for which a write keeps retrying while other clients change its key.
pub(super) const RACE_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest pause after a lost race. It is random, so that the writers of a key take turns.
const RACE_PAUSE_MAX: Duration = Duration::from_millis(50);
/// Maximum number of keys in a batch, so that even the longest names fit into one request body.
const DELETE_BATCH_LEN: usize = 500;

/// A change of one key. For a compare-and-set, `cas` is the `ModifyIndex` that the key must have,
/// or 0 if the key must be absent.
#[derive(Debug)]
pub(super) enum KeyWrite {
    Set { content: Content, cas: Option<u64> },
    Acquire { content: Content, session: SessionId },
    Release { content: Content, session: SessionId },
    Delete { cas: Option<u64> },
}

/// The next step of a write, for the key as it was read.
#[derive(Debug)]
pub(super) enum Step<'a> {
    /// The write needs no command, and has this result.
    Respond(bool),
    /// The key gets this content, and is locked if there is a lease.
    Store(&'a Content, Option<LeaseId>),
    Delete,
}

/// Handles `PUT kv/KEY`, which responds with `true` or `false`.
pub(super) async fn put(
    State(api): State<Arc<ConsulApi>>,
    PathRest(key): PathRest,
    request: ConsulRequest,
) -> Result<HttpResponse, ApiError> {
    request.allow(&["cas", "acquire", "release", "flags"])?;
    let name = parse_name(&key)?;
    let registry = api.registry(&request.token);

    // A value that is too large is rejected before any server is asked.
    let flags = request.number("flags")?.unwrap_or(0);
    let content = Content { value: request.body.to_vec(), flags };
    if api.client.mode() == Mode::Ap && content.to_meta()?.is_large() {
        return Err(ApiError::too_large());
    }

    let write = match (request.number("cas")?, request.get("acquire"), request.get("release")) {
        (cas, None, None) => KeyWrite::Set { content, cas },
        (None, Some(id), None) => {
            let session = find_live_session(&registry, id).await?;
            KeyWrite::Acquire { content, session }
        }
        (None, None, Some(id)) => match SessionId::parse(id) {
            Some(session) => KeyWrite::Release { content, session },
            // A malformed session cannot hold the lock.
            None => return Ok(request.json(&false)),
        },
        _ => {
            return Err(ApiError::bad(
                "Conflicting flags: pass only one of cas, acquire and release",
            ));
        }
    };
    Ok(request.json(&write.apply(&api, &registry, &name).await?))
}

/// Returns the session with this id, and fails if it has ended. This is checked before the lock is,
/// because Patroni creates a new session only after this error, and not after a `false`.
async fn find_live_session(registry: &Registry<'_>, id: &str) -> Result<SessionId, ApiError> {
    let session = SessionId::parse(id).ok_or_else(|| invalid_session(&id))?;
    if !sessions::is_alive(registry, &session).await? {
        return Err(invalid_session(&id));
    }
    Ok(session)
}

/// Handles `DELETE kv/KEY`. With `?recurse`, it deletes all keys with that prefix.
pub(super) async fn delete(
    State(api): State<Arc<ConsulApi>>,
    PathRest(key): PathRest,
    request: ConsulRequest,
) -> Result<HttpResponse, ApiError> {
    request.allow(&["cas", "recurse"])?;
    let cas = request.number("cas")?;
    let registry = api.registry(&request.token);

    if request.has("recurse") {
        if cas.is_some() {
            return Err(ApiError::bad("Conflicting flags: pass only one of cas and recurse"));
        }
        delete_prefix(&api, &registry, &key).await?;
        return Ok(request.json(&true));
    }

    let name = parse_name(&key)?;
    let write = KeyWrite::Delete { cas };
    Ok(request.json(&write.apply(&api, &registry, &name).await?))
}

impl KeyWrite {
    /// Applies the write, and returns Consul's boolean result.
    async fn apply(
        &self,
        api: &ConsulApi,
        registry: &Registry<'_>,
        name: &Name,
    ) -> Result<bool, ApiError> {
        let (mut current, _) = read_key(registry, name).await?;
        let deadline = Instant::now() + RACE_TIMEOUT;
        loop {
            let action = match self.decide(current.as_ref())? {
                Step::Store(content, lease) => {
                    content.register(name, lease.as_ref(), unchanged(current.as_ref()))?
                }
                Step::Delete => unregister(current.as_ref().expect("it was found")),
                // Without a command, no server would check that the client may write this key.
                Step::Respond(result) => {
                    registry.check_write(name.as_str()).await?;
                    return Ok(result);
                }
            };

            // The command is sent at most once, so that a rejection proves that it was not applied.
            let mut call = Call::execute(registry.client.mode(), &action).at_most_once();
            if let Self::Release { session, .. } = self
                && sessions::is_overdue(api, registry, session).await
            {
                call = call.after_expiry();
            }
            let outcome = registry.with_large_values().call(call).await?.value;
            if self.was_applied(&outcome)? {
                if let (Self::Acquire { .. }, Outcome::Granted { entry, .. }) = (self, &outcome)
                    && current.as_ref().is_none_or(|key| key.lease.is_none())
                    && let Revision::Cp(revision) = entry.revision
                {
                    api.recent_lock.record(revision);
                }
                return Ok(true);
            }

            // The command was rejected, usually because another client has changed the key.
            pause_after_race(deadline).await?;
            (current, _) = read_key(registry, name).await?;
        }
    }

    /// Interprets the outcome of the write's command. Returns false if the write should start over.
    fn was_applied(&self, outcome: &Outcome) -> Result<bool, ApiError> {
        match outcome {
            Outcome::Granted { .. } | Outcome::Held { .. } | Outcome::Ended(DeleteOutcome::Now) => {
                Ok(true)
            }

            // An acquire has lost its own session. Any other write has used the lease of the key's
            // lock, and can start over now that this lock is gone.
            Outcome::Rejected(
                Rejection::LeaseUnknown | Rejection::LeaseExpired | Rejection::LeaseYielded,
            ) => match self {
                Self::Acquire { session, .. } => Err(invalid_session(session)),
                Self::Set { .. } | Self::Release { .. } | Self::Delete { .. } => Ok(false),
            },
            Outcome::Rejected(Rejection::LeaseForeign) => Err(sessions::foreign_session()),
            Outcome::Rejected(_) | Outcome::Ended(DeleteOutcome::Before) => Ok(false),

            Outcome::LeaseCreated { .. } | Outcome::LeaseHeld { .. } => {
                Err(ApiError::unexpected(outcome))
            }
        }
    }

    /// Applies Consul's rules to the key as it was read. `current` is `None` for a free name.
    pub fn decide(&self, current: Option<&Key>) -> Result<Step<'_>, ApiError> {
        let holder = current.and_then(|key| key.lease.as_ref());
        let is_foreign = current.is_some_and(|key| key.is_foreign);
        let lingers = current.is_some_and(|key| key.lingers);

        match self {
            Self::Set { content, cas } => decide_set(current, content, *cas),
            Self::Delete { cas } => decide_delete(current.filter(|key| key.exists()), *cas),

            // A session may take a free lock, or a lock that it already holds.
            Self::Acquire { content, session } => match holder {
                _ if is_foreign => Ok(Step::Respond(false)),
                Some(holder) if *holder != session.lease() => Ok(Step::Respond(false)),
                _ if lingers => Err(invalid_session(session)),
                _ => store(current, content, Some(session.lease())),
            },

            // Only the holder may release a lock. The key stays, without a lease.
            Self::Release { content, session } => {
                if is_foreign || lingers || holder != Some(&session.lease()) {
                    return Ok(Step::Respond(false));
                }
                store(current, content, None)
            }
        }
    }
}

/// Waits before another attempt, or fails if the deadline has passed.
pub(super) async fn pause_after_race(deadline: Instant) -> Result<(), ApiError> {
    if Instant::now() >= deadline {
        let reason = "not applied: other clients kept changing this key for 5 s; try again";
        return Err(ApiError::new(500, reason));
    }
    sleep(RACE_PAUSE_MAX.mul_f64(rand::random())).await;
    Ok(())
}

fn decide_set<'a>(
    current: Option<&Key>,
    content: &'a Content,
    cas: Option<u64>,
) -> Result<Step<'a>, ApiError> {
    if !matches_cas(current.filter(|key| key.exists()), cas) {
        return Ok(Step::Respond(false));
    }
    let Some(key) = current else {
        return store(None, content, None);
    };
    if key.is_foreign {
        return Err(foreign_name(key));
    }

    // The lease of an ended session remains for its lock delay. Keeping that lease would soon
    // delete the new value, and dropping it would free the lock too early.
    if key.has_lapsed || !key.exists() {
        let reason = "not applied: the key's session has expired, and the key will be deleted \
            after its lock delay; try again then";
        return Err(ApiError::new(500, reason));
    }

    // Locks are advisory: anybody may change a locked key, and the lock stays.
    store(current, content, key.lease.clone())
}

fn decide_delete(current: Option<&Key>, cas: Option<u64>) -> Result<Step<'static>, ApiError> {
    let Some(key) = current else {
        return Ok(Step::Respond(true));
    };
    if key.is_foreign {
        return Err(foreign_name(key));
    }
    Ok(if matches_cas(current, cas) { Step::Delete } else { Step::Respond(false) })
}

/// Returns whether a key meets the condition of a compare-and-set, if there is one.
fn matches_cas(current: Option<&Key>, cas: Option<u64>) -> bool {
    match (cas, current) {
        (None, _) => true,
        (Some(index), Some(key)) => index == key.index(),
        (Some(index), None) => index == 0,
    }
}

/// Returns the step that gives a key this content and lease, unless it has them already.
fn store<'a>(
    current: Option<&Key>,
    content: &'a Content,
    lease: Option<LeaseId>,
) -> Result<Step<'a>, ApiError> {
    let owner = content.owner(lease.as_ref())?;
    let is_stored = current.is_some_and(|key| key.owner == owner);
    Ok(if is_stored { Step::Respond(true) } else { Step::Store(content, lease) })
}

/// Returns the condition that a key is still as it was read.
pub(super) fn unchanged(read: Option<&Key>) -> Condition {
    read.map_or(Condition::Absent, |key| Condition::Unchanged(key.revision.clone()))
}

/// Returns the command that deletes a key. The fencing token limits it to the value that was read.
pub(super) fn unregister(key: &Key) -> Action {
    Action::Unregister { name: key.name.clone(), token: Some(key.token) }
}

/// Deletes all keys under a prefix. This is not atomic, so an error says how far it got.
async fn delete_prefix(
    api: &ConsulApi,
    registry: &Registry<'_>,
    prefix: &str,
) -> Result<(), ApiError> {
    // Check the permission first, because a list silently omits the keys that the client may not
    // read.
    registry.check_write_prefix(prefix).await?;
    check_no_foreign_name(api, registry, prefix).await?;

    let mut deleted = 0;
    match delete_pages(api, registry, prefix, &mut deleted).await {
        Ok(()) => Ok(()),
        Err(error) if deleted == 0 => Err(error),
        Err(error) => Err(ApiError::new(500, format!("deleted {deleted} keys, and then: {error}"))),
    }
}

/// Rejects a prefix with a name that no agent has written, before any of its keys is deleted.
async fn check_no_foreign_name(
    api: &ConsulApi,
    registry: &Registry<'_>,
    prefix: &str,
) -> Result<(), ApiError> {
    let mut after = None;
    loop {
        let page = read_page(api, registry, prefix, after).await?;
        reject_foreign(&page.keys)?;
        after = page.next;
        if after.is_none() {
            return Ok(());
        }
    }
}

fn reject_foreign(keys: &[Key]) -> Result<(), ApiError> {
    match keys.iter().find(|key| key.is_foreign) {
        Some(key) => Err(foreign_name(key)),
        None => Ok(()),
    }
}

/// Deletes the keys under a prefix, and counts them in `deleted` even if it then fails.
async fn delete_pages(
    api: &ConsulApi,
    registry: &Registry<'_>,
    prefix: &str,
    deleted: &mut usize,
) -> Result<(), ApiError> {
    let mut after = None;
    loop {
        let mut page = read_page(api, registry, prefix, after).await?;
        // A foreign name may have appeared since the prefix was checked.
        reject_foreign(&page.keys)?;
        page.keys.retain(Key::exists);
        for keys in page.keys.chunks(DELETE_BATCH_LEN) {
            delete_batch(api, registry, keys, deleted).await?;
        }
        after = page.next;
        if after.is_none() {
            return Ok(());
        }
    }
}

/// Deletes some listed keys with one request, and adds those that are known to be gone to
/// `deleted`. That includes a key that another client has deleted first.
async fn delete_batch(
    api: &ConsulApi,
    registry: &Registry<'_>,
    keys: &[Key],
    deleted: &mut usize,
) -> Result<(), ApiError> {
    let actions: Vec<_> = keys.iter().map(unregister).collect();
    let batch = Call::batch(registry.client.mode(), &actions).at_most_once();
    let outcomes = registry.call(batch).await?.value;
    let is_deleted = |outcome: &Outcome| *outcome == Outcome::Ended(DeleteOutcome::Now);
    *deleted += outcomes.iter().filter(|outcome| is_deleted(outcome)).count();

    // The remaining keys were written or deleted after they were listed. Delete them one by one.
    for (key, outcome) in keys.iter().zip(&outcomes) {
        if !is_deleted(outcome) {
            KeyWrite::Delete { cas: None }.apply(api, registry, &key.name).await?;
            *deleted += 1;
        }
    }
    Ok(())
}

fn foreign_name(Key { name, revision, .. }: &Key) -> ApiError {
    let advice = format!(
        "Choose another key, or delete it with `quorate unregister --mode {} NAME`",
        revision.mode()
    );
    ApiError::new(
        409,
        format!("{name:?} is a name that was not written through Consul's API. {advice}"),
    )
}
