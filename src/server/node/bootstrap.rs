//! How a node with an empty disk joins or bootstraps a cluster (protocol T4).
//!
//! The node polls its seeds until one returns a membership that includes its disk id. If a seed
//! belongs to a cluster, the node asks that cluster's leader to add it. If it finds exactly the
//! expected number of empty nodes instead, they bootstrap a cluster by two-phase commit. The first
//! node in seed order is the coordinator. It makes a *proposal*, the list of initial members, and
//! the others commit to that proposal on disk.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_api::injected;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::config::Config;
use super::identity::{BootstrapProposal, ClusterRecord, IdentityStore};
use super::poll::{InitialMember, Observation, Observations, Round};
use super::seeds::{
    EmptyNode, RESTORE, SeedQuestion, SeedReply, SeedResponse, SeedSurvey, ask, survey,
};
use crate::env::Env;
use crate::net::transport::{DialError, NO_ID, PeerTransport};
use crate::raft::types::ClusterMember;

/// The pause between two rounds of requests.
const PAUSE: Duration = Duration::from_millis(50);
const PAUSE_REJECTED: Duration = Duration::from_millis(500);
/// How long this node waits before it logs a warning, since other nodes may still be starting.
const LOG_AFTER: Duration = Duration::from_secs(3);
/// After a member of a running cluster has dialled this node, it vetoes bootstrap for this long.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(10);

/// A node with an empty disk.
///
/// - The node commits to one proposal at a time, even across restarts. Otherwise a change in DNS
///   could make it an initial member of two clusters.
/// - A coordinator keeps its proposal only in memory, and never resumes an abandoned one. A
///   proposal that is missing from its coordinator's response can therefore never succeed.
/// - A round of requests begins after the previous round has ended, so that every response is newer
///   than this node's commitment.
#[derive(Clone)]
pub struct Newcomer {
    pub env: Env,
    pub transport: PeerTransport,
    pub config: Arc<Config>,
    pub identity: Arc<IdentityStore>,
    pub name: String,
    pub disk: u64,
    /// The peer address to advertise, unless this node finds its own address through its seeds.
    pub address: String,
    /// The proposal that this node coordinates.
    pub own_proposal: watch::Sender<Option<BootstrapProposal>>,
}

/// The reason why a round of requests did not result in a cluster.
struct Delay {
    reason: String,
    pause: Duration,
}

impl Delay {
    fn brief(reason: impl Into<String>) -> Self {
        Self { reason: reason.into(), pause: PAUSE }
    }

    fn rejected(reason: impl Into<String>) -> Self {
        Self { reason: reason.into(), pause: PAUSE_REJECTED }
    }
}

impl Newcomer {
    /// Returns this node's response to another node's poll.
    pub fn respond(&self) -> SeedResponse {
        let proposal =
            self.identity.current().commitment.or_else(|| self.own_proposal.borrow().clone());
        SeedResponse::Bootstrapping(EmptyNode {
            disk: self.disk,
            seeds: self.config.seeds.clone(),
            objection: self.objection(),
            expected: self.config.expected_nodes(),
            proposal,
        })
    }

    /// Returns the reason why this node must not bootstrap a cluster, if there is one.
    fn objection(&self) -> Option<String> {
        let name = &self.name;
        let claimed = self
            .transport
            .rejections()
            .borrow()
            .claimed
            .filter(|(_, at)| at.elapsed() < CLAIM_TIMEOUT);
        match (&self.config.cluster_id, claimed) {
            (_, Some((peer, _))) => Some(format!(
                "server {peer} considers server {name} a member of a running cluster, but the disk \
                 of server {name} is empty: add servers of that cluster to --seeds. {RESTORE}"
            )),
            (Some(id), None) => Some(format!(
                "no seed is in a cluster, and server {name} will not bootstrap one, because it has \
                 --cluster-id {id}: add a server of that cluster to --seeds, or restore a backup \
                 (`quorate restore --help`). For a new, empty cluster, leave --cluster-id out"
            )),
            (None, None) => self.config.expected_nodes().is_none().then(|| {
                format!(
                    "server {name} has a single seed, so it only joins, and that seed is not in a \
                     cluster yet. To bootstrap a new cluster, start all of its servers with \
                     --bootstrap-expect and their number"
                )
            }),
        }
    }

