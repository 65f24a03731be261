//! Each key of Maelstrom's `lin-kv` workload is a linearizable compare-and-set register.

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
        let source = violation.culprit.and_then(|culprit| source_of_value(timeline, culprit));
        if let Some(source) = source.filter(|source| !violation.calls.contains(source)) {
            violation.calls.push(source);
            violation.span.from = violation.span.from.min(timeline.ops[source].invoked);
        }
    }
    result
}

/// Returns the request that tried to write the value that another request read or compared with.
fn source_of_value(timeline: &Timeline, call: OpIndex) -> Option<OpIndex> {
    let reader = &timeline.ops[call];
    let (Operation::Read { result: Some(ReadResult::Value(seen)), .. }
    | Operation::Cas { from: seen, .. }) = reader.operation
    else {
        return None;
    };
    let source = timeline.ops.iter().position(|op| {
        let writes_it = matches!(
            op.operation,
            Operation::Write { value, .. } | Operation::Cas { to: value, .. } if value == seen
        );
        writes_it && op.key() == reader.key() && op.invoked <= reader.span().to
    });
    source.map(OpIndex)
}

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
