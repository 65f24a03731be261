//! An ordered map of bytes for very many small entries: a B+ tree.
//!
//! The leaves are blocks of rows in the order of their keys, so that a row takes little more memory
//! than its bytes. Clones share all blocks and branches that were not changed since.

use std::cmp::Ordering;
use std::ops::Bound;
use std::sync::Arc;
use std::{iter, mem, slice};

/// Maximum size of a block, unless it has only one row.
const BLOCK_LEN_MAX: usize = 4 * 1024;
const CHILDREN_MAX: usize = 8;
/// The lengths of the key and value, which are at the beginning of a row.
const HEAD_LEN: usize = 8;

type Row<'a> = (&'a [u8], &'a [u8]);

#[derive(Clone, Debug, Default)]
pub struct Rows {
    root: Node,
    len: usize,
    /// The bytes of all rows, however they are divided into blocks.
    bytes: usize,
}

#[derive(Clone, Debug)]
enum Node {
    /// Rows as bytes.
    Block(Arc<[u8]>),
    Branch(Arc<Branch>),
}

/// The children of a node. Only an empty tree has a branch without children.
#[derive(Clone, Debug)]
struct Branch {
    /// One separator row for each child, without a value. A separator is less than or equal to all
    /// keys of its child, and greater than all keys of earlier children. The first separator is
    /// unused.
    ///
    /// Every write copies the branches above its row, but few writes change their keys.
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
                Node::Branch(branch) => node = &branch.children[branch.child_of(key)],
                Node::Block(block) => {
                    let (_, rest) = split(block, key);
                    return RowIter(rest)
                        .next()
                        .filter(|(found, _)| *found == key)
                        .map(|(_, value)| value);
                }
            }
        }
    }

    /// Inserts or replaces a row. Returns the previous value.
    pub fn insert(&mut self, key: &[u8], value: &[u8]) -> Option<Vec<u8>> {
        let mut previous = None;
        if let Some(right) = self.root.insert(key, value, &mut previous) {
            let left = mem::take(&mut self.root);
            self.root = Node::above(vec![left, right]);
        }
        self.len += usize::from(previous.is_none());
        self.bytes += row_len(key, value);
        self.bytes -= previous.as_ref().map_or(0, |previous| row_len(key, previous));
        previous
    }

    /// Removes a row. Returns its value.
    pub fn remove(&mut self, key: &[u8]) -> Option<Vec<u8>> {
        let value = self.get(key)?.to_vec();
        self.root.remove(key);
        self.len -= 1;
        self.bytes -= row_len(key, &value);
        while let Node::Branch(branch) = &self.root
            && branch.children.len() < 2
        {
            self.root = branch.children.first().cloned().unwrap_or_default();
        }
        Some(value)
    }

    /// Returns the rows from this key on, in order.
    pub fn range(&self, from: Bound<&[u8]>) -> RangeIter<'_> {
        let (Bound::Included(key) | Bound::Excluded(key)) = from else {
            return self.range(Bound::Included(&[]));
        };
        let mut node = &self.root;
        let mut later = Vec::new();
        let block = loop {
            match node {
                Node::Branch(branch) => {
                    let at = branch.child_of(key);
                    later.push(branch.children[at + 1..].iter());
                    node = &branch.children[at];
                }
                Node::Block(block) => break block,
            }
        };
        let mut rows = RowIter(split(block, key).1);
        if let Bound::Excluded(key) = from
            && rows.clone().next().is_some_and(|(first, _)| first == key)
        {
            rows.next();
        }
        RangeIter { rows, later }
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
    fn above(children: Vec<Node>) -> Self {
        let mut keys = Vec::new();
        children.iter().for_each(|child| append(&mut keys, child.first_key(), &[]));
        Node::Branch(Arc::new(Branch { keys: keys.into(), children }))
    }

    /// Returns a lower bound of the keys of this node, which was just split off.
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

    /// Inserts a row. Returns the second half of the node if it was split.
    fn insert(&mut self, key: &[u8], value: &[u8], previous: &mut Option<Vec<u8>>) -> Option<Node> {
        let block = match self {
            Node::Branch(branch) => return Arc::make_mut(branch).insert(key, value, previous),
            Node::Block(block) => block,
        };
        let (before, mut after) = split(block, key);
        let mut rest = RowIter(after);
        if let Some((_, value)) = rest.next().filter(|(found, _)| *found == key) {
            *previous = Some(value.to_vec());
            after = rest.0;
        }
        let head = head(key, value);
        let parts = [before, &head[..], key, value, after];
        if parts.iter().map(|part| part.len()).sum::<usize>() <= BLOCK_LEN_MAX
            || before.len() + after.len() == 0
        {
            *block = join(&parts);
            return None;
        }
        let whole = parts.concat();
        // When appending, split at the end, so that sequential inserts leave full blocks.
        let middle = if after.is_empty() { before.len() } else { middle(&whole) };
        let (left, right) = whole.split_at(middle);
        *block = left.into();
        Some(Node::Block(right.into()))
    }

    /// Removes a row that exists.
    fn remove(&mut self, key: &[u8]) {
        match self {
            Node::Branch(branch) => Arc::make_mut(branch).remove(key),
            Node::Block(block) => {
                let (before, after) = split(block, key);
                let mut rest = RowIter(after);
                rest.next();
                *block = join(&[before, rest.0]);
            }
        }
    }
}

