//! Helpers that select and edit entries, for the mutation tests of guarantees about server state.
//!
//! A mutation (see `mutations.rs`) picks a target in `real`, the timeline of a recorded run, and
//! then changes the copy of the history in an [`Edit`]. Most targets are *grants*: one registration
//! or membership, from its creation to its deletion. Most edits change *views*: the snapshots of
//! one node's state that the referee takes throughout a run. For example, this mutation makes node
//! 1 appear never to have had a name:
//!
//! ```text
//! let grant = pick_lasting_grant(real, edit)?;
//! hide_name(edit, grant.key, &[1], ALWAYS)
//! ```
//!
//! A mutation must return the name or group that it affected, or `None` if the history has no
//! suitable target. The edits of views return that key, so that a mutation can end with them.
//!
//! Targets are selected from the timeline alone, never with the inferences of
//! `analysis::knowledge`, because a bug in those inferences could otherwise hide the targets that
//! would expose it.

use quorate_api::NodeId;

use super::mutations::{ADDED_OP_NS, Edit, SECOND};
use crate::analysis::faults::Span;
use crate::analysis::grants::{AckedGrant, GrantIndex};
use crate::analysis::ops::ClientOp;
use crate::analysis::timeline::{ObservedView, Timeline};
use crate::shared::history::{
    Conflict, EndResult, EventKind, KeepAliveResult, Operation, Process, RegisterResult, View,
    WhereisResult,
};

/// A span that covers every run.
pub const ALWAYS: Span = Span { from: 0, to: u64::MAX };

/// Returns the nodes that no fault ever killed or paused.
pub fn never_killed<'t>(real: &'t Timeline<'t>) -> impl Iterator<Item = NodeId> + Clone {
    real.run.header.nodes.iter().copied().filter(|node| !real.faults.stopped_within(*node, ALWAYS))
}

pub fn shows_name(view: &View, grant: &AckedGrant) -> bool {
    view.names.get(grant.key).is_some_and(|(_, token)| token == grant.token)
}

pub fn shows_member(view: &View, grant: &AckedGrant) -> bool {
    view.groups.get(grant.key).is_some_and(|members| members.contains(grant.owner))
}

/// Returns whether no other request, even one without a response, can have been granted the name.
pub fn is_only_grant(real: &Timeline, grant: &AckedGrant) -> bool {
    real.names.of(grant.key).len() == 1 && real.names.indeterminate(grant.key).next().is_none()
}

/// Returns whether no other request had the same key and owner. Member lists have no fencing
/// tokens, so they cannot distinguish two joins.
pub fn is_only_of_its_owner(grants: &GrantIndex, grant: &AckedGrant) -> bool {
    grants.of(grant.key).iter().filter(|other| other.owner == grant.owner).count() == 1
        && grants.indeterminate(grant.key).all(|other| other.owner != grant.owner)
}

/// Returns the grants of names that have no reason to disappear: they have no lease, no request can
/// have deleted them, their node was never killed, and the last view shows them.
pub fn lasting_grants<'t>(real: &'t Timeline<'t>) -> impl Iterator<Item = &'t AckedGrant<'t>> {
    unleased_grants(real).filter(|grant| {
        real.names.may_end_at(grant).is_none()
            && never_killed(real).any(|node| grant.node == Some(node))
            && real.views.last().is_some_and(|last| shows_name(last.view, grant))
    })
}

/// Returns the grants of names that have no lease. A grant that is not `fresh` is left out: it was
/// created by an earlier request, whose response was lost, so its time is unknown.
fn unleased_grants<'t>(real: &'t Timeline<'t>) -> impl Iterator<Item = &'t AckedGrant<'t>> {
    real.names.all().filter(|grant| grant.fresh && grant.lease.is_none())
}

pub fn pick_lasting_grant<'t>(
    real: &'t Timeline<'t>,
    edit: &mut Edit,
) -> Option<&'t AckedGrant<'t>> {
    edit.pick(lasting_grants(real))
}

/// A lasting grant, and a later partition that cuts the granting node off from a peer.
pub struct PartitionedGrant<'t> {
    pub grant: &'t AckedGrant<'t>,
    pub partition: Span,
    /// The node that granted the name.
    pub home: NodeId,
    pub peer: NodeId,
}

pub fn pick_partitioned_grant<'t>(
    real: &'t Timeline<'t>,
    edit: &mut Edit,
) -> Option<PartitionedGrant<'t>> {
    let mut blocked_links = Vec::new();
    for fault in &real.faults.all {
        let Some(partition) = fault.in_force(real.run_end()) else { continue };
        blocked_links.extend(fault.partition.iter().map(|link| (partition, *link)));
    }

    let candidates = blocked_links.into_iter().flat_map(|(partition, (home, peer))| {
        let granted_before = lasting_grants(real).filter(move |grant| {
            grant.acked < partition.from && grant.node == Some(home) && is_only_grant(real, grant)
        });
        granted_before.map(move |grant| PartitionedGrant { grant, partition, home, peer })
    });
    edit.pick(candidates)
}

/// A grant without a lease that a client has deleted by its fencing token.
pub struct DeletedGrant<'t> {
    pub grant: &'t AckedGrant<'t>,
    /// The node that acknowledged the deletion. It is never killed, and so cannot forget it.
    pub node: NodeId,
    /// The time of the acknowledgement.
    pub at: u64,
}

