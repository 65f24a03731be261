//! Sealed datagrams: only a node with the cluster's key can make or change one, and each counts
//! once. In handshakes, nodes prove to each other that they have this key.
//!
//! Datagrams are sealed with ChaCha20-Poly1305. Each pair of sender's and receiver's run has keys
//! of its own, derived by HKDF-SHA256 from the cluster's key.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use arc_swap::ArcSwap;
use data_encoding::{BASE64, HEXLOWER_PERMISSIVE};
use quorate_api::NodeId;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::hmac::{self, HMAC_SHA256};

use super::identity::NodeIdentity;

/// The counter before the payload.
const COUNTER_LEN: usize = 8;
/// The authentication tag behind the payload.
const TAG_LEN: usize = 16;
/// Bytes that a seal adds to a datagram.
pub(super) const SEAL_LEN: usize = COUNTER_LEN + TAG_LEN;
const KEY_LEN: usize = 32;
/// Runs of one peer whose datagrams are accepted. Two, because the handshake of a process that has
/// just died may be read after its successor's.
const RUNS_MAX: usize = 2;

/// The cluster's key, or two keys while it is being changed. The first one seals, and all open.
pub struct ClusterKeys(Vec<[u8; KEY_LEN]>);

/// The reason for which a text has no cluster key. Never quotes the text.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClusterKeysError {
    #[error("line {line}: expected 32 random bytes in hex or base64 (openssl rand -hex 32)")]
    Malformed { line: usize },
    #[error("it is empty: expected a line of 32 random bytes in hex or base64 (openssl rand -hex 32)")]
    Empty,
    #[error("more than two keys: the one to seal with and the one that it takes the place of are enough")]
    TooMany,
}

impl ClusterKeys {
    /// Parses one key a line. Empty lines and lines that begin with `#` are skipped.
    pub fn parse(text: &str) -> Result<Self, ClusterKeysError> {
        let mut keys = Vec::new();
        for (line, text) in text.lines().enumerate().map(|(at, text)| (at + 1, text.trim())) {
            if text.is_empty() || text.starts_with('#') {
                continue;
            }
            let bytes = HEXLOWER_PERMISSIVE.decode(text.as_bytes()).or_else(|_| BASE64.decode(text.as_bytes()));
            let key = bytes.ok().and_then(|bytes| bytes.try_into().ok());
            keys.push(key.ok_or(ClusterKeysError::Malformed { line })?);
        }
        match keys.len() {
            0 => Err(ClusterKeysError::Empty),
            1 | 2 => Ok(Self(keys)),
            _ => Err(ClusterKeysError::TooMany),
        }
    }

    /// Returns the proof that the author of a statement has the key.
    pub(super) fn prove(&self, statement: &[u8]) -> KeyProof {
        let tag = hmac::sign(&hmac::Key::new(HMAC_SHA256, &self.0[0]), statement);
        tag.as_ref().try_into().expect("SHA-256 has 32 bytes")
    }

    /// Returns whether the author of a statement has one of the keys.
    pub(super) fn is_proved(&self, statement: &[u8], proof: &KeyProof) -> bool {
        self.0.iter().any(|key| hmac::verify(&hmac::Key::new(HMAC_SHA256, key), statement, proof).is_ok())
    }
}

/// A message authentication code under the cluster's key.
pub(super) type KeyProof = [u8; 32];

/// Flaws for a test that the protection matters.
#[derive(Clone, Copy, Debug, Default)]
pub struct SealFlaws {
    pub accept_replays: bool,
}

/// The reason for which a datagram is not opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Unopened {
    /// Torn, forged, for another run of this node, or from a run that no handshake has named.
    Invalid,
    /// Opened before, or too old to tell.
    Replayed,
}

// Why no datagram can be replayed: a run of a peer is accepted only after a handshake by mutual
// TLS, which cannot be replayed, and for each accepted run the counters that have come are kept. A
// datagram for an earlier run of this node does not open, since the run is part of the key. The
// counter goes on as long as the sender's run, so that no nonce is used twice with one key.

/// Seals and opens the datagrams of one node.
pub(super) struct Sealer {
    me: NodeIdentity,
    keys: Arc<ArcSwap<ClusterKeys>>,
    counter: AtomicU64,
    peers: Mutex<BTreeMap<NodeId, PeerRuns>>,
    flaws: SealFlaws,
}

#[derive(Default)]
struct PeerRuns {
    /// The accepted runs, the last named one first.
    runs: VecDeque<PeerRun>,
    /// The run for which datagrams are sealed: the last one that was named or has sent something.
    current: u64,
}