    /// Waits until this node has a cluster. In the meantime, `waiting` reports the reason for the
    /// delay.
    pub async fn find_cluster(&self, waiting: &watch::Sender<String>) -> ClusterRecord {
        let began = Instant::now();
        let mut logged = String::new();
        let mut observations = Observations::new();
        loop {
            let Delay { reason, pause } = match self.try_to_enter(&mut observations, began).await {
                Ok(record) => return record,
                Err(delay) => delay,
            };
            waiting.send_replace(reason.clone());
            if reason != logged && began.elapsed() > LOG_AFTER {
                tracing::warn!("this server does not serve yet: {reason}");
                logged = reason;
            }
            sleep(pause).await;
        }
    }

    fn question(&self, join_at: Option<String>) -> SeedQuestion {
        let Config { cluster_id, replaces, is_learner, .. } = &*self.config;
        let disk = self.disk;
        let cluster = cluster_id.clone();
        SeedQuestion { disk, cluster, replaces: *replaces, stays_learner: *is_learner, join_at }
    }

    /// Polls all seeds, and then any previously seen nodes that were not found through a seed.
    async fn ask_all(&self, observations: &mut Observations) -> Round {
        let question = self.question(None);
        let config = &self.config;
        let seeds = if config.seeds.is_empty() {
            std::slice::from_ref(&self.address)
        } else {
            &config.seeds
        };
        let ask_seed = async |seed: &String| {
            if *seed != self.address {
                return survey(&self.transport, config, seed, &question).await;
            }
            // Do not dial this node's own address, which may be unreachable from here behind NAT.
            let incarnation = self.transport.identity().incarnation;
            let version = config.versions.max;
            let reply = SeedReply {
                name: self.name.clone(),
                incarnation,
                version,
                response: self.respond(),
            };
            SeedSurvey { nodes: vec![(seed.clone(), reply)], failures: Vec::new() }
        };

        let mut round = Round::default();
        for (seed, mut survey) in seeds.iter().zip(join_all(seeds.iter().map(ask_seed)).await) {
            if survey.nodes.is_empty() {
                round.silent_seeds.push(seed.clone());
            }
            // With the length first, db-9 comes before db-10.
            survey.nodes.sort_by_key(|(_, reply)| (reply.name.len(), reply.name.clone()));
            for (address, reply) in survey.nodes {
                round.add(address, reply);
            }
            for (_, error) in survey.failures {
                if let DialError::Rejected(reason) = error {
                    round.rejection = Some(reason);
                }
            }
        }

        observations.retain(|_, observation| !round.has_node(&observation.name));
        let ask_again = async |address: &String| {
            (address.clone(), ask(&self.transport, address, &question).await)
        };
        for (address, result) in join_all(observations.keys().map(ask_again)).await {
            match result {
                Ok(reply) => round.add(address, reply),
                // Forget an empty node that was stopped. Our error message tells the operator to
                // stop some nodes when there are too many.
                Err(DialError::Unreachable(error))
                    if error.kind() == ErrorKind::ConnectionRefused
                        && !observations[&address].has_cluster =>
                {
                    observations.remove(&address);
                }
                Err(_) => {}
            }
        }
        for (address, reply) in &round.nodes {
            let has_cluster = reply.response.empty_node().is_none();
            observations
                .insert(address.clone(), Observation { name: reply.name.clone(), has_cluster });
        }
        round
    }

