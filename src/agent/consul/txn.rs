//! `PUT txn`: applies several operations on keys, either all or none (protocol G2).
//!
//! Like a single write, a transaction uses optimistic concurrency control:
//!
//! 1. Read every key that an operation names.
//! 2. Apply the operations to a copy of those keys. If one fails, that is the response.
//! 3. Send the differences as one batch, with a guard on each key that was read. Without any
//!    difference, read the keys again instead, and compare.
//!
//! If another client has changed one of the keys in between, the transaction starts over.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use axum::extract::State;
use data_encoding::BASE64;
use futures_util::future::try_join_all;
use quorate_api::{
    Action, GUARDS_MAX, Guard, Holder, Mode, Name, Outcome, Rejection, Revision, Token,
};
use quorate_client::Call;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use tokio::time::Instant;

use super::api::{ConsulApi, Registry, hash};
use super::body::JsonWriter;
use super::key::{Content, Key, parse_name};
use super::key_reader::read_key;
use super::lists::read_page;
use super::request::ConsulRequest;
use super::response::{ApiError, HttpResponse, typed, with_freshness};
use super::session_id::SessionId;
use super::sessions::{foreign_session, invalid_session, is_alive};
use super::writes::{KeyWrite, RACE_TIMEOUT, Step, pause_after_race, unchanged, unregister};

/// Maximum number of operations, as in Consul.
const OPERATIONS_MAX: usize = 128;
/// Maximum bytes of the values that a transaction reads, and separately of those that it returns.
const VALUES_LEN_MAX: usize = 2 << 20;
/// The revision of a key that the transaction has written, until the servers have given it one.
const UNCOMMITTED: Revision = Revision::Cp(u64::MAX);

/// An operation as it is sent, with the names of its fields in lower case.
#[derive(Deserialize)]
struct OperationBody {
    verb: String,
    #[serde(default)]
    key: String,
    value: Option<String>,
    flags: Option<u64>,
    index: Option<u64>,
    session: Option<String>,
}

#[derive(Debug)]
enum Operation {
    Write(Name, KeyWrite),
    Get(Name),
    CheckIndex(Name, u64),
    CheckSession(Name, SessionId),
    CheckNotExists(Name),
    GetTree(String),
    DeleteTree(String),
    /// An operation with a session id that is no UUID, which fails for this reason.
    Invalid(ApiError),
}

/// The state of some names. `None` stands for a name that is known to be free.
type Keys = BTreeMap<Name, Option<Key>>;

/// One attempt at a transaction.
struct Attempt {
    read: Keys,
    /// The keys after the operations so far.
    keys: Keys,
    /// The keys that the response lists, as each was after its operation.
    results: Vec<Key>,
    results_len: usize,
}

/// Handles `PUT txn`. The request holds a turn in the queue of large values.
pub(super) async fn run(
    State(api): State<Arc<ConsulApi>>,
    request: ConsulRequest,
) -> Result<HttpResponse, ApiError> {
    request.allow(&[])?;
    if api.client.mode() == Mode::Ap {
        let reason = "ap has no transactions: start the agent with --mode cp";
        return Err(ApiError::new(501, reason));
    }

    let operations = parse_operations(&request.body)?;
    let registry = api.registry(&request.token);
    check_permissions(&registry, &operations).await?;

    let deadline = Instant::now() + RACE_TIMEOUT;
    let (status, mut body) = loop {
        let read = read_keys(&api, &registry, &operations).await?;
        let mut attempt = Attempt { keys: read.clone(), read, results: Vec::new(), results_len: 0 };

        let errors = attempt.apply_all(&registry, &operations).await?;
        if !errors.is_empty() {
            break (409, json!({ "Results": null, "Errors": errors }));
        }
        if attempt.commit(&api, &registry, &operations).await? {
            let results = attempt.results.iter().map(|key| json!({ "KV": key.json() }));
            break (200, json!({ "Results": Vec::from_iter(results), "Errors": null }));
        }
        pause_after_race(deadline).await?;
    };

    let is_read =
        !operations.iter().any(|it| matches!(it, Operation::Write(..) | Operation::DeleteTree(_)));
    if is_read {
        body["Index"] = json!(0);
        body["LastContact"] = json!(0);
        body["KnownLeader"] = json!(true);
        body["ConsistencyLevel"] = json!("");
    }

    // The transaction may have been applied, so a lack of room must not fail it any more.
    let mut body = JsonWriter::new(usize::MAX, request.has("pretty")).value(&body)?;
    let _ = api.limits.reserve(&mut body).await;
    let response = typed(status, "application/json", body);
    Ok(if is_read { with_freshness(response, true) } else { response })
}

