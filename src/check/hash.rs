//! Hashing for the search.
//!
//! The engines spend much of their time in hash tables with small keys, for which the standard
//! hasher is slow. The standard hasher is also seeded randomly, while a search must visit states in
//! the same order in every run, so that its step counts and counterexamples can be reproduced.
//!
//! This file also has 128-bit hashes that stand in for whole sets, and an estimate of a value's
//! size. None of these hashes resists an attacker.

use std::hash::{BuildHasher, BuildHasherDefault, Hash, Hasher};

/// The hasher parameter of the search's `HashMap`s and `HashSet`s.
pub(super) type FastHash = BuildHasherDefault<FastHasher>;

/// 2⁶⁴ divided by the golden ratio, a common multiplier that spreads consecutive numbers evenly.
const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;
/// A constant that keeps a sequence of zeros from hashing to zero.
const OFFSET: u64 = 0x2545_f491_4f6c_dd1d;

/// A hasher that multiplies each word into its state, and folds the two halves of the product.
#[derive(Default)]
pub(super) struct FastHasher(u64);

impl FastHasher {
    fn mix(&mut self, word: u64) {
        let product = u128::from(self.0 ^ word ^ OFFSET) * u128::from(MULTIPLIER);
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

        // The length distinguishes trailing zeros from the padding of the last word.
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

/// Returns the Zobrist key of the `index`-th element: a set's hash is the exclusive or of its
/// elements' keys (Zobrist 1970, *A new hashing method with application for game playing*).
///
/// Adding or removing an element therefore updates the hash in constant time.
/// Among `n` sets, two collide with odds of about n² / 2¹²⁹.
pub(super) fn zobrist_key(index: u64) -> u128 {
    u128::from(split_mix(2 * index)) << 64 | u128::from(split_mix(2 * index + 1))
}

/// Returns a 128-bit hash of a value, to be combined into a set's hash by exclusive or.
pub(super) fn hash128(value: impl Hash) -> u128 {
    let half = |salt: u64| split_mix(FastHash::default().hash_one((salt, &value)));
    u128::from(half(1)) << 64 | u128::from(half(2))
}

/// Returns the `index`-th word of a fixed, well-mixed sequence (SplitMix64: Steele, Lea, Flood
/// 2014, *Fast splittable pseudorandom number generators*).
fn split_mix(index: u64) -> u64 {
    let mut word = index.wrapping_add(1).wrapping_mul(MULTIPLIER);
    word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    word ^ (word >> 31)
}

/// Returns the number of bytes that a value feeds to a hasher, which approximates its size.
pub(super) fn hashed_bytes(value: &impl Hash) -> usize {
    let mut counter = ByteCounter(0);
    value.hash(&mut counter);
    counter.0
}

/// A hasher that only counts its input.
struct ByteCounter(usize);

impl Hasher for ByteCounter {
    fn finish(&self) -> u64 {
        self.0 as u64
    }

    fn write(&mut self, bytes: &[u8]) {
        self.0 += bytes.len();
    }
}
