//! The cluster key: a secret that all nodes of a cluster share (protocol T1).
//!
//! A certificate alone does not show that a machine belongs to the cluster, because the certificate
//! authority may also sign certificates for other machines. In each handshake, both nodes therefore
//! send a *proof*: the HMAC, under the cluster key, of a *statement* of who they are and whom they
//! talk to. The key itself is not sent.
//!
//! The key file has one or two keys. A node creates proofs with the first key, and accepts proofs
//! of either. An operator can thus replace the key in three steps, each completed on all nodes
//! before the next, in which all nodes keep accepting each other:
//!
//! ```text
//! [old]  ->  [old, new]  ->  [new, old]  ->  [new]
//! ```

use data_encoding::{BASE64, HEXLOWER_PERMISSIVE};
use ring::hmac::{self, HMAC_SHA256};

/// The length of a key in bytes.
const KEY_LEN: usize = 32;

/// The cluster key, or two keys during a key rotation.
pub struct ClusterKeys(Vec<[u8; KEY_LEN]>);

/// An error in a cluster key file. The message never quotes the file, which is secret.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClusterKeysError {
    #[error(
        "line {line}: expected 32 random bytes in hex or base64 (openssl rand -hex 32), with each \
         key on a line of its own"
    )]
    Malformed { line: usize },
    #[error(
        "it is empty: expected a line of 32 random bytes in hex or base64 (openssl rand -hex 32)"
    )]
    Empty,
    #[error("more than two keys: keep only the old one and the new one")]
    TooMany,
}

impl ClusterKeys {
    /// Parses one key per line. Empty lines and lines that begin with `#` are skipped.
    pub fn parse(text: &str) -> Result<Self, ClusterKeysError> {
        let mut keys = Vec::new();
        for (line, text) in quorate_input::lines(text) {
            keys.push(decode_key(text).ok_or(ClusterKeysError::Malformed { line })?);
        }

        match keys.len() {
            0 => Err(ClusterKeysError::Empty),
            1 | 2 => Ok(Self(keys)),
            _ => Err(ClusterKeysError::TooMany),
        }
    }

    /// Returns the HMAC of a statement, which proves that its author has the key.
    pub(super) fn prove(&self, statement: &[u8]) -> KeyProof {
        let tag = hmac::sign(&hmac::Key::new(HMAC_SHA256, &self.0[0]), statement);
        tag.as_ref().try_into().expect("SHA-256 has 32 bytes")
    }

    /// Returns whether the author of a statement has one of the keys.
    pub(super) fn accepts_proof(&self, statement: &[u8], proof: &KeyProof) -> bool {
        self.0
            .iter()
            .any(|key| hmac::verify(&hmac::Key::new(HMAC_SHA256, key), statement, proof).is_ok())
    }
}

/// Decodes a key from hex or base64. Returns `None` if it is malformed or has the wrong length.
fn decode_key(text: &str) -> Option<[u8; KEY_LEN]> {
    let bytes = match HEXLOWER_PERMISSIVE.decode(text.as_bytes()) {
        Ok(bytes) => bytes,
        Err(_) => BASE64.decode(text.as_bytes()).ok()?,
    };
    bytes.try_into().ok()
}

/// A message authentication code under the cluster's key.
pub(super) type KeyProof = [u8; 32];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_read_in_either_form_and_never_shown() {
        let hex = "ab".repeat(32);
        let base64 = BASE64.encode(&[7; 32]);
        assert_eq!(
            ClusterKeys::parse(&format!("# now\n{hex}\n\n{base64}\n")).unwrap().0,
            [[0xab; 32], [7; 32]]
        );
        assert_eq!(ClusterKeys::parse("# none").err(), Some(ClusterKeysError::Empty));
        assert_eq!(
            ClusterKeys::parse(&format!("{hex}\n{hex}\n{hex}")).err(),
            Some(ClusterKeysError::TooMany)
        );
        for wrong in ["secret", &hex[2..], &BASE64.encode(&[7; 31])] {
            let error = ClusterKeys::parse(wrong).err().unwrap();
            assert_eq!(error, ClusterKeysError::Malformed { line: 1 });
            assert!(!error.to_string().contains(wrong));
        }
    }
}
