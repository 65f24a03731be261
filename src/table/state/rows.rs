//! An ordered map from bytes to bytes, for millions of small rows: a copy-on-write B+ tree.
//!
//! The table is cloned after each batch of log entries, and must fit in memory. So a clone shares
//! all nodes with the original, and a write copies only the path to its row. And the leaves, called
//! *blocks*, pack their rows back to back, so that a row needs no allocation of its own:
//!
//! ```text
//! branch:            [ a | k | t ]        one separator key for each child
//!                     /    |    \
//! blocks:     [a b f]   [k m]   [t x z]   about 4 KiB of rows each
//!
//! row:        value length (4 bytes) | key length (4 bytes) | key | value
//! ```
//!
//! A node splits when it overflows, and is dropped when it is empty. Nodes are never merged.
//! [`RowsBuilder`] builds a whole tree from sorted rows, for loading a snapshot.

use std::cmp::Ordering;
use std::ops::Bound;
use std::sync::Arc;
use std::{mem, slice};

/// The size beyond which an insert splits a block. A block with a very long row can be larger.
const BLOCK_LEN_MAX: usize = 4 * 1024;
/// Maximum number of children of a branch. A write copies the shared branches above its row, which
/// is cheap if they are narrow.
const CHILDREN_MAX: usize = 8;
/// The size of a row's header, which holds the lengths of the key and the value.
const HEADER_LEN: usize = 8;
/// The number of rows between two keys that the search of a block compares at first.
const STRIDE: usize = 8;

/// A key and its value.
type Row<'a> = (&'a [u8], &'a [u8]);

/// A map from bytes to bytes, whose clones are O(1).
///
/// Invariants:
/// - The keys are strictly ascending, within a block and from each block to the next.
/// - A write never changes a node that a clone can reach, so a snapshot stays consistent while
///   later log commands are applied.
/// - No node is empty, except for the root block of an empty map.
/// - The shape of the tree depends on the order of the writes, and differs between replicas.
///   Equality and `bytes` therefore depend only on the rows.
#[derive(Clone, Debug, Default)]
pub struct Rows {
    root: Node,
    len: usize,
    /// The bytes of all rows, however they are divided into blocks.
    bytes: usize,
}

#[derive(Clone, Debug)]
enum Node {
    /// A leaf, which is a sequence of encoded rows.
    Block(Arc<[u8]>),
    Branch(Arc<Branch>),
}

/// An inner node, with up to [`CHILDREN_MAX`] children.
#[derive(Clone, Debug)]
struct Branch {
    /// One separator row for each child, without a value. A separator is less than or equal to all
    /// keys of its child, and greater than all keys of earlier children. The exception is the first
    /// separator, which searches ignore.
    ///
    /// Every write may copy the branches above its row, but few writes change their separators. So
    /// the separators are behind an `Arc` of their own.
    keys: Arc<[u8]>,
    children: Vec<Node>,
}

impl Rows {
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn get(&self, key: &[u8]) -> Option<&[u8]> {
        let mut node = &self.root;
        loop {
            match node {
                Node::Branch(branch) => node = &branch.children[branch.child_index(key)],
                Node::Block(block) => return Position::find(block, key).value,
            }
        }
    }

    /// Inserts or replaces a row. Returns the previous value.
    pub fn insert(&mut self, key: &[u8], value: &[u8]) -> Option<Vec<u8>> {
        // The tree grows at the top: a root that splits gets a new root above its two halves.
        let mut previous = None;
        let split_off = self.root.insert(key, value, &mut previous);
        if let Some(right) = split_off {
            let left = mem::take(&mut self.root);
            self.root = Node::new_branch(vec![left, right]);
        }

        self.bytes += row_len(key, value);
        match &previous {
            Some(previous) => self.bytes -= row_len(key, previous),
            None => self.len += 1,
        }
        previous
    }

    /// Removes a row. Returns its value.
    pub fn remove(&mut self, key: &[u8]) -> Option<Vec<u8>> {
        // Look first, because a removal copies the shared branches on its way down.
        let value = self.get(key)?.to_vec();
        self.root.remove(key);
        self.len -= 1;
        self.bytes -= row_len(key, &value);

        // The tree shrinks at the top: a root with only one child is replaced by that child.
        while let Node::Branch(branch) = &self.root
            && branch.children.len() < 2
        {
            self.root = branch.children.first().cloned().unwrap_or_default();
        }

        debug_assert_eq!(self.root.is_empty(), self.len == 0, "{} rows are counted", self.len);
        Some(value)
    }

