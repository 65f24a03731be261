//! Helpers that select and edit entries, for the mutation tests of guarantees about server state.
//! Targets are selected from the operations and views alone, never with the analysis under test.

use quorate_api::NodeId;

use super::mutations::{Edit, SECOND};
use crate::analysis::faults::Span;
use crate::analysis::grants::{AckedGrant, GrantIndex};
use crate::analysis::ops::ClientOp;
use crate::analysis::timeline::{ObservedView, Timeline};
use crate::shared::history::{
    Conflict, EndResult, EventKind, KeepAliveResult, Operation, Process, RegisterResult, View,
    WhereisResult,
};

pub const ALWAYS: Span = Span { from: 0, to: u64::MAX };

pub fn never_killed<'t>(real: &'t Timeline<'t>) -> impl Iterator<Item = NodeId> + Clone {
    real.run.header.nodes.iter().copied().filter(|node| !real.faults.stopped_within(*node, ALWAYS))
}

pub fn shows_name(view: &View, grant: &AckedGrant) -> bool {
    view.names.get(grant.key).is_some_and(|(_, token)| token == grant.token)
}

pub fn shows_member(view: &View, grant: &AckedGrant) -> bool {
    view.groups.get(grant.key).is_some_and(|members| members.contains(grant.owner))
}

pub fn is_only_grant(real: &Timeline, grant: &AckedGrant) -> bool {
    real.names.of(grant.key).len() == 1 && real.names.indeterminate(grant.key).next().is_none()
}

/// Returns whether no other request had the same key and owner. Member lists have no fencing
/// tokens, so they cannot distinguish two joins.
pub fn is_only_of_its_owner(grants: &GrantIndex, grant: &AckedGrant) -> bool {
    grants.of(grant.key).iter().filter(|other| other.owner == grant.owner).count() == 1
        && grants.indeterminate(grant.key).all(|other| other.owner != grant.owner)
}

/// Returns the grants of names that were never deleted, and that the last view shows.
pub fn staying<'t>(real: &'t Timeline<'t>) -> impl Iterator<Item = &'t AckedGrant<'t>> {
    real.names.all().filter(|grant| {
        grant.fresh
            && grant.lease.is_none()
            && real.names.may_end_at(grant).is_none()
            && never_killed(real).any(|node| grant.node == Some(node))
            && real.views.last().is_some_and(|last| shows_name(last.view, grant))
    })
}

pub fn stays<'t>(real: &'t Timeline<'t>, edit: &mut Edit) -> Option<&'t AckedGrant<'t>> {
    edit.pick(staying(real))
}

/// Chooses a name that is never deleted, a partition after its grant, and two nodes on opposite
/// sides. The first node is the one that granted the name.
pub fn kept_in_partition<'t>(
    real: &'t Timeline<'t>,
    edit: &mut Edit,
) -> Option<(&'t AckedGrant<'t>, Span, (NodeId, NodeId))> {
    let partitions = real
        .faults
        .all
        .iter()
        .filter_map(|fault| Some((fault.in_force(real.run_end())?, &fault.partition)));
    let links = partitions.flat_map(|(span, links)| links.iter().map(move |link| (span, *link)));
    edit.pick(links.flat_map(|(partition, link)| {
        let before = staying(real)
            .filter(move |grant| grant.acked < partition.from && grant.node == Some(link.0));
        before.filter(|grant| is_only_grant(real, grant)).map(move |grant| (grant, partition, link))
    }))
}

/// Returns the grants that were deleted by fencing token at a node that is never killed, each with
/// that node and the time of its response.
pub fn endings<'t>(
    real: &'t Timeline<'t>,
) -> impl Iterator<Item = (&'t AckedGrant<'t>, NodeId, u64)> {
    real.names.all().filter(|grant| grant.fresh && grant.lease.is_none()).filter_map(move |grant| {
        let end = real.names.ended_by(grant).next().filter(|end| !end.came_late)?;
        Some((grant, never_killed(real).find(|node| end.node == *node)?, end.acked?))
    })
}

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
    let last = real.views.last()?.from;
    edit.pick(endings(real).filter(|(grant, node, at)| {
        let mut before =
            real.views_from(grant.acked).filter(|seen| seen.node == *node && seen.at < *at);
        at + 3 * SECOND < last && before.any(|seen| shows_name(seen.view, grant))
    }))
}

/// Returns the last view of a node before it is killed, and its first view after that.
pub fn around_restart<'t>(
    real: &'t Timeline<'t>,
) -> Option<(&'t ObservedView<'t>, &'t ObservedView<'t>)> {
    let kill = real.faults.felt().find(|fault| fault.kills())?;
    let node = *kill.nodes.first()?;
    let felt = kill.felt(real.run_end());
    let last = real.views.iter().rfind(|seen| seen.node == node && seen.at < felt.from)?;
    Some((last, real.views_from(felt.to).find(|seen| seen.node == node)?))
}

/// Returns the keep-alives that report a loss, with its record.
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
    let asked = edit.add(at, Process::Observer, node, Operation::View(view.clone()));
    asked.kind = EventKind::Invoke;
    let asked = asked.index;
    edit.add(at + 1_000, Process::Observer, node, Operation::View(view)).end_of = Some(asked);
}

/// Repeats each node's last view for twelve seconds, as if the referee were waiting for the nodes
/// to converge.
pub fn watch_longer(real: &Timeline, edit: &mut Edit) {
    for node in &real.run.header.nodes {
        let Some(last) = real.views.iter().rfind(|seen| seen.node == *node) else { continue };
        for at in (1..=24).map(|nth| real.run_end() + nth * SECOND / 2) {
            observe(edit, at, last.view.clone());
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
        members.extend(is_there.then(|| grant.owner.to_owned()));
    }
    Some(grant.key.into())
}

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

pub fn whereis(name: &str, found: Option<&AckedGrant>) -> Operation {
    let (owner, token) =
        found.map(|grant| (grant.owner.to_owned(), grant.token.to_owned())).unzip();
    Operation::Whereis { name: name.into(), result: Some(WhereisResult { owner, token }) }
}