pub fn deleted_grants<'t>(real: &'t Timeline<'t>) -> impl Iterator<Item = DeletedGrant<'t>> {
    unleased_grants(real).filter_map(move |grant| {
        // A request that came late found the grant already deleted.
        let deletion = real.names.ended_by(grant).next()?;
        if deletion.came_late || !never_killed(real).any(|node| node == deletion.node) {
            return None;
        }
        Some(DeletedGrant { grant, node: deletion.node, at: deletion.acked? })
    })
}

pub fn pick_deleted_grant<'t>(real: &'t Timeline<'t>, edit: &mut Edit) -> Option<DeletedGrant<'t>> {
    edit.pick(deleted_grants(real))
}

/// Picks a grant that its node had shown before it deleted the grant. The run goes on for long
/// enough afterwards that a mutation can bring the grant back.
pub fn pick_shown_and_deleted_grant<'t>(
    real: &'t Timeline<'t>,
    edit: &mut Edit,
) -> Option<DeletedGrant<'t>> {
    let last_view_at = real.views.last()?.from;
    edit.pick(deleted_grants(real).filter(|&DeletedGrant { grant, node, at }| {
        let mut views = real.views_from(grant.acked).filter(|seen| seen.node == node);
        let was_shown = views.any(|seen| seen.at < at && shows_name(seen.view, grant));
        was_shown && at + 3 * SECOND < last_view_at
    }))
}

/// Returns the last view of the first node that is killed, and its first view after the restart.
pub fn views_around_restart<'t>(
    real: &'t Timeline<'t>,
) -> Option<(&'t ObservedView<'t>, &'t ObservedView<'t>)> {
    let kill = real.faults.felt().find(|fault| fault.kills())?;
    let node = *kill.nodes.first()?;
    let down = kill.felt(real.run_end());

    let before = real.views.iter().rfind(|seen| seen.node == node && seen.at < down.from)?;
    let after = real.views_from(down.to).find(|seen| seen.node == node)?;
    Some((before, after))
}

/// Returns the keep-alives that report a lost conflict, each with the first such record.
pub fn notices<'t>(
    real: &'t Timeline<'t>,
) -> impl Iterator<Item = (&'t ClientOp<'t>, &'t Conflict)> {
    real.ops.iter().filter_map(|op| match op.operation {
        Operation::KeepAlive { result: Some(KeepAliveResult::Alive { lost, .. }), .. } => {
            Some((op, lost.first()?))
        }
        _ => None,
    })
}

/// Adds a request for a view at the given time, and its response a microsecond later.
pub fn add_view(edit: &mut Edit, at: u64, view: View) {
    let node = Some(view.node);

    let invocation = edit.add(at, Process::Observer, node, Operation::View(view.clone()));
    invocation.kind = EventKind::Invoke;
    let invocation_index = invocation.index;

    let response = edit.add(at + ADDED_OP_NS, Process::Observer, node, Operation::View(view));
    response.end_of = Some(invocation_index);
}

/// Repeats each node's last view twice a second for twelve seconds, as if the referee were waiting
/// for the nodes to converge.
pub fn prolong_views(real: &Timeline, edit: &mut Edit) {
    for node in &real.run.header.nodes {
        let Some(last) = real.views.iter().rfind(|seen| seen.node == *node) else { continue };
        for half_seconds in 1..=24 {
            add_view(edit, real.run_end() + half_seconds * SECOND / 2, last.view.clone());
        }
    }
}

/// Takes the name out of the nodes' views within the span.
pub fn hide_name(edit: &mut Edit, name: &str, nodes: &[NodeId], span: Span) -> Option<String> {
    for view in edit.views(span).filter(|view| nodes.contains(&view.node)) {
        view.names.remove(name);
    }
    Some(name.into())
}

/// Puts the grant of a name into the nodes' views within the span.
pub fn show_name(
    edit: &mut Edit,
    grant: &AckedGrant,
    nodes: &[NodeId],
    span: Span,
) -> Option<String> {
    for view in edit.views(span).filter(|view| nodes.contains(&view.node)) {
        view.names.insert(grant.key.into(), (grant.owner.into(), grant.token.into()));
    }
    Some(grant.key.into())
}

/// Takes a membership out of the nodes' views within the span.
pub fn hide_member(
    edit: &mut Edit,
    grant: &AckedGrant,
    nodes: &[NodeId],
    span: Span,
) -> Option<String> {
    for view in edit.views(span).filter(|view| nodes.contains(&view.node)) {
        view.groups.entry(grant.key.into()).or_default().remove(grant.owner);
    }
    Some(grant.key.into())
}

/// Puts a membership into the nodes' views within the span.
pub fn show_member(
    edit: &mut Edit,
    grant: &AckedGrant,
    nodes: &[NodeId],
    span: Span,
) -> Option<String> {
    for view in edit.views(span).filter(|view| nodes.contains(&view.node)) {
        view.groups.entry(grant.key.into()).or_default().insert(grant.owner.into());
    }
    Some(grant.key.into())
}

/// Returns a completed registration without a lease, for [`Edit::call`].
pub fn register(name: &str, owner: &str, result: RegisterResult) -> Operation {
    Operation::Register {
        name: name.into(),
        owner: owner.into(),
        lease: None,
        result: Some(result),
    }
}

pub fn unregister(name: &str, token: Option<&str>, result: EndResult) -> Operation {
    Operation::Unregister {
        name: name.into(),
        token: token.map(str::to_owned),
        result: Some(result),
    }
}

/// Returns a lookup that finds this grant, or no owner.
pub fn whereis(name: &str, found: Option<&AckedGrant>) -> Operation {
    let owner = found.map(|grant| grant.owner.to_owned());
    let token = found.map(|grant| grant.token.to_owned());
    Operation::Whereis { name: name.into(), result: Some(WhereisResult { owner, token }) }
}
