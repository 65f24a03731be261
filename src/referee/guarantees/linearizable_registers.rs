//! Each key of Maelstrom's `lin-kv` workload is a linearizable compare-and-set register: each read,
//! write and `cas` appears to take effect at one instant between its invocation and its response.
//!
//! For example, this history is a violation, because the read must come after the second write:
//!
//! ```text
//! 1.0 s   a write of 3 to the key x is acknowledged
//! 1.1 s   a write of 4 to x is sent and acknowledged
//! 1.2 s   a read of x is sent, and returns 3
//! ```
//!
//! Each key is checked separately, with the same search as a name ([`check_keys`]). A correct
//! system is not accused, because the search reports a violation only if no order of the requests
//! explains the responses. A request without a response may take effect late, or never.

use super::linearizable_names::check_keys;
use super::{Guarantee, GuaranteeId, GuaranteeResult};
use crate::analysis::linearizable::Scope;
use crate::analysis::ops::OpIndex;
use crate::analysis::timeline::Timeline;
use crate::shared::history::Operation;
use crate::shared::registers::ReadResult;

pub const GUARANTEE: Guarantee = Guarantee {
    id: GuaranteeId::LinearizableRegisters,
    title: "Read, write and cas are linearizable",
    rule: "A single compare-and-set register for each key, which handles one request at a time, \
        could have given every response.",
    case: ("key", "keys"),
    applies: |run| run.capabilities.registers,
    guaranteed: |guarantees| guarantees.linearizable,
    check,
};

fn check(timeline: &Timeline) -> GuaranteeResult {
    let mut result = check_keys(timeline, Scope::Registers);

    // The proof may not need the write of the impossible value, but a person who reads the report
    // does.
    for violation in &mut result.violations {
        if let Some(culprit) = violation.culprit
            && let Some(source) = source_of_value(timeline, culprit)
            && !violation.calls.contains(&source)
        {
            violation.calls.push(source);
            violation.span.from = violation.span.from.min(timeline.ops[source].invoked);
        }
    }
    result
}

/// Finds the first request that tried to write the value that `call` read or compared with.
fn source_of_value(timeline: &Timeline, call: OpIndex) -> Option<OpIndex> {
    let reader = &timeline.ops[call];
    let seen = match reader.operation {
        Operation::Read { result: Some(ReadResult::Value(value)), .. } => value,
        Operation::Cas { from, .. } => from,
        _ => return None,
    };

    for (source, op) in timeline.indexed_ops() {
        let written = match op.operation {
            Operation::Write { value, .. } => value,
            Operation::Cas { to, .. } => to,
            _ => continue,
        };
        if written == seen && op.key() == reader.key() && op.invoked <= reader.span().to {
            return Some(source);
        }
    }
    None
}

/// Mutations of recorded histories (see `mutations.rs`). Each reads the original timeline `real`,
/// changes the copy in `edit`, and returns the key that it affected.
#[cfg(test)]
pub mod tests {
    use crate::analysis::ops::ClientOp;
    use crate::analysis::timeline::Timeline;
    use crate::guarantees::mutations::{Edit, Mutation};
    use crate::shared::history::{EventKind, Operation};
    use crate::shared::registers::{CasResult, ReadResult, RegisterKey};

    const NEVER_WRITTEN: i64 = 1_000_000;

    /// Chooses an acknowledged write, and adds a request directly after it. The key definitely has
    /// the written value then, because no other request about it is in flight.
    fn after_write<'t>(
        real: &'t Timeline,
        edit: &mut Edit,
        request: fn(RegisterKey, i64) -> Operation,
    ) -> Option<&'t ClientOp<'t>> {
        let is_alone = |write: &&ClientOp| {
            let others =
                real.ops.iter().filter(|op| op.key() == write.key() && op.index != write.index);
            let mut earlier =
                others.filter(|op| op.possible() && op.invoked <= write.span().to + 2_000);
            earlier.all(|op| op.acked().is_some_and(|acked| acked < write.invoked))
        };
        let write = edit.pick(
            real.ops.iter().filter(|op| op.f() == "write" && op.acked().is_some()).filter(is_alone),
        )?;
        let Operation::Write { key, value } = write.operation else { return None };
        edit.call(write.acked()? + 1, 1, request(key.clone(), *value));
        Some(write)
    }

    fn read(key: RegisterKey, value: i64) -> Operation {
        Operation::Read { key, result: Some(ReadResult::Value(value)) }
    }

    fn cas(key: RegisterKey, from: i64, to: i64, result: CasResult) -> Operation {
        Operation::Cas { key, from, to, result: Some(result) }
    }

    fn key_of(op: &ClientOp) -> String {
        op.key().as_str().to_owned()
    }

    pub const MUTATIONS: &[Mutation] = &[
        Mutation::detected("raft.py", "a written key does not exist", |real, edit| {
            after_write(real, edit, |key, _| Operation::Read {
                key,
                result: Some(ReadResult::Missing),
            })
            .map(key_of)
        }),
        Mutation::detected("raft.py", "a read returns an earlier value", |real, edit| {
            after_write(real, edit, |key, value| read(key, value - 1)).map(key_of)
        }),
        Mutation::detected("raft.py", "a cas from the current value fails", |real, edit| {
            after_write(real, edit, |key, value| {
                cas(key, value, NEVER_WRITTEN, CasResult::Mismatch)
            })
            .map(key_of)
        }),
        Mutation::detected("raft.py", "a cas from another value succeeds", |real, edit| {
            after_write(real, edit, |key, value| cas(key, NEVER_WRITTEN, value, CasResult::Swapped))
                .map(key_of)
        }),
        Mutation::detected("raft.py", "a rejected write is read", |real, edit| {
            let write = after_write(real, edit, read)?;
            edit.remove_response(write, EventKind::Fail);
            Some(key_of(write))
        }),
        Mutation::harmless("raft.py", "a write that timed out is read", |real, edit| {
            let write = after_write(real, edit, read)?;
            edit.remove_response(write, EventKind::Info);
            Some(key_of(write))
        }),
    ];
}
