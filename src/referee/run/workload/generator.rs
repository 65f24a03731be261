//! The random part of the workload: operations on a small pool of names and groups.
//!
//! A key is replaced after a number of operations, or after too many unknown outcomes, so that its
//! history stays short enough to check. Given the same seed and results, the generator produces the
//! same operations.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};

use super::lin_kv::RegisterGenerator;
use crate::shared::conventions::MESSAGE_PREFIX;
use crate::shared::history::{JoinResult, ObjectKey, Operation};
use crate::shared::system::{Capabilities, Completion};

const NAMES: usize = 12;
const GROUPS: usize = 3;
/// Number of distinct members. It is small, so that joins and leaves of the same member race.
const MEMBERS: u32 = 12;
/// Maximum number of operations on a key before it is replaced.
const NAME_CALLS_MAX: u32 = 60;
const GROUP_CALLS_MAX: u32 = 150;
/// Maximum number of unknown outcomes per key. Each one can double the checker's search space.
const UNKNOWN_MAX: u32 = 3;
/// Maximum number of concurrent operations on one key.
const OPEN_MAX: u32 = 10;

pub struct Generator {
    rng: Xoshiro256PlusPlus,
    capabilities: Capabilities,
    /// Makes all requests if the system has registers.
    registers: Option<RegisterGenerator>,
    names: Vec<PoolKey>,
    groups: Vec<PoolKey>,
    names_made: u64,
    groups_made: u64,
    owners_made: u64,
    /// Pending operations that release the names that were replaced.
    last_calls: VecDeque<Operation>,
    names_used: BTreeSet<String>,
    groups_used: BTreeSet<String>,
}

/// Name or group in the pool.
struct PoolKey {
    key: String,
    calls: u32,
    unknown: u32,
    open: u32,
    /// The latest fencing token of each member. A name stores its own under the empty string.
    tokens: BTreeMap<String, String>,
    /// The previous fencing token of each member.
    stale_tokens: BTreeMap<String, String>,
}

impl Generator {
    pub fn new(seed: u64, capabilities: Capabilities) -> Self {
        let mut generator = Self {
            rng: Xoshiro256PlusPlus::seed_from_u64(seed),
            capabilities,
            registers: capabilities.registers.then(RegisterGenerator::new),
            names: Vec::new(),
            groups: Vec::new(),
            names_made: 0,
            groups_made: 0,
            owners_made: 0,
            last_calls: VecDeque::new(),
            names_used: BTreeSet::new(),
            groups_used: BTreeSet::new(),
        };
        for _ in 0..NAMES {
            let name = generator.new_name();
            generator.names.push(name);
        }
        for _ in 0..GROUPS {
            let group = generator.new_group();
            generator.groups.push(group);
        }
        generator
    }

    pub fn used(&self) -> (&BTreeSet<String>, &BTreeSet<String>) {
        (&self.names_used, &self.groups_used)
    }

    /// Returns one read of each register.
    pub fn register_reads(&self) -> impl Iterator<Item = Operation> {
        self.registers.iter().flat_map(RegisterGenerator::final_reads)
    }

    /// Returns the next operation. Pass its result to [`learn`](Self::learn).
    pub fn next_call(&mut self) -> Operation {
        if let Some(registers) = &mut self.registers {
            return registers.next_request(&mut self.rng);
        }
        if let Some(operation) = self.last_calls.pop_front() {
            return operation;
        }
        let about_name = match (self.capabilities.names, self.capabilities.groups) {
            (true, true) => self.rng.random_ratio(4, 5),
            (names, _) => names,
        };
        let operation = if about_name { self.name_call() } else { self.group_call() };
        match operation.key() {
            ObjectKey::Name(name) => self.names_used.insert(name.to_owned()),
            ObjectKey::Group(group) => self.groups_used.insert(group.to_owned()),
            ObjectKey::Register(_) | ObjectKey::Other => false,
        };
        operation
    }

    pub fn learn(&mut self, operation: &Operation, completion: &Completion) {
        if let Some(registers) = &mut self.registers {
            return registers.learn(operation, completion);
        }
        let (pool, key) = match operation.key() {
            ObjectKey::Name(name) => (&mut self.names, name),
            ObjectKey::Group(group) => (&mut self.groups, group),
            ObjectKey::Register(_) | ObjectKey::Other => return,
        };
        // Keys that were replaced are forgotten.
        let Some(known) = pool.iter_mut().find(|known| known.key == key) else { return };
        known.open = known.open.saturating_sub(1);
        match completion {
            Completion::Info(_) => known.unknown += 1,
            Completion::Fail(_) => {}
            Completion::Ok(Operation::Register { result: Some(result), .. }) => {
                if let Some(token) = result.token() {
                    known.learn_token("", token);
                }
            }
            Completion::Ok(Operation::Join {
                member,
                result: Some(JoinResult { token, .. }),
                ..
            }) if !token.is_empty() => {
                known.learn_token(member, token);
            }
            Completion::Ok(_) => {}
        }
    }

