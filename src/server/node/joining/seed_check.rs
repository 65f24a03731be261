//! Keeps polling a member's seeds, the peer addresses in its configuration, for three purposes.
//!
//! **To follow nodes that move.** A node may restart at a new IP address that only DNS knows. The
//! responses show where each peer is now, and at which address others reach this node (protocol
//! T8).
//!
//! **To detect an accidental cluster.** A node that is first started without seeds bootstraps a
//! cluster of one. Suppose that this happens to three machines, which get their seeds only later.
//! They would be three clusters, each granting the same locks. A cluster of one is therefore
//! *suspended*, and serves no client, while there is a sign of another cluster (protocol T11):
//!
//! - A seed is in another cluster, or has not yet shown that it is not.
//! - A node of another cluster has dialled this node as one of its members.
//!
//! **To detect that this node is a copy.** Before the first poll, the node dials its own address
//! from the membership. If a process with the same name and disk id responds, this node runs on a
//! copy of that process's data directory, and exits (protocol T9).

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::seeds::{
    RESPONSE_TIMEOUT, SeedReply, SeedRequest, SeedResponse, SeedSurvey, ask, survey,
};
use crate::env::Env;
use crate::net::advice::running_twice;
use crate::net::identity::NodeInfo;
use crate::net::peers::ForeignMember;
use crate::net::shared::DialError;
use crate::net::transport::PeerTransport;
use crate::node::config::Config;
use crate::node::identity::StoredIdentity;
use crate::node::identity_store::IdentityStore;

/// The first pause between two rounds of requests. An unconfirmed cluster of one never backs off.
const PAUSE_MIN: Duration = Duration::from_millis(500);
/// In any other cluster, the pause doubles after each round, up to this limit.
const PAUSE_MAX: Duration = Duration::from_secs(15);

/// The latest evidence about the node at one address of a seed.
enum Finding {
    ThisNode,
    /// The node is in this cluster, or in none.
    NoOtherCluster,
    /// The node has not said which cluster it is in, for this reason.
    Undetermined(String),
    /// The node with this name is in another cluster.
    OtherCluster(String),
}

impl Finding {
    fn from_error(error: &DialError) -> Self {
        let reason = match error {
            DialError::Unreachable(_) => "it does not respond: start it, or check the network",
            DialError::Rejected(reason) => reason,
        };
        Self::Undetermined(reason.to_owned())
    }
}

/// The task with which a member keeps polling its seeds.
///
/// - A seed that was seen in another cluster keeps this node suspended even after it stops
///   responding. Otherwise this node would begin to serve just when that seed's clients fail over.
/// - Only a cluster of one is ever suspended. A larger cluster just logs a warning, so that a stale
///   address among the seeds cannot stop it.
/// - A node with `--cluster-id` is never suspended, because its operator has confirmed the cluster.
pub struct SeedCheck {
    env: Env,
    transport: PeerTransport,
    config: Arc<Config>,
    identity: Arc<IdentityStore>,
    /// The identity at startup. While Raft replays its log, `identity` passes through old
    /// memberships, and so may look like a cluster of one.
    at_start: StoredIdentity,
    /// Builds the description of this node for handshakes, given the address to advertise.
    build_node_info: Box<dyn Fn(String) -> NodeInfo + Send + Sync>,
    /// The findings by the addresses that the seeds have resolved to.
    findings: BTreeMap<String, Finding>,
    /// The reason why this node must not serve, if there is one.
    suspension: watch::Sender<Option<String>>,
}

impl SeedCheck {
    /// Creates the task. A node that may be in the wrong cluster is suspended from the beginning,
    /// so that it serves no client before the first round of requests.
    pub fn new(
        env: Env,
        transport: PeerTransport,
        config: Arc<Config>,
        identity: Arc<IdentityStore>,
        build_node_info: impl Fn(String) -> NodeInfo + Send + Sync + 'static,
    ) -> Self {
        let check = Self {
            env,
            transport,
            config,
            at_start: identity.current(),
            identity,
            build_node_info: Box::new(build_node_info),
            findings: BTreeMap::new(),
            suspension: watch::Sender::default(),
        };

        // An earlier start may have stored a dial from another cluster. With `--cluster-id`, the
        // operator has decided to keep this cluster regardless.
        if check.config.cluster_id.is_some() {
            check.identity.set_dialled_by(None);
        }

        if let Some(reason) = suspension_for_foreign_dial(&check.identity.current()) {
            tracing::warn!("this server does not serve: {reason}");
            check.suspension.send_replace(Some(reason));
        } else if check.may_be_accidental() && check.has_other_seeds() {
            let reason = "this server is asking its seeds for their cluster".to_owned();
            check.suspension.send_replace(Some(reason));
        }
        check
    }