    /// Runs one round of requests, and joins or bootstraps a cluster if the responses allow it.
    async fn try_to_enter(
        &self,
        observations: &mut Observations,
        began: Instant,
    ) -> Result<ClusterRecord, Delay> {
        let round = self.ask_all(observations).await;
        let mut leader = None;
        let mut rejection = round.rejection.clone();
        for (_, reply) in &round.nodes {
            match &reply.response {
                SeedResponse::Member(record) => return self.check(record.clone()),
                SeedResponse::Leader { address, .. } => leader = Some(address),
                SeedResponse::Wait(reason) => rejection = Some(reason.clone()),
                SeedResponse::OtherCluster => {
                    let wanted = self.config.cluster_id.as_deref().unwrap_or_default();
                    rejection = Some(wrong_cluster_id(wanted, &reply.name));
                }
                SeedResponse::Empty { .. } | SeedResponse::Bootstrapping(_) => {}
            }
        }
        if let Some(leader) = leader {
            let own = round
                .nodes
                .iter()
                .find(|(_, reply)| reply.incarnation == self.transport.identity().incarnation);
            let address = match own {
                Some((address, _)) if self.config.advertise_peer.is_none() => address,
                _ => &self.address,
            };
            return self.join(leader, address.clone()).await;
        }
        if let Some(reason) = rejection {
            return Err(Delay::rejected(reason));
        }

        let initial_members = round.initial_members();
        self.check_initial_members(&round, &initial_members)?;
        check_unreachable(&round, observations)?;
        // The members of a cluster that has grown may not be seeds, but they dial the nodes that
        // they know about once a second.
        if began.elapsed() < self.config.found_after {
            return Err(Delay::brief(
                "this server is looking for an existing cluster that knows it",
            ));
        }
        self.bootstrap(&initial_members).await
    }

    async fn join(&self, leader: &str, address: String) -> Result<ClusterRecord, Delay> {
        let question = self.question(None);
        let response = |reply: SeedReply| reply.response;
        let mut responded = ask(&self.transport, leader, &question).await.map(response);
        if let Ok(SeedResponse::Leader { others, .. }) = &responded {
            // If a voter could reach only the leader, the cluster might lose its quorum when the
            // leader stops.
            let replies =
                join_all(others.iter().map(|member| ask(&self.transport, member, &question))).await;
            if let Some((member, Err(error))) =
                others.iter().zip(replies).find(|(_, reply)| reply.is_err())
            {
                let error = format!(
                    "this server will join once it also reaches the member at {member} ({error})"
                );
                return Err(Delay::rejected(error));
            }
            responded =
                ask(&self.transport, leader, &self.question(Some(address))).await.map(response);
        }
        match responded {
            Ok(SeedResponse::Member(record)) => self.check(record),
            Ok(SeedResponse::Wait(error)) | Err(DialError::Rejected(error)) => {
                Err(Delay::rejected(error))
            }
            Ok(_) => Err(Delay::brief("the leader is changing")),
            Err(DialError::Unreachable(_)) => Err(Delay::rejected(format!(
                "the cluster's leader does not respond at {leader}: check that this address is \
                 reachable over TCP from here"
            ))),
        }
    }

