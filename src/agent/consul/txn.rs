//! `PUT txn`: applies several operations on keys, either all or none (protocol G2).
//!
//! The writes become one batch of edits. If they are all that the transaction has, and none is a
//! deletion, the servers check their conditions. Any other transaction, and one that the servers
//! have rejected, uses optimistic concurrency control:
//!
//! 1. Read the keys and trees that the operations name, and derive a guard from each.
//! 2. Apply the operations to a copy of those keys. If one fails, that is the response.
//! 3. Send the edits with the guards. Without edits, check the guards, unless all reads have seen
//!    the same revision.
//!
//! If another client has changed one of the keys in between, the transaction starts over.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::State;
use quorate_api::{Action, BATCH_LEN_MAX, Condition, Mode, Name, Outcome, Revision, Token};
use quorate_client::Call;
use serde::Serialize;
use tokio::time::Instant;

use super::api::{ConsulApi, Registry};
use super::body::JsonWriter;
use super::key::{Content, Key, Pair};
use super::request::ConsulRequest;
use super::response::{ApiError, Freshness, HttpResponse, typed, with_freshness};
use super::sessions::{check_usable, invalid_session, is_alive};
use super::txn_operations::{OPERATIONS_MAX, Operation, parse_operations};
use super::txn_reads::{Snapshot, VALUES_LEN_MAX, too_large};
use super::writes::{KeyWrite, RACE_TIMEOUT, Step, pause_after_race};

/// The revision of a key that the transaction has written, until the servers have given it one.
const UNCOMMITTED: Revision = Revision::Cp(u64::MAX);

/// One attempt at a transaction.
#[derive(Default)]
struct Attempt {
    /// The keys after the operations so far.
    snapshot: Snapshot,
    edits: Vec<Action>,
    /// For each key that has been stored, the index of its last edit.
    last_edits: BTreeMap<Name, usize>,
    reports: Vec<Report>,
    reported_len: usize,
    errors: Vec<OperationError>,
}

/// A key that the response lists, as it was after its operation.
enum Report {
    Read(Key),
    /// The result of the edit with this index, with the content to show.
    Edited(usize, Content),
    Absent(Name),
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ResponseBody<'a> {
    results: Option<Vec<ResultBody<'a>>>,
    errors: Option<&'a [OperationError]>,
}

#[derive(Serialize)]
struct ResultBody<'a> {
    #[serde(rename = "KV")]
    pair: Pair<'a>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct OperationError {
    op_index: usize,
    what: String,
}

/// The response to a transaction without writes, which Consul treats as a query.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct QueryBody<'a> {
    #[serde(flatten)]
    body: ResponseBody<'a>,
    index: u64,
    last_contact: u64,
    known_leader: bool,
    consistency_level: &'a str,
}

/// Handles `PUT txn`.
pub(super) async fn run(
    State(api): State<Arc<ConsulApi>>,
    mut request: ConsulRequest,
) -> Result<HttpResponse, ApiError> {
    request.allow(&[])?;
    if api.client.mode() == Mode::Ap {
        let reason = "ap has no transactions: start the agent with --mode cp";
        return Err(ApiError::new(501, reason));
    }
    let operations = parse_operations(&request.body)?;
    let attempt = transact(&api, &mut request, &operations).await?;

    let (status, body) = if attempt.errors.is_empty() {
        let results = attempt.reports.iter().map(|report| ResultBody { pair: report.pair() });
        (200, ResponseBody { results: Some(results.collect()), errors: None })
    } else {
        (409, ResponseBody { results: None, errors: Some(&attempt.errors) })
    };

    // The transaction may have been applied, so a lack of room must not fail it any more.
    let json = JsonWriter::new(usize::MAX, request.has("pretty"));
    let mut response = if operations.iter().any(Operation::writes) {
        typed(status, "application/json", json.value(&body)?)
    } else {
        let body = QueryBody {
            body,
            index: 0,
            last_contact: 0,
            known_leader: true,
            consistency_level: "",
        };
        with_freshness(typed(status, "application/json", json.value(&body)?), Freshness::CURRENT)
    };
    let _ = api.limits.reserve(response.body_mut()).await;
    Ok(response)
}

