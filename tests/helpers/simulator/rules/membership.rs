//! Each change of membership meets its conditions when a leader appends it to its log (protocol T3,
//! T10, T12, T13 and C12). Most conditions are about what that leader has heard, and when.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use quorate_api::{NodeId, quorum_of};
use quorate_server::Config;
use quorate_server::internals::net::Purpose;
use quorate_server::internals::raft::{ClusterMember, RaftInsight, StoredMembership};

use super::Rule;
use super::wire::Event;
use super::wire::frames::Frame;
use super::world::World;
use crate::machines::Passage;
use crate::truth::Truth;

/// The time within which a leader has to notice that a member has failed or recovered.
const NOTICED_AFTER_MS: u64 = 3_000;
/// The silence after which `--replace` removes a member.
const REPLACE_AFTER_MS: u64 = 10_000;
/// The time from a leader's decision to its log entry, which needs a quorum round.
const APPENDED_AFTER_MS: u64 = 2_000;
/// A leader looks at its members five times a second, and rounds their silences.
const SLACK_MS: u64 = 500;
/// The longest timeout of an operator's request.
const REQUEST_MS_MAX: u64 = 30_000;
/// Two servers with a working link exchange a report every second (protocol T15).
const REPORT_GAP_MS_MAX: u64 = 1_500;
const LAG_MAX: u64 = 1_000;

#[derive(Default)]
pub struct MembershipChanges(BTreeMap<NodeId, ServerView>);

/// What one server has seen. All keys are members.
#[derive(Default)]
struct ServerView {
    membership: Option<Arc<StoredMembership>>,
    /// The term that the server leads, and since when.
    leads: Option<(u64, u64)>,
    /// The time at which each member has appeared in the server's log.
    listed_ms: BTreeMap<NodeId, u64>,
    /// The last frame of any kind: when it arrived, and from which server.
    heard: BTreeMap<NodeId, (u64, NodeId)>,
    heartbeats: BTreeMap<NodeId, Arrivals>,
    reports: BTreeMap<NodeId, Arrivals>,
    /// The last time at which an operator has asked this server to promote or remove the member.
    requested_ms: BTreeMap<NodeId, u64>,
    /// The highest index that the server's log has had.
    stored: u64,
}

/// The arrivals of a periodic message.
#[derive(Clone, Copy, Default)]
struct Arrivals {
    last_ms: u64,
    /// The first arrival after the last long gap, and the length of that gap.
    resumed_ms: u64,
    gap_ms: u64,
}

impl Arrivals {
    fn add(&mut self, now_ms: u64) {
        if now_ms - self.last_ms > REPORT_GAP_MS_MAX {
            self.gap_ms = now_ms - self.last_ms;
            self.resumed_ms = now_ms;
        }
        self.last_ms = now_ms;
    }

    /// Returns the longest silence that a decision which is appended now can have rested on.
    fn silence_ms(self, now_ms: u64) -> u64 {
        let has_just_resumed = self.resumed_ms + APPENDED_AFTER_MS >= now_ms;
        (now_ms - self.last_ms).max(if has_just_resumed { self.gap_ms } else { 0 })
    }

    /// Returns whether the messages had arrived for long enough to be known, at some time since.
    fn were_steady_since(self, since_ms: u64) -> bool {
        self.last_ms >= since_ms.max(self.resumed_ms + NOTICED_AFTER_MS)
    }
}

