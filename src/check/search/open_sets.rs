//! The sets of open calls that a search has taken, and the pruning that they allow.
//!
//! An *open* call never returned, so it may take effect at any later time, or never. With `n` open
//! calls, a search could reach the same point with 2ⁿ different sets of them taken. Most of those
//! sets are redundant: a path that has taken fewer open calls can still do everything that a path
//! with more of them can do. The smaller set *dominates* the larger one.
//!
//! For example, suppose that the open calls A and B write 1 and 2. The state 2 is reached by taking
//! A and B, and also by taking only B. The set {B} dominates {A, B}, because A remains available to
//! explain a later read of 1.
//!
//! [`OpenSets`] stores the sets, and [`MinimalSets`] remembers those that are not dominated.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::hash::Hash;

use crate::hash::FastHash;

/// A position in the history's list of open calls.
pub(super) type OpenPosition = u32;
/// The id of a set of open calls in [`OpenSets`].
pub(super) type OpenSet = u32;
/// The id of the empty set.
pub(super) const EMPTY: OpenSet = 0;

const WORD_BITS: usize = u64::BITS as usize;

/// A store of immutable sets of open calls.
///
/// Each distinct set is stored once, so sets are copied and compared by id. All bitmaps have the
/// same length, with one bit for each open call of the history.
pub(super) struct OpenSets {
    /// The bitmap of each set, by id.
    bitmaps: Vec<Box<[u64]>>,
    /// The inverse of `bitmaps`.
    ids: HashMap<Box<[u64]>, OpenSet, FastHash>,
    /// The cached results of [`with`](Self::with).
    additions: HashMap<(OpenSet, OpenPosition), OpenSet, FastHash>,
}

impl OpenSets {
    /// Creates a store that contains only the empty set.
    pub fn new(open_call_count: usize) -> Self {
        let empty: Box<[u64]> = vec![0; open_call_count.div_ceil(WORD_BITS)].into();
        Self {
            bitmaps: vec![empty.clone()],
            ids: HashMap::from_iter([(empty, EMPTY)]),
            additions: HashMap::default(),
        }
    }

    /// Returns the set that has one more call. An open call takes effect at most once, so `set`
    /// must not contain the call yet.
    pub fn with(&mut self, set: OpenSet, call: OpenPosition) -> OpenSet {
        debug_assert!(!self.contains(set, call), "open call {call} is taken twice");
        if let Some(&cached) = self.additions.get(&(set, call)) {
            return cached;
        }

        let mut bitmap = self.bitmaps[set as usize].clone();
        bitmap[call as usize / WORD_BITS] |= 1 << (call as usize % WORD_BITS);
        let larger = self.intern(bitmap);
        self.additions.insert((set, call), larger);
        larger
    }

    pub fn contains(&self, set: OpenSet, call: OpenPosition) -> bool {
        let word = self.bitmaps[set as usize][call as usize / WORD_BITS];
        word & (1 << (call as usize % WORD_BITS)) != 0
    }

    /// Estimates the memory of the store, which has each bitmap in `bitmaps` and in `ids`.
    pub fn bytes(&self) -> usize {
        2 * self.bitmaps.len() * size_of_val(&*self.bitmaps[EMPTY as usize])
    }

    /// Returns the id of a bitmap, and stores the bitmap if it is new.
    fn intern(&mut self, bitmap: Box<[u64]>) -> OpenSet {
        if let Some(&id) = self.ids.get(&bitmap) {
            return id;
        }

        let id = self.bitmaps.len() as OpenSet;
        self.bitmaps.push(bitmap.clone());
        self.ids.insert(bitmap, id);
        debug_assert_eq!(self.ids.len(), self.bitmaps.len(), "each set has exactly one id");
        id
    }

    /// Returns whether `large` contains all of `small`.
    fn is_subset(&self, small: OpenSet, large: OpenSet) -> bool {
        if small == large || small == EMPTY {
            return true;
        }
        let small = &self.bitmaps[small as usize];
        let large = &self.bitmaps[large as usize];
        small.iter().zip(large).all(|(small_word, large_word)| small_word & !large_word == 0)
    }
}

/// The sets of open calls with which a search has reached each of its points, or *keys*.
///
/// Each key has at least one set, and none of its sets dominates another. A search may have
/// millions of keys, so their sets form linked lists within one vector, which avoids an allocation
/// for each key.
pub(super) struct MinimalSets<K> {
    /// The index of each key's first link.
    heads: HashMap<K, u32, FastHash>,
    /// The links of all lists. A link that is removed from its list stays in the vector.
    links: Vec<Link>,
}

#[derive(Clone, Copy)]
struct Link {
    set: OpenSet,
    /// The index of the next link, or [`END`].
    next: u32,
}

/// The end of a list.
const END: u32 = u32::MAX;

impl<K: Eq + Hash + Copy> MinimalSets<K> {
    pub fn new() -> Self {
        Self { heads: HashMap::default(), links: Vec::new() }
    }

    /// Records that `key` was reached with `set`. Returns false if that is redundant, because the
    /// key already has the same set or one that dominates it.
    pub fn insert(&mut self, sets: &OpenSets, key: K, set: OpenSet) -> bool {
        let new_index = self.links.len() as u32;
        let head = match self.heads.entry(key) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => {
                new.insert(new_index);
                self.links.push(Link { set, next: END });
                return true;
            }
        };
        debug_assert!(*head < new_index, "a key has no set");

        if list(&self.links, *head).any(|known| sets.is_subset(known, set)) {
            return false;
        }

        // Unlink the sets that the new one dominates.
        let mut previous = END;
        let mut index = *head;
        while index != END {
            let link = self.links[index as usize];
            if !sets.is_subset(set, link.set) {
                previous = index;
            } else if previous == END {
                *head = link.next;
            } else {
                self.links[previous as usize].next = link.next;
            }
            index = link.next;
        }

        self.links.push(Link { set, next: *head });
        *head = new_index;
        true
    }

    /// Returns whether a set that was inserted for `key` has not been dominated since.
    pub fn is_still_minimal(&self, key: K, set: OpenSet) -> bool {
        // Nothing is smaller than the empty set, so the lookup can be skipped.
        if set == EMPTY {
            return true;
        }
        let Some(&head) = self.heads.get(&key) else { return false };
        list(&self.links, head).any(|known| known == set)
    }

    /// Calls `visit` with every key and each of its sets.
    pub fn for_each(&self, mut visit: impl FnMut(K, OpenSet)) {
        for (&key, &head) in &self.heads {
            for set in list(&self.links, head) {
                visit(key, set);
            }
        }
    }

    /// Returns the number of sets that occupy memory, which includes the dominated ones.
    pub fn len(&self) -> usize {
        self.links.len()
    }

    pub fn clear(&mut self) {
        self.heads.clear();
        self.links.clear();
    }
}

/// Iterates over the sets of the list that begins at `index`.
fn list(links: &[Link], mut index: u32) -> impl Iterator<Item = OpenSet> {
    std::iter::from_fn(move || {
        if index == END {
            return None;
        }
        let link = links[index as usize];
        index = link.next;
        Some(link.set)
    })
}