fn parse_operations(body: &[u8]) -> Result<Vec<Operation>, ApiError> {
    let invalid =
        |error: serde_json::Error| ApiError::bad(format!("Failed to parse body: {error}"));
    let items = serde_json::from_slice::<Vec<Map<String, Value>>>(body).map_err(invalid)?;
    if items.len() > OPERATIONS_MAX {
        let reason =
            format!("Transaction contains too many operations: send at most {OPERATIONS_MAX}");
        return Err(ApiError::new(413, reason));
    }

    let parse_item = |item: Map<String, Value>| {
        let mut kinds = item.into_iter().filter(|(_, fields)| !fields.is_null());
        match (kinds.next(), kinds.next()) {
            (Some((kind, Value::Object(fields))), None) if kind.eq_ignore_ascii_case("kv") => {
                let fields = fields.into_iter().map(|(name, it)| (name.to_ascii_lowercase(), it));
                serde_json::from_value::<OperationBody>(fields.collect()).map_err(invalid)?.parse()
            }
            _ => Err(ApiError::bad("Quorate's agent supports only KV operations in a transaction")),
        }
    };
    items.into_iter().map(parse_item).collect()
}

impl OperationBody {
    fn parse(self) -> Result<Operation, ApiError> {
        let value = BASE64.decode(self.value.unwrap_or_default().as_bytes());
        let value =
            value.map_err(|error| ApiError::bad(format!("Value is not Base64: {error}")))?;
        let content = Content { value, flags: self.flags.unwrap_or(0) };
        let index = self.index.unwrap_or(0);
        let id = self.session.unwrap_or_default();
        let name = || parse_name(&self.key);

        let write = match (self.verb.as_str(), SessionId::parse(&id)) {
            ("set", _) => KeyWrite::Set { content, cas: None },
            ("cas", _) => KeyWrite::Set { content, cas: Some(index) },
            ("lock", Some(session)) => KeyWrite::Acquire { content, session },
            ("unlock", Some(session)) => KeyWrite::Release { content, session },
            ("delete", _) => KeyWrite::Delete { cas: None },
            ("delete-cas", _) => KeyWrite::Delete { cas: Some(index) },
            ("get", _) => return Ok(Operation::Get(name()?)),
            ("check-index", _) => return Ok(Operation::CheckIndex(name()?, index)),
            ("check-session", Some(session)) => {
                return Ok(Operation::CheckSession(name()?, session));
            }
            ("check-not-exists", _) => return Ok(Operation::CheckNotExists(name()?)),
            ("get-tree", _) => return Ok(Operation::GetTree(self.key)),
            ("delete-tree", _) => return Ok(Operation::DeleteTree(self.key)),
            ("lock" | "unlock" | "check-session", None) => {
                return Ok(Operation::Invalid(invalid_session(&id)));
            }
            (verb, _) => {
                return Err(ApiError::bad(format!(
                    "unknown KV verb {verb:?}: use set, cas, lock, unlock, get, get-tree, \
                     check-index, check-session, check-not-exists, delete, delete-tree or \
                     delete-cas"
                )));
            }
        };
        Ok(Operation::Write(name()?, write))
    }
}

/// Rejects a write that the client may not make, even if it would send no command.
async fn check_permissions(
    registry: &Registry<'_>,
    operations: &[Operation],
) -> Result<(), ApiError> {
    let rights = registry.rights().await?;
    for operation in operations {
        let key = match operation {
            Operation::Write(name, _) if !rights.may_write(name.as_str()) => name.as_str(),
            Operation::DeleteTree(prefix) if !rights.may_write_prefix(prefix) => prefix,
            _ => continue,
        };
        return Err(ApiError::forbidden(&format!("this credential may not write {key:?}")));
    }
    Ok(())
}

