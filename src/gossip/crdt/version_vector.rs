//! Operation ids, and version vectors, which record the operations that a node has applied.
//!
//! Each *incarnation* (one lifetime of a node's process) numbers its operations from 1, and all
//! nodes apply them in that order. So one number for each incarnation describes everything that a
//! node has applied. The vector `{A: 3, B: 1}` *covers* the operations A.1, A.2, A.3 and B.1.
//!
//! Clients get the vector as text, called a *revision*, with which a later read can wait for the
//! same operations. Every restart adds an incarnation, so revisions would grow forever. To prevent
//! that, a node occasionally publishes its vector in an operation, as a *baseline* (the *list* of
//! protocol A14). A revision that covers this operation contains only its differences from the
//! baseline:
//!
//! ```text
//! baseline, published by C.8:  {A: 3, B: 1, C: 7}
//! version vector:              {A: 3, B: 1, C: 9, D: 2}
//! revision:                                {C: 9, D: 2}
//! ```
//!
//! The file ends with [`Fingerprint`], a hash function. Nodes compare the hashes of their vectors
//! and entries to detect a difference without sending the data.
//!
//! After Bieniusa et al. 2012, *An optimized conflict-free replicated set*, and Almeida, Shoker,
//! Baquero 2018, *Delta state replicated data types*.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, OnceLock};

use data_encoding::BASE64URL_NOPAD;
use quorate_api::{ApToken, NodeId, Revision};
use serde::{Deserialize, Serialize};

/// The approximate size in bytes of an encoded [`OpId`] or [`Stamp`], for estimating message sizes.
pub const ID_LEN: usize = 20;
/// Maximum number of incarnations in a baseline.
pub const CLOSED_INCARNATIONS_MAX: usize = 20_000;
/// Maximum number of baselines retained. All of them together fit in one frame.
const BASELINES_MAX: usize = 16;
/// Maximum length of a revision in bytes. nginx allows 4 KiB for all response headers.
const TEXT_LEN_MAX: usize = 2 * 1024;
/// The revision for a vector that exceeds [`TEXT_LEN_MAX`]. It does not parse as a vector, so a
/// read that waits for it fails (see `revision.rs`). A truncated vector would let the read succeed
/// too early.
const UNREACHABLE_REVISION: &str = "0.0.0";

/// An incarnation: one lifetime of a node's process. The ordering of incarnations is arbitrary, not
/// chronological.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Incarnation {
    /// The node id, which stays the same across restarts.
    pub node: NodeId,
    /// 64 random bits, drawn when the process began. Fencing tokens call them the `run`.
    pub bits: u64,
}

impl fmt::Display for Incarnation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}.{:x}", self.node, self.bits)
    }
}

/// The id of an operation, numbered from 1 within its incarnation. A grant has the id of the
/// operation that added it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct OpId {
    /// The process that created the operation.
    pub incarnation: Incarnation,
    /// The sequence number within that incarnation.
    pub number: u64,
}

impl OpId {
    /// Returns the fencing token of the grant with this id and timestamp.
    pub fn token(self, hlc: u64) -> ApToken {
        ApToken {
            hlc,
            node: self.incarnation.node,
            run: self.incarnation.bits,
            number: self.number,
        }
    }

    /// Returns the id of the grant that a token names.
    pub fn of(token: &ApToken) -> Self {
        Self {
            incarnation: Incarnation { node: token.node, bits: token.run },
            number: token.number,
        }
    }

    /// Parses what [`Display`](fmt::Display) wrote, and nothing else.
    pub fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split('.');
        let node = u64::from_str_radix(parts.next()?, 16).ok()?;
        let bits = u64::from_str_radix(parts.next()?, 16).ok()?;
        let number = u64::from_str_radix(parts.next()?, 16).ok()?;
        let id = Self { incarnation: Incarnation { node, bits }, number };

        // This rejects further parts, and other spellings of a number, such as `01` and `+1`.
        (id.to_string() == text).then_some(id)
    }
}

impl fmt::Display for OpId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:x}", self.incarnation, self.number)
    }
}

/// A position in the total order of operations, which is the same on every node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Stamp {
    /// The timestamp from the hybrid logical clock of the node that created the operation.
    pub hlc: u64,
    pub id: OpId,
}

/// A set of operations: for each incarnation, all operations up to a number. The vector is said to
/// *cover* these operations.
///
/// One number is enough, because every node applies an incarnation's operations in order and
/// without gaps. A restarted node is a new incarnation, so no number is ever used twice.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct VersionVector {
    incarnations: BTreeMap<Incarnation, u64>,
    /// The cached text form, which every response carries in a header.
    #[serde(skip)]
    text: OnceLock<Revision>,
}

// Not derived, because the cached text must not affect equality.
impl PartialEq for VersionVector {
    fn eq(&self, other: &Self) -> bool {
        self.incarnations == other.incarnations
    }
}

impl Eq for VersionVector {}

