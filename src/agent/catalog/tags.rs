//! The tags of an instance, in the form in which the copy keeps them.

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

        let mut end = 0;
        let ends = sorted.iter().map(|tag| {
            end += tag.len();
            debug_assert!(end <= usize::from(u16::MAX), "metadata has at most 16 KiB, not {end}");
            end as u16
        });
        Self { ends: ends.collect(), text: sorted.concat().into() }
    }

    /// Returns whether the set has all these tags. Tags are case-insensitive, as in Consul.
    pub fn contains_all(&self, wanted: &[&str]) -> bool {
        wanted.iter().all(|wanted| self.iter().any(|tag| tag.eq_ignore_ascii_case(wanted)))
    }

    /// Returns the distinct tags of several sets in ascending order. It merges the sets instead of
    /// collecting their tags, of which one service can have millions.
    pub fn union<'a>(sets: impl Iterator<Item = &'a Self>) -> impl Iterator<Item = &'a str> {
        let mut rests = Vec::from_iter(sets.filter(|set| !set.ends.is_empty()).map(Self::iter));
        let firsts = rests.iter_mut().enumerate();
        let mut heads = BinaryHeap::from_iter(
            firsts.filter_map(|(index, rest)| Some(Reverse((rest.next()?, index)))),
        );

        let mut previous = None;
        let merged = std::iter::from_fn(move || {
            let Reverse((tag, index)) = heads.pop()?;
            heads.extend(rests[index].next().map(|next| Reverse((next, index))));
            Some(tag)
        });
        merged.filter(move |tag| previous.replace(*tag) != Some(*tag))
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
