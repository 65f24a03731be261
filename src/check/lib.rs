#![doc = include_str!("README.md")]
#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod call;
mod formats;
mod hash;
mod model;
mod search;
mod spec;
mod specs;

// What a check needs: the recorded history, and a description of the correct behaviour.
pub use crate::call::Call;
pub use crate::model::Model;
pub use crate::spec::Spec;

// Running a check.
pub use crate::search::{Budget, Engines, check, check_keys, check_with};

// Reading its result.
pub use crate::search::{CheckResult, Counterexample, OUT_OF_BUDGET, STATES_SHOWN_MAX, worst};

/// The built-in models: registers, locks, a key-value store, and a registry of names and groups.
///
/// A specification with a constructor `of` is tailored to the calls that it was created from,
/// which makes the search faster. It must not be used to check another history.
pub mod models {
    pub use crate::specs::groups::{GroupCall, GroupOp, GroupRet, GroupSpec, check_groups};
    pub use crate::specs::kv::{KvOp, KvRet, KvSpec, Text};
    pub use crate::specs::mutex::{MutexOp, MutexSpec};
    pub use crate::specs::names::{NameCall, NameOp, NameRet, NameSpec, check_names};
    pub use crate::specs::registers::{
        KeyedRegisterCall, RegisterOp, RegisterRet, RegisterSpec, Value, check_registers,
    };
    pub use crate::specs::token::TokenValue;
    pub use crate::specs::transactions::{MultiRegisterSpec, Txn, TxnPart};
}

/// Reads and checks the history files of Jepsen, Maelstrom, Knossos and porcupine.
pub mod jepsen {
    pub use crate::formats::edn::{Edn, EdnError, EdnReader};
    pub use crate::formats::jepsen::{InitialValue, JepsenError, JepsenHistory, read};
    pub use crate::formats::{CheckedHistory, FormatError, HistoryModel};
}

/// Writes histories of registers and names in Jepsen's formats, so that other checkers can read
/// them.
pub mod export {
    pub use crate::formats::export::{edn, edn_of_many, log};
    pub use crate::formats::grants::{all_registers, registers};
}
