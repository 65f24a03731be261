//! How a node with an empty disk gets its cluster (protocol T4).
//!
//! The listed node with the lowest id founds the cluster, once every listed node has the same list
//! and an empty disk, and no member of a running cluster dials any of them. All others ask until a
//! node has their disk on record.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_api::NodeId;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::identity::{FoundingRecord, IdentityStore, StoredIdentity, empty_disk};
use crate::net::link::{from_payload, to_payload};
use crate::net::links::{DialError, Links, Purpose, REPLACE_NODE};
use crate::panics::contained;
use crate::world::World;

/// The time for a dial and a question, which take five round trips with TLS.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause between two rounds of questions.
const PAUSE: Duration = Duration::from_millis(50);
const PAUSE_REFUSED: Duration = Duration::from_millis(500);
/// The time after which this node logs that it waits: until then other nodes may still be starting.
const LOG_AFTER: Duration = Duration::from_secs(3);
/// The time for which a dial by a running cluster keeps the listed nodes from founding another one.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(10);

/// The question of a node with an empty disk.
#[derive(Debug, Serialize, Deserialize)]
struct Question {
    disk: u64,
    /// The `--cluster` list of the node.
    members: BTreeMap<NodeId, String>,
}

#[derive(Debug, Serialize, Deserialize)]
enum Answer {
    /// The disk of the asked node is empty, too, and its list is the same. `claim` is the reason
    /// for which it may not be in a new cluster.
    Empty { disk: u64, claim: Option<String> },
    /// The asking node is a member of this cluster.
    Member(FoundingRecord),
    /// The asking node has to wait, with one line why.
    Wait(String),
}

/// Answers nodes that ask for their cluster, until the task is aborted.
pub async fn answer_all(links: Links, identity: Arc<IdentityStore>) {
    let mut accepted = links.accept(Purpose::Founding);
    let mut answering = JoinSet::new();
    while let Some(mut link) = accepted.recv().await {
        let (links, identity, claim) = (links.clone(), identity.clone(), claim(&links));
        answering.spawn(contained(timeout(ANSWER_TIMEOUT, async move {
            let question = from_payload::<Question>(&link.reader.recv().await?)?;
            let me = identity.current();
            let answer = answer(&me, claim, link.peer, &question);
            // A node that waits itself logs the reason as its own.
            if let Answer::Wait(why) = &answer
                && !me.cluster.is_empty()
            {
                links.note_refusal(link.peer, why);
            }
            link.writer.send(&to_payload(&answer)).await
        })));
        while answering.try_join_next().is_some() {}
    }
}

fn answer(me: &StoredIdentity, claim: Option<String>, peer: NodeId, question: &Question) -> Answer {
    if me.cluster.is_empty() {
        return match me.members == question.members {
            true => Answer::Empty { disk: me.disk, claim },
            false => Answer::Wait(format!(
                "node {peer} and node {} were started with different --cluster lists: make them equal",
                me.node
            )),
        };
    }
    match me.disks.get(&peer) {
        _ if me.removed.contains(&peer) => Answer::Wait(format!("node {peer} was removed: start it under a new --id")),
        Some(known) if *known == question.disk => Answer::Member(FoundingRecord {
            cluster: me.cluster.clone(),
            members: me.members.clone(),
            disks: me.disks.clone(),
        }),
        Some(_) => Answer::Wait(empty_disk(peer)),
        None => Answer::Wait(format!(
            "node {} belongs to a cluster that does not know node {peer}: start it with --join URL instead of --cluster",
            me.node
        )),
    }
}

/// Returns the reason for which this node may not be in a new cluster, if a member of a running
/// cluster has just dialled it.
fn claim(links: &Links) -> Option<String> {
    let (peer, last) = links.refusals().borrow().claimed?;
    let me = links.identity().node;
    (last.elapsed() < CLAIM_TIMEOUT).then(|| {
        format!(
            "node {peer} takes node {me} for a member of a running cluster, but the disk of node {me} is empty: \
             {REPLACE_NODE}"
        )
    })
}

