//! What a member learns from its seeds: where its peers have moved (protocol T8), and whether it is
//! in another cluster than they are, or than a node that dials it (protocol T11).

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::config::Config;
use super::identity::{IdentityStore, StoredIdentity};
use super::seeds::{
    RESPONSE_TIMEOUT, SeedQuestion, SeedReply, SeedResponse, SeedSurvey, ask, survey,
};
use crate::env::Env;
use crate::net::peers::ForeignMember;
use crate::net::transport::{DialError, NodeInfo, PeerTransport, running_twice};

/// The pause between two rounds in a cluster of one, and after the first round in a larger cluster.
const PAUSE_MIN: Duration = Duration::from_millis(500);
/// In a larger cluster the pause doubles up to this.
const PAUSE_MAX: Duration = Duration::from_secs(15);

/// The latest evidence about the node at one address of a seed.
enum Finding {
    ThisNode,
    /// The node is in this cluster, or in none.
    Harmless,
    /// The node has not said which cluster it is in, for this reason.
    Unknown(String),
    /// The node with this name is in another cluster.
    OtherCluster(String),
}

/// The task with which a member asks its seeds.
///
/// A finding stays when its node stops responding. Otherwise a second cluster would begin to serve
/// just when the clients of the first one fail over to it.
pub struct SeedCheck {
    env: Env,
    transport: PeerTransport,
    config: Arc<Config>,
    identity: Arc<IdentityStore>,
    /// The identity at startup. During log replay, the store temporarily has old memberships.
    at_start: StoredIdentity,
    /// Returns this node's part of a handshake, for an address that it advertises.
    info_at: Box<dyn Fn(String) -> NodeInfo + Send + Sync>,
    findings: BTreeMap<String, Finding>,
    suspension: watch::Sender<Option<String>>,
}

impl SeedCheck {
    pub fn new(
        env: Env,
        transport: PeerTransport,
        config: Arc<Config>,
        identity: Arc<IdentityStore>,
        info_at: impl Fn(String) -> NodeInfo + Send + Sync + 'static,
    ) -> Self {
        let check = Self {
            env,
            transport,
            config,
            at_start: identity.current(),
            identity,
            info_at: Box::new(info_at),
            findings: BTreeMap::new(),
            suspension: watch::Sender::default(),
        };
        if check.config.cluster_id.is_some() {
            check.identity.set_dialled_by(None);
        }
        if let Some(reason) = objection_to_dial(&check.identity.current()) {
            tracing::warn!("this server does not serve: {reason}");
            check.suspension.send_replace(Some(reason));
        } else if check.may_be_stray() && check.has_other_seeds() {
            check
                .suspension
                .send_replace(Some("this server is asking its seeds for their cluster".to_owned()));
        }
        check
    }

    /// Returns the reason why this node serves neither mode and admits no newcomer, if any.
    pub fn suspension(&self) -> watch::Receiver<Option<String>> {
        self.suspension.subscribe()
    }

    /// Runs until the task is aborted.
    pub async fn run(self) {
        join(self.suspend_when_dialled(), self.ask_seeds()).await;
    }

    /// Returns a task that suspends a cluster of one when another cluster dials it as a member.
    fn suspend_when_dialled(&self) -> impl Future<Output = ()> + use<> {
        let is_confirmed = self.config.cluster_id.is_some();
        let mut rejections = self.transport.rejections();
        let identity = self.identity.clone();
        let suspension = self.suspension.clone();
        async move {
            if is_confirmed || !has_always_been_alone(&identity.current()) {
                return;
            }
            let dialled = rejections.wait_for(|all| all.foreign.is_some()).await;
            let Ok(member) = dialled.map(|all| all.foreign.clone()) else { return };
            // Stored, because the other cluster may be out of reach after a restart.
            identity.set_dialled_by(member);
            if let Some(reason) = objection_to_dial(&identity.current()) {
                tracing::warn!("this server does not serve: {reason}");
                suspension.send_replace(Some(reason));
            }
        }
    }

