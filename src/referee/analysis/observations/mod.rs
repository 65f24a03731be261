//! Collects everything that the nodes showed of each entry, together with the requests that created
//! and deleted it. An *entry* is a name, or one member of one group.
//!
//! The evidence comes in many forms: responses to reads and writes, and *views* (samples of a
//! node's whole local state). This module reduces all of them to *observations*, each of which says
//! what one node showed of one entry. An observation never claims more than its evidence proves:
//!
//! ```text
//! register job-1 for bob: taken by alice, token 7    Holder(alice, 7)
//! unregister job-1: deleted                          Somebody
//! renew job-1 with token 7: no longer exists         Not(7)
//! three views in a row without job-1                 Nobody, with three looks
//! ```
//!
//! A *look* is the span of one response or view. The node had the shown state at some instant
//! within it.
//!
//! Each observation belongs to a *viewpoint*, within which observations must be consistent with
//! each other. A node that is killed may forget what it showed, so each of its incarnations is a
//! viewpoint of its own. Totally ordered responses all belong to one further viewpoint, the
//! [`CLUSTER`].
//!
//! - [`viewpoint`]: the incarnations of the nodes
//! - [`entry`]: the observations and grants of one entry
//! - [`view_series`]: observations from views

mod entry;
mod view_series;
mod viewpoint;

use std::collections::{BTreeMap, HashMap};
use std::rc::Rc;

use quorate_api::NodeId;

use self::entry::EntryId;
pub use self::entry::{EntryHistory, Observation, ObservationIndex, Shown};
use self::view_series::ViewSeries;
pub use self::viewpoint::{CLUSTER, ViewpointIndex};
use self::viewpoint::{Viewpoint, viewpoints};
use super::faults::Span;
use super::grants::{EndTarget, GrantEnd};
use super::ops::{ClientOp, OpIndex};
use super::timeline::{ObservedView, Timeline};
use crate::shared::history::{EndResult, JoinResult, Operation, RegisterResult};

/// The viewpoints of a run, and the history of each entry.
pub struct Observations<'a> {
    /// The cluster comes first, followed by the incarnations sorted by node and then by time.
    pub viewpoints: Vec<Viewpoint>,
    entries: BTreeMap<EntryId<'a>, EntryHistory<'a>>,
    timeline: &'a Timeline<'a>,
}

impl<'a> Observations<'a> {
    pub fn of(timeline: &'a Timeline<'a>) -> Self {
        let mut all = Self { viewpoints: viewpoints(timeline), entries: BTreeMap::new(), timeline };

        // Find every entry that a request, a response or a view mentions.
        all.add_requests();
        for (call, op) in timeline.indexed_ops() {
            if op.possible() {
                all.add_response(call);
            }
        }
        let view_series = all.sort_views();
        for id in view_series.iter().flat_map(ViewSeries::entries) {
            all.entry(id);
        }

        // Revocations, member lists and views also concern entries that they do not mention, so
        // they can only be recorded now that all entries are known.
        all.add_revocations();
        all.add_member_lists();
        for entry in all.entries.values_mut() {
            for series in &view_series {
                series.add_to(entry);
            }
            entry.learn_tokens();
        }
        all
    }

