//! Collects every observation of each name and group member, together with the requests that
//! created and deleted it.
//!
//! A *observation* is a view or a response: it says what one node showed of one entry at some point
//! within a span. An observation never claims more than its response proves.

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
use crate::shared::history::{EndResult, Operation, RegisterResult};

/// The viewpoint that represents the whole cluster.
pub const CLUSTER: ViewpointIndex = ViewpointIndex(0);

/// A source of observations that must be self-consistent: either one incarnation of a node or, for
/// totally ordered responses, the whole cluster.
#[derive(Clone, Copy, Debug)]
pub struct Viewpoint {
    /// `None` for the cluster.
    pub node: Option<NodeId>,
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
    looks: Rc<[Span]>,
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

/// All that is known of a name, or of one member of a group.
#[derive(Clone, Debug, Default)]
pub struct EntryHistory<'a> {
    /// Name or group.
    pub key: &'a str,
    pub member: Option<&'a str>,
    /// Sorted by invocation. A request without a response gets its fencing token from the
    /// observations.
    pub grants: Vec<GrantRequest<'a>>,
    pub ends: Vec<GrantEnd<'a>>,
    pub observations: Vec<Observation<'a>>,
}

/// A name, or a group with a member.
type EntryId<'a> = (&'a str, Option<&'a str>);

pub struct Observations<'a> {
    /// The cluster comes first, followed by the incarnations sorted by node and then by time.
    pub viewpoints: Vec<Viewpoint>,
    entries: BTreeMap<EntryId<'a>, EntryHistory<'a>>,
    timeline: &'a Timeline<'a>,
}

impl<'a> Observations<'a> {
    pub fn of(timeline: &'a Timeline<'a>) -> Self {
        let mut all = Self { viewpoints: viewpoints(timeline), entries: BTreeMap::new(), timeline };
        all.add_requests();
        timeline.indexed_ops().for_each(|(call, _)| all.add_call(call));
        let series = all.add_views();
        // Absences from lists and views can only be recorded once all entries are known.
        all.add_lists_and_revocations();
        for entry in all.entries.values_mut() {
            series.iter().for_each(|series| series.add_to(entry));
            entry.learn_tokens();
        }
        all
    }

