//! Consul's sessions, implemented as leases (protocol G4).
//!
//! A client creates a session, renews it regularly, and locks keys with it. The agent never
//! renews or ends a session on its own, and a session needs no state in the agent.
//!
//! A session that was asked to yield looks ended to its client, which can neither renew it nor lock
//! with it. Its keys stay locked until that client releases them, or the lease expires.
//!
//! After a session has ended, Consul blocks its locks for a *lock delay*, so that the old holder
//! can stop. For a TTL of 10 s and a lock delay of 15 s, without renewals:
//!
//! ```text
//!  0 s to 20 s   the session can be renewed (Consul allows twice the TTL)
//! 20 s to 35 s   its lease lingers: its keys are shown as unlocked, but nobody can lock them yet
//! after 35 s     its keys are unlocked, or deleted
//! ```
//!
//! No lease lingers in `ap`. There the lock delay is a part of the lease's TTL, and a session has
//! *lapsed* when only that part is left. `cp` may hold such sessions too, because a client can
//! renew a session for years, through any number of upgrades.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use quorate_api::{Action, Mode, Outcome, Page, Query, QueryResult, Rejection};
use quorate_client::Call;
use serde_json::{Map, Value, json};

use super::api::{ConsulApi, Registry};
use super::duration;
use super::fields::parse_as_go;
use super::renewals::Renewed;
use super::request::{ConsulRequest, PathRest};
use super::response::{ApiError, Freshness, HttpResponse, with_index};
use super::session_id::{SessionId, SessionSettings};
use super::shapes::{NO_INDEX, NODE_CHECK_ID};
use crate::index::next_index;

const TTL_MIN: Duration = Duration::from_secs(1);
const LOCK_DELAY_DEFAULT: Duration = Duration::from_secs(15);
/// The shortest lock delay during which a session counts as lapsed. A blocking read polls once a
/// second, and would miss a shorter one.
const NOTICED_DELAY_MIN: Duration = Duration::from_secs(1);
/// Consul reads a numeric lock delay below this as seconds, and any other as nanoseconds.
const LOCK_DELAY_SECONDS_LIMIT: u64 = 1_000;

/// A session, as a server sees its lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SessionState {
    Alive,
    /// The session cannot be renewed, but still has its locks (protocol C26).
    Yielded,
    /// The lease has ended, or has only the lock delay left.
    Ended,
    /// The lease belongs to another credential, so its remaining time is not visible.
    Foreign,
}

/// Handles `session/create`.
pub(super) async fn create(
    State(api): State<Arc<ConsulApi>>,
    request: ConsulRequest,
) -> Result<HttpResponse, ApiError> {
    request.allow(&[])?;
    let lingers = api.client.mode() == Mode::Cp;
    let (settings, node) = read_body(&request.body)?;
    let settings = SessionSettings { lingers, ..settings };
    let node = node.as_ref().unwrap_or(&api.config.node_name);
    let registry = api.registry(&request.token);

    // An id has only 32 random bits, so it may be in use.
    let mut attempts_left = 3;
    loop {
        let id = SessionId::random(settings, node);
        let ttl_ms = settings.lease_ttl().as_millis() as u64;
        let action = Action::CreateLease { lease: Some(id.lease()), ttl_ms, credential: None };
        let outcome = match settings.terms() {
            Some(terms) => {
                registry.call(Call::create_lease_with_terms(&action, &terms)).await?.value
            }
            None => registry.execute(&action).await?,
        };

        attempts_left -= 1;
        if let Outcome::LeaseCreated { .. } = outcome {
            api.renewals.note_success(id);
            return Ok(request.json(&json!({ "ID": id.to_string() })));
        } else if attempts_left == 0 {
            return Err(ApiError::unexpected(&outcome));
        }
    }
}

/// Handles `session/renew/ID`.
pub(super) async fn renew(
    State(api): State<Arc<ConsulApi>>,
    PathRest(id): PathRest,
    request: ConsulRequest,
) -> Result<HttpResponse, ApiError> {
    request.allow(&[])?;
    let not_found = || ApiError::new(404, format!("Session id '{}' not found", id.escape_debug()));
    let session = SessionId::parse(&id).ok_or_else(not_found)?;
    let registry = api.registry(&request.token);

    // Do not revive a lapsed session, because readers may already have seen its locks as released.
    if has_lapsed(&registry, &session).await? {
        return Err(not_found());
    }

    let lease = session.lease();
    let keep_alive = Call::keep_alive(api.client.mode(), &lease, &[], &[]);
    let result = registry.call(keep_alive).await;
    match result.inspect_err(|_| api.renewals.note_failure(session))? {
        Ok(_) => {
            api.renewals.note_success(session);
            Ok(request.json(&[describe(&api, &session)]))
        }
        Err(Rejection::LeaseUnknown | Rejection::LeaseExpired | Rejection::LeaseYielded) => {
            Err(not_found())
        }
        Err(Rejection::LeaseForeign) => Err(foreign_session()),
        Err(other) => Err(ApiError::unexpected(&other)),
    }
}

