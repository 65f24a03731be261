//! Simulated resources that names guard, such as a database that only a lock's owner may write to.
//! They exist only in the referee's memory.
//!
//! A resource accepts a write unless it has seen a higher fencing token. For example, after a write
//! with token 7 it accepts another 7 and rejects a 6. Clients write while they believe that they
//! hold the name, so this tests fencing from end to end.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use super::recorder::Recorder;
use crate::shared::history::Operation;
use crate::shared::token_order::TokenOrder;

/// One resource for each name. A new resource accepts any fencing token.
#[derive(Default)]
pub struct Resources {
    /// The greatest fencing token that each resource has seen, by name.
    greatest: Mutex<BTreeMap<String, SeenToken>>,
}

#[derive(Clone)]
struct SeenToken {
    order: TokenOrder,
    text: String,
}

impl Resources {
    /// Writes to the resource that `name` guards, and records whether the write was accepted.
    pub fn write(&self, recorder: &Recorder, name: &str, owner: &str, token: &str) {
        // A token without an order cannot be used for fencing.
        let Some(order) = TokenOrder::of(token) else { return };

        let mut greatest = self.greatest.lock();
        let previous = greatest.get(name).cloned();
        let accepted = previous.as_ref().is_none_or(|previous| previous.order <= order);
        if accepted {
            greatest.insert(name.to_owned(), SeenToken { order, text: token.to_owned() });
        }

        // The lock is still held, so that the events have the order of the decisions.
        recorder.resource(Operation::GuardedWrite {
            name: name.to_owned(),
            owner: owner.to_owned(),
            token: token.to_owned(),
            accepted,
            greatest: previous.map(|previous| previous.text),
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
