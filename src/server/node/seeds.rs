//! How a node with an empty disk gets its cluster (protocol T4), and how a member finds peers that
//! have moved (protocol T8).
//!
//! The node asks its seeds until one of them has its disk on record. If they run a cluster, it asks
//! their leader to add it. If all of them are empty, the first one founds a cluster.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::config::Config;
use super::identity::{ClusterRecord, IdentityStore};
use crate::net::link::{from_payload, to_payload};
use crate::net::links::{DialError, Links, NO_ID, Purpose};
use crate::raft::types::ClusterMember;
use crate::world::World;

/// The time for a dial and a question, which take five round trips with TLS.
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// The time in which the leader dials back, and changes the members.
pub const JOIN_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause between two rounds of questions.
const PAUSE: Duration = Duration::from_millis(50);
const PAUSE_REFUSED: Duration = Duration::from_millis(500);
/// The time after which this node logs that it waits: until then other nodes may still be starting.
const LOG_AFTER: Duration = Duration::from_secs(3);
/// The time for which a dial by a running cluster keeps the seeds from founding another one.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(10);

/// The last resort, for the end of a line.
pub const RESTORE: &str = "If no majority of the nodes is left, see `quorate restore --help`";

/// The question of a node with an empty disk. The handshake has its name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeedQuestion {
    pub disk: u64,
    /// The node's `--cluster-id`.
    pub cluster: Option<String>,
    /// The node's `--replace` and `--learner`.
    pub replaces: bool,
    pub stays_learner: bool,
    /// Asks the leader to add the node, at this address.
    pub join_at: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SeedAnswer {
    /// The asked node has an empty disk, too. `objection` is the reason for which it may not be in
    /// a new cluster.
    Empty { disk: u64, seeds: Vec<String>, objection: Option<String> },
    /// The asking node is a member of this cluster.
    Member(ClusterRecord),
    /// The asked node is in a cluster, whose leader has this address. The leader itself adds the
    /// addresses of the members that it hears.
    Leader { address: String, others: Vec<String> },
    /// The asking node has to wait, with one line why.
    Wait(String),
}

/// An answer, with what the handshake says of the node that gives it.
pub struct SeedReply {
    pub name: String,
    pub version: u16,
    pub answer: SeedAnswer,
}

/// Asks whichever node listens at an address.
pub async fn ask(links: &Links, address: &str, question: &SeedQuestion) -> Result<SeedReply, DialError> {
    let asking = async {
        let mut link = links.dial(NO_ID, address, Purpose::Founding).await?;
        link.writer.send(&to_payload(question)).await?;
        let answer = from_payload(&link.reader.recv().await?)?;
        Ok(SeedReply { name: link.peer_name, version: link.version, answer })
    };
    let time = if question.join_at.is_some() { JOIN_TIMEOUT } else { ANSWER_TIMEOUT };
    timeout(time, asking).await.unwrap_or_else(|late| Err(DialError::Unreachable(late.into())))
}

/// A node with an empty disk.
#[derive(Clone)]
pub struct Newcomer {
    pub links: Links,
    pub config: Arc<Config>,
    pub name: String,
    pub disk: u64,
    /// The address of this node for its peers, unless it finds itself among the seeds.
    pub address: String,
}

/// The reason for which a round of questions has not brought a cluster.
struct Delay {
    why: String,
    pause: Duration,
}

impl Delay {
    fn brief(why: impl Into<String>) -> Self {
        Self { why: why.into(), pause: PAUSE }
    }

    fn refused(why: impl Into<String>) -> Self {
        Self { why: why.into(), pause: PAUSE_REFUSED }
    }
}

impl Newcomer {
    /// Returns this node's answer to any question.
    pub fn answer(&self) -> SeedAnswer {
        SeedAnswer::Empty { disk: self.disk, seeds: self.config.seeds.clone(), objection: self.objection() }
    }

