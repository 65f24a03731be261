//! Generates histories for testing the checker. A seeded generator runs a toy (a simple sequential
//! object), applies each call at one instant, and logs overlapping calls. An injected bug makes the
//! toy respond incorrectly once. Toys share no code with the checker's specifications.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::sync::Arc;

use quorate_check::models::{
    GroupOp, GroupRet, KvOp, KvRet, MutexOp, NameOp, NameRet, RegisterOp, RegisterRet, Text,
    TokenValue, Txn, TxnPart, Value,
};
use quorate_check::{Call, Spec};

/// Random numbers that depend on the seed alone and never change (SplitMix64).
#[derive(Clone)]
pub struct SeededRng(u64);

impl SeededRng {
    pub fn new(seed: u64) -> Self {
        Self(seed.wrapping_mul(0x2545_f491_4f6c_dd1d) ^ 0x1234_5678_9abc_def0)
    }

    pub fn below(&mut self, limit: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((z ^ (z >> 31)) % limit as u64) as usize
    }

    pub fn percent(&mut self, chance: usize) -> bool {
        self.below(100) < chance
    }
}

/// A sequential object that takes one call at a time. A rejected call has no result, and a log
/// would show it as a failure.
pub trait Toy: Clone {
    type Op: Clone + Debug;
    type Ret: Clone + Debug + PartialEq;
    fn draw(&self, rng: &mut SeededRng) -> Self::Op;
    fn take(&mut self, op: &Self::Op) -> Option<Self::Ret>;
}

