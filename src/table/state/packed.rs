//! A typed, ordered map on top of the byte map [`Rows`].
//!
//! Decoded entries are expensive: each string is an allocation of its own. [`PackedMap`] therefore
//! keeps its entries encoded, and decodes them on every read. A million small entries then take a
//! tenth of the memory.
//!
//! Values are encoded with postcard. Keys implement [`PackedKey`] instead, because their bytes must
//! sort as the keys do:
//!
//! ```text
//! name "job"                 j o b
//! number 258                 0 0 0 0 0 0 1 2
//! member "a" of group "db"   d b 0 a
//! ```
//!
//! These encodings exist only in memory, so they may change freely. The file has the map, then its
//! builder, and last the encodings of the keys.

use std::borrow::Cow;
use std::fmt;
use std::marker::PhantomData;
use std::ops::Bound;

use quorate_api::{Group, LeaseId, Member, Name, Page, committed};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::rows::{Rows, RowsBuilder};

/// The initial capacity of the buffer for an encoded value. It fits a usual registration.
const VALUE_LEN_USUAL: usize = 128;

/// A key of a [`PackedMap`].
pub trait PackedKey: Sized {
    /// Encodes the key, preserving the sort order.
    fn to_bytes(&self) -> Cow<'_, [u8]>;

    /// Decodes a key that `to_bytes` has encoded.
    fn from_bytes(bytes: &[u8]) -> Self;
}

/// An ordered map whose keys and values are encoded on every write, and decoded on every read.
///
/// Invariants:
/// - Encoded keys sort as the keys do, so the order of the rows is the order of the map.
/// - Every row was encoded by this process, even if it came from a snapshot. Decoding a row
///   therefore cannot fail because of what a peer or a disk has supplied.
#[derive(Clone, PartialEq, Eq)]
pub struct PackedMap<K, V> {
    rows: Rows,
    types: PhantomData<fn() -> (K, V)>,
}

impl<K: PackedKey, V: Serialize + DeserializeOwned> PackedMap<K, V> {
    pub fn len(&self) -> usize {
        self.rows.len()
    }

    /// Returns the total size of all keys and values. Equal maps have the same size.
    pub fn bytes(&self) -> usize {
        self.rows.bytes()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub fn contains_key(&self, key: &K) -> bool {
        self.rows.get(&key.to_bytes()).is_some()
    }

    pub fn get(&self, key: &K) -> Option<V> {
        self.rows.get(&key.to_bytes()).map(decode)
    }

    /// Inserts or replaces an entry. Returns the previous value.
    pub fn insert(&mut self, key: &K, value: &V) -> Option<V> {
        let value = encode(value, Vec::with_capacity(VALUE_LEN_USUAL));
        self.rows.insert(&key.to_bytes(), &value).as_deref().map(decode)
    }

    pub fn remove(&mut self, key: &K) -> Option<V> {
        self.rows.remove(&key.to_bytes()).as_deref().map(decode)
    }

    pub fn first(&self) -> Option<(K, V)> {
        self.iter().next()
    }

    pub fn iter(&self) -> impl Iterator<Item = (K, V)> {
        self.rows.range(Bound::Unbounded).map(decode_entry)
    }

    /// Returns the entries after this key.
    pub fn after(&self, key: &K) -> impl Iterator<Item = (K, V)> + use<'_, K, V> {
        self.rows.range(Bound::Excluded(&key.to_bytes())).map(decode_entry)
    }

    /// Returns the number of entries whose keys begin with `scope`, without decoding them.
    pub fn count_within(&self, scope: &[u8]) -> usize {
        self.rows
            .range(Bound::Included(scope))
            .take_while(|(key, _)| key.starts_with(scope))
            .count()
    }

    /// Returns the entries whose keys begin with `scope` and then the page's prefix, starting after
    /// the page's cursor. `scope` is empty for the whole map, or a [`group_prefix`] for one group.
    pub fn page(&self, scope: &[u8], page: &Page) -> impl Iterator<Item = (K, V)> + use<'_, K, V> {
        let prefix = [scope, page.prefix.as_bytes()].concat();
        let after = page.after.as_ref().map(|after| [scope, after.as_bytes()].concat());

        // A client may send a cursor that sorts before the prefix. A scan from there could stop at
        // a key without the prefix, before it has reached the keys that have it.
        let start = match &after {
            Some(after) if *after >= prefix => Bound::Excluded(&after[..]),
            Some(_) | None => Bound::Included(&prefix[..]),
        };