    /// Returns the rows from this key on, in order.
    pub fn range(&self, from: Bound<&[u8]>) -> RangeIter<'_> {
        // The empty key sorts before all others.
        let (Bound::Included(key) | Bound::Excluded(key)) = from else {
            return self.range(Bound::Included(&[]));
        };

        // Nodes have no pointers to their siblings, because clones share nodes. So the iterator
        // remembers the later children of each branch on the way down.
        let mut node = &self.root;
        let mut later = Vec::new();
        let block = loop {
            match node {
                Node::Branch(branch) => {
                    let index = branch.child_index(key);
                    later.push(branch.children[index + 1..].iter());
                    node = &branch.children[index];
                }
                Node::Block(block) => break block,
            }
        };

        let position = Position::find(block, key);
        let rows = match from {
            Bound::Excluded(_) => position.after,
            Bound::Included(_) | Bound::Unbounded => &block[position.before.len()..],
        };
        RangeIter { rows: RowIter(rows), later }
    }
}

impl PartialEq for Rows {
    fn eq(&self, other: &Self) -> bool {
        self.len == other.len && self.range(Bound::Unbounded).eq(other.range(Bound::Unbounded))
    }
}

impl Eq for Rows {}

impl Default for Node {
    fn default() -> Self {
        Node::Block(Arc::default())
    }
}

impl Node {
    /// Returns a branch with these children, which must be in the order of their keys.
    fn new_branch(children: Vec<Node>) -> Self {
        let mut keys = Vec::new();
        for child in &children {
            append_row(&mut keys, child.first_key(), &[]);
        }
        Node::Branch(Arc::new(Branch { keys: keys.into(), children }))
    }

    /// Returns the separator for a node that was just built or split off.
    fn first_key(&self) -> &[u8] {
        let keys = match self {
            Node::Block(rows) => rows,
            Node::Branch(branch) => &branch.keys,
        };
        RowIter(keys).next().map_or(&[], |(key, _)| key)
    }

    fn is_empty(&self) -> bool {
        match self {
            Node::Block(rows) => rows.is_empty(),
            Node::Branch(branch) => branch.children.is_empty(),
        }
    }

    /// Inserts a row, and stores the value that it replaces in `previous`. Returns the second half
    /// of the node if it was split.
    fn insert(&mut self, key: &[u8], value: &[u8], previous: &mut Option<Vec<u8>>) -> Option<Node> {
        let block = match self {
            Node::Branch(branch) => return Arc::make_mut(branch).insert(key, value, previous),
            Node::Block(block) => block,
        };

        // A block is never changed in place, because a clone may share it.
        let Position { before, value: replaced, after } = Position::find(block, key);
        *previous = replaced.map(<[u8]>::to_vec);
        let header = header(key, value);
        let parts = [before, &header[..], key, value, after];

        // A single row cannot be split, however long it is.
        let others_len = before.len() + after.len();
        if others_len == 0 || others_len + row_len(key, value) <= BLOCK_LEN_MAX {
            *block = concat_shared(&parts);
            return None;
        }

        // When appending, split at the end, so that sequential inserts leave full blocks.
        let whole = parts.concat();
        let middle = if after.is_empty() { before.len() } else { middle_boundary(&whole) };
        debug_assert!(0 < middle && middle < whole.len(), "split at {middle} of {}", whole.len());

        let (left, right) = whole.split_at(middle);
        *block = left.into();
        Some(Node::Block(right.into()))
    }

    /// Removes a row that exists.
    fn remove(&mut self, key: &[u8]) {
        match self {
            Node::Branch(branch) => Arc::make_mut(branch).remove(key),
            Node::Block(block) => {
                let Position { before, value, after } = Position::find(block, key);
                debug_assert!(value.is_some(), "the block lacks the key {key:?}");
                *block = concat_shared(&[before, after]);
            }
        }
    }
}

impl Branch {
    /// Returns the index of the child that this key belongs to.
    fn child_index(&self, key: &[u8]) -> usize {
        RowIter(&self.keys).skip(1).take_while(|(separator, _)| *separator <= key).count()
    }

    /// Returns the offset of a child's separator in `keys`.
    fn separator_offset(&self, child: usize) -> usize {
        RowIter(&self.keys).take(child).map(|(key, _)| HEADER_LEN + key.len()).sum()
    }

    /// Inserts a row below this branch, as [`Node::insert`] does.
    fn insert(&mut self, key: &[u8], value: &[u8], previous: &mut Option<Vec<u8>>) -> Option<Node> {
        // The branch itself changes only if the child has split.
        let index = self.child_index(key);
        let sibling = self.children[index].insert(key, value, previous)?;
        let sibling_index = index + 1;
        self.insert_child(sibling_index, sibling);

        let len = self.children.len();
        if len <= CHILDREN_MAX {
            return None;
        }

        // When appending, split at the end, so that sequential inserts leave full branches.
        let middle = if sibling_index == len - 1 { sibling_index } else { len / 2 };
        Some(Node::Branch(Arc::new(self.split_off(middle))))
    }

