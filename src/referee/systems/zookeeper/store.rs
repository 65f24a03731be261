//! The calls of a registry, in ZooKeeper's requests.
//!
//! Each entry has a counter beside it, which the transaction that creates the entry changes too. An
//! entry is removed by its token in one transaction that checks the version of the counter, so that
//! the entry of a successor is never removed.

use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use quorate_api::path::{quote, unquote};
use tokio::time::Instant;

use super::jute::{BAD_VERSION, JuteReply, JuteRequest, NO_NODE, NODE_EXISTS, ZnodeStat};
use super::session::Session;
use super::{COUNTERS, GROUPS, NAMES};
use crate::run::history::EndResult;
use crate::systems::entry_store::{CallError, CallResult, EntryKey, EntryStore, StoredEntry};
use crate::systems::lock;

/// The version of the counter for each entry, by path and token. A real client would keep the
/// version together with its token.
pub type CounterVersions = Arc<Mutex<HashMap<(String, i64), i32>>>;

/// The calls of one client to one server.
pub struct ZookeeperStore {
    session: Session,
    versions: CounterVersions,
}

/// The nodes of the tree that belong to an entry.
struct EntryPaths {
    entry: String,
    counter: String,
    /// The node above a member: its group, which may not exist yet.
    group: Option<String>,
}

impl EntryPaths {
    fn new(key: &EntryKey) -> Self {
        match key {
            EntryKey::Name(name) => {
                let name = quote(name);
                Self { entry: format!("{NAMES}/{name}"), counter: format!("{COUNTERS}/n:{name}"), group: None }
            }
            EntryKey::Member { group, member } => {
                let (group, member) = (quote(group), quote(member));
                let counter = format!("{COUNTERS}/g:{group}:{member}");
                let group = format!("{GROUPS}/{group}");
                Self { entry: format!("{group}/{member}"), counter, group: Some(group) }
            }
        }
    }
}

/// Decodes one part of a path.
pub fn decode_part(part: &str) -> CallResult<String> {
    Ok(unquote(part).map_err(CallError::unexpected)?.into_owned())
}

impl ZookeeperStore {
    pub fn new(server: SocketAddr, versions: CounterVersions) -> Self {
        Self { session: Session::new(server), versions }
    }

    /// Makes a request after the server has caught up with the leader.
    async fn call_synced(&mut self, path: &str, request: JuteRequest, deadline: Instant) -> CallResult<JuteReply> {
        let requests = [JuteRequest::Sync { path: path.to_owned() }, request];
        match <[JuteReply; 2]>::try_from(self.session.call_all(&requests, deadline).await?) {
            // The server has caught up even if the path does not exist.
            Ok([JuteReply::Done | JuteReply::Refused(NO_NODE), reply]) => Ok(reply),
            Ok(replies) => Err(CallError::unexpected(replies)),
            Err(replies) => Err(CallError::unexpected(replies)),
        }
    }

    /// Creates the nodes that the transaction for an entry needs.
    async fn create_parents(&mut self, paths: &EntryPaths, deadline: Instant) -> CallResult<()> {
        for path in [Some(&paths.counter), paths.group.as_ref()].into_iter().flatten() {
            let create = JuteRequest::Create { path: path.clone(), data: String::new() };
            match self.session.call(create, deadline).await.map_err(CallError::before_change)? {
                JuteReply::Done | JuteReply::Refused(NODE_EXISTS) => {}
                other => return Err(CallError::NotApplied(format!("{path} cannot be made: {other:?}"))),
            }
        }
        Ok(())
    }

    /// Returns the owner and token of an entry as this server knows them.
    async fn current(&mut self, path: &str, deadline: Instant) -> CallResult<Option<(String, i64)>> {
        match self.session.call(JuteRequest::Get { path: path.to_owned() }, deadline).await? {
            JuteReply::Data(owner, stat) => Ok(Some((owner, stat.created))),
            JuteReply::Refused(NO_NODE) => Ok(None),
            other => Err(CallError::unexpected(other)),
        }
    }

