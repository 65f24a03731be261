//! Two-phase commit over several databases: a change is made in all of them or in none.
//!
//! The coordinator of a node lets all databases prepare, writes its decision to disk, and lets all
//! commit. If the coordinator dies in between, the entry stays locked until the coordinator is
//! back. A transaction that is prepared but not decided is rolled back (presumed abort).

use std::collections::{BTreeSet, HashSet};
use std::fs::{File, OpenOptions};
use std::io::Write;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_postgres::types::Type;

use super::database::{Database, owner_and_token, parse_token};
use super::virtual_process::VirtualProcess;
use crate::run::history::EndResult;
use crate::systems::entry_store::{CallError, CallResult, EntryKey, EntryStore, StoredEntry};
use crate::systems::lock;

/// The time that a statement waits for the locks of other transactions.
const LOCK_TIMEOUT_MS: u32 = 700;
/// The time for one step. Longer than a client waits: a transaction is finished without its client.
const STEP_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause between two searches for transactions that were left prepared.
const RECOVERY_PERIOD: Duration = Duration::from_millis(300);

/// A change of one entry.
#[derive(Clone, Debug)]
enum EntryChange {
    Create { key: String, owner: String },
    Remove { key: String, token: Option<i64> },
}

/// The result of a change.
#[derive(Debug)]
enum ChangeResult {
    Created { token: String },
    Exists { owner: String, token: String },
    Removed,
    Absent,
}

/// Carries out the transactions of a node's clients.
pub struct Coordinator {
    process: Arc<VirtualProcess>,
    databases: Vec<SocketAddr>,
    next_id: AtomicU64,
    /// Transactions that this coordinator is working on.
    active: Mutex<HashSet<String>>,
    /// Transactions that were decided to commit, with the file that keeps them.
    decisions: Mutex<(File, HashSet<String>)>,
    /// Unused connections, one to each database.
    idle: Mutex<Vec<Vec<Database>>>,
}

/// Marks a transaction as active until it is dropped.
struct ActiveTransaction<'a>(&'a Coordinator, String);

impl Drop for ActiveTransaction<'_> {
    fn drop(&mut self) {
        lock(&self.0.active).remove(&self.1);
    }
}

impl Coordinator {
    /// Creates a coordinator that keeps its decisions in a directory.
    pub fn new(process: Arc<VirtualProcess>, databases: Vec<SocketAddr>, dir: &Path) -> std::io::Result<Self> {
        let path = dir.join(format!("coordinator-{}.log", process.node()));
        let file = OpenOptions::new().create(true).append(true).open(path)?;
        let (next_id, active, idle) = (AtomicU64::new(1), Mutex::default(), Mutex::default());
        Ok(Self { process, databases, next_id, active, decisions: Mutex::new((file, HashSet::new())), idle })
    }

    /// Finishes transactions that were left prepared, again and again. Never returns.
    pub async fn recover(self: Arc<Self>) {
        loop {
            sleep(RECOVERY_PERIOD).await;
            self.process.wait_until_up().await;
            for database in &self.databases {
                // A database out of reach is asked again the next time.
                let _ = self.process.run(self.recover_in(*database)).await;
            }
        }
    }

    async fn recover_in(&self, addr: SocketAddr) -> CallResult<()> {
        let deadline = Instant::now() + RECOVERY_PERIOD;
        let mut database = Database::new(self.process.clone(), addr);
        let sql = "SELECT gid FROM pg_prepared_xacts WHERE starts_with(gid, $1)";
        let own = format!("{}.", self.process.node());
        for row in database.query(sql, &[(&own, Type::TEXT)], deadline).await? {
            let id: String = row.try_get(0).map_err(CallError::unexpected)?;
            if lock(&self.active).contains(&id) {
                continue;
            }
            let end = if lock(&self.decisions).1.contains(&id) { "COMMIT" } else { "ROLLBACK" };
            database.run(&format!("{end} PREPARED '{id}'"), deadline).await?;
        }
        Ok(())
    }

    /// Carries out one change, however long its client waits.
    async fn carry_out(self: Arc<Self>, change: EntryChange) -> CallResult<ChangeResult> {
        let id = format!("{}.{}", self.process.node(), self.next_id.fetch_add(1, Ordering::Relaxed));
        lock(&self.active).insert(id.clone());
        let active = ActiveTransaction(&self, id.clone());
        let idle = lock(&self.idle).pop();
        let connect = || self.databases.iter().map(|addr| Database::new(self.process.clone(), *addr)).collect();
        let mut databases = idle.unwrap_or_else(connect);
        let result = self.transact(&mut databases, &id, &change).await;
        drop(active);
        // After an error the connections are closed. The servers roll back what was not prepared,
        // and the recovery finishes the rest.
        if result.is_ok() {
            lock(&self.idle).push(databases);
        }
        result
    }

    async fn transact(&self, databases: &mut [Database], id: &str, change: &EntryChange) -> CallResult<ChangeResult> {
        let deadline = || Instant::now() + STEP_TIMEOUT;
        let mut result = None;
        for database in databases.iter_mut() {
            let begin = format!("BEGIN; SET LOCAL lock_timeout = {LOCK_TIMEOUT_MS}");
            database.run(&begin, deadline()).await.map_err(CallError::before_change)?;
            let changed = change_entry(database, change, result.as_ref(), deadline()).await;
            match (changed.map_err(CallError::before_change)?, &result) {
                (Some(changed), _) => result = Some(changed),
                (None, None) => {
                    let obstacle = find_obstacle(database, change, deadline()).await;
                    let obstacle = obstacle.map_err(CallError::before_change)?;
                    database.run("ROLLBACK", deadline()).await.map_err(CallError::before_change)?;
                    return obstacle.ok_or_else(|| CallError::NotApplied("the entry changed meanwhile".to_owned()));
                }
                (None, Some(_)) => return Err(CallError::NotApplied("the databases do not agree".to_owned())),
            }
        }
        for database in databases.iter_mut() {
            // Without a decision, the recovery rolls back what was prepared.
            database.run(&format!("PREPARE TRANSACTION '{id}'"), deadline()).await.map_err(CallError::before_change)?;
        }
        self.decide(id)?;
        for database in databases.iter_mut() {
            let committed = database.run(&format!("COMMIT PREPARED '{id}'"), deadline()).await;
            committed.map_err(|why| CallError::Unknown(format!("decided, and not committed everywhere yet: {why}")))?;
        }
        result.ok_or_else(|| CallError::NotApplied("there is no database".to_owned()))
    }