    fn insert_child(&mut self, index: usize, child: Node) {
        let separator = child.first_key();
        let (before, after) = self.keys.split_at(self.separator_offset(index));
        self.keys = concat_shared(&[before, &header(separator, &[]), separator, after]);
        self.children.insert(index, child);
        debug_assert_eq!(RowIter(&self.keys).count(), self.children.len(), "inserted at {index}");
    }

    /// Moves the children from this index on into a new branch.
    fn split_off(&mut self, index: usize) -> Branch {
        let (left_keys, right_keys) = self.keys.split_at(self.separator_offset(index));
        let right = Branch { keys: right_keys.into(), children: self.children.split_off(index) };
        self.keys = left_keys.into();
        self.children.shrink_to_fit();
        right
    }

    /// Removes a row that exists. A child is dropped once it is empty, and is never merged with a
    /// sibling.
    fn remove(&mut self, key: &[u8]) {
        let index = self.child_index(key);
        self.children[index].remove(key);

        if self.children[index].is_empty() {
            let before = &self.keys[..self.separator_offset(index)];
            let after = &self.keys[self.separator_offset(index + 1)..];
            self.keys = concat_shared(&[before, after]);
            self.children.remove(index);
        }
    }
}

/// A block, divided at the place where a key is or would be inserted.
struct Position<'a> {
    /// The rows with smaller keys.
    before: &'a [u8],
    /// The value of the key, if the block has it.
    value: Option<&'a [u8]>,
    /// The rows with greater keys.
    after: &'a [u8],
}

impl<'a> Position<'a> {
    /// Searches a block from its start. Rows differ in length, which rules out a binary search.
    fn find(block: &'a [u8], key: &[u8]) -> Self {
        // Comparing a key costs more than passing over its row, so approach it in strides.
        let mut rows = RowIter(block);
        let mut ahead = rows.clone();
        while ahead.nth(STRIDE - 1).is_some_and(|(row_key, _)| row_key < key) {
            rows = ahead.clone();
        }

        loop {
            let rest = rows.0;
            let before = &block[..block.len() - rest.len()];
            let Some((row_key, value)) = rows.next() else {
                return Self { before, value: None, after: rest };
            };

            match row_key.cmp(key) {
                Ordering::Less => {}
                Ordering::Equal => return Self { before, value: Some(value), after: rows.0 },
                Ordering::Greater => return Self { before, value: None, after: rest },
            }
        }
    }
}

/// A builder of a map from rows in the order of their keys. It fills each block once, whereas each
/// insert would copy a block.
#[derive(Default)]
pub struct RowsBuilder {
    blocks: Vec<Node>,
    /// The encoded rows of the block that is being filled.
    rows: Vec<u8>,
    last_key: Vec<u8>,
    len: usize,
    bytes: usize,
}

impl RowsBuilder {
    /// Adds a row. Returns false if its key is not after the last one.
    pub fn push(&mut self, key: &[u8], value: &[u8]) -> bool {
        if self.len > 0 && *key <= self.last_key[..] {
            return false;
        }

        if self.rows.len() + row_len(key, value) > BLOCK_LEN_MAX {
            self.end_block();
        }
        append_row(&mut self.rows, key, value);

        self.last_key.clear();
        self.last_key.extend_from_slice(key);
        self.len += 1;
        self.bytes += row_len(key, value);
        true
    }

    fn end_block(&mut self) {
        if !self.rows.is_empty() {
            self.blocks.push(Node::Block(self.rows[..].into()));
            self.rows.clear();
        }
    }

    /// Builds the branches above the blocks, one level at a time.
    pub fn finish(mut self) -> Rows {
        self.end_block();

        let mut nodes = self.blocks;
        while nodes.len() > 1 {
            nodes =
                nodes.chunks(CHILDREN_MAX).map(|nodes| Node::new_branch(nodes.to_vec())).collect();
        }
        Rows { root: nodes.pop().unwrap_or_default(), len: self.len, bytes: self.bytes }
    }
}

/// An iterator over the rows of a block. It holds the bytes that have not been read yet.
#[derive(Clone, Debug)]
struct RowIter<'a>(&'a [u8]);

impl<'a> Iterator for RowIter<'a> {
    type Item = Row<'a>;

    fn next(&mut self) -> Option<Row<'a>> {
        let (header, rest) = self.0.split_first_chunk()?;
        let lengths = u64::from_le_bytes(*header);
        let key_len = (lengths >> 32) as usize;
        let value_len = lengths as u32 as usize;

