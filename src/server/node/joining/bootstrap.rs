//! Lets a node with an empty disk join or bootstrap a cluster (protocol T4).
//!
//! An empty node cannot tell from its own state whether it is part of a new cluster, or whether a
//! cluster exists already. Guessing wrong would create a second cluster. So it polls its *seeds*,
//! the addresses in `--seeds`, in rounds, and takes at most one step after each round:
//!
//! - If a seed's membership includes this node's disk id (a random id that is stored in the data
//!   directory), the node is a member, and is done.
//! - If a seed belongs to a cluster, the node asks that cluster's leader to add it.
//! - If exactly the expected number of nodes respond, and all are empty, they *bootstrap* (create)
//!   a cluster. `new_cluster.rs` describes how they agree on it.
//!
//! Each step returns either the cluster's [`ClusterRecord`], which ends the search, or a [`Delay`],
//! which tells the operator what the node waits for. A delay is never fatal: another round follows.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::poll::{Observation, Observations, PollRound};
use super::seeds::{
    EmptyNode, RESTORE_ADVICE, SeedReply, SeedRequest, SeedResponse, SeedSurvey, ask, survey,
};
use crate::env::Env;
use crate::net::identity::NO_ID;
use crate::net::shared::DialError;
use crate::net::transport::PeerTransport;
use crate::node::config::Config;
use crate::node::identity::{BootstrapProposal, ClusterRecord};
use crate::node::identity_store::IdentityStore;

/// The pause between two rounds of requests.
const SHORT_PAUSE: Duration = Duration::from_millis(50);
/// The pause after a problem that the next round would probably repeat, such as a rejection.
const LONG_PAUSE: Duration = Duration::from_millis(500);
/// The time that this node waits before it logs a warning, since other nodes may still be starting.
const LOG_AFTER: Duration = Duration::from_secs(3);
/// The time for which this node vetoes a bootstrap after a member of a running cluster has dialled
/// it.
const VETO_DURATION: Duration = Duration::from_secs(10);

/// A node with an empty disk, which is looking for its cluster. It polls its seeds, and
/// responds to the polls of other nodes. `new_cluster.rs` has its invariants during a bootstrap.
#[derive(Clone)]
pub struct Newcomer {
    pub env: Env,
    pub transport: PeerTransport,
    pub config: Arc<Config>,
    pub identity: Arc<IdentityStore>,
    /// The cluster in which this node was before it lost its data, or why that is unknown.
    pub former_cluster: Result<Option<String>, Arc<std::io::Error>>,
    pub name: String,
    /// This node's disk id.
    pub disk: u64,
    /// The peer address to advertise, unless this node finds its own address through its seeds.
    pub address: String,
    /// The proposal that this node has made as the coordinator, if any.
    pub own_proposal: watch::Sender<Option<BootstrapProposal>>,
}

/// The reason why a round of requests did not result in a cluster, and the pause until the next
/// round.
pub(in crate::node) struct Delay {
    reason: String,
    pause: Duration,
}

impl Delay {
    pub(in crate::node) fn short(reason: impl Into<String>) -> Self {
        Self { reason: reason.into(), pause: SHORT_PAUSE }
    }

    pub(in crate::node) fn long(reason: impl Into<String>) -> Self {
        Self { reason: reason.into(), pause: LONG_PAUSE }
    }
}

/// Polling the seeds.
impl Newcomer {
    /// Waits until this node has a cluster. In the meantime, `delay_reason` says what it is
    /// waiting for.
    pub async fn find_cluster(&self, delay_reason: &watch::Sender<String>) -> ClusterRecord {
        let started_at = Instant::now();
        let mut logged_reason = String::new();
        let mut observations = Observations::new();

        loop {
            let round = self.run_round(&mut observations).await;
            let attempt = self.join_or_bootstrap(&round, &observations, started_at).await;
            let Delay { reason, pause } = match attempt {
                Ok(record) => return record,
                Err(delay) => delay,
            };

            delay_reason.send_replace(reason.clone());
            if reason != logged_reason && started_at.elapsed() > LOG_AFTER {
                tracing::warn!("this server does not serve yet: {reason}");
                logged_reason = reason;
            }

            sleep(pause).await;
        }
    }