    fn name_call(&mut self) -> Operation {
        let at = self.pick(Pool::Names);
        let name = self.names[at].key.clone();
        let token = self.names[at].choose_token("", &mut self.rng);
        match self.rng.random_range(0..100) {
            0..36 => {
                self.owners_made += 1;
                Operation::Register {
                    name,
                    owner: format!("worker-{}", self.owners_made),
                    lease: None,
                    result: None,
                }
            }
            36..54 if token.is_some() => Operation::Unregister { name, token, result: None },
            36..60 => Operation::Unregister { name, token: None, result: None },
            _ => Operation::Whereis { name, result: None },
        }
    }

    fn group_call(&mut self) -> Operation {
        let at = self.pick(Pool::Groups);
        let group = self.groups[at].key.clone();
        if !self.capabilities.leaves {
            if self.rng.random() {
                return Operation::Members { group, result: None };
            }
            let member = format!("{MESSAGE_PREFIX}{}", self.owners_made);
            self.owners_made += 1;
            return Operation::Join { group, member, lease: None, result: None };
        }
        let member = format!("guest-{}", self.rng.random_range(1..=MEMBERS));
        let token = self.groups[at].choose_token(&member, &mut self.rng);
        match self.rng.random_range(0..100) {
            0..38 => Operation::Join { group, member, lease: None, result: None },
            38..52 if token.is_some() => Operation::Leave { group, member, token, result: None },
            38..60 => Operation::Leave { group, member, token: None, result: None },
            _ => Operation::Members { group, result: None },
        }
    }

    /// Chooses the key for the next operation, replacing it first if it has reached a limit.
    fn pick(&mut self, pool: Pool) -> usize {
        let (keys, calls_max) = match pool {
            Pool::Names => (&self.names, NAME_CALLS_MAX),
            Pool::Groups => (&self.groups, GROUP_CALLS_MAX),
        };
        let free = (0..keys.len()).filter(|at| keys[*at].open < OPEN_MAX).choose(&mut self.rng);
        let free =
            free.map(|at| (at, keys[at].calls >= calls_max || keys[at].unknown >= UNKNOWN_MAX));
        // If all keys are busy, the pool permanently grows by one.
        let (at, used_up) = free.unwrap_or((keys.len(), true));
        if used_up {
            self.replace(pool, at);
        }
        let keys = match pool {
            Pool::Names => &mut self.names,
            Pool::Groups => &mut self.groups,
        };
        keys[at].calls += 1;
        keys[at].open += 1;
        at
    }

    fn replace(&mut self, pool: Pool, at: usize) {
        let fresh = match pool {
            Pool::Names => self.new_name(),
            Pool::Groups => self.new_group(),
        };
        let keys = match pool {
            Pool::Names => &mut self.names,
            Pool::Groups => &mut self.groups,
        };
        if at == keys.len() {
            keys.push(fresh);
            return;
        }
        let old = std::mem::replace(&mut keys[at], fresh);
        // Most replaced names are released, so that views stay small. The rest stay registered, so
        // that the analysis can detect their loss.
        if matches!(pool, Pool::Names) && self.rng.random_ratio(2, 3) {
            let token = old.tokens.get("").cloned();
            self.last_calls.push_back(Operation::Unregister { name: old.key, token, result: None });
        }
    }

    fn new_name(&mut self) -> PoolKey {
        self.names_made += 1;
        PoolKey::new(format!("job-{}", self.names_made))
    }

    fn new_group(&mut self) -> PoolKey {
        self.groups_made += 1;
        PoolKey::new(format!("room-{}", self.groups_made))
    }
}

impl PoolKey {
    fn new(key: String) -> Self {
        Self {
            key,
            calls: 0,
            unknown: 0,
            open: 0,
            tokens: BTreeMap::new(),
            stale_tokens: BTreeMap::new(),
        }
    }

    fn learn_token(&mut self, member: &str, token: &str) {
        let previous = self.tokens.insert(member.to_owned(), token.to_owned());
        if let Some(stale) = previous.filter(|previous| previous != token) {
            self.stale_tokens.insert(member.to_owned(), stale);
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

#[derive(Clone, Copy)]
enum Pool {
    Names,
    Groups,
}

#[cfg(test)]
mod tests {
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
        assert_eq!(per_name.len(), generator.used().0.len());
    }

    #[test]
    fn at_most_ten_operations_on_one_key_are_in_flight() {
        let mut generator = Generator::new(6, Capabilities::ALL);
        let mut open = BTreeMap::new();
        for _ in 0..1_000 {
            let operation = generator.next_call();
            *open.entry(format!("{:?}", operation.key())).or_insert(0) += 1;
        }
        assert!(open.values().all(|calls| *calls <= OPEN_MAX), "{open:?}");
    }
}