    async fn ask_seeds(mut self) {
        // This comes first, because copies must not locate each other and form a quorum.
        if let Some(address) = self.find_original().await {
            self.identity.on_disk(IdentityStore::mark_as_copy).await;
            return (self.env.fatal)(&running_twice(self.at_start.node, &address));
        }
        let mut pause = PAUSE_MIN;
        while !self.config.seeds.is_empty() {
            let seeds = self.config.seeds.clone();
            let question = self.question();
            let surveys = join_all(
                seeds.iter().map(|seed| survey(&self.transport, &self.config, seed, &question)),
            )
            .await;
            let nodes = || surveys.iter().flat_map(|survey| &survey.nodes);
            if let Some((address, _)) = nodes().find(|(_, reply)| self.is_me(reply)) {
                self.locate_self(address).await;
            }
            self.note_findings(&surveys);
            self.update_suspension();
            join_all(nodes().map(|(address, reply)| self.locate_peer(address, reply))).await;

            sleep(pause).await;
            if !self.may_be_stray() {
                pause = PAUSE_MAX.min(2 * pause);
            }
        }
    }

    fn question(&self) -> SeedQuestion {
        SeedQuestion {
            disk: self.at_start.disk,
            cluster: Some(self.at_start.cluster.clone()),
            ..SeedQuestion::default()
        }
    }

    fn has_other_seeds(&self) -> bool {
        let own = self.transport.own_info().peer;
        self.config.seeds.iter().any(|seed| *seed != own)
    }

    fn is_me(&self, reply: &SeedReply) -> bool {
        reply.incarnation == self.transport.identity().incarnation
    }

    /// Returns whether a response comes from another process with this node's name and disk id.
    fn is_my_copy(&self, reply: &SeedReply) -> bool {
        !self.is_me(reply)
            && reply.name == self.at_start.name
            && matches!(reply.response, SeedResponse::Member(_))
    }

    /// Returns whether this is a cluster of one that its operator has not confirmed by its id.
    fn may_be_stray(&self) -> bool {
        let is_alone =
            self.at_start.members.len() == 1 && self.identity.current().members.len() == 1;
        is_alone && self.config.cluster_id.is_none()
    }

    /// Returns this node's address on record, if another process runs there as this node (T9).
    async fn find_original(&self) -> Option<String> {
        let address = &self.at_start.members.get(&self.at_start.node)?.addr;
        let reply = ask(&self.transport, address, &self.question()).await.ok()?;
        self.is_my_copy(&reply).then(|| address.clone())
    }

    fn note_findings(&mut self, surveys: &[SeedSurvey]) {
        self.findings.retain(|_, finding| !matches!(finding, Finding::Unknown(_)));
        for (address, reply) in surveys.iter().flat_map(|survey| &survey.nodes) {
            let finding = match &reply.response {
                _ if self.is_me(reply) => Finding::ThisNode,
                // Clones of a machine with a cluster of one are separate clusters with one id.
                _ if self.is_my_copy(reply) && self.at_start.members.len() == 1 => {
                    Finding::OtherCluster(reply.name.clone())
                }
                SeedResponse::OtherCluster => Finding::OtherCluster(reply.name.clone()),
                SeedResponse::Wait(reason) => Finding::Unknown(reason.clone()),
                SeedResponse::Member(_)
                | SeedResponse::Leader { .. }
                | SeedResponse::Empty { .. }
                | SeedResponse::Bootstrapping(_) => Finding::Harmless,
            };
            let was_foreign = matches!(self.findings.get(address), Some(Finding::OtherCluster(_)));
            if matches!(finding, Finding::OtherCluster(_)) && !was_foreign && !self.may_be_stray() {
                tracing::warn!(
                    "the seed {} at {address} belongs to another cluster, so clients that use both \
                     may see a split brain: correct --seeds, or compare the two clusters with \
                     `quorate cluster`, and keep only one",
                    reply.name
                );
            }
            self.findings.insert(address.clone(), finding);
        }
        // An address that is forwarded to this node may not work from here.
        let own = self.transport.own_info().peer;
        let of_others = surveys.iter().zip(&self.config.seeds).filter(|(_, seed)| **seed != own);
        for (address, error) in of_others.flat_map(|(survey, _)| &survey.failures) {
            let reason = match error {
                DialError::Unreachable(_) => "it does not respond: start it, or check the network",
                DialError::Rejected(reason) => reason,
            };
            self.findings
                .entry(address.clone())
                .or_insert_with(|| Finding::Unknown(reason.to_owned()));
        }
    }

    fn update_suspension(&self) {
        let reason = objection_to_dial(&self.identity.current())
            .or_else(|| if self.may_be_stray() { self.find_objection() } else { None });
        let before = self.suspension.send_replace(reason.clone());
        match reason {
            _ if reason == before => {}
            Some(reason) => tracing::warn!("this server does not serve: {reason}"),
            None => tracing::info!(
                "this server serves, because it has found no other cluster among its seeds"
            ),
        }
    }

