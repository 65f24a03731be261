//! `PUT kv` and `DELETE kv`: sets, locks, unlocks and deletes keys (protocol G2).
//!
//! In `cp`, most writes are one *edit*, which the servers apply to whatever the key is by then
//! (protocol C27). The others, and all writes in `ap`, use optimistic concurrency control:
//!
//! 1. Read the key, or take it from the rejection of the previous command.
//! 2. Decide what the write does to the key in that state. The result may already be clear, for
//!    example `false` because another session holds the lock.
//! 3. Send one command, which succeeds only if the key is still unchanged. Otherwise start over.
//!
//! If the outcome of a command is unknown, the request fails, because a retry could see the first
//! attempt's effect and wrongly return `false`.
//!
//! A *foreign* key is a name that was not written through an agent. It is never changed, because
//! its holder may be `quorate lock`, whose command would then overlap with the next holder's.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use quorate_api::{
    Action, Condition, DeleteOutcome, DeletePrefixBody, LeaseId, Mode, Name, Outcome, PrefixTarget,
    Rejection, Revision,
};
use quorate_client::Call;
use tokio::time::{Instant, sleep};

use super::api::{ConsulApi, Registry};
use super::key::{Content, Key, parse_name};
use super::key_reader::{key_of, read_key};
use super::request::{ConsulRequest, PathRest};
use super::response::{ApiError, HttpResponse};
use super::session_id::SessionId;
use super::sessions::{self, invalid_session};