    /// Returns the reason for which this node may not be in a new cluster, if there is one.
    fn objection(&self) -> Option<String> {
        let name = &self.name;
        let claimed = self.links.refusals().borrow().claimed.filter(|(_, at)| at.elapsed() < CLAIM_TIMEOUT);
        match (&self.config.cluster_id, claimed) {
            (_, Some((peer, _))) => Some(format!(
                "node {peer} takes node {name} for a member of a running cluster, but the disk of node {name} is \
                 empty: add nodes of that cluster to --seeds. {RESTORE}"
            )),
            (Some(id), None) => Some(format!(
                "no seed is in a cluster, and node {name} founds none, since it has --cluster-id {id}: add a node of \
                 that cluster to --seeds, or restore a backup (`quorate restore --help`). For a new, empty cluster, \
                 leave --cluster-id out"
            )),
            (None, None) => None,
        }
    }

    /// Returns this node's cluster once there is one. Says in `waiting` why there is none yet.
    pub async fn find_cluster(&self, world: &World, waiting: &watch::Sender<String>) -> ClusterRecord {
        let (began, mut logged) = (Instant::now(), String::new());
        loop {
            let Delay { why, pause } = match self.ask_seeds(world, began).await {
                Ok(record) => return record,
                Err(delay) => delay,
            };
            waiting.send_replace(why.clone());
            if why != logged && began.elapsed() > LOG_AFTER {
                tracing::warn!("this node does not serve yet: {why}");
                logged = why;
            }
            sleep(pause).await;
        }
    }

    fn question(&self, join_at: Option<String>) -> SeedQuestion {
        let Config { cluster_id, replaces, is_learner, .. } = &*self.config;
        let (disk, cluster) = (self.disk, cluster_id.clone());
        SeedQuestion { disk, cluster, replaces: *replaces, stays_learner: *is_learner, join_at }
    }

    /// Asks all seeds at the same time, and acts on their answers.
    async fn ask_seeds(&self, world: &World, began: Instant) -> Result<ClusterRecord, Delay> {
        let (question, config) = (self.question(None), &self.config);
        let seeds = if config.seeds.is_empty() { std::slice::from_ref(&self.address) } else { &config.seeds };
        // An address that is forwarded to this node may not work from here.
        let ask = async |seed: &String| match *seed == self.address {
            true => Ok(SeedReply { name: self.name.clone(), version: config.versions.max, answer: self.answer() }),
            false => ask(&self.links, seed, &question).await,
        };
        let (mut empty, mut silent) = (Vec::new(), Vec::new());
        let (mut leader, mut refusal, mut objected) = (None, None, None);
        for (seed, reply) in seeds.iter().zip(join_all(seeds.iter().map(ask)).await) {
            match reply.map(|SeedReply { name, version, answer }| (answer, name, version)) {
                Ok((SeedAnswer::Member(record), ..)) => return self.check(record),
                Ok((SeedAnswer::Leader { address, .. }, ..)) => leader = Some(address),
                Ok((SeedAnswer::Empty { disk, seeds, objection }, name, version)) => {
                    let differs = (seeds != config.seeds).then(|| {
                        let (me, theirs) = (&self.name, seeds.join(","));
                        format!("node {me} and node {name} have different --seeds: make them equal ({name}: {theirs})")
                    });
                    objected = objected.or(objection).or(differs);
                    empty.push(ClusterMember { name, addr: seed.clone(), disk, stays_learner: false, version });
                }
                Ok((SeedAnswer::Wait(why), ..)) | Err(DialError::Refused(why)) => refusal = Some(why),
                Err(DialError::Unreachable(_)) => silent.push(seed.as_str()),
            }
        }
        if let Some(leader) = leader {
            let own = empty.into_iter().find(|seed| seed.disk == self.disk && config.advertise_peer.is_none());
            return self.join(&leader, own.map_or_else(|| self.address.clone(), |seed| seed.addr)).await;
        }
        match (refusal, objected) {
            (Some(why), _) => Err(Delay::refused(why)),
            _ if !silent.is_empty() => Err(Delay::brief(format!(
                "no answer from {} of --seeds yet: start those nodes, or check that these are their --peer addresses",
                silent.join(", ")
            ))),
            (None, Some(why)) => Err(Delay::refused(why)),
            (None, None) => self.found(empty, world, began),
        }
    }

