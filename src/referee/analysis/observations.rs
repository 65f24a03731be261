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

use std::collections::{BTreeMap, HashMap};
use std::ops::{Index, Range};
use std::rc::Rc;

use quorate_api::NodeId;

use super::faults::Span;
use super::grants::{EndTarget, GrantEnd, GrantRequest};
use super::ops::{ClientOp, OpIndex};
use super::timeline::{ObservedView, Timeline};
use super::words::seconds;
use crate::shared::conventions::MESSAGE_PREFIX;
use crate::shared::history::{EndResult, JoinResult, Operation, RegisterResult};

/// The viewpoint that represents the whole cluster.
pub const CLUSTER: ViewpointIndex = ViewpointIndex(0);

/// A source of observations that must be consistent with each other: either one incarnation of a
/// node (one lifetime of its process) or, for totally ordered responses, the whole cluster.
#[derive(Clone, Copy, Debug)]
pub struct Viewpoint {
    /// `None` for the cluster.
    pub node: Option<NodeId>,
    /// The period in which the incarnation certainly ran.
    pub span: Span,
}

/// The position of a viewpoint in [`Observations::viewpoints`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ViewpointIndex(pub usize);

impl Index<ViewpointIndex> for Vec<Viewpoint> {
    type Output = Viewpoint;

    fn index(&self, index: ViewpointIndex) -> &Viewpoint {
        &self[index.0]
    }
}

/// State of an entry, as far as an observation tells.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shown<'a> {
    /// No owner, or not a member.
    Nobody,
    /// Owner or member, with the fencing token if the observation has one.
    Holder(&'a str, Option<&'a str>),
    /// Some holder, whom the response does not name.
    Somebody,
    /// Anything but the grant with this fencing token.
    Not(&'a str),
    /// The node knows that the grant with this fencing token has ended.
    Ended(&'a str),
}

impl<'a> Shown<'a> {
    /// Returns a holder. `token` is empty if the system has no fencing tokens.
    fn holder(owner: &'a str, token: &'a str) -> Self {
        Self::Holder(owner, if token.is_empty() { None } else { Some(token) })
    }
}

/// One response, or consecutive views from one viewpoint that all show the entry in the same state.
#[derive(Clone, Debug)]
pub struct Observation<'a> {
    pub node: NodeId,
    /// `None` if the node was being killed or restarted, so that it is unknown which incarnation
    /// responded.
    pub viewpoint: Option<ViewpointIndex>,
    pub shown: Shown<'a>,
    /// The index of the operation, or `None` if the observation consists of views.
    pub call: Option<OpIndex>,
    /// False if the response may include data from other nodes that the viewpoint does not have
    /// yet.
    pub is_own: bool,
    /// The span of the response, or the spans of all views of the viewpoint. The observations of
    /// all entries share the latter.
    looks: Rc<[Span]>,
    /// The part of `looks` that belongs to this observation. It is never empty.
    range: Range<usize>,
}

/// The position of an observation in the [`EntryHistory::observations`] of its entry.
#[derive(Clone, Copy, Debug)]
pub struct ObservationIndex(pub usize);

impl<'a> Index<ObservationIndex> for Vec<Observation<'a>> {
    type Output = Observation<'a>;

    fn index(&self, index: ObservationIndex) -> &Observation<'a> {
        &self[index.0]
    }
}

/// All that is known of a name, or of one member of a group. A *grant* is one registration or
/// membership, and other modules refer to it by its position in `grants`.
#[derive(Clone, Debug, Default)]
pub struct EntryHistory<'a> {
    /// Name or group.
    pub key: &'a str,
    pub member: Option<&'a str>,
    /// Sorted by invocation. A request without a response gets its fencing token from the
    /// observations.
    pub grants: Vec<GrantRequest<'a>>,
    /// The requests that may have deleted a grant.
    pub ends: Vec<GrantEnd<'a>>,
    pub observations: Vec<Observation<'a>>,
}

/// A name, or a group with a member.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct EntryId<'a> {
    key: &'a str,
    member: Option<&'a str>,
}

impl<'a> EntryId<'a> {
    fn name(name: &'a str) -> Self {
        Self { key: name, member: None }
    }