impl Branch {
    /// Returns the index of the child that this key belongs to.
    fn child_of(&self, key: &[u8]) -> usize {
        RowIter(&self.keys).skip(1).take_while(|(first, _)| *first <= key).count()
    }

    /// Returns the offset of the key of a child.
    fn key_at(&self, child: usize) -> usize {
        RowIter(&self.keys).take(child).map(|(key, _)| HEAD_LEN + key.len()).sum()
    }

    fn insert(&mut self, key: &[u8], value: &[u8], previous: &mut Option<Vec<u8>>) -> Option<Node> {
        let at = self.child_of(key) + 1;
        let new = self.children[at - 1].insert(key, value, previous)?;
        let (before, after) = self.keys.split_at(self.key_at(at));
        self.keys = join(&[before, &head(new.first_key(), &[]), new.first_key(), after]);
        self.children.insert(at, new);
        let len = self.children.len();
        if len <= CHILDREN_MAX {
            return None;
        }
        let middle = if at + 1 == len { at } else { len / 2 };
        let (left_keys, right_keys) = self.keys.split_at(self.key_at(middle));
        let right = Branch { keys: right_keys.into(), children: self.children.split_off(middle) };
        self.keys = left_keys.into();
        self.children.shrink_to_fit();
        Some(Node::Branch(Arc::new(right)))
    }

    fn remove(&mut self, key: &[u8]) {
        let at = self.child_of(key);
        self.children[at].remove(key);
        if self.children[at].is_empty() {
            self.children.remove(at);
            self.keys = join(&[&self.keys[..self.key_at(at)], &self.keys[self.key_at(at + 1)..]]);
        }
    }
}

/// Builds a map from rows in the order of their keys.
#[derive(Default)]
pub struct RowsBuilder {
    blocks: Vec<Node>,
    /// The rows of the next block.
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
        append(&mut self.rows, key, value);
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

    pub fn finish(mut self) -> Rows {
        self.end_block();
        let mut nodes = self.blocks;
        while nodes.len() > 1 {
            nodes = nodes.chunks(CHILDREN_MAX).map(|nodes| Node::above(nodes.to_vec())).collect();
        }
        Rows { root: nodes.pop().unwrap_or_default(), len: self.len, bytes: self.bytes }
    }
}

/// The rows in a block.
#[derive(Clone, Debug)]
struct RowIter<'a>(&'a [u8]);

impl<'a> Iterator for RowIter<'a> {
    type Item = Row<'a>;

    fn next(&mut self) -> Option<Row<'a>> {
        let (head, rest) = self.0.split_first_chunk()?;
        let lengths = u64::from_le_bytes(*head);
        let (key, rest) = rest.split_at((lengths >> 32) as usize);
        let (value, rest) = rest.split_at(lengths as u32 as usize);
        self.0 = rest;
        Some((key, value))
    }
}

/// The rows of a map, in order.
pub struct RangeIter<'a> {
    rows: RowIter<'a>,
    /// A stack of the nodes that remain to be visited after these rows.
    later: Vec<slice::Iter<'a, Node>>,
}

impl<'a> Iterator for RangeIter<'a> {
    type Item = Row<'a>;

    fn next(&mut self) -> Option<Row<'a>> {
        loop {
            if let Some(row) = self.rows.next() {
                return Some(row);
            }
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
    HEAD_LEN + key.len() + value.len()
}

fn head(key: &[u8], value: &[u8]) -> [u8; HEAD_LEN] {
    let len = |bytes: &[u8]| u64::from(u32::try_from(bytes.len()).expect("no text has 4 GB"));
    ((len(key) << 32) | len(value)).to_le_bytes()
}

fn append(rows: &mut Vec<u8>, key: &[u8], value: &[u8]) {
    [&head(key, value)[..], key, value].iter().for_each(|part| rows.extend_from_slice(part));
}

fn join(parts: &[&[u8]]) -> Arc<[u8]> {
    parts.concat().into()
}

/// Splits a block before the row with this key, or where that row would be inserted.
fn split<'a>(block: &'a [u8], key: &[u8]) -> (&'a [u8], &'a [u8]) {
    let mut rows = RowIter(block);
    let mut rest = rows.0;
    while rows.next().is_some_and(|(other, _)| other.cmp(key) == Ordering::Less) {
        rest = rows.0;
    }
    block.split_at(block.len() - rest.len())
}

/// Returns the end of the row that is nearest to the middle.
fn middle(block: &[u8]) -> usize {
    let mut rows = RowIter(block);
    let ends = iter::from_fn(|| rows.next().map(|_| block.len() - rows.0.len()));
    ends.take_while(|end| *end < block.len())
        .min_by_key(|end| end.abs_diff(block.len() / 2))
        .expect("two rows")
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