    async fn join(&self, leader: &str, address: String) -> Result<ClusterRecord, Delay> {
        let (question, answer) = (self.question(None), |reply: SeedReply| reply.answer);
        let mut answered = ask(&self.links, leader, &question).await.map(answer);
        if let Ok(SeedAnswer::Leader { others, .. }) = &answered {
            // A voter that reaches only the leader would cost the majority when that one stops.
            let replies = join_all(others.iter().map(|member| ask(&self.links, member, &question))).await;
            if let Some((member, Err(why))) = others.iter().zip(replies).find(|(_, reply)| reply.is_err()) {
                let why = format!("this node joins once it reaches the member at {member}, too ({why})");
                return Err(Delay::refused(why));
            }
            answered = ask(&self.links, leader, &self.question(Some(address))).await.map(answer);
        }
        match answered {
            Ok(SeedAnswer::Member(record)) => self.check(record),
            Ok(SeedAnswer::Wait(why)) | Err(DialError::Refused(why)) => Err(Delay::refused(why)),
            Ok(SeedAnswer::Leader { .. } | SeedAnswer::Empty { .. }) => Err(Delay::brief("the leader is changing")),
            Err(DialError::Unreachable(_)) => Err(Delay::refused(format!(
                "the cluster's leader does not answer at {leader}: check that TCP reaches that address from here"
            ))),
        }
    }

    /// Returns the record of a new cluster, if this node is the one to found it. All seeds are
    /// empty, and have the same list.
    fn found(&self, seeds: Vec<ClusterMember>, world: &World, began: Instant) -> Result<ClusterRecord, Delay> {
        let mut addresses = BTreeMap::new();
        for ClusterMember { name, addr, .. } in &seeds {
            if let Some(other) = addresses.insert(name, addr) {
                let why = format!("the seeds {other} and {addr} are both node {name}: give each node its own --name");
                return Err(Delay::refused(why));
            }
        }
        if seeds.first().is_none_or(|first| first.disk != self.disk) {
            return Err(Delay::brief("the first seed is about to found the cluster"));
        }
        // The members of a cluster that has grown may not be seeds, but they dial the nodes that
        // they know about once a second.
        if began.elapsed() < self.config.found_after {
            return Err(Delay::brief("this node looks for a cluster that knows it"));
        }
        let version = seeds.iter().map(|seed| seed.version).fold(u16::MAX, u16::min);
        let members = (1..).zip(seeds).map(|(id, seed)| (id, ClusterMember { version, ..seed }));
        let members = members.collect::<BTreeMap<_, _>>();
        Ok(ClusterRecord { cluster: format!("{:016x}", world.random()), founders: members.len() as u64, members })
    }

    /// Checks what another node has sent, before it is stored for good (protocol T2).
    fn check(&self, record: ClusterRecord) -> Result<ClusterRecord, Delay> {
        let is_sound = record.has_disk(self.disk) && !record.cluster.is_empty() && !record.members.contains_key(&NO_ID);
        match is_sound && self.config.cluster_id.as_ref().is_none_or(|id| *id == record.cluster) {
            true => Ok(record),
            false => Err(Delay::refused("a seed has sent the record of another cluster: check --seeds")),
        }
    }
}

/// Finds out which member listens at each seed, and dials the member there from then on. So all
/// nodes can move at once. Runs until every seed has answered.
pub async fn locate_members(links: Links, identity: Arc<IdentityStore>, seeds: Vec<String>) {
    let locate = async |seed: &String| {
        let name = loop {
            match timeout(ANSWER_TIMEOUT, links.dial(NO_ID, seed, Purpose::Founding)).await {
                Ok(Ok(link)) => break link.peer_name,
                Ok(Err(DialError::Refused(_))) => return,
                Ok(Err(DialError::Unreachable(_))) | Err(_) => sleep(ANSWER_TIMEOUT).await,
            }
        };
        // The member's own word in a handshake counts more.
        if let Some(id) = identity.current().member_named(&name).filter(|id| !links.node_infos().contains_key(id)) {
            links.set_addresses([(id, seed.clone())]);
        }
    };
    join_all(seeds.iter().map(locate)).await;
}