    fn member(group: &'a str, member: &'a str) -> Self {
        Self { key: group, member: Some(member) }
    }
}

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

/// The views of one viewpoint, in order.
struct ViewSeries<'a> {
    node: NodeId,
    viewpoint: Option<ViewpointIndex>,
    /// The span of each view.
    looks: Rc<[Span]>,
    /// The streaks of each entry, in order. The views between two streaks lack the entry.
    streaks: HashMap<EntryId<'a>, Vec<Streak<'a>>>,
}

/// Consecutive views that show the same holder of an entry.
struct Streak<'a> {
    views: Range<usize>,
    holder: Shown<'a>,
}

impl<'a> ViewSeries<'a> {
    fn of(node: NodeId, viewpoint: Option<ViewpointIndex>, views: &[&ObservedView<'a>]) -> Self {
        let looks = views.iter().map(|seen| Span { from: seen.from, to: seen.at }).collect();
        let mut series = Self { node, viewpoint, looks, streaks: HashMap::new() };

        for (position, seen) in views.iter().enumerate() {
            for (name, (owner, token)) in &seen.view.names {
                series.record(position, EntryId::name(name), Shown::holder(owner, token));
            }
            for (group, members) in &seen.view.groups {
                for member in members {
                    let holder = Shown::Holder(member, None);
                    series.record(position, EntryId::member(group, member), holder);
                }
            }
        }
        series
    }

    /// Records that the view at this position shows a holder of the entry.
    fn record(&mut self, position: usize, id: EntryId<'a>, holder: Shown<'a>) {
        let streaks = self.streaks.entry(id).or_default();
        match streaks.last_mut() {
            Some(last) if last.views.end == position && last.holder == holder => {
                last.views.end += 1;
            }
            _ => streaks.push(Streak { views: position..position + 1, holder }),
        }
    }

    /// Returns the entries that any of the views shows.
    fn entries(&self) -> impl Iterator<Item = EntryId<'a>> {
        self.streaks.keys().copied()
    }

    /// Adds an observation to the entry for each of its streaks, and for each gap around them.
    fn add_to(&self, entry: &mut EntryHistory<'a>) {
        let id = EntryId { key: entry.key, member: entry.member };
        let mut gap_start = 0;
        for streak in self.streaks.get(&id).into_iter().flatten() {
            debug_assert!(gap_start <= streak.views.start, "the streaks of an entry overlap");
            self.observe(entry, gap_start..streak.views.start, Shown::Nobody);
            self.observe(entry, streak.views.clone(), streak.holder);
            gap_start = streak.views.end;
        }
        self.observe(entry, gap_start..self.looks.len(), Shown::Nobody);
    }

    fn observe(&self, entry: &mut EntryHistory<'a>, views: Range<usize>, shown: Shown<'a>) {
        if views.is_empty() {
            return;
        }

        entry.observations.push(Observation {
            node: self.node,
            viewpoint: self.viewpoint,
            shown,
            call: None,
            is_own: true,
            looks: self.looks.clone(),
            range: views,
        });
    }
}

impl<'a> EntryHistory<'a> {
    pub fn indexed_observations(
        &self,
    ) -> impl Iterator<Item = (ObservationIndex, &Observation<'a>)> {
        self.observations.iter().enumerate().map(|(at, seen)| (ObservationIndex(at), seen))
    }

    /// Returns the grants that an observation may refer to, regardless of when they were requested.
    pub fn candidates(&self, shown: Shown) -> Vec<usize> {
        match shown {
            Shown::Somebody => (0..self.grants.len()).collect(),
            Shown::Holder(owner, None) => self.grants_where(|grant| grant.owner == owner),
            Shown::Holder(owner, token) => {
                let exact = self.grants_where(|grant| grant.owner == owner && grant.token == token);
                if !exact.is_empty() {
                    return exact;
                }

                // No grant is known to have this fencing token, so any grant without one may have
                // it.
                self.grants_where(|grant| grant.owner == owner && grant.token.is_none())
            }
            Shown::Nobody | Shown::Not(_) | Shown::Ended(_) => Vec::new(),
        }
    }