    /// Runs one round of requests. `observations` holds the nodes that have responded in earlier
    /// rounds, and is brought up to date.
    async fn run_round(&self, observations: &mut Observations) -> PollRound {
        let mut round = self.poll_seeds().await;

        // A node of an earlier round may have dropped out of DNS, but still be running. Reduce the
        // observations to the nodes that are missing from this round, and poll their old addresses.
        observations.retain(|_, observation| !round.has_node(&observation.name));
        self.poll_missing(&mut round, observations).await;

        // Put the nodes that have responded back on record, with their present state.
        for (address, reply) in &round.nodes {
            // Another node may have taken over the address of a missing member. The member's
            // cluster still exists, so the member has to stay on record.
            let is_address_of_missing_member = observations
                .get(address)
                .is_some_and(|earlier| earlier.has_cluster && !round.has_node(&earlier.name));
            if is_address_of_missing_member {
                continue;
            }

            let has_cluster = reply.response.empty_node().is_none();
            let observation = Observation { name: reply.name.clone(), has_cluster };
            observations.insert(address.clone(), observation);
        }
        round
    }

    /// Polls all seeds concurrently. A node without seeds is its own only seed.
    async fn poll_seeds(&self) -> PollRound {
        let seeds = if self.config.seeds.is_empty() {
            std::slice::from_ref(&self.address)
        } else {
            &self.config.seeds
        };
        let surveys = join_all(seeds.iter().map(|seed| self.poll_seed(seed))).await;

        let mut round = PollRound::default();
        for (seed, survey) in seeds.iter().zip(surveys) {
            round.add_survey(seed, survey);
        }
        round
    }

    async fn poll_seed(&self, seed: &str) -> SeedSurvey {
        // Do not dial this node's own address, which may be unreachable from here behind NAT.
        if seed == self.address {
            let reply = SeedReply {
                name: self.name.clone(),
                incarnation: self.transport.identity().incarnation,
                version: self.config.versions.max,
                response: self.respond(),
            };
            return SeedSurvey { nodes: vec![(seed.to_owned(), reply)], failures: Vec::new() };
        }

        survey(&self.transport, &self.config, seed, &self.poll_request()).await
    }

    /// Polls nodes of earlier rounds at their last addresses, and adds their responses to `round`.
    /// Removes from `missing` the nodes that were empty, and have stopped since.
    async fn poll_missing(&self, round: &mut PollRound, missing: &mut Observations) {
        let request = self.poll_request();
        let requests = missing.keys().map(async |address: &String| {
            (address.clone(), ask(&self.transport, address, &request).await)
        });

        for (address, result) in join_all(requests).await {
            match result {
                Ok(reply) => round.add(address, reply),

                // A refused connection shows that the process has stopped. If there are too many
                // empty nodes, the operator is advised to stop some, and those must not go on to
                // block the bootstrap.
                Err(DialError::Unreachable(error))
                    if error.kind() == ErrorKind::ConnectionRefused
                        && !missing[&address].has_cluster =>
                {
                    missing.remove(&address);
                }

                // The node may be running behind a partition, or have a cluster on its disk, so it
                // stays on record.
                Err(_) => {}
            }
        }
    }

    /// Returns a request that only asks for the recipient's state.
    fn poll_request(&self) -> SeedRequest {
        SeedRequest {
            disk: self.disk,
            cluster: self.config.cluster_id.clone(),
            replaces: self.config.replaces,
            stays_learner: self.config.is_learner,
            join_at: None,
        }
    }
}

