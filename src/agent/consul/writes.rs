//! `PUT kv` and `DELETE kv` (protocol G2).
//!
//! A write reads its key, decides, and sends one command that is conditional on the key being
//! unchanged. If the command is rejected, the write starts over. If the outcome is unknown, the
//! request fails, because a retry could see the first attempt's effect and wrongly return `false`.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use quorate_api::{Action, Condition, DeleteOutcome, Name, Outcome, Rejection};
use quorate_client::Call;
use tokio::time::{Instant, sleep};

use super::api::{ConsulApi, Registry};
use super::key::{Content, Key};
use super::lists::read_page;
use super::reads::{parse_name, read_key};
use super::request::{ConsulRequest, PathRest};
use super::response::{ApiError, HttpResponse};
use super::session_id::SessionId;
use super::sessions::{self, invalid_session};

/// How long a write keeps retrying while other clients change its key.
const RACE_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest pause after a lost race. It is random, so that the writers of a key take turns.
const RACE_PAUSE_MAX: Duration = Duration::from_millis(50);
/// Maximum number of keys in a batch, so that even the longest names fit into one request body.
const DELETE_BATCH_LEN: usize = 500;

/// A change of one key. `cas` is the `ModifyIndex` that the key must have, or 0 if it must be
/// absent.
#[derive(Debug)]
enum KeyWrite {
    Set { content: Content, cas: Option<u64> },
    Acquire { content: Content, session: SessionId },
    Release { content: Content, session: SessionId },
    Delete { cas: Option<u64> },
}

/// The next step of a write, for the key as it was read.
#[derive(Debug)]
enum Step {
    Respond(bool),
    Send(Action),
}

pub(super) async fn put(
    State(api): State<Arc<ConsulApi>>,
    PathRest(key): PathRest,
    request: ConsulRequest,
) -> Result<HttpResponse, ApiError> {
    request.allow(&["cas", "acquire", "release", "flags"])?;
    let name = parse_name(&key)?;
    let registry = api.registry(&request.token);
    let content =
        Content { value: request.body.to_vec(), flags: request.number("flags")?.unwrap_or(0) };
    content.meta()?;
    let write = match (request.number("cas")?, request.get("acquire"), request.get("release")) {
        (cas, None, None) => KeyWrite::Set { content, cas },
        (None, Some(id), None) => {
            let session = SessionId::parse(id).ok_or_else(|| invalid_session(&id))?;
            // Patroni creates a new session only after this error, so return it even if another
            // session holds the lock.
            if !sessions::is_alive(&registry, &session).await? {
                return Err(invalid_session(&id));
            }
            KeyWrite::Acquire { content, session }
        }
        (None, None, Some(id)) => match SessionId::parse(id) {
            Some(session) => KeyWrite::Release { content, session },
            None => return Ok(request.json(&false)),
        },
        _ => {
            return Err(ApiError::bad(
                "Conflicting flags: pass only one of cas, acquire and release",
            ));
        }
    };
    let current = read_key(&registry, &name).await?.0;
    Ok(request.json(&write.apply(&registry, &name, current).await?))
}

pub(super) async fn delete(
    State(api): State<Arc<ConsulApi>>,
    PathRest(key): PathRest,
    request: ConsulRequest,
) -> Result<HttpResponse, ApiError> {
    request.allow(&["cas", "recurse"])?;
    let cas = request.number("cas")?;
    let registry = api.registry(&request.token);
    let write = KeyWrite::Delete { cas };
    if !request.has("recurse") {
        let name = parse_name(&key)?;
        let current = read_key(&registry, &name).await?.0;
        return Ok(request.json(&write.apply(&registry, &name, current).await?));
    }
    if cas.is_some() {
        return Err(ApiError::bad("Conflicting flags: pass only one of cas and recurse"));
    }
    // Check the permission first, because the list silently omits keys that the client may not
    // read.
    registry.check_write_prefix(&key).await?;
    check_no_foreign_name(&api, &registry, &key).await?;

    let mut deleted = 0;
    match delete_pages(&api, &registry, &key, &mut deleted).await {
        Ok(()) => Ok(request.json(&true)),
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
    keys.iter().find(|key| key.is_foreign).map_or(Ok(()), |key| Err(foreign_name(key)))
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
        let page = read_page(api, registry, prefix, after).await?;
        reject_foreign(&page.keys)?;
        for keys in page.keys.chunks(DELETE_BATCH_LEN) {
            delete_batch(registry, keys, deleted).await?;
        }
        after = page.next;
        if after.is_none() {
            return Ok(());
        }
    }
}

async fn delete_batch(
    registry: &Registry<'_>,
    keys: &[Key],
    deleted: &mut usize,
) -> Result<(), ApiError> {
    let unregister =
        |key: &Key| Action::Unregister { name: key.name.clone(), token: Some(key.token) };
    let actions = keys.iter().map(unregister).collect::<Vec<_>>();
    let outcomes =
        registry.call(Call::batch(registry.client.mode(), &actions).at_most_once()).await?.value;
    let is_deleted = |outcome: &Outcome| *outcome == Outcome::Ended(DeleteOutcome::Now);
    *deleted += outcomes.iter().filter(|outcome| is_deleted(outcome)).count();

    for (key, outcome) in keys.iter().zip(&outcomes) {
        // Somebody has written or deleted this key since it was listed.
        if !is_deleted(outcome) {
            let current = read_key(registry, &key.name).await?.0;
            KeyWrite::Delete { cas: None }.apply(registry, &key.name, current).await?;
            *deleted += 1;
        }
    }
    Ok(())
}

