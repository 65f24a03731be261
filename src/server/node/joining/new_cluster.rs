//! Lets nodes with empty disks agree on a new cluster (protocol T4).
//!
//! Such a node polls its *seeds*, the addresses in `--seeds`, in rounds (see `bootstrap.rs`). If it
//! finds only empty nodes, it may *bootstrap* a cluster with them. No node may end up in two
//! clusters, although nodes crash, and DNS may show each of them a different set of nodes.
//!
//! A bootstrap is therefore a two-phase commit. The first node in seed order is the coordinator. It
//! makes a *proposal*, the list of initial members, and each other node stores a *commitment* to
//! that proposal on disk. There are no special messages: each node shows its proposal or commitment
//! in its responses to polls. With the seeds a, b and c:
//!
//! ```text
//! a polls, and finds three empty nodes     a proposes P = [a, b, c]
//! b and c poll, and see P at a             b and c store a commitment to P
//! a polls, and sees P at b and c           a stores the new cluster
//! b and c poll, and see the cluster at a   b and c find their disk ids in it, and store it
//! ```
//!
//! A *disk id* is a random number in a node's data directory. A function that returns a [`Delay`]
//! has not failed: the node has to wait, and tries again after the next round. Invariants:
//!
//! - A node commits to one proposal at a time, even across restarts. Otherwise a change in DNS
//!   could make it an initial member of two clusters.
//! - A coordinator keeps its proposal only in memory, and never resumes an abandoned one. A
//!   proposal that is missing from its coordinator's response can therefore never succeed.
//! - A round of requests begins after the previous round has ended, so that every response is newer
//!   than this node's commitment. An older response of the coordinator would lack the proposal, and
//!   make it look abandoned.
//! - A node never has both a commitment and a proposal of its own. Its response can show only
//!   one proposal, and the other nodes would conclude that the node has abandoned the other one.

use std::collections::BTreeMap;

use quorate_api::injected;
use tokio::time::Instant;

use super::bootstrap::{Delay, Newcomer};
use super::poll::{InitialMember, Observations, PollRound};
use super::seeds::EmptyNode;
use crate::cluster::ClusterMember;
use crate::node::identity::{BootstrapProposal, ClusterRecord};

impl Newcomer {
    /// Takes the next step of a bootstrap, after a round in which no response has shown a cluster.
    /// `started_at` is the time at which this node began to poll.
    pub(in crate::node) async fn try_bootstrap(
        &self,
        round: &PollRound,
        observations: &Observations,
        started_at: Instant,
    ) -> Result<ClusterRecord, Delay> {
        // No response shows a cluster, but one may exist among nodes that have not responded.
        let initial_members = round.initial_members();
        self.check_initial_members(round, &initial_members)?;
        check_unreachable(round, observations)?;

        // All seeds may have lost their disks, while members that joined later are still running.
        // Those members dial the seeds once a second, so wait long enough to notice them.
        if started_at.elapsed() < self.config.found_after {
            return Err(Delay::short(
                "this server is looking for an existing cluster that knows it",
            ));
        }

        self.bootstrap(&initial_members).await
    }

    /// Checks that exactly the expected number of empty nodes respond, and that their flags agree.
    fn check_initial_members(
        &self,
        round: &PollRound,
        initial_members: &[InitialMember],
    ) -> Result<(), Delay> {
        // A seed that does not respond may be in a cluster.
        if !round.silent_seeds.is_empty() {
            return Err(Delay::short(format!(
                "no response from {} of --seeds yet: start those servers, or check that the seeds \
                 resolve to their --peer addresses",
                round.silent_seeds.join(", ")
            )));
        }

        let mut addresses = BTreeMap::new();
        for InitialMember { member: ClusterMember { name, addr, .. }, state } in initial_members {
            self.check_agreement(name, state)?;

            // A cluster looks up its members by name, so names must be unique.
            if let Some(other) = addresses.insert(name, addr) {
                return Err(Delay::long(format!(
                    "the seeds {other} and {addr} are both server {name}: give each server its own \
                     --name"
                )));
            }
        }

        if injected!(self.config.bugs, BootstrapAnyNumber) {
            return Ok(());
        }
        check_count(initial_members, self.config.expected_nodes().unwrap_or_default())
    }

