//! The calls that are *pending* in the frontier search: invoked, and still to return.
//!
//! The search keeps millions of sets of pending calls, so a set must be small. Few calls are
//! pending at the same time, however long the history is. Each of them therefore occupies one of
//! 128 *slots* until it returns, and a set of calls is a bitmap of slots.

use super::budget::StopReason;
use super::history::{CallId, ClassId, NO_CALL, PreparedCall};

/// A set of pending calls, with one bit for each slot.
pub(super) type SlotSet = u128;
const SLOT_COUNT: usize = SlotSet::BITS as usize;

/// The pending calls, by slot.
///
/// Invariants:
/// - A slot is in `occupied` if and only if it holds a call, and `reads` is a subset.
/// - A call waits only for an occupied slot. Slots are reused, so a stale reference would be
///   mistaken for a later call.
pub(super) struct PendingCalls {
    slots: [Slot; SLOT_COUNT],
    occupied: SlotSet,
    reads: SlotSet,
}

#[derive(Clone, Copy)]
struct Slot {
    /// The call, or [`NO_CALL`] if the slot is free.
    call: CallId,
    class: ClassId,
    /// The slot of an interchangeable call that must be taken first (see [`super::history`]).
    twin: Option<u8>,
}

impl PendingCalls {
    pub fn new() -> Self {
        let free = Slot { call: NO_CALL, class: 0, twin: None };
        Self { slots: [free; SLOT_COUNT], occupied: 0, reads: 0 }
    }

    /// Puts a call into the lowest free slot.
    pub fn admit(&mut self, id: CallId, call: &PreparedCall) -> Result<(), StopReason> {
        let slot = self.occupied.trailing_ones() as usize;
        if slot == SLOT_COUNT {
            return Err("more than 128 operations overlap");
        }
        debug_assert_eq!(self.slots[slot].call, NO_CALL, "free slot {slot} holds a call");

        // A twin that has already returned has no slot, and the call need not wait for it.
        let twin = match call.twin {
            NO_CALL => None,
            twin => self.slot_of(twin),
        };
        self.slots[slot] = Slot { call: id, class: call.class, twin };
        self.occupied |= 1 << slot;
        if call.is_read {
            self.reads |= 1 << slot;
        }
        Ok(())
    }

    /// Frees the slot of a call that has returned.
    pub fn release(&mut self, slot: u8) {
        debug_assert!(contains(self.occupied, slot), "slot {slot} is released twice");
        self.occupied &= !(1 << slot);
        self.reads &= !(1 << slot);
        self.slots[slot as usize].call = NO_CALL;

        // Every order has taken the call by now, so no other call has to wait for it.
        for other in slots_in(self.occupied) {
            if self.slots[other].twin == Some(slot) {
                self.slots[other].twin = None;
            }
        }
    }

    pub fn slot_of(&self, call: CallId) -> Option<u8> {
        let slot = self.slots.iter().position(|slot| slot.call == call)?;
        Some(slot as u8)
    }

    pub fn all(&self) -> SlotSet {
        self.occupied
    }

    pub fn reads(&self) -> SlotSet {
        self.reads
    }

    /// Returns the calls that may change the state.
    pub fn writes(&self) -> SlotSet {
        self.occupied & !self.reads
    }

    pub fn class(&self, slot: usize) -> ClassId {
        self.slots[slot].class
    }

    /// Returns whether the call in `slot` has a twin that must be added to `taken` first.
    pub fn waits_for_twin(&self, slot: usize, taken: SlotSet) -> bool {
        let Some(twin) = self.slots[slot].twin else { return false };
        debug_assert!(contains(self.occupied, twin), "the twin of slot {slot} has returned");
        !contains(taken, twin)
    }
}

fn contains(set: SlotSet, slot: u8) -> bool {
    set & (1 << slot) != 0
}

/// Iterates over the slots of a set in ascending order.
pub(super) fn slots_in(mut set: SlotSet) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        if set == 0 {
            return None;
        }
        let lowest = set.trailing_zeros() as usize;
        // Subtracting 1 flips the lowest set bit and the zeros below it, so this clears that bit.
        set &= set - 1;
        Some(lowest)
    })
}
