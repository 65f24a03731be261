//! Generates `read`, `write` and `cas` requests for Maelstrom's `lin-kv` workload.
//!
//! Maelstrom keeps overwriting a few keys with five values, which erases most evidence of a lost
//! write. This generator preserves the evidence:
//!
//! - No value is written to a key twice, so each read identifies one write.
//! - A key is retired after a few writes, and is never written again. Retired keys are still
//!   read, so a later leader that lacks their last write gives itself away.

use rand::RngExt;
use rand::rngs::Xoshiro256PlusPlus;

use crate::shared::history::Operation;
use crate::shared::registers::{CasResult, ReadResult};
use crate::shared::system::Completion;

/// Keys that are written at the same time. They are few, so that requests conflict.
const ACTIVE_KEYS: usize = 3;
/// Writes, including `cas`, after which a key is retired. This also bounds the checker's search.
const WRITES_PER_KEY: u32 = 9;
/// The share of requests that read an earlier key.
const LOOK_BACK_SHARE: f64 = 0.35;
/// The mean distance of such a key from the newest one. That is a few changes of leader ago.
const LOOK_BACK_KEYS: f64 = 30.0;

pub struct RegisterGenerator {
    active: [ActiveKey; ACTIVE_KEYS],
    /// The keys in use are 0 up to, but not including, this number.
    key_count: u64,
}

#[derive(Default)]
struct ActiveKey {
    number: u64,
    /// Writes that were not rejected.
    writes: u32,
    /// Values start at 0, because some nodes mistake 0 for a missing key.
    next_value: i64,
    /// The value that the latest response showed.
    last_seen: Option<i64>,
}

impl RegisterGenerator {
    pub fn new() -> Self {
        let active = std::array::from_fn(|number| ActiveKey {
            number: number as u64,
            ..ActiveKey::default()
        });
        Self { active, key_count: ACTIVE_KEYS as u64 }
    }

    pub fn next_request(&mut self, rng: &mut Xoshiro256PlusPlus) -> Operation {
        if rng.random_bool(LOOK_BACK_SHARE) {
            let distance = (-LOOK_BACK_KEYS * (1.0 - rng.random::<f64>()).ln()) as u64;
            return read(self.key_count - 1 - distance % self.key_count);
        }

        let active = &mut self.active[rng.random_range(0..ACTIVE_KEYS)];
        if active.writes >= WRITES_PER_KEY {
            *active = ActiveKey { number: self.key_count, ..ActiveKey::default() };
            self.key_count += 1;
        }
        if rng.random_ratio(1, 4) {
            return read(active.number);
        }

        let key = active.number.into();
        let value = active.next_value;
        active.next_value += 1;
        active.writes += 1;
        match (rng.random_range(0..10), active.last_seen) {
            (0..4, Some(from)) => Operation::Cas { key, from, to: value, result: None },
            // This one usually has to fail.
            (4, _) => {
                Operation::Cas { key, from: rng.random_range(0..=value), to: value, result: None }
            }
            _ => Operation::Write { key, value },
        }
    }

    pub fn learn(&mut self, request: &Operation, completion: &Completion) {
        let (Operation::Read { key, .. }
        | Operation::Write { key, .. }
        | Operation::Cas { key, .. }) = request
        else {
            return;
        };
        let Some(active) = self.active.iter_mut().find(|active| active.number == key.number())
        else {
            return;
        };
        match completion {
            Completion::Fail(_) if !request.is_read() => active.writes -= 1,
            Completion::Ok(
                Operation::Read { result: Some(ReadResult::Value(value)), .. }
                | Operation::Write { value, .. }
                | Operation::Cas { to: value, result: Some(CasResult::Swapped), .. },
            ) => active.last_seen = Some(*value),
            Completion::Ok(_) | Completion::Fail(_) | Completion::Info(_) => {}
        }
    }

    /// Returns one read of each key.
    pub fn final_reads(&self) -> impl Iterator<Item = Operation> {
        (0..self.key_count).map(read)
    }
}

fn read(key: u64) -> Operation {
    Operation::Read { key: key.into(), result: None }
}