    /// Checks that this node and the empty node `name` may bootstrap a cluster together.
    fn check_agreement(&self, name: &str, state: &EmptyNode) -> Result<(), Delay> {
        // The objection of a single node vetoes the bootstrap for all.
        if let Some(objection) = &state.objection {
            return Err(Delay::long(objection));
        }
        if let Some(objection) = self.objection() {
            return Err(Delay::long(objection));
        }

        // With different flags, the nodes would disagree on the members or on the coordinator.
        let own_name = &self.name;
        if state.seeds != self.config.seeds {
            let their_seeds = state.seeds.join(",");
            return Err(Delay::long(format!(
                "server {own_name} and server {name} have different --seeds: make them equal \
                 ({name}: {their_seeds})"
            )));
        }
        if state.expected != self.config.expected_nodes() {
            return Err(Delay::long(format!(
                "server {own_name} and server {name} expect different numbers of servers: make \
                 --bootstrap-expect equal"
            )));
        }

        Ok(())
    }

    /// Takes the next step of the two-phase commit. Only the coordinator ever gets a record here.
    async fn bootstrap(&self, initial_members: &[InitialMember]) -> Result<ClusterRecord, Delay> {
        let coordinator = &initial_members[0];
        let is_coordinator = coordinator.member.disk == self.disk;

        // This node may have come first in an earlier round, before DNS changed. Abandoning its
        // proposal releases the nodes that have committed to it.
        if !is_coordinator {
            self.own_proposal.send_replace(None);
        }

        if !initial_members.iter().any(|node| node.member.disk == self.disk) {
            return Err(Delay::short(
                "this server is not among its seeds, and joins once they have bootstrapped a \
                 cluster",
            ));
        }

        // A node that has committed can neither make a proposal nor support another one, so it
        // waits here until its proposal succeeds or is abandoned.
        self.release_commitment(initial_members).await?;

        if is_coordinator {
            return self.coordinate(initial_members);
        }

        // The seeds may resolve to different nodes at the coordinator. Commit only if it proposes
        // exactly the nodes that this node has found.
        let members = initial_members.iter().map(|node| &node.member);
        if let Some(proposal) = &coordinator.state.proposal
            && proposes_exactly(proposal, members)
        {
            self.store_commitment(Some(proposal.clone())).await?;
        }

        // This node learns the outcome in a later round, when a seed returns the cluster's record.
        Err(Delay::short(format!(
            "server {} has yet to bootstrap the cluster: its log says what it waits for",
            coordinator.member.name
        )))
    }

    /// Gives up this node's commitment, if it has one. Fails while the proposal can still succeed,
    /// because the coordinator may already have counted the commitment.
    async fn release_commitment(&self, initial_members: &[InitialMember]) -> Result<(), Delay> {
        let Some(commitment) = self.identity.current().commitment else { return Ok(()) };

        if !is_abandoned(&commitment, initial_members) {
            return Err(Delay::short(format!(
                "this server has agreed to bootstrap a cluster of {}, and waits for the first of \
                 them. If that server is gone permanently and none of the others is in a cluster, \
                 restart this server with an empty --data",
                list_names(&commitment.members)
            )));
        }

        self.store_commitment(None).await
    }

    /// Proposes a cluster of these nodes, and returns its record once all have committed to it.
    fn coordinate(&self, initial_members: &[InitialMember]) -> Result<ClusterRecord, Delay> {
        let members = initial_members.iter().map(|node| node.member.clone()).collect::<Vec<_>>();
        let proposal = self.propose(&members);

        if injected!(self.config.bugs, BootstrapUncommitted) {
            return Ok(self.new_cluster(members));
        }

        // Every other node must have committed. A node commits to one proposal at a time, so of two
        // proposals that share a node, at most one gets past this check.
        for participant in &initial_members[1..] {
            if participant.state.proposal.as_ref() != Some(&proposal) {
                return Err(Delay::short(format!(
                    "server {} has not agreed yet to bootstrap a cluster of {}: its log says what \
                     it waits for",
                    participant.member.name,
                    list_names(&members)
                )));
            }
        }

        Ok(self.new_cluster(members))
    }

    /// Publishes this node's proposal for these nodes, and returns it.
    fn propose(&self, members: &[ClusterMember]) -> BootstrapProposal {
        debug_assert_eq!(
            self.identity.current().commitment,
            None,
            "a node that has committed makes no proposal (protocol T4)"
        );

        // A change of nodes abandons the previous proposal. The new one has a new id, so that no
        // earlier commitment counts for it.
        let previous = self.own_proposal.borrow().clone();
        let proposal = match previous {
            Some(previous) if proposes_exactly(&previous, members) => previous,
            _ => BootstrapProposal { id: self.env.random(), members: members.to_vec() },
        };

        self.own_proposal.send_replace(Some(proposal.clone()));
        proposal
    }

