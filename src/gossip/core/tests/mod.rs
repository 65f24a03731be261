//! Lends the core's private parts to the injected bugs and to the simulation's observer.

use quorate_api::NodeId;
#[cfg(feature = "injected-bugs")]
use quorate_api::{Query, QueryResult, Reply};

use super::Core;
use crate::clock::Now;
#[cfg(feature = "injected-bugs")]
use crate::effects::Effect;
#[cfg(feature = "injected-bugs")]
use crate::insight::{ContactsInsight, Leftovers, Observation, StepInsight};
use crate::message::Message;
use crate::sync::SyncHandler;

/// Lets the injected bugs change the core's state.
pub(super) fn damage_state(core: &mut Core, now: Now) {
    let Core { replica, contacts, exchange, conflicts, bugs, .. } = core;
    bugs.damage_state(SyncHandler { replica, contacts, exchange, now }, conflicts);
}

/// Returns a message as the injected bugs have changed it, or `None` if they have dropped it.
pub(super) fn damage(
    core: &mut Core,
    from: NodeId,
    via: Option<NodeId>,
    mut message: Message,
    now: Now,
) -> Option<Message> {
    let Core { replica, contacts, exchange, bugs, .. } = core;
    let sync = SyncHandler { replica, contacts, exchange, now };
    bugs.damage_message(from, via, &mut message, sync).then_some(message)
}

#[cfg(feature = "injected-bugs")]
/// Returns what the observer needs to know about a core that has just started.
pub(super) fn launched(core: &Core) -> Observation<'static> {
    let contacts = ContactsInsight::capture(&core.contacts);
    Observation::Launched { contacts, is_serving: core.is_serving() }
}

#[cfg(feature = "injected-bugs")]
/// Returns what the observer needs to know about a step that has just ended.
pub(super) fn stepped<'a>(core: &'a Core, now: Now, effects: &'a [Effect]) -> Observation<'a> {
    Observation::Stepped(StepInsight {
        effects,
        learners: &core.contacts.learners,
        is_open_to_clients: core.is_open_to_clients,
        is_sure: core.contacts.certainty.is_sure(now),
        is_merging: core.exchange.is_merging(),
    })
}

/// Returns what a core keeps only while it has work to do.
#[cfg(feature = "injected-bugs")]
pub fn leftovers(core: &Core) -> Leftovers {
    Leftovers::find(&core.replica, &core.contacts, &core.exchange, &core.conflicts)
}

/// Reports a query of a view, so that the observer can compare it with the core.
#[cfg(feature = "injected-bugs")]
pub fn report_query(core: &Core, query: &Query, include_hidden: bool, result: &QueryResult) {
    observe!(core.replica, Queried { query, include_hidden, result });
}

/// Reports the reply of a view, so that the observer can compare it with the core.
#[cfg(feature = "injected-bugs")]
pub fn report_reply<T>(core: &Core, reply: &Reply<T>, now: Now) {
    observe!(core.replica, Revision(&reply.revision));
    observe!(core.replica, Provenance(&reply.provenance, now));
}