    pub fn entries(&self) -> impl Iterator<Item = &EntryHistory<'a>> {
        self.entries.values()
    }

    pub fn name(&self, name: &'a str) -> Option<&EntryHistory<'a>> {
        self.entries.get(&(name, None))
    }

    /// Returns the incarnation that ran at the node throughout the span.
    pub fn viewpoint(&self, node: NodeId, span: Span) -> Option<ViewpointIndex> {
        let place = |node: Option<NodeId>| {
            self.timeline.run.header.nodes.iter().position(|of| Some(*of) == node)
        };
        let wanted = (place(Some(node)), span.to);
        let at = self
            .viewpoints
            .partition_point(|viewpoint| (place(viewpoint.node), viewpoint.span.to) < wanted);
        let viewpoint = self.viewpoints.get(at)?;
        (viewpoint.node == Some(node) && viewpoint.span.from <= span.from)
            .then_some(ViewpointIndex(at))
    }

    fn entry(&mut self, (key, member): EntryId<'a>) -> &mut EntryHistory<'a> {
        self.entries.entry((key, member)).or_insert_with(|| EntryHistory {
            key,
            member,
            ..EntryHistory::default()
        })
    }

    /// Returns the viewpoint that has responded to a request.
    pub fn viewpoint_of(&self, op: &ClientOp) -> Option<ViewpointIndex> {
        let guarantees = self.timeline.run.guarantees;
        let is_ordered =
            if op.operation.is_read() { guarantees.linearizable } else { guarantees.one_order };
        if is_ordered { Some(CLUSTER) } else { self.viewpoint(op.node?, op.span()) }
    }

    fn see(&mut self, id: EntryId<'a>, call: OpIndex, shown: Shown<'a>) {
        let op = &self.timeline.ops[call];
        let guarantees = self.timeline.run.guarantees;
        // A read that can fail when peers are unreachable may have consulted those peers.
        let is_own = !op.operation.is_read() || guarantees.one_order || guarantees.available;
        let node = op.node.unwrap_or_default();
        let viewpoint = self.viewpoint_of(op);
        let looks = Rc::from([op.span()]);
        self.entry(id).observations.push(Observation {
            node,
            viewpoint,
            shown,
            call: Some(call),
            is_own,
            looks,
            range: 0..1,
        });
    }

    /// Sorts the timeline's grants and their ends by entry.
    fn add_requests(&mut self) {
        let timeline = self.timeline;
        for (index, of_group) in [(&timeline.names, false), (&timeline.groups, true)] {
            for grant in index.all_requests() {
                self.entry((grant.key, of_group.then_some(grant.owner))).grants.push(grant.clone());
            }
            // Each server learns separately that a lease is gone, which `Knowledge` accounts for.
            let is_removal = |end: &&GrantEnd| {
                !end.came_late && timeline.ops[end.call].operation.lease().is_none()
            };
            for end in index.all_endings().filter(is_removal) {
                self.entry((end.key, end.member)).ends.push(end.clone());
            }
        }
    }

    fn add_call(&mut self, call: OpIndex) {
        let op = self.timeline.ops[call];
        match op.operation {
            _ if !op.possible() => {}
            Operation::Renew { name, token, result: Some(RegisterResult::Stale), .. } => {
                self.see((name, None), call, Shown::Not(token));
            }
            Operation::Register { name, owner, result: Some(result), .. }
            | Operation::Renew { name, owner, result: Some(result), .. } => match result {
                RegisterResult::Granted { token, .. } => {
                    self.add_holder((name, None), call, holder(owner, token), true)
                }
                RegisterResult::Held { token } => {
                    self.see((name, None), call, holder(owner, token))
                }
                RegisterResult::Taken { owner, token } => {
                    self.see((name, None), call, holder(owner, token))
                }
                RegisterResult::Stale | RegisterResult::NoLease => {}
            },
            Operation::Join { group, member, result: Some(joined), .. } if !joined.no_lease => {
                let id = (group.as_str(), Some(member.as_str()));
                if self.timeline.run.capabilities.tokens {
                    self.add_holder(id, call, holder(member, &joined.token), joined.new);
                } else if joined.new {
                    // In Erlang's `pg`, “new” only says that the member had not joined here.
                    self.see(id, call, holder(member, &joined.token));
                }
            }
            Operation::Unregister { name, token, result } => {
                self.add_end((name, None), call, token.as_deref(), result.as_ref());
            }
            Operation::Leave { group, member, token, result } => {
                self.add_end((group, Some(member)), call, token.as_deref(), result.as_ref());
            }
            Operation::Whereis { name, result: Some(found) } => {
                let shown = found
                    .owner
                    .as_deref()
                    .map(|owner| holder(owner, found.token.as_deref().unwrap_or("")));
                self.see((name, None), call, shown.unwrap_or(Shown::Nobody));
            }
            Operation::Members { group, result: Some(found) } => {
                for member in &found.members {
                    self.entry((group, Some(member)));
                }
            }
            _ => {}
        }
    }

    /// Records a response that says that the client holds the entry.
    fn add_holder(&mut self, id: EntryId<'a>, call: OpIndex, holder: Shown<'a>, is_new: bool) {
        // A renewal, or a join under another lease, can replace an existing entry, so it does not
        // prove that the entry was absent.
        let operation = self.timeline.ops[call].operation;
        if is_new
            && matches!(operation, Operation::Register { .. } | Operation::Join { lease: None, .. })
        {
            self.see(id, call, Shown::Nobody);
        }
        self.see(id, call, holder);
    }

    fn add_end(
        &mut self,
        id: EntryId<'a>,
        call: OpIndex,
        token: Option<&'a str>,
        result: Option<&EndResult>,
    ) {
        match (result, token) {
            (Some(EndResult::Now), None) => self.see(id, call, Shown::Somebody),
            (Some(EndResult::Absent), _) => self.see(id, call, Shown::Nobody),
            (Some(EndResult::Before), Some(token)) => self.see(id, call, Shown::Ended(token)),
            (Some(EndResult::Never), Some(token)) => self.see(id, call, Shown::Not(token)),
            (Some(EndResult::Now | EndResult::Before | EndResult::Never) | None, _) => {}
        }
    }

    fn add_lists_and_revocations(&mut self) {
        let timeline = self.timeline;
        let mut bound: HashMap<&str, Vec<EntryId>> = HashMap::new();
        for (id, entry) in &self.entries {
            entry
                .grants
                .iter()
                .filter_map(|grant| grant.lease)
                .for_each(|lease| bound.entry(lease).or_default().push(*id));
        }
        for (call, op) in timeline.indexed_ops() {
            match op.operation {
                Operation::Members { group, result: Some(found) } => {
                    let known = self.entries.range((group.as_str(), Some(""))..).map(|(id, _)| *id);
                    let known: Vec<EntryId> = known.take_while(|id| id.0 == group).collect();
                    for id in known {
                        let member = id.1.filter(|member| found.members.contains(*member));
                        self.see(
                            id,
                            call,
                            member.map_or(Shown::Nobody, |member| Shown::Holder(member, None)),
                        );
                    }
                }
                Operation::Revoke { lease, result: Some(EndResult::Now) } => {
                    for id in bound.get(lease.as_str()).into_iter().flatten() {
                        let end =
                            GrantEnd::new(&timeline.ops, call, id.0, id.1, EndTarget::Lease(lease));
                        self.entry(*id).ends.push(end);
                    }
                }
                _ => {}
            }
        }
    }

    /// Sorts the views by viewpoint, and adds the entries that only views have.
    fn add_views(&mut self) -> Vec<ViewSeries<'a>> {
        let timeline = self.timeline;
        let mut by_viewpoint: BTreeMap<(NodeId, Option<ViewpointIndex>), Vec<&ObservedView>> =
            BTreeMap::new();
        for seen in &timeline.views {
            let viewpoint = self.viewpoint(seen.node, Span { from: seen.from, to: seen.at });
            by_viewpoint.entry((seen.node, viewpoint)).or_default().push(seen);
        }
        let series = by_viewpoint
            .into_iter()
            .map(|((node, viewpoint), views)| ViewSeries::of(node, viewpoint, &views));
        let series: Vec<ViewSeries> = series.collect();
        for id in series.iter().flat_map(|series| series.showing.keys()) {
            self.entry(*id);
        }
        series
    }
}

