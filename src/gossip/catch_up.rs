//! Decides which commands wait until this node has caught up with its peers (protocol A17).
//!
//! A client's command can reach a node before the operation that its previous command has created
//! at another node. The command would then act on an entry that is out of date:
//!
//! ```text
//! node 1                                   node 2
//! leave: removes the grant g ──┐
//!                              │           join: finds g, and only changes its metadata
//!                              └─────────▶ removes g, so that the join is lost
//! ```
//!
//! The core only makes the decision. Its runtime catches up in the same way as for a quorum read.

use quorate_api::{Action, Condition, Holder};

use crate::core::Core;
use crate::reservations::Inquiry;

/// Returns whether a command has to wait until this node has applied what its reachable peers
/// have. Ask in the step that would execute the command, because an entry can arrive in any
/// step, and its removal only in a later one.
pub fn must_catch_up(core: &Core, action: &Action) -> bool {
    let grants = &core.map().grants;
    let leases = core.lease_view();

    match action {
        // A first join creates a new grant, which no earlier removal can name.
        Action::Join { group, member, .. } => {
            let slot = grants.groups().get(group).and_then(|group| group.slots.get(member));
            slot.is_some_and(|slot| slot.shown(&grants.visibility).is_some())
        }

        Action::Register { name, owner, condition, .. } => {
            let shown = grants.names().get(name).and_then(|slot| slot.shown(&grants.visibility));
            let is_own = shown.is_some_and(|shown| {
                matches!(&shown.grant.holder, Holder::Owner(_, current) if current == owner)
            });
            match condition {
                // The arbiter decides between different owners (protocol A16).
                Condition::Free | Condition::Absent => is_own,
                Condition::Takeover => shown.is_some(),
                Condition::Token(_) | Condition::Unchanged(_) | Condition::Present => true,
            }
        }

        // A delete with a fencing token also removes a grant that arrives later.
        Action::Unregister { token, .. } | Action::Leave { token, .. } => token.is_none(),

        // The request looks like a retry, but the lease may have been revoked.
        Action::CreateLease { lease, .. } => {
            lease.as_ref().is_some_and(|lease| leases.rejection(lease).is_none())
        }
        Action::RevokeLease { lease, .. } => !leases.is_decided(lease),
    }
}

/// Returns how long commands with this timeout may wait to catch up. After that time, they are
/// executed anyway, because availability comes first.
pub fn catch_up_ms_max(core: &Core, actions: &[Action], timeout_ms: u64) -> u64 {
    let leases = actions.iter().filter_map(Action::lease_bound_to);
    let limits_ms = leases.filter_map(|lease| core.lease_view().wait_ms_max(lease));
    limits_ms.fold(Inquiry::wait_ms(core.contacts(), timeout_ms), u64::min)
}