/// Acting on the responses.
impl Newcomer {
    /// Joins or bootstraps a cluster, if the responses of a round allow it.
    async fn join_or_bootstrap(
        &self,
        round: &PollRound,
        observations: &Observations,
        started_at: Instant,
    ) -> Result<ClusterRecord, Delay> {
        // Look for signs of an existing cluster. Only the last leader and rejection are kept.
        let mut leader = None;
        let mut rejection = round.rejection.clone();
        for (_, reply) in &round.nodes {
            match &reply.response {
                // A cluster already has this disk on record, from its bootstrap or from a join
                // whose response was lost.
                SeedResponse::Member(record) => return self.check_record(record.clone()),
                SeedResponse::Leader { address, .. } => leader = Some(address),
                SeedResponse::Wait(reason) => rejection = Some(reason.clone()),
                SeedResponse::OtherCluster => {
                    let wanted = self.config.cluster_id.as_deref().unwrap_or_default();
                    rejection = Some(wrong_cluster_id(wanted, &reply.name));
                }
                SeedResponse::Empty { .. } => rejection = Some(unsupported_release(&reply.name)),
                SeedResponse::Bootstrapping(_) => {}
            }
        }

        // One member that knows the leader is enough, even if others have rejected this node.
        if let Some(leader) = leader {
            return self.join(leader, self.join_address(round)).await;
        }

        // A node that rejects this one may be in a cluster, which rules out a bootstrap.
        if let Some(reason) = rejection {
            return Err(Delay::long(reason));
        }

        self.try_bootstrap(round, observations, started_at).await
    }

    /// Returns the address under which this node joins. Without `--advertise-peer`, an address at
    /// which the seeds lead to this node is preferred, because that address is known to work.
    fn join_address(&self, round: &PollRound) -> String {
        match round.address_of(self.transport.identity().incarnation) {
            Some(found) if self.config.advertise_peer.is_none() => found.to_owned(),
            _ => self.address.clone(),
        }
    }

    /// Asks the leader to add this node at `address` (protocol T10).
    async fn join(&self, leader: &str, address: String) -> Result<ClusterRecord, Delay> {
        // Poll the leader first, to learn which members this node has to reach. If the leader
        // responds in any other way, that response is handled below like one to the join.
        let mut reply = ask(&self.transport, leader, &self.poll_request()).await;
        if let Ok(SeedReply { response: SeedResponse::Leader { others, .. }, .. }) = &reply {
            self.check_reachable(others).await?;
            reply = ask(&self.transport, leader, &self.join_request(address)).await;
        }

        match reply.map(|reply| reply.response) {
            Ok(SeedResponse::Member(record)) => self.check_record(record),
            Ok(SeedResponse::Wait(reason)) | Err(DialError::Rejected(reason)) => {
                Err(Delay::long(reason))
            }
            Ok(_) => Err(Delay::short("the leader is changing")),
            Err(DialError::Unreachable(_)) => Err(Delay::long(format!(
                "the cluster's leader does not respond at {leader}: check that this address is \
                 reachable over TCP from here"
            ))),
        }
    }

    /// Returns a request that asks the leader to add this node at `address`.
    fn join_request(&self, address: String) -> SeedRequest {
        SeedRequest { join_at: Some(address), ..self.poll_request() }
    }

    /// Checks that the members at these addresses respond. If a voter could reach only the leader,
    /// the cluster might lose its quorum when the leader stops.
    async fn check_reachable(&self, members: &[String]) -> Result<(), Delay> {
        let request = self.poll_request();
        let requests = members.iter().map(|member| ask(&self.transport, member, &request));
        let replies = join_all(requests).await;

        for (member, reply) in members.iter().zip(replies) {
            if let Err(error) = reply {
                return Err(Delay::long(format!(
                    "this server will join once it also reaches the member at {member} ({error})"
                )));
            }
        }
        Ok(())
    }