impl VersionVector {
    /// Returns the highest operation number of an incarnation, or 0.
    pub fn get(&self, incarnation: Incarnation) -> u64 {
        self.incarnations.get(&incarnation).copied().unwrap_or(0)
    }

    /// Returns whether the vector has no incarnations. One with the number 0 counts too.
    pub fn is_empty(&self) -> bool {
        self.incarnations.is_empty()
    }

    /// Returns the number of incarnations in the vector.
    pub fn len(&self) -> usize {
        self.incarnations.len()
    }

    /// Returns whether the set contains this operation.
    pub fn covers(&self, id: OpId) -> bool {
        id.number <= self.get(id.incarnation)
    }

    /// Returns whether the set contains every operation of `other`.
    pub fn covers_all(&self, other: &VersionVector) -> bool {
        other.incarnations.iter().all(|(incarnation, number)| *number <= self.get(*incarnation))
    }

    /// Returns an operation that `other` covers and this vector lacks, if any. It is the *last*
    /// operation of the first incarnation in which `other` is ahead, so waiting for it also waits
    /// for the earlier ones.
    pub fn first_missing(&self, other: &VersionVector) -> Option<OpId> {
        let mut last_ids = other.iter().map(|(incarnation, number)| OpId { incarnation, number });
        last_ids.find(|id| !self.covers(*id))
    }

    /// Returns the numbers for modification, and clears the cached revision. Every change must go
    /// through here, or responses would carry an outdated revision.
    fn incarnations_mut(&mut self) -> &mut BTreeMap<Incarnation, u64> {
        self.text.take();
        &mut self.incarnations
    }

    /// Sets this vector to the element-wise maximum of the two.
    pub fn merge(&mut self, other: &VersionVector) {
        for (incarnation, number) in other.iter() {
            self.raise(incarnation, number);
        }
    }

    /// Raises the number of one incarnation to at least `number`. Adds the incarnation if it is
    /// missing, even with the number 0.
    pub fn raise(&mut self, incarnation: Incarnation, number: u64) {
        let mine = self.incarnations_mut().entry(incarnation).or_insert(0);
        *mine = (*mine).max(number);
    }

    /// Returns each incarnation with its highest operation number, ordered by incarnation.
    pub fn iter(&self) -> impl Iterator<Item = (Incarnation, u64)> + '_ {
        self.incarnations.iter().map(|(incarnation, number)| (*incarnation, *number))
    }

    /// Returns a hash that is the same on every node.
    pub fn hash(&self) -> u64 {
        let mut hash = Fingerprint::default();
        for (incarnation, number) in &self.incarnations {
            for part in [incarnation.node, incarnation.bits, *number] {
                hash.add(&part.to_le_bytes());
            }
        }
        hash.finish() as u64
    }

    /// Returns the vector as a revision, which is opaque to clients.
    ///
    /// The text is cached until the vector changes, and `baselines` is ignored until then. A new
    /// baseline is usable only once the vector covers its operation, and that change clears the
    /// cache.
    pub(crate) fn revision(&self, baselines: &Baselines) -> Revision {
        self.text.get_or_init(|| self.encode(baselines)).clone()
    }

    fn encode(&self, baselines: &Baselines) -> Revision {
        // The vector grows with every restart, so omit what a baseline has (protocol A14).
        let short = baselines.last_in(self).map(|baseline| self.differences_from(baseline));
        let bytes = postcard::to_stdvec(short.as_ref().unwrap_or(self))
            .expect("a version vector always encodes");

        let text = BASE64URL_NOPAD.encode(&bytes);
        if text.len() > TEXT_LEN_MAX {
            return Revision::Ap(UNREACHABLE_REVISION.into());
        }
        Revision::Ap(text.into())
    }

    /// Returns the number of incarnations in the vector's revision.
    pub(crate) fn revision_len(&self, baselines: &Baselines) -> usize {
        match baselines.last_in(self) {
            Some(baseline) => self.differences_from(baseline).len(),
            None => self.len(),
        }
    }

    /// Returns the incarnations in which this vector differs from a baseline, with their numbers
    /// here. An incarnation that only the baseline has gets the number 0, which overrides the
    /// baseline's number in [`Baselines::expand`].
    fn differences_from(&self, baseline: &VersionVector) -> Self {
        let mut differences = Self::default();

        // Both vectors are sorted by incarnation, so one pass over each is enough.
        let mut remaining = baseline.iter().peekable();
        for (incarnation, number) in self.iter() {
            while let Some((only_in_baseline, _)) =
                remaining.next_if(|(next, _)| *next < incarnation)
            {
                differences.incarnations_mut().insert(only_in_baseline, 0);
            }

            let in_baseline = remaining.next_if(|(next, _)| *next == incarnation);
            if in_baseline != Some((incarnation, number)) {
                differences.incarnations_mut().insert(incarnation, number);
            }
        }

        for (only_in_baseline, _) in remaining {
            differences.incarnations_mut().insert(only_in_baseline, 0);
        }
        differences
    }

    /// Parses the text of a [revision](Self::revision). The result may be a shortened vector, which
    /// [`Baselines::expand`] completes.
    pub fn parse(text: &str) -> Option<Self> {
        let bytes = BASE64URL_NOPAD.decode(text.as_bytes()).ok()?;
        let (version, rest) = postcard::take_from_bytes::<VersionVector>(&bytes).ok()?;
        rest.is_empty().then_some(version)
    }
}