    /// Returns a channel with the reason for the suspension, which is `None` while the node may
    /// serve clients and admit new nodes.
    pub fn suspension(&self) -> watch::Receiver<Option<String>> {
        self.suspension.subscribe()
    }

    /// Runs until the task is aborted.
    pub async fn run(self) {
        join(self.suspend_when_dialled(), self.poll_seeds()).await;
    }

    /// Returns a task that suspends a cluster of one when another cluster dials it as a member.
    ///
    /// That happens if a cluster has grown from this node, which then lost its disk and
    /// bootstrapped again. Such a node may have no seeds that could reveal the old cluster.
    fn suspend_when_dialled(&self) -> impl Future<Output = ()> + use<> {
        let is_confirmed = self.config.cluster_id.is_some();
        let mut rejections = self.transport.rejections();
        let identity = self.identity.clone();
        let suspension = self.suspension.clone();

        async move {
            if is_confirmed || !has_always_been_alone(&identity.current()) {
                return;
            }

            let dialled = rejections.wait_for(|rejections| rejections.foreign.is_some()).await;
            let Ok(dialler) = dialled.map(|rejections| rejections.foreign.clone()) else { return };

            // The dial is stored, because the other cluster may be out of reach after a restart.
            identity.set_dialled_by(dialler);
            if let Some(reason) = suspension_for_foreign_dial(&identity.current()) {
                tracing::warn!("this server does not serve: {reason}");
                suspension.send_replace(Some(reason));
            }
        }
    }

    /// Stops this node if it is a copy of a running node, and otherwise polls its seeds forever.
    async fn poll_seeds(mut self) {
        // This comes before polling. Otherwise copies of several members could find each other
        // through the seeds, and form a quorum of their own.
        if let Some(address) = self.find_original().await {
            self.identity.on_disk(IdentityStore::mark_as_copy).await;
            (self.env.fatal)(&running_twice(self.at_start.node, &address));
            return;
        }

        if self.config.seeds.is_empty() {
            return;
        }

        let mut pause = PAUSE_MIN;
        loop {
            self.poll_once().await;
            sleep(pause).await;

            // A cluster of one does not back off, because its findings decide whether it serves.
            if !self.may_be_accidental() {
                pause = PAUSE_MAX.min(2 * pause);
            }
        }
    }

    /// Sends a request to every address of every seed, and acts on the responses.
    async fn poll_once(&mut self) {
        let question = self.question();
        let seeds = self.config.seeds.iter();
        let requests = seeds.map(|seed| survey(&self.transport, &self.config, seed, &question));
        let surveys = join_all(requests).await;
        let nodes = surveys.iter().flat_map(|survey| &survey.nodes).collect::<Vec<_>>();

        // This node corrects its own address first, because the probes below advertise it.
        if let Some((address, _)) = nodes.iter().find(|(_, reply)| self.is_me(reply)) {
            self.update_own_address(address).await;
        }

        self.update_findings(&surveys);
        self.update_suspension();

        let probes = nodes.iter().map(|(address, reply)| self.update_peer_address(address, reply));
        join_all(probes).await;
    }

    /// Returns a request to which this cluster's members respond with `Member`, and those of other
    /// clusters with `OtherCluster`.
    fn question(&self) -> SeedRequest {
        SeedRequest {
            disk: self.at_start.disk,
            cluster: Some(self.at_start.cluster.clone()),
            ..SeedRequest::default()
        }
    }

    fn has_other_seeds(&self) -> bool {
        let own_address = self.transport.own_info().peer;
        self.config.seeds.iter().any(|seed| *seed != own_address)
    }

    fn is_me(&self, reply: &SeedReply) -> bool {
        reply.incarnation == self.transport.identity().incarnation
    }

    /// Returns whether a response comes from another process with this node's name and disk id. A
    /// `Member` response shows that the responder has that name on record with this node's disk id.
    fn is_my_copy(&self, reply: &SeedReply) -> bool {
        !self.is_me(reply)
            && reply.name == self.at_start.name
            && matches!(reply.response, SeedResponse::Member(_))
    }

    /// Returns whether this is a cluster of one that its operator has not confirmed by its id.
    fn may_be_accidental(&self) -> bool {
        let is_alone =
            self.at_start.members.len() == 1 && self.identity.current().members.len() == 1;
        is_alone && self.config.cluster_id.is_none()
    }