        let (key, rest) = rest.split_at(key_len);
        let (value, rest) = rest.split_at(value_len);
        self.0 = rest;
        Some((key, value))
    }
}

/// An iterator over the rows of a map, in order.
pub struct RangeIter<'a> {
    /// The rest of the current block.
    rows: RowIter<'a>,
    /// For each branch above the current block, from the root down, the children that remain to be
    /// visited.
    later: Vec<slice::Iter<'a, Node>>,
}

impl<'a> Iterator for RangeIter<'a> {
    type Item = Row<'a>;

    fn next(&mut self) -> Option<Row<'a>> {
        loop {
            if let Some(row) = self.rows.next() {
                return Some(row);
            }

            // The block is exhausted, so continue depth-first to the next one.
            match self.later.last_mut()?.next() {
                Some(Node::Branch(branch)) => self.later.push(branch.children.iter()),
                Some(Node::Block(block)) => self.rows = RowIter(block),
                None => {
                    self.later.pop();
                }
            }
        }
    }
}

fn row_len(key: &[u8], value: &[u8]) -> usize {
    HEADER_LEN + key.len() + value.len()
}

/// Encodes the header of a row: the key's length in the high 32 bits, and the value's in the low.
fn header(key: &[u8], value: &[u8]) -> [u8; HEADER_LEN] {
    let len = |bytes: &[u8]| u64::from(u32::try_from(bytes.len()).expect("no text has 4 GB"));
    ((len(key) << 32) | len(value)).to_le_bytes()
}

fn append_row(rows: &mut Vec<u8>, key: &[u8], value: &[u8]) {
    rows.extend_from_slice(&header(key, value));
    rows.extend_from_slice(key);
    rows.extend_from_slice(value);
}

fn concat_shared(parts: &[&[u8]]) -> Arc<[u8]> {
    parts.concat().into()
}

/// Returns the boundary between two rows that is nearest to the middle of a block.
fn middle_boundary(block: &[u8]) -> usize {
    let row_ends = RowIter(block).scan(0, |end, (key, value)| {
        *end += row_len(key, value);
        Some(*end)
    });
    let boundaries = row_ends.take_while(|end| *end < block.len());
    boundaries.min_by_key(|boundary| boundary.abs_diff(block.len() / 2)).expect("two rows")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    fn key() -> impl Strategy<Value = Vec<u8>> {
        // Short keys, so that many repeat, and some that fill a block.
        prop_oneof![
            9 => proptest::collection::vec(0..8_u8, 0..4),
            1 => (0..8_u8).prop_map(|byte| vec![byte; BLOCK_LEN_MAX / 2]),
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            failure_persistence: None,
            ..ProptestConfig::default()
        })]

        #[test]
        fn rows_are_found_listed_and_removed_as_in_a_map_of_the_standard_library(
            writes in proptest::collection::vec(
                (key(), proptest::option::weighted(0.7, 0..300_usize)),
                0..600,
            ),
            from in key(),
        ) {
            let mut rows = Rows::default();
            let mut map = BTreeMap::new();
            for (at, (key, write)) in writes.iter().enumerate() {
                let before = at.is_multiple_of(100).then(|| (rows.clone(), map.clone()));
                let (found, expected) = match write {
                    Some(len) => {
                        let value = vec![at as u8; *len];
                        (rows.insert(key, &value), map.insert(key.clone(), value))
                    }
                    None => (rows.remove(key), map.remove(key)),
                };
                prop_assert_eq!(found, expected);
                prop_assert_eq!(rows.get(key), map.get(key).map(|value| &value[..]));
                if let Some((rows, map)) = before {
                    prop_assert!(is_same(&rows, &map), "a clone has changed");
                }
            }
            prop_assert!(is_same(&rows, &map));
            for from in [Bound::Included(&from[..]), Bound::Excluded(&from[..])] {
                let expected = map.range::<[u8], _>((from, Bound::Unbounded));
                prop_assert!(
                    rows.range(from).eq(expected.map(|(key, value)| (&key[..], &value[..])))
                );
            }
            let mut builder = RowsBuilder::default();
            prop_assert!(map.iter().all(|(key, value)| builder.push(key, value)));
            prop_assert!(map.keys().next_back().is_none_or(|last| !builder.push(last, &[])));
            prop_assert!(builder.finish() == rows);
        }
    }

    fn is_same(rows: &Rows, map: &BTreeMap<Vec<u8>, Vec<u8>>) -> bool {
        let expected = map.iter().map(|(key, value)| (&key[..], &value[..]));
        rows.len() == map.len() && rows.range(Bound::Unbounded).eq(expected)
    }
}