impl Rule for MembershipChanges {
    fn observe(&mut self, world: &World, event: &Event) -> anyhow::Result<()> {
        match event {
            Event::FrameReceived(frame) => self.note_frame(world, frame),
            Event::RequestReceived(request) if request.method != "GET" => {
                if let ["cluster", "nodes", member, ..] = request.route()[..]
                    && let Ok(member) = member.parse()
                {
                    let view = self.0.entry(request.server).or_default();
                    view.requested_ms.insert(member, world.now_ms);
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn after_step(&mut self, world: &World) -> anyhow::Result<()> {
        for (id, server) in world.servers.iter().filter(|(_, server)| server.was_active) {
            let Some(insight) = &server.raft else { continue };
            let Some(before) = self.0.entry(*id).or_default().follow(world, insight) else {
                continue;
            };
            let config = server.process.config.as_deref().expect("it runs");
            let view = &self.0[id];
            let change =
                Change { world, views: &self.0, leader: *id, view, config, insight, before };
            change.check().with_context(|| format!("a wrong decision of server {id}"))?;
        }
        Ok(())
    }
}

impl MembershipChanges {
    fn note_frame(&mut self, world: &World, frame: &Frame) {
        let hello = &frame.connection.hello;
        let member = if frame.is_from_dialler { hello.from.node } else { hello.to };
        let view = self.0.entry(frame.to).or_default();
        view.heard.insert(member, (world.now_ms, frame.from));
        match hello.purpose {
            Purpose::Heartbeat if !frame.is_from_dialler => {
                view.heartbeats.entry(member).or_default().add(world.now_ms);
            }
            Purpose::Probe if !frame.is_from_dialler => {
                view.reports.entry(member).or_default().add(world.now_ms);
            }
            _ => {}
        }
    }
}

impl ServerView {
    /// Returns the previous membership, if the server has just decided on a new one.
    fn follow(&mut self, world: &World, insight: &RaftInsight) -> Option<Arc<StoredMembership>> {
        self.stored = self.stored.max(insight.last.map_or(0, |last| last.index()));
        if self.leads.map(|(term, _)| term) != insight.leads {
            self.leads = insight.leads.map(|term| (term, world.now_ms));
        }

        let after = &insight.last_membership;
        if self.membership.as_ref().is_some_and(|known| Arc::ptr_eq(known, after)) {
            return None;
        }
        for (member, _) in after.nodes() {
            self.listed_ms.entry(*member).or_insert(world.now_ms);
        }
        let before = self.membership.replace(after.clone())?;

        // The end of joint consensus only completes an earlier decision.
        let was_uniform = before.membership().get_joint_config().len() == 1;
        let is_own = after.log_id().map(|id| id.committed_leader_id().term) == insight.leads;
        (before.log_id() < after.log_id() && is_own && was_uniform).then_some(before)
    }
}

/// A membership that a leader has just appended.
struct Change<'a> {
    world: &'a World,
    views: &'a BTreeMap<NodeId, ServerView>,
    leader: NodeId,
    view: &'a ServerView,
    config: &'a Config,
    insight: &'a RaftInsight,
    before: Arc<StoredMembership>,
}

impl Change<'_> {
    fn check(&self) -> anyhow::Result<()> {
        let after = &self.insight.last_membership;
        let voters = BTreeSet::from_iter(self.before.voter_ids());
        let new_voters = after.membership().get_joint_config().last().expect("it has voters");

        for (id, member) in after.nodes() {
            if self.before.membership().get_node(id).is_none() {
                ensure!(!new_voters.contains(id), "{id} joins as a voter (protocol T10)");
                self.check_addition(*id, member)?;
            } else if new_voters.contains(id) && !voters.contains(id) {
                self.check_promotion(*id, member, &voters)?;
            }
        }
        for (id, member) in self.before.nodes() {
            let loses_vote = voters.contains(id) && !new_voters.contains(id);
            if loses_vote {
                let running = new_voters.iter().filter(|id| self.may_run(**id)).count();
                ensure!(running >= quorum_of(new_voters.len()), "no quorum is left without {id}");
            }
            if loses_vote || after.membership().get_node(id).is_none() {
                self.check_removal(*id, member, &voters)?;
            }
        }
        Ok(())
    }

    fn check_addition(&self, id: NodeId, new: &ClusterMember) -> anyhow::Result<()> {
        ensure!(!self.insight.membership.removed.contains(&id), "{id} is reused (protocol C12)");
        for (other, member) in self.before.nodes() {
            let is_twin = member.name == new.name || member.addr == new.addr;
            ensure!(!is_twin, "{id} has the name or the address of {other} (protocol T10)");
            ensure!(member.version == new.version, "{id} has another version (protocol V2)");
        }
        Ok(())
    }

    fn check_promotion(
        &self,
        learner: NodeId,
        member: &ClusterMember,
        voters: &BTreeSet<NodeId>,
    ) -> anyhow::Result<()> {
        let is_requested = self.is_requested(learner);
        ensure!(is_requested || !member.stays_learner, "the learner {learner} is promoted");
        ensure!(self.may_run(learner), "{learner} is promoted while it is down (protocol T10)");

        let server = self.view.heard[&learner].1;
        let stored = self.views.get(&server).map_or(0, |view| view.stored);
        let last = self.insight.last.map_or(0, |last| last.index());
        let has_its_entry = self.before.log_id().is_some_and(|id| id.index() <= stored);
        // The simulation cannot see the log of a server that is still starting.
        let is_visible = stored > 0;
        ensure!(
            !is_visible || (has_its_entry && stored + 2 * LAG_MAX >= last),
            "{learner} is promoted with a log that ends at {stored} (protocol T10)"
        );

        let listed_ms = self.view.listed_ms[&learner];
        for voter in voters {
            self.check_link(learner, server, *voter)?;
            if voters.len() % 2 == 1 {
                let since_ms = if is_requested { 0 } else { listed_ms };
                ensure!(
                    self.may_run(*voter) && self.heard_ms(*voter) >= since_ms,
                    "{learner} raises the quorum while the voter {voter} is down (protocol T12)"
                );
            }
        }
        Ok(())
    }

    /// Checks that a learner can have proved its links with a voter that works.
    fn check_link(&self, learner: NodeId, server: NodeId, voter: NodeId) -> anyhow::Result<()> {
        let Some(voters_server) = self.server_of(voter) else { return Ok(()) };
        let works = |truth: &Truth| truth.is_faultless(&[self.leader, voters_server]);
        let is_blocked = |truth: &Truth| {
            [(server, voters_server), (voters_server, server)].iter().any(|pair| {
                truth.paths.get(pair).is_none_or(|it| it.passage != Passage::All && !it.is_lossy)
            })
        };

        // Only members probe their links, and another leader may have added this one.
        let listed_ms = self.views.values().filter_map(|view| view.listed_ms.get(&learner)).min();
        let member_ms = self.world.now_ms - listed_ms.expect("the leader lists it");
        ensure!(
            self.world.held_for(is_blocked) <= member_ms
                || self.world.held_for(works) < NOTICED_AFTER_MS,
            "{learner} is promoted without a working link to the voter {voter} (protocol T10)"
        );
        Ok(())
    }

    fn check_removal(
        &self,
        id: NodeId,
        member: &ClusterMember,
        voters: &BTreeSet<NodeId>,
    ) -> anyhow::Result<()> {
        let heartbeats = self.view.heartbeats.get(&id).copied().unwrap_or_default();
        let silence_ms = heartbeats.silence_ms(self.world.now_ms) + SLACK_MS;
        if self.is_requested(id) || (silence_ms >= REPLACE_AFTER_MS && self.has_replacement(member))
        {
            return Ok(());
        }
        let Some(dead_after) = self.config.remove_dead_after else {
            bail!("{id} is removed, although nobody has asked for that (protocol T3 and T10)");
        };
        ensure!(!member.stays_learner || voters.contains(&id), "the learner {id} is removed");

        let dead_ms = dead_after.as_millis() as u64;
        let leads_ms = self.view.leads.map_or(0, |(_, since_ms)| self.world.now_ms - since_ms);
        ensure!(
            silence_ms.min(leads_ms + SLACK_MS) >= dead_ms && !self.is_heard_by_peer(id, dead_ms),
            "{id} is removed, but is not dead (protocol T13)"
        );

        let mut waiting =
            self.before.nodes().filter(|(id, it)| !voters.contains(id) && !it.stays_learner);
        let has_successor = waiting.any(|(id, _)| self.may_run(*id));
        let working = voters.iter().filter(|voter| **voter != id && self.may_run(**voter)).count();
        let has_enough = self.config.min_voters.is_some_and(|min| working >= min);
        ensure!(
            !voters.contains(&id) || has_successor || has_enough,
            "{id} is removed without a successor, and {working} voters work (protocol T13)"
        );
        Ok(())
    }

    /// Returns whether the leader has learned from a peer's reports that a member was alive within
    /// this time.
    fn is_heard_by_peer(&self, member: NodeId, within_ms: u64) -> bool {
        let since_ms = self.world.now_ms.saturating_sub(within_ms) + SLACK_MS;
        let is_steady = |view: &ServerView, of: NodeId| {
            view.reports.get(&of).is_some_and(|reports| reports.were_steady_since(since_ms))
        };
        self.before.nodes().any(|(peer, _)| {
            let view = self.server_of(*peer).and_then(|server| self.views.get(&server));
            is_steady(self.view, *peer) && view.is_some_and(|view| is_steady(view, member))
        })
    }

    /// Returns whether a server has recently asked to take the place of a member.
    fn has_replacement(&self, member: &ClusterMember) -> bool {
        let mut configs = self.world.servers.values().filter_map(|it| it.process.config.as_ref());
        configs.any(|config| {
            let address = config.advertise_peer.clone().unwrap_or(config.peer.to_string());
            config.replaces && config.name.as_ref() == Some(&member.name) && address == member.addr
        })
    }

    fn is_requested(&self, member: NodeId) -> bool {
        let requested_ms = self.view.requested_ms.get(&member);
        requested_ms.is_some_and(|at_ms| at_ms + REQUEST_MS_MAX >= self.world.now_ms)
    }

    fn is_leader(&self, member: NodeId) -> bool {
        self.world.servers[&self.leader].process.member == member
    }

    /// Returns the server from which the leader has last heard a member.
    fn server_of(&self, member: NodeId) -> Option<NodeId> {
        if self.is_leader(member) {
            Some(self.leader)
        } else {
            Some(self.view.heard.get(&member)?.1)
        }
    }

    fn heard_ms(&self, member: NodeId) -> u64 {
        match self.is_leader(member) {
            true => self.world.now_ms,
            false => self.view.heard.get(&member).map_or(0, |(at_ms, _)| *at_ms),
        }
    }

    fn may_run(&self, member: NodeId) -> bool {
        let heard_ms = self.heard_ms(member);
        heard_ms > 0 && heard_ms + NOTICED_AFTER_MS > self.world.now_ms
    }
}