    /// Returns this node's address in the membership, if another process runs there as this node.
    async fn find_original(&self) -> Option<String> {
        let address = &self.at_start.members.get(&self.at_start.node)?.addr;
        let reply = ask(&self.transport, address, &self.question()).await.ok()?;
        self.is_my_copy(&reply).then(|| address.clone())
    }

    /// Updates the findings from one round of requests, which has one survey for each seed.
    fn update_findings(&mut self, surveys: &[SeedSurvey]) {
        debug_assert_eq!(surveys.len(), self.config.seeds.len(), "one survey for each seed");

        // `Undetermined` lasts for only one round, because the address may have left DNS since.
        self.findings.retain(|_, finding| !matches!(finding, Finding::Undetermined(_)));

        for (address, reply) in surveys.iter().flat_map(|survey| &survey.nodes) {
            self.record_reply(address, reply);
        }

        let own_address = self.transport.own_info().peer;
        for (survey, seed) in surveys.iter().zip(&self.config.seeds) {
            // This node's own address may be unreachable from the node itself, for example behind
            // port forwarding. A failure there is no sign of another node.
            if *seed == own_address {
                continue;
            }

            // A failure never replaces what an earlier response has shown.
            for (address, error) in &survey.failures {
                self.findings.entry(address.clone()).or_insert_with(|| Finding::from_error(error));
            }
        }
    }

    /// Stores the finding from a response, and warns about a seed that is newly in another cluster.
    fn record_reply(&mut self, address: &str, reply: &SeedReply) {
        let finding = self.classify(reply);

        // A cluster of one is suspended instead, and logs the reason for that.
        let is_foreign = matches!(finding, Finding::OtherCluster(_));
        let was_foreign = matches!(self.findings.get(address), Some(Finding::OtherCluster(_)));
        if is_foreign && !was_foreign && !self.may_be_accidental() {
            tracing::warn!(
                "the seed {} at {address} belongs to another cluster, so clients that use both may \
                 see a split brain: correct --seeds, or compare the two clusters with `quorate \
                 cluster`, and keep only one",
                reply.name
            );
        }

        self.findings.insert(address.to_owned(), finding);
    }

    /// Returns what a response shows about the cluster of the responding node.
    fn classify(&self, reply: &SeedReply) -> Finding {
        if self.is_me(reply) {
            return Finding::ThisNode;
        }

        // If the machine of a cluster of one is cloned, the clones have the same cluster id, but
        // each commits its own writes.
        if self.is_my_copy(reply) && self.at_start.members.len() == 1 {
            return Finding::OtherCluster(reply.name.clone());
        }

        match &reply.response {
            SeedResponse::OtherCluster => Finding::OtherCluster(reply.name.clone()),
            SeedResponse::Wait(reason) => Finding::Undetermined(reason.clone()),
            SeedResponse::Member(_)
            | SeedResponse::Leader { .. }
            | SeedResponse::Empty { .. }
            | SeedResponse::Bootstrapping(_) => Finding::NoOtherCluster,
        }
    }

    /// Suspends or resumes this node according to the findings, and logs any change.
    fn update_suspension(&self) {
        let reason = self.suspension_reason();
        let previous = self.suspension.send_replace(reason.clone());
        if reason == previous {
            return;
        }

        match reason {
            Some(reason) => tracing::warn!("this server does not serve: {reason}"),
            None => tracing::info!(
                "this server serves, because it has found no other cluster among its seeds"
            ),
        }
    }

    /// Returns the reason why this node must not serve, if there is one (protocol T11).
    fn suspension_reason(&self) -> Option<String> {
        // No finding can outweigh a dial from another cluster.
        if let Some(reason) = suspension_for_foreign_dial(&self.identity.current()) {
            return Some(reason);
        }

        if !self.may_be_accidental() {
            return None;
        }

        let sign = self.find_sign_of_other_cluster()?;
        let StoredIdentity { name, cluster, .. } = &self.at_start;
        Some(format!(
            "server {name} is a cluster of one, and {sign}. To join the cluster of its seeds, \
             restart server {name} with an empty --data, which discards its entries. Only if its \
             own cluster is the one to keep, and no other cluster is in use, restart it with \
             --cluster-id {cluster}"
        ))
    }