    /// Returns the version of the counter for a token. None: the entry has another token by now.
    async fn counter_version(&mut self, paths: &EntryPaths, token: &str, deadline: Instant) -> CallResult<Option<i32>> {
        let token: i64 =
            token.parse().map_err(|_| CallError::NotApplied(format!("{token:?} is no token of ZooKeeper's")))?;
        let known = lock(&self.versions).get(&(paths.entry.clone(), token)).copied();
        if known.is_some() {
            return Ok(known);
        }
        // The client that created the entry never got the reply. The counter is read first: if the
        // entry is created again after that, the version is too old and removes nothing.
        let counter = JuteRequest::Exists { path: paths.counter.clone() };
        let counter = self.call_synced(&paths.counter, counter, deadline).await?;
        match (counter, self.current(&paths.entry, deadline).await?) {
            (JuteReply::Stat(stat), Some((_, current))) if current == token => Ok(Some(stat.version)),
            (JuteReply::Stat(_) | JuteReply::Refused(NO_NODE), _) => Ok(None),
            (other, _) => Err(CallError::unexpected(other)),
        }
    }
}

#[async_trait]
impl EntryStore for ZookeeperStore {
    async fn create(&mut self, key: EntryKey, owner: &str, deadline: Instant) -> CallResult<StoredEntry> {
        let paths = EntryPaths::new(&key);
        let entry = |is_new: bool, owner: String, token: i64| {
            Ok(StoredEntry { is_new, owner, token: token.to_string(), revision: None })
        };
        // A refused attempt changes nothing, so only the last one counts.
        loop {
            let count = JuteRequest::Touch { path: paths.counter.clone() };
            let create = JuteRequest::Create { path: paths.entry.clone(), data: owner.to_owned() };
            let reply = self.session.call(JuteRequest::Multi(vec![count, create]), deadline).await?;
            let JuteReply::Multi(parts) = reply else { return Err(CallError::unexpected(reply)) };
            // The transaction that changed the counter is the one that created the entry.
            if let [JuteReply::Stat(ZnodeStat { version, changed, .. }), JuteReply::Done] = parts[..] {
                lock(&self.versions).insert((paths.entry, changed), version);
                return entry(true, owner.to_owned(), changed);
            } else if parts.contains(&JuteReply::Refused(NO_NODE)) {
                self.create_parents(&paths, deadline).await?;
            } else if parts.contains(&JuteReply::Refused(NODE_EXISTS)) {
                let current = self.current(&paths.entry, deadline).await.map_err(CallError::before_change)?;
                if let Some((owner, token)) = current {
                    return entry(false, owner, token);
                }
            } else {
                return Err(CallError::unexpected(parts));
            }
        }
    }

    async fn remove(&mut self, key: EntryKey, token: Option<&str>, deadline: Instant) -> CallResult<EndResult> {
        let paths = EntryPaths::new(&key);
        let delete = JuteRequest::Delete { path: paths.entry.clone() };
        let Some(token) = token else {
            return match self.session.call(delete, deadline).await? {
                JuteReply::Done => Ok(EndResult::Now),
                JuteReply::Refused(NO_NODE) => Ok(EndResult::Absent),
                other => Err(CallError::unexpected(other)),
            };
        };
        let version = self.counter_version(&paths, token, deadline).await.map_err(CallError::before_change)?;
        let Some(version) = version else { return Ok(EndResult::Before) };
        let check = JuteRequest::Check { path: paths.counter, version };
        match self.session.call(JuteRequest::Multi(vec![check, delete]), deadline).await? {
            JuteReply::Multi(parts) if parts == [JuteReply::Done, JuteReply::Done] => Ok(EndResult::Now),
            // The entry was created again since, or does not exist.
            JuteReply::Multi(parts)
                if parts.iter().any(|part| matches!(part, JuteReply::Refused(BAD_VERSION | NO_NODE))) =>
            {
                Ok(EndResult::Before)
            }
            other => Err(CallError::unexpected(other)),
        }
    }

    async fn whereis(&mut self, name: &str, deadline: Instant) -> CallResult<Option<(String, String)>> {
        let path = EntryPaths::new(&EntryKey::Name(name.to_owned())).entry;
        match self.call_synced(&path, JuteRequest::Get { path: path.clone() }, deadline).await? {
            JuteReply::Data(owner, stat) => Ok(Some((owner, stat.created.to_string()))),
            JuteReply::Refused(NO_NODE) => Ok(None),
            other => Err(CallError::unexpected(other)),
        }
    }

    async fn members(&mut self, group: &str, deadline: Instant) -> CallResult<(BTreeSet<String>, Option<u64>)> {
        let path = format!("{GROUPS}/{}", quote(group));
        let members = match self.call_synced(&path, JuteRequest::Children { path: path.clone() }, deadline).await? {
            JuteReply::Children(members) => members,
            JuteReply::Refused(NO_NODE) => Vec::new(),
            other => return Err(CallError::unexpected(other)),
        };
        Ok((members.iter().map(|member| decode_part(member)).collect::<Result<_, _>>()?, None))
    }
}