/// Returns the attempt that has been applied, or whose errors are certain.
async fn transact(
    api: &ConsulApi,
    request: &mut ConsulRequest,
    operations: &[Operation],
) -> Result<Attempt, ApiError> {
    let deadline = Instant::now() + RACE_TIMEOUT;
    let mut is_authorised = !operations.iter().any(Operation::writes);

    // Sessions are usually alive, so they are looked up only after a failure.
    let mut checks_sessions = false;
    if let Some(mut attempt) = Attempt::without_reads(operations)? {
        if attempt.commit(api, &api.registry(&request.token), operations).await? {
            return Ok(attempt);
        }
        is_authorised = true;
        checks_sessions = true;
    }

    loop {
        request.take_turn(api).await?;
        let registry = api.registry(&request.token);
        let snapshot = Snapshot::read(api, &registry, operations).await?;
        let mut attempt = Attempt { snapshot, ..Attempt::default() };
        attempt.apply_all(&registry, operations, checks_sessions).await?;

        let has_errors = !attempt.errors.is_empty();
        let is_done = if !has_errors && !attempt.edits.is_empty() {
            attempt.commit(api, &registry, operations).await?
        } else if has_errors && !checks_sessions && operations.iter().any(locks) {
            // The response also has to list the errors of sessions that have ended.
            false
        } else {
            if !is_authorised {
                check_permissions(&registry, operations).await?;
            }
            attempt.snapshot.is_whole(&registry).await?
        };
        if is_done {
            return Ok(attempt);
        }

        if checks_sessions {
            pause_after_race(deadline).await?;
        }
        checks_sessions = true;
    }
}

fn locks(operation: &Operation) -> bool {
    matches!(operation, Operation::Write(_, KeyWrite::Acquire { .. }))
}

/// Rejects a write that the client may not make, although no server has seen it.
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

impl Report {
    fn pair(&self) -> Pair<'_> {
        match self {
            Self::Read(key) => key.pair(),
            Self::Absent(name) => Pair { key: name.as_str(), ..Pair::default() },
            Self::Edited(..) => unreachable!("the commit has replaced it"),
        }
    }
}

impl Attempt {
    /// Returns the attempt whose edits alone do all operations, if there is one.
    fn without_reads(operations: &[Operation]) -> Result<Option<Self>, ApiError> {
        let mut writes = Vec::new();
        for operation in operations {
            match operation {
                // The deletion of an absent key would abort the batch.
                Operation::Write(name, write) if !matches!(write, KeyWrite::Delete { .. }) => {
                    let Some(condition) = write.condition_without_read() else { return Ok(None) };
                    writes.push((name, write, condition));
                }
                _ => return Ok(None),
            }
        }

        let mut attempt = Self::default();
        for (name, write, condition) in writes {
            attempt.push_edit(name, write, condition)?;
        }
        Ok((!attempt.edits.is_empty()).then_some(attempt))
    }

    /// Applies the operations to the copy, and collects the errors of those that fail. The error
    /// for a session that has ended is certain only with `checks_sessions`.
    async fn apply_all(
        &mut self,
        registry: &Registry<'_>,
        operations: &[Operation],
        checks_sessions: bool,
    ) -> Result<(), ApiError> {
        for (op_index, operation) in operations.iter().enumerate() {
            let result = match operation {
                Operation::Write(_, KeyWrite::Acquire { session, .. })
                    if (checks_sessions || !session.settings().lingers)
                        && !is_alive(registry, session).await? =>
                {
                    Err(invalid_session(session))
                }
                _ => self.apply(operation),
            };
            if let Err(error) = result {
                self.errors.push(OperationError { op_index, what: error.to_string() });
            }

            if self.reported_len > VALUES_LEN_MAX
                || self.reports.len() > BATCH_LEN_MAX + OPERATIONS_MAX
                || self.edits.len() > BATCH_LEN_MAX
            {
                return Err(too_large());
            }
        }
        Ok(())
    }

    /// Applies one operation. Its errors have Consul's words, which clients match.
    fn apply(&mut self, operation: &Operation) -> Result<(), ApiError> {
        let key = operation.name().and_then(|name| self.snapshot.keys[name].as_ref());
        let failure = match (operation, key.filter(|key| key.exists())) {
            (Operation::Write(name, write), _) => return self.write(name, write),
            (Operation::Invalid(error), _) => return Err(error.clone()),
            (Operation::GetTree(prefix), _) => {
                self.snapshot.tree(prefix).iter().for_each(|name| self.report(name, true));
                return Ok(());
            }
            (Operation::DeleteTree(prefix), _) => {
                let names = self.snapshot.tree(prefix);
                return names
                    .iter()
                    .try_for_each(|it| self.write(it, &KeyWrite::Delete { cas: None }));
            }
            (Operation::GetOrEmpty(name), None) => {
                self.reports.push(Report::Absent(name.clone()));
                return Ok(());
            }
            (Operation::CheckNotExists(_), None) => return Ok(()),

            (Operation::CheckNotExists(name), Some(_)) => format!("key {name:?} exists"),
            (Operation::Get(name), None) => format!("key {name:?} doesn't exist"),
            (Operation::CheckIndex(name, _), None) => {
                format!("failed to check index, key {name:?} doesn't exist")
            }
            (Operation::CheckSession(name, _), None) => {
                format!("failed to check session, key {name:?} doesn't exist")
            }
            (Operation::CheckIndex(name, index), Some(key)) if key.index() != *index => {
                // A key that this transaction has written has no index yet.
                let current = if key.revision == UNCOMMITTED { 0 } else { key.index() };
                format!(
                    "failed index check for key {name:?}, current modify index {current} != {index}"
                )
            }
            (Operation::CheckSession(name, id), Some(key))
                if key.shown_session().unwrap_or_default() != *id =>
            {
                let current = key.shown_session().unwrap_or_default();
                format!(
                    "failed session check for key {name:?}, current session {current:?} != {id:?}"
                )
            }

            (
                Operation::Get(name)
                | Operation::GetOrEmpty(name)
                | Operation::CheckIndex(name, _)
                | Operation::CheckSession(name, _),
                Some(_),
            ) => {
                self.report(
                    name,
                    matches!(operation, Operation::Get(_) | Operation::GetOrEmpty(_)),
                );
                return Ok(());
            }
        };
        Err(ApiError::bad(failure))
    }

