//! etcd, called through its JSON gateway. A name is a key that is created only if it does not
//! exist; its token is the revision that created it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::bail;
use async_trait::async_trait;
use data_encoding::BASE64;
use futures_util::future::join_all;
use quorate_api::NodeId;
use quorate_client::Caller;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::TestEnvironment;
use super::entry_store::{
    CallError, CallResult, EntryKey, EntryStore, StoreClient, StoredEntry, post_json, view_of_keys,
};
use super::external::{ExternalApi, ExternalCluster, ServerSet};
use super::process::{ProcessConfig, missing_program};
use crate::run::history::{EndResult, View};
use crate::run::system::{Abilities, Promises, Running, System, SystemClient};

/// The longest answer to a call that is not part of the workload.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// The ports for clients and for peers, where each node has its own address.
const PORTS: [u16; 2] = [2379, 2380];
/// The endpoints of the gateway.
const STATUS: &str = "/v3/maintenance/status";
const RANGE: &str = "/v3/kv/range";
const DELETE: &str = "/v3/kv/deleterange";
const TXN: &str = "/v3/kv/txn";

/// The systems `etcd`, and `etcd-stale` with serializable reads.
pub struct Etcd {
    name: String,
    is_serializable: bool,
    environment: TestEnvironment,
}

impl Etcd {
    pub fn new(name: &str, is_serializable: bool, environment: &TestEnvironment) -> Self {
        Self { name: name.to_owned(), is_serializable, environment: environment.for_system(name) }
    }

    fn configure(&self, nodes: &[NodeId]) -> anyhow::Result<(ServerSet, BTreeMap<NodeId, Member>)> {
        let mut servers = ServerSet::new(&self.environment, None)?;
        let addrs = self.environment.addresses(nodes, &PORTS)?;
        let cluster = addrs.iter().map(|(node, at)| format!("n{node}=http://{}", at[1])).collect::<Vec<_>>().join(",");
        let mut members = BTreeMap::new();
        for (node, at) in addrs {
            let data_dir = self.environment.data_dir(node);
            let (client, peer) = (format!("http://{}", at[0]), format!("http://{}", at[1]));
            let flags = [
                ("--name", format!("n{node}")),
                ("--data-dir", data_dir.display().to_string()),
                ("--listen-client-urls", client.clone()),
                ("--advertise-client-urls", client.clone()),
                ("--listen-peer-urls", peer.clone()),
                ("--initial-advertise-peer-urls", peer),
                ("--initial-cluster", cluster.clone()),
                ("--initial-cluster-token", format!("quorate-{}", self.name)),
                ("--logger", "zap".to_owned()),
                ("--log-outputs", "stderr".to_owned()),
                ("--log-level", "warn".to_owned()),
            ];
            let args = flags.into_iter().flat_map(|(flag, value)| [flag.to_owned(), value]).collect();
            servers.add_server(node, ProcessConfig::new("etcd", args, self.environment.log_file(node)), data_dir);
            members.insert(node, Member { caller: Arc::new(Caller::new(&client)?), id: OnceLock::new() });
        }
        Ok((servers, members))
    }
}

#[async_trait]
impl System for Etcd {
    fn name(&self) -> &str {
        &self.name
    }

    fn promises(&self) -> Promises {
        if self.is_serializable { Promises::CONSENSUS } else { Promises::LINEARIZABLE }
    }

    fn election_bound(&self) -> Option<Duration> {
        // An election begins after one to two seconds, and a split vote takes as long again.
        Some(Duration::from_secs(5))
    }

    fn abilities(&self) -> Abilities {
        Abilities { groups: true, tokens: true, leader: true, ..Abilities::NAMES }
    }

    fn missing(&self) -> Option<String> {
        missing_program(&[("etcd", "etcd-server")])
    }

    async fn start(&self, nodes: usize, _seed: u64) -> anyhow::Result<Box<dyn Running>> {
        let (servers, members) = self.configure(&(1..=nodes as NodeId).collect::<Vec<_>>())?;
        let api = EtcdApi { members, is_serializable: self.is_serializable, version: OnceLock::new() };
        Ok(Box::new(ExternalCluster::start(servers, api).await?))
    }
}

struct Member {
    caller: Arc<Caller>,
    /// The id that etcd gave to the member, known after its first answer.
    id: OnceLock<String>,
}

struct EtcdApi {
    members: BTreeMap<NodeId, Member>,
    is_serializable: bool,
    version: OnceLock<String>,
}

impl EtcdApi {
    async fn status(&self, node: NodeId) -> CallResult<StatusReply> {
        post_json(&self.members[&node].caller, STATUS, &json!({}), Instant::now() + ANSWER_TIMEOUT).await
    }