/// Settings for making a history.
#[derive(Clone, Copy)]
pub struct Shape {
    pub calls: usize,
    pub processes: usize,
    /// Percentage of calls that never return.
    pub open_percent: usize,
    /// The call at which the object misbehaves, and how. `None` if it is correct.
    pub bug: Option<(usize, InjectedBug)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InjectedBug {
    /// The call is acknowledged, but has no effect.
    DroppedEffect,
    /// The call is served from an earlier state, and has no effect.
    Stale,
    /// The call and the one before it exchange their responses, if both are of the same kind.
    Swapped,
    /// The object forgets its last change before it applies the call, and so issues the same number
    /// twice.
    Repeated,
}

pub const BUGS: [InjectedBug; 4] =
    [InjectedBug::DroppedEffect, InjectedBug::Stale, InjectedBug::Swapped, InjectedBug::Repeated];

enum ProcessState<T: Toy> {
    Idle,
    Asked { op: T::Op, invoke: u64 },
    Taken { op: T::Op, invoke: u64, ret: Option<T::Ret>, number: usize },
}

/// Runs a toy, and returns its calls in the order of their invocations.
pub fn run<T: Toy>(mut toy: T, shape: Shape, rng: &mut SeededRng) -> Vec<Call<T::Op, T::Ret>> {
    let mut doing: Vec<ProcessState<T>> =
        (0..shape.processes).map(|_| ProcessState::Idle).collect();
    let mut ids: Vec<u64> = (0..shape.processes as u64).collect();
    let mut calls = Vec::new();
    let mut past: Vec<T> = Vec::new();
    let mut time = 0;
    let mut asked = 0;
    let mut taken = 0;
    while asked < shape.calls || doing.iter().any(|doing| !matches!(doing, ProcessState::Idle)) {
        let process = rng.below(shape.processes);
        time += 1;
        doing[process] = match std::mem::replace(&mut doing[process], ProcessState::Idle) {
            ProcessState::Idle if asked < shape.calls => {
                asked += 1;
                ProcessState::Asked { op: toy.draw(rng), invoke: time }
            }
            ProcessState::Idle => ProcessState::Idle,
            ProcessState::Asked { op, invoke } if rng.percent(shape.open_percent) => {
                // The call may have had an effect nevertheless.
                if rng.percent(50) {
                    toy.take(&op);
                }
                calls.push((
                    usize::MAX,
                    Call { process: ids[process], op, invoke, complete: None, result: None },
                ));
                ids[process] += shape.processes as u64;
                ProcessState::Idle
            }
            ProcessState::Asked { op, invoke } => {
                taken += 1;
                past.push(toy.clone());
                if past.len() > 6 {
                    past.remove(0);
                }
                let ret = match shape.bug {
                    Some((at, InjectedBug::DroppedEffect)) if at + 1 == taken => {
                        toy.clone().take(&op)
                    }
                    Some((at, InjectedBug::Stale)) if at + 1 == taken => past[0].clone().take(&op),
                    Some((at, InjectedBug::Repeated)) if at + 1 == taken => {
                        toy = past[past.len().saturating_sub(2)].clone();
                        toy.take(&op)
                    }
                    _ => toy.take(&op),
                };
                ProcessState::Taken { op, invoke, ret, number: taken }
            }
            ProcessState::Taken { op, invoke, ret, number } => {
                if let Some(ret) = ret {
                    let call = Call {
                        process: ids[process],
                        op,
                        invoke,
                        complete: Some(time),
                        result: Some(ret),
                    };
                    calls.push((number, call));
                }
                ProcessState::Idle
            }
        };
    }
    if let Some((at, InjectedBug::Swapped)) = shape.bug {
        let find = |number: usize| calls.iter().position(|(taken, _)| *taken == number);
        // Only swap results of the same kind of operation, because a history could not represent
        // other combinations.
        let kind = |call: usize| std::mem::discriminant(&calls[call].1.op);
        if let (Some(one), Some(other)) = (find(at + 1), find(at))
            && kind(one) == kind(other)
        {
            let result = calls[one].1.result.clone();
            calls[one].1.result = std::mem::replace(&mut calls[other].1.result, result);
        }
    }
    calls.sort_by_key(|(_, call)| call.invoke);
    calls.into_iter().map(|(_, call)| call).collect()
}

/// Tries every order, and returns whether one explains the calls.
pub fn brute_force<S: Spec>(spec: &S, calls: &[Call<S::Op, S::Ret>]) -> bool {
    spec.initial_states().iter().any(|state| explains(spec, state, calls))
}

/// Like [`brute_force`], from a given state.
pub fn explains<S: Spec>(spec: &S, state: &S::State, calls: &[Call<S::Op, S::Ret>]) -> bool {
    fn search<S: Spec>(
        spec: &S,
        state: &S::State,
        calls: &[Call<S::Op, S::Ret>],
        left: u32,
    ) -> bool {
        let waiting = |index: usize| left & (1 << index) != 0;
        if (0..calls.len()).all(|index| !waiting(index) || calls[index].complete.is_none()) {
            return true;
        }
        (0..calls.len()).filter(|&index| waiting(index)).any(|index| {
            let call = &calls[index];
            let first = (0..calls.len())
                .filter(|&other| waiting(other))
                .all(|other| calls[other].complete.is_none_or(|complete| complete >= call.invoke));
            let mut next = Vec::new();
            if first {
                spec.step(state, &call.op, call.result.as_ref(), &mut next);
            }
            next.iter().any(|state| search(spec, state, calls, left & !(1 << index)))
        })
    }
    assert!(calls.len() <= 20, "brute force is for small histories");
    search(spec, state, calls, (1 << calls.len()) - 1)
}

#[derive(Clone)]
pub struct ToyRegister {
    value: Value,
    /// Number of values. 0: every write has its own value.
    values: usize,
    cas: bool,
}

impl ToyRegister {
    pub fn new(values: usize, cas: bool) -> Self {
        Self { value: Value::Nil, values, cas }
    }
}

impl Toy for ToyRegister {
    type Op = RegisterOp;
    type Ret = RegisterRet;

    fn draw(&self, rng: &mut SeededRng) -> RegisterOp {
        let limit = if self.values == 0 { 1 << 40 } else { self.values };
        let mut value = || Value::Int(rng.below(limit) as i64);
        let a = value();
        let b = value();
        match rng.below(if self.cas { 3 } else { 2 }) {
            0 => RegisterOp::Read,
            1 => RegisterOp::Write(a),
            _ => RegisterOp::Cas(a, b),
        }
    }

    fn take(&mut self, op: &RegisterOp) -> Option<RegisterRet> {
        match op {
            RegisterOp::Read => return Some(RegisterRet::Read(self.value.clone())),
            RegisterOp::Write(value) => self.value = value.clone(),
            RegisterOp::Cas(old, new) if *old == self.value => self.value = new.clone(),
            RegisterOp::Cas(..) => return Some(RegisterRet::Mismatch),
        }
        Some(RegisterRet::Done)
    }
}

#[derive(Clone, Default)]
pub struct ToyMutex {
    held: bool,
}

impl Toy for ToyMutex {
    type Op = MutexOp;
    type Ret = ();

