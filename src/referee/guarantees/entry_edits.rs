//! Helpers that select and edit entries, for the mutation tests of guarantees about server state.
//!
//! A mutation selects a target in `real`, the timeline of a recorded run, and then changes the copy
//! of the history in an [`Edit`]. Most targets are *grants*: one registration or membership, from
//! its creation to its deletion. Most edits change *views*: the snapshots of one node's state that
//! the referee takes throughout a run. For example, [`stays`] chooses a name that is never deleted,
//! and [`hide_name`] then makes a node appear to have lost it.
//!
//! Targets are selected from the operations and views alone, never with the analysis under test,
//! because a bug in that analysis could otherwise hide the targets that would expose it.
//!
//! The selectors come first, then the edits, and last the constructors of operations. An edit
//! returns the affected key as an `Option`, so that a mutation can end with it.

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
pub fn staying<'t>(real: &'t Timeline<'t>) -> impl Iterator<Item = &'t AckedGrant<'t>> {
    real.names.all().filter(|grant| {
        grant.fresh
            && grant.lease.is_none()
            && real.names.may_end_at(grant).is_none()
            && never_killed(real).any(|node| grant.node == Some(node))
            && real.views.last().is_some_and(|last| shows_name(last.view, grant))
    })
}

/// Chooses one of the [`staying`] grants.
pub fn stays<'t>(real: &'t Timeline<'t>, edit: &mut Edit) -> Option<&'t AckedGrant<'t>> {
    edit.pick(staying(real))
}

/// Chooses a name that is never deleted, a partition after its grant, and two nodes on opposite
/// sides. The first node is the one that granted the name.
pub fn kept_in_partition<'t>(
    real: &'t Timeline<'t>,
    edit: &mut Edit,
) -> Option<(&'t AckedGrant<'t>, Span, (NodeId, NodeId))> {
    let blocked_links = real.faults.all.iter().filter_map(|fault| {
        let partition = fault.in_force(real.run_end())?;
        Some(fault.partition.iter().map(move |link| (partition, *link)))
    });

    let candidates = blocked_links.flatten().flat_map(|(partition, link)| {
        let (home, _) = link;
        let granted_before = staying(real).filter(move |grant| {
            grant.acked < partition.from && grant.node == Some(home) && is_only_grant(real, grant)
        });
        granted_before.map(move |grant| (grant, partition, link))
    });
    edit.pick(candidates)
}

/// Returns the grants that were deleted by fencing token at a node that is never killed, each with
/// that node and the time of its response.
pub fn endings<'t>(
    real: &'t Timeline<'t>,
) -> impl Iterator<Item = (&'t AckedGrant<'t>, NodeId, u64)> {
    let unleased = real.names.all().filter(|grant| grant.fresh && grant.lease.is_none());
    unleased.filter_map(move |grant| {
        // A request that came late found the grant already deleted.
        let end = real.names.ended_by(grant).next()?;
        if end.came_late || !never_killed(real).any(|node| node == end.node) {
            return None;
        }
        Some((grant, end.node, end.acked?))
    })
}

/// Chooses one of the [`endings`].
pub fn ended<'t>(
    real: &'t Timeline<'t>,
    edit: &mut Edit,
) -> Option<(&'t AckedGrant<'t>, NodeId, u64)> {
    edit.pick(endings(real))
}

/// Like [`ended`], but chooses only among grants that the node has shown, and that were deleted
/// well before the last view.
pub fn ended_after_it_was_shown<'t>(
    real: &'t Timeline<'t>,
    edit: &mut Edit,
) -> Option<(&'t AckedGrant<'t>, NodeId, u64)> {
    let last_view_at = real.views.last()?.from;
    edit.pick(endings(real).filter(|(grant, node, deleted_at)| {
        let was_shown = real.views_from(grant.acked).any(|seen| {
            seen.node == *node && seen.at < *deleted_at && shows_name(seen.view, grant)
        });
        was_shown && deleted_at + 3 * SECOND < last_view_at
    }))
}

/// Returns the last view of a node before it is killed, and its first view after that.
pub fn around_restart<'t>(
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

/// Adds a view that takes a microsecond.
pub fn observe(edit: &mut Edit, at: u64, view: View) {
    let node = Some(view.node);

    let invocation = edit.add(at, Process::Observer, node, Operation::View(view.clone()));
    invocation.kind = EventKind::Invoke;
    let invocation_index = invocation.index;

    let response = edit.add(at + ADDED_OP_NS, Process::Observer, node, Operation::View(view));
    response.end_of = Some(invocation_index);
}

/// Repeats each node's last view twice a second for twelve seconds, as if the referee were waiting
/// for the nodes to converge.
pub fn watch_longer(real: &Timeline, edit: &mut Edit) {
    for node in &real.run.header.nodes {
        let Some(last) = real.views.iter().rfind(|seen| seen.node == *node) else { continue };
        for half_seconds in 1..=24 {
            observe(edit, real.run_end() + half_seconds * SECOND / 2, last.view.clone());
        }
    }
}

/// Takes the name out of the nodes' views within the span, and returns it.
pub fn hide_name(edit: &mut Edit, name: &str, nodes: &[NodeId], span: Span) -> Option<String> {
    for view in edit.views(span).filter(|view| nodes.contains(&view.node)) {
        view.names.remove(name);
    }
    Some(name.into())
}

/// Puts the grant into the nodes' views within the span, and returns its name.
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

/// Puts the member into the nodes' views within the span or takes it out, and returns its group.
pub fn set_member(
    edit: &mut Edit,
    grant: &AckedGrant,
    is_there: bool,
    nodes: &[NodeId],
    span: Span,
) -> Option<String> {
    for view in edit.views(span).filter(|view| nodes.contains(&view.node)) {
        let members = view.groups.entry(grant.key.into()).or_default();
        members.retain(|member| member != grant.owner);
        if is_there {
            members.insert(grant.owner.to_owned());
        }
    }
    Some(grant.key.into())
}

/// Returns a registration without a lease, with its result.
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
