//! A database with a table of entries, called from a node. Each call is one statement.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use async_trait::async_trait;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Config, NoTls, Row};

use super::USER;
use super::virtual_process::VirtualProcess;
use crate::run::history::EndResult;
use crate::systems::entry_store::{CallError, CallResult, EntryKey, EntryStore, StoredEntry};

/// The table of entries, and the sequence that tokens come from.
pub const SCHEMA: &str =
    "CREATE TABLE IF NOT EXISTS entries (key text PRIMARY KEY, owner text NOT NULL, token bigint NOT NULL);
    CREATE SEQUENCE IF NOT EXISTS tokens";

/// A parameter of a statement, with the type that the statement expects.
pub type Parameter<'a> = (&'a (dyn ToSql + Sync), Type);

/// A connection to a database, opened for the first statement, and again after it broke.
pub struct Database {
    process: Arc<VirtualProcess>,
    addr: SocketAddr,
    connection: Option<OpenConnection>,
}

struct OpenConnection {
    client: Client,
    driver: JoinHandle<()>,
}

impl Drop for OpenConnection {
    fn drop(&mut self) {
        self.driver.abort();
    }
}

impl Database {
    pub fn new(process: Arc<VirtualProcess>, addr: SocketAddr) -> Self {
        Self { process, addr, connection: None }
    }

    /// Runs one statement, in a transaction of its own unless one is open.
    pub async fn query(&mut self, sql: &str, parameters: &[Parameter<'_>], deadline: Instant) -> CallResult<Vec<Row>> {
        let connection = self.open(deadline).await?;
        let result = timeout_at(deadline, connection.client.query_typed(sql, parameters)).await;
        self.finish(connection, result)
    }

    /// Runs several statements without parameters.
    pub async fn run(&mut self, sql: &str, deadline: Instant) -> CallResult<()> {
        let connection = self.open(deadline).await?;
        let result = timeout_at(deadline, connection.client.batch_execute(sql)).await;
        self.finish(connection, result)
    }

    /// Closes the connection. The server rolls back an open transaction.
    pub fn close(&mut self) {
        self.connection = None;
    }

    /// Keeps the connection for the next statement, unless an answer may still arrive on it.
    fn finish<T, E>(
        &mut self,
        connection: OpenConnection,
        result: Result<Result<T, tokio_postgres::Error>, E>,
    ) -> CallResult<T> {
        let error = match result {
            Ok(Ok(output)) => {
                self.connection = Some(connection);
                return Ok(output);
            }
            Ok(Err(error)) => error,
            Err(_) => return Err(CallError::Unknown("timed out".to_owned())),
        };
        let Some(answer) = error.as_db_error() else {
            return Err(CallError::Unknown(format!("connection lost: {error}")));
        };
        let (code, why) = (answer.code().code(), format!("{}: {}", answer.code().code(), answer.message()));
        // Broken connections, a server that shuts down, and "statement completion unknown".
        if code.starts_with("08") || code.starts_with("57P") || code == "40003" {
            return Err(CallError::Unknown(why));
        }
        self.connection = Some(connection);
        Err(CallError::NotApplied(why))
    }

    async fn open(&mut self, deadline: Instant) -> CallResult<OpenConnection> {
        if let Some(connection) = self.connection.take()
            && !connection.client.is_closed()
        {
            return Ok(connection);
        }
        let connection = timeout_at(deadline, self.connect()).await;
        connection
            .unwrap_or_else(|_| Err(anyhow::anyhow!("timed out")))
            .map_err(|why| CallError::NotApplied(format!("no connection: {why:#}")))
    }

    async fn connect(&self) -> anyhow::Result<OpenConnection> {
        let stream = self.process.connect(self.addr).await?;
        stream.set_nodelay(true)?;
        let mut config = Config::new();
        config.user(USER).dbname("postgres");
        let (client, connection) = config.connect_raw(stream, NoTls).await?;
        let driver = tokio::spawn(async move {
            // Statements that wait for an answer get the error.
            let _ = connection.await;
        });
        Ok(OpenConnection { client, driver })
    }

    /// Returns the owner and token of an entry.
    pub async fn current(&mut self, key: &str, deadline: Instant) -> CallResult<Option<(String, String)>> {
        let sql = "SELECT owner, token FROM entries WHERE key = $1";
        let rows = self.query(sql, &[(&key, Type::TEXT)], deadline).await?;
        rows.first().map(owner_and_token).transpose()
    }
}

/// Reads a row that begins with owner and token.
pub fn owner_and_token(row: &Row) -> CallResult<(String, String)> {
    let token: i64 = row.try_get(1).map_err(CallError::unexpected)?;
    Ok((row.try_get(0).map_err(CallError::unexpected)?, token.to_string()))
}

/// Reads a token that the referee got from a database.
pub fn parse_token(token: &str) -> CallResult<i64> {
    token.parse().map_err(|_| CallError::NotApplied(format!("{token:?} is no token of this system's")))
}

#[async_trait]
impl EntryStore for Database {
    async fn create(&mut self, key: EntryKey, owner: &str, deadline: Instant) -> CallResult<StoredEntry> {
        let key = key.path();
        let sql = "INSERT INTO entries VALUES ($1, $2, nextval('tokens')) ON CONFLICT (key) DO NOTHING \
                   RETURNING owner, token";
        // A refused insertion changes nothing, so only the last one counts.
        loop {
            let rows = self.query(sql, &[(&key, Type::TEXT), (&owner, Type::TEXT)], deadline).await?;
            let (is_new, entry) = match rows.first() {
                Some(row) => (true, Some(owner_and_token(row)?)),
                None => (false, self.current(&key, deadline).await.map_err(CallError::before_change)?),
            };
            if let Some((owner, token)) = entry {
                return Ok(StoredEntry { is_new, owner, token, revision: None });
            }
        }
    }

    async fn remove(&mut self, key: EntryKey, token: Option<&str>, deadline: Instant) -> CallResult<EndResult> {
        let (key, token) = (key.path(), token.map(parse_token).transpose()?);
        let sql = "DELETE FROM entries WHERE key = $1 AND ($2::int8 IS NULL OR token = $2) RETURNING key";
        let rows = self.query(sql, &[(&key, Type::TEXT), (&token, Type::INT8)], deadline).await?;
        Ok(match (rows.is_empty(), token) {
            (false, _) => EndResult::Now,
            (true, Some(_)) => EndResult::Before,
            (true, None) => EndResult::Absent,
        })
    }

    async fn whereis(&mut self, name: &str, deadline: Instant) -> CallResult<Option<(String, String)>> {
        self.current(&EntryKey::Name(name.to_owned()).path(), deadline).await
    }

    async fn members(&mut self, group: &str, deadline: Instant) -> CallResult<(BTreeSet<String>, Option<u64>)> {
        let sql = "SELECT owner, token FROM entries WHERE starts_with(key, $1)";
        let rows = self.query(sql, &[(&EntryKey::group_prefix(group), Type::TEXT)], deadline).await?;
        let members = rows.iter().map(|row| Ok(owner_and_token(row)?.0)).collect::<Result<_, CallError>>()?;
        Ok((members, None))
    }
}
