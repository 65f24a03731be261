//! The random part of the workload: operations on a small *pool* of names and groups. The pool is
//! small, so that clients often race for the same key.
//!
//! The time to check a key's history for linearizability grows quickly with its length, with its
//! concurrency, and with its unknown outcomes. So each of the three has a limit. A key that is too
//! busy is passed over, and a key that has reached another limit is *retired*: a new key takes its
//! place in the pool.
//!
//! Given the same seed and results, the generator produces the same operations.

use std::collections::{BTreeMap, VecDeque};

use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};

use super::lin_kv::RegisterGenerator;
use super::used_keys::UsedKeys;
use crate::shared::conventions::MESSAGE_PREFIX;
use crate::shared::history::{ObjectKey, Operation};
use crate::shared::system::{Capabilities, Completion};

/// The initial sizes of the pools.
const NAMES: usize = 12;
const GROUPS: usize = 3;
/// Number of distinct members. It is small, so that joins and leaves of the same member race.
const MEMBERS: u32 = 12;
/// Maximum number of operations on a key before it is retired.
const NAME_CALLS_MAX: u32 = 60;
const GROUP_CALLS_MAX: u32 = 150;
/// Maximum number of unknown outcomes per key. Each one can double the checker's search space.
const UNKNOWN_MAX: u32 = 3;
/// Maximum number of concurrent operations on one key.
const IN_FLIGHT_MAX: u32 = 10;
/// A name has only one entry, whose fencing tokens are stored as if for a member of this name.
const OWNER: &str = "";

/// The source of operations that all random clients share.
pub struct Generator {
    rng: Xoshiro256PlusPlus,
    capabilities: Capabilities,
    /// Makes all requests if the system has registers.
    registers: Option<RegisterGenerator>,
    names: KeyPool,
    groups: KeyPool,
    /// The number of owners and messages so far. Each has a unique name, because the checkers
    /// identify a write by it.
    owners_made: u64,
    /// Operations that release retired names. They are sent before any other operation.
    releases: VecDeque<Operation>,
    used: UsedKeys,
}

impl Generator {
    pub fn new(seed: u64, capabilities: Capabilities) -> Self {
        Self {
            rng: Xoshiro256PlusPlus::seed_from_u64(seed),
            capabilities,
            registers: if capabilities.registers { Some(RegisterGenerator::new()) } else { None },
            names: KeyPool::new("job", NAMES, NAME_CALLS_MAX),
            groups: KeyPool::new("room", GROUPS, GROUP_CALLS_MAX),
            owners_made: 0,
            releases: VecDeque::new(),
            used: UsedKeys::default(),
        }
    }

    /// Returns the next operation. Pass its result to [`learn`](Self::learn).
    pub fn next_call(&mut self) -> Operation {
        if let Some(registers) = &mut self.registers {
            return registers.next_request(&mut self.rng);
        }
        if let Some(release) = self.releases.pop_front() {
            return release;
        }

        let is_about_name = if self.capabilities.names && self.capabilities.groups {
            self.rng.random_ratio(4, 5)
        } else {
            self.capabilities.names
        };
        if is_about_name { self.name_call() } else { self.group_call() }
    }

    fn name_call(&mut self) -> Operation {
        let PickedKey { key, retired } = self.names.pick(&mut self.rng);
        let name = key.name.clone();
        self.used.names.insert(name.clone());

        // Most retired names are released, so that views stay small. The rest stay registered, so
        // that the analysis can detect their loss.
        if let Some(retired) = retired
            && self.rng.random_ratio(2, 3)
        {
            let token = retired.tokens.get(OWNER).cloned();
            let release = Operation::Unregister { name: retired.name, token, result: None };
            self.releases.push_back(release);
        }

        // The ranges are percentages. Most removals have a fencing token, if one is known.
        let token = key.choose_token(OWNER, &mut self.rng);
        match self.rng.random_range(0..100) {
            0..36 => {
                self.owners_made += 1;
                let owner = format!("worker-{}", self.owners_made);
                Operation::Register { name, owner, lease: None, result: None }
            }
            36..54 => Operation::Unregister { name, token, result: None },
            54..60 => Operation::Unregister { name, token: None, result: None },
            _ => Operation::Whereis { name, result: None },
        }
    }

    fn group_call(&mut self) -> Operation {
        let key = self.groups.pick(&mut self.rng).key;
        let group = key.name.clone();
        self.used.groups.insert(group.clone());

        // Without `leave`, a group is a broadcast, and each join adds a new message.
        if !self.capabilities.leaves {
            let is_read: bool = self.rng.random();
            if is_read {
                return Operation::Members { group, result: None };
            }
            let member = format!("{MESSAGE_PREFIX}{}", self.owners_made);
            self.owners_made += 1;
            return Operation::Join { group, member, lease: None, result: None };
        }

        let member = format!("guest-{}", self.rng.random_range(1..=MEMBERS));
        let token = key.choose_token(&member, &mut self.rng);
        match self.rng.random_range(0..100) {
            0..38 => Operation::Join { group, member, lease: None, result: None },
            38..52 => Operation::Leave { group, member, token, result: None },
            52..60 => Operation::Leave { group, member, token: None, result: None },
            _ => Operation::Members { group, result: None },
        }
    }