/// Handles `session/destroy/ID`, which also succeeds if the session has already ended.
pub(super) async fn destroy(
    State(api): State<Arc<ConsulApi>>,
    PathRest(id): PathRest,
    request: ConsulRequest,
) -> Result<HttpResponse, ApiError> {
    request.allow(&[])?;
    let session = parse_id(&id)?;
    let registry = api.registry(&request.token);

    let action = Action::RevokeLease { lease: session.lease(), by: None };
    let call = Call::execute(api.client.mode(), &action);
    let call = if is_overdue(&api, &registry, &session).await { call.after_expiry() } else { call };
    match registry.call(call).await?.value {
        Outcome::Ended(_)
        | Outcome::Rejected(Rejection::LeaseUnknown | Rejection::LeaseExpired) => {
            api.renewals.forget(session);
            Ok(request.json(&true))
        }
        Outcome::Rejected(Rejection::LeaseForeign) => Err(foreign_session()),
        other => Err(ApiError::unexpected(&other)),
    }
}

/// Handles `session/info/ID`, which returns a list that is empty if the session has ended.
pub(super) async fn info(
    State(api): State<Arc<ConsulApi>>,
    PathRest(id): PathRest,
    request: ConsulRequest,
) -> Result<HttpResponse, ApiError> {
    request.allow(&[])?;
    let session = parse_id(&id)?;

    let mut sessions = Vec::new();
    if is_alive(&api.registry(&request.token), &session).await? {
        sessions.push(describe(&api, &session));
    }

    Ok(with_index(request.json(&sessions), next_index(0), Freshness::CURRENT))
}

/// Returns whether a session of the client's own credential can still take a lock.
pub(super) async fn is_alive(
    registry: &Registry<'_>,
    session: &SessionId,
) -> Result<bool, ApiError> {
    match fetch_state(registry, session).await? {
        SessionState::Alive => Ok(true),
        SessionState::Yielded | SessionState::Ended => Ok(false),
        SessionState::Foreign => Err(foreign_session()),
    }
}

/// Returns whether a session has expired although its lease may still be alive. Queries a server
/// only if the session can be in that state.
pub(super) async fn has_lapsed(
    registry: &Registry<'_>,
    session: &SessionId,
) -> Result<bool, ApiError> {
    if lapse_threshold(registry, session).is_none() {
        return Ok(false);
    }
    Ok(fetch_state(registry, session).await? == SessionState::Ended)
}

/// Returns whether a session has gone without a renewal for longer than its TTL. Its client then
/// only cleans up after a loss, which the history must not call a release (protocol C23).
pub(super) async fn is_overdue(
    api: &ConsulApi,
    registry: &Registry<'_>,
    session: &SessionId,
) -> bool {
    match api.renewals.check(*session) {
        Renewed::InTime => false,
        Renewed::Failed => true,
        // The client may have renewed the session through another agent.
        Renewed::NotHere => {
            let settings = session.settings();
            let Ok(QueryResult::Lease(status)) = fetch_lease(registry, session).await else {
                return false;
            };
            Duration::from_millis(status.expires_in_ms) + settings.ttl < settings.lease_ttl()
        }
    }
}

/// Returns the remaining time of a lease below which its session has lapsed, or `None` if the
/// session lasts as long as its lease.
pub(super) fn lapse_threshold(registry: &Registry<'_>, session: &SessionId) -> Option<Duration> {
    // In `ap`, a server's timer for a lease may be outdated, so its remaining time proves nothing.
    if registry.client.mode() != Mode::Cp {
        return None;
    }

    let lock_delay = session.settings().delay_within_ttl();
    if lock_delay >= NOTICED_DELAY_MIN { Some(lock_delay) } else { None }
}

/// Asks a server about the lease of a session.
async fn fetch_lease(
    registry: &Registry<'_>,
    session: &SessionId,
) -> Result<QueryResult, ApiError> {
    // The response also lists the lease's entries, which are not needed here.
    let query = Query::Lease { lease: session.lease(), page: Page { limit: 1, ..Page::default() } };
    Ok(registry.query(&query).await?.value)
}

async fn fetch_state(
    registry: &Registry<'_>,
    session: &SessionId,
) -> Result<SessionState, ApiError> {
    match fetch_lease(registry, session).await? {
        QueryResult::Lease(status) => {
            let left = Duration::from_millis(status.expires_in_ms);
            let has_lapsed =
                lapse_threshold(registry, session).is_some_and(|threshold| left < threshold);
            Ok(match status.info.yielded {
                _ if has_lapsed => SessionState::Ended,
                true => SessionState::Yielded,
                false => SessionState::Alive,
            })
        }
        QueryResult::Rejected(
            Rejection::LeaseUnknown | Rejection::LeaseExpired | Rejection::NotFound,
        ) => Ok(SessionState::Ended),
        QueryResult::Rejected(Rejection::LeaseForeign) => Ok(SessionState::Foreign),
        other => Err(ApiError::unexpected(&other)),
    }
}