struct PeerRun {
    run: u64,
    keys: RunKeys,
    window: ReplayWindow,
}

/// The keys between a run of this node and a run of a peer.
struct RunKeys {
    derived_from: Arc<ClusterKeys>,
    seal: LessSafeKey,
    open: Vec<LessSafeKey>,
}

impl Sealer {
    pub(super) fn new(me: NodeIdentity, keys: Arc<ArcSwap<ClusterKeys>>, flaws: SealFlaws) -> Self {
        Self { me, keys, counter: AtomicU64::new(0), peers: Mutex::default(), flaws }
    }

    /// Accepts datagrams of a run that a handshake has just named.
    pub(super) fn add_run(&self, peer: NodeId, run: u64) {
        let mut peers = self.peers.lock().expect("no panic while held");
        let PeerRuns { runs, current } = peers.entry(peer).or_default();
        let known = runs.iter().position(|known| known.run == run).and_then(|at| runs.remove(at));
        runs.push_front(known.unwrap_or_else(|| {
            let keys = RunKeys::new(&self.me, (peer, run), self.keys.load_full());
            PeerRun { run, keys, window: ReplayWindow::default() }
        }));
        runs.truncate(RUNS_MAX);
        *current = run;
    }

    /// Appends counter, sealed payload and tag to the head of a datagram. Returns `NotConnected` if
    /// there was no handshake with the peer yet.
    pub(super) fn seal(&self, to: NodeId, payload: &[u8], datagram: &mut Vec<u8>) -> io::Result<()> {
        let mut peers = self.peers.lock().expect("no panic while held");
        let run = peers.get_mut(&to).and_then(|peer| peer.runs.iter_mut().find(|run| run.run == peer.current));
        let run = run.ok_or_else(|| io::Error::new(io::ErrorKind::NotConnected, "no handshake with it yet"))?;
        let key = &run.keys.update(&self.me, (to, run.run), &self.keys).seal;
        let counter = self.counter.fetch_add(1, Ordering::Relaxed);
        datagram.extend_from_slice(&counter.to_le_bytes());
        let head = datagram.len();
        datagram.extend_from_slice(payload);
        let (aad, body) = datagram.split_at_mut(head);
        let tag = key.seal_in_place_separate_tag(nonce(counter), Aad::from(&*aad), body);
        datagram.extend_from_slice(tag.expect("a datagram is no longer than a cipher allows").as_ref());
        Ok(())
    }

    /// Opens the payload behind the head of a datagram, in place. A datagram opens only once.
    pub(super) fn open<'d>(
        &self,
        (from, run): (NodeId, u64),
        head: usize,
        datagram: &'d mut [u8],
    ) -> Result<&'d [u8], Unopened> {
        if datagram.len() < head + SEAL_LEN {
            return Err(Unopened::Invalid);
        }
        let (aad, body) = datagram.split_at_mut(head + COUNTER_LEN);
        let counter = u64::from_le_bytes(aad[head..].try_into().expect("eight bytes"));
        let mut peers = self.peers.lock().expect("no panic while held");
        let PeerRuns { runs, current } = peers.get_mut(&from).ok_or(Unopened::Invalid)?;
        let known = runs.iter_mut().find(|known| known.run == run).ok_or(Unopened::Invalid)?;
        let keys = known.keys.update(&self.me, (from, run), &self.keys);
        // A wrong key destroys the bytes, so all keys but the last are tried on a copy.
        let (last, earlier) = keys.open.split_last().expect("there is a key");
        let opened = earlier.iter().find_map(|key| {
            let mut copy = body.to_vec();
            let len = key.open_in_place(nonce(counter), Aad::from(&*aad), &mut copy).ok()?.len();
            body[..len].copy_from_slice(&copy[..len]);
            Some(len)
        });
        let len = match opened {
            Some(len) => len,
            None => {
                let opened = last.open_in_place(nonce(counter), Aad::from(&*aad), body);
                opened.map_err(|_| Unopened::Invalid)?.len()
            }
        };
        // Only after the datagram has proved genuine: a forged one must not move the window.
        if !known.window.insert(counter) && !self.flaws.accept_replays {
            return Err(Unopened::Replayed);
        }
        *current = run;
        Ok(&body[..len])
    }
}

impl RunKeys {
    fn new(me: &NodeIdentity, peer: (NodeId, u64), cluster_keys: Arc<ClusterKeys>) -> Self {
        let own = (me.node, me.run);
        let seal = derive(&cluster_keys.0[0], &me.cluster, own, peer);
        let open = cluster_keys.0.iter().map(|key| derive(key, &me.cluster, peer, own)).collect();
        Self { derived_from: cluster_keys, seal, open }
    }