    fn store(&self, node: NodeId) -> EtcdStore {
        EtcdStore { caller: self.members[&node].caller.clone(), is_serializable: self.is_serializable }
    }
}

#[async_trait]
impl ExternalApi for EtcdApi {
    fn client(&self, node: NodeId) -> Box<dyn SystemClient> {
        Box::new(StoreClient(self.store(node)))
    }

    async fn check_ready(&self, node: NodeId) -> anyhow::Result<()> {
        let status = self.status(node).await?;
        let _ = self.members[&node].id.set(status.header.member_id);
        let _ = self.version.set(status.version);
        if status.leader.is_empty() {
            bail!("there is no leader");
        }
        // A member answers a linearizable read only if it knows the leader and has caught up.
        let store = EtcdStore { is_serializable: false, ..self.store(node) };
        store.post::<RangeReply>(RANGE, &store.range("ready"), Instant::now() + ANSWER_TIMEOUT).await?;
        Ok(())
    }

    async fn facts(&self) -> Vec<(&'static str, String)> {
        let version = self.version.get().map_or("unknown", String::as_str);
        let reads = if self.is_serializable { "serializable: what the member has" } else { "linearizable" };
        vec![("program", format!("etcd {version}, its usual settings, fsync on")), ("reads", reads.to_owned())]
    }

    /// Returns the leader that a majority of all members follows.
    async fn leader(&self, running: &[NodeId]) -> Option<NodeId> {
        let mut votes = BTreeMap::<String, usize>::new();
        for status in join_all(running.iter().map(|node| self.status(*node))).await.into_iter().flatten() {
            *votes.entry(status.leader).or_default() += 1;
        }
        let (leader, _) = votes.into_iter().find(|(_, votes)| votes * 2 > self.members.len())?;
        self.members.iter().find(|(_, member)| member.id.get() == Some(&leader)).map(|(node, _)| *node)
    }

    async fn view(&self, node: NodeId, deadline: Instant) -> anyhow::Result<View> {
        let store = EtcdStore { is_serializable: true, ..self.store(node) };
        let all = |prefix| json!({"requestRange": store.prefix_range(prefix)});
        let reply: TxnReply = store.post(TXN, &json!({"success": [all("n/"), all("g/")]}), deadline).await?;
        let pairs = reply.responses.into_iter().filter_map(|response| response.range).flat_map(|range| range.kvs);
        let entries = pairs.map(|pair| Ok((decode(&pair.key)?, decode(&pair.value)?, pair.mod_revision)));
        Ok(view_of_keys(node, entries.collect::<Result<Vec<_>, CallError>>()?))
    }
}

// The gateway sends 64-bit numbers as strings, and leaves out what is zero or false.

#[derive(Debug, Default, Deserialize)]
struct ReplyHeader {
    #[serde(default)]
    revision: String,
    #[serde(default)]
    member_id: String,
}

#[derive(Debug, Deserialize)]
struct StatusReply {
    header: ReplyHeader,
    version: String,
    #[serde(default)]
    leader: String,
}

#[derive(Debug, Deserialize)]
struct KeyValue {
    key: String,
    #[serde(default)]
    value: String,
    mod_revision: String,
}

#[derive(Debug, Deserialize)]
struct RangeReply {
    header: ReplyHeader,
    #[serde(default)]
    kvs: Vec<KeyValue>,
}

#[derive(Debug, Deserialize)]
struct DeleteReply {
    #[serde(default)]
    deleted: String,
}

#[derive(Debug, Deserialize)]
struct TxnReply {
    header: ReplyHeader,
    #[serde(default)]
    succeeded: bool,
    #[serde(default)]
    responses: Vec<TxnResponse>,
}

#[derive(Debug, Deserialize)]
struct TxnResponse {
    #[serde(rename = "response_range")]
    range: Option<RangeReply>,
}

impl TxnReply {
    /// Returns the entry after a transaction that creates it, or reads it if it exists.
    fn into_entry(self, owner: &str) -> CallResult<StoredEntry> {
        let revision = self.header.revision.parse().ok();
        if self.succeeded {
            let (owner, token) = (owner.to_owned(), self.header.revision);
            return Ok(StoredEntry { is_new: true, owner, token, revision });
        }
        let current = self.responses.iter().find_map(|response| response.range.as_ref()?.kvs.first());
        let current = current.ok_or_else(|| CallError::unexpected(&self))?;
        let (owner, token) = (decode(&current.value)?, current.mod_revision.clone());
        Ok(StoredEntry { is_new: false, owner, token, revision })
    }
}