impl FromIterator<(Incarnation, u64)> for VersionVector {
    fn from_iter<I: IntoIterator<Item = (Incarnation, u64)>>(pairs: I) -> Self {
        let mut version = VersionVector::default();
        for (incarnation, number) in pairs {
            version.raise(incarnation, number);
        }
        version
    }
}

/// The latest published baselines, keyed by the operations that published them (protocol A14).
///
/// A baseline mainly keeps the incarnations of ended processes out of revisions. It may contain
/// running incarnations too. Revisions include those again once their numbers change.
#[derive(Clone, Debug, Default)]
pub struct Baselines(pub(super) BTreeMap<Stamp, Arc<VersionVector>>);

impl Baselines {
    /// Adds a baseline. The lowest stamp is dropped first, so all nodes retain the same baselines.
    pub fn add(&mut self, stamp: Stamp, incarnations: Arc<VersionVector>) {
        self.0.insert(stamp, incarnations);
        if self.0.len() > BASELINES_MAX {
            self.0.pop_first();
        }
    }

    /// Returns the last baseline whose operation the vector covers.
    pub fn last_in(&self, version: &VersionVector) -> Option<&VersionVector> {
        self.0
            .iter()
            .rev()
            .find(|(stamp, _)| version.covers(stamp.id))
            .map(|(_, incarnations)| &**incarnations)
    }

    /// Returns an operation that a revision's vector covers but `version` lacks, if any.
    pub fn first_missing(&self, version: &VersionVector, wanted: &VersionVector) -> Option<OpId> {
        // The revision may omit the incarnations of a published list (protocol A14). It can be
        // expanded only once this node is known to have applied the list's operation.
        version.first_missing(wanted).or_else(|| version.first_missing(&self.expand(wanted)))
    }

    /// Expands a shortened revision to the full vector. This node must cover the revision.
    ///
    /// Without a matching baseline, the revision is taken to be complete. That is also the result
    /// if its baseline has been dropped for newer ones, and the omitted incarnations are then lost.
    pub fn expand(&self, short: &VersionVector) -> VersionVector {
        let mut whole = self.last_in(short).cloned().unwrap_or_default();
        whole.incarnations_mut().extend(short.iter());
        whole
    }
}

/// A 128-bit FNV-1a hash of length-prefixed parts. Unlike the standard library's hasher, it is the
/// same on every node and in every release, so nodes can compare the results.
#[derive(Clone, Copy)]
pub struct Fingerprint(u128);

impl Default for Fingerprint {
    fn default() -> Self {
        Self(Self::FNV_OFFSET_BASIS)
    }
}

impl Fingerprint {
    const FNV_OFFSET_BASIS: u128 = 0x6c62_272e_07bb_0142_62b8_2175_6295_c58d;
    const FNV_PRIME: u128 = 0x0000_0000_0100_0000_0000_0000_0000_013b;

    /// Adds a part with its length, so that the parts `ab`, `c` differ from `a`, `bc`.
    pub fn add(&mut self, part: &[u8]) {
        let len = (part.len() as u32).to_le_bytes();
        for byte in len.iter().chain(part) {
            self.0 = (self.0 ^ u128::from(*byte)).wrapping_mul(Self::FNV_PRIME);
        }
    }

    /// Returns the hash. A digest of many entries is a sum of their hashes, and the final mixing
    /// keeps such sums well distributed.
    pub fn finish(self) -> u128 {
        let mixed =
            (self.0 ^ (self.0 >> 64)).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835);
        mixed ^ (mixed >> 61)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_vector_round_trips_through_text() {
        let version: VersionVector = [
            (Incarnation { node: 1, bits: u64::MAX }, 7),
            (Incarnation { node: 300, bits: 0 }, u64::MAX),
        ]
        .into_iter()
        .collect();
        let none = Baselines::default();
        let Revision::Ap(text) = version.revision(&none) else { panic!("an ap revision") };
        assert_eq!(VersionVector::parse(&text), Some(version.clone()));
        let mut more = version.clone();
        more.raise(Incarnation { node: 2, bits: 1 }, 3);
        assert_ne!(more.revision(&none), version.revision(&none));
        assert_eq!(VersionVector::parse("!!"), None);
        assert_eq!(VersionVector::parse(&format!("{text}AAAA")), None);
    }

    #[test]
    fn an_operation_id_round_trips_through_text() {
        let id = OpId { incarnation: Incarnation { node: 3, bits: 0xabc }, number: 12 };
        assert_eq!(OpId::parse(&id.to_string()), Some(id));
        for text in ["", "1.2", "1.2.3.4", "01.2.3", "+1.2.3", "x.2.3"] {
            assert_eq!(OpId::parse(text), None, "{text}");
        }
    }
}