    /// Derives the keys again if the cluster's key has changed.
    fn update(&mut self, me: &NodeIdentity, peer: (NodeId, u64), cluster_keys: &ArcSwap<ClusterKeys>) -> &Self {
        let cluster_keys = cluster_keys.load();
        if !Arc::ptr_eq(&self.derived_from, &cluster_keys) {
            *self = Self::new(me, peer, Arc::clone(&cluster_keys));
        }
        self
    }
}

fn derive(key: &[u8; KEY_LEN], cluster: &str, from: (NodeId, u64), to: (NodeId, u64)) -> LessSafeKey {
    let runs = [from.0, from.1, to.0, to.1].map(u64::to_le_bytes).concat();
    // All parts but the last have a fixed length, so that no two lists of parts give the same
    // bytes.
    let info = [b"datagram 1".as_slice(), &runs, cluster.as_bytes()];
    let secret = Salt::new(HKDF_SHA256, b"quorate").extract(key);
    let derived = secret.expand(&info, &CHACHA20_POLY1305).expect("a key is no longer than HKDF gives");
    LessSafeKey::new(UnboundKey::from(derived))
}

fn nonce(counter: u64) -> Nonce {
    let mut nonce = [0; NONCE_LEN];
    nonce[..8].copy_from_slice(&counter.to_le_bytes());
    Nonce::assume_unique_for_key(nonce)
}

/// Counters that the window covers. A sender has one counter for all its peers, and datagrams may
/// overtake each other.
const WINDOW_LEN: u64 = 8_192;

/// The counters of one run that have come: the highest, and those shortly before it.
struct ReplayWindow {
    /// One more than the highest counter, or 0.
    end: u64,
    /// A ring with a bit for each counter.
    seen: [u64; WINDOW_LEN as usize / 64],
}

impl Default for ReplayWindow {
    fn default() -> Self {
        Self { end: 0, seen: [0; WINDOW_LEN as usize / 64] }
    }
}

impl ReplayWindow {
    /// Inserts a counter. False: the counter has come before, or is too old to tell.
    fn insert(&mut self, counter: u64) -> bool {
        // The greatest number has no successor, and no sender ever counts so far.
        if counter == u64::MAX || counter.saturating_add(WINDOW_LEN) < self.end {
            return false;
        }
        let skipped = (counter + 1).saturating_sub(self.end).min(WINDOW_LEN);
        for passed in (counter + 1 - skipped)..=counter {
            self.seen[slot(passed)] &= !bit(passed);
        }
        self.end = self.end.max(counter + 1);
        let is_new = self.seen[slot(counter)] & bit(counter) == 0;
        self.seen[slot(counter)] |= bit(counter);
        is_new
    }
}

fn slot(counter: u64) -> usize {
    (counter % WINDOW_LEN / 64) as usize
}

fn bit(counter: u64) -> u64 {
    1 << (counter % 64)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn a_window_takes_each_counter_once_and_none_that_is_too_old(
            steps in prop::collection::vec((0_u64..4, 0_u64..12_000), 1..400),
        ) {
            let mut window = ReplayWindow::default();
            let (mut model, mut highest) = (BTreeSet::new(), 0_u64);
            for (kind, by) in steps {
                let counter = match kind {
                    0 => highest + by,
                    1 => highest + by % 3,
                    _ => highest.saturating_sub(by),
                };
                let too_old = counter + WINDOW_LEN < highest + u64::from(!model.is_empty());
                prop_assert_eq!(window.insert(counter), !too_old && !model.contains(&counter), "{}", counter);
                if !too_old {
                    model.insert(counter);
                    highest = highest.max(counter);
                }
            }
        }
    }

    #[test]
    fn keys_are_read_in_either_form_and_never_shown() {
        let (hex, base64) = ("ab".repeat(32), BASE64.encode(&[7; 32]));
        assert_eq!(ClusterKeys::parse(&format!("# now\n{hex}\n\n{base64}\n")).unwrap().0, [[0xab; 32], [7; 32]]);
        assert_eq!(ClusterKeys::parse("# none").err(), Some(ClusterKeysError::Empty));
        assert_eq!(ClusterKeys::parse(&format!("{hex}\n{hex}\n{hex}")).err(), Some(ClusterKeysError::TooMany));
        for wrong in ["secret", &hex[2..], &BASE64.encode(&[7; 31])] {
            let error = ClusterKeys::parse(wrong).err().unwrap();
            assert_eq!(error, ClusterKeysError::Malformed { line: 1 });
            assert!(!error.to_string().contains(wrong));
        }
    }
}