    fn draw(&self, rng: &mut SeededRng) -> MutexOp {
        if rng.percent(50) { MutexOp::Acquire } else { MutexOp::Release }
    }

    fn take(&mut self, op: &MutexOp) -> Option<()> {
        let wants = *op == MutexOp::Acquire;
        if wants == self.held {
            return None;
        }
        self.held = wants;
        Some(())
    }
}

#[derive(Clone)]
pub struct ToyKv {
    text: String,
    /// Number of different texts.
    texts: usize,
}

impl ToyKv {
    pub fn new(texts: usize) -> Self {
        Self { text: String::new(), texts }
    }
}

impl Toy for ToyKv {
    type Op = KvOp;
    type Ret = KvRet;

    fn draw(&self, rng: &mut SeededRng) -> KvOp {
        let text = Arc::from(format!("{} ", rng.below(self.texts)));
        match rng.below(10) {
            0..4 => KvOp::Get,
            4..9 => KvOp::Append(text),
            _ => KvOp::Put(text),
        }
    }

    fn take(&mut self, op: &KvOp) -> Option<KvRet> {
        match op {
            KvOp::Get => return Some(KvRet::Got(Text::new(&self.text))),
            KvOp::Put(text) => self.text = text.to_string(),
            KvOp::Append(text) => self.text.push_str(text),
        }
        Some(KvRet::Done)
    }
}

#[derive(Clone, Default)]
pub struct ToyRegisters {
    values: BTreeMap<usize, usize>,
}

impl ToyRegisters {
    fn key(key: usize) -> Value {
        Value::Text(Arc::from([":x", ":y"][key]))
    }
}

/// For each part of a transaction, the key and the value to write, or `None` for a read.
pub type ToyTxn = Vec<(usize, Option<usize>)>;

impl Toy for ToyRegisters {
    type Op = ToyTxn;
    type Ret = Txn;

    fn draw(&self, rng: &mut SeededRng) -> Self::Op {
        (0..1 + rng.below(2))
            .map(|_| (rng.below(2), rng.percent(50).then(|| rng.below(3))))
            .collect()
    }

    fn take(&mut self, op: &Self::Op) -> Option<Txn> {
        let parts = op.iter().map(|&(key, write)| match write {
            Some(value) => {
                self.values.insert(key, value);
                TxnPart::Write(Self::key(key), Value::Int(value as i64))
            }
            None => {
                let value = self.values.get(&key).copied().unwrap_or(0);
                TxnPart::Read(Self::key(key), Some(Value::Int(value as i64)))
            }
        });
        Some(Txn(parts.collect()))
    }
}

/// Returns the calls in the checker's form, in which an operation has the results of its reads.
pub fn as_txns(calls: Vec<Call<ToyTxn, Txn>>) -> Vec<Call<Txn, ()>> {
    let asked = |op: &[(usize, Option<usize>)]| {
        let part = |&(key, write): &(usize, Option<usize>)| match write {
            Some(value) => TxnPart::Write(ToyRegisters::key(key), Value::Int(value as i64)),
            None => TxnPart::Read(ToyRegisters::key(key), None),
        };
        Txn(op.iter().map(part).collect())
    };
    let call = |call: Call<ToyTxn, Txn>| Call {
        process: call.process,
        op: call.result.clone().unwrap_or_else(|| asked(&call.op)),
        invoke: call.invoke,
        complete: call.complete,
        result: call.result.map(|_| ()),
    };
    calls.into_iter().map(call).collect()
}

/// One name. Its tokens increase in uneven steps, like revisions that are shared with other names.
#[derive(Clone, Default)]
pub struct ToyName {
    holder: Option<(Arc<str>, u64)>,
    last: u64,
    issued: Vec<u64>,
    /// Number of owners. 0: every registration has its own owner.
    owners: usize,
}

impl ToyName {
    pub fn new(owners: usize) -> Self {
        Self { owners, ..Self::default() }
    }

    fn grant(&mut self, owner: &Arc<str>) -> NameRet {
        self.last += 1 + self.last * 7 % 3;
        self.issued.push(self.last);
        self.holder = Some((owner.clone(), self.last));
        NameRet::Granted { token: Some(TokenValue::Number(self.last)) }
    }
}

impl Toy for ToyName {
    type Op = NameOp;
    type Ret = NameRet;