    /// Returns why a cluster of one must not serve with the current findings.
    fn find_objection(&self) -> Option<String> {
        let foreign = self.findings.iter().find_map(|(address, finding)| match finding {
            Finding::OtherCluster(name) => {
                Some(format!("its seed {name} at {address} belongs to another cluster"))
            }
            Finding::ThisNode | Finding::Harmless | Finding::Unknown(_) => None,
        });
        let unknown = self.findings.iter().find_map(|(address, finding)| match finding {
            Finding::Unknown(reason) => {
                Some(format!("it waits to learn the cluster of its seed at {address} ({reason})"))
            }
            Finding::ThisNode | Finding::Harmless | Finding::OtherCluster(_) => None,
        });
        // DNS may not have the addresses of the other servers yet.
        let found = 1 + self
            .findings
            .values()
            .filter(|finding| !matches!(finding, Finding::ThisNode))
            .count();
        let expected =
            self.config.expected_nodes().unwrap_or(1 + usize::from(self.has_other_seeds()));
        let missing = (found < expected)
            .then(|| format!("its seeds lead to only {found} of at least {expected} servers"));
        // Silent seeds are to be expected if the cluster has shrunk, or was meant to have one node.
        let is_alone_on_purpose =
            !self.at_start.removed.is_empty() || self.config.expected_nodes() == Some(1);
        let cause = if is_alone_on_purpose { foreign? } else { foreign.or(unknown).or(missing)? };

        let StoredIdentity { name, cluster, .. } = &self.at_start;
        Some(format!(
            "server {name} is a cluster of one, and {cause}. To join the cluster of its seeds, \
             restart server {name} with an empty --data, which discards its entries. Only if its \
             own cluster is the one to keep, and no other cluster is in use, restart it with \
             --cluster-id {cluster}"
        ))
    }

    /// Advertises the address at which the seeds lead to this node, if the IP address on record
    /// does not lead other machines here. A container often gets a new address with each start.
    async fn locate_self(&self, found: &str) {
        let advertised = self.transport.own_info().peer;
        let is_automatic =
            self.config.advertise_peer.is_none() && self.config.peer.ip().is_unspecified();
        if !is_automatic || advertised == found || advertised.parse::<SocketAddr>().is_err() {
            return;
        }
        let is_loopback =
            |address: &str| address.parse::<SocketAddr>().is_ok_and(|at| at.ip().is_loopback());
        let has_moved = match (is_loopback(&advertised), is_loopback(found)) {
            (true, false) => true,
            (false, true) => false,
            _ => !ask(&self.transport, &advertised, &self.question())
                .await
                .is_ok_and(|reply| self.is_me(&reply)),
        };
        if has_moved {
            tracing::info!(
                "this server now advertises {found} instead of {advertised}, because its seeds \
                 lead there"
            );
            let versions = self.transport.own_info().versions;
            self.transport.set_own_info(NodeInfo { versions, ..(self.info_at)(found.to_owned()) });
        }
    }

    /// Dials a member where a seed leads to it, unless it responds at its known address. The probe
    /// also tells the member this node's address, so that all nodes can move at the same time.
    async fn locate_peer(&self, found: &str, reply: &SeedReply) {
        let Some(id) = self.identity.current().member_named(&reply.name) else { return };
        if id == self.at_start.node || reply.response == SeedResponse::OtherCluster {
            return;
        }
        if !self.transport.probe(id, found, Instant::now() + RESPONSE_TIMEOUT).await {
            self.transport.relocate(id, reply.incarnation, found).await;
        }
    }
}

/// Returns whether a node has never had a peer. A cluster that has shrunk has removed nodes.
fn has_always_been_alone(identity: &StoredIdentity) -> bool {
    identity.members.len() == 1 && identity.removed.is_empty()
}

/// Returns why a node must not serve, if another cluster counts it as a member.
fn objection_to_dial(identity: &StoredIdentity) -> Option<String> {
    if !has_always_been_alone(identity) {
        return None;
    }
    let member = identity.dialled_by.as_ref()?;
    let ForeignMember { cluster, name, address } = member;
    let [theirs, dialler, seed] = [cluster, name, address].map(|text| text.escape_debug());
    let StoredIdentity { name, cluster, .. } = identity;
    Some(format!(
        "server {name} is a cluster of one, and server {dialler} of another cluster has dialled it \
         as a member. To join that cluster, restart server {name} with an empty --data, which \
         discards its entries, and with --replace --seeds {seed} --cluster-id {theirs}. Only if \
         its own cluster is the one to keep, and no client uses both, restart it with --cluster-id \
         {cluster}"
    ))
}
