//! A node applies each operation once and in order, and its tables are always those that the
//! history gives for its version vector (protocol "Replication", "State transfer", T5, M3).

use anyhow::{Result, ensure};
use quorate_api::{NodeId, Revision};
use quorate_gossip::insight::{Observation, Operation};
use quorate_gossip::{Message, OpId, RevisionParts};

use super::history::{Item, removed_by};
use super::{Check, Context};

/// The period of the complete comparison, which finds changes that no operation has asked for.
const COMPARE_ALL_PERIOD_MS: u64 = 10_000;
/// The bits of a timestamp that count within one millisecond.
const COUNTER_BITS: u32 = 16;
/// The revision that replaces a version vector of more than 2 KiB begins with this.
const UNREACHABLE_REVISION: &str = "0.0.0";

#[derive(Default)]
pub struct Replication {
    latest_hlc: u64,
    compared_ms: u64,
    /// The last of the operations that have arrived in this step and that follow without a gap.
    arrived: Option<OpId>,
    /// True if this step has received a push from a peer that is down.
    has_push_to_ignore: bool,
    checked_revision: Option<Revision>,
}

impl Check for Replication {
    fn observe(&mut self, at: &Context, observation: &Observation) -> Result<()> {
        match observation {
            Observation::Created(operation) => self.check_timestamp(at, operation),
            Observation::Applied(operation) => self.check_applied(at, operation),
            Observation::Received(from, Message::Push { operations }) => {
                self.expect_push(at, *from, operations);
                Ok(())
            }
            Observation::Stepped(step) => self.check_step(at, step.is_merging),
            Observation::Revision(revision) => self.check_revision(at, revision),
            _ => Ok(()),
        }
    }

    fn observe_sent(&mut self, at: &Context, to: NodeId, message: &Message) -> Result<()> {
        let own = at.table.version();
        let is_truthful = match message {
            Message::Confirmed { last } => own.covers(*last),
            Message::Applied { version, .. } => own.covers_all(version),
            _ => true,
        };
        ensure!(is_truthful, "has {own:?}, but tells node {to} {message:?} (protocol A8)");
        Ok(())
    }
}

impl Replication {
    fn check_timestamp(&self, at: &Context, operation: &Operation) -> Result<()> {
        let hlc = operation.stamp().hlc;
        ensure!(
            hlc > self.latest_hlc && hlc >> COUNTER_BITS >= at.node.wall_ms,
            "stamps {operation:?} before its wall clock, or before a timestamp that it has seen \
             (protocol \"Replication\")"
        );
        Ok(())
    }

    fn expect_push(&mut self, at: &Context, from: NodeId, operations: &[Operation]) {
        let (Some(first), Some(last)) = (operations.first(), operations.last()) else { return };
        let is_member = at.node.members().any(|peer| peer.node == from);
        self.has_push_to_ignore = is_member && !at.node.reaches(from);

        let first = first.id();
        let follows = first.number <= at.table.version().get(first.incarnation) + 1;
        if follows && !self.has_push_to_ignore && !at.node.is_merging {
            self.arrived = Some(last.id());
        }
    }

    fn check_applied(&mut self, at: &Context, operation: &Operation) -> Result<()> {
        let id = operation.id();
        self.latest_hlc = self.latest_hlc.max(operation.stamp().hlc);
        ensure!(
            !self.has_push_to_ignore || id.incarnation == at.node.me,
            "applies {id} from the push of a peer that is down (protocol A1)"
        );
        if at.node.is_merging {
            return Ok(());
        }
        ensure!(
            id.number == at.node.version.get(id.incarnation) + 1,
            "applies {id} twice or out of order (protocol \"Replication\")"
        );

        let mut mentioned = removed_by(operation);
        mentioned.extend(operation.timers().iter().map(|timer| timer.id));
        mentioned.push(match operation {
            Operation::SetMeta { grant, .. } => *grant,
            Operation::RemoveUnseen { grant, .. } => grant.id,
            _ => id,
        });
        for id in mentioned {
            if let Some(item) = at.history.items.get(&id) {
                compare(at, id, item)?;
            }
        }
        Ok(())
    }

    fn check_step(&mut self, at: &Context, is_merging: bool) -> Result<()> {
        self.has_push_to_ignore = false;
        if let Some(id) = self.arrived.take() {
            let is_applied = at.table.version().covers(id);
            ensure!(is_applied, "has dropped {id}, which a peer has pushed (protocol M3)");
        }

        let is_due = at.node.now_ms >= self.compared_ms + COMPARE_ALL_PERIOD_MS;
        if !is_merging && (at.node.is_merging || is_due) {
            self.compared_ms = at.node.now_ms;
            for (id, item) in &at.history.items {
                compare(at, *id, item)?;
            }
        }
        Ok(())
    }

    fn check_revision(&mut self, at: &Context, revision: &Revision) -> Result<()> {
        let is_known = self.checked_revision.as_ref() == Some(revision);
        if is_known || revision.to_string().starts_with(UNREACHABLE_REVISION) {
            return Ok(());
        }
        self.checked_revision = Some(revision.clone());

        let RevisionParts { applied, position } = RevisionParts::of(revision);
        let applied = at.history.expand(applied.unwrap_or_default());
        let own = at.table.version();
        ensure!(
            applied.covers_all(own) && own.covers_all(&applied),
            "has {own:?}, but its revision stands for {applied:?} (protocol A14)"
        );
        ensure!(
            position.is_none() == at.table.has_pending_events(),
            "gives the revision {revision}, which must have a position unless events lag behind \
             (protocol A10)"
        );
        Ok(())
    }
}

/// Compares one grant or timer in the tables with the history.
fn compare(at: &Context, id: OpId, item: &Item) -> Result<()> {
    let version = at.table.version();
    let should_exist = item.exists_at(version);
    if item.is_timer() {
        let exists = at.table.timer(id).is_some();
        ensure!(
            exists == should_exist,
            "{} the timer {id} at {version:?} (protocol \"Replication\")",
            if exists { "wrongly has" } else { "lacks" }
        );
        return Ok(());
    }

    let expected = if should_exist { item.last_change_at(version) } else { None };
    let actual = at.table.grant(id).map(|held| held.changed());
    ensure!(
        actual == expected,
        "has the grant {id} as of {actual:?} instead of {expected:?} at {version:?} (protocol \
         \"Replication\")"
    );
    Ok(())
}
