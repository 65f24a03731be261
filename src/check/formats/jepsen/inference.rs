//! Infers what a history does not state: its model, and whether its values contain keys.
//!
//! The model follows from the names of the operations. Keys are harder. A test of many independent
//! objects wraps each value in a pair `[key value]`, but a single register may also store pairs:
//!
//! ```text
//! :read [1 nil]          has a key, because a read needs no argument
//! :cas [1 2]             has no key
//! :cas [1 [2 3]]         has the key 1
//! :write [1 2]           is ambiguous: write 2 to key 1, or write the pair
//! :cas [[1 2] [3 4]]     is ambiguous: the key may be a pair, or the register may store pairs
//! ```
//!
//! Only invocations are examined, and all unambiguous ones must agree.

use super::operations::pair;
use super::{CallLog, LogEvent, excerpt};
use crate::formats::edn::Edn;
use crate::formats::{FormatError, HistoryModel};

/// Returns the `requested` model, or else the inferred one. Rejects a history that has an operation
/// which the model lacks.
pub(super) fn choose_model(
    log: &CallLog,
    requested: Option<HistoryModel>,
) -> Result<HistoryModel, FormatError> {
    let model = match requested {
        Some(model) => model,
        None => log.invocations().find_map(implied_model).unwrap_or(HistoryModel::CasRegister),
    };
    let Some(event) = first_unsupported(log, model) else { return Ok(model) };

    let better =
        HistoryModel::ALL.into_iter().find(|&other| first_unsupported(log, other).is_none());
    let advice = match better {
        Some(other) => format!("Pass --model {other}"),
        None => "No model supports all operations in this file. Use another checker, or remove \
                 these operations if they change nothing"
            .to_owned(),
    };
    let function = excerpt(event.function);
    let known = functions(model).join(", :");
    Err(event.error(format!("a {model} has no operation :{function}, only :{known}. {advice}")))
}

/// Returns the model that an invocation implies, or `None` if it could be a register operation.
fn implied_model(event: &LogEvent) -> Option<HistoryModel> {
    match event.function {
        "acquire" | "release" => Some(HistoryModel::Mutex),
        "get" | "put" | "append" => Some(HistoryModel::Kv),
        "txn" => Some(HistoryModel::MultiRegister),
        // Some tests call their transactions reads and writes, with or without a key.
        "read" | "write" => {
            let is_keyed_txn = pair(&event.value).is_some_and(|(_, value)| is_txn(value));
            if is_txn(&event.value) || is_keyed_txn {
                Some(HistoryModel::MultiRegister)
            } else {
                None
            }
        }
        _ => None,
    }
}

/// Returns whether a value begins like a transaction, such as `[[:r :x nil] [:w :y 1]]`.
fn is_txn(value: &Edn) -> bool {
    let Edn::Sequence(parts) = value else { return false };
    let Some(Edn::Sequence(first)) = parts.first() else { return false };
    matches!(first[..], [Edn::Keyword("r" | "read" | "w" | "write" | "append"), _, _])
}

fn first_unsupported<'l, 'a>(
    log: &'l CallLog<'a>,
    model: HistoryModel,
) -> Option<&'l LogEvent<'a>> {
    log.invocations().find(|event| !functions(model).contains(&event.function))
}

/// Returns the names of a model's operations.
fn functions(model: HistoryModel) -> &'static [&'static str] {
    match model {
        HistoryModel::Register => &["read", "write"],
        HistoryModel::CasRegister => &["read", "write", "cas"],
        HistoryModel::MultiRegister => &["txn", "read", "write"],
        HistoryModel::Kv => &["get", "put", "append"],
        HistoryModel::Mutex => &["acquire", "release"],
        HistoryModel::Names | HistoryModel::Groups => &[],
    }
}

/// The evidence of one invocation about whether the values have the form `[key value]`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Evidence {
    Keyed,
    Unkeyed,
    Ambiguous,
}

/// Returns whether the values have the form `[key value]`.
pub(super) fn has_keys(log: &CallLog, model: HistoryModel) -> Result<bool, FormatError> {
    let mut unambiguous =
        log.invocations().filter(|event| evidence(event, model) != Evidence::Ambiguous);
    let Some(first) = unambiguous.next() else {
        // A history of only writes is linearizable under both interpretations.
        let Some(event) = log.invocations().find(|event| event.function != "write") else {
            return Ok(true);
        };
        return Err(event.error("this pair may be [key value], or a value. Give each event a :key"));
    };

    let expected = evidence(first, model);
    if let Some(event) = unambiguous.find(|event| evidence(event, model) != expected) {
        return Err(event.error(format!(
            "only one of this operation and the one in line {} has [key value]. Give a key to all \
             operations or to none",
            first.line
        )));
    }
    Ok(expected == Evidence::Keyed)
}

fn evidence(event: &LogEvent, model: HistoryModel) -> Evidence {
    // An event with a `:key` field does not repeat the key in its value.
    if event.key.is_some() {
        return Evidence::Unkeyed;
    }
    let Some((first, second)) = pair(&event.value) else { return Evidence::Unkeyed };

    match (model, event.function) {
        // A transaction of two parts is a pair too, but its second part is not a list of parts.
        (HistoryModel::MultiRegister, _) => match second {
            Edn::Sequence(parts) if parts.iter().all(is_sequence) => Evidence::Keyed,
            _ => Evidence::Unkeyed,
        },
        // A lock's value may name its holder.
        (HistoryModel::Mutex, _) if *second != Edn::Nil => Evidence::Ambiguous,
        (_, "write") => Evidence::Ambiguous,
        (_, "cas") if pair(second).is_none() => Evidence::Unkeyed,
        (_, "cas") if is_sequence(first) || *first == Edn::Nil => Evidence::Ambiguous,
        (_, _) => Evidence::Keyed,
    }
}

fn is_sequence(element: &Edn) -> bool {
    matches!(element, Edn::Sequence(_))
}

/// Returns whether the first elements of all pairs may be keys, because they have the same shape.
/// A register that stores pairs gives itself away by `:write [1 2]` together with
/// `:cas [[1 2] [3 4]]`, or by `:cas [nil [1 2]]`.
pub(super) fn pairs_may_have_keys(log: &CallLog) -> bool {
    let mut all_are_pairs = true;
    let mut all_are_plain = true;
    for event in log.invocations() {
        let Some((first, _)) = pair(&event.value) else { continue };
        let is_pair = pair(first).is_some();
        all_are_pairs &= is_pair;
        all_are_plain &= !is_pair && *first != Edn::Nil;
    }
    all_are_pairs || all_are_plain
}

/// Returns whether the calls on a lock have different values, which may name holders or locks.
pub(super) fn values_may_name_locks(log: &CallLog) -> Result<bool, FormatError> {
    let mut names = log.invocations().map(|event| &event.value).filter(|name| **name != Edn::Nil);
    let Some(first) = names.next() else { return Ok(false) };
    if names.all(|name| name == first) {
        return Ok(false);
    }

    if let Some(event) = log.invocations().find(|event| event.value == Edn::Nil) {
        return Err(event.error(
            "other operations may name their lock, but this one does not. Give each event a :key",
        ));
    }
    Ok(true)
}