    /// Writes the decision to commit to disk.
    fn decide(&self, id: &str) -> CallResult<()> {
        let (file, decided) = &mut *lock(&self.decisions);
        let written = file.write_all(format!("{id}\n").as_bytes()).and_then(|()| file.sync_data());
        written.map_err(|why| CallError::NotApplied(format!("the decision cannot be written: {why}")))?;
        decided.insert(id.to_owned());
        Ok(())
    }
}

/// Changes an entry in one database, inside the open transaction. None: there is nothing to change.
/// The result of the first database gives all others their token.
async fn change_entry(
    database: &mut Database,
    change: &EntryChange,
    first: Option<&ChangeResult>,
    deadline: Instant,
) -> CallResult<Option<ChangeResult>> {
    match change {
        EntryChange::Create { key, owner } => {
            let token = match first {
                Some(ChangeResult::Created { token }) => parse_token(token)?.to_string(),
                _ => "nextval('tokens')".to_owned(),
            };
            let sql = format!(
                "INSERT INTO entries VALUES ($1, $2, {token}) ON CONFLICT (key) DO NOTHING RETURNING owner, token"
            );
            let rows = database.query(&sql, &[(key, Type::TEXT), (owner, Type::TEXT)], deadline).await?;
            rows.first().map(|row| Ok(ChangeResult::Created { token: owner_and_token(row)?.1 })).transpose()
        }
        EntryChange::Remove { key, token } => {
            let sql = "DELETE FROM entries WHERE key = $1 AND ($2::int8 IS NULL OR token = $2) RETURNING key";
            let rows = database.query(sql, &[(key, Type::TEXT), (token, Type::INT8)], deadline).await?;
            Ok((!rows.is_empty()).then_some(ChangeResult::Removed))
        }
    }
}

/// Returns why there was nothing to change. None: the reason is gone.
async fn find_obstacle(
    database: &mut Database,
    change: &EntryChange,
    deadline: Instant,
) -> CallResult<Option<ChangeResult>> {
    match change {
        EntryChange::Remove { .. } => Ok(Some(ChangeResult::Absent)),
        EntryChange::Create { key, .. } => {
            let current = database.current(key, deadline).await?;
            Ok(current.map(|(owner, token)| ChangeResult::Exists { owner, token }))
        }
    }
}

/// The calls of a client at a node: changes go through the coordinator, reads to one database.
pub struct TwoPhaseStore {
    coordinator: Arc<Coordinator>,
    database: Database,
}

impl TwoPhaseStore {
    pub fn new(coordinator: Arc<Coordinator>, database: SocketAddr) -> Self {
        Self { database: Database::new(coordinator.process.clone(), database), coordinator }
    }

    /// Makes a change. The coordinator goes on with it after the deadline.
    async fn change(&self, change: EntryChange, deadline: Instant) -> CallResult<ChangeResult> {
        let coordinator = self.coordinator.clone();
        let transaction = tokio::spawn(async move {
            let process = coordinator.process.clone();
            process.run(coordinator.carry_out(change)).await
        });
        match timeout_at(deadline, transaction).await {
            Ok(Ok(result)) => result?,
            Ok(Err(panicked)) => Err(CallError::Unknown(panicked.to_string())),
            Err(_) => Err(CallError::Unknown("timed out".to_owned())),
        }
    }
}

#[async_trait]
impl EntryStore for TwoPhaseStore {
    async fn create(&mut self, key: EntryKey, owner: &str, deadline: Instant) -> CallResult<StoredEntry> {
        let change = EntryChange::Create { key: key.path(), owner: owner.to_owned() };
        let (is_new, owner, token) = match self.change(change, deadline).await? {
            ChangeResult::Created { token } => (true, owner.to_owned(), token),
            ChangeResult::Exists { owner, token } => (false, owner, token),
            other => return Err(CallError::unexpected(other)),
        };
        Ok(StoredEntry { is_new, owner, token, revision: None })
    }

    async fn remove(&mut self, key: EntryKey, token: Option<&str>, deadline: Instant) -> CallResult<EndResult> {
        let change = EntryChange::Remove { key: key.path(), token: token.map(parse_token).transpose()? };
        match self.change(change, deadline).await? {
            ChangeResult::Removed => Ok(EndResult::Now),
            ChangeResult::Absent if token.is_some() => Ok(EndResult::Before),
            ChangeResult::Absent => Ok(EndResult::Absent),
            other => Err(CallError::unexpected(other)),
        }
    }

    async fn whereis(&mut self, name: &str, deadline: Instant) -> CallResult<Option<(String, String)>> {
        let process = self.coordinator.process.clone();
        process.run(self.database.whereis(name, deadline)).await?
    }

    async fn members(&mut self, group: &str, deadline: Instant) -> CallResult<(BTreeSet<String>, Option<u64>)> {
        let process = self.coordinator.process.clone();
        process.run(self.database.members(group, deadline)).await?
    }
}
