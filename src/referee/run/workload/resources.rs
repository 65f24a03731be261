//! Resources that names guard, in the referee's memory.
//!
//! A resource accepts a write unless it has seen a higher fencing token. Clients write while they
//! believe that they hold the name, so this tests fencing from end to end.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use super::recorder::Recorder;
use crate::shared::history::Operation;
use crate::shared::token_order::TokenOrder;

/// One resource for each name. A new resource accepts any fencing token.
#[derive(Default)]
pub struct Resources {
    greatest: Mutex<BTreeMap<String, (TokenOrder, String)>>,
}

impl Resources {
    /// Writes to a resource, and records the result in the order in which the resource decides.
    pub fn write(&self, recorder: &Recorder, name: &str, owner: &str, token: &str) {
        let Some(order) = TokenOrder::of(token) else { return };
        let mut all = self.greatest.lock().unwrap_or_else(PoisonError::into_inner);
        let before = all.get(name).cloned();
        let accepted = before.as_ref().is_none_or(|(greatest, _)| *greatest <= order);
        if accepted {
            all.insert(name.to_owned(), (order, token.to_owned()));
        }
        // Recorded under the lock, so that the events have the order of the decisions.
        recorder.resource(Operation::GuardedWrite {
            name: name.to_owned(),
            owner: owner.to_owned(),
            token: token.to_owned(),
            accepted,
            greatest: before.map(|(_, token)| token),
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lower_token_is_rejected_after_a_higher_one() {
        let resources = Resources::default();
        let recorder = Recorder::start();
        for token in ["5", "5", "7", "6", "7"] {
            resources.write(&recorder, "x", "a", token);
        }
        let accepted = recorder.take().into_iter().map(|event| match event.operation {
            Operation::GuardedWrite { accepted, .. } => accepted,
            other => panic!("{other:?}"),
        });
        assert_eq!(accepted.collect::<Vec<_>>(), [true, true, true, false, true]);
    }
}