impl KeyWrite {
    /// Applies the write, starting from the key as it was just read. Returns Consul's boolean
    /// result.
    async fn apply(
        &self,
        registry: &Registry<'_>,
        name: &Name,
        mut current: Option<Key>,
    ) -> Result<bool, ApiError> {
        let deadline = Instant::now() + RACE_TIMEOUT;
        loop {
            let action = match self.decide(name, current.as_ref())? {
                Step::Respond(result) => {
                    return registry.check_write(name.as_str()).await.map(|()| result);
                }
                Step::Send(action) => action,
            };
            match (registry.execute_once(&action).await?, self) {
                (
                    Outcome::Granted { .. }
                    | Outcome::Held { .. }
                    | Outcome::Ended(DeleteOutcome::Now),
                    _,
                ) => {
                    self.warn_of_loss(current.as_ref());
                    return Ok(true);
                }
                (
                    Outcome::Rejected(Rejection::LeaseUnknown | Rejection::LeaseExpired),
                    Self::Acquire { session, .. },
                ) => {
                    return Err(invalid_session(session));
                }
                (Outcome::Rejected(Rejection::LeaseForeign), _) => {
                    return Err(sessions::foreign_session());
                }
                (Outcome::Rejected(_) | Outcome::Ended(DeleteOutcome::Before), _) => {}
                (other @ (Outcome::LeaseCreated { .. } | Outcome::LeaseHeld { .. }), _) => {
                    return Err(ApiError::unexpected(&other));
                }
            }
            if Instant::now() >= deadline {
                return Err(ApiError::new(
                    500,
                    "not applied: other clients kept changing this key for 5 s; try again",
                ));
            }
            sleep(RACE_PAUSE_MAX.mul_f64(rand::random())).await;
            current = read_key(registry, name).await?.0;
        }
    }

    /// Warns if this write has locked a value that Consul would keep when the session ends.
    fn warn_of_loss(&self, replaced: Option<&Key>) {
        if let (Self::Acquire { session, .. }, Some(key)) = (self, replaced)
            && !session.settings().deletes
            && !key.content.value.is_empty()
        {
            tracing::warn!(
                "a session with Behavior release has locked the key {:?}, which has a value. \
                 Unlike Consul, Quorate deletes the key if the session ends before it releases \
                 the lock: keep data that must survive in another key",
                key.name.as_str()
            );
        }
    }

    fn decide(&self, name: &Name, current: Option<&Key>) -> Result<Step, ApiError> {
        let held_by = current.and_then(|key| key.lease.clone());
        let is_at = |cas: &Option<u64>| {
            cas.is_none_or(|cas| current.map_or(cas == 0, |key| key.index() == cas))
        };
        let (content, lease) = match (self, current) {
            (Self::Set { cas, .. }, _) if !is_at(cas) => return Ok(Step::Respond(false)),
            // The holder may be `quorate lock`, whose command would then overlap with the next
            // holder's.
            (Self::Set { .. } | Self::Delete { .. }, Some(key)) if key.is_foreign => {
                return Err(foreign_name(key));
            }
            (Self::Acquire { .. } | Self::Release { .. }, Some(key)) if key.is_foreign => {
                return Ok(Step::Respond(false));
            }
            // Keeping the lease would soon delete the new value. Dropping the lease would free the
            // lock too early.
            (Self::Set { .. }, Some(key)) if key.has_lapsed => {
                let reason = "not applied: the key's session has expired, and the key will be \
                    deleted after its lock delay; try again then";
                return Err(ApiError::new(500, reason));
            }
            // Locks are advisory: anybody may change a locked key, and the lock stays.
            (Self::Set { content, .. }, _) => (content, held_by.clone()),
            (Self::Acquire { content, session }, _)
                if held_by.as_ref().is_none_or(|lease| *lease == session.lease()) =>
            {
                (content, Some(session.lease()))
            }
            (Self::Release { content, session }, _) if held_by == Some(session.lease()) => {
                (content, None)
            }
            (Self::Acquire { .. } | Self::Release { .. }, _) => return Ok(Step::Respond(false)),
            (Self::Delete { .. }, None) => return Ok(Step::Respond(true)),
            (Self::Delete { cas }, Some(_)) if !is_at(cas) => return Ok(Step::Respond(false)),
            (Self::Delete { .. }, Some(key)) => {
                return Ok(Step::Send(Action::Unregister {
                    name: name.clone(),
                    token: Some(key.token),
                }));
            }
        };
        let condition = match current {
            Some(key) if key.content == *content && lease == held_by => {
                return Ok(Step::Respond(true));
            }
            Some(key) => Condition::Unchanged(key.revision.clone()),
            None => Condition::Absent,
        };
        Ok(Step::Send(content.register(name, lease.as_ref(), condition)?))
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