        let rows = self.rows.range(start);
        rows.take_while(move |(key, _)| key.starts_with(&prefix)).map(decode_entry)
    }
}

fn decode_entry<K: PackedKey, V: DeserializeOwned>((key, value): (&[u8], &[u8])) -> (K, V) {
    (K::from_bytes(key), decode(value))
}

fn encode(value: &impl Serialize, buffer: Vec<u8>) -> Vec<u8> {
    postcard::to_extend(value, buffer).expect("all values can be encoded")
}

/// Decodes a value without validating its strings again.
fn decode<V: DeserializeOwned>(bytes: &[u8]) -> V {
    committed::decode(|| postcard::from_bytes(bytes)).expect("it was encoded here")
}

impl<K, V> Default for PackedMap<K, V> {
    fn default() -> Self {
        Self { rows: Rows::default(), types: PhantomData }
    }
}

impl<K: PackedKey + fmt::Debug, V: Serialize + DeserializeOwned + fmt::Debug> fmt::Debug
    for PackedMap<K, V>
{
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

/// A builder of a map from entries in the order of their keys, as a snapshot has them.
pub struct PackedBuilder<K, V> {
    rows: RowsBuilder,
    /// The encoding of the latest value. It is reused, to save an allocation for each entry.
    buffer: Vec<u8>,
    types: PhantomData<fn(K, V)>,
}

impl<K: PackedKey, V: Serialize> PackedBuilder<K, V> {
    /// Adds an entry. Returns false if its key is not after the last one.
    pub fn push(&mut self, key: &K, value: &V) -> bool {
        self.buffer.clear();
        self.buffer = encode(value, std::mem::take(&mut self.buffer));
        self.rows.push(&key.to_bytes(), &self.buffer)
    }

    pub fn finish(self) -> PackedMap<K, V> {
        PackedMap { rows: self.rows.finish(), types: PhantomData }
    }
}

impl<K, V> Default for PackedBuilder<K, V> {
    fn default() -> Self {
        Self { rows: RowsBuilder::default(), buffer: Vec::new(), types: PhantomData }
    }
}

fn decode_text(bytes: &[u8]) -> &str {
    str::from_utf8(bytes).expect("it was a text")
}

/// Implements [`PackedKey`] for identifiers, which sort by their bytes.
macro_rules! impl_packed_key_for_identifiers {
    ($($key:ident),*) => {
        $(impl PackedKey for $key {
            fn to_bytes(&self) -> Cow<'_, [u8]> {
                self.as_str().as_bytes().into()
            }

            fn from_bytes(bytes: &[u8]) -> Self {
                $key::committed(decode_text(bytes))
            }
        })*
    };
}

impl_packed_key_for_identifiers!(Name, Group, LeaseId);

/// Uses big-endian bytes, which sort as the numbers do.
impl PackedKey for u64 {
    fn to_bytes(&self) -> Cow<'_, [u8]> {
        self.to_be_bytes().to_vec().into()
    }

    fn from_bytes(bytes: &[u8]) -> Self {
        u64::from_be_bytes(bytes.try_into().expect("it was a number"))
    }
}

/// Keeps the members of a group together: their keys begin with [`group_prefix`].
impl PackedKey for (Group, Member) {
    fn to_bytes(&self) -> Cow<'_, [u8]> {
        [&group_prefix(&self.0), self.1.as_str().as_bytes()].concat().into()
    }

    fn from_bytes(bytes: &[u8]) -> Self {
        let mut parts = bytes.splitn(2, |byte| *byte == 0).map(decode_text);
        let group = parts.next().expect("a group and a member");
        let member = parts.next().expect("a group and a member");
        (Group::committed(group), Member::committed(member))
    }
}

/// Keeps the rows of a name together, in the order of their numbers.
impl PackedKey for (Name, u64) {
    fn to_bytes(&self) -> Cow<'_, [u8]> {
        [self.0.as_str().as_bytes(), &[0], &self.1.to_be_bytes()].concat().into()
    }

    fn from_bytes(bytes: &[u8]) -> Self {
        let (name, number) = bytes.split_at(bytes.len() - size_of::<u64>());
        (Name::from_bytes(&name[..name.len() - 1]), u64::from_bytes(number))
    }
}

/// Returns the prefix of the keys that consist of this name and a number.
pub fn name_prefix(name: &Name) -> Vec<u8> {
    [name.as_str().as_bytes(), &[0]].concat()
}

/// Returns the key prefix of a group's members. No identifier contains a zero byte.
pub fn group_prefix(group: &Group) -> Vec<u8> {
    [group.as_str().as_bytes(), &[0]].concat()
}