/// The views of one viewpoint.
struct ViewSeries<'a> {
    node: NodeId,
    viewpoint: Option<ViewpointIndex>,
    looks: Rc<[Span]>,
    /// For each entry, the ranges of views that show one holder.
    showing: HashMap<EntryId<'a>, Vec<(Range<usize>, Shown<'a>)>>,
}

impl<'a> ViewSeries<'a> {
    fn of(node: NodeId, viewpoint: Option<ViewpointIndex>, views: &[&ObservedView<'a>]) -> Self {
        let mut showing: HashMap<EntryId, Vec<(Range<usize>, Shown)>> = HashMap::new();
        for (at, seen) in views.iter().enumerate() {
            let names = seen
                .view
                .names
                .iter()
                .map(|(name, (owner, token))| ((name.as_str(), None), holder(owner, token)));
            let members = seen.view.groups.iter().flat_map(|(group, members)| {
                members.iter().map(move |member| {
                    ((group.as_str(), Some(member.as_str())), Shown::Holder(member, None))
                })
            });
            for (id, shown) in names.chain(members) {
                let ranges = showing.entry(id).or_default();
                match ranges.last_mut() {
                    Some((range, same)) if range.end == at && *same == shown => range.end += 1,
                    _ => ranges.push((at..at + 1, shown)),
                }
            }
        }
        let looks = views.iter().map(|seen| Span { from: seen.from, to: seen.at }).collect();
        Self { node, viewpoint, looks, showing }
    }

    fn add_to(&self, entry: &mut EntryHistory<'a>) {
        let id = (entry.key, entry.member);
        let mut add = |range: Range<usize>, shown| {
            let node = self.node;
            let viewpoint = self.viewpoint;
            let looks = self.looks.clone();
            if !range.is_empty() {
                entry.observations.push(Observation {
                    node,
                    viewpoint,
                    shown,
                    call: None,
                    is_own: true,
                    looks,
                    range,
                });
            }
        };
        let mut next = 0;
        for (range, shown) in self.showing.get(&id).into_iter().flatten() {
            add(next..range.start, Shown::Nobody);
            add(range.clone(), *shown);
            next = range.end;
        }
        add(next..self.looks.len(), Shown::Nobody);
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
        let those = |fits: &dyn Fn(&GrantRequest) -> bool| -> Vec<usize> {
            (0..self.grants.len()).filter(|at| fits(&self.grants[*at])).collect()
        };
        match shown {
            Shown::Somebody => those(&|_| true),
            Shown::Holder(owner, None) => those(&|grant| grant.owner == owner),
            Shown::Holder(owner, token) => {
                match those(&|grant| grant.owner == owner && grant.token == token) {
                    none if none.is_empty() => {
                        those(&|grant| grant.owner == owner && grant.token.is_none())
                    }
                    exact => exact,
                }
            }
            Shown::Nobody | Shown::Not(_) | Shown::Ended(_) => Vec::new(),
        }
    }

    /// Assigns an observed fencing token to an unacknowledged grant, if no other grant can match
    /// it.
    fn learn_tokens(&mut self) {
        if self.grants.iter().all(|grant| grant.token.is_some()) {
            return;
        }
        let mut shown: Vec<(Span, Shown)> =
            self.observations.iter().map(|seen| (seen.first(), seen.shown)).collect();
        shown.sort_by_key(|(look, _)| look.to);
        for (look, shown) in shown {
            let Shown::Holder(_, token @ Some(_)) = shown else { continue };
            let mut asked = self.candidates(shown);
            asked.retain(|at| self.grants[*at].span.from <= look.to);
            if let [only] = asked[..] {
                self.grants[only].token = token;
            }
        }
    }

    /// Names a grant in a sentence.
    pub fn describe(&self, grant: usize) -> String {
        let GrantRequest { owner, token, .. } = self.grants[grant];
        if self.member.is_some() && owner.starts_with(MESSAGE_PREFIX) {
            return owner.to_owned();
        }
        let token = token
            .filter(|token| *token != owner)
            .map(|token| format!(" (token {token})"))
            .unwrap_or_default();
        format!(
            "the {} of {owner}{token}",
            if self.member.is_some() { "membership" } else { "grant" }
        )
    }

    /// Returns a clause that says what the node showed.
    pub fn report(&self, timeline: &Timeline, seen: &Observation, look: Span) -> String {
        let server = timeline.run.server_name(seen.node);
        let at = seconds(look.to);
        match (seen.call, seen.shown, self.member) {
            (Some(call), ..) => {
                format!("{server} responded “{}” at {at}", timeline.ops[call].describe())
            }
            (None, Shown::Holder(owner, Some(token)), _) => {
                format!("{server} showed {owner} (token {token}) at {at}")
            }
            (None, Shown::Holder(owner, None), _) => format!("{server} showed {owner} at {at}"),
            (None, _, Some(member)) => format!("{server} did not show {member} at {at}"),
            (None, _, None) => format!("{server} showed no owner at {at}"),
        }
    }
}

impl Observation<'_> {
    pub fn looks(&self) -> &[Span] {
        &self.looks[self.range.clone()]
    }