    /// Processes the result of an operation. Results for retired keys are ignored.
    pub fn learn(&mut self, operation: &Operation, completion: &Completion) {
        if let Some(registers) = &mut self.registers {
            registers.learn(operation, completion);
            return;
        }

        let key = match operation.key() {
            ObjectKey::Name(name) => self.names.find(name),
            ObjectKey::Group(group) => self.groups.find(group),
            ObjectKey::Register(_) | ObjectKey::Other => None,
        };
        if let Some(key) = key {
            key.learn(completion);
        }
    }

    pub fn used_keys(&self) -> &UsedKeys {
        &self.used
    }

    /// Returns one read of each register.
    pub fn register_reads(&self) -> impl Iterator<Item = Operation> {
        self.registers.iter().flat_map(RegisterGenerator::final_reads)
    }
}

/// The names, or the groups, that operations currently choose from.
struct KeyPool {
    keys: Vec<PoolKey>,
    /// Keys are called `prefix-1`, `prefix-2`, and so on. No key is ever used again.
    prefix: &'static str,
    keys_made: u64,
    calls_max: u32,
}

/// The key for an operation, and the key that was retired to make room for it, if any.
struct PickedKey<'a> {
    key: &'a PoolKey,
    retired: Option<PoolKey>,
}

impl KeyPool {
    fn new(prefix: &'static str, size: usize, calls_max: u32) -> Self {
        let mut pool = Self { keys: Vec::new(), prefix, keys_made: 0, calls_max };
        for _ in 0..size {
            pool.grow();
        }
        pool
    }

    /// Chooses the key for an operation, and counts the operation as in flight.
    fn pick(&mut self, rng: &mut Xoshiro256PlusPlus) -> PickedKey<'_> {
        // If all keys are busy, the pool permanently grows by one.
        let free = (0..self.keys.len()).filter(|index| self.keys[*index].in_flight < IN_FLIGHT_MAX);
        let index = match free.choose(rng) {
            Some(index) => index,
            None => self.grow(),
        };

        let mut retired = None;
        if self.keys[index].calls >= self.calls_max || self.keys[index].unknown >= UNKNOWN_MAX {
            let successor = self.new_key();
            retired = Some(std::mem::replace(&mut self.keys[index], successor));
        }

        let key = &mut self.keys[index];
        key.calls += 1;
        key.in_flight += 1;
        PickedKey { key, retired }
    }

    /// Adds a new key, and returns its index.
    fn grow(&mut self) -> usize {
        let key = self.new_key();
        self.keys.push(key);
        self.keys.len() - 1
    }

    fn new_key(&mut self) -> PoolKey {
        self.keys_made += 1;
        PoolKey { name: format!("{}-{}", self.prefix, self.keys_made), ..PoolKey::default() }
    }

    fn find(&mut self, name: &str) -> Option<&mut PoolKey> {
        self.keys.iter_mut().find(|key| key.name == name)
    }
}

/// A name or a group in a pool.
#[derive(Default)]
struct PoolKey {
    name: String,
    /// The number of operations so far.
    calls: u32,
    /// The number of operations whose outcome is unknown.
    unknown: u32,
    in_flight: u32,
    /// The latest fencing token of each member, or of [`OWNER`].
    tokens: BTreeMap<String, String>,
    /// The fencing token before the latest one.
    stale_tokens: BTreeMap<String, String>,
}

impl PoolKey {
    fn learn(&mut self, completion: &Completion) {
        self.in_flight = self.in_flight.saturating_sub(1);
        match completion {
            Completion::Info(_) => self.unknown += 1,
            Completion::Ok(Operation::Register { result: Some(result), .. }) => {
                if let Some(token) = result.token() {
                    self.learn_token(OWNER, token);
                }
            }
            Completion::Ok(Operation::Join { member, result: Some(joined), .. }) => {
                if !joined.token.is_empty() {
                    self.learn_token(member, &joined.token);
                }
            }
            Completion::Ok(_) | Completion::Fail(_) => {}
        }
    }

    fn learn_token(&mut self, member: &str, token: &str) {
        if let Some(previous) = self.tokens.insert(member.to_owned(), token.to_owned())
            && previous != token
        {
            self.stale_tokens.insert(member.to_owned(), previous);
        }
    }

    /// Returns the fencing token for a removal. One in five is stale, to find out whether a former
    /// holder can remove the entry of its successor.
    fn choose_token(&self, member: &str, rng: &mut Xoshiro256PlusPlus) -> Option<String> {
        match self.stale_tokens.get(member) {
            Some(stale) if rng.random_ratio(1, 5) => Some(stale.clone()),
            _ => self.tokens.get(member).cloned(),
        }
    }
}

