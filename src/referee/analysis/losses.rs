//! Finds acknowledged writes that are gone at the end of a run. The rule is the same for every
//! system, whether or not it claims durability.
//!
//! A *grant* (one registration or membership) is *lost* if nothing can have deleted it, and yet no
//! server shows it in the final state: after the last heal and the last write to its name or group.
//! A grant that at least one server still shows is not lost.

use super::grants::AckedGrant;
use super::timeline::Timeline;
use crate::shared::history::{ObjectKey, Operation};

/// Returns each name and membership that has no lease and that no request can have deleted, with
/// whether it is lost. Entries whose final state was not observed are left out.
pub fn lasting_grants<'t>(timeline: &'t Timeline) -> Vec<(&'t AckedGrant<'t>, bool)> {
    let is_permanent = |grant: &&AckedGrant| grant.fresh && grant.lease.is_none();

    let mut lasting = Vec::new();
    for grant in timeline.names.all().filter(is_permanent) {
        if let Some(is_lost) = is_name_lost(timeline, grant) {
            lasting.push((grant, is_lost));
        }
    }
    for grant in timeline.groups.all().filter(is_permanent) {
        if let Some(is_lost) = is_member_lost(timeline, grant) {
            lasting.push((grant, is_lost));
        }
    }
    lasting
}

/// Returns whether no server has the grant at the end, or `None` if it may have been deleted or if
/// no server was asked.
pub fn is_name_lost(timeline: &Timeline, grant: &AckedGrant) -> Option<bool> {
    if timeline.names.may_end_at(grant).is_some() {
        return None;
    }

    let owners = timeline.final_owners(grant.key);
    if owners.is_empty() {
        return None;
    }
    Some(owners.iter().all(|last| last.owner != Some(grant.owner)))
}

/// Like [`is_name_lost`], for a membership.
pub fn is_member_lost(timeline: &Timeline, grant: &AckedGrant) -> Option<bool> {
    if timeline.groups.may_end_at(grant).is_some() {
        return None;
    }
    let group = ObjectKey::Group(grant.key);
    let from = timeline.final_from(group)?;

    let mut was_observed = false;
    for read in timeline.last_reads(group, from) {
        was_observed = true;
        if let Operation::Members { result: Some(list), .. } = read.operation
            && list.members.contains(grant.owner)
        {
            return Some(false);
        }
    }

    // The final state begins with the last write, so only each server's last view can show a loss.
    for &node in timeline.core() {
        let views = timeline.views_from(from).filter(|seen| seen.node == node);
        let Some(last) = views.last() else { continue };
        was_observed = true;
        if last.view.groups.get(grant.key).is_some_and(|members| members.contains(grant.owner)) {
            return Some(false);
        }
    }

    if was_observed { Some(true) } else { None }
}
