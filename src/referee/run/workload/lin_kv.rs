//! Generates `read`, `write` and `cas` requests for Maelstrom's `lin-kv` workload. Each key is
//! a register that holds a number, and `cas` (compare-and-set) writes only if the register has an
//! expected value.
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
    /// The keys that are being written. All other keys are retired.
    active: [ActiveKey; ACTIVE_KEYS],
    /// The keys in use are 0 up to, but not including, this number.
    key_count: u64,
}

#[derive(Default)]
struct ActiveKey {
    number: u64,
    /// The number of writes that were sent and have not failed.
    writes: u32,
    /// The value of the next write. It starts at 0, which some nodes mistake for a missing key.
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

    /// Returns the next request. Pass its result to [`learn`](Self::learn).
    pub fn next_request(&mut self, rng: &mut Xoshiro256PlusPlus) -> Operation {
        // The distance is exponentially distributed, so recent keys are read most often.
        if rng.random_bool(LOOK_BACK_SHARE) {
            let distance = (-LOOK_BACK_KEYS * (1.0 - rng.random::<f64>()).ln()) as u64;
            let newest = self.key_count - 1;
            return read(newest - distance % self.key_count);
        }

        // A key that has had enough writes is retired, and a new key takes its place.
        let active = &mut self.active[rng.random_range(0..ACTIVE_KEYS)];
        if active.writes >= WRITES_PER_KEY {
            *active = ActiveKey { number: self.key_count, ..ActiveKey::default() };
            self.key_count += 1;
        }

        if rng.random_ratio(1, 4) { read(active.number) } else { active.next_write(rng) }
    }

    /// Processes the result of a request. Results for retired keys are ignored.
    pub fn learn(&mut self, request: &Operation, completion: &Completion) {
        let number = match request {
            Operation::Read { key, .. }
            | Operation::Write { key, .. }
            | Operation::Cas { key, .. } => key.number(),
            _ => return,
        };
        let Some(active) = self.active.iter_mut().find(|active| active.number == number) else {
            return;
        };

        match completion {
            // A write that failed has no effect, so it does not bring the key closer to retirement.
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

impl ActiveKey {
    /// Returns a `write` or a `cas` with a value that this key has never had.
    fn next_write(&mut self, rng: &mut Xoshiro256PlusPlus) -> Operation {
        let key = self.number.into();
        let value = self.next_value;
        self.next_value += 1;
        self.writes += 1;

        match (rng.random_range(0..10), self.last_seen) {
            // Four in ten expect the latest known value, and usually succeed.
            (0..4, Some(from)) => Operation::Cas { key, from, to: value, result: None },
            // One in ten expects a random value, and usually has to fail.
            (4, _) => {
                let from = rng.random_range(0..=value);
                Operation::Cas { key, from, to: value, result: None }
            }
            _ => Operation::Write { key, value },
        }
    }
}

fn read(key: u64) -> Operation {
    Operation::Read { key: key.into(), result: None }
}