    pub fn entries(&self) -> impl Iterator<Item = &EntryHistory<'a>> {
        self.entries.values()
    }

    pub fn name(&self, name: &'a str) -> Option<&EntryHistory<'a>> {
        self.entries.get(&EntryId::name(name))
    }

    /// Returns the incarnation that ran at the node throughout the span.
    pub fn viewpoint(&self, node: NodeId, span: Span) -> Option<ViewpointIndex> {
        // Search for the node's first incarnation that lasted until the end of the span. The
        // viewpoints are sorted by the position of their node in the header.
        let nodes = &self.timeline.run.header.nodes;
        let rank = |node: Option<NodeId>| nodes.iter().position(|other| Some(*other) == node);
        let wanted = (rank(Some(node)), span.to);
        let position = self
            .viewpoints
            .partition_point(|viewpoint| (rank(viewpoint.node), viewpoint.span.to) < wanted);

        let found = self.viewpoints.get(position)?;
        let covers_span = found.node == Some(node) && found.span.from <= span.from;
        if covers_span { Some(ViewpointIndex(position)) } else { None }
    }

    /// Returns the viewpoint that has responded to a request.
    pub fn viewpoint_of(&self, op: &ClientOp) -> Option<ViewpointIndex> {
        let guarantees = self.timeline.run.guarantees;
        let is_ordered =
            if op.operation.is_read() { guarantees.linearizable } else { guarantees.one_order };
        if is_ordered { Some(CLUSTER) } else { self.viewpoint(op.node?, op.span()) }
    }

    /// Sorts the timeline's grants and their deletions by entry.
    fn add_requests(&mut self) {
        let timeline = self.timeline;
        for grant in timeline.names.all_requests() {
            self.entry(EntryId::name(grant.key)).grants.push(grant.clone());
        }
        for grant in timeline.groups.all_requests() {
            self.entry(EntryId::member(grant.key, grant.owner)).grants.push(grant.clone());
        }

        // Each server learns separately that a lease is gone, which `Knowledge` accounts for.
        for end in timeline.names.all_endings().chain(timeline.groups.all_endings()) {
            let is_by_lease = timeline.ops[end.call].operation.lease().is_some();
            if !end.came_late && !is_by_lease {
                self.entry(EntryId { key: end.key, member: end.member }).ends.push(end.clone());
            }
        }
    }

    /// Records what a response shows of the entries that it mentions.
    fn add_response(&mut self, call: OpIndex) {
        match self.timeline.ops[call].operation {
            // A registration succeeds only if the name is free. A renewal can replace an existing
            // entry, so it proves no such thing.
            Operation::Register { name, owner, result: Some(result), .. } => {
                if matches!(result, RegisterResult::Granted { .. }) {
                    self.observe(EntryId::name(name), call, Shown::Nobody);
                }
                self.add_owner(EntryId::name(name), call, owner, result);
            }
            Operation::Renew { name, token, result: Some(RegisterResult::Stale), .. } => {
                self.observe(EntryId::name(name), call, Shown::Not(token));
            }
            Operation::Renew { name, owner, result: Some(result), .. } => {
                self.add_owner(EntryId::name(name), call, owner, result);
            }
            Operation::Join { group, member, result: Some(joined), .. } => {
                self.add_join(group, member, call, joined);
            }

            Operation::Unregister { name, token, result: Some(result) } => {
                self.add_deletion(EntryId::name(name), call, token.as_deref(), result);
            }
            Operation::Leave { group, member, token, result: Some(result) } => {
                self.add_deletion(EntryId::member(group, member), call, token.as_deref(), result);
            }

            Operation::Whereis { name, result: Some(found) } => {
                let shown = match &found.owner {
                    Some(owner) => Shown::holder(owner, found.token.as_deref().unwrap_or("")),
                    None => Shown::Nobody,
                };
                self.observe(EntryId::name(name), call, shown);
            }

            // This only creates the entries. `add_member_lists` adds their observations.
            Operation::Members { group, result: Some(found) } => {
                for member in &found.members {
                    self.entry(EntryId::member(group, member));
                }
            }
            _ => {}
        }
    }

    /// Records who owns the name after a registration or renewal by `requester`.
    fn add_owner(
        &mut self,
        id: EntryId<'a>,
        call: OpIndex,
        requester: &'a str,
        result: &'a RegisterResult,
    ) {
        let shown = match result {
            RegisterResult::Granted { token, .. } | RegisterResult::Held { token } => {
                Shown::holder(requester, token)
            }
            RegisterResult::Taken { owner, token } => Shown::holder(owner, token),
            RegisterResult::Stale | RegisterResult::NoLease => return,
        };
        self.observe(id, call, shown);
    }

    fn add_join(&mut self, group: &'a str, member: &'a str, call: OpIndex, joined: &'a JoinResult) {
        if joined.no_lease {
            return;
        }
        let id = EntryId::member(group, member);
        let holder = Shown::holder(member, &joined.token);

        // In Erlang's `pg`, “new” only says that the member had not joined at this node.
        if !self.timeline.run.capabilities.tokens {
            if joined.new {
                self.observe(id, call, holder);
            }
            return;
        }

        // A join under a lease can replace a membership under another lease, so it does not prove
        // that the member was absent.
        if joined.new && self.timeline.ops[call].operation.lease().is_none() {
            self.observe(id, call, Shown::Nobody);
        }
        self.observe(id, call, holder);
    }

    /// Records the state that a deletion found.
    fn add_deletion(
        &mut self,
        id: EntryId<'a>,
        call: OpIndex,
        token: Option<&'a str>,
        result: &EndResult,
    ) {
        let shown = match (result, token) {
            (EndResult::Now, None) => Shown::Somebody,
            (EndResult::Absent, _) => Shown::Nobody,
            (EndResult::Before, Some(token)) => Shown::Ended(token),
            (EndResult::Never, Some(token)) => Shown::Not(token),
            (EndResult::Now, Some(_)) | (EndResult::Before | EndResult::Never, None) => return,
        };
        self.observe(id, call, shown);
    }

    /// Records each successful revocation as a deletion in the entries that used its lease.
    fn add_revocations(&mut self) {
        let mut entries_by_lease: HashMap<&str, Vec<EntryId>> = HashMap::new();
        for (id, entry) in &self.entries {
            for lease in entry.grants.iter().filter_map(|grant| grant.lease) {
                entries_by_lease.entry(lease).or_default().push(*id);
            }
        }

        let timeline = self.timeline;
        for (call, op) in timeline.indexed_ops() {
            if let Operation::Revoke { lease, result: Some(EndResult::Now) } = op.operation
                && let Some(ids) = entries_by_lease.get(lease.as_str())
            {
                for id in ids {
                    let target = EndTarget::Lease(lease);
                    let end = GrantEnd::new(&timeline.ops, call, id.key, id.member, target);
                    self.entry(*id).ends.push(end);
                }
            }
        }
    }

    /// Records for each member list, and each member that the group ever had, whether it is listed.
    fn add_member_lists(&mut self) {
        let timeline = self.timeline;
        for (call, op) in timeline.indexed_ops() {
            let Operation::Members { group, result: Some(found) } = op.operation else { continue };
            for member in self.members_of(group) {
                let is_listed = found.members.contains(member);
                let shown = if is_listed { Shown::Holder(member, None) } else { Shown::Nobody };
                self.observe(EntryId::member(group, member), call, shown);
            }
        }
    }

    fn members_of(&self, group: &'a str) -> Vec<&'a str> {
        // The entries of a group are adjacent, and no member sorts before the empty string.
        let ids = self.entries.range(EntryId::member(group, "")..).map(|(id, _)| id);
        ids.take_while(|id| id.key == group).filter_map(|id| id.member).collect()
    }

    /// Sorts the views into one series for each node and viewpoint.
    fn sort_views(&self) -> Vec<ViewSeries<'a>> {
        let mut by_viewpoint: BTreeMap<_, Vec<&ObservedView>> = BTreeMap::new();
        for seen in &self.timeline.views {
            let viewpoint = self.viewpoint(seen.node, Span { from: seen.from, to: seen.at });
            by_viewpoint.entry((seen.node, viewpoint)).or_default().push(seen);
        }

        by_viewpoint
            .into_iter()
            .map(|((node, viewpoint), views)| ViewSeries::of(node, viewpoint, &views))
            .collect()
    }

    /// Adds an observation that consists of one response.
    fn observe(&mut self, id: EntryId<'a>, call: OpIndex, shown: Shown<'a>) {
        let op = &self.timeline.ops[call];

        // A read that can fail when peers are unreachable may have consulted those peers.
        let guarantees = self.timeline.run.guarantees;
        let is_own = !op.operation.is_read() || guarantees.one_order || guarantees.available;

        let observation = Observation {
            node: op.node.unwrap_or_default(),
            viewpoint: self.viewpoint_of(op),
            shown,
            call: Some(call),
            is_own,
            looks: Rc::from([op.span()]),
            range: 0..1,
        };
        self.entry(id).observations.push(observation);
    }

    /// Returns the history of an entry, and creates it if necessary.
    fn entry(&mut self, id: EntryId<'a>) -> &mut EntryHistory<'a> {
        self.entries.entry(id).or_insert_with(|| EntryHistory {
            key: id.key,
            member: id.member,
            ..EntryHistory::default()
        })
    }
}