/// Returns this node's cluster once there is one, and whether this node founds it. It founds none
/// before `found_after`: the members of a cluster that has grown may not be in the list, but dial
/// the nodes that they know about once a second.
pub async fn found(
    world: &World,
    links: &Links,
    identity: &Arc<IdentityStore>,
    found_after: Duration,
    waiting: &watch::Sender<String>,
) -> (FoundingRecord, bool) {
    let mut me = identity.current();
    let own = links.node_infos().remove(&me.node).unwrap_or_default();
    me.members.entry(me.node).or_insert(own.peer);
    let mut answering = JoinSet::new();
    answering.spawn(answer_all(links.clone(), identity.clone()));
    let lowest = me.members.keys().next() == Some(&me.node);
    let (began, mut logged) = (Instant::now(), String::new());
    loop {
        let (why, pause) = match ask_all(links, &me).await {
            RoundResult::Member(record) => return (record, false),
            RoundResult::AllEmpty(_) if !lowest => {
                ("the node with the lowest id is about to found the cluster".to_owned(), PAUSE)
            }
            RoundResult::AllEmpty(_) if began.elapsed() < found_after => {
                ("this node looks for a cluster that knows it".to_owned(), PAUSE)
            }
            RoundResult::AllEmpty(mut disks) => {
                disks.insert(me.node, me.disk);
                let cluster = format!("{:016x}", world.random());
                return (FoundingRecord { cluster, members: me.members, disks }, true);
            }
            RoundResult::Silent(nodes) => (format!("no answer from {nodes} of --cluster yet"), PAUSE),
            RoundResult::Refused(why) => (why, PAUSE_REFUSED),
        };
        waiting.send_replace(why.clone());
        if why != logged && began.elapsed() > LOG_AFTER {
            tracing::warn!("this node does not serve yet: {why}");
            logged = why;
        }
        sleep(pause).await;
    }
}

/// The result of one round of questions.
enum RoundResult {
    Member(FoundingRecord),
    /// Every other listed node has an empty disk and the same list, and no running cluster knows
    /// any of the listed nodes.
    AllEmpty(BTreeMap<NodeId, u64>),
    /// These nodes did not answer.
    Silent(String),
    Refused(String),
}

/// Asks all other listed nodes at the same time.
async fn ask_all(links: &Links, me: &StoredIdentity) -> RoundResult {
    let question = to_payload(&Question { disk: me.disk, members: me.members.clone() });
    let others = me.members.iter().filter(|(id, _)| **id != me.node);
    let asking =
        others.map(async |(id, address)| (*id, timeout(ANSWER_TIMEOUT, ask(links, *id, address, &question)).await));
    let (mut disks, mut silent, mut refused, mut claimed) = (BTreeMap::new(), Vec::new(), None, claim(links));
    for (id, answer) in join_all(asking).await {
        match answer {
            Ok(Ok(Answer::Member(record))) => return RoundResult::Member(record),
            Ok(Ok(Answer::Empty { disk, claim })) => {
                disks.insert(id, disk);
                claimed = claimed.or(claim);
            }
            Ok(Ok(Answer::Wait(why)) | Err(DialError::Refused(why))) => refused = Some(why),
            Ok(Err(DialError::Unreachable(_))) | Err(_) => silent.push(format!("node {id}")),
        }
    }
    match refused.or(claimed) {
        Some(why) => RoundResult::Refused(why),
        None if silent.is_empty() => RoundResult::AllEmpty(disks),
        None => RoundResult::Silent(silent.join(", ")),
    }
}

async fn ask(links: &Links, node: NodeId, address: &str, question: &[u8]) -> Result<Answer, DialError> {
    let mut link = links.dial(node, address, Purpose::Founding).await?;
    link.writer.send(question).await?;
    Ok(from_payload(&link.reader.recv().await?)?)
}