fn encode(text: &str) -> String {
    BASE64.encode(text.as_bytes())
}

fn decode(base64: &str) -> CallResult<String> {
    let bytes = BASE64.decode(base64.as_bytes()).map_err(CallError::unexpected)?;
    String::from_utf8(bytes).map_err(CallError::unexpected)
}

struct EtcdStore {
    caller: Arc<Caller>,
    is_serializable: bool,
}

impl EtcdStore {
    async fn post<T: for<'de> Deserialize<'de>>(&self, path: &str, body: &Value, deadline: Instant) -> CallResult<T> {
        post_json(&self.caller, path, body, deadline).await
    }

    /// Returns a request for one key.
    fn range(&self, key: &str) -> Value {
        json!({"key": encode(key), "serializable": self.is_serializable})
    }

    /// Returns a request for all keys with a prefix that ends in '/'.
    fn prefix_range(&self, prefix: &str) -> Value {
        // '0' comes right after '/'.
        let end = format!("{}0", prefix.trim_end_matches('/'));
        json!({"key": encode(prefix), "range_end": encode(&end), "serializable": self.is_serializable})
    }
}

#[async_trait]
impl EntryStore for EtcdStore {
    async fn create(&mut self, key: EntryKey, owner: &str, deadline: Instant) -> CallResult<StoredEntry> {
        let key = encode(&key.path());
        let body = json!({
            "compare": [{"target": "CREATE", "key": key, "create_revision": "0"}],
            "success": [{"requestPut": {"key": key, "value": encode(owner)}}],
            "failure": [{"requestRange": {"key": key}}],
        });
        self.post::<TxnReply>(TXN, &body, deadline).await?.into_entry(owner)
    }

    async fn remove(&mut self, key: EntryKey, token: Option<&str>, deadline: Instant) -> CallResult<EndResult> {
        let key = encode(&key.path());
        let Some(token) = token else {
            let reply: DeleteReply = self.post(DELETE, &json!({"key": key}), deadline).await?;
            return Ok(if reply.deleted == "1" { EndResult::Now } else { EndResult::Absent });
        };
        let body = json!({
            "compare": [{"target": "MOD", "key": key, "mod_revision": token}],
            "success": [{"requestDeleteRange": {"key": key}}],
        });
        let reply: TxnReply = self.post(TXN, &body, deadline).await?;
        Ok(if reply.succeeded { EndResult::Now } else { EndResult::Before })
    }

    async fn whereis(&mut self, name: &str, deadline: Instant) -> CallResult<Option<(String, String)>> {
        let key = EntryKey::Name(name.to_owned()).path();
        let reply: RangeReply = self.post(RANGE, &self.range(&key), deadline).await?;
        reply.kvs.into_iter().next().map(|pair| Ok((decode(&pair.value)?, pair.mod_revision))).transpose()
    }

    async fn members(&mut self, group: &str, deadline: Instant) -> CallResult<(BTreeSet<String>, Option<u64>)> {
        let prefix = EntryKey::group_prefix(group);
        let reply: RangeReply = self.post(RANGE, &self.prefix_range(&prefix), deadline).await?;
        let members = reply.kvs.iter().map(|pair| decode(&pair.value)).collect::<Result<_, _>>()?;
        Ok((members, reply.header.revision.parse().ok()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_ends_where_the_next_one_begins() {
        let store = EtcdStore { caller: Arc::new(Caller::new("http://127.0.0.1:1").unwrap()), is_serializable: true };
        let request = store.prefix_range("g/a/");
        let key = |field: &str| decode(request[field].as_str().unwrap()).unwrap();
        assert_eq!((key("key"), key("range_end")), ("g/a/".to_owned(), "g/a0".to_owned()));
        assert!("g/a/z" < "g/a0" && "g/a0" < "g/b/");
    }

    #[test]
    fn a_reply_leaves_out_what_is_zero_or_false() {
        let refused = r#"{"header":{"revision":"9"},"responses":[{"response_range":{"header":{"revision":"9"},
            "kvs":[{"key":"bi9h","create_revision":"2","mod_revision":"2","version":"1","value":"bzE="}],"count":"1"}}]}"#;
        let reply: TxnReply = serde_json::from_str(refused).unwrap();
        let (owner, token) = ("o1".to_owned(), "2".to_owned());
        assert_eq!(reply.into_entry("o2"), Ok(StoredEntry { is_new: false, owner, token, revision: Some(9) }));
        let nothing: DeleteReply = serde_json::from_str(r#"{"header":{"revision":"3"}}"#).unwrap();
        assert_eq!(nothing.deleted, "");
    }
}
