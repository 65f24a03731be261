//! Fast hashing for the engines' tables. Hashes are the same in every run.

use std::hash::{BuildHasher, BuildHasherDefault, Hash, Hasher};

pub(super) type FastHash = BuildHasherDefault<FastHasher>;

/// Hasher that multiplies each word into its state and folds the two halves of the product.
#[derive(Default)]
pub(super) struct FastHasher(u64);

const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

impl FastHasher {
    fn mix(&mut self, word: u64) {
        let product = u128::from(self.0 ^ word ^ 0x2545_f491_4f6c_dd1d) * u128::from(MULTIPLIER);
        self.0 = (product as u64) ^ ((product >> 64) as u64);
    }
}

impl Hasher for FastHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for chunk in bytes.chunks(8) {
            let mut word = [0; 8];
            word[..chunk.len()].copy_from_slice(chunk);
            self.mix(u64::from_le_bytes(word));
        }
        self.mix(bytes.len() as u64);
    }

    fn write_u8(&mut self, word: u8) {
        self.mix(u64::from(word));
    }

    fn write_u32(&mut self, word: u32) {
        self.mix(u64::from(word));
    }

    fn write_u64(&mut self, word: u64) {
        self.mix(word);
    }

    fn write_u128(&mut self, word: u128) {
        self.mix(word as u64);
        self.mix((word >> 64) as u64);
    }

    fn write_usize(&mut self, word: usize) {
        self.mix(word as u64);
    }
}

/// Returns the `index`-th word of a fixed, well-mixed sequence (SplitMix64: Steele, Lea, Flood
/// 2014, *Fast splittable pseudorandom number generators*).
fn split_mix(index: u64) -> u64 {
    let mut z = index.wrapping_add(1).wrapping_mul(MULTIPLIER);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// Returns the Zobrist key of the `index`-th element: a set's hash is the exclusive or of its
/// elements' keys (Zobrist 1970, *A new hashing method with application for game playing*).
///
/// Among `n` sets, two collide with odds of about n² / 2¹²⁹.
pub(super) fn zobrist_key(index: u64) -> u128 {
    u128::from(split_mix(2 * index)) << 64 | u128::from(split_mix(2 * index + 1))
}

/// Returns a 128-bit hash of a value, to be combined into a set's hash by exclusive or.
pub(super) fn hash128(value: impl Hash) -> u128 {
    let half = |salt: u64| split_mix(FastHash::default().hash_one((salt, &value)));
    u128::from(half(1)) << 64 | u128::from(half(2))
}

/// Returns the number of bytes that a value feeds to a hasher, which approximates its size.
pub(super) fn hashed_bytes(value: &impl Hash) -> usize {
    let mut counter = ByteCounter(0);
    value.hash(&mut counter);
    counter.0
}

struct ByteCounter(usize);

impl Hasher for ByteCounter {
    fn finish(&self) -> u64 {
        self.0 as u64
    }

    fn write(&mut self, bytes: &[u8]) {
        self.0 += bytes.len();
    }
}
