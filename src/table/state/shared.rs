//! A map for values with metadata, which shares long metadata instead of copying it.
//!
//! A [`PackedMap`] decodes a copy of a value on every read. A command of 50 bytes could then make
//! each replica copy 700 KiB for its result, its event, or just to pass a neighbouring row. So long
//! metadata is kept beside the rows, and a read only counts one more reference to it (protocol M8).

use imbl::OrdMap;
use quorate_api::{Meta, Page};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::packed::{PackedBuilder, PackedKey, PackedMap};

/// Maximum length of the metadata that a row contains. Sharing shorter metadata would cost more
/// memory than its copies do.
const INLINE_LEN_MAX: usize = 1024;
/// The bytes that sharing takes, beside the metadata and a second copy of the key.
const SHARING_BYTES: usize = 96;
/// The text that stands for shared metadata in its row. Real metadata is an object.
const MARKER: &str = "*";

/// Returns the bytes that a map needs for metadata and a key with these lengths, beside the key.
pub fn meta_bytes(meta_len: usize, key_len: usize) -> usize {
    meta_len + if meta_len > INLINE_LEN_MAX { SHARING_BYTES + key_len } else { 0 }
}

/// A value of a [`SharingMap`].
pub trait HasMeta: Serialize + DeserializeOwned {
    fn meta_mut(&mut self) -> &mut Meta;
}

/// An ordered map, whose clones are O(1). A row has the marker if and only if `shared` has its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SharingMap<K: PackedKey + Ord, V: HasMeta> {
    rows: PackedMap<K, V>,
    shared: SharedMetas<K>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct SharedMetas<K: Ord> {
    metas: OrdMap<K, Meta>,
    bytes: usize,
}

impl<K: PackedKey + Ord + Clone> SharedMetas<K> {
    /// Takes over the metadata of a value if it is long, and leaves the marker in its place.
    fn detach(&mut self, key: &K, value: &mut impl HasMeta) {
        if value.meta_mut().size() > INLINE_LEN_MAX {
            let meta = std::mem::replace(value.meta_mut(), Meta::committed(MARKER));
            self.bytes += meta_bytes(meta.size(), key.to_bytes().len());
            self.metas.insert(key.clone(), meta);
        }
    }

    fn attach<V: HasMeta>(&self, key: &K, mut value: V) -> V {
        if value.meta_mut().as_str() == MARKER
            && let Some(meta) = self.metas.get(key)
        {
            *value.meta_mut() = meta.clone();
        }
        value
    }

    fn remove(&mut self, key: &K) -> Option<Meta> {
        // Look first, because a removal copies the shared nodes on its way down.
        let meta = self.metas.get(key)?.clone();
        self.metas.remove(key);
        self.bytes -= meta_bytes(meta.size(), key.to_bytes().len());
        Some(meta)
    }
}

impl<K: PackedKey + Ord + Clone, V: HasMeta> SharingMap<K, V> {
    pub fn len(&self) -> usize {
        self.rows.len()
    }

    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Returns the total size. Metadata counts once for each key, as in a snapshot.
    pub fn bytes(&self) -> usize {
        self.rows.bytes() + self.shared.bytes
    }

    pub fn contains_key(&self, key: &K) -> bool {
        self.rows.contains_key(key)
    }

    pub fn get(&self, key: &K) -> Option<V> {
        self.rows.get(key).map(|value| self.shared.attach(key, value))
    }

    /// Inserts or replaces an entry. Returns the previous value.
    pub fn insert(&mut self, key: &K, mut value: V) -> Option<V> {
        let previous_meta = self.shared.remove(key);
        self.shared.detach(key, &mut value);
        with_meta(self.rows.insert(key, &value), previous_meta)
    }

    pub fn remove(&mut self, key: &K) -> Option<V> {
        with_meta(self.rows.remove(key), self.shared.remove(key))
    }

    pub fn iter(&self) -> impl Iterator<Item = (K, V)> {
        self.rows.iter().map(|entry| self.whole(entry))
    }

    /// Returns the first entry after this key.
    pub fn first_after(&self, key: &K) -> Option<(K, V)> {
        self.rows.after(key).next().map(|entry| self.whole(entry))
    }

    /// Returns the entries that [`PackedMap::page`] selects.
    pub fn page(&self, scope: &[u8], page: &Page) -> impl Iterator<Item = (K, V)> + use<'_, K, V> {
        self.rows.page(scope, page).map(|entry| self.whole(entry))
    }

    fn whole(&self, (key, value): (K, V)) -> (K, V) {
        let value = self.shared.attach(&key, value);
        (key, value)
    }
}

fn with_meta<V: HasMeta>(mut value: Option<V>, shared: Option<Meta>) -> Option<V> {
    if let (Some(value), Some(meta)) = (&mut value, shared) {
        *value.meta_mut() = meta;
    }
    value
}

/// A builder of a map from entries in the order of their keys, as a snapshot has them.
pub struct SharingBuilder<K: Ord, V> {
    rows: PackedBuilder<K, V>,
    shared: SharedMetas<K>,
}

impl<K: PackedKey + Ord + Clone, V: HasMeta> SharingBuilder<K, V> {
    /// Adds an entry. Returns false if its key is not after the last one.
    pub fn push(&mut self, key: &K, mut value: V) -> bool {
        self.shared.detach(key, &mut value);
        self.rows.push(key, &value)
    }

    pub fn finish(self) -> SharingMap<K, V> {
        SharingMap { rows: self.rows.finish(), shared: self.shared }
    }
}

impl<K: Ord, V> Default for SharingBuilder<K, V> {
    fn default() -> Self {
        let shared = SharedMetas { metas: OrdMap::new(), bytes: 0 };
        Self { rows: PackedBuilder::default(), shared }
    }
}

impl<K: PackedKey + Ord + Clone, V: HasMeta> Default for SharingMap<K, V> {
    fn default() -> Self {
        SharingBuilder::default().finish()
    }
}
