//! Acknowledged writes that are gone at the end of a run. The rule is the same for every system,
//! whether or not it claims durability.

use super::grants::{AckedGrant, GrantIndex};
use super::timeline::Timeline;
use crate::shared::history::{ObjectKey, Operation};

/// Returns each name and membership that has no lease and that no request can have deleted, with
/// whether it is lost. Entries whose final state was not observed are left out.
pub fn lasting_grants<'t>(timeline: &'t Timeline) -> Vec<(&'t AckedGrant<'t>, bool)> {
    let of = |index: &'t GrantIndex<'t>, is_lost: fn(&Timeline, &AckedGrant) -> Option<bool>| {
        let permanent = index.all().filter(|grant| grant.fresh && grant.lease.is_none());
        permanent.filter_map(move |grant| Some((grant, is_lost(timeline, grant)?)))
    };
    of(&timeline.names, is_name_lost).chain(of(&timeline.groups, is_member_lost)).collect()
}

/// Returns whether no server has the grant at the end, or `None` if it may have been deleted or if
/// no server was asked.
pub fn is_name_lost(timeline: &Timeline, grant: &AckedGrant) -> Option<bool> {
    if timeline.names.may_end_at(grant).is_some() {
        return None;
    }
    let owners = timeline.final_owners(grant.key);
    owners.iter().map(|last| last.owner != Some(grant.owner)).min()
}

/// Like [`is_name_lost`], for a membership.
pub fn is_member_lost(timeline: &Timeline, grant: &AckedGrant) -> Option<bool> {
    if timeline.groups.may_end_at(grant).is_some() {
        return None;
    }
    let from = timeline.final_from(ObjectKey::Group(grant.key))?;
    let in_reads = timeline.last_reads(ObjectKey::Group(grant.key), from).map(|op| {
        matches!(
            op.operation,
            Operation::Members { result: Some(list), .. } if list.members.contains(grant.owner)
        )
    });
    // The final state begins with the last write, so only each server's last view can show a loss.
    let last_views = timeline
        .core()
        .iter()
        .filter_map(|node| timeline.views_from(from).filter(|seen| seen.node == *node).last());
    let lists = last_views.map(|seen| seen.view.groups.get(grant.key));
    let in_views =
        lists.map(|members| members.is_some_and(|members| members.contains(grant.owner)));
    in_reads.chain(in_views).map(|is_listed| !is_listed).min()
}
