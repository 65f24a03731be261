//! The tags of an instance, packed so that the agent's copy of the registry stays small.
//!
//! The tags `v2`, `blue` and `v2` are kept as the text `bluev2` with the end offsets 4 and 6.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// Distinct tags in ascending order. They share one string, and so take less memory than their
/// JSON. A string for each tag would take seven times as much if the tags are short.
#[derive(Clone, Debug)]
pub(crate) struct TagSet {
    text: Box<str>,
    /// The offset in `text` at which each tag ends.
    ends: Box<[u16]>,
}

impl TagSet {
    /// Packs the tags of one member's metadata.
    pub(super) fn new(tags: &[String]) -> Self {
        let mut sorted = Vec::from_iter(tags.iter().map(String::as_str));
        sorted.sort_unstable();
        sorted.dedup();

        let mut ends = Vec::with_capacity(sorted.len());
        let mut end = 0;
        for tag in &sorted {
            end += tag.len();
            debug_assert!(end <= usize::from(u16::MAX), "metadata has at most 16 KiB, not {end}");
            ends.push(end as u16);
        }
        Self { text: sorted.concat().into(), ends: ends.into() }
    }

    /// Returns whether the set has all these tags. Tags are case-insensitive, as in Consul.
    pub fn contains_all(&self, wanted: &[&str]) -> bool {
        wanted.iter().all(|wanted| self.iter().any(|tag| tag.eq_ignore_ascii_case(wanted)))
    }

    /// Returns the distinct tags of several sets in ascending order. It merges the sets instead of
    /// collecting their tags, of which one service can have millions.
    pub fn union<'a>(sets: impl Iterator<Item = &'a Self>) -> impl Iterator<Item = &'a str> {
        let mut rests = Vec::from_iter(sets.filter(|set| !set.ends.is_empty()).map(Self::iter));

        // A min-heap has the next tag of each set, with the position of that set in `rests`.
        let mut heads = BinaryHeap::with_capacity(rests.len());
        for (position, rest) in rests.iter_mut().enumerate() {
            if let Some(tag) = rest.next() {
                heads.push(Reverse((tag, position)));
            }
        }

        // Take the smallest tag, and refill the heap from its set. Equal tags leave the heap one
        // after another, so comparing with the previous tag removes all duplicates.
        let mut previous = None;
        std::iter::from_fn(move || {
            while let Some(Reverse((tag, position))) = heads.pop() {
                if let Some(next) = rests[position].next() {
                    heads.push(Reverse((next, position)));
                }
                if previous != Some(tag) {
                    previous = Some(tag);
                    return Some(tag);
                }
            }
            None
        })
    }

    fn iter(&self) -> impl Iterator<Item = &str> {
        let mut start = 0;
        self.ends.iter().map(move |end| {
            let tag = &self.text[start..usize::from(*end)];
            start += tag.len();
            tag
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_union_has_each_tag_once_and_in_order() {
        let sets = [&["b", "é", "", "b"][..], &[], &["ab", "b", "B"]]
            .map(|tags| TagSet::new(&Vec::from_iter(tags.iter().map(ToString::to_string))));

        assert_eq!(Vec::from_iter(TagSet::union(sets.iter())), ["", "B", "ab", "b", "é"]);
        assert!(sets[2].contains_all(&["AB", "b"]));
        assert!(!sets[2].contains_all(&["b", "a"]));
    }
}
