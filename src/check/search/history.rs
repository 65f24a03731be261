//! The history of one object, in the form that the engines read.

use std::collections::HashMap;

use crate::call::Call;
use crate::hash::FastHash;
use crate::spec::Spec;

/// Marks the end of a list.
pub(super) const NONE: u32 = u32::MAX;

/// Call in the form that the engines read.
#[derive(Clone, Copy, Debug)]
pub(super) struct PreparedCall {
    /// Index into [`ObjectHistory::classes`]. Calls of one class differ only in their times.
    pub class: u32,
    pub invoke: u64,
    /// `u64::MAX`: the call never returned.
    pub complete: u64,
    /// Whether the call never changes the state, so that it can be taken as soon as it fits.
    pub read: bool,
    /// Call of the same class that can be taken first, or [`NONE`].
    pub before: u32,
    /// Index in the caller's slice.
    pub index: u32,
}

/// Operation, with its result if that is known.
pub(super) type Class<'a, S> = (&'a <S as Spec>::Op, Option<&'a <S as Spec>::Ret>);

/// History of one object, with its calls sorted by invocation. Reads that never returned are left
/// out, because they prove nothing.
pub(super) struct ObjectHistory<'a, S: Spec> {
    pub calls: Vec<PreparedCall>,
    pub classes: Vec<Class<'a, S>>,
    /// Calls that returned, in the order of their returns.
    pub returns: Vec<u32>,
    pub opens: Vec<u32>,
}

/// Maximum number of earlier calls of the same class that a call is compared with.
const TWINS_LOOKED_AT_MAX: usize = 16;

impl<'a, S: Spec> ObjectHistory<'a, S> {
    pub fn new(spec: &S, history: &[&'a Call<S::Op, S::Ret>]) -> Self {
        let mut classes = Vec::new();
        let mut class_of: HashMap<Class<'a, S>, u32, FastHash> = HashMap::default();
        let mut merged: HashMap<(u32, Option<&S::Ret>), u32, FastHash> = HashMap::default();
        let mut reads = Vec::new();
        let mut calls = Vec::with_capacity(history.len());
        for (index, call) in history.iter().enumerate() {
            let key = (&call.op, call.result.as_ref());
            let new_class = || {
                classes.push(key);
                reads.push(spec.is_read_only(key.0, key.1));
                classes.len() as u32 - 1
            };
            let class = match spec.class(key.0, key.1) {
                Some(number) => *merged.entry((number, key.1)).or_insert_with(new_class),
                None => *class_of.entry(key).or_insert_with(new_class),
            };
            let read = reads[class as usize];
            let complete = call.complete.unwrap_or(u64::MAX);
            if read && complete == u64::MAX {
                continue;
            }
            calls.push(PreparedCall {
                class,
                invoke: call.invoke,
                complete,
                read,
                before: NONE,
                index: index as u32,
            });
        }
        calls.sort_by_key(|call| (call.invoke, call.complete, call.index));
        link_twins(&mut calls, classes.len());
        Self::of(calls, classes)
    }

    /// Returns the history with these calls only, given in the order of their invocations.
    pub fn part(&self, kept: &[u32]) -> Self {
        let mut calls: Vec<PreparedCall> = kept.iter().map(|&call| *self.call(call)).collect();
        link_twins(&mut calls, self.classes.len());
        Self::of(calls, self.classes.clone())
    }

    fn of(calls: Vec<PreparedCall>, classes: Vec<Class<'a, S>>) -> Self {
        let (mut returns, opens): (Vec<u32>, Vec<u32>) =
            (0..calls.len() as u32).partition(|&call| calls[call as usize].complete != u64::MAX);
        returns.sort_by_key(|&call| (calls[call as usize].complete, call));
        Self { calls, classes, returns, opens }
    }

    pub fn call(&self, call: u32) -> &PreparedCall {
        &self.calls[call as usize]
    }
}

/// Links each call to one of its class that was invoked earlier and returned no later.
///
/// If an order explains the history with the later call first, it still does after the two are
/// exchanged. So the engines need only try orders that keep the links.
fn link_twins(calls: &mut [PreparedCall], class_count: usize) {
    let mut earlier: Vec<Vec<u32>> = vec![Vec::new(); class_count];
    for call in 0..calls.len() {
        let PreparedCall { class, invoke, complete, read, .. } = calls[call];
        // Reads are taken as soon as they fit, and a link would delay them.
        if read {
            continue;
        }
        let twins = &mut earlier[class as usize];
        let found = twins.iter().rev().take(TWINS_LOOKED_AT_MAX).copied().find(|&twin| {
            let twin = &calls[twin as usize];
            twin.complete <= complete && twin.complete >= invoke
        });
        calls[call].before = found.unwrap_or(NONE);
        twins.push(call as u32);
    }
}