/// Derives the random numbers of one client from the seed of the run.
pub fn client_rng(seed: u64, client: u64) -> Xoshiro256PlusPlus {
    // Multiplying by 2^64 divided by the golden ratio spreads consecutive numbers over all bits.
    Xoshiro256PlusPlus::seed_from_u64(seed ^ client.wrapping_mul(0x9e37_79b9_7f4a_7c15))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::shared::history::FailureCause;
    use crate::shared::history::RegisterResult;

    /// Generates operations, and completes each of them immediately.
    fn run(
        seed: u64,
        calls: usize,
        respond: impl Fn(&Operation) -> Completion,
    ) -> (Vec<Operation>, Generator) {
        let mut generator = Generator::new(seed, Capabilities::ALL);
        let made = (0..calls).map(|_| {
            let operation = generator.next_call();
            generator.learn(&operation, &respond(&operation));
            operation
        });
        (made.collect(), generator)
    }

    fn granted(operation: &Operation) -> Completion {
        let mut operation = operation.clone();
        if let Operation::Register { result, .. } = &mut operation {
            *result = Some(RegisterResult::granted("7".to_owned()));
        }
        Completion::Ok(operation)
    }

    #[test]
    fn the_same_seed_generates_the_same_workload() {
        assert_eq!(run(1, 2_000, granted).0, run(1, 2_000, granted).0);
        assert_ne!(run(1, 2_000, granted).0, run(2, 2_000, granted).0);
    }

    #[test]
    fn a_system_gets_no_operations_that_it_does_not_support() {
        let mut generator = Generator::new(7, Capabilities::NAMES);
        assert!((0..1_000).all(|_| matches!(generator.next_call().key(), ObjectKey::Name(_))));
    }

    #[test]
    fn no_two_registrations_share_an_owner() {
        let (calls, _) = run(3, 5_000, granted);
        let owners = calls.iter().filter_map(|operation| match operation {
            Operation::Register { owner, .. } => Some(owner),
            _ => None,
        });
        let owners = owners.collect::<Vec<_>>();
        assert_eq!(owners.iter().collect::<BTreeSet<_>>().len(), owners.len());
    }

    #[test]
    fn every_kind_of_operation_is_made() {
        let (calls, _) = run(4, 2_000, granted);
        let bare =
            |operation: &Operation| matches!(operation, Operation::Unregister { token: None, .. });
        let by_token = |operation: &Operation| {
            matches!(operation, Operation::Unregister { token: Some(_), .. })
        };
        assert!(calls.iter().any(bare) && calls.iter().any(by_token));
        for word in ["register", "unregister", "whereis", "join", "leave", "members"] {
            let made =
                |operation: &Operation| serde_json::to_value(operation).unwrap()["f"] == word;
            assert!(calls.iter().filter(|operation| made(operation)).count() > 50, "{word}");
        }
    }

    #[test]
    fn some_removals_use_the_fencing_token_of_a_former_holder() {
        let mut generator = Generator::new(1, Capabilities::NAMES);
        let mut current = BTreeMap::new();
        let mut stale = 0;
        for _ in 0..1_000 {
            let mut operation = generator.next_call();
            match &mut operation {
                Operation::Register { name, owner, result, .. } => {
                    current.insert(name.clone(), owner.clone());
                    *result = Some(RegisterResult::granted(owner.clone()));
                }
                Operation::Unregister { name, token: Some(token), .. }
                    if current[name] != *token =>
                {
                    stale += 1
                }
                _ => {}
            }
            generator.learn(&operation, &Completion::Ok(operation.clone()));
        }
        assert!((15..60).contains(&stale), "{stale}");
    }

    #[test]
    fn a_name_with_too_many_unknown_outcomes_retires() {
        let (calls, generator) =
            run(5, 3_000, |_| Completion::Info(FailureCause::NoResponse.with("timeout")));
        let mut per_name = BTreeMap::new();
        for operation in &calls {
            if let ObjectKey::Name(name) = operation.key() {
                *per_name.entry(name).or_insert(0) += 1;
            }
        }
        // Three operations, plus the final one that releases the name.
        assert!(per_name.values().all(|calls| *calls <= 4), "{per_name:?}");
        assert_eq!(per_name.len(), generator.used_keys().names.len());
    }

    #[test]
    fn at_most_ten_operations_on_one_key_are_in_flight() {
        let mut generator = Generator::new(6, Capabilities::ALL);
        let mut open = BTreeMap::new();
        for _ in 0..1_000 {
            let operation = generator.next_call();
            *open.entry(format!("{:?}", operation.key())).or_insert(0) += 1;
        }
        assert!(open.values().all(|calls| *calls <= IN_FLIGHT_MAX), "{open:?}");
    }
}