    fn draw(&self, rng: &mut SeededRng) -> NameOp {
        let limit = if self.owners == 0 { 1 << 40 } else { self.owners };
        let owner = Arc::from(format!("o{}", rng.below(limit)));
        let known = |rng: &mut SeededRng| match (&self.holder, self.issued.len()) {
            (_, 0) => 1 + rng.below(3) as u64,
            (Some((_, token)), _) if rng.percent(70) => *token,
            (_, count) => self.issued[count - 1 - rng.below(count.min(3))],
        };
        match rng.below(20) {
            0..9 => NameOp::Register { owner },
            9..13 => NameOp::Unregister { token: Some(TokenValue::Number(known(rng))) },
            13..14 => NameOp::Unregister { token: None },
            _ => NameOp::Whereis,
        }
    }

    fn take(&mut self, op: &NameOp) -> Option<NameRet> {
        let number = |token: u64| Some(TokenValue::Number(token));
        Some(match (op, self.holder.clone()) {
            (NameOp::Register { owner }, Some((holder, token))) if *owner == holder => {
                NameRet::Held { token: number(token) }
            }
            (NameOp::Register { .. }, Some((owner, token))) => {
                NameRet::Taken { owner, token: number(token) }
            }
            (NameOp::Register { owner }, None) => self.grant(owner),
            (NameOp::Unregister { token: None }, None) | (NameOp::Whereis, None) => NameRet::Nobody,
            (NameOp::Unregister { token: None }, Some(_)) => {
                self.holder = None;
                NameRet::EndedNow
            }
            (NameOp::Unregister { token: Some(token) }, Some((_, held)))
                if *token == TokenValue::Number(held) =>
            {
                self.holder = None;
                NameRet::EndedNow
            }
            (NameOp::Unregister { token: Some(token) }, _) => {
                let issued = self.issued.iter().any(|number| *token == TokenValue::Number(*number));
                if issued { NameRet::EndedBefore } else { NameRet::NeverIssued }
            }
            (NameOp::Whereis, Some((owner, token))) => {
                NameRet::Found { owner, token: number(token) }
            }
            (NameOp::LeaseEnds { owner }, holder) => {
                self.holder = holder.filter(|(held_by, _)| held_by != owner);
                NameRet::LeaseOver
            }
        })
    }
}

/// One group of a registry that has other changes too.
#[derive(Clone, Default)]
pub struct ToyGroup {
    members: BTreeMap<Arc<str>, u64>,
    issued: BTreeSet<(Arc<str>, u64)>,
    revision: u64,
    versioned: bool,
}

impl ToyGroup {
    pub fn new(versioned: bool) -> Self {
        Self { versioned, ..Self::default() }
    }
}

impl Toy for ToyGroup {
    type Op = GroupOp;
    type Ret = GroupRet;

    fn draw(&self, rng: &mut SeededRng) -> GroupOp {
        let member: Arc<str> = Arc::from(format!("m{}", rng.below(3)));
        match rng.below(10) {
            0..4 => GroupOp::Join { member },
            4..6 => {
                let token = self.members.get(&member).map(|token| TokenValue::Number(*token));
                GroupOp::Leave { member, token }
            }
            6..7 => GroupOp::Leave { member, token: None },
            _ => GroupOp::Members,
        }
    }

    fn take(&mut self, op: &GroupOp) -> Option<GroupRet> {
        Some(match op {
            GroupOp::Join { member } => match self.members.get(member) {
                Some(token) => GroupRet::Held { token: Some(TokenValue::Number(*token)) },
                None => {
                    self.revision += 1 + self.revision % 2;
                    self.members.insert(member.clone(), self.revision);
                    self.issued.insert((member.clone(), self.revision));
                    GroupRet::Joined { token: Some(TokenValue::Number(self.revision)) }
                }
            },
            GroupOp::Leave { member, token } => match (self.members.get(member), token) {
                (Some(held), token)
                    if token.as_ref().is_none_or(|token| *token == TokenValue::Number(*held)) =>
                {
                    self.members.remove(member);
                    self.revision += 1;
                    GroupRet::EndedNow
                }
                (None, None) => GroupRet::Absent,
                (_, _) => GroupRet::EndedBefore,
            },
            GroupOp::LeaseEnds { member } => {
                if self.members.remove(member).is_some() {
                    self.revision += 1;
                }
                GroupRet::LeaseOver
            }
            GroupOp::Members => GroupRet::Members {
                members: self.members.keys().cloned().collect(),
                revision: self.versioned.then_some(self.revision),
            },
        })
    }
}