    fn grants_where(&self, fits: impl Fn(&GrantRequest) -> bool) -> Vec<usize> {
        (0..self.grants.len()).filter(|grant| fits(&self.grants[*grant])).collect()
    }

    /// Assigns an observed fencing token to an unacknowledged grant, if no other grant can match
    /// it.
    fn learn_tokens(&mut self) {
        if self.grants.iter().all(|grant| grant.token.is_some()) {
            return;
        }

        // Go forwards in time, because each assignment leaves fewer candidates for later tokens.
        let mut first_looks: Vec<(Span, Shown)> =
            self.observations.iter().map(|seen| (seen.first(), seen.shown)).collect();
        first_looks.sort_by_key(|(look, _)| look.to);

        for (look, shown) in first_looks {
            let Shown::Holder(_, Some(token)) = shown else { continue };
            let mut requested = self.candidates(shown);
            requested.retain(|grant| self.grants[*grant].span.from <= look.to);
            if let [only] = requested[..] {
                self.grants[only].token = Some(token);
            }
        }
    }

    /// Names a grant in a sentence: `the grant of alice (token 7)`.
    pub fn describe(&self, grant: usize) -> String {
        let GrantRequest { owner, token, .. } = self.grants[grant];

        // In the broadcast workload, a member is a message.
        if self.member.is_some() && owner.starts_with(MESSAGE_PREFIX) {
            return owner.to_owned();
        }

        let noun = if self.member.is_some() { "membership" } else { "grant" };
        match token {
            Some(token) if token != owner => format!("the {noun} of {owner} (token {token})"),
            _ => format!("the {noun} of {owner}"),
        }
    }

    /// Returns a clause that says what the node showed.
    pub fn report(&self, timeline: &Timeline, seen: &Observation, look: Span) -> String {
        let server = timeline.run.server_name(seen.node);
        let at = seconds(look.to);
        if let Some(call) = seen.call {
            return format!("{server} responded “{}” at {at}", timeline.ops[call].describe());
        }

        match (seen.shown, self.member) {
            (Shown::Holder(owner, Some(token)), _) => {
                format!("{server} showed {owner} (token {token}) at {at}")
            }
            (Shown::Holder(owner, None), _) => format!("{server} showed {owner} at {at}"),
            (_, Some(member)) => format!("{server} did not show {member} at {at}"),
            (_, None) => format!("{server} showed no owner at {at}"),
        }
    }
}

impl Observation<'_> {
    /// Returns the span of the response, or of each view, in order.
    pub fn looks(&self) -> &[Span] {
        &self.looks[self.range.clone()]
    }

    pub fn first(&self) -> Span {
        self.looks[self.range.start]
    }

    pub fn last(&self) -> Span {
        self.looks[self.range.end - 1]
    }

    /// Returns the first look that began after the given time.
    pub fn after(&self, time: u64) -> Option<Span> {
        let looks = self.looks();
        looks.get(looks.partition_point(|look| look.from <= time)).copied()
    }

    /// Returns whether the observation is of the last view of its viewpoint.
    pub fn is_last_view(&self) -> bool {
        self.call.is_none() && self.range.end == self.looks.len()
    }
}

/// Returns the viewpoints of the cluster and of each node's incarnations.
fn viewpoints(timeline: &Timeline) -> Vec<Viewpoint> {
    let mut all = vec![Viewpoint { node: None, span: Span { from: 0, to: u64::MAX } }];
    for &node in &timeline.run.header.nodes {
        // An incarnation runs from the end of one kill to the beginning of the next.
        let mut from = 0;
        for fault in timeline.faults.felt() {
            if !fault.kills() || !fault.nodes.contains(&node) {
                continue;
            }

            let down = fault.felt(u64::MAX);
            if from < down.from {
                all.push(Viewpoint { node: Some(node), span: Span { from, to: down.from } });
            }
            from = from.max(down.to);
        }

        // The node has a last incarnation unless a kill was never healed.
        if from < u64::MAX {
            all.push(Viewpoint { node: Some(node), span: Span { from, to: u64::MAX } });
        }
    }
    all
}
