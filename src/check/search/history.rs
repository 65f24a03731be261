//! The history of one object, in the form that the engines read.
//!
//! The engines look at each call many times, so the calls are sorted and numbered once. Two more
//! things are computed in advance:
//!
//! - A *class* is a set of calls that differ only in their times: they have the same result, and
//!   operations that are equal or that [`Spec::class`] declares interchangeable. The effect of a
//!   call on a state depends only on its class, so the effect can be cached.
//! - A call's *twin* is an overlapping call of the same class that was invoked no later and
//!   returned no later. If a valid order has the call before its twin, the order remains valid when
//!   the two are exchanged. The engines therefore always take the twin first.
//!
//! For example, if A, B and C all write 1, only one of their six orders is tried:
//!
//! ```text
//! A  [-----------]
//! B     [-----------]      the twin of B is A
//! C        [-----------]   the twin of C is B
//! ```

use std::collections::HashMap;

use crate::call::Call;
use crate::hash::FastHash;
use crate::spec::Spec;

/// An index into [`ObjectHistory::calls`].
pub(super) type CallId = u32;
/// An index into [`ObjectHistory::classes`].
pub(super) type ClassId = u32;

/// The absence of a call. An `Option` would double the size of an id in the engines' tables.
pub(super) const NO_CALL: CallId = CallId::MAX;
/// The return time of an open call, which is a call that never returned.
pub(super) const NEVER: u64 = u64::MAX;

/// Maximum number of earlier calls that are examined to find a twin. A missed twin only costs time.
const TWIN_CANDIDATES_MAX: usize = 16;

/// A call, reduced to what the engines need.
#[derive(Clone, Copy, Debug)]
pub(super) struct PreparedCall {
    pub class: ClassId,
    /// The time of the invocation.
    pub invoke: u64,
    /// The time of the return, or [`NEVER`].
    pub complete: u64,
    /// True if the call never changes the state.
    pub is_read: bool,
    /// The call that must be taken before this one, or [`NO_CALL`].
    pub twin: CallId,
    /// The position of the call in the caller's slice.
    pub index: u32,
}

impl PreparedCall {
    pub fn is_open(&self) -> bool {
        self.complete == NEVER
    }
}

/// The operation that represents a class, and its result if that is known.
pub(super) type Class<'a, S> = (&'a <S as Spec>::Op, Option<&'a <S as Spec>::Ret>);

/// The history of one object.
///
/// Invariants:
/// - Ids ascend with the time of invocation, so an engine can stop scanning at the first call that
///   was invoked too late.
/// - No call returns before it is invoked. Such a history is rejected before it gets here.
/// - No read is open. A read that never returned has no effect and proves nothing.
/// - A twin has a lower id than its call, so calls never wait for each other in a cycle.
pub(super) struct ObjectHistory<'a, S: Spec> {
    pub calls: Vec<PreparedCall>,
    pub classes: Vec<Class<'a, S>>,
    /// The calls that returned, in the order of their returns.
    pub returns: Vec<CallId>,
    /// The open calls, in the order of their invocations.
    pub opens: Vec<CallId>,
}

impl<'a, S: Spec> ObjectHistory<'a, S> {
    /// Prepares calls that may be in any order.
    pub fn new(spec: &S, history: &[&'a Call<S::Op, S::Ret>]) -> Self {
        let mut classifier = Classifier::new(spec);
        let mut calls = Vec::with_capacity(history.len());
        for (index, &call) in history.iter().enumerate() {
            let class = classifier.classify(call);
            let prepared = PreparedCall {
                class,
                invoke: call.invoke,
                complete: call.complete.unwrap_or(NEVER),
                is_read: classifier.is_read[class as usize],
                twin: NO_CALL,
                index: index as u32,
            };
            if prepared.is_read && prepared.is_open() {
                continue;
            }
            calls.push(prepared);
        }

        calls.sort_by_key(|call| (call.invoke, call.complete, call.index));
        Self::from_sorted(calls, classifier.classes)
    }

    /// Returns the history of the `kept` calls, which must ascend. The calls get new ids, and the
    /// classes keep theirs.
    pub fn part(&self, kept: &[CallId]) -> Self {
        let calls = kept.iter().map(|&id| *self.call(id)).collect();
        Self::from_sorted(calls, self.classes.clone())
    }

    pub fn call(&self, id: CallId) -> &PreparedCall {
        &self.calls[id as usize]
    }

    fn from_sorted(mut calls: Vec<PreparedCall>, classes: Vec<Class<'a, S>>) -> Self {
        link_twins(&mut calls, classes.len());

        let mut returns = Vec::new();
        let mut opens = Vec::new();
        for (id, call) in calls.iter().enumerate() {
            debug_assert!(id == 0 || calls[id - 1].invoke <= call.invoke, "calls are not sorted");
            debug_assert!(call.invoke <= call.complete, "call {id} returns before its invocation");
            if call.is_open() {
                debug_assert!(!call.is_read, "call {id} is an open read");
                opens.push(id as CallId);
            } else {
                returns.push(id as CallId);
            }
        }
        returns.sort_by_key(|&id| (calls[id as usize].complete, id));

        Self { calls, classes, returns, opens }
    }
}

/// Sets the twin of each call. The calls must be sorted by invocation.
fn link_twins(calls: &mut [PreparedCall], class_count: usize) {
    let mut earlier_by_class: Vec<Vec<CallId>> = vec![Vec::new(); class_count];
    for id in 0..calls.len() {
        let call = calls[id];
        // Reads are taken as soon as they fit, and waiting for a twin would delay them.
        if call.is_read {
            continue;
        }

        let earlier = &mut earlier_by_class[call.class as usize];
        let mut candidates = earlier.iter().copied().rev().take(TWIN_CANDIDATES_MAX);
        let duration = call.invoke..=call.complete;
        let twin = candidates.find(|&other| duration.contains(&calls[other as usize].complete));
        calls[id].twin = twin.unwrap_or(NO_CALL);
        earlier.push(id as CallId);
    }
}

/// The classes that have been found so far. The first call of a class represents the class.
struct Classifier<'p, 'a, S: Spec> {
    spec: &'p S,
    classes: Vec<Class<'a, S>>,
    /// For each class, true if its calls never change the state.
    is_read: Vec<bool>,
    /// The classes of equal operations.
    by_operation: HashMap<Class<'a, S>, ClassId, FastHash>,
    /// The classes of interchangeable operations, by the number from [`Spec::class`] and result.
    by_number: HashMap<(u32, Option<&'a S::Ret>), ClassId, FastHash>,
}

impl<'p, 'a, S: Spec> Classifier<'p, 'a, S> {
    fn new(spec: &'p S) -> Self {
        Self {
            spec,
            classes: Vec::new(),
            is_read: Vec::new(),
            by_operation: HashMap::default(),
            by_number: HashMap::default(),
        }
    }

    /// Returns the class of a call, and creates the class if the call is the first of its kind.
    fn classify(&mut self, call: &'a Call<S::Op, S::Ret>) -> ClassId {
        let op = &call.op;
        let ret = call.result.as_ref();
        let unused_id = self.classes.len() as ClassId;
        let id = match self.spec.class(op, ret) {
            Some(number) => *self.by_number.entry((number, ret)).or_insert(unused_id),
            None => *self.by_operation.entry((op, ret)).or_insert(unused_id),
        };

        if id == unused_id {
            self.classes.push((op, ret));
            self.is_read.push(self.spec.is_read_only(op, ret));
        }
        id
    }
}
