//! The encodings of what `cp` stores and forwards: log commands, their results, and the table.
//!
//! The rest of the server works with domain types, which may change freely. The formats have their
//! own types for the disk and the wire, and convert to and from them (protocol V2).
//!
//! - [`v4`]: CBOR with numbered fields, which can grow
//! - [`v3`]: postcard, which is only read
//! - [`pieces`]: the stream through which a snapshot is written and read

pub mod pieces;
#[cfg(test)]
pub mod tests;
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
