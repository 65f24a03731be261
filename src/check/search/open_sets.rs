//! Interns the sets of open calls that a search has taken.
//!
//! An open call never has to take effect. If two paths reach the same state with the same returned
//! calls, and one took a subset of the other's open calls, it dominates the other, which is pruned.
//! This keeps histories with many timed-out calls tractable.

use std::collections::HashMap;

use crate::hash::FastHash;

/// The id of an interned set. The empty set is 0.
pub(super) type OpenSet = u32;
pub(super) const EMPTY: OpenSet = 0;

pub(super) struct OpenSets {
    sets: Vec<Box<[u64]>>,
    number_of: HashMap<Box<[u64]>, OpenSet, FastHash>,
    with: HashMap<(OpenSet, u32), OpenSet, FastHash>,
}

impl OpenSets {
    /// Creates a store for sets of elements below `universe`.
    pub fn new(universe: usize) -> Self {
        let empty: Box<[u64]> = vec![0; universe.div_ceil(64)].into();
        Self {
            sets: vec![empty.clone()],
            number_of: HashMap::from_iter([(empty, EMPTY)]),
            with: HashMap::default(),
        }
    }

    /// Estimates the memory of the sets so far. Each has a bit for every open call, twice.
    pub fn bytes(&self) -> usize {
        2 * self.sets.len() * size_of_val(&*self.sets[0])
    }

    pub fn contains(&self, set: OpenSet, element: u32) -> bool {
        self.sets[set as usize][element as usize / 64] & (1 << (element % 64)) != 0
    }

    pub fn with(&mut self, set: OpenSet, element: u32) -> OpenSet {
        if let Some(&number) = self.with.get(&(set, element)) {
            return number;
        }
        let mut larger = self.sets[set as usize].clone();
        larger[element as usize / 64] |= 1 << (element % 64);
        let number = match self.number_of.get(&larger) {
            Some(&number) => number,
            None => {
                let number = self.sets.len() as OpenSet;
                self.sets.push(larger.clone());
                self.number_of.insert(larger, number);
                number
            }
        };
        self.with.insert((set, element), number);
        number
    }

    /// Returns whether `large` contains all of `small`.
    pub fn is_subset(&self, small: OpenSet, large: OpenSet) -> bool {
        small == large
            || small == EMPTY
            || self.sets[small as usize]
                .iter()
                .zip(&self.sets[large as usize])
                .all(|(s, l)| s & !l == 0)
    }
}

/// The minimal sets with which each key was reached. No set is a subset of another.
pub(super) struct SmallestSets<K> {
    first: HashMap<K, u32, FastHash>,
    links: Vec<Link>,
}

struct Link {
    set: OpenSet,
    next: u32,
}

const END: u32 = u32::MAX;

impl<K: Eq + std::hash::Hash + Copy> SmallestSets<K> {
    pub fn new() -> Self {
        Self { first: HashMap::default(), links: Vec::new() }
    }

    pub fn clear(&mut self) {
        self.first.clear();
        self.links.clear();
    }

    /// Returns the number of sets that were added since the last [`clear`](Self::clear).
    pub fn len(&self) -> usize {
        self.links.len()
    }

    /// Adds a set unless the key has a subset of it already, and returns whether it was added.
    /// Supersets of the new set are removed.
    pub fn insert(&mut self, sets: &OpenSets, key: K, set: OpenSet) -> bool {
        let fresh = self.links.len() as u32;
        let first = match self.first.entry(key) {
            std::collections::hash_map::Entry::Vacant(vacant) => {
                vacant.insert(fresh);
                self.links.push(Link { set, next: END });
                return true;
            }
            std::collections::hash_map::Entry::Occupied(occupied) => occupied.into_mut(),
        };
        let mut at = *first;
        while at != END {
            if sets.is_subset(self.links[at as usize].set, set) {
                return false;
            }
            at = self.links[at as usize].next;
        }
        let mut at = *first;
        let mut previous = END;
        while at != END {
            let next = self.links[at as usize].next;
            if sets.is_subset(set, self.links[at as usize].set) {
                match previous {
                    END => *first = next,
                    previous => self.links[previous as usize].next = next,
                }
            } else {
                previous = at;
            }
            at = next;
        }
        self.links.push(Link { set, next: *first });
        *first = fresh;
        true
    }

    /// Calls `visit` with every key and each of its sets.
    pub fn for_each(&self, mut visit: impl FnMut(K, OpenSet)) {
        for (&key, &first) in &self.first {
            let mut at = first;
            while at != END {
                let link = &self.links[at as usize];
                visit(key, link.set);
                at = link.next;
            }
        }
    }

    /// Returns whether an added set is still there: no subset has replaced it.
    pub fn holds(&self, key: K, set: OpenSet) -> bool {
        if set == EMPTY {
            return true;
        }
        let mut at = self.first.get(&key).copied().unwrap_or(END);
        while at != END {
            let link = &self.links[at as usize];
            if link.set == set {
                return true;
            }
            at = link.next;
        }
        false
    }
}