    /// Describes the strongest sign that the seeds of this cluster of one are in another cluster.
    fn find_sign_of_other_cluster(&self) -> Option<String> {
        for (address, finding) in &self.findings {
            if let Finding::OtherCluster(name) = finding {
                return Some(format!("its seed {name} at {address} belongs to another cluster"));
            }
        }

        // Silent seeds are to be expected if the cluster has shrunk, or was meant to have one node.
        if !self.at_start.removed.is_empty() || self.config.expected_nodes() == Some(1) {
            return None;
        }

        // A firewall may be hiding the other cluster.
        for (address, finding) in &self.findings {
            if let Finding::Undetermined(reason) = finding {
                return Some(format!(
                    "it waits to learn the cluster of its seed at {address} ({reason})"
                ));
            }
        }

        // DNS may not have the addresses of the other servers yet.
        let others = self.findings.values().filter(|finding| !matches!(finding, Finding::ThisNode));
        let found = 1 + others.count();
        let expected_by_default = if self.has_other_seeds() { 2 } else { 1 };
        let expected = self.config.expected_nodes().unwrap_or(expected_by_default);
        if found < expected {
            return Some(format!("its seeds lead to only {found} of at least {expected} servers"));
        }

        None
    }

    /// Advertises `found`, the address at which a seed leads to this node, if the advertised IP
    /// address no longer works. A container often gets a new address with each start.
    async fn update_own_address(&self, found: &str) {
        let advertised = self.transport.own_info().peer;

        // An address from the flags is the operator's choice, and a host name moves with its host.
        let is_automatic =
            self.config.advertise_peer.is_none() && self.config.peer.ip().is_unspecified();
        let is_ip_address = advertised.parse::<SocketAddr>().is_ok();
        if !is_automatic || !is_ip_address || advertised == found {
            return;
        }

        if !self.has_moved(&advertised, found).await {
            return;
        }

        tracing::info!(
            "this server now advertises {found} instead of {advertised}, because its seeds lead \
             there"
        );
        let versions = self.transport.own_info().versions;
        self.transport
            .set_own_info(NodeInfo { versions, ..(self.build_node_info)(found.to_owned()) });
    }

    /// Returns whether other machines should dial this node at `found` instead of `advertised`.
    async fn has_moved(&self, advertised: &str, found: &str) -> bool {
        // If just one of the two is a loopback address, prefer the other, because no other machine
        // can dial the loopback address.
        if is_loopback(advertised) != is_loopback(found) {
            return is_loopback(advertised);
        }

        // A machine may have several addresses. The advertised one stays as long as it leads here.
        let reply = ask(&self.transport, advertised, &self.question()).await;
        !reply.is_ok_and(|reply| self.is_me(&reply))
    }

    /// Switches to `found` as the address of the member that has responded there, unless the member
    /// also responds at its known address.
    async fn update_peer_address(&self, found: &str, reply: &SeedReply) {
        let Some(id) = self.identity.current().member_named(&reply.name) else { return };

        // A node of another cluster may have the same name as a member.
        if id == self.at_start.node || reply.response == SeedResponse::OtherCluster {
            return;
        }

        // The probe dials the member's known address, and `found` only if none is known. Its
        // handshake carries this node's own address, so that all nodes can move at the same time.
        let deadline = Instant::now() + RESPONSE_TIMEOUT;
        let is_reachable = self.transport.probe(id, found, deadline).await;
        if !is_reachable {
            self.transport.relocate(id, reply.incarnation, found).await;
        }
    }
}

fn is_loopback(address: &str) -> bool {
    address.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_loopback())
}

/// Returns whether a node has never had a peer. A cluster that has shrunk has removed nodes.
fn has_always_been_alone(identity: &StoredIdentity) -> bool {
    identity.members.len() == 1 && identity.removed.is_empty()
}

/// Returns the reason for a suspension, if another cluster has dialled this cluster of one as its
/// member.
fn suspension_for_foreign_dial(identity: &StoredIdentity) -> Option<String> {
    if !has_always_been_alone(identity) {
        return None;
    }

    // These texts come from another cluster, and must not be able to forge lines in the log.
    let ForeignMember { cluster, name, address } = identity.dialled_by.as_ref()?;
    let their_cluster = cluster.escape_debug();
    let dialler = name.escape_debug();
    let seed = address.escape_debug();

    let StoredIdentity { name, cluster, .. } = identity;
    Some(format!(
        "server {name} is a cluster of one, and server {dialler} of another cluster has dialled it \
         as a member. To join that cluster, restart server {name} with an empty --data, which \
         discards its entries, and with --replace --seeds {seed} --cluster-id {their_cluster}. \
         Only if its own cluster is the one to keep, and no client uses both, restart it with \
         --cluster-id {cluster}"
    ))
}