    fn write(&mut self, name: &Name, write: &KeyWrite) -> Result<(), ApiError> {
        let slot = self.snapshot.keys.get_mut(name).expect("it was read");
        match write.decide(slot.as_ref())? {
            Step::Respond(false) => {
                let (verb, reason) = match write {
                    KeyWrite::Set { .. } => ("set", ", index is stale"),
                    KeyWrite::Delete { .. } => ("delete", ", index is stale"),
                    KeyWrite::Acquire { .. } if slot.as_ref().is_some_and(|key| key.lingers) => {
                        ("lock", " due to lock delay")
                    }
                    KeyWrite::Acquire { .. } => ("lock", ", lock is already held"),
                    KeyWrite::Release { .. } => {
                        ("unlock", ", lock isn't held, or is held by another session")
                    }
                };
                return Err(ApiError::bad(format!("failed to {verb} key {name:?}{reason}")));
            }
            // The key is absent, so this only makes the servers check the client's permission.
            Step::Respond(true) if matches!(write, KeyWrite::Delete { .. }) => {
                self.edits
                    .push(Action::Unregister { name: name.clone(), token: Some(Token::Cp(1)) });
                return Ok(());
            }
            Step::Respond(true) => {}
            Step::Delete => match slot {
                Some(key) if key.lingers => key.mark_deleted(),
                _ => *slot = None,
            },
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
                    counters: None,
                });
            }
        }
        if let (Some(key), Some(content)) = (slot, write.content()) {
            key.content = Some(content.clone());
        }

        // The guards take the place of any condition.
        self.push_edit(name, write, Condition::Free)
    }

    /// Adds the edit of a write, and its result.
    fn push_edit(
        &mut self,
        name: &Name,
        write: &KeyWrite,
        condition: Condition,
    ) -> Result<(), ApiError> {
        if let Some(Content { flags, .. }) = write.content() {
            let shown = Content { value: Vec::new(), flags: *flags };
            self.reports.push(Report::Edited(self.edits.len(), shown));
            self.last_edits.insert(name.clone(), self.edits.len());
        }
        self.edits.push(write.edit(name, condition)?);
        Ok(())
    }

    /// Adds a key to the results.
    fn report(&mut self, name: &Name, has_value: bool) {
        let mut key = self.snapshot.keys[name].clone().expect("it exists");
        let mut content = key.content.take().unwrap_or_default();
        if !has_value {
            content.value = Vec::new();
        }

        self.reported_len += content.value.len();
        self.reports.push(match self.last_edits.get(name) {
            Some(edit) => Report::Edited(*edit, content),
            None => Report::Read(Key { content: Some(content), ..key }),
        });
    }

    /// Applies the edits, and completes the results. Returns false if it has to start over.
    async fn commit(
        &mut self,
        api: &ConsulApi,
        registry: &Registry<'_>,
        operations: &[Operation],
    ) -> Result<bool, ApiError> {
        let batch = Call::guarded_batch(Mode::Cp, &self.snapshot.guards, &self.edits);
        let reply = registry.with_large_values().edit(batch).await?;
        let outcomes = match reply.value {
            Ok(outcomes) => outcomes,
            Err(rejection) => return check_usable(&rejection).map(|()| false),
        };

        if let Revision::Cp(revision) = reply.revision
            && operations.iter().any(locks)
        {
            api.recent_lock.record(revision);
        }
        for report in &mut self.reports {
            let Report::Edited(edit, content) = report else { continue };
            let (Outcome::Granted { entry, .. } | Outcome::Held { entry }) = &outcomes[*edit]
            else {
                return Err(ApiError::unexpected(&outcomes[*edit]));
            };
            let content = Some(std::mem::take(content));
            *report = Report::Read(Key { content, ..Key::of(entry.clone())? });
        }
        Ok(true)
    }
}