    /// Returns the record of a new cluster, in which the coordinator is node 1.
    fn new_cluster(&self, members: Vec<ClusterMember>) -> ClusterRecord {
        assert_eq!(members[0].disk, self.disk, "only the first node coordinates (protocol T4)");
        assert!(self.config.cluster_id.is_none(), "--cluster-id vetoes a bootstrap (protocol T4)");

        // The cluster starts with the highest version that all nodes support (protocol V2).
        let version = members.iter().map(|member| member.version).fold(u16::MAX, u16::min);

        let initial_members = members.len() as u64;
        let members = (1..)
            .zip(members)
            .map(|(id, member)| (id, ClusterMember { version, ..member }))
            .collect();

        let cluster = format!("{:016x}", self.env.random());
        ClusterRecord { cluster, initial_members, members }
    }

    /// Stores or clears this node's commitment. Responses show the change only once it is durable.
    async fn store_commitment(&self, proposal: Option<BootstrapProposal>) -> Result<(), Delay> {
        debug_assert!(
            proposal.is_none() || self.own_proposal.borrow().is_none(),
            "committing to {proposal:?} while coordinating another proposal (protocol T4)"
        );

        match self.identity.on_disk(|identity| identity.set_commitment(proposal)).await {
            Some(Ok(())) => Ok(()),
            Some(Err(error)) => Err(Delay::long(error.to_string())),
            None => Err(Delay::long("this server is about to stop")),
        }
    }
}

/// Checks that there are exactly as many empty nodes as expected. If fewer were enough, each side
/// of a partition could bootstrap a cluster. If there are more, two disjoint sets of them could.
fn check_count(initial_members: &[InitialMember], expected: usize) -> Result<(), Delay> {
    let count = initial_members.len();
    if count == expected {
        return Ok(());
    }

    let names = list_names(initial_members.iter().map(|node| &node.member));
    let reason = if count < expected {
        format!(
            "--seeds leads to {count} of the {expected} servers that bootstrap the cluster \
             ({names}): start the others, and check that --seeds resolves to their --peer addresses"
        )
    } else {
        format!(
            "--seeds leads to {count} empty servers ({names}), more than the expected {expected}: \
             start all of them with --bootstrap-expect {count}, or stop all but {expected} until \
             the cluster exists"
        )
    };
    Err(Delay::long(reason))
}

/// Checks that there can be no cluster among the nodes that have stopped responding.
fn check_unreachable(round: &PollRound, observations: &Observations) -> Result<(), Delay> {
    let unreachable = observations
        .iter()
        .filter(|(_, observation)| !round.has_node(&observation.name))
        .collect::<Vec<_>>();

    // The caller has checked that the round has exactly the expected number of nodes. If at least
    // that many other nodes are unreachable, they may have bootstrapped a cluster among themselves.
    let could_bootstrap = unreachable.len() >= round.nodes.len();
    let had_cluster = unreachable.iter().any(|(_, observation)| observation.has_cluster);
    if !could_bootstrap && !had_cluster {
        return Ok(());
    }

    let nodes = unreachable
        .iter()
        .map(|(address, observation)| format!("{} at {address}", observation.name));
    Err(Delay::long(format!(
        "there may be a cluster already, among servers that no longer respond ({}): bring them \
         back. If they are gone permanently and you want a new, empty cluster, restart this server",
        nodes.collect::<Vec<_>>().join(", ")
    )))
}

/// Returns whether a proposal has exactly the disks of these members, in this order.
fn proposes_exactly<'a>(
    proposal: &BootstrapProposal,
    members: impl IntoIterator<Item = &'a ClusterMember>,
) -> bool {
    let proposed_disks = proposal.members.iter().map(|member| member.disk);
    proposed_disks.eq(members.into_iter().map(|member| member.disk))
}

/// Returns whether these nodes' responses prove that no cluster from this proposal exists, or ever
/// will.
fn is_abandoned(proposal: &BootstrapProposal, empty_nodes: &[InitialMember]) -> bool {
    // The coordinator is still empty, so it has not bootstrapped the cluster. If it no longer
    // reports the proposal, it never will.
    let coordinator_disk = proposal.members.first().map(|member| member.disk);
    let coordinator = empty_nodes.iter().find(|node| Some(node.member.disk) == coordinator_disk);
    if let Some(coordinator) = coordinator {
        return coordinator.state.proposal.as_ref() != Some(proposal);
    }

    // The coordinator's disk id is not among the responses. It may have bootstrapped the cluster
    // and then lost its disk, so every proposed member must report that it is empty. Members are
    // matched by name, because a node whose disk was emptied has a new disk id.
    proposal
        .members
        .iter()
        .all(|proposed| empty_nodes.iter().any(|node| node.member.name == proposed.name))
}

fn list_names<'a>(members: impl IntoIterator<Item = &'a ClusterMember>) -> String {
    members.into_iter().map(|member| member.name.as_str()).collect::<Vec<_>>().join(", ")
}