    pub fn first(&self) -> Span {
        self.looks[self.range.start]
    }

    pub fn last(&self) -> Span {
        self.looks[self.range.end - 1]
    }

    /// Returns the first observation that began after the given time.
    pub fn after(&self, time: u64) -> Option<Span> {
        let looks = self.looks();
        looks.get(looks.partition_point(|look| look.from <= time)).copied()
    }

    /// Returns whether the observation is of the last view of its viewpoint.
    pub fn is_last_view(&self) -> bool {
        self.call.is_none() && self.range.end == self.looks.len()
    }
}

fn holder<'a>(owner: &'a str, token: &'a str) -> Shown<'a> {
    Shown::Holder(owner, Some(token).filter(|token| !token.is_empty()))
}

/// Returns the viewpoints of the cluster and of each node's incarnations.
fn viewpoints(timeline: &Timeline) -> Vec<Viewpoint> {
    let mut all = vec![Viewpoint { node: None, span: Span { from: 0, to: u64::MAX } }];
    for node in &timeline.run.header.nodes {
        let kills =
            timeline.faults.felt().filter(|fault| fault.kills() && fault.nodes.contains(node));
        let mut from = 0;
        for kill in kills.map(|fault| fault.felt(u64::MAX)).chain([Span::at(u64::MAX)]) {
            if from < kill.from {
                all.push(Viewpoint { node: Some(*node), span: Span { from, to: kill.from } });
            }
            from = from.max(kill.to);
        }
    }
    all
}