/// Returns the error for a lock without a session. Patroni looks for its first two words.
pub(super) fn invalid_session(id: &impl Display) -> ApiError {
    ApiError::new(
        500,
        format!(
            "invalid session {:?}: it has expired, was destroyed, or never existed",
            id.to_string()
        ),
    )
}

/// Fails if a write was rejected because of a session, and will be rejected again.
pub(super) fn check_usable(rejection: &Rejection) -> Result<(), ApiError> {
    match rejection {
        Rejection::LeaseForeign => Err(foreign_session()),
        Rejection::LeaseFull => {
            Err(ApiError::new(413, "a session locks at most 10,000 keys: create another one"))
        }
        _ => Ok(()),
    }
}

fn foreign_session() -> ApiError {
    ApiError::new(
        403,
        "Permission denied: the session belongs to another credential. Use the access token that \
         created it",
    )
}

fn parse_id(id: &str) -> Result<SessionId, ApiError> {
    SessionId::parse(id)
        .ok_or_else(|| ApiError::bad(format!("{id:?} is not a session id: expected a UUID")))
}

fn describe(api: &ConsulApi, session: &SessionId) -> Value {
    let SessionSettings { ttl, lock_delay, deletes, .. } = session.settings();
    let own_node = api.config.node_name.as_str();
    json!({
        "ID": session.to_string(),
        "Name": "",
        "Node": if session.is_of_node(own_node) { own_node } else { "" },
        "TTL": format!("{}s", ttl.as_secs_f64()),
        "LockDelay": lock_delay.as_nanos() as u64,
        "Behavior": if deletes { "delete" } else { "release" },
        "NodeChecks": [],
        "ServiceChecks": null,
        "CreateIndex": NO_INDEX,
        "ModifyIndex": NO_INDEX,
    })
}

/// Reads the settings and the node from the body of `session/create`. Field names are
/// case-insensitive.
fn read_body(body: &[u8]) -> Result<(SessionSettings, Option<String>), ApiError> {
    let fields = match body.trim_ascii() {
        [] => Map::new(),
        body => parse_as_go::<Option<_>>(body)?.unwrap_or_default(),
    };
    let node = fields.iter().find(|(field, _)| field.eq_ignore_ascii_case("node"));
    let node = node.and_then(|(_, value)| value.as_str()).filter(|node| !node.is_empty());

    let mut settings = SessionSettings {
        ttl: Duration::ZERO,
        lock_delay: LOCK_DELAY_DEFAULT,
        deletes: false,
        lingers: false,
    };
    for (field, value) in &fields {
        read_setting(&mut settings, field, value)?;
    }

    // Consul caps the lock delay too.
    settings.lock_delay = settings.lock_delay.min(SessionSettings::LOCK_DELAY_MAX);
    if !(TTL_MIN..=SessionSettings::TTL_MAX).contains(&settings.ttl) {
        return Err(ApiError::bad(
            "a session needs a TTL from 1s to 24h, and has to be renewed: send \
             {\"TTL\":\"15s\"}",
        ));
    }
    Ok((settings, node.map(str::to_owned)))
}

/// Applies one field of the body to the settings.
fn read_setting(
    settings: &mut SessionSettings,
    field: &str,
    value: &Value,
) -> Result<(), ApiError> {
    match (field.to_ascii_lowercase().as_str(), value) {
        // Clients send unset fields as null or as an empty string.
        (_, Value::Null) => {}
        ("ttl" | "behavior", Value::String(text)) if text.is_empty() => {}

        // A session id has no room for a name, and only for a digest of the node.
        ("name" | "node", Value::String(_)) => {}

        ("ttl", Value::String(text)) => settings.ttl = duration::parse("TTL", text)?,
        ("lockdelay", Value::String(text)) => {
            settings.lock_delay = duration::parse("LockDelay", text)?
        }
        ("lockdelay", Value::Number(number)) if number.is_u64() => {
            settings.lock_delay = numeric_lock_delay(number.as_u64().unwrap_or_default());
        }
        ("behavior", Value::String(text)) if text == "release" => settings.deletes = false,
        ("behavior", Value::String(text)) if text == "delete" => settings.deletes = true,
        ("checks" | "nodechecks" | "servicechecks", Value::Array(checks)) => {
            reject_health_checks(checks)?
        }

        _ => {
            let known = "Name, Node, TTL, LockDelay and Behavior (release or delete)";
            return Err(ApiError::bad(format!(
                "cannot use {field:?}: {value}. A session takes {known}"
            )));
        }
    }
    Ok(())
}

fn numeric_lock_delay(number: u64) -> Duration {
    if number < LOCK_DELAY_SECONDS_LIMIT {
        Duration::from_secs(number)
    } else {
        Duration::from_nanos(number)
    }
}

/// Rejects the checks that a session is meant to depend on. The only exception is Consul's default
/// check for the machine's liveness, because the TTL covers that.
fn reject_health_checks(checks: &[Value]) -> Result<(), ApiError> {
    match checks.iter().find(|check| *check != NODE_CHECK_ID) {
        Some(check) => Err(ApiError::bad(format!(
            "a session cannot depend on the check {check}: leave it out, and renew by TTL"
        ))),
        None => Ok(()),
    }
}
