//! The encodings of what `cp` stores and forwards: log commands, their results, and the table.
//!
//! The rest of the server works with domain types, which may change freely. Each cluster version
//! has its own types for the disk and the wire, and converts to and from them. A cluster writes the
//! formats of its version, and reads those of all versions forever (protocol V2).
//!
//! - [`v4`]: CBOR with numbered fields, which can grow
//! - [`v3`]: postcard, which is positional and frozen
//! - [`pieces`]: the stream through which both write and read a snapshot

pub mod pieces;
pub mod v3;
pub mod v4;

/// An error for corrupt data.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Damage(pub String);

impl From<postcard::Error> for Damage {
    fn from(error: postcard::Error) -> Self {
        Self(error.to_string())
    }
}