/// Reads the keys of the operations, with the large values of those that the response describes.
async fn read_keys(
    api: &ConsulApi,
    registry: &Registry<'_>,
    operations: &[Operation],
) -> Result<Keys, ApiError> {
    let names = BTreeSet::from_iter(operations.iter().filter_map(Operation::name));
    let found = try_join_all(names.iter().map(|name| read_key(registry, name))).await?;
    let mut keys =
        Keys::from_iter(names.into_iter().cloned().zip(found.into_iter().map(|it| it.0)));

    let with_values = registry.with_large_values();
    for operation in operations {
        let (prefix, registry) = match operation {
            Operation::GetTree(prefix) => (prefix, &with_values),
            Operation::DeleteTree(prefix) => (prefix, registry),
            Operation::Get(name)
            | Operation::CheckIndex(name, _)
            | Operation::CheckSession(name, _)
                if keys[name].as_ref().is_some_and(|key| key.content.is_none()) =>
            {
                keys.insert(name.clone(), read_key(&with_values, name).await?.0);
                check_size(&keys)?;
                continue;
            }
            _ => continue,
        };

        let mut after = None;
        loop {
            let page = read_page(api, registry, prefix, after).await?;
            for key in page.keys {
                // A key that has its value stays as it was read. Its guard detects any change.
                let known = keys.get(&key.name).and_then(Option::as_ref);
                if known.is_none_or(|known| known.content.is_none()) {
                    keys.insert(key.name.clone(), Some(key));
                }
            }
            check_size(&keys)?;
            after = page.next;
            if after.is_none() {
                break;
            }
        }
    }
    Ok(keys)
}

fn check_size(keys: &Keys) -> Result<(), ApiError> {
    let values_len = keys.values().flatten().map(value_len).sum::<usize>();
    if keys.len() > GUARDS_MAX || values_len > VALUES_LEN_MAX { Err(too_large()) } else { Ok(()) }
}

fn value_len(key: &Key) -> usize {
    key.content.as_ref().map_or(0, |content| content.value.len())
}

fn too_large() -> ApiError {
    let reason =
        "the transaction is too large: it may involve 1,000 keys, and 2 MiB of their values";
    ApiError::new(413, reason)
}

impl Operation {
    fn name(&self) -> Option<&Name> {
        match self {
            Self::Write(name, _)
            | Self::Get(name)
            | Self::CheckIndex(name, _)
            | Self::CheckSession(name, _)
            | Self::CheckNotExists(name) => Some(name),
            Self::GetTree(_) | Self::DeleteTree(_) | Self::Invalid(_) => None,
        }
    }
}

impl Attempt {
    /// Applies the operations to the copy, and returns the errors of those that fail.
    async fn apply_all(
        &mut self,
        registry: &Registry<'_>,
        operations: &[Operation],
    ) -> Result<Vec<Value>, ApiError> {
        let mut errors = Vec::new();
        for (index, operation) in operations.iter().enumerate() {
            let result = match operation {
                Operation::Write(_, KeyWrite::Acquire { session, .. })
                    if !is_alive(registry, session).await? =>
                {
                    Err(invalid_session(session))
                }
                _ => self.apply(operation),
            };
            if let Err(error) = result {
                errors.push(json!({ "OpIndex": index, "What": error.to_string() }));
            }
            if self.results_len > VALUES_LEN_MAX || self.results.len() > GUARDS_MAX + OPERATIONS_MAX
            {
                return Err(too_large());
            }
        }
        Ok(errors)
    }

    fn apply(&mut self, operation: &Operation) -> Result<(), ApiError> {
        let failed = |name: &Name, reason| Err(ApiError::bad(format!("key {name:?} {reason}")));
        let key =
            operation.name().and_then(|name| self.keys[name].as_ref()).filter(|it| it.exists());

        match (operation, key) {
            (Operation::Invalid(error), _) => return Err(error.clone()),
            (Operation::Write(name, write), _) => self.write(name, write)?,
            (Operation::GetTree(prefix), _) => {
                self.tree(prefix).iter().for_each(|name| self.report(name, true));
            }
            (Operation::DeleteTree(prefix), _) => {
                for name in self.tree(prefix) {
                    self.write(&name, &KeyWrite::Delete { cas: None })?;
                }
            }

            (Operation::CheckNotExists(_), None) => {}
            (Operation::CheckNotExists(name), Some(_)) => return failed(name, "exists"),
            (
                Operation::Get(name)
                | Operation::CheckIndex(name, _)
                | Operation::CheckSession(name, _),
                None,
            ) => return failed(name, "doesn't exist"),
            (Operation::CheckIndex(name, index), Some(key)) if key.index() != *index => {
                return failed(name, "has another index");
            }
            (Operation::CheckSession(name, id), Some(key)) if key.lock() != Some(&id.lease()) => {
                return failed(name, "is not locked by this session");
            }
            (Operation::Get(name), Some(_)) => self.report(name, true),
            (Operation::CheckIndex(name, _) | Operation::CheckSession(name, _), Some(_)) => {
                self.report(name, false);
            }
        }
        Ok(())
    }