    /// Checks that exactly the expected number of empty nodes respond, and that their flags agree.
    fn check_initial_members(
        &self,
        round: &Round,
        initial_members: &[InitialMember],
    ) -> Result<(), Delay> {
        if !round.silent_seeds.is_empty() {
            return Err(Delay::brief(format!(
                "no response from {} of --seeds yet: start those servers, or check that the seeds \
                 resolve to their --peer addresses",
                round.silent_seeds.join(", ")
            )));
        }

        let me = &self.name;
        let mut addresses = BTreeMap::new();
        for InitialMember { member: ClusterMember { name, addr, .. }, state } in initial_members {
            let reason = if let Some(objection) =
                state.objection.clone().or_else(|| self.objection())
            {
                objection
            } else if state.seeds != self.config.seeds {
                let theirs = state.seeds.join(",");
                format!(
                    "server {me} and server {name} have different --seeds: make them equal \
                     ({name}: {theirs})"
                )
            } else if state.expected != self.config.expected_nodes() {
                format!(
                    "server {me} and server {name} expect different numbers of servers: make \
                     --bootstrap-expect equal"
                )
            } else if let Some(other) = addresses.insert(name, addr) {
                format!(
                    "the seeds {other} and {addr} are both server {name}: give each server its own \
                     --name"
                )
            } else {
                continue;
            };
            return Err(Delay::rejected(reason));
        }

        let count = initial_members.len();
        let expected = self.config.expected_nodes().unwrap_or_default();
        if count == expected || injected!(self.config.bugs, BootstrapAnyNumber) {
            return Ok(());
        }
        let names = list_names(initial_members.iter().map(|initial_member| &initial_member.member));
        Err(Delay::rejected(match count < expected {
            true => format!(
                "--seeds leads to {count} of the {expected} servers that bootstrap the cluster \
                 ({names}): start the others, and check that --seeds resolves to their --peer \
                 addresses"
            ),
            false => format!(
                "--seeds leads to {count} empty servers ({names}), more than the expected \
                 {expected}: start all of them with --bootstrap-expect {count}, or stop all but \
                 {expected} until the cluster exists"
            ),
        }))
    }

    /// Takes the next step of the two-phase commit among the expected nodes.
    async fn bootstrap(&self, initial_members: &[InitialMember]) -> Result<ClusterRecord, Delay> {
        let coordinator = &initial_members[0];
        if coordinator.member.disk != self.disk {
            self.own_proposal.send_replace(None);
        }
        if initial_members.iter().all(|initial_member| initial_member.member.disk != self.disk) {
            return Err(Delay::brief(
                "this server is not among its seeds, and joins once they have bootstrapped a \
                 cluster",
            ));
        }
        if let Some(commitment) = self.identity.current().commitment {
            if !is_abandoned(&commitment, initial_members) {
                return Err(Delay::brief(format!(
                    "this server has agreed to bootstrap a cluster of {}, and waits for the first \
                     of them. If that server is gone permanently and none of the others is in a \
                     cluster, restart this server with an empty --data",
                    list_names(&commitment.members)
                )));
            }
            self.commit_to(None).await?;
        }
        if coordinator.member.disk == self.disk {
            return self.coordinate(initial_members);
        }

        if let Some(proposal) =
            coordinator.state.proposal.clone().filter(|proposal| is_for(proposal, initial_members))
        {
            self.commit_to(Some(proposal)).await?;
        }
        let first = &coordinator.member.name;
        Err(Delay::brief(format!(
            "server {first} has yet to bootstrap the cluster: its log says what it waits for"
        )))
    }

    /// Proposes a cluster of these nodes, and returns its record once all have committed to it.
    fn coordinate(&self, initial_members: &[InitialMember]) -> Result<ClusterRecord, Delay> {
        let members = initial_members
            .iter()
            .map(|initial_member| initial_member.member.clone())
            .collect::<Vec<_>>();
        let current =
            self.own_proposal.borrow().clone().filter(|proposal| is_for(proposal, initial_members));
        let proposal = current.unwrap_or_else(|| BootstrapProposal {
            id: self.env.random(),
            members: members.clone(),
        });
        self.own_proposal.send_replace(Some(proposal.clone()));

        let agrees = |initial_member: &InitialMember| {
            initial_member.state.proposal.as_ref() == Some(&proposal)
        };
        if let Some(undecided) =
            initial_members[1..].iter().find(|initial_member| !agrees(initial_member))
            && !injected!(self.config.bugs, BootstrapUncommitted)
        {
            return Err(Delay::brief(format!(
                "server {} has not agreed yet to bootstrap a cluster of {}: its log says what it \
                 waits for",
                undecided.member.name,
                list_names(&members)
            )));
        }

        assert_eq!(members[0].disk, self.disk, "only the first node coordinates (protocol T4)");
        assert!(self.config.cluster_id.is_none(), "--cluster-id vetoes a bootstrap (protocol T4)");
        let version = members.iter().map(|member| member.version).fold(u16::MAX, u16::min);
        let members = (1..)
            .zip(members)
            .map(|(id, member)| (id, ClusterMember { version, ..member }))
            .collect();
        Ok(ClusterRecord {
            cluster: format!("{:016x}", self.env.random()),
            initial_members: initial_members.len() as u64,
            members,
        })
    }