/// Maximum time for which a write keeps retrying while other clients change its key.
pub(super) const RACE_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest pause after a lost race. It is random, so that the writers of a key take turns.
const RACE_PAUSE_MAX: Duration = Duration::from_millis(50);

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
            let session = SessionId::parse(id).ok_or_else(|| invalid_session(&id))?;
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
        delete_prefix(&registry, key).await?;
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
        let deadline = Instant::now() + RACE_TIMEOUT;
        let mode = registry.client.mode();
        let mut rejection = None;
        if mode == Mode::Cp
            && let Some(condition) = self.condition_without_read()
        {
            match self.send(api, registry, &self.edit(name, condition)?).await? {
                Outcome::Rejected(first) => rejection = Some(first),
                _ => return Ok(true),
            }
        } else if let Self::Acquire { session, .. } = self
            && !sessions::is_alive(registry, session).await?
        {
            // Patroni creates a new session only after this error, and not after a `false`.
            return Err(invalid_session(session));
        }

        loop {
            let is_authorised = rejection.is_some();
            let current = match rejection.take() {
                Some(Rejection::NotFound | Rejection::RevisionStale { current: None }) => None,
                Some(
                    Rejection::NameTaken { current }
                    | Rejection::NameExists { current }
                    | Rejection::RevisionStale { current: Some(current) },
                ) => Some(key_of(registry, current).await?),
                _ => read_key(registry, name).await?.value,
            };

            let condition = match &current {
                Some(key) => Condition::Unchanged(key.revision.clone()),
                None => Condition::Absent,
            };
            let action = match self.decide(current.as_ref())? {
                Step::Store(..) if mode == Mode::Cp => self.edit(name, condition)?,
                Step::Store(content, lease) => content.register(name, lease.as_ref(), condition)?,
                // The fencing token limits the deletion to the value that was read.
                Step::Delete => {
                    Action::Unregister { name: name.clone(), token: current.map(|key| key.token) }
                }
                Step::Respond(result) => {
                    // Without a command, no server has checked that the client may write this key.
                    if !is_authorised {
                        registry.check_write(name.as_str()).await?;
                    }
                    return Ok(result);
                }
            };

            match self.send(api, registry, &action).await? {
                Outcome::Rejected(_) | Outcome::Ended(DeleteOutcome::Before) => {}
                _ => return Ok(true),
            }
            pause_after_race(deadline).await?;
        }
    }

    pub fn content(&self) -> Option<&Content> {
        match self {
            Self::Set { content, .. }
            | Self::Acquire { content, .. }
            | Self::Release { content, .. } => Some(content),
            Self::Delete { .. } => None,
        }
    }

    /// Returns the condition with which an edit alone does this write, if there is one.
    pub fn condition_without_read(&self) -> Option<Condition> {
        match self {
            Self::Set { cas: Some(0), .. } => Some(Condition::Absent),
            Self::Set { cas: Some(index), .. } => {
                index.is_multiple_of(2).then_some(Condition::Unchanged(Revision::Cp(index / 2)))
            }
            Self::Delete { cas: Some(_) } => None,
            // Only the agent knows that a session has lapsed while its lease is alive.
            Self::Acquire { session, .. } if !session.settings().lingers => None,
            _ => Some(Condition::Free),
        }
    }

    /// Returns the write as an edit. A deletion has no condition.
    pub fn edit(&self, name: &Name, condition: Condition) -> Result<Action, ApiError> {
        match self {
            Self::Set { content, .. } => content.register(name, None, condition),
            Self::Acquire { content, session } => {
                content.register(name, Some(&session.lease()), condition)
            }
            Self::Release { content, session } => Ok(Action::Register {
                name: name.clone(),
                owner: content.owner(None)?,
                meta: content.to_meta()?,
                lease: Some(session.lease()),
                condition,
            }),
            Self::Delete { .. } => Ok(Action::Unregister { name: name.clone(), token: None }),
        }
    }

    /// Sends the write's command at most once, so that a rejection proves that it was not applied.
    /// Fails if another attempt cannot help.
    async fn send(
        &self,
        api: &ConsulApi,
        registry: &Registry<'_>,
        action: &Action,
    ) -> Result<Outcome, ApiError> {
        let mode = registry.client.mode();
        let mut call = Call::execute(mode, action).at_most_once();
        if let Self::Release { session, .. } = self
            && sessions::is_overdue(api, registry, session).await
        {
            call = call.after_expiry();
        }
        let registry = registry.with_large_values();
        let outcome = match mode {
            Mode::Cp => registry.edit(call).await?.value,
            Mode::Ap => registry.call(call).await?.value,
        };

        match (self, &outcome) {
            (Self::Acquire { .. }, Outcome::Granted { entry, .. }) => {
                if let Revision::Cp(revision) = entry.revision {
                    api.recent_lock.record(revision);
                }
            }
            // Any other write has used the lease of the key's lock, and can start over without it.
            (
                Self::Acquire { session, .. },
                Outcome::Rejected(
                    Rejection::LeaseUnknown | Rejection::LeaseExpired | Rejection::LeaseYielded,
                ),
            ) => return Err(invalid_session(session)),
            (_, Outcome::Rejected(rejection)) => sessions::check_usable(rejection)?,
            _ => {}
        }
        Ok(outcome)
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
    if key.has_lapsed || key.has_ended_with_session() {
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
    let is_stored = current.is_some_and(|key| key.exists() && key.owner == owner);
    Ok(if is_stored { Step::Respond(true) } else { Step::Store(content, lease) })
}

/// Deletes all keys under a prefix, a page at a time. This is not atomic, so an error says how far
/// it got.
async fn delete_prefix(registry: &Registry<'_>, prefix: String) -> Result<(), ApiError> {
    let mut deletion =
        DeletePrefixBody { target: PrefixTarget::Names, prefix, after: None, dry_run: false };
    let mut deleted = 0;
    loop {
        let page = match registry.edit(Call::delete_prefix(registry.client.mode(), &deletion)).await
        {
            Ok(reply) => reply.value,
            Err(error) if deleted == 0 => return Err(error),
            Err(error) => {
                return Err(ApiError::new(
                    500,
                    format!("deleted {deleted} keys, and then: {error}"),
                ));
            }
        };
        deleted += page.count;
        deletion.after = page.next;
        if deletion.after.is_none() {
            return Ok(());
        }
    }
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