    fn write(&mut self, name: &Name, write: &KeyWrite) -> Result<(), ApiError> {
        let slot = self.keys.get_mut(name).expect("it was read");
        match write.decide(slot.as_ref())? {
            Step::Respond(true) => {}
            Step::Respond(false) => {
                let reason = match write {
                    KeyWrite::Set { .. } | KeyWrite::Delete { .. } => "index is stale",
                    KeyWrite::Acquire { .. } => "lock is already held",
                    KeyWrite::Release { .. } => "lock isn't held, or is held by another session",
                };
                return Err(ApiError::bad(format!("failed to change key {name:?}, {reason}")));
            }
            Step::Delete => *slot = None,
            Step::Store(content, lease) => {
                *slot = Some(Key {
                    name: name.clone(),
                    owner: content.owner(lease.as_ref())?,
                    content: None,
                    lingers: slot.as_ref().is_some_and(|key| key.lingers),
                    lease,
                    token: Token::Cp(0),
                    revision: UNCOMMITTED,
                    is_foreign: false,
                    has_lapsed: false,
                });
            }
        }

        if let KeyWrite::Set { content, .. }
        | KeyWrite::Acquire { content, .. }
        | KeyWrite::Release { content, .. } = write
        {
            slot.as_mut().expect("it was stored").content = Some(content.clone());
            self.report(name, false);
        }
        Ok(())
    }

    /// Returns the keys with a prefix.
    fn tree(&self, prefix: &str) -> Vec<Name> {
        let keys = self.keys.values().flatten().filter(|key| key.exists());
        keys.filter(|key| key.name.as_str().starts_with(prefix)).map(|it| it.name.clone()).collect()
    }

    /// Adds a key to the results.
    fn report(&mut self, name: &Name, has_value: bool) {
        let mut key = self.keys[name].clone().expect("it exists");
        if let Some(content) = key.content.as_mut().filter(|_| !has_value) {
            content.value = Vec::new();
        }
        self.results_len += value_len(&key);
        self.results.push(key);
    }

    /// Returns the commands that turn the keys as they were read into the copy.
    fn commands(&self) -> Result<Vec<Action>, ApiError> {
        let mut actions = Vec::new();
        for (read, key) in self.read.values().zip(self.keys.values()) {
            match (read, key) {
                (Some(read), None) => actions.push(unregister(read)),
                (_, Some(Key { name, content: Some(content), lease, revision, .. }))
                    if *revision == UNCOMMITTED =>
                {
                    actions.push(content.register(
                        name,
                        lease.as_ref(),
                        unchanged(read.as_ref()),
                    )?);
                }
                _ => {}
            }
        }
        Ok(actions)
    }

    /// Applies the attempt, and completes its results. Returns false if a key has changed.
    async fn commit(
        &mut self,
        api: &ConsulApi,
        registry: &Registry<'_>,
        operations: &[Operation],
    ) -> Result<bool, ApiError> {
        let actions = self.commands()?;
        if actions.is_empty() {
            let is_unchanged = self.read.len() <= 1
                || hash(read_keys(api, registry, operations).await?) == hash(&self.read);
            self.complete_results(&[], Revision::Cp(0));
            return Ok(is_unchanged);
        }

        let guards = Vec::from_iter(self.read.iter().map(|(name, key)| match key {
            Some(key) => Guard::Revision(name.clone(), key.revision.clone()),
            None => Guard::Absent(name.clone()),
        }));
        let registry = registry.with_large_values();
        let reply = registry.call(Call::guarded_batch(Mode::Cp, &guards, &actions)).await?;
        let outcomes = match reply.value {
            Ok(outcomes) => outcomes,
            Err(Rejection::LeaseForeign) => return Err(foreign_session()),
            Err(_) => return Ok(false),
        };

        let locks = |it: &Operation| matches!(it, Operation::Write(_, KeyWrite::Acquire { .. }));
        if let Revision::Cp(revision) = reply.revision
            && operations.iter().any(locks)
        {
            api.recent_lock.record(revision);
        }
        self.complete_results(&outcomes, reply.revision);
        Ok(true)
    }

    /// Gives the written keys their revisions. One that was deleted again gets `otherwise`.
    fn complete_results(&mut self, outcomes: &[Outcome], otherwise: Revision) {
        let mut written = BTreeMap::new();
        for outcome in outcomes {
            if let Outcome::Granted { entry, .. } | Outcome::Held { entry } = outcome
                && let Holder::Owner(name, _) = &entry.holder
            {
                written.insert(name, &entry.revision);
            }
        }
        for key in self.results.iter_mut().filter(|key| key.revision == UNCOMMITTED) {
            key.revision = written.get(&key.name).copied().unwrap_or(&otherwise).clone();
        }
    }
}