    /// Checks a record that another node has sent, before it is stored permanently (protocol T2).
    fn check_record(&self, record: ClusterRecord) -> Result<ClusterRecord, Delay> {
        // On disk, an empty cluster id and the node id `NO_ID` both mean "in no cluster".
        let is_well_formed = !record.cluster.is_empty() && !record.members.contains_key(&NO_ID);
        let is_wanted = self.config.cluster_id.as_ref().is_none_or(|id| *id == record.cluster);

        if !is_well_formed || !is_wanted || !record.has_disk(self.disk) {
            return Err(Delay::long(
                "a seed has sent the record of another cluster: check --seeds",
            ));
        }
        Ok(record)
    }
}

/// Responding to the polls of other nodes.
impl Newcomer {
    /// Returns this node's response to another node's poll.
    pub fn respond(&self) -> SeedResponse {
        // During a bootstrap, the other nodes watch for this node's commitment or proposal.
        let proposal = match self.identity.current().commitment {
            Some(commitment) => Some(commitment),
            None => self.own_proposal.borrow().clone(),
        };

        SeedResponse::Bootstrapping(EmptyNode {
            disk: self.disk,
            seeds: self.config.seeds.clone(),
            objection: self.objection(),
            expected: self.config.expected_nodes(),
            proposal,
        })
    }

    /// Returns the reason why this node must not bootstrap a cluster, if there is one. The other
    /// nodes get it in the response to their polls, and then do not bootstrap either.
    pub(in crate::node) fn objection(&self) -> Option<String> {
        let name = &self.name;

        // A cluster may have grown beyond its seeds. If the seeds then lose their disks, only the
        // dials of the remaining members show that the cluster still exists.
        let last_dial_by_member = self.transport.rejections().borrow().claimed;
        if let Some((peer, dialled_at)) = last_dial_by_member
            && dialled_at.elapsed() < VETO_DURATION
        {
            return Some(format!(
                "server {peer} considers server {name} a member of a running cluster, but the disk \
                 of server {name} is empty: add servers of that cluster to --seeds. \
                 {RESTORE_ADVICE}"
            ));
        }

        // A new cluster gets a random id, so it can never be the one that the operator has named.
        if let Some(id) = &self.config.cluster_id {
            return Some(format!(
                "no seed is in a cluster, and server {name} will not bootstrap one, because it has \
                 --cluster-id {id}: add a server of that cluster to --seeds, or restore a backup \
                 (`quorate restore --help`). For a new, empty cluster, leave --cluster-id out"
            ));
        }

        if let (Err(error), Some(file)) = (&self.former_cluster, &self.config.cluster_id_file) {
            return Some(format!(
                "no seed is in a cluster, and server {name} will not bootstrap one, because it \
                 cannot read from {} whether it has been in one: {error}. Make that file readable \
                 or, for a new, empty cluster, delete it, and restart that server",
                file.display()
            ));
        }
        if let (Ok(Some(id)), Some(file)) = (&self.former_cluster, &self.config.cluster_id_file) {
            return Some(format!(
                "no seed is in a cluster, and server {name} will not bootstrap one, because it has \
                 been in the cluster {id}: mount its disk, add a server of that cluster to \
                 --seeds, or restore a backup (`quorate restore --help`). For a new, empty \
                 cluster, delete {} there, and restart that server",
                file.display()
            ));
        }

        // A single seed may be a DNS name, which does not say how many nodes to wait for.
        if self.config.expected_nodes().is_none() {
            return Some(format!(
                "server {name} has a single seed, so it only joins, and that seed is not in a \
                 cluster yet. To bootstrap a new cluster, start all of its servers with \
                 --bootstrap-expect and their number"
            ));
        }

        None
    }
}

/// Returns the message for a node whose `--cluster-id` is not the id of its seed's cluster.
fn wrong_cluster_id(wanted: &str, seed: &str) -> String {
    format!(
        "--cluster-id is {wanted}, but the seed {seed} is in another cluster: compare the id with \
         `quorate cluster`"
    )
}

/// Returns the message for a seed that has sent a response which no supported version sends.
fn unsupported_release(seed: &str) -> String {
    format!("the seed {seed} responds like an unsupported release: upgrade it, or check --seeds")
}