    async fn commit_to(&self, proposal: Option<BootstrapProposal>) -> Result<(), Delay> {
        match self.identity.on_disk(|identity| identity.set_commitment(proposal)).await {
            Some(stored) => stored.map_err(|error| Delay::rejected(error.to_string())),
            None => Err(Delay::rejected("this server is about to stop")),
        }
    }

    /// Checks what another node has sent, before it is stored permanently (protocol T2).
    fn check(&self, record: ClusterRecord) -> Result<ClusterRecord, Delay> {
        let is_sound = record.has_disk(self.disk)
            && !record.cluster.is_empty()
            && !record.members.contains_key(&NO_ID);
        match is_sound && self.config.cluster_id.as_ref().is_none_or(|id| *id == record.cluster) {
            true => Ok(record),
            false => {
                Err(Delay::rejected("a seed has sent the record of another cluster: check --seeds"))
            }
        }
    }
}

/// Fails if previously seen nodes that no longer respond might have a cluster: either one of them
/// had one, or there are enough of them to bootstrap one.
fn check_unreachable(round: &Round, observations: &Observations) -> Result<(), Delay> {
    let unreachable = observations
        .iter()
        .filter(|(_, observation)| !round.has_node(&observation.name))
        .collect::<Vec<_>>();
    if unreachable.len() < round.nodes.len()
        && unreachable.iter().all(|(_, observation)| !observation.has_cluster)
    {
        return Ok(());
    }
    let nodes = unreachable
        .iter()
        .map(|(address, observation)| format!("{} at {address}", observation.name));
    Err(Delay::rejected(format!(
        "there may be a cluster already, among servers that no longer respond ({}): bring them \
         back. If they are gone permanently and you want a new, empty cluster, restart this server",
        nodes.collect::<Vec<_>>().join(", ")
    )))
}

/// Returns whether a proposal has exactly these nodes, in this order.
fn is_for(proposal: &BootstrapProposal, initial_members: &[InitialMember]) -> bool {
    proposal
        .members
        .iter()
        .map(|member| member.disk)
        .eq(initial_members.iter().map(|initial_member| initial_member.member.disk))
}

/// Returns whether these nodes' responses prove that no cluster from this proposal exists, or ever
/// will.
fn is_abandoned(proposal: &BootstrapProposal, initial_members: &[InitialMember]) -> bool {
    let coordinator_disk = proposal.members.first().map(|member| member.disk);
    match initial_members
        .iter()
        .find(|initial_member| Some(initial_member.member.disk) == coordinator_disk)
    {
        Some(coordinator) => coordinator.state.proposal.as_ref() != Some(proposal),
        // The coordinator may have bootstrapped the cluster before it lost its disk, so all
        // proposed members must report that they are empty.
        None => proposal.members.iter().all(|member| {
            initial_members.iter().any(|initial_member| initial_member.member.name == member.name)
        }),
    }
}

/// Returns the message for a node whose `--cluster-id` is not the id of its seed's cluster.
fn wrong_cluster_id(wanted: &str, seed: &str) -> String {
    format!(
        "--cluster-id is {wanted}, but the seed {seed} is in another cluster: compare the id with \
         `quorate cluster`"
    )
}

fn list_names<'a>(members: impl IntoIterator<Item = &'a ClusterMember>) -> String {
    members.into_iter().map(|member| member.name.as_str()).collect::<Vec<_>>().join(", ")
}
